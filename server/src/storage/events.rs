//! On-disk event history. Events that were applied together are stored as one record, called a run, keyed by the
//! revision of its last event. Inserting and later deleting a key costs RocksDB more than an event's bytes do.
//!
//! Invariant: a run is deleted in the batch that compacts its last event out of the history. Loading skips any of its
//! events that are already compacted.

use crate::machine::Change;
use crate::storage::codec::{self, CodecError};
use crate::storage::keys;
use crate::storage::writer::Write;
use fairlead_proto::internal::v1::{StoredEvent, StoredRun};
use fairlead_proto::wire::begin_field;
use std::collections::VecDeque;

/// Protobuf field number of the events in a [`StoredRun`].
const EVENTS_FIELD_TAG: u32 = 15;
/// Maximum number of events in a run.
const MAX_RUN_EVENTS: u64 = 64;
/// A run ends with the event that takes it to this many bytes.
const MAX_RUN_BYTES: usize = 64 * 1024;

/// Groups the events of one state generation into runs.
pub(super) struct EventRuns {
    generation: u64,
    /// Last revision of each stored run, in ascending order.
    stored: VecDeque<u64>,
    /// The encoded run being built, and its last revision.
    pending: (Vec<u8>, u64),
}

impl EventRuns {
    pub(super) fn new(generation: u64, stored: VecDeque<u64>) -> Self {
        Self { generation, stored, pending: (Vec::new(), 0) }
    }

    /// Appends the next event, and adds the run to `writes` if it is full.
    pub(super) fn add(&mut self, change: &Change, writes: &mut Vec<Write>) {
        let (event, (run, last_revision)) = (change.encode_stored(), &mut self.pending);
        begin_field(EVENTS_FIELD_TAG, event.len(), run);
        run.extend_from_slice(&event);
        *last_revision = change.revision;
        if run.len() >= MAX_RUN_BYTES || last_revision.is_multiple_of(MAX_RUN_EVENTS) {
            self.flush_pending(writes);
        }
    }

    /// Flushes the pending run and deletes the runs that end at or before revision `compacted`.
    pub(super) fn finish_batch(&mut self, compacted: u64, writes: &mut Vec<Write>) {
        self.flush_pending(writes);
        while let Some(expired) = self.stored.pop_front_if(|last_revision| *last_revision <= compacted) {
            writes.push((keys::STATE, keys::events(self.generation, expired), None));
        }
    }

    fn flush_pending(&mut self, writes: &mut Vec<Write>) {
        let (run, last_revision) = &mut self.pending;
        if !run.is_empty() {
            writes.push((keys::STATE, keys::events(self.generation, *last_revision), Some(run.clone())));
            self.stored.push_back(*last_revision);
            run.clear();
            run.shrink_to(2 * MAX_RUN_BYTES);
        }
    }
}

/// Decodes an event record: either a run, or a single event as written by snapshot installs and older formats.
pub(super) fn decode(record: &[u8]) -> Result<Vec<StoredEvent>, CodecError> {
    let StoredRun { events } = codec::decode("event", record)?;
    Ok(if events.is_empty() { vec![codec::decode("event", record)?] } else { events })
}
