//! Installs, repairs and removes one nftables table.

use super::inventory::{Entry, Installed, Inventory};
use super::maintain::Status;
use super::table::{Table, TableFamily, TableId};
use super::table_reader::{self, TableReader};
use crate::kernel::linux::run;
use crate::kernel::{KernelError, catalog};
use std::io;
use std::sync::Arc;

/// Keeps one table. Every call must come from a thread in the same network namespace.
pub(crate) struct TableKeeper {
    id: TableId,
    state: State,
    entry: Entry,
}

/// What is known about the kernel's table.
enum State {
    /// Before the first sync, and after an error. An earlier run may have left a table of any content.
    Unknown,
    Absent,
    Installed {
        table: Arc<InstalledTable>,
        /// The kernel's generation when the table was last found intact. Until that changes, it still is.
        intact_at: Option<u32>,
    },
}

struct InstalledTable {
    id: TableId,
    content: Table,
}

impl Installed for InstalledTable {
    fn differences(&self) -> Result<Vec<String>, KernelError> {
        let differences = TableReader::open().and_then(|mut reader| reader.differences(self.id, &self.content));
        let differences = differences.map_err(|source| read_error(self.id, source))?;
        Ok(differences.iter().map(|difference| format!("table {}: {difference}", self.id)).collect())
    }
}

impl TableKeeper {
    /// Creates a keeper without touching the kernel. `name` must be in [`catalog::TABLES`].
    pub fn new(inventory: &Inventory, family: TableFamily, name: &'static str) -> Self {
        debug_assert!(catalog::TABLES.contains(&name), "`agent cleanup` would leave the table {name} behind");
        Self { id: TableId { family, name }, state: State::Unknown, entry: inventory.new_entry() }
    }

    pub fn id(&self) -> TableId {
        self.id
    }

    /// Returns the outcome of the last [`Self::sync`].
    pub fn status(&self) -> Status {
        match self.state {
            State::Unknown => Status::Failed,
            State::Absent => Status::Absent,
            State::Installed { .. } => Status::Installed,
        }
    }

    /// Installs or repairs the table, or removes it if none is `wanted`. Starts no process if nothing differs.
    ///
    /// # Errors
    /// The table cannot be read or written. The next call then replaces it as a whole.
    pub fn sync(&mut self, wanted: Option<&Table>) -> Result<(), KernelError> {
        let Some(wanted) = wanted else {
            self.forget();
            remove_table(self.id)?;
            self.state = State::Absent;
            return Ok(());
        };
        if self.has_drifted() {
            self.forget();
        }
        let installed = match &self.state {
            State::Installed { table, .. } if table.content == *wanted => return Ok(()),
            State::Installed { table, .. } => Some(table.clone()),
            State::Unknown | State::Absent => None,
        };
        self.forget();

        let replacement = || nft(&wanted.script(self.id, None));
        match installed {
            // An update fails if another program has exchanged an element, which leaves the counts as they were.
            Some(installed) => nft(&wanted.script(self.id, Some(&installed.content))).or_else(|_| replacement())?,
            None => replacement()?,
        }
        let table = Arc::new(InstalledTable { id: self.id, content: wanted.clone() });
        self.entry.set(table.clone());
        self.state = State::Installed { table, intact_at: None };
        Ok(())
    }

    /// Makes the next [`Self::sync`] replace the table, whatever it looks like.
    pub fn forget(&mut self) {
        self.entry.clear();
        self.state = State::Unknown;
    }

    /// Returns whether the table was installed and has been changed by another program since.
    pub fn has_drifted(&mut self) -> bool {
        let State::Installed { table, intact_at } = &mut self.state else { return false };
        // The generation is read first, so that a change during the comparison causes another one.
        let generation = TableReader::open().and_then(|mut reader| reader.generation()).ok();
        if generation.is_some() && generation == *intact_at {
            return false;
        }
        match table.differences() {
            Ok(differences) if differences.is_empty() => {
                *intact_at = generation;
                false
            }
            Ok(differences) => {
                tracing::debug!(?differences, "another program has changed an nftables table");
                true
            }
            // Writing the table again either repairs it, or fails with an error that the caller reports.
            Err(_) => true,
        }
    }
}

/// Returns whether a table exists. It need not be in the catalog.
///
/// # Errors
/// The kernel cannot be asked.
pub(crate) fn table_exists(id: TableId) -> Result<bool, KernelError> {
    table_reader::exists(id).map_err(|source| read_error(id, source))
}

/// Removes the tables with this name from every family.
///
/// # Errors
/// The first removal that fails.
pub(crate) fn remove_tables(name: &'static str) -> Result<(), KernelError> {
    TableFamily::ALL.into_iter().try_for_each(|family| remove_table(TableId { family, name }))
}

fn remove_table(id: TableId) -> Result<(), KernelError> {
    // Asking first spares a host that never had the table the need for `nft`.
    if table_exists(id)? { nft(&id.removal_script()) } else { Ok(()) }
}

fn nft(script: &str) -> Result<(), KernelError> {
    run(None, "nft", &["--file", "-"], script).map(drop)
}

fn read_error(id: TableId, source: io::Error) -> KernelError {
    KernelError::Netlink { what: format!("reading table {id}"), source }
}
