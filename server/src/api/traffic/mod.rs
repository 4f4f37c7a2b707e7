//! The `Traffic` gRPC service, which asks the nodes for their connection counts.
//!
//! It uses only this member's own state, so it works without a quorum.

mod merge;

use crate::api::authz::{self, Verb, readable_namespaces};
use crate::api::cluster::ClusterService;
use crate::api::guard::caller;
use crate::api::status;
use crate::machine::State;
use crate::pki::Identity;
use crate::sync::view_items::service_item;
use fairlead_proto::model::Key;
use fairlead_proto::model::traffic::{DEFAULT_WINDOW_SECONDS, MAX_WINDOW_SECONDS};
use fairlead_proto::v1::{DataplaneRequest, GetTrafficRequest, Kind, TrafficQuery, TrafficReport, traffic_server};
use tonic::{Request, Response, Status};

#[tonic::async_trait]
impl traffic_server::Traffic for ClusterService {
    async fn get_traffic(&self, request: Request<GetTrafficRequest>) -> Result<Response<TrafficReport>, Status> {
        let identity = caller(&request);
        let query = build_query(&self.consensus.local_snapshot().state, Some(&identity), request.into_inner())?;
        let answers = self.query_nodes(dataplane_request(String::new(), &query)).await?.into_inner().nodes;
        let snapshot = self.consensus.local_snapshot();
        let may_read = |namespace: &str| authz::authorize(&snapshot.state, &identity, Verb::Read, namespace).is_ok();
        Ok(Response::new(merge::merge(&snapshot.state, &query, answers, may_read)))
    }
}

impl ClusterService {
    /// Returns the figures of one node for that node itself, which has counted them and so may see all.
    pub(super) async fn traffic_of_node(
        &self,
        node: String,
        request: GetTrafficRequest,
    ) -> Result<TrafficReport, Status> {
        let query = build_query(&self.consensus.local_snapshot().state, None, request)?;
        let answers = self.query_nodes(dataplane_request(node.clone(), &query)).await?.into_inner().nodes;
        let mut report = merge::merge(&self.consensus.local_snapshot().state, &query, answers, |_| true);
        // The other nodes were not asked.
        report.uncounted_nodes.retain(|uncounted| uncounted.node == node);
        report.nodes = 1;
        Ok(report)
    }
}

/// Returns the request for `node`, or for all nodes if that is empty.
fn dataplane_request(node: String, query: &TrafficQuery) -> DataplaneRequest {
    // Older servers and agents ignore the query. With `only_ejections` they answer at no cost.
    DataplaneRequest { node, traffic: Some(query.clone()), only_ejections: true, ..DataplaneRequest::default() }
}

/// Validates a request, and limits it to what `user` may read if there is one.
fn build_query(state: &State, user: Option<&Identity>, request: GetTrafficRequest) -> Result<TrafficQuery, Status> {
    let GetTrafficRequest { namespace, service, window_seconds } = request;
    if window_seconds > MAX_WINDOW_SECONDS {
        return Err(status::bad_request(format!("the window must be at most {MAX_WINDOW_SECONDS} seconds")));
    }
    let window_seconds = if window_seconds == 0 { DEFAULT_WINDOW_SECONDS } else { window_seconds };
    if namespace.is_empty() {
        if !service.is_empty() {
            return Err(status::bad_request("a request for one Service must name its namespace"));
        }
        let readable = user.map(|user| readable_namespaces(state, user)).transpose()?;
        return Ok(TrafficQuery { namespaces: readable.unwrap_or_default(), service, window_seconds });
    }
    if let Some(user) = user {
        authz::authorize(state, user, Verb::Read, &namespace)?;
    }
    let key = if service.is_empty() {
        Key::new(Kind::Namespace, "", namespace.as_str())
    } else {
        Key::new(Kind::Service, namespace.as_str(), service.as_str())
    };
    let object = state.get(&key).ok_or_else(|| status::not_found(&key, state.revision()))?;
    if object.as_service().is_some_and(|service| service_item(service).is_none()) {
        return Err(status::bad_request(format!(
            "the connections of service {service:?} are not counted, because they pass no rule of Fairlead: it is \
             headless, an ExternalName, or left to another proxy"
        )));
    }
    Ok(TrafficQuery { namespaces: vec![namespace], service, window_seconds })
}
