//! Decides which LoadBalancer Services this node cannot serve, so that their addresses go elsewhere. Pure.

use crate::host::conditions::{ConditionType, FIREWALL, MovedAddresses};
use crate::load_balancer::announce::assignments::{Assigned, Assignments};
use crate::load_balancer::announce::interfaces::Interfaces;
use crate::load_balancer::announce::segment::SegmentId;
use fairlead_proto::model::host::affects;
use fairlead_proto::v1::{AddressAssignment, HostCondition, HostConditionState, HostReport};
use fairlead_proto::view::NamespacedName;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// What this node knows against itself.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Faults {
    /// The failing conditions that concern addresses.
    pub conditions: Vec<HostCondition>,
    /// The Services for which the firewall's condition does not count, because it lets their external clients pass.
    pub blocked_only_internally: BTreeSet<String>,
    /// The Services whose endpoints on this node are all failing.
    pub failing_locally: BTreeSet<NamespacedName>,
    /// The addresses that the address hook has failed to attach.
    pub unattached: BTreeSet<IpAddr>,
    /// The segments on which no neighbor responds.
    pub isolated: BTreeSet<SegmentId>,
    /// The addresses that have moved so often that this node keeps them for now, unless it is isolated.
    pub damped: BTreeSet<IpAddr>,
}

/// What this node cannot serve.
#[derive(Default)]
pub struct Unserved {
    /// The Services, for the servers.
    pub services: BTreeSet<String>,
    /// The addresses for which this node tells its successors, in its signature, that it is unfit.
    pub addresses: BTreeSet<IpAddr>,
}

/// Returns the conditions of a report for [`Faults::conditions`].
pub fn failing_conditions(report: &HostReport) -> Vec<HostCondition> {
    let mut failing = Vec::new();
    for condition in &report.conditions {
        let concerns_addresses = moved_addresses(condition) != MovedAddresses::None;
        if concerns_addresses && condition.state() == HostConditionState::Failing {
            failing.push(condition.clone());
        }
    }
    failing
}

fn moved_addresses(condition: &HostCondition) -> MovedAddresses {
    ConditionType::find(&condition.r#type).map_or(MovedAddresses::None, |known| known.moves)
}

impl Faults {
    /// Returns what these faults keep this node from serving, whichever node owns it.
    pub fn unserved(&self, assignments: &Assignments, interfaces: &Interfaces) -> Unserved {
        let mut unserved = Unserved::default();
        // A healthy node need not visit every address of the cluster.
        if *self == Self::default() {
            return unserved;
        }
        let mut served = BTreeSet::new();
        for Assigned { ip, service, assignment } in assignments.iter() {
            let name = service.to_string();
            let is_failing = self.failing_locally.contains(service)
                || self.unattached.contains(&ip)
                || self.blocks(&name, assignment);
            if self.isolates(ip, assignment, interfaces) {
                // Successors are not told: isolation ends as soon as a neighbor is heard, and so before any could be.
                unserved.services.insert(name);
            } else if is_failing && !self.damped.contains(&ip) {
                unserved.services.insert(name);
                unserved.addresses.insert(ip);
            } else {
                served.insert(ip);
            }
        }
        // Only the servers know whether another node would serve more of the Services that share an address.
        unserved.addresses.retain(|ip| !served.contains(ip));
        unserved
    }

    /// Returns whether no neighbor responds on any interface of a Layer2 address.
    fn isolates(&self, ip: IpAddr, assignment: &AddressAssignment, interfaces: &Interfaces) -> bool {
        if assignment.routed {
            return false;
        }
        let attachments = interfaces.select(ip, &assignment.interfaces);
        let mut segments = attachments.iter().map(|attachment| SegmentId::new(attachment.index, ip));
        !attachments.is_empty() && segments.all(|segment| self.isolated.contains(&segment))
    }

    /// Returns whether a failing condition keeps this node from serving a Service at an address.
    fn blocks(&self, service: &str, assignment: &AddressAssignment) -> bool {
        self.conditions.iter().any(|condition| {
            let applies = assignment.routed || moved_addresses(condition) != MovedAddresses::Routed;
            let is_internal = condition.r#type == FIREWALL && self.blocked_only_internally.contains(service);
            applies && !is_internal && affects(condition, service)
        })
    }
}
