//! Tests of the conflict scenarios in Kubernetes' server-side apply documentation.

use super::*;

#[test]
fn update_takes_ownership_of_changed_fields() {
    let object = applied_then_updated();
    let expected = [
        ("kubectl Apply".to_owned(), json!({"f:metadata": {"f:labels": {"f:l": {}}}})),
        ("kube-controller-manager Update".to_owned(), json!({"f:data": {"f:key": {}}})),
    ];
    assert_eq!(manager_entries(&object), expected);
    assert_eq!(object["metadata"]["managedFields"][0]["time"], T1);
    assert_eq!(object["metadata"]["managedFields"][1]["time"], T2);
}

#[test]
fn conflict_names_the_owning_manager() {
    let object = applied_then_updated();
    let config = service(json!({"data": {"key": "b"}}));
    let error = try_apply(Some(&object), &config, &as_manager("me")).unwrap_err();
    let text = r#"Apply failed with 1 conflict: conflict with "kube-controller-manager" using v1: .data.key"#;
    assert_eq!(error.to_string(), text);
    let ApplyError::Conflicts(conflicts) = error else { panic!("{error}") };
    let cause = json!([{"reason": "FieldManagerConflict", "field": ".data.key",
        "message": "conflict with \"kube-controller-manager\" using v1"}]);
    assert_eq!(conflicts.causes(), cause);
    assert_eq!(conflicts.0[0].time.as_deref(), Some(T2));
}

#[test]
fn multiple_conflicts_are_grouped_by_manager() {
    let spec = json!({"spec": {"type": "A", "clusterIP": "x", "ports": [{"port": 80, "targetPort": "a"}]}});
    let object = apply_ok(None, service(spec), &as_manager("one"));
    let status_context = WriteContext { subresource: "status", ..as_manager("lb") };
    let mut new = object.clone();
    new["metadata"]["labels"] = json!({"x": "1"});
    let object = run_update(Some(&object), new, &status_context);
    let config = service(json!({"metadata": {"labels": {"x": "2"}},
        "spec": {"type": "B", "ports": [{"port": 80, "targetPort": "b"}]}}));
    let expected = "Apply failed with 3 conflicts: conflicts with \"lb\" with subresource \"status\" using v1:\n\
        - .metadata.labels.x\nconflicts with \"one\":\n- .spec.type\n- .spec.ports[port=80,protocol=\"TCP\"].targetPort";
    assert_eq!(error_message(try_apply(Some(&object), &config, &as_manager("two"))), expected);
}

#[test]
fn force_overwrites_and_takes_sole_ownership() {
    let object = applied_then_updated();
    let object = apply_ok(
        Some(&object),
        service(json!({"data": {"key": "b"}})),
        &WriteContext { force: true, ..as_manager("me") },
    );
    assert_eq!(object["data"]["key"], "b");
    assert_eq!(fields_owned_by(&object, "kube-controller-manager Update"), Value::Null);
    assert_eq!(fields_owned_by(&object, "me Apply"), json!({"f:data": {"f:key": {}}}));
}

#[test]
fn released_field_stays_with_other_manager() {
    let after_first = apply_ok(None, service(json!({"data": {"key": "a", "own": "1"}})), &as_manager("one"));
    let after_second = apply_ok(Some(&after_first), service(json!({"data": {"key": "a"}})), &as_manager("two"));
    let object = apply_ok(Some(&after_second), service(json!({})), &as_manager("one"));
    assert_eq!(object["data"], json!({"key": "a"}));
    assert_eq!(manager_entries(&object), [("two Apply".to_owned(), json!({"f:data": {"f:key": {}}}))]);
}

#[test]
fn released_field_stays_if_owned_by_update() {
    let object = run_update(None, service(json!({"data": {"key": "a"}})), &as_manager("creator"));
    let object = apply_ok(Some(&object), service(json!({"data": {"key": "a"}})), &as_manager("me"));
    let object = apply_ok(Some(&object), service(json!({})), &as_manager("me"));
    assert_eq!(object["data"], json!({"key": "a"}));
}

#[test]
fn applying_same_value_shares_ownership() {
    let after_first = apply_ok(None, service(json!({"data": {"key": "a"}})), &as_manager("one"));
    let after_second = apply_ok(
        Some(&after_first),
        service(json!({"data": {"key": "a"}})),
        &WriteContext { now: T2, ..as_manager("two") },
    );
    assert_eq!(without_managers(&after_first), without_managers(&after_second));
    assert_eq!(manager_entries(&after_second).len(), 2);
    assert_eq!(after_second["metadata"]["managedFields"][1]["time"], T2);
    for (manager, other) in [("one", "two"), ("two", "one")] {
        let text = error_message(try_apply(
            Some(&after_second),
            &service(json!({"data": {"key": "b"}})),
            &as_manager(manager),
        ));
        assert_eq!(text, format!("Apply failed with 1 conflict: conflict with \"{other}\": .data.key"));
    }
}

#[test]
fn ownership_transfer_drops_temporary_manager() {
    let object = apply_ok(None, service(json!({"spec": {"type": "A"}, "data": {"k": "v"}})), &as_manager("user"));
    let object = apply_ok(Some(&object), service(json!({"spec": {"type": "A"}})), &as_manager("handover"));
    let object = apply_ok(Some(&object), service(json!({"data": {"k": "v"}})), &as_manager("user"));
    assert_eq!(object["spec"]["type"], "A");
    let mut new = object.clone();
    new["spec"]["type"] = json!("B");
    let object = run_update(Some(&object), new, &as_manager("hpa"));
    let names: Vec<String> = manager_entries(&object).into_iter().map(|(name, _)| name).collect();
    assert_eq!(names, ["user Apply", "hpa Update"]);
}

#[test]
fn empty_configuration_changes_nothing() {
    let object = applied_then_updated();
    assert_eq!(apply_ok(Some(&object), service(json!({})), &as_manager("nobody")), object);
}
