//! Tests of AddressPool decoding, defaulting and validation.

use super::*;

fn pool(spec: &Value) -> Value {
    json!({"apiVersion": "fairlead.io/v1", "kind": "AddressPool", "metadata": {"name": "lan"}, "spec": spec})
}

#[test]
fn defaults_mode_and_auto_assign() {
    let rendered = manifest::render(&object(&pool(&json!({"addresses": ["192.0.2.200"]}))));
    assert_eq!(rendered, pool(&json!({"addresses": ["192.0.2.200"], "mode": "Layer2", "autoAssign": true})));
}

#[test]
fn every_field_is_typed_and_round_trips() {
    let mut full = pool(&json!({
        "addresses": ["192.0.2.200-192.0.2.210", "2001:db8::/120"], "mode": "Routed", "autoAssign": false,
        "loadBalancerClass": "example.com/edge", "nodeSelector": {"edge": "true"}, "interfaces": ["eth1", "bond0.12"],
    }));
    full["status"] = json!({"assigned": 1, "available": 266});
    assert_eq!(manifest::decode(&full).unwrap().unknown, [""; 0]);
    assert_eq!((manifest::render(&object(&full)), object(&full).extra_json()), (full.clone(), ""));
    assert_eq!(problems(&full), [""; 0]);
}

#[test]
fn reports_unknown_and_mistyped_fields() {
    let mut typos = pool(&json!({"adresses": ["192.0.2.200"]}));
    typos["metadata"]["label"] = json!({});
    let mut unknown = manifest::decode(&typos).unwrap().unknown;
    unknown.sort();
    assert_eq!(unknown, ["metadata.label", "spec.adresses"]);
    for (spec, field) in [
        (json!({"addresses": "192.0.2.200"}), "spec.addresses"),
        (json!({"addresses": [7]}), "spec.addresses[0]"),
        (json!({"autoAssign": "false"}), "spec.autoAssign"),
        (json!({"nodeSelector": {"edge": true}}), "spec.nodeSelector.edge"),
    ] {
        let found = manifest::decode(&pool(&spec)).unwrap_err();
        assert!(found[0].is_wrong_type() && found[0].field == field, "{found:?}");
    }
}

#[test]
fn reports_all_invalid_fields() {
    let fields = |spec: Value| -> Vec<String> {
        validate_create(&object(&pool(&spec))).into_iter().map(|problem| problem.field).collect()
    };
    assert_eq!(fields(json!({})), ["spec.addresses"]);
    assert_eq!(
        fields(json!({
            "addresses": ["192.0.2.200", "127.0.0.1"], "mode": "BGP", "loadBalancerClass": "a b",
            "nodeSelector": {"edge": "a b"}, "interfaces": ["eth1", "eth1"],
        })),
        ["spec.addresses[1]", "spec.mode", "spec.loadBalancerClass", "spec.nodeSelector", "spec.interfaces[1]"]
    );
    for name in ["", ".", "eth 1", "eth1\n", "eth1:0", "a/b", "eth*", "sixteen-letters-", "é"] {
        assert_eq!(
            fields(json!({"addresses": ["192.0.2.200"], "interfaces": [name]})),
            ["spec.interfaces[0]"],
            "{name:?}"
        );
    }
    assert_eq!(fields(json!({"addresses": ["192.0.2.200"], "interfaces": vec!["eth1"; 17]})), ["spec.interfaces"]);
}

#[test]
fn warns_about_pool_annotations_on_other_service_types() {
    let warnings_for = |service_type: &str| {
        let mut value = service(&json!({"type": service_type, "ports": [{"port": 80}]}));
        value["metadata"]["annotations"] = json!({"fairlead.io/address-pool": "lan"});
        warnings(&object(&value))
    };
    assert_eq!(warnings_for("LoadBalancer"), [""; 0]);
    assert_eq!(
        warnings_for("NodePort"),
        ["the annotation fairlead.io/address-pool is ignored when spec.type is not \"LoadBalancer\""]
    );
}
