//! The agent's copy of the zone, and the read barriers that confirm that it is current.
//!
//! A *barrier* is a numbered request on the zone stream. The server makes a linearizable read, sends the changes up to
//! that read, and echoes the number. The barrier has then been *passed*: the copy holds every write that was
//! acknowledged before the barrier was requested. The DNS server requests barriers, and `follower` records the echoes.
//!
//! Invariant: barrier n counts as passed only when a server has echoed a number of at least n, which was sent after n was
//! requested.

use fairlead_proto::v1::ZoneRequest;
use fairlead_server_dns::{ReadFailed, SharedZone, ZoneData, ZoneSource};
use futures::future::BoxFuture;
use tokio::sync::watch;

/// The barrier number of a message that echoes none. Barriers count from 1.
pub(super) const NO_BARRIER: u64 = 0;

/// The agent's zone, as the DNS server sees it.
pub(super) struct FollowedZone {
    pub zone: SharedZone,
    /// The cluster that the state directory belongs to; empty for a new node.
    pub cluster_id: String,
    /// The number of the latest barrier that was requested.
    requested: watch::Sender<u64>,
    progress: watch::Sender<Progress>,
}

/// What the servers have confirmed.
#[derive(Clone, Copy)]
struct Progress {
    /// The number of the latest barrier that was passed.
    passed: u64,
    /// False from the time that every server has failed until one responds.
    is_reachable: bool,
}

impl FollowedZone {
    /// Starts with barrier 1 pending, so that the first stream confirms the zone without waiting for a query.
    pub fn new(data: ZoneData, cluster_id: String) -> Self {
        Self {
            zone: SharedZone::new(data),
            cluster_id,
            requested: watch::Sender::new(1),
            progress: watch::Sender::new(Progress { passed: NO_BARRIER, is_reachable: true }),
        }
    }

    /// Follows the number of the latest barrier that was requested.
    pub fn subscribe_requested(&self) -> watch::Receiver<u64> {
        self.requested.subscribe()
    }

    /// Requests a new barrier, and returns its number.
    pub fn request_barrier(&self) -> u64 {
        let mut barrier = NO_BARRIER;
        self.requested.send_modify(|requested| {
            *requested += 1;
            barrier = *requested;
        });
        barrier
    }

    /// Waits until `count` more barriers have been requested.
    pub async fn until_requested(&self, count: u64) {
        let goal = *self.requested.borrow() + count;
        // This cannot fail, because `self` holds the sender.
        drop(self.requested.subscribe().wait_for(|requested| *requested >= goal).await);
    }

    /// Returns the number of the latest barrier that was passed.
    pub fn passed(&self) -> u64 {
        self.progress.borrow().passed
    }

    /// Records the barrier that a server's message echoes, if any. The message must have been applied to the zone,
    /// because this releases the queries that wait for the barrier.
    pub fn record_echo(&self, barrier: u64) {
        if barrier == NO_BARRIER {
            return;
        }
        let before = *self.progress.borrow();
        if !before.is_reachable {
            tracing::info!("a server has confirmed the DNS zone");
        }
        self.progress.send_replace(Progress { passed: barrier.max(before.passed), is_reachable: true });
    }

    /// Fails the pending reads, and all further ones until the next echo. Returns whether a server was reachable before.
    pub fn mark_unreachable(&self) -> bool {
        self.progress.send_if_modified(|progress| {
            let was_reachable = progress.is_reachable;
            progress.is_reachable = false;
            was_reachable
        })
    }

    /// Returns the request that opens a stream at the zone's position.
    pub fn first_request(&self, barrier: u64) -> ZoneRequest {
        let data = self.zone.read();
        let settings = data.settings();
        let cluster_id = if self.cluster_id.is_empty() { &settings.cluster_id } else { &self.cluster_id };
        // The saved zone is not resumed: the servers' data may have been replaced with an older copy meanwhile.
        // Revision 0 asks for the complete zone.
        let was_confirmed = self.passed() != NO_BARRIER;
        let revision = if was_confirmed { data.revision() } else { 0 };
        ZoneRequest {
            cluster_id: cluster_id.clone(),
            history_id: settings.history_id.clone(),
            revision,
            barrier,
            lacks_node_names: !settings.has_node_names,
        }
    }
}

impl ZoneSource for FollowedZone {
    fn zone(&self) -> &SharedZone {
        &self.zone
    }

    /// Requests a new barrier at once. The future ends when that is passed, or no server is reachable.
    fn confirm(&self) -> BoxFuture<'_, Result<(), ReadFailed>> {
        let mut progress = self.progress.subscribe();
        let barrier = self.request_barrier();
        Box::pin(async move {
            let ended = progress.wait_for(|progress| progress.passed >= barrier || !progress.is_reachable).await;
            let has_passed = ended.is_ok_and(|progress| progress.passed >= barrier);
            if has_passed { Ok(()) } else { Err(ReadFailed("no server is reachable".to_owned())) }
        })
    }

    /// Waits until a server is reachable, so that a read can succeed.
    fn ready(&self) -> BoxFuture<'_, ()> {
        let mut progress = self.progress.subscribe();
        // The wait cannot fail, because `self` holds the sender.
        Box::pin(async move { drop(progress.wait_for(|progress| progress.is_reachable).await) })
    }
}
