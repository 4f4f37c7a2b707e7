//! Tests of mounted, memory-backed disks. They need root and `/dev/fuse`. Subprocesses, such as the disk process, are
//! started by running this test binary with the name of an entry-point test and a list of paths.

mod directories;
mod faults;
mod life;
mod model;
mod properties;

use super::{Disk, is_mounted, serve};
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tempfile::TempDir;

/// A memory-backed directory.
const TMPFS_DIR: &str = "/dev/shm";
/// The environment variable that passes paths to a subprocess.
const PATHS_ENV: &str = "FAIRLEAD_JEPSEN_TEST";

/// A disk and its temporary directory. The field order ensures that the disk is dropped first.
pub(crate) struct MountedDisk {
    pub(crate) disk: Disk,
    pub(crate) dir: TempDir,
}

/// Returns a command that runs one entry-point test of this binary with `paths`.
fn subprocess(test: &str, paths: &[&Path]) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", &format!("disk::tests::{test}"), "--nocapture", "--test-threads=1"]);
    command.env(PATHS_ENV, serde_json::to_string(paths).unwrap());
    command
}

/// Returns the paths passed by the parent, or `None` if this is not a subprocess.
fn subprocess_paths() -> Option<Vec<PathBuf>> {
    Some(serde_json::from_str(&std::env::var(PATHS_ENV).ok()?).unwrap())
}

/// Entry point of the disk process. Does nothing when run as an ordinary test.
#[test]
fn subprocess_serves_disk() {
    if let Some(paths) = subprocess_paths() {
        serve(&paths[0], &paths[1], &paths[2]).unwrap();
    }
}

fn mount(dir: &Path) -> Disk {
    assert!(nix::unistd::geteuid().is_root(), "mounting needs root; run `sudo make test`");
    let (mount_point, backing, socket) = (dir.join("at"), dir.join("backing"), dir.join("socket"));
    Disk::mount_with_command(
        subprocess("subprocess_serves_disk", &[&mount_point, &backing, &socket]),
        &mount_point,
        &socket,
    )
    .unwrap()
}

impl MountedDisk {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir_in(TMPFS_DIR).unwrap();
        Self { disk: mount(dir.path()), dir }
    }

    /// Returns the path of `name` on the disk.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("at").join(name)
    }

    fn send(&self, command: &str) {
        assert_eq!(self.disk.command(command).unwrap(), "ok");
    }

    fn stat(&self, name: &str) -> u64 {
        let stats: serde_json::Value = serde_json::from_str(&self.disk.command("stats").unwrap()).unwrap();
        stats[name].as_u64().unwrap()
    }

    fn sync_dir(&self, name: &str) {
        File::open(self.path(name)).unwrap().sync_all().unwrap();
    }

    /// Returns the sorted names in a directory of the disk.
    fn entries(&self, name: &str) -> Vec<String> {
        list_dir(&self.path(name))
    }

    /// Creates a file and syncs both its content and its directory entry.
    fn create_durable(&self, name: &str, content: &[u8]) -> File {
        let file = create_file(&self.path(name));
        file.write_all_at(content, 0).unwrap();
        file.sync_all().unwrap();
        File::open(self.path(name).parent().unwrap()).unwrap().sync_all().unwrap();
        file
    }
}

fn list_dir(dir: &Path) -> Vec<String> {
    let mut names: Vec<String> =
        fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

fn create_file(path: &Path) -> File {
    OpenOptions::new().read(true).write(true).create_new(true).open(path).unwrap()
}

fn open_file(path: &Path) -> File {
    OpenOptions::new().read(true).write(true).open(path).unwrap()
}

fn errno<T>(result: std::io::Result<T>) -> Option<nix::errno::Errno> {
    result.err().map(|error| nix::errno::Errno::from_raw(error.raw_os_error().unwrap()))
}
