//! Reads the name servers that DHCP has supplied, from dhclient's lease files.

use super::files::read_limited;
use super::resolv_conf::{Server, decode};
use std::fs;
use std::path::Path;

const LEASE_DIRECTORIES: [&str; 2] = ["var/lib/dhcp", "var/lib/dhclient"];
/// The number of entries that are examined in each directory.
const MAX_FILES: usize = 64;

/// Returns the name servers of the newest lease below `root`. dhclient would have written them to resolv.conf.
#[must_use]
pub fn leased_servers(root: &Path) -> Vec<Server> {
    let entries = LEASE_DIRECTORIES
        .iter()
        .flat_map(|directory| fs::read_dir(root.join(directory)).into_iter().flatten().flatten().take(MAX_FILES));
    let is_lease_file =
        |entry: &fs::DirEntry| entry.path().extension().is_some_and(|end| end == "leases" || end == "lease");
    let leases = entries.filter(is_lease_file).filter_map(|entry| {
        let servers = parse(&read_limited(&entry.path()).ok()?)?;
        Some((entry.metadata().ok()?.modified().ok()?, servers))
    });
    leases.max_by_key(|(modified, _)| *modified).map(|(_, servers)| servers).unwrap_or_default()
}

/// Returns the name servers of the last lease that has any.
pub(super) fn parse(bytes: &[u8]) -> Option<Vec<Server>> {
    let text = decode(bytes);
    let list = text
        .lines()
        .rev()
        .find_map(|line| line.trim().strip_prefix("option domain-name-servers ")?.strip_suffix(';'))?;
    Some(list.split(',').filter_map(|word| Server::parse(word.trim())).collect::<Vec<_>>())
        .filter(|found| !found.is_empty())
}
