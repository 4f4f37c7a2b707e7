//! Tests for leases, pod reports, graceful deletion and network conflicts.

use super::*;
use fairlead_proto::internal::v1::LeaseEpoch;

fn ready_condition(world: &World, pod: &str) -> Condition {
    condition(&world.pod(pod).status.unwrap().conditions, "Ready").cloned().unwrap_or_default()
}

/// Returns a cluster with node n1, a Service, and a pod on n1 that is reported ready at 10.1.0.1.
fn world_with_pod() -> World {
    let mut world = World::new();
    world.node_up("n1", "192.168.0.1");
    world.create(service("web"));
    let mut test_pod = pod_on("n1", "p", "web", "");
    test_pod.status = None;
    world.create(test_pod);
    world.report("p", |report| report.pod_ip = "10.1.0.1".into());
    assert_eq!(world.endpoints("web"), ["10.1.0.1:80/TCP"]);
    world
}

#[test]
fn node_up_creates_and_updates_node() {
    let mut world = World::new();
    assert_eq!(world.node_up("n1", "192.168.0.1").outcome.effect(), WriteEffect::Created);
    let node = world.node("n1");
    let metadata = node.metadata.clone().unwrap();
    assert_eq!((metadata.uid.as_str(), metadata.labels), ("uid-n1", labels(&[("kubernetes.io/hostname", "n1")])));
    let addresses: Vec<(String, String)> =
        node.status.clone().unwrap().addresses.into_iter().map(|entry| (entry.r#type, entry.address)).collect();
    assert_eq!(addresses, [("InternalIP".into(), "192.168.0.1".into()), ("Hostname".into(), "n1".into())]);
    assert_eq!(condition(&node.status.unwrap().conditions, "Ready").unwrap().status, "True");
    let lease = world.state().lease("n1").cloned().unwrap();
    assert_eq!((lease.expired, lease.grace_seconds), (false, 5));
    // An identical NodeUp changes neither the revision nor the epoch.
    let repeated = world.node_up("n1", "192.168.0.1");
    assert_eq!((repeated.outcome.effect(), repeated.changes.len()), (WriteEffect::Unchanged, 0));
    assert_eq!(world.state().lease("n1"), Some(&lease));
    // Labels set by users are preserved.
    let labelled = change_metadata(&world.get(Kind::Node, "n1").unwrap(), |metadata| {
        metadata.labels.insert("rack".into(), "7".into());
    });
    world.update(labelled);
    let moved = world.node_up("n1", "192.168.0.9");
    assert_eq!(moved.outcome.effect(), WriteEffect::Configured);
    assert!(world.node("n1").metadata.unwrap().labels.contains_key("rack"));
    assert!(moved.touched.leases.is_empty());
}

#[test]
fn node_shows_metrics_port_of_its_agent() {
    let mut world = World::newest();
    let mut connect = |metrics_port| {
        let addresses = vec!["192.168.0.1".into()];
        let up = NodeUp { node: "n1".into(), addresses, uid: "uid-n1".into(), metrics_port, ..NodeUp::default() };
        let effect = world.run(command::Kind::NodeUp(up)).outcome.effect();
        (effect, world.node("n1").extra_json)
    };
    let shown = r#"{"status":{"daemonEndpoints":{"kubeletEndpoint":{"Port":7491}}}}"#;
    assert_eq!(connect(7491), (WriteEffect::Created, shown.to_owned()));
    assert_eq!(connect(7491), (WriteEffect::Unchanged, shown.to_owned()));
    assert_eq!(connect(0), (WriteEffect::Configured, String::new()));
}

#[test]
fn invalid_node_up_reports_every_problem() {
    let mut world = World::new();
    let bad =
        NodeUp { addresses: vec!["x".into(), "10.0.0.1".into()], pod_cidr: "10.0.0.0/99".into(), ..NodeUp::default() };
    let rejection = world.run(command::Kind::NodeUp(bad)).outcome.rejection.unwrap();
    let fields: Vec<&str> = rejection.causes.iter().map(|cause| cause.field.as_str()).collect();
    assert_eq!(fields, ["node", "addresses[0]", "pod_cidr"]);
}

#[test]
fn lease_expiry_marks_pods_unready_until_next_report() {
    let mut world = world_with_pod();
    let epoch = world.state().lease("n1").unwrap().epoch;
    let expired = world.expire("n1");
    let kinds: Vec<Kind> = expired.changes.iter().map(|change| change.key.kind).collect();
    assert_eq!(kinds, [Kind::Node, Kind::Pod, Kind::Endpoints], "one entry");
    assert!(expired.touched.leases.contains("n1"));
    assert_eq!(world.endpoints("web"), ["!10.1.0.1:80/TCP"]);
    assert_eq!(
        (ready_condition(&world, "p").status.as_str(), ready_condition(&world, "p").reason.as_str()),
        ("False", "NodeLost")
    );
    let node = world.node("n1").status.unwrap();
    let ready = condition(&node.conditions, "Ready").unwrap();
    assert_eq!((ready.status.as_str(), ready.reason.as_str()), ("Unknown", "NodeStatusUnknown"));
    // A report that arrives after the expiry must not make the pod ready again.
    let late = world.report("p", |_| {}).outcome.rejection.unwrap();
    assert_eq!(late.code(), Code::Conflict);
    world.node_up("n1", "192.168.0.1");
    assert!(world.state().lease("n1").unwrap().epoch > epoch);
    assert_eq!(world.endpoints("web"), ["!10.1.0.1:80/TCP"]);
    world.report("p", |_| {});
    assert_eq!(world.endpoints("web"), ["10.1.0.1:80/TCP"]);
}

#[test]
fn expires_only_observed_lease_epoch() {
    let mut world = world_with_pod();
    let epoch = world.state().lease("n1").unwrap().epoch;
    let expire = |observed_lease| {
        command::Kind::ExpireNode(ExpireNode { node: "n1".into(), observed_lease, ..ExpireNode::default() })
    };
    assert_eq!(world.run(expire(epoch + 1)).outcome.effect(), WriteEffect::Unchanged);
    assert_eq!(world.run(expire(epoch)).outcome.effect(), WriteEffect::Configured);
    assert_eq!(world.run(expire(epoch)).outcome.effect(), WriteEffect::Unchanged);
    // A node that is deleted and recreated gets a new epoch.
    world.delete(Kind::Node, "n1");
    assert_eq!(world.state().lease("n1"), None);
    world.node_up("n1", "192.168.0.1");
    assert_eq!(world.run(expire(epoch)).outcome.effect(), WriteEffect::Unchanged);
    let missing =
        command::Kind::ExpireNode(ExpireNode { node: "none".into(), observed_lease: 1, ..ExpireNode::default() });
    assert_eq!(world.run(missing).outcome.effect(), WriteEffect::Unchanged);
}

#[test]
fn pod_report_sets_status_idempotently() {
    let mut world = world_with_pod();
    let status = world.pod("p").status.unwrap();
    assert_eq!(
        (status.phase.as_str(), status.pod_ip.as_str(), status.host_ip.as_str()),
        ("Running", "10.1.0.1", "192.168.0.1")
    );
    assert_eq!(status.pod_ips[0].ip, "10.1.0.1");
    let started = status.start_time;
    let since = ready_condition(&world, "p").last_transition_time;
    assert_eq!(started, since);
    let same = world.report("p", |_| {});
    assert_eq!((same.changes.len(), same.outcome.effect()), (0, WriteEffect::Unchanged));
    // A new message preserves the transition time; a new status updates it.
    world.report("p", |report| report.message = "x".repeat(5000));
    assert_eq!(
        (ready_condition(&world, "p").last_transition_time.as_str(), ready_condition(&world, "p").message.len()),
        (since.as_str(), 4096)
    );
    world.report("p", |report| {
        report.ready = false;
        report.reason = "ReadinessProbeFailed".into();
    });
    let ready = ready_condition(&world, "p");
    assert_eq!((ready.status.as_str(), ready.reason.as_str()), ("False", "ReadinessProbeFailed"));
    assert_ne!(ready.last_transition_time, since);
    assert_eq!(world.endpoints("web"), ["!10.1.0.1:80/TCP"]);
    assert_eq!(world.pod("p").status.unwrap().start_time, started);
}

#[test]
fn ignores_inapplicable_pod_reports() {
    let mut world = world_with_pod();
    world.node_up("n2", "192.168.0.2");
    let unready = |report: &mut ReportedPod| report.ready = false;
    assert!(
        world
            .report("p", |report| {
                unready(report);
                report.uid = "former".into()
            })
            .changes
            .is_empty()
    );
    assert!(
        world
            .report("p", |report| {
                unready(report);
                report.name = "none".into()
            })
            .changes
            .is_empty()
    );
    let object = world.get(Kind::Pod, "p").unwrap();
    let foreign = ReportedPod {
        namespace: "default".into(),
        name: "p".into(),
        uid: object.metadata().uid.clone(),
        ..ReportedPod::default()
    };
    assert!(
        world.run(command::Kind::ReportPods(ReportPods { node: "n2".into(), pods: vec![foreign] })).changes.is_empty()
    );
    // `terminated` removes a pod only if it is being deleted.
    world.report("p", |report| report.terminated = true);
    assert_eq!(ready_condition(&world, "p").status, "False");
    // An invalid address is ignored.
    world.report("p", |report| report.pod_ip = "nonsense".into());
    assert_eq!(world.pod("p").status.unwrap().pod_ip, "10.1.0.1");
}

#[test]
fn batched_reports_update_endpoints_once() {
    let mut world = world_with_pod();
    for name in ["q", "r"] {
        world.create(pod_on("n1", name, "web", &format!("10.1.0.{}", name.len() + usize::from(name.as_bytes()[0]))));
    }
    let report = |name: &str| ReportedPod {
        namespace: "default".into(),
        name: name.into(),
        uid: format!("uid-{name}"),
        ..ReportedPod::default()
    };
    let applied = world
        .run(command::Kind::ReportPods(ReportPods { node: "n1".into(), pods: ["p", "q", "r"].map(report).into() }));
    let kinds: Vec<Kind> = applied.changes.iter().map(|change| change.key.kind).collect();
    assert_eq!(kinds, [Kind::Pod, Kind::Pod, Kind::Pod, Kind::Endpoints]);
}

#[test]
fn pod_on_live_node_is_deleted_gracefully() {
    let mut world = world_with_pod();
    let deleted = world.run(delete_command(Kind::Pod, "p"));
    assert_eq!(deleted.outcome.effect(), WriteEffect::Terminating);
    let metadata = world.pod("p").metadata.unwrap();
    assert_eq!((metadata.deletion_grace_period_seconds, metadata.deletion_timestamp.is_empty()), (Some(30), false));
    assert_eq!(world.endpoints("web"), ["!~10.1.0.1:80/TCP"], "the endpoint is terminating immediately");
    // Deleting again can shorten the grace period but not extend it.
    let delete_with_grace = |seconds| {
        let key = Some(key(Kind::Pod, "p").to_wire());
        command::Kind::Delete(Delete { key, grace_period_seconds: Some(seconds), ..Delete::default() })
    };
    assert!(world.run(delete_with_grace(60)).changes.is_empty());
    world.run(delete_with_grace(-5));
    assert_eq!(world.pod("p").metadata.unwrap().deletion_grace_period_seconds, Some(1));
    let removed = world.report("p", |report| report.terminated = true);
    assert_eq!(removed.changes.len(), 2);
    assert!(world.endpoints("web").is_empty() && world.get(Kind::Pod, "p").is_none());
}

#[test]
fn pod_is_removed_immediately_without_agent_or_grace_period() {
    let delete_now = command::Kind::Delete(Delete {
        key: Some(key(Kind::Pod, "p").to_wire()),
        grace_period_seconds: Some(0),
        ..Delete::default()
    });
    assert_eq!(world_with_pod().run(delete_now).outcome.effect(), WriteEffect::Deleted);
    let mut expired = world_with_pod();
    expired.expire("n1");
    assert_eq!(expired.delete(Kind::Pod, "p"), WriteEffect::Deleted);
    let mut finished = world_with_pod();
    let mut test_pod = finished.pod("p");
    test_pod.status.as_mut().unwrap().phase = "Succeeded".into();
    finished.run(status_command(test_pod));
    assert_eq!(finished.delete(Kind::Pod, "p"), WriteEffect::Deleted);
    let mut unbound = World::new();
    unbound.create(pod("p", "web", "10.1.0.1"));
    assert_eq!(unbound.delete(Kind::Pod, "p"), WriteEffect::Deleted);
    // A terminating pod whose node's lease has since expired.
    let mut waiting = world_with_pod();
    assert_eq!(waiting.delete(Kind::Pod, "p"), WriteEffect::Terminating);
    waiting.expire("n1");
    assert_eq!(waiting.delete(Kind::Pod, "p"), WriteEffect::Deleted);
}

#[test]
fn stopped_pod_waits_only_for_finalizers() {
    let mut world = world_with_pod();
    let with_finalizer = change_metadata(&world.get(Kind::Pod, "p").unwrap(), |metadata| {
        metadata.finalizers = vec!["example.com/x".into()]
    });
    world.update(with_finalizer);
    world.delete(Kind::Pod, "p");
    world.report("p", |report| report.terminated = true);
    assert_eq!(world.pod("p").metadata.unwrap().deletion_grace_period_seconds, Some(0));
    let without_finalizer =
        change_metadata(&world.get(Kind::Pod, "p").unwrap(), |metadata| metadata.finalizers.clear());
    assert_eq!(world.run(update_command(without_finalizer)).outcome.effect(), WriteEffect::Deleted);
}

#[test]
fn deleting_node_removes_lease_and_endpoints() {
    let mut world = world_with_pod();
    let deleted = world.run(delete_command(Kind::Node, "n1"));
    assert!(deleted.touched.leases.contains("n1"));
    assert_eq!(world.state().leases().collect::<Vec<LeaseEpoch>>(), []);
    assert!(world.endpoints("web").is_empty());
    assert!(world.get(Kind::Pod, "p").is_some());
    world.node_up("n1", "192.168.0.1");
    assert_eq!(world.endpoints("web"), ["10.1.0.1:80/TCP"]);
}

fn node_up_with_cidr(world: &mut World, node: &str, address: &str, pod_cidr: &str) {
    let node_up =
        NodeUp { node: node.into(), addresses: vec![address.into()], pod_cidr: pod_cidr.into(), ..NodeUp::default() };
    assert_eq!(world.run(command::Kind::NodeUp(node_up)).outcome.rejection, None);
}

#[test]
fn overlapping_pod_cidr_excludes_pods_until_resolved() {
    let mut world = World::new();
    world.create(service("web"));
    node_up_with_cidr(&mut world, "n1", "192.168.0.1", "10.1.0.0/16");
    node_up_with_cidr(&mut world, "n2", "192.168.0.2", "10.1.2.0/24");
    let status = world.node("n2").status.unwrap();
    let conflict = condition(&status.conditions, CIDR_CONFLICT).unwrap();
    assert!(
        conflict.status == "True" && conflict.message.contains("\"n1\"") && conflict.message.contains("\"n2\""),
        "{conflict:?}"
    );
    world.create(pod_on("n1", "p1", "web", "10.1.1.1"));
    world.create(pod_on("n2", "p2", "web", "10.1.2.1"));
    world.create(pod_on("n2", "p3", "web", "192.168.0.2"));
    assert_eq!(
        world.endpoints("web"),
        ["10.1.1.1:80/TCP", "192.168.0.2:80/TCP"],
        "the conflict does not affect the node's own address"
    );
    // A client cannot clear the condition.
    let mut cleared = world.node("n2");
    cleared.status.as_mut().unwrap().conditions.clear();
    world.run(status_command(cleared));
    assert!(derive::is_conflicted(&world.node("n2")));
    node_up_with_cidr(&mut world, "n1", "192.168.0.1", "10.1.1.0/24");
    assert!(!derive::is_conflicted(&world.node("n2")));
    assert_eq!(world.endpoints("web"), ["10.1.1.1:80/TCP", "10.1.2.1:80/TCP", "192.168.0.2:80/TCP"]);
}

#[test]
fn resolving_cidr_conflict_can_leave_another() {
    let mut world = World::new();
    node_up_with_cidr(&mut world, "a", "192.168.0.1", "10.1.0.0/24");
    node_up_with_cidr(&mut world, "b", "192.168.0.2", "10.1.0.0/24");
    node_up_with_cidr(&mut world, "c", "192.168.0.3", "10.1.0.0/24");
    world.delete(Kind::Node, "a");
    assert!(!derive::is_conflicted(&world.node("b")));
    let status = world.node("c").status.unwrap();
    assert!(condition(&status.conditions, CIDR_CONFLICT).unwrap().message.contains("\"b\""));
}

#[test]
fn first_pod_wins_address_conflict() {
    let mut world = World::new();
    world.create(service("web"));
    world.node_up("n1", "192.168.0.1");
    world.node_up("n2", "192.168.0.2");
    world.create(pod_on("n2", "first", "web", "10.88.0.2"));
    world.create(pod_on("n1", "a-second", "web", "10.88.0.2"));
    let serving = |world: &World| -> Vec<String> {
        let object = world.get(Kind::Endpoints, "web").unwrap();
        object.as_endpoints().unwrap().endpoints.iter().map(|endpoint| endpoint.pod_name.clone()).collect()
    };
    assert_eq!(serving(&world), ["first"]);
    let conditions = world.pod("a-second").status.unwrap().conditions;
    let conflict = condition(&conditions, ADDRESS_CONFLICT).unwrap();
    assert!(
        conflict.message.contains("default/first")
            && conflict.message.contains("\"n1\"")
            && conflict.message.contains("\"n2\""),
        "{conflict:?}"
    );
    // Overwriting the status does not clear the conflict. Deleting the other pod does, in the same entry.
    world.run(status_command(pod_on("n1", "a-second", "web", "10.88.0.2")));
    assert_eq!(serving(&world), ["first"]);
    let delete_now =
        Delete { key: Some(key(Kind::Pod, "first").to_wire()), grace_period_seconds: Some(0), ..Delete::default() };
    world.run(command::Kind::Delete(delete_now));
    assert_eq!(serving(&world), ["a-second"]);
    assert!(condition(&world.pod("a-second").status.unwrap().conditions, ADDRESS_CONFLICT).is_none());
}

#[test]
fn new_node_triggers_address_conflict_detection() {
    let mut world = World::new();
    world.create(service("web"));
    world.node_up("n1", "192.168.0.1");
    world.create(pod_on("n2", "old", "web", "10.88.0.2"));
    world.create(pod_on("n1", "new", "web", "10.88.0.2"));
    assert_eq!(world.endpoints("web").len(), 1, "a pod of a node that doesn't exist claims nothing");
    world.node_up("n2", "192.168.0.2");
    assert_eq!(world.endpoints("web").len(), 1);
    world.delete(Kind::Node, "n1");
    world.delete(Kind::Node, "n2");
    assert_eq!(world.endpoints("web").len(), 0);
}
