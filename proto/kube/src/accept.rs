//! Content negotiation: chooses a response format from the `Accept` header, as Kubernetes does. Pure.
//!
//! Invariants:
//! - The supported clause with the highest quality wins. Ties go to the more specific clause, then to the earlier one.
//! - A media type whose most specific clause has quality 0 is never chosen (RFC 9110, 12.5.1).
//! - A clause that requests a transform the route does not support is skipped rather than rejected, so
//!   `application/json;as=Table…,application/json` always succeeds.
//! - A header with more than `MAX_CLAUSES` clauses is rejected.

use std::fmt;

/// Maximum number of clauses in a header. Real clients send at most four.
const MAX_CLAUSES: usize = 64;

/// The `meta.k8s.io` version in which a transform, such as `Table`, was requested.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum MetaVersion {
    /// `v1`, available since Kubernetes 1.15.
    #[default]
    V1,
    /// `v1beta1`, requested by older clients. The schema is the same.
    V1Beta1,
}

impl MetaVersion {
    /// Returns the `apiVersion` to use in the response.
    #[must_use]
    pub fn api_version(self) -> &'static str {
        match self {
            Self::V1 => "meta.k8s.io/v1",
            Self::V1Beta1 => "meta.k8s.io/v1beta1",
        }
    }
}

/// The negotiated format of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ResponseFormat {
    /// The resource itself, as JSON.
    Json,
    /// The resource itself, as YAML.
    Yaml,
    /// A human-readable `Table`, as printed by `kubectl get`.
    Table {
        /// The `apiVersion` of the response.
        version: MetaVersion,
    },
    /// Only the metadata of one object. Kubernetes rejects this for a list ([`LIST_AS_PARTIAL`]).
    PartialObjectMetadata {
        /// The `apiVersion` of the response.
        version: MetaVersion,
    },
    /// Only the metadata of each list item. Kubernetes rejects this for a single object ([`OBJECT_AS_PARTIAL_LIST`]).
    PartialObjectMetadataList {
        /// The `apiVersion` of the response.
        version: MetaVersion,
    },
    /// All groups and resources in one document (KEP-3352).
    AggregatedDiscoveryV2,
    /// OpenAPI v2 as protobuf, which kubectl reads.
    OpenApiV2Protobuf,
}

/// The kind of route being requested, which determines the available formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RouteKind {
    /// An object, a list, or the result of a write.
    Objects,
    /// A watch. YAML is unavailable because it cannot be streamed.
    Watch,
    /// `/api`, `/apis` and the discovery documents under them.
    Discovery,
    /// `/openapi/v2`.
    OpenApiV2,
}

/// The 406 message for a list requested as `PartialObjectMetadata` (apiserver's endpoints/handlers/response.go).
pub const LIST_AS_PARTIAL: &str = "you requested PartialObjectMetadata, but the requested object is a list";
/// The 406 message for a single object requested as `PartialObjectMetadataList`.
pub const OBJECT_AS_PARTIAL_LIST: &str =
    "you requested PartialObjectMetadataList, but the requested object is not a list";

/// The error returned when no accepted format can be served. It becomes a 406 `Status` with reason `NotAcceptable` and
/// this text as its message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotAcceptable(String);

impl fmt::Display for NotAcceptable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for NotAcceptable {}

const JSON: &str = "application/json";
const YAML: &str = "application/yaml";
const OPENAPI: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";
/// The spelling of [`OPENAPI`] that older clients use.
const OPENAPI_LEGACY: &str = "application/com.github.proto-openapi.spec.v2@v1.0+protobuf";

/// Chooses the response format for an `Accept` header. An empty header selects JSON (apiserver's
/// endpoints/handlers/negotiation/negotiate.go).
///
/// # Errors
/// Fails if no accepted format can be served, or if the header has too many clauses.
pub fn negotiate(header: &str, route: RouteKind) -> Result<ResponseFormat, NotAcceptable> {
    if header.is_empty() {
        return Ok(ResponseFormat::Json);
    }
    let mut clauses = Vec::new();
    for (index, text) in header.split(',').enumerate() {
        if index == MAX_CLAUSES {
            return Err(NotAcceptable(format!("the Accept header has more than {MAX_CLAUSES} clauses")));
        }
        clauses.extend(Clause::parse(text));
    }
    // The sort is stable, so tied clauses keep their order in the header.
    clauses.sort_by(|left, right| {
        right.quality.total_cmp(&left.quality).then(left.wildcard_count().cmp(&right.wildcard_count()))
    });
    let offers: &[&str] = match route {
        RouteKind::Objects | RouteKind::Discovery => &[JSON, YAML],
        RouteKind::Watch => &[JSON],
        RouteKind::OpenApiV2 => &[JSON, OPENAPI, OPENAPI_LEGACY],
    };
    let mut choices = clauses
        .iter()
        .filter(|clause| clause.quality > 0.0)
        .flat_map(|clause| offers.iter().filter(|offer| clause.covers(offer)).map(move |offer| (clause, *offer)));
    let chosen =
        choices.find_map(
            |(clause, offer)| if is_excluded(&clauses, offer) { None } else { clause.response_format(offer, route) },
        );
    chosen.ok_or_else(|| {
        let accepted = match route {
            RouteKind::Objects | RouteKind::Discovery => format!("{JSON}, {YAML}"),
            RouteKind::Watch => format!("{JSON};stream=watch"),
            RouteKind::OpenApiV2 => format!("{JSON}, {OPENAPI}"),
        };
        NotAcceptable(format!("only the following media types are accepted: {accepted}"))
    })
}

/// Returns whether the most specific clause that matches `offer` has quality 0. `clauses` must be sorted by descending
/// quality, so that the best of several equally specific clauses decides.
fn is_excluded(clauses: &[Clause<'_>], offer: &str) -> bool {
    let covering = || clauses.iter().filter(|clause| clause.covers(offer));
    let Some(min_wildcards) = covering().map(Clause::wildcard_count).min() else { return false };
    covering().find(|clause| clause.wildcard_count() == min_wildcards).is_some_and(|clause| clause.quality <= 0.0)
}

/// One media range of the header, with its parameters.
#[derive(Clone, Copy, Debug)]
struct Clause<'a> {
    main_type: &'a str,
    subtype: &'a str,
    quality: f32,
    /// The `as`, `v` and `g` parameters: the kind, version and group to transform the response to.
    transform: Option<[&'a str; 3]>,
    stream: &'a str,
    server_version: &'a str,
}

impl<'a> Clause<'a> {
    /// Parses one clause. Returns `None` if it is not a media range; such clauses are ignored.
    fn parse(text: &'a str) -> Option<Self> {
        let mut parts = text.split(';').map(str::trim);
        let range = parts.next()?;
        let (main_type, subtype) = if range == "*" { ("*", "*") } else { range.split_once('/')? };
        let (main_type, subtype) = (main_type.trim(), subtype.trim());
        if main_type.is_empty() || subtype.is_empty() || subtype.contains('/') {
            return None;
        }
        let mut clause = Self { main_type, subtype, quality: 1.0, transform: None, stream: "", server_version: "" };
        for (name, value) in parts.filter_map(|part| part.split_once('=')) {
            let value = value.trim();
            let mut set_transform = |index: usize| {
                if let Some(slot) = clause.transform.get_or_insert_default().get_mut(index) {
                    *slot = value;
                }
            };
            match name.trim() {
                "as" => set_transform(0),
                "v" => set_transform(1),
                "g" => set_transform(2),
                // As in Kubernetes, a non-numeric quality counts as 0.
                "q" => clause.quality = value.parse::<f32>().ok().filter(|q| *q > 0.0).unwrap_or(0.0),
                "stream" => clause.stream = value,
                "sv" => clause.server_version = value,
                // Other parameters, such as `charset`, `pretty` and `profile`, do not affect negotiation.
                _ => {}
            }
        }
        Some(clause)
    }

    /// Returns the number of wildcards in the range. Fewer means more specific.
    fn wildcard_count(&self) -> u8 {
        u8::from(self.main_type == "*") + u8::from(self.subtype == "*")
    }

    fn covers(&self, offer: &str) -> bool {
        let (main_type, subtype) = offer.split_once('/').unwrap_or_default();
        let covers = |pattern: &str, offered: &str| pattern == "*" || pattern.eq_ignore_ascii_case(offered);
        covers(self.main_type, main_type) && covers(self.subtype, subtype)
    }

    /// Returns the format that this clause requests for media type `offer`, or `None` if the route does not support it.
    fn response_format(&self, offer: &str, route: RouteKind) -> Option<ResponseFormat> {
        if route == RouteKind::OpenApiV2 {
            return Some(if offer == JSON { ResponseFormat::Json } else { ResponseFormat::OpenApiV2Protobuf });
        }
        let streams = route != RouteKind::Discovery && offer == JSON && self.stream == "watch";
        let versioned = route != RouteKind::Discovery && self.server_version == "v1";
        if !(self.stream.is_empty() || streams) || !(self.server_version.is_empty() || versioned) {
            return None;
        }
        let Some([kind, version, group]) = self.transform else {
            return Some(if offer == YAML { ResponseFormat::Yaml } else { ResponseFormat::Json });
        };
        if offer != JSON {
            return None;
        }
        match (route, group, version, kind) {
            (RouteKind::Discovery, "apidiscovery.k8s.io", "v2", "APIGroupDiscoveryList") => {
                Some(ResponseFormat::AggregatedDiscoveryV2)
            }
            (RouteKind::Objects | RouteKind::Watch, "meta.k8s.io", "v1", kind) => {
                transform_format(kind, MetaVersion::V1)
            }
            (RouteKind::Objects | RouteKind::Watch, "meta.k8s.io", "v1beta1", kind) => {
                transform_format(kind, MetaVersion::V1Beta1)
            }
            _ => None,
        }
    }
}

fn transform_format(kind: &str, version: MetaVersion) -> Option<ResponseFormat> {
    match kind {
        "Table" => Some(ResponseFormat::Table { version }),
        "PartialObjectMetadata" => Some(ResponseFormat::PartialObjectMetadata { version }),
        "PartialObjectMetadataList" => Some(ResponseFormat::PartialObjectMetadataList { version }),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const TABLE: ResponseFormat = ResponseFormat::Table { version: MetaVersion::V1 };

    #[test]
    fn negotiates_real_client_headers_like_kubernetes() {
        let kubectl_get = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1beta1;g=meta.k8s.io,\
                              application/json";
        let discovery = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json";
        let discovery_v2beta1 =
            "application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList,application/json";
        let partial = "application/vnd.kubernetes.protobuf;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,\
                       application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";
        let openapi_v2 = "application/com.github.proto-openapi.spec.v2@v1.0+protobuf";
        for (header, route, expected) in [
            ("", RouteKind::Objects, ResponseFormat::Json),
            ("*/*", RouteKind::Objects, ResponseFormat::Json),
            ("*", RouteKind::Objects, ResponseFormat::Json),
            ("application/json, */*", RouteKind::Objects, ResponseFormat::Json),
            ("application/vnd.kubernetes.protobuf,application/json", RouteKind::Objects, ResponseFormat::Json),
            ("application/vnd.kubernetes.protobuf, */*", RouteKind::Objects, ResponseFormat::Json),
            ("application/yaml", RouteKind::Objects, ResponseFormat::Yaml),
            ("application/*", RouteKind::Objects, ResponseFormat::Json),
            (kubectl_get, RouteKind::Objects, TABLE),
            (kubectl_get, RouteKind::Watch, TABLE),
            (kubectl_get, RouteKind::Discovery, ResponseFormat::Json),
            (discovery, RouteKind::Discovery, ResponseFormat::AggregatedDiscoveryV2),
            (discovery, RouteKind::Objects, ResponseFormat::Json),
            (discovery_v2beta1, RouteKind::Discovery, ResponseFormat::Json),
            (partial, RouteKind::Objects, ResponseFormat::PartialObjectMetadataList { version: MetaVersion::V1 }),
            (openapi_v2, RouteKind::OpenApiV2, ResponseFormat::OpenApiV2Protobuf),
            ("application/json, */*", RouteKind::OpenApiV2, ResponseFormat::Json),
            ("application/json;stream=watch", RouteKind::Watch, ResponseFormat::Json),
            ("application/json; charset=utf-8", RouteKind::Objects, ResponseFormat::Json),
        ] {
            assert_eq!(negotiate(header, route), Ok(expected), "{header}");
        }
    }

    #[test]
    fn prefers_quality_then_specificity_then_order() {
        for (header, expected) in [
            ("application/json;q=0.5,application/yaml", ResponseFormat::Yaml),
            ("application/json;q=0.5,application/yaml;q=0.4", ResponseFormat::Json),
            ("*/*,application/yaml", ResponseFormat::Yaml),
            ("application/*,application/yaml", ResponseFormat::Yaml),
            ("application/yaml,application/json", ResponseFormat::Yaml),
            ("application/json;q=0.9;as=Table;g=meta.k8s.io;v=v1,application/json", ResponseFormat::Json),
            ("APPLICATION/YAML ; q = 0.3", ResponseFormat::Yaml),
            ("nonsense,;;,a/b/c,/,application/json", ResponseFormat::Json),
        ] {
            assert_eq!(negotiate(header, RouteKind::Objects), Ok(expected), "{header}");
        }
    }

    #[test]
    fn zero_quality_overrides_wildcard() {
        assert_eq!(negotiate("application/json;q=0,*/*", RouteKind::Objects), Ok(ResponseFormat::Yaml));
        assert_eq!(negotiate("*/*;q=0,application/json", RouteKind::Objects), Ok(ResponseFormat::Json));
        assert_eq!(negotiate("application/json;q=0,application/json", RouteKind::Objects), Ok(ResponseFormat::Json));
        for header in ["application/json;q=0", "*/*;q=0", "application/json;q=high", "application/json;q=NaN"] {
            assert!(negotiate(header, RouteKind::Objects).is_err(), "{header}");
        }
    }

    #[test]
    fn skips_unsupported_transforms() {
        for header in [
            "application/json;as=Table;v=v1;g=example.com",
            "application/json;as=Table;v=v2;g=meta.k8s.io",
            "application/json;as=Chair;v=v1;g=meta.k8s.io",
            "application/json;as=Table",
            "application/json;v=v1;g=meta.k8s.io",
            "application/yaml;as=Table;v=v1;g=meta.k8s.io",
            "application/json;stream=other",
            "application/json;sv=v2",
            "application/yaml;stream=watch",
        ] {
            assert!(negotiate(header, RouteKind::Objects).is_err(), "{header}");
            assert_eq!(
                negotiate(&format!("{header},application/json;q=0.1"), RouteKind::Objects),
                Ok(ResponseFormat::Json),
                "{header}"
            );
        }
    }

    #[test]
    fn serves_v1beta1_tables_to_old_clients() {
        let header = "application/json;as=Table;v=v1beta1;g=meta.k8s.io, application/json";
        assert_eq!(negotiate(header, RouteKind::Objects), Ok(ResponseFormat::Table { version: MetaVersion::V1Beta1 }));
        assert_eq!(MetaVersion::V1Beta1.api_version(), "meta.k8s.io/v1beta1");
        assert_eq!(MetaVersion::V1.api_version(), "meta.k8s.io/v1");
    }

    #[test]
    fn rejects_protobuf_only_and_lists_supported_types() {
        let error_message = |route| negotiate("application/vnd.kubernetes.protobuf", route).unwrap_err().to_string();
        let expected = "only the following media types are accepted: application/json, application/yaml";
        assert_eq!(error_message(RouteKind::Objects), expected);
        assert_eq!(
            error_message(RouteKind::Watch),
            "only the following media types are accepted: application/json;stream=watch"
        );
        assert!(negotiate("application/yaml", RouteKind::Watch).is_err());
        assert!(negotiate(" ", RouteKind::Objects).is_err());
    }

    #[test]
    fn rejects_too_many_clauses() {
        let clauses = |count: usize| vec!["text/html"; count].join(",") + ",application/json";
        assert_eq!(negotiate(&clauses(MAX_CLAUSES - 1), RouteKind::Objects), Ok(ResponseFormat::Json));
        let message = negotiate(&clauses(MAX_CLAUSES), RouteKind::Objects).unwrap_err().to_string();
        assert_eq!(message, "the Accept header has more than 64 clauses");
    }

    proptest! {
        #[test]
        fn negotiates_arbitrary_headers_without_panicking(header in "[a-z*/;,=.0-9 qvgs]{0,200}") {
            for route in [RouteKind::Objects, RouteKind::Watch, RouteKind::Discovery, RouteKind::OpenApiV2] {
                let _ = negotiate(&header, route);
                // A trailing JSON clause is always found, whatever precedes it.
                if !header.contains("json") && !header.contains('*') {
                    let header = format!("{header},application/json");
                    prop_assert_eq!(negotiate(&header, route), Ok(ResponseFormat::Json));
                }
            }
        }

        #[test]
        fn clause_order_is_irrelevant_when_qualities_differ(at in 0usize..3) {
            let mut clauses = ["application/json;q=0.2", "application/yaml;q=0.8", "text/html"];
            clauses.rotate_left(at);
            prop_assert_eq!(negotiate(&clauses.join(","), RouteKind::Objects), Ok(ResponseFormat::Yaml));
        }
    }
}
