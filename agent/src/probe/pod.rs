//! Probes one pod. Runs a worker for each container with a startup or readiness probe, and combines their results into
//! a readiness report.

use crate::probe::address::{NodeAddresses, Target};
use crate::probe::check::{Check, Outcome};
use crate::probe::exec::Runner;
use crate::probe::pending_reports::Book;
use crate::workload::local::Local;
use fairlead_proto::convert::probe::startup_probes;
use fairlead_proto::model::workload::Mark;
use fairlead_proto::v1::{Container, Pod, PodReadiness, PodSpec, Probe};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, Interval, MissedTickBehavior};

/// Kubernetes' default for `terminationGracePeriodSeconds`.
const GRACE_SECONDS: i64 = 30;
/// Maximum length of a report's message, in bytes.
const MESSAGE_BYTES: usize = 4096;
const NOT_PROBED: &str = "not probed yet";

/// Everything that a [`PodProber`] depends on. If any of it changes, the prober is replaced.
#[derive(Clone, Debug, PartialEq)]
pub struct Face {
    /// The pod's UID.
    pub uid: String,
    spec: PodSpec,
    /// Startup probes by container name.
    startup_probes: BTreeMap<String, Probe>,
    /// Where the pod is reached, or why it has no address.
    target: Result<Target, String>,
    /// The run ID in the pod's annotations; `None` if the pod does not belong to a workload.
    run: Option<String>,
    /// The local workload, if it declares `exec` probes. It has their commands and user.
    local: Option<Local>,
}

impl Face {
    /// Extracts the configuration from a pod. `local` is set if a workload with this pod name is declared on this host.
    #[must_use]
    pub fn of(pod: &Pod, node: &NodeAddresses, local: Option<&Local>) -> Self {
        let spec = pod.spec.clone().unwrap_or_default();
        let metadata = pod.metadata.clone().unwrap_or_default();
        let run = Mark::read(&metadata.annotations).map(|mark| mark.run.to_owned());
        let local = local.filter(|_| run.is_some());
        let target = Target::of(pod, node, local);
        let startup_probes =
            startup_probes(pod).into_iter().map(|one| (one.container.name.clone(), one.probe)).collect();
        // Leave out the not-ready reason: it changes often and must not restart the prober.
        let local = local.filter(|local| !local.commands.is_empty() || !local.startup_commands.is_empty());
        let local = local.map(|local| Local { held: None, ..local.clone() });
        Self { uid: metadata.uid, spec, startup_probes, target, run, local }
    }

    /// Returns the reason, if any, why the local workload keeps the pod not ready regardless of its probes.
    fn held(&self, local: Option<&Local>) -> Option<String> {
        let (run, local) = self.run.as_deref().zip(local)?;
        let unreachable = self.target.as_ref().err().filter(|_| local.family.is_some());
        local.held(run).map(str::to_owned).or_else(|| unreachable.cloned())
    }
}

/// The resources that all [`PodProber`]s share.
#[derive(Clone)]
pub struct Tools {
    /// The queue of pod reports to send to the servers.
    pub book: Arc<Book>,
    /// Runs the commands of `exec` probes.
    pub runner: Arc<Runner>,
}

/// The probe workers of one pod. Dropping it stops them.
pub struct Watched {
    /// The configuration that the prober was started with.
    pub face: Face,
    word: Arc<Word>,
    workers: JoinSet<()>,
    marked: bool,
}

impl Watched {
    /// Starts probing a pod. `last_ready` is the readiness found by the previous prober for the same UID, and `delay`
    /// postpones the first probe. `local` is set if the pod belongs to a workload declared on this host.
    pub fn start(
        pod: &Pod,
        face: Face,
        (known, delay, local): (Option<bool>, Duration, Option<&Local>),
        tools: &Tools,
    ) -> Self {
        let metadata = pod.metadata.clone().unwrap_or_default();
        let believed = known.unwrap_or_else(|| believed_ready(pod));
        let first = PodReadiness {
            namespace: metadata.namespace,
            name: metadata.name,
            uid: metadata.uid,
            pod_ip: face.target.iter().filter(|target| target.is_node).map(|target| target.ip.to_string()).collect(),
            dual_stack_host_ports: local.is_some_and(|local| local.at_node && local.dual_stack_host_ports),
            ..PodReadiness::default()
        };
        // A ready pod has started, so its startup probes do not run again.
        let startup = |container: &Container| face.startup_probes.get(&container.name).filter(|_| !believed);
        let containers: Vec<&Container> =
            counted(&face.spec).filter(|one| one.readiness_probe.is_some() || startup(one).is_some()).collect();
        let states = containers.iter().map(|one| State::new(&one.name, believed)).collect();
        let word = Arc::new(Word {
            book: tools.book.clone(),
            inner: Mutex::new(Inner { first, states, held: face.held(local), terminated: false, ended: false }),
        });
        let mut workers = JoinSet::new();
        for (index, container) in containers.into_iter().enumerate() {
            let plan = |probe: &Probe| Planned {
                check: Check::plan(container, probe, &face.target, face.local.as_ref()),
                timing: Timing::of(probe),
            };
            let worker = Worker {
                startup: startup(container).map(plan),
                readiness: container.readiness_probe.as_ref().map(plan),
                index,
                believed,
                word: word.clone(),
                runner: tools.runner.clone(),
            };
            workers.spawn(worker.run(delay));
        }
        // Report at once, unless the pod is already ready and has probes: then the first probe result triggers the
        // report.
        if !believed || states_empty(&word) {
            word.speak();
        }
        let mut watched = Self { face, word, workers, marked: false };
        watched.mark(pod);
        watched
    }

    /// Starts the grace period if the pod is marked for deletion. Probing continues, and the pod is reported as
    /// terminated when the period ends.
    pub fn mark(&mut self, pod: &Pod) {
        let metadata = pod.metadata.as_ref();
        if self.marked || metadata.is_none_or(|metadata| metadata.deletion_timestamp.is_empty()) {
            return;
        }
        self.marked = true;
        let own = self.face.spec.termination_grace_period_seconds;
        let seconds =
            metadata.and_then(|metadata| metadata.deletion_grace_period_seconds).or(own).unwrap_or(GRACE_SECONDS);
        let grace = Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
        let word = self.word.clone();
        self.workers.spawn(async move {
            tokio::time::sleep(grace).await;
            word.lock().terminated = true;
            word.speak();
        });
    }

    /// Updates the reason why the local workload keeps the pod not ready, and reports the pod if it changed.
    pub fn hold(&self, local: Option<&Local>) {
        let held = self.face.held(local);
        let mut inner = self.word.lock();
        if inner.held == held {
            return;
        }
        inner.held = held;
        drop(inner);
        self.word.speak();
    }

    /// Returns whether all probed containers are ready, or `None` until each has been probed once.
    pub fn ready(&self) -> Option<bool> {
        let inner = self.word.lock();
        inner.states.iter().all(|state| state.probed).then(|| inner.states.iter().all(|state| state.ready))
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        self.word.lock().ended = true;
    }
}

fn states_empty(word: &Word) -> bool {
    word.lock().states.is_empty()
}

/// Returns the containers that count towards readiness, including sidecar init containers.
fn counted(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    spec.containers.iter().chain(spec.init_containers.iter().filter(|one| one.restart_policy == "Always"))
}

fn believed_ready(pod: &Pod) -> bool {
    let conditions = pod.status.iter().flat_map(|status| &status.conditions);
    conditions.into_iter().any(|condition| condition.r#type == "Ready" && condition.status == "True")
}

/// Combines the states of a pod's containers into its readiness report.
struct Word {
    book: Arc<Book>,
    inner: Mutex<Inner>,
}

struct Inner {
    first: PodReadiness,
    states: Vec<State>,
    /// A reason that keeps the pod not ready regardless of its probes.
    held: Option<String>,
    terminated: bool,
    /// Set when the [`PodProber`] is dropped, so that a worker that is still running cannot report.
    ended: bool,
}

struct State {
    container: String,
    ready: bool,
    probed: bool,
    message: String,
}

impl State {
    fn new(container: &str, believed: bool) -> Self {
        Self { container: container.to_owned(), ready: believed, probed: false, message: NOT_PROBED.to_owned() }
    }
}

impl Word {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a report of the current state. Holds the lock while doing so, so that an older report cannot overwrite a
    /// newer one.
    fn speak(&self) {
        let inner = self.lock();
        if inner.ended {
            return;
        }
        let unready: Vec<&State> = inner.states.iter().filter(|state| !state.ready).collect();
        let ready = unready.is_empty() && inner.held.is_none();
        let mut word = PodReadiness { ready, ..inner.first.clone() };
        if inner.terminated {
            word.ready = false;
            word.terminated = true;
            word.reason = "PodTerminated".to_owned();
        } else if !word.ready {
            let texts = unready.iter().map(|state| format!("container {}: {}", state.container, state.message));
            let texts: Vec<_> = inner.held.iter().cloned().chain(texts).collect();
            word.reason = "ContainersNotReady".to_owned();
            word.message = shortened(texts.join("; "));
        }
        self.book.write(word);
        drop(inner);
    }
}

fn shortened(mut text: String) -> String {
    let end = (0..=MESSAGE_BYTES.min(text.len())).rev().find(|end| text.is_char_boundary(*end)).unwrap_or(0);
    text.truncate(end);
    text
}

/// A probe's timing and thresholds, with the kubelet's defaults applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Timing {
    initial_delay: Duration,
    period: Duration,
    timeout: Duration,
    success: u32,
    failure: u32,
}

impl Timing {
    fn of(probe: &Probe) -> Self {
        let seconds = |given: i32, default: u32| Duration::from_secs(u64::from(count(given, default)));
        Self {
            initial_delay: seconds(probe.initial_delay_seconds, 0),
            period: seconds(probe.period_seconds, 10),
            timeout: seconds(probe.timeout_seconds, 1),
            success: count(probe.success_threshold, 1),
            failure: count(probe.failure_threshold, 3),
        }
    }
}

/// Returns `value` if it is positive, otherwise `default`.
fn count(given: i32, default: u32) -> u32 {
    u32::try_from(given).ok().filter(|given| *given > 0).unwrap_or(default)
}

/// A probe and its schedule.
struct Planned {
    check: Check,
    timing: Timing,
}

impl Planned {
    /// Returns an interval that ticks once per period. The first tick is `delay` after `started_at`, or now if that has
    /// passed.
    fn ticks(&self, begun: Instant, delay: Duration) -> Interval {
        let mut ticks = tokio::time::interval_at((begun + delay).max(Instant::now()), self.timing.period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks
    }
}

/// Probes one container.
struct Worker {
    startup: Option<Planned>,
    readiness: Option<Planned>,
    index: usize,
    believed: bool,
    word: Arc<Word>,
    runner: Arc<Runner>,
}

impl Worker {
    async fn run(self, spread: Duration) {
        // As with the kubelet, both initial delays count from the start of the container.
        let begun = Instant::now();
        let ticks = |probe: &Planned| {
            // A pod that is already ready has been running for a while, so skip the initial delay.
            let delay = if self.believed { Duration::ZERO } else { probe.timing.initial_delay };
            probe.ticks(begun, delay + spread.min(probe.timing.period))
        };
        if let Some(startup) = &self.startup {
            self.wait_for_startup(startup, ticks(startup)).await;
            // Replaces the message of the last failure.
            let outcome = if self.readiness.is_some() { Err(NOT_PROBED.to_owned()) } else { Ok(()) };
            self.note(&outcome, true);
        }
        if let Some(readiness) = &self.readiness {
            self.watch_readiness(readiness, ticks(readiness)).await;
        }
    }

    /// Returns at the first success. The kubelet restarts a container at the failure threshold; the agent cannot, so it
    /// reports that the threshold was reached and keeps probing.
    async fn wait_for_startup(&self, probe: &Planned, mut ticks: Interval) {
        let (threshold, mut failures) = (probe.timing.failure, 0_u32);
        loop {
            ticks.tick().await;
            let Err(error) = probe.check.run(&self.runner, probe.timing.timeout).await else { return };
            failures = failures.saturating_add(1);
            let mut message = format!("Startup probe failed: {error}");
            if failures >= threshold {
                message += &format!(" (failureThreshold {threshold} reached; Fairlead does not restart workloads)");
            }
            self.note(&Err(message), true);
        }
    }

    async fn watch_readiness(&self, probe: &Planned, mut ticks: Interval) {
        let (mut last, mut times) = (None, 0_u32);
        loop {
            ticks.tick().await;
            let outcome = probe.check.run(&self.runner, probe.timing.timeout).await;
            times = if last == Some(outcome.is_ok()) { times.saturating_add(1) } else { 1 };
            last = Some(outcome.is_ok());
            let enough = if outcome.is_ok() { probe.timing.success } else { probe.timing.failure };
            self.note(&outcome.map_err(|error| format!("Readiness probe failed: {error}")), times >= enough);
        }
    }

    /// Records a probe result and reports the pod. Readiness changes only if `threshold_reached` is set.
    fn note(&self, outcome: &Outcome, enough: bool) {
        let mut inner = self.word.lock();
        let Some(state) = inner.states.get_mut(self.index) else {
            return;
        };
        state.probed = true;
        if enough {
            state.ready = outcome.is_ok();
        }
        if let Err(message) = outcome {
            state.message.clone_from(message);
        }
        drop(inner);
        self.word.speak();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Family;
    use crate::workload::form::{self, Place};
    use fairlead_proto::model::workload::Source;
    use fairlead_proto::v1::Condition;
    use tokio::net::TcpListener;

    fn watch(pod: &Pod, local: Option<&Local>) -> (Watched, Arc<Book>) {
        let book = Arc::new(Book::default());
        let tools = Tools { book: book.clone(), runner: Arc::new(Runner::new(crate::workload::systemd::Bus::Off)) };
        let face = Face::of(pod, &NodeAddresses::new([127, 0, 0, 1].into()), local);
        (Watched::start(pod, face, (None, Duration::ZERO, local), &tools), book)
    }

    fn workload(fields: &str) -> Pod {
        let forms = form::read(&format!("{{name: web, {fields}}}")).unwrap();
        form::place(&forms[0], Place { node: "n1", source: Source::File, origin: "web.yaml", run: "" }).unwrap()
    }

    /// Waits for a report with `text` in its message, and fails if the pod is ready before that.
    async fn report(book: &Book, text: Option<&str>) {
        let wait = async {
            loop {
                if let Some(report) = book.take(1).pop() {
                    assert!(text.is_none() || !report.ready, "ready while waiting for {text:?}");
                    if text.map_or(report.ready, |text| report.message.contains(text)) {
                        return;
                    }
                }
                book.changed().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), wait).await.unwrap_or_else(|_| panic!("no report: {text:?}"));
    }

    /// Returns a socket that refuses connections until it listens, and a probe of it.
    fn closed_port() -> (tokio::net::TcpSocket, String) {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let port = socket.local_addr().unwrap().port();
        (socket, format!("{{tcpSocket: {{port: {port}}}, periodSeconds: 1, failureThreshold: 2}}"))
    }

    #[tokio::test]
    async fn readiness_waits_for_startup_probe_past_failure_threshold() {
        let ((startup, startup_probe), (readiness, readiness_probe)) = (closed_port(), closed_port());
        let readiness: TcpListener = readiness.listen(16).unwrap();
        let pod = workload(&format!("startupProbe: {startup_probe}, readinessProbe: {readiness_probe}"));
        let (_prober, book) = watch(&pod, None);
        report(&book, Some("Startup probe failed: dial tcp")).await;
        report(&book, Some("failureThreshold 2 reached")).await;
        let _startup = startup.listen(16).unwrap();
        report(&book, None).await;
        drop(readiness);
        report(&book, Some("Readiness probe failed: dial tcp")).await;
    }

    #[tokio::test]
    async fn startup_probe_gates_readiness_and_is_skipped_when_ready() {
        let (socket, probe) = closed_port();
        let mut pod = workload(&format!("startupProbe: {probe}"));
        let (_prober, book) = watch(&pod, None);
        report(&book, Some("Startup probe failed")).await;
        let listener = socket.listen(16).unwrap();
        report(&book, None).await;
        drop(listener);
        let ready = Condition { r#type: "Ready".into(), status: "True".into(), ..Condition::default() };
        pod.status.get_or_insert_default().conditions = vec![ready];
        let (restarted, book) = watch(&pod, None);
        assert!(book.take(1)[0].ready && restarted.workers.is_empty());
    }

    #[tokio::test]
    async fn startup_command_runs_only_if_declared_locally() {
        let mut pod = workload("startupProbe: {exec: {command: [/bin/true]}}");
        let declared = |program: &str| Local {
            commands: [("workload".to_owned(), vec![program.to_owned()])].into(),
            user: "root".into(),
            ..Local::default()
        };
        let refused = Some("Startup probe failed: exec probes are only allowed");
        report(&watch(&pod, None).1.clone(), refused).await;
        report(&watch(&pod, Some(&declared("/bin/false"))).1.clone(), refused).await;
        report(&watch(&pod, Some(&declared("/bin/true"))).1.clone(), Some("don't run as root")).await;
        pod.metadata.get_or_insert_default().annotations.clear();
        report(&watch(&pod, Some(&declared("/bin/true"))).1.clone(), refused).await;
    }

    #[tokio::test]
    async fn not_ready_if_node_lacks_address_family() {
        let local = Local { at_node: true, family: Some(Family::V6), ..Local::default() };
        let (_prober, book) = watch(&workload("ports: [80]"), Some(&local));
        report(&book, Some("only on IPv6")).await;
    }

    #[test]
    fn timing_uses_kubelet_defaults() {
        let seconds = Duration::from_secs;
        let kubelets =
            Timing { initial_delay: seconds(0), period: seconds(10), timeout: seconds(1), success: 1, failure: 3 };
        assert_eq!(Timing::of(&Probe::default()), kubelets);
        assert_eq!(Timing::of(&Probe { period_seconds: -1, ..Probe::default() }), kubelets);
        assert_eq!(Timing::of(&Probe { period_seconds: 2, ..Probe::default() }).period, seconds(2));
    }

    #[tokio::test]
    async fn dropped_prober_does_not_report() {
        let (watched, book) = watch(&Pod::default(), None);
        let word = watched.word.clone();
        assert_eq!(book.take(9).len(), 1);
        drop(watched);
        // Simulate a worker that was still running when its prober was dropped.
        word.lock().terminated = true;
        word.speak();
        assert_eq!(book.take(9), []);
    }

    #[test]
    fn truncates_message_at_char_boundary() {
        assert_eq!(shortened("é".repeat(4000)).len(), 4096);
        assert_eq!(shortened("x".to_owned() + &"é".repeat(4000)).len(), 4095);
    }
}
