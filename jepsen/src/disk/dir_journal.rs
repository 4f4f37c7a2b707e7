//! An undo log for unsynced directory changes: entries that were created, removed or renamed.
//!
//! It guarantees only what fsync(2) does. An entry is durable once its *directory* is synced. Syncing a new file does
//! not persist its name (most file systems do, but none promises it), and a rename does not persist the file's content
//! (ext4's `auto_da_alloc` would). Syncing a directory persists all of its changes and, as a journal would, the earlier
//! changes that they depend on, such as the creation of the directory or of a file that was moved into it. A rename
//! between directories is one change, which is durable in both or in neither.
//!
//! Invariant: after [`DirJournal::undo`] of all changes, every directory has the entries of its last sync, or newer
//! ones that another directory's sync persisted. Removed files stay in a separate directory until their removal is
//! durable.

use super::node::Node;
use nix::fcntl::{RenameFlags, renameat2};
use nix::unistd::{UnlinkatFlags, unlinkat};
use std::collections::{HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::sync::Arc;

/// A directory and a name in it.
#[derive(Clone)]
pub struct EntryPath {
    /// The parent directory.
    pub dir: Arc<Node>,
    /// The entry's name.
    pub name: OsString,
}

impl EntryPath {
    fn key(&self) -> (u64, OsString) {
        (self.dir.number, self.name.clone())
    }

    fn unlink(&self, is_directory: bool) -> io::Result<()> {
        unlink(&self.dir.file, &self.name, is_directory)
    }
}

fn unlink(from: &File, name: &OsStr, is_directory: bool) -> io::Result<()> {
    let flags = if is_directory { UnlinkatFlags::RemoveDir } else { UnlinkatFlags::NoRemoveDir };
    Ok(unlinkat(from, name, flags)?)
}

fn rename(from: &File, name: &OsStr, to: &File, new_name: &OsStr) -> io::Result<()> {
    Ok(renameat2(from, name, to, new_name, RenameFlags::RENAME_NOREPLACE)?)
}

fn is_dir(node: &Node) -> bool {
    node.kind == fuser::FileType::Directory
}

/// A removed file or directory, kept under a unique name so that the removal can be undone.
struct Stashed {
    name: OsString,
    node: Arc<Node>,
}

enum Change {
    Created { entry: EntryPath, node: Arc<Node> },
    Removed { entry: EntryPath, stashed: Stashed },
    Moved { from: EntryPath, to: EntryPath, node: Arc<Node>, replaced: Option<Stashed> },
}

impl Change {
    fn paths(&self) -> [Option<&EntryPath>; 2] {
        match self {
            Self::Created { entry, .. } | Self::Removed { entry, .. } => [Some(entry), None],
            Self::Moved { from, to, .. } => [Some(from), Some(to)],
        }
    }

    /// Returns the inode numbers of the nodes that the change creates, removes or moves.
    fn nodes(&self) -> [Option<u64>; 2] {
        match self {
            Self::Created { node, .. } => [Some(node.number), None],
            Self::Removed { stashed, .. } => [Some(stashed.node.number), None],
            Self::Moved { node, replaced, .. } => {
                [Some(node.number), replaced.as_ref().map(|stashed| stashed.node.number)]
            }
        }
    }

    fn stashed(&self) -> Option<&Stashed> {
        match self {
            Self::Created { .. } => None,
            Self::Removed { stashed, .. } => Some(stashed),
            Self::Moved { replaced, .. } => replaced.as_ref(),
        }
    }
}

/// The entries, nodes and directories that the changes being persisted touch. An earlier change that touches them must
/// be persisted too.
#[derive(Default)]
struct Dependencies {
    names: HashSet<(u64, OsString)>,
    nodes: HashSet<u64>,
    dirs: HashSet<u64>,
}

impl Dependencies {
    fn depends_on(&self, change: &Change) -> bool {
        let paths = change.paths();
        let mut paths = paths.iter().flatten();
        let mut nodes = change.nodes().into_iter().flatten();
        paths.any(|path| self.names.contains(&path.key()) || self.nodes.contains(&path.dir.number))
            || nodes.any(|node| self.nodes.contains(&node) || self.dirs.contains(&node))
    }

    fn add(&mut self, change: &Change) {
        self.nodes.extend(change.nodes().into_iter().flatten());
        for path in change.paths().into_iter().flatten() {
            self.names.insert(path.key());
            self.dirs.insert(path.dir.number);
        }
    }
}

/// The changes to all directories that are not durable yet, in order.
pub struct DirJournal {
    removed_dir: File,
    next_stash_id: u64,
    changes: Vec<Change>,
    /// Number of stashed links per inode, which is subtracted from its reported link count.
    stashed_links: HashMap<u64, u32>,
}

impl DirJournal {
    /// Creates an empty journal that stashes removed files in `removed_dir`.
    #[must_use]
    pub fn new(removed_dir: File) -> Self {
        Self { removed_dir, next_stash_id: 0, changes: Vec::new(), stashed_links: HashMap::new() }
    }

    /// Returns the number of changes that are not durable.
    #[must_use]
    pub fn count(&self) -> usize {
        self.changes.len()
    }

    /// Returns how many of a node's links exist only so that their removal can be undone.
    #[must_use]
    pub fn stashed_links(&self, node: u64) -> u32 {
        self.stashed_links.get(&node).copied().unwrap_or_default()
    }

    /// Returns the number of bytes that would be freed if all changes were durable.
    #[must_use]
    pub fn stashed_bytes(&self) -> u64 {
        let stashed = self.changes.iter().filter_map(Change::stashed).filter_map(|stashed| stashed.node.stat().ok());
        stashed
            .filter(|stat| stat.st_nlink == 1)
            .map(|stat| u64::try_from(stat.st_blocks).unwrap_or_default() * 512)
            .sum()
    }

    /// Records the creation of a file, directory or hard link.
    pub fn record_created(&mut self, entry: EntryPath, node: Arc<Node>) {
        self.changes.push(Change::Created { entry, node });
    }

    /// Removes an entry by stashing it.
    ///
    /// # Errors
    /// Fails if the backing file system rejects the move.
    pub fn remove(&mut self, entry: EntryPath, node: Arc<Node>) -> io::Result<()> {
        let stashed = self.stash(&entry, node)?;
        self.changes.push(Change::Removed { entry, stashed });
        Ok(())
    }

    /// Renames an entry, stashing the `target` that it replaces.
    ///
    /// # Errors
    /// Fails if the backing file system rejects the rename.
    pub fn rename(
        &mut self,
        from: EntryPath,
        to: EntryPath,
        node: Arc<Node>,
        target: Option<Arc<Node>>,
    ) -> io::Result<()> {
        let replaced = target.map(|target| self.stash(&to, target)).transpose()?;
        if let Err(error) = rename(&from.dir.file, &from.name, &to.dir.file, &to.name) {
            if let Some(stashed) = replaced {
                self.restore(&stashed, &to)?;
            }
            return Err(error);
        }
        self.changes.push(Change::Moved { from, to, node, replaced });
        Ok(())
    }

    fn stash(&mut self, entry: &EntryPath, node: Arc<Node>) -> io::Result<Stashed> {
        let name = OsString::from(self.next_stash_id.to_string());
        self.next_stash_id += 1;
        rename(&entry.dir.file, &entry.name, &self.removed_dir, &name)?;
        *self.stashed_links.entry(node.number).or_default() += 1;
        Ok(Stashed { name, node })
    }

    fn restore(&mut self, stashed: &Stashed, to: &EntryPath) -> io::Result<()> {
        rename(&self.removed_dir, &stashed.name, &to.dir.file, &to.name)?;
        self.release_link(stashed);
        Ok(())
    }

    fn release_link(&mut self, stashed: &Stashed) {
        if let Some(count) = self.stashed_links.get_mut(&stashed.node.number) {
            *count -= 1;
            if *count == 0 {
                self.stashed_links.remove(&stashed.node.number);
            }
        }
    }

    /// Persists the changes to a directory and the earlier changes that they depend on.
    ///
    /// # Errors
    /// Fails if a stashed file cannot be deleted.
    pub fn sync(&mut self, dir: u64) -> io::Result<()> {
        let mut dependencies = Dependencies::default();
        let (mut durable, mut remaining) = (Vec::new(), Vec::new());
        for change in std::mem::take(&mut self.changes).into_iter().rev() {
            let in_synced_dir = change.paths().into_iter().flatten().any(|path| path.dir.number == dir);
            if in_synced_dir || dependencies.depends_on(&change) {
                dependencies.add(&change);
                durable.push(change);
            } else {
                remaining.push(change);
            }
        }
        remaining.reverse();
        self.changes = remaining;
        durable.iter().try_for_each(|change| self.commit(change))
    }

    /// Persists all changes.
    ///
    /// # Errors
    /// Fails if a stashed file cannot be deleted.
    pub fn sync_all(&mut self) -> io::Result<()> {
        std::mem::take(&mut self.changes).iter().try_for_each(|change| self.commit(change))
    }

    fn commit(&mut self, change: &Change) -> io::Result<()> {
        if let Some(stashed) = change.stashed() {
            unlink(&self.removed_dir, &stashed.name, is_dir(&stashed.node))?;
            self.release_link(stashed);
        }
        Ok(())
    }

    /// Undoes changes, newest first, until `remaining` are left, and persists those. Returns the number of undone
    /// changes.
    ///
    /// # Errors
    /// Fails if the backing file system rejects an operation.
    pub fn undo(&mut self, remaining: usize) -> io::Result<u64> {
        let mut lost = 0;
        while self.changes.len() > remaining {
            let Some(change) = self.changes.pop() else { break };
            match &change {
                Change::Created { entry, node } => entry.unlink(is_dir(node))?,
                Change::Removed { entry, stashed } => self.restore(stashed, entry)?,
                Change::Moved { from, to, replaced, .. } => {
                    rename(&to.dir.file, &to.name, &from.dir.file, &from.name)?;
                    replaced.iter().try_for_each(|stashed| self.restore(stashed, to))?;
                }
            }
            lost += 1;
        }
        self.sync_all()?;
        Ok(lost)
    }
}
