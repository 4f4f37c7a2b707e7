//! What the features have in common when they are started.

use crate::cluster::view::shared::SharedView;
use crate::config::{Config, Mode, RunOptions};
use crate::host::Host;
use crate::kernel::keeper::Inventory;
use crate::plan::NodeFacts;
use crate::services::reconcile::status::Progress;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The agent's settings, and the state that its tasks share.
pub(super) struct Context {
    pub config: Config,
    pub options: RunOptions,
    /// The data plane in use, which is never [`Mode::Auto`].
    pub mode: Mode,
    pub facts: NodeFacts,
    /// The network namespace to program, if it is not this process's.
    pub namespace: Option<PathBuf>,
    pub shared: Arc<SharedView>,
    /// How far the data plane's rules have followed the view.
    pub progress: watch::Receiver<Progress>,
    /// Each feature lists its own tables and chains here, so that diagnostics can compare them with the kernel.
    pub inventory: Inventory,
    pub host: Host,
    pub cancel: CancellationToken,
}

impl Context {
    /// Returns whether the agent must leave the kernel alone.
    pub fn is_dry_run(&self) -> bool {
        self.mode == Mode::DryRun
    }
}
