//! Collects the facts for `check` from the agents: the drift of their kernel rules, how they resolve a name, and
//! whether their test connections pass.

use crate::client::connect::ServerPool;
use crate::client::diagnosis::check::Section;
use crate::client::diagnosis::check::resolution::Expected;
use crate::client::diagnosis::exposure::{self, Exposure};
use crate::client::diagnosis::paths::{self, PathTests};
use crate::client::diagnosis::why::nodes::outage;
use crate::client::failure::Failure;
use fairlead_proto::model::{DEFAULT_NAMESPACE, Key};
use fairlead_proto::v1::{
    DataplaneRequest, GetRequest, Kind, ListRequest, Node, NodeDataplane, NodeProgress, Object, OutsideDnsQuery,
    ResolveQuery, Service,
};
use fairlead_server::machine::derive::AGENT_NOT_RESPONDING;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// How long nodes get to program a revision, so that a recent write is not reported as lag.
pub const PROGRAMMED_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of Services among which one with a ClusterIP is sought if the `kubernetes` Service does not exist.
const CANDIDATE_SERVICES: u32 = 100;

/// Returns the responses of the connected nodes and, if they resolved a name, what it should resolve to. With
/// `hidden_names`, they also look for Services that hide a name of their hosts.
///
/// # Errors
/// Fails if the request is rejected or no server responds in time.
pub async fn inspect(
    servers: &ServerPool,
    hidden_names: bool,
) -> Result<(Vec<NodeDataplane>, Option<Expected>), Failure> {
    let (resolve, expected) = choose_service(servers).await.unzip();
    let request = DataplaneRequest {
        diff: true,
        outside_dns: Some(OutsideDnsQuery { hidden_names }),
        ..DataplaneRequest::default()
    };
    match servers.dataplane(DataplaneRequest { resolve, ..request.clone() }).await {
        // The Service was deleted in the meantime.
        Err(failure) if failure.is_not_found() => Ok((servers.dataplane(request).await?.nodes, None)),
        result => Ok((result?.nodes, expected)),
    }
}

/// Makes the connected nodes send test connections to `service`, which is `namespace/name`, or to a sample of all.
pub async fn test_paths(servers: &ServerPool, service: Option<String>) -> PathTests {
    let response = servers.dataplane(paths::request(service)).await;
    PathTests::new(response.map(|response| response.nodes).map_err(|failure| failure.text()))
}

/// Sends a `request` for who reaches Services from outside. Each of `nodes` should answer.
pub async fn judge_exposure<'a>(
    servers: &ServerPool,
    request: DataplaneRequest,
    nodes: impl IntoIterator<Item = &'a NodeProgress>,
) -> Exposure {
    let response = servers.dataplane(request).await;
    Exposure::new(response.map(|response| response.nodes).map_err(|failure| failure.text_without_prefix()), nodes)
}

/// Looks for Services with private addresses that are open on public ones.
pub async fn check_exposure(servers: &ServerPool, services: &[Service], nodes: &[NodeProgress]) -> Option<Section> {
    let private: Vec<&Service> = services.iter().filter(|it| exposure::has_only_private_addresses(it)).collect();
    let request = exposure::request(exposure::private_services_query(&private)?);
    // A node that is not live has a finding of its own.
    let judged = judge_exposure(servers, request, nodes.iter().filter(|node| node.live)).await;
    Some(judged.check_private_services(&private))
}

/// Chooses the Service whose name the nodes resolve: `kubernetes`, or else the first one with a ClusterIP.
async fn choose_service(servers: &ServerPool) -> Option<(ResolveQuery, Expected)> {
    let to_query = |object: &Object| {
        let spec = object.as_service()?.spec.as_ref().filter(|spec| spec.cluster_ip.parse::<IpAddr>().is_ok())?;
        let (namespace, name) = (object.metadata().namespace.clone(), object.metadata().name.clone());
        Some((ResolveQuery { namespace, name, ..ResolveQuery::default() }, Expected::cluster_ips(spec)))
    };
    let key = Some(Key::new(Kind::Service, DEFAULT_NAMESPACE, "kubernetes").to_wire());
    let built_in = servers.get(GetRequest { key, ..GetRequest::default() }).await;
    if let Some(chosen) = built_in.ok().and_then(|response| to_query(response.object.as_ref()?)) {
        return Some(chosen);
    }
    let request = ListRequest { kind: Kind::Service.into(), limit: CANDIDATE_SERVICES, ..ListRequest::default() };
    servers.list(request).await.ok()?.items.iter().find_map(to_query)
}

/// Returns the nodes that have lost their lease although their hosts respond. A user who may not list Nodes gets none.
pub async fn responding_hosts(servers: &ServerPool, nodes: &[NodeProgress]) -> Vec<String> {
    let get = async |node: &NodeProgress| {
        let key = Some(Key::new(Kind::Node, "", node.name.as_str()).to_wire());
        let (name, reason) =
            outage(servers.get(GetRequest { key, ..GetRequest::default() }).await.ok()?.object?.as_node()?)?;
        (reason == AGENT_NOT_RESPONDING).then_some(name)
    };
    futures::future::join_all(nodes.iter().filter(|node| !node.live).map(get)).await.into_iter().flatten().collect()
}

/// Returns the Nodes by name. A user who may not list them gets none.
pub async fn list_nodes(servers: &ServerPool) -> BTreeMap<String, Node> {
    let request = ListRequest { kind: Kind::Node.into(), ..ListRequest::default() };
    let objects = servers.list(request).await.map(|response| response.items).unwrap_or_default();
    objects.iter().filter_map(|object| Some((object.metadata().name.clone(), object.as_node()?.clone()))).collect()
}
