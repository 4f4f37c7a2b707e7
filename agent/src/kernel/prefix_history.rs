//! Records the chain prefixes that the agent has used on this host. Without this record, changing `--chain-prefix`
//! would leave the old chains serving stale endpoints.
//!
//! Invariant: a prefix is recorded before its first chain is created, and dropped only after its last chain is deleted.

use crate::plan::Names;
use fairlead_proto::tls::write_private;
use std::io;
use std::path::{Path, PathBuf};

const FILE: &str = "chain-prefixes";

/// Every prefix that may have chains in the kernel.
#[derive(Clone, Debug)]
pub(crate) struct Former {
    path: PathBuf,
    current: Names,
    /// The prefixes of earlier runs, excluding the current one.
    pub names: Vec<Names>,
}

impl Former {
    /// Reads the prefixes recorded in `state_dir`. A missing or unreadable file counts as empty.
    pub fn read(state_dir: &Path, current: &Names) -> Self {
        let path = state_dir.join(FILE);
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let mut names: Vec<Names> = text.lines().filter_map(|prefix| Names::new(prefix).ok()).collect();
        names.retain(|one| one.prefix() != current.prefix());
        Self { path, current: current.clone(), names }
    }

    /// Writes the previous prefixes and the current one to the state directory.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn note(&self) -> io::Result<()> {
        let prefixes = self.names.iter().chain([&self.current]).map(|one| format!("{}\n", one.prefix()));
        write_private(&self.path, &prefixes.collect::<String>())
    }

    /// Drops the previous prefixes from the record. Call this once their chains are deleted.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn forget(&mut self) -> io::Result<()> {
        self.names.clear();
        self.note()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retains_previous_prefixes_until_cleared() {
        let directory = tempfile::tempdir().unwrap();
        let read = |prefix: &str| Former::read(directory.path(), &Names::new(prefix).unwrap());
        let prefixes = |former: &Former| former.names.iter().map(|one| one.prefix().to_owned()).collect::<Vec<_>>();
        let first = read("KUBE");
        assert_eq!(prefixes(&first), [""; 0]);
        first.note().unwrap();
        assert_eq!(prefixes(&read("KUBE")), [""; 0]);
        read("FOO").note().unwrap();
        // The agent was killed before it removed any chains, and restarts with a third prefix.
        let mut third = read("BAR");
        assert_eq!(prefixes(&third), ["KUBE", "FOO"]);
        third.forget().unwrap();
        assert_eq!(prefixes(&read("BAR")), [""; 0]);
        assert_eq!(prefixes(&read("KUBE")), ["BAR"]);
    }
}
