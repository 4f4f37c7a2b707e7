//! Shared test fixtures: builders for Services, endpoints, views and node facts.

pub mod agent;
pub mod contract;
pub mod distribution;
pub mod fake_kernel;
pub mod guest_kernel;
pub mod mock_server;
pub mod node;
pub mod programmed_kernel;
pub mod requests;
pub mod strategies;
pub mod traced_contract;

pub use fairlead_testkit::net;

use fairlead_agent::plan::{ChainNames, Desired, IptablesPlane, IpvsPlane, NodeFacts, compile};
use fairlead_proto::v1::{
    Endpoint, EndpointPort, EndpointRef, NodeDelta, NodeItem, ServiceEndpoints, ServiceItem, ServicePort,
};
use fairlead_proto::view::NodeView;

/// Returns the facts of a node in a cluster whose pod networks are 10.244.0.0/16 and fd00:244::/32.
pub fn facts(node: &str) -> NodeFacts {
    NodeFacts {
        node_name: node.into(),
        node_ips: vec!["10.0.0.11".parse().unwrap()],
        names: ChainNames::new("KUBE").unwrap(),
        local_cidrs: vec!["10.244.0.0/16".parse().unwrap(), "fd00:244::/32".parse().unwrap()],
        service_cidrs: vec!["10.96.0.0/12".parse().unwrap(), "fd00:96::/108".parse().unwrap()],
        servers: Vec::new(),
        masquerade_all: false,
        ..NodeFacts::default()
    }
}

/// Returns a ClusterIP Service in the `default` namespace. Ports are written as "80/TCP", "http:80/TCP" or, with a
/// NodePort, "http:80:30080/TCP".
pub fn service(name: &str, ip: &str, ports: &[&str]) -> ServiceItem {
    ServiceItem {
        namespace: "default".into(),
        name: name.into(),
        r#type: "ClusterIP".into(),
        cluster_ips: vec![ip.into()],
        ports: ports.iter().map(|text| parse_port(text)).collect(),
        ..ServiceItem::default()
    }
}

fn parse_port(text: &str) -> ServicePort {
    let (numbers, protocol) = text.split_once('/').unwrap();
    let parts: Vec<&str> = numbers.split(':').collect();
    let (name, port, node_port) = match parts[..] {
        [port] => ("", port, "0"),
        [name, port] => (name, port, "0"),
        [name, port, node_port] => (name, port, node_port),
        _ => panic!("{text}"),
    };
    ServicePort {
        name: name.into(),
        protocol: protocol.into(),
        port: port.parse().unwrap(),
        node_port: node_port.parse().unwrap(),
        ..ServicePort::default()
    }
}

/// Returns a ready endpoint on `node`. Ports are written as for [`service`].
pub fn endpoint(address: &str, node: &str, ports: &[&str]) -> Endpoint {
    Endpoint {
        address: address.into(),
        node_name: node.into(),
        pod_name: format!("pod-{address}"),
        ready: true,
        serving: true,
        ports: ports
            .iter()
            .map(|text| {
                let port = parse_port(text);
                EndpointPort { name: port.name, port: port.port, protocol: port.protocol, app_protocol: None }
            })
            .collect(),
        ..Endpoint::default()
    }
}

/// Returns a delta that contains a complete view of `services`.
pub fn full_delta(revision: u64, services: &[(ServiceItem, Vec<Endpoint>)]) -> NodeDelta {
    let group = |(service, endpoints): &(ServiceItem, Vec<Endpoint>)| ServiceEndpoints {
        namespace: service.namespace.clone(),
        service: service.name.clone(),
        remove: Vec::new(),
        upsert: endpoints.clone(),
    };
    NodeDelta {
        to: revision,
        upsert_services: services.iter().map(|(service, _)| service.clone()).collect(),
        endpoints: services.iter().map(group).collect(),
        upsert_nodes: vec![NodeItem { name: "node1".into(), zone: "a".into(), ..NodeItem::default() }],
        ..NodeDelta::default()
    }
}

/// Returns the endpoint changes of one Service in the `default` namespace, for use in a [`NodeDelta`].
pub fn endpoint_changes(service: &str, remove: &[EndpointRef], upsert: &[Endpoint]) -> Vec<ServiceEndpoints> {
    vec![ServiceEndpoints {
        namespace: "default".into(),
        service: service.into(),
        remove: remove.to_vec(),
        upsert: upsert.to_vec(),
    }]
}

/// Compiles a view for the iptables data plane.
pub fn compile_iptables(view: &NodeView, facts: &NodeFacts) -> Desired<IptablesPlane> {
    compile(view, facts)
}

/// Compiles Services for the IPVS data plane, with the node facts of the contract tests.
pub fn compile_ipvs(services: &[(ServiceItem, Vec<Endpoint>)]) -> Desired<IpvsPlane> {
    compile(&view(services), &contract::node_facts())
}

/// Returns a view that contains `services` and their endpoints.
pub fn view(services: &[(ServiceItem, Vec<Endpoint>)]) -> NodeView {
    let mut view = NodeView::default();
    view.fold(&full_delta(1, services)).unwrap();
    view
}

/// Repeats an interrupted read. The kernel does not restart one that has a timeout, and the agent's child processes cause
/// signals in the test's process.
pub fn uninterrupted<T>(mut read: impl FnMut() -> std::io::Result<T>) -> std::io::Result<T> {
    loop {
        match read() {
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}
