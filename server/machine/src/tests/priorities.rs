//! Tests of backup endpoints, preferred nodes, moves on request, and cordons.

use super::successors::{LAN, cluster, held};
use super::*;
use crate::version::PRIORITIES_VERSION;
use fairlead_proto::internal::v1::NodeOutage::HostUnreachable;
use fairlead_proto::model::annotations::{ACTIVE_ENDPOINTS, DRAIN, MOVE_TO, PREFERRED_NODES, PRIORITY, WEIGHT};

fn annotated(world: &World, kind: Kind, name: &str, annotation: &str, value: &str) -> Object {
    let change = |metadata: &mut ObjectMeta| metadata.annotations.extend(labels(&[(annotation, value)]));
    change_metadata(&world.get(kind, name).unwrap(), change)
}

pub(super) fn annotate(world: &mut World, kind: Kind, name: &str, annotation: &str, value: &str) {
    world.update(annotated(world, kind, name, annotation, value));
}

fn cordon(world: &mut World, name: &str, is_cordoned: bool) {
    let mut node = world.node(name);
    node.spec.get_or_insert_default().unschedulable = is_cordoned;
    world.update(node);
}

/// Pod `c` is the backup of `a` and `b`. Each is on the node of its own name.
pub(super) fn with_backup() -> World {
    let mut world = World::newest();
    world.create(service("web"));
    for (number, name) in (1..).zip(["a", "b", "c"]) {
        world.node_up(name, &format!("192.168.0.{number}"));
        world.create(pod_on(name, name, "web", &format!("10.1.0.{number}")));
    }
    annotate(&mut world, Kind::Pod, "c", PRIORITY, "-1");
    world
}

/// Returns the pods that some node might send new connections to.
pub(super) fn usable(world: &World) -> String {
    let record = world.get(Kind::Endpoints, "web").unwrap();
    let endpoints = record.as_endpoints().unwrap().endpoints.iter();
    endpoints.filter(|it| it.ready || it.serving || (it.unreachable && !it.standby)).map(|it| &*it.pod_name).collect()
}

#[test]
fn highest_tier_with_a_ready_endpoint_is_active() {
    let mut world = with_backup();
    assert_eq!(usable(&world), "ab");
    for (pod, is_ready, expected) in [("a", false, "b"), ("b", false, "c"), ("a", true, "a")] {
        world.report(pod, |report| report.ready = is_ready);
        assert_eq!(usable(&world), expected);
    }
    annotate(&mut world, Kind::Pod, "a", WEIGHT, "0");
    assert_eq!(usable(&world), "c");
    annotate(&mut world, Kind::Service, "web", ACTIVE_ENDPOINTS, "all");
    assert_eq!(usable(&world), "ac");
}

#[test]
fn each_port_has_its_own_tier() {
    let mut world = World::newest();
    let named = |name, number| ServicePort { target_port: by_name(name), ..port(name, number) };
    world.create(service_with("web", |spec| spec.ports = vec![named("http", 80), named("admin", 81)]));
    for (number, name, port) in [(1, "a", "http"), (2, "b", "http"), (3, "c", "admin")] {
        let mut pod = pod(name, "web", &format!("10.1.0.{number}"));
        pod.spec.as_mut().unwrap().containers[0].ports = vec![container_port(port, 8080, "TCP")];
        world.create(pod);
    }
    annotate(&mut world, Kind::Pod, "b", PRIORITY, "1");
    assert_eq!(usable(&world), "bc");
}

#[test]
fn service_for_finding_peers_has_no_tiers() {
    let mut world = with_backup();
    let mut service = world.service("web");
    service.spec.as_mut().unwrap().publish_not_ready_addresses = true;
    world.update(service);
    assert_eq!(usable(&world), "abc");
}

#[test]
fn single_endpoint_stays_active_until_it_fails() {
    let mut world = with_backup();
    annotate(&mut world, Kind::Service, "web", ACTIVE_ENDPOINTS, "one");
    for (pod, is_ready, expected) in [("c", true, "a"), ("a", false, "b"), ("b", false, "c"), ("a", true, "c")] {
        world.report(pod, |report| report.ready = is_ready);
        assert_eq!(usable(&world), expected);
    }
    world.create(service_with("twin", |spec| spec.selector = labels(&[("app", "web")])));
    annotate(&mut world, Kind::Service, "twin", ACTIVE_ENDPOINTS, "one");
    assert_eq!(world.endpoints("twin"), world.endpoints("web"), "a second Service has the same writer");
    for node in ["c", "a"] {
        cordon(&mut world, node, true);
        assert_eq!(usable(&world), "a", "terminating endpoints do not share the connections either");
    }
    for node in ["c", "a"] {
        world.expire_with(node, HostUnreachable, &[]);
        assert_eq!(usable(&world), "a", "nor do unreachable ones");
    }
}

#[test]
fn large_service_gains_and_loses_its_tiers() {
    let mut world = with_backup();
    annotate(&mut world, Kind::Pod, "c", PRIORITY, "0");
    for number in 1..40 {
        world.create(pod(&format!("p{number}"), "web", &format!("10.2.0.{number}")));
    }
    let all = usable(&world);
    for (priority, expected) in [("1", "p7"), ("0", all.as_str())] {
        annotate(&mut world, Kind::Pod, "p7", PRIORITY, priority);
        assert_eq!(usable(&world), expected);
    }
}

#[test]
fn address_returns_to_its_preferred_node_only_on_request() {
    for mode in ["Layer2", "Routed"] {
        let mut world = cluster(6, "192.0.2.200");
        world.update(address_pool_with("lan", &["192.0.2.200"], |spec| {
            (spec.mode, spec.single_owner) = (mode.into(), true);
            spec.preferred_nodes = vec!["n2".into()];
        }));
        world.create(load_balancer("a", &[(PREFERRED_NODES, "absent,n5,n3")], |_| {}));
        assert_eq!(held(&world, "a").nodes, ["n5"]);
        world.expire("n5");
        let (_, message) = world.expect_rejection(update_command(annotated(&world, Kind::Service, "a", MOVE_TO, "n5")));
        assert!(message.contains("node n5 cannot take 192.0.2.200"), "{message}");
        world.successor_up("n5", LAN, &[]);
        assert_eq!(held(&world, "a").nodes, ["n3"]);

        for (requested, expected) in [("", "n5"), ("", "n5"), ("n6", "n6")] {
            annotate(&mut world, Kind::Service, "a", MOVE_TO, requested);
            let manifest = fairlead_proto::manifest::render(&world.get(Kind::Service, "a").unwrap());
            assert_eq!(manifest["status"]["loadBalancer"]["ingress"][0]["nodes"][0], expected);
            assert_eq!(manifest["metadata"]["annotations"].get(MOVE_TO), None);
            assert_eq!(fairlead_proto::manifest::decode(&manifest).unwrap().unknown, [""; 0]);
        }
        world.delete(Kind::Service, "a");
        world.create(load_balancer("b", &[], |_| {}));
        assert_eq!(held(&world, "b").nodes, ["n2"]);
    }
}

#[test]
fn only_a_new_cordon_drains() {
    let is_drained = |world: &World| world.node("a").metadata.unwrap().annotations.contains_key(DRAIN);
    let mut world = World::new();
    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version: PRIORITIES_VERSION - 1 }));
    world.node_up("a", "192.168.0.1");
    cordon(&mut world, "a", true);
    let early = load_balancer("a", &[(ACTIVE_ENDPOINTS, "one")], |_| {});
    assert_eq!(world.expect_rejection(create_command(early)).0, Code::Unsupported);

    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version: PRIORITIES_VERSION }));
    annotate(&mut world, Kind::Node, "a", "example.com/note", "x");
    assert!(!is_drained(&world));
    for is_cordoned in [false, true, false] {
        cordon(&mut world, "a", is_cordoned);
        assert_eq!(is_drained(&world), is_cordoned);
    }
    annotate(&mut world, Kind::Node, "a", DRAIN, "true");
    assert!(world.node("a").spec.unwrap().unschedulable, "kubectl shows every drain");

    let mut repeated = world.node("a");
    repeated.spec.as_mut().unwrap().unschedulable = false;
    repeated.metadata.as_mut().unwrap().annotations = [(DRAIN.to_owned(), "true".to_owned())].into();
    world.update(repeated);
    assert!(is_drained(&world), "a client that knows only the mark can repeat its write");
    cordon(&mut world, "a", false);
    assert!(world.node("a").metadata.unwrap().annotations.is_empty());
}

#[test]
fn only_a_drain_that_the_node_has_begun_is_marked_as_its_own() {
    let mut world = with_backup();
    let cordon_as = |world: &mut World, by: &str, is_cordoned: bool| {
        let mut node = world.node("a");
        node.spec.get_or_insert_default().unschedulable = is_cordoned;
        let entry = fairlead_proto::internal::v1::Entry {
            at_ms: world.now_ms,
            by: by.to_owned(),
            command: Some(fairlead_proto::internal::v1::Command { kind: Some(update_command(node)) }),
            ..Default::default()
        };
        assert_eq!(world.run_entry(entry).outcome.rejection, None);
        world.node("a").metadata.unwrap().annotations.contains_key(crate::internal::DRAINED_BY_ITSELF)
    };
    assert!(cordon_as(&mut world, "node:a", true));
    assert!(!cordon_as(&mut world, "user:a", false));
    let since = |world: &World| world.node("a").metadata.unwrap().annotations.remove(crate::internal::DRAINED_SINCE);
    assert_eq!(since(&world), None);
    assert!(!cordon_as(&mut world, "user:a", true));
    let began = since(&world);
    assert!(began.is_some());
    assert!(!cordon_as(&mut world, "node:a", true), "the user's drain stays the user's");
    assert_eq!(since(&world), began);
}
