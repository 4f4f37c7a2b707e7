//! Reads what is left in a database with a damaged WAL. It works on copies, because RocksDB deletes what it skips.

use crate::storage::data_dir::{Replayed, replay};
use crate::storage::open::{self, Database};
use crate::storage::raft_types::Entry;
use crate::storage::repair::RepairError;
use crate::storage::{OpenError, codec, keys};
use fairlead_proto::internal::v1::command;
use fairlead_proto::model::Key;
use openraft::EntryPayload;
use rocksdb::{DBRecoveryMode, Direction, IteratorMode};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// Reads the data directory `path` up to the first damaged WAL record. Also returns when the last command in that part
/// of the log was proposed.
pub(super) fn read(path: &Path, scratch: &Path) -> Result<(Replayed, Option<u64>), RepairError> {
    let database = open_copy(path, scratch, DBRecoveryMode::PointInTime)?;
    // The only voter has committed every entry that it has stored.
    let replayed = replay(&database, path).map_err(RepairError::Unrepairable)?;
    if replayed.snapshot.state.settings().cluster_id.is_empty() {
        return Err(RepairError::Unrepairable("the damage precedes the creation of the cluster".into()));
    }
    let last_write_ms = entries(&database, IteratorMode::End).find_map(decode_command).map(|entry| entry.at_ms);
    Ok((replayed, last_write_ms))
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
