//! Tests the candidate name servers, so that the host never lists one that would break its lookups.

use super::cluster::Cluster;
use fairlead_server_dns::NODE_LOCAL_ADDRESS;
use fairlead_server_dns::host_resolvers::resolv_conf::{DNS_PORT, MAX_NAME_SERVERS};
use fairlead_server_dns::inspect::{self, Request, UpstreamInfo};
use futures::future::join_all;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// A daemon that has just started may need a moment before it answers, or before it knows this node.
const ATTEMPTS: u32 = 4;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// An agent holds a query for up to 1.5 s while its server does not respond.
const AGENT_TIMEOUT: Duration = Duration::from_secs(3);
/// How [`inspect::ZoneStatus`] describes SERVFAIL.
const SERVER_FAILURE: &str = "Server Failure";
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// What a name server must do for the host's outside names.
pub struct Needs<'a> {
    /// The host's own name servers. Without any, it loses nothing if Fairlead does not forward.
    pub upstreams: &'a [SocketAddr],
    /// Whether the host asks a name server over TLS.
    pub uses_tls: bool,
    pub allows_other_upstreams: bool,
}

/// A candidate that serves the cluster domain, with its upstreams if it is recent enough to list them.
type Working = (IpAddr, Option<Vec<UpstreamInfo>>);

/// Returns the first candidates that pass the test: the node-local address, and then the servers.
///
/// # Errors
/// Fails if no candidate passes. The error gives the reason and the remedy for each.
pub async fn select_name_servers(cluster: &Cluster, needs: &Needs<'_>) -> anyhow::Result<Vec<IpAddr>> {
    // A query to an address that is not this host's would go to the gateway.
    let has_node_local = inspect::is_own_address(NODE_LOCAL_ADDRESS.into());
    if cluster.is_node && !has_node_local {
        eprintln!(
            "warning: leaving out {NODE_LOCAL_ADDRESS}: this host does not have the address; start the agent with \
             --listen-dns auto, and then run this again"
        );
    }
    let node_local = has_node_local.then_some(IpAddr::V4(NODE_LOCAL_ADDRESS));
    let servers = cluster.servers.iter().copied().filter(|server| Some(*server) != node_local);
    let candidates: Vec<IpAddr> = node_local.into_iter().chain(servers).collect();
    anyhow::ensure!(
        !candidates.is_empty(),
        "found no agent and no server address on this host; start the agent, or set --server IP[,IP...]"
    );
    let needs_recursion = !needs.upstreams.is_empty();
    let tests = candidates.iter().map(|ip| test(SocketAddr::new(*ip, DNS_PORT), &cluster.domain, needs_recursion));
    let (mut working, mut passed, mut failures) = (Vec::new(), Vec::new(), Vec::new());
    for (ip, result) in candidates.iter().zip(join_all(tests).await) {
        match result {
            Ok(upstreams) => working.push((*ip, upstreams)),
            Err(reason) => failures.push(format!("{ip}: {reason}")),
        }
    }
    for candidate in &working {
        match objection(candidate, &working, needs) {
            None => passed.push(candidate.0),
            Some(reason) => failures.push(format!("{}: {reason}", candidate.0)),
        }
    }
    anyhow::ensure!(!passed.is_empty(), "no usable name server, so nothing was changed\n  {}", failures.join("\n  "));
    for failure in failures {
        eprintln!("warning: leaving out {failure}");
    }
    passed.truncate(MAX_NAME_SERVERS);
    Ok(passed)
}

/// Returns why the host would not get its own answers from a candidate. musl asks all name servers at once, so that
/// matters even for the last.
fn objection((ip, theirs): &Working, all: &[Working], needs: &Needs<'_>) -> Option<String> {
    let is_local = inspect::is_own_address(*ip);
    if needs.uses_tls && !(is_local && theirs.iter().flatten().any(|upstream| upstream.uses_tls)) {
        let remedy = if is_local {
            "upgrade it, and remove its --dns-upstream"
        } else {
            "only an agent on this host can be used"
        };
        return Some(format!("this host uses DNS over TLS, and its names would travel in clear text; {remedy}"));
    }
    // The first listener on this host has the host's name servers, or the upstreams that its operator has chosen.
    let first_local = all.iter().find(|(other, _)| inspect::is_own_address(*other));
    if needs.upstreams.is_empty() || needs.allows_other_upstreams || first_local.is_some_and(|(first, _)| first == ip) {
        return None;
    }
    let remedy = "run an agent on this host, or accept that with --allow-other-upstreams";
    let remedy = if first_local.is_some() { String::new() } else { format!("; {remedy}") };
    let Some(mut theirs) = theirs.clone() else { return Some(format!("it is too old to list its upstreams{remedy}")) };
    let ours = first_local.and_then(|(_, upstreams)| upstreams.clone()).unwrap_or_else(|| {
        theirs.retain(|upstream| upstream.zone.is_none());
        needs.upstreams.iter().copied().map(UpstreamInfo::local).collect()
    });
    inspect::difference(&ours, *ip, &theirs).map(|reason| format!("{reason}{remedy}"))
}

/// Tests one name server, and returns its upstreams. The error says what is wrong and what to do about it.
async fn test(address: SocketAddr, domain: &str, needs_recursion: bool) -> Result<Option<Vec<UpstreamInfo>>, String> {
    let mut result = test_once(address, domain, needs_recursion, false).await;
    for attempt in 2..=ATTEMPTS {
        if result.is_err() {
            tokio::time::sleep(RETRY_PAUSE).await;
            result = test_once(address, domain, needs_recursion, attempt == ATTEMPTS).await;
        }
    }
    result?;
    // An older release forwards the request, and its upstream may take a while to deny it.
    let report = inspect::ask(address, &Request::List, ATTEMPT_TIMEOUT * ATTEMPTS).await;
    Ok(report.ok().flatten().map(|report| report.upstreams))
}

async fn test_once(
    address: SocketAddr,
    domain: &str,
    needs_recursion: bool,
    is_last_attempt: bool,
) -> Result<(), String> {
    let time_limit = if address.ip() == NODE_LOCAL_ADDRESS { AGENT_TIMEOUT } else { ATTEMPT_TIMEOUT };
    let status = inspect::zone_status(address, domain, time_limit).await.map_err(|error| {
        format!(
            "no answer on UDP port {port} ({error}); check that it runs, that its --listen-dns uses port {port}, and \
             that no firewall blocks it",
            port = address.port()
        )
    })?;
    // An agent that is still looking for a server fails only cluster names, and only until it has found one.
    let is_starting = |failure: &String| address.ip() == NODE_LOCAL_ADDRESS && failure == SERVER_FAILURE;
    if let Some(failure) = status.failure.filter(|failure| !(is_last_attempt && is_starting(failure))) {
        return Err(format!(
            "it does not serve {domain} ({failure}); check --cluster-domain, and the cluster with `fairlead status`"
        ));
    }
    if needs_recursion && !status.offers_recursion {
        // This makes it read the host's name servers again, for the next attempt.
        let _ = inspect::ask(address, &Request::List, ATTEMPT_TIMEOUT).await;
        return Err(
            "it does not offer recursion to this host, which would lose all other names; add this host to its \
                    --dns-allow-recursion, check its --dns-upstream, or upgrade it"
                .into(),
        );
    }
    Ok(())
}
