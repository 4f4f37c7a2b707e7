//! Finds the workloads of the units that systemd has not loaded, by reading their files.
//!
//! systemd lists a unit that is not enabled only from its start on, which is too late to isolate it.

use super::desired::{DesiredPod, DesiredPods, WorkloadState};
use super::directory_watch::DirectoryWatch;
use super::spec::{Placement, build_pod};
use super::unit_section::{self, UnitProperties};
use super::units::read_unit_file;
use crate::runtime::disk_worker::{DISK_WAIT, DiskWorker};
use fairlead_proto::model::workload::Source;
use fairlead_proto::view::pod_key;
use nix::sys::inotify::AddWatchFlags;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// In the order of their precedence; see systemd.unit(5).
const DIRECTORIES: [&str; 5] = [
    "/etc/systemd/system",
    "/run/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];
/// Maximum number of entries that are read of one directory.
const MAX_ENTRIES: usize = 10_000;

/// What the files of the host's services say.
#[derive(Default)]
pub(crate) struct UnitFiles {
    workloads: Vec<DesiredPod>,
    /// The `User=` of each unit that has one.
    users: BTreeMap<String, String>,
}

impl UnitFiles {
    /// Returns the desired pods, together with what systemd has not said about stopped units.
    pub fn complete<'a>(&'a self, desired: &'a DesiredPods) -> Vec<Cow<'a, DesiredPod>> {
        let mut pods: Vec<_> = desired.pods.values().map(Cow::Borrowed).collect();
        for pod in pods.iter_mut().filter(|pod| pod.state == WorkloadState::Stopped && pod.user.is_empty()) {
            if let Some(user) = pod.unit.as_ref().and_then(|unit| self.users.get(unit)) {
                pod.to_mut().user.clone_from(user);
            }
        }
        let loaded: BTreeSet<_> = desired.pods.values().map(|pod| (pod.source, &pod.origin)).collect();
        let is_unknown = |pod: &&DesiredPod| {
            !loaded.contains(&(pod.source, &pod.origin)) && !desired.pods.contains_key(&pod_key(&pod.pod))
        };
        pods.extend(self.workloads.iter().filter(is_unknown).map(Cow::Borrowed));
        pods
    }

    /// Reads the services in `directories`, and calls `on_directory` before it lists one. Blocks.
    fn read(directories: &[PathBuf], node: &str, on_directory: impl Fn(&Path)) -> Self {
        let mut fragments = BTreeMap::new();
        let mut drop_ins: BTreeMap<String, BTreeMap<String, PathBuf>> = BTreeMap::new();
        for (name, path) in directories.iter().flat_map(|directory| list(directory, &on_directory)) {
            if name.ends_with(".service") && !name.ends_with("@.service") {
                fragments.entry(name).or_insert(path);
            } else if let Some(unit) = name.strip_suffix(".d").filter(|unit| unit.ends_with(".service")) {
                for (name, path) in list(&path, &on_directory).filter(|(name, _)| name.ends_with(".conf")) {
                    drop_ins.entry(unit.to_owned()).or_default().entry(name).or_insert(path);
                }
            }
        }
        let mut files = Self::default();
        for (unit, path) in fragments {
            // A link to a file of another name is an alias, or masks the unit.
            if std::fs::read_link(&path).is_ok_and(|target| target.file_name() != path.file_name()) {
                continue;
            }
            let paths = std::iter::once(path).chain(drop_ins.remove(&unit).unwrap_or_default().into_values());
            let texts: Vec<String> = paths.filter_map(|path| read_unit_file(path.to_str()?)).collect();
            let user = unit_section::service_user(&texts, &unit);
            files.workloads.extend(stopped_pod(&unit, &user, &texts, node));
            files.users.extend((!user.is_empty()).then_some((unit, user)));
        }
        files
    }
}

fn list(directory: &Path, on_directory: &impl Fn(&Path)) -> std::vec::IntoIter<(String, PathBuf)> {
    on_directory(directory);
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten().take(MAX_ENTRIES);
    let named = entries.filter_map(|entry| Some((entry.file_name().into_string().ok()?, entry.path())));
    named.collect::<Vec<_>>().into_iter()
}

/// An invalid section is reported once systemd has loaded the unit.
fn stopped_pod(unit: &str, user: &str, texts: &[String], node: &str) -> Option<DesiredPod> {
    let properties = UnitProperties { name: unit.to_owned(), user: user.to_owned(), ..UnitProperties::default() };
    let spec = unit_section::to_workload(&properties, &unit_section::parse(texts)?).ok()?.form;
    Some(DesiredPod {
        pod: build_pod(&spec, Placement { node, source: Source::Systemd, origin: unit, run: "" }).ok()?,
        source: Source::Systemd,
        origin: unit.to_owned(),
        state: WorkloadState::Stopped,
        run: String::new(),
        user: spec.user.unwrap_or_default(),
        unit: Some(unit.to_owned()),
        family: None,
    })
}

/// Keeps [`UnitFiles`] current.
pub(crate) struct UnitFileWatch {
    node: String,
    watch: Option<Arc<DirectoryWatch>>,
    reader: DiskWorker,
    files: UnitFiles,
    is_stale: bool,
}

impl UnitFileWatch {
    /// Without `is_enabled`, or on a host without systemd, there are no units.
    pub fn open(node: &str, is_enabled: bool) -> Self {
        let is_enabled = is_enabled && Path::new("/run/systemd/system").exists();
        let warn = |error: &std::io::Error| tracing::warn!(%error, "cannot watch for new unit files");
        let watch = is_enabled.then(DirectoryWatch::open).and_then(|opened| opened.inspect_err(warn).ok());
        Self {
            node: node.to_owned(),
            watch: watch.map(Arc::new),
            reader: DiskWorker::new("reading systemd's unit directories".to_owned(), DISK_WAIT),
            files: UnitFiles::default(),
            is_stale: is_enabled,
        }
    }

    /// Waits until a file has changed. Cancel safe.
    pub async fn changed(&mut self) {
        match &self.watch {
            Some(watch) if watch.events().await.is_ok() => self.is_stale = true,
            _ => std::future::pending().await,
        }
    }

    /// Reads the files again if they have changed. Blocks for a limited time.
    pub fn current(&mut self) -> &UnitFiles {
        if !self.is_stale {
            return &self.files;
        }
        if let Some(files) = self.reader.run(self.read_operation()) {
            (self.files, self.is_stale) = (files, false);
        }
        &self.files
    }

    /// Like [`Self::current`], but does not block.
    pub async fn current_async(&mut self) -> &UnitFiles {
        if self.is_stale
            && let Some(files) = self.reader.run_async(self.read_operation()).await
        {
            (self.files, self.is_stale) = (files, false);
        }
        &self.files
    }

    fn read_operation(&self) -> impl FnOnce() -> UnitFiles + use<> {
        let (node, watch) = (self.node.clone(), self.watch.clone());
        move || {
            let events = AddWatchFlags::IN_CLOSE_WRITE
                | AddWatchFlags::IN_MOVE
                | AddWatchFlags::IN_CREATE
                | AddWatchFlags::IN_DELETE;
            // Most hosts lack some of the directories.
            let add_watch = |directory: &Path| drop(watch.as_ref().map(|watch| watch.add(directory, events)));
            UnitFiles::read(&DIRECTORIES.map(PathBuf::from), &node, add_watch)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_units_as_systemd_does() {
        let root = tempfile::tempdir().unwrap();
        let section = "[X-Fairlead]\nPort=80\n";
        for (path, text) in [
            ("lib/db.service", "[Service]\nUser=first\n"),
            ("lib/db.service.d/a.conf", "[X-Fairlead]\nName=hidden\n"),
            ("etc/db.service.d/a.conf", "\u{feff}[Service]\r\nUser=%p-user\r\n[X-Fairlead]\r\nPort=5432\r\n"),
            ("lib/masked.service", section),
            ("lib/template@.service", section),
            ("lib/plain.service", "[Service]\nUser=plain\n"),
        ] {
            std::fs::create_dir_all(root.path().join(path).parent().unwrap()).unwrap();
            std::fs::write(root.path().join(path), text).unwrap();
        }
        std::os::unix::fs::symlink("/dev/null", root.path().join("etc/masked.service")).unwrap();
        std::os::unix::fs::symlink("../lib/db.service", root.path().join("etc/alias.service")).unwrap();
        let files = UnitFiles::read(&["etc", "lib"].map(|name| root.path().join(name)), "n1", |_| ());
        let found: Vec<_> = files.workloads.iter().map(|it| (pod_key(&it.pod).name, it.user.as_str())).collect();
        assert_eq!(found, [("db-n1".to_owned(), "db-user")]);
        assert_eq!(Vec::from_iter(files.users.keys()), ["db.service", "plain.service"]);
    }
}
