//! The state that the reader of the counters shares with the table that holds them.

use super::rules::Scope;
use crate::plan::Family;
use fairlead_proto::lock::MutexExt as _;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// What each family's counters should cover, and whether they are installed. Clones share the state.
#[derive(Clone, Default)]
pub(crate) struct CounterTables {
    /// Has the families with Services.
    scopes: Arc<Mutex<BTreeMap<Family, Arc<Scope>>>>,
    /// Locked while a table is written, so that a reader does not take the new table for another program's.
    installations: Arc<Mutex<BTreeMap<Family, Installation>>>,
}

/// The result of installing a family's counters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Installation {
    Counting {
        /// The handle of the table whose counters started at zero. One with another handle was loaded from a saved
        /// ruleset, together with its old counts.
        own_handle: Option<u64>,
    },
    Failed(String),
}

impl CounterTables {
    /// Returns the families that need counters.
    pub(crate) fn families(&self) -> Vec<Family> {
        self.scopes.locked().keys().copied().collect()
    }

    /// Calls `write` to install or repair the counters of `family`, and returns whether they count.
    ///
    /// The scope is the same `Arc` for as long as it is unchanged.
    pub(crate) fn install(&self, family: Family, write: impl FnOnce(&Arc<Scope>) -> Installation) -> bool {
        let scope = self.scopes.locked().get(&family).cloned().unwrap_or_default();
        let mut installations = self.installations.locked();
        let installation = write(&scope);
        let is_counting = matches!(installation, Installation::Counting { .. });
        let previous = installations.insert(family, installation.clone());
        if let Installation::Failed(error) = &installation
            && !matches!(previous, Some(Installation::Failed(_)))
        {
            tracing::warn!(error, ?family, "cannot count connections; Services are not affected");
        }
        is_counting
    }

    /// Sets what the counters of `family` cover. `None` means that it has no Services.
    pub(super) fn set_scope(&self, family: Family, scope: Option<Scope>) {
        let mut scopes = self.scopes.locked();
        match scope {
            None => drop(scopes.remove(&family)),
            Some(scope) if scopes.get(&family).is_some_and(|current| **current == scope) => {}
            Some(scope) => drop(scopes.insert(family, Arc::new(scope))),
        }
    }

    /// Returns the latest result of each family. Blocks while a table is being written.
    pub(super) fn installations(&self) -> BTreeMap<Family, Installation> {
        self.installations.locked().clone()
    }
}
