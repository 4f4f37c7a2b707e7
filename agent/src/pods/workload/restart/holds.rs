//! The runs of workloads that count as stopping, although they still run, because they are about to be restarted.

use fairlead_proto::view::NamespacedName;
use std::collections::BTreeMap;
use tokio::sync::watch;

/// A pod's name, and the ID of the run that it stands for.
pub(crate) type PodRun = (NamespacedName, String);

/// The number of guards of each held run. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Holds(watch::Sender<BTreeMap<PodRun, usize>>);

impl Holds {
    pub fn subscribe(&self) -> watch::Receiver<BTreeMap<PodRun, usize>> {
        self.0.subscribe()
    }

    /// Returns the runs that are held now.
    pub fn runs(&self) -> Vec<PodRun> {
        self.0.borrow().keys().cloned().collect()
    }

    /// Holds `runs` until the guard is dropped.
    pub(super) fn hold(&self, runs: Vec<PodRun>) -> HoldGuard {
        self.0.send_modify(|holds| runs.iter().for_each(|run| *holds.entry(run.clone()).or_default() += 1));
        HoldGuard { holds: self.clone(), runs }
    }
}

/// Lets a run that is still alive return to its Services when it is dropped.
pub(super) struct HoldGuard {
    holds: Holds,
    runs: Vec<PodRun>,
}

impl Drop for HoldGuard {
    fn drop(&mut self) {
        self.holds.0.send_modify(|holds| {
            for run in &self.runs {
                holds.entry(run.clone()).and_modify(|guards| *guards -= 1);
            }
            holds.retain(|_, guards| *guards > 0);
        });
    }
}
