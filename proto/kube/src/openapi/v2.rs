//! Builds the OpenAPI v2 (Swagger 2.0) document for all kinds.
//!
//! Invariant: its definitions equal the v3 ones, translated to v2. A `$ref` is not wrapped in an `allOf`, and an
//! integer-or-string becomes a string with its own `format`.

use serde_json::{Map, Value, json};

use super::definitions;
use super::definitions::{META_V1_PREFIX, group_version_kind, referenced_name};
use super::paths::{self, Body, Operation, PATCH_CONTENT_TYPES, Parameter, Path, tag};
use super::v3::{path_parameters, reason_phrase};

const DEFINITION_REF_PREFIX: &str = "#/definitions/";

pub(super) fn document() -> Value {
    let paths: Map<_, _> = paths::all().iter().map(|path| (path.template.clone(), path_item(path))).collect();
    let schemas: Map<_, _> =
        definitions().iter().map(|(name, v3_schema)| (name.clone(), to_v2_schema(v3_schema))).collect();
    json!({
        "swagger": "2.0",
        "info": { "title": "Kubernetes", "version": "v1.37.0" },
        "paths": paths,
        "definitions": schemas,
    })
}

/// Converts a v3 schema to v2. Recursion is bounded by the built-in definitions.
fn to_v2_schema(v3_schema: &Value) -> Value {
    let Some(keywords) = v3_schema.as_object() else { return v3_schema.clone() };
    let mut converted = Map::new();
    for (keyword, value) in keywords {
        let (keyword, value) = match (keyword.as_str(), value) {
            ("allOf" | "$ref", _) => match referenced_name(v3_schema) {
                Some(name) => ("$ref", json!(format!("{DEFINITION_REF_PREFIX}{name}"))),
                None => continue,
            },
            ("oneOf", _) => ("type", json!("string")),
            ("properties", Value::Object(fields)) => {
                let fields: Map<_, _> =
                    fields.iter().map(|(name, v3_schema)| (name.clone(), to_v2_schema(v3_schema))).collect();
                ("properties", Value::Object(fields))
            }
            ("items" | "additionalProperties", _) => (keyword.as_str(), to_v2_schema(value)),
            _ => (keyword.as_str(), value.clone()),
        };
        converted.insert(keyword.to_owned(), value);
    }
    Value::Object(converted)
}

fn path_item(path: &Path) -> Value {
    let mut item: Map<_, _> =
        path.operations.iter().map(|op| (op.method.to_owned(), render_operation(path, op))).collect();
    let parameters = path_parameters(
        &path.template,
        &|name, description| json!({ "name": name, "in": "path", "required": true, "description": description, "type": "string", "uniqueItems": true }),
    );
    if !parameters.is_empty() {
        item.insert("parameters".to_owned(), json!(parameters));
    }
    Value::Object(item)
}

fn render_operation(path: &Path, operation: &Operation) -> Value {
    let kind = path.content;
    let consumes: &[&str] = if operation.body == Body::Patch { PATCH_CONTENT_TYPES } else { &["*/*"] };
    let produces: &[&str] = if operation.action == "list" {
        &["application/json", "application/json;stream=watch"]
    } else {
        &["application/json"]
    };
    let parameters: Vec<_> =
        body_parameter(&operation.body).into_iter().chain(operation.query.iter().map(query_parameter)).collect();
    let success = |code: &&str| {
        let schema = json!({ "$ref": format!("{DEFINITION_REF_PREFIX}{}", operation.response_definition) });
        ((*code).to_owned(), json!({ "description": reason_phrase(code), "schema": schema }))
    };
    let mut responses: Map<_, _> = operation.success_codes.iter().map(success).collect();
    responses.insert("401".to_owned(), json!({ "description": reason_phrase("401") }));
    json!({
        "tags": [tag(path.kind)],
        "description": operation.summary,
        "operationId": operation.id,
        "consumes": consumes,
        "produces": produces,
        "parameters": parameters,
        "responses": responses,
        "x-kubernetes-action": operation.action,
        "x-kubernetes-group-version-kind": group_version_kind(kind.group, kind.version, kind.kind),
    })
}

fn query_parameter((name, kind, description): &Parameter) -> Value {
    json!({ "name": name, "in": "query", "description": description, "type": kind, "uniqueItems": true })
}

fn body_parameter(body: &Body) -> Option<Value> {
    let (name, required) = match body {
        Body::None => return None,
        Body::Object(name) => (name.clone(), true),
        Body::DeleteOptions => (format!("{META_V1_PREFIX}DeleteOptions"), false),
        Body::Patch => (format!("{META_V1_PREFIX}Patch"), true),
    };
    let schema = json!({ "$ref": format!("{DEFINITION_REF_PREFIX}{name}") });
    let mut parameter = json!({ "name": "body", "in": "body", "schema": schema });
    if let (Some(parameter), true) = (parameter.as_object_mut(), required) {
        parameter.insert("required".to_owned(), json!(true));
    }
    Some(parameter)
}
