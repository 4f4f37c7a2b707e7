//! Rule tampering: deletes some of an agent's nftables set elements, as another program might. They belong to Services
//! without endpoints, so no connection depends on them.

use super::{HealAction, InstalledFault};
use crate::cluster::Cluster;
use crate::hosts::Host;
use crate::random::Random;
use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use std::io::Write as _;
use std::process::Stdio;

/// Maximum number of elements that one fault deletes.
const ELEMENTS_TO_DELETE: usize = 5;

/// Deletes random elements from the largest set, which holds the Services without endpoints.
pub(super) fn tamper(cluster: &Cluster, host: Host, random: &mut Random) -> anyhow::Result<InstalledFault> {
    let listing = cluster.hosts.command(host, "nft").args(["-j", "list", "table", "ip", "fairlead"]).output()?;
    ensure!(listing.status.success(), "nft: {}", String::from_utf8_lossy(&listing.stderr).trim());
    let table: Value = serde_json::from_slice(&listing.stdout)?;
    let objects = table["nftables"].as_array().into_iter().flatten();
    let sets = objects.filter_map(|object| object.get("set"));
    let largest = sets.max_by_key(|set| set["elem"].as_array().map_or(0, Vec::len)).context("the table has no sets")?;
    let mut elements = largest["elem"].as_array().cloned().unwrap_or_default();
    ensure!(!elements.is_empty(), "the sets are empty");
    let mut to_delete = Vec::new();
    while to_delete.len() < ELEMENTS_TO_DELETE && !elements.is_empty() {
        to_delete.push(elements.swap_remove(random.index(elements.len())));
    }
    let element = json!({"family": "ip", "table": "fairlead", "name": largest["name"], "elem": to_delete});
    let mut nft = cluster
        .hosts
        .command(host, "nft")
        .args(["-j", "-f", "-"])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let text = json!({"nftables": [{"delete": {"element": element}}]}).to_string();
    nft.stdin.take().context("failed to open the standard input of nft")?.write_all(text.as_bytes())?;
    let output = nft.wait_with_output()?;
    ensure!(output.status.success(), "nft: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(InstalledFault { hosts: vec![host], cure: HealAction::Nothing })
}
