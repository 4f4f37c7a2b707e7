//! Tests of patch content types, top-level JSON types and depth limits.

use super::*;

#[test]
fn parses_content_type_ignoring_parameters() {
    for (value, patch_type) in [
        ("application/json-patch+json", Some(PatchType::Json)),
        ("application/merge-patch+json; charset=utf-8", Some(PatchType::Merge)),
        ("Application/Strategic-Merge-Patch+JSON ;charset=UTF-8", Some(PatchType::Strategic)),
        ("application/apply-patch+yaml", None),
        ("application/json", None),
        ("", None),
    ] {
        assert_eq!(PatchType::from_content_type(value), patch_type, "{value}");
    }
}

#[test]
fn wrong_top_level_type_is_bad_request() {
    for (patch_type, patch, message) in [
        (
            PatchType::Json,
            json!({}),
            "error decoding patch: json: cannot unmarshal object into Go value of type []handlers.jsonPatchOp",
        ),
        (
            PatchType::Merge,
            json!([]),
            "error decoding patch: json: cannot unmarshal array into Go value of type map[string]interface {}",
        ),
        (
            PatchType::Strategic,
            json!("x"),
            "json: cannot unmarshal string into Go value of type map[string]interface {}",
        ),
    ] {
        let error = apply(patch_type, &json!({}), &patch, None).unwrap_err();
        assert_eq!((error.code, error.message.as_str()), (400, message));
    }
}

#[test]
fn rejects_non_object_result() {
    let error =
        apply(PatchType::Json, &json!({}), &json!([{"op": "replace", "path": "", "value": []}]), None).unwrap_err();
    assert_eq!(error.code, 422);
}

fn nested(depth: usize, key: Option<&str>) -> Value {
    (0..depth).fold(json!(1), |inner, _| match key {
        Some(key) => json!({ key: inner }),
        None => Value::Array(vec![inner]),
    })
}

#[test]
fn rejects_excessive_nesting_in_patch_and_object() {
    for patch_type in [PatchType::Merge, PatchType::Strategic] {
        assert!(apply(patch_type, &json!({}), &nested(MAX_DEPTH, Some("a")), None).is_ok());
        assert_eq!(apply(patch_type, &json!({}), &nested(MAX_DEPTH + 1, Some("a")), None).unwrap_err().code, 400);
        assert_eq!(apply(patch_type, &json!({}), &json!({"a": nested(300, None)}), None).unwrap_err().code, 400);
        assert_eq!(apply(patch_type, &nested(300, Some("a")), &json!({}), None).unwrap_err().code, 422);
    }
    let add = json!([{"op": "add", "path": "/a", "value": nested(300, None)}]);
    assert_eq!(apply(PatchType::Json, &json!({}), &add, None).unwrap_err().code, 400);
}
