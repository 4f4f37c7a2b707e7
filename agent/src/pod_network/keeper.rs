//! Brings this host in line with the pod network's plan, and describes the host to the servers. Every method blocks.

use super::plan::{Intent, Plan, Tunnel};
use super::routing::Routing;
use super::rules::{self, Bridge, SETS, TABLE};
use super::{EngineSettings, Options, wireguard};
use crate::disk_worker::{DISK_WAIT, DiskWorker};
use crate::host::conditions::{affecting, failing};
use crate::host::inet_table::{TableKeeper, count_elements};
use crate::kernel::linux::{RouteSocket, sysctl};
use crate::kernel::network::Network;
use fairlead_proto::model::pod_network::{BRIDGE, CONDITION, normalize};
use fairlead_proto::v1::{HostCondition, PodNetworkReport};
use ipnet::IpNet;
use std::io;
use std::net::IpAddr;
use x25519_dalek::StaticSecret;

/// A route with a prefix this short is a default route in effect.
const DEFAULT_ROUTE_PREFIX: u8 = 3;

pub(super) struct Keeper {
    options: Options,
    disk: DiskWorker,
    key: Option<StaticSecret>,
    table: TableKeeper,
    bridge_table: TableKeeper,
    /// The kernel's number of set elements after the last change.
    elements: Option<usize>,
    /// The contents of the file for `fairlead network create`, once known.
    saved: Option<Option<EngineSettings>>,
    /// The index of the bridge whose MAC address has been fixed.
    pinned_bridge: Option<u32>,
    is_clean: bool,
}

impl Keeper {
    pub fn new(options: Options) -> Self {
        let disk = DiskWorker::new("accessing the pod network's files in the state directory".into(), DISK_WAIT);
        let (table, bridge_table) = (TableKeeper::default(), TableKeeper::for_bridge_family());
        Self {
            options,
            disk,
            key: None,
            table,
            bridge_table,
            elements: None,
            saved: None,
            pinned_bridge: None,
            is_clean: false,
        }
    }

    /// Applies the intent. Returns the condition if something is wrong.
    pub fn sync(&mut self, intent: &Intent, network: &Network) -> Option<HostCondition> {
        match intent {
            Intent::Unknown => None,
            Intent::On(plan) => {
                self.is_clean = false;
                self.install(plan, network).err().map(|problem| *problem)
            }
            Intent::Off => {
                self.remove(network, &[]);
                None
            }
            Intent::Excluded { reason, encrypted } => {
                self.remove(network, encrypted);
                let message = format!("this node is not part of the pod network and cannot reach its pods: {reason}");
                let condition = failing(CONDITION, "NoRange", &message, "see `fairlead network status`");
                Some(if engine_subnets(network).next().is_some() { condition } else { affecting(condition, []) })
            }
        }
    }

    fn remove(&mut self, network: &Network, encrypted: &[IpNet]) {
        self.save(None);
        let removed = if self.is_clean { Ok(()) } else { super::remove_routes() };
        self.is_clean = removed.is_ok();
        let remaining = rules::remaining_table(engine_subnets(network).next().is_some(), encrypted);
        if let Err(error) = removed.and_then(|()| self.table.sync(TABLE, remaining.as_ref())) {
            tracing::warn!(%error, "cannot remove the pod network");
        }
    }

    /// The rules come first, so that no route exists without its guard.
    fn install(&mut self, plan: &Plan, network: &Network) -> Result<(), Box<HostCondition>> {
        let problem = |reason: &str, message: String, fix: &str| Box::new(failing(CONDITION, reason, &message, fix));
        let no_rules = |error| {
            problem("NoRules", format!("the pod network's rules cannot be installed: {error}"), "install nftables")
        };
        let count = || SETS.iter().map(|set| count_elements(TABLE, set)).sum::<Option<usize>>();
        if self.elements != count() {
            self.table = TableKeeper::default();
        }
        let table = rules::table(plan, self.options.masquerade_all, &other_engine_bridges(plan, network));
        self.table.sync(TABLE, Some(&table)).map_err(no_rules)?;
        self.elements = count();
        let (device, module) =
            (plan.tunnel.device(), if plan.tunnel == Tunnel::WireGuard { "wireguard" } else { "vxlan" });
        let no_tunnel = |error: io::Error| {
            let fix =
                format!("modprobe {module}, and stop any other program that uses UDP port {}", plan.tunnel.port());
            problem("NoTunnel", format!("the device {device} cannot be set up: {error}"), &fix)
        };
        let mut routing = Routing::open().map_err(no_tunnel)?;
        let tunnel = routing.sync_tunnel(plan).map_err(no_tunnel)?;
        if plan.tunnel == Tunnel::WireGuard {
            let key = self
                .key()
                .map_err(|error| problem("NoKey", format!("the WireGuard key is not available: {error}"), ""))?;
            wireguard::sync(tunnel, key, &plan.wireguard_peers).map_err(no_tunnel)?;
        }
        let routed = routing.sync_routes(plan, tunnel);
        let bridge = find_bridge(plan, network, &mut routing);
        // podman's bridge takes its address from its ports, and a change would outdate the rule and the containers' caches.
        if let Some(bridge) = bridge.as_ref().filter(|bridge| self.pinned_bridge != Some(bridge.index)) {
            self.pinned_bridge = routing.set_mac(bridge.index, bridge.mac).ok().map(|()| bridge.index);
        }
        self.bridge_table
            .sync(TABLE, bridge.as_ref().map(|bridge| rules::bridge_table(plan, bridge)).as_ref())
            .map_err(no_rules)?;
        let (cluster_cidrs, cidrs) = (plan.cluster_cidrs.clone(), plan.cidrs.clone());
        self.save(Some(EngineSettings { cluster_cidrs, cidrs, mtu: plan.container_mtu() }));
        routed.map_err(|error| problem("NoRoute", format!("the kernel rejects the pod network's {error}"), ""))?;
        check_host(plan, network, bridge.as_ref()).map_or(Ok(()), |condition| Err(Box::new(condition)))
    }

    fn key(&mut self) -> io::Result<&StaticSecret> {
        let key = match self.key.take() {
            Some(key) => key,
            None => {
                let directory = self.options.state_dir.clone();
                self.disk.run(move || wireguard::load_or_create_key(&directory)).ok_or(io::ErrorKind::TimedOut)??
            }
        };
        Ok(self.key.insert(key))
    }

    fn save(&mut self, settings: Option<EngineSettings>) {
        if self.saved.as_ref() != Some(&settings) {
            let (directory, contents) = (self.options.state_dir.clone(), settings.clone());
            let result = self.disk.run(move || EngineSettings::save(contents.as_ref(), &directory));
            self.saved = result.and_then(Result::ok).map(|()| settings);
        }
    }

    /// Describes the host. `advertised` are the node's addresses.
    pub fn report(&self, network: &Network, advertised: &[IpAddr]) -> io::Result<PodNetworkReport> {
        let links = RouteSocket::open()?.links()?;
        // Another tunnel, such as a VPN, takes no packets for a gateway.
        let is_ethernet = |interface| links.get(&interface).is_some_and(|link| link.mac.is_some());
        let subnet = |ip: &IpAddr| {
            network.address(*ip).filter(|own| is_ethernet(own.interface)).map_or((*ip).into(), |own| own.net)
        };
        let interface = advertised.iter().find_map(|ip| network.name(network.address(*ip)?.interface));
        let routes = network.routes.iter().filter(|route| {
            route.delivers
                && !route.is_ours
                && route.destination.prefix_len() > DEFAULT_ROUTE_PREFIX
                && network.name(route.interface) != Some(BRIDGE)
        });
        // Single hosts come and go, as with a VPN's peers.
        let networks = routes.map(|route| route.destination).filter(|net| net.prefix_len() < net.max_prefix_len());
        Ok(normalize(&PodNetworkReport {
            subnets: advertised.iter().map(|ip| subnet(ip).to_string()).collect(),
            networks: networks.map(|net| net.to_string()).collect(),
            bridge_cidrs: engine_subnets(network).map(|net| net.to_string()).collect(),
            mtu: interface.map(|name| Routing::open()?.mtu(name)).transpose()?.flatten().unwrap_or(0),
            public_key: self.key.as_ref().map(|key| wireguard::public_key(key).to_vec()).unwrap_or_default(),
            endpoint: self.options.wireguard_endpoint.map(|endpoint| endpoint.to_string()).unwrap_or_default(),
            keepalive_seconds: self.options.wireguard_keepalive_seconds.into(),
            // A kernel that was started without IPv6 has no such setting.
            ipv6_disabled: sysctl::read("ipv6/conf/default/disable_ipv6") != Some(0),
        }))
    }
}

pub(super) fn engine_subnets(network: &Network) -> impl Iterator<Item = IpNet> {
    network
        .addresses
        .iter()
        .filter(|address| network.name(address.interface) == Some(BRIDGE))
        .map(|address| address.net.trunc())
}

/// Returns the bridges with the names that Docker and podman choose, except for that of the node's ranges.
fn other_engine_bridges(plan: &Plan, network: &Network) -> Vec<u32> {
    let is_engines = |name: &str| {
        let is_id = |id: &str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        name == "docker0" || name.starts_with("podman") || name.strip_prefix("br-").is_some_and(is_id)
    };
    let has_pods = |index: u32| {
        let mut addresses = network.addresses.iter().filter(|address| address.interface == index);
        addresses.any(|address| plan.cidrs.iter().any(|own| own.contains(&address.net.addr())))
    };
    let bridges = network.interfaces.iter().filter(|(_, interface)| interface.is_bridge).map(|(index, _)| *index);
    bridges.filter(|index| network.name(*index).is_some_and(is_engines) && !has_pods(*index)).collect()
}

/// Returns the bridge that has an address in one of the node's ranges.
fn find_bridge(plan: &Plan, network: &Network, routing: &mut Routing) -> Option<Bridge> {
    let is_bridge = |index| network.interfaces.get(&index).is_some_and(|interface| interface.is_bridge);
    let in_range =
        network.addresses.iter().filter(|address| plan.cidrs.iter().any(|own| own.contains(&address.net.addr())));
    let index = in_range.clone().map(|address| address.interface).find(|index| is_bridge(*index))?;
    let links = RouteSocket::open().and_then(|mut socket| socket.links()).ok()?;
    let link = links.get(&index)?;
    Some(Bridge {
        index,
        name: link.name.clone(),
        mac: link.mac?,
        mtu: routing.mtu(&link.name).ok()??,
        subnets: in_range.filter(|address| address.interface == index).map(|address| address.net).collect(),
        ports: links.iter().filter(|(_, port)| port.master == index).map(|(port, _)| *port).collect(),
    })
}

/// Returns what keeps pod traffic from flowing although the plan is installed.
fn check_host(plan: &Plan, network: &Network, bridge: Option<&Bridge>) -> Option<HostCondition> {
    let recreate = "remove the network's containers, then: fairlead network create";
    if let Some(subnet) = engine_subnets(network).find(|subnet| !plan.cidrs.contains(subnet)) {
        let message = format!("the engine's network has the range {subnet}, which is not this node's");
        return Some(failing(CONDITION, "WrongRange", &message, recreate));
    }
    if plan.link_mtu != 0 && plan.path_mtu > plan.link_mtu {
        let message =
            format!("the network's MTU is {}, but that of this node's interface {}", plan.path_mtu, plan.link_mtu);
        return Some(failing(CONDITION, "LinkMtu", &message, "fairlead network enable --mtu 0"));
    }
    for (name, peer) in &plan.peers {
        for cidr in &peer.cidrs {
            if !plan.routes.contains_key(cidr) {
                let cause = if plan.tunnel == Tunnel::WireGuard {
                    "has no WireGuard key of its own"
                } else {
                    "has no address in this node's IP family"
                };
                return Some(failing(
                    CONDITION,
                    "NoRoute",
                    &format!("node {name} {cause}, so its pods are unreachable"),
                    "",
                ));
            }
            if let Some(own) = network.addresses.iter().find(|own| cidr.contains(&own.net.addr())) {
                let interface = network.name(own.interface).unwrap_or_default();
                let message =
                    format!("the network {} of {interface} hides the pod range {cidr} of node {name}", own.net.trunc());
                return Some(failing(CONDITION, "Overlap", &message, "give that network another range"));
            }
        }
    }
    let bridge = bridge
        .filter(|bridge| !bridge.ports.is_empty() && bridge.mtu > plan.tunnel_mtu() && plan.has_tunnel_routes())?;
    let message = format!(
        "bridge {} has the MTU {}, but the tunnel {}, so large UDP packets may be lost",
        bridge.name,
        bridge.mtu,
        plan.tunnel_mtu()
    );
    Some(affecting(failing(CONDITION, "BridgeMtu", &message, recreate), []))
}
