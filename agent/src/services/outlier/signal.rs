//! The passive signal: keeps the kernel's handshake tables installed, and reads which endpoints do not answer.

use crate::plan::Family;
use crate::runtime::timer::next_beat;
use crate::services::outlier::handshakes::HandshakeTable;
use crate::services::outlier::readings::{Reading, Readings, Times};
use crate::services::outlier::traffic::Traffic;
use crate::services::shared_table::handshakes::{RETRIED, TimedSet, UNANSWERED, UNFORWARDED, USED};
use crate::services::shared_table::{self, SharedTable};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// A reading is followed by this pause for each endpoint in it. That matters only while thousands do not answer.
const PAUSE_PER_ENDPOINT: Duration = Duration::from_micros(100);
/// Interval between readings of the endpoints that answer, while those matter. The same pause is added to it.
const ANSWERS_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between readings of the answers that were not forwarded. One counts if it is this old, too.
const UNFORWARDED_INTERVAL: Duration = Duration::from_millis(400);
/// Interval between checks that nobody has removed a table's rules, and the minimum between two installations.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Longest delay before a failed installation is retried.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The handshake tables of the calling thread's network namespace.
pub(super) struct Signal {
    shared_table: SharedTable,
    /// Whether the tables of an earlier release may still exist.
    may_have_superseded_tables: bool,
    families: BTreeMap<Family, FamilySignal>,
    next_read_at: Instant,
    next_answers_at: Instant,
    next_unforwarded_at: Instant,
}

struct FamilySignal {
    table: HandshakeTable,
    /// Whether the family has TCP endpoints. Otherwise its table serves only to count connections.
    is_watched: bool,
    readings: Readings,
    next_check_at: Instant,
    /// The number of installations in a row that failed.
    failures: u32,
}

impl Signal {
    pub(super) fn new(shared_table: SharedTable) -> Self {
        Self {
            shared_table,
            may_have_superseded_tables: true,
            families: BTreeMap::new(),
            next_answers_at: Instant::now(),
            next_unforwarded_at: Instant::now(),
            next_read_at: Instant::now(),
        }
    }

    /// Reads the tables of the `watched` families, and installs those that are missing. Blocks. Returns `None`, and
    /// does nothing, during the pause after a reading.
    ///
    /// Without `wants_answers`, the only answers in the result are those that end a silence.
    pub(super) fn refresh(&mut self, watched: &[Family], wants_answers: bool) -> Option<Traffic> {
        let now = Instant::now();
        if now < self.next_read_at {
            return None;
        }
        let needed = [watched, &self.shared_table.needed_families()].concat();
        // A table outlasts its family's last Service, but is not installed again if it is lost then.
        self.families.retain(|family, signal| needed.contains(family) || signal.table.is_installed());
        for family in needed {
            self.families.entry(family).or_insert_with(|| FamilySignal {
                table: HandshakeTable::new(self.shared_table.clone(), family),
                is_watched: false,
                readings: Readings::default(),
                next_check_at: now,
                failures: 0,
            });
        }
        for (family, signal) in &mut self.families {
            signal.is_watched = watched.contains(family);
            signal.maintain(*family, now);
        }
        let are_installed =
            !self.families.is_empty() && self.families.values().all(|signal| signal.table.is_installed());
        if are_installed && std::mem::take(&mut self.may_have_superseded_tables) {
            // They only cost a little time, and the next start tries again.
            let _ = shared_table::remove_superseded_tables();
        }

        let reads_answers = wants_answers && now >= self.next_answers_at;
        let mut traffic = Traffic::default();
        let mut unanswered = 0;
        for signal in self.families.values_mut() {
            signal.read(reads_answers, &mut traffic);
            unanswered += signal.readings.count_unanswered();
        }
        let pause = |endpoints: usize| PAUSE_PER_ENDPOINT * u32::try_from(endpoints).unwrap_or(0);
        self.next_read_at = Instant::now() + pause(unanswered);
        if reads_answers {
            self.next_answers_at = now + ANSWERS_INTERVAL + pause(traffic.answered.len());
            // Otherwise the surveys tell when the answers are complete.
            if self.unavailable_families().is_empty() {
                traffic.complete_until = Some(now);
            }
        }
        Some(traffic)
    }

    /// Returns the endpoints whose answers reach this node and do not leave it, or none if no reading is due. Blocks.
    pub(super) fn unforwarded(&mut self) -> Vec<SocketAddr> {
        let now = Instant::now();
        let mut endpoints = Vec::new();
        if now < self.next_unforwarded_at {
            return endpoints;
        }
        self.next_unforwarded_at = next_beat(now, UNFORWARDED_INTERVAL);
        for signal in self.families.values_mut() {
            let old = signal.table.read(UNFORWARDED).into_iter().filter(|(_, age)| *age >= UNFORWARDED_INTERVAL);
            endpoints.extend(old.map(|(endpoint, _)| endpoint));
        }
        endpoints
    }

    /// Returns whether the kernel observes all handshakes, and knows of no unanswered SYN.
    pub(super) fn is_calm(&self) -> bool {
        self.families.values().all(|signal| signal.table.is_installed() && signal.readings.count_unanswered() == 0)
    }

    /// Returns the end of the pause after the last reading.
    pub(super) fn next_read_at(&self) -> Instant {
        self.next_read_at
    }

    /// Returns whether the kernel observes the handshakes of `endpoint`.
    pub(super) fn covers(&self, endpoint: SocketAddr) -> bool {
        self.families.get(&Family::from_ip(endpoint.ip())).is_some_and(|signal| signal.table.is_installed())
    }

    /// Returns the watched families whose table cannot be installed.
    pub(super) fn unavailable_families(&self) -> Vec<Family> {
        let unavailable = self.families.iter().filter(|(_, signal)| signal.is_watched && signal.failures > 0);
        unavailable.map(|(family, _)| *family).collect()
    }

    /// Returns since when `endpoint` has left a SYN unanswered, if it has.
    pub(super) fn unanswered_since(&self, endpoint: SocketAddr) -> Option<Instant> {
        self.families.get(&Family::from_ip(endpoint.ip()))?.readings.unanswered_since(endpoint)
    }
}

impl FamilySignal {
    /// Reads the sets, and adds what is new in them to `traffic`.
    fn read(&mut self, reads_answers: bool, traffic: &mut Traffic) {
        let started = Instant::now();
        let used = reads_answers.then(|| self.read_set(USED));
        let unanswered = self.read_set(UNANSWERED);
        // An endpoint enters this set only while it is in the other.
        let may_have_retries = !unanswered.is_empty() || self.readings.count_unanswered() > 0;
        let retried = if may_have_retries { self.read_set(RETRIED) } else { Times::new() };
        if !self.table.is_installed() {
            // Elements that were lost with their table are no answers.
            self.readings = Readings::default();
            return;
        }
        let at = Instant::now();
        self.readings.advance(Reading { unanswered, retried, used, at, took: at - started }, traffic);
    }

    fn read_set(&mut self, set: TimedSet) -> Times {
        let ages = self.table.read(set);
        let now = Instant::now();
        ages.into_iter().filter_map(|(endpoint, age)| Some((endpoint, now.checked_sub(age)?))).collect()
    }

    /// Installs or repairs the table if that is due. The delay doubles with each failure.
    fn maintain(&mut self, family: Family, now: Instant) {
        if now < self.next_check_at {
            return;
        }
        match self.table.sync() {
            Ok(()) => self.failures = 0,
            Err(error) => {
                if self.failures == 0 {
                    tracing::warn!(%error, ?family, "cannot observe handshakes; checking endpoints actively, which is slower");
                }
                self.failures = self.failures.saturating_add(1);
            }
        }
        let delay = CHECK_INTERVAL.saturating_mul(2_u32.saturating_pow(self.failures));
        self.next_check_at = Instant::now() + delay.min(MAX_RETRY_DELAY);
    }
}
