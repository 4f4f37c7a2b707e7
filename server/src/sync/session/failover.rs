//! The messages of a node's stream that serve failover: suspicions, path reports, ejections, view confirmations and leaving.
//!
//! None of them makes the stream wait, so heartbeats and host checks are still served while there is no leader.

use super::{Session, Sessions, encode_message};
use crate::failover_timers::server_stream::{HANDOVER_TIMEOUT, SUSPICION_INTERVAL};
use crate::machine::version::FAILOVER_VERSION;
use crate::runtime::time::{now_ms, rfc3339};
use crate::sync::rate_limit::RateLimit;
use crate::sync::suspicions::QueuedSuspicion;
use crate::sync::{expiry, paths};
use fairlead_proto::internal::v1::{ExpireNode, NodeOutage};
use fairlead_proto::model::path;
use fairlead_proto::v1::{EjectionReport, HostSuspicion, Leave, PathReport, ViewConfirmed, server_message};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Number of suspicions that one stream may send before the rate limit drops them.
const MAX_BURST_SUSPICIONS: u32 = 32;
/// Number of path reports that one stream may send before the rate limit drops them.
const MAX_BURST_PATH_REPORTS: u32 = 32;
/// Interval at which the rate limit allows one more path report.
const PATH_REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of view confirmations in progress on one stream. Further requests get no response.
const MAX_CONFIRMATIONS: usize = 16;

/// One stream's requests that are still in progress.
pub(super) struct FailoverRequests {
    /// The UID of the stream's `NodeUp` command.
    pub(super) stream: String,
    suspicion_limit: RateLimit,
    path_report_limit: RateLimit,
    running: FuturesUnordered<BoxFuture<'static, Completion>>,
    /// The IDs of view confirmations, each with the revision that the node's view must reach.
    confirmations: Vec<(u64, u64)>,
    /// The deltas that were sent include every change up to this revision.
    pub(super) view_revision: u64,
    /// Cancelled when the agent announces that it leaves.
    pub(super) leaving: CancellationToken,
}

enum Completion {
    /// The linearizable read for a view confirmation has ended. `revision` is `None` if it failed.
    Read {
        id: u64,
        revision: Option<u64>,
    },
    Handover,
}

impl FailoverRequests {
    pub(super) fn new(stream: String) -> Self {
        Self {
            stream,
            suspicion_limit: RateLimit::new(Instant::now(), MAX_BURST_SUSPICIONS, SUSPICION_INTERVAL),
            path_report_limit: RateLimit::new(Instant::now(), MAX_BURST_PATH_REPORTS, PATH_REPORT_INTERVAL),
            running: FuturesUnordered::new(),
            confirmations: Vec::new(),
            view_revision: 0,
            leaving: CancellationToken::new(),
        }
    }

    /// Waits until a request has made progress. Returns the reason if the stream is to be closed. Cancel safe.
    pub(super) async fn advance(&mut self) -> Option<String> {
        match self.running.next().await {
            None => std::future::pending().await,
            Some(Completion::Handover) => Some("the node has left".to_owned()),
            Some(Completion::Read { id, revision }) => {
                self.confirmations.extend(revision.map(|revision| (id, revision)));
                None
            }
        }
    }
}

impl Session {
    pub(super) fn forward_suspicion(&mut self, suspicion: HostSuspicion) {
        let (now, snapshot) = (Instant::now(), self.shared.consensus.local_snapshot());
        if snapshot.state.machine_version() >= FAILOVER_VERSION
            && snapshot.state.lease(&suspicion.node).is_some()
            && self.failover.suspicion_limit.try_spend(now)
        {
            let entry = QueuedSuspicion { reporter: self.node.clone(), suspicion, arrived: now };
            self.shared.suspicions.outgoing.push(entry);
        }
    }

    /// Starts passing a report to the node that it is about. The rate limit and the delivery's timeout bound the tasks.
    pub(super) fn forward_path_report(&mut self, report: &PathReport) {
        if !self.failover.path_report_limit.try_spend(Instant::now()) {
            return;
        }
        let report = path::normalize_report(report, &self.node);
        if paths::is_deliverable(&self.shared.consensus.local_snapshot().state, &report) {
            tokio::spawn(paths::deliver(self.shared.clone(), report));
        }
    }

    pub(super) fn record_ejections(&self, report: &EjectionReport) {
        let state = &self.shared.consensus.local_snapshot().state;
        let time = rfc3339(now_ms());
        self.shared.drifts.record_ejections(&self.node, report, |key| state.has(key), state.revision(), &time);
    }

    pub(super) fn start_view_confirmation(&mut self, id: u64) {
        if self.failover.running.len() + self.failover.confirmations.len() >= MAX_CONFIRMATIONS {
            return;
        }
        let consensus = self.shared.consensus.clone();
        let read = async move {
            Completion::Read { id, revision: consensus.read().await.ok().map(|snapshot| snapshot.state.revision()) }
        };
        self.failover.running.push(read.boxed());
    }

    /// Responds to the view confirmations whose changes have been sent.
    pub(super) fn send_view_confirmations(&mut self) {
        let (outbound, view_revision) = (&self.outbound, self.failover.view_revision);
        self.failover.confirmations.retain(|&(id, revision)| {
            let message = || encode_message(server_message::Kind::ViewConfirmed(ViewConfirmed { id }));
            revision > view_revision || outbound.try_send(message()).is_none()
        });
    }

    /// Starts the handover. The stream stays open until it ends, so that the agent learns who has taken over.
    pub(super) fn start_leaving(&mut self, leave: Leave) {
        if self.failover.leaving.is_cancelled() {
            return;
        }
        self.failover.leaving.cancel();
        let outage = if leave.host_shutdown { NodeOutage::Shutdown } else { NodeOutage::AgentSilent };
        // A task, so that the expiry is committed even if the agent does not wait for it.
        let task =
            tokio::spawn(hand_over(self.shared.clone(), self.node.clone(), self.failover.stream.clone(), outage));
        self.failover.running.push(timeout(HANDOVER_TIMEOUT, task).map(|_| Completion::Handover).boxed());
    }
}

/// Expires a leaving node's lease and waits until the other nodes have programmed the result. Returns `None` if the
/// node is left to its grace period.
async fn hand_over(shared: Arc<Sessions>, node: String, stream: String, outage: NodeOutage) -> Option<()> {
    let observed_lease = {
        let state = &shared.consensus.local_snapshot().state;
        let lease = state.lease(&node)?;
        let is_replaced = !lease.stream.is_empty() && lease.stream != stream;
        (shared.accepts_leave && state.machine_version() >= FAILOVER_VERSION && !is_replaced).then_some(lease.epoch)?
    };
    if outage == NodeOutage::Shutdown {
        tracing::info!(node, "node's host is shutting down; draining its endpoints and moving its addresses");
    } else {
        tracing::info!(node, "node's agent is stopping; moving its addresses and keeping its endpoints");
    }
    let command = ExpireNode { node, observed_lease, outage: outage.into(), ..ExpireNode::default() };
    let revision = expiry::commit(&shared.writer, command).await?;
    let programmed = shared.wait_programmed.get()?(revision);
    timeout(HANDOVER_TIMEOUT, programmed).await.ok()
}
