//! Tests of the first server-side apply to an object, including migration from client-side apply.

use super::*;

#[test]
fn first_apply_assigns_existing_fields_to_before_first_apply() {
    let live = service(json!({"metadata": {"uid": "u"}, "data": {"a": "1"}, "status": {"conditions": []}}));
    let text = message(applied(Some(&live), &service(json!({"data": {"a": "2"}})), &by("me")));
    assert_eq!(text, "Apply failed with 1 conflict: conflict with \"before-first-apply\" using v1: .data.a");
    let object = ok(Some(&live), service(json!({"data": {"b": "2"}})), &by("me"));
    let want = [
        ("me Apply".to_owned(), json!({"f:data": {"f:b": {}}})),
        ("before-first-apply Update".to_owned(), json!({"f:data": {".": {}, "f:a": {}}})),
    ];
    assert_eq!(managers(&object), want);
    assert_eq!(updated(Some(&live), live.clone(), &by("put")), live);
}

#[test]
fn invalid_managed_fields_are_treated_as_empty() {
    let mut live = service(json!({"data": {"a": "1"}}));
    live["metadata"]["managedFields"] = json!([{"operation": 3}]);
    let object = ok(Some(&live), service(json!({"data": {"b": "2"}})), &by("me"));
    assert_eq!(managers(&object).len(), 2);
}

/// Returns an object as created by client-side `kubectl apply`.
fn client_side(data: Value) -> Value {
    let config = service(json!({"data": data, "metadata": {"annotations": {}}}));
    let mut new = config.clone();
    new["metadata"]["annotations"][LAST] = json!(format!("{config}\n"));
    updated(None, new, &by("kubectl-client-side-apply"))
}

#[test]
fn kubectl_takes_over_client_side_apply_fields() {
    let live = client_side(json!({"a": "1"}));
    let config = service(json!({"data": {"a": "<2>"}}));
    let object = ok(Some(&live), config.clone(), &by("kubectl"));
    assert_eq!(object["data"]["a"], "<2>");
    assert_eq!(fields(&object, "kubectl Apply"), json!({"f:data": {"f:a": {}}}));
    let want = r#"{"apiVersion":"v1","data":{"a":"\u003c2\u003e"},"kind":"Service","metadata":{"name":"web","namespace":"default"}}"#;
    assert_eq!(object["metadata"]["annotations"][LAST], format!("{want}\n"));
    assert_eq!(ok(Some(&object), config.clone(), &By { now: T2, ..by("kubectl") }), object);
    let text = message(applied(Some(&live), &config, &by("other")));
    assert!(text.contains("conflict with \"kubectl-client-side-apply\" using v1: .data.a"), "{text}");
}

#[test]
fn kubectl_conflicts_on_fields_changed_since_client_side_apply() {
    let live = client_side(json!({"a": "1", "b": "1"}));
    let mut new = live.clone();
    new["data"]["b"] = json!("scaled");
    let live = updated(Some(&live), new, &by("scaler"));
    let text = message(applied(Some(&live), &service(json!({"data": {"a": "2", "b": "2"}})), &by("kubectl")));
    assert_eq!(text, "Apply failed with 1 conflict: conflict with \"scaler\" using v1: .data.b");
}
