//! Tests for the pods that stand for a machine outside the cluster.

use super::*;
use fairlead_proto::internal::v1::NodeOutage;
use fairlead_proto::model::annotations::DRAIN;
use fairlead_proto::model::workload::{HASH, MIRROR, ORIGIN, SOURCE};
use fairlead_proto::v1::Endpoint;

const MACHINE: &str = "192.168.0.200";

/// Returns two nodes and the Service `web`, for which each of the `declaring` nodes has a workload file with `address`.
fn world_with(declaring: &[&str], address: &str) -> World {
    let mut world = World::newest();
    world.node_up("n1", "192.168.0.1");
    world.node_up("n2", "192.168.0.2");
    world.create(service("web"));
    for node in declaring {
        world.create(declared_pod(node, address));
    }
    world
}

fn declared_pod(node: &str, address: &str) -> Pod {
    let mut pod = pod_on(node, &format!("db-{node}"), "web", address);
    let annotations = [(SOURCE, "file"), (ORIGIN, "db.yaml"), (HASH, "1"), (MIRROR, "1")];
    pod.metadata.as_mut().unwrap().annotations = labels(&annotations);
    pod
}

fn unprobed_pod(node: &str) -> Pod {
    let mut pod = declared_pod(node, MACHINE);
    pod.status.as_mut().unwrap().conditions.clear();
    pod
}

fn only_endpoint(world: &World) -> Endpoint {
    let record = world.get(Kind::Endpoints, "web").unwrap();
    let [endpoint] = &record.as_endpoints().unwrap().endpoints[..] else { panic!("{record:?}") };
    endpoint.clone()
}

fn drain(world: &mut World, node: &str) {
    let mut node = world.node(node);
    node.metadata.as_mut().unwrap().annotations.insert(DRAIN.into(), "true".into());
    world.update(node);
}

#[test]
fn machine_stays_a_last_resort_whatever_happens_to_its_node() {
    let (unreachable, shutdown, lost) = (NodeOutage::HostUnreachable, NodeOutage::Shutdown, NodeOutage::Lost);
    for is_drained in [false, true] {
        for outages in [&[lost][..], &[unreachable, lost], &[shutdown, lost]] {
            let mut world = world_with(&["n1"], MACHINE);
            if is_drained {
                drain(&mut world, "n1");
            }
            for outage in outages {
                world.expire_with("n1", *outage, &[]);
                let endpoint = only_endpoint(&world);
                let is_last_resort = endpoint.unreachable && !endpoint.lost && !endpoint.terminating;
                assert!(is_last_resort, "{is_drained} {outage:?}: {endpoint:?}");
            }
        }
    }
}

#[test]
fn program_on_the_node_and_machine_that_failed_its_probe_are_lost_with_it() {
    for (address, is_ready) in [("192.168.0.1", true), (MACHINE, false)] {
        let mut world = world_with(&["n1"], address);
        world.report("db-n1", |report| report.ready = is_ready);
        world.expire("n1");
        let endpoint = only_endpoint(&world);
        assert!(endpoint.lost && !endpoint.unreachable, "{endpoint:?}");
    }
}

#[test]
fn another_node_takes_over_only_after_its_first_probe() {
    for (is_drained_first, is_ready) in [(false, true), (true, true), (true, false)] {
        let mut world = world_with(&["n1"], MACHINE);
        if is_drained_first {
            drain(&mut world, "n1");
        }
        world.create(unprobed_pod("n2"));
        drain(&mut world, "n1");
        let endpoint = only_endpoint(&world);
        assert!(endpoint.node_name == "n1" && endpoint.serving, "{endpoint:?}");

        world.report("db-n2", |report| report.ready = is_ready);
        let endpoint = only_endpoint(&world);
        assert!(endpoint.node_name == "n2" && endpoint.ready == is_ready, "{endpoint:?}");
    }
}

#[test]
fn node_in_service_keeps_the_machine_if_another_probes_first() {
    let mut world = world_with(&[], MACHINE);
    world.create(unprobed_pod("n1"));
    world.create(unprobed_pod("n2"));
    world.report("db-n2", |report| report.ready = false);
    world.report("db-n1", |_| {});
    let endpoint = only_endpoint(&world);
    assert!(endpoint.node_name == "n1" && endpoint.ready, "{endpoint:?}");
}

#[test]
fn node_that_returns_takes_over_only_after_a_probe() {
    let mut world = world_with(&["n1", "n2"], MACHINE);
    world.expire("n2");
    drain(&mut world, "n1");
    world.node_up("n2", "192.168.0.2");
    assert_eq!(only_endpoint(&world).node_name, "n1");
    world.report("db-n2", |_| {});
    assert_eq!(only_endpoint(&world).node_name, "n2");
}

#[test]
fn machine_that_was_never_probed_is_no_last_resort() {
    let mut world = world_with(&[], MACHINE);
    world.create(unprobed_pod("n1"));
    world.expire_with("n1", NodeOutage::HostUnreachable, &[]);
    let endpoint = only_endpoint(&world);
    assert!(!endpoint.serving && !endpoint.unreachable, "{endpoint:?}");
}

#[test]
fn another_node_with_the_same_file_takes_over_and_keeps_the_machine() {
    let mut world = world_with(&["n1", "n2"], MACHINE);
    let served_by = |world: &World| Some(only_endpoint(world)).filter(|it| it.ready).map(|it| it.node_name);
    world.expire_with("n1", NodeOutage::AgentSilent, &[]);
    assert_eq!(served_by(&world).as_deref(), Some("n1"));
    world.expire_with("n1", NodeOutage::HostUnreachable, &[]);
    assert_eq!(served_by(&world).as_deref(), Some("n2"));

    world.node_up("n1", "192.168.0.1");
    world.report("db-n1", |_| {});
    assert_eq!(served_by(&world).as_deref(), Some("n2"));
    drain(&mut world, "n2");
    assert_eq!(served_by(&world).as_deref(), Some("n1"));
}
