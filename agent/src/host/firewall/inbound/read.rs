//! Reads the host's filter tables with iptables and nft, in the calling thread's network namespace.

use super::from_iptables;
use super::from_nftables::{self, Listed};
use super::host_rules::{Root, Table};
use crate::host::ruleset::uses_nftables_sets;
use crate::kernel::keeper::{IptablesTable, Set, TableFamily, TableId, iptables_tables, table_exists};
use crate::kernel::linux::{Nftables, run};
use crate::kernel::{KernelError, catalog};
use crate::plan::Family;
use crate::plan::nftables::structure::TABLE;
use std::collections::BTreeMap;

/// Maximum size of one table's listing, in bytes.
const MAX_LISTING: usize = 32 << 20;
/// firewalld closes the host with this table for the time of a reload.
const FIREWALLD_RELOAD_TABLE: TableId = TableId { family: TableFamily::Inet, name: "firewalld_policy_drop" };

/// The host's rules for incoming and forwarded packets.
#[derive(Default)]
pub(super) struct HostTables {
    pub iptables: Vec<(IptablesTable, Table)>,
    pub nftables: Vec<Table>,
    /// Copies of the sets that the rules of `nftables` use, by the names that they have there.
    pub sets: BTreeMap<String, Set>,
    /// Whether a rule looks clients up in a set to which the kernel adds them, which it does not announce.
    pub has_sets_filled_by_rules: bool,
}

/// Reads the tables, or returns `None` while firewalld is reloading and has only a part of its rules. Blocks.
///
/// # Errors
/// A program failed. One that is not installed is skipped, since the host then manages no rules with it.
pub(super) fn read(chain_prefix: &str) -> Result<Option<HostTables>, KernelError> {
    // A kernel that cannot be asked has no nftables.
    let is_reloading = || table_exists(FIREWALLD_RELOAD_TABLE).unwrap_or(false);
    if is_reloading() {
        return Ok(None);
    }
    let tables = read_tables(chain_prefix);
    if is_reloading() { Ok(None) } else { tables.map(Some) }
}

fn read_tables(chain_prefix: &str) -> Result<HostTables, KernelError> {
    let mut tables = HostTables::default();
    for place in iptables_tables("filter")? {
        // iptables-save prints a rule that was written with nft without its sets, which changes its meaning.
        let arguments = ["--json", "--terse", "list", "table", family_keyword(place.family), "filter"];
        if !place.is_legacy() && uses_nftables_sets(&list("nft", &arguments)?) {
            continue;
        }
        let program = place.program();
        let dump = match list(&format!("{program}-save"), &["-t", "filter"]) {
            // It fails on some rules that only nft can read.
            Err(_) if !place.is_legacy() => continue,
            dump => dump?,
        };
        tables.iptables.extend(from_iptables::parse(&program, &dump, chain_prefix).map(|table| (place, table)));
    }
    if !Nftables::new(None).is_supported() {
        return Ok(tables);
    }
    for listed in from_nftables::tables(&list("nft", &["list", "chains"])?) {
        let is_own = listed.name == TABLE || catalog::TABLES.contains(&listed.name);
        if is_own || listed.roots().iter().all(|root| tables.has_from_iptables(&listed, root)) {
            continue;
        }
        let listing = list("nft", &["--stateless", "list", "table", listed.family, listed.name])?;
        for whole in from_nftables::tables(&listing) {
            let (mut table, sets) = whole.read(&format!("host{}-", tables.nftables.len()), chain_prefix);
            table.roots.retain(|root| !tables.has_from_iptables(&whole, root));
            tables.has_sets_filled_by_rules |= whole.reads_set_that_rules_fill();
            tables.nftables.push(table);
            tables.sets.extend(sets);
        }
    }
    Ok(tables)
}

impl HostTables {
    /// Returns whether a base chain is iptables-nft's, and so needs no reading with nft.
    fn has_from_iptables(&self, listed: &Listed<'_>, root: &Root) -> bool {
        if listed.family == "inet" || !matches!(root.chain.as_str(), "INPUT" | "FORWARD") {
            return false;
        }
        let was_read = |place: &IptablesTable| !place.is_legacy() && family_keyword(place.family) == listed.family;
        match listed.name {
            "filter" => self.iptables.iter().any(|(place, _)| was_read(place)),
            name => matches!(name, "mangle" | "security"),
        }
    }
}

fn family_keyword(family: Family) -> &'static str {
    match family {
        Family::V4 => "ip",
        Family::V6 => "ip6",
    }
}

fn list(program: &str, arguments: &[&str]) -> Result<String, KernelError> {
    match run(None, program, arguments, "") {
        Err(KernelError::Missing { .. }) => Ok(String::new()),
        Ok(listing) if listing.len() > MAX_LISTING => {
            Err(KernelError::Refused(format!("{program} lists a table of more than {} MiB", MAX_LISTING >> 20)))
        }
        result => result,
    }
}
