//! Host reports: their limits and the canonical form in which servers store them.
//!
//! A report is trimmed instead of rejected, so that one bad entry does not hide the others. Normalizing is idempotent.

use crate::model::ip::parse_ip;
use crate::v1::{FailoverSupport, HostCondition, HostConditionState, HostInterface, HostNetwork, HostReport, Node};
use ipnet::IpNet;
use prost::Message as _;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Maximum number of conditions per report.
pub const MAX_CONDITIONS: usize = 16;
/// Maximum number of overlapping networks per host.
pub const MAX_OVERLAPS: usize = 256;
/// Maximum number of secondary addresses per report.
pub const MAX_ADDRESSES: usize = 32;
/// Maximum number of Services named by one condition. A list of this length may have been truncated.
pub const MAX_SERVICES: usize = 100;
/// Maximum number of interfaces per report.
pub const MAX_INTERFACES: usize = 32;
/// Maximum number of subnets per interface.
pub const MAX_SUBNETS: usize = 8;
/// Maximum length in bytes of an interface's name, as in Linux.
const MAX_INTERFACE_NAME: usize = 15;
/// Maximum length in bytes of a condition's message, and of its fix.
pub(super) const MAX_TEXT: usize = 1_024;
/// Maximum length in bytes of a condition's type, and of its reason.
const MAX_IDENTIFIER: usize = 63;
/// Maximum length in bytes of a network's description, and of a Service's `namespace/name`.
pub(super) const MAX_NAME: usize = 128;
/// Node conditions that only the servers set.
const RESERVED_TYPES: [&str; 2] = [super::READY, "PodCIDRConflict"];

/// Returns the report that is stored with a node, which is empty if its agent sent none.
#[must_use]
pub fn stored_report(node: &Node) -> HostReport {
    HostReport::decode(node.host_report.as_slice()).unwrap_or_default()
}

/// Returns true if a condition may affect a Service, given as `namespace/name`.
#[must_use]
pub fn affects(condition: &HostCondition, service: &str) -> bool {
    let services = &condition.services;
    services.is_empty() || services.len() >= MAX_SERVICES || services.iter().any(|name| name == service)
}

/// Returns the valid entries of a report, sorted, without duplicates and within the limits.
#[must_use]
pub fn normalize(report: &HostReport) -> HostReport {
    let conditions =
        report.conditions.iter().filter_map(normalize_condition).map(|entry| (entry.r#type.clone(), entry));
    let addresses = report.addresses.iter().filter_map(|text| parse_ip(text)).filter(is_node_address);
    HostReport {
        conditions: first_distinct(conditions, MAX_CONDITIONS),
        overlaps: normalize_overlaps(&report.overlaps),
        addresses: first_distinct(addresses.map(|address| (address, address.to_string())), MAX_ADDRESSES),
        failover: report.failover.as_ref().map(normalize_failover),
        pod_network: report.pod_network.as_ref().map(super::pod_network::normalize),
        policy: report.policy.as_ref().map(super::policy::normalize),
        inactive_workloads: report.inactive_workloads.as_ref().and_then(super::workload::internal::normalize),
    }
}

/// Does the same as [`normalize`] for a list of networks.
#[must_use]
pub fn normalize_overlaps(overlaps: &[HostNetwork]) -> Vec<HostNetwork> {
    let valid = overlaps.iter().filter_map(|entry| {
        let network = network(entry)?;
        let description = single_line(&entry.description, MAX_NAME);
        Some((
            (network, entry.resolver),
            HostNetwork { cidr: network.to_string(), description, resolver: entry.resolver },
        ))
    });
    first_distinct(valid, MAX_OVERLAPS)
}

/// Parses an entry's network, without host bits. A plain address is a network of one address.
#[must_use]
pub fn network(overlap: &HostNetwork) -> Option<IpNet> {
    let parsed = overlap.cidr.parse::<IpNet>().ok().or_else(|| parse_ip(&overlap.cidr).map(IpNet::from));
    parsed.map(|network| network.trunc())
}

/// Takes the values of the first `limit` distinct keys, and sorts them by key.
fn first_distinct<K: Ord, V>(entries: impl Iterator<Item = (K, V)>, limit: usize) -> Vec<V> {
    let mut kept = BTreeMap::new();
    for (key, value) in entries {
        kept.entry(key).or_insert(value);
        if kept.len() == limit {
            break;
        }
    }
    kept.into_values().collect()
}

fn normalize_condition(condition: &HostCondition) -> Option<HostCondition> {
    if !is_identifier(&condition.r#type) || RESERVED_TYPES.contains(&condition.r#type.as_str()) {
        return None;
    }
    // No name is dropped, because a full list means that any Service may be affected.
    let mut services: Vec<String> =
        condition.services.iter().take(MAX_SERVICES).map(|name| single_line(name, MAX_NAME)).collect();
    services.sort();
    Some(HostCondition {
        r#type: condition.r#type.clone(),
        state: HostConditionState::try_from(condition.state).unwrap_or(HostConditionState::Unknown).into(),
        reason: if is_identifier(&condition.reason) { condition.reason.clone() } else { String::new() },
        message: single_line(&condition.message, MAX_TEXT),
        fix: single_line(&condition.fix, MAX_TEXT),
        services,
    })
}

fn normalize_failover(support: &FailoverSupport) -> FailoverSupport {
    let interfaces = support.interfaces.iter().filter(|entry| is_interface_name(&entry.name)).map(|entry| {
        let subnets = entry.subnets.iter().filter_map(|text| text.parse::<IpNet>().ok()).map(|subnet| subnet.trunc());
        let subnets = first_distinct(subnets.map(|subnet| (subnet, subnet.to_string())), MAX_SUBNETS);
        (&entry.name, HostInterface { name: entry.name.clone(), subnets })
    });
    // As for a condition, no name is dropped, because a full list stands for all Services.
    let mut unserved_services: Vec<String> =
        support.unserved_services.iter().take(MAX_SERVICES).map(|name| single_line(name, MAX_NAME)).collect();
    unserved_services.sort();
    FailoverSupport { interfaces: first_distinct(interfaces, MAX_INTERFACES), unserved_services, ..*support }
}

fn is_interface_name(name: &str) -> bool {
    (1..=MAX_INTERFACE_NAME).contains(&name.len())
        && !name.chars().any(|letter| letter.is_control() || letter.is_whitespace() || letter == '/')
}

fn is_identifier(text: &str) -> bool {
    (1..=MAX_IDENTIFIER).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric())
}

fn is_node_address(address: &IpAddr) -> bool {
    let link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !(link_local || address.is_unspecified() || address.is_loopback() || address.is_multicast())
}

/// Truncates text to `limit` bytes and replaces control characters, because it is printed on operators' terminals.
pub(super) fn single_line(text: &str, limit: usize) -> String {
    let fitting = text.char_indices().take_while(|(offset, letter)| offset + letter.len_utf8() <= limit);
    fitting.map(|(_, letter)| if letter.is_control() { ' ' } else { letter }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn condition_with_type(name: &str) -> HostCondition {
        HostCondition { r#type: name.into(), ..HostCondition::default() }
    }

    fn overlap(cidr: &str) -> HostNetwork {
        HostNetwork { cidr: cidr.into(), ..HostNetwork::default() }
    }

    #[test]
    fn drops_invalid_entries_and_keeps_valid_ones() {
        let malformed = HostCondition {
            state: 77,
            reason: "two words".into(),
            message: "a\n\x1b[2J".into(),
            ..condition_with_type("A")
        };
        let addresses =
            ["fd00:0::1", "x", "127.0.0.1", "fe80::1", "0.0.0.0", "224.0.0.1", "::ffff:10.0.0.1", "10.0.0.2"];
        let report = normalize(&HostReport {
            conditions: vec![
                condition_with_type("B"),
                condition_with_type("Ready"),
                condition_with_type("PodCIDRConflict"),
                condition_with_type(""),
                malformed,
                condition_with_type("A"),
            ],
            overlaps: ["10.100.0.9/24", "10.100.0.0/24", "10.0.0.0/33", "10.97.0.1"].map(overlap).into(),
            addresses: addresses.map(String::from).into(),
            ..HostReport::default()
        });
        assert_eq!(
            report.conditions,
            [HostCondition { message: "a  [2J".into(), ..condition_with_type("A") }, condition_with_type("B")]
        );
        assert_eq!(report.overlaps, ["10.97.0.1/32", "10.100.0.0/24"].map(overlap));
        assert_eq!(report.addresses, ["10.0.0.2", "fd00::1"]);
        assert_eq!(normalize(&report), report);
    }

    #[test]
    fn failover_support_is_trimmed() {
        let interface = |name: &str, subnets: &[&str]| HostInterface {
            name: name.into(),
            subnets: subnets.iter().map(|subnet| (*subnet).to_owned()).collect(),
        };
        let trim = |interfaces| {
            let support = FailoverSupport { host_checks: true, layer2: true, interfaces, ..Default::default() };
            let report = normalize(&HostReport { failover: Some(support), ..HostReport::default() });
            assert_eq!(normalize(&report), report);
            report.failover.unwrap()
        };
        let mut interfaces = vec![interface("eth1", &["fd00::1/64", "x", "192.0.2.9/24", "192.0.2.8/24"])];
        interfaces
            .extend(["eth0", "eth1", "", "a b", "a\x1b", "a/b", "sixteen-letters!"].map(|name| interface(name, &[])));
        let support = trim(interfaces);
        assert_eq!(support.interfaces, [interface("eth0", &[]), interface("eth1", &["192.0.2.0/24", "fd00::/64"])]);
        assert!(support.host_checks && support.layer2 && !support.routed);

        let subnets: Vec<String> = (0..20).map(|index| format!("10.{index}.0.0/16")).collect();
        let many = trim(
            (0..99).map(|index| HostInterface { name: format!("eth{index}"), subnets: subnets.clone() }).collect(),
        );
        assert_eq!((many.interfaces.len(), many.interfaces[0].subnets.len()), (32, 8));
    }

    #[test]
    fn truncates_oversized_report() {
        let long = format!("x{}", "é".repeat(2_000));
        let condition = |index| HostCondition {
            message: long.clone(),
            fix: long.clone(),
            services: vec![long.clone(); 150],
            ..condition_with_type(&format!("Type{index}"))
        };
        let network = |index| HostNetwork { description: long.clone(), ..overlap(&format!("fd00::{index}/128")) };
        let report = normalize(&HostReport {
            conditions: (0..40).map(condition).collect(),
            overlaps: (0..1_000).map(network).collect(),
            addresses: (1..100).map(|index| format!("10.0.0.{index}")).collect(),
            ..HostReport::default()
        });
        assert_eq!((report.conditions.len(), report.overlaps.len(), report.addresses.len()), (16, 256, 32));
        assert_eq!((report.conditions[0].message.len(), report.conditions[0].services.len()), (1_023, 100));
        assert!(report.encoded_len() < 300 * 1_024, "{}", report.encoded_len());
        assert!(affects(&report.conditions[0], "default/web"), "a truncated list applies to every Service");
        assert_eq!(normalize(&report), report);
    }
}
