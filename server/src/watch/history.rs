//! The window of recent events: what a watcher can resume from and a delta is made of. Pure and persistent: a clone
//! costs O(1) and it is the same on every server, as it is a function of the log.
//!
//! INVARIANT: it holds every event after `compacted()`, each revision once; at most [`WINDOW`] events and, but for the
//! newest, [`WINDOW_BYTES`] of encoded objects. Storage keeps the same events, written in the batch that made them.
//!
//! Events are kept encoded, which takes a fifth of the memory; the [`RECENT`] ones as they came, too.

use crate::machine::{Change, Encoded, Packed, encode_event, is_kept_whole};
use crate::watch::dense::Dense;
use fairlead_proto::internal::v1::StoredEvent;
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{Kind, Object};
use rpds::RedBlackTreeMapSync;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

/// Events kept.
pub const WINDOW: u64 = 16_384;
/// Encoded bytes of objects kept: large endpoints records would else fill the memory long before [`WINDOW`] does.
pub const WINDOW_BYTES: usize = 256 << 20;
/// Events that are not decoded for each who reads them: watchers and nodes that keep up are thousands, and read the last few.
const RECENT: u64 = 1_024;

/// The recent events of a cluster, in the order of their revisions.
#[derive(Clone, Debug, Default)]
pub struct History {
    events: Dense<Arc<Event>>,
    compacted: u64,
    bytes: usize,
    /// Namespaces that ended within the window, with the revision of the last time.
    ended: RedBlackTreeMapSync<String, u64>,
}

/// One event, encoded. The old state of an object is the new one of an earlier event, and held once.
#[derive(Debug)]
struct Event {
    at_ms: u64,
    key: Key,
    old: Option<Packed>,
    new: Option<Packed>,
    by: Arc<str>,
    /// As it came, as long as it is recent.
    recent: Mutex<Option<Arc<Change>>>,
}

impl Event {
    fn change(&self, revision: u64) -> Arc<Change> {
        let recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner).clone();
        recent.unwrap_or_else(|| {
            let [old, new] = [&self.old, &self.new].map(|packed| packed.as_ref().map(Packed::object));
            let encoded = Encoded { old: self.old.clone(), new: self.new.clone() };
            let (at_ms, key, by) = (self.at_ms, self.key.clone(), self.by.clone());
            Arc::new(Change { revision, at_ms, key, old, new, by, encoded })
        })
    }

    /// The object before it.
    fn before(&self) -> Option<ObjectRef> {
        match &*self.recent.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(change) => change.old.clone(),
            None => self.old.as_ref().map(Packed::object),
        }
    }

    /// A namespace is gone.
    fn is_end(&self) -> bool {
        self.key.kind == Kind::Namespace && self.new.is_none()
    }

    /// Bytes that it adds to the window.
    fn cost(&self) -> usize {
        self.new.as_ref().or(self.old.as_ref()).map_or(0, |packed| packed.bytes().len())
    }
}

/// The asked-for events are gone; the caller must read the state anew.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("events up to revision {oldest} are compacted")]
pub struct Compacted {
    /// The smallest revision that can be resumed after.
    pub oldest: u64,
}

/// Why stored events are no window.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HistoryError {
    /// An event without an object.
    #[error("stored event {0} lacks its object")]
    Empty(u64),
    /// A revision is missing or doubled.
    #[error("stored event {found} follows {after}: the window has a gap")]
    Gap {
        /// Last revision before the gap.
        after: u64,
        /// Revision found.
        found: u64,
    },
}

impl History {
    /// Adds the next event; forgets the oldest ones beyond the bounds. `Some`: events at or below this
    /// revision are gone now (mostly one; several if a large event came).
    pub fn push(&mut self, change: &Arc<Change>) -> Option<u64> {
        let recent = Mutex::new(Some(change.clone()));
        let (at_ms, key, Encoded { old, new }) = (change.at_ms, change.key.clone(), change.encoded.clone());
        // What the state keeps encoded comes with the bytes that it was written with.
        let old = if is_kept_whole(key.kind) { self.once(old, change.old.as_deref()) } else { old };
        self.add(change.revision, Event { at_ms, key, old, new, by: change.by.clone(), recent })
    }

    /// The encoding of an object's old state: the one that the event has which wrote it.
    fn once(&self, encoded: Option<Packed>, old: Option<&Object>) -> Option<Packed> {
        let written = old.and_then(|old| self.events.get(old.metadata().revision));
        let same = written.and_then(|event| event.new.as_ref()).filter(|same| encoded.as_ref() == Some(same));
        same.cloned().or(encoded)
    }

    fn add(&mut self, revision: u64, event: Event) -> Option<u64> {
        let before = self.compacted;
        self.insert(revision, event);
        if let Some(event) = revision.checked_sub(RECENT).and_then(|left| self.events.get(left)) {
            event.recent.lock().unwrap_or_else(PoisonError::into_inner).take();
        }
        while self.len() > WINDOW || (self.bytes > WINDOW_BYTES && self.len() > 1) {
            let Some((revision, event)) = self.events.pop() else { break };
            self.bytes = self.bytes.saturating_sub(event.cost());
            self.compacted = revision;
            if event.is_end() && self.ended(&event.key.name) == revision {
                self.ended.remove_mut(&event.key.name);
            }
        }
        (self.compacted > before).then_some(self.compacted)
    }

    fn insert(&mut self, revision: u64, event: Event) {
        self.bytes = self.bytes.saturating_add(event.cost());
        if event.is_end() {
            self.ended.insert_mut(event.key.name.clone(), revision);
        }
        self.events.put(revision, Arc::new(event));
    }

    /// Events at or below this revision are gone.
    #[must_use]
    pub fn compacted(&self) -> u64 {
        self.compacted
    }

    /// When a namespace of this name ended last, as far as the window tells; 0 = it didn't.
    #[must_use]
    pub fn ended(&self, namespace: &str) -> u64 {
        self.ended.get(namespace).copied().unwrap_or_default()
    }

    /// Every event after a revision, in order; none if that is the newest or lies in the future.
    ///
    /// # Errors
    /// [`Compacted`] if some of them are gone.
    pub fn after(&self, revision: u64) -> Result<impl Iterator<Item = Arc<Change>> + '_, Compacted> {
        Ok(self.events_after(revision)?.map(|(revision, event)| event.change(revision)))
    }

    /// The same of one object alone, which costs little for all others.
    ///
    /// # Errors
    /// [`Compacted`] if some of them are gone.
    pub fn of<'a>(&'a self, key: &'a Key, after: u64) -> Result<impl Iterator<Item = Arc<Change>> + 'a, Compacted> {
        let own = self.events_after(after)?.filter(|(_, event)| event.key == *key);
        Ok(own.map(|(revision, event)| event.change(revision)))
    }

    /// Each object that changed after a revision, as it was then (`None`: it wasn't there).
    ///
    /// # Errors
    /// [`Compacted`] if some of the events are gone.
    pub fn before(&self, revision: u64) -> Result<BTreeMap<Key, Option<ObjectRef>>, Compacted> {
        let mut before = BTreeMap::new();
        for (_, event) in self.events_after(revision)? {
            if !before.contains_key(&event.key) {
                before.insert(event.key.clone(), event.before());
            }
        }
        Ok(before)
    }

    fn events_after(&self, revision: u64) -> Result<impl Iterator<Item = (u64, &Arc<Event>)>, Compacted> {
        if revision < self.compacted {
            return Err(Compacted { oldest: self.compacted });
        }
        Ok(self.events.from(revision.saturating_add(1)))
    }

    /// Number of events.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.events.numbers().count() as u64
    }

    /// No event.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.events.numbers().is_empty()
    }

    /// The window as it is stored and sent, oldest first.
    pub fn records(&self) -> impl Iterator<Item = StoredEvent> + '_ {
        self.events.from(0).map(|(revision, event)| event.change(revision).to_stored())
    }

    /// The same, each encoded.
    pub fn encoded(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        let event = |(revision, event): (u64, &Arc<Event>)| {
            let head = StoredEvent { revision, at_ms: event.at_ms, ..StoredEvent::default() };
            encode_event(&head, &event.by, (&event.old, &event.new))
        };
        self.events.from(0).map(event)
    }

    /// Revision of the newest event, or where the window begins.
    #[must_use]
    pub fn newest(&self) -> u64 {
        self.events.numbers().next_back().unwrap_or(self.compacted)
    }

    /// A window out of its records, in order, and its compaction point; records at or below that are passed over.
    ///
    /// # Errors
    /// [`HistoryError`] if the records are no window: they must follow `compacted` without a gap.
    #[cfg(test)]
    pub fn from_records(compacted: u64, records: impl IntoIterator<Item = StoredEvent>) -> Result<Self, HistoryError> {
        let mut restoring = Restoring::new(compacted);
        for record in records {
            restoring.add(record, |_| None)?;
        }
        restoring.finish(|_| None)
    }
}

/// A window in the making, of its records in the order of their revisions. `held`, wherever it is asked for, is the encoding of an
/// object as it is now; what is the same is held once.
pub struct Restoring {
    history: History,
    /// The newest event of an object, if it was stored without the new state.
    unfinished: BTreeMap<Key, u64>,
}

impl Restoring {
    /// Nothing yet; records at or below this revision are passed over.
    #[must_use]
    pub fn new(compacted: u64) -> Self {
        Self { history: History { compacted, ..History::default() }, unfinished: BTreeMap::new() }
    }

    /// Adds the next event as it was stored.
    ///
    /// # Errors
    /// [`HistoryError`] if it does not follow the newest one.
    pub fn add(&mut self, record: StoredEvent, held: impl Fn(&Key) -> Option<Packed>) -> Result<(), HistoryError> {
        let (after, found) = (self.history.newest(), record.revision);
        if found <= self.history.compacted {
            return Ok(());
        }
        if found != after.saturating_add(1) {
            return Err(HistoryError::Gap { after, found });
        }
        let (old, new) = (record.old.as_ref(), record.new.as_ref());
        let known = new.or(old).filter(|object| object.kind.is_some());
        let key = known.ok_or(HistoryError::Empty(found))?.key();
        let old = self.history.once(old.map(Packed::new), old);
        if let (Some(before), Some(old)) = (self.unfinished.remove(&key), &old) {
            self.complete(before, old.clone());
        }
        if record.new_follows {
            self.unfinished.insert(key.clone(), found);
        }
        let new = new.map(Packed::new);
        let new = new.map(|new| held(&key).filter(|same| *same == new).unwrap_or(new));
        // Until what follows is known it is the old state: without any, the object would count as gone.
        let new = if record.new_follows { old.clone() } else { new };
        let (at_ms, by) = (record.at_ms, record.by.into());
        self.history.insert(found, Event { at_ms, key, old, new, by, recent: Mutex::default() });
        Ok(())
    }

    fn complete(&mut self, revision: u64, new: Packed) {
        let Some(event) = self.history.events.get(revision).cloned() else { return };
        let (key, old, by) = (event.key.clone(), event.old.clone(), event.by.clone());
        self.history.bytes = self.history.bytes.saturating_sub(event.cost());
        let event = Event { at_ms: event.at_ms, key, old, new: Some(new), by, recent: Mutex::default() };
        self.history.insert(revision, event);
    }

    /// Revision of the newest event, or where the window begins.
    #[must_use]
    pub fn newest(&self) -> u64 {
        self.history.newest()
    }

    /// The whole.
    ///
    /// # Errors
    /// [`HistoryError::Empty`]: an event's object should be there now, and isn't.
    pub fn finish(mut self, held: impl Fn(&Key) -> Option<Packed>) -> Result<History, HistoryError> {
        for (key, revision) in std::mem::take(&mut self.unfinished) {
            let new = held(&key).ok_or(HistoryError::Empty(revision))?;
            self.complete(revision, new);
        }
        Ok(self.history)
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

    fn of(count: u64) -> History {
        let mut history = History::default();
        for revision in 1..=count {
            add(&mut history, change(revision, 0));
        }
        history
    }

    #[test]
    fn the_window_holds_the_last_events_and_says_compacted_before_them() {
        let mut history = of(WINDOW);
        assert_eq!((history.compacted(), history.len()), (0, WINDOW));
        assert_eq!(add(&mut history, change(WINDOW + 1, 0)), Some(1));
        for revision in WINDOW + 2..=WINDOW + 10 {
            assert_eq!(add(&mut history, change(revision, 0)), Some(revision - WINDOW));
        }
        assert_eq!(history.after(9).err(), Some(Compacted { oldest: 10 }));
        assert_eq!(history.after(10).unwrap().count() as u64, WINDOW);
        let last: Vec<_> = history.after(WINDOW + 8).unwrap().map(|change| change.revision).collect();
        assert_eq!(last, [WINDOW + 9, WINDOW + 10]);
        assert_eq!(history.after(u64::MAX).unwrap().count(), 0);
    }

    #[test]
    fn events_are_the_same_when_they_are_no_longer_recent() {
        let count = RECENT + 10;
        let history = of(count);
        for (revision, event) in (1..).zip(history.after(0).unwrap()) {
            assert_eq!(*event, change(revision, 0));
        }
        let is_recent = |revision: u64| history.events.get(revision).unwrap().recent.lock().unwrap().is_some();
        assert!(!is_recent(count - RECENT) && is_recent(count - RECENT + 1));
        let (key, other) = (Key::new(Kind::Namespace, "", "x"), Key::new(Kind::Namespace, "", "y"));
        let found = |key: &Key| history.of(key, 7).unwrap().map(|change| change.revision).collect::<Vec<_>>();
        assert_eq!((found(&key).first(), found(&key).len() as u64, found(&other).len()), (Some(&8), count - 7, 0));
        assert_eq!(history.of(&key, 0).unwrap().count() as u64, count);
        assert_eq!(history.before(7).unwrap(), BTreeMap::from([(key.clone(), Some(object(7, 0)))]));
        assert_eq!(history.before(0).unwrap(), BTreeMap::from([(key, None)]));
    }

    #[test]
    fn a_window_holds_each_state_once() {
        let now = Packed::new(&object(10, 0));
        let mut restoring = Restoring::new(0);
        for record in of(10).records() {
            restoring.add(record, |_| Some(now.clone())).unwrap();
        }
        let history = restoring.finish(|_| None).unwrap();
        let place = |packed: &Option<Packed>| packed.as_ref().unwrap().bytes().as_ptr();
        for history in [&of(10), &history] {
            let event = |revision: u64| history.events.get(revision).unwrap();
            assert!((1..10).all(|revision| place(&event(revision).new) == place(&event(revision + 1).old)));
        }
        assert_eq!(place(&history.events.get(10).unwrap().new), now.bytes().as_ptr());
    }

    #[test]
    fn large_events_push_many_small_ones_out_but_never_themselves() {
        let mut history = of(10);
        assert_eq!(add(&mut history, change(11, WINDOW_BYTES)), Some(10));
        assert_eq!((history.len(), history.compacted()), (1, 10));
        assert_eq!(add(&mut history, change(12, 0)), Some(11));
        assert_eq!(history.after(11).unwrap().count(), 1);
    }

    #[test]
    fn records_with_a_gap_are_refused_and_leftovers_passed_over() {
        let mut records: Vec<_> = of(10).records().collect();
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
        fn resuming_after_any_revision_gives_all_later_events_once(count in 0_u64..200, from in 0_u64..210) {
            let history = of(count);
            let seen: Vec<u64> = history.after(from).unwrap().map(|change| change.revision).collect();
            prop_assert_eq!(seen, (from + 1..=count).collect::<Vec<_>>());
        }

        #[test]
        fn events_stored_without_their_new_state_are_whole_again(count in 0_u64..100, cut in any::<u64>()) {
            let history = of(count);
            let last = history.events.from(0).last().and_then(|(_, event)| event.new.clone());
            // What left the window is gone from the store, too.
            let mut restoring = Restoring::new(cut % (count + 1));
            for change in history.after(0).unwrap() {
                restoring.add(StoredEvent::decode(&*change.encode_stored()).unwrap(), |_| None).unwrap();
            }
            let again = restoring.finish(|_| last.clone()).unwrap();
            let kept = history.after(again.compacted()).unwrap().collect::<Vec<_>>();
            prop_assert_eq!(again.after(again.compacted()).unwrap().collect::<Vec<_>>(), kept);
            prop_assert_eq!(again.ended("x"), 0, "the namespace changed, and is there");
            prop_assert_eq!(again.bytes, again.events.from(0).map(|(_, event)| event.cost()).sum::<usize>());
        }

        #[test]
        fn records_round_trip(count in 0_u64..100) {
            let history = of(count);
            let again = History::from_records(history.compacted(), history.records()).unwrap();
            prop_assert_eq!(again.compacted(), history.compacted());
            prop_assert_eq!(again.bytes, history.bytes);
            prop_assert_eq!(again.after(0).unwrap().collect::<Vec<_>>(), history.after(0).unwrap().collect::<Vec<_>>());
        }
    }
}
