//! Probes the pods bound to this node and reports their readiness, address and termination, as the kubelet does.
//!
//! Invariant: a pod that is ready in the cluster state stays ready until its probe reaches the failure threshold, so
//! restarting the agent does not remove endpoints.

mod address;
mod check;
mod exec;
mod http;
pub mod pending_reports;
mod pod;
mod tls;

use crate::probe::pending_reports::Book;
use crate::view::shared::Shared;
use crate::workload::Told;
use crate::workload::local::Locals;
use crate::workload::systemd::Bus;
use address::NodeAddresses;
use exec::Runner;
use fairlead_proto::v1::Pod;
use fairlead_proto::view::{NamespacedName, NodeView};
use pod::{Face, Tools, Watched};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Offset between the first probes of pods that are added together, so that they do not all run at once.
const SPREAD: Duration = Duration::from_millis(50);

/// The task that runs one prober for each pod on this node.
pub struct Probes {
    shared: Arc<Shared>,
    tools: Tools,
    node_ip: watch::Receiver<IpAddr>,
    addresses: NodeAddresses,
    told: Told,
    locals: Arc<Locals>,
    watched: BTreeMap<NamespacedName, Watched>,
}

impl Probes {
    /// Creates the task. Pods that use the host's network or a published port are probed at `node_ip`. The
    /// [`LocalWorkloadsReceiver`] supplies the workloads declared on this host, and `exec` probes reach systemd over
    /// `bus`.
    #[must_use]
    pub fn new(shared: Arc<Shared>, book: Arc<Book>, node_ip: IpAddr, (told, bus): (Told, Bus)) -> Self {
        let node_ip = watch::channel(node_ip).1;
        let tools = Tools { book, runner: Arc::new(Runner::new(bus)) };
        // The saved view has the address of the previous run, in case it changed while the agent was stopped.
        let saved = shared.look(registered_addresses).first().copied();
        let addresses = NodeAddresses::new(saved.unwrap_or_else(|| *node_ip.borrow()));
        Self { shared, tools, node_ip, addresses, told, locals: Arc::default(), watched: BTreeMap::new() }
    }

    /// Tracks changes of the node's address, and moves the pods that use it.
    #[must_use]
    pub fn following(mut self, node_ip: watch::Receiver<IpAddr>) -> Self {
        self.node_ip = node_ip;
        self
    }

    /// Runs until cancelled. If `namespace` is set, probes run in that network namespace.
    pub async fn run(self, namespace: Option<PathBuf>, cancel: CancellationToken) {
        match namespace {
            None => self.watch(cancel).await,
            Some(path) => {
                // A dedicated thread enters the namespace and runs its own runtime, so every probe socket is created
                // there.
                let inside = move || {
                    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
                    runtime.map(|runtime| runtime.block_on(self.watch(cancel)))
                };
                let ended =
                    tokio::task::spawn_blocking(move || crate::kernel::linux::in_namespace(Some(&path), inside)).await;
                match ended {
                    Ok(Ok(Ok(()))) => {}
                    Ok(Ok(Err(error))) => tracing::error!(%error, "probe task failed"),
                    Ok(Err(error)) => tracing::error!(%error, "probe task failed"),
                    Err(error) => tracing::error!(%error, "probe task failed"),
                }
            }
        }
    }

    async fn watch(mut self, cancel: CancellationToken) {
        let mut view = self.shared.subscribe_own();
        // Wait for the first scan of the local workloads. The host may have rebooted, so the saved readiness alone
        // cannot be trusted.
        let known = async { drop(self.told.wait_for(Option::is_some).await) };
        tokio::select! {
            () = cancel.cancelled() => return,
            () = known => {}
        }
        loop {
            view.borrow_and_update();
            let told = self.told.borrow_and_update().clone().unwrap_or_default();
            let moved =
                self.addresses.update(*self.node_ip.borrow_and_update(), &self.shared.look(registered_addresses));
            let is_news = moved || told != self.locals;
            self.locals = told;
            if let Some((changes, all)) = self.shared.take_for_probes() {
                if all {
                    let gone: Vec<_> =
                        self.watched.keys().filter(|name| !changes.contains_key(*name)).cloned().collect();
                    gone.iter().for_each(|name| self.forget(name));
                }
                let together = changes.len();
                for (index, (name, pod)) in changes.into_iter().enumerate() {
                    self.change(
                        &name,
                        pod.as_ref(),
                        SPREAD.saturating_mul(u32::try_from(index % together.max(1)).unwrap_or(0)),
                    );
                }
            }
            if is_news {
                // Commands and addresses may have changed.
                let pods = self.shared.look(|view| view.pods.clone());
                let names: Vec<_> = self.watched.keys().cloned().collect();
                names.iter().for_each(|name| self.change(name, pods.get(name), Duration::ZERO));
            }
            for (name, watched) in &self.watched {
                watched.hold(self.locals.get(name));
            }
            tokio::select! {
                () = cancel.cancelled() => return,
                changed = view.changed() => if changed.is_err() { return },
                // Ignore a closed channel: there is no sender if workload discovery is not running.
                Ok(()) = self.told.changed() => {}
                Ok(()) = self.node_ip.changed() => {}
            }
        }
    }

    fn change(&mut self, name: &NamespacedName, pod: Option<&Pod>, delay: Duration) {
        let Some(pod) = pod.filter(|pod| !is_finished(pod)) else {
            return self.forget(name);
        };
        let local = self.locals.get(name);
        let face = Face::of(pod, &self.addresses, local);
        match self.watched.get_mut(name).filter(|watched| watched.face == face) {
            Some(watched) => watched.mark(pod),
            None => {
                // If only the configuration changed and the UID is the same, carry the readiness over.
                let known = self.watched.get(name).filter(|old| old.face.uid == face.uid).and_then(Watched::ready);
                // Drop the old prober first, so that it cannot overwrite the new one's reports.
                self.watched.remove(name);
                let watched = Watched::start(pod, face, (known, delay, local), &self.tools);
                self.watched.insert(name.clone(), watched);
            }
        }
    }

    fn forget(&mut self, name: &NamespacedName) {
        self.watched.remove(name);
        self.tools.book.remove(name);
    }
}

/// Returns the addresses that the cluster has for this node, primary first. Without pods they are not needed.
fn registered_addresses(view: &NodeView) -> Vec<IpAddr> {
    let node = view.pods.values().find_map(|pod| view.nodes.get(&pod.spec.as_ref()?.node_name));
    node.iter().flat_map(|node| &node.addresses).filter_map(|address| address.parse().ok()).collect()
}

fn is_finished(pod: &Pod) -> bool {
    pod.status.as_ref().is_some_and(|status| matches!(status.phase.as_str(), "Succeeded" | "Failed"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{NodeDelta, NodeItem, ObjectMeta, PodSpec, PodStatus};

    async fn next_address(book: &Book) -> String {
        loop {
            if let Some(report) = book.take(1).pop() {
                assert!(report.ready);
                return report.pod_ip;
            }
            tokio::time::timeout(Duration::from_secs(10), book.changed()).await.unwrap();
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
        let (shared, book) = (Arc::new(Shared::new(view, Default::default())), Arc::new(Book::default()));
        let (address, node_ip) = watch::channel(IpAddr::from([192, 0, 2, 2]));
        let told = watch::channel(Some(Arc::default())).1;
        let first = *node_ip.borrow();
        let probes = Probes::new(shared, book.clone(), first, (told, Bus::Off)).following(node_ip);
        let running = tokio::spawn(probes.run(None, CancellationToken::new()));
        assert_eq!(next_address(&book).await, "192.0.2.2");
        address.send_replace([192, 0, 2, 3].into());
        assert_eq!(next_address(&book).await, "192.0.2.3");
        drop(address);
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(!running.is_finished());
    }
}
