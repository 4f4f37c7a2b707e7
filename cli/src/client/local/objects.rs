//! Turns a node's view into objects that `get` can print. They have only the fields that the node needs.
//!
//! The view does not say how nodes are, so a server is asked for that if one responds.

use super::LocalNode;
use crate::client::failure::Failure;
use crate::client::fetch::{Filter, Selection, not_found_failure, to_display_objects};
use crate::client::kinds::Resource;
use crate::client::output::{DisplayObject, str_at};
use crate::client::table::rows::{EndpointCount, TableContext};
use crate::client::targets::Targets;
use fairlead_agent::plan::internal::EndpointState;
use fairlead_proto::v1::{
    Endpoint, Endpoints, Kind, Node, NodeAddress, NodeItem, NodeStatus, Object, ObjectMeta, Service, ServiceItem,
    ServiceSpec, object,
};
use fairlead_proto::view::NodeView;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long the servers have to say how the nodes are.
const PEERS_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the objects that `targets` name, and what their tables need. `namespace` is empty for all.
///
/// # Errors
/// Fails for a kind that nodes do not have.
pub async fn select(
    local: &LocalNode,
    targets: &Targets,
    namespace: &str,
) -> Result<(Selection, TableContext), Failure> {
    let view = &local.saved.view;
    let mut context = TableContext { is_node_view: true, endpoints: count_endpoints(view), ..TableContext::default() };
    let mut nodes: Vec<Node> = view.nodes.values().map(node).collect();
    let mut resources = targets.types.iter().chain(targets.named.iter().map(|(resource, _)| resource));
    if resources.any(|resource| resource.kind == Kind::Node) {
        match async { local.connect(Some(PEERS_TIMEOUT))?.peers().await }.await {
            Ok(peers) => (nodes, context.nodes, context.servers) = (peers.nodes, Some(peers.progress), peers.servers),
            Err(_) => eprintln!("Warning: no server tells how the nodes are; see `fairlead check`"),
        }
    }

    let mut selection = Selection { objects: Vec::new(), failures: Vec::new() };
    for resource in &targets.types {
        match list(view, &nodes, resource, namespace) {
            // `get all` includes kinds that only the servers have.
            Err(_) if resource.in_all && targets.types.len() > 1 => {}
            listed => selection.objects.extend(listed?),
        }
    }
    for (resource, name) in &targets.named {
        let mut all = list(view, &nodes, resource, namespace)?.into_iter();
        match all.find(|object| str_at(&object.value, "/metadata/name") == name) {
            Some(object) => selection.objects.push(object),
            None => selection.failures.push(not_found_failure(resource, name)),
        }
    }
    Ok((selection, context))
}

fn count_endpoints(view: &NodeView) -> BTreeMap<(String, String), EndpointCount> {
    let mut counts = BTreeMap::new();
    for service in view.services.values() {
        let (item, total) = (service.item(), service.endpoints.values().count());
        let ready = service.endpoints.values().filter(|endpoint| EndpointState::of(endpoint).is_healthy()).count();
        counts.insert((item.namespace.clone(), item.name.clone()), EndpointCount { ready, total, revision: 0 });
    }
    counts
}

fn list(
    view: &NodeView,
    nodes: &[Node],
    resource: &'static Resource,
    namespace: &str,
) -> Result<Vec<DisplayObject>, Failure> {
    let services = view.services.values();
    let kinds: Vec<object::Kind> = match resource.kind {
        Kind::Service => services.map(|it| object::Kind::Service(service(&it.item()))).collect(),
        Kind::Endpoints | Kind::EndpointSlice => {
            services.map(|it| object::Kind::Endpoints(endpoints(&it.item(), it.endpoints.values()))).collect()
        }
        Kind::Pod => view.pods.values().cloned().map(object::Kind::Pod).collect(),
        Kind::Node => nodes.iter().cloned().map(object::Kind::Node).collect(),
        _ => {
            return Err(Failure::local(
                "a node has only services, endpoints, nodes and its own pods; run this on a server, or pass --config",
            ));
        }
    };
    let mut listed = Vec::new();
    for object in kinds.into_iter().map(|kind| Object { kind: Some(kind) }) {
        if namespace.is_empty() || !resource.is_namespaced() || object.metadata().namespace == namespace {
            listed.extend(to_display_objects(resource, &object, &Filter::default())?);
        }
    }
    Ok(listed)
}

fn metadata(item: &ServiceItem) -> ObjectMeta {
    ObjectMeta { namespace: item.namespace.clone(), name: item.name.clone(), ..ObjectMeta::default() }
}

/// Returns the Service that a node knows as `item`.
pub fn service(item: &ServiceItem) -> Service {
    let spec = ServiceSpec {
        r#type: item.r#type.clone(),
        ports: item.ports.clone(),
        cluster_ip: item.cluster_ips.first().cloned().unwrap_or_default(),
        cluster_ips: item.cluster_ips.clone(),
        external_ips: item.external_ips.clone(),
        ..ServiceSpec::default()
    };
    let mut service = Service { metadata: Some(metadata(item)), spec: Some(spec), ..Service::default() };
    if !item.load_balancer_ips.is_empty() {
        let ingress = &mut service.status.get_or_insert_default().load_balancer.get_or_insert_default().ingress;
        ingress.resize_with(item.load_balancer_ips.len(), Default::default);
        ingress.iter_mut().zip(&item.load_balancer_ips).for_each(|(entry, ip)| entry.ip.clone_from(ip));
    }
    service
}

/// Returns the part of a Service that a node can test by itself. Other nodes test the rest.
pub(super) fn cluster_ip_service(item: &ServiceItem) -> Service {
    let (r#type, external_ips, load_balancer_ips) = ("ClusterIP".to_owned(), Vec::new(), Vec::new());
    let mut item = ServiceItem { r#type, external_ips, load_balancer_ips, ..item.clone() };
    item.ports.iter_mut().for_each(|port| port.node_port = 0);
    service(&item)
}

fn endpoints(item: &ServiceItem, endpoints: impl Iterator<Item = Endpoint>) -> Endpoints {
    // In a view, this field may hold a mark instead of a name.
    let endpoints = endpoints.map(|endpoint| Endpoint { hostname: String::new(), ..endpoint }).collect();
    Endpoints { metadata: Some(metadata(item)), endpoints, derived: true, ..Endpoints::default() }
}

fn node(item: &NodeItem) -> Node {
    let address = |address: &String| NodeAddress { r#type: "InternalIP".into(), address: address.clone() };
    let status = NodeStatus { addresses: item.addresses.iter().map(address).collect(), conditions: Vec::new() };
    let metadata = ObjectMeta { name: item.name.clone(), ..ObjectMeta::default() };
    Node { metadata: Some(metadata), status: Some(status), ..Node::default() }
}
