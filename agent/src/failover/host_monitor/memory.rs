//! Remembers across restarts which hosts answer echo requests, so that one that has died meanwhile counts as silent.

use crate::runtime::disk_worker::{DISK_WAIT, DiskWorker};
use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// The file in the state directory. It has one address per line, which [`SILENT`] may follow.
const FILE: &str = "responding-hosts";
const SILENT: &str = " silent";
/// Enough for every successor of a node.
const MAX_BYTES: u64 = 8 * 1024;

/// The hosts that answer echo requests, each with whether it was silent while no server could record that in the view.
pub(super) type Remembered = BTreeMap<IpAddr, bool>;

/// The file, and what it holds.
pub(crate) struct Memory {
    path: PathBuf,
    disk: DiskWorker,
    pub(super) addresses: Remembered,
}

impl Memory {
    /// Reads the file. One that is missing or damaged only means that hosts have to reply once more.
    pub async fn load(state_dir: &Path) -> Self {
        let path = state_dir.join(FILE);
        let disk = DiskWorker::new(format!("accessing {}", path.display()), DISK_WAIT);
        let source = path.clone();
        let read = move || io::read_to_string(std::fs::File::open(source)?.take(MAX_BYTES));
        let text = disk.run_async(read).await.and_then(Result::ok).unwrap_or_default();
        let parse = |line: &str| Some((line.trim_end_matches(SILENT).parse().ok()?, line.ends_with(SILENT)));
        Self { path, disk, addresses: text.lines().filter_map(parse).collect() }
    }

    /// Starts to write the file if `addresses` differ from it.
    pub(super) fn save(&mut self, addresses: Remembered) {
        if addresses == self.addresses {
            return;
        }
        let suffix = |is_silent| if is_silent { SILENT } else { "" };
        let lines: Vec<String> =
            addresses.iter().map(|(ip, is_silent)| format!("{ip}{}\n", suffix(*is_silent))).collect();
        self.addresses = addresses;
        let path = self.path.clone();
        self.disk.start(move || {
            if let Err(error) = fairlead_proto::fs::write_private(&path, &lines.concat()) {
                tracing::debug!(%error, path = %path.display(), "cannot save the responding hosts");
            }
        });
    }
}
