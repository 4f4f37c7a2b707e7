//! Writes and removes files so that an interruption leaves the old state or the new one.

use fairlead_proto::fs::AtomicFile;
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

/// Creates or replaces a file atomically. Unprivileged daemons must be able to read it, whatever the umask.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    replace_with(path, bytes, 0o644, None)
}

/// Like [`replace`], but a file that only its group may read, such as one with a token, stays that way.
pub fn replace_keeping_access(path: &Path, bytes: &[u8]) -> io::Result<()> {
    match path.metadata() {
        Ok(old) if old.gid() != 0 => replace_with(path, bytes, old.mode() & 0o777, Some(old.gid())),
        _ => replace(path, bytes),
    }
}

/// Like [`replace`], with a mode and optionally a group ID.
pub fn replace_with(path: &Path, mut content: impl Read, mode: u32, group: Option<u32>) -> io::Result<()> {
    create_directory(path.parent().unwrap_or(path))?;
    let new = AtomicFile::create(temporary_path(path), 0o600)?;
    fchown(new.file(), None, group)?;
    new.file().set_permissions(Permissions::from_mode(mode))?;
    io::copy(&mut content, &mut new.file())?;
    new.commit(path).map(drop)
}

/// Returns the file that an interrupted [`replace`] can leave behind.
pub fn temporary_path(path: &Path) -> PathBuf {
    path.with_added_extension("fairlead-new")
}

/// Returns whether there is a directory entry, even a broken symbolic link.
pub fn is_present(path: impl AsRef<Path>) -> bool {
    path.as_ref().symlink_metadata().is_ok()
}

/// Removes a file, a symbolic link or a whole directory.
pub fn remove_if_present(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// Returns a mount point at or below `path`, which [`remove_if_present`] would empty. A symbolic link has none.
pub fn find_mount(path: &Path) -> Option<String> {
    let path = path.parent()?.canonicalize().ok()?.join(path.file_name()?);
    let table = fs::read("/proc/self/mounts").ok()?;
    let table = String::from_utf8_lossy(&table);
    let mut mounts = table.lines().filter_map(|line| Some(line.split(' ').nth(1)?.replace("\\040", " ")));
    mounts.find(|mount| Path::new(mount).starts_with(&path))
}

/// Returns what a directory contains, except for the `lost+found` of a mounted file system.
pub fn entries(directory: impl AsRef<Path>) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter(|path| !path.ends_with("lost+found")).collect()
}

fn create_directory(directory: &Path) -> io::Result<()> {
    if directory.exists() {
        return Ok(());
    }
    directory.parent().map_or(Ok(()), create_directory)?;
    fs::create_dir(directory)?;
    fs::set_permissions(directory, Permissions::from_mode(0o755))
}
