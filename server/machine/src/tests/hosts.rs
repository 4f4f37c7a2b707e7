//! Host reports: Node conditions and addresses, allocation around host networks, and ports published at a `hostIP`.

use super::*;
use fairlead_proto::internal::v1::{Member, RemoveMember, SetMember, SetMemberOverlaps};
use fairlead_proto::v1::{HostCondition, HostConditionState, HostReport};
use std::collections::BTreeSet;

fn with_addresses(addresses: &[&str]) -> HostReport {
    HostReport { addresses: addresses.iter().map(|text| (*text).into()).collect(), ..HostReport::default() }
}

fn with_conditions(states: &[(&str, HostConditionState)]) -> HostReport {
    let condition = |(name, state): &(&str, HostConditionState)| HostCondition {
        r#type: (*name).into(),
        state: (*state).into(),
        reason: "Reason".into(),
        message: "cause".into(),
        fix: if *state == HostConditionState::Ok { String::new() } else { "command".into() },
        services: Vec::new(),
    };
    HostReport { conditions: states.iter().map(condition).collect(), ..HostReport::default() }
}

fn raise_version(world: &mut World, version: u32) {
    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version }));
}

/// Returns a cluster with node n1 at 192.168.0.1.
fn cluster(ranges: &str, version: u32) -> World {
    let mut world = World::with_ranges(ranges, (30_000, 30_007));
    raise_version(&mut world, version);
    world.node_up("n1", "192.168.0.1");
    world
}

fn connect_node(world: &mut World, stream: &str, addresses: &[&str]) -> Applied {
    let addresses = with_addresses(addresses).addresses;
    world.run(command::Kind::NodeUp(NodeUp { node: "n1".into(), addresses, uid: stream.into(), ..NodeUp::default() }))
}

fn conditions(world: &World) -> Vec<String> {
    let conditions = world.node("n1").status.unwrap().conditions;
    conditions.iter().map(|condition| format!("{}={}", condition.r#type, condition.status)).collect()
}

fn addresses(world: &World) -> Vec<String> {
    world.node("n1").status.unwrap().addresses.into_iter().map(|entry| entry.address).collect()
}

fn service_at(name: &str, address: &str) -> Service {
    service_with(name, |spec| spec.cluster_ip = address.into())
}

/// Creates Services until the range is full. Returns their ClusterIPs and the final error.
fn exhaust(world: &mut World) -> (BTreeSet<String>, String) {
    let mut allocated = BTreeSet::new();
    loop {
        let applied = world.run(create_command(service(&format!("s{}", world.entries.len()))));
        if let Some(rejection) = applied.outcome.rejection {
            assert_eq!(rejection.code(), Code::Exhausted);
            return (allocated, rejection.message);
        }
        allocated.insert(applied.object.unwrap().as_service().unwrap().spec.clone().unwrap().cluster_ip);
    }
}

/// Returns a pod of the Service `web` on n1 that publishes port 80 at each `hostIP` and `hostPort` in `ports`.
fn pod_with_host_ports(name: &str, address: &str, ports: &[(&str, i32)]) -> Pod {
    let mut new_pod = pod_on("n1", name, "web", address);
    let port = |(host_ip, host_port): &(&str, i32)| ContainerPort {
        host_ip: (*host_ip).into(),
        host_port: *host_port,
        ..container_port("", 80, "TCP")
    };
    new_pod.spec.as_mut().unwrap().containers[0].ports = ports.iter().map(port).collect();
    new_pod
}

fn host_network_pod(name: &str, address: &str) -> Pod {
    let mut new_pod = pod_on("n1", name, "web", address);
    new_pod.spec.as_mut().unwrap().host_network = true;
    new_pod
}

#[test]
fn conditions_are_published_replaced_and_removed() {
    use HostConditionState::{Failing, Ok, Unknown, Warning};
    let mut world = cluster("10.96.0.0/12", 9);
    let server_set = [("Ready", Failing), (CIDR_CONFLICT, Ok)];
    let first =
        with_conditions(&[&[("A", Ok), ("B", Warning), ("C", Failing), ("D", Unknown)], &server_set[..]].concat());
    world.run(report("n1", first.clone()));
    assert_eq!(conditions(&world), ["Ready=True", "A=True", "B=True", "C=False", "D=Unknown"]);
    let before = world.node("n1").status.unwrap().conditions;
    assert_eq!((before[1].message.as_str(), before[3].message.as_str()), ("cause", "cause; fix: command"));

    assert!(crate::hosts::is_stored(world.state(), "n1", &fairlead_proto::model::host::normalize(&first)));
    assert_eq!(world.run(report("n1", first)).changes, []);
    assert_eq!(world.node_up("n1", "192.168.0.1").changes, [], "reconnecting keeps the report");

    world.run(report("n1", with_conditions(&[("A", Warning), ("C", Ok)])));
    assert_eq!(conditions(&world), ["Ready=True", "A=True", "C=True"]);
    let after = world.node("n1").status.unwrap().conditions;
    assert_eq!(after[1].last_transition_time, before[1].last_transition_time);
    assert_ne!(after[2].last_transition_time, before[3].last_transition_time);

    world.run(report("n1", HostReport::default()));
    assert_eq!(conditions(&world), ["Ready=True"]);
    assert!(world.node("n1").host_report.is_empty());
}

#[test]
fn report_requires_newest_stream_and_live_lease() {
    let mut world = cluster("10.96.0.0/12", 9);
    let rejection_code =
        |world: &mut World, node| world.expect_rejection(report(node, with_addresses(&["10.0.0.1"]))).0;
    assert_eq!(rejection_code(&mut world, "absent"), Code::Conflict);
    connect_node(&mut world, "newer", &["192.168.0.1"]);
    assert_eq!(rejection_code(&mut world, "n1"), Code::Conflict);
    world.node_up("n1", "192.168.0.1");
    world.expire("n1");
    assert_eq!(rejection_code(&mut world, "n1"), Code::Conflict);
}

#[test]
fn clients_can_neither_write_nor_drop_a_report() {
    let mut world = cluster("10.96.0.0/12", 9);
    world.run(report("n1", overlapping(&["10.100.0.0/24"])));
    let stored = world.node("n1");
    world.update(Node { host_report: Vec::new(), ..stored.clone() });
    world.run(status_command(Node { host_report: Vec::new(), status: None, ..stored.clone() }));
    assert_eq!(world.node("n1").host_report, stored.host_report);
    world.delete(Kind::Node, "n1");
    world.create(stored);
    assert!(world.node("n1").host_report.is_empty());
}

#[test]
fn version_8_ignores_host_networks() {
    let mut world = cluster("10.96.0.0/28", 8);
    assert_eq!(world.expect_rejection(report("n1", overlapping(&["10.96.0.0/29"]))).0, Code::Unsupported);
    assert_eq!(
        world.expect_rejection(command::Kind::SetMemberOverlaps(SetMemberOverlaps::default())).0,
        Code::Unsupported
    );
    assert_eq!(world.state().lease("n1").unwrap().stream, "");
    world.create(host_network_pod("host", "192.168.0.1"));
    world.node_up("n1", "10.96.0.5");
    assert_eq!(world.pod("host").status.unwrap().pod_ip, "192.168.0.1");
    assert_eq!(exhaust(&mut world).0.len(), 14, "a node's address is still allocated");
    raise_version(&mut world, 9);
    let accepted = world.run(report("n1", overlapping(&["10.96.0.0/29"])));
    assert_eq!(accepted.outcome.effect(), WriteEffect::Configured, "a stream opened before the upgrade is accepted");
}

#[test]
fn allocation_avoids_host_networks_and_node_addresses() {
    let mut world = cluster("10.96.0.0/28", 9);
    world.node_up("n2", "10.96.0.9");
    let mut first = overlapping(&["10.0.0.0/8", "10.96.0.0/28", "10.96.0.0/29", "10.96.0.10/32"]);
    first.overlaps[3].resolver = true;
    world.run(report("n1", HostReport { addresses: vec!["10.96.0.14".into()], ..first }));
    world.run(report("n2", overlapping(&["10.96.0.4/30"])));
    let (allocated, error) = exhaust(&mut world);
    assert_eq!(allocated, ["10.96.0.8", "10.96.0.11", "10.96.0.12", "10.96.0.13"].map(String::from).into());
    assert!(error.contains("range is full"), "{error}");
    assert!(error.ends_with(r#"such as 10.96.0.0/29 (the network of eth0) on node "n1""#), "{error}");

    world.delete(Kind::Node, "n1");
    assert_eq!(exhaust(&mut world).0.len(), 5, "n2 still reserves 10.96.0.4/30 and its address");
    world.delete(Kind::Node, "n2");
    let (allocated, error) = exhaust(&mut world);
    assert_eq!((allocated.len(), error.as_str()), (5, "failed to allocate a serviceIP: range is full"));
}

#[test]
fn allocation_skips_wide_networks_in_both_families() {
    let mut world = cluster("10.96.0.0/12,fd00:96::/108", 9);
    let nearly_all = ["10.96.0.0/13", "10.104.0.0/14", "10.108.0.0/15", "fd00:96::/109", "fd00:96::c:0/110"];
    world.run(report("n1", overlapping(&nearly_all)));
    for index in 0..30 {
        let name = format!("s{index}");
        world.create(service_with(&name, |spec| spec.ip_family_policy = Some("RequireDualStack".into())));
        let allocated = world.service(&name).spec.unwrap().cluster_ips;
        for (address, free) in allocated.iter().zip(["10.110.0.0/15", "fd00:96::8:0/110"]) {
            let address: std::net::IpAddr = address.parse().unwrap();
            assert!(free.parse::<ipnet::IpNet>().unwrap().contains(&address), "{address}");
        }
    }
}

#[test]
fn rejects_reserved_addresses_but_preserves_existing_ones() {
    let mut world = cluster("10.96.0.0/12", 9);
    world.create(service_at("old", "10.100.0.7"));
    world.node_up("n2", "10.97.0.2");
    let mut networks = overlapping(&["10.0.0.0/8", "10.100.0.0/24", "10.100.0.53/32", "10.96.0.10/32"]);
    (networks.overlaps[2].resolver, networks.overlaps[3].resolver) = (true, true);
    world.run(report("n1", networks));
    for (address, expected) in [
        ("10.100.0.8", r#"10.100.0.0/24 (the network of eth0) on node "n1""#),
        ("10.100.0.53", "10.100.0.0/24"),
        ("10.97.0.2", r#"10.97.0.2/32 (a node address) on node "n2""#),
    ] {
        let (code, message) = world.expect_rejection(create_command(service_at("new", address)));
        assert!(code == Code::Invalid && message.contains(expected), "{message}");
    }
    world.create(service_at("dns", "10.96.0.10"));
    world.create(service_at("covered", "10.101.0.1"));
    world.update(service_with("old", |spec| spec.ports = vec![port("", 81)]));
    assert_eq!(world.service("old").spec.unwrap().cluster_ip, "10.100.0.7");
    world.run(report("n1", HostReport::default()));
    world.create(service_at("new", "10.100.0.8"));
}

#[test]
fn allocation_avoids_member_networks_until_removal() {
    let mut world = cluster("10.96.0.0/28", 9);
    let member = Some(Member { id: 1, name: "s1".into(), ..Member::default() });
    let join = command::Kind::SetMember(SetMember { member, join: true });
    world.run(join.clone());
    let overlaps = overlapping(&["10.96.0.0/29"]).overlaps;
    world.run(command::Kind::SetMemberOverlaps(SetMemberOverlaps { id: 1, overlaps }));
    assert_eq!(world.run(join).outcome.effect(), WriteEffect::Unchanged);
    invariants::check_record_round_trip(&world.snapshot);
    let (_, message) = world.expect_rejection(create_command(service_at("web", "10.96.0.3")));
    assert!(message.contains(r#"10.96.0.0/29 (the network of eth0) on server "s1""#), "{message}");
    assert_eq!(exhaust(&mut world).0.len(), 7);
    world.run(command::Kind::RemoveMember(RemoveMember { id: 1 }));
    assert_eq!(exhaust(&mut world).0.len(), 7);
}

#[test]
fn secondary_addresses_belong_to_the_node() {
    let mut world = cluster("10.96.0.0/12", 9);
    world.create(service("web"));
    world.create(pod_with_host_ports("a", "10.0.0.1", &[("", 8080)]));
    assert_eq!(world.endpoints("web"), ["10.0.0.1:80/TCP"]);
    world.run(report("n1", with_addresses(&["192.168.0.1", "10.0.0.1"])));
    assert_eq!(addresses(&world), ["192.168.0.1", "10.0.0.1", "n1"]);
    assert_eq!(world.endpoints("web"), ["10.0.0.1:8080/TCP"]);

    connect_node(&mut world, "uid-n1", &["10.0.0.1"]);
    assert_eq!(addresses(&world), ["10.0.0.1", "n1"], "a secondary address became the primary");
    world.run(report("n1", HostReport::default()));
    assert_eq!(addresses(&world), ["10.0.0.1", "n1"]);
    world.run(report("n1", with_addresses(&["10.0.0.2"])));
    connect_node(&mut world, "uid-n1", &["10.0.0.3"]);
    assert_eq!(addresses(&world), ["10.0.0.3", "10.0.0.2", "n1"]);
}

#[test]
fn secondary_address_does_not_add_pod_family() {
    let mut world = cluster("10.96.0.0/12,fd00:96::/112", 9);
    world.create(service_with("web", |spec| spec.ip_family_policy = Some("PreferDualStack".into())));
    world.create(host_network_pod("a", ""));
    world.run(report("n1", with_addresses(&["fd00::2"])));
    world.report("a", |pod| pod.pod_ip = "192.168.0.1".into());
    assert_eq!(world.endpoints("web"), ["192.168.0.1:80/TCP"]);
    connect_node(&mut world, "uid-n1", &["192.168.0.1", "fd00::1"]);
    world.report("a", |pod| pod.pod_ip = "192.168.0.1".into());
    assert_eq!(world.endpoints("web"), ["192.168.0.1:80/TCP", "fd00::1:80/TCP"]);
    connect_node(&mut world, "uid-n1", &["192.168.0.1", "fd00::3"]);
    assert_eq!(world.endpoints("web"), ["192.168.0.1:80/TCP", "fd00::3:80/TCP"]);
    connect_node(&mut world, "uid-n1", &["192.168.0.2"]);
    assert_eq!(world.endpoints("web"), ["192.168.0.2:80/TCP"]);
}

#[test]
fn pods_follow_node_address_change() {
    let mut world = cluster("10.96.0.0/12", 9);
    world.create(service("web"));
    world.create(host_network_pod("a", "192.168.0.1"));
    world.create(pod_with_host_ports("b", "192.168.0.1", &[("", 8080)]));
    world.create(pod_with_host_ports("bound", "192.168.0.1", &[("192.168.0.1", 8081)]));
    world.create(pod_with_host_ports("own", "10.244.0.2", &[("", 8082)]));
    world.node_up("n1", "192.168.0.2");
    let expected = ["10.244.0.2:80/TCP", "192.168.0.1:8081/TCP", "192.168.0.2:80/TCP", "192.168.0.2:8080/TCP"];
    assert_eq!(world.endpoints("web"), expected);
    assert_eq!(world.pod("a").status.unwrap().host_ip, "192.168.0.2");
}

#[test]
fn host_ip_selects_host_port_from_version_9() {
    let mut world = cluster("10.96.0.0/12", 8);
    world.create(service("web"));
    world.create(pod_with_host_ports("a", "10.0.0.1", &[("10.0.0.9", 9090), ("10.0.0.1", 8080)]));
    world.create(pod_with_host_ports("b", "192.168.0.1", &[("10.0.0.9", 9091), ("", 8081)]));
    world.create(pod_with_host_ports("c", "10.244.0.2", &[("10.0.0.9", 9092)]));
    assert_eq!(world.endpoints("web"), ["10.0.0.1:80/TCP", "10.244.0.2:80/TCP", "192.168.0.1:9091/TCP"]);
    raise_version(&mut world, 9);
    assert_eq!(world.endpoints("web"), ["10.0.0.1:8080/TCP", "10.244.0.2:80/TCP", "192.168.0.1:8081/TCP"]);
}
