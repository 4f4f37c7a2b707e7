//! Keeps the endpoints on a silent host in a Service with session affinity, until the host is dead. Pure.
//!
//! An endpoint that leaves the rules takes its sessions with it, and they do not come back when it returns. Silence only
//! permits what can be undone, so the clients of such an endpoint wait for it instead. It is then *awaited*.

use crate::failover_timers::hosts::DEAD_AFTER;
use crate::plan::internal::EndpointState;
use fairlead_proto::v1::Endpoint;
use fairlead_proto::view::{EndpointId, EndpointList, NamespacedName, ServiceView, endpoint_id};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// The awaited endpoints of all Services. Times are in milliseconds from an arbitrary fixed instant.
#[derive(Default)]
pub(super) struct AwaitedEndpoints {
    /// The endpoints of each Service with affinity, as they were last observed.
    observed: BTreeMap<NamespacedName, EndpointList>,
    /// No inner map is empty.
    awaited: BTreeMap<NamespacedName, BTreeMap<EndpointId, Awaited>>,
}

struct Awaited {
    /// The endpoint before its host fell silent.
    former: Endpoint,
    until_ms: u64,
}

impl AwaitedEndpoints {
    /// Records the `endpoints` of a Service with affinity, in which those on silent hosts are unreachable.
    pub fn observe(&mut self, name: &NamespacedName, endpoints: EndpointList, dead: &BTreeSet<String>, now_ms: u64) {
        let mut awaited = self.awaited.remove(name).unwrap_or_default();
        // A host counts as silent only after the failover patience, so that need not be added.
        let until_ms = now_ms.saturating_add(u64::try_from(DEAD_AFTER.as_millis()).unwrap_or(u64::MAX));
        if let Some(earlier) = self.observed.get(name) {
            for change in endpoints.changes_since(earlier) {
                let Some(old) = change.old else { continue };
                let id = endpoint_id(&old);
                if !change.new.is_some_and(|new| is_only_silent(&old, &new)) {
                    awaited.remove(&id);
                } else if EndpointState::of(&old).is_in_service() {
                    awaited.insert(id, Awaited { former: old, until_ms });
                }
            }
        }
        awaited.retain(|_, endpoint| !dead.contains(&endpoint.former.node_name));
        if !awaited.is_empty() {
            self.awaited.insert(name.clone(), awaited);
        }
        self.observed.insert(name.clone(), endpoints);
    }

    /// Forgets a Service that was deleted, or has no affinity.
    pub fn remove(&mut self, name: &NamespacedName) {
        self.observed.remove(name);
        self.awaited.remove(name);
    }

    pub fn retain(&mut self, exists: impl Fn(&NamespacedName) -> bool) {
        self.observed.retain(|name, _| exists(name));
        self.awaited.retain(|name, _| exists(name));
    }

    /// Gives up the endpoints whose time is over, and returns their Services.
    pub fn expire(&mut self, now_ms: u64) -> BTreeSet<NamespacedName> {
        let mut changed = BTreeSet::new();
        self.awaited.retain(|name, awaited| {
            let count = awaited.len();
            awaited.retain(|_, endpoint| now_ms < endpoint.until_ms);
            if awaited.len() < count {
                changed.insert(name.clone());
            }
            !awaited.is_empty()
        });
        changed
    }

    pub fn next_expiry(&self) -> Option<u64> {
        self.awaited.values().flat_map(BTreeMap::values).map(|endpoint| endpoint.until_ms).min()
    }

    /// Returns whether a Service awaits any endpoint.
    pub fn has_any(&self, name: &NamespacedName) -> bool {
        self.awaited.contains_key(name)
    }

    pub fn contains(&self, name: &NamespacedName, endpoint: &Endpoint) -> bool {
        self.awaited.get(name).is_some_and(|awaited| awaited.contains_key(&endpoint_id(endpoint)))
    }

    /// Returns `service` with its awaited endpoints as they were before the silence.
    pub fn restore<'a>(&self, name: &NamespacedName, service: &'a ServiceView) -> Cow<'a, ServiceView> {
        let mut service = Cow::Borrowed(service);
        for endpoint in self.awaited.get(name).into_iter().flat_map(BTreeMap::values) {
            service.to_mut().endpoints.insert(&endpoint.former);
        }
        service
    }
}

/// Returns whether an endpoint is unreachable, and nothing else has changed that its clients would have to follow.
fn is_only_silent(old: &Endpoint, new: &Endpoint) -> bool {
    let (was, is) = (EndpointState::of(old), EndpointState::of(new));
    is.is_unreachable()
        && is.is_terminating() == was.is_terminating()
        && is.weight() == was.weight()
        && new.ports == old.ports
}
