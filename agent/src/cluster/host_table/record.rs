//! The probes that one host has been sent, and its responses. Pure; times are durations since any fixed instant.
//!
//! Invariant: a silence grows only while the host is being asked. However long this process stalls, the silence counts
//! only after several probes, and without the time of the stall.

use crate::failover_timers::hosts::{DEAD_AFTER, WATCH_INTERVAL};
use std::time::Duration;

/// A probe may be sent this much early, so that all share one timer.
pub(crate) const TOLERANCE: Duration = Duration::from_millis(10);
/// A silence counts only after this many probes.
pub(crate) const MIN_PROBES: u32 = 4;
/// The longest round-trip time that is allowed for. It stands in for one that is not known.
pub(crate) const MAX_RTT: Duration = Duration::from_secs(1);

/// A series of probes without a response.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Silence {
    pub probes: u32,
    /// The time from the first probe to the last.
    span: Duration,
    /// The same up to the probe before the last.
    earlier_span: Duration,
    last_probe_at: Duration,
    /// When the next probe was meant to follow.
    interval: Duration,
}

impl Silence {
    pub fn length(self, now: Duration) -> Duration {
        if self.probes == 0 {
            return Duration::ZERO;
        }
        let since_last_probe = now.saturating_sub(self.last_probe_at);
        self.span + since_last_probe.min(self.interval + WATCH_INTERVAL)
    }

    pub fn is_overdue(self, now: Duration) -> bool {
        self.length(now) + TOLERANCE >= WATCH_INTERVAL
    }

    /// Returns whether a probe is unanswered besides the last one, which may still be in flight.
    pub fn has_missed_probe(self) -> bool {
        self.probes > 1
    }

    /// Returns whether enough probes are unanswered to rule out packet loss.
    pub fn counts(self) -> bool {
        self.probes >= MIN_PROBES
    }

    /// Returns whether the host is dead. Only probes that it has had the time to answer prove that, because those to a
    /// host that has long been silent are far apart.
    pub fn proves_death(self, now: Duration, patience: Duration) -> bool {
        let is_last_probe_missed = now + TOLERANCE >= self.last_probe_at + WATCH_INTERVAL;
        let proven = if is_last_probe_missed { self.span } else { self.earlier_span };
        self.counts() && proven >= DEAD_AFTER + patience
    }

    fn add_probe(&mut self, now: Duration, interval: Duration) {
        self.interval = self.interval.max(interval);
        let probes = self.probes.saturating_add(1);
        *self = Self { probes, span: self.length(now), earlier_span: self.span, last_probe_at: now, interval };
    }
}

/// What the probes have shown of one host.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Record {
    pub probed_at: Option<Duration>,
    /// When it last sent an echo reply, and the probes since then.
    pub echoed_at: Option<Duration>,
    pub without_echo: Silence,
    /// The same for any response, which includes ARP and NDP.
    pub heard_at: Option<Duration>,
    pub unheard: Silence,
    /// When it last responded after a silence that counted.
    pub recovered_at: Option<Duration>,
    /// Whether it has sent an echo reply, and has not proved to be alive without one since.
    pub is_echo_expected: bool,
    rtt: Option<Duration>,
}

impl Record {
    /// Returns an upper bound of the round-trip time.
    pub fn rtt(&self) -> Duration {
        self.rtt.unwrap_or(MAX_RTT)
    }

    /// Returns the silence of the host itself. ARP and NDP count only for want of echo replies, because some switches
    /// go on answering them for a dead host.
    pub fn own_silence(&self) -> Silence {
        if self.is_echo_expected { self.without_echo } else { self.unheard }
    }

    pub(super) fn is_probe_due(&self, now: Duration, interval: Duration) -> bool {
        self.probed_at.is_none_or(|at| now + TOLERANCE >= at + interval)
    }

    pub(super) fn add_probe(&mut self, now: Duration, interval: Duration) {
        self.probed_at = Some(now);
        self.without_echo.add_probe(now, interval);
        self.unheard.add_probe(now, interval);
    }

    pub(super) fn hear_echo(&mut self, now: Duration, rtt: Duration) {
        // The estimate rises at once and falls slowly, which allows for jitter.
        let decayed = self.rtt.unwrap_or_default() * 7 / 8;
        self.rtt = Some(rtt.max(decayed).clamp(WATCH_INTERVAL, MAX_RTT));
        self.echoed_at = Some(now);
        self.without_echo = Silence::default();
        self.is_echo_expected = true;
        self.hear(now);
    }

    /// Records an ARP reply or a neighbor advertisement.
    pub fn hear(&mut self, now: Duration) {
        if self.unheard.counts() {
            self.recovered_at = Some(now);
        }
        self.heard_at = Some(now);
        self.unheard = Silence::default();
    }

    /// Records a frame that the host's agent has signed. If echo replies are missing, a firewall is the cause.
    pub fn hear_agent(&mut self) {
        self.is_echo_expected &= !self.without_echo.counts();
    }

    /// Forgets the unanswered probes, because the fault may have been this node's.
    pub fn excuse(&mut self) {
        self.without_echo = Silence::default();
        self.unheard = Silence::default();
    }
}
