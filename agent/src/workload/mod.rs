//! Discovers the workloads on this host and registers them as pods of this node, without a kubelet.
//!
//! Each source (manifest files, systemd units, containers) is scanned repeatedly. The scans are merged into
//! [`DesiredPods`], which is compared with the node's pods, and the differences are written to the servers.
//!
//! Invariant: correctness never depends on an event. Events only trigger the next scan early, so changes made while the
//! agent was down are found when it restarts.

mod bindings;
pub mod container;
pub mod containers;
pub mod desired;
mod files;
pub mod form;
pub mod hold;
pub mod local;
pub mod reconcile;
pub mod replicas;
pub mod report;
pub mod section;
pub mod sockets;
pub mod systemd;
pub mod units;
mod write;

use crate::plan::published::PublishedPort;
use crate::view::shared::Shared;
use desired::{Desired, Found, PATIENCE_MS, Word, Words};
use fairlead_proto::model::workload::Source;
use fairlead_proto::v1::Pod;
use fairlead_proto::view::NamespacedName;
use local::Locals;
use reconcile::reconcile;
use replicas::Owners;
use report::Report;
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
use write::Writes;

/// The default directory of workload manifests.
pub const DEFAULT_DIR: &str = "/etc/fairlead/workloads.d";
/// Capacity of the channel that carries scan results.
const READINGS: usize = 16;
/// Maximum time between two reconciliations.
const COMPARE_EVERY: Duration = Duration::from_secs(30);
/// How long to wait for the view to include the agent's own writes.
const VIEW_WAIT: Duration = Duration::from_millis(500);

/// Receives the workloads declared on this host. The value is `None` until every source has been scanned once or has
/// failed.
pub type Told = watch::Receiver<Option<Arc<Locals>>>;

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
pub struct Reading {
    /// The source that was scanned.
    pub source: Source,
    /// The container engine socket that was scanned, as in [`sockets::Socket::scope`]; empty for other sources.
    pub scope: String,
    /// What the scan found, or why it failed.
    pub found: Result<Found, String>,
}

impl Reading {
    /// Creates the result for a source that has no scopes.
    fn new(source: Source, found: Result<Found, String>) -> Self {
        Self { source, scope: String::new(), found }
    }
}

/// The state and channels that [`WorkloadController`] shares with the agent's other tasks.
pub struct Links {
    /// The name of this node.
    pub node: String,
    /// The node's view, which includes its pods.
    pub shared: Arc<Shared>,
    /// The current connection to a server, if there is one.
    pub channel: watch::Receiver<Option<Channel>>,
    /// Publishes the local workloads to each [`LocalWorkloadsReceiver`].
    pub locals: watch::Sender<Option<Arc<Locals>>>,
    /// Holds the workload report and events to send to the servers.
    pub report: Arc<Report>,
    /// Publishes each container engine's published ports to the data plane. An entry saved by the previous agent run
    /// stays until its engine is scanned, disabled or unreadable for too long.
    pub published: watch::Sender<BTreeMap<Source, Vec<PublishedPort>>>,
}

/// The task that keeps this node's pods in sync with the workloads on the host.
pub struct Workloads {
    settings: Settings,
    engines: Engines,
    links: Links,
    /// The systemd units that workload files refer to.
    named: watch::Sender<BTreeSet<String>>,
    words: Words,
    desired: Desired,
    /// The owners that `desired` was computed with; `None` if there was no view.
    owners: Option<Owners>,
    /// Whether a source's state has changed since `desired` was computed.
    stale: bool,
    /// When the next unreadable source expires, at which point `desired` must be recomputed.
    due_ms: Option<u64>,
    writes: Writes,
    /// UIDs of the pods that this agent marked for deletion.
    marked: BTreeSet<String>,
    begun: Instant,
}

impl Workloads {
    /// Creates the task.
    ///
    /// # Errors
    /// Returns an error if too many container sockets are configured.
    pub fn new(settings: Settings, links: Links) -> Result<Self, String> {
        let asked = settings.dir.is_some();
        let mut words: Words = Source::ALL.map(|source| (source, Word::off())).into();
        words.insert(Source::File, Word::unread(0, asked));
        if settings.systemd != Bus::Off {
            words.insert(Source::Systemd, Word::unread(0, settings.systemd != Bus::Auto));
        }
        let engines = Engines::new(&settings.containers)?;
        Ok(Self {
            engines,
            settings,
            links,
            named: watch::Sender::new(BTreeSet::new()),
            words,
            desired: Desired::default(),
            owners: None,
            stale: true,
            due_ms: None,
            writes: Writes::default(),
            marked: BTreeSet::new(),
            begun: Instant::now(),
        })
    }

    /// Runs until cancelled.
    pub async fn run(mut self, cancel: CancellationToken) {
        let (readings, mut read) = mpsc::channel(READINGS);
        let mut sources = JoinSet::new();
        let dir = self.settings.dir.clone().unwrap_or_else(|| DEFAULT_DIR.into());
        sources.spawn(files::run(dir, readings.clone()));
        if self.settings.systemd != Bus::Off {
            sources.spawn(units::run(self.settings.systemd.clone(), self.named.subscribe(), readings.clone()));
        }
        for socket in self.engines.sockets() {
            sources.spawn(containers::follow(socket.clone(), readings.clone()));
        }
        drop(readings);
        let mut view = self.links.shared.subscribe_own();
        let mut channel = self.links.channel.clone();
        let mut wait = Duration::ZERO;
        loop {
            tokio::select! {
                () = cancel.cancelled() => return,
                reading = read.recv() => match reading {
                    Some(reading) => self.take(reading),
                    // All source tasks have exited, which does not normally happen.
                    None => return,
                },
                changed = view.changed() => if changed.is_err() { return },
                changed = channel.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(wait) => {}
            }
            while let Ok(reading) = read.try_recv() {
                self.take(reading);
            }
            view.borrow_and_update();
            wait = tokio::select! {
                () = cancel.cancelled() => return,
                wait = self.compare() => wait,
            };
        }
    }

    fn take(&mut self, reading: Reading) {
        let now = self.now_ms();
        let socket = self.engines.word_mut(reading.source, &reading.scope);
        let word = socket.unwrap_or_else(|| self.words.entry(reading.source).or_default());
        let before = word.clone();
        word.take(reading.found, now);
        self.stale |= *word != before;
        if reading.source == Source::File {
            let forms = word.found.iter().flat_map(|found| &found.workloads).map(|workload| &workload.form);
            let named: BTreeSet<String> = forms.filter_map(|form| form.unit.clone()).collect();
            self.named.send_if_modified(|before| std::mem::replace(before, named.clone()) != named);
        }
    }

    /// Returns the milliseconds since this task was created.
    fn now_ms(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Recomputes `desired` if its inputs changed. `current_pods` is this node's pods, if there is a view.
    fn update_desired(&mut self, have: Option<&BTreeMap<NamespacedName, Pod>>) {
        let now = self.now_ms();
        // Names that were chosen without a view are not binding.
        let none = Desired::default();
        let chosen = if self.owners.is_some() { &self.desired } else { &none };
        let owners = have.map(|have| Owners::new(have, &self.links.node, chosen));
        if !self.stale && owners == self.owners && self.due_ms.is_none_or(|due| due > now) {
            return;
        }
        self.links.published.send_if_modified(|published| self.engines.update_published(published, now));
        self.words.extend(sockets::ENGINES.map(|source| (source, self.engines.merged(source, now))));
        self.desired =
            desired::with_owners(&self.words, &self.links.node, now, owners.as_ref().unwrap_or(&Owners::default()));
        let words = || self.words.values().chain(self.engines.words());
        if !words().any(Word::is_awaited) {
            self.links.locals.send_replace(Some(Arc::new(local::locals(&self.desired))));
        }
        self.due_ms = end_of_patience(words(), now);
        self.owners = owners;
        self.stale = false;
    }

    /// Writes the differences between the desired and current pods, and reports problems. Returns how long to wait
    /// before the next pass.
    async fn compare(&mut self) -> Duration {
        let (revision, have) = self.links.shared.look(|view| (view.revision, view.pods.clone()));
        self.update_desired((revision > 0).then_some(&have));
        self.forget_marks(&have);
        let plan = reconcile(&self.desired, &have, (&self.links.node, &self.marked));
        // Without a view the current pods are unknown, so write nothing.
        let channel = self.links.channel.borrow().clone().filter(|_| revision > 0);
        let mut wait = COMPARE_EVERY;
        if let Some(channel) = &channel {
            let written = self.writes.write(channel, &self.links.node, plan.ops).await;
            self.marked.extend(written.marked);
            self.reach(written.revision).await;
            wait = wait.min(written.again.unwrap_or(wait));
        }
        let problems = self.desired.problems.iter().chain(&plan.problems).map(ToString::to_string);
        let problems = problems.chain(self.writes.refused()).collect();
        if self.links.report.tell(&self.desired, problems)
            && let Some(channel) = &channel
        {
            self.writes.tell(channel, &self.links.node, &self.links.report).await;
        }
        let due = self.due_ms.map_or(wait, |due| Duration::from_millis(due.saturating_sub(self.now_ms())));
        wait.min(due)
    }

    /// Waits briefly for the view to reach `revision`, so that the next pass does not compare against pods from before
    /// the writes.
    async fn reach(&self, revision: u64) {
        let mut view = self.links.shared.subscribe();
        let reached = async {
            while self.links.shared.look(|view| view.revision) < revision {
                if view.changed().await.is_err() {
                    return;
                }
            }
        };
        let _ = tokio::time::timeout(VIEW_WAIT, reached).await;
    }

    fn forget_marks(&mut self, have: &BTreeMap<NamespacedName, Pod>) {
        let there: BTreeSet<&str> =
            have.values().filter_map(|pod| pod.metadata.as_ref()).map(|metadata| metadata.uid.as_str()).collect();
        self.marked.retain(|uid| there.contains(uid.as_str()));
    }
}

/// Returns when the next unreadable source expires.
fn end_of_patience<'a>(words: impl Iterator<Item = &'a Word>, now_ms: u64) -> Option<u64> {
    let ends = words.filter_map(|word| word.unreadable.as_ref()).map(|(since, _)| since + PATIENCE_MS);
    ends.filter(|end| *end > now_ms).min()
}
