//! Turns readings of the kernel's counters into the connections and failures since the previous reading. Pure.
//!
//! The kernel cannot count a reply that never comes. The unanswered attempts of a flow are therefore those that exceed
//! its replies even after [`ANSWER_TIME`]. While a flow is busy, the replies to newer attempts hide those, so the
//! handshakes that conntrack lists for that long count too. An attempt that is answered in time never counts.

use crate::plan::service::Protocol;
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::AddAssign;
use std::time::{Duration, Instant};

/// The kernel removes a counter that has not counted for this long. Readings must be more frequent.
pub(super) const TIMEOUT: Duration = Duration::from_secs(150);
/// An attempt is unanswered after this long. A client whose first SYN was lost has repeated it by then.
pub(super) const ANSWER_TIME: Duration = Duration::from_secs(2);

/// The time of a counter's last packet is only as exact as the kernel's tick and the speed of a dump.
const TIME_ERROR: Duration = Duration::from_millis(100);

/// All connections of one client to one frontend that went to the same endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Flow {
    pub protocol: Protocol,
    /// Unspecified for all clients outside the cluster.
    pub client: IpAddr,
    pub frontend: SocketAddr,
    /// `None` if the node had none.
    pub endpoint: Option<SocketAddr>,
}

/// A TCP connection whose SYN has no answer.
#[derive(Clone, Copy)]
pub(super) struct Handshake {
    pub client: SocketAddr,
    pub frontend: SocketAddr,
    pub endpoint: SocketAddr,
}

/// What a counter counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Attempt,
    Answer,
    Refusal,
    /// A refusal that was hidden from the client.
    Retry,
}

/// One of the kernel's counters.
#[derive(Clone, Copy, Debug)]
pub(super) struct Counter {
    pub flow: Flow,
    pub stage: Stage,
    pub packets: u64,
    /// When it last counted a packet.
    pub updated_at: Instant,
}

/// A number of connections, and how many failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Counts {
    pub connections: u64,
    pub refused: u64,
    pub unanswered: u64,
    /// These are not among the `connections`.
    pub denied: u64,
    /// Nor are these, because the client's next attempt is.
    pub retried: u64,
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.connections += other.connections;
        self.refused += other.refused;
        self.unanswered += other.unanswered;
        self.denied += other.denied;
        self.retried += other.retried;
    }
}

/// What the earlier readings of one table have shown.
#[derive(Default)]
pub(super) struct Tally {
    flows: HashMap<Flow, FlowState>,
}

#[derive(Default)]
struct FlowState {
    /// The last value of the counter of each [`Stage`].
    seen: [Option<Seen>; 4],
    /// The counts that the current reading has found so far.
    new: Counts,
    /// The attempts that are neither replied to nor counted as unanswered. Replies are read later than attempts, so it
    /// can be negative.
    open: i64,
    /// The retries whose attempts have not been deducted from the connections, because another reading has them.
    undeducted_retries: u64,
    waiting: Option<Waiting>,
    /// The clients' sockets whose handshakes were last listed, each with the time of its first listing, or with `None` once it
    /// has counted.
    handshakes: HashMap<SocketAddr, Option<Instant>>,
}

#[derive(Clone, Copy)]
struct Seen {
    packets: u64,
    updated_at: Instant,
}

/// The attempts that were open at a time, less all replies since then.
#[derive(Clone, Copy)]
struct Waiting {
    attempts: i64,
    since: Instant,
}

impl Tally {
    /// Takes a reading that began at `now`, and returns the flows with new connections or failures.
    ///
    /// A counter that is missing keeps its value until it would have expired, because a dump can skip elements.
    pub fn advance(&mut self, counters: impl IntoIterator<Item = Counter>, now: Instant) -> Vec<(Flow, Counts)> {
        for counter in counters {
            self.flows.entry(counter.flow).or_default().record(&counter);
        }
        let mut changed = Vec::new();
        self.flows.retain(|flow, state| {
            let mut counts = state.take_counts();
            match (flow.endpoint, flow.protocol) {
                (None, _) => counts.refused = counts.connections,
                (Some(_), Protocol::Tcp) => counts.unanswered = state.take_unanswered(now),
                (Some(_), Protocol::Udp | Protocol::Sctp) => {}
            }
            if counts != Counts::default() {
                changed.push((*flow, counts));
            }
            for seen in &mut state.seen {
                seen.take_if(|seen| now >= seen.expired_by());
            }
            state.seen.iter().any(Option::is_some)
        });
        changed
    }

    /// Returns whether some TCP attempt is neither replied to nor counted as unanswered.
    pub fn has_open_attempts(&self) -> bool {
        self.flows.values().any(|state| state.waiting.is_some())
    }

    /// Takes the unanswered handshakes after the reading of `now`, and returns the flows with new failures.
    pub fn take_stuck(&mut self, handshakes: &[Handshake], now: Instant) -> Vec<(Flow, Counts)> {
        let mut by_flow: HashMap<Flow, Vec<SocketAddr>> = HashMap::new();
        for &Handshake { client, frontend, endpoint } in handshakes {
            let inside = Flow { protocol: Protocol::Tcp, client: client.ip(), frontend, endpoint: Some(endpoint) };
            let outside = if client.is_ipv4() { IpAddr::from([0_u8; 4]) } else { IpAddr::from([0_u8; 16]) };
            let flow = if self.flows.contains_key(&inside) { inside } else { Flow { client: outside, ..inside } };
            by_flow.entry(flow).or_default().push(client);
        }
        let mut changed = Vec::new();
        for (flow, state) in &mut self.flows {
            let unanswered = state.take_stuck(by_flow.remove(flow).unwrap_or_default(), now);
            changed.extend((unanswered > 0).then(|| (*flow, Counts { unanswered, ..Counts::default() })));
        }
        changed
    }

    /// Takes a reading whose counts are history, so that only later ones are returned.
    pub fn skip(&mut self, counters: impl IntoIterator<Item = Counter>) {
        for Counter { flow, stage, packets, updated_at } in counters {
            self.flows.entry(flow).or_default().seen[stage as usize] = Some(Seen { packets, updated_at });
        }
    }

    /// Returns when the next reading should be made: open attempts may be unanswered by then, or a counter expires.
    /// One that expires and starts again between two readings can look as if it had gone on counting.
    pub fn next_event(&self) -> Option<Instant> {
        let events = self.flows.values().flat_map(|state| {
            let expiries = state.seen.iter().flatten().map(|seen| seen.expired_by());
            expiries.chain(state.waiting.map(|waiting| waiting.since + ANSWER_TIME))
        });
        events.min()
    }
}

impl FlowState {
    fn record(&mut self, counter: &Counter) {
        let current = Seen { packets: counter.packets, updated_at: counter.updated_at };
        let previous = self.seen[counter.stage as usize].replace(current);
        let added =
            current.packets - previous.filter(|previous| current.continues(previous)).map_or(0, |it| it.packets);
        let signed = i64::try_from(added).unwrap_or(0);
        if counter.stage == Stage::Attempt {
            self.new.connections += added;
            self.open += signed;
            return;
        }
        match counter.stage {
            Stage::Refusal => self.new.refused += added,
            Stage::Retry => self.new.retried += added,
            Stage::Attempt | Stage::Answer => {}
        }
        self.open -= signed;
        if let Some(waiting) = &mut self.waiting {
            waiting.attempts -= signed;
        }
    }

    /// Returns the counts of the current reading. An attempt that was retried is not a connection.
    fn take_counts(&mut self) -> Counts {
        let mut counts = std::mem::take(&mut self.new);
        self.undeducted_retries += counts.retried;
        let deducted = self.undeducted_retries.min(counts.connections);
        self.undeducted_retries -= deducted;
        counts.connections -= deducted;
        counts
    }

    /// Returns how many of the open attempts have been listed for their whole time, and closes them.
    fn take_stuck(&mut self, clients: Vec<SocketAddr>, now: Instant) -> u64 {
        let previous = std::mem::take(&mut self.handshakes);
        let mut stuck: i64 = 0;
        for client in clients {
            // Without an open attempt, the counters have accounted for it.
            let mut since = previous.get(&client).copied().unwrap_or(Some(now)).filter(|_| self.open > 0);
            if since.take_if(|since| now >= *since + ANSWER_TIME).is_some() {
                stuck += 1;
            }
            self.handshakes.insert(client, since);
        }
        let overdue = stuck.min(self.open.max(0));
        self.open -= overdue;
        if let Some(waiting) = &mut self.waiting {
            waiting.attempts -= overdue;
        }
        overdue.unsigned_abs()
    }

    /// Returns how many of the open attempts have had their time, and closes them.
    fn take_unanswered(&mut self, now: Instant) -> u64 {
        let is_old = |seen: &Option<Seen>| seen.is_none_or(|seen| now >= seen.updated_at + ANSWER_TIME);
        let waited = self.waiting.take_if(|waiting| now >= waiting.since + ANSWER_TIME || waiting.attempts <= 0);
        let overdue = if is_old(&self.seen[Stage::Attempt as usize]) {
            self.waiting = None;
            self.open.max(0)
        } else {
            waited.map_or(0, |waiting| waiting.attempts.max(0))
        };
        self.open -= overdue;
        // These attempts must not count again as handshakes.
        let uncounted = self.handshakes.values_mut().filter(|since| since.is_some());
        uncounted.take(usize::try_from(overdue).unwrap_or(0)).for_each(|since| *since = None);
        if self.seen.iter().all(is_old) {
            // Answers that came too late must not hide future failures.
            self.open = 0;
        }
        if self.open > 0 {
            self.waiting.get_or_insert(Waiting { attempts: self.open, since: now });
        }
        overdue.unsigned_abs()
    }
}

impl Seen {
    fn expired_by(self) -> Instant {
        self.updated_at + TIMEOUT + TIME_ERROR
    }

    /// Returns `false` if the counter has expired and started again since `previous`.
    fn continues(self, previous: &Self) -> bool {
        // The times are only as exact as a dump is fast, but a new counter is younger by a whole timeout.
        let has_counted_since = self.updated_at > previous.updated_at + TIMEOUT / 2;
        self.packets > previous.packets || (self.packets == previous.packets && !has_counted_since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Stage::{Answer, Attempt, Refusal};

    /// Readings of one flow, with times in seconds.
    struct Readings {
        tally: Tally,
        flow: Flow,
        start: Instant,
    }

    impl Readings {
        fn new(protocol: Protocol) -> Self {
            let address: SocketAddr = "10.0.0.1:80".parse().unwrap();
            let flow = Flow { protocol, client: address.ip(), frontend: address, endpoint: Some(address) };
            Self { tally: Tally::default(), flow, start: Instant::now() }
        }

        /// Each counter has its packets and the time of the last. Returns the connections, refused and unanswered.
        fn read(&mut self, now: u64, counters: &[(Stage, u64, u64)]) -> [u64; 3] {
            let at = |seconds| self.start + Duration::from_secs(seconds);
            let counters = counters.iter().map(|&(stage, packets, updated)| Counter {
                flow: self.flow,
                stage,
                packets,
                updated_at: at(updated),
            });
            let counts = self.tally.advance(counters, at(now)).pop().map(|(_, counts)| counts).unwrap_or_default();
            [counts.connections, counts.refused, counts.unanswered]
        }
    }

    #[test]
    fn retried_attempt_is_neither_a_connection_nor_a_failure() {
        let mut readings = Readings::new(Protocol::Tcp);
        assert_eq!(readings.read(1, &[(Attempt, 5, 1), (Answer, 2, 1), (Stage::Retry, 3, 1)]), [2, 0, 0]);
        // Replies are read after attempts, so a retry can come before its attempt.
        assert_eq!(readings.read(2, &[(Attempt, 5, 1), (Answer, 2, 1), (Stage::Retry, 4, 2)]), [0, 0, 0]);
        assert_eq!(readings.read(9, &[(Attempt, 7, 3), (Answer, 3, 3), (Stage::Retry, 4, 2)]), [1, 0, 0]);
    }

    #[test]
    fn attempts_without_a_reply_are_unanswered_once_they_have_had_their_time() {
        let mut flow = Readings::new(Protocol::Tcp);
        let counters = [(Attempt, 90, 10), (Answer, 50, 5), (Refusal, 30, 6)];
        assert_eq!(flow.read(11, &counters), [90, 30, 0]);
        assert_eq!(flow.tally.next_event(), Some(flow.start + Duration::from_secs(13)));
        assert_eq!(flow.read(13, &counters), [0, 0, 10]);
        assert_eq!(flow.read(20, &counters), [0, 0, 0]);
        assert_eq!(flow.tally.next_event(), Some(flow.start + Duration::from_secs(5) + TIMEOUT + TIME_ERROR));
    }

    #[test]
    fn lasting_excess_counts_while_attempts_keep_coming() {
        let mut flow = Readings::new(Protocol::Tcp);
        assert_eq!(flow.read(10, &[(Attempt, 100, 10)]), [100, 0, 0]);
        assert_eq!(flow.read(11, &[(Attempt, 110, 11)]), [10, 0, 0]);
        assert_eq!(flow.read(12, &[(Attempt, 120, 12)]), [10, 0, 100]);
        assert_eq!(flow.read(14, &[(Attempt, 140, 14)]), [20, 0, 20]);
    }

    #[test]
    fn pause_and_replies_that_are_ahead_are_no_failures() {
        let mut flow = Readings::new(Protocol::Tcp);
        for (now, attempts, answers) in [(10, 100, 103), (20, 200, 180), (22, 220, 224), (30, 300, 300)] {
            assert_eq!(flow.read(now, &[(Attempt, attempts, now), (Answer, answers, now)])[2], 0, "{now}");
        }
        // An attempt came between the dumps of the two sets.
        assert_eq!(flow.read(40, &[(Attempt, 300, 30), (Answer, 301, 40)]), [0, 0, 0]);
        assert_eq!(flow.read(50, &[(Attempt, 301, 40), (Answer, 301, 40)]), [1, 0, 0]);
    }

    #[test]
    fn attempts_that_are_always_under_way_on_a_slow_link_are_no_failures() {
        let mut flow = Readings::new(Protocol::Tcp);
        for now in 10..30 {
            assert_eq!(flow.read(now, &[(Attempt, 50 * now, now), (Answer, 50 * now - 15, now)])[2], 0, "{now}");
        }
    }

    #[test]
    fn share_of_failures_shows_while_the_other_attempts_are_answered() {
        let mut flow = Readings::new(Protocol::Tcp);
        let mut read = |now| flow.read(now, &[(Attempt, 50 * now, now), (Answer, 40 * now, now)])[2];
        let unanswered: Vec<u64> = (1..=8).map(|step| read(2 * step)).collect();
        assert_eq!(unanswered, [0, 0, 0, 0, 0, 20, 20, 20]);
    }

    #[test]
    fn handshake_that_stays_listed_counts_once_while_the_flow_is_busy() {
        let mut flow = Readings::new(Protocol::Tcp);
        let mut read = |now: u16| {
            let seconds = u64::from(now);
            let counted =
                flow.read(seconds, &[(Attempt, 30 * seconds, seconds), (Answer, 30 * seconds - 2, seconds)])[2];
            let Flow { client, frontend, endpoint, .. } = *flow.tally.flows.keys().next().unwrap();
            // The handshake from port 1 never completes. Each reading also sees a new one that is still in progress.
            let listed =
                [1, now].map(|port| Handshake { client: (client, port).into(), frontend, endpoint: endpoint.unwrap() });
            let stuck = flow.tally.take_stuck(&listed, flow.start + Duration::from_secs(seconds));
            counted + stuck.iter().map(|(_, counts)| counts.unanswered).sum::<u64>()
        };
        assert_eq!([10, 11, 12, 14, 16].map(&mut read), [0, 0, 1, 0, 0]);
    }

    #[test]
    fn late_answer_hides_no_later_failure() {
        let mut flow = Readings::new(Protocol::Tcp);
        assert_eq!(flow.read(10, &[(Attempt, 1, 7)]), [1, 0, 1]);
        assert_eq!(flow.read(20, &[(Attempt, 1, 7), (Answer, 1, 14)]), [0, 0, 0]);
        assert_eq!(flow.read(30, &[(Attempt, 2, 25), (Answer, 1, 14)]), [1, 0, 1]);
    }

    #[test]
    fn skipped_counter_is_not_counted_again_but_a_new_one_is() {
        let mut flow = Readings::new(Protocol::Udp);
        assert_eq!(flow.read(10, &[(Attempt, 5, 5)]), [5, 0, 0]);
        assert_eq!(flow.read(20, &[]), [0, 0, 0]);
        assert_eq!(flow.read(30, &[(Attempt, 5, 5), (Attempt, 5, 5)]), [0, 0, 0]);
        assert_eq!(flow.read(160, &[(Attempt, 5, 158)]), [5, 0, 0], "expired, and at the same value again");
        assert_eq!(flow.read(312, &[(Attempt, 2, 310)]), [2, 0, 0]);
        assert_eq!(flow.read(461, &[]), [0, 0, 0]);
        assert_eq!(flow.read(470, &[(Attempt, 8, 462)]), [8, 0, 0], "seen to expire");
        flow.read(700, &[]);
        assert!(flow.tally.flows.is_empty());
    }

    #[test]
    fn connection_without_an_endpoint_is_refused() {
        let mut flow = Readings::new(Protocol::Tcp);
        flow.flow.endpoint = None;
        assert_eq!(flow.read(10, &[(Attempt, 20, 1)]), [20, 20, 0]);
    }
}
