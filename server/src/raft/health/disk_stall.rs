//! Detects a disk that is slow, or has stopped responding. The latter takes this member out of service.
//!
//! A stalled member refuses reads, writes and votes, does not campaign, and no longer acts as the leader. Its
//! heartbeats stop if the others can elect a successor.
//!
//! Invariant: nothing here waits for the disk or for Raft's core loop, which may itself be waiting for the disk.

use crate::raft::Consensus;
use crate::raft::health::describe_state;
use crate::runtime::alarms::DISK_STALLED;
use crate::runtime::beat;
use crate::runtime::latency::FSYNC;
use fairlead_proto::v1::MemberState;
use fairlead_proto::{hangs, simulation};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// How often the calls in flight are examined.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Number of consecutive checks that make a stall. After a pause of the whole process, a call needs time to return.
const CHECKS_PER_STALL: u32 = 3;
/// Pause between probes, which find a stall while nothing is being written.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Time for the pause between two slow calls, during which the disk still counts as slow.
const SLOW_DISK_MARGIN: Duration = Duration::from_secs(3);
/// A call that has been in flight for this long is reported as the disk's latency.
pub(in crate::raft) const SLOW_CALL: Duration = Duration::from_secs(1);

impl Consensus {
    /// Returns whether a call to this member's disk has been in flight for too long.
    pub(crate) fn is_stalled(&self) -> bool {
        self.inner.failover.is_stalled.load(Ordering::Relaxed)
    }

    /// Returns the reason to give to a caller while the disk is stalled, and `None` otherwise.
    pub(crate) fn stall_error(&self) -> Option<String> {
        self.is_stalled()
            .then(|| format!("{}; try another server", describe_state(&self.inner.name, MemberState::Stalled)))
    }

    /// Returns the median duration of a synced write, or the age of a call in flight that takes much longer.
    pub(crate) fn disk_latency(&self) -> Duration {
        let slow_call = Some(self.inner.disk.calls.longest()).filter(|age| *age >= SLOW_CALL);
        FSYNC.median().max(slow_call.unwrap_or_default())
    }

    /// Probes the disk and watches for stalls, forever.
    pub(in crate::raft) async fn watch_disk(&self) {
        tokio::join!(self.probe_periodically(), self.detect_stalls());
    }

    async fn probe_periodically(&self) {
        // A simulation has no threads, and must not depend on the host's free space.
        while !simulation::is_enabled() {
            beat::sleep(PROBE_INTERVAL).await;
            let disk = self.inner.disk.clone();
            // This fails only if the runtime is shutting down.
            let _ = simulation::spawn_blocking(move || disk.probe()).await;
        }
    }

    async fn detect_stalls(&self) {
        let (limit, mut late_checks) = (self.timing().stall_timeout(), 0_u32);
        let mut slow_until = None;
        loop {
            beat::sleep(CHECK_INTERVAL).await;
            let (age, now) = (self.inner.disk.calls.longest(), Instant::now());
            if age >= self.timing().slow_disk_timeout() {
                // The next call of a slow disk takes as long to show that it is slow too.
                slow_until = Some(now + self.timing().slow_disk_timeout() + SLOW_DISK_MARGIN);
            }
            let is_slow = slow_until.is_some_and(|until| now < until);
            if self.inner.failover.is_disk_slow.swap(is_slow, Ordering::Relaxed) && !is_slow {
                // An idle cluster would keep the samples of the slow time, and go on reporting them.
                FSYNC.clear();
            }
            late_checks = if age >= limit { late_checks.saturating_add(1) } else { 0 };
            let is_stalled = late_checks >= CHECKS_PER_STALL;
            if self.inner.failover.is_stalled.swap(is_stalled, Ordering::Relaxed) != is_stalled {
                self.update_election_eligibility();
            }
            self.alarms().set("disk-stall", is_stalled.then(|| self.describe_stall(age)));
            self.alarms().set("hang", self.describe_other_hangs());
        }
    }

    /// Names the calls outside storage that hang. They do not take this member out of service.
    fn describe_other_hangs(&self) -> Option<String> {
        // The list covers the process, which in a simulation runs all hosts.
        let calls = if simulation::is_enabled() { Vec::new() } else { hangs::older_than(hangs::LIMIT) };
        (!calls.is_empty()).then(|| format!("{} has calls that do not finish: {}", self.inner.name, calls.join(", ")))
    }

    fn describe_stall(&self, age: Duration) -> String {
        format!(
            "{}'s {DISK_STALLED}: a call to {} has not returned for {} s; the server refuses requests and does not \
             lead until the disk responds",
            self.inner.name,
            self.inner.data_dir.display(),
            age.as_secs()
        )
    }
}
