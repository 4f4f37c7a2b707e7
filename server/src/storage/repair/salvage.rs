//! Reads what is left in a database with a damaged WAL. It works on copies, because RocksDB deletes what it skips.

use crate::machine::Snapshot;
use crate::storage::open::{self, Database, FORMAT_VERSION};
use crate::storage::raft_types::{Entry, LogId, Membership};
use crate::storage::repair::RepairError;
use crate::storage::{Identity, OpenError, backup, codec, keys, load};
use fairlead_proto::internal::v1::command;
use fairlead_proto::model::Key;
use openraft::EntryPayload;
use rocksdb::{DBRecoveryMode, Direction, IteratorMode};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// Soft limit on the bytes of log entries that are read at once.
const MAX_READ_BYTES: usize = 2 * 1024 * 1024;

/// The state after every log entry before the damage.
pub(super) struct Salvaged {
    pub(super) identity: Identity,
    pub(super) snapshot: Snapshot,
    pub(super) membership: Membership,
    /// The last entry that the state reflects.
    pub(super) last: LogId,
    /// When the last command in the log was proposed.
    pub(super) last_write_ms: Option<u64>,
}

/// Reads the data directory `path` up to the first damaged WAL record, and verifies the result as a server would.
pub(super) fn read(path: &Path, scratch: &Path) -> Result<Salvaged, RepairError> {
    let database = open_copy(path, scratch, DBRecoveryMode::PointInTime)?;
    replay(&database, &path.join("snapshot/current")).map_err(RepairError::Unrepairable)
}

fn replay(database: &Database, snapshot_file: &Path) -> Result<Salvaged, String> {
    if load::read_meta_u64(database, keys::FORMAT)? > Some(FORMAT_VERSION) {
        return Err("a newer version of fairlead wrote it".into());
    }
    let identity = database.get(keys::META, keys::IDENTITY)?.unwrap_or_default();
    let identity = String::from_utf8_lossy(&identity).into_owned();
    let (name, founding) = identity.split_once('\n').ok_or("the database has no identity record")?;
    let log = load::read_log(database)?;
    let state = load::read_state(database)?;
    let (mut snapshot, mut applied) = (state.snapshot, state.applied);
    let mut membership = state.membership.membership().clone();
    if snapshot_file.exists() {
        let (meta, newer) =
            backup::read_unencrypted(snapshot_file).map_err(|error| format!("the Raft snapshot: {error}"))?;
        if meta.last_log_id > applied {
            (snapshot, applied, membership) = (newer, meta.last_log_id, meta.last_membership.membership().clone());
        }
    }
    // The only voter has committed every entry that it has stored.
    let end = log.recent.last.or(log.purged).map_or(0, |id| id.index + 1);
    loop {
        let next = applied.map_or(0, |id| id.index + 1);
        if next >= end {
            break;
        }
        let (entries, _) = load::read_entries(database, next..end, MAX_READ_BYTES)?;
        if entries.is_empty() {
            return Err(format!("log entry {next} is missing"));
        }
        for entry in entries {
            applied = Some(entry.log_id);
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Membership(newer) => membership = newer,
                EntryPayload::Normal(encoded) if encoded.has_known_command() => {
                    snapshot.apply(encoded.take().map_err(|error| error.to_string())?);
                    load::check_machine_version(&snapshot)?;
                }
                EntryPayload::Normal(_) => return Err("a newer version of fairlead wrote it".into()),
            }
        }
    }
    let last = applied.filter(|_| !snapshot.state.settings().cluster_id.is_empty());
    Ok(Salvaged {
        identity: Identity { name: name.to_owned(), founding: founding.to_owned() },
        last: last.ok_or("the damage precedes the creation of the cluster")?,
        snapshot,
        membership,
        last_write_ms: entries(database, IteratorMode::End).find_map(decode_command).map(|entry| entry.at_ms),
    })
}

/// Returns the least number of entries after `last_index`, and the objects that the readable ones write.
pub(super) fn read_lost(path: &Path, scratch: &Path, last_index: u64) -> (u64, BTreeSet<Key>) {
    let (mut count, mut objects) = (0, BTreeSet::new());
    let Ok(database) = open_copy(path, scratch, DBRecoveryMode::SkipAnyCorruptedRecord) else {
        return (count, objects);
    };
    for entry in entries(&database, IteratorMode::From(&keys::log(last_index + 1), Direction::Forward)) {
        count = entry.log_id.index - last_index;
        match decode_command(entry).and_then(|entry| entry.command?.kind) {
            Some(command::Kind::Put(put)) => objects.extend(put.object.map(|object| object.key())),
            Some(command::Kind::Delete(delete)) => {
                objects.extend(delete.key.map(|key| Key::new(key.kind(), key.namespace.clone(), key.name.clone())));
            }
            _ => {}
        }
    }
    (count, objects)
}

/// Returns the readable log entries, which may have gaps.
fn entries<'a>(database: &'a Database, mode: IteratorMode<'_>) -> impl Iterator<Item = Entry> + use<'a> {
    let records = database.family(keys::LOG).ok().map(|family| database.db.iterator_cf(&family, mode));
    records.into_iter().flatten().map_while(Result::ok).filter_map(|(key, value)| {
        codec::decode_log_record(u64::from_be_bytes(<[u8; 8]>::try_from(&key[..]).ok()?), &value).ok()
    })
}

fn decode_command(entry: Entry) -> Option<fairlead_proto::internal::v1::Entry> {
    match entry.payload {
        EntryPayload::Normal(encoded) => encoded.take().ok(),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    }
}

/// Opens a new copy of the database in `path`, which replaces any earlier copy in `scratch`.
fn open_copy(path: &Path, scratch: &Path, mode: DBRecoveryMode) -> Result<Database, RepairError> {
    let copy = scratch.join("db");
    let _ = fs::remove_dir_all(&copy);
    fs::create_dir(&copy)?;
    for file in fs::read_dir(path.join("db"))? {
        let file = file?;
        // RocksDB's own text logs are not data.
        if file.file_type()?.is_file() && !file.file_name().to_string_lossy().starts_with("LOG") {
            fs::copy(file.path(), copy.join(file.file_name()))?;
        }
    }
    open::open_with_recovery_mode(scratch, mode).map_err(|error| match error {
        OpenError::Damaged { why, .. } => RepairError::Unrepairable(why),
        other => other.into(),
    })
}
