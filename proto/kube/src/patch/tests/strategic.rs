//! Tests of strategic merge patches: list merging, ordering and directives.

use super::*;

#[test]
fn sets_merges_and_deletes_fields() {
    let live = json!({"metadata": {"name": "web", "labels": {"a": "1", "b": "2"}}, "spec": {"type": "ClusterIP"}});
    let patch = json!({"metadata": {"labels": {"a": null, "c": "3", "d": null}}, "spec": {"type": "NodePort", "new": {"x": null, "y": 1}}});
    let expected = json!({"metadata": {"name": "web", "labels": {"b": "2", "c": "3"}}, "spec": {"type": "NodePort", "new": {"y": 1}}});
    assert_eq!(try_strategic_patch(&live, &patch), Ok(expected));
}

#[test]
fn replaces_lists_without_merge_strategy() {
    assert_eq!(
        patch_spec(json!({"externalIPs": ["a", "b"]}), json!({"externalIPs": ["c"]})),
        json!({"externalIPs": ["c"]})
    );
    assert_eq!(patch_spec(json!({"unknown": [{"name": "a"}]}), json!({"unknown": []})), json!({"unknown": []}));
    let status = |ingress: Value| json!({"status": {"loadBalancer": {"ingress": ingress}}});
    let result = try_strategic_patch(&status(json!([{"ip": "1"}, {"ip": "2"}])), &status(json!([{"ip": "3"}])));
    assert_eq!(result, Ok(status(json!([{"ip": "3"}]))));
}

#[test]
fn merges_maps_and_replaces_lists_without_schema() {
    let live = json!({"spec": {"ports": [{"port": 1}], "a": 1}});
    let result = apply(PatchType::Strategic, &live, &json!({"spec": {"ports": [{"port": 2}], "b": 2}}), None);
    assert_eq!(result, Ok(json!({"spec": {"ports": [{"port": 2}], "a": 1, "b": 2}})));
}

#[test]
fn merges_items_by_key_and_adds_new_items() {
    let live = json!({"containers": [{"name": "web", "image": "1", "args": ["a"]}]});
    let patch = json!({"containers": [{"name": "log", "image": "2"}, {"name": "web", "image": "3"}]});
    let expected = json!({"containers": [{"name": "log", "image": "2"}, {"name": "web", "image": "3", "args": ["a"]}]});
    assert_eq!(patch_spec(live, patch), expected);
    let live =
        json!({"containers": [{"name": "web", "env": [{"name": "A", "value": "1"}, {"name": "B", "value": "2"}]}]});
    let patch = json!({"containers": [{"name": "web", "env": [{"name": "B", "value": "3"}, {"$patch": "delete", "name": "A"}]}]});
    assert_eq!(patch_spec(live, patch), json!({"containers": [{"name": "web", "env": [{"name": "B", "value": "3"}]}]}));
    let owners = json!({"ownerReferences": [{"uid": "1", "name": "a"}]});
    assert_eq!(
        patch_metadata(owners, json!({"ownerReferences": [{"uid": "1", "name": "b"}]})),
        json!({"ownerReferences": [{"uid": "1", "name": "b"}]})
    );
    let conditions = |status: &str| json!({"status": {"conditions": [{"type": "Ready", "status": status}]}});
    assert_eq!(try_strategic_patch(&conditions("False"), &conditions("True")), Ok(conditions("True")));
}

#[test]
fn compares_merge_keys_by_value() {
    let result =
        patch_spec(json!({"ports": [{"port": 80, "name": "a"}]}), json!({"ports": [{"port": 80.0, "name": "b"}]}));
    assert_eq!(result["ports"].as_array().map(Vec::len), Some(1));
    assert_eq!(result["ports"][0]["name"], "b");
}

#[test]
fn interleaves_patch_order_with_live_order() {
    let named = |names: &str| names.chars().map(|name| json!({"name": name.to_string()})).collect::<Value>();
    for (live, patch, expected) in [
        ("abc", "b", "abc"),
        ("abc", "ca", "bca"),
        ("abc", "n", "nabc"),
        ("xay", "an", "xany"),
        ("xa", "na", "nxa"),
        ("", "ba", "ba"),
    ] {
        assert_eq!(
            patch_spec(json!({"containers": named(live)}), json!({"containers": named(patch)})),
            json!({"containers": named(expected)}),
            "{live} {patch}"
        );
    }
}

#[test]
fn unions_scalar_lists_without_duplicates() {
    let finalizers = |items: Value| json!({ "finalizers": items });
    for (live, patch, expected) in [
        (json!(["a", "b"]), json!(["c", "b"]), json!(["c", "a", "b"])),
        (json!(["a", "b"]), json!(["b", "c"]), json!(["a", "b", "c"])),
        (json!(["a", "b", "a"]), json!([]), json!(["a", "b"])),
        (json!([]), json!(["a"]), json!(["a"])),
    ] {
        assert_eq!(
            patch_metadata(finalizers(live.clone()), finalizers(patch.clone())),
            finalizers(expected),
            "{live} {patch}"
        );
    }
    assert_eq!(patch_metadata(json!({}), finalizers(json!(["a"]))), finalizers(json!(["a"])));
}

#[test]
fn delete_from_primitive_list_removes_scalars() {
    let delete = |items: Value| json!({ "$deleteFromPrimitiveList/finalizers": items });
    let live = || json!({"finalizers": ["a", "b", "c", "b"]});
    assert_eq!(patch_metadata(live(), delete(json!(["b", "x"]))), json!({"finalizers": ["a", "c"]}));
    assert_eq!(patch_metadata(json!({"name": "x"}), delete(json!(["b"]))), json!({"name": "x"}));
    let both = json!({"finalizers": ["d"], "$deleteFromPrimitiveList/finalizers": ["a", "b"]});
    assert_eq!(patch_metadata(live(), both), json!({"finalizers": ["d", "c"]}));
    let atomic = json!({"$deleteFromPrimitiveList/externalIPs": [1]});
    assert_eq!(patch_spec(json!({"externalIPs": [1, 1.0, 2]}), atomic), json!({"externalIPs": [2]}));
    for bad in [json!("b"), json!(null), json!([{"a": 1}])] {
        let error = try_strategic_patch(&json!({"metadata": live()}), &json!({"metadata": delete(bad)})).unwrap_err();
        assert_eq!((error.code, error.message.as_str()), (400, "invalid patch format of primitive list"));
    }
}

#[test]
fn set_element_order_reorders_only_listed_items() {
    let finalizers = |items: &str| items.chars().map(|item| json!(item.to_string())).collect::<Value>();
    for (live, order, expected) in [
        ("abc", "bca", "bca"),
        ("abc", "ca", "bca"),
        ("axb", "ba", "xba"),
        ("abxy", "ba", "baxy"),
        ("abc", "xbya", "bac"),
        ("ab", "", "ab"),
    ] {
        assert_eq!(
            patch_metadata(
                json!({"finalizers": finalizers(live)}),
                json!({"$setElementOrder/finalizers": finalizers(order)})
            ),
            json!({"finalizers": finalizers(expected)}),
            "{live} {order}"
        );
    }
    let live = json!({"containers": [{"name": "a", "image": "1"}, {"name": "b"}, {"name": "server"}]});
    let patch = json!({
        "$setElementOrder/containers": [{"name": "new"}, {"name": "b"}, {"name": "a"}],
        "containers": [{"name": "new"}, {"name": "a", "image": "2"}]
    });
    let expected =
        json!({"containers": [{"name": "new"}, {"name": "b"}, {"name": "a", "image": "2"}, {"name": "server"}]});
    assert_eq!(patch_spec(live, patch.clone()), expected);
    assert_eq!(patch_spec(json!({}), patch), json!({"containers": [{"name": "new"}, {"name": "a", "image": "2"}]}));
}

#[test]
fn set_element_order_handles_deletions_and_missing_lists() {
    let patch = json!({
        "$setElementOrder/ports": [{"port": 443}, {"port": 80}],
        "ports": [{"port": 443, "name": "s"}, {"port": 81, "$patch": "delete"}]
    });
    let live = json!({"ports": [{"port": 80}, {"port": 81}, {"port": 443}]});
    assert_eq!(patch_spec(live, patch), json!({"ports": [{"port": 443, "name": "s"}, {"port": 80}]}));
    assert_eq!(patch_spec(json!({"a": 1}), json!({"$setElementOrder/ports": [{"port": 443}]})), json!({"a": 1}));
    let replaced = json!({"$setElementOrder/externalIPs": ["b", "a"], "externalIPs": ["b", "a"]});
    assert_eq!(patch_spec(json!({"externalIPs": ["c", "a"]}), replaced), json!({"externalIPs": ["b", "a"]}));
}

#[test]
fn rejects_invalid_set_element_order() {
    let error = patch_spec_error(
        json!({"ports": [{"port": 1}]}),
        json!({"$setElementOrder/ports": [{"port": 1}, {"port": 2}], "ports": [{"port": 2}, {"port": 1}]}),
    );
    assert_eq!(error.code, 422);
    assert_eq!(
        error.message,
        "The order in patch list:\n[map[port:2] map[port:1]]\n doesn't match $setElementOrder list:\n[map[port:1] map[port:2]]\n"
    );
    for (patch, code) in [
        (json!({"$setElementOrder/ports": [{"port": 1}], "ports": [{"port": 3}]}), 422),
        (json!({"$setElementOrder/ports": [{"name": "a"}]}), 422),
        (json!({"$setElementOrder/ports": [1]}), 422),
        (json!({"$setElementOrder/ports": {"port": 1}}), 400),
        (json!({"$setElementOrder/ports": [{"port": 1}], "ports": 3}), 422),
        (json!({"$setElementOrderports": []}), 400),
        (json!({"$setElementOrder": []}), 400),
        (json!({"$deleteFromPrimitiveList": []}), 400),
    ] {
        assert_eq!(patch_spec_error(json!({"ports": [{"port": 1}]}), patch.clone()).code, code, "{patch}");
    }
}

#[test]
fn patch_directive_replaces_or_empties_map() {
    let live = || json!({"strategy": {"type": "Rolling", "rollingUpdate": {"a": 1}}});
    let replace = json!({"strategy": {"$patch": "replace", "type": "Recreate", "x": null}});
    assert_eq!(patch_spec(live(), replace.clone()), json!({"strategy": {"type": "Recreate"}}));
    assert_eq!(patch_spec(json!({}), replace), json!({"strategy": {"type": "Recreate"}}));
    let delete = json!({"strategy": {"rollingUpdate": {"$patch": "delete"}}});
    assert_eq!(patch_spec(live(), delete.clone()), json!({"strategy": {"type": "Rolling", "rollingUpdate": {}}}));
    assert_eq!(patch_spec(json!({}), delete), json!({"strategy": {}}));
    assert_eq!(
        try_strategic_patch(&json!({"a": 1, "b": 2}), &json!({"$patch": "replace", "c": 3})),
        Ok(json!({"c": 3}))
    );
    assert_eq!(patch_spec(json!({"whole": {"a": 1}}), json!({"whole": {"b": 2}})), json!({"whole": {"b": 2}}));
}

#[test]
fn item_directives_replace_list_or_delete_items() {
    let live = || json!({"containers": [{"name": "a", "image": "1"}, {"name": "b"}]});
    let replace = json!({"containers": [{"name": "c"}, {"$patch": "replace"}, {"name": "a", "$patch": "delete"}]});
    assert_eq!(patch_spec(live(), replace.clone()), json!({"containers": [{"name": "c"}]}));
    assert_eq!(patch_spec(json!({}), replace), json!({"containers": [{"name": "c"}]}));
    let delete = json!({"containers": [{"name": "a", "$patch": "delete"}, {"name": "x", "$patch": "delete"}]});
    assert_eq!(patch_spec(live(), delete), json!({"containers": [{"name": "b"}]}));
    let recreate = json!({"containers": [{"name": "a", "$patch": "delete"}, {"name": "a", "args": ["x"]}]});
    assert_eq!(patch_spec(live(), recreate), json!({"containers": [{"name": "a", "args": ["x"]}, {"name": "b"}]}));
    assert_eq!(patch_spec(live(), json!({"containers": [{"$patch": "replace"}]})), json!({"containers": []}));
}

#[test]
fn invalid_directives_return_kubernetes_messages() {
    let containers = |item: Value| (json!({"containers": [{"name": "a"}]}), json!({"containers": [item]}));
    for ((live, patch), message) in [
        (containers(json!({"name": "a", "$patch": "merge"})), "merging lists cannot yet be specified in the patch"),
        (containers(json!({"name": "a", "$patch": "x"})), "unknown patch type: x in map: map[$patch:x name:a]"),
        (containers(json!({"$patch": "delete"})), "map: map[$patch:delete] does not contain declared merge key: name"),
        (
            (json!({"strategy": {}}), json!({"strategy": {"$patch": "merge", "type": "a"}})),
            "unknown patch type: merge in map: map[$patch:merge type:a]",
        ),
    ] {
        let error = patch_spec_error(live, patch);
        assert_eq!((error.code, error.message.as_str()), (422, message));
    }
}

#[test]
fn rejects_item_without_merge_key() {
    for (live, patch) in [
        (json!([{"name": "a"}]), json!([{"image": "x", "args": ["b", 1]}])),
        (json!([{"image": "x", "args": ["b", 1]}]), json!([{"name": "a"}])),
        (json!([{"name": "a"}]), json!([{"image": "x", "args": ["b", 1]}, {"$patch": "replace"}])),
    ] {
        let error = patch_spec_error(json!({"containers": live}), json!({"containers": patch}));
        let message = "map: map[args:[b 1] image:x] does not contain declared merge key: name";
        assert_eq!((error.code, error.message.as_str()), (422, message));
    }
}

#[test]
fn rejects_unmergeable_lists() {
    let error = patch_spec_error(json!({"containers": [{"name": "a"}]}), json!({"containers": ["a"]}));
    assert_eq!(error.message, "list element types are not identical: [[map[name:a]] [a]]");
    let error = patch_spec_error(json!({"containers": [["a"]]}), json!({"containers": [["b"]]}));
    assert_eq!(error.cause.as_deref(), Some("lists of lists are not supported"));
    patch_spec_error(json!({"containers": [null]}), json!({"containers": [null]}));
    let error = patch_spec_error(json!({"keyless": [{"a": 1}]}), json!({"keyless": [{"a": 1}]}));
    assert_eq!(error.message, "cannot merge lists without merge key for array");
}

#[test]
fn retain_keys_removes_unlisted_fields() {
    let volume = json!({"volumes": [{"name": "v", "emptyDir": {}}, {"name": "w", "emptyDir": {}}]});
    let patch = json!({"volumes": [{"$retainKeys": ["name", "hostPath"], "name": "v", "hostPath": {"path": "/"}}]});
    let expected = json!({"volumes": [{"name": "v", "hostPath": {"path": "/"}}, {"name": "w", "emptyDir": {}}]});
    assert_eq!(patch_spec(volume, patch.clone()), expected);
    assert_eq!(patch_spec(json!({}), patch), json!({"volumes": [{"name": "v", "hostPath": {"path": "/"}}]}));
    let live = || json!({"strategy": {"type": "Rolling", "rollingUpdate": {"a": 1}, "x": 1}});
    let patch = json!({"strategy": {"$retainKeys": ["type"], "type": "Recreate", "rollingUpdate": null}});
    assert_eq!(patch_spec(live(), patch), json!({"strategy": {"type": "Recreate"}}));
    for bad in [
        json!({"$retainKeys": ["type"], "type": "a", "x": 1}),
        json!({"$retainKeys": "type"}),
        json!({"$retainKeys": [1]}),
    ] {
        let error = patch_spec_error(live(), json!({ "strategy": bad }));
        assert_eq!((error.code, error.message.as_str()), (400, "invalid patch format of retainKeys"));
    }
}
