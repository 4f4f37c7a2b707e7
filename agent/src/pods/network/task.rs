//! The task that keeps the pod network in line with the view and the host.

use super::engine_network::{self, EngineObserver};
use super::installer::{Installer, Observed};
use super::plan::{self, Intent};
use super::probe::{self, Applied};
use super::second_networks::{self, SecondAddresses};
use super::{Options, bridges, report};
use crate::cluster::view::shared::{SharedView, Subscription};
use crate::cluster::view::subscription::Interest;
use crate::host::conditions::Reporter;
use crate::kernel::linux::spawn_in_namespace;
use crate::kernel::network::Network;
use crate::pods::workload::containers::link::EngineLink;
use crate::pods::workload::containers::networks::EngineNetworks;
use crate::runtime::last_error::LastError;
use fairlead_proto::lock::MutexExt as _;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

/// How often the kernel is compared with the plan. Changes of links, addresses and routes are noticed at once.
const SYNC_INTERVAL: Duration = Duration::from_secs(5);
/// How often the agent looks whether a flush has removed the rules, which guard the pods.
const GUARD_INTERVAL: Duration = Duration::from_millis(500);
/// A sync is followed by a pause this many times as long as it took, so that nodes which join together share the next.
const PAUSE_FACTOR: u32 = 5;
const MIN_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// How long the first report of a node without a range waits for the engines.
const ENGINES_WAIT: Duration = Duration::from_secs(5);

/// What the task reads.
pub(crate) struct Inputs {
    pub shared: Arc<SharedView>,
    pub network: watch::Receiver<Network>,
    pub node_ip: watch::Receiver<IpAddr>,
    pub engines: EngineLink,
    /// Whether the host's firewall lets the tunnel's packets pass if they are not tracked.
    pub allows_untracked_tunnel: watch::Receiver<bool>,
}

/// The task that keeps the network and reports on it.
pub(crate) struct PodNetwork {
    options: Options,
    inputs: Inputs,
    nodes: Subscription,
    reporter: Reporter,
    /// The last intent that the view stated. It outlasts a view that is discarded or lacks this node.
    intent: Arc<Intent>,
    /// Shared with the blocking pool.
    installer: Arc<Mutex<Installer>>,
    observer: Arc<Mutex<EngineObserver>>,
    engine_networks: watch::Receiver<BTreeMap<PathBuf, EngineNetworks>>,
    /// What the last sync knew about the containers.
    containers: ContainerFacts,
    /// Whether the last sync found a sign of an engine's network.
    has_engine_network: bool,
    /// Until then, the report waits for the engines' first answers.
    report_deadline: Option<Instant>,
    applied: watch::Sender<Applied>,
    sync_error: LastError,
    report_error: LastError,
}

impl PodNetwork {
    /// Applies the saved view once, so that the network is guarded before the agent counts as started.
    pub async fn open(options: Options, inputs: Inputs, reporter: Reporter) -> Self {
        let intent = Arc::new(Intent::Unknown);
        let mut task = Self {
            nodes: inputs.shared.follow(Interest::Nodes),
            installer: Arc::new(Mutex::new(Installer::new(options.clone()))),
            observer: Arc::new(Mutex::new(EngineObserver::new(inputs.engines.clone(), options.state_dir.clone()))),
            engine_networks: inputs.engines.networks.subscribe(),
            containers: ContainerFacts::default(),
            has_engine_network: false,
            report_deadline: None,
            applied: watch::Sender::new(Applied { intent: intent.clone(), bridge: None, problem: None }),
            intent,
            options,
            inputs,
            reporter,
            sync_error: LastError::default(),
            report_error: LastError::default(),
        };
        task.read_intent();
        // The servers give a new node the range that its engine's network has, if its first report names that.
        if !matches!(*task.intent, Intent::On(_) | Intent::Excluded { .. }) {
            task.report_deadline = Some(Instant::now() + ENGINES_WAIT);
        }
        task.sync().await;
        task
    }

    /// Runs until cancelled. Leaves the network in place.
    pub async fn run(mut self, cancel: CancellationToken) {
        let probe = probe::run(
            probe::Context {
                options: self.options.clone(),
                applied: self.applied.subscribe(),
                network: self.inputs.network.clone(),
                shared: self.inputs.shared.clone(),
                reporter: self.reporter.clone(),
            },
            cancel.clone(),
        );
        let keep = async {
            loop {
                self.wait_until_due().await;
                let started = Instant::now();
                self.sync().await;
                let pause = started.elapsed() * PAUSE_FACTOR;
                sleep(pause.clamp(MIN_PAUSE, MAX_PAUSE)).await;
            }
        };
        // The probes end by themselves, after they have left the bridge.
        tokio::join!(cancel.run_until_cancelled(keep), probe);
    }

    /// Returns when the next sync is due. A host that has nothing to do with the pod network is never polled.
    async fn wait_until_due(&mut self) {
        let is_on = matches!(*self.intent, Intent::On(_));
        let mut has_scanned = self.inputs.engines.has_scanned.subscribe();
        let deadline = self.report_deadline;
        let engines_answer =
            timeout_at(deadline.unwrap_or_else(Instant::now), has_scanned.wait_for(|is_done| *is_done));
        let drift = wait_for_drift(self.options.namespace.clone(), self.installer.clone());
        tokio::select! {
            () = self.nodes.changed() => self.read_intent(),
            Ok(()) = self.inputs.network.changed() => {}
            Ok(()) = self.inputs.node_ip.changed() => {}
            Ok(()) = self.inputs.allows_untracked_tunnel.changed(), if is_on => {}
            Ok(()) = self.engine_networks.changed() => {}
            () = self.containers.changed(&self.inputs.engines), if self.has_engine_network => {}
            () = async { drop(engines_answer.await) }, if deadline.is_some() => self.report_deadline = None,
            () = sleep(SYNC_INTERVAL), if is_on || self.has_engine_network => {}
            () = drift, if is_on => {}
        }
    }

    fn read_intent(&mut self) {
        match self.nodes.take(|view, _| plan::intent(&view.nodes, &self.options.node)) {
            None | Some(Intent::Unknown) => {}
            Some(intent) => self.intent = Arc::new(intent),
        }
    }

    /// Applies the intent, and publishes the host's report and the outcome.
    async fn sync(&mut self) {
        let network = self.inputs.network.borrow_and_update().clone();
        let mut node_ips = vec![*self.inputs.node_ip.borrow_and_update()];
        node_ips.extend(*self.options.other_node_ip.borrow());
        let installer = self.installer.clone();
        let intent = self.intent.clone();
        let options = self.options.clone();
        let observer = self.observer.clone();
        let servers = self.inputs.shared.cluster().servers.iter().map(SocketAddr::ip).collect();
        let allows_untracked_tunnel = *self.inputs.allows_untracked_tunnel.borrow_and_update();
        self.engine_networks.mark_unchanged();
        self.containers = ContainerFacts::read(&self.inputs.engines);
        let work = move || {
            let engines = observer.locked().observe();
            let has_engine_network = !bridges::engine_bridge_names(&network, &engines).is_empty();
            let observed = Observed { network, engines, servers, allows_untracked_tunnel };
            let mut installer = installer.locked();
            let problem = installer.sync(&intent, &observed);
            let key = installer.public_key();
            let report = report::describe_host(&options, &observed.network, &observed.engines, &node_ips, key);
            (Applied { intent, bridge: installer.bridge.clone(), problem }, report, has_engine_network)
        };

        let synced = spawn_in_namespace(self.options.namespace.clone(), work).await;
        if let Some(error) = self.sync_error.update(&synced) {
            tracing::warn!(error, "cannot update the pod network");
        }
        let Ok((applied, report, has_engine_network)) = synced else { return };
        self.has_engine_network = has_engine_network;
        if let Some(error) = self.report_error.update(&report) {
            tracing::warn!(error, "cannot describe the host for the pod network");
        }
        if let Ok(report) = report
            && self.report_deadline.is_none()
        {
            self.reporter.set_pod_network(report);
        }

        // The prober starts a round at each change, so an outcome that is the same is not sent again.
        if !self.applied.borrow().is_same_as(&applied) {
            self.applied.send_replace(applied);
        }
    }
}

/// The part of the engines' inventories that a sync depends on.
#[derive(Default, PartialEq)]
struct ContainerFacts {
    search_domains: BTreeSet<String>,
    second_addresses: SecondAddresses,
}

impl ContainerFacts {
    fn read(engines: &EngineLink) -> Self {
        Self {
            search_domains: engine_network::search_domains(engines),
            second_addresses: second_networks::find(engines),
        }
    }

    async fn changed(&self, engines: &EngineLink) {
        let mut inventories = engines.inventories.subscribe();
        while Self::read(engines) == *self {
            // `engines` holds a sender, so this cannot fail.
            let _ = inventories.changed().await;
        }
    }
}

/// Returns once another program has changed the rules that guard the pods.
async fn wait_for_drift(namespace: Option<PathBuf>, installer: Arc<Mutex<Installer>>) {
    loop {
        sleep(GUARD_INTERVAL).await;
        let installer = installer.clone();
        let checked = spawn_in_namespace(namespace.clone(), move || installer.locked().has_guard_drifted()).await;
        // If the check itself fails, so does the sync that follows, which logs the cause.
        if checked.unwrap_or(true) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::view::shared::ClusterFacts;
    use fairlead_proto::view::NodeView;

    #[tokio::test]
    async fn namespace_that_cannot_be_entered_is_logged_once() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).finish();
        let _guard = tracing::subscriber::set_default(subscriber);
        let options = Options {
            node: "n1".into(),
            other_node_ip: watch::channel(None).1,
            namespace: Some("/nonexistent/namespace".into()),
            state_dir: "/nonexistent/state".into(),
            masquerade_all: false,
            manage_firewall: true,
            probes: super::super::Probes { from_bridge: true, outbound: true },
            wireguard_endpoint: None,
            wireguard_keepalive_seconds: 0,
            inventory: Default::default(),
        };
        let inputs = Inputs {
            shared: Arc::new(SharedView::new(NodeView::default(), ClusterFacts::default())),
            network: watch::channel(Network::default()).1,
            node_ip: watch::channel(IpAddr::from([192, 0, 2, 1])).1,
            engines: EngineLink::default(),
            allows_untracked_tunnel: watch::channel(false).1,
        };
        let mut task = PodNetwork::open(options, inputs, Reporter::default()).await;
        task.sync().await;
        let text = std::fs::read_to_string(log.path()).unwrap();
        assert_eq!(text.matches("cannot update the pod network").count(), 1, "{text}");
        assert!(text.contains("/nonexistent/namespace"), "{text}");
    }
}
