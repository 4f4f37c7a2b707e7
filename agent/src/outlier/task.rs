//! The loop of outlier detection: reads the signal, and runs the probes and conntrack scans that are due.

use crate::kernel::linux::{ConntrackSocket, in_namespace};
use crate::kernel::time_budget::TimeBudget;
use crate::outlier::active::ActiveChecks;
use crate::outlier::detector::{Outcome, Reason, SUSPICION_DELAY};
use crate::outlier::signal::Signal;
use crate::outlier::state::State;
use crate::outlier::{Context, probe};
use fairlead_proto::v1::agent_message::Kind;
use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Longest time between two steps of the loop.
const STEP_INTERVAL: Duration = Duration::from_millis(100);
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

/// Why an endpoint is probed.
#[derive(Clone, Copy)]
enum Purpose {
    /// A SYN was unanswered at this time.
    Suspicion(Instant),
    ActiveCheck,
    Readmission,
}

type Probed = (SocketAddr, Purpose, Outcome);
/// The result of a conntrack scan, and its duration.
type Scanned<T> = (io::Result<T>, Duration);

struct Detection {
    context: Context,
    signal: Signal,
    active: ActiveChecks,
    probes: JoinSet<Probed>,
    /// Finished probes that wait for the next reading of the signal.
    finished: Vec<Probed>,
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
        probes: JoinSet::new(),
        finished: Vec::new(),
        rescue: JoinSet::new(),
        survey: JoinSet::new(),
        rescue_budget: TimeBudget::new(RESCUE_PAUSE_FACTOR, RESCUE_BURST, now),
        next_rescue_at: now,
        next_survey_at: now,
    };
    loop {
        detection.step();
        tokio::select! {
            () = cancel.cancelled() => return,
            () = tokio::time::sleep(STEP_INTERVAL) => {}
            () = tokio::time::sleep_until(detection.signal.next_read_at().into()), if !detection.finished.is_empty() => {}
            () = ejections.programmed() => {}
            Some(Ok(probed)) = detection.probes.join_next() => detection.finished.push(probed),
            Some(Ok(scanned)) = detection.rescue.join_next() => detection.finish_rescue(scanned),
            Some(Ok(scanned)) = detection.survey.join_next() => detection.finish_survey(scanned),
        }
    }
}

impl Detection {
    fn step(&mut self) {
        let ejections = self.context.ejections.clone();
        if self.signal.refresh(&ejections.update(|state| state.families.clone())) {
            for (endpoint, purpose, outcome) in std::mem::take(&mut self.finished) {
                self.finish_probe(endpoint, purpose, outcome);
            }
            ejections.update(|state| self.probe_suspects(state));
        }
        let count = ejections.update(|state| {
            self.check_actively(state);
            for endpoint in state.detector.start_readmission_probes(Instant::now()) {
                self.spawn_probe(endpoint, Purpose::Readmission, probe::check_recovery(endpoint));
            }
            self.start_rescue(state);
            state.count()
        });
        metrics::gauge!("fairlead_agent_ejected_endpoints").set(u32::try_from(count).unwrap_or(u32::MAX));
        ejections.report(|report| self.context.link.send(Kind::Ejections(report)));
    }

    fn probe_suspects(&mut self, state: &mut State) {
        let silent =
            self.signal.silences().filter(|(endpoint, silence)| state.detector.is_suspect(*endpoint, *silence));
        for endpoint in silent.map(|(endpoint, _)| endpoint).collect::<Vec<_>>() {
            self.start_confirmation(state, endpoint, Purpose::Suspicion(Instant::now()));
        }
    }

    fn check_actively(&mut self, state: &mut State) {
        let (families, now) = (self.signal.unavailable_families(), Instant::now());
        metrics::gauge!("fairlead_agent_outlier_active_checks").set(u8::from(!families.is_empty()));
        if families.is_empty() {
            return;
        }
        for endpoint in self.active.take_due(now, |previous| state.index.next_watched(previous)) {
            if !self.signal.covers(endpoint) {
                self.start_confirmation(state, endpoint, Purpose::ActiveCheck);
            }
        }
        if self.survey.is_empty() && now >= self.next_survey_at {
            self.survey.spawn_blocking(scan(&self.context, move |table| table.endpoints_in_use(&families, MAX_IN_USE)));
        }
    }

    fn start_confirmation(&mut self, state: &mut State, endpoint: SocketAddr, purpose: Purpose) {
        if state.index.is_watched(endpoint) && state.detector.start_confirmation(endpoint, Instant::now()) {
            let mut siblings = state.index.siblings(endpoint, |sibling| state.detector.failure(sibling).is_none());
            siblings.truncate(probe::ATTEMPTS as usize);
            self.spawn_probe(endpoint, purpose, probe::confirm(endpoint, siblings, state.detector.rtt(endpoint)));
        }
    }

    fn spawn_probe(
        &mut self,
        endpoint: SocketAddr,
        purpose: Purpose,
        probe: impl Future<Output = Outcome> + Send + 'static,
    ) {
        metrics::counter!("fairlead_agent_outlier_probes_total").increment(1);
        self.probes.spawn(async move { (endpoint, purpose, probe.await) });
    }

    fn finish_probe(&self, endpoint: SocketAddr, purpose: Purpose, mut outcome: Outcome) {
        let (ejections, now) = (&self.context.ejections, Instant::now());
        if let Purpose::Readmission = purpose {
            return ejections.update(|state| state.finish_readmission_probe(endpoint, outcome, now));
        }
        // An endpoint that has answered a client in the meantime is overloaded, or drops only the probes.
        if let (Purpose::Suspicion(at), Outcome::Failed(_)) = (purpose, outcome)
            && self.signal.unanswered_since(endpoint).is_none_or(|since| since > at)
        {
            outcome = Outcome::Inconclusive;
        }
        let was_suspected = matches!(purpose, Purpose::Suspicion(_));
        let reason = ejections.update(|state| state.finish_confirmation(endpoint, outcome, was_suspected, now));
        if matches!(reason, Some(Reason::Timeout | Reason::Unreachable)) {
            self.suspect_host(endpoint);
        }
    }

    /// Asks the servers to check the host of an endpoint on another node.
    fn suspect_host(&self, endpoint: SocketAddr) {
        let (service, this_node, rtt) = self.context.ejections.update(|state| {
            (state.index.services_of(endpoint).next().cloned(), state.node_name.clone(), state.detector.rtt(endpoint))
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
