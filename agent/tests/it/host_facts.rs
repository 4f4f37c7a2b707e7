//! Checks that [`HostFacts`] have the same effect in all three data planes, by tracing packets through their planned
//! rules.

use crate::common::traced_contract::simulate_programming;
use crate::common::{endpoint, facts, service, view};
use fairlead_agent::plan::host::TransitGuard;
use fairlead_agent::plan::published::PublishedPort;
use fairlead_agent::plan::service::Protocol;
use fairlead_agent::plan::trace::{Packet, TraceOutcome};
use fairlead_agent::plan::{
    Family, HostFacts, IptablesPlane, IpvsPlane, NftablesPlane, NodeFacts, Plane, Topology, compile,
};
use fairlead_proto::v1::ServiceItem;

const NODE: &str = "10.0.0.11";
const CLIENT: &str = "192.0.2.7";

fn trace<P: Plane>(facts: &NodeFacts, source: &str, destination: &str) -> String {
    let backend = |address| vec![endpoint(address, "node1", &["8080/TCP"])];
    let external = ServiceItem { external_ips: vec!["10.0.0.12".into()], ..service("edge", "10.96.0.82", &["80/TCP"]) };
    let local_policy = |name: &str, number: u8| ServiceItem {
        r#type: "NodePort".into(),
        external_ips: vec![format!("198.51.100.{number}")],
        external_local: true,
        ..service(name, &format!("10.96.0.{number}"), &[&format!("http:80:300{number}/TCP")])
    };
    let named = |address, node| vec![endpoint(address, node, &["http:8080/TCP"])];
    let services = [
        (local_policy("far", 83), named("10.0.0.12", "node2")),
        (local_policy("near", 84), [named("10.0.0.30", "node1"), named("10.0.0.12", "node2")].concat()),
        (service("behind", "10.96.0.85", &["80/TCP"]), backend("10.8.0.5")),
        (service("remote", "10.96.0.80", &["80/TCP"]), backend("10.0.0.12")),
        (service("local", "10.96.0.81", &["80/TCP"]), backend(NODE)),
        (service("clash", "10.100.0.1", &["80/TCP"]), backend("10.0.0.12")),
        (external, backend("10.0.0.13")),
    ];
    let observed = simulate_programming(&compile::<P>(&view(&services), facts));
    let (source, destination) = (source.parse().unwrap(), destination.parse().unwrap());
    let packet = Packet { source, destination, protocol: Protocol::Tcp, remembered: None };
    let ends = P::trace(&observed, facts, &[packet]).remove(0).ends;
    match ends.into_keys().collect::<Vec<_>>()[..] {
        [TraceOutcome::Reaches { destination, masqueraded: true }] => format!("{destination} masqueraded"),
        [TraceOutcome::Reaches { destination, masqueraded: false }] => destination.to_string(),
        ref other => format!("{other:?}"),
    }
}

#[track_caller]
fn assert_outcome(host: &HostFacts, source: &str, destination: &str, outcome: &str) {
    let facts = NodeFacts { local_cidrs: Vec::new(), host: host.clone(), ..facts("node1") };
    let planes = [trace::<NftablesPlane>, trace::<IptablesPlane>, trace::<IpvsPlane>];
    assert_eq!(planes.map(|trace| trace(&facts, source, destination)), [outcome; 3], "{source} to {destination}");
}

#[test]
fn leaves_host_network_inside_service_range_untouched() {
    let host = HostFacts {
        shared_ranges: vec!["10.96.0.0/12".parse().unwrap()],
        protected: vec!["10.100.0.0/24".parse().unwrap()],
        ..HostFacts::default()
    };
    for source in [NODE, CLIENT] {
        assert_outcome(&HostFacts::default(), source, "10.100.0.2:22", "[Dropped]");
        for untouched in ["10.100.0.2:22", "10.100.0.1:80", "10.100.0.1:22", "10.101.0.1:22"] {
            assert_outcome(&host, source, untouched, untouched);
        }
        assert_outcome(&host, source, "10.96.0.80:80", "10.0.0.12:8080");
        assert_outcome(&host, source, "10.96.0.80:22", "[Rejected]");
    }
}

#[test]
fn external_ip_of_another_host_captures_only_service_port() {
    let host = HostFacts { other_hosts: ["10.0.0.12".parse().unwrap()].into(), ..HostFacts::default() };
    assert_outcome(&host, NODE, "10.0.0.12:22", "10.0.0.12:22");
}

#[test]
fn published_port_routes_to_its_container() {
    let container = "172.17.0.2:80".parse().unwrap();
    let port = PublishedPort { protocol: Protocol::Tcp, host_address: None, host_port: 8080, container };
    let container_networks = vec!["172.17.0.0/16".parse().unwrap()];
    let host = HostFacts { published: [port].into_iter().collect(), container_networks, ..HostFacts::default() };
    assert_outcome(&host, NODE, "10.96.0.81:80", "172.17.0.2:80");
    assert_outcome(&host, "172.17.0.3", "10.96.0.81:80", "172.17.0.2:80 masqueraded");
    assert_outcome(&host, "172.17.0.3", "172.17.0.2:80", "172.17.0.2:80");
    assert_outcome(&host, NODE, "10.96.0.80:80", "10.0.0.12:8080");
}

#[test]
fn multihomed_node_masquerades_only_its_own_service_traffic() {
    let host = HostFacts { multihomed: vec![Family::V4], ..HostFacts::default() };
    assert_outcome(&HostFacts::default(), NODE, "10.96.0.80:80", "10.0.0.12:8080");
    assert_outcome(&host, NODE, "10.96.0.80:80", "10.0.0.12:8080 masqueraded");
    assert_outcome(&host, CLIENT, "10.96.0.80:80", "10.0.0.12:8080");
    assert_outcome(&host, NODE, "10.0.0.13:8080", "10.0.0.13:8080");
}

/// A host with guests in 172.17.0.0/16, which is also the gateway of 10.8.0.0/24.
fn host_with_topology() -> HostFacts {
    let mut topology = Topology::default();
    topology.guests = vec!["172.17.0.0/16".parse().unwrap()];
    topology.behind.insert(Family::V4, vec!["10.8.0.0/24".parse().unwrap(), "172.17.0.0/16".parse().unwrap()]);
    let mut host = HostFacts::default();
    host.set_topology(topology);
    host
}

#[test]
fn guest_is_served_like_its_host_where_policy_local_leaves_no_endpoint() {
    let host = host_with_topology();
    for far in ["198.51.100.83:80", "10.0.0.11:30083"] {
        assert_outcome(&host, "172.17.0.3", far, "10.0.0.12:8080 masqueraded");
        assert_outcome(&host, CLIENT, far, "[Dropped]");
        assert_outcome(&host, "10.8.0.2", far, "[Dropped]");
    }
    for near in ["198.51.100.84:80", "10.0.0.11:30084"] {
        assert_outcome(&host, "172.17.0.3", near, "10.0.0.30:8080");
        assert_outcome(&host, CLIENT, near, "10.0.0.30:8080");
    }
}

#[test]
fn routed_client_is_masqueraded_only_if_the_reply_would_bypass_the_node() {
    let host = host_with_topology();
    assert_outcome(&host, CLIENT, "10.96.0.80:80", "10.0.0.12:8080 masqueraded");
    assert_outcome(&host, CLIENT, "10.96.0.81:80", "10.0.0.11:8080");
    assert_outcome(&host, CLIENT, "10.96.0.85:80", "10.8.0.5:8080");
    assert_outcome(&host, CLIENT, "10.0.0.13:8080", "10.0.0.13:8080");
    assert_outcome(&host, "10.8.0.5", "10.96.0.85:80", "10.8.0.5:8080 masqueraded");
    for source in [NODE, "10.8.0.2", "172.17.0.3"] {
        assert_outcome(&host, source, "10.96.0.80:80", "10.0.0.12:8080");
    }
}

#[test]
fn transit_guard_forwards_only_service_traffic() {
    for interfaces in [Some(vec!["eth0".to_owned()]), None] {
        let guard = TransitGuard { family: Family::V4, interfaces, bridges: vec!["br0".to_owned()] };
        let host = HostFacts { transit_guards: vec![guard], ..HostFacts::default() };
        assert_outcome(&host, CLIENT, "10.96.0.80:80", "10.0.0.12:8080");
        assert_outcome(&host, CLIENT, "10.0.0.13:8080", "[Dropped]");
        assert_outcome(&host, CLIENT, "10.0.0.11:22", "10.0.0.11:22");
    }
}

#[test]
fn publishing_ports_keeps_the_topology() {
    let mut host = host_with_topology();
    host.set_published(HostFacts::default().published);
    assert_eq!(host, host_with_topology());
}
