//! Decodes request bodies in Kubernetes' protobuf encoding into the JSON that the same client would have sent.
//!
//! A body is `k8s\0` followed by a `runtime.Unknown` envelope, which holds the kind and the encoded object
//! (apimachinery `runtime/serializer/protobuf`). The messages are defined in `protobuf/messages.txt`.
//!
//! Invariants:
//! - Fields with unknown numbers are skipped.
//! - Zero values are omitted wherever Kubernetes' JSON omits them.
//! - Truncated or otherwise malformed input returns an error.
//! - A body is limited to `MAX_BODY_BYTES` bytes and `MAX_VALUES` values. Nesting needs no limit, because no message is
//!   recursive and skipped fields are not parsed.

mod schema;
mod wire;

use data_encoding::BASE64;
use schema::{Cardinality, Field, FieldType, Message, SCHEMA};
use serde_json::{Map, Value};
use wire::{WireReader, WireValue};

/// The prefix of every Kubernetes protobuf body.
const MAGIC: &[u8] = b"k8s\0";
/// Maximum size of a body, the same as in kube-apiserver.
const MAX_BODY_BYTES: usize = 3 * 1024 * 1024;
/// Maximum number of values in a body. A value can take only two bytes on the wire but far more memory as JSON.
const MAX_VALUES: usize = 500_000;

/// Returns the `(apiVersion, kind)` pairs that [`decode`] supports. `DeleteOptions` is accepted in any group version.
pub fn kinds() -> impl Iterator<Item = (&'static str, &'static str)> {
    SCHEMA.kinds()
}

/// Decodes a protobuf body into a Kubernetes JSON object, including `apiVersion` and `kind`.
///
/// # Errors
/// Returns an error if the body is malformed, has an unknown kind or exceeds a limit.
pub fn decode(body: &[u8]) -> Result<Value, String> {
    if body.len() > MAX_BODY_BYTES {
        return Err(format!("more than {MAX_BODY_BYTES} bytes"));
    }
    let rest = body.strip_prefix(MAGIC).ok_or("missing Kubernetes protobuf magic prefix")?;
    let Envelope { api_version, kind, raw } = Envelope::parse(rest)?;
    if kind.is_empty() {
        return Err("Object 'Kind' is missing".to_owned());
    }
    if api_version.is_empty() {
        return Err("Object 'apiVersion' is missing".to_owned());
    }
    let message = SCHEMA
        .message_for_kind(api_version, kind)
        .ok_or_else(|| format!("no kind {kind:?} is registered for version {api_version:?}"))?;
    let mut object = Map::new();
    object.insert("apiVersion".to_owned(), api_version.into());
    object.insert("kind".to_owned(), kind.into());
    let mut decoder = Decoder { remaining_values: MAX_VALUES, is_error_located: false };
    decoder.decode_message(message, raw, &mut object)?;
    Ok(Value::Object(object))
}

/// The fields of apimachinery's `runtime.Unknown`, which wraps every encoded object.
#[derive(Default)]
struct Envelope<'a> {
    api_version: &'a str,
    kind: &'a str,
    raw: &'a [u8],
}

impl<'a> Envelope<'a> {
    fn parse(bytes: &'a [u8]) -> Result<Self, String> {
        let mut envelope = Self::default();
        let mut reader = WireReader::new(bytes);
        while let Some((number, wire_value)) = reader.next_field()? {
            match (number, wire_value) {
                (1, WireValue::Bytes(bytes)) => envelope.parse_type_meta(bytes)?,
                (2, WireValue::Bytes(bytes)) => envelope.raw = bytes,
                (3, WireValue::Bytes(b"")) | (4, WireValue::Bytes(b"" | b"application/vnd.kubernetes.protobuf")) => {}
                (3, WireValue::Bytes(_)) => return Err("content encodings are not supported".to_owned()),
                (4, WireValue::Bytes(_)) => return Err("the envelope's content type is not protobuf".to_owned()),
                (1..=4, _) => return Err(format!("envelope field {number} has the wrong wire type")),
                _ => {}
            }
        }
        Ok(envelope)
    }

    fn parse_type_meta(&mut self, bytes: &'a [u8]) -> Result<(), String> {
        let mut reader = WireReader::new(bytes);
        while let Some((number, wire_value)) = reader.next_field()? {
            match (number, wire_value) {
                (1, WireValue::Bytes(bytes)) => self.api_version = parse_utf8(bytes)?,
                (2, WireValue::Bytes(bytes)) => self.kind = parse_utf8(bytes)?,
                (1 | 2, _) => return Err("the envelope's apiVersion or kind has the wrong wire type".to_owned()),
                _ => {}
            }
        }
        Ok(())
    }
}

fn parse_utf8(bytes: &[u8]) -> Result<&str, String> {
    std::str::from_utf8(bytes).map_err(|_| "a string is not UTF-8".to_owned())
}

/// The JSON object that a message decodes to.
type Object = Map<String, Value>;

struct Decoder {
    /// How many more values may be decoded before [`MAX_VALUES`] is exceeded.
    remaining_values: usize,
    /// Set once the error that ends decoding names its field.
    is_error_located: bool,
}

impl Decoder {
    /// Decodes a message's fields into `target`. Repeated occurrences of a field are merged, as protobuf requires.
    fn decode_message(&mut self, message: &Message, bytes: &[u8], target: &mut Object) -> Result<(), String> {
        let mut reader = WireReader::new(bytes);
        while let Some((number, wire_value)) = reader.next_field()? {
            let Some(field) = message.field(number) else { continue };
            self.decode_field(field, wire_value, target).map_err(|error| {
                // Report only the innermost field.
                if self.is_error_located {
                    return error;
                }
                self.is_error_located = true;
                format!("in {}.{}: {error}", message.name, field.name)
            })?;
        }
        Ok(())
    }

    fn decode_field(&mut self, field: &Field, wire_value: WireValue<'_>, target: &mut Object) -> Result<(), String> {
        match (field.cardinality, field.value_type) {
            (Cardinality::Singular, FieldType::Message(index)) if SCHEMA.message_at(index)?.json_form.is_none() => {
                let message = SCHEMA.message_at(index)?;
                let WireValue::Bytes(bytes) = wire_value else { return Err(WRONG_WIRE_TYPE.to_owned()) };
                if field.name.is_empty() {
                    return self.decode_message(message, bytes, target);
                }
                self.count_value()?;
                let existing = target.entry(field.name).or_insert_with(|| Value::Object(Map::new()));
                let Value::Object(existing) = existing else { return Err(WRONG_WIRE_TYPE.to_owned()) };
                self.decode_message(message, bytes, existing)
            }
            (Cardinality::Singular, value_type) => {
                let value = self.decode_value(value_type, wire_value)?;
                if value.is_null() || (!field.keeps_zero && is_zero(&value)) {
                    target.remove(field.name);
                } else {
                    target.insert(field.name.to_owned(), value);
                }
                Ok(())
            }
            (Cardinality::Repeated, value_type) => {
                let existing = target.entry(field.name).or_insert_with(|| Value::Array(Vec::new()));
                let Value::Array(existing) = existing else { return Err(WRONG_WIRE_TYPE.to_owned()) };
                match (value_type, wire_value) {
                    // Repeated numeric fields may use the packed encoding.
                    (FieldType::Int32 | FieldType::Int64 | FieldType::Bool, WireValue::Bytes(bytes)) => {
                        let mut reader = WireReader::new(bytes);
                        while !reader.is_empty() {
                            let number = reader.read_varint()?;
                            existing.push(self.decode_value(value_type, WireValue::Varint(number))?);
                        }
                    }
                    (value_type, wire_value) => existing.push(self.decode_value(value_type, wire_value)?),
                }
                Ok(())
            }
            (Cardinality::Map, value_type) => {
                let WireValue::Bytes(bytes) = wire_value else { return Err(WRONG_WIRE_TYPE.to_owned()) };
                let (key, value) = self.decode_map_entry(value_type, bytes)?;
                let existing = target.entry(field.name).or_insert_with(|| Value::Object(Map::new()));
                let Value::Object(existing) = existing else { return Err(WRONG_WIRE_TYPE.to_owned()) };
                existing.insert(key, value);
                Ok(())
            }
        }
    }

    /// Decodes a map entry, which is a message with the key in field 1 and the value in field 2.
    fn decode_map_entry(&mut self, value_type: FieldType, bytes: &[u8]) -> Result<(String, Value), String> {
        let (mut key, mut value) = ("", WireValue::Bytes(&[]));
        let mut reader = WireReader::new(bytes);
        while let Some((number, wire_value)) = reader.next_field()? {
            match (number, wire_value) {
                (1, WireValue::Bytes(bytes)) => key = parse_utf8(bytes)?,
                (1, _) => return Err(WRONG_WIRE_TYPE.to_owned()),
                (2, wire_value) => value = wire_value,
                _ => {}
            }
        }
        Ok((key.to_owned(), self.decode_value(value_type, value)?))
    }

    /// Decodes a single value. Returns null for a value that JSON omits, such as an empty timestamp.
    fn decode_value(&mut self, value_type: FieldType, wire_value: WireValue<'_>) -> Result<Value, String> {
        self.count_value()?;
        match (value_type, wire_value) {
            (FieldType::String, WireValue::Bytes(bytes)) => Ok(parse_utf8(bytes)?.into()),
            (FieldType::Bytes, WireValue::Bytes(bytes)) => Ok(BASE64.encode(bytes).into()),
            // Protobuf truncates a number that is too large for its type.
            (FieldType::Int32, WireValue::Varint(number)) => Ok((number as i32).into()),
            (FieldType::Int64, WireValue::Varint(number)) => Ok((number as i64).into()),
            (FieldType::Bool, WireValue::Varint(number)) => Ok((number != 0).into()),
            (FieldType::Message(index), WireValue::Bytes(bytes)) => {
                let message = SCHEMA.message_at(index)?;
                let mut object = Map::new();
                self.decode_message(message, bytes, &mut object)?;
                match message.json_form {
                    Some(form) => form.to_json(&object),
                    None => Ok(Value::Object(object)),
                }
            }
            _ => Err(WRONG_WIRE_TYPE.to_owned()),
        }
    }

    /// Counts one decoded value against [`MAX_VALUES`].
    fn count_value(&mut self) -> Result<(), String> {
        self.remaining_values =
            self.remaining_values.checked_sub(1).ok_or_else(|| format!("more than {MAX_VALUES} values"))?;
        Ok(())
    }
}

const WRONG_WIRE_TYPE: &str = "wrong wire type";

/// Returns `true` for the values that Go's `omitempty` omits.
fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_i64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(_) => false,
    }
}

#[cfg(test)]
mod tests;
