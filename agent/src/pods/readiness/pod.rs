//! Probes one pod. Runs a worker for each container with a startup or readiness probe, and combines their results into
//! a readiness report.

use crate::cluster::view::after_boot::AfterBoot;
use crate::pods::readiness::check::ProbeResult;
use crate::pods::readiness::config::{PlannedProbe, ProbeConfig};
use crate::pods::readiness::exec::ExecRunner;
use crate::pods::readiness::pending_reports::PendingReports;
use crate::pods::readiness::schedule::Schedule;
use crate::pods::readiness::starvation::Patience;
use crate::pods::workload::local::LocalWorkload;
use crate::pods::workload::spec::extension::ProbeKind;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::model::workload::{Source, WorkloadAnnotations};
use fairlead_proto::tasks::log_panic;
use fairlead_proto::v1::{Container, Pod, PodReadiness, PodSpec};
use fairlead_proto::view::NamespacedName;
use fairlead_server_dns::inspect::is_own_address;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Kubernetes' default for `terminationGracePeriodSeconds`.
const DEFAULT_GRACE_SECONDS: i64 = 30;
/// Maximum length of a report's message, in bytes.
const MAX_MESSAGE_BYTES: usize = 4096;
const NOT_PROBED: &str = "not probed yet";
/// Maximum time for which the first probe of a pod that is not ready is postponed to spread the load.
const MAX_UNREADY_STAGGER: Duration = Duration::from_secs(1);

/// The resources that all [`PodProber`]s share.
#[derive(Clone)]
pub struct ProbeContext {
    /// The queue of pod reports to send to the servers.
    pub reports: Arc<PendingReports>,
    /// Runs the commands of `exec` probes.
    pub runner: Arc<ExecRunner>,
    /// Set if the host has booted, so that the readiness in the pods' status is that of programs that have ended.
    pub after_boot: Option<Arc<AfterBoot>>,
}

/// The probe workers of one pod. Dropping it stops them.
pub struct PodProber {
    /// The configuration that the prober was started with.
    pub config: ProbeConfig,
    reporter: Arc<PodReporter>,
    workers: JoinSet<()>,
    /// When the pod's first prober started. As with the kubelet, both initial delays count from then.
    started_at: Instant,
    /// When the deletion was first seen, and the shortest grace period since.
    termination: Option<(Instant, Duration)>,
}

impl PodProber {
    /// Starts probing a pod. `previous` is the prober that this one replaces; its readiness and start time are
    /// carried over if it had the same UID. `delay` postpones the first probe. `local` is set if the pod belongs to a
    /// workload declared on this host.
    pub fn spawn(
        pod: &Pod,
        config: ProbeConfig,
        previous: Option<Self>,
        delay: Duration,
        local: Option<&LocalWorkload>,
        context: &ProbeContext,
    ) -> Self {
        let metadata = pod.metadata.clone().unwrap_or_default();
        let previous = previous.filter(|previous| previous.config.uid == config.uid);
        let was_ready = pod.is_ready() && context.after_boot.is_none();
        let initially_ready = previous.as_ref().and_then(Self::ready).unwrap_or(was_ready);
        let started_at = previous.as_ref().map_or_else(Instant::now, |previous| previous.started_at);
        // This drops the previous prober, so that it cannot overwrite the new one's reports.
        let has_moved = previous.is_some_and(|previous| config.has_moved_from(&previous.config));
        let template = PodReadiness {
            namespace: metadata.namespace,
            name: metadata.name,
            uid: metadata.uid,
            pod_ip: config.target.iter().filter(|target| target.is_node).map(|target| target.ip.to_string()).collect(),
            dual_stack_host_ports: local.is_some_and(|local| local.at_node && local.dual_stack_host_ports),
            ..PodReadiness::default()
        };
        // A ready pod has started, so its startup probes do not run again.
        let startup = |container: &Container| config.startup_probes.get(&container.name).filter(|_| !initially_ready);
        let spec = config.spec();
        let containers: Vec<&Container> = readiness_containers(&spec)
            .filter(|candidate| candidate.readiness_probe.is_some() || startup(candidate).is_some())
            .collect();
        let states = containers.iter().map(|candidate| ContainerState::new(&candidate.name, initially_ready)).collect();
        let reporter = Arc::new(PodReporter {
            reports: context.reports.clone(),
            after_boot: context.after_boot.clone(),
            waits_for_evidence: is_outside_machine(pod, &config),
            inner: Mutex::new(ReporterState {
                template,
                containers: states,
                not_ready_reason: config.not_ready_reason(local),
                is_held: is_held(local),
                terminated: false,
                stopped: false,
            }),
        });
        let mut workers = JoinSet::new();
        for (index, container) in containers.into_iter().enumerate() {
            let worker = Worker {
                startup: startup(container).map(|probe| config.plan(container, ProbeKind::Startup, probe)),
                readiness: container
                    .readiness_probe
                    .as_ref()
                    .map(|probe| config.plan(container, ProbeKind::Readiness, probe)),
                has_moved,
                index,
                initially_ready,
                reporter: reporter.clone(),
                runner: context.runner.clone(),
            };
            workers.spawn(log_panic("probe worker", worker.run(started_at, delay)));
        }
        // Report at once, unless the pod is already ready and has probes: then the first probe result triggers the
        // report.
        if !initially_ready || has_no_probes(&reporter) {
            reporter.report();
        }
        let mut prober = Self { config, reporter, workers, started_at, termination: None };
        prober.observe_deletion(pod);
        prober
    }

    /// Starts the grace period if the pod is marked for deletion. Probing continues, and the pod is reported as
    /// terminated when the period ends. A shorter period replaces it, and counts from the same start.
    pub fn observe_deletion(&mut self, pod: &Pod) {
        let metadata = pod.metadata.as_ref();
        if metadata.is_none_or(|metadata| metadata.deletion_timestamp.is_empty()) {
            return;
        }
        let spec_seconds = self.config.spec().termination_grace_period_seconds;
        let seconds = metadata
            .and_then(|metadata| metadata.deletion_grace_period_seconds)
            .or(spec_seconds)
            .unwrap_or(DEFAULT_GRACE_SECONDS);
        let grace = Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
        if self.termination.is_some_and(|(_, current)| current <= grace) {
            return;
        }
        let since = self.termination.map_or_else(Instant::now, |(since, _)| since);
        self.termination = Some((since, grace));
        let reporter = self.reporter.clone();
        self.workers.spawn(async move {
            tokio::time::sleep(grace.saturating_sub(since.elapsed())).await;
            reporter.inner.locked().terminated = true;
            reporter.report();
        });
    }

    /// Updates the reason why the local workload keeps the pod not ready, and reports the pod if it changed.
    pub fn update_not_ready_reason(&self, local: Option<&LocalWorkload>) {
        let not_ready_reason = self.config.not_ready_reason(local);
        let mut inner = self.reporter.inner.locked();
        if inner.not_ready_reason == not_ready_reason && inner.is_held == is_held(local) {
            return;
        }
        inner.not_ready_reason = not_ready_reason;
        inner.is_held = is_held(local);
        drop(inner);
        self.reporter.report();
    }

    /// Returns whether all probed containers are ready, or `None` until each has been probed once.
    fn ready(&self) -> Option<bool> {
        let inner = self.reporter.inner.locked();
        inner.containers.iter().all(|state| state.probed).then(|| inner.containers.iter().all(|state| state.ready))
    }
}

impl Drop for PodProber {
    fn drop(&mut self) {
        self.reporter.inner.locked().stopped = true;
    }
}

/// Returns whether a workload file declares the pod at an address that is not this host's.
fn is_outside_machine(pod: &Pod, config: &ProbeConfig) -> bool {
    let workload = pod.metadata.as_ref().and_then(|metadata| WorkloadAnnotations::parse(&metadata.annotations));
    let is_from_file = workload.is_some_and(|workload| workload.source == Source::File);
    is_from_file && config.target.as_ref().is_ok_and(|it| !it.is_node && !is_own_address(it.ip))
}

fn is_held(local: Option<&LocalWorkload>) -> bool {
    local.is_some_and(|local| local.held.is_some())
}

fn has_no_probes(reporter: &PodReporter) -> bool {
    reporter.inner.locked().containers.is_empty()
}

/// Returns the containers that count towards readiness, including sidecar init containers.
fn readiness_containers(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    spec.containers.iter().chain(spec.init_containers.iter().filter(|container| container.restart_policy == "Always"))
}

/// Combines the states of a pod's containers into its readiness report.
struct PodReporter {
    reports: Arc<PendingReports>,
    after_boot: Option<Arc<AfterBoot>>,
    /// Set for a machine outside the cluster, which may be serving clients already. To report it as not ready only because
    /// this node has not probed it yet would take it out of its Services.
    waits_for_evidence: bool,
    inner: Mutex<ReporterState>,
}

struct ReporterState {
    template: PodReadiness,
    containers: Vec<ContainerState>,
    /// A reason that keeps the pod not ready regardless of its probes.
    not_ready_reason: Option<String>,
    /// Whether the workload's current run is stopped or still starting, whichever run the pod stands for.
    is_held: bool,
    terminated: bool,
    /// Set when the [`PodProber`] is dropped, so that a worker that is still running cannot report.
    stopped: bool,
}

struct ContainerState {
    container: String,
    ready: bool,
    probed: bool,
    message: String,
}

impl ContainerState {
    fn new(container: &str, initially_ready: bool) -> Self {
        Self { container: container.to_owned(), ready: initially_ready, probed: false, message: NOT_PROBED.to_owned() }
    }
}

impl PodReporter {
    /// Queues a report of the current state. Holds the lock while doing so, so that an older report cannot overwrite a
    /// newer one.
    fn report(&self) {
        let inner = self.inner.locked();
        if inner.stopped {
            return;
        }
        let unready: Vec<&ContainerState> = inner.containers.iter().filter(|state| !state.ready).collect();
        let ready = unready.is_empty() && inner.not_ready_reason.is_none();
        // The pod of the run before the boot is never ready again. But only a server can replace it, and until then this
        // node uses its endpoints for the new run.
        if let Some(boot) = self.after_boot.as_ref().filter(|_| unready.is_empty() && !inner.is_held) {
            boot.prove(&NamespacedName::new(&inner.template.namespace, &inner.template.name));
        }
        let mut report = PodReadiness { ready, ..inner.template.clone() };
        if inner.terminated {
            report.ready = false;
            report.terminated = true;
            report.reason = "PodTerminated".to_owned();
        } else if !report.ready {
            let has_evidence =
                inner.not_ready_reason.is_some() || unready.iter().any(|state| state.message != NOT_PROBED);
            if self.waits_for_evidence && !has_evidence {
                return;
            }
            let messages = unready.iter().map(|state| format!("container {}: {}", state.container, state.message));
            let messages: Vec<_> = inner.not_ready_reason.iter().cloned().chain(messages).collect();
            report.reason = "ContainersNotReady".to_owned();
            report.message = truncate_message(messages.join("; "));
        }
        self.reports.record(report);
        drop(inner);
    }
}

fn truncate_message(mut text: String) -> String {
    let end = (0..=MAX_MESSAGE_BYTES.min(text.len())).rev().find(|end| text.is_char_boundary(*end)).unwrap_or(0);
    text.truncate(end);
    text
}

/// Probes one container.
struct Worker {
    startup: Option<PlannedProbe>,
    readiness: Option<PlannedProbe>,
    /// Whether the pod's ports have changed, so that it stays ready only if its first probe succeeds.
    has_moved: bool,
    index: usize,
    initially_ready: bool,
    reporter: Arc<PodReporter>,
    runner: Arc<ExecRunner>,
}

impl Worker {
    async fn run(self, started_at: Instant, stagger: Duration) {
        let schedule = |probe: &PlannedProbe| {
            let (timing, stagger) = (probe.timing, stagger.min(probe.timing.period));
            // A pod that is already ready has been running for a while, so skip the initial delay.
            let delay =
                if self.initially_ready { stagger } else { timing.initial_delay + stagger.min(MAX_UNREADY_STAGGER) };
            Schedule::new(timing, started_at + delay, self.initially_ready).on_beat()
        };
        if let Some(startup) = &self.startup {
            self.wait_for_startup(startup, schedule(startup)).await;
            // Replaces the message of the last failure.
            let outcome = if self.readiness.is_some() { Err(NOT_PROBED.to_owned()) } else { Ok(()) };
            self.record_result(&outcome, true);
        }
        if let Some(readiness) = &self.readiness {
            self.watch_readiness(readiness, schedule(readiness)).await;
        }
    }

    /// Returns at the first success. The kubelet restarts a container at the failure threshold; the agent cannot, so it
    /// reports that the threshold was reached and keeps probing.
    async fn wait_for_startup(&self, probe: &PlannedProbe, mut schedule: Schedule) {
        let (threshold, mut failures) = (probe.timing.failure_threshold, 0_u32);
        let patience = Patience::new(probe.timing);
        loop {
            let attempt = || self.attempt(probe, &patience);
            let Err(failure) = schedule.next_result(false, attempt).await else { return };
            failures = failures.saturating_add(1);
            let mut message = format!("Startup probe failed: {}", failure.message);
            if failures >= threshold {
                message += &format!(" (failureThreshold {threshold} reached; Fairlead does not restart workloads)");
            }
            self.record_result(&Err(message), true);
        }
    }

    async fn attempt(&self, probe: &PlannedProbe, patience: &Patience) -> ProbeResult {
        patience.conclusive_result(|timeout| probe.check.run(&self.runner, timeout)).await
    }

    async fn watch_readiness(&self, probe: &PlannedProbe, mut schedule: Schedule) {
        let (mut is_ready, mut last_succeeded, mut consecutive) = (self.initially_ready, None, 0_u32);
        let patience = Patience::new(probe.timing);
        loop {
            let outcome = schedule.next_result(is_ready, || self.attempt(probe, &patience)).await;
            let threshold = match outcome {
                Ok(()) => probe.timing.success_threshold,
                Err(_) if self.has_moved && last_succeeded.is_none() => 1,
                Err(_) => probe.timing.failure_threshold,
            };
            consecutive = if last_succeeded == Some(outcome.is_ok()) { consecutive.saturating_add(1) } else { 1 };
            last_succeeded = Some(outcome.is_ok());
            if consecutive >= threshold {
                is_ready = outcome.is_ok();
            }
            self.record_result(
                &outcome.map_err(|failure| format!("Readiness probe failed: {}", failure.message)),
                consecutive >= threshold,
            );
        }
    }

    /// Records a probe result and reports the pod. Readiness changes only if `threshold_reached` is set.
    fn record_result(&self, outcome: &Result<(), String>, threshold_reached: bool) {
        let mut inner = self.reporter.inner.locked();
        let Some(state) = inner.containers.get_mut(self.index) else {
            return;
        };
        state.probed = true;
        if threshold_reached {
            state.ready = outcome.is_ok();
        }
        if let Err(message) = outcome {
            state.message.clone_from(message);
        }
        drop(inner);
        self.reporter.report();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Family;
    use crate::pods::readiness::address::NodeAddresses;
    use crate::pods::workload::spec::{self, Placement};
    use fairlead_proto::v1::Condition;
    use tokio::net::TcpListener;

    fn start_prober(pod: &Pod, local: Option<&LocalWorkload>) -> (PodProber, Arc<PendingReports>) {
        let reports = Arc::new(PendingReports::default());
        let context = ProbeContext {
            reports: reports.clone(),
            runner: Arc::new(ExecRunner::new(crate::pods::workload::systemd::Bus::Off)),
            after_boot: None,
        };
        let config = ProbeConfig::new(pod, &NodeAddresses::new([127, 0, 0, 1].into()), local, None);
        (PodProber::spawn(pod, config, None, Duration::ZERO, local, &context), reports)
    }

    fn workload_pod(fields: &str) -> Pod {
        let forms = spec::parse_file(&format!("{{name: web, {fields}}}")).unwrap();
        spec::build_pod(&forms[0], Placement { node: "n1", source: Source::File, origin: "web.yaml", run: "" }).unwrap()
    }

    /// Waits for a report with `text` in its message, and fails if the pod is ready before that.
    async fn wait_for_report(reports: &PendingReports, text: Option<&str>) {
        let wait = async {
            loop {
                if let Some(report) = reports.take_unsent(1).pop() {
                    assert!(text.is_none() || !report.ready, "ready while waiting for {text:?}");
                    if text.map_or(report.ready, |text| report.message.contains(text)) {
                        return;
                    }
                }
                reports.changed().await;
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
        let pod = workload_pod(&format!("startupProbe: {startup_probe}, readinessProbe: {readiness_probe}"));
        let (_prober, reports) = start_prober(&pod, None);
        wait_for_report(&reports, Some("Startup probe failed: dial tcp")).await;
        wait_for_report(&reports, Some("failureThreshold 2 reached")).await;
        let _startup = startup.listen(16).unwrap();
        wait_for_report(&reports, None).await;
        drop(readiness);
        wait_for_report(&reports, Some("Readiness probe failed: dial tcp")).await;
    }

    #[tokio::test]
    async fn startup_probe_gates_readiness_and_is_skipped_when_ready() {
        let (socket, probe) = closed_port();
        let mut pod = workload_pod(&format!("startupProbe: {probe}"));
        let (_prober, reports) = start_prober(&pod, None);
        wait_for_report(&reports, Some("Startup probe failed")).await;
        let listener = socket.listen(16).unwrap();
        wait_for_report(&reports, None).await;
        drop(listener);
        let ready = Condition { r#type: "Ready".into(), status: "True".into(), ..Condition::default() };
        pod.status.get_or_insert_default().conditions = vec![ready];
        let (restarted, reports) = start_prober(&pod, None);
        assert!(reports.take_unsent(1)[0].ready && restarted.workers.is_empty());
    }

    #[tokio::test]
    async fn startup_command_runs_only_if_declared_locally() {
        let mut pod = workload_pod("startupProbe: {exec: {command: [/bin/true]}}");
        let declared = |program: &str| LocalWorkload {
            commands: [("workload".to_owned(), vec![program.to_owned()])].into(),
            user: "root".into(),
            ..LocalWorkload::default()
        };
        let rejected = Some("Startup probe failed: exec probes are only allowed");
        wait_for_report(&start_prober(&pod, None).1.clone(), rejected).await;
        wait_for_report(&start_prober(&pod, Some(&declared("/bin/false"))).1.clone(), rejected).await;
        wait_for_report(&start_prober(&pod, Some(&declared("/bin/true"))).1.clone(), Some("don't run as root")).await;
        pod.metadata.get_or_insert_default().annotations.clear();
        wait_for_report(&start_prober(&pod, Some(&declared("/bin/true"))).1.clone(), rejected).await;
    }

    #[tokio::test(start_paused = true)]
    async fn edit_does_not_repeat_the_initial_delay() {
        let pod = workload_pod("readinessProbe: {exec: {command: [/bin/true]}, initialDelaySeconds: 10}");
        for (edited_at, probed_at) in [(6, 10), (15, 15)] {
            let (start, (old, reports)) = (Instant::now(), start_prober(&pod, None));
            tokio::time::sleep(Duration::from_secs(edited_at)).await;
            let runner = Arc::new(ExecRunner::new(crate::pods::workload::systemd::Bus::Off));
            let config = old.config.clone();
            let context = ProbeContext { reports: reports.clone(), runner, after_boot: None };
            let _new = PodProber::spawn(&pod, config, Some(old), Duration::ZERO, None, &context);
            wait_for_report(&reports, Some("Readiness probe failed")).await;
            assert_eq!(start.elapsed().as_secs(), probed_at);
        }
    }

    #[tokio::test]
    async fn not_ready_if_node_lacks_address_family() {
        let local = LocalWorkload { at_node: true, family: Some(Family::V6), ..LocalWorkload::default() };
        let (_prober, reports) = start_prober(&workload_pod("ports: [80]"), Some(&local));
        wait_for_report(&reports, Some("only on IPv6")).await;
    }

    #[tokio::test(start_paused = true)]
    async fn earliest_deletion_deadline_wins() {
        let deleted = |grace_seconds: i64| {
            let mut pod = Pod::default();
            let metadata = pod.metadata.get_or_insert_default();
            metadata.deletion_timestamp = "2030-01-01T00:00:00Z".into();
            metadata.deletion_grace_period_seconds = Some(grace_seconds);
            pod
        };
        for (second_grace, expected) in [(10, 10), (2, 4), (60, 30)] {
            let start = Instant::now();
            let (mut prober, reports) = start_prober(&deleted(30), None);
            tokio::time::sleep(Duration::from_secs(4)).await;
            prober.observe_deletion(&deleted(second_grace));
            while !reports.take_unsent(1).pop().is_some_and(|report| report.terminated) {
                reports.changed().await;
            }
            assert_eq!(start.elapsed().as_secs(), expected, "30 s, then {second_grace} s");
        }
    }

    #[tokio::test]
    async fn dropped_prober_does_not_report() {
        let (prober, reports) = start_prober(&Pod::default(), None);
        let reporter = prober.reporter.clone();
        assert_eq!(reports.take_unsent(9).len(), 1);
        drop(prober);
        // Simulate a worker that was still running when its prober was dropped.
        reporter.inner.locked().terminated = true;
        reporter.report();
        assert_eq!(reports.take_unsent(9), []);
    }

    #[test]
    fn truncates_message_at_char_boundary() {
        assert_eq!(truncate_message("é".repeat(4000)).len(), 4096);
        assert_eq!(truncate_message("x".to_owned() + &"é".repeat(4000)).len(), 4095);
    }
}
