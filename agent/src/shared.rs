//! The node's view, shared by the stream that folds into it, the reconciler that programs it and the probes.
//!
//! INVARIANT: whoever looks sees a whole step, never some parts of one; revision 0 means that there is no view to act on.

use crate::plan::NodeFacts;
use fairlead_proto::v1::{NodeDelta, Pod};
use fairlead_proto::view::{FoldError, NamespacedName, NodeView, Touched};
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;

/// The shared view.
pub struct Shared {
    inner: Mutex<Inner>,
    version: watch::Sender<u64>,
    /// Wakes those whom only the node and its pods concern.
    own: watch::Sender<()>,
}

#[derive(Default)]
struct Inner {
    view: NodeView,
    cluster: ClusterFacts,
    /// The facts of the current rules; `None` while they are those of the start.
    facts: Option<NodeFacts>,
    /// What the reconciler hasn't looked at.
    for_rules: Touched,
    /// What the probes haven't looked at.
    for_probes: Touched,
    /// What the health checks haven't looked at.
    for_checks: Touched,
    /// Folded and not announced: it may not be on the disk yet, so no rule is made of it.
    unannounced: bool,
    /// Whether that touches the node or its pods.
    own: bool,
}

/// What the servers say of the cluster as a whole, and rules depend on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterFacts {
    /// Ranges that ClusterIPs come from; empty = not known yet.
    pub service_cidrs: Vec<IpNet>,
    /// Where the servers are.
    pub servers: Vec<SocketAddr>,
}

impl From<&NodeFacts> for ClusterFacts {
    fn from(facts: &NodeFacts) -> Self {
        Self { service_cidrs: facts.service_cidrs.clone(), servers: facts.servers.clone() }
    }
}

/// A change of this node's pods: `None` = it is gone.
pub type PodChanges = BTreeMap<NamespacedName, Option<Pod>>;

impl Shared {
    /// Starts with a view (of the last run), all of which is to be looked at.
    #[must_use]
    pub fn new(view: NodeView, cluster: ClusterFacts) -> Self {
        let all = Touched { all: true, ..Touched::default() };
        let inner = Inner {
            view,
            cluster,
            facts: None,
            for_rules: all.clone(),
            for_probes: all.clone(),
            for_checks: all,
            unannounced: false,
            own: false,
        };
        Self { inner: Mutex::new(inner), version: watch::Sender::new(0), own: watch::Sender::new(()) }
    }

    /// Revision and digest of the view.
    #[must_use]
    pub fn have(&self) -> (u64, Vec<u8>) {
        let inner = self.lock();
        (inner.view.revision, if inner.view.revision == 0 { Vec::new() } else { inner.view.digest() })
    }

    /// Folds all parts of one step. Nobody is woken yet: see [`Shared::announce`].
    ///
    /// # Errors
    /// [`FoldError`]; the view is then gone and must be asked for anew.
    pub fn fold(&self, parts: &[NodeDelta]) -> Result<(), FoldError> {
        let mut inner = self.lock();
        inner.unannounced = true;
        for part in parts {
            match inner.view.fold(part) {
                Ok(touched) => {
                    inner.own |= touched.all || touched.nodes || !touched.pods.is_empty();
                    merge(&mut inner.for_rules, &touched);
                    merge(&mut inner.for_probes, &touched);
                    merge(&mut inner.for_checks, &touched);
                }
                Err(error) => {
                    inner.view = NodeView::default();
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    /// The servers' word on the cluster.
    #[must_use]
    pub fn cluster(&self) -> ClusterFacts {
        self.lock().cluster.clone()
    }

    /// Takes the servers' word for it, and wakes the reconciler if it is another one.
    pub fn set_cluster(&self, cluster: ClusterFacts) {
        let mut inner = self.lock();
        if inner.cluster != cluster {
            inner.cluster = cluster;
            inner.for_rules.all = true;
            drop(inner);
            self.version.send_modify(|version| *version += 1);
        }
    }

    /// The facts that the current rules were compiled with, once they differ from those at the start.
    #[must_use]
    pub fn facts(&self) -> Option<NodeFacts> {
        self.lock().facts.clone()
    }

    /// Publishes the facts that rules are compiled with.
    pub fn set_facts(&self, facts: &NodeFacts) {
        self.lock().facts = Some(facts.clone());
    }

    /// Wakes whom the view concerns. The answer numbers the announcements.
    pub fn announce(&self) -> u64 {
        let mut inner = self.lock();
        inner.unannounced = false;
        let own = std::mem::take(&mut inner.own);
        drop(inner);
        if own {
            self.own.send_replace(());
        }
        self.version.send_modify(|version| *version += 1);
        *self.version.borrow()
    }

    /// Wakes at every announcement.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.version.subscribe()
    }

    /// Wakes at announcements that touch the node or its pods.
    #[must_use]
    pub fn subscribe_own(&self) -> watch::Receiver<()> {
        self.own.subscribe()
    }

    /// Looks at the view.
    pub fn look<T>(&self, look: impl FnOnce(&NodeView) -> T) -> T {
        look(&self.lock().view)
    }

    /// Looks at the view and at what was touched since the last look; `None` if there is no announced view.
    pub fn take_for_rules<T>(&self, look: impl FnOnce(&NodeView, Touched) -> T) -> Option<T> {
        let mut inner = self.lock();
        if inner.view.revision == 0 || inner.unannounced {
            return None;
        }
        let touched = std::mem::take(&mut inner.for_rules);
        Some(look(&inner.view, touched))
    }

    /// The same for the health checks, whatever is announced.
    pub fn take_for_checks<T>(&self, look: impl FnOnce(&NodeView, Touched) -> T) -> T {
        let mut inner = self.lock();
        let touched = std::mem::take(&mut inner.for_checks);
        look(&inner.view, touched)
    }

    /// The pods touched since the last call; with `true`, they are all there are. `None` if there is no view.
    pub fn take_for_probes(&self) -> Option<(PodChanges, bool)> {
        let mut inner = self.lock();
        if inner.view.revision == 0 {
            return None;
        }
        let touched = std::mem::take(&mut inner.for_probes);
        let pod = |name: &NamespacedName| (name.clone(), inner.view.pods.get(name).cloned());
        let changes = if touched.all {
            inner.view.pods.keys().map(pod).collect()
        } else {
            touched.pods.iter().map(pod).collect()
        };
        Some((changes, touched.all))
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn merge(into: &mut Touched, from: &Touched) {
    into.all |= from.all;
    into.nodes |= from.nodes;
    if into.all {
        // Names add nothing to that.
        into.services.clear();
        into.pods.clear();
    } else {
        into.services.extend(from.services.iter().cloned());
        into.pods.extend(from.pods.iter().cloned());
    }
    into.released.extend(from.released.iter().cloned());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_view_that_may_not_be_on_disk_is_not_programmed() {
        let shared = Shared::new(NodeView::default(), ClusterFacts::default());
        shared.fold(&[NodeDelta { to: 1, ..NodeDelta::default() }]).unwrap();
        assert_eq!(shared.take_for_rules(|view, _| view.revision), None);
        shared.announce();
        assert_eq!(shared.take_for_rules(|view, _| view.revision), Some(1));
    }

    #[test]
    fn probes_and_workloads_are_woken_for_the_nodes_own_pods_alone() {
        let shared = Shared::new(NodeView::default(), ClusterFacts::default());
        let step = |from: Option<u64>, to, pods| {
            let (all, own) = (shared.subscribe(), shared.subscribe_own());
            let removed = vec!["default/web".to_owned()];
            let (remove_pods, remove_services) = if pods { (removed, Vec::new()) } else { (Vec::new(), removed) };
            shared.fold(&[NodeDelta { from, to, remove_pods, remove_services, ..NodeDelta::default() }]).unwrap();
            assert!(!own.has_changed().unwrap(), "not before it is announced");
            shared.announce();
            assert!(all.has_changed().unwrap());
            own.has_changed().unwrap()
        };
        assert!(step(None, 1, false), "a whole view");
        assert!(!step(Some(1), 2, false), "services");
        assert!(step(Some(2), 3, true), "pods");
    }
}
