//! The pod network: routes, a tunnel and rules with which containers reach each other across hosts.
//!
//! `plan` and `rules` derive the desired state from the nodes in the view and from the `engine_network`. The `task` has
//! the `installer` apply it, at every change and periodically, and sends the servers a `report` about this host.
//! `host_problems` and the tests in `probe` judge the result. `second_networks` finds the pods that are on other
//! networks too.
//!
//! Invariants:
//! - Nothing on the host changes while the network is off, except that an engine's network that is left stays guarded.
//! - The network stays as it is while the agent has no view, and when the agent stops.

mod bridges;
mod engine_network;
mod engine_settings;
mod host_problems;
mod installer;
mod netavark;
mod plan;
mod policy_routing;
mod probe;
mod report;
mod routing;
mod rules;
mod second_networks;
mod task;
mod wireguard;

pub use bridges::remove_unused_bridges;
pub(crate) use engine_network::EngineNetwork;
pub use engine_network::forget_engine_network;
pub use engine_settings::EngineSettings;
pub(crate) use installer::{remove_routes, routed_ranges};
#[cfg(test)]
pub(crate) use rules::all_tables;
pub(crate) use rules::sample_tables;
pub(crate) use task::{Inputs, PodNetwork};

pub(crate) use plan::reports_nat;

use crate::kernel::keeper::Inventory;
use fairlead_proto::view::NodeView;
use plan::Intent;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

/// The agent's settings that concern the pod network.
#[derive(Clone)]
pub(crate) struct Options {
    pub node: String,
    pub other_node_ip: tokio::sync::watch::Receiver<Option<IpAddr>>,
    pub namespace: Option<PathBuf>,
    pub state_dir: PathBuf,
    pub masquerade_all: bool,
    pub manage_firewall: bool,
    pub probes: Probes,
    pub wireguard_endpoint: Option<SocketAddr>,
    pub wireguard_keepalive_seconds: u16,
    /// Where the tables are entered.
    pub inventory: Inventory,
}

/// Which probes the agent sends, besides those between the hosts.
#[derive(Clone, Copy)]
pub(crate) struct Probes {
    /// Whether any enter the pods' bridge.
    pub from_bridge: bool,
    /// Whether these test the way to outside networks too.
    pub outbound: bool,
}

/// Describes how the pod network carries packets to these addresses, for those that are in it.
pub(crate) fn describe_routes(view: &NodeView, node: &str, addresses: impl Iterator<Item = IpAddr>) -> Vec<String> {
    let Intent::On(plan) = plan::intent(&view.nodes, node) else { return Vec::new() };
    addresses.filter_map(|address| plan.describe_route(address)).collect()
}
