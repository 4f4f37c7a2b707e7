//! An in-memory model of IPVS that executes operations one at a time and rejects those that the kernel would reject.
//! Pure.
//!
//! Invariant: after every operation, rules refer only to existing sets and chains, and every virtual server is listed
//! in one of Fairlead's sets.

use crate::kernel::{Kernel, KernelError};
use crate::plan::Family;
use crate::plan::ipvs::chain::{self, Table};
use crate::plan::ipvs::{IpvsPlane, IpvsState, Op, Set};
use fairlead_proto::lock::MutexExt as _;
use std::sync::Mutex;

/// Executes a batch in order, one operation at a time.
///
/// # Errors
/// Fails at the first operation that the kernel would reject. Earlier operations stay applied.
pub fn execute(objects: &mut IpvsState, ops: &[Op]) -> Result<(), KernelError> {
    let mut rank = 0;
    for op in ops {
        if op.execution_order() < rank {
            return Err(rejection(op, "out of order"));
        }
        rank = op.execution_order();
        check(objects, op)?;
        objects.replay(op);
    }
    Ok(())
}

fn rejection(op: &Op, reason: &str) -> KernelError {
    KernelError::Refused(format!("{reason}: {op}"))
}

fn check(objects: &IpvsState, op: &Op) -> Result<(), KernelError> {
    let tables = |family: &Family| objects.families.get(family);
    let has_set = |family: &Family, set: &Set| tables(family).is_some_and(|tables| tables.sets.contains_key(set));
    let has_chain = |family: &Family, table: &Table, name: &str| {
        tables(family).is_some_and(|tables| tables.chains.contains_key(&(*table, name.to_owned())))
    };
    let reason = match op {
        Op::Create { family, set } if has_set(family, set) => "set already exists",
        Op::Put { set, element, .. } | Op::Remove { set, element } if !has_set(&element.family(), set) => "no such set",
        Op::Destroy { name } if is_set_referenced(objects, name) => "set is referenced by a rule",
        Op::Chain { family, lines, .. }
            if lines.iter().flat_map(|line| referenced_sets(line)).any(|(_, set)| !has_set(family, &set)) =>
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
        Op::Add { at: virtual_server, .. }
            if objects.servers.contains_key(virtual_server) || objects.foreign.contains(virtual_server) =>
        {
            "virtual server already exists"
        }
        // The sets record ownership. After a crash, an unlisted virtual server would look like another program's.
        Op::Add { at: virtual_server, .. } if !objects.owns(virtual_server) => {
            "virtual server is not listed in any set"
        }
        Op::Delete { at: virtual_server } if !objects.owns(virtual_server) => {
            "virtual server is no longer listed in any set"
        }
        Op::Edit { at: virtual_server, .. } | Op::Delete { at: virtual_server }
            if !objects.servers.contains_key(virtual_server) =>
        {
            "no such virtual server"
        }
        Op::Real { at: virtual_server, address, is_new, .. }
            if objects
                .servers
                .get(virtual_server)
                .is_none_or(|server| server.reals.contains_key(address) == *is_new) =>
        {
            "no such virtual server, or the real server to add exists, or the one to update does not"
        }
        Op::Unreal { at: virtual_server, address }
            if objects.servers.get(virtual_server).is_none_or(|server| !server.reals.contains_key(address)) =>
        {
            "no such real server"
        }
        Op::Route { .. } if !objects.device => "no such device",
        Op::Unroute { net, .. } if !objects.routes.contains_key(net) => "no such route",
        _ => return Ok(()),
    };
    Err(rejection(op, reason))
}

/// Returns the sets that a rule refers to.
fn referenced_sets(line: &str) -> Vec<(Family, Set)> {
    line.split(' ').filter_map(Set::from_name).collect()
}

fn is_set_referenced(objects: &IpvsState, name: &str) -> bool {
    let lines = objects.families.values().flat_map(|tables| tables.chains.values().flatten());
    lines.flat_map(|line| line.split(' ')).any(|word| word == name)
}

fn is_jumped_to(objects: &IpvsState, op: &Op) -> bool {
    let Op::DropChain { family, table, name } = op else {
        return false;
    };
    let jumps = objects.families.get(family).into_iter().flat_map(|tables| &tables.jumps);
    jumps.filter(|((jump_table, _), _)| jump_table == table).any(|(_, lines)| lines.contains(&chain::render_jump(name)))
}

/// A [`Kernel`] backed by the in-memory IPVS model.
#[derive(Debug, Default)]
pub struct IpvsModel {
    objects: Mutex<IpvsState>,
}

impl IpvsModel {
    /// Modifies the state directly, to simulate a change by another program.
    pub fn tamper(&self, change: impl FnOnce(&mut IpvsState)) {
        change(&mut self.objects.locked());
    }
}

impl Kernel<IpvsPlane> for IpvsModel {
    fn mode(&self) -> &'static str {
        "model"
    }

    fn observe(&self) -> Result<IpvsState, KernelError> {
        Ok(self.objects.locked().clone())
    }

    fn execute(&self, ops: &[Op]) -> Result<(), KernelError> {
        execute(&mut self.objects.locked(), ops)
    }
}
