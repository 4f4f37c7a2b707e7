//! Decides which manifests of a file are written at the same time. Pure.
//!
//! Every write that is committed alone makes every node update its rules, so a long list is much faster in groups. Order
//! is kept wherever a result could depend on it: between kinds, for one object, and for addresses and ports.

use crate::client::output::str_at;
use fairlead_proto::model::CLUSTER_IP_NONE;
use serde_json::Value;
use std::collections::BTreeSet;
use std::ops::Range;

/// A shorter run of independent manifests is written one by one, so that a small file takes effect in its order.
const MIN_GROUP: usize = 16;

/// Splits the manifests into consecutive groups, of which each may be written concurrently.
pub(super) fn groups<'a>(manifests: &[&'a Value]) -> Vec<Range<usize>> {
    let (mut groups, mut start) = (Vec::new(), 0);
    while let Some(first) = manifests.get(start) {
        let mut names = BTreeSet::new();
        let joins = |manifest: &&&'a Value| {
            // The namespace is left out, because it may be implied in one manifest and explicit in another.
            manifest["kind"] == first["kind"]
                && is_independent(manifest)
                && names.insert(str_at(manifest, "/metadata/name"))
        };
        let length = manifests[start..].iter().take_while(joins).count();
        let end = start + if length >= MIN_GROUP { length } else { 1 };
        groups.push(start..end);
        start = end;
    }
    groups
}

/// Returns whether a manifest asks for nothing that another of its kind could take first.
fn is_independent(manifest: &Value) -> bool {
    let is_unset = |field: &str| manifest["spec"][field].is_null();
    match str_at(manifest, "/kind") {
        "ConfigMap" | "Pod" => true,
        "Service" => {
            ["", "ClusterIP", "ExternalName"].contains(&str_at(manifest, "/spec/type"))
                && ["", CLUSTER_IP_NONE].contains(&str_at(manifest, "/spec/clusterIP"))
                && is_unset("clusterIPs")
                && is_unset("externalIPs")
                // A manifest without a type can update a Service of any type.
                && is_unset("loadBalancerIP")
                && is_unset("healthCheckNodePort")
                && manifest["spec"]["ports"].as_array().into_iter().flatten().all(|port| port["nodePort"].is_null())
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn services(names: Range<usize>, spec: &Value) -> Vec<Value> {
        names.map(|name| json!({"kind": "Service", "metadata": {"name": name.to_string()}, "spec": spec})).collect()
    }

    fn sizes(parts: &[Vec<Value>]) -> Vec<usize> {
        groups(&parts.iter().flatten().collect::<Vec<_>>()).iter().map(Range::len).collect()
    }

    #[test]
    fn only_long_runs_are_concurrent() {
        assert_eq!(sizes(&[services(0..15, &json!({}))]), [1; 15]);
        assert_eq!(sizes(&[services(0..200, &json!({"clusterIP": "None"}))]), [200]);
    }

    #[test]
    fn order_is_kept_where_it_can_matter() {
        let plain = |names| services(names, &json!({}));
        let claims = [
            json!({"type": "NodePort"}),
            json!({"type": "LoadBalancer"}),
            json!({"clusterIP": "10.96.0.9"}),
            json!({"clusterIPs": ["10.96.0.9"]}),
            json!({"externalIPs": ["192.0.2.1"]}),
            json!({"loadBalancerIP": "192.0.2.1"}),
            json!({"healthCheckNodePort": 30_081}),
            json!({"ports": [{"port": 80}, {"port": 81, "nodePort": 30_080}]}),
        ];
        let other_kinds = ["Namespace", "Pod"].map(|kind| vec![json!({"kind": kind, "metadata": {"name": "a"}})]);
        for between in claims.iter().map(|spec| services(99..100, spec)).chain(other_kinds) {
            assert_eq!(sizes(&[plain(0..20), between, plain(20..40)]), [20, 1, 20]);
        }
        assert_eq!(sizes(&[plain(0..20), plain(0..20)]), [20, 20]);
    }
}
