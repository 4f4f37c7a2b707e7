//! The released methods of [`SharedView`] for particular consumers, each as a subscriber with a fixed ID.

use crate::cluster::view::shared::{PodChanges, SharedView, SubscriberId};
use crate::cluster::view::subscription::Interest;
use fairlead_proto::view::{NodeView, ViewChanges};
use tokio::sync::watch;

// Subscriptions are numbered from 0, so they never reach these.
const RULES: SubscriberId = SubscriberId::MAX;
const CHECKS: SubscriberId = SubscriberId::MAX - 1;
const ANNOUNCER: SubscriberId = SubscriberId::MAX - 2;
const WORKLOADS: SubscriberId = SubscriberId::MAX - 3;
const PROBES: SubscriberId = SubscriberId::MAX - 4;
const NODES: SubscriberId = SubscriberId::MAX - 5;

#[doc(hidden)]
impl SharedView {
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.version.subscribe()
    }

    pub fn subscribe_local(&self) -> watch::Receiver<()> {
        self.register(PROBES, Interest::Pods)
    }

    pub fn subscribe_own(&self) -> watch::Receiver<()> {
        self.subscribe_local()
    }

    pub fn subscribe_nodes(&self) -> watch::Receiver<()> {
        self.register(NODES, Interest::Nodes)
    }

    pub fn take_for_rules<T>(&self, read: impl FnOnce(&NodeView, ViewChanges) -> T) -> Option<T> {
        self.register(RULES, Interest::Rules);
        self.take_changes(RULES, |view, changes| Some(read(view, changes?)))
    }

    pub fn take_for_announcer<T>(&self, read: impl FnOnce(&NodeView, ViewChanges) -> T) -> Option<T> {
        self.register(ANNOUNCER, Interest::Services);
        self.take_changes(ANNOUNCER, |view, changes| Some(read(view, changes?)))
    }

    pub fn take_for_checks<T>(&self, read: impl FnOnce(&NodeView, ViewChanges) -> T) -> T {
        self.register(CHECKS, Interest::Services);
        self.take_changes(CHECKS, |view, changes| read(view, changes.unwrap_or_else(everything)))
    }

    pub fn take_for_workloads<T>(&self, read: impl FnOnce(&NodeView, ViewChanges) -> T) -> T {
        self.register(WORKLOADS, Interest::Pods);
        self.take_changes(WORKLOADS, |view, changes| read(view, changes.unwrap_or_else(everything)))
    }

    pub fn take_for_probes(&self) -> Option<(PodChanges, bool)> {
        self.register(PROBES, Interest::Pods);
        self.take_changes(PROBES, |view, changes| {
            let changes = changes?;
            let names = if changes.all { view.pods.keys().cloned().collect() } else { changes.pods };
            let pods = names.into_iter().map(|name| (name.clone(), view.pods.get(&name).cloned()));
            Some((pods.collect(), changes.all))
        })
    }
}

fn everything() -> ViewChanges {
    ViewChanges { all: true, ..ViewChanges::default() }
}
