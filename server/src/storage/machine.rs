//! openraft's state machine: applies entries in memory, publishes the new state, and persists the changes in batches.
//!
//! Invariant: applied entries are committed, so they are already durable on a majority. Their batch follows them in the
//! shared WAL, and if a crash loses it, they are applied again with the same result. Callers therefore do not wait for
//! the batch. The cost of a batch depends on what its entries changed, not on the size of the state.

use crate::machine::{Applied, Snapshot};
use crate::runtime::trace_contexts::TraceContexts;
use crate::storage::events::EventRuns;
use crate::storage::load::{self, LoadedState};
use crate::storage::raft_types::{Entry, LogId, SnapshotMeta, StoredMembership, TypeConfig};
use crate::storage::snapshot::{self, SnapshotFile};
use crate::storage::snapshot_store::{RaftSnapshot, SnapshotBuilder, SnapshotStore};
use crate::storage::writer::{self, Write, Writer};
use crate::storage::{codec, keys, objects};
use fairlead_proto::failpoint::{self, Point};
use fairlead_proto::internal::v1::{Outcome, Session};
use fairlead_proto::simulation::spawn_blocking;
use fairlead_proto::trace;
use futures::{Stream, StreamExt as _};
use openraft::EntryPayload;
use openraft::storage::{EntryResponder, RaftStateMachine};
use prost::Message as _;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use tokio::sync::watch;
use tracing::Span;

/// Maximum number of entries applied and written in one batch.
const MAX_BATCH_ENTRIES: usize = 512;
/// Number of entries after which a snapshot is no longer postponed.
const MAX_ENTRIES_BETWEEN_SNAPSHOTS: u64 = 100_000;
/// Number of entries between the state digests that members compare.
const DIGEST_INTERVAL: u64 = 64;
/// Number of digests retained.
const MAX_DIGESTS: usize = 32;
/// Soft limit on the bytes written in one batch.
const MAX_BATCH_BYTES: usize = 4 * 1024 * 1024;

/// The newest published state and the log index it reflects.
#[derive(Clone)]
pub struct Published {
    /// The state and its event history.
    pub snapshot: Arc<Snapshot>,
    /// Last applied index.
    pub index: u64,
    /// State digests at recent checkpoint indices, which are the same on every member.
    pub digests: Digests,
}

/// Pairs of log index and state digest, in ascending order.
pub type Digests = Arc<VecDeque<(u64, String)>>;

/// Test hook: the member with this snapshot directory makes its state diverge.
#[cfg(test)]
pub static DIVERGING_MEMBER_DIR: std::sync::Mutex<Option<std::path::PathBuf>> = std::sync::Mutex::new(None);

/// The Raft state machine.
pub struct StateMachine {
    writer: Writer,
    snapshots: SnapshotStore,
    current: Snapshot,
    applied: Option<LogId>,
    membership: StoredMembership,
    generation: u64,
    event_runs: EventRuns,
    /// Bytes and number of entries applied since the last snapshot was started.
    since_snapshot: (u64, u64),
    digests: Digests,
    published: watch::Sender<Published>,
    trace_contexts: Arc<TraceContexts>,
    /// Allows non-contiguous entries, which openraft's test suite applies.
    pub(super) allow_gaps: bool,
    /// Spans of entries that are applied but not published yet.
    spans: Vec<Span>,
    /// Publishes the state without its index. Updated before `published`, so that a task that waited for an index sees
    /// at least that state here.
    snapshot_tx: watch::Sender<Arc<Snapshot>>,
}

type Responses = Vec<(openraft::storage::ApplyResponder<TypeConfig>, Outcome)>;

impl StateMachine {
    /// Creates a state machine from the loaded state.
    #[must_use]
    pub fn new(writer: Writer, snapshots: SnapshotStore, loaded: LoadedState) -> Self {
        let initial = Published {
            snapshot: Arc::new(loaded.snapshot.clone()),
            index: loaded.applied.map_or(0, |id| id.index),
            digests: Arc::default(),
        };
        Self {
            writer,
            snapshots,
            current: loaded.snapshot,
            applied: loaded.applied,
            membership: loaded.membership,
            generation: loaded.generation,
            event_runs: EventRuns::new(loaded.generation, loaded.runs),
            since_snapshot: (0, 0),
            digests: Arc::default(),
            trace_contexts: Arc::default(),
            allow_gaps: false,
            spans: Vec::new(),
            snapshot_tx: watch::Sender::new(initial.snapshot.clone()),
            published: watch::Sender::new(initial),
        }
    }

    /// Subscribes to the published state, with and without its log index.
    #[must_use]
    pub fn subscribe(&self) -> (watch::Receiver<Published>, watch::Receiver<Arc<Snapshot>>) {
        (self.published.subscribe(), self.snapshot_tx.subscribe())
    }

    /// Returns the trace contexts of recently applied changes.
    #[must_use]
    pub fn trace_contexts(&self) -> Arc<TraceContexts> {
        self.trace_contexts.clone()
    }

    /// Starts the span of the entry being applied. The span ends when the entry is published.
    fn start_apply_span(&self, traceparent: &str) -> Span {
        if traceparent.is_empty() || !trace::is_enabled() {
            return Span::none();
        }
        let (index, revision) = (self.applied.map_or(0, |id| id.index), tracing::field::Empty);
        let span = tracing::info_span!(target: trace::TARGET, parent: None, "raft.apply", index, revision);
        trace::with_remote_parent(span, traceparent)
    }

    /// Saves an applied entry's trace context for later deltas, even if this member exports no traces itself.
    fn record_trace(&mut self, span: Span, traceparent: String, applied: &Applied) {
        if traceparent.is_empty() {
            return;
        }
        let revision = applied.outcome.revision;
        span.record("revision", revision);
        if !applied.changes.is_empty() {
            let local_context = trace::context(&span).map(|_| trace::sampled_context(&span));
            let context = local_context.unwrap_or(traceparent);
            if !context.is_empty() {
                self.trace_contexts.record(revision, context);
            }
        }
        self.spans.push(span);
    }

    fn publish(&self) {
        let snapshot = Arc::new(self.current.clone());
        self.snapshot_tx.send_replace(snapshot.clone());
        let (index, digests) = (self.applied.map_or(0, |id| id.index), self.digests.clone());
        self.published.send_replace(Published { snapshot, index, digests });
    }

    /// Applies an entry and records the state digest every [`DIGEST_INTERVAL`] entries.
    fn apply_and_checkpoint(&mut self, entry: Entry, writes: &mut Vec<Write>) -> io::Result<Applied> {
        let index = entry.log_id.index;
        let applied = self.apply_entry(entry, writes)?;
        #[cfg(test)]
        self.inject_divergence();
        if index.is_multiple_of(DIGEST_INTERVAL) {
            let mut digests: VecDeque<_> =
                self.digests.iter().skip((self.digests.len() + 1).saturating_sub(MAX_DIGESTS)).cloned().collect();
            digests.push_back((index, self.current.state.digest_hex()));
            self.digests = Arc::new(digests);
        }
        Ok(applied)
    }

    /// Test hook: applies an extra command so that this member diverges from its peers.
    #[cfg(test)]
    fn inject_divergence(&mut self) {
        use fairlead_proto::internal::v1::{Member, SetMember, command};
        if *DIVERGING_MEMBER_DIR.lock().unwrap() == Some(self.snapshots.directory()) {
            let member = Some(Member { id: 1, name: "nobody".into(), ..Member::default() });
            let command = command::Kind::SetMember(SetMember { member, join: false });
            self.current.apply(crate::runtime::time::stamp(command, None));
        }
    }

    /// Applies an entry in memory and appends its changes to `writes`.
    fn apply_entry(&mut self, entry: Entry, writes: &mut Vec<Write>) -> io::Result<Applied> {
        let next = self.applied.map_or(0, |id| id.index + 1);
        if entry.log_id.index != next && !self.allow_gaps {
            // Continuing would make this member diverge from its peers.
            return Err(io::Error::other(format!(
                "gap in the log: got entry {} to apply, expected {next}",
                entry.log_id.index
            )));
        }
        self.applied = Some(entry.log_id);
        self.since_snapshot.1 += 1;
        match entry.payload {
            EntryPayload::Blank => Ok(Applied::default()),
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
                Ok(Applied::default())
            }
            EntryPayload::Normal(encoded_entry) => {
                if !encoded_entry.has_known_command() {
                    // Skipping it would make this member diverge from those that know the command.
                    return Err(io::Error::other(format!(
                        "log entry {} contains a command that this binary does not support; upgrade fairlead \
                             on this member",
                        entry.log_id.index
                    )));
                }
                self.since_snapshot.0 += encoded_entry.encoded().len() as u64;
                let entry = encoded_entry.take().map_err(io::Error::other)?;
                let traceparent = entry.traceparent.clone();
                let span = self.start_apply_span(&traceparent);
                let applied = self.current.apply_partial(entry);
                load::check_machine_version(&self.current).map_err(io::Error::other)?;
                self.collect_writes(&applied, writes);
                self.record_trace(span, traceparent, &applied);
                Ok(applied)
            }
        }
    }

    /// Appends the database writes for an applied entry to `writes`.
    fn collect_writes(&mut self, applied: &Applied, writes: &mut Vec<Write>) {
        applied.changes.iter().for_each(|change| self.event_runs.add(change, writes));
        let generation = self.generation;
        applied.changes.iter().for_each(|change| objects::write_change(generation, change, writes));
        let mut put = |key, value| writes.push((keys::STATE, key, value));
        let state = &self.current.state;
        for client in &applied.touched.sessions {
            let session = state.session(client).map(|session| session.encode_to_vec());
            put(keys::state(generation, keys::tag::SESSION, client.as_bytes()), session);
        }
        for (client, sequence) in &applied.touched.session_writes {
            let encoded_session = state.session_write(client, *sequence).map(|write| {
                let session = Session { client: client.clone(), writes: vec![write], ..Session::default() };
                session.encode_to_vec()
            });
            put(keys::session_write(generation, client, *sequence), encoded_session);
        }
        for node in &applied.touched.leases {
            let lease = state.lease(node).map(|lease| lease.encode_to_vec());
            put(keys::state(generation, keys::tag::LEASE, node.as_bytes()), lease);
        }
        for key in &applied.touched.access {
            let record = state.access_record(key).map(|record| record.encode_to_vec());
            put(keys::state(generation, keys::tag::ACCESS, key.as_bytes()), record);
        }
    }

    /// Returns the writes that end every batch: state metadata, digest, membership and last applied log ID.
    fn batch_trailer(&self) -> Vec<Write> {
        let put = |tag, value: Vec<u8>| (keys::STATE, keys::state(self.generation, tag, &[]), Some(value));
        let membership = codec::encode_stored_membership(&self.membership).encode_to_vec();
        let mut writes = vec![
            put(keys::tag::META, self.current.meta().encode_to_vec()),
            put(keys::tag::DIGEST, self.current.state.digest_hex().into_bytes()),
            put(keys::tag::MEMBERSHIP, membership),
        ];
        if let Some(id) = &self.applied {
            writes.push(put(keys::tag::APPLIED, codec::encode_log_id(id).encode_to_vec()));
        }
        writes
    }

    /// Publishes the state, responds to the proposers, and then queues the batch without waiting for it to be written.
    async fn publish_and_persist(&mut self, mut writes: Vec<Write>, responses: Responses) -> io::Result<()> {
        self.publish();
        self.spans.clear();
        for (responder, outcome) in responses {
            responder.send(outcome);
        }
        failpoint::pass(Point::Answered);
        self.event_runs.finish_batch(self.current.history.compacted(), &mut writes);
        writes.extend(self.batch_trailer());
        self.writer.write_deferred(writes).await
    }

    /// Writes a snapshot's state as a new generation, then activates it with one synced write.
    async fn switch_generation(&mut self, meta: &SnapshotMeta, installed: Snapshot) -> io::Result<()> {
        let (old, new) = (self.generation, self.generation + 1);
        let new_range = (new.to_be_bytes().to_vec(), (new + 1).to_be_bytes().to_vec());
        let new_range = (keys::STATE, new_range.0, new_range.1);
        self.writer.write(Vec::new(), Some(new_range), false).await?;
        for batch in snapshot::write_batches(new, &installed, MAX_BATCH_BYTES) {
            self.writer.write(batch, None, false).await?;
            failpoint::pass(Point::HalfInstalled);
        }
        self.event_runs =
            EventRuns::new(new, (installed.history.compacted() + 1..=installed.history.newest()).collect());
        self.current = installed;
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.generation = new;
        let mut writes = self.batch_trailer();
        let generation_bytes = Some(new.to_be_bytes().to_vec());
        writes.push((keys::META, keys::GENERATION.to_vec(), generation_bytes));
        self.writer.write(writes, None, true).await?;
        failpoint::pass(Point::Installed);
        // After a crash at this point, the next start deletes the old generation.
        let old_range = (keys::STATE, old.to_be_bytes().to_vec(), new.to_be_bytes().to_vec());
        self.writer.write(Vec::new(), Some(old_range), false).await
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + openraft::OptionalSend,
    {
        let mut chunks = entries.ready_chunks(MAX_BATCH_ENTRIES);
        while let Some(chunk) = chunks.next().await {
            let (mut writes, mut bytes) = (Vec::new(), 0);
            let mut responses = Responses::new();
            for item in chunk {
                let ((entry, responder), writes_before) = (item?, writes.len());
                let applied = self.apply_and_checkpoint(entry, &mut writes)?;
                responses.extend(responder.map(|responder| (responder, applied.full_outcome())));
                bytes += writer::total_bytes(&writes[writes_before..]);
                if bytes > MAX_BATCH_BYTES {
                    bytes = 0;
                    self.publish_and_persist(std::mem::take(&mut writes), std::mem::take(&mut responses)).await?;
                }
            }
            self.publish_and_persist(writes, responses).await?;
        }
        Ok(())
    }

    /// Postpones the snapshot until the log has grown by the size of the last one, so that snapshots cost no more I/O
    /// than the log, however large the state is. `MAX_ENTRIES_BETWEEN_SNAPSHOTS` bounds the delay.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        let (bytes, entries) = self.since_snapshot;
        if !force && bytes < self.snapshots.length() && entries < MAX_ENTRIES_BETWEEN_SNAPSHOTS {
            return None;
        }
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        self.since_snapshot = (0, 0);
        // This runs between batches, so the state and its log position are consistent.
        let meta = SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() };
        self.snapshots.builder(meta, self.current.clone())
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotFile) -> Result<(), io::Error> {
        let file = snapshot.clone();
        let decoded = spawn_blocking(move || file.decode()).await;
        let (file_meta, installed) = decoded.map_err(io::Error::other)??;
        if file_meta != *meta {
            return Err(io::Error::other("the snapshot does not match its announced metadata"));
        }
        load::check_machine_version(&installed).map_err(io::Error::other)?;
        // Store the file first. After a crash, the next start finds a snapshot ahead of the state and installs it.
        let store = self.snapshots.clone();
        let last_log_id = meta.last_log_id;
        let adopted = spawn_blocking(move || store.make_current(&snapshot, last_log_id)).await;
        adopted.map_err(io::Error::other)??;
        failpoint::pass(Point::SnapshotAdopted);
        self.switch_generation(meta, installed).await?;
        self.publish();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<RaftSnapshot>, io::Error> {
        let store = self.snapshots.clone();
        let current = spawn_blocking(move || store.current()).await;
        current.map_err(io::Error::other)?
    }
}
