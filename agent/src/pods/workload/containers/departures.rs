//! Keeps the [`Attachments`] in line with the engines and the kernel, and saves them for the agent's next run.

use super::attachments::Attachments;
pub(in crate::pods::workload) use super::attachments::Departures;
use super::link::EngineLink;
use crate::host::boot::Boot;
use crate::kernel::linux::{RouteSocket, guest_ports, spawn_in_namespace};
use crate::kernel::network::Network;
use crate::runtime::disk_worker::{DISK_WAIT, DiskWorker};
use crate::runtime::last_error::LastError;
use fairlead_proto::model::workload::Source;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use tokio::sync::watch;

const FILE: &str = "containers.json";
const MAX_FILE_BYTES: u64 = 32 << 20;

/// The host on which the containers run.
pub(crate) struct ContainerHost {
    pub namespace: Option<PathBuf>,
    pub state_dir: PathBuf,
    /// Wakes when a link comes or goes.
    pub network: watch::Receiver<Network>,
}

/// The content of [`FILE`].
#[derive(Clone, Default, Serialize, Deserialize)]
struct Saved {
    #[serde(flatten)]
    boot: Boot,
    attachments: Attachments,
}

pub(in crate::pods::workload) struct DepartureWatch {
    host: ContainerHost,
    link: EngineLink,
    sources: BTreeMap<PathBuf, Source>,
    attachments: Attachments,
    /// Whether links may have changed since the ports were read.
    are_ports_stale: bool,
    to_save: watch::Sender<Attachments>,
    last_error: LastError,
}

impl DepartureWatch {
    /// Loads what the last run has saved. The returned future saves every change, for as long as the watch exists.
    pub async fn open(
        host: ContainerHost,
        link: EngineLink,
        sources: BTreeMap<PathBuf, Source>,
    ) -> (Self, impl Future<Output = ()>) {
        let disk = DiskWorker::new(format!("accessing {FILE} in the state directory"), DISK_WAIT);
        let path = host.state_dir.join(FILE);
        let to_read = path.clone();
        // Without the file, only the engines can tell which of the earlier containers still run.
        let saved = disk.run_async(move || read(&to_read).ok()).await.flatten().unwrap_or_default();
        let mut attachments = saved.attachments;
        attachments.resume(!saved.boot.is_same_as(&Boot::current()));
        let (to_save, changes) = watch::channel(attachments.clone());
        let last_error = LastError::default();
        let watch = Self { host, link, sources, attachments, are_ports_stale: true, to_save, last_error };
        (watch, save_changes(disk, path, changes))
    }

    /// Waits until a container's port may have gone. Cancel safe.
    pub async fn changed(&mut self) {
        if self.attachments.is_empty() || self.host.network.changed().await.is_err() {
            return std::future::pending().await;
        }
        self.are_ports_stale = true;
    }

    /// Returns the containers that are gone now.
    pub async fn refresh(&mut self) -> Departures {
        let before = self.attachments.clone();
        self.attachments.record_claims(&self.link.inventories.borrow());
        let is_due = self.are_ports_stale || self.attachments != before;
        if is_due && !self.attachments.is_empty() {
            let result = self.read_ports().await;
            self.are_ports_stale = result.is_err();
            if let Some(error) = self.last_error.update(&result) {
                tracing::warn!(error, "cannot read the ports of the containers' bridges");
            }
        }
        if self.attachments != before {
            self.to_save.send_replace(self.attachments.clone());
        }
        self.attachments.departures(&self.sources)
    }

    async fn read_ports(&mut self) -> io::Result<()> {
        let mut attachments = self.attachments.clone();
        let requests = self.link.requests.clone();
        let read = move || {
            let mut socket = RouteSocket::open()?;
            attachments.record_ports(&guest_ports::list(&mut socket)?);
            if attachments.needs_addresses() {
                let ports = match guest_ports::by_address(&mut socket) {
                    Err(error) if error.kind() == io::ErrorKind::Unsupported => BTreeMap::new(),
                    result => result?,
                };
                requests.send_if_modified(|requests| {
                    let needs_scan = attachments.record_addresses(&ports, requests.latest + 1);
                    if needs_scan {
                        requests.latest += 1;
                    }
                    needs_scan
                });
            }
            io::Result::Ok(attachments)
        };
        self.attachments = spawn_in_namespace(self.host.namespace.clone(), read).await??;
        Ok(())
    }
}

fn read(path: &Path) -> io::Result<Saved> {
    let text = fairlead_proto::text::read(File::open(path)?, MAX_FILE_BYTES)?;
    Ok(serde_json::from_str(&text)?)
}

async fn save_changes(disk: DiskWorker, path: PathBuf, mut changes: watch::Receiver<Attachments>) {
    let boot = Boot::current();
    let mut last_error = LastError::default();
    while changes.changed().await.is_ok() {
        let saved = Saved { boot: boot.clone(), attachments: changes.borrow_and_update().clone() };
        let path = path.clone();
        let write = move || fairlead_proto::fs::write_private(&path, &serde_json::to_string(&saved)?);
        // A write that takes too long still completes, and is reported as a hang meanwhile.
        let written = disk.run_async(write).await.unwrap_or(Ok(()));
        if let Some(error) = last_error.update(&written) {
            tracing::warn!(error, "cannot save the containers' ports");
        }
    }
}
