//! Keeps the iptables form of `handoff_rules`, for hosts whose nftables cannot copy packets. Acts in the calling
//! thread's network namespace, and blocks.

use crate::announce::handoff_rules::{Handoffs, iptables_update};
use crate::host::iptables_tables;
use crate::kernel::KernelError;
use crate::kernel::linux::run;
use crate::plan::Family;

/// The chains of both families.
#[derive(Default)]
pub struct HandoffChains {
    /// The rules that were last written, in the order of [`Family::ALL`], or `None` if that is unknown.
    written: Option<[Vec<String>; 2]>,
}

impl HandoffChains {
    /// Writes, repairs or removes the chains. Runs no program while there are none.
    pub fn sync(&mut self, wanted: [Option<Handoffs>; 2]) -> Result<(), KernelError> {
        let wanted = wanted.map(|handoffs| handoffs.as_ref().map(Handoffs::iptables_rules).unwrap_or_default());
        // An error leaves the state unknown.
        let written = self.written.take();
        if written.is_none() && wanted.iter().any(Vec::is_empty) {
            remove_all()?;
        }
        for ((family, rules), old) in Family::ALL.into_iter().zip(&wanted).zip(written.unwrap_or_default()) {
            if !rules.is_empty() || !old.is_empty() {
                let program = if family == Family::V4 { "iptables" } else { "ip6tables" };
                update(program, &list(program)?, rules, *rules != old)?;
            }
        }
        self.written = Some(wanted);
        Ok(())
    }

    /// Returns whether there is a chain that a firewall reload could remove.
    pub fn is_in_use(&self) -> bool {
        self.written.iter().flatten().any(|rules| !rules.is_empty())
    }
}

/// Removes the chain from both families and both variants of iptables.
pub fn remove_all() -> Result<(), KernelError> {
    for program in iptables_tables("mangle")?.into_iter().map(|table| table.program()) {
        // A table that iptables cannot list has no chain of ours.
        if let Ok(listed) = list(&program) {
            update(&program, &listed, &[], true)?;
        }
    }
    Ok(())
}

fn list(program: &str) -> Result<String, KernelError> {
    run(None, program, &["-w", "5", "-t", "mangle", "-S"], "")
}

fn update(program: &str, listed: &str, rules: &[String], has_changed: bool) -> Result<(), KernelError> {
    let Some(input) = iptables_update(listed, rules, has_changed) else { return Ok(()) };
    run(None, &format!("{program}-restore"), &["--noflush", "-w", "5"], &input).map(drop)
}
