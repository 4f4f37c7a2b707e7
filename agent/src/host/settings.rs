//! Applies the host settings that Service traffic needs, reports on them, and undoes them: forwarding, routes, conntrack
//! and hairpin mode. Every function acts on the calling thread's network namespace.

use crate::host::conditions;
use crate::host::forwarding::{EnabledForwarding, Forwarding};
use crate::host::record::Record;
use crate::host::usage::Usage;
use crate::host::watch::{BRIDGE_NETFILTER, CONNTRACK_LIBERAL};
use crate::host::{half_closed, reverse_path, routes, source_routes};
use crate::kernel::linux::{RouteSocket, routing_rules, sysctl};
use crate::kernel::network::Network;
use crate::plan::{Family, NodeFacts};
use fairlead_proto::v1::HostCondition;
use fairlead_proto::view::NamespacedName;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

/// The inputs that determine the host settings.
pub struct SettingsContext<'a> {
    /// The host's network.
    pub network: &'a Network,
    /// The facts that the installed rules were planned from.
    pub facts: &'a NodeFacts,
    /// The Services' requirements.
    pub usage: &'a Usage,
    /// The families that have rules.
    pub families: &'a [Family],
    /// Whether the agent may change settings. Otherwise it only reports on them.
    pub may_change: bool,
    /// Whether the data plane installs its own routes.
    pub has_own_routes: bool,
}

impl SettingsContext<'_> {
    /// Applies all settings and returns their conditions. `save` is called before a change that must be persisted
    /// first.
    pub fn apply(&self, record: &mut Record, save: impl FnOnce(&Record)) -> Vec<HostCondition> {
        self.apply_close_wait(record);
        vec![
            self.apply_forwarding(record, save),
            self.apply_routes(),
            self.apply_conntrack(record),
            self.apply_hairpin(record),
        ]
    }

    /// Enables the forwarding that the installed guards restrict to Service traffic, and disables any other that the
    /// agent enabled.
    fn apply_forwarding(&self, record: &mut Record, save: impl FnOnce(&Record)) -> HostCondition {
        let guards = self.families.iter().filter_map(|family| self.facts.host.transit_guard(*family));
        let wanted = EnabledForwarding::from_guards(guards);
        // The host may have enabled forwarding since the guards were planned. That must not be undone.
        Forwarding::read(self.network).release(&mut record.forwarding, self.network);
        let before = std::mem::replace(&mut record.forwarding, wanted.clone());
        // Saved first, or after a crash the next run would take this forwarding for the host's own and not guard it.
        if before != wanted {
            save(record);
        }
        let error = wanted.apply(&before, self.network).err();
        // The condition reflects what the kernel has. A family in which the host has no address needs no forwarding.
        let now = Forwarding::read(self.network);
        let has_address =
            |family| self.network.addresses.iter().any(|address| Family::from_ip(address.net.addr()) == family);
        let disabled = self.families.iter().copied().find(|family| has_address(*family) && !now.is_enabled(*family));
        conditions::forwarding(disabled, &self.usage.forwarded, error.as_ref())
    }

    /// Adds routes for the Service addresses that have none. Without a route, a local client's `connect` fails before
    /// any rule can translate the address.
    fn apply_routes(&self) -> HostCondition {
        let plan = routes::plan(self.network, &self.facts.node_ips, self.destinations_to_route().into_iter());

        // An agent that may not change the host still removes the routes of an earlier run.
        let none = BTreeMap::new();
        let wanted = if self.may_change { &plan.wanted } else { &none };
        let error = set_routes(self.network, wanted).err();

        // The condition names one destination without a route.
        let mut missing = plan.unreachable.iter().copied().next();
        let were_added = self.may_change && error.is_none();
        if missing.is_none() && !were_added {
            missing = plan.wanted.keys().copied().find(|net| !self.has_policy_route(net));
        }
        conditions::route(missing.map(|net| (net, self.route_command(net))), error.as_ref())
    }

    /// Returns the Service ranges and external addresses that must have a route.
    fn destinations_to_route(&self) -> Vec<IpNet> {
        if self.has_own_routes {
            return Vec::new();
        }
        let mut destinations = self.facts.service_cidrs.clone();
        // Skip external addresses if every family has a default route: there can be one per Service.
        if !self.families.iter().all(|family| self.has_default_route(*family)) {
            let external = self.usage.external_ips.values().flatten().copied();
            destinations.extend(external.filter(|ip| !self.facts.node_ips.contains(ip)).map(IpNet::from));
        }
        destinations.retain(|net| self.families.contains(&Family::from_ip(net.addr())));
        destinations
    }

    fn has_default_route(&self, family: Family) -> bool {
        let mut defaults = self.network.routes.iter().filter(|route| route.destination.prefix_len() == 0);
        defaults.any(|route| route.is_main && route.delivers && Family::from_ip(route.destination.addr()) == family)
    }

    /// Returns whether a table other than the main one has a route to `net`, which policy routing may select.
    fn has_policy_route(&self, net: &IpNet) -> bool {
        self.network.routes.iter().any(|route| !route.is_main && route.delivers && route.destination.contains(net))
    }

    /// Returns the command with which an administrator can route `net` to the interface of the node's address.
    fn route_command(&self, net: IpNet) -> String {
        let family = Family::from_ip(net.addr());
        let mut addresses = self.facts.node_ips.iter().filter(|ip| Family::from_ip(**ip) == family);
        let interface = addresses.find_map(|ip| self.network.name(self.network.address(*ip)?.interface));
        // Quoting fails only for a NUL byte, which no interface name has.
        let quoted = shlex::try_quote(interface.unwrap_or("")).unwrap_or_default();
        format!("ip route replace {net} dev {quoted}")
    }

    /// Adds the routing rules that make Service connections follow the host's source rules, and returns its uplinks.
    pub fn apply_source_routes(&self, record: &mut Record) -> io::Result<Vec<source_routes::Uplink>> {
        // Without addresses, the rules of an earlier run are removed.
        let mut addresses = Vec::new();
        if self.may_change && !self.has_own_routes {
            let all = self.facts.node_ips.iter().chain(self.usage.external_ips.values().flatten()).copied();
            addresses.extend(all.filter(|ip| self.families.contains(&Family::from_ip(*ip))));
        }
        source_routes::apply(self.network, &addresses, &mut record.src_valid_mark)
    }

    /// Returns the warning about strict reverse path filtering, if it applies.
    pub fn check_reverse_path(&self) -> Option<HostCondition> {
        if self.usage.external_ips.is_empty() {
            return None;
        }
        // The condition of the source routes reports a failure to list the rules.
        let rules = routing_rules::list().ok()?;
        reverse_path::Filter::read(self.network).condition(self.network, &rules, &self.usage.external_ips)
    }

    /// Makes conntrack accept TCP segments that are outside the window.
    ///
    /// Conntrack does not translate a segment that it considers invalid. The host that receives it replies with a
    /// reset, which ends the connection. A rule could drop the segment, but cannot distinguish it from other programs'
    /// invalid packets.
    fn apply_conntrack(&self, record: &mut Record) -> HostCondition {
        let is_strict = || sysctl::read(CONNTRACK_LIBERAL) == Some(0);
        let mut written = Ok(());
        if self.may_change && is_strict() {
            written = sysctl::write(CONNTRACK_LIBERAL, 1);
            record.conntrack_liberal = written.is_ok();
        } else if !self.may_change && record.conntrack_liberal {
            // An earlier run, which was allowed to, has changed the setting.
            record.conntrack_liberal = false;
            written = sysctl::write(CONNTRACK_LIBERAL, 0);
        }
        conditions::conntrack(is_strict(), written.err().as_ref())
    }

    /// Lets half-closed connections wait for a slow answer. An agent that may not change the host undoes an earlier run's
    /// change.
    fn apply_close_wait(&self, record: &mut Record) {
        let change = if self.may_change { half_closed::raise } else { half_closed::restore };
        // Where this fails, so does `apply_conntrack`, whose condition reports it.
        if let Err(error) = change(&mut record.close_wait_seconds) {
            tracing::debug!(%error, "cannot change conntrack's timeout for half-closed connections");
        }
    }

    /// Enables hairpin mode on the bridge ports of endpoints.
    ///
    /// With `br_netfilter`, a container's packet that a Service sends back to it stays on the bridge. The bridge drops it
    /// unless the container's port is in hairpin mode, which Docker leaves off while its userland proxy is in use.
    fn apply_hairpin(&self, record: &mut Record) -> HostCondition {
        // A port disappears with its container, and leaves nothing to undo.
        record.hairpin_ports.retain(|port| self.network.interfaces.contains_key(port));
        let has_containers = !self.facts.host.published.is_empty() || !self.usage.own_addresses.is_empty();
        let is_affected = has_containers && sysctl::is_on(BRIDGE_NETFILTER);
        let ports = if is_affected { self.ports_without_hairpin() } else { Vec::new() };
        // The condition names the first port that stays without hairpin mode.
        for port in &ports {
            let name = self.network.name(port.index).unwrap_or_default();
            if !self.may_change {
                return conditions::hairpin(Some((name, &port.services)), None);
            }
            let enabled = RouteSocket::open().and_then(|mut socket| socket.set_hairpin(port.index, true));
            if let Err(error) = enabled {
                return conditions::hairpin(Some((name, &port.services)), Some(&error));
            }
            record.hairpin_ports.insert(port.index);
        }
        conditions::hairpin(None, None)
    }

    /// Returns the bridge ports that lack hairpin mode and lead to an endpoint.
    fn ports_without_hairpin(&self) -> Vec<EndpointPort> {
        let containers = self.services_by_container();
        if containers.is_empty() {
            return Vec::new();
        }
        // Without a socket no port can be examined. The next change of the settings tries again.
        let Ok(mut socket) = RouteSocket::open() else { return Vec::new() };

        let mut ports = Vec::new();
        for (index, interface) in &self.network.interfaces {
            let Some(port) = interface.port else { continue };
            let is_on_bridge =
                |ip: &IpAddr| self.network.connected(*ip).is_some_and(|own| own.interface == port.bridge);
            if port.hairpin || !containers.keys().any(is_on_bridge) {
                continue;
            }
            // A port has no address itself. The namespace at its other end tells which container it leads to.
            let Some(namespace) = port.peer_namespace else { continue };
            // This fails if the container has just ended.
            let Ok(addresses) = socket.peer_addresses(namespace) else { continue };
            if let Some(services) = addresses.iter().filter(|ip| is_on_bridge(ip)).find_map(|ip| containers.get(ip)) {
                ports.push(EndpointPort { index: *index, services: services.clone() });
            }
        }
        ports
    }

    /// Returns the addresses of this host's containers that are endpoints, with their Services.
    fn services_by_container(&self) -> BTreeMap<IpAddr, BTreeSet<NamespacedName>> {
        let mut containers: BTreeMap<IpAddr, BTreeSet<NamespacedName>> = BTreeMap::new();
        // Endpoints that are a published port, and so have the host's address.
        let published = &self.facts.host.published;
        for (service, endpoints) in &self.usage.local {
            for (protocol, endpoint) in endpoints.targets.keys() {
                if let Some(container) = published.container(*protocol, *endpoint, &self.facts.node_ips) {
                    containers.entry(container.ip()).or_default().insert(service.clone());
                }
            }
        }
        // Endpoints with an address of their own.
        for (service, addresses) in &self.usage.own_addresses {
            for ip in addresses.keys() {
                containers.entry(*ip).or_default().insert(service.clone());
            }
        }
        containers
    }
}

/// A bridge port that leads to a container with an endpoint.
struct EndpointPort {
    /// The port's interface index.
    index: u32,
    /// The Services that the container is an endpoint of.
    services: BTreeSet<NamespacedName>,
}

/// Adds and deletes routes so that Fairlead's routes are exactly `wanted`.
fn set_routes(network: &Network, wanted: &BTreeMap<IpNet, routes::Via>) -> io::Result<()> {
    let installed = routes::installed(network);
    if installed.is_empty() && wanted.is_empty() {
        return Ok(());
    }
    let mut socket = RouteSocket::open()?;
    for (net, via) in &installed {
        let is_wanted = via.is_some() && wanted.get(net) == via.as_ref();
        if !is_wanted {
            socket.delete_route(*net)?;
        }
    }
    for (net, via) in wanted {
        let is_installed = installed.get(net) == Some(&Some(*via));
        if !is_installed {
            let (interface, source) = *via;
            socket.add_route(*net, interface, source)?;
        }
    }
    Ok(())
}

/// Undoes the recorded settings and removes Fairlead's routes.
///
/// # Errors
/// The first setting that cannot be changed.
pub fn undo(mut record: Record) -> io::Result<()> {
    let mut socket = RouteSocket::open()?;
    let network = socket.read()?;
    // Forwarding that the host has enabled meanwhile stays on.
    Forwarding::read(&network).release(&mut record.forwarding, &network);
    EnabledForwarding::default().apply(&record.forwarding, &network)?;
    set_routes(&network, &BTreeMap::new())?;
    source_routes::apply(&network, &[], &mut record.src_valid_mark)?;
    if record.conntrack_liberal {
        sysctl::write(CONNTRACK_LIBERAL, 0)?;
    }
    half_closed::restore(&mut record.close_wait_seconds)?;
    for (path, value) in &record.ipvs_sysctls {
        // The paths come from a file, which must not be able to name any other sysctl.
        let is_ipvs_sysctl = path.starts_with("ipv4/vs/") && !path.contains('.');
        // The sysctl is gone if the IPVS module has been unloaded.
        if is_ipvs_sysctl && sysctl::read(path).is_some() {
            sysctl::write(path, *value)?;
        }
    }
    if record.ipvs_timeout {
        crate::kernel::linux::ipvs_timeout::restore()?;
    }
    for index in &record.hairpin_ports {
        let is_still_a_port = network.interfaces.get(index).is_some_and(|interface| interface.port.is_some());
        if is_still_a_port {
            socket.set_hairpin(*index, false)?;
        }
    }
    Ok(())
}
