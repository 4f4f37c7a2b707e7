//! The message definitions in `messages.txt`, and the conversions for messages with a custom JSON form.

use jiff::Timestamp;
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// All message definitions, parsed on first use.
pub(super) static SCHEMA: LazyLock<Schema> = LazyLock::new(|| Schema::parse(include_str!("messages.txt")));

/// The type of a field's values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FieldType {
    String,
    Bytes,
    Int32,
    Int64,
    Bool,
    /// A message, identified by its index in the [`Schema`].
    Message(usize),
}

/// Whether a field is singular, repeated or a map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cardinality {
    Singular,
    Repeated,
    /// A map with string keys.
    Map,
}

/// A field of a message.
#[derive(Clone, Copy, Debug)]
pub(super) struct Field {
    number: u32,
    /// The JSON name. If empty, the nested message's fields are inlined into the parent.
    pub(super) name: &'static str,
    pub(super) cardinality: Cardinality,
    pub(super) value_type: FieldType,
    /// Whether a zero value is kept in JSON, because the field is required or zero differs from absent.
    pub(super) keeps_zero: bool,
}

/// The definition of a protobuf message.
#[derive(Debug)]
pub(super) struct Message {
    group_version: &'static str,
    pub(super) name: &'static str,
    /// The custom JSON form, or `None` if the message becomes a plain object.
    pub(super) json_form: Option<JsonForm>,
    fields: Vec<Field>,
}

impl Message {
    /// Returns the field with the given number.
    pub(super) fn field(&self, number: u32) -> Option<&Field> {
        self.fields.iter().find(|field| field.number == number)
    }

    /// Returns `true` for a top-level kind. Every kind has metadata, except `DeleteOptions`.
    fn is_kind(&self) -> bool {
        let has_metadata = self.fields.iter().any(|field| field.name == "metadata");
        (has_metadata && !self.group_version.starts_with("meta") && !self.name.contains("Template"))
            || self.name == DELETE_OPTIONS
    }
}

const DELETE_OPTIONS: &str = "DeleteOptions";
const META: &str = "meta.k8s.io/v1";

/// All message definitions, indexed by group version and name.
#[derive(Debug)]
pub(super) struct Schema {
    messages: Vec<Message>,
    indexes: BTreeMap<(&'static str, &'static str), usize>,
}

impl Schema {
    fn parse(text: &'static str) -> Self {
        let mut schema = Self { messages: Vec::new(), indexes: BTreeMap::new() };
        let mut group_version = "";
        let mut tokens = Vec::new();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            if let Some(next) = line.strip_prefix('@') {
                group_version = next.trim();
                continue;
            }
            let mut parts = line.split_ascii_whitespace();
            if !line.starts_with(' ')
                && let Some(name) = parts.next()
            {
                let index = schema.messages.len();
                schema.indexes.insert((group_version, name), index);
                let json_form = group_version.is_empty().then(|| JsonForm::from_name(name)).flatten();
                schema.messages.push(Message { group_version, name, json_form, fields: Vec::new() });
            }
            tokens.extend(parts.map(|token| (schema.messages.len().saturating_sub(1), token)));
        }
        for (index, token) in tokens {
            let group_version = schema.messages.get(index).map_or("", |message| message.group_version);
            let field = schema.parse_field(group_version, token);
            if let (Some(message), Some(field)) = (schema.messages.get_mut(index), field) {
                message.fields.push(field);
            }
        }
        schema
    }

    /// Parses a `NUMBER:JSON_NAME=TYPE` token. Returns `None` if it is malformed, which a test rules out.
    fn parse_field(&self, group_version: &str, token: &'static str) -> Option<Field> {
        let (number, rest) = token.split_once(':')?;
        let (name, value_type) = rest.split_once('=')?;
        let (value_type, keeps_zero) =
            value_type.strip_suffix('!').map_or((value_type, false), |value_type| (value_type, true));
        let (cardinality, value_type) = match value_type.split_at_checked(1)? {
            ("[", value_type) => (Cardinality::Repeated, value_type),
            ("{", value_type) => (Cardinality::Map, value_type),
            _ => (Cardinality::Singular, value_type),
        };
        let value_type = match value_type {
            "string" => FieldType::String,
            "bytes" => FieldType::Bytes,
            "int32" => FieldType::Int32,
            "int64" => FieldType::Int64,
            "bool" => FieldType::Bool,
            value_type => {
                let (group_version, value_type) = value_type.rsplit_once('.').unwrap_or((group_version, value_type));
                FieldType::Message(
                    *self.indexes.get(&(group_version, value_type)).or_else(|| self.indexes.get(&("", value_type)))?,
                )
            }
        };
        Some(Field { number: number.parse().ok()?, name, cardinality, value_type, keeps_zero })
    }

    /// Returns the message at `index`.
    pub(super) fn message_at(&self, index: usize) -> Result<&Message, String> {
        self.messages.get(index).ok_or_else(|| "no such message".to_owned())
    }

    /// Returns the message for a top-level kind.
    pub(super) fn message_for_kind(&self, api_version: &str, kind: &str) -> Option<&Message> {
        // Clients send `DeleteOptions` in the group version of the object being deleted.
        let api_version = if kind == DELETE_OPTIONS { META } else { api_version };
        let message = self.messages.get(*self.indexes.get(&(api_version, kind))?)?;
        message.is_kind().then_some(message)
    }

    /// Returns the `(apiVersion, kind)` pair of every top-level kind.
    pub(super) fn kinds(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        self.messages.iter().filter(|message| message.is_kind()).map(|message| (message.group_version, message.name))
    }
}

/// The custom JSON form of a message that does not become a plain object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JsonForm {
    /// `IntOrString`: a number or a string (apimachinery's util/intstr).
    IntOrString,
    /// `RawExtension` and `FieldsV1`: embedded JSON.
    Json,
    /// `MicroTime`: RFC 3339 with six fractional digits (meta/v1 micro_time.go).
    MicroTime,
    /// `Quantity`: a string (api/resource).
    Quantity,
    /// `ExtraValue`: a list of strings.
    Strings,
    /// `Time`: RFC 3339 in whole seconds; an empty one is null (meta/v1 time_proto.go).
    Time,
}

impl JsonForm {
    fn from_name(name: &str) -> Option<Self> {
        Some(match name {
            "intstr" => Self::IntOrString,
            "json" => Self::Json,
            "microtime" => Self::MicroTime,
            "quantity" => Self::Quantity,
            "strings" => Self::Strings,
            "time" => Self::Time,
            _ => return None,
        })
    }

    /// Converts the decoded fields of a message to this form.
    pub(super) fn to_json(self, fields: &Map<String, Value>) -> Result<Value, String> {
        let number = |name: &str| fields.get(name).and_then(Value::as_i64).unwrap_or_default();
        let text = |name: &str| fields.get(name).and_then(Value::as_str).unwrap_or_default();
        match self {
            Self::IntOrString => match number("type") {
                0 => Ok(number("intVal").into()),
                1 => Ok(text("strVal").into()),
                other => Err(format!("unknown IntOrString type {other}")),
            },
            Self::Json if text("raw").is_empty() => Ok(Value::Null),
            Self::Json => serde_json::from_str(text("raw")).map_err(|error| format!("invalid embedded JSON: {error}")),
            Self::Quantity if text("string").is_empty() => Ok("0".into()),
            Self::Quantity => Ok(text("string").into()),
            Self::Strings => Ok(fields.get("items").cloned().unwrap_or_else(|| Value::Array(Vec::new()))),
            Self::Time | Self::MicroTime if fields.is_empty() => Ok(Value::Null),
            Self::Time => checked_timestamp(number("seconds"), 0).map(|timestamp| format!("{timestamp:.0}").into()),
            // Truncate to microseconds, as Kubernetes' JSON does.
            Self::MicroTime => {
                checked_timestamp(number("seconds"), number("nanos")).map(|timestamp| format!("{timestamp:.6}").into())
            }
        }
    }
}

/// Builds a timestamp, which must fall within RFC 3339's years 0 to 9999.
fn checked_timestamp(seconds: i64, nanoseconds: i64) -> Result<Timestamp, String> {
    const MIN_SECONDS: i64 = -62_167_219_200;
    let out_of_range = || "timestamp is out of range".to_owned();
    let whole_seconds = Timestamp::from_second(seconds).map_err(|_| out_of_range())?;
    let timestamp =
        whole_seconds.checked_add(jiff::SignedDuration::from_nanos(nanoseconds)).map_err(|_| out_of_range())?;
    if timestamp.as_second() < MIN_SECONDS { Err(out_of_range()) } else { Ok(timestamp) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_every_field_definition() {
        let text = include_str!("messages.txt");
        let tokens = |line: &'static str| line.split_ascii_whitespace().filter(|token| token.contains(':'));
        let declared = text.lines().filter(|line| !line.starts_with(['#', '@'])).flat_map(tokens).count();
        let parsed: usize = SCHEMA.messages.iter().map(|message| message.fields.len()).sum();
        assert_eq!(parsed, declared);
        assert!(parsed > 700, "{parsed}");
    }

    #[test]
    fn field_numbers_and_names_are_unique() {
        for message in &SCHEMA.messages {
            let mut numbers: Vec<u32> = message.fields.iter().map(|field| field.number).collect();
            numbers.sort_unstable();
            numbers.dedup();
            assert_eq!(numbers.len(), message.fields.len(), "{}", message.name);
            let mut names: Vec<&str> = message.fields.iter().map(|field| field.name).collect();
            names.sort_unstable();
            names.dedup();
            assert_eq!(names.len(), message.fields.len(), "{}", message.name);
            assert!(!message.fields.is_empty() || message.name.ends_with("Status"), "{}", message.name);
        }
        assert_eq!(SCHEMA.indexes.len(), SCHEMA.messages.len());
    }

    #[test]
    fn no_message_is_recursive() {
        fn depth(index: usize, ancestors: &mut Vec<usize>) -> usize {
            let message = &SCHEMA.messages[index];
            assert!(!ancestors.contains(&index), "{} is recursive", message.name);
            ancestors.push(index);
            let child_depths = message.fields.iter().filter_map(|field| match field.value_type {
                FieldType::Message(child) => Some(depth(child, ancestors)),
                _ => None,
            });
            let deepest = 1 + child_depths.max().unwrap_or_default();
            ancestors.pop();
            deepest
        }
        let deepest = (0..SCHEMA.messages.len()).map(|index| depth(index, &mut Vec::new())).max();
        assert!(deepest.is_some_and(|deepest| deepest < 16), "{deepest:?}");
    }

    #[test]
    fn inlined_fields_are_singular_plain_messages() {
        for field in SCHEMA.messages.iter().flat_map(|message| &message.fields).filter(|field| field.name.is_empty()) {
            assert_eq!(field.cardinality, Cardinality::Singular);
            assert!(
                matches!(field.value_type, FieldType::Message(index) if SCHEMA.messages[index].json_form.is_none())
            );
        }
    }
}
