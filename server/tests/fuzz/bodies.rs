//! Fuzzes the decoding of JSON, YAML and protobuf request bodies, and the decoding and admission of manifests.

use super::driver::{Target, fuzz};
use super::requests::refused;
use super::{tree, wire, world};
use fairlead_kube::protobuf;
use fairlead_proto::manifest;
use fairlead_proto::v1::{Kind, Object};
use fairlead_server::kube::{body, view};
use serde_json::Value;
use std::time::Duration;

/// Maximum size of a decoded body as JSON. YAML aliases expand the input, but the expansion must be bounded.
const MOST_MADE: usize = 64 * 1024 * 1024;
/// Maximum nesting depth of an accepted body.
const DEEPEST: usize = 100;

fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or_default(),
        Value::Object(fields) => 1 + fields.values().map(depth).max().unwrap_or_default(),
        _ => 0,
    }
}

/// Returns a short description of a value's structure. Objects with the same field names get the same description.
pub fn shape(value: &Value) -> String {
    match value {
        Value::Object(fields) => {
            let mut names: Vec<&str> = fields.keys().map(String::as_str).collect();
            names.sort_unstable();
            names.join(" ").chars().take(48).collect()
        }
        Value::Array(items) => format!("list {}", items.first().map(shape).unwrap_or_default()),
        Value::Null => "null".to_owned(),
        _ => "scalar".to_owned(),
    }
}

/// Compares two values, allowing a small error in floats, which the JSON library does not parse exactly.
fn alike(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Number(one), Value::Number(other)) if one.is_f64() && other.is_f64() => {
            let (one, other) = (one.as_f64().unwrap(), other.as_f64().unwrap());
            (one - other).abs() <= one.abs() * 1e-12
        }
        (Value::Array(one), Value::Array(other)) => {
            one.len() == other.len() && one.iter().zip(other).all(|(one, other)| alike(one, other))
        }
        (Value::Object(one), Value::Object(other)) => {
            one.len() == other.len()
                && one.iter().all(|(name, one)| other.get(name).is_some_and(|other| alike(one, other)))
        }
        _ => one == other,
    }
}

#[test]
fn json_and_yaml() {
    let words = [
        "application/json\n",
        "application/yaml\n",
        "text/plain\n",
        "kind: List\nitems:\n",
        "\"kind\":\"List\"",
        "\"items\":[",
        "apiVersion: v1\n",
        "kind: Service\n",
        "metadata:\n",
        "&a ",
        "*a",
        "<<: *a\n",
        "!!str ",
        "!!binary ",
        "!!int ",
        "|\n",
        ">-\n",
        "---\n",
        "...\n",
        "%YAML 1.1\n",
        "? ",
        ": ",
        "- ",
        "{",
        "}",
        "[",
        "]",
        "\"",
        "'",
        "\\u0000",
        "\\ud800",
        "~",
        "null",
        ".nan",
        ".inf",
        "0x1f",
        "0o17",
        "0644",
        "1_000",
        "yes",
        "1e400",
        "\t",
        "\u{feff}",
        "#",
        ",",
    ];
    fuzz(&Target { name: "body", words: &words, structured: None, within: Duration::from_secs(4), law: &body_law });
}

/// Property: a body is either rejected, or decodes within the limits to the same value in every format that can express
/// it.
fn body_law(input: &[u8]) -> String {
    let cut = input.iter().position(|byte| *byte == b'\n').unwrap_or(input.len());
    let media_type = body::media_type(std::str::from_utf8(&input[..cut]).ok());
    assert_eq!(body::media_type(Some(&media_type)), media_type);
    let bytes = input.get(cut + 1..).unwrap_or_default();
    let value = match body::decode(&media_type, bytes) {
        Err(failure) => return refused(&failure, &[400, 415]),
        Ok(decoded) => decoded.value,
    };
    assert!(depth(&value) <= DEEPEST);
    let text = value.to_string();
    assert!(text.len() <= MOST_MADE, "{} bytes of {}", text.len(), bytes.len());
    assert!(alike(&body::decode("application/json", text.as_bytes()).unwrap().value, &value), "{text}");
    // The YAML decoder accepts only objects, and has a lower depth limit.
    match body::decode("application/yaml", text.as_bytes()) {
        Ok(same) => assert!(alike(&same.value, &value), "YAML decoded to {}, expected {text}", same.value),
        Err(failure) => {
            refused(&failure, &[400]);
            assert!(!value.is_object(), "{text}: {}", failure.message);
        }
    }
    format!("{media_type} {}", shape(&value))
}

#[test]
fn protobuf_bodies() {
    fuzz(&Target {
        name: "protobuf",
        words: &[
            "k8s\0",
            "v1",
            "Service",
            "Pod",
            "Node",
            "Namespace",
            "Endpoints",
            "Event",
            "DeleteOptions",
            "TCP",
            "web",
        ],
        structured: Some(wire::mutated),
        within: Duration::from_secs(2),
        law: &protobuf_law,
    });
}

/// Property: a protobuf body decodes to JSON with the schema's types, equivalent to the JSON that the client would have
/// sent.
fn protobuf_law(input: &[u8]) -> String {
    let value = match body::decode("application/vnd.kubernetes.protobuf", input) {
        Err(failure) => return refused(&failure, &[400]),
        Ok(decoded) => decoded.value,
    };
    let text = value.to_string();
    assert!(text.len() <= MOST_MADE && depth(&value) <= DEEPEST);
    assert_eq!(body::decode("application/json", text.as_bytes()).unwrap().value, value, "{text}");
    let word = |name: &str| value[name].as_str().unwrap().to_owned();
    let (version, kind) = (word("apiVersion"), word("kind"));
    assert!(kind == "DeleteOptions" || protobuf::kinds().any(|known| known == (version.as_str(), kind.as_str())));
    if version == "v1" && manifest::kind_by_name(&kind).is_some() {
        match manifest::decode(&value) {
            Ok(decoded) => assert_eq!(decoded.unknown, [""; 0], "{text}"),
            // Protobuf cannot carry a field of the wrong type, so any type error must be about the value.
            Err(problems) => {
                for problem in problems.iter().filter(|problem| problem.reason == "FieldValueTypeInvalid") {
                    let (field, message) = (&problem.field, &problem.message);
                    let bad_value = field.contains("resourceVersion")
                        || ["out of range", "integer"].iter().any(|fragment| message.contains(fragment));
                    assert!(bad_value, "{problem:?} {text}");
                }
                return format!("{kind} {}", problems[0].message);
            }
        }
    }
    format!("{kind} {} {}", shape(&value), shape(&value["spec"]))
}

#[test]
fn manifests() {
    let words = [
        "apiVersion: v1\n",
        "kind: Service\n",
        "kind: Pod\n",
        "kind: Node\n",
        "kind: Endpoints\n",
        "kind: Event\n",
        "---\n",
        "metadata: ",
        "name: ",
        "spec: ",
        "ports: ",
        "null",
        "[]",
        "{}",
        "resourceVersion: \"5\"",
        "protocol: ",
        "TCP",
    ];
    fuzz(&Target {
        name: "manifest",
        words: &words,
        structured: Some(tree::mutated),
        within: Duration::from_secs(4),
        law: &manifest_law,
    });
}

/// Property: decoded and admitted objects survive rendering and decoding, including the REST API's rendering. Three-way
/// merge is idempotent.
fn manifest_law(input: &[u8]) -> String {
    let Ok(text) = std::str::from_utf8(input) else { return "no text".to_owned() };
    let documents = match manifest::documents(text) {
        Ok(documents) => documents,
        Err(why) => return why.to_string(),
    };
    let mut said = Vec::new();
    for document in documents.iter().take(3) {
        assert!(document.is_object());
        match manifest::decode(document) {
            Err(problems) => {
                assert!(!problems.is_empty());
                said.push(problems[0].message.clone());
            }
            Ok(decoded) => {
                rendered_law(&decoded.object);
                said.push(format!("{:?} {}", decoded.object.object_kind(), decoded.unknown.len().min(2)));
            }
        }
        if let Some(object) = world::admitted(document.clone()) {
            assert_ne!(object.object_kind(), Kind::Unspecified);
            rendered_law(&object);
            let shown = view::render(&object);
            let again = manifest::decode(&shown).unwrap_or_else(|why| panic!("{why:?} {shown}"));
            assert_eq!(again.unknown, [""; 0], "{shown}");
            said.push("admitted".to_owned());
        }
    }
    if let [last, live, now, ..] = documents.as_slice()
        && !has_null(now)
    {
        let once = manifest::three_way(Some(last), live, now);
        assert_eq!(manifest::three_way(Some(now), &once, now), once, "three-way merge");
        said.push("merged".to_owned());
    }
    said.join(" ")
}

/// Asserts that rendering and decoding `object` reproduces it. Kinds whose manifest omits information must at least
/// render the same again.
fn rendered_law(object: &Object) {
    let rendered = manifest::render(object);
    let again = manifest::decode(&rendered).unwrap_or_else(|why| panic!("{why:?} {rendered}"));
    assert_eq!(again.unknown, [""; 0], "{rendered}");
    if matches!(object.object_kind(), Kind::Endpoints | Kind::EndpointSlice) {
        assert_eq!(manifest::render(&again.object), rendered);
    } else {
        assert_eq!(again.object, *object, "{rendered}");
    }
    let canonical = manifest::canonical(rendered);
    assert_eq!(manifest::canonical(canonical.clone()), canonical);
}

/// Returns whether `value` contains a null. Nulls are only dropped when the merged manifest is decoded.
fn has_null(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Array(items) => items.iter().any(has_null),
        Value::Object(fields) => fields.values().any(has_null),
        _ => false,
    }
}
