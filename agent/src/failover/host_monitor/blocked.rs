//! Tells a host that drops echo requests from a dead one with TCP connections, and reports it as a node condition.

use super::host::Connection;
use super::ring::Successor;
use crate::host::conditions::{ECHO_REQUESTS_ANSWERED, affecting, failing, without_fix};
use crate::plan::internal::EndpointState;
use crate::plan::service::Protocol;
use fairlead_proto::host_check::connect_to_endpoints;
use fairlead_proto::model::annotations::allows_probes;
use fairlead_proto::v1::{HostCondition, HostConditionState};
use fairlead_proto::view::{EndpointList, ServiceView};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// The discard port. It is normally closed, so a host without a firewall for TCP refuses the connection.
const CLOSED_PORT: u16 = 9;
/// Maximum number of endpoints that one check connects to.
const MAX_ENDPOINTS: usize = 2;
/// How long one check lasts. It holds several rounds of SYNs, so that packet loss does not look like silence.
const WINDOW: Duration = Duration::from_millis(400);

/// Returns up to [`MAX_ENDPOINTS`] of the ready TCP endpoints at a host's own addresses, of Services that allow
/// probes.
pub(super) fn endpoints_at<'a>(
    services: impl Iterator<Item = &'a ServiceView>,
    addresses: &[IpAddr],
) -> Vec<SocketAddr> {
    let mut found = Vec::new();
    for service in services {
        for &address in addresses {
            if !may_connect(address) {
                continue;
            }
            let ports = ready_tcp_ports(&service.endpoints, address);
            if ports.is_empty() || !allows_probes(&service.item().annotations) {
                continue;
            }
            for port in ports {
                let endpoint = SocketAddr::new(address, port);
                // Several Services can have the same endpoint.
                if !found.contains(&endpoint) {
                    found.push(endpoint);
                }
                if found.len() == MAX_ENDPOINTS {
                    return found;
                }
            }
        }
    }
    found
}

/// Returns the TCP ports of the ready `endpoints` at `address`.
fn ready_tcp_ports(endpoints: &EndpointList, address: IpAddr) -> Vec<u16> {
    let mut ports = Vec::new();
    for endpoint in endpoints.with_ip(address) {
        if !EndpointState::of(&endpoint).is_ready() {
            continue;
        }
        for port in endpoint.ports {
            if Protocol::from_kubernetes(&port.protocol) == Some(Protocol::Tcp)
                && let Ok(number) = u16::try_from(port.port)
            {
                ports.push(number);
            }
        }
    }
    ports
}

/// Returns whether it is safe to connect to an address that a node claims as its own.
fn may_connect(address: IpAddr) -> bool {
    // A node can claim any address, and these name another machine here than on that node.
    if address.is_loopback() {
        return false;
    }
    match address {
        IpAddr::V4(address) => !address.is_link_local(),
        IpAddr::V6(address) => {
            // An IPv4-mapped address could stand for any of those.
            let is_mapped = address.to_ipv4_mapped().is_some();
            !address.is_unicast_link_local() && !is_mapped
        }
    }
}

/// Connects to a closed port of the host at `address`.
pub(super) async fn connect_to_closed_port(address: IpAddr) -> Connection {
    if !may_connect(address) {
        return Connection::Silent;
    }
    connect(SocketAddr::new(address, CLOSED_PORT), Connection::Silent).await
}

/// Connects to a host's `endpoints` one after the other, so that a host that is up gets a single SYN.
pub(super) async fn connect_to_each(endpoints: Vec<SocketAddr>) -> Connection {
    let mut result = Connection::Silent;
    for endpoint in endpoints {
        result = connect(endpoint, Connection::EndpointsSilent).await;
        if result != Connection::EndpointsSilent {
            break;
        }
    }
    result
}

/// Returns `if_silent` if nothing responds.
async fn connect(target: SocketAddr, if_silent: Connection) -> Connection {
    // A refusal also shows that the host is up.
    let until_accepted = false;
    let answer = connect_to_endpoints(&[target], WINDOW, until_accepted).await;
    if answer.host_responded {
        Connection::Answered
    } else if answer.conclusive {
        if_silent
    } else {
        Connection::Inconclusive
    }
}

/// Returns the condition of a node whose echo requests do not reach the `blocked` nodes.
pub(super) fn condition(blocked: &[&Successor]) -> HostCondition {
    if blocked.is_empty() {
        let message = "no watched host is known to drop echo requests";
        return without_fix(ECHO_REQUESTS_ANSWERED, HostConditionState::Ok, "NotBlocked", message);
    }
    let mut hosts = Vec::new();
    for node in blocked {
        hosts.push(format!("{} ({})", node.name, node.primary));
    }
    let message = format!(
        "ICMP echo requests to {} get no reply, although TCP connections do; a failure there is noticed seconds later",
        hosts.join(" and ")
    );
    let fix = "allow ICMP and ICMPv6 echo requests and replies between the nodes, on the hosts and in the network";
    let condition = failing(ECHO_REQUESTS_ANSWERED, "EchoBlocked", &message, fix);
    // It affects no Service, which makes it a warning.
    affecting(condition, [])
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::model::annotations::PATH_PROBES;
    use fairlead_proto::v1::{Endpoint, EndpointPort, ServiceItem};

    #[test]
    fn only_ready_tcp_endpoints_at_the_hosts_own_addresses_are_used() {
        let mut list = EndpointList::default();
        for (address, port, protocol, ready) in [
            ("192.0.2.1", 1, "UDP", true),
            ("192.0.2.1", 2, "TCP", false),
            // A view leaves the default protocol out.
            ("192.0.2.1", 3, "", true),
            ("192.0.2.2", 4, "TCP", true),
            ("169.254.0.9", 5, "TCP", true),
        ] {
            let ports = vec![EndpointPort { port, protocol: protocol.into(), ..EndpointPort::default() }];
            let (address, pod_name) = (address.into(), port.to_string());
            list.insert(&Endpoint { address, pod_name, ready, ports, ..Endpoint::default() });
        }
        let addresses = [IpAddr::from([169, 254, 0, 9]), IpAddr::from([192, 0, 2, 1])];
        let service = ServiceView::new(&ServiceItem::default(), list.clone());
        assert_eq!(endpoints_at([&service, &service].into_iter(), &addresses), [SocketAddr::new(addresses[1], 3)]);
        let item = ServiceItem { annotations: [(PATH_PROBES.into(), "false".into())].into(), ..ServiceItem::default() };
        assert!(endpoints_at([&ServiceView::new(&item, list)].into_iter(), &addresses).is_empty());
    }
}
