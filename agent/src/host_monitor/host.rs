//! What a node knows about one successor's host, and the probes and suspicions that follow from it. Pure.
//!
//! Invariant: a lack of echo replies is suspicious only if the host used to send them. Any other host may have a
//! firewall, so it is suspected only if its endpoints ignore connections too.

use super::ring::Echo;
use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::Duration;

/// Interval between probes to a watched host. Replies are read once per tick, so it is also the shortest round-trip
/// time that is reported.
pub(super) const INTERVAL: Duration = Duration::from_millis(100);
/// Interval between probes while a reply is overdue, so that packet loss has to hit four in a row.
const OVERDUE_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between probes to a host that answers only connections.
const BLOCKED_INTERVAL: Duration = Duration::from_millis(300);
/// Interval between probes to a host that has never responded, or not for [`REPORT_PERIOD`].
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The same for a host that comes after [`NEAR`] others. Only in a large outage is it watched at all.
const FAR_RETRY_INTERVAL: Duration = Duration::from_secs(8);
const NEAR: usize = 8;
/// Interval between probes to a host that is not watched. They show whether its silence would mean anything.
const SURVEY_INTERVAL: Duration = Duration::from_secs(120);
/// Number of such probes in a row that must go unanswered before that is no longer assumed.
const SURVEY_ATTEMPTS: usize = 3;
/// How long a reply may be overdue.
const PATIENCE: Duration = Duration::from_millis(150);
const MAX_RTT: Duration = Duration::from_secs(1);
/// Maximum number of unanswered probes that are remembered per host. They must cover the longest timeout.
const MAX_IN_FLIGHT: usize = 64;
/// How long a suspicion is repeated, because it is lost while the servers have no leader.
pub(super) const REPORT_PERIOD: Duration = Duration::from_secs(15);
/// Interval between repetitions for the duration of a leader election, and afterwards.
const REPORT_INTERVALS: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(1));
const ELECTION_PERIOD: Duration = Duration::from_secs(4);
/// A silence that ends within this time was a false alarm.
const BRIEF_SILENCE: Duration = Duration::from_millis(1_500);
/// After this many false alarms, each within [`FALSE_ALARM_MEMORY`] of the last, brief silences are tolerated. A
/// firewall that limits the rate of echo requests causes them all the time.
const MAX_FALSE_ALARMS: u32 = 3;
const FALSE_ALARM_MEMORY: Duration = Duration::from_secs(60);
/// Pause between connections to a host that answers them but no echo requests.
const CONNECT_INTERVAL: Duration = Duration::from_secs(2);
/// Pause between connections to a host that answers nothing.
const SILENT_CONNECT_INTERVAL: Duration = Duration::from_secs(3);
/// How long a host must answer echo requests before they no longer count as blocked.
const UNBLOCK_TIME: Duration = Duration::from_secs(3);

/// The result of connecting to a host that does not answer echo requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Connection {
    /// It accepted or refused a connection.
    Answered,
    /// Nothing answered, not even an endpoint that should accept connections from every node.
    EndpointsSilent,
    /// Nothing answered, but it has no endpoint, so a firewall may be the cause.
    Silent,
    Inconclusive,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    /// It has never responded.
    #[default]
    Unknown,
    /// It has responded, but not since it is being watched.
    Surveyed,
    Responding {
        since: Duration,
    },
    Silent {
        since: Duration,
    },
}

/// A suspicion that is being repeated, or has been.
#[derive(Clone, Copy)]
struct Report {
    since: Duration,
    last: Duration,
}

/// What is known about one successor's host.
#[derive(Default)]
pub(super) struct Host {
    state: State,
    is_watched: bool,
    /// The probes after the last one that was answered, with the times at which they were sent.
    in_flight: VecDeque<(u16, Duration)>,
    last_probe: Option<Duration>,
    rtt: Duration,
    false_alarms: u32,
    last_false_alarm: Duration,
    report: Option<Report>,
    /// The last conclusive result of a connection since the last echo reply.
    connection: Option<Connection>,
    is_connecting: bool,
    next_connection: Duration,
    is_blocked: bool,
}

impl Host {
    pub(super) fn is_watched(&self) -> bool {
        self.is_watched
    }

    pub(super) fn is_responding(&self) -> bool {
        matches!(self.state, State::Responding { .. })
    }

    /// Returns whether it used to respond and no longer does.
    pub(super) fn is_silent(&self) -> bool {
        matches!(self.state, State::Silent { .. })
    }

    /// Returns whether it is known to be up, by echo replies or by connections.
    pub(super) fn is_up(&self) -> bool {
        self.is_responding() || self.connection == Some(Connection::Answered)
    }

    /// Returns whether it is watched and its first reply may still be on its way.
    pub(super) fn is_awaited(&self, now: Duration) -> bool {
        self.state == State::Surveyed || (self.state == State::Unknown && self.waited(now) < INTERVAL + PATIENCE)
    }

    /// Returns whether it is up but does not answer echo requests.
    pub(super) fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    pub(super) fn is_connecting(&self) -> bool {
        self.is_connecting
    }

    pub(super) fn is_reported(&self, now: Duration) -> bool {
        self.report.is_some_and(|report| now - report.since < REPORT_PERIOD)
    }

    /// Returns an upper bound of the round-trip time before the silence.
    pub(super) fn rtt(&self) -> Duration {
        self.rtt.max(INTERVAL)
    }

    /// Starts or stops watching. Only the knowledge that it answers echo requests outlasts that.
    pub(super) fn set_watched(&mut self, is_watched: bool) {
        if self.is_watched != is_watched {
            let has_responded = matches!(self.state, State::Surveyed | State::Responding { .. });
            let state = if has_responded { State::Surveyed } else { State::Unknown };
            let last_probe = self.last_probe.filter(|_| !is_watched && has_responded);
            *self = Self { state, is_watched, last_probe, rtt: self.rtt, ..Self::default() };
        }
    }

    /// Returns the age of the oldest unanswered probe.
    fn waited(&self, now: Duration) -> Duration {
        self.in_flight.front().map_or(Duration::ZERO, |(_, sent)| now - *sent)
    }

    /// Takes the replies from `address`. Returns whether one of them ends a suspicion.
    pub(super) fn receive(&mut self, replies: &[Echo], address: IpAddr, now: Duration) -> bool {
        let is_answered = |&(sequence, _): &(u16, Duration)| replies.contains(&Echo { address, sequence });
        let Some(newest) = self.in_flight.iter().rposition(is_answered) else { return false };
        let is_late = self.rtt + PATIENCE < self.waited(now) && self.waited(now) < BRIEF_SILENCE;
        if is_late && (self.is_responding() || self.is_silent()) {
            self.false_alarms = self.recent_false_alarms(now).saturating_add(1);
            self.last_false_alarm = now;
        }
        let sample = now - self.in_flight[newest].1;
        // It rises at once and falls slowly, which allows for jitter.
        self.rtt = sample.max(self.rtt * 7 / 8).clamp(INTERVAL, MAX_RTT);
        self.in_flight.drain(..=newest);
        match self.state {
            _ if !self.is_watched => self.state = State::Surveyed,
            State::Responding { since } => self.is_blocked &= now - since < UNBLOCK_TIME,
            _ => self.state = State::Responding { since: now },
        }
        (self.connection, self.is_connecting) = (None, false);
        self.report.take().is_some()
    }

    fn recent_false_alarms(&self, now: Duration) -> u32 {
        if now - self.last_false_alarm < FALSE_ALARM_MEMORY { self.false_alarms } else { 0 }
    }

    /// Returns `Some` if a suspicion is due, and whether it is the first. Repetitions are at least `spacing` apart.
    pub(super) fn suspect(&mut self, now: Duration, spacing: Duration) -> Option<bool> {
        let patience = if self.recent_false_alarms(now) < MAX_FALSE_ALARMS { PATIENCE } else { BRIEF_SILENCE };
        let has_fallen_silent =
            matches!(self.state, State::Surveyed | State::Responding { .. }) && self.waited(now) >= self.rtt + patience;
        if has_fallen_silent {
            self.state = State::Silent { since: now };
        }
        // Its round-trip time may be unknown, so the longest one has to pass.
        let ignores_connections = self.connection == Some(Connection::EndpointsSilent) && self.waited(now) >= MAX_RTT;
        let Some(report) = &mut self.report else {
            self.report = (has_fallen_silent || ignores_connections).then_some(Report { since: now, last: now });
            return self.report.map(|_| true);
        };
        let age = now - report.since;
        let interval = if age < ELECTION_PERIOD { REPORT_INTERVALS.0 } else { REPORT_INTERVALS.1 };
        // The leader's check may have no way to see that such a host is up while its agent restarts.
        let is_refuted = self.is_blocked && self.connection == Some(Connection::Answered);
        (age < REPORT_PERIOD && !is_refuted && now >= report.last + interval.max(spacing)).then(|| {
            report.last = now;
            false
        })
    }

    /// Returns whether to connect to the host now. Only if `is_close` is that repeated although nothing answers.
    pub(super) fn start_connection(&mut self, now: Duration, is_close: bool) -> bool {
        let needs_one = match self.state {
            State::Unknown => !self.is_awaited(now),
            // It is suspected already, and most silences end sooner.
            State::Silent { .. } => self.waited(now) >= MAX_RTT,
            State::Surveyed | State::Responding { .. } => false,
        };
        let is_settled = !is_close && self.connection.is_some_and(|last| last != Connection::Answered);
        let starts = needs_one && !is_settled && !self.is_connecting && now >= self.next_connection;
        self.is_connecting |= starts;
        starts
    }

    /// Records the result of the connection. It is ignored if an echo reply has arrived since the start.
    pub(super) fn finish_connection(&mut self, result: Connection, now: Duration) {
        if !std::mem::take(&mut self.is_connecting) {
            return;
        }
        let was_up = self.connection == Some(Connection::Answered);
        let pause = match result {
            Connection::Inconclusive => RETRY_INTERVAL,
            Connection::Answered => {
                // One answer is not enough: the host may have come up after the last echo request.
                self.is_blocked |= was_up;
                self.connection = Some(result);
                CONNECT_INTERVAL
            }
            Connection::EndpointsSilent | Connection::Silent => {
                self.report.take_if(|_| was_up);
                (self.connection, self.is_blocked) = (Some(result), false);
                SILENT_CONNECT_INTERVAL
            }
        };
        self.next_connection = now + pause;
    }

    /// Returns the interval between probes, given the number of successors that come before this one.
    pub(super) fn interval(&self, now: Duration, position: usize) -> Duration {
        match self.state {
            _ if !self.is_watched && (1..SURVEY_ATTEMPTS).contains(&self.in_flight.len()) => RETRY_INTERVAL,
            _ if !self.is_watched => SURVEY_INTERVAL,
            State::Surveyed | State::Responding { .. } => {
                let is_overdue = (self.rtt..self.rtt + PATIENCE).contains(&self.waited(now));
                if is_overdue { OVERDUE_INTERVAL } else { INTERVAL }
            }
            _ if self.is_up() => BLOCKED_INTERVAL,
            State::Silent { since } if now - since < REPORT_PERIOD => INTERVAL,
            State::Unknown if self.waited(now) < MAX_RTT => INTERVAL,
            _ if position < NEAR => RETRY_INTERVAL,
            _ => FAR_RETRY_INTERVAL,
        }
    }

    pub(super) fn is_probe_due(&self, now: Duration, interval: Duration) -> bool {
        self.last_probe.is_none_or(|last| now - last >= interval)
    }

    pub(super) fn record_probe(&mut self, sequence: u16, now: Duration) {
        if self.in_flight.len() == MAX_IN_FLIGHT {
            self.in_flight.pop_front();
        }
        self.in_flight.push_back((sequence, now));
        self.last_probe = Some(now);
        if !self.is_watched && self.in_flight.len() >= SURVEY_ATTEMPTS {
            self.state = State::Unknown;
        }
    }
}
