//! Queries that use the indexes of pods and selectors.

use super::State;
use crate::StoredObject;
use crate::derive::{self, Rules};
use crate::label_index::label_hashes;
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{Kind, Pod, Service};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::Bound;
use std::sync::Arc;

/// A pod's claim to an address. See [`derive::claimed_addresses`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AddressClaim {
    address: IpAddr,
    has_conflict_condition: bool,
    node: Box<str>,
}

impl AddressClaim {
    pub(super) fn of_pod(pod: &Pod, rules: Rules) -> Vec<Self> {
        let claim = |address| {
            let conflict = derive::address_conflict_type(address, rules.stack);
            let mut conditions = pod.status.iter().flat_map(|status| &status.conditions);
            let has_conflict_condition = conditions.any(|condition| condition.r#type == conflict);
            Self { address, has_conflict_condition, node: derive::node_of(pod).unwrap_or_default().into() }
        };
        derive::claimed_addresses(pod, rules).into_iter().map(claim).collect()
    }
}

/// Returns a key that precedes those of all pods in `namespace` that come after `after`.
fn start_key(namespace: &str, after: Option<&Key>) -> Key {
    let first = Key::new(Kind::Pod, namespace, "");
    after.filter(|after| **after > first).cloned().unwrap_or(first)
}

impl State {
    /// Replaces the index entries that a stored pod had under `old_rules` with those under the current rules.
    pub(crate) fn reindex_claims(&mut self, key: &Key, pod: &Pod, old_rules: Rules) {
        let key = Arc::new(key.clone());
        for claim in AddressClaim::of_pod(pod, old_rules) {
            self.pods_by_address.remove_mut(&(claim, key.clone()));
        }
        for claim in AddressClaim::of_pod(pod, self.rules()) {
            self.pods_by_address.insert_mut((claim, key.clone()), ());
        }
    }

    /// Returns the pods that are bound to a node, whether or not that node exists.
    pub fn pods_on_node<'a>(&'a self, node: &str) -> impl Iterator<Item = ObjectRef> + 'a {
        self.pod_keys_on_node(node, start_key("", None)).filter_map(|key| self.get(key))
    }

    /// Returns the names of the nodes that pods are bound to, whether or not they exist. Each costs O(log n).
    pub fn nodes_with_pods(&self) -> impl Iterator<Item = &str> {
        let first_from = |node: String| {
            let mut entries = self.pods_by_node.range((node, Arc::new(start_key("", None)))..);
            entries.next().map(|((node, _), ())| node.as_str())
        };
        std::iter::successors(first_from(String::new()), move |node| first_from(format!("{node}\0")))
    }

    /// Like [`Self::list_stored_after`], but only for the pods that are bound to a node.
    pub fn stored_pods_on_node<'a>(
        &'a self,
        node: &str,
        namespace: &str,
        after: Option<&Key>,
    ) -> impl Iterator<Item = (&'a Key, StoredObject<'a>)> + use<'a> {
        self.stored_in_namespace(self.pod_keys_on_node(node, start_key(namespace, after)), namespace)
    }

    /// Like [`Self::list_stored_after`], but only for a superset of the pods that have all `labels`, of which there
    /// must be at least one.
    pub fn stored_pods_with_labels<'a>(
        &'a self,
        labels: &[(&str, &str)],
        namespace: &str,
        after: Option<&Key>,
    ) -> impl Iterator<Item = (&'a Key, StoredObject<'a>)> + use<'a> {
        let last = (!namespace.is_empty()).then(|| Key::new(Kind::Pod, format!("{namespace}\0"), ""));
        let keys =
            self.pods_by_label.with_labels(label_hashes(labels.iter().copied()), start_key(namespace, after), last);
        self.stored_in_namespace(keys, namespace)
    }

    fn pod_keys_on_node<'a>(&'a self, node: &str, after: Key) -> impl Iterator<Item = &'a Key> + use<'a> {
        let node = node.to_owned();
        let entries = self.pods_by_node.range((Bound::Excluded((node.clone(), Arc::new(after))), Bound::Unbounded));
        entries.take_while(move |((pod_node, _), ())| *pod_node == node).map(|((_, key), ())| &**key)
    }

    /// Looks up sorted keys until they leave `namespace`, unless that is empty.
    fn stored_in_namespace<'a, I: Iterator<Item = &'a Key>>(
        &'a self,
        keys: I,
        namespace: &str,
    ) -> impl Iterator<Item = (&'a Key, StoredObject<'a>)> + use<'a, I> {
        let namespace = namespace.to_owned();
        let keys = keys.take_while(move |key| namespace.is_empty() || key.namespace == namespace);
        keys.filter_map(|key| Some((key, StoredObject::Packed(self.packed(key)?))))
    }

    /// Returns a superset of the pods that match a Service's selector.
    pub(crate) fn candidate_pods(&self, service: &Service) -> Vec<ObjectRef> {
        let namespace = service.metadata.as_ref().map(|metadata| metadata.namespace.as_str()).unwrap_or_default();
        let selector = service.spec.iter().flat_map(|spec| &spec.selector);
        let labels: Vec<(&str, &str)> = selector.map(|(label, value)| (label.as_str(), value.as_str())).collect();
        self.stored_pods_with_labels(&labels, namespace, None).map(|(_, pod)| pod.object()).collect()
    }

    /// Returns a superset of the names of the Services that select `pod`.
    pub(crate) fn services_selecting(&self, pod: &Pod) -> BTreeSet<String> {
        let names =
            pod.metadata.iter().flat_map(|pod| self.services_by_selector.selecting(&pod.namespace, &pod.labels));
        names.map(str::to_owned).collect()
    }

    /// Returns the pods that claim `address`, ordered by key. See [`derive::claimed_addresses`].
    pub(crate) fn pods_with_address(&self, address: IpAddr) -> impl Iterator<Item = ObjectRef> + '_ {
        let claims = self.claims_from(AddressClaim { address, has_conflict_condition: false, node: "".into() });
        claims.map(|(_, key)| key).collect::<BTreeSet<_>>().into_iter().filter_map(|key| self.get(key))
    }

    /// Returns true if no pod that claims `address` has a conflict condition, and all are on one node: `node`, if it is
    /// given. Pods that publish ports share their node's address, and this avoids reading all of them.
    pub(crate) fn is_uncontested(&self, address: IpAddr, node: Option<&str>) -> bool {
        let from = |node: String| AddressClaim { address, has_conflict_condition: false, node: node.into() };
        self.claims_from(from(String::new())).next().is_none_or(|(first, _)| {
            node.is_none_or(|node| *node == *first.node)
                && self.claims_from(from(format!("{}\0", first.node))).next().is_none()
        })
    }

    /// Returns the addresses of the pods that have a conflict condition.
    pub(crate) fn contested_addresses(&self) -> impl Iterator<Item = IpAddr> + '_ {
        self.pods_by_address.keys().filter(|(claim, _)| claim.has_conflict_condition).map(|(claim, _)| claim.address)
    }

    /// Returns the claims to the address of `first`, starting with `first`.
    fn claims_from(&self, first: AddressClaim) -> impl Iterator<Item = &(AddressClaim, Arc<Key>)> {
        let address = first.address;
        let entries = self.pods_by_address.range((first, Arc::new(start_key("", None)))..);
        entries.map(|(entry, ())| entry).take_while(move |(claim, _)| claim.address == address)
    }
}
