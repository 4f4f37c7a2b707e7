//! Starts the enforcement of NetworkPolicies.

use super::workloads::Discovery;
use crate::config::Config;
use crate::diagnostics::queries::DataplaneQueries;
use crate::host::Host;
use crate::kernel::keeper::Inventory;
use crate::pods::policy::{self, Context, PolicyHandle};
use crate::pods::workload::systemd::Bus;
use fairlead_proto::tasks::Tasks;
use tokio_util::sync::CancellationToken;

/// Returns `None` in dry-run mode.
pub(super) async fn start(
    config: &Config,
    dataplane: &DataplaneQueries,
    host: &Host,
    discovery: &Discovery,
    inventory: &Inventory,
    tasks: &mut Tasks,
    cancel: &CancellationToken,
) -> Option<PolicyHandle> {
    // The gauge exists even if the task does not run.
    metrics::gauge!("fairlead_policy_rules_failing").set(0);
    let context = Context {
        network: host.controller.as_ref()?.subscribe_network(),
        facts: dataplane.facts.clone(),
        progress: dataplane.progress.clone(),
        is_ipvs: dataplane.mode == "ipvs",
        reads_units: config.workloads.as_ref().is_some_and(|settings| settings.systemd != Bus::Off),
        namespace: dataplane.namespace.clone(),
        state_dir: config.state_dir.clone(),
        shared: dataplane.shared.clone(),
        discovered: discovery.discovered.clone(),
        reporter: host.reporter(),
        inventory: inventory.clone(),
    };
    Some(policy::start(context, tasks, cancel).await)
}
