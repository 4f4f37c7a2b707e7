//! Service fixtures for the benchmarks. Each has one port, two endpoints and names of realistic length.

use fairlead_proto::v1::{Endpoint, EndpointPort, EndpointRef, NodeDelta, ServiceEndpoints, ServiceItem, ServicePort};
use fairlead_proto::view::{NamespacedName, NodeView};
use std::net::Ipv4Addr;

const NAMESPACE: &str = "shop";

fn name(index: u32) -> String {
    format!("checkout-{index}")
}

fn pod_name(address: &str) -> String {
    format!("checkout-7d9f8b6c5d-{address}")
}

/// Returns the ClusterIP of Service `index`.
pub fn vip(index: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(10, 96, 1, 0).to_bits() + index)
}

/// Returns the address of endpoint `replica` (0 or 1) of Service `index`.
pub fn address(index: u32, replica: u32) -> Ipv4Addr {
    if index == 0 {
        Ipv4Addr::new(10, 244, 0, 2)
    } else {
        Ipv4Addr::from_bits(Ipv4Addr::new(10, 200, 0, 0).to_bits() + index * 2 + replica)
    }
}

/// Builds Service `index`, with one TCP port.
pub fn service_item(index: u32) -> ServiceItem {
    ServiceItem {
        namespace: NAMESPACE.into(),
        name: name(index),
        r#type: "ClusterIP".into(),
        cluster_ips: vec![vip(index).to_string()],
        ports: vec![ServicePort { protocol: "TCP".into(), port: 80, ..ServicePort::default() }],
        ..ServiceItem::default()
    }
}

/// Builds a ready endpoint at `address`.
pub fn endpoint(address: Ipv4Addr) -> Endpoint {
    Endpoint {
        address: address.to_string(),
        node_name: "node-17".into(),
        zone: "eu-west-1a".into(),
        pod_name: pod_name(&address.to_string()),
        ready: true,
        serving: true,
        ports: vec![EndpointPort { port: 8080, ..EndpointPort::default() }],
        ..Endpoint::default()
    }
}

/// Builds a change to the endpoints of Service `index`.
fn endpoint_change(index: u32, remove: Vec<EndpointRef>, upsert: Vec<Endpoint>) -> ServiceEndpoints {
    ServiceEndpoints { namespace: NAMESPACE.into(), service: name(index), remove, upsert }
}

/// Builds the change that adds both endpoints of Service `index`.
fn initial_endpoints(index: u32) -> ServiceEndpoints {
    endpoint_change(index, Vec::new(), (0..2).map(|replica| endpoint(address(index, replica))).collect())
}

/// Builds a full view of `size` Services with two endpoints each.
pub fn full_view(size: u32) -> NodeDelta {
    NodeDelta {
        to: 1,
        upsert_services: (0..size).map(service_item).collect(),
        endpoints: (0..size).map(initial_endpoints).collect(),
        ..NodeDelta::default()
    }
}

/// Builds a delta from `revision` that adds Service `index`.
pub fn add_service(index: u32, revision: u64) -> NodeDelta {
    NodeDelta {
        from: Some(revision),
        to: revision + 1,
        upsert_services: vec![service_item(index)],
        endpoints: vec![initial_endpoints(index)],
        ..NodeDelta::default()
    }
}

/// Builds a delta that replaces one endpoint of a Service chosen by `round`. Addresses are never reused.
pub fn replace_endpoint(view: &NodeView, size: u32, round: u32) -> NodeDelta {
    let index = round.wrapping_mul(997) % (size - 1) + 1;
    let service = &view.services[&NamespacedName::new(NAMESPACE, name(index))];
    let old = service.endpoints.values().next().expect("an endpoint");
    let removed = EndpointRef { address: old.address, ..EndpointRef::default() };
    let new = Ipv4Addr::from_bits(Ipv4Addr::new(10, 245, 0, 0).to_bits() + round);
    NodeDelta {
        from: Some(view.revision),
        to: view.revision + 1,
        endpoints: vec![endpoint_change(index, vec![removed], vec![endpoint(new)])],
        ..NodeDelta::default()
    }
}
