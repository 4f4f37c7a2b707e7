//! Encodes the v2 document as a protobuf `Document` (gnostic's `openapiv2/OpenAPIv2.proto`), which kubectl 1.26 and
//! older read.
//!
//! Each message is a table that maps JSON keys to field numbers and types, so encoding is a single pass over the JSON.
//!
//! Invariants: keys that are not in the table are omitted; `x-` extensions are encoded as YAML, of which JSON is a
//! subset; named entries keep their order.

use serde_json::{Map, Value};

/// A message definition: the JSON key, number and type of each field, and the field number for vendor extensions.
struct Message {
    fields: &'static [(&'static str, u32, FieldType)],
    extensions: Option<u32>,
}

/// The protobuf type of a field.
#[derive(Clone, Copy)]
enum FieldType {
    /// `string`
    Text,
    /// `repeated string`
    RepeatedText,
    /// `bool`
    Bool,
    /// `Any`: a value encoded as YAML.
    Yaml,
    /// A nested message.
    Nested(&'static Message),
    /// A wrapper message with the value in field 1, used for a `oneof` case or a single-item list.
    Wrapped(&'static FieldType),
    /// A message whose repeated field, with the given number, holds a name-value pair for each key of a JSON object.
    Entries(u32, &'static FieldType),
    /// `repeated ParametersItem`
    Parameters,
}

use FieldType::{Bool, Entries, Nested, Parameters, RepeatedText, Text, Wrapped, Yaml};

static DOCUMENT: Message = Message {
    fields: &[
        ("swagger", 1, Text),
        ("info", 2, Nested(&INFO)),
        ("paths", 8, Entries(2, &Nested(&PATH))),
        ("definitions", 9, Entries(1, &Nested(&SCHEMA))),
    ],
    extensions: Some(16),
};

static INFO: Message = Message { fields: &[("title", 1, Text), ("version", 2, Text)], extensions: Some(7) };

static PATH: Message = Message {
    fields: &[
        ("get", 2, Nested(&OPERATION)),
        ("put", 3, Nested(&OPERATION)),
        ("post", 4, Nested(&OPERATION)),
        ("delete", 5, Nested(&OPERATION)),
        ("patch", 8, Nested(&OPERATION)),
        ("parameters", 9, Parameters),
    ],
    extensions: Some(10),
};

static OPERATION: Message = Message {
    fields: &[
        ("tags", 1, RepeatedText),
        ("description", 3, Text),
        ("operationId", 5, Text),
        ("produces", 6, RepeatedText),
        ("consumes", 7, RepeatedText),
        ("parameters", 8, Parameters),
        ("responses", 9, Entries(1, &Wrapped(&Nested(&RESPONSE)))),
    ],
    extensions: Some(13),
};

static BODY_PARAMETER: Message = Message {
    fields: &[
        ("description", 1, Text),
        ("name", 2, Text),
        ("in", 3, Text),
        ("required", 4, Bool),
        ("schema", 5, Nested(&SCHEMA)),
    ],
    extensions: Some(6),
};

static QUERY_PARAMETER: Message = Message {
    fields: &[
        ("required", 1, Bool),
        ("in", 2, Text),
        ("description", 3, Text),
        ("name", 4, Text),
        ("type", 6, Text),
        ("uniqueItems", 20, Bool),
    ],
    extensions: Some(23),
};

static PATH_PARAMETER: Message = Message {
    fields: &[
        ("required", 1, Bool),
        ("in", 2, Text),
        ("description", 3, Text),
        ("name", 4, Text),
        ("type", 5, Text),
        ("uniqueItems", 19, Bool),
    ],
    extensions: Some(22),
};

static RESPONSE: Message =
    Message { fields: &[("description", 1, Text), ("schema", 2, Wrapped(&Nested(&SCHEMA)))], extensions: Some(5) };

static SCHEMA: Message = Message {
    fields: &[
        ("$ref", 1, Text),
        ("format", 2, Text),
        ("description", 4, Text),
        ("default", 5, Yaml),
        ("required", 19, RepeatedText),
        ("additionalProperties", 21, Wrapped(&Nested(&SCHEMA))),
        ("type", 22, Wrapped(&Text)),
        ("items", 23, Wrapped(&Nested(&SCHEMA))),
        ("properties", 25, Entries(1, &Nested(&SCHEMA))),
    ],
    extensions: Some(31),
};

/// Encodes a v2 document as protobuf.
pub(super) fn encode(document: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    if let Value::Object(object) = document {
        encode_message(&DOCUMENT, object, &mut out);
    }
    out
}

fn encode_message(definition: &Message, object: &Map<String, Value>, out: &mut Vec<u8>) {
    for (key, number, field_type) in definition.fields {
        if let Some(value) = object.get(*key) {
            encode_field(*number, *field_type, value, out);
        }
    }
    let Some(number) = definition.extensions else { return };
    for (key, value) in object.iter().filter(|(key, _)| key.starts_with("x-")) {
        encode_pair(number, key, Yaml, value, out);
    }
}

/// Encodes one field. Recursion needs no limit, because only the built-in definitions are encoded.
fn encode_field(number: u32, field_type: FieldType, value: &Value, out: &mut Vec<u8>) {
    match (field_type, value) {
        (Text, Value::String(text)) => encode_bytes(number, text.as_bytes(), out),
        (RepeatedText, Value::Array(items)) => items.iter().for_each(|item| encode_field(number, Text, item, out)),
        (Bool, Value::Bool(true)) => {
            encode_varint(u64::from(number) << 3, out);
            encode_varint(1, out);
        }
        (Yaml, value) => encode_nested(number, out, |buffer| encode_bytes(2, format!("{value}\n").as_bytes(), buffer)),
        (Nested(definition), Value::Object(object)) => {
            encode_nested(number, out, |buffer| encode_message(definition, object, buffer))
        }
        (Wrapped(field_type), value) => {
            encode_nested(number, out, |buffer| encode_field(1, *field_type, value, buffer))
        }
        (Entries(entry_number, field_type), Value::Object(object)) => {
            encode_nested(number, out, |buffer| {
                object.iter().for_each(|(name, value)| encode_pair(entry_number, name, *field_type, value, buffer))
            });
        }
        (Parameters, Value::Array(items)) => items.iter().for_each(|item| encode_parameter(number, item, out)),
        _ => {}
    }
}

/// Encodes a message with a name (field 1) and a value (field 2).
fn encode_pair(number: u32, name: &str, field_type: FieldType, value: &Value, out: &mut Vec<u8>) {
    encode_nested(number, out, |buffer| {
        encode_bytes(1, name.as_bytes(), buffer);
        encode_field(2, field_type, value, buffer);
    });
}

/// Encodes a `ParametersItem`. Its `Parameter` (field 1) is a body parameter (1) or a non-body parameter (2), which in
/// turn is a query (3) or path (4) parameter.
fn encode_parameter(number: u32, value: &Value, out: &mut Vec<u8>) {
    let encode_non_body = |buffer: &mut Vec<u8>, number: u32, definition: &'static Message| {
        encode_nested(2, buffer, |buffer| encode_field(number, Nested(definition), value, buffer));
    };
    encode_nested(number, out, |buffer| {
        encode_nested(1, buffer, |buffer| match value.get("in").and_then(Value::as_str) {
            Some("body") => encode_field(1, Nested(&BODY_PARAMETER), value, buffer),
            Some("path") => encode_non_body(buffer, 4, &PATH_PARAMETER),
            _ => encode_non_body(buffer, 3, &QUERY_PARAMETER),
        });
    });
}

fn encode_nested(number: u32, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    let mut buffer = Vec::new();
    write(&mut buffer);
    encode_bytes(number, &buffer, out);
}

fn encode_bytes(number: u32, content: &[u8], out: &mut Vec<u8>) {
    encode_varint((u64::from(number) << 3) | 2, out);
    encode_varint(content.len() as u64, out);
    out.extend_from_slice(content);
}

fn encode_varint(mut number: u64, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push((number & 0x7f) as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}
