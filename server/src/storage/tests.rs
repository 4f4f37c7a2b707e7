//! Storage tests: openraft's conformance suite, and fixtures for the crash tests.
//!
//! A crash is simulated by copying the directory of an open database, or by making the writer fail. The reopened
//! storage must hold a prefix of the writes that includes everything acknowledged.

use super::snapshot_store::RaftSnapshot;
use super::*;
use crate::machine::history::MAX_HISTORY_EVENTS;
use crate::storage::raft_types::{EncodedEntry, Entry, LogId, SnapshotMeta, TypeConfig, Vote};
use fairlead_proto::internal::v1 as wire;
use fairlead_proto::v1::{Kind, Namespace, ObjectMeta, RequestId};
use futures::TryStreamExt as _;
use openraft::EntryPayload;
use openraft::RaftSnapshotBuilder as _;
use openraft::storage::{IOFlushed, RaftLogReader as _, RaftLogStorage as _, RaftStateMachine as _};
use openraft::vote::RaftLeaderId as _;
use proptest::prelude::*;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use tempfile::TempDir;

type LeaderId = openraft::alias::LeaderIdOf<TypeConfig>;

fn log_id(index: u64) -> LogId {
    LogId::new(LeaderId::new(1, 7), index)
}

fn vote(term: u64) -> Vote {
    Vote { leader_id: LeaderId::new(term, 7), committed: true }
}

/// Returns a test entry. Entry 0 is the initial membership, and every other entry creates the namespace `n<index>`.
fn entry(index: u64) -> Entry {
    if index == 0 {
        let nodes: std::collections::BTreeMap<_, _> = [(7, Default::default())].into();
        let membership = crate::storage::raft_types::Membership::new(vec![[7].into()], nodes).unwrap();
        return Entry { log_id: log_id(0), payload: EntryPayload::Membership(membership) };
    }
    let metadata = ObjectMeta { name: format!("n{index}"), uid: format!("uid-{index}"), ..ObjectMeta::default() };
    let object = Namespace { metadata: Some(metadata), ..Namespace::default() };
    let put = wire::Put {
        object: Some(Box::new(object.into())),
        precondition: Some(wire::put::Precondition::Create(true)),
        status_only: false,
    };
    let command = wire::Command { kind: Some(wire::command::Kind::Put(put)) };
    let request_id = RequestId { client: format!("client-{}", index % 3), sequence: index, ..RequestId::default() };
    let logged =
        wire::Entry { at_ms: index, request_id: Some(request_id), command: Some(command), ..Default::default() };
    Entry { log_id: log_id(index), payload: EntryPayload::Normal(EncodedEntry::from(logged)) }
}

fn identity() -> Identity {
    Identity { name: "n1".into(), founding: "n1=h:1,n2=h:2".into() }
}

async fn append(log: &mut LogStore, entries: impl IntoIterator<Item = Entry> + Send) -> io::Result<()> {
    let entries: Vec<Entry> = entries.into_iter().collect();
    let (done, flushed) = <TypeConfig as openraft::type_config::TypeConfigExt>::oneshot();
    log.append(entries, IOFlushed::signal(done)).await?;
    flushed.await.map_err(io::Error::other)?
}

async fn apply(machine: &mut StateMachine, entries: impl IntoIterator<Item = Entry>) -> io::Result<()> {
    let entries: Vec<_> = entries.into_iter().map(|entry| Ok((entry, None))).collect();
    machine.apply(futures::stream::iter(entries)).await
}

async fn log_indexes(log: &mut LogStore) -> Vec<u64> {
    let entries = log.try_get_log_entries(..).await.unwrap();
    entries.iter().map(|entry| entry.log_id.index).collect()
}

/// Returns the published state's revision, digest and applied log index.
fn digest(machine: &StateMachine) -> (u64, String, u64) {
    let published = machine.subscribe().0.borrow().clone();
    let state = &published.snapshot.state;
    (state.revision(), state.digest_hex(), published.index)
}

/// Returns the revision and digest after applying entries `0..entries` without storage.
fn expected_state(entries: u64) -> (u64, String) {
    let mut snapshot = crate::machine::Snapshot::default();
    for index in 1..entries {
        if let EntryPayload::Normal(logged) = entry(index).payload {
            snapshot.apply(logged.take().unwrap());
        }
    }
    (snapshot.state.revision(), snapshot.state.digest_hex())
}

struct TestStorage {
    dir: TempDir,
    storage: Option<Storage>,
}

impl TestStorage {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let storage = Some(Storage::open(dir.path(), &identity()).unwrap());
        Self { dir, storage }
    }

    /// Creates storage with entries `0..count` appended, applied one at a time and written to disk.
    async fn with_entries(count: u64) -> Self {
        let mut node = Self::new();
        for index in 0..count {
            append(&mut node.storage().log, [entry(index)]).await.unwrap();
            apply(&mut node.storage().machine, [entry(index)]).await.unwrap();
        }
        node.storage().writer.write(Vec::new(), None, false).await.unwrap();
        node
    }

    fn storage(&mut self) -> &mut Storage {
        self.storage.as_mut().unwrap()
    }

    /// Drops the storage, waits until the database is closed and returns the directory.
    fn close(&mut self) -> &Path {
        if let Some(storage) = self.storage.take() {
            let open_tracker = storage.open_tracker();
            drop(storage);
            while open_tracker.is_open() {
                std::thread::yield_now();
            }
        }
        self.dir.path()
    }

    fn reopen(&mut self) -> &mut Storage {
        self.close();
        self.storage = Some(Storage::open(self.dir.path(), &identity()).unwrap());
        self.storage()
    }

    /// Opens a copy of the directory, as a crash at this moment would leave it.
    fn crash_copy(&self) -> Self {
        let dir = tempfile::tempdir().unwrap();
        copy_dir(self.dir.path(), dir.path());
        let storage = Some(Storage::open(dir.path(), &identity()).unwrap());
        Self { dir, storage }
    }

    fn files_with_suffix(&mut self, suffix: &str) -> Vec<PathBuf> {
        let db = self.close().join("db");
        let mut paths: Vec<_> = std::fs::read_dir(db).unwrap().map(|file| file.unwrap().path()).collect();
        paths.retain(|path| path.to_string_lossy().ends_with(suffix));
        paths.sort();
        paths
    }

    fn open_error(&mut self) -> OpenError {
        self.close();
        match Storage::open(self.dir.path(), &identity()) {
            Ok(_) => panic!("opening the damaged directory should fail"),
            Err(error) => error,
        }
    }
}

fn copy_dir(from: &Path, to: &Path) {
    for file in std::fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        let target = to.join(file.file_name());
        if file.file_type().unwrap().is_dir() {
            std::fs::create_dir_all(&target).unwrap();
            copy_dir(&file.path(), &target);
        } else {
            std::fs::copy(file.path(), target).unwrap();
        }
    }
}

fn flip_bit(path: &Path, offset: usize) {
    let mut bytes = std::fs::read(path).unwrap();
    bytes[offset] ^= 0x20;
    std::fs::write(path, bytes).unwrap();
}

mod crash;
mod logs;
mod open_errors;
mod oversized;
mod snapshots;
mod wal_tail;

struct SuiteBuilder;

impl openraft::testing::log::StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for SuiteBuilder {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), openraft::StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let mut storage = Storage::open(dir.path(), &identity()).unwrap();
        storage.machine.allow_gaps = true;
        Ok((dir, storage.log, storage.machine))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn passes_openraft_storage_suite() {
    openraft::testing::log::Suite::test_all(SuiteBuilder).await.unwrap();
}
