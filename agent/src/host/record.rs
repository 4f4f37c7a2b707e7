//! The file `host.json` in the state directory.
//!
//! It records the host settings that the agent changed, so that a later run can distinguish them from an
//! administrator's and `agent cleanup` can undo them. It also stores the last known published ports and topology.

use crate::host::forwarding::EnabledForwarding;
use crate::host::topology::Learned;
use crate::plan::published::PublishedPort;
use fairlead_proto::fs::AtomicFile;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _};
use std::net::IpAddr;
use std::path::Path;

const FILE: &str = "host.json";
const TEMPORARY_FILE: &str = "host.json.tmp";
const MAX_BYTES: u64 = 64 << 20;

/// The file's content. Only `assigned` outlives a reboot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    boot_id: String,
    /// The advertised addresses that were ever assigned to an interface. Distinguishes a removed address from one
    /// behind NAT.
    pub assigned: BTreeSet<IpAddr>,
    /// The forwarding that the agent enabled.
    pub forwarding: EnabledForwarding,
    /// Whether the agent set `nf_conntrack_tcp_be_liberal`.
    pub conntrack_liberal: bool,
    /// The value of `nf_conntrack_tcp_timeout_close_wait` before the agent raised it.
    pub(crate) close_wait_seconds: Option<i64>,
    /// The IPVS sysctls that the agent changed, by path, with their previous values.
    pub ipvs_sysctls: BTreeMap<String, i64>,
    /// Whether the agent raised the timeout of IPVS for idle TCP connections.
    pub(crate) ipvs_timeout: bool,
    /// Indexes of the bridge ports on which the agent enabled hairpin mode.
    pub hairpin_ports: BTreeSet<u32>,
    /// The interfaces on which the agent set `src_valid_mark`.
    pub src_valid_mark: BTreeSet<String>,
    /// Published ports by container engine. With them, a restarted agent leaves its rules unchanged.
    pub published: BTreeMap<String, Vec<PublishedPort>>,
    /// Published ports that were found in the host's NAT rules.
    pub discovered: Vec<PublishedPort>,
    /// What is known of the networks behind the host.
    pub topology: Learned,
}

impl Record {
    /// Reads the file. A missing or damaged one gives an empty record, and damage is logged.
    #[must_use]
    pub fn load(directory: &Path) -> Self {
        let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned();
        let record = Self::read(&directory.join(FILE)).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::error!(file = FILE, %error, "cannot read which host settings the agent changed");
            }
            Self::default()
        });
        if record.boot_id == boot_id { record } else { Self { boot_id, assigned: record.assigned, ..Self::default() } }
    }

    fn read(path: &Path) -> io::Result<Self> {
        let file = std::fs::File::open(path)?.take(MAX_BYTES);
        Ok(serde_json::from_reader(io::BufReader::new(file))?)
    }

    /// Replaces the file.
    ///
    /// # Errors
    /// The file cannot be written or renamed.
    pub fn save(&self, directory: &Path) -> io::Result<()> {
        let new = AtomicFile::with_content(directory.join(TEMPORARY_FILE), 0o666, &serde_json::to_vec(self)?)?;
        new.commit_without_sync(&directory.join(FILE)).map(drop)
    }

    /// Deletes the file, if it exists.
    ///
    /// # Errors
    /// The file exists and cannot be deleted.
    pub fn remove(directory: &Path) -> io::Result<()> {
        match std::fs::remove_file(directory.join(FILE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn discards_changed_settings_after_reboot() {
        let directory = tempfile::tempdir().unwrap();
        let assigned = BTreeSet::from(["10.0.0.11".parse().unwrap()]);
        let record = Record { assigned, conntrack_liberal: true, ..Record::load(directory.path()) };
        record.save(directory.path()).unwrap();
        assert_eq!(Record::load(directory.path()), record);
        Record { boot_id: "earlier".into(), ..record.clone() }.save(directory.path()).unwrap();
        assert_eq!(Record::load(directory.path()), Record { conntrack_liberal: false, ..record });
    }

    #[test]
    fn loads_damaged_file_as_empty_record() {
        let directory = tempfile::tempdir().unwrap();
        let empty = Record::load(directory.path());
        for damaged in [&b""[..], b"{\"conntrack_liberal\": tr", b"\xff\xfe", b"[1]"] {
            std::fs::write(directory.path().join(FILE), damaged).unwrap();
            assert_eq!(Record::load(directory.path()), empty);
        }
    }
}
