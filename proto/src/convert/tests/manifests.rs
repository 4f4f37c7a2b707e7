//! Tests of manifest decoding and rendering.

use super::*;

/// Returns realistic sample manifests.
fn sample_manifests() -> Vec<Value> {
    let text = include_str!("../real.yaml");
    manifest::documents(text).unwrap()
}

#[test]
fn sample_manifests_validate_and_round_trip() {
    assert!(sample_manifests().len() >= 6);
    for value in sample_manifests() {
        let decoded = manifest::decode(&value).unwrap();
        assert_eq!(decoded.unknown, Vec::<String>::new());
        assert_eq!(manifest::decode_merged(value.clone()).unwrap(), decoded.object, "decode_merged matches decode");
        let rendered = manifest::render(&decoded.object);
        assert_contains(&rendered, &value, "");
        let round_tripped = manifest::decode(&rendered).unwrap();
        assert_eq!(round_tripped.object, decoded.object, "decode(render) is the same object");
        let mut once = decoded.object;
        default_object(&mut once);
        if let Some(metadata) = once.metadata_mut()
            && metadata.namespace.is_empty()
            && !["Node", "Namespace"].contains(&value["kind"].as_str().unwrap())
        {
            metadata.namespace = "default".into();
        }
        assert_eq!(validate_create(&once), Vec::new(), "{}", value["metadata"]["name"]);
        let mut twice = once.clone();
        default_object(&mut twice);
        assert_eq!(twice, once, "defaulting is idempotent");
    }
}

#[test]
fn reports_and_drops_unknown_fields() {
    let mut value = pod(
        &json!({"containers": [{"name": "a", "image": "i", "portz": []}, {"name": "b", "image": "i", "imagePulPolicy": "x"}]}),
    );
    value["metadata"]["annotations"] = json!({"a.b/c": "x"});
    value["spek"] = json!(1);
    let decoded = manifest::decode(&value).unwrap();
    assert_eq!(decoded.unknown, ["spec.containers[0].portz", "spec.containers[1].imagePulPolicy", "spek"]);
    let rendered = manifest::render(&decoded.object);
    assert_eq!(rendered["spec"]["containers"][1].get("imagePulPolicy"), None);
    assert_eq!(rendered.get("spek"), None);
}

#[test]
fn rejects_wrong_types_and_kinds() {
    for (value, expected) in [
        (service(&json!({"ports": "x"})), "must be a list"),
        (service(&json!({"ports": [{"port": "x"}]})), "must be an integer"),
        (json!({"apiVersion": "batch/v1", "kind": "CronJob"}), "batch/v1/CronJob"),
        (json!({"kind": "Service"}), "apiVersion: Required value"),
        (json!({"apiVersion": "v1", "kind": "EndpointSlice"}), "v1/EndpointSlice"),
        (json!({"apiVersion": "discovery.k8s.io/v1", "kind": "Service"}), "discovery.k8s.io/v1/Service"),
        (
            json!({"apiVersion": "v1", "kind": "Service", "metadata": {"resourceVersion": "abc"}}),
            "metadata.resourceVersion",
        ),
        (json!([]), "kind: Required value"),
    ] {
        let errors = manifest::decode(&value).unwrap_err();
        let text = errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
        assert!(text.contains(expected), "{value}: {text}");
    }
}

#[test]
fn type_error_reports_field_path() {
    for (value, path) in [
        (service(&json!({"ports": [{"port": 80}, {"port": "x"}]})), "spec.ports[1].port"),
        (service(&json!({"ports": [{"port": 99_999_999_999_u64}]})), "spec.ports[0].port"),
        (service(&json!({"selector": {"app": 1}})), "spec.selector.app"),
        (service(&json!({"selector": {"a.b/c~d": true}})), "spec.selector.a.b/c~d"),
        (service(&json!({"selector": {"a": 1}, "type": 2})), "spec.selector.a"),
        (service(&json!([])), "spec"),
    ] {
        let errors = manifest::decode(&value).unwrap_err();
        assert_eq!((errors.len(), errors[0].field.as_str()), (1, path), "{value}");
    }
    let many: serde_json::Map<String, Value> = (0..2_000).map(|index| (format!("k{index}"), json!(1))).collect();
    assert_eq!(manifest::decode(&service(&json!({"selector": many}))).unwrap_err()[0].field, "spec.selector.k0");
}

#[test]
fn null_fields_are_absent() {
    let mut value = service(&json!({"ports": [{"port": 80, "name": null}], "selector": {"app": "web", "old": null}}));
    value["metadata"]["labels"] = json!({"a": null});
    value["status"] = Value::Null;
    let object = object(&value);
    assert_eq!(object.metadata().labels.len(), 0);
    assert_eq!(object.as_service().unwrap().spec.as_ref().unwrap().selector.len(), 1);
    assert_eq!(validate_create(&object), Vec::new());
    let value =
        json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": {"name": "a", "namespace": "b"}, "subsets": null});
    assert!(manifest::decode(&value).is_ok());
    let value = json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": {"name": "a", "namespace": "b"},
        "subsets": [{"addresses": [{"ip": "10.0.0.1", "nodeName": null, "targetRef": null}], "notReadyAddresses": null, "ports": null}]});
    assert_eq!(manifest::decode(&value).unwrap().object.as_endpoints().unwrap().endpoints.len(), 1);
}

#[test]
fn warnings_match_kubernetes() {
    let table = [
        (
            json!({"clusterIP": "None", "externalIPs": ["192.0.2.1"], "sessionAffinity": "ClientIP"}),
            vec![
                "spec.externalIPs is ignored for headless services",
                "spec.SessionAffinity is ignored for headless services",
            ],
        ),
        (
            json!({"ports": [{"port": 1}], "externalIPs": ["192.0.2.1"]}),
            vec!["spec.externalIPs is deprecated and may no longer be implemented in some clusters"],
        ),
        (
            json!({"ports": [{"port": 1}], "externalName": "x", "trafficDistribution": "PreferClose"}),
            vec![
                "spec.externalName is ignored when spec.type is not \"ExternalName\"",
                "spec.trafficDistribution: \"PreferClose\" is deprecated; use \"PreferSameZone\"",
            ],
        ),
        (
            json!({"type": "ExternalName", "externalName": "x", "externalIPs": ["192.0.2.1"]}),
            vec!["spec.externalIPs is ignored when spec.type is \"ExternalName\""],
        ),
        (json!({"ports": [{"port": 1}]}), vec![]),
    ];
    for (spec, expected) in table {
        assert_eq!(crate::convert::warnings(&object(&service(&spec))), expected, "{spec}");
    }
}
