//! The disk of the data directory: its free space, and whether it responds.

use crate::runtime::blocking::InFlight;
use crate::storage::sync_mark::SyncMark;
use fairlead_proto::lock::MutexExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// A shutdown stops waiting for a call that has been in flight for this long.
pub(crate) const ABANDON_AFTER: Duration = Duration::from_secs(10);

/// One in this many probes writes data. Only that finds a disk that still reads, such as a thin volume whose pool is full.
const PROBES_PER_WRITE: u32 = 600;

/// The disk of an open database. It does not keep the database open.
pub(crate) struct Disk {
    path: PathBuf,
    pub(super) mark: SyncMark,
    /// The database's reads and writes, and the probes. Snapshots are left out, because their size has no useful bound.
    pub(crate) calls: InFlight,
    free_bytes: Mutex<Option<u64>>,
    free_inodes: Mutex<Option<u64>>,
    next_probe: AtomicU32,
}

impl Disk {
    pub(super) fn new(path: PathBuf, mark: SyncMark) -> Self {
        let free_bytes = Mutex::new(free_disk_bytes(&path).inspect_err(log_unknown_space).ok());
        Self {
            path,
            mark,
            calls: InFlight::default(),
            free_bytes,
            free_inodes: Mutex::default(),
            next_probe: AtomicU32::new(1),
        }
    }

    /// Returns the free bytes at the last probe, without a call to the disk.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        *self.free_bytes.locked()
    }

    /// The same for the number of files that can still be created, if that is limited.
    pub(crate) fn free_inodes(&self) -> Option<u64> {
        *self.free_inodes.locked()
    }

    /// Measures the free space and syncs the mark. Blocks for as long as the disk does.
    pub(crate) fn probe(&self) {
        let measured = self.calls.track(|| free_disk_bytes(&self.path));
        let was_known = self.free_bytes().is_some();
        if was_known && let Err(error) = &measured {
            log_unknown_space(error);
        }
        *self.free_bytes.locked() = measured.ok();
        // A file system without a limit, such as btrfs, reports no inodes at all.
        let limited = self.calls.track(|| nix::sys::statvfs::statvfs(&self.path)).ok().filter(|stat| stat.files() > 0);
        *self.free_inodes.locked() = limited.map(|stat| stat.files_available());
        let sync = || {
            if self.next_probe.fetch_add(1, Ordering::Relaxed).is_multiple_of(PROBES_PER_WRITE) {
                self.mark.touch()?;
            }
            self.mark.sync()
        };
        // A disk that fails, rather than hangs, stops the member at its next write.
        if let Err(error) = self.calls.track(sync) {
            tracing::debug!(%error, "failed to sync the sync mark");
        }
    }
}

fn log_unknown_space(error: &std::io::Error) {
    tracing::warn!(%error, "failed to measure the free disk space, so a full disk cannot be foreseen");
}

/// Returns the bytes available to this process on the file system that contains `path`.
///
/// # Errors
/// Fails if `statvfs` fails.
pub fn free_disk_bytes(path: &Path) -> std::io::Result<u64> {
    let stat = nix::sys::statvfs::statvfs(path)?;
    Ok(stat.blocks_available().saturating_mul(stat.fragment_size()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_free_space_of_existing_paths_only() {
        assert!(free_disk_bytes(Path::new("/")).unwrap() > 0);
        assert!(free_disk_bytes(Path::new("/nowhere/at/all")).is_err());
    }
}
