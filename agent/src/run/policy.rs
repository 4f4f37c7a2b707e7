//! Starts the enforcement of NetworkPolicies.

use super::context::Context;
use super::workloads::Discovery;
use crate::config::Mode;
use crate::pods::policy::{self, PolicyHandle};
use crate::pods::workload::systemd::Bus;
use fairlead_proto::tasks::Tasks;

/// Returns `None` in dry-run mode.
pub(super) async fn start(context: &Context, discovery: &Discovery, tasks: &mut Tasks) -> Option<PolicyHandle> {
    let Context { config, mode, facts, namespace, shared, progress, inventory, host, cancel, .. } = context;
    // The gauge exists even if the task does not run.
    metrics::gauge!("fairlead_policy_rules_failing").set(0);
    let context = policy::Context {
        network: host.controller.as_ref()?.subscribe_network(),
        facts: facts.clone(),
        progress: progress.clone(),
        is_ipvs: *mode == Mode::Ipvs,
        reads_units: config.workloads.as_ref().is_some_and(|settings| settings.systemd != Bus::Off),
        namespace: namespace.clone(),
        state_dir: config.state_dir.clone(),
        shared: shared.clone(),
        discovered: discovery.discovered.clone(),
        reporter: host.reporter(),
        inventory: inventory.clone(),
    };
    Some(policy::start(context, tasks, cancel).await)
}
