//! A server disk that can simulate power loss: a FUSE file system over a backing directory that can discard unsynced
//! data.
//!
//! `Node` holds an open file or directory. `UnsyncedWrites` and `DirJournal` record how to undo unsynced changes.
//! `State` is the disk itself, `FuseFilesystem` serves the kernel's requests, and the `commands` module serves the
//! harness's.
//!
//! The file system runs in its own process (this binary with [`SUBCOMMAND`]), so the harness never blocks on itself.
//! The process unmounts and exits when its standard input closes, so it does not outlive a killed harness. If the disk
//! process itself is killed, a dead mount remains. Like the harness's other mounts it is named [`FS_NAME`], and `umount
//! -l` removes it.
//!
//! Invariant: data whose sync was acknowledged survives the `lose` and `tear` commands of [`Disk::command`], and `lose`
//! keeps no unsynced data. `UnsyncedWrites` and `DirJournal` document the exact rules. The model assumes that modes,
//! owners and times are durable immediately, that writes reach the disk in order, and that the server does not
//! memory-map files.

mod commands;
mod content;
mod names;
mod node;
mod served;
mod state;
#[cfg(test)]
mod tests;

use anyhow::{Context as _, bail, ensure};
use fuser::{Config, MountOption, Session};
use nix::mount::{MntFlags, umount2};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::stat::{Mode, umask};
use served::{Served, Shared};
use state::State;
use std::fs;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

/// The name of the mount in `/proc/self/mounts`.
pub const NAME: &str = "fairlead-jepsen";
/// The hidden subcommand that serves a disk. Its arguments are the three paths of [`serve`].
pub const SUBCOMMAND: &str = "disk";
/// Subdirectory of the backing directory that holds the disk's contents.
const LIVE: &str = "live";
/// Subdirectory of the backing directory that holds removed files until their removal is durable.
const REMOVED: &str = "removed";
/// Time limit for a disk to be mounted.
const START: Duration = Duration::from_secs(10);
/// Time limit for a command. Undoing the changes to a large file can be slow.
const ANSWER: Duration = Duration::from_secs(30);
/// Time limit for the disk process to exit after it is unmounted.
const END: Duration = Duration::from_secs(5);

/// A mounted disk. Dropping it unmounts the disk and stops its process.
pub struct Disk {
    at: PathBuf,
    socket: PathBuf,
    child: Child,
}

impl Disk {
    /// Mounts a disk whose contents are stored in `live` under `backing`. `backing` is created if necessary and must
    /// not be under `mount_point`. The path of `socket` must be shorter than 108 bytes (see unix(7)). Needs root and
    /// `/dev/fuse`.
    ///
    /// # Errors
    /// Fails if the disk cannot be mounted.
    pub fn mount(at: &Path, backing: &Path, socket: &Path) -> anyhow::Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg(SUBCOMMAND).args([at, backing, socket]);
        Self::mount_by(command, at, socket)
    }

    /// Mounts a disk by spawning `command`, which must call [`serve`].
    pub(crate) fn mount_by(mut command: Command, at: &Path, socket: &Path) -> anyhow::Result<Self> {
        fs::create_dir_all(at).with_context(|| at.display().to_string())?;
        let at = at.canonicalize()?;
        // Use a separate process group, so that terminal signals meant for the harness do not reach the disk.
        command.stdin(Stdio::piped()).stdout(Stdio::null()).process_group(0);
        let _ = fs::remove_file(socket);
        let child = command.spawn().context("failed to start the disk process")?;
        let mut disk = Self { at, socket: socket.to_owned(), child };
        let deadline = Instant::now() + START;
        while disk.command("stats").is_err() {
            if let Some(status) = disk.child.try_wait()? {
                bail!("failed to mount a disk on {}: the disk process exited with {status}", disk.at.display());
            }
            ensure!(Instant::now() < deadline, "timed out mounting a disk on {}", disk.at.display());
            thread::sleep(Duration::from_millis(5));
        }
        Ok(disk)
    }

    /// Sends a command to the disk and returns the response. The `commands` module lists the commands. Stop the server
    /// before simulating power loss.
    ///
    /// # Errors
    /// Fails if the disk cannot be reached or rejects the command.
    pub fn command(&self, words: &str) -> anyhow::Result<String> {
        let mut connection = UnixStream::connect(&self.socket).with_context(|| self.socket.display().to_string())?;
        connection.set_read_timeout(Some(ANSWER))?;
        connection.write_all(format!("{words}\n").as_bytes())?;
        let mut answer = String::new();
        BufReader::new(connection).read_line(&mut answer)?;
        let answer = answer.trim_end();
        ensure!(!answer.is_empty(), "{words}: no response from the disk");
        match answer.strip_prefix("error: ") {
            Some(why) => bail!("{words}: {why}"),
            None => Ok(answer.to_owned()),
        }
    }

    fn wait(&mut self) -> Option<ExitStatus> {
        let deadline = Instant::now() + END;
        while Instant::now() < deadline {
            if let Ok(Some(status)) = self.child.try_wait() {
                return Some(status);
            }
            thread::sleep(Duration::from_millis(2));
        }
        None
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        detach(&self.at);
        // Keep the process's standard input open until it exits. Otherwise it would unmount whatever is under this
        // mount.
        if self.wait().is_none() {
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
        // The process may have finished mounting only after the first attempt.
        detach(&self.at);
        let _ = fs::remove_file(&self.socket);
    }
}

/// Lazily unmounts `mount_point` if one of the harness's disks is mounted there.
fn detach(at: &Path) {
    if is_mounted(at) {
        let _ = umount2(at, MntFlags::MNT_DETACH);
    }
}

/// Returns whether the topmost mount on `mount_point` is one of the harness's FUSE disks.
fn is_mounted(at: &Path) -> bool {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let mut there = mounts.lines().filter(|line| line.split(' ').nth(1).is_some_and(|place| Path::new(place) == at));
    there.next_back().is_some_and(|line| line.starts_with(NAME) && line.split(' ').nth(2) == Some("fuse"))
}

/// Serves a disk until it is unmounted or standard input closes.
///
/// # Errors
/// Fails if the disk cannot be mounted or the socket cannot be bound.
pub fn serve(at: &Path, backing: &Path, socket: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(backing).with_context(|| backing.display().to_string())?;
    let (at, backing) = (at.canonicalize()?, backing.canonicalize()?);
    ensure!(
        !backing.starts_with(&at) && !at.starts_with(&backing),
        "the mount point and the backing directory must not contain each other"
    );
    ensure!(
        !at.to_string_lossy().contains([' ', '\t', '\n', '\\']),
        "the mount point must not contain whitespace or backslashes"
    );
    let (live, removed) = (backing.join(LIVE), backing.join(REMOVED));
    if removed.exists() {
        fs::remove_dir_all(&removed)?;
    }
    [&live, &removed].into_iter().try_for_each(fs::create_dir_all)?;
    umask(Mode::empty());
    // Every inode that the kernel references holds a file descriptor.
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most, most)?;

    let shared = Arc::new(Shared::new(State::new(&live, &removed)?));
    let mut config = Config::default();
    config.mount_options = vec![MountOption::FSName(NAME.to_owned()), MountOption::NoAtime];
    let listener = UnixListener::bind(socket).with_context(|| socket.display().to_string())?;
    let session = Session::new(Served(shared.clone()), &at, &config).context("failed to mount the FUSE file system")?;
    thread::Builder::new().spawn(move || commands::listen(&listener, &shared))?;
    thread::Builder::new().spawn(move || end_with_input(&at))?;
    session.run().context("the FUSE session failed")
}

/// Waits for standard input to close, which means that the parent is gone, then unmounts and exits.
fn end_with_input(at: &Path) {
    let _ = io::copy(&mut io::stdin(), &mut io::sink());
    detach(at);
    std::process::exit(0);
}
