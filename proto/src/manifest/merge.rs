//! Server-side three-way merge: what was applied last, what is live, what the manifest says now.
//!
//! A field that the last manifest had and this one hasn't goes; what the manifest says counts; the rest of what is live
//! stays. Lists of objects merge by Kubernetes' keys where its schema has them, lists of texts with a merge strategy as
//! sets, and every other list is replaced. Laws: applying twice is applying once; a manifest without changes changes
//! nothing that others set.

use crate::manifest::merge_keys::{self, Merge};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// The merged manifest.
#[must_use]
pub fn three_way(last_applied: Option<&Value>, live: &Value, manifest: &Value) -> Value {
    merge("", last_applied.unwrap_or(&Value::Null), (live, manifest))
}

fn merge(path: &str, last: &Value, of: (&Value, &Value)) -> Value {
    let (live, manifest) = of;
    match (live, manifest) {
        (Value::Object(live), Value::Object(manifest)) => objects(path, last.as_object(), (live, manifest)),
        (Value::Array(live), Value::Array(manifest)) => arrays(path, last.as_array(), (live, manifest)),
        _ => manifest.clone(),
    }
}

fn objects(path: &str, last: Option<&Map<String, Value>>, of: (&Map<String, Value>, &Map<String, Value>)) -> Value {
    let (live, manifest) = of;
    let mut merged = live.clone();
    for key in last.into_iter().flat_map(Map::keys) {
        // Identity is never taken away by leaving it out.
        let identity = path.is_empty() && (key == "apiVersion" || key == "kind" || key == "metadata");
        if !identity && !manifest.contains_key(key) {
            merged.remove(key);
        }
    }
    for (key, value) in manifest {
        if value.is_null() {
            merged.remove(key);
            continue;
        }
        let inner = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
        let last = last.and_then(|last| last.get(key)).unwrap_or(&Value::Null);
        let new = match live.get(key) {
            Some(live) => merge(&inner, last, (live, value)),
            None => value.clone(),
        };
        merged.insert(key.clone(), new);
    }
    Value::Object(merged)
}

fn arrays(path: &str, last: Option<&Vec<Value>>, of: (&Vec<Value>, &Vec<Value>)) -> Value {
    let (live, manifest) = of;
    match merge_keys::at_path(path) {
        Some(Merge::Merged(keys) | Merge::Retained(keys)) => keyed(path, last, (live, manifest, keys)),
        Some(Merge::AtomicMerged(key)) => keyed(path, last, (live, manifest, &[key])),
        Some(Merge::MergedSet) => {
            let dropped = |value: &Value| last.is_some_and(|last| last.contains(value)) && !manifest.contains(value);
            let kept = live.iter().filter(|value| !dropped(value));
            let added = manifest.iter().filter(|value| !live.contains(value));
            kept.chain(added).cloned().collect()
        }
        _ => Value::Array(manifest.clone()),
    }
}

/// Elements in the manifest's order, then the live ones that the manifest never had. Linear in the lists.
fn keyed(path: &str, last: Option<&Vec<Value>>, of: (&Vec<Value>, &Vec<Value>, &[&str])) -> Value {
    let (live, manifest, keys) = of;
    let (ours, theirs) = (by_name(manifest, keys), by_name(live, keys));
    let last = last.map(|last| by_name(last, keys)).unwrap_or_default();
    let mut merged = Vec::new();
    for element in manifest {
        let wanted = name(element, keys);
        merged.push(match theirs.get(&wanted) {
            Some(live) => merge(path, last.get(&wanted).copied().unwrap_or(&Value::Null), (live, element)),
            None => element.clone(),
        });
    }
    let stays = |element: &&Value| {
        let wanted = name(element, keys);
        !last.contains_key(&wanted) && !ours.contains_key(&wanted)
    };
    merged.extend(live.iter().filter(stays).cloned());
    Value::Array(merged)
}

/// The first element of each name.
fn by_name<'a>(list: &'a [Value], keys: &[&str]) -> BTreeMap<String, &'a Value> {
    list.iter().rev().map(|element| (name(element, keys), element)).collect()
}

/// What names an element, as JSON; an absent protocol is TCP, as everywhere in Kubernetes.
fn name(element: &Value, keys: &[&str]) -> String {
    let part = |key: &&str| match element.get(*key) {
        None | Some(Value::Null) if *key == "protocol" => Value::from("TCP"),
        found => found.cloned().unwrap_or(Value::Null),
    };
    keys.iter().map(part).collect::<Value>().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::json;

    #[test]
    fn what_the_manifest_dropped_goes_and_what_others_set_stays() {
        let last = json!({"metadata": {"labels": {"a": "1", "b": "2"}}, "spec": {"type": "ClusterIP"}});
        let live = json!({"metadata": {"uid": "u", "labels": {"a": "1", "b": "2", "theirs": "x"}}, "spec": {"type": "ClusterIP", "clusterIP": "10.96.0.9"}});
        let now = json!({"metadata": {"labels": {"a": "3"}}});
        let merged = three_way(Some(&last), &live, &now);
        assert_eq!(merged, json!({"metadata": {"uid": "u", "labels": {"a": "3", "theirs": "x"}}}));
        let now = json!({"metadata": {"labels": {"a": "3"}}, "spec": {"type": "ClusterIP"}});
        assert_eq!(three_way(Some(&last), &live, &now)["spec"], live["spec"]);
    }

    #[test]
    fn ports_merge_by_number_and_protocol_and_keep_what_was_allocated() {
        let last = json!({"spec": {"ports": [{"port": 80}, {"port": 53, "protocol": "UDP"}]}});
        let live = json!({"spec": {"ports": [
            {"port": 80, "protocol": "TCP", "nodePort": 30080, "targetPort": 80}, {"port": 53, "protocol": "UDP", "nodePort": 30053}]}});
        let now = json!({"spec": {"ports": [{"port": 443}, {"port": 80, "targetPort": 8080}]}});
        assert_eq!(
            three_way(Some(&last), &live, &now),
            json!({"spec": {"ports": [{"port": 443}, {"port": 80, "protocol": "TCP", "nodePort": 30080, "targetPort": 8080}]}})
        );
    }

    #[test]
    fn containers_merge_deeply_and_other_lists_are_replaced() {
        let live =
            json!({"spec": {"containers": [{"name": "a", "args": ["x"], "env": [{"name": "K", "value": "1"}]}]}});
        let now = json!({"spec": {"containers": [{"name": "a", "args": ["y"], "env": [{"name": "L", "value": "2"}]}]}});
        assert_eq!(
            three_way(None, &live, &now),
            json!({"spec": {"containers": [{"name": "a", "args": ["y"], "env": [{"name": "L", "value": "2"}, {"name": "K", "value": "1"}]}]}})
        );
    }

    #[test]
    fn lists_merge_by_the_keys_of_the_shared_table() {
        let pod = |gate: &str, device: &str| json!({"spec": {"schedulingGates": [{"name": gate}], "containers": [{"name": "a", "volumeDevices": [{"devicePath": device}]}]}});
        let merged = three_way(None, &pod("theirs", "/dev/a"), &pod("ours", "/dev/b"));
        assert_eq!(merged["spec"]["schedulingGates"], json!([{"name": "ours"}, {"name": "theirs"}]));
        assert_eq!(
            merged["spec"]["containers"][0]["volumeDevices"],
            json!([{"devicePath": "/dev/b"}, {"devicePath": "/dev/a"}])
        );
    }

    fn value() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![Just(json!(1)), Just(json!("x")), Just(json!(true)), Just(json!(["p", "q"]))];
        leaf.prop_recursive(3, 24, 4, |inner| {
            proptest::collection::btree_map("[a-d]", inner, 0..4)
                .prop_map(|map| Value::Object(map.into_iter().collect()))
        })
    }

    proptest! {
        #[test]
        fn applied_twice_is_applied_once(last in value(), live in value(), now in value()) {
            let once = three_way(Some(&last), &live, &now);
            prop_assert_eq!(three_way(Some(&now), &once, &now), once);
        }
    }
}
