//! Which name servers systemd-resolved asks about a domain. Pure.
//!
//! A scope is a link with name servers, or the global ones. A name goes to the scopes with the longest domain that it is
//! in, where `~.` has every name, and otherwise to the default routes. One scope's records outweigh another's NXDOMAIN.

use super::links::Link;
use super::resolv_conf::DNS_PORT;
use hickory_proto::rr::Name;
use std::collections::BTreeSet;
use std::net::SocketAddr;

/// The number of domains that are routed, times their name servers.
const MAX_ROUTES: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    pub zone: Name,
    pub address: SocketAddr,
    /// The index of the scope that has the name server.
    pub scope: usize,
}

/// Returns the routes for the names that systemd-resolved leaves to a listener: those in the global domains. The first
/// scope is the global one.
pub(super) fn for_listener(scopes: &[Link]) -> Vec<Route> {
    // The resolv.conf of systemd-resolved, which has the other upstreams, omits these name servers.
    let has_other_port = scopes.iter().any(|scope| scope.is_default_route && !uses_usual_port(scope));
    routes(scopes, scopes.iter().take(1).flat_map(domains).chain(has_other_port.then(Name::root)).collect())
}

/// Returns the routes for every name.
pub(super) fn for_all_names(scopes: &[Link]) -> Vec<Route> {
    routes(scopes, scopes.iter().flat_map(domains).chain([Name::root()]).collect())
}

fn routes(scopes: &[Link], zones: BTreeSet<Name>) -> Vec<Route> {
    let mut routes = Vec::new();
    for zone in zones {
        let rank = |scope: &Link| {
            let longest = domains(scope).filter(|domain| domain.zone_of(&zone)).map(|domain| domain.num_labels()).max();
            (!scope.servers.is_empty() && (longest.is_some() || scope.is_default_route)).then_some(longest)
        };
        let Some(best) = scopes.iter().filter_map(rank).max() else { continue };
        let mut chosen: Vec<_> = scopes.iter().enumerate().filter(|(_, scope)| rank(scope) == Some(best)).collect();
        // Containers never asked the others.
        chosen.sort_by_key(|(_, scope)| !uses_usual_port(scope));
        for (scope, link) in chosen {
            let addresses = link.servers.iter().filter_map(|(server, _)| super::socket_address(server));
            routes.extend(addresses.map(|address| Route { zone: zone.clone(), address, scope }));
        }
    }
    routes.truncate(MAX_ROUTES);
    routes
}

fn uses_usual_port(scope: &Link) -> bool {
    scope.servers.iter().all(|(server, _)| server.port == DNS_PORT)
}

/// Returns the search domains and the routing domains of a scope.
fn domains(scope: &Link) -> impl Iterator<Item = Name> {
    scope.domains.iter().filter_map(|text| {
        let mut name = Name::from_ascii(text.trim_start_matches('~')).ok()?.to_lowercase();
        name.set_fqdn(true);
        Some(name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host_resolvers::resolv_conf::Server;

    fn scope(servers: &str, domains: &str, is_default_route: bool) -> Link {
        let servers = servers.split_whitespace().map(|server| (Server::parse(server).unwrap(), None)).collect();
        let domains = domains.split_whitespace().map(str::to_owned).collect();
        Link { servers, domains, is_default_route, ..Link::default() }
    }

    fn describe(routes: Vec<Route>) -> String {
        routes.iter().map(|route| format!("{}={}", route.zone, route.scope)).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_name_goes_to_the_scopes_that_systemd_resolved_would_ask() {
        let lan = || scope("192.0.2.1", "", true);
        for (global, vpn, listener, all) in [
            (("", ""), ("corp", false), "", ".=1 corp.=2"),
            (("", "corp"), ("", true), "corp.=1 corp.=2", ".=1 .=2 corp.=1 corp.=2"),
            (("", "corp"), (".", true), "corp.=2", ".=2 corp.=2"),
            (("", "~. a.corp"), ("corp", false), ".=1 a.corp.=2", ".=1 corp.=2 a.corp.=2"),
            (("192.0.2.9", "corp"), ("corp", false), "corp.=0 corp.=2", ".=0 .=1 corp.=0 corp.=2"),
            (("192.0.2.9:8600", "~consul"), ("x", false), ".=1 .=0 consul.=0", ".=1 .=0 consul.=0 x.=2"),
        ] {
            let scopes = [scope(global.0, global.1, true), lan(), scope("192.0.2.2", vpn.0, vpn.1)];
            assert_eq!(describe(for_listener(&scopes)), listener, "{global:?} {vpn:?}");
            assert_eq!(describe(for_all_names(&scopes)), all, "{global:?} {vpn:?}");
        }
    }
}
