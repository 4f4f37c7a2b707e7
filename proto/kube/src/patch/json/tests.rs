//! Tests of JSON patch: RFC 6902 and RFC 6901 cases, Kubernetes' deviations, limits and properties.

use super::super::tests::{arbitrary_json, document};
use super::super::{PatchType, apply as apply_any};
use super::*;
use proptest::prelude::*;
use serde_json::json;

fn try_patch(live: &Value, operations: &Value) -> Result<Value, PatchError> {
    apply(live, operations.as_array().unwrap())
}

/// Asserts that the patch fails with Kubernetes' generic 422, and returns the cause.
fn rejection_cause(live: &Value, operations: &Value) -> String {
    let error = try_patch(live, operations).unwrap_err();
    assert_eq!(error.code, 422);
    assert_eq!(error.message, "the server rejected our request due to an error in our request");
    error.cause.unwrap()
}

fn service() -> Value {
    json!({"metadata": {"labels": {"a/b": "1", "m~n": "2"}}, "spec": {"ports": [{"port": 80}, {"port": 443}]}})
}

#[test]
fn operations_follow_rfc_6902() {
    let cases = [
        (json!({"a": 1}), json!([{"op": "add", "path": "/b", "value": 2}]), json!({"a": 1, "b": 2})),
        (json!({"a": 1}), json!([{"op": "add", "path": "/a", "value": null}]), json!({"a": null})),
        (json!({"l": [1, 3]}), json!([{"op": "add", "path": "/l/1", "value": 2}]), json!({"l": [1, 2, 3]})),
        (json!({"l": [1]}), json!([{"op": "add", "path": "/l/1", "value": 2}]), json!({"l": [1, 2]})),
        (json!({"l": [1]}), json!([{"op": "add", "path": "/l/-", "value": [2]}]), json!({"l": [1, [2]]})),
        (json!({"a": 1, "b": 2}), json!([{"op": "remove", "path": "/a"}]), json!({"b": 2})),
        (json!({"l": [1, 2, 3]}), json!([{"op": "remove", "path": "/l/1"}]), json!({"l": [1, 3]})),
        (json!({"l": [1, 2]}), json!([{"op": "replace", "path": "/l/0", "value": 9}]), json!({"l": [9, 2]})),
        (json!({"a": {"b": 1}}), json!([{"op": "move", "from": "/a/b", "path": "/c"}]), json!({"a": {}, "c": 1})),
        (json!({"l": [1, 2, 3]}), json!([{"op": "move", "from": "/l/0", "path": "/l/2"}]), json!({"l": [2, 3, 1]})),
        (
            json!({"a": {"b": 1}}),
            json!([{"op": "copy", "from": "/a", "path": "/a/c"}]),
            json!({"a": {"b": 1, "c": {"b": 1}}}),
        ),
        (json!({"a": 1}), json!([{"op": "replace", "path": "", "value": {"b": 2}}]), json!({"b": 2})),
        (json!({"a": 1}), json!([{"op": "add", "path": "", "value": [1]}]), json!([1])),
        (json!({"": {"": 1}}), json!([{"op": "replace", "path": "//", "value": 2}]), json!({"": {"": 2}})),
        (json!([[1], [2]]), json!([{"op": "remove", "path": "/1/0"}]), json!([[1], []])),
        (json!({"a": 1}), json!([]), json!({"a": 1})),
    ];
    for (live, operations, expected) in cases {
        assert_eq!(try_patch(&live, &operations).as_ref(), Ok(&expected), "{operations} on {live}");
    }
}

#[test]
fn operations_apply_in_order_and_atomically() {
    let operations = json!([
        {"op": "test", "path": "/spec/ports/0/port", "value": 80},
        {"op": "remove", "path": "/spec/ports/0"},
        {"op": "test", "path": "/spec/ports/0/port", "value": 443},
        {"op": "add", "path": "/metadata/annotations", "value": {}},
        {"op": "add", "path": "/metadata/annotations/x", "value": "y"}
    ]);
    let live = service();
    let result = try_patch(&live, &operations).unwrap();
    assert_eq!(result["spec"]["ports"], json!([{"port": 443}]));
    assert_eq!(result["metadata"]["annotations"], json!({"x": "y"}));
    let failing = json!([{"op": "remove", "path": "/spec"}, {"op": "test", "path": "/spec", "value": 1}]);
    assert!(try_patch(&live, &failing).is_err());
    assert_eq!(live, service());
}

#[test]
fn unescapes_pointers_once() {
    let test_op =
        |path: &str, value: &str| try_patch(&service(), &json!([{"op": "test", "path": path, "value": value}]));
    assert!(test_op("/metadata/labels/a~1b", "1").is_ok());
    assert!(test_op("/metadata/labels/m~0n", "2").is_ok());
    let live = json!({"~1": 1, "/": 2});
    assert!(try_patch(&live, &json!([{"op": "test", "path": "/~01", "value": 1}])).is_ok());
    for path in ["/metadata/labels/m~n", "/metadata/labels/m~", "/metadata/~2", "metadata", "metadata/labels"] {
        assert!(test_op(path, "2").is_err(), "{path}");
    }
}

#[test]
fn rejects_invalid_list_indexes() {
    for token in
        ["01", "00", "+1", "1.0", " 1", "1e0", "a", "", "2", "-0", "-01", "-3", "--1", "18446744073709551616", "-"]
    {
        let path = format!("/spec/ports/{token}");
        for op in [json!({"op": "remove", "path": path}), json!({"op": "replace", "path": path, "value": 1})] {
            rejection_cause(&service(), &json!([op]));
        }
    }
    for token in ["01", "3", "-4", "", "a"] {
        rejection_cause(&service(), &json!([{"op": "add", "path": format!("/spec/ports/{token}"), "value": 1}]));
    }
}

#[test]
fn negative_index_counts_from_end() {
    let live = json!({"l": [1, 2, 3]});
    let run = |operation: Value| try_patch(&live, &json!([operation])).unwrap()["l"].clone();
    assert_eq!(run(json!({"op": "remove", "path": "/l/-1"})), json!([1, 2]));
    assert_eq!(run(json!({"op": "replace", "path": "/l/-3", "value": 9})), json!([9, 2, 3]));
    assert_eq!(run(json!({"op": "add", "path": "/l/-1", "value": 4})), json!([1, 2, 3, 4]));
}

#[test]
fn rejects_missing_paths_and_members() {
    let cases = [
        json!({"op": "remove", "path": "/spec/type"}),
        json!({"op": "remove", "path": "/status/a"}),
        json!({"op": "remove", "path": ""}),
        json!({"op": "add", "path": "/status/a", "value": 1}),
        json!({"op": "add", "path": "/spec/ports/0/port/x", "value": 1}),
        json!({"op": "replace", "path": "/status/a", "value": 1}),
        json!({"op": "move", "from": "/spec/type", "path": "/a"}),
        json!({"op": "move", "from": "/spec", "path": "/spec/a"}),
        json!({"op": "move", "from": "", "path": "/a"}),
        json!({"op": "copy", "from": "/spec/type", "path": "/a"}),
        json!({"op": "test", "path": "/status/a", "value": null}),
        json!({"op": "test", "path": "/spec/ports/2", "value": null}),
        json!({"op": "add", "path": "/a"}),
        json!({"op": "replace", "path": "/spec"}),
        json!({"op": "add", "value": 1}),
        json!({"op": "copy", "path": "/a"}),
    ];
    for operation in cases {
        rejection_cause(&service(), &json!([operation]));
    }
}

#[test]
fn replace_adds_missing_field_like_kubernetes() {
    let operations = json!([{"op": "replace", "path": "/metadata/labels/new", "value": "x"}]);
    assert_eq!(try_patch(&service(), &operations).unwrap()["metadata"]["labels"]["new"], "x");
}

#[test]
fn test_op_compares_by_value() {
    let live = json!({"n": 80, "f": 1.5, "m": {"a": 1, "b": [true]}, "z": null});
    for (path, value, should_pass) in [
        ("/n", json!(80.0), true),
        ("/n", json!("80"), false),
        ("/f", json!(1.5), true),
        ("/m", json!({"b": [true], "a": 1.0}), true),
        ("/m", json!({"a": 1}), false),
        ("/z", json!(null), true),
        ("/none", json!(null), true),
        ("/none", json!(0), false),
        ("", live.clone(), true),
    ] {
        let result = try_patch(&live, &json!([{"op": "test", "path": path, "value": value}]));
        assert_eq!(result.is_ok(), should_pass, "{path} {value}");
    }
    assert_eq!(
        rejection_cause(&live, &json!([{"op": "test", "path": "/n", "value": 81}])),
        "operation 0: test failed: found 80, expected 81"
    );
}

#[test]
fn rejects_unknown_and_malformed_operations() {
    assert_eq!(rejection_cause(&json!({}), &json!([{"op": "frob", "path": "/a"}])), "operation 0: unknown op \"frob\"");
    rejection_cause(&json!({}), &json!([{"path": "/a"}]));
    for (operations, message) in [
        (json!([1]), "error decoding patch: json: cannot unmarshal number into Go value of type handlers.jsonPatchOp"),
        (
            json!([{"op": "add", "path": 1}]),
            "error decoding patch: json: cannot unmarshal number into Go struct field jsonPatchOp.path of type string",
        ),
    ] {
        let error = try_patch(&json!({}), &operations).unwrap_err();
        assert_eq!((error.code, error.message.as_str()), (400, message));
    }
}

#[test]
fn rejects_too_many_operations() {
    let repeat_ops = |count: usize| Value::Array(vec![json!({"op": "test", "path": "/a", "value": null}); count]);
    assert!(try_patch(&json!({}), &repeat_ops(10_000)).is_ok());
    let error = try_patch(&json!({}), &repeat_ops(10_001)).unwrap_err();
    let message = "Request entity is too large: The allowed maximum operations in a JSON patch is 10000, got 10001";
    assert_eq!((error.code, error.message.as_str()), (413, message));
}

#[test]
fn limits_copied_bytes() {
    // Each operation doubles the list, which would reach 2^40 bytes without a limit.
    let doubling = Value::Array(vec![json!({"op": "copy", "from": "/l", "path": "/l/-"}); 40]);
    assert!(rejection_cause(&json!({"l": ["x"]}), &doubling).contains("copy operations add"));
    let live = json!({"big": "x".repeat(1 << 20)});
    let copies = |count: usize| Value::Array(vec![json!({"op": "copy", "from": "/big", "path": "/other"}); count]);
    assert!(try_patch(&live, &copies(2)).is_ok());
    assert!(rejection_cause(&live, &copies(3)).contains("copy operations add"));
}

#[test]
fn limits_result_depth() {
    let nest = |count: usize| {
        (0..count).map(|index| json!({"op": "add", "path": "/a".repeat(index + 1), "value": {}})).collect::<Value>()
    };
    assert!(try_patch(&json!({}), &nest(MAX_DEPTH - 1)).is_ok());
    assert!(rejection_cause(&json!({}), &nest(MAX_DEPTH)).contains("deep"));
    // Each copy doubles the depth.
    let copies: Value = (0..8)
        .map(|index| json!({"op": "copy", "from": "/a", "path": format!("/a{}", "/a".repeat(1 << index))}))
        .collect();
    assert!(rejection_cause(&json!({"a": {}}), &copies).contains("deep"));
    let wrap = json!([{"op": "copy", "from": "", "path": "/b"}, {"op": "move", "from": "/a", "path": "/b/a/c"}]);
    let half = try_patch(&json!({}), &nest(60)).unwrap();
    assert!(
        rejection_cause(
            &half,
            &json!([wrap[0], {"op": "copy", "from": "/a", "path": format!("/b{}", "/a".repeat(60))}])
        )
        .contains("deep")
    );
}

#[test]
fn limits_work_spent_shifting_lists() {
    let live = json!({"l": vec![0; 100_000]});
    let prepend = json!({"op": "add", "path": "/l/0", "value": 1});
    assert!(rejection_cause(&live, &Value::Array(vec![prepend; 1000])).contains("steps"));
    let rotate = json!({"op": "move", "from": "/l/0", "path": "/l/-"});
    assert!(rejection_cause(&live, &Value::Array(vec![rotate; 1000])).contains("steps"));
    let append = json!({"op": "add", "path": "/l/-", "value": 1});
    assert!(try_patch(&live, &Value::Array(vec![append; 1000])).is_ok());
}

/// Appends the operations that transform `from` into `to`.
fn append_diff(from: &Value, to: &Value, path: &str, operations: &mut Vec<Value>) {
    match (from, to) {
        (Value::Object(from), Value::Object(to)) => {
            let child_path = |name: &str| format!("{path}/{}", name.replace('~', "~0").replace('/', "~1"));
            for name in from.keys().filter(|name| !to.contains_key(*name)) {
                operations.push(json!({"op": "remove", "path": child_path(name)}));
            }
            for (name, value) in to {
                match from.get(name) {
                    Some(from) => append_diff(from, value, &child_path(name), operations),
                    None => operations.push(json!({"op": "add", "path": child_path(name), "value": value})),
                }
            }
        }
        (Value::Array(from), Value::Array(to)) => {
            for index in (to.len()..from.len()).rev() {
                operations.push(json!({"op": "remove", "path": format!("{path}/{index}")}));
            }
            for (index, value) in to.iter().enumerate() {
                match from.get(index) {
                    Some(from) => append_diff(from, value, &format!("{path}/{index}"), operations),
                    None => operations.push(json!({"op": "add", "path": format!("{path}/-"), "value": value})),
                }
            }
        }
        _ if from == to => operations.push(json!({"op": "test", "path": path, "value": to})),
        _ => operations.push(json!({"op": "replace", "path": path, "value": to})),
    }
}

proptest! {
    #[test]
    fn applying_diff_yields_target(from in arbitrary_json(), to in arbitrary_json()) {
        let mut operations = Vec::new();
        append_diff(&from, &to, "", &mut operations);
        prop_assert_eq!(apply(&from, &operations), Ok(to));
    }

    #[test]
    fn move_and_move_back_is_identity(live in document(), deep in any::<bool>()) {
        let (from, path) = if deep { ("/spec/ports", "/spec/elsewhere") } else { ("/spec", "/elsewhere") };
        let forward = json!({"op": "move", "from": from, "path": path});
        let back = json!({"op": "move", "from": path, "path": from});
        if let Ok(result) = apply(&live, &[forward, back]) {
            prop_assert_eq!(result, live);
        }
    }

    #[test]
    fn copy_equals_source(live in document()) {
        let operations = json!([{"op": "copy", "from": "/spec", "path": "/copied"}]);
        if let Ok(result) = apply_any(PatchType::Json, &live, &operations, None) {
            prop_assert_eq!(&result["copied"], &live["spec"]);
        }
    }
}
