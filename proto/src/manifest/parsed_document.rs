//! Parses a document while recording its duplicate fields. As in Kubernetes, the last occurrence wins.
//!
//! Invariants: for JSON, the value equals the result of parsing into [`Value`]; the size of the recorded paths is
//! bounded for any input.

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};
use std::fmt;

/// Maximum number of duplicate fields recorded, as in Kubernetes.
const MAX_DUPLICATES: usize = 100;
/// Maximum length of a recorded path, in bytes.
const MAX_PATH_BYTES: usize = 1024;

/// A parsed document and the paths of its duplicate fields.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ParsedDocument {
    /// The document's content.
    pub value: Value,
    /// Paths of the fields that occur more than once, such as `spec.ports[0].port`.
    pub duplicates: Vec<String>,
}

impl ParsedDocument {
    fn record_duplicate(&mut self, mut path: String) {
        path.truncate(path.floor_char_boundary(MAX_PATH_BYTES));
        if self.duplicates.len() < MAX_DUPLICATES && !self.duplicates.contains(&path) {
            self.duplicates.push(path);
        }
    }

    /// Records the duplicates found inside a field or list item, prefixing their paths with `step`.
    fn record_nested_duplicates(&mut self, step: &str, nested_paths: Vec<String>) {
        let step = step.get(..step.floor_char_boundary(MAX_PATH_BYTES)).unwrap_or(step);
        for path in nested_paths {
            let dot = if path.starts_with('[') { "" } else { "." };
            self.record_duplicate(format!("{step}{dot}{path}"));
        }
    }
}

impl From<Value> for ParsedDocument {
    fn from(value: Value) -> Self {
        Self { value, duplicates: Vec::new() }
    }
}

impl<'de> Deserialize<'de> for ParsedDocument {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(DocumentVisitor)
    }
}

struct DocumentVisitor;

impl<'de> Visitor<'de> for DocumentVisitor {
    type Value = ParsedDocument;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any valid JSON value")
    }

    fn visit_bool<E>(self, value: bool) -> Result<ParsedDocument, E> {
        Ok(Value::from(value).into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<ParsedDocument, E> {
        Ok(Value::from(value).into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<ParsedDocument, E> {
        Ok(Value::from(value).into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<ParsedDocument, E> {
        Ok(Value::from(value).into())
    }

    fn visit_str<E>(self, value: &str) -> Result<ParsedDocument, E> {
        Ok(Value::from(value).into())
    }

    fn visit_string<E>(self, value: String) -> Result<ParsedDocument, E> {
        Ok(Value::from(value).into())
    }

    fn visit_unit<E>(self) -> Result<ParsedDocument, E> {
        Ok(ParsedDocument::default())
    }

    fn visit_none<E>(self) -> Result<ParsedDocument, E> {
        Ok(ParsedDocument::default())
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<ParsedDocument, D::Error> {
        ParsedDocument::deserialize(deserializer)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<ParsedDocument, A::Error> {
        let (mut list, mut document) = (Vec::new(), ParsedDocument::default());
        while let Some(item) = items.next_element::<ParsedDocument>()? {
            if !item.duplicates.is_empty() {
                document.record_nested_duplicates(&format!("[{}]", list.len()), item.duplicates);
            }
            list.push(item.value);
        }
        document.value = Value::Array(list);
        Ok(document)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<ParsedDocument, A::Error> {
        let (mut map, mut document) = (Map::new(), ParsedDocument::default());
        while let Some(name) = fields.next_key::<String>()? {
            if map.contains_key(&name) {
                document.record_duplicate(name.clone());
            }
            let field = fields.next_value::<ParsedDocument>()?;
            document.record_nested_duplicates(&name, field.duplicates);
            map.insert(name, field.value);
        }
        document.value = Value::Object(map);
        Ok(document)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn parse(text: &str) -> ParsedDocument {
        serde_json::from_str(text).unwrap()
    }

    #[test]
    fn last_duplicate_wins_and_path_is_recorded_once() {
        let document =
            parse(r#"{"a": {"b": 1, "b": 2, "b": 3}, "l": [{}, [{"c": null, "c": 1.5}]], "a.b": 1, "a": "x"}"#);
        assert_eq!(document.value, json!({"a": "x", "l": [{}, [{"c": 1.5}]], "a.b": 1}));
        assert_eq!(document.duplicates, ["a.b", "l[1][0].c", "a"]);
    }

    #[test]
    fn recorded_duplicates_are_bounded() {
        let twice = |name: &str| format!("\"{name}\": 1, \"{name}\": 1");
        let many = (0..1_000).map(|index| twice(&index.to_string())).collect::<Vec<_>>().join(", ");
        let document = parse(&format!("{{\"{}\": {{{many}}}, {}}}", "é".repeat(100_000), twice("z")));
        assert!(
            document.duplicates.len() <= MAX_DUPLICATES
                && document.duplicates.iter().all(|path| path.len() <= MAX_PATH_BYTES)
        );
        assert!(!document.duplicates.is_empty());
    }
}
