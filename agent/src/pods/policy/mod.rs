//! Enforces NetworkPolicies with nftables, in every data plane. docs/design/policy.md has the reasons.
//!
//! 1. The `observer` turns the host's workloads into `local_pods`. The node reports them, and gets those of the other
//!    nodes and the policies in its view.
//! 2. The `compiler` turns all of these into sets and chains. `render` adds them to the `fixed_chains`, and the
//!    `enforcer` keeps the result in the kernel.
//! 3. The `guard` holds a new container back until its rules exist, and `denials` records what the rules deny.
//!
//! Invariants:
//! - A connection is judged on the first node that it passes, for both its client and its destination.
//! - Every SYN and every datagram of a client is judged, even if conntrack knows its flow.
//! - A pod's own node accepts that judgement only with the evidence of `stamps`. `lost_stamps` reports its absence.
//! - A host's port is filtered only if that host's own agent has registered it for a pod.
//! - Without a policy there is no rule.

mod bound_ports;
mod commands;
mod compiler;
mod denials;
mod describe;
mod enforcer;
mod fixed_chains;
mod guard;
mod local_pods;
mod lost_stamps;
mod observer;
mod render;
mod saved;
mod stamps;
mod task;
mod users;

pub use commands::HostPolicy;
pub(crate) use enforcer::sample_tables;
#[cfg(test)]
pub(crate) use fixed_chains::all_tables;

use crate::cluster::view::shared::SharedView;
use crate::host::conditions::Reporter;
use crate::kernel::keeper::Inventory;
use crate::kernel::linux::EventLoop;
use crate::kernel::network::Network;
use crate::plan::NodeFacts;
use crate::pods::workload::discovered::Discovered;
use crate::services::reconcile::status::Progress;
use fairlead_proto::tasks::Tasks;
use fairlead_proto::v1::{DenialQuery, DenialReport};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

/// Capacity of the queue of queries. Further callers wait.
const QUERY_CAPACITY: usize = 8;
/// The agent goes on starting after this long, even if the saved rules are not installed yet.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// What enforcement needs from the rest of the agent.
#[derive(Clone)]
pub(crate) struct Context {
    /// The facts at startup.
    pub facts: NodeFacts,
    /// The progress of the data plane.
    pub progress: watch::Receiver<Progress>,
    pub is_ipvs: bool,
    /// Whether systemd's units are a source of workloads.
    pub reads_units: bool,
    /// Network namespace of the rules, or `None` for the process's own.
    pub namespace: Option<PathBuf>,
    pub state_dir: PathBuf,
    pub shared: Arc<SharedView>,
    pub discovered: watch::Receiver<Option<Arc<Discovered>>>,
    pub network: watch::Receiver<Network>,
    pub reporter: Reporter,
    pub inventory: Inventory,
}

/// The version of the view's policy items that was last programmed, or attempted.
#[derive(Clone, PartialEq, Eq)]
struct Programmed {
    digest: Vec<u8>,
    error: Option<String>,
}

type Query = (DenialQuery, oneshot::Sender<DenialReport>);

/// The sync stream's handle to enforcement.
#[derive(Clone)]
pub(crate) struct PolicyHandle {
    shared: Arc<SharedView>,
    programmed: watch::Receiver<Option<Programmed>>,
    queries: mpsc::Sender<Query>,
}

impl PolicyHandle {
    /// Waits until the result of [`Self::combine`] may differ. Cancel safe.
    pub(crate) async fn changed(&mut self) {
        if self.programmed.changed().await.is_err() {
            std::future::pending().await
        }
    }

    /// Adds the outcome of the policy rules to the data plane's. Returns `None` while they are behind the view.
    pub(crate) fn combine(&self, mut progress: Progress) -> Option<Progress> {
        let (revision, digest) = self.shared.with_view(|view| (view.revision, view.policy.digest()));
        let programmed = self.programmed.borrow().clone().filter(|programmed| programmed.digest == digest)?;
        if let Some(error) = programmed.error {
            progress.failed.get_or_insert((revision, format!("NetworkPolicies: {error}")));
        }
        Some(progress)
    }

    /// Answers a server's query. Returns `None` if the agent is stopping.
    pub(crate) async fn denials(&self, query: DenialQuery) -> Option<DenialReport> {
        let (reply, response) = oneshot::channel();
        self.queries.send((query, reply)).await.ok()?;
        response.await.ok()
    }
}

/// Starts enforcement on a thread of its own, because `nft` blocks.
///
/// It waits for the saved rules, so that the node's first report has the pods that the other nodes already know.
pub(crate) async fn start(context: Context, tasks: &mut Tasks, cancel: &CancellationToken) -> PolicyHandle {
    let (programmed_tx, mut programmed) = watch::channel(None);
    let (queries, queries_rx) = mpsc::channel(QUERY_CAPACITY);
    let shared = context.shared.clone();
    let event_loop = EventLoop::new("policy", context.namespace.as_deref());
    let cancel = cancel.clone();
    let work = async move || {
        cancel.run_until_cancelled(task::Task::new(context, programmed_tx, queries_rx).run()).await;
    };
    tasks.spawn("policy", event_loop.run(work));
    if shared.with_view(|view| !view.policy.is_empty()) {
        let _ = tokio::time::timeout(START_TIMEOUT, programmed.wait_for(Option::is_some)).await;
    }
    PolicyHandle { shared, programmed, queries }
}
