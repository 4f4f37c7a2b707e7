//! The state that all node streams of one server share.

use crate::raft::Consensus;
use crate::raft::proposer::Proposer;
use crate::sync::cache_updater::LatestCache;
use crate::sync::catch_up::CatchUpLimiter;
use crate::sync::delta_cache::DeltaCache;
use crate::sync::drift::DriftLog;
use crate::sync::node_claims::NodeClaims;
use crate::sync::node_progress::ProgressTable;
use crate::sync::stream_registry::StreamRegistry;
use crate::sync::suspicions::Suspicions;
use futures::future::BoxFuture;
use std::sync::{Arc, OnceLock};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

/// Waits until every live node has programmed a revision. The caller sets the timeout.
type WaitProgrammed = Box<dyn Fn(u64) -> BoxFuture<'static, ()> + Send + Sync>;

/// State shared by all sessions on this server.
pub struct Sessions {
    /// The handle to Raft and the replicated state.
    pub consensus: Consensus,
    /// Proposes commands.
    pub writer: Proposer,
    /// The status of the nodes connected to this server.
    pub board: Arc<ProgressTable>,
    /// The drift repairs and ejections that those nodes reported.
    pub drifts: DriftLog,
    /// This server's name.
    pub server: String,
    /// The cluster domain, which is passed on to agents.
    pub cluster_domain: String,
    cache_rx: watch::Receiver<LatestCache>,
    /// Computes full views, and the deltas of nodes that are far behind.
    pub(super) catch_ups: CatchUpLimiter,
    /// Notified when a stream needs the delta cache, to wake the task that maintains it.
    pub wanted: Arc<Notify>,
    /// Ends every session when cancelled.
    pub cancel: CancellationToken,
    /// Notified when this server has no quorum, which ends every session.
    pub lost: Arc<Notify>,
    /// The registered streams of the connected nodes.
    pub links: StreamRegistry,
    /// Keeps a second agent from taking over a node.
    pub(crate) claims: Arc<NodeClaims>,
    /// Notified when the members' addresses change.
    pub(crate) members_changed: watch::Sender<()>,
    /// Agents' suspicions of dead hosts, on their way to the leader's failure detector.
    pub(crate) suspicions: Suspicions,
    /// Whether a node that announces its departure is taken out of service at once, instead of when its lease runs out.
    pub(crate) accepts_leave: bool,
    /// Set once the progress of the whole cluster can be queried.
    pub(crate) wait_programmed: OnceLock<WaitProgrammed>,
}

impl Sessions {
    /// Creates the shared state. The caller must then set `server` and `cluster_domain`.
    #[must_use]
    pub fn new(
        consensus: Consensus,
        writer: Proposer,
        cache_rx: watch::Receiver<LatestCache>,
        cancel: CancellationToken,
    ) -> Self {
        Self {
            lost: consensus.cut_off().clone(),
            consensus,
            writer,
            board: Arc::default(),
            drifts: DriftLog::default(),
            server: String::new(),
            cluster_domain: String::new(),
            cache_rx,
            catch_ups: CatchUpLimiter::default(),
            wanted: Arc::default(),
            cancel,
            links: StreamRegistry::default(),
            claims: Arc::default(),
            members_changed: watch::Sender::new(()),
            suspicions: Suspicions::default(),
            accepts_leave: false,
            wait_programmed: OnceLock::new(),
        }
    }

    /// Waits for a delta cache at the current revision or later, and returns it with a receiver for updates. Returns
    /// `None` if the server is shutting down.
    pub(super) async fn subscribe_to_cache(&self) -> Option<(Arc<DeltaCache>, watch::Receiver<LatestCache>)> {
        let current_revision = self.consensus.local_snapshot().state.revision();
        let mut cache_rx = self.cache_rx.clone();
        self.wanted.notify_one();
        let is_current = |latest: &LatestCache| {
            latest.as_ref().is_some_and(|cache| cache.snapshot.state.revision() >= current_revision)
        };
        let latest = cache_rx.wait_for(is_current).await.ok()?.clone()?;
        Some((latest, cache_rx))
    }
}
