//! Makes Services work on a host whose network is behind a Linux bridge with `br_netfilter`.
//!
//! `br_netfilter` runs the prerouting hook while a frame is still on the bridge. If that changes the destination, and
//! the new one is routed through the same bridge, the frame is bridged there instead of being routed. A bridge never
//! sends a frame back out of the port that it came from, so a connection from the LAN to an endpoint on the LAN is lost.
//! So is a reply when masquerading is undone.
//!
//! `select` finds the bridges. `table` plans the remedy for nftables and iptables mode, and `detour` that for IPVS mode.
//! `install` writes them, and the task in this module keeps them in place.

mod detour;
mod install;
mod select;
mod table;

pub(super) use install::remove_routes;
#[cfg(test)]
pub(crate) use table::full_table;

use crate::host::Options;
use crate::host::conditions::{self, BRIDGES_FORWARD_SERVICES, Reporter};
use crate::kernel::KernelError;
use crate::kernel::keeper::{self, Inventory, TableFamily, TableId};
use crate::kernel::linux::{RouteSocket, may_rewrite_headers, spawn_in_namespace, sysctl};
use crate::kernel::network::Network;
use crate::kernel::snapshot::Link;
use crate::plan::Family;
use crate::plan::host::TransitGuard;
use crate::plan::service::Protocol;
use crate::runtime::last_error::LastError;
use fairlead_proto::v1::{HostCondition, HostConditionState};
use fairlead_proto::view::{NamespacedName, ServiceView};
use install::Installer;
use select::{Bridge, Sysctls};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Interval for checking the sysctls and the rules, neither of which announces all its changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The same in IPVS mode, where a check runs iptables.
const IPVS_CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// A sync is followed by a pause this many times as long as it took, up to [`CHECK_INTERVAL`].
const PAUSE_FACTOR: u32 = 5;
/// Delay after a failed installation.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// An external or load balancer address with a port of its Service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Frontend {
    address: SocketAddr,
    protocol: Protocol,
    /// Whether a node may drop its connections, because of source ranges or the policy Local.
    is_restricted: bool,
}

/// What the rules are planned from, besides the bridges themselves.
#[derive(Default)]
pub(super) struct Inputs {
    /// `None` until the data plane has installed its first rules.
    pub(super) host: Option<HostState>,
    /// The external frontends of each Service that has any.
    frontends: BTreeMap<NamespacedName, Vec<Frontend>>,
}

/// The host as the data plane's rules were planned for it.
#[derive(Clone, Default)]
pub(super) struct HostState {
    pub(super) network: Arc<Network>,
    /// The other nodes' addresses.
    pub(super) peers: BTreeSet<IpAddr>,
    /// The families that have rules.
    pub(super) families: Vec<Family>,
    /// The data plane's rules that restrict forwarding to Service traffic.
    pub(super) guards: Vec<TransitGuard>,
    /// The Services that a failure would affect.
    pub(super) forwarded: Vec<NamespacedName>,
}

impl Inputs {
    /// Records the external frontends of a Service, or its removal. Returns whether they changed.
    pub(super) fn record(&mut self, name: &NamespacedName, service: Option<&ServiceView>) -> bool {
        let item = service.map(ServiceView::item).unwrap_or_default();
        let ips = item.external_ips.iter().chain(&item.load_balancer_ips).filter_map(|ip| ip.parse::<IpAddr>().ok());
        let is_restricted = item.external_local || !item.load_balancer_source_ranges.is_empty();
        let mut frontends = Vec::new();
        for ip in ips {
            for port in &item.ports {
                // The servers validate Services, and what is not valid has no rules in the data plane either.
                let Ok(number) = u16::try_from(port.port) else { continue };
                let Some(protocol) = Protocol::from_kubernetes(&port.protocol) else { continue };
                frontends.push(Frontend { address: SocketAddr::new(ip, number), protocol, is_restricted });
            }
        }
        if frontends.is_empty() {
            return self.frontends.remove(name).is_some();
        }
        let has_changed = self.frontends.get(name) != Some(&frontends);
        self.frontends.insert(name.clone(), frontends);
        has_changed
    }

    /// Forgets all Services.
    pub(super) fn clear_services(&mut self) {
        self.frontends.clear();
    }
}

/// Keeps the rules for the host's bridges in place until cancelled, and leaves them there.
pub(super) async fn maintain(
    options: Options,
    mut inputs: watch::Receiver<Inputs>,
    reporter: Reporter,
    cancel: CancellationToken,
) {
    let interval = if options.is_ipvs { IPVS_CHECK_INTERVAL } else { CHECK_INTERVAL };
    // `None` before the first pass, and after one that did not return it.
    let mut state: Option<State> = None;
    let mut last_error = LastError::default();
    // The rules are planned for those of the data plane, so nothing is touched before these are installed.
    let first_inputs = inputs.wait_for(|inputs| inputs.host.is_some());
    let mut must_read_inputs = cancel.run_until_cancelled(first_inputs).await.is_some();
    while !cancel.is_cancelled() {
        let started = Instant::now();
        let mut current = state.take().unwrap_or_else(|| State::new(&options.inventory));
        if must_read_inputs {
            current.read_inputs(&inputs.borrow_and_update());
        }
        // The state moves to the blocking thread, and comes back with the result.
        let sync = {
            let options = options.clone();
            move || (current.sync(&options), current)
        };
        // Not cancelled, so that no change outlives this task.
        let synced = spawn_in_namespace(options.namespace.clone(), sync).await;
        if let Some(error) = last_error.update(&synced) {
            tracing::warn!(error, "cannot check the rules for the host's bridges; retrying");
        }
        if let Ok((condition, current)) = synced {
            reporter.set_conditions(Vec::from_iter(condition));
            state = Some(current);
        }
        let is_idle = state.as_ref().is_some_and(State::is_idle);
        // Yields whether the inputs have changed. The pause gathers a burst of changes into one pass.
        let wait = async {
            tokio::time::sleep(CHECK_INTERVAL.min(started.elapsed() * PAUSE_FACTOR)).await;
            tokio::select! {
                Ok(()) = inputs.changed() => true,
                () = tokio::time::sleep(interval), if !is_idle => false,
                else => std::future::pending().await,
            }
        };
        let has_changed = cancel.run_until_cancelled(wait).await.unwrap_or(false);
        // A new state starts without inputs.
        must_read_inputs = has_changed || state.is_none();
    }
}

/// What the task keeps from one pass to the next.
struct State {
    host: HostState,
    frontends: BTreeSet<Frontend>,
    /// The interfaces; `None` if they have to be read again.
    links: Option<BTreeMap<u32, Link>>,
    /// The bridges at the last sync; `None` if the inputs have changed since.
    bridges: Option<Vec<Bridge>>,
    /// Whether the data plane was iptables at the last sync.
    is_iptables: bool,
    installer: Installer,
    /// When the last installation ended, with or without success.
    installed_at: Instant,
    /// The error of the last installation.
    failure: LastError,
    /// A host that never had such a bridge does not report the condition.
    has_reported: bool,
}

impl State {
    fn new(inventory: &Inventory) -> Self {
        Self {
            host: HostState::default(),
            frontends: BTreeSet::new(),
            links: None,
            bridges: None,
            is_iptables: false,
            installer: Installer::new(inventory),
            installed_at: Instant::now(),
            failure: LastError::default(),
            has_reported: false,
        }
    }

    /// Copies the inputs, and makes the next pass plan the rules again.
    fn read_inputs(&mut self, inputs: &Inputs) {
        self.host = inputs.host.clone().unwrap_or_default();
        // There can be many frontends, and most hosts have no bridge that needs them.
        let frontends = inputs.frontends.values().flatten().copied();
        self.frontends = if self.has_bridges() { frontends.collect() } else { BTreeSet::new() };
        self.links = None;
        self.bridges = None;
    }

    /// Returns whether the host has a bridge that may need rules.
    fn has_bridges(&self) -> bool {
        self.host.network.interfaces.values().any(select::is_candidate)
    }

    /// Returns whether there is nothing to check or retry until the inputs change.
    fn is_idle(&self) -> bool {
        !self.has_bridges() && self.failure.get().is_none()
    }

    /// Brings the rules up to date, and returns the condition. Blocks.
    fn sync(&mut self, options: &Options) -> Option<HostCondition> {
        if self.failure.get().is_none() || self.installed_at.elapsed() >= RETRY_DELAY {
            let result = self.install(options);
            self.installed_at = Instant::now();
            if let Some(error) = self.failure.update(&result) {
                tracing::warn!(error, "cannot install the rules for the host's bridges; retrying");
            }
        }
        let bridges = self.bridges.as_ref()?;
        if bridges.iter().any(|bridge| !bridge.rerouted.is_empty()) {
            self.has_reported = true;
        }
        if !self.has_reported {
            return None;
        }
        let obstacle =
            if options.manage_network { self.failure.get().map(Obstacle::Error) } else { Some(Obstacle::Unmanaged) };
        Some(condition(bridges, obstacle, &self.host.forwarded))
    }

    /// Finds the bridges, plans their rules again if anything has changed, and makes the kernel hold these rules.
    fn install(&mut self, options: &Options) -> Result<(), KernelError> {
        if self.links.is_none() && self.has_bridges() {
            let links = RouteSocket::open().and_then(|mut socket| socket.links());
            self.links = Some(links.map_err(|source| crate::host::netlink_error("reading interfaces", source))?);
        }
        let none = BTreeMap::new();
        let links = self.links.as_ref().unwrap_or(&none);
        let bridges = select::bridges(links, read_sysctls(), &self.host);

        // The options tell only IPVS mode from the other two. The data plane has installed its rules by now, so if its
        // nftables table is missing, they are in iptables. Without bridges the mode does not matter.
        let is_iptables = !options.is_ipvs && !bridges.is_empty() && !has_nftables_data_plane()?;

        let is_planned = self.bridges.as_ref() == Some(&bridges) && self.is_iptables == is_iptables;
        if !is_planned {
            // Planning for no bridges removes the rules of an earlier run. The condition still needs the real ones.
            let managed = if options.manage_network { &bridges[..] } else { &[] };
            if options.is_ipvs {
                // One of these rules would load `br_netfilter` and so turn it on. It is left out unless that is loaded.
                let has_br_netfilter = read_sysctls().is_loaded;
                self.installer.want_detours(managed, has_br_netfilter);
            } else {
                let own_macs = select::own_macs(links);
                // If passing frames cannot be concealed, this node serves them, which is better than having no table.
                let concealed = if may_rewrite_headers() { &self.frontends } else { &BTreeSet::new() };
                self.installer.want_table(table::plan(managed, &own_macs, concealed, is_iptables));
            }
            self.bridges = Some(bridges);
            self.is_iptables = is_iptables;
        }
        self.installer.sync()
    }
}

fn has_nftables_data_plane() -> Result<bool, KernelError> {
    keeper::table_exists(TableId { family: TableFamily::Ip, name: crate::plan::nftables::structure::TABLE })
}

/// Reads the settings of `br_netfilter`. Its sysctls exist only while the module is loaded.
fn read_sysctls() -> Sysctls {
    let is_on = |name: &str| sysctl::is_on(&format!("bridge/bridge-nf-{name}"));
    let ipv4 = sysctl::read(super::watch::BRIDGE_NETFILTER);
    Sysctls {
        is_loaded: ipv4.is_some(),
        calls: [ipv4.is_some_and(|value| value != 0), is_on("call-ip6tables")],
        includes_vlans: is_on("filter-vlan-tagged") && is_on("pass-vlan-input-dev"),
    }
}

/// Why the rules are not installed.
#[derive(Clone, Copy)]
enum Obstacle<'a> {
    /// The agent may not change the host.
    Unmanaged,
    /// The installation failed with this message.
    Error(&'a str),
}

/// Returns the condition, which fails if a bridge drops Service traffic and an `obstacle` keeps the remedy away.
/// `forwarded` lists the Services that are then affected.
fn condition(bridges: &[Bridge], obstacle: Option<Obstacle<'_>>, forwarded: &[NamespacedName]) -> HostCondition {
    // A bridge in promiscuous mode also passes the frame to the host, which routes it.
    let affected = bridges.iter().find(|bridge| !bridge.rerouted.is_empty() && !bridge.is_promiscuous);
    let Some((bridge, obstacle)) = affected.zip(obstacle) else {
        let message = "Service traffic can leave a bridge by the port that it came from";
        return conditions::without_fix(BRIDGES_FORWARD_SERVICES, HostConditionState::Ok, "Forwarding", message);
    };
    let problem = format!(
        "br_netfilter is active on bridge {}, which drops Service traffic between two other hosts",
        bridge.name
    );
    let (reason, message, fix) = match obstacle {
        Obstacle::Unmanaged => ("BridgeNetfilter", problem, "remove host-network from /etc/fairlead/agent.toml"),
        Obstacle::Error(error) => ("InstallFailed", format!("{problem} ({error})"), "correct the error"),
    };
    let fix = format!(
        "{fix}, or if nothing needs br_netfilter: sysctl -w net.bridge.bridge-nf-call-iptables=0 \
         net.bridge.bridge-nf-call-ip6tables=0; ip link set {} type bridge nf_call_iptables 0 nf_call_ip6tables 0",
        bridge.name
    );
    conditions::affecting(conditions::failing(BRIDGES_FORWARD_SERVICES, reason, &message, &fix), forwarded)
}

#[cfg(test)]
mod tests {
    use super::*;
    use select::tests::lan_bridge;

    #[test]
    fn condition_fails_only_if_an_affected_bridge_has_no_rules() {
        let services = [NamespacedName::new("shop", "web")];
        let state = |bridge, obstacle| condition(&[bridge], obstacle, &services).state();
        let unmanaged = Some(Obstacle::Unmanaged);
        assert_eq!(state(lan_bridge(), None), HostConditionState::Ok);
        assert_eq!(state(lan_bridge(), unmanaged), HostConditionState::Failing);
        assert_eq!(state(Bridge { rerouted: Vec::new(), ..lan_bridge() }, unmanaged), HostConditionState::Ok);
        assert_eq!(state(Bridge { is_promiscuous: true, ..lan_bridge() }, unmanaged), HostConditionState::Ok);
        let failed = condition(&[lan_bridge()], Some(Obstacle::Error("nft is not installed")), &services);
        assert!(failed.message.contains("br0") && failed.message.contains("nft is not installed"), "{failed:?}");
    }
}
