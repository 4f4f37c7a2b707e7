//! A snapshot together with the data that sessions would otherwise each compute: view digests, and deltas from earlier
//! revisions. Caching does not affect any result.
//!
//! Invariant: `digest(node)` equals the digest of the node's full view.

use crate::machine::{Snapshot, State};
use crate::sync::delta::{Changed, Step, Whole, changed_since, endpoints_of, placed, shared_delta};
use crate::sync::item::{node_item, service_item};
use fairlead_proto::v1::{Kind, Object};
use fairlead_proto::view::{NamespacedName, ViewDigest};
use rpds::RedBlackTreeMapSync;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

/// Maximum number of starting revisions for which a delta is cached. Nodes that keep up are at one of the last few.
const STEPS: usize = 64;

/// Number of revisions for which a [`SharedView`] is reused. The changes since it was built are sent along with it.
const WHOLE_FOR: u64 = 512;

/// A published snapshot with cached deltas, the digest of the data that all views share, and the digest of each node's
/// pods.
pub struct Stamped {
    /// The snapshot that the cached data describes.
    pub snapshot: Arc<Snapshot>,
    /// A revision after which no lease has changed.
    pub leases_since: u64,
    shared: ViewDigest,
    pods: RedBlackTreeMapSync<String, ViewDigest>,
    steps: Mutex<BTreeMap<u64, Arc<Step>>>,
    /// Built for the first node that needs it, and reused for [`SHARED_VIEW_MAX_AGE`] revisions.
    whole: Mutex<Option<Arc<Whole>>>,
}

impl Stamped {
    /// Builds the cache for a snapshot from scratch, in O(state).
    #[must_use]
    pub fn new(snapshot: Arc<Snapshot>) -> Self {
        let mut shared = ViewDigest::default();
        for object in snapshot.state.list(Kind::Service, "") {
            add_service(&mut shared, &snapshot.state, &object);
        }
        for node in snapshot.state.nodes() {
            shared.add_node(&node_item(node));
        }
        let mut pods: BTreeMap<String, ViewDigest> = BTreeMap::new();
        for (node, pod) in snapshot.state.list(Kind::Pod, "").filter_map(|pod| placed(&pod)) {
            pods.entry(node).or_default().add_pod(&pod);
        }
        let leases_since = snapshot.state.revision();
        Self {
            snapshot,
            leases_since,
            shared,
            pods: pods.into_iter().collect(),
            steps: Mutex::default(),
            whole: Mutex::default(),
        }
    }

    /// Builds the cache for a later snapshot in O(changes), or from scratch if the history no longer covers the
    /// changes.
    #[must_use]
    pub fn advance(&self, next: Arc<Snapshot>) -> Self {
        let from = self.snapshot.state.revision();
        let Some(changed) = changed_since(&next, from) else { return Self::new(next) };
        let mut shared = self.shared;
        let delta = shared_delta(&next.state, &changed);
        for gone in &delta.services_gone {
            shared.remove_service(gone);
        }
        for item in &delta.services {
            shared.add_service(item);
        }
        for (service, endpoint) in &delta.endpoints_gone {
            shared.remove_endpoint(service, endpoint);
        }
        for (service, endpoint) in &delta.endpoints {
            shared.add_endpoint(service, endpoint);
        }
        for (old, new) in &delta.nodes {
            if let Some(old) = old {
                shared.remove_node(old);
            }
            if let Some(new) = new {
                shared.add_node(new);
            }
        }
        let pods = advance_pods(self.pods.clone(), &next.state, &changed);
        let step = Step::of(&next.state, from, (delta, &changed));
        let steps = Mutex::new(BTreeMap::from([(from, Arc::new(step))]));
        // Do not wait for a shared view that is still being built.
        let whole = self.whole.try_lock().ok().and_then(|whole| whole.clone());
        let whole = Mutex::new(whole.filter(|whole| next.state.revision() - whole.revision < WHOLE_FOR));
        let same_leases = next.state.has_leases_of(&self.snapshot.state);
        let leases_since = if same_leases { self.leases_since } else { next.state.revision() };
        Self { snapshot: next, leases_since, shared, pods, steps, whole }
    }

    /// Returns the digest of one node's full view.
    #[must_use]
    pub fn digest(&self, node: &str) -> Vec<u8> {
        let mut digest = self.shared;
        if let Some(pods) = self.pods.get(node) {
            digest.add_all(*pods);
        }
        digest.to_bytes()
    }

    /// Returns the shared view at this or an earlier revision, and the delta from there to this revision.
    ///
    /// Many nodes may need it at once while revisions keep advancing, so the first caller builds it and the others
    /// wait.
    pub(crate) fn whole(&self) -> (Arc<Whole>, Option<Arc<Step>>) {
        let mut kept = self.whole.lock().unwrap_or_else(PoisonError::into_inner);
        // Rebuild if the delta removes endpoints of running pods: the agent would retain those for established
        // connections, which a new view does not have.
        if let Some(whole) = &*kept
            && let Some(step) = self.step_from(whole.revision).filter(|step| !step.releases)
        {
            return (whole.clone(), Some(step));
        }
        let whole = Arc::new(Whole::new(&self.snapshot.state));
        *kept = Some(whole.clone());
        (whole, None)
    }

    /// Returns whether a node at `revision` can be updated with a delta instead of a full view.
    #[must_use]
    pub fn has_step_from(&self, revision: Option<u64>) -> bool {
        revision.is_some_and(|revision| self.step_from(revision).is_some())
    }

    /// Returns the delta from `revision` to this snapshot, or `None` if the history does not cover it.
    pub(crate) fn step_from(&self, revision: u64) -> Option<Arc<Step>> {
        let kept = || self.steps.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(step) = kept().get(&revision) {
            return Some(step.clone());
        }
        let step = Arc::new(Step::new(&self.snapshot, revision)?);
        let mut kept = kept();
        if kept.len() < STEPS {
            kept.insert(revision, step.clone());
        }
        Some(step)
    }
}

fn advance_pods(
    mut pods: RedBlackTreeMapSync<String, ViewDigest>,
    state: &State,
    changed: &Changed,
) -> RedBlackTreeMapSync<String, ViewDigest> {
    for (key, old) in changed.iter().filter(|(key, _)| key.kind == Kind::Pod) {
        let (old, new) = (old.as_ref().and_then(placed), state.get(key).as_ref().and_then(placed));
        if old == new {
            continue;
        }
        if let Some((node, pod)) = old {
            let mut digest = pods.get(&node).copied().unwrap_or_default();
            digest.remove_pod(&pod);
            if digest == ViewDigest::default() {
                pods.remove_mut(&node);
            } else {
                pods.insert_mut(node, digest);
            }
        }
        if let Some((node, pod)) = new {
            let mut digest = pods.get(&node).copied().unwrap_or_default();
            digest.add_pod(&pod);
            pods.insert_mut(node, digest);
        }
    }
    pods
}

fn add_service(digest: &mut ViewDigest, state: &State, object: &Object) {
    let Some(item) = object.as_service().and_then(service_item) else { return };
    let name = NamespacedName::new(&item.namespace, &item.name);
    digest.add_service(&item);
    for endpoint in endpoints_of(state, &name) {
        digest.add_endpoint(&name, &endpoint);
    }
}
