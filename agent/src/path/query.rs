//! Tests paths on demand, for `fairlead check` and `fairlead why`.

use super::catalog::after;
use super::full_size;
use super::prober::{FRESH, NOT_PROGRAMMED, Prober};
use super::target::{Key, Plan, Scope, Target};
use super::verdict::{Fault, Finding, Verdict};
use fairlead_proto::model::{assignment, path::MAX_SERVICES};
use fairlead_proto::v1::{PathAnswer, PathKind, PathOutcome, PathQuery, PathResult};
use fairlead_proto::view::{NamespacedName, ServiceView};
use futures::FutureExt as _;
use futures::future::{LocalBoxFuture, Shared, join_all};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout, timeout_at};

/// Time limit of a query.
const TIME_LIMIT: Duration = Duration::from_millis(2_800);
/// How long a query waits for the kernel to catch up with the view.
const PROGRAMMING_WAIT: Duration = Duration::from_millis(400);
/// A result answers other queries for this long.
const REUSE_TIME: Duration = Duration::from_secs(1);
/// Maximum number of Services in a sample, and how many of them are reserved for ClusterIP Services.
const MAX_SAMPLE: usize = 64;
const RESERVED_FOR_INTERNAL: usize = 16;
const MAX_PEERS: usize = 4;
/// Maximum number of paths that are tested for one Service in one scope.
const MAX_PATHS_PER_SCOPE: usize = 32;
/// A query takes no further Service once it has this many paths.
const MAX_PATHS: usize = 384;
/// Maximum number of tests in flight, for all queries. A small burst with its controls holds 33 sockets.
const MAX_IN_FLIGHT: usize = 24;
/// Maximum number of endpoint addresses to which full-size packets are sent at once.
const MAX_FULL_SIZE_TESTS: usize = 64;

/// A test, which yields its finding and the time at which it ended.
type Test = Shared<LocalBoxFuture<'static, (Finding, Instant)>>;

/// What the queries share.
pub(super) struct Queries {
    prober: Rc<Prober>,
    is_enabled: bool,
    permits: Rc<Semaphore>,
    tests: RefCell<BTreeMap<Key, (Plan, Test)>>,
    full_size_tests: RefCell<BTreeMap<IpAddr, Test>>,
    /// The last external Service, and the last other one, that a sample had.
    cursors: RefCell<[Option<NamespacedName>; 2]>,
}

impl Queries {
    pub fn new(prober: Rc<Prober>, is_enabled: bool) -> Self {
        let permits = Rc::new(Semaphore::new(MAX_IN_FLIGHT));
        let (tests, full_size_tests, cursors) = Default::default();
        Self { prober, is_enabled, permits, tests, full_size_tests, cursors }
    }

    /// Answers a query. A sample begins with the Services that are `failing`. Also returns the paths that failed.
    pub async fn answer(&self, query: &PathQuery, failing: BTreeSet<NamespacedName>) -> (PathAnswer, Vec<Key>) {
        let deadline = Instant::now() + TIME_LIMIT;
        let (revision, mut progress) =
            (self.prober.shared.with_view(|view| view.revision), self.prober.progress.clone());
        let _ = timeout(PROGRAMMING_WAIT, progress.wait_for(|progress| progress.applied >= revision).map(drop)).await;
        self.prober.refresh();
        self.tests.borrow_mut().retain(|_, (_, test)| is_reusable(test));
        self.full_size_tests.borrow_mut().retain(|_, test| is_reusable(test));
        let (mut answer, targets) = self.select(query, failing);
        let findings = join_all(targets.iter().map(|target| self.test_sizes(target, deadline))).await;
        let (this_node, mut failed) = (&self.prober.facts.node_name, Vec::new());
        for (Target { key, .. }, (finding, gap)) in targets.into_iter().zip(findings) {
            answer.results.push(match &finding {
                Finding::Passed => key.result(this_node, PathOutcome::Passed, &gap),
                Finding::NotTested(reason) => key.result(this_node, PathOutcome::NotTested, reason),
                Finding::Failed(fault) => key.result(this_node, outcome(fault), &fault.message),
            });
            failed.extend(matches!(finding, Finding::Failed(_)).then_some(key));
        }
        (answer, failed)
    }

    /// Returns the paths to test, and an answer that covers the Services without any.
    fn select(&self, query: &PathQuery, failing: BTreeSet<NamespacedName>) -> (PathAnswer, Vec<Target>) {
        let is_sample = query.services.is_empty();
        let (names, total) = match is_sample {
            true => self.sample(failing),
            false => {
                let names: BTreeSet<_> = query.services.iter().map(|name| NamespacedName::parse(name)).collect();
                (names.iter().take(MAX_SERVICES).cloned().collect(), names.len())
            }
        };
        let (mut results, mut targets, mut taken) = (Vec::new(), Vec::new(), 0);
        for name in &names {
            if targets.len() >= MAX_PATHS {
                break;
            }
            let paths = self.paths_of(name, &query.peers);
            if paths.is_empty() && !is_sample {
                results.push(PathResult {
                    service: name.to_string(),
                    node: self.prober.facts.node_name.clone(),
                    message: "the node serves no address of this Service".to_owned(),
                    ..PathResult::default()
                });
            }
            targets.extend(paths);
            taken += 1;
            if is_sample {
                let is_internal = !self.prober.catalog.borrow().is_external(name);
                self.cursors.borrow_mut()[usize::from(is_internal)] = Some(name.clone());
            }
        }
        (PathAnswer { results, left_out: u32::try_from(total.saturating_sub(taken)).unwrap_or(u32::MAX) }, targets)
    }

    /// Returns the Services of a sample, and the number of all Services.
    fn sample(&self, failing: BTreeSet<NamespacedName>) -> (Vec<NamespacedName>, usize) {
        let (catalog, cursors) = (self.prober.catalog.borrow(), self.cursors.borrow());
        self.prober.shared.with_view(|view| {
            let internal = after(&view.services, cursors[1].as_ref()).filter(|name| !catalog.is_external(name));
            let mut external = catalog.external_after(cursors[0].as_ref());
            let first: Vec<_> = external.by_ref().take(MAX_SAMPLE - RESERVED_FOR_INTERNAL).collect();
            let others = first.into_iter().chain(internal).chain(external).filter(|name| !failing.contains(*name));
            let known = failing.iter().filter(|name| view.services.contains_key(*name));
            (known.chain(others).take(MAX_SAMPLE).cloned().collect(), view.services.len())
        })
    }

    fn paths_of(&self, name: &NamespacedName, peers: &[String]) -> Vec<Target> {
        let this_node = &self.prober.facts.node_name;
        let mut paths = self.limited(name, &Scope::Own);
        if !self.prober.catalog.borrow().is_external(name) {
            return paths;
        }
        let peers: BTreeSet<&String> = peers.iter().filter(|peer| *peer != this_node).take(MAX_PEERS).collect();
        paths.extend(peers.iter().flat_map(|peer| self.limited(name, &Scope::Peer((*peer).clone()))));
        let item = self.prober.shared.with_view(|view| view.services.get(name).map(ServiceView::item));
        for assigned in item.iter().flat_map(assignment::from_item).filter(|found| found.successors.contains(this_node))
        {
            for owner in assigned.nodes.iter().filter(|owner| *owner != this_node && !peers.contains(owner)) {
                let is_at_address = |Target { key, .. }: &Target| {
                    key.kind == PathKind::LoadBalancer && assigned.ip.parse() == Ok(key.address.ip())
                };
                paths.extend(self.limited(name, &Scope::Peer(owner.clone())).into_iter().filter(is_at_address));
            }
        }
        paths
    }

    /// Returns the paths in a scope. One beyond the limit stands for all the others.
    fn limited(&self, name: &NamespacedName, scope: &Scope) -> Vec<Target> {
        let mut paths = self.prober.targets(name, scope);
        paths.sort_by_key(|path| (path.plan.is_err(), path.key.address.port()));
        paths.truncate(MAX_PATHS_PER_SCOPE + 1);
        if let Some(last) = paths.get_mut(MAX_PATHS_PER_SCOPE) {
            last.plan = Err("the Service has more ports than one query tests");
        }
        paths
    }

    /// Tests a path, and then its endpoints with full-size packets. Also returns why those were not sent, if so.
    async fn test_sizes(&self, target: &Target, deadline: Instant) -> (Finding, String) {
        let finding = self.test(target, deadline).await;
        let (Finding::Passed, Scope::Own, Ok(plan)) = (&finding, &target.key.scope, &target.plan) else {
            return (finding, String::new());
        };
        let full_size = async |endpoint: &SocketAddr| match self.join_full_size(*endpoint) {
            Some(test) => timeout_at(deadline, test).await.map_or_else(|_| late(), |end| end.0),
            None => Finding::NotTested("the query has more endpoints than are tested".to_owned()),
        };
        let mut gap = String::new();
        for found in join_all(plan.controls.iter().map(full_size)).await {
            match found {
                Finding::Passed => {}
                Finding::NotTested(reason) => gap = format!("full-size packets were not tested: {reason}"),
                Finding::Failed(_) => return (found, String::new()),
            }
        }
        (finding, gap)
    }

    async fn test(&self, Target { key, plan }: &Target, deadline: Instant) -> Finding {
        let plan = match plan {
            _ if !self.is_enabled => Err("the agent runs with --path-probes off"),
            Ok(_) if !self.prober.is_programmed(&key.service) => Err(NOT_PROGRAMMED),
            plan => plan.as_ref().map_err(|reason| *reason),
        };
        let plan = match plan {
            Ok(plan) => plan,
            Err(reason) => return Finding::NotTested(reason.to_owned()),
        };
        timeout_at(deadline, self.join(key, plan, deadline)).await.map_or_else(|_| late(), |end| end.0)
    }

    /// Returns the running or recent full-size test of an endpoint's address, or starts one if the limit allows.
    fn join_full_size(&self, endpoint: SocketAddr) -> Option<Test> {
        let mut tests = self.full_size_tests.borrow_mut();
        if !tests.contains_key(&endpoint.ip()) && tests.len() < MAX_FULL_SIZE_TESTS {
            let wire = self.prober.wire.clone();
            let run = async move { full_size::test(&wire, endpoint).await };
            tests.insert(endpoint.ip(), start(run));
        }
        tests.get(&endpoint.ip()).cloned()
    }

    /// Returns the running or recent test of a path, or starts one.
    fn join(&self, key: &Key, plan: &Plan, deadline: Instant) -> Test {
        let mut tests = self.tests.borrow_mut();
        if let Some((_, test)) = tests.get(key).filter(|(tested, _)| tested == plan) {
            return test.clone();
        }
        let (prober, permits, path) = (self.prober.clone(), self.permits.clone(), (key.clone(), plan.clone()));
        let run = async move {
            let _permit = permits.acquire().await;
            let tested = prober.test(&path.0, &path.1, path.1.backends.burst_size(), FRESH).await;
            tested.finding.unwrap_or_else(|| Finding::NotTested("the Service changed during the test".to_owned()))
        };
        let test = start(async move { timeout_at(deadline, run).await.unwrap_or_else(|_| late()) });
        tests.insert(key.clone(), (plan.clone(), test.clone()));
        test
    }
}

/// Starts a test. It ends, and frees its sockets, even if no query waits for it.
fn start(run: impl Future<Output = Finding> + 'static) -> Test {
    let test = async move { (run.await, Instant::now()) }.boxed_local().shared();
    tokio::task::spawn_local(test.clone());
    test
}

fn is_reusable(test: &Test) -> bool {
    test.peek().is_none_or(|(finding, ended)| ended.elapsed() < REUSE_TIME && !matches!(finding, Finding::NotTested(_)))
}

fn late() -> Finding {
    Finding::NotTested("the test did not finish in time".to_owned())
}

/// A failure that has outlasted the grace period counts, so the controls only say whose it is.
fn outcome(fault: &Fault) -> PathOutcome {
    if fault.verdict != Verdict::PathFailed && fault.has_failing_endpoint {
        PathOutcome::EndpointsFailed
    } else {
        PathOutcome::PathFailed
    }
}
