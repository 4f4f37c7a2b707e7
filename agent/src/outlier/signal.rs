//! The passive signal: keeps the kernel's handshake tables installed, and reads which endpoints do not answer.

use crate::kernel::linux::HandshakeTable;
use crate::plan::Family;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// A reading is followed by this pause for each endpoint in it. That matters only while thousands do not answer.
const PAUSE_PER_ENDPOINT: Duration = Duration::from_micros(100);
/// Interval between checks that nobody has removed a table's rules, and the minimum between two installations.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Longest delay before a failed installation is retried.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The handshake tables of the calling thread's network namespace.
pub(super) struct Signal {
    is_ipvs: bool,
    families: BTreeMap<Family, FamilySignal>,
    /// Since when each endpoint has left a SYN unanswered, as of `read_at`.
    unanswered: BTreeMap<SocketAddr, Instant>,
    read_at: Instant,
    next_read_at: Instant,
}

struct FamilySignal {
    table: Option<HandshakeTable>,
    next_check_at: Instant,
    /// The number of installations in a row that failed.
    failures: u32,
}

impl Signal {
    pub(super) fn new(is_ipvs: bool) -> Self {
        let now = Instant::now();
        Self { is_ipvs, families: BTreeMap::new(), unanswered: BTreeMap::new(), read_at: now, next_read_at: now }
    }

    /// Reads the tables of the `watched` families, and installs those that are missing. Blocks. Returns `false`, and
    /// does nothing, during the pause after a reading.
    pub(super) fn refresh(&mut self, watched: &[Family]) -> bool {
        let now = Instant::now();
        if now < self.next_read_at {
            return false;
        }
        self.families.retain(|family, signal| watched.contains(family) || signal.table.is_some());
        for family in watched {
            let new = || FamilySignal { table: None, next_check_at: now, failures: 0 };
            self.families.entry(*family).or_insert_with(new).maintain(*family, self.is_ipvs, now);
        }
        self.unanswered.clear();
        self.read_at = Instant::now();
        for signal in self.families.values_mut() {
            match signal.table.as_mut().map(HandshakeTable::unanswered) {
                Some(Ok(endpoints)) => {
                    let since = |(endpoint, silence)| Some((endpoint, self.read_at.checked_sub(silence)?));
                    self.unanswered.extend(endpoints.into_iter().filter_map(since));
                }
                Some(Err(_)) => signal.table = None,
                None => {}
            }
        }
        self.next_read_at = self.read_at + PAUSE_PER_ENDPOINT * u32::try_from(self.unanswered.len()).unwrap_or(0);
        true
    }

    /// Returns the end of the pause after the last reading.
    pub(super) fn next_read_at(&self) -> Instant {
        self.next_read_at
    }

    /// Returns whether the kernel observes the handshakes of `endpoint`.
    pub(super) fn covers(&self, endpoint: SocketAddr) -> bool {
        self.families.get(&Family::from_ip(endpoint.ip())).is_some_and(|signal| signal.table.is_some())
    }

    /// Returns the watched families whose table cannot be installed.
    pub(super) fn unavailable_families(&self) -> Vec<Family> {
        self.families.iter().filter(|(_, signal)| signal.failures > 0).map(|(family, _)| *family).collect()
    }

    /// Returns since when each endpoint has left a SYN unanswered, as of the last reading.
    pub(super) fn unanswered(&self) -> &BTreeMap<SocketAddr, Instant> {
        &self.unanswered
    }

    /// Returns since when `endpoint` has left a SYN unanswered, if it has.
    pub(super) fn unanswered_since(&self, endpoint: SocketAddr) -> Option<Instant> {
        self.unanswered.get(&endpoint).copied()
    }
}

impl FamilySignal {
    fn maintain(&mut self, family: Family, is_ipvs: bool, now: Instant) {
        if now < self.next_check_at {
            return;
        }
        if !self.table.as_mut().is_some_and(HandshakeTable::is_intact) {
            let installed = HandshakeTable::install(family, is_ipvs);
            if let (Err(error), 0) = (&installed, self.failures) {
                tracing::warn!(%error, ?family, "cannot observe handshakes; checking endpoints actively, which is slower");
            }
            self.failures = if installed.is_ok() { 0 } else { self.failures.saturating_add(1) };
            self.table = installed.ok();
        }
        let delay = CHECK_INTERVAL.saturating_mul(2_u32.saturating_pow(self.failures));
        self.next_check_at = Instant::now() + delay.min(MAX_RETRY_DELAY);
    }
}
