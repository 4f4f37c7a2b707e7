//! Tests of field ownership after writes other than apply.

use super::*;

#[test]
fn creator_owns_all_fields() {
    let new = service(json!({"metadata": {"labels": {"app": "web"}, "uid": "u", "resourceVersion": "1"},
        "spec": {"ports": [{"port": 80, "protocol": "TCP"}], "selector": {"app": "web"}, "type": "ClusterIP"},
        "status": {"loadBalancer": {}}}));
    let object = run_update(None, new.clone(), &as_manager("kubectl-create"));
    let expected = json!({
        "f:metadata": {"f:labels": {".": {}, "f:app": {}}},
        "f:spec": {
            "f:ports": {".": {}, "k:{\"port\":80,\"protocol\":\"TCP\"}": {".": {}, "f:port": {}, "f:protocol": {}}},
            "f:selector": {},
            "f:type": {},
        },
    });
    assert_eq!(manager_entries(&object), [("kubectl-create Update".to_owned(), expected)]);
    assert_eq!(without_managers(&object), new);
}

#[test]
fn status_update_gets_separate_entry() {
    let object = run_update(None, service(json!({"spec": {"type": "A"}})), &as_manager("me"));
    let mut new = object.clone();
    new["status"] = json!({"loadBalancer": {"ingress": [{"ip": "1.2.3.4"}]}});
    let object = run_update(Some(&object), new, &WriteContext { subresource: "status", now: T2, ..as_manager("me") });
    assert_eq!(fields_owned_by(&object, "me Update"), json!({"f:spec": {"f:type": {}}}));
    assert_eq!(
        fields_owned_by(&object, "me Update status"),
        json!({"f:status": {".": {}, "f:loadBalancer": {"f:ingress": {}}}})
    );
}

#[test]
fn removed_fields_lose_owners_and_timestamps_stay() {
    let object = apply_ok(None, service(json!({"data": {"a": "1", "b": "2"}})), &as_manager("one"));
    let object = apply_ok(Some(&object), service(json!({"data": {"b": "2"}})), &as_manager("two"));
    assert_eq!(run_update(Some(&object), object.clone(), &WriteContext { now: T2, ..as_manager("put") }), object);
    let mut new = object.clone();
    new["data"].as_object_mut().unwrap().remove("b");
    let object = run_update(Some(&object), new, &WriteContext { now: T2, ..as_manager("put") });
    assert_eq!(manager_entries(&object), [("one Apply".to_owned(), json!({"f:data": {"f:a": {}}}))]);
    assert_eq!(object["metadata"]["managedFields"][0]["time"], T1);
}

#[test]
fn empty_list_or_entry_clears_managed_fields() {
    let object = applied_then_updated();
    for reset in [json!([]), json!([{}])] {
        let mut new = object.clone();
        new["metadata"]["managedFields"] = reset.clone();
        let cleared = run_update(Some(&object), new, &as_manager("me"));
        assert_eq!(cleared["metadata"].get("managedFields"), None, "{reset}");
        let status_context = WriteContext { subresource: "status", ..as_manager("me") };
        let mut new = object.clone();
        new["metadata"]["managedFields"] = reset;
        assert_eq!(manager_entries(&run_update(Some(&object), new, &status_context)), manager_entries(&object));
    }
}

#[test]
fn client_managed_fields_are_used_only_if_valid() {
    let object = applied_then_updated();
    for requested in [json!(null), json!(3), json!([{"manager": "x"}]), json!([{}, {}])] {
        let mut new = object.clone();
        new["metadata"]["managedFields"] = requested;
        assert_eq!(run_update(Some(&object), new, &as_manager("me")), object);
    }
    let mut new = object.clone();
    new["metadata"]["managedFields"].as_array_mut().unwrap().remove(0);
    assert_eq!(run_update(Some(&object), new.clone(), &as_manager("me")), new);
}

#[test]
fn rejects_invalid_entries() {
    let good = json!({"manager": "m", "operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1",
        "time": "2026-01-01T01:00:01.5+01:00", "fieldsV1": {"f:a": {}}});
    assert_eq!(ManagedFieldsEntry::from_json(&good).unwrap().time.as_deref(), Some("2026-01-01T00:00:01Z"));
    let bad = [
        ("operation", json!("Delete")),
        ("apiVersion", json!("")),
        ("fieldsType", json!("FieldsV2")),
        ("time", json!("yesterday")),
        ("manager", json!("x".repeat(129))),
        ("fieldsV1", json!({"f": {}})),
        ("subresource", json!(1)),
    ];
    for (name, value) in bad {
        let mut entry = good.clone();
        entry[name] = value;
        assert!(ManagedFieldsEntry::from_json(&entry).is_err(), "{entry}");
    }
}

#[test]
fn entries_sort_in_kubernetes_order() {
    let entry = |operation: &str, time: &str, manager: &str, version: &str| {
        let mut value = json!({"manager": manager, "operation": operation, "apiVersion": version, "fieldsType": "FieldsV1",
            "fieldsV1": {"f:a": {}}});
        if !time.is_empty() {
            value["time"] = json!(time);
        }
        value
    };
    let ordered = json!([
        entry("Apply", T1, "z", "v1"),
        entry("Apply", T2, "a", "v1"),
        entry("Update", "", "z", "v1"),
        entry("Update", T1, "a", "v2"),
        entry("Update", T1, "b", "v1"),
        entry("Update", T1, "b", "v2"),
        entry("Update", T2, "a", "v1")
    ]);
    let mut shuffled = ordered.clone();
    shuffled.as_array_mut().unwrap().reverse();
    let object = json!({"metadata": {"managedFields": shuffled}});
    assert_eq!(ManagedFields::from_object(&object).unwrap().to_json(), ordered);
}

#[test]
fn merges_oldest_updates_beyond_limit() {
    let mut object = run_update(None, service(json!({"data": {"k0": "v"}})), &as_manager("m0"));
    let mut max_entries = 1;
    for n in 1..15 {
        let mut new = object.clone();
        new["data"][format!("k{n}")] = json!("v");
        let now = format!("2026-01-01T00:01:{n:02}Z");
        object = run_update(Some(&object), new, &WriteContext { now: &now, ..as_manager(&format!("m{n}")) });
        max_entries = max_entries.max(manager_entries(&object).len());
    }
    assert_eq!(max_entries, MAX_UPDATE_ENTRIES);
    let ancient = fields_owned_by(&object, "ancient-changes Update");
    let keys: Vec<&String> = ancient["f:data"].as_object().unwrap().keys().collect();
    assert_eq!(keys, [".", "f:k0", "f:k1", "f:k2", "f:k3", "f:k4", "f:k5"]);
    assert_eq!(object["metadata"]["managedFields"][0]["time"], "2026-01-01T00:01:05Z");
    assert_eq!(fields_owned_by(&object, "m6 Update"), json!({"f:data": {"f:k6": {}}}));
}
