//! The node's view, written by the sync task and read by the reconciler, the probes and the health checks.
//!
//! Invariant: readers see all parts of an update or none. Revision 0 means that there is no view to act on.

use crate::plan::NodeFacts;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::v1::{NodeDelta, Pod};
use fairlead_proto::view::{FoldError, NamespacedName, NodeView, ViewChanges};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Mutex;
use tokio::sync::watch;

/// A consumer's pending changes may name this many more Services or pods than the view has. Beyond that they become
/// "everything", so that a consumer that is not running holds no memory.
const MAX_EXTRA_NAMES: usize = 4_096;

/// A [`NodeView`] behind a lock, with change tracking for each of its consumers.
pub struct SharedView {
    inner: Mutex<Inner>,
    version: watch::Sender<u64>,
    /// Wakes subscribers that only need changes to nodes or to this node's pods.
    local_changes: watch::Sender<()>,
    /// Wakes subscribers that only need changes to nodes.
    node_changes: watch::Sender<()>,
}

#[derive(Default)]
struct Inner {
    view: NodeView,
    cluster: ClusterFacts,
    /// The facts that the current rules were compiled with, or `None` if unchanged since startup.
    facts: Option<NodeFacts>,
    /// The address at which clients reach the agent's DNS listener, if it has one.
    dns_address: Option<SocketAddr>,
    /// Changes that the reconciler has not consumed.
    for_rules: ViewChanges,
    /// Changes that the probes have not consumed.
    for_probes: ViewChanges,
    /// Changes that the health checks have not consumed.
    for_checks: ViewChanges,
    /// Changes that the announcer has not consumed.
    for_announcer: ViewChanges,
    /// Changes that the path probes have not consumed.
    for_paths: ViewChanges,
    /// Changes that the workload controller has not consumed.
    for_workloads: ViewChanges,
    /// Whether an update was applied but not published. It may not be on disk yet, so no rules are compiled from it.
    unpublished: bool,
    /// Whether the unpublished update affects nodes or this node's pods.
    local_changed: bool,
    /// Whether the unpublished update affects nodes.
    nodes_changed: bool,
}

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
    /// Creates a shared view from a saved one. Every consumer initially sees all of it as changed.
    #[must_use]
    pub fn new(view: NodeView, cluster: ClusterFacts) -> Self {
        let all = ViewChanges { all: true, ..ViewChanges::default() };
        let inner = Inner {
            view,
            cluster,
            facts: None,
            dns_address: None,
            for_rules: all.clone(),
            for_probes: all.clone(),
            for_announcer: all.clone(),
            for_paths: all.clone(),
            for_workloads: all.clone(),
            for_checks: all,
            unpublished: false,
            local_changed: false,
            nodes_changed: false,
        };
        let (local_changes, node_changes) = (watch::Sender::new(()), watch::Sender::new(()));
        Self { inner: Mutex::new(inner), version: watch::Sender::new(0), local_changes, node_changes }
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
                Ok(touched) => inner.record(touched),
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
            inner.for_rules.all = true;
            drop(inner);
            self.version.send_modify(|version| *version += 1);
        }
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
        let local_changed = std::mem::take(&mut inner.local_changed);
        let nodes_changed = std::mem::take(&mut inner.nodes_changed);
        drop(inner);
        if nodes_changed {
            self.node_changes.send_replace(());
        }
        if local_changed {
            self.local_changes.send_replace(());
        }
        self.version.send_modify(|version| *version += 1);
        *self.version.borrow()
    }

    /// Returns a receiver of the version number, which increases with every published change.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.version.subscribe()
    }

    /// Returns a receiver that wakes only for changes to nodes or to this node's pods.
    #[must_use]
    pub fn subscribe_local(&self) -> watch::Receiver<()> {
        self.local_changes.subscribe()
    }

    /// Returns a receiver that wakes only for changes to nodes.
    #[must_use]
    pub fn subscribe_nodes(&self) -> watch::Receiver<()> {
        self.node_changes.subscribe()
    }

    /// Calls `read` with the view, holding the lock.
    pub fn with_view<T>(&self, read: impl FnOnce(&NodeView) -> T) -> T {
        read(&self.inner.locked().view)
    }

    /// Calls `read` with the view and the changes since the last call. Returns `None` if there is no view or an update
    /// is still unpublished.
    pub fn take_for_rules<T>(&self, read: impl FnOnce(&NodeView, ViewChanges) -> T) -> Option<T> {
        let mut inner = self.inner.locked();
        if inner.view.revision == 0 || inner.unpublished {
            return None;
        }
        let touched = std::mem::take(&mut inner.for_rules);
        Some(read(&inner.view, touched))
    }

    /// Like [`SharedView::take_for_rules`], but for the health checks, which also see unpublished updates.
    pub fn take_for_checks<T>(&self, read: impl FnOnce(&NodeView, ViewChanges) -> T) -> T {
        let mut inner = self.inner.locked();
        let touched = std::mem::take(&mut inner.for_checks);
        read(&inner.view, touched)
    }

    /// Like [`SharedView::take_for_checks`], but for the announcer. Returns `None` if there is no view.
    pub fn take_for_announcer<T>(&self, read: impl FnOnce(&NodeView, ViewChanges) -> T) -> Option<T> {
        let mut inner = self.inner.locked();
        if inner.view.revision == 0 {
            return None;
        }
        let touched = std::mem::take(&mut inner.for_announcer);
        Some(read(&inner.view, touched))
    }

    /// Like [`SharedView::take_for_announcer`], but for the path probes.
    pub(crate) fn take_for_paths(&self, read: impl FnOnce(&NodeView, ViewChanges)) {
        let mut inner = self.inner.locked();
        if inner.view.revision > 0 {
            let touched = std::mem::take(&mut inner.for_paths);
            read(&inner.view, touched);
        }
    }

    /// Like [`SharedView::take_for_checks`], but for the workload controller.
    pub fn take_for_workloads<T>(&self, read: impl FnOnce(&NodeView, ViewChanges) -> T) -> T {
        let mut inner = self.inner.locked();
        let touched = std::mem::take(&mut inner.for_workloads);
        read(&inner.view, touched)
    }

    /// Like [`SharedView::take_for_announcer`], but for the readiness probes.
    pub(crate) fn take_for_readiness<T>(&self, read: impl FnOnce(&NodeView, ViewChanges) -> T) -> Option<T> {
        let mut inner = self.inner.locked();
        if inner.view.revision == 0 {
            return None;
        }
        let touched = std::mem::take(&mut inner.for_probes);
        Some(read(&inner.view, touched))
    }
}

impl Inner {
    /// Adds to each consumer's pending changes those that it reads.
    fn record(&mut self, mut touched: ViewChanges) {
        self.nodes_changed |= touched.all || touched.nodes;
        self.local_changed |= touched.all || touched.nodes || !touched.pods.is_empty();
        self.for_rules.released.append(&mut touched.released);
        let services = ViewChanges { pods: BTreeSet::new(), ..touched.clone() };
        let pods = ViewChanges { services: BTreeSet::new(), ..touched.clone() };
        for (pending, changes) in [
            (&mut self.for_rules, &touched),
            (&mut self.for_checks, &touched),
            (&mut self.for_announcer, &services),
            (&mut self.for_paths, &services),
            (&mut self.for_probes, &pods),
            (&mut self.for_workloads, &pods),
        ] {
            merge(pending, changes, &self.view);
        }
    }
}

fn merge(into: &mut ViewChanges, from: &ViewChanges, view: &NodeView) {
    into.all |= from.all
        || into.services.len() > view.services.len() + MAX_EXTRA_NAMES
        || into.pods.len() > view.pods.len() + MAX_EXTRA_NAMES;
    into.nodes |= from.nodes;
    if into.all {
        // `all` already covers every name.
        into.services.clear();
        into.pods.clear();
    } else {
        into.services.extend(from.services.iter().cloned());
        into.pods.extend(from.pods.iter().cloned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unpublished_update_is_hidden_from_reconciler() {
        let shared = SharedView::new(NodeView::default(), ClusterFacts::default());
        shared.apply_update(&[NodeDelta { to: 1, ..NodeDelta::default() }]).unwrap();
        assert_eq!(shared.take_for_rules(|view, _| view.revision), None);
        shared.publish();
        assert_eq!(shared.take_for_rules(|view, _| view.revision), Some(1));
    }

    #[test]
    fn changes_that_nobody_takes_are_bounded() {
        let shared = SharedView::new(NodeView::default(), ClusterFacts::default());
        shared.take_for_workloads(|_, _| ());
        for number in 0..2 * MAX_EXTRA_NAMES as u64 {
            let remove_pods = vec![format!("default/p{number}")];
            let delta = NodeDelta { from: Some(number), to: number + 1, remove_pods, ..NodeDelta::default() };
            shared.apply_update(&[delta]).unwrap();
        }
        assert_eq!(shared.take_for_workloads(|_, changes| (changes.all, changes.pods.len())), (true, 0));
    }

    #[test]
    fn local_subscribers_ignore_service_changes() {
        let shared = SharedView::new(NodeView::default(), ClusterFacts::default());
        let wakes_local = |from: Option<u64>, to, pods| {
            let (all, local) = (shared.subscribe(), shared.subscribe_local());
            let removed = vec!["default/web".to_owned()];
            let (remove_pods, remove_services) = if pods { (removed, Vec::new()) } else { (Vec::new(), removed) };
            shared
                .apply_update(&[NodeDelta { from, to, remove_pods, remove_services, ..NodeDelta::default() }])
                .unwrap();
            assert!(!local.has_changed().unwrap(), "must not wake before the update is published");
            shared.publish();
            assert!(all.has_changed().unwrap());
            local.has_changed().unwrap()
        };
        assert!(wakes_local(None, 1, false), "a full view");
        assert!(!wakes_local(Some(1), 2, false), "services");
        assert!(wakes_local(Some(2), 3, true), "pods");
    }
}
