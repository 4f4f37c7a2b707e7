//! The ClusterIP ranges as a read-only `ServiceCIDR` object (KEP-1880), synthesized from the cluster settings. Pure.

use crate::kube::read::SyntheticList;
use crate::machine::Snapshot;
use fairlead_kube::table::TableKind;
use fairlead_proto::model::{DEFAULT_NAMESPACE, Key};
use fairlead_proto::v1::Kind;
use serde_json::json;

/// Returns the cluster's only `ServiceCIDR`, named `kubernetes` like the default one in Kubernetes.
#[must_use]
pub fn synthesize(snapshot: &Snapshot) -> SyntheticList {
    let (state, revision) = (&snapshot.state, snapshot.state.revision());
    // The default namespace is created with the cluster and never deleted, so it provides a stable creation time.
    let default_namespace = state.peek(&Key::new(Kind::Namespace, "", DEFAULT_NAMESPACE));
    let created =
        default_namespace.map(|namespace| namespace.metadata().creation_timestamp.clone()).unwrap_or_default();
    let service_cidr = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR",
        "metadata": {
            "name": "kubernetes", "resourceVersion": "1", "creationTimestamp": created,
            "uid": format!("{}-servicecidr", state.settings().cluster_id),
        },
        "spec": {"cidrs": state.settings().service_cidr.split(',').collect::<Vec<_>>()},
        "status": {"conditions": [{
            "type": "Ready", "status": "True", "lastTransitionTime": created,
            "reason": "", "message": "Kubernetes default Service CIDR is ready",
        }]},
    });
    SyntheticList { items: vec![service_cidr], revision, table: TableKind::ServiceCidr }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::{World, put_with, service};

    #[test]
    fn service_cidr_is_complete_and_stable() {
        let mut world = World::new();
        let before = synthesize(&world.snapshot).items;
        let (metadata, ready) = (&before[0]["metadata"], &before[0]["status"]["conditions"][0]);
        assert_eq!(metadata["uid"], "cluster-servicecidr");
        assert!(
            metadata["creationTimestamp"].as_str().is_some_and(|timestamp| timestamp.starts_with("2023-11-")),
            "{metadata}"
        );
        // metav1.Condition requires all of these fields.
        for field in ["type", "status", "lastTransitionTime", "reason", "message"] {
            assert!(ready[field].is_string(), "{field}");
        }
        world.run(put_with(service("web").into(), None));
        assert_eq!(synthesize(&world.snapshot).items, before);
    }
}
