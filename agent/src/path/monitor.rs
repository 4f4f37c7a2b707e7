//! The loop of the path probes: starts the tests that are due, and passes on what they find.

use super::catalog::{Rotation, after};
use super::condition::Condition;
use super::failing::Failing;
use super::prober::{Depth, Prober, Tested};
use super::query::Queries;
use super::takeover::{self, Schedule};
use super::target::{Key, Plan, Scope, Target};
use super::verdict::Finding;
use super::{Context, Request, neighbor};
use crate::announce::watched::AddressTest;
use crate::disk_worker::DISK_WAIT;
use crate::host::conditions::SERVICE_PATH;
use crate::timer::{Timer, next_beat};
use fairlead_proto::v1::agent_message::Kind;
use fairlead_proto::v1::{HostCondition, HostConditionState};
use fairlead_proto::view::NamespacedName;
use rand::seq::IteratorRandom as _;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

/// Each rotation sends one probe per round.
const ROUND: Duration = Duration::from_secs(1);
/// A rotation passes over at most this many Services in a round to find one that it can probe.
const MAX_SKIPPED: usize = 8;
/// A rotation rests for a round after it has read this many endpoints, so that large Services cost no more.
const ENDPOINTS_PER_ROUND: usize = 500;
/// Where no further failure can be followed, a rotation probes only in one of this many rounds.
const ROUNDS_WHEN_FULL: u32 = 8;
/// The number of nodes after this one in name order whose failures it follows for as long as they last.
const NEAR_NODES: usize = 4;
/// Maximum number of tests in flight, without those of queries.
const MAX_TESTS: usize = 96;
/// Maximum number of queries in flight.
const MAX_QUERIES: usize = 16;
/// Maximum number of a query's failures that are followed up.
const MAX_FOLLOW_UPS: usize = 8;
/// This file in the state directory exists while the condition is OK. A restarted agent begins with that condition, and
/// so causes no write.
const PASSED_FILE: &str = "paths-passed";

/// One of the three rotations.
#[derive(Default)]
struct Lane {
    rotation: Rotation,
    /// The endpoints that were read and are not yet paid for.
    debt: usize,
}

struct Monitor {
    context: Context,
    prober: Rc<Prober>,
    queries: Rc<Queries>,
    /// This node's ClusterIPs, the next node, and the other nodes in turn.
    lanes: [Lane; 3],
    last_other: Option<String>,
    schedule: Schedule,
    /// The paths of the watched addresses, which are probed too often to be planned each time.
    watched_paths: BTreeMap<IpAddr, Vec<(Key, Plan)>>,
    /// The watched addresses that the announcer knows to pass.
    passed: BTreeSet<IpAddr>,
    failing: Failing,
    condition: Condition,
    published: Option<HostCondition>,
    is_ok: watch::Sender<bool>,
    in_flight: BTreeSet<Key>,
    tests: JoinSet<(Key, Tested)>,
    /// Each yields the paths that failed.
    answers: JoinSet<Vec<Key>>,
}

/// Runs forever. It must run in a `LocalSet`, on a thread in the rules' network namespace.
pub(super) async fn run(context: Context, mut requests: mpsc::Receiver<Request>) {
    let (mut watched, mut interfaces) = (context.addresses.watched.clone(), context.addresses.interfaces.clone());
    let mut progress = context.progress.clone();
    let mut monitor = Monitor::new(context).await;
    let (mut timer, mut round_at, mut takeover_round_at) = (Timer::new(), Instant::now(), Instant::now());
    let mut is_programmed = false;
    monitor.follow_watched();
    loop {
        let has_takeovers = !monitor.schedule.is_empty();
        tokio::select! {
            () = timer.sleep_until(if has_takeovers { round_at.min(takeover_round_at) } else { round_at }) => {
                let now = Instant::now();
                if now >= round_at {
                    round_at = next_beat(now, ROUND);
                    monitor.round();
                }
                if has_takeovers && now >= takeover_round_at {
                    takeover_round_at = next_beat(now, takeover::ROUND);
                    monitor.takeover_round();
                }
            }
            Ok(()) = progress.changed(), if !is_programmed => {
                is_programmed = progress.borrow().applied > 0;
                round_at = Instant::now();
            }
            Ok(()) = watched.changed() => monitor.follow_watched(),
            Ok(()) = interfaces.changed() => monitor.watched_paths.clear(),
            Some(request) = requests.recv() => monitor.handle(request),
            Some(Ok((key, tested))) = monitor.tests.join_next() => monitor.finish(&key, tested),
            Some(Ok(failed)) = monitor.answers.join_next() => monitor.follow_up(failed),
        }
    }
}

impl Monitor {
    async fn new(context: Context) -> Self {
        let (prober, passed_file) = (Rc::new(Prober::new(&context)), context.state_dir.join(PASSED_FILE));
        let was_ok = matches!(tokio::time::timeout(DISK_WAIT, tokio::fs::try_exists(&passed_file)).await, Ok(Ok(true)));
        let is_ok = watch::Sender::new(was_ok);
        tokio::task::spawn_local(maintain_file(passed_file, is_ok.subscribe()));
        let mut monitor = Self {
            queries: Rc::new(Queries::new(prober.clone(), context.is_enabled)),
            context,
            prober,
            lanes: Default::default(),
            last_other: None,
            schedule: Schedule::default(),
            watched_paths: BTreeMap::new(),
            passed: BTreeSet::new(),
            failing: Failing::default(),
            condition: Condition::default(),
            published: None,
            is_ok,
            in_flight: BTreeSet::new(),
            tests: JoinSet::new(),
            answers: JoinSet::new(),
        };
        monitor.condition.has_passed = was_ok && monitor.context.is_enabled;
        monitor.publish();
        monitor
    }

    fn round(&mut self) {
        self.follow_view();
        let (near, other) = self.choose_nodes();
        self.failing.expire(&near, Instant::now());
        if self.context.is_enabled {
            self.retest(|scope| !matches!(scope, Scope::Takeover(_)));
            // The node after a dead one would otherwise have nobody that tests it steadily.
            let working = near.iter().find(|node| !self.failing.has_certain(&Scope::Peer((*node).clone())));
            let next = working.filter(|_| rand::random()).or(near.first());
            let scopes = [Some(Scope::Own), next.cloned().map(Scope::Peer), other.map(Scope::Peer)];
            for (lane, scope) in scopes.into_iter().enumerate() {
                let scope =
                    scope.filter(|scope| !self.failing.is_full(scope) || rand::random_ratio(1, ROUNDS_WHEN_FULL));
                if let Some((key, plan)) = scope.as_ref().and_then(|scope| self.next_path(lane, scope)) {
                    self.start_test(key, plan, 1);
                }
            }
        }
        self.publish();
    }

    fn follow_view(&mut self) {
        self.prober.refresh();
        let (changes, catalog) = (self.prober.changes.take(), self.prober.catalog.borrow());
        self.lanes[0].rotation.note_changed(changes.services.iter());
        self.lanes[1].rotation.note_changed(changes.services.iter().filter(|name| catalog.is_external(name)));
        if changes.all {
            self.watched_paths.clear();
        }
        for address in changes.services.iter().flat_map(|name| catalog.addresses_of(name)) {
            self.watched_paths.remove(address);
        }
    }

    /// Returns the next nodes in name order, and the node whose turn it is among all but the first of them.
    fn choose_nodes(&mut self) -> (Vec<String>, Option<String>) {
        let this_node = &self.prober.facts.node_name;
        self.context.shared.with_view(|view| {
            let near = after(&view.nodes, Some(this_node)).filter(|node| *node != this_node).take(NEAR_NODES);
            let near: Vec<String> = near.cloned().collect();
            // Each node begins elsewhere, so that they do not all probe the same one.
            let mut others = after(&view.nodes, self.last_other.as_ref().or(Some(this_node)));
            self.last_other = others.find(|node| *node != this_node && Some(*node) != near.first()).cloned();
            (near, self.last_other.clone())
        })
    }

    /// Returns a path of the next Service of a rotation that has one to probe.
    fn next_path(&mut self, lane: usize, scope: &Scope) -> Option<(Key, Plan)> {
        let (catalog, Lane { rotation, debt }) = (self.prober.catalog.borrow(), &mut self.lanes[lane]);
        *debt = debt.saturating_sub(ENDPOINTS_PER_ROUND);
        if lane == 2 && rand::random() {
            // Nodes and Services must not advance in step, or some pairs would never meet.
            rotation.next_external(&catalog);
        }
        for _ in 0..MAX_SKIPPED {
            if *debt >= ENDPOINTS_PER_ROUND {
                break;
            }
            let (name, endpoints) = self.context.shared.with_view(|view| {
                let name = if *scope == Scope::Own {
                    rotation.next(&catalog, view)
                } else {
                    rotation.next_external(&catalog)
                }?;
                let endpoints = view.services.get(&name).map_or(0, |service| service.endpoints.len());
                Some((name, endpoints))
            })?;
            if endpoints == 0 || !self.prober.is_programmed(&name) {
                continue;
            }
            *debt += endpoints;
            // A probe would keep this node's own affinity entry alive for ever.
            let paths = testable(self.prober.targets(&name, scope)).filter(|(key, plan)| {
                let renews_affinity = *scope == Scope::Own && plan.backends.are_sticky;
                !renews_affinity && !self.failing.contains(key)
            });
            if let Some(path) = paths.choose(&mut rand::rng()) {
                return Some(path);
            }
        }
        None
    }

    fn follow_watched(&mut self) {
        let watched = self.context.addresses.watched.borrow().clone();
        self.prober.watched.replace(watched.into_iter().map(|entry| (entry.address, entry)).collect());
        self.watched_paths.clear();
        self.passed.clear();
        if self.context.is_enabled {
            self.schedule.set_watched(self.prober.watched.borrow().values());
        }
    }

    fn takeover_round(&mut self) {
        self.follow_view();
        self.retest(|scope| matches!(scope, Scope::Takeover(_)));
        for turn in self.schedule.next_round() {
            if let Some((key, plan)) = self.watched_path(turn.holder, turn.address, turn.visit) {
                self.start_test(key, plan, turn.probes);
            }
        }
        self.continue_sweeps();
    }

    fn continue_sweeps(&mut self) {
        for (holder, address) in self.schedule.take_swept(MAX_TESTS.saturating_sub(self.tests.len())) {
            if let Some((key, _)) = self.watched_path(holder.clone(), address, 0) {
                self.start(key, async |prober, key| prober.confirm(key, Depth::Small).await);
            } else if self.watched_paths.get(&address).is_some_and(Vec::is_empty) {
                // Nothing can be probed at this address, so the holder's failure at another one has to do.
                self.tell_announcer(&holder, address, false, Instant::now());
            }
        }
    }

    /// Returns the path of a watched address whose turn it is, unless that is failing or not programmed.
    fn watched_path(&mut self, holder: String, address: IpAddr, visit: usize) -> Option<(Key, Plan)> {
        let paths = self.watched_paths.entry(address).or_insert_with(|| {
            let (scope, catalog) = (Scope::Takeover(holder), self.prober.catalog.borrow());
            let targets = catalog.services_at(address).flat_map(|name| self.prober.targets(name, &scope));
            testable(targets).filter(|(key, _)| key.address.ip() == address).collect()
        });
        let path = paths.get(visit.checked_rem(paths.len())?);
        path.filter(|(key, _)| !self.failing.contains(key) && self.prober.is_programmed(&key.service)).cloned()
    }

    fn retest(&mut self, is_selected: impl Fn(&Scope) -> bool) {
        for (key, standing) in self.failing.due(Instant::now()).into_iter().filter(|(key, _)| is_selected(&key.scope)) {
            self.start(key, async move |prober, key| prober.retest(key, standing).await);
        }
    }

    fn start_test(&mut self, key: Key, plan: Plan, probes: usize) {
        self.start(key, async move |prober, key| prober.test(key, &plan, probes, neighbor::MAX_AGE).await);
    }

    fn start(&mut self, key: Key, test: impl AsyncFnOnce(&Prober, &Key) -> Tested + 'static) {
        if self.tests.len() < MAX_TESTS && self.in_flight.insert(key.clone()) {
            let prober = self.prober.clone();
            self.tests.spawn_local(async move {
                let tested = test(&prober, &key).await;
                (key, tested)
            });
        }
    }

    fn finish(&mut self, key: &Key, Tested { finding, at }: Tested) {
        self.in_flight.remove(key);
        let was_certain = self.failing.is_certain(key);
        let is_certain = finding.as_ref().is_some_and(|finding| self.failing.record(key, finding, at));
        match (&finding, &key.scope) {
            (None, _) => {
                self.failing.forget(key);
                self.watched_paths.remove(&key.address.ip());
            }
            (Some(Finding::Passed), Scope::Own) => self.condition.has_passed = true,
            (Some(Finding::Passed), Scope::Takeover(holder)) => self.tell_announcer(holder, key.address.ip(), true, at),
            (Some(Finding::Failed(fault)), scope) if is_certain => {
                let is_new = !was_certain && self.failing.is_certain(key);
                if is_new {
                    let (service, address, node) = (&key.service, key.address, scope.node());
                    tracing::info!(%service, %address, node, cause = fault.message, "probes of a Service path fail");
                }
                if let Scope::Takeover(holder) = scope {
                    self.request_takeover(holder, key.address.ip(), at, is_new);
                }
            }
            _ => {}
        }
        self.publish();
    }

    fn request_takeover(&mut self, holder: &str, address: IpAddr, tested_at: Instant, is_new: bool) {
        self.tell_announcer(holder, address, false, tested_at);
        if is_new {
            self.schedule.sweep(holder, address);
            self.continue_sweeps();
        }
    }

    /// Passes on every failure, and the first success after one.
    fn tell_announcer(&mut self, holder: &str, address: IpAddr, has_passed: bool, tested_at: Instant) {
        if has_passed && self.passed.contains(&address) {
            return;
        }
        // If the announcer is behind, the next test repeats it.
        let test = AddressTest { address, holder: holder.to_owned(), has_passed, tested_at };
        if self.context.addresses.tests.try_send(test).is_ok() && has_passed {
            self.passed.insert(address);
        } else {
            self.passed.remove(&address);
        }
    }

    fn handle(&mut self, request: Request) {
        match request {
            Request::Report(report) => {
                let known =
                    |name: &NamespacedName| self.context.shared.with_view(|view| view.services.contains_key(name));
                self.condition.take_report(&report, known, Instant::now());
                self.publish();
            }
            Request::Query(query, reply) if self.answers.len() < MAX_QUERIES => {
                let queries = self.queries.clone();
                let failing = self.failing.certain().map(|(key, _)| key.service.clone()).collect();
                self.answers.spawn_local(async move {
                    let (answer, failed) = queries.answer(&query, failing).await;
                    let _ = reply.send(answer);
                    failed
                });
            }
            Request::Query(..) => {}
        }
    }

    /// Tests what a query has found, so that it becomes a condition without waiting for its turn.
    fn follow_up(&mut self, failed: Vec<Key>) {
        let new: Vec<Key> = failed.into_iter().filter(|key| !self.failing.contains(key)).take(MAX_FOLLOW_UPS).collect();
        new.into_iter().for_each(|key| self.start(key, async |prober, key| prober.confirm(key, Depth::AsNeeded).await));
    }

    /// Sends the reports that are due, and updates the condition.
    fn publish(&mut self) {
        let now = Instant::now();
        for report in self.failing.take_reports(now) {
            self.context.link.send(Kind::Path(report));
        }
        let count = u32::try_from(self.failing.certain().count()).unwrap_or(u32::MAX);
        metrics::gauge!("fairlead_agent_failing_paths").set(count);
        let condition = self.condition.evaluate(&self.failing, now);
        let is_ok = condition.as_ref().is_some_and(|condition| condition.state() == HostConditionState::Ok);
        self.is_ok.send_if_modified(|was_ok| std::mem::replace(was_ok, is_ok) != is_ok);
        if condition != self.published {
            match condition.clone() {
                Some(condition) => self.context.reporter.set_conditions(vec![condition]),
                None => self.context.reporter.remove_condition(SERVICE_PATH),
            }
            self.published = condition;
        }
    }
}

fn testable(targets: impl IntoIterator<Item = Target>) -> impl Iterator<Item = (Key, Plan)> {
    targets.into_iter().filter_map(|target| Some((target.key, target.plan.ok()?)))
}

/// Creates and removes a file as `exists` changes. A failure costs only a write to the cluster at the next start.
async fn maintain_file(path: PathBuf, mut exists: watch::Receiver<bool>) {
    while exists.changed().await.is_ok() {
        let should_exist = *exists.borrow_and_update();
        let _ = if should_exist { tokio::fs::write(&path, "").await } else { tokio::fs::remove_file(&path).await };
    }
}
