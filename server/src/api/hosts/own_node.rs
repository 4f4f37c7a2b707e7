//! The `OwnNode` gRPC service, with which root on a node drains it and sees its traffic.
//!
//! Invariants:
//! - A node changes only its own drain, and ends only one that it has begun.
//! - Of other nodes it learns how they are, but not their labels, annotations, pods or traffic.

use super::{HostsService, own_name};
use crate::api::admission::{self, Admitted};
use crate::api::guard::caller;
use crate::api::status;
use crate::machine::State;
use crate::machine::internal::{DRAINED_BY_ITSELF, OWN_DRAIN_VERSION, services_of};
use crate::pki::Identity;
use crate::sync::drained_pods::set_drained_pods;
use fairlead_proto::convert::is_dns1123_subdomain;
use fairlead_proto::internal::v1::{command, put};
use fairlead_proto::model::Key;
use fairlead_proto::model::annotations::DRAIN;
use fairlead_proto::v1::{
    AddressAssignment, Condition, DataplaneRequest, DataplaneResponse, HostChanged, HostRequest, Kind,
    ListPeersResponse, Node, NodeProgress, NodeSpec, NodeStatus, Object, ObjectMeta, OwnConnectionsRequest, OwnObjects,
    OwnTrafficRequest, Problem, SetOwnDrainRequest, TrafficReport, object, own_node_server,
};
use fairlead_proto::view::NamespacedName;
use std::collections::BTreeSet;
use tonic::{Code, Request, Response, Status};

#[tonic::async_trait]
impl own_node_server::OwnNode for HostsService {
    async fn list_peers(&self, _: Request<HostRequest>) -> Result<Response<ListPeersResponse>, Status> {
        let progress = self.access.nodes.overview().await.nodes.into_iter().map(outline_progress).collect();
        let snapshot = self.access.consensus.local_snapshot();
        let nodes = snapshot.state.list(Kind::Node, "").filter_map(|object| outline_node(&object)).collect();
        let servers = snapshot.state.members().map(|member| member.name.clone()).collect();
        Ok(Response::new(ListPeersResponse { nodes, progress, servers }))
    }

    async fn get_own_objects(&self, request: Request<HostRequest>) -> Result<Response<OwnObjects>, Status> {
        let name = node_name(&caller(&request), &request.get_ref().name)?;
        Ok(Response::new(OwnObjects { objects: own_objects(&self.access.read_state().await?, &name)? }))
    }

    async fn set_own_drain(&self, request: Request<SetOwnDrainRequest>) -> Result<Response<HostChanged>, Status> {
        let identity = caller(&request);
        let name = node_name(&identity, &request.get_ref().node)?;
        let target = format!("nodes/{name} drained={}", request.get_ref().drained);
        self.audit(&identity, "SetOwnDrain", &target, self.change_drain(&name, request.get_ref()).await)
    }

    async fn count_own_connections(
        &self,
        request: Request<OwnConnectionsRequest>,
    ) -> Result<Response<DataplaneResponse>, Status> {
        let node = node_name(&caller(&request), &request.get_ref().node)?;
        let open_connections = Some(request.into_inner().query.unwrap_or_default());
        // `only_ejections` keeps an older agent from inspecting its rules instead.
        let request = DataplaneRequest { node, open_connections, only_ejections: true, ..DataplaneRequest::default() };
        self.cluster.query_nodes(request).await
    }

    async fn get_own_traffic(&self, request: Request<OwnTrafficRequest>) -> Result<Response<TrafficReport>, Status> {
        let node = node_name(&caller(&request), &request.get_ref().node)?;
        let traffic = request.into_inner().traffic.unwrap_or_default();
        self.cluster.traffic_of_node(node, traffic).await.map(Response::new)
    }
}

impl HostsService {
    async fn change_drain(&self, name: &str, request: &SetOwnDrainRequest) -> Result<u64, Status> {
        let returning = parse_pods(&request.returning_pods)?;
        // Before that version, the node could not undo its drain.
        let state =
            self.access.read_state_at_version(OWN_DRAIN_VERSION, "draining a node from the node itself").await?;
        let key = Key::new(Kind::Node, "", name);
        let live = state.get(&key).ok_or_else(|| status::not_found(&key, state.revision()))?;
        if is_drained_by_user(&live) {
            if request.drained {
                return Ok(state.revision());
            }
            let message = format!(
                "node {name} was drained by a user, so the node may not undo that; run `fairlead drain node {name} \
                 --undo` on a server"
            );
            return Err(problem(Code::PermissionDenied, "Forbidden", message));
        }
        if live.metadata().revision != request.expect_revision {
            return Err(problem(Code::Aborted, "Conflict", format!("node {name} has changed; try again")));
        }
        let (author, command) = (Identity::Node(name.to_owned()), drain_command(&live, request.drained, &returning)?);
        let outcome = self.access.writer.propose_for(&author, None, command).await;
        let outcome = outcome.map_err(|error| status::proposal_failed(&error))?;
        match outcome.rejection {
            Some(rejection) => Err(status::rejected(rejection, outcome.revision)),
            None => Ok(outcome.revision),
        }
    }
}

/// Returns the command that sets or clears a Node's drain, unless the Node has changed since.
pub(super) fn drain_command(
    live: &Object,
    is_drained: bool,
    returning: &BTreeSet<NamespacedName>,
) -> Result<command::Kind, Status> {
    let mut object = live.clone();
    if let Some(object::Kind::Node(node)) = &mut object.kind {
        let metadata = node.metadata.get_or_insert_default();
        metadata.annotations.remove(DRAIN);
        metadata.annotations.extend(is_drained.then(|| (DRAIN.to_owned(), "true".to_owned())));
        set_drained_pods(metadata, returning);
        node.spec.get_or_insert_default().unschedulable = is_drained;
    }
    let changed = Admitted { object, manifest: None, warnings: Vec::new() };
    let mut put = admission::update(&changed, live, false).map_err(status::admission_failed)?;
    put.precondition = Some(put::Precondition::ExpectRevision(live.metadata().revision));
    Ok(command::Kind::Put(put))
}

/// Like [`own_name`], but never empty, which would select all nodes.
fn node_name(identity: &Identity, claimed: &str) -> Result<String, Status> {
    let name = own_name(identity, claimed)?;
    if is_dns1123_subdomain(&name) { Ok(name) } else { Err(status::bad_request("the node's name is not valid")) }
}

fn problem(code: Code, reason: &str, message: String) -> Status {
    status::status(code, Problem { reason: reason.into(), message, ..Problem::default() })
}

fn parse_pods(paths: &[String]) -> Result<BTreeSet<NamespacedName>, Status> {
    let parse = |path: &String| {
        let (namespace, name) = path.split_once('/')?;
        (is_dns1123_subdomain(namespace) && is_dns1123_subdomain(name)).then(|| NamespacedName::new(namespace, name))
    };
    let pods: Option<_> = paths.iter().map(parse).collect();
    pods.ok_or_else(|| status::bad_request("a returning pod must be given as NAMESPACE/NAME"))
}

fn is_cordoned(node: &Object) -> bool {
    node.as_node().and_then(|node| node.spec.as_ref()).is_some_and(|spec| spec.unschedulable)
}

fn is_drained_by_user(node: &Object) -> bool {
    let annotations = &node.metadata().annotations;
    (annotations.contains_key(DRAIN) || is_cordoned(node)) && !annotations.contains_key(DRAINED_BY_ITSELF)
}

/// Returns what any node may know of a Node.
fn outline_node(object: &Object) -> Option<Node> {
    let (full, status) = (object.metadata(), object.as_node()?.status.clone().unwrap_or_default());
    let mut labels = full.labels.clone();
    labels.retain(|key, _| key.starts_with("node-role.kubernetes.io/") || key == "kubernetes.io/role");
    let (name, creation_timestamp) = (full.name.clone(), full.creation_timestamp.clone());
    let readiness = status.conditions.into_iter().filter(Condition::is_readiness);
    let conditions =
        readiness.map(|full| Condition { r#type: full.r#type, status: full.status, ..Condition::default() });
    Some(Node {
        metadata: Some(ObjectMeta { name, creation_timestamp, labels, ..ObjectMeta::default() }),
        spec: Some(NodeSpec { unschedulable: is_cordoned(object), ..NodeSpec::default() }),
        status: Some(NodeStatus { addresses: status.addresses, conditions: conditions.collect() }),
        ..Node::default()
    })
}

fn outline_progress(full: NodeProgress) -> NodeProgress {
    let NodeProgress { name, live, acknowledged, lag, mode, version, .. } = full;
    NodeProgress { name, live, acknowledged, lag, mode, version, ..NodeProgress::default() }
}

/// Returns the objects that a drain of the node `name` concerns.
fn own_objects(state: &State, name: &str) -> Result<Vec<Object>, Status> {
    let key = Key::new(Kind::Node, "", name);
    let node = state.get(&key).ok_or_else(|| status::not_found(&key, state.revision()))?;
    let mut objects = vec![Object::clone(&node)];
    let mut services = BTreeSet::new();
    for pod in state.pods_on_node(name) {
        services.extend(pod.as_pod().into_iter().flat_map(|pod| services_of(state, pod)));
        objects.push(Object::clone(&pod));
    }
    let is_own =
        |address: &AddressAssignment| address.former_owner == name || address.nodes.iter().any(|it| it == name);
    for service in state.list(Kind::Service, "") {
        if service.as_service().is_some_and(|service| service.assignments.iter().any(is_own)) {
            services.insert(service.key());
        }
    }
    for service in services {
        let endpoints = Key::new(Kind::Endpoints, service.namespace.as_str(), service.name.as_str());
        objects.extend([service, endpoints].iter().filter_map(|key| state.get(key)).map(|it| without_metadata(&it)));
    }
    Ok(objects)
}

/// Leaves out what users have written on an object besides its spec.
fn without_metadata(full: &Object) -> Object {
    let mut object = full.clone();
    if let Some(metadata) = object.metadata_mut() {
        let (namespace, name) = (metadata.namespace.clone(), metadata.name.clone());
        *metadata = ObjectMeta { namespace, name, ..ObjectMeta::default() };
    }
    object
}
