//! Indexes the Services for probing, one change at a time, and knows which of them the kernel has. Pure.
//!
//! A Service is *external* if other hosts can reach it: as a NodePort or as a LoadBalancer.

use fairlead_proto::model::assignment;
use fairlead_proto::view::{NamespacedName, NodeView, ServiceView, ViewChanges};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Bound::{Excluded, Unbounded};

/// With more Services than this waiting to be programmed, all count as waiting.
const MAX_UNPROGRAMMED: usize = 4_096;

#[derive(Debug, Default)]
pub(super) struct Catalog {
    /// The external Services, with their assigned addresses.
    external: BTreeMap<NamespacedName, Vec<IpAddr>>,
    /// The reverse of `external`.
    by_address: BTreeMap<IpAddr, BTreeSet<NamespacedName>>,
    /// The revision that must be programmed before any Service is probed; 0 while there is no view.
    needed_by_all: u64,
    /// The same for single Services.
    needed: BTreeMap<NamespacedName, u64>,
}

impl Catalog {
    /// Reads the Services that have changed. `applied` is the revision that the kernel has.
    pub fn update(&mut self, view: &NodeView, changes: &ViewChanges, applied: u64) {
        if changes.all {
            *self = Self { needed_by_all: view.revision, ..Self::default() };
            for (name, service) in &view.services {
                self.insert(name, service);
            }
        }
        for name in &changes.services {
            self.remove(name);
            if let Some(service) = view.services.get(name) {
                self.insert(name, service);
            }
            // Until the kernel has this revision, a probe would test the old rules against the new plan.
            self.needed.insert(name.clone(), view.revision);
        }
        self.needed.retain(|_, revision| *revision > applied);
        if self.needed.len() > MAX_UNPROGRAMMED {
            self.needed_by_all = view.revision;
            self.needed.clear();
        }
    }

    /// Returns whether the kernel, which has revision `applied`, has the rules of a Service.
    pub fn is_programmed(&self, name: &NamespacedName, applied: u64) -> bool {
        let has_view = self.needed_by_all > 0;
        if !has_view || applied < self.needed_by_all {
            return false;
        }
        self.needed.get(name).is_none_or(|needed| applied >= *needed)
    }

    pub fn is_external(&self, name: &NamespacedName) -> bool {
        self.external.contains_key(name)
    }

    pub fn has_external(&self) -> bool {
        !self.external.is_empty()
    }

    /// Returns every external Service once, beginning after `previous`.
    pub fn external_after<'a>(
        &'a self,
        previous: Option<&NamespacedName>,
    ) -> impl Iterator<Item = &'a NamespacedName> + use<'a> {
        keys_after(&self.external, previous)
    }

    /// Returns the LoadBalancer addresses that are assigned to a Service.
    pub fn addresses_of(&self, name: &NamespacedName) -> &[IpAddr] {
        self.external.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns the Services that share a LoadBalancer address.
    pub fn services_at(&self, address: IpAddr) -> impl Iterator<Item = &NamespacedName> {
        self.by_address.get(&address).into_iter().flatten()
    }

    /// Indexes a Service that is not in the index, if it is external.
    fn insert(&mut self, name: &NamespacedName, service: &ServiceView) {
        let item = service.item();
        if !item.has_node_ports() {
            return;
        }
        let mut addresses = Vec::new();
        for assigned in assignment::from_item(&item) {
            // What is not an address has no path to probe.
            if let Ok(address) = assigned.ip.parse() {
                addresses.push(address);
                self.by_address.entry(address).or_default().insert(name.clone());
            }
        }
        self.external.insert(name.clone(), addresses);
    }

    fn remove(&mut self, name: &NamespacedName) {
        let Some(addresses) = self.external.remove(name) else {
            return;
        };
        for address in addresses {
            let Some(names) = self.by_address.get_mut(&address) else {
                continue;
            };
            names.remove(name);
            if names.is_empty() {
                self.by_address.remove(&address);
            }
        }
    }
}

/// Returns every key of `map` once, beginning after `previous` and wrapping around. `previous` need not be a key.
pub(super) fn keys_after<'a, K: Ord, V>(
    map: &'a BTreeMap<K, V>,
    previous: Option<&K>,
) -> impl Iterator<Item = &'a K> + use<'a, K, V> {
    let start = match previous {
        Some(previous) => Excluded(previous),
        None => Unbounded,
    };
    let later = map.range((start, Unbounded)).map(|(key, _)| key);
    // The second pass ends where the first began.
    later.chain(map.keys()).take(map.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failover::path_probe::fixtures::{indexed, name, service};
    use fairlead_proto::v1::ServiceItem;

    #[test]
    fn follows_changes_and_waits_for_their_rules() {
        let (mut view, mut catalog) = indexed();
        let address = IpAddr::from([192, 0, 2, 200]);
        assert_eq!([0, 1].map(|applied| catalog.is_programmed(&name("web"), applied)), [false, true]);
        assert_eq!(catalog.services_at(address).count(), 1);
        view.revision = 2;
        view.services.insert(name("web"), service(&ServiceItem::default()));
        catalog.update(&view, &ViewChanges { services: [name("web")].into(), ..ViewChanges::default() }, 1);
        assert_eq!([1, 2].map(|applied| catalog.is_programmed(&name("web"), applied)), [false, true]);
        assert!(catalog.is_programmed(&name("s000"), 1));
        assert!(catalog.external.is_empty() && catalog.by_address.is_empty());
    }
}
