//! Describes one workload of this host by the addresses and ports through which it is reached. Pure.

use super::bound_ports::{BoundPort, Listeners};
use super::saved::LocalPod;
use crate::plan::published::PublishedPorts;
use crate::plan::service::Protocol;
use crate::pods::workload::desired::DesiredPod;
use crate::pods::workload::discovered::{Discovered, RunningContainer};
use crate::pods::workload::sockets::ENGINES;
use fairlead_proto::v1::{PodPlacement, PolicyPod, PolicyPort};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// SSH and the default ports of Fairlead. They are never filtered, so that no policy can lock anyone out.
const RESERVED_TCP_PORTS: [u32; 6] = [22, 7400, 7401, 7443, 7490, 7491];
const RESERVED_UDP_PORTS: [u32; 2] = [7472, 7473];

/// What is known about the host.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Host {
    pub node: String,
    pub addresses: Vec<IpAddr>,
    /// The networks that only this host leads to.
    pub guest_networks: Vec<IpNet>,
    /// Those of them whose bridges lead to no other machine.
    pub private_networks: Vec<IpNet>,
    pub published: PublishedPorts,
    /// The ports of the servers on this host.
    pub server_ports: BTreeSet<u32>,
}

/// Returns the workload without its user's ID, and without the gaps that depend on other workloads.
pub(super) fn describe(desired: &DesiredPod, discovered: &Discovered, host: &Host) -> LocalPod {
    let metadata = desired.pod.metadata.clone().unwrap_or_default();
    let mut pod = PolicyPod {
        namespace: metadata.namespace,
        name: metadata.name,
        node: host.node.clone(),
        labels: metadata.labels,
        placement: PodPlacement::OnNode.into(),
        run: desired.run.clone(),
        ..PolicyPod::default()
    };
    let is_container = ENGINES.contains(&desired.source);
    let container = discovered.containers.iter().find(|container| container.run == desired.run);
    let attached = discovered.bridge_ports.get(&desired.run).cloned().unwrap_or_default();
    let declared = desired.pod.status.iter().flat_map(|status| &status.pod_ips);
    let declared = declared.filter_map(|entry| entry.ip.parse::<IpAddr>().ok());
    let (of_host, mut own): (Vec<_>, Vec<_>) = declared.partition(|ip| ip.is_loopback() || host.addresses.contains(ip));

    let is_behind_host =
        |ip: &IpAddr| attached.contains_key(ip) || host.guest_networks.iter().any(|it| it.contains(ip));
    let is_unpublished = container.is_some_and(|container| container.unpublished.is_some());
    let listens_on_host = own.is_empty() && !is_unpublished;
    if !own.iter().all(is_behind_host) {
        pod.set_placement(PodPlacement::Elsewhere);
    } else if is_container {
        // Without its bridge port, the container has gone, and the address may be another's.
        own.retain(|ip| attached.contains_key(ip));
    }
    pod.addresses = own.iter().map(ToString::to_string).collect();
    pod.bridge_addresses = attached.keys().filter(|ip| !own.contains(ip)).map(ToString::to_string).collect();
    pod.ports = declared_ports(desired, listens_on_host.then_some(&of_host));
    if let Some(container) = container {
        add_published_ports(&mut pod.ports, container);
    }
    free_reserved_ports(&mut pod, host);
    if !is_container {
        pod.ports.iter_mut().for_each(|port| add_forwarding(port, host));
    }

    let unfiltered = container.and_then(|it| it.addresses.iter().find(|ip| !attached.contains_key(ip)));
    if let Some(address) = unfiltered {
        pod.client_gap =
            format!("its address {address} is not on a bridge of its node, so that traffic passes no rule");
        pod.ingress_gap.clone_from(&pod.client_gap);
    }
    if listens_on_host && attached.is_empty() {
        pod.user = user_of(desired, container);
    }
    LocalPod {
        pod,
        source: desired.source.name().to_owned(),
        origin: desired.origin.clone(),
        unit: desired.unit.clone().unwrap_or_default(),
        bridge_ports: attached.iter().map(|(ip, port)| (ip.to_string(), *port)).collect::<BTreeMap<_, _>>(),
    }
}

/// Returns the ports that a pod has at single addresses of the host.
pub(super) fn declared_sockets(pod: &PolicyPod) -> impl Iterator<Item = BoundPort> {
    pod.ports.iter().filter_map(|port| {
        let address = SocketAddr::new(port.host_address.parse().ok()?, port.host_port.try_into().ok()?);
        Some((port.protocol.clone(), address))
    })
}

/// Extends the ports that a workload has at one address to the host's others, since its program may listen on all. It
/// leaves out those that belong to other workloads or containers (`declared`), or to another user's socket (`bound`).
pub(super) fn extend_to_all_addresses(pod: &mut PolicyPod, host: &Host, declared: &[BoundPort], bound: &Listeners) {
    const ROOT: u32 = 0;
    const DNS_PORT: u16 = 53;
    let own: Vec<BoundPort> = declared_sockets(pod).collect();
    let mut extended = Vec::new();
    for port in std::mem::take(&mut pod.ports) {
        let Ok(named_address) = port.host_address.parse::<IpAddr>() else {
            extended.push(port);
            continue;
        };
        let shares_port = |(protocol, address): &&BoundPort| {
            *protocol == port.protocol && u32::from(address.port()) == port.host_port
        };
        // It is known only if the program listens at single addresses. Many programs run as root.
        let user = own.iter().filter(shares_port).find_map(|socket| bound.get(socket));
        let has_same_user = |other: &BoundPort| user.is_some_and(|id| *id != ROOT) && bound.get(other) == user;
        let others = declared.iter().chain(bound.keys()).filter(shares_port).filter(|other| !own.contains(other));
        let (same_program, foreign): (Vec<_>, Vec<_>) =
            others.partition(|other| has_same_user(other) && !declared.contains(other));
        if user.is_none() && foreign.is_empty() {
            extended.push(PolicyPort { host_address: String::new(), ..port });
            continue;
        }
        let is_host_resolver = |address: SocketAddr| address.ip().is_loopback() && address.port() == DNS_PORT;
        if let Some((_, address)) = foreign.iter().find(|it| !declared.contains(it) && !is_host_resolver(it.1)) {
            pod.ingress_gap = format!("{address} stays open, because the socket there may be another program's");
        }
        let mut addresses = BTreeSet::from([named_address]);
        addresses.extend(same_program.iter().map(|(_, address)| address.ip()));
        if user.is_none() {
            addresses.extend(host.addresses.iter().copied());
            addresses.extend([IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()]);
            addresses.retain(|address| foreign.iter().all(|(_, other)| other.ip() != *address));
        }
        extended.extend(addresses.iter().map(|ip| PolicyPort { host_address: ip.to_string(), ..port.clone() }));
    }
    extended.dedup();
    pod.ports = extended;
}

/// Returns an empty name if the user is not known.
fn user_of(desired: &DesiredPod, container: Option<&RunningContainer>) -> String {
    if !desired.user.is_empty() {
        return desired.user.clone();
    }
    match container {
        Some(container) => container.host_user.clone(),
        None if desired.unit.is_some() => "root".to_owned(),
        None => String::new(),
    }
}

/// `host_addresses` is `None` for a pod with an address of its own, and empty for one at every address of the host.
fn declared_ports(desired: &DesiredPod, host_addresses: Option<&Vec<IpAddr>>) -> Vec<PolicyPort> {
    let containers = desired.pod.spec.iter().flat_map(|spec| spec.containers.iter().chain(&spec.init_containers));
    let mut ports = Vec::new();
    for declared in containers.flat_map(|container| &container.ports) {
        let port = PolicyPort {
            name: declared.name.clone(),
            protocol: declared.protocol.clone(),
            port: declared.container_port.unsigned_abs(),
            ..PolicyPort::default()
        };
        let Some(addresses) = host_addresses else {
            ports.push(port);
            continue;
        };
        let host_port = if declared.host_port == 0 { port.port } else { declared.host_port.unsigned_abs() };
        let at = |host_address| PolicyPort { host_port, host_address, ..port.clone() };
        match declared.host_ip.parse() {
            Ok(address) => ports.push(at(host_address(address))),
            Err(_) if addresses.is_empty() => ports.push(at(String::new())),
            Err(_) => ports.extend(addresses.iter().map(|address| at(address.to_string()))),
        }
    }
    ports
}

fn host_address(address: IpAddr) -> String {
    if address.is_unspecified() { String::new() } else { address.to_string() }
}

/// Adds the ports that the labels leave out. The engine's proxy would otherwise be a way around the policies.
fn add_published_ports(ports: &mut Vec<PolicyPort>, container: &RunningContainer) {
    let identity = |port: &PolicyPort| (port.protocol.clone(), port.host_port, port.host_address.clone());
    let mut known: BTreeSet<_> = ports.iter().map(identity).collect();
    for binding in &container.published {
        let port = PolicyPort {
            protocol: binding.protocol.to_ascii_uppercase(),
            port: binding.inside.into(),
            host_port: binding.outside.into(),
            host_address: host_address(binding.ip()),
            ..PolicyPort::default()
        };
        if port.host_port != 0 && known.insert(identity(&port)) {
            ports.push(port);
        }
    }
}

fn free_reserved_ports(pod: &mut PolicyPod, host: &Host) {
    for port in &mut pod.ports {
        let number = port.host_port;
        let is_reserved = match port.protocol.as_str() {
            "TCP" => RESERVED_TCP_PORTS.contains(&number) || host.server_ports.contains(&number),
            "UDP" => RESERVED_UDP_PORTS.contains(&number),
            _ => false,
        };
        if is_reserved {
            pod.ingress_gap =
                format!("the host's port {number} is never filtered, because SSH or Fairlead may need it");
            port.host_port = 0;
        }
    }
}

/// A file can declare a port that an unlabelled container publishes. Services then lead straight to that container.
fn add_forwarding(port: &mut PolicyPort, host: &Host) {
    let Some(protocol) = Protocol::from_kubernetes(&port.protocol) else { return };
    let Ok(number) = u16::try_from(port.host_port) else { return };
    let addresses =
        host.addresses.iter().filter(|ip| port.host_address.is_empty() || port.host_address == ip.to_string());
    let targets =
        addresses.filter_map(|ip| host.published.container(protocol, SocketAddr::new(*ip, number), &host.addresses));
    let targets: BTreeSet<SocketAddr> = targets.collect();
    port.forwarded_to = targets.iter().map(ToString::to_string).collect();
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the addresses at which a pod at 10.0.0.5 is isolated, and whether it has a gap.
    fn extend(sockets: &[(&str, u32)]) -> (String, bool) {
        let port = PolicyPort {
            protocol: "TCP".into(),
            host_address: "10.0.0.5".into(),
            host_port: 6379,
            ..PolicyPort::default()
        };
        let mut pod = PolicyPod { ports: vec![port], ..PolicyPod::default() };
        let bound = sockets.iter().map(|(address, user)| (("TCP".into(), address.parse().unwrap()), *user));
        extend_to_all_addresses(&mut pod, &Host::default(), &[], &bound.collect());
        let addresses: Vec<_> = pod.ports.iter().map(|port| port.host_address.as_str()).collect();
        (addresses.join(" "), !pod.ingress_gap.is_empty())
    }

    #[test]
    fn a_port_is_isolated_where_its_program_listens() {
        let (named, loopback) = ("10.0.0.5:6379", "127.0.0.1:6379");
        assert_eq!(extend(&[]), (String::new(), false));
        assert_eq!(extend(&[(named, 70)]), ("10.0.0.5".into(), false));
        assert_eq!(extend(&[(named, 70), (loopback, 70)]), ("10.0.0.5 127.0.0.1".into(), false));
        assert_eq!(extend(&[(named, 70), (loopback, 71)]), ("10.0.0.5".into(), true));
        assert_eq!(extend(&[(named, 0), (loopback, 0)]), ("10.0.0.5".into(), true));
    }
}
