//! Loads the database into memory at startup. Unreadable data is an error and is never treated as an empty store.

use crate::machine::{MACHINE_VERSION, Snapshot};
use crate::storage::log::LogCache;
use crate::storage::log_size::LogSize;
use crate::storage::open::Database;
use crate::storage::raft_types::{Entry, LogId, StoredMembership, Vote};
use crate::storage::{SnapshotStore, codec, events, keys};
use fairlead_proto::internal::v1::{self as wire, StateRecord, state_record::Kind};
use fairlead_proto::v1::{Object, object};
use rocksdb::{Direction, IteratorMode, ReadOptions};
use std::collections::VecDeque;
use std::iter::Peekable;
use std::ops::Range;
use std::path::Path;
use std::sync::mpsc::{self, SyncSender};
use std::thread::ScopedJoinHandle;

/// The stored size of a batch of records, and how many may wait. Holding all of them beside the state would take several
/// times its memory.
const BATCH_BYTES: usize = 64 * 1024;
const QUEUED_BATCHES: usize = 8;

/// The Raft log as loaded from disk.
#[derive(Default)]
pub struct LoadedLog {
    /// Cache of the newest entries.
    pub recent: LogCache,
    /// ID of the last purged entry.
    pub purged: Option<LogId>,
    /// The saved vote.
    pub vote: Option<Vote>,
    /// Total size of the entries.
    pub size: LogSize,
}

impl LoadedLog {
    /// Returns whether no entry or vote was ever stored.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.vote.is_none() && self.purged.is_none() && self.recent.is_empty()
    }
}

/// The state machine as loaded from disk.
#[derive(Default)]
pub struct LoadedState {
    /// The state and its event history.
    pub snapshot: Snapshot,
    /// ID of the last applied entry.
    pub applied: Option<LogId>,
    /// The last applied membership.
    pub membership: StoredMembership,
    /// The active state generation.
    pub generation: u64,
    /// Last revision of each stored event run.
    pub runs: VecDeque<u64>,
}

/// Reads and verifies the log, the state and the snapshot. The state takes longest, so a second thread reads the others.
pub(super) fn read_all(
    database: &Database,
    snapshot_dir: &Path,
) -> Result<(LoadedLog, LoadedState, SnapshotStore), String> {
    std::thread::scope(|scope| {
        let others = scope.spawn(|| (read_log(database), SnapshotStore::open(snapshot_dir.to_owned())));
        let state = read_state(database);
        let (log, snapshots) = join(others);
        Ok((log?, state?, snapshots?))
    })
}

/// Reads a big-endian `u64` from the `meta` column family.
///
/// # Errors
/// Fails on a RocksDB error or if the value is not 8 bytes long.
pub fn read_meta_u64(database: &Database, key: &[u8]) -> Result<Option<u64>, String> {
    let value = database.get(keys::META, key)?;
    let number = value.map(|bytes| bytes.try_into().map(u64::from_be_bytes));
    number.transpose().map_err(|_| format!("{} is not 8 bytes", String::from_utf8_lossy(key)))
}

/// Reads and verifies the whole log, caching its newest entries.
///
/// # Errors
/// Fails on a RocksDB error, a gap in the log or a corrupt record.
pub fn read_log(database: &Database) -> Result<LoadedLog, String> {
    let purged = database.get(keys::META, keys::PURGED)?;
    let purged = purged
        .map(|bytes| codec::decode::<wire::LogId>("purged log id", &bytes))
        .transpose()
        .map_err(|error| error.to_string())?
        .as_ref()
        .map(codec::decode_log_id);
    let vote = database.get(keys::META, keys::VOTE)?;
    let vote = vote
        .map(|bytes| codec::decode::<wire::Vote>("vote", &bytes))
        .transpose()
        .map_err(|error| error.to_string())?
        .as_ref()
        .map(codec::decode_vote);
    let (mut recent, size) = (LogCache::default(), LogSize::default());
    let mut expected = purged.map_or(0, |id| id.index + 1);
    let family = database.family(keys::LOG)?;
    for item in database.db.iterator_cf(&family, IteratorMode::Start) {
        let (key, value) = item.map_err(|error| error.to_string())?;
        let index = parse_log_index(&key)?;
        if purged.is_some_and(|purged| index <= purged.index) {
            return Err(format!("log entry {index} is at or below the last purged index"));
        }
        if expected != index {
            return Err(format!("log entry {expected} is missing"));
        }
        let entry = codec::decode_log_record(index, &value).map_err(|error| format!("log entry {index}: {error}"))?;
        size.add(index, value.len());
        recent.push(entry, value.len());
        recent.shrink(index);
        expected = index + 1;
    }
    Ok(LoadedLog { recent, purged, vote, size })
}

fn parse_log_index(key: &[u8]) -> Result<u64, String> {
    let key = key.try_into().map_err(|_| "a log key is not 8 bytes")?;
    Ok(u64::from_be_bytes(key))
}

/// Reads and verifies the entries in `range`, and returns them with their size in bytes. Stops at a gap or once
/// `max_bytes` is reached, so the last entry may exceed the limit.
///
/// # Errors
/// Fails on a RocksDB error or a corrupt record.
pub fn read_entries(database: &Database, range: Range<u64>, max_bytes: usize) -> Result<(Vec<Entry>, usize), String> {
    let mut options = ReadOptions::default();
    options.set_iterate_upper_bound(keys::log(range.end).to_vec());
    let from = keys::log(range.start);
    let mode = IteratorMode::From(&from, Direction::Forward);
    let family = database.family(keys::LOG)?;
    let (mut entries, mut bytes) = (Vec::new(), 0);
    for item in database.db.iterator_cf_opt(&family, options, mode) {
        let (key, value) = item.map_err(|error| error.to_string())?;
        let index = parse_log_index(&key)?;
        if bytes >= max_bytes || index != range.start + entries.len() as u64 {
            break;
        }
        let entry = codec::decode_log_record(index, &value).map_err(|error| format!("log entry {index}: {error}"))?;
        bytes += value.len();
        entries.push(entry);
    }
    Ok((entries, bytes))
}

/// Reads the active generation of the state and verifies its digest.
///
/// # Errors
/// Fails if the state is corrupt or was written by a newer version.
pub fn read_state(database: &Database) -> Result<LoadedState, String> {
    let generation = read_meta_u64(database, keys::GENERATION)?.unwrap_or(0);
    // Building the state takes longest, so another thread reads and decodes the records meanwhile.
    let (sender, batches) = mpsc::sync_channel(QUEUED_BATCHES);
    let (read, empty, snapshot) = std::thread::scope(|scope| {
        let reader = scope.spawn(move || send_records(database, generation, &sender));
        let mut records = batches.into_iter().flatten().map(|kind| StateRecord { kind: Some(kind) }).peekable();
        let empty = records.peek().is_none();
        let snapshot = Snapshot::from_records(records);
        (join(reader), empty, snapshot)
    });
    let (mut loaded, digest) = read?;
    if empty && loaded.applied.is_none() {
        return Ok(loaded);
    }
    loaded.snapshot = snapshot.map_err(|error| error.to_string())?;
    let actual_digest = loaded.snapshot.state.digest_hex();
    if digest.as_ref() != Some(&actual_digest) {
        return Err("the state does not match its digest".into());
    }
    check_machine_version(&loaded.snapshot)?;
    Ok(loaded)
}

/// Sends the records of the state in batches. Returns what is stored beside them, and their stored digest.
fn send_records(
    database: &Database,
    generation: u64,
    batches: &SyncSender<Vec<Kind>>,
) -> Result<(LoadedState, Option<String>), String> {
    let mut loaded = LoadedState { generation, ..LoadedState::default() };
    let mut digest = None;
    let family = database.family(keys::STATE)?;
    // Scan from the meta record to the end, then wrap around, so that events load after the objects that they share.
    let meta_key = keys::state(generation, keys::tag::META, &[]);
    let (first, end) = (keys::state(generation, 0, &[]), (generation + 1).to_be_bytes());
    let scan = |from: &[u8], to: &[u8]| {
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(to);
        database.db.iterator_cf_opt(&family, options, IteratorMode::From(from, Direction::Forward))
    };
    let mut items = scan(&meta_key, &end).chain(scan(&first, &meta_key)).peekable();
    let mut batch = Vec::new();
    let mut batch_bytes = 0;
    while let Some(item) = items.next() {
        let (key, value) = item.map_err(|error| error.to_string())?;
        match key.get(8).copied().ok_or("a state key is too short")? {
            keys::tag::APPLIED => {
                let id: wire::LogId = decode("last applied", &value)?;
                loaded.applied = Some(codec::decode_log_id(&id));
            }
            keys::tag::MEMBERSHIP => {
                let stored: wire::StoredMembership = decode("membership", &value)?;
                loaded.membership = codec::decode_stored_membership(&stored).map_err(|error| error.to_string())?;
            }
            keys::tag::DIGEST => digest = Some(String::from_utf8_lossy(&value).into_owned()),
            keys::tag::EVENT => {
                let run = events::decode(&value).map_err(|error| error.to_string())?;
                loaded.runs.extend(run.last().map(|last| last.revision));
                batch.extend(run.into_iter().map(Kind::Event));
            }
            keys::tag::OBJECT => batch.push(Kind::Object(read_object(&key, &value, &mut items)?)),
            tag => batch.push(decode_record(tag, &value)?),
        }
        batch_bytes += value.len();
        if batch_bytes >= BATCH_BYTES {
            batch_bytes = 0;
            // The receiver stops at its first error, which it reports.
            if batches.send(std::mem::take(&mut batch)).is_err() {
                break;
            }
        }
    }
    let _ = batches.send(batch);
    Ok((loaded, digest))
}

fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// A key and its value, as RocksDB's iterators return them.
type Item = Result<(Box<[u8]>, Box<[u8]>), rocksdb::Error>;

/// Decodes an object. If it is the head of a large Endpoints object, its endpoints are taken from `following`.
fn read_object(
    key: &[u8],
    value: &[u8],
    following: &mut Peekable<impl Iterator<Item = Item>>,
) -> Result<Object, String> {
    let mut object: Object = decode("object", value)?;
    if let Some(object::Kind::Endpoints(record)) = &mut object.kind
        && record.large
    {
        let from_slices = std::mem::take(&mut record.endpoints);
        let is_endpoint = |item: &Item| item.as_ref().is_ok_and(|(next, _)| keys::is_endpoint_of(next, key));
        while let Some(Ok((_, endpoint))) = following.next_if(is_endpoint) {
            record.endpoints.push(decode("endpoint", &endpoint)?);
        }
        record.endpoints.extend(from_slices);
    }
    Ok(object)
}

fn decode_record(tag: u8, value: &[u8]) -> Result<Kind, String> {
    Ok(match tag {
        keys::tag::META => Kind::Meta(decode("state meta", value)?),
        keys::tag::SESSION | keys::tag::SESSION_WRITE => Kind::Session(decode("session", value)?),
        keys::tag::LEASE => Kind::Lease(decode("lease", value)?),
        keys::tag::ACCESS => Kind::Access(decode("access record", value)?),
        other => {
            return Err(format!("a state record has unknown tag {other}; it may have been written by a newer version"));
        }
    })
}

fn decode<T: prost::Message + Default>(what: &'static str, bytes: &[u8]) -> Result<T, String> {
    codec::decode(what, bytes).map_err(|error| error.to_string())
}

/// Checks that this binary supports the state's machine version. Otherwise it would apply entries differently from its
/// peers.
///
/// # Errors
/// Fails if the version is newer than [`MACHINE_VERSION`].
pub fn check_machine_version(snapshot: &Snapshot) -> Result<(), String> {
    let version = snapshot.state.machine_version();
    if version <= MACHINE_VERSION {
        return Ok(());
    }
    Err(format!(
        "the cluster uses machine version {version}, but this binary supports only up to {MACHINE_VERSION}; \
             upgrade fairlead on this member"
    ))
}
