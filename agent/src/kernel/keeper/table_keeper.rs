//! Installs, repairs and removes one nftables table.

use super::baseline::{Baseline, Hashes};
use super::inventory::{Entry, Installed, Inventory};
use super::maintain::Status;
use super::table::{Table, TableChange, TableFamily, TableId};
use super::table_reader::{Depth, TableReader};
use crate::kernel::linux::{ExpiringElement, run};
use crate::kernel::{KernelError, catalog};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Counting a table's elements takes about a millisecond per thousand, so up to this many are counted at every check.
const FEW_ELEMENTS: usize = 1_000;
/// Each further element adds this much to the pause between two counts.
const PAUSE_PER_ELEMENT: Duration = Duration::from_millis(1);

/// Keeps one table. Every call must come from a thread in the same network namespace.
pub(crate) struct TableKeeper {
    id: TableId,
    state: State,
    inventory: Inventory,
    entry: Entry,
    reader: TableReader,
    replaced_at: Option<Instant>,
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
        /// Before this time, checks compare only the rules.
        count_elements_at: Instant,
    },
    /// It was installed, and another program has changed it.
    Drifted,
}

#[derive(Clone)]
struct InstalledTable {
    id: TableId,
    content: Table,
    baseline: Baseline,
    /// Whether the baseline may lack something that the keeper has written.
    has_unread_writes: bool,
}

impl InstalledTable {
    /// Returns the differences, and what the kernel has listed.
    fn compare(&self, reader: &mut TableReader, depth: Depth) -> Result<(Vec<String>, Hashes), KernelError> {
        let mut read = || {
            let listing = reader.list(self.id, &self.content, depth).map_err(|source| read_error(self.id, source))?;
            let Some((counts, hashes)) = listing else {
                return Ok((vec!["the table is missing".to_owned()], Hashes::new()));
            };
            let mut differences = self.content.differences(&counts);
            if differences.is_empty() {
                differences = self.baseline.differences(&hashes);
            }
            Ok::<_, KernelError>((differences, hashes))
        };
        let (mut differences, mut hashes) = read()?;
        if !differences.is_empty() {
            // A dump can skip elements while the kernel resizes a set, so only what a second one confirms counts.
            let (again, listed_again) = read()?;
            differences.retain(|difference| again.contains(difference));
            hashes = if again.is_empty() { listed_again } else { Hashes::new() };
        }
        Ok((differences.iter().map(|difference| format!("table {}: {difference}", self.id)).collect(), hashes))
    }

    /// Returns the earliest time for counting the elements again, after doing so now.
    fn next_count_at(&self) -> Instant {
        let further_elements = self.content.element_count().saturating_sub(FEW_ELEMENTS);
        Instant::now() + PAUSE_PER_ELEMENT * u32::try_from(further_elements).unwrap_or(u32::MAX)
    }
}

impl Installed for InstalledTable {
    fn differences(&self) -> Result<Vec<String>, KernelError> {
        self.compare(&mut TableReader::default(), Depth::RulesAndElements).map(|(differences, _)| differences)
    }
}

impl TableKeeper {
    /// Creates a keeper without touching the kernel. `name` must be in [`catalog::TABLES`].
    pub fn new(inventory: &Inventory, family: TableFamily, name: &'static str) -> Self {
        debug_assert!(catalog::TABLES.contains(&name), "`agent cleanup` would leave the table {name} behind");
        Self {
            id: TableId { family, name },
            state: State::Unknown,
            inventory: inventory.clone(),
            entry: inventory.new_entry(),
            reader: TableReader::default(),
            replaced_at: None,
        }
    }

    pub fn id(&self) -> TableId {
        self.id
    }

    /// Returns the outcome of the last [`Self::sync`].
    pub fn status(&self) -> Status {
        match self.state {
            State::Unknown => Status::Failed,
            State::Absent => Status::Absent,
            State::Installed { .. } | State::Drifted => Status::Installed,
        }
    }

    /// Returns when the table was last written as a whole, which empties the sets that its rules fill.
    pub fn replaced_at(&self) -> Option<Instant> {
        self.replaced_at
    }

    /// Installs or repairs the table, or removes it if none is `wanted`. Starts no process if nothing differs.
    ///
    /// # Errors
    /// The table cannot be read or written. The next call then replaces it as a whole.
    pub fn sync(&mut self, wanted: Option<&Table>) -> Result<(), KernelError> {
        let Some(wanted) = wanted else {
            self.forget();
            remove_table(&mut self.reader, self.id)?;
            self.inventory.release_tables(|id| *id == self.id);
            self.state = State::Absent;
            return Ok(());
        };
        self.check();
        if let State::Installed { table, .. } = &self.state {
            if table.content == *wanted {
                return Ok(());
            }
            if wanted.change_from(&table.content).is_some_and(|change| self.update(change)) {
                return Ok(());
            }
        }
        self.forget();
        self.inventory.want_table(self.id);
        self.write(wanted)?;
        self.replaced_at = Some(Instant::now());
        let (content, baseline) = (wanted.clone(), Baseline::default());
        let table = Arc::new(InstalledTable { id: self.id, content, baseline, has_unread_writes: true });
        self.entry.set(table.clone());
        self.state = State::Installed { table, intact_at: None, count_elements_at: Instant::now() };
        self.check();
        Ok(())
    }

    /// Asks `nft` whether it could install `table`, which the caller means to do next. Changes nothing.
    ///
    /// # Errors
    /// `nft` rejects the table, or cannot be run.
    pub fn try_out(&self, table: &Table) -> Result<(), KernelError> {
        // The kernel briefly lists the table of a trial, which must not pass for drift.
        self.inventory.want_table(self.id);
        run(None, "nft", &["--check", "--file", "-"], &table.script(self.id)).map(drop)
    }

    /// Writes the whole table, whatever the kernel has.
    fn write(&mut self, wanted: &Table) -> Result<(), KernelError> {
        if wanted.has_maps()
            && let Ok(existing) = self.reader.names(self.id)
            && !existing.base_chains.is_empty()
            && existing.are_plain()
        {
            match nft(&wanted.script_in_place(self.id, &existing)) {
                Ok(()) => return Ok(()),
                Err(error) => tracing::debug!(%error, table = %self.id, "cannot rewrite the table; replacing it"),
            }
        }
        nft(&wanted.script(self.id))
    }

    /// Changes a part of the installed table. Returns `false` if it must be synced instead.
    pub fn update(&mut self, change: TableChange) -> bool {
        let State::Installed { table, .. } = &mut self.state else { return false };
        let script = change.script(self.id);
        if script.is_empty() {
            return true;
        }
        self.entry.clear();
        if let Err(error) = nft(&script) {
            tracing::info!(%error, table = %self.id, "cannot change a part of the table; replacing it");
            self.forget();
            return false;
        }
        let changed = Arc::make_mut(table);
        change.apply_to(&mut changed.content, &mut changed.baseline);
        changed.has_unread_writes = true;
        self.entry.set(table.clone());
        !self.has_drifted()
    }

    /// Visits the elements of a set that rules fill.
    pub fn visit_counters(&mut self, set: &str, visit: impl FnMut(ExpiringElement<'_>)) -> io::Result<()> {
        self.reader.visit_counters(self.id, set, visit)
    }

    /// Makes the next [`Self::sync`] replace the table, whatever it looks like.
    pub fn forget(&mut self) {
        self.entry.clear();
        self.state = State::Unknown;
    }

    /// Returns whether the table was installed and has been changed by another program since.
    pub fn has_drifted(&mut self) -> bool {
        self.check();
        matches!(self.state, State::Drifted)
    }

    /// Compares an installed table with the kernel, and enters [`State::Drifted`] if they differ.
    fn check(&mut self) {
        let State::Installed { table, intact_at, count_elements_at } = &mut self.state else { return };
        // The generation is read first, so that a change during the comparison causes another one.
        let generation = self.reader.generation().ok();
        if generation.is_some() && generation == *intact_at {
            return;
        }
        let depth = if Instant::now() >= *count_elements_at { Depth::RulesAndElements } else { Depth::Rules };
        // A table that cannot be read is written again. That repairs it, or fails with an error that the caller reports.
        let compared = table.compare(&mut self.reader, depth);
        let (differences, hashes) = compared.unwrap_or_else(|error| (vec![error.to_string()], Hashes::new()));
        if let Some(first) = differences.first() {
            tracing::warn!(differences = differences.len(), "repairing drift: {first}");
            self.state = State::Drifted;
            return;
        }
        let is_complete = depth == Depth::RulesAndElements && !hashes.is_empty();
        if table.has_unread_writes {
            self.entry.clear();
            let read = Arc::make_mut(table);
            read.baseline.learn(hashes);
            read.has_unread_writes = !is_complete;
            self.entry.set(table.clone());
        }
        if is_complete {
            *intact_at = generation;
            *count_elements_at = table.next_count_at();
        }
    }
}

/// Returns whether a table exists. It need not be in the catalog.
///
/// # Errors
/// The kernel cannot be asked.
pub(crate) fn table_exists(id: TableId) -> Result<bool, KernelError> {
    TableReader::default().exists(id).map_err(|source| read_error(id, source))
}

/// Removes the tables with this name from every family.
///
/// # Errors
/// The first removal that fails.
pub(crate) fn remove_tables(name: &'static str) -> Result<(), KernelError> {
    let mut reader = TableReader::default();
    TableFamily::ALL.into_iter().try_for_each(|family| remove_table(&mut reader, TableId { family, name }))
}

fn remove_table(reader: &mut TableReader, id: TableId) -> Result<(), KernelError> {
    // Asking first spares a host that never had the table the need for `nft`.
    let exists = reader.exists(id).map_err(|source| read_error(id, source))?;
    if exists { nft(&id.removal_script()) } else { Ok(()) }
}

pub(super) fn nft(script: &str) -> Result<(), KernelError> {
    run(None, "nft", &["--file", "-"], script).map(drop)
}

fn read_error(id: TableId, source: io::Error) -> KernelError {
    KernelError::Netlink { what: format!("reading table {id}"), source }
}
