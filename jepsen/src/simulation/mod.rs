//! Simulated clusters: the servers' and agents' own code, the workloads and judges of real runs, on one thread, one clock and a
//! network that is turmoil's. A run takes seconds and is one of thousands; the same seed is the same run.
//!
//! Each is a process of its own, since so is what libraries keep for themselves. `SIMULATIONS=1000` asks for so many runs, `SEED=7`
//! for the first one's seed.

mod faults;
mod process;

use crate::checker;
use crate::client::Client;
use crate::cluster::{Cluster, GRPC, PEER, lock};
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
/// Simulated time between two looks at what there is to do.
const TICK: Duration = Duration::from_millis(1);
/// Simulated time of faults.
const LOAD: Duration = Duration::from_secs(12);
/// Tells a process which run it is.
const RUN: &str = "FAIRLEAD_SIMULATION";

/// turmoil's network, in the place of the system's.
struct Wire;

struct Listening(TcpListener);

impl Network for Wire {
    fn listen(&self, address: SocketAddr) -> Opening<'_, Box<dyn Port>> {
        Box::pin(async move {
            // A host's own address is "any" there.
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
        // The only real sockets. Nobody asks there.
        listen_dns: SocketAddr::from(([127, 0, 0, 1], 0)),
        listen_metrics: any(7402),
        advertise_grpc: Some(format!("{}:{GRPC}", host.address())),
        advertise_https: None,
        initial_cluster: members.map(|host| (host.name(), format!("{}:{PEER}", host.address()))).collect(),
        service_cidr: validate::addresses::SERVICE_CIDR.parse::<ipnet::IpNet>().unwrap().into(),
        node_ports: validate::addresses::NODE_PORTS,
        external_ip_cidrs: Vec::new(),
        cluster_domain: "cluster.local".into(),
        dns_stale: fairlead_server::dns::StalePolicy::Strict,
        render_metrics: Arc::new(String::new),
        tls: None,
        join: None,
        limits: fairlead_server::upkeep::space::Limits { min_free: 0, ..Default::default() },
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

/// Where a run is. The clients lead, but for the last fault's end.
#[derive(Default)]
struct Progress {
    phase: AtomicU8,
    /// Simulated milliseconds from the last fault's end until every server was read and every agent had the newest state.
    recovery: AtomicU64,
}

const BREAKING: u8 = 1;
const HEALING: u8 = 2;
const WHOLE: u8 = 3;
/// Longest recovery.
const RECOVERY: Duration = Duration::from_secs(10);

/// Waits until every server answers a linearizable read, and agents have what there is.
async fn recovered(cluster: &Arc<Cluster>) -> Duration {
    let begun = Instant::now();
    for server in 1..=SERVERS {
        while Client::new(cluster, Host::Server(server)).get((registers::SPACE, "r0")).await.is_err() {
            assert!(begun.elapsed() < RECOVERY, "n{server} can't be read");
        }
    }
    while let Err(error) = wait_programmed(cluster, AGENTS).await {
        assert!(begun.elapsed() < RECOVERY, "{error:#}");
    }
    // Either may have waited for long and then been answered.
    assert!(begun.elapsed() < RECOVERY, "whole again only after {:?}", begun.elapsed());
    begun.elapsed()
}

/// What the clients do, from the first object to the last read.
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
    // Those that were in the middle of something end.
    tokio::time::sleep(Duration::from_secs(4)).await;
    for server in 0..SERVERS {
        read_from(&stage, &mut random, server).await;
    }
    Ok(())
}

/// One run, and what it was.
fn simulate(seed: u64) -> String {
    // A runtime keeps a task's panic to itself.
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
    format!("{line}, {} faults, whole again after {recovery} ms, {took:?} in all", faults.count)
}

/// Judges a run: what it was, in a line.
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

/// Has a process run a test of this program as a simulation.
fn start(test: &str, seed: u64) -> Output {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", test, "--nocapture"]).env(RUN, seed.to_string()).output().unwrap()
}

/// The line that a run told.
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
fn promises_hold_in_simulated_clusters() {
    const TEST: &str = "simulation::promises_hold_in_simulated_clusters";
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
fn the_same_seed_is_the_same_run() {
    const TEST: &str = "simulation::promises_hold_in_simulated_clusters";
    assert_eq!(line(TEST, 1), line(TEST, 1));
    assert_ne!(line(TEST, 1), line(TEST, 2));
}
