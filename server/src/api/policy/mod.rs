//! The `Policies` gRPC service, which reports on the enforcement of NetworkPolicies.

mod denials;
mod explain;
mod gaps;
mod limit;
mod model;
#[cfg(test)]
mod tests;

pub(super) use gaps::write_warnings;
pub(super) use limit::check_range_limit;

use crate::api::authz::{self, Verb, readable_namespaces};
use crate::api::cluster::ClusterService;
use crate::api::guard::caller;
use crate::api::status;
use crate::machine::State;
use crate::pki::Identity;
use fairlead_proto::model::{Key, host};
use fairlead_proto::simulation::spawn_blocking;
use fairlead_proto::v1::{
    DataplaneRequest, DenialQuery, DenialReport, ExplainPolicyRequest, ExplainPolicyResponse, GetPolicyStatusRequest,
    Kind, ListDenialsRequest, Node, NodeDataplane, PolicyMode, PolicyNodeStatus, PolicyStatus, policies_server,
};
use model::Model;
use std::collections::{BTreeMap, BTreeSet};
use tonic::{Request, Response, Status};

/// Diagnostics must work without a quorum. After this long they use this member's own state.
const QUORUM_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);

const AGENT_IS_AWAY: &str = "its agent is away, so it knows of no later policy or pod";

/// Tells whether the caller may read a namespace.
type MayRead<'a> = &'a dyn Fn(&str) -> bool;

impl ClusterService {
    /// Runs `work` on the current state. It reads all pods, so it gets a blocking thread.
    async fn examine_policies<T: Send + 'static>(
        &self,
        identity: Identity,
        work: impl FnOnce(&State, MayRead<'_>) -> Result<T, Status> + Send + 'static,
    ) -> Result<Response<T>, Status> {
        let confirmed = tokio::time::timeout(QUORUM_TIMEOUT, self.consensus.read()).await.ok().and_then(Result::ok);
        let snapshot = match confirmed {
            Some(snapshot) => snapshot,
            None => self.consensus.read_stale().await.map_err(|error| crate::api::status::read_failed(&error))?,
        };
        let readable = readable_namespaces(&snapshot.state, &identity)?;
        let may_read = move |namespace: &str| readable.is_empty() || readable.iter().any(|name| name == namespace);
        let joined = spawn_blocking(move || work(&snapshot.state, &may_read)).await;
        joined.map_err(|error| Status::internal(error.to_string()))?.map(Response::new)
    }
}

#[tonic::async_trait]
impl policies_server::Policies for ClusterService {
    async fn get_policy_status(
        &self,
        request: Request<GetPolicyStatusRequest>,
    ) -> Result<Response<PolicyStatus>, Status> {
        let mut status =
            self.examine_policies(caller(&request), |state, may_read| Ok(describe(state, may_read))).await?;
        let nodes = &mut status.get_mut().nodes;
        if nodes.is_empty() {
            return Ok(status);
        }
        // The short period keeps an older agent's answer small.
        let denials = Some(DenialQuery { lost_stamps: true, since_seconds: 1, ..DenialQuery::default() });
        let answers =
            self.query_nodes(DataplaneRequest { denials, only_ejections: true, ..Default::default() }).await?;
        add_answers(nodes, &answers.get_ref().nodes);
        Ok(status)
    }

    async fn explain_policy(
        &self,
        request: Request<ExplainPolicyRequest>,
    ) -> Result<Response<ExplainPolicyResponse>, Status> {
        let identity = caller(&request);
        let request = request.into_inner();
        if let Some((namespace, _)) = request.client.split_once('/') {
            authz::authorize(&self.consensus.local_snapshot().state, &identity, Verb::Read, namespace)?;
        }
        let work = move |state: &State, may_read: MayRead<'_>| match state.policy_mode() {
            PolicyMode::Off => Ok(ExplainPolicyResponse::default()),
            _ => explain::explain(&Model::of(state), &request, may_read).map_err(status::bad_request),
        };
        self.examine_policies(identity, work).await
    }

    async fn list_denials(&self, request: Request<ListDenialsRequest>) -> Result<Response<DenialReport>, Status> {
        let identity = caller(&request);
        let request = request.into_inner();
        let snapshot = self.consensus.local_snapshot();
        let state = &snapshot.state;
        let namespaces = requested_namespaces(state, &identity, &request)?;
        if state.policy_mode() == PolicyMode::Off {
            return Ok(Response::new(DenialReport::default()));
        }
        let denials = Some(DenialQuery { namespaces, since_seconds: request.since_seconds, lost_stamps: false });
        // Older agents ignore the query. With `only_ejections` they answer at no cost.
        let answers =
            self.query_nodes(DataplaneRequest { denials, only_ejections: true, ..Default::default() }).await?;
        let may_read = |namespace: &str| authz::authorize(state, &identity, Verb::Read, namespace).is_ok();
        Ok(Response::new(denials::merge(state, &request, answers.into_inner().nodes, &may_read)))
    }
}

/// Adds what only the connected agents can tell.
fn add_answers(nodes: &mut [PolicyNodeStatus], answers: &[NodeDataplane]) {
    let answers: BTreeMap<&String, &NodeDataplane> = answers.iter().map(|answer| (&answer.node, answer)).collect();
    // The lease of a stopped agent lasts for a while, but nothing repairs its rules.
    for node in nodes.iter_mut().filter(|node| node.problem.is_empty() && !answers.contains_key(&node.name)) {
        node.live = false;
        AGENT_IS_AWAY.clone_into(&mut node.problem);
    }
    // A node with a problem may have sent no stamp, so the network is not to blame.
    let sound: BTreeSet<String> = nodes.iter().filter(|it| it.problem.is_empty()).map(|it| it.name.clone()).collect();
    for node in nodes {
        let report = answers.get(&node.name).and_then(|it| it.answer.as_ref()?.denials.as_ref());
        let senders = report.into_iter().flat_map(|report| &report.stamps_lost_from);
        node.stamps_lost_from = senders.filter(|sender| sound.contains(*sender)).cloned().collect();
    }
}

/// Validates and authorizes a request. The result is empty for all namespaces.
fn requested_namespaces(
    state: &State,
    identity: &Identity,
    request: &ListDenialsRequest,
) -> Result<Vec<String>, Status> {
    let ListDenialsRequest { namespace, service, .. } = request;
    if namespace.is_empty() && !service.is_empty() {
        return Err(status::bad_request("a request for one Service must name its namespace"));
    }
    if namespace.is_empty() {
        return readable_namespaces(state, identity);
    }
    authz::authorize(state, identity, Verb::Read, namespace)?;
    let key = Key::new(Kind::Namespace, "", namespace.as_str());
    state.get(&key).ok_or_else(|| status::not_found(&key, state.revision()))?;
    Ok(vec![namespace.clone()])
}

fn describe(state: &State, may_read: MayRead<'_>) -> PolicyStatus {
    let is_on = state.policy_mode() != PolicyMode::Off;
    let model = if is_on { Model::of(state) } else { Model::of_kinds(state, &[Kind::Namespace, Kind::NetworkPolicy]) };
    let audited = model.namespaces.values().filter(|namespace| namespace.audited && may_read(&namespace.name));
    let policies = model.policies.iter().filter(|(name, _)| may_read(&name.namespace));
    let policies: Vec<_> = policies.map(|(_, policy)| policy).collect();
    PolicyStatus {
        mode: model.mode.into(),
        audited_namespaces: audited.map(|namespace| namespace.name.clone()).collect(),
        policies: u32::try_from(policies.len()).unwrap_or(u32::MAX),
        nodes: state.nodes().filter(|_| is_on).filter_map(|node| describe_node(state, node)).collect(),
        gaps: gaps::find(&model, &policies, may_read),
        restricted_users: gaps::restricted_users(&model, &policies),
        revision: state.revision(),
        unmatched_selectors: if is_on { gaps::unmatched_selectors(&model, may_read) } else { Vec::new() },
    }
}

/// Returns `None` for a Node that has never had an agent.
fn describe_node(state: &State, node: &Node) -> Option<PolicyNodeStatus> {
    let name = node.metadata.as_ref()?.name.clone();
    let live = !state.lease(&name)?.expired;
    let report = host::stored_report(node).policy;
    let unstamped = report.as_ref().is_some_and(|report| report.active && !report.stamps);
    let problem = match report {
        None => "its agent is too old to apply them, or in dry-run mode".to_owned(),
        Some(report) if !report.problem.is_empty() => report.problem,
        Some(_) if !live => AGENT_IS_AWAY.to_owned(),
        Some(report) if !report.active => "its agent has not started to apply them".to_owned(),
        Some(_) => String::new(),
    };
    Some(PolicyNodeStatus { name, live, problem, unstamped, stamps_lost_from: Vec::new() })
}
