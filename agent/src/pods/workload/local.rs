//! Facts about workloads that only this host knows, such as whether they can be ready and which user their probes run
//! as. Does no I/O.
//!
//! Invariant: a probe command runs only if it was declared on this host, never because a Pod in the cluster specifies
//! it.

use crate::plan::Family;
use crate::pods::workload::desired::{DesiredPod, DesiredPods, WorkloadState};
use fairlead_proto::convert::probe::startup_probes;
use fairlead_proto::model::workload::Source;
use fairlead_proto::v1::{Container, Pod, Probe};
use fairlead_proto::view::NamespacedName;
use std::collections::{BTreeMap, BTreeSet};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::workload::local::*;

/// The host-local facts about one workload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalWorkload {
    /// A reason that keeps the pod not ready regardless of its probes.
    pub held: Option<String>,
    /// The run ID, which changes when the workload restarts; empty if the source has none.
    pub run: String,
    /// The systemd unit that declares the workload or that it is bound to.
    pub unit: Option<String>,
    /// The commands of `exec` readiness probes, by container name.
    pub commands: BTreeMap<String, Vec<String>>,
    /// The commands of `exec` startup probes, by container name.
    pub startup_commands: BTreeMap<String, Vec<String>>,
    /// The user that the commands run as; empty if there is none.
    pub user: String,
    /// Whether the workload has no address of its own, so that its pod uses and follows the node's address.
    pub at_node: bool,
    /// The only address family in which it is reachable at the node, if it is not reachable in both.
    pub family: Option<Family>,
    /// Whether a container engine publishes its ports in both families.
    pub dual_stack_host_ports: bool,
}

/// Returns the commands of a pod's startup and readiness probes, each with its container's name.
#[must_use]
pub fn exec_commands(pod: &Pod) -> BTreeSet<(String, Vec<String>)> {
    readiness_commands(pod).chain(startup_commands(pod)).collect()
}

fn readiness_commands(pod: &Pod) -> impl Iterator<Item = (String, Vec<String>)> {
    let containers = pod.spec.iter().flat_map(|spec| spec.containers.iter().chain(&spec.init_containers));
    containers.filter_map(|container| command(container, container.readiness_probe.as_ref()?))
}

fn startup_commands(pod: &Pod) -> Vec<(String, Vec<String>)> {
    startup_probes(pod).iter().filter_map(|startup| command(startup.container, &startup.probe)).collect()
}

fn command(container: &Container, probe: &Probe) -> Option<(String, Vec<String>)> {
    Some((container.name.clone(), probe.exec.clone()?.command))
}

impl LocalWorkload {
    /// Returns whether the workload declares this command for a probe of this container.
    #[must_use]
    pub fn declares_command(&self, (container, command): &(String, Vec<String>)) -> bool {
        [&self.commands, &self.startup_commands].iter().any(|commands| commands.get(container) == Some(command))
    }

    fn from_desired(desired_pod: &DesiredPod) -> Self {
        let reason = match &desired_pod.state {
            WorkloadState::Running(reason) => reason.clone(),
            WorkloadState::Stopping => None,
            WorkloadState::Stopped => Some("the workload is not running".to_owned()),
        };
        Self {
            held: reason,
            run: desired_pod.run.clone(),
            unit: desired_pod.unit.clone(),
            commands: readiness_commands(&desired_pod.pod).collect(),
            startup_commands: startup_commands(&desired_pod.pod).into_iter().collect(),
            user: desired_pod.user.clone(),
            at_node: desired_pod.pod.status.as_ref().is_none_or(|status| status.pod_ip.is_empty()),
            family: desired_pod.family,
            dual_stack_host_ports: desired_pod.family.is_none()
                && matches!(desired_pod.source, Source::Podman | Source::Docker),
        }
    }

    /// Returns the reason, if any, why the pod for run ID `run` is not ready regardless of its probes.
    #[must_use]
    pub fn not_ready_reason(&self, run: &str) -> Option<&str> {
        // The previous run's pod is about to be replaced. Until then, keep traffic away from the new process, which is
        // still starting.
        if run == self.run { self.held.as_deref() } else { Some("the workload was restarted") }
    }
}

/// The local workloads, by pod name.
pub type LocalWorkloads = BTreeMap<NamespacedName, LocalWorkload>;

/// Extracts the host-local facts about each desired pod.
#[must_use]
pub fn local_workloads(desired: &DesiredPods) -> LocalWorkloads {
    desired.pods.iter().map(|(name, desired_pod)| (name.clone(), LocalWorkload::from_desired(desired_pod))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_come_from_startup_and_readiness_probes() {
        let text = "{name: db, startupProbe: {exec: {command: [/a]}}, readinessProbe: {exec: {command: [/b]}}}";
        let found = exec_commands(&crate::pods::workload::spec::parse_file(text).unwrap()[0].pod);
        assert_eq!(found.into_iter().map(|(_, command)| command.concat()).collect::<Vec<_>>(), ["/a", "/b"]);
    }

    #[test]
    fn previous_run_is_not_ready() {
        let local = LocalWorkload { run: "r2".into(), ..LocalWorkload::default() };
        assert_eq!(
            (local.not_ready_reason("r2"), local.not_ready_reason("r1")),
            (None, Some("the workload was restarted"))
        );
        let starting = LocalWorkload { held: Some("its unit is starting".into()), ..local };
        assert_eq!(starting.not_ready_reason("r2"), Some("its unit is starting"));
    }
}
