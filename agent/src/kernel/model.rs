//! An in-memory model of iptables that executes operations as the kernel does and rejects those that it would reject.
//!
//! Invariant: after every batch, every jump targets an existing chain. A batch that would violate this changes nothing.

use crate::kernel::{Kernel, KernelError};
use crate::plan::flows::FlowSelector;
use crate::plan::iptables::observed::ObservedRule;
use crate::plan::iptables::{FamilyTable, IptablesPlane, Observed, Op};
use fairlead_proto::lock::MutexExt as _;
use std::collections::BTreeMap;
use std::sync::Mutex;

/// In-memory iptables tables.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tables {
    /// All chains, including built-in ones.
    pub observed: Observed,
    /// The flows whose conntrack entries were to be deleted, oldest first.
    pub forgotten: Vec<FlowSelector>,
}

impl Tables {
    /// Executes a batch atomically.
    ///
    /// # Errors
    /// Returns [`KernelError::Refused`] if the kernel would reject the batch.
    pub fn execute(&mut self, ops: &[Op]) -> Result<(), KernelError> {
        let mut next = self.clone();
        let is_drop = |op: &&Op| matches!(op, Op::Drop { .. });
        for op in ops.iter().filter(|op| !is_drop(op)) {
            next.apply_op(op)?;
        }
        for op in ops.iter().filter(is_drop) {
            next.apply_op(op)?;
        }
        next.check_references()?;
        *self = next;
        Ok(())
    }

    fn apply_op(&mut self, op: &Op) -> Result<(), KernelError> {
        match op {
            Op::Set { space, chain, rules } => {
                let lines = rules.iter().cloned().map(ObservedRule::from).collect();
                self.chains(*space).insert(chain.clone(), lines);
            }
            Op::Insert { space, chain, rule } => {
                let line = ObservedRule::from(rule.clone());
                self.chain(*space, chain)?.insert(0, line);
            }
            Op::Delete { space, chain, line } => {
                let lines = self.chain(*space, chain)?;
                let index = lines
                    .iter()
                    .position(|existing| existing.is_same_rule(line))
                    .ok_or_else(|| rejection(format!("no such rule in {chain}: {}", line.text)))?;
                lines.remove(index);
            }
            Op::Drop { space, chain } => {
                self.chains(*space).remove(chain).ok_or_else(|| rejection(format!("no chain {chain} to remove")))?;
            }
            Op::Forget(flows) => self.forgotten.push(flows.clone()),
        }
        Ok(())
    }

    fn chains(&mut self, space: FamilyTable) -> &mut BTreeMap<String, Vec<ObservedRule>> {
        self.observed.chains.entry(space).or_default()
    }

    fn chain(&mut self, space: FamilyTable, chain: &str) -> Result<&mut Vec<ObservedRule>, KernelError> {
        let chains = self.chains(space);
        if Observed::is_built_in(chain) {
            return Ok(chains.entry(chain.to_owned()).or_default());
        }
        chains.get_mut(chain).ok_or_else(|| rejection(format!("no chain {chain} in {space}")))
    }

    fn check_references(&self) -> Result<(), KernelError> {
        for (space, chains) in &self.observed.chains {
            for (chain, lines) in chains {
                for target in lines.iter().filter_map(ObservedRule::jumps_to).filter(|target| target.contains('-')) {
                    if !chains.contains_key(target) {
                        return Err(rejection(format!("{chain} in {space} jumps to {target}, which does not exist")));
                    }
                }
            }
        }
        Ok(())
    }
}

fn rejection(reason: String) -> KernelError {
    KernelError::Refused(reason)
}

/// A [`Kernel`] backed by in-memory [`Tables`].
#[derive(Debug, Default)]
pub struct Model {
    tables: Mutex<Tables>,
}

impl Model {
    /// Returns a copy of the tables.
    #[must_use]
    pub fn tables(&self) -> Tables {
        self.tables.locked().clone()
    }

    /// Modifies the tables directly, to simulate a change by another program.
    pub fn tamper(&self, change: impl FnOnce(&mut Tables)) {
        change(&mut self.tables.locked());
    }
}

impl Kernel<IptablesPlane> for Model {
    fn mode(&self) -> &'static str {
        "model"
    }

    fn observe(&self) -> Result<Observed, KernelError> {
        Ok(self.tables.locked().observed.clone())
    }

    fn execute(&self, ops: &[Op]) -> Result<(), KernelError> {
        self.tables.locked().execute(ops)
    }
}
