//! Tests for the choice of the nodes that announce an address.

use super::*;
use fairlead_proto::internal::v1::NodeOutage;
use fairlead_proto::model::annotations::{ALLOW_SHARED_IP, DRAIN};
use fairlead_proto::v1::AddressPoolSpec;

const LAN: &str = "192.0.2.0/24";

/// Returns a cluster with a pool and the nodes n1 to n3, all in the pool's subnet.
fn cluster(change: impl FnOnce(&mut AddressPoolSpec)) -> World {
    let mut world = World::newest();
    for node in 1..=3 {
        world.announcer_up(&format!("n{node}"), &format!("192.0.2.{node}"), LAN);
    }
    world.create(address_pool_with("lan", &["192.0.2.200-192.0.2.210"], change));
    world
}

fn nodes(world: &World, service: &str) -> String {
    world.service(service).assignments[0].nodes.join(",")
}

fn announced(world: &World, service: &str) -> Condition {
    condition(&world.service(service).status.unwrap().conditions, "AddressAnnounced").unwrap().clone()
}

pub(super) fn set_drained(world: &mut World, node: &str, drained: bool) {
    let annotations = if drained { labels(&[(DRAIN, "true")]) } else { labels(&[]) };
    world.update(change_metadata(&world.get(Kind::Node, node).unwrap(), |metadata| metadata.annotations = annotations));
}

#[test]
fn addresses_are_spread_and_move_only_when_their_owner_fails() {
    let mut world = cluster(|_| {});
    let names = ["a", "b", "c", "d"];
    for name in names {
        world.create(load_balancer(name, &[], |_| {}));
    }
    assert_eq!(names.map(|name| nodes(&world, name)), ["n1", "n2", "n3", "n1"]);
    assert_eq!(announced(&world, "a").message, "192.0.2.200 from node n1");
    let applied = world.expire_with("n1", NodeOutage::AgentSilent, &[]);
    assert_eq!(applied.changes.len(), 3, "the Node and its two Services");
    world.node_up("n1", "192.0.2.1");
    assert_eq!(names.map(|name| nodes(&world, name)), ["n2", "n2", "n3", "n3"]);
    world.expire_with("n2", NodeOutage::HostUnreachable, &["n3"]);
    assert_eq!(names.map(|name| nodes(&world, name)), ["n3"; 4], "a witness is known to be alive");
    world.delete(Kind::Node, "n3");
    assert_eq!(names.map(|name| nodes(&world, name)), ["n1"; 4]);
    world.expire("n1");
    assert_eq!(announced(&world, "a").reason, "NoEligibleNode");
    world.node_up("n2", "192.0.2.2");
    assert_eq!(names.map(|name| nodes(&world, name)), ["n2"; 4]);
}

#[test]
fn drained_owner_hands_over_unless_it_is_the_last() {
    let mut world = cluster(|_| {});
    world.create(load_balancer("a", &[], |_| {}));
    for (node, owner) in [("n1", "n2"), ("n2", "n3"), ("n3", "n3")] {
        set_drained(&mut world, node, true);
        assert_eq!(nodes(&world, "a"), owner);
    }
    set_drained(&mut world, "n2", false);
    assert_eq!(nodes(&world, "a"), "n2");
}

#[test]
fn owner_outside_the_subnet_yields_to_a_node_inside_it() {
    let mut world = cluster(|_| {});
    world.create(load_balancer("a", &[], |_| {}));
    for (node, subnet, owner) in [
        ("n1", "10.0.0.0/24", "n2"),
        ("n2", "10.0.0.0/24", "n3"),
        ("n3", "10.0.0.0/24", "n3"),
        ("n2", LAN, "n2"),
        ("n1", LAN, "n2"),
    ] {
        world.run(report(node, announcing(&[("eth0", subnet)])));
        assert_eq!(nodes(&world, "a"), owner, "after {node} reported {subnet}");
    }
}

#[test]
fn owner_needs_the_labels_and_an_interface_of_the_pool() {
    let mut world = cluster(|spec| {
        spec.node_selector = labels(&[("kubernetes.io/hostname", "n3")]);
        spec.interfaces = vec!["eth1".into()];
    });
    world.create(load_balancer("a", &[], |_| {}));
    for (node, owner) in [("n2", ""), ("n3", "n3")] {
        world.run(report(node, announcing(&[("eth1", LAN)])));
        assert_eq!(nodes(&world, "a"), owner);
    }
    world.run(report("n3", Default::default()));
    assert_eq!(nodes(&world, "a"), "", "the agent no longer announces addresses");
    world.update(address_pool("lan", &["192.0.2.200"]));
    assert_eq!(nodes(&world, "a"), "n1");
}

#[test]
fn shared_address_goes_to_a_node_with_endpoints_of_the_most_services() {
    let mut world = cluster(|_| {});
    let local = |name: &str, number: i32| {
        load_balancer(name, &[(ALLOW_SHARED_IP, "k")], |spec| {
            spec.external_traffic_policy = "Local".into();
            spec.ports = vec![port("", number)];
        })
    };
    world.create(pod_on("n2", "a2", "a", "10.1.2.1"));
    world.create(pod_on("n3", "a3", "a", "10.1.3.1"));
    world.create(local("a", 80));
    assert_eq!(nodes(&world, "a"), "n2");
    world.create(local("b", 81));
    assert_eq!([nodes(&world, "a"), nodes(&world, "b")], ["n2", "n2"]);
    assert_eq!([announced(&world, "a").reason, announced(&world, "b").reason], ["Announced", "NoEligibleNode"]);
    world.create(pod_on("n3", "b3", "b", "10.1.3.2"));
    world.create(pod_on("n2", "b2", "b", "10.1.2.2"));
    assert_eq!([nodes(&world, "a"), nodes(&world, "b")], ["n3", "n3"]);
    world.report("a3", |report| report.ready = false);
    assert_eq!([nodes(&world, "a"), nodes(&world, "b")], ["n2", "n2"]);
}

#[test]
fn shared_address_stays_when_a_service_loses_its_last_endpoint_and_follows_its_return() {
    let mut world = cluster(|_| {});
    world.create(pod_on("n3", "mail3", "mail", "10.1.3.1"));
    world.create(load_balancer("web", &[(ALLOW_SHARED_IP, "k")], |_| {}));
    world.create(load_balancer("mail", &[(ALLOW_SHARED_IP, "k")], |spec| {
        spec.external_traffic_policy = "Local".into();
        spec.ports = vec![port("", 25)];
    }));
    assert_eq!(nodes(&world, "web"), "n3");
    world.report("mail3", |report| report.ready = false);
    assert_eq!(nodes(&world, "web"), "n3");
    assert_eq!([announced(&world, "web").status, announced(&world, "mail").status], ["True", "False"]);
    world.create(pod_on("n2", "mail2", "mail", "10.1.2.1"));
    assert_eq!([nodes(&world, "web"), announced(&world, "mail").status], ["n2", "True"]);
}

#[test]
fn address_lists_each_former_owner_once_and_the_latest_first() {
    let mut world = cluster(|_| {});
    world.create(load_balancer("a", &[], |_| {}));
    let mut history = Vec::new();
    for _ in 0..3 {
        let owner = nodes(&world, "a");
        set_drained(&mut world, &owner, true);
        set_drained(&mut world, &owner, false);
        let service = world.get(Kind::Service, "a").unwrap();
        let formers = service.as_service().unwrap().assignments[0].former_owners.iter();
        history.push(formers.map(|former| former.node.as_str()).collect::<Vec<_>>().join(","));
    }
    assert_eq!(history, ["n1", "n2", "n1"]);
    set_drained(&mut world, "n1", true);
    set_drained(&mut world, "n2", true);
    let service = world.get(Kind::Service, "a").unwrap();
    let formers = &service.as_service().unwrap().assignments[0].former_owners;
    assert_eq!(Vec::from_iter(formers.iter().map(|former| &former.node)), ["n2", "n1"]);
}

#[test]
fn routed_address_is_exported_by_up_to_eight_nodes() {
    let mut world = cluster(|spec| spec.mode = "Routed".into());
    world.create(load_balancer("a", &[], |_| {}));
    assert_eq!(announced(&world, "a").message, "192.0.2.200 from nodes n1, n2, n3");
    assert!(!world.state().owns_addresses("n1"));
    for node in 4..=9 {
        world.announcer_up(&format!("n{node}"), &format!("10.0.0.{node}"), "10.0.0.0/24");
    }
    assert_eq!(nodes(&world, "a"), "n1,n2,n3,n4,n5,n6,n7,n8");
    set_drained(&mut world, "n1", true);
    set_drained(&mut world, "n1", false);
    assert_eq!(nodes(&world, "a"), "n2,n3,n4,n5,n6,n7,n8,n9");
    world.update(address_pool("lan", &["192.0.2.200"]));
    assert_eq!(nodes(&world, "a"), "n2");
}
