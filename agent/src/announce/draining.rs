//! Finds the addresses whose former owner still has connections to draining endpoints. Pure.
//!
//! With `externalTrafficPolicy: Local`, draining a pod moves the address. Its connections survive only if the new owner
//! passes their packets on (`filter_rules`).

use fairlead_proto::model::assignment;
use fairlead_proto::view::{EndpointList, NamespacedName, NodeView, ViewChanges};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// One Service whose address this node has taken from another.
#[derive(Default)]
struct Tracked {
    endpoints: EndpointList,
    /// The number of terminating endpoints on each node.
    terminating: BTreeMap<String, i32>,
    former_owners: BTreeMap<IpAddr, String>,
}

/// The former owners of this node's addresses.
#[derive(Default)]
pub struct Draining(BTreeMap<NamespacedName, Tracked>);

impl Draining {
    /// Reads the Services that `touched` names. `is_assigned` tells those with addresses from pools.
    pub fn update(
        &mut self,
        view: &NodeView,
        touched: &ViewChanges,
        own: &str,
        is_assigned: impl Fn(&NamespacedName) -> bool,
    ) {
        self.0.retain(|name, _| is_assigned(name));
        let all = touched.all.then(|| view.services.keys()).into_iter().flatten();
        for name in all.chain(&touched.services).filter(|name| is_assigned(name)) {
            let Some(service) = view.services.get(name) else { continue };
            let (item, mut tracked) = (service.item(), self.0.remove(name).unwrap_or_default());
            let earlier = std::mem::take(&mut tracked.former_owners);
            for assigned in assignment::from_item(&item).into_iter().filter(|_| item.external_local) {
                let Ok(ip) = assigned.ip.parse() else { continue };
                // After a further move, the next owner passes the packets here.
                let kept =
                    earlier.get(&ip).filter(|node| assigned.former_owner == own && !assigned.nodes.contains(node));
                let former = if assigned.nodes == [own] { Some(&assigned.former_owner) } else { kept };
                tracked.former_owners.extend(former.filter(|node| !node.is_empty()).map(|node| (ip, node.clone())));
            }
            if tracked.former_owners.is_empty() {
                continue;
            }
            for change in service.endpoints.changes_since(&tracked.endpoints) {
                for (endpoint, sign) in change.signed().filter(|(endpoint, _)| endpoint.terminating) {
                    *tracked.terminating.entry(endpoint.node_name.clone()).or_default() += sign;
                }
            }
            tracked.terminating.retain(|_, count| *count > 0);
            tracked.endpoints = service.endpoints.clone();
            self.0.insert(name.clone(), tracked);
        }
    }

    /// Returns the addresses whose packets may have to be passed on, each with the node that gets them.
    pub fn former_owners(&self) -> impl Iterator<Item = (IpAddr, &str)> {
        self.0.values().flat_map(|tracked| {
            let draining = tracked.former_owners.iter().filter(|(_, node)| tracked.terminating.contains_key(*node));
            draining.map(|(ip, node)| (*ip, node.as_str()))
        })
    }
}
