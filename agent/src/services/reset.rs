//! Resets the connections that [`crate::plan::closing`] selects.
//!
//! The reconciler reports each annotated Service before it changes the rules, and again once the kernel has them. Only
//! then is the conntrack table scanned, so a client that reconnects at once reaches a current endpoint. The scan
//! depends on the current state alone, so the first one also covers the time in which no agent ran.
//!
//! Invariant: a connection is judged by a state that is newer than the connection. One to an endpoint that became ready
//! during a scan is therefore kept.

use crate::kernel::linux::{reset_connections, spawn_in_namespace};
use crate::plan::closing::{ClosedEndpoints, closed_endpoints_with};
use crate::plan::flows::{Flow, FlowSelector, Frontend, ReplySource};
use crate::plan::{Family, NodeFacts};
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::tasks::Tasks;
use fairlead_proto::view::{NamespacedName, NodeView, ServiceView};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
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

/// The reconciler's handle to the task that resets connections. Clones share the state.
#[derive(Clone, Default)]
pub(crate) struct Resets {
    state: Arc<Mutex<State>>,
    programmed: Arc<Notify>,
}

#[derive(Default)]
struct State {
    services: BTreeMap<NamespacedName, Arc<Target>>,
    /// The Services whose changes are not in the kernel yet.
    planned: BTreeSet<NamespacedName>,
    /// The Services that wait for a scan, each with the number of scans since its last change.
    due: BTreeMap<NamespacedName, u32>,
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
    mode: &str,
    namespace: Option<PathBuf>,
    tasks: &mut Tasks,
    cancel: &CancellationToken,
) -> Option<Resets> {
    if mode == "dry-run" {
        return None;
    }
    let (resets, cancel) = (Resets::default(), cancel.clone());
    let work = resets.clone().run(namespace);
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
        }
        let mut shared_facts = None;
        for name in changed.into_iter().flatten().chain(all.into_iter().flatten()) {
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

    /// Starts a scan for the Services that were recorded since the last call. The kernel must have their rules.
    pub(crate) fn mark_programmed(&self) {
        let mut state = self.state.locked();
        let planned = std::mem::take(&mut state.planned);
        if !planned.is_empty() {
            state.due.extend(planned.into_iter().map(|name| (name, 0)));
            self.programmed.notify_one();
        }
    }

    async fn run(self, namespace: Option<PathBuf>) {
        loop {
            let is_rescan_due = !self.state.locked().due.is_empty();
            tokio::select! {
                () = self.programmed.notified() => {}
                () = tokio::time::sleep(RESCAN_DELAY), if is_rescan_due => {}
            }
            let due = std::mem::take(&mut self.state.locked().due);
            let started = Instant::now();
            let resets = self.clone();
            let names = Vec::from_iter(due.keys().cloned());
            let scanned = spawn_in_namespace(namespace.clone(), move || resets.scan(&names)).await;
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
            if candidates.is_empty() { Ok(0) } else { reset_connections(family, &candidates, is_closed) }
        };
        // A failure in one family must not skip the other.
        Family::ALL.map(scan_family).into_iter().sum()
    }

    fn target(&self, name: &NamespacedName) -> Option<Arc<Target>> {
        self.state.locked().services.get(name).cloned()
    }
}
