//! Tests of the invariants that hold for all patches.

use super::*;

#[test]
fn directives_are_never_stored() {
    let patch = json!({"new": {"a": {"$patch": "delete"}, "$retainKeys": ["a", "b"], "b": [{"$patch": "replace"}, {"$setElementOrder/c": [], "d": null}],
        "$deleteFromPrimitiveList/x": ["y"]}});
    assert_eq!(patch_spec(json!({}), patch), json!({"new": {"b": [{}]}}));
}

#[test]
fn directives_apply_inside_new_values() {
    let patch = json!({"a": {"list": ["x", "y", "z"], "$deleteFromPrimitiveList/list": ["x"], "$setElementOrder/list": ["x", "y", "z"]}});
    assert_eq!(patch_spec(json!({}), patch), json!({"a": {"list": ["y", "z"]}}));
    assert_eq!(patch_spec_error(json!({}), json!({"a": {"$patch": "x"}})).code, 422);
    assert_eq!(patch_spec_error(json!({}), json!({"a": {"$retainKeys": "x"}})).code, 400);
}

#[test]
fn merges_large_lists_with_distinct_and_shared_keys() {
    let containers =
        |name: &str| -> Value { (0..20_000).map(|index| json!({"name": format!("{index}"), "image": name})).collect() };
    assert_eq!(
        patch_spec(json!({"containers": containers("a")}), json!({"containers": containers("b")}))["containers"],
        containers("b")
    );
    let same_port: Value = (0..20_000).map(|index| json!({"port": 1, "protocol": format!("{index}")})).collect();
    assert_eq!(patch_ports(same_port.clone(), same_port.clone()), same_port);
    let delete = |key: &Value| json!({"port": key, "$patch": "delete"});
    let deletions: Value = (0..20_000).map(|index| delete(&json!(index))).collect();
    let duplicated: Value = (0..20_000).map(|index| json!({"port": index / 2})).collect();
    assert_eq!(patch_ports(duplicated, deletions), json!([]));
}

#[test]
fn rejects_a_key_that_is_repeated_too_often() {
    let live = json!({"containers": [{"name": "a"}]});
    let patch = |count: usize| json!({"containers": vec![json!({"name": "a", "image": "b"}); count]});
    assert_eq!(patch_spec(live.clone(), patch(16)), patch(1));
    assert_eq!(patch_spec_error(live, patch(17)).code, 422);
}

/// Generates a patch that is valid under the test schema and has no order directives.
fn valid_patch() -> impl Strategy<Value = Value> {
    let port = (prop::option::of(prop::sample::select(vec!["TCP", "UDP"])), prop::option::of(0..3_u8), any::<bool>());
    let ports = prop::collection::btree_map(1..5_u8, port, 0..4).prop_map(|ports| {
        ports
            .into_iter()
            .map(|(port, (protocol, target, delete))| match (delete, protocol) {
                (true, _) => json!({"port": port, "$patch": "delete"}),
                (_, Some(protocol)) => json!({"port": port, "protocol": protocol, "targetPort": target}),
                (_, None) => json!({"port": port, "targetPort": target}),
            })
            .collect::<Vec<_>>()
    });
    let letters = || prop::sample::subsequence(vec!["a", "b", "c", "d"], 0..3).prop_shuffle();
    let strategy = prop::sample::select(vec![
        json!({"type": "x"}),
        json!({"$patch": "replace", "y": {"z": null}}),
        json!({"$patch": "delete"}),
        json!(null),
        json!({"$retainKeys": ["y"], "y": 1}),
        json!({"$retainKeys": ["type"]}),
    ]);
    let containers = (keyed_items("name", "image"), any::<bool>()).prop_map(|(mut items, replace)| {
        items.extend(replace.then(|| json!({"$patch": "replace"})));
        items
    });
    (ports, containers, keyed_items("type", "status"), (letters(), letters()), strategy).prop_map(
        |(ports, containers, conditions, (added, deleted), strategy)| {
            json!({"metadata": {"labels": {"a": null, "c": "y"}, "finalizers": added,
                    "$deleteFromPrimitiveList/finalizers": deleted},
                "spec": {"ports": ports, "containers": containers, "strategy": strategy},
                "status": {"conditions": conditions}})
        },
    )
}

/// Generates a valid patch with a random subset of its top-level fields.
fn partial_patch() -> impl Strategy<Value = Value> {
    (valid_patch(), any::<[bool; 3]>()).prop_map(|(mut patch, keep)| {
        for (name, keep) in ["metadata", "spec", "status"].into_iter().zip(keep) {
            if !keep {
                patch.as_object_mut().unwrap().remove(name);
            }
        }
        patch
    })
}

fn contains_directive(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().any(contains_directive),
        Value::Object(fields) => fields.iter().any(|(name, value)| name.starts_with('$') || contains_directive(value)),
        _ => false,
    }
}

/// Generates JSON patches whose operations may or may not be valid.
fn operations() -> impl Strategy<Value = Value> {
    let path = prop::collection::vec(
        prop::sample::select(vec!["spec", "ports", "0", "1", "-", "-1", "labels", "metadata", "x", "~0", "~2", "01"]),
        0..4,
    )
    .prop_map(|steps| steps.into_iter().map(|step| format!("/{step}")).collect::<String>());
    let op = prop::sample::select(vec!["add", "remove", "replace", "move", "copy", "test", "frob"]);
    let operation =
        (op, path.clone(), path, prop::option::of(arbitrary_json())).prop_map(|(op, path, from, value)| match value {
            Some(value) => json!({"op": op, "path": path, "from": from, "value": value}),
            None => json!({"op": op, "path": path, "from": from}),
        });
    prop::collection::vec(prop_oneof![9 => operation, 1 => arbitrary_json()], 0..8).prop_map(Value::Array)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1024))]

    #[test]
    fn valid_patch_applies_and_is_idempotent(live in document(), patch in partial_patch()) {
        let once = try_strategic_patch(&live, &patch);
        prop_assert!(once.is_ok(), "{:?}", once);
        let once = once.unwrap();
        prop_assert_eq!(try_strategic_patch(&once, &patch), Ok(once.clone()));
        prop_assert!(!contains_directive(&once));
    }

    #[test]
    fn patch_of_empty_object_is_idempotent(patch in partial_patch()) {
        let once = try_strategic_patch(&json!({}), &patch).unwrap();
        prop_assert_eq!(try_strategic_patch(&once, &patch), Ok(once.clone()));
    }

    #[test]
    fn unmentioned_items_keep_their_order(live in document(), patch in valid_patch()) {
        let named: Vec<_> = patch["spec"]["ports"].as_array().unwrap().iter().map(|port| port["port"].clone()).collect();
        let others = |ports: &Value| -> Vec<Value> {
            ports.as_array().unwrap().iter().filter(|port| !named.contains(&port["port"])).cloned().collect()
        };
        let mut sorted = live["spec"]["ports"].as_array().unwrap().clone();
        // Items that share a merge key end up adjacent.
        let first = |port: &Value| live["spec"]["ports"].as_array().unwrap().iter().position(|other| other["port"] == port["port"]);
        sorted.sort_by_key(first);
        prop_assert_eq!(others(&try_strategic_patch(&live, &patch).unwrap()["spec"]["ports"]), others(&Value::Array(sorted)));
    }

    #[test]
    fn complete_element_order_determines_result_order(live in document(), seed in any::<prop::sample::Index>()) {
        let mut order: Vec<Value> = live["spec"]["containers"].as_array().unwrap().iter().map(|item| json!({"name": item["name"]})).collect();
        let rotation = seed.index(order.len().max(1));
        order.rotate_left(rotation);
        let result = try_strategic_patch(&live, &json!({"spec": {"$setElementOrder/containers": order}})).unwrap();
        let names: Vec<Value> = result["spec"]["containers"].as_array().unwrap().iter().map(|item| json!({"name": item["name"]})).collect();
        prop_assert_eq!(names, order);
    }

    #[test]
    fn strategic_patch_without_lists_equals_merge_patch(live in document(), label in arbitrary_json()) {
        let patch = json!({"metadata": {"labels": {"a": 1, "b": null}}, "other": label});
        if !contains_directive(&patch) && !patch.to_string().contains('[') {
            prop_assert_eq!(try_strategic_patch(&live, &patch), apply(PatchType::Merge, &live, &patch, None));
        }
    }

    #[test]
    fn arbitrary_patches_never_panic_or_exceed_limits(
        live in prop_oneof![arbitrary_json(), document()],
        patch in prop_oneof![arbitrary_json(), valid_patch(), operations()],
        name in prop::sample::select(vec!["Object", "Meta", "Spec", "Status", "Port", "Container", "None"]),
    ) {
        let definitions = definitions();
        for kind in [PatchType::Json, PatchType::Merge, PatchType::Strategic] {
            match apply(kind, &live, &patch, SchemaCursor::for_definition(&definitions, name)) {
                Ok(result) => prop_assert!(result.is_object() && !exceeds_depth(&result, MAX_DEPTH)),
                Err(error) => prop_assert!([400, 413, 422].contains(&error.code) && !error.message.is_empty()),
            }
        }
    }
}
