//! Facts about workloads that only this host knows, such as whether they can be ready and which user their probes run
//! as. Does no I/O.
//!
//! Invariant: a probe command runs only if it was declared on this host, never because a Pod in the cluster specifies
//! it.

use crate::plan::Family;
use crate::workload::desired::{Desired, State, Wanted};
use fairlead_proto::convert::probe::startup_probes;
use fairlead_proto::model::workload::Source;
use fairlead_proto::v1::{Container, Pod, Probe};
use fairlead_proto::view::NamespacedName;
use std::collections::{BTreeMap, BTreeSet};

/// The host-local facts about one workload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Local {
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
pub fn commands(pod: &Pod) -> BTreeSet<(String, Vec<String>)> {
    readiness_commands(pod).chain(startup_commands(pod)).collect()
}

fn readiness_commands(pod: &Pod) -> impl Iterator<Item = (String, Vec<String>)> {
    let containers = pod.spec.iter().flat_map(|spec| spec.containers.iter().chain(&spec.init_containers));
    containers.filter_map(|container| command(container, container.readiness_probe.as_ref()?))
}

fn startup_commands(pod: &Pod) -> Vec<(String, Vec<String>)> {
    startup_probes(pod).iter().filter_map(|one| command(one.container, &one.probe)).collect()
}

fn command(container: &Container, probe: &Probe) -> Option<(String, Vec<String>)> {
    Some((container.name.clone(), probe.exec.clone()?.command))
}

impl Local {
    /// Returns whether the workload declares this command for a probe of this container.
    #[must_use]
    pub fn declares(&self, (container, command): &(String, Vec<String>)) -> bool {
        [&self.commands, &self.startup_commands].iter().any(|commands| commands.get(container) == Some(command))
    }

    fn of(wanted: &Wanted) -> Self {
        let held = match &wanted.state {
            State::Running(held) => held.clone(),
            State::Stopping => None,
            State::Stopped => Some("the workload is not running".to_owned()),
        };
        Self {
            held,
            run: wanted.run.clone(),
            unit: wanted.unit.clone(),
            commands: readiness_commands(&wanted.pod).collect(),
            startup_commands: startup_commands(&wanted.pod).into_iter().collect(),
            user: wanted.user.clone(),
            at_node: wanted.pod.status.as_ref().is_none_or(|status| status.pod_ip.is_empty()),
            family: wanted.family,
            dual_stack_host_ports: wanted.family.is_none() && matches!(wanted.source, Source::Podman | Source::Docker),
        }
    }

    /// Returns the reason, if any, why the pod for run ID `run` is not ready regardless of its probes.
    #[must_use]
    pub fn held(&self, run: &str) -> Option<&str> {
        // The previous run's pod is about to be replaced. Until then, keep traffic away from the new process, which is
        // still starting.
        if run == self.run { self.held.as_deref() } else { Some("the workload was restarted") }
    }
}

/// The local workloads, by pod name.
pub type Locals = BTreeMap<NamespacedName, Local>;

/// Extracts the host-local facts about each desired pod.
#[must_use]
pub fn locals(desired: &Desired) -> Locals {
    desired.pods.iter().map(|(name, wanted)| (name.clone(), Local::of(wanted))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_come_from_startup_and_readiness_probes() {
        let text = "{name: db, startupProbe: {exec: {command: [/a]}}, readinessProbe: {exec: {command: [/b]}}}";
        let found = commands(&crate::workload::form::read(text).unwrap()[0].pod);
        assert_eq!(found.into_iter().map(|(_, command)| command.concat()).collect::<Vec<_>>(), ["/a", "/b"]);
    }

    #[test]
    fn previous_run_is_not_ready() {
        let local = Local { run: "r2".into(), ..Local::default() };
        assert_eq!((local.held("r2"), local.held("r1")), (None, Some("the workload was restarted")));
        let starting = Local { held: Some("its unit is starting".into()), ..local };
        assert_eq!(starting.held("r2"), Some("its unit is starting"));
    }
}
