//! The loop of outlier detection: reads the signal, and runs the probes and conntrack scans that are due.

use crate::kernel::linux::{ConntrackSocket, in_namespace};
use crate::kernel::time_budget::TimeBudget;
use crate::outlier::active::ActiveChecks;
use crate::outlier::attempts::AttemptId;
use crate::outlier::detector::{Outcome, Reason, SUSPICION_DELAY};
use crate::outlier::prober::{Observations, STEP_INTERVAL, Step};
use crate::outlier::signal::Signal;
use crate::outlier::state::State;
use crate::outlier::{Context, probe};
use crate::timer::{Timer, next_beat};
use fairlead_proto::v1::agent_message::Kind;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::task::{AbortHandle, JoinSet};
use tokio_util::sync::CancellationToken;

/// Time that rescues may take in a burst. Beyond it, each is followed by a pause of [`RESCUE_PAUSE_FACTOR`] times its
/// duration, up to [`MAX_RESCUE_PAUSE`].
const RESCUE_BURST: Duration = Duration::from_secs(1);
const RESCUE_PAUSE_FACTOR: u32 = 50;
const MAX_RESCUE_PAUSE: Duration = Duration::from_secs(2);
/// For active checks, conntrack is asked which endpoints are in use after this many times as long as that took, within
/// [`SURVEY_INTERVAL`].
const SURVEY_PAUSE_FACTOR: u32 = 300;
const SURVEY_INTERVAL: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));
/// Maximum number of endpoints that count as in use.
const MAX_IN_USE: usize = 1_000;

/// The result of a conntrack scan, and its duration.
type Scanned<T> = (io::Result<T>, Duration);

struct Detection {
    context: Context,
    signal: Signal,
    active: ActiveChecks,
    attempts: JoinSet<(AttemptId, Outcome)>,
    in_flight: BTreeMap<AttemptId, AbortHandle>,
    /// Responses that wait for the next reading of the signal.
    responses: Vec<(AttemptId, Outcome)>,
    next_step_at: Instant,
    /// At most one scan of each kind.
    rescue: JoinSet<Scanned<usize>>,
    survey: JoinSet<Scanned<BTreeSet<SocketAddr>>>,
    rescue_budget: TimeBudget,
    next_rescue_at: Instant,
    next_survey_at: Instant,
}

/// Runs until cancelled. The calling thread must be in the rules' network namespace, and may be blocked.
pub(super) async fn run(context: Context, cancel: CancellationToken) {
    for reason in Reason::ALL {
        metrics::counter!("fairlead_agent_ejections_total", "reason" => reason.name()).increment(0);
    }
    metrics::counter!("fairlead_agent_outlier_probes_total").increment(0);
    metrics::counter!("fairlead_agent_connections_rescued_total").increment(0);
    let (ejections, now) = (context.ejections.clone(), Instant::now());
    let mut detection = Detection {
        signal: Signal::new(context.mode == "ipvs"),
        context,
        active: ActiveChecks::new(now),
        attempts: JoinSet::new(),
        in_flight: BTreeMap::new(),
        responses: Vec::new(),
        next_step_at: now,
        rescue: JoinSet::new(),
        survey: JoinSet::new(),
        rescue_budget: TimeBudget::new(RESCUE_PAUSE_FACTOR, RESCUE_BURST, now),
        next_rescue_at: now,
        next_survey_at: now,
    };
    let mut timer = Timer::new();
    loop {
        detection.step();
        tokio::select! {
            () = cancel.cancelled() => return,
            () = timer.sleep_until(detection.next_step_at) => {}
            () = ejections.programmed() => {}
            Some(finished) = detection.attempts.join_next() => detection.responses.extend(finished),
            Some(Ok(scanned)) = detection.rescue.join_next() => detection.finish_rescue(scanned),
            Some(Ok(scanned)) = detection.survey.join_next() => detection.finish_survey(scanned),
        }
    }
}

impl Detection {
    fn step(&mut self) {
        let ejections = self.context.ejections.clone();
        self.responses.extend(std::iter::from_fn(|| self.attempts.try_join_next()).flatten());
        if self.signal.refresh(&ejections.update(|state| state.families.clone())) {
            let step = ejections.update(|state| self.probe(state));
            metrics::counter!("fairlead_agent_outlier_probes_total").increment(step.probes);
            self.next_step_at =
                step.next_at.min(next_beat(Instant::now(), STEP_INTERVAL)).max(self.signal.next_read_at());
            let silent = step.failed.iter().filter(|(_, reason)| *reason != Reason::Refused);
            silent.for_each(|(endpoint, _)| self.suspect_host(*endpoint));
        } else if !self.responses.is_empty() {
            self.next_step_at = self.signal.next_read_at();
        }
        let count = ejections.update(|state| {
            self.start_rescue(state);
            state.count()
        });
        metrics::gauge!("fairlead_agent_ejected_endpoints").set(u32::try_from(count).unwrap_or(u32::MAX));
        ejections.report(|report| self.context.link.send(Kind::Ejections(report)));
    }

    /// Steps the prober, closes the attempts that it no longer waits for, and makes the new ones.
    fn probe(&mut self, state: &mut State) -> Step {
        let (checks, now) = (self.due_checks(state), Instant::now());
        let observed = Observations {
            unanswered: self.signal.unanswered(),
            responses: std::mem::take(&mut self.responses),
            checks,
            lateness: now.saturating_duration_since(self.next_step_at),
        };
        let step = state.step(observed, now);
        self.in_flight.retain(|id, attempt| {
            let is_awaited = state.prober.attempts.is_in_flight(*id);
            if !is_awaited {
                attempt.abort();
            }
            is_awaited
        });
        for (id, endpoint) in step.attempts.iter().copied() {
            self.in_flight.insert(id, self.attempts.spawn(async move { (id, probe::connect(endpoint).await) }));
        }
        step
    }

    fn due_checks(&mut self, state: &State) -> Vec<SocketAddr> {
        let (families, now) = (self.signal.unavailable_families(), Instant::now());
        metrics::gauge!("fairlead_agent_outlier_active_checks").set(u8::from(!families.is_empty()));
        if families.is_empty() {
            return Vec::new();
        }
        if self.survey.is_empty() && now >= self.next_survey_at {
            self.survey.spawn_blocking(scan(&self.context, move |table| table.endpoints_in_use(&families, MAX_IN_USE)));
        }
        let mut due = self.active.take_due(now, |previous| state.index.next_watched(previous));
        due.retain(|endpoint| !self.signal.covers(*endpoint));
        due
    }

    /// Asks the servers to check the host of an endpoint on another node.
    fn suspect_host(&self, endpoint: SocketAddr) {
        let (service, this_node, rtt) = self.context.ejections.update(|state| {
            (
                state.index.services_of(endpoint).next().cloned(),
                state.node_name.clone(),
                state.prober.detector.rtt(endpoint),
            )
        });
        let node = self.context.shared.with_view(|view| {
            let endpoints = view.services.get(&service?)?.endpoints.with_ip(endpoint.ip());
            endpoints.into_iter().next().map(|found| found.node_name)
        });
        if let Some(node) = node.filter(|node| !node.is_empty() && *node != this_node) {
            self.context.link.suspect_host(&node, Some(rtt).filter(|rtt| !rtt.is_zero()));
        }
    }

    fn start_rescue(&mut self, state: &mut State) {
        let now = Instant::now();
        if !self.rescue.is_empty() || now < self.next_rescue_at {
            return;
        }
        let endpoints = state.rescues.take_due(now, |endpoint, departed_at| {
            // Without the signal, any entry that is still unanswered some time after the departure is stuck.
            let since =
                if self.signal.covers(endpoint) { self.signal.unanswered_since(endpoint) } else { Some(departed_at) };
            since.is_some_and(|since| now >= since + SUSPICION_DELAY.0)
        });
        if !endpoints.is_empty() {
            self.rescue.spawn_blocking(scan(&self.context, move |table| table.delete_unanswered(&endpoints)));
        }
    }

    fn finish_rescue(&mut self, (deleted, took): Scanned<usize>) {
        let pause = MAX_RESCUE_PAUSE.min(took * RESCUE_PAUSE_FACTOR);
        self.next_rescue_at = self.rescue_budget.spend(took, pause, Instant::now());
        match deleted {
            Ok(count) => metrics::counter!("fairlead_agent_connections_rescued_total").increment(count as u64),
            Err(error) => tracing::warn!(%error, "failed to delete the conntrack entries of pending connections"),
        }
    }

    fn finish_survey(&mut self, (in_use, took): Scanned<BTreeSet<SocketAddr>>) {
        self.next_survey_at = Instant::now() + (took * SURVEY_PAUSE_FACTOR).clamp(SURVEY_INTERVAL.0, SURVEY_INTERVAL.1);
        match in_use {
            Ok(mut endpoints) => {
                self.context.ejections.update(|state| endpoints.retain(|endpoint| state.index.is_watched(*endpoint)));
                self.active.set_in_use(endpoints);
            }
            Err(error) => tracing::debug!(%error, "failed to find the endpoints that are in use"),
        }
    }
}

/// Returns a blocking function that runs `work` on the conntrack table.
fn scan<T: Send, W: FnOnce(&mut ConntrackSocket) -> io::Result<T> + Send>(
    context: &Context,
    work: W,
) -> impl FnOnce() -> Scanned<T> + use<T, W> {
    let namespace = context.namespace.clone();
    move || {
        let started = Instant::now();
        let result = in_namespace(namespace.as_deref(), || work(&mut ConntrackSocket::open()?));
        (result.map_err(io::Error::other).and_then(|result| result), started.elapsed())
    }
}
