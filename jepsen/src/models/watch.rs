//! A model of listing, watching, disconnecting and resuming on any server. Servers lag, compact their event windows,
//! install snapshots, and lose applied state (but not the log) in crashes.
//!
//! It mirrors the server's event history (append, lookup and restore), watch delivery and selector filtering, the
//! `Watch` RPC, ReadIndex rounds, and snapshot installation and publication.
//!
//! Consensus is assumed: the log only grows. A revision is a position in the log, so entries that change nothing are
//! omitted. A list is a single response. A write counts as acknowledged once any server has applied it.

mod state;

use state::Objects;
pub use state::{Message, Mistake, ModelState, Op, Phase, Selector, Server, Snapshot, Watcher};
use stateright::{Model, Property};

/// A transition. Watchers and servers are identified by index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// A write is committed.
    Commit(Op),
    /// A server applies its next entry.
    Apply(usize),
    /// A lagging server installs a snapshot from another.
    Install(usize, usize),
    /// A server loses its last applied entry and all of its streams.
    Crash(usize),
    /// A watcher requests a list from a server.
    List(usize, usize),
    /// A watcher receives its list.
    ReceiveList(usize),
    /// A watcher resumes its watch on a server.
    Resume(usize, usize),
    /// A server sends new events to a watcher.
    Send(usize),
    /// A server sends a bookmark to a watcher.
    SendBookmark(usize),
    /// A watcher receives a message.
    Receive(usize),
    /// A watcher's stream breaks, and the messages in flight are lost.
    Disconnect(usize),
}

/// The model's bounds, and the deliberate mistake if any.
#[derive(Clone, Debug)]
pub struct WatchModel {
    /// Number of servers.
    pub servers: usize,
    /// The selector of each watcher.
    pub watchers: Vec<Selector>,
    /// Maximum number of writes.
    pub writes: usize,
    /// The possible writes.
    pub ops: Vec<Op>,
    /// Number of events that a server retains.
    pub window: usize,
    /// The deliberate mistake, or `None` for the correct protocol.
    pub mistake: Option<Mistake>,
}

impl WatchModel {
    fn has_mistake(&self, mistake: Mistake) -> bool {
        self.mistake == Some(mistake)
    }

    fn selector(&self, watcher: usize) -> Selector {
        self.watchers.get(watcher).copied().unwrap_or(Selector::All)
    }

    /// Returns the event that a change produces for a watcher, or `None` if its selector filters the change out.
    fn visible_event(&self, state: &ModelState, watcher: usize, revision: u8) -> Option<Message> {
        let selector = self.selector(watcher);
        let (Op::Put(key, _) | Op::Delete(key)) = *state.log.get(usize::from(revision) - 1)?;
        let (before, after) = (*state.objects_at(revision - 1).get(key)?, *state.objects_at(revision).get(key)?);
        let (old, new) = (before.filter(|old| selector.matches(*old)), after.filter(|new| selector.matches(*new)));
        if new.is_none()
            && (old.is_none()
                || self.has_mistake(Mistake::DeletesNotSent) && after.is_none()
                || self.has_mistake(Mistake::SelectorExitNotSent) && after.is_some())
        {
            return None;
        }
        Some(Message::Event(revision, key, new))
    }

    fn apply(&self, state: &mut ModelState, server: usize) -> Option<()> {
        let newest = state.newest_revision();
        let server = state.servers.get_mut(server).filter(|server| server.current.revision < newest)?;
        server.current.push(self.window);
        server.published = server.current.clone();
        state.acked = state.acked.max(server.published.revision);
        Some(())
    }

    fn install(&self, state: &mut ModelState, to: usize, from: usize) -> Option<()> {
        let mut snapshot = state.servers.get(from)?.current.clone();
        let server = state.servers.get_mut(to).filter(|server| server.current.revision < snapshot.revision)?;
        match self.mistake {
            Some(Mistake::WindowNotInstalled) => {
                server.current.revision = snapshot.revision;
            }
            Some(Mistake::CompactionNotInstalled) => {
                snapshot.compacted = 0;
                server.current = snapshot;
            }
            _ => server.current = snapshot,
        }
        if !self.has_mistake(Mistake::InstallNotPublished) {
            server.published = server.current.clone();
        }
        Some(())
    }

    fn crash(&self, state: &mut ModelState, id: usize) -> Option<()> {
        let server = state.servers.get_mut(id).filter(|server| server.current.revision > 0)?;
        let mut recovered = Snapshot::empty();
        for _ in 1..server.current.revision {
            recovered.push(self.window);
        }
        *server = Server { current: recovered.clone(), published: recovered };
        for watcher in &mut state.watchers {
            match watcher.phase {
                Phase::Listing { server, .. } | Phase::Watching { server, .. } if server == id => {
                    watcher.disconnect(self.mistake);
                }
                _ => {}
            }
        }
        Some(())
    }

    /// Starts a list. Its read index is the leader's commit index, confirmed after the request arrived.
    fn request_list(&self, state: &mut ModelState, id: usize, server: usize) -> Option<()> {
        let in_flight_index = state.watchers.iter().find_map(|other| match other.phase {
            Phase::Listing { server: other_server, index, .. } if other_server == server => Some(index),
            _ => None,
        });
        let index = match self.mistake {
            Some(Mistake::ListWithoutWaiting) => 0,
            Some(Mistake::ListJoinsSentRound) => in_flight_index.unwrap_or(state.newest_revision()),
            _ => state.newest_revision(),
        };
        let acked = state.acked;
        let watcher = state.watchers.get_mut(id)?;
        watcher.phase = Phase::Listing { server, acked, index };
        Some(())
    }

    fn receive_list(&self, state: &mut ModelState, id: usize) -> Option<()> {
        let Phase::Listing { server, acked, index } = state.watchers.get(id)?.phase else { return None };
        let revision =
            state.published(server).map(|snapshot| snapshot.revision).filter(|revision| *revision >= index)?;
        let view = self.selector(id).filter(state.objects_at(revision));
        let watcher = state.watchers.get_mut(id)?;
        *watcher = Watcher { revision, view, phase: Phase::Disconnected, listed_stale: revision < acked };
        Some(())
    }

    /// Resumes a watch: waits until the server has the watcher's revision, and checks that it is not compacted.
    fn resume(&self, state: &mut ModelState, id: usize, server: usize) -> Option<()> {
        let snapshot = state.published(server)?.clone();
        let watcher = state.watchers.get_mut(id)?;
        let mut sent = watcher.revision;
        if snapshot.revision < watcher.revision {
            if !self.has_mistake(Mistake::ResumeWithoutWaiting) {
                return None;
            }
            sent = snapshot.revision;
        } else if let Err(oldest) = snapshot.after(watcher.revision, self.mistake) {
            if self.has_mistake(Mistake::ResumeAtCompaction) {
                watcher.revision = oldest;
            } else {
                watcher.phase = Phase::Expired;
            }
            return Some(());
        }
        match self.mistake {
            Some(Mistake::ResumeRepeats) => sent = sent.saturating_sub(1),
            Some(Mistake::ResumeSkips) => sent += 1,
            _ => {}
        }
        watcher.phase = Phase::Watching { server, sent, queue: Vec::new() };
        Some(())
    }

    /// One iteration of the server's delivery loop, which holds a version of the event window until all of it is sent.
    fn send(&self, state: &mut ModelState, id: usize) -> Option<()> {
        let Phase::Watching { server, sent, mut queue } = state.watchers.get(id)?.phase.clone() else {
            return None;
        };
        let snapshot = state.published(server).filter(|snapshot| snapshot.revision > sent)?;
        let revision = snapshot.revision;
        let events = match snapshot.after(sent, self.mistake) {
            Err(_) if self.has_mistake(Mistake::StreamIgnoresCompaction) => snapshot.events.clone(),
            Err(oldest) => {
                queue.push(Message::Compacted(oldest));
                Vec::new()
            }
            Ok(events) => events,
        };
        if self.has_mistake(Mistake::EarlyBookmark) {
            queue.push(Message::Bookmark(revision));
        }
        queue.extend(events.into_iter().filter_map(|event| self.visible_event(state, id, event)));
        state.watchers.get_mut(id)?.phase = Phase::Watching { server, sent: revision, queue };
        Some(())
    }

    fn receive(&self, state: &mut ModelState, id: usize) -> Option<()> {
        let watcher = state.watchers.get_mut(id)?;
        let Phase::Watching { queue, .. } = &mut watcher.phase else { return None };
        if queue.is_empty() {
            return None;
        }
        match queue.remove(0) {
            Message::Event(revision, key, object) => {
                watcher.revision = revision;
                *watcher.view.get_mut(key)? = object;
            }
            Message::Bookmark(revision) => watcher.revision = revision,
            Message::Compacted(oldest) if self.has_mistake(Mistake::ResumeAtCompaction) => {
                watcher.revision = oldest;
                watcher.phase = Phase::Disconnected;
            }
            Message::Compacted(_) => watcher.phase = Phase::Expired,
        }
        Some(())
    }

    fn send_bookmark(state: &mut ModelState, id: usize) -> Option<()> {
        let watcher = state.watchers.get_mut(id)?;
        let announced = watcher.last_sent_revision();
        let Phase::Watching { sent, queue, .. } = &mut watcher.phase else { return None };
        queue.push(Message::Bookmark(Some(*sent).filter(|sent| announced < *sent)?));
        Some(())
    }
}

impl Model for WatchModel {
    type State = ModelState;
    type Action = Step;

    fn init_states(&self) -> Vec<ModelState> {
        let server = Server { current: Snapshot::empty(), published: Snapshot::empty() };
        let watcher = Watcher { revision: 0, view: Objects::default(), phase: Phase::Unlisted, listed_stale: false };
        let (servers, watchers) = (vec![server; self.servers], vec![watcher; self.watchers.len()]);
        vec![ModelState { log: Vec::new(), acked: 0, servers, watchers }]
    }

    fn actions(&self, state: &ModelState, steps: &mut Vec<Step>) {
        if state.log.len() < self.writes {
            let objects = state.objects_at(state.newest_revision());
            let possible = |op: &&Op| !matches!(op, Op::Delete(key) if objects.get(*key).copied().flatten().is_none());
            steps.extend(self.ops.iter().filter(possible).map(|op| Step::Commit(*op)));
        }
        for server in 0..self.servers {
            steps.extend([Step::Apply(server), Step::Crash(server)]);
            steps.extend((0..self.servers).map(|from| Step::Install(server, from)));
        }
        for (id, watcher) in state.watchers.iter().enumerate() {
            match watcher.phase {
                Phase::Unlisted | Phase::Expired => {
                    steps.extend((0..self.servers).map(|server| Step::List(id, server)));
                }
                Phase::Listing { .. } => steps.extend([Step::ReceiveList(id), Step::Disconnect(id)]),
                Phase::Disconnected => steps.extend((0..self.servers).map(|server| Step::Resume(id, server))),
                Phase::Watching { .. } => {
                    steps.extend([Step::Receive(id), Step::Disconnect(id)]);
                    if !matches!(watcher.last_sent(), Some(Message::Compacted(_))) {
                        steps.extend([Step::Send(id), Step::SendBookmark(id)]);
                    }
                }
            }
        }
    }

    fn next_state(&self, last: &ModelState, step: Step) -> Option<ModelState> {
        let mut state = last.clone();
        match step {
            Step::Commit(op) => state.log.push(op),
            Step::Apply(server) => self.apply(&mut state, server)?,
            Step::Install(to, from) => self.install(&mut state, to, from)?,
            Step::Crash(server) => self.crash(&mut state, server)?,
            Step::List(watcher, server) => self.request_list(&mut state, watcher, server)?,
            Step::ReceiveList(watcher) => self.receive_list(&mut state, watcher)?,
            Step::Resume(watcher, server) => self.resume(&mut state, watcher, server)?,
            Step::Send(watcher) => self.send(&mut state, watcher)?,
            Step::SendBookmark(watcher) => Self::send_bookmark(&mut state, watcher)?,
            Step::Receive(watcher) => self.receive(&mut state, watcher)?,
            Step::Disconnect(watcher) => state.watchers.get_mut(watcher)?.disconnect(self.mistake),
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(CONSISTENT_VIEW, |model, state: &ModelState| {
                state
                    .watchers
                    .iter()
                    .enumerate()
                    .all(|(id, watcher)| watcher.view == model.selector(id).filter(state.objects_at(watcher.revision)))
            }),
            Property::always(ORDERED_EVENTS, |_, state: &ModelState| state.watchers.iter().all(Watcher::in_order)),
            Property::always(LINEARIZABLE_LIST, |_, state: &ModelState| {
                state.watchers.iter().all(|watcher| !watcher.listed_stale)
            }),
            Property::sometimes("all watchers have the newest revision", |model, state: &ModelState| {
                state.log.len() == model.writes && all_caught_up(model, state)
            }),
            Property::sometimes("a watcher receives Compacted", |_, state: &ModelState| {
                state.watchers.iter().any(|watcher| watcher.phase == Phase::Expired)
            }),
            Property::sometimes("an open stream receives Compacted", |_, state: &ModelState| {
                state.watchers.iter().any(|watcher| matches!(watcher.last_sent(), Some(Message::Compacted(_))))
            }),
            Property::sometimes("a server is behind a disconnected watcher", |_, state: &ModelState| {
                let behind = |revision| state.servers.iter().any(|server| server.published.revision < revision);
                state.watchers.iter().any(|watcher| watcher.phase == Phase::Disconnected && behind(watcher.revision))
            }),
        ]
    }
}

/// A watcher's view equals the state at its revision, so no event was skipped.
pub const CONSISTENT_VIEW: &str = "a view is the state at its revision";
/// Each message that a watcher receives is newer than the previous one.
pub const ORDERED_EVENTS: &str = "events come once and in order";
/// Lists are linearizable.
pub const LINEARIZABLE_LIST: &str = "a list reflects every write acknowledged before the request";

/// Returns whether every watcher has an open stream and the newest revision.
pub fn all_caught_up(_: &WatchModel, state: &ModelState) -> bool {
    let is_caught_up = |watcher: &Watcher| {
        matches!(watcher.phase, Phase::Watching { .. })
            && watcher.revision == state.newest_revision()
            && watcher.last_sent_revision() == watcher.revision
    };
    state.watchers.iter().all(is_caught_up)
}

/// Returns whether a step is neither a fault, a snapshot installation nor a new write.
pub fn is_fault_free(step: &Step) -> bool {
    !matches!(step, Step::Commit(_) | Step::Install(..) | Step::Crash(_) | Step::Disconnect(_))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::models::{assert_sound, counterexample, explore};

    fn model(watchers: &[Selector], ops: &[Op], servers: usize, writes: usize, window: usize) -> WatchModel {
        WatchModel { servers, watchers: watchers.to_vec(), writes, ops: ops.to_vec(), window, mistake: None }
    }

    const BOTH_KEYS: [Op; 3] = [Op::Put(0, true), Op::Put(1, true), Op::Delete(0)];
    const LABELS: [Op; 3] = [Op::Put(0, true), Op::Put(0, false), Op::Delete(0)];

    /// One watcher of two keys.
    fn two_keys() -> WatchModel {
        model(&[Selector::All], &BOTH_KEYS, 2, 4, 2)
    }

    /// Like [`two_keys`], with fewer writes and a smaller window.
    fn two_keys_small() -> WatchModel {
        model(&[Selector::All], &BOTH_KEYS, 2, 2, 1)
    }

    /// Objects that start and stop matching a selector.
    fn label_selector() -> WatchModel {
        model(&[Selector::Labelled], &LABELS, 2, 3, 1)
    }

    /// Three servers.
    fn three_servers() -> WatchModel {
        model(&[Selector::All], &[Op::Put(0, true), Op::Delete(0)], 3, 3, 1)
    }

    /// Two watchers with different selectors.
    fn two_watchers() -> WatchModel {
        model(&[Selector::All, Selector::Labelled], &[Op::Put(0, true), Op::Put(0, false)], 2, 2, 1)
    }

    #[test]
    fn correct_model_is_safe_and_can_always_catch_up() {
        for (name, model) in [
            ("two keys", two_keys()),
            ("label selector", label_selector()),
            ("three servers", three_servers()),
            ("two watchers", two_watchers()),
        ] {
            assert_sound(&format!("watch, {name}"), model, all_caught_up, is_fault_free);
        }
    }

    #[test]
    fn every_mistake_has_counterexample() {
        let mistakes: [(Mistake, WatchModel, &str); 14] = [
            (Mistake::ResumeRepeats, two_keys_small(), ORDERED_EVENTS),
            (Mistake::ResumeSkips, two_keys_small(), CONSISTENT_VIEW),
            (Mistake::ResumeWithoutWaiting, two_keys_small(), ORDERED_EVENTS),
            (Mistake::CompactionOffByOne, two_keys_small(), CONSISTENT_VIEW),
            (Mistake::StreamIgnoresCompaction, two_keys_small(), CONSISTENT_VIEW),
            (Mistake::ResumeAtCompaction, two_keys_small(), CONSISTENT_VIEW),
            (Mistake::WindowNotInstalled, two_keys_small(), CONSISTENT_VIEW),
            (Mistake::CompactionNotInstalled, two_keys_small(), CONSISTENT_VIEW),
            (Mistake::ListWithoutWaiting, two_keys_small(), LINEARIZABLE_LIST),
            (Mistake::ListJoinsSentRound, two_watchers(), LINEARIZABLE_LIST),
            (Mistake::EarlyBookmark, two_keys_small(), CONSISTENT_VIEW),
            (Mistake::DeletesNotSent, two_keys_small(), CONSISTENT_VIEW),
            (Mistake::SelectorExitNotSent, label_selector(), CONSISTENT_VIEW),
            (Mistake::ResumeFromSent, two_keys_small(), CONSISTENT_VIEW),
        ];
        for (mistake, correct, property) in mistakes {
            let started = std::time::Instant::now();
            let steps = counterexample(WatchModel { mistake: Some(mistake), ..correct }, property);
            let steps = steps.unwrap_or_else(|| panic!("{mistake:?} does not break \"{property}\""));
            eprintln!("watch, {mistake:?} ({:.1?}): {property}: {steps:?}", started.elapsed());
        }
    }

    #[test]
    fn unpublished_snapshot_stalls_watcher_forever() {
        let broken = WatchModel { mistake: Some(Mistake::InstallNotPublished), ..three_servers() };
        let (_, dead_end) = explore(&broken, all_caught_up, is_fault_free);
        assert!(dead_end.is_some());
    }
}
