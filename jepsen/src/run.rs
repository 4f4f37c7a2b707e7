//! Drives one run: set up, warm up, inject faults under load, heal, wait for convergence, read all data from every
//! server, and check the results.
//!
//! Invariant: a run that lacks a planned fault class, or that completed too few operations, is inconclusive and never a
//! pass.

use crate::checker;
use crate::cluster::{Cluster, lock};
use crate::history::{Anomaly, Verdict};
use crate::hosts::{Host, Hosts};
use crate::nemesis::{self, Class, Happened, Planned, Schedule};
use crate::random::Random;
use crate::report::{Outcome, Report};
use crate::scenario::Plan;
use crate::setup::{AGENTS, set_up};
use crate::validate;
use crate::workload::{self, Actor, Stage, dataplane, lists, names, registers, set};
use anyhow::{Context as _, ensure};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// Time limit, after the last fault, for the operator workload to finish its current step and then replace one more pod
/// and fail one more node.
const OPERATOR: Duration = Duration::from_secs(60);
/// Time limit for the servers to converge after the last fault.
const CONVERGE: Duration = Duration::from_secs(60);
/// Time limit for the agents' data planes to match the servers' state.
const KERNELS: Duration = Duration::from_secs(15);
/// Time limit of the warm-up, and the number of operations that must succeed in it. The warm-up lasts at least 3 s.
const WARM_UP: (Duration, usize) = (Duration::from_secs(30), 100);
/// Maximum extension of the fault phase when a fault class has not occurred often enough, as on a slow machine.
const LONGER: Duration = Duration::from_secs(90);
/// Time limit for installing or healing one fault.
const FAULT: Duration = Duration::from_secs(45);

/// Executes a plan. Uses dedicated threads, because they move into another network namespace.
///
/// # Errors
/// Fails if the run cannot be set up or its results cannot be saved. Violations are returned in the [`Report`].
pub fn run(plan: Plan) -> anyhow::Result<Report> {
    let inside = move || {
        let hosts = Hosts::up(plan.scenario.servers, AGENTS + 1)?;
        hosts.enter(Host::Client)?;
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
        let report = runtime.block_on(play(&plan, hosts));
        runtime.shutdown_timeout(Duration::from_secs(3));
        report
    };
    std::thread::spawn(inside).join().map_err(|_| anyhow::anyhow!("the harness panicked"))?
}

async fn play(plan: &Plan, hosts: Hosts) -> anyhow::Result<Report> {
    let dir = plan.store.join(format!("{}-{}", plan.scenario.name, plan.seed));
    if dir.exists() {
        std::fs::remove_dir_all(&dir).with_context(|| dir.display().to_string())?;
    }
    std::fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
    let cluster = Cluster::new(hosts, (plan.scenario.servers, AGENTS), (&plan.program, &dir, plan.scenario.disks))?;
    let cluster = Arc::new(if plan.scenario.certificates() { cluster.with_certificates()? } else { cluster });
    let stage = Arc::new(Stage::new(cluster.clone()));
    let report = on_stage(plan, &stage, &dir).await;
    // Stop the threads and tasks that still hold the context.
    stage.stop();
    if report.as_ref().is_ok_and(|report| report.outcome() == Outcome::Broken) && plan.environment.is_empty() {
        cluster.keep();
    }
    cluster.down();
    report
}

async fn on_stage(plan: &Plan, stage: &Arc<Stage>, dir: &Path) -> anyhow::Result<Report> {
    let vip = set_up(plan, stage).await.context("setup failed")?;
    let mut random = Random::new(plan.seed);
    begin(stage, &mut random, vip);
    let operator = tokio::spawn(workload::operator::work(stage.clone(), random.fork()));
    if let Some(program) = &plan.kubectl {
        tokio::spawn(workload::kubectl::client(stage.clone(), random.fork(), (1, program.clone())));
    }
    warm_up(stage).await?;
    let schedule = plan.schedule.clone();
    let schedule =
        schedule.unwrap_or_else(|| nemesis::schedule(plan.scenario.faults, plan.seconds, plan.seed ^ 0x5eed));
    std::fs::write(dir.join("schedule.json"), serde_json::to_vec_pretty(&schedule)?)?;
    let faults = break_everything(stage, (schedule, plan)).await;
    let operator = in_peace(stage, operator).await;
    let (converged, kernels) = end(stage, &mut random).await;
    let mut checks = judge(stage);
    checks.push(("operator", operator));
    checks.push(("convergence", converged));
    checks.push(("kernels", kernels));
    checks.push(("coverage", coverage(plan, &faults)));
    let report = Report::new(plan, stage, (faults, checks));
    report.save(dir, &lock(&stage.history))?;
    Ok(report)
}

/// Starts every workload.
fn begin(stage: &Arc<Stage>, random: &mut Random, vip: IpAddr) {
    for number in 0..8 {
        tokio::spawn(registers::client(stage.clone(), random.fork(), number));
    }
    for number in 0..4 {
        tokio::spawn(lists::client(stage.clone(), random.fork(), number));
    }
    for number in 0..3 {
        tokio::spawn(set::client(stage.clone(), random.fork(), number));
        tokio::spawn(workload::allocate::client(stage.clone(), random.fork(), number));
        tokio::spawn(workload::names::client(stage.clone(), random.fork(), number));
    }
    for number in 0..stage.cluster.servers + 3 {
        tokio::spawn(workload::watchers::watcher(stage.clone(), random.fork(), number));
    }
    for agent in 1..=AGENTS {
        dataplane::connect_on(stage, (agent, vip));
    }
}

/// Waits until enough operations succeed without faults, so that later failures can be attributed to the faults.
async fn warm_up(stage: &Stage) -> anyhow::Result<()> {
    let (time, floor) = WARM_UP;
    let begun = Instant::now();
    tokio::time::sleep(Duration::from_secs(3)).await;
    while stage.done() < floor {
        let done = stage.done();
        ensure!(
            begun.elapsed() < time,
            "only {done} operations succeeded in {time:?} of warm-up; this machine is too busy for a \
                 meaningful run"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// Executes the schedule, heals all faults, and returns a record of each.
async fn break_everything(stage: &Arc<Stage>, (schedule, plan): (Schedule, &Plan)) -> Vec<Happened> {
    let happened = Arc::new(Mutex::new(Vec::new()));
    let until = Instant::now() + Duration::from_secs(plan.seconds);
    let lanes = schedule.into_iter().map(|planned| lane(stage, plan, (planned, until), &happened));
    let lanes = futures::future::join_all(lanes);
    tokio::pin!(lanes);
    loop {
        tokio::select! {
            _ = &mut lanes => break,
            () = tokio::time::sleep(Duration::from_secs(5)) => progress(stage, &happened),
        }
    }
    for host in stage.cluster.robust() {
        if let Ok(disk) = stage.cluster.disk(host) {
            let _ = disk.command("heal");
        }
        stage.cluster.resume(host);
        if let Err(error) = stage.cluster.start(host) {
            eprintln!("  failed to start {}: {error}", host.name());
        }
    }
    if let Err(error) = nemesis::process::upgrade_all(&stage.cluster).await {
        eprintln!("  failed to upgrade the remaining hosts: {error:#}");
    }
    std::mem::take(&mut *lock(&happened))
}

fn progress(stage: &Stage, happened: &Mutex<Vec<Happened>>) {
    let (answered, failed) = (&stage.connections.answered, &stage.connections.failed);
    eprintln!(
        "  {:5.0} s: {} operations done, {} faults, {} connections, {} failed",
        stage.begun.elapsed().as_secs_f64(),
        stage.done(),
        lock(happened).iter().filter(|fault| fault.skipped.is_none()).count(),
        answered.load(Ordering::Relaxed),
        failed.load(Ordering::Relaxed)
    );
}

/// Injects one lane's faults in sequence. After the fault phase ends, continues only with classes that have not
/// occurred often enough.
async fn lane(stage: &Stage, plan: &Plan, (planned, until): (Vec<Planned>, Instant), happened: &Mutex<Vec<Happened>>) {
    let lacking = |class| missing(plan, &lock(happened)).iter().any(|(lacking, _)| *lacking == class);
    for fault in planned.iter().cycle() {
        let late = Instant::now() >= until;
        if late && (Instant::now() >= until + LONGER || !planned.iter().any(|fault| lacking(fault.kind.class()))) {
            return;
        }
        if late && !lacking(fault.kind.class()) {
            continue;
        }
        tokio::time::sleep(Duration::from_millis(fault.after_ms)).await;
        let begun = stage.begun.elapsed().as_secs_f64();
        let installed = tokio::time::timeout(FAULT, nemesis::install(&stage.cluster, fault)).await;
        let installed = installed.context("timed out installing the fault").flatten();
        let (mut hosts, mut skipped) = (Vec::new(), None);
        match installed {
            Ok(installed) => {
                hosts = installed.hosts.iter().map(|host| host.name()).collect();
                tokio::time::sleep(Duration::from_millis(fault.for_ms)).await;
                let healed = tokio::time::timeout(FAULT, nemesis::heal(&stage.cluster, installed.cure)).await;
                if let Err(error) = healed.context("timed out").flatten() {
                    eprintln!("  failed to heal {} on {hosts:?}: {error:#}", fault.kind.name());
                }
            }
            Err(error) => skipped = Some(format!("{error:#}")),
        }
        let ended = stage.begun.elapsed().as_secs_f64();
        lock(happened).push(Happened { kind: fault.kind, begun, ended, hosts, skipped });
    }
}

/// Keeps the load running without faults until the operator workload has drained one more node and failed and recovered
/// another.
async fn in_peace(stage: &Stage, operator: JoinHandle<()>) -> Verdict {
    stage.make_peace();
    if tokio::time::timeout(OPERATOR, operator).await.is_ok() {
        return Verdict::Valid;
    }
    let what =
        format!("the operator workload has not finished {OPERATOR:?} after the last fault: {}", lock(&stage.occupied));
    Verdict::Broken(vec![Anomaly { kind: "operator-stuck", what, operations: Vec::new() }])
}

/// Stops the load, waits for convergence and reads all data from every server. Returns the verdicts on convergence and
/// on the data planes.
async fn end(stage: &Arc<Stage>, random: &mut Random) -> (Verdict, Verdict) {
    stage.stop();
    let converged = converge(stage).await;
    if converged != Verdict::Valid {
        return (converged, Verdict::Unknown("the servers did not converge".to_owned()));
    }
    let kernels = kernels(stage).await;
    // Let in-flight operations finish.
    tokio::time::sleep(Duration::from_secs(2)).await;
    for server in 0..stage.cluster.servers {
        let mut actor = read_from(stage, random, server).await;
        names::ask_all(&mut actor, Host::Server(server + 1)).await;
    }
    (converged, kernels)
}

/// Reads all registers, the lists and the set from one server. `server` is numbered from 0.
pub(crate) async fn read_from(stage: &Arc<Stage>, random: &mut Random, server: u8) -> Actor {
    let mut actor = Actor::new(stage.clone(), random.fork(), server);
    actor.client.turn_to(Host::Server(server + 1));
    for number in 0..registers::KEYS {
        registers::read(&mut actor, &registers::name(number)).await;
    }
    lists::read(&mut actor).await;
    set::read(&mut actor).await;
    actor
}

/// Waits until `fairlead dataplane diff` finds no missing or extra rules on any node.
async fn kernels(stage: &Stage) -> Verdict {
    let begun = Instant::now();
    loop {
        let differs = match nemesis::process::command(&stage.cluster, &["dataplane", "diff"]).await {
            Ok(()) => {
                eprintln!("  data planes converged {} ms after the servers", begun.elapsed().as_millis());
                return Verdict::Valid;
            }
            Err(error) => format!("{error:#}"),
        };
        if begun.elapsed() >= KERNELS {
            let what = format!("data planes still differ {KERNELS:?} after the servers converged: {differs}");
            return Verdict::Broken(vec![Anomaly { kind: "kernel-differs", what, operations: Vec::new() }]);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Waits until all servers have the same revision and state digest, and the cluster uses the newest machine version
/// that each server supports.
pub(crate) async fn converge(stage: &Stage) -> Verdict {
    let deadline = Instant::now() + CONVERGE;
    loop {
        let mut seen = Vec::new();
        for host in stage.cluster.server_hosts() {
            let status = stage.cluster.status(host, Duration::from_secs(3)).await;
            seen.push(status.and_then(|status| {
                let own = status.members.into_iter().find(|member| member.name == host.name())?;
                let known = own.machine_version == status.machine_version;
                known.then_some((own.revision, own.state_digest))
            }));
        }
        let one = seen.first().is_some_and(Option::is_some) && seen.windows(2).all(|pair| pair.first() == pair.last());
        if one {
            return Verdict::Valid;
        }
        if Instant::now() >= deadline {
            let what = format!(
                "servers have not converged {CONVERGE:?} after the last fault; (revision, digest) by server: {seen:?}"
            );
            return Verdict::Broken(vec![Anomaly { kind: "no-convergence", what, operations: Vec::new() }]);
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Runs the checks of the recorded observations and the logs.
fn judge(stage: &Stage) -> Vec<(&'static str, Verdict)> {
    let history = lock(&stage.history).clone();
    let mut checks = checker::check(&history);
    let sessions = lock(&stage.watched);
    checks.push(("watches", validate::watches::watches(&sessions, &history)));
    checks.push(("addresses", validate::addresses::addresses(&sessions)));
    checks.push(("names", validate::names::names(&lock(&stage.lookups), &lock(&stage.records))));
    checks.push(("leases", validate::leases::leases(&lock(&stage.sights), &lock(&stage.deaths))));
    checks.push(("connections", connections(stage)));
    checks.push(("logs", logs(stage)));
    checks
}

fn connections(stage: &Stage) -> Verdict {
    let (answered, failed) = (&stage.connections.answered, &stage.connections.failed);
    let (answered, failed) = (answered.load(Ordering::Relaxed), failed.load(Ordering::Relaxed));
    let failures = lock(&stage.connections.failures);
    if failed > 0 || !failures.is_empty() {
        let what = format!("{failed} of {} connections failed: {}", answered + failed, failures.join("; "));
        return Verdict::Broken(vec![Anomaly { kind: "connection-failed", what, operations: Vec::new() }]);
    }
    if answered == 0 { Verdict::Unknown("no connection was made".to_owned()) } else { Verdict::Valid }
}

/// Reports panics in the logs of all servers and agents.
fn logs(stage: &Stage) -> Verdict {
    let mut found = Vec::new();
    for host in stage.cluster.all() {
        let text = std::fs::read(stage.cluster.log(host)).unwrap_or_default();
        for line in String::from_utf8_lossy(&text).lines().filter(|line| line.contains("panicked at")).take(3) {
            let what = format!("{}: {line}", host.name());
            found.push(Anomaly { kind: "panic", what, operations: Vec::new() });
        }
    }
    if found.is_empty() { Verdict::Valid } else { Verdict::Broken(found) }
}

/// Checks that every planned fault class was injected often enough.
fn coverage(plan: &Plan, faults: &[Happened]) -> Verdict {
    let missing = missing(plan, faults);
    if missing.is_empty() {
        return Verdict::Valid;
    }
    let missing: Vec<String> = missing.iter().map(|(class, count)| format!("{class:?} {count} times")).collect();
    Verdict::Unknown(format!("too few faults: {}; each class needs at least {}", missing.join(", "), floor(plan)))
}

/// Returns how often each planned fault class must be injected.
fn floor(plan: &Plan) -> usize {
    if plan.seconds < 60 { 1 } else { 3 }
}

/// Returns the planned fault classes that were injected too rarely, with their counts.
fn missing(plan: &Plan, faults: &[Happened]) -> Vec<(Class, usize)> {
    let mut counts: BTreeMap<_, usize> = plan.scenario.faults.iter().map(|kind| (kind.class(), 0)).collect();
    for fault in faults.iter().filter(|fault| fault.skipped.is_none()) {
        *counts.entry(fault.kind.class()).or_default() += 1;
    }
    counts.into_iter().filter(|(_, count)| *count < floor(plan)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nemesis::Kind;
    use crate::scenario::named;
    use std::path::PathBuf;

    #[test]
    fn fault_class_is_missing_until_injected() {
        let scenario = *named("loss").unwrap();
        let (program, store) = (PathBuf::new(), PathBuf::new());
        let plan = Plan {
            scenario,
            seconds: 20,
            seed: 1,
            program,
            store,
            earlier: None,
            kubectl: None,
            schedule: None,
            environment: Vec::new(),
        };
        let fault = |kind, skipped: Option<&str>| Happened {
            kind,
            begun: 0.0,
            ended: 1.0,
            hosts: Vec::new(),
            skipped: skipped.map(str::to_owned),
        };
        let mut faults = vec![fault(Kind::Resets, None), fault(Kind::KillLeader, Some("no leader"))];
        assert_eq!(missing(&plan, &faults), [(Class::Process, 0)]);
        assert!(matches!(coverage(&plan, &faults), Verdict::Unknown(_)));
        faults.push(fault(Kind::KillLeader, None));
        assert_eq!(coverage(&plan, &faults), Verdict::Valid);
        // A longer run requires more faults of each class.
        assert_eq!(missing(&Plan { seconds: 60, ..plan }, &faults), [(Class::Process, 1), (Class::Network, 1)]);
    }
}
