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
const MAX_KEPT: u64 = 256 << 20;
/// Maximum number of undo records per file.
const MAX_STEPS: usize = 1 << 20;

/// The data needed to undo one write, truncation or punched hole.
pub struct Step {
    /// Offset of the change.
    at: u64,
    /// Number of bytes written; 0 for a truncation or a hole.
    written: u64,
    /// Length of the file before the change.
    size: u64,
    /// The bytes that the change replaced, up to the old end of the file.
    old: Vec<u8>,
}

impl Step {
    /// Saves `length` bytes at `offset` before they are changed. Returns `None` if that exceeds [`MAX_UNDO_BYTES`].
    ///
    /// # Errors
    /// Fails if the backing file cannot be read.
    pub fn before(file: &File, at: u64, length: u64) -> io::Result<Option<Self>> {
        let size = file.metadata()?.len();
        let length = length.min(size.saturating_sub(at));
        if length > MAX_KEPT {
            return Ok(None);
        }
        let mut old = vec![0; usize::try_from(length).unwrap_or_default()];
        file.read_exact_at(&mut old, at)?;
        Ok(Some(Self { at, written: 0, size, old }))
    }

    /// Sets the number of bytes that the change wrote.
    #[must_use]
    pub fn wrote(self, written: u64) -> Self {
        Self { written, ..self }
    }

    fn undo(&self, file: &File) -> io::Result<()> {
        file.set_len(self.size)?;
        file.write_all_at(&self.old, self.at)
    }

    /// Undoes the change except for its first `prefix_length` bytes. It must be the file's latest change.
    fn cut(&self, file: &File, first: u64) -> io::Result<()> {
        let mut kept = vec![0; usize::try_from(first).unwrap_or_default()];
        file.read_exact_at(&mut kept, self.at)?;
        self.undo(file)?;
        file.write_all_at(&kept, self.at)
    }
}

/// The changes to a file since its last sync.
///
/// Invariant: after [`Self::lose`], the file is identical to its state at the last sync. After [`Self::tear`], it is
/// that state plus a prefix of the changes, the last of which may be partial.
pub struct Unsynced {
    node: Arc<Node>,
    steps: Vec<Step>,
    kept: u64,
    /// Total number of bytes that the changes wrote.
    pub bytes: u64,
}

impl Unsynced {
    /// Creates an empty undo log for `node`.
    #[must_use]
    pub fn new(node: Arc<Node>) -> Self {
        Self { node, steps: Vec::new(), kept: 0, bytes: 0 }
    }

    /// Adds a change. Returns `false` if the log now exceeds its limits; the caller then treats all changes as written
    /// back.
    #[must_use]
    pub fn push(&mut self, step: Step) -> bool {
        self.kept += step.old.len() as u64;
        self.bytes += step.written;
        self.steps.push(step);
        self.kept <= MAX_KEPT && self.steps.len() <= MAX_STEPS
    }

    /// Returns whether the file has no links left.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        self.node.stat().is_ok_and(|stat| stat.st_nlink == 0)
    }

    /// Undoes every change and returns the number of bytes lost.
    ///
    /// # Errors
    /// Fails if the backing file cannot be written.
    pub fn lose(self) -> io::Result<u64> {
        self.steps.iter().rev().try_for_each(|step| step.undo(&self.node.file))?;
        Ok(self.bytes)
    }

    /// Undoes a random suffix of the changes, keeping part of the first undone write. Returns the number of bytes lost.
    ///
    /// # Errors
    /// Fails if the backing file cannot be written.
    pub fn tear(mut self, random: &mut Random) -> io::Result<u64> {
        let whole = random.index(self.steps.len() + 1);
        let mut lost = 0;
        while self.steps.len() > whole {
            let Some(step) = self.steps.pop() else { break };
            let first = if self.steps.len() == whole { random.below(step.written) } else { 0 };
            step.cut(&self.node.file, first)?;
            lost += step.written - first;
        }
        Ok(lost)
    }
}
