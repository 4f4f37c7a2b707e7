//! Builds the OpenAPI v3 document for one group version (KEP-2896).
//!
//! Invariant: it contains exactly the definitions that are reachable from its operations.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::definitions::{META_V1_PREFIX, group_version_kind, reference, referenced_name};
use super::paths::{self, Body, Operation, PATCH_CONTENT_TYPES, Parameter, Path};
use super::{definitions, paths::tag};

pub(super) fn document(group: &str, version: &str) -> Value {
    let in_group = |path: &Path| path.kind.group == group && path.kind.version == version;
    let in_group: Vec<_> = paths::all().into_iter().filter(in_group).collect();
    let paths: Map<_, _> = in_group.iter().map(|path| (path.template.clone(), path_item(path))).collect();
    let needed =
        reachable_definitions(in_group.iter().flat_map(|path| &path.operations).flat_map(operation_definitions));
    let schemas: Map<_, _> =
        needed.into_iter().filter_map(|name| definitions().get(&name).map(|schema| (name, schema.clone()))).collect();
    json!({
        "openapi": "3.0.0",
        "info": { "title": "Kubernetes", "version": "v1.37.0" },
        "paths": paths,
        "components": { "schemas": schemas },
    })
}

/// Returns the names of an operation's request and response definitions.
pub(super) fn operation_definitions(operation: &Operation) -> Vec<String> {
    let body = match &operation.body {
        Body::None => None,
        Body::Object(name) => Some(name.clone()),
        Body::DeleteOptions => Some(format!("{META_V1_PREFIX}DeleteOptions")),
        Body::Patch => Some(format!("{META_V1_PREFIX}Patch")),
    };
    body.into_iter().chain([operation.response_definition.clone()]).collect()
}

/// Returns the names in `roots` and of all definitions that they refer to, transitively.
pub(super) fn reachable_definitions(roots: impl Iterator<Item = String>) -> BTreeSet<String> {
    let mut seen = BTreeSet::new();
    let mut pending: Vec<String> = roots.collect();
    while let Some(name) = pending.pop() {
        if let Some(schema) = definitions().get(&name).filter(|_| !seen.contains(&name)) {
            add_references(schema, &mut pending);
            seen.insert(name);
        }
    }
    seen
}

/// Collects the name of every definition that `schema` refers to. Recursion is bounded by the built-in definitions.
fn add_references(schema: &Value, names: &mut Vec<String>) {
    names.extend(referenced_name(schema).map(str::to_owned));
    match schema {
        Value::Object(keywords) => keywords.values().for_each(|value| add_references(value, names)),
        Value::Array(items) => items.iter().for_each(|value| add_references(value, names)),
        _ => {}
    }
}

fn path_item(path: &Path) -> Value {
    let mut item: Map<_, _> =
        path.operations.iter().map(|op| (op.method.to_owned(), render_operation(path, op))).collect();
    let parameters = path_parameters(&path.template, &|name, description| {
        let schema = json!({ "type": "string", "uniqueItems": true });
        json!({ "name": name, "in": "path", "required": true, "description": description, "schema": schema })
    });
    if !parameters.is_empty() {
        item.insert("parameters".to_owned(), json!(parameters));
    }
    Value::Object(item)
}

/// Returns a parameter for each placeholder in `template`, built by `render(name, description)`.
pub(super) fn path_parameters(template: &str, render: &dyn Fn(&str, &str) -> Value) -> Vec<Value> {
    let known = [("name", "Name of the object."), ("namespace", "Namespace of the object.")];
    let present = known.into_iter().filter(|(name, _)| template.contains(&format!("{{{name}}}")));
    present.map(|(name, description)| render(name, description)).collect()
}

fn render_operation(path: &Path, operation: &Operation) -> Value {
    let kind = path.content;
    let mut rendered = json!({
        "tags": [tag(path.kind)],
        "description": operation.summary,
        "operationId": operation.id,
        "parameters": operation.query.iter().map(query_parameter).collect::<Vec<_>>(),
    });
    let Some(fields) = rendered.as_object_mut() else { return rendered };
    if let Some(body) = request_body(&operation.body) {
        fields.insert("requestBody".to_owned(), body);
    }
    fields.insert("responses".to_owned(), responses(operation));
    fields.insert("x-kubernetes-action".to_owned(), json!(operation.action));
    let gvk = group_version_kind(kind.group, kind.version, kind.kind);
    fields.insert("x-kubernetes-group-version-kind".to_owned(), gvk);
    rendered
}

fn query_parameter((name, kind, description): &Parameter) -> Value {
    let schema = json!({ "type": kind, "uniqueItems": true });
    json!({ "name": name, "in": "query", "description": description, "schema": schema })
}

fn request_body(body: &Body) -> Option<Value> {
    let (name, types): (String, &[&str]) = match body {
        Body::None => return None,
        Body::Object(name) => (name.clone(), &["*/*"]),
        Body::DeleteOptions => (format!("{META_V1_PREFIX}DeleteOptions"), &["*/*"]),
        Body::Patch => (format!("{META_V1_PREFIX}Patch"), PATCH_CONTENT_TYPES),
    };
    let content = content(types, &name);
    let required = *body != Body::DeleteOptions;
    Some(if required { json!({ "content": content, "required": true }) } else { json!({ "content": content }) })
}

fn responses(operation: &Operation) -> Value {
    let types: &[&str] = if operation.action == "list" {
        &["application/json", "application/json;stream=watch"]
    } else {
        &["application/json"]
    };
    let success = |code: &&str| {
        let content = content(types, &operation.response_definition);
        ((*code).to_owned(), json!({ "description": reason_phrase(code), "content": content }))
    };
    let mut by_code: Map<_, _> = operation.success_codes.iter().map(success).collect();
    by_code.insert("401".to_owned(), json!({ "description": reason_phrase("401") }));
    Value::Object(by_code)
}

/// Returns the reason phrase of an HTTP status code (RFC 9110).
pub(super) fn reason_phrase(code: &str) -> &'static str {
    match code {
        "201" => "Created",
        "202" => "Accepted",
        "401" => "Unauthorized",
        _ => "OK",
    }
}

fn content(types: &[&str], definition: &str) -> Map<String, Value> {
    types.iter().map(|content_type| ((*content_type).to_owned(), json!({ "schema": reference(definition) }))).collect()
}
