//! Takes turns among Services, so that each is probed in time and the important ones early. Pure.

use super::catalog::{Catalog, keys_after};
use fairlead_proto::view::{NamespacedName, NodeView};
use std::collections::VecDeque;

/// Maximum number of changed Services that wait for their turn.
const MAX_CHANGED: usize = 32;

/// A position among the Services. Changed ones get every second turn, so that they come early but starve nobody.
#[derive(Debug, Default)]
pub(super) struct Rotation {
    /// The changed Services that wait for their turn, the latest first.
    changed: VecDeque<NamespacedName>,
    /// Whether the last turn went to one of them.
    took_changed: bool,
    /// Whether the last of the other turns was reserved for an external Service.
    took_external: bool,
    /// The position among the external Services.
    last_external: Option<NamespacedName>,
    /// The position among all Services.
    last: Option<NamespacedName>,
}

impl Rotation {
    /// Gives Services an early turn.
    pub fn note_changed<'a>(&mut self, names: impl Iterator<Item = &'a NamespacedName>) {
        for name in names.take(MAX_CHANGED) {
            if !self.changed.contains(name) {
                // In a full queue, the oldest change gives way. Its Service still has its regular turn.
                self.changed.truncate(MAX_CHANGED - 1);
                self.changed.push_front(name.clone());
            }
        }
    }

    /// Returns the next NodePort or LoadBalancer Service.
    pub fn next_external(&mut self, catalog: &Catalog) -> Option<NamespacedName> {
        if let Some(name) = self.take_changed() {
            return Some(name);
        }
        self.advance_external(catalog)
    }

    /// Returns the next of all Services. The external ones get half of the turns, however many others there are.
    pub fn next(&mut self, catalog: &Catalog, view: &NodeView) -> Option<NamespacedName> {
        if let Some(name) = self.take_changed() {
            return Some(name);
        }
        if !self.took_external && catalog.has_external() {
            self.took_external = true;
            return self.advance_external(catalog);
        }
        self.took_external = false;
        self.last = keys_after(&view.services, self.last.as_ref()).next().cloned();
        self.last.clone()
    }

    /// Returns a changed Service, unless the last turn went to one.
    fn take_changed(&mut self) -> Option<NamespacedName> {
        if self.took_changed {
            self.took_changed = false;
            return None;
        }
        let name = self.changed.pop_front()?;
        self.took_changed = true;
        Some(name)
    }

    fn advance_external(&mut self, catalog: &Catalog) -> Option<NamespacedName> {
        self.last_external = catalog.external_after(self.last_external.as_ref()).next().cloned();
        self.last_external.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failover::path_probe::fixtures::{indexed, name};
    use std::collections::BTreeSet;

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
}
