//! Decodes JSON, YAML and Kubernetes protobuf request bodies into a JSON value, within size and depth limits. Pure.

use crate::api::admission::size;
use crate::api::status::admission_failed;
use crate::kube::failure::Failure;
use fairlead_kube::protobuf;
use fairlead_proto::manifest::{self, ManifestError, ParsedDocument};
use serde_json::Value;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::kube::body::*;

/// Maximum size of a request body in bytes: 3 MiB, like kube-apiserver's limit for writes.
pub const MAX_BODY: usize = 3 * 1024 * 1024;
/// Maximum nesting depth of a document.
const MAX_DEPTH: usize = 100;
const SUPPORTED_MEDIA_TYPES: &str = "application/json, application/yaml, application/vnd.kubernetes.protobuf";

/// Returns the media type of a `Content-Type` header, in lower case and without parameters. As in Kubernetes, a missing
/// or empty header means JSON.
#[must_use]
pub fn media_type(header: Option<&str>) -> String {
    let essence = header.unwrap_or_default().split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    if essence.is_empty() { "application/json".to_owned() } else { essence }
}

/// Decodes a request body of the given media type.
///
/// # Errors
/// Returns 415 for an unsupported media type, and 400 for a malformed or too deeply nested body.
pub fn decode(media_type: &str, body: &[u8]) -> Result<ParsedDocument, Failure> {
    let decoded = match media_type {
        "application/json" => decode_json(body)?,
        "application/yaml" | "application/apply-patch+yaml" => decode_yaml(body)?,
        "application/vnd.kubernetes.protobuf" => protobuf::decode(body).map(ParsedDocument::from).map_err(|error| {
            Failure::bad_request(format!("failed to decode the request body as Kubernetes protobuf: {error}"))
        })?,
        _ => return Err(Failure::unsupported_media_type(SUPPORTED_MEDIA_TYPES)),
    };
    if is_too_deep(&decoded.value, 0) {
        return Err(Failure::bad_request(format!("the request body is nested more than {MAX_DEPTH} levels deep")));
    }
    Ok(decoded)
}

/// Decodes a body that may hold any JSON value.
///
/// # Errors
/// Returns 400 if the body is not valid JSON.
pub fn decode_json(body: &[u8]) -> Result<ParsedDocument, Failure> {
    size::check_json(body).map_err(admission_failed)?;
    serde_json::from_slice(body).map_err(|error| {
        Failure::bad_request(format!("the object provided is unrecognized (must be of type JSON): {error}"))
    })
}

fn decode_yaml(body: &[u8]) -> Result<ParsedDocument, Failure> {
    let text = std::str::from_utf8(body).map_err(|_| Failure::bad_request("the request body is not valid UTF-8"))?;
    if text.trim_start().starts_with(['{', '[']) {
        size::check_json(body).map_err(admission_failed)?;
    }
    let invalid_yaml = |error: ManifestError| Failure::bad_request(format!("error converting YAML to JSON: {error}"));
    let mut documents = manifest::raw_documents(text).map_err(invalid_yaml)?;
    match documents.len() {
        1 => Ok(documents.remove(0)),
        0 => Err(Failure::bad_request("the request body is empty")),
        _ => Err(Failure::bad_request("the request body contains more than one YAML document")),
    }
}

fn is_too_deep(value: &Value, depth: usize) -> bool {
    match value {
        Value::Object(_) | Value::Array(_) if depth >= MAX_DEPTH => true,
        Value::Object(map) => map.values().any(|inner| is_too_deep(inner, depth + 1)),
        Value::Array(list) => list.iter().any(|inner| is_too_deep(inner, depth + 1)),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_and_yaml_decode_to_same_value() {
        let json = decode("application/json", br#"{"kind":"Service","spec":{"ports":[{"port":80}]}}"#).unwrap();
        let yaml = decode("application/yaml", b"kind: Service\nspec:\n  ports:\n  - port: 80\n").unwrap();
        assert_eq!(json, yaml);
    }

    #[test]
    fn list_kinds_are_not_expanded() {
        let json = decode("application/json", br#"{"kind":"List","items":[{"kind":"Service"}]}"#).unwrap();
        assert_eq!(decode("application/yaml", b"kind: List\nitems:\n- kind: Service\n").unwrap(), json);
        let empty = decode("application/yaml", b"kind: ServiceList\nitems: []\n").unwrap();
        assert_eq!(empty.value["kind"], "ServiceList");
    }

    #[test]
    fn records_duplicate_fields_and_keeps_last_value() {
        let json = br#"{"spec":{"type":"ClusterIP","type":"NodePort"}}"#;
        for (kind, body) in [
            ("application/json", json.as_slice()),
            ("application/yaml", json),
            ("application/yaml", b"spec:\n  type: ClusterIP\n  type: NodePort\n"),
        ] {
            let decoded = decode(kind, body).unwrap();
            assert_eq!(
                (&decoded.value["spec"]["type"], decoded.duplicates),
                (&"NodePort".into(), vec!["spec.type".into()])
            );
        }
    }

    #[test]
    fn rejects_malformed_bodies() {
        let deep = "[".repeat(101) + &"]".repeat(101);
        let bomb = "a: &a [x,x,x,x,x,x,x,x,x]\nb: &b [*a,*a,*a,*a,*a,*a,*a,*a,*a]\nc: &c [*b,*b,*b,*b,*b,*b,*b,*b,*b]\n\
            d: &d [*c,*c,*c,*c,*c,*c,*c,*c,*c]\ne: &e [*d,*d,*d,*d,*d,*d,*d,*d,*d]\nf: &f [*e,*e,*e,*e,*e,*e,*e,*e,*e]\n\
            g: [*f,*f,*f,*f,*f,*f,*f,*f,*f]\n";
        for (kind, body, code) in [
            ("application/json", deep.as_bytes(), 400),
            ("application/json", b"{".as_slice(), 400),
            ("application/json", b"", 400),
            ("application/yaml", b"a: b: c", 400),
            ("application/yaml", b"a: 1\n---\nb: 2\n", 400),
            ("application/yaml", b"\xff", 400),
            ("application/yaml", bomb.as_bytes(), 400),
            ("application/vnd.kubernetes.protobuf", b"k8s", 400),
            ("text/plain", b"{}", 415),
        ] {
            assert_eq!(decode(kind, body).unwrap_err().code, code, "{kind} {:?}", &body[..body.len().min(20)]);
        }
        assert_eq!(media_type(Some("Application/JSON; charset=utf-8")), "application/json");
        assert_eq!(media_type(None), "application/json");
    }
}
