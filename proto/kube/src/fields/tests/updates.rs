//! Tests of field ownership after writes other than apply.

use super::*;

#[test]
fn creator_owns_all_fields() {
    let new = service(json!({"metadata": {"labels": {"app": "web"}, "uid": "u", "resourceVersion": "1"},
        "spec": {"ports": [{"port": 80, "protocol": "TCP"}], "selector": {"app": "web"}, "type": "ClusterIP"},
        "status": {"loadBalancer": {}}}));
    let object = updated(None, new.clone(), &by("kubectl-create"));
    let want = json!({
        "f:metadata": {"f:labels": {".": {}, "f:app": {}}},
        "f:spec": {
            "f:ports": {".": {}, "k:{\"port\":80,\"protocol\":\"TCP\"}": {".": {}, "f:port": {}, "f:protocol": {}}},
            "f:selector": {},
            "f:type": {},
        },
    });
    assert_eq!(managers(&object), [("kubectl-create Update".to_owned(), want)]);
    assert_eq!(without_managers(&object), new);
}

#[test]
fn status_update_gets_separate_entry() {
    let object = updated(None, service(json!({"spec": {"type": "A"}})), &by("me"));
    let mut new = object.clone();
    new["status"] = json!({"loadBalancer": {"ingress": [{"ip": "1.2.3.4"}]}});
    let object = updated(Some(&object), new, &By { subresource: "status", now: T2, ..by("me") });
    assert_eq!(fields(&object, "me Update"), json!({"f:spec": {"f:type": {}}}));
    assert_eq!(
        fields(&object, "me Update status"),
        json!({"f:status": {".": {}, "f:loadBalancer": {"f:ingress": {}}}})
    );
}

#[test]
fn removed_fields_lose_owners_and_timestamps_stay() {
    let object = ok(None, service(json!({"data": {"a": "1", "b": "2"}})), &by("one"));
    let object = ok(Some(&object), service(json!({"data": {"b": "2"}})), &by("two"));
    assert_eq!(updated(Some(&object), object.clone(), &By { now: T2, ..by("put") }), object);
    let mut new = object.clone();
    new["data"].as_object_mut().unwrap().remove("b");
    let object = updated(Some(&object), new, &By { now: T2, ..by("put") });
    assert_eq!(managers(&object), [("one Apply".to_owned(), json!({"f:data": {"f:a": {}}}))]);
    assert_eq!(object["metadata"]["managedFields"][0]["time"], T1);
}

#[test]
fn empty_list_or_entry_clears_managed_fields() {
    let object = owned_by_update();
    for reset in [json!([]), json!([{}])] {
        let mut new = object.clone();
        new["metadata"]["managedFields"] = reset.clone();
        let bare = updated(Some(&object), new, &by("me"));
        assert_eq!(bare["metadata"].get("managedFields"), None, "{reset}");
        let by_status = By { subresource: "status", ..by("me") };
        let mut new = object.clone();
        new["metadata"]["managedFields"] = reset;
        assert_eq!(managers(&updated(Some(&object), new, &by_status)), managers(&object));
    }
}

#[test]
fn client_managed_fields_are_used_only_if_valid() {
    let object = owned_by_update();
    for given in [json!(null), json!(3), json!([{"manager": "x"}]), json!([{}, {}])] {
        let mut new = object.clone();
        new["metadata"]["managedFields"] = given;
        assert_eq!(updated(Some(&object), new, &by("me")), object);
    }
    let mut new = object.clone();
    new["metadata"]["managedFields"].as_array_mut().unwrap().remove(0);
    assert_eq!(updated(Some(&object), new.clone(), &by("me")), new);
}

#[test]
fn rejects_invalid_entries() {
    let good = json!({"manager": "m", "operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1",
        "time": "2026-01-01T01:00:01.5+01:00", "fieldsV1": {"f:a": {}}});
    assert_eq!(Entry::from_json(&good).unwrap().time.as_deref(), Some("2026-01-01T00:00:01Z"));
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
        assert!(Entry::from_json(&entry).is_err(), "{entry}");
    }
}

#[test]
fn entries_sort_in_kubernetes_order() {
    let entry = |operation: &str, time: &str, manager: &str, version: &str| {
        let mut one = json!({"manager": manager, "operation": operation, "apiVersion": version, "fieldsType": "FieldsV1",
            "fieldsV1": {"f:a": {}}});
        if !time.is_empty() {
            one["time"] = json!(time);
        }
        one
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
    assert_eq!(Managers::of(&object).unwrap().to_json(), ordered);
}

#[test]
fn merges_oldest_updates_beyond_limit() {
    let mut object = updated(None, service(json!({"data": {"k0": "v"}})), &by("m0"));
    let mut seen = 1;
    for n in 1..15 {
        let mut new = object.clone();
        new["data"][format!("k{n}")] = json!("v");
        let now = format!("2026-01-01T00:01:{n:02}Z");
        object = updated(Some(&object), new, &By { now: &now, ..by(&format!("m{n}")) });
        seen = seen.max(managers(&object).len());
    }
    assert_eq!(seen, UPDATES_MAX);
    let ancient = fields(&object, "ancient-changes Update");
    let keys: Vec<&String> = ancient["f:data"].as_object().unwrap().keys().collect();
    assert_eq!(keys, [".", "f:k0", "f:k1", "f:k2", "f:k3", "f:k4", "f:k5"]);
    assert_eq!(object["metadata"]["managedFields"][0]["time"], "2026-01-01T00:01:05Z");
    assert_eq!(fields(&object, "m6 Update"), json!({"f:data": {"f:k6": {}}}));
}
