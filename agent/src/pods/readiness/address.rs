//! Determines the address and ports at which a pod is probed. Does no I/O.
//!
//! Invariant: a probe connects to the same address and port as the pod's endpoints, so the port mapping here must match
//! the one that the servers use to derive endpoints.

use crate::plan::Family;
use crate::pods::workload::local::LocalWorkload;
use fairlead_proto::v1::{Container, ContainerPort, Pod};
use std::collections::VecDeque;
use std::net::IpAddr;

/// Maximum number of previous node addresses that are retained.
const MAX_PREVIOUS: usize = 16;

/// The addresses of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeAddresses {
    primary: IpAddr,
    /// The node's address in the other family.
    secondary: Option<IpAddr>,
    /// Earlier primary addresses, newest first.
    previous: VecDeque<IpAddr>,
}

impl NodeAddresses {
    /// Creates the set with only a primary address.
    pub fn new(primary: IpAddr) -> Self {
        Self { primary, secondary: None, previous: VecDeque::new() }
    }

    /// Sets the primary address and those that the cluster has for the node. Returns whether anything changed.
    pub fn update(&mut self, primary: IpAddr, registered: &[IpAddr]) -> bool {
        let secondary = registered.iter().copied().find(|ip| Family::from_ip(*ip) != Family::from_ip(primary));
        let changed = (primary, secondary) != (self.primary, self.secondary);
        if primary != self.primary {
            self.previous.retain(|ip| *ip != primary);
            self.previous.push_front(self.primary);
            self.previous.truncate(MAX_PREVIOUS);
        }
        (self.primary, self.secondary) = (primary, secondary);
        changed
    }

    fn in_family(&self, family: Option<Family>) -> Result<IpAddr, String> {
        let Some(family) = family else { return Ok(self.primary) };
        let name = if family == Family::V4 { "IPv4" } else { "IPv6" };
        std::iter::once(self.primary).chain(self.secondary).find(|ip| Family::from_ip(*ip) == family).ok_or_else(|| {
            format!(
                "the container's ports are published only on {name}, and the node has no {name} address: publish them on {}",
                self.primary
            )
        })
    }
}

/// The address at which a pod is probed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbeTarget {
    /// The pod's address.
    pub ip: IpAddr,
    /// Whether the address is the node's. If so, the agent reports it as the pod's address.
    pub is_node: bool,
    /// Whether the pod uses the host's network, so that its ports need no mapping.
    pub host_network: bool,
}

impl ProbeTarget {
    /// Determines a pod's address. `local` is set if the pod belongs to a workload declared on this host.
    ///
    /// # Errors
    /// Returns an error if the pod has no address.
    pub fn resolve(pod: &Pod, node: &NodeAddresses, local: Option<&LocalWorkload>) -> Result<Self, String> {
        let host_network = pod.spec.as_ref().is_some_and(|spec| spec.host_network);
        let ports = || pod.spec.iter().flat_map(|spec| &spec.containers).flat_map(|container| &container.ports);
        let uses_node = host_network || ports().any(|port| port.host_port != 0);
        let status_ip: Option<IpAddr> = pod.status.as_ref().and_then(|status| status.pod_ip.parse().ok());
        // The status also holds what the agent reported earlier, which must not pin the pod to an old address.
        let follows_node = match local {
            Some(local) => local.at_node,
            None => {
                status_ip.is_none_or(|ip| node.previous.contains(&ip) && !ports().any(|port| is_bound_to(port, ip)))
            }
        };
        let ip = if uses_node && follows_node {
            node.in_family(local.and_then(|local| local.family))?
        } else {
            status_ip.ok_or("the pod has no address to probe: set status.podIP, hostNetwork or a hostPort")?
        };
        let is_node = uses_node && (ip == node.primary || Some(ip) == node.secondary);
        Ok(Self { ip, is_node, host_network })
    }

    /// Returns how a container's TCP ports are reached at this address.
    pub fn ports(&self, container: &Container) -> PortMap {
        if self.host_network {
            return PortMap::default();
        }
        let is_mapped = |port: &&ContainerPort| {
            port.host_port != 0
                && matches!(port.protocol.as_str(), "" | "TCP")
                && (self.is_node || is_bound_to(port, self.ip))
        };
        let pair =
            |port: &ContainerPort| u16::try_from(port.container_port).ok().zip(u16::try_from(port.host_port).ok());
        let mapped = container.ports.iter().filter(is_mapped).filter_map(pair).collect();
        PortMap { mapped, is_shared: self.is_node || container.ports.iter().any(|port| is_bound_to(port, self.ip)) }
    }
}

fn is_bound_to(port: &ContainerPort, ip: IpAddr) -> bool {
    port.host_port != 0 && port.host_ip.parse() == Ok(ip)
}

/// Maps a container's ports to the ports to connect to. The default maps every port to itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortMap {
    /// Pairs of container port and host port.
    pub mapped: Vec<(u16, u16)>,
    /// Whether the address belongs to a host, where an unmapped port would reach another process.
    pub is_shared: bool,
}

impl PortMap {
    /// Returns the port to connect to for a container port, or `None` if it is not reachable.
    pub fn resolve(&self, container_port: u16) -> Option<u16> {
        let mapped = self.mapped.iter().find(|(port, _)| *port == container_port).map(|(_, host_port)| *host_port);
        mapped.or((!self.is_shared).then_some(container_port))
    }

    /// Returns the port to connect to for a redirect from port `current` to port `requested`. A server may redirect to
    /// its container port or repeat the host port from the request.
    pub fn resolve_redirect(&self, current: u16, requested: u16) -> Option<u16> {
        if requested == current {
            return Some(requested);
        }
        self.resolve(requested)
            .or_else(|| self.mapped.iter().any(|(_, host_port)| *host_port == requested).then_some(requested))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{PodSpec, PodStatus};

    const OLD: &str = "10.0.0.1";
    const NEW: &str = "10.0.0.2";

    /// A pod with container port 80. It uses the host's network if the host port is 80, too.
    fn pod(pod_ip: &str, host_ip: &str, host_port: i32) -> Pod {
        let port = ContainerPort { container_port: 80, host_port, host_ip: host_ip.into(), ..ContainerPort::default() };
        let containers = vec![Container { ports: vec![port], ..Container::default() }];
        Pod {
            spec: Some(PodSpec { containers, host_network: host_port == 80, ..PodSpec::default() }),
            status: Some(PodStatus { pod_ip: pod_ip.into(), ..PodStatus::default() }),
            ..Pod::default()
        }
    }

    fn describe_target(pod: &Pod, node: &NodeAddresses, local: Option<&LocalWorkload>) -> Result<String, String> {
        let target = ProbeTarget::resolve(pod, node, local)?;
        let port = target.ports(&pod.spec.as_ref().unwrap().containers[0]).resolve(80).unwrap();
        Ok(format!("{} {port}{}", target.ip, if target.is_node { " node" } else { "" }))
    }

    #[test]
    fn only_pods_at_node_address_follow_it() {
        let mut node = NodeAddresses::new(OLD.parse().unwrap());
        assert!(node.update(NEW.parse().unwrap(), &[]) && !node.update(NEW.parse().unwrap(), &[]));
        let (at_node, fixed) = (LocalWorkload { at_node: true, ..LocalWorkload::default() }, LocalWorkload::default());
        for (pod, local, expected) in [
            (pod("", "", 80), None, "10.0.0.2 80 node"),
            (pod("", "", 8080), None, "10.0.0.2 8080 node"),
            (pod(OLD, "", 80), None, "10.0.0.2 80 node"),
            (pod(OLD, "", 8080), None, "10.0.0.2 8080 node"),
            (pod(NEW, "", 8080), None, "10.0.0.2 8080 node"),
            (pod(OLD, "", 0), None, "10.0.0.1 80"),
            (pod(OLD, OLD, 8080), None, "10.0.0.1 8080"),
            (pod("10.244.1.2", "", 8080), None, "10.244.1.2 80"),
            (pod("10.9.9.9", "", 80), None, "10.9.9.9 80"),
            (pod("10.9.9.9", "", 80), Some(&at_node), "10.0.0.2 80 node"),
            (pod(OLD, "", 80), Some(&fixed), "10.0.0.1 80"),
            (pod("fd00::5", "fd00:0::5", 8080), Some(&fixed), "fd00::5 8080"),
        ] {
            assert_eq!(describe_target(&pod, &node, local).unwrap(), expected, "{pod:?}");
        }
        assert!(describe_target(&pod("", "", 0), &node, None).unwrap_err().contains("no address"));
    }

    #[test]
    fn single_family_ports_use_node_address_of_that_family() {
        let primary = "fd00::1".parse().unwrap();
        let mut node = NodeAddresses::new(primary);
        let local = LocalWorkload { at_node: true, family: Some(Family::V4), ..LocalWorkload::default() };
        assert!(describe_target(&pod("", "", 8080), &node, Some(&local)).unwrap_err().contains("only on IPv4"));
        assert!(node.update(primary, &[primary, OLD.parse().unwrap()]));
        assert_eq!(describe_target(&pod("", "", 8080), &node, Some(&local)).unwrap(), "10.0.0.1 8080 node");
    }

    #[test]
    fn redirects_resolve_to_published_ports() {
        let ports = PortMap { mapped: vec![(80, 8080), (443, 8443), (8080, 9090)], is_shared: true };
        let resolved = [80, 443, 8080, 8443, 22].map(|requested| ports.resolve_redirect(8080, requested));
        assert_eq!(resolved, [Some(8080), Some(8443), Some(8080), Some(8443), None]);
        assert_eq!(PortMap::default().resolve_redirect(80, 22), Some(22));
    }
}
