//! Services with many pods.

use super::*;
use crate::fixtures::large::{self, SERVICE, numbered_pod};
use crate::version::OPERATIONS_VERSION;
use proptest::prelude::*;

fn record(world: &World) -> Endpoints {
    world.get(Kind::Endpoints, SERVICE).unwrap().as_endpoints().unwrap().clone()
}

fn at_version(version: u32) -> World {
    let mut world = World::new();
    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version }));
    world
}

#[test]
fn record_becomes_large_and_small_again() {
    let mut world = World::newest().with_large_service(32);
    assert!(!record(&world).large);
    world.create(numbered_pod(32));
    assert!(record(&world).large);
    for number in 0..17 {
        assert!(record(&world).large, "with {} pods", 33 - number);
        let key = Some(key(Kind::Pod, &format!("p{number}")).to_wire());
        world.run(command::Kind::Delete(Delete { key, grace_period_seconds: Some(0), ..Delete::default() }));
    }
    assert_eq!((record(&world).large, record(&world).endpoints.len()), (false, 16));
}

#[test]
fn existing_record_is_converted_by_its_first_change_after_the_upgrade() {
    let mut world = at_version(OPERATIONS_VERSION - 1).with_large_service(50);
    let before = record(&world);
    assert_eq!((before.large, world.snapshot.meta().format_version), (false, 1));
    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version: OPERATIONS_VERSION }));
    assert_eq!(record(&world), before);
    world.report("p7", |pod| pod.ready = false);
    world.report("p7", |pod| pod.ready = true);
    assert_eq!((record(&world).large, record(&world).endpoints), (true, before.endpoints));
    invariants::check_record_round_trip(&world.snapshot);
}

#[test]
fn client_cannot_make_a_record_large() {
    for mut world in [World::new(), World::newest()] {
        let written = world.create(Endpoints { metadata: Some(metadata("db")), large: true, ..Endpoints::default() });
        assert!(!written.as_endpoints().unwrap().large);
    }
}

#[test]
fn record_without_a_selector_is_no_longer_large() {
    let mut world = World::newest().with_large_service(40);
    let mut service = world.service(SERVICE);
    service.spec.as_mut().unwrap().selector.clear();
    world.update(service);
    let record = record(&world);
    assert_eq!((record.large, record.derived, record.endpoints.len()), (false, false, 40));
}

#[test]
fn pod_change_stores_the_same_bytes_at_any_size() {
    let stored_bytes = |pods| {
        let mut world = World::newest().with_large_service(pods);
        let mut unready = world.pod("p7");
        unready.status.as_mut().unwrap().conditions.clear();
        let command = Some(Command { kind: Some(status_command(unready)) });
        let applied = world.snapshot.apply_partial(Entry { at_ms: world.now_ms, command, ..Entry::default() });
        let [_, change] = applied.changes.as_slice() else { panic!("{:?}", applied.changes) };
        for version in [&change.old, &change.new] {
            assert_eq!(version.as_ref().unwrap().as_endpoints().unwrap().endpoints.len(), 1);
        }
        assert_eq!(change.complete_new().unwrap().as_endpoints().unwrap().endpoints.len(), pods);
        change.encode_stored().len()
    };
    assert_eq!(stored_bytes(100), stored_bytes(2_000));
}

#[test]
fn endpoints_are_counted_by_node() {
    let mut world = World::newest().with_large_service(60);
    let hosts = |world: &World| world.state().endpoint_hosts(&key(Kind::Endpoints, SERVICE)).on_node("n1", false);
    assert_eq!((hosts(&world).ready, hosts(&world).serving), (20, 20));
    world.report("p1", |pod| pod.ready = false);
    assert_eq!(hosts(&world).ready, 19);
    world.expire("n1");
    assert_eq!(hosts(&world).ready, 0);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, max_shrink_iters: 200, ..ProptestConfig::default() })]

    #[test]
    fn invariants_hold_for_a_large_service((pods, commands) in large::scenarios()) {
        let mut world = World::newest().with_large_service(pods);
        for command in commands {
            world.run(command);
        }
        invariants::check_record_round_trip(&world.snapshot);
    }
}
