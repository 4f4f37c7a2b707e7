//! The node-local DNS address: an address on `lo`, and rules that translate its port 53 to the listener's port.
//!
//! `rules` plans the rules and `install` writes them. `monitor` restores them, with the help of `probe`. They are
//! separate from the data plane's rules, so that they work before the first sync and without an agent.

mod install;
mod monitor;
mod probe;
mod rules;

pub use install::Backend;
pub(super) use install::{remove_address, remove_rules};
#[cfg(test)]
pub(crate) use rules::table;

use crate::host::conditions::Reporter;
use crate::kernel::KernelError;
use crate::kernel::keeper::Inventory;
use crate::kernel::linux::{in_namespace, spawn_in_namespace};
use crate::runtime::last_error::LastError;
use install::Installer;
use monitor::Monitor;
use std::path::PathBuf;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Interval between two checks of the address and its rules.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Installs, maintains and removes the node-local DNS address of one network namespace.
#[derive(Clone, Debug)]
pub struct DnsAddress {
    namespace: Option<PathBuf>,
    /// `None` in dry-run mode.
    backend: Option<Backend>,
    inventory: Inventory,
}

impl DnsAddress {
    /// Creates a handle for `namespace`, or for the process's own if `None`. The agent's resolved mode converts to a
    /// `backend`. Dry-run mode has none, and then no method changes anything.
    #[must_use]
    pub fn new(namespace: Option<PathBuf>, backend: impl Into<Option<Backend>>) -> Self {
        Self { namespace, backend: backend.into(), inventory: Inventory::default() }
    }

    /// Makes [`Self::maintain`] enter the rules in `inventory`.
    pub(crate) fn with_inventory(self, inventory: Inventory) -> Self {
        Self { inventory, ..self }
    }

    /// Adds the address and its rules, and then removes the rules of other modes. Blocks. Idempotent, and several
    /// processes may call it at the same time.
    ///
    /// # Errors
    /// The address or the rules cannot be added. Rules of another mode that cannot be removed are only logged.
    pub fn install(&self) -> Result<(), KernelError> {
        if self.install_rules()? {
            in_namespace(self.namespace.as_deref(), install::delete_stale_flows)?;
        }
        Ok(())
    }

    /// Like [`Self::install`], but leaves the slow search for stale flows to [`Self::maintain`]. Returns whether the
    /// rules may have changed.
    pub(crate) fn install_rules(&self) -> Result<bool, KernelError> {
        let Some(backend) = self.backend else { return Ok(false) };
        in_namespace(self.namespace.as_deref(), || -> Result<bool, KernelError> {
            let has_changed = Installer::new(&self.inventory, backend).install()?;
            if let Err(error) = install::remove_rules_except(backend) {
                tracing::warn!(%error, "cannot remove the node-local DNS rules of a previous mode");
            }
            Ok(has_changed)
        })?
    }

    /// Removes the address, and its rules in every mode. Blocks.
    ///
    /// # Errors
    /// The first removal that fails.
    pub fn remove(&self) -> Result<(), KernelError> {
        if self.backend.is_none() {
            return Ok(());
        }
        in_namespace(self.namespace.as_deref(), || {
            remove_rules()?;
            remove_address()
        })?
    }

    /// Restores the address and its rules whenever they are missing, and publishes the condition
    /// `NodeLocalDNSAvailable`. Runs until cancelled, and leaves everything in place.
    pub async fn maintain(self, reporter: Option<Reporter>, cancel: CancellationToken) {
        let Some(backend) = self.backend else { return cancel.cancelled().await };
        // A reporter without receivers still logs each change.
        let reporter = reporter.unwrap_or_default();
        let mut monitor: Option<Monitor> = None;
        let mut last_error = LastError::default();
        while !cancel.is_cancelled() {
            let previous = monitor.take();
            let inventory = self.inventory.clone();
            let check = move || {
                let mut monitor = previous.unwrap_or_else(|| Monitor::new(&inventory, backend));
                (monitor.check(), monitor)
            };
            // Not cancelled, so that no repair outlives this task.
            let checked = spawn_in_namespace(self.namespace.clone(), check).await;
            if let Some(error) = last_error.update(&checked) {
                tracing::warn!(error, "cannot check the node-local DNS address; retrying");
            }
            if let Ok((condition, current)) = checked {
                reporter.set_conditions(vec![condition]);
                monitor = Some(current);
            }
            cancel.run_until_cancelled(crate::runtime::timer::sleep_to_beat(CHECK_INTERVAL)).await;
        }
    }
}
