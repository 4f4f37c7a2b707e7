//! The window of events in the store: those that were applied together are one record, a run, under the revision of the last. A key
//! costs RocksDB more than an event's bytes do, once when it comes and once when it goes.
//!
//! INVARIANT: a run leaves the store in the batch in which its last event leaves the window. Loading passes over its others.

use crate::machine::Change;
use crate::storage::codec::{self, CodecError};
use crate::storage::keys;
use crate::storage::writer::Write;
use fairlead_proto::internal::v1::{StoredEvent, StoredRun};
use fairlead_proto::wire::begin_field;
use std::collections::VecDeque;

/// Tag of a [`StoredRun`]'s events.
const EVENTS: u32 = 15;
/// Events of a run, and its bytes, give or take an event.
const RUN: u64 = 64;
const RUN_BYTES: usize = 64 * 1024;

/// The runs of one generation.
pub(super) struct Runs {
    generation: u64,
    /// Last revisions of those that are stored, in order.
    stored: VecDeque<u64>,
    /// The one in the making, and its last revision.
    open: (Vec<u8>, u64),
}

impl Runs {
    pub(super) fn new(generation: u64, stored: VecDeque<u64>) -> Self {
        Self { generation, stored, open: (Vec::new(), 0) }
    }

    /// Adds the next event.
    pub(super) fn add(&mut self, change: &Change, writes: &mut Vec<Write>) {
        let (event, (run, last)) = (change.encode_stored(), &mut self.open);
        begin_field(EVENTS, event.len(), run);
        run.extend_from_slice(&event);
        *last = change.revision;
        if run.len() >= RUN_BYTES || last.is_multiple_of(RUN) {
            self.close(writes);
        }
    }

    /// Ends a batch, after which the window begins behind `compacted`.
    pub(super) fn end(&mut self, compacted: u64, writes: &mut Vec<Write>) {
        self.close(writes);
        while let Some(gone) = self.stored.pop_front_if(|last| *last <= compacted) {
            writes.push((keys::STATE, keys::events(self.generation, gone), None));
        }
    }

    fn close(&mut self, writes: &mut Vec<Write>) {
        let (run, last) = &mut self.open;
        if !run.is_empty() {
            writes.push((keys::STATE, keys::events(self.generation, *last), Some(run.clone())));
            self.stored.push_back(*last);
            run.clear();
            run.shrink_to(2 * RUN_BYTES);
        }
    }
}

/// The events of a record: a run, or one alone, as installed snapshots and earlier formats have them.
pub(super) fn decode(record: &[u8]) -> Result<Vec<StoredEvent>, CodecError> {
    let StoredRun { events } = codec::decode("event", record)?;
    Ok(if events.is_empty() { vec![codec::decode("event", record)?] } else { events })
}
