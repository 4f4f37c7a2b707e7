//! Decides when the next upstream is asked, and when its answer counts. Pure.
//!
//! glibc gives each name server its whole timeout, so a private name server wins over a public one however slow it is.
//! musl gives up after that same time, so a later upstream's answer must be at hand just before it ends.
//!
//! All times count from the start of the question.

use super::limits::Limits;
use std::time::Duration;

/// How long an answer other than NXDOMAIN waits for an earlier upstream that is known to be down.
const OUTAGE_GRACE: Duration = Duration::from_millis(50);
/// The share of the timeout after which a later upstream's answer is used, so that musl still gets it.
const ACCEPT_PERCENT: u32 = 95;
/// The share of the timeout after which the next upstream is asked at the latest. It leaves that one two fifths.
const ASK_PERCENT: u32 = 55;
/// The largest share of the timeout that the failover delay may take.
const MAX_FAILOVER_PERCENT: u32 = 20;

/// What has become of the question at one upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Attempt {
    /// It was asked at this time, and has not answered.
    Pending(Duration, Liveness),
    Failed,
    Answered {
        is_nxdomain: bool,
    },
}

/// What else is known about an upstream that has not answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Liveness {
    /// It has responded to something since it was asked.
    Responding,
    Unknown,
    /// It has left a health check unanswered for the whole timeout.
    Down,
}

/// The next step, and the time from which to take it unless something happens before.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// Return the answer of the upstream with this index.
    Accept(usize, Duration),
    /// Ask the next upstream.
    Ask(Duration),
    /// All have been asked, and one may still answer.
    Wait,
    /// All have failed.
    GiveUp,
}

/// Returns the next step after `attempts` at the first of `upstreams`.
pub(super) fn next(attempts: &[Attempt], upstreams: usize, limits: &Limits) -> Next {
    // The earliest upstream with an answer wins, once those before it have had their time.
    for (index, attempt) in attempts.iter().enumerate() {
        if let Attempt::Answered { is_nxdomain } = *attempt {
            let earlier = &attempts[..index];
            return Next::Accept(index, accept_time(earlier, is_nxdomain, limits));
        }
    }
    if attempts.len() != upstreams {
        return Next::Ask(ask_time(attempts, limits));
    }
    let is_any_pending = attempts.iter().any(|attempt| matches!(attempt, Attempt::Pending(..)));
    if is_any_pending { Next::Wait } else { Next::GiveUp }
}

/// Returns until when an answer waits for the `earlier` upstreams.
fn accept_time(earlier: &[Attempt], is_nxdomain: bool, limits: &Limits) -> Duration {
    let last_moment = share_of_timeout(limits, ACCEPT_PERCENT);
    let mut latest = Duration::ZERO;
    for attempt in earlier {
        let Attempt::Pending(asked_at, liveness) = *attempt else { continue };
        // A wrong denial is worse than a late one, so NXDOMAIN waits longer in both cases.
        let wait_until = match liveness {
            Liveness::Down => {
                // It may just have returned.
                let grace = if is_nxdomain { limits.failover_delay } else { OUTAGE_GRACE };
                last_moment.min(asked_at + grace)
            }
            Liveness::Responding | Liveness::Unknown => {
                if is_nxdomain {
                    // As in glibc, it gets its own timeout, even if that is too late for musl.
                    asked_at + last_moment
                } else {
                    last_moment
                }
            }
        };
        latest = latest.max(wait_until);
    }
    latest
}

/// Returns when to ask another upstream, if none of the `attempts` has an answer.
fn ask_time(attempts: &[Attempt], limits: &Limits) -> Duration {
    let last_moment = share_of_timeout(limits, ASK_PERCENT);
    let failover_delay = limits.failover_delay.min(share_of_timeout(limits, MAX_FAILOVER_PERCENT));
    let mut latest = Duration::ZERO;
    for attempt in attempts {
        let Attempt::Pending(asked_at, liveness) = *attempt else { continue };
        let wait_until = match liveness {
            Liveness::Down => Duration::ZERO,
            Liveness::Unknown => last_moment.min(asked_at + failover_delay),
            // Only the name is slow, so the answer will probably come.
            Liveness::Responding => last_moment,
        };
        latest = latest.max(wait_until);
    }
    latest
}

fn share_of_timeout(limits: &Limits, percent: u32) -> Duration {
    limits.timeout * percent / 100
}

#[cfg(test)]
mod tests {
    use super::Attempt::{Answered, Failed, Pending};
    use super::Liveness::{Down, Responding, Unknown};
    use super::*;

    #[test]
    fn earlier_upstreams_get_the_time_that_the_c_library_gives_them() {
        let (at, found, denied) =
            (Duration::from_millis, Answered { is_nxdomain: false }, Answered { is_nxdomain: true });
        let cases: [(&[Attempt], Next); 14] = [
            (&[Pending(at(0), Responding), Pending(at(2_750), Responding), denied], Next::Accept(2, at(7_500))),
            (&[], Next::Ask(at(0))),
            (&[denied], Next::Accept(0, at(0))),
            (&[Failed], Next::Ask(at(0))),
            (&[Pending(at(0), Responding)], Next::Ask(at(2_750))),
            (&[Pending(at(0), Unknown)], Next::Ask(at(1_000))),
            (&[Pending(at(0), Unknown), Pending(at(1_000), Unknown)], Next::Ask(at(2_000))),
            (&[Pending(at(0), Down)], Next::Ask(at(0))),
            (&[Pending(at(0), Unknown), found], Next::Accept(1, at(4_750))),
            (&[Pending(at(0), Down), found], Next::Accept(1, at(50))),
            (&[Pending(at(0), Down), denied], Next::Accept(1, at(1_000))),
            (&[found, Pending(at(1_000), Unknown)], Next::Accept(0, at(0))),
            (&[Failed, Pending(at(0), Unknown), Failed], Next::Wait),
            (&[Failed, Failed, Failed], Next::GiveUp),
        ];
        for (attempts, expected) in cases {
            assert_eq!(next(attempts, 3, &Limits::default()), expected, "{attempts:?}");
        }
    }
}
