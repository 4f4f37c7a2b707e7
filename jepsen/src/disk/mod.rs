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
mod dir_journal;
mod fuse;
mod node;
mod state;
#[cfg(test)]
mod tests;

use anyhow::{Context as _, bail, ensure};
use fuse::{FuseFilesystem, SharedState};
use fuser::{Config, MountOption, Session};
use nix::mount::{MntFlags, umount2};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::stat::{Mode, umask};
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

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::disk::*;

/// The name of the mount in `/proc/self/mounts`.
pub const FS_NAME: &str = "fairlead-jepsen";
/// The hidden subcommand that serves a disk. Its arguments are the three paths of [`serve`].
pub const SUBCOMMAND: &str = "disk";
/// Subdirectory of the backing directory that holds the disk's contents.
const LIVE_DIR: &str = "live";
/// Subdirectory of the backing directory that holds removed files until their removal is durable.
const REMOVED_DIR: &str = "removed";
/// Time limit for a disk to be mounted.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for a command. Undoing the changes to a large file can be slow.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for the disk process to exit after it is unmounted.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// A mounted disk. Dropping it unmounts the disk and stops its process.
pub struct Disk {
    mount_point: PathBuf,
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
    pub fn mount(mount_point: &Path, backing: &Path, socket: &Path) -> anyhow::Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg(SUBCOMMAND).args([mount_point, backing, socket]);
        Self::mount_with_command(command, mount_point, socket)
    }

    /// Mounts a disk by spawning `command`, which must call [`serve`].
    pub(crate) fn mount_with_command(mut command: Command, mount_point: &Path, socket: &Path) -> anyhow::Result<Self> {
        fs::create_dir_all(mount_point).with_context(|| mount_point.display().to_string())?;
        let mount_point = mount_point.canonicalize()?;
        // Use a separate process group, so that terminal signals meant for the harness do not reach the disk.
        command.stdin(Stdio::piped()).stdout(Stdio::null()).process_group(0);
        let _ = fs::remove_file(socket);
        let child = command.spawn().context("failed to start the disk process")?;
        let mut disk = Self { mount_point, socket: socket.to_owned(), child };
        let deadline = Instant::now() + MOUNT_TIMEOUT;
        while disk.command("stats").is_err() {
            if let Some(status) = disk.child.try_wait()? {
                bail!(
                    "failed to mount a disk on {}: the disk process exited with {status}",
                    disk.mount_point.display()
                );
            }
            ensure!(Instant::now() < deadline, "timed out mounting a disk on {}", disk.mount_point.display());
            thread::sleep(Duration::from_millis(5));
        }
        Ok(disk)
    }

    /// Sends a command to the disk and returns the response. The `commands` module lists the commands. Stop the server
    /// before simulating power loss.
    ///
    /// # Errors
    /// Fails if the disk cannot be reached or rejects the command.
    pub fn command(&self, command_line: &str) -> anyhow::Result<String> {
        let mut connection = UnixStream::connect(&self.socket).with_context(|| self.socket.display().to_string())?;
        connection.set_read_timeout(Some(COMMAND_TIMEOUT))?;
        connection.write_all(format!("{command_line}\n").as_bytes())?;
        let mut response = String::new();
        BufReader::new(connection).read_line(&mut response)?;
        let response = response.trim_end();
        ensure!(!response.is_empty(), "{command_line}: no response from the disk");
        match response.strip_prefix("error: ") {
            Some(reason) => bail!("{command_line}: {reason}"),
            None => Ok(response.to_owned()),
        }
    }

    fn wait(&mut self) -> Option<ExitStatus> {
        let deadline = Instant::now() + EXIT_TIMEOUT;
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
        detach(&self.mount_point);
        // Keep the process's standard input open until it exits. Otherwise it would unmount whatever is under this
        // mount.
        if self.wait().is_none() {
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
        // The process may have finished mounting only after the first attempt.
        detach(&self.mount_point);
        let _ = fs::remove_file(&self.socket);
    }
}

/// Lazily unmounts `mount_point` if one of the harness's disks is mounted there.
fn detach(mount_point: &Path) {
    if is_mounted(mount_point) {
        let _ = umount2(mount_point, MntFlags::MNT_DETACH);
    }
}

/// Returns whether the topmost mount on `mount_point` is one of the harness's FUSE disks.
fn is_mounted(mount_point: &Path) -> bool {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let mut matching =
        mounts.lines().filter(|line| line.split(' ').nth(1).is_some_and(|path| Path::new(path) == mount_point));
    matching.next_back().is_some_and(|line| line.starts_with(FS_NAME) && line.split(' ').nth(2) == Some("fuse"))
}

/// Serves a disk until it is unmounted or standard input closes.
///
/// # Errors
/// Fails if the disk cannot be mounted or the socket cannot be bound.
pub fn serve(mount_point: &Path, backing: &Path, socket: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(backing).with_context(|| backing.display().to_string())?;
    let (mount_point, backing) = (mount_point.canonicalize()?, backing.canonicalize()?);
    ensure!(
        !backing.starts_with(&mount_point) && !mount_point.starts_with(&backing),
        "the mount point and the backing directory must not contain each other"
    );
    ensure!(
        !mount_point.to_string_lossy().contains([' ', '\t', '\n', '\\']),
        "the mount point must not contain whitespace or backslashes"
    );
    let (live, removed) = (backing.join(LIVE_DIR), backing.join(REMOVED_DIR));
    if removed.exists() {
        fs::remove_dir_all(&removed)?;
    }
    [&live, &removed].into_iter().try_for_each(fs::create_dir_all)?;
    umask(Mode::empty());
    // Every inode that the kernel references holds a file descriptor.
    let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit)?;

    let shared = Arc::new(SharedState::new(State::new(&live, &removed)?));
    let mut config = Config::default();
    config.mount_options = vec![MountOption::FSName(FS_NAME.to_owned()), MountOption::NoAtime];
    let listener = UnixListener::bind(socket).with_context(|| socket.display().to_string())?;
    let session = Session::new(FuseFilesystem(shared.clone()), &mount_point, &config)
        .context("failed to mount the FUSE file system")?;
    thread::Builder::new().spawn(move || commands::listen(&listener, &shared))?;
    thread::Builder::new().spawn(move || exit_when_stdin_closes(&mount_point))?;
    session.run().context("the FUSE session failed")
}

/// Waits for standard input to close, which means that the parent is gone, then unmounts and exits.
fn exit_when_stdin_closes(mount_point: &Path) {
    let _ = io::copy(&mut io::stdin(), &mut io::sink());
    detach(mount_point);
    std::process::exit(0);
}
