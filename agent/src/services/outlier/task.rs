//! The loop of outlier detection: reads the signal, and runs the probes and conntrack scans that are due.
//!
//! There are two kinds of scans. A *rescue* deletes the entries of pending connections to endpoints that have left the
//! rules. A *survey* finds the new connections, where the kernel has no handshake sets.

use crate::failover_timers::ejection::{
    CALM_STEP_INTERVAL, MIN_SUSPICION_DELAY, OVERLOADED_STEP_INTERVAL, STEP_INTERVAL,
};
use crate::kernel::linux::{ConntrackSocket, in_namespace};
use crate::kernel::time_budget::TimeBudget;
use crate::plan::Family;
use crate::runtime::overload;
use crate::runtime::timer::{Timer, next_beat};
use crate::services::outlier::active::Check;
use crate::services::outlier::attempts::{Attempt, AttemptId, Attempts};
use crate::services::outlier::detector::Reason;
use crate::services::outlier::prober::{Observations, Response, Step};
use crate::services::outlier::signal::Signal;
use crate::services::outlier::state::State;
use crate::services::outlier::survey::{Connection, Surveys};
use crate::services::outlier::traffic::Traffic;
use crate::services::outlier::{Context, probe};
use crate::services::shared_table::SharedTable;
use fairlead_proto::v1::agent_message::Kind;
use std::collections::BTreeMap;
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
/// The pause after a survey that has found new connections.
const BUSY_SURVEY_PAUSE: SurveyPause = SurveyPause { factor: 50, shortest: Duration::from_millis(250) };
/// The pause after any other.
const IDLE_SURVEY_PAUSE: SurveyPause = SurveyPause { factor: 300, shortest: Duration::from_secs(1) };
/// The longest such pause. A silence must not lapse between two surveys.
const MAX_SURVEY_PAUSE: Duration = Duration::from_secs(4);
/// The pause is at least this many times the survey's duration, even if that exceeds [`MAX_SURVEY_PAUSE`].
const MIN_SURVEY_PAUSE_FACTOR: u32 = 10;

/// A pause of `factor` times the duration of a survey, so that a large table is read less often.
struct SurveyPause {
    factor: u32,
    shortest: Duration,
}

/// A finished survey.
struct Surveyed {
    surveys: Surveys,
    scanned: Scanned<Traffic>,
}

/// A finished conntrack scan.
struct Scanned<T> {
    result: io::Result<T>,
    took: Duration,
}

/// The state of the loop.
struct Detection {
    context: Context,
    signal: Signal,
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
    survey: JoinSet<Surveyed>,
    /// What the surveys remember. The running one has it meanwhile.
    surveys: Surveys,
    /// The result of the last survey, until a step takes it.
    surveyed: Option<Traffic>,
    next_survey_at: Instant,
}

/// Runs until cancelled. The calling thread must be in the rules' network namespace, and may be blocked.
pub(super) async fn run(context: Context, shared_table: SharedTable, cancel: CancellationToken) {
    register_counters();
    let ejections = context.ejections.clone();
    let mut detection = Detection::new(context, shared_table);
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
            Some(Ok(surveyed)) = detection.survey.join_next() => detection.finish_survey(surveyed),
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
    fn new(context: Context, shared_table: SharedTable) -> Self {
        let now = Instant::now();
        Self {
            context,
            signal: Signal::new(shared_table),
            attempts: JoinSet::new(),
            in_flight: BTreeMap::new(),
            responses: Vec::new(),
            next_step_at: now,
            rescue: JoinSet::new(),
            rescue_budget: TimeBudget::new(RESCUE_PAUSE_FACTOR, RESCUE_BURST, now),
            next_rescue_at: now,
            survey: JoinSet::new(),
            surveys: Surveys::default(),
            surveyed: None,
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
        let wants_answers = ejections.update(|state| state.prober.budget.follows_clients());
        if let Some(traffic) = self.signal.refresh(&families, wants_answers) {
            let step = ejections.update(|state| self.probe(state, traffic));
            let unforwarded = self.signal.unforwarded();
            let failures = ejections.update(|state| {
                state.record_unforwarded(&unforwarded, Instant::now());
                state.client_failures(Instant::now())
            });
            ejections.publish_client_failures(failures);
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
    fn probe(&mut self, state: &mut State, mut traffic: Traffic) -> Step {
        if let Some(surveyed) = self.surveyed.take() {
            traffic.answered.extend(surveyed.answered);
            traffic.unanswered.extend(surveyed.unanswered);
            traffic.complete_until = surveyed.complete_until;
        }
        let checks = self.due_checks(state);
        let now = Instant::now();
        let observed = Observations {
            traffic,
            patience: self.context.shared.patience(),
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
        let wanted_at = if step.is_calm && self.signal.is_calm() {
            next_beat(Instant::now(), overload::stretch(CALM_STEP_INTERVAL).min(OVERLOADED_STEP_INTERVAL))
        } else {
            step.next_at.min(next_beat(Instant::now(), STEP_INTERVAL))
        };
        self.next_step_at = wanted_at.max(self.signal.next_read_at());
        for &endpoint in &step.suspected_hosts {
            self.suspect_host(endpoint);
        }
    }

    /// Returns the active checks that are due, and starts a survey if one is due. Both are needed only in the
    /// families in which the kernel cannot observe handshakes.
    fn due_checks(&mut self, state: &mut State) -> Vec<Check> {
        let families = self.signal.unavailable_families();
        let now = Instant::now();
        let needs_checks = !families.is_empty();
        metrics::gauge!("fairlead_agent_outlier_active_checks").set(u8::from(needs_checks));
        if !needs_checks {
            return Vec::new();
        }
        if self.survey.is_empty() && now >= self.next_survey_at {
            let namespace = self.context.namespace.clone();
            let surveys = std::mem::take(&mut self.surveys);
            self.survey.spawn_blocking(move || survey(namespace.as_deref(), &families, surveys));
        }
        // The kernel may observe the other family.
        state.due_checks(|endpoint| !self.signal.covers(endpoint), now)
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

    fn finish_survey(&mut self, Surveyed { surveys, scanned }: Surveyed) {
        let now = Instant::now();
        self.surveys = surveys;
        let traffic = scanned.result.unwrap_or_else(|error| {
            tracing::debug!(%error, "failed to survey the connections to endpoints");
            self.surveys.abandon();
            // The agent's own attempts are then the only evidence, and nothing must wait for more.
            Traffic { complete_until: Some(now), ..Traffic::default() }
        });
        let is_idle = traffic.answered.is_empty() && traffic.unanswered.is_empty();
        let SurveyPause { factor, shortest } = if is_idle { IDLE_SURVEY_PAUSE } else { BUSY_SURVEY_PAUSE };
        let pause = (scanned.took * factor).clamp(shortest, MAX_SURVEY_PAUSE);
        self.next_survey_at = now + pause.max(scanned.took * MIN_SURVEY_PAUSE_FACTOR);

        let nodes = self.context.shared.with_view(|view| u32::try_from(view.nodes.len()).unwrap_or(u32::MAX));
        self.context.ejections.update(|state| state.checks.record_survey(&state.index, &traffic, nodes, now));
        self.surveyed = Some(traffic);
    }
}

/// Finds the connections of `families` that are new to `surveys`. Blocks.
fn survey(namespace: Option<&Path>, families: &[Family], mut surveys: Surveys) -> Surveyed {
    let started_at = Instant::now();
    let scanned = scan(namespace, |table| {
        table.visit_service_connections(families, |found| {
            surveys.add(found.endpoint, Connection { id: found.id, is_answered: found.is_answered });
        })?;
        Ok(surveys.finish(started_at))
    });
    Surveyed { surveys, scanned }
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
