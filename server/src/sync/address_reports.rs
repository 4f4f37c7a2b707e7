//! Proposes what one node reports about its LoadBalancer addresses.
//!
//! The agent repeats a report until its view reflects it, so nothing is retried here, and a report that would not change
//! the local state is dropped.

use crate::failover_timers::server_stream::ADDRESS_REPORT_LIFETIME;
use crate::machine::address_reports::is_news;
use crate::pki::Identity;
use crate::sync::rate_limit::RateLimit;
use crate::sync::session::Sessions;
use fairlead_proto::internal::v1::{ReportAddresses, command};
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::model::pool::MAX_REPORTED_ADDRESSES;
use fairlead_proto::tasks::log_panic;
use fairlead_proto::v1::{AddressObservation, AddressReport};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Number of proposals that one stream may make before the rate limit delays it.
const MAX_BURST_PROPOSALS: u32 = 20;
/// Interval at which the rate limit allows one more proposal.
const PROPOSAL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of addresses that wait for a proposal.
const MAX_PENDING: usize = 4 * MAX_REPORTED_ADDRESSES;
/// Length of an Ethernet address as text.
const MAC_LENGTH: usize = 17;

/// The address reports of one stream. Dropping it stops their proposals.
pub(super) struct AddressReports {
    pending: Arc<Pending>,
    wake: mpsc::Sender<()>,
    /// The proposer task, which is not spawned until it has work.
    unstarted: Option<ReportProposer>,
}

impl AddressReports {
    /// Creates the report handler for `node`. `stream` is the UID of the stream's `NodeUp` command.
    pub(super) fn new(shared: Arc<Sessions>, node: String, stream: String) -> Self {
        let (pending, (wake, woken)) = (Arc::<Pending>::default(), mpsc::channel(1));
        let unstarted = Some(ReportProposer { shared, node, stream, pending: pending.clone(), woken });
        Self { pending, wake, unstarted }
    }

    /// Queues reports. Never waits, so heartbeats are still read while there is no leader.
    pub(super) fn submit(&mut self, reports: Vec<AddressReport>) {
        self.pending.insert(reports, Instant::now());
        let _ = self.wake.try_send(());
        if let Some(proposer) = self.unstarted.take() {
            tokio::spawn(log_panic("address reports", proposer.run()));
        }
    }
}

/// The latest report of each address, with the time of its arrival.
#[derive(Default)]
struct Pending(Mutex<BTreeMap<IpAddr, (AddressReport, Instant)>>);

impl Pending {
    fn insert(&self, reports: Vec<AddressReport>, now: Instant) {
        let mut pending = self.0.locked();
        for report in reports.into_iter().take(MAX_REPORTED_ADDRESSES) {
            let Ok(address) = report.ip.parse::<IpAddr>() else { continue };
            let is_valid = report.mac.len() <= MAC_LENGTH && report.observation() != AddressObservation::Unspecified;
            if is_valid && (pending.len() < MAX_PENDING || pending.contains_key(&address)) {
                pending.insert(address, (report, now));
            }
        }
    }

    /// Removes and returns the reports that are recent.
    fn take(&self, now: Instant) -> Vec<AddressReport> {
        let pending = std::mem::take(&mut *self.0.locked()).into_values();
        pending
            .filter(|(_, arrived)| now.saturating_duration_since(*arrived) < ADDRESS_REPORT_LIFETIME)
            .map(|(report, _)| report)
            .collect()
    }
}

struct ReportProposer {
    shared: Arc<Sessions>,
    node: String,
    stream: String,
    pending: Arc<Pending>,
    woken: mpsc::Receiver<()>,
}

impl ReportProposer {
    async fn run(mut self) {
        let mut limit = RateLimit::new(Instant::now(), MAX_BURST_PROPOSALS, PROPOSAL_INTERVAL);
        while self.woken.recv().await.is_some() {
            let mut reports = self.pending.take(Instant::now());
            let snapshot = self.shared.consensus.local_snapshot();
            reports.retain(|report| is_news(&snapshot.state, &self.node, report));
            drop(snapshot);
            // Examining reports counts too.
            limit.spend(Instant::now());
            for (index, batch) in reports.chunks(MAX_REPORTED_ADDRESSES).enumerate() {
                if index > 0 {
                    limit.spend(Instant::now());
                }
                match self.propose(batch.to_vec()).await {
                    Proposal::Committed => {}
                    Proposal::Failed => break,
                    Proposal::Rejected => return,
                }
            }
            let delay = limit.delay(Instant::now());
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
        }
    }

    async fn propose(&self, addresses: Vec<AddressReport>) -> Proposal {
        let command = ReportAddresses { node: self.node.clone(), stream: self.stream.clone(), addresses };
        let identity = Identity::Node(self.node.clone());
        let proposal = self.shared.writer.propose_for(&identity, None, command::Kind::ReportAddresses(command));
        match Box::pin(proposal).await.map(|outcome| (outcome.revision, outcome.rejection)) {
            Ok((revision, None)) => {
                // A follower applies the entry later than the leader, and would take a repetition for news until then.
                if self.shared.consensus.local_snapshot().state.revision() < revision {
                    let _ = self.shared.consensus.read_at_least(revision).await;
                }
                Proposal::Committed
            }
            Ok((_, Some(rejection))) => {
                tracing::info!(node = self.node, rejection = rejection.message, "address report rejected");
                Proposal::Rejected
            }
            Err(error) => {
                tracing::warn!(node = self.node, %error, "address report not committed; the agent will repeat it");
                Proposal::Failed
            }
        }
    }
}

enum Proposal {
    Committed,
    Failed,
    /// The stream was replaced or its lease has expired, so it can never report again.
    Rejected,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(number: usize, observation: AddressObservation) -> AddressReport {
        AddressReport { ip: format!("2001:db8::{number:x}"), observation: observation.into(), ..Default::default() }
    }

    #[test]
    fn keeps_the_latest_recent_report_of_a_bounded_number_of_addresses() {
        let (pending, start) = (Pending::default(), Instant::now());
        let unused = |number| report(number, AddressObservation::Unused);
        for first in (0..10_000).step_by(1_000) {
            pending.insert((first..first + 1_000).map(unused).collect(), start);
        }
        assert_eq!(pending.0.locked().len(), MAX_PENDING);
        let latest = report(0, AddressObservation::InUse);
        let invalid = [
            AddressReport { ip: "web".into(), ..unused(1) },
            AddressReport { mac: "0".repeat(18), ..unused(2) },
            AddressReport { observation: 99, ..unused(3) },
        ];
        pending.insert(invalid.into_iter().chain([latest.clone()]).collect(), start + ADDRESS_REPORT_LIFETIME);
        assert_eq!(pending.take(start + ADDRESS_REPORT_LIFETIME), [latest]);
        assert_eq!(pending.take(start + ADDRESS_REPORT_LIFETIME), []);
    }
}
