//! JSON merge patch (RFC 7396): null deletes a field, maps are merged, and any other value replaces the existing one.
//!
//! Invariants: applying a patch is idempotent, and fields that it does not mention keep their values and order. The
//! work is linear in the size of the object and the patch, because all deletions from a map take one pass.

use serde_json::{Map, Value};

/// Returns a copy of `live` with the patch applied.
pub(super) fn apply(live: &Value, patch: &Value) -> Value {
    let Value::Object(patch) = patch else { return patch.clone() };
    let mut fields = super::clone_fields(live);
    merge(&mut fields, patch);
    Value::Object(fields)
}

fn merge(live: &mut Map<String, Value>, patch: &Map<String, Value>) {
    live.retain(|name, _| !patch.get(name).is_some_and(Value::is_null));
    for (name, value) in patch {
        match (value, live.get_mut(name)) {
            (Value::Null, _) => {}
            (Value::Object(patch), Some(Value::Object(live))) => merge(live, patch),
            // Apply the value to null instead of cloning it, so that nested nulls are not stored.
            _ => drop(live.insert(name.clone(), apply(&Value::Null, value))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{arbitrary_json, document};
    use super::*;
    use proptest::prelude::*;
    use serde_json::json;

    #[test]
    fn sets_merges_and_deletes_fields() {
        let cases = [
            (json!({"a": "b"}), json!({"a": "c"}), json!({"a": "c"})),
            (json!({"a": "b"}), json!({"b": "c"}), json!({"a": "b", "b": "c"})),
            (json!({"a": 1, "b": 2}), json!({"a": null}), json!({"b": 2})),
            (json!({"m": {"a": 1, "b": 2}}), json!({"m": {"a": null, "c": 3}}), json!({"m": {"b": 2, "c": 3}})),
            (json!({"m": 1}), json!({"m": {"a": 1, "b": null}}), json!({"m": {"a": 1}})),
            (json!({"m": {"a": 1}}), json!({"m": 1}), json!({"m": 1})),
            (json!({}), json!({"a": {"b": {"c": null}}}), json!({"a": {"b": {}}})),
        ];
        for (live, patch, expected) in cases {
            assert_eq!(apply(&live, &patch), expected, "{patch} on {live}");
        }
    }

    #[test]
    fn replaces_lists_and_keeps_their_nulls() {
        assert_eq!(apply(&json!({"l": [1, 2, 3]}), &json!({"l": [4]})), json!({"l": [4]}));
        assert_eq!(apply(&json!({"l": []}), &json!({"l": [null, {"a": null}]})), json!({"l": [null, {"a": null}]}));
        assert_eq!(apply(&json!({"l": {"a": 1}}), &json!({"l": [1]})), json!({"l": [1]}));
    }

    #[test]
    fn non_object_patch_replaces_document() {
        assert_eq!(apply(&json!({"a": 1}), &json!(null)), json!(null));
        assert_eq!(apply(&json!({"a": 1}), &json!([1])), json!([1]));
        assert_eq!(apply(&json!([1]), &json!({"a": 1, "b": null})), json!({"a": 1}));
    }

    #[test]
    fn preserves_field_order() {
        let patched = apply(&json!({"a": 1, "b": 2, "c": 3, "d": 4}), &json!({"e": 5, "b": null, "a": 0}));
        assert_eq!(patched.to_string(), r#"{"a":0,"c":3,"d":4,"e":5}"#);
    }

    #[test]
    fn deletes_all_fields_of_large_map() {
        let large_map =
            |value: &Value| Value::Object((0..50_000).map(|index| (format!("f{index}"), value.clone())).collect());
        assert_eq!(apply(&large_map(&json!(1)), &large_map(&Value::Null)), json!({}));
    }

    proptest! {
        #[test]
        fn is_idempotent(live in document(), patch in arbitrary_json()) {
            let once = apply(&live, &patch);
            prop_assert_eq!(apply(&once, &patch), once);
        }

        #[test]
        fn preserves_unmentioned_fields(live in document(), patch in arbitrary_json()) {
            let patched = apply(&live, &patch);
            if let (Some(live), Some(patch)) = (live.as_object(), patch.as_object()) {
                for (name, value) in live.iter().filter(|(name, _)| !patch.contains_key(*name)) {
                    prop_assert_eq!(patched.get(name), Some(value));
                }
            }
        }

        #[test]
        fn stores_no_nulls_outside_lists(patch in arbitrary_json()) {
            fn has_null(value: &Value) -> bool {
                value.as_object().is_some_and(|fields| fields.values().any(|value| value.is_null() || has_null(value)))
            }
            let patched = apply(&json!({}), &patch);
            prop_assert!(patch.is_null() || !has_null(&patched));
        }
    }
}
