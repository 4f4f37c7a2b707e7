//! The paths that have failed: when a failure is certain, when it is tested again, and who is told. Pure.

use super::kind::ProbeKind;
use super::target::{Key, Scope};
use super::verdict::{Fault, Finding, Verdict};
use crate::failover_timers::path::{MAX_UNCONFIRMED, REPEAT_AFTER, RETEST_AFTER};
use fairlead_proto::v1::{PathOutcome, PathReport, PathResult};
use std::collections::BTreeMap;
use std::mem::discriminant;
use std::time::{Duration, Instant};

/// Maximum number of failing paths in one scope.
const MAX_PER_SCOPE: usize = 8;
/// Maximum number of failing paths in all scopes of one kind, such as those of all peers.
const MAX_PER_KIND: usize = 32;
/// Replaces [`RETEST_AFTER`] for a failure that is not certain yet, and on which a takeover waits.
const URGENT_RETEST_AFTER: Duration = Duration::from_millis(450);
/// A total failure is checked with a single probe, and with a burst only in one of this many tests.
const TESTS_PER_BURST: u32 = 8;
/// A node that is not among the next in name order is left to those before it after this long. Otherwise every node of
/// the cluster would come to probe one that stays broken.
const MAX_DISTANT_AGE: Duration = Duration::from_secs(30);
/// A failure that real probes have found is retested with real ones for this long, unless clients or a query give new
/// cause. Endless retests would keep a backend's rate limit tripped.
const REAL_RETEST_PERIOD: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Failing {
    /// How long a failure has to last before it is certain, beyond the tests that it takes.
    pub patience: Duration,
    paths: BTreeMap<Key, Entry>,
    /// Until when each of these paths is retested with real probes.
    real_until: BTreeMap<Key, Instant>,
    /// The last report about each node, unless it was empty.
    reported: BTreeMap<String, SentReport>,
}

/// A path whose last conclusive test has failed.
#[derive(Debug)]
struct Entry {
    /// What that test has found.
    last: Fault,
    /// The number of tests in a row that have failed in the same way.
    streak: u32,
    /// The fault once it is certain. Its message stays, because each change of a condition is a write.
    certain: Option<Fault>,
    /// When the first failed test began.
    since: Instant,
    /// When the last failed test began.
    tested_at: Instant,
}

#[derive(Debug)]
struct SentReport {
    failures: Vec<PathResult>,
    sent_at: Instant,
}

/// A failing path that is due for another test.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Retest {
    pub key: Key,
    /// The fault that stands if a single probe fails. `None` asks for a burst with controls.
    pub standing: Option<Fault>,
}

/// Returns how many tests in a row must end in `verdict`, or `None` if it is not the fault of a node.
fn tests_needed(scope: &Scope, verdict: Verdict) -> Option<u32> {
    match (verdict, scope) {
        (Verdict::PathFailed, Scope::Own | Scope::Takeover(_)) => Some(1),
        (Verdict::PathFailed, Scope::Peer(_)) => Some(2),
        (Verdict::Suspected, _) => Some(3),
        // The controls leave from this node, so their failure can count against no other.
        (Verdict::EndpointsUnreachable, Scope::Own) => Some(2),
        (Verdict::EndpointsUnreachable, Scope::Peer(_) | Scope::Takeover(_)) => None,
        (Verdict::EndpointsFailed, _) => None,
    }
}

fn is_unreachable(fault: &Fault) -> bool {
    fault.verdict == Verdict::EndpointsUnreachable
}

/// Unreachable endpoints and a broken path are different faults, so the one does not confirm the other.
fn is_same_kind(first: &Fault, second: &Fault) -> bool {
    is_unreachable(first) == is_unreachable(second)
}

impl Failing {
    /// Records a test that began at `tested_at`. Returns whether it shows a failure for certain.
    pub fn record(&mut self, key: &Key, finding: &Finding, tested_at: Instant) -> bool {
        let fault = match finding {
            Finding::Failed(fault) => fault,
            Finding::Passed => {
                self.forget(key);
                return false;
            }
            // It neither confirms nor refutes what is known.
            Finding::NotTested(_) => return false,
        };
        let Some(needed) = tests_needed(&key.scope, fault.verdict) else {
            self.forget(key);
            return false;
        };

        let mut entry = Entry { last: fault.clone(), streak: 1, certain: None, since: tested_at, tested_at };
        // Taking the old entry out also leaves room for the new one.
        if let Some(old) = self.paths.remove(key) {
            if is_same_kind(&old.last, fault) {
                entry.streak = old.streak.saturating_add(1);
            }
            entry.certain = old.certain;
            entry.since = old.since;
        }

        let is_certain = entry.streak >= needed && tested_at >= entry.since + self.patience;
        // A certain fault is replaced only by a certain one of the other kind.
        let is_known = entry.certain.as_ref().is_some_and(|known| is_same_kind(known, fault));
        if is_certain && !is_known {
            entry.certain = Some(fault.clone());
        }
        if self.make_room(&key.scope, fault) {
            self.paths.insert(key.clone(), entry);
        }
        is_certain
    }

    /// Returns whether `fault` can be followed in `scope`, and forgets a lesser one for it if necessary.
    fn make_room(&mut self, scope: &Scope, fault: &Fault) -> bool {
        if !self.is_full(scope) {
            let of_kind = self.paths.keys().filter(|key| discriminant(&key.scope) == discriminant(scope));
            return of_kind.count() < MAX_PER_KIND;
        }
        // Dead endpoints must not hide a broken path, so they give way to it.
        if is_unreachable(fault) {
            return false;
        }
        let lesser = self.paths.iter().find(|(key, entry)| key.scope == *scope && is_unreachable(&entry.last));
        let Some((key, _)) = lesser else {
            return false;
        };
        let key = key.clone();
        self.forget(&key);
        true
    }

    /// Returns whether `scope` has as many failing paths as are followed.
    pub fn is_full(&self, scope: &Scope) -> bool {
        let in_scope = self.paths.keys().filter(|key| key.scope == *scope);
        in_scope.count() >= MAX_PER_SCOPE
    }

    pub fn forget(&mut self, key: &Key) {
        self.paths.remove(key);
        self.real_until.remove(key);
    }

    /// Makes the retests of a path real for a while, because dry probes would not show its failure.
    pub fn allow_real_retests(&mut self, key: &Key, now: Instant) {
        self.real_until.insert(key.clone(), now + REAL_RETEST_PERIOD);
    }

    /// Returns the kind of probes with which a path is being tested.
    pub fn probe_kind(&self, key: &Key) -> ProbeKind {
        if self.real_until.contains_key(key) { ProbeKind::Real } else { ProbeKind::Dry }
    }

    /// Forgets what is outdated. `near` are the next nodes in name order.
    pub fn expire(&mut self, near: &[String], now: Instant) {
        self.real_until.retain(|_, until| now < *until);
        self.paths.retain(|key, entry| {
            let is_unconfirmed = now >= entry.tested_at + MAX_UNCONFIRMED;
            let is_distant = matches!(&key.scope, Scope::Peer(node) if !near.contains(node));
            let is_left_to_others = is_distant && now >= entry.since + MAX_DISTANT_AGE;
            !is_unconfirmed && !is_left_to_others
        });
    }

    /// Returns whether a path has failed, for certain or not.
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

    /// Returns the failures that are certain.
    pub fn certain(&self) -> impl Iterator<Item = (&Key, &Fault)> {
        self.paths.iter().filter_map(|(key, entry)| {
            let fault = entry.certain.as_ref()?;
            Some((key, fault))
        })
    }

    /// Returns the paths to test again.
    pub fn due(&self, now: Instant) -> Vec<Retest> {
        let mut due = Vec::new();
        for (key, entry) in &self.paths {
            let is_urgent = key.scope.is_takeover() && entry.certain.is_none();
            let wait = if is_urgent { URGENT_RETEST_AFTER } else { RETEST_AFTER };
            if now >= entry.tested_at + wait {
                due.push(Retest { key: key.clone(), standing: entry.standing_fault(&key.scope) });
            }
        }
        due
    }

    /// Returns the reports that are new or due again, and an empty one for each node that has recovered.
    pub fn take_reports(&mut self, now: Instant) -> Vec<PathReport> {
        let mut by_node = self.failures_by_peer();
        // A node that has recovered gets a report too, and need not wait for the last report to expire.
        for node in self.reported.keys() {
            by_node.entry(node.clone()).or_default();
        }

        let mut reports = Vec::new();
        for (node, failures) in by_node {
            if let Some(last) = self.reported.get(&node)
                && last.failures == failures
                && now < last.sent_at + REPEAT_AFTER
            {
                continue;
            }
            if failures.is_empty() {
                self.reported.remove(&node);
            } else {
                self.reported.insert(node.clone(), SentReport { failures: failures.clone(), sent_at: now });
            }
            // The server fills in the observer.
            reports.push(PathReport { node, failures, observer: String::new() });
        }
        reports
    }

    /// Returns the certain failures of other nodes' paths.
    fn failures_by_peer(&self) -> BTreeMap<String, Vec<PathResult>> {
        let mut by_node: BTreeMap<String, Vec<PathResult>> = BTreeMap::new();
        for (key, fault) in self.certain() {
            if let Scope::Peer(node) = &key.scope {
                let result = key.result(node, PathOutcome::PathFailed, &fault.message);
                by_node.entry(node.clone()).or_default().push(result);
            }
        }
        by_node
    }
}

impl Entry {
    /// Returns the fault if a single probe can confirm it in the next test.
    fn standing_fault(&self, scope: &Scope) -> Option<Fault> {
        // A takeover always needs fresh controls.
        if scope.is_takeover() {
            return None;
        }
        // One probe says little about a fault that only some connections meet.
        if self.certain.is_none() || !self.last.is_total {
            return None;
        }
        // Only controls notice that the endpoints have become the cause.
        if self.streak.is_multiple_of(TESTS_PER_BURST) {
            return None;
        }
        Some(self.last.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failover::path_probe::fixtures::key;

    const SECOND: Duration = Duration::from_secs(1);

    fn failed(verdict: Verdict) -> Finding {
        Finding::Failed(Fault { verdict, ..Fault::unanswered() })
    }

    fn peer() -> Scope {
        Scope::Peer("n2".into())
    }

    #[test]
    fn patience_delays_certainty() {
        let mut failing = Failing { patience: Duration::from_secs(5), ..Failing::default() };
        let (path, start) = (key(Scope::Own, "web"), Instant::now());
        let fault = Finding::Failed(Fault::unanswered());
        let is_certain = |second| failing.record(&path, &fault, start + Duration::from_secs(second));
        assert_eq!([0, 4, 5].map(is_certain), [false, false, true]);
    }

    #[test]
    fn real_retests_end_by_themselves() {
        let (mut failing, path, start) = (Failing::default(), key(Scope::Own, "web"), Instant::now());
        failing.allow_real_retests(&path, start);
        assert_eq!(failing.probe_kind(&path), ProbeKind::Real);
        failing.expire(&[], start + REAL_RETEST_PERIOD);
        assert_eq!(failing.probe_kind(&path), ProbeKind::Dry);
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
            bursts += usize::from(failing.due(now + SECOND)[0].standing.is_none());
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
