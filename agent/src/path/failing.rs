//! The paths that have failed: when a failure is certain, when it is tested again, and who is told. Pure.

use super::target::{Key, Scope};
use super::verdict::{Fault, Finding, Verdict};
use fairlead_proto::v1::{PathOutcome, PathReport, PathResult};
use std::collections::BTreeMap;
use std::mem::discriminant;
use std::time::{Duration, Instant};

/// Maximum number of failing paths in one scope, and in all scopes of one kind.
const MAX_PER_SCOPE: usize = 8;
const MAX_PER_KIND: usize = 32;
/// A failure is tested again after this long. It is less than the interval of the rounds that do so.
const RETEST_AFTER: Duration = Duration::from_millis(900);
/// A failure is forgotten if no test has confirmed it for this long.
const MAX_UNCONFIRMED: Duration = Duration::from_secs(6);
/// A total failure is checked with a single probe, and with a burst only in one of this many tests.
const TESTS_PER_BURST: u32 = 8;
/// A node that is not among the next in name order is left to those before it after this long. Otherwise every node of
/// the cluster would come to probe one that stays broken.
const MAX_DISTANT_AGE: Duration = Duration::from_secs(30);
/// A report is repeated after this long, which is every second round.
const REPEAT_AFTER: Duration = Duration::from_millis(1_900);

#[derive(Debug, Default)]
pub(super) struct Failing {
    paths: BTreeMap<Key, Entry>,
    /// The last report about each node, and when it was sent.
    reported: BTreeMap<String, (Vec<PathResult>, Instant)>,
}

#[derive(Debug)]
struct Entry {
    last: Fault,
    /// The number of tests in a row that have failed.
    streak: u32,
    /// The fault once it is certain. Its message stays, because each change of a condition is a write.
    certain: Option<Fault>,
    since: Instant,
    tested_at: Instant,
}

/// Returns how many tests in a row must end in `verdict`, or `None` if it is not the fault of a node.
fn tests_needed(scope: &Scope, verdict: Verdict) -> Option<u32> {
    match (scope, verdict) {
        (Scope::Peer(_), Verdict::PathFailed) | (Scope::Own, Verdict::EndpointsUnreachable) => Some(2),
        (_, Verdict::PathFailed) => Some(1),
        (_, Verdict::Suspected) => Some(3),
        (_, Verdict::EndpointsFailed | Verdict::EndpointsUnreachable) => None,
    }
}

impl Failing {
    /// Records a test that began at `tested_at`. Returns whether it shows a failure for certain.
    pub fn record(&mut self, key: &Key, finding: &Finding, tested_at: Instant) -> bool {
        let fault = match finding {
            Finding::NotTested(_) => return false,
            Finding::Passed => None,
            Finding::Failed(fault) => Some(fault).zip(tests_needed(&key.scope, fault.verdict)),
        };
        let old = self.paths.remove(key);
        let Some((fault, needed)) = fault else { return false };
        let is_unreachable = |fault: &Fault| fault.verdict == Verdict::EndpointsUnreachable;
        let (streak, certain, since) = match old {
            Some(old) if is_unreachable(&old.last) == is_unreachable(fault) => (old.streak, old.certain, old.since),
            Some(old) => (0, old.certain, old.since),
            None => (0, None, tested_at),
        };
        let streak = streak.saturating_add(1);
        let is_certain = streak >= needed;
        let certain = match certain {
            Some(old) if !is_certain || is_unreachable(&old) == is_unreachable(fault) => Some(old),
            _ => is_certain.then(|| fault.clone()),
        };
        if self.make_room(&key.scope, is_unreachable(fault)) {
            self.paths.insert(key.clone(), Entry { last: fault.clone(), streak, certain, since, tested_at });
        }
        is_certain
    }

    /// Dead endpoints must not hide a broken path, so they give way to it.
    fn make_room(&mut self, scope: &Scope, is_unreachable: bool) -> bool {
        let in_scope = || self.paths.iter().filter(|(key, _)| key.scope == *scope);
        if !self.is_full(scope) {
            return self.paths.keys().filter(|key| discriminant(&key.scope) == discriminant(scope)).count()
                < MAX_PER_KIND;
        }
        let weaker =
            in_scope().find(|(_, entry)| !is_unreachable && entry.last.verdict == Verdict::EndpointsUnreachable);
        weaker.map(|(key, _)| key.clone()).is_some_and(|key| self.paths.remove(&key).is_some())
    }

    pub fn is_full(&self, scope: &Scope) -> bool {
        self.paths.keys().filter(|key| key.scope == *scope).count() >= MAX_PER_SCOPE
    }

    pub fn forget(&mut self, key: &Key) {
        self.paths.remove(key);
    }

    /// Forgets what is outdated. `near` are the next nodes in name order.
    pub fn expire(&mut self, near: &[String], now: Instant) {
        self.paths.retain(|key, entry| {
            let is_distant = matches!(&key.scope, Scope::Peer(node) if !near.contains(node));
            now < entry.tested_at + MAX_UNCONFIRMED && !(is_distant && now >= entry.since + MAX_DISTANT_AGE)
        });
    }

    pub fn contains(&self, key: &Key) -> bool {
        self.paths.contains_key(key)
    }

    pub fn is_certain(&self, key: &Key) -> bool {
        self.paths.get(key).is_some_and(|entry| entry.certain.is_some())
    }

    /// Returns whether a failure in `scope` is certain.
    pub fn has_certain(&self, scope: &Scope) -> bool {
        self.certain().any(|(key, _)| key.scope == *scope)
    }

    /// Returns the paths to test again, each with the fault that stands if a single probe fails.
    pub fn due(&self, now: Instant) -> Vec<(Key, Option<Fault>)> {
        let due = self.paths.iter().filter_map(|(key, entry)| {
            // A takeover is urgent until it is certain, and always needs fresh controls.
            let is_takeover = matches!(key.scope, Scope::Takeover(_));
            let wait = if is_takeover && entry.certain.is_none() { RETEST_AFTER / 2 } else { RETEST_AFTER };
            let stands = !is_takeover && entry.certain.is_some() && entry.last.is_total;
            let standing = (stands && entry.streak % TESTS_PER_BURST != 0).then(|| entry.last.clone());
            (now >= entry.tested_at + wait).then(|| (key.clone(), standing))
        });
        due.collect()
    }

    pub fn certain(&self) -> impl Iterator<Item = (&Key, &Fault)> {
        self.paths.iter().filter_map(|(key, entry)| Some((key, entry.certain.as_ref()?)))
    }

    /// Returns the reports that are new or due again, and an empty one for each node that has recovered.
    pub fn take_reports(&mut self, now: Instant) -> Vec<PathReport> {
        let mut current: BTreeMap<String, Vec<PathResult>> =
            self.reported.keys().map(|node| (node.clone(), Vec::new())).collect();
        for (key, fault) in self.certain() {
            if let Scope::Peer(node) = &key.scope {
                current.entry(node.clone()).or_default().push(key.result(
                    node,
                    PathOutcome::PathFailed,
                    &fault.message,
                ));
            }
        }
        current.retain(|node, failures| {
            self.reported.get(node).is_none_or(|(sent, at)| sent != failures || now >= *at + REPEAT_AFTER)
        });
        self.reported.extend(current.iter().map(|(node, failures)| (node.clone(), (failures.clone(), now))));
        self.reported.retain(|_, (failures, _)| !failures.is_empty());
        current.into_iter().map(|(node, failures)| PathReport { node, failures, observer: String::new() }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::path::fixtures::key;

    const SECOND: Duration = Duration::from_secs(1);

    fn failed(verdict: Verdict) -> Finding {
        Finding::Failed(Fault { verdict, ..Fault::unanswered() })
    }

    fn peer() -> Scope {
        Scope::Peer("n2".into())
    }

    #[test]
    fn weaker_evidence_needs_more_tests() {
        let takeover = || Scope::Takeover("n2".into());
        for (scope, verdict, expected) in [
            (Scope::Own, Verdict::PathFailed, Some(1)),
            (takeover(), Verdict::PathFailed, Some(1)),
            (peer(), Verdict::PathFailed, Some(2)),
            (takeover(), Verdict::Suspected, Some(3)),
            (Scope::Own, Verdict::EndpointsUnreachable, Some(2)),
            (Scope::Own, Verdict::EndpointsFailed, None),
            (peer(), Verdict::EndpointsUnreachable, None),
            (takeover(), Verdict::EndpointsUnreachable, None),
        ] {
            let (mut failing, key) = (Failing::default(), key(scope, "web"));
            let certain_at = (1..10).find(|_| failing.record(&key, &failed(verdict), Instant::now()));
            assert_eq!(certain_at, expected, "{key:?} {verdict:?}");
        }
    }

    #[test]
    fn report_is_repeated_and_withdrawn() {
        let (mut failing, key, start) = (Failing::default(), key(peer(), "web"), Instant::now());
        let mut step = |second: u32, finding: Finding| {
            failing.record(&key, &finding, start + SECOND * second);
            failing.take_reports(start + SECOND * second).first().map(|report| report.failures.len())
        };
        let sent = [0, 1, 2, 3].map(|second| step(second, failed(Verdict::PathFailed)));
        assert_eq!(sent, [None, Some(1), None, Some(1)]);
        assert_eq!(step(4, Finding::NotTested(String::new())), None);
        assert_eq!([4, 9].map(|second| step(second, Finding::Passed)), [Some(0), None]);
    }

    #[test]
    fn silent_host_mostly_gets_single_probes_and_only_from_nearby_nodes() {
        let (mut failing, key, start) = (Failing::default(), key(peer(), "web"), Instant::now());
        let mut bursts = 0;
        for now in (0..32).map(|second| start + SECOND * second) {
            failing.record(&key, &failed(Verdict::PathFailed), now);
            assert_eq!(failing.due(now), []);
            bursts += usize::from(failing.due(now + SECOND)[0].1.is_none());
            failing.expire(&["n2".into()], now);
        }
        assert_eq!((bursts, failing.contains(&key)), (5, true));
        failing.expire(&[], start + SECOND * 32);
        assert!(!failing.contains(&key));
    }

    #[test]
    fn is_bounded_and_prefers_a_broken_path_to_dead_endpoints() {
        let (mut failing, now) = (Failing::default(), Instant::now());
        for number in 0..100 {
            failing.record(&key(Scope::Own, &number.to_string()), &failed(Verdict::EndpointsUnreachable), now);
            failing.record(&key(Scope::Peer(number.to_string()), "web"), &failed(Verdict::PathFailed), now);
        }
        failing.record(&key(Scope::Own, "web"), &failed(Verdict::PathFailed), now);
        assert!(failing.contains(&key(Scope::Own, "web")));
        assert_eq!(failing.paths.len(), MAX_PER_SCOPE + MAX_PER_KIND);
        failing.expire(&[], now + MAX_UNCONFIRMED);
        assert!(failing.paths.is_empty());
    }
}
