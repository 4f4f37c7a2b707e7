//! What each subscriber to the [`SharedView`](super::shared::SharedView) has not read yet, and when it is woken.

use fairlead_proto::view::{NodeView, ViewChanges};
use tokio::sync::watch;

/// A subscriber's pending changes may name this many more Services or pods than the view has. Beyond that they become
/// "everything", so that a subscriber that is not running holds no memory.
pub(super) const MAX_EXTRA_NAMES: usize = 4_096;

/// The part of the view that a subscriber follows. Every subscriber learns of a replaced view and of changed nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Interest {
    /// All that rules are compiled from: Services, pods, released endpoints and the cluster-wide settings. An update is
    /// hidden until it is published, because before that it may not be on disk. Woken by every update.
    Rules,
    /// The names of changed Services. Woken by every update.
    Services,
    /// The names of this node's changed pods. Woken only if those or the nodes change.
    Pods,
    /// Woken only if the nodes change.
    Nodes,
    /// No names. Woken by every update.
    Revision,
}

impl Interest {
    fn includes_services(self) -> bool {
        matches!(self, Self::Rules | Self::Services)
    }

    fn includes_pods(self) -> bool {
        matches!(self, Self::Rules | Self::Pods)
    }

    fn wakes_for_every_update(self) -> bool {
        matches!(self, Self::Rules | Self::Services | Self::Revision)
    }
}

/// The view's side of a subscription.
pub(super) struct Subscriber {
    interest: Interest,
    pending: ViewChanges,
    /// Whether an update that is not published yet has changed something of interest.
    is_affected: bool,
    wake: watch::Sender<()>,
}

impl Subscriber {
    /// Creates a subscriber to which the whole view is new.
    pub fn new(interest: Interest) -> Self {
        let pending = ViewChanges { all: true, ..ViewChanges::default() };
        Self { interest, pending, is_affected: false, wake: watch::Sender::new(()) }
    }

    pub fn wake_ups(&self) -> watch::Receiver<()> {
        self.wake.subscribe()
    }

    /// Adds `changes`, which led to `view`, to the pending ones.
    pub fn record(&mut self, changes: &ViewChanges, view: &NodeView) {
        let has_pod_changes = self.interest.includes_pods() && !changes.pods.is_empty();
        self.is_affected |= changes.all || changes.nodes || has_pod_changes;

        let pending = &mut self.pending;
        pending.nodes |= changes.nodes;
        if self.interest == Interest::Rules {
            pending.released.extend_from_slice(&changes.released);
        }
        let has_too_many_names = pending.services.len() > view.services.len() + MAX_EXTRA_NAMES
            || pending.pods.len() > view.pods.len() + MAX_EXTRA_NAMES;
        pending.all |= changes.all || has_too_many_names;
        if pending.all {
            // `all` already covers every name.
            pending.services.clear();
            pending.pods.clear();
            return;
        }
        if self.interest.includes_services() {
            pending.services.extend(changes.services.iter().cloned());
        }
        if self.interest.includes_pods() {
            pending.pods.extend(changes.pods.iter().cloned());
        }
    }

    /// Wakes the subscriber if the updates since the last call concern it.
    pub fn publish(&mut self) {
        if self.is_affected || self.interest.wakes_for_every_update() {
            self.wake.send_replace(());
        }
        self.is_affected = false;
    }

    /// Notes that the cluster-wide settings have changed, on which any rule may depend.
    pub fn record_cluster_change(&mut self) {
        if self.interest == Interest::Rules {
            self.pending.all = true;
        }
        if self.interest.wakes_for_every_update() {
            self.wake.send_replace(());
        }
    }

    /// Returns the pending changes and forgets them, or `None` if the subscriber must wait for the update's publication.
    pub fn take(&mut self, has_unpublished_update: bool) -> Option<ViewChanges> {
        if has_unpublished_update && self.interest == Interest::Rules {
            return None;
        }
        Some(std::mem::take(&mut self.pending))
    }
}
