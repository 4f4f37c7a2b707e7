//! Brings this host in line with the pod network's plan. Everything here blocks, and acts in the calling thread's
//! network namespace.

use super::bridges::{self, Bridge};
use super::engine_network::Engines;
use super::plan::{Intent, Key, Plan, Tunnel, WireGuardPeer};
use super::routing::Routing;
use super::{EngineSettings, Options, host_problems, probe, rules, wireguard};
use crate::host::conditions::{affecting, failing};
use crate::kernel::KernelError;
use crate::kernel::catalog::PODS_TABLE;
use crate::kernel::keeper::{TableFamily, TableKeeper};
use crate::kernel::linux::{may_rewrite_headers, sysctl};
use crate::kernel::network::Network;
use crate::plan::Family;
use crate::runtime::disk_worker::{DISK_WAIT, DiskWorker};
use crate::runtime::last_error::LastError;
use crate::services::reset;
use fairlead_proto::model::pod_network::CONDITION;
use fairlead_proto::v1::HostCondition;
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use x25519_dalek::StaticSecret;

/// The value of `rp_filter` with which a packet must arrive where its reply would leave.
const STRICT: i64 = 1;

pub(super) struct Installer {
    options: Options,
    disk: DiskWorker,
    /// The WireGuard key, once it has been needed.
    key: Option<StaticSecret>,
    /// The peers of the last sync.
    wireguard_peers: BTreeMap<Key, WireGuardPeer>,
    /// The `inet` table, which guards the pods.
    table: TableKeeper,
    bridge_table: TableKeeper,
    /// The tables that catch the probes, by family.
    probe_tables: [(Family, TableKeeper); 2],
    /// The pods' bridge at the last sync.
    pub bridge: Option<Bridge>,
    settings_file: SettingsFile,
    /// The index of the bridge whose MAC address has been fixed.
    pinned_bridge: Option<u32>,
    /// Whether the routes, the tunnel and the bridge's table are known to be gone.
    is_clean: bool,
    /// Whether the bridge of a network that podman has removed is gone too.
    has_removed_bridge: bool,
    save_error: LastError,
    bridge_error: LastError,
    pin_error: LastError,
}

/// What is known about the file for `fairlead network create`.
#[derive(PartialEq)]
enum SettingsFile {
    Unknown,
    Absent,
    Saved(EngineSettings),
}

/// What one sync knows about the host.
pub(super) struct Observed {
    pub network: Network,
    pub engines: Engines,
    pub servers: Vec<IpAddr>,
    /// Whether the host's firewall lets the tunnel's packets pass if they are not tracked.
    pub allows_untracked_tunnel: bool,
}

/// The step of an installation that failed.
enum Failure {
    Rules(KernelError),
    Tunnel(io::Error),
    Key(io::Error),
    Route(String),
}

impl Installer {
    pub fn new(options: Options) -> Self {
        Self {
            disk: DiskWorker::new("accessing the pod network's files in the state directory".into(), DISK_WAIT),
            key: None,
            wireguard_peers: BTreeMap::new(),
            table: TableKeeper::new(&options.inventory, TableFamily::Inet, PODS_TABLE),
            bridge_table: TableKeeper::new(&options.inventory, TableFamily::Bridge, PODS_TABLE),
            probe_tables: Family::ALL
                .map(|family| (family, TableKeeper::new(&options.inventory, family.into(), PODS_TABLE))),
            bridge: None,
            settings_file: SettingsFile::Unknown,
            pinned_bridge: None,
            is_clean: false,
            has_removed_bridge: false,
            save_error: LastError::default(),
            bridge_error: LastError::default(),
            pin_error: LastError::default(),
            options,
        }
    }

    /// Deletes the bridge of a removed network, but only once. When the network is created again, its new and still
    /// empty bridge can appear before the engine has been asked.
    fn clean_up_after_podman(&mut self, engines: &Engines) {
        let Some(removed) = engines.removed.as_ref().filter(|removed| removed.is_podman) else {
            self.has_removed_bridge = false;
            return;
        };
        if self.has_removed_bridge {
            return;
        }
        match bridges::remove_unused_bridges(&removed.subnets) {
            Ok(()) => self.has_removed_bridge = true,
            Err(error) => tracing::debug!(%error, "cannot remove the bridge of podman's former network"),
        }
    }

    /// Applies the intent. Returns the condition if something is wrong.
    pub fn sync(&mut self, intent: &Intent, observed: &Observed) -> Option<HostCondition> {
        let Observed { network, engines, .. } = observed;
        self.bridge = None;
        self.clean_up_after_podman(engines);
        match intent {
            Intent::Unknown => None,
            Intent::On(plan) => match self.install(plan, observed) {
                Ok(()) => {
                    host_problems::find(plan, network, engines, self.bridge.as_ref(), self.options.manage_firewall)
                }
                Err(failure) => Some(failure.condition(plan.tunnel)),
            },
            Intent::Off => {
                self.remove(observed, &[]);
                None
            }
            Intent::Excluded { reason, encrypted } => {
                self.remove(observed, encrypted);
                let message = format!("this node is not part of the pod network and cannot reach its pods: {reason}");
                let condition = failing(CONDITION, "NoRange", &message, "see `fairlead network status`");
                // On a host without containers in the network, that is only a warning.
                let is_unused = bridges::engine_bridge_names(network, engines).is_empty();
                Some(if is_unused { affecting(condition, []) } else { condition })
            }
        }
    }

    /// Returns whether another program has changed the table that guards the pods.
    pub fn has_guard_drifted(&mut self) -> bool {
        self.table.has_drifted()
    }

    /// Returns the public WireGuard key; empty if none has been needed yet.
    pub fn public_key(&self) -> Vec<u8> {
        self.key.as_ref().map(|key| wireguard::public_key(key).to_vec()).unwrap_or_default()
    }

    fn remove(&mut self, observed: &Observed, encrypted: &[IpNet]) {
        self.save(None);
        if let Err(error) = self.remove_from_kernel(observed, encrypted) {
            tracing::warn!(%error, "cannot remove the pod network");
        }
    }

    /// The guard goes last, and only as far as nothing needs it.
    fn remove_from_kernel(&mut self, observed: &Observed, encrypted: &[IpNet]) -> Result<(), KernelError> {
        if !self.is_clean {
            let remote_pods = routed_ranges()?;
            reset::end_pod_connections(&remote_pods);
            remove_routes()?;
            // Some clients have reconnected meanwhile.
            reset::end_pod_connections(&remote_pods);
            self.bridge_table.sync(None)?;
            self.probe_tables.iter_mut().try_for_each(|(_, table)| table.sync(None))?;
            self.is_clean = true;
        }
        let remaining =
            rules::remaining_table(&bridges::engine_bridge_names(&observed.network, &observed.engines), encrypted);
        self.table.sync(remaining.as_ref())
    }

    fn install(&mut self, plan: &Plan, observed: &Observed) -> Result<(), Failure> {
        let network = &observed.network;
        self.is_clean = false;
        // The rules come first, so that no route exists without its guard.
        let host = describe_for_rules(plan, observed, self.options.masquerade_all);
        let table = rules::table(plan, &host);
        self.table.sync(Some(&table)).map_err(Failure::Rules)?;

        let mut routing = Routing::open().map_err(Failure::Tunnel)?;
        let tunnel = routing.sync_tunnel(plan).map_err(Failure::Tunnel)?;
        if plan.tunnel == Tunnel::WireGuard {
            let key = self.key().map_err(Failure::Key)?.clone();
            wireguard::sync(tunnel, &key, &self.wireguard_peers, &plan.wireguard_peers).map_err(Failure::Tunnel)?;
            self.wireguard_peers.clone_from(&plan.wireguard_peers);
        }
        // A route that the kernel rejects affects only one other node, so the rest is still set up.
        let routed = routing.sync_routes(plan, tunnel);

        let bridge = self.prepare_bridge(plan, network, &mut routing);
        let redirected = bridge.as_ref().filter(|_| !host.lacks_bridge_table);
        let bridge_table = redirected.map(|bridge| rules::bridge_table(plan, bridge));
        self.bridge_table.sync(bridge_table.as_ref()).map_err(Failure::Rules)?;

        // Every packet that leaves the host passes the catcher, and only a bridge with containers is probed.
        let has_containers = bridge.as_ref().is_some_and(|bridge| !bridge.ports.is_empty());
        for (family, keeper) in &mut self.probe_tables {
            let has_range = plan.cidrs.iter().any(|cidr| Family::from_ip(cidr.addr()) == *family);
            let is_needed = has_range && has_containers && self.options.probes.from_bridge;
            keeper.sync(is_needed.then(|| probe::catcher::table(*family)).as_ref()).map_err(Failure::Rules)?;
        }
        self.bridge = bridge;

        self.save(Some(EngineSettings {
            cluster_cidrs: plan.cluster_cidrs.clone(),
            cidrs: plan.cidrs.clone(),
            mtu: plan.container_mtu(),
        }));
        routed.map_err(|error| Failure::Route(error.to_string()))
    }

    /// Returns the pods' bridge, after fixing its MAC address.
    fn prepare_bridge(&mut self, plan: &Plan, network: &Network, routing: &mut Routing) -> Option<Bridge> {
        let found = bridges::find_pod_bridge(plan, network);
        if let Some(error) = self.bridge_error.update(&found) {
            tracing::warn!(error, "cannot read the bridge of the pod network");
        }
        let bridge = found.ok()??;
        // podman's bridge takes its address from its ports. A change would outdate the rule and the containers' caches.
        if self.pinned_bridge != Some(bridge.index) {
            let pinned = routing.set_mac(bridge.index, bridge.mac);
            if let Some(error) = self.pin_error.update(&pinned) {
                tracing::warn!(error, bridge = bridge.name, "cannot fix the MAC address of the pod network's bridge");
            }
            self.pinned_bridge = if pinned.is_ok() { Some(bridge.index) } else { None };
        }
        Some(bridge)
    }

    fn key(&mut self) -> io::Result<&StaticSecret> {
        let key = match self.key.take() {
            Some(key) => key,
            None => {
                let directory = self.options.state_dir.clone();
                self.on_disk(move || wireguard::load_or_create_key(&directory))?
            }
        };
        Ok(self.key.insert(key))
    }

    /// Writes or removes the settings file, unless it is known to be right. After a failure, the next sync tries again.
    fn save(&mut self, settings: Option<EngineSettings>) {
        let wanted = settings.clone().map_or(SettingsFile::Absent, SettingsFile::Saved);
        if self.settings_file == wanted {
            return;
        }
        let directory = self.options.state_dir.clone();
        let saved = self.on_disk(move || EngineSettings::save(settings.as_ref(), &directory));
        if let Some(error) = self.save_error.update(&saved) {
            tracing::warn!(error, "cannot save the settings for `fairlead network create`");
        }
        self.settings_file = if saved.is_ok() { wanted } else { SettingsFile::Unknown };
    }

    /// Runs a file operation, and gives up waiting if the disk hangs.
    fn on_disk<T: Send + 'static>(&mut self, work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
        self.disk.run(work).ok_or(io::ErrorKind::TimedOut)?
    }
}

fn describe_for_rules(plan: &Plan, observed: &Observed, masquerade_all: bool) -> rules::Host {
    let Observed { network, engines, servers, allows_untracked_tunnel } = observed;
    let is_bridge = |index| network.interfaces.get(&index).is_some_and(|interface| interface.is_bridge);
    let is_bridged = |range: &&IpNet| {
        network.addresses.iter().any(|own| is_bridge(own.interface) && range.contains(&own.net.addr()))
    };

    let routes = network.routes.iter().filter(|route| route.delivers && !route.gateways.is_empty());
    let mut foreign_networks: Vec<IpNet> = routes.map(|route| route.destination).collect();
    foreign_networks.extend(plan.peers.values().flat_map(|peer| &peer.subnets).map(IpNet::trunc));
    foreign_networks.extend(servers.iter().chain(&network.resolvers).copied().map(IpNet::from));
    let reverse_path_filter = |scope| sysctl::read(&format!("ipv4/conf/{scope}/rp_filter")).unwrap_or(0);
    rules::Host {
        masquerade_all,
        lacks_bridge_table: !may_rewrite_headers(),
        engine_bridges: bridges::engine_bridge_names(network, engines),
        bridged_ranges: plan.cidrs.iter().filter(is_bridged).copied().collect(),
        guest_bridges: bridges::guest_bridges(plan, network, engines),
        second_addresses: engines.second_addresses.clone(),
        // New bridges and containers inherit these settings, of which the higher counts.
        has_strict_reverse_path: ["all", "default"].map(reverse_path_filter).into_iter().max() == Some(STRICT),
        foreign_networks,
        allows_untracked_tunnel: *allows_untracked_tunnel,
    }
}

impl Failure {
    fn condition(&self, tunnel: Tunnel) -> HostCondition {
        match self {
            Self::Rules(error) => {
                let message = format!("the pod network's rules cannot be installed: {error}");
                failing(CONDITION, "NoRules", &message, "install nftables")
            }
            Self::Tunnel(error) => {
                let message = format!("the device {} cannot be set up: {error}", tunnel.device());
                let module = if tunnel == Tunnel::WireGuard { "wireguard" } else { "vxlan" };
                let fix = format!("modprobe {module}, and stop any other program that uses UDP port {}", tunnel.port());
                failing(CONDITION, "NoTunnel", &message, &fix)
            }
            Self::Key(error) => {
                let message = format!("the WireGuard key is not available: {error}");
                failing(CONDITION, "NoKey", &message, "")
            }
            Self::Route(error) => {
                let message = format!("the kernel rejects the pod network's {error}");
                failing(CONDITION, "NoRoute", &message, "")
            }
        }
    }
}

/// Removes the routes, the tunnel and the probes' link.
pub(crate) fn remove_routes() -> Result<(), KernelError> {
    let removed = Routing::open().and_then(|mut routing| routing.remove_all());
    removed.map_err(|source| KernelError::Netlink { what: "removing the pod network".to_owned(), source })
}

/// Returns the other nodes' ranges that [`remove_routes`] makes unreachable. Blocks.
///
/// # Errors
/// The routes cannot be read.
pub(crate) fn routed_ranges() -> Result<Vec<IpNet>, KernelError> {
    let ranges = Routing::open().and_then(|mut routing| routing.routed_ranges());
    ranges.map_err(|source| KernelError::Netlink { what: "reading the pod network's routes".to_owned(), source })
}
