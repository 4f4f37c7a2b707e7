//! Tests of a Raft member: disk failures, write forwarding, peer validation, fencing and machine version upgrades.

use super::*;
use crate::controller::consistency_check;
use crate::pki::Identity;
use crate::runtime::alarms::Alarms;
use crate::runtime::time::stamp;
use crate::storage::raft_types;
use crate::transport::listener::{Port, Security, connections};
use fairlead_proto::internal::v1::{self as wire, command};
use fairlead_proto::tls::Transport;
use fairlead_proto::v1::{DataplaneRequest, DataplaneResponse, MemberStatus, TransferRequest};
use futures::StreamExt as _;
use prost::Message as _;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use tokio::io::AsyncReadExt as _;
use tonic::Status;

struct Silent;

#[tonic::async_trait]
impl PeerApi for Silent {
    async fn report_nodes(&self, _: wire::ReportNodesRequest) -> Result<wire::ReportNodesResponse, Status> {
        Ok(wire::ReportNodesResponse::default())
    }
    async fn board(&self, _: wire::BoardRequest) -> Result<wire::BoardResponse, Status> {
        Ok(wire::BoardResponse::default())
    }
    async fn member_status(&self) -> Result<MemberStatus, Status> {
        Ok(MemberStatus::default())
    }
    async fn dataplane(&self, _: DataplaneRequest) -> Result<DataplaneResponse, Status> {
        Ok(DataplaneResponse::default())
    }
    async fn drift(&self) -> Result<wire::DriftResponse, Status> {
        Ok(wire::DriftResponse::default())
    }
}

fn free_address() -> std::net::SocketAddr {
    ([127, 0, 0, 1], fairlead_testkit::free_port()).into()
}

async fn alone(dir: &tempfile::TempDir, listen_peer: std::net::SocketAddr) -> Consensus {
    let config = ConsensusConfig {
        name: "n1".into(),
        data_dir: dir.path().to_owned(),
        listen_peer,
        initial_cluster: vec![("n1".into(), listen_peer.to_string())],
        ..ConsensusConfig::default()
    };
    Consensus::start(config, Arc::new(Silent)).await.unwrap()
}

#[tokio::test]
async fn accepted_connections_set_tcp_nodelay() {
    let listener = Port::open("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let address = listener.local_addr().unwrap();
    let (_client, accepted) = tokio::join!(tokio::net::TcpStream::connect(address), async {
        connections(listener, Security::Plain).next().await
    });
    assert!(accepted.unwrap().tcp().unwrap().nodelay().unwrap());
}

fn member(name: &str) -> command::Kind {
    let member = Some(Member { id: raft_types::member_id(name), name: name.into(), ..Member::default() });
    command::Kind::SetMember(wire::SetMember { member, join: false })
}

#[tokio::test(flavor = "multi_thread")]
async fn disk_failure_stops_member_without_acknowledging_write() {
    let dir = tempfile::tempdir().unwrap();
    let address = free_address();
    let consensus = alone(&dir, address).await;
    consensus.propose(stamp(member("other"), None)).await.unwrap();
    assert_eq!(consensus.failure(), None);
    let database = consensus.inner.database.upgrade().unwrap();
    database.commits_left.store(0, Ordering::SeqCst);
    drop(database);
    let refused = consensus.propose(stamp(member("lost"), None)).await.unwrap_err();
    assert!(matches!(refused, ProposeError::Unknown(_)), "{refused}");
    let why = tokio::time::timeout(Duration::from_secs(5), consensus.failed()).await.unwrap();
    assert!(why.contains("No space left on device"), "{why}");
    assert!(consensus.propose(stamp(member("later"), None)).await.is_err());
    consensus.shutdown().await;
    let consensus = alone(&dir, address).await;
    assert!(consensus.read().await.is_ok());
    let names: Vec<_> = consensus.local().state.members().map(|member| member.name.clone()).collect();
    assert!(names.contains(&"other".to_owned()) && !names.contains(&"lost".to_owned()), "{names:?}");
    consensus.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn trim_log_purges_large_entries_by_size() {
    use openraft::async_runtime::WatchReceiver as _;
    let dir = tempfile::tempdir().unwrap();
    let address = free_address();
    let consensus = alone(&dir, address).await;
    for index in 0..100 {
        consensus.propose(stamp(member(&format!("{index}{}", "x".repeat(100_000))), None)).await.unwrap();
    }
    let purged = || consensus.inner.raft.metrics().borrow_watched().purged.map_or(0, |id| id.index);
    consensus.trim_log(100 << 20).await;
    assert_eq!(purged(), 0);
    let begun = std::time::Instant::now();
    while purged() < 40 {
        assert!(begun.elapsed() < Duration::from_secs(30), "only {} entries were purged", purged());
        consensus.trim_log(5 << 20).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    consensus.shutdown().await;
    let consensus = alone(&dir, address).await;
    assert!(consensus.read().await.unwrap().state.members().count() >= 100);
    consensus.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_member_fails_status_requests() {
    let dir = tempfile::tempdir().unwrap();
    let consensus = alone(&dir, free_address()).await;
    consensus.read().await.unwrap();
    let own = consensus.inner.id;
    assert!(consensus.status_of(own).await.is_some());
    // This member may be serving its own removal request, which waits until its status requests fail.
    consensus.inner.failure.send_replace(Some(peers::REMOVED.into()));
    assert!(consensus.status_of(own).await.is_none());
    consensus.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deferred_write_failure_stops_member() {
    let dir = tempfile::tempdir().unwrap();
    let consensus = alone(&dir, free_address()).await;
    consensus.read().await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await; // Let pending writes finish.
    let database = consensus.inner.database.upgrade().unwrap();
    database.commits_left.store(1, Ordering::SeqCst);
    drop(database);
    consensus.propose(stamp(member("logged"), None)).await.unwrap();
    let why = tokio::time::timeout(Duration::from_secs(10), consensus.failed()).await.unwrap();
    assert!(why.contains("No space left on device"), "{why}");
    consensus.shutdown().await;
}

/// Forwards one entry with the given header and returns the leader's decision.
async fn forwarded(client: &mut PeerClient<Channel>, header: Option<PeerHeader>, entry: Vec<u8>) -> wire::Decision {
    let proposals = vec![wire::Proposal { id: 7, entry: entry.into() }];
    let request = wire::ForwardRequest { header, proposals };
    let answers = client.forward(futures::stream::iter([request])).await.unwrap();
    let answer = answers.into_inner().message().await.unwrap().unwrap();
    assert_eq!((answer.decisions.len(), answer.decisions[0].id), (1, 7));
    answer.decisions[0].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_forwarded_write_gets_exactly_one_decision() {
    let dir = tempfile::tempdir().unwrap();
    let consensus = alone(&dir, free_address()).await;
    consensus.read().await.unwrap();
    let own = consensus.header(consensus.inner.id);
    let mut client = consensus.peer(own.to).await.unwrap();
    let requests: Vec<_> = (0..20_u64)
        .map(|batch| {
            let proposal = |place: u64| {
                let id = batch * 100 + place;
                // Make some entries undecodable.
                let entry =
                    if place == 7 { b"\xff".to_vec() } else { stamp(member(&format!("m{id}")), None).encode_to_vec() };
                wire::Proposal { id, entry: entry.into() }
            };
            let proposals = (0..1 + batch * 5).map(proposal).collect();
            wire::ForwardRequest { header: Some(own.clone()), proposals }
        })
        .collect();
    let mut asked: BTreeSet<u64> =
        requests.iter().flat_map(|request| request.proposals.iter().map(|proposal| proposal.id)).collect();
    let mut answers = client.forward(futures::stream::iter(requests)).await.unwrap().into_inner();
    let mut indices = BTreeMap::new();
    while let Some(answer) = answers.message().await.unwrap() {
        for decision in answer.decisions {
            assert!(asked.remove(&decision.id), "duplicate or unexpected decision: {decision:?}");
            assert_eq!(decision.outcome.is_none(), decision.id % 100 == 7, "{decision:?}");
            assert_eq!(decision.not_proposed.is_empty(), decision.id % 100 != 7, "{decision:?}");
            if decision.outcome.is_some() {
                assert_eq!(indices.insert(decision.index, decision.id), None);
            }
        }
    }
    assert_eq!(asked, BTreeSet::new(), "some proposals got no decision");
    let order: Vec<u64> = indices.into_values().collect();
    assert!(order.is_sorted(), "proposals should be committed in stream order");
    consensus.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_invalid_peer_requests_as_not_proposed() {
    let dir = tempfile::tempdir().unwrap();
    let consensus = alone(&dir, free_address()).await;
    consensus.read().await.unwrap();
    let own = consensus.header(consensus.inner.id);
    let mut client = consensus.peer(own.to).await.unwrap();
    let stranger = PeerHeader { cluster_id: "another".into(), ..own.clone() };
    let elsewhere = PeerHeader { to: 1, ..own.clone() };
    let unknown = PeerHeader { from: 1, ..own };
    for header in [Some(stranger), Some(elsewhere), Some(unknown), None] {
        let vote = wire::VoteRequest { header: header.clone(), ..wire::VoteRequest::default() };
        assert!(client.vote(vote.clone()).await.is_err());
        assert!(client.pre_vote(vote).await.is_err());
        let header_of = header.clone();
        assert!(client.read_index(wire::ReadIndexRequest { header: header_of }).await.is_err());
        let append = wire::AppendRequest { header: header.clone(), ..wire::AppendRequest::default() };
        let answers = client.append(futures::stream::iter([append])).await.unwrap();
        assert_eq!(answers.into_inner().message().await.unwrap(), None, "the stream should end");
        let chunk = wire::SnapshotChunk { header: header.clone(), ..wire::SnapshotChunk::default() };
        assert!(client.install_snapshot(futures::stream::iter([chunk])).await.is_err());
        let decided = forwarded(&mut client, header, stamp(member("stranger"), None).encode_to_vec()).await;
        assert!(!decided.not_proposed.is_empty() && decided.outcome.is_none(), "{decided:?}");
    }
    // An append that would leave a gap in the log is also rejected.
    let vote = Some(wire::Vote { term: 9, node_id: 1, committed: true });
    let entry = wire::LogEntry {
        log_id: Some(wire::LogId { term: 9, node_id: 1, index: 1_000_000 }),
        payload: Some(wire::log_entry::Payload::Blank(true)),
    };
    let (header, entries) = (Some(consensus.header(consensus.inner.id)), vec![entry]);
    let prev_log_id = Some(wire::LogId { term: 9, node_id: 1, index: 7 });
    let append = wire::AppendRequest { header, vote, entries, prev_log_id, ..wire::AppendRequest::default() };
    let answers = client.append(futures::stream::iter([append])).await.unwrap();
    assert_eq!(answers.into_inner().message().await.unwrap(), None, "the stream should end");
    // Empty and undecodable entries are not proposed, and a later valid entry still succeeds.
    let own = consensus.header(consensus.inner.id);
    for entry in [wire::Entry::default().encode_to_vec(), b"\xff\xff".to_vec()] {
        let decided = forwarded(&mut client, Some(own.clone()), entry).await;
        assert!(!decided.not_proposed.is_empty() && decided.outcome.is_none(), "{decided:?}");
    }
    let decided = forwarded(&mut client, Some(own), stamp(member("friend"), None).encode_to_vec()).await;
    assert!(decided.outcome.is_some() && decided.index > 0, "{decided:?}");
    let refused = consensus.propose(wire::Entry::default()).await.unwrap_err();
    assert!(matches!(refused, ProposeError::NotProposed(_)));
    consensus.shutdown().await;
}

fn known(list: &[(&str, &str)]) -> BTreeMap<u64, raft_types::MemberAddress> {
    let member = |(name, address): &(&str, &str)| {
        let peer = raft_types::MemberAddress { name: (*name).into(), peer_address: (*address).into() };
        (raft_types::member_id(name), peer)
    };
    list.iter().map(member).collect()
}

#[tokio::test]
async fn sender_must_match_certificate() {
    let list = || known(&[("n1", "127.0.0.1:1"), ("n2", "127.0.0.1:2")]);
    let own = raft_types::member_id("n1");
    let peers = Peers::new(own, ("x".into(), &Transport::plain()), list()).unwrap();
    let sent = Peers::new(raft_types::member_id("n2"), ("x".into(), &Transport::plain()), list()).unwrap().header(own);
    let user = Identity::user("n2", vec!["fairlead:admins".into()]);
    for (caller, taken) in [
        (Identity::Member("n2".into()), true),
        (Identity::Unsecured, true),
        (Identity::Member("n1".into()), false),
        (Identity::Member("n3".into()), false),
        (Identity::Node("n2".into()), false),
        (Identity::Anonymous, false),
        (user, false),
    ] {
        assert_eq!(peers.check(&caller, Some(&sent)).is_ok(), taken, "{caller}");
    }
}

fn forwarder(address: &str) -> Forwarder {
    let peers = Peers::new(1, ("x".into(), &Transport::plain()), known(&[("n2", address)])).unwrap();
    let nothing = Published { snapshot: Arc::default(), index: 0, digests: Arc::default() };
    Forwarder::new(Arc::new(peers), tokio::sync::watch::channel(nothing).1)
}

#[tokio::test]
async fn only_unsent_writes_are_reported_as_not_proposed() {
    let (leader, entry) = (raft_types::member_id("n2"), raft_types::Logged::from(stamp(member("n3"), None)));
    let stranger = forwarder("127.0.0.1:1").propose(5, entry.clone()).await;
    assert!(matches!(stranger, Err(ProposeError::NotProposed(_))), "{stranger:?}");
    // Nothing listens on this port.
    let nowhere = forwarder(&free_address().to_string()).propose(leader, entry.clone()).await;
    assert!(matches!(nowhere, Err(ProposeError::NotProposed(_))), "{nowhere:?}");
    // This server accepts the connection, reads the write and disconnects.
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let written = entry.encoded().to_vec();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut read = Vec::new();
            while !read.windows(written.len()).any(|bytes| bytes == written) {
                stream.read_buf(&mut read).await.unwrap();
            }
        }
    });
    let broken = forwarder(&address);
    for _ in 0..2 {
        let broken = broken.propose(leader, entry.clone()).await;
        assert!(matches!(broken, Err(ProposeError::Unknown(_))), "{broken:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn diverged_member_is_fenced_and_cannot_restart() {
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let addresses: Vec<_> = (0..3).map(|_| free_address()).collect();
    let list: Vec<_> = (0..3).map(|at| (format!("n{at}"), addresses[at].to_string())).collect();
    let config = |at: usize| ConsensusConfig {
        name: format!("n{at}"),
        data_dir: dirs[at].path().to_owned(),
        listen_peer: addresses[at],
        initial_cluster: list.clone(),
        ..ConsensusConfig::default()
    };
    let starting = (0..3).map(|at| Consensus::start(config(at), Arc::new(Silent)));
    let members: Vec<_> = futures::future::join_all(starting).await.into_iter().map(Result::unwrap).collect();
    let cancel = CancellationToken::new();
    let alarms: Vec<Arc<Alarms>> = (0..3).map(|_| Arc::default()).collect();
    for (consensus, alarms) in members.iter().zip(&alarms) {
        tokio::spawn(consistency_check::run(consensus.clone(), alarms.clone(), cancel.clone()));
    }
    members[0].propose(stamp(member("first"), None)).await.unwrap();
    let leader = (0..3).find(|at| members[*at].is_leader()).unwrap();
    let follower = (leader + 1) % 3;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(members.iter().all(|consensus| consensus.failure().is_none()));
    *crate::storage::HARMED.lock().unwrap() = Some(dirs[follower].path().join("snapshot"));
    members[leader].propose(stamp(member("second"), None)).await.unwrap();
    let reached = members[leader].status().applied_index;
    while members[follower].status().applied_index < reached {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    *crate::storage::HARMED.lock().unwrap() = None;
    let failure = tokio::time::timeout(Duration::from_secs(20), members[follower].failed()).await.unwrap();
    assert!(failure.contains("diverged from its peers"), "{failure}");
    let said = alarms[leader].list();
    assert!(said.iter().any(|alarm| alarm.contains(&format!("n{follower}"))), "{said:?}");
    members[follower].shutdown().await;
    let again = Consensus::start(config(follower), Arc::new(Silent)).await.err().unwrap().to_string();
    assert!(again.contains("diverged from its peers") && again.contains("empty data directory"), "{again}");
    // The remaining members keep working.
    members[leader].propose(stamp(member("third"), None)).await.unwrap();
    cancel.cancel();
    for at in [leader, (leader + 2) % 3] {
        assert_eq!(members[at].failure(), None);
        members[at].shutdown().await;
    }
}

/// A [`PeerApi`] stub that reports a configurable machine version.
struct Speaking(Arc<std::sync::atomic::AtomicU32>);

#[tonic::async_trait]
impl PeerApi for Speaking {
    async fn report_nodes(&self, _: wire::ReportNodesRequest) -> Result<wire::ReportNodesResponse, Status> {
        Ok(wire::ReportNodesResponse::default())
    }
    async fn board(&self, _: wire::BoardRequest) -> Result<wire::BoardResponse, Status> {
        Ok(wire::BoardResponse::default())
    }
    async fn member_status(&self) -> Result<MemberStatus, Status> {
        Ok(MemberStatus { machine_version: self.0.load(Ordering::SeqCst), ..MemberStatus::default() })
    }
    async fn dataplane(&self, _: DataplaneRequest) -> Result<DataplaneResponse, Status> {
        Ok(DataplaneResponse::default())
    }
    async fn drift(&self) -> Result<wire::DriftResponse, Status> {
        Ok(wire::DriftResponse::default())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn machine_version_rises_after_last_member_upgrades() {
    use crate::machine::MACHINE_VERSION;
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let addresses: Vec<_> = (0..3).map(|_| free_address()).collect();
    let list: Vec<_> = (0..3).map(|at| (format!("n{at}"), addresses[at].to_string())).collect();
    let speak: Vec<Arc<std::sync::atomic::AtomicU32>> =
        [MACHINE_VERSION, MACHINE_VERSION, 0].map(|version| Arc::new(version.into())).to_vec();
    let starting = (0..3).map(|at| {
        let config = ConsensusConfig {
            name: format!("n{at}"),
            data_dir: dirs[at].path().to_owned(),
            listen_peer: addresses[at],
            initial_cluster: list.clone(),
            ..ConsensusConfig::default()
        };
        Consensus::start(config, Arc::new(Speaking(speak[at].clone())))
    });
    let members: Vec<_> = futures::future::join_all(starting).await.into_iter().map(Result::unwrap).collect();
    let cancel = CancellationToken::new();
    // The third member simulates an older binary, which does not run the version controller.
    for consensus in &members[..2] {
        tokio::spawn(crate::controller::version::run(consensus.clone(), cancel.clone()));
    }
    let old = raft_types::member_id("n2");
    let version = || members[0].local().state.machine_version();
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    let drain = command::Kind::SetDrained(wire::SetDrained { id: members[0].inner.id, drained: true });
    let refused = members[0].propose(stamp(drain.clone(), None)).await.unwrap().rejection.unwrap();
    assert_eq!(refused.code(), wire::rejection::Code::Unsupported, "{refused:?}");
    assert_eq!(version(), 1, "one member still runs the older version");
    speak[2].store(MACHINE_VERSION, Ordering::SeqCst);
    let risen = async {
        while version() < MACHINE_VERSION {
            if members[0].status().leader == Some(old) {
                let _ =
                    members[2].manage_here(wire::manage_request::Change::Transfer(TransferRequest::default())).await;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), risen).await.unwrap();
    assert_eq!(members[1].propose(stamp(drain, None)).await.unwrap().rejection, None);
    cancel.cancel();
    for consensus in &members {
        consensus.shutdown().await;
    }
}
