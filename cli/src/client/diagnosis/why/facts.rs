//! The cluster state that a diagnosis is made from.

use crate::client::diagnosis::exposure::Exposure;
use crate::client::diagnosis::paths::PathTests;
use fairlead_proto::v1::{
    DataplaneAnswer, Endpoints, InactiveWorkload, NodeProgress, Pod, Service, TrafficReport, WaitProgrammedResponse,
};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The cluster state on which a [`Diagnosis`](super::Diagnosis) is based.
#[derive(Clone, Debug, Default)]
pub struct ServiceFacts {
    /// The Service's namespace.
    pub namespace: String,
    /// The Service's name.
    pub name: String,
    /// The Service, if it exists.
    pub service: Option<Service>,
    /// The `namespace/name` of every Service. Set only if the requested one does not exist.
    pub other_services: Vec<String>,
    /// The pods in the namespace. Those that the Service does not select may be left out.
    pub pods: Vec<Arc<Pod>>,
    /// The number of pods that `pods` leaves out.
    pub omitted_pods: usize,
    /// The workloads in the namespace that do not run. Those that the Service does not select may be left out.
    pub inactive: Vec<Arc<InactiveWorkload>>,
    /// The manifests of the Deployments, StatefulSets and DaemonSets in the namespace.
    pub apps: Vec<Arc<serde_json::Value>>,
    /// The Service's endpoints.
    pub endpoints: Option<Endpoints>,
    /// The progress of every node, except for `hidden_nodes`.
    pub nodes: Vec<NodeProgress>,
    /// Set if the caller may not read the cluster's status. `nodes` then has only those that are behind or not live.
    pub hidden_nodes: Option<HiddenNodes>,
    /// If set, a node that lacks only changes after this revision is still programming them, which is not a failure.
    pub due_revision: Option<u64>,
    /// The reason of the Ready condition by node name, for the nodes that are not live. Empty if Nodes cannot be read.
    pub outages: BTreeMap<String, String>,
    /// The number of drifted kernel rules by node name, for the nodes that responded.
    pub drift: BTreeMap<String, u64>,
    /// The responses of the nodes by node name, which include how they resolve the Service's name.
    pub responses: BTreeMap<String, DataplaneAnswer>,
    /// The results of the nodes' test connections, if the nodes were asked.
    pub paths: Option<Arc<PathTests>>,
    /// Who gets in from outside, if the nodes were asked.
    pub exposure: Option<Arc<Exposure>>,
    /// The connections of the Service's clients in the last minute, if the servers can tell.
    pub clients: Option<Arc<TrafficReport>>,
    /// The endpoints of a headless Service after the nodes resolved its name.
    pub later_endpoints: Option<Endpoints>,
    /// The cluster's DNS domain. Empty if unknown.
    pub domain: String,
}

/// The live nodes that a caller without a cluster-wide role can only count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HiddenNodes {
    /// Their number.
    pub count: usize,
    /// A revision that all of them have programmed.
    pub acknowledged: u64,
}

impl ServiceFacts {
    /// Sets the nodes from a `WaitProgrammed` response, which is available to every user.
    pub fn set_laggards(&mut self, response: WaitProgrammedResponse) {
        let behind = response.laggards.iter().filter(|node| node.live).count();
        let count = (response.nodes as usize).saturating_sub(behind);
        self.hidden_nodes = Some(HiddenNodes { count, acknowledged: response.revision });
        self.nodes = response.laggards;
    }

    /// Returns the Service's `namespace/name`.
    pub fn path(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    /// Returns the revision of the latest change to the Service or its endpoints.
    pub fn revision(&self) -> u64 {
        let service = self.service.as_ref().and_then(|service| service.metadata.as_ref());
        let endpoints = self.endpoints.as_ref().and_then(|record| record.metadata.as_ref());
        service.into_iter().chain(endpoints).map(|metadata| metadata.revision).max().unwrap_or_default()
    }
}
