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

mod adjustments;
pub mod consistent_read;
mod drift_check;
mod drift_repair;
pub mod drift_reports;
pub mod status;

use crate::host::{HostController, Invalidated};
use crate::kernel::time_budget::TimeBudget;
use crate::kernel::{Kernel, KernelError};
use crate::metrics::now;
use crate::outlier::Ejections;
use crate::plan::compile::ServiceAdjuster;
use crate::plan::{Desired, DiffStyle, Family, KernelUpdate, NodeFacts, Plane, compile};
use crate::reconcile::adjustments::Adjustments;
use crate::reconcile::consistent_read::{ActiveReads, ReadRequest};
use crate::reconcile::drift_check::{CHECK_TIME_DIVISOR, DriftCheck};
use crate::reconcile::drift_reports::DriftReports;
use crate::reconcile::status::AgentStatus;
use crate::reset::Resets;
use crate::view::shared::{ClusterFacts, SharedView, Subscription};
use crate::view::subscription::Interest;
use fairlead_proto::view::{NodeView, ViewChanges};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::reconcile::*;

/// Time that drift checks may use in a burst before they are rate-limited.
const DRIFT_CHECK_BURST: Duration = Duration::from_secs(2);
/// Initial and maximum delay before a failed update is retried.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));

/// The reconcile loop for the data plane `P`.
pub struct Reconciler<P: Plane> {
    shared: Arc<SharedView>,
    /// Exists before the loop runs, because only the update that releases an endpoint names it.
    view: Subscription,
    kernel: Arc<dyn Kernel<P>>,
    facts: NodeFacts,
    progress: watch::Sender<status::Progress>,
    check_interval: Duration,
    /// Whether the kernel sends notifications of external changes.
    has_notifications: bool,
    /// The desired rules, or `None` before the first view.
    desired: Option<Desired<P>>,
    /// Revision that `desired` was compiled from.
    revision: u64,
    /// Version of the view that `desired` was compiled from.
    version: u64,
    /// Whether the kernel is known to match `desired`.
    in_sync: bool,
    style: DiffStyle,
    retry_delay: Duration,
    retry_at: Option<Instant>,
    drift_check: Option<DriftCheck<P>>,
    next_check_at: Instant,
    check_budget: TimeBudget,
    /// Earliest start of the next drift check, as allowed by `check_budget`.
    cooldown_until: Instant,
    /// The error of the last drift check, so that a repeated error is logged only once.
    last_read_error: Option<String>,
    /// Whether another drift check is needed soon, for example after an external change since the last one started.
    recheck_needed: bool,
    /// Set after an external change. If updates overlap the next check, it may skip an added entry, and is repeated.
    repeats_disturbed_check: bool,
    adjustments: Adjustments,
    /// The endpoints that outlier detection leaves out of `desired`, if it runs.
    ejections: Option<Ejections>,
    /// Resets the connections of the Services that ask for it, if it runs.
    resets: Option<Resets>,
    /// Origin of the millisecond timestamps in `adjustments`.
    epoch: Instant,
    /// When a slow start or a release next changes `desired`. `None` if none is pending, or if the time passed while
    /// there was no view to compile.
    recompile_at: Option<Instant>,
    /// Whether stale conntrack entries from before the agent started have been deleted.
    stale_flows_deleted: bool,
    /// Kernel reads that run concurrently with this loop.
    active_reads: ActiveReads<P>,
    drift_reports: Arc<DriftReports>,
    status: Arc<AgentStatus>,
    /// Manages the host's settings. If `None`, the host is neither examined nor changed.
    host: Option<HostController>,
    /// Whether `facts` changed since they were last published.
    facts_changed: bool,
}

/// How to update the kernel.
enum PendingUpdate<P: Plane> {
    /// Execute these operations. The kernel matches the previous desired rules.
    Incremental(Vec<P::Op>),
    /// Read the kernel and diff it against the desired rules.
    Full,
}

impl<P: Plane> Reconciler<P> {
    /// Creates a reconciler that programs `kernel` from `shared` and publishes its `progress`.
    #[must_use]
    pub fn new(
        shared: Arc<SharedView>,
        kernel: Arc<dyn Kernel<P>>,
        facts: NodeFacts,
        progress: watch::Sender<status::Progress>,
    ) -> Self {
        let check_interval = kernel.audit_every();
        Self {
            view: shared.follow(Interest::Rules),
            shared,
            kernel,
            facts,
            progress,
            check_interval,
            has_notifications: false,
            desired: None,
            revision: 0,
            version: 0,
            in_sync: false,
            style: DiffStyle::Edit,
            retry_delay: RETRY_BACKOFF.0,
            retry_at: None,
            drift_check: None,
            next_check_at: Instant::now() + check_interval,
            check_budget: TimeBudget::new(CHECK_TIME_DIVISOR, DRIFT_CHECK_BURST, Instant::now().into()),
            cooldown_until: Instant::now(),
            last_read_error: None,
            recheck_needed: false,
            repeats_disturbed_check: false,
            adjustments: Adjustments::default(),
            ejections: None,
            resets: None,
            epoch: Instant::now(),
            recompile_at: None,
            stale_flows_deleted: false,
            active_reads: ActiveReads::default(),
            drift_reports: Arc::default(),
            status: Arc::default(),
            host: None,
            facts_changed: false,
        }
    }

    /// Serves consistent kernel reads for `read_requests`, and records repairs in `drift_reports`.
    #[must_use]
    pub fn with_diagnostics(
        mut self,
        read_requests: mpsc::Receiver<ReadRequest<P>>,
        drift_reports: Arc<DriftReports>,
    ) -> Self {
        self.active_reads = ActiveReads::new(read_requests);
        self.drift_reports = drift_reports;
        self
    }

    /// Reports the loop's liveness to `status`.
    #[must_use]
    pub fn with_status(mut self, status: Arc<AgentStatus>) -> Self {
        self.status = status;
        self
    }

    /// Sets the controller of the host's settings.
    #[must_use]
    pub fn with_host(mut self, host: Option<HostController>) -> Self {
        self.host = host;
        self
    }

    /// Leaves the endpoints in `ejections` out of the rules, and tells outlier detection which endpoints they have.
    #[must_use]
    pub fn with_ejections(mut self, ejections: Ejections) -> Self {
        self.ejections = Some(ejections);
        self
    }

    /// Tells `resets` about the Services whose connections it may have to reset.
    #[must_use]
    pub(crate) fn with_resets(mut self, resets: Option<Resets>) -> Self {
        self.resets = resets;
        self
    }

    /// Overrides the interval between drift checks.
    #[must_use]
    pub fn with_check_interval(mut self, interval: Duration) -> Self {
        self.check_interval = interval;
        self
    }

    /// Runs until cancelled. The rules stay in the kernel afterwards.
    pub async fn run(mut self, cancel: CancellationToken) {
        let mut notifications = None;
        let status = self.status.clone();
        loop {
            status.mark_busy();
            self.view.mark_seen();
            self.version = self.shared.version();
            if let Some(update) = self.next_update() {
                self.apply_update(update);
            } else if self.in_sync {
                self.apply_host_settings();
                self.publish_version();
            }
            if let Some(ejections) = self.ejections.as_ref().filter(|_| self.in_sync) {
                ejections.mark_programmed();
            }
            if let Some(resets) = self.resets.as_ref().filter(|_| self.in_sync) {
                resets.mark_programmed();
            }
            // Subscribe only after the first sync, which notifications for thousands of elements would slow by half.
            if self.in_sync && notifications.is_none() {
                notifications = Some(self.subscribe_to_kernel());
            }
            let (retry_at, recompile_at) = (self.retry_at, self.recompile_at);
            status.mark_idle();
            tokio::select! {
                () = cancel.cancelled() => return,
                () = self.view.changed() => {}
                () = host_changed(&mut self.host) => {}
                () = ejections_changed(self.ejections.as_ref()) => {}
                () = sleep_until(retry_at) => self.retry_at = None,
                () = sleep_until(recompile_at) => self.recompile_at = None,
                outcome = drift_check::next_outcome(&mut self.drift_check) => {
                    status.mark_busy();
                    self.on_check_outcome(outcome);
                }
                notification = next_notification(&mut notifications), if self.has_notifications => match notification {
                    Some(()) => self.schedule_recheck(),
                    None => self.fall_back_to_polling(),
                },
                request = self.active_reads.next_request() => self.active_reads.respond(request, self.desired.as_ref(), self.revision),
                () = tokio::time::sleep_until(self.next_check_at), if self.drift_check.is_none() => self.start_drift_check(),
                () = status.pinged() => status.pong(),
            }
        }
    }

    /// Compiles pending changes and returns the kernel update that is due, if any.
    fn next_update(&mut self) -> Option<PendingUpdate<P>> {
        self.refresh_cluster_facts();
        let ops = self.view.clone().take(|view, touched| self.compile(view, &touched));
        if std::mem::take(&mut self.facts_changed) {
            self.shared.set_facts(&self.facts);
        }
        let retry_pending = self.retry_at.is_some();
        match ops {
            // A new view may fix a failed update, so it does not wait for the retry delay.
            Some(Some(ops)) if self.in_sync => Some(PendingUpdate::Incremental(ops)),
            Some(Some(_)) => Some(PendingUpdate::Full),
            Some(None) | None => {
                (!self.in_sync && !retry_pending && self.desired.is_some()).then_some(PendingUpdate::Full)
            }
        }
    }

    /// Picks up changed [`ClusterFacts`]. The ClusterIP ranges are part of the fixed rules, so a change forces a full
    /// sync.
    fn refresh_cluster_facts(&mut self) {
        let cluster = self.shared.cluster();
        if ClusterFacts::from(&self.facts) != cluster {
            self.in_sync &= self.desired.is_none();
            self.facts_changed = true;
            let facts = self.desired.iter_mut().map(|desired| &mut desired.facts).chain([&mut self.facts]);
            for facts in facts {
                facts.service_cidrs.clone_from(&cluster.service_cidrs);
                facts.servers.clone_from(&cluster.servers);
            }
        }
    }

    /// Picks up the host's latest facts and returns the rules that they invalidate.
    fn refresh_host_facts(&mut self, view: &NodeView, touched: &ViewChanges) -> Invalidated {
        let Some(host) = &mut self.host else { return Invalidated::Nothing };
        let invalidated = host.update_facts(view, touched, &mut self.facts);
        if invalidated != Invalidated::Nothing {
            self.facts_changed = true;
            self.desired.iter_mut().for_each(|desired| desired.facts = self.facts.clone());
            // The fixed rules depend on the facts, and only a diff against the kernel rewrites those.
            self.in_sync &= invalidated != Invalidated::Everything;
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
    fn publish_version(&self) {
        let version = self.version;
        self.progress.send_if_modified(|progress| std::mem::replace(&mut progress.version, version) != version);
    }

    /// Updates `desired` from the view and returns the resulting operations, or `None` if nothing changed.
    fn compile(&mut self, view: &NodeView, touched: &ViewChanges) -> Option<Vec<P::Op>> {
        metrics::gauge!("kubeproxy_sync_proxy_rules_last_queued_timestamp_seconds").set(now());
        let count = if touched.all { view.services.len() } else { touched.services.len() };
        metrics::counter!("kubeproxy_sync_proxy_rules_service_changes_total").increment(count as u64);
        let revision_changed = self.revision != view.revision;
        self.revision = view.revision;
        let is_first = self.desired.is_none();
        let invalidated = self.refresh_host_facts(view, touched);
        let desired = self.desired.get_or_insert_with(|| Desired::empty(self.facts.clone()));
        let zone_changed = touched.nodes && compile::node_zone(view, &self.facts) != desired.zone;
        let recompile_all = is_first || touched.all || zone_changed || invalidated == Invalidated::Everything;
        let now = u64::try_from(self.epoch.elapsed().as_millis()).unwrap_or(u64::MAX);
        let mut due = self.adjustments.update(view, touched, recompile_all, now);
        if let Invalidated::Services(mut services) = invalidated {
            due.append(&mut services);
        }
        if let Some(host) = &mut self.host {
            host.note_services(view, (!recompile_all).then_some(&touched.services), &self.facts);
        }
        if let Some(resets) = &self.resets {
            let changed = (!recompile_all).then(|| touched.services.union(&due));
            resets.plan(view, changed, &self.facts, |name| self.adjustments.closing_service(view, name));
        }
        if let Some(ejections) = &self.ejections {
            due.append(&mut ejections.take_outdated());
            ejections.plan(view, (!recompile_all).then(|| touched.services.union(&due)), &self.facts);
        }
        let adjust_service: ServiceAdjuster<'_> = &|name, service| {
            let service = self.adjustments.apply(name, service);
            match &self.ejections {
                Some(ejections) => ejections.apply(name, service, &self.facts),
                None => service,
            }
        };
        let services_to_update = || touched.services.union(&due).cloned().collect();
        let KernelUpdate { ops, complete } = match (self.in_sync, recompile_all) {
            (true, true) => desired.update_all_with(view, adjust_service),
            (true, false) => desired.update_with(view, &services_to_update(), adjust_service),
            (false, true) => desired.update_all_without_ops(view, adjust_service),
            (false, false) => desired.update_without_ops(view, &services_to_update(), adjust_service),
        };
        self.in_sync &= complete;
        self.recompile_at = self.adjustments.next_change_ms().map(|next| self.epoch + Duration::from_millis(next));
        (is_first || revision_changed || !complete || !ops.is_empty()).then_some(ops)
    }

    fn apply_update(&mut self, update: PendingUpdate<P>) {
        let started = Instant::now();
        let result = match update {
            PendingUpdate::Incremental(ops) => self.execute(ops),
            PendingUpdate::Full => self.full_sync(),
        };
        if result.is_ok() {
            self.apply_host_settings();
        }
        self.finish_update(started, result);
    }

    /// Reads the kernel and fixes every difference from the desired rules.
    fn full_sync(&mut self) -> Result<(), KernelError> {
        let observed = self.kernel.observe()?;
        let Some(desired) = &mut self.desired else {
            return Ok(());
        };
        P::adopt(desired, &observed);
        let mut ops = P::diff(&observed, desired, self.style);
        if !self.stale_flows_deleted {
            ops.extend(P::strays(desired));
        }
        self.execute(ops)?;
        self.stale_flows_deleted = true;
        Ok(())
    }

    fn execute(&mut self, ops: Vec<P::Op>) -> Result<(), KernelError> {
        if ops.is_empty() {
            return Ok(());
        }
        self.kernel.execute(&ops)?;
        self.active_reads.record_executed(&ops);
        if let Some(check) = &mut self.drift_check {
            check.executed_ops.extend(ops);
        }
        Ok(())
    }

    /// Publishes the result of a kernel update, and schedules a retry if it failed.
    fn finish_update(&mut self, started: Instant, result: Result<(), KernelError>) {
        let took = started.elapsed();
        let revision = self.revision;
        match result {
            Ok(()) => {
                metrics::histogram!("kubeproxy_sync_proxy_rules_duration_seconds").record(took.as_secs_f64());
                metrics::gauge!("kubeproxy_sync_proxy_rules_last_timestamp_seconds").set(now());
                #[allow(clippy::cast_precision_loss, reason = "a metric")]
                metrics::gauge!("fairlead_agent_applied_revision").set(revision as f64);
                self.in_sync = true;
                self.style = DiffStyle::Edit;
                self.retry_delay = RETRY_BACKOFF.0;
                self.retry_at = None;
                self.progress.send_replace(status::Progress {
                    version: self.version,
                    applied: revision,
                    took,
                    failed: None,
                });
            }
            Err(error) => {
                metrics::counter!("fairlead_agent_sync_failures_total").increment(1);
                tracing::error!(revision, %error, retry_ms = self.retry_delay.as_millis(), "failed to update the kernel rules; existing rules stay in place");
                self.in_sync = false;
                // The batch may be partly applied, which invalidates reads in progress.
                self.drift_check = None;
                self.active_reads.invalidate_all();
                // Either another program is changing the rules or they were read incorrectly, so rewrite them instead
                // of editing.
                self.style = DiffStyle::Rewrite;
                self.retry_at = Some(Instant::now() + self.retry_delay);
                self.retry_delay = (self.retry_delay * 2).min(RETRY_BACKOFF.1);
                let version = self.version;
                self.progress.send_modify(|progress| {
                    progress.version = version;
                    progress.failed = Some((revision, error.to_string()));
                });
            }
        }
    }
}

async fn next_notification(notifications: &mut Option<mpsc::Receiver<()>>) -> Option<()> {
    match notifications {
        Some(notifications) => notifications.recv().await,
        None => std::future::pending().await,
    }
}

async fn host_changed(host: &mut Option<HostController>) {
    match host {
        Some(host) => host.changed().await,
        None => std::future::pending().await,
    }
}

async fn ejections_changed(ejections: Option<&Ejections>) {
    match ejections {
        Some(ejections) => ejections.outdated().await,
        None => std::future::pending().await,
    }
}

async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
