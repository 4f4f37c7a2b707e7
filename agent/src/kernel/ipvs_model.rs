//! An in-memory model of IPVS that executes operations one at a time and rejects those that the kernel would reject.
//! Pure.
//!
//! Invariant: after every operation, rules refer only to existing sets and chains, and every virtual server is listed
//! in one of Fairlead's sets.

use crate::kernel::{Kernel, KernelError};
use crate::plan::Family;
use crate::plan::ipvs::chain::{self, Table};
use crate::plan::ipvs::{IpvsPlane, Objects, Op, Set};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Executes a batch in order, one operation at a time.
///
/// # Errors
/// Fails at the first operation that the kernel would reject. Earlier operations stay applied.
pub fn execute(objects: &mut Objects, ops: &[Op]) -> Result<(), KernelError> {
    let mut rank = 0;
    for op in ops {
        if op.rank() < rank {
            return Err(refused(op, "out of order"));
        }
        rank = op.rank();
        check(objects, op)?;
        objects.replay(op);
    }
    Ok(())
}

fn refused(op: &Op, why: &str) -> KernelError {
    KernelError::Refused(format!("{why}: {op}"))
}

fn check(objects: &Objects, op: &Op) -> Result<(), KernelError> {
    let tables = |family: &Family| objects.families.get(family);
    let has_set = |family: &Family, set: &Set| tables(family).is_some_and(|tables| tables.sets.contains_key(set));
    let has_chain = |family: &Family, table: &Table, name: &str| {
        tables(family).is_some_and(|tables| tables.chains.contains_key(&(*table, name.to_owned())))
    };
    let why = match op {
        Op::Create { family, set } if has_set(family, set) => "set already exists",
        Op::Put { set, element, .. } | Op::Remove { set, element } if !has_set(&element.family(), set) => "no such set",
        Op::Destroy { name } if is_looked_into(objects, name) => "set is referenced by a rule",
        Op::Chain { family, lines, .. }
            if lines.iter().flat_map(|line| sets_of(line)).any(|(_, set)| !has_set(family, &set)) =>
        {
            "referenced set does not exist"
        }
        Op::Jump { family, table, line, .. } if !has_chain(family, table, line.trim_start_matches("-j ")) => {
            "jump target does not exist"
        }
        Op::DropChain { family, table, name } if !has_chain(family, table, name) || is_jumped_to(objects, op) => {
            "chain does not exist or is the target of a jump"
        }
        Op::Unjump { family, table, chain, line } => {
            let lines = tables(family).and_then(|tables| tables.jumps.get(&(*table, chain.clone())));
            if lines.is_some_and(|lines| lines.contains(line)) {
                return Ok(());
            }
            "no such rule"
        }
        Op::Add { at, .. } if objects.servers.contains_key(at) || objects.foreign.contains(at) => {
            "virtual server already exists"
        }
        // The sets record ownership. After a crash, an unlisted virtual server would look like another program's.
        Op::Add { at, .. } if !objects.owns(at) => "virtual server is not listed in any set",
        Op::Delete { at } if !objects.owns(at) => "virtual server is no longer listed in any set",
        Op::Edit { at, .. } | Op::Delete { at } if !objects.servers.contains_key(at) => "no such virtual server",
        Op::Real { at, address, is_new, .. }
            if objects.servers.get(at).is_none_or(|server| server.reals.contains_key(address) == *is_new) =>
        {
            "no such virtual server, or the real server to add exists, or the one to update does not"
        }
        Op::Unreal { at, address }
            if objects.servers.get(at).is_none_or(|server| !server.reals.contains_key(address)) =>
        {
            "no such real server"
        }
        Op::Route { .. } if !objects.device => "no such device",
        Op::Unroute { net, .. } if !objects.routes.contains_key(net) => "no such route",
        _ => return Ok(()),
    };
    Err(refused(op, why))
}

/// Returns the sets that a rule refers to.
fn sets_of(line: &str) -> Vec<(Family, Set)> {
    line.split(' ').filter_map(Set::named).collect()
}

fn is_looked_into(objects: &Objects, name: &str) -> bool {
    let lines = objects.families.values().flat_map(|tables| tables.chains.values().flatten());
    lines.flat_map(|line| line.split(' ')).any(|word| word == name)
}

fn is_jumped_to(objects: &Objects, op: &Op) -> bool {
    let Op::DropChain { family, table, name } = op else {
        return false;
    };
    let jumps = objects.families.get(family).into_iter().flat_map(|tables| &tables.jumps);
    jumps.filter(|((of, _), _)| of == table).any(|(_, lines)| lines.contains(&chain::jump(name)))
}

/// A [`Kernel`] backed by the in-memory IPVS model.
#[derive(Debug, Default)]
pub struct IpvsModel {
    objects: Mutex<Objects>,
}

impl IpvsModel {
    /// Modifies the state directly, to simulate a change by another program.
    pub fn tamper(&self, change: impl FnOnce(&mut Objects)) {
        change(&mut self.lock());
    }

    fn lock(&self) -> MutexGuard<'_, Objects> {
        self.objects.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Kernel<IpvsPlane> for IpvsModel {
    fn mode(&self) -> &'static str {
        "model"
    }

    fn observe(&self) -> Result<Objects, KernelError> {
        Ok(self.lock().clone())
    }

    fn execute(&self, ops: &[Op]) -> Result<(), KernelError> {
        execute(&mut self.lock(), ops)
    }
}
