//! The task that keeps the pod network in line with the view and the host.

use super::installer::Installer;
use super::plan::{self, Intent};
use super::prober::{self, Applied};
use super::{Options, bridges, report};
use crate::host::conditions::Reporter;
use crate::kernel::linux::spawn_in_namespace;
use crate::kernel::network::Network;
use crate::last_error::LastError;
use crate::view::shared::{SharedView, Subscription};
use crate::view::subscription::Interest;
use fairlead_proto::lock::MutexExt as _;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// How often the kernel is compared with the plan. Changes of links, addresses and routes are noticed at once.
const SYNC_INTERVAL: Duration = Duration::from_secs(5);
/// How often the agent looks whether a flush has removed the rules, which guard the pods.
const GUARD_INTERVAL: Duration = Duration::from_millis(500);
/// A sync is followed by a pause this many times as long as it took, so that nodes which join together share the next.
const PAUSE_FACTOR: u32 = 5;
const MIN_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// What the task reads.
pub(crate) struct Inputs {
    pub shared: Arc<SharedView>,
    pub network: watch::Receiver<Network>,
    pub node_ip: watch::Receiver<IpAddr>,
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
            applied: watch::Sender::new(Applied { intent: intent.clone(), problem: None }),
            intent,
            options,
            inputs,
            reporter,
            sync_error: LastError::default(),
            report_error: LastError::default(),
        };
        task.read_intent();
        task.sync().await;
        task
    }

    /// Runs until cancelled. Leaves the network in place.
    pub async fn run(mut self, cancel: CancellationToken) {
        let probe = prober::run(self.options.clone(), self.applied.subscribe(), self.reporter.clone());
        let keep = async {
            loop {
                self.wait_until_due().await;
                let started = Instant::now();
                self.sync().await;
                let pause = started.elapsed() * PAUSE_FACTOR;
                sleep(pause.clamp(MIN_PAUSE, MAX_PAUSE)).await;
            }
        };
        cancel.run_until_cancelled(async { tokio::join!(keep, probe) }).await;
    }

    /// Returns when the next sync is due. A host that has nothing to do with the pod network is never polled.
    async fn wait_until_due(&mut self) {
        let is_on = matches!(*self.intent, Intent::On(_));
        let has_bridge = bridges::has_engine_network(&self.inputs.network.borrow());
        let drift = wait_for_drift(self.options.namespace.clone(), self.installer.clone());
        tokio::select! {
            () = self.nodes.changed() => self.read_intent(),
            Ok(()) = self.inputs.network.changed() => {}
            Ok(()) = self.inputs.node_ip.changed() => {}
            () = sleep(SYNC_INTERVAL), if is_on || has_bridge => {}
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
        let work = move || {
            let mut installer = installer.locked();
            let problem = installer.sync(&intent, &network);
            let report = report::describe_host(&options, &network, &node_ips, installer.public_key());
            (problem, report)
        };

        let synced = spawn_in_namespace(self.options.namespace.clone(), work).await;
        if let Some(error) = self.sync_error.update(&synced) {
            tracing::warn!(error, "cannot update the pod network");
        }
        let Ok((problem, report)) = synced else { return };
        if let Some(error) = self.report_error.update(&report) {
            tracing::warn!(error, "cannot describe the host for the pod network");
        }
        if let Ok(report) = report {
            self.reporter.set_pod_network(report);
        }

        // The prober starts a round at each change, so an outcome that is the same is not sent again.
        let applied = Applied { intent: self.intent.clone(), problem };
        if !self.applied.borrow().is_same_as(&applied) {
            self.applied.send_replace(applied);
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
    use crate::view::shared::ClusterFacts;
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
            wireguard_endpoint: None,
            wireguard_keepalive_seconds: 0,
            inventory: Default::default(),
        };
        let inputs = Inputs {
            shared: Arc::new(SharedView::new(NodeView::default(), ClusterFacts::default())),
            network: watch::channel(Network::default()).1,
            node_ip: watch::channel(IpAddr::from([192, 0, 2, 1])).1,
        };
        let mut task = PodNetwork::open(options, inputs, Reporter::default()).await;
        task.sync().await;
        let text = std::fs::read_to_string(log.path()).unwrap();
        assert_eq!(text.matches("cannot update the pod network").count(), 1, "{text}");
        assert!(text.contains("/nonexistent/namespace"), "{text}");
    }
}
