//! Finds the node's addresses when the agent starts. At boot that may be before the host has any, so the host
//! controller goes on to follow them.

use crate::config::Config;
use crate::error::{AgentError, run_blocking};
use crate::host::node_address;
use crate::kernel::linux::RouteSocket;
use crate::kernel::linux::source_address;
use crate::kernel::network::Network;
use crate::plan::Family;
use fairlead_proto::view::NodeView;
use std::net::IpAddr;

/// Returns whether a configured address leaves the choice to the agent, as `0.0.0.0` and `::` do.
pub(super) fn is_automatic(configured: Option<IpAddr>) -> bool {
    configured.is_some_and(|ip| ip.is_unspecified())
}

/// Returns the node's primary address, and the one in the other IP family.
pub(super) async fn resolve(
    config: &Config,
    interface: Option<&str>,
    view: &NodeView,
) -> Result<(IpAddr, Option<IpAddr>), AgentError> {
    let saved = view.nodes.get(&config.node_name).into_iter().flat_map(|node| &node.addresses);
    let saved: Vec<IpAddr> = saved.filter_map(|text| text.parse().ok()).collect();
    let mut network = Network::default();
    if interface.is_some() || is_automatic(config.other_node_ip) {
        network = run_blocking(|| Ok(RouteSocket::open()?.read()?)).await?;
    }
    let primary = match config.node_ip.filter(|ip| !ip.is_unspecified()) {
        Some(configured) => configured,
        None => choose_primary(config, interface, saved.first().copied(), &network).await?,
    };
    if !is_automatic(config.other_node_ip) {
        return Ok((primary, config.other_node_ip));
    }
    let saved_second = saved.into_iter().find(|ip| ip.is_ipv4() != primary.is_ipv4());
    Ok((primary, node_address::second(saved_second, primary, &network)))
}

/// Returns the address of `interface`, else the source address towards a server, else the `saved` one. The last
/// fallback matters at boot, and when resolving a server's name depends on Services that this agent programs.
async fn choose_primary(
    config: &Config,
    interface: Option<&str>,
    saved: Option<IpAddr>,
    network: &Network,
) -> Result<IpAddr, AgentError> {
    let family = config.node_ip.map(Family::from_ip);
    let saved = saved.filter(|ip| family.is_none_or(|family| family == Family::from_ip(*ip)));
    if let Some(name) = interface {
        let family = family.unwrap_or(Family::V4);
        let saved = saved.filter(|ip| Family::from_ip(*ip) == family);
        let found = node_address::on_interface(saved, name, family, network).or(saved);
        let missing = || AgentError::Config(format!("the interface {name} has no address; correct --node-interface"));
        return found.ok_or_else(missing);
    }
    match (detect_source_address(&config.servers, family).await, saved) {
        (Err(error), Some(ip)) => {
            tracing::info!(%error, %ip, "the node's address is not known yet; using the saved one");
            Ok(ip)
        }
        (detected, _) => detected,
    }
}

/// Returns this host's source address towards the first server that it has a route to.
async fn detect_source_address(servers: &[String], family: Option<Family>) -> Result<IpAddr, AgentError> {
    let mut last_error = String::new();
    for server in servers {
        let server = server.split_once("://").map_or(server.as_str(), |(_, rest)| rest);
        let detected = async {
            let target = fairlead_proto::resolve::lookup(server)
                .await?
                .into_iter()
                .find(|target| family.is_none_or(|family| family == Family::from_ip(target.ip())))
                .ok_or_else(|| std::io::Error::other("the name resolves to no address"))?;
            source_address(target)
        };
        match detected.await {
            Ok(address) => return Ok(address),
            Err(error) => last_error = format!("{server}: {error}"),
        }
    }
    Err(AgentError::Config(format!(
        "failed to detect the node address from the route to a server ({last_error}); set --node-ip"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{NodeDelta, NodeItem};

    #[tokio::test]
    async fn falls_back_to_the_saved_view() {
        let config =
            Config { node_name: "n".into(), servers: vec!["no.such.host.invalid:1".into()], ..Config::default() };
        let mut view = NodeView::default();
        for (interface, flag) in [(None, "--node-ip"), (Some("missing0"), "--node-interface")] {
            let message = resolve(&config, interface, &view).await.unwrap_err().to_string();
            assert!(message.contains(flag), "{message}");
        }
        let node = NodeItem { name: "n".into(), addresses: vec!["192.0.2.9".into()], ..NodeItem::default() };
        view.fold(&NodeDelta { to: 1, upsert_nodes: vec![node], ..NodeDelta::default() }).unwrap();
        for interface in [None, Some("missing0")] {
            assert_eq!(resolve(&config, interface, &view).await.unwrap(), (IpAddr::from([192, 0, 2, 9]), None));
        }
    }
}
