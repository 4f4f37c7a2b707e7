//! Keeps two commands from changing the same part of the host at once.

use nix::fcntl::{Flock, FlockArg};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};

/// A locked file, which is removed with the lock.
pub struct Lock {
    path: &'static str,
    _file: Flock<File>,
}

impl Lock {
    /// Returns `None` if another process has the lock.
    pub fn try_acquire(path: &'static str) -> io::Result<Option<Self>> {
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
        // The previous holder may have removed the file after it was opened here.
        let is_current = |lock: &Flock<File>| lock.metadata().is_ok_and(|metadata| metadata.nlink() > 0);
        let lock = Flock::lock(file, FlockArg::LockExclusiveNonblock).ok().filter(is_current);
        Ok(lock.map(|file| Self { path, _file: file }))
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(self.path);
    }
}
