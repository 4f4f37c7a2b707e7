//! Counts the new connections to Services, for `fairlead top` and for Prometheus.
//!
//! 1. The kernel counts attempts, answers, refusals and retries in nftables sets (`rules`), whatever the data plane is. Those
//!    rules are part of the shared table, and [`CounterTables`] connects the two modules.
//! 2. The `task` reads the sets, and `tally` turns two readings into the connections and failures between them.
//! 3. `services` finds the Service of each and keeps the totals, which `prometheus` renders.
//! 4. `history` keeps the last minute for the servers' queries, and `callers` names the clients in it.
//!
//! Invariants:
//! - No rule changes a packet or a verdict, even if its set is full.
//! - A total never decreases while the agent runs, whatever happens to the kernel's table.
//! - No metric names a client, because the metrics port has no authentication.

mod callers;
pub(crate) mod denied;
mod history;
mod prometheus;
mod rules;
mod services;
mod tables;
mod tally;
mod task;

pub(crate) use rules::{Scope, counting_rules, not_clients};
pub(crate) use tables::{CounterTables, Installation};
pub(crate) use task::Context;

use crate::kernel::linux::EventLoop;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::tasks::Tasks;
use fairlead_proto::v1::{TrafficQuery, TrafficReport, UncountedNode};
use std::sync::{Arc, Mutex};
use task::Request;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

/// Capacity of the queue of requests. Further callers wait.
const REQUEST_CAPACITY: usize = 8;

/// Reads the connection counters of a running agent. Clones read the same agent.
#[derive(Clone, Debug, Default)]
pub struct TrafficHandle {
    /// `None` until the agent has started, and in dry-run mode.
    requests: Arc<Mutex<Option<mpsc::Sender<Request>>>>,
}

impl TrafficHandle {
    /// Returns the metrics of the Services' connections in Prometheus' text format. Empty while no agent counts them.
    pub async fn render_metrics(&self) -> String {
        self.ask(Request::Metrics).await.unwrap_or_default()
    }

    /// Answers a server's query.
    pub(crate) async fn report(&self, query: TrafficQuery) -> TrafficReport {
        let report = self.ask(|reply| Request::Report(query, reply)).await;
        report.unwrap_or_else(|| {
            let reason = "the agent is in dry-run mode".to_owned();
            let uncounted_nodes = vec![UncountedNode { reason, ..UncountedNode::default() }];
            TrafficReport { uncounted_nodes, ..TrafficReport::default() }
        })
    }

    async fn ask<T>(&self, request: impl FnOnce(oneshot::Sender<T>) -> Request) -> Option<T> {
        let requests = self.requests.locked().clone()?;
        let (reply, response) = oneshot::channel();
        requests.send(request(reply)).await.ok()?;
        response.await.ok()
    }
}

/// Starts the task behind `handle`. It has its own thread, because reading large sets blocks.
pub(crate) fn start(
    context: Context,
    handle: &TrafficHandle,
    tasks: &mut Tasks,
    cancel: &CancellationToken,
) -> CounterTables {
    let (sender, requests) = mpsc::channel(REQUEST_CAPACITY);
    *handle.requests.locked() = Some(sender);
    let tables = CounterTables::default();
    let event_loop = EventLoop::new("traffic", context.namespace.as_deref());
    let (task_tables, cancel) = (tables.clone(), cancel.clone());
    let work = async move || {
        cancel.run_until_cancelled(task::run(context, task_tables, requests)).await;
    };
    tasks.spawn("traffic", event_loop.run(work));
    tables
}
