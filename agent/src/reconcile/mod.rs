//! The reconcile loop, which keeps the kernel's rules in sync with the view.
//!
//! The loop wakes when the view changes. Independently of changes, it periodically reads the kernel back, logs drift
//! and repairs it. The interval depends on the data plane ([`Kernel::audit_every`]). A kernel that sends change
//! notifications is read after each one, and otherwise 20 times less often.
//!
//! Kernel calls block, so the loop runs on its own thread. Deltas that arrive meanwhile are applied to the view, so a
//! slow kernel coalesces them. The rules stay in place when the servers are unreachable or the agent stops.
//!
//! Invariant: a revision is reported as applied only after the kernel has accepted it.

mod audits;
pub mod consistent_read;
mod drift_check;
pub mod drift_reports;
pub mod status;

use crate::host::{HostController, Invalidated};
use crate::kernel::time_budget::Budget;
use crate::kernel::{Kernel, KernelError};
use crate::metrics::now;
use crate::plan::compile::Pace;
use crate::plan::release::Releases;
use crate::plan::slow_start::Ramps;
use crate::plan::{Desired, Family, NodeFacts, Plane, Step, Style, compile};
use crate::reconcile::consistent_read::{Ask, Witnesses};
use crate::reconcile::drift_check::{AUDIT_SHARE, Audit};
use crate::reconcile::drift_reports::Drifts;
use crate::reconcile::status::Progress;
use crate::reconcile::status::Standing;
use crate::view::shared::{ClusterFacts, Shared};
use fairlead_proto::view::{NodeView, Touched};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Time that drift checks may use in a burst before they are rate-limited.
const AUDIT_SAVINGS: Duration = Duration::from_secs(2);
/// Initial and maximum delay before a failed update is retried.
const RETRY: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));

/// The reconcile loop for the data plane `P`.
pub struct Reconcile<P: Plane> {
    shared: Arc<Shared>,
    kernel: Arc<dyn Kernel<P>>,
    facts: NodeFacts,
    progress: watch::Sender<Progress>,
    audit_every: Duration,
    /// Whether the kernel sends notifications of external changes.
    hears: bool,
    /// The desired rules, or `None` before the first view.
    desired: Option<Desired<P>>,
    /// Revision that `desired` was compiled from.
    revision: u64,
    /// Version of the view that `desired` was compiled from.
    version: u64,
    /// Whether the kernel is known to match `desired`.
    known: bool,
    style: Style,
    retry: Duration,
    retry_at: Option<Instant>,
    audit: Option<Audit<P>>,
    audit_at: Instant,
    readings: Budget,
    /// Earliest start of the next drift check, as allowed by `check_budget`.
    rest_until: Instant,
    /// The error of the last drift check, so that a repeated error is logged only once.
    unreadable: Option<String>,
    /// Whether another drift check is needed soon, for example after an external change since the last one started.
    noticed: bool,
    ramps: Ramps,
    releases: Releases,
    /// Origin of the millisecond timestamps in `ramps` and `releases`.
    epoch: Instant,
    /// When `desired` was last compiled, in milliseconds since `epoch`.
    paced_at: u64,
    /// When a slow start or a release next changes `desired`. `None` if none is pending, or if the time passed while
    /// there was no view to compile.
    step_at: Option<Instant>,
    /// Whether stale conntrack entries from before the agent started have been deleted.
    watched: bool,
    /// Kernel reads that run concurrently with this loop.
    witnesses: Witnesses<P>,
    drifts: Arc<Drifts>,
    standing: Arc<Standing>,
    /// Manages the host's settings. If `None`, the host is neither examined nor changed.
    host: Option<HostController>,
    /// Whether `facts` changed since they were last published.
    facts_changed: bool,
}

/// How to update the kernel.
enum Round<P: Plane> {
    /// Execute these operations. The kernel matches the previous desired rules.
    Step(Vec<P::Op>),
    /// Read the kernel and diff it against the desired rules.
    Whole,
}

impl<P: Plane> Reconcile<P> {
    /// Creates a reconciler that programs `kernel` from `shared` and publishes its `progress`.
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

    /// Serves consistent kernel reads for `read_requests`, and records repairs in `drift_reports`.
    #[must_use]
    pub fn watched(mut self, asks: mpsc::Receiver<Ask<P>>, drifts: Arc<Drifts>) -> Self {
        self.witnesses = Witnesses::new(asks);
        self.drifts = drifts;
        self
    }

    /// Reports the loop's liveness to `status`.
    #[must_use]
    pub fn tells(mut self, standing: Arc<Standing>) -> Self {
        self.standing = standing;
        self
    }

    /// Sets the controller of the host's settings.
    #[must_use]
    pub fn with_host(mut self, host: Option<HostController>) -> Self {
        self.host = host;
        self
    }

    /// Overrides the interval between drift checks.
    #[must_use]
    pub fn audit_every(mut self, every: Duration) -> Self {
        self.audit_every = every;
        self
    }

    /// Runs until cancelled. The rules stay in the kernel afterwards.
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
            // Subscribe only after the first sync, which notifications for thousands of elements would slow by half.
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
                read = drift_check::read(&mut self.audit) => {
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

    /// Compiles pending changes and returns the kernel update that is due, if any.
    fn take(&mut self) -> Option<Round<P>> {
        let shared = self.shared.clone();
        self.take_cluster();
        let ops = shared.take_for_rules(|view, touched| self.compile(view, &touched));
        if std::mem::take(&mut self.facts_changed) {
            shared.set_facts(&self.facts);
        }
        let waiting = self.retry_at.is_some();
        match ops {
            // A new view may fix a failed update, so it does not wait for the retry delay.
            Some(Some(ops)) if self.known => Some(Round::Step(ops)),
            Some(Some(_)) => Some(Round::Whole),
            Some(None) | None => (!self.known && !waiting && self.desired.is_some()).then_some(Round::Whole),
        }
    }

    /// Picks up changed [`ClusterFacts`]. The ClusterIP ranges are part of the fixed rules, so a change forces a full
    /// sync.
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

    /// Picks up the host's latest facts and returns the rules that they invalidate.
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

    /// Marks the latest view version as applied when it required no kernel change.
    fn note_version(&self) {
        let version = self.version;
        self.progress.send_if_modified(|progress| std::mem::replace(&mut progress.version, version) != version);
    }

    /// Updates `desired` from the view and returns the resulting operations, or `None` if nothing changed.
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
        // Visit only the changed Services, so that the cost does not grow with the view.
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

    /// Reads the kernel and fixes every difference from the desired rules.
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

    /// Publishes the result of a kernel update, and schedules a retry if it failed.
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
                tracing::error!(revision, %error, retry_ms = self.retry.as_millis(), "failed to update the kernel rules; existing rules stay in place");
                self.known = false;
                // The batch may be partly applied, which invalidates reads in progress.
                self.audit = None;
                self.witnesses.refused();
                // Either another program is changing the rules or they were read incorrectly, so rewrite them instead
                // of editing.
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
