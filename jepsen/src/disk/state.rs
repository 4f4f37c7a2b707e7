//! The disk's state: the files and directories that the server sees, the changes that are not durable, and the active
//! faults.
//!
//! Invariant: a change and its undo record are made under one lock, so power can be lost at any moment.

use super::content::{Step, Unsynced};
use super::names::{Names, Place};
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
use std::time::Duration;

/// The active faults.
#[derive(Default)]
pub struct Faults {
    /// Delay of each sync.
    pub sync_delay: Duration,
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
pub struct Listed {
    /// The inode number.
    pub number: u64,
    /// The file type.
    pub kind: FileType,
    /// The file name.
    pub name: OsString,
}

/// A node that the kernel references, with its FUSE lookup count.
struct Known {
    node: Arc<Node>,
    told: u64,
}

/// The complete state of a disk.
pub struct State {
    known: HashMap<u64, Known>,
    unsynced: BTreeMap<u64, Unsynced>,
    names: Names,
    listings: HashMap<u64, Vec<Listed>>,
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
        let root = Known { node: Arc::new(Node::root(live)?), told: 1 };
        Ok(Self {
            known: HashMap::from([(ROOT, root)]),
            unsynced: BTreeMap::new(),
            names: Names::new(Node::root(removed)?.file),
            listings: HashMap::new(),
            next_listing: 1,
            faults: Faults::default(),
            counts: Counts::default(),
            power_cuts: 0,
        })
    }

    fn node(&self, number: u64) -> io::Result<Arc<Node>> {
        self.known.get(&number).map_or_else(|| fail(Errno::ESTALE), |known| Ok(known.node.clone()))
    }

    fn place(&self, dir: u64, name: &OsStr) -> io::Result<Place> {
        Ok(Place { dir: self.node(dir)?, name: name.to_owned() })
    }

    /// Increments a node's lookup count and returns the attributes to send to the kernel.
    fn tell(&mut self, node: Arc<Node>) -> io::Result<FileAttr> {
        let attributes = self.attributes_of(&node)?;
        self.known.entry(node.number).or_insert(Known { node, told: 0 }).told += 1;
        Ok(attributes)
    }

    fn attributes_of(&self, node: &Node) -> io::Result<FileAttr> {
        node.attributes(self.names.unlinked(node.number))
    }

    /// Resolves a directory entry, reusing the node if the kernel already references it.
    fn find(&self, place: &Place) -> io::Result<Arc<Node>> {
        let stat = fstatat(&place.dir.file, place.name.as_os_str(), AtFlags::AT_SYMLINK_NOFOLLOW)?;
        match self.known.get(&stat.st_ino) {
            Some(known) => Ok(known.node.clone()),
            None => Ok(Arc::new(Node::open(&place.dir, &place.name)?)),
        }
    }

    /// Looks up `name` in a directory.
    ///
    /// # Errors
    /// This and the following operations return the error to send to the kernel.
    pub fn lookup(&mut self, dir: u64, name: &OsStr) -> io::Result<FileAttr> {
        let node = self.find(&self.place(dir, name)?)?;
        self.tell(node)
    }

    /// Decreases a node's lookup count by `count`, and releases the node at zero.
    pub fn forget(&mut self, number: u64, times: u64) {
        let Some(known) = self.known.get_mut(&number).filter(|_| number != ROOT) else { return };
        known.told = known.told.saturating_sub(times);
        if known.told == 0 {
            self.known.remove(&number);
            if self.unsynced.get(&number).is_some_and(Unsynced::is_gone) {
                self.unsynced.remove(&number);
            }
        }
    }

    /// Returns a node's attributes.
    pub fn attributes(&self, number: u64) -> io::Result<FileAttr> {
        self.attributes_of(&*self.node(number)?)
    }

    /// Returns a node so that its mode, owner or times can be set. Such changes are durable immediately.
    pub fn to_set(&self, number: u64) -> io::Result<Arc<Node>> {
        self.node(number)
    }

    fn room_for_a_name(&self) -> io::Result<()> {
        if self.faults.full { fail(Errno::ENOSPC) } else { Ok(()) }
    }

    /// Creates a file.
    pub fn create(&mut self, dir: u64, name: &OsStr, mode: u32) -> io::Result<FileAttr> {
        self.room_for_a_name()?;
        let at = self.place(dir, name)?;
        let node = Arc::new(Node::create(&at.dir, name, mode)?);
        self.names.made(at, node.clone());
        self.tell(node)
    }

    /// Creates a directory.
    pub fn mkdir(&mut self, dir: u64, name: &OsStr, mode: u32) -> io::Result<FileAttr> {
        self.room_for_a_name()?;
        let at = self.place(dir, name)?;
        mkdirat(&at.dir.file, name, Mode::from_bits_truncate(mode))?;
        let node = Arc::new(Node::open(&at.dir, name)?);
        self.names.made(at, node.clone());
        self.tell(node)
    }

    /// Creates a hard link.
    pub fn link(&mut self, number: u64, dir: u64, name: &OsStr) -> io::Result<FileAttr> {
        self.room_for_a_name()?;
        let (node, at) = (self.node(number)?, self.place(dir, name)?);
        linkat(AT_FDCWD, &node.path(), &at.dir.file, name, AtFlags::AT_SYMLINK_FOLLOW)?;
        self.names.made(at, node.clone());
        self.tell(node)
    }

    /// Removes a file's directory entry.
    pub fn unlink(&mut self, dir: u64, name: &OsStr) -> io::Result<()> {
        let at = self.place(dir, name)?;
        let node = self.find(&at)?;
        if node.kind == FileType::Directory {
            return fail(Errno::EISDIR);
        }
        self.names.remove(at, node)
    }

    /// Removes an empty directory.
    pub fn rmdir(&mut self, dir: u64, name: &OsStr) -> io::Result<()> {
        let at = self.place(dir, name)?;
        let node = self.find(&at)?;
        empty(&node)?;
        self.names.remove(at, node)
    }

    /// Renames an entry, replacing an existing target only if `replace` is set.
    pub fn rename(&mut self, from: (u64, &OsStr), to: (u64, &OsStr), replace: bool) -> io::Result<()> {
        let (from, to) = (self.place(from.0, from.1)?, self.place(to.0, to.1)?);
        let node = self.find(&from)?;
        let target = match self.find(&to) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            found => Some(found?),
        };
        // If both names refer to the same file, the kernel sends no request and keeps both (see rename(2)).
        match target.as_ref().map(|target| (node.kind, target.kind)) {
            Some(_) if !replace => return fail(Errno::EEXIST),
            Some((FileType::Directory, FileType::Directory)) => target.iter().try_for_each(|target| empty(target))?,
            Some((FileType::Directory, _)) => return fail(Errno::ENOTDIR),
            Some((_, FileType::Directory)) => return fail(Errno::EISDIR),
            Some(_) | None => {}
        }
        self.names.rename((from, to), node, target)
    }

    /// Reads up to `length` bytes, stopping at the end of the file.
    pub fn read(&self, number: u64, at: u64, length: usize) -> io::Result<Vec<u8>> {
        let (node, mut bytes) = (self.node(number)?, vec![0; length]);
        let mut read = 0;
        while let Some(rest) = bytes.get_mut(read..).filter(|rest| !rest.is_empty()) {
            match node.file.read_at(rest, at + read as u64)? {
                0 => break,
                more => read += more,
            }
        }
        bytes.truncate(read);
        Ok(bytes)
    }

    /// Writes at `offset`, or appends if it is `None`. Returns the number of bytes written.
    pub fn write(&mut self, number: u64, at: Option<u64>, bytes: &[u8]) -> io::Result<usize> {
        self.counts.writes += 1;
        let node = self.node(number)?;
        let (length, size) = (bytes.len() as u64, node.size()?);
        let at = at.unwrap_or(size);
        self.room(at.saturating_add(length) > size)?;
        let step = Step::before(&node.file, at, length)?;
        let written = self.fit(&node, at, bytes)?;
        self.counts.written += written as u64;
        self.note(&node, step.map(|step| step.wrote(written as u64)));
        Ok(written)
    }

    fn room(&self, grows: bool) -> io::Result<()> {
        match (self.faults.fail_write, self.faults.full && grows) {
            (true, _) => fail(Errno::EIO),
            (_, true) => fail(Errno::ENOSPC),
            (false, false) => Ok(()),
        }
    }

    /// Writes as many bytes as fit. On ENOSPC, first persists pending removals to free their space, as ext4 does by
    /// committing its journal.
    fn fit(&mut self, node: &Node, at: u64, bytes: &[u8]) -> io::Result<usize> {
        let (mut written, mut tried) = (0, false);
        while let Some(rest) = bytes.get(written..).filter(|rest| !rest.is_empty()) {
            match node.file.write_at(rest, at + written as u64) {
                Ok(more) if more > 0 => written += more,
                Err(error) if error.raw_os_error() == Some(Errno::ENOSPC as i32) && !tried => {
                    tried = true;
                    self.names.sync_all()?;
                    self.forget_gone();
                }
                Err(error) if written == 0 => return Err(error),
                Ok(_) | Err(_) => break,
            }
        }
        Ok(written)
    }

    /// Adds a record to a file's undo log. If the log would be too large, drops it, which makes the changes durable.
    fn note(&mut self, node: &Arc<Node>, step: Option<Step>) {
        let unsynced = self.unsynced.entry(node.number).or_insert_with(|| Unsynced::new(node.clone()));
        if !step.is_some_and(|step| unsynced.push(step)) {
            self.unsynced.remove(&node.number);
        }
    }

    /// Sets the length of a file.
    pub fn truncate(&mut self, number: u64, to: u64) -> io::Result<()> {
        let node = self.node(number)?;
        let size = node.size()?;
        self.room(to > size)?;
        let step = Step::before(&node.file, to.min(size), size.saturating_sub(to))?;
        node.file.set_len(to)?;
        self.note(&node, step);
        Ok(())
    }

    /// Implements fallocate(2). Preallocation reserves no space, holes are punched, and other modes are not supported.
    pub fn allocate(&mut self, number: u64, (at, length): (u64, u64), mode: i32) -> io::Result<()> {
        let (node, how) = (self.node(number)?, FallocateFlags::from_bits_truncate(mode));
        let (size, end) = (node.size()?, at.saturating_add(length));
        let hole = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        if how == FallocateFlags::FALLOC_FL_KEEP_SIZE {
            return self.room(end > size);
        } else if how == hole {
            self.room(false)?;
            let step = Step::before(&node.file, at, length)?;
            let (Ok(at), Ok(length)) = (i64::try_from(at), i64::try_from(length)) else { return fail(Errno::EFBIG) };
            fallocate(&node.file, hole, at, length)?;
            self.note(&node, step);
            return Ok(());
        } else if !how.is_empty() || mode != 0 {
            return fail(Errno::EOPNOTSUPP);
        }
        if end > size { self.truncate(number, end) } else { self.room(false) }
    }

    /// Persists a file's content or a directory's entries. If a file's sync fails, its unsynced data is lost, as on
    /// Linux: the kernel marks the pages clean, and the next sync finds nothing to write (LWN 752063).
    pub fn sync(&mut self, number: u64) -> io::Result<()> {
        let dir = self.node(number)?.kind == FileType::Directory;
        match (self.faults.fail_sync, dir) {
            (true, true) => fail(Errno::EIO),
            (true, false) => {
                if let Some(unsynced) = self.unsynced.remove(&number) {
                    self.counts.lost += unsynced.lose()?;
                }
                fail(Errno::EIO)
            }
            (false, true) => {
                let result = self.names.sync(number);
                self.forget_gone();
                result
            }
            (false, false) => {
                self.unsynced.remove(&number);
                Ok(())
            }
        }
    }

    /// Persists all changes.
    pub fn sync_all(&mut self) -> io::Result<()> {
        self.unsynced.clear();
        self.names.sync_all()
    }

    /// Drops the undo logs of files that have no links left, not even stashed ones.
    fn forget_gone(&mut self) {
        self.unsynced.retain(|_, unsynced| !unsynced.is_gone());
    }

    /// Simulates power loss. Without `tear_random`, discards everything unsynced. With it, keeps a random prefix of
    /// each file's changes and of the directory changes.
    pub fn lose(&mut self, mut chance: Option<Random>) -> io::Result<()> {
        self.power_cuts += 1;
        for unsynced in std::mem::take(&mut self.unsynced).into_values() {
            self.counts.lost += match &mut chance {
                Some(random) => unsynced.tear(random)?,
                None => unsynced.lose()?,
            };
        }
        let left = chance.map_or(0, |mut random| random.index(self.names.count() + 1));
        self.counts.lost_names += self.names.undo(left)?;
        Ok(())
    }

    /// Returns the numbers of unsynced bytes and unsynced directory changes.
    #[must_use]
    pub fn unsynced(&self) -> (u64, usize) {
        (self.unsynced.values().map(|unsynced| unsynced.bytes).sum(), self.names.count())
    }

    /// Returns the backing file system's statistics, and the number of blocks that only stashed files use.
    pub fn room_left(&self) -> io::Result<(Statvfs, u64)> {
        let found = fstatvfs(&self.node(ROOT)?.file)?;
        let held = self.names.held() / found.fragment_size().max(1);
        Ok((found, held))
    }

    /// Takes a snapshot of a directory's entries, and returns a handle for [`Self::read_dir`].
    pub fn list(&mut self, number: u64) -> io::Result<u64> {
        let node = self.node(number)?;
        let mut listed = vec![
            Listed { number, kind: FileType::Directory, name: ".".into() },
            Listed { number: ROOT, kind: FileType::Directory, name: "..".into() },
        ];
        for entry in std::fs::read_dir(node.path())? {
            let entry = entry?;
            let kind = FileType::from_std(entry.file_type()?).unwrap_or(FileType::RegularFile);
            listed.push(Listed { number: entry.ino(), kind, name: entry.file_name() });
        }
        let handle = self.next_listing;
        self.next_listing += 1;
        self.listings.insert(handle, listed);
        Ok(handle)
    }

    /// Returns the entries of an open directory, starting at `offset`.
    pub fn listed(&self, handle: u64, from: u64) -> io::Result<&[Listed]> {
        let Some(listed) = self.listings.get(&handle) else { return fail(Errno::EBADF) };
        Ok(usize::try_from(from).ok().and_then(|from| listed.get(from..)).unwrap_or_default())
    }

    /// Releases a directory handle.
    pub fn unlist(&mut self, handle: u64) {
        self.listings.remove(&handle);
    }
}

fn empty(dir: &Node) -> io::Result<()> {
    if dir.kind != FileType::Directory {
        return fail(Errno::ENOTDIR);
    }
    if std::fs::read_dir(dir.path())?.next().is_some() { fail(Errno::ENOTEMPTY) } else { Ok(()) }
}
