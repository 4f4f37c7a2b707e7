//! Reports the declared units and containers that do not run. They have no pod, so the servers would not know of them.
//!
//! The report is saved in the state directory, because systemd forgets a failure at a reboot, and an engine does not
//! record that a stop was requested.

mod ledger;
mod observations;
mod restarts;

use super::containers::link::{Inventories, Requests};
use super::discovered::Discovered;
use super::outcome::wall_clock_ms;
use super::unit_files::UnitFileWatch;
use super::units::UnitOutcomes;
use crate::runtime::disk_worker::{DISK_WAIT, DiskWorker};
use crate::runtime::last_error::LastError;
use fairlead_proto::fs::AtomicFile;
use fairlead_proto::model::workload::internal::normalize;
use fairlead_proto::v1::InactiveWorkloads;
use ledger::Ledger;
use observations::Sources;
use prost::Message as _;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

const FILE: &str = "inactive-workloads.pb";
const MAX_FILE_BYTES: u64 = 1 << 20;
/// Delay after a change. It limits the rate of reports, and lets the change reach all inputs.
const DEBOUNCE: Duration = Duration::from_millis(200);
/// Interval between two updates while the report depends on the time.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The task that keeps the report current.
pub(crate) struct InactiveReporter {
    pub node: String,
    pub state_dir: PathBuf,
    /// Whether the unit files on this host are those of the systemd that the agent follows.
    pub reads_unit_files: bool,
    pub discovered: watch::Receiver<Option<Arc<Discovered>>>,
    pub units: watch::Receiver<UnitOutcomes>,
    pub engines: watch::Receiver<Inventories>,
    /// Has the files that name containers. Each change is followed by one of `engines`.
    pub requests: watch::Receiver<Requests>,
    /// `None` while every workload runs.
    pub report: watch::Sender<Option<InactiveWorkloads>>,
}

impl InactiveReporter {
    /// Runs until workload discovery stops.
    pub async fn run(mut self) {
        let disk = DiskWorker::new(format!("accessing {FILE} in the state directory"), DISK_WAIT);
        let path = self.state_dir.join(FILE);
        let to_read = path.clone();
        // Without the file, only what systemd and the engines remember is reported.
        let saved = disk.run_async(move || read(&to_read).ok()).await.flatten().unwrap_or_default();
        self.report.send_replace(normalize(&saved));
        let mut ledger = Ledger::resume(saved);
        let mut unit_files = UnitFileWatch::open(&self.node, self.reads_unit_files);
        let mut last_error = LastError::default();
        loop {
            self.update(&mut ledger, &mut unit_files).await;
            let now_ms = wall_clock_ms();
            let report = normalize(&ledger.report(now_ms));
            if self.report.send_if_modified(|old| std::mem::replace(old, report.clone()) != report) {
                let path = path.clone();
                // A write that takes too long still completes, and is reported as a hang meanwhile.
                let written = disk.run_async(move || write(&path, &report.unwrap_or_default())).await;
                if let Some(error) = last_error.update(&written.unwrap_or(Ok(()))) {
                    tracing::warn!(error, "cannot save which workloads do not run");
                }
            }
            tokio::select! {
                changed = self.discovered.changed() => if changed.is_err() { return },
                Ok(()) = self.units.changed() => {}
                Ok(()) = self.engines.changed() => {}
                () = unit_files.changed() => {}
                () = sleep(POLL_INTERVAL), if ledger.is_waiting(now_ms) => {}
            }
            sleep(DEBOUNCE).await;
        }
    }

    /// Leaves the ledger as it is until every source has been read.
    async fn update(&mut self, ledger: &mut Ledger, unit_files: &mut UnitFileWatch) {
        let unit_files = unit_files.current_async().await;
        let discovered = self.discovered.borrow_and_update().clone();
        let bound = self.requests.borrow().bound.clone();
        let (units, engines) = (self.units.borrow_and_update(), self.engines.borrow_and_update());
        let Some(discovered) = discovered.filter(|discovered| discovered.has_scanned) else { return };
        let sources = Sources {
            node: &self.node,
            desired: &discovered.desired,
            unit_files,
            units: &units,
            engines: &engines,
            bound: &bound,
        };
        ledger.update(&sources.observe(), |workload| sources.is_unreadable(workload), wall_clock_ms());
    }
}

fn read(path: &Path) -> io::Result<InactiveWorkloads> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_FILE_BYTES).read_to_end(&mut bytes)?;
    Ok(InactiveWorkloads::decode(bytes.as_slice())?)
}

fn write(path: &Path, report: &InactiveWorkloads) -> io::Result<()> {
    AtomicFile::with_content(path.with_extension("tmp"), 0o600, &report.encode_to_vec())?.commit(path).map(drop)
}
