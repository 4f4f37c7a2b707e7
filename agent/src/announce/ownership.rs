//! Decides whether this node answers for one address, and when it announces or probes. Pure.
//!
//! The view may be out of date, and another node may have taken over since. An announcement would then take the traffic
//! away from it, so a node that is in doubt only probes. Times are durations since any fixed instant.

use std::time::Duration;

/// Pauses between announcements. Frames get lost, and some neighbors ignore an update within a second of the last.
const ANNOUNCEMENT_PAUSES_MS: [u64; 5] = [100, 200, 900, 1_200, 2_600];
/// A silent node starts to answer after this many probes that nobody else has answered.
const PROBES: usize = 3;
/// Interval between the probes in [`State::Probing`].
const FIRST_PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// Number of probes in [`State::HandingOver`], and their interval. Together they limit the handover to 2 s.
const HANDOVER_PROBES: (usize, Duration) = (8, Duration::from_millis(250));
/// Minimum time between announcements that dispute another host's claim, since that host may dispute them in turn.
const DEFENSE_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of replies per second for one address.
const MAX_REPLIES: u32 = 500;

/// This node's relation to an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// Silent while it looks for a successor, after a start or after the link came up.
    Probing,
    /// Answers, and keeps looking for a successor because no server has confirmed the view.
    Unconfirmed,
    /// Answers and announces.
    Owner,
    /// Silent because another host has claimed the address.
    Yielded,
    /// No longer the owner, but answers until the successor does.
    HandingOver,
    /// Has nothing more to do with the address.
    Released,
}

impl State {
    /// Returns whether the state ends when a server confirms the view.
    pub fn needs_confirmation(self) -> bool {
        matches!(self, Self::Probing | Self::Unconfirmed | Self::Yielded)
    }
}

/// A packet that is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outgoing {
    /// Asks whether another host answers for the address.
    Probe,
    /// Tells all neighbors that the address is here.
    Announcement,
}

/// Limits the rate of replies.
#[derive(Clone, Debug, Default)]
pub struct ReplyLimit {
    second: u64,
    replies: u32,
}

impl ReplyLimit {
    /// Returns whether another reply may be sent now, and counts it if so.
    pub fn admit(&mut self, now: Duration) -> bool {
        let earlier = if self.second == now.as_secs() { self.replies } else { 0 };
        (self.second, self.replies) = (now.as_secs(), earlier.saturating_add(1));
        earlier < MAX_REPLIES
    }
}

/// The state machine of one address.
#[derive(Clone, Debug)]
pub struct Ownership {
    state: State,
    /// When [`Self::poll`] has work next.
    due: Option<Duration>,
    /// Probes or announcements sent in this state.
    sent: usize,
    /// Only a confirmation that was requested at or after this time counts.
    doubted_at: Duration,
    /// Whether the next announcement disputes a claim.
    is_defending: bool,
    defend_after: Duration,
    replies: ReplyLimit,
}

impl Ownership {
    /// Takes an address. `is_fresh` says that a server has just assigned it, as opposed to a saved view.
    pub fn new(now: Duration, is_fresh: bool) -> Self {
        Self {
            state: if is_fresh { State::Owner } else { State::Probing },
            due: Some(now),
            sent: 0,
            doubted_at: now,
            is_defending: false,
            defend_after: now,
            replies: ReplyLimit::default(),
        }
    }

    /// Returns the current state.
    pub fn state(&self) -> State {
        self.state
    }

    /// Returns when [`Self::poll`] has to be called next.
    pub fn due(&self) -> Option<Duration> {
        self.due
    }

    /// Returns whether to answer a query now, and counts the reply if so.
    pub fn admit_reply(&mut self, now: Duration) -> bool {
        matches!(self.state, State::Owner | State::Unconfirmed | State::HandingOver) && self.replies.admit(now)
    }

    /// Another host has claimed the address. `probe_interval` is as for [`Self::poll`].
    pub fn claimed(&mut self, now: Duration, probe_interval: Duration) {
        match self.state {
            State::HandingOver | State::Released => self.enter(State::Released, None),
            // Further claims must not postpone a confirmation forever.
            State::Yielded => self.sent = 0,
            _ => {
                (self.doubted_at, self.is_defending) = (now, true);
                self.enter(State::Yielded, Some(now + probe_interval));
            }
        }
    }

    /// The stream to the server has ended.
    pub fn disconnected(&mut self, now: Duration) {
        if self.state == State::Owner {
            self.doubted_at = now;
            self.enter(State::Unconfirmed, Some(now));
        }
    }

    /// An interface for the address has appeared or regained its carrier, so a successor's claim may have been missed.
    pub fn link_came_up(&mut self, now: Duration) {
        if matches!(self.state, State::HandingOver | State::Released) {
            return self.enter(State::Released, None);
        }
        self.doubted_at = now;
        self.enter(State::Probing, Some(now));
    }

    /// A view that holds all changes up to `asked_at` still assigns the address to this node.
    pub fn confirmed(&mut self, now: Duration, asked_at: Duration) {
        if self.state.needs_confirmation() && asked_at >= self.doubted_at {
            self.enter(State::Owner, Some(if self.is_defending { now.max(self.defend_after) } else { now }));
        }
    }

    /// The view no longer assigns the address to this node.
    pub fn unassigned(&mut self, now: Duration, has_successor: bool) {
        match self.state {
            State::Owner if has_successor => self.enter(State::HandingOver, Some(now)),
            State::HandingOver if has_successor => {}
            _ => self.enter(State::Released, None),
        }
    }

    /// Advances the time, and returns the packet to send. `probe_interval` paces the probes that have no end.
    pub fn poll(&mut self, now: Duration, probe_interval: Duration) -> Option<Outgoing> {
        self.due.filter(|due| *due <= now)?;
        let (outgoing, pause) = match self.state {
            State::Owner => {
                if std::mem::take(&mut self.is_defending) {
                    self.defend_after = now + DEFENSE_INTERVAL;
                }
                (Outgoing::Announcement, ANNOUNCEMENT_PAUSES_MS.get(self.sent).copied().map(Duration::from_millis))
            }
            State::Probing if self.sent < PROBES => (Outgoing::Probe, Some(FIRST_PROBE_INTERVAL)),
            State::Yielded if self.sent < PROBES => (Outgoing::Probe, Some(probe_interval)),
            // Without this, an address would stay unanswered if its claimant vanished while there is no quorum.
            State::Probing | State::Yielded => {
                self.enter(State::Unconfirmed, Some(now + probe_interval));
                return None;
            }
            State::Unconfirmed => (Outgoing::Probe, Some(probe_interval)),
            State::HandingOver if self.sent < HANDOVER_PROBES.0 => (Outgoing::Probe, Some(HANDOVER_PROBES.1)),
            State::HandingOver | State::Released => {
                self.enter(State::Released, None);
                return None;
            }
        };
        (self.sent, self.due) = (self.sent.saturating_add(1), pause.map(|pause| now + pause));
        Some(outgoing)
    }

    fn enter(&mut self, state: State, due: Option<Duration>) {
        (self.state, self.due, self.sent) = (state, due, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Outgoing::{Announcement, Probe};
    use proptest::prelude::*;

    const INTERVAL: Duration = Duration::from_secs(1);

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    /// Returns what is sent up to `until`, with the time in milliseconds.
    fn run(ownership: &mut Ownership, until: u64) -> Vec<(u128, Outgoing)> {
        let mut sent = Vec::new();
        while let Some(due) = ownership.due().filter(|due| *due <= ms(until)) {
            sent.extend(ownership.poll(due, INTERVAL).map(|outgoing| (due.as_millis(), outgoing)));
        }
        sent
    }

    fn settled_owner() -> Ownership {
        let mut ownership = Ownership::new(ms(0), true);
        run(&mut ownership, 10_000);
        ownership
    }

    #[test]
    fn new_owner_announces_for_five_seconds() {
        let mut ownership = Ownership::new(ms(0), true);
        assert_eq!(run(&mut ownership, 60_000), [0, 100, 300, 1_200, 2_400, 5_000].map(|at| (at, Announcement)));
        assert_eq!(ownership.due(), None);
    }

    #[test]
    fn saved_view_answers_after_probing_and_announces_once_confirmed() {
        let mut ownership = Ownership::new(ms(0), false);
        assert_eq!(run(&mut ownership, 299), [(0, Probe), (100, Probe), (200, Probe)]);
        assert!(!ownership.admit_reply(ms(299)));
        assert_eq!(run(&mut ownership, 2_500), [(1_300, Probe), (2_300, Probe)]);
        assert!(ownership.admit_reply(ms(2_500)));
        ownership.confirmed(ms(2_600), ms(2_500));
        assert_eq!(run(&mut ownership, 2_600), [(2_600, Announcement)]);
    }

    #[test]
    fn owner_keeps_answering_without_servers() {
        let mut ownership = settled_owner();
        ownership.disconnected(ms(10_000));
        assert!(ownership.admit_reply(ms(10_000)));
        assert!(run(&mut ownership, 100_000).iter().all(|(_, outgoing)| *outgoing == Probe));
        assert!(ownership.admit_reply(ms(100_000)));
    }

    #[test]
    fn only_confirmation_requested_after_claim_resumes() {
        let mut ownership = settled_owner();
        ownership.claimed(ms(10_000), INTERVAL);
        ownership.confirmed(ms(10_010), ms(9_990));
        assert!(!ownership.admit_reply(ms(10_010)));
        ownership.claimed(ms(10_015), INTERVAL);
        ownership.confirmed(ms(10_020), ms(10_010));
        assert!(ownership.admit_reply(ms(10_020)));
    }

    #[test]
    fn stays_silent_only_while_claimant_answers() {
        let mut ownership = settled_owner();
        for second in 10..30 {
            run(&mut ownership, second * 1_000);
            ownership.claimed(ms(second * 1_000), INTERVAL);
            assert_eq!(ownership.state(), State::Yielded);
        }
        assert_eq!(run(&mut ownership, 33_000).len(), PROBES);
        assert_eq!(ownership.state(), State::Unconfirmed);
    }

    #[test]
    fn dispute_is_paced() {
        let (mut ownership, mut sent) = (settled_owner(), Vec::new());
        for now in (10_000..15_000).step_by(10) {
            ownership.claimed(ms(now), INTERVAL);
            ownership.confirmed(ms(now), ms(now));
            sent.extend(run(&mut ownership, now));
        }
        assert_eq!(sent, [10_000, 12_000, 14_000].map(|at| (at, Announcement)));
    }

    #[test]
    fn handover_ends_with_claim_or_after_two_seconds() {
        let mut ownership = settled_owner();
        ownership.unassigned(ms(10_000), true);
        run(&mut ownership, 11_999);
        assert!(ownership.admit_reply(ms(11_999)));
        let mut claimed = ownership.clone();
        claimed.claimed(ms(11_999), INTERVAL);
        run(&mut ownership, 12_000);
        assert_eq!((claimed.state(), ownership.state()), (State::Released, State::Released));
    }

    #[test]
    fn no_handover_without_successor_or_from_stale_view() {
        let (mut deleted, mut stale) = (settled_owner(), settled_owner());
        deleted.unassigned(ms(10_000), false);
        stale.disconnected(ms(10_000));
        stale.unassigned(ms(20_000), true);
        assert_eq!((deleted.state(), stale.state()), (State::Released, State::Released));
    }

    #[test]
    fn replies_are_limited_per_second() {
        let mut ownership = settled_owner();
        assert_eq!((0..2_000).filter(|_| ownership.admit_reply(ms(10_500))).count(), MAX_REPLIES as usize);
        assert!(ownership.admit_reply(ms(11_000)));
    }

    proptest! {
        #[test]
        fn never_announces_in_doubt(events in prop::collection::vec((0_u8..5, 0_u64..3_000), 0..40)) {
            let (mut ownership, mut now) = (Ownership::new(ms(0), true), 0);
            let (mut in_doubt, mut is_assigned) = (false, true);
            for (event, pause) in events {
                match event {
                    0 => ownership.claimed(ms(now), INTERVAL),
                    1 => ownership.disconnected(ms(now)),
                    2 => ownership.link_came_up(ms(now)),
                    3 => ownership.confirmed(ms(now), ms(now)),
                    _ => ownership.unassigned(ms(now), true),
                }
                (in_doubt, is_assigned) = (event < 3 || (in_doubt && event != 3), is_assigned && event != 4);
                prop_assert!(event != 0 || !ownership.admit_reply(ms(now)));
                now += pause;
                let has_announced = run(&mut ownership, now).iter().any(|(_, outgoing)| *outgoing == Announcement);
                prop_assert!(!has_announced || (is_assigned && !in_doubt));
            }
        }
    }
}
