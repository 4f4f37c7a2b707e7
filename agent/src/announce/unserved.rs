//! Decides which LoadBalancer Services this node cannot serve, so that their addresses go elsewhere. Pure.

use crate::announce::assignments::Assignments;
use crate::announce::interfaces::Interfaces;
use crate::announce::standby::SegmentId;
use fairlead_proto::model::host::affects;
use fairlead_proto::v1::{HostCondition, HostConditionState, HostReport};
use fairlead_proto::view::NamespacedName;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// The conditions that keep a node from serving an address.
const BLOCKING: [&str; 2] = ["FirewallAllowsServices", "ForwardingEnabled"];
/// This one counts only for Routed addresses. The path of a Layer2 address is tested itself, by its successors.
const PATH: &str = "ServicePathAvailable";

/// What this node knows against itself.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Faults {
    /// The failing conditions that concern addresses.
    pub conditions: Vec<HostCondition>,
    /// The Services whose endpoints on this node are all failing.
    pub failing_locally: BTreeSet<NamespacedName>,
    pub isolated: BTreeSet<SegmentId>,
}

/// Returns the conditions of a report for [`Faults::conditions`].
pub fn failing_conditions(report: &HostReport) -> Vec<HostCondition> {
    let is_relevant = |name: &str| BLOCKING.contains(&name) || name == PATH;
    let failing = report.conditions.iter().filter(|condition| condition.state() == HostConditionState::Failing);
    failing.filter(|condition| is_relevant(&condition.r#type)).cloned().collect()
}

impl Faults {
    /// Returns the Services that this node cannot serve, and their addresses.
    pub fn unserved(&self, assignments: &Assignments, interfaces: &Interfaces) -> (BTreeSet<String>, BTreeSet<IpAddr>) {
        let (mut services, mut addresses) = (BTreeSet::new(), BTreeSet::new());
        if *self == Self::default() {
            return (services, addresses);
        }
        for (ip, service, assignment) in assignments.iter() {
            let name = service.to_string();
            let is_blocked = |condition: &HostCondition| {
                (assignment.routed || condition.r#type != PATH) && affects(condition, &name)
            };
            let attachments =
                if assignment.routed { Vec::new() } else { interfaces.select(ip, &assignment.interfaces) };
            let is_isolated = !attachments.is_empty()
                && attachments.iter().all(|attached| self.isolated.contains(&(attached.index, ip.is_ipv6())));
            if is_isolated || self.failing_locally.contains(service) || self.conditions.iter().any(is_blocked) {
                services.insert(name);
                // Isolation ends as soon as a neighbor is heard, and so before anybody could be told.
                addresses.extend(Some(ip).filter(|_| !is_isolated));
            }
        }
        (services, addresses)
    }
}
