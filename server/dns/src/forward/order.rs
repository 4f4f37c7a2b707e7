//! Decides when the next upstream is asked, and when its answer counts. Pure.
//!
//! glibc gives each name server its whole timeout, so a private name server wins over a public one however slow it is.
//! musl gives up after that same time, so a later upstream's answer must be at hand just before it ends.

use super::limits::Limits;
use std::time::Duration;

/// How long an answer other than NXDOMAIN waits for an earlier upstream that is known to be down.
const OUTAGE_GRACE: Duration = Duration::from_millis(50);

/// What has become of the question at one upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Attempt {
    /// It was asked at this time, counted from the start, and has not answered.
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
    Wait,
    GiveUp,
}

/// Returns the next step after `attempts` at the first of `upstreams`.
pub(super) fn next(attempts: &[Attempt], upstreams: usize, limits: &Limits) -> Next {
    let answered = attempts.iter().position(|attempt| matches!(attempt, Attempt::Answered { .. }));
    let mut pending = attempts[..answered.unwrap_or(attempts.len())].iter().filter_map(|attempt| match attempt {
        Attempt::Pending(asked_at, liveness) => Some((*asked_at, *liveness)),
        _ => None,
    });
    if let Some(index) = answered {
        let is_nxdomain = attempts[index] == Attempt::Answered { is_nxdomain: true };
        let last_moment = limits.timeout * 19 / 20;
        let patience = |(asked_at, liveness)| match liveness {
            // It may just have returned, and a wrong denial is worse than a late one.
            Liveness::Down if is_nxdomain => last_moment.min(asked_at + limits.failover_delay),
            Liveness::Down => last_moment.min(asked_at + OUTAGE_GRACE),
            _ if is_nxdomain => asked_at + last_moment,
            _ => last_moment,
        };
        return Next::Accept(index, pending.map(patience).max().unwrap_or_default());
    }
    if attempts.len() == upstreams {
        return if pending.next().is_some() { Next::Wait } else { Next::GiveUp };
    }
    // This leaves the next upstream two fifths of the timeout.
    let last_moment = limits.timeout * 11 / 20;
    let patience = |(asked_at, liveness)| match liveness {
        Liveness::Down => Duration::ZERO,
        Liveness::Unknown => last_moment.min(asked_at + limits.failover_delay.min(limits.timeout / 5)),
        Liveness::Responding => last_moment,
    };
    Next::Ask(pending.map(patience).max().unwrap_or_default())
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
