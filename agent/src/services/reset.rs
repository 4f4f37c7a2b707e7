//! Resets the connections that [`crate::plan::closing`] selects, and those that lose their [`addresses`] or their rules
//! ([`departure`]). The data planes themselves reset the connections to endpoints that are gone.
//!
//! The reconciler reports each annotated Service before it changes the rules, and again once the kernel has them. Only
//! then is the conntrack table scanned, so a client that reconnects at once reaches a current endpoint. The scan
//! depends on the current state alone, so the first one also covers the time in which no agent ran.
//!
//! Invariant: a connection is judged by a state that is newer than the connection. One to an endpoint that became ready
//! during a scan is therefore kept.

mod addresses;
mod departure;
mod gate;

pub(crate) use departure::{end_all, end_pod_connections};

use crate::host;
use crate::kernel::catalog::CLOSING_TABLE;
use crate::kernel::keeper::{self, Inventory};
use crate::kernel::linux::{
    FollowUps, OpenConnection, in_namespace, list_open, reset_and_wait, reset_connections, spawn_in_namespace,
};
use crate::kernel::mode::Mode;
use crate::plan::closing::{ClosedEndpoints, closed_endpoints_with};
use crate::plan::flows::{Flow, FlowSelector, Frontend, ReplySource};
use crate::plan::{Family, NodeFacts};
use addresses::Addresses;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::tasks::Tasks;
use fairlead_proto::view::{NamespacedName, NodeView, ServiceView};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Delay before a scan is repeated. A packet that matched the old rules may create its entry after the first scan.
const RESCAN_DELAY: Duration = Duration::from_millis(200);
/// A Service is scanned twice after a change, and up to this many times while the scans find connections.
const MAX_SCANS: u32 = 5;
/// A scan is followed by a pause of this many times its duration, so that scans take at most a quarter of a core.
const PAUSE_FACTOR: u32 = 3;
/// Upper limit of the pause. A scan that resets many connections is slow, but rare.
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// Delay before the removal of the [`gate`] is tried again.
const GATE_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Time limit for resetting the connections to withdrawn addresses.
const WITHDRAWAL_RESET_TIME: Duration = Duration::from_secs(30);

/// The reconciler's handle to the task that resets connections. Clones share the state.
#[derive(Clone, Default)]
pub(crate) struct Resets {
    state: Arc<Mutex<State>>,
    programmed: Arc<Notify>,
    follow_ups: FollowUps,
    /// The network namespace, if it is not this process's.
    namespace: Option<PathBuf>,
    inventory: Inventory,
}

#[derive(Default)]
struct State {
    services: BTreeMap<NamespacedName, Arc<Target>>,
    /// The Services whose changes are not in the kernel yet.
    planned: BTreeSet<NamespacedName>,
    /// The Services that wait for a scan, each with the number of scans since its last change.
    due: BTreeMap<NamespacedName, u32>,
    addresses: Addresses,
    /// The addresses whose rules are gone, and whose connections wait for their reset.
    withdrawn: BTreeSet<IpAddr>,
    /// The networks of this host's containers and virtual machines.
    guests: Vec<IpNet>,
    /// The families that are known to have no rules.
    unused_families: Vec<Family>,
    /// Whether new connections are held back until the kernel has the planned rules.
    is_gate_closed: bool,
    /// Whether the task has to let them pass again.
    is_gate_due: bool,
}

/// One version of an annotated Service.
struct Target {
    service: ServiceView,
    facts: Arc<NodeFacts>,
    /// The nodes whose hosts are dead.
    dead: BTreeSet<String>,
    /// Computed by the scan, because it costs O(n log n).
    closed: OnceLock<ClosedEndpoints>,
}

impl Target {
    fn closed(&self) -> &ClosedEndpoints {
        self.closed.get_or_init(|| closed_endpoints_with(&self.service, &self.facts, |node| self.dead.contains(node)))
    }
}

/// Starts the task. Returns `None` in dry-run mode.
pub(crate) fn start(
    mode: Mode,
    namespace: Option<PathBuf>,
    inventory: Inventory,
    tasks: &mut Tasks,
    cancel: &CancellationToken,
) -> Option<Resets> {
    if mode == Mode::DryRun {
        return None;
    }
    // The last run may have prepared for a shutdown that did not come.
    let state = State { is_gate_due: true, ..State::default() };
    let resets = Resets { state: Arc::new(Mutex::new(state)), namespace, inventory, ..Resets::default() };
    let (work, cancel) = (resets.clone().run(), cancel.clone());
    tasks.spawn_infallible("reset", async move {
        cancel.run_until_cancelled(work).await;
    });
    Some(resets)
}

impl Resets {
    /// Records the `changed` Services of `view`, or all if that is `None`. `annotated` returns a Service as it is
    /// compiled, if it has the annotation.
    pub(crate) fn plan<'a>(
        &self,
        view: &'a NodeView,
        changed: Option<impl Iterator<Item = &'a NamespacedName>>,
        facts: &NodeFacts,
        dead: &BTreeSet<String>,
        annotated: impl Fn(&NamespacedName) -> Option<ServiceView>,
    ) {
        let mut state = self.state.locked();
        let all = changed.is_none().then(|| view.services.keys());
        if all.is_some() {
            state.services.clear();
            state.planned.clear();
            state.addresses.forget_deleted(view);
        }
        state.guests.clone_from(&facts.host.topology().guests);
        let mut shared_facts = None;
        for name in changed.into_iter().flatten().chain(all.into_iter().flatten()) {
            state.addresses.follow(view, name);
            if let Some(service) = annotated(name) {
                let facts = shared_facts.get_or_insert_with(|| Arc::new(facts.clone())).clone();
                let target = Target { service, facts, dead: dead.clone(), closed: OnceLock::new() };
                state.services.insert(name.clone(), Arc::new(target));
                state.planned.insert(name.clone());
            } else {
                state.services.remove(name);
                state.planned.remove(name);
            }
        }
    }

    /// Ends the connections of the families whose rules are about to be removed, because no Service uses them any more.
    /// Without those rules, the kernel translates and forwards nothing. Blocks.
    pub(crate) fn keep_families(&self, is_used: impl Fn(Family) -> bool) {
        let unused: Vec<Family> = Family::ALL.into_iter().filter(|family| !is_used(*family)).collect();
        let unused_before = std::mem::replace(&mut self.state.locked().unused_families, unused.clone());
        let ending: Vec<Family> = unused.into_iter().filter(|family| !unused_before.contains(family)).collect();
        if ending.is_empty() {
            return;
        }
        let end = || departure::end_all(&ending, &[], &self.inventory);
        match in_namespace(self.namespace.as_deref(), end) {
            Ok(has_closed_gate) => self.state.locked().is_gate_closed |= has_closed_gate,
            Err(error) => tracing::warn!(%error, "failed to reset the connections of deleted Services"),
        }
    }

    /// Ends the connections that this host only forwards, because it shuts down. `pod_ranges` are its own. The other tasks
    /// must have stopped.
    pub(crate) async fn end_forwarded(self, pod_ranges: Vec<IpNet>) {
        let ended = spawn_in_namespace(self.namespace.clone(), move || {
            let local = [self.local_networks()?, pod_ranges].concat();
            departure::end_forwarded(&IpNet::aggregate(&local), &self.inventory);
            Ok(())
        });
        if let Err(error) = ended.await.flatten() {
            tracing::warn!(%error, "failed to reset the connections that this host forwards");
        }
    }

    /// Starts a scan for the Services that were recorded since the last call. The kernel must have their rules.
    pub(crate) fn mark_programmed(&self) {
        let mut state = self.state.locked();
        let planned = std::mem::take(&mut state.planned);
        let withdrawn = state.addresses.take_withdrawn();
        let was_gate_closed = std::mem::take(&mut state.is_gate_closed);
        if !planned.is_empty() || !withdrawn.is_empty() || was_gate_closed {
            state.is_gate_due |= was_gate_closed;
            state.due.extend(planned.into_iter().map(|name| (name, 0)));
            state.withdrawn.extend(withdrawn);
            self.programmed.notify_one();
        }
    }

    async fn run(self) {
        self.open_gate().await;
        loop {
            let is_rescan_due = !self.state.locked().due.is_empty();
            let is_gate_due = self.state.locked().is_gate_due;
            tokio::select! {
                () = self.programmed.notified() => {}
                () = tokio::time::sleep(RESCAN_DELAY), if is_rescan_due => {}
                () = tokio::time::sleep(GATE_RETRY_DELAY), if is_gate_due => {}
            }
            self.open_gate().await;
            self.end_withdrawn().await;
            let due = std::mem::take(&mut self.state.locked().due);
            let started = Instant::now();
            let resets = self.clone();
            let names = Vec::from_iter(due.keys().cloned());
            let scanned = spawn_in_namespace(self.namespace.clone(), move || resets.scan(&names)).await;
            let is_clean = match scanned.flatten() {
                Ok(0) => true,
                Ok(connections) => {
                    tracing::info!(connections, "reset the connections to endpoints that are not ready");
                    false
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to reset the connections to endpoints that are not ready");
                    false
                }
            };
            let limit = if is_clean { 2 } else { MAX_SCANS };
            for (name, scans) in due.into_iter().filter(|(_, scans)| scans + 1 < limit) {
                self.state.locked().due.entry(name).or_insert(scans + 1);
            }
            tokio::time::sleep((started.elapsed() * PAUSE_FACTOR).min(MAX_PAUSE)).await;
        }
    }

    /// Lets new connections pass again, if that is due.
    async fn open_gate(&self) {
        if !std::mem::take(&mut self.state.locked().is_gate_due) {
            return;
        }
        let remove = || keeper::remove_closing().map_err(io::Error::other);
        if let Err(error) = spawn_in_namespace(self.namespace.clone(), remove).await.flatten() {
            tracing::warn!(%error, "cannot remove the rules that hold back new connections; retrying");
            self.state.locked().is_gate_due = true;
        }
        self.inventory.release_tables(|id| id.name == CLOSING_TABLE);
    }

    /// Resets the connections from other hosts to the withdrawn addresses. Those of local clients go on.
    async fn end_withdrawn(&self) {
        let withdrawn = std::mem::take(&mut self.state.locked().withdrawn);
        if withdrawn.is_empty() {
            return;
        }
        let resets = self.clone();
        let ended = spawn_in_namespace(self.namespace.clone(), move || {
            let local = resets.local_networks()?;
            let is_cut_off = |connection: &OpenConnection| {
                let address = connection.flow.destination.ip();
                let is_withdrawn = withdrawn.contains(&address) && !resets.state.locked().addresses.is_in_use(address);
                is_withdrawn && connection.is_to_service() && !departure::is_in(&local, connection.client)
            };
            let connections = list_open(&Family::ALL, is_cut_off)?;
            reset_and_wait(connections, std::time::Instant::now() + WITHDRAWAL_RESET_TIME)
        });
        if let Err(error) = ended.await.flatten() {
            tracing::warn!(%error, "failed to reset the connections to withdrawn LoadBalancer addresses");
        }
    }

    /// Returns the addresses of this host and the networks of its guests. Blocks.
    fn local_networks(&self) -> io::Result<Vec<IpNet>> {
        let guests = self.state.locked().guests.clone();
        Ok([host::local_networks()?, guests].concat())
    }

    /// Resets the connections of the Services `names`, and returns how many there were. Blocks.
    fn scan(&self, names: &[NamespacedName]) -> io::Result<usize> {
        let mut owners: BTreeMap<(Frontend, SocketAddr), &NamespacedName> = BTreeMap::new();
        for name in names {
            owners.extend(self.target(name).iter().flat_map(|target| target.closed()).map(|key| (*key, name)));
        }
        let is_closed = |flow: &Flow| {
            [Some(flow.destination.ip()), None].into_iter().any(|address| {
                let frontend = Frontend { protocol: flow.protocol, address, port: flow.destination.port() };
                let key = (frontend, flow.answered_from);
                owners.get(&key).and_then(|name| self.target(name)).is_some_and(|target| target.closed().contains(&key))
            })
        };
        let scan_family = |family: Family| {
            let in_family = owners.keys().filter(|(_, endpoint)| Family::from_ip(endpoint.ip()) == family);
            let candidates: Vec<FlowSelector> = in_family
                .map(|&(frontend, endpoint)| FlowSelector { family, frontend, answered: ReplySource::By(endpoint) })
                .collect();
            if candidates.is_empty() {
                Ok(0)
            } else {
                reset_connections(family, &candidates, is_closed, &self.follow_ups)
            }
        };
        // A failure in one family must not skip the other.
        Family::ALL.map(scan_family).into_iter().sum()
    }

    fn target(&self, name: &NamespacedName) -> Option<Arc<Target>> {
        self.state.locked().services.get(name).cloned()
    }
}
