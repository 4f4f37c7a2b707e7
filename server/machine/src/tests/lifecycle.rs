//! Tests for preconditions, server-managed metadata, status updates, finalizers and namespaces.

use super::*;
use fairlead_proto::v1::NamespaceStatus;
use fairlead_proto::v1::NodeSpec;
use prost::Message as _;

fn in_namespace(name: &str, object: impl Into<Object>) -> Object {
    change_metadata(&Arc::new(object.into()), |metadata| metadata.namespace = name.into())
}

#[test]
fn put_checks_preconditions() {
    let mut world = World::new();
    let current = world.create(pod("p", "a", "10.1.0.1"));
    let revision = current.metadata().revision;
    let exists = (Code::AlreadyExists, "pods \"p\" already exists".to_owned());
    let modified = "Operation cannot be fulfilled on pods \"p\": the object has been modified; please apply your changes to the latest version and try again";
    assert_eq!(world.expect_rejection(create_command(pod("p", "a", "10.1.0.1"))), exists);
    assert_eq!(
        world.expect_rejection(put_command(pod("p", "a", "").into(), put::Precondition::ExpectRevision(revision - 1))),
        (Code::Conflict, modified.into())
    );
    assert_eq!(
        world.expect_rejection(update_command(pod("q", "a", ""))),
        (Code::NotFound, "pods \"q\" not found".into())
    );
    assert_eq!(
        world.expect_rejection(put_command(pod("q", "a", "").into(), put::Precondition::ExpectRevision(3))).0,
        Code::NotFound
    );
    let other = change_metadata(&current, |metadata| metadata.uid = "other".into());
    let (code, message) = world.expect_rejection(update_command(other));
    assert_eq!(
        (code, message.contains("UID in precondition: other, UID in object meta: uid-p")),
        (Code::Conflict, true)
    );
    let changed = change_metadata(&current, |metadata| metadata.labels = labels(&[("app", "b")]));
    let written = world.run(put_command(changed, put::Precondition::ExpectRevision(revision))).outcome;
    assert_eq!((written.effect(), written.rejection), (WriteEffect::Configured, None));
    // Without a precondition, a Put creates or updates as needed.
    let upsert = |object: Pod| command::Kind::Put(Put { object: Some(Box::new(object.into())), ..Put::default() });
    assert_eq!(world.run(upsert(pod("r", "a", ""))).outcome.effect(), WriteEffect::Created);
    let mut rewritten = pod("r", "b", "");
    rewritten.metadata.as_mut().unwrap().uid = "never used".into();
    assert_eq!(world.run(upsert(rewritten)).outcome.effect(), WriteEffect::Configured);
    assert_eq!(world.pod("r").metadata.unwrap().uid, "uid-r");
}

#[test]
fn delete_checks_preconditions() {
    let mut world = World::new();
    world.create(pod("p", "a", ""));
    let delete = |uid: &str, revision: u64| {
        command::Kind::Delete(Delete {
            key: Some(key(Kind::Pod, "p").to_wire()),
            expect_uid: uid.into(),
            expect_revision: revision,
            ..Delete::default()
        })
    };
    assert_eq!(world.expect_rejection(delete("other", 0)).0, Code::Conflict);
    assert_eq!(world.expect_rejection(delete("", 1)).0, Code::Conflict);
    let revision = world.pod("p").metadata.unwrap().revision;
    let applied = world.run(delete("uid-p", revision));
    let (deleted, last) = (applied.full_outcome(), applied.object.unwrap());
    assert_eq!(deleted.effect(), WriteEffect::Deleted);
    assert_eq!(deleted.object, last.encode_to_vec());
    assert_eq!(last.metadata().revision, deleted.revision, "the last state has the revision of the deletion");
    assert_eq!(world.expect_rejection(delete("", 0)), (Code::NotFound, "pods \"p\" not found".into()));
}

#[test]
fn identical_write_changes_nothing() {
    let mut world = World::new();
    for object in [Object::from(service("web")), pod("p", "web", "10.1.0.1").into(), namespace("other").into()] {
        world.create(object.clone());
        let rewritten = world.run(update_command(object));
        assert_eq!((rewritten.outcome.effect(), rewritten.changes.len()), (WriteEffect::Unchanged, 0));
        assert!(rewritten.object.is_some());
    }
}

#[test]
fn ignores_client_values_for_server_managed_metadata() {
    let mut world = World::new();
    let forged = |metadata: &mut ObjectMeta| {
        metadata.creation_timestamp = "1999-01-01T00:00:00Z".into();
        metadata.deletion_timestamp = "1999-01-01T00:00:00Z".into();
        metadata.deletion_grace_period_seconds = Some(7);
        metadata.generation = 99;
        metadata.revision = 99_999;
    };
    let created = world.create(change_metadata(&Arc::new(pod("p", "a", "").into()), forged));
    let metadata = created.metadata();
    assert_eq!((metadata.generation, metadata.revision), (1, world.state().revision()));
    assert_eq!(
        (metadata.creation_timestamp.as_str(), metadata.deletion_timestamp.as_str()),
        ("2023-11-14T22:13:22Z", "")
    );
    let changed = change_metadata(&created, |metadata| {
        forged(metadata);
        metadata.annotations = labels(&[("a", "b")]);
        metadata.last_applied = "{}".into();
    });
    let written = world.update(changed);
    let after = written.metadata();
    assert_eq!(
        (after.generation, &after.creation_timestamp, after.deletion_timestamp.as_str()),
        (1, &metadata.creation_timestamp, "")
    );
    assert_eq!((after.last_applied.as_str(), after.uid.as_str()), ("{}", "uid-p"));
}

#[test]
fn only_spec_changes_increment_generation() {
    let mut world = World::new();
    let node = Node {
        metadata: Some(ObjectMeta { namespace: String::new(), ..metadata("n") }),
        spec: Some(NodeSpec::default()),
        ..Node::default()
    };
    let created = world.create(node.clone());
    let labelled = change_metadata(&created, |metadata| metadata.labels = labels(&[("a", "b")]));
    assert_eq!(world.update(labelled).metadata().generation, 1);
    let mut changed = node;
    changed.spec.as_mut().unwrap().unschedulable = true;
    assert_eq!(world.update(changed).metadata().generation, 2);
    assert_eq!(world.create(namespace("x")).metadata().generation, 0);
}

#[test]
fn spec_and_status_are_updated_separately() {
    let mut world = World::new();
    world.create(service("web"));
    world.create(pod("p", "web", "10.1.0.1"));
    // A spec update ignores the status that it carries.
    let mut update = pod("p", "web", "10.9.9.9");
    update.spec.as_mut().unwrap().hostname = "h".into();
    let update = world.run(update_command(update)).outcome;
    if update.rejection.is_none() {
        assert_eq!(world.pod("p").status.unwrap().pod_ip, "10.1.0.1");
    }
    // The same applies to the fields in `extra_json`, and a status update does not increment the generation.
    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version: MACHINE_VERSION }));
    let generation_and_extras = |world: &World| {
        let pod = world.pod("p");
        (pod.metadata.unwrap().generation, pod.extra_json)
    };
    let mut status = pod("p", "web", "10.1.0.1");
    status.extra_json = r#"{"spec":{"x":1},"status":{"y":1}}"#.into();
    world.run(status_command(status.clone()));
    assert_eq!(generation_and_extras(&world), (1, r#"{"status":{"y":1}}"#.into()));
    status.extra_json = r#"{"status":{"y":2}}"#.into();
    world.run(update_command(status.clone()));
    assert_eq!(generation_and_extras(&world), (1, r#"{"status":{"y":1}}"#.into()));
    status.extra_json = r#"{"spec":{"x":2},"status":{"y":2}}"#.into();
    world.run(update_command(status));
    assert_eq!(generation_and_extras(&world), (2, r#"{"spec":{"x":2},"status":{"y":1}}"#.into()));
    // A status update preserves everything else.
    let mut status = pod("p", "other", "10.1.0.2");
    status.spec = None;
    world.run(status_command(status));
    assert_eq!(world.endpoints("web"), ["10.1.0.2:80/TCP"]);
    let record = Endpoints { metadata: Some(metadata("hand")), ..Endpoints::default() };
    world.create(record.clone());
    assert_eq!(world.expect_rejection(status_command(record)).0, Code::Invalid);
    let mut phase = namespace("default");
    phase.status = Some(NamespaceStatus { phase: "Terminating".into() });
    assert_eq!(world.run(status_command(phase)).outcome.effect(), WriteEffect::Unchanged);
}

#[test]
fn create_requires_existing_namespace() {
    let mut world = World::new();
    assert_eq!(
        world.expect_rejection(create_command(in_namespace("gone", service("web")))),
        (Code::NotFound, "namespaces \"gone\" not found".into())
    );
    assert_eq!(world.expect_rejection(create_command(in_namespace("", service("web")))).0, Code::Invalid);
}

#[test]
fn finalizers_block_deletion_and_cannot_be_added_during_it() {
    let mut world = World::new();
    let with_finalizers = change_metadata(&Arc::new(pod("p", "a", "").into()), |metadata| {
        metadata.finalizers = vec!["a/x".into(), "a/y".into()]
    });
    world.create(with_finalizers);
    assert_eq!(world.delete(Kind::Pod, "p"), WriteEffect::Terminating);
    assert_eq!(world.delete(Kind::Pod, "p"), WriteEffect::Terminating);
    let marked = world.get(Kind::Pod, "p").unwrap();
    let (_, message) = world
        .expect_rejection(update_command(change_metadata(&marked, |metadata| metadata.finalizers.push("a/z".into()))));
    assert!(message.ends_with("metadata.finalizers: Forbidden: no new finalizers can be added if the object is being deleted, found new finalizers [\"a/z\"]"), "{message}");
    let with_one_finalizer =
        world.update(change_metadata(&marked, |metadata| metadata.finalizers = vec!["a/y".into()]));
    let last = world.run(update_command(change_metadata(&with_one_finalizer, |metadata| metadata.finalizers.clear())));
    assert_eq!((last.outcome.effect(), last.changes[0].new.is_none()), (WriteEffect::Deleted, true));
}

/// Returns a cluster with a live node and a namespace that contains a Service, an unbound pod and manual Endpoints.
fn populated_namespace() -> World {
    let mut world = World::new();
    world.create(namespace("app"));
    world.node_up("n1", "192.168.0.1");
    world.create(in_namespace("app", service("web")));
    world.create(in_namespace("app", pod("free", "web", "10.1.0.1")));
    world.create(in_namespace("app", Endpoints { metadata: Some(metadata("hand")), ..Endpoints::default() }));
    world
}

#[test]
fn deletes_unblocked_namespace_and_contents_in_one_entry() {
    let mut world = populated_namespace();
    let deleted = world.run(delete_command(Kind::Namespace, "app"));
    assert_eq!(deleted.outcome.effect(), WriteEffect::Deleted);
    assert_eq!(deleted.changes.len(), 5, "{:?}", deleted.changes);
    assert!(deleted.changes.iter().all(|change| change.new.is_none()));
    assert_eq!(deleted.changes.last().unwrap().key.kind, Kind::Namespace, "the namespace is removed last");
    assert_eq!(world.state().addresses().allocated_count(), 0);
    world.create(namespace("app"));
}

#[test]
fn terminating_namespace_is_removed_with_last_object() {
    let mut world = populated_namespace();
    world.create(in_namespace("app", pod_on("n1", "bound", "web", "10.1.0.2")));
    let with_finalizers = change_metadata(&Arc::new(in_namespace("app", service("kept"))), |metadata| {
        metadata.finalizers = vec!["a/x".into()]
    });
    let blocking_service = world.create(with_finalizers);
    let terminating = world.run(delete_command(Kind::Namespace, "app"));
    assert_eq!(terminating.outcome.effect(), WriteEffect::Terminating);
    assert_eq!(terminating.changes[0].key.kind, Kind::Namespace, "the cause precedes its effects");
    let expected =
        "pods \"late\" is forbidden: unable to create new content in namespace app because it is being terminated";
    assert_eq!(
        world.expect_rejection(create_command(in_namespace("app", pod("late", "x", "")))),
        (Code::Forbidden, expected.into())
    );
    assert_eq!(world.delete(Kind::Namespace, "app"), WriteEffect::Terminating);
    // After the agent stops its pod, only the finalizer blocks the deletion.
    let bound = ReportedPod {
        namespace: "app".into(),
        name: "bound".into(),
        uid: "uid-bound".into(),
        terminated: true,
        ..ReportedPod::default()
    };
    world.run(command::Kind::ReportPods(ReportPods { node: "n1".into(), pods: vec![bound] }));
    assert!(world.get(Kind::Namespace, "app").is_some());
    let finalized =
        world.run(update_command(change_metadata(&blocking_service, |metadata| metadata.finalizers.clear())));
    assert_eq!(finalized.outcome.effect(), WriteEffect::Deleted);
    assert_eq!(finalized.changes.last().unwrap().key, Key::new(Kind::Namespace, "", "app"));
    assert_eq!(world.get(Kind::Namespace, "app"), None);
}

#[test]
fn namespace_finalizer_does_not_block_deletion_of_contents() {
    let mut world = World::new();
    let with_finalizers =
        change_metadata(&Arc::new(namespace("app").into()), |metadata| metadata.finalizers = vec!["a/x".into()]);
    world.create(with_finalizers);
    world.create(in_namespace("app", service("web")));
    assert_eq!(world.delete(Kind::Namespace, "app"), WriteEffect::Terminating);
    assert_eq!(world.state().addresses().allocated_count(), 0);
    let marked = world.get(Kind::Namespace, "app").unwrap();
    assert_eq!(
        world
            .run(update_command(change_metadata(&marked, |metadata| { metadata.finalizers.clear() })))
            .outcome
            .effect(),
        WriteEffect::Deleted
    );
}

#[test]
fn builtin_namespaces_cannot_be_deleted() {
    let mut world = World::new();
    for name in BUILTIN_NAMESPACES {
        let expected = format!("namespaces \"{name}\" is forbidden: this namespace may not be deleted");
        assert_eq!(world.expect_rejection(delete_command(Kind::Namespace, name)), (Code::Forbidden, expected));
    }
}

#[test]
fn shorter_grace_period_counts_from_the_first_deletion() {
    let mut world = World::newest();
    world.node_up("n1", "192.168.0.1");
    world.create(pod_on("n1", "a", "web", "10.1.0.1"));
    let mut deadline_after = |seconds| {
        let (key, grace_period_seconds) = (Some(key(Kind::Pod, "a").to_wire()), Some(seconds));
        world.now_ms += 3_000;
        world.run(command::Kind::Delete(Delete { key, grace_period_seconds, ..Delete::default() }));
        world.pod("a").metadata.unwrap().deletion_timestamp.parse::<jiff::Timestamp>().unwrap().as_second()
    };
    let first = deadline_after(30);
    assert_eq!([29, 60, 20, 2, 1].map(|seconds| first - deadline_after(seconds)), [1, 1, 10, 14, 14]);
}
