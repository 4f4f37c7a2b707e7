//! The kubelet's part for the pods bound to this node: are they ready, where are they, are they gone.
//!
//! INVARIANT: a pod that the cluster believes ready stays so until its probe failed as often as it asks for; an agent
//! that starts again takes nobody out.

mod address;
mod check;
mod exec;
mod http;
mod pod;
mod tls;

use crate::book::Book;
use crate::shared::Shared;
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

/// Probes that begin together are spread by this much each.
const SPREAD: Duration = Duration::from_millis(50);

/// The task that watches this node's pods.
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
    /// Makes the task. Pods of the host's network, or with a published port, are reached at `node_ip`. `told`: what this
    /// host itself says of them, and the bus on which commands are run.
    #[must_use]
    pub fn new(shared: Arc<Shared>, book: Arc<Book>, node_ip: IpAddr, (told, bus): (Told, Bus)) -> Self {
        let node_ip = watch::channel(node_ip).1;
        let tools = Tools { book, runner: Arc::new(Runner::new(bus)) };
        // The saved view has the address of the previous run, in case it changed while the agent was stopped.
        let saved = shared.look(registered_addresses).first().copied();
        let addresses = NodeAddresses::new(saved.unwrap_or_else(|| *node_ip.borrow()));
        Self { shared, tools, node_ip, addresses, told, locals: Arc::default(), watched: BTreeMap::new() }
    }

    /// Moves the pods at the node's address when that address changes.
    #[must_use]
    pub fn following(mut self, node_ip: watch::Receiver<IpAddr>) -> Self {
        self.node_ip = node_ip;
        self
    }

    /// Runs until cancelled; inside a network namespace if one is given.
    pub async fn run(self, namespace: Option<PathBuf>, cancel: CancellationToken) {
        match namespace {
            None => self.watch(cancel).await,
            Some(path) => {
                // A thread of its own enters the namespace; everything that its runtime makes lives there.
                let inside = move || {
                    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
                    runtime.map(|runtime| runtime.block_on(self.watch(cancel)))
                };
                let ended =
                    tokio::task::spawn_blocking(move || crate::kernel::linux::in_namespace(Some(&path), inside)).await;
                match ended {
                    Ok(Ok(Ok(()))) => {}
                    Ok(Ok(Err(error))) => tracing::error!(%error, "probes ended"),
                    Ok(Err(error)) => tracing::error!(%error, "probes ended"),
                    Err(error) => tracing::error!(%error, "probes ended"),
                }
            }
        }
    }

    async fn watch(mut self, cancel: CancellationToken) {
        let mut view = self.shared.subscribe_own();
        // Nothing is ready because it was: the host may have booted since, and what runs on it is read in a moment.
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
                let watched: Vec<_> = self.watched.keys().cloned().collect();
                watched.iter().for_each(|name| self.change(name, pods.get(name), Duration::ZERO));
            }
            for (name, watched) in &self.watched {
                watched.hold(self.locals.get(name));
            }
            tokio::select! {
                () = cancel.cancelled() => return,
                changed = view.changed() => if changed.is_err() { return },
                // Nobody says anything where workloads aren't looked for.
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
                // The same incarnation with another spec keeps what is known of it.
                let known = self.watched.get(name).filter(|old| old.face.uid == face.uid).and_then(Watched::ready);
                // Ended before the next one speaks, whose words these would undo.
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
    async fn pods_follow_the_nodes_address_across_a_restart_and_while_running() {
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
