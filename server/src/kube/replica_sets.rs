//! One read-only ReplicaSet for each Deployment. `kubectl describe` and Helm's `--wait` read a Deployment's progress from
//! the ReplicaSet that has its template. Pure.

use crate::kube::required_fields::add_required_fields;
use fairlead_proto::manifest;
use fairlead_proto::v1::Object;
use serde_json::{Value, json};

/// The resource's name in paths.
pub(super) const PLURAL: &str = "replicasets";

/// Returns the ReplicaSet of a Deployment.
pub(super) fn synthesize(deployment: &Object) -> Value {
    let (metadata, manifest) = (deployment.metadata(), manifest::render(deployment));
    let (spec, status) = (&manifest["spec"], &manifest["status"]);
    let count = |field: &str| status[field].as_i64().unwrap_or_default();
    let labels = spec["template"]["metadata"]["labels"].as_object().cloned().unwrap_or_default();
    let mut replica_set = json!({
        "apiVersion": "apps/v1", "kind": "ReplicaSet",
        "metadata": {
            "name": metadata.name, "namespace": metadata.namespace, "uid": format!("{}-replicaset", metadata.uid),
            "resourceVersion": metadata.revision.to_string(), "generation": metadata.generation,
            "creationTimestamp": metadata.creation_timestamp, "labels": labels,
            // Not the Deployment's annotations: `kubectl apply --prune` would take the ReplicaSet for an applied object.
            "annotations": {"deployment.kubernetes.io/revision": "1"},
            "ownerReferences": [{
                "apiVersion": "apps/v1", "kind": "Deployment", "name": metadata.name, "uid": metadata.uid,
                "controller": true,
            }],
        },
        "spec": {
            "replicas": spec["replicas"].as_i64().unwrap_or(1), "selector": spec["selector"],
            "template": spec["template"],
        },
        "status": {
            "observedGeneration": count("observedGeneration"), "replicas": count("replicas"),
            "readyReplicas": count("readyReplicas"), "availableReplicas": count("availableReplicas"),
        },
    });
    add_required_fields(&mut replica_set);
    replica_set
}
