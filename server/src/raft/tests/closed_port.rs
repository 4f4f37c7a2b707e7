//! Tests a leader that keeps its quorum, although some of its links are broken.

use super::*;
use fairlead_proto::internal::v1::PeerHeader;
use std::net::SocketAddr;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};

/// Which connections a member's peer port lets through.
#[derive(Clone, PartialEq)]
enum Port {
    Open,
    /// One member can open no new connection, as after a wrong MTU. Its requests contain these bytes.
    RefusesCaller(Vec<u8>),
    Closed,
}

/// Forwards a connection until it ends, or until the client sends the `refused` bytes.
async fn forward(mut client: TcpStream, target: SocketAddr, refused: Option<Vec<u8>>) -> std::io::Result<()> {
    let mut server = TcpStream::connect(target).await?;
    client.set_nodelay(true).and(server.set_nodelay(true))?;
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    let requests = async {
        let mut buffer = vec![0; 1 << 16];
        loop {
            let length = from_client.read(&mut buffer).await?;
            let chunk = &buffer[..length];
            let is_refused = refused.as_ref().is_some_and(|bytes| chunk.windows(bytes.len()).any(|it| it == bytes));
            if chunk.is_empty() || is_refused {
                return Ok(());
            }
            to_server.write_all(chunk).await?;
        }
    };
    tokio::select! {
        result = requests => result,
        result = tokio::io::copy(&mut from_server, &mut to_client) => result.map(drop),
    }
}

/// Returns an address that leads to `target`, as far as `port` allows.
async fn firewall(target: SocketAddr, port: watch::Receiver<Port>) -> String {
    let listener = TcpListener::bind(free_address()).await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let refused = match &*port.borrow() {
                Port::Open => None,
                Port::RefusesCaller(bytes) => Some(bytes.clone()),
                Port::Closed => continue,
            };
            let mut port = port.clone();
            tokio::spawn(async move {
                tokio::select! {
                    biased;
                    _ = port.wait_for(|port| *port == Port::Closed) => {}
                    _ = forward(client, target, refused) => {}
                }
            });
        }
    });
    address
}

pub(super) async fn eventually(description: &str, condition: impl Fn() -> bool) {
    let deadline = std::time::Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(std::time::Instant::now() < deadline, "timed out waiting for: {description}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Three members, each behind a firewall.
struct Cluster {
    members: Vec<Consensus>,
    ports: Vec<watch::Sender<Port>>,
    /// Each member's name and peer address.
    list: Vec<(String, String)>,
    _dirs: Vec<tempfile::TempDir>,
}

impl Cluster {
    async fn start() -> Self {
        let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
        let addresses: Vec<_> = (0..3).map(|_| free_address()).collect();
        let ports: Vec<_> = (0..3).map(|_| watch::Sender::new(Port::Open)).collect();
        let mut list = Vec::new();
        for (index, (address, port)) in addresses.iter().zip(&ports).enumerate() {
            list.push((format!("n{index}"), firewall(*address, port.subscribe()).await));
        }
        let starting = (0..3).map(|index| {
            let config = member_config(&list, index, &dirs[index], addresses[index]);
            Consensus::start(config, Arc::new(StubPeerApi))
        });
        let members: Vec<_> = futures::future::join_all(starting).await.into_iter().map(Result::unwrap).collect();
        eventually("all members have registered", || members[0].local_snapshot().state.members().count() == 3).await;
        let is_linked = |member: &Consensus| member.link_report().reachable.len() == 2;
        eventually("all members are linked", || members.iter().all(is_linked)).await;
        let cluster = Self { members, ports, list, _dirs: dirs };
        eventually("a leader", || cluster.leader().is_some()).await;
        cluster
    }

    fn leader(&self) -> Option<usize> {
        self.members.iter().position(|member| member.is_leader_with_quorum(Duration::from_secs(1)))
    }

    /// Returns the leader and then its followers.
    fn roles(&self) -> [usize; 3] {
        let leader = self.leader().unwrap();
        [leader, (leader + 1) % 3, (leader + 2) % 3]
    }

    /// Ends the control connection, and lets `from` open no new connection to `to`.
    fn keep_only_data_connection(&self, from: usize, to: usize) {
        let header = self.members[from].inner.peers.header(self.members[to].inner.id);
        let sender = PeerHeader { cluster_id: header.cluster_id, from: header.from, ..PeerHeader::default() };
        self.ports[to].send_replace(Port::RefusesCaller(sender.encode_to_vec()));
        self.members[from].inner.peers.control_connection(self.members[to].inner.id).unwrap().retired.cancel();
    }

    fn end_data_connection(&self, from: usize, to: usize) {
        self.members[from].inner.peers.data_connection(self.members[to].inner.id).unwrap().retired.cancel();
    }

    /// Keeps writing to `old`, because entries renew its lease even without heartbeats, until another member leads.
    async fn wait_for_successor(&self, old: usize) {
        let keep_writing = async {
            loop {
                let write = self.members[old].propose(stamp(set_member_command("busy"), None));
                let _ = tokio::time::timeout(Duration::from_secs(1), write).await;
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::select! {
            () = eventually("another leader", || self.leader().is_some_and(|leader| leader != old)) => {}
            never = keep_writing => never,
        }
    }

    async fn shut_down(self) {
        for member in &self.members {
            member.shutdown().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn leader_with_a_closed_port_steps_down_and_the_links_are_named() {
    let cluster = Cluster::start().await;
    let members = &cluster.members;
    let [closed, followers @ ..] = cluster.roles();
    cluster.ports[closed].send_replace(Port::Closed);
    eventually("another leader", || cluster.leader().is_some_and(|leader| leader != closed)).await;
    for index in followers {
        let link = format!("n{index} cannot reach the running member n{closed} at {}", cluster.list[closed].1);
        eventually(&link, || members[index].alarms().list().iter().any(|alarm| alarm.starts_with(&link))).await;
        members[index].propose(stamp(set_member_command(&format!("through-{index}")), None)).await.unwrap();
    }
    assert_ne!(cluster.leader(), Some(closed));
    cluster.ports[closed].send_replace(Port::Open);
    eventually("the alarms clear", || members.iter().all(|member| member.alarms().list().is_empty())).await;
    eventually("the member catches up", || members[closed].local_snapshot().state.members().count() == 5).await;
    cluster.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn leader_with_a_closed_port_gives_way_although_one_follower_answers_no_ping() {
    let cluster = Cluster::start().await;
    let [leader, silent, _] = cluster.roles();
    cluster.ports[leader].send_replace(Port::Closed);
    cluster.keep_only_data_connection(leader, silent);
    cluster.wait_for_successor(leader).await;
    cluster.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn leader_that_is_left_with_one_data_connection_steps_down() {
    let cluster = Cluster::start().await;
    let [leader, lost, kept] = cluster.roles();
    cluster.keep_only_data_connection(leader, kept);
    cluster.keep_only_data_connection(leader, lost);
    cluster.end_data_connection(leader, lost);
    let alarms = cluster.members[leader].alarms();
    let is_named = || alarms.list().iter().any(|alarm| alarm.contains("an old connection works but new ones do not"));
    tokio::join!(cluster.wait_for_successor(leader), eventually("the alarm", is_named));
    cluster.shut_down().await;
}
