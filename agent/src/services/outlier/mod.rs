//! Local outlier ejection: stops choosing an endpoint that fails on this node, without waiting for the servers.
//!
//! 1. The kernel records the endpoints that leave a SYN unanswered (`handshakes`, `signal`, `readings`). Where it cannot,
//!    conntrack shows them (`survey`, `active`). Either way the result is `traffic`.
//! 2. The agent connects to a suspect itself (`confirmation`), and to other endpoints until one accepts (`search`).
//!    `prober` runs both, and `detector` remembers which endpoints are failing.
//! 3. The reconciler leaves those out of the rules, as [`crate::plan::ejection`] selects. [`Ejections`] is the state
//!    that it shares with this module.
//! 4. Once the rules have changed, connections that still wait for the endpoint are released (`rescue`).
//!
//! Invariants:
//! - An ejection is desired state. Only the reconciler changes the data plane's rules.
//! - Ejections are kept in memory only. A restarted agent serves every endpoint of its view again.
//! - The number of probes per second has a fixed limit, and the `budget` of each endpoint follows its clients.
//! - No probe completes a handshake.

mod active;
mod attempts;
mod budget;
mod client_failures;
mod confirmation;
mod detector;
mod ejections;
mod handshakes;
mod index;
mod probe;
mod prober;
mod rate;
mod readings;
mod rescue;
mod search;
mod signal;
#[cfg(test)]
mod simulation;
mod state;
mod survey;
mod task;
mod traffic;

pub(crate) use client_failures::ClientFailures;
pub use ejections::Ejections;

use crate::cluster::server_link::ServerLink;
use crate::cluster::view::shared::SharedView;
use crate::kernel::KernelError;
use crate::kernel::keeper;
use crate::kernel::linux::{EventLoop, in_namespace};
use crate::plan::host::OUTLIER_TABLE;
use crate::services::shared_table::SharedTable;
use fairlead_proto::tasks::Tasks;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::outlier::*;

/// What outlier detection needs from the rest of the agent.
pub struct Context {
    /// Name of the data plane mode.
    pub mode: &'static str,
    /// Network namespace of the rules, or `None` for the process's own.
    pub namespace: Option<PathBuf>,
    /// The node's view.
    pub shared: Arc<SharedView>,
    /// Carries reports and suspicions to the servers.
    pub link: ServerLink,
    /// The state that is shared with the reconciler.
    pub ejections: Ejections,
}

/// Starts outlier detection. It has its own thread, because its sockets belong in the rules' network namespace and its
/// probes are timed. It also keeps `shared_table` installed for the other features.
pub(crate) fn start_with(context: Context, shared_table: SharedTable, tasks: &mut Tasks, cancel: &CancellationToken) {
    let cancel = cancel.clone();
    let event_loop = EventLoop::new("outlier", context.namespace.as_deref());
    tasks.spawn("outlier", event_loop.run(async move || task::run(context, shared_table, cancel).await));
}

/// Removes what outlier detection installed in the kernel. Blocks.
///
/// # Errors
/// Returns [`KernelError`] if its tables cannot be listed or removed.
pub fn clean(namespace: Option<&Path>) -> Result<(), KernelError> {
    in_namespace(namespace, || keeper::remove_tables(OUTLIER_TABLE))?
}
