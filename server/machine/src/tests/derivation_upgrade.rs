//! The derivation rules of machine version 12, and the upgrade to them.

use super::*;
use crate::derive::{ADDRESS_CONFLICT, has_condition};
use crate::fixtures::large::SERVICE;
use crate::version::RECORDS_VERSION;
use fairlead_proto::manifest;
use fairlead_proto::v1::PodIp;

fn set_version(world: &mut World, version: u32) -> Applied {
    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version }))
}

fn before_upgrade(cidr: &str) -> World {
    let mut world = World::with_ranges(cidr, (30_000, 32_767));
    set_version(&mut world, RECORDS_VERSION - 1);
    world.node_up("n1", "192.168.0.1");
    world.node_up("n2", "192.168.0.2");
    world
}

fn upgrade(world: &mut World) -> Applied {
    let applied = set_version(world, RECORDS_VERSION);
    invariants::check_record_round_trip(&world.snapshot);
    invariants::check_replay(world);
    applied
}

fn pod_at(node: &str, name: &str, addresses: &[&str]) -> Pod {
    let mut pod = pod_on(node, name, "web", addresses[0]);
    pod.status.as_mut().unwrap().pod_ips = addresses.iter().map(|ip| PodIp { ip: (*ip).into() }).collect();
    pod
}

fn record(world: &World, name: &str) -> Endpoints {
    world.get(Kind::Endpoints, name).unwrap().as_endpoints().unwrap().clone()
}

#[test]
fn single_stack_service_gets_only_addresses_of_its_family() {
    for (cidr, expected) in [("10.96.0.0/12", "10.1.0.2:80/TCP"), ("fd00:96::/112", "fd00:1::1:80/TCP")] {
        let mut world = before_upgrade(cidr);
        world.create(service("web"));
        world.create(pod_at("n1", "p", &["fd00:1::1"]));
        world.create(pod_at("n1", "q", &["10.1.0.2"]));
        assert_eq!(world.endpoints("web").len(), 2);
        upgrade(&mut world);
        assert_eq!(world.endpoints("web"), [expected]);
    }
}

#[test]
fn second_address_is_served_and_checked_for_conflicts() {
    let mut world = before_upgrade("10.96.0.0/12");
    world.create(service("web"));
    world.create(pod_at("n1", "a", &["fd00:1::1", "10.1.0.1"]));
    world.create(pod_at("n2", "b", &["fd00:1::1", "10.1.0.2"]));
    world.create(pod_at("n2", "c", &["10.1.0.1"]));
    let in_conflict = |world: &World| {
        ["a", "b", "c"].map(|name| has_condition(&world.pod(name).status.unwrap().conditions, ADDRESS_CONFLICT))
    };
    assert_eq!(world.endpoints("web"), ["10.1.0.1:80/TCP", "fd00:1::1:80/TCP"]);
    assert_eq!(in_conflict(&world), [false, true, false]);
    upgrade(&mut world);
    assert_eq!(world.endpoints("web"), ["10.1.0.1:80/TCP", "10.1.0.2:80/TCP"]);
    assert_eq!(in_conflict(&world), [true, false, false], "the pod that was served at the address keeps it");
    let key = Some(key(Kind::Pod, "c").to_wire());
    world.run(command::Kind::Delete(Delete { key, grace_period_seconds: Some(0), ..Delete::default() }));
    assert_eq!(record(&world, "web").endpoints[0].pod_name, "a");
}

#[test]
fn empty_ipv6_service_has_an_ipv6_slice() {
    let mut world = before_upgrade("fd00:96::/112");
    world.create(service("web"));
    upgrade(&mut world);
    assert_eq!(manifest::render_slices(&record(&world, "web"))[0]["addressType"], "IPv6");
}

#[test]
fn upgrade_writes_only_the_endpoints_that_change() {
    let mut world = before_upgrade("10.96.0.0/12");
    let selecting_web = |name: &str, change: &dyn Fn(&mut ServiceSpec)| {
        service_with(name, |spec| {
            spec.selector = labels(&[("app", "web")]);
            change(spec);
        })
    };
    world.create(service("web"));
    world.create(selecting_web("near", &|spec| spec.traffic_distribution = Some("PreferSameNode".into())));
    world.create(selecting_web("named", &|spec| spec.ports[0].target_port = by_name("http")));
    world.create(pod_at("n1", "p", &["10.1.0.1"]));
    let has_hints =
        |world: &World| manifest::render_slices(&record(world, "near"))[0]["endpoints"][0].get("hints").is_some();
    let has_subsets = |world: &World| manifest::render(&record(world, "named").into()).get("subsets").is_some();
    assert_eq!((has_hints(&world), has_subsets(&world)), (false, true));
    let written: Vec<String> = upgrade(&mut world).changes.iter().map(|change| change.key.name.clone()).collect();
    assert_eq!(written, ["named", "near"]);
    assert_eq!((has_hints(&world), has_subsets(&world)), (true, false));
}

#[test]
fn traffic_distribution_changes_every_slice_of_a_large_service() {
    let mut world = World::newest().with_large_service(120);
    let mut service = world.service(SERVICE);
    service.spec.as_mut().unwrap().traffic_distribution = Some("PreferSameZone".into());
    let changes_some_ranges = |world: &World| {
        let mut changes = world.snapshot.history.partial_after(world.state().revision() - 1).unwrap();
        changes.next().unwrap().changed_slice_ranges().is_some()
    };
    world.update(service);
    assert!(!changes_some_ranges(&world));
    world.report("p7", |pod| pod.ready = false);
    assert!(changes_some_ranges(&world), "a pod's change stays partial");
}

#[test]
fn slice_with_an_invalid_port_number_needs_the_upgrade_and_is_not_served() {
    let mut world = before_upgrade("10.96.0.0/12");
    world.create(service_with("db", |spec| spec.selector.clear()));
    let mut written = slice("db-1", "db", &["10.9.0.1"]);
    written.ports = vec![SlicePort { port: Some(65_536), ..SlicePort::default() }];
    assert_eq!(world.expect_rejection(create_command(written.clone())).0, Code::Unsupported);
    upgrade(&mut world);
    world.create(written.clone());
    world.update(written);
    assert_eq!(world.endpoints("db"), ["10.9.0.1:"]);
}
