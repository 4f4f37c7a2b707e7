//! Tests of a Raft member: disk failures, write forwarding, peer validation, fencing and machine version upgrades.

use super::*;
use crate::controller::consistency_check;
use crate::pki::Identity;
use crate::runtime::alarms::Alarms;
use crate::runtime::open_files::Port;
use crate::runtime::time::stamp;
use crate::storage::raft_types;
use crate::transport::listener::{ListenSocket, Security, port_connections};
use fairlead_proto::internal::v1::{self as wire, command};
use fairlead_proto::tls::Transport;
use fairlead_proto::v1::{DataplaneRequest, DataplaneResponse, MemberStatus, TransferRequest};
use futures::StreamExt as _;
use prost::Message as _;
use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use tokio::io::AsyncReadExt as _;
use tonic::Status;

mod closed_port;
mod hand_over;

struct StubPeerApi;

#[tonic::async_trait]
impl PeerApi for StubPeerApi {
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

/// Returns the settings of the member at `index` in `list`, which has the name and peer address of every member.
fn member_config(
    list: &[(String, String)],
    index: usize,
    dir: &tempfile::TempDir,
    listen_peer: std::net::SocketAddr,
) -> ConsensusConfig {
    ConsensusConfig {
        name: list[index].0.clone(),
        data_dir: dir.path().to_owned(),
        listen_peer,
        initial_cluster: list.to_vec(),
        ..ConsensusConfig::default()
    }
}

async fn start_single_member(dir: &tempfile::TempDir, listen_peer: std::net::SocketAddr) -> Consensus {
    let config = member_config(&[("n1".into(), listen_peer.to_string())], 0, dir, listen_peer);
    Consensus::start(config, Arc::new(StubPeerApi)).await.unwrap()
}

#[tokio::test]
async fn accepted_connections_set_tcp_nodelay() {
    let listener = ListenSocket::open("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let address = listener.local_addr().unwrap();
    let (_client, accepted) = tokio::join!(tokio::net::TcpStream::connect(address), async {
        port_connections(listener, Security::Plain, None, Port::Peer).next().await
    });
    assert!(accepted.unwrap().tcp().unwrap().nodelay().unwrap());
}

fn set_member_command(name: &str) -> command::Kind {
    let member = Some(Member { id: raft_types::member_id(name), name: name.into(), ..Member::default() });
    command::Kind::SetMember(wire::SetMember { member, join: false })
}

#[tokio::test(flavor = "multi_thread")]
async fn disk_failure_stops_member_without_acknowledging_write() {
    let dir = tempfile::tempdir().unwrap();
    let address = free_address();
    let consensus = start_single_member(&dir, address).await;
    consensus.propose(stamp(set_member_command("other"), None)).await.unwrap();
    assert_eq!(consensus.failure(), None);
    let database = consensus.inner.database.upgrade().unwrap();
    database.commits_left.store(0, Ordering::SeqCst);
    drop(database);
    let error = consensus.propose(stamp(set_member_command("lost"), None)).await.unwrap_err();
    assert_matches!(error, ProposeError::Unknown(_), "{error}");
    let reason = tokio::time::timeout(Duration::from_secs(5), consensus.failed()).await.unwrap();
    assert!(reason.contains("No space left on device"), "{reason}");
    assert!(consensus.propose(stamp(set_member_command("later"), None)).await.is_err());
    consensus.shutdown().await;
    let consensus = start_single_member(&dir, address).await;
    assert!(consensus.read().await.is_ok());
    let names: Vec<_> = consensus.local_snapshot().state.members().map(|member| member.name.clone()).collect();
    assert!(names.contains(&"other".to_owned()) && !names.contains(&"lost".to_owned()), "{names:?}");
    consensus.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn trim_log_purges_large_entries_by_size() {
    use openraft::async_runtime::WatchReceiver as _;
    let dir = tempfile::tempdir().unwrap();
    let address = free_address();
    let consensus = start_single_member(&dir, address).await;
    for index in 0..100 {
        consensus.propose(stamp(set_member_command(&format!("{index}{}", "x".repeat(100_000))), None)).await.unwrap();
    }
    let purged = || consensus.inner.raft.metrics().borrow_watched().purged.map_or(0, |id| id.index);
    consensus.trim_log(100 << 20).await;
    assert_eq!(purged(), 0);
    let started = std::time::Instant::now();
    while purged() < 40 {
        assert!(started.elapsed() < Duration::from_secs(30), "only {} entries were purged", purged());
        consensus.trim_log(5 << 20).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    consensus.shutdown().await;
    let consensus = start_single_member(&dir, address).await;
    assert!(consensus.read().await.unwrap().state.members().count() >= 100);
    consensus.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_member_fails_status_requests() {
    let dir = tempfile::tempdir().unwrap();
    let consensus = start_single_member(&dir, free_address()).await;
    consensus.read().await.unwrap();
    let own_id = consensus.inner.id;
    assert!(consensus.fetch_member_status(own_id).await.is_some());
    // This member may be serving its own removal request, which waits until its status requests fail.
    consensus.inner.failure.send_replace(Some(peers::REMOVED_MESSAGE.into()));
    assert!(consensus.fetch_member_status(own_id).await.is_none());
    consensus.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deferred_write_failure_stops_member() {
    let dir = tempfile::tempdir().unwrap();
    let consensus = start_single_member(&dir, free_address()).await;
    consensus.read().await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await; // Let pending writes finish.
    let database = consensus.inner.database.upgrade().unwrap();
    database.commits_left.store(1, Ordering::SeqCst);
    drop(database);
    consensus.propose(stamp(set_member_command("logged"), None)).await.unwrap();
    let reason = tokio::time::timeout(Duration::from_secs(10), consensus.failed()).await.unwrap();
    assert!(reason.contains("No space left on device"), "{reason}");
    consensus.shutdown().await;
}

/// Forwards one entry with the given header and returns the leader's decision.
async fn forward_entry(client: &mut PeerClient<Channel>, header: Option<PeerHeader>, entry: Vec<u8>) -> wire::Decision {
    let proposals = vec![wire::Proposal { id: 7, entry: entry.into() }];
    let request = wire::ForwardRequest { header, proposals };
    let responses = client.forward(futures::stream::iter([request])).await.unwrap();
    let response = responses.into_inner().message().await.unwrap().unwrap();
    assert_eq!((response.decisions.len(), response.decisions[0].id), (1, 7));
    response.decisions[0].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_forwarded_write_gets_exactly_one_decision() {
    let dir = tempfile::tempdir().unwrap();
    let consensus = start_single_member(&dir, free_address()).await;
    consensus.read().await.unwrap();
    let own_header = consensus.peer_header(consensus.inner.id);
    let mut client = consensus.peer_client(own_header.to).await.unwrap();
    let requests: Vec<_> = (0..20_u64)
        .map(|batch| {
            let proposal = |position: u64| {
                let id = batch * 100 + position;
                // Make some entries undecodable.
                let entry = if position == 7 {
                    b"\xff".to_vec()
                } else {
                    stamp(set_member_command(&format!("m{id}")), None).encode_to_vec()
                };
                wire::Proposal { id, entry: entry.into() }
            };
            let proposals = (0..1 + batch * 5).map(proposal).collect();
            wire::ForwardRequest { header: Some(own_header.clone()), proposals }
        })
        .collect();
    let mut pending: BTreeSet<u64> =
        requests.iter().flat_map(|request| request.proposals.iter().map(|proposal| proposal.id)).collect();
    let mut responses = client.forward(futures::stream::iter(requests)).await.unwrap().into_inner();
    let mut indices = BTreeMap::new();
    while let Some(response) = responses.message().await.unwrap() {
        for decision in response.decisions {
            assert!(pending.remove(&decision.id), "duplicate or unexpected decision: {decision:?}");
            assert_eq!(decision.outcome.is_none(), decision.id % 100 == 7, "{decision:?}");
            assert_eq!(decision.not_proposed.is_empty(), decision.id % 100 != 7, "{decision:?}");
            if decision.outcome.is_some() {
                assert_eq!(indices.insert(decision.index, decision.id), None);
            }
        }
    }
    assert_eq!(pending, BTreeSet::new(), "some proposals got no decision");
    // A proposal that has to wait for room in the backlog is overtaken, so the order is free. Each adds one member.
    let state = consensus.local_snapshot().state.clone();
    for id in indices.into_values() {
        assert!(state.member(raft_types::member_id(&format!("m{id}"))).is_some(), "proposal {id} was not applied");
    }
    consensus.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_invalid_peer_requests_as_not_proposed() {
    let dir = tempfile::tempdir().unwrap();
    let consensus = start_single_member(&dir, free_address()).await;
    consensus.read().await.unwrap();
    let own_header = consensus.peer_header(consensus.inner.id);
    let mut client = consensus.peer_client(own_header.to).await.unwrap();
    let other_cluster = PeerHeader { cluster_id: "another".into(), ..own_header.clone() };
    let wrong_recipient = PeerHeader { to: 1, ..own_header.clone() };
    let unknown_sender = PeerHeader { from: 1, ..own_header };
    for header in [Some(other_cluster), Some(wrong_recipient), Some(unknown_sender), None] {
        let vote = wire::VoteRequest { header: header.clone(), ..wire::VoteRequest::default() };
        assert!(client.vote(vote.clone()).await.is_err());
        assert!(client.pre_vote(vote).await.is_err());
        let read_header = header.clone();
        assert!(client.read_index(wire::ReadIndexRequest { header: read_header, vote: None }).await.is_err());
        let append = wire::AppendRequest { header: header.clone(), ..wire::AppendRequest::default() };
        let responses = client.append(futures::stream::iter([append])).await.unwrap();
        assert_eq!(responses.into_inner().message().await.unwrap(), None, "the stream should end");
        let chunk = wire::SnapshotChunk { header: header.clone(), ..wire::SnapshotChunk::default() };
        assert!(client.install_snapshot(futures::stream::iter([chunk])).await.is_err());
        let decision =
            forward_entry(&mut client, header, stamp(set_member_command("stranger"), None).encode_to_vec()).await;
        assert!(!decision.not_proposed.is_empty() && decision.outcome.is_none(), "{decision:?}");
    }
    // An append that would leave a gap in the log is also rejected.
    let vote = Some(wire::Vote { term: 9, node_id: 1, committed: true });
    let entry = wire::LogEntry {
        log_id: Some(wire::LogId { term: 9, node_id: 1, index: 1_000_000 }),
        payload: Some(wire::log_entry::Payload::Blank(true)),
    };
    let (header, entries) = (Some(consensus.peer_header(consensus.inner.id)), vec![entry]);
    let prev_log_id = Some(wire::LogId { term: 9, node_id: 1, index: 7 });
    let append = wire::AppendRequest { header, vote, entries, prev_log_id, ..wire::AppendRequest::default() };
    let responses = client.append(futures::stream::iter([append])).await.unwrap();
    assert_eq!(responses.into_inner().message().await.unwrap(), None, "the stream should end");
    // Empty and undecodable entries are not proposed, and a later valid entry still succeeds.
    let own_header = consensus.peer_header(consensus.inner.id);
    for entry in [wire::Entry::default().encode_to_vec(), b"\xff\xff".to_vec()] {
        let decision = forward_entry(&mut client, Some(own_header.clone()), entry).await;
        assert!(!decision.not_proposed.is_empty() && decision.outcome.is_none(), "{decision:?}");
    }
    let decision =
        forward_entry(&mut client, Some(own_header), stamp(set_member_command("friend"), None).encode_to_vec()).await;
    assert!(decision.outcome.is_some() && decision.index > 0, "{decision:?}");
    let error = consensus.propose(wire::Entry::default()).await.unwrap_err();
    assert_matches!(error, ProposeError::NotProposed(_));
    consensus.shutdown().await;
}

fn member_addresses(list: &[(&str, &str)]) -> BTreeMap<u64, raft_types::MemberAddress> {
    let member = |(name, address): &(&str, &str)| {
        let peer = raft_types::MemberAddress { name: (*name).into(), peer_address: (*address).into() };
        (raft_types::member_id(name), peer)
    };
    list.iter().map(member).collect()
}

#[tokio::test]
async fn sender_must_match_certificate() {
    let list = || member_addresses(&[("n1", "127.0.0.1:1"), ("n2", "127.0.0.1:2")]);
    let own_id = raft_types::member_id("n1");
    let peers = Peers::new(own_id, "x".into(), &Transport::plain(), list(), Timing::default()).unwrap();
    let header = Peers::new(raft_types::member_id("n2"), "x".into(), &Transport::plain(), list(), Timing::default())
        .unwrap()
        .header(own_id);
    let user = Identity::user("n2", vec!["fairlead:admins".into()]);
    for (caller, accepted) in [
        (Identity::Member("n2".into()), true),
        (Identity::Unsecured, true),
        (Identity::Member("n1".into()), false),
        (Identity::Member("n3".into()), false),
        (Identity::Node("n2".into()), false),
        (Identity::Anonymous, false),
        (user, false),
    ] {
        assert_eq!(peers.check_header(&caller, Some(&header)).is_ok(), accepted, "{caller}");
    }
}

fn forwarder(address: &str) -> Forwarder {
    let peers = Peers::new(1, "x".into(), &Transport::plain(), member_addresses(&[("n2", address)]), Timing::default())
        .unwrap();
    let initial = Published { snapshot: Arc::default(), index: 0, digests: Arc::default() };
    Forwarder::new(Arc::new(peers), tokio::sync::watch::channel(initial).1)
}

#[tokio::test]
async fn only_unsent_writes_are_reported_as_not_proposed() {
    let (leader, entry) =
        (raft_types::member_id("n2"), raft_types::EncodedEntry::from(stamp(set_member_command("n3"), None)));
    let unknown_leader = forwarder("127.0.0.1:1").propose(5, entry.clone()).await;
    assert_matches!(unknown_leader, Err(ProposeError::NotProposed(_)));
    // Nothing listens on this port.
    let unreachable = forwarder(&free_address().to_string()).propose(leader, entry.clone()).await;
    assert_matches!(unreachable, Err(ProposeError::NotProposed(_)));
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
        let result = broken.propose(leader, entry.clone()).await;
        assert_matches!(result, Err(ProposeError::Unknown(_)));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn diverged_member_is_fenced_and_cannot_restart() {
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let addresses: Vec<_> = (0..3).map(|_| free_address()).collect();
    let list: Vec<_> = (0..3).map(|index| (format!("n{index}"), addresses[index].to_string())).collect();
    let config = |index: usize| member_config(&list, index, &dirs[index], addresses[index]);
    let starting = (0..3).map(|index| Consensus::start(config(index), Arc::new(StubPeerApi)));
    let members: Vec<_> = futures::future::join_all(starting).await.into_iter().map(Result::unwrap).collect();
    let cancel = CancellationToken::new();
    let alarms: Vec<Arc<Alarms>> = (0..3).map(|_| Arc::default()).collect();
    for (consensus, alarms) in members.iter().zip(&alarms) {
        tokio::spawn(consistency_check::run(consensus.clone(), alarms.clone(), cancel.clone()));
    }
    members[0].propose(stamp(set_member_command("first"), None)).await.unwrap();
    let leader = (0..3).find(|index| members[*index].is_leader()).unwrap();
    let follower = (leader + 1) % 3;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(members.iter().all(|consensus| consensus.failure().is_none()));
    *crate::storage::DIVERGING_MEMBER_DIR.lock().unwrap() = Some(dirs[follower].path().join("snapshot"));
    members[leader].propose(stamp(set_member_command("second"), None)).await.unwrap();
    let reached = members[leader].status().applied_index;
    while members[follower].status().applied_index < reached {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    *crate::storage::DIVERGING_MEMBER_DIR.lock().unwrap() = None;
    let failure = tokio::time::timeout(Duration::from_secs(20), members[follower].failed()).await.unwrap();
    assert!(failure.contains("diverged from its peers"), "{failure}");
    let raised_alarms = alarms[leader].list();
    assert!(raised_alarms.iter().any(|alarm| alarm.contains(&format!("n{follower}"))), "{raised_alarms:?}");
    members[follower].shutdown().await;
    let restart_error = Consensus::start(config(follower), Arc::new(StubPeerApi)).await.err().unwrap().to_string();
    assert!(
        restart_error.contains("diverged from its peers") && restart_error.contains("empty data directory"),
        "{restart_error}"
    );
    // The remaining members keep working.
    members[leader].propose(stamp(set_member_command("third"), None)).await.unwrap();
    cancel.cancel();
    for index in [leader, (leader + 2) % 3] {
        assert_eq!(members[index].failure(), None);
        members[index].shutdown().await;
    }
}

/// A [`PeerApi`] stub that reports a configurable machine version.
struct VersionedPeerApi(Arc<std::sync::atomic::AtomicU32>);

#[tonic::async_trait]
impl PeerApi for VersionedPeerApi {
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
    let list: Vec<_> = (0..3).map(|index| (format!("n{index}"), addresses[index].to_string())).collect();
    let versions: Vec<Arc<std::sync::atomic::AtomicU32>> =
        [MACHINE_VERSION, MACHINE_VERSION, 0].map(|version| Arc::new(version.into())).to_vec();
    let starting = (0..3).map(|index| {
        let config = member_config(&list, index, &dirs[index], addresses[index]);
        Consensus::start(config, Arc::new(VersionedPeerApi(versions[index].clone())))
    });
    let members: Vec<_> = futures::future::join_all(starting).await.into_iter().map(Result::unwrap).collect();
    let cancel = CancellationToken::new();
    // The third member simulates an older binary, which does not run the version controller.
    for consensus in &members[..2] {
        tokio::spawn(crate::controller::version::run(consensus.clone(), cancel.clone()));
    }
    let old_member_id = raft_types::member_id("n2");
    let version = || members[0].local_snapshot().state.machine_version();
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    let drain = command::Kind::SetDrained(wire::SetDrained { id: members[0].inner.id, drained: true });
    let rejection = members[0].propose(stamp(drain.clone(), None)).await.unwrap().rejection.unwrap();
    assert_eq!(rejection.code(), wire::rejection::Code::Unsupported, "{rejection:?}");
    assert_eq!(version(), 1, "one member still runs the older version");
    versions[2].store(MACHINE_VERSION, Ordering::SeqCst);
    let upgraded = async {
        while version() < MACHINE_VERSION {
            if members[0].status().leader == Some(old_member_id) {
                let _ =
                    members[2].manage_locally(wire::manage_request::Change::Transfer(TransferRequest::default())).await;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), upgraded).await.unwrap();
    assert_eq!(members[1].propose(stamp(drain, None)).await.unwrap().rejection, None);
    cancel.cancel();
    for consensus in &members {
        consensus.shutdown().await;
    }
}
