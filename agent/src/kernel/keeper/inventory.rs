//! Records what the keepers have installed, so that it can be compared with the kernel on request.

use super::table::TableId;
use crate::kernel::KernelError;
use crate::kernel::catalog::ChainGroup;
use fairlead_proto::lock::MutexExt as _;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

/// Rules that a keeper has put into the kernel.
pub(super) trait Installed: Send + Sync {
    /// Reads the kernel, and describes each way in which it differs from these rules.
    fn differences(&self) -> Result<Vec<String>, KernelError>;
}

type Slot = Mutex<Option<Arc<dyn Installed>>>;

/// The rules of all keepers in one network namespace. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Inventory {
    slots: Arc<Mutex<Vec<Weak<Slot>>>>,
    /// The tables that keepers have begun to write. Like its rules, an entry outlasts its keeper.
    wanted_tables: Arc<Mutex<Vec<TableId>>>,
    /// The groups of iptables chains that have had a keeper.
    wanted_groups: Arc<Mutex<Vec<&'static ChainGroup>>>,
}

/// One keeper's place in the [`Inventory`]. The keeper must clear it before it changes the kernel, so that its own
/// change is never taken for drift.
pub(super) struct Entry(Arc<Slot>);

impl Entry {
    pub fn set(&self, installed: Arc<dyn Installed>) {
        *self.0.locked() = Some(installed);
    }

    pub fn clear(&self) {
        *self.0.locked() = None;
    }
}

impl Inventory {
    pub(super) fn wanted_tables(&self) -> MutexGuard<'_, Vec<TableId>> {
        self.wanted_tables.locked()
    }

    pub(super) fn want_table(&self, id: TableId) {
        let mut wanted = self.wanted_tables();
        if !wanted.contains(&id) {
            wanted.push(id);
        }
    }

    pub(super) fn wanted_groups(&self) -> MutexGuard<'_, Vec<&'static ChainGroup>> {
        self.wanted_groups.locked()
    }

    pub(super) fn want_group(&self, group: &'static ChainGroup) {
        let mut wanted = self.wanted_groups();
        if !wanted.contains(&group) {
            wanted.push(group);
        }
    }

    /// Records that the selected tables must no longer exist.
    pub fn release_tables(&self, is_selected: impl Fn(&TableId) -> bool) {
        self.wanted_tables().retain(|id| !is_selected(id));
    }

    pub(super) fn new_entry(&self) -> Entry {
        let slot = Arc::default();
        let mut slots = self.slots.locked();
        slots.retain(|slot| slot.strong_count() > 0);
        slots.push(Arc::downgrade(&slot));
        Entry(slot)
    }

    /// Describes each change that another program has made to the installed rules, and that is not repaired yet.
    ///
    /// Rules that could not be installed are left out, because their feature reports that with its cause. So are rules
    /// that cannot be read just now, as while Docker holds the lock of iptables-legacy.
    pub fn differences(&self) -> Vec<String> {
        let slots: Vec<Arc<Slot>> = self.slots.locked().iter().filter_map(Weak::upgrade).collect();
        let mut differences = Vec::new();
        for slot in slots {
            // No lock is held while the kernel is read, so a slow read delays no keeper.
            let Some(installed) = slot.locked().clone() else { continue };
            let found = installed.differences();
            let is_still_installed = slot.locked().as_ref().is_some_and(|current| Arc::ptr_eq(current, &installed));
            match found {
                Ok(found) if is_still_installed => differences.extend(found),
                Ok(_) => {}
                Err(error) => tracing::info!(%error, "some rules are left out of the comparison with the kernel"),
            }
        }
        differences
    }
}

impl fmt::Debug for Inventory {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Inventory").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Always differs, and can have its keeper start a change during the read.
    struct Drifted {
        changed_meanwhile: Option<Arc<Entry>>,
    }

    impl Installed for Drifted {
        fn differences(&self) -> Result<Vec<String>, KernelError> {
            if let Some(entry) = &self.changed_meanwhile {
                entry.clear();
            }
            Ok(vec!["drift".to_owned()])
        }
    }

    #[test]
    fn own_change_during_a_read_is_no_drift() {
        let inventory = Inventory::default();
        let entry = Arc::new(inventory.new_entry());
        entry.set(Arc::new(Drifted { changed_meanwhile: Some(entry.clone()) }));
        assert_eq!(inventory.differences(), [""; 0]);
    }

    #[test]
    fn unreadable_rules_hide_no_other_drift() {
        struct Unreadable;
        impl Installed for Unreadable {
            fn differences(&self) -> Result<Vec<String>, KernelError> {
                Err(KernelError::Refused("another app is holding the xtables lock".to_owned()))
            }
        }
        let inventory = Inventory::default();
        let entries = [inventory.new_entry(), inventory.new_entry()];
        entries[0].set(Arc::new(Unreadable));
        entries[1].set(Arc::new(Drifted { changed_meanwhile: None }));
        assert_eq!(inventory.differences(), ["drift"]);
    }

    #[test]
    fn dropped_keeper_leaves_the_inventory() {
        let inventory = Inventory::default();
        let entry = inventory.new_entry();
        entry.set(Arc::new(Drifted { changed_meanwhile: None }));
        assert_eq!(inventory.differences(), ["drift"]);
        drop(entry);
        assert_eq!(inventory.differences(), [""; 0]);
    }
}
