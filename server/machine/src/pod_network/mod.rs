//! The pod network: its settings, and the range that each node holds.
//!
//! Invariants:
//! - No two records of ranges overlap, and only a node with such a record is routed to.
//! - A record outlives its Node, because the host may still run containers in that range. It ends when the host leaves
//!   or an administrator releases it, never with time.

mod free_ranges;
mod settings;

use crate::access::{POD_NETWORK_KEY, POD_RANGES_PREFIX};
use crate::node_addresses::{Ownership, ownership, pod_cidrs};
use crate::state::State;
use fairlead_proto::internal::v1::{AccessRecord, PodRanges, access_record};
use fairlead_proto::model::host;
use fairlead_proto::model::pod_network::{can_use, of_node, parse_cidrs};
use fairlead_proto::v1::{Node, NodeNetwork, PodNetwork, PodNetworkReport};
use free_ranges::{Used, overlap};
use ipnet::IpNet;
use prost::Message as _;
pub(super) use settings::merge;

/// The size of a node's IPv6 range.
const IPV6_NODE_PREFIX: u8 = 64;

/// Returns the settings, which are kept while the network is off.
#[must_use]
pub fn settings(state: &State) -> Option<&PodNetwork> {
    match &state.access_record(POD_NETWORK_KEY)?.kind {
        Some(access_record::Kind::PodNetwork(settings)) => Some(settings),
        _ => None,
    }
}

/// Returns the ranges of all nodes, including deleted ones.
pub fn held_ranges(state: &State) -> impl Iterator<Item = &PodRanges> {
    state.access(POD_RANGES_PREFIX).filter_map(|(_, record)| as_ranges(record))
}

pub(super) fn ranges_of<'a>(state: &'a State, node: &str) -> Option<&'a PodRanges> {
    as_ranges(state.access_record(&format!("{POD_RANGES_PREFIX}{node}"))?)
}

fn as_ranges(record: &AccessRecord) -> Option<&PodRanges> {
    match &record.kind {
        Some(access_record::Kind::PodRanges(ranges)) => Some(ranges),
        _ => None,
    }
}

/// A record to store or remove, with its key.
pub(super) type Change = (String, Option<AccessRecord>);

/// Returns the change that gives a node these ranges, unless it has them.
pub(super) fn change_ranges(state: &State, node: &str, ranges: Option<PodRanges>) -> Option<Change> {
    let is_new = ranges_of(state, node) != ranges.as_ref();
    let record = ranges.map(|ranges| AccessRecord { kind: Some(access_record::Kind::PodRanges(ranges)) });
    is_new.then(|| (format!("{POD_RANGES_PREFIX}{node}"), record))
}

/// Gives a node that is about to be written its ranges and its place in the network. `used` caches what is not free.
/// The caller must store the change that is returned.
pub(super) fn complete(state: &State, node: &mut Node, used: &mut Option<Used>) -> Option<Change> {
    node.network.clear();
    let settings = settings(state).filter(|settings| settings.enabled)?.clone();
    let name = node.metadata.as_ref().map(|metadata| metadata.name.clone()).unwrap_or_default();
    let stored = state.node(&name).and_then(of_node).and_then(|network| network.report);
    // An agent that stops reporting, as after a downgrade, leaves its routes in place. So do the others.
    let report = host::stored_report(node).pod_network.or_else(|| stored.clone())?;
    let (cidrs, problem, change) = match assign(state, &settings, node, &report, used) {
        Ok(ranges) => {
            // A range that the host can no longer use stays reserved for it, but is not routed to.
            let usable = parse_cidrs(&ranges.cidrs).into_iter().filter(|cidr| can_use(&report, cidr));
            (usable.map(|cidr| cidr.to_string()).collect(), String::new(), change_ranges(state, &name, Some(ranges)))
        }
        Err(problem) => (Vec::new(), problem, None),
    };
    let mut report = published_report(state, &name, report, stored.as_ref());
    report.bridge_cidrs.retain(|bridge| !cidrs.contains(bridge));
    let report = Some(report);
    node.network = NodeNetwork { settings: Some(settings), cidrs, problem, report }.encode_to_vec();
    change
}

/// Returns the node's ranges, or why it can have none.
fn assign(
    state: &State,
    settings: &PodNetwork,
    node: &mut Node,
    report: &PodNetworkReport,
    used: &mut Option<Used>,
) -> Result<PodRanges, String> {
    let name = node.metadata.as_ref().map(|metadata| metadata.name.clone()).unwrap_or_default();
    let new = || PodRanges { node: name.clone(), cidrs: Vec::new(), allocated: true };
    let mut ranges = ranges_of(state, &name).cloned().unwrap_or_else(new);
    let (cluster, declared, mut held) = (parse_cidrs(&settings.cidrs), pod_cidrs(node), parse_cidrs(&ranges.cidrs));
    if !declared.iter().all(|cidr| held.contains(cidr)) {
        check_declared(state, &name, &declared, &cluster)?;
        (held, ranges.allocated) = (declared.clone(), false);
    }
    if !cluster.iter().any(|range| can_use(report, range)) {
        return Err("the pod network has only IPv6, which is off on its host".to_owned());
    }
    for range in cluster.iter().filter(|range| ranges.allocated && can_use(report, range)) {
        if !held.iter().any(|own| range.contains(own)) {
            let ipv4_prefix = u8::try_from(settings.node_prefix_length).unwrap_or(u8::MAX);
            let prefix = if range.addr().is_ipv4() { ipv4_prefix } else { IPV6_NODE_PREFIX };
            let used = used.get_or_insert_with(|| Used::read(state));
            match used.take(*range, prefix, &name, report) {
                Some(free) => held.push(free),
                // One family is better than none.
                None if !held.is_empty() => {}
                None => {
                    return Err(format!(
                        "{range} has no free range; free those of deleted nodes with `fairlead network release`"
                    ));
                }
            }
        }
    }
    ranges.cidrs = held.iter().map(ToString::to_string).collect();
    if ranges.allocated || declared.is_empty() {
        set_spec(node, &ranges.cidrs);
    }
    Ok(ranges)
}

/// Checks that a range from `--pod-cidr` or from a user can be part of the network.
fn check_declared(state: &State, name: &str, declared: &[IpNet], cluster: &[IpNet]) -> Result<(), String> {
    if !are_inside(declared, cluster) {
        return Err(
            "its own pod CIDR is outside the pod network's range, so it keeps the routes that it has".to_owned()
        );
    }
    let collides = |ranges: &&PodRanges| {
        ranges.node != name
            && parse_cidrs(&ranges.cidrs).iter().any(|held| declared.iter().any(|own| overlap(*own, *held)))
    };
    match held_ranges(state).find(collides) {
        Some(other) => Err(format!("its own pod CIDR overlaps the range of node {}; remove --pod-cidr", other.node)),
        None => Ok(()),
    }
}

pub(super) fn are_inside(ranges: &[IpNet], cluster: &[IpNet]) -> bool {
    ranges.iter().all(|range| cluster.iter().any(|cidr| cidr.contains(range)))
}

pub(super) fn set_spec(node: &mut Node, cidrs: &[String]) {
    let spec = node.spec.get_or_insert_default();
    if spec.pod_cidrs != cidrs {
        spec.pod_cidr = cidrs.first().cloned().unwrap_or_default();
        spec.pod_cidrs = cidrs.to_vec();
        let metadata = node.metadata.get_or_insert_default();
        metadata.generation = metadata.generation.saturating_add(1);
    }
}

/// Returns what the other nodes need of a report, without an address or a key that would divert another node's traffic.
fn published_report(
    state: &State,
    name: &str,
    mut report: PodNetworkReport,
    stored: Option<&PodNetworkReport>,
) -> PodNetworkReport {
    report.networks.clear();
    report.subnets.retain(|text| {
        text.parse::<IpNet>().is_ok_and(|subnet| ownership(state, name, subnet.addr()) == Ownership::OwnAddress)
    });
    let is_new_key =
        !report.public_key.is_empty() && stored.is_none_or(|stored| stored.public_key != report.public_key);
    let mut others = state.nodes().filter_map(of_node).filter_map(|other| other.report);
    if is_new_key && others.any(|other| other.public_key == report.public_key) {
        report.public_key.clear();
    }
    report
}
