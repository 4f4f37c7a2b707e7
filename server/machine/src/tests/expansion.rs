//! Tests for the limits on ports times pods.

use super::*;
use fairlead_proto::internal::v1::{Entry, Rejection};
use fairlead_proto::v1::{Endpoint, Endpoints};

/// Applies a command without checking the invariants, which would derive every Service in full each time.
fn run(world: &mut World, kind: command::Kind) -> Option<Rejection> {
    let entry = Entry { command: Some(Command { kind: Some(kind) }), ..Entry::default() };
    world.snapshot.apply_partial(entry).outcome.rejection
}

fn media(name: &str, ports: i32) -> Service {
    service_with(name, |spec| {
        spec.selector = labels(&[("app", "media")]);
        spec.ports = (1..=ports).map(|number| port(&format!("p{number}"), number)).collect();
    })
}

/// Returns a pod without an address, which counts but has no endpoint.
fn pending(index: u32, app: &str) -> Pod {
    Pod { status: None, ..pod(&format!("p{index}"), app, "10.1.0.1") }
}

fn create_pods(world: &mut World, indexes: std::ops::Range<u32>) {
    indexes.for_each(|index| assert_eq!(run(world, create_command(pending(index, "media"))), None));
}

#[track_caller]
fn assert_refused(world: &mut World, kind: command::Kind, text: &str) {
    let rejection = run(world, kind).expect("a rejection");
    assert!(rejection.code() == Code::Forbidden && rejection.message.contains(text), "{rejection:?}");
}

#[test]
fn service_limit_holds_in_either_order_and_when_labels_change() {
    let mut world = World::newest();
    create_pods(&mut world, 0..100);
    assert_refused(&mut world, create_command(media("a", 1_001)), "it would have 1001 ports on each of 100 pods");
    assert_eq!(run(&mut world, create_command(media("a", 1_000))), None);
    assert_refused(&mut world, update_command(media("a", 1_001)), "the limit is 100000");
    assert_refused(
        &mut world,
        create_command(pending(100, "media")),
        "service \"a\" would have 1000 ports on each of 101",
    );
    assert_eq!(run(&mut world, create_command(pending(100, "other"))), None);
    assert_refused(&mut world, update_command(pending(100, "media")), "the limit is 100000");
    assert_eq!(run(&mut world, delete_command(Kind::Pod, "p0")), None);
    assert_eq!(run(&mut world, update_command(pending(100, "media"))), None);
}

#[test]
fn namespace_limit_adds_up_its_services() {
    let mut world = World::newest();
    create_pods(&mut world, 0..100);
    for name in ["a", "b", "c", "d"] {
        assert_eq!(run(&mut world, create_command(media(name, 750))), None);
    }
    assert_refused(&mut world, create_command(media("e", 1)), "would add up to 300100; the limit is 300000");
    assert_refused(&mut world, create_command(pending(100, "media")), "would add up to 303000");
    assert_eq!(run(&mut world, delete_command(Kind::Service, "a")), None);
    create_pods(&mut world, 100..101);
}

#[test]
fn listed_endpoints_count_towards_their_namespace() {
    let mut world = World::newest();
    create_pods(&mut world, 0..100);
    for (name, ports) in [("a", 1_000), ("b", 1_000), ("c", 999)] {
        assert_eq!(run(&mut world, create_command(media(name, ports))), None);
    }
    let addresses: Vec<String> = (1..=101).map(|host| format!("10.9.0.{host}")).collect();
    let addresses: Vec<&str> = addresses.iter().map(String::as_str).collect();
    assert_refused(&mut world, create_command(slice("db-1", "db", &addresses)), "would add up to 300001");
    assert_eq!(run(&mut world, create_command(slice("db-1", "db", &addresses[1..]))), None);
    let endpoints = vec![Endpoint { address: "10.9.1.1".into(), ..Endpoint::default() }];
    let manual = Endpoints { metadata: Some(metadata("manual")), endpoints, ..Endpoints::default() };
    assert_refused(&mut world, create_command(manual.clone()), "would add up to 300001");
    assert_eq!(run(&mut world, delete_command(Kind::EndpointSlice, "db-1")), None);
    assert_eq!(run(&mut world, create_command(manual)), None);
}

#[test]
fn many_labels_count_as_ports() {
    let mut world = World::newest();
    create_pods(&mut world, 0..100);
    let mut service = media("a", 1);
    assert_eq!(run(&mut world, create_command(service.clone())), None);
    service.metadata.as_mut().unwrap().labels = (0..4_000).map(|index| (format!("l{index}"), "v".into())).collect();
    assert_refused(&mut world, update_command(service), "labels that count as");
}

#[test]
fn oversized_service_from_before_the_limits_has_no_ports_until_it_shrinks() {
    let ports =
        |world: &World| world.get(Kind::Endpoints, "a").unwrap().as_endpoints().unwrap().endpoints[0].ports.len();
    let mut world = World::new();
    assert_eq!(run(&mut world, create_command(media("a", 2_000))), None);
    assert_eq!(run(&mut world, create_command(pod("ready", "media", "10.1.0.1"))), None);
    create_pods(&mut world, 1..500);
    assert_eq!(ports(&world), 2_000);
    create_pods(&mut world, 500..502);
    assert_eq!(ports(&world), 0);
    assert_eq!(run(&mut world, command::Kind::SetMachineVersion(SetMachineVersion { version: MACHINE_VERSION })), None);
    assert_refused(&mut world, create_command(pending(502, "media")), "the limit is 100000");
    assert_refused(&mut world, update_command(media("a", 1_000)), "the limit is 100000");
    assert_eq!(run(&mut world, create_command(service("unrelated"))), None);
    assert_eq!(run(&mut world, delete_command(Kind::Pod, "p1")), None);
    assert_eq!(ports(&world), 0);
    assert_eq!(run(&mut world, delete_command(Kind::Pod, "p2")), None);
    assert_eq!(ports(&world), 2_000);
    assert_eq!(run(&mut world, update_command(media("a", 1_999))), None, "it stays editable");
}
