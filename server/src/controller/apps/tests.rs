//! Runs the controller's rounds against the real state machine.

use super::tracker::{MAX_STATUSES_PER_ROUND, Tracker};
use crate::machine::fixtures::{World, change_metadata, delete_command, labels, pod, pod_on, record, status_command};
use fairlead_proto::internal::v1::command;
use fairlead_proto::v1::{Kind, Object};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};

const NOW: i64 = 1_800_000_000;

/// Runs a round, applies its writes and returns their number.
fn round(tracker: &mut Tracker, world: &mut World, now: i64) -> usize {
    let puts = tracker.plan_writes(&world.snapshot, now);
    let count = puts.len();
    for put in puts {
        assert_eq!(world.run(command::Kind::Put(put)).outcome.rejection, None);
    }
    count
}

/// Returns an object that selects `app: <name>`, with the fields of `spec` replaced.
fn with_spec(kind: Kind, name: &str, spec: &Value) -> Object {
    let mut object = record(kind, name);
    let mut fields: Value = serde_json::from_str(object.extra_json()).unwrap();
    fields["spec"].as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
    object.set_extra_json(fields.to_string());
    object
}

fn status(world: &World, kind: Kind, name: &str) -> Value {
    serde_json::from_str::<Value>(world.get(kind, name).unwrap().extra_json()).unwrap()["status"].take()
}

#[test]
fn deployment_follows_its_pods_and_writes_only_changes() {
    let (mut world, mut tracker) = (World::newest(), Tracker::default());
    world.create(with_spec(Kind::Deployment, "web", &json!({"replicas": 3})));
    world.create(pod("a", "web", "10.244.0.1"));
    world.create(pod("b", "web", "10.244.0.2"));
    assert_eq!(round(&mut tracker, &mut world, NOW), 1);
    let partial = status(&world, Kind::Deployment, "web");
    assert_eq!([&partial["readyReplicas"], &partial["unavailableReplicas"], &partial["observedGeneration"]], [2, 1, 1]);
    assert_eq!(partial["conditions"][0]["status"], "False");

    world.create(pod("other", "db", "10.244.0.9"));
    assert_eq!(round(&mut tracker, &mut world, NOW + 5), 0);
    assert!(tracker.is_idle_at(world.state().revision()));
    assert_eq!(round(&mut Tracker::default(), &mut world, NOW + 6), 0, "a new leader agrees");

    world.create(pod("c", "web", "10.244.0.3"));
    world.create(pod("surplus", "web", "10.244.0.4"));
    assert_eq!(round(&mut tracker, &mut world, NOW + 9), 1);
    let complete = status(&world, Kind::Deployment, "web");
    assert_eq!([&complete["replicas"], &complete["updatedReplicas"], &complete["availableReplicas"]], [3, 3, 3]);
    assert_eq!(complete["conditions"][0]["status"], "True");
    assert_eq!(complete["conditions"][1]["reason"], "NewReplicaSetAvailable");
    assert_eq!(complete["conditions"][1]["lastTransitionTime"], partial["conditions"][1]["lastTransitionTime"]);

    world.update(with_spec(Kind::Deployment, "web", &json!({"replicas": 5})));
    round(&mut tracker, &mut world, NOW + 10);
    let scaled = status(&world, Kind::Deployment, "web");
    assert_eq!([&scaled["readyReplicas"], &scaled["observedGeneration"]], [4, 2]);
    assert_eq!(scaled["conditions"][0]["status"], "True", "maxUnavailable is 25%");
}

#[test]
fn pod_becomes_available_after_min_ready_seconds() {
    let (mut world, mut tracker) = (World::newest(), Tracker::default());
    world.create(with_spec(Kind::StatefulSet, "db", &json!({"minReadySeconds": 30})));
    let mut replica = pod("a", "db", "10.244.0.1");
    replica.status.as_mut().unwrap().conditions[0].last_transition_time =
        jiff::Timestamp::from_second(NOW).unwrap().to_string();
    world.create(replica);
    round(&mut tracker, &mut world, NOW);
    let early = status(&world, Kind::StatefulSet, "db");
    assert_eq!([&early["readyReplicas"], &early["availableReplicas"]], [1, 0]);
    assert_eq!(early["currentRevision"], early["updateRevision"]);
    assert_eq!(round(&mut tracker, &mut world, NOW + 29), 0);
    assert!(!tracker.is_idle_at(world.state().revision()));
    assert_eq!(round(&mut tracker, &mut world, NOW + 30), 1);
    assert_eq!(status(&world, Kind::StatefulSet, "db")["availableReplicas"], 1);
}

#[test]
fn daemon_set_counts_the_selected_nodes() {
    let (mut world, mut tracker) = (World::newest(), Tracker::default());
    let template = json!({"metadata": {"labels": {"app": "log"}},
        "spec": {"nodeSelector": {"role": "edge", "kubernetes.io/os": "linux"}, "containers": [{"name": "main"}]}});
    world.create(with_spec(Kind::DaemonSet, "log", &json!({"template": template})));
    world.node_up("n1", "192.0.2.1");
    world.create(pod_on("n1", "a", "log", "10.244.0.1"));
    world.create(pod_on("n1", "b", "log", "10.244.0.2"));
    world.report("a", |_| {});
    let mut counts = |world: &mut World| {
        round(&mut tracker, world, NOW);
        assert_eq!(round(&mut tracker, world, NOW), 0);
        let status = status(world, Kind::DaemonSet, "log");
        ["desiredNumberScheduled", "numberReady", "numberMisscheduled"].map(|name| status[name].as_u64().unwrap())
    };
    assert_eq!(counts(&mut world), [0, 0, 1]);
    let node = world.get(Kind::Node, "n1").unwrap();
    world.update(change_metadata(&node, |metadata| metadata.labels = labels(&[("role", "edge")])));
    assert_eq!(counts(&mut world), [1, 1, 0]);
    world.expire("n1");
    assert_eq!(counts(&mut world), [1, 0, 0]);
}

#[test]
fn rounds_are_bounded_and_correct_a_status_that_a_client_wrote() {
    let (mut world, mut tracker) = (World::newest(), Tracker::default());
    for number in 0..=MAX_STATUSES_PER_ROUND {
        world.create(record(Kind::Deployment, &format!("d{number}")));
    }
    assert_eq!(round(&mut tracker, &mut world, NOW), MAX_STATUSES_PER_ROUND);
    assert_eq!(round(&mut tracker, &mut world, NOW), 1);
    let mut forged = record(Kind::Deployment, "d0");
    forged.set_extra_json(json!({"status": {"readyReplicas": 9}}).to_string());
    assert_eq!(world.run(status_command(forged)).outcome.rejection, None);
    assert_eq!(round(&mut tracker, &mut world, NOW) + round(&mut tracker, &mut world, NOW), 1);
    assert!(status(&world, Kind::Deployment, "d0")["readyReplicas"].is_null());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn counts_equal_a_scan_of_all_pods(steps in prop::collection::vec((0..6_u8, 0..4_usize, 0..3_usize), 1..40)) {
        let apps = ["a", "b", "c"];
        let selectors = [
            (json!({"matchLabels": {"app": "a"}}), &apps[..1]),
            (json!({"matchExpressions": [{"key": "app", "operator": "In", "values": ["a", "b"]}]}), &apps[..2]),
            (json!({"matchExpressions": [{"key": "app", "operator": "Exists"}]}), &apps[..]),
        ];
        let (mut world, mut tracker, mut selected) = (World::newest(), Tracker::default(), None);
        for (action, number, choice) in steps {
            let name = format!("p{number}");
            match action {
                0 | 1 => match world.get(Kind::Pod, &name) {
                    Some(old) => drop(world.update(change_metadata(&old, |new| new.labels = labels(&[("app", apps[choice])])))),
                    None => drop(world.create(pod(&name, apps[choice], &format!("10.244.0.{}", number + 1)))),
                },
                2 => drop(world.run(delete_command(Kind::Pod, &name))),
                3 => {
                    world.run(delete_command(Kind::Deployment, "a"));
                    world.create(with_spec(Kind::Deployment, "a", &json!({"replicas": 9, "selector": selectors[choice].0})));
                    selected = Some(selectors[choice].1);
                }
                _ => {
                    round(&mut tracker, &mut world, NOW);
                    let Some(selected) = selected else { continue };
                    let pods = world.state().list(Kind::Pod, "").filter(|pod| {
                        pod.metadata().deletion_timestamp.is_empty() && selected.contains(&pod.metadata().labels["app"].as_str())
                    });
                    let counted = status(&world, Kind::Deployment, "a")["replicas"].as_u64().unwrap_or_default();
                    prop_assert_eq!(counted, pods.count() as u64);
                }
            }
        }
    }
}
