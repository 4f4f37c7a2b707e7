//! Tests of silent and dead hosts, of backups as owners of addresses, and of floating addresses.

use super::priorities::{annotate, usable, with_backup};
use super::successors::{LAN, held};
use super::*;
use crate::version::FALLBACKS_VERSION;
use fairlead_proto::internal::v1::NodeOutage::HostUnreachable;
use fairlead_proto::internal::v1::{ExpireNode, ReportAddresses};
use fairlead_proto::model::annotations::{ACTIVE_ENDPOINTS, PREFERRED_NODES, PRIORITY};
use fairlead_proto::v1::{AddressObservation, AddressReport, FailoverSupport};

const ADDRESS: &str = "192.0.2.200";

pub(super) fn silence(world: &mut World, node: &str) {
    let observed_lease = world.state().lease(node).unwrap().epoch;
    let outage = HostUnreachable.into();
    let expire = ExpireNode { node: node.into(), observed_lease, outage, may_return: true, witnesses: Vec::new() };
    assert_eq!(world.run(command::Kind::ExpireNode(expire)).outcome.rejection, None);
}

pub(super) fn connect(world: &mut World, number: u8, change: impl FnOnce(&mut FailoverSupport)) {
    let node = format!("n{number}");
    world.node_up(&node, &format!("192.168.0.{number}"));
    let mut host = announcing(&[("eth0", LAN)]);
    let support = host.failover.as_mut().unwrap();
    support.takeover = true;
    support.fallbacks = true;
    change(support);
    assert_eq!(world.run(report(&node, host)).outcome.rejection, None);
}

pub(super) fn pool(mode: &str) -> fairlead_proto::v1::AddressPool {
    address_pool_with("lan", &[ADDRESS], |spec| {
        spec.mode = mode.into();
        spec.single_owner = mode == "Routed";
    })
}

/// Each of three nodes has a pod of its own name, and the priorities fall from n1 to n3.
fn tiered(mode: &str, policy: &str) -> World {
    let mut world = World::newest();
    for number in 1..=3 {
        let name = format!("n{number}");
        connect(&mut world, number, |_| {});
        world.create(pod_on(&name, &name, "web", &format!("10.1.0.{number}")));
        annotate(&mut world, Kind::Pod, &name, PRIORITY, &format!("-{number}"));
    }
    world.create(pool(mode));
    let preferred = [(PREFERRED_NODES, "n1,n3,n2")];
    world.create(load_balancer("web", &preferred, |spec| spec.external_traffic_policy = policy.into()));
    world
}

pub(super) fn take_over(world: &mut World, node: &str, holder_answered: bool) {
    let generation = held(world, "web").generation;
    let observation = AddressObservation::TakenOver.into();
    let report = AddressReport { ip: ADDRESS.into(), generation, observation, holder_answered, mac: String::new() };
    let stream = world.state().lease(node).unwrap().stream.clone();
    world.run(command::Kind::ReportAddresses(ReportAddresses { node: node.into(), stream, addresses: vec![report] }));
}

fn marks(world: &World) -> Vec<String> {
    let record = world.get(Kind::Endpoints, "web").unwrap();
    record.as_endpoints().unwrap().endpoints.iter().map(|endpoint| endpoint.marks()).collect()
}

#[test]
fn single_active_endpoint_changes_only_when_its_host_is_dead() {
    let mut world = with_backup();
    annotate(&mut world, Kind::Service, "web", ACTIVE_ENDPOINTS, "one");
    silence(&mut world, "a");
    assert_eq!(marks(&world), ["/unreachable", "", ""], "nodes know no other endpoint");
    world.node_up("a", "192.168.0.1");
    world.report("c", |report| report.ready = false);
    assert_eq!(usable(&world), "a", "its agent has yet to report it");
    world.report("a", |report| report.ready = true);
    silence(&mut world, "a");
    assert_eq!(usable(&world), "a");
    world.expire_with("a", HostUnreachable, &[]);
    assert_eq!(usable(&world), "b");
}

#[test]
fn upgrade_shows_existing_backups_to_the_nodes() {
    let mut world = World::new();
    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version: FALLBACKS_VERSION - 1 }));
    world.create(service("web"));
    world.create(pod("a", "web", "10.1.0.1"));
    world.create(pod("b", "web", "10.1.0.2"));
    annotate(&mut world, Kind::Pod, "a", PRIORITY, "1");
    assert_eq!(marks(&world), ["", ""]);
    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version: FALLBACKS_VERSION }));
    assert_eq!(marks(&world), ["", "/backup/0"]);
}

#[test]
fn local_address_follows_the_best_tier_that_can_be_served() {
    let mut world = tiered("Layer2", "Local");
    assert_eq!(held(&world, "web").backups, ["n2", "n3"]);
    connect(&mut world, 1, |support| support.unserved_services = vec!["default/web".into()]);
    assert_eq!(held(&world, "web").nodes, ["n2"]);
    connect(&mut world, 2, |support| support.fallbacks = false);
    assert_eq!(held(&world, "web").nodes, ["n3"], "an older agent would not use its backup");
    connect(&mut world, 1, |_| {});
    assert_eq!(held(&world, "web").nodes, ["n1"]);
}

#[test]
fn backup_keeps_an_address_only_from_a_primary_that_fails_unawares() {
    let mut world = tiered("Layer2", "Local");
    for (holder_answered, owner) in [(false, "n1"), (true, "n2")] {
        take_over(&mut world, "n2", holder_answered);
        assert_eq!(held(&world, "web").nodes, [owner]);
    }
    for (is_ready, owner) in [(false, "n2"), (true, "n1")] {
        world.report("n1", |report| report.ready = is_ready);
        assert_eq!(held(&world, "web").nodes, [owner]);
    }
}

#[test]
fn routed_address_moves_only_when_its_host_is_dead() {
    for (policy, next) in [("Cluster", "n3"), ("Local", "n2")] {
        let mut world = tiered("Routed", policy);
        silence(&mut world, "n1");
        connect(&mut world, 1, |_| {});
        assert_eq!(held(&world, "web").nodes, ["n1"]);
        world.report("n1", |report| report.ready = true);
        silence(&mut world, "n1");
        assert_eq!(held(&world, "web").nodes, ["n1"]);
        world.expire_with("n1", HostUnreachable, &[]);
        assert_eq!(held(&world, "web").nodes, [next]);
    }
}

#[test]
fn hook_runs_again_after_a_node_has_stood_in() {
    for (policy, owner) in [("Cluster", "n2"), ("Local", "n1")] {
        let mut world = tiered("Routed", policy);
        let generation = held(&world, "web").generation;
        take_over(&mut world, "n2", false);
        assert_eq!(held(&world, "web").nodes, [owner]);
        assert!(held(&world, "web").generation > generation);
    }
}

#[test]
fn floating_address_needs_a_hook_once_any_node_has_one() {
    let mut world = tiered("Routed", "Cluster");
    for number in 1..=3 {
        connect(&mut world, number, |support| support.address_hook = Some(false));
    }
    assert_eq!(held(&world, "web").nodes, ["n1"], "a routing daemon needs none");
    connect(&mut world, 2, |support| support.address_hook = Some(true));
    assert_eq!(held(&world, "web").nodes, ["n2"]);
    world.expire("n2");
    assert_eq!(held(&world, "web").nodes, [""; 0]);
}

#[test]
fn floating_address_on_an_interface_is_not_the_nodes_own() {
    let mut world = World::newest();
    world.node_up("n1", "192.168.0.1");
    let mut host = announcing(&[("eth0", LAN)]);
    host.addresses = vec![ADDRESS.into()];
    world.run(report("n1", host.clone()));
    let mut with_primary = pool("Routed");
    with_primary.spec.as_mut().unwrap().addresses.push("192.168.0.1".into());
    for refused in [pool("Layer2"), with_primary] {
        let (_, message) = world.expect_rejection(create_command(refused));
        assert!(message.contains("the address of node"), "{message}");
    }
    world.create(pool("Routed"));
    world.create(load_balancer("web", &[], |_| {}));
    world.run(report("n1", host));
    assert_eq!(held(&world, "web").ip, ADDRESS);
    assert!(world.node("n1").status.unwrap().addresses.iter().all(|entry| entry.address != ADDRESS));
}
