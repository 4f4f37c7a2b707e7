//! Pure functions that reduce objects to the fields that a node's view contains.

use crate::machine::derive::ZONE_LABEL;
use fairlead_proto::model::CLUSTER_IP_NONE;
use fairlead_proto::model::{annotations, assignment, pod_network, pool, workload};
use fairlead_proto::v1::{
    Condition, Endpoint, EndpointPort, Node, NodeItem, ObjectMeta, Pod, PodStatus, Service, ServiceItem,
};

/// Services with this Kubernetes label are handled by another proxy.
const PROXY_NAME_LABEL: &str = "service.kubernetes.io/service-proxy-name";

/// Reduces an endpoint to the fields that the data plane needs. Size matters, because every node receives and stores
/// every endpoint.
///
/// Nodes identify a Service's endpoints by address and pod name. An endpoint from an EndpointSlice gets `slice/<name>`
/// as its pod name, which no real pod can have.
#[must_use]
pub fn node_endpoint(endpoint: &Endpoint) -> Endpoint {
    let port = |port: &EndpointPort| EndpointPort {
        name: port.name.clone(),
        port: port.port,
        // TCP is the most common protocol and the default, so omit it.
        protocol: if port.protocol == "TCP" { String::new() } else { port.protocol.clone() },
        app_protocol: None,
    };
    Endpoint {
        address: endpoint.address.clone(),
        node_name: endpoint.node_name.clone(),
        zone: endpoint.zone.clone(),
        hostname: endpoint.marks(),
        pod_name: match endpoint.slice.as_str() {
            "" => endpoint.pod_name.clone(),
            slice => format!("slice/{slice}"),
        },
        pod_uid: String::new(),
        ready: endpoint.ready,
        serving: endpoint.serving,
        terminating: endpoint.terminating,
        ports: endpoint.ports.iter().map(port).collect(),
        weight: endpoint.weight,
        lost: endpoint.lost,
        slice: String::new(),
        unreachable: false,
        priority: 0,
        standby: false,
        fallback: false,
    }
}

/// Reduces a Service to the fields that the data plane needs.
///
/// Returns `None` for Services that nodes do not program: headless, ExternalName, or handled by another proxy.
#[must_use]
pub fn service_item(service: &Service) -> Option<ServiceItem> {
    let metadata = service.metadata.as_ref()?;
    let spec = service.spec.as_ref()?;
    if spec.is_external_name() || metadata.labels.contains_key(PROXY_NAME_LABEL) {
        return None;
    }
    let cluster_ips: Vec<String> =
        if spec.cluster_ips.is_empty() { vec![spec.cluster_ip.clone()] } else { spec.cluster_ips.clone() };
    if cluster_ips.iter().any(|ip| ip.is_empty() || ip == CLUSTER_IP_NONE) {
        return None;
    }
    let ingress = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let affinity = if spec.has_client_ip_affinity() {
        let config = spec.session_affinity_config.as_ref().and_then(|config| config.client_ip.as_ref());
        config.and_then(|config| config.timeout_seconds).map_or(10_800, i32::unsigned_abs)
    } else {
        0
    };
    // An empty list tells the nodes that the NodePorts are not meant for another load balancer.
    let assignments = (!service.assignments.is_empty() || waits_for_pool_address(service))
        .then(|| (assignment::ITEM_KEY.to_owned(), assignment::encode(&service.assignments)));
    // Translating an address that may be another machine's would cut the nodes off from that machine.
    let is_probing = |ip: &str| service.assignments.iter().any(|assignment| assignment.probing && assignment.ip == ip);
    Some(ServiceItem {
        namespace: metadata.namespace.clone(),
        name: metadata.name.clone(),
        r#type: spec.r#type.clone(),
        cluster_ips,
        ports: spec.ports.clone(),
        external_ips: spec.external_ips.clone(),
        load_balancer_ips: ingress
            .map(|status| {
                status
                    .ingress
                    .iter()
                    .filter(|entry| !entry.ip.is_empty() && entry.ip_mode.as_deref() != Some("Proxy"))
                    .filter(|entry| !is_probing(&entry.ip))
                    .map(|entry| entry.ip.clone())
                    .collect()
            })
            .unwrap_or_default(),
        load_balancer_source_ranges: spec.load_balancer_source_ranges.clone(),
        affinity_seconds: affinity,
        internal_local: spec.is_internal_traffic_local(),
        external_local: spec.is_external_traffic_local(),
        health_check_node_port: spec.health_check_node_port.unsigned_abs(),
        traffic_distribution: spec.traffic_distribution.clone().unwrap_or_default(),
        annotations: metadata
            .annotations
            .iter()
            .filter(|(key, _)| key.starts_with(annotations::DOMAIN))
            .map(|(key, value)| (key.clone(), value.clone()))
            .chain(assignments)
            .collect(),
    })
}

/// Returns whether a pool is responsible for the Service, but has no address for it.
fn waits_for_pool_address(service: &Service) -> bool {
    let mut conditions = service.status.iter().flat_map(|status| &status.conditions);
    let shortages = [pool::reason::POOL_EXHAUSTED, pool::reason::ADDRESS_UNAVAILABLE];
    conditions.any(|it| it.r#type == pool::ADDRESS_ASSIGNED && shortages.contains(&it.reason.as_str()))
}

/// Reduces a pod to what its node's agent needs: the data to probe it, its stored Ready condition, and the annotations
/// that mark it as a workload on the host.
#[must_use]
pub fn pod_item(pod: &Pod) -> Pod {
    let metadata = pod.metadata.clone().unwrap_or_default();
    let status = pod.status.clone().unwrap_or_default();
    let ready = status.conditions.iter().find(|condition| condition.is_readiness());
    Pod {
        metadata: Some(ObjectMeta {
            name: metadata.name,
            namespace: metadata.namespace,
            uid: metadata.uid,
            labels: metadata.labels,
            annotations: workload::filter_annotations(&metadata.annotations),
            deletion_timestamp: metadata.deletion_timestamp,
            deletion_grace_period_seconds: metadata.deletion_grace_period_seconds,
            ..ObjectMeta::default()
        }),
        spec: pod.spec.clone(),
        status: Some(PodStatus {
            phase: status.phase,
            host_ip: status.host_ip,
            pod_ip: status.pod_ip,
            pod_ips: status.pod_ips,
            conditions: ready
                .map(|condition| Condition {
                    r#type: condition.r#type.clone(),
                    status: condition.status.clone(),
                    ..Condition::default()
                })
                .into_iter()
                .collect(),
            ..PodStatus::default()
        }),
        extra_json: fairlead_proto::convert::probe::startup_overlay(&pod.extra_json),
    }
}

/// Reduces a Node to the fields that other nodes need.
#[must_use]
pub fn node_item(node: &Node) -> NodeItem {
    let metadata = node.metadata.as_ref();
    NodeItem {
        name: metadata.map(|metadata| metadata.name.clone()).unwrap_or_default(),
        addresses: node
            .status
            .as_ref()
            .map(|status| {
                status
                    .addresses
                    .iter()
                    .filter(|entry| entry.r#type != "Hostname")
                    .map(|entry| entry.address.clone())
                    .collect()
            })
            .unwrap_or_default(),
        zone: metadata.and_then(|metadata| metadata.labels.get(ZONE_LABEL).cloned()).unwrap_or_default(),
        pod_cidr: pod_network::item_field(node),
    }
}
