//! Discovers workloads in a directory of manifests. The directory is scanned after inotify events and also
//! periodically.
//!
//! Invariant: an unreadable or invalid file never removes a pod. Its last valid contents stay in use, and if there are
//! none, its pods are left unchanged. A file counts as removed only after it has been missing for a second, because
//! editors remove files briefly while saving.

use crate::workload::Reading;
use crate::workload::desired::{Found, State, Workload};
use crate::workload::form::{self, Form};
use fairlead_proto::model::workload::Source;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, InotifyEvent};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata, OpenOptions};
use std::io::{self, Read as _};
use std::os::fd::{AsFd as _, AsRawFd, RawFd};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;

/// Maximum size of a manifest file.
pub const MOST_BYTES: u64 = 256 * 1024;
/// Maximum number of files that are read.
pub const MOST_FILES: usize = 1_000;
/// Interval between scans in the absence of inotify events.
const EVERY: Duration = Duration::from_secs(30);
/// Interval between scans while the directory does not exist.
const EVERY_ABSENT: Duration = Duration::from_secs(1);
/// How long a file must be missing before it counts as removed.
const GONE: Duration = Duration::from_secs(1);
/// A file modified more recently than this may be incomplete, unless its writer is known to have closed it.
const SETTLED: Duration = Duration::from_millis(500);
/// Delay after an event, so that a burst of changes causes one scan.
const TOGETHER: Duration = Duration::from_millis(20);

/// A file with an ID that changes at every boot.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// Scans the manifest directory and caches each file's last valid contents.
pub struct Files {
    dir: PathBuf,
    /// The run ID of workloads in files. It is the boot ID, because a reboot is the only restart that the agent can
    /// detect for them.
    run: String,
    known: BTreeMap<String, Entry>,
}

/// The cached state of one file.
#[derive(Default)]
struct Entry {
    stamp: Option<Stamp>,
    /// The file's last valid contents; `None` if it has never been valid.
    forms: Option<Vec<Form>>,
    problem: Option<String>,
    missing_since: Option<Instant>,
}

/// File metadata that changes when a file is written. Replacing it by a rename changes the inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Stamp {
    device: u64,
    inode: u64,
    bytes: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

impl Stamp {
    fn of(metadata: &Metadata) -> Self {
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
enum Look {
    /// The file is unchanged.
    Same,
    /// The file may still be being written, so check it again soon.
    Later,
    /// The file changed, and this is its complete text.
    Text(Stamp, String),
    /// The file cannot be read.
    Wrong(Option<Stamp>, String),
}

impl Files {
    /// Creates a scanner for `dir`.
    #[must_use]
    pub fn new(dir: PathBuf) -> Self {
        let run = fs::read_to_string(BOOT_ID).unwrap_or_default().trim().to_owned();
        Self { dir, run, known: BTreeMap::new() }
    }

    /// Scans the directory and rereads the files that changed. `complete` names the files whose writer is known to have
    /// finished. Also returns the delay until the next scan, if one is needed sooner than usual.
    pub fn scan(&mut self, whole: &BTreeSet<String>) -> (Result<Found, String>, Option<Duration>) {
        let mut names = match names(&self.dir) {
            Ok(names) => names,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return (Err(format!("directory {} does not exist", self.dir.display())), Some(EVERY_ABSENT));
            }
            Err(error) => return (Err(format!("{}: {error}", self.dir.display())), None),
        };
        let mut found = Found::default();
        for name in names.split_off(MOST_FILES.min(names.len())) {
            found
                .problems
                .push((name.clone(), format!("ignored: the directory has more than {MOST_FILES} manifest files")));
            found.unknown.insert(name);
        }
        let mut again = self.forget_the_missing(&names);
        for name in &names {
            let entry = self.known.entry(name.clone()).or_default();
            entry.missing_since = None;
            match look(&self.dir.join(name), entry.stamp, whole.contains(name)) {
                Look::Same => {}
                Look::Later => again = Some(again.unwrap_or(SETTLED).min(SETTLED)),
                Look::Wrong(stamp, what) => {
                    entry.stamp = stamp;
                    entry.problem = Some(what);
                }
                Look::Text(stamp, text) => {
                    entry.stamp = Some(stamp);
                    match form::read(&text) {
                        Ok(forms) => {
                            entry.forms = Some(forms);
                            entry.problem = None;
                        }
                        Err(what) => entry.problem = Some(what),
                    }
                }
            }
        }
        for (name, entry) in &self.known {
            entry.tell((name, &self.run), &mut found);
        }
        (Ok(found), again)
    }

    /// Evicts files that have been missing for [`REMOVAL_DELAY`]. Returns the time until the next one is due.
    fn forget_the_missing(&mut self, names: &[String]) -> Option<Duration> {
        let now = Instant::now();
        let mut again = None;
        self.known.retain(|name, entry| {
            if names.contains(name) {
                return true;
            }
            let since = now.saturating_duration_since(*entry.missing_since.get_or_insert(now));
            let left = GONE.saturating_sub(since);
            if !left.is_zero() {
                again = Some(again.unwrap_or(left).min(left));
            }
            !left.is_zero()
        });
        again
    }
}

impl Entry {
    fn tell(&self, (name, run): (&str, &str), found: &mut Found) {
        if let Some(problem) = &self.problem {
            let kept =
                if self.forms.is_some() { "the last valid version stays in use" } else { "its pods stay as they are" };
            found.problems.push((name.to_owned(), format!("{problem} ({kept})")));
        }
        let Some(forms) = &self.forms else {
            found.unknown.insert(name.to_owned());
            return;
        };
        let workload = |form: &Form| Workload {
            origin: name.to_owned(),
            form: form.clone(),
            state: State::Running(None),
            run: run.to_owned(),
        };
        found.workloads.extend(forms.iter().map(workload));
    }
}

/// Returns the sorted names of the manifests in `dir`. Skips hidden files, such as editors' temporary files and the
/// directories used for atomic swaps.
fn names(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        let Ok(name) = entry?.file_name().into_string() else {
            continue;
        };
        let is_manifest = [".yaml", ".yml", ".json"].iter().any(|ending| name.ends_with(ending));
        if is_manifest && !name.starts_with('.') {
            names.push(name);
        }
    }
    names.sort();
    Ok(names)
}

fn look(path: &Path, before: Option<Stamp>, whole: bool) -> Look {
    let metadata = match fs::metadata(path) {
        Ok(metadata) => metadata,
        Err(error) => return Look::Wrong(None, format!("cannot read the file: {error}")),
    };
    let stamp = Stamp::of(&metadata);
    if before == Some(stamp) {
        return Look::Same;
    }
    if !metadata.is_file() {
        return Look::Wrong(Some(stamp), "not a regular file".to_owned());
    }
    let age = metadata.modified().ok().and_then(|at| SystemTime::now().duration_since(at).ok());
    if !whole && age.is_some_and(|age| age < SETTLED) {
        return Look::Later;
    }
    if stamp.bytes > MOST_BYTES {
        return Look::Wrong(Some(stamp), format!("the file has {} bytes; the limit is {MOST_BYTES}", stamp.bytes));
    }
    match read(path) {
        Ok(bytes) if fs::metadata(path).is_ok_and(|now| Stamp::of(&now) == stamp) => match String::from_utf8(bytes) {
            Ok(text) => Look::Text(stamp, text),
            Err(_) => Look::Wrong(Some(stamp), "the file is not valid UTF-8".to_owned()),
        },
        Ok(_) => Look::Later,
        Err(error) => Look::Wrong(None, format!("cannot read the file: {error}")),
    }
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    // Do not block if the file has been replaced by a FIFO since it was checked.
    let file = OpenOptions::new().read(true).custom_flags(nix::libc::O_NONBLOCK | nix::libc::O_CLOEXEC).open(path)?;
    let mut bytes = Vec::new();
    file.take(MOST_BYTES + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Wraps [`Inotify`] to implement [`AsRawFd`], which [`AsyncFd`] requires.
struct Handle(Inotify);

impl AsRawFd for Handle {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_fd().as_raw_fd()
    }
}

/// Watches a directory with inotify.
struct Watch {
    inotify: AsyncFd<Handle>,
}

impl Watch {
    #[allow(
        deprecated,
        reason = "the replacement is an unsafe fn; the wrapper owns its descriptor and never replaces it"
    )]
    fn new() -> io::Result<Self> {
        let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
        Ok(Self { inotify: AsyncFd::new(Handle(inotify))? })
    }

    /// Watches the directory that is now at `dir`. Does nothing if it is already watched.
    fn at(&self, dir: &Path) -> io::Result<()> {
        let what = AddWatchFlags::IN_CLOSE_WRITE
            | AddWatchFlags::IN_MOVED_TO
            | AddWatchFlags::IN_MOVED_FROM
            | AddWatchFlags::IN_CREATE
            | AddWatchFlags::IN_DELETE
            | AddWatchFlags::IN_ATTRIB
            | AddWatchFlags::IN_DELETE_SELF
            | AddWatchFlags::IN_MOVE_SELF
            | AddWatchFlags::IN_ONLYDIR;
        self.inotify.get_ref().0.add_watch(dir, what)?;
        Ok(())
    }

    /// Waits for events, and returns the names of the files that were closed after writing or renamed into place.
    async fn changed(&self) -> io::Result<BTreeSet<String>> {
        loop {
            let mut ready = self.inotify.readable().await?;
            match ready.try_io(|inotify| Ok(inotify.get_ref().0.read_events()?)) {
                Ok(events) => return Ok(whole(&events?)),
                Err(_would_block) => {}
            }
        }
    }
}

fn whole(events: &[InotifyEvent]) -> BTreeSet<String> {
    let done = AddWatchFlags::IN_CLOSE_WRITE | AddWatchFlags::IN_MOVED_TO;
    let named = events.iter().filter(|event| event.mask.intersects(done)).filter_map(|event| event.name.clone());
    named.filter_map(|name| name.into_string().ok()).collect()
}

/// Scans `dir` and sends the results until the receiver is dropped.
pub async fn run(dir: PathBuf, readings: mpsc::Sender<Reading>) {
    let watch = Watch::new();
    if let Err(error) = &watch {
        tracing::warn!(%error, "inotify is unavailable; polling workload files every {} s", EVERY.as_secs());
    }
    let mut files = Files::new(dir.clone());
    let (mut whole, mut said) = (BTreeSet::new(), String::new());
    loop {
        // Add the watch before scanning, so that no change is missed.
        if let Ok(watch) = &watch {
            let _ = watch.at(&dir);
        }
        let scanned = tokio::task::spawn_blocking(move || {
            let scanned = files.scan(&whole);
            (files, scanned)
        });
        let Ok((back, (found, again))) = scanned.await else { return };
        files = back;
        whole = BTreeSet::new();
        // Send a repeated error, such as a missing directory, only once.
        let why = found.as_ref().err().cloned().unwrap_or_default();
        let is_known = !why.is_empty() && why == said;
        said = why;
        if !is_known && readings.send(Reading::new(Source::File, found)).await.is_err() {
            return;
        }
        let wait = again.unwrap_or(EVERY);
        let changed = async {
            match &watch {
                Ok(watch) => watch.changed().await,
                Err(_) => std::future::pending().await,
            }
        };
        tokio::select! {
            () = readings.closed() => return,
            () = tokio::time::sleep(wait) => {}
            changed = changed => {
                whole = changed.unwrap_or_default();
                tokio::time::sleep(TOGETHER).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEB: &str = "name: web\nports: [8080]\n";

    fn everything(dir: &Path) -> BTreeSet<String> {
        names(dir).unwrap_or_default().into_iter().collect()
    }

    /// Scans as if inotify had reported every file as complete.
    fn scan(files: &mut Files) -> Result<Found, String> {
        let whole = everything(&files.dir.clone());
        files.scan(&whole).0
    }

    fn shown(found: &Found) -> (Vec<String>, Vec<String>, Vec<String>) {
        let name = |one: &Workload| one.form.pod.metadata.clone().unwrap_or_default().name;
        (
            found.workloads.iter().map(name).collect(),
            found.problems.iter().map(|(origin, what)| format!("{origin}: {what}")).collect(),
            found.unknown.iter().cloned().collect(),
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
        let mut files = Files::new(dir.path().into());
        let (names, problems, unknown) = shown(&scan(&mut files).unwrap());
        assert_eq!((names, unknown), (vec!["web".to_owned()], vec!["old.yaml".to_owned()]));
        assert!(problems.len() == 1 && problems[0].ends_with("(its pods stay as they are)"), "{problems:?}");
        for broken in
            ["name: web\nport: [1]\n", "name: web\nports: [8080", "", "\u{0}", "kind: Service\napiVersion: v1\n"]
        {
            fs::write(path("web.yaml"), broken).unwrap();
            let (names, problems, _) = shown(&scan(&mut files).unwrap());
            assert_eq!(names, ["web"], "{broken}");
            assert!(problems.iter().any(|one| one.starts_with("web.yaml: ") && one.contains("stays")), "{problems:?}");
        }
        fs::write(path("web.yaml"), [0xff, 0xfe]).unwrap();
        assert!(shown(&scan(&mut files).unwrap()).1.iter().any(|one| one.contains("UTF-8")));
        fs::write(path("web.yaml"), vec![b'#'; 300_000]).unwrap();
        assert!(shown(&scan(&mut files).unwrap()).1.iter().any(|one| one.contains("300000 bytes")));
        fs::write(path("web.yaml"), "name: shop\n").unwrap();
        let (names, problems, _) = shown(&scan(&mut files).unwrap());
        assert_eq!((names, problems.len()), (vec!["shop".to_owned()], 1));
    }

    #[test]
    fn removal_is_delayed_and_missing_directory_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("web.yaml"), WEB).unwrap();
        let mut files = Files::new(dir.path().into());
        assert_eq!(scan(&mut files).unwrap().workloads.len(), 1);
        fs::remove_file(dir.path().join("web.yaml")).unwrap();
        let (found, again) = files.scan(&BTreeSet::new());
        assert_eq!((found.unwrap().workloads.len(), again.is_some_and(|again| again <= GONE)), (1, true));
        files.known.get_mut("web.yaml").unwrap().missing_since = Some(Instant::now() - GONE);
        assert_eq!(scan(&mut files).unwrap(), Found::default());
        fs::remove_dir(dir.path()).unwrap();
        assert!(scan(&mut files).unwrap_err().contains("does not exist"));
    }

    #[test]
    fn waits_for_recently_modified_file_to_settle() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("web.yaml");
        fs::write(&path, WEB).unwrap();
        let mut files = Files::new(dir.path().into());
        let (found, again) = files.scan(&BTreeSet::new());
        assert_eq!((found.unwrap().workloads.len(), again), (0, Some(SETTLED)));
        assert_eq!(scan(&mut files).unwrap().workloads.len(), 1);
        // A file with an old modification time is renamed into place.
        let aside = dir.path().join("aside");
        fs::write(&aside, "name: shop\n").unwrap();
        let then = SystemTime::now() - Duration::from_secs(3_600);
        fs::File::options().write(true).open(&aside).unwrap().set_modified(then).unwrap();
        fs::rename(&aside, &path).unwrap();
        assert_eq!(shown(&files.scan(&BTreeSet::new()).0.unwrap()).0, ["shop"]);
    }

    #[test]
    fn follows_symlinks_and_does_not_block_on_fifos() {
        let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::write(other.path().join("real"), WEB).unwrap();
        std::os::unix::fs::symlink(other.path().join("real"), dir.path().join("web.yaml")).unwrap();
        std::os::unix::fs::symlink(other.path().join("nothing"), dir.path().join("dangling.yaml")).unwrap();
        nix::unistd::mkfifo(&dir.path().join("pipe.yaml"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        fs::create_dir(dir.path().join("folder.yaml")).unwrap();
        let mut files = Files::new(dir.path().into());
        let (names, problems, _) = shown(&scan(&mut files).unwrap());
        assert_eq!((names, problems.len()), (vec!["web".to_owned()], 3));
        // Swap the symlink, as Kubernetes does to update a mounted volume.
        fs::write(other.path().join("next"), "name: shop\n").unwrap();
        std::os::unix::fs::symlink(other.path().join("next"), dir.path().join("..new")).unwrap();
        fs::rename(dir.path().join("..new"), dir.path().join("web.yaml")).unwrap();
        assert_eq!(shown(&scan(&mut files).unwrap()).0, ["shop"]);
    }

    #[tokio::test]
    async fn inotify_triggers_scan_of_new_file() {
        let dir = tempfile::tempdir().unwrap();
        let (readings, mut read) = mpsc::channel(4);
        let running = tokio::spawn(run(dir.path().join("d"), readings));
        assert!(read.recv().await.unwrap().found.is_err());
        fs::create_dir(dir.path().join("d")).unwrap();
        let mut next = async |wanted: usize| {
            let until =
                async { while read.recv().await.unwrap().found.map_or(9, |found| found.workloads.len()) != wanted {} };
            tokio::time::timeout(Duration::from_secs(10), until).await.unwrap();
        };
        next(0).await;
        let begun = Instant::now();
        fs::write(dir.path().join("d/web.yaml"), WEB).unwrap();
        next(1).await;
        assert!(
            begun.elapsed() < Duration::from_secs(5),
            "took {:?}; expected inotify to trigger a scan before the {EVERY:?} interval",
            begun.elapsed()
        );
        fs::remove_file(dir.path().join("d/web.yaml")).unwrap();
        next(0).await;
        drop(read);
        tokio::time::timeout(Duration::from_secs(10), running).await.unwrap().unwrap();
    }
}
