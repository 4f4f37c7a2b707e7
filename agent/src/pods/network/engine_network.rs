//! Follows the container engine's network on this host, and remembers it in the state directory.
//!
//! The memory serves while the engine cannot be asked, as at boot, and tells a network that was removed from one that
//! never existed. The DNS server reads it too.

use super::second_networks::{self, SecondAddresses};
use crate::pods::workload::containers::link::EngineLink;
use crate::pods::workload::containers::networks::FirewallBackend;
use crate::runtime::disk_worker::{DISK_WAIT, DiskWorker};
use crate::runtime::last_error::LastError;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

const FILE: &str = "engine-network.json";
const MAX_FILE_BYTES: u64 = 64 * 1_024;
/// Maximum number of containers' own search domains that are recorded.
const MAX_SEARCH_DOMAINS: usize = 16;

/// The engine's network `fairlead`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct EngineNetwork {
    pub is_podman: bool,
    pub bridge: String,
    pub subnets: Vec<IpNet>,
    pub mtu: Option<u32>,
    /// The search domains that Docker's containers have chosen in place of the host's.
    pub search_domains: BTreeSet<String>,
}

/// What is known about the engines on this host.
#[derive(Clone, Debug, Default)]
pub(super) struct Engines {
    /// The network, unless it is known to be gone.
    pub network: Option<EngineNetwork>,
    /// The network as it was, if its engine no longer has it.
    pub removed: Option<EngineNetwork>,
    /// Where the engine drops the packets of other hosts, if it does.
    pub protection: Option<FirewallBackend>,
    /// The subnets of the other networks whose containers may reach outside networks.
    pub outward_subnets: Vec<IpNet>,
    pub second_addresses: SecondAddresses,
}

impl EngineNetwork {
    /// Returns `None` if nothing is remembered, or the file is damaged.
    pub fn read(state_dir: &Path) -> Option<Self> {
        let text = fairlead_proto::text::read(File::open(state_dir.join(FILE)).ok()?, MAX_FILE_BYTES).ok()?;
        serde_json::from_str(&text).ok()
    }

    pub fn engine(&self) -> &'static str {
        if self.is_podman { "podman" } else { "Docker" }
    }
}

/// Tells the agent with this state directory that the engine's network has been removed on purpose.
///
/// # Errors
/// The agent's file cannot be removed.
pub fn forget_engine_network(state_dir: &Path) -> io::Result<()> {
    match std::fs::remove_file(state_dir.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

pub(super) struct EngineObserver {
    link: EngineLink,
    state_dir: PathBuf,
    disk: DiskWorker,
    remembered: Option<EngineNetwork>,
    has_read_file: bool,
    save_error: LastError,
}

impl EngineObserver {
    pub fn new(link: EngineLink, state_dir: PathBuf) -> Self {
        let disk = DiskWorker::new(format!("accessing {FILE} in the state directory"), DISK_WAIT);
        Self { link, state_dir, disk, remembered: None, has_read_file: false, save_error: LastError::default() }
    }

    /// Combines what the engines have said with what is remembered. Blocks.
    pub fn observe(&mut self) -> Engines {
        let reports = self.link.networks.borrow().clone();
        let outward_subnets = reports.values().flat_map(|report| report.outward_subnets.clone()).collect();
        let second_addresses = second_networks::find(&self.link);
        let mut engines = Engines { outward_subnets, second_addresses, ..Engines::default() };
        if let Some((report, found)) = reports.values().find_map(|report| Some((report, report.pod_network.clone()?))) {
            engines.protection = found.protection;
            let network = EngineNetwork {
                is_podman: report.is_podman,
                bridge: found.bridge,
                subnets: found.subnets,
                mtu: found.mtu,
                search_domains: search_domains(&self.link),
            };
            self.remember(&network);
            engines.network = Some(network);
            return engines;
        }

        // `fairlead network delete` removes the file.
        if !self.has_read_file || self.remembered.is_some() {
            let directory = self.state_dir.clone();
            if let Some(read) = self.disk.run(move || EngineNetwork::read(&directory)) {
                self.remembered = read;
                self.has_read_file = true;
            }
        }
        if let Some(network) = self.remembered.clone() {
            let has_engine_answered = reports.values().any(|report| report.is_podman == network.is_podman);
            if has_engine_answered {
                engines.removed = Some(network);
            } else {
                engines.network = Some(network);
            }
        }
        engines
    }

    fn remember(&mut self, network: &EngineNetwork) {
        if self.remembered.as_ref() == Some(network) {
            return;
        }
        let path = self.state_dir.join(FILE);
        let content = network.clone();
        let write = move || fairlead_proto::fs::write_private(&path, &serde_json::to_string(&content)?);
        let written = self.disk.run(write).unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into()));
        if let Some(error) = self.save_error.update(&written) {
            tracing::warn!(error, "cannot record the container engine's network");
        }
        if written.is_ok() {
            self.remembered = Some(network.clone());
        }
    }
}

/// Returns the search domains of the containers that ask for a short name as it is, before they use them.
pub(super) fn search_domains(link: &EngineLink) -> BTreeSet<String> {
    let inventories = link.inventories.borrow();
    let containers =
        inventories.values().flat_map(|inventory| &inventory.names).filter(|it| !it.is_podman && !it.searches_first);
    let domains: BTreeSet<&String> = containers.flat_map(|container| &container.search_domains).collect();
    domains.into_iter().take(MAX_SEARCH_DOMAINS).cloned().collect()
}
