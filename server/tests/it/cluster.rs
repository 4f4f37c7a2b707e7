//! An in-process test cluster on loopback with temporary RocksDB databases. Members can be started, stopped and killed
//! individually.

pub use crate::stub_peer_api::StubPeerApi;
use fairlead_proto::internal::v1::{Outcome, Put, command, put};
use fairlead_proto::v1::{Kind, Namespace, ObjectMeta, RequestId};
use fairlead_server::api::objects::ObjectsService;
use fairlead_server::raft::proposer::Proposer;
use fairlead_server::raft::{Consensus, ConsensusConfig, StartError};
use fairlead_server::runtime::time::stamp;
use fairlead_testkit::free_port;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;

/// A running member. It has its own runtime, so that it can be killed.
pub struct RunningMember {
    pub consensus: Consensus,
    runtime: Runtime,
}

/// A set of members that share one initial cluster configuration.
pub struct Cluster {
    dir: PathBuf,
    /// The temporary directory, which is deleted on drop.
    temporary: Option<tempfile::TempDir>,
    /// The name and peer address of each member.
    pub peers: Vec<(String, String)>,
    /// Each member by index, or `None` if it is not running.
    pub members: Vec<Option<RunningMember>>,
    snapshot_entries: u64,
    /// The election timeout range for members that are started from now on.
    pub election_ms: (u64, u64),
}

impl Drop for Cluster {
    /// Waits for the databases to close. Exiting earlier would destroy RocksDB's globals while its threads still use
    /// them.
    fn drop(&mut self) {
        let runtimes: Vec<Runtime> = self.members.drain(..).flatten().map(|running| running.runtime).collect();
        let close = || runtimes.into_iter().for_each(|runtime| runtime.shutdown_timeout(Duration::from_secs(5)));
        let _ = std::thread::spawn(close).join();
    }
}

impl RunningMember {
    pub async fn start(config: ConsensusConfig) -> Self {
        let deadline = Instant::now() + Duration::from_secs(10);
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        loop {
            let starting = Consensus::start(config.clone(), Arc::new(StubPeerApi));
            match runtime.spawn(starting).await.unwrap() {
                Ok(consensus) => return Self { consensus, runtime },
                // A killed member may take a moment to release its port and database.
                Err(error @ (StartError::Listen { .. } | StartError::Open(_))) => {
                    assert!(Instant::now() < deadline, "{error}");
                }
                Err(error) => panic!("{error}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

impl Cluster {
    pub async fn start(count: usize, snapshot_entries: u64) -> Self {
        let mut cluster = Self::prepare(count, snapshot_entries);
        cluster.start_all().await;
        cluster
    }

    /// Starts all members, and waits until each has applied the entry that initializes the cluster.
    ///
    /// The API holds a client's writes until then. These tests propose directly, so their first write could otherwise
    /// come before the built-in namespaces.
    pub async fn start_all(&mut self) {
        // Start them concurrently, because each waits for a quorum.
        let starting = (0..self.members.len()).map(|index| RunningMember::start(self.config(index)));
        self.members = futures::future::join_all(starting).await.into_iter().map(Some).collect();
        for running in self.members.iter().flatten() {
            let mut snapshots = running.consensus.subscribe();
            let initialized = snapshots.wait_for(|snapshot| !snapshot.state.settings().cluster_id.is_empty());
            let in_time = tokio::time::timeout(Duration::from_secs(30), initialized).await;
            assert!(in_time.is_ok_and(|result| result.is_ok()), "the cluster was not initialized");
        }
    }

    pub fn prepare(count: usize, snapshot_entries: u64) -> Self {
        let peers = (1..=count).map(|number| (format!("n{number}"), format!("127.0.0.1:{}", free_port()))).collect();
        let temporary = tempfile::tempdir().unwrap();
        let mut cluster = Self::in_dir(temporary.path().to_owned(), peers, snapshot_entries);
        cluster.temporary = Some(temporary);
        cluster
    }

    /// Creates a cluster in `dir`, which may be shared with another process, without starting any member.
    pub fn in_dir(dir: PathBuf, peers: Vec<(String, String)>, snapshot_entries: u64) -> Self {
        Self {
            dir,
            temporary: None,
            members: peers.iter().map(|_| None).collect(),
            peers,
            snapshot_entries,
            election_ms: ConsensusConfig::default().election_ms,
        }
    }

    pub fn data_dir(&self, index: usize) -> PathBuf {
        self.dir.join(&self.peers[index].0)
    }

    pub fn config(&self, index: usize) -> ConsensusConfig {
        ConsensusConfig {
            name: self.peers[index].0.clone(),
            data_dir: self.data_dir(index),
            listen_peer: self.peers[index].1.parse().unwrap(),
            grpc_address: format!("grpc-of-{}", self.peers[index].0),
            initial_cluster: self.peers.clone(),
            snapshot_entries: self.snapshot_entries,
            keep_entries: 10,
            election_ms: self.election_ms,
            ..ConsensusConfig::default()
        }
    }

    pub async fn start_member(&mut self, index: usize) {
        self.members[index] = Some(RunningMember::start(self.config(index)).await);
    }

    /// Stops a member gracefully, transferring leadership first.
    pub async fn stop_member(&mut self, index: usize) {
        let running = self.members[index].take().unwrap();
        running.consensus.shutdown().await;
        running.runtime.shutdown_background();
    }

    /// Moves a killed member's data directory away, to simulate a lost disk.
    pub fn wipe(&self, index: usize) {
        let trash = tempfile::tempdir_in(&self.dir).unwrap().keep();
        std::fs::rename(self.data_dir(index), trash.join("was")).unwrap();
    }

    /// Stops a member abruptly by dropping its runtime.
    pub fn kill_member(&mut self, index: usize) {
        if let Some(running) = self.members[index].take() {
            running.runtime.shutdown_background();
        }
    }

    pub fn member(&self, index: usize) -> &Consensus {
        &self.members[index].as_ref().unwrap().consensus
    }

    /// Returns the `Objects` API of a member.
    pub fn objects_api(&self, index: usize) -> ObjectsService {
        let consensus = self.member(index).clone();
        ObjectsService::new(consensus.clone(), Proposer::new(consensus), CancellationToken::new())
    }

    pub async fn leader(&self) -> usize {
        let deadline = Instant::now() + Duration::from_secs(10);
        loop {
            let leading = (0..self.members.len())
                .find(|index| self.members[*index].as_ref().is_some_and(|running| running.consensus.is_leader()));
            if let Some(leader) = leading {
                return leader;
            }
            assert!(Instant::now() < deadline, "no leader");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Creates a namespace through member `index`, retrying with the same request ID while there is no leader.
    pub async fn create_namespace(&self, index: usize, name: &str) -> Outcome {
        let deadline = Instant::now() + Duration::from_secs(15);
        let request = RequestId { client: format!("test-{name}"), sequence: 1, ..RequestId::default() };
        loop {
            match self.member(index).propose(stamp(create_namespace_command(name), Some(request.clone()))).await {
                Ok(outcome) => return outcome,
                Err(error) => assert!(Instant::now() < deadline, "{error}"),
            }
        }
    }

    pub async fn namespace_names(&self, index: usize) -> Vec<String> {
        let deadline = Instant::now() + Duration::from_secs(15);
        loop {
            match self.member(index).read().await {
                Ok(snapshot) => {
                    return snapshot
                        .state
                        .list(Kind::Namespace, "")
                        .map(|object| object.metadata().name.clone())
                        .collect();
                }
                Err(error) => assert!(Instant::now() < deadline, "{error}"),
            }
        }
    }

    /// Waits until all running members have the same revision and digest.
    pub async fn converge(&self) {
        let deadline = Instant::now() + Duration::from_secs(20);
        loop {
            let states: Vec<_> = self
                .members
                .iter()
                .flatten()
                .map(|running| running.consensus.local_snapshot())
                .map(|snapshot| (snapshot.state.revision(), snapshot.state.digest_hex()))
                .collect();
            if states.windows(2).all(|pair| pair[0] == pair[1]) {
                return;
            }
            assert!(Instant::now() < deadline, "members differ: {states:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Returns the command that creates a namespace.
pub fn create_namespace_command(name: &str) -> command::Kind {
    let metadata = ObjectMeta { name: name.into(), uid: format!("uid-{name}"), ..ObjectMeta::default() };
    let object = Box::new(Namespace { metadata: Some(metadata), ..Namespace::default() }.into());
    command::Kind::Put(Put {
        object: Some(object),
        precondition: Some(put::Precondition::Create(true)),
        status_only: false,
    })
}
