//! Tests the candidate name servers, so that the host never lists one that would break its lookups.

use super::cluster::Cluster;
use fairlead_server_dns::NODE_LOCAL_ADDRESS;
use fairlead_server_dns::host_resolvers::resolv_conf::DNS_PORT;
use fairlead_server_dns::inspect::{self, Request, UpstreamInfo};
use fairlead_server_dns::internal::{Listener, Needs, objection};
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

/// The results of the tests. A candidate that is in neither list did not work, or did not say what its upstreams are.
#[derive(Default)]
pub struct Verdicts {
    /// The candidates that may be listed: the node-local address, and then the servers in their order.
    pub passed: Vec<IpAddr>,
    /// Those that work, but would not give the host its own answers.
    pub differing: Vec<IpAddr>,
    /// The reason and the remedy for each candidate that has not passed.
    pub failures: Vec<String>,
}

/// Tests the node-local address, if this host has it, and the servers.
pub async fn test_name_servers(cluster: &Cluster, needs: &Needs<'_>) -> Verdicts {
    let mut verdicts = Verdicts::default();
    // A query to an address that is not this host's would go to the gateway.
    let has_node_local = inspect::is_own_address(NODE_LOCAL_ADDRESS.into());
    if cluster.is_node && !has_node_local {
        verdicts.failures.push(format!(
            "{NODE_LOCAL_ADDRESS}: this host does not have the address; start the agent with --listen-dns auto, and \
             then run this again"
        ));
    }
    let node_local = has_node_local.then_some(IpAddr::V4(NODE_LOCAL_ADDRESS));
    let is_server = |server: &IpAddr| *server != NODE_LOCAL_ADDRESS;
    let candidates: Vec<IpAddr> =
        node_local.into_iter().chain(cluster.servers.iter().copied().filter(is_server)).collect();

    let needs_recursion = !needs.upstreams.is_empty();
    let tests = candidates.iter().map(|ip| test(SocketAddr::new(*ip, DNS_PORT), &cluster.domain, needs_recursion));
    let mut working = Vec::new();
    for (address, result) in candidates.iter().zip(join_all(tests).await) {
        match result {
            Ok(upstreams) => working.push(Listener { address: *address, upstreams }),
            Err(reason) => verdicts.failures.push(format!("{address}: {reason}")),
        }
    }
    for candidate in &working {
        let Some(reason) = objection(candidate, &working, needs) else {
            verdicts.passed.push(candidate.address);
            continue;
        };
        verdicts.failures.push(format!("{}: {reason}", candidate.address));
        if candidate.upstreams.is_some() && is_server(&candidate.address) {
            verdicts.differing.push(candidate.address);
        }
    }
    // The order of preference is another on each host, and is not worth a change of its files.
    verdicts.differing.sort_unstable();
    verdicts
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
