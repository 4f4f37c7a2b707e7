//! Log store tests: a model-based property test, disk reads beyond the cache, and failure handling.

use super::*;
use crate::storage::log::CACHE_BYTES;

#[derive(Clone, Debug)]
enum Op {
    Append(u64),
    Truncate(u64),
    Purge(u64),
    Vote(u64),
    Reopen,
    Crash,
}

fn ops() -> impl Strategy<Value = Vec<Op>> {
    let op = prop_oneof![
        4 => (1..20_u64).prop_map(Op::Append),
        2 => (0..30_u64).prop_map(Op::Truncate),
        1 => (0..30_u64).prop_map(Op::Purge),
        1 => (1..9_u64).prop_map(Op::Vote),
        1 => Just(Op::Reopen),
        1 => Just(Op::Crash),
    ];
    proptest::collection::vec(op, 1..14)
}

/// Runs `ops` and compares the log after each one with a model: the entries `first..next` and the last vote.
async fn check_against_model(ops: Vec<Op>) {
    let mut node = TestStorage::new();
    let (mut first, mut next, mut voted, mut unapplied) = (0, 0, None, 0);
    for op in ops {
        match op {
            Op::Append(count) => {
                append(&mut node.storage().log, (next..next + count).map(entry)).await.unwrap();
                next += count;
            }
            Op::Truncate(back) if next > first => {
                next = (next - 1).saturating_sub(back).max(first);
                let after = next.checked_sub(1).map(log_id);
                node.storage().log.truncate_after(after).await.unwrap();
            }
            Op::Purge(ahead) if next > first => {
                let last = (first + ahead).min(next - 1);
                // Raft purges only applied entries.
                let blank = |index| Entry { log_id: log_id(index), payload: EntryPayload::Blank };
                apply(&mut node.storage().machine, (unapplied..=last).map(blank)).await.unwrap();
                unapplied = last + 1;
                node.storage().log.purge(log_id(last)).await.unwrap();
                // A purge is not synced, so a crash may undo it. Save a vote to force a sync.
                node.storage().log.save_vote(&vote(voted.unwrap_or(1))).await.unwrap();
                voted = Some(voted.unwrap_or(1));
                first = last + 1;
            }
            Op::Vote(term) => {
                node.storage().log.save_vote(&vote(term)).await.unwrap();
                voted = Some(term);
            }
            Op::Reopen => {
                node.reopen();
            }
            Op::Crash => node = node.crash_copy(),
            Op::Truncate(_) | Op::Purge(_) => {}
        }
        let log = &mut node.storage().log;
        assert_eq!(log_indexes(log).await, (first..next).collect::<Vec<_>>());
        let state = log.get_log_state().await.unwrap();
        assert_eq!(state.last_log_id.map(|id| id.index), next.checked_sub(1));
        assert_eq!(state.last_purged_log_id.map(|id| id.index), first.checked_sub(1));
        assert_eq!(log.read_vote().await.unwrap(), voted.map(vote));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]
    #[test]
    fn log_matches_model_across_restarts_and_crashes(ops in ops()) {
        tokio::runtime::Runtime::new().unwrap().block_on(check_against_model(ops));
    }
}

/// Returns an entry of about 128 KiB.
fn large_entry(index: u64) -> Entry {
    let EntryPayload::Normal(logged) = entry(index).payload else { unreachable!() };
    let mut logged = logged.take().unwrap();
    logged.traceparent = "x".repeat(128 * 1024);
    Entry { log_id: log_id(index), payload: EntryPayload::Normal(EncodedEntry::from(logged)) }
}

#[tokio::test]
async fn drop_closes_database_synchronously() {
    let mut node = TestStorage::with_entries(3).await;
    let storage = node.storage.take().unwrap();
    let open_tracker = storage.open_tracker();
    drop(storage);
    assert!(!open_tracker.is_open(), "a process that exits now would abort in RocksDB");
}

/// The cache evicts entries while older ones are being read from disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn reads_concurrent_with_appends_have_no_gaps() {
    let mut node = TestStorage::new();
    let mut log = node.storage().log.clone();
    let count = 600;
    append(&mut log, std::iter::once(entry(0)).chain((1..30).map(large_entry))).await.unwrap();
    let mut reader = log.clone();
    let reading = tokio::spawn(async move {
        let mut next = 0_u64;
        while next < count {
            // Like replication and apply, also read from just before the cached range.
            for from in [next, next.saturating_sub(17)] {
                let end = reader.get_log_state().await.unwrap().last_log_id.unwrap().index + 1;
                let entries = reader.limited_get_log_entries(from, end).await.unwrap();
                let indexes: Vec<u64> = entries.iter().map(|entry| entry.log_id.index).collect();
                assert_eq!(indexes, (from..from + indexes.len() as u64).collect::<Vec<_>>());
                next = next.max(from + indexes.len() as u64);
            }
        }
    });
    for index in 30..count {
        append(&mut log, [large_entry(index)]).await.unwrap();
    }
    reading.await.unwrap();
}

#[tokio::test]
async fn reads_evicted_entries_from_disk() {
    let mut node = TestStorage::new();
    let count = CACHE_BYTES as u64 / (128 * 1024) + 40;
    append(&mut node.storage().log, [entry(0)]).await.unwrap();
    for from in (1..count).step_by(16) {
        append(&mut node.storage().log, (from..(from + 16).min(count)).map(large_entry)).await.unwrap();
    }
    for _ in 0..2 {
        let log = &mut node.storage().log;
        assert_eq!(log_indexes(log).await, (0..count).collect::<Vec<_>>(), "the read should span disk and cache");
        let old = log.try_get_log_entries(2..4).await.unwrap();
        assert_eq!(old, [large_entry(2), large_entry(3)]);
        // Batches are bounded, whether they come from disk or from the cache.
        assert_eq!(log.limited_get_log_entries(1, count).await.unwrap().len(), 16);
        assert_eq!(log.limited_get_log_entries(count - 50, count).await.unwrap().len(), 16);
        let stream = log.entries_stream(0..count).await;
        let streamed: Vec<Entry> = stream.try_collect().await.unwrap();
        assert_eq!(streamed.len() as u64, count);
        node.reopen();
    }
    let log = &mut node.storage().log;
    log.purge(log_id(9)).await.unwrap();
    log.truncate_after(Some(log_id(14))).await.unwrap();
    assert_eq!(log_indexes(log).await, (10..15).collect::<Vec<_>>());
    append(log, [large_entry(15)]).await.unwrap();
    assert_eq!(log_indexes(log).await, (10..16).collect::<Vec<_>>());
}

#[tokio::test]
async fn write_failure_is_permanent() {
    let mut node = TestStorage::with_entries(3).await;
    let database = node.storage().database.upgrade().unwrap();
    database.commits_left.store(1, Ordering::SeqCst);
    drop(database);
    append(&mut node.storage().log, [entry(3)]).await.unwrap();
    let error = append(&mut node.storage().log, [entry(4)]).await.unwrap_err();
    assert!(error.to_string().contains("No space left on device"), "{error}");
    // Writes keep failing after the disk recovers, because the failed batch may have been partly written.
    node.storage().database.upgrade().unwrap().commits_left.store(9, Ordering::SeqCst);
    assert!(append(&mut node.storage().log, [entry(5)]).await.is_err());
    assert!(node.storage().log.save_vote(&vote(2)).await.is_err());
    assert!(apply(&mut node.storage().machine, [entry(3)]).await.is_err());
    assert_eq!(log_indexes(&mut node.reopen().log).await, [0, 1, 2, 3]);
    assert_eq!(digest(&node.storage().machine).2, 2);
}

#[tokio::test]
async fn replication_read_of_a_missing_entry_is_empty() {
    let mut node = TestStorage::with_entries(30).await;
    let log = &mut node.storage().log;
    log.purge(log_id(9)).await.unwrap();
    for (start, end) in [(5, 20), (5, 8), (30, 31)] {
        assert!(log.limited_get_log_entries(start, end).await.unwrap().is_empty(), "{start}..{end}");
    }
    let entries = log.limited_get_log_entries(10, 20).await.unwrap();
    assert_eq!(entries.iter().map(|entry| entry.log_id.index).collect::<Vec<_>>(), (10..20).collect::<Vec<_>>());
}

#[tokio::test]
async fn apply_rejects_gap_in_log() {
    let mut node = TestStorage::with_entries(3).await;
    let error = apply(&mut node.storage().machine, [entry(4)]).await.unwrap_err();
    assert!(error.to_string().contains("got entry 4 to apply, expected 3"), "{error}");
}
