//! Keeps the nftables tables and iptables chains of features in the kernel.
//!
//! A feature adds its names to the [`catalog`], and describes what it wants as a [`Table`] or as [`Chain`]s. A
//! [`TableKeeper`] or [`ChainKeeper`] installs that, and repairs it whenever it is called again. [`maintain()`] is the loop
//! for a feature that has none of its own. Each keeper enters what it has installed in the [`Inventory`], which
//! `fairlead dataplane diff` compares with the kernel. [`remove_all`] serves `agent cleanup`.
//!
//! The data planes do not use this module, because their rules are far larger and change incrementally.
//!
//! Except for [`maintain()`], everything here blocks and acts in the calling thread's network namespace.
//!
//! Invariant: dropping a keeper leaves its rules in the kernel.

mod baseline;
mod chain;
mod chain_keeper;
mod inventory;
mod iptables;
mod maintain;
mod strays;
mod table;
mod table_keeper;
mod table_reader;
#[cfg(test)]
mod tests;

pub(crate) use chain::{Chain, Jump, Listing, Position, restore_input, target_of};
pub(crate) use chain_keeper::{ChainKeeper, remove_chains, remove_chains_except};
pub(crate) use inventory::Inventory;
pub(crate) use iptables::{IptablesTable, default_iptables, has_legacy_tables, iptables_tables};
pub(crate) use maintain::{Schedule, Status, maintain};
pub(crate) use strays::keep_strays_out;
pub(crate) use table::{
    Set, Table, TableChain, TableChange, TableFamily, TableId, match_bits, match_family, match_service_flow,
    needs_no_escaping,
};
pub(crate) use table_keeper::{TableKeeper, remove_tables, table_exists};
pub(crate) use table_reader::TableReader;

use crate::kernel::{KernelError, catalog};

/// Removes every table and chain of the [`catalog`], except those of [`remove_closing`].
///
/// # Errors
/// The first removal that fails. The others are still made.
pub(crate) fn remove_all() -> Result<(), KernelError> {
    let mut result = Ok(());
    for name in catalog::TABLES.into_iter().filter(|name| *name != catalog::CLOSING_TABLE) {
        result = result.and(remove_tables(name));
    }
    for group in catalog::CHAIN_GROUPS.into_iter().filter(|group| **group != catalog::CLOSING_CHAINS) {
        result = result.and(remove_chains(group));
    }
    result
}

/// Removes the rules that hold back new connections. They have to outlast the data plane.
///
/// # Errors
/// The first removal that fails. The other is still made.
pub(crate) fn remove_closing() -> Result<(), KernelError> {
    remove_tables(catalog::CLOSING_TABLE).and(remove_chains(&catalog::CLOSING_CHAINS))
}
