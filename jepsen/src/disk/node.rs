//! An inode of the backing file system. It is held by an open descriptor, so it stays valid when it is renamed,
//! replaced or unlinked.

use fuser::{FileAttr, FileType, INodeNo};
use nix::fcntl::{AtFlags, OFlag, open, openat};
use nix::sys::stat::{FileStat, Mode, SFlag, fstat, fstatat};
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Inode number of the root directory (FUSE's `FUSE_ROOT_ID`).
pub const ROOT: u64 = 1;

/// An open file, directory or other inode.
pub struct Node {
    /// The inode number in the backing file system, or [`ROOT`]. It cannot be reused while this node is open.
    pub number: u64,
    /// The descriptor: read-write for files, read-only for directories, and `O_PATH` for anything else.
    pub file: File,
    /// The file type.
    pub kind: FileType,
}

impl Node {
    /// Opens `path` as the root directory.
    ///
    /// # Errors
    /// Fails if the directory cannot be opened.
    pub fn root(path: &Path) -> io::Result<Self> {
        let file = open(path, OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())?;
        Ok(Self { number: ROOT, file: file.into(), kind: FileType::Directory })
    }

    /// Opens the entry `name` in `dir`.
    ///
    /// # Errors
    /// Fails if the entry does not exist or cannot be opened.
    pub fn open(dir: &Self, name: &OsStr) -> io::Result<Self> {
        let stat = fstatat(&dir.file, name, AtFlags::AT_SYMLINK_NOFOLLOW)?;
        let kind = file_type(&stat);
        let flags = match kind {
            FileType::RegularFile => OFlag::O_RDWR,
            FileType::Directory => OFlag::O_RDONLY | OFlag::O_DIRECTORY,
            _ => OFlag::O_PATH,
        };
        let file = openat(&dir.file, name, flags | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty())?;
        Ok(Self { number: stat.st_ino, file: file.into(), kind })
    }

    /// Creates the file `name` in `dir`.
    ///
    /// # Errors
    /// Fails if the entry exists or cannot be created.
    pub fn create(dir: &Self, name: &OsStr, mode: u32) -> io::Result<Self> {
        let flags = OFlag::O_RDWR | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let file: File = openat(&dir.file, name, flags, Mode::from_bits_truncate(mode))?.into();
        let number = fstat(&file)?.st_ino;
        Ok(Self { number, file, kind: FileType::RegularFile })
    }

    /// Returns the node's metadata in the backing file system.
    ///
    /// # Errors
    /// Fails if `fstat` does.
    pub fn stat(&self) -> io::Result<FileStat> {
        Ok(fstat(&self.file)?)
    }

    /// Returns the size in bytes.
    ///
    /// # Errors
    /// Fails if the metadata cannot be read.
    pub fn size(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    /// Returns a `/proc/self/fd` path that refers to the node regardless of its current name.
    pub fn path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}", self.file.as_raw_fd()))
    }

    /// Returns the node's FUSE attributes, leaving `stashed_links` out of the link count.
    ///
    /// # Errors
    /// Fails if `fstat` does.
    pub fn attributes(&self, stashed_links: u32) -> io::Result<FileAttr> {
        let stat = self.stat()?;
        Ok(FileAttr {
            ino: INodeNo(self.number),
            size: u64::try_from(stat.st_size).unwrap_or_default(),
            blocks: u64::try_from(stat.st_blocks).unwrap_or_default(),
            atime: to_system_time(stat.st_atime, stat.st_atime_nsec),
            mtime: to_system_time(stat.st_mtime, stat.st_mtime_nsec),
            ctime: to_system_time(stat.st_ctime, stat.st_ctime_nsec),
            crtime: UNIX_EPOCH,
            kind: self.kind,
            perm: u16::try_from(stat.st_mode & 0o7777).unwrap_or_default(),
            nlink: u32::try_from(stat.st_nlink).unwrap_or(u32::MAX).saturating_sub(stashed_links),
            uid: stat.st_uid,
            gid: stat.st_gid,
            rdev: u32::try_from(stat.st_rdev).unwrap_or_default(),
            blksize: 4096,
            flags: 0,
        })
    }
}

fn file_type(stat: &FileStat) -> FileType {
    match SFlag::from_bits_truncate(stat.st_mode & SFlag::S_IFMT.bits()) {
        SFlag::S_IFDIR => FileType::Directory,
        SFlag::S_IFLNK => FileType::Symlink,
        SFlag::S_IFIFO => FileType::NamedPipe,
        SFlag::S_IFSOCK => FileType::Socket,
        SFlag::S_IFCHR => FileType::CharDevice,
        SFlag::S_IFBLK => FileType::BlockDevice,
        _ => FileType::RegularFile,
    }
}

fn to_system_time(seconds: i64, nanoseconds: i64) -> SystemTime {
    let subsecond = Duration::from_nanos(u64::try_from(nanoseconds).unwrap_or_default());
    match u64::try_from(seconds) {
        Ok(seconds) => UNIX_EPOCH + Duration::from_secs(seconds) + subsecond,
        Err(_) => UNIX_EPOCH - Duration::from_secs(seconds.unsigned_abs()) + subsecond,
    }
}
