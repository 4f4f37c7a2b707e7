//! The loop of outlier detection: reads the signal, and runs the probes and conntrack scans that are due.
//!
//! There are two kinds of scans. A *rescue* deletes the entries of pending connections to endpoints that have left the
//! rules. A *survey* finds the endpoints that are in use, for active checks.

use crate::failover_timers::ejection::MIN_SUSPICION_DELAY;
use crate::failover_timers::ejection::STEP_INTERVAL;
use crate::kernel::keeper::Inventory;
use crate::kernel::linux::{ConntrackSocket, in_namespace};
use crate::kernel::time_budget::TimeBudget;
use crate::outlier::active::ActiveChecks;
use crate::outlier::attempts::{Attempt, AttemptId, Attempts};
use crate::outlier::detector::Reason;
use crate::outlier::prober::{Observations, Response, Step};
use crate::outlier::signal::Signal;
use crate::outlier::state::State;
use crate::outlier::{Context, probe};
use crate::timer::{Timer, next_beat};
use fairlead_proto::v1::agent_message::Kind;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::task::{AbortHandle, JoinSet};
use tokio_util::sync::CancellationToken;

/// Time that rescues may take in a burst, without a pause between them.
const RESCUE_BURST: Duration = Duration::from_secs(1);
/// Beyond the burst, a rescue is followed by a pause of this many times its duration.
const RESCUE_PAUSE_FACTOR: u32 = 50;
/// The longest such pause. Pending connections stay stuck while it lasts.
const MAX_RESCUE_PAUSE: Duration = Duration::from_secs(2);
/// A survey is followed by a pause of this many times its duration, so that a large table is read less often.
const SURVEY_PAUSE_FACTOR: u32 = 300;
/// The shortest such pause.
const MIN_SURVEY_PAUSE: Duration = Duration::from_secs(2);
/// The longest such pause.
const MAX_SURVEY_PAUSE: Duration = Duration::from_secs(60);
/// Maximum number of endpoints that count as in use.
const MAX_IN_USE: usize = 1_000;

/// A finished conntrack scan.
struct Scanned<T> {
    result: io::Result<T>,
    took: Duration,
}

/// The state of the loop.
struct Detection {
    context: Context,
    signal: Signal,
    active: ActiveChecks,
    /// A task for each connection attempt.
    attempts: JoinSet<Response>,
    /// The handles with which those tasks are ended, which closes their sockets.
    in_flight: BTreeMap<AttemptId, AbortHandle>,
    /// Responses that wait for the next reading of the signal.
    responses: Vec<Response>,
    next_step_at: Instant,
    /// The running rescue, if any. It returns the number of entries that it deleted.
    rescue: JoinSet<Scanned<usize>>,
    rescue_budget: TimeBudget,
    next_rescue_at: Instant,
    /// The running survey, if any.
    survey: JoinSet<Scanned<BTreeSet<SocketAddr>>>,
    next_survey_at: Instant,
}

/// Runs until cancelled. The calling thread must be in the rules' network namespace, and may be blocked.
pub(super) async fn run(context: Context, inventory: Inventory, cancel: CancellationToken) {
    register_counters();
    let ejections = context.ejections.clone();
    let mut detection = Detection::new(context, inventory);
    let mut timer = Timer::new();
    loop {
        detection.step();
        tokio::select! {
            () = cancel.cancelled() => return,
            () = timer.sleep_until(detection.next_step_at) => {}
            () = ejections.programmed() => {}
            Some(finished) = detection.attempts.join_next() => {
                // An attempt that was aborted has no response.
                if let Ok(response) = finished {
                    detection.responses.push(response);
                }
            }
            // Scans are never aborted, so one without a result has panicked, which the panic hook reports.
            Some(Ok(scanned)) = detection.rescue.join_next() => detection.finish_rescue(scanned),
            Some(Ok(scanned)) = detection.survey.join_next() => detection.finish_survey(scanned),
        }
    }
}

/// Makes the counters appear, as zero, before their first event.
fn register_counters() {
    for reason in Reason::ALL {
        metrics::counter!("fairlead_agent_ejections_total", "reason" => reason.name()).increment(0);
    }
    metrics::counter!("fairlead_agent_outlier_probes_total").increment(0);
    metrics::counter!("fairlead_agent_connections_rescued_total").increment(0);
}

impl Detection {
    fn new(context: Context, inventory: Inventory) -> Self {
        let now = Instant::now();
        let is_ipvs = context.mode == "ipvs";
        Self {
            context,
            signal: Signal::new(is_ipvs, inventory),
            active: ActiveChecks::new(now),
            attempts: JoinSet::new(),
            in_flight: BTreeMap::new(),
            responses: Vec::new(),
            next_step_at: now,
            rescue: JoinSet::new(),
            rescue_budget: TimeBudget::new(RESCUE_PAUSE_FACTOR, RESCUE_BURST, now),
            next_rescue_at: now,
            survey: JoinSet::new(),
            next_survey_at: now,
        }
    }

    /// Does everything that is due. Blocks.
    fn step(&mut self) {
        let ejections = self.context.ejections.clone();

        // The prober needs a reading of the signal that is newer than the responses, so those are collected first.
        while let Some(finished) = self.attempts.try_join_next() {
            // An attempt that was aborted has no response.
            if let Ok(response) = finished {
                self.responses.push(response);
            }
        }
        let families = ejections.update(|state| state.families.clone());
        let has_read_signal = self.signal.refresh(&families);
        if has_read_signal {
            let step = ejections.update(|state| self.probe(state));
            self.finish_step(&step);
        } else if !self.responses.is_empty() {
            // The signal pauses after a reading, and the responses wait for the end of that.
            self.next_step_at = self.signal.next_read_at();
        }

        let ejected = ejections.update(|state| {
            self.start_rescue(state);
            state.count()
        });
        let ejected = u32::try_from(ejected).unwrap_or(u32::MAX);
        metrics::gauge!("fairlead_agent_ejected_endpoints").set(ejected);
        ejections.report(|report| self.context.link.send(Kind::Ejections(report)));
    }

    /// Steps the prober, closes the attempts that it no longer waits for, and makes the new ones.
    fn probe(&mut self, state: &mut State) -> Step {
        let checks = self.due_checks(state);
        let now = Instant::now();
        let observed = Observations {
            unanswered: self.signal.unanswered(),
            responses: std::mem::take(&mut self.responses),
            checks,
            lateness: now.saturating_duration_since(self.next_step_at),
        };
        let step = state.step(observed, now);
        self.abort_attempts_except(&state.prober.attempts);
        for &attempt in &step.attempts {
            self.spawn_attempt(attempt);
        }
        step
    }

    fn abort_attempts_except(&mut self, awaited: &Attempts) {
        self.in_flight.retain(|&id, task| {
            let is_awaited = awaited.is_in_flight(id);
            if !is_awaited {
                task.abort();
            }
            is_awaited
        });
    }

    fn spawn_attempt(&mut self, attempt: Attempt) {
        let task = self.attempts.spawn(async move {
            let outcome = probe::connect(attempt.endpoint).await;
            Response { id: attempt.id, outcome }
        });
        self.in_flight.insert(attempt.id, task);
    }

    /// Schedules the step after `step`, and reports the hosts that may be dead. The state must not be locked.
    fn finish_step(&mut self, step: &Step) {
        metrics::counter!("fairlead_agent_outlier_probes_total").increment(step.probes);
        // Regular steps fall on the agent's common beat, so that its loops wake up together.
        let beat = next_beat(Instant::now(), STEP_INTERVAL);
        let wanted_at = step.next_at.min(beat);
        self.next_step_at = wanted_at.max(self.signal.next_read_at());
        for failed in &step.failed {
            // A host that refuses a connection is alive.
            if failed.reason != Reason::Refused {
                self.suspect_host(failed.endpoint);
            }
        }
    }

    /// Returns the endpoints whose active check is due, and starts a survey if one is due. Both are needed only in the
    /// families in which the kernel cannot observe handshakes.
    fn due_checks(&mut self, state: &State) -> Vec<SocketAddr> {
        let families = self.signal.unavailable_families();
        let now = Instant::now();
        let needs_checks = !families.is_empty();
        metrics::gauge!("fairlead_agent_outlier_active_checks").set(u8::from(needs_checks));
        if !needs_checks {
            return Vec::new();
        }
        if self.survey.is_empty() && now >= self.next_survey_at {
            let namespace = self.context.namespace.clone();
            self.survey.spawn_blocking(move || {
                scan(namespace.as_deref(), |table| table.endpoints_in_use(&families, MAX_IN_USE))
            });
        }
        let mut due = self.active.take_due(now, |previous| state.index.next_watched(previous));
        // The slow round visits the endpoints of both families, and the kernel may observe one of them.
        due.retain(|endpoint| !self.signal.covers(*endpoint));
        due
    }

    /// Asks the servers to check the host of an endpoint, if that is another node.
    fn suspect_host(&self, endpoint: SocketAddr) {
        // These are copied, because the reconciler locks the state while it holds the view.
        let mut service = None;
        let mut this_node = String::new();
        let mut rtt = Duration::ZERO;
        self.context.ejections.update(|state| {
            service = state.index.services_of(endpoint).next().cloned();
            this_node.clone_from(&state.node_name);
            rtt = state.prober.detector.rtt(endpoint);
        });
        let Some(service) = service else { return };
        let node = self.context.shared.with_view(|view| {
            let endpoints = &view.services.get(&service)?.endpoints;
            let found = endpoints.with_ip(endpoint.ip()).into_iter().next()?;
            Some(found.node_name)
        });
        let Some(node) = node else { return };
        if node.is_empty() || node == this_node {
            return;
        }
        let known_rtt = if rtt.is_zero() { None } else { Some(rtt) };
        self.context.link.suspect_host(&node, known_rtt);
    }

    /// Starts one scan for all endpoints whose rescue is due, unless one is running or its pause lasts.
    fn start_rescue(&mut self, state: &mut State) {
        let now = Instant::now();
        if !self.rescue.is_empty() || now < self.next_rescue_at {
            return;
        }
        let is_unanswered = |endpoint, departed_at| self.may_have_stuck_connections(endpoint, departed_at, now);
        let endpoints = state.rescues.take_due(now, is_unanswered);
        if endpoints.is_empty() {
            return;
        }
        let namespace = self.context.namespace.clone();
        self.rescue.spawn_blocking(move || scan(namespace.as_deref(), |table| table.delete_unanswered(&endpoints)));
    }

    /// Returns whether an endpoint that has left a Service may have left a SYN unanswered for too long.
    fn may_have_stuck_connections(&self, endpoint: SocketAddr, departed_at: Instant, now: Instant) -> bool {
        if !self.signal.covers(endpoint) {
            // Without the signal, any entry that is still unanswered some time after the departure is stuck.
            return now >= departed_at + MIN_SUSPICION_DELAY;
        }
        let Some(since) = self.signal.unanswered_since(endpoint) else { return false };
        now >= since + MIN_SUSPICION_DELAY
    }

    fn finish_rescue(&mut self, scanned: Scanned<usize>) {
        let pause = MAX_RESCUE_PAUSE.min(scanned.took * RESCUE_PAUSE_FACTOR);
        self.next_rescue_at = self.rescue_budget.spend(scanned.took, pause, Instant::now());
        match scanned.result {
            Ok(count) => metrics::counter!("fairlead_agent_connections_rescued_total").increment(count as u64),
            Err(error) => tracing::warn!(%error, "failed to delete the conntrack entries of pending connections"),
        }
    }

    fn finish_survey(&mut self, scanned: Scanned<BTreeSet<SocketAddr>>) {
        let pause = (scanned.took * SURVEY_PAUSE_FACTOR).clamp(MIN_SURVEY_PAUSE, MAX_SURVEY_PAUSE);
        self.next_survey_at = Instant::now() + pause;
        match scanned.result {
            Ok(mut endpoints) => {
                // Conntrack also has endpoints that have left, or that no Service could eject.
                self.context.ejections.update(|state| {
                    endpoints.retain(|endpoint| state.index.is_watched(*endpoint));
                });
                self.active.set_in_use(endpoints);
            }
            Err(error) => tracing::debug!(%error, "failed to find the endpoints that are in use"),
        }
    }
}

/// Runs `work` on the conntrack table of `namespace`, and times it. Blocks.
fn scan<T: Send>(
    namespace: Option<&Path>,
    work: impl FnOnce(&mut ConntrackSocket) -> io::Result<T> + Send,
) -> Scanned<T> {
    let started = Instant::now();
    let entered = in_namespace(namespace, || {
        let mut table = ConntrackSocket::open()?;
        work(&mut table)
    });
    let result = match entered {
        Ok(result) => result,
        Err(error) => Err(io::Error::other(error)),
    };
    Scanned { result, took: started.elapsed() }
}
