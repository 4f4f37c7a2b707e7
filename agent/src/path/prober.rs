//! Tests one path: plans it from the current view, sends the probes and confirms a failure.

use super::catalog::Catalog;
use super::handshake::{self, Frames, Stack};
use super::neighbor::{Answer, Neighbors};
use super::target::{self, Key, Plan, Scope, Segment, Target, Vantage};
use super::verdict::{self, Failure, Fault, Finding, LARGE_BURST, SMALL_BURST, Tally};
use super::wire::Wire;
use crate::announce::interfaces::Interfaces;
use crate::announce::watched::WatchedAddress;
use crate::packet::Mac;
use crate::plan::NodeFacts;
use crate::reconcile::status::Progress;
use crate::view::shared::{SharedView, Subscription};
use crate::view::subscription::Interest;
use fairlead_proto::v1::PathKind;
use fairlead_proto::view::{NamespacedName, ViewChanges};
use futures::future::join_all;
use ipnet::IpNet;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, watch};

/// A failure is confirmed this long after the first probe was sent. Ejection and other nodes' rules need that long.
const GRACE: Duration = Duration::from_secs(1);
/// A confirmation asks again who answers for an address, unless that has just been done.
pub(super) const FRESH: Duration = Duration::from_millis(500);
pub(super) const NOT_PROGRAMMED: &str = "the node has not programmed the Service's latest change";
/// Maximum number of large bursts in flight. Each holds about a hundred sockets.
const MAX_LARGE_BURSTS: usize = 4;

/// What all tests share.
pub(super) struct Prober {
    /// The node's facts at startup.
    pub facts: NodeFacts,
    pub shared: Arc<SharedView>,
    services: Subscription,
    pub progress: watch::Receiver<Progress>,
    pub catalog: RefCell<Catalog>,
    pub watched: RefCell<BTreeMap<IpAddr, WatchedAddress>>,
    /// The changes that the catalog has read, until the monitor takes them.
    pub changes: RefCell<ViewChanges>,
    interfaces: watch::Receiver<Interfaces>,
    pub wire: Rc<Wire>,
    neighbors: Neighbors,
    large_bursts: Semaphore,
}

/// The size of the burst that confirms a fault.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Depth {
    /// For a path that probably shares the fault of another.
    Small,
    /// A large burst follows the small one if packet loss could explain that.
    AsNeeded,
    Large,
}

/// The end of a test.
pub(super) struct Tested {
    /// `None` if the path no longer exists, or can no longer be probed.
    pub finding: Option<Finding>,
    /// When the last probes were sent.
    pub at: Instant,
}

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
            interfaces: context.addresses.interfaces.clone(),
            neighbors: Neighbors::new(wire.clone()),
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

    pub fn is_programmed(&self, name: &NamespacedName) -> bool {
        self.catalog.borrow().is_programmed(name, self.progress.borrow().applied)
    }

    /// Returns the paths of a Service in `scope`. The cost grows with its endpoints.
    pub fn targets(&self, name: &NamespacedName, scope: &Scope) -> Vec<Target> {
        let found = self.shared.with_view(|view| {
            let node = |name: &str| view.nodes.get(name).cloned().unwrap_or_default();
            let this_node = &self.facts.node_name;
            Some((view.services.get(name)?.clone(), node(scope.node().unwrap_or(this_node)), node(this_node).zone))
        });
        let Some((service, node, zone)) = found else { return Vec::new() };
        let (facts, interfaces, watched) = (self.shared.facts(), self.interfaces.borrow(), self.watched.borrow());
        let facts = facts.as_ref().unwrap_or(&self.facts);
        let vantage = Vantage { facts, zone: &zone, interfaces: &interfaces, watched: &watched };
        target::list((name, &service), (scope, &node), &vantage)
    }

    /// Sends `count` probes, and confirms what looks like a fault after the grace period. An answer to the question who
    /// has the address may be `max_age` old.
    pub async fn test(&self, key: &Key, plan: &Plan, count: usize, max_age: Duration) -> Tested {
        let (at, backends) = (Instant::now(), plan.backends);
        let mut sample = self.sample(key, plan, count, max_age).await;
        if let Ok(Tally { failed: 0, retried: 1.., .. }) = sample
            && count < SMALL_BURST
            && backends.are_chosen_anew()
        {
            sample = self.sample(key, plan, SMALL_BURST, max_age).await;
        }
        let depth = match sample {
            Ok(tally) if !tally.is_suspicious(backends) => return Tested { finding: Some(Finding::Passed), at },
            Err(Finding::NotTested(_)) => return Tested { finding: sample.err(), at },
            Ok(tally) if tally.accepted > 1 && !tally.has_certain_failures() => Depth::Large,
            _ => Depth::AsNeeded,
        };
        tokio::time::sleep_until((at + GRACE).into()).await;
        self.confirm(key, depth).await
    }

    /// Tests a failing path again. If a single probe fails, the fault `standing` is taken to persist.
    pub async fn retest(&self, key: &Key, standing: Option<Fault>) -> Tested {
        let at = Instant::now();
        if let Some((fault, plan)) = standing.and_then(|fault| Some((fault, self.plan(key)?)))
            && let Ok(Tally { accepted: 0, .. }) | Err(Finding::Failed(_)) = self.sample(key, &plan, 1, FRESH).await
        {
            return Tested { finding: Some(Finding::Failed(fault)), at };
        }
        let tested = self.confirm(key, Depth::AsNeeded).await;
        // One burst may miss a fault that only some connections meet.
        if tested.finding == Some(Finding::Passed) { self.confirm(key, Depth::AsNeeded).await } else { tested }
    }

    /// Sends a burst through the path, together with controls straight to the endpoints.
    pub async fn confirm(&self, key: &Key, depth: Depth) -> Tested {
        let mut at = Instant::now();
        let Some(plan) = self.plan(key) else { return Tested { finding: None, at } };
        let judged = async {
            if !self.is_programmed(&key.service) {
                return Err(Finding::NotTested(NOT_PROGRAMMED.to_owned()));
            }
            let next_hop = self.next_hop(key, &plan, FRESH).await?;
            if depth != Depth::Large {
                let (path, controls) =
                    self.with_controls(key, &plan, next_hop, (plan.backends.burst_size(), 1)).await?;
                if depth == Depth::Small || path.has_certain_failures() || !path.is_suspicious(plan.backends) {
                    return Ok(verdict::judge(path, &controls, plan.backends));
                }
            }
            let _permit = self.large_bursts.acquire().await;
            at = Instant::now();
            let sizes = (LARGE_BURST, LARGE_BURST / 2 / plan.controls.len().max(2));
            let (path, controls) = self.with_controls(key, &plan, next_hop, sizes).await?;
            Ok(verdict::judge(path, &controls, plan.backends))
        };
        let finding = judged.await.unwrap_or_else(|finding| finding);
        // A Service that was deleted or moved meanwhile has not failed.
        let is_current = !matches!(finding, Finding::Failed(_)) || self.plan(key).is_some();
        Tested { finding: is_current.then_some(finding), at }
    }

    /// Returns the results through the path, and those of each control.
    async fn with_controls(
        &self,
        key: &Key,
        plan: &Plan,
        next_hop: Option<Mac>,
        (through_path, per_control): (usize, usize),
    ) -> Result<(Tally, Vec<Tally>), Finding> {
        // The controls leave first, so that a backend that starts in between is not taken for a broken path.
        let controls = join_all(plan.controls.iter().map(|endpoint| self.through_stack(*endpoint, &[], per_control)));
        let (controls, path) = futures::join!(controls, self.through_path(key, plan, next_hop, through_path));
        let controls = controls.into_iter().collect::<io::Result<Vec<Tally>>>().map_err(not_sent)?;
        controls.iter().for_each(|tally| count_probes("endpoint", *tally));
        Ok((path?, controls))
    }

    fn plan(&self, key: &Key) -> Option<Plan> {
        self.refresh();
        self.targets(&key.service, &key.scope).into_iter().find(|target| target.key == *key)?.plan.ok()
    }

    /// Sends probes without controls, so a failure does not say whose fault it is.
    async fn sample(&self, key: &Key, plan: &Plan, count: usize, max_age: Duration) -> Result<Tally, Finding> {
        self.through_path(key, plan, self.next_hop(key, plan, max_age).await?, count).await
    }

    /// Returns the host to which frames are sent, if the path needs one.
    async fn next_hop(&self, key: &Key, plan: &Plan, max_age: Duration) -> Result<Option<Mac>, Finding> {
        let (Some(segment), Some(owner)) = (&plan.segment, key.scope.node()) else { return Ok(None) };
        if segment.holder.is_some() && (matches!(key.scope, Scope::Takeover(_)) || max_age > FRESH) {
            return Ok(segment.holder);
        }
        match self.neighbors.resolve(segment, owner, max_age).await {
            Answer::One(mac) => Ok(Some(mac)),
            Answer::Nobody => Err(Finding::Failed(Fault::unanswered())),
            Answer::Several(first, second) => Err(Finding::Failed(Fault::contested(first, second))),
            Answer::Unknown(reason) => Err(Finding::NotTested(reason)),
        }
    }

    async fn through_path(
        &self,
        key: &Key,
        plan: &Plan,
        next_hop: Option<Mac>,
        count: usize,
    ) -> Result<Tally, Finding> {
        let sent = match plan.segment.as_ref().zip(next_hop) {
            Some(neighbor) => self.as_frames(neighbor, key.address, &plan.source_ranges, count).await,
            None => self.through_stack(key.address, &plan.source_ranges, count).await,
        };
        sent.inspect(|tally| count_probes(kind_label(key.kind), *tally)).map_err(not_sent)
    }

    async fn through_stack(&self, to: SocketAddr, ranges: &[IpNet], count: usize) -> io::Result<Tally> {
        let sequence = self.wire.next_sequence();
        let Some(stack) = Stack::open(to.ip(), sequence)? else { return Ok(Tally::failed(count, Failure::Rejected)) };
        let source = admitted(stack.source, ranges)?;
        handshake::probe(stack, (source, to), sequence, count).await
    }

    async fn as_frames(
        &self,
        (segment, next_hop): (&Segment, Mac),
        to: SocketAddr,
        ranges: &[IpNet],
        count: usize,
    ) -> io::Result<Tally> {
        let (source, sequence) = (admitted(segment.source, ranges)?, self.wire.next_sequence());
        handshake::probe(Frames::open(&self.wire, segment, next_hop, sequence)?, (source, to), sequence, count).await
    }
}

fn admitted(source: IpAddr, ranges: &[IpNet]) -> io::Result<IpAddr> {
    let is_admitted = ranges.is_empty() || ranges.iter().any(|range| range.contains(&source));
    is_admitted.then_some(source).ok_or_else(|| io::Error::other(format!("loadBalancerSourceRanges excludes {source}")))
}

fn not_sent(error: io::Error) -> Finding {
    Finding::NotTested(match error.kind() {
        io::ErrorKind::PermissionDenied => "the agent needs CAP_NET_RAW to send probes".to_owned(),
        io::ErrorKind::Other => error.to_string(),
        _ => format!("failed to send probes: {error}"),
    })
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
        metrics::counter!("fairlead_agent_path_probes_total", "kind" => kind, "outcome" => outcome)
            .increment(count as u64);
    }
}

/// Makes the metrics exist, even if no probe is ever sent.
pub(crate) fn register_metrics() {
    let kinds = [PathKind::ClusterIp, PathKind::NodePort, PathKind::LoadBalancer].map(kind_label);
    kinds.into_iter().chain(["endpoint"]).for_each(|kind| count_probes(kind, Tally::default()));
    metrics::gauge!("fairlead_agent_failing_paths").set(0);
}
