//! What this host itself knows of its workloads, and no server can: whether they may be ready at all, and who their
//! probes run as. Pure.
//!
//! INVARIANT: a command is run for what was found on this host, never for what a pod of the cluster says.

use crate::plan::Family;
use crate::workload::desired::{Desired, State, Wanted};
use fairlead_proto::convert::probe::startup_probes;
use fairlead_proto::model::workload::Source;
use fairlead_proto::v1::{Container, Pod, Probe};
use fairlead_proto::view::NamespacedName;
use std::collections::{BTreeMap, BTreeSet};

/// Of one workload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Local {
    /// Why it isn't ready, whatever its probes say.
    pub held: Option<String>,
    /// Which run of it this is; empty where nothing tells.
    pub run: String,
    /// The unit that it stands for, or is bound to.
    pub unit: Option<String>,
    /// Commands that its containers' exec readiness probes run, by the container's name.
    pub commands: BTreeMap<String, Vec<String>>,
    /// The same for startup probes.
    pub startup_commands: BTreeMap<String, Vec<String>>,
    /// Who runs them; empty = nobody.
    pub user: String,
    /// It has no address of its own: the pod's is the node's, and moves with it.
    pub at_node: bool,
    /// The only family of the node's addresses at which it is reached, if not both.
    pub family: Option<Family>,
    /// A container engine publishes its ports in both families.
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
    /// True if the host declares this command for a probe of this container.
    #[must_use]
    pub fn declares(&self, (container, command): &(String, Vec<String>)) -> bool {
        [&self.commands, &self.startup_commands].iter().any(|commands| commands.get(container) == Some(command))
    }

    fn of(wanted: &Wanted) -> Self {
        let held = match &wanted.state {
            State::Running(held) => held.clone(),
            State::Stopping => None,
            State::Stopped => Some("it doesn't run".to_owned()),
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

    /// Why a pod that stands for a run of it isn't ready, whatever its probes say.
    #[must_use]
    pub fn held(&self, run: &str) -> Option<&str> {
        // The pod of the run before is replaced in a moment; until then nothing is sent to what only begins.
        if run == self.run { self.held.as_deref() } else { Some("it was started anew") }
    }
}

/// Of all workloads.
pub type Locals = BTreeMap<NamespacedName, Local>;

/// What is known of each.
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
    fn a_run_is_not_ready_because_the_one_before_was() {
        let local = Local { run: "r2".into(), ..Local::default() };
        assert_eq!((local.held("r2"), local.held("r1")), (None, Some("it was started anew")));
        let starting = Local { held: Some("its unit is starting".into()), ..local };
        assert_eq!(starting.held("r2"), Some("its unit is starting"));
    }
}
