//! How many pods each Service selects, for the limits in [`crate::expansion`].

use super::State;
use crate::{derive, expansion};
use fairlead_proto::model::Key;
use fairlead_proto::v1::{Kind, Object, Service};
use rpds::RedBlackTreeMapSync as Map;
use std::collections::BTreeSet;

/// A port counts once more for each time that its name and `appProtocol` have this many bytes.
const BYTES_PER_PORT: usize = 64;

/// The ports and pods of a Service with a selector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Selection {
    pub ports: u64,
    /// The number of ports, with long ones counted several times.
    pub weight: u64,
    pub pods: u64,
}

impl Selection {
    pub(crate) fn size(self) -> u64 {
        self.weight.max(1).saturating_mul(self.pods.max(1))
    }

    pub(crate) fn is_oversized(self) -> bool {
        expansion::is_oversized(self.ports, self.pods)
    }

    /// Returns whether the last pod that came or went can have changed [`Self::is_oversized`].
    pub(crate) fn is_at_threshold(self) -> bool {
        let [fewer, more] = [self.pods.saturating_sub(1), self.pods + 1];
        expansion::is_oversized(self.ports, fewer) != expansion::is_oversized(self.ports, more)
    }
}

/// The Services of one namespace by name, and the sum of their sizes.
#[derive(Clone, Debug, Default)]
pub(super) struct NamespaceSelections {
    services: Map<Box<str>, Selection>,
    size: u64,
}

impl State {
    pub(crate) fn selection(&self, namespace: &str, service: &str) -> Option<Selection> {
        self.selections.get(namespace)?.services.get(service).copied()
    }

    pub(crate) fn namespace_size(&self, namespace: &str) -> u64 {
        self.selections.get(namespace).map_or(0, |selections| selections.size)
    }

    /// Returns the selections that change when the object `key` is written, by the name of their Service.
    pub(crate) fn selections_after<'a>(
        &'a self,
        key: &'a Key,
        old: Option<&Object>,
        new: impl Into<Option<&'a Object>>,
    ) -> Vec<(&'a str, Option<Selection>)> {
        let new = new.into();
        match key.kind {
            Kind::Service => {
                let [old, new] = [old, new].map(|object| object.and_then(Object::as_service));
                if old.map(|old| &old.spec) == new.map(|new| &new.spec) {
                    return Vec::new();
                }
                vec![(&key.name, new.and_then(|new| self.select(&key.namespace, new)))]
            }
            Kind::Pod => self.selections_after_pod(&key.namespace, old, new),
            _ => Vec::new(),
        }
    }

    fn selections_after_pod(
        &self,
        namespace: &str,
        old: Option<&Object>,
        new: Option<&Object>,
    ) -> Vec<(&str, Option<Selection>)> {
        let labels = [old, new].map(|object| object.map(|object| &object.metadata().labels));
        if labels[0] == labels[1] || !self.selections.contains_key(namespace) {
            return Vec::new();
        }
        let [before, after] = labels.map(|labels| -> BTreeSet<&str> {
            labels.into_iter().flat_map(|labels| self.services_by_selector.selecting(namespace, labels)).collect()
        });
        let change = |service| {
            let selection = self.selection(namespace, service)?;
            let pods = selection.pods.saturating_add_signed(if after.contains(service) { 1 } else { -1 });
            Some((service, Some(Selection { pods, ..selection })))
        };
        before.symmetric_difference(&after).copied().filter_map(change).collect()
    }

    fn select(&self, namespace: &str, service: &Service) -> Option<Selection> {
        let spec = service.spec.as_ref().filter(|_| derive::is_derived(service))?;
        let labels: Vec<(&str, &str)> = spec.selector.iter().map(|(label, value)| (&**label, &**value)).collect();
        let bytes = spec.ports.iter().map(|port| port.name.len() + port.app_protocol.as_ref().map_or(0, String::len));
        Some(Selection {
            ports: spec.ports.len() as u64,
            weight: bytes.map(|bytes| 1 + (bytes / BYTES_PER_PORT) as u64).sum(),
            pods: self.stored_pods_with_labels(&labels, namespace, None).count() as u64,
        })
    }

    /// Updates the selections for a change of the object `key`.
    pub(super) fn update_selections(&mut self, key: &Key, old: Option<&Object>, new: Option<&Object>) {
        let changes = self.selections_after(key, old, new);
        if changes.is_empty() {
            return;
        }
        let mut selections = self.selections.get(&key.namespace).cloned().unwrap_or_default();
        for (service, after) in changes {
            let before = selections.services.get(service).copied().map_or(0, Selection::size);
            selections.size = selections.size - before + after.map_or(0, Selection::size);
            match after {
                Some(after) => selections.services.insert_mut(service.into(), after),
                None => _ = selections.services.remove_mut(service),
            }
        }
        if selections.services.is_empty() {
            self.selections.remove_mut(&key.namespace);
        } else {
            self.selections.insert_mut(key.namespace.clone(), selections);
        }
    }

    #[cfg(any(test, feature = "fixtures"))]
    pub(super) fn dump_selections(&self) -> impl Iterator<Item = String> + '_ {
        self.selections.iter().map(|(namespace, NamespaceSelections { services, size })| {
            format!("{namespace} {size} {:?}", Vec::from_iter(services))
        })
    }
}
