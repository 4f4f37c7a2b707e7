//! Fuzzes the decoding of JSON, YAML and protobuf request bodies, and the decoding and admission of manifests.

use super::driver::{Target, fuzz};
use super::requests::check_client_error;
use super::{fixtures, tree, wire};
use fairlead_kube::protobuf;
use fairlead_proto::manifest;
use fairlead_proto::v1::{Kind, Object};
use fairlead_server::kube::{body, view};
use serde_json::Value;
use std::time::Duration;

/// Maximum size of a decoded body as JSON. YAML aliases expand the input, but the expansion must be bounded.
const MAX_DECODED_BYTES: usize = 64 * 1024 * 1024;
/// Maximum nesting depth of an accepted body.
const MAX_DEPTH: usize = 100;

fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or_default(),
        Value::Object(fields) => 1 + fields.values().map(depth).max().unwrap_or_default(),
        _ => 0,
    }
}

/// Returns a short description of a value's structure. Objects with the same field names get the same description.
pub fn describe_shape(value: &Value) -> String {
    match value {
        Value::Object(fields) => {
            let mut names: Vec<&str> = fields.keys().map(String::as_str).collect();
            names.sort_unstable();
            names.join(" ").chars().take(48).collect()
        }
        Value::Array(items) => format!("list {}", items.first().map(describe_shape).unwrap_or_default()),
        Value::Null => "null".to_owned(),
        _ => "scalar".to_owned(),
    }
}

/// Compares two values, allowing a small error in floats, which the JSON library does not parse exactly.
fn approx_eq(left: &Value, right: &Value) -> bool {
    match (left, right) {
        (Value::Number(left), Value::Number(right)) if left.is_f64() && right.is_f64() => {
            let (left, right) = (left.as_f64().unwrap(), right.as_f64().unwrap());
            (left - right).abs() <= left.abs() * 1e-12
        }
        (Value::Array(left), Value::Array(right)) => {
            left.len() == right.len() && left.iter().zip(right).all(|(left, right)| approx_eq(left, right))
        }
        (Value::Object(left), Value::Object(right)) => {
            left.len() == right.len()
                && left.iter().all(|(name, left)| right.get(name).is_some_and(|right| approx_eq(left, right)))
        }
        _ => left == right,
    }
}

#[test]
fn json_and_yaml() {
    let dictionary = [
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
    fuzz(&Target {
        name: "body",
        dictionary: &dictionary,
        structured: None,
        cpu_limit: Duration::from_secs(4),
        check: &check_body,
    });
}

/// Property: a body is either rejected, or decodes within the limits to the same value in every format that can express
/// it.
fn check_body(input: &[u8]) -> String {
    let newline = input.iter().position(|byte| *byte == b'\n').unwrap_or(input.len());
    let media_type = body::media_type(std::str::from_utf8(&input[..newline]).ok());
    assert_eq!(body::media_type(Some(&media_type)), media_type);
    let bytes = input.get(newline + 1..).unwrap_or_default();
    let value = match body::decode(&media_type, bytes) {
        Err(failure) => return check_client_error(&failure, &[400, 415]),
        Ok(decoded) => decoded.value,
    };
    assert!(depth(&value) <= MAX_DEPTH);
    let text = value.to_string();
    assert!(text.len() <= MAX_DECODED_BYTES, "{} bytes of {}", text.len(), bytes.len());
    assert!(approx_eq(&body::decode("application/json", text.as_bytes()).unwrap().value, &value), "{text}");
    // The YAML decoder accepts only objects, and has a lower depth limit.
    match body::decode("application/yaml", text.as_bytes()) {
        Ok(from_yaml) => {
            assert!(approx_eq(&from_yaml.value, &value), "YAML decoded to {}, expected {text}", from_yaml.value)
        }
        Err(failure) => {
            check_client_error(&failure, &[400]);
            assert!(!value.is_object(), "{text}: {}", failure.message);
        }
    }
    format!("{media_type} {}", describe_shape(&value))
}

#[test]
fn protobuf_bodies() {
    fuzz(&Target {
        name: "protobuf",
        dictionary: &[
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
        structured: Some(wire::mutate_body),
        cpu_limit: Duration::from_secs(2),
        check: &check_protobuf,
    });
}

/// Property: a protobuf body decodes to JSON with the schema's types, equivalent to the JSON that the client would have
/// sent.
fn check_protobuf(input: &[u8]) -> String {
    let value = match body::decode("application/vnd.kubernetes.protobuf", input) {
        Err(failure) => return check_client_error(&failure, &[400]),
        Ok(decoded) => decoded.value,
    };
    let text = value.to_string();
    assert!(text.len() <= MAX_DECODED_BYTES && depth(&value) <= MAX_DEPTH);
    assert_eq!(body::decode("application/json", text.as_bytes()).unwrap().value, value, "{text}");
    let text_of = |name: &str| value[name].as_str().unwrap().to_owned();
    let (version, kind) = (text_of("apiVersion"), text_of("kind"));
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
    format!("{kind} {} {}", describe_shape(&value), describe_shape(&value["spec"]))
}

#[test]
fn manifests() {
    let dictionary = [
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
        dictionary: &dictionary,
        structured: Some(tree::mutate_json),
        cpu_limit: Duration::from_secs(4),
        check: &check_manifest,
    });
}

/// Property: decoded and admitted objects survive rendering and decoding, including the REST API's rendering. Three-way
/// merge is idempotent.
fn check_manifest(input: &[u8]) -> String {
    let Ok(text) = fairlead_proto::text::decode(input) else { return "no text".to_owned() };
    let documents = match manifest::documents(&text) {
        Ok(documents) => documents,
        Err(error) => return error.to_string(),
    };
    let mut outcomes = Vec::new();
    for document in documents.iter().take(3) {
        assert!(document.is_object());
        match manifest::decode(document) {
            Err(problems) => {
                assert!(!problems.is_empty());
                outcomes.push(problems[0].message.clone());
            }
            Ok(decoded) => {
                assert_round_trips(&decoded.object);
                outcomes.push(format!("{:?} {}", decoded.object.object_kind(), decoded.unknown.len().min(2)));
            }
        }
        if let Some(object) = fixtures::admit_manifest(document.clone()) {
            assert_ne!(object.object_kind(), Kind::Unspecified);
            assert_round_trips(&object);
            let rendered = view::render(&object);
            let redecoded = manifest::decode(&rendered).unwrap_or_else(|error| panic!("{error:?} {rendered}"));
            assert_eq!(redecoded.unknown, [""; 0], "{rendered}");
            outcomes.push("admitted".to_owned());
        }
    }
    if let [last_applied, live, desired, ..] = documents.as_slice()
        && !has_null(desired)
    {
        let once = manifest::three_way(Some(last_applied), live, desired);
        assert_eq!(manifest::three_way(Some(desired), &once, desired), once, "three-way merge");
        outcomes.push("merged".to_owned());
    }
    outcomes.join(" ")
}

/// Asserts that rendering and decoding `object` reproduces it. Kinds whose manifest omits information must at least
/// render the same again.
fn assert_round_trips(object: &Object) {
    let rendered = manifest::render(object);
    let redecoded = manifest::decode(&rendered).unwrap_or_else(|error| panic!("{error:?} {rendered}"));
    assert_eq!(redecoded.unknown, [""; 0], "{rendered}");
    if matches!(object.object_kind(), Kind::Endpoints | Kind::EndpointSlice) {
        assert_eq!(manifest::render(&redecoded.object), rendered);
    } else {
        assert_eq!(redecoded.object, *object, "{rendered}");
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
