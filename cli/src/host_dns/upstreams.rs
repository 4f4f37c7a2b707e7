//! Tests the host's own name servers: whether they exist, lead back to Fairlead, or still work.

use super::plan::{self, Host};
use super::side_files;
use fairlead_server_dns::host_resolvers::resolv_conf::{DNS_PORT, ResolvConf, Server};
use fairlead_server_dns::host_resolvers::{self, HostFiles, leased_servers, own_search_domains};
use fairlead_server_dns::inspect::{self, Request};
use fairlead_server_dns::internal::NetworkManagerList;
use futures::future::join_all;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

/// Time limit for a name server of the host.
const TIME_LIMIT: Duration = Duration::from_secs(4);
/// Time limit for a listener of Fairlead, or a program on this host.
const LOCAL_TIME_LIMIT: Duration = Duration::from_secs(1);
/// Service names do not resolve while a new name server is tested.
const FORWARDER_TIME_LIMIT: Duration = Duration::from_millis(300);
/// dnsmasq without inotify looks at resolv.conf once a second.
const RELOAD_TIME: Duration = Duration::from_millis(1_200);
/// Files that may have the network's name servers. They are the last resort for a host without a saved original.
const RESOLV_CONF_COPIES: [&str; 4] = [
    "/etc/resolv.conf",
    "/run/NetworkManager/no-stub-resolv.conf",
    "/run/resolvconf/resolv.conf",
    "/run/systemd/resolve/resolv.conf",
];

/// Returns the name servers that the host would ask without Fairlead. One that only a missing line implies must work.
pub async fn own(files: &HostFiles) -> Vec<SocketAddr> {
    let servers = host_resolvers::read();
    let is_missing = |server: &SocketAddr| {
        let server = *server;
        async move { !inspect::is_working(server, &[], LOCAL_TIME_LIMIT).await || leads_to_fairlead(server).await }
    };
    match servers.first() {
        Some(server) if files.has_no_name_server() && is_missing(server).await => Vec::new(),
        _ => servers,
    }
}

async fn leads_to_fairlead(server: SocketAddr) -> bool {
    matches!(inspect::ask(server, &Request::List, LOCAL_TIME_LIMIT).await, Ok(Some(_)))
}

/// Returns whether the file that has replaced the installed resolv.conf names a new forwarder in front of Fairlead.
pub async fn is_in_front_of_fairlead(replacement: &[u8], files: &HostFiles) -> bool {
    let saved = ResolvConf::parse(files.backup.as_deref().unwrap_or_default()).servers;
    let is_new = |server: &&Server| {
        !saved.contains(server) && !server.is_resolved_stub() && !files.fairlead_addresses().contains(&server.ip)
    };
    let listed = ResolvConf::parse_effective(replacement).servers;
    let Some(first) = listed.first().filter(is_new).and_then(host_resolvers::socket_address) else { return false };
    matches!(inspect::ask(first, &Request::List, FORWARDER_TIME_LIMIT).await, Ok(Some(_)))
}

/// Returns those of `servers` that run on this host and pass queries on to Fairlead. After a change, they get time to
/// read it.
pub async fn leading_to_fairlead(servers: &[SocketAddr], after_change: bool) -> Vec<SocketAddr> {
    let local: Vec<SocketAddr> =
        servers.iter().copied().filter(|server| inspect::is_own_address(server.ip())).collect();
    if after_change && !local.is_empty() {
        tokio::time::sleep(RELOAD_TIME).await;
    }
    let results = join_all(local.iter().copied().map(leads_to_fairlead)).await;
    local.into_iter().zip(results).filter_map(|(server, leads)| leads.then_some(server)).collect()
}

/// Returns whether it is undecided if NetworkManager's list counts, and one of the saved name servers responds.
pub async fn is_undecided_original_working(host: &Host) -> bool {
    let domains = own_search_domains(&host.files, &host.hostname);
    NetworkManagerList::recorded(&host.files) == NetworkManagerList::Undecided
        && any_works(&side_files::saved_servers(&host.files), &domains).await
}

/// The name servers for `/etc/resolv.conf` after the removal.
pub enum Current {
    /// The saved ones, or those that have replaced them on the network.
    Working(Vec<Server>),
    /// No name server that is known here works.
    NoneWorks,
}

/// Finds name servers that work today: the host's own, or else those that Fairlead has used in their place. Those that
/// only another program lists could lack the host's names, so they never replace a saved original.
pub async fn current(files: &HostFiles, domains: &[String]) -> Current {
    let leased = leased_servers(Path::new("/"));
    let fairlead = files.fairlead_addresses();
    let is_undecided = NetworkManagerList::recorded(files) == NetworkManagerList::Undecided;
    let own = if is_undecided { side_files::saved_servers(files) } else { files.effective_servers(|| leased.clone()) };
    if files.has_no_name_server() || any_works(&own, domains).await {
        return Current::Working(own);
    }

    let mut candidates = Vec::new();
    if is_undecided {
        candidates.push(ResolvConf::parse(files.network_manager.as_deref().unwrap_or_default()).servers);
    }
    if files.is_backup_lost() || plan::is_copy_of_set_up(files) {
        let read = |path: &str| ResolvConf::parse(&std::fs::read(path).unwrap_or_default()).servers;
        candidates.push(leased);
        candidates.extend(RESOLV_CONF_COPIES.map(read));
    }
    let forwarded = async |listener: &std::net::IpAddr| {
        let report = inspect::ask((*listener, DNS_PORT).into(), &Request::List, LOCAL_TIME_LIMIT).await.ok()??;
        let is_usable = |upstream: &&inspect::UpstreamInfo| upstream.zone.is_none() && !upstream.uses_tls;
        let to_server = |upstream: &inspect::UpstreamInfo| Server::parse(&upstream.address.to_string());
        Some(report.upstreams.iter().filter(is_usable).filter_map(to_server).collect::<Vec<_>>())
    };
    let listeners =
        fairlead.iter().filter(|ip| **ip != fairlead_server_dns::NODE_LOCAL_ADDRESS || inspect::is_own_address(**ip));
    candidates.extend(join_all(listeners.map(forwarded)).await.into_iter().flatten());
    for mut servers in candidates {
        servers
            .retain(|server| server.port == DNS_PORT && !fairlead.contains(&server.ip) && !server.is_resolved_stub());
        if servers != own && any_works(&servers, domains).await {
            return Current::Working(servers);
        }
    }
    Current::NoneWorks
}

async fn any_works(servers: &[Server], domains: &[String]) -> bool {
    let works =
        async |address: SocketAddr| inspect::is_working(address, domains, TIME_LIMIT).await.then_some(()).ok_or(());
    let tests: Vec<_> =
        servers.iter().filter_map(host_resolvers::socket_address).map(|address| Box::pin(works(address))).collect();
    !tests.is_empty() && futures::future::select_ok(tests).await.is_ok()
}
