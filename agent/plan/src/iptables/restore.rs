//! Renders operations as input for `iptables-restore --noflush`.
//!
//! Chains are created before any rule refers to them and deleted afterwards. Each table section is one transaction. The
//! `filter` table is written twice, before and after `nat`: reject rules are added before a frontend loses its
//! endpoints and removed after it gains some, so every packet is either translated or rejected.
//!
//! Invariant: the output only declares or modifies (`-A`, `-I`, `-D`, `-X`) what the operations name, apart from the
//! read-only `-L`.

use crate::Family;
use crate::iptables::Table;
use crate::iptables::diff::Op;
use crate::iptables::observed::Observed;
use std::collections::BTreeSet;
use std::fmt::Write as _;

/// Transactions with more chains than this list all chains early, with `-L`.
///
/// iptables-nft keeps a sorted list of the chains that the input names and scans it on every reference
/// (`cache_chain_list_insert` in nft-cache.c), unless a command has covered all chains. Installing 10,000 Services
/// takes 28 s without the listing and 1.4 s with it.
const MANY_CHAINS: usize = 5_000;

/// The chains and rules of one `iptables-restore` transaction.
#[derive(Default)]
struct Transaction<'a> {
    declared: Vec<&'a str>,
    /// Rules to insert at the head of built-in chains.
    jumps: String,
    body: String,
    chain_deletions: String,
}

impl Transaction<'_> {
    fn write(&self, table: Table, text: &mut String) {
        if self.declared.is_empty() && self.jumps.is_empty() && self.body.is_empty() {
            return;
        }
        let _ = writeln!(text, "*{}", table.name());
        if self.declared.len() > MANY_CHAINS {
            // After listing a table that does not exist yet, iptables-nft assumes that its built-in chains exist. The
            // jumps must therefore come before the listing.
            let targets: BTreeSet<_> = self.jumps.lines().filter_map(|line| line.rsplit(' ').next()).collect();
            let (jump_targets, mut others): (Vec<&str>, Vec<&str>) =
                self.declared.iter().partition(|chain| targets.contains(*chain));
            declare(&jump_targets, text);
            let _ = writeln!(text, "{}-L -n", self.jumps);
            // iptables-nft-save takes quadratic time on chains that were created in sorted order: 6 s for 30,000
            // chains, against 0.7 s when sorted by reversed name. With 135,000 sorted chains it exits without a
            // message.
            others.sort_unstable_by(|left, right| left.bytes().rev().cmp(right.bytes().rev()));
            declare(&others, text);
            text.push_str(&self.body);
        } else {
            declare(&self.declared, text);
            let _ = write!(text, "{}{}", self.body, self.jumps);
        }
        let _ = writeln!(text, "{}COMMIT", self.chain_deletions);
    }
}

fn declare(chains: &[&str], text: &mut String) {
    for chain in chains {
        let _ = writeln!(text, ":{chain} - [0:0]");
    }
}

/// Renders the `iptables-restore` input for `family`. Returns an empty string if no operation applies to it.
#[must_use]
pub fn render(ops: &[Op], family: Family) -> String {
    let (mut before, mut nat, mut after) = (Transaction::default(), Transaction::default(), Transaction::default());
    for op in ops {
        let Some(space) = op.space().filter(|space| space.family == family) else {
            continue;
        };
        let is_removal = matches!(op, Op::Delete { .. } | Op::Drop { .. });
        let transaction = match space.table {
            Table::Nat => &mut nat,
            Table::Filter if is_removal => &mut after,
            Table::Filter => &mut before,
        };
        write_op(op, transaction);
    }
    let mut text = String::new();
    before.write(Table::Filter, &mut text);
    nat.write(Table::Nat, &mut text);
    after.write(Table::Filter, &mut text);
    text
}

fn write_op<'a>(op: &'a Op, transaction: &mut Transaction<'a>) {
    // Writing to a String can't fail.
    let _ = match op {
        Op::Set { chain, rules, .. } => {
            transaction.declared.push(chain);
            rules.iter().try_for_each(|rule| writeln!(transaction.body, "-A {chain} {rule}"))
        }
        Op::Insert { chain, rule, .. } if Observed::is_built_in(chain) => {
            writeln!(transaction.jumps, "-I {chain} {rule}")
        }
        Op::Insert { chain, rule, .. } => writeln!(transaction.body, "-I {chain} {rule}"),
        Op::Delete { chain, line, .. } => writeln!(transaction.body, "-D {chain} {}", line.text),
        Op::Drop { chain, .. } => {
            // Declaring the chain flushes it, and `-X` requires an empty chain.
            transaction.declared.push(chain);
            writeln!(transaction.chain_deletions, "-X {chain}")
        }
        Op::Forget(_) => Ok(()),
    };
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::iptables::FamilyTable;

    #[test]
    fn avoids_sorted_chain_order_in_large_transactions() {
        let space = FamilyTable::new(Family::V4, Table::Nat);
        let set = |index| Op::Set { space, chain: format!("KUBE-SVC-{index:08}"), rules: Vec::new() };
        let longest_sorted_run = |count: usize| {
            let ops: Vec<Op> = (0..count).map(set).collect();
            let text = render(&ops, Family::V4);
            let chains: Vec<&str> = text.lines().filter(|line| line.starts_with(':')).collect();
            assert_eq!(chains.len(), count);
            chains.chunk_by(|previous, next| previous < next).map(<[_]>::len).max()
        };
        assert_eq!(longest_sorted_run(MANY_CHAINS), Some(MANY_CHAINS));
        assert!(longest_sorted_run(6_000) < Some(100));
    }
}
