//! What the workload controller and the probes tell each other, in addition to the local workloads.

use crate::pods::workload::desired::{DesiredPods, Problem, WorkloadState};
use crate::pods::workload::local::exec_commands;
use crate::pods::workload::spec::extension::ProbeExtension;
use fairlead_proto::v1::Pod;
use fairlead_proto::view::NamespacedName;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::watch;

/// Why no `exec` probe can run. `fairlead why` shows only the start of a message, so the cause comes first.
pub const EXEC_DENIED: &str = "exec probes need a polkit rule that this host lacks: systemd does not let the agent \
     start units. Use a tcpSocket probe with send and expect, or install polkit and copy \
     /usr/share/doc/fairlead/examples/workload-exec.rules to /etc/polkit-1/rules.d/, or with polkit 105 \
     workload-exec.pkla to /etc/polkit-1/localauthority/50-local.d/. Either gives the agent root access";

/// A workload as this host declares it. Its pod in the cluster may be older, and API clients can write to that pod.
#[derive(Clone, Debug, PartialEq)]
pub struct Declaration {
    /// The desired pod.
    pub pod: Pod,
    /// The fields of its probes that stay on this host.
    pub extensions: Vec<ProbeExtension>,
}

/// The declarations by pod name.
pub type Declarations = BTreeMap<NamespacedName, Declaration>;

/// The channels between the two tasks. Clones share them.
#[derive(Clone, Default)]
pub struct ProbeLink {
    /// Updated just before the local workloads are, so a change of those also announces a change of this.
    pub declarations: watch::Sender<Arc<Declarations>>,
    /// Whether systemd refused to start the latest `exec` probe.
    pub exec_denied: watch::Sender<bool>,
}

impl ProbeLink {
    /// Publishes the declarations of the desired pods.
    pub fn publish(&self, desired: &DesiredPods) {
        let declarations = desired.pods.iter().map(|(name, desired_pod)| {
            let extensions = desired.probe_extensions(name).to_vec();
            (name.clone(), Declaration { pod: desired_pod.pod.clone(), extensions })
        });
        self.declarations.send_replace(Arc::new(declarations.collect()));
    }

    /// Returns a problem for each running workload whose `exec` probes cannot run.
    pub fn problems(&self, desired: &DesiredPods) -> Vec<String> {
        if !*self.exec_denied.borrow() {
            return Vec::new();
        }
        let running = desired.pods.values().filter(|pod| matches!(pod.state, WorkloadState::Running(_)));
        running
            .filter(|pod| !exec_commands(&pod.pod).is_empty())
            .map(|pod| Problem { source: pod.source, origin: pod.origin.clone(), what: EXEC_DENIED.into() }.to_string())
            .collect()
    }
}
