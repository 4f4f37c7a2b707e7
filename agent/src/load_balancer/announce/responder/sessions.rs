//! Keeps an address with its holder through a pause, if a move would end its clients' sessions. Pure.
//!
//! That is so if all its Services have session affinity and the `Local` policy, because another node has other endpoints.

use crate::failover_timers::hosts::{DEAD_AFTER, SILENT_AFTER};
use crate::load_balancer::announce::takeover::Evidence;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// The tests of a path that began during a pause have ended this long after it.
const AFTERMATH: Duration = Duration::from_secs(3);

/// The addresses with local sessions, each with the last time at which its holder's host was silent.
#[derive(Default)]
pub(super) struct LocalSessions(BTreeMap<IpAddr, Option<Duration>>);

impl LocalSessions {
    pub fn set(&mut self, ip: IpAddr, has_sessions: bool) {
        if has_sessions {
            self.0.entry(ip).or_default();
        } else {
            self.0.remove(&ip);
        }
    }

    /// Records the evidence about the holder of `ip`, and returns it with the patience that the address calls for.
    pub fn weigh(&mut self, ip: IpAddr, evidence: Evidence, now: Duration) -> Evidence {
        let Some(silent_at) = self.0.get_mut(&ip) else { return evidence };
        if evidence.host_silence >= Some(SILENT_AFTER) {
            *silent_at = Some(now);
        }
        Evidence { patience: evidence.patience + DEAD_AFTER.saturating_sub(SILENT_AFTER), ..evidence }
    }

    /// Returns whether a pause of the holder may explain a failure of its path, or of one of its links.
    pub fn excuses_holder(&self, ip: IpAddr, now: Duration) -> bool {
        self.0.get(&ip).copied().flatten().is_some_and(|silent_at| now < silent_at + AFTERMATH)
    }
}
