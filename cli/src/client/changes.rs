//! Computes the field-level differences between two manifests, and masks the values of Secrets. Pure.

use serde_json::{Map, Value};
use std::fmt;

/// Server-managed fields that are left out of the comparison.
const IGNORED_PATHS: [&str; 4] =
    ["metadata.resourceVersion", "metadata.generation", "metadata.managedFields", "metadata.uid"];
/// The mappings of a Secret whose values are masked. Tools such as kubectl copy the whole manifest into an annotation.
const SECRET_MAPPINGS: [&str; 3] = ["/data", "/stringData", "/metadata/annotations"];
/// Maximum length of a printed value, in characters.
const MAX_VALUE_CHARS: usize = 80;

/// A field that differs between two manifests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldChange {
    /// The field's path, such as `spec.ports[0].port`.
    pub path: String,
    /// The old value, or `None` if the field was added.
    pub old: Option<Value>,
    /// The new value, or `None` if the field was removed.
    pub new: Option<Value>,
}

impl fmt::Display for FieldChange {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let to_text = |value: &Value| abbreviate(&value.to_string(), MAX_VALUE_CHARS);
        let [old, new] = [&self.old, &self.new].map(|value| value.as_ref().map_or_else(|| "none".to_owned(), to_text));
        write!(formatter, "{}: {old} → {new}", self.path)
    }
}

/// Returns one line per difference, such as `spec.ports[0].port: 80 → 81`. See [`changed_fields`].
pub fn diff_manifests(old: &Value, new: &Value) -> Vec<String> {
    changed_fields(old, new).iter().map(FieldChange::to_string).collect()
}

/// Returns the fields that differ, ordered by path. A Secret's values are masked.
pub fn changed_fields(old: &Value, new: &Value) -> Vec<FieldChange> {
    let (mut old, mut new) = (old.clone(), new.clone());
    mask_secret_pair(&mut old, &mut new);
    let mut differences = Vec::new();
    diff_values(String::new(), Some(&old), Some(&new), &mut differences);
    differences
}

/// Masks the values in a Secret's manifest. Does nothing for other kinds.
pub fn mask_secret(manifest: &mut Value) {
    mask_secret_pair(manifest, &mut Value::Null);
}

/// Masks the values in two versions of a Secret, so that a comparison still shows which of them changed. Does nothing
/// for other kinds.
pub fn mask_secret_pair(old: &mut Value, new: &mut Value) {
    if old["kind"] != "Secret" && new["kind"] != "Secret" {
        return;
    }
    for pointer in SECRET_MAPPINGS {
        let originals = [&*old, &*new].map(|manifest| manifest.pointer(pointer).cloned().unwrap_or_default());
        for (manifest, other, changed) in
            [(&mut *old, &originals[1], "*** (before)"), (&mut *new, &originals[0], "*** (after)")]
        {
            for (key, value) in manifest.pointer_mut(pointer).and_then(Value::as_object_mut).into_iter().flatten() {
                *value = if other.get(key).is_some_and(|other| *other != *value) { changed } else { "***" }.into();
            }
        }
    }
}

fn diff_values(path: String, old: Option<&Value>, new: Option<&Value>, differences: &mut Vec<FieldChange>) {
    if old == new || IGNORED_PATHS.contains(&path.as_str()) {
        return;
    }
    match (old, new) {
        (Some(Value::Object(old)), Some(Value::Object(new))) => diff_fields(&path, old, new, differences),
        // Report an added or removed map key by key, so that the first label looks like any other. Report a list item
        // as a whole.
        (Some(Value::Object(old)), None) if !path.ends_with(']') => diff_fields(&path, old, &Map::new(), differences),
        (None, Some(Value::Object(new))) if !path.ends_with(']') => diff_fields(&path, &Map::new(), new, differences),
        (Some(Value::Array(old)), Some(Value::Array(new))) => {
            for index in 0..old.len().max(new.len()) {
                diff_values(format!("{path}[{index}]"), old.get(index), new.get(index), differences);
            }
        }
        (old, new) => {
            differences.push(FieldChange { path, old: old.cloned(), new: new.cloned() });
        }
    }
}

fn diff_fields(path: &str, old: &Map<String, Value>, new: &Map<String, Value>, differences: &mut Vec<FieldChange>) {
    let mut names: Vec<&String> = old.keys().chain(new.keys()).collect();
    names.sort();
    names.dedup();
    for name in names {
        // Label and annotation keys may contain dots, so quote them.
        let child_path = match (path.is_empty(), name.contains('.')) {
            (true, _) => name.clone(),
            (false, true) => format!("{path}[{name:?}]"),
            (false, false) => format!("{path}.{name}"),
        };
        diff_values(child_path, old.get(name), new.get(name), differences);
    }
}

/// Shortens `text` to at most `max_chars` characters, the last of which is then an ellipsis.
pub fn abbreviate(text: &str, max_chars: usize) -> String {
    if text.chars().nth(max_chars).is_none() {
        return text.to_owned();
    }
    text.chars().take(max_chars - 1).chain(['…']).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn shows_which_secret_values_changed_but_not_the_values() {
        let old = json!({"kind": "Secret", "data": {"same": "s1", "changed": "s2", "removed": "s3"}});
        let new = json!({"kind": "Secret", "data": {"same": "s1", "changed": "s4"}, "metadata": {"annotations": {"a": "s4"}}});
        assert_eq!(
            diff_manifests(&old, &new),
            [
                "data.changed: \"*** (before)\" → \"*** (after)\"",
                "data.removed: \"***\" → none",
                "metadata.annotations.a: none → \"***\"",
            ]
        );
    }

    #[test]
    fn reports_differences_by_path() {
        let old = json!({"metadata": {"name": "web", "resourceVersion": "1", "labels": {"a": "1", "x.io/b": "2"}},
            "spec": {"ports": [{"port": 80}, {"port": 90}], "type": "ClusterIP"}});
        let new = json!({"metadata": {"name": "web", "resourceVersion": "2", "labels": {"a": "1", "x.io/b": "3"}},
            "spec": {"ports": [{"port": 81, "name": "http"}], "type": "ClusterIP"}});
        assert_eq!(
            diff_manifests(&old, &new),
            [
                "metadata.labels[\"x.io/b\"]: \"2\" → \"3\"",
                "spec.ports[0].name: none → \"http\"",
                "spec.ports[0].port: 80 → 81",
                "spec.ports[1]: {\"port\":90} → none",
            ]
        );
        assert_eq!(diff_manifests(&old, &old), [""; 0]);
        let with_label = json!({"metadata": {"labels": {"tier": "front"}}});
        let expected = "metadata.labels.tier: none → \"front\"";
        assert_eq!(diff_manifests(&json!({"metadata": {}}), &with_label), [expected]);
        let long = json!({"a": "y".repeat(500)});
        assert!(diff_manifests(&json!({}), &long)[0].chars().count() < 100);
    }
}
