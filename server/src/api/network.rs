//! The `Network` gRPC service, which shows and configures the pod network.

use crate::api::access::{AccessService, truncate_for_log};
use crate::api::guard::caller;
use crate::api::idempotency::IdempotencyKey;
use crate::api::{pod_network_faults, status};
use crate::machine::State;
use crate::machine::pod_network::{held_ranges, settings};
use fairlead_proto::internal::v1::command;
use fairlead_proto::model::{host, pod_network};
use fairlead_proto::v1::{
    ConfigurePodNetworkRequest, GetPodNetworkRequest, HostConditionState, Node, PodNetworkNode, PodNetworkStatus,
    ReleasePodRangesRequest, network_server,
};
use std::collections::BTreeMap;
use tonic::{Request, Response, Status};

/// Maximum size of the ranges or the name in a request.
const MAX_TEXT_BYTES: usize = 256;

impl AccessService {
    async fn change_network(
        &self,
        key: &IdempotencyKey,
        text: &str,
        command: command::Kind,
    ) -> Result<PodNetworkStatus, Status> {
        if text.len() > MAX_TEXT_BYTES {
            return Err(status::bad_request(format!(
                "the ranges or the name must have at most {MAX_TEXT_BYTES} bytes"
            )));
        }
        self.propose(key, command).await?;
        Ok(describe(&self.read_state().await?))
    }
}

#[tonic::async_trait]
impl network_server::Network for AccessService {
    async fn get_pod_network(&self, _: Request<GetPodNetworkRequest>) -> Result<Response<PodNetworkStatus>, Status> {
        Ok(Response::new(describe(&self.read_state().await?)))
    }

    async fn configure_pod_network(
        &self,
        request: Request<ConfigurePodNetworkRequest>,
    ) -> Result<Response<PodNetworkStatus>, Status> {
        let (identity, key) = (caller(&request), IdempotencyKey::from_request(&request, "ConfigurePodNetwork")?);
        let request = request.into_inner();
        let cidrs = request.cidrs.join(",");
        let (enabled, transport) = (request.enabled, request.transport.map(|_| request.transport()));
        let target = format!("enabled {enabled}, ranges {:?}, transport {transport:?}", truncate_for_log(&cidrs));
        let result = self.change_network(&key, &cidrs, command::Kind::ConfigurePodNetwork(request)).await;
        self.audit_and_respond(&identity, "ConfigurePodNetwork", &target, result)
    }

    async fn release_pod_ranges(
        &self,
        request: Request<ReleasePodRangesRequest>,
    ) -> Result<Response<PodNetworkStatus>, Status> {
        let (identity, key) = (caller(&request), IdempotencyKey::from_request(&request, "ReleasePodRanges")?);
        let node = request.get_ref().node.clone();
        let result = self.change_network(&key, &node, command::Kind::ReleasePodRanges(request.into_inner())).await;
        self.audit_and_respond(&identity, "ReleasePodRanges", &format!("node {:?}", truncate_for_log(&node)), result)
    }
}

fn describe(state: &State) -> PodNetworkStatus {
    let settings = settings(state).cloned().unwrap_or_default();
    let held = held_ranges(state).map(|ranges| {
        let (name, cidrs) = (ranges.node.clone(), ranges.cidrs.clone());
        (name.clone(), PodNetworkNode { name, cidrs, deleted: true, ..PodNetworkNode::default() })
    });
    let mut nodes: BTreeMap<_, _> = held.collect();
    for node in state.nodes() {
        let name = node.metadata.as_ref().map(|metadata| metadata.name.clone()).unwrap_or_default();
        let cidrs = node.spec.as_ref().map(|spec| spec.pod_cidrs.clone()).unwrap_or_default();
        let (problem, message) = match settings.enabled.then(|| health(state, &name, node)) {
            None => Default::default(),
            Some(Ok(message)) => (String::new(), message),
            Some(Err(problem)) => (problem, String::new()),
        };
        nodes.insert(name.clone(), PodNetworkNode { name, cidrs, deleted: false, problem, message });
    }
    PodNetworkStatus { settings: Some(settings), nodes: nodes.into_values().collect(), revision: state.revision() }
}

/// Returns what a node's agent has verified, or what is wrong.
fn health(state: &State, name: &str, node: &Node) -> Result<String, String> {
    let report = host::stored_report(node);
    let network = pod_network::of_node(node).filter(|_| report.pod_network.is_some());
    let network =
        network.ok_or("its agent does not support the pod network; upgrade it, and run it with --host-network auto")?;
    if !network.problem.is_empty() {
        return Err(network.problem);
    }
    let conditions = pod_network_faults::conditions_of(state, name);
    // The firewall's condition comes first, because it names the rule.
    let blocked = conditions.iter().find(|condition| condition.reason == pod_network::BLOCKED_REASON);
    let own = conditions.iter().find(|condition| condition.r#type == pod_network::CONDITION);
    match blocked
        .or(own)
        .cloned()
        .filter(|_| state.is_live(name))
        .ok_or("its agent has not reported on the pod network")?
    {
        condition if condition.state() == HostConditionState::Ok => Ok(condition.message),
        condition if condition.fix.is_empty() => Err(condition.message),
        condition => Err(format!("{}; fix: {}", condition.message, condition.fix)),
    }
}
