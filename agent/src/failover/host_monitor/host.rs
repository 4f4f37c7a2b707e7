//! What a node knows about one successor's host, and the probes and suspicions that follow from it. Pure.
//!
//! A probe is an echo request. A *watched* host is probed several times a second, and suspected if it falls silent. The
//! other successors are only *surveyed*, to learn whether they answer at all.
//!
//! Invariant: a lack of echo replies is suspicious only if the host used to send them. Any other host may have a
//! firewall, so it is suspected only if its endpoints ignore connections too.

use crate::cluster::host_table::record::{MAX_RTT, Record, TOLERANCE};
use crate::failover_timers::host_monitor::{ELECTION_PERIOD, LATE_REPORT_INTERVAL, REPORT_PERIOD};
use crate::failover_timers::hosts::{DEAD_AFTER, OVERDUE_INTERVAL, SILENT_AFTER, SLOW_INTERVAL, WATCH_INTERVAL};
use std::time::Duration;

/// Interval between probes to a host that has never responded, or not for [`REPORT_PERIOD`].
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The same for a host that comes after [`NEAR`] others. Only in a large outage is it watched at all.
const FAR_RETRY_INTERVAL: Duration = Duration::from_secs(8);
/// Number of successors that get the shorter [`RETRY_INTERVAL`].
const NEAR: usize = 8;
/// Interval between probes to a host that is not watched. They show whether its silence would mean anything.
const SURVEY_INTERVAL: Duration = Duration::from_secs(120);
/// Number of such probes in a row that must go unanswered before that is no longer assumed.
const SURVEY_ATTEMPTS: u32 = 3;
/// Interval between repetitions during [`ELECTION_PERIOD`], so that a new leader soon hears of the suspicion.
const ELECTION_REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// A silence that ends within this time was a false alarm.
const BRIEF_SILENCE: Duration = Duration::from_millis(1_500);
/// After this many false alarms, each within [`FALSE_ALARM_MEMORY`] of the last, brief silences are tolerated. A
/// firewall that limits the rate of echo requests causes them all the time.
const MAX_FALSE_ALARMS: u32 = 3;
/// False alarms are forgotten after this long without one.
const FALSE_ALARM_MEMORY: Duration = Duration::from_secs(60);
/// Pause between connections to a host that answers no echo requests. It is also how long the host must answer those
/// before they no longer count as blocked.
const CONNECT_INTERVAL: Duration = Duration::from_secs(2);
/// Pause between connections to a host's endpoints. A firewall that limits new connections has forgotten the last one
/// by then. It is doubled after silence, for which two SYNs were sent.
const ENDPOINTS_INTERVAL: Duration = Duration::from_secs(31);

/// What a connection to a host goes to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Target {
    /// A port on which no application listens. It is always tried first.
    #[default]
    ClosedPort,
    /// Its ready endpoints, if a firewall hides the closed port.
    Endpoints,
}

/// The result of connecting to a host that does not answer echo requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Connection {
    /// It accepted or refused a connection.
    Answered,
    /// Nothing answered, not even an endpoint that should accept connections from every node.
    EndpointsSilent,
    /// Nothing answered, but no endpoint was tried, so a firewall may be the cause.
    Silent,
    /// This node could not send its SYNs, or not on time.
    Inconclusive,
}

/// A suspicion that is due to be sent to the servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DueReport {
    First,
    Repetition,
}

/// How a host reacts to echo requests.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    /// It is not known to answer them.
    #[default]
    Unknown,
    /// It has responded, but not since it is being watched.
    Surveyed,
    /// It is watched and responds.
    Responding { since: Duration },
    /// It is watched and has stopped responding.
    Silent { since: Duration },
}

/// A suspicion that is being repeated, or has been.
#[derive(Clone, Copy)]
struct Report {
    first_sent_at: Duration,
    last_sent_at: Duration,
}

/// What is known about one successor's host.
#[derive(Default)]
pub(super) struct Host {
    state: State,
    is_watched: bool,
    /// Its entry in the table, as of this tick.
    record: Record,
    /// Whether the last run of the agent avoided it, and it has not replied since.
    was_avoided: bool,
    /// Whether its silence has proved it dead.
    is_dead: bool,
    /// Whether the leader has found it alive during this silence.
    is_refuted: bool,
    /// The number of false alarms in quick succession, as of `last_false_alarm_at`.
    false_alarms: u32,
    last_false_alarm_at: Duration,
    /// It stays after its repetitions have ended, so that one silence raises only one suspicion.
    report: Option<Report>,
    /// The last conclusive result of a connection since the last echo reply.
    connection: Option<Connection>,
    /// The latest time at which that was an answer.
    answered_at: Option<Duration>,
    /// Whether the result of a connection is awaited.
    is_connecting: bool,
    next_connection_at: Duration,
    /// The target of the running connection, or of the next.
    target: Target,
    /// When its endpoints may be tried again.
    next_endpoints_at: Duration,
    /// Whether it is up but does not answer echo requests.
    is_blocked: bool,
}

impl Host {
    /// Creates a host that an earlier run of the agent has heard from.
    pub(super) fn remembered(was_avoided: bool) -> Self {
        Self { state: State::Surveyed, was_avoided, ..Self::default() }
    }

    pub(super) fn is_watched(&self) -> bool {
        self.is_watched
    }

    /// Returns whether it is watched and answers echo requests.
    pub(super) fn is_responding(&self) -> bool {
        matches!(self.state, State::Responding { .. })
    }

    /// Returns whether it responds, and no reply is overdue.
    pub(super) fn is_on_time(&self, now: Duration) -> bool {
        self.is_responding() && !self.is_overdue_by(Duration::ZERO, now)
    }

    /// Returns whether it counts as responding, but has left two probes in a row unanswered.
    pub(super) fn is_fading(&self, now: Duration) -> bool {
        self.is_responding() && self.is_overdue_by(OVERDUE_INTERVAL, now)
    }

    fn is_overdue_by(&self, margin: Duration, now: Duration) -> bool {
        self.waited(now) + TOLERANCE >= self.rtt() + margin
    }

    /// Returns whether this node's traffic should avoid it: it has been silent for `patience`, and nothing suggests a
    /// firewall. The leader's word counts only while `has_server`, since nobody would take it back otherwise.
    pub(super) fn is_avoided(&self, now: Duration, patience: Duration, has_server: bool) -> bool {
        let is_silent = match self.state {
            State::Surveyed | State::Silent { .. } if self.was_avoided => true,
            State::Silent { since } => now >= since + patience,
            _ => self.report.is_some_and(|report| now >= report.first_sent_at + patience),
        };
        let seems_alive = self.answers_connections() || (self.is_refuted && has_server);
        is_silent && !seems_alive
    }

    pub(super) fn is_dead(&self) -> bool {
        self.is_dead
    }

    /// Records that the leader has found it alive.
    pub(super) fn refute(&mut self) {
        self.is_refuted = self.report.is_some();
    }

    /// Starts the repetitions of its suspicion anew, because no server may have heard them.
    pub(super) fn report_again(&mut self, now: Duration) {
        if let Some(report) = self.report.as_mut().filter(|_| !self.is_refuted) {
            report.first_sent_at = now;
        }
    }

    /// Returns whether the next run of the agent should expect echo replies from it.
    pub(super) fn is_worth_remembering(&self) -> bool {
        self.state != State::Unknown && !self.is_blocked && !self.is_refuted
    }

    /// Returns whether it used to respond and no longer does.
    pub(super) fn is_silent(&self) -> bool {
        matches!(self.state, State::Silent { .. })
    }

    /// Returns whether it fell silent so recently that a host which died with it may not have done so yet.
    pub(super) fn has_just_failed(&self, now: Duration) -> bool {
        matches!(self.state, State::Silent { since } if now - since < SILENT_AFTER)
    }

    /// Returns whether it is known to be up, by echo replies or by connections.
    pub(super) fn is_up(&self) -> bool {
        self.is_responding() || self.answers_connections()
    }

    /// Returns whether a watched host's first reply may still be on its way.
    pub(super) fn is_awaited(&self, now: Duration) -> bool {
        match self.state {
            // If no reply comes, it falls silent.
            State::Surveyed => true,
            State::Unknown => self.waited(now) < SILENT_AFTER,
            State::Responding { .. } | State::Silent { .. } => false,
        }
    }

    /// Returns whether it is up but does not answer echo requests.
    pub(super) fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    pub(super) fn is_connecting(&self) -> bool {
        self.is_connecting
    }

    /// Returns whether its suspicion is still being repeated.
    pub(super) fn is_reported(&self, now: Duration) -> bool {
        let Some(report) = self.report else { return false };
        now - report.first_sent_at < REPORT_PERIOD
    }

    /// Returns an upper bound of the round-trip time before the silence.
    pub(super) fn rtt(&self) -> Duration {
        self.record.rtt()
    }

    /// Returns the round-trip time for a suspicion, or zero if this run of the agent has measured none.
    pub(super) fn measured_rtt(&self) -> Duration {
        if self.record.echoed_at.is_some() { self.rtt() } else { Duration::ZERO }
    }

    /// Returns for how long it may leave probes unanswered. A distant host gets longer.
    fn silence_limit(&self) -> Duration {
        SILENT_AFTER + (self.rtt() - WATCH_INTERVAL)
    }

    /// Returns whether it is taken to answer echo requests, so that a lack of replies means something.
    fn is_expected_to_reply(&self) -> bool {
        matches!(self.state, State::Surveyed | State::Responding { .. })
    }

    fn answers_connections(&self) -> bool {
        self.connection == Some(Connection::Answered)
    }

    /// Returns the age of the oldest unanswered probe, or zero if there is none.
    fn waited(&self, now: Duration) -> Duration {
        self.record.without_echo.length(now)
    }

    /// Starts or stops watching. Only the knowledge that it answers echo requests outlasts that, along with the pause of
    /// its endpoints.
    pub(super) fn set_watched(&mut self, is_watched: bool) {
        if self.is_watched == is_watched {
            return;
        }
        let state = if self.is_expected_to_reply() { State::Surveyed } else { State::Unknown };
        let Self { record, was_avoided, next_endpoints_at, .. } = *self;
        *self = Self { state, is_watched, record, was_avoided, next_endpoints_at, ..Self::default() };
    }

    /// Takes its entry in the table. Returns whether a reply has ended a suspicion.
    pub(super) fn observe(&mut self, record: Record, now: Duration, patience: Duration) -> bool {
        let has_replied = record.echoed_at > self.record.echoed_at;
        if has_replied && self.was_briefly_silent(now) {
            self.false_alarms = self.recent_false_alarms(now).saturating_add(1);
            self.last_false_alarm_at = now;
        }
        self.record = record;
        if !has_replied {
            // A host that answers only connections is silent from its last answer on.
            let has_answered_lately = self.answered_at.is_some_and(|at| now < at + DEAD_AFTER + patience);
            let is_proven = self.is_dead || record.without_echo.proves_death(now, patience);
            self.is_dead = is_proven && !has_answered_lately && !self.is_refuted;
            if self.answers_connections() {
                self.answered_at = Some(now);
            }
            // It may have got a firewall since the last survey. A reply makes it `Surveyed` again.
            if !self.is_watched && record.without_echo.probes >= SURVEY_ATTEMPTS {
                self.state = State::Unknown;
            }
            return false;
        }
        self.was_avoided = false;
        self.is_dead = false;
        self.is_refuted = false;

        if !self.is_watched {
            self.state = State::Surveyed;
        } else if let State::Responding { since } = self.state {
            if now - since >= CONNECT_INTERVAL {
                self.is_blocked = false;
            }
        } else {
            self.state = State::Responding { since: now };
        }
        self.connection = None;
        self.target = Target::ClosedPort;
        self.is_connecting = false;

        let was_suspected = self.report.is_some();
        self.report = None;
        was_suspected
    }

    /// Returns whether a reply that arrives now ends a false alarm. A silence that was tolerated counts too, so that
    /// the tolerance lasts as long as its cause.
    fn was_briefly_silent(&self, now: Duration) -> bool {
        let waited = self.waited(now);
        let was_tolerated = self.is_responding() && waited > self.silence_limit() + TOLERANCE;
        (self.is_silent() || was_tolerated) && waited < BRIEF_SILENCE
    }

    fn recent_false_alarms(&self, now: Duration) -> u32 {
        let is_recent = now - self.last_false_alarm_at < FALSE_ALARM_MEMORY;
        if is_recent { self.false_alarms } else { 0 }
    }

    /// Notices if the host has fallen silent, and returns the suspicion that is due, if any. Repetitions are at least
    /// `spacing` apart.
    pub(super) fn suspect(&mut self, now: Duration, spacing: Duration) -> Option<DueReport> {
        let waited = self.waited(now);
        let is_unreliable = self.recent_false_alarms(now) >= MAX_FALSE_ALARMS;
        let limit = if is_unreliable { self.rtt() + BRIEF_SILENCE } else { self.silence_limit() };
        let has_fallen_silent = self.is_expected_to_reply() && self.record.without_echo.counts() && waited >= limit;
        if has_fallen_silent {
            self.state = State::Silent { since: now };
        }
        if self.report.is_some() {
            return self.repeat_report(now, spacing);
        }
        // Its round-trip time may be unknown, so the longest one has to pass.
        let ignores_connections = self.connection == Some(Connection::EndpointsSilent) && waited >= MAX_RTT;
        if !has_fallen_silent && !ignores_connections {
            return None;
        }
        self.report = Some(Report { first_sent_at: now, last_sent_at: now });
        Some(DueReport::First)
    }

    fn repeat_report(&mut self, now: Duration, spacing: Duration) -> Option<DueReport> {
        // The leader's check may have no way to see that such a host is up while its agent restarts.
        if self.is_blocked && self.answers_connections() {
            return None;
        }
        let report = self.report.as_mut()?;
        let age = now - report.first_sent_at;
        if age >= REPORT_PERIOD {
            return None;
        }
        let interval = if age < ELECTION_PERIOD { ELECTION_REPORT_INTERVAL } else { LATE_REPORT_INTERVAL };
        if now < report.last_sent_at + interval.max(spacing) {
            return None;
        }
        report.last_sent_at = now;
        Some(DueReport::Repetition)
    }

    /// Returns what to connect to now, if anything. The caller must then call [`Self::finish_connection`].
    ///
    /// `is_close` says whether it is one of the first successors. Only those are tried again although nothing answers.
    pub(super) fn start_connection(&mut self, now: Duration, is_close: bool) -> Option<Target> {
        let needs_connection = match self.state {
            State::Unknown => !self.is_awaited(now),
            // It is suspected already, and most silences end sooner.
            State::Silent { .. } => self.waited(now) >= MAX_RTT,
            State::Surveyed | State::Responding { .. } => false,
        };
        if !needs_connection || self.is_connecting || now < self.next_connection_at {
            return None;
        }
        let was_unanswered = self.connection.is_some() && !self.answers_connections();
        if was_unanswered && !is_close {
            return None;
        }
        self.is_connecting = true;
        if self.target == Target::Endpoints {
            self.next_endpoints_at = now + ENDPOINTS_INTERVAL;
        }
        Some(self.target)
    }

    /// Records the result of the connection. It is ignored if an echo reply has arrived since the start.
    pub(super) fn finish_connection(&mut self, result: Connection, now: Duration) {
        if !self.is_connecting {
            return;
        }
        self.is_connecting = false;
        let was_up = self.answers_connections();
        match (std::mem::take(&mut self.target), result) {
            (Target::ClosedPort, Connection::Silent) => return self.fall_back_to_endpoints(now),
            // It has no endpoint, so none has to rest.
            (Target::Endpoints, Connection::Silent) => self.next_endpoints_at = now,
            (Target::Endpoints, Connection::EndpointsSilent) => self.next_endpoints_at += ENDPOINTS_INTERVAL,
            _ => {}
        }
        match result {
            Connection::Inconclusive => {
                self.next_connection_at = now + RETRY_INTERVAL;
            }
            Connection::Answered => {
                // One answer is not enough: the host may have come up after the last echo request.
                if was_up {
                    self.is_blocked = true;
                }
                self.connection = Some(result);
                self.next_connection_at = now + CONNECT_INTERVAL;
            }
            Connection::EndpointsSilent | Connection::Silent => {
                // This is a new silence. The report from when the echo replies stopped would keep it from being raised.
                if was_up {
                    self.report = None;
                    self.is_refuted = false;
                }
                self.is_blocked = false;
                self.connection = Some(result);
                self.next_connection_at = now + CONNECT_INTERVAL;
            }
        }
    }

    /// Follows a silent closed port, which alone means nothing, with the endpoints. If those may not be tried yet, what
    /// they last showed still holds.
    fn fall_back_to_endpoints(&mut self, now: Duration) {
        if now >= self.next_endpoints_at {
            self.target = Target::Endpoints;
            return;
        }
        // It was up at the last connection, and has answered no echo request since.
        if self.answers_connections() {
            self.is_blocked = true;
        }
        self.next_connection_at = now + CONNECT_INTERVAL;
    }

    /// Returns the interval between probes, given the number of successors that come before this one.
    pub(super) fn interval(&self, now: Duration, position: usize) -> Duration {
        if !self.is_watched {
            // An unanswered survey is repeated soon, since it may just have been lost.
            let is_repeating = (1..SURVEY_ATTEMPTS).contains(&self.record.without_echo.probes);
            return if is_repeating { RETRY_INTERVAL } else { SURVEY_INTERVAL };
        }
        let waited = self.waited(now);
        if self.is_expected_to_reply() {
            let is_overdue = self.is_overdue_by(Duration::ZERO, now) && waited < self.silence_limit();
            return if is_overdue { OVERDUE_INTERVAL } else { WATCH_INTERVAL };
        }
        if self.answers_connections() {
            return SLOW_INTERVAL;
        }
        // A reply would end the repetitions of a suspicion, or be the first from a distant host.
        let is_reply_urgent = match self.state {
            State::Silent { since } => now - since < REPORT_PERIOD,
            _ => waited < MAX_RTT,
        };
        if is_reply_urgent {
            WATCH_INTERVAL
        } else if position < NEAR {
            RETRY_INTERVAL
        } else {
            FAR_RETRY_INTERVAL
        }
    }
}
