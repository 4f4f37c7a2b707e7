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
const CLAUSES: usize = 64;

/// The `meta.k8s.io` version in which a transform, such as `Table`, was requested.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Version {
    /// `v1`, available since Kubernetes 1.15.
    #[default]
    V1,
    /// `v1beta1`, requested by older clients. The schema is the same.
    V1Beta1,
}

impl Version {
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
pub enum Wanted {
    /// The resource itself, as JSON.
    Json,
    /// The resource itself, as YAML.
    Yaml,
    /// A human-readable `Table`, as printed by `kubectl get`.
    Table {
        /// The `apiVersion` of the response.
        version: Version,
    },
    /// Only the metadata of one object. Kubernetes rejects this for a list ([`LIST_AS_PARTIAL`]).
    PartialObjectMetadata {
        /// The `apiVersion` of the response.
        version: Version,
    },
    /// Only the metadata of each list item. Kubernetes rejects this for a single object ([`OBJECT_AS_PARTIAL_LIST`]).
    PartialObjectMetadataList {
        /// The `apiVersion` of the response.
        version: Version,
    },
    /// All groups and resources in one document (KEP-3352).
    AggregatedDiscoveryV2,
    /// OpenAPI v2 as protobuf, which kubectl reads.
    OpenApiV2Protobuf,
}

/// The kind of route being requested, which determines the available formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Endpoint {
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
const OPENAPI_OLD: &str = "application/com.github.proto-openapi.spec.v2@v1.0+protobuf";

/// Chooses the response format for an `Accept` header. An empty header selects JSON (apiserver's
/// endpoints/handlers/negotiation/negotiate.go).
///
/// # Errors
/// Fails if no accepted format can be served, or if the header has too many clauses.
pub fn wanted(header: &str, endpoint: Endpoint) -> Result<Wanted, NotAcceptable> {
    if header.is_empty() {
        return Ok(Wanted::Json);
    }
    let mut clauses = Vec::new();
    for (at, text) in header.split(',').enumerate() {
        if at == CLAUSES {
            return Err(NotAcceptable(format!("the Accept header has more than {CLAUSES} clauses")));
        }
        clauses.extend(Clause::parse(text));
    }
    // The sort is stable, so tied clauses keep their order in the header.
    clauses.sort_by(|one, other| other.quality.total_cmp(&one.quality).then(one.stars().cmp(&other.stars())));
    let offers: &[&str] = match endpoint {
        Endpoint::Objects | Endpoint::Discovery => &[JSON, YAML],
        Endpoint::Watch => &[JSON],
        Endpoint::OpenApiV2 => &[JSON, OPENAPI, OPENAPI_OLD],
    };
    let mut choices = clauses
        .iter()
        .filter(|clause| clause.quality > 0.0)
        .flat_map(|clause| offers.iter().filter(|offer| clause.covers(offer)).map(move |offer| (clause, *offer)));
    let chosen =
        choices.find_map(|(clause, offer)| if rejects(&clauses, offer) { None } else { clause.form(offer, endpoint) });
    chosen.ok_or_else(|| {
        let accepted = match endpoint {
            Endpoint::Objects | Endpoint::Discovery => format!("{JSON}, {YAML}"),
            Endpoint::Watch => format!("{JSON};stream=watch"),
            Endpoint::OpenApiV2 => format!("{JSON}, {OPENAPI}"),
        };
        NotAcceptable(format!("only the following media types are accepted: {accepted}"))
    })
}

/// Returns whether the most specific clause that matches `offer` has quality 0. `clauses` must be sorted by descending
/// quality, so that the best of several equally specific clauses decides.
fn rejects(clauses: &[Clause<'_>], offer: &str) -> bool {
    let covering = || clauses.iter().filter(|clause| clause.covers(offer));
    let Some(fewest) = covering().map(Clause::stars).min() else { return false };
    covering().find(|clause| clause.stars() == fewest).is_some_and(|clause| clause.quality <= 0.0)
}

/// One media range of the header, with its parameters.
#[derive(Clone, Copy, Debug)]
struct Clause<'a> {
    kind: &'a str,
    subkind: &'a str,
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
        let (kind, subkind) = if range == "*" { ("*", "*") } else { range.split_once('/')? };
        let (kind, subkind) = (kind.trim(), subkind.trim());
        if kind.is_empty() || subkind.is_empty() || subkind.contains('/') {
            return None;
        }
        let mut clause = Self { kind, subkind, quality: 1.0, transform: None, stream: "", server_version: "" };
        for (name, value) in parts.filter_map(|part| part.split_once('=')) {
            let value = value.trim();
            let mut asked = |at: usize| {
                if let Some(slot) = clause.transform.get_or_insert_default().get_mut(at) {
                    *slot = value;
                }
            };
            match name.trim() {
                "as" => asked(0),
                "v" => asked(1),
                "g" => asked(2),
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
    fn stars(&self) -> u8 {
        u8::from(self.kind == "*") + u8::from(self.subkind == "*")
    }

    fn covers(&self, offer: &str) -> bool {
        let (kind, subkind) = offer.split_once('/').unwrap_or_default();
        let covers = |asked: &str, have: &str| asked == "*" || asked.eq_ignore_ascii_case(have);
        covers(self.kind, kind) && covers(self.subkind, subkind)
    }

    /// Returns the format that this clause requests for media type `offer`, or `None` if the route does not support it.
    fn form(&self, offer: &str, endpoint: Endpoint) -> Option<Wanted> {
        if endpoint == Endpoint::OpenApiV2 {
            return Some(if offer == JSON { Wanted::Json } else { Wanted::OpenApiV2Protobuf });
        }
        let streams = endpoint != Endpoint::Discovery && offer == JSON && self.stream == "watch";
        let versioned = endpoint != Endpoint::Discovery && self.server_version == "v1";
        if !(self.stream.is_empty() || streams) || !(self.server_version.is_empty() || versioned) {
            return None;
        }
        let Some([kind, version, group]) = self.transform else {
            return Some(if offer == YAML { Wanted::Yaml } else { Wanted::Json });
        };
        if offer != JSON {
            return None;
        }
        match (endpoint, group, version, kind) {
            (Endpoint::Discovery, "apidiscovery.k8s.io", "v2", "APIGroupDiscoveryList") => {
                Some(Wanted::AggregatedDiscoveryV2)
            }
            (Endpoint::Objects | Endpoint::Watch, "meta.k8s.io", "v1", kind) => transformed(kind, Version::V1),
            (Endpoint::Objects | Endpoint::Watch, "meta.k8s.io", "v1beta1", kind) => {
                transformed(kind, Version::V1Beta1)
            }
            _ => None,
        }
    }
}

fn transformed(kind: &str, version: Version) -> Option<Wanted> {
    match kind {
        "Table" => Some(Wanted::Table { version }),
        "PartialObjectMetadata" => Some(Wanted::PartialObjectMetadata { version }),
        "PartialObjectMetadataList" => Some(Wanted::PartialObjectMetadataList { version }),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const TABLE: Wanted = Wanted::Table { version: Version::V1 };

    #[test]
    fn negotiates_real_client_headers_like_kubernetes() {
        let get_of_kubectl = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1beta1;g=meta.k8s.io,\
                              application/json";
        let discovery = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json";
        let older = "application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList,application/json";
        let partial = "application/vnd.kubernetes.protobuf;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,\
                       application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";
        let v2 = "application/com.github.proto-openapi.spec.v2@v1.0+protobuf";
        for (header, endpoint, expected) in [
            ("", Endpoint::Objects, Wanted::Json),
            ("*/*", Endpoint::Objects, Wanted::Json),
            ("*", Endpoint::Objects, Wanted::Json),
            ("application/json, */*", Endpoint::Objects, Wanted::Json),
            ("application/vnd.kubernetes.protobuf,application/json", Endpoint::Objects, Wanted::Json),
            ("application/vnd.kubernetes.protobuf, */*", Endpoint::Objects, Wanted::Json),
            ("application/yaml", Endpoint::Objects, Wanted::Yaml),
            ("application/*", Endpoint::Objects, Wanted::Json),
            (get_of_kubectl, Endpoint::Objects, TABLE),
            (get_of_kubectl, Endpoint::Watch, TABLE),
            (get_of_kubectl, Endpoint::Discovery, Wanted::Json),
            (discovery, Endpoint::Discovery, Wanted::AggregatedDiscoveryV2),
            (discovery, Endpoint::Objects, Wanted::Json),
            (older, Endpoint::Discovery, Wanted::Json),
            (partial, Endpoint::Objects, Wanted::PartialObjectMetadataList { version: Version::V1 }),
            (v2, Endpoint::OpenApiV2, Wanted::OpenApiV2Protobuf),
            ("application/json, */*", Endpoint::OpenApiV2, Wanted::Json),
            ("application/json;stream=watch", Endpoint::Watch, Wanted::Json),
            ("application/json; charset=utf-8", Endpoint::Objects, Wanted::Json),
        ] {
            assert_eq!(wanted(header, endpoint), Ok(expected), "{header}");
        }
    }

    #[test]
    fn prefers_quality_then_specificity_then_order() {
        for (header, expected) in [
            ("application/json;q=0.5,application/yaml", Wanted::Yaml),
            ("application/json;q=0.5,application/yaml;q=0.4", Wanted::Json),
            ("*/*,application/yaml", Wanted::Yaml),
            ("application/*,application/yaml", Wanted::Yaml),
            ("application/yaml,application/json", Wanted::Yaml),
            ("application/json;q=0.9;as=Table;g=meta.k8s.io;v=v1,application/json", Wanted::Json),
            ("APPLICATION/YAML ; q = 0.3", Wanted::Yaml),
            ("nonsense,;;,a/b/c,/,application/json", Wanted::Json),
        ] {
            assert_eq!(wanted(header, Endpoint::Objects), Ok(expected), "{header}");
        }
    }

    #[test]
    fn zero_quality_overrides_wildcard() {
        assert_eq!(wanted("application/json;q=0,*/*", Endpoint::Objects), Ok(Wanted::Yaml));
        assert_eq!(wanted("*/*;q=0,application/json", Endpoint::Objects), Ok(Wanted::Json));
        assert_eq!(wanted("application/json;q=0,application/json", Endpoint::Objects), Ok(Wanted::Json));
        for header in ["application/json;q=0", "*/*;q=0", "application/json;q=high", "application/json;q=NaN"] {
            assert!(wanted(header, Endpoint::Objects).is_err(), "{header}");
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
            assert!(wanted(header, Endpoint::Objects).is_err(), "{header}");
            assert_eq!(
                wanted(&format!("{header},application/json;q=0.1"), Endpoint::Objects),
                Ok(Wanted::Json),
                "{header}"
            );
        }
    }

    #[test]
    fn serves_v1beta1_tables_to_old_clients() {
        let header = "application/json;as=Table;v=v1beta1;g=meta.k8s.io, application/json";
        assert_eq!(wanted(header, Endpoint::Objects), Ok(Wanted::Table { version: Version::V1Beta1 }));
        assert_eq!(Version::V1Beta1.api_version(), "meta.k8s.io/v1beta1");
        assert_eq!(Version::V1.api_version(), "meta.k8s.io/v1");
    }

    #[test]
    fn rejects_protobuf_only_and_lists_supported_types() {
        let refused = |endpoint| wanted("application/vnd.kubernetes.protobuf", endpoint).unwrap_err().to_string();
        let text = "only the following media types are accepted: application/json, application/yaml";
        assert_eq!(refused(Endpoint::Objects), text);
        assert_eq!(
            refused(Endpoint::Watch),
            "only the following media types are accepted: application/json;stream=watch"
        );
        assert!(wanted("application/yaml", Endpoint::Watch).is_err());
        assert!(wanted(" ", Endpoint::Objects).is_err());
    }

    #[test]
    fn rejects_too_many_clauses() {
        let clauses = |count: usize| vec!["text/html"; count].join(",") + ",application/json";
        assert_eq!(wanted(&clauses(CLAUSES - 1), Endpoint::Objects), Ok(Wanted::Json));
        let why = wanted(&clauses(CLAUSES), Endpoint::Objects).unwrap_err().to_string();
        assert_eq!(why, "the Accept header has more than 64 clauses");
    }

    proptest! {
        #[test]
        fn negotiates_arbitrary_headers_without_panicking(header in "[a-z*/;,=.0-9 qvgs]{0,200}") {
            for endpoint in [Endpoint::Objects, Endpoint::Watch, Endpoint::Discovery, Endpoint::OpenApiV2] {
                let _ = wanted(&header, endpoint);
                // A trailing JSON clause is always found, whatever precedes it.
                if !header.contains("json") && !header.contains('*') {
                    let header = format!("{header},application/json");
                    prop_assert_eq!(wanted(&header, endpoint), Ok(Wanted::Json));
                }
            }
        }

        #[test]
        fn clause_order_is_irrelevant_when_qualities_differ(at in 0usize..3) {
            let mut clauses = ["application/json;q=0.2", "application/yaml;q=0.8", "text/html"];
            clauses.rotate_left(at);
            prop_assert_eq!(wanted(&clauses.join(","), Endpoint::Objects), Ok(Wanted::Yaml));
        }
    }
}
