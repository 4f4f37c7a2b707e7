//! A node's view of the cluster: Services, their endpoints, the node's own pods and all nodes.
//!
//! Invariant: folding the deltas from revision r to n into the full view at r yields the full view at n, however the
//! deltas are split or coalesced. [`NodeView::fold`] accepts any input: it returns an error for a delta that does not
//! apply, and the agent then requests a full view. A fold costs O(delta), including the digest update.

mod endpoint_list;
mod marks;
mod persistent_map;
mod policy;

pub use endpoint_list::{EndpointChange, EndpointId, EndpointList};
pub use marks::{UNREACHABLE_HOSTNAME, is_unreachable};
pub use persistent_map::{Difference, PersistentMap, PersistentSet};
pub use policy::PolicyView;

use crate::digest::SetDigest;
use crate::v1::{Endpoint, EndpointRef, NodeDelta, NodeItem, Pod, ServiceEndpoints, ServiceItem};
use prost::Message as _;
use std::collections::BTreeMap;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::view::*;

/// The namespace and name of a Service or Pod.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NamespacedName {
    /// Namespace.
    pub namespace: String,
    /// Name.
    pub name: String,
}

impl NamespacedName {
    /// Creates a name from its parts.
    pub fn new(namespace: impl Into<String>, name: impl Into<String>) -> Self {
        Self { namespace: namespace.into(), name: name.into() }
    }

    /// Splits "namespace/name"; without a slash the namespace is empty.
    #[must_use]
    pub fn parse(path: &str) -> Self {
        let (namespace, name) = path.split_once('/').unwrap_or(("", path));
        Self::new(namespace, name)
    }
}

impl std::fmt::Display for NamespacedName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// A Service and its endpoints. Both are stored encoded, at about a fifth of their decoded size, because a node holds
/// every Service but reads few of them at a time.
#[derive(Clone, Default, PartialEq)]
pub struct ServiceView {
    item: Box<[u8]>,
    /// All endpoints: ready, not ready and terminating.
    pub endpoints: EndpointList,
}

impl ServiceView {
    /// Creates a view of `item` with the given endpoints.
    #[must_use]
    pub fn new(item: &ServiceItem, endpoints: EndpointList) -> Self {
        Self { item: item.encode_to_vec().into_boxed_slice(), endpoints }
    }

    /// Decodes the Service's fields.
    #[must_use]
    pub fn item(&self) -> ServiceItem {
        // INVARIANT: `self.item` is always an encoded `ServiceItem`.
        ServiceItem::decode(&*self.item).unwrap_or_default()
    }
}

impl std::fmt::Debug for ServiceView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ServiceView").field("item", &self.item()).field("endpoints", &self.endpoints).finish()
    }
}

/// All the state that a node needs to program its kernel.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeView {
    /// The revision that the view reflects; 0 before the first delta.
    pub revision: u64,
    /// Services by name.
    pub services: BTreeMap<NamespacedName, ServiceView>,
    /// Pods bound to this node.
    pub pods: BTreeMap<NamespacedName, Pod>,
    /// Every node's addresses and zone.
    pub nodes: BTreeMap<String, NodeItem>,
    /// What the node needs to enforce NetworkPolicies.
    pub policy: PolicyView,
    digest: SetDigest,
}

/// An error from [`NodeView::fold`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FoldError {
    /// The delta does not start at the view's revision.
    #[error("delta starts at revision {from}, but the view is at {have}")]
    Gap {
        /// The revision at which the delta starts.
        from: u64,
        /// The view's revision.
        have: u64,
    },
    /// The resulting view's digest differs from the server's.
    #[error("view digest mismatch at revision {0}")]
    Digest(u64),
    /// The delta has an endpoint of a Service that is not in the view.
    #[error("endpoint of unknown service {0}")]
    UnknownService(NamespacedName),
}

/// The parts of a view that a fold changed. The input for incremental rule compilation.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ViewChanges {
    /// The whole view was replaced.
    pub all: bool,
    /// Services whose item or endpoints changed or that were removed.
    pub services: std::collections::BTreeSet<NamespacedName>,
    /// Pods of this node that changed or were removed.
    pub pods: std::collections::BTreeSet<NamespacedName>,
    /// At least one node changed.
    pub nodes: bool,
    /// Endpoints that were removed from their Services while their pods are still running, and the former ports of
    /// endpoints whose target port has changed.
    pub released: Vec<(NamespacedName, Endpoint)>,
}

/// Rebuilds a map to release unused memory, in O(n). Inserting keys in ascending order leaves B-tree nodes half empty.
pub fn shrink_map<K: Ord, V>(map: &mut BTreeMap<K, V>) {
    *map = std::mem::take(map).into_iter().collect();
}

/// Length of a view's digest in bytes.
const DIGEST_BYTES: usize = 8;
const SERVICE_TAG: u8 = 1;
const ENDPOINT_TAG: u8 = 2;
const POD_TAG: u8 = 3;
const NODE_TAG: u8 = 4;

impl NodeView {
    /// Returns the digest of the view's content, excluding its revision. Equal views have equal digests on every
    /// machine.
    #[must_use]
    pub fn digest(&self) -> Vec<u8> {
        truncate_digest(self.digest)
    }

    /// Applies one message of a delta to the view and returns what changed.
    ///
    /// # Errors
    /// Returns [`FoldError`] if the delta does not apply. The caller must then discard the view and request a full one.
    pub fn fold(&mut self, delta: &NodeDelta) -> Result<ViewChanges, FoldError> {
        let mut changes = ViewChanges::default();
        match delta.from {
            None => {
                *self = Self::default();
                changes.all = true;
            }
            Some(from) if from != self.revision => {
                return Err(FoldError::Gap { from, have: self.revision });
            }
            Some(_) => {}
        }
        for path in &delta.remove_services {
            let key = NamespacedName::parse(path);
            self.remove_service(&key);
            changes.services.insert(key);
        }
        for item in &delta.upsert_services {
            changes.services.insert(NamespacedName::new(&item.namespace, &item.name));
            self.upsert_service(item);
        }
        for group in &delta.endpoints {
            let name = NamespacedName::new(&group.namespace, &group.service);
            for reference in &group.remove {
                let released = self.remove_endpoint(&name, reference).filter(|_| reference.alive);
                changes.released.extend(released.map(|endpoint| (name.clone(), endpoint)));
            }
            for endpoint in &group.upsert {
                let old = self.upsert_endpoint(&name, endpoint)?;
                let released = old.and_then(|old| former_ports(old, endpoint));
                changes.released.extend(released.map(|endpoint| (name.clone(), endpoint)));
            }
            changes.services.insert(name);
        }
        for path in &delta.remove_pods {
            let key = NamespacedName::parse(path);
            if let Some(old) = self.pods.remove(&key) {
                self.digest.remove(POD_TAG, &old.encode_to_vec());
            }
            changes.pods.insert(key);
        }
        for pod in &delta.upsert_pods {
            let key = pod_key(pod);
            self.digest.add(POD_TAG, &pod.encode_to_vec());
            if let Some(old) = self.pods.insert(key.clone(), pod.clone()) {
                self.digest.remove(POD_TAG, &old.encode_to_vec());
            }
            changes.pods.insert(key);
        }
        for name in &delta.remove_nodes {
            if let Some(old) = self.nodes.remove(name) {
                self.digest.remove(NODE_TAG, &old.encode_to_vec());
            }
            changes.nodes = true;
        }
        for node in &delta.upsert_nodes {
            self.digest.add(NODE_TAG, &node.encode_to_vec());
            if let Some(old) = self.nodes.insert(node.name.clone(), node.clone()) {
                self.digest.remove(NODE_TAG, &old.encode_to_vec());
            }
            changes.nodes = true;
        }
        self.policy.fold(delta.clear_policy, &delta.policy);
        // All parts of a delta share `from`, so the revision advances only with the last part. In a full view, the
        // first part resets the view and the others have `from: 0`.
        if !delta.more {
            if self.revision == 0 {
                shrink_map(&mut self.services);
            }
            self.revision = delta.to;
            let digests_match = delta.digest == self.digest() && delta.policy_digest == self.policy.digest();
            if !delta.digest.is_empty() && !digests_match {
                return Err(FoldError::Digest(delta.to));
            }
        }
        Ok(changes)
    }

    /// Returns the whole view as a single delta.
    #[must_use]
    pub fn to_delta(&self) -> NodeDelta {
        self.parts(usize::MAX).next().unwrap_or_default()
    }

    /// Returns the whole view as a multi-part delta, so that the caller can process it with little memory. Each part
    /// has about `max_items` Services and endpoints; a Service's endpoints are never split.
    pub fn parts(&self, max_items: usize) -> impl Iterator<Item = NodeDelta> {
        let mut services = self.services.iter();
        let mut from = Some(None);
        std::iter::from_fn(move || {
            let mut part = NodeDelta { from: from?, to: self.revision, more: true, ..NodeDelta::default() };
            if part.from.is_none() {
                part.upsert_pods = self.pods.values().cloned().collect();
                part.upsert_nodes = self.nodes.values().cloned().collect();
                part.policy = self.policy.items();
            }
            let mut count = 0;
            while count < max_items {
                let Some((name, service)) = services.next() else {
                    part.more = false;
                    break;
                };
                part.upsert_services.push(service.item());
                count += 1 + service.endpoints.len();
                if !service.endpoints.is_empty() {
                    part.endpoints.push(ServiceEndpoints {
                        namespace: name.namespace.clone(),
                        service: name.name.clone(),
                        remove: Vec::new(),
                        upsert: service.endpoints.values().collect(),
                    });
                }
            }
            if !part.more {
                part.digest = self.digest();
                part.policy_digest = self.policy.digest();
            }
            from = part.more.then_some(Some(0));
            Some(part)
        })
    }

    fn upsert_service(&mut self, item: &ServiceItem) {
        let new = ServiceView::new(item, EndpointList::default());
        self.digest.add(SERVICE_TAG, &new.item);
        let entry = self.services.entry(NamespacedName::new(&item.namespace, &item.name));
        match entry {
            std::collections::btree_map::Entry::Occupied(mut old) => {
                self.digest.remove(SERVICE_TAG, &old.get().item);
                old.get_mut().item = new.item;
            }
            std::collections::btree_map::Entry::Vacant(slot) => {
                slot.insert(new);
            }
        }
    }

    fn remove_service(&mut self, key: &NamespacedName) {
        if let Some(old) = self.services.remove(key) {
            self.digest.remove(SERVICE_TAG, &old.item);
            for endpoint in old.endpoints.values() {
                self.digest.remove(ENDPOINT_TAG, &encode_endpoint(key, &endpoint));
            }
        }
    }

    /// Returns the endpoint that it has replaced.
    fn upsert_endpoint(&mut self, key: &NamespacedName, endpoint: &Endpoint) -> Result<Option<Endpoint>, FoldError> {
        let Some(service) = self.services.get_mut(key) else {
            return Err(FoldError::UnknownService(key.clone()));
        };
        self.digest.add(ENDPOINT_TAG, &encode_endpoint(key, endpoint));
        let old = service.endpoints.insert(endpoint);
        if let Some(old) = &old {
            self.digest.remove(ENDPOINT_TAG, &encode_endpoint(key, old));
        }
        Ok(old)
    }

    fn remove_endpoint(&mut self, key: &NamespacedName, reference: &EndpointRef) -> Option<Endpoint> {
        let service = self.services.get_mut(key)?;
        let old = service.endpoints.take(reference)?;
        self.digest.remove(ENDPOINT_TAG, &encode_endpoint(key, &old));
        Some(old)
    }
}

/// Returns the ports of `old` that have another number in `new`, as an endpoint with an ID of its own.
fn former_ports(mut old: Endpoint, new: &Endpoint) -> Option<Endpoint> {
    old.ports.retain(|former| new.ports.iter().any(|port| port.name == former.name && port.port != former.port));
    let first = old.ports.first().filter(|_| !new.terminating && !new.lost)?.port;
    // No pod has a colon in its name.
    Some(Endpoint { pod_name: format!("{}:{first}", old.pod_name), ..old })
}

/// An incrementally maintained [`NodeView::digest`]. Servers use it to compute the digest of a node's view without
/// building the view.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ViewDigest(SetDigest);

impl ViewDigest {
    /// Adds a Service.
    pub fn add_service(&mut self, item: &ServiceItem) {
        self.0.add(SERVICE_TAG, &item.encode_to_vec());
    }
    /// Removes a Service.
    pub fn remove_service(&mut self, item: &ServiceItem) {
        self.0.remove(SERVICE_TAG, &item.encode_to_vec());
    }
    /// Adds an endpoint of `service`.
    pub fn add_endpoint(&mut self, service: &NamespacedName, endpoint: &Endpoint) {
        self.0.add(ENDPOINT_TAG, &encode_endpoint(service, endpoint));
    }
    /// Removes an endpoint of `service`.
    pub fn remove_endpoint(&mut self, service: &NamespacedName, endpoint: &Endpoint) {
        self.0.remove(ENDPOINT_TAG, &encode_endpoint(service, endpoint));
    }
    /// Adds one of the node's pods.
    pub fn add_pod(&mut self, pod: &Pod) {
        self.0.add(POD_TAG, &pod.encode_to_vec());
    }
    /// Removes one of the node's pods.
    pub fn remove_pod(&mut self, pod: &Pod) {
        self.0.remove(POD_TAG, &pod.encode_to_vec());
    }
    /// Adds all items of another digest.
    pub fn add_all(&mut self, other: Self) {
        self.0.add_all(other.0);
    }
    /// Adds a node.
    pub fn add_node(&mut self, node: &NodeItem) {
        self.0.add(NODE_TAG, &node.encode_to_vec());
    }
    /// Removes a node.
    pub fn remove_node(&mut self, node: &NodeItem) {
        self.0.remove(NODE_TAG, &node.encode_to_vec());
    }
    /// Returns the digest in the format of [`NodeView::digest`].
    #[must_use]
    pub fn to_bytes(self) -> Vec<u8> {
        truncate_digest(self.0)
    }
}

/// Truncates a digest to 64 bits. Every delta carries one, and 64 bits are enough to detect accidental divergence.
fn truncate_digest(digest: SetDigest) -> Vec<u8> {
    let mut bytes = digest.to_bytes();
    bytes.truncate(DIGEST_BYTES);
    bytes
}

/// Returns the identity of an endpoint within its Service.
#[must_use]
pub fn endpoint_id(endpoint: &Endpoint) -> EndpointId {
    (endpoint.address.clone(), endpoint.pod_name.clone())
}

/// Returns the namespace and name of a pod.
#[must_use]
pub fn pod_key(pod: &Pod) -> NamespacedName {
    let metadata = pod.metadata.clone().unwrap_or_default();
    NamespacedName::new(metadata.namespace, metadata.name)
}

fn encode_endpoint(service: &NamespacedName, endpoint: &Endpoint) -> Vec<u8> {
    ServiceEndpoints {
        namespace: service.namespace.clone(),
        service: service.name.clone(),
        remove: Vec::new(),
        upsert: vec![endpoint.clone()],
    }
    .encode_to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint(address: &str, pod_name: &str) -> Endpoint {
        Endpoint { address: address.into(), pod_name: pod_name.into(), ..Endpoint::default() }
    }

    fn view(services: usize) -> NodeView {
        let item = |n| ServiceItem { namespace: "shop".into(), name: format!("s{n}"), ..ServiceItem::default() };
        let endpoints = |n| ServiceEndpoints {
            namespace: "shop".into(),
            service: format!("s{n}"),
            upsert: (0..n).map(|i| endpoint(&format!("10.244.{n}.{i}"), "p")).collect(),
            ..ServiceEndpoints::default()
        };
        let mut view = NodeView::default();
        let delta = NodeDelta {
            to: 5,
            upsert_services: (0..services).map(item).collect(),
            endpoints: (0..services).map(endpoints).collect(),
            upsert_nodes: vec![NodeItem { name: "n".into(), ..NodeItem::default() }],
            ..NodeDelta::default()
        };
        view.fold(&delta).unwrap();
        view
    }

    #[test]
    fn parts_fold_to_the_view() {
        for services in [0, 1, 7] {
            for items in [1, 2, 3, 8, usize::MAX] {
                let expected = view(services);
                let mut folded = view(3);
                for part in expected.parts(items) {
                    folded.fold(&part).unwrap();
                }
                assert_eq!(folded, expected, "{services} services, {items} items");
            }
        }
    }
}
