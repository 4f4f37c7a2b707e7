//! Pure computation of a node's view and of the deltas between revisions.
//!
//! Invariant: `fold(full(r), deltas r→n) == full(n)`, however the deltas are split or coalesced and whichever server
//! sends them. A delta costs O(changes since `have`). Its digest costs O(change), because the [`DeltaCache`] is
//! advanced once per revision for all nodes.

use crate::machine::derive::{is_finished, pod_addresses};
use crate::machine::history::ChangedObjects;
use crate::machine::internal::relevant_changes_since;
use crate::machine::{Snapshot, State};
use crate::sync::delta_cache::DeltaCache;
use crate::sync::drained_pods::is_returning;
use crate::sync::encoded_delta::EncodedDelta;
use crate::sync::policy_items::{self, PolicyDelta};
use crate::sync::view_items::{node_endpoint, node_item, pod_item, service_item};
use bytes::Bytes;
use fairlead_proto::model::Key;
use fairlead_proto::v1::{
    Endpoint, EndpointRef, Endpoints, Kind, NodeDelta, NodeItem, Object, Pod, PolicyItem, ServiceEndpoints, ServiceItem,
};
use fairlead_proto::view::{EndpointId, NamespacedName, endpoint_id};
use prost::Message as _;
use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::Arc;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::sync::delta::*;

/// Maximum number of items in one delta message. Larger deltas are split into parts (see `NodeDelta::more`).
pub const PART_ITEMS: usize = 2_000;
/// A part takes no further policy item once it has this many bytes of them.
const PART_POLICY_BYTES: usize = 512 * 1024;

/// Returns the changes after `revision` that can alter a view, or `None` if the history does not cover them.
pub(super) fn view_changes(snapshot: &Snapshot, revision: u64) -> Option<ChangedObjects<'_>> {
    relevant_changes_since(&snapshot.state, &snapshot.history, revision, |entry| {
        let kind = entry.key().kind;
        matches!(kind, Kind::Service | Kind::Endpoints | Kind::Node | Kind::Pod) || policy_items::KINDS.contains(&kind)
    })
}

/// The part of the view that all nodes share, at one revision. It is the starting point for a node without a usable
/// view.
///
/// It is stored as encoded parts that all have `more` set.
pub(crate) struct SharedView {
    pub(crate) revision: u64,
    parts: Vec<Bytes>,
}

impl SharedView {
    pub(crate) fn new(state: &State) -> Self {
        let revision = state.revision();
        let mut delta = NodeDelta { from: None, to: revision, ..NodeDelta::default() };
        for object in state.list(Kind::Service, "") {
            let Some(item) = object.as_service().and_then(service_item) else { continue };
            let name = NamespacedName::new(&item.namespace, &item.name);
            let upsert: Vec<Endpoint> = endpoints_of(state, &name).collect();
            delta.upsert_services.push(item);
            if !upsert.is_empty() {
                delta.endpoints.push(ServiceEndpoints { upsert, ..empty_group(&name) });
            }
        }
        delta.upsert_nodes = state.nodes().map(node_item).collect();
        delta.policy = policy_items::all_items(state);
        let parts =
            split_into_parts(delta).into_iter().map(|part| NodeDelta { more: true, ..part }.encode_to_vec().into());
        Self { revision, parts: parts.collect() }
    }
}

/// The changes between two revisions: the part that all nodes share, and the pod changes of each node. It is computed
/// once for all nodes at the same revision.
pub(crate) struct RevisionDelta {
    /// The encoded parts of the shared delta. Empty if nothing shared has changed.
    shared: Vec<Bytes>,
    /// Whether an endpoint is removed from its Service while its pod keeps running.
    pub(crate) removes_live_endpoints: bool,
    pods: BTreeMap<String, PodChanges>,
}

/// The changes to one node's pods.
#[derive(Default)]
struct PodChanges {
    upsert: Vec<Pod>,
    remove: Vec<String>,
}

impl RevisionDelta {
    /// Computes the changes from `revision` to the snapshot's revision. Returns `None` if the history does not cover
    /// them.
    pub(crate) fn new(snapshot: &Snapshot, revision: u64) -> Option<Self> {
        let changed = view_changes(snapshot, revision)?;
        let shared = shared_delta(&snapshot.state, &changed);
        Some(Self::from_changes(&snapshot.state, revision, shared, &changed))
    }

    pub(super) fn from_changes(state: &State, from: u64, shared: SharedDelta, changed: &ChangedObjects<'_>) -> Self {
        let mut delta = NodeDelta { from: Some(from), to: state.revision(), ..NodeDelta::default() };
        // A replaced item needs no removal, because the upsert overwrites it.
        let replaced: BTreeSet<_> = shared.services.iter().map(|item| (&item.namespace, &item.name)).collect();
        delta.remove_services = shared
            .removed_services
            .iter()
            .filter(|item| !replaced.contains(&(&item.namespace, &item.name)))
            .map(|item| format!("{}/{}", item.namespace, item.name))
            .collect();
        let removed: BTreeSet<_> = delta.remove_services.iter().cloned().collect();
        delta.endpoints = endpoints_delta(&shared, &removed, state);
        delta.upsert_services = shared.services;
        delta.clear_policy = shared.policy.clear;
        delta.policy = shared.policy.items;
        for (old, new) in shared.nodes {
            match (old, new) {
                (_, Some(new)) => delta.upsert_nodes.push(new),
                (Some(old), None) => delta.remove_nodes.push(old.name),
                (None, None) => {}
            }
        }
        let removes_live_endpoints =
            delta.endpoints.iter().any(|group| group.remove.iter().any(|endpoint| endpoint.alive));
        let shared = if is_empty(&delta) { Vec::new() } else { split_into_parts(delta) };
        let shared = shared.iter().map(|part| part.encode_to_vec().into()).collect();
        Self { shared, removes_live_endpoints, pods: pod_changes_by_node(changed) }
    }

    /// Returns the delta for one node, or `None` if no change affects it.
    fn for_node(&self, cache: &DeltaCache, node: &str, from: u64) -> Option<EncodedDelta> {
        let pod_changes = self.pods.get(node);
        let encoded = match (self.shared.as_slice(), pod_changes) {
            ([], None) => return None,
            ([], Some(_)) => empty_delta(cache, node, from),
            (shared, _) => EncodedDelta::default().with_shared_parts(shared, &NodeDelta::default()),
        };
        Some(encoded.modify_last(|last| {
            if let Some(pod_changes) = pod_changes {
                last.upsert_pods.clone_from(&pod_changes.upsert);
                last.remove_pods.clone_from(&pod_changes.remove);
            }
            last.digest = cache.digest(node);
            last.policy_digest = cache.policy_digest();
        }))
    }
}

fn pod_changes_by_node(changed: &ChangedObjects<'_>) -> BTreeMap<String, PodChanges> {
    let mut pods: BTreeMap<String, PodChanges> = BTreeMap::new();
    for (key, [old, new]) in changed_pods(changed) {
        let (old_node, new_node) = (old.map(|(node, _)| node), new.as_ref().map(|(node, _)| node.clone()));
        if let Some(node) = old_node.filter(|node| Some(node) != new_node.as_ref()) {
            pods.entry(node).or_default().remove.push(key.path());
        }
        if let Some((node, pod)) = new {
            pods.entry(node).or_default().upsert.push(pod);
        }
    }
    pods
}

/// A pod as its node sees it, with the name of that node.
type AssignedPod = (String, Pod);

/// Returns the old and new version of each pod that has changed for a node.
pub(super) fn changed_pods<'a>(
    changed: &'a ChangedObjects<'_>,
) -> impl Iterator<Item = (&'a Key, [Option<AssignedPod>; 2])> {
    let versions = |key| changed.versions(key).map(|pod| pod.as_ref().and_then(assigned_pod));
    changed.of_kind(Kind::Pod).map(move |(key, _)| (key, versions(key))).filter(|(_, [old, new])| old != new)
}

/// Returns the name of a pod's node and the pod as that node sees it, or `None` if the pod has no node.
pub(super) fn assigned_pod(object: &Arc<Object>) -> Option<AssignedPod> {
    let pod = object.as_pod()?;
    let node = &pod.spec.as_ref()?.node_name;
    (!node.is_empty()).then(|| (node.clone(), pod_item(pod)))
}

/// Returns the delta that takes a node's view from revision `have` to the snapshot's revision. It is a full view if
/// `have` is `None` or not covered by the history.
///
/// Returns `None` if no change affects the node, so that its view is also valid at the snapshot's revision.
#[must_use]
pub fn delta(cache: &DeltaCache, node: &str, have: Option<u64>) -> Option<EncodedDelta> {
    match have.and_then(|revision| Some((revision, cache.delta_from(revision)?))) {
        Some((revision, revision_delta)) => revision_delta.for_node(cache, node, revision),
        None => Some(full_view_delta(cache, node)),
    }
}

/// Like [`delta`], for a node that no change from `have` up to revision `examined` affects.
pub(super) fn delta_after(cache: &DeltaCache, node: &str, have: u64, examined: u64) -> Option<EncodedDelta> {
    match cache.delta_from(examined) {
        Some(revision_delta) => Some(revision_delta.for_node(cache, node, examined)?.starting_at(have)),
        None => Some(full_view_delta(cache, node)),
    }
}

/// Builds a node's full view from the cached shared view, the changes since it was built, and the node's own pods. The
/// parts after the first have `from` set to 0.
fn full_view_delta(cache: &DeltaCache, node: &str) -> EncodedDelta {
    let state = &cache.snapshot.state;
    let (shared_view, since) = cache.shared_view();
    let header = NodeDelta { from: Some(0), to: state.revision(), ..NodeDelta::default() };
    let last = NodeDelta {
        upsert_pods: state.pods_on_node(node).filter_map(|object| object.as_pod().map(pod_item)).collect(),
        digest: cache.digest(node),
        policy_digest: cache.policy_digest(),
        ..header.clone()
    };
    let since = since.as_ref().map_or(&[][..], |revision_delta| &revision_delta.shared);
    let encoded = EncodedDelta::default().with_shared_parts(&shared_view.parts, &NodeDelta::default());
    encoded.with_shared_parts(since, &NodeDelta { more: true, ..header }).with_shared_parts(&[Bytes::new()], &last)
}

/// Returns an empty delta, which tells the agent that its view is also valid at the current revision.
#[must_use]
pub fn empty_delta(cache: &DeltaCache, node: &str, from: u64) -> EncodedDelta {
    let to = cache.snapshot.state.revision();
    EncodedDelta::unshared(NodeDelta {
        from: Some(from),
        to,
        digest: cache.digest(node),
        policy_digest: cache.policy_digest(),
        ..NodeDelta::default()
    })
}

/// Splits a delta into messages of at most [`PART_ITEMS`] Services and endpoints. Services always precede their
/// endpoints.
#[must_use]
pub fn split_into_parts(delta: NodeDelta) -> Vec<NodeDelta> {
    let endpoints = delta.endpoints.iter().map(|group| group.remove.len() + group.upsert.len()).sum::<usize>();
    let items = delta.upsert_services.len() + endpoints;
    let policy_bytes: usize = delta.policy.iter().map(PolicyItem::encoded_len).sum();
    if items <= PART_ITEMS && policy_bytes <= PART_POLICY_BYTES {
        return vec![delta];
    }
    let base = delta.from.unwrap_or(0);
    let mut rest = delta;
    let digest = std::mem::take(&mut rest.digest);
    let policy_digest = std::mem::take(&mut rest.policy_digest);
    let policy = std::mem::take(&mut rest.policy);
    let services = std::mem::take(&mut rest.upsert_services);
    let endpoints = std::mem::take(&mut rest.endpoints);
    let to = rest.to;
    let mut parts = vec![rest];
    let empty = || NodeDelta { from: Some(base), to, ..NodeDelta::default() };
    parts.extend(services.chunks(PART_ITEMS).map(|chunk| NodeDelta { upsert_services: chunk.to_vec(), ..empty() }));
    parts.extend(split_endpoints(endpoints).into_iter().map(|endpoints| NodeDelta { endpoints, ..empty() }));
    parts.extend(split_policy(policy).into_iter().map(|policy| NodeDelta { policy, ..empty() }));
    for part in &mut parts {
        part.more = true;
    }
    if let Some(last) = parts.last_mut() {
        last.more = false;
        last.digest = digest;
        last.policy_digest = policy_digest;
    }
    parts
}

/// Splits policy items by their size, which varies far more than that of other items.
fn split_policy(items: Vec<PolicyItem>) -> Vec<Vec<PolicyItem>> {
    let mut parts: Vec<Vec<PolicyItem>> = Vec::new();
    let mut bytes = 0;
    for item in items {
        let item_bytes = item.encoded_len();
        if let Some(part) = parts.last_mut().filter(|_| bytes < PART_POLICY_BYTES) {
            part.push(item);
            bytes += item_bytes;
        } else {
            parts.push(vec![item]);
            bytes = item_bytes;
        }
    }
    parts
}

/// Splits endpoint changes into batches of at most [`PART_ITEMS`]. One Service may span several batches.
fn split_endpoints(groups: Vec<ServiceEndpoints>) -> Vec<Vec<ServiceEndpoints>> {
    let mut parts: Vec<Vec<ServiceEndpoints>> = Vec::new();
    let mut capacity = 0;
    for group in groups {
        let (mut remove, mut upsert) = (group.remove.into_iter().peekable(), group.upsert.into_iter().peekable());
        while remove.peek().is_some() || upsert.peek().is_some() {
            if capacity == 0 {
                parts.push(Vec::new());
                capacity = PART_ITEMS;
            }
            let remove: Vec<_> = remove.by_ref().take(capacity).collect();
            let upsert: Vec<_> = upsert.by_ref().take(capacity - remove.len()).collect();
            capacity -= remove.len() + upsert.len();
            let (namespace, service) = (group.namespace.clone(), group.service.clone());
            let group_part = ServiceEndpoints { namespace, service, remove, upsert };
            if let Some(part) = parts.last_mut() {
                part.push(group_part);
            }
        }
    }
    parts
}

/// The changes to the part of the view that all nodes share. A modified item is listed as both removed (old value) and
/// added (new value).
#[derive(Default)]
pub(super) struct SharedDelta {
    pub(super) removed_services: Vec<ServiceItem>,
    pub(super) services: Vec<ServiceItem>,
    pub(super) removed_endpoints: Vec<(NamespacedName, Endpoint)>,
    /// Addresses used by more than one of a Service's old endpoints.
    duplicate_addresses: BTreeSet<(NamespacedName, String)>,
    pub(super) endpoints: Vec<(NamespacedName, Endpoint)>,
    pub(super) nodes: Vec<(Option<NodeItem>, Option<NodeItem>)>,
    pub(super) policy: PolicyDelta,
}

pub(super) fn shared_delta(state: &State, changed: &ChangedObjects<'_>) -> SharedDelta {
    let mut delta = SharedDelta { policy: policy_items::delta(state, changed), ..SharedDelta::default() };
    for (key, _) in changed.of_kind(Kind::Node) {
        let [old, new] = changed.versions(key).map(|node| node?.as_node().map(node_item));
        if old != new {
            delta.nodes.push((old, new));
        }
    }
    for key in changed.services() {
        service_delta(&mut delta, &key, changed);
    }
    delta
}

/// Adds the changes to one Service and its endpoints to `delta`.
fn service_delta(delta: &mut SharedDelta, key: &Key, changed: &ChangedObjects<'_>) {
    let name = NamespacedName::new(&key.namespace, &key.name);
    let [old_item, new_item] = changed.versions(key).map(|service| service?.as_service().and_then(service_item));
    let [old_record, new_record] = match (&old_item, &new_item) {
        (None, None) => return,
        (Some(_), Some(_)) => changed.partial_endpoints(key),
        _ => changed.complete_endpoints(key),
    };
    let [old_endpoints, new_endpoints] = [(&old_item, old_record), (&new_item, new_record)].map(|(item, record)| {
        item.as_ref().and(record.as_deref()).and_then(Object::as_endpoints).map(index_by_id).unwrap_or_default()
    });
    let neighbours = old_endpoints.keys().zip(old_endpoints.keys().skip(1));
    for ((address, _), _) in neighbours.filter(|(current, next)| current.0 == next.0) {
        delta.duplicate_addresses.insert((name.clone(), address.clone()));
    }
    for (id, old) in &old_endpoints {
        if new_endpoints.get(id) != Some(old) {
            delta.removed_endpoints.push((name.clone(), old.clone()));
        }
    }
    for (id, new) in &new_endpoints {
        if old_endpoints.get(id) != Some(new) {
            delta.endpoints.push((name.clone(), new.clone()));
        }
    }
    if old_item != new_item {
        delta.removed_services.extend(old_item);
        delta.services.extend(new_item);
    }
}

/// Groups the endpoint removals and upserts by Service.
fn endpoints_delta(shared: &SharedDelta, services_removed: &BTreeSet<String>, state: &State) -> Vec<ServiceEndpoints> {
    let mut groups: BTreeMap<&NamespacedName, ServiceEndpoints> = BTreeMap::new();
    // A replaced endpoint needs no removal, because the upsert overwrites it.
    let replaced: BTreeSet<_> = shared.endpoints.iter().map(|(name, endpoint)| (name, endpoint_id(endpoint))).collect();
    for (name, endpoint) in &shared.removed_endpoints {
        if replaced.contains(&(name, endpoint_id(endpoint))) || services_removed.contains(&name.to_string()) {
            continue;
        }
        let ambiguous = shared.duplicate_addresses.contains(&(name.clone(), endpoint.address.clone()));
        let is_released = !endpoint.terminating && is_pod_alive(state, name, endpoint);
        groups.entry(name).or_insert_with(|| empty_group(name)).remove.push(EndpointRef {
            address: endpoint.address.clone(),
            pod_name: if ambiguous { endpoint.pod_name.clone() } else { String::new() },
            alive: !endpoint.lost && (is_released || is_returning(state, name, endpoint)),
        });
    }
    for (name, endpoint) in &shared.endpoints {
        groups.entry(name).or_insert_with(|| empty_group(name)).upsert.push(endpoint.clone());
    }
    groups.into_values().collect()
}

/// Returns whether the pod behind a removed endpoint is still running at the same address.
fn is_pod_alive(state: &State, service: &NamespacedName, endpoint: &Endpoint) -> bool {
    let pod = state.get(&Key::new(Kind::Pod, &service.namespace, &endpoint.pod_name));
    pod.as_ref().and_then(|object| object.as_pod()).is_some_and(|pod| {
        let is_terminating = pod.metadata.as_ref().is_some_and(|metadata| !metadata.deletion_timestamp.is_empty());
        !is_terminating
            && !is_finished(pod)
            && pod_addresses(pod, state.rules()).iter().any(|address| address.to_string() == endpoint.address)
    })
}

fn is_empty(delta: &NodeDelta) -> bool {
    delta.remove_services.is_empty()
        && delta.upsert_services.is_empty()
        && delta.endpoints.is_empty()
        && delta.remove_pods.is_empty()
        && delta.upsert_pods.is_empty()
        && delta.remove_nodes.is_empty()
        && delta.upsert_nodes.is_empty()
        && delta.policy.is_empty()
        && !delta.clear_policy
}

/// Returns the endpoints of `record` as nodes see them, by ID. Among duplicates, a ready endpoint wins.
///
/// Client-written Endpoints can list one address in several subsets, with other ports in each. All must get traffic, so
/// the later ones have their ports appended to the pod name.
fn index_by_id(record: &Endpoints) -> BTreeMap<EndpointId, Endpoint> {
    let mut endpoints: BTreeMap<EndpointId, Endpoint> = BTreeMap::new();
    for mut endpoint in record.endpoints.iter().map(node_endpoint) {
        let first = (!record.derived && endpoint.ready).then(|| endpoints.get(&endpoint_id(&endpoint))).flatten();
        if first.is_some_and(|first| first.ready && first.ports != endpoint.ports) {
            let ports = endpoint.ports.iter().map(|port| format!("{}:{}{}", port.name, port.port, port.protocol));
            endpoint.pod_name = format!("{}/{}", endpoint.pod_name, ports.collect::<Vec<_>>().join(","));
        }
        match endpoints.entry(endpoint_id(&endpoint)) {
            Entry::Vacant(vacant) => {
                vacant.insert(endpoint);
            }
            Entry::Occupied(mut occupied) => {
                if endpoint.ready {
                    occupied.insert(endpoint);
                }
            }
        }
    }
    endpoints
}

pub(super) fn endpoints_of(state: &State, service: &NamespacedName) -> impl Iterator<Item = Endpoint> {
    let record = state.get(&Key::new(Kind::Endpoints, &service.namespace, &service.name));
    record.as_deref().and_then(Object::as_endpoints).map(index_by_id).unwrap_or_default().into_values()
}

fn empty_group(service: &NamespacedName) -> ServiceEndpoints {
    ServiceEndpoints {
        namespace: service.namespace.clone(),
        service: service.name.clone(),
        ..ServiceEndpoints::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::{self as world, World, large, random};
    use fairlead_proto::view::NodeView;
    use proptest::prelude::*;

    /// Applies an encoded delta to a view.
    fn fold(view: &mut NodeView, encoded: &EncodedDelta) {
        for part in encoded.deltas() {
            view.fold(&part).unwrap();
        }
    }

    #[test]
    fn address_in_several_subsets_reaches_nodes_with_each_port() {
        let mut world = World::newest();
        world.create(world::service_with("db", |spec| spec.selector.clear()));
        let subset = |port: i32| serde_json::json!({"addresses": [{"ip": "10.9.0.1"}], "ports": [{"port": port}]});
        let manifest = serde_json::json!({
            "apiVersion": "v1", "kind": "Endpoints", "metadata": {"name": "db", "namespace": "default"},
            "subsets": [subset(80), subset(81), subset(80)],
        });
        let object = fairlead_proto::manifest::decode(&manifest).unwrap().object;
        world.create(object.clone());
        world.update(object);
        let name = NamespacedName::new("default", "db");
        let endpoints = endpoints_of(world.state(), &name);
        assert_eq!(endpoints.map(|endpoint| endpoint.ports[0].port).collect::<Vec<_>>(), [80, 81]);
    }

    /// Decodes a delta that must consist of exactly one message.
    fn single_message(encoded: Option<EncodedDelta>) -> NodeDelta {
        let [delta] = encoded.unwrap().deltas().try_into().unwrap();
        delta
    }

    /// Builds a node's full view directly from the state.
    fn full_view(state: &State, node: &str) -> NodeView {
        let mut view = NodeView::default();
        let mut delta = NodeDelta { from: None, to: state.revision(), ..NodeDelta::default() };
        for object in state.list(Kind::Service, "") {
            let Some(item) = object.as_service().and_then(service_item) else { continue };
            let name = NamespacedName::new(&item.namespace, &item.name);
            delta.upsert_services.push(item);
            delta
                .endpoints
                .push(ServiceEndpoints { upsert: endpoints_of(state, &name).collect(), ..empty_group(&name) });
        }
        delta.upsert_nodes = state.nodes().map(node_item).collect();
        delta.upsert_pods = state.pods_on_node(node).filter_map(|object| object.as_pod().map(pod_item)).collect();
        // Folding a full delta without a digest cannot fail.
        let _ = view.fold(&delta);
        view
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

        /// After any commands and any coalescing, a node's view equals the full view. This also holds for a node that
        /// starts without a view, or resumes on another server from any earlier revision.
        #[test]
        fn deltas_always_fold_to_full_view(history in prop::collection::vec((random::commands(), any::<bool>()), 1..60)) {
            let mut world = World::newest();
            let mut cache = DeltaCache::new(Arc::new(world.snapshot.clone()));
            let node = "n1";
            let mut view = full_view(world.state(), node);
            let mut earlier = vec![view.clone()];
            for (command, should_sync) in history {
                world.run(command);
                let snapshot = Arc::new(world.snapshot.clone());
                cache = cache.advance(snapshot.clone());
                let expected = full_view(&snapshot.state, node);
                prop_assert_eq!(cache.digest(node), expected.digest(), "incrementally updated digest");
                if !should_sync {
                    continue; // This step is coalesced with the next.
                }
                let encoded = delta(&cache, node, Some(view.revision));
                let encoded = encoded.unwrap_or_else(|| empty_delta(&cache, node, view.revision));
                fold(&mut view, &encoded);
                prop_assert_eq!(&view, &expected);
                let mut new = NodeView::default();
                fold(&mut new, &delta(&cache, node, None).unwrap());
                prop_assert_eq!(&new, &expected, "started without a view");
                for mut old in earlier.clone() {
                    if let Some(encoded) = delta(&cache, node, Some(old.revision)) {
                        fold(&mut old, &encoded);
                        prop_assert_eq!(&old, &expected, "resumed from an earlier revision");
                    }
                }
                earlier.push(view.clone());
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 12, max_shrink_iters: 200, ..ProptestConfig::default() })]

        #[test]
        fn deltas_of_a_large_service_fold_to_full_view((pods, commands) in large::scenarios()) {
            let mut world = World::newest().with_large_service(pods);
            let mut cache = DeltaCache::new(Arc::new(world.snapshot.clone()));
            let mut earlier = vec![full_view(world.state(), "n1")];
            for command in commands {
                world.run(command);
                cache = cache.advance(Arc::new(world.snapshot.clone()));
                let expected = full_view(world.state(), "n1");
                for mut view in earlier.iter().rev().step_by(4).cloned() {
                    let encoded = delta(&cache, "n1", Some(view.revision));
                    let encoded = encoded.unwrap_or_else(|| empty_delta(&cache, "n1", view.revision));
                    fold(&mut view, &encoded);
                    prop_assert_eq!(&view, &expected);
                }
                earlier.push(expected);
            }
        }
    }

    #[test]
    fn delta_can_skip_revisions_that_did_not_affect_the_node() {
        let mut world = World::new();
        world.create(world::service("web"));
        let mut view = full_view(world.state(), "n1");
        world.create(world::pod("other-1", "other", "10.0.0.1"));
        let (have, unaffected_until) = (view.revision, world.state().revision());
        world.create(world::pod("web-1", "web", "10.0.0.2"));
        let cache = DeltaCache::new(Arc::new(world.snapshot.clone()));
        fold(&mut view, &delta(&cache, "n1", Some(unaffected_until)).unwrap().starting_at(have));
        assert_eq!(view, full_view(world.state(), "n1"));
    }

    #[test]
    fn large_delta_splits_into_equivalent_parts() {
        let mut world = World::new();
        world.create(world::service("web"));
        for pod in 0..40 {
            world.create(world::pod(&format!("p{pod}"), "web", &format!("10.0.0.{pod}")));
        }
        let mut full_delta = full_view(world.state(), "n1").to_delta();
        let group = &mut full_delta.endpoints[0].upsert;
        let endpoint = group[0].clone();
        group.extend(
            (0..PART_ITEMS * 2).map(|number| Endpoint { pod_name: format!("more-{number}"), ..endpoint.clone() }),
        );
        full_delta.digest.clear();
        let mut at_once = NodeView::default();
        at_once.fold(&full_delta).unwrap();
        let split = split_into_parts(full_delta);
        assert!(split.len() > 2 && split.iter().rev().skip(1).all(|part| part.more));
        let mut in_parts = NodeView::default();
        for part in &split {
            in_parts.fold(part).unwrap();
        }
        assert_eq!(in_parts, at_once);
    }

    #[test]
    fn endpoint_change_produces_minimal_delta() {
        let mut world = World::new();
        for service in 0..50 {
            world.create(world::service(&format!("s{service}")));
            for pod in 0..3 {
                let name = format!("s{service}-{pod}");
                world.create(world::pod(&name, &format!("s{service}"), &format!("10.0.{service}.{pod}")));
            }
        }
        let before = DeltaCache::new(Arc::new(world.snapshot.clone()));
        let mut changed = world.pod("s7-1");
        changed.status.get_or_insert_default().pod_ip = "10.9.9.9".into();
        world.run(world::status_command(changed));
        let after = before.advance(Arc::new(world.snapshot.clone()));
        let delta = single_message(delta(&after, "n1", Some(before.snapshot.state.revision())));
        let [group] = delta.endpoints.as_slice() else { panic!("{:?}", delta.endpoints) };
        assert_eq!((group.service.as_str(), group.upsert.len(), group.remove.len()), ("s7", 1, 1));
        assert_eq!(group.remove[0].pod_name, "", "the address alone identifies the endpoint");
        assert!(delta.upsert_services.is_empty() && delta.upsert_pods.is_empty());
    }

    #[test]
    fn removed_endpoint_reports_whether_pod_is_alive() {
        let mut world = World::new();
        world.create(world::service("web"));
        for (name, address) in [("relabelled", "10.0.0.1"), ("deleted", "10.0.0.2"), ("moved", "10.0.0.3")] {
            world.create(world::pod(name, "web", address));
        }
        let before = DeltaCache::new(Arc::new(world.snapshot.clone()));
        let relabelled = world.get(Kind::Pod, "relabelled").unwrap();
        world.update(world::change_metadata(&relabelled, |metadata| {
            metadata.labels.insert("app".into(), "other".into());
        }));
        world.delete(Kind::Pod, "deleted");
        let mut moved = world.pod("moved");
        moved.status.get_or_insert_default().pod_ip = "10.9.9.9".into();
        world.run(world::status_command(moved));
        let after = before.advance(Arc::new(world.snapshot.clone()));
        let delta = single_message(delta(&after, "n1", Some(before.snapshot.state.revision())));
        let alive_by_address: BTreeMap<&str, bool> =
            delta.endpoints[0].remove.iter().map(|endpoint| (endpoint.address.as_str(), endpoint.alive)).collect();
        assert_eq!(alive_by_address, BTreeMap::from([("10.0.0.1", true), ("10.0.0.2", false), ("10.0.0.3", false)]));
    }

    #[test]
    fn removal_names_pod_when_address_is_ambiguous() {
        let mut world = World::new();
        world.create(world::service("web"));
        for name in ["one", "two"] {
            world.create(world::pod(name, "web", "10.0.0.1"));
        }
        let before = DeltaCache::new(Arc::new(world.snapshot.clone()));
        let mut view = full_view(world.state(), "n1");
        world.delete(Kind::Pod, "one");
        let after = before.advance(Arc::new(world.snapshot.clone()));
        let encoded = delta(&after, "n1", Some(view.revision)).unwrap();
        fold(&mut view, &encoded);
        assert_eq!(single_message(Some(encoded)).endpoints[0].remove[0].pod_name, "one");
        assert_eq!(view, full_view(world.state(), "n1"));
    }
}
