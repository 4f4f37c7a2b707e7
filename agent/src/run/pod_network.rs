//! Sets up the pod network's task.

use crate::cluster::view::shared::SharedView;
use crate::config::{Config, RunOptions};
use crate::host::Host;
use crate::kernel::keeper::Inventory;
use crate::pods::network::{Inputs, Options, PodNetwork, Probes};
use crate::pods::workload::containers::link::EngineLink;
use std::sync::Arc;

/// Opens the task, unless the agent leaves the host's network alone.
pub(super) async fn open(
    config: &Config,
    run_options: &RunOptions,
    shared: &Arc<SharedView>,
    host: &Host,
    engines: &EngineLink,
    inventory: &Inventory,
) -> Option<PodNetwork> {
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
