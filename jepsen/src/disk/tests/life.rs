//! Lifecycle tests: mounting, unmounting, and killing the processes that serve or use a disk.

use super::*;
use crate::random::Random;
use nix::errno::Errno;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, ChildStdout};
use std::thread;
use std::time::{Duration, Instant};

const RECORD: usize = 100;

/// Returns a log record, which consists of its number repeated.
fn record(number: u64) -> Vec<u8> {
    number.to_le_bytes().into_iter().cycle().take(RECORD).collect()
}

/// Entry point of a subprocess that appends records and prints each acknowledgement. Does nothing when run as an
/// ordinary test.
#[test]
fn subprocess_appends_until_killed() {
    let Some(paths) = paths() else { return };
    let (mut file, synced) =
        (OpenOptions::new().append(true).open(&paths[0]).unwrap(), paths[1] == Path::new("synced"));
    let mut number = file.metadata().unwrap().len() / RECORD as u64;
    loop {
        std::io::Write::write_all(&mut file, &record(number)).unwrap();
        if synced {
            file.sync_data().unwrap();
        }
        println!("\nacknowledged {number}");
        number += 1;
    }
}

fn next_acknowledged(from: &mut BufReader<ChildStdout>) -> u64 {
    loop {
        let mut line = String::new();
        assert!(from.read_line(&mut line).unwrap() > 0, "the subprocess exited");
        if let Some(number) = line.trim().strip_prefix("acknowledged ") {
            return number.parse().unwrap();
        }
    }
}

fn kill(mut program: Child) {
    program.kill().unwrap();
    program.wait().unwrap();
}

/// Lets the writer append some records, kills it, and simulates power loss. Returns the last acknowledged record.
fn run_and_lose(mounted: &Mounted, (how, word): (&str, &str), records: u64) -> u64 {
    let mut program = own("life::subprocess_appends_until_killed", &[&mounted.on("log"), Path::new(how)]);
    let mut program = program.stdout(Stdio::piped()).spawn().unwrap();
    let mut from = BufReader::new(program.stdout.take().unwrap());
    let mut last = next_acknowledged(&mut from);
    for _ in 0..records {
        last = next_acknowledged(&mut from);
    }
    kill(program);
    // Acknowledgements that were printed before the kill count too.
    while let Some(Ok(line)) = (&mut from).lines().next() {
        if let Some(number) = line.trim().strip_prefix("acknowledged ").and_then(|number| number.parse().ok()) {
            last = number;
        }
    }
    mounted.tell(word);
    last
}

/// Recovers the log as a database would: keeps the leading complete records, truncates the rest, and returns their
/// number.
fn recover(path: &Path) -> u64 {
    let content = fs::read(path).unwrap();
    let whole = content.chunks(RECORD).zip(0..).take_while(|(found, number)| *found == record(*number)).count() as u64;
    let file = open(path);
    file.set_len(whole * RECORD as u64).unwrap();
    file.sync_all().unwrap();
    whole
}

#[test]
fn synced_log_keeps_acknowledged_records_after_kill() {
    let mounted = Mounted::new();
    mounted.durable("log", b"");
    let mut random = Random::new(7);
    for round in 0..12 {
        let word = if round % 2 == 0 { "lose".to_owned() } else { format!("tear {round}") };
        let last = run_and_lose(&mounted, ("synced", &word), random.below(200));
        let whole = recover(&mounted.on("log"));
        assert!(whole > last, "round {round}: record {last} was acknowledged, but only {whole} records were recovered");
    }
}

#[test]
fn unsynced_log_loses_acknowledged_records() {
    let mounted = Mounted::new();
    mounted.durable("log", b"");
    let last = run_and_lose(&mounted, ("not", "lose"), 100);
    assert!(last >= 100);
    assert_eq!(recover(&mounted.on("log")), 0);
}

fn wait_until(what: &str, is: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(10);
    while !is() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn unmount_leaves_only_backing_directory() {
    let mounted = Mounted::new();
    let (at, socket) = (mounted.on(""), mounted.dir.path().join("socket"));
    mounted.durable("a", b"1");
    let process = PathBuf::from(format!("/proc/{}", mounted.disk.child.id()));
    let held = File::open(mounted.on("a")).unwrap();
    assert!(is_mounted(&at.canonicalize().unwrap()) && process.exists() && socket.exists());
    let Mounted { disk, dir } = mounted;
    drop(held);
    drop(disk);
    assert!(!is_mounted(&dir.path().join("at")) && !process.exists() && !socket.exists());
    assert_eq!(names(&dir.path().join("at")), [""; 0]);
    assert_eq!(fs::read(dir.path().join("backing/live/a")).unwrap(), b"1");
    let again = Mounted { disk: mount(dir.path()), dir };
    assert_eq!(fs::read(again.on("a")).unwrap(), b"1");
}

#[test]
fn unmounts_on_panic_with_files_open() {
    let (send, receive) = std::sync::mpsc::channel();
    let failing = thread::spawn(move || {
        let mounted = Mounted::new();
        let held = mounted.durable("a", b"1");
        send.send((mounted.dir.path().join("at"), mounted.disk.child.id(), held)).unwrap();
        std::panic::resume_unwind(Box::new("a test fails"));
    });
    let (at, process, held) = receive.recv().unwrap();
    assert!(failing.join().is_err());
    assert!(!is_mounted(&at) && !Path::new(&format!("/proc/{process}")).exists());
    assert!(held.metadata().is_err());
}

/// Entry point of a subprocess that mounts a disk and waits to be killed. Does nothing when run as an ordinary test.
#[test]
fn mounts_and_waits() {
    if let Some(paths) = paths() {
        let disk = mount(&paths[0]);
        println!("\nacknowledged {}", disk.child.id());
        thread::sleep(Duration::from_secs(60));
    }
}

/// Unmounts a disk on drop, in case a failing test leaves it mounted.
struct Gone<'a>(&'a Path);

impl Drop for Gone<'_> {
    fn drop(&mut self) {
        super::super::detach(self.0);
    }
}

#[test]
fn killing_harness_unmounts_its_disk() {
    let dir = tempfile::tempdir_in(MEMORY).unwrap();
    let mut harness = own("life::mounts_and_waits", &[dir.path()]).stdout(Stdio::piped()).spawn().unwrap();
    let process = next_acknowledged(&mut BufReader::new(harness.stdout.take().unwrap()));
    let at = dir.path().join("at");
    let _guard = Gone(&at);
    assert!(is_mounted(&at));
    kill(harness);
    wait_until("the disk is unmounted", || !is_mounted(&at));
    wait_until("the disk process exits", || !Path::new(&format!("/proc/{process}/exe")).exists());
}

#[test]
fn dead_mount_of_killed_disk_process_is_removed_on_drop() {
    let mut mounted = Mounted::new();
    let at = mounted.dir.path().join("at");
    mounted.disk.child.kill().unwrap();
    mounted.disk.child.wait().unwrap();
    assert!(is_mounted(&at));
    assert_eq!(errno(fs::read_dir(&at)), Some(Errno::ENOTCONN));
    let Mounted { disk, dir: _dir } = mounted;
    drop(disk);
    assert!(!is_mounted(&at));
}

#[test]
fn is_mounted_ignores_other_file_systems() {
    let dir = tempfile::tempdir_in(MEMORY).unwrap();
    assert!(!is_mounted(dir.path()) && !is_mounted(Path::new(MEMORY)) && !is_mounted(Path::new("/proc")));
}

#[test]
fn mount_failure_is_reported_promptly() {
    let dir = tempfile::tempdir_in(MEMORY).unwrap();
    let (at, socket) = (dir.path().join("at"), dir.path().join("socket"));
    let mut command = own("subprocess_serves_disk", &[&at, &at.join("below"), &socket]);
    command.stderr(Stdio::null());
    let begun = Instant::now();
    assert!(Disk::mount_by(command, &at, &socket).is_err());
    assert!(begun.elapsed() < Duration::from_secs(5) && !is_mounted(&at));
}
