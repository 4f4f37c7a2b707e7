//! Interprets a container's port bindings: the address and ports at which its pod is registered, and where the engine
//! forwards them. Does no I/O.

use crate::plan::Family;
use crate::plan::published::PublishedPort;
use crate::plan::service::Protocol;
use crate::pods::workload::container::{Container, PortBinding};
use crate::pods::workload::spec::Port;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

/// The address at which a pod is registered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Location {
    /// At the node's address. The family is set if the ports are not published in both.
    Node(Option<Family>),
    /// At one address of the host.
    Address(IpAddr),
}

/// Chooses one location at which all of a pod's ports are published, and returns it with the host ports. `declared` is
/// the ports in the container's labels; if it is empty, all published ports are used.
///
/// # Errors
/// Returns an error if a port is not published, or if the ports have no address in common.
pub fn choose_location(published: &[PortBinding], declared: &[Port]) -> Result<(Location, Vec<Port>), String> {
    let selected = selected_ports(published, declared);
    if selected.is_empty() {
        let fix = "use -p 8080:80, or --network host and the label fairlead.io/port";
        return Err(format!("the container publishes no port on a non-loopback host address: {fix}"));
    }
    if let Some(Port { port, .. }) = selected.iter().find(|port| bindings(published, port).next().is_none()) {
        let fix = format!("use -p 8080:{port}, or --network host");
        return Err(format!("label fairlead.io/port: {port} is not published on a non-loopback host address: {fix}"));
    }
    let addresses = selected.iter().flat_map(|port| bindings(published, port)).map(|binding| binding.ip());
    let addresses: BTreeSet<IpAddr> = addresses.collect();
    let at_node = [None, Some(Family::V4), Some(Family::V6)].map(Location::Node);
    let specific = addresses.iter().copied().filter(|address| !address.is_unspecified()).map(Location::Address);
    let mut locations = at_node.into_iter().chain(specific);
    locations.find_map(|location| Some((location, ports_at(published, &selected, location)?))).ok_or_else(|| {
        let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        format!(
            "the container's ports are published on different addresses ({}), but a pod has only one: publish \
                 them on the same address, or select ports with the label fairlead.io/port",
            addresses.join(", ")
        )
    })
}

/// Returns the pod's ports at an address from the container's labels, if the container publishes them on that address.
pub fn ports_at_address(published: &[PortBinding], declared: &[Port], address: IpAddr) -> Option<Vec<Port>> {
    published.iter().find(|binding| binding.ip() == address)?;
    ports_at(published, &selected_ports(published, declared), Location::Address(address))
}

fn selected_ports(published: &[PortBinding], declared: &[Port]) -> Vec<Port> {
    if !declared.is_empty() {
        return declared.to_vec();
    }
    let all: BTreeSet<_> =
        reachable(published).map(|binding| (binding.inside, binding.protocol.to_ascii_uppercase())).collect();
    all.into_iter().map(|(port, protocol)| Port { port, protocol, ..Port::default() }).collect()
}

/// Returns the bindings that other hosts can reach.
fn reachable(published: &[PortBinding]) -> impl Iterator<Item = &PortBinding> {
    published.iter().filter(|binding| !binding.ip().is_loopback() && binding.outside != 0)
}

fn bindings<'a>(published: &'a [PortBinding], port: &'a Port) -> impl Iterator<Item = &'a PortBinding> {
    let protocol = if port.protocol.is_empty() { "TCP" } else { &port.protocol };
    reachable(published)
        .filter(move |binding| binding.inside == port.port && binding.protocol.eq_ignore_ascii_case(protocol))
}

/// Returns the ports with their host ports, if all are published at the location. Of several host ports, the lowest is used.
fn ports_at(published: &[PortBinding], selected: &[Port], location: Location) -> Option<Vec<Port>> {
    let host_port = |port: &Port| {
        let host_ports_on = |family: Family, address: Option<IpAddr>| -> BTreeSet<u16> {
            let covers = |ip: IpAddr| Some(ip) == address || (ip.is_unspecified() && Family::from_ip(ip) == family);
            bindings(published, port).filter(|binding| covers(binding.ip())).map(|binding| binding.outside).collect()
        };
        let (host_ports, host_ip) = match location {
            Location::Node(None) => (&host_ports_on(Family::V4, None) & &host_ports_on(Family::V6, None), None),
            Location::Node(Some(family)) => (host_ports_on(family, None), None),
            Location::Address(ip) => (host_ports_on(Family::from_ip(ip), Some(ip)), Some(ip)),
        };
        Some(Port { published: *host_ports.first()?, host_ip, ..port.clone() })
    };
    selected.iter().map(host_port).collect()
}

/// Returns each binding with the container address, in the same family, that it is forwarded to.
pub fn forwarded_ports(container: &Container) -> impl Iterator<Item = PublishedPort> {
    reachable(&container.published).filter(|_| !container.host_network).filter_map(|binding| {
        let ip = container.addresses.iter().find(|ip| Family::from_ip(**ip) == Family::from_ip(binding.ip()))?;
        Some(PublishedPort {
            protocol: Protocol::from_kubernetes(&binding.protocol.to_ascii_uppercase())?,
            host_address: Some(binding.ip()).filter(|address| !address.is_unspecified()),
            host_port: binding.outside,
            container: SocketAddr::new(*ip, binding.inside),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses space-separated `ADDRESS:HOSTPORT=PORT` bindings.
    fn published(text: &str) -> Vec<PortBinding> {
        let binding = |entry: &str| {
            let (host, container_port) = entry.split_once('=').unwrap();
            let host: SocketAddr = host.parse().unwrap();
            PortBinding {
                inside: container_port.parse().unwrap(),
                protocol: "TCP".into(),
                outside: host.port(),
                address: host.ip().to_string(),
            }
        };
        text.split(' ').map(binding).collect()
    }

    #[test]
    fn chooses_location_that_publishes_all_ports() {
        let at = |address: &str| Location::Address(address.parse().unwrap());
        let (v4, v6) = (Location::Node(Some(Family::V4)), Location::Node(Some(Family::V6)));
        for (bindings, location, host_ports) in [
            ("0.0.0.0:8080=80 [::]:8080=80 127.0.0.1:8081=81", Location::Node(None), vec![8080]),
            ("0.0.0.0:8080=80 [::]:8080=80 10.0.0.5:80=80", Location::Node(None), vec![8080]),
            ("0.0.0.0:8080=80", v4, vec![8080]),
            ("[::]:8080=80", v6, vec![8080]),
            ("0.0.0.0:32769=80 [::]:32768=80", v4, vec![32769]),
            ("10.0.0.5:8080=80", at("10.0.0.5"), vec![8080]),
            ("[fd00::5]:8080=80", at("fd00::5"), vec![8080]),
            ("[fd00::5]:8080=80 10.0.0.5:8081=80", at("10.0.0.5"), vec![8081]),
            ("0.0.0.0:8080=80 10.0.0.5:8081=81", at("10.0.0.5"), vec![8080, 8081]),
            ("10.0.0.5:1=80 10.0.0.6:2=80 10.0.0.6:3=81", at("10.0.0.6"), vec![2, 3]),
        ] {
            let (found, ports) = choose_location(&published(bindings), &[]).unwrap();
            assert_eq!(
                (found, ports.iter().map(|port| port.published).collect()),
                (location, host_ports),
                "{bindings}"
            );
            let host_ip = if let Location::Address(ip) = location { Some(ip) } else { None };
            assert!(ports.iter().all(|port| port.host_ip == host_ip), "{bindings}");
        }
        for bindings in ["10.0.0.5:8080=80 10.0.0.6:8081=81", "0.0.0.0:8080=80 [fd00::5]:8081=81"] {
            assert!(choose_location(&published(bindings), &[]).unwrap_err().contains("different addresses"));
            assert!(choose_location(&published(bindings), &[Port { port: 81, ..Port::default() }]).is_ok());
        }
    }

    #[test]
    fn address_label_selects_published_address() {
        let bindings = published("10.0.0.5:1=80 [fd00::5]:2=80 0.0.0.0:3=80");
        assert_eq!(ports_at_address(&bindings, &[], "fd00::5".parse().unwrap()).unwrap()[0].published, 2);
        assert_eq!(ports_at_address(&bindings, &[], "10.88.0.2".parse().unwrap()), None);
    }
}
