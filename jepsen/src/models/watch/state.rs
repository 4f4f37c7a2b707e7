//! The state of the watch model: the log, the servers with their event windows, and the watchers with their messages in
//! flight. Also defines the deliberate mistakes.

/// Number of keys.
pub const KEYS: usize = 2;

/// A write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Op {
    /// Creates or replaces the object at a key, with or without the label that [`Selector::Labelled`] matches.
    Put(usize, bool),
    /// Deletes the object at a key, which must exist.
    Delete(usize),
}

/// A stored object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Object {
    pub(super) revision: u8,
    pub(super) labelled: bool,
}

pub type Objects = [Option<Object>; KEYS];

/// The objects that a watcher subscribes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Selector {
    /// Every object.
    All,
    /// Objects with the label.
    Labelled,
}

impl Selector {
    pub(super) fn matches(self, object: Object) -> bool {
        self == Self::All || object.labelled
    }

    pub(super) fn filter(self, objects: Objects) -> Objects {
        objects.map(|object| object.filter(|object| self.matches(*object)))
    }
}

/// Deliberate bugs that the model checker must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mistake {
    /// A resumed watch repeats the event at its revision (`>=` instead of `>`).
    ResumeRepeats,
    /// A resumed watch skips its first event.
    ResumeSkips,
    /// A server that is behind a watcher streams from its own revision instead of waiting.
    ResumeWithoutWaiting,
    /// A watch may resume one revision before the compaction point.
    CompactionOffByOne,
    /// A stream that falls behind the event window continues with the remaining events instead of reporting compaction.
    StreamIgnoresCompaction,
    /// A watcher that receives `Compacted` resumes at the compaction point without listing again.
    ResumeAtCompaction,
    /// Installing a snapshot updates the state but not the event window.
    WindowNotInstalled,
    /// Installing a snapshot updates the state and the events but not the compaction point.
    CompactionNotInstalled,
    /// An installed snapshot is not published before the next entry is applied.
    InstallNotPublished,
    /// A list returns the server's local state without waiting for the read index.
    ListWithoutWaiting,
    /// A list joins a ReadIndex round that started before it arrived.
    ListJoinsSentRound,
    /// A bookmark precedes the events that it covers.
    EarlyBookmark,
    /// Deletions are not sent.
    DeletesNotSent,
    /// No deletion is sent when an object stops matching a selector.
    SelectorExitNotSent,
    /// A watcher resumes at the last revision that was sent, even if it was not received.
    ResumeFromSent,
}

/// A server's revision and event window. The objects can be derived from the revision.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Snapshot {
    pub(super) revision: u8,
    /// Revisions of the window's events.
    pub(super) events: Vec<u8>,
    pub(super) compacted: u8,
}

impl Snapshot {
    pub(super) fn empty() -> Self {
        Self { revision: 0, events: Vec::new(), compacted: 0 }
    }

    /// Applies the next entry, and compacts the event window to `window` events.
    pub(super) fn push(&mut self, window: usize) {
        self.revision += 1;
        self.events.push(self.revision);
        while self.events.len() > window {
            self.compacted = self.events.remove(0);
        }
    }

    /// Returns the events after `revision`, or the compaction point if some of them are gone.
    pub(super) fn after(&self, revision: u8, mistake: Option<Mistake>) -> Result<Vec<u8>, u8> {
        let lenient = u8::from(mistake == Some(Mistake::CompactionOffByOne));
        if revision + lenient < self.compacted {
            return Err(self.compacted);
        }
        Ok(self.events.iter().copied().filter(|event| *event > revision).collect())
    }
}

/// A server's applied state, and the state that it has published to readers.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Server {
    pub(super) current: Snapshot,
    pub(super) published: Snapshot,
}

/// A message to a watcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Message {
    /// A change: the revision, the key, and the new object or `None` for a deletion.
    Event(u8, usize, Option<Object>),
    /// Everything up to this revision was sent.
    Bookmark(u8),
    /// Events up to this revision were compacted. This ends the stream.
    Compacted(u8),
}

/// A watcher's position in the protocol.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Phase {
    /// Must list first.
    Unlisted,
    /// Received `Compacted` and must list again.
    Expired,
    /// Waiting for a list response.
    Listing {
        /// The server that received the request.
        server: usize,
        /// The revision that was acknowledged when the request was sent. The response must reflect it.
        acked: u8,
        /// The read index that the server waits for.
        index: u8,
    },
    /// Has a view but no stream.
    Disconnected,
    /// Has an open stream.
    Watching {
        /// The server that serves the stream.
        server: usize,
        /// The revision up to which the server has sent everything.
        sent: u8,
        /// Messages that were sent but not yet received.
        queue: Vec<Message>,
    },
}

/// A watcher's view and protocol state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Watcher {
    pub(super) revision: u8,
    pub(super) view: Objects,
    pub(super) phase: Phase,
    /// Whether its list missed an acknowledged write.
    pub(super) listed_stale: bool,
}

/// The complete state of the model.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ModelState {
    pub(super) log: Vec<Op>,
    pub(super) acked: u8,
    pub(super) servers: Vec<Server>,
    pub(super) watchers: Vec<Watcher>,
}

impl ModelState {
    /// Returns the objects as of `revision`.
    pub(super) fn objects_at(&self, revision: u8) -> Objects {
        let mut objects = Objects::default();
        for (op_revision, op) in (1..=revision).zip(&self.log) {
            let (key, object) = match *op {
                Op::Put(key, labelled) => (key, Some(Object { revision: op_revision, labelled })),
                Op::Delete(key) => (key, None),
            };
            if let Some(slot) = objects.get_mut(key) {
                *slot = object;
            }
        }
        objects
    }

    pub(super) fn newest_revision(&self) -> u8 {
        u8::try_from(self.log.len()).unwrap_or(u8::MAX)
    }

    pub(super) fn published(&self, server: usize) -> Option<&Snapshot> {
        self.servers.get(server).map(|server| &server.published)
    }
}

impl Watcher {
    pub(super) fn last_sent(&self) -> Option<Message> {
        match &self.phase {
            Phase::Watching { queue, .. } => queue.last().copied(),
            _ => None,
        }
    }

    /// Returns the revision that the watcher will have once it receives all messages in flight.
    pub(super) fn last_sent_revision(&self) -> u8 {
        match self.last_sent() {
            Some(Message::Event(revision, ..) | Message::Bookmark(revision) | Message::Compacted(revision)) => revision,
            None => self.revision,
        }
    }

    pub(super) fn disconnect(&mut self, mistake: Option<Mistake>) {
        if mistake == Some(Mistake::ResumeFromSent) {
            self.revision = self.last_sent_revision();
        }
        self.phase = if matches!(self.phase, Phase::Listing { .. }) { Phase::Unlisted } else { Phase::Disconnected };
    }

    pub(super) fn in_order(&self) -> bool {
        let Phase::Watching { queue, .. } = &self.phase else { return true };
        let mut last = self.revision;
        queue.iter().all(|message| match message {
            Message::Event(revision, ..) | Message::Bookmark(revision) => {
                *revision > std::mem::replace(&mut last, *revision)
            }
            Message::Compacted(_) => true,
        })
    }
}
