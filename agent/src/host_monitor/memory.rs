//! Remembers across restarts which hosts answer echo requests, so that one that has died meanwhile counts as silent.

use crate::disk_worker::{DISK_WAIT, DiskWorker};
use std::collections::BTreeSet;
use std::io::{self, Read as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// The file in the state directory. It has one address per line.
const FILE: &str = "responding-hosts";
/// Enough for every successor of a node.
const MAX_BYTES: u64 = 8 * 1024;

/// The file, and what it holds.
pub(super) struct Memory {
    path: PathBuf,
    disk: DiskWorker,
    pub addresses: BTreeSet<IpAddr>,
}

impl Memory {
    /// Reads the file. One that is missing or damaged only means that hosts have to reply once more.
    pub async fn load(state_dir: &Path) -> Self {
        let path = state_dir.join(FILE);
        let disk = DiskWorker::new(format!("accessing {}", path.display()), DISK_WAIT);
        let source = path.clone();
        let read = move || io::read_to_string(std::fs::File::open(source)?.take(MAX_BYTES));
        let text = disk.run_async(read).await.and_then(Result::ok).unwrap_or_default();
        Self { path, disk, addresses: text.lines().filter_map(|line| line.parse().ok()).collect() }
    }

    /// Starts to write the file if `addresses` differ from it.
    pub fn save(&mut self, addresses: BTreeSet<IpAddr>) {
        if addresses == self.addresses {
            return;
        }
        let lines: Vec<String> = addresses.iter().map(|address| format!("{address}\n")).collect();
        self.addresses = addresses;
        let path = self.path.clone();
        self.disk.start(move || {
            if let Err(error) = fairlead_proto::fs::write_private(&path, &lines.concat()) {
                tracing::debug!(%error, path = %path.display(), "cannot save the responding hosts");
            }
        });
    }
}
