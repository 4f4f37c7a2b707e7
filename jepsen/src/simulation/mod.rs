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
use crate::cluster::{Cluster, GRPC, PEER, lock};
use crate::cluster::{NODE_PORTS, SERVICE_CIDR};
use crate::history::Verdict;
use crate::hosts::Host;
use crate::random::Random;
use crate::run::{converge, read_from};
use crate::setup::{AGENTS, apply, objects, registers_and_lists, wait_programmed};
use crate::validate;
use crate::workload::{self, Stage, lists, registers, set};
use fairlead_proto::simulation::{self, Duplex, Network, Opening, Port};
use faults::Faults;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;
use turmoil::net::{TcpListener, TcpStream};

const SERVERS: u8 = 3;
/// Simulated time per step.
const TICK: Duration = Duration::from_millis(1);
/// Simulated duration of the fault phase.
const LOAD: Duration = Duration::from_secs(12);
/// The environment variable that makes a subprocess run the simulation with this seed.
const RUN: &str = "FAIRLEAD_SIMULATION";

/// turmoil's simulated network, used instead of the system's.
struct Wire;

struct Listening(TcpListener);

impl Network for Wire {
    fn listen(&self, address: SocketAddr) -> Opening<'_, Box<dyn Port>> {
        Box::pin(async move {
            // turmoil hosts bind the wildcard address instead of their own.
            let any = SocketAddr::from(([0, 0, 0, 0], address.port()));
            Ok(Box::new(Listening(TcpListener::bind(any).await?)) as Box<dyn Port>)
        })
    }

    fn connect(&self, host: String, port: u16) -> Opening<'_, Box<dyn Duplex>> {
        Box::pin(async move { Ok(Box::new(TcpStream::connect((host, port)).await?) as Box<dyn Duplex>) })
    }
}

impl Port for Listening {
    fn accept(&self) -> Opening<'_, (Box<dyn Duplex>, SocketAddr)> {
        Box::pin(
            async move { self.0.accept().await.map(|(stream, remote)| (Box::new(stream) as Box<dyn Duplex>, remote)) },
        )
    }

    fn address(&self) -> SocketAddr {
        self.0.local_addr().unwrap()
    }
}

fn server(number: u8, dir: &Path) -> fairlead_server::Config {
    let host = Host::Server(number);
    let members = (1..=SERVERS).map(Host::Server);
    let any = |port| SocketAddr::from(([0, 0, 0, 0], port));
    fairlead_server::Config {
        name: host.name(),
        data_dir: dir.join(host.name()),
        listen_grpc: any(GRPC),
        listen_peer: any(PEER),
        listen_https: any(7443),
        // DNS uses the only real sockets. Nothing queries them.
        listen_dns: SocketAddr::from(([127, 0, 0, 1], 0)),
        listen_metrics: any(7402),
        advertise_grpc: Some(format!("{}:{GRPC}", host.address())),
        advertise_https: None,
        initial_cluster: members.map(|host| (host.name(), format!("{}:{PEER}", host.address()))).collect(),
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
        find_overlaps: None,
    }
}

fn agent(number: u8, dir: &Path) -> fairlead_agent::Config {
    let host = Host::Agent(number);
    fairlead_agent::Config {
        node_name: host.name(),
        servers: (1..=SERVERS).map(|server| format!("{}:{GRPC}", Host::Server(server).address())).collect(),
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
    recovery: AtomicU64,
}

const BREAKING: u8 = 1;
const HEALING: u8 = 2;
const WHOLE: u8 = 3;
/// Time limit for recovery after the last fault.
const RECOVERY: Duration = Duration::from_secs(10);

/// Waits until every server serves a linearizable read and all agents have caught up. Returns the time taken.
async fn recovered(cluster: &Arc<Cluster>) -> Duration {
    let begun = Instant::now();
    for server in 1..=SERVERS {
        while Client::new(cluster, Host::Server(server)).get((registers::SPACE, "r0")).await.is_err() {
            assert!(begun.elapsed() < RECOVERY, "n{server} does not serve reads");
        }
    }
    while let Err(error) = wait_programmed(cluster, AGENTS).await {
        assert!(begun.elapsed() < RECOVERY, "{error:#}");
    }
    // A single slow call above may have succeeded after the limit.
    assert!(begun.elapsed() < RECOVERY, "recovery took {:?}", begun.elapsed());
    begun.elapsed()
}

/// Runs the client side of a simulation, from creating the initial objects to the final reads.
async fn clients(stage: Arc<Stage>, mut random: Random, run: Arc<Progress>) -> turmoil::Result {
    while stage.cluster.leader().await.is_none() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    for object in objects() {
        while apply(&stage.cluster, &object).await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    registers_and_lists(&stage).await?;
    wait_programmed(&stage.cluster, AGENTS).await?;
    for number in 0..3 {
        tokio::spawn(registers::client(stage.clone(), random.fork(), number));
    }
    for number in 0..2 {
        tokio::spawn(lists::client(stage.clone(), random.fork(), number));
        tokio::spawn(set::client(stage.clone(), random.fork(), number));
        tokio::spawn(workload::allocate::client(stage.clone(), random.fork(), number));
    }
    for number in 0..=SERVERS {
        tokio::spawn(workload::watchers::watcher(stage.clone(), random.fork(), number));
    }
    run.phase.store(BREAKING, Ordering::Relaxed);
    tokio::time::sleep(LOAD).await;
    run.phase.store(HEALING, Ordering::Relaxed);
    while run.phase.load(Ordering::Relaxed) != WHOLE {
        tokio::time::sleep(TICK).await;
    }
    let recovery = recovered(&stage.cluster).await;
    run.recovery.store(u64::try_from(recovery.as_millis())?, Ordering::Relaxed);
    tokio::time::sleep(Duration::from_secs(1)).await;
    stage.stop();
    let converged = converge(&stage).await;
    if converged != Verdict::Valid {
        return Err(format!("{converged:?}").into());
    }
    wait_programmed(&stage.cluster, AGENTS).await?;
    // Let in-flight operations finish.
    tokio::time::sleep(Duration::from_secs(4)).await;
    for server in 0..SERVERS {
        read_from(&stage, &mut random, server).await;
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
    process::begin(seed);
    simulation::begin(Wire);
    let mut random = Random::new(seed);
    let mut sim = turmoil::Builder::new()
        .rng_seed(seed)
        .tick_duration(TICK)
        .simulation_duration(Duration::from_secs(600))
        .max_message_latency(Duration::from_millis(faults::LATENCY))
        .tcp_capacity(4_096)
        .enable_tokio_io()
        .build();
    for number in 1..=SERVERS {
        let config = server(number, dir.path());
        sim.host(Host::Server(number).address(), move || {
            let running = fairlead_server::run(config.clone(), CancellationToken::new(), None);
            async move { running.await.map_err(Into::into) }
        });
    }
    for number in 1..=AGENTS {
        let config = agent(number, dir.path());
        sim.host(Host::Agent(number).address(), move || {
            let running = fairlead_agent::run(config.clone(), CancellationToken::new());
            async move { running.await.map_err(Into::into) }
        });
    }
    let stage = Arc::new(Stage::new(Arc::new(Cluster::simulated(SERVERS))));
    let run = Arc::new(Progress::default());
    sim.client(Host::Client.address(), clients(stage.clone(), random.fork(), run.clone()));
    let mut faults = Faults::new(random.fork(), (SERVERS, AGENTS));
    loop {
        process::advance(TICK);
        match sim.step() {
            Ok(true) => break,
            Ok(false) => {}
            Err(error) => panic!("seed {seed} after {:?}: {error}", sim.elapsed()),
        }
        match run.phase.load(Ordering::Relaxed) {
            BREAKING => faults.act(&mut sim),
            HEALING => {
                faults.end(&mut sim);
                run.phase.store(WHOLE, Ordering::Relaxed);
            }
            _ => {}
        }
    }
    let took = sim.elapsed();
    drop(sim);
    let recovery = run.recovery.load(Ordering::Relaxed);
    let line = told(seed, &stage);
    format!("{line}, {} faults, recovered in {recovery} ms, {took:?} in total", faults.count)
}

/// Asserts that all checks pass, and returns a summary line with a hash of the history.
fn told(seed: u64, stage: &Stage) -> String {
    let (history, sessions) = (lock(&stage.history).clone(), lock(&stage.watched).clone());
    let mut verdicts = checker::check(&history);
    verdicts.push(("watches", validate::watches::watches(&sessions, &history)));
    verdicts.push(("addresses", validate::addresses::addresses(&sessions)));
    for (judge, verdict) in verdicts {
        assert_eq!(verdict, Verdict::Valid, "seed {seed}, {judge}");
    }
    let mut trace = DefaultHasher::new();
    format!("{history:?}{sessions:?}").hash(&mut trace);
    let done = history.iter().filter(|operation| operation.is_done()).count();
    format!("seed {seed}: trace {:016x}, {done} of {} operations", trace.finish(), history.len())
}

/// Runs `test` in a subprocess that simulates `seed`.
fn start(test: &str, seed: u64) -> Output {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", test, "--nocapture"]).env(RUN, seed.to_string()).output().unwrap()
}

/// Runs a simulation in a subprocess and returns its summary line.
fn line(test: &str, seed: u64) -> String {
    let output = start(test, seed);
    let (said, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "seed {seed}: {}\n{said}\n{errors}", output.status);
    said.lines().find(|line| line.starts_with("seed ")).unwrap_or_else(|| panic!("{said}")).to_owned()
}

fn number(variable: &str, otherwise: u64) -> u64 {
    std::env::var(variable).ok().map_or(otherwise, |value| value.parse().unwrap())
}

#[test]
fn guarantees_hold_in_simulation() {
    const TEST: &str = "simulation::guarantees_hold_in_simulation";
    if std::env::var_os(RUN).is_some() {
        println!("\n{}", simulate(number(RUN, 0)));
        return;
    }
    let (first, count) = (number("SEED", 1), number("SIMULATIONS", 4));
    let next = AtomicU64::new(first);
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= first + count {
                        return;
                    }
                    println!("{}", line(TEST, seed));
                }
            });
        }
    });
}

#[test]
fn same_seed_reproduces_run() {
    const TEST: &str = "simulation::guarantees_hold_in_simulation";
    assert_eq!(line(TEST, 1), line(TEST, 1));
    assert_ne!(line(TEST, 1), line(TEST, 2));
}
