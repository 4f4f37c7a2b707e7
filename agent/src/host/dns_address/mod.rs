//! The node-local DNS address: an address on `lo`, and rules that translate its port 53 to the listener's port.
//!
//! `rules` plans the rules and `install` writes them. `monitor` restores them, with the help of `probe`. They are
//! separate from the data plane's rules, so that they work before the first sync and without an agent.

mod install;
mod monitor;
mod probe;
mod rules;

pub use install::Backend;
pub(super) use install::remove_all;

use crate::host::conditions::Reporter;
use crate::kernel::KernelError;
use crate::kernel::linux::in_namespace;
use fairlead_proto::simulation::spawn_blocking;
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
}

impl DnsAddress {
    /// Creates a handle for `namespace`, or for the process's own if `None`. The agent's resolved mode converts to a
    /// `backend`. Dry-run mode has none, and then no method changes anything.
    #[must_use]
    pub fn new(namespace: Option<PathBuf>, backend: impl Into<Option<Backend>>) -> Self {
        Self { namespace, backend: backend.into() }
    }

    /// Adds the address and its rules, and then removes the rules of other modes. Blocks. Idempotent, and several
    /// processes may call it at the same time.
    ///
    /// # Errors
    /// The address or the rules cannot be added. Rules of another mode that cannot be removed are only logged.
    pub fn install(&self) -> Result<(), KernelError> {
        let Some(backend) = self.backend else { return Ok(()) };
        in_namespace(self.namespace.as_deref(), || -> Result<(), KernelError> {
            install::add(backend)?;
            if let Err(error) = install::remove_rules(Some(backend)) {
                tracing::warn!(%error, "cannot remove the node-local DNS rules of a previous mode");
            }
            Ok(())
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
        in_namespace(self.namespace.as_deref(), remove_all)?
    }

    /// Restores the address and its rules whenever they are missing, and publishes the condition
    /// `NodeLocalDNSAvailable`. Runs until cancelled, and leaves everything in place.
    pub async fn maintain(self, reporter: Option<Reporter>, cancel: CancellationToken) {
        let Some(backend) = self.backend else { return cancel.cancelled().await };
        // A reporter without receivers still logs each change.
        let reporter = reporter.unwrap_or_default();
        let mut monitor: Option<Monitor> = None;
        while !cancel.is_cancelled() {
            let (namespace, previous) = (self.namespace.clone(), monitor.take());
            let check = move || {
                let mut monitor = previous.unwrap_or_else(|| Monitor::new(backend));
                (monitor.check(), monitor)
            };
            // Not cancelled, so that no repair outlives this task.
            let checked = spawn_blocking(move || in_namespace(namespace.as_deref(), check)).await;
            if let Ok(Ok((condition, current))) = checked {
                reporter.set_conditions(vec![condition]);
                monitor = Some(current);
            }
            cancel.run_until_cancelled(tokio::time::sleep(CHECK_INTERVAL)).await;
        }
    }
}
