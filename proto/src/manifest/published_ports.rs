//! Shows the published ports of a container's pod as Kubernetes clients expect them.
//!
//! Clients such as Prometheus connect to `podIP:containerPort`. The pod of a container with `-p 8081:80` has its host's
//! address, where only port 8081 leads to it. Its manifest therefore has the host port as `containerPort`, and the port
//! inside the container in an annotation. The message keeps the inner port, which `targetPort` and probes refer to.

use crate::model::workload::{Source, WorkloadAnnotations};
use crate::v1::Object;
use serde_json::Value;
use std::collections::BTreeMap;

/// The annotation with the inner ports, such as `8081/TCP=80,5353/UDP=53`. It is never stored.
const INNER_PORTS: &str = "workload.fairlead.io/container-ports";

/// Replaces the inner ports with the host ports in the manifest of `object`, if that is a container's pod. Other pods
/// have a spec that a person wrote.
pub(super) fn show_host_ports(manifest: &mut Value, object: &Object) {
    let annotations = object.as_pod().and_then(|_| WorkloadAnnotations::parse(&object.metadata().annotations));
    if !annotations.is_some_and(|annotations| matches!(annotations.source, Source::Podman | Source::Docker)) {
        return;
    }
    let mut entries = Vec::new();
    for (key, port) in published(manifest).filter(|(_, port)| port["containerPort"] != port["hostPort"]) {
        entries.push(format!("{key}={}", port["containerPort"]));
        port["containerPort"] = port["hostPort"].clone();
    }
    if !entries.is_empty() {
        manifest["metadata"]["annotations"][INNER_PORTS] = entries.join(",").into();
    }
}

/// Puts the ports inside the container back into a rendered Pod manifest, and removes the annotation that holds them.
pub fn restore_container_ports(manifest: &mut Value) {
    let annotations = manifest.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut);
    let Some(Value::String(text)) = annotations.and_then(|annotations| annotations.shift_remove(INNER_PORTS)) else {
        return;
    };
    let entries = text.split(',').filter_map(|entry| entry.split_once('='));
    let inner: BTreeMap<&str, u16> = entries.filter_map(|(key, number)| Some((key, number.parse().ok()?))).collect();
    for (key, port) in published(manifest).filter(|(_, port)| port["containerPort"] == port["hostPort"]) {
        if let Some(number) = inner.get(key.as_str()) {
            port["containerPort"] = (*number).into();
        }
    }
}

/// Returns the ports that have a host port, each with its `HOSTPORT/PROTOCOL`.
fn published(manifest: &mut Value) -> impl Iterator<Item = (String, &mut Value)> {
    let containers = manifest.pointer_mut("/spec/containers").and_then(Value::as_array_mut).into_iter().flatten();
    containers.filter_map(|container| container.get_mut("ports")?.as_array_mut()).flatten().filter_map(|port| {
        let host_port = port["hostPort"].as_u64().filter(|number| *number != 0)?;
        let key = format!("{host_port}/{}", port["protocol"].as_str().unwrap_or("TCP"));
        Some((key, port))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::{decode, decode_merged, render};
    use crate::model::workload::{HASH, MIRROR, ORIGIN, SOURCE};
    use serde_json::json;

    fn pod(source: &str) -> Object {
        let ports = json!([
            {"containerPort": 80, "hostPort": 8081, "protocol": "TCP"},
            {"containerPort": 53, "hostPort": 8081, "protocol": "UDP"},
            {"containerPort": 8081, "hostPort": 80, "protocol": "TCP"},
            {"containerPort": 90, "hostPort": 90, "protocol": "TCP"},
            {"containerPort": 91, "protocol": "TCP"},
        ]);
        let manifest = json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": "a", "annotations": {SOURCE: source, ORIGIN: "a", HASH: "1", MIRROR: "1"}},
            "spec": {"containers": [{"name": "a", "image": "a", "ports": ports}]},
        });
        decode(&manifest).unwrap().object
    }

    fn container_ports(manifest: &Value) -> Vec<u64> {
        let ports = manifest["spec"]["containers"][0]["ports"].as_array().unwrap();
        ports.iter().map(|port| port["containerPort"].as_u64().unwrap()).collect()
    }

    #[test]
    fn container_pod_shows_host_ports_and_survives_a_round_trip() {
        for source in ["docker", "podman"] {
            let manifest = render(&pod(source));
            assert_eq!(container_ports(&manifest), [8081, 8081, 80, 90, 91]);
            assert_eq!(manifest["metadata"]["annotations"][INNER_PORTS], "8081/TCP=80,8081/UDP=53,80/TCP=8081");
            assert_eq!(decode(&manifest).unwrap().object, pod(source));
            assert_eq!(decode_merged(manifest).unwrap(), pod(source));
        }
    }

    #[test]
    fn other_pods_keep_their_ports() {
        for source in ["file", "api"] {
            let manifest = render(&pod(source));
            assert_eq!(container_ports(&manifest), [80, 53, 8081, 90, 91]);
            assert_eq!(manifest["metadata"]["annotations"].get(INNER_PORTS), None);
        }
    }

    #[test]
    fn invalid_entries_change_no_port() {
        let mut manifest = render(&pod("docker"));
        manifest["metadata"]["annotations"][INNER_PORTS] = "8081/TCP=70000,,=,80/TCP,91/TCP=1".into();
        restore_container_ports(&mut manifest);
        assert_eq!(container_ports(&manifest), [8081, 8081, 80, 90, 91]);
    }
}
