//! Tests a transfer of leadership that its successor does not accept.

use super::closed_port::eventually;
use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn drained_leader_takes_writes_again_after_a_failed_transfer() {
    let dirs: Vec<_> = (0..2).map(|_| tempfile::tempdir().unwrap()).collect();
    let addresses: Vec<_> = (0..2).map(|_| free_address()).collect();
    let list: Vec<_> = (0..2).map(|index| (format!("n{index}"), addresses[index].to_string())).collect();
    let starting = (0..2).map(|index| {
        let config = member_config(&list, index, &dirs[index], addresses[index]);
        Consensus::start(config, Arc::new(StubPeerApi))
    });
    let members: Vec<_> = futures::future::join_all(starting).await.into_iter().map(Result::unwrap).collect();
    let has_registered = |member: &Consensus| member.local_snapshot().state.members().count() == 2;
    eventually("both members have registered", || members.iter().all(has_registered)).await;
    let find_leader = || members.iter().position(|member| member.is_leader_with_quorum(Duration::from_secs(1)));
    eventually("a leader", || find_leader().is_some()).await;
    let index = find_leader().unwrap();
    let (leader, successor) = (&members[index], &members[1 - index]);

    // A drained member refuses the transfer. One that has failed still votes, but never campaigns, so only the leader
    // can end the transfer.
    successor.inner.failure.send_replace(Some("failed for this test".into()));
    for member in [successor, leader] {
        member.inner.drained.store(true, Ordering::Release);
        member.update_election_eligibility();
    }
    assert!(leader.transfer_leadership(successor.inner.id).await.is_err());
    assert!(!leader.is_transfer_promising(successor.inner.id));

    let write = async { while leader.propose(stamp(set_member_command("after"), None)).await.is_err() {} };
    tokio::time::timeout(Duration::from_secs(60), write).await.expect("the transfer should end");
    for member in &members {
        member.shutdown().await;
    }
}
