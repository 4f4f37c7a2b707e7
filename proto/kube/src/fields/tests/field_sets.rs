//! Tests of the `FieldsV1` encoding and of the fields that a configuration owns.

use super::*;

#[test]
fn fields_v1_matches_kubernetes_encoding() {
    let flat = r#"{"f:aaa":{},"f:aab":{},"k:{\"name\":\"first\"}":{},"k:{\"port\":443,\"protocol\":\"tcp\"}":{},"v:1":{},"v:\"aa\"":{},"v:true":{},"i:1":{},"i:2":{}}"#;
    let deep = r#"{"f:aaa":{"k:{\"name\":\"second\"}":{"v:3":{"f:aab":{}}},"v:3":{}},"f:labels":{".":{},"f:app":{}}}"#;
    for text in [flat, deep] {
        let set = FieldSet::from_json(&serde_json::from_str(text).unwrap()).unwrap();
        assert_eq!(set.to_json().to_string(), text);
    }
}

#[test]
fn list_keys_are_normalized() {
    let set = FieldSet::from_json(&json!({"k:{\"protocol\":\"TCP\", \"port\":80.0}": {}})).unwrap();
    assert_eq!(set.to_json(), json!({"k:{\"port\":80,\"protocol\":\"TCP\"}": {}}));
}

#[test]
fn skips_unknown_and_rejects_malformed_path_elements() {
    let set = FieldSet::from_json(&json!({"f:aaa": {}, "r:aab": {}})).unwrap();
    assert_eq!(set.to_json(), json!({"f:aaa": {}}));
    for bad in ["", "f", "ab", "ff:a", "ü:", "k:", "k:3", "k:{\"a\":[]}", "v:{}", "v:", "i:x", "i:99999999999999999999"]
    {
        assert!(FieldSet::from_json(&json!({bad: {}})).is_err(), "{bad}");
    }
    for bad in [json!(3), json!([]), json!(null), json!({"f:a": 3}), json!({"f:a": null})] {
        assert!(FieldSet::from_json(&bad).is_err(), "{bad}");
    }
}

#[test]
fn rejects_too_deeply_nested_fields_v1() {
    let nest = |depth: usize| (0..depth).fold(json!({}), |inner, _| json!({"f:a": inner}));
    assert!(FieldSet::from_json(&nest(MAX_DEPTH - 1)).is_ok());
    assert!(FieldSet::from_json(&nest(MAX_DEPTH)).is_err());
}

#[test]
fn paths_display_as_in_kubernetes_errors() {
    let set = json!({"f:spec": {"f:ports": {"k:{\"port\":80,\"protocol\":\"TCP\"}": {"f:targetPort": {}}}},
        "f:finalizers": {"v:\"x\"": {}}, "f:list": {"i:2": {}}, "f:n": {"v:2": {}}});
    let paths: Vec<String> = FieldSet::from_json(&set).unwrap().paths().iter().map(ToString::to_string).collect();
    let expected = [r#".finalizers[="x"]"#, ".list[2]", ".n[=2]", r#".spec.ports[port=80,protocol="TCP"].targetPort"#];
    assert_eq!(paths, expected);
}

#[test]
fn leaves_exclude_parent_fields() {
    let set = FieldSet::from_json(&json!({"f:a": {".": {}, "f:b": {}}, "f:c": {}})).unwrap();
    assert_eq!(set.leaves().to_json(), json!({"f:a": {"f:b": {}}, "f:c": {}}));
}

#[test]
fn configuration_owns_leaves_items_and_keys() {
    let config = service(json!({
        "metadata": {"labels": {"app": "web"}, "annotations": {}, "finalizers": ["a/b"],
            "ownerReferences": [{"uid": "1", "name": "n"}]},
        "spec": {"selector": {"app": "web"}, "externalIPs": ["1.2.3.4"], "type": "ClusterIP",
            "sessionAffinityConfig": {"clientIP": {}},
            "ports": [{"port": 80, "targetPort": "http"}, {"port": 80, "protocol": "UDP"}]},
    }));
    let object = apply_ok(None, config, &as_manager("me"));
    let expected = json!({
        "f:metadata": {
            "f:annotations": {},
            "f:finalizers": {"v:\"a/b\"": {}},
            "f:labels": {"f:app": {}},
            "f:ownerReferences": {"k:{\"uid\":\"1\"}": {".": {}, "f:name": {}, "f:uid": {}}},
        },
        "f:spec": {
            "f:externalIPs": {},
            "f:ports": {
                "k:{\"port\":80,\"protocol\":\"TCP\"}": {".": {}, "f:port": {}, "f:targetPort": {}},
                "k:{\"port\":80,\"protocol\":\"UDP\"}": {".": {}, "f:port": {}, "f:protocol": {}},
            },
            "f:selector": {},
            "f:sessionAffinityConfig": {"f:clientIP": {}},
            "f:type": {},
        },
    });
    assert_eq!(manager_entries(&object), [("me Apply".to_owned(), expected)]);
}

#[test]
fn entry_matches_kubernetes_format() {
    let object = apply_ok(None, service(json!({"data": {"key": "x"}})), &as_manager("kubectl"));
    let expected = r#"[{"manager":"kubectl","operation":"Apply","apiVersion":"v1","time":"2026-01-01T00:00:01Z","fieldsType":"FieldsV1","fieldsV1":{"f:data":{"f:key":{}}}}]"#;
    assert_eq!(object["metadata"]["managedFields"].to_string(), expected);
    let status = WriteContext { subresource: "status", ..as_manager("lb") };
    let object = apply_ok(None, service(json!({"status": {"conditions": [{"type": "Ready"}]}})), &status);
    assert_eq!(object["metadata"]["managedFields"][0]["subresource"], "status");
}

#[test]
fn spec_and_status_are_owned_through_separate_subresources() {
    let config = service(json!({"spec": {"type": "X"}, "status": {"conditions": [{"type": "Ready"}]}}));
    let object = apply_ok(None, config.clone(), &as_manager("me"));
    assert_eq!(object.get("status"), None);
    assert_eq!(fields_owned_by(&object, "me Apply"), json!({"f:spec": {"f:type": {}}}));
    let object = apply_ok(Some(&object), config.clone(), &WriteContext { subresource: "status", ..as_manager("lb") });
    assert_eq!(object["status"], config["status"]);
    let expected = json!({"f:status": {"f:conditions": {"k:{\"type\":\"Ready\"}": {".": {}, "f:type": {}}}}});
    assert_eq!(fields_owned_by(&object, "lb Apply status"), expected);
}
