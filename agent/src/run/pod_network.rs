//! Sets up the pod network's task.

use super::context::Context;
use crate::pods::network::{Inputs, Options, PodNetwork, Probes};
use crate::pods::workload::containers::link::EngineLink;

/// Opens the task, unless the agent leaves the host's network alone.
pub(super) async fn open(context: &Context, engines: &EngineLink) -> Option<PodNetwork> {
    let Context { config, options: run_options, shared, inventory, host, .. } = context;
    // There is no controller in dry-run mode.
    let controller = host.controller.as_ref().filter(|_| run_options.manage_network)?;
    let options = Options {
        node: config.node_name.clone(),
        other_node_ip: controller.subscribe_other_node_ip(),
        namespace: config.netns.clone(),
        state_dir: config.state_dir.clone(),
        masquerade_all: config.masquerade_all,
        manage_firewall: run_options.manage_firewall,
        probes: Probes { from_bridge: run_options.probe_paths, outbound: run_options.probe_outbound },
        wireguard_endpoint: run_options.wireguard_endpoint,
        wireguard_keepalive_seconds: run_options.wireguard_keepalive_seconds,
        inventory: inventory.clone(),
    };
    let inputs = Inputs {
        shared: shared.clone(),
        network: controller.subscribe_network(),
        node_ip: host.node_ip.clone(),
        engines: engines.clone(),
        allows_untracked_tunnel: host.reporter().allows_untracked_tunnel(),
    };
    Some(PodNetwork::open(options, inputs, host.reporter()).await)
}
