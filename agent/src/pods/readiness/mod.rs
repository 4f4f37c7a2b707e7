//! Probes the pods bound to this node and reports their readiness, address and termination, as the kubelet does.
//!
//! Invariant: a pod that is ready in the cluster state stays ready until its probe reaches the failure threshold, so
//! restarting the agent does not remove endpoints. After a boot of the host, every pod starts as not ready instead.

mod address;
mod check;
mod config;
mod exchange;
mod exec;
mod http;
/// The readiness reports of this node's pods.
pub mod pending_reports {
    pub use crate::cluster::view::pending_reports::PendingReports;
}
mod pod;
mod schedule;
mod starvation;
mod tls;

use crate::cluster::view::shared::SharedView;
use crate::cluster::view::subscription::Interest;
use crate::kernel::linux::EventLoop;
use crate::pods::readiness::pending_reports::PendingReports;
use crate::pods::workload::LocalWorkloadsReceiver;
use crate::pods::workload::local::LocalWorkloads;
use crate::pods::workload::probe_link::{Declarations, ProbeLink};
use crate::pods::workload::systemd::Bus;
use address::NodeAddresses;
use config::ProbeConfig;
use exec::ExecRunner;
use fairlead_proto::v1::Pod;
use fairlead_proto::view::{NamespacedName, NodeView, ViewChanges};
use pod::{PodProber, ProbeContext};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::probe::*;

/// Offset between the first probes of pods that are added together, so that they do not all run at once.
const STAGGER_INTERVAL: Duration = Duration::from_millis(50);

/// The task that runs one prober for each pod on this node.
pub struct ProbeController {
    shared: Arc<SharedView>,
    context: ProbeContext,
    node_ip: watch::Receiver<IpAddr>,
    addresses: NodeAddresses,
    locals_receiver: LocalWorkloadsReceiver,
    locals: Arc<LocalWorkloads>,
    /// The channels to the workload controller, if there is one.
    link: Option<ProbeLink>,
    /// The workloads as this host declares them, as last read from `link`.
    declarations: Arc<Declarations>,
    /// Boxed, because a map reserves room for up to twice as many values as it holds.
    probers: BTreeMap<NamespacedName, Box<PodProber>>,
}

impl ProbeController {
    /// Creates the task. Pods that use the host's network or a published port are probed at `node_ip`. The
    /// [`LocalWorkloadsReceiver`] supplies the workloads declared on this host, and `exec` probes reach systemd over
    /// `bus`.
    #[must_use]
    pub fn from_parts(
        shared: Arc<SharedView>,
        reports: Arc<PendingReports>,
        node_ip: IpAddr,
        locals_receiver: LocalWorkloadsReceiver,
        bus: Bus,
    ) -> Self {
        let node_ip = watch::channel(node_ip).1;
        let after_boot = shared.after_boot.clone();
        let context = ProbeContext { reports, runner: Arc::new(ExecRunner::new(bus)), after_boot };
        // The saved view has the address of the previous run, in case it changed while the agent was stopped.
        let saved_ip = shared.with_view(registered_addresses).first().copied();
        let addresses = NodeAddresses::new(saved_ip.unwrap_or_else(|| *node_ip.borrow()));
        Self {
            shared,
            context,
            node_ip,
            addresses,
            locals_receiver,
            locals: Arc::default(),
            link: None,
            declarations: Arc::default(),
            probers: BTreeMap::new(),
        }
    }

    /// Tracks changes of the node's address, and moves the pods that use it.
    #[must_use]
    pub fn with_node_ip_updates(mut self, node_ip: watch::Receiver<IpAddr>) -> Self {
        self.node_ip = node_ip;
        self
    }

    /// Connects the task to the workload controller, if there is one.
    #[must_use]
    pub(crate) fn with_workloads(mut self, link: Option<ProbeLink>) -> Self {
        if let Some(link) = &link {
            self.context.runner = Arc::new(self.context.runner.reporting_to(link.exec_denied.clone()));
        }
        Self { link, ..self }
    }

    /// Runs until cancelled. If `namespace` is set, probes run in that network namespace.
    pub async fn run(self, namespace: Option<PathBuf>, cancel: CancellationToken) {
        let Some(namespace) = namespace else {
            return self.run_loop(cancel).await;
        };
        let event_loop = EventLoop::new("probe", Some(&namespace));
        if let Err(error) = event_loop.run(async move || self.run_loop(cancel).await).await {
            tracing::error!(%error, "probe task failed");
        }
    }

    /// Keeps the probers in line with the node's pods, its local workloads and its address.
    async fn run_loop(mut self, cancel: CancellationToken) {
        let mut view = self.shared.follow(Interest::Pods);
        // Wait for the first scan of the local workloads. The host may have rebooted, so the saved readiness alone
        // cannot be trusted.
        let first_scan = async { drop(self.locals_receiver.wait_for(Option::is_some).await) };
        tokio::select! {
            () = cancel.cancelled() => return,
            () = first_scan => {}
        }
        loop {
            view.mark_seen();
            let locals = self.locals_receiver.borrow_and_update().clone().unwrap_or_default();
            let address_changed =
                self.addresses.update(*self.node_ip.borrow_and_update(), &self.shared.with_view(registered_addresses));
            // The loop need not wake for these. The workload controller updates them just before the local workloads,
            // whose change wakes it. They must therefore be read after `locals`.
            let declarations = self.link.as_ref().map(|link| link.declarations.borrow().clone()).unwrap_or_default();
            // The pods whose probers may need a change although the pod itself has not changed.
            let mut outdated = replace_entries(&mut self.locals, locals);
            outdated.extend(replace_entries(&mut self.declarations, declarations));
            view.take(|view, changes| self.sync_changed_pods(view, &changes));
            if address_changed {
                outdated.extend(self.probers.keys().cloned());
            }
            outdated.retain(|name| self.probers.contains_key(name));
            for name in outdated {
                let pod = self.shared.with_view(|view| view.pods.get(&name).cloned());
                self.sync_pod(&name, pod.as_ref(), Duration::ZERO);
            }
            tokio::select! {
                () = cancel.cancelled() => return,
                () = view.changed() => {}
                // Ignore a closed channel: there is no sender if workload discovery is not running.
                Ok(()) = self.locals_receiver.changed() => {}
                Ok(()) = self.node_ip.changed() => {}
            }
        }
    }

    /// Syncs the probers of the pods that have changed in the view, and staggers their first probes.
    fn sync_changed_pods(&mut self, view: &NodeView, changes: &ViewChanges) {
        if changes.all {
            let removed: Vec<_> = self.probers.keys().filter(|name| !view.pods.contains_key(*name)).cloned().collect();
            for name in &removed {
                self.remove_pod(name);
            }
        }
        let names: Vec<_> = if changes.all { view.pods.keys().collect() } else { changes.pods.iter().collect() };
        for (index, name) in (0..).zip(names) {
            self.sync_pod(name, view.pods.get(name), STAGGER_INTERVAL.saturating_mul(index));
        }
    }

    /// Starts, replaces or removes a pod's prober. A new one waits for `delay` before its first probe.
    fn sync_pod(&mut self, name: &NamespacedName, pod: Option<&Pod>, delay: Duration) {
        let Some(pod) = pod.filter(|pod| !is_finished(pod)) else {
            return self.remove_pod(name);
        };
        let local = self.locals.get(name);
        let declared = self.declarations.get(name);
        let config = ProbeConfig::new(pod, &self.addresses, local, declared);
        // A declaration that the pod does not reflect yet would not fit its spec. The previous one stays in use.
        // After a boot there may be no previous one, and no server to update the pod.
        let is_unproven = self.context.after_boot.as_ref().is_some_and(|boot| boot.is_unproven(name));
        let is_outdated = self.link.is_some() && !is_unproven && config::is_outdated(pod, declared);
        let is_current = |old: &ProbeConfig| *old == config || (is_outdated && old.has_same_pod(&config));
        match self.probers.get_mut(name).filter(|prober| is_current(&prober.config)) {
            Some(prober) => {
                prober.observe_deletion(pod);
                prober.update_not_ready_reason(local);
            }
            None => {
                let previous = self.probers.remove(name).map(|previous| *previous);
                let prober = PodProber::spawn(pod, config, previous, delay, local, &self.context);
                self.probers.insert(name.clone(), Box::new(prober));
            }
        }
    }

    fn remove_pod(&mut self, name: &NamespacedName) {
        self.probers.remove(name);
        self.context.reports.remove(name);
    }
}

/// Replaces `current` with `new`, and returns the names whose entries differ.
fn replace_entries<T: PartialEq>(
    current: &mut Arc<BTreeMap<NamespacedName, T>>,
    new: Arc<BTreeMap<NamespacedName, T>>,
) -> BTreeSet<NamespacedName> {
    let old = std::mem::replace(current, new);
    if Arc::ptr_eq(&old, current) {
        return BTreeSet::new();
    }
    old.keys().chain(current.keys()).filter(|name| old.get(*name) != current.get(*name)).cloned().collect()
}

/// Returns the addresses that the cluster has for this node, primary first. Without pods they are not needed.
fn registered_addresses(view: &NodeView) -> Vec<IpAddr> {
    let node = view.pods.values().find_map(|pod| pod.spec.as_ref()).and_then(|spec| view.nodes.get(&spec.node_name));
    node.iter().flat_map(|node| &node.addresses).filter_map(|address| address.parse().ok()).collect()
}

fn is_finished(pod: &Pod) -> bool {
    pod.status.as_ref().is_some_and(|status| matches!(status.phase.as_str(), "Succeeded" | "Failed"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{NodeDelta, NodeItem, ObjectMeta, PodSpec, PodStatus};

    async fn next_address(reports: &PendingReports) -> String {
        loop {
            if let Some(report) = reports.take_unsent(1).pop() {
                assert!(report.ready);
                return report.pod_ip;
            }
            tokio::time::timeout(Duration::from_secs(10), reports.changed()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn pods_follow_node_address_changes() {
        let pod = Pod {
            metadata: Some(ObjectMeta { namespace: "default".into(), name: "web".into(), ..ObjectMeta::default() }),
            spec: Some(PodSpec { node_name: "n1".into(), host_network: true, ..PodSpec::default() }),
            status: Some(PodStatus { pod_ip: "192.0.2.1".into(), ..PodStatus::default() }),
            ..Pod::default()
        };
        let node = NodeItem { name: "n1".into(), addresses: vec!["192.0.2.1".into()], ..NodeItem::default() };
        let mut view = NodeView::default();
        view.fold(&NodeDelta { to: 1, upsert_nodes: vec![node], upsert_pods: vec![pod], ..NodeDelta::default() })
            .unwrap();
        let (shared, reports) =
            (Arc::new(SharedView::new(view, Default::default())), Arc::new(PendingReports::default()));
        let (address, node_ip) = watch::channel(IpAddr::from([192, 0, 2, 2]));
        let locals_receiver = watch::channel(Some(Arc::default())).1;
        let initial_ip = *node_ip.borrow();
        let probes = ProbeController::from_parts(shared, reports.clone(), initial_ip, locals_receiver, Bus::Off)
            .with_node_ip_updates(node_ip);
        let task = tokio::spawn(probes.run(None, CancellationToken::new()));
        assert_eq!(next_address(&reports).await, "192.0.2.2");
        address.send_replace([192, 0, 2, 3].into());
        assert_eq!(next_address(&reports).await, "192.0.2.3");
        drop(address);
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(!task.is_finished());
    }
}
