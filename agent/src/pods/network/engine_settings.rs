//! The file in which the agent tells `fairlead network create` what the container engine's network needs.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::path::Path;

const SETTINGS_FILE: &str = "pod-network.json";
const MAX_FILE_BYTES: u64 = 64 * 1_024;

/// What a container engine's network on this host needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EngineSettings {
    /// The ranges of the whole pod network.
    pub cluster_cidrs: Vec<IpNet>,
    /// This node's ranges.
    pub cidrs: Vec<IpNet>,
    /// The containers' MTU.
    pub mtu: u32,
}

impl EngineSettings {
    /// Reads what the agent has saved in its state directory. Returns `None` if the node has no range.
    ///
    /// # Errors
    /// The file cannot be read or is damaged.
    pub fn read(state_dir: &Path) -> io::Result<Option<Self>> {
        let path = state_dir.join(SETTINGS_FILE);
        let read = || -> io::Result<Self> {
            let text = fairlead_proto::text::read(File::open(&path)?, MAX_FILE_BYTES)?;
            Ok(serde_json::from_str(&text)?)
        };
        match read() {
            Ok(settings) if settings.cidrs.is_empty() => Ok(None),
            Ok(settings) => Ok(Some(settings)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
        }
    }

    /// Writes the file, or removes it if there are no settings.
    pub(super) fn save(settings: Option<&Self>, state_dir: &Path) -> io::Result<()> {
        let path = state_dir.join(SETTINGS_FILE);
        match settings {
            Some(settings) => fairlead_proto::fs::write_private(&path, &serde_json::to_string(settings)?),
            None if path.exists() => std::fs::remove_file(path),
            None => Ok(()),
        }
    }
}
