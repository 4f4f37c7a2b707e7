//! Tests paths on demand, for `fairlead check` and `fairlead why`.
//!
//! Queries share their running and recent tests, so that many callers cost no more probes than one.
//!
//! A path first gets a *light* test: dry probes, one SYN straight to each endpoint, and one real probe through each
//! node from one of its observers. What reaches an endpoint and passes is not repeated for 30 s. Only a sign of failure
//! leads to the *thorough* test, a burst of probes that are treated like clients. That test may outlast the
//! query, which then reports the path as unconfirmed.

use super::endpoints::{BUDGET_PERIOD, Size};
use super::full_size;
use super::kind::ProbeKind;
use super::obstacle::Obstacle;
use super::prober::Prober;
use super::selection::Selector;
use super::shared_test::{Screening, Test};
use super::target::{Key, Plan, Scope, Target};
use super::verdict::{Fault, Finding, Verdict};
use crate::failover_timers::path::FRESH;
use fairlead_proto::v1::{PathAnswer, PathOutcome, PathQuery, PathResult, UntestedReason};
use fairlead_proto::view::NamespacedName;
use futures::future::join_all;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout, timeout_at};

/// Time limit of a query. It leaves a margin to the 3 s within which the answer is promised.
const TIME_LIMIT: Duration = Duration::from_millis(2_800);
/// How long a query waits for the kernel to catch up with the view. The rest of its time is enough to confirm a fault.
const PROGRAMMING_WAIT: Duration = Duration::from_millis(400);
/// Maximum number of tests in flight, for all queries. A small burst with its controls holds 33 sockets.
const MAX_IN_FLIGHT: usize = 24;
/// Maximum number of endpoint addresses to which full-size packets are sent at once.
const MAX_FULL_SIZE_TESTS: usize = 64;

/// What the queries share. It must be used inside a `LocalSet`.
pub(super) struct Queries {
    prober: Rc<Prober>,
    /// If `false`, every path is reported as not tested.
    is_enabled: bool,
    selector: RefCell<Selector>,
    /// Limits the tests of paths to [`MAX_IN_FLIGHT`].
    permits: Arc<Semaphore>,
    path_tests: RefCell<BTreeMap<Key, PathTest>>,
    /// The recent real probes of light tests that have passed.
    passes: Rc<RefCell<BTreeMap<Key, Pass>>>,
    /// By the endpoint's address. The MTU is the same for all of its ports.
    full_size_tests: RefCell<BTreeMap<IpAddr, Test>>,
}

/// The end of a query.
pub(super) struct Answered {
    pub answer: PathAnswer,
    pub suspects: Suspects,
}

/// The paths of a query that have failed, or may yet fail.
#[derive(Default)]
pub(super) struct Suspects {
    pub failed: Vec<Key>,
    /// The paths whose thorough test is still running.
    pub unconfirmed: Vec<(Key, Test)>,
}

struct PathTest {
    /// What was tested. The test says nothing about another plan of the same path.
    plan: Plan,
    test: Test,
}

struct Pass {
    plan: Plan,
    at: Instant,
}

/// What a query has found out about a path.
enum Examined {
    Obstructed(Obstacle),
    /// There is a sign of failure, and the thorough test is still running.
    Unconfirmed(Test),
    Ended {
        finding: Finding,
        /// Why full-size packets were not tested through a path that passed. Empty otherwise.
        gap: String,
    },
}

impl Queries {
    pub fn new(prober: Rc<Prober>, is_enabled: bool) -> Self {
        Self {
            prober,
            is_enabled,
            selector: RefCell::default(),
            permits: Arc::new(Semaphore::new(MAX_IN_FLIGHT)),
            path_tests: RefCell::default(),
            passes: Rc::default(),
            full_size_tests: RefCell::default(),
        }
    }

    /// Answers a query within [`TIME_LIMIT`]. The Services that are `failing` come first, and get no light test.
    /// Those whose replies are `unforwarded` on this node pass only with a remark.
    pub async fn answer(
        &self,
        query: &PathQuery,
        failing: &BTreeSet<NamespacedName>,
        unforwarded: &BTreeSet<NamespacedName>,
    ) -> Answered {
        let deadline = Instant::now() + TIME_LIMIT;
        self.wait_for_programming().await;
        self.prober.refresh();
        self.path_tests.borrow_mut().retain(|_, path| path.test.is_reusable());
        self.passes.borrow_mut().retain(|_, pass| pass.at.elapsed() < BUDGET_PERIOD);
        self.full_size_tests.borrow_mut().retain(|_, test| test.is_reusable() || test.is_within_budget_period());

        let selection = self.selector.borrow_mut().select(&self.prober, query, failing);
        let examine = |target| self.examine(target, failing, deadline);
        let examinations = join_all(selection.targets.iter().map(examine)).await;

        let this_node = &self.prober.facts.node_name;
        let mut results: Vec<PathResult> = selection.unserved.iter().map(|name| unserved(name, this_node)).collect();
        let mut suspects = Suspects::default();
        for (Target { key, .. }, examination) in selection.targets.into_iter().zip(examinations) {
            let (finding, gap) = match examination {
                Examined::Ended { finding, gap } => (finding, gap),
                Examined::Obstructed(obstacle) => {
                    results.push(key.obstructed(this_node, obstacle));
                    continue;
                }
                Examined::Unconfirmed(test) => {
                    results.push(unconfirmed(&key, this_node));
                    suspects.unconfirmed.push((key, test));
                    continue;
                }
            };
            // This node's own probes are not forwarded. The drops alone are no failure, because a client may be banned.
            let drops_replies = key.scope == Scope::Own && unforwarded.contains(&key.service);
            match finding {
                Finding::Passed if drops_replies => {
                    let remark = "the node has just dropped replies to a client on another host";
                    results.push(key.result(this_node, PathOutcome::Passed, remark));
                }
                Finding::Passed => results.push(key.result(this_node, PathOutcome::Passed, &gap)),
                Finding::NotTested(reason) => results.push(key.result(this_node, PathOutcome::NotTested, &reason)),
                Finding::Failed(fault) => {
                    results.push(key.result(this_node, outcome(&fault), &fault.message));
                    suspects.failed.push(key);
                }
            }
        }
        let left_out = u32::try_from(selection.left_out).unwrap_or(u32::MAX);
        Answered { answer: PathAnswer { results, left_out }, suspects }
    }

    /// Gives the kernel a moment to get the view's revision, because a query often follows a change.
    async fn wait_for_programming(&self) {
        let revision = self.prober.shared.with_view(|view| view.revision);
        let mut progress = self.prober.progress.clone();
        let programmed = progress.wait_for(|progress| progress.applied >= revision);
        // If the wait fails, the results name each Service that is not programmed.
        let _ = timeout(PROGRAMMING_WAIT, programmed).await;
    }

    /// Tests a path, and then its endpoints with full-size packets.
    async fn examine(&self, target: &Target, failing: &BTreeSet<NamespacedName>, deadline: Instant) -> Examined {
        let key = &target.key;
        if !self.is_enabled {
            return Examined::Obstructed(Obstacle::ProbesOff);
        }
        let plan = match &target.plan {
            Ok(plan) => plan,
            Err(obstacle) => return Examined::Obstructed(*obstacle),
        };
        if !self.prober.is_programmed(&key.service) {
            return Examined::Obstructed(Obstacle::NotProgrammed);
        }

        let test = self.path_test(key, plan, failing.contains(&key.service), deadline);
        let finding = test.finding_by(deadline).await;
        if test.is_confirming() {
            return Examined::Unconfirmed(test);
        }
        // Full-size packets go straight from this node to the endpoints, which is the way only of its own paths.
        if finding != Finding::Passed || key.scope != Scope::Own {
            return Examined::Ended { finding, gap: String::new() };
        }
        self.examine_sizes(&plan.controls, deadline).await
    }

    /// Fails if full-size packets to one of `endpoints` are lost.
    async fn examine_sizes(&self, endpoints: &[SocketAddr], deadline: Instant) -> Examined {
        let test_endpoint = async |endpoint: &SocketAddr| {
            let accepted = timeout_at(deadline, self.prober.endpoints.accepted_size(*endpoint, Size::Full)).await;
            if accepted == Ok(Some(Size::Full)) {
                return Finding::Passed;
            }
            match self.full_size_test(*endpoint) {
                Some(test) => test.finding_by(deadline).await,
                None => Finding::NotTested("the query has more endpoints than are tested".to_owned()),
            }
        };
        let mut gap = String::new();
        for finding in join_all(endpoints.iter().map(test_endpoint)).await {
            match finding {
                Finding::Passed => {}
                Finding::NotTested(reason) => gap = format!("full-size packets were not tested: {reason}"),
                Finding::Failed(_) => return Examined::Ended { finding, gap: String::new() },
            }
        }
        Examined::Ended { finding: Finding::Passed, gap }
    }

    /// Returns the running or recent test of a path, or starts one whose light test ends by `deadline`.
    fn path_test(&self, key: &Key, plan: &Plan, is_suspect: bool, deadline: Instant) -> Test {
        let mut tests = self.path_tests.borrow_mut();
        if let Some(known) = tests.get(key)
            && known.plan == *plan
        {
            return known.test.clone();
        }
        let tester =
            Tester { prober: self.prober.clone(), passes: self.passes.clone(), key: key.clone(), plan: plan.clone() };
        let test = Test::start_screened(tester.screen(self.permits.clone(), is_suspect), deadline);
        tests.insert(key.clone(), PathTest { plan: plan.clone(), test: test.clone() });
        test
    }

    /// Returns the running or recent full-size test of an endpoint's address, or starts one if the limit allows.
    fn full_size_test(&self, endpoint: SocketAddr) -> Option<Test> {
        let mut tests = self.full_size_tests.borrow_mut();
        if let Some(known) = tests.get(&endpoint.ip()) {
            return Some(known.clone());
        }
        if tests.len() >= MAX_FULL_SIZE_TESTS {
            return None;
        }
        let wire = self.prober.wire.clone();
        let test = Test::start(async move { full_size::test(&wire, endpoint).await });
        tests.insert(endpoint.ip(), test.clone());
        Some(test)
    }
}

/// What the test of one path needs. It owns all of that, because the test may outlive its query.
struct Tester {
    prober: Rc<Prober>,
    passes: Rc<RefCell<BTreeMap<Key, Pass>>>,
    key: Key,
    plan: Plan,
}

impl Tester {
    /// Waits for one of the `permits`, and runs the light test. A path that does not pass gets the thorough one.
    async fn screen(self, permits: Arc<Semaphore>, is_suspect: bool) -> Screening<impl Future<Output = Finding>> {
        // The semaphore is never closed, so this is always a permit.
        let permit = permits.acquire_owned().await;
        // Endpoints that see their clients' addresses may turn some of them away on purpose.
        let is_suspect = is_suspect || (!self.plan.keeps_source && !self.clients_pass().await);
        // A light test that fails takes so long that a busy node could not finish the thorough one in time.
        if !is_suspect {
            let (dry, real, endpoints) = futures::join!(self.passes_dry(), self.passes_real(), self.endpoints_accept());
            if dry && real && endpoints {
                return Screening::Passed;
            }
        }
        Screening::Suspect(async move {
            let _permit = permit;
            self.test_thoroughly().await
        })
    }

    async fn test_thoroughly(&self) -> Finding {
        let count = self.plan.backends.burst_size();
        let thorough = self.prober.test(&self.key, &self.plan, count, FRESH, ProbeKind::LikeClient);
        let (tested, may_serve_clients) = futures::join!(thorough, self.may_admit_only_clients());
        match tested.finding {
            Some(Finding::Failed(fault)) if may_serve_clients && fault.verdict == Verdict::EndpointsUnreachable => {
                Finding::NotTested("the endpoints do not answer other nodes, and may admit only clients".to_owned())
            }
            Some(finding) => finding,
            None => Finding::NotTested("the Service changed during the test".to_owned()),
        }
    }

    /// Returns whether endpoints that do not answer this node may still serve their clients. That the Service is suspect
    /// says nothing about it, because an earlier query's probes have met the same allow-list.
    async fn may_admit_only_clients(&self) -> bool {
        self.plan.keeps_source && self.passes_dry().await && self.clients_pass().await
    }

    async fn passes_dry(&self) -> bool {
        let Self { prober, key, plan, .. } = self;
        if prober.is_paused(key) {
            return true;
        }
        // Otherwise the whole burst may reach the endpoints.
        let is_known_to_answer = prober.answering.borrow().is_known_to_answer(&prober.answerer(key));
        let count = if is_known_to_answer { plan.backends.burst_size() } else { 1 };
        let sample = prober.sample(key, plan, count, FRESH, ProbeKind::Dry).await;
        sample.is_ok_and(|tally| !tally.is_suspicious(plan.backends))
    }

    async fn passes_real(&self) -> bool {
        let Self { prober, passes, key, plan } = self;
        // Without dry probes, nothing else tests this path.
        let is_needed = plan.gets_real_probe || prober.is_paused(key);
        let has_just_passed = passes.borrow().get(key).is_some_and(|pass| pass.plan == *plan);
        if !is_needed || has_just_passed {
            return true;
        }
        let sample = prober.sample(key, plan, 1, FRESH, ProbeKind::Real).await;
        let has_passed = sample.is_ok_and(|tally| tally.accepted > 0);
        if has_passed {
            passes.borrow_mut().insert(key.clone(), Pass { plan: plan.clone(), at: Instant::now() });
        }
        has_passed
    }

    /// The one real probe may get the node's own endpoint, and then misses a fault in forwarding. Clients do not.
    async fn clients_pass(&self) -> bool {
        !self.prober.has_failing_clients(&self.key, &self.plan).await
    }

    async fn endpoints_accept(&self) -> bool {
        let ask = |endpoint: &SocketAddr| self.prober.endpoints.accepted_size(*endpoint, Size::Full);
        join_all(self.plan.controls.iter().map(ask)).await.iter().all(Option::is_some)
    }
}

/// Returns the result for a path whose thorough test is still running.
fn unconfirmed(key: &Key, this_node: &str) -> PathResult {
    let mut result = key.result(this_node, PathOutcome::NotTested, "the test did not finish in time");
    result.set_untested_reason(UntestedReason::Unconfirmed);
    result
}

/// Returns the result for a Service that has no path.
fn unserved(name: &NamespacedName, this_node: &str) -> PathResult {
    PathResult {
        service: name.to_string(),
        node: this_node.to_owned(),
        message: "the node serves no address of this Service".to_owned(),
        untested_reason: UntestedReason::Other.into(),
        ..PathResult::default()
    }
}

/// A failure that has outlasted the grace period counts, so the controls only say whose it is.
fn outcome(fault: &Fault) -> PathOutcome {
    if fault.verdict != Verdict::PathFailed && fault.has_failing_endpoint {
        PathOutcome::EndpointsFailed
    } else {
        PathOutcome::PathFailed
    }
}
