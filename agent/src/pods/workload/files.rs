//! Discovers workloads in a directory of manifests. The directory is scanned after inotify events and also
//! periodically.
//!
//! Invariant: an unreadable or invalid file never removes a pod. Its last valid contents stay in use, and if there are
//! none, its pods are left unchanged. A file counts as removed only after it has been missing for a second, because
//! editors remove files briefly while saving. A file or directory that does not respond is treated as unchanged.

use crate::host::boot::Boot;
use crate::pods::workload::ScanResult;
use crate::pods::workload::bound::{BoundWorkload, BoundWorkloads, Coverage};
use crate::pods::workload::containers::link::Requests;
use crate::pods::workload::desired::{SourceSnapshot, UNREADABLE_GRACE_MS, Workload, WorkloadState};
use crate::pods::workload::directory_watch::DirectoryWatch;
use crate::pods::workload::spec::{self, Declared};
use crate::runtime::disk_worker::DiskWorker;
use fairlead_proto::model::workload::Source;
use fairlead_proto::tasks::output_or_log;
use nix::sys::inotify::{AddWatchFlags, InotifyEvent};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata, OpenOptions};
use std::io::{self, Read as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::{mpsc, watch};

/// Maximum size of a manifest file.
pub const MAX_FILE_BYTES: u64 = 256 * 1024;
/// Maximum number of files that are read.
pub const MAX_FILES: usize = 1_000;
/// Interval between scans in the absence of inotify events.
const SCAN_INTERVAL: Duration = Duration::from_secs(30);
/// Interval between scans while the directory does not exist.
const MISSING_DIR_INTERVAL: Duration = Duration::from_secs(1);
/// How long a file must be missing before it counts as removed.
const REMOVAL_DELAY: Duration = Duration::from_secs(1);
/// A file modified more recently than this may be incomplete, unless its writer is known to have closed it.
const SETTLE_TIME: Duration = Duration::from_millis(500);
/// Delay after an event, so that a burst of changes causes one scan.
const DEBOUNCE: Duration = Duration::from_millis(20);
/// How long a scan waits for the directory or a file, and the interval between scans while one does not respond.
const READ_WAIT: Duration = Duration::from_secs(3);

const MANIFEST_SUFFIXES: [&str; 3] = [".yaml", ".yml", ".json"];
/// The names of files that a person or a program has set aside, or is still writing, have one of these parts.
const SET_ASIDE: [&str; 16] = [
    "~",
    "#",
    ".bak",
    ".backup",
    ".orig",
    ".old",
    ".save",
    ".disabled",
    ".off",
    ".example",
    ".sample",
    ".tmp",
    ".new",
    ".dpkg-",
    ".rpm",
    ".ucf-",
];

/// Scans the manifest directory and caches each file's last valid contents.
pub struct DirectoryScanner {
    dir: PathBuf,
    /// The run ID of workloads in files. It names the boot, because a reboot is the only restart that the agent can
    /// detect for them.
    boot_name: String,
    cache: BTreeMap<String, CachedFile>,
    disk: DiskWorker,
    /// Whether the directory could be read when it last responded.
    is_readable: bool,
    /// Since when the scans have failed.
    failing_since: Option<Instant>,
}

/// The cached state of one file.
#[derive(Default)]
struct CachedFile {
    stamp: Option<FileStamp>,
    /// The file's last valid contents; `None` if it has never been valid.
    specs: Option<Vec<Declared>>,
    problem: Option<String>,
    missing_since: Option<Instant>,
    /// Each file has its own, because a link may lead to another file system.
    disk: Option<DiskWorker>,
}

/// File metadata that changes when a file is written. Replacing it by a rename changes the inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileStamp {
    device: u64,
    inode: u64,
    bytes: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

impl FileStamp {
    fn from_metadata(metadata: &Metadata) -> Self {
        Self {
            device: metadata.dev(),
            inode: metadata.ino(),
            bytes: metadata.len(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        }
    }
}

/// The result of checking one file.
enum FileCheck {
    /// The file is unchanged.
    Unchanged,
    /// The file may still be being written, so check it again soon.
    Unsettled,
    /// The file changed, and this is its complete text.
    Changed(FileStamp, String),
    /// The file cannot be read.
    Unreadable(Option<FileStamp>, String),
}

impl DirectoryScanner {
    /// Creates a scanner for `dir`.
    #[must_use]
    pub fn new(dir: PathBuf) -> Self {
        Self {
            disk: reader_of(&dir),
            dir,
            boot_name: Boot::current().name(),
            cache: BTreeMap::new(),
            is_readable: false,
            failing_since: None,
        }
    }

    /// Scans the directory and rereads the files that changed. `complete` names the files whose writer is known to have
    /// finished. Also returns the delay until the next scan, if one is needed sooner than usual.
    pub fn scan(&mut self, complete: &BTreeSet<String>) -> (Result<SourceSnapshot, String>, Option<Duration>) {
        let dir = self.dir.clone();
        let Some(listed) = self.disk.run(move || manifest_names(&dir)) else {
            return (self.last_snapshot(), Some(READ_WAIT));
        };
        self.is_readable = listed.is_ok();
        let mut names = match listed {
            Ok(names) => names,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return (Err(format!("directory {} does not exist", self.dir.display())), Some(MISSING_DIR_INTERVAL));
            }
            Err(error) => return (Err(format!("{}: {error}", self.dir.display())), None),
        };
        let mut snapshot = SourceSnapshot::default();
        for name in names.split_off(MAX_FILES.min(names.len())).into_iter().filter(|name| is_manifest(name)) {
            snapshot
                .problems
                .push((name.clone(), format!("ignored: the directory has more than {MAX_FILES} manifest files")));
            snapshot.unknown.insert(name);
        }
        let mut rescan_after = self.evict_missing(&names);
        for name in &names {
            let entry = self.cache.entry(name.clone()).or_default();
            entry.missing_since = None;
            let (path, stamp, is_complete) = (self.dir.join(name), entry.stamp, complete.contains(name));
            let disk = entry.disk.get_or_insert_with(|| reader_of(&path));
            let checked = disk.run(move || check_file(&path, stamp, is_complete)).unwrap_or_else(|| {
                rescan_after = rescan_after.or(Some(READ_WAIT));
                FileCheck::Unreadable(None, "the file does not respond".to_owned())
            });
            match checked {
                FileCheck::Unchanged => {}
                FileCheck::Unsettled => rescan_after = Some(rescan_after.unwrap_or(SETTLE_TIME).min(SETTLE_TIME)),
                FileCheck::Unreadable(stamp, message) => {
                    entry.stamp = stamp;
                    entry.problem = Some(message);
                }
                FileCheck::Changed(stamp, text) => {
                    entry.stamp = Some(stamp);
                    match spec::parse_declarations(&text) {
                        Ok(specs) => {
                            entry.specs = Some(specs);
                            entry.problem = None;
                        }
                        Err(message) => entry.problem = Some(message),
                    }
                }
            }
        }
        for (name, entry) in &self.cache {
            entry.add_to_snapshot(name, &self.boot_name, &mut snapshot);
        }
        (Ok(snapshot), rescan_after)
    }

    /// Returns the workloads that are bound to containers, given the result of the last scan. Like other workloads, they
    /// outlast an unreadable directory by [`UNREADABLE_GRACE_MS`].
    fn bound_workloads(&mut self, result: &Result<SourceSnapshot, String>) -> BoundWorkloads {
        self.failing_since = result.is_err().then(|| self.failing_since.unwrap_or_else(Instant::now));
        let is_complete = result.as_ref().is_ok_and(|snapshot| snapshot.unknown.is_empty());
        let mut bound = BoundWorkloads { coverage: Coverage::Complete, ..BoundWorkloads::default() };
        if self.failing_since.is_some_and(|since| since.elapsed() >= Duration::from_millis(UNREADABLE_GRACE_MS)) {
            return bound;
        }
        if !is_complete {
            bound.coverage = Coverage::Partial;
        }
        for (file, entry) in self.cache.iter().filter(|(name, _)| is_manifest(name)) {
            for (container, form) in entry.specs.iter().flatten().filter_map(|declared| declared.binding.clone()) {
                bound.by_container.entry(container).or_default().push(BoundWorkload { file: file.clone(), form });
            }
        }
        bound
    }

    /// Returns the result of a scan while the directory does not respond.
    fn last_snapshot(&self) -> Result<SourceSnapshot, String> {
        let problem = format!("directory {} does not respond", self.dir.display());
        if !self.is_readable {
            return Err(problem);
        }
        let mut snapshot = SourceSnapshot::default();
        snapshot.problems.push((String::new(), format!("{problem} (its pods stay as they are)")));
        self.cache.iter().for_each(|(name, entry)| entry.add_to_snapshot(name, &self.boot_name, &mut snapshot));
        Ok(snapshot)
    }

    /// Evicts files that have been missing for [`REMOVAL_DELAY`]. Returns the time until the next one is due.
    fn evict_missing(&mut self, names: &[String]) -> Option<Duration> {
        let now = Instant::now();
        let mut rescan_after = None;
        self.cache.retain(|name, entry| {
            if names.contains(name) {
                return true;
            }
            let missing_for = now.saturating_duration_since(*entry.missing_since.get_or_insert(now));
            let remaining = REMOVAL_DELAY.saturating_sub(missing_for);
            if !remaining.is_zero() {
                rescan_after = Some(rescan_after.unwrap_or(remaining).min(remaining));
            }
            !remaining.is_zero()
        });
        rescan_after
    }
}

impl CachedFile {
    fn add_to_snapshot(&self, name: &str, boot_name: &str, snapshot: &mut SourceSnapshot) {
        if !is_manifest(name) {
            let has_workloads = self.problem.is_none() && self.specs.as_ref().is_some_and(|specs| !specs.is_empty());
            if has_workloads && self.missing_since.is_none() {
                let problem = "ignored: the name of a workload file must end in .yaml, .yml or .json";
                snapshot.problems.push((name.to_owned(), problem.to_owned()));
            }
            return;
        }
        if let Some(problem) = &self.problem {
            let consequence =
                if self.specs.is_some() { "the last valid version stays in use" } else { "its pods stay as they are" };
            snapshot.problems.push((name.to_owned(), format!("{problem} ({consequence})")));
        }
        let Some(specs) = &self.specs else {
            snapshot.unknown.insert(name.to_owned());
            return;
        };
        let workload = |declared: &Declared| Workload {
            origin: name.to_owned(),
            form: declared.spec.clone(),
            state: WorkloadState::Running(None),
            run: boot_name.to_owned(),
        };
        snapshot.workloads.extend(specs.iter().filter(|declared| declared.binding.is_none()).map(workload));
    }
}

fn reader_of(path: &Path) -> DiskWorker {
    DiskWorker::new(format!("reading {}", path.display()), READ_WAIT)
}

fn is_manifest(name: &str) -> bool {
    let name = name.to_lowercase();
    MANIFEST_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
}

/// Returns the names of the manifests in `dir`, sorted, followed by those of the files that may be misnamed ones. Skips
/// hidden files, such as editors' temporary files and the directories used for atomic swaps.
fn manifest_names(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        // A name that is not UTF-8 is then reported as a file that cannot be read.
        let name = entry?.file_name().to_string_lossy().into_owned();
        let is_set_aside = SET_ASIDE.iter().any(|part| name.contains(part));
        if !name.starts_with('.') && (is_manifest(&name) || !is_set_aside) {
            names.push(name);
        }
    }
    names.sort_by_cached_key(|name| (!is_manifest(name), name.clone()));
    Ok(names)
}

fn check_file(path: &Path, previous: Option<FileStamp>, complete: bool) -> FileCheck {
    let metadata = match fs::metadata(path) {
        Ok(metadata) => metadata,
        Err(error) => return FileCheck::Unreadable(None, format!("cannot read the file: {error}")),
    };
    let stamp = FileStamp::from_metadata(&metadata);
    if previous == Some(stamp) {
        return FileCheck::Unchanged;
    }
    if !metadata.is_file() {
        return FileCheck::Unreadable(Some(stamp), "not a regular file".to_owned());
    }
    let age = metadata.modified().ok().and_then(|modified| SystemTime::now().duration_since(modified).ok());
    if !complete && age.is_some_and(|age| age < SETTLE_TIME) {
        return FileCheck::Unsettled;
    }
    if stamp.bytes > MAX_FILE_BYTES {
        return FileCheck::Unreadable(
            Some(stamp),
            format!("the file has {} bytes; the limit is {MAX_FILE_BYTES}", stamp.bytes),
        );
    }
    match read_file(path) {
        Ok(bytes) if fs::metadata(path).is_ok_and(|current| FileStamp::from_metadata(&current) == stamp) => {
            match fairlead_proto::text::decode(&bytes) {
                Ok(text) => FileCheck::Changed(stamp, text),
                Err(error) => FileCheck::Unreadable(Some(stamp), error.to_string()),
            }
        }
        Ok(_) => FileCheck::Unsettled,
        Err(error) => FileCheck::Unreadable(None, format!("cannot read the file: {error}")),
    }
}

fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    // Do not block if the file has been replaced by a FIFO since it was checked.
    let file = OpenOptions::new().read(true).custom_flags(nix::libc::O_NONBLOCK | nix::libc::O_CLOEXEC).open(path)?;
    let mut bytes = Vec::new();
    file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Returns the changes that start a scan.
fn watched_changes() -> AddWatchFlags {
    AddWatchFlags::IN_CLOSE_WRITE
        | AddWatchFlags::IN_MOVED_TO
        | AddWatchFlags::IN_MOVED_FROM
        | AddWatchFlags::IN_CREATE
        | AddWatchFlags::IN_DELETE
        | AddWatchFlags::IN_ATTRIB
        | AddWatchFlags::IN_DELETE_SELF
        | AddWatchFlags::IN_MOVE_SELF
        | AddWatchFlags::IN_ONLYDIR
}

/// Returns the files whose writers have finished.
fn completed_files(events: &[InotifyEvent]) -> BTreeSet<String> {
    let completion_flags = AddWatchFlags::IN_CLOSE_WRITE | AddWatchFlags::IN_MOVED_TO;
    let names =
        events.iter().filter(|event| event.mask.intersects(completion_flags)).filter_map(|event| event.name.clone());
    names.filter_map(|name| name.into_string().ok()).collect()
}

/// Returns the task that scans `dir` and sends the results until the receiver is dropped. The workloads that are bound to
/// containers go to the `engines` instead, which from now on wait for them.
pub(super) fn watch(
    dir: PathBuf,
    boot_name: String,
    scan_sender: mpsc::Sender<ScanResult>,
    engines: watch::Sender<Requests>,
) -> impl Future<Output = ()> {
    publish(&engines, BoundWorkloads { coverage: Coverage::Pending, ..BoundWorkloads::default() });
    run(dir, boot_name, scan_sender, engines)
}

fn publish(engines: &watch::Sender<Requests>, bound: BoundWorkloads) {
    engines.send_if_modified(|requests| std::mem::replace(&mut requests.bound, Arc::new(bound)) != requests.bound);
}

async fn run(dir: PathBuf, boot_name: String, scan_sender: mpsc::Sender<ScanResult>, engines: watch::Sender<Requests>) {
    let (watcher, disk) = (DirectoryWatch::open().map(Arc::new), reader_of(&dir));
    if let Err(error) = &watcher {
        tracing::warn!(%error, "inotify is unavailable; polling workload files every {} s", SCAN_INTERVAL.as_secs());
    }
    let mut files = DirectoryScanner { boot_name, ..DirectoryScanner::new(dir.clone()) };
    let (mut complete, mut last_error) = (BTreeSet::new(), String::new());
    let mut is_watch_failure_logged = false;
    loop {
        // Add the watch before scanning, so that no change is missed.
        if let Ok(watcher) = &watcher {
            let (watcher, dir) = (watcher.clone(), dir.clone());
            match disk.run_async(move || watcher.add(&dir, watched_changes())).await {
                Some(Ok(())) => is_watch_failure_logged = false,
                Some(Err(error)) if error.kind() != io::ErrorKind::NotFound && !is_watch_failure_logged => {
                    tracing::warn!(%error, "failed to watch workload files; polling every {} s", SCAN_INTERVAL.as_secs());
                    is_watch_failure_logged = true;
                }
                // The scan reports a directory that is missing or hangs.
                Some(Err(_)) | None => {}
            }
        }
        let scanned = tokio::task::spawn_blocking(move || {
            let scanned = files.scan(&complete);
            (files, scanned)
        });
        let Some((scanner, (result, rescan_after))) = output_or_log("workload file scan", scanned.await) else {
            return;
        };
        files = scanner;
        complete = BTreeSet::new();
        publish(&engines, files.bound_workloads(&result));
        // Send a repeated error, such as a missing directory, only once.
        let scan_error = result.as_ref().err().cloned().unwrap_or_default();
        let is_repeat = !scan_error.is_empty() && scan_error == last_error;
        last_error = scan_error;
        if !is_repeat && scan_sender.send(ScanResult::new(Source::File, result)).await.is_err() {
            return;
        }
        let wait = rescan_after.unwrap_or(SCAN_INTERVAL);
        let changed = async {
            match &watcher {
                Ok(watcher) => watcher.events().await,
                Err(_) => std::future::pending().await,
            }
        };
        tokio::select! {
            () = scan_sender.closed() => return,
            () = tokio::time::sleep(wait) => {}
            changed = changed => {
                // Without the events, the scan only has to wait for the files to settle.
                complete = completed_files(&changed.unwrap_or_default());
                tokio::time::sleep(DEBOUNCE).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEB: &str = "name: web\nports: [8080]\n";

    fn all_manifests(dir: &Path) -> BTreeSet<String> {
        manifest_names(dir).unwrap_or_default().into_iter().collect()
    }

    #[test]
    fn workload_file_is_read_or_reported_unless_it_is_set_aside() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["web.YAML", "web.yaml.txt", "web", "web.yaml.bak", "web.yaml~"] {
            fs::write(dir.path().join(name), WEB).unwrap();
        }
        fs::write(dir.path().join("check.sh"), "#!/bin/sh\nexit 0\n").unwrap();
        let snapshot = scan(&mut DirectoryScanner::new(dir.path().to_owned())).unwrap();
        assert_eq!(Vec::from_iter(snapshot.workloads.iter().map(|workload| &workload.origin)), ["web.YAML"]);
        assert_eq!(Vec::from_iter(snapshot.problems.iter().map(|(name, _)| name)), ["web", "web.yaml.txt"]);
    }

    /// Scans as if inotify had reported every file as complete.
    fn scan(files: &mut DirectoryScanner) -> Result<SourceSnapshot, String> {
        let complete = all_manifests(&files.dir.clone());
        files.scan(&complete).0
    }

    fn summarize(snapshot: &SourceSnapshot) -> (Vec<String>, Vec<String>, Vec<String>) {
        let name = |workload: &Workload| workload.form.pod.metadata.clone().unwrap_or_default().name;
        (
            snapshot.workloads.iter().map(name).collect(),
            snapshot.problems.iter().map(|(origin, error)| format!("{origin}: {error}")).collect(),
            snapshot.unknown.iter().cloned().collect(),
        )
    }

    #[test]
    fn invalid_file_keeps_last_valid_version_or_existing_pods() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        fs::write(path("web.yaml"), WEB).unwrap();
        fs::write(path("old.yaml"), "name: [").unwrap();
        fs::write(path(".web.yaml.swp"), "x").unwrap();
        fs::write(path("README"), "x").unwrap();
        let mut files = DirectoryScanner::new(dir.path().into());
        let (names, problems, unknown) = summarize(&scan(&mut files).unwrap());
        assert_eq!((names, unknown), (vec!["web".to_owned()], vec!["old.yaml".to_owned()]));
        assert!(problems.len() == 1 && problems[0].ends_with("(its pods stay as they are)"), "{problems:?}");
        for broken in
            ["name: web\nport: [1]\n", "name: web\nports: [8080", "", "\u{0}", "kind: Service\napiVersion: v1\n"]
        {
            fs::write(path("web.yaml"), broken).unwrap();
            let (names, problems, _) = summarize(&scan(&mut files).unwrap());
            assert_eq!(names, ["web"], "{broken}");
            assert!(
                problems.iter().any(|problem| problem.starts_with("web.yaml: ") && problem.contains("stays")),
                "{problems:?}"
            );
        }
        fs::write(path("web.yaml"), b"name: \xff").unwrap();
        assert!(summarize(&scan(&mut files).unwrap()).1.iter().any(|problem| problem.contains("UTF-8")));
        fs::write(path("web.yaml"), vec![b'#'; 300_000]).unwrap();
        assert!(summarize(&scan(&mut files).unwrap()).1.iter().any(|problem| problem.contains("300000 bytes")));
        fs::write(path("web.yaml"), "name: shop\n").unwrap();
        let (names, problems, _) = summarize(&scan(&mut files).unwrap());
        assert_eq!((names, problems.len()), (vec!["shop".to_owned()], 1));
    }

    #[test]
    fn removal_is_delayed_and_missing_directory_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("web.yaml"), WEB).unwrap();
        let mut files = DirectoryScanner::new(dir.path().into());
        assert_eq!(scan(&mut files).unwrap().workloads.len(), 1);
        fs::remove_file(dir.path().join("web.yaml")).unwrap();
        let (snapshot, rescan_after) = files.scan(&BTreeSet::new());
        assert_eq!(
            (snapshot.unwrap().workloads.len(), rescan_after.is_some_and(|rescan_after| rescan_after <= REMOVAL_DELAY)),
            (1, true)
        );
        files.cache.get_mut("web.yaml").unwrap().missing_since = Some(Instant::now() - REMOVAL_DELAY);
        assert_eq!(scan(&mut files).unwrap(), SourceSnapshot::default());
        fs::remove_dir(dir.path()).unwrap();
        assert!(scan(&mut files).unwrap_err().contains("does not exist"));
    }

    #[test]
    fn waits_for_recently_modified_file_to_settle() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("web.yaml");
        fs::write(&path, WEB).unwrap();
        let mut files = DirectoryScanner::new(dir.path().into());
        let (snapshot, rescan_after) = files.scan(&BTreeSet::new());
        assert_eq!((snapshot.unwrap().workloads.len(), rescan_after), (0, Some(SETTLE_TIME)));
        assert_eq!(scan(&mut files).unwrap().workloads.len(), 1);
        // A file with an old modification time is renamed into place.
        let staged = dir.path().join("aside");
        fs::write(&staged, "name: shop\n").unwrap();
        let an_hour_ago = SystemTime::now() - Duration::from_secs(3_600);
        fs::File::options().write(true).open(&staged).unwrap().set_modified(an_hour_ago).unwrap();
        fs::rename(&staged, &path).unwrap();
        assert_eq!(summarize(&files.scan(&BTreeSet::new()).0.unwrap()).0, ["shop"]);
    }

    #[test]
    fn follows_symlinks_and_does_not_block_on_fifos() {
        let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::write(other.path().join("real"), WEB).unwrap();
        std::os::unix::fs::symlink(other.path().join("real"), dir.path().join("web.yaml")).unwrap();
        std::os::unix::fs::symlink(other.path().join("nothing"), dir.path().join("dangling.yaml")).unwrap();
        nix::unistd::mkfifo(&dir.path().join("pipe.yaml"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        fs::create_dir(dir.path().join("folder.yaml")).unwrap();
        let mut files = DirectoryScanner::new(dir.path().into());
        let (names, problems, _) = summarize(&scan(&mut files).unwrap());
        assert_eq!((names, problems.len()), (vec!["web".to_owned()], 3));
        // Swap the symlink, as Kubernetes does to update a mounted volume.
        fs::write(other.path().join("next"), "name: shop\n").unwrap();
        std::os::unix::fs::symlink(other.path().join("next"), dir.path().join("..new")).unwrap();
        fs::rename(dir.path().join("..new"), dir.path().join("web.yaml")).unwrap();
        assert_eq!(summarize(&scan(&mut files).unwrap()).0, ["shop"]);
    }

    #[tokio::test]
    async fn inotify_triggers_scan_of_new_file() {
        let dir = tempfile::tempdir().unwrap();
        let (scan_sender, mut scans) = mpsc::channel(4);
        let task = tokio::spawn(run(dir.path().join("d"), String::new(), scan_sender, watch::Sender::default()));
        assert!(scans.recv().await.unwrap().found.is_err());
        fs::create_dir(dir.path().join("d")).unwrap();
        let mut next = async |expected: usize| {
            let until = async {
                while scans.recv().await.unwrap().found.map_or(9, |snapshot| snapshot.workloads.len()) != expected {}
            };
            tokio::time::timeout(Duration::from_secs(10), until).await.unwrap();
        };
        next(0).await;
        let started_at = Instant::now();
        fs::write(dir.path().join("d/web.yaml"), WEB).unwrap();
        next(1).await;
        assert!(
            started_at.elapsed() < Duration::from_secs(5),
            "took {:?}; expected inotify to trigger a scan before the {SCAN_INTERVAL:?} interval",
            started_at.elapsed()
        );
        fs::remove_file(dir.path().join("d/web.yaml")).unwrap();
        next(0).await;
        drop(scans);
        tokio::time::timeout(Duration::from_secs(10), task).await.unwrap().unwrap();
    }
}
