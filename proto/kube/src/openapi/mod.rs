//! OpenAPI documents for the served kinds: v3 per group version, and v2 as JSON and protobuf. kubectl uses them for
//! `explain`, to validate manifests and to detect server features.
//!
//! The definitions and their descriptions come from k8s-openapi through the build script, extended with our own table
//! of list and map merge strategies.
//!
//! Invariants:
//! - Every `$ref` resolves within its document.
//! - All three formats describe each definition identically.
//! - Served documents are built once, on first use.

mod address_pool;
mod definitions;
mod gnostic;
mod merges;
mod paths;
mod placeholder;
mod v2;
mod v3;

use std::collections::BTreeMap;
use std::sync::OnceLock;

use data_encoding::HEXUPPER;
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};

use crate::kinds::{Kind, group_versions};
use crate::schema_cursor::Definitions;

/// The `Accept` value with which clients such as kubectl 1.26 and older request [`v2_protobuf`] (kube-openapi).
pub const V2_PROTOBUF_ACCEPT: &str = "application/com.github.proto-openapi.spec.v2@v1.0+protobuf";
/// The `Content-Type` of the protobuf response. It has no `@`, because Go's MIME parser rejects that character and
/// kubectl 1.20 would then reject the response.
pub const V2_PROTOBUF: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";

/// Returns all definitions by name, in OpenAPI v3 form with the Kubernetes extensions.
#[must_use]
pub fn definitions() -> &'static Definitions {
    static CACHE: OnceLock<Definitions> = OnceLock::new();
    CACHE.get_or_init(definitions::build_all)
}

/// Returns the name of a kind's definition.
#[must_use]
pub fn definition_name(kind: &Kind) -> &'static str {
    kind.definition
}

/// Returns the key of a group version in `/openapi/v3`, such as `api/v1` or `apis/discovery.k8s.io/v1`. Its document is
/// served at `/openapi/v3/KEY` (KEP-2896).
#[must_use]
pub fn v3_key(group: &str, version: &str) -> String {
    if group.is_empty() { format!("api/{version}") } else { format!("apis/{group}/{version}") }
}

/// Returns the `/openapi/v3` index: the URL of each group version's document, including its content hash.
#[must_use]
pub fn v3_index() -> Value {
    let entry = |(key, text): (&String, &String)| {
        let url = format!("/openapi/v3/{key}?hash={}", hash(text.as_bytes()));
        (key.clone(), json!({ "serverRelativeURL": url }))
    };
    json!({ "paths": v3_texts().iter().map(entry).collect::<Map<_, _>>() })
}

/// Builds the v3 document for a [`v3_key`]. Returns `None` if the group version is not served.
#[must_use]
pub fn v3(group_version: &str) -> Option<Value> {
    let (group, version) =
        group_versions().into_iter().find(|(group, version)| v3_key(group, version) == group_version)?;
    Some(v3::document(group, version))
}

/// Returns the [`v3()`] document for a [`v3_key`] as cached JSON text.
#[must_use]
pub fn v3_text(group_version: &str) -> Option<&'static str> {
    v3_texts().get(group_version).map(String::as_str)
}

/// Builds the `/openapi/v2` (Swagger 2.0) document.
#[must_use]
pub fn v2() -> Value {
    v2::document()
}

/// Returns the [`v2()`] document as cached JSON text.
#[must_use]
pub fn v2_text() -> &'static str {
    static CACHE: OnceLock<String> = OnceLock::new();
    CACHE.get_or_init(|| v2().to_string())
}

/// Returns the [`v2()`] document as a cached gnostic `openapi.v2.Document`, served as [`V2_PROTOBUF`].
#[must_use]
pub fn v2_protobuf() -> &'static [u8] {
    static CACHE: OnceLock<Vec<u8>> = OnceLock::new();
    CACHE.get_or_init(|| gnostic::encode(&v2()))
}

/// Hashes a document for use in `ETag` and `?hash=`. The same content has the same hash on every server.
#[must_use]
pub fn hash(content: &[u8]) -> String {
    HEXUPPER.encode(&Sha256::digest(content))
}

fn v3_texts() -> &'static BTreeMap<String, String> {
    static CACHE: OnceLock<BTreeMap<String, String>> = OnceLock::new();
    CACHE.get_or_init(|| {
        let render = |(group, version)| (v3_key(group, version), v3::document(group, version).to_string());
        group_versions().into_iter().map(render).collect()
    })
}

#[cfg(test)]
mod tests;
