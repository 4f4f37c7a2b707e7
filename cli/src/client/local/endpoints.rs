//! Reports which endpoints a node's rules choose for each port of a Service. Pure.

use crate::client::diagnosis::findings::Finding;
use crate::client::plural::counted;
use fairlead_agent::plan::Family;
use fairlead_agent::plan::internal::{EndpointState, Rank, Scope, chosen_endpoints};
use fairlead_proto::v1::{Endpoint, ServiceItem};

/// Returns a finding for each port in each family that the Service serves, as `node` sends its ClusterIP traffic.
pub(super) fn check_endpoints(item: &ServiceItem, endpoints: &[Endpoint], node: &str, hint: &str) -> Vec<Finding> {
    let scope = if item.internal_local { Scope::Node(node) } else { Scope::Cluster };
    let families = served_families(item, endpoints);
    let mut findings = Vec::new();
    for family in &families {
        let over = match family {
            _ if families.len() == 1 => "",
            Family::V4 => " over IPv4",
            Family::V6 => " over IPv6",
        };
        for port in &item.ports {
            let is_candidate = |endpoint: &&Endpoint| {
                family_of(&endpoint.address) == Some(*family)
                    && endpoint.ports.iter().any(|own| own.name == port.name)
                    && (!item.internal_local || endpoint.node_name == node)
            };
            let candidates: Vec<&Endpoint> = endpoints.iter().filter(is_candidate).collect();
            findings.push(check_port(&format!("port {}{over}", port.port), &candidates, scope, hint));
        }
    }
    findings
}

/// Returns the families of the ClusterIPs. The pods of a dual-stack Service may all lack one, which is left out then.
fn served_families(item: &ServiceItem, endpoints: &[Endpoint]) -> Vec<Family> {
    let all: Vec<Family> = item.cluster_ips.iter().filter_map(|ip| family_of(ip)).collect();
    let is_served = |family: &Family| endpoints.iter().any(|endpoint| family_of(&endpoint.address) == Some(*family));
    let served: Vec<Family> = all.iter().copied().filter(is_served).collect();
    if served.is_empty() { all } else { served }
}

fn family_of(address: &str) -> Option<Family> {
    address.parse().ok().map(Family::from_ip)
}

/// Describes the choice among the `candidates` of the port called `name`.
fn check_port(name: &str, candidates: &[&Endpoint], scope: Scope<'_>, hint: &str) -> Finding {
    let place = match scope {
        Scope::Cluster => "",
        Scope::Node(_) => " on this node, as internalTrafficPolicy Local requires",
    };
    let total = counted(candidates.len(), "endpoint");
    let chosen = chosen_endpoints(candidates, scope);
    let rank = chosen.first().map_or(Rank::Unusable, |endpoint| EndpointState::of(endpoint).rank());
    let uses = |noun: &str| format!("{name} has {total}{place}, and uses {}", counted(chosen.len(), noun));
    match rank {
        Rank::Ready => Finding::ok(format!("{name} has {} of {total} ready{place}", chosen.len())),
        Rank::Backup => Finding::ok(uses("backup")),
        Rank::Fallback => Finding::warn(uses("terminating endpoint"), hint),
        Rank::Unreachable => Finding::wrong(uses("unreachable endpoint"), hint),
        Rank::Unusable if candidates.iter().any(|endpoint| EndpointState::of(endpoint).is_ready()) => {
            Finding::wrong(format!("{name} has {total}{place}, and all ready ones have weight 0"), hint)
        }
        Rank::Unusable => Finding::wrong(format!("{name} has {total}{place}, and none is ready"), hint),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::diagnosis::findings::Level;
    use crate::client::fixtures::{self, NODES, backup, planned, ready, service};
    use fairlead_proto::v1::Service;
    use proptest::prelude::*;

    fn findings(service: &Service, endpoints: &[Endpoint], node: &str) -> Vec<Finding> {
        let view = fixtures::view(service, endpoints);
        check_endpoints(&view.item(), &view.endpoints.values().collect::<Vec<_>>(), node, "hint")
    }

    #[test]
    fn local_backup_serves_while_the_primary_is_on_another_node() {
        let service = service(true);
        let endpoints = [backup(ready(1, "n1")), ready(2, "n2")];
        assert_eq!(planned(&service, &endpoints, "n1")[0], [&endpoints[0]]);
        let finding = &findings(&service, &endpoints, "n1")[0];
        let text = "port 80 has 1 endpoint on this node, as internalTrafficPolicy Local requires, and uses 1 backup";
        assert_eq!((finding.level, finding.text.as_str()), (Level::Ok, text));
    }

    proptest! {
        #[test]
        fn why_agrees_with_the_planner(endpoints in fixtures::endpoints(), is_local: bool) {
            let service = service(is_local);
            for node in NODES {
                let findings = findings(&service, &endpoints, node);
                let mut lists = planned(&service, &endpoints, node);
                let ipv6_lists = lists.split_off(lists.len() / 2);
                match endpoints.iter().filter(|endpoint| endpoint.address.contains(':')).count() {
                    0 if !endpoints.is_empty() => {}
                    count if count > 0 && count == endpoints.len() => lists = ipv6_lists,
                    _ => lists.extend(ipv6_lists),
                }
                prop_assert_eq!(findings.len(), lists.len());
                for (finding, chosen) in findings.iter().zip(lists) {
                    let count = chosen.len();
                    let (level, text) = match chosen.first() {
                        None => (Level::Wrong, "ready".to_owned()),
                        Some(first) if first.unreachable => (Level::Wrong, format!("uses {count} unreachable")),
                        Some(first) if first.terminating => (Level::Warn, format!("uses {count} terminating")),
                        Some(first) if first.standby => (Level::Ok, format!("uses {count} backup")),
                        Some(_) => (Level::Ok, format!("has {count} of")),
                    };
                    prop_assert!(finding.level == level && finding.text.contains(&text), "{finding:?}: {text}");
                }
            }
        }
    }
}
