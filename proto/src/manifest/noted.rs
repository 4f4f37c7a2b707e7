//! Parses a document while recording its duplicate fields. As in Kubernetes, the last occurrence wins.
//!
//! Invariants: for JSON, the value equals the result of parsing into [`Value`]; the size of the recorded paths is
//! bounded for any input.

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};
use std::fmt;

/// Maximum number of duplicate fields recorded, as in Kubernetes.
const MOST: usize = 100;
/// Maximum length of a recorded path, in bytes.
const LONGEST: usize = 1024;

/// A parsed document and the paths of its duplicate fields.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Noted {
    /// The document's content.
    pub value: Value,
    /// Paths of the fields that occur more than once, such as `spec.ports[0].port`.
    pub duplicates: Vec<String>,
}

impl Noted {
    fn note(&mut self, mut path: String) {
        path.truncate(path.floor_char_boundary(LONGEST));
        if self.duplicates.len() < MOST && !self.duplicates.contains(&path) {
            self.duplicates.push(path);
        }
    }

    /// Records the duplicates found inside a field or list item, prefixing their paths with `step`.
    fn note_below(&mut self, step: &str, below: Vec<String>) {
        let step = step.get(..step.floor_char_boundary(LONGEST)).unwrap_or(step);
        for path in below {
            let dot = if path.starts_with('[') { "" } else { "." };
            self.note(format!("{step}{dot}{path}"));
        }
    }
}

impl From<Value> for Noted {
    fn from(value: Value) -> Self {
        Self { value, duplicates: Vec::new() }
    }
}

impl<'de> Deserialize<'de> for Noted {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Reader)
    }
}

struct Reader;

impl<'de> Visitor<'de> for Reader {
    type Value = Noted;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any valid JSON value")
    }

    fn visit_bool<E>(self, value: bool) -> Result<Noted, E> {
        Ok(Value::from(value).into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Noted, E> {
        Ok(Value::from(value).into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Noted, E> {
        Ok(Value::from(value).into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Noted, E> {
        Ok(Value::from(value).into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Noted, E> {
        Ok(Value::from(value).into())
    }

    fn visit_string<E>(self, value: String) -> Result<Noted, E> {
        Ok(Value::from(value).into())
    }

    fn visit_unit<E>(self) -> Result<Noted, E> {
        Ok(Noted::default())
    }

    fn visit_none<E>(self) -> Result<Noted, E> {
        Ok(Noted::default())
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Noted, D::Error> {
        Noted::deserialize(deserializer)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Noted, A::Error> {
        let (mut list, mut noted) = (Vec::new(), Noted::default());
        while let Some(item) = items.next_element::<Noted>()? {
            noted.note_below(&format!("[{}]", list.len()), item.duplicates);
            list.push(item.value);
        }
        noted.value = Value::Array(list);
        Ok(noted)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Noted, A::Error> {
        let (mut map, mut noted) = (Map::new(), Noted::default());
        while let Some(name) = fields.next_key::<String>()? {
            if map.contains_key(&name) {
                noted.note(name.clone());
            }
            let field = fields.next_value::<Noted>()?;
            noted.note_below(&name, field.duplicates);
            map.insert(name, field.value);
        }
        noted.value = Value::Object(map);
        Ok(noted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn read(text: &str) -> Noted {
        serde_json::from_str(text).unwrap()
    }

    #[test]
    fn last_duplicate_wins_and_path_is_recorded_once() {
        let noted = read(r#"{"a": {"b": 1, "b": 2, "b": 3}, "l": [{}, [{"c": null, "c": 1.5}]], "a.b": 1, "a": "x"}"#);
        assert_eq!(noted.value, json!({"a": "x", "l": [{}, [{"c": 1.5}]], "a.b": 1}));
        assert_eq!(noted.duplicates, ["a.b", "l[1][0].c", "a"]);
    }

    #[test]
    fn recorded_duplicates_are_bounded() {
        let twice = |name: &str| format!("\"{name}\": 1, \"{name}\": 1");
        let many = (0..1_000).map(|at| twice(&at.to_string())).collect::<Vec<_>>().join(", ");
        let noted = read(&format!("{{\"{}\": {{{many}}}, {}}}", "é".repeat(100_000), twice("z")));
        assert!(noted.duplicates.len() <= MOST && noted.duplicates.iter().all(|path| path.len() <= LONGEST));
        assert!(!noted.duplicates.is_empty());
    }
}
