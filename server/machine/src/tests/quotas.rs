//! Tests of ResourceQuotas and of the Event limit. `fixtures::record::check_quotas` checks each status after every entry.

use super::*;
use crate::version::{APPLICATIONS_VERSION, LIMITS_VERSION};
use fairlead_proto::manifest::render;

fn quota(name: &str, hard: &str) -> Object {
    let mut object = record(Kind::ResourceQuota, name);
    object.set_extra_json(format!(r#"{{"spec":{{"hard":{hard}}}}}"#));
    object
}

fn in_namespace(object: impl Into<Object>, namespace: &str) -> Object {
    change_metadata(&Arc::new(object.into()), |metadata| metadata.namespace = namespace.into())
}

fn used(world: &World, key: &str) -> String {
    render(&world.get(Kind::ResourceQuota, "counts").unwrap())["status"]["used"][key].as_str().unwrap().to_owned()
}

fn typed_service(name: &str, service_type: &str, ports: i32) -> Service {
    service_with(name, |spec| {
        spec.r#type = service_type.into();
        spec.ports = (0..ports).map(|index| port(&format!("p{index}"), 80 + index)).collect();
    })
}

#[test]
fn quota_rejects_creation_only_in_its_namespace() {
    let mut world = World::newest();
    world.create(namespace("team"));
    world.create(quota("counts", r#"{"secrets":"1","count/secrets":"1","count/deployments.apps":"0","cpu":"0"}"#));
    world.create(record(Kind::Secret, "a"));
    let expected = "secrets \"b\" is forbidden: exceeded quota: counts, requested: count/secrets=1,secrets=1, \
                    used: count/secrets=1,secrets=1, limited: count/secrets=1,secrets=1";
    assert_eq!(world.expect_rejection(create_command(record(Kind::Secret, "b"))), (Code::Forbidden, expected.into()));
    assert_eq!(world.expect_rejection(create_command(record(Kind::Deployment, "a"))).0, Code::Forbidden);
    world.create(in_namespace(record(Kind::Secret, "b"), "team"));
    world.create(pod("a", "web", "10.0.0.1"));
    world.delete(Kind::Secret, "a");
    assert_eq!(used(&world, "secrets"), "0");
    world.create(record(Kind::Secret, "b"));
}

#[test]
fn namespace_above_its_quota_can_change_but_not_grow() {
    let mut world = World::newest();
    world.create(typed_service("a", "NodePort", 3));
    world.create(quota("counts", r#"{"services":"0","services.nodeports":"1","services.loadbalancers":"0"}"#));
    assert_eq!(used(&world, "services.nodeports"), "3");
    for (service, expected) in [
        (typed_service("a", "NodePort", 4), "requested: services.nodeports=1, used: services.nodeports=3,"),
        (typed_service("a", "LoadBalancer", 3), "requested: services.loadbalancers=1, used: services.loadbalancers=0,"),
    ] {
        let (code, message) = world.expect_rejection(update_command(service));
        assert!(code == Code::Forbidden && message.contains(expected), "{message}");
    }
    world.update(typed_service("a", "NodePort", 2));
    assert_eq!(used(&world, "services.nodeports"), "2");
}

#[test]
fn finished_pods_count_only_as_objects() {
    let mut world = World::newest();
    world.create(quota("counts", r#"{"pods":"1","count/pods":"5"}"#));
    let running = pod("a", "web", "10.0.0.1");
    world.create(running.clone());
    assert_eq!(world.expect_rejection(create_command(pod("b", "web", "10.0.0.2"))).0, Code::Forbidden);
    let mut finished = running.clone();
    finished.status.as_mut().unwrap().phase = "Succeeded".into();
    assert_eq!(world.run(status_command(finished)).outcome.rejection, None);
    world.create(pod("b", "web", "10.0.0.2"));
    assert_eq!([used(&world, "pods"), used(&world, "count/pods")], ["1", "2"]);
    assert_eq!(world.expect_rejection(status_command(running)).0, Code::Forbidden);
}

#[test]
fn status_counts_the_quota_itself_and_cannot_be_written() {
    let mut world = World::newest();
    let created = world.create(quota("counts", r#"{"resourcequotas":"1"}"#));
    assert_eq!(render(&created)["status"]["used"]["resourcequotas"], "1");
    let mut forged = (*created).clone();
    forged.set_extra_json(r#"{"status":{"used":{"resourcequotas":"0"}}}"#.into());
    assert_eq!(world.run(status_command(forged)).outcome.effect(), WriteEffect::Unchanged);
    assert_eq!(world.expect_rejection(create_command(quota("second", "{}"))).0, Code::Forbidden);
    let raised = world.update(quota("counts", r#"{"resourcequotas":"100"}"#));
    assert_eq!(render(&raised)["status"]["hard"]["resourcequotas"], "100");
    for index in 1..16 {
        world.create(quota(&format!("q{index}"), "{}"));
    }
    let (_, message) = world.expect_rejection(create_command(quota("last", "{}")));
    assert!(message.contains("the limit of 16 ResourceQuotas is reached in namespace default"), "{message}");
}

#[test]
fn newer_kinds_are_counted_from_their_machine_version() {
    let mut world = World::new();
    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version: APPLICATIONS_VERSION - 1 }));
    let created = world.create(quota("counts", r#"{"persistentvolumeclaims":"1","count/serviceaccounts":"0"}"#));
    assert!(render(&created)["status"]["used"].is_null());
    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version: APPLICATIONS_VERSION }));
    assert_eq!(used(&world, "count/serviceaccounts"), "0");
    world.create(record(Kind::PersistentVolumeClaim, "a"));
    assert_eq!(used(&world, "persistentvolumeclaims"), "1");
    for kind in [Kind::PersistentVolumeClaim, Kind::ServiceAccount] {
        assert_eq!(world.expect_rejection(create_command(record(kind, "b"))).0, Code::Forbidden);
    }
}

#[test]
fn flood_of_events_leaves_room_for_other_namespaces_and_nodes() {
    let mut world = World::new();
    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version: LIMITS_VERSION - 1 }));
    world.create(namespace("team"));
    // The world's invariants cost O(n) per entry, so this applies the entries to the bare state.
    let mut state = world.state().clone();
    let mut rejection = |by: &str, kind: command::Kind| {
        let entry = Entry { by: by.into(), command: Some(Command { kind: Some(kind) }), ..Entry::default() };
        apply(&mut state, entry).outcome.rejection.map(|rejection| rejection.message)
    };
    let flood = (0..10_000).map(|index| rejection("user:anna", create_command(event(&format!("e{index}")))));
    assert_eq!(flood.take_while(Option::is_none).count(), 8_192);
    let others = [("user:bob", in_namespace(event("a"), "team")), ("node:n1", event("a").into())];
    for (by, event) in others.clone() {
        assert_eq!(rejection(by, create_command(event)).unwrap(), "the limit of 8192 events is reached");
    }
    assert_eq!(rejection("", command::Kind::SetMachineVersion(SetMachineVersion { version: LIMITS_VERSION })), None);
    let message = rejection("user:anna", create_command(event("a"))).unwrap();
    assert_eq!(message, "the limit of 8192 events is reached in namespace default");
    for (by, event) in others {
        assert_eq!(rejection(by, create_command(event)), None, "{by}");
    }
}
