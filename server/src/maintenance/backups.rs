//! Scheduled backups. A member with a backup directory periodically writes the whole state to a file there, and deletes
//! the oldest files beyond the retention count.
//!
//! Invariant: a file with its final name is complete and synced, and only files of this member and cluster are deleted.

use crate::raft::Consensus;
use crate::runtime::alarms::Alarms;
use crate::runtime::time::now_ms;
use crate::storage::backup;
use crate::storage::disk::free_disk_bytes;
use crate::storage::encryption::Recipients;
use fairlead_proto::fs::AtomicFile;
use fairlead_proto::v1::BackupStatus;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::maintenance::backups::*;

const SUFFIX: &str = ".snapshot";
/// Follows [`SUFFIX`] in the name of an encrypted backup.
const ENCRYPTED_SUFFIX: &str = ".age";
const PARTIAL_SUFFIX: &str = ".partial";
/// The format of the time in a file name, which sorts chronologically.
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";
/// The maximum and minimum interval between checks for whether a backup is due.
const CHECK_INTERVAL_BOUNDS: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(1));
/// The longest time until another attempt, after one that failed because the member had no quorum or no cluster yet.
const QUORUM_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Timeout for the linearizable read that confirms that the state is current.
const QUORUM_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// A backup that takes this long raises the alarm.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);

/// When and where to write backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule {
    /// The backup directory. Created if it does not exist.
    pub folder: PathBuf,
    /// The interval between backups.
    pub every: Duration,
    /// How many of the newest backups to keep. At least one is always kept.
    pub keep: usize,
}

/// The server's other settings that concern its backups.
#[derive(Clone, Default)]
pub(crate) struct Options {
    /// If set, the backups are encrypted.
    pub recipients: Option<Recipients>,
    pub cluster_domain: String,
    pub data_dir: PathBuf,
    /// The free bytes on the data directory's disk below which the cluster rejects writes.
    pub min_free: u64,
}

/// Generates and parses the backup file names of one member of one cluster.
#[derive(Clone)]
struct BackupNaming {
    /// The prefix of the file names.
    prefix: String,
}

/// A backup file.
#[derive(Clone, Debug, PartialEq, Eq)]
struct BackupFile {
    name: String,
    /// The time in its name, in [`TIME_FORMAT`].
    time: String,
    revision: u64,
    is_encrypted: bool,
}

impl BackupNaming {
    fn new(cluster: &str, member: &str) -> Self {
        Self { prefix: format!("fairlead-{cluster}-{member}-") }
    }

    /// Returns the file name for a backup, which contains its time to the second and its revision.
    fn file_name(&self, at: jiff::Timestamp, revision: u64, is_encrypted: bool) -> String {
        let encrypted_suffix = if is_encrypted { ENCRYPTED_SUFFIX } else { "" };
        format!("{}{}-r{revision}{SUFFIX}{encrypted_suffix}", self.prefix, at.strftime(TIME_FORMAT))
    }

    /// Parses a file name. Returns `None` unless it is a backup of this member and cluster.
    fn parse(&self, name: &str) -> Option<BackupFile> {
        let stem = name.strip_suffix(ENCRYPTED_SUFFIX);
        let rest = stem.unwrap_or(name).strip_prefix(&self.prefix)?.strip_suffix(SUFFIX)?;
        let (time, revision) = rest.split_once("-r")?;
        let is_time = time.len() == 16 && time.bytes().all(|byte| byte.is_ascii_digit() || b"TZ".contains(&byte));
        let revision = revision.parse().ok().filter(|_| is_time)?;
        Some(BackupFile { name: name.to_owned(), time: time.to_owned(), revision, is_encrypted: stem.is_some() })
    }
}

/// Sorts backups from the oldest to the newest. Those dated after `now` come first: a clock was wrong, and they would
/// otherwise displace every new backup.
fn oldest_first(mut backups: Vec<BackupFile>, now: jiff::Timestamp) -> Vec<BackupFile> {
    let now = now.strftime(TIME_FORMAT).to_string();
    backups
        .sort_by_cached_key(|backup| (backup.time <= now, backup.time.clone(), backup.revision, backup.is_encrypted));
    backups
}

/// Returns the backups to delete so that `keep` remain, oldest first.
fn backups_to_prune(backups: Vec<BackupFile>, keep: usize, now: jiff::Timestamp) -> Vec<BackupFile> {
    let mut backups = oldest_first(backups, now);
    backups.truncate(backups.len().saturating_sub(keep.max(1)));
    backups
}

/// Writes backups on schedule until cancelled, and raises the `backup` alarm while they fail or hang. Keeps `status` up
/// to date.
pub(crate) async fn run_with(
    consensus: Consensus,
    schedule: Schedule,
    options: Options,
    alarms: Arc<Alarms>,
    status: watch::Sender<BackupStatus>,
    cancel: CancellationToken,
) {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let directory = schedule.folder.display().to_string();
    status.send_replace(BackupStatus { directory, interval_ms: millis(schedule.every), newest_ms: 0 });
    // The revision would not do, because changes of roles, tokens, CAs and members take none.
    let mut saved_digest = None;
    let check_interval = (schedule.every / 10).clamp(CHECK_INTERVAL_BOUNDS.1, CHECK_INTERVAL_BOUNDS.0);
    let (name, folder) = (consensus.status().name, schedule.folder.display());
    let alarm_message = |error: String| format!("{name}: failed to write a backup to {folder}: {error}");
    loop {
        // The attempt goes on, because another would only block another thread.
        let report_stall = async {
            tokio::time::sleep(STALL_TIMEOUT).await;
            alarms.set("backup", Some(alarm_message(format!("not finished after {} s", STALL_TIMEOUT.as_secs()))));
            std::future::pending::<()>().await;
        };
        let result = tokio::select! {
            () = cancel.cancelled() => return,
            () = report_stall => continue,
            result = back_up_if_due(&consensus, &schedule, options.clone(), saved_digest.as_deref()) => result,
        };
        let set_age = |age| status.send_modify(|status| status.newest_ms = now_ms().saturating_sub(millis(age)));
        let (problem, delay) = match result {
            Ok(Attempt::NotDue { age }) => {
                set_age(age);
                (None, check_interval)
            }
            Ok(Attempt::Saved { digest }) => {
                saved_digest = Some(digest);
                set_age(Duration::ZERO);
                (None, check_interval)
            }
            Ok(Attempt::NoCluster) => (None, QUORUM_RETRY_DELAY),
            Ok(Attempt::NoQuorum(reason)) => (Some(reason), QUORUM_RETRY_DELAY),
            Err(error) => (Some(error), check_interval),
        };
        alarms.set("backup", problem.map(alarm_message));
        tokio::select! {
            () = cancel.cancelled() => return,
            () = tokio::time::sleep(delay) => {}
        }
    }
}

/// How an attempt to back up has ended, unless it was with an error of the disk.
enum Attempt {
    /// The cluster is not initialized yet, or this member has not received it.
    NoCluster,
    /// The newest backup has this age.
    NotDue {
        age: Duration,
    },
    NoQuorum(String),
    /// The newest backup has the state with this digest.
    Saved {
        digest: String,
    },
}

/// Writes a backup if one is due. `saved_digest` is that of the state in the last one that this process has written.
async fn back_up_if_due(
    consensus: &Consensus,
    schedule: &Schedule,
    options: Options,
    saved_digest: Option<&str>,
) -> Result<Attempt, String> {
    let cluster = consensus.local_snapshot().state.settings().cluster_id.clone();
    if cluster.is_empty() {
        return Ok(Attempt::NoCluster);
    }
    let naming = BackupNaming::new(&cluster, &consensus.status().name);
    let folder = schedule.folder.clone();
    let (listed_folder, listed_naming, is_encrypted) = (folder.clone(), naming.clone(), options.recipients.is_some());
    let (newest, least_age) = off_runtime(move || find_newest(&listed_folder, &listed_naming, is_encrypted)).await?;
    if let Some(age) = least_age.filter(|age| *age < schedule.every) {
        return Ok(Attempt::NotDue { age });
    }
    match tokio::time::timeout(QUORUM_READ_TIMEOUT, consensus.read()).await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => return Ok(Attempt::NoQuorum(error.to_string())),
        Err(_) => {
            return Ok(Attempt::NoQuorum("timed out waiting for a quorum to confirm that the state is current".into()));
        }
    }
    let (snapshot, position) = consensus.snapshot_with_position();
    let revision = snapshot.state.revision();
    let digest = snapshot.state.digest_hex();
    let is_unchanged = saved_digest == Some(&digest);
    let keep = schedule.keep;
    let work = move || -> io::Result<()> {
        if let Some(newest) = newest.filter(|newest| is_unchanged && newest.revision == revision) {
            // The state is unchanged, so mark the existing backup as fresh instead of writing another.
            return File::open(folder.join(newest.name))?.set_modified(SystemTime::now());
        }
        let now = jiff::Timestamp::now();
        let write = |output: &mut dyn io::Write| {
            backup::write_with_domain(output, &snapshot, position, &options.cluster_domain)
        };
        let mut size = ByteCount(0);
        write(&mut size)?;
        make_room(&folder, &oldest_first(list_backups(&folder, &naming)?, now), size.0, &options)?;
        let name = naming.file_name(now, revision, is_encrypted);
        write_atomically(&folder, &name, |file| match &options.recipients {
            None => write(file),
            Some(recipients) => {
                let (mut encrypted, _) = recipients.encrypt(file)?;
                write(&mut encrypted)?;
                encrypted.finish()
            }
        })?;
        tracing::info!(revision, file = %folder.join(&name).display(), "wrote a backup");
        for pruned in backups_to_prune(list_backups(&folder, &naming)?, keep, now) {
            fs::remove_file(folder.join(pruned.name))?;
        }
        Ok(())
    };
    off_runtime(work).await.map(|()| Attempt::Saved { digest })
}

/// Counts what is written to it.
struct ByteCount(u64);

impl io::Write for ByteCount {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Deletes old `backups` early if a new one of `size` bytes would use the space that the database needs.
fn make_room(folder: &Path, backups: &[BackupFile], size: u64, options: &Options) -> io::Result<()> {
    let device = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.dev());
    if device(folder) != device(&options.data_dir) {
        return Ok(());
    }
    // The database must be able to grow until the next backup.
    let reserve = options.min_free.saturating_add(options.min_free / 4);
    let missing = reserve.saturating_add(size).saturating_sub(free_disk_bytes(folder)?);
    let paths: Vec<PathBuf> = backups.iter().map(|backup| folder.join(&backup.name)).collect();
    let sizes: Vec<u64> = paths.iter().map(|path| fs::metadata(path).map_or(0, |metadata| metadata.len())).collect();
    let count = count_to_delete(&sizes, missing).ok_or_else(|| {
        io::Error::other(
            "it would leave too little above --min-free-mib; free up space, or put --backup-dir on another disk",
        )
    })?;
    for path in &paths[..count] {
        tracing::warn!(file = %path.display(), "deleting a backup early, because the disk is low on space");
        fs::remove_file(path)?;
    }
    Ok(())
}

/// Returns how many of the oldest files free `missing` bytes, or `None` if that takes the newest one too.
fn count_to_delete(sizes: &[u64], missing: u64) -> Option<usize> {
    (0..sizes.len().max(1)).find(|count| sizes[..*count].iter().sum::<u64>() >= missing)
}

async fn off_runtime<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> Result<T, String> {
    tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
}

/// Returns the newest backup if it is of the wanted kind, and the time since any backup of that kind was modified.
///
/// Switching encryption on or off therefore makes a backup due. Retention counts both kinds.
fn find_newest(
    folder: &Path,
    naming: &BackupNaming,
    is_encrypted: bool,
) -> io::Result<(Option<BackupFile>, Option<Duration>)> {
    let mut backups = oldest_first(list_backups(folder, naming)?, jiff::Timestamp::now());
    let wanted = backups.iter().filter(|backup| backup.is_encrypted == is_encrypted);
    // Files with a modification time in the future are ignored: the clock was wrong when they were written.
    let least_age = wanted.filter_map(|backup| age(&folder.join(&backup.name))).min();
    Ok((backups.pop().filter(|backup| backup.is_encrypted == is_encrypted), least_age))
}

/// Lists this member's backups, creating the directory if necessary and deleting its unfinished files.
fn list_backups(folder: &Path, naming: &BackupNaming) -> io::Result<Vec<BackupFile>> {
    if !folder.is_dir() {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    }
    let mut backups = Vec::new();
    for entry in fs::read_dir(folder)? {
        let name = entry?.file_name();
        let Some(name) = name.to_str() else { continue };
        // A member writes one backup at a time, so a partial file is left over from a crash.
        if name.strip_suffix(PARTIAL_SUFFIX).is_some_and(|final_name| naming.parse(final_name).is_some()) {
            fs::remove_file(folder.join(name))?;
        }
        backups.extend(naming.parse(name));
    }
    Ok(backups)
}

/// Returns the time since `file` was modified, or `None` if that is unknown or in the future.
fn age(file: &Path) -> Option<Duration> {
    fs::metadata(file).and_then(|metadata| metadata.modified()).ok()?.elapsed().ok()
}

/// Writes a file atomically: to a temporary name, synced, then renamed. Only the owner can read it, because a backup
/// contains the CA keys.
fn write_atomically(
    folder: &Path,
    name: &str,
    fill: impl Fn(&mut BufWriter<&File>) -> io::Result<()>,
) -> io::Result<()> {
    let new = AtomicFile::create(folder.join(format!("{name}{PARTIAL_SUFFIX}")), 0o600)?;
    let mut writer = BufWriter::with_capacity(256 * 1024, new.file());
    fill(&mut writer)?;
    writer.flush()?;
    drop(writer);
    new.commit(&folder.join(name)).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn makes_room_with_the_oldest_backups_but_never_the_newest() {
        let counts = [0, 10, 11, 30, 31].map(|missing| count_to_delete(&[10, 20, 40], missing));
        assert_eq!(counts, [Some(0), Some(1), Some(2), Some(2), None]);
        assert_eq!([0, 1].map(|missing| count_to_delete(&[], missing)), [Some(0), None]);
    }

    #[test]
    fn prunes_only_own_oldest_backups() {
        let naming = BackupNaming::new("c1", "n1");
        let at = |second: i64| jiff::Timestamp::from_second(1_800_000_000 + second).unwrap();
        let names: Vec<String> = (0..5)
            .map(|round| naming.file_name(at(round * 100_000), 7 + u64::from(round % 2 == 0), round % 2 == 1))
            .collect();
        assert_eq!(names[0], "fairlead-c1-n1-20270115T080000Z-r8.snapshot");
        assert!(names[1].ends_with("-r7.snapshot.age"));
        let backups: Vec<BackupFile> = names.iter().rev().map(|name| naming.parse(name).unwrap()).collect();
        let pruned_at = |keep: usize, now| {
            backups_to_prune(backups.clone(), keep, at(now)).into_iter().map(|file| file.name).collect::<Vec<_>>()
        };
        let pruned = |keep: usize| pruned_at(keep, 400_000);
        assert_eq!(pruned_at(3, 200_000), names[3..], "backups from the future do not displace the newest");
        assert!(!pruned_at(1, 200_000).contains(&names[2]));
        assert_eq!(pruned(3), names[..2]);
        assert_eq!(pruned(9), [""; 0]);
        assert_eq!(pruned(0), names[..4], "at least one backup is kept");
        for other in [
            "fairlead-c1-n2-20270115T080000Z-r8.snapshot",
            "fairlead-c2-n1-20270115T080000Z-r8.snapshot",
            "fairlead-c1-n1-b-20270115T080000Z-r8.snapshot",
            "fairlead-c1-n1-20270115T080000Z-r8.snapshot.partial",
            "fairlead-c1-n1-before-r8.snapshot",
            "fairlead-c1-n1-20270115T080000Z-r8.age",
            "notes.txt",
        ] {
            assert_eq!(naming.parse(other), None, "{other}");
        }
    }

    #[test]
    fn removes_own_partial_files_and_ignores_future_timestamps() {
        let dir = tempfile::tempdir().unwrap();
        let naming = BackupNaming::new("c1", "n1");
        let name = "fairlead-c1-n1-20990115T080000Z-r8.snapshot";
        let other_members_file = "fairlead-c1-n2-20270115T080000Z-r8.snapshot.partial";
        for name in [
            name,
            other_members_file,
            "fairlead-c1-n1-20270115T080000Z-r8.snapshot.partial",
            "fairlead-c1-n1-20270115T080000Z-r8.snapshot.age.partial",
        ] {
            fs::write(dir.path().join(name), "x").unwrap();
        }
        assert_eq!(list_backups(dir.path(), &naming).unwrap().len(), 1);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "another member's partial file is kept");
        assert!(age(&dir.path().join(name)).is_some());
        let future = SystemTime::now() + Duration::from_secs(1_000_000);
        File::open(dir.path().join(name)).unwrap().set_modified(future).unwrap();
        assert_eq!(age(&dir.path().join(name)), None);
    }

    #[test]
    fn failed_write_leaves_no_file() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let full = |_: &mut BufWriter<&File>| Err(io::Error::other("no space left"));
        assert!(write_atomically(dir.path(), "a", full).is_err());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        write_atomically(dir.path(), "a", |file| file.write_all(b"x")).unwrap();
        assert_eq!(fs::read(dir.path().join("a")).unwrap(), b"x");
        assert_eq!(fs::metadata(dir.path().join("a")).unwrap().permissions().mode() & 0o777, 0o600);
    }
}
