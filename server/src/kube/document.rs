//! Routes requests for documents that describe the API itself: version, discovery and OpenAPI schemas. Pure.

use crate::kube::failure::Failure;
use crate::kube::response::ApiResponse;
use bytes::Bytes;
use fairlead_kube::accept::{self, ResponseFormat, RouteKind};
use fairlead_kube::{discovery, kinds, openapi};
use serde_json::{Value, json};
use std::env::consts::{ARCH, OS};
use std::sync::LazyLock;

/// The operating system and architecture of this build, under Go's names.
static PLATFORM: LazyLock<String> = LazyLock::new(|| {
    let architecture = match ARCH {
        "x86_64" => "amd64",
        "x86" => "386",
        "aarch64" => "arm64",
        "loongarch64" => "loong64",
        "powerpc64" if cfg!(target_endian = "little") => "ppc64le",
        "powerpc64" => "ppc64",
        other => other,
    };
    format!("{OS}/{architecture}")
});

/// Returns the document at the path `segments`.
///
/// # Errors
/// Returns 404 if there is no such document, and 406 if it is not available in any accepted format.
pub(super) fn respond(segments: &[String], accept_header: &str) -> Result<ApiResponse, Failure> {
    let parts: Vec<&str> = segments.iter().map(String::as_str).collect();
    let found: Option<Value> = match parts.as_slice() {
        [] => Some(root_paths()),
        // Indented, as in kube-apiserver, because people often read it directly.
        ["version"] => return Ok(ApiResponse::json(&discovery::version(&build_info())).into_pretty()),
        ["api" | "apis"] if accepts_aggregated(accept_header)? => {
            let is_core = parts == ["api"];
            let document = if is_core { discovery::aggregated_core() } else { discovery::aggregated_groups() };
            let mut response = ApiResponse::json(&document);
            response.media_type = discovery::AGGREGATED;
            return Ok(response);
        }
        ["api"] => Some(discovery::api_versions("")),
        ["apis"] => Some(discovery::api_groups()),
        ["api", version] => discovery::api_resources("", version),
        ["apis", group] => discovery::api_group(group),
        ["apis", group, version] => discovery::api_resources(group, version),
        ["openapi", "v2"] => return openapi_v2(accept_header),
        ["openapi", "v3"] => Some(openapi::v3_index()),
        ["openapi", "v3", rest @ ..] => {
            let document = openapi::v3_text(&rest.join("/")).ok_or_else(Failure::no_such_path)?;
            return Ok(ApiResponse::json_bytes(Bytes::from_static(document.as_bytes())));
        }
        _ => None,
    };
    found.map(|document| ApiResponse::json(&document)).ok_or_else(Failure::no_such_path)
}

/// Returns the document served at `/`, which lists the available paths.
fn root_paths() -> Value {
    let groups = kinds::group_versions().into_iter();
    let mut paths: Vec<String> =
        groups.map(|(group, version)| format!("/{}", openapi::v3_key(group, version))).collect();
    paths.extend(
        ["/api", "/apis", "/healthz", "/livez", "/openapi/v2", "/openapi/v3", "/readyz", "/version"].map(str::to_owned),
    );
    paths.sort();
    json!({"paths": paths})
}

/// Returns this build's information. Clients infer from its version which Kubernetes behaviour to expect.
fn build_info() -> discovery::BuildInfo<'static> {
    discovery::BuildInfo {
        git_version: concat!("v1.37.0+fairlead-", env!("CARGO_PKG_VERSION")),
        git_commit: fairlead_proto::build_info::commit(),
        build_date: "",
        platform: PLATFORM.as_str(),
    }
}

fn accepts_aggregated(accept_header: &str) -> Result<bool, Failure> {
    Ok(accept::negotiate(accept_header, RouteKind::Discovery)? == ResponseFormat::AggregatedDiscoveryV2)
}

/// Returns the OpenAPI v2 document, as JSON or as the protobuf that older clients read.
fn openapi_v2(accept_header: &str) -> Result<ApiResponse, Failure> {
    if accept::negotiate(accept_header, RouteKind::OpenApiV2)? == ResponseFormat::OpenApiV2Protobuf {
        let mut response = ApiResponse::json_bytes(Bytes::from_static(openapi::v2_protobuf()));
        response.media_type = openapi::V2_PROTOBUF;
        return Ok(response);
    }
    Ok(ApiResponse::json_bytes(Bytes::from_static(openapi::v2_text().as_bytes())))
}
