//! Tests of when directory entries become durable.

use super::*;

#[test]
fn new_file_survives_only_after_directory_sync() {
    let mounted = MountedDisk::new();
    let (first, second) = (create_file(&mounted.path("one")), create_file(&mounted.path("two")));
    first.write_all_at(b"1", 0).unwrap();
    first.sync_all().unwrap();
    mounted.send("lose");
    assert_eq!(mounted.entries(""), [""; 0], "syncing a file must not persist its name");
    drop((first, second));
    let (first, second) = (create_file(&mounted.path("one")), create_file(&mounted.path("two")));
    first.write_all_at(b"1", 0).unwrap();
    first.sync_all().unwrap();
    second.write_all_at(b"2", 0).unwrap();
    mounted.sync_dir("");
    mounted.send("lose");
    assert_eq!(mounted.entries(""), ["one", "two"]);
    assert_eq!(fs::read(mounted.path("one")).unwrap(), b"1");
    assert_eq!(fs::read(mounted.path("two")).unwrap(), b"", "syncing a directory must not persist a file's content");
}

#[test]
fn unsynced_rename_is_undone_and_restores_target() {
    let mounted = MountedDisk::new();
    mounted.create_durable("current", b"old");
    let file = mounted.create_durable("new", b"new");
    for synced in [false, true] {
        fs::rename(mounted.path("new"), mounted.path("current")).unwrap();
        assert_eq!(mounted.entries(""), ["current"]);
        assert_eq!(fs::read(mounted.path("current")).unwrap(), b"new");
        file.sync_all().unwrap();
        if synced {
            mounted.sync_dir("");
        }
        mounted.send("lose");
        let current = fs::read(mounted.path("current")).unwrap();
        if synced {
            assert_eq!((mounted.entries(""), &current[..]), (vec!["current".to_owned()], &b"new"[..]));
        } else {
            assert_eq!(mounted.entries(""), ["current", "new"]);
            assert_eq!(current, b"old");
            assert_eq!(fs::read(mounted.path("new")).unwrap(), b"new");
        }
    }
}

#[test]
fn synced_rename_does_not_persist_content() {
    let mounted = MountedDisk::new();
    mounted.create_durable("current", b"old");
    fs::write(mounted.path("new"), b"new").unwrap();
    fs::rename(mounted.path("new"), mounted.path("current")).unwrap();
    mounted.sync_dir("");
    mounted.send("lose");
    assert_eq!(fs::read(mounted.path("current")).unwrap(), b"");
}

#[test]
fn unsynced_removal_is_undone() {
    let mounted = MountedDisk::new();
    let file = mounted.create_durable("file", b"content");
    fs::create_dir(mounted.path("folder")).unwrap();
    mounted.sync_dir("");
    for synced in [false, true] {
        fs::remove_file(mounted.path("file")).unwrap();
        fs::remove_dir(mounted.path("folder")).unwrap();
        assert_eq!(mounted.entries(""), [""; 0]);
        // An open file stays usable after its removal.
        file.write_all_at(b"C", 0).unwrap();
        assert_eq!(std::os::unix::fs::MetadataExt::nlink(&file.metadata().unwrap()), 0);
        if synced {
            mounted.sync_dir("");
        }
        mounted.send("lose");
        assert_eq!(mounted.entries("").len(), if synced { 0 } else { 2 });
        if !synced {
            assert_eq!(fs::read(mounted.path("file")).unwrap(), b"content");
            assert!(mounted.path("folder").is_dir());
        }
    }
    assert_eq!(list_dir(&mounted.dir.path().join("backing/removed")), [""; 0]);
    assert_eq!(mounted.stat("unsynced"), 0);
}

#[test]
fn cross_directory_rename_is_atomic() {
    for synced in [None, Some("a"), Some("b")] {
        let mounted = MountedDisk::new();
        ["a", "b"].iter().for_each(|dir| fs::create_dir(mounted.path(dir)).unwrap());
        mounted.sync_dir("");
        mounted.create_durable("a/file", b"1");
        fs::rename(mounted.path("a/file"), mounted.path("b/moved")).unwrap();
        synced.iter().for_each(|dir| mounted.sync_dir(dir));
        mounted.send("lose");
        let actual = (mounted.entries("a").len(), mounted.entries("b").len());
        assert_eq!(actual, if synced.is_some() { (0, 1) } else { (1, 0) }, "{synced:?}");
    }
}

#[test]
fn directory_sync_persists_earlier_dependencies() {
    let mounted = MountedDisk::new();
    ["a", "b"].iter().for_each(|dir| fs::create_dir(mounted.path(dir)).unwrap());
    create_file(&mounted.path("a/moved"));
    create_file(&mounted.path("a/other"));
    fs::rename(mounted.path("a/moved"), mounted.path("b/moved")).unwrap();
    fs::create_dir(mounted.path("unrelated")).unwrap();
    mounted.sync_dir("b");
    mounted.send("lose");
    assert_eq!(mounted.entries(""), ["a", "b"], "a durable rename must persist the creation of both directories");
    assert_eq!(mounted.entries("b"), ["moved"]);
    assert_eq!(mounted.entries("a"), [""; 0], "no durable change depends on the other file");
    assert_eq!(mounted.stat("lost_names"), 2);
}

#[test]
fn synced_unlink_persists_earlier_hard_link() {
    let mounted = MountedDisk::new();
    ["a", "b"].iter().for_each(|dir| fs::create_dir(mounted.path(dir)).unwrap());
    mounted.sync_dir("");
    mounted.create_durable("a/file", b"1");
    fs::hard_link(mounted.path("a/file"), mounted.path("b/file")).unwrap();
    fs::remove_file(mounted.path("a/file")).unwrap();
    mounted.sync_dir("a");
    mounted.send("lose");
    assert_eq!(mounted.entries("a"), [""; 0]);
    assert_eq!(fs::read(mounted.path("b/file")).unwrap(), b"1");
}

#[test]
fn synced_rename_persists_earlier_removal_of_target() {
    let mounted = MountedDisk::new();
    ["a", "b"].iter().for_each(|dir| fs::create_dir(mounted.path(dir)).unwrap());
    mounted.sync_dir("");
    mounted.create_durable("a/file", b"old");
    mounted.create_durable("b/file", b"new");
    fs::remove_file(mounted.path("a/file")).unwrap();
    fs::rename(mounted.path("b/file"), mounted.path("a/file")).unwrap();
    mounted.sync_dir("b");
    mounted.send("lose");
    assert_eq!(fs::read(mounted.path("a/file")).unwrap(), b"new");
    assert_eq!(mounted.entries("b"), [""; 0]);
}

#[test]
fn power_loss_restores_original_file_after_name_reuse() {
    let mounted = MountedDisk::new();
    mounted.create_durable("a", b"first");
    for content in ["second", "third"] {
        fs::remove_file(mounted.path("a")).unwrap();
        let file = create_file(&mounted.path("a"));
        file.write_all_at(content.as_bytes(), 0).unwrap();
        file.sync_all().unwrap();
    }
    fs::remove_file(mounted.path("a")).unwrap();
    fs::create_dir(mounted.path("a")).unwrap();
    create_file(&mounted.path("a/b"));
    fs::rename(mounted.path("a"), mounted.path("c")).unwrap();
    mounted.send("lose");
    assert_eq!(mounted.entries(""), ["a"]);
    assert_eq!(fs::read(mounted.path("a")).unwrap(), b"first");
}

#[test]
fn tear_keeps_prefix_of_directory_changes() {
    let created = ["a", "b", "c", "d", "e", "f"];
    let mut lengths = std::collections::BTreeSet::new();
    for seed in 0..24 {
        let mounted = MountedDisk::new();
        created.iter().for_each(|name| drop(create_file(&mounted.path(name))));
        mounted.send(&format!("tear {seed}"));
        let actual = mounted.entries("");
        assert_eq!(actual, created[..actual.len()]);
        lengths.insert(actual.len());
    }
    assert!(lengths.len() > 3, "{lengths:?}");
}
