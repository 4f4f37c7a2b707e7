//! The client workloads that run during faults, and the observations that they record. Each workload consists of tasks
//! that loop until the run stops. Workloads only record; the checkers evaluate the results afterwards.

pub mod allocate;
pub(crate) mod churn;
pub mod dataplane;
pub mod dns;
pub mod failover;
pub mod kubectl;
pub mod large_service;
pub mod lease;
pub mod lists;
pub(crate) mod mirror;
pub mod operator;
pub(crate) mod pod_ranges;
pub mod pools;
pub mod registers;
pub mod set;
pub(crate) mod timestamps;
pub mod watchers;

use crate::client::Client;
use crate::cluster::Cluster;
use crate::history::{Answer, Call, Operation};
use crate::hosts::Host;
use crate::random::Random;
use fairlead_proto::lock::MutexExt as _;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::workload::*;

/// Namespaces of the objects that workloads write.
pub const NAMESPACES: [&str; 5] =
    [registers::NAMESPACE, lists::NAMESPACE, set::NAMESPACE, allocate::NAMESPACE, dns::NAMESPACE];

/// State shared by the tasks of a run: the cluster, the clock and everything that the workloads record.
pub struct RunContext {
    /// The cluster under test.
    pub cluster: Arc<Cluster>,
    /// The origin of the harness's clock.
    pub begun: Instant,
    stopped: AtomicBool,
    faults_ended: AtomicBool,
    next_process: AtomicU32,
    last_value: AtomicU64,
    /// All finished operations, in completion order.
    pub history: Mutex<Vec<Operation>>,
    /// The finished watch sessions.
    pub watched: Mutex<Vec<watchers::WatchSession>>,
    /// The DNS lookups at servers and their answers.
    pub lookups: Mutex<Vec<dns::Lookup>>,
    /// The DNS lookups at agents and their answers.
    pub agent_lookups: Mutex<Vec<dns::Lookup>>,
    /// The lifetimes of the Services that the DNS workload created.
    pub records: Mutex<Vec<dns::NameLifetime>>,
    /// Number of successful kubectl invocations.
    pub kubectl: AtomicU64,
    /// Results of the connections through the ClusterIP.
    pub connections: dataplane::ConnectionStats,
    /// Number of pods that were drained and replaced.
    pub replaced: AtomicU64,
    /// Observations of the endpoint on the node that the node failure workload stops.
    pub sights: Mutex<Vec<lease::EndpointObservation>>,
    /// The outages of that node.
    pub deaths: Mutex<Vec<lease::NodeOutage>>,
    /// The periods in which only that node's agent was stopped.
    pub silences: Mutex<Vec<lease::SilentAgent>>,
    /// The lists of the address pool workload.
    pub pool_snapshots: Mutex<Vec<pools::PoolSnapshot>>,
    /// The observations of the large Service workload.
    pub large_service: Mutex<large_service::Observations>,
    /// The changes of the Nodes, and the records of the failover workload.
    pub failover: failover::Records,
    /// The operator workload's current activity, or the error of its last command.
    pub occupied: Mutex<String>,
    /// The allocation workload takes a read lock for each request. A write lock pauses it, and its changes of the rules.
    /// The lock guards no data, so a panic leaves nothing inconsistent.
    rule_changes: AssertUnwindSafe<tokio::sync::RwLock<()>>,
}

impl RunContext {
    /// Creates a context with no observations and starts its clock.
    #[must_use]
    pub fn new(cluster: Arc<Cluster>) -> Self {
        Self {
            cluster,
            begun: Instant::now(),
            stopped: AtomicBool::new(false),
            faults_ended: AtomicBool::new(false),
            next_process: AtomicU32::new(0),
            last_value: AtomicU64::new(0),
            history: Mutex::default(),
            watched: Mutex::default(),
            lookups: Mutex::default(),
            agent_lookups: Mutex::default(),
            records: Mutex::default(),
            kubectl: AtomicU64::new(0),
            connections: dataplane::ConnectionStats::default(),
            replaced: AtomicU64::new(0),
            sights: Mutex::default(),
            deaths: Mutex::default(),
            silences: Mutex::default(),
            pool_snapshots: Mutex::default(),
            large_service: Mutex::default(),
            failover: failover::Records::default(),
            occupied: Mutex::default(),
            rule_changes: AssertUnwindSafe::default(),
        }
    }

    /// Returns the time on the harness's clock, in nanoseconds.
    #[must_use]
    pub fn now(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_nanos()).unwrap_or(u64::MAX - 1)
    }

    /// Signals all workloads to stop.
    pub fn stop(&self) {
        self.stopped.store(true, Ordering::Release);
    }

    /// Returns whether the workloads must stop.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }

    /// Records that the fault phase has ended.
    pub fn mark_faults_ended(&self) {
        self.faults_ended.store(true, Ordering::Release);
    }

    /// Returns whether the fault phase has ended.
    #[must_use]
    pub fn have_faults_ended(&self) -> bool {
        self.faults_ended.load(Ordering::Acquire)
    }

    /// Returns a value that is unique within the run.
    pub fn next_value(&self) -> u64 {
        self.last_value.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn next_process(&self) -> u32 {
        self.next_process.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the number of successful operations so far.
    #[must_use]
    pub fn successful_operations(&self) -> usize {
        self.history.locked().iter().filter(|operation| operation.is_done()).count()
    }
}

/// A workload client that records its operations in the history.
pub struct Worker {
    /// The run's shared context.
    pub stage: Arc<RunContext>,
    /// The source of this worker's random choices.
    pub random: Random,
    /// The connection to the current server.
    pub client: Client,
    process: u32,
    switches_servers: bool,
}

impl Worker {
    /// Creates worker `number`. Even-numbered workers stay with their server after a failure; odd-numbered ones switch.
    #[must_use]
    pub fn new(context: Arc<RunContext>, mut random: Random, number: u8) -> Self {
        let servers = context.cluster.servers.max(1);
        let random = random.fork();
        let process = context.next_process();
        let client = Client::new(&context.cluster, Host::Server(1 + number % servers));
        Self { stage: context, random, client, process, switches_servers: number % 2 == 1 }
    }

    /// Records an operation that was invoked at `called`, then pauses briefly, or backs off if it failed.
    pub async fn record(&mut self, call: Call, called: u64, answer: Answer) {
        let returned = if matches!(answer, Answer::Unknown(_)) { u64::MAX } else { self.stage.now() };
        let node = if let Host::Server(number) = self.client.host { number } else { 0 };
        let failed = matches!(answer, Answer::Unknown(_) | Answer::Refused(_));
        let process = self.process;
        if matches!(answer, Answer::Unknown(_)) {
            self.process = self.stage.next_process();
        }
        self.stage.history.locked().push(Operation { process, node, called, returned, call, answer });
        if failed {
            self.back_off().await;
        } else {
            tokio::time::sleep(Duration::from_micros(500 + self.random.below(4_000))).await;
        }
    }

    /// Waits after a failure, then switches servers if this worker does so.
    pub async fn back_off(&mut self) {
        tokio::time::sleep(Duration::from_millis(10 + self.random.below(60))).await;
        if self.switches_servers {
            self.switch_to_random_server();
        }
    }

    /// Switches to a random server, which may be the current one.
    pub fn switch_to_random_server(&mut self) {
        let servers = u64::from(self.stage.cluster.servers);
        let number = u8::try_from(1 + self.random.below(servers)).unwrap_or(1);
        self.client.switch_server(Host::Server(number));
    }
}
