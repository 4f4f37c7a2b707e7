//! Splits a change to iptables into batches, for a host on which one transaction cannot hold it. Pure.
//!
//! Invariant: each batch is valid after those before it. A chain is complete before a new rule jumps to it, and is
//! emptied only after the rules that led to it are gone.

use crate::plan::iptables::rule::{Rule, Target};
use crate::plan::iptables::{FamilyTable, Op, Table};
use std::collections::BTreeMap;

/// The rules of the chains that a change writes.
type WrittenChains<'a> = BTreeMap<(FamilyTable, &'a str), &'a [Rule]>;

/// The steps of a change, in order. As in one transaction, reject rules are added before `nat` changes and removed after.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    /// Holds the chain's [`height`].
    WriteFilterChain(usize),
    InsertFilterRule,
    WriteNatChain(usize),
    EditNatChain,
    DeleteFilterRule,
    EmptyChain,
    DeleteChain,
}

/// Returns batches of at most `limit` chains and rules, which together have the effect of `ops`.
pub(super) fn split(ops: &[Op], limit: usize) -> Vec<Vec<Op>> {
    if ops.iter().map(size).sum::<usize>() <= limit {
        return vec![ops.to_vec()];
    }
    let mut batches = Vec::new();
    let mut batch = Vec::new();
    let mut batch_size = 0;
    for op in in_safe_order(ops).into_iter().flat_map(|op| split_long_chain(op, limit)) {
        if batch_size + size(&op) > limit {
            batches.push(std::mem::take(&mut batch));
            batch_size = 0;
        }
        batch_size += size(&op);
        batch.push(op);
    }
    batches.push(batch);
    batches
}

fn size(op: &Op) -> usize {
    match op {
        Op::Set { rules, .. } => 1 + rules.len(),
        Op::Insert { .. } | Op::Delete { .. } | Op::Drop { .. } => 1,
        Op::Forget(_) => 0,
    }
}

fn in_safe_order(ops: &[Op]) -> Vec<Op> {
    let mut written = WrittenChains::new();
    for op in ops {
        if let Op::Set { space, chain, rules } = op {
            written.insert((*space, chain), rules);
        }
    }
    let mut steps = Vec::new();
    for op in ops {
        let is_filter = op.space().is_some_and(|space| space.table == Table::Filter);
        let step = match op {
            Op::Set { space, chain, .. } if is_filter => Step::WriteFilterChain(height(&written, *space, chain)),
            Op::Set { space, chain, .. } => Step::WriteNatChain(height(&written, *space, chain)),
            Op::Insert { .. } if is_filter => Step::InsertFilterRule,
            Op::Delete { .. } if is_filter => Step::DeleteFilterRule,
            Op::Insert { .. } | Op::Delete { .. } => Step::EditNatChain,
            Op::Drop { space, chain } => {
                // The chains to delete may jump to each other.
                steps.push((Step::EmptyChain, Op::Set { space: *space, chain: chain.clone(), rules: Vec::new() }));
                Step::DeleteChain
            }
            Op::Forget(_) => continue,
        };
        steps.push((step, op.clone()));
    }
    // The sort is stable, so the edits of one chain keep their order.
    steps.sort_by(|(left, _), (right, _)| left.cmp(right));
    steps.into_iter().map(|(_, op)| op).collect()
}

/// Returns the number of written chains on the longest path of jumps that starts at `chain`.
fn height(written: &WrittenChains<'_>, space: FamilyTable, chain: &str) -> usize {
    let Some(rules) = written.get(&(space, chain)) else { return 0 };
    let below = rules.iter().map(|rule| match &rule.target {
        Target::Jump(target) => height(written, space, target),
        _ => 0,
    });
    1 + below.max().unwrap_or(0)
}

/// Writes a chain that exceeds `limit` from its end. The last rules of a Service's chain already pick an endpoint for
/// every packet.
fn split_long_chain(op: Op, limit: usize) -> Vec<Op> {
    let Op::Set { space, chain, mut rules } = op else { return vec![op] };
    let fitting = rules.len().min(limit.saturating_sub(1));
    let last_rules = rules.split_off(rules.len() - fitting);
    let mut ops = vec![Op::Set { space, chain: chain.clone(), rules: last_rules }];
    ops.extend(rules.into_iter().rev().map(|rule| Op::Insert { space, chain: chain.clone(), rule }));
    ops
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::model::Tables;
    use crate::plan::Family;

    const NAT: FamilyTable = FamilyTable { family: Family::V4, table: Table::Nat };

    fn chain(name: &str, targets: &[String]) -> Op {
        let jump = |target: &String| Rule { target: Target::Jump(target.clone()), ..Rule::default() };
        Op::Set { space: NAT, chain: name.to_owned(), rules: targets.iter().map(jump).collect() }
    }

    #[test]
    fn batches_are_valid_and_have_the_effect_of_one_transaction() {
        let endpoints: Vec<String> = (0..20).map(|index| format!("SEP-{index}")).collect();
        let service = "SVC-WEB".to_owned();
        // Both changes name their chains in the order that would fail.
        let mut creation = vec![chain("ALL-SERVICES", std::slice::from_ref(&service)), chain(&service, &endpoints)];
        creation.extend(endpoints.iter().map(|name| chain(name, &[])));
        let dropped = endpoints.iter().chain([&service]);
        let mut removal: Vec<Op> = dropped.map(|name| Op::Drop { space: NAT, chain: name.clone() }).collect();
        removal.push(chain("ALL-SERVICES", &[]));

        for limit in 1..50 {
            let mut expected = Tables::default();
            let mut actual = Tables::default();
            for change in [&creation, &removal] {
                expected.execute(change).unwrap();
                for batch in split(change, limit) {
                    assert!(batch.iter().map(size).sum::<usize>() <= limit);
                    actual.execute(&batch).unwrap();
                }
                assert_eq!(actual, expected, "with a limit of {limit}");
            }
        }
    }
}
