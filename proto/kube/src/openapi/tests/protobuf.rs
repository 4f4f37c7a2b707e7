//! Decodes the protobuf document with independently written prost messages and compares it with the JSON document.
//!
//! The field numbers come from gnostic's `openapiv2/OpenAPIv2.proto`.

use proptest::collection::btree_map;
use proptest::prelude::*;
use prost::Message;
use serde_json::{Map, Value, json};

use super::super::{gnostic, v2, v2_protobuf};

#[derive(Clone, PartialEq, Message)]
struct Document {
    #[prost(string, tag = "1")]
    swagger: String,
    #[prost(message, optional, tag = "2")]
    info: Option<Info>,
    #[prost(message, optional, tag = "8")]
    paths: Option<Paths>,
    #[prost(message, optional, tag = "9")]
    definitions: Option<Schemas>,
}

#[derive(Clone, PartialEq, Message)]
struct Info {
    #[prost(string, tag = "1")]
    title: String,
    #[prost(string, tag = "2")]
    version: String,
}

#[derive(Clone, PartialEq, Message)]
struct Paths {
    #[prost(message, repeated, tag = "2")]
    path: Vec<NamedPath>,
}

#[derive(Clone, PartialEq, Message)]
struct NamedPath {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, optional, tag = "2")]
    value: Option<PathItem>,
}

#[derive(Clone, PartialEq, Message)]
struct PathItem {
    #[prost(message, optional, tag = "2")]
    get: Option<Operation>,
    #[prost(message, optional, tag = "3")]
    put: Option<Operation>,
    #[prost(message, optional, tag = "4")]
    post: Option<Operation>,
    #[prost(message, optional, tag = "5")]
    delete: Option<Operation>,
    #[prost(message, optional, tag = "8")]
    patch: Option<Operation>,
    #[prost(message, repeated, tag = "9")]
    parameters: Vec<ParametersItem>,
}

#[derive(Clone, PartialEq, Message)]
struct Operation {
    #[prost(string, repeated, tag = "1")]
    tags: Vec<String>,
    #[prost(string, tag = "3")]
    description: String,
    #[prost(string, tag = "5")]
    operation_id: String,
    #[prost(string, repeated, tag = "6")]
    produces: Vec<String>,
    #[prost(string, repeated, tag = "7")]
    consumes: Vec<String>,
    #[prost(message, repeated, tag = "8")]
    parameters: Vec<ParametersItem>,
    #[prost(message, optional, tag = "9")]
    responses: Option<Responses>,
    #[prost(message, repeated, tag = "13")]
    vendor_extension: Vec<NamedAny>,
}

#[derive(Clone, PartialEq, Message)]
struct ParametersItem {
    #[prost(message, optional, tag = "1")]
    parameter: Option<Parameter>,
}

/// The `oneof` is modelled as optional fields, exactly one of which is set.
#[derive(Clone, PartialEq, Message)]
struct Parameter {
    #[prost(message, optional, tag = "1")]
    body: Option<BodyParameter>,
    #[prost(message, optional, tag = "2")]
    non_body: Option<NonBody>,
}

#[derive(Clone, PartialEq, Message)]
struct BodyParameter {
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "3")]
    r#in: String,
    #[prost(bool, tag = "4")]
    required: bool,
    #[prost(message, optional, tag = "5")]
    schema: Option<Schema>,
}

#[derive(Clone, PartialEq, Message)]
struct NonBody {
    #[prost(message, optional, tag = "3")]
    query: Option<QueryParameter>,
    #[prost(message, optional, tag = "4")]
    path: Option<PathParameter>,
}

#[derive(Clone, PartialEq, Message)]
struct QueryParameter {
    #[prost(string, tag = "2")]
    r#in: String,
    #[prost(string, tag = "3")]
    description: String,
    #[prost(string, tag = "4")]
    name: String,
    #[prost(string, tag = "6")]
    r#type: String,
    #[prost(bool, tag = "20")]
    unique_items: bool,
}

#[derive(Clone, PartialEq, Message)]
struct PathParameter {
    #[prost(bool, tag = "1")]
    required: bool,
    #[prost(string, tag = "2")]
    r#in: String,
    #[prost(string, tag = "3")]
    description: String,
    #[prost(string, tag = "4")]
    name: String,
    #[prost(string, tag = "5")]
    r#type: String,
    #[prost(bool, tag = "19")]
    unique_items: bool,
}

#[derive(Clone, PartialEq, Message)]
struct Responses {
    #[prost(message, repeated, tag = "1")]
    response_code: Vec<NamedResponseValue>,
}

#[derive(Clone, PartialEq, Message)]
struct NamedResponseValue {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, optional, tag = "2")]
    value: Option<ResponseValue>,
}

#[derive(Clone, PartialEq, Message)]
struct ResponseValue {
    #[prost(message, optional, tag = "1")]
    response: Option<Response>,
}

#[derive(Clone, PartialEq, Message)]
struct Response {
    #[prost(string, tag = "1")]
    description: String,
    #[prost(message, optional, tag = "2")]
    schema: Option<SchemaItem>,
}

#[derive(Clone, PartialEq, Message)]
struct SchemaItem {
    #[prost(message, optional, boxed, tag = "1")]
    schema: Option<Box<Schema>>,
}

/// Represents both gnostic's `Definitions` and its `Properties`.
#[derive(Clone, PartialEq, Message)]
struct Schemas {
    #[prost(message, repeated, tag = "1")]
    additional_properties: Vec<NamedSchema>,
}

#[derive(Clone, PartialEq, Message)]
struct NamedSchema {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, optional, tag = "2")]
    value: Option<Schema>,
}

#[derive(Clone, PartialEq, Message)]
struct Schema {
    #[prost(string, tag = "1")]
    reference: String,
    #[prost(string, tag = "2")]
    format: String,
    #[prost(string, tag = "4")]
    description: String,
    #[prost(message, optional, tag = "5")]
    default: Option<Any>,
    #[prost(string, repeated, tag = "19")]
    required: Vec<String>,
    #[prost(message, optional, boxed, tag = "21")]
    additional_properties: Option<Box<SchemaItem>>,
    #[prost(message, optional, tag = "22")]
    r#type: Option<TypeItem>,
    #[prost(message, optional, tag = "23")]
    items: Option<ItemsItem>,
    #[prost(message, optional, tag = "25")]
    properties: Option<Schemas>,
    #[prost(message, repeated, tag = "31")]
    vendor_extension: Vec<NamedAny>,
}

#[derive(Clone, PartialEq, Message)]
struct TypeItem {
    #[prost(string, repeated, tag = "1")]
    value: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
struct ItemsItem {
    #[prost(message, repeated, tag = "1")]
    schema: Vec<Schema>,
}

#[derive(Clone, PartialEq, Message)]
struct NamedAny {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, optional, tag = "2")]
    value: Option<Any>,
}

#[derive(Clone, PartialEq, Message)]
struct Any {
    #[prost(string, tag = "2")]
    yaml: String,
}

/// Builds a JSON object, omitting empty values because protobuf cannot distinguish them from absent ones.
fn object<const N: usize>(fields: [(&str, Value); N]) -> Map<String, Value> {
    let is_empty = |value: &Value| match value {
        Value::Null | Value::Bool(false) => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        _ => false,
    };
    fields.into_iter().filter(|(_, value)| !is_empty(value)).map(|(key, value)| (key.to_owned(), value)).collect()
}

fn yaml(any: &Any) -> Value {
    serde_json::from_str(&any.yaml).unwrap()
}

fn with_extensions(mut fields: Map<String, Value>, extensions: &[NamedAny]) -> Value {
    fields.extend(extensions.iter().map(|entry| (entry.name.clone(), yaml(entry.value.as_ref().unwrap()))));
    Value::Object(fields)
}

fn schemas_to_json(message: &Schemas) -> Value {
    let entries = message
        .additional_properties
        .iter()
        .map(|entry| (entry.name.clone(), schema_to_json(entry.value.as_ref().unwrap())));
    Value::Object(entries.collect())
}

fn schema_to_json(message: &Schema) -> Value {
    let single_item = |items: &ItemsItem| {
        assert_eq!(items.schema.len(), 1);
        schema_to_json(&items.schema[0])
    };
    let fields = object([
        ("$ref", json!(message.reference)),
        ("format", json!(message.format)),
        ("description", json!(message.description)),
        ("required", json!(message.required)),
        ("additionalProperties", json!(message.additional_properties.as_ref().map(|inner| schema_item_to_json(inner)))),
        ("type", json!(message.r#type.as_ref().map(|inner| inner.value.join(",")))),
        ("items", json!(message.items.as_ref().map(single_item))),
        ("properties", json!(message.properties.as_ref().map(schemas_to_json))),
    ]);
    let default = message.default.as_ref().map(|any| ("default".to_owned(), yaml(any)));
    with_extensions(fields.into_iter().chain(default).collect(), &message.vendor_extension)
}

fn schema_item_to_json(message: &SchemaItem) -> Value {
    schema_to_json(message.schema.as_ref().unwrap())
}

fn parameter_to_json(message: &ParametersItem) -> Value {
    let inner = message.parameter.clone().unwrap();
    let non_body = inner.non_body.unwrap_or_default();
    let variants = [
        inner.body.map(body_parameter_to_json),
        non_body.query.map(query_parameter_to_json),
        non_body.path.map(path_parameter_to_json),
    ];
    let mut variants = variants.into_iter().flatten();
    let (first, second) = (variants.next(), variants.next());
    assert_eq!(second, None, "only one parameter type may be set");
    Value::Object(first.unwrap())
}

fn body_parameter_to_json(message: BodyParameter) -> Map<String, Value> {
    object([
        ("name", json!(message.name)),
        ("in", json!(message.r#in)),
        ("required", json!(message.required)),
        ("schema", json!(message.schema.as_ref().map(schema_to_json))),
    ])
}

fn query_parameter_to_json(message: QueryParameter) -> Map<String, Value> {
    object([
        ("name", json!(message.name)),
        ("in", json!(message.r#in)),
        ("description", json!(message.description)),
        ("type", json!(message.r#type)),
        ("uniqueItems", json!(message.unique_items)),
    ])
}

fn path_parameter_to_json(message: PathParameter) -> Map<String, Value> {
    object([
        ("name", json!(message.name)),
        ("in", json!(message.r#in)),
        ("required", json!(message.required)),
        ("description", json!(message.description)),
        ("type", json!(message.r#type)),
        ("uniqueItems", json!(message.unique_items)),
    ])
}

fn operation_to_json(message: &Operation) -> Value {
    let response = |entry: &NamedResponseValue| {
        let content = entry.value.as_ref().unwrap().response.as_ref().unwrap();
        let schema = json!(content.schema.as_ref().map(schema_item_to_json));
        let fields = object([("description", json!(content.description)), ("schema", schema)]);
        (entry.name.clone(), Value::Object(fields))
    };
    let responses: Map<_, _> = message.responses.as_ref().unwrap().response_code.iter().map(response).collect();
    let fields = [
        ("tags", json!(message.tags)),
        ("description", json!(message.description)),
        ("operationId", json!(message.operation_id)),
        ("consumes", json!(message.consumes)),
        ("produces", json!(message.produces)),
        ("parameters", json!(message.parameters.iter().map(parameter_to_json).collect::<Vec<_>>())),
        ("responses", Value::Object(responses)),
    ];
    // An operation has `parameters` even if the list is empty.
    let mut content: Map<_, _> = fields.into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
    content.retain(|_, value| !value.is_null());
    with_extensions(content, &message.vendor_extension)
}

fn path_item_to_json(message: &PathItem) -> Value {
    let method = |method: &Option<Operation>| json!(method.as_ref().map(operation_to_json));
    Value::Object(object([
        ("get", method(&message.get)),
        ("put", method(&message.put)),
        ("post", method(&message.post)),
        ("delete", method(&message.delete)),
        ("patch", method(&message.patch)),
        ("parameters", json!(message.parameters.iter().map(parameter_to_json).collect::<Vec<_>>())),
    ]))
}

fn document_to_json(message: &Document) -> Value {
    let paths = message.paths.iter().flat_map(|paths| &paths.path);
    let paths = paths.map(|entry| (entry.name.clone(), path_item_to_json(entry.value.as_ref().unwrap())));
    let info = message.info.clone().unwrap_or_default();
    json!({
        "swagger": message.swagger,
        "info": { "title": info.title, "version": info.version },
        "paths": paths.collect::<Map<_, _>>(),
        "definitions": message.definitions.as_ref().map_or_else(|| json!({}), schemas_to_json),
    })
}

#[test]
fn protobuf_matches_json() {
    let decoded = Document::decode(v2_protobuf()).unwrap();
    let (decoded, expected) = (document_to_json(&decoded), v2());
    for section in ["paths", "definitions"] {
        for (name, value) in expected[section].as_object().unwrap() {
            assert_eq!(&decoded[section][name], value, "{name}");
        }
    }
    assert!(decoded == expected, "{} {}", decoded["swagger"], decoded["info"]);
}

#[test]
fn definitions_are_sorted_by_name() {
    let decoded = Document::decode(v2_protobuf()).unwrap();
    assert!(decoded.definitions.unwrap().additional_properties.is_sorted_by(|a, b| a.name < b.name));
}

/// Generates nested schemas with arbitrary text.
fn any_schema() -> impl Strategy<Value = Value> {
    let leaf = (".{1,300}", "[a-z]{1,8}").prop_map(|(text, kind)| json!({ "description": text, "type": kind }));
    leaf.prop_recursive(4, 32, 4, |inner| {
        prop_oneof![
            inner.clone().prop_map(|child| json!({ "type": "array", "items": child, "x-kubernetes-list-type": "set" })),
            inner.clone().prop_map(|child| json!({ "additionalProperties": child, "default": { "a": [1, null] } })),
            btree_map(".{0,200}", inner, 0..4)
                .prop_map(|properties| json!({ "properties": properties, "required": ["a", "b"] })),
        ]
    })
}

proptest! {
    #[test]
    fn arbitrary_schemas_round_trip(definitions in btree_map(".{0,20}", any_schema(), 0..4)) {
        let expected = json!({ "swagger": "2.0", "info": { "title": "t", "version": "v" }, "paths": {}, "definitions": definitions });
        let decoded = Document::decode(gnostic::encode(&expected).as_slice()).unwrap();
        prop_assert_eq!(document_to_json(&decoded), expected);
    }
}
