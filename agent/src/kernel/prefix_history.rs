//! Records the chain prefixes that the agent has used on this host. Without this record, changing `--chain-prefix`
//! would leave the old chains serving stale endpoints.
//!
//! Invariant: a prefix is recorded before its first chain is created, and dropped only after its last chain is deleted.

use crate::plan::ChainNames;
use fairlead_proto::fs::write_private;
use std::io;
use std::path::{Path, PathBuf};

const FILE_NAME: &str = "chain-prefixes";

/// Every prefix that may have chains in the kernel.
#[derive(Clone, Debug)]
pub(crate) struct PrefixHistory {
    path: PathBuf,
    current: ChainNames,
    /// The prefixes of earlier runs, excluding the current one.
    pub previous: Vec<ChainNames>,
}

impl PrefixHistory {
    /// Reads the prefixes recorded in `state_dir`. A missing or unreadable file counts as empty.
    pub fn read(state_dir: &Path, current: &ChainNames) -> Self {
        let path = state_dir.join(FILE_NAME);
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let mut previous: Vec<ChainNames> = text.lines().filter_map(|prefix| ChainNames::new(prefix).ok()).collect();
        previous.retain(|entry| entry.prefix() != current.prefix());
        Self { path, current: current.clone(), previous }
    }

    /// Writes the previous prefixes and the current one to the state directory.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn save(&self) -> io::Result<()> {
        let prefixes = self.previous.iter().chain([&self.current]).map(|names| format!("{}\n", names.prefix()));
        write_private(&self.path, &prefixes.collect::<String>())
    }

    /// Drops the previous prefixes from the record. Call this once their chains are deleted.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn clear_previous(&mut self) -> io::Result<()> {
        self.previous.clear();
        self.save()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retains_previous_prefixes_until_cleared() {
        let directory = tempfile::tempdir().unwrap();
        let read = |prefix: &str| PrefixHistory::read(directory.path(), &ChainNames::new(prefix).unwrap());
        let prefixes = |history: &PrefixHistory| {
            history.previous.iter().map(|names| names.prefix().to_owned()).collect::<Vec<_>>()
        };
        let first = read("KUBE");
        assert_eq!(prefixes(&first), [""; 0]);
        first.save().unwrap();
        assert_eq!(prefixes(&read("KUBE")), [""; 0]);
        read("FOO").save().unwrap();
        // The agent was killed before it removed any chains, and restarts with a third prefix.
        let mut third = read("BAR");
        assert_eq!(prefixes(&third), ["KUBE", "FOO"]);
        third.clear_previous().unwrap();
        assert_eq!(prefixes(&read("BAR")), [""; 0]);
        assert_eq!(prefixes(&read("KUBE")), ["BAR"]);
    }
}
