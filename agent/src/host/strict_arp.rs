//! Makes the kernel speak ARP only for addresses that an interface has, in the calling thread's network namespace.
//!
//! IPVS mode gives every node a local route for each Service address, and the kernel answers ARP for those too. This is
//! how a node without nftables stays silent for the pool addresses of other nodes. The previous values are kept in the
//! state directory, so that they can be restored after a restart.

use crate::kernel::linux::sysctl;
use crate::runtime::disk_worker::{DISK_WAIT, DiskWorker};
use fairlead_proto::fs::AtomicFile;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

const FILE: &str = "strict-arp.json";
/// The setting that decides which requests are answered. Any value but 0 is strict enough.
const IGNORE: &str = "arp_ignore";
/// Each setting, the lowest value that suffices, and the value to set. `arp_ignore` 3 still answers for the addresses of
/// other interfaces. `arp_announce` 2 keeps the address out of the kernel's own requests.
const SETTINGS: [(&str, i64, i64); 2] = [(IGNORE, 1, 3), ("arp_announce", 2, 2)];

/// The ARP settings that the agent has changed.
pub(crate) struct StrictArp {
    file: PathBuf,
    disk: DiskWorker,
    /// The previous values, by interface and setting.
    previous: BTreeMap<String, BTreeMap<String, i64>>,
}

impl StrictArp {
    /// Reads what an earlier run has changed. A missing or damaged file counts as nothing.
    pub(crate) fn load(state_dir: &Path) -> Self {
        let file = state_dir.join(FILE);
        let previous = std::fs::read(&file).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let disk = DiskWorker::new(format!("saving {FILE} in the state directory"), DISK_WAIT);
        Self { file, disk, previous: previous.unwrap_or_default() }
    }

    /// Returns whether the kernel would answer for local routes on `interface` if the agent had not changed that.
    pub(crate) fn has_silenced(&self, interface: &str) -> bool {
        self.previous.get(interface).is_some_and(|settings| settings.contains_key(IGNORE))
    }

    /// Makes exactly `interfaces` strict, and restores the others.
    pub(crate) fn apply(&mut self, interfaces: &BTreeSet<String>) -> io::Result<()> {
        for name in Vec::from_iter(self.previous.keys().filter(|name| !interfaces.contains(*name)).cloned()) {
            for (setting, _, strict) in SETTINGS {
                let previous = self.previous.get(&name).and_then(|settings| settings.get(setting));
                // Any other value is the administrator's.
                if let Some(previous) = previous.filter(|_| sysctl::read(&path(&name, setting)) == Some(strict)) {
                    sysctl::write(&path(&name, setting), *previous)?;
                }
            }
            self.previous.remove(&name);
            self.save()?;
        }
        for name in interfaces {
            for (setting, sufficient, strict) in SETTINGS {
                // The kernel uses the higher of the interface's value and that of `all`.
                let all = sysctl::read(&path("all", setting)).unwrap_or(0);
                if let Some(value) = sysctl::read(&path(name, setting)).filter(|value| all.max(*value) < sufficient) {
                    self.previous.entry(name.clone()).or_default().insert(setting.to_owned(), value);
                    self.save()?;
                    sysctl::write(&path(name, setting), strict)?;
                }
            }
        }
        Ok(())
    }

    fn save(&self) -> io::Result<()> {
        let (file, previous) = (self.file.clone(), self.previous.clone());
        let write = move || {
            if previous.is_empty() {
                return std::fs::remove_file(&file);
            }
            let new = AtomicFile::with_content(file.with_extension("tmp"), 0o666, &serde_json::to_vec(&previous)?)?;
            new.commit_without_sync(&file).map(drop)
        };
        self.disk.run(write).unwrap_or(Ok(()))
    }
}

fn path(interface: &str, setting: &str) -> String {
    format!("ipv4/conf/{interface}/{setting}")
}
