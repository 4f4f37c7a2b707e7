//! The loop of the path probes: starts the tests that are due, and passes on what they find.
//!
//! There are two beats. A *round* probes this node and its peers, and a faster *takeover round* probes the addresses
//! that this node would take over. Each also retests its paths that are failing. Their probes are dry, unless
//! real clients fail.

use super::condition::Condition;
use super::escalation::{Escalation, Subject};
use super::failing::{Failing, Retest};
use super::handshake::MAX_LATENESS;
use super::kind::ProbeKind;
use super::lanes::Lanes;
use super::prober::{Depth, Prober, Tested};
use super::publisher::Publisher;
use super::query::{Answered, Queries, Suspects};
use super::successor::{AnnouncerLink, WatchedPaths};
use super::takeover::{self, Schedule, Swept};
use super::target::{Key, PlannedPath, Scope, Target};
use super::verdict::{Fault, Finding};
use super::{Context, Request, neighbor, spreading};
use crate::failover_timers::path::ROUND;
use crate::load_balancer::announce::watched::WatchedAddress;
use crate::runtime::timer::{Timer, next_beat};
use crate::services::outlier::ClientFailures;
use fairlead_proto::v1::{PathAnswer, PathQuery, PathReport};
use fairlead_proto::view::NamespacedName;
use rand::seq::SliceRandom as _;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Instant;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

/// Maximum number of tests in flight, without those of queries.
const MAX_TESTS: usize = 96;
/// Maximum number of queries in flight.
const MAX_QUERIES: usize = 16;
/// Maximum number of a query's failures that are followed up.
const MAX_FOLLOW_UPS: usize = 8;
/// Maximum number of paths that get real probes because the clients of one Service or address fail.
const MAX_ESCALATED_PATHS: usize = 4;
/// The number of those probes on each path. Some should reach an endpoint on another node.
const ESCALATED_PROBES: usize = 4;

struct Monitor {
    /// If `false`, no test is started. Other nodes' reports still make a condition.
    is_enabled: bool,
    prober: Rc<Prober>,

    // What is probed next.
    lanes: Lanes,
    next_samples_at: Instant,
    schedule: Schedule,
    watched_paths: WatchedPaths,
    client_failures: watch::Receiver<ClientFailures>,
    escalation: Escalation,

    // What has been found, and where it is reported.
    failing: Failing,
    condition: Condition,
    publisher: Publisher,
    announcer: AnnouncerLink,

    /// The paths of `tests`. A path has one test at a time, so its results arrive in order.
    in_flight: BTreeSet<Key>,
    tests: JoinSet<FinishedTest>,
    queries: Rc<Queries>,
    /// The queries in flight.
    answers: JoinSet<Suspects>,
    /// The tests that have outlasted their query.
    late_tests: JoinSet<(Key, Finding)>,
}

struct FinishedTest {
    key: Key,
    tested: Tested,
}

/// Runs forever. It must run in a `LocalSet`, on a thread in the rules' network namespace.
pub(super) async fn run(context: Context, mut requests: mpsc::Receiver<Request>) {
    let mut watched = context.addresses.watched.clone();
    let mut interfaces = context.addresses.interfaces.clone();
    let mut progress = context.progress.clone();
    let channels = context.spreading.clone();
    let mut monitor = Monitor::new(context).await;
    let prober = monitor.prober.clone();
    tokio::task::spawn_local(async move { spreading::run(&prober, channels).await });
    monitor.set_watched(&watched.borrow());

    let mut timer = Timer::new();
    let mut round_at = Instant::now();
    let mut takeover_round_at = Instant::now();
    let mut is_programmed = false;
    loop {
        // A node that succeeds nobody does not wake for takeover rounds.
        let has_takeovers = !monitor.schedule.is_empty();
        let wake_at = if has_takeovers { round_at.min(takeover_round_at) } else { round_at };
        // A channel closes only when the agent stops. Its branch then stays idle.
        tokio::select! {
            () = timer.sleep_until(wake_at) => {
                let now = Instant::now();
                if now >= round_at {
                    let is_late = now > round_at + MAX_LATENESS;
                    round_at = next_beat(now, ROUND);
                    monitor.round(is_late);
                }
                if has_takeovers && now >= takeover_round_at {
                    takeover_round_at = next_beat(now, takeover::ROUND);
                    monitor.takeover_round();
                }
            }
            // The first rules are probed at once, so that a new node gets its condition without waiting for the beat.
            Ok(()) = progress.changed(), if !is_programmed => {
                is_programmed = progress.borrow().applied > 0;
                round_at = Instant::now();
            }
            Ok(()) = watched.changed() => monitor.set_watched(&watched.borrow()),
            // The plans hold the addresses of this host's interfaces.
            Ok(()) = interfaces.changed() => monitor.watched_paths.clear(),
            Some(request) = requests.recv() => match request {
                Request::Query(query, reply) => monitor.start_query(query, reply),
                Request::Report(report) => monitor.take_report(&report),
            },
            Some(joined) = monitor.tests.join_next() => match joined {
                Ok(finished) => monitor.finish(finished),
                Err(error) => tracing::error!(%error, "the test of a Service path panicked"),
            },
            Some(joined) = monitor.answers.join_next() => match joined {
                Ok(suspects) => monitor.take_suspects(suspects),
                Err(error) => tracing::error!(%error, "a query of Service paths panicked"),
            },
            Some(joined) = monitor.late_tests.join_next() => match joined {
                Ok((key, Finding::Failed(_))) => monitor.follow_up(vec![key]),
                Ok(_) => {}
                Err(error) => tracing::error!(%error, "the test of a Service path panicked"),
            },
        }
    }
}

impl Monitor {
    async fn new(context: Context) -> Self {
        let prober = Rc::new(Prober::new(&context));
        let publisher = Publisher::start(&context.state_dir, context.link, context.reporter).await;
        // The previous run's success stands until a probe contradicts it, but not if none will be sent.
        let mut condition = Condition::default();
        condition.has_passed = publisher.is_ok() && context.is_enabled;

        let mut monitor = Self {
            is_enabled: context.is_enabled,
            prober: prober.clone(),
            lanes: Lanes::default(),
            next_samples_at: Instant::now(),
            schedule: Schedule::default(),
            watched_paths: WatchedPaths::default(),
            client_failures: context.client_failures,
            escalation: Escalation::default(),
            failing: Failing::default(),
            condition,
            publisher,
            announcer: AnnouncerLink::new(context.addresses.tests),
            in_flight: BTreeSet::new(),
            tests: JoinSet::new(),
            queries: Rc::new(Queries::new(prober, context.is_enabled)),
            answers: JoinSet::new(),
            late_tests: JoinSet::new(),
        };
        monitor.publish();
        monitor
    }

    fn round(&mut self, is_late: bool) {
        self.follow_view();
        let this_node = &self.prober.facts.node_name;
        let peers = self.prober.shared.with_view(|view| self.lanes.choose_peers(view, this_node));
        self.failing.patience = self.prober.shared.patience();
        self.failing.expire(&peers.near, Instant::now());
        if self.is_enabled {
            // Retests come first, so that they get what room there is for tests.
            self.start_retests(|scope| !scope.is_takeover());
            self.escalate_own_services();
            // An agent that runs this late could prove no failure, so samples would only add to its host's load.
            let is_due = !is_late && Instant::now() >= self.next_samples_at;
            if is_due || !self.condition.has_passed {
                self.next_samples_at = next_beat(Instant::now(), crate::runtime::overload::stretch(ROUND));
                for path in self.lanes.next_paths(&self.prober, &self.failing, &peers) {
                    self.start_sample(path);
                }
            }
        }
        // Reports are repeated and expire even if no test ends.
        self.publish();
    }

    fn takeover_round(&mut self) {
        self.follow_view();
        self.start_retests(Scope::is_takeover);
        self.escalate_watched_addresses();
        for turn in self.schedule.next_round() {
            if let Some(path) = self.watched_path(&turn.holder, turn.address, turn.visit) {
                self.start_sample(path);
            }
        }
        self.continue_sweeps();
    }

    /// Tests the Services whose clients keep failing on this node.
    fn escalate_own_services(&mut self) {
        let services = self.client_failures.borrow().persistent.clone();
        for name in services {
            if self.escalation.report(Subject::Service(name.clone()), 0, Instant::now()) {
                let targets = self.prober.targets(&name, &Scope::Own);
                self.start_escalated(targets.into_iter().filter_map(Target::into_planned).collect());
            }
        }
    }

    /// Tests the addresses whose holders say that their clients keep failing.
    fn escalate_watched_addresses(&mut self) {
        let watched = self.prober.watched.borrow();
        let failing: Vec<WatchedAddress> = watched.values().filter(|it| it.has_failing_clients).cloned().collect();
        drop(watched);
        for WatchedAddress { address, holder, rank, .. } in failing {
            if self.escalation.report(Subject::Address(address), rank, Instant::now()) {
                let paths = self.watched_paths.get(&self.prober, &holder, address).to_vec();
                self.start_escalated(paths);
            }
        }
    }

    /// Tests a few of these paths with real probes.
    fn start_escalated(&mut self, mut paths: Vec<PlannedPath>) {
        // An endpoint that admits only its clients' addresses would fail every such probe.
        paths.retain(|path| !path.plan.keeps_source && self.prober.is_programmed(&path.key.service));
        paths.shuffle(&mut rand::rng());
        paths.truncate(MAX_ESCALATED_PATHS);
        for PlannedPath { key, plan } in paths {
            // A dry probe that is in flight would end the allowance by passing.
            if self.in_flight.contains(&key) {
                continue;
            }
            self.failing.allow_real_retests(&key, Instant::now());
            // A failing path has its retests.
            if !self.failing.contains(&key) {
                self.start(key, async move |prober, key| {
                    prober.test(key, &plan, ESCALATED_PROBES, neighbor::MAX_AGE, ProbeKind::Real).await
                });
            }
        }
    }

    /// Applies the changes of the view since the last round of either kind.
    fn follow_view(&mut self) {
        self.prober.refresh();
        let changes = self.prober.changes.take();
        let catalog = self.prober.catalog.borrow();
        self.lanes.note_changed(&changes.services, &catalog);
        self.watched_paths.note_changes(&changes, &catalog);
    }

    /// Replaces the addresses that this node would take over.
    fn set_watched(&mut self, watched: &[WatchedAddress]) {
        let by_address: BTreeMap<_, _> = watched.iter().map(|entry| (entry.address, entry.clone())).collect();
        self.prober.passed_addresses.borrow_mut().retain(|address| by_address.contains_key(address));
        self.prober.watched.replace(by_address);
        self.watched_paths.clear();
        self.announcer.forget_successes();
        // With an empty schedule there are no takeover rounds.
        if self.is_enabled {
            self.schedule.set_watched(self.prober.watched.borrow().values());
        }
    }

    /// Tests as many of the addresses that wait in a sweep as there is room for.
    fn continue_sweeps(&mut self) {
        let room = MAX_TESTS.saturating_sub(self.tests.len());
        for Swept { holder, address } in self.schedule.take_swept(room) {
            if self.watched_paths.get(&self.prober, &holder, address).is_empty() {
                // Nothing can be probed at this address, so the holder's failure at another one has to do.
                self.announcer.report_failure(&holder, address, Instant::now());
            } else if let Some(path) = self.watched_path(&holder, address, 0) {
                // The grace period has passed already, for the address that failed first.
                self.start_confirmation(path.key, Depth::Small, ProbeKind::Dry);
            }
        }
    }

    /// Returns the path of a watched address whose turn it is, unless that is failing, paused or not programmed.
    fn watched_path(&mut self, holder: &str, address: IpAddr, visit: usize) -> Option<PlannedPath> {
        let paths = self.watched_paths.get(&self.prober, holder, address);
        if paths.is_empty() {
            return None;
        }
        let path = &paths[visit % paths.len()];
        // A failing path has its retests.
        let is_failing = self.failing.contains(&path.key);
        if is_failing || self.prober.is_paused(&path.key) || !self.prober.is_programmed(&path.key.service) {
            return None;
        }
        Some(path.clone())
    }

    /// Starts the retests that are due in the selected scopes.
    fn start_retests(&mut self, is_selected: impl Fn(&Scope) -> bool) {
        for Retest { key, standing } in self.failing.due(Instant::now()) {
            if is_selected(&key.scope) {
                let kind = self.failing.probe_kind(&key);
                self.start(key, async move |prober, key| prober.retest(key, standing, kind).await);
            }
        }
    }

    /// Starts the routine test of a path, with one dry probe.
    fn start_sample(&mut self, path: PlannedPath) {
        let PlannedPath { key, plan } = path;
        if self.prober.is_paused(&key) {
            return;
        }
        // An old answer for the address will do, because a confirmation asks again.
        self.start(key, async move |prober, key| prober.test(key, &plan, 1, neighbor::MAX_AGE, ProbeKind::Dry).await);
    }

    fn start_confirmation(&mut self, key: Key, depth: Depth, kind: ProbeKind) {
        self.start(key, async move |prober, key| prober.confirm(key, depth, kind).await);
    }

    /// Starts a test, unless the path has one or there is no room. The path then waits for its next turn.
    fn start(&mut self, key: Key, test: impl AsyncFnOnce(&Prober, &Key) -> Tested + 'static) {
        if self.tests.len() >= MAX_TESTS || self.in_flight.contains(&key) {
            return;
        }
        self.in_flight.insert(key.clone());
        let prober = self.prober.clone();
        self.tests.spawn_local(async move {
            let tested = test(&prober, &key).await;
            FinishedTest { key, tested }
        });
    }

    fn finish(&mut self, finished: FinishedTest) {
        let FinishedTest { key, tested } = finished;
        self.in_flight.remove(&key);
        if let Some(finding) = &tested.finding {
            self.record(&key, finding, tested.at);
        } else {
            // The path is gone, so its failure and its plan are outdated.
            self.failing.forget(&key);
            self.watched_paths.forget(key.address.ip());
        }
        self.publish();
    }

    fn record(&mut self, key: &Key, finding: &Finding, tested_at: Instant) {
        let was_certain = self.failing.is_certain(key);
        let is_certain = self.failing.record(key, finding, tested_at);
        match finding {
            Finding::Passed => match &key.scope {
                Scope::Own => self.condition.has_passed = true,
                Scope::Peer(_) => {}
                Scope::Takeover(holder) => {
                    self.prober.passed_addresses.borrow_mut().insert(key.address.ip());
                    self.announcer.report_success(holder, key.address.ip(), tested_at);
                }
            },
            Finding::Failed(fault) if is_certain => {
                // A failure that found no room in `failing` would look new each time.
                let is_new = !was_certain && self.failing.is_certain(key);
                if is_new {
                    log_failure(key, fault);
                }
                if let Scope::Takeover(holder) = &key.scope {
                    self.announcer.report_failure(holder, key.address.ip(), tested_at);
                    // Only a dry probe shows a fault of the holder that its other addresses may share.
                    if is_new && self.failing.probe_kind(key) == ProbeKind::Dry {
                        self.schedule.sweep(holder, key.address.ip());
                        self.continue_sweeps();
                    }
                }
            }
            Finding::Failed(_) | Finding::NotTested(_) => {}
        }
    }

    /// Takes another node's report about this one.
    fn take_report(&mut self, report: &PathReport) {
        let is_known = |name: &NamespacedName| self.prober.shared.with_view(|view| view.services.contains_key(name));
        self.condition.take_report(report, is_known, Instant::now());
        self.publish();
    }

    fn start_query(&mut self, query: PathQuery, reply: oneshot::Sender<PathAnswer>) {
        // Dropping `reply` tells the caller that the probes are overloaded.
        if self.answers.len() >= MAX_QUERIES {
            return;
        }
        let queries = self.queries.clone();
        // These are tested thoroughly, and first if the query names no Service.
        let mut failing_services: BTreeSet<_> = self.failing.certain().map(|(key, _)| key.service.clone()).collect();
        failing_services.extend(self.client_failures.borrow().recent.iter().cloned());
        let unforwarded = self.client_failures.borrow().unforwarded.clone();
        self.answers.spawn_local(async move {
            let Answered { answer, suspects } = queries.answer(&query, &failing_services, &unforwarded).await;
            // The caller may have given up. What failed is followed up all the same.
            let _ = reply.send(answer);
            suspects
        });
    }

    /// Follows up what a query has found, and what its running tests will find.
    fn take_suspects(&mut self, suspects: Suspects) {
        self.follow_up(suspects.failed);
        for (key, test) in suspects.unconfirmed {
            self.late_tests.spawn_local(async move { (key, test.finding().await) });
        }
    }

    /// Tests what a query has found, so that it becomes a condition without waiting for its turn.
    fn follow_up(&mut self, mut failed: Vec<Key>) {
        failed.retain(|key| !self.failing.contains(key));
        failed.truncate(MAX_FOLLOW_UPS);
        for key in failed {
            self.failing.allow_real_retests(&key, Instant::now());
            self.start_confirmation(key, Depth::AsNeeded, ProbeKind::Real);
        }
    }

    fn publish(&mut self) {
        self.publisher.publish(&mut self.failing, &mut self.condition);
    }
}

fn log_failure(key: &Key, fault: &Fault) {
    let Key { scope, service, address, .. } = key;
    tracing::info!(%service, %address, node = scope.node(), cause = fault.message, "probes of a Service path fail");
}
