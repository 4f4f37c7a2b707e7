//! Fuzzes JSON Patch, JSON Merge Patch and strategic merge patch against reference implementations and for idempotence.
//!
//! An input is a JSON array of the live object and the patch.

use super::bodies::shape;
use super::driver::{Target, fuzz};
use super::tree;
use fairlead_kube::patch::{self, MAX_DEPTH, Refused, Type};
use fairlead_kube::schema_cursor::Place;
use fairlead_kube::{kinds, openapi};
use serde_json::{Map, Value, json};
use std::time::Duration;

const WORDS: [&str; 28] = [
    "\"metadata\"",
    "\"spec\"",
    "\"ports\"",
    "\"port\"",
    "\"protocol\"",
    "\"name\"",
    "\"labels\"",
    "null",
    "\"$patch\"",
    "\"delete\"",
    "\"replace\"",
    "\"merge\"",
    "\"$retainKeys\"",
    "\"$setElementOrder/ports\"",
    "\"$setElementOrder/containers\"",
    "\"$deleteFromPrimitiveList/finalizers\"",
    "\"finalizers\"",
    "\"op\"",
    "\"path\"",
    "\"value\"",
    "\"from\"",
    "/spec/ports/0",
    "/metadata/labels/a",
    "/-",
    "/-1",
    "~1",
    "~0",
    "\"containers\"",
];

/// Returns the schema for the kind that `live` declares, or the Service schema if that kind is missing or unknown.
pub fn place(live: &Value) -> Place<'static> {
    let word = |name: &str| live.get(name).and_then(Value::as_str).unwrap_or_default();
    let kind = kinds::of_object(word("apiVersion"), word("kind"));
    let kind = kind.or_else(|| kinds::of_object("v1", "Service")).unwrap();
    Place::of(openapi::definitions(), openapi::definition_of(kind)).unwrap()
}

/// Parses an input into the live object and the patch.
pub fn pair(input: &[u8]) -> Option<(Value, Value)> {
    match serde_json::from_slice(input).ok()? {
        Value::Array(both) => both.try_into().ok().map(|[live, patch]: [Value; 2]| (live, patch)),
        _ => None,
    }
}

fn patched(kind: Type, (live, patch): (&Value, &Value)) -> Result<Value, Refused> {
    let before = live.clone();
    let result = patch::apply(kind, live, patch, Some(place(live)));
    assert_eq!(*live, before);
    match &result {
        Ok(object) => assert!(object.is_object() && depth(object) <= MAX_DEPTH),
        Err(refused) => {
            assert!([400, 413, 422].contains(&refused.code), "{refused:?}");
            assert!(!refused.message.is_empty() && refused.message.len() < 16 * 1024);
        }
    }
    result
}

fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or_default(),
        Value::Object(fields) => 1 + fields.values().map(depth).max().unwrap_or_default(),
        _ => 0,
    }
}

fn run(name: &str, law: fn(&Value, &Value) -> String) {
    let law = |input: &[u8]| pair(input).map_or_else(|| "no pair".to_owned(), |(live, patch)| law(&live, &patch));
    let structured = Some(tree::mutated as super::driver::Mutation);
    fuzz(&Target { name, words: &WORDS, structured, within: Duration::from_secs(2), law: &law });
}

fn told(result: Result<Value, Refused>) -> String {
    match result {
        Ok(object) => format!("ok {}", shape(&object)),
        Err(refused) => format!("{} {}", refused.message, refused.cause.unwrap_or_default()),
    }
}

#[test]
fn merge_patches() {
    run("merge_patch", |live, patch| {
        let result = patched(Type::Merge, (live, patch));
        if let Ok(once) = &result {
            assert_eq!(*once, rfc_7386(live.clone(), patch));
            assert_eq!(patched(Type::Merge, (once, patch)).as_ref(), Ok(once));
        }
        told(result)
    });
}

/// Implements the pseudocode in section 2 of RFC 7386 (now RFC 7396) literally.
fn rfc_7386(target: Value, patch: &Value) -> Value {
    let Value::Object(patch) = patch else { return patch.clone() };
    let mut target = match target {
        Value::Object(target) => target,
        _ => Map::new(),
    };
    for (name, value) in patch {
        if value.is_null() {
            target.shift_remove(name);
        } else {
            let before = target.get(name).cloned().unwrap_or(Value::Null);
            target.insert(name.clone(), rfc_7386(before, value));
        }
    }
    Value::Object(target)
}

#[test]
fn json_patches() {
    run("json_patch", |live, patch| {
        let result = patched(Type::Json, (live, patch));
        if let Value::Array(operations) = patch {
            let reference = operations.iter().try_fold(live.clone(), rfc_6902);
            match (&result, reference) {
                (Ok(found), Some(expected)) => {
                    assert!(same(found, &expected), "patch produced {found}, expected {expected}")
                }
                (Err(_), None) => {}
                (Ok(found), None) => panic!("patch should have been rejected, but produced {found}"),
                // Unlike the reference, the server enforces limits and requires the result to be an object.
                (Err(refused), Some(expected)) => {
                    let why = refused.cause.clone().unwrap_or_default();
                    let bound = ["nests", "steps", "bytes", "makes the object"].iter().any(|word| why.contains(word));
                    let bound = bound || refused.code != 422;
                    assert!(bound, "patch was rejected ({refused}), but should produce {expected}");
                }
            }
            // A patch with only `test` operations either changes nothing or is rejected.
            let tests: Vec<Value> = operations.iter().filter(|one| one["op"] == "test").cloned().collect();
            if let Ok(tested) = patched(Type::Json, (live, &Value::Array(tests))) {
                assert_eq!(tested, *live);
            }
        }
        told(result)
    });
}

/// Applies one RFC 6902 operation, with the deviations that the server's JSON Patch module documents. Returns `None` if
/// it is rejected.
fn rfc_6902(mut root: Value, operation: &Value) -> Option<Value> {
    let operation = operation.as_object()?;
    let text = |name: &str| operation.get(name)?.as_str();
    match text("op")? {
        "add" => add(&mut root, text("path")?, operation.get("value")?.clone())?,
        "remove" => drop(take(&mut root, text("path")?)?),
        "replace" => {
            let (path, value) = (text("path")?, operation.get("value")?.clone());
            match taken_place(&mut root, path) {
                Some(place) => *place = value,
                None => {
                    let (above, last) = split(path)?;
                    taken_place(&mut root, above)?.as_object_mut()?.insert(last, value);
                }
            }
        }
        "move" => {
            pointer(text("path")?)?;
            let value = take(&mut root, text("from")?)?;
            add(&mut root, text("path")?, value)?;
        }
        "copy" => {
            let value = taken_place(&mut root, text("from")?)?.clone();
            add(&mut root, text("path")?, value)?;
        }
        "test" => {
            let path = text("path")?;
            let expected = operation.get("value").unwrap_or(&Value::Null).clone();
            let found = match taken_place(&mut root, path) {
                Some(found) => found.clone(),
                None => taken_place(&mut root, split(path)?.0)?.is_object().then_some(Value::Null)?,
            };
            same(&found, &expected).then_some(())?;
        }
        _ => return None,
    }
    Some(root)
}

fn pointer(path: &str) -> Option<Vec<String>> {
    if path.is_empty() {
        return Some(Vec::new());
    }
    let step = |step: &str| {
        let escaped = step.split('~').skip(1).all(|rest| rest.starts_with(['0', '1']));
        escaped.then(|| step.replace("~1", "/").replace("~0", "~"))
    };
    path.strip_prefix('/')?.split('/').map(step).collect()
}

/// Splits a JSON pointer into its parent and its last token.
fn split(path: &str) -> Option<(&str, String)> {
    let last = pointer(path)?.pop()?;
    Some((&path[..path.rfind('/')?], last))
}

fn at(step: &str, length: usize) -> Option<usize> {
    let digits = step.strip_prefix('-').unwrap_or(step);
    let plain = !digits.is_empty() && digits.chars().all(|char| char.is_ascii_digit());
    let plain = plain && (step == "0" || !digits.starts_with('0'));
    let number: usize = if plain { digits.parse().ok()? } else { return None };
    if step.starts_with('-') { length.checked_sub(number) } else { Some(number) }
}

fn taken_place<'a>(root: &'a mut Value, path: &str) -> Option<&'a mut Value> {
    pointer(path)?.iter().try_fold(root, |value, step| match value {
        Value::Object(fields) => fields.get_mut(step),
        Value::Array(items) => {
            let at = at(step, items.len())?;
            items.get_mut(at)
        }
        _ => None,
    })
}

fn add(root: &mut Value, path: &str, value: Value) -> Option<()> {
    let Some((above, last)) = split(path) else {
        pointer(path)?;
        *root = value;
        return Some(());
    };
    match taken_place(root, above)? {
        Value::Object(fields) => drop(fields.insert(last, value)),
        Value::Array(items) => {
            let length = items.len();
            let at = if last == "-" { length } else { at(&last, length + 1)? };
            (at <= length).then(|| items.insert(at, value))?;
        }
        _ => return None,
    }
    Some(())
}

fn take(root: &mut Value, path: &str) -> Option<Value> {
    let (above, last) = split(path)?;
    match taken_place(root, above)? {
        Value::Object(fields) => fields.shift_remove(&last),
        Value::Array(items) => at(&last, items.len()).filter(|at| *at < items.len()).map(|at| items.remove(at)),
        _ => None,
    }
}

/// Compares two values. Numbers are compared by value, without rounding.
fn same(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Number(one), Value::Number(other)) => {
            let whole = |number: &serde_json::Number| match (number.as_i128(), number.as_f64()) {
                (None, Some(float)) if float.fract() == 0.0 && float.abs() < 1e38 => Some(float as i128),
                (whole, _) => whole,
            };
            one == other || whole(one).is_some() && whole(one) == whole(other)
        }
        (Value::Array(one), Value::Array(other)) => {
            one.len() == other.len() && one.iter().zip(other).all(|(one, other)| same(one, other))
        }
        (Value::Object(one), Value::Object(other)) => {
            one.len() == other.len()
                && one.iter().all(|(name, one)| other.get(name).is_some_and(|other| same(one, other)))
        }
        _ => one == other,
    }
}

#[test]
fn strategic_merge_patches() {
    run("strategic", |live, patch| {
        let result = patched(Type::Strategic, (live, patch));
        if let Ok(once) = &result {
            assert!(!directive(once) || directive(live), "{once} has a directive");
            assert!(!null(once) || null(live), "{once} has a null");
            let unordered = !names(patch).iter().any(|name| name.starts_with("$setElementOrder"));
            if unordered && !directive(live) && is_told_apart(live, place(live)) && is_told_apart(patch, place(live)) {
                // Items stored where there was no live value are not validated, but merging with them is, so the second
                // patch may be rejected.
                if let Ok(twice) = patched(Type::Strategic, (once, patch)) {
                    assert_eq!(twice, *once, "patch is not idempotent");
                }
            }
            if !directive(patch) && !list(patch) && !directive(live) {
                assert_eq!(Ok(once), patched(Type::Merge, (live, patch)).as_ref());
            }
        }
        // For two objects without lists, the patch that a client would compute turns the first into the second.
        if !list(live) && !list(patch) && live.is_object() && patch.is_object() && !null(live) && !null(patch) {
            let computed = difference(live, patch);
            if !directive(live) && !directive(patch) && depth(live) < 90 && depth(patch) < 90 {
                assert_eq!(patched(Type::Strategic, (live, &computed)).as_ref(), Ok(patch), "{computed}");
            }
        }
        told(result)
    });
}

/// Returns the merge patch from `from` to `to`: nulls for removed fields, and values for added or changed ones.
fn difference(from: &Value, to: &Value) -> Value {
    let (Value::Object(from), Value::Object(to)) = (from, to) else { return to.clone() };
    let gone = from.keys().filter(|name| !to.contains_key(*name)).map(|name| (name.clone(), Value::Null));
    let other = to.iter().filter(|(name, value)| from.get(*name) != Some(value)).map(|(name, value)| {
        let both = from.get(name).filter(|old| old.is_object() && value.is_object());
        (name.clone(), both.map_or_else(|| value.clone(), |old| difference(old, value)))
    });
    Value::Object(gone.chain(other).collect())
}

fn names(value: &Value) -> Vec<String> {
    match value {
        Value::Array(items) => items.iter().flat_map(names).collect(),
        Value::Object(fields) => {
            let below = fields.values().flat_map(names);
            fields.keys().cloned().chain(below).collect()
        }
        _ => Vec::new(),
    }
}

fn directive(value: &Value) -> bool {
    let known = ["$setElementOrder", "$deleteFromPrimitiveList"];
    let is_one = |name: &String| {
        ["$patch", "$retainKeys"].contains(&name.as_str()) || known.iter().any(|prefix| name.starts_with(prefix))
    };
    names(value).iter().any(is_one)
}

/// Returns whether `value` contains a null outside of lists.
fn null(value: &Value) -> bool {
    value.as_object().is_some_and(|fields| fields.values().any(|value| value.is_null() || null(value)))
}

fn list(value: &Value) -> bool {
    match value {
        Value::Array(_) => true,
        Value::Object(fields) => fields.values().any(list),
        _ => false,
    }
}

/// Returns whether no merged list contains a duplicate merge key or scalar. With duplicates, the correct result is
/// ambiguous.
fn is_told_apart(value: &Value, place: Place<'_>) -> bool {
    match value {
        Value::Object(fields) => {
            fields.iter().all(|(name, value)| place.field(name).is_none_or(|place| is_told_apart(value, place)))
        }
        Value::Array(items) => {
            let key = |item: &Value| match place.merge_key() {
                Some(key) => item.get(key).unwrap_or(&json!(null)).to_string(),
                None => item.to_string(),
            };
            let mut keys: Vec<String> = items.iter().map(key).collect();
            keys.sort();
            keys.dedup();
            (!place.has_strategy("merge") || keys.len() == items.len())
                && items.iter().all(|item| place.item().is_none_or(|place| is_told_apart(item, place)))
        }
        _ => true,
    }
}
