//! Crash tests: storage recovers a prefix of the writes that includes everything acknowledged.

use super::*;
use crate::storage::raft_types::{MemberAddress, Membership, member_id};
use crate::storage::recover::recover;
use std::collections::BTreeMap;

#[tokio::test]
async fn restart_preserves_log_vote_and_state() {
    let mut node = TestStorage::with_entries(40).await;
    node.storage().log.save_vote(&vote(3)).await.unwrap();
    let before = digest(&node.storage().machine);
    let (applied, membership) = node.storage().machine.applied_state().await.unwrap();
    assert_eq!((before.0, before.1.clone()), expected_state(40));
    let storage = node.reopen();
    assert_eq!(digest(&storage.machine), before);
    assert_eq!(storage.machine.applied_state().await.unwrap(), (applied, membership.clone()));
    assert_eq!(membership.log_id(), &Some(log_id(0)));
    assert_eq!(storage.log.read_vote().await.unwrap(), Some(vote(3)));
    assert_eq!(log_indexes(&mut storage.log).await, (0..40).collect::<Vec<_>>());
    // The history and deduplication sessions are restored too, so watches resume and retries are not executed twice.
    let (_, mut snapshots) = storage.machine.subscribe();
    let snapshot = snapshots.borrow_and_update().clone();
    assert_eq!(snapshot.history.after(0).unwrap().count() as u64, before.0);
    assert!(snapshot.state.session_write("client-1", 37).is_some());
    apply(&mut storage.machine, [Entry { log_id: log_id(40), ..entry(39) }]).await.unwrap();
    assert_eq!(digest(&storage.machine).0, before.0, "a retry should not change the revision");
}

#[tokio::test]
async fn crash_preserves_acknowledged_prefix() {
    let mut node = TestStorage::new();
    for index in 0..24 {
        append(&mut node.storage().log, [entry(index)]).await.unwrap();
        let mut recovered = node.crash_copy();
        assert_eq!(
            log_indexes(&mut recovered.storage().log).await.last(),
            Some(&index),
            "an acknowledged entry should survive"
        );
        apply(&mut node.storage().machine, [entry(index)]).await.unwrap();
        let mut recovered = node.crash_copy();
        let (revision, digest, applied) = digest(&recovered.storage().machine);
        assert!(applied <= index);
        assert_eq!((revision, digest), expected_state(applied + 1));
        // Applying the lost entries again gives the same state.
        let next = recovered.storage().machine.applied_state().await.unwrap().0.map_or(0, |id| id.index + 1);
        apply(&mut recovered.storage().machine, (next..=index).map(entry)).await.unwrap();
        assert_eq!(super::digest(&recovered.storage().machine), super::digest(&node.storage().machine));
    }
}

#[tokio::test]
async fn state_is_published_first_and_persisted_in_background() {
    let mut node = TestStorage::with_entries(3).await;
    append(&mut node.storage().log, [entry(3)]).await.unwrap();
    apply(&mut node.storage().machine, [entry(3)]).await.unwrap();
    assert_eq!(digest(&node.storage().machine).0, expected_state(4).0, "the state should be published immediately");
    let started = std::time::Instant::now();
    while digest(&node.crash_copy().storage().machine).2 < 3 {
        assert!(started.elapsed().as_secs() < 30, "the state was never persisted");
    }
}

#[tokio::test]
async fn stored_history_matches_in_memory_history() {
    let mut node = TestStorage::with_entries(1).await;
    let count = MAX_HISTORY_EVENTS + 600;
    for from in (1..count).step_by(512) {
        if from == 513 {
            node.reopen(); // Runs stored before a restart must be deleted too.
        }
        let entries = from..(from + 512).min(count);
        append(&mut node.storage().log, entries.clone().map(entry)).await.unwrap();
        apply(&mut node.storage().machine, entries.map(entry)).await.unwrap();
    }
    let before = node.storage().machine.subscribe().1.borrow().clone();
    assert!(before.history.compacted() > 0);
    let after = node.reopen().machine.subscribe().1.borrow().clone();
    assert_eq!(after.history.len(), MAX_HISTORY_EVENTS);
    assert_eq!(after.history.compacted(), before.history.compacted());
    assert_eq!(after.state.digest_hex(), before.state.digest_hex());
    let database = node.storage().database.upgrade().unwrap();
    let family = database.family(keys::STATE).unwrap();
    let events = database.db.iterator_cf(&family, rocksdb::IteratorMode::Start);
    let events = events.filter(|item| item.as_ref().unwrap().0[8] == keys::tag::EVENT);
    let runs: Vec<_> = events.map(|item| crate::storage::events::decode(&item.unwrap().1).unwrap()).collect();
    let is_in_window = |event: &&fairlead_proto::internal::v1::StoredEvent| event.revision > after.history.compacted();
    assert_eq!(runs.iter().flatten().filter(is_in_window).count() as u64, MAX_HISTORY_EVENTS);
    assert!(
        runs.iter().all(|run| run.last().is_some_and(|last| is_in_window(&last))),
        "fully compacted runs should be deleted"
    );
    assert!(after.state.list(Kind::Namespace, "").count() as u64 > MAX_HISTORY_EVENTS);
}

/// Simulates a crash in a cluster's first second, when the initial membership is in the log but not yet in the state.
#[tokio::test(flavor = "multi_thread")]
async fn recovery_uses_unapplied_membership_from_log() {
    let mut node = TestStorage::new();
    let member = |name: &str| {
        let address = MemberAddress { name: name.into(), peer_address: format!("{name}:1") };
        (member_id(name), address)
    };
    let membership_entry = |index, names: [&str; 2]| {
        let nodes = BTreeMap::from(names.map(member));
        let membership = Membership::new(vec![nodes.keys().copied().collect()], nodes).unwrap();
        Entry { log_id: log_id(index), payload: EntryPayload::Membership(membership) }
    };
    // The second membership was never committed.
    append(&mut node.storage().log, [membership_entry(0, ["n1", "n2"]), membership_entry(1, ["n2", "n3"])])
        .await
        .unwrap();
    let path = node.close().to_owned();
    let report = recover(&path, true).unwrap();
    assert_eq!((report.name.as_str(), report.lost), ("n1", vec![member("n2").1]));
    recover(&path, false).unwrap();
    assert_eq!(recover(&path, true).unwrap().lost, [], "the survivor should be the only member");
}
