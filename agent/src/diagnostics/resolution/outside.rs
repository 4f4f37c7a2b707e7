//! Examines how this node resolves names outside the cluster, for `fairlead check`.

use super::host_config::HostConfig;
use super::host_resolver::PendingLookup;
use crate::kernel::linux::EventLoop;
use fairlead_proto::v1::{HiddenName, LookupOutcome, OtherSiteServer, OutsideDnsAnswer, OutsideDnsQuery, UpstreamTest};
use fairlead_server_dns::NODE_LOCAL_ADDRESS;
use fairlead_server_dns::host_resolvers::HostFiles;
use fairlead_server_dns::host_resolvers::resolv_conf::DNS_PORT;
use fairlead_server_dns::inspect::{self, Report, Request, UpstreamInfo, WORK_TIME};
use futures::future::join_all;
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

/// Time limit for the listener's responses, and then for the look-ups that confirm hidden names. The server waits 5 s.
const RESPONSE_TIME: Duration = WORK_TIME.saturating_add(Duration::from_millis(700));
const CONFIRMATION_TIME: Duration = Duration::from_millis(700);
/// Time limit for a server's list of upstreams.
const SERVER_TIME: Duration = Duration::from_secs(1);

/// Asks the agent's `listener` and the servers that the host lists. Blocks for up to 4 s.
pub(in crate::diagnostics) fn examine(
    query: &OutsideDnsQuery,
    listener: SocketAddr,
    namespace: Option<&Path>,
) -> OutsideDnsAnswer {
    // The programs in another namespace do not use the host's resolver.
    let files = if namespace.is_some() { HostFiles::default() } else { HostFiles::read_behind_vpn(Path::new("/")) };
    let config = HostConfig::from_files(&files).ok().filter(|config| config.uses_node_local_dns(Some(listener)));
    let search_namespace = config.as_ref().and_then(HostConfig::search_namespace).filter(|_| query.hidden_names);
    let mut servers: BTreeSet<IpAddr> =
        files.fairlead_addresses().into_iter().filter(|_| files.is_installed()).collect();
    servers.remove(&NODE_LOCAL_ADDRESS.into());
    let ask = async || ask_listeners(listener, search_namespace, &servers).await;
    let mut answer = OutsideDnsAnswer { is_host_set_up: config.is_some(), ..OutsideDnsAnswer::default() };
    match EventLoop::new("look-up", namespace).block_on(ask).flatten() {
        Ok(reports) => {
            answer.has_upstream = reports.own.iter().any(|upstream| upstream.zone.is_none());
            answer.needs_upstream = files.needs_upstream();
            answer.upstreams = reports.own.iter().filter_map(to_test).collect();
            answer.other_sites = compare(&reports.own, &reports.servers);
            answer.names_left_out = u32::try_from(reports.hidden.left_out).unwrap_or(u32::MAX);
            answer.hidden_names = confirm(reports.hidden.hidden);
        }
        Err(error) => answer.error = error.to_string(),
    }
    answer
}

struct Reports {
    own: Vec<UpstreamInfo>,
    hidden: Report,
    /// The upstreams of the servers that responded.
    servers: Vec<(IpAddr, Vec<UpstreamInfo>)>,
}

async fn ask_listeners(
    listener: SocketAddr,
    namespace: Option<&str>,
    servers: &BTreeSet<IpAddr>,
) -> io::Result<Reports> {
    let ask = async |request: Request| {
        inspect::ask(listener, &request, RESPONSE_TIME).await?.ok_or_else(|| io::Error::other("it refused the request"))
    };
    let hidden = async {
        let Some(namespace) = namespace else { return Ok(Report::default()) };
        ask(Request::HiddenSample(namespace.to_owned())).await
    };
    let list = async |server: &IpAddr| {
        let report = inspect::ask((*server, DNS_PORT).into(), &Request::List, SERVER_TIME).await.ok()??;
        Some((*server, report.upstreams))
    };
    let (own, hidden, servers) = futures::join!(ask(Request::Test), hidden, join_all(servers.iter().map(list)));
    Ok(Reports { own: own?.upstreams, hidden: hidden?, servers: servers.into_iter().flatten().collect() })
}

fn to_test(upstream: &UpstreamInfo) -> Option<UpstreamTest> {
    let error = upstream.test.clone()?.err().unwrap_or_default();
    Some(UpstreamTest { upstream: upstream.to_string(), zone: upstream.zone.clone().unwrap_or_default(), error })
}

fn compare(own: &[UpstreamInfo], servers: &[(IpAddr, Vec<UpstreamInfo>)]) -> Vec<OtherSiteServer> {
    // A host without a name server of its own has no names to lose.
    let has_names = own.iter().any(|upstream| !upstream.is_implied || upstream.test.is_some());
    let differs = |(server, theirs): &(IpAddr, Vec<UpstreamInfo>)| {
        Some(OtherSiteServer { address: server.to_string(), reason: inspect::difference(own, *server, theirs)? })
    };
    servers.iter().filter(|_| has_names).filter_map(differs).collect()
}

/// Leaves out the names for which the host's programs still get an address that they had, as through `/etc/hosts`.
fn confirm(hidden: Vec<(String, Vec<IpAddr>)>) -> Vec<HiddenName> {
    let deadline = Instant::now() + CONFIRMATION_TIME;
    let still_hidden = |(name, addresses): (String, Vec<IpAddr>)| {
        let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        let lookup = (Instant::now() < deadline).then(|| PendingLookup::start(name.clone()).wait(deadline));
        let lookup = lookup.filter(|lookup| lookup.outcome() == LookupOutcome::Resolved).unwrap_or_default();
        (!lookup.addresses.iter().any(|address| addresses.contains(address))).then_some(HiddenName { name, addresses })
    };
    hidden.into_iter().filter_map(still_hidden).collect()
}
