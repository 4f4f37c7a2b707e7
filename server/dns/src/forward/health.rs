//! The state of one upstream: whether it responds, whether it loops, and when to test it next.
//!
//! A health check is a query that any response passes. A loop probe is a query for a random name: if that name arrives
//! as a client's query, the upstream forwards to us, directly or through other servers.

use super::limits::Limits;
use super::order::Liveness;
use hickory_proto::rr::Name;
use std::time::{Duration, Instant};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Status {
    /// It responds, or has not been used yet.
    #[default]
    Up,
    /// It left a query unanswered and has not responded since.
    Down,
    /// Its last loop probe came back.
    Looping,
}

impl Status {
    pub const ALL: [Self; 3] = [Self::Up, Self::Down, Self::Looping];

    /// Returns the value of the `state` label in metrics.
    pub fn label(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Down => "down",
            Self::Looping => "looping",
        }
    }
}

/// What queries and tests have shown about an upstream.
#[derive(Debug, Default)]
pub(super) struct Health {
    status: Status,
    /// When a client's query last needed it.
    last_needed: Option<Instant>,
    last_response: Option<Instant>,
    /// Whether a health check has failed since the last response.
    outage_confirmed: bool,
    /// How often it has gone from down to up.
    recoveries: u64,
    /// Whether a query has been unanswered for a while, and nothing has been heard since it was sent.
    is_suspected: bool,
    check: Schedule,
    probe: Schedule,
    /// The name in the latest loop probe.
    probe_name: Option<Name>,
    /// Whether that probe has come back.
    probe_returned: bool,
}

/// A periodic test of which one runs at a time.
#[derive(Debug, Default)]
struct Schedule {
    running: bool,
    last_start: Option<Instant>,
}

impl Schedule {
    /// Returns whether a test starts.
    fn start_if_due(&mut self, now: Instant, interval: Duration) -> bool {
        if self.running {
            return false;
        }
        if let Some(last_start) = self.last_start
            && now.saturating_duration_since(last_start) < interval
        {
            return false;
        }
        self.running = true;
        self.last_start = Some(now);
        true
    }
}

impl Health {
    pub fn status(&self) -> Status {
        self.status
    }

    /// Returns how often it has gone from down to up.
    pub fn recoveries(&self) -> u64 {
        self.recoveries
    }

    /// Returns whether a client's query has ever needed it.
    pub fn was_needed(&self) -> bool {
        self.last_needed.is_some()
    }

    /// Returns whether a client's query has needed it recently. Only then is it tested.
    pub fn is_in_use(&self, now: Instant, limits: &Limits) -> bool {
        let Some(last_needed) = self.last_needed else { return false };
        now.saturating_duration_since(last_needed) < limits.idle_after
    }

    /// Returns what is known about the upstream, for a query that was `sent` and is unanswered.
    pub fn liveness(&self, sent: Instant) -> Liveness {
        if self.has_responded_since(sent) {
            Liveness::Responding
        } else if self.outage_confirmed {
            Liveness::Down
        } else {
            Liveness::Unknown
        }
    }

    fn has_responded_since(&self, time: Instant) -> bool {
        self.last_response.is_some_and(|response| response >= time)
    }

    /// Records that a query is overdue, which asks for a health check unless the upstream has responded since.
    pub fn record_delay(&mut self, sent: Instant) {
        if !self.has_responded_since(sent) {
            self.is_suspected = true;
        }
    }

    /// Records that a client's query was sent to the upstream, or would have been if it did not loop.
    pub fn record_need(&mut self, now: Instant) {
        self.last_needed = Some(now);
    }

    /// Records a response of any kind. Returns true if it ends an outage that a health check had confirmed.
    pub fn record_response(&mut self, now: Instant) -> bool {
        self.last_response = Some(now);
        self.is_suspected = false;
        // An upstream that loops can respond too, so only a probe ends that status.
        if self.status == Status::Down {
            self.status = Status::Up;
            self.recoveries += 1;
        }
        let ends_outage = self.outage_confirmed;
        self.outage_confirmed = false;
        ends_outage
    }

    /// Records an unanswered query. If the upstream has responded to others since it was `sent`, only the name is slow.
    pub fn record_silence(&mut self, sent: Instant) {
        if self.status == Status::Up && !self.has_responded_since(sent) {
            self.status = Status::Down;
        }
    }

    /// Returns true if the caller must send a health check and then call [`Self::finish_check`].
    pub fn start_check(&mut self, now: Instant, limits: &Limits) -> bool {
        // While it answers its queries, those show that it is up.
        let is_in_doubt = self.status == Status::Down || self.is_suspected;
        if !is_in_doubt || !self.is_in_use(now, limits) {
            return false;
        }
        self.check.start_if_due(now, limits.check_interval)
    }

    /// Returns true if this is the first check of an outage that fails.
    pub fn finish_check(&mut self, responded: bool) -> bool {
        self.check.running = false;
        self.is_suspected = false;
        if responded {
            return false;
        }
        if let Some(sent) = self.check.last_start {
            self.record_silence(sent);
        }
        // It is not down if it has answered another query during the check, or if it loops.
        if self.status != Status::Down || self.outage_confirmed {
            return false;
        }
        self.outage_confirmed = true;
        true
    }

    /// Returns a name from `new_name` if the caller must send a probe for it and then call [`Self::finish_probe`].
    pub fn start_probe(
        &mut self,
        now: Instant,
        limits: &Limits,
        new_name: impl FnOnce() -> Option<Name>,
    ) -> Option<Name> {
        if !self.is_in_use(now, limits) {
            return None;
        }
        let interval = match self.status {
            Status::Up => limits.probe_interval,
            // An upstream that is down is probed too, because a loop also looks like silence.
            Status::Down | Status::Looping => limits.retest_interval,
        };
        if !self.probe.start_if_due(now, interval) {
            return None;
        }
        self.probe_returned = false;
        // There is no name if the zone is too long for one. The probe then stays running, so none is tried again.
        self.probe_name = new_name();
        self.probe_name.clone()
    }

    /// Returns whether `name` is that of the latest probe.
    pub fn is_probe(&self, name: &Name) -> bool {
        self.probe_name.as_ref() == Some(name)
    }

    /// Records that the probe came back. Returns true if the loop was not known.
    pub fn record_loop(&mut self) -> bool {
        self.probe_returned = true;
        let is_new = self.status != Status::Looping;
        self.status = Status::Looping;
        is_new
    }

    /// Returns true if the probe shows that a loop has ended.
    pub fn finish_probe(&mut self, responded: bool) -> bool {
        self.probe.running = false;
        if self.status != Status::Looping || self.probe_returned {
            return false;
        }
        self.status = if responded { Status::Up } else { Status::Down };
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probe(health: &mut Health, now: Instant) -> bool {
        health.start_probe(now, &Limits::default(), || Some(Name::root())).is_some()
    }

    #[test]
    fn tests_run_only_while_the_upstream_is_in_use() {
        let (mut health, limits, start) = (Health::default(), Limits::default(), Instant::now());
        assert!(!probe(&mut health, start));
        health.record_need(start);
        assert!(!health.start_check(start, &limits), "it is up");
        assert!(probe(&mut health, start));
        assert!(!probe(&mut health, start + limits.probe_interval), "one is running");
        health.finish_probe(true);
        assert!(!probe(&mut health, start + limits.retest_interval));
        assert!(probe(&mut health, start + limits.probe_interval));
        health.finish_probe(true);
        health.record_silence(start);
        assert!(!probe(&mut health, start + limits.idle_after));
        assert!(!health.start_check(start + limits.idle_after, &limits));
    }

    #[test]
    fn an_outage_is_reported_once() {
        let (mut health, limits, start) = (Health::default(), Limits::default(), Instant::now());
        health.record_need(start);
        health.record_silence(start);
        assert!(health.start_check(start, &limits));
        assert!(health.finish_check(false));
        assert!(!health.start_check(start, &limits));
        assert!(health.start_check(start + limits.check_interval, &limits));
        assert!(!health.finish_check(false));
        assert!(health.record_response(start));
        assert!(!health.record_response(start));
        assert_eq!(health.status(), Status::Up);
    }

    #[test]
    fn one_slow_name_is_not_an_outage() {
        let (mut health, start) = (Health::default(), Instant::now());
        health.record_response(start + Duration::from_millis(1));
        health.record_silence(start);
        assert_eq!(health.status(), Status::Up);
    }

    #[test]
    fn a_loop_is_reported_once_and_ends_only_with_a_clean_probe() {
        let (mut health, limits, start) = (Health::default(), Limits::default(), Instant::now());
        health.record_need(start);
        for round in 0..2 {
            assert!(probe(&mut health, start + limits.retest_interval * round));
            assert_eq!(health.record_loop(), round == 0);
            health.record_response(start);
            assert!(!health.finish_probe(true));
            assert_eq!(health.status(), Status::Looping);
        }
        assert!(probe(&mut health, start + limits.retest_interval * 2));
        assert!(health.finish_probe(true));
        assert_eq!(health.status(), Status::Up);
    }
}
