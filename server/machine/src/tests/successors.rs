//! Tests for the successors of an address, takeovers, and the ranks that machine version 13 adds.

use super::*;
use crate::address_reports::is_news;
use crate::version::{TAKEOVER_VERSION, withhold_newer_fields};
use fairlead_proto::internal::v1::{NodeOutage, ReportAddresses};
use fairlead_proto::model::annotations::{ALLOW_SHARED_IP, DRAIN};
use fairlead_proto::v1::AddressObservation::{self, TakenOver};
use fairlead_proto::v1::{AddressAssignment, AddressReport};
use std::collections::BTreeSet;

pub(super) const LAN: &str = "192.0.2.0/24";
pub(super) const MAC: &str = "02:00:5e:00:53:01";
const A: &[&str] = &["default/a"];

/// Returns a cluster with a pool of `addresses` and the nodes n1 to `nodes`, whose agents take addresses over.
pub(super) fn cluster(nodes: u8, addresses: &str) -> World {
    let mut world = World::newest();
    for node in 1..=nodes {
        world.successor_up(&format!("n{node}"), LAN, &[]);
    }
    world.create(address_pool("lan", &[addresses]));
    world
}

/// Returns a cluster in which n1 owns the address of Service `a`.
fn with_service(nodes: u8) -> World {
    let mut world = cluster(nodes, "192.0.2.200-192.0.2.250");
    world.create(load_balancer("a", &[], |_| {}));
    world
}

pub(super) fn held(world: &World, service: &str) -> AddressAssignment {
    world.service(service).assignments[0].clone()
}

fn owner(world: &World) -> String {
    held(world, "a").nodes.join(",")
}

pub(super) fn observation(assignment: &AddressAssignment, observation: AddressObservation) -> AddressReport {
    let AddressAssignment { ip, generation, .. } = assignment.clone();
    AddressReport { ip, generation, observation: observation.into(), mac: MAC.into(), holder_answered: false }
}

pub(super) fn report_from(node: &str, report: AddressReport) -> command::Kind {
    let stream = format!("uid-{node}");
    command::Kind::ReportAddresses(ReportAddresses { node: node.into(), stream, addresses: vec![report] })
}

fn take_over(world: &mut World, node: &str) -> Applied {
    world.run(report_from(node, observation(&held(world, "a"), TakenOver)))
}

fn set_version(world: &mut World, version: u32) -> Applied {
    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version }))
}

fn local_service() -> Service {
    load_balancer("a", &[], |spec| spec.external_traffic_policy = "Local".into())
}

#[test]
fn successors_are_in_the_subnet_and_able_to_take_over() {
    let mut world = with_service(2);
    world.announcer_up("n3", "192.168.0.3", LAN);
    world.successor_up("n4", "10.0.0.0/24", &[]);
    world.successor_up("n5", LAN, &[]);
    assert_eq!(held(&world, "a").successors, ["n2", "n5"]);
    let drained = labels(&[(DRAIN, "true")]);
    world.update(change_metadata(&world.get(Kind::Node, "n2").unwrap(), |metadata| metadata.annotations = drained));
    assert_eq!(held(&world, "a").successors, ["n5", "n2"]);
    world.update(address_pool_with("lan", &["192.0.2.200"], |spec| spec.mode = "Routed".into()));
    assert_eq!((held(&world, "a").successors.len(), held(&world, "a").generation), (0, 0));
}

#[test]
fn successors_change_only_when_one_fails() {
    let mut world = with_service(6);
    let first = world.service("a");
    for node in 1..=8 {
        world.successor_up(&format!("n{node}"), LAN, &[]);
    }
    assert_eq!(world.service("a"), first, "agents restarted and nodes joined");
    let old = held(&world, "a");
    world.expire(&old.successors[0]);
    let new = held(&world, "a");
    assert_eq!((&new.successors[..2], new.successors.len()), (&old.successors[1..], 3));
    assert_eq!(new.generation, old.generation);
}

#[test]
fn addresses_of_one_owner_have_the_same_successors_in_different_orders() {
    let mut world = World::newest();
    for node in 1..=12 {
        world.successor_up(&format!("n{node}"), LAN, &[]);
    }
    world.create(address_pool("lan", &["192.0.2.200-192.0.2.250"]));
    let mut lists = Vec::new();
    for number in 0..36 {
        world.create(load_balancer(&format!("s{number}"), &[], |_| {}));
        let AddressAssignment { nodes, successors, .. } = held(&world, &format!("s{number}"));
        lists.push((nodes[0].clone(), successors));
    }
    let sets: BTreeSet<_> = lists.iter().map(|(owner, list)| (owner, BTreeSet::from_iter(list))).collect();
    let firsts: BTreeSet<_> = lists.iter().map(|(owner, list)| (owner, &list[0])).collect();
    let standing_by: BTreeSet<_> = lists.iter().flat_map(|(_, list)| list).collect();
    assert_eq!(sets.len(), 12);
    assert!(firsts.len() >= 18 && standing_by.len() >= 9, "{lists:?}");
}

#[test]
fn first_successor_becomes_the_owner_before_witnesses() {
    let mut world = with_service(5);
    let old = held(&world, "a");
    assert_eq!(old.former_owner, "");
    world.expire_with("n1", NodeOutage::HostUnreachable, &[&old.successors[2]]);
    let new = held(&world, "a");
    assert_eq!((&new.nodes[0], &new.successors[..2]), (&old.successors[0], &old.successors[1..]));
    assert!(new.generation > old.generation && new.former_owner == "n1", "{new:?}");
    world.delete(Kind::Service, "a");
    world.create(load_balancer("a", &[], |_| {}));
    assert!(held(&world, "a").ip == new.ip && held(&world, "a").generation > new.generation);
}

#[test]
fn takeover_deposes_a_live_owner_for_every_holder() {
    let mut world = cluster(5, "192.0.2.200");
    for (name, number) in [("a", 80), ("b", 81)] {
        world.create(load_balancer(name, &[(ALLOW_SHARED_IP, "k")], |spec| spec.ports = vec![port("", number)]));
    }
    let old = held(&world, "a");
    let [first, second, third] = [0, 1, 2].map(|index| old.successors[index].as_str());
    assert_eq!(take_over(&mut world, second).changes.len(), 2, "one write per Service");
    let new = held(&world, "b");
    assert_eq!((new.nodes, new.successors), (vec![second.to_owned()], [first, third, "n1"].map(String::from).into()));
    assert!(new.generation > old.generation && new.former_owner == "n1");
    for node in [second, first] {
        let late = observation(&old, TakenOver);
        assert!(!is_news(world.state(), node, &late));
        assert_eq!(world.run(report_from(node, late)).changes, []);
    }
}

#[test]
fn only_a_live_successor_on_its_newest_stream_takes_over() {
    let mut world = with_service(5);
    let old = held(&world, "a");
    let report = observation(&old, TakenOver);
    for node in (1..=5).map(|node| format!("n{node}")) {
        assert_eq!(is_news(world.state(), &node, &report), old.successors.contains(&node), "{node}");
    }
    assert_eq!(take_over(&mut world, "n1").changes, []);
    let node = old.successors[0].clone();
    let replaced = ReportAddresses { node: node.clone(), stream: "older".into(), addresses: vec![report.clone()] };
    assert_eq!(world.expect_rejection(command::Kind::ReportAddresses(replaced)).0, Code::Conflict);
    world.expire(&node);
    assert_eq!(world.expect_rejection(report_from(&node, report)).0, Code::Conflict);
    assert_eq!(owner(&world), "n1");
}

#[test]
fn address_leaves_a_node_that_cannot_serve_it_and_does_not_return() {
    let mut world = with_service(2);
    let all: Vec<String> = (0..100).map(|number| format!("other/s{number}")).collect();
    let all: Vec<&str> = all.iter().map(String::as_str).collect();
    for (node, unserved, expected) in [
        ("n1", &["default/b"][..], "n1"),
        ("n1", A, "n2"),
        ("n1", &[], "n2"),
        ("n2", &all, "n1"),
        ("n1", A, "n1"),
        ("n2", &[], "n2"),
    ] {
        world.successor_up(node, LAN, unserved);
        assert_eq!(owner(&world), expected, "after {node} reported {unserved:?}");
    }
    world.successor_up("n3", LAN, &[]);
    assert_eq!(held(&world, "a").successors, ["n3", "n1"]);
    world.update(address_pool_with("lan", &["192.0.2.200"], |spec| spec.mode = "Routed".into()));
    assert_eq!(owner(&world), "n2,n3");
}

#[test]
fn takeover_by_a_node_that_cannot_serve_is_not_handed_back() {
    let mut world = with_service(3);
    world.successor_up("n3", LAN, A);
    take_over(&mut world, "n3");
    world.successor_up("n4", LAN, &[]);
    assert_eq!(owner(&world), "n3", "the nodes that look better are probably dead");
    world.successor_up("n3", LAN, &[]);
    world.successor_up("n3", LAN, A);
    assert_eq!(owner(&world), "n2", "a later failure moves it as usual");
}

#[test]
fn last_draining_pod_keeps_the_address() {
    let mut world = cluster(3, "192.0.2.200");
    for node in 1..=2 {
        world.create(pod_on(&format!("n{node}"), &format!("a{node}"), "a", &format!("10.1.{node}.1")));
    }
    world.create(local_service());
    world.delete(Kind::Pod, "a1");
    assert_eq!((owner(&world), held(&world, "a").former_owner), ("n2".into(), "n1".into()));
    world.delete(Kind::Pod, "a2");
    assert_eq!(owner(&world), "n2");
    world.delete(Kind::Node, "n2");
    assert_eq!(owner(&world), "n1", "nothing better exists");
    world.expire_with("n3", NodeOutage::AgentSilent, &[]);
    world.create(pod_on("n3", "a3", "a", "10.1.3.1"));
    world.node_up("n3", "192.168.0.3");
    assert_eq!(owner(&world), "n3");
}

#[test]
fn nothing_changes_before_version_13_and_established_addresses_are_not_probed() {
    let mut world = World::new();
    set_version(&mut world, TAKEOVER_VERSION - 1);
    world.announcer_up("n1", "192.168.0.1", LAN);
    world.create(address_pool("lan", &["192.0.2.200-192.0.2.210"]));
    world.create(pod_on("n1", "a1", "a", "10.1.1.1"));
    world.create(local_service());
    world.create(load_balancer("b", &[], |_| {}));
    world.delete(Kind::Pod, "a1");
    assert_eq!(owner(&world), "");
    assert_eq!(world.successor_up("n2", LAN, &[]).outcome.rejection.unwrap().code(), Code::Unsupported);
    assert_eq!(take_over(&mut world, "n1").outcome.rejection.unwrap().code(), Code::Unsupported);

    assert_eq!(set_version(&mut world, TAKEOVER_VERSION).changes.len(), 2);
    for node in ["n1", "n2"] {
        world.successor_up(node, LAN, &[]);
    }
    let b = held(&world, "b");
    assert!(b.nodes == ["n1"] && b.successors == ["n2"] && b.generation > 0 && !b.probing, "{b:?}");
    assert!(owner(&world) == "n1" && !held(&world, "a").probing);
}

#[test]
fn withheld_report_requires_no_newer_version() {
    let mut full = announcing(&[("eth0", LAN)]);
    let support = full.failover.as_mut().unwrap();
    (support.takeover, support.unserved_services) = (true, vec!["default/a".into()]);
    for (version, required) in [(9, 9), (10, 10), (12, 10), (13, 13)] {
        let mut host = full.clone();
        assert_eq!(withhold_newer_fields(&mut host, version), version < 13);
        assert_eq!(version::required_version(&report("n1", host)), required);
    }
}
