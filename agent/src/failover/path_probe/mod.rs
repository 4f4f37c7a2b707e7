//! Path probes: tests Services with real TCP handshakes, so that a fault is found whatever its cause.
//!
//! A *path* is one address and port of a Service through the rules of one node. A *probe* is one half-open handshake.
//! Routine probes are *dry*: the probed node answers them, so they reach no endpoint (`kind`).
//!
//! | Step | Modules |
//! |---|---|
//! | List a Service's paths | `target`, with `obstacle` for those that cannot be probed; `catalog` indexes the Services |
//! | Choose the next | `lanes` and `rotation` for this node and its peers; `takeover` and `successor` for standby |
//! | Send probes | `handshake`, through a `channel`; `segment` encodes them |
//! | Reach a LoadBalancer address | `neighbor` finds its host, and `wire` carries the frames |
//! | Answer dry probes | The shared table, or else `answer_keeper`; `answering` knows how other nodes do |
//! | Confirm a failure | `dry`; for real probes, `prober` adds controls that go to the endpoints, and `verdict` compares |
//! | Test for real when clients fail | `escalation` |
//! | Follow it | `failing`, from which `publisher` makes reports and the node's `condition` |
//! | Test the nodes that connections are spread to | `spreading` |
//! | Test on demand | `query`, for the paths of a `selection`, their `endpoints`, and packets of `full_size` |
//!
//! `monitor` is the loop that drives them all, and the place to start reading.
//!
//! Invariants:
//! - No handshake is completed, so no backend's application sees a probe.
//! - A SYN goes to an endpoint only for a query, or after a sign of failure.
//! - The rate of probes has a fixed limit, whatever the number of nodes and Services.
//! - A probe that could not be sent, or not on time, is no evidence.

mod answer_keeper;
mod answering;
mod catalog;
mod channel;
mod condition;
mod dry;
mod endpoints;
mod escalation;
mod failing;
#[cfg(test)]
mod fixtures;
mod full_size;
mod handshake;
mod kind;
mod lanes;
mod monitor;
mod neighbor;
mod obstacle;
mod prober;
mod publisher;
mod query;
mod rotation;
mod segment;
mod selection;
mod shared_test;
mod spreading;
mod successor;
mod takeover;
mod target;
mod verdict;
mod wire;

use crate::cluster::server_link::ServerLink;
use crate::cluster::view::shared::SharedView;
use crate::host::conditions::Reporter;
use crate::kernel::keeper::Inventory;
use crate::kernel::linux::EventLoop;
use crate::load_balancer::announce::watched::AddressChannels;
use crate::load_balancer::spread::paths::SpreadChannels;
use crate::plan::NodeFacts;
use crate::services::outlier::ClientFailures;
use crate::services::reconcile::status::Progress;
use crate::services::shared_table::SharedTable;
use fairlead_proto::tasks::Tasks;
use fairlead_proto::v1::{PathAnswer, PathQuery, PathReport};
pub(crate) use prober::register_metrics;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

/// Capacity of the queue behind [`Paths`].
const REQUEST_CAPACITY: usize = 64;

/// What the path probes need from the rest of the agent.
pub(crate) struct Context {
    /// The node's facts at startup.
    pub(crate) facts: NodeFacts,
    /// Network namespace of the rules, or `None` for the process's own.
    pub(crate) namespace: Option<PathBuf>,
    pub(crate) state_dir: PathBuf,
    pub(crate) shared: Arc<SharedView>,
    /// Says which revision of the view the kernel has.
    pub(crate) progress: watch::Receiver<Progress>,
    /// Carries reports about other nodes.
    pub(crate) link: ServerLink,
    /// Takes this node's condition.
    pub(crate) reporter: Reporter,
    pub(crate) addresses: AddressChannels,
    pub(crate) spreading: SpreadChannels,
    /// The Services whose real clients fail on this node.
    pub(crate) client_failures: watch::Receiver<ClientFailures>,
    /// Where the rules that answer dry probes are entered.
    pub(crate) inventory: Inventory,
    pub(crate) shared_table: SharedTable,
    /// If `false`, this node sends no probes. It still answers other nodes' probes, and takes their reports.
    pub(crate) is_enabled: bool,
}

enum Request {
    /// A query, and where its answer goes.
    Query(PathQuery, oneshot::Sender<PathAnswer>),
    /// Another node's report about this one.
    Report(PathReport),
}

/// The sync stream's handle to the path probes.
#[derive(Clone)]
pub(crate) struct Paths(mpsc::Sender<Request>);

impl Paths {
    /// Tests paths now, within 3 s. Returns `None` if the probes have stopped or are overloaded.
    pub(crate) async fn test(&self, query: PathQuery) -> Option<PathAnswer> {
        let (reply, answer) = oneshot::channel();
        // Both errors mean only what `None` tells the caller.
        self.0.try_send(Request::Query(query, reply)).ok()?;
        answer.await.ok()
    }

    /// Takes another node's report about this one. It may be dropped, because its sender repeats it.
    pub(crate) fn report(&self, report: PathReport) {
        let _ = self.0.try_send(Request::Report(report));
    }
}

/// Starts the probes. They have their own thread, because they are timed and belong in the rules' network namespace.
pub(crate) fn start(context: Context, tasks: &mut Tasks, cancel: &CancellationToken) -> Paths {
    let (sender, requests) = mpsc::channel(REQUEST_CAPACITY);
    let event_loop = EventLoop::new("path", context.namespace.as_deref());
    let cancel = cancel.clone();
    let task = async move || {
        let interfaces = context.addresses.interfaces.clone();
        let answer = answer_keeper::maintain(context.shared_table.clone(), interfaces, context.inventory.clone());
        cancel.run_until_cancelled(futures::future::join(answer, monitor::run(context, requests))).await;
    };
    tasks.spawn("path", event_loop.run(task));
    Paths(sender)
}
