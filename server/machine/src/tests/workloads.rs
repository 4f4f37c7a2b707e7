//! Tests of changes to the pods of host workloads.

use super::*;
use crate::version::APPLICATIONS_VERSION;
use fairlead_proto::model::workload::{HASH, MIRROR, ORIGIN, SOURCE};

fn workload(node: &str, port: i32) -> Pod {
    let mut pod = pod_on(node, "web-n1", "web", "10.0.0.5");
    pod.metadata.as_mut().unwrap().annotations =
        labels(&[(SOURCE, "file"), (ORIGIN, "web.yaml"), (HASH, "1-1"), (MIRROR, "1")]);
    pod.spec.as_mut().unwrap().containers[0].ports = vec![container_port("http", port, "TCP")];
    pod
}

fn is_accepted(world: &mut World, by: &str, pod: Pod) -> bool {
    let command = Some(Command { kind: Some(update_command(pod)) });
    let entry = Entry { at_ms: world.state().at_ms(), by: by.into(), command, ..Entry::default() };
    world.run_entry(entry).outcome.rejection.is_none()
}

#[test]
fn only_its_node_changes_the_spec_of_a_workload_and_only_from_version_16() {
    let mut world = World::new();
    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version: APPLICATIONS_VERSION - 1 }));
    world.node_up("n1", "192.0.2.1");
    world.create(service_with("web", |spec| spec.ports[0].target_port = by_name("http")));
    world.create(workload("n1", 8080));
    assert!(!is_accepted(&mut world, "node:n1", workload("n1", 8081)));

    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version: APPLICATIONS_VERSION }));
    for (by, node) in [("user:n1", "n1"), ("node:n2", "n1"), ("node:n2", "n2"), ("node:n1", "n2")] {
        assert!(!is_accepted(&mut world, by, workload(node, 8081)), "{by} {node}");
    }
    assert!(!is_accepted(&mut world, "node:n1", workload("n1", 70_000)));
    assert_eq!(world.endpoints("web"), ["10.0.0.5:8080/TCP"]);
    assert!(is_accepted(&mut world, "node:n1", workload("n1", 8081)));
    assert_eq!(world.endpoints("web"), ["10.0.0.5:8081/TCP"]);
}
