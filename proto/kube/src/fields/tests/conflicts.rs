//! Tests of the conflict scenarios in Kubernetes' server-side apply documentation.

use super::*;

#[test]
fn update_takes_ownership_of_changed_fields() {
    let object = owned_by_update();
    let want = [
        ("kubectl Apply".to_owned(), json!({"f:metadata": {"f:labels": {"f:l": {}}}})),
        ("kube-controller-manager Update".to_owned(), json!({"f:data": {"f:key": {}}})),
    ];
    assert_eq!(managers(&object), want);
    assert_eq!(object["metadata"]["managedFields"][0]["time"], T1);
    assert_eq!(object["metadata"]["managedFields"][1]["time"], T2);
}

#[test]
fn conflict_names_the_owning_manager() {
    let object = owned_by_update();
    let config = service(json!({"data": {"key": "b"}}));
    let refused = applied(Some(&object), &config, &by("me")).unwrap_err();
    let text = r#"Apply failed with 1 conflict: conflict with "kube-controller-manager" using v1: .data.key"#;
    assert_eq!(refused.to_string(), text);
    let Refused::Conflicts(conflicts) = refused else { panic!("{refused}") };
    let cause = json!([{"reason": "FieldManagerConflict", "field": ".data.key",
        "message": "conflict with \"kube-controller-manager\" using v1"}]);
    assert_eq!(conflicts.causes(), cause);
    assert_eq!(conflicts.0[0].time.as_deref(), Some(T2));
}

#[test]
fn multiple_conflicts_are_grouped_by_manager() {
    let spec = json!({"spec": {"type": "A", "clusterIP": "x", "ports": [{"port": 80, "targetPort": "a"}]}});
    let object = ok(None, service(spec), &by("one"));
    let lb = By { subresource: "status", ..by("lb") };
    let mut new = object.clone();
    new["metadata"]["labels"] = json!({"x": "1"});
    let object = updated(Some(&object), new, &lb);
    let config = service(json!({"metadata": {"labels": {"x": "2"}},
        "spec": {"type": "B", "ports": [{"port": 80, "targetPort": "b"}]}}));
    let want = "Apply failed with 3 conflicts: conflicts with \"lb\" with subresource \"status\" using v1:\n\
        - .metadata.labels.x\nconflicts with \"one\":\n- .spec.type\n- .spec.ports[port=80,protocol=\"TCP\"].targetPort";
    assert_eq!(message(applied(Some(&object), &config, &by("two"))), want);
}

#[test]
fn force_overwrites_and_takes_sole_ownership() {
    let object = owned_by_update();
    let object = ok(Some(&object), service(json!({"data": {"key": "b"}})), &By { force: true, ..by("me") });
    assert_eq!(object["data"]["key"], "b");
    assert_eq!(fields(&object, "kube-controller-manager Update"), Value::Null);
    assert_eq!(fields(&object, "me Apply"), json!({"f:data": {"f:key": {}}}));
}

#[test]
fn released_field_stays_with_other_manager() {
    let one = ok(None, service(json!({"data": {"key": "a", "own": "1"}})), &by("one"));
    let two = ok(Some(&one), service(json!({"data": {"key": "a"}})), &by("two"));
    let object = ok(Some(&two), service(json!({})), &by("one"));
    assert_eq!(object["data"], json!({"key": "a"}));
    assert_eq!(managers(&object), [("two Apply".to_owned(), json!({"f:data": {"f:key": {}}}))]);
}

#[test]
fn released_field_stays_if_owned_by_update() {
    let object = updated(None, service(json!({"data": {"key": "a"}})), &by("creator"));
    let object = ok(Some(&object), service(json!({"data": {"key": "a"}})), &by("me"));
    let object = ok(Some(&object), service(json!({})), &by("me"));
    assert_eq!(object["data"], json!({"key": "a"}));
}

#[test]
fn applying_same_value_shares_ownership() {
    let one = ok(None, service(json!({"data": {"key": "a"}})), &by("one"));
    let two = ok(Some(&one), service(json!({"data": {"key": "a"}})), &By { now: T2, ..by("two") });
    assert_eq!(without_managers(&one), without_managers(&two));
    assert_eq!(managers(&two).len(), 2);
    assert_eq!(two["metadata"]["managedFields"][1]["time"], T2);
    for (who, other) in [("one", "two"), ("two", "one")] {
        let text = message(applied(Some(&two), &service(json!({"data": {"key": "b"}})), &by(who)));
        assert_eq!(text, format!("Apply failed with 1 conflict: conflict with \"{other}\": .data.key"));
    }
}

#[test]
fn ownership_transfer_drops_temporary_manager() {
    let object = ok(None, service(json!({"spec": {"type": "A"}, "data": {"k": "v"}})), &by("user"));
    let object = ok(Some(&object), service(json!({"spec": {"type": "A"}})), &by("handover"));
    let object = ok(Some(&object), service(json!({"data": {"k": "v"}})), &by("user"));
    assert_eq!(object["spec"]["type"], "A");
    let mut new = object.clone();
    new["spec"]["type"] = json!("B");
    let object = updated(Some(&object), new, &by("hpa"));
    let names: Vec<String> = managers(&object).into_iter().map(|(name, _)| name).collect();
    assert_eq!(names, ["user Apply", "hpa Update"]);
}

#[test]
fn empty_configuration_changes_nothing() {
    let object = owned_by_update();
    assert_eq!(ok(Some(&object), service(json!({})), &by("nobody")), object);
}
