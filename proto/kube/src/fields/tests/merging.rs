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
    for (what, at, live, config, want) in cases {
        let put = |value: Value| {
            let (top, field) = at[1..].split_once('/').unwrap();
            service(json!({top: {field: value}}))
        };
        let live = updated(None, put(live), &by("creator"));
        let object = ok(Some(&live), put(config), &by("me"));
        assert_eq!(object.pointer(at), Some(&want), "{what}");
    }
}

#[test]
fn atomic_values_are_replaced_and_conflict_as_a_whole() {
    for (field, old, new) in
        [("selector", json!({"a": "1"}), json!({"b": "2"})), ("externalIPs", json!(["1.1.1.1"]), json!(["2.2.2.2"]))]
    {
        let live = ok(None, service(json!({"spec": {field: old}})), &by("one"));
        let config = service(json!({"spec": {field: new.clone()}}));
        let text = message(applied(Some(&live), &config, &by("two")));
        assert_eq!(text, format!("Apply failed with 1 conflict: conflict with \"one\": .spec.{field}"));
        let object = ok(Some(&live), config, &by("one"));
        assert_eq!(object["spec"][field], new);
    }
}

#[test]
fn released_item_is_removed_with_its_defaulted_fields() {
    let config = |ports: Value| service(json!({"spec": {"ports": ports}}));
    let mut live = ok(None, config(json!([{"port": 80}, {"port": 81}])), &by("me"));
    live["spec"]["ports"][1]["nodePort"] = json!(30000);
    let object = ok(Some(&live), config(json!([{"port": 80}])), &by("me"));
    assert_eq!(object["spec"]["ports"], json!([{"port": 80}]));
}

#[test]
fn shared_item_loses_only_released_fields() {
    let config = |port: Value| service(json!({"spec": {"ports": [port]}}));
    let live = ok(None, config(json!({"port": 80, "name": "a"})), &by("one"));
    let live = ok(Some(&live), config(json!({"port": 80, "targetPort": "x"})), &by("two"));
    let object = ok(Some(&live), service(json!({})), &by("one"));
    assert_eq!(object["spec"]["ports"], json!([{"port": 80, "targetPort": "x"}]));
}

#[test]
fn null_clears_value_and_keeps_ownership() {
    let live = ok(None, service(json!({"spec": {"type": "A", "clusterIP": "x"}})), &by("me"));
    let config = service(json!({"metadata": {"creationTimestamp": null}, "spec": {"type": null, "clusterIP": "x"}}));
    let object = ok(Some(&live), config.clone(), &by("me"));
    assert_eq!(object["spec"], json!({"clusterIP": "x"}));
    assert_eq!(fields(&object, "me Apply"), json!({"f:spec": {"f:clusterIP": {}, "f:type": {}}}));
    assert_eq!(ok(Some(&object), config, &By { now: T2, ..by("me") }), object);
}

#[test]
fn null_list_key_is_treated_as_absent() {
    let config = |protocol: Value| {
        let mut port = json!({"port": 80, "targetPort": "x"});
        port["protocol"] = protocol;
        service(json!({"spec": {"ports": [port]}}))
    };
    let live = ok(None, config(json!("TCP")), &by("me"));
    let object = ok(Some(&live), config(json!(null)), &by("me"));
    assert_eq!(object["spec"]["ports"].as_array().map(Vec::len), Some(1));
    assert_eq!(ok(Some(&object), config(json!(null)), &By { now: T2, ..by("me") }), object);
    let refused = message(applied(None, &service(json!({"spec": {"ports": [{"port": null}]}})), &by("me")));
    assert!(refused.contains("omits key field \"port\""), "{refused}");
}

#[test]
fn null_metadata_is_treated_as_absent() {
    let first = ok(None, service(json!({"metadata": {"labels": {"l": "test"}}})), &by("me"));
    for config in [
        json!({"apiVersion": "v1", "metadata": null, "data": {"key": "a"}}),
        json!({"apiVersion": "v1", "data": {"key": "a"}}),
    ] {
        let once = ok(Some(&first), config.clone(), &by("me"));
        assert_eq!(ok(Some(&once), config, &By { now: T2, ..by("me") }), once);
    }
}

#[test]
fn server_set_metadata_is_preserved_and_unowned() {
    let mut live = ok(None, service(json!({"metadata": {"labels": {"a": "1"}}})), &by("me"));
    let set = [
        ("uid", json!("u")),
        ("creationTimestamp", json!(T1)),
        ("resourceVersion", json!("7")),
        ("generation", json!(1)),
    ];
    for (name, value) in &set {
        live["metadata"][*name] = value.clone();
    }
    let object = ok(Some(&live), service(json!({"metadata": {"creationTimestamp": null}})), &by("me"));
    for (name, value) in &set {
        assert_eq!(object["metadata"][*name], *value);
    }
    assert_eq!(object["metadata"].get("labels"), None);
    assert_eq!(managers(&object), []);
}

#[test]
fn struct_is_removed_with_its_last_owner() {
    let config = |spec: Value| service(json!({"spec": spec}));
    let affinity = json!({"type": "A", "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 1}}});
    let live = ok(None, config(affinity), &by("me"));
    let object = ok(Some(&live), config(json!({"type": "A"})), &by("me"));
    assert_eq!(object["spec"], json!({"type": "A"}));
    let mut new = live.clone();
    new["spec"]["sessionAffinityConfig"]["clientIP"]["timeoutSeconds"] = json!(2);
    let taken = updated(Some(&live), new, &by("controller"));
    let object = ok(Some(&taken), config(json!({"type": "A"})), &by("me"));
    assert_eq!(object["spec"], taken["spec"]);
    assert_eq!(managers(&object).len(), 2);
}

#[test]
fn duplicate_live_items_are_owned_once_and_replaced_by_force() {
    let ports = |ports: Value| service(json!({"spec": {"ports": ports}}));
    let (a, a2, b) =
        (json!({"port": 1, "name": "x"}), json!({"port": 1, "name": "y"}), json!({"port": 2, "name": "z"}));
    let live = updated(None, ports(json!([a, b])), &by("one"));
    let live = updated(Some(&live), ports(json!([a, a2, b])), &By { now: T2, ..by("two") });
    let key = |n: u8| format!("k:{{\"port\":{n},\"protocol\":\"TCP\"}}");
    let of_b = json!({"f:spec": {"f:ports": {".": {}, key(2): {".": {}, "f:name": {}, "f:port": {}}}}});
    assert_eq!(fields(&live, "one Update"), of_b);
    assert_eq!(fields(&live, "two Update"), json!({"f:spec": {"f:ports": {key(1): {}}}}));
    let text = message(applied(Some(&live), &ports(json!([a2])), &by("me")));
    let path = r#".spec.ports[port=1,protocol="TCP"]"#;
    assert_eq!(text, format!("Apply failed with 1 conflict: conflict with \"two\" using v1: {path}"));
    let object = ok(Some(&live), ports(json!([a2])), &By { force: true, ..by("me") });
    assert_eq!(object["spec"]["ports"], json!([a2, b]));
    let object = ok(Some(&live), service(json!({"data": {"k": "v"}})), &by("me"));
    assert_eq!(object["spec"]["ports"], json!([a, a2, b]));
}
