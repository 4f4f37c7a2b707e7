//! Tests that unusable data directories are rejected with a clear error.

use super::*;

#[tokio::test]
async fn rejects_foreign_directory_without_changing_it() {
    let mut node = TestStorage::with_entries(3).await;
    node.close();
    let mut other = identity();
    other.name = "n2".into();
    let mut foreign = identity();
    foreign.founding.push_str(",n3=h:3");
    for wrong_identity in [other, foreign] {
        let error = Storage::open(node.dir.path(), &wrong_identity).map(drop).unwrap_err();
        assert!(matches!(error, OpenError::Foreign { .. }));
        let text = error.to_string();
        assert!(text.contains("belongs to member n1") && text.contains("--data-dir"), "{text}");
    }
    assert_eq!(log_indexes(&mut node.reopen().log).await, [0, 1, 2]);
}

#[tokio::test]
async fn accepts_changed_addresses_and_keeps_the_original_identity() {
    let moved = Identity { founding: "n1=other:1,n2=h:7".into(), ..identity() };
    let mut node = TestStorage::with_entries(3).await;
    node.close();
    assert_eq!(Storage::open(node.dir.path(), &moved).unwrap().founding, identity().founding);
    let restored = Identity { founding: format!("{} restored from 1", identity().founding), ..identity() };
    assert!(matches!(Storage::open(node.dir.path(), &restored), Err(OpenError::Foreign { .. })));
    let mut unused = TestStorage::new();
    unused.close();
    assert_eq!(Storage::open(unused.dir.path(), &moved).unwrap().founding, moved.founding);
}

#[tokio::test]
async fn rejects_locked_directory() {
    let node = TestStorage::new();
    let error = Storage::open(node.dir.path(), &identity()).map(drop).unwrap_err();
    assert!(matches!(error, OpenError::Locked(_)), "{error}");
    assert!(error.to_string().contains("is in use by another process"));
}

#[tokio::test]
async fn rejects_unwritable_directory() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("lock-file-of-someone");
    std::fs::write(&file, b"a file").unwrap();
    let error = Storage::open(&file, &identity()).map(drop).unwrap_err();
    assert!(matches!(error, OpenError::Directory { .. }), "{error}");
}

#[tokio::test]
async fn rejects_corruption_in_middle_of_wal() {
    let mut node = TestStorage::with_entries(40).await;
    node.storage().log.save_vote(&vote(2)).await.unwrap();
    let wal = node.files_with_suffix(".log").pop().unwrap();
    let length = std::fs::metadata(&wal).unwrap().len() as usize;
    for offset in [length / 5, length / 3, length / 2] {
        flip_bit(&wal, offset);
        let error = node.open_error();
        assert!(matches!(error, OpenError::Damaged { .. }), "{offset}: {error}");
        flip_bit(&wal, offset);
    }
    assert_eq!(log_indexes(&mut node.reopen().log).await.len(), 40);
}

#[tokio::test]
async fn rejects_missing_wal() {
    let mut node = TestStorage::with_entries(40).await;
    // Flushing one memtable starts a second WAL file, while the other column families still need the first.
    let database = node.storage().database.upgrade().unwrap();
    database.db.flush_cf(&database.family(keys::STATE).unwrap()).unwrap();
    drop(database);
    append(&mut node.storage().log, [entry(40)]).await.unwrap();
    let wals = node.files_with_suffix(".log");
    assert!(wals.len() > 1, "{wals:?}");
    std::fs::remove_file(&wals[0]).unwrap();
    let error = node.open_error();
    assert!(matches!(error, OpenError::Damaged { .. }), "{error}");
}

#[tokio::test]
async fn rejects_corrupt_sst_file() {
    let mut node = TestStorage::with_entries(40).await;
    let database = node.storage().database.upgrade().unwrap();
    for family in [keys::LOG, keys::STATE, keys::META] {
        database.db.flush_cf(&database.family(family).unwrap()).unwrap();
    }
    drop(database);
    for table in node.files_with_suffix(".sst") {
        let offset = std::fs::metadata(&table).unwrap().len() as usize / 4;
        flip_bit(&table, offset);
        let error = node.open_error();
        assert!(matches!(error, OpenError::Damaged { .. }), "{error}");
        flip_bit(&table, offset);
    }
    node.reopen();
}

/// Writes directly to RocksDB, bypassing the storage layer.
fn put_raw(node: &mut TestStorage, family: &str, key: &[u8], value: Option<&[u8]>) {
    let database = node.storage().database.upgrade().unwrap();
    let family = database.family(family).unwrap();
    match value {
        Some(value) => database.db.put_cf(&family, key, value).unwrap(),
        None => database.db.delete_cf(&family, key).unwrap(),
    }
}

#[tokio::test]
async fn rejects_log_gaps_and_corrupt_records() {
    let record = codec::encode_log_record(5, &entry(5));
    let object = keys::state(0, keys::tag::OBJECT, b"x");
    type Damage<'a> = (&'a str, &'a [u8], Option<&'a [u8]>, &'a str);
    let damages: [Damage<'_>; 8] = [
        (keys::LOG, &keys::log(5), None, "log entry 5 is missing"),
        (keys::LOG, &keys::log(6), Some(&record), "invalid checksum"),
        (keys::LOG, &keys::log(0), None, "log entry 0 is missing"),
        (keys::LOG, b"short", Some(b""), "not 8 bytes"),
        (keys::STATE, &object, Some(b"\xff\xff"), "failed to decode"),
        (keys::STATE, &keys::state(0, b'z', &[]), Some(b""), "newer version"),
        (keys::STATE, &keys::state(0, keys::tag::DIGEST, &[]), None, "does not match its digest"),
        (keys::META, keys::FORMAT, Some(&4_u64.to_be_bytes()), "start the version that wrote it"),
    ];
    for (family, key, value, expected) in damages {
        let mut node = TestStorage::with_entries(9).await;
        put_raw(&mut node, family, key, value);
        let error = node.open_error();
        assert!(matches!(error, OpenError::Damaged { .. }), "{error}");
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[tokio::test]
async fn missing_object_fails_digest_check() {
    let mut node = TestStorage::with_entries(9).await;
    let name = fairlead_proto::model::Key::new(Kind::Namespace, "", "n4");
    put_raw(&mut node, keys::STATE, &keys::object(0, &name), None);
    assert!(node.open_error().to_string().contains("does not match its digest"));
}

#[tokio::test]
async fn rejects_gap_between_state_and_log() {
    let mut node = TestStorage::with_entries(9).await;
    node.storage().log.purge(log_id(6)).await.unwrap();
    let database = node.storage().database.upgrade().unwrap();
    let family = database.family(keys::STATE).unwrap();
    database.db.delete_range_cf(&family, 0_u64.to_be_bytes(), 1_u64.to_be_bytes()).unwrap();
    drop(family);
    drop(database);
    assert!(node.open_error().to_string().contains("missing between the stored state and the start of the log"));
}

#[tokio::test]
async fn apply_fails_on_unknown_command_or_machine_version() {
    let unknown = |kind| {
        let command = wire::Command { kind };
        let logged = wire::Entry { command: Some(command), ..wire::Entry::default() };
        Entry { log_id: log_id(9), payload: EntryPayload::Normal(EncodedEntry::from(logged)) }
    };
    let mut node = TestStorage::with_entries(9).await;
    let error = apply(&mut node.storage().machine, [unknown(None)]).await.unwrap_err();
    assert!(error.to_string().contains("upgrade fairlead"), "{error}");
    let mut node = TestStorage::with_entries(9).await;
    let version = crate::machine::MACHINE_VERSION + 1;
    let raise = wire::command::Kind::SetMachineVersion(wire::SetMachineVersion { version });
    let error = apply(&mut node.storage().machine, [unknown(Some(raise))]).await.unwrap_err();
    assert!(error.to_string().contains("upgrade fairlead"), "{error}");
    // The failed entry was neither published nor written.
    assert_eq!(digest(&node.storage().machine).2, 8);
    assert_eq!(digest(&node.reopen().machine).2, 8);
}
