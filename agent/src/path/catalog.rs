//! Indexes the Services for probing, one change at a time, and takes turns among them. Pure.

use fairlead_proto::model::assignment;
use fairlead_proto::view::{NamespacedName, NodeView, ServiceView, ViewChanges};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::ops::Bound::{Excluded, Unbounded};

/// Maximum number of changed Services that wait for their turn in one rotation.
const MAX_CHANGED: usize = 32;
/// With more Services than this waiting to be programmed, all count as waiting.
const MAX_UNPROGRAMMED: usize = 4_096;

#[derive(Debug, Default)]
pub(super) struct Catalog {
    /// The NodePort and LoadBalancer Services, with their assigned addresses.
    external: BTreeMap<NamespacedName, Vec<IpAddr>>,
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
            view.services.iter().for_each(|(name, service)| self.record(name, Some(service)));
        }
        for name in &changes.services {
            self.record(name, view.services.get(name));
            self.needed.insert(name.clone(), view.revision);
        }
        self.needed.retain(|_, revision| *revision > applied);
        if self.needed.len() > MAX_UNPROGRAMMED {
            (self.needed_by_all, self.needed) = (view.revision, BTreeMap::new());
        }
    }

    /// Returns whether the kernel, which has revision `applied`, has the rules of a Service.
    pub fn is_programmed(&self, name: &NamespacedName, applied: u64) -> bool {
        (1..=applied).contains(&self.needed_by_all) && self.needed.get(name).is_none_or(|needed| *needed <= applied)
    }

    pub fn is_external(&self, name: &NamespacedName) -> bool {
        self.external.contains_key(name)
    }

    /// Returns the NodePort and LoadBalancer Services, beginning after `previous`.
    pub fn external_after<'a>(
        &'a self,
        previous: Option<&NamespacedName>,
    ) -> impl Iterator<Item = &'a NamespacedName> + use<'a> {
        after(&self.external, previous)
    }

    pub fn addresses_of(&self, name: &NamespacedName) -> &[IpAddr] {
        self.external.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns the Services that share a LoadBalancer address.
    pub fn services_at(&self, address: IpAddr) -> impl Iterator<Item = &NamespacedName> {
        self.by_address.get(&address).into_iter().flatten()
    }

    fn record(&mut self, name: &NamespacedName, service: Option<&ServiceView>) {
        for address in self.external.remove(name).into_iter().flatten() {
            if self.by_address.get_mut(&address).is_some_and(|names| names.remove(name) && names.is_empty()) {
                self.by_address.remove(&address);
            }
        }
        let item = service.map(ServiceView::item).filter(|item| item.has_node_ports());
        let Some(item) = item else { return };
        let addresses: Vec<IpAddr> =
            assignment::from_item(&item).iter().filter_map(|assigned| assigned.ip.parse().ok()).collect();
        for address in &addresses {
            self.by_address.entry(*address).or_default().insert(name.clone());
        }
        self.external.insert(name.clone(), addresses);
    }
}

/// Returns every key of `map` once, beginning after `previous` and ending with it.
pub(super) fn after<'a, K: Ord, V>(
    map: &'a BTreeMap<K, V>,
    previous: Option<&K>,
) -> impl Iterator<Item = &'a K> + use<'a, K, V> {
    let later = map.range((previous.map_or(Unbounded, Excluded), Unbounded));
    later.chain(map).map(|(key, _)| key).take(map.len())
}

/// Takes turns among Services. Changed ones get every second turn, so that they come early but starve nobody.
#[derive(Debug, Default)]
pub(super) struct Rotation {
    changed: VecDeque<NamespacedName>,
    took_changed: bool,
    /// The last turns among the external Services and among all.
    last_external: Option<NamespacedName>,
    last: Option<NamespacedName>,
    took_external: bool,
}

impl Rotation {
    pub fn note_changed<'a>(&mut self, names: impl Iterator<Item = &'a NamespacedName>) {
        for name in names.take(MAX_CHANGED) {
            if !self.changed.contains(name) {
                self.changed.truncate(MAX_CHANGED - 1);
                self.changed.push_front(name.clone());
            }
        }
    }

    /// Returns the next NodePort or LoadBalancer Service.
    pub fn next_external(&mut self, catalog: &Catalog) -> Option<NamespacedName> {
        self.take_changed().or_else(|| self.advance_external(catalog))
    }

    /// Returns the next of all Services. The external ones get half of the turns, however many others there are.
    pub fn next(&mut self, catalog: &Catalog, view: &NodeView) -> Option<NamespacedName> {
        self.take_changed().or_else(|| {
            self.took_external = !self.took_external && !catalog.external.is_empty();
            if self.took_external {
                return self.advance_external(catalog);
            }
            self.last = after(&view.services, self.last.as_ref()).next().cloned();
            self.last.clone()
        })
    }

    fn take_changed(&mut self) -> Option<NamespacedName> {
        self.took_changed = !self.took_changed && !self.changed.is_empty();
        if self.took_changed { self.changed.pop_front() } else { None }
    }

    fn advance_external(&mut self, catalog: &Catalog) -> Option<NamespacedName> {
        self.last_external = catalog.external_after(self.last_external.as_ref()).next().cloned();
        self.last_external.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::path::fixtures::{assigned, load_balancer, name, service};
    use fairlead_proto::v1::ServiceItem;

    /// A view at revision 1 with the LoadBalancer Service `web` and a thousand others.
    fn indexed() -> (NodeView, Catalog) {
        let (mut view, mut catalog) = (NodeView::default(), Catalog::default());
        view.revision = 1;
        view.services = (0..1_000).map(|number| (name(&format!("s{number:03}")), ServiceView::default())).collect();
        view.services.insert(name("web"), service(&load_balancer(assigned(200, "n2"))));
        catalog.update(&view, &ViewChanges { all: true, ..ViewChanges::default() }, 0);
        (view, catalog)
    }

    #[test]
    fn changed_and_external_services_come_early_and_starve_nobody() {
        let ((view, catalog), mut rotation) = (indexed(), Rotation::default());
        let mut turn = || {
            rotation.note_changed([name("s500")].iter());
            rotation.next(&catalog, &view).unwrap().name
        };
        assert_eq!([(); 8].map(|()| turn()), ["s500", "web", "s500", "s000", "s500", "web", "s500", "s001"]);
        assert_eq!((0..4_004).map(|_| turn()).collect::<BTreeSet<_>>().len(), 1_001);
    }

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
