//! Watch streams, which deliver every event after a revision in order, or end with a compaction error.
//!
//! Only a few messages are buffered per watcher. Each watcher reads the published history at its own pace, so a slow
//! one does not affect others. It gets `Expired` once the events that it needs have been compacted.
//!
//! A watcher works in short steps, and takes turns with all others. It decodes only the changes
//! that it might see.

use crate::api::list::Selection;
use crate::api::status;
use crate::api::watch::{events, skip};
use crate::machine::history::Compacted;
use crate::machine::internal::entries_after;
use crate::machine::{Change, Packed, Snapshot};
use crate::runtime::metrics::cached_metric;
use crate::runtime::poll_on_wake::poll_on_wake;
use crate::runtime::turn::Turn;
use crate::transport::grpc::framed::Framed;
use crate::transport::grpc::stream::MessageSender;
use bytes::Bytes;
use fairlead_proto::model::ObjectRef;
use fairlead_proto::mutant::{self, Mutant};
use fairlead_proto::v1::{EventType, Kind, WatchResponse};
use prost::Message as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// The protobuf field tag of `object` in [`WatchResponse`].
const OBJECT_TAG: u32 = 2;
/// Maximum number of messages buffered for one watcher.
pub const STREAM_BUFFER: usize = 64;
/// The interval at which an idle watcher gets a bookmark, so that it can resume without a relist.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(10);
/// A watcher also gets a bookmark once it has skipped this many changes, so that it need not skip them again after a
/// reconnect. On a busy cluster, this also keeps its last revision within the history.
const LONG_SKIP: u64 = 1_024;
/// Maximum number of changes that one step skips.
const MAX_SKIPS_PER_STEP: usize = 64;

/// Filters the state and its changes for one watcher, and converts them to stream items.
pub trait WatchView: Send + Sync {
    /// The type of the items sent to the watcher.
    type Item: Send;

    /// Returns the items that describe the current state, for a watch without a start revision.
    fn initial<'a>(&'a self, snapshot: &'a Snapshot) -> Box<dyn Iterator<Item = Self::Item> + Send + 'a>;

    /// Like [`Self::initial`], in short steps, which can be empty. Only for Fairlead's own views.
    #[doc(hidden)]
    fn initial_steps<'a>(&'a self, snapshot: &'a Snapshot) -> Box<dyn Iterator<Item = Vec<Self::Item>> + Send + 'a> {
        Box::new(self.initial(snapshot).map(|item| vec![item]))
    }

    /// Returns the selections outside which no change is visible, or `None` if [`Self::change`] must be given every
    /// change. Only for Fairlead's own views.
    #[doc(hidden)]
    fn selections(&self) -> Option<&[Selection]> {
        None
    }

    /// Returns the items for a change. Empty if the change is not visible to this watcher.
    fn change(&self, change: &Change) -> Vec<Self::Item>;

    /// Returns whether [`Self::change`] can be given partial changes, which are cheaper. See [`Change`].
    fn accepts_partial_changes(&self) -> bool {
        false
    }

    /// Returns whether `item` is too large to be buffered together with others.
    fn is_large(&self, _item: &Self::Item) -> bool {
        false
    }

    /// Returns the oldest revision from which this watcher may resume. It is not allowed to see changes at or below
    /// that revision.
    fn since(&self) -> u64;

    /// Returns a bookmark that confirms that everything up to `revision` was sent, or `None` if the watcher does not
    /// want it. `initial_end` is true for the bookmark that ends the initial state.
    fn bookmark(&self, revision: u64, initial_end: bool) -> Option<Self::Item>;
}

/// The destination of a watcher's items.
pub trait WatchSink<Item>: Sync {
    /// Sends an item, waiting for capacity if necessary. Returns `None` if the watcher has disconnected.
    fn tell(&self, item: Item) -> impl Future<Output = Option<()>> + Send;

    /// Waits until no item is buffered. A sink that limits its buffer in bytes need not wait.
    fn drained(&self) -> impl Future<Output = ()> + Send {
        async {}
    }
}

impl WatchSink<Framed> for MessageSender {
    fn tell(&self, item: Framed) -> impl Future<Output = Option<()>> + Send {
        self.send(item)
    }
}

impl<Item: Send> WatchSink<Item> for mpsc::Sender<Result<Item, Status>> {
    async fn tell(&self, item: Item) -> Option<()> {
        self.send(Ok(item)).await.ok()
    }

    async fn drained(&self) {
        drop(self.reserve_many(self.max_capacity()).await);
    }
}

/// One watch: what it selects, where it starts and where its items are sent.
pub struct Watcher<L, T> {
    /// The [`WatchView`] that selects and converts changes.
    pub lens: L,
    /// The revision after which changes are sent. If `None`, the current state is sent first.
    pub from: Option<u64>,
    /// The [`WatchSink`] that receives the items.
    pub to: T,
}

/// How far a watcher has come in the history.
struct Progress {
    /// The revision up to which every change has been sent or skipped.
    examined: u64,
    /// The revision of the last event or bookmark, from which the client would resume.
    announced: u64,
}

/// A guard that counts an open watch in the `fairlead_watch_watchers` gauge.
struct WatchGaugeGuard(metrics::Gauge);

impl WatchGaugeGuard {
    fn new() -> Self {
        let guard = Self(metrics::gauge!("fairlead_watch_watchers"));
        guard.0.increment(1.0);
        guard
    }
}

impl Drop for WatchGaugeGuard {
    fn drop(&mut self) {
        self.0.decrement(1.0);
    }
}

impl<L: WatchView> Watcher<L, mpsc::Sender<Result<L::Item, Status>>> {
    /// Runs [`Self::follow`] until it ends or the receiver is dropped, and sends any error as the last item. Meant to
    /// be spawned as a task.
    pub async fn run(
        self,
        snapshots: watch::Receiver<Arc<Snapshot>>,
        revoked: impl Future<Output = Status>,
        cancel: CancellationToken,
    ) {
        let result = tokio::select! {
            () = poll_on_wake(self.to.closed()) => return,
            result = self.follow(snapshots, revoked, &cancel) => result,
        };
        let Err(error) = result else { return };
        tokio::select! {
            biased;
            _ = self.to.send(Err(error)) => {}
            () = cancel.cancelled() => {}
        }
    }
}

impl<L: WatchView, T: WatchSink<L::Item>> Watcher<L, T> {
    /// Sends items to the watcher until it disconnects.
    ///
    /// # Errors
    /// Fails if the events that the watcher needs have been compacted, if `revoked` completes because the caller may no
    /// longer watch, or if the server shuts down.
    pub async fn follow(
        &self,
        mut snapshots: watch::Receiver<Arc<Snapshot>>,
        revoked: impl Future<Output = Status>,
        cancel: &CancellationToken,
    ) -> Result<(), Status> {
        let _open = WatchGaugeGuard::new();
        let interrupted = poll_on_wake(async {
            tokio::select! {
                () = cancel.cancelled() => Status::unavailable("server is shutting down; resume the watch on another server"),
                status = revoked => status,
            }
        });
        tokio::select! {
            biased;
            error = interrupted => Err(error),
            compacted = self.deliver(&mut snapshots) => compacted.map_or(Ok(()), Err),
        }
    }

    /// Sends items and bookmarks. Returns a compaction error, or `None` if the watcher disconnected or no more
    /// snapshots are published.
    async fn deliver(&self, snapshots: &mut watch::Receiver<Arc<Snapshot>>) -> Option<Status> {
        let start = match self.from {
            Some(revision) if revision < self.lens.since() => {
                return Some(status::compacted(revision, self.lens.since()));
            }
            Some(revision) if mutant::is_on(Mutant::WatchResumesLate) => revision + 1,
            Some(revision) if mutant::is_on(Mutant::WatchRepeats) => revision.saturating_sub(1),
            Some(revision) => revision,
            None => self.send_initial_state(snapshots).await?,
        };
        let new_bookmark_timer = || poll_on_wake(tokio::time::sleep(BOOKMARK_INTERVAL));
        let mut bookmark_timer = new_bookmark_timer();
        let mut progress = Progress { examined: start, announced: start };
        loop {
            let snapshot = snapshots.borrow_and_update().clone();
            if let Err(compacted) = self.send_changes(&snapshot, &mut progress).await? {
                metrics::counter!("fairlead_watch_expired_total").increment(1);
                return Some(status::compacted(progress.examined, compacted.oldest));
            }
            drop(snapshot);
            tokio::select! {
                biased; // Send bookmarks even while changes that this watcher does not see keep arriving.
                () = &mut bookmark_timer => {
                    self.announce(&mut progress).await;
                    bookmark_timer = new_bookmark_timer();
                }
                changed = snapshots.changed() => changed.ok()?,
            }
        }
    }

    /// Sends the changes up to the snapshot's revision. Returns `None` if the watcher disconnected.
    async fn send_changes(&self, snapshot: &Snapshot, progress: &mut Progress) -> Option<Result<(), Compacted>> {
        let newest = snapshot.state.revision();
        if mutant::is_on(Mutant::EarlyBookmark) && progress.examined < newest {
            self.send_bookmark(newest, false).await;
        }
        let is_far_behind = newest.saturating_sub(progress.examined) >= LONG_SKIP;
        let mut turn = Turn::default();
        while progress.examined < newest {
            let (revision, items) = match turn.run(|| self.step(snapshot, progress.examined)).await {
                Ok(step) => step,
                Err(compacted) => return Some(Err(compacted)),
            };
            for item in items {
                cached_metric!(Counter = metrics::counter!("fairlead_watch_events_total")).increment(1);
                self.send(item).await?;
                progress.announced = revision;
            }
            progress.examined = revision;
            let has_caught_up = is_far_behind && revision == newest;
            if has_caught_up || revision - progress.announced >= LONG_SKIP {
                self.announce(progress).await;
            }
        }
        Some(Ok(()))
    }

    /// Skips a few changes after revision `after`, and converts the first that the watcher might see. Returns the
    /// revision that it has reached, and the items of that revision.
    fn step(&self, snapshot: &Snapshot, after: u64) -> Result<(u64, Vec<L::Item>), Compacted> {
        let selections = self.lens.selections();
        let mut reached = snapshot.state.revision();
        for entry in entries_after(&snapshot.history, after)?.take(MAX_SKIPS_PER_STEP) {
            reached = entry.revision();
            if selections.is_none_or(|selections| selections.iter().any(|selection| skip::may_see(selection, &entry))) {
                let change = entry.change();
                let change = if self.lens.accepts_partial_changes() { change } else { change.into_complete() };
                return Ok((reached, self.lens.change(&change)));
            }
        }
        Ok((reached, Vec::new()))
    }

    /// Sends a bookmark if changes have been skipped since the last event or bookmark.
    async fn announce(&self, progress: &mut Progress) {
        if progress.announced < progress.examined {
            progress.announced = progress.examined;
            self.send_bookmark(progress.examined, false).await;
        }
    }

    /// Sends the current state followed by a bookmark, and returns its revision. Returns `None` if the watcher
    /// disconnected.
    async fn send_initial_state(&self, snapshots: &watch::Receiver<Arc<Snapshot>>) -> Option<u64> {
        let snapshot = snapshots.borrow().clone();
        let mut steps = self.lens.initial_steps(&snapshot);
        let mut turn = Turn::default();
        while let Some(items) = turn.run(|| steps.next()).await {
            for item in items {
                self.send(item).await?;
            }
        }
        let revision = snapshot.state.revision();
        self.send_bookmark(revision, true).await;
        Some(revision)
    }

    /// Sends an item. Returns `None` if the watcher disconnected.
    async fn send(&self, item: L::Item) -> Option<()> {
        if self.lens.is_large(&item) {
            self.to.drained().await;
        }
        self.to.tell(item).await
    }

    /// Sends a bookmark. A failure is ignored because disconnects are detected elsewhere.
    async fn send_bookmark(&self, revision: u64, initial_end: bool) {
        if let Some(bookmark) = self.lens.bookmark(revision, initial_end) {
            self.to.tell(bookmark).await;
        }
    }
}

/// Returns the event type and object that a watcher with this selection sees for a change.
///
/// An object that stops matching is reported as DELETED, with its last matching content and the revision of the change.
#[must_use]
pub fn watch_event(selection: &Selection, change: &Change) -> Option<(EventType, ObjectRef)> {
    let (kind, object) = partial_watch_event(selection, change)?;
    let is_written = change.new.as_ref().is_some_and(|new| Arc::ptr_eq(new, &object));
    Some((kind, if is_written { change.complete_new()? } else { object }))
}

/// Like [`watch_event`], but returns `change.new` as it is, which can be partial.
fn partial_watch_event(selection: &Selection, change: &Change) -> Option<(EventType, ObjectRef)> {
    if change.key.kind != selection.kind {
        // A watch on Events sees a generated Event for each change to another kind.
        let event = (selection.kind == Kind::Event).then(|| events::event_for_change(change))?;
        return event.filter(|event| selection.matches(event)).map(|event| (EventType::Added, event));
    }
    if mutant::is_on(Mutant::WatchForgetsDeletes) && change.new.is_none() {
        return None;
    }
    let old = change.old.as_ref().filter(|object| selection.matches(object));
    let new = change.new.as_ref().filter(|object| selection.matches(object));
    match (old, new) {
        (None, None) => None,
        (None, Some(new)) => Some((EventType::Added, new.clone())),
        (Some(_), Some(new)) => Some((EventType::Modified, new.clone())),
        (Some(_), None) => {
            let mut last = Arc::unwrap_or_clone(change.complete_old()?);
            if let Some(metadata) = last.metadata_mut() {
                metadata.revision = change.revision;
            }
            Some((EventType::Deleted, Arc::new(last)))
        }
    }
}

/// Returns the objects that match a selection. For Events this includes those generated from the history, which are not
/// stored as objects.
pub fn selected_objects<'a>(
    selection: &'a Selection,
    snapshot: &'a Snapshot,
) -> impl Iterator<Item = ObjectRef> + Send + 'a {
    selection_steps(selection, snapshot).flatten()
}

/// Like [`selected_objects`], but yields `None` for each object or change that it skips, so that every step is short.
pub(crate) fn selection_steps<'a>(
    selection: &'a Selection,
    snapshot: &'a Snapshot,
) -> impl Iterator<Item = Option<ObjectRef>> + Send + 'a {
    let stored = selection.screen(&snapshot.state, None).map(|candidate| candidate.map(|(_, stored)| stored.object()));
    let generated =
        (selection.kind == Kind::Event).then(|| events::screen_events(snapshot, snapshot.state.revision(), selection));
    stored.chain(generated.into_iter().flatten()).map(|candidate| candidate.filter(|object| selection.matches(object)))
}

/// The view for gRPC watches. The object makes up most of each message, so its existing encoding is reused where
/// possible.
impl WatchView for Selection {
    type Item = Framed;

    fn initial<'a>(&'a self, snapshot: &'a Snapshot) -> Box<dyn Iterator<Item = Framed> + Send + 'a> {
        Box::new(self.initial_steps(snapshot).flatten())
    }

    fn initial_steps<'a>(&'a self, snapshot: &'a Snapshot) -> Box<dyn Iterator<Item = Vec<Framed>> + Send + 'a> {
        let to_response = |object: ObjectRef| {
            encode_response(EventType::Added, object.encode_to_vec().into(), object.metadata().revision)
        };
        Box::new(selection_steps(self, snapshot).map(move |object| object.map(to_response).into_iter().collect()))
    }

    fn selections(&self) -> Option<&[Selection]> {
        Some(std::slice::from_ref(self))
    }

    fn change(&self, change: &Change) -> Vec<Framed> {
        let to_response = |(kind, object): (EventType, ObjectRef)| {
            let written = change.new.as_ref().filter(|new| Arc::ptr_eq(new, &object));
            let encoded = written.and(change.encoded.new.as_ref()).map(Packed::to_shared_bytes);
            encode_response(kind, encoded.unwrap_or_else(|| object.encode_to_vec().into()), change.revision)
        };
        partial_watch_event(self, change).map(to_response).into_iter().collect()
    }

    fn accepts_partial_changes(&self) -> bool {
        true
    }

    fn since(&self) -> u64 {
        self.since
    }

    fn bookmark(&self, revision: u64, initial_events_end: bool) -> Option<Framed> {
        let kind = EventType::Bookmark as i32;
        Some(Framed::encode(&WatchResponse { r#type: kind, object: None, revision, initial_events_end }))
    }
}

/// Builds a [`WatchResponse`] around an already encoded object.
fn encode_response(kind: EventType, object: Bytes, revision: u64) -> Framed {
    Framed::with_encoded_field(
        OBJECT_TAG,
        &object,
        &WatchResponse { r#type: kind as i32, revision, ..WatchResponse::default() },
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::{World, delete_command, namespace, put_with, service_with};
    use crate::machine::history::{History, MAX_HISTORY_EVENTS};
    use fairlead_proto::internal::v1::{Command, Entry, command};
    use std::collections::BTreeMap;

    /// A state that a test changes and publishes to watchers.
    struct Fixture {
        snapshot: Snapshot,
        changes: Vec<Arc<Change>>,
        published: watch::Sender<Arc<Snapshot>>,
        at_ms: u64,
    }

    type Events = mpsc::Receiver<Result<Framed, Status>>;

    async fn next(events: &mut Events) -> WatchResponse {
        events.recv().await.unwrap().unwrap().message().unwrap()
    }

    impl Fixture {
        fn new() -> Self {
            let snapshot = World::new().snapshot;
            let published = watch::Sender::new(Arc::new(snapshot.clone()));
            Self { snapshot, changes: Vec::new(), published, at_ms: 1_800_000_000_000 }
        }

        fn run(&mut self, kind: command::Kind) {
            self.at_ms += 1;
            let entry = Entry { at_ms: self.at_ms, command: Some(Command { kind: Some(kind) }), ..Entry::default() };
            let applied = self.snapshot.apply(entry);
            assert_eq!(applied.outcome.rejection, None);
            self.changes.extend(applied.changes);
        }

        fn publish(&self) {
            self.published.send_replace(Arc::new(self.snapshot.clone()));
        }

        fn put(&mut self, name: &str, port: i32) {
            let service = service_with(name, |spec| spec.ports[0].port = port);
            self.run(put_with(service.into(), None));
        }

        fn watch(&self, from: Option<u64>) -> Events {
            let (to, events) = mpsc::channel(STREAM_BUFFER);
            let selection = Selection::parse(Kind::Service, "", ("", "")).unwrap();
            tokio::spawn(Watcher { lens: selection, from, to }.run(
                self.published.subscribe(),
                std::future::pending(),
                CancellationToken::new(),
            ));
            events
        }
    }

    /// Records what a watcher received: the port of each Service and the revision of each event.
    #[derive(Default)]
    struct Recorder {
        ports: BTreeMap<String, i32>,
        revisions: Vec<u64>,
    }

    impl Recorder {
        fn record(&mut self, event: WatchResponse) {
            let kind = event.r#type();
            let Some(object) = event.object else { return };
            let service = object.as_service().unwrap();
            let name = object.metadata().name.clone();
            match kind {
                EventType::Deleted => drop(self.ports.remove(&name)),
                _ => drop(self.ports.insert(name, service.spec.as_ref().unwrap().ports[0].port)),
            }
            self.revisions.push(event.revision);
        }
    }

    /// Reads events until none arrives for 200 ms.
    async fn drain(events: &mut Events, recorder: &mut Recorder) {
        while let Ok(Some(event)) = tokio::time::timeout(Duration::from_millis(200), events.recv()).await {
            recorder.record(event.unwrap().message().unwrap());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn delivers_each_event_once_from_any_start_revision() {
        let mut fixture = Fixture::new();
        let mut watchers = Vec::new();
        for round in 0..300 {
            let name = format!("s{}", round % 7);
            if round % 11 == 10
                && fixture.snapshot.state.list(Kind::Service, "").any(|object| object.metadata().name == name)
            {
                fixture.run(delete_command(Kind::Service, &name));
            } else {
                fixture.put(&name, 1 + round);
            }
            if round % 3 == 0 {
                fixture.publish();
            }
            if round % 10 == 0 {
                // Start from the current state, from the newest revision and from an older one.
                let published = fixture.published.borrow().state.revision();
                for from in [None, Some(published), Some(published.saturating_sub(u64::try_from(round).unwrap() / 2))] {
                    watchers.push((from, fixture.watch(from), Recorder::default()));
                }
            }
            if round % 5 == 0 {
                tokio::task::yield_now().await;
            }
        }
        fixture.publish();
        let newest: BTreeMap<String, i32> = fixture
            .snapshot
            .state
            .list(Kind::Service, "")
            .map(|object| {
                (object.metadata().name.clone(), object.as_service().unwrap().spec.as_ref().unwrap().ports[0].port)
            })
            .collect();
        let is_service_change = |change: &&Arc<Change>| change.key.kind == Kind::Service;
        assert_eq!(watchers.len(), 90);
        for (from, mut events, mut recorder) in watchers {
            drain(&mut events, &mut recorder).await;
            match from {
                None => assert_eq!(recorder.ports, newest, "watch from the current state"),
                Some(from) => {
                    let later = fixture.changes.iter().filter(is_service_change).map(|change| change.revision);
                    let later: Vec<u64> = later.filter(|revision| *revision > from).collect();
                    assert_eq!(recorder.revisions, later, "after {from}");
                }
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_watcher_expires_without_blocking_others() {
        let mut fixture = Fixture::new();
        let mut slow = fixture.watch(None);
        let mut fast: Vec<_> = (0..20).map(|_| (fixture.watch(None), Recorder::default())).collect();
        for round in 0..i32::try_from(MAX_HISTORY_EVENTS).unwrap() + 500 {
            fixture.put("s", 1 + round % 60_000);
            if round % 50 == 0 {
                fixture.publish();
                for (events, recorder) in &mut fast {
                    drain(events, recorder).await;
                }
            }
        }
        fixture.publish();
        for (events, recorder) in &mut fast {
            drain(events, recorder).await;
            assert_eq!(recorder.revisions.last(), fixture.changes.iter().map(|change| change.revision).max().as_ref());
        }
        let mut received = 0;
        let end = loop {
            match slow.recv().await {
                Some(Ok(_)) => received += 1,
                Some(Err(status)) => break status,
                None => panic!("the stream ended without an error"),
            }
        };
        assert_eq!(end.code(), tonic::Code::OutOfRange, "{end}");
        assert!(received <= STREAM_BUFFER + 100, "{received} events were buffered for the stalled watcher");
    }

    #[tokio::test(start_paused = true)]
    async fn sends_bookmarks_during_unrelated_changes() {
        let mut fixture = Fixture::new();
        let from = fixture.snapshot.state.revision();
        let mut events = fixture.watch(Some(from));
        for round in 0..25 {
            fixture.run(put_with(namespace(&format!("n{round}")).into(), None));
            fixture.publish();
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        let bookmarks: Vec<u64> = std::iter::from_fn(|| events.try_recv().ok())
            .map(|event| event.unwrap().message::<WatchResponse>().unwrap())
            .map(|event| {
                assert_eq!(event.r#type(), EventType::Bookmark);
                event.revision
            })
            .collect();
        assert!(bookmarks.len() == 2 && from < bookmarks[0] && bookmarks[0] < bookmarks[1], "{bookmarks:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn long_skip_is_bookmarked_on_the_way_and_at_its_end() {
        let mut fixture = Fixture::new();
        let from = fixture.snapshot.state.revision();
        for number in 0..LONG_SKIP + 100 {
            fixture.run(put_with(namespace(&format!("n{number}")).into(), None));
        }
        fixture.put("web", 80);
        let created = fixture.changes.iter().find(|change| change.key.kind == Kind::Service).unwrap().revision;
        fixture.run(put_with(namespace("last").into(), None));
        fixture.publish();
        let started = tokio::time::Instant::now();
        let mut events = fixture.watch(Some(from));
        let newest = fixture.snapshot.state.revision();
        let (bookmark, added) = (EventType::Bookmark, EventType::Added);
        for expected in [(bookmark, from + LONG_SKIP), (added, created), (bookmark, newest)] {
            let event = next(&mut events).await;
            assert_eq!((event.r#type(), event.revision), expected);
        }
        assert!(started.elapsed() < BOOKMARK_INTERVAL);
    }

    #[tokio::test(start_paused = true)]
    async fn skipped_changes_are_not_decoded() {
        let mut fixture = Fixture::new();
        let from = fixture.snapshot.state.revision();
        fixture.run(put_with(namespace("other").into(), None));
        fixture.put("web", 80);
        fixture.publish();
        next(&mut fixture.watch(Some(from))).await;
        // Only an entry that nobody has decoded is searched for text.
        let entries = entries_after(&fixture.snapshot.history, from).unwrap();
        let decoded = entries.filter(|entry| entry.may_contain(&["in no object"])).map(|entry| entry.key().kind);
        assert_eq!(decoded.collect::<Vec<_>>(), [Kind::Service]);
    }

    #[tokio::test(start_paused = true)]
    async fn snapshot_without_missed_events_ends_watch() {
        let mut fixture = Fixture::new();
        fixture.put("s", 1);
        fixture.publish();
        let mut events = fixture.watch(Some(fixture.snapshot.state.revision()));
        tokio::task::yield_now().await;
        fixture.put("s", 2);
        fixture.put("s", 3);
        // Simulate installing a snapshot from a member that had compacted these events.
        let history = History::from_records(fixture.snapshot.state.revision(), Vec::new()).unwrap();
        fixture.snapshot.history = history;
        fixture.publish();
        assert_eq!(events.recv().await.unwrap().unwrap_err().code(), tonic::Code::OutOfRange);
        assert!(events.recv().await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn delivers_last_write_immediately_and_bookmarks_after_events() {
        let mut fixture = Fixture::new();
        fixture.put("s", 1);
        fixture.publish();
        let mut events = fixture.watch(Some(fixture.snapshot.state.revision()));
        tokio::task::yield_now().await;
        // No other write follows, so this one alone must wake the watcher.
        fixture.put("s", 2);
        fixture.publish();
        let started = tokio::time::Instant::now();
        let event = next(&mut events).await;
        assert_eq!((event.r#type(), started.elapsed()), (EventType::Modified, Duration::ZERO));
        // An unrelated change only advances the bookmark.
        fixture.put("s", 3);
        fixture.run(put_with(namespace("other").into(), None));
        fixture.publish();
        let newest = fixture.snapshot.state.revision();
        let mut last = event.revision;
        let bookmark = loop {
            let event = next(&mut events).await;
            if event.r#type() == EventType::Bookmark {
                break event;
            }
            assert!(event.revision > last);
            last = event.revision;
        };
        assert!(bookmark.revision == newest && newest > last, "{bookmark:?}");
    }

    #[test]
    fn object_leaving_selector_is_deleted_with_old_content() {
        let mut fixture = Fixture::new();
        for (port, color) in [(1, "red"), (2, "blue")] {
            let mut service = service_with("s", |spec| spec.ports[0].port = port);
            service.metadata.get_or_insert_default().labels.insert("color".into(), color.into());
            fixture.run(put_with(service.into(), None));
        }
        let selection = Selection::parse(Kind::Service, "", ("color=red", "")).unwrap();
        let change = fixture.changes.iter().rfind(|change| change.key.kind == Kind::Service).unwrap();
        let (kind, object) = watch_event(&selection, change).unwrap();
        let metadata = object.metadata();
        assert_eq!((kind, metadata.labels["color"].as_str()), (EventType::Deleted, "red"));
        assert_eq!(metadata.revision, change.revision);
    }

    #[tokio::test(start_paused = true)]
    async fn watcher_releases_initial_snapshot() {
        let mut fixture = Fixture::new();
        let first = Arc::downgrade(&fixture.published.borrow());
        let mut events = fixture.watch(None);
        assert!(next(&mut events).await.initial_events_end);
        fixture.put("web", 80);
        fixture.publish();
        next(&mut events).await;
        assert!(first.upgrade().is_none(), "the initial snapshot and its history must be freed");
    }
}
