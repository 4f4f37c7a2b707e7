//! Replaces the files of a data directory as one step. Everything happens inside the directory, which can therefore be a
//! mount point or a link.
//!
//! Invariant: the new files are complete and on disk before one rename commits them. Until then the old files are
//! untouched. After a crash past that rename, the next process that opens the directory completes the replacement.

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, fchown, lchown};
use std::path::{Path, PathBuf};

/// The working directory before it is committed.
const STAGED: &str = "replacement.tmp";
/// The working directory after it is committed.
const COMMITTED: &str = "replacement";
/// The part of the working directory that is merged into the data directory.
const NEW: &str = "new";
/// The directories that are replaced instead of merged.
const REPLACED: [&str; 2] = ["db", "snapshot"];
/// The start of the name of a directory that keeps the replaced files.
const KEPT_PREFIX: &str = "damaged-";

/// A replacement in preparation. Dropping it without [`Self::commit`] discards it.
pub(in crate::storage) struct Replacement {
    data_dir: PathBuf,
    /// The user and group that own the data, if root acts for them.
    owner: Option<(u32, u32)>,
    _lock: Option<Flock<File>>,
}

impl Replacement {
    /// Starts a replacement in an existing directory, after finishing or discarding an interrupted one.
    pub(in crate::storage) fn begin(data_dir: &Path) -> io::Result<Self> {
        let mut this = Self { data_dir: data_dir.to_owned(), owner: None, _lock: lock(data_dir)? };
        install(data_dir)?;
        let _ = fs::remove_dir_all(data_dir.join(STAGED));
        DirBuilder::new().recursive(true).mode(0o700).create(this.files())?;
        let database = fs::metadata(data_dir.join("db"));
        let has_database = database.is_ok();
        let data = database.or_else(|_| fs::metadata(data_dir))?;
        match fs::metadata(this.files())?.uid() {
            user if user == data.uid() => {}
            0 => this.owner = Some((data.uid(), data.gid())),
            _ if has_database => {
                let reason = "the server could not use files that this user creates; run the command as root";
                return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
            }
            _ => {}
        }
        Ok(this)
    }

    /// Returns whether the data directory has nothing but this replacement and what a new file system has.
    pub(in crate::storage) fn is_into_empty_dir(&self) -> io::Result<bool> {
        let names = children(&self.data_dir)?;
        Ok(names.iter().all(|path| path.ends_with(STAGED) || path.ends_with("lost+found")))
    }

    /// Returns the directory for the new files, which has the layout of a data directory.
    pub(in crate::storage) fn files(&self) -> PathBuf {
        self.data_dir.join(STAGED).join(NEW)
    }

    /// Returns a directory for temporary files.
    pub(in crate::storage) fn scratch(&self) -> PathBuf {
        self.data_dir.join(STAGED)
    }

    /// Keeps the replaced files instead of deleting them. Returns the directory that will hold them.
    pub(in crate::storage) fn keep_replaced(&self, now_ms: u64) -> io::Result<PathBuf> {
        let name = format!("{KEPT_PREFIX}{now_ms}");
        DirBuilder::new().mode(0o700).create(self.files().join(&name))?;
        Ok(self.data_dir.join(name))
    }

    /// Puts the new files in place. The old database must be closed.
    pub(in crate::storage) fn commit(self) -> io::Result<()> {
        self.seal()?;
        install(&self.data_dir)
    }

    fn seal(&self) -> io::Result<()> {
        self.return_database();
        sync_tree(&self.scratch(), self.owner)?;
        fs::rename(self.scratch(), self.data_dir.join(COMMITTED))?;
        sync(&self.data_dir)
    }

    /// Gives the owner the files that RocksDB created when root opened the old database.
    fn return_database(&self) {
        let Some((user, group)) = self.owner else { return };
        let database = self.data_dir.join("db");
        // The owner controls these names, so follow no link of either kind.
        let files = if database.is_symlink() { Vec::new() } else { children(&database).unwrap_or_default() };
        for file in files {
            if fs::symlink_metadata(&file).is_ok_and(|file| file.is_file() && file.nlink() == 1) {
                let _ = lchown(file, Some(user), Some(group));
            }
        }
    }
}

impl Drop for Replacement {
    fn drop(&mut self) {
        self.return_database();
        let _ = fs::remove_dir_all(self.scratch());
    }
}

/// Finishes a replacement that was interrupted after its commit. A server calls this before it reads its directory.
///
/// # Errors
/// Fails while a replacement is running, and after a restore that was interrupted before its commit.
pub(crate) fn finish_interrupted(data_dir: &Path) -> io::Result<()> {
    let is_staged = data_dir.join(STAGED).exists();
    if !is_staged && !data_dir.join(COMMITTED).exists() {
        return Ok(());
    }
    let _lock = lock(data_dir)?;
    if is_staged && !data_dir.join("db").exists() {
        return Err(io::Error::other("a restore was interrupted; run `fairlead snapshot restore` again"));
    }
    // The leftovers contain the CA keys. If they belong to root, the next procedure removes them.
    let _ = fs::remove_dir_all(data_dir.join(STAGED));
    install(data_dir)
}

/// Excludes other replacements. Returns `None` on a file system that cannot lock a directory.
fn lock(data_dir: &Path) -> io::Result<Option<Flock<File>>> {
    match Flock::lock(File::open(data_dir)?, FlockArg::LockExclusiveNonblock) {
        Err((_, Errno::EWOULDBLOCK)) => {
            Err(io::Error::other("it is in use by a restore, recovery or repair; wait until that has finished"))
        }
        result => Ok(result.ok()),
    }
}

/// Moves the committed files into place, if there are any. It can be repeated after a crash at any point.
fn install(data_dir: &Path) -> io::Result<()> {
    let committed = data_dir.join(COMMITTED);
    if !committed.exists() {
        return Ok(());
    }
    let new = committed.join(NEW);
    if new.exists() {
        let is_kept =
            |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(KEPT_PREFIX));
        let old = children(&new)?.into_iter().find(is_kept).unwrap_or_else(|| committed.join("old"));
        for name in REPLACED.into_iter().filter(|name| new.join(name).exists() && data_dir.join(name).exists()) {
            fs::create_dir_all(&old)?;
            let [current, previous, next] = [data_dir, &old, &new].map(|parent| parent.join(name));
            if !move_away(&current, &previous)? {
                replace_contents(&current, &previous, &next)?;
            }
            sync(&old)?;
        }
        sync(data_dir)?;
        merge(&new, data_dir)?;
    }
    fs::remove_dir_all(committed)?;
    sync(data_dir)
}

/// Renames a directory. Returns `false` for a link or a mount point, whose place the operator has chosen.
fn move_away(from: &Path, to: &Path) -> io::Result<bool> {
    if from.is_symlink() {
        return Ok(false);
    }
    match fs::rename(from, to) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => Ok(false),
        result => result.map(|()| true),
    }
}

/// Copies the files of `current` to `previous`, and replaces them with those of `next`. It can be repeated after a crash.
fn replace_contents(current: &Path, previous: &Path, next: &Path) -> io::Result<()> {
    let partial = previous.with_extension("tmp");
    if !previous.exists() {
        fs::create_dir_all(&partial)?;
        copy_files(current, &partial)?;
        fs::rename(&partial, previous)?;
        sync(previous.parent().unwrap_or(previous))?;
    }
    children(current)?.iter().filter(|path| path.is_file()).try_for_each(fs::remove_file)?;
    copy_files(next, current)?;
    // One step, so that a repetition finds all of the new files or none.
    fs::rename(next, &partial)?;
    sync(next.parent().unwrap_or(next))?;
    fs::remove_dir_all(partial)
}

/// Copies the regular files of a directory, with their owner.
fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    for source in children(from)? {
        let (metadata, target) = (fs::symlink_metadata(&source)?, to.join(source.file_name().unwrap_or_default()));
        if metadata.is_file() {
            let _ = fs::remove_file(&target);
            let mut copy = File::options().write(true).create_new(true).mode(0o600).open(target)?;
            io::copy(&mut File::open(source)?, &mut copy)?;
            // Only root needs this, and only root may do it.
            let _ = fchown(&copy, Some(metadata.uid()), Some(metadata.gid()));
            copy.sync_all()?;
        }
    }
    sync(to)
}

/// Moves everything in `from` to `to`, descending into the directories that both have.
fn merge(from: &Path, to: &Path) -> io::Result<()> {
    for source in children(from)? {
        let target = to.join(source.file_name().unwrap_or_default());
        if source.is_dir() && target.is_dir() {
            merge(&source, &target)?;
        } else {
            fs::rename(source, target)?;
        }
    }
    sync(to)?;
    sync(from)
}

/// Syncs a file or directory tree and gives it to `owner`. Parents come last, so nobody else can change it meanwhile.
fn sync_tree(path: &Path, owner: Option<(u32, u32)>) -> io::Result<()> {
    if fs::symlink_metadata(path)?.is_dir() {
        children(path)?.iter().try_for_each(|child| sync_tree(child, owner))?;
    }
    if let Some((user, group)) = owner {
        lchown(path, Some(user), Some(group))?;
    }
    sync(path)
}

fn children(dir: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect()
}

fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILES: [&str; 3] = ["db/CURRENT", "snapshot/current", "pki/cluster"];

    fn fill(dir: &Path, text: &str) {
        for file in FILES.map(|file| dir.join(file)) {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        }
    }

    fn read(dir: &Path, file: &str) -> String {
        fs::read_to_string(dir.join(file)).unwrap()
    }

    #[test]
    fn committed_replacement_is_finished_after_a_crash_at_any_step() {
        let steps = [
            ("db", "replacement/new/damaged-1/db"),
            ("snapshot", "replacement/new/damaged-1/snapshot"),
            ("replacement/new/db", "db"),
            ("replacement/new/damaged-1", "damaged-1"),
            ("replacement/new/pki/cluster", "pki/cluster"),
            ("replacement/new/snapshot", "snapshot"),
        ];
        for done in 0..=steps.len() {
            let temp = tempfile::tempdir().unwrap();
            let dir = temp.path();
            fill(dir, "old");
            fs::write(dir.join("pki/peer.pem"), "key").unwrap();
            let replacement = Replacement::begin(dir).unwrap();
            fill(&replacement.files(), "new");
            let kept = replacement.keep_replaced(1).unwrap();
            replacement.seal().unwrap();
            drop(replacement);
            steps[..done].iter().for_each(|(from, to)| fs::rename(dir.join(from), dir.join(to)).unwrap());
            finish_interrupted(dir).unwrap();
            assert_eq!(FILES.map(|file| read(dir, file)), ["new"; 3], "after {done} steps");
            assert_eq!([read(&kept, "db/CURRENT"), read(dir, "pki/peer.pem")], ["old", "key"]);
            assert!(!dir.join(COMMITTED).exists());
        }
    }

    #[test]
    fn database_on_another_disk_stays_there() {
        let (temp, disk) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let dir = temp.path();
        std::os::unix::fs::symlink(disk.path(), dir.join("db")).unwrap();
        fill(dir, "old");
        fs::write(dir.join("db/000004.log"), "old").unwrap();
        let replacement = Replacement::begin(dir).unwrap();
        fill(&replacement.files(), "new");
        let kept = replacement.keep_replaced(1).unwrap();
        replacement.commit().unwrap();
        assert_eq!(children(disk.path()).unwrap(), [disk.path().join("CURRENT")]);
        assert_eq!([read(disk.path(), "CURRENT"), read(&kept, "db/000004.log")], ["new", "old"]);
        assert!(dir.join("db").is_symlink() && !dir.join(COMMITTED).exists());
    }

    #[test]
    fn uncommitted_replacement_changes_nothing_and_leaves_no_empty_cluster() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let running = Replacement::begin(dir).unwrap();
        assert!(Replacement::begin(dir).is_err() && running.files().exists());
        assert!(finish_interrupted(dir).unwrap_err().to_string().contains("in use"));
        drop(running);
        fill(&dir.join(STAGED).join(NEW), "new");
        assert!(finish_interrupted(dir).unwrap_err().to_string().contains("restore was interrupted"));
        fill(dir, "old");
        finish_interrupted(dir).unwrap();
        assert_eq!(FILES.map(|file| read(dir, file)), ["old"; 3]);
    }
}
