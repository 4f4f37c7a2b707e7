//! Finds the key of a write's input, and counts its fields, without decoding it. Pure.
//!
//! A decoded message can be hundreds of times as large as its encoding, so the caller is authorized first.

use crate::api::admission::{AdmissionError, MISSING_INPUT, invalid_json, namespace_or_default};
use fairlead_proto::manifest::kind_by_name;
use fairlead_proto::model::Key;
use fairlead_proto::v1::{Kind, Object, WriteOptions};
use fairlead_proto::wire::begin_field;
use prost::Message as _;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use serde_json::value::RawValue;
use std::collections::BTreeMap;

/// The field numbers of `Input`.
const OBJECT_TAG: u32 = 1;
const MANIFEST_TAG: u32 = 2;
/// The field number of `metadata` in every kind.
const METADATA_TAG: u32 = 1;
/// The field numbers in `ObjectMeta`.
const NAME_TAG: u32 = 1;
const NAMESPACE_TAG: u32 = 3;
/// More levels than any object's message has.
const MAX_DEPTH: usize = 12;

/// Returns the key that an encoded `Input` names. Its kind is unspecified if the input's is not supported.
///
/// The decoded object must be authorized again, because input with repeated fields can decode to another key.
///
/// # Errors
/// Fails if the input is empty, or is a manifest but not a JSON object.
pub(in crate::api) fn input_key(input: &[u8], options: &WriteOptions) -> Result<Key, AdmissionError> {
    let mut key = match form(input) {
        Some((OBJECT_TAG, object)) => object_key(object),
        Some((_, manifest)) => manifest_key(manifest).map_err(|error| invalid_json(&error))?,
        None => return Err(AdmissionError::BadRequest(MISSING_INPUT.into())),
    };
    let has_namespace = key.kind == Kind::Unspecified || key.kind.is_namespaced();
    key.namespace = if has_namespace { namespace_or_default(&key.namespace, options).into() } else { String::new() };
    Ok(key)
}

/// Returns an upper bound of the messages and strings that the objects in an encoded `Input` decode to.
pub(super) fn count_input_fields(input: &[u8]) -> usize {
    fields(input).filter(|(tag, _)| *tag == OBJECT_TAG).map(|(_, object)| count_fields(object)).sum()
}

/// Returns an upper bound of the messages and strings that an encoded object decodes to.
pub(super) fn count_fields(object: &[u8]) -> usize {
    // Text cannot be told from a message without the schema, but it seldom has more than a few apparent fields.
    fn count(message: &[u8], depth: usize) -> usize {
        fields(message).map(|(_, inner)| 1 + if depth < MAX_DEPTH { count(inner, depth + 1) } else { 0 }).sum()
    }
    count(object, 0)
}

fn form(input: &[u8]) -> Option<(u32, &[u8])> {
    fields(input).filter(|(tag, _)| [OBJECT_TAG, MANIFEST_TAG].contains(tag)).last()
}

fn object_key(object: &[u8]) -> Key {
    let kinds = fields(object).map(|(tag, message)| (kind_with_tag(tag), message));
    let (kind, message) =
        kinds.filter(|(kind, _)| *kind != Kind::Unspecified).last().unwrap_or((Kind::Unspecified, &[]));
    let text = |tag| String::from_utf8_lossy(field(field(message, METADATA_TAG), tag)).into_owned();
    Key { kind, namespace: text(NAMESPACE_TAG), name: text(NAME_TAG) }
}

/// Returns the kind that has the field number `tag` in [`Object`].
fn kind_with_tag(tag: u32) -> Kind {
    let mut empty = Vec::new();
    begin_field(tag, 0, &mut empty);
    Object::decode(empty.as_slice()).map_or(Kind::Unspecified, |object| object.object_kind())
}

fn manifest_key(manifest: &[u8]) -> Result<Key, serde_json::Error> {
    type Fields<'a> = BTreeMap<String, &'a RawValue>;
    fn text(fields: &Fields<'_>, name: &str) -> String {
        fields.get(name).and_then(|value| serde_json::from_str(value.get()).ok()).unwrap_or_default()
    }
    let top: Fields<'_> = serde_json::from_slice(manifest)?;
    let metadata: Fields<'_> =
        top.get("metadata").and_then(|value| serde_json::from_str(value.get()).ok()).unwrap_or_default();
    let kind = kind_by_name(&text(&top, "kind")).unwrap_or(Kind::Unspecified);
    Ok(Key { kind, namespace: text(&metadata, "namespace"), name: text(&metadata, "name") })
}

/// Returns the content of the last field with the number `tag`, which is empty if there is none.
fn field(message: &[u8], tag: u32) -> &[u8] {
    fields(message).filter(|(number, _)| *number == tag).last().map(|(_, content)| content).unwrap_or_default()
}

/// Returns the number and content of each length-delimited field, up to the first malformed field.
fn fields(mut message: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        while !message.is_empty() {
            let (tag, wire_type) = decode_key(&mut message).ok()?;
            if wire_type == WireType::LengthDelimited {
                let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
                return Some((tag, message.split_off(..length)?));
            }
            skip_field(wire_type, tag, &mut message, DecodeContext::default()).ok()?;
        }
        None
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::admission::decode;
    use fairlead_proto::v1::{Container, Input, Pod, PodSpec, input::Form};
    use serde_json::json;

    #[test]
    fn key_is_that_of_the_decoded_object() {
        for kind in Kind::ALL {
            for (namespace, default) in [("a", "b"), ("", "b"), ("", "")] {
                let metadata = json!({"name": "web", "namespace": namespace});
                let manifest = json!({"apiVersion": kind.api_version(), "kind": kind.title(), "metadata": metadata});
                let object = fairlead_proto::manifest::decode(&manifest).unwrap().object;
                let options = WriteOptions { default_namespace: default.into(), ..WriteOptions::default() };
                for form in [Form::Object(object), Form::ManifestJson(manifest.to_string())] {
                    let input = Input { form: Some(form) };
                    let key = input_key(&input.encode_to_vec(), &options).unwrap();
                    assert_eq!(key, decode(Some(input), &options).unwrap().object.key());
                }
            }
        }
    }

    #[test]
    fn counts_messages_behind_unknown_groups_and_before_errors() {
        let spec = PodSpec { containers: vec![Container::default(); 1_000], ..PodSpec::default() };
        let object = Object::from(Pod { spec: Some(spec), ..Pod::default() }).encode_to_vec();
        assert_eq!(count_fields(&object), 1_002);
        assert_eq!(count_fields(&[b"{|", object.as_slice(), b"\xff"].concat()), 1_002);
    }
}
