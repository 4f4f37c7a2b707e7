//! Compares how the host resolves names now with how it would without Fairlead.
//!
//! `fairlead dns install`, `dns refresh` and `check` all use this comparison. It covers the upstreams, the listed servers,
//! the host's own name, and the Services' short names.

use super::host_config::HostConfig;
use super::host_resolver::look_up_until;
use super::{clashes, host_name};
use crate::kernel::linux::EventLoop;
use fairlead_proto::v1::{LookupOutcome, NameLookup, OtherSiteServer, OutsideDnsAnswer, OutsideDnsQuery, UpstreamTest};
use fairlead_server_dns::host_resolvers::resolv_conf::{MAX_NAME_SERVERS, ResolvConf};
use fairlead_server_dns::host_resolvers::{HostFiles, leased_servers};
use fairlead_server_dns::inspect::{self, Report, Request, UpstreamInfo, WORK_TIME};
use fairlead_server_dns::internal::{Listener, Records, added_servers, compare_servers, sample_service};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

/// Time limit for the listeners' responses, and then for the look-ups with the C library. The server waits 5 s.
const RESPONSE_TIME: Duration = WORK_TIME.saturating_add(Duration::from_millis(700));
const LOOKUP_TIME: Duration = Duration::from_millis(700);

/// Makes the comparison for `fairlead check`, and also tests the upstreams of the agent's `listener`. `namespace` is the
/// network namespace that the agent serves if that is not the host's. Blocks for about 4 s at most.
pub(in crate::diagnostics) fn examine(
    query: &OutsideDnsQuery,
    listener: SocketAddr,
    namespace: Option<&Path>,
) -> OutsideDnsAnswer {
    // The programs in another namespace do not use the host's resolver.
    let files = if namespace.is_some() { HostFiles::default() } else { HostFiles::read_behind_vpn(Path::new("/")) };
    let config = config_using(&files, listener);
    let search_namespace = config.as_ref().and_then(HostConfig::search_namespace).filter(|_| query.hidden_names);
    let requests = Requests {
        upstreams: Request::Test,
        hidden: search_namespace.map(|name| Request::HiddenSample(name.to_owned())),
    };
    compare(&files, listener, &requests, namespace)
}

/// Makes the comparison for a host whose first name server is `listener`. `hidden` is the request for hidden names.
/// Before the set-up, the result has only the names that would clash. Blocks for about 4 s at most.
#[must_use]
pub fn compare_host_resolver(listener: SocketAddr, hidden: Request) -> OutsideDnsAnswer {
    let files = HostFiles::read_behind_vpn(Path::new("/"));
    compare(&files, listener, &Requests { upstreams: Request::List, hidden: Some(hidden) }, None)
}

/// What the host's own listener is asked.
struct Requests {
    upstreams: Request,
    hidden: Option<Request>,
}

/// Returns the host's configuration if it leads to `listener`.
fn config_using(files: &HostFiles, listener: SocketAddr) -> Option<HostConfig> {
    HostConfig::from_files(files).ok().filter(|config| config.uses_node_local_dns(Some(listener)))
}

fn compare(files: &HostFiles, listener: SocketAddr, requests: &Requests, namespace: Option<&Path>) -> OutsideDnsAnswer {
    let config = config_using(files, listener);
    let mut answer = OutsideDnsAnswer { is_host_set_up: config.is_some(), ..OutsideDnsAnswer::default() };
    let ask = async || ask_listeners(files, listener, requests).await;
    let reports = match EventLoop::new("look-up", namespace).block_on(ask).flatten() {
        Ok(reports) => reports,
        Err(error) => return OutsideDnsAnswer { error: error.to_string(), ..answer },
    };
    answer.has_upstream = reports.upstreams.iter().any(|upstream| upstream.zone.is_none());
    answer.needs_upstream = files.needs_upstream();
    answer.upstreams = reports.upstreams.iter().filter_map(to_test).collect();
    answer.other_sites = other_sites(files, reports.servers);
    answer.names_left_out = u32::try_from(reports.hidden.left_out).unwrap_or(u32::MAX);

    let deadline = Instant::now() + LOOKUP_TIME;
    if let Some(config) = &config {
        answer.bypassed_name_servers = bypassed_name_servers(files, &reports.upstreams);
        answer.foreign_name_servers = foreign_name_servers(files);
        if let Some(domain) = config.service_domain() {
            answer.failed_lookup = test_short_name(domain, sample_service(&reports.hidden), deadline);
            answer.renamed_host = host_name::find_change(files, domain, deadline);
        }
    }
    let service_domain = config.as_ref().and_then(HostConfig::service_domain).filter(|_| requests.hidden.is_some());
    let clashes = clashes::find_winners(reports.hidden.hidden, files, service_domain, deadline);
    answer.hidden_names = clashes.won_by_service;
    answer.contested_names = clashes.contested;
    answer
}

struct Reports {
    upstreams: Vec<UpstreamInfo>,
    hidden: Report,
    /// The servers that responded, each with the objection to it.
    servers: Vec<(IpAddr, Option<String>)>,
}

async fn ask_listeners(files: &HostFiles, listener: SocketAddr, requests: &Requests) -> io::Result<Reports> {
    let ask = async |request: &Request| {
        inspect::ask(listener, request, RESPONSE_TIME).await?.ok_or_else(|| io::Error::other("it refused the request"))
    };
    let upstreams_and_servers = async {
        let upstreams = ask(&requests.upstreams).await?.upstreams;
        let own = Listener { address: listener.ip(), upstreams: Some(upstreams.clone()) };
        io::Result::Ok((upstreams, compare_servers(files, &own).await))
    };
    let hidden = async {
        let Some(request) = &requests.hidden else { return Ok(Report::default()) };
        ask(request).await
    };
    let ((upstreams, servers), hidden) = futures::try_join!(upstreams_and_servers, hidden)?;
    Ok(Reports { upstreams, hidden, servers })
}

fn to_test(upstream: &UpstreamInfo) -> Option<UpstreamTest> {
    let error = upstream.test.clone()?.err().unwrap_or_default();
    Some(UpstreamTest { upstream: upstream.to_string(), zone: upstream.zone.clone().unwrap_or_default(), error })
}

/// Returns those of the `servers` that the host lists although there is an objection to them.
fn other_sites(files: &HostFiles, servers: Vec<(IpAddr, Option<String>)>) -> Vec<OtherSiteServer> {
    // While another program's name servers are in use, the file lists only the agent.
    let listed = if added_servers(files).is_empty() { files.fairlead_addresses() } else { Vec::new() };
    let servers = servers.into_iter().filter(|(address, _)| listed.contains(address));
    servers
        .filter_map(|(address, objection)| Some(OtherSiteServer { address: address.to_string(), reason: objection? }))
        .collect()
}

/// Returns the host's own name servers if the listener's `upstreams` include none of them.
fn bypassed_name_servers(files: &HostFiles, upstreams: &[UpstreamInfo]) -> Vec<String> {
    // systemd-resolved goes on asking its links' name servers itself.
    if files.uses_resolved() || files.has_no_name_server() || Records::of(files).allows_other_upstreams {
        return Vec::new();
    }
    let own = files.effective_servers(|| leased_servers(Path::new("/")));
    let is_used = own.iter().any(|server| upstreams.iter().any(|upstream| upstream.address.ip() == server.ip));
    if is_used { Vec::new() } else { own.iter().map(ToString::to_string).collect() }
}

/// Returns the name servers that a person or a program has added to the installed `/etc/resolv.conf`.
fn foreign_name_servers(files: &HostFiles) -> Vec<String> {
    if files.installed_copy.is_none() {
        return Vec::new();
    }
    let fairlead = files.fairlead_addresses();
    let listed = ResolvConf::parse_effective(files.resolv_conf.as_deref().unwrap_or_default()).servers;
    let in_use = listed.iter().take(MAX_NAME_SERVERS);
    in_use.filter(|server| !fairlead.contains(&server.ip)).map(ToString::to_string).collect()
}

/// Looks up the short name of a `service` in the search domain `service_domain`. Returns the look-up if it has failed.
fn test_short_name(service_domain: &str, service: Option<&str>, deadline: Instant) -> Option<NameLookup> {
    let (_, zone) = service_domain.split_once(".svc.")?;
    // Every cluster has this name, but nss-resolve would not search for it, because it has a dot.
    let name = service.map_or_else(|| format!("ns.dns.{zone}."), str::to_owned);
    look_up_until(&name, deadline).filter(|lookup| lookup.outcome() != LookupOutcome::Resolved)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_server_dns::host_resolvers::MARKER;

    fn installed(added: &str) -> HostFiles {
        let text = format!("{MARKER}\nnameserver 169.254.74.53\nnameserver 10.0.0.11\n");
        HostFiles {
            resolv_conf: Some(format!("{text}{added}").into()),
            installed_copy: Some(text.into()),
            backup: Some("nameserver 192.0.2.1\nnameserver 192.0.2.2\n".into()),
            ..HostFiles::default()
        }
    }

    #[test]
    fn only_name_servers_that_the_c_library_uses_are_foreign() {
        let files = installed("nameserver 192.0.2.8\nnameserver 192.0.2.9\n");
        assert_eq!(foreign_name_servers(&files), ["192.0.2.8"]);
        assert!(foreign_name_servers(&installed("")).is_empty());
    }

    #[test]
    fn name_servers_are_bypassed_if_none_is_an_upstream() {
        let bypassed =
            |upstream: &str| bypassed_name_servers(&installed(""), &[UpstreamInfo::local(upstream.parse().unwrap())]);
        assert_eq!(bypassed("192.0.2.9:53"), ["192.0.2.1", "192.0.2.2"]);
        assert!(bypassed("192.0.2.2:53").is_empty());
    }
}
