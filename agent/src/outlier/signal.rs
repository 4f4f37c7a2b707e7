//! The passive signal: keeps the kernel's handshake tables installed, and reads which endpoints do not answer.

use crate::kernel::keeper::Inventory;
use crate::outlier::handshakes::HandshakeTable;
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
    inventory: Inventory,
    families: BTreeMap<Family, FamilySignal>,
    /// Since when each endpoint has left a SYN unanswered, as of the last reading.
    unanswered: BTreeMap<SocketAddr, Instant>,
    next_read_at: Instant,
}

struct FamilySignal {
    table: HandshakeTable,
    next_check_at: Instant,
    /// The number of installations in a row that failed.
    failures: u32,
}

impl Signal {
    pub(super) fn new(is_ipvs: bool, inventory: Inventory) -> Self {
        Self {
            is_ipvs,
            inventory,
            families: BTreeMap::new(),
            unanswered: BTreeMap::new(),
            next_read_at: Instant::now(),
        }
    }

    /// Reads the tables of the `watched` families, and installs those that are missing. Blocks. Returns `false`, and
    /// does nothing, during the pause after a reading.
    pub(super) fn refresh(&mut self, watched: &[Family]) -> bool {
        let now = Instant::now();
        if now < self.next_read_at {
            return false;
        }
        // A table outlasts its family's last Service, but is not installed again if it is lost then.
        self.families.retain(|family, signal| watched.contains(family) || signal.table.is_installed());
        for &family in watched {
            self.families.entry(family).or_insert_with(|| FamilySignal {
                table: HandshakeTable::new(&self.inventory, family, self.is_ipvs),
                next_check_at: now,
                failures: 0,
            });
        }
        for (family, signal) in &mut self.families {
            signal.maintain(*family, now);
        }

        self.unanswered.clear();
        let read_at = Instant::now();
        for signal in self.families.values_mut() {
            for (endpoint, silence) in signal.table.unanswered() {
                if let Some(since) = read_at.checked_sub(silence) {
                    self.unanswered.insert(endpoint, since);
                }
            }
        }
        let endpoints = u32::try_from(self.unanswered.len()).unwrap_or(0);
        self.next_read_at = read_at + PAUSE_PER_ENDPOINT * endpoints;
        true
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
