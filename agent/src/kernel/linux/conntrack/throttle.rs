//! Decides how long a deletion request waits after expensive scans of the conntrack table.

use crate::kernel::time_budget::TimeBudget;
use crate::plan::flows::{FlowSelector, ReplySource};
use crate::plan::service::Protocol;
use std::time::{Duration, Instant};

/// CPU time that scans may use before they are throttled, so that occasional changes are handled immediately.
const SCAN_BURST: Duration = Duration::from_millis(50);
/// Once throttled, a scan is followed by a pause of this many times its CPU time, which is 0.25% of a core.
const PAUSE_FACTOR: u32 = 400;
/// Upper limit of the pause. It is halved for UDP and SCTP flows, which stay broken until they are deleted, whereas a
/// TCP client is reset or times out.
const MAX_PAUSE: Duration = Duration::from_secs(4);
/// The pause is at least this many times the scan's CPU time, even if that exceeds [`MAX_PAUSE`].
const MIN_PAUSE_FACTOR: u32 = 3;

/// Limits the CPU time of scans.
///
/// Removed endpoints have an account of their own. Otherwise the scan for a new Service, which rarely finds anything,
/// would keep the clients of a dead endpoint waiting.
pub(super) struct Throttle {
    /// Pays for every scan, and delays all requests except those for removed endpoints.
    all_scans: Account,
    /// Pays for the scans that include a removed endpoint, and delays such requests.
    removals: Account,
}

impl Throttle {
    pub(super) fn new(now: Instant) -> Self {
        Self { all_scans: Account::new(now), removals: Account::new(now) }
    }

    /// Records a scan for `flows` that used `cost` of CPU time.
    pub(super) fn charge<'a>(
        &mut self,
        flows: impl IntoIterator<Item = &'a FlowSelector>,
        cost: Duration,
        ended: Instant,
    ) {
        let mut has_removal = false;
        for selector in flows {
            match selector.answered {
                // The sweep at startup runs only once, so it is free.
                ReplySource::ByOthersThan(_) => return,
                ReplySource::By(_) => has_removal = true,
                ReplySource::Itself => {}
            }
        }
        self.all_scans.charge(cost, ended);
        if has_removal {
            self.removals.charge(cost, ended);
        }
    }

    /// Returns how long a request for `flows` must still wait.
    pub(super) fn remaining_pause(&self, flows: &FlowSelector, now: Instant) -> Duration {
        let account = if is_removal(flows) { &self.removals } else { &self.all_scans };
        let Some(scan) = account.exceeded_by else {
            return Duration::ZERO;
        };
        let pause = pause_after_scan(scan.cost, is_urgent(flows));
        (scan.ended + pause).saturating_duration_since(now)
    }
}

/// Returns whether requests for both selectors always wait equally long.
pub(super) fn has_same_pause(one: &FlowSelector, other: &FlowSelector) -> bool {
    is_removal(one) == is_removal(other) && is_urgent(one) == is_urgent(other)
}

fn is_removal(flows: &FlowSelector) -> bool {
    matches!(flows.answered, ReplySource::By(_))
}

fn is_urgent(flows: &FlowSelector) -> bool {
    flows.frontend.protocol != Protocol::Tcp
}

struct Account {
    budget: TimeBudget,
    /// The last scan, if the budget did not cover it.
    exceeded_by: Option<Scan>,
}

#[derive(Clone, Copy)]
struct Scan {
    cost: Duration,
    ended: Instant,
}

impl Account {
    fn new(now: Instant) -> Self {
        Self { budget: TimeBudget::new(PAUSE_FACTOR, SCAN_BURST, now), exceeded_by: None }
    }

    fn charge(&mut self, cost: Duration, ended: Instant) {
        let next_allowed = self.budget.spend(cost, pause_after_scan(cost, false), ended);
        self.exceeded_by = (next_allowed > ended).then_some(Scan { cost, ended });
    }
}

/// Returns the pause after a scan that used `cost` of CPU time. It is halved if `is_urgent`, but is never less than
/// [`MIN_PAUSE_FACTOR`] times the cost.
fn pause_after_scan(cost: Duration, is_urgent: bool) -> Duration {
    let divisor = if is_urgent { 2 } else { 1 };
    (cost * (PAUSE_FACTOR / divisor)).min((MAX_PAUSE / divisor).max(cost * MIN_PAUSE_FACTOR))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Family;
    use crate::plan::flows::Frontend;
    use std::collections::BTreeSet;

    /// More than the whole burst, as on a host with 200,000 flows.
    const EXPENSIVE: Duration = Duration::from_millis(55);

    fn selector(answered: ReplySource) -> FlowSelector {
        let frontend = Frontend { protocol: Protocol::Tcp, address: None, port: 30_080 };
        FlowSelector { family: Family::V4, frontend, answered }
    }

    fn new_service() -> FlowSelector {
        selector(ReplySource::Itself)
    }

    fn removal() -> FlowSelector {
        selector(ReplySource::By("10.244.0.1:80".parse().unwrap()))
    }

    /// Returns how long a new Service and a removed endpoint wait after one scan.
    fn pauses_after(scanned: &[FlowSelector], cost: Duration) -> [Duration; 2] {
        let now = Instant::now();
        let mut throttle = Throttle::new(now);
        throttle.charge(scanned, cost, now);
        [new_service(), removal()].map(|flows| throttle.remaining_pause(&flows, now))
    }

    #[test]
    fn scan_for_new_service_does_not_delay_removal() {
        assert_eq!(pauses_after(&[new_service()], EXPENSIVE), [MAX_PAUSE, Duration::ZERO]);
        assert!(!has_same_pause(&new_service(), &removal()), "a removal must wake the waiting worker");
    }

    #[test]
    fn scan_with_removal_delays_all_requests() {
        assert_eq!(pauses_after(&[removal()], EXPENSIVE), [MAX_PAUSE; 2]);
        assert_eq!(pauses_after(&[new_service(), removal()], EXPENSIVE), [MAX_PAUSE; 2]);
    }

    #[test]
    fn cheap_scan_and_startup_sweep_delay_nothing() {
        assert_eq!(pauses_after(&[removal()], SCAN_BURST), [Duration::ZERO; 2]);
        let sweep = selector(ReplySource::ByOthersThan(BTreeSet::new()));
        assert_eq!(pauses_after(&[removal(), sweep], EXPENSIVE), [Duration::ZERO; 2]);
    }

    #[test]
    fn pause_limits_cpu_share_of_scans() {
        for (cost, expected, expected_urgent) in
            [(1, 400, 200), (10, 4_000, 2_000), (700, 4_000, 2_100), (1_400, 4_200, 4_200)]
        {
            let pauses =
                [false, true].map(|is_urgent| pause_after_scan(Duration::from_millis(cost), is_urgent).as_millis());
            assert_eq!(pauses, [expected, expected_urgent], "{cost} ms");
        }
    }
}
