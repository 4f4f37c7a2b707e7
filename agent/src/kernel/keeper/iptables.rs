//! Finds the host's iptables tables, and the programs that manage them.

use crate::kernel::KernelError;
use crate::kernel::linux::{Nftables, is_legacy_in_use, run};
use crate::plan::Family;
use std::path::Path;
use std::sync::OnceLock;

/// An iptables table that exists on the host. The nft and legacy backends have separate tables, and both apply.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IptablesTable {
    pub family: Family,
    is_legacy: bool,
}

impl IptablesTable {
    pub fn is_legacy(self) -> bool {
        self.is_legacy
    }

    /// Returns the name of the program that manages the table.
    pub fn program(self) -> String {
        let backend = if self.is_legacy { "legacy" } else { "nft" };
        format!("{}-{backend}", default_iptables(self.family))
    }

    /// Returns whether a chain of this table, which is called `table`, is known to have rules. It asks the kernel
    /// directly, which is not possible for the legacy backend.
    pub fn has_rules_in(self, table: &str, chain: &str) -> bool {
        !self.is_legacy && Nftables::new(None).count_rules(self.family, table, chain).is_ok_and(|rules| rules > 0)
    }
}

/// Returns the name of the program that uses the host's default backend.
pub(crate) fn default_iptables(family: Family) -> &'static str {
    match family {
        Family::V4 => "iptables",
        Family::V6 => "ip6tables",
    }
}

/// Returns the existing tables called `name`, without running iptables-legacy, which creates any table that it is asked
/// to list.
///
/// # Errors
/// The nftables tables cannot be listed.
pub(crate) fn iptables_tables(name: &str) -> Result<Vec<IptablesTable>, KernelError> {
    let mut tables = Vec::new();
    for family in Nftables::new(None).families_with(name)? {
        tables.push(IptablesTable { family, is_legacy: false });
    }
    for family in Family::ALL {
        if has_legacy_table(family, name) {
            tables.push(IptablesTable { family, is_legacy: true });
        }
    }
    Ok(tables)
}

/// Like [`iptables_tables`], with the tables in which an earlier run may have left a chain.
///
/// Without root, on a kernel that has iptables-legacy built in, there is no way to tell whether its tables exist. The
/// data plane then searches the `nat` table for its chains, so listing it here too creates nothing more.
pub(super) fn tables_to_clean(name: &str) -> Result<Vec<IptablesTable>, KernelError> {
    let mut tables = iptables_tables(name)?;
    let is_listed = tables.iter().any(|table| table.is_legacy && table.family == Family::V4);
    if name == "nat" && !is_listed && is_legacy_in_use(None) {
        tables.push(IptablesTable { family: Family::V4, is_legacy: true });
    }
    Ok(tables)
}

/// Returns whether the host uses iptables-legacy, whose changes the kernel does not announce.
pub(crate) fn has_legacy_tables() -> bool {
    Family::ALL.into_iter().any(|family| has_legacy_table(family, "filter") || has_legacy_table(family, "nat"))
}

fn has_legacy_table(family: Family, name: &str) -> bool {
    let prefix = if family == Family::V4 { "ip" } else { "ip6" };
    match std::fs::read_to_string(format!("/proc/thread-self/net/{prefix}_tables_names")) {
        Ok(names) => names.lines().any(|line| line == name),
        // Only root may read the names. The table's module is loaded on its first use.
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
            let has_module = Path::new(&format!("/sys/module/{prefix}table_{name}/initstate")).exists();
            has_module || is_legacy_the_default()
        }
        Err(_) => false,
    }
}

fn is_legacy_the_default() -> bool {
    static IS_LEGACY: OnceLock<bool> = OnceLock::new();
    let ask = || run(None, "iptables", &["--version"], "").is_ok_and(|version| version.contains("legacy"));
    *IS_LEGACY.get_or_init(ask)
}
