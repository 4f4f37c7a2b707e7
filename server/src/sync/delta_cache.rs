//! A snapshot together with the data that sessions would otherwise each compute: view digests, and deltas from earlier
//! revisions. Caching does not affect any result.
//!
//! Invariant: `digest(node)` equals the digest of the node's full view.

use crate::machine::history::ChangedObjects;
use crate::machine::{Snapshot, State};
use crate::sync::catch_up::is_close_behind;
use crate::sync::delta::{
    RevisionDelta, SharedView, assigned_pod, changed_pods, endpoints_of, shared_delta, view_changes,
};
use crate::sync::policy_items;
use crate::sync::view_items::{node_item, service_item};
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::v1::{Kind, Object};
use fairlead_proto::view::{NamespacedName, PolicyView, ViewDigest};
use rpds::RedBlackTreeMapSync;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// Maximum number of starting revisions for which a delta is cached. Nodes that keep up are at one of the last few.
const MAX_CACHED_DELTAS: usize = 64;

/// Number of revisions for which a [`SharedView`] is reused. The changes since it was built are sent along with it.
const SHARED_VIEW_MAX_AGE: u64 = 512;

/// A published snapshot with cached deltas, the digest of the data that all views share, and the digest of each node's
/// pods.
pub struct DeltaCache {
    /// The snapshot that the cached data describes.
    pub snapshot: Arc<Snapshot>,
    /// A revision after which no lease has changed.
    pub leases_since: u64,
    shared_digest: ViewDigest,
    policy: PolicyView,
    pod_digests: RedBlackTreeMapSync<String, ViewDigest>,
    deltas: Mutex<BTreeMap<u64, Arc<RevisionDelta>>>,
    /// Built for the first node that needs it, and reused for [`SHARED_VIEW_MAX_AGE`] revisions.
    shared_view: Mutex<Option<Arc<SharedView>>>,
}

impl DeltaCache {
    /// Builds the cache for a snapshot from scratch, in O(state).
    #[must_use]
    pub fn new(snapshot: Arc<Snapshot>) -> Self {
        let mut shared_digest = ViewDigest::default();
        for object in snapshot.state.list(Kind::Service, "") {
            add_service(&mut shared_digest, &snapshot.state, &object);
        }
        for node in snapshot.state.nodes() {
            shared_digest.add_node(&node_item(node));
        }
        let mut pod_digests: BTreeMap<String, ViewDigest> = BTreeMap::new();
        for (node, pod) in snapshot.state.list(Kind::Pod, "").filter_map(|pod| assigned_pod(&pod)) {
            pod_digests.entry(node).or_default().add_pod(&pod);
        }
        let mut policy = PolicyView::default();
        policy.fold(true, &policy_items::all_items(&snapshot.state));
        let leases_since = snapshot.state.revision();
        Self {
            policy,
            snapshot,
            leases_since,
            shared_digest,
            pod_digests: pod_digests.into_iter().collect(),
            deltas: Mutex::default(),
            shared_view: Mutex::default(),
        }
    }

    /// Builds the cache for a later snapshot in O(changes), or from scratch if the history no longer covers the
    /// changes.
    #[must_use]
    pub fn advance(&self, next: Arc<Snapshot>) -> Self {
        let from = self.snapshot.state.revision();
        let Some(changed) = view_changes(&next, from) else { return Self::new(next) };
        let mut shared_digest = self.shared_digest;
        let delta = shared_delta(&next.state, &changed);
        let mut policy = self.policy.clone();
        policy.fold(delta.policy.clear, &delta.policy.items);
        for removed in &delta.removed_services {
            shared_digest.remove_service(removed);
        }
        for item in &delta.services {
            shared_digest.add_service(item);
        }
        for (service, endpoint) in &delta.removed_endpoints {
            shared_digest.remove_endpoint(service, endpoint);
        }
        for (service, endpoint) in &delta.endpoints {
            shared_digest.add_endpoint(service, endpoint);
        }
        for (old, new) in &delta.nodes {
            if let Some(old) = old {
                shared_digest.remove_node(old);
            }
            if let Some(new) = new {
                shared_digest.add_node(new);
            }
        }
        let pod_digests = advance_pods(self.pod_digests.clone(), &changed);
        let revision_delta = RevisionDelta::from_changes(&next.state, from, delta, &changed);
        let deltas = Mutex::new(BTreeMap::from([(from, Arc::new(revision_delta))]));
        // Do not wait for a shared view that is still being built.
        let shared_view = self.shared_view.try_lock().ok().and_then(|shared_view| shared_view.clone());
        let shared_view = Mutex::new(
            shared_view.filter(|shared_view| next.state.revision() - shared_view.revision < SHARED_VIEW_MAX_AGE),
        );
        let same_leases = next.state.has_same_leases(&self.snapshot.state);
        let leases_since = if same_leases { self.leases_since } else { next.state.revision() };
        Self { snapshot: next, leases_since, shared_digest, policy, pod_digests, deltas, shared_view }
    }

    /// Returns the digest of the policy items, which all nodes share.
    pub(super) fn policy_digest(&self) -> Vec<u8> {
        self.policy.digest()
    }

    /// Returns the digest of one node's full view.
    #[must_use]
    pub fn digest(&self, node: &str) -> Vec<u8> {
        let mut digest = self.shared_digest;
        if let Some(pods_digest) = self.pod_digests.get(node) {
            digest.add_all(*pods_digest);
        }
        digest.to_bytes()
    }

    /// Returns the shared view at this or an earlier revision, and the delta from there to this revision.
    ///
    /// Many nodes may need it at once while revisions keep advancing, so the first caller builds it and the others
    /// wait.
    pub(crate) fn shared_view(&self) -> (Arc<SharedView>, Option<Arc<RevisionDelta>>) {
        let mut cached = self.shared_view.locked();
        // Rebuild if the delta removes endpoints of running pods: the agent would retain those for established
        // connections, which a new view does not have.
        if let Some(shared_view) = &*cached
            && let Some(revision_delta) =
                self.delta_from(shared_view.revision).filter(|revision_delta| !revision_delta.removes_live_endpoints)
        {
            return (shared_view.clone(), Some(revision_delta));
        }
        let shared_view = Arc::new(SharedView::new(&self.snapshot.state));
        *cached = Some(shared_view.clone());
        (shared_view, None)
    }

    /// Returns whether a node at `revision` can be updated with a delta instead of a full view.
    #[must_use]
    pub fn has_delta_from(&self, revision: Option<u64>) -> bool {
        revision.is_some_and(|revision| self.delta_from(revision).is_some())
    }

    /// Returns whether the delta from `revision` is cached, or takes little time to compute.
    pub(super) fn is_delta_cheap(&self, revision: u64) -> bool {
        let is_cached = self.deltas.locked().contains_key(&revision);
        is_cached || is_close_behind(&self.snapshot, revision)
    }

    /// Returns the delta from `revision` to this snapshot, or `None` if the history does not cover it.
    pub(crate) fn delta_from(&self, revision: u64) -> Option<Arc<RevisionDelta>> {
        let cached = || self.deltas.locked();
        if let Some(revision_delta) = cached().get(&revision) {
            return Some(revision_delta.clone());
        }
        let revision_delta = Arc::new(RevisionDelta::new(&self.snapshot, revision)?);
        let mut cached = cached();
        if cached.len() < MAX_CACHED_DELTAS {
            cached.insert(revision, revision_delta.clone());
        }
        Some(revision_delta)
    }
}

fn advance_pods(
    mut pod_digests: RedBlackTreeMapSync<String, ViewDigest>,
    changed: &ChangedObjects<'_>,
) -> RedBlackTreeMapSync<String, ViewDigest> {
    for (_, [old, new]) in changed_pods(changed) {
        if let Some((node, pod)) = old {
            let mut digest = pod_digests.get(&node).copied().unwrap_or_default();
            digest.remove_pod(&pod);
            if digest == ViewDigest::default() {
                pod_digests.remove_mut(&node);
            } else {
                pod_digests.insert_mut(node, digest);
            }
        }
        if let Some((node, pod)) = new {
            let mut digest = pod_digests.get(&node).copied().unwrap_or_default();
            digest.add_pod(&pod);
            pod_digests.insert_mut(node, digest);
        }
    }
    pod_digests
}

fn add_service(digest: &mut ViewDigest, state: &State, object: &Object) {
    let Some(item) = object.as_service().and_then(service_item) else { return };
    let name = NamespacedName::new(&item.namespace, &item.name);
    digest.add_service(&item);
    for endpoint in endpoints_of(state, &name) {
        digest.add_endpoint(&name, &endpoint);
    }
}
