//! Removes the rules of features that are off, when another program brings them back from a saved ruleset.

use super::chain_keeper::remove_chains;
use super::inventory::Inventory;
use super::iptables::{IptablesTable, iptables_tables};
use super::maintain::{Schedule, Status, maintain};
use super::table::TableId;
use super::table_keeper::nft;
use super::table_reader::TableReader;
use crate::kernel::KernelError;
use crate::kernel::catalog::{CHAIN_GROUPS, ChainGroup};
use crate::runtime::last_error::LastError;
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const SCHEDULE: Schedule = Schedule { check_interval: Duration::from_secs(1), retry_delay: Duration::from_secs(10) };
/// Looking for iptables chains takes many requests.
const CHAINS_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Strays {
    reader: TableReader,
    /// The tables of the first look, with their handles. Their features decide about them once they know the view.
    inherited: Option<Vec<(TableId, u64)>>,
}

impl Strays {
    /// Removes each table that has appeared although no keeper wants it.
    pub fn remove(&mut self, inventory: &Inventory) -> io::Result<()> {
        // The lock keeps a keeper from installing a table between the listing and the removal.
        let wanted = inventory.wanted_tables();
        let present = self.reader.own_tables()?;
        let inherited = self.inherited.get_or_insert_with(|| present.clone());
        for (id, _) in present.iter().filter(|table| !inherited.contains(table) && !wanted.contains(&table.0)) {
            tracing::warn!("repairing drift: table {id} should not exist");
            nft(&id.removal_script()).map_err(io::Error::other)?;
        }
        Ok(())
    }
}

/// The same for the chains of iptables-nft. Those of iptables-legacy cannot be found without running it.
#[derive(Default)]
struct StrayChains {
    /// The groups that the last look did not find.
    absent: Vec<&'static ChainGroup>,
    checked_at: Option<Instant>,
}

impl StrayChains {
    fn remove(&mut self, inventory: &Inventory) -> Result<(), KernelError> {
        if self.checked_at.is_some_and(|at| at.elapsed() < CHAINS_INTERVAL) {
            return Ok(());
        }
        self.checked_at = Some(Instant::now());
        let wanted = inventory.wanted_groups();
        let mut absent = Vec::new();
        for group in CHAIN_GROUPS.into_iter().filter(|group| !wanted.contains(group)) {
            let has_group = |table: IptablesTable| group.names.iter().any(|name| table.has_rules_in(group.table, name));
            if iptables_tables(group.table)?.into_iter().any(has_group) {
                if !self.absent.contains(&group) {
                    continue;
                }
                tracing::warn!("repairing drift: {} should not exist", group.names.join(" and "));
                remove_chains(group)?;
            }
            absent.push(group);
        }
        self.absent = absent;
        Ok(())
    }
}

/// Runs until cancelled.
pub(crate) async fn keep_strays_out(namespace: Option<PathBuf>, inventory: Inventory, cancel: CancellationToken) {
    let (mut strays, mut last_error) = (Strays::default(), LastError::default());
    let mut chains = StrayChains::default();
    let (_sender, input) = watch::channel(Some(inventory));
    let sync = move |inventory: Inventory| {
        let removed = strays.remove(&inventory).and_then(|()| chains.remove(&inventory).map_err(io::Error::other));
        if let Some(error) = last_error.update(&removed) {
            tracing::warn!(error, "cannot remove the rules of features that are off; retrying");
        }
        if removed.is_ok() { Status::Installed } else { Status::Failed }
    };
    maintain(namespace, SCHEDULE, input, cancel, sync).await;
}
