//! Rebuilds the history from stored events.

use super::{DecodedSlot, Event, History, HistoryError, PartialRecords, affects_dns};
use crate::Packed;
use crate::large_endpoints::both_large;
use fairlead_proto::internal::v1::StoredEvent;
use fairlead_proto::model::Key;
use std::collections::BTreeMap;

/// Builds a [`History`] from stored events in revision order.
///
/// The `lookup` parameter of its methods returns the current encoding of an object. Equal encodings share one
/// allocation.
pub struct HistoryLoader {
    history: History,
    /// The revision of each object's newest event, if that event was stored without the new object.
    incomplete: BTreeMap<Key, u64>,
    /// The revisions of the partial events of each large Endpoints object, since its last complete one.
    partial: BTreeMap<Key, Vec<u64>>,
}

impl HistoryLoader {
    /// Creates an empty loader that skips records at or below `compacted`.
    #[must_use]
    pub fn new(compacted: u64) -> Self {
        let history = History { compacted, ..History::default() };
        Self { history, incomplete: BTreeMap::new(), partial: BTreeMap::new() }
    }

    /// Adds the next stored event.
    ///
    /// # Errors
    /// Returns [`HistoryError`] if it does not directly follow the newest event or has no object.
    pub fn add(&mut self, record: StoredEvent, lookup: impl Fn(&Key) -> Option<Packed>) -> Result<(), HistoryError> {
        let (after, found) = (self.history.newest(), record.revision);
        if found <= self.history.compacted {
            return Ok(());
        }
        if found != after.saturating_add(1) {
            return Err(HistoryError::Gap { after, found });
        }
        let (old, new) = (record.old.as_ref(), record.new.as_ref());
        let identifying_object = new.or(old).filter(|object| object.kind.is_some());
        let key = identifying_object.ok_or(HistoryError::Empty(found))?.key();
        let (at_ms, by) = (record.at_ms, record.by.as_str().into());
        // An update that was stored without its new object is marked like a deletion, which errs on the safe side.
        let affects_dns = affects_dns(key.kind, old, new);
        let decoded = DecodedSlot::closed();
        if both_large(old, new).is_some() {
            self.partial.entry(key.clone()).or_default().push(found);
            let partial = PartialRecords::new(old, new);
            self.history.insert(found, Event { at_ms, key, old: None, new: None, partial, by, affects_dns, decoded });
            return Ok(());
        }
        let old = self.history.share_old_encoding(old.map(Packed::new), old);
        if let Some(revisions) = self.partial.remove(&key) {
            self.complete_partial_events(&revisions, old.clone())?;
        }
        if let (Some(previous_revision), Some(old)) = (self.incomplete.remove(&key), &old) {
            self.complete(previous_revision, old.clone());
        }
        if record.new_follows {
            self.incomplete.insert(key.clone(), found);
        }
        let new = new.map(Packed::new);
        let new = new.map(|new| lookup(&key).filter(|existing| *existing == new).unwrap_or(new));
        // Use the old object as a placeholder until the new one is known. `None` would mean a deletion.
        let new = if record.new_follows { old.clone() } else { new };
        self.history.insert(found, Event { at_ms, key, old, new, partial: None, by, affects_dns, decoded });
        Ok(())
    }

    /// Fills in the new object of an event that was stored without it.
    fn complete(&mut self, revision: u64, new: Packed) {
        let old = self.history.events.get(revision).and_then(|event| event.old.clone());
        self.set_objects(revision, old, new);
    }

    /// Fills in both objects of consecutive partial events, by undoing one after another from the `newest` version.
    fn complete_partial_events(&mut self, revisions: &[u64], newest: Option<Packed>) -> Result<(), HistoryError> {
        let mut next = newest;
        for &revision in revisions.iter().rev() {
            let undo = |new: Packed| {
                let event = self.history.events.get(revision)?;
                let [before, after] = event.partial.as_ref()?.decode(event.complete());
                let old = new.as_large()?.with_change(after.as_endpoints()?, before.as_endpoints()?);
                Some((Packed::from(old), new))
            };
            let (old, new) = next.and_then(undo).ok_or(HistoryError::Empty(revision))?;
            self.set_objects(revision, Some(old.clone()), new);
            next = Some(old);
        }
        Ok(())
    }

    fn set_objects(&mut self, revision: u64, old: Option<Packed>, new: Packed) {
        let Some(event) = self.history.events.get(revision).cloned() else { return };
        let (key, by) = (event.key.clone(), event.by.clone());
        let partial = event.partial.clone().map(|partial| partial.sharing([old.as_ref(), Some(&new)]));
        self.history.bytes = self.history.bytes.saturating_sub(event.size_bytes());
        let event = Event { key, old, new: Some(new), partial, by, decoded: DecodedSlot::closed(), ..*event };
        self.history.insert(revision, event);
    }

    /// Returns the revision of the newest event, or the compaction revision if there are no events.
    #[must_use]
    pub fn newest(&self) -> u64 {
        self.history.newest()
    }

    /// Completes the events that still lack their new object from the current state, and returns the history.
    ///
    /// # Errors
    /// Returns [`HistoryError::Empty`] if such an object is missing from the state.
    pub fn finish(mut self, lookup: impl Fn(&Key) -> Option<Packed>) -> Result<History, HistoryError> {
        for (key, revision) in std::mem::take(&mut self.incomplete) {
            let new = lookup(&key).ok_or(HistoryError::Empty(revision))?;
            self.complete(revision, new);
        }
        for (key, revisions) in std::mem::take(&mut self.partial) {
            self.complete_partial_events(&revisions, lookup(&key))?;
        }
        Ok(self.history)
    }
}
