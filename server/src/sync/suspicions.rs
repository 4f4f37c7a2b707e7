//! Carries agents' suspicions of dead hosts to the leader.
//!
//! They do not travel with the progress reports, which are batched and may be waiting for a dead leader. A suspicion is
//! kept while there is no leader, because the dead host may have been the leader.

use crate::sync::session::Sessions;
use fairlead_proto::internal::v1::{ReportNodesRequest, ReportedSuspicion};
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::v1::HostSuspicion;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::time::timeout;

/// Maximum number of suspicions in a queue. Further ones are dropped; agents repeat them.
const MAX_QUEUED: usize = 4_096;
/// A queued suspicion is dropped after this time, which is several elections long.
const MAX_AGE: Duration = Duration::from_secs(10);
/// Timeout for a request to the leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause before a failed request is repeated, unless the leader changes sooner.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The suspicions on this server.
#[derive(Default)]
pub(crate) struct Suspicions {
    /// Those of this server's nodes, which the leader does not have yet.
    pub(super) outgoing: SuspicionQueue,
    /// Those that this server has received as the leader.
    pub(crate) received: SuspicionQueue,
}

impl Suspicions {
    /// Passes suspicions to this server's failure detector.
    pub(crate) fn receive(&self, suspicions: Vec<ReportedSuspicion>) {
        let now = Instant::now();
        for ReportedSuspicion { reporter, suspicion } in suspicions {
            if let Some(suspicion) = suspicion {
                self.received.push(QueuedSuspicion { reporter, suspicion, arrived: now });
            }
        }
    }
}

/// One node's suspicion of another.
pub(crate) struct QueuedSuspicion {
    pub(crate) reporter: String,
    pub(crate) suspicion: HostSuspicion,
    pub(super) arrived: Instant,
}

/// A bounded queue with one consumer. It holds only the newest suspicion for each pair of nodes.
#[derive(Default)]
pub(crate) struct SuspicionQueue {
    entries: Mutex<BTreeMap<(String, String), QueuedSuspicion>>,
    pushed: Notify,
}

impl SuspicionQueue {
    pub(super) fn push(&self, entry: QueuedSuspicion) {
        let key = (entry.reporter.clone(), entry.suspicion.node.clone());
        let mut entries = self.entries.locked();
        let has_room = entries.len() < MAX_QUEUED;
        if entries.get(&key).map_or(has_room, |queued| queued.arrived < entry.arrived) {
            entries.insert(key, entry);
        }
        self.pushed.notify_one();
    }

    /// Empties the queue, and returns the suspicions that are not too old.
    pub(crate) fn take(&self, now: Instant) -> Vec<QueuedSuspicion> {
        let entries = std::mem::take(&mut *self.entries.locked());
        entries.into_values().filter(|entry| now.saturating_duration_since(entry.arrived) < MAX_AGE).collect()
    }

    /// Waits until a suspicion has been pushed since the last call. Cancel safe.
    pub(crate) async fn pushed(&self) {
        self.pushed.notified().await;
    }
}

/// Sends the suspicions of this server's nodes to the leader, until the server shuts down.
pub(crate) async fn forward(sessions: Arc<Sessions>) {
    let queue = &sessions.suspicions.outgoing;
    let mut leadership = sessions.consensus.subscribe_leadership();
    let forwarding = async {
        loop {
            queue.pushed().await;
            let (batch, leader) = (queue.take(Instant::now()), *leadership.borrow_and_update());
            if batch.is_empty() {
                continue;
            }
            let attempt = async {
                let delivered = matches!(timeout(LEADER_TIMEOUT, send(&sessions, leader, &batch)).await, Ok(Some(())));
                if !delivered {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                delivered
            };
            let delivered = tokio::select! {
                delivered = attempt => delivered,
                Ok(()) = leadership.changed() => false,
            };
            if !delivered {
                batch.into_iter().for_each(|entry| queue.push(entry));
            }
        }
    };
    tokio::select! {
        () = sessions.cancel.cancelled() => {}
        () = forwarding => {}
    }
}

/// Returns `None` if the leader may not have received the suspicions.
async fn send(sessions: &Sessions, leader: Option<u64>, batch: &[QueuedSuspicion]) -> Option<()> {
    let to_wire = |entry: &QueuedSuspicion| ReportedSuspicion {
        reporter: entry.reporter.clone(),
        suspicion: Some(entry.suspicion.clone()),
    };
    let (consensus, suspicions) = (&sessions.consensus, batch.iter().map(to_wire).collect());
    if consensus.is_leader() {
        sessions.suspicions.receive(suspicions);
        return Some(());
    }
    let leader = leader?;
    let header = Some(consensus.peer_header(leader));
    let request = ReportNodesRequest { header, server: sessions.server.clone(), nodes: Vec::new(), suspicions };
    let mut peer = consensus.peer_client(leader).await.ok()?;
    peer.report_nodes(request).await.ok()?.into_inner().accepted.then_some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(node: usize, rtt_ms: u32, arrived: Instant) -> QueuedSuspicion {
        QueuedSuspicion { reporter: "a".into(), suspicion: HostSuspicion { node: node.to_string(), rtt_ms }, arrived }
    }

    #[test]
    fn queue_keeps_the_newest_suspicion_per_pair_for_a_bounded_time() {
        let (queue, now) = (SuspicionQueue::default(), Instant::now());
        queue.push(entry(0, 2, now + MAX_AGE / 2));
        queue.push(entry(0, 1, now));
        queue.push(entry(1, 1, now));
        assert_eq!(queue.take(now + MAX_AGE).iter().map(|entry| entry.suspicion.rtt_ms).collect::<Vec<_>>(), [2]);
        (0..2 * MAX_QUEUED).for_each(|node| queue.push(entry(node, 0, now)));
        assert_eq!((queue.take(now).len(), queue.take(now).len()), (MAX_QUEUED, 0));
    }
}
