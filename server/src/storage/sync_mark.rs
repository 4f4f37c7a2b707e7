//! The sync mark: a file with RocksDB's sequence number after the last synced write. The WAL does not show how far it
//! was synced, so only the mark tells a tail that a power cut has damaged from the loss of acknowledged writes.
//!
//! Invariant: the mark is never ahead of what is durable. It is written after each sync but synced only periodically,
//! so a power cut may leave it behind.

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// The file is in RocksDB's directory, so that it is moved and deleted with the WAL. RocksDB ignores it.
const FILE_NAME: &str = "SYNCED";
/// The length of the mark: the sequence number, and its complement as a check.
const MARK_BYTES: usize = 16;
/// How far the halves of a torn mark may differ. A busy server advances by about this much in a second.
const MAX_TORN_DISTANCE: u64 = 1 << 16;

/// The open mark of one database.
pub(super) struct SyncMark(File);

impl SyncMark {
    /// Returns the mark of the database in `directory`, or `None` if it is missing or unreadable.
    pub(super) fn read(directory: &Path) -> Option<u64> {
        let bytes = match std::fs::read(directory.join(FILE_NAME)) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
            Err(error) => {
                tracing::warn!(%error, "failed to read the sync mark, so lost writes cannot be detected with it");
                return None;
            }
        };
        let (sequence, rest) = bytes.split_first_chunk()?;
        let (sequence, check) = (u64::from_be_bytes(*sequence), u64::from_be_bytes(*rest.first_chunk()?));
        // A power cut can tear the write of a mark. One half is then intact, and the old and the new value were both
        // durable, so the lower half is too. Halves that are far apart have been damaged in another way.
        let copy = !check;
        (sequence.abs_diff(copy) <= MAX_TORN_DISTANCE).then_some(sequence.min(copy))
    }

    /// Durably replaces the mark of the database in `directory`.
    pub(super) fn create(directory: &Path, sequence: u64) -> io::Result<Self> {
        let path = directory.join(FILE_NAME);
        // After an offline command, the file may belong to another user.
        let _ = std::fs::remove_file(&path);
        let mark = Self(File::options().read(true).write(true).create(true).truncate(true).open(path)?);
        mark.set(sequence)?;
        mark.0.sync_all()?;
        File::open(directory)?.sync_all()?;
        Ok(mark)
    }

    /// Records that all writes up to `sequence` are durable, without waiting for the disk.
    pub(super) fn set(&self, sequence: u64) -> io::Result<()> {
        let mark = u128::from(sequence) << 64 | u128::from(!sequence);
        self.0.write_all_at(&mark.to_be_bytes(), 0)
    }

    /// Writes a byte of padding, so that the next sync writes to the disk even if the mark has not changed.
    pub(super) fn touch(&self) -> io::Result<()> {
        self.0.write_all_at(&[0], MARK_BYTES as u64)
    }

    /// Makes the mark durable, and reads it back. That waits for a disk that hangs, but writes nothing if the mark has
    /// not changed.
    pub(super) fn sync(&self) -> io::Result<()> {
        // A frozen file system blocks only writes, but even an empty one.
        self.0.write_at(&[], 0)?;
        self.0.sync_data()?;
        posix_fadvise(&self.0, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
        self.0.read_exact_at(&mut [0; MARK_BYTES], 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn torn_mark_is_used_and_is_never_ahead() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE_NAME);
        let encode = |sequence| {
            SyncMark::create(dir.path(), sequence).unwrap();
            std::fs::read(&path).unwrap()
        };
        for (old, new) in [(0x470, 0x473), (0x4ff, 0x500), (0x1_00f0, 0x1_7001)] {
            let (old_bytes, new_bytes) = (encode(old), encode(new));
            for cut in 0..=MARK_BYTES {
                std::fs::write(&path, [&new_bytes[..cut], &old_bytes[cut..]].concat()).unwrap();
                let read = SyncMark::read(dir.path()).unwrap();
                assert!((old..=new).contains(&read), "{read:#x} after {cut} bytes of {new:#x}");
            }
        }
    }

    #[test]
    fn damaged_mark_counts_as_missing() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(SyncMark::read(dir.path()), None);
        let mark = SyncMark::create(dir.path(), 7).unwrap();
        mark.set(9).and_then(|()| mark.sync()).unwrap();
        assert_eq!(SyncMark::read(dir.path()), Some(9));
        for damaged in [&[0; 16][..], &[0xff; 16], &[1; 9], &[]] {
            std::fs::write(dir.path().join(FILE_NAME), damaged).unwrap();
            assert_eq!(SyncMark::read(dir.path()), None);
        }
    }
}
