//! Deterministic simulation: runs the real server and agent code with the harness's workloads and checkers, on one
//! thread with a simulated clock and turmoil's network. A run takes seconds, so thousands are practical, and a seed
//! always reproduces the same run.
//!
//! Each run gets its own process, because libraries keep global state. `SIMULATIONS=1000` sets the number of runs, and
//! `SEED=7` the first seed.

mod faults;
mod process;

use crate::checker;
use crate::client::Client;
use crate::cluster::{Cluster, GRPC_PORT, PEER_PORT};
use crate::cluster::{NODE_PORTS, SERVICE_CIDR};
use crate::history::Verdict;
use crate::hosts::Host;
use crate::random::Random;
use crate::run::{read_all_from, wait_for_convergence};
use crate::setup::{AGENTS, apply, create_registers_and_lists, initial_manifests, wait_programmed};
use crate::validate;
use crate::workload::{self, RunContext, lists, registers, set};
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::simulation::{self, Duplex, IoFuture, Network, Port};
use faults::FaultInjector;
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;
use turmoil::net::{TcpListener, TcpStream};

const SERVERS: u8 = 3;
/// Simulated time per step.
const TICK: Duration = Duration::from_millis(1);
/// Simulated duration of the fault phase.
const FAULT_PHASE: Duration = Duration::from_secs(12);
/// The environment variable that makes a subprocess run the simulation with this seed.
const SEED_ENV: &str = "FAIRLEAD_SIMULATION";

/// turmoil's simulated network, used instead of the system's.
struct TurmoilNetwork;

struct TurmoilListener(TcpListener);

impl Network for TurmoilNetwork {
    fn listen(&self, address: SocketAddr) -> IoFuture<'_, Box<dyn Port>> {
        Box::pin(async move {
            // turmoil hosts bind the wildcard address instead of their own.
            let wildcard = SocketAddr::from(([0, 0, 0, 0], address.port()));
            Ok(Box::new(TurmoilListener(TcpListener::bind(wildcard).await?)) as Box<dyn Port>)
        })
    }

    fn connect(&self, host: String, port: u16) -> IoFuture<'_, Box<dyn Duplex>> {
        Box::pin(async move { Ok(Box::new(TcpStream::connect((host, port)).await?) as Box<dyn Duplex>) })
    }
}

impl Port for TurmoilListener {
    fn accept(&self) -> IoFuture<'_, (Box<dyn Duplex>, SocketAddr)> {
        Box::pin(
            async move { self.0.accept().await.map(|(stream, remote)| (Box::new(stream) as Box<dyn Duplex>, remote)) },
        )
    }

    fn address(&self) -> SocketAddr {
        self.0.local_addr().unwrap()
    }
}

fn server_config(number: u8, dir: &Path) -> fairlead_server::Config {
    let host = Host::Server(number);
    let members = (1..=SERVERS).map(Host::Server);
    let wildcard = |port| SocketAddr::from(([0, 0, 0, 0], port));
    fairlead_server::Config {
        name: host.name(),
        data_dir: dir.join(host.name()),
        listen_grpc: wildcard(GRPC_PORT),
        listen_peer: wildcard(PEER_PORT),
        listen_https: wildcard(7443),
        // DNS uses the only real sockets. Nothing queries them.
        listen_dns: SocketAddr::from(([127, 0, 0, 1], 0)),
        listen_metrics: wildcard(7402),
        advertise_grpc: Some(format!("{}:{GRPC_PORT}", host.address())),
        advertise_https: None,
        initial_cluster: members.map(|host| (host.name(), format!("{}:{PEER_PORT}", host.address()))).collect(),
        service_cidr: SERVICE_CIDR.parse::<ipnet::IpNet>().unwrap().into(),
        node_ports: NODE_PORTS,
        external_ip_cidrs: Vec::new(),
        cluster_domain: "cluster.local".into(),
        dns_stale: fairlead_server_dns::StalePolicy::Strict,
        render_metrics: Arc::new(String::new),
        tls: None,
        join: None,
        limits: fairlead_server::maintenance::quota::Limits { min_free: 0, ..Default::default() },
        backups: None,
        opened: None,
    }
}

fn agent_config(number: u8, dir: &Path) -> fairlead_agent::Config {
    let host = Host::Agent(number);
    fairlead_agent::Config {
        node_name: host.name(),
        servers: (1..=SERVERS).map(|server| format!("{}:{GRPC_PORT}", Host::Server(server).address())).collect(),
        mode: fairlead_agent::Mode::DryRun,
        state_dir: dir.join(host.name()),
        node_ip: Some(host.address().into()),
        renew_seconds: 1,
        grace_seconds: 40,
        ..fairlead_agent::Config::default()
    }
}

/// The progress of a run. The client task advances the phase, except that the main loop sets [`HEALED`].
#[derive(Default)]
struct Progress {
    phase: AtomicU8,
    /// Simulated milliseconds from healing the last fault until every server served a read and every agent caught up.
    recovery_ms: AtomicU64,
}

/// Values of [`Progress::phase`] after setup, in order.
const INJECTING: u8 = 1;
const HEALING: u8 = 2;
const HEALED: u8 = 3;
/// Time limit for recovery after the last fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits until every server serves a linearizable read and all agents have caught up. Returns the time taken.
async fn wait_for_recovery(cluster: &Arc<Cluster>) -> Duration {
    let started = Instant::now();
    for server in 1..=SERVERS {
        while Client::new(cluster, Host::Server(server)).get((registers::NAMESPACE, "r0")).await.is_err() {
            assert!(started.elapsed() < RECOVERY_TIMEOUT, "n{server} does not serve reads");
        }
    }
    while let Err(error) = wait_programmed(cluster, AGENTS).await {
        assert!(started.elapsed() < RECOVERY_TIMEOUT, "{error:#}");
    }
    // A single slow call above may have succeeded after the limit.
    assert!(started.elapsed() < RECOVERY_TIMEOUT, "recovery took {:?}", started.elapsed());
    started.elapsed()
}

/// Runs the client side of a simulation, from creating the initial objects to the final reads.
async fn run_clients(context: Arc<RunContext>, mut random: Random, progress: Arc<Progress>) -> turmoil::Result {
    while context.cluster.leader().await.is_none() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    for manifest in initial_manifests() {
        while apply(&context.cluster, &manifest).await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    create_registers_and_lists(&context).await?;
    wait_programmed(&context.cluster, AGENTS).await?;
    for number in 0..3 {
        tokio::spawn(registers::run_client(context.clone(), random.fork(), number));
    }
    for number in 0..2 {
        tokio::spawn(lists::run_client(context.clone(), random.fork(), number));
        tokio::spawn(set::run_client(context.clone(), random.fork(), number));
        tokio::spawn(workload::allocate::run_client(context.clone(), random.fork(), number));
    }
    for number in 0..=SERVERS {
        tokio::spawn(workload::watchers::run_watcher(context.clone(), random.fork(), number));
    }
    let pools = tokio::spawn(workload::pools::run(context.clone(), random.fork()));
    progress.phase.store(INJECTING, Ordering::Relaxed);
    tokio::time::sleep(FAULT_PHASE).await;
    progress.phase.store(HEALING, Ordering::Relaxed);
    while progress.phase.load(Ordering::Relaxed) != HEALED {
        tokio::time::sleep(TICK).await;
    }
    let recovery = wait_for_recovery(&context.cluster).await;
    progress.recovery_ms.store(u64::try_from(recovery.as_millis())?, Ordering::Relaxed);
    context.mark_faults_ended();
    tokio::time::timeout(Duration::from_secs(60), pools).await??;
    tokio::time::sleep(Duration::from_secs(1)).await;
    context.stop();
    let converged = wait_for_convergence(&context).await;
    if converged != Verdict::Valid {
        return Err(format!("{converged:?}").into());
    }
    wait_programmed(&context.cluster, AGENTS).await?;
    // Let in-flight operations finish.
    tokio::time::sleep(Duration::from_secs(4)).await;
    for server in 0..SERVERS {
        read_all_from(&context, &mut random, server).await;
    }
    Ok(())
}

/// Runs one simulation and returns its summary line.
fn simulate(seed: u64) -> String {
    // Abort on any panic, because the runtime would otherwise swallow panics in tasks.
    std::panic::set_hook(Box::new(|panic| {
        eprintln!("{panic}\n{}", std::backtrace::Backtrace::force_capture());
        std::process::abort();
    }));
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    process::enable(seed);
    simulation::install(TurmoilNetwork);
    let mut random = Random::new(seed);
    let mut sim = turmoil::Builder::new()
        .rng_seed(seed)
        .tick_duration(TICK)
        .simulation_duration(Duration::from_secs(600))
        .max_message_latency(Duration::from_millis(faults::NORMAL_LATENCY_MS))
        .tcp_capacity(4_096)
        .enable_tokio_io()
        .build();
    for number in 1..=SERVERS {
        let config = server_config(number, dir.path());
        sim.host(Host::Server(number).address(), move || {
            let running = fairlead_server::run_with(config.clone(), Default::default(), CancellationToken::new(), None);
            async move { running.await.map_err(Into::into) }
        });
    }
    for number in 1..=AGENTS {
        let config = agent_config(number, dir.path());
        sim.host(Host::Agent(number).address(), move || {
            let running = fairlead_agent::run(config.clone(), CancellationToken::new());
            async move { running.await.map_err(Into::into) }
        });
    }
    let context = Arc::new(RunContext::new(Arc::new(Cluster::simulated(SERVERS))));
    let progress = Arc::new(Progress::default());
    sim.client(Host::Client.address(), run_clients(context.clone(), random.fork(), progress.clone()));
    let mut faults = FaultInjector::new(random.fork(), SERVERS, AGENTS);
    loop {
        process::advance(TICK);
        match sim.step() {
            Ok(true) => break,
            Ok(false) => {}
            Err(error) => panic!("seed {seed} after {:?}: {error}", sim.elapsed()),
        }
        match progress.phase.load(Ordering::Relaxed) {
            INJECTING => faults.step(&mut sim),
            HEALING => {
                faults.heal_all(&mut sim);
                progress.phase.store(HEALED, Ordering::Relaxed);
            }
            _ => {}
        }
    }
    let elapsed = sim.elapsed();
    drop(sim);
    let recovery = progress.recovery_ms.load(Ordering::Relaxed);
    let summary = check_and_summarize(seed, &context);
    format!("{summary}, {} faults, recovered in {recovery} ms, {elapsed:?} in total", faults.count)
}

/// Asserts that all checks pass, and returns a summary line with a hash of the history.
fn check_and_summarize(seed: u64, context: &RunContext) -> String {
    let (history, sessions) = (context.history.locked().clone(), context.watched.locked().clone());
    let mut verdicts = checker::check(&history);
    verdicts.push(("watches", validate::watches::check_watches(&sessions, &history)));
    verdicts.push(("addresses", validate::addresses::check_addresses(&sessions)));
    verdicts.push(("pools", validate::pools::check_pools(&context.pool_snapshots.locked())));
    for (check, verdict) in verdicts {
        assert_eq!(verdict, Verdict::Valid, "seed {seed}, {check}");
    }
    let mut trace = DefaultHasher::new();
    format!("{history:?}{sessions:?}").hash(&mut trace);
    let done = history.iter().filter(|operation| operation.is_done()).count();
    format!("seed {seed}: trace {:016x}, {done} of {} operations", trace.finish(), history.len())
}

/// Runs `test` in a subprocess that simulates `seed`.
fn run_subprocess(test: &str, seed: u64) -> Output {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", test, "--nocapture"]).env(SEED_ENV, seed.to_string()).output().unwrap()
}

/// Runs a simulation in a subprocess and returns its summary line.
fn run_summary(test: &str, seed: u64) -> String {
    let output = run_subprocess(test, seed);
    let (stdout, stderr) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "seed {seed}: {}\n{stdout}\n{stderr}", output.status);
    stdout.lines().find(|line| line.starts_with("seed ")).unwrap_or_else(|| panic!("{stdout}")).to_owned()
}

fn env_number(variable: &str, default_value: u64) -> u64 {
    std::env::var(variable).ok().map_or(default_value, |value| value.parse().unwrap())
}

#[test]
fn guarantees_hold_in_simulation() {
    const TEST: &str = "simulation::guarantees_hold_in_simulation";
    if std::env::var_os(SEED_ENV).is_some() {
        println!("\n{}", simulate(env_number(SEED_ENV, 0)));
        return;
    }
    let (first, count) = (env_number("SEED", 1), env_number("SIMULATIONS", 4));
    // The first seed runs twice, to show that a seed reproduces its run.
    let seeds = Mutex::new(std::iter::once(first).chain(first..first + count));
    let summaries = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                for seed in std::iter::from_fn(|| seeds.locked().next()) {
                    let summary = run_summary(TEST, seed);
                    println!("{summary}");
                    summaries.locked().push((seed, summary));
                }
            });
        }
    });
    let mut summaries = summaries.locked();
    summaries.sort();
    assert_eq!(summaries[0], summaries[1], "the same seed gave two different runs");
    let traces: BTreeSet<_> = summaries.iter().map(|(_, summary)| summary.split_once(": ").unwrap().1).collect();
    assert_eq!(traces.len() as u64, count, "two seeds gave the same run");
}
