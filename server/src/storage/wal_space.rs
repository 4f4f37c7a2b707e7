//! Extends RocksDB's current WAL file before it is written. A sync then rarely has a new file size to record, which
//! costs a journaling file system a second flush of the disk.
//!
//! RocksDB has no option for this. It reserves space but keeps the size, and it recycles only files that the same
//! process has filled. It does allow it: it writes at its own offset, skips zeros when it reads, and cuts a file to
//! its records when it closes it.
//!
//! Invariant: no byte of a file is changed, and no file is created or shortened.

use nix::fcntl::{FallocateFlags, fallocate};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

/// RocksDB does not announce a new WAL file, so the directory is read whenever this much has been written.
pub(super) const CHECK_INTERVAL_BYTES: usize = 64 * 1024;

/// Extends the WAL files of one database.
pub(super) struct WalSpace {
    directory: PathBuf,
    file_bytes: u64,
    /// The bytes that may be written before the next check.
    bytes_until_check: AtomicUsize,
}

impl WalSpace {
    /// `file_bytes` must be a multiple of the WAL's blocks of 32 KiB, or RocksDB may take the last zeros for a
    /// truncated record.
    pub(super) fn new(directory: PathBuf, file_bytes: u64) -> Self {
        Self { directory, file_bytes, bytes_until_check: AtomicUsize::new(0) }
    }

    /// Prepares for a write of `bytes`. There must be only one writer.
    pub(super) fn prepare(&self, bytes: usize) {
        let remaining = self.bytes_until_check.load(Ordering::Relaxed).checked_sub(bytes);
        self.bytes_until_check.store(remaining.unwrap_or(CHECK_INTERVAL_BYTES), Ordering::Relaxed);
        // Writes are only slower without the space. If the disk is full or broken, they report that themselves.
        if remaining.is_none()
            && let Err(error) = self.extend_current_file()
        {
            tracing::debug!(%error, "failed to extend the WAL file");
        }
    }

    fn extend_current_file(&self) -> io::Result<()> {
        let Some(path) = current_file(&self.directory)? else { return Ok(()) };
        if path.metadata()?.len() >= self.file_bytes {
            return Ok(());
        }
        let file = File::options().write(true).open(path)?;
        let length = i64::try_from(self.file_bytes).map_err(io::Error::other)?;
        // Not `posix_fallocate`, which writes into the file where the file system lacks this call.
        Ok(fallocate(&file, FallocateFlags::empty(), 0, length)?)
    }
}

/// Returns the WAL file that RocksDB writes to, which is the one with the highest number.
pub(super) fn current_file(directory: &Path) -> io::Result<Option<PathBuf>> {
    let mut newest = None;
    for file in std::fs::read_dir(directory)? {
        let name = file?.file_name();
        if let Some(number) = name.to_str().and_then(wal_number) {
            newest = newest.max(Some((number, name)));
        }
    }
    Ok(newest.map(|(_, name)| directory.join(name)))
}

fn wal_number(file_name: &str) -> Option<u64> {
    file_name.strip_suffix(".log")?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extends_only_the_newest_wal_and_keeps_its_contents() {
        let dir = tempfile::tempdir().unwrap();
        let others = ["999999.log", "1000001.sst", "audit.log", "LOG"];
        for name in others.into_iter().chain(["1000000.log"]) {
            std::fs::write(dir.path().join(name), "data").unwrap();
        }
        let read = |name| std::fs::read(dir.path().join(name)).unwrap();
        WalSpace::new(dir.path().to_owned(), 8).prepare(1);
        assert_eq!(read("1000000.log"), b"data\0\0\0\0");
        assert_eq!(others.map(read), [b"data"; 4]);
        WalSpace::new(dir.path().to_owned(), 2).prepare(1);
        assert_eq!(read("1000000.log").len(), 8, "a longer file should stay as it is");
    }
}
