//! Reads and defaults the fields of a JSON manifest. A field that is absent or has the wrong type reads as empty.

use crate::convert::meta::MAX_PROBLEMS;
use crate::model::{DisplayValue, Invalid};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// A value together with its path, such as `spec.rules[0].host`.
pub struct Field<'a> {
    pub path: String,
    pub value: &'a Value,
}

impl<'a> Field<'a> {
    pub fn root(value: &'a Value) -> Self {
        Self { path: String::new(), value }
    }

    /// Returns the field at a relative path such as `spec.selector`.
    pub fn get(&self, path: &str) -> Self {
        let value = path.split('.').fold(self.value, |value, name| &value[name]);
        Self { path: if self.path.is_empty() { path.to_owned() } else { format!("{}.{path}", self.path) }, value }
    }

    pub fn exists(&self) -> bool {
        !self.value.is_null()
    }

    pub fn text(&self) -> &'a str {
        self.value.as_str().unwrap_or_default()
    }

    pub fn items(&self) -> Vec<Self> {
        let items = self.value.as_array().into_iter().flatten().enumerate();
        items.map(|(index, value)| Self { path: format!("{}[{index}]", self.path), value }).collect()
    }

    pub fn entries(&self) -> Vec<(&'a str, Self)> {
        let entries = self.value.as_object().into_iter().flatten();
        entries.map(|(key, value)| (key.as_str(), Self { path: format!("{}[{key}]", self.path), value })).collect()
    }

    pub fn string_map(&self) -> BTreeMap<String, String> {
        self.entries().into_iter().map(|(key, value)| (key.to_owned(), value.text().to_owned())).collect()
    }

    /// Returns an error that quotes the value, so it must not be used for a Secret's data.
    pub fn invalid(&self, detail: &str) -> Invalid {
        let value = if self.exists() { self.value.to_string() } else { "\"\"".to_owned() };
        Invalid::invalid(&self.path, DisplayValue(value), detail)
    }

    pub fn required(&self, detail: &str) -> Invalid {
        Invalid::required(&self.path, detail)
    }

    pub fn forbidden(&self, detail: &str) -> Invalid {
        Invalid::forbidden(&self.path, detail)
    }

    /// Checks each item of a list, until there are [`MAX_PROBLEMS`] problems.
    pub fn check_items(&self, problems: &mut Vec<Invalid>, check: impl Fn(&Field<'_>, &mut Vec<Invalid>)) {
        for item in self.items() {
            if problems.len() >= MAX_PROBLEMS {
                return;
            }
            check(&item, problems);
        }
    }

    pub fn check_present(&self, problems: &mut Vec<Invalid>) {
        if is_empty(self.value) {
            problems.push(self.required(""));
        }
    }

    pub fn check_text(&self, check: fn(&str) -> Vec<String>, problems: &mut Vec<Invalid>) {
        problems.extend(check(self.text()).iter().map(|problem| self.invalid(problem)));
    }

    pub fn check_one_of(&self, supported: &[&str], problems: &mut Vec<Invalid>) {
        if !supported.contains(&self.text()) {
            problems.push(Invalid::not_supported(&self.path, self.text(), supported));
        }
    }

    pub fn check_not_negative(&self, problems: &mut Vec<Invalid>) {
        if self.value.as_i64().is_some_and(i64::is_negative) {
            problems.push(self.invalid("must be greater than or equal to 0"));
        }
    }

    pub fn check_port(&self, problems: &mut Vec<Invalid>) {
        if !self.value.as_i64().is_some_and(|port| (1..=65_535).contains(&port)) {
            problems.push(self.invalid("must be between 1 and 65535, inclusive"));
        }
    }

    pub fn check_unchanged(&self, old: &Field<'_>, problems: &mut Vec<Invalid>) {
        if self.value != old.value {
            problems.push(self.invalid("field is immutable"));
        }
    }
}

/// Returns true for null and for an empty string, list or mapping.
pub fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(entries) => entries.is_empty(),
        Value::Bool(_) | Value::Number(_) => false,
    }
}

/// Returns the mapping `name` of `parent`. Both are replaced with empty mappings if they are something else.
pub fn mapping<'a>(parent: &'a mut Value, name: &str) -> &'a mut Value {
    if !parent.is_object() {
        *parent = json!({});
    }
    let child = &mut parent[name];
    if !child.is_object() {
        *child = json!({});
    }
    child
}

/// Returns the items of the list `name` of `parent`.
pub fn items_mut<'a>(parent: &'a mut Value, name: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    parent.get_mut(name).and_then(Value::as_array_mut).into_iter().flatten()
}

/// Copies each entry of `defaults` that is absent or empty in `target`.
pub fn fill(target: &mut Value, defaults: Value) {
    let (Value::Object(target), Value::Object(defaults)) = (target, defaults) else { return };
    for (name, default) in defaults {
        if target.get(&name).is_none_or(is_empty) {
            target.insert(name, default);
        }
    }
}

/// Removes the named fields if they are empty, so that equal objects are stored alike whichever client wrote them.
pub fn drop_empty(target: &mut Value, names: &[&str]) {
    if let Value::Object(entries) = target {
        entries.retain(|name, value| !(names.contains(&name.as_str()) && is_empty(value)));
    }
}
