//! The dry-run data plane. It keeps rules in memory, where users can inspect them, and needs no privileges.

use crate::kernel::model::Tables;
use crate::kernel::{Kernel, KernelError};
use crate::plan::iptables::{IptablesPlane, Observed, Op};
use fairlead_proto::lock::MutexExt as _;
use std::sync::Mutex;

/// A [`Kernel`] that applies iptables operations to in-memory tables and does not change the host.
#[derive(Debug, Default)]
pub struct DryRun {
    tables: Mutex<Tables>,
}

impl Kernel<IptablesPlane> for DryRun {
    fn mode(&self) -> &'static str {
        "dry-run"
    }

    fn observe(&self) -> Result<Observed, KernelError> {
        Ok(self.tables.locked().observed.clone())
    }

    fn execute(&self, ops: &[Op]) -> Result<(), KernelError> {
        let mut tables = self.tables.locked();
        tables.execute(ops)?;
        tables.forgotten.clear();
        Ok(())
    }
}
