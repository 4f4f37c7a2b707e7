//! Lifecycle tests: mounting, unmounting, and killing the processes that serve or use a disk.

use super::*;
use crate::random::Random;
use nix::errno::Errno;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, ChildStdout};
use std::thread;
use std::time::{Duration, Instant};

const RECORD_BYTES: usize = 100;

/// Returns a log record, which consists of its number repeated.
fn record(number: u64) -> Vec<u8> {
    number.to_le_bytes().into_iter().cycle().take(RECORD_BYTES).collect()
}

/// Entry point of a subprocess that appends records and prints each acknowledgement. Does nothing when run as an
/// ordinary test.
#[test]
fn subprocess_appends_until_killed() {
    let Some(paths) = subprocess_paths() else { return };
    let (mut file, synced) =
        (OpenOptions::new().append(true).open(&paths[0]).unwrap(), paths[1] == Path::new("synced"));
    let mut number = file.metadata().unwrap().len() / RECORD_BYTES as u64;
    loop {
        std::io::Write::write_all(&mut file, &record(number)).unwrap();
        if synced {
            file.sync_data().unwrap();
        }
        println!("\nacknowledged {number}");
        number += 1;
    }
}

fn next_acknowledged(reader: &mut BufReader<ChildStdout>) -> u64 {
    loop {
        let mut line = String::new();
        assert!(reader.read_line(&mut line).unwrap() > 0, "the subprocess exited");
        if let Some(number) = line.trim().strip_prefix("acknowledged ") {
            return number.parse().unwrap();
        }
    }
}

fn kill(mut child: Child) {
    child.kill().unwrap();
    child.wait().unwrap();
}

/// Lets the writer append some records, kills it, and simulates power loss. Returns the last acknowledged record.
fn run_writer_and_cut_power(mounted: &MountedDisk, sync_mode: &str, command: &str, records: u64) -> u64 {
    let mut writer = subprocess("life::subprocess_appends_until_killed", &[&mounted.path("log"), Path::new(sync_mode)]);
    let mut writer = writer.stdout(Stdio::piped()).spawn().unwrap();
    let mut reader = BufReader::new(writer.stdout.take().unwrap());
    let mut last = next_acknowledged(&mut reader);
    for _ in 0..records {
        last = next_acknowledged(&mut reader);
    }
    kill(writer);
    // Acknowledgements that were printed before the kill count too.
    while let Some(Ok(line)) = (&mut reader).lines().next() {
        if let Some(number) = line.trim().strip_prefix("acknowledged ").and_then(|number| number.parse().ok()) {
            last = number;
        }
    }
    mounted.send(command);
    last
}

/// Recovers the log as a database would: keeps the leading complete records, truncates the rest, and returns their
/// number.
fn recover(path: &Path) -> u64 {
    let content = fs::read(path).unwrap();
    let complete =
        content.chunks(RECORD_BYTES).zip(0..).take_while(|(chunk, number)| *chunk == record(*number)).count() as u64;
    let file = open_file(path);
    file.set_len(complete * RECORD_BYTES as u64).unwrap();
    file.sync_all().unwrap();
    complete
}

#[test]
fn synced_log_keeps_acknowledged_records_after_kill() {
    let mounted = MountedDisk::new();
    mounted.create_durable("log", b"");
    let mut random = Random::new(7);
    for round in 0..12 {
        let command = if round % 2 == 0 { "lose".to_owned() } else { format!("tear {round}") };
        let last = run_writer_and_cut_power(&mounted, "synced", &command, random.below(200));
        let complete = recover(&mounted.path("log"));
        assert!(
            complete > last,
            "round {round}: record {last} was acknowledged, but only {complete} records were recovered"
        );
    }
}

#[test]
fn unsynced_log_loses_acknowledged_records() {
    let mounted = MountedDisk::new();
    mounted.create_durable("log", b"");
    let last = run_writer_and_cut_power(&mounted, "not", "lose", 100);
    assert!(last >= 100);
    assert_eq!(recover(&mounted.path("log")), 0);
}

fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(10);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn unmount_leaves_only_backing_directory() {
    let mounted = MountedDisk::new();
    let (mount_point, socket) = (mounted.path(""), mounted.dir.path().join("socket"));
    mounted.create_durable("a", b"1");
    let process = PathBuf::from(format!("/proc/{}", mounted.disk.child.id()));
    let file = File::open(mounted.path("a")).unwrap();
    assert!(is_mounted(&mount_point.canonicalize().unwrap()) && process.exists() && socket.exists());
    let MountedDisk { disk, dir } = mounted;
    drop(file);
    drop(disk);
    assert!(!is_mounted(&dir.path().join("at")) && !process.exists() && !socket.exists());
    assert_eq!(list_dir(&dir.path().join("at")), [""; 0]);
    assert_eq!(fs::read(dir.path().join("backing/live/a")).unwrap(), b"1");
    let remounted = MountedDisk { disk: mount(dir.path()), dir };
    assert_eq!(fs::read(remounted.path("a")).unwrap(), b"1");
}

#[test]
fn unmounts_on_panic_with_files_open() {
    let (send, receive) = std::sync::mpsc::channel();
    let failing = thread::spawn(move || {
        let mounted = MountedDisk::new();
        let file = mounted.create_durable("a", b"1");
        send.send((mounted.dir.path().join("at"), mounted.disk.child.id(), file)).unwrap();
        std::panic::resume_unwind(Box::new("a test fails"));
    });
    let (mount_point, process, file) = receive.recv().unwrap();
    assert!(failing.join().is_err());
    assert!(!is_mounted(&mount_point) && !Path::new(&format!("/proc/{process}")).exists());
    assert!(file.metadata().is_err());
}

/// Entry point of a subprocess that mounts a disk and waits to be killed. Does nothing when run as an ordinary test.
#[test]
fn subprocess_mounts_and_waits() {
    if let Some(paths) = subprocess_paths() {
        let disk = mount(&paths[0]);
        println!("\nacknowledged {}", disk.child.id());
        thread::sleep(Duration::from_secs(60));
    }
}

/// Unmounts a disk on drop, in case a failing test leaves it mounted.
struct UnmountGuard<'a>(&'a Path);

impl Drop for UnmountGuard<'_> {
    fn drop(&mut self) {
        super::super::detach(self.0);
    }
}

#[test]
fn killing_harness_unmounts_its_disk() {
    let dir = tempfile::tempdir_in(TMPFS_DIR).unwrap();
    let mut harness =
        subprocess("life::subprocess_mounts_and_waits", &[dir.path()]).stdout(Stdio::piped()).spawn().unwrap();
    let process = next_acknowledged(&mut BufReader::new(harness.stdout.take().unwrap()));
    let mount_point = dir.path().join("at");
    let _guard = UnmountGuard(&mount_point);
    assert!(is_mounted(&mount_point));
    kill(harness);
    wait_until("the disk is unmounted", || !is_mounted(&mount_point));
    wait_until("the disk process exits", || !Path::new(&format!("/proc/{process}/exe")).exists());
}

#[test]
fn dead_mount_of_killed_disk_process_is_removed_on_drop() {
    let mut mounted = MountedDisk::new();
    let mount_point = mounted.dir.path().join("at");
    mounted.disk.child.kill().unwrap();
    mounted.disk.child.wait().unwrap();
    assert!(is_mounted(&mount_point));
    assert_eq!(errno(fs::read_dir(&mount_point)), Some(Errno::ENOTCONN));
    let MountedDisk { disk, dir: _dir } = mounted;
    drop(disk);
    assert!(!is_mounted(&mount_point));
}

#[test]
fn is_mounted_ignores_other_file_systems() {
    let dir = tempfile::tempdir_in(TMPFS_DIR).unwrap();
    assert!(!is_mounted(dir.path()) && !is_mounted(Path::new(TMPFS_DIR)) && !is_mounted(Path::new("/proc")));
}

#[test]
fn mount_failure_is_reported_promptly() {
    let dir = tempfile::tempdir_in(TMPFS_DIR).unwrap();
    let (mount_point, socket) = (dir.path().join("at"), dir.path().join("socket"));
    let mut command = subprocess("subprocess_serves_disk", &[&mount_point, &mount_point.join("below"), &socket]);
    command.stderr(Stdio::null());
    let started = Instant::now();
    assert!(Disk::mount_with_command(command, &mount_point, &socket).is_err());
    assert!(started.elapsed() < Duration::from_secs(5) && !is_mounted(&mount_point));
}
