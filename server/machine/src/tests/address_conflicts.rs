//! Tests for probing new addresses, and for addresses that another machine uses.

use super::successors::{LAN, MAC, cluster, held, observation, report_from};
use super::*;
use crate::address_reports::is_news;
use fairlead_proto::model::annotations::{ALLOW_SHARED_IP, LOAD_BALANCER_IPS};
use fairlead_proto::v1::AddressObservation::{self, InUse, Unused};
use fairlead_proto::v1::{AddressAssignment, AddressReport};

fn create(world: &mut World, name: &str) {
    world.create(load_balancer(name, &[], |_| {}));
}

/// Applies a report from the owner of a Service's address.
fn observe(world: &mut World, service: &str, seen: AddressObservation) -> Applied {
    let assignment = held(world, service);
    world.run(report_from(&assignment.nodes[0], observation(&assignment, seen)))
}

fn condition_of(world: &World, service: &str, name: &str) -> Condition {
    condition(&world.service(service).status.unwrap().conditions, name).unwrap().clone()
}

/// Returns the last byte of a Service's address and the reason of its `AddressAnnounced` condition.
fn summary(world: &World, service: &str) -> String {
    let number = held(world, service).ip.replace("192.0.2.", "");
    format!("{number} {}", condition_of(world, service, "AddressAnnounced").reason)
}

#[test]
fn new_address_is_probed_once() {
    let mut world = cluster(0, "192.0.2.200");
    create(&mut world, "a");
    assert!(!held(&world, "a").probing);
    for node in ["n1", "n2"] {
        world.successor_up(node, LAN, &[]);
    }
    assert_eq!(summary(&world, "a"), "200 AddressProbing");
    assert!(!is_news(world.state(), "n2", &observation(&held(&world, "a"), Unused)), "only the owner probes");
    observe(&mut world, "a", Unused);
    assert!(!is_news(world.state(), "n1", &observation(&held(&world, "a"), Unused)));
    for node in ["n1", "n2"] {
        assert_eq!(summary(&world, "a"), "200 Announced");
        world.expire(node);
    }
    world.node_up("n1", "192.168.0.1");
    assert_eq!(summary(&world, "a"), "200 Announced");
}

#[test]
fn owner_that_cannot_probe_announces_at_once() {
    let mut world = cluster(1, "192.0.2.200");
    create(&mut world, "a");
    observe(&mut world, "a", InUse);
    world.announcer_up("n2", "192.168.0.2", LAN);
    world.expire("n1");
    assert_eq!(summary(&world, "a"), "200 Announced");
    assert_eq!(observe(&mut world, "a", InUse).changes, []);
}

#[test]
fn address_in_use_is_skipped_by_every_service_while_others_are_free() {
    let mut world = cluster(2, "192.0.2.200-192.0.2.202");
    create(&mut world, "a");
    observe(&mut world, "a", InUse);
    assert_eq!(summary(&world, "a"), "201 AddressProbing");
    let message = format!("192.0.2.201 from pool lan (skipped 192.0.2.200 in use by {MAC})");
    assert_eq!(condition_of(&world, "a", "AddressAssigned").message, message);
    observe(&mut world, "a", Unused);
    world.snapshot = Snapshot::from_records(world.snapshot.records()).unwrap();
    create(&mut world, "b");
    create(&mut world, "c");
    assert_eq!([summary(&world, "b"), summary(&world, "c")], ["202 AddressProbing", "200 AddressProbing"]);
    observe(&mut world, "c", Unused);
    assert_eq!(condition_of(&world, "a", "AddressAssigned").message, "192.0.2.201 from pool lan");
}

#[test]
fn skipping_ends_when_every_address_is_in_use_and_resumes_when_one_is_free() {
    let mut world = cluster(2, "192.0.2.200-192.0.2.205");
    for name in ["a", "b", "c"] {
        create(&mut world, name);
    }
    observe(&mut world, "c", Unused);
    let changes: Vec<bool> =
        ["a", "b"].repeat(4).into_iter().map(|name| !observe(&mut world, name, InUse).changes.is_empty()).collect();
    assert_eq!(changes, [true, true, true, true, true, false, false, false]);
    assert_eq!([summary(&world, "a"), summary(&world, "b")], ["205 AddressConflict", "204 AddressConflict"]);
    assert!(condition_of(&world, "a", "AddressAnnounced").message.contains(MAC));
    world.delete(Kind::Service, "c");
    assert_eq!([summary(&world, "a"), summary(&world, "b")], ["202 AddressProbing", "204 AddressConflict"]);
    world.update(address_pool("lan", &["192.0.2.200-192.0.2.206"]));
    assert_eq!(summary(&world, "b"), "206 AddressProbing");
}

#[test]
fn skipping_ends_in_a_huge_pool() {
    let mut world = cluster(1, "198.18.0.0/16");
    create(&mut world, "a");
    let reports = (0..1_000).take_while(|_| !observe(&mut world, "a", InUse).changes.is_empty()).count();
    assert_eq!((reports, held(&world, "a").skipped.len()), (257, 256));
    assert!(condition_of(&world, "a", "AddressAssigned").message.ends_with(", and 253 more)"));
}

#[test]
fn requested_shared_and_established_addresses_stay() {
    let mut world = cluster(2, "192.0.2.200-192.0.2.210");
    world.create(load_balancer("requested", &[(LOAD_BALANCER_IPS, "192.0.2.200")], |_| {}));
    for (name, number) in [("shared", 80), ("partner", 81)] {
        world.create(load_balancer(name, &[(ALLOW_SHARED_IP, "k")], |spec| spec.ports = vec![port("", number)]));
    }
    create(&mut world, "established");
    observe(&mut world, "established", Unused);
    for (name, number) in [("requested", 200), ("shared", 201), ("established", 202)] {
        observe(&mut world, name, InUse);
        assert_eq!(summary(&world, name), format!("{number} AddressConflict"));
        assert_eq!(held(&world, name).probing, name != "established");
    }
    for (name, number) in [("requested", 200), ("established", 202)] {
        observe(&mut world, name, Unused);
        assert_eq!(summary(&world, name), format!("{number} Announced"));
    }
    world.delete(Kind::Service, "partner");
    assert_eq!(summary(&world, "shared"), "203 AddressProbing");
}

#[test]
fn invalid_reports_and_client_writes_change_nothing() {
    let mut world = cluster(2, "192.0.2.200-192.0.2.210");
    create(&mut world, "a");
    let stored = world.service("a");
    let valid = observation(&stored.assignments[0], InUse);
    let macs = ["", "02:00:5e:00:53", "02-00-5e-00-53-01", "02:00:5e:00:53:0\n", "02:00:5e:00:53:é"];
    let invalid = [
        AddressReport { ip: "192.0.2.201".into(), ..valid.clone() },
        AddressReport { ip: "a".into(), ..valid.clone() },
        AddressReport { generation: valid.generation + 1, ..valid.clone() },
        AddressReport { observation: 9, ..valid.clone() },
    ];
    for report in invalid.into_iter().chain(macs.map(|mac| AddressReport { mac: mac.into(), ..valid.clone() })) {
        assert_eq!(world.run(report_from("n1", report.clone())).changes, [], "{report:?}");
    }
    let forged = AddressAssignment { probing: false, generation: 1, successors: Vec::new(), ..held(&world, "a") };
    let forged = Service { assignments: vec![forged], ..stored.clone() };
    world.run(status_command(forged.clone()));
    world.update(forged.clone());
    assert_eq!(world.service("a"), stored);
    world.delete(Kind::Service, "a");
    world.create(forged);
    assert_eq!(summary(&world, "a"), "200 AddressProbing");
}
