//! How many pods each Service selects, and what all endpoints of a namespace weigh, for [`crate::expansion`].

use super::State;
use crate::derive;
use crate::endpoint_size::{is_oversized, label_weight, listed_size, port_weight};
use crate::same_spec::same_spec;
use fairlead_proto::model::Key;
use fairlead_proto::v1::{Kind, Object, Service};
use rpds::RedBlackTreeMapSync as Map;
use std::collections::BTreeSet;

/// The weights and pods of a Service with a selector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Selection {
    pub ports: u64,
    /// The weight of its labels and its selector.
    pub labels: u64,
    pub pods: u64,
}

impl Selection {
    pub(crate) fn size(self) -> u64 {
        (self.ports.max(1) + self.labels).saturating_mul(self.pods.max(1))
    }

    /// Returns what the Service adds to the size of its namespace.
    pub(crate) fn served_size(self) -> u64 {
        if self.is_oversized() { 0 } else { self.size() }
    }

    pub(crate) fn is_oversized(self) -> bool {
        is_oversized(self.ports, self.pods)
    }

    /// Returns whether the last pod that came or went can have changed [`Self::is_oversized`].
    pub(crate) fn is_at_threshold(self) -> bool {
        is_oversized(self.ports, self.pods.saturating_sub(1)) != is_oversized(self.ports, self.pods + 1)
    }
}

fn service_label_weight(service: &Service) -> u64 {
    let labels = service.metadata.iter().flat_map(|metadata| &metadata.labels);
    label_weight(labels.chain(service.spec.iter().flat_map(|spec| &spec.selector)))
}

/// The Services of one namespace by name, and the sum of their sizes and those of the endpoints that clients listed.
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
                let is_unchanged = match (old, new) {
                    (Some(old), Some(new)) => {
                        same_spec(old, new) && service_label_weight(old) == service_label_weight(new)
                    }
                    _ => old.is_none() && new.is_none(),
                };
                if is_unchanged {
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
        Some(Selection {
            ports: spec.ports.iter().map(|port| port_weight(&port.name, port.app_protocol.as_deref())).sum(),
            labels: service_label_weight(service),
            pods: self.stored_pods_with_labels(&labels, namespace, None).count() as u64,
        })
    }

    /// Updates the selections for a change of the object `key`.
    pub(super) fn update_selections(&mut self, key: &Key, old: Option<&Object>, new: Option<&Object>) {
        let changes = self.selections_after(key, old, new);
        let [listed_before, listed_after] = [old, new].map(|object| object.map_or(0, listed_size));
        if changes.is_empty() && listed_before == listed_after {
            return;
        }
        let mut selections = self.selections.get(&key.namespace).cloned().unwrap_or_default();
        selections.size = selections.size - listed_before + listed_after;
        for (service, after) in changes {
            let before = selections.services.get(service).copied().map_or(0, Selection::served_size);
            selections.size = selections.size - before + after.map_or(0, Selection::served_size);
            match after {
                Some(after) => selections.services.insert_mut(service.into(), after),
                None => _ = selections.services.remove_mut(service),
            }
        }
        if selections.services.is_empty() && selections.size == 0 {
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
