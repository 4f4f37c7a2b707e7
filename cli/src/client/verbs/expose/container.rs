//! Finds where other hosts reach the port of `expose container`. Pure.

use anyhow::Context as _;
use fairlead_agent::internal::{FoundContainer, Reach, ReachablePort};
use std::net::IpAddr;

/// Maximum number of ports that an error names.
const MAX_LISTED: usize = 8;

/// The exposed port of a container.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ContainerPort {
    /// The port on which the program listens.
    pub inside: u16,
    /// The port of the endpoint.
    pub outside: u16,
    /// The endpoint's address, unless it is the node's.
    pub address: Option<IpAddr>,
}

/// Returns the port `inside` the container `name`, or its only published port if that is `None`.
pub(super) fn locate(
    name: &str,
    found: &FoundContainer,
    inside: Option<u16>,
    protocol: &str,
) -> anyhow::Result<ContainerPort> {
    let address = match &found.reach {
        Reach::Published(ports) if found.is_running => return locate_published(name, ports, inside, protocol),
        Reach::PodNetwork(address) => Some(*address),
        // The ports of a stopped container are known only once it runs.
        Reach::HostNetwork | Reach::Published(_) => None,
    };
    let inside = inside.context("name the container's port with --port")?;
    Ok(ContainerPort { inside, outside: inside, address })
}

fn locate_published(
    name: &str,
    ports: &[ReachablePort],
    inside: Option<u16>,
    protocol: &str,
) -> anyhow::Result<ContainerPort> {
    anyhow::ensure!(
        !ports.is_empty(),
        "other hosts cannot reach {name}, because it publishes no port beyond loopback; start it with -p 8080:{}, \
         --network host or --network fairlead",
        inside.unwrap_or(80)
    );
    let is_wanted = |port: &&ReachablePort| port.protocol == protocol && inside.is_none_or(|it| it == port.inside);
    if let [port] = ports.iter().filter(is_wanted).collect::<Vec<_>>()[..] {
        return Ok(ContainerPort { inside: port.inside, outside: port.outside, address: port.address });
    }
    let describe = |port: &ReachablePort| format!("{}/{} (on the host {})", port.inside, port.protocol, port.outside);
    let published = ports.iter().take(MAX_LISTED).map(describe).collect::<Vec<_>>().join(", ");
    let (missing, flag) = match inside {
        Some(inside) => (format!(", but not {inside}/{protocol}"), "--target-port"),
        None => (String::new(), "--port"),
    };
    let other_flag = if ports.iter().all(|port| port.protocol == protocol) { "" } else { " and --protocol" };
    anyhow::bail!("{name} publishes {published}{missing}; name the port inside the container with {flag}{other_flag}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_is_the_one_inside_the_container() {
        let port = |inside, outside| ReachablePort { inside, protocol: "TCP".into(), outside, address: None };
        let outside = |reach, inside| {
            let located = locate("shop", &FoundContainer { is_running: true, reach }, inside, "TCP");
            located.map(|port| port.outside).map_err(|error| error.to_string())
        };
        let (one, two) =
            (Reach::Published(vec![port(80, 8080)]), Reach::Published(vec![port(80, 8080), port(81, 8081)]));
        assert_eq!(outside(one.clone(), None), Ok(8080));
        assert_eq!(outside(two.clone(), Some(81)), Ok(8081));
        assert_eq!(outside(Reach::HostNetwork, Some(81)), Ok(81));
        for (reach, inside, expected) in [
            (one, Some(8080), "80/TCP (on the host 8080), but not 8080/TCP"),
            (two, None, "with --port"),
            (Reach::HostNetwork, None, "with --port"),
            (Reach::Published(Vec::new()), Some(81), "-p 8080:81"),
        ] {
            let error = outside(reach, inside).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
