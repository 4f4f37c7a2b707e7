//! Tells whether an agent's state directory was last used on another machine, as after a virtual machine was cloned.
//!
//! No single identifier will do. Network cards are replaced, hosts are renamed, and some get a new machine ID at each boot.

use crate::options::{host_name, read_small_file};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

/// What to do about a state directory from another machine.
pub const ADVICE: &str = "this host's state comes from another machine. If this is a clone, run `fairlead leave` and join \
    with a new token. If it replaces the original, run `fairlead join --moved`, or delete machine.json in the agent's state \
    directory";

const FILE: &str = "machine.json";
const PRODUCT_UUID: &str = "/sys/class/dmi/id/product_uuid";
/// Only root can read the original, so the agent's unit copies it.
const PRODUCT_UUID_COPY: &str = "/run/fairlead-product-uuid";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Machine {
    /// The MAC addresses of the network cards.
    cards: BTreeSet<String>,
    /// Those of its other identifiers that could be read, by name.
    identifiers: BTreeMap<String, String>,
}

impl Machine {
    fn read() -> Self {
        let identifiers = [
            ("hostname", host_name().ok()),
            ("machine-id", read_line("/etc/machine-id")),
            ("product-uuid", read_line(PRODUCT_UUID).or_else(|| read_line(PRODUCT_UUID_COPY))),
        ];
        let identifiers = identifiers.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect();
        Self { cards: read_cards(), identifiers }
    }

    /// A file that is missing or damaged describes no machine.
    fn saved(state_dir: &Path) -> Self {
        serde_json::from_str(&read_small_file(&state_dir.join(FILE)).unwrap_or_default()).unwrap_or_default()
    }

    /// Machines differ if they share no network card, and at least two things have changed.
    fn differs_from(&self, other: &Self) -> bool {
        let has_changed =
            |(name, value): &(&String, &String)| other.identifiers.get(*name).is_some_and(|it| it != *value);
        let changes = self.identifiers.iter().filter(has_changed).count();
        // Early in a boot, there may be no card yet.
        let has_new_cards = !self.cards.is_empty() && !other.cards.is_empty();
        self.cards.is_disjoint(&other.cards) && changes >= if has_new_cards { 1 } else { 2 }
    }
}

fn read_line(path: impl AsRef<Path>) -> Option<String> {
    Some(std::fs::read_to_string(path).ok()?.trim().to_owned()).filter(|line| !line.is_empty())
}

/// A host that is itself a container has no hardware, so its uplinks count instead.
fn read_cards() -> BTreeSet<String> {
    let interfaces: Vec<PathBuf> =
        std::fs::read_dir("/sys/class/net").into_iter().flatten().flatten().map(|it| it.path()).collect();
    let is_hardware = |path: &&PathBuf| path.join("device").exists();
    let is_uplink = |path: &&PathBuf| path.file_name().is_some_and(|name| name == "eth0" || name == "host0");
    interfaces
        .iter()
        .filter(|path| is_hardware(path) || is_uplink(path))
        .filter_map(|path| read_line(path.join("address")))
        .collect()
}

/// Returns whether the state directory was last used on another machine.
pub fn is_another(state_dir: &Path) -> bool {
    Machine::read().differs_from(&Machine::saved(state_dir))
}

/// Records that this machine uses the state directory.
pub fn claim(state_dir: &Path) -> io::Result<()> {
    let (mut current, saved) = (Machine::read(), Machine::saved(state_dir));
    if current.cards.is_empty() {
        current.cards.clone_from(&saved.cards);
    }
    if current == saved {
        return Ok(());
    }
    std::fs::create_dir_all(state_dir)?;
    fairlead_proto::fs::write_private(&state_dir.join(FILE), &serde_json::to_string(&current)?)
}

/// Lets any machine use the state directory next.
pub fn forget(state_dir: &Path) -> io::Result<()> {
    super::files::remove_if_present(&state_dir.join(FILE))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(cards: &[&str], hostname: &str, id: &str) -> Machine {
        let identifiers = [("hostname".into(), hostname.into()), ("machine-id".into(), id.into())].into();
        Machine { cards: cards.iter().map(|card| (*card).into()).collect(), identifiers }
    }

    #[test]
    fn only_a_clone_is_another_machine() {
        let original = machine(&["a", "b"], "web", "1");
        for same in
            [machine(&["c"], "web", "1"), machine(&["b"], "db", "2"), machine(&[], "web", "2"), Machine::default()]
        {
            assert!(!same.differs_from(&original) && !original.differs_from(&same), "{same:?}");
        }
        for clone in [machine(&["c"], "web", "2"), machine(&["c"], "db", "1"), machine(&[], "db", "2")] {
            assert!(clone.differs_from(&original), "{clone:?}");
        }
    }
}
