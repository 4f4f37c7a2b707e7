//! Tests of the first server-side apply to an object, including migration from client-side apply.

use super::*;

#[test]
fn first_apply_assigns_existing_fields_to_before_first_apply() {
    let live = service(json!({"metadata": {"uid": "u"}, "data": {"a": "1"}, "status": {"conditions": []}}));
    let error = error_message(try_apply(Some(&live), &service(json!({"data": {"a": "2"}})), &as_manager("me")));
    assert_eq!(error, "Apply failed with 1 conflict: conflict with \"before-first-apply\" using v1: .data.a");
    let object = apply_ok(Some(&live), service(json!({"data": {"b": "2"}})), &as_manager("me"));
    let expected = [
        ("me Apply".to_owned(), json!({"f:data": {"f:b": {}}})),
        ("before-first-apply Update".to_owned(), json!({"f:data": {".": {}, "f:a": {}}})),
    ];
    assert_eq!(manager_entries(&object), expected);
    assert_eq!(run_update(Some(&live), live.clone(), &as_manager("put")), live);
}

#[test]
fn invalid_managed_fields_are_treated_as_empty() {
    let mut live = service(json!({"data": {"a": "1"}}));
    live["metadata"]["managedFields"] = json!([{"operation": 3}]);
    let object = apply_ok(Some(&live), service(json!({"data": {"b": "2"}})), &as_manager("me"));
    assert_eq!(manager_entries(&object).len(), 2);
}

/// Returns an object as created by client-side `kubectl apply`.
fn client_side_applied(data: Value) -> Value {
    let config = service(json!({"data": data, "metadata": {"annotations": {}}}));
    let mut new = config.clone();
    new["metadata"]["annotations"][LAST_APPLIED_ANNOTATION] = json!(format!("{config}\n"));
    run_update(None, new, &as_manager("kubectl-client-side-apply"))
}

#[test]
fn kubectl_takes_over_client_side_apply_fields() {
    let live = client_side_applied(json!({"a": "1"}));
    let config = service(json!({"data": {"a": "<2>"}}));
    let object = apply_ok(Some(&live), config.clone(), &as_manager("kubectl"));
    assert_eq!(object["data"]["a"], "<2>");
    assert_eq!(fields_owned_by(&object, "kubectl Apply"), json!({"f:data": {"f:a": {}}}));
    let expected = r#"{"apiVersion":"v1","data":{"a":"\u003c2\u003e"},"kind":"Service","metadata":{"name":"web","namespace":"default"}}"#;
    assert_eq!(object["metadata"]["annotations"][LAST_APPLIED_ANNOTATION], format!("{expected}\n"));
    assert_eq!(apply_ok(Some(&object), config.clone(), &WriteContext { now: T2, ..as_manager("kubectl") }), object);
    let error = error_message(try_apply(Some(&live), &config, &as_manager("other")));
    assert!(error.contains("conflict with \"kubectl-client-side-apply\" using v1: .data.a"), "{error}");
}

#[test]
fn kubectl_conflicts_on_fields_changed_since_client_side_apply() {
    let live = client_side_applied(json!({"a": "1", "b": "1"}));
    let mut new = live.clone();
    new["data"]["b"] = json!("scaled");
    let live = run_update(Some(&live), new, &as_manager("scaler"));
    let error =
        error_message(try_apply(Some(&live), &service(json!({"data": {"a": "2", "b": "2"}})), &as_manager("kubectl")));
    assert_eq!(error, "Apply failed with 1 conflict: conflict with \"scaler\" using v1: .data.b");
}
