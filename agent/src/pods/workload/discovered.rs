//! All that is known about the host's workloads and containers, for the rules of NetworkPolicies.

pub(crate) use super::containers::link::RunningContainer;
use super::desired::{DesiredPod, DesiredPods};
use super::replicas::{pod_name, with_hash};
use super::spec::{Placement, build_pod};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

#[derive(Default, PartialEq)]
pub(crate) struct Discovered {
    pub desired: Arc<DesiredPods>,
    pub containers: Vec<RunningContainer>,
    /// For each run of a container, the index of the bridge port behind which each of its addresses is.
    pub bridge_ports: BTreeMap<String, BTreeMap<IpAddr, u32>>,
    /// Whether every source has been read once, or has failed.
    pub has_scanned: bool,
    /// Whether an engine that has had workloads cannot be read, or has a container that is not inspected yet.
    pub is_engine_behind: bool,
}

impl Discovered {
    /// Returns the pods of the labelled containers that other hosts cannot reach. They exist only for policies.
    pub fn unpublished_pods(&self, node: &str) -> Vec<DesiredPod> {
        let workloads = || self.containers.iter().filter_map(|container| container.unpublished.as_ref());
        let mut claimants = BTreeMap::<_, usize>::new();
        for name in workloads().map(|(_, it)| pod_name(it, node)).chain(self.desired.pods.keys().cloned()) {
            *claimants.entry(name).or_default() += 1;
        }
        let mut pods = Vec::new();
        for (source, workload) in workloads() {
            let is_replica = claimants.get(&pod_name(workload, node)) > Some(&1);
            let workload = if is_replica { with_hash(workload) } else { workload.clone() };
            let placement = Placement { node, source: *source, origin: &workload.origin, run: &workload.run };
            // `container::to_unpublished_workload` has validated it.
            let Ok(pod) = build_pod(&workload.form, placement) else { continue };
            pods.push(DesiredPod {
                pod,
                source: *source,
                origin: workload.origin,
                state: workload.state,
                run: workload.run,
                user: String::new(),
                unit: None,
                family: None,
            });
        }
        pods
    }
}
