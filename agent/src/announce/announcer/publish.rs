//! What the announcer tells other tasks: what this node can serve, what to test, and what to filter.

use super::Announcer;
use crate::announce::filter_rules::{Inputs, NextHop};
use crate::announce::segment::SegmentId;
use crate::announce::signature::NodeId;
use fairlead_proto::model::host::MAX_SERVICES;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

impl Announcer {
    /// Tells the servers which interfaces this node could announce on.
    pub(super) fn publish_interfaces(&self) {
        let interfaces = self.responder.interfaces().report();
        self.outputs.support.send_if_modified(|support| update(&mut support.interfaces, interfaces));
    }

    /// Tells the servers, and through the responder the successors, what this node cannot serve.
    pub(super) fn publish_unserved(&mut self) {
        let unserved = self.faults.unserved(&self.assignments, self.responder.interfaces());
        self.responder.set_unserved(unserved.addresses);
        let services: Vec<String> = unserved.services.into_iter().take(MAX_SERVICES).collect();
        self.outputs.support.send_if_modified(|support| update(&mut support.unserved_services, services));
    }

    /// Tells the path probes which holders to test.
    pub(super) fn publish_watched(&self) {
        let watched = self.responder.watched();
        self.outputs.watched.send_if_modified(|current| update(current, watched));
    }

    /// Tells the task that keeps the nftables tables what to plan them from.
    pub(super) fn publish_filter(&self) {
        let interfaces = self.responder.interfaces();
        // Filtering an address that the host itself has would close the host's own ports.
        let own = interfaces.addresses();
        let mut addresses = self.assignments.ports();
        addresses.retain(|ip, _| !own.contains(ip));
        let is_ipvs = self.context.mode == "ipvs";
        let inputs = Inputs {
            addresses,
            translates: !is_ipvs,
            // The routes of IPVS mode outlast a change of mode while connections drain.
            has_local_routes: is_ipvs || interfaces.has_ipvs_device,
            primary_addresses: interfaces.primary_addresses(),
            handoffs: self.handoffs(),
        };
        self.outputs.filter.send_if_modified(|current| update(current, Some(Arc::new(inputs))));
    }

    /// Returns whether the published filter has other handoffs than it should.
    pub(super) fn have_handoffs_changed(&self) -> bool {
        let published = self.outputs.filter.borrow();
        published.as_ref().is_some_and(|filter| filter.handoffs != self.handoffs())
    }

    /// Returns where to pass the packets of connections that a former owner still serves.
    fn handoffs(&self) -> BTreeMap<IpAddr, NextHop> {
        let mut handoffs = BTreeMap::new();
        for (ip, former_owner) in self.draining.former_owners() {
            if let Some(next_hop) = self.next_hop(ip, former_owner) {
                handoffs.insert(ip, next_hop);
            }
        }
        handoffs
    }

    /// Returns the address of a node on an interface of `ip`. The packets keep `ip` as their destination, so they reach
    /// only a direct neighbor.
    fn next_hop(&self, ip: IpAddr, node_name: &str) -> Option<NextHop> {
        let node = self.hosts.nodes.get(&NodeId::new(node_name))?;
        let assignment = self.assignments.get(ip)?;
        let interfaces = self.responder.interfaces();
        for attachment in interfaces.select(ip, &assignment.interfaces) {
            let segment = SegmentId::new(attachment.index, ip);
            if let Some(address) = node.address_on(segment, interfaces)
                && let Some(name) = interfaces.name(attachment.index)
            {
                return Some(NextHop { address, interface: name.to_owned() });
            }
        }
        None
    }
}

/// Stores a value in a channel, and returns whether it differs, so that receivers wake only for a change.
fn update<T: PartialEq>(current: &mut T, new: T) -> bool {
    let is_different = *current != new;
    *current = new;
    is_different
}
