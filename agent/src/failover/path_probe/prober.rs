//! Tests one path: plans it from the current view, sends the probes and confirms a failure.
//!
//! A *sample* is a few probes through the path, which is all that a working path costs. If it looks bad, a
//! *confirmation* sends a burst through the path. A burst of real probes has *controls*, which go straight to the
//! endpoints. `dry` confirms the failures of dry probes.

use super::answering::Answering;
use super::catalog::Catalog;
use super::channel::{Frames, Stack};
use super::endpoints::Endpoints;
use super::handshake;
use super::kind::ProbeKind;
use super::neighbor::{Answer, Neighbors};
use super::obstacle::Obstacle;
use super::target::{self, EthernetSegment, Key, Plan, Scope, Target, Vantage};
use super::verdict::{self, Failure, Fault, Finding, LARGE_BURST, SMALL_BURST, Tally};
use super::wire::Wire;
use crate::cluster::view::shared::{SharedView, Subscription};
use crate::cluster::view::subscription::Interest;
use crate::failover_timers::path::{FRESH, GRACE};
use crate::load_balancer::announce::interfaces::Interfaces;
use crate::load_balancer::announce::watched::WatchedAddress;
use crate::packet::Mac;
use crate::plan::NodeFacts;
use crate::services::reconcile::status::Progress;
use fairlead_proto::v1::PathKind;
use fairlead_proto::view::{NamespacedName, ViewChanges};
use futures::future::join_all;
use ipnet::IpNet;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, watch};

/// Maximum number of large bursts in flight. Each holds about a hundred sockets.
const MAX_LARGE_BURSTS: usize = 4;
/// The number of controls that the endpoints share in a large burst.
const LARGE_BURST_CONTROLS: usize = LARGE_BURST / 2;
/// The `kind` of controls in the metrics.
const CONTROL_LABEL: &str = "endpoint";

/// What all tests share. No `RefCell` stays borrowed across an `await`.
pub(super) struct Prober {
    /// The node's facts at startup.
    pub facts: NodeFacts,
    pub shared: Arc<SharedView>,
    services: Subscription,
    pub progress: watch::Receiver<Progress>,
    pub catalog: RefCell<Catalog>,
    /// The addresses that this node would take over.
    pub watched: RefCell<BTreeMap<IpAddr, WatchedAddress>>,
    /// The changes that the catalog has read, until the monitor takes them.
    pub changes: RefCell<ViewChanges>,
    /// Those of the watched addresses at which a probe has passed, through any holder.
    pub passed_addresses: RefCell<BTreeSet<IpAddr>>,
    pub answering: RefCell<Answering>,
    pub interfaces: watch::Receiver<Interfaces>,
    pub wire: Rc<Wire>,
    pub neighbors: Neighbors,
    pub endpoints: Endpoints,
    pub large_bursts: Semaphore,
}

/// The size of the burst that confirms a fault.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Depth {
    /// For a path that probably shares the fault of another.
    Small,
    /// A large burst follows the small one if packet loss could explain that.
    AsNeeded,
    /// For a path whose sample was a small burst already.
    Large,
}

/// The end of a test.
pub(super) struct Tested {
    /// `None` if the path no longer exists, or can no longer be probed.
    pub finding: Option<Finding>,
    /// When the last probes were sent.
    pub at: Instant,
}

/// The size of a confirmation.
#[derive(Clone, Copy)]
struct BurstSize {
    through_path: usize,
    per_endpoint: usize,
}

/// The results of a confirmation.
struct Comparison {
    path: Tally,
    /// The controls of each endpoint.
    controls: Vec<Tally>,
}

/// The result of a step of a test. An error is a finding that ends the test early.
pub(super) type Step<T> = Result<T, Finding>;

impl Prober {
    pub fn new(context: &super::Context) -> Self {
        let wire = Wire::new();
        Self {
            facts: context.facts.clone(),
            shared: context.shared.clone(),
            services: context.shared.follow(Interest::Services),
            progress: context.progress.clone(),
            catalog: RefCell::default(),
            watched: RefCell::default(),
            changes: RefCell::default(),
            passed_addresses: RefCell::default(),
            answering: RefCell::default(),
            interfaces: context.addresses.interfaces.clone(),
            neighbors: Neighbors::new(wire.clone()),
            endpoints: Endpoints::new(wire.clone(), context.facts.node_ips.clone()),
            wire,
            large_bursts: Semaphore::new(MAX_LARGE_BURSTS),
        }
    }

    /// Brings the catalog up to date with the view.
    pub fn refresh(&self) {
        let applied = self.progress.borrow().applied;
        self.services.take(|view, mut changes| {
            self.catalog.borrow_mut().update(view, &changes, applied);
            let mut pending = self.changes.borrow_mut();
            pending.all |= changes.all;
            pending.services.append(&mut changes.services);
        });
    }

    /// Returns whether the kernel has the Service as the catalog last read it.
    pub fn is_programmed(&self, name: &NamespacedName) -> bool {
        let applied = self.progress.borrow().applied;
        self.catalog.borrow().is_programmed(name, applied)
    }

    /// Returns the paths of a Service in `scope`. The cost grows with its endpoints.
    pub fn targets(&self, name: &NamespacedName, scope: &Scope) -> Vec<Target> {
        let this_node = self.facts.node_name.as_str();
        let probed_node = scope.node().unwrap_or(this_node);
        // These are copied, so that the view is not locked while the paths are planned.
        let copied = self.shared.with_view(|view| {
            let service = view.services.get(name)?.clone();
            let node = view.nodes.get(probed_node).cloned().unwrap_or_default();
            let own_zone = view.nodes.get(this_node).map(|own| own.zone.clone()).unwrap_or_default();
            Some((service, node, own_zone))
        });
        let Some((service, node, own_zone)) = copied else {
            return Vec::new();
        };

        let current_facts = self.shared.facts();
        let interfaces = self.interfaces.borrow();
        let watched = self.watched.borrow();
        let vantage = Vantage {
            facts: current_facts.as_ref().unwrap_or(&self.facts),
            zone: &own_zone,
            interfaces: &interfaces,
            watched: &watched,
        };
        target::list(name, &service, scope, &node, &vantage)
    }

    /// Sends `count` probes, and confirms what looks like a fault after the grace period. An answer to the question who
    /// has the address may be `max_age` old.
    pub async fn test(&self, key: &Key, plan: &Plan, count: usize, max_age: Duration, kind: ProbeKind) -> Tested {
        let at = Instant::now();
        let mut sample = self.sample(key, plan, count, max_age, kind).await;
        // A repeated SYN may have succeeded only because it went to another endpoint. A few probes cannot tell that
        // from chance.
        let has_only_retries = sample.as_ref().is_ok_and(|tally| tally.failed == 0 && tally.retried > 0);
        let is_harmless = kind == ProbeKind::Dry && !self.is_paused(key);
        if has_only_retries && is_harmless && count < SMALL_BURST && plan.backends.are_chosen_anew() {
            sample = self.sample(key, plan, SMALL_BURST, max_age, kind).await;
        }

        let depth = match sample {
            Ok(tally) if !tally.is_suspicious(plan.backends) => return Tested { finding: Some(Finding::Passed), at },
            Err(finding @ Finding::NotTested(_)) => return Tested { finding: Some(finding), at },
            Ok(tally) if kind == ProbeKind::Dry && tally.accepted == 0 => {
                return self.confirm_blockage(key, plan, at).await;
            }
            // Packet loss could explain this burst, and so it could another small one.
            Ok(tally) if tally.accepted > 1 && !tally.has_certain_failures() => Depth::Large,
            Ok(_) | Err(_) => Depth::AsNeeded,
        };
        tokio::time::sleep_until((at + GRACE).into()).await;
        self.confirm(key, depth, kind).await
    }

    /// Tests a failing path again. If a single probe fails, the fault `standing` is taken to persist.
    pub async fn retest(&self, key: &Key, standing: Option<Fault>, kind: ProbeKind) -> Tested {
        let at = Instant::now();
        if let Some(fault) = standing
            && self.single_probe_fails(key, kind).await
        {
            return Tested { finding: Some(Finding::Failed(fault)), at };
        }
        let tested = self.confirm(key, Depth::AsNeeded, kind).await;
        if tested.finding != Some(Finding::Passed) {
            return tested;
        }
        // One burst may miss a fault that only some connections meet.
        self.confirm(key, Depth::AsNeeded, kind).await
    }

    async fn single_probe_fails(&self, key: &Key, kind: ProbeKind) -> bool {
        let Some(plan) = self.current_plan(key) else {
            return false;
        };
        match self.sample(key, &plan, 1, FRESH, kind).await {
            Ok(tally) => tally.accepted == 0,
            Err(finding) => matches!(finding, Finding::Failed(_)),
        }
    }

    /// Sends a burst through the path, and finds out whose fault it is if that fails.
    pub async fn confirm(&self, key: &Key, depth: Depth, kind: ProbeKind) -> Tested {
        let mut at = Instant::now();
        let Some(plan) = self.current_plan(key) else {
            return Tested { finding: None, at };
        };
        let judged = if !self.is_programmed(&key.service) {
            Err(Finding::NotTested(Obstacle::NotProgrammed.to_string()))
        } else if kind == ProbeKind::Dry {
            self.judge_dry(key, &plan, depth, &mut at).await
        } else {
            let measured = self.measure(key, &plan, depth, kind, &mut at).await;
            measured.map(|Comparison { path, controls }| verdict::judge(path, &controls, plan.backends))
        };
        let (Ok(finding) | Err(finding)) = judged;
        // A Service that was deleted or moved meanwhile has not failed.
        if matches!(finding, Finding::Failed(_)) && self.current_plan(key).is_none() {
            return Tested { finding: None, at };
        }
        Tested { finding: Some(finding), at }
    }

    /// Sends the real bursts of a confirmation, and returns the last one. A large burst sets `sent_at` when it begins.
    async fn measure(
        &self,
        key: &Key,
        plan: &Plan,
        depth: Depth,
        kind: ProbeKind,
        sent_at: &mut Instant,
    ) -> Step<Comparison> {
        let next_hop = self.next_hop(key, plan, FRESH).await?;

        if depth != Depth::Large {
            let size = BurstSize { through_path: plan.backends.burst_size(), per_endpoint: 1 };
            let small = self.compare(key, plan, next_hop, size, kind).await?;
            let is_conclusive = small.path.has_certain_failures() || !small.path.is_suspicious(plan.backends);
            if is_conclusive || depth == Depth::Small {
                return Ok(small);
            }
        }

        // The semaphore is never closed, so this is always a permit.
        let _permit = self.large_bursts.acquire().await;
        *sent_at = Instant::now();
        // A single endpoint gets no more controls than one of two.
        let per_endpoint = LARGE_BURST_CONTROLS / plan.controls.len().max(2);
        self.compare(key, plan, next_hop, BurstSize { through_path: LARGE_BURST, per_endpoint }, kind).await
    }

    /// Probes the path and its endpoints at the same time.
    async fn compare(
        &self,
        key: &Key,
        plan: &Plan,
        next_hop: Option<Mac>,
        size: BurstSize,
        kind: ProbeKind,
    ) -> Step<Comparison> {
        // Source ranges apply to the Service's addresses, and not to the endpoints' own.
        let direct = plan.controls.iter().map(|endpoint| self.through_stack(*endpoint, &[], size.per_endpoint, kind));
        let through_path = self.through_path(key, plan, next_hop, size.through_path, kind);
        // The controls leave first, so that a backend that starts in between is not taken for a broken path.
        let (direct_results, path_result) = futures::join!(join_all(direct), through_path);

        let mut controls = Vec::new();
        for result in direct_results {
            controls.push(result.map_err(not_sent)?);
        }
        for tally in &controls {
            count_probes(CONTROL_LABEL, *tally);
        }
        Ok(Comparison { path: path_result?, controls })
    }

    /// Plans a path from the latest view. Returns `None` if it is gone, or cannot be probed.
    fn current_plan(&self, key: &Key) -> Option<Plan> {
        self.refresh();
        let targets = self.targets(&key.service, &key.scope);
        let target = targets.into_iter().find(|target| target.key == *key)?;
        Some(target.into_planned()?.plan)
    }

    /// Sends probes without controls, so a failure does not say whose fault it is.
    pub async fn sample(
        &self,
        key: &Key,
        plan: &Plan,
        count: usize,
        max_age: Duration,
        kind: ProbeKind,
    ) -> Step<Tally> {
        let next_hop = self.next_hop(key, plan, max_age).await?;
        self.through_path(key, plan, next_hop, count, kind).await
    }

    /// Returns whether the path is a LoadBalancer address whose holder says that its clients keep failing.
    pub async fn has_failing_clients(&self, key: &Key, plan: &Plan) -> bool {
        let Some(segment) = &plan.segment else { return false };
        let Some(owner) = key.scope.node() else { return false };
        let answer = self.neighbors.resolve(segment, owner, FRESH).await;
        matches!(answer, Answer::One(holder) if holder.has_failing_clients)
    }

    /// Returns the host to which frames are sent, if the path needs one.
    async fn next_hop(&self, key: &Key, plan: &Plan, max_age: Duration) -> Step<Option<Mac>> {
        let Some(segment) = &plan.segment else {
            return Ok(None);
        };
        let Some(owner) = key.scope.node() else {
            return Ok(None);
        };
        // What the announcer knows saves a broadcast. A takeover is about that very holder, even if others answer.
        let needs_fresh_answer = max_age <= FRESH && !key.scope.is_takeover();
        if segment.holder.is_some() && !needs_fresh_answer {
            return Ok(segment.holder);
        }
        match self.neighbors.resolve(segment, owner, max_age).await {
            Answer::One(holder) => Ok(Some(holder.mac)),
            Answer::Nobody => Err(Finding::Failed(Fault::unanswered())),
            Answer::Several(first, second) => Err(Finding::Failed(Fault::contested(first, second))),
            Answer::Unknown(reason) => Err(Finding::NotTested(reason)),
        }
    }

    pub async fn through_path(
        &self,
        key: &Key,
        plan: &Plan,
        next_hop: Option<Mac>,
        count: usize,
        kind: ProbeKind,
    ) -> Step<Tally> {
        let sent = if let Some(segment) = &plan.segment
            && let Some(next_hop) = next_hop
        {
            self.as_frames(segment, next_hop, key.address, &plan.source_ranges, count, kind).await
        } else {
            self.through_stack(key.address, &plan.source_ranges, count, kind).await
        };
        let mut tally = sent.map_err(not_sent)?;
        if kind == ProbeKind::Dry {
            tally = self.answering.borrow_mut().record(&self.answerer(key), tally, Instant::now());
        }
        count_probes(kind_label(key.kind), tally);
        Ok(tally)
    }

    async fn through_stack(
        &self,
        destination: SocketAddr,
        source_ranges: &[IpNet],
        count: usize,
        kind: ProbeKind,
    ) -> io::Result<Tally> {
        let sequence = self.wire.next_sequence(kind);
        let Some(stack) = Stack::open(destination.ip(), sequence)? else {
            // A client's connection would be rejected by the routes too.
            return Ok(Tally::failed(count, Failure::Rejected));
        };
        let source = stack.source;
        check_admitted(source, source_ranges)?;
        handshake::probe(stack, source, destination, sequence, count).await
    }

    async fn as_frames(
        &self,
        segment: &EthernetSegment,
        next_hop: Mac,
        destination: SocketAddr,
        source_ranges: &[IpNet],
        count: usize,
        kind: ProbeKind,
    ) -> io::Result<Tally> {
        check_admitted(segment.source, source_ranges)?;
        let sequence = self.wire.next_sequence(kind);
        let frames = Frames::open(&self.wire, segment, next_hop, sequence)?;
        handshake::probe(frames, segment.source, destination, sequence, count).await
    }
}

/// Fails if the Service is meant to drop probes from `source`, so that their failure would prove nothing.
fn check_admitted(source: IpAddr, ranges: &[IpNet]) -> io::Result<()> {
    if ranges.is_empty() || ranges.iter().any(|range| range.contains(&source)) {
        return Ok(());
    }
    Err(io::Error::other(format!("loadBalancerSourceRanges excludes {source}")))
}

fn not_sent(error: io::Error) -> Finding {
    let reason = match error.kind() {
        io::ErrorKind::PermissionDenied => "the agent needs CAP_NET_RAW to send probes".to_owned(),
        // The operating system never gives this kind, so the error is ours and explains itself.
        io::ErrorKind::Other => error.to_string(),
        _ => format!("failed to send probes: {error}"),
    };
    Finding::NotTested(reason)
}

fn kind_label(kind: PathKind) -> &'static str {
    match kind {
        PathKind::NodePort => "node_port",
        PathKind::LoadBalancer => "load_balancer",
        PathKind::ClusterIp | PathKind::Unspecified => "cluster_ip",
    }
}

fn count_probes(kind: &'static str, tally: Tally) {
    for (outcome, count) in [("accepted", tally.accepted), ("failed", tally.failed)] {
        let counter = metrics::counter!("fairlead_agent_path_probes_total", "kind" => kind, "outcome" => outcome);
        counter.increment(count as u64);
    }
}

/// Makes the metrics exist, even if no probe is ever sent.
pub(crate) fn register_metrics() {
    for kind in [PathKind::ClusterIp, PathKind::NodePort, PathKind::LoadBalancer] {
        count_probes(kind_label(kind), Tally::default());
    }
    count_probes(CONTROL_LABEL, Tally::default());
    metrics::gauge!("fairlead_agent_failing_paths").set(0);
}
