//! An undo log for a file's unsynced writes.
//!
//! The backing file always holds the current content. For each change since the last sync, the log stores the bytes
//! that the change replaced.

use super::node::Node;
use crate::random::Random;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

/// Maximum undo data per file. Beyond it, the file's changes count as written back, as a kernel under memory pressure
/// may do at any time.
const MAX_UNDO_BYTES: u64 = 256 << 20;
/// Maximum number of undo records per file.
const MAX_UNDO_RECORDS: usize = 1 << 20;

/// The data needed to undo one write, truncation or punched hole.
pub struct UndoRecord {
    /// Offset of the change.
    offset: u64,
    /// Number of bytes written; 0 for a truncation or a hole.
    written: u64,
    /// Length of the file before the change.
    old_size: u64,
    /// The bytes that the change replaced, up to the old end of the file.
    old_bytes: Vec<u8>,
}

impl UndoRecord {
    /// Saves `length` bytes at `offset` before they are changed. Returns `None` if that exceeds [`MAX_UNDO_BYTES`].
    ///
    /// # Errors
    /// Fails if the backing file cannot be read.
    pub fn capture(file: &File, offset: u64, length: u64) -> io::Result<Option<Self>> {
        let old_size = file.metadata()?.len();
        let length = length.min(old_size.saturating_sub(offset));
        if length > MAX_UNDO_BYTES {
            return Ok(None);
        }
        let mut old_bytes = vec![0; usize::try_from(length).unwrap_or_default()];
        file.read_exact_at(&mut old_bytes, offset)?;
        Ok(Some(Self { offset, written: 0, old_size, old_bytes }))
    }

    /// Sets the number of bytes that the change wrote.
    #[must_use]
    pub fn with_written(self, written: u64) -> Self {
        Self { written, ..self }
    }

    fn undo(&self, file: &File) -> io::Result<()> {
        file.set_len(self.old_size)?;
        file.write_all_at(&self.old_bytes, self.offset)
    }

    /// Undoes the change except for its first `prefix_length` bytes. It must be the file's latest change.
    fn keep_prefix(&self, file: &File, prefix_length: u64) -> io::Result<()> {
        let mut prefix = vec![0; usize::try_from(prefix_length).unwrap_or_default()];
        file.read_exact_at(&mut prefix, self.offset)?;
        self.undo(file)?;
        file.write_all_at(&prefix, self.offset)
    }
}

/// The changes to a file since its last sync.
///
/// Invariant: after [`Self::lose`], the file is identical to its state at the last sync. After [`Self::tear`], it is
/// that state plus a prefix of the changes, the last of which may be partial.
pub struct UnsyncedWrites {
    node: Arc<Node>,
    records: Vec<UndoRecord>,
    undo_bytes: u64,
    /// Total number of bytes that the changes wrote.
    pub bytes: u64,
}

impl UnsyncedWrites {
    /// Creates an empty undo log for `node`.
    #[must_use]
    pub fn new(node: Arc<Node>) -> Self {
        Self { node, records: Vec::new(), undo_bytes: 0, bytes: 0 }
    }

    /// Adds a change. Returns `false` if the log now exceeds its limits; the caller then treats all changes as written
    /// back.
    #[must_use]
    pub fn push(&mut self, record: UndoRecord) -> bool {
        self.undo_bytes += record.old_bytes.len() as u64;
        self.bytes += record.written;
        self.records.push(record);
        self.undo_bytes <= MAX_UNDO_BYTES && self.records.len() <= MAX_UNDO_RECORDS
    }

    /// Returns whether the file has no links left.
    #[must_use]
    pub fn is_unlinked(&self) -> bool {
        self.node.stat().is_ok_and(|stat| stat.st_nlink == 0)
    }

    /// Undoes every change and returns the number of bytes lost.
    ///
    /// # Errors
    /// Fails if the backing file cannot be written.
    pub fn lose(self) -> io::Result<u64> {
        self.records.iter().rev().try_for_each(|record| record.undo(&self.node.file))?;
        Ok(self.bytes)
    }

    /// Undoes a random suffix of the changes, keeping part of the first undone write. Returns the number of bytes lost.
    ///
    /// # Errors
    /// Fails if the backing file cannot be written.
    pub fn tear(mut self, random: &mut Random) -> io::Result<u64> {
        let intact = random.index(self.records.len() + 1);
        let mut lost = 0;
        while self.records.len() > intact {
            let Some(record) = self.records.pop() else { break };
            let prefix_length = if self.records.len() == intact { random.below(record.written) } else { 0 };
            record.keep_prefix(&self.node.file, prefix_length)?;
            lost += record.written - prefix_length;
        }
        Ok(lost)
    }
}
