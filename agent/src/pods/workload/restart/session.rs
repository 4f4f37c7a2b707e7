//! The steps of one restart: the turn, the drain, and the wait for the new copy.

use super::RestartContext;
use super::holds::HoldGuard;
use super::protocol::{DeployOptions, Event, Program, Purpose};
use super::subject::{Part, Progress, Subject, has_terminating_endpoint, is_only_copy, pods_of, programs_of, progress};
use super::turn::{Sightings, Turn, TurnError};
use crate::pods::workload::desired::WorkloadState;
use crate::pods::workload::hold::{self, Transition};
use fairlead_proto::v1::{TurnObstacle, TurnUpdate};
use fairlead_proto::view::NamespacedName;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

/// How often the host's own state is read, and how often the servers and the connection tracking table are.
const LOCAL_POLL_INTERVAL: Duration = Duration::from_millis(50);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time for the requests that connection tracking does not show as open: those over UDP, and those on their way.
const LINGER: Duration = Duration::from_secs(1);
/// How long the news of a restart may take to reach the agent.
const DISCOVERY_DELAY: Duration = Duration::from_millis(500);
/// How long systemd may take to stop a drained unit, which can include stopping the units that depend on it.
const UNIT_STOP_LIMIT: Duration = Duration::from_secs(3 * 60);
const COMMAND_LIMIT: Duration = Duration::from_secs(60 * 60);
/// A program that the agent has seen with more runs, including the one before the restart, keeps crashing.
const MAX_RUNS: usize = 4;
/// Kubernetes' default for `terminationGracePeriodSeconds`.
const DEFAULT_GRACE: Duration = Duration::from_secs(30);

/// How long a restart waits at each step.
#[derive(Clone, Copy)]
struct Limits {
    /// For its turn.
    turn: Duration,
    /// For an answer from the servers.
    servers: Duration,
    /// For all nodes to program a change.
    nodes: Duration,
    /// For the new copy to be ready.
    ready: Duration,
    /// For which it must stay ready, because a program can crash soon after its start.
    min_ready: Duration,
    /// For a program that does not run to start.
    start: Duration,
}

impl Limits {
    /// For a unit that systemd stops or restarts. Whatever goes wrong, it does so after these.
    const UNIT: Self = Self {
        turn: Duration::from_secs(5 * 60),
        servers: Duration::from_millis(2_500),
        nodes: Duration::from_secs(4),
        ready: Duration::from_secs(60),
        min_ready: Duration::from_secs(2),
        start: Duration::from_secs(15),
    };
    /// For `fairlead restart`, which has a user's attention.
    const DEPLOY: Self = Self {
        turn: Duration::from_secs(60 * 60),
        servers: Duration::from_secs(6),
        nodes: Duration::from_secs(20),
        ready: Duration::ZERO,
        min_ready: Duration::ZERO,
        start: Duration::from_secs(3),
    };
    /// The longest grace periods of a unit's restart and of its stop. Idle connections use all of it.
    const UNIT_RESTART_GRACE: Duration = Duration::from_secs(30);
    const UNIT_STOP_GRACE: Duration = Duration::from_secs(10);

    fn of_deploy(options: DeployOptions) -> Self {
        Self {
            ready: options.timeout.min(COMMAND_LIMIT),
            min_ready: options.min_ready.min(COMMAND_LIMIT),
            ..Self::DEPLOY
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClientState {
    Waiting,
    HasRestarted,
    Gone,
}

/// The agent's end of the connection.
pub(super) struct Client {
    pub events: mpsc::Sender<Event>,
    pub state: watch::Receiver<ClientState>,
}

impl Client {
    pub fn send(&self, event: Event) {
        // This fails only if the client has gone or does not read.
        let _ = self.events.try_send(event);
    }

    pub fn fail(&self, message: String) {
        self.send(Event::Failed { message, programs: Vec::new() });
    }

    /// Waits until the state is one that `is_awaited`, and returns it.
    async fn until(&self, is_awaited: impl Fn(ClientState) -> bool) -> ClientState {
        self.state.clone().wait_for(|state| is_awaited(*state)).await.map_or(ClientState::Gone, |state| *state)
    }

    /// Returns `None` if the client goes away before `work` is done.
    async fn while_connected<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            _ = self.until(|state| state == ClientState::Gone) => None,
            output = work => Some(output),
        }
    }
}

/// Why a workload has no turn.
enum NoTurn {
    /// No server with a quorum answers, so nothing can be drained either.
    NoQuorum,
    Other(String),
}

impl std::fmt::Display for NoTurn {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NoQuorum => f.write_str("no server with a quorum answers, so nothing can be drained"),
            Self::Other(reason) => f.write_str(reason),
        }
    }
}

/// Why a restarted copy is not in service.
struct NotReady {
    reason: String,
    program: Option<Program>,
}

/// One request's work on its subject.
pub(super) struct Session<'a> {
    pub context: &'a RestartContext,
    pub subject: Subject,
    pub client: Client,
    pub turn: &'a Turn,
}

impl Session<'_> {
    pub async fn run(&self, purpose: Purpose) {
        match purpose {
            Purpose::Deploy(options) => self.deploy(options).await,
            Purpose::Confirm(options) => self.finish(&[], Limits::of_deploy(options)).await,
            Purpose::UnitRestart => self.restart_unit().await,
            Purpose::UnitStop => self.stop_unit().await,
        }
    }

    async fn deploy(&self, options: DeployOptions) {
        let (subject, limits) = (&self.subject, Limits::of_deploy(options));
        let Some(turn) = self.client.while_connected(self.take_turn(options.force, limits)).await else {
            return self.turn.end(TurnUpdate::Release, "").await;
        };
        match &turn {
            Ok(()) => {}
            Err(reason) if options.force => self.warn(reason.to_string()),
            Err(reason) => {
                self.turn.end(TurnUpdate::Release, "").await;
                return self
                    .client
                    .fail(format!("{subject} was not restarted: {reason}\nTo restart it anyway, pass --force."));
            }
        }
        let has_quorum = !matches!(turn, Err(NoTurn::NoQuorum));
        let before = self.parts();
        if before.is_empty() {
            self.warn(format!("{subject} is not a workload on this host yet, so nothing was drained"));
        }
        let grace = options.grace.unwrap_or_else(|| self.grace_period(&before)).min(COMMAND_LIMIT);
        let hold = if has_quorum { self.drain(&before, grace, limits).await } else { None };
        self.client.send(Event::Drained(programs_of(&before)));
        let client = timeout(COMMAND_LIMIT, self.client.until(|state| state != ClientState::Waiting)).await;
        if !has_quorum {
            return self.client.fail(format!("{subject} was restarted, but without the servers its state is unknown"));
        }
        self.step(format!("Waiting until {subject} is ready"));
        self.wait_until_ended(&before, DISCOVERY_DELAY).await;
        drop(hold);
        // If the client has died, its command may still be at work.
        let start = if client == Ok(ClientState::HasRestarted) { limits.start } else { Limits::UNIT.start };
        self.finish(&before, Limits { start, ..limits }).await;
    }

    async fn restart_unit(&self) {
        let limits = Limits::UNIT;
        // A copy that gets no requests loses none. Nor may it keep others waiting: a standby never becomes ready.
        let is_in_service = self.is_any_ready(&self.parts());
        let take_turn = async { if is_in_service { self.take_turn(true, limits).await } else { Ok(()) } };
        let Some(turn) = self.client.while_connected(take_turn).await else {
            return self.turn.end(TurnUpdate::Release, "").await;
        };
        if let Err(reason) = &turn {
            self.warn(reason.to_string());
        }
        if matches!(turn, Err(NoTurn::NoQuorum)) {
            return self.client.send(Event::Drained(Vec::new()));
        }
        let before = self.parts();
        self.let_unit_stop(&before, Limits::UNIT_RESTART_GRACE).await;
        self.finish(&before, limits).await;
    }

    async fn stop_unit(&self) {
        self.let_unit_stop(&self.parts(), Limits::UNIT_STOP_GRACE).await;
        self.turn.end(TurnUpdate::Release, "").await;
    }

    /// Drains a unit, and keeps it out of its Services until systemd has stopped it.
    async fn let_unit_stop(&self, parts: &[Part], max_grace: Duration) {
        let grace = self.grace_period(parts).min(max_grace);
        let _hold = self.drain(parts, grace, Limits::UNIT).await;
        // The stop was cancelled, or systemd has not waited for the drain.
        if *self.client.state.borrow() == ClientState::Gone {
            return self.wait_until_ended(parts, DISCOVERY_DELAY).await;
        }
        self.client.send(Event::Drained(Vec::new()));
        self.wait_until_ended(parts, UNIT_STOP_LIMIT).await;
    }

    async fn take_turn(&self, ignore_failures: bool, limits: Limits) -> Result<(), NoTurn> {
        let (began, mut answered) = (Instant::now(), Instant::now());
        let (mut sightings, mut announced) = (Sightings::default(), String::new());
        loop {
            match self.turn.try_take(&pods_of(&self.parts()), ignore_failures, &mut sightings).await {
                Ok(None) => return Ok(()),
                Ok(Some(obstacle)) if !obstacle.failure.is_empty() => {
                    return Err(NoTurn::Other(describe_failure(&obstacle)));
                }
                Ok(Some(TurnObstacle { workload, node, .. })) => {
                    answered = Instant::now();
                    let other = format!("{workload} on {node}");
                    if began.elapsed() >= limits.turn {
                        let minutes = limits.turn.as_secs() / 60;
                        return Err(NoTurn::Other(format!("after {minutes} minutes, it is still the turn of {other}")));
                    }
                    if announced != other {
                        self.step(format!("Waiting for the restart of {other}"));
                        announced = other;
                    }
                }
                Err(TurnError::Rejected(reason)) => return Err(NoTurn::Other(reason)),
                Err(TurnError::Unreachable) if answered.elapsed() >= limits.servers => return Err(NoTurn::NoQuorum),
                Err(TurnError::Unreachable) => {}
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Takes the pods out of their Services, and waits up to `grace` for their connections to end. They stay out until
    /// the guard is dropped.
    async fn drain(&self, parts: &[Part], grace: Duration, limits: Limits) -> Option<HoldGuard> {
        let (subject, context) = (&self.subject, self.context);
        let running: Vec<Part> = parts.iter().filter(|part| part.is_running()).cloned().collect();
        let pods = pods_of(&running);
        if pods.is_empty() {
            return None;
        }
        if context.cluster.shared.with_view(|view| is_only_copy(view, &context.node, &pods)) {
            if self.is_any_ready(parts) {
                self.warn(format!("{subject} is the only ready copy, so no other can take its requests"));
            }
            return None;
        }
        self.step(format!("Draining {subject}"));
        let addresses = context.connections.addresses_of(&pods);
        let hold = context.holds.hold(running.into_iter().filter_map(|part| Some((part.pod?, part.run))).collect());
        let drained = async {
            match context.cluster.within(limits.nodes, self.wait_until_unused(&pods, limits)).await {
                Ok(()) => self.wait_for_connections(&addresses, grace).await,
                Err(error) => self.warn(format!("some nodes may still send connections to {subject}: {error}")),
            }
        };
        self.client.while_connected(drained).await;
        Some(hold)
    }

    /// Waits until no live node sends new connections to `pods`.
    async fn wait_until_unused(&self, pods: &BTreeSet<NamespacedName>, limits: Limits) -> Result<(), String> {
        let cluster = &self.context.cluster;
        let is_marked = |name| cluster.shared.with_view(|view| Transition::Stop.is_done(view.pods.get(name), ""));
        while !pods.iter().all(is_marked) {
            sleep(LOCAL_POLL_INTERVAL).await;
        }
        self.wait_for_nodes(limits).await
    }

    /// Waits until every live node has programmed what this one sees now.
    async fn wait_for_nodes(&self, limits: Limits) -> Result<(), String> {
        let cluster = &self.context.cluster;
        // The servers must give up first, because their answer names the nodes that lag.
        let limit = limits.nodes.saturating_sub(Duration::from_secs(1));
        cluster.wait_programmed(cluster.shared.with_view(|view| view.revision), limit).await
    }

    /// Waits for the connections that are open now. Later ones, such as probes, do not come through a Service.
    async fn wait_for_connections(&self, addresses: &BTreeSet<SocketAddr>, grace: Duration) {
        let deadline = Instant::now() + grace;
        sleep(LINGER.min(grace)).await;
        let mut awaited: Option<BTreeSet<_>> = None;
        loop {
            let mut open = match self.context.connections.list(addresses).await {
                Ok(open) => open,
                Err(error) => return tracing::warn!(%error, "cannot list the open connections of a drained workload"),
            };
            open.retain(|connection| awaited.as_ref().is_none_or(|awaited| awaited.contains(connection)));
            let connections = match open.len() {
                0 => return,
                1 => "1 open connection".to_owned(),
                count => format!("{count} open connections"),
            };
            if Instant::now() >= deadline {
                return self.warn(format!("going on with {connections}, after waiting {} s", grace.as_secs()));
            }
            if awaited.is_none() {
                self.step(format!("Waiting up to {} s for {connections} to end", grace.as_secs()));
            }
            awaited = Some(open);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits up to `limit` until the runs of `parts` have ended.
    async fn wait_until_ended(&self, parts: &[Part], limit: Duration) {
        let is_old = |part: &Part| part.state != WorkloadState::Stopped && parts.iter().any(|old| old.run == part.run);
        let deadline = Instant::now() + limit;
        while self.parts().iter().any(is_old) && Instant::now() < deadline {
            sleep(LOCAL_POLL_INTERVAL).await;
        }
    }

    /// Waits for the new copy, ends the turn and tells the client the result.
    async fn finish(&self, before: &[Part], limits: Limits) {
        let subject = &self.subject;
        if let Subject::Containers(selector) = subject
            && let Err(error) = hold::rescan(vec![selector.clone()], &self.context.cluster, &self.context.engines).await
        {
            self.warn(error);
        }
        if let Err(NotReady { reason, program }) = self.wait_until_ready(before, limits).await {
            tracing::warn!(workload = %subject, reason, "the workload did not become ready after a restart");
            self.turn.end(TurnUpdate::Failed, &reason).await;
            let message = format!("{subject} did not become ready: {reason}");
            return self.client.send(Event::Failed { message, programs: program.into_iter().collect() });
        }
        let programmed = self.context.cluster.within(limits.nodes, self.wait_for_nodes(limits)).await;
        self.turn.end(TurnUpdate::Ready, "").await;
        match programmed {
            Ok(()) if self.is_node_drained() => {
                self.client
                    .send(Event::Ready(format!("{subject} is ready, but gets no traffic while this node is drained")));
            }
            Ok(()) => self.client.send(Event::Ready(format!("{subject} is ready, and all nodes use it"))),
            Err(error) => {
                self.warn(format!("some nodes may not use {subject} yet: {error}"));
                self.client.send(Event::Ready(format!("{subject} is ready")));
            }
        }
    }

    async fn wait_until_ready(&self, before: &[Part], limits: Limits) -> Result<(), NotReady> {
        let expected = before.iter().filter(|part| part.is_running()).map(|part| part.workload.clone()).collect();
        let deadline = Instant::now() + limits.ready;
        let mut runs: BTreeMap<Program, BTreeSet<String>> = BTreeMap::new();
        // The last observation, and since when it has been the same.
        let mut last: Option<(Progress, Vec<Part>, Instant)> = None;
        loop {
            let parts = self.parts();
            for part in parts.iter().filter(|part| part.is_running()) {
                let seen = runs.entry(part.program.clone()).or_default();
                seen.insert(part.run.clone());
                if seen.len() > MAX_RUNS {
                    let program = part.program.clone();
                    return Err(NotReady { reason: format!("{program} keeps restarting"), program: Some(program) });
                }
            }
            let now =
                self.context.cluster.shared.with_view(|view| progress(&parts, &expected, |part| part.is_ready(view)));
            let unchanged =
                last.take().filter(|(earlier, earlier_parts, _)| *earlier == now && *earlier_parts == parts);
            let since = unchanged.map_or_else(Instant::now, |(.., since)| since);
            let is_late = Instant::now() >= deadline;
            match &now {
                Progress::Ready if since.elapsed() >= limits.min_ready => return Ok(()),
                Progress::Down(part) if is_late || since.elapsed() >= limits.start => {
                    let program = part.as_ref().map(|part| part.program.clone());
                    let reason =
                        program.as_ref().map_or("it has no container".to_owned(), |it| format!("{it} is not running"));
                    return Err(NotReady { reason, program });
                }
                Progress::Starting(part) if is_late => return Err(self.explain(part, limits).await),
                _ => {}
            }
            last = Some((now, parts, since));
            sleep(LOCAL_POLL_INTERVAL).await;
        }
    }

    /// Says why a part that runs is not ready.
    async fn explain(&self, part: &Part, limits: Limits) -> NotReady {
        let cause = match &part.pod {
            Some(pod) => self.turn.unready_reason(pod).await,
            None => None,
        };
        // That is the name of the only container in a workload's pod, which means nothing to the user of a unit.
        let cause = cause.map(|cause| cause.trim_start_matches("container workload: ").to_owned());
        let cause = cause.unwrap_or_else(|| format!("{} has no ready pod; see `fairlead check`", part.program));
        NotReady {
            reason: format!("{cause} (after {} s)", limits.ready.as_secs()),
            program: Some(part.program.clone()),
        }
    }

    fn parts(&self) -> Vec<Part> {
        self.context.with_host(|host| host.parts(&self.subject))
    }

    /// Only a drain of their node makes the endpoints of ready pods terminate.
    fn is_node_drained(&self) -> bool {
        let (pods, context) = (pods_of(&self.parts()), self.context);
        context.cluster.shared.with_view(|view| has_terminating_endpoint(view, &context.node, &pods))
    }

    fn is_any_ready(&self, parts: &[Part]) -> bool {
        self.context.cluster.shared.with_view(|view| parts.iter().any(|part| part.is_ready(view)))
    }

    /// Returns the longest grace period of the pods.
    fn grace_period(&self, parts: &[Part]) -> Duration {
        let of_pod = |name: &NamespacedName| {
            let seconds = self
                .context
                .with_host(|host| host.desired.pods.get(name)?.pod.spec.as_ref()?.termination_grace_period_seconds);
            seconds.map_or(DEFAULT_GRACE, |seconds| Duration::from_secs(seconds.try_into().unwrap_or(0)))
        };
        pods_of(parts).iter().map(of_pod).max().unwrap_or(DEFAULT_GRACE)
    }

    fn step(&self, text: String) {
        self.client.send(Event::Step(text));
    }

    fn warn(&self, text: String) {
        self.client.send(Event::Warning(text));
    }
}

fn describe_failure(obstacle: &TurnObstacle) -> String {
    let TurnObstacle { workload, node, failure, .. } = obstacle;
    format!("the restart of {workload} on {node} has failed, and that copy must be repaired first: {failure}")
}
