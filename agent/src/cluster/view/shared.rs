//! The node's view, written by the sync task and read by the reconciler, the probes and the health checks.
//!
//! Invariant: readers see all parts of an update or none. Revision 0 means that there is no view to act on.

use crate::cluster::host_table::{HostTable, Pinger};
use crate::cluster::view::after_boot::AfterBoot;
use crate::cluster::view::pending_reports::PendingReports;
use crate::cluster::view::subscription::{Interest, Subscriber};
use crate::plan::NodeFacts;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::v1::{NodeDelta, Pod, Welcome};
use fairlead_proto::view::{FoldError, NamespacedName, NodeView, PolicyView, ViewChanges};
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;

/// A [`NodeView`] behind a lock, with change tracking for each of its subscribers.
pub struct SharedView {
    inner: Mutex<Inner>,
    /// Increases with every published change.
    pub(crate) version: watch::Sender<u64>,
    /// See [`Self::patience`]. It is outside the lock, because timed loops read it.
    patience_ms: AtomicU32,
    /// Fills [`Self::hosts`].
    pub(crate) pinger: Pinger,
    /// What the probes say of this node's pods, which the view learns only through a server.
    pub(crate) pod_reports: Arc<PendingReports>,
    /// Set if the agent started with a view from before the host's boot.
    pub(crate) after_boot: Option<Arc<AfterBoot>>,
    /// See [`Self::follow_policy`].
    policy: watch::Sender<Option<PolicyView>>,
}

#[derive(Default)]
struct Inner {
    view: NodeView,
    cluster: ClusterFacts,
    /// The facts that the current rules were compiled with, or `None` if unchanged since startup.
    facts: Option<NodeFacts>,
    /// The address at which clients reach the agent's DNS listener, if it has one.
    dns_address: Option<SocketAddr>,
    /// Whether an update was applied but not published. It may not be on disk yet, so no rules are compiled from it.
    unpublished: bool,
    subscribers: BTreeMap<SubscriberId, Subscriber>,
    next_subscriber: SubscriberId,
}

pub(crate) type SubscriberId = u64;

/// Cluster-wide settings, received from the servers, that the rules depend on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterFacts {
    /// The ClusterIP ranges. Empty until they are known.
    pub service_cidrs: Vec<IpNet>,
    /// The addresses of the servers.
    pub servers: Vec<SocketAddr>,
}

impl From<&NodeFacts> for ClusterFacts {
    fn from(facts: &NodeFacts) -> Self {
        Self { service_cidrs: facts.service_cidrs.clone(), servers: facts.servers.clone() }
    }
}

/// Changed pods of this node. `None` marks a deleted pod.
pub type PodChanges = BTreeMap<NamespacedName, Option<Pod>>;

impl SharedView {
    /// Creates a shared view from a saved one.
    #[must_use]
    pub fn new(view: NodeView, cluster: ClusterFacts) -> Self {
        let policy = watch::Sender::new((view.revision > 0).then(|| view.policy.clone()));
        let inner = Inner { view, cluster, ..Inner::default() };
        Self {
            inner: Mutex::new(inner),
            version: watch::Sender::new(0),
            patience_ms: AtomicU32::new(0),
            pinger: Pinger::new(),
            pod_reports: Arc::default(),
            after_boot: None,
            policy,
        }
    }

    pub(crate) fn with_after_boot(self, after_boot: Option<AfterBoot>) -> Self {
        Self { after_boot: after_boot.map(Arc::new), ..self }
    }

    /// Returns the table that tells which of the view's hosts are alive.
    pub(crate) fn hosts(&self) -> &HostTable {
        &self.pinger.table
    }

    /// Returns the revision and digest of the view. The digest is empty if there is no view.
    #[must_use]
    pub fn revision_and_digest(&self) -> (u64, Vec<u8>) {
        let inner = self.inner.locked();
        (inner.view.revision, if inner.view.revision == 0 { Vec::new() } else { inner.view.digest() })
    }

    /// Applies all parts of one update atomically. Subscribers are not woken until [`SharedView::publish`].
    ///
    /// # Errors
    /// Returns [`FoldError`] if a part does not apply. The view is then cleared, and a full one must be requested.
    pub fn apply_update(&self, parts: &[NodeDelta]) -> Result<(), FoldError> {
        let mut inner = self.inner.locked();
        inner.unpublished = true;
        for part in parts {
            match inner.view.fold(part) {
                Ok(changes) => inner.record(&changes),
                Err(error) => {
                    inner.view = NodeView::default();
                    return Err(error);
                }
            }
        }
        if parts.first().is_some_and(|part| part.from.is_none()) {
            fairlead_proto::view::shrink_map(&mut inner.view.pods);
        }
        Ok(())
    }

    /// Returns the cluster-wide settings.
    #[must_use]
    pub fn cluster(&self) -> ClusterFacts {
        self.inner.locked().cluster.clone()
    }

    /// Sets the cluster-wide settings, and wakes the reconciler if they changed.
    pub fn set_cluster(&self, cluster: ClusterFacts) {
        let mut inner = self.inner.locked();
        if inner.cluster != cluster {
            inner.cluster = cluster;
            self.version.send_modify(|version| *version += 1);
            inner.subscribers.values_mut().for_each(Subscriber::record_cluster_change);
        }
    }

    /// Returns how much longer than by default a host or an endpoint may be silent before it counts as failed.
    pub(crate) fn patience(&self) -> Duration {
        Duration::from_millis(self.patience_ms.load(Ordering::Relaxed).into())
    }

    /// Takes the patience from the cluster's settings.
    pub(crate) fn set_patience(&self, cluster: &Welcome) {
        self.patience_ms.store(cluster.failover_patience_ms, Ordering::Relaxed);
    }

    /// Returns the facts that the current rules were compiled with, or `None` if they are unchanged since startup.
    #[must_use]
    pub fn facts(&self) -> Option<NodeFacts> {
        self.inner.locked().facts.clone()
    }

    /// Publishes the facts that rules are compiled with.
    pub fn set_facts(&self, facts: &NodeFacts) {
        self.inner.locked().facts = Some(facts.clone());
    }

    /// Returns the address at which clients reach the agent's DNS listener, or `None` if it has none.
    #[must_use]
    pub fn dns_address(&self) -> Option<SocketAddr> {
        self.inner.locked().dns_address
    }

    /// Publishes the address at which clients reach the agent's DNS listener.
    pub fn set_dns_address(&self, address: Option<SocketAddr>) {
        self.inner.locked().dns_address = address;
    }

    /// Publishes the applied updates and wakes subscribers. Returns the new version number.
    pub fn publish(&self) -> u64 {
        let mut inner = self.inner.locked();
        inner.unpublished = false;
        self.version.send_modify(|version| *version += 1);
        inner.subscribers.values_mut().for_each(Subscriber::publish);
        if inner.view.revision > 0 {
            self.policy.send_if_modified(|policy| policy.replace(inner.view.policy.clone()) != *policy);
        }
        self.version()
    }

    /// Returns a receiver of the published policy items. It has `None` until there is a view.
    pub(crate) fn follow_policy(&self) -> watch::Receiver<Option<PolicyView>> {
        self.policy.subscribe()
    }

    /// Returns the version number, which increases with every published change.
    pub(crate) fn version(&self) -> u64 {
        *self.version.borrow()
    }

    /// Calls `read` with the view, holding the lock.
    pub fn with_view<T>(&self, read: impl FnOnce(&NodeView) -> T) -> T {
        read(&self.inner.locked().view)
    }

    /// Starts to follow a part of the view. The first [`Subscription::take`] sees all of it as changed.
    pub(crate) fn follow(self: &Arc<Self>, interest: Interest) -> Subscription {
        let mut inner = self.inner.locked();
        let id = inner.next_subscriber;
        inner.next_subscriber += 1;
        drop(inner);
        let wake_ups = self.register(id, interest);
        Subscription { registration: Arc::new(Registration { shared: self.clone(), id }), wake_ups }
    }

    /// Adds the subscriber `id` unless it exists, and returns a receiver of its wake-ups.
    pub(crate) fn register(&self, id: SubscriberId, interest: Interest) -> watch::Receiver<()> {
        self.inner.locked().subscribers.entry(id).or_insert_with(|| Subscriber::new(interest)).wake_ups()
    }

    /// Calls `read` with the view and the subscriber's changes, which are `None` while it has no view to act on.
    pub(crate) fn take_changes<T>(
        &self,
        id: SubscriberId,
        read: impl FnOnce(&NodeView, Option<ViewChanges>) -> T,
    ) -> T {
        let inner = &mut *self.inner.locked();
        let changes = match inner.subscribers.get_mut(&id) {
            Some(subscriber) if inner.view.revision > 0 => subscriber.take(inner.unpublished),
            _ => None,
        };
        read(&inner.view, changes)
    }
}

impl Inner {
    fn record(&mut self, changes: &ViewChanges) {
        for subscriber in self.subscribers.values_mut() {
            subscriber.record(changes, &self.view);
        }
    }
}

/// A task's handle to the changes of the view that it has an [`Interest`] in.
///
/// Clones share the pending changes, and each is woken separately. The view stops tracking changes when the last one
/// is dropped.
#[derive(Clone)]
pub(crate) struct Subscription {
    registration: Arc<Registration>,
    wake_ups: watch::Receiver<()>,
}

struct Registration {
    shared: Arc<SharedView>,
    id: SubscriberId,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.shared.inner.locked().subscribers.remove(&self.id);
    }
}

impl Subscription {
    /// Waits until a change has been published since the last call, or since [`Self::mark_seen`]. Cancel safe.
    pub(crate) async fn changed(&mut self) {
        // This cannot fail, because the registration keeps the sender alive.
        let _ = self.wake_ups.changed().await;
    }

    /// Keeps [`Self::changed`] from returning for what has been published so far. Returns whether it would have.
    pub(crate) fn mark_seen(&mut self) -> bool {
        self.wake_ups.borrow_and_update().has_changed()
    }

    /// Calls `read` with the view and the changes since the last call, holding the lock. Returns `None`, and keeps the
    /// changes, while there is no view to act on.
    pub(crate) fn take<T>(&self, read: impl FnOnce(&NodeView, ViewChanges) -> T) -> Option<T> {
        let Registration { shared, id } = &*self.registration;
        shared.take_changes(*id, |view, changes| Some(read(view, changes?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::view::subscription::MAX_EXTRA_NAMES;

    /// Returns a view at revision 1.
    fn published_view() -> Arc<SharedView> {
        let shared = Arc::new(SharedView::new(NodeView::default(), ClusterFacts::default()));
        shared.apply_update(&[NodeDelta { to: 1, ..NodeDelta::default() }]).unwrap();
        shared.publish();
        shared
    }

    /// Returns a subscription that has read the whole view.
    fn caught_up(shared: &Arc<SharedView>, interest: Interest) -> Subscription {
        let subscription = shared.follow(interest);
        assert_eq!(subscription.take(|_, changes| changes.all), Some(true));
        subscription
    }

    fn apply(shared: &SharedView, delta: NodeDelta) {
        let revision = shared.with_view(|view| view.revision);
        shared.apply_update(&[NodeDelta { from: Some(revision), to: revision + 1, ..delta }]).unwrap();
    }

    fn pod_removal(name: &str) -> NodeDelta {
        NodeDelta { remove_pods: vec![format!("default/{name}")], ..NodeDelta::default() }
    }

    fn service_removal() -> NodeDelta {
        NodeDelta { remove_services: vec!["default/web".into()], ..NodeDelta::default() }
    }

    #[test]
    fn nothing_is_taken_without_a_view() {
        let shared = Arc::new(SharedView::new(NodeView::default(), ClusterFacts::default()));
        assert_eq!(shared.follow(Interest::Services).take(|_, _| ()), None);
    }

    #[test]
    fn unpublished_update_is_hidden_only_from_the_rules() {
        let shared = published_view();
        let rules = shared.follow(Interest::Rules);
        apply(&shared, service_removal());
        assert_eq!(rules.take(|view, _| view.revision), None);
        assert_eq!(shared.follow(Interest::Services).take(|view, _| view.revision), Some(2));
        shared.publish();
        assert_eq!(rules.take(|view, _| view.revision), Some(2));
    }

    #[test]
    fn each_subscriber_gets_the_names_that_it_follows() {
        let shared = published_view();
        let interests = [Interest::Rules, Interest::Services, Interest::Services, Interest::Pods, Interest::Revision];
        let subscriptions = interests.map(|interest| caught_up(&shared, interest));
        apply(&shared, service_removal());
        apply(&shared, pod_removal("a"));
        shared.publish();
        let count = |subscription: &Subscription| {
            subscription.take(|_, changes| (changes.services.len(), changes.pods.len())).unwrap()
        };
        assert_eq!(subscriptions.each_ref().map(count), [(1, 1), (1, 0), (1, 0), (0, 1), (0, 0)]);
        assert_eq!(subscriptions.each_ref().map(count), [(0, 0); 5]);
    }

    #[test]
    fn changes_that_nobody_takes_are_bounded() {
        let shared = published_view();
        let pods = caught_up(&shared, Interest::Pods);
        for number in 0..2 * MAX_EXTRA_NAMES {
            apply(&shared, pod_removal(&format!("p{number}")));
        }
        assert_eq!(pods.take(|_, changes| (changes.all, changes.pods.len())), Some((true, 0)));
    }

    #[test]
    fn subscribers_wake_only_for_what_they_follow() {
        let shared = published_view();
        let mut subscriptions = [Interest::Revision, Interest::Pods, Interest::Nodes].map(|it| shared.follow(it));
        let mut woken = || subscriptions.each_mut().map(Subscription::mark_seen);
        apply(&shared, service_removal());
        assert_eq!(woken(), [false; 3], "must not wake before the update is published");
        shared.publish();
        assert_eq!(woken(), [true, false, false]);
        apply(&shared, pod_removal("a"));
        shared.publish();
        assert_eq!(woken(), [true, true, false]);
        shared.apply_update(&[NodeDelta { to: 9, ..NodeDelta::default() }]).unwrap();
        shared.publish();
        assert_eq!(woken(), [true; 3], "a full view");
    }

    #[test]
    fn new_cluster_settings_invalidate_all_rules() {
        let shared = published_view();
        let mut rules = caught_up(&shared, Interest::Rules);
        shared.set_cluster(ClusterFacts { servers: vec!["192.0.2.1:7400".parse().unwrap()], ..shared.cluster() });
        assert!(rules.mark_seen());
        assert_eq!(rules.take(|_, changes| changes.all), Some(true));
    }

    #[test]
    fn last_clone_ends_the_subscription() {
        let shared = published_view();
        let first = shared.follow(Interest::Services);
        let second = first.clone();
        drop(first);
        assert!(second.take(|_, _| ()).is_some());
        drop(second);
        assert!(shared.inner.locked().subscribers.is_empty());
    }
}
