//! This server's copy of the zone, and the encoded updates that it shares among the agents' streams.
//!
//! The zone advances when a read needs it, and otherwise at most every [`FOLLOW_INTERVAL`], so that a burst of writes
//! is applied in few steps.

use crate::dns::changes;
use crate::dns::members::NamedMembers;
use crate::machine::Snapshot;
use crate::raft::Consensus;
use crate::runtime::beat;
use crate::sync::catch_up::{CatchUpLimiter, is_close_behind};
use bytes::Bytes;
use fairlead_proto::simulation::{self, spawn_blocking};
use fairlead_proto::tasks::output_or_log;
use fairlead_proto::v1::ZoneSettings;
use fairlead_server_dns::zone::Zone;
use fairlead_server_dns::{ReadFailed, SharedZone, ZoneData, ZoneSource};
use futures::future::BoxFuture;
use prost::Message as _;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Mutex, OnceCell, watch};
use tokio_util::sync::CancellationToken;

/// Minimum time between two updates that no read asked for.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(100);
/// The time between checks whether the members' names must be resolved again.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of starting revisions for which an update is cached. Agents that keep up share one.
const MAX_CACHED_UPDATES: usize = 16;
/// Instead of an update of more bytes, an agent gets the complete zone, which is sent in parts.
const MAX_UPDATE_BYTES: usize = 2 << 20;

/// The zone at the latest snapshot that was passed to [`Self::advance`].
pub struct ReplicatedZone {
    zone: Zone,
    data: SharedZone,
    current: Arc<Mutex<Current>>,
    /// Signals the streams to send their agents what has changed.
    ticks: watch::Sender<()>,
    /// Computes the updates of agents that are far behind.
    catch_ups: CatchUpLimiter,
}

#[derive(Default)]
struct Current {
    snapshot: Option<Arc<Snapshot>>,
    /// The updates to `snapshot`, by starting revision. The first stream that needs one computes it for the others.
    updates: BTreeMap<u64, Arc<OnceCell<Option<EncodedUpdate>>>>,
    /// The complete zone at some revision, while a stream is sending it.
    complete: Weak<CompleteZone>,
    /// The addresses of the members that are configured by name.
    named_members: BTreeSet<IpAddr>,
}

/// An encoded `ZoneUpdate`.
#[derive(Clone)]
pub(super) struct EncodedUpdate {
    pub revision: u64,
    pub bytes: Bytes,
    /// Whether it changes nothing but the revision.
    pub is_empty: bool,
}

/// The encoded parts of the complete zone.
pub(super) struct CompleteZone {
    pub revision: u64,
    pub parts: Vec<Bytes>,
}

impl ReplicatedZone {
    /// Creates the zone, without content.
    #[must_use]
    pub fn new(zone: Zone) -> Arc<Self> {
        let data = SharedZone::new(ZoneData::new(zone.clone()));
        let (ticks, catch_ups) = (watch::Sender::new(()), CatchUpLimiter::default());
        Arc::new(Self { zone, data, current: Arc::default(), ticks, catch_ups })
    }

    /// Returns the zone's content.
    #[must_use]
    pub fn data(&self) -> &SharedZone {
        &self.data
    }

    /// Brings the zone to `snapshot`, unless it is there or further already.
    pub async fn advance(self: &Arc<Self>, snapshot: Arc<Snapshot>, history_id: &str) {
        let mut current = self.current.clone().lock_owned().await;
        let position = |snapshot: &Snapshot| (snapshot.state.revision(), snapshot.state.applied_entries());
        let from = current.snapshot.as_deref().map(position);
        if from >= Some(position(&snapshot)) {
            return;
        }
        let from = from.map(|(revision, _)| revision);
        let is_large = from.is_none_or(|from| !is_close_behind(&snapshot, from));
        let (this, history_id) = (self.clone(), history_id.to_owned());
        let apply = move || {
            let settings = this.settings(&snapshot, &history_id, &current.named_members);
            match from.and_then(|from| changes::changes_since(&snapshot, from)) {
                Some(update) => {
                    let mut data = this.data.write();
                    update_settings(&mut data, settings);
                    data.apply(&update);
                }
                None => {
                    let mut data = changes::build(&this.zone, &snapshot.state, &history_id);
                    update_settings(&mut data, settings);
                    this.data.replace(data);
                }
            }
            current.snapshot = Some(snapshot);
            current.updates.clear();
        };
        run_work(is_large, apply).await;
    }

    fn settings(&self, snapshot: &Snapshot, history_id: &str, named_members: &BTreeSet<IpAddr>) -> ZoneSettings {
        let mut settings = changes::settings(&self.zone, &snapshot.state, history_id);
        settings.servers.extend(named_members.iter().map(ToString::to_string));
        settings
    }

    /// Keeps the addresses of the members that are configured by name in the zone's settings.
    async fn follow_named_members(&self, consensus: &Consensus) {
        let mut members = NamedMembers::default();
        while !simulation::is_enabled() {
            let addresses = members.refresh(NamedMembers::names(&consensus.local_snapshot().state)).await;
            let mut current = self.current.lock().await;
            if std::mem::replace(&mut current.named_members, addresses) != current.named_members
                && let Some(snapshot) = &current.snapshot
            {
                let settings = self.settings(snapshot, consensus.fingerprint(), &current.named_members);
                update_settings(&mut self.data.write(), settings);
                self.ticks.send_replace(());
            }
            drop(current);
            beat::sleep(MEMBERS_INTERVAL).await;
        }
    }

    /// Advances the zone to a linearizable read.
    ///
    /// # Errors
    /// Fails if there is no quorum.
    pub async fn confirm(self: &Arc<Self>, consensus: &Consensus) -> Result<(), ReadFailed> {
        let snapshot = consensus.read().await.map_err(|error| ReadFailed(error.to_string()))?;
        self.advance(snapshot, consensus.fingerprint()).await;
        Ok(())
    }

    /// Follows this member's state until cancelled.
    pub async fn follow(self: Arc<Self>, consensus: Consensus, cancel: CancellationToken) {
        let mut snapshots = consensus.subscribe();
        let follow = async {
            // The zone would give stale answers from whichever old state this member starts with or passes through.
            while consensus.read_stale().await.is_err() {
                tokio::time::sleep(FOLLOW_INTERVAL).await;
            }
            loop {
                let snapshot = snapshots.borrow_and_update().clone();
                self.advance(snapshot, consensus.fingerprint()).await;
                self.ticks.send_replace(());
                tokio::time::sleep(FOLLOW_INTERVAL).await;
                if snapshots.changed().await.is_err() {
                    return;
                }
            }
        };
        cancel.run_until_cancelled(futures::future::join(follow, self.follow_named_members(&consensus))).await;
        cancel.cancelled().await;
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<()> {
        self.ticks.subscribe()
    }

    /// Returns the update from `revision`, or `None` if an agent at that revision needs the complete zone.
    pub(super) async fn update_since(&self, revision: u64) -> Option<EncodedUpdate> {
        let mut current = self.current.lock().await;
        let snapshot = current.snapshot.clone()?;
        let update = current.updates.get(&revision).cloned().unwrap_or_default();
        if current.updates.len() < MAX_CACHED_UPDATES {
            current.updates.insert(revision, update.clone());
        }
        drop(current);
        let compute = || async move {
            if is_close_behind(&snapshot, revision) {
                return encode_update(&snapshot, revision);
            }
            self.catch_ups.clone().run(move || encode_update(&snapshot, revision)).await?
        };
        update.get_or_init(compute).await.clone()
    }

    /// Returns the complete zone at a revision after `after`, or at the latest one. Streams that need it at the same time
    /// share one copy.
    pub(super) async fn complete(self: &Arc<Self>, after: u64) -> Option<Arc<CompleteZone>> {
        let mut current = self.current.clone().lock_owned().await;
        if let Some(complete) = current.complete.upgrade().filter(|complete| complete.revision > after) {
            return Some(complete);
        }
        let this = self.clone();
        let encode = move || {
            let data = this.data.read();
            let parts = data.to_updates().map(|part| part.encode_to_vec().into()).collect();
            let complete = Arc::new(CompleteZone { revision: data.revision(), parts });
            current.complete = Arc::downgrade(&complete);
            complete
        };
        run_work(true, encode).await
    }
}

/// Returns the update from `revision`, or `None` if the history does not cover it or it is too large.
fn encode_update(snapshot: &Snapshot, revision: u64) -> Option<EncodedUpdate> {
    let update =
        changes::changes_since(snapshot, revision).filter(|update| update.encoded_len() <= MAX_UPDATE_BYTES)?;
    let bytes = update.encode_to_vec().into();
    Some(EncodedUpdate { revision: update.revision, bytes, is_empty: changes::is_empty(&update) })
}

fn update_settings(data: &mut ZoneData, settings: ZoneSettings) {
    if *data.settings() != settings {
        // The domain comes from a `Zone`, so it is valid.
        let _ = data.set_settings(settings);
    }
}

/// Runs `work`, on the blocking pool if it is large. Returns `None` if it panics there, or at shutdown.
async fn run_work<T: Send + 'static>(is_large: bool, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    if is_large { output_or_log("DNS zone", spawn_blocking(work).await) } else { Some(work()) }
}

/// The [`ZoneSource`] of a server, which listens for DNS before it has joined the cluster.
pub struct ConsensusSource {
    zone: Arc<ReplicatedZone>,
    consensus: watch::Receiver<Option<Consensus>>,
}

impl ConsensusSource {
    /// Creates the source. Until `consensus` has a value, every query fails at once, so that clients try another server.
    #[must_use]
    pub fn new(zone: Arc<ReplicatedZone>, consensus: watch::Receiver<Option<Consensus>>) -> Self {
        Self { zone, consensus }
    }
}

impl ZoneSource for ConsensusSource {
    fn zone(&self) -> &SharedZone {
        self.zone.data()
    }

    fn confirm(&self) -> BoxFuture<'_, Result<(), ReadFailed>> {
        let consensus =
            self.consensus.borrow().clone().ok_or_else(|| ReadFailed("this member has no state yet".to_owned()));
        Box::pin(async move { self.zone.confirm(&consensus?).await })
    }

    fn ready(&self) -> BoxFuture<'_, ()> {
        let mut consensus = self.consensus.clone();
        Box::pin(async move { drop(consensus.wait_for(Option::is_some).await) })
    }
}
