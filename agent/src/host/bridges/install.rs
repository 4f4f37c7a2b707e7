//! Writes, checks and removes the rules for bridges, in the calling thread's network namespace.

use crate::host::bridges::TABLE;
use crate::host::bridges::detour::{self, Detour};
use crate::host::bridges::select::Bridge;
use crate::host::firewall::programs;
use crate::host::inet_table::{Table, TableKeeper};
use crate::host::netlink_error;
use crate::kernel::KernelError;
use crate::kernel::linux::{RouteSocket, routing_rules, run};
use crate::plan::Family;
use crate::plan::ipvs::DEVICE;
use std::collections::BTreeMap;
use std::io;

/// The rules that are wanted, and what is known to be in the kernel.
#[derive(Default)]
pub struct Installer {
    table: Option<Table>,
    keeper: TableKeeper,
    detours: BTreeMap<Family, Detour>,
    /// The rules of each family, and how iptables printed them after they were written.
    installed_detours: BTreeMap<Family, (Detour, Vec<String>)>,
    /// Whether detours that are not wanted, such as those of an earlier run, are known to be gone.
    is_tidy: bool,
}

impl Installer {
    /// Sets the nftables table that [`Self::sync`] installs.
    pub fn want_table(&mut self, table: Option<Table>) {
        self.table = table;
    }

    /// Sets the bridges for which [`Self::sync`] installs the rules of IPVS mode.
    pub fn want_detours(&mut self, bridges: &[Bridge], is_loaded: bool) {
        let plan = |family| Some((family, detour::plan(family, bridges, is_loaded)?));
        let detours: BTreeMap<_, _> = Family::ALL.into_iter().filter_map(plan).collect();
        self.is_tidy &= detours == self.detours;
        self.detours = detours;
    }

    /// Installs what is missing, and removes what is not wanted.
    pub fn sync(&mut self) -> Result<(), KernelError> {
        self.keeper.sync(TABLE, self.table.as_ref())?;
        if self.is_tidy && self.detours.is_empty() {
            return Ok(());
        }
        self.sync_chains()?;
        self.sync_routes().map_err(|source| netlink_error("routing replies on a bridge", source))?;
        if !self.is_tidy {
            self.remove_unwanted_chains()?;
            self.is_tidy = true;
        }
        Ok(())
    }

    fn sync_chains(&mut self) -> Result<(), KernelError> {
        for (family, wanted) in &self.detours {
            let program = if *family == Family::V4 { "iptables" } else { "ip6tables" };
            let lines = own_lines(program)?;
            if self.installed_detours.get(family).is_none_or(|(rules, printed)| rules != wanted || *printed != lines) {
                restore(program, &detour::restore_input(&lines, Some(wanted)))?;
                self.installed_detours.insert(*family, (wanted.clone(), own_lines(program)?));
            }
        }
        Ok(())
    }

    fn sync_routes(&self) -> io::Result<()> {
        let (mut socket, mut rules) = (RouteSocket::open()?, Vec::new());
        for family in Family::ALL {
            if self.detours.get(&family).is_some_and(Detour::needs_route) {
                socket.add_default_route(family, detour::ROUTING_TABLE, DEVICE)?;
                rules.push(detour::routing_rule(family));
            } else {
                socket.delete_default_route(family, detour::ROUTING_TABLE)?;
            }
        }
        routing_rules::sync(&routing_rules::list()?, detour::MARK_BYTE, &rules)
    }

    fn remove_unwanted_chains(&self) -> Result<(), KernelError> {
        for table in programs::tables("mangle")?.into_iter().filter(|table| !self.detours.contains_key(&table.family)) {
            // A table that iptables cannot list has none of our chains.
            let lines = own_lines(&table.program()).unwrap_or_default();
            if !lines.is_empty() {
                restore(&table.program(), &detour::restore_input(&lines, None))?;
            }
        }
        Ok(())
    }
}

/// Removes the rules of every mode.
pub fn remove_all() -> Result<(), KernelError> {
    Installer::default().sync()
}

fn own_lines(program: &str) -> Result<Vec<String>, KernelError> {
    Ok(detour::own_lines(&run(None, program, &["-w", "5", "-t", "mangle", "-S"], "")?))
}

fn restore(program: &str, input: &str) -> Result<(), KernelError> {
    run(None, &format!("{program}-restore"), &["--noflush", "-w", "5"], input).map(drop)
}
