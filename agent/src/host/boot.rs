//! Identifies the host's current boot, in the same way for the agent and for commands such as `leave`.
//!
//! The kernel's boot ID does not suffice in a system container. The container's manager mounts an ID of its own over it,
//! but the agent's sandbox has a fresh `/proc`. The agent thus sees another ID than a shell does, and the same one after
//! the container has rebooted. The time at which the container started is the same for both.

use serde::{Deserialize, Serialize};
use std::os::unix::fs::MetadataExt as _;

const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";
/// systemd writes this file when it boots in a container, and not when it is reloaded or executed again.
const CONTAINER_PATH: &str = "/run/systemd/container";

/// One boot of the host. Compare two with [`Self::is_same_as`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Boot {
    /// The boot ID as the process saw it; empty if it could not be read.
    #[serde(rename = "boot_id")]
    pub id: String,
    /// When the system container started. It is empty on other hosts, and in the files of releases before 0.6.0.
    pub container_start: String,
}

impl Boot {
    /// Reads the current boot.
    pub fn current() -> Self {
        let id = std::fs::read_to_string(BOOT_ID_PATH).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to read the boot ID; a reboot may go unnoticed");
            String::new()
        });
        let container = std::fs::metadata(CONTAINER_PATH);
        let container_start = container.map(|file| format!("{}.{:09}", file.mtime(), file.mtime_nsec()));
        Self { id: id.trim().to_owned(), container_start: container_start.unwrap_or_default() }
    }

    /// Returns whether both describe one boot, whichever processes have read them.
    pub fn is_same_as(&self, other: &Self) -> bool {
        if self.container_start.is_empty() || other.container_start.is_empty() {
            return self.id == other.id;
        }
        self.container_start == other.container_start
    }

    /// Returns a name that no other boot of this host has.
    pub fn name(&self) -> String {
        if self.container_start.is_empty() { self.id.clone() } else { format!("{}-{}", self.id, self.container_start) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn boot(id: &str, container_start: &str) -> Boot {
        Boot { id: id.into(), container_start: container_start.into() }
    }

    #[test]
    fn start_of_a_container_counts_instead_of_the_id() {
        let agent = boot("kernel", "100.1");
        assert!(agent.is_same_as(&boot("container", "100.1")), "a shell in the same boot");
        let next = boot("kernel", "200.1");
        assert!(!agent.is_same_as(&next));
        assert_ne!(agent.name(), next.name());
    }

    #[test]
    fn id_counts_on_other_hosts_and_in_older_files() {
        for container_start in ["", "100.1"] {
            assert!(boot("a", "").is_same_as(&boot("a", container_start)));
            assert!(!boot("a", "").is_same_as(&boot("b", container_start)));
        }
    }
}
