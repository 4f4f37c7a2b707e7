//! Tests that damage to the WAL prevents a start if, and only if, the damaged part was synced.

use super::*;

const ENTRIES: u64 = 20;

/// A closed database whose WAL has synced log entries, followed by their state, which is not synced.
struct Fixture {
    node: TestStorage,
    wal: PathBuf,
    synced_bytes: usize,
}

impl Fixture {
    async fn new() -> Self {
        let mut node = TestStorage::new();
        for index in 0..ENTRIES {
            append(&mut node.storage().log, [entry(index)]).await.unwrap();
        }
        let files = std::fs::read_dir(node.dir.path().join("db")).unwrap().map(|file| file.unwrap().path());
        let wal = files.filter(|path| path.to_string_lossy().ends_with(".log")).max().unwrap();
        let synced_bytes = std::fs::read(&wal).unwrap().len();
        apply(&mut node.storage().machine, (0..ENTRIES).map(entry)).await.unwrap();
        node.close();
        assert!(std::fs::read(&wal).unwrap().len() > synced_bytes + 200);
        Self { node, wal, synced_bytes }
    }

    /// Applies `damage` at `offset` from the end of the synced part, and returns the WAL's new contents.
    fn damage(&self, damage: Damage, offset: isize) -> Vec<u8> {
        let mut bytes = std::fs::read(&self.wal).unwrap();
        damage(&mut bytes, self.synced_bytes.checked_add_signed(offset).unwrap());
        std::fs::write(&self.wal, &bytes).unwrap();
        bytes
    }

    fn remove_mark(&self) {
        std::fs::remove_file(self.node.dir.path().join("db/SYNCED")).unwrap();
    }
}

type Damage = fn(&mut Vec<u8>, usize);

const CUT: Damage = |bytes, offset| bytes.truncate(offset);
const ZEROS_TO_THE_END: Damage = |bytes, offset| bytes[offset..].fill(0);
const HOLE: Damage = |bytes, offset| bytes[offset..offset + 100].fill(0);
const GARBAGE: Damage = |bytes, offset| bytes[offset..offset + 100].fill(0xa5);

#[tokio::test]
async fn starts_whatever_a_power_cut_left_after_the_last_sync() {
    for damage in [CUT, ZEROS_TO_THE_END, HOLE, GARBAGE] {
        for offset in [0, 3, 50] {
            let mut fixture = Fixture::new().await;
            fixture.damage(damage, offset);
            let storage = fixture.node.reopen();
            assert_eq!(log_indexes(&mut storage.log).await, (0..ENTRIES).collect::<Vec<_>>());
            let (revision, digest, applied) = digest(&storage.machine);
            assert_eq!((revision, digest), expected_state(applied + 1));
            append(&mut storage.log, [entry(ENTRIES)]).await.unwrap();
            assert_eq!(log_indexes(&mut fixture.node.reopen().log).await.last(), Some(&ENTRIES));
        }
    }
}

#[tokio::test]
async fn refuses_damage_to_the_last_synced_entry_and_keeps_the_wal() {
    for damage in [CUT, ZEROS_TO_THE_END, HOLE, GARBAGE] {
        let mut fixture = Fixture::new().await;
        let damaged = fixture.damage(damage, -50);
        let error = fixture.node.open_error();
        assert!(
            matches!(error, OpenError::Damaged { .. }) && error.to_string().contains("was synced up to"),
            "{error}"
        );
        assert!(std::fs::read(&fixture.wal).unwrap() == damaged);
    }
}

#[tokio::test]
async fn without_a_mark_only_an_incomplete_last_record_is_tolerated() {
    let mut fixture = Fixture::new().await;
    fixture.remove_mark();
    fixture.damage(GARBAGE, 50);
    assert!(matches!(fixture.node.open_error(), OpenError::Damaged { .. }));
    fixture.damage(CUT, 50);
    assert_eq!(log_indexes(&mut fixture.node.reopen().log).await.len() as u64, ENTRIES);
}
