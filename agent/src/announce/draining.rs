//! Finds the addresses whose former owner still has connections to draining endpoints. Pure.
//!
//! With `externalTrafficPolicy: Local`, draining a pod moves the address. Its connections survive only if the new owner
//! passes their packets on (`filter_rules`).

use fairlead_proto::model::assignment;
use fairlead_proto::v1::{AddressAssignment, ServiceItem};
use fairlead_proto::view::{EndpointList, NamespacedName, NodeView, ServiceView, ViewChanges};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// One Service whose address this node has taken from another.
#[derive(Default)]
struct Tracked {
    /// The endpoints that `terminating` was counted from, so that only their changes have to be read.
    endpoints: EndpointList,
    /// The number of terminating endpoints on each node that has any.
    terminating: BTreeMap<String, i32>,
    /// The node that each address was taken from.
    former_owners: BTreeMap<IpAddr, String>,
}

impl Tracked {
    fn follow_assignments(&mut self, item: &ServiceItem, own: &str) {
        let earlier = std::mem::take(&mut self.former_owners);
        if !item.external_local {
            return;
        }
        for assignment in assignment::from_item(item) {
            // An invalid address is not announced either.
            let Ok(ip) = assignment.ip.parse() else { continue };
            if let Some(node) = former_owner(&assignment, earlier.get(&ip), own) {
                self.former_owners.insert(ip, node.clone());
            }
        }
    }

    fn follow_endpoints(&mut self, endpoints: &EndpointList) {
        for change in endpoints.changes_since(&self.endpoints) {
            // The sign is -1 for the old version of an endpoint, and 1 for the new one.
            for (endpoint, sign) in change.signed() {
                if endpoint.terminating {
                    *self.terminating.entry(endpoint.node_name.clone()).or_default() += sign;
                }
            }
        }
        self.terminating.retain(|_, count| *count > 0);
        self.endpoints = endpoints.clone();
    }
}

/// Returns the node from which the node `own` took an address. `earlier` is the result for the previous assignment.
fn former_owner<'a>(assignment: &'a AddressAssignment, earlier: Option<&'a String>, own: &str) -> Option<&'a String> {
    if assignment.nodes == [own] {
        let has_moved_here = !assignment.former_owner.is_empty();
        return has_moved_here.then_some(&assignment.former_owner);
    }
    // After a further move, the next owner passes the packets here, unless it is the node that they are for.
    let earlier = earlier?;
    let has_moved_on = assignment.former_owner == own && !assignment.nodes.contains(earlier);
    has_moved_on.then_some(earlier)
}

/// The former owners of this node's addresses.
#[derive(Default)]
pub struct Draining {
    services: BTreeMap<NamespacedName, Tracked>,
}

impl Draining {
    /// Reads the Services that `touched` names. `own` is this node's name, and `is_assigned` tells the Services with
    /// addresses from pools.
    pub fn update(
        &mut self,
        view: &NodeView,
        touched: &ViewChanges,
        own: &str,
        is_assigned: impl Fn(&NamespacedName) -> bool,
    ) {
        // This also drops the Services that are gone.
        self.services.retain(|name, _| is_assigned(name));
        let mut names = Vec::new();
        if touched.all {
            names.extend(view.services.keys());
        }
        names.extend(&touched.services);
        for name in names {
            if is_assigned(name)
                && let Some(service) = view.services.get(name)
            {
                self.follow_service(name, service, own);
            }
        }
    }

    fn follow_service(&mut self, name: &NamespacedName, service: &ServiceView, own: &str) {
        let mut tracked = self.services.remove(name).unwrap_or_default();
        tracked.follow_assignments(&service.item(), own);
        if !tracked.former_owners.is_empty() {
            tracked.follow_endpoints(&service.endpoints);
            self.services.insert(name.clone(), tracked);
        }
    }

    /// Returns the addresses whose packets may have to be passed on, each with the node that gets them. An address that
    /// Services share may occur for each.
    pub fn former_owners(&self) -> impl Iterator<Item = (IpAddr, &str)> {
        self.services.values().flat_map(|tracked| {
            let draining = tracked.former_owners.iter().filter(|(_, node)| tracked.terminating.contains_key(*node));
            draining.map(|(ip, node)| (*ip, node.as_str()))
        })
    }
}
