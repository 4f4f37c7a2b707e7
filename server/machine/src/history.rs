//! The history of recent changes (the event window), from which watches resume and deltas are computed.
//!
//! It is a persistent data structure, so cloning is O(1). It depends only on the log, so it is the same on every
//! server.
//!
//! Invariant: the history holds exactly one event for every revision after [`History::compacted`]. It holds at most
//! [`MAX_HISTORY_EVENTS`] events and, unless only the newest event remains, at most [`MAX_HISTORY_BYTES`] of encoded
//! objects. Storage holds the same events, each written in the same batch as its change.
//!
//! Events are stored encoded, which takes a fifth of the memory. The first reader that decodes one of the newest
//! `DECODED_EVENTS` leaves the result for the others, so an event that nobody reads is never kept decoded.
//! An event between two [large Endpoints objects](crate::large_endpoints) counts and stores only what changed.

mod changed_objects;
mod decoded;
mod dns_mark;
pub(crate) mod entries;
mod loader;
mod partial_records;

pub use changed_objects::ChangedObjects;
pub use loader::HistoryLoader;

use crate::change::encode_event;
use crate::chunked_queue::ChunkedQueue;
use crate::{Change, Encoded, Packed, is_stored_decoded};
use decoded::DecodedSlot;
use dns_mark::affects_dns;
use fairlead_proto::internal::v1::StoredEvent;
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{Kind, Object};
use partial_records::{Complete, PartialRecords};
use rpds::RedBlackTreeMapSync;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of events in the history.
pub const MAX_HISTORY_EVENTS: u64 = 16_384;
/// Maximum encoded size of the objects in the history, in bytes. Without it, large Endpoints objects could exhaust the
/// memory long before [`MAX_HISTORY_EVENTS`] is reached.
pub const MAX_HISTORY_BYTES: usize = 256 << 20;
/// The number of newest events that may be cached decoded. Thousands of up-to-date watchers and nodes read these, and
/// would otherwise each decode them.
const DECODED_EVENTS: u64 = 1_024;
/// The encoded size of those events, unless only the newest is cached.
const DECODED_BYTES: usize = 8 << 20;

/// The recent changes of a cluster, in revision order.
#[derive(Clone, Debug, Default)]
pub struct History {
    events: ChunkedQueue<Arc<Event>>,
    compacted: u64,
    bytes: usize,
    /// The number of newest events that may be cached decoded, and their [`Event::decoded_bytes`].
    decoded: (u64, usize),
    /// The revision of the latest deletion of each namespace that was deleted within the history.
    deleted_namespaces: RedBlackTreeMapSync<String, u64>,
}

/// One encoded change. `old` shares its allocation with `new` of the object's previous event.
#[derive(Debug)]
struct Event {
    at_ms: u64,
    key: Key,
    old: Option<Packed>,
    new: Option<Packed>,
    /// What differs between `old` and `new`, if both are large Endpoints objects.
    partial: Option<PartialRecords>,
    by: Arc<str>,
    /// False if the change certainly leaves the DNS zone as it is.
    affects_dns: bool,
    /// Open while the event is among the newest [`DECODED_EVENTS`].
    decoded: DecodedSlot,
}

impl Event {
    fn complete(&self) -> Complete<'_> {
        [self.old.as_ref(), self.new.as_ref()]
    }

    /// Returns the change, which is partial if the event is.
    fn change(&self, revision: u64) -> Arc<Change> {
        self.decoded.get_or_decode(|| {
            let [old, new] = match &self.partial {
                Some(partial) => partial.decode(self.complete()).map(Some),
                None => [&self.old, &self.new].map(|packed| packed.as_ref().map(Packed::decode)),
            };
            let encoded = Encoded { old: self.old.clone(), new: self.new.clone() };
            let (at_ms, key, by) = (self.at_ms, self.key.clone(), self.by.clone());
            Arc::new(Change { revision, at_ms, key, old, new, by, encoded })
        })
    }

    /// Returns the complete object as it was before this event.
    fn old_object(&self) -> Option<ObjectRef> {
        let cached = self.decoded.get();
        cached.map_or_else(|| self.old.as_ref().map(Packed::decode), |change| change.complete_old())
    }

    /// Returns true if this event deleted a namespace.
    fn is_namespace_deletion(&self) -> bool {
        self.key.kind == Kind::Namespace && self.new.is_none()
    }

    /// Returns the encoded size of what the decoded change holds.
    fn decoded_bytes(&self) -> usize {
        match &self.partial {
            Some(_) => self.size_bytes(),
            None => self.old.iter().chain(&self.new).map(Packed::size_bytes).sum(),
        }
    }

    /// Returns the number of bytes that this event counts towards [`MAX_HISTORY_BYTES`].
    fn size_bytes(&self) -> usize {
        match &self.partial {
            Some(partial) => partial.size_bytes(),
            None => self.new.as_ref().or(self.old.as_ref()).map_or(0, Packed::size_bytes),
        }
    }
}

/// The requested events are no longer in the history. The caller must read the full state again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("events up to revision {oldest} have been compacted")]
pub struct Compacted {
    /// The oldest revision from which a watch can resume.
    pub oldest: u64,
}

/// Why stored events do not form a valid history.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HistoryError {
    /// The event with this revision has no object.
    #[error("the stored event at revision {0} has no object")]
    Empty(u64),
    /// A revision is missing or duplicated.
    #[error("the stored history has a gap: revision {found} follows revision {after}")]
    Gap {
        /// The last revision before the gap.
        after: u64,
        /// The revision of the event that followed it.
        found: u64,
    },
}

impl History {
    /// Returns an empty history in which everything up to `revision` is compacted.
    pub(crate) fn starting_after(revision: u64) -> Self {
        Self { compacted: revision, ..Self::default() }
    }

    /// Appends a change and evicts the oldest events that exceed the limits.
    ///
    /// Returns the new compaction revision if any were evicted. A large event can evict several.
    pub fn push(&mut self, change: &Arc<Change>) -> Option<u64> {
        let (at_ms, key, Encoded { old, new }) = (change.at_ms, change.key.clone(), change.encoded.clone());
        // For kinds that the state stores encoded, `old` already shares its bytes with the event that wrote it.
        let old = if is_stored_decoded(key.kind) { self.share_old_encoding(old, change.old.as_deref()) } else { old };
        let partial =
            change.may_be_partial().then(|| PartialRecords::new(change.old.as_deref(), change.new.as_deref()));
        let partial = partial.flatten().map(|partial| partial.sharing([old.as_ref(), new.as_ref()]));
        let affects_dns = affects_dns(key.kind, change.old.as_deref(), change.new.as_deref());
        let (by, decoded) = (change.by.clone(), DecodedSlot::open());
        self.add(change.revision, Event { at_ms, key, old, new, partial, by, affects_dns, decoded })
    }

    /// Returns the encoding of `old` held by the event that wrote it, so that both share one allocation. Falls back to
    /// `encoded`.
    fn share_old_encoding(&self, encoded: Option<Packed>, old: Option<&Object>) -> Option<Packed> {
        let previous_event = old.and_then(|old| self.events.get(old.metadata().revision));
        let existing =
            previous_event.and_then(|event| event.new.as_ref()).filter(|existing| encoded.as_ref() == Some(existing));
        existing.cloned().or(encoded)
    }

    fn add(&mut self, revision: u64, event: Event) -> Option<u64> {
        let before = self.compacted;
        let (mut count, mut bytes) = (self.decoded.0 + 1, self.decoded.1 + event.decoded_bytes());
        self.insert(revision, event);
        while count > 1 && (count > DECODED_EVENTS || bytes > DECODED_BYTES) {
            count -= 1;
            if let Some(event) = self.events.get(revision.saturating_sub(count)) {
                event.decoded.close();
                bytes = bytes.saturating_sub(event.decoded_bytes());
            }
        }
        self.decoded = (count, bytes);
        self.shrink_to(MAX_HISTORY_BYTES);
        (self.compacted > before).then_some(self.compacted)
    }

    /// Evicts the oldest events until the rest count as at most `max_bytes`, or only one is left.
    pub fn shrink_to(&mut self, max_bytes: usize) {
        while self.len() > MAX_HISTORY_EVENTS || (self.bytes > max_bytes && self.len() > 1) {
            let Some((revision, event)) = self.events.pop_front() else { break };
            self.bytes = self.bytes.saturating_sub(event.size_bytes());
            self.compacted = revision;
            if event.is_namespace_deletion() && self.namespace_deleted_at(&event.key.name) == revision {
                self.deleted_namespaces.remove_mut(&event.key.name);
            }
        }
    }

    fn insert(&mut self, revision: u64, event: Event) {
        self.bytes = self.bytes.saturating_add(event.size_bytes());
        if event.is_namespace_deletion() {
            self.deleted_namespaces.insert_mut(event.key.name.clone(), revision);
        }
        self.events.insert(revision, Arc::new(event));
    }

    /// Returns the compaction revision. Events at or below it have been evicted.
    #[must_use]
    pub fn compacted(&self) -> u64 {
        self.compacted
    }

    /// Returns the revision at which a namespace with this name was last deleted, or 0 if the history has no such
    /// deletion.
    #[must_use]
    pub fn namespace_deleted_at(&self, namespace: &str) -> u64 {
        self.deleted_namespaces.get(namespace).copied().unwrap_or_default()
    }

    /// Returns all changes after `revision`, in order. There are none if it is the newest or a future revision.
    ///
    /// # Errors
    /// Returns [`Compacted`] if some of them have been evicted.
    pub fn after(&self, revision: u64) -> Result<impl Iterator<Item = Arc<Change>> + '_, Compacted> {
        Ok(self.partial_after(revision)?.map(Change::into_complete))
    }

    /// Like [`Self::after`], but the changes can be partial. See [`Change`].
    ///
    /// # Errors
    /// Returns [`Compacted`] if some of them have been evicted.
    pub fn partial_after(&self, revision: u64) -> Result<impl Iterator<Item = Arc<Change>> + '_, Compacted> {
        Ok(self.events_after(revision)?.map(|(revision, event)| event.change(revision)))
    }

    /// Like [`Self::after`], but for one object. The events of other objects are not decoded.
    ///
    /// # Errors
    /// Returns [`Compacted`] if events after that revision have been evicted.
    pub fn object_changes<'a>(
        &'a self,
        key: &'a Key,
        after: u64,
    ) -> Result<impl Iterator<Item = Arc<Change>> + 'a, Compacted> {
        Ok(self.partial_object_changes(key, after)?.map(Change::into_complete))
    }

    /// Like [`Self::object_changes`], but the changes can be partial. See [`Change`].
    ///
    /// # Errors
    /// Returns [`Compacted`] if events after that revision have been evicted.
    pub fn partial_object_changes<'a>(
        &'a self,
        key: &'a Key,
        after: u64,
    ) -> Result<impl Iterator<Item = Arc<Change>> + 'a, Compacted> {
        let matching = self.events_after(after)?.filter(|(_, event)| event.key == *key);
        Ok(matching.map(|(revision, event)| event.change(revision)))
    }

    /// Returns the changes after revision `after` to the objects that `is_wanted` selects, newest first. They can be
    /// partial, and each is decoded only when the iterator reaches it.
    ///
    /// # Errors
    /// Returns [`Compacted`] if events after that revision have been evicted.
    pub fn partial_newest_first(
        &self,
        after: u64,
        is_wanted: impl Fn(&Key) -> bool,
    ) -> Result<impl ExactSizeIterator<Item = Arc<Change>>, Compacted> {
        let matching: Vec<_> = self.events_after(after)?.filter(|(_, event)| is_wanted(&event.key)).collect();
        Ok(matching.into_iter().rev().map(|(revision, event)| event.change(revision)))
    }

    /// Returns each object of `kinds` that changed after `revision`, as it was at that revision, or `None` for one that
    /// did not exist then.
    ///
    /// # Errors
    /// Returns [`Compacted`] if events after that revision have been evicted.
    pub fn objects_of_kinds_at(
        &self,
        kinds: &[Kind],
        revision: u64,
    ) -> Result<BTreeMap<Key, Option<ObjectRef>>, Compacted> {
        let mut objects = BTreeMap::new();
        for (_, event) in self.events_after(revision)? {
            if kinds.contains(&event.key.kind) && !objects.contains_key(&event.key) {
                objects.insert(event.key.clone(), event.old_object());
            }
        }
        Ok(objects)
    }

    fn events_after(&self, revision: u64) -> Result<impl Iterator<Item = (u64, &Arc<Event>)>, Compacted> {
        if revision < self.compacted {
            return Err(Compacted { oldest: self.compacted });
        }
        Ok(self.events.iter_from(revision.saturating_add(1)))
    }

    /// Returns the number of events.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.events.indexes().count() as u64
    }

    /// Returns true if there are no events.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.events.indexes().is_empty()
    }

    /// Returns all events as snapshot records, oldest first.
    pub fn records(&self) -> impl Iterator<Item = StoredEvent> + '_ {
        self.events.iter_from(0).map(|(revision, event)| event.change(revision).to_stored())
    }

    /// Like [`Self::records`], but returns each record encoded.
    pub fn encoded(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        let event = |(revision, event): (u64, &Arc<Event>)| {
            let head = StoredEvent { revision, at_ms: event.at_ms, ..StoredEvent::default() };
            let [old, new] = match &event.partial {
                Some(partial) => partial.encodings(event.complete()).map(Some),
                None => [&event.old, &event.new].map(|packed| packed.as_ref().map(Packed::encoding)),
            };
            encode_event(&head, &event.by, old.as_deref(), new.as_deref())
        };
        self.events.iter_from(0).map(event)
    }

    /// Returns the revision of the newest event, or the compaction revision if there are no events.
    #[must_use]
    pub fn newest(&self) -> u64 {
        self.events.indexes().next_back().unwrap_or(self.compacted)
    }

    /// Builds a history from records in revision order. Records at or below `compacted` are skipped.
    ///
    /// # Errors
    /// Returns [`HistoryError`] unless the records follow `compacted` without a gap and each has an object.
    #[cfg(any(test, feature = "fixtures"))]
    pub fn from_records(compacted: u64, records: impl IntoIterator<Item = StoredEvent>) -> Result<Self, HistoryError> {
        let mut loader = HistoryLoader::new(compacted);
        for record in records {
            loader.add(record, |_| None)?;
        }
        loader.finish(|_| None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{Namespace, ObjectMeta};
    use proptest::prelude::*;
    use prost::Message as _;

    fn object(revision: u64, bytes: usize) -> ObjectRef {
        let metadata =
            ObjectMeta { name: "x".into(), revision, last_applied: "y".repeat(bytes), ..ObjectMeta::default() };
        Arc::new(Object::from(Namespace { metadata: Some(metadata), ..Namespace::default() }))
    }

    fn change(revision: u64, bytes: usize) -> Change {
        let (old, new) = ((revision > 1).then(|| object(revision - 1, 0)), Some(object(revision, bytes)));
        let encode = |object: &Option<ObjectRef>| object.as_deref().map(Packed::new);
        let encoded = Encoded { old: encode(&old), new: encode(&new) };
        let (key, by) = (Key::new(Kind::Namespace, "", "x"), format!("user:{revision}").into());
        Change { revision, at_ms: revision, key, old, new, by, encoded }
    }

    fn add(history: &mut History, change: Change) -> Option<u64> {
        history.push(&Arc::new(change))
    }

    fn history_with(count: u64) -> History {
        let mut history = History::default();
        for revision in 1..=count {
            add(&mut history, change(revision, 0));
        }
        history
    }

    #[test]
    fn retains_newest_events_and_reports_compaction() {
        let mut history = history_with(MAX_HISTORY_EVENTS);
        assert_eq!((history.compacted(), history.len()), (0, MAX_HISTORY_EVENTS));
        assert_eq!(add(&mut history, change(MAX_HISTORY_EVENTS + 1, 0)), Some(1));
        for revision in MAX_HISTORY_EVENTS + 2..=MAX_HISTORY_EVENTS + 10 {
            assert_eq!(add(&mut history, change(revision, 0)), Some(revision - MAX_HISTORY_EVENTS));
        }
        assert_eq!(history.after(9).err(), Some(Compacted { oldest: 10 }));
        assert_eq!(history.after(10).unwrap().count() as u64, MAX_HISTORY_EVENTS);
        let last: Vec<_> = history.after(MAX_HISTORY_EVENTS + 8).unwrap().map(|change| change.revision).collect();
        assert_eq!(last, [MAX_HISTORY_EVENTS + 9, MAX_HISTORY_EVENTS + 10]);
        assert_eq!(history.after(u64::MAX).unwrap().count(), 0);
    }

    #[test]
    fn events_are_unchanged_after_leaving_decoded_cache() {
        let count = DECODED_EVENTS + 10;
        let history = history_with(count);
        for (revision, event) in (1..).zip(history.after(0).unwrap()) {
            assert_eq!(*event, change(revision, 0));
        }
        let is_recent = |revision: u64| history.events.get(revision).unwrap().decoded.get().is_some();
        assert!(!is_recent(count - DECODED_EVENTS) && is_recent(count - DECODED_EVENTS + 1));
        let (key, other) = (Key::new(Kind::Namespace, "", "x"), Key::new(Kind::Namespace, "", "y"));
        let found =
            |key: &Key| history.object_changes(key, 7).unwrap().map(|change| change.revision).collect::<Vec<_>>();
        assert_eq!((found(&key).first(), found(&key).len() as u64, found(&other).len()), (Some(&8), count - 7, 0));
        assert_eq!(history.object_changes(&key, 0).unwrap().count() as u64, count);
        assert_eq!(
            history.objects_of_kinds_at(&Kind::ALL, 7).unwrap(),
            BTreeMap::from([(key.clone(), Some(object(7, 0)))])
        );
        assert_eq!(history.objects_of_kinds_at(&Kind::ALL, 0).unwrap(), BTreeMap::from([(key, None)]));
    }

    #[test]
    fn only_recent_events_that_were_read_are_kept_decoded() {
        let mut history = history_with(3);
        let is_decoded = |history: &History, revision| history.events.get(revision).unwrap().decoded.get().is_some();
        let read_second = |history: &History| history.partial_after(1).unwrap().next().unwrap();
        assert!(Arc::ptr_eq(&read_second(&history), &read_second(&history)), "readers share one decoded change");
        assert_eq!([1, 2, 3].map(|revision| is_decoded(&history, revision)), [false, true, false]);

        let earlier = history.clone();
        for revision in 4..=DECODED_EVENTS + 2 {
            add(&mut history, change(revision, 0));
        }
        assert_eq!(*read_second(&earlier), change(2, 0));
        assert!(!is_decoded(&history, 2), "a reader of an earlier snapshot must not fill the cache again");
    }

    #[test]
    fn consecutive_events_share_encoded_objects() {
        let current = Packed::new(&object(10, 0));
        let mut loader = HistoryLoader::new(0);
        for record in history_with(10).records() {
            loader.add(record, |_| Some(current.clone())).unwrap();
        }
        let history = loader.finish(|_| None).unwrap();
        let pointer = |packed: &Option<Packed>| packed.as_ref().unwrap().bytes().as_ptr();
        for history in [&history_with(10), &history] {
            let event = |revision: u64| history.events.get(revision).unwrap();
            assert!((1..10).all(|revision| pointer(&event(revision).new) == pointer(&event(revision + 1).old)));
        }
        assert_eq!(pointer(&history.events.get(10).unwrap().new), current.bytes().as_ptr());
    }

    #[test]
    fn oversized_event_evicts_others_but_not_itself() {
        let mut history = history_with(10);
        assert_eq!(add(&mut history, change(11, MAX_HISTORY_BYTES)), Some(10));
        assert_eq!((history.len(), history.compacted()), (1, 10));
        assert_eq!(add(&mut history, change(12, 0)), Some(11));
        assert_eq!(history.after(11).unwrap().count(), 1);
    }

    #[test]
    fn loading_rejects_gaps_and_skips_compacted_records() {
        let mut records: Vec<_> = history_with(10).records().collect();
        assert_eq!(History::from_records(4, records.clone()).unwrap().len(), 6);
        records.remove(6);
        assert_eq!(History::from_records(0, records.clone()).err(), Some(HistoryError::Gap { after: 6, found: 8 }));
        records.truncate(3);
        records[2].new = None;
        records[2].old = None;
        assert_eq!(History::from_records(0, records).err(), Some(HistoryError::Empty(3)));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn resume_yields_each_later_event_once(count in 0_u64..200, from in 0_u64..210) {
            let history = history_with(count);
            let seen: Vec<u64> = history.after(from).unwrap().map(|change| change.revision).collect();
            prop_assert_eq!(seen, (from + 1..=count).collect::<Vec<_>>());
        }

        #[test]
        fn restores_events_stored_without_new_object(count in 0_u64..100, cut in any::<u64>()) {
            let history = history_with(count);
            let last = history.events.iter_from(0).last().and_then(|(_, event)| event.new.clone());
            // Simulate compaction at an arbitrary revision.
            let mut loader = HistoryLoader::new(cut % (count + 1));
            for change in history.after(0).unwrap() {
                loader.add(StoredEvent::decode(&*change.encode_stored()).unwrap(), |_| None).unwrap();
            }
            let restored = loader.finish(|_| last.clone()).unwrap();
            let expected = history.after(restored.compacted()).unwrap().collect::<Vec<_>>();
            prop_assert_eq!(restored.after(restored.compacted()).unwrap().collect::<Vec<_>>(), expected);
            prop_assert_eq!(restored.namespace_deleted_at("x"), 0, "the namespace was updated, not deleted");
            prop_assert_eq!(restored.bytes, restored.events.iter_from(0).map(|(_, event)| event.size_bytes()).sum::<usize>());
        }

        #[test]
        fn records_round_trip(count in 0_u64..100) {
            let history = history_with(count);
            let restored = History::from_records(history.compacted(), history.records()).unwrap();
            prop_assert_eq!(restored.compacted(), history.compacted());
            prop_assert_eq!(restored.bytes, history.bytes);
            prop_assert_eq!(restored.after(0).unwrap().collect::<Vec<_>>(), history.after(0).unwrap().collect::<Vec<_>>());
        }
    }
}
