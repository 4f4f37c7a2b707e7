//! Buffered responses of the REST API: JSON or YAML, compressed when large, with warnings sent as headers.

use crate::kube::failure::Failure;
use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, Response, header};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::Value;
use std::io::Write as _;

/// Bodies of at least this many bytes are compressed if the client accepts gzip (kube-apiserver's threshold).
const COMPRESSION_THRESHOLD_BYTES: usize = 128 * 1024;
/// Maximum total length of the warnings in one response, in bytes (kube-apiserver's limit).
const MAX_WARNING_BYTES: usize = 4 * 1024;

/// A buffered response that has not yet been converted to an HTTP response.
#[derive(Debug)]
pub struct ApiResponse {
    /// The HTTP status code.
    pub code: u16,
    /// The `Content-Type` of the body.
    pub media_type: &'static str,
    /// The uncompressed body.
    pub body: Bytes,
    /// Messages to send as `Warning` headers.
    pub warnings: Vec<String>,
}

impl ApiResponse {
    /// Creates a 200 response from a JSON value.
    #[must_use]
    pub fn json(value: &Value) -> Self {
        Self::json_bytes(Bytes::from(value.to_string()))
    }

    /// Creates a 200 response from already serialized JSON.
    #[must_use]
    pub fn json_bytes(body: Bytes) -> Self {
        Self { code: 200, media_type: "application/json", body, warnings: Vec::new() }
    }

    /// Sets the HTTP status code.
    #[must_use]
    pub fn with_code(mut self, code: u16) -> Self {
        self.code = code;
        self
    }

    /// Appends warnings.
    #[must_use]
    pub fn with_warnings(mut self, warnings: Vec<String>) -> Self {
        self.warnings.extend(warnings);
        self
    }

    /// Converts a JSON body to YAML. Other bodies are left unchanged.
    #[must_use]
    pub fn into_yaml(mut self) -> Self {
        if self.media_type == "application/json"
            && let Ok(value) = serde_json::from_slice::<Value>(&self.body)
            && let Ok(text) = serde_saphyr::to_string(&value)
        {
            self.body = text.into();
            self.media_type = "application/yaml";
        }
        self
    }

    /// Indents a JSON body for readability. Other bodies are left unchanged.
    #[must_use]
    pub fn into_pretty(mut self) -> Self {
        if self.media_type == "application/json"
            && let Ok(value) = serde_json::from_slice::<Value>(&self.body)
            && let Ok(text) = serde_json::to_vec_pretty(&value)
        {
            self.body = text.into();
        }
        self
    }

    /// Returns whether the body is large enough to be compressed.
    #[must_use]
    pub fn is_large(&self) -> bool {
        self.body.len() >= COMPRESSION_THRESHOLD_BYTES
    }

    /// Builds the HTTP response, compressing a large body if `request_headers` accept gzip.
    #[must_use]
    pub fn into_http(self, request_headers: &HeaderMap) -> Response<Body> {
        let compressed = (self.is_large() && accepts_gzip(request_headers)).then(|| gzip(&self.body)).flatten();
        let is_compressed = compressed.is_some();
        let mut response = with_body(Body::from(compressed.unwrap_or(self.body)), self.media_type, is_compressed);
        *response.status_mut() = axum::http::StatusCode::from_u16(self.code).unwrap_or_default();
        let headers = response.headers_mut();
        let mut remaining = MAX_WARNING_BYTES;
        for warning in &self.warnings {
            let Some(rest) = remaining.checked_sub(warning.len()) else { break };
            remaining = rest;
            if let Ok(value) = HeaderValue::from_str(&format!("299 - {}", quote(warning))) {
                headers.append(header::WARNING, value);
            }
        }
        response
    }
}

/// Builds a 200 response with the headers that describe `body`.
pub(super) fn with_body(body: Body, media_type: &'static str, is_compressed: bool) -> Response<Body> {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    if is_compressed {
        headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        headers.insert(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    }
    response
}

impl From<Failure> for ApiResponse {
    fn from(failure: Failure) -> Self {
        Self::json(&failure.status()).with_code(failure.code)
    }
}

/// Formats `text` as an RFC 9110 quoted string. Control characters are not allowed in headers and become spaces.
fn quote(text: &str) -> String {
    let mut quoted = String::from("\"");
    for ch in text.chars() {
        match ch {
            '"' | '\\' => quoted.extend(['\\', ch]),
            _ if ch.is_control() => quoted.push(' '),
            _ => quoted.push(ch),
        }
    }
    quoted.push('"');
    quoted
}

pub(super) fn accepts_gzip(request_headers: &HeaderMap) -> bool {
    let accepted =
        request_headers.get(header::ACCEPT_ENCODING).and_then(|value| value.to_str().ok()).unwrap_or_default();
    accepted.split(',').any(|coding| {
        let (name, weight) = coding.split_once(';').unwrap_or((coding, ""));
        name.trim() == "gzip" && !matches!(weight.trim(), "q=0" | "q=0.0")
    })
}

fn gzip(body: &[u8]) -> Option<Bytes> {
    let mut encoder = GzEncoder::new(Vec::with_capacity(body.len() / 4), Compression::fast());
    encoder.write_all(body).ok()?;
    encoder.finish().ok().map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accept_encoding(encoding: &'static str) -> HeaderMap {
        [(header::ACCEPT_ENCODING, HeaderValue::from_static(encoding))].into_iter().collect()
    }

    #[test]
    fn compresses_large_responses_if_gzip_is_accepted() {
        let large = || ApiResponse::json_bytes(Bytes::from(vec![b'x'; COMPRESSION_THRESHOLD_BYTES]));
        let is_compressed = |response: ApiResponse, request_headers| {
            response.into_http(&request_headers).headers().contains_key(header::CONTENT_ENCODING)
        };
        assert!(is_compressed(large(), accept_encoding("deflate, gzip;q=0.5")));
        assert!(!is_compressed(large(), accept_encoding("gzip;q=0")));
        assert!(!is_compressed(large(), HeaderMap::new()));
        assert!(!is_compressed(ApiResponse::json_bytes(Bytes::from_static(b"{}")), accept_encoding("gzip")));
    }

    #[test]
    fn quotes_and_limits_warning_headers() {
        let warnings = vec!["say \"x\"\nand go".to_owned(), "y".repeat(MAX_WARNING_BYTES)];
        let response = ApiResponse::json(&Value::Null).with_warnings(warnings).into_http(&HeaderMap::new());
        let sent: Vec<_> = response.headers().get_all(header::WARNING).iter().collect();
        assert_eq!(sent, ["299 - \"say \\\"x\\\" and go\""]);
    }
}
