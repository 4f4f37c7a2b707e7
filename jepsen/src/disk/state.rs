//! The disk's state: the files and directories that the server sees, the changes that are not durable, and the active
//! faults.
//!
//! Invariant: a change and its undo record are made under one lock, so power can be lost at any moment.

use super::content::{UndoRecord, UnsyncedWrites};
use super::dir_journal::{DirJournal, EntryPath};
use super::node::{Node, ROOT};
use crate::random::Random;
use fuser::{FileAttr, FileType};
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, FallocateFlags, fallocate};
use nix::sys::stat::{Mode, fstatat, mkdirat};
use nix::sys::statvfs::{Statvfs, fstatvfs};
use nix::unistd::linkat;
use std::collections::{BTreeMap, HashMap};
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::fs::{DirEntryExt as _, FileExt as _};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The active faults.
#[derive(Default)]
pub struct Faults {
    /// Delay of each sync.
    pub sync_delay: Duration,
    /// The time until which no request is served.
    pub hung_until: Option<Instant>,
    /// Whether syncs fail with EIO.
    pub fail_sync: bool,
    /// Whether writes fail with EIO.
    pub fail_write: bool,
    /// Whether the disk reports that it is full.
    pub full: bool,
}

/// Counters for the `stats` command.
#[derive(Default)]
pub struct Counts {
    /// Number of write requests.
    pub writes: u64,
    /// Number of bytes written.
    pub written: u64,
    /// Number of sync requests, for files and directories.
    pub syncs: u64,
    /// Number of unsynced bytes that were lost.
    pub lost: u64,
    /// Number of directory changes that were lost.
    pub lost_names: u64,
}

/// An entry in a directory listing.
pub struct DirEntry {
    /// The inode number.
    pub number: u64,
    /// The file type.
    pub kind: FileType,
    /// The file name.
    pub name: OsString,
}

/// A node that the kernel references, with its FUSE lookup count.
struct ReferencedNode {
    node: Arc<Node>,
    lookups: u64,
}

/// The complete state of a disk.
pub struct State {
    nodes: HashMap<u64, ReferencedNode>,
    unsynced: BTreeMap<u64, UnsyncedWrites>,
    journal: DirJournal,
    listings: HashMap<u64, Vec<DirEntry>>,
    next_listing: u64,
    /// The active faults.
    pub faults: Faults,
    /// Counters for the `stats` command.
    pub counts: Counts,
    /// Number of power cuts so far. A sync that is in flight during a power cut persists nothing.
    pub power_cuts: u64,
}

fn fail<T>(errno: Errno) -> io::Result<T> {
    Err(errno.into())
}

impl State {
    /// Creates a disk whose contents are in `live` and whose removed files are stashed in `removed`.
    ///
    /// # Errors
    /// Fails if either directory cannot be opened.
    pub fn new(live: &Path, removed: &Path) -> io::Result<Self> {
        let root = ReferencedNode { node: Arc::new(Node::root(live)?), lookups: 1 };
        Ok(Self {
            nodes: HashMap::from([(ROOT, root)]),
            unsynced: BTreeMap::new(),
            journal: DirJournal::new(Node::root(removed)?.file),
            listings: HashMap::new(),
            next_listing: 1,
            faults: Faults::default(),
            counts: Counts::default(),
            power_cuts: 0,
        })
    }

    fn node(&self, inode: u64) -> io::Result<Arc<Node>> {
        self.nodes.get(&inode).map_or_else(|| fail(Errno::ESTALE), |referenced| Ok(referenced.node.clone()))
    }

    fn entry_path(&self, dir: u64, name: &OsStr) -> io::Result<EntryPath> {
        Ok(EntryPath { dir: self.node(dir)?, name: name.to_owned() })
    }

    /// Increments a node's lookup count and returns the attributes to send to the kernel.
    fn record_lookup(&mut self, node: Arc<Node>) -> io::Result<FileAttr> {
        let attributes = self.attributes_of(&node)?;
        self.nodes.entry(node.number).or_insert(ReferencedNode { node, lookups: 0 }).lookups += 1;
        Ok(attributes)
    }

    fn attributes_of(&self, node: &Node) -> io::Result<FileAttr> {
        node.attributes(self.journal.stashed_links(node.number))
    }

    /// Resolves a directory entry, reusing the node if the kernel already references it.
    fn find(&self, path: &EntryPath) -> io::Result<Arc<Node>> {
        let stat = fstatat(&path.dir.file, path.name.as_os_str(), AtFlags::AT_SYMLINK_NOFOLLOW)?;
        match self.nodes.get(&stat.st_ino) {
            Some(referenced) => Ok(referenced.node.clone()),
            None => Ok(Arc::new(Node::open(&path.dir, &path.name)?)),
        }
    }

    /// Looks up `name` in a directory.
    ///
    /// # Errors
    /// This and the following operations return the error to send to the kernel.
    pub fn lookup(&mut self, dir: u64, name: &OsStr) -> io::Result<FileAttr> {
        let node = self.find(&self.entry_path(dir, name)?)?;
        self.record_lookup(node)
    }

    /// Decreases a node's lookup count by `count`, and releases the node at zero.
    pub fn forget(&mut self, inode: u64, count: u64) {
        let Some(referenced) = self.nodes.get_mut(&inode).filter(|_| inode != ROOT) else { return };
        referenced.lookups = referenced.lookups.saturating_sub(count);
        if referenced.lookups == 0 {
            self.nodes.remove(&inode);
            if self.unsynced.get(&inode).is_some_and(UnsyncedWrites::is_unlinked) {
                self.unsynced.remove(&inode);
            }
        }
    }

    /// Returns a node's attributes.
    pub fn attributes(&self, inode: u64) -> io::Result<FileAttr> {
        self.attributes_of(&*self.node(inode)?)
    }

    /// Returns a node so that its mode, owner or times can be set. Such changes are durable immediately.
    pub fn node_for_setattr(&self, inode: u64) -> io::Result<Arc<Node>> {
        self.node(inode)
    }

    fn check_space_for_entry(&self) -> io::Result<()> {
        if self.faults.full { fail(Errno::ENOSPC) } else { Ok(()) }
    }

    /// Creates a file.
    pub fn create(&mut self, dir: u64, name: &OsStr, mode: u32) -> io::Result<FileAttr> {
        self.check_space_for_entry()?;
        let path = self.entry_path(dir, name)?;
        let node = Arc::new(Node::create(&path.dir, name, mode)?);
        self.journal.record_created(path, node.clone());
        self.record_lookup(node)
    }

    /// Creates a directory.
    pub fn mkdir(&mut self, dir: u64, name: &OsStr, mode: u32) -> io::Result<FileAttr> {
        self.check_space_for_entry()?;
        let path = self.entry_path(dir, name)?;
        mkdirat(&path.dir.file, name, Mode::from_bits_truncate(mode))?;
        let node = Arc::new(Node::open(&path.dir, name)?);
        self.journal.record_created(path, node.clone());
        self.record_lookup(node)
    }

    /// Creates a hard link.
    pub fn link(&mut self, inode: u64, dir: u64, name: &OsStr) -> io::Result<FileAttr> {
        self.check_space_for_entry()?;
        let (node, path) = (self.node(inode)?, self.entry_path(dir, name)?);
        linkat(AT_FDCWD, &node.path(), &path.dir.file, name, AtFlags::AT_SYMLINK_FOLLOW)?;
        self.journal.record_created(path, node.clone());
        self.record_lookup(node)
    }

    /// Removes a file's directory entry.
    pub fn unlink(&mut self, dir: u64, name: &OsStr) -> io::Result<()> {
        let path = self.entry_path(dir, name)?;
        let node = self.find(&path)?;
        if node.kind == FileType::Directory {
            return fail(Errno::EISDIR);
        }
        self.journal.remove(path, node)
    }

    /// Removes an empty directory.
    pub fn rmdir(&mut self, dir: u64, name: &OsStr) -> io::Result<()> {
        let path = self.entry_path(dir, name)?;
        let node = self.find(&path)?;
        check_empty_dir(&node)?;
        self.journal.remove(path, node)
    }

    /// Renames an entry, replacing an existing target only if `replace` is set.
    pub fn rename(&mut self, from: (u64, &OsStr), to: (u64, &OsStr), replace: bool) -> io::Result<()> {
        let (from, to) = (self.entry_path(from.0, from.1)?, self.entry_path(to.0, to.1)?);
        let node = self.find(&from)?;
        let target = match self.find(&to) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            result => Some(result?),
        };
        // If both names refer to the same file, the kernel sends no request and keeps both (see rename(2)).
        match target.as_ref().map(|target| (node.kind, target.kind)) {
            Some(_) if !replace => return fail(Errno::EEXIST),
            Some((FileType::Directory, FileType::Directory)) => {
                target.iter().try_for_each(|target| check_empty_dir(target))?
            }
            Some((FileType::Directory, _)) => return fail(Errno::ENOTDIR),
            Some((_, FileType::Directory)) => return fail(Errno::EISDIR),
            Some(_) | None => {}
        }
        self.journal.rename(from, to, node, target)
    }

    /// Reads up to `length` bytes, stopping at the end of the file.
    pub fn read(&self, inode: u64, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let (node, mut bytes) = (self.node(inode)?, vec![0; length]);
        let mut read = 0;
        while let Some(rest) = bytes.get_mut(read..).filter(|rest| !rest.is_empty()) {
            match node.file.read_at(rest, offset + read as u64)? {
                0 => break,
                count => read += count,
            }
        }
        bytes.truncate(read);
        Ok(bytes)
    }

    /// Writes at `offset`, or appends if it is `None`. Returns the number of bytes written.
    pub fn write(&mut self, inode: u64, offset: Option<u64>, bytes: &[u8]) -> io::Result<usize> {
        self.counts.writes += 1;
        let node = self.node(inode)?;
        let (length, size) = (bytes.len() as u64, node.size()?);
        let offset = offset.unwrap_or(size);
        self.check_writable(offset.saturating_add(length) > size)?;
        let record = UndoRecord::capture(&node.file, offset, length)?;
        let written = self.write_available(&node, offset, bytes)?;
        self.counts.written += written as u64;
        self.record_undo(&node, record.map(|record| record.with_written(written as u64)));
        Ok(written)
    }

    fn check_writable(&self, grows: bool) -> io::Result<()> {
        match (self.faults.fail_write, self.faults.full && grows) {
            (true, _) => fail(Errno::EIO),
            (_, true) => fail(Errno::ENOSPC),
            (false, false) => Ok(()),
        }
    }

    /// Writes as many bytes as fit. On ENOSPC, first persists pending removals to free their space, as ext4 does by
    /// committing its journal.
    fn write_available(&mut self, node: &Node, offset: u64, bytes: &[u8]) -> io::Result<usize> {
        let (mut written, mut reclaimed) = (0, false);
        while let Some(rest) = bytes.get(written..).filter(|rest| !rest.is_empty()) {
            match node.file.write_at(rest, offset + written as u64) {
                Ok(count) if count > 0 => written += count,
                Err(error) if error.raw_os_error() == Some(Errno::ENOSPC as i32) && !reclaimed => {
                    reclaimed = true;
                    self.journal.sync_all()?;
                    self.drop_unlinked_logs();
                }
                Err(error) if written == 0 => return Err(error),
                Ok(_) | Err(_) => break,
            }
        }
        Ok(written)
    }

    /// Adds a record to a file's undo log. If the log would be too large, drops it, which makes the changes durable.
    fn record_undo(&mut self, node: &Arc<Node>, record: Option<UndoRecord>) {
        let unsynced = self.unsynced.entry(node.number).or_insert_with(|| UnsyncedWrites::new(node.clone()));
        if !record.is_some_and(|record| unsynced.push(record)) {
            self.unsynced.remove(&node.number);
        }
    }

    /// Sets the length of a file.
    pub fn truncate(&mut self, inode: u64, new_size: u64) -> io::Result<()> {
        let node = self.node(inode)?;
        let size = node.size()?;
        self.check_writable(new_size > size)?;
        let record = UndoRecord::capture(&node.file, new_size.min(size), size.saturating_sub(new_size))?;
        node.file.set_len(new_size)?;
        self.record_undo(&node, record);
        Ok(())
    }

    /// Implements fallocate(2). Preallocation reserves no space, holes are punched, and other modes are not supported.
    pub fn allocate(&mut self, inode: u64, offset: u64, length: u64, mode: i32) -> io::Result<()> {
        let (node, flags) = (self.node(inode)?, FallocateFlags::from_bits_truncate(mode));
        let (size, end) = (node.size()?, offset.saturating_add(length));
        let hole = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        if flags == FallocateFlags::FALLOC_FL_KEEP_SIZE {
            return self.check_writable(end > size);
        } else if flags == hole {
            self.check_writable(false)?;
            let record = UndoRecord::capture(&node.file, offset, length)?;
            let (Ok(offset), Ok(length)) = (i64::try_from(offset), i64::try_from(length)) else {
                return fail(Errno::EFBIG);
            };
            fallocate(&node.file, hole, offset, length)?;
            self.record_undo(&node, record);
            return Ok(());
        } else if !flags.is_empty() || mode != 0 {
            return fail(Errno::EOPNOTSUPP);
        }
        if end > size { self.truncate(inode, end) } else { self.check_writable(false) }
    }

    /// Persists a file's content or a directory's entries. If a file's sync fails, its unsynced data is lost, as on
    /// Linux: the kernel marks the pages clean, and the next sync finds nothing to write (LWN 752063).
    pub fn sync(&mut self, inode: u64) -> io::Result<()> {
        let is_dir = self.node(inode)?.kind == FileType::Directory;
        match (self.faults.fail_sync, is_dir) {
            (true, true) => fail(Errno::EIO),
            (true, false) => {
                if let Some(unsynced) = self.unsynced.remove(&inode) {
                    self.counts.lost += unsynced.lose()?;
                }
                fail(Errno::EIO)
            }
            (false, true) => {
                let result = self.journal.sync(inode);
                self.drop_unlinked_logs();
                result
            }
            (false, false) => {
                self.unsynced.remove(&inode);
                Ok(())
            }
        }
    }

    /// Persists all changes.
    pub fn sync_all(&mut self) -> io::Result<()> {
        self.unsynced.clear();
        self.journal.sync_all()
    }

    /// Drops the undo logs of files that have no links left, not even stashed ones.
    fn drop_unlinked_logs(&mut self) {
        self.unsynced.retain(|_, unsynced| !unsynced.is_unlinked());
    }

    /// Simulates power loss. Without `tear_random`, discards everything unsynced. With it, keeps a random prefix of
    /// each file's changes and of the directory changes.
    pub fn lose_power(&mut self, mut tear_random: Option<Random>) -> io::Result<()> {
        self.power_cuts += 1;
        for unsynced in std::mem::take(&mut self.unsynced).into_values() {
            self.counts.lost += match &mut tear_random {
                Some(random) => unsynced.tear(random)?,
                None => unsynced.lose()?,
            };
        }
        let remaining = tear_random.map_or(0, |mut random| random.index(self.journal.count() + 1));
        self.counts.lost_names += self.journal.undo(remaining)?;
        Ok(())
    }

    /// Returns the numbers of unsynced bytes and unsynced directory changes.
    #[must_use]
    pub fn unsynced_counts(&self) -> (u64, usize) {
        (self.unsynced.values().map(|unsynced| unsynced.bytes).sum(), self.journal.count())
    }

    /// Returns the backing file system's statistics, and the number of blocks that only stashed files use.
    pub fn statfs(&self) -> io::Result<(Statvfs, u64)> {
        let stats = fstatvfs(&self.node(ROOT)?.file)?;
        let stashed_blocks = self.journal.stashed_bytes() / stats.fragment_size().max(1);
        Ok((stats, stashed_blocks))
    }

    /// Takes a snapshot of a directory's entries, and returns a handle for [`Self::read_dir`].
    pub fn open_dir(&mut self, inode: u64) -> io::Result<u64> {
        let node = self.node(inode)?;
        let mut entries = vec![
            DirEntry { number: inode, kind: FileType::Directory, name: ".".into() },
            DirEntry { number: ROOT, kind: FileType::Directory, name: "..".into() },
        ];
        for entry in std::fs::read_dir(node.path())? {
            let entry = entry?;
            let kind = FileType::from_std(entry.file_type()?).unwrap_or(FileType::RegularFile);
            entries.push(DirEntry { number: entry.ino(), kind, name: entry.file_name() });
        }
        let handle = self.next_listing;
        self.next_listing += 1;
        self.listings.insert(handle, entries);
        Ok(handle)
    }

    /// Returns the entries of an open directory, starting at `offset`.
    pub fn read_dir(&self, handle: u64, offset: u64) -> io::Result<&[DirEntry]> {
        let Some(entries) = self.listings.get(&handle) else { return fail(Errno::EBADF) };
        Ok(usize::try_from(offset).ok().and_then(|offset| entries.get(offset..)).unwrap_or_default())
    }

    /// Releases a directory handle.
    pub fn close_dir(&mut self, handle: u64) {
        self.listings.remove(&handle);
    }
}

fn check_empty_dir(dir: &Node) -> io::Result<()> {
    if dir.kind != FileType::Directory {
        return fail(Errno::ENOTDIR);
    }
    if std::fs::read_dir(dir.path())?.next().is_some() { fail(Errno::ENOTEMPTY) } else { Ok(()) }
}
