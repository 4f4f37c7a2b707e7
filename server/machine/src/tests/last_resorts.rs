//! Tests of the nodes that get an address only if no other can serve it, and of addresses with local sessions.

use super::fallbacks::{connect, pool, silence, take_over};
use super::owners::set_drained;
use super::successors::{held, observation, report_from};
use super::*;
use crate::version::RETRIES_VERSION;
use fairlead_proto::internal::v1::NodeOutage::HostUnreachable;
use fairlead_proto::model::annotations::PREFERRED_NODES;
use fairlead_proto::v1::AddressObservation::Unused;

const MODES: [&str; 2] = ["Layer2", "Routed"];
const POLICIES: [&str; 2] = ["Cluster", "Local"];

/// Gives each node a pod of its own name, and n1 the address of the Service `web`.
fn populate(mut world: World, nodes: u8, mode: &str, change: impl FnOnce(&mut ServiceSpec)) -> World {
    for number in 1..=nodes {
        let name = format!("n{number}");
        connect(&mut world, number, |_| {});
        world.create(pod_on(&name, &name, "web", &format!("10.1.0.{number}")));
    }
    world.create(pool(mode));
    world.create(load_balancer("web", &[(PREFERRED_NODES, "n1,n2,n3,n4")], change));
    let unused = observation(&held(&world, "web"), Unused);
    world.run(report_from("n1", unused));
    world
}

fn cluster(nodes: u8, mode: &str, policy: &str) -> World {
    populate(World::newest(), nodes, mode, |spec| spec.external_traffic_policy = policy.into())
}

/// Returns the owner, the successors and the backups among those.
fn roles(world: &World) -> [String; 3] {
    let assignment = held(world, "web");
    [assignment.nodes, assignment.successors, assignment.backups].map(|names| names.join(","))
}

fn come_back(world: &mut World, number: u8) {
    connect(world, number, |_| {});
    world.report(&format!("n{number}"), |report| report.ready = true);
}

#[test]
fn drained_node_has_the_address_only_while_no_other_can() {
    for (mode, policy) in MODES.into_iter().flat_map(|mode| POLICIES.map(|policy| (mode, policy))) {
        let mut world = cluster(2, mode, policy);
        set_drained(&mut world, "n1", true);
        assert_eq!(roles(&world), ["n2", "n1", "n1"], "{mode} {policy}");
        world.expire_with("n2", HostUnreachable, &[]);
        assert_eq!(roles(&world), ["n1", "", ""], "{mode} {policy}");
        come_back(&mut world, 2);
        assert_eq!(roles(&world), ["n2", "n1", "n1"], "{mode} {policy}");
        connect(&mut world, 2, |support| support.unserved_services = vec!["default/web".into()]);
        assert_eq!(roles(&world), ["n1", "n2", ""], "{mode} {policy}");
    }
}

#[test]
fn last_resorts_follow_the_other_successors_and_make_room_for_them() {
    for mode in MODES {
        let mut world = cluster(4, mode, "Local");
        world.report("n2", |report| report.ready = false);
        set_drained(&mut world, "n3", true);
        assert_eq!(roles(&world), ["n1", "n4,n3,n2", "n3,n2"]);
        connect(&mut world, 5, |_| {});
        assert_eq!(roles(&world), ["n1", "n4,n3,n2", "n3,n2"], "it has no pod");
        world.create(pod_on("n5", "n5", "web", "10.1.0.5"));
        assert_eq!(roles(&world), ["n1", "n4,n5,n3", "n3"]);
    }
}

#[test]
fn address_without_ready_endpoints_has_successors_but_no_owner() {
    for mode in MODES {
        let mut world = cluster(2, mode, "Local");
        for pod in ["n2", "n1"] {
            world.report(pod, |report| report.ready = false);
        }
        assert_eq!(roles(&world), ["", "n1,n2", "n1,n2"]);
    }
}

#[test]
fn drained_node_keeps_an_address_only_from_an_owner_that_fails_unawares() {
    for policy in POLICIES {
        let mut world = cluster(2, "Layer2", policy);
        set_drained(&mut world, "n2", true);
        for (holder_answered, owner) in [(false, "n1"), (true, "n2")] {
            take_over(&mut world, "n2", holder_answered);
            assert_eq!(held(&world, "web").nodes, [owner]);
        }
        world.expire_with("n1", HostUnreachable, &[]);
        come_back(&mut world, 1);
        assert_eq!(held(&world, "web").nodes, ["n1"]);
    }
}

#[test]
fn drain_moves_an_address_that_was_taken_as_a_last_resort() {
    let mut world = cluster(2, "Layer2", "Cluster");
    connect(&mut world, 2, |support| support.unserved_services = vec!["default/web".into()]);
    take_over(&mut world, "n2", true);
    assert!(held(&world, "web").last_resort);
    set_drained(&mut world, "n2", true);
    assert_eq!(held(&world, "web").nodes, ["n1"]);
}

#[test]
fn new_node_takes_the_address_from_a_drained_last_resort() {
    let mut world = cluster(2, "Layer2", "Cluster");
    set_drained(&mut world, "n2", true);
    take_over(&mut world, "n2", true);
    connect(&mut world, 3, |_| {});
    assert_ne!(held(&world, "web").nodes, ["n2"]);
}

#[test]
fn upgrade_makes_a_drained_node_a_successor() {
    let mut world = World::new();
    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version: RETRIES_VERSION - 1 }));
    let mut world = populate(world, 2, "Layer2", |_| {});
    set_drained(&mut world, "n2", true);
    assert_eq!(roles(&world), ["n1", "", ""]);
    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version: RETRIES_VERSION }));
    assert_eq!(roles(&world), ["n1", "n2", "n2"]);
}

#[test]
fn address_with_local_sessions_moves_only_when_its_host_is_dead() {
    for (policy, affinity, owner) in
        [("Local", "ClientIP", "n1"), ("Local", "None", "n2"), ("Cluster", "ClientIP", "n2")]
    {
        let mut world = populate(World::newest(), 2, "Layer2", |spec| {
            spec.external_traffic_policy = policy.into();
            spec.session_affinity = affinity.into();
        });
        silence(&mut world, "n1");
        come_back(&mut world, 1);
        silence(&mut world, "n1");
        assert_eq!(held(&world, "web").nodes, [owner], "{policy} {affinity}");
        world.expire_with("n1", HostUnreachable, &[]);
        assert_eq!(held(&world, "web").nodes, ["n2"]);
    }
}
