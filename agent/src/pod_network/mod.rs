//! The pod network: routes, a tunnel and rules with which containers reach each other across hosts.
//!
//! `plan` and `rules` derive the desired state from the nodes in the view. `keeper` applies it through `routing` and
//! `wireguard`, at every change and periodically. `health` measures the result.
//!
//! Invariants:
//! - Nothing on the host changes while the network is off, except that an engine's network that is left stays guarded.
//! - The network stays as it is while the agent has no view, and when the agent stops.

mod health;
mod keeper;
mod plan;
mod routing;
mod rules;
mod wireguard;

use crate::host::conditions::Reporter;
use crate::host::inet_table::TableKeeper;
use crate::kernel::KernelError;
use crate::kernel::linux::in_namespace;
use crate::kernel::network::Network;
use crate::view::shared::{SharedView, Subscription};
use crate::view::subscription::Interest;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::model::pod_network::CONDITION;
use fairlead_proto::simulation::spawn_blocking;
use fairlead_proto::v1::{HostCondition, HostConditionState};
use fairlead_proto::view::NodeView;
use health::Health;
use ipnet::IpNet;
use keeper::Keeper;
use plan::Intent;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

const SETTINGS_FILE: &str = "pod-network.json";
/// How often the kernel is compared with the plan. Changes of links, addresses and routes are noticed at once.
const SYNC_INTERVAL: Duration = Duration::from_secs(5);
/// How often the agent looks whether a flush has removed the rules, which guard the pods.
const GUARD_INTERVAL: Duration = Duration::from_millis(500);
/// A sync is followed by a pause this many times as long as it took, so that nodes which join together share the next.
const PAUSE_FACTOR: u32 = 5;
const MIN_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_secs(2);
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between probes until one has passed, and after one has failed.
const RETEST_INTERVAL: Duration = Duration::from_secs(1);

/// What a container engine's network on this host needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EngineSettings {
    /// The ranges of the whole pod network.
    pub cluster_cidrs: Vec<IpNet>,
    /// This node's ranges.
    pub cidrs: Vec<IpNet>,
    /// The containers' MTU.
    pub mtu: u32,
}

impl EngineSettings {
    /// Reads what the agent has saved in its state directory. Returns `None` if the node has no range.
    ///
    /// # Errors
    /// The file cannot be read or is damaged.
    pub fn read(state_dir: &Path) -> io::Result<Option<Self>> {
        let path = state_dir.join(SETTINGS_FILE);
        let parse = |file| Ok(serde_json::from_str::<Self>(&fairlead_proto::text::read(file, 64 * 1_024)?)?);
        match std::fs::File::open(&path).and_then(parse) {
            Ok(settings) => Ok(Some(settings).filter(|settings| !settings.cidrs.is_empty())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
        }
    }

    fn save(settings: Option<&Self>, state_dir: &Path) -> io::Result<()> {
        let path = state_dir.join(SETTINGS_FILE);
        match settings {
            Some(settings) => fairlead_proto::fs::write_private(&path, &serde_json::to_string(settings)?),
            None if path.exists() => std::fs::remove_file(path),
            None => Ok(()),
        }
    }
}

/// The agent's settings that concern the pod network.
#[derive(Clone)]
pub(crate) struct Options {
    pub node: String,
    pub other_node_ip: Option<IpAddr>,
    pub namespace: Option<PathBuf>,
    pub state_dir: PathBuf,
    pub masquerade_all: bool,
    pub wireguard_endpoint: Option<SocketAddr>,
    pub wireguard_keepalive_seconds: u16,
}

/// What the task reads.
pub(crate) struct Inputs {
    pub shared: Arc<SharedView>,
    pub network: watch::Receiver<Network>,
    pub node_ip: watch::Receiver<IpAddr>,
}

/// The last intent that was applied, and what is wrong with the result.
type Applied = (Arc<Intent>, Option<HostCondition>);

/// The task that keeps the network and reports on it.
pub(crate) struct PodNetwork {
    options: Options,
    inputs: Inputs,
    nodes: Subscription,
    reporter: Reporter,
    keeper: Arc<Mutex<Keeper>>,
    applied: watch::Sender<Applied>,
}

impl PodNetwork {
    /// Applies the saved view once, so that the network is guarded before the agent counts as started.
    pub async fn open(options: Options, inputs: Inputs, reporter: Reporter) -> Self {
        let keeper = Arc::new(Mutex::new(Keeper::new(options.clone())));
        let nodes = inputs.shared.follow(Interest::Nodes);
        let applied = watch::Sender::new((Arc::new(Intent::Unknown), None));
        let mut task = Self { options, inputs, nodes, reporter, keeper, applied };
        task.sync(true).await;
        task
    }

    /// Runs until cancelled. Leaves the network in place.
    pub async fn run(mut self, cancel: CancellationToken) {
        let measure = measure(self.options.clone(), self.applied.subscribe(), self.reporter.clone());
        let keep = async {
            loop {
                let is_on = matches!(*self.applied.borrow().0, Intent::On(_));
                let is_guarded =
                    is_on && self.applied.borrow().1.as_ref().is_none_or(|problem| problem.reason != "NoRules");
                let has_bridge = keeper::engine_subnets(&self.inputs.network.borrow()).next().is_some();
                let namespace = self.options.namespace.clone();
                let has_new_nodes = tokio::select! {
                    () = self.nodes.changed() => true,
                    Ok(()) = self.inputs.network.changed() => false,
                    Ok(()) = self.inputs.node_ip.changed() => false,
                    () = sleep(SYNC_INTERVAL), if is_on || has_bridge => false,
                    () = rules_vanish(namespace), if is_guarded => false,
                };
                let started = Instant::now();
                self.sync(has_new_nodes).await;
                sleep((started.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE)).await;
            }
        };
        cancel.run_until_cancelled(async { tokio::join!(keep, measure) }).await;
    }

    async fn sync(&mut self, has_new_nodes: bool) {
        let mut intent = self.applied.borrow().0.clone();
        if has_new_nodes {
            let read = |view: &NodeView| {
                if view.revision == 0 { Intent::Unknown } else { plan::intent(&view.nodes, &self.options.node) }
            };
            let new = self.inputs.shared.with_view(read);
            if !matches!(new, Intent::Unknown) {
                intent = Arc::new(new);
            }
        }
        let network = self.inputs.network.borrow_and_update().clone();
        let advertised: Vec<IpAddr> =
            [*self.inputs.node_ip.borrow_and_update()].into_iter().chain(self.options.other_node_ip).collect();
        let (keeper, namespace, wanted) = (self.keeper.clone(), self.options.namespace.clone(), intent.clone());
        let work = move || {
            let mut keeper = keeper.locked();
            (keeper.sync(&wanted, &network), keeper.report(&network, &advertised))
        };
        let Ok(Ok((problem, report))) = spawn_blocking(move || in_namespace(namespace.as_deref(), work)).await else {
            return;
        };
        match report {
            Ok(report) => self.reporter.set_pod_network(report),
            Err(error) => tracing::warn!(%error, "cannot describe the host for the pod network"),
        }
        self.applied.send_if_modified(|applied| {
            let is_new = !Arc::ptr_eq(&applied.0, &intent) || applied.1 != problem;
            *applied = (intent, problem);
            is_new
        });
    }
}

async fn rules_vanish(namespace: Option<PathBuf>) {
    loop {
        sleep(GUARD_INTERVAL).await;
        let namespace = namespace.clone();
        let has_rules = move || {
            in_namespace(namespace.as_deref(), || crate::host::inet_table::has_rules(rules::TABLE, rules::GUARD_CHAIN))
        };
        if let Ok(Ok(false)) = spawn_blocking(has_rules).await {
            return;
        }
    }
}

/// Probes other nodes, and publishes the condition.
async fn measure(options: Options, mut applied: watch::Receiver<Applied>, reporter: Reporter) {
    let (mut health, mut measured) = (Health::default(), None);
    loop {
        let (intent, problem) = applied.borrow_and_update().clone();
        let Intent::On(plan) = &*intent else {
            problem
                .map_or_else(|| reporter.remove_condition(CONDITION), |problem| reporter.set_conditions(vec![problem]));
            measured = None;
            if applied.changed().await.is_err() {
                return;
            }
            continue;
        };
        // Results for another transport or size say nothing about this one.
        let path = Some((plan.tunnel, plan.path_mtu));
        if std::mem::replace(&mut measured, path) != path {
            health = Health::default();
        }
        let (names, tested, namespace) =
            (health.next_nodes(plan, &options.node), intent.clone(), options.namespace.clone());
        let test = move || if let Intent::On(plan) = &*tested { health::test(plan, names) } else { Vec::new() };
        let outcomes = spawn_blocking(move || in_namespace(namespace.as_deref(), test)).await;
        outcomes.into_iter().flatten().flatten().for_each(|(name, outcome)| health.record(name, outcome));
        let result = health.condition(plan);
        let is_worse = |problem: &HostCondition| {
            problem.state() == HostConditionState::Failing || result.state() == HostConditionState::Ok
        };
        reporter.set_conditions(vec![problem.filter(is_worse).unwrap_or(result)]);
        // Many nodes that join at once must not cause as many rounds.
        sleep(RETEST_INTERVAL).await;
        if !health.is_in_doubt() || plan.peers.is_empty() {
            let _ = tokio::time::timeout(PROBE_INTERVAL - RETEST_INTERVAL, applied.changed()).await;
        }
    }
}

/// Describes how the pod network carries packets to these addresses, for those that are in it.
pub(crate) fn describe_routes(view: &NodeView, node: &str, addresses: impl Iterator<Item = IpAddr>) -> Vec<String> {
    let Intent::On(plan) = plan::intent(&view.nodes, node) else { return Vec::new() };
    addresses.filter_map(|address| plan.describe_route(address)).collect()
}

/// Removes the routes, the tunnel and then the rules from this thread's network namespace. Blocks.
pub(crate) fn remove_all() -> Result<(), KernelError> {
    remove_routes()?;
    TableKeeper::default().sync(rules::TABLE, None)
}

/// Removes all but the guard.
fn remove_routes() -> Result<(), KernelError> {
    let removed = routing::Routing::open().and_then(|mut routing| routing.remove_all());
    removed.map_err(|source| KernelError::Netlink { what: "removing the pod network".to_owned(), source })?;
    TableKeeper::for_bridge_family().sync(rules::TABLE, None)
}
