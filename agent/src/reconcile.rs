//! Makes the kernel hold what the view asks for, and keeps it so.
//!
//! Wakes on a new view; every 30 s, whatever the churn, it reads the kernel back, names what somebody else changed and
//! repairs it; a kernel that tells of such changes is read when it does, and else every ten minutes. The kernel is called
//! from the loop, which blocks: it runs on a thread of its own. Meanwhile newer deltas fold, so a slow kernel coalesces.
//! Without servers, and when the agent stops, the rules stay.
//! INVARIANT: a revision is reported as applied only after the kernel took it.

mod audits;

use crate::audit::{self, AUDIT_SHARE, Audit};
use crate::budget::Budget;
use crate::drift::Drifts;
use crate::host::{HostController, Invalidated};
use crate::kernel::{Kernel, KernelError};
use crate::metrics::now;
use crate::plan::compile::Pace;
use crate::plan::ramp::Ramps;
use crate::plan::release::Releases;
use crate::plan::{Desired, Family, NodeFacts, Plane, Step, Style, compile};
use crate::shared::{ClusterFacts, Shared};
use crate::standing::Standing;
use crate::witness::{Ask, Witnesses};
use fairlead_proto::view::{NodeView, Touched};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Time between two readings of the kernel, unless it asks for another.
pub const AUDIT_EVERY: Duration = Duration::from_secs(30);
/// Readings of a huge kernel may take this much at once, if few were needed before (see `audit`).
const AUDIT_SAVINGS: Duration = Duration::from_secs(2);
/// First and longest wait before a refused change is tried again.
const RETRY: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));

/// What the kernel serves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Announcement (see [`Shared::announce`]) of the view that it serves, or was last tried with.
    pub version: u64,
    /// Highest revision that it serves.
    pub applied: u64,
    /// How long the last change took.
    pub took: Duration,
    /// Revision that it refuses, and why; `None`: it serves everything it was asked for.
    pub failed: Option<(u64, String)>,
}

/// The loop.
pub struct Reconcile<P: Plane> {
    shared: Arc<Shared>,
    kernel: Arc<dyn Kernel<P>>,
    facts: NodeFacts,
    progress: watch::Sender<Progress>,
    audit_every: Duration,
    /// The kernel tells when somebody else changed it.
    hears: bool,
    /// What the kernel should hold; `None` before the first view.
    desired: Option<Desired<P>>,
    /// Revision that `desired` was compiled from.
    revision: u64,
    /// Announcement of that view.
    version: u64,
    /// The kernel is known to hold `desired`.
    known: bool,
    style: Style,
    retry: Duration,
    retry_at: Option<Instant>,
    audit: Option<Audit<P>>,
    audit_at: Instant,
    readings: Budget,
    /// No reading before, since the last ones took so long.
    rest_until: Instant,
    /// Why the last reading failed: that is said once.
    unreadable: Option<String>,
    /// Somebody else changed the kernel since the last reading began.
    noticed: bool,
    ramps: Ramps,
    releases: Releases,
    /// What the time of ramps counts from.
    epoch: Instant,
    /// When `desired` was last compiled, milliseconds since then.
    paced_at: u64,
    /// When time changes it; `None`: it doesn't, or it came while there is no view to compile.
    step_at: Option<Instant>,
    /// What the kernel remembers of before our start was looked through.
    watched: bool,
    /// Those who read the kernel beside this loop.
    witnesses: Witnesses<P>,
    drifts: Arc<Drifts>,
    standing: Arc<Standing>,
    /// `None`: the host is neither examined nor changed.
    host: Option<HostController>,
    /// `facts` changed since they were last published.
    facts_changed: bool,
}

/// What is to be done.
enum Round<P: Plane> {
    /// The kernel holds what `desired` was before these ops.
    Step(Vec<P::Op>),
    /// It must be read.
    Whole,
}

impl<P: Plane> Reconcile<P> {
    /// Makes the loop.
    #[must_use]
    pub fn new(
        shared: Arc<Shared>,
        kernel: Arc<dyn Kernel<P>>,
        facts: NodeFacts,
        progress: watch::Sender<Progress>,
    ) -> Self {
        let audit_every = kernel.audit_every();
        Self {
            shared,
            kernel,
            facts,
            progress,
            audit_every,
            hears: false,
            desired: None,
            revision: 0,
            version: 0,
            known: false,
            style: Style::Edit,
            retry: RETRY.0,
            retry_at: None,
            audit: None,
            audit_at: Instant::now() + audit_every,
            readings: Budget::new(AUDIT_SHARE, AUDIT_SAVINGS, Instant::now().into()),
            rest_until: Instant::now(),
            unreadable: None,
            noticed: false,
            ramps: Ramps::default(),
            releases: Releases::default(),
            epoch: Instant::now(),
            paced_at: 0,
            step_at: None,
            watched: false,
            witnesses: Witnesses::default(),
            drifts: Arc::default(),
            standing: Arc::default(),
            host: None,
            facts_changed: false,
        }
    }

    /// With those who ask what it does, and the book of what it repaired.
    #[must_use]
    pub fn watched(mut self, asks: mpsc::Receiver<Ask<P>>, drifts: Arc<Drifts>) -> Self {
        self.witnesses = Witnesses::new(asks);
        self.drifts = drifts;
        self
    }

    /// With whom it tells that it turns.
    #[must_use]
    pub fn tells(mut self, standing: Arc<Standing>) -> Self {
        self.standing = standing;
        self
    }

    /// With the controller of the host's settings.
    #[must_use]
    pub fn with_host(mut self, host: Option<HostController>) -> Self {
        self.host = host;
        self
    }

    /// With another time between readings.
    #[must_use]
    pub fn audit_every(mut self, every: Duration) -> Self {
        self.audit_every = every;
        self
    }

    /// Runs until cancelled; removes nothing at its end.
    pub async fn run(mut self, cancel: CancellationToken) {
        let mut version = self.shared.subscribe();
        let mut noticed = None;
        let standing = self.standing.clone();
        loop {
            standing.works();
            self.version = *version.borrow_and_update();
            if let Some(round) = self.take() {
                self.bring_about(round);
            } else if self.known {
                self.apply_host_settings();
                self.note_version();
            }
            // Not before: a kernel that has to tell of its first thousands of elements takes half as long again.
            if self.known && noticed.is_none() {
                noticed = Some(self.watch());
            }
            let (retry_at, step_at) = (self.retry_at, self.step_at);
            standing.waits();
            tokio::select! {
                () = cancel.cancelled() => return,
                changed = version.changed() => if changed.is_err() { return },
                () = host_changed(&mut self.host) => {}
                () = sleep_until(retry_at) => self.retry_at = None,
                () = sleep_until(step_at) => self.step_at = None,
                read = audit::read(&mut self.audit) => {
                    standing.works();
                    self.judge(read);
                }
                told = told(&mut noticed), if self.hears => match told {
                    Some(()) => self.notice(),
                    None => self.listen_no_more(),
                },
                ask = self.witnesses.asked() => self.witnesses.answer(ask, self.desired.as_ref(), self.revision),
                () = tokio::time::sleep_until(self.audit_at), if self.audit.is_none() => self.begin_audit(),
                () = standing.asked() => standing.answer(),
            }
        }
    }

    /// Compiles what was touched; `None`: nothing to do now.
    fn take(&mut self) -> Option<Round<P>> {
        let shared = self.shared.clone();
        self.take_cluster();
        let ops = shared.take_for_rules(|view, touched| self.compile(view, &touched));
        if std::mem::take(&mut self.facts_changed) {
            shared.set_facts(&self.facts);
        }
        let waiting = self.retry_at.is_some();
        match ops {
            // A new view may be what mends a refused one: it doesn't wait for the retry.
            Some(Some(ops)) if self.known => Some(Round::Step(ops)),
            Some(Some(_)) => Some(Round::Whole),
            Some(None) | None => (!self.known && !waiting && self.desired.is_some()).then_some(Round::Whole),
        }
    }

    /// The ranges of ClusterIPs are part of the fixed rules: a change of them is one of the whole.
    fn take_cluster(&mut self) {
        let cluster = self.shared.cluster();
        if ClusterFacts::from(&self.facts) != cluster {
            self.known &= self.desired.is_none();
            self.facts_changed = true;
            let facts = self.desired.iter_mut().map(|desired| &mut desired.facts).chain([&mut self.facts]);
            for facts in facts {
                facts.service_cidrs.clone_from(&cluster.service_cidrs);
                facts.servers.clone_from(&cluster.servers);
            }
        }
    }

    /// Takes the host's newest facts, and returns the rules that they invalidate.
    fn take_host(&mut self, view: &NodeView, touched: &Touched) -> Invalidated {
        let Some(host) = &mut self.host else { return Invalidated::Nothing };
        let invalidated = host.update_facts(view, touched, &mut self.facts);
        if invalidated != Invalidated::Nothing {
            self.facts_changed = true;
            self.desired.iter_mut().for_each(|desired| desired.facts = self.facts.clone());
            // The fixed rules depend on the facts, and only a diff against the kernel rewrites those.
            self.known &= invalidated != Invalidated::Everything;
        }
        invalidated
    }

    /// Must only be called while the kernel holds `desired`, since forwarding relies on its transit guard.
    fn apply_host_settings(&mut self) {
        if let (Some(host), Some(desired)) = (&mut self.host, &self.desired) {
            host.apply(&desired.facts, Family::ALL.into_iter().filter(|family| P::uses(desired, *family)).collect());
        }
    }

    /// The newest view asks for nothing new: it is served too.
    fn note_version(&self) {
        let version = self.version;
        self.progress.send_if_modified(|progress| std::mem::replace(&mut progress.version, version) != version);
    }

    /// Brings `desired` to the view. `None`: nothing was touched.
    fn compile(&mut self, view: &NodeView, touched: &Touched) -> Option<Vec<P::Op>> {
        metrics::gauge!("kubeproxy_sync_proxy_rules_last_queued_timestamp_seconds").set(now());
        let count = if touched.all { view.services.len() } else { touched.services.len() };
        metrics::counter!("kubeproxy_sync_proxy_rules_service_changes_total").increment(count as u64);
        let moved = self.revision != view.revision;
        self.revision = view.revision;
        let first = self.desired.is_none();
        let invalidated = self.take_host(view, touched);
        let desired = self.desired.get_or_insert_with(|| Desired::empty(self.facts.clone()));
        let elsewhere = touched.nodes && compile::zone(view, &self.facts) != desired.zone;
        let whole = first || touched.all || elsewhere || invalidated == Invalidated::Everything;
        let now = u64::try_from(self.epoch.elapsed().as_millis()).unwrap_or(u64::MAX);
        let mut due = self.ramps.due(self.paced_at, now);
        self.releases.note(&touched.released, now);
        due.append(&mut self.releases.expire(now));
        self.paced_at = now;
        if let Invalidated::Services(mut services) = invalidated {
            due.append(&mut services);
        }
        if let Some(host) = &mut self.host {
            host.note_services(view, (!whole).then_some(&touched.services), &self.facts);
        }
        if whole {
            self.ramps.keep(|name| view.services.contains_key(name));
            self.releases.keep(|name| view.services.contains_key(name));
        }
        // Not a filter on all of them: a change costs what it touches.
        let noted = touched.services.iter().chain(whole.then(|| view.services.keys()).into_iter().flatten());
        for name in noted {
            let service = view.services.get(name);
            self.ramps.note(name, service, now);
            if service.is_none() {
                self.releases.forget(name);
            }
        }
        let pace: Pace<'_> = &|name, service| self.releases.shown(name, self.ramps.paced(name, service, now));
        let named = || touched.services.union(&due).cloned().collect();
        let Step { ops, complete } = match (self.known, whole) {
            (true, true) => desired.update_all_paced(view, pace),
            (true, false) => desired.update_paced(view, &named(), pace),
            (false, true) => desired.replace_all(view, pace),
            (false, false) => desired.replace(view, &named(), pace),
        };
        self.known &= complete;
        let next = self.ramps.next(now).into_iter().chain(self.releases.next()).min();
        self.step_at = next.map(|next| self.epoch + Duration::from_millis(next));
        (first || moved || !complete || !ops.is_empty()).then_some(ops)
    }

    fn bring_about(&mut self, round: Round<P>) {
        let begun = Instant::now();
        let done = match round {
            Round::Step(ops) => self.execute(ops),
            Round::Whole => self.whole(),
        };
        if done.is_ok() {
            self.apply_host_settings();
        }
        self.report(begun, done);
    }

    /// Reads the kernel and changes what differs.
    fn whole(&mut self) -> Result<(), KernelError> {
        let observed = self.kernel.observe()?;
        let Some(desired) = &mut self.desired else {
            return Ok(());
        };
        P::adopt(desired, &observed);
        let mut ops = P::diff(&observed, desired, self.style);
        if !self.watched {
            ops.extend(P::strays(desired));
        }
        self.execute(ops)?;
        self.watched = true;
        Ok(())
    }

    fn execute(&mut self, ops: Vec<P::Op>) -> Result<(), KernelError> {
        if ops.is_empty() {
            return Ok(());
        }
        self.kernel.execute(&ops)?;
        self.witnesses.executed(&ops);
        if let Some(audit) = &mut self.audit {
            audit.since.extend(ops);
        }
        Ok(())
    }

    fn report(&mut self, begun: Instant, done: Result<(), KernelError>) {
        let took = begun.elapsed();
        let revision = self.revision;
        match done {
            Ok(()) => {
                metrics::histogram!("kubeproxy_sync_proxy_rules_duration_seconds").record(took.as_secs_f64());
                metrics::gauge!("kubeproxy_sync_proxy_rules_last_timestamp_seconds").set(now());
                #[allow(clippy::cast_precision_loss, reason = "a metric")]
                metrics::gauge!("fairlead_agent_applied_revision").set(revision as f64);
                self.known = true;
                self.style = Style::Edit;
                self.retry = RETRY.0;
                self.retry_at = None;
                self.progress.send_replace(Progress { version: self.version, applied: revision, took, failed: None });
            }
            Err(error) => {
                metrics::counter!("fairlead_agent_sync_failures_total").increment(1);
                tracing::error!(revision, %error, retry_ms = self.retry.as_millis(), "the kernel refused the rules; those it has stay");
                self.known = false;
                // Part of the batch may be in the kernel: a reading made meanwhile proves nothing.
                self.audit = None;
                self.witnesses.refused();
                // An edit was refused after the kernel had been read: somebody changes it beside us, or it reads wrong.
                self.style = Style::Rewrite;
                self.retry_at = Some(Instant::now() + self.retry);
                self.retry = (self.retry * 2).min(RETRY.1);
                let version = self.version;
                self.progress.send_modify(|progress| {
                    progress.version = version;
                    progress.failed = Some((revision, error.to_string()));
                });
            }
        }
    }
}

async fn told(noticed: &mut Option<mpsc::Receiver<()>>) -> Option<()> {
    match noticed {
        Some(noticed) => noticed.recv().await,
        None => std::future::pending().await,
    }
}

async fn host_changed(host: &mut Option<HostController>) {
    match host {
        Some(host) => host.changed().await,
        None => std::future::pending().await,
    }
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}
