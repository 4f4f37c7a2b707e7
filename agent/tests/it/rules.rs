//! Tests iptables rule planning, with snapshots of the rendered rules and packet traces through the kernel model.

use crate::common::{compile_iptables as compile, endpoint, facts, service, view};
use fairlead_agent::kernel::model::Tables;
use fairlead_agent::plan::iptables::diff::diff;
use fairlead_agent::plan::iptables::{restore, trace};
use fairlead_agent::plan::service::Protocol;
use fairlead_agent::plan::trace::{Packet, TraceOutcome, TraceOutcomes};
use fairlead_agent::plan::{DiffStyle, Family, NodeFacts};
use fairlead_proto::v1::{Endpoint, ServiceItem};

const NODE: &str = "10.0.0.11";
const POD: &str = "10.244.1.2";
const EXTERNAL_CLIENT: &str = "192.0.2.7";

fn programmed_tables(services: &[(ServiceItem, Vec<Endpoint>)], facts: &NodeFacts) -> Tables {
    let desired = compile(&view(services), facts);
    let mut tables = Tables::default();
    tables.execute(&diff(&tables.observed, &desired, DiffStyle::Edit)).unwrap();
    assert_eq!(diff(&tables.observed, &desired, DiffStyle::Edit), [], "a second diff must be empty");
    tables
}

fn trace_packet(tables: &Tables, source: &str, destination: &str, protocol: Protocol) -> TraceOutcomes {
    let packet = Packet {
        source: source.parse().unwrap(),
        destination: destination.parse().unwrap(),
        protocol,
        remembered: None,
    };
    trace::trace(&tables.observed, &facts("node1"), &[packet]).remove(0).ends
}

/// Traces a TCP packet. Returns each outcome, such as "10.244.2.2:8080 masqueraded", with its probability in percent.
fn tcp_outcomes(tables: &Tables, source: &str, destination: &str) -> Vec<(String, u32)> {
    format_outcomes(&trace_packet(tables, source, destination, Protocol::Tcp))
}

fn format_outcomes(ends: &TraceOutcomes) -> Vec<(String, u32)> {
    ends.iter()
        .map(|(end, probability)| {
            let text = match end {
                TraceOutcome::Reaches { destination, masqueraded: false } => destination.to_string(),
                TraceOutcome::Reaches { destination, masqueraded: true } => format!("{destination} masqueraded"),
                TraceOutcome::Rejected => "rejected".into(),
                TraceOutcome::Dropped => "dropped".into(),
                TraceOutcome::Unknown => "unknown".into(),
            };
            (text, (probability * 100.0).round() as u32)
        })
        .collect()
}

fn only(text: &str) -> Vec<(String, u32)> {
    vec![(text.to_owned(), 100)]
}

fn shares(list: &[(&str, u32)]) -> Vec<(String, u32)> {
    list.iter().map(|(text, share)| ((*text).to_owned(), *share)).collect()
}

fn nginx() -> (ServiceItem, Vec<Endpoint>) {
    let http_endpoint = |address: &str, node: &str| endpoint(address, node, &["80/TCP"]);
    let item = service("nginx-service", "10.96.0.10", &["80/TCP"]);
    (
        item,
        vec![
            http_endpoint("10.244.1.2", "node1"),
            http_endpoint("10.244.2.2", "node2"),
            http_endpoint("10.244.3.2", "node3"),
        ],
    )
}

#[test]
fn tutorial_service_matches_kube_proxy_rules() {
    let desired = compile(&view(&[nginx()]), &facts("node1"));
    let ops = diff(&Tables::default().observed, &desired, DiffStyle::Edit);
    insta::assert_snapshot!(restore::render(&ops, Family::V4));
    assert_eq!(restore::render(&ops, Family::V6), "");
}

#[test]
fn all_service_types_render_like_kube_proxy() {
    let ports = ["http:80:30080/TCP", "dns:53:30053/UDP", "sig:9:30009/SCTP"];
    let backends =
        |node: &str, address: &str| endpoint(address, node, &["http:8080/TCP", "dns:8053/UDP", "sig:8009/SCTP"]);
    let node_port =
        ServiceItem { r#type: "NodePort".into(), affinity_seconds: 10_800, ..service("all", "10.96.0.20", &ports) };
    let local = ServiceItem {
        r#type: "LoadBalancer".into(),
        external_local: true,
        internal_local: true,
        health_check_node_port: 32_000,
        load_balancer_ips: vec!["198.51.100.1".into()],
        load_balancer_source_ranges: vec!["192.0.2.0/24".into(), "10.0.0.0/8".into()],
        external_ips: vec!["198.51.100.9".into()],
        ..service("edge", "10.96.0.21", &["http:80:30081/TCP"])
    };
    let ipv6 = service("six", "fd00:96::1", &["80/TCP"]);
    let services = [
        (node_port, vec![backends("node1", "10.244.1.2"), backends("node2", "10.244.2.2")]),
        (local, vec![endpoint("10.244.2.2", "node2", &["http:8080/TCP"])]),
        (service("empty", "10.96.0.22", &["80/TCP"]), vec![]),
        (ipv6, vec![endpoint("fd00:244:1::2", "node1", &["8080/TCP"])]),
    ];
    let desired = compile(&view(&services), &facts("node1"));
    let ops = diff(&Tables::default().observed, &desired, DiffStyle::Edit);
    insta::assert_snapshot!("all_v4", restore::render(&ops, Family::V4));
    insta::assert_snapshot!("all_v6", restore::render(&ops, Family::V6));
}

#[test]
fn cluster_ip_balances_evenly_over_its_endpoints() {
    let tables = programmed_tables(&[nginx()], &facts("node2"));
    let even = shares(&[("10.244.1.2:80", 33), ("10.244.2.2:80", 33), ("10.244.3.2:80", 33)]);
    assert_eq!(tcp_outcomes(&tables, "10.244.2.9", "10.96.0.10:80"), even, "from a pod that is not an endpoint");
    let masqueraded = shares(&[
        ("10.244.1.2:80 masqueraded", 33),
        ("10.244.2.2:80 masqueraded", 33),
        ("10.244.3.2:80 masqueraded", 33),
    ]);
    assert_eq!(tcp_outcomes(&tables, EXTERNAL_CLIENT, "10.96.0.10:80"), masqueraded, "from outside the cluster");
    assert_eq!(
        tcp_outcomes(&tables, NODE, "10.96.0.10:80"),
        masqueraded,
        "from the node, which is outside the pod network"
    );
    let hairpin = shares(&[("10.244.1.2:80 masqueraded", 33), ("10.244.2.2:80", 33), ("10.244.3.2:80", 33)]);
    assert_eq!(tcp_outcomes(&tables, POD, "10.96.0.10:80"), hairpin, "hairpin traffic must be masqueraded");
    assert_eq!(tcp_outcomes(&tables, POD, "10.96.0.10:81"), only("rejected"), "other ports must be rejected");
    assert_eq!(
        format_outcomes(&trace_packet(&tables, POD, "10.96.0.10:80", Protocol::Udp)),
        only("rejected"),
        "other protocols must be rejected"
    );
}

#[test]
fn masquerades_only_hairpins_without_pod_cidr() {
    let facts = NodeFacts { local_cidrs: vec![], ..facts("node1") };
    let tables = programmed_tables(&[nginx()], &facts);
    assert!(
        tcp_outcomes(&tables, EXTERNAL_CLIENT, "10.96.0.10:80").iter().all(|(text, _)| !text.contains("masqueraded"))
    );
    let masquerade_all_tables = programmed_tables(&[nginx()], &NodeFacts { masquerade_all: true, ..facts });
    assert!(
        tcp_outcomes(&masquerade_all_tables, "10.244.2.9", "10.96.0.10:80")
            .iter()
            .all(|(text, _)| text.contains("masqueraded"))
    );
}

#[test]
fn forward_chain_is_empty_on_forwarding_host() {
    let desired = compile(&view(&[]), &facts("node1"));
    let text = restore::render(&diff(&Tables::default().observed, &desired, DiffStyle::Edit), Family::V4);
    assert!(text.contains(":KUBE-FORWARD") && !text.contains("-A KUBE-FORWARD"), "{text}");
}

#[test]
fn distinguishes_ports_and_protocols() {
    let item = service("dns", "10.96.0.53", &["dns:53/UDP", "dns-tcp:53/TCP", "sig:9/SCTP"]);
    let tables = programmed_tables(
        &[(item, vec![endpoint("10.244.2.2", "node2", &["dns:8053/UDP", "dns-tcp:8054/TCP"])])],
        &facts("node1"),
    );
    assert_eq!(format_outcomes(&trace_packet(&tables, POD, "10.96.0.53:53", Protocol::Udp)), only("10.244.2.2:8053"));
    assert_eq!(format_outcomes(&trace_packet(&tables, POD, "10.96.0.53:53", Protocol::Tcp)), only("10.244.2.2:8054"));
    assert_eq!(
        format_outcomes(&trace_packet(&tables, POD, "10.96.0.53:9", Protocol::Sctp)),
        only("rejected"),
        "no endpoint serves this port"
    );
}

#[test]
fn rejects_when_no_endpoint_is_ready() {
    let (item, mut endpoints) = nginx();
    for endpoint in &mut endpoints {
        endpoint.ready = false;
        endpoint.serving = false;
    }
    let tables = programmed_tables(&[(item, endpoints)], &facts("node1"));
    for source in [POD, NODE, EXTERNAL_CLIENT] {
        assert_eq!(tcp_outcomes(&tables, source, "10.96.0.10:80"), only("rejected"), "{source}");
    }
}

#[test]
fn falls_back_to_terminating_endpoints() {
    let (item, mut endpoints) = nginx();
    for endpoint in &mut endpoints[..2] {
        endpoint.ready = false;
        endpoint.terminating = true;
    }
    endpoints[1].serving = false;
    let tables = programmed_tables(&[(item.clone(), endpoints.clone())], &facts("node1"));
    assert_eq!(tcp_outcomes(&tables, "10.244.1.9", "10.96.0.10:80"), only("10.244.3.2:80"));
    endpoints[2].ready = false;
    endpoints[2].serving = false;
    let tables = programmed_tables(&[(item, endpoints)], &facts("node1"));
    assert_eq!(tcp_outcomes(&tables, "10.244.1.9", "10.96.0.10:80"), only("10.244.1.2:80"));
}

#[test]
fn internal_policy_local_uses_local_endpoints_or_drops() {
    let (item, endpoints) = nginx();
    let item = ServiceItem { internal_local: true, ..item };
    let tables = programmed_tables(&[(item.clone(), endpoints.clone())], &facts("node2"));
    assert_eq!(tcp_outcomes(&tables, POD, "10.96.0.10:80"), only("10.244.2.2:80"));
    let other_node = programmed_tables(&[(item, endpoints)], &facts("node9"));
    assert_eq!(tcp_outcomes(&other_node, POD, "10.96.0.10:80"), only("dropped"));
}

#[test]
fn node_port_reaches_all_endpoints_and_masquerades() {
    let item = ServiceItem { r#type: "NodePort".into(), ..service("np", "10.96.0.30", &["http:80:30080/TCP"]) };
    let endpoints =
        vec![endpoint("10.244.1.2", "node1", &["http:8080/TCP"]), endpoint("10.244.2.2", "node2", &["http:8080/TCP"])];
    let tables = programmed_tables(&[(item, endpoints)], &facts("node1"));
    let both = shares(&[("10.244.1.2:8080 masqueraded", 50), ("10.244.2.2:8080 masqueraded", 50)]);
    assert_eq!(tcp_outcomes(&tables, EXTERNAL_CLIENT, "10.0.0.11:30080"), both);
    assert_eq!(tcp_outcomes(&tables, NODE, "10.0.0.11:30080"), both);
    assert_eq!(
        tcp_outcomes(&tables, EXTERNAL_CLIENT, "10.0.0.12:30080"),
        only("10.0.0.12:30080"),
        "another node's address must not be captured"
    );
    assert_eq!(
        tcp_outcomes(&tables, NODE, "127.0.0.1:30080"),
        only("127.0.0.1:30080"),
        "loopback must not be captured"
    );
    let without_endpoints =
        ServiceItem { r#type: "NodePort".into(), ..service("np", "10.96.0.30", &["http:80:30080/TCP"]) };
    let tables = programmed_tables(&[(without_endpoints, vec![])], &facts("node1"));
    assert_eq!(tcp_outcomes(&tables, EXTERNAL_CLIENT, "10.0.0.11:30080"), only("rejected"));
}

#[test]
fn external_policy_local_preserves_source_and_uses_local_endpoints() {
    let item = ServiceItem {
        r#type: "NodePort".into(),
        external_local: true,
        ..service("np", "10.96.0.30", &["http:80:30080/TCP"])
    };
    let endpoints =
        vec![endpoint("10.244.1.2", "node1", &["http:8080/TCP"]), endpoint("10.244.2.2", "node2", &["http:8080/TCP"])];
    let tables = programmed_tables(&[(item.clone(), endpoints.clone())], &facts("node1"));
    assert_eq!(tcp_outcomes(&tables, EXTERNAL_CLIENT, "10.0.0.11:30080"), only("10.244.1.2:8080"));
    let all_endpoints = shares(&[("10.244.1.2:8080", 50), ("10.244.2.2:8080", 50)]);
    assert_eq!(
        tcp_outcomes(&tables, "10.244.1.9", "10.0.0.11:30080"),
        all_endpoints,
        "the policy does not apply to pods"
    );
    let other_node = programmed_tables(&[(item, endpoints)], &facts("node9"));
    assert_eq!(tcp_outcomes(&other_node, EXTERNAL_CLIENT, "10.0.0.11:30080"), only("dropped"));
    assert_eq!(
        tcp_outcomes(&other_node, NODE, "10.0.0.11:30080").len(),
        2,
        "the policy does not apply to the node itself"
    );
}

#[test]
fn source_ranges_restrict_load_balancer_access() {
    let item = ServiceItem {
        r#type: "LoadBalancer".into(),
        load_balancer_ips: vec!["198.51.100.1".into()],
        load_balancer_source_ranges: vec!["192.0.2.0/25".into()],
        ..service("lb", "10.96.0.40", &["http:80:30090/TCP"])
    };
    let tables =
        programmed_tables(&[(item, vec![endpoint("10.244.2.2", "node2", &["http:8080/TCP"])])], &facts("node1"));
    assert_eq!(tcp_outcomes(&tables, EXTERNAL_CLIENT, "198.51.100.1:80"), only("10.244.2.2:8080 masqueraded"));
    assert_eq!(tcp_outcomes(&tables, "192.0.2.200", "198.51.100.1:80"), only("dropped"));
    assert_eq!(
        tcp_outcomes(&tables, "192.0.2.200", "10.0.0.11:30090"),
        only("dropped"),
        "source ranges also apply to the NodePort"
    );
}

#[test]
fn session_affinity_returns_client_to_its_endpoint() {
    let (item, endpoints) = nginx();
    let tables = programmed_tables(&[(ServiceItem { affinity_seconds: 60, ..item }, endpoints)], &facts("node1"));
    let packet = Packet {
        source: EXTERNAL_CLIENT.parse().unwrap(),
        destination: "10.96.0.10:80".parse().unwrap(),
        protocol: Protocol::Tcp,
        remembered: Some("10.244.3.2:80".parse().unwrap()),
    };
    let ends = trace::trace(&tables.observed, &facts("node1"), &[packet]).remove(0).ends;
    assert_eq!(format_outcomes(&ends), only("10.244.3.2:80 masqueraded"));
}

#[test]
fn traffic_distribution_prefers_nearby_ready_endpoints() {
    let (item, mut endpoints) = nginx();
    endpoints[1].zone = "a".into();
    endpoints[2].zone = "b".into();
    let destinations = |distribution: &str, endpoints: &[Endpoint]| {
        let item = ServiceItem { traffic_distribution: distribution.into(), ..item.clone() };
        let tables = programmed_tables(&[(item, endpoints.to_vec())], &facts("node1"));
        tcp_outcomes(&tables, "10.244.1.9", "10.96.0.10:80").into_iter().map(|(text, _)| text).collect::<Vec<_>>()
    };
    // node1 is in zone a.
    assert_eq!(destinations("PreferSameZone", &endpoints), ["10.244.2.2:80"]);
    assert_eq!(destinations("PreferClose", &endpoints), ["10.244.2.2:80"]);
    assert_eq!(destinations("PreferSameNode", &endpoints), ["10.244.1.2:80"]);
    assert_eq!(destinations("PreferSameNode", &endpoints[1..]), ["10.244.2.2:80"]);
    assert_eq!(destinations("PreferSameZone", &endpoints[2..]), ["10.244.3.2:80"]);
    assert_eq!(destinations("", &endpoints).len(), 3);
}

#[test]
fn ip_families_do_not_mix() {
    let dual_stack = ServiceItem {
        cluster_ips: vec!["10.96.0.50".into(), "fd00:96::50".into()],
        ..service("dual", "x", &["80/TCP"])
    };
    let tables = programmed_tables(
        &[(
            dual_stack,
            vec![endpoint("10.244.2.2", "node2", &["80/TCP"]), endpoint("fd00:244:2::2", "node2", &["80/TCP"])],
        )],
        &facts("node1"),
    );
    assert_eq!(tcp_outcomes(&tables, POD, "10.96.0.50:80"), only("10.244.2.2:80"));
    assert_eq!(tcp_outcomes(&tables, "fd00:244:1::9", "[fd00:96::50]:80"), only("[fd00:244:2::2]:80"));
    for (space, chains) in &tables.observed.chains {
        for line in chains.values().flatten() {
            assert_eq!(
                line.text.contains("fd00:"),
                space.family == Family::V6 && line.text.contains("fd00:"),
                "{}",
                line.text
            );
        }
    }
}
