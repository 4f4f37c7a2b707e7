//! The file `host.json` in the state directory.
//!
//! It records the host settings that the agent changed, so that a later run can distinguish them from an
//! administrator's and `agent cleanup` can undo them. It also stores the last known published ports and topology.

use crate::host::boot::Boot;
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
    /// The fields of the [`Boot`] in which the file was written.
    boot_id: String,
    container_start: String,
    /// The name that the agent first gave to that boot. Workloads in files have it as their run ID.
    boot_name: String,
    /// Whether the file that was loaded is from an earlier boot.
    #[serde(skip)]
    has_rebooted: bool,
    /// The revision of the view that an earlier boot has left, if there was one.
    revision_before_boot: Option<u64>,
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
        let record = Self::read(&directory.join(FILE)).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::error!(file = FILE, %error, "cannot read which host settings the agent changed");
            }
            Self::default()
        });
        record.continue_in(Boot::current())
    }

    /// Returns what is still true in `boot`.
    fn continue_in(self, boot: Boot) -> Self {
        let written_in = Boot { id: self.boot_id.clone(), container_start: self.container_start.clone() };
        if written_in.is_same_as(&boot) {
            // Releases before 0.6.0 used the ID. Another name would make an upgrade replace their pods.
            let boot_name = if self.boot_name.is_empty() { written_in.id } else { self.boot_name };
            return Self { boot_name, container_start: boot.container_start, ..self };
        }
        Self {
            boot_name: boot.name(),
            boot_id: boot.id,
            container_start: boot.container_start,
            has_rebooted: written_in != Boot::default(),
            assigned: self.assigned,
            ..Self::default()
        }
    }

    pub(super) fn boot_name(&self) -> &str {
        &self.boot_name
    }

    /// Returns whether the saved view, which has this revision, is from before the boot. That stays so across restarts
    /// of the agent, until a server has sent a newer one.
    pub(super) fn note_saved_view(&mut self, revision: u64) -> bool {
        if std::mem::take(&mut self.has_rebooted) {
            self.revision_before_boot = Some(revision);
        }
        self.revision_before_boot == Some(revision)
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
        let earlier = Record { boot_id: "earlier".into(), container_start: String::new(), ..record.clone() };
        earlier.save(directory.path()).unwrap();
        assert_eq!(Record::load(directory.path()), Record { conntrack_liberal: false, has_rebooted: true, ..record });
    }

    fn in_container(id: &str, container_start: &str) -> Boot {
        Boot { id: id.into(), container_start: container_start.into() }
    }

    #[test]
    fn upgrade_in_a_container_keeps_the_settings_and_shows_them_to_a_shell() {
        let released: Record = serde_json::from_str(r#"{"boot_id": "kernel", "conntrack_liberal": true}"#).unwrap();
        let upgraded = released.continue_in(in_container("kernel", "1.0"));
        assert_eq!(upgraded.boot_name(), "kernel");
        assert!(upgraded.clone().continue_in(in_container("container", "1.0")).conntrack_liberal);
        let rebooted = upgraded.continue_in(in_container("kernel", "2.0"));
        assert!(!rebooted.conntrack_liberal);
        assert_eq!(rebooted.boot_name(), "kernel-2.0");
    }

    #[test]
    fn view_is_older_than_the_boot_until_it_changes() {
        let mut first = Record::default().continue_in(in_container("kernel", "1.0"));
        assert!(!first.note_saved_view(7), "a missing file is no sign of a reboot");
        let mut rebooted = first.continue_in(in_container("kernel", "2.0"));
        assert!(rebooted.note_saved_view(7));
        let mut restarted = rebooted.continue_in(in_container("kernel", "2.0"));
        assert!(restarted.note_saved_view(7));
        assert!(!restarted.note_saved_view(8));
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
