//! Runs `iptables-save`, and detects the tables that it omits or repeats.
//!
//! `iptables-save` omits a table that has rules only `nft` can read. Treating that table as empty would make every
//! drift check rewrite all rules.

use crate::kernel::KernelError;
use crate::kernel::linux::program::run;
use std::collections::BTreeSet;
use std::path::Path;

/// Runs `iptables-save`, whose name is `program("save")`, and returns its output.
///
/// `marker_chains` lists, by table, a chain that exists once Fairlead has written to that table.
///
/// # Errors
/// Returns [`KernelError::Unreadable`] if an omitted table has its marker chain. One without it counts as empty.
pub(super) fn save(
    namespace: Option<&Path>,
    program: impl Fn(&str) -> String,
    arguments: &[&str],
    marker_chains: &[(&str, String)],
) -> Result<String, KernelError> {
    let text = run(namespace, &program("save"), arguments, "")?;
    for table in text.lines().filter_map(parse_unreadable_table) {
        let chain_exists = |chain: &str| {
            let input = format!("*{table}\n-S {chain}\nCOMMIT\n");
            run(namespace, &program("restore"), &["--noflush", "-w", "5"], &input).is_ok()
        };
        if marker_chains.iter().any(|(marker_table, chain)| *marker_table == table && chain_exists(chain)) {
            return Err(KernelError::Unreadable { table: table.to_owned() });
        }
    }
    Ok(without_repeated_tables(&text))
}

/// Keeps only the first copy of each table.
///
/// If another program loads a table meanwhile, iptables-legacy prints one of the others again. Its jumps would look like
/// duplicates, and removing those would remove the only ones.
fn without_repeated_tables(text: &str) -> String {
    let mut tables = BTreeSet::new();
    let mut is_repeated = false;
    let mut kept = String::with_capacity(text.len());
    for line in text.split_inclusive('\n') {
        if line.starts_with('*') {
            is_repeated = !tables.insert(line);
        }
        if !is_repeated {
            kept.push_str(line);
        }
    }
    kept
}

/// Returns the table's name if `line` reports that iptables cannot read a table.
fn parse_unreadable_table(line: &str) -> Option<&str> {
    let (table, reason) = line.strip_prefix("# Table `")?.split_once('\'')?;
    reason.starts_with(" is incompatible").then_some(table)
}

#[cfg(test)]
mod tests {
    use super::{parse_unreadable_table, without_repeated_tables};

    #[test]
    fn repeated_table_counts_once() {
        let filter = "*filter\n:FAIRLEAD-INPUT - [0:0]\n-A INPUT -j FAIRLEAD-INPUT\nCOMMIT\n";
        let nat = "*nat\n-A OUTPUT -j FAIRLEAD-MARK\nCOMMIT\n";
        assert_eq!(without_repeated_tables(&[filter, filter, nat].concat()), [filter, nat].concat());
        assert_eq!(without_repeated_tables(&[nat, filter, filter].concat()), [nat, filter].concat());
    }

    #[test]
    fn only_omitted_table_is_unreadable() {
        // Output of iptables-nft-save 1.8.9. After the second message, it still prints the table's rules.
        assert_eq!(parse_unreadable_table("# Table `nat' is incompatible, use 'nft' tool."), Some("nat"));
        let bases = "# Table `nat' contains incompatible base-chains, use 'nft' tool to list them.";
        assert_eq!([bases, "*nat", "-A PREROUTING -j X"].map(parse_unreadable_table), [None; 3]);
    }
}
