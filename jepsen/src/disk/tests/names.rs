//! Tests of when directory entries become durable.

use super::*;

#[test]
fn new_file_survives_only_after_directory_sync() {
    let mounted = Mounted::new();
    let (one, two) = (new(&mounted.on("one")), new(&mounted.on("two")));
    one.write_all_at(b"1", 0).unwrap();
    one.sync_all().unwrap();
    mounted.tell("lose");
    assert_eq!(mounted.names(""), [""; 0], "syncing a file must not persist its name");
    drop((one, two));
    let (one, two) = (new(&mounted.on("one")), new(&mounted.on("two")));
    one.write_all_at(b"1", 0).unwrap();
    one.sync_all().unwrap();
    two.write_all_at(b"2", 0).unwrap();
    mounted.sync_dir("");
    mounted.tell("lose");
    assert_eq!(mounted.names(""), ["one", "two"]);
    assert_eq!(fs::read(mounted.on("one")).unwrap(), b"1");
    assert_eq!(fs::read(mounted.on("two")).unwrap(), b"", "syncing a directory must not persist a file's content");
}

#[test]
fn unsynced_rename_is_undone_and_restores_target() {
    let mounted = Mounted::new();
    mounted.durable("current", b"old");
    let file = mounted.durable("new", b"new");
    for synced in [false, true] {
        fs::rename(mounted.on("new"), mounted.on("current")).unwrap();
        assert_eq!(mounted.names(""), ["current"]);
        assert_eq!(fs::read(mounted.on("current")).unwrap(), b"new");
        file.sync_all().unwrap();
        if synced {
            mounted.sync_dir("");
        }
        mounted.tell("lose");
        let current = fs::read(mounted.on("current")).unwrap();
        if synced {
            assert_eq!((mounted.names(""), &current[..]), (vec!["current".to_owned()], &b"new"[..]));
        } else {
            assert_eq!(mounted.names(""), ["current", "new"]);
            assert_eq!(current, b"old");
            assert_eq!(fs::read(mounted.on("new")).unwrap(), b"new");
        }
    }
}

#[test]
fn synced_rename_does_not_persist_content() {
    let mounted = Mounted::new();
    mounted.durable("current", b"old");
    fs::write(mounted.on("new"), b"new").unwrap();
    fs::rename(mounted.on("new"), mounted.on("current")).unwrap();
    mounted.sync_dir("");
    mounted.tell("lose");
    assert_eq!(fs::read(mounted.on("current")).unwrap(), b"");
}

#[test]
fn unsynced_removal_is_undone() {
    let mounted = Mounted::new();
    let file = mounted.durable("file", b"content");
    fs::create_dir(mounted.on("folder")).unwrap();
    mounted.sync_dir("");
    for synced in [false, true] {
        fs::remove_file(mounted.on("file")).unwrap();
        fs::remove_dir(mounted.on("folder")).unwrap();
        assert_eq!(mounted.names(""), [""; 0]);
        // An open file stays usable after its removal.
        file.write_all_at(b"C", 0).unwrap();
        assert_eq!(std::os::unix::fs::MetadataExt::nlink(&file.metadata().unwrap()), 0);
        if synced {
            mounted.sync_dir("");
        }
        mounted.tell("lose");
        assert_eq!(mounted.names("").len(), if synced { 0 } else { 2 });
        if !synced {
            assert_eq!(fs::read(mounted.on("file")).unwrap(), b"content");
            assert!(mounted.on("folder").is_dir());
        }
    }
    assert_eq!(names(&mounted.dir.path().join("backing/removed")), [""; 0]);
    assert_eq!(mounted.stat("unsynced"), 0);
}

#[test]
fn cross_directory_rename_is_atomic() {
    for synced in [None, Some("a"), Some("b")] {
        let mounted = Mounted::new();
        ["a", "b"].iter().for_each(|dir| fs::create_dir(mounted.on(dir)).unwrap());
        mounted.sync_dir("");
        mounted.durable("a/file", b"1");
        fs::rename(mounted.on("a/file"), mounted.on("b/moved")).unwrap();
        synced.iter().for_each(|dir| mounted.sync_dir(dir));
        mounted.tell("lose");
        let found = (mounted.names("a").len(), mounted.names("b").len());
        assert_eq!(found, if synced.is_some() { (0, 1) } else { (1, 0) }, "{synced:?}");
    }
}

#[test]
fn directory_sync_persists_earlier_dependencies() {
    let mounted = Mounted::new();
    ["a", "b"].iter().for_each(|dir| fs::create_dir(mounted.on(dir)).unwrap());
    new(&mounted.on("a/moved"));
    new(&mounted.on("a/other"));
    fs::rename(mounted.on("a/moved"), mounted.on("b/moved")).unwrap();
    fs::create_dir(mounted.on("unrelated")).unwrap();
    mounted.sync_dir("b");
    mounted.tell("lose");
    assert_eq!(mounted.names(""), ["a", "b"], "a durable rename must persist the creation of both directories");
    assert_eq!(mounted.names("b"), ["moved"]);
    assert_eq!(mounted.names("a"), [""; 0], "no durable change depends on the other file");
    assert_eq!(mounted.stat("lost_names"), 2);
}

#[test]
fn synced_unlink_persists_earlier_hard_link() {
    let mounted = Mounted::new();
    ["a", "b"].iter().for_each(|dir| fs::create_dir(mounted.on(dir)).unwrap());
    mounted.sync_dir("");
    mounted.durable("a/file", b"1");
    fs::hard_link(mounted.on("a/file"), mounted.on("b/file")).unwrap();
    fs::remove_file(mounted.on("a/file")).unwrap();
    mounted.sync_dir("a");
    mounted.tell("lose");
    assert_eq!(mounted.names("a"), [""; 0]);
    assert_eq!(fs::read(mounted.on("b/file")).unwrap(), b"1");
}

#[test]
fn synced_rename_persists_earlier_removal_of_target() {
    let mounted = Mounted::new();
    ["a", "b"].iter().for_each(|dir| fs::create_dir(mounted.on(dir)).unwrap());
    mounted.sync_dir("");
    mounted.durable("a/file", b"old");
    mounted.durable("b/file", b"new");
    fs::remove_file(mounted.on("a/file")).unwrap();
    fs::rename(mounted.on("b/file"), mounted.on("a/file")).unwrap();
    mounted.sync_dir("b");
    mounted.tell("lose");
    assert_eq!(fs::read(mounted.on("a/file")).unwrap(), b"new");
    assert_eq!(mounted.names("b"), [""; 0]);
}

#[test]
fn power_loss_restores_original_file_after_name_reuse() {
    let mounted = Mounted::new();
    mounted.durable("a", b"first");
    for content in ["second", "third"] {
        fs::remove_file(mounted.on("a")).unwrap();
        let file = new(&mounted.on("a"));
        file.write_all_at(content.as_bytes(), 0).unwrap();
        file.sync_all().unwrap();
    }
    fs::remove_file(mounted.on("a")).unwrap();
    fs::create_dir(mounted.on("a")).unwrap();
    new(&mounted.on("a/b"));
    fs::rename(mounted.on("a"), mounted.on("c")).unwrap();
    mounted.tell("lose");
    assert_eq!(mounted.names(""), ["a"]);
    assert_eq!(fs::read(mounted.on("a")).unwrap(), b"first");
}

#[test]
fn tear_keeps_prefix_of_directory_changes() {
    let wanted = ["a", "b", "c", "d", "e", "f"];
    let mut lengths = std::collections::BTreeSet::new();
    for seed in 0..24 {
        let mounted = Mounted::new();
        wanted.iter().for_each(|name| drop(new(&mounted.on(name))));
        mounted.tell(&format!("tear {seed}"));
        let found = mounted.names("");
        assert_eq!(found, wanted[..found.len()]);
        lengths.insert(found.len());
    }
    assert!(lengths.len() > 3, "{lengths:?}");
}
