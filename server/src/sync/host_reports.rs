//! Proposes the latest host report of one node stream until the replicated state contains it.
//!
//! Only the latest report is kept, and it is compared with the state instead of being proposed once. That covers failed
//! proposals, leader changes, a machine version that rises later, and a client that overwrites the Node's status.

use crate::machine::hosts;
use crate::machine::version::HOST_NETWORKS_VERSION;
use crate::pki::Identity;
use crate::sync::session::Sessions;
use fairlead_proto::internal::v1::{ReportHost, command};
use fairlead_proto::model::host;
use fairlead_proto::v1::HostReport;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

/// Number of reports that one stream may commit before the rate limit delays it.
const MAX_BURST_REPORTS: u32 = 10;
/// Interval at which the rate limit allows one more report.
const REFILL_INTERVAL: Duration = Duration::from_secs(5);
/// Pause before a failed proposal is retried, and between checks of the machine version.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Interval at which a stored report is compared with the state again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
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
            tokio::spawn(proposer.run(self.latest.subscribe()));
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
        let mut limit = RateLimit::new(Instant::now());
        while latest.has_changed().is_ok() {
            let report = latest.borrow_and_update().clone().unwrap_or_default();
            let (supported, stored) = {
                let state = &self.shared.consensus.local_snapshot().state;
                (state.machine_version() >= HOST_NETWORKS_VERSION, hosts::is_stored(state, &self.node, &report))
            };
            if stored {
                let _ = timeout(RECHECK_INTERVAL, latest.changed()).await;
                continue;
            }
            if !supported {
                sleep(RETRY_DELAY).await;
                continue;
            }
            let command = ReportHost { node: self.node.clone(), stream: self.stream.clone(), report: Some(report) };
            let identity = Identity::Node(self.node.clone());
            // Boxed, because every idle node has this task.
            let outcome =
                Box::pin(self.shared.writer.propose_for(&identity, None, command::Kind::ReportHost(command))).await;
            match outcome.map(|outcome| outcome.rejection) {
                Ok(None) => sleep_until(limit.spend(Instant::now())).await,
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

/// A token bucket, represented by the time at which it is full again.
struct RateLimit {
    full_at: Instant,
}

impl RateLimit {
    fn new(now: Instant) -> Self {
        Self { full_at: now }
    }

    /// Spends a token and returns when the next one is available.
    fn spend(&mut self, now: Instant) -> Instant {
        self.full_at = self.full_at.max(now) + REFILL_INTERVAL;
        now + (self.full_at - now).saturating_sub(REFILL_INTERVAL * (MAX_BURST_REPORTS - 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limit_allows_burst_then_spaces_reports() {
        let mut now = Instant::now();
        let mut limit = RateLimit::new(now);
        for _ in 0..2 {
            let mut pauses = Vec::new();
            for _ in 0..12 {
                let next = limit.spend(now);
                pauses.push((next - now).as_secs());
                now = next;
            }
            assert_eq!(pauses, [0, 0, 0, 0, 0, 0, 0, 0, 0, 5, 5, 5]);
            now += Duration::from_secs(3_600);
        }
    }
}
