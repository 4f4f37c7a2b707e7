//! Tests of the record kinds: machine version, status, generation and namespace deletion.

use super::*;
use fairlead_proto::manifest::render;

fn edited(object: &Object, from: &str, to: &str) -> Object {
    let mut object = object.clone();
    assert!(object.extra_json().contains(from), "{}", object.extra_json());
    object.set_extra_json(object.extra_json().replace(from, to));
    object
}

#[test]
fn records_require_their_machine_version() {
    for kind in record_kinds() {
        let version = match kind {
            _ if kind < Kind::ResourceQuota => 12,
            Kind::ResourceQuota => 14,
            _ => 16,
        };
        let mut world = World::new();
        world.run(command::Kind::SetMachineVersion(SetMachineVersion { version: version - 1 }));
        for command in [create_command(record(kind, "a")), delete_command(kind, "a")] {
            let (code, message) = world.expect_rejection(command);
            assert_eq!(code, Code::Unsupported);
            assert!(
                message.contains(&format!("version {version}")) && message.contains("upgrade fairlead"),
                "{message}"
            );
        }
        world.run(command::Kind::SetMachineVersion(SetMachineVersion { version }));
        let created = world.create(record(kind, "a"));
        assert_eq!(world.update(record(kind, "a")), created, "an equal record takes no revision");
        invariants::check_record_round_trip(&world.snapshot);
        assert_eq!(world.delete(kind, "a"), WriteEffect::Deleted);
    }
}

#[test]
fn status_and_spec_are_written_separately() {
    let mut world = World::newest();
    let sent = edited(&record(Kind::StatefulSet, "db"), r#"{"spec":"#, r#"{"status":{"readyReplicas":2},"spec":"#);
    let created = world.create(sent.clone());
    assert_eq!(render(&created)["status"].to_string(), r#"{"availableReplicas":0,"replicas":0}"#);
    let scaled = edited(&sent, r#""replicas":1"#, r#""replicas":3"#);
    let reported = render(&world.run(status_command(scaled.clone())).object.unwrap());
    assert_eq!(reported["status"].to_string(), r#"{"availableReplicas":0,"readyReplicas":2,"replicas":0}"#);
    assert!(reported["spec"]["replicas"] == 1 && reported["metadata"]["generation"] == 1, "{reported}");
    let updated = world.update(edited(&scaled, r#""readyReplicas":2"#, r#""readyReplicas":9"#));
    assert_eq!((updated.metadata().generation, &render(&updated)["status"]), (2, &reported["status"]));
    let relabelled = world.update(change_metadata(&updated, |metadata| metadata.labels = labels(&[("a", "b")])));
    assert_eq!(relabelled.metadata().generation, 2);
    world.create(record(Kind::Lease, "a"));
    assert_eq!(world.expect_rejection(status_command(record(Kind::Lease, "a"))).0, Code::Invalid);
}

#[test]
fn update_that_races_with_immutable_is_rejected() {
    let mut world = World::newest();
    let secret = record(Kind::Secret, "a");
    world.create(edited(&secret, r#""type""#, r#""immutable":true,"type""#));
    let (code, message) = world.expect_rejection(update_command(edited(&secret, "YWJj", "ZGVm")));
    assert!(code == Code::Invalid && !message.contains("YWJj") && !message.contains("ZGVm"), "{message}");
}

#[test]
fn deleting_a_namespace_deletes_its_records() {
    let mut world = World::newest();
    world.create(namespace("team"));
    for kind in record_kinds().into_iter().filter(|kind| kind.is_namespaced()) {
        world.create(change_metadata(&Arc::new(record(kind, "a")), |metadata| metadata.namespace = "team".into()));
    }
    assert_eq!(world.delete(Kind::Namespace, "team"), WriteEffect::Deleted);
    assert!(record_kinds().into_iter().all(|kind| world.state().count_of(kind) == 0));
}
