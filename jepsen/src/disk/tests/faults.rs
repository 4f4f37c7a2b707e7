//! Tests that each disk command has its documented effect.

use super::*;
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::thread;
use std::time::{Duration, Instant};

#[test]
fn power_loss_keeps_only_synced_data() {
    let mounted = MountedDisk::new();
    let file = mounted.create_durable("a", b"synced");
    file.write_all_at(b", not synced", 6).unwrap();
    assert_eq!(fs::read(mounted.path("a")).unwrap(), b"synced, not synced");
    assert_eq!(mounted.stat("unsynced"), 12);
    mounted.send("lose");
    assert_eq!(fs::read(mounted.path("a")).unwrap(), b"synced");
    assert_eq!((mounted.stat("unsynced"), mounted.stat("lost")), (0, 12));
    file.write_all_at(b"!", 6).unwrap();
    file.sync_data().unwrap();
    mounted.send("lose");
    assert_eq!(fs::read(mounted.path("a")).unwrap(), b"synced!");
}

#[test]
fn close_does_not_sync() {
    let mounted = MountedDisk::new();
    drop(mounted.create_durable("a", b"1"));
    fs::write(mounted.path("a"), b"2").unwrap();
    mounted.send("lose");
    assert_eq!(fs::read(mounted.path("a")).unwrap(), b"1");
}

#[test]
fn sync_command_persists_everything() {
    let mounted = MountedDisk::new();
    mounted.create_durable("a", b"1");
    mounted.create_durable("b", b"1");
    fs::write(mounted.path("a"), b"2").unwrap();
    fs::remove_file(mounted.path("b")).unwrap();
    mounted.send("sync");
    mounted.send("lose");
    assert_eq!(mounted.entries(""), ["a"]);
    assert_eq!(fs::read(mounted.path("a")).unwrap(), b"2");
}

#[test]
fn o_sync_and_o_dsync_writes_are_durable() {
    let mounted = MountedDisk::new();
    mounted.create_durable("a", b"");
    for (flag, byte) in [(nix::fcntl::OFlag::O_DSYNC, b"d"), (nix::fcntl::OFlag::O_SYNC, b"s")] {
        let mut file = OpenOptions::new().append(true).custom_flags(flag.bits()).open(mounted.path("a")).unwrap();
        file.write_all(byte).unwrap();
    }
    mounted.send("lose");
    assert_eq!(fs::read(mounted.path("a")).unwrap(), b"ds");
    mounted.send("fail-sync on");
    let mut file = OpenOptions::new()
        .append(true)
        .custom_flags(nix::fcntl::OFlag::O_DSYNC.bits())
        .open(mounted.path("a"))
        .unwrap();
    assert_eq!(errno(file.write_all(b"x")), Some(Errno::EIO));
    assert_eq!(fs::read(mounted.path("a")).unwrap(), b"ds");
}

#[test]
fn power_loss_undoes_truncations_and_holes() {
    let mounted = MountedDisk::new();
    let file = mounted.create_durable("a", b"0123456789");
    file.set_len(3).unwrap();
    file.set_len(20).unwrap();
    mounted.send("lose");
    assert_eq!(fs::read(mounted.path("a")).unwrap(), b"0123456789");
    let hole = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    fallocate(&file, hole, 2, 3).unwrap();
    assert_eq!(fs::read(mounted.path("a")).unwrap(), b"01\0\0\x0056789");
    mounted.send("lose");
    assert_eq!(fs::read(mounted.path("a")).unwrap(), b"0123456789");
    // Truncate on open, like the shell's `>`.
    fs::write(mounted.path("a"), b"").unwrap();
    mounted.send("lose");
    assert_eq!(fs::read(mounted.path("a")).unwrap(), b"0123456789");
}

#[test]
fn fallocate_grows_file_only_without_keep_size() {
    let mounted = MountedDisk::new();
    let file = mounted.create_durable("a", b"0123");
    fallocate(&file, FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, 4 << 20).unwrap();
    assert_eq!(file.metadata().unwrap().len(), 4);
    fallocate(&file, FallocateFlags::empty(), 2, 4).unwrap();
    assert_eq!(fs::read(mounted.path("a")).unwrap(), b"0123\0\0");
    fallocate(&file, FallocateFlags::empty(), 0, 2).unwrap();
    assert_eq!(file.metadata().unwrap().len(), 6);
    assert_eq!(fallocate(&file, FallocateFlags::FALLOC_FL_ZERO_RANGE, 0, 2), Err(Errno::EOPNOTSUPP));
    mounted.send("lose");
    assert_eq!(file.metadata().unwrap().len(), 4);
}

#[test]
fn delayed_sync_does_not_block_other_requests() {
    let mounted = MountedDisk::new();
    let (slow, other) = (mounted.create_durable("slow", b""), mounted.create_durable("other", b""));
    slow.write_all_at(b"1", 0).unwrap();
    mounted.send("sync-delay 400");
    let started = Instant::now();
    thread::scope(|scope| {
        let syncing = scope.spawn(|| slow.sync_data().map(|()| started.elapsed()));
        other.write_all_at(b"2", 0).unwrap();
        assert_eq!(fs::read(mounted.path("other")).unwrap(), b"2");
        assert!(
            started.elapsed() < Duration::from_millis(300),
            "other requests were blocked for {:?}",
            started.elapsed()
        );
        let elapsed = syncing.join().unwrap().unwrap();
        assert!(elapsed >= Duration::from_millis(400), "{elapsed:?}");
    });
    mounted.send("lose");
    assert_eq!(fs::read(mounted.path("slow")).unwrap(), b"1");
}

#[test]
fn delayed_sync_succeeds_on_heal_and_fails_on_power_loss() {
    let mounted = MountedDisk::new();
    let file = mounted.create_durable("a", b"");
    for (command, synced) in [("heal", true), ("lose", false)] {
        file.write_all_at(b"1", 0).unwrap();
        mounted.send("sync-delay 30000");
        thread::scope(|scope| {
            let (started, syncs_before) = (Instant::now(), mounted.stat("syncs"));
            let syncing = scope.spawn(|| file.sync_data());
            while mounted.stat("syncs") == syncs_before {
                thread::sleep(Duration::from_millis(1));
            }
            mounted.send(command);
            assert_eq!(syncing.join().unwrap().is_ok(), synced, "{command}");
            assert!(started.elapsed() < Duration::from_secs(20));
        });
        mounted.send("lose");
        assert_eq!(fs::read(mounted.path("a")).unwrap(), if synced { &b"1"[..] } else { b"" }, "{command}");
        mounted.send("heal");
        file.set_len(0).unwrap();
        file.sync_all().unwrap();
    }
}

#[test]
fn hang_blocks_requests_until_it_is_healed_or_ends() {
    let mounted = MountedDisk::new();
    let file = mounted.create_durable("a", b"");
    mounted.send("hang 30000");
    let started = Instant::now();
    thread::scope(|scope| {
        let writing = scope.spawn(|| file.write_all_at(b"1", 0));
        let syncing = scope.spawn(|| file.sync_data());
        let looking_up = scope.spawn(|| fs::metadata(mounted.path("a")).map(drop));
        let requests = [writing, syncing, looking_up];
        thread::sleep(Duration::from_millis(200));
        let finished = requests.iter().filter(|request| request.is_finished()).count();
        mounted.send("heal");
        assert_eq!(finished, 0);
        for request in requests {
            request.join().unwrap().unwrap();
        }
    });
    assert!(started.elapsed() < Duration::from_secs(20));
    let started = Instant::now();
    mounted.send("hang 200");
    assert_eq!(fs::read(mounted.path("a")).unwrap(), b"1");
    assert!(started.elapsed() >= Duration::from_millis(200));
}

#[test]
fn failed_sync_drops_data_and_next_sync_succeeds() {
    let mounted = MountedDisk::new();
    let file = mounted.create_durable("a", b"1");
    file.write_all_at(b"2", 1).unwrap();
    mounted.send("fail-sync on");
    assert_eq!(errno(file.sync_data()), Some(Errno::EIO));
    assert_eq!(errno(File::open(mounted.path("")).unwrap().sync_all()), Some(Errno::EIO));
    mounted.send("fail-sync off");
    file.sync_data().unwrap();
    assert_eq!(fs::read(mounted.path("a")).unwrap(), b"1");
    assert_eq!(mounted.stat("lost"), 1);
    // A program that assumes the data was written continues at its old offset.
    file.write_all_at(b"3", 2).unwrap();
    file.sync_data().unwrap();
    mounted.send("lose");
    assert_eq!(fs::read(mounted.path("a")).unwrap(), b"1\x003");
}

#[test]
fn writes_fail_until_healed() {
    let mounted = MountedDisk::new();
    let file = mounted.create_durable("a", b"1");
    mounted.send("fail-write on");
    assert_eq!(errno(file.write_all_at(b"2", 0)), Some(Errno::EIO));
    assert_eq!(errno(file.set_len(0)), Some(Errno::EIO));
    assert_eq!(fs::read(mounted.path("a")).unwrap(), b"1");
    mounted.send("heal");
    file.write_all_at(b"2", 0).unwrap();
    assert_eq!(fs::read(mounted.path("a")).unwrap(), b"2");
}

#[test]
fn full_disk_rejects_operations_that_need_space() {
    let mounted = MountedDisk::new();
    let file = mounted.create_durable("a", b"1");
    let free = || nix::sys::statvfs::statvfs(&mounted.path("")).unwrap().blocks_available();
    assert!(free() > 0);
    mounted.send("full on");
    assert_eq!(free(), 0);
    assert_eq!(errno(file.write_all_at(b"23", 0)), Some(Errno::ENOSPC));
    assert_eq!(errno(File::create(mounted.path("b"))), Some(Errno::ENOSPC));
    assert_eq!(errno(fs::create_dir(mounted.path("c"))), Some(Errno::ENOSPC));
    assert_eq!(errno(fs::hard_link(mounted.path("a"), mounted.path("d"))), Some(Errno::ENOSPC));
    assert_eq!(fallocate(&file, FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, 100), Err(Errno::ENOSPC));
    file.write_all_at(b"2", 0).unwrap();
    fs::rename(mounted.path("a"), mounted.path("e")).unwrap();
    fs::remove_file(mounted.path("e")).unwrap();
    mounted.send("full off");
    assert!(free() > 0);
    create_file(&mounted.path("b"));
}

#[test]
fn removing_file_frees_space_without_sync() {
    let outer = tempfile::tempdir_in(TMPFS_DIR).unwrap();
    let _small = SmallTmpfs::new(outer.path());
    let dir = tempfile::tempdir_in(outer.path()).unwrap();
    let mounted = MountedDisk { disk: mount(dir.path()), dir };
    let available = || {
        let stats = nix::sys::statvfs::statvfs(&mounted.path("")).unwrap();
        stats.blocks_available() * stats.fragment_size()
    };
    let before = available();
    for _ in 0..3 {
        let mut ballast = File::create(mounted.path("ballast")).unwrap();
        while ballast.write_all(&[1; 1 << 16]).is_ok() {}
        assert_eq!(available(), 0);
        drop(ballast);
        fs::remove_file(mounted.path("ballast")).unwrap();
        assert!(available() >= before - (64 << 10), "{} of {before}", available());
        // The kernel reports the last close asynchronously, and the file holds its blocks until then.
        let started = Instant::now();
        while let Err(error) = fs::write(mounted.path("other"), vec![2; 2 << 20]) {
            assert!(started.elapsed() < Duration::from_secs(10), "{error}");
        }
        fs::remove_file(mounted.path("other")).unwrap();
    }
}

/// A 4 MiB tmpfs that is unmounted on drop.
struct SmallTmpfs(PathBuf);

impl SmallTmpfs {
    fn new(mount_point: &Path) -> Self {
        let (flags, size) = (nix::mount::MsFlags::empty(), Some("size=4m"));
        nix::mount::mount(Some(super::super::FS_NAME), mount_point, Some("tmpfs"), flags, size).unwrap();
        Self(mount_point.to_owned())
    }
}

impl Drop for SmallTmpfs {
    fn drop(&mut self) {
        nix::mount::umount2(&self.0, nix::mount::MntFlags::MNT_DETACH).unwrap();
    }
}

#[test]
fn rejects_invalid_commands() {
    let mounted = MountedDisk::new();
    let line = "x".repeat(1_000);
    for command in [
        "",
        "sync a",
        "lose all",
        "tear",
        "tear x",
        "tear -1",
        "sync-delay",
        "hang",
        "full",
        "full maybe",
        "Lose",
        &line,
    ] {
        let response = mounted.disk.command(command);
        assert!(response.is_err(), "{command}: {response:?}");
    }
    let stats = mounted.disk.command("stats").unwrap();
    assert_eq!(stats, r#"{"writes":0,"written":0,"syncs":0,"unsynced":0,"unsynced_names":0,"lost":0,"lost_names":0}"#);
}
