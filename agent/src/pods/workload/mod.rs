//! Discovers the workloads on this host and registers them as pods of this node, without a kubelet.
//!
//! Each source (manifest files, systemd units, containers) is scanned repeatedly. The scans are merged into
//! [`DesiredPods`], which is compared with the node's pods, and the differences are written to the servers.
//!
//! Invariant: correctness never depends on an event. Events only trigger the next scan early, so changes made while the
//! agent was down are found when it restarts.

mod bindings;
mod bound;
pub mod container;
pub mod containers;
pub mod desired;
mod directory_watch;
pub(crate) mod discovered;
pub mod exposure;
mod files;
pub mod hold;
pub(crate) mod inactive;
pub mod local;
mod outcome;
mod pod_tracker;
pub(crate) mod probe_link;
pub mod reconcile;
pub mod replicas;
pub mod report;
pub(crate) mod restart;
pub mod sockets;
pub mod spec;
pub mod systemd;
pub(crate) mod unit_files;
mod unit_name;
pub mod unit_section;
pub mod units;
mod write;

use crate::cluster::view::shared::{SharedView, Subscription};
use crate::cluster::view::subscription::Interest;
use crate::host::boot::Boot;
use crate::plan::published::PublishedPort;
pub(crate) use containers::departures::ContainerHost;
use containers::departures::{DepartureWatch, Departures};
use containers::link::{EngineLink, Inventory};
use desired::{DesiredPods, SourceSnapshot, SourceState, SourceStates, UNREADABLE_GRACE_MS, UnitStatus, WorkloadState};
use discovered::Discovered;
use fairlead_proto::model::workload::Source;
use fairlead_proto::tasks::output_or_log;
use fairlead_proto::v1::Pod;
use fairlead_proto::view::NamespacedName;
use futures::future::OptionFuture;
use local::LocalWorkloads;
use pod_tracker::{PodTracker, copy_pods};
use probe_link::ProbeLink;
use reconcile::plan_writes;
use replicas::Owners;
use report::WorkloadReporter;
use sockets::{Engines, Sockets};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use systemd::Bus;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use unit_name::Aliases;
use units::UnitOutcomes;
use write::PodWriter;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::workload::*;

/// The default directory of workload manifests.
pub const DEFAULT_DIR: &str = "/etc/fairlead/workloads.d";
/// Capacity of the channel that carries scan results.
const SCAN_CHANNEL_CAPACITY: usize = 16;
/// Maximum time between two reconciliations.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(30);
/// How long to wait for the view to include the agent's own writes.
const VIEW_SYNC_TIMEOUT: Duration = Duration::from_millis(500);

/// Receives the workloads declared on this host. The value is `None` until every source has been scanned once or has
/// failed.
pub type LocalWorkloadsReceiver = watch::Receiver<Option<Arc<LocalWorkloads>>>;

/// Configures the sources of workloads.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// The manifest directory. `None` selects [`DEFAULT_DIR`], which need not exist.
    pub dir: Option<PathBuf>,
    /// How to connect to systemd.
    pub systemd: Bus,
    /// The container engine sockets to scan.
    pub containers: Sockets,
}

/// The result of one scan of a source.
#[derive(Debug)]
pub struct ScanResult {
    /// The source that was scanned.
    pub source: Source,
    /// The container engine socket that was scanned, as in [`sockets::Socket::scope`]; empty for other sources.
    pub scope: String,
    /// What the scan found, or why it failed.
    pub found: Result<SourceSnapshot, String>,
}

impl ScanResult {
    /// Creates the result for a source that has no scopes.
    fn new(source: Source, found: Result<SourceSnapshot, String>) -> Self {
        Self { source, scope: String::new(), found }
    }
}

/// The state and channels that [`WorkloadController`] shares with the agent's other tasks.
pub struct WorkloadContext {
    /// The name of this node.
    pub node: String,
    /// The node's view, which includes its pods.
    pub shared: Arc<SharedView>,
    /// The current connection to a server, if there is one.
    pub channel: watch::Receiver<Option<Channel>>,
    /// Publishes the local workloads to each [`LocalWorkloadsReceiver`].
    pub locals: watch::Sender<Option<Arc<LocalWorkloads>>>,
    /// Holds the workload report and events to send to the servers.
    pub report: Arc<WorkloadReporter>,
    /// Publishes each container engine's published ports to the data plane. An entry saved by the previous agent run
    /// stays until its engine is scanned, disabled or unreadable for too long.
    pub published: watch::Sender<BTreeMap<Source, Vec<PublishedPort>>>,
}

/// The task that keeps this node's pods in sync with the workloads on the host.
pub struct WorkloadController {
    settings: Settings,
    /// The run ID of workloads in files.
    boot_name: String,
    engines: Engines,
    context: WorkloadContext,
    /// The systemd units that workload files refer to.
    referenced_units: watch::Sender<BTreeSet<String>>,
    aliases: watch::Sender<Aliases>,
    unit_outcomes: watch::Sender<UnitOutcomes>,
    engine_link: EngineLink,
    /// `None` if the agent does not look at its host's network.
    container_host: Option<ContainerHost>,
    departures: Departures,
    /// The published ports as the engines have reported them, including those of departed containers.
    reported_ports: BTreeMap<Source, Vec<PublishedPort>>,
    probe_link: ProbeLink,
    restart_holds: restart::Holds,
    sources: SourceStates,
    desired: Arc<DesiredPods>,
    discovered: watch::Sender<Option<Arc<Discovered>>>,
    /// The owners that `desired` was computed with; `None` if there was no view.
    owners: Option<Owners>,
    /// Whether a source's state has changed since `desired` was computed.
    stale: bool,
    /// When the next unreadable source expires, at which point `desired` must be recomputed.
    next_expiry_ms: Option<u64>,
    pods: PodTracker,
    pod_changes: Subscription,
    writer: PodWriter,
    /// UIDs of the pods that this agent marked for deletion.
    marked_uids: BTreeSet<String>,
    started_at: Instant,
}

impl WorkloadController {
    /// Creates the task.
    ///
    /// # Errors
    /// Returns an error if too many container sockets are configured.
    pub fn new(settings: Settings, context: impl Into<WorkloadContext>) -> Result<Self, String> {
        let context: WorkloadContext = context.into();
        let dir_is_explicit = settings.dir.is_some();
        let mut sources: SourceStates = Source::ALL.map(|source| (source, SourceState::disabled())).into();
        sources.insert(Source::File, SourceState::pending(0, dir_is_explicit));
        if settings.systemd != Bus::Off {
            sources.insert(Source::Systemd, SourceState::pending(0, settings.systemd != Bus::Auto));
        }
        let engines = Engines::new(&settings.containers)?;
        let reported_ports = context.published.borrow().clone();
        Ok(Self {
            engines,
            settings,
            boot_name: Boot::current().name(),
            pod_changes: context.shared.follow(Interest::Pods),
            context,
            referenced_units: watch::Sender::new(BTreeSet::new()),
            aliases: watch::Sender::default(),
            unit_outcomes: watch::Sender::default(),
            engine_link: EngineLink::default(),
            container_host: None,
            departures: Departures::default(),
            reported_ports,
            probe_link: ProbeLink::default(),
            restart_holds: restart::Holds::default(),
            sources,
            desired: Arc::default(),
            discovered: watch::Sender::default(),
            owners: None,
            stale: true,
            next_expiry_ms: None,
            pods: PodTracker::default(),
            writer: PodWriter::default(),
            marked_uids: BTreeSet::new(),
            started_at: Instant::now(),
        })
    }

    /// Returns a receiver of the aliases of the workloads' units.
    pub(crate) fn aliases(&self) -> watch::Receiver<Aliases> {
        self.aliases.subscribe()
    }

    /// Returns a receiver of the state of the workloads' units.
    pub(crate) fn unit_outcomes(&self) -> watch::Receiver<UnitOutcomes> {
        self.unit_outcomes.subscribe()
    }

    /// Sets the link through which other tasks reach those of the container engines, and the containers' host.
    pub(crate) fn with_engines(self, engine_link: EngineLink, container_host: Option<ContainerHost>) -> Self {
        Self { engine_link, container_host, ..self }
    }

    /// Sets the name of the host's boot, as the agent has recorded it.
    pub(crate) fn with_boot_name(self, boot_name: String) -> Self {
        Self { boot_name, ..self }
    }

    /// Returns a receiver of all that is known about the workloads.
    pub(crate) fn discovered(&self) -> watch::Receiver<Option<Arc<Discovered>>> {
        self.discovered.subscribe()
    }

    /// Returns the channels between this task and the probes.
    pub(crate) fn probe_link(&self) -> ProbeLink {
        self.probe_link.clone()
    }

    /// Returns the holds with which restarts drain workloads.
    pub(crate) fn restart_holds(&self) -> restart::Holds {
        self.restart_holds.clone()
    }

    /// Runs until cancelled.
    pub async fn run(mut self, cancel: CancellationToken) {
        let (scan_sender, mut scans) = mpsc::channel(SCAN_CHANNEL_CAPACITY);
        let mut source_tasks = JoinSet::new();
        let dir = self.settings.dir.clone().unwrap_or_else(|| DEFAULT_DIR.into());
        source_tasks.spawn(files::watch(
            dir,
            self.boot_name.clone(),
            scan_sender.clone(),
            self.engine_link.requests.clone(),
        ));
        if self.settings.systemd != Bus::Off {
            source_tasks.spawn(units::run_with_aliases(
                self.settings.systemd.clone(),
                self.referenced_units.subscribe(),
                self.aliases.clone(),
                self.unit_outcomes.clone(),
                scan_sender.clone(),
            ));
        }
        for socket in self.engines.sockets() {
            let (link, bus) = (self.engine_link.clone(), self.settings.systemd.clone());
            source_tasks.spawn(containers::watch_engine(socket.clone(), link, bus, scan_sender.clone()));
        }
        drop(scan_sender);
        let mut departure_watch = None;
        if let Some(host) = self.container_host.take() {
            let sources = self.engines.sockets().map(|socket| (socket.path.clone(), socket.source)).collect();
            let (watch, saver) = DepartureWatch::open(host, self.engine_link.clone(), sources).await;
            departure_watch = Some(watch);
            source_tasks.spawn(saver);
        }
        let mut channel = self.context.channel.clone();
        let mut exec_denied = self.probe_link.exec_denied.subscribe();
        let mut restart_holds = self.restart_holds.subscribe();
        let mut wait = Duration::ZERO;
        loop {
            tokio::select! {
                () = cancel.cancelled() => return,
                scan = scans.recv() => match scan {
                    Some(scan) => self.apply_scan(scan),
                    // All source tasks have exited, which does not normally happen.
                    None => return,
                },
                () = self.relevant_pod_changed() => {}
                Some(()) = OptionFuture::from(departure_watch.as_mut().map(DepartureWatch::changed)) => {}
                changed = channel.changed() => if changed.is_err() { return },
                Ok(()) = exec_denied.changed() => {}
                Ok(()) = restart_holds.changed() => self.stale = true,
                Some(joined) = source_tasks.join_next() => drop(output_or_log("workload source", joined)),
                () = tokio::time::sleep(wait) => {}
            }
            // This comes first, so that the scans are no older than the claims by which it judges.
            if let Some(watch) = &mut departure_watch {
                let departures = watch.refresh().await;
                self.stale |= departures != self.departures;
                self.departures = departures;
            }
            while let Ok(scan) = scans.try_recv() {
                self.apply_scan(scan);
            }
            self.pod_changes.mark_seen();
            wait = tokio::select! {
                () = cancel.cancelled() => return,
                wait = self.reconcile_once() => wait,
            };
        }
    }

    /// Waits for a change to a pod that may need a write. Cancel safe.
    async fn relevant_pod_changed(&mut self) {
        let Self { context, pods, pod_changes, desired, .. } = self;
        loop {
            pod_changes.changed().await;
            let is_relevant = pod_changes.take(|view, changes| pods.update(view, &changes, &context.node, desired));
            if is_relevant == Some(true) {
                return;
            }
        }
    }

    fn apply_scan(&mut self, scan: ScanResult) {
        let now = self.now_ms();
        let socket_state = self.engines.state_mut(scan.source, &scan.scope);
        let state = socket_state.unwrap_or_else(|| self.sources.entry(scan.source).or_default());
        let previous = state.clone();
        state.record_scan(scan.found, now);
        self.stale |= *state != previous;
        if scan.source == Source::File {
            let specs = state.found.iter().flat_map(|found| &found.workloads).map(|workload| &workload.form);
            let referenced_units: BTreeSet<String> = specs.filter_map(|spec| spec.unit.clone()).collect();
            self.referenced_units
                .send_if_modified(|previous| std::mem::replace(previous, referenced_units.clone()) != referenced_units);
        }
        // A name that systemd has not been asked about yet may be an alias of a running unit. Without details, the
        // unit's state is unknown.
        if let Some(found) = self.sources.get_mut(&Source::Systemd).and_then(|state| state.found.as_mut()) {
            for name in &*self.referenced_units.borrow() {
                found.units.entry(name.clone()).or_insert(UnitStatus { state: WorkloadState::Stopped, details: None });
            }
        }
    }

    /// Returns the milliseconds since this task was created.
    fn now_ms(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Recomputes `desired` if its inputs changed. `current_pods` is this node's workload pods, if there is a view.
    fn update_desired(&mut self, current_pods: Option<&BTreeMap<NamespacedName, Pod>>) {
        let now = self.now_ms();
        // Names that were chosen without a view are not binding.
        let empty = DesiredPods::default();
        let chosen = if self.owners.is_some() { &*self.desired } else { &empty };
        let owners = current_pods.map(|current_pods| Owners::new(current_pods, &self.context.node, chosen));
        if !self.stale && owners == self.owners && self.next_expiry_ms.is_none_or(|due| due > now) {
            return;
        }
        self.publish_ports(now);
        self.sources.extend(sockets::ENGINES.map(|source| (source, self.engines.merged(source, now))));
        let mut desired = desired::desired_pods(
            &self.sources,
            &self.context.node,
            now,
            owners.as_ref().unwrap_or(&Owners::default()),
        );
        desired.mark_departed(&self.departures.workloads);
        desired.mark_stopping(&self.restart_holds.runs());
        self.desired = Arc::new(desired);
        if !self.engines.states().any(SourceState::is_pending) {
            self.engine_link.has_scanned.send_if_modified(|has_scanned| !std::mem::replace(has_scanned, true));
        }
        let sources = || self.sources.values().chain(self.engines.states());
        if !sources().any(SourceState::is_pending) {
            self.probe_link.publish(&self.desired);
            self.context.locals.send_replace(Some(Arc::new(local::local_workloads(&self.desired))));
        }
        self.next_expiry_ms = next_expiry(sources(), now);
        self.owners = owners;
        self.stale = false;
    }

    fn publish_discovered(&self) {
        let inventories = self.engine_link.inventories.borrow();
        let is_behind = |inventory: &Inventory| {
            inventory.containers.iter().any(|container| container.is_pending || inventory.error.is_some())
        };
        let has_scanned = !self.sources.values().chain(self.engines.states()).any(SourceState::is_pending);
        let new = Discovered {
            desired: self.desired.clone(),
            containers: inventories.values().flat_map(|inventory| inventory.running.iter().cloned()).collect(),
            bridge_ports: self.departures.bridge_ports.clone(),
            has_scanned,
            is_engine_behind: !has_scanned || inventories.values().any(is_behind),
        };
        self.discovered.send_if_modified(|old| old.replace(Arc::new(new)) != *old);
    }

    /// Tells the data plane the published ports, except those that lead to the address of a container that is gone.
    fn publish_ports(&mut self, now_ms: u64) {
        self.engines.update_published(&mut self.reported_ports, now_ms);
        let mut ports = self.reported_ports.clone();
        for (source, ports) in &mut ports {
            ports.retain(|port| !self.departures.addresses.contains(&(*source, port.container.ip())));
        }
        self.context.published.send_if_modified(|published| std::mem::replace(published, ports) != *published);
    }

    /// Writes the differences between the desired and current pods, and reports problems. Returns how long to wait
    /// before the next pass.
    async fn reconcile_once(&mut self) -> Duration {
        let taken = self.pod_changes.take(|view, changes| {
            self.pods.update(view, &changes, &self.context.node, &self.desired);
            (view.revision, copy_pods(view, self.pods.names()))
        });
        let (revision, mut current_pods) = taken.unwrap_or_default();
        self.update_desired((revision > 0).then_some(&current_pods));
        self.publish_discovered();
        // Other pods matter only if they have the name of a workload.
        let missing = self.desired.pods.keys().filter(|name| !current_pods.contains_key(*name));
        let mut conflicting = self.context.shared.with_view(|view| copy_pods(view, missing));
        current_pods.append(&mut conflicting);
        self.prune_marked_uids(&current_pods);
        let plan = plan_writes(&self.desired, &current_pods, &self.context.node, &self.marked_uids);
        // Without a view the current pods are unknown, so write nothing.
        let can_write = revision > 0 && self.context.channel.borrow().is_some();
        let mut wait = RECONCILE_INTERVAL;
        if can_write {
            let outcome = self.writer.write(&mut self.context.channel, &self.context.node, plan.ops).await;
            self.marked_uids.extend(outcome.marked);
            self.wait_for_revision(outcome.revision).await;
            wait = wait.min(outcome.again.unwrap_or(wait));
        }
        let problems = self.desired.problems.iter().chain(&plan.problems).map(ToString::to_string);
        let problems =
            problems.chain(self.writer.rejections()).chain(self.probe_link.problems(&self.desired)).collect();
        if self.context.report.update(&self.desired, problems) && can_write {
            self.writer.send_events(&self.context.channel, &self.context.node, &self.context.report).await;
        }
        let due = self.next_expiry_ms.map_or(wait, |due| Duration::from_millis(due.saturating_sub(self.now_ms())));
        wait.min(due)
    }

    /// Waits briefly for the view to reach `revision`, so that the next pass does not compare against pods from before
    /// the writes.
    async fn wait_for_revision(&self, revision: u64) {
        let mut view = self.context.shared.follow(Interest::Revision);
        let reached = async {
            while self.context.shared.with_view(|view| view.revision) < revision {
                view.changed().await;
            }
        };
        let _ = tokio::time::timeout(VIEW_SYNC_TIMEOUT, reached).await;
    }

    fn prune_marked_uids(&mut self, current_pods: &BTreeMap<NamespacedName, Pod>) {
        let existing_uids: BTreeSet<&str> = current_pods
            .values()
            .filter_map(|pod| pod.metadata.as_ref())
            .map(|metadata| metadata.uid.as_str())
            .collect();
        self.marked_uids.retain(|uid| existing_uids.contains(uid.as_str()));
    }
}

/// Returns when the next unreadable source expires.
fn next_expiry<'a>(sources: impl Iterator<Item = &'a SourceState>, now_ms: u64) -> Option<u64> {
    let expiries = sources.filter_map(|state| state.unreadable.as_ref()).map(|(since, _)| since + UNREADABLE_GRACE_MS);
    expiries.filter(|expiry| *expiry > now_ms).min()
}
