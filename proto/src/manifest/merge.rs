//! Three-way merge of the last applied manifest, the live object and the new manifest.
//!
//! A field that the last applied manifest had and the new one omits is removed. Fields in the new manifest take
//! precedence, and all other live fields are kept. Lists of objects are merged by their Kubernetes merge keys, scalar
//! lists with the merge strategy are merged as sets, and all other lists are replaced.
//!
//! Invariants: the merge is idempotent, and reapplying an unchanged manifest preserves the fields that other clients
//! added.

use crate::manifest::merge_keys::{self, Merge};
use serde_json::{Map, Value};
use std::collections::{BTreeMap, BTreeSet};

/// Merges `manifest` into `live`, removing the fields that `last_applied` has and `manifest` omits.
#[must_use]
pub fn three_way(last_applied: Option<&Value>, live: &Value, manifest: &Value) -> Value {
    merge("", last_applied.unwrap_or(&Value::Null), live, manifest)
}

fn merge(path: &str, last: &Value, live: &Value, manifest: &Value) -> Value {
    match (live, manifest) {
        (Value::Object(live), Value::Object(manifest)) => merge_objects(path, last.as_object(), live, manifest),
        (Value::Array(live), Value::Array(manifest)) => merge_arrays(path, last.as_array(), live, manifest),
        _ => manifest.clone(),
    }
}

fn merge_objects(
    path: &str,
    last: Option<&Map<String, Value>>,
    live: &Map<String, Value>,
    manifest: &Map<String, Value>,
) -> Value {
    let mut merged = live.clone();
    for key in last.into_iter().flat_map(Map::keys) {
        // The fields that identify the object are kept even if the manifest omits them.
        let is_identity = path.is_empty() && (key == "apiVersion" || key == "kind" || key == "metadata");
        if !is_identity && !manifest.contains_key(key) {
            merged.remove(key);
        }
    }
    for (key, value) in manifest {
        if value.is_null() {
            merged.remove(key);
            continue;
        }
        let field_path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
        let last = last.and_then(|last| last.get(key)).unwrap_or(&Value::Null);
        let new = match live.get(key) {
            Some(live) => merge(&field_path, last, live, value),
            None => value.clone(),
        };
        merged.insert(key.clone(), new);
    }
    Value::Object(merged)
}

fn merge_arrays(path: &str, last: Option<&Vec<Value>>, live: &[Value], manifest: &[Value]) -> Value {
    match merge_keys::at_path(path) {
        Some(Merge::Merged(keys) | Merge::Retained(keys)) => merge_by_key(path, last, live, manifest, keys),
        Some(Merge::AtomicMerged(key)) => merge_by_key(path, last, live, manifest, &[key]),
        Some(Merge::MergedSet) => {
            let texts = |list: &[Value]| list.iter().map(Value::to_string).collect::<BTreeSet<_>>();
            let (in_live, in_manifest) = (texts(live), texts(manifest));
            let dropped = &last.map(|last| texts(last)).unwrap_or_default() - &in_manifest;
            let kept = live.iter().filter(|value| !dropped.contains(&value.to_string()));
            let added = manifest.iter().filter(|value| !in_live.contains(&value.to_string()));
            kept.chain(added).cloned().collect()
        }
        _ => Value::Array(manifest.to_vec()),
    }
}

/// Merges a list whose elements are identified by `keys`, in O(n log n). The result has the manifest's elements in
/// order, followed by the live elements that are in neither the new nor the last applied manifest.
fn merge_by_key(path: &str, last: Option<&Vec<Value>>, live: &[Value], manifest: &[Value], keys: &[&str]) -> Value {
    let (manifest_by_key, mut live_by_key) = (index_by_key(manifest, keys), index_by_key(live, keys));
    let last = last.map(|last| index_by_key(last, keys)).unwrap_or_default();
    let mut merged = Vec::new();
    for element in manifest {
        let key = element_key(element, keys);
        // Only the first element with a key is merged, so that repeating a key cannot multiply the live element.
        merged.push(match live_by_key.remove(&key) {
            Some(live) => merge(path, last.get(&key).copied().unwrap_or(&Value::Null), live, element),
            None => element.clone(),
        });
    }
    let is_live_only = |element: &&Value| {
        let key = element_key(element, keys);
        !last.contains_key(&key) && !manifest_by_key.contains_key(&key)
    };
    merged.extend(live.iter().filter(is_live_only).cloned());
    Value::Array(merged)
}

/// Indexes a list by [`element_key`]. If several elements have the same key, the first one wins.
fn index_by_key<'a>(list: &'a [Value], keys: &[&str]) -> BTreeMap<String, &'a Value> {
    list.iter().rev().map(|element| (element_key(element, keys), element)).collect()
}

/// Returns the values of an element's key fields, as JSON text. An absent protocol is TCP, as in Kubernetes.
fn element_key(element: &Value, keys: &[&str]) -> String {
    let key_value = |key: &&str| match element.get(*key) {
        None | Some(Value::Null) if *key == "protocol" => Value::from("TCP"),
        found => found.cloned().unwrap_or(Value::Null),
    };
    keys.iter().map(key_value).collect::<Value>().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::json;

    #[test]
    fn removes_omitted_fields_and_keeps_fields_set_by_others() {
        let last = json!({"metadata": {"labels": {"a": "1", "b": "2"}}, "spec": {"type": "ClusterIP"}});
        let live = json!({"metadata": {"uid": "u", "labels": {"a": "1", "b": "2", "theirs": "x"}}, "spec": {"type": "ClusterIP", "clusterIP": "10.96.0.9"}});
        let manifest = json!({"metadata": {"labels": {"a": "3"}}});
        let merged = three_way(Some(&last), &live, &manifest);
        assert_eq!(merged, json!({"metadata": {"uid": "u", "labels": {"a": "3", "theirs": "x"}}}));
        let manifest = json!({"metadata": {"labels": {"a": "3"}}, "spec": {"type": "ClusterIP"}});
        assert_eq!(three_way(Some(&last), &live, &manifest)["spec"], live["spec"]);
    }

    #[test]
    fn merges_ports_by_number_and_protocol_and_keeps_node_ports() {
        let last = json!({"spec": {"ports": [{"port": 80}, {"port": 53, "protocol": "UDP"}]}});
        let live = json!({"spec": {"ports": [
            {"port": 80, "protocol": "TCP", "nodePort": 30080, "targetPort": 80}, {"port": 53, "protocol": "UDP", "nodePort": 30053}]}});
        let manifest = json!({"spec": {"ports": [{"port": 443}, {"port": 80, "targetPort": 8080}]}});
        assert_eq!(
            three_way(Some(&last), &live, &manifest),
            json!({"spec": {"ports": [{"port": 443}, {"port": 80, "protocol": "TCP", "nodePort": 30080, "targetPort": 8080}]}})
        );
    }

    #[test]
    fn merges_containers_recursively_and_replaces_atomic_lists() {
        let live =
            json!({"spec": {"containers": [{"name": "a", "args": ["x"], "env": [{"name": "K", "value": "1"}]}]}});
        let manifest =
            json!({"spec": {"containers": [{"name": "a", "args": ["y"], "env": [{"name": "L", "value": "2"}]}]}});
        assert_eq!(
            three_way(None, &live, &manifest),
            json!({"spec": {"containers": [{"name": "a", "args": ["y"], "env": [{"name": "L", "value": "2"}, {"name": "K", "value": "1"}]}]}})
        );
    }

    #[test]
    fn merges_lists_by_keys_from_strategy_table() {
        let pod = |gate: &str, device: &str| json!({"spec": {"schedulingGates": [{"name": gate}], "containers": [{"name": "a", "volumeDevices": [{"devicePath": device}]}]}});
        let merged = three_way(None, &pod("theirs", "/dev/a"), &pod("ours", "/dev/b"));
        assert_eq!(merged["spec"]["schedulingGates"], json!([{"name": "ours"}, {"name": "theirs"}]));
        assert_eq!(
            merged["spec"]["containers"][0]["volumeDevices"],
            json!([{"devicePath": "/dev/b"}, {"devicePath": "/dev/a"}])
        );
    }

    #[test]
    fn repeated_key_does_not_copy_the_live_element() {
        let live = json!({"spec": {"containers": [{"name": "a", "args": ["x"]}]}});
        let manifest = json!({"spec": {"containers": [{"name": "a"}, {"name": "a"}]}});
        let merged = three_way(None, &live, &manifest);
        assert_eq!(merged["spec"]["containers"], json!([{"name": "a", "args": ["x"]}, {"name": "a"}]));
    }

    fn arbitrary_value() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![Just(json!(1)), Just(json!("x")), Just(json!(true)), Just(json!(["p", "q"]))];
        leaf.prop_recursive(3, 24, 4, |inner| {
            proptest::collection::btree_map("[a-d]", inner, 0..4)
                .prop_map(|map| Value::Object(map.into_iter().collect()))
        })
    }

    proptest! {
            #[test]
    fn merge_is_idempotent(last in arbitrary_value(), live in arbitrary_value(), manifest in arbitrary_value()) {
    let once = three_way(Some(&last), &live, &manifest);
    prop_assert_eq!(three_way(Some(&manifest), &once, &manifest), once);
            }
        }
}
