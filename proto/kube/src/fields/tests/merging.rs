//! Tests of how an apply changes the live object.

use super::*;

#[test]
fn merges_by_list_and_map_type() {
    let cases = [
        ("granular map", "/metadata/labels", json!({"a": "1"}), json!({"b": "2"}), json!({"a": "1", "b": "2"})),
        ("set", "/metadata/finalizers", json!(["a", "b"]), json!(["c", "b"]), json!(["a", "c", "b"])),
        (
            "set keeps live order around shared items",
            "/metadata/finalizers",
            json!(["a", "b", "c"]),
            json!(["c", "a"]),
            json!(["b", "c", "a"]),
        ),
        (
            "list by keys",
            "/spec/ports",
            json!([{"port": 80, "protocol": "TCP", "name": "x"}]),
            json!([{"port": 80, "targetPort": "y"}, {"port": 81}]),
            json!([{"port": 80, "protocol": "TCP", "name": "x", "targetPort": "y"}, {"port": 81}]),
        ),
        (
            "one port with two protocols",
            "/spec/ports",
            json!([{"port": 53, "protocol": "UDP"}]),
            json!([{"port": 53}]),
            json!([{"port": 53, "protocol": "UDP"}, {"port": 53}]),
        ),
        (
            "struct",
            "/spec/sessionAffinityConfig",
            json!({"clientIP": {"timeoutSeconds": 1}}),
            json!({"clientIP": {}}),
            json!({"clientIP": {"timeoutSeconds": 1}}),
        ),
    ];
    for (case, pointer, live, config, expected) in cases {
        let service_with = |value: Value| {
            let (top, field) = pointer[1..].split_once('/').unwrap();
            service(json!({top: {field: value}}))
        };
        let live = run_update(None, service_with(live), &as_manager("creator"));
        let object = apply_ok(Some(&live), service_with(config), &as_manager("me"));
        assert_eq!(object.pointer(pointer), Some(&expected), "{case}");
    }
}

#[test]
fn atomic_values_are_replaced_and_conflict_as_a_whole() {
    for (field, old, new) in
        [("selector", json!({"a": "1"}), json!({"b": "2"})), ("externalIPs", json!(["1.1.1.1"]), json!(["2.2.2.2"]))]
    {
        let live = apply_ok(None, service(json!({"spec": {field: old}})), &as_manager("one"));
        let config = service(json!({"spec": {field: new.clone()}}));
        let text = error_message(try_apply(Some(&live), &config, &as_manager("two")));
        assert_eq!(text, format!("Apply failed with 1 conflict: conflict with \"one\": .spec.{field}"));
        let object = apply_ok(Some(&live), config, &as_manager("one"));
        assert_eq!(object["spec"][field], new);
    }
}

#[test]
fn released_item_is_removed_with_its_defaulted_fields() {
    let config = |ports: Value| service(json!({"spec": {"ports": ports}}));
    let mut live = apply_ok(None, config(json!([{"port": 80}, {"port": 81}])), &as_manager("me"));
    live["spec"]["ports"][1]["nodePort"] = json!(30000);
    let object = apply_ok(Some(&live), config(json!([{"port": 80}])), &as_manager("me"));
    assert_eq!(object["spec"]["ports"], json!([{"port": 80}]));
}

#[test]
fn shared_item_loses_only_released_fields() {
    let config = |port: Value| service(json!({"spec": {"ports": [port]}}));
    let live = apply_ok(None, config(json!({"port": 80, "name": "a"})), &as_manager("one"));
    let live = apply_ok(Some(&live), config(json!({"port": 80, "targetPort": "x"})), &as_manager("two"));
    let object = apply_ok(Some(&live), service(json!({})), &as_manager("one"));
    assert_eq!(object["spec"]["ports"], json!([{"port": 80, "targetPort": "x"}]));
}

#[test]
fn null_clears_value_and_keeps_ownership() {
    let live = apply_ok(None, service(json!({"spec": {"type": "A", "clusterIP": "x"}})), &as_manager("me"));
    let config = service(json!({"metadata": {"creationTimestamp": null}, "spec": {"type": null, "clusterIP": "x"}}));
    let object = apply_ok(Some(&live), config.clone(), &as_manager("me"));
    assert_eq!(object["spec"], json!({"clusterIP": "x"}));
    assert_eq!(fields_owned_by(&object, "me Apply"), json!({"f:spec": {"f:clusterIP": {}, "f:type": {}}}));
    assert_eq!(apply_ok(Some(&object), config, &WriteContext { now: T2, ..as_manager("me") }), object);
}

#[test]
fn null_list_key_is_treated_as_absent() {
    let config = |protocol: Value| {
        let mut port = json!({"port": 80, "targetPort": "x"});
        port["protocol"] = protocol;
        service(json!({"spec": {"ports": [port]}}))
    };
    let live = apply_ok(None, config(json!("TCP")), &as_manager("me"));
    let object = apply_ok(Some(&live), config(json!(null)), &as_manager("me"));
    assert_eq!(object["spec"]["ports"].as_array().map(Vec::len), Some(1));
    assert_eq!(apply_ok(Some(&object), config(json!(null)), &WriteContext { now: T2, ..as_manager("me") }), object);
    let error =
        error_message(try_apply(None, &service(json!({"spec": {"ports": [{"port": null}]}})), &as_manager("me")));
    assert!(error.contains("omits key field \"port\""), "{error}");
}

#[test]
fn null_metadata_is_treated_as_absent() {
    let first = apply_ok(None, service(json!({"metadata": {"labels": {"l": "test"}}})), &as_manager("me"));
    for config in [
        json!({"apiVersion": "v1", "metadata": null, "data": {"key": "a"}}),
        json!({"apiVersion": "v1", "data": {"key": "a"}}),
    ] {
        let once = apply_ok(Some(&first), config.clone(), &as_manager("me"));
        assert_eq!(apply_ok(Some(&once), config, &WriteContext { now: T2, ..as_manager("me") }), once);
    }
}

#[test]
fn server_set_metadata_is_preserved_and_unowned() {
    let mut live = apply_ok(None, service(json!({"metadata": {"labels": {"a": "1"}}})), &as_manager("me"));
    let server_fields = [
        ("uid", json!("u")),
        ("creationTimestamp", json!(T1)),
        ("resourceVersion", json!("7")),
        ("generation", json!(1)),
    ];
    for (name, value) in &server_fields {
        live["metadata"][*name] = value.clone();
    }
    let object = apply_ok(Some(&live), service(json!({"metadata": {"creationTimestamp": null}})), &as_manager("me"));
    for (name, value) in &server_fields {
        assert_eq!(object["metadata"][*name], *value);
    }
    assert_eq!(object["metadata"].get("labels"), None);
    assert_eq!(manager_entries(&object), []);
}

#[test]
fn struct_is_removed_with_its_last_owner() {
    let config = |spec: Value| service(json!({"spec": spec}));
    let affinity = json!({"type": "A", "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 1}}});
    let live = apply_ok(None, config(affinity), &as_manager("me"));
    let object = apply_ok(Some(&live), config(json!({"type": "A"})), &as_manager("me"));
    assert_eq!(object["spec"], json!({"type": "A"}));
    let mut new = live.clone();
    new["spec"]["sessionAffinityConfig"]["clientIP"]["timeoutSeconds"] = json!(2);
    let taken_over = run_update(Some(&live), new, &as_manager("controller"));
    let object = apply_ok(Some(&taken_over), config(json!({"type": "A"})), &as_manager("me"));
    assert_eq!(object["spec"], taken_over["spec"]);
    assert_eq!(manager_entries(&object).len(), 2);
}

#[test]
fn duplicate_live_items_are_owned_once_and_replaced_by_force() {
    let ports = |ports: Value| service(json!({"spec": {"ports": ports}}));
    let (a, a2, b) =
        (json!({"port": 1, "name": "x"}), json!({"port": 1, "name": "y"}), json!({"port": 2, "name": "z"}));
    let live = run_update(None, ports(json!([a, b])), &as_manager("one"));
    let live = run_update(Some(&live), ports(json!([a, a2, b])), &WriteContext { now: T2, ..as_manager("two") });
    let key = |n: u8| format!("k:{{\"port\":{n},\"protocol\":\"TCP\"}}");
    let fields_of_b = json!({"f:spec": {"f:ports": {".": {}, key(2): {".": {}, "f:name": {}, "f:port": {}}}}});
    assert_eq!(fields_owned_by(&live, "one Update"), fields_of_b);
    assert_eq!(fields_owned_by(&live, "two Update"), json!({"f:spec": {"f:ports": {key(1): {}}}}));
    let text = error_message(try_apply(Some(&live), &ports(json!([a2])), &as_manager("me")));
    let path = r#".spec.ports[port=1,protocol="TCP"]"#;
    assert_eq!(text, format!("Apply failed with 1 conflict: conflict with \"two\" using v1: {path}"));
    let object = apply_ok(Some(&live), ports(json!([a2])), &WriteContext { force: true, ..as_manager("me") });
    assert_eq!(object["spec"]["ports"], json!([a2, b]));
    let object = apply_ok(Some(&live), service(json!({"data": {"k": "v"}})), &as_manager("me"));
    assert_eq!(object["spec"]["ports"], json!([a, a2, b]));
}
