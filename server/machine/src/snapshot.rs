//! The state together with its history, and its conversion to and from records.

use crate::access::access_key;
use crate::applied::Applied;
use crate::apply::apply_partial;
use crate::change::append_field;
use crate::history::{ChangedObjects, History, HistoryLoader};
use crate::records::{DecodeError, SessionMerger};
use crate::state::FORMAT_VERSION;
use crate::state::PodLoader;
use crate::state::State;
use fairlead_proto::internal::v1::{Entry, StateMeta, StateRecord, state_record};
use fairlead_proto::model::Key;
use prost::Message as _;

/// Protobuf field tags of the [`StateRecord`] variants.
const META_RECORD_TAG: u32 = 1;

const OBJECT_RECORD_TAG: u32 = 2;

const EVENT_RECORD_TAG: u32 = 3;

/// A [`State`] together with its [`History`].
///
/// Published snapshots are immutable and shared as `Arc<Snapshot>`. Cloning is O(1).
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    /// The cluster state.
    pub state: State,
    /// The recent changes, up to `state.revision()`.
    pub history: History,
}

impl Snapshot {
    /// Applies an entry to the state and appends its changes to the history.
    pub fn apply(&mut self, entry: Entry) -> Applied {
        self.apply_partial(entry).into_complete()
    }

    /// Like [`Self::apply`], but the returned changes can be partial. See [`crate::Change`].
    pub fn apply_partial(&mut self, entry: Entry) -> Applied {
        if self.state.is_history_pending() {
            self.state.start_history(&entry);
            self.history = History::starting_after(self.state.revision());
        }
        let applied = apply_partial(&mut self.state, entry);
        for change in &applied.changes {
            self.history.push(change);
        }
        applied
    }

    /// Returns the objects that changed after `revision`, or `None` if the history does not cover it.
    #[must_use]
    pub fn changed_since(&self, revision: u64) -> Option<ChangedObjects<'_>> {
        ChangedObjects::new(&self.state, &self.history, revision).ok().filter(|_| revision <= self.state.revision())
    }

    /// Returns the meta record, including the history's compaction revision.
    #[must_use]
    pub fn meta(&self) -> StateMeta {
        StateMeta { compacted: self.history.compacted(), ..self.state.meta() }
    }

    /// Returns all records in the order of a Raft snapshot: the meta record, the rest of the state, then the events.
    pub fn records(&self) -> impl Iterator<Item = StateRecord> + '_ {
        let meta = StateRecord { kind: Some(state_record::Kind::Meta(self.meta())) };
        let state = self.state.records().skip(1);
        let events = self.history.records().map(|event| StateRecord { kind: Some(state_record::Kind::Event(event)) });
        std::iter::once(meta).chain(state).chain(events)
    }

    /// Like [`Self::records`], but returns each record encoded. Objects that are stored encoded are not decoded.
    pub fn encoded_records(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        let record = |tag, message: &[u8]| {
            let mut bytes = Vec::with_capacity(message.len() + 8);
            append_field(tag, message, &mut bytes);
            bytes
        };
        let meta = record(META_RECORD_TAG, &self.meta().encode_to_vec());
        let objects = self.state.encoded_objects().map(move |object| record(OBJECT_RECORD_TAG, &object.encoding()));
        let others = self.state.other_records().map(|record| record.encode_to_vec());
        let events = self.history.encoded().map(move |event| record(EVENT_RECORD_TAG, &event));
        std::iter::once(meta).chain(objects).chain(others).chain(events)
    }

    /// Restores a snapshot from its records.
    ///
    /// Events must be in revision order; other records may be in any order. Memory use is lowest if the meta record
    /// comes first and the events last.
    ///
    /// # Errors
    /// Returns [`DecodeError`] if the records do not form a complete, consistent snapshot.
    pub fn from_records(records: impl IntoIterator<Item = StateRecord>) -> Result<Self, DecodeError> {
        let mut records = records.into_iter().map(|record| record.kind.ok_or(DecodeError::UnknownRecord));
        let mut before_meta = Vec::new();
        let mut loader = loop {
            match records.next().ok_or(DecodeError::NoMeta)?? {
                state_record::Kind::Meta(meta) => break SnapshotLoader::new(&meta)?,
                other => before_meta.push(other),
            }
        };
        for record in before_meta.into_iter().map(Ok).chain(records) {
            loader.add(record?)?;
        }
        loader.finish()
    }
}

/// Builds a [`Snapshot`] from one record at a time. Collecting all records first would take several times as much
/// memory.
pub(super) struct SnapshotLoader {
    state: State,
    history: HistoryLoader,
    sessions: SessionMerger,
    pods: PodLoader,
}

impl SnapshotLoader {
    /// Creates a loader from the meta record.
    pub(super) fn new(meta: &StateMeta) -> Result<Self, DecodeError> {
        if meta.format_version > FORMAT_VERSION {
            return Err(DecodeError::Format(meta.format_version));
        }
        let mut state = State::default();
        state.load_meta(meta).map_err(|problems| {
            DecodeError::Settings(problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))
        })?;
        let history = HistoryLoader::new(meta.compacted);
        Ok(Self { state, history, sessions: SessionMerger::default(), pods: PodLoader::default() })
    }

    /// Adds a record. Session records of the same client are merged, because storage holds a session's header and each
    /// of its writes separately.
    pub(super) fn add(&mut self, record: state_record::Kind) -> Result<(), DecodeError> {
        match record {
            state_record::Kind::Meta(_) => return Err(DecodeError::TwoMetas),
            state_record::Kind::Object(object) => self.state.load_object(object.into(), &mut self.pods)?,
            state_record::Kind::Lease(lease) => self.state.put_lease(lease),
            state_record::Kind::Session(session) => self.sessions.merge(session),
            state_record::Kind::Access(record) => {
                let key = access_key(&record).ok_or(DecodeError::UnknownRecord)?;
                self.state.put_access(&key, Some(record));
            }
            state_record::Kind::Event(event) => self.history.add(event, |key| self.state.packed(key).cloned())?,
        }
        Ok(())
    }

    /// Checks that the history matches the state, and returns the snapshot.
    pub(super) fn finish(mut self) -> Result<Snapshot, DecodeError> {
        self.pods.index(&mut self.state);
        self.sessions.load(&mut self.state);
        let (newest, revision) = (self.history.newest(), self.state.revision());
        if newest != revision {
            return Err(DecodeError::Window { newest, revision });
        }
        let current = |key: &Key| self.state.stored_entry(key).map(|(_, stored)| stored.packed());
        Ok(Snapshot { history: self.history.finish(current)?, state: self.state })
    }
}
