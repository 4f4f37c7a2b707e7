//! Workloads of this host: what runs here becomes pods of this node, without a kubelet.
//!
//! Sources (`files`, `units`, `containers`) read what is there, again and again; `desired` makes one answer of it,
//! `reconcile` compares that with the node's pods, `write` writes the difference. INVARIANT: nothing hangs on an event:
//! events only bring the next reading forward, so whatever happened while this agent was dead is found when it is back.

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
use crate::shared::Shared;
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

/// Where files are looked for.
pub const DEFAULT_DIR: &str = "/etc/fairlead/workloads.d";
/// Readings that wait.
const READINGS: usize = 16;
/// Longest time between two comparisons.
const COMPARE_EVERY: Duration = Duration::from_secs(30);
/// How long the view is waited for that has what was written.
const VIEW_WAIT: Duration = Duration::from_millis(500);

/// What this host says of its workloads; `None`: not all of it was read yet.
pub type Told = watch::Receiver<Option<Arc<Locals>>>;

/// Where workloads are looked for.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// Folder of manifests; `None` = the usual one, which need not be there.
    pub dir: Option<PathBuf>,
    /// Where systemd is spoken to.
    pub systemd: Bus,
    /// Where containers are asked for.
    pub containers: Sockets,
}

/// What a source read.
#[derive(Debug)]
pub struct Reading {
    /// Which one.
    pub source: Source,
    /// Which socket of a container engine, as in [`sockets::Socket::scope`]; empty for other sources.
    pub scope: String,
    /// What is there, or why that can't be told.
    pub found: Result<Found, String>,
}

impl Reading {
    /// A reading of a source that has no scopes.
    fn new(source: Source, found: Result<Found, String>) -> Self {
        Self { source, scope: String::new(), found }
    }
}

/// What the other tasks of the agent are told, and tell.
pub struct Links {
    /// Name of this node.
    pub node: String,
    /// The node's view, with its pods.
    pub shared: Arc<Shared>,
    /// The way to a server, while there is one.
    pub channel: watch::Receiver<Option<Channel>>,
    /// What the probes are to know, as in [`Told`].
    pub locals: watch::Sender<Option<Arc<Locals>>>,
    /// What the servers are to know.
    pub report: Arc<Report>,
    /// Ports that each container engine publishes, for the data plane. An entry from the previous run stays until its
    /// engine is read, turned off or unreadable for too long.
    pub published: watch::Sender<BTreeMap<Source, Vec<PublishedPort>>>,
}

/// The task.
pub struct Workloads {
    settings: Settings,
    engines: Engines,
    links: Links,
    /// Units that files name.
    named: watch::Sender<BTreeSet<String>>,
    words: Words,
    desired: Desired,
    /// The owners that `desired` was made with; `None` if there was no view.
    owners: Option<Owners>,
    /// Something was read, or stopped counting, since `desired` was made.
    stale: bool,
    /// When a source that can't be read stops counting, so that `desired` must be made anew.
    due_ms: Option<u64>,
    writes: Writes,
    /// Incarnations that this agent marked for deletion.
    marked: BTreeSet<String>,
    begun: Instant,
}

impl Workloads {
    /// Makes the task.
    ///
    /// # Errors
    /// There are too many container sockets.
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
                    // Every source has ended, and none of them does.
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

    /// Milliseconds since this task began.
    fn now_ms(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Recomputes `desired` if its inputs changed. `have` is this node's pods, if there is a view.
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

    /// Compares, writes and tells; how long to wait for the next time.
    async fn compare(&mut self) -> Duration {
        let (revision, have) = self.links.shared.look(|view| (view.revision, view.pods.clone()));
        self.update_desired((revision > 0).then_some(&have));
        self.forget_marks(&have);
        let plan = reconcile(&self.desired, &have, (&self.links.node, &self.marked));
        // Without a view, nobody knows what is there.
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

    /// Waits a little for the view that has what was written: else it would be compared with what was there before.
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

/// When the next source that can't be read stops counting.
fn end_of_patience<'a>(words: impl Iterator<Item = &'a Word>, now_ms: u64) -> Option<u64> {
    let ends = words.filter_map(|word| word.unreadable.as_ref()).map(|(since, _)| since + PATIENCE_MS);
    ends.filter(|end| *end > now_ms).min()
}
