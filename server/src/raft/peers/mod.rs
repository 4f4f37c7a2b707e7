//! The other members: [`Peers`] holds the connections to them, and validates the header on their requests.
//!
//! `greeting` finds their `addresses`, and `connections` dials them. `pings`, `data_link` and `rate` measure each link.
//! `links` finds the broken ones, and `link_monitor` acts on those.
//!
//! Invariant: a request from another cluster, or addressed to another member, is rejected.

mod addresses;
pub(super) mod connections;
mod data_link;
pub(super) mod greeting;
mod link_monitor;
mod links;
mod pings;
pub(crate) mod rate;

use crate::pki::Identity;
use crate::raft::Timing;
use crate::raft::peers::connections::{Connection, Slot};
use crate::raft::peers::data_link::{CHECK_BYTES, DataLink};
use crate::raft::peers::links::Links;
use crate::raft::peers::pings::{CALM_PING_INTERVAL, PING_INTERVAL, Pings, is_as_usual};
use crate::runtime::beat;
use crate::runtime::latency::Latency;
use crate::storage::raft_types::MemberAddress;
use fairlead_proto::MAX_MESSAGE_BYTES;
use fairlead_proto::internal::v1::peer_health_client::PeerHealthClient;
use fairlead_proto::internal::v1::{PeerHeader, PingRequest, PingResponse, peer_client::PeerClient};
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::lock::ignore_poison;
use fairlead_proto::tls::Transport;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tonic::transport::Channel;

/// After this many pings in a row without a response, the data connection is given up too. A single one may be lost on
/// a link that a transfer fills.
const MAX_MISSED_PINGS: u32 = 2;
/// How long a leader counts as active after its last message, in milliseconds. Several election timeouts long.
const LEADER_CONTACT_WINDOW_MS: u64 = 3_000;
/// Error returned to a removed member. Members up to 0.3.0 compare this text exactly, so it must stay the same.
pub(crate) const REMOVED_MESSAGE: &str =
    "this member was removed from the cluster and can't come back: stop it, and remove its data directory";
/// The metadata key that marks an error as the one for a removed member.
const REMOVED_KEY: &str = "fairlead-member-removed";

/// Returns the error that tells its caller that it was removed from the cluster.
pub(in crate::raft) fn removed_status() -> tonic::Status {
    let mut status = tonic::Status::permission_denied(REMOVED_MESSAGE);
    status.metadata_mut().insert(REMOVED_KEY, tonic::metadata::MetadataValue::from_static("true"));
    status
}

/// Returns whether a peer's error is its [`removed_status`].
fn reports_removal(status: &tonic::Status) -> bool {
    if status.code() != tonic::Code::PermissionDenied {
        return false;
    }
    status.metadata().contains_key(REMOVED_KEY) || old_member_reports_removal(status.message())
}

/// Members up to 0.3.0 send no [`REMOVED_KEY`].
fn old_member_reports_removal(message: &str) -> bool {
    message == REMOVED_MESSAGE
}

/// The cluster's members, including this one, with lazily opened connections to each.
///
/// The set comes from `--initial-cluster` or the join response at first, and then follows Raft's membership.
pub(crate) struct Peers {
    own_id: u64,
    fingerprint: String,
    /// Set once a forked history has started. Two restores of one backup share a fingerprint.
    pub(in crate::raft) history_id: OnceLock<String>,
    peers: RwLock<BTreeMap<u64, Arc<Peer>>>,
    transport: Transport,
    timing: Timing,
    /// Set while this member leads without a quorum and lets its followers elect another.
    pub(in crate::raft) heartbeats_paused: AtomicBool,
    /// Set while this member leads, but sends neither heartbeats nor entries, because it cannot commit.
    pub(in crate::raft) is_stepping_down: AtomicBool,
    /// Set when another member reports that this one was removed.
    removed: watch::Sender<bool>,
    created_at: Instant,
    /// Time of the last contact with a known leader, in milliseconds since `created_at`; 0 means never.
    last_leader_contact_ms: AtomicU64,
}

struct Peer {
    address: MemberAddress,
    control: Slot,
    data: Slot,
    pings: Mutex<Pings>,
    round_trip: Latency,
}

impl Peers {
    /// Creates the peer set. Must be called within a Tokio runtime.
    pub(crate) fn new(
        own_id: u64,
        fingerprint: String,
        transport: &Transport,
        members: BTreeMap<u64, MemberAddress>,
        timing: Timing,
    ) -> Result<Self, tonic::transport::Error> {
        let peers = RwLock::default();
        let this = Self {
            own_id,
            fingerprint,
            history_id: OnceLock::new(),
            peers,
            transport: transport.clone(),
            timing,
            heartbeats_paused: AtomicBool::new(false),
            is_stepping_down: AtomicBool::new(false),
            removed: watch::Sender::new(false),
            created_at: Instant::now(),
            last_leader_contact_ms: AtomicU64::new(0),
        };
        this.set_members(members)?;
        Ok(this)
    }

    /// Replaces the set of members, retaining the connections to unchanged ones.
    pub(crate) fn set_members(&self, members: BTreeMap<u64, MemberAddress>) -> Result<(), tonic::transport::Error> {
        let mut peers = self.write();
        let (mut updated, mut last_error) = (BTreeMap::new(), None);
        for (id, address) in members {
            let existing = peers.get(&id).filter(|peer| peer.address == address).cloned();
            // One invalid address must not prevent the other members from being updated.
            match existing.map_or_else(|| self.new_peer(address).map(Arc::new), Ok) {
                Ok(peer) => drop(updated.insert(id, peer)),
                Err(error) => last_error = Some(error),
            }
        }
        *peers = updated;
        last_error.map_or(Ok(()), Err)
    }

    fn new_peer(&self, address: MemberAddress) -> Result<Peer, tonic::transport::Error> {
        let control = Slot::for_control(&self.transport, &address, self.timing)?;
        let data = Slot::for_data(&self.transport, &address, self.timing)?;
        Ok(Peer { address, control, data, pings: Mutex::default(), round_trip: Latency::new() })
    }

    fn read(&self) -> RwLockReadGuard<'_, BTreeMap<u64, Arc<Peer>>> {
        ignore_poison(self.peers.read())
    }

    fn write(&self) -> RwLockWriteGuard<'_, BTreeMap<u64, Arc<Peer>>> {
        ignore_poison(self.peers.write())
    }

    fn get(&self, id: u64) -> Option<Arc<Peer>> {
        self.read().get(&id).cloned()
    }

    /// Returns the cluster fingerprint that peer requests must carry.
    pub(crate) fn fingerprint(&self) -> &str {
        &self.fingerprint
    }

    pub(crate) fn members(&self) -> BTreeMap<u64, MemberAddress> {
        self.read().iter().map(|(id, peer)| (*id, peer.address.clone())).collect()
    }

    /// Returns the IDs of the other members.
    pub(crate) fn other_ids(&self) -> Vec<u64> {
        self.read().keys().copied().filter(|id| *id != self.own_id).collect()
    }

    /// Marks this member as removed if a peer's error reports that.
    pub(crate) fn detect_removal(&self, status: &tonic::Status) {
        if reports_removal(status) {
            self.removed.send_replace(true);
        }
    }

    /// Subscribes to a flag that is set when a peer reports that this member was removed.
    pub(crate) fn subscribe_removed(&self) -> watch::Receiver<bool> {
        self.removed.subscribe()
    }

    pub(in crate::raft) fn control_connection(&self, id: u64) -> Option<Connection> {
        Some(self.get(id)?.control.get())
    }

    pub(in crate::raft) fn data_connection(&self, id: u64) -> Option<Connection> {
        Some(self.get(id)?.data.get())
    }

    pub(in crate::raft) fn data_link(&self, id: u64) -> Option<Arc<DataLink>> {
        Some(self.get(id)?.data.link.clone())
    }

    /// Returns the channel for small requests to member `id`.
    pub(crate) fn channel(&self, id: u64) -> Option<Channel> {
        Some(self.control_connection(id)?.channel)
    }

    pub(crate) fn client(&self, id: u64) -> Option<PeerClient<Channel>> {
        self.channel(id).map(peer_client)
    }

    pub(crate) fn timing(&self) -> Timing {
        self.timing
    }

    /// Returns the round-trip time to the farthest member, or zero if none has been measured.
    pub(crate) fn round_trip(&self) -> Duration {
        self.read().values().map(|peer| peer.round_trip.median()).max().unwrap_or_default()
    }

    /// Pings the other members forever. This also keeps the connections between followers open, so that an election
    /// does not wait for TCP and TLS handshakes.
    pub(in crate::raft) async fn ping_periodically(&self) {
        let mut ticker = beat::Ticker::new(PING_INTERVAL);
        let (mut pings, mut in_flight) = (FuturesUnordered::new(), BTreeSet::new());
        let mut is_renewed = self.transport.renewal();
        loop {
            tokio::select! {
                () = ticker.tick() => {
                    // The others close a connection when its certificate expires.
                    if is_renewed() {
                        is_renewed = self.transport.renewal();
                        self.retire_connections();
                    }
                    let due = self.other_ids().into_iter().filter(|id| self.is_ping_due(*id));
                    let idle = due.filter(|id| in_flight.insert(*id));
                    pings.extend(idle.map(|id| async move { (id, self.ping(id).await) }));
                }
                Some((id, _)) = pings.next() => drop(in_flight.remove(&id)),
            }
        }
    }

    fn is_ping_due(&self, id: u64) -> bool {
        self.get(id).is_some_and(|peer| peer.pings.locked().is_due(Instant::now()))
    }

    /// Records that a heartbeat to member `id` is being sent, or that it was answered.
    pub(in crate::raft) fn set_awaits_heartbeat(&self, id: u64, is_awaited: bool) {
        let Some(peer) = self.get(id) else { return };
        let since = &mut peer.pings.locked().awaits_heartbeat_since;
        *since = is_awaited.then(|| since.unwrap_or_else(Instant::now));
    }

    fn retire_connections(&self) {
        for peer in self.read().values() {
            peer.control.retire();
            peer.data.retire();
        }
    }

    pub(in crate::raft) fn retire_data_connections(&self) {
        for peer in self.read().values() {
            peer.data.retire();
        }
    }

    /// Returns whether member `id` answered its last ping.
    pub(in crate::raft) fn answers_pings(&self, id: u64) -> bool {
        self.get(id).is_some_and(|peer| peer.pings.locked().response.is_some())
    }

    /// Runs the checks that stalled streams have asked for, forever.
    pub(in crate::raft) async fn check_data_links(&self) {
        loop {
            beat::sleep(PING_INTERVAL).await;
            let mut running = self.other_ids();
            running.retain(|id| self.answers_pings(*id));
            // The other links show whether the fault is at this end, where another leader would not help.
            if running.iter().filter_map(|id| self.data_link(*id)).any(|link| link.has_failed()) {
                futures::future::join_all(running.into_iter().map(|id| self.check_data_link(id))).await;
            }
        }
    }

    async fn check_data_link(&self, id: u64) {
        let Some(peer) = self.get(id) else { return };
        let deadline = tokio::time::Instant::now() + self.timing.link_check_timeout();
        let mut client = PeerHealthClient::new(peer.data.separate(self.timing.link_check_timeout()).channel);
        let traffic = peer.data.get().traffic;
        let resumed_before = traffic.resumed_writes();
        let request = PingRequest { header: Some(self.header(id)), padding: vec![0; CHECK_BYTES] };
        let has_passed = match tokio::time::timeout_at(deadline, client.ping(request)).await {
            Ok(Ok(_)) => true,
            Ok(Err(status)) => status.code() == tonic::Code::Unimplemented,
            Err(_) => false,
        };
        // A check may be late on a link that a transfer fills.
        if has_passed || traffic.resumed_writes() > resumed_before {
            peer.data.link.record_delivery();
            return;
        }
        // Each failure takes the same time, so that their number measures how long the fault has lasted.
        tokio::time::sleep_until(deadline).await;
        peer.data.link.record_failed_check();
    }

    /// Measures the round trip to member `id`, and replaces the connection if there is no response. TCP alone may take
    /// minutes to recover after a partition heals.
    async fn ping(&self, id: u64) -> Option<()> {
        let (peer, mut client) = (self.get(id)?, PeerHealthClient::new(self.channel(id)?));
        let was_connected = peer.pings.locked().response.is_some();
        let timeout = if was_connected { self.timing.election_timeout() } else { self.timing.rpc_timeout() };
        let sent_at = Instant::now();
        let request = PingRequest { header: Some(self.header(id)), ..PingRequest::default() };
        let response = tokio::time::timeout(timeout, client.ping(request)).await;
        let report = match &response {
            Ok(Ok(response)) => Some(response.get_ref().clone()),
            // The rejection by a release without this service takes a round trip too.
            Ok(Err(status)) => (status.code() == tonic::Code::Unimplemented).then(PingResponse::default),
            Err(_) => None,
        };
        let mut was_as_usual = false;
        if was_connected && report.is_some() {
            was_as_usual = is_as_usual(sent_at.elapsed(), peer.round_trip.median());
            peer.round_trip.record(sent_at.elapsed());
        }
        let has_returned = !was_connected && report.is_some();
        let missed = {
            let mut pings = peer.pings.locked();
            pings.sent_at = Some(sent_at);
            pings.response = report;
            pings.was_as_usual = was_as_usual;
            pings.awaits_heartbeat_since.take_if(|since| *since < sent_at);
            pings.missed = if response.is_err() { pings.missed.saturating_add(1) } else { 0 };
            pings.missed
        };
        if missed > 0 {
            peer.control.retire();
            tracing::debug!(peer = peer.address.name, "peer is unresponsive; reconnecting");
        }
        if missed >= MAX_MISSED_PINGS {
            peer.data.retire();
        }
        if has_returned {
            // This opens the data connection, so that a new leader's first entry does not wait for handshakes.
            let mut client = PeerHealthClient::new(peer.data.get().channel);
            let _ = tokio::time::timeout(PING_INTERVAL, client.ping(PingRequest::default())).await;
        }
        Some(())
    }

    /// Records a ping, and returns whether it came from a member. Others may ping too, so their pings log no warning.
    pub(in crate::raft) fn record_ping(&self, caller: &Identity, header: &PeerHeader) -> bool {
        let is_addressed_here = header.cluster_id == self.fingerprint && header.to == self.own_id;
        let sender =
            self.get(header.from).filter(|_| is_addressed_here && self.check_header(caller, Some(header)).is_ok());
        sender.inspect(|sender| sender.pings.locked().received_at = Some(Instant::now())).is_some()
    }

    /// Returns the IDs of the members that both pings and large messages reach, and of the others.
    pub(in crate::raft) fn reachability(&self) -> (Vec<u64>, Vec<u64>) {
        let peers = self.read();
        let pinged = peers.keys().copied().filter(|id| peers[id].pings.locked().sent_at.is_some());
        pinged.partition(|id| peers[id].pings.locked().response.is_some() && !peers[id].data.link.has_failed())
    }

    /// Returns whether some other member said that it serves, in its last response to a ping.
    pub(in crate::raft) fn is_any_serving(&self) -> bool {
        let serves = |report: &PingResponse| crate::raft::health::is_serving(report.state());
        self.read().values().any(|peer| peer.pings.locked().response.as_ref().is_some_and(serves))
    }

    /// Returns what the pings have shown about the other members.
    pub(in crate::raft) fn links(&self) -> Links {
        let mut links = Links { own_id: self.own_id, ..Links::default() };
        let window = self.timing.election_timeout().max(2 * CALM_PING_INTERVAL);
        for (id, peer) in self.read().iter() {
            let pings = peer.pings.locked();
            links.reports.extend(pings.response.clone().map(|report| (*id, report)));
            links.callers.extend(pings.received_at.filter(|at| at.elapsed() < window).map(|_| *id));
        }
        links
    }

    pub(crate) fn header(&self, to: u64) -> PeerHeader {
        PeerHeader {
            cluster_id: self.fingerprint.clone(),
            from: self.own_id,
            to,
            machine_version: crate::machine::MACHINE_VERSION,
            history_id: self.history_id.get().cloned().unwrap_or_default(),
        }
    }

    /// Records contact with leader `from`, if it is a known member. A leader with a quorum passes its own ID.
    pub(crate) fn record_leader_contact(&self, from: u64) {
        if self.read().contains_key(&from) {
            self.last_leader_contact_ms.store(self.elapsed_ms(), Ordering::Relaxed);
        }
    }

    /// Returns whether a known leader made contact within [`LEADER_CONTACT_WINDOW_MS`].
    pub(crate) fn has_recent_leader_contact(&self) -> bool {
        let last_contact_ms = self.last_leader_contact_ms.load(Ordering::Relaxed);
        last_contact_ms != 0 && self.elapsed_ms().saturating_sub(last_contact_ms) < LEADER_CONTACT_WINDOW_MS
    }

    /// Returns the milliseconds since `created_at` plus one, so that the result is never 0.
    fn elapsed_ms(&self) -> u64 {
        u64::try_from(self.created_at.elapsed().as_millis()).unwrap_or(u64::MAX - 1) + 1
    }

    /// Validates the cluster, recipient and sender of a peer request. The sender must match the caller's certificate.
    pub(crate) fn check_header(&self, caller: &Identity, header: Option<&PeerHeader>) -> Result<(), tonic::Status> {
        let Some(header) = header else {
            return Err(tonic::Status::invalid_argument("the peer request has no header"));
        };
        let reject = |reason: &str| {
            tracing::warn!(from = header.from, to = header.to, "rejected a peer request: {reason}");
            Err(tonic::Status::failed_precondition(reason))
        };
        if header.cluster_id != self.fingerprint {
            return reject("the sender belongs to another cluster or has a different --initial-cluster");
        }
        if !header.history_id.is_empty() && self.history_id.get().is_some_and(|own| *own != header.history_id) {
            return reject("the sender belongs to another restore of the same backup");
        }
        if header.to != self.own_id {
            return reject("the request is addressed to another member; check the peer addresses");
        }
        let Some(sender) = self.get(header.from) else {
            // The sender may have joined after this member's log ends and be the only source of newer entries. Accept
            // it, unless a known leader is already replicating to this member.
            let is_member = matches!(caller, Identity::Unsecured | Identity::Member(_));
            return if is_member && !self.has_recent_leader_contact() {
                Ok(())
            } else {
                reject("the sender is not a member of the cluster")
            };
        };
        match caller {
            Identity::Unsecured => Ok(()),
            Identity::Member(name) if *name == sender.address.name => Ok(()),
            _ => reject("the sender's certificate belongs to another member"),
        }
    }
}

/// Returns a client that allows for the largest messages.
pub(in crate::raft) fn peer_client(channel: Channel) -> PeerClient<Channel> {
    PeerClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES).max_encoding_message_size(MAX_MESSAGE_BYTES)
}

/// Returns whether a request was definitely never sent because no connection could be established.
pub(crate) fn was_never_sent(status: &tonic::Status) -> bool {
    fairlead_proto::error_chain::chain(status).any(|error| error.is::<tonic::ConnectError>())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(from: u64) -> PeerHeader {
        PeerHeader { cluster_id: "f".into(), from, to: 1, machine_version: 1, ..PeerHeader::default() }
    }

    #[tokio::test]
    async fn accepts_unknown_members_only_without_leader() {
        let address = |name: &str| MemberAddress { name: name.into(), peer_address: "127.0.0.1:1".into() };
        let known = BTreeMap::from([(1, address("n1")), (2, address("n2"))]);
        let peers = Peers::new(1, "f".into(), &Transport::plain(), known, Timing::default()).unwrap();
        let member = |name: &str| Identity::Member(name.into());
        let accepts = |caller: &Identity, from: u64| peers.check_header(caller, Some(&header(from))).is_ok();
        // Without a leader, the log may be empty or outdated, and the current leader may be an unknown member.
        assert!(accepts(&member("n9"), 9) && accepts(&Identity::Unsecured, 9));
        for caller in [Identity::Anonymous, Identity::Node("n9".into())] {
            assert!(!accepts(&caller, 9), "{caller}");
        }
        assert!(!accepts(&member("n9"), 2), "the certificate name must match the member's name");
        // Contact from an unknown member does not count as leader contact.
        peers.record_leader_contact(9);
        assert!(accepts(&member("n9"), 9));
        peers.record_leader_contact(2);
        assert!(!accepts(&member("n9"), 9) && accepts(&member("n2"), 2));
        peers.last_leader_contact_ms.store(0, Ordering::Relaxed);
        assert!(accepts(&member("n9"), 9));
    }

    #[test]
    fn removal_is_recognized_by_its_mark_or_by_the_released_words() {
        let released =
            "this member was removed from the cluster and can't come back: stop it, and remove its data directory";
        assert_eq!(removed_status().message(), released, "released members compare it");
        let metadata = removed_status().metadata().clone();
        assert!(reports_removal(&tonic::Status::with_metadata(tonic::Code::PermissionDenied, "other words", metadata)));
        assert!(reports_removal(&tonic::Status::permission_denied(released)));
        assert!(!reports_removal(&tonic::Status::permission_denied("other words")));
        assert!(!reports_removal(&tonic::Status::unavailable(released)));
    }
}
