//! The client workloads that run during faults, and the observations that they record. Each workload consists of tasks
//! that loop until the run stops. Workloads only record; the checkers evaluate the results afterwards.

pub mod allocate;
pub mod dataplane;
pub mod kubectl;
pub mod lease;
pub mod lists;
pub mod names;
pub mod operator;
pub mod registers;
pub mod set;
pub mod watchers;

use crate::client::Client;
use crate::cluster::{Cluster, lock};
use crate::history::{Answer, Call, Operation};
use crate::hosts::Host;
use crate::random::Random;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Namespaces of the objects that workloads write.
pub const NAMESPACES: [&str; 5] = [registers::SPACE, lists::SPACE, set::SPACE, allocate::SPACE, names::SPACE];

/// State shared by the tasks of a run: the cluster, the clock and everything that the workloads record.
pub struct Stage {
    /// The cluster under test.
    pub cluster: Arc<Cluster>,
    /// The origin of the harness's clock.
    pub begun: Instant,
    stopped: AtomicBool,
    peace: AtomicBool,
    processes: AtomicU32,
    values: AtomicU64,
    /// All finished operations, in completion order.
    pub history: Mutex<Vec<Operation>>,
    /// The finished watch sessions.
    pub watched: Mutex<Vec<watchers::Session>>,
    /// The DNS lookups and their answers.
    pub lookups: Mutex<Vec<names::Lookup>>,
    /// The lifetimes of the Services that the DNS workload created.
    pub records: Mutex<Vec<names::Record>>,
    /// Number of successful kubectl invocations.
    pub kubectl: AtomicU64,
    /// Results of the connections through the ClusterIP.
    pub connections: dataplane::Connections,
    /// Number of pods that were drained and replaced.
    pub replaced: AtomicU64,
    /// Observations of the endpoint on the node that the node failure workload stops.
    pub sights: Mutex<Vec<lease::Sight>>,
    /// The outages of that node.
    pub deaths: Mutex<Vec<lease::Death>>,
    /// The operator workload's current activity, or the error of its last command.
    pub occupied: Mutex<String>,
}

impl Stage {
    /// Creates a context with no observations and starts its clock.
    #[must_use]
    pub fn new(cluster: Arc<Cluster>) -> Self {
        Self {
            cluster,
            begun: Instant::now(),
            stopped: AtomicBool::new(false),
            peace: AtomicBool::new(false),
            processes: AtomicU32::new(0),
            values: AtomicU64::new(0),
            history: Mutex::default(),
            watched: Mutex::default(),
            lookups: Mutex::default(),
            records: Mutex::default(),
            kubectl: AtomicU64::new(0),
            connections: dataplane::Connections::default(),
            replaced: AtomicU64::new(0),
            sights: Mutex::default(),
            deaths: Mutex::default(),
            occupied: Mutex::default(),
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
    pub fn make_peace(&self) {
        self.peace.store(true, Ordering::Release);
    }

    /// Returns whether the fault phase has ended.
    #[must_use]
    pub fn is_at_peace(&self) -> bool {
        self.peace.load(Ordering::Acquire)
    }

    /// Returns a value that is unique within the run.
    pub fn value(&self) -> u64 {
        self.values.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn process(&self) -> u32 {
        self.processes.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the number of successful operations so far.
    #[must_use]
    pub fn done(&self) -> usize {
        lock(&self.history).iter().filter(|operation| operation.is_done()).count()
    }
}

/// A workload client that records its operations in the history.
pub struct Actor {
    /// The run's shared context.
    pub stage: Arc<Stage>,
    /// The source of this worker's random choices.
    pub random: Random,
    /// The connection to the current server.
    pub client: Client,
    process: u32,
    roams: bool,
}

impl Actor {
    /// Creates worker `number`. Even-numbered workers stay with their server after a failure; odd-numbered ones switch.
    #[must_use]
    pub fn new(stage: Arc<Stage>, mut random: Random, number: u8) -> Self {
        let servers = stage.cluster.servers.max(1);
        let random = random.fork();
        let process = stage.process();
        let client = Client::new(&stage.cluster, Host::Server(1 + number % servers));
        Self { stage, random, client, process, roams: number % 2 == 1 }
    }

    /// Records an operation that was invoked at `called`, then pauses briefly, or backs off if it failed.
    pub async fn note(&mut self, (call, called): (Call, u64), answer: Answer) {
        let returned = if matches!(answer, Answer::Unknown(_)) { u64::MAX } else { self.stage.now() };
        let node = if let Host::Server(number) = self.client.host { number } else { 0 };
        let failed = matches!(answer, Answer::Unknown(_) | Answer::Refused(_));
        let process = self.process;
        if matches!(answer, Answer::Unknown(_)) {
            self.process = self.stage.process();
        }
        lock(&self.stage.history).push(Operation { process, node, called, returned, call, answer });
        if failed {
            self.fail().await;
        } else {
            tokio::time::sleep(Duration::from_micros(500 + self.random.below(4_000))).await;
        }
    }

    /// Waits after a failure, then switches servers if this worker does so.
    pub async fn fail(&mut self) {
        tokio::time::sleep(Duration::from_millis(10 + self.random.below(60))).await;
        if self.roams {
            self.roam();
        }
    }

    /// Switches to a random server, which may be the current one.
    pub fn roam(&mut self) {
        let servers = u64::from(self.stage.cluster.servers);
        let number = u8::try_from(1 + self.random.below(servers)).unwrap_or(1);
        self.client.turn_to(Host::Server(number));
    }
}
