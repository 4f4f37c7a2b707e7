//! Proposes the latest host report of one node stream until the replicated state contains it.
//!
//! Only the latest report is kept, and it is compared with the state instead of being proposed once. That covers failed
//! proposals, leader changes, a machine version that rises later, and a client that overwrites the Node's status.

use crate::machine::hosts;
use crate::machine::version::{HOST_NETWORKS_VERSION, withhold_newer_fields};
use crate::pki::Identity;
use crate::sync::rate_limit::RateLimit;
use crate::sync::session::Sessions;
use fairlead_proto::internal::v1::{ReportHost, command};
use fairlead_proto::model::host;
use fairlead_proto::tasks::log_panic;
use fairlead_proto::v1::HostReport;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// Number of reports that one stream may commit before the rate limit delays it.
const MAX_BURST_REPORTS: u32 = 10;
/// Interval at which the rate limit allows one more report.
const REFILL_INTERVAL: Duration = Duration::from_secs(5);
/// The same for reports that change the node's part in failover. They have a limit of their own, because a lost link
/// moves LoadBalancer addresses.
const FAILOVER_REFILL_INTERVAL: Duration = Duration::from_secs(1);
/// The same for reports that change the node's workloads. Other nodes cannot reach a new, isolated pod before that.
const POLICY_REFILL_INTERVAL: Duration = Duration::from_millis(100);
/// The same for reports that change the workloads that do not run, so that their crashes use up no other limit.
const WORKLOAD_REFILL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the latest report is examined again while the rate limit delays it.
const RATE_LIMIT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Pause before a failed proposal is retried, and between checks of the machine version.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Interval at which a stored report is compared with the state again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The first such interval while another node still has one of its addresses, as during a failover by keepalived. It grows
/// with the time that this has lasted.
const MIN_RECHECK_INTERVAL: Duration = Duration::from_millis(50);
const RECHECK_GROWTH_DIVISOR: u32 = 10;
/// A stored report is removed if a new stream sends none for this long: the agent was downgraded or runs in dry-run mode.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(30);

/// The host reports of one stream. Dropping it stops their proposals.
pub(super) struct HostReports {
    latest: watch::Sender<Option<HostReport>>,
    /// The proposer task, which is not spawned until it has work.
    unstarted: Option<ReportProposer>,
    /// Cancelled when a report is rejected. The agent must then open a new stream.
    pub(super) rejected: CancellationToken,
}

impl HostReports {
    /// Creates the report handler for `node`. `stream` is the UID of the stream's `NodeUp` command.
    pub(super) fn new(shared: Arc<Sessions>, node: String, stream: String) -> Self {
        let has_report =
            shared.consensus.local_snapshot().state.node(&node).is_some_and(|node| !node.host_report.is_empty());
        let rejected = CancellationToken::new();
        let unstarted = Some(ReportProposer { shared, node, stream, rejected: rejected.clone() });
        let mut reports = Self { latest: watch::Sender::new(None), unstarted, rejected };
        if has_report {
            reports.start();
        }
        reports
    }

    /// Replaces the latest report. Never waits, so heartbeats are still read while there is no leader.
    pub(super) fn submit(&mut self, report: &HostReport) {
        self.latest.send_replace(Some(host::normalize(report)));
        self.start();
    }

    fn start(&mut self) {
        if let Some(proposer) = self.unstarted.take() {
            tokio::spawn(log_panic("host reports", proposer.run(self.latest.subscribe())));
        }
    }
}

struct ReportProposer {
    shared: Arc<Sessions>,
    node: String,
    stream: String,
    rejected: CancellationToken,
}

impl ReportProposer {
    async fn run(self, mut latest: watch::Receiver<Option<HostReport>>) {
        let _ = timeout(FIRST_REPORT_TIMEOUT, latest.wait_for(Option::is_some)).await;
        let mut general_limit = RateLimit::new(Instant::now(), MAX_BURST_REPORTS, REFILL_INTERVAL);
        let mut failover_limit = RateLimit::new(Instant::now(), MAX_BURST_REPORTS, FAILOVER_REFILL_INTERVAL);
        let mut policy_limit = RateLimit::new(Instant::now(), MAX_BURST_REPORTS, POLICY_REFILL_INTERVAL);
        let mut workload_limit = RateLimit::new(Instant::now(), MAX_BURST_REPORTS, WORKLOAD_REFILL_INTERVAL);
        let mut reported_at = Instant::now();
        while latest.has_changed().is_ok() {
            let mut report = latest.borrow_and_update().clone().unwrap_or_default();
            let (version, is_withheld, stored, previous) = {
                let state = &self.shared.consensus.local_snapshot().state;
                let version = state.machine_version();
                let is_withheld = withhold_newer_fields(&mut report, version);
                let stored = hosts::is_stored(state, &self.node, &report);
                (version, is_withheld, stored, state.node(&self.node).map(host::stored_report).unwrap_or_default())
            };
            if stored {
                let mut pause = if is_withheld { RETRY_DELAY } else { RECHECK_INTERVAL };
                if previous.addresses != report.addresses {
                    pause = (reported_at.elapsed() / RECHECK_GROWTH_DIVISOR).clamp(MIN_RECHECK_INTERVAL, pause);
                }
                if timeout(pause, latest.changed()).await.is_ok() {
                    reported_at = Instant::now();
                }
                continue;
            }
            if version < HOST_NETWORKS_VERSION {
                sleep(RETRY_DELAY).await;
                continue;
            }
            let limit = if previous.policy != report.policy {
                &mut policy_limit
            } else if previous.failover != report.failover {
                &mut failover_limit
            } else if previous.inactive_workloads != report.inactive_workloads {
                &mut workload_limit
            } else {
                &mut general_limit
            };
            let delay = limit.delay(Instant::now());
            if !delay.is_zero() {
                // A newer report, or a higher machine version, may bring a change that the other limit allows.
                sleep(delay.min(RATE_LIMIT_POLL_INTERVAL)).await;
                continue;
            }
            let command = ReportHost { node: self.node.clone(), stream: self.stream.clone(), report: Some(report) };
            let identity = Identity::Node(self.node.clone());
            // Boxed, because every idle node has this task.
            let outcome =
                Box::pin(self.shared.writer.propose_for(&identity, None, command::Kind::ReportHost(command))).await;
            match outcome.map(|outcome| outcome.rejection) {
                Ok(None) => limit.spend(Instant::now()),
                Ok(Some(rejection)) => {
                    tracing::info!(node = self.node, rejection = rejection.message, "host report rejected");
                    self.rejected.cancel();
                    return;
                }
                Err(error) => {
                    tracing::warn!(node = self.node, %error, "host report not committed; retrying");
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }
}
