//! Decides which server to try next, after what delay, and how long to wait for it.

use crate::failover_timers::agent_stream::{CONNECT_TIMEOUT, MAX_BACKOFF, MIN_BACKOFF, OVERLOADED_MAX_BACKOFF};
use std::time::Duration;
use tokio::time::Instant;

/// Consecutive failed attempts after which the node tries to rejoin, in case its certificate is the cause.
const FAILURES_BEFORE_REJOIN: u32 = 4;
/// A stream that lasts longer than this resets the backoff.
pub(super) const STABLE_AFTER: Duration = Duration::from_secs(5);
/// How long after an [`Outcome::Interrupted`] the backoff does not grow. It covers the election of a new leader.
const FAILOVER_PERIOD: Duration = Duration::from_secs(4);
/// How long after the last stream silent servers are passed over. They are tried again afterwards, because only the
/// probes may be blocked.
const AVOID_PERIOD: Duration = Duration::from_secs(10);

/// Time limit for the response to a Hello. The server may have to find its leader first.
const MIN_HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// The limit doubles up to this while servers exceed it. Overloaded servers would otherwise do nothing but register
/// agents that have just given up.
const MAX_HELLO_TIMEOUT: Duration = Duration::from_secs(20);

/// How an attempt ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The connection failed or broke, possibly because of a certificate.
    Failed,
    /// The connection was not established in time.
    TimedOut,
    /// The server did not respond to the Hello in time.
    Mute,
    /// The server refused or closed the stream, so the node's certificate works.
    Rejected,
    /// The agent ended it, because the server's host fell silent or the network came back.
    Interrupted,
}

/// How much allowance an agent makes for overload when it connects.
#[derive(Clone, Copy)]
pub(super) struct Pace {
    /// An owner of addresses loses them if it stays silent, so it makes none.
    pub owns_addresses: bool,
    /// How many times longer than usual this host takes.
    pub overload_factor: u32,
}

impl Pace {
    pub(super) fn connect_timeout(self) -> Duration {
        if self.owns_addresses { CONNECT_TIMEOUT } else { CONNECT_TIMEOUT * self.overload_factor }
    }

    /// Adjusts the result of [`Rotation::hello_timeout`].
    pub(super) fn hello_timeout(self, grown: Duration) -> Duration {
        if self.owns_addresses { MIN_HELLO_TIMEOUT } else { grown }
    }

    /// Adjusts the result of [`Rotation::on_end`].
    pub(super) fn delay(self, usual: Duration) -> Duration {
        if self.owns_addresses { usual } else { (usual * self.overload_factor).min(OVERLOADED_MAX_BACKOFF) }
    }
}

/// The position in the list of servers, and the backoff.
pub(super) struct Rotation {
    /// Where the search for the next server starts, modulo the number of servers.
    index: usize,
    /// The delay after the next failure.
    backoff: Duration,
    hello_timeout: Duration,
    /// The number of consecutive failures that the node's certificate may have caused.
    failures: u32,
    /// End of the [`FAILOVER_PERIOD`].
    failover_until: Instant,
    /// End of the [`AVOID_PERIOD`].
    avoid_until: Instant,
}

impl Rotation {
    pub(super) fn new(index: usize, now: Instant) -> Self {
        Self {
            index,
            backoff: MIN_BACKOFF,
            hello_timeout: MIN_HELLO_TIMEOUT,
            failures: 0,
            failover_until: now,
            avoid_until: now,
        }
    }

    pub(super) fn hello_timeout(&self) -> Duration {
        self.hello_timeout
    }

    /// Returns the next server in round-robin order, or `None` if there are none. During the [`AVOID_PERIOD`], silent
    /// servers are passed over unless all are silent.
    pub(super) fn next<'a>(
        &mut self,
        servers: &'a [String],
        is_silent: impl Fn(&str) -> bool,
        now: Instant,
    ) -> Option<&'a String> {
        let avoids_silent = now < self.avoid_until;
        let index_at = |offset: usize| (self.index + offset) % servers.len().max(1);
        let mut candidates = (0..servers.len()).map(index_at);
        let usable = candidates.find(|index| !avoids_silent || !is_silent(&servers[*index]));
        let index = usable.unwrap_or(index_at(0));
        self.index = index + 1;
        servers.get(index)
    }

    /// Makes `server` the next one.
    pub(super) fn continue_at(&mut self, servers: &[String], server: &str) {
        self.index = servers.iter().position(|known| known == server).unwrap_or(self.index);
    }

    /// Records that a stream which a server had accepted has ended.
    pub(super) fn on_disconnect(&mut self, now: Instant) {
        self.hello_timeout = MIN_HELLO_TIMEOUT;
        self.avoid_until = now + AVOID_PERIOD;
    }

    /// Records the end of an attempt, whose stream has `lasted` that long, or zero if no server accepted it. Returns
    /// the delay before the next one, without jitter.
    pub(super) fn on_end(&mut self, outcome: Outcome, lasted: Duration, now: Instant) -> Duration {
        if outcome == Outcome::Interrupted {
            self.failover_until = now + FAILOVER_PERIOD;
            self.avoid_until = now + AVOID_PERIOD;
        }
        let starts_over = lasted > STABLE_AFTER || now < self.failover_until;
        self.failures = match outcome {
            Outcome::Failed if !starts_over => self.failures + 1,
            Outcome::TimedOut => self.failures,
            _ => 0,
        };
        if outcome == Outcome::Mute {
            self.hello_timeout = (self.hello_timeout * 2).min(MAX_HELLO_TIMEOUT);
        }
        let delay = if starts_over { MIN_BACKOFF } else { self.backoff };
        self.backoff = (delay * 2).min(MAX_BACKOFF);
        if outcome == Outcome::Interrupted { Duration::ZERO } else { delay }
    }

    /// Returns whether the node should try to get a new certificate with its join token, which it does after every
    /// [`FAILURES_BEFORE_REJOIN`] consecutive failures.
    pub(super) fn take_rejoin(&mut self) -> bool {
        let is_due = self.failures >= FAILURES_BEFORE_REJOIN;
        if is_due {
            self.failures = 0;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_owner_of_addresses_keeps_its_pace_under_overload() {
        let seconds = |owns_addresses, overload_factor| {
            let pace = Pace { owns_addresses, overload_factor };
            let times = [pace.delay(MAX_BACKOFF), pace.connect_timeout(), pace.hello_timeout(MAX_HELLO_TIMEOUT)];
            times.map(|time| time.as_secs())
        };
        assert_eq!(seconds(false, 1), [3, 3, 20]);
        assert_eq!(seconds(false, 4), [6, 12, 20]);
        assert_eq!(seconds(true, 4), [3, 3, 5]);
    }

    #[test]
    fn backoff_grows_until_a_stream_is_stable() {
        let now = Instant::now();
        let mut rotation = Rotation::new(0, now);
        let mut fail = || (rotation.on_end(Outcome::Failed, Duration::ZERO, now).as_millis(), rotation.take_rejoin());
        let expected = [(100, false), (200, false), (400, false), (800, true), (1_600, false), (3_000, false)];
        assert_eq!(expected.map(|_| fail()), expected);
        assert_eq!(rotation.on_end(Outcome::Failed, STABLE_AFTER * 2, now), MIN_BACKOFF);
    }

    #[test]
    fn slow_servers_get_more_time_and_no_request_to_rejoin() {
        let now = Instant::now();
        let mut rotation = Rotation::new(0, now);
        for expected_s in [10, 20, 20, 20] {
            for outcome in [Outcome::Mute].into_iter().chain([Outcome::TimedOut; 4]) {
                rotation.on_end(outcome, Duration::ZERO, now);
                assert!(!rotation.take_rejoin());
            }
            assert_eq!(rotation.hello_timeout().as_secs(), expected_s);
        }
        assert_eq!(rotation.on_end(Outcome::Mute, Duration::ZERO, now), MAX_BACKOFF);
        rotation.on_disconnect(now);
        assert_eq!(rotation.hello_timeout(), MIN_HELLO_TIMEOUT);
    }

    #[test]
    fn failover_retries_quickly_during_an_election() {
        let now = Instant::now();
        let mut rotation = Rotation::new(0, now);
        assert_eq!(rotation.on_end(Outcome::Interrupted, Duration::ZERO, now), Duration::ZERO);
        for _ in 0..10 {
            assert_eq!(rotation.on_end(Outcome::Failed, Duration::ZERO, now + FAILOVER_PERIOD / 2), MIN_BACKOFF);
            assert!(!rotation.take_rejoin());
        }
        assert!(rotation.on_end(Outcome::Failed, Duration::ZERO, now + FAILOVER_PERIOD) > MIN_BACKOFF);
    }

    #[test]
    fn silent_servers_are_passed_over_for_a_while() {
        let (now, servers) = (Instant::now(), ["a", "b", "c"].map(str::to_owned));
        let mut rotation = Rotation::new(0, now);
        rotation.on_disconnect(now);
        let mut order = |silent: &str, now| -> String {
            (0..3).map(|_| rotation.next(&servers, |server| silent.contains(server), now).unwrap().as_str()).collect()
        };
        assert_eq!(order("b", now), "aca");
        assert_eq!(order("abc", now), "bca");
        assert_eq!(order("b", now + AVOID_PERIOD), "bca");
        assert_eq!(rotation.next(&[], |_| false, now), None);
    }
}
