//! Starts the pod network's task.

use crate::config::{Config, RunOptions};
use crate::host::Host;
use crate::kernel::keeper::Inventory;
use crate::pod_network::{Inputs, Options, PodNetwork};
use crate::view::shared::SharedView;
use fairlead_proto::tasks::Tasks;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// Starts the task unless the agent leaves the host's network alone.
pub(super) async fn start(
    config: &Config,
    run_options: &RunOptions,
    shared: &Arc<SharedView>,
    host: &Host,
    inventory: &Inventory,
    tasks: &mut Tasks,
    cancel: &CancellationToken,
) {
    if !run_options.manage_network {
        return;
    }
    // There is no controller in dry-run mode.
    let Some(controller) = &host.controller else { return };
    let options = Options {
        node: config.node_name.clone(),
        other_node_ip: controller.subscribe_other_node_ip(),
        namespace: config.netns.clone(),
        state_dir: config.state_dir.clone(),
        masquerade_all: config.masquerade_all,
        wireguard_endpoint: run_options.wireguard_endpoint,
        wireguard_keepalive_seconds: run_options.wireguard_keepalive_seconds,
        inventory: inventory.clone(),
    };
    let inputs =
        Inputs { shared: shared.clone(), network: controller.subscribe_network(), node_ip: host.node_ip.clone() };
    let task = PodNetwork::open(options, inputs, host.reporter()).await;
    tasks.spawn_infallible("pod network", task.run(cancel.clone()));
}
