//! Parses request paths and queries according to the Kubernetes API conventions. Pure. The work is bounded by the size
//! of the request head, and malformed input is rejected rather than guessed at.

use crate::kube::failure::Failure;
use axum::http::Method;
use fairlead_kube::fields;
use fairlead_kube::kinds;
use fairlead_kube::table::IncludeObject;
use fairlead_proto::model::Invalid;
use fairlead_proto::v1::FieldValidation;
use percent_encoding::percent_decode_str;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::kube::request::*;

/// The object or collection that a request path refers to.
#[derive(Clone, Debug)]
pub struct Target {
    /// The resource type.
    pub resource: &'static kinds::Kind,
    /// The namespace. Empty for all namespaces, or for a cluster-scoped resource.
    pub namespace: String,
    /// The object name. Empty for the whole collection.
    pub name: String,
    /// The subresource, such as `status`, or empty.
    pub subresource: String,
}

/// A parsed request path.
#[derive(Clone, Debug)]
pub enum ApiPath {
    /// An object or a collection.
    Objects(Target),
    /// The path segments of a document that describes the API itself, such as discovery or OpenAPI.
    Document(Vec<String>),
}

/// Parses a path such as `/api/v1/namespaces/NS/services/NAME/status` or `/apis/GROUP/VERSION/…`. Paths that name no
/// resource are returned as [`ApiPath::Document`].
///
/// # Errors
/// Returns 404 for an unknown resource. Returns 400 if a segment is not UTF-8, is `.` or `..`, or contains `/`, `%` or
/// NUL after decoding.
pub fn parse_path(raw: &str) -> Result<ApiPath, Failure> {
    // Skipping an empty namespace or name would make the path mean another object.
    let after_version = raw.split_once("/v1").or_else(|| raw.split_once("/v2"));
    if after_version.is_some_and(|(_, resource_path)| resource_path.contains("//")) {
        return Err(Failure::bad_request("the request path has an empty segment"));
    }
    let mut segments = Vec::new();
    for segment in raw.split('/').filter(|segment| !segment.is_empty()) {
        let segment = percent_decode_str(segment)
            .decode_utf8()
            .map_err(|_| Failure::bad_request("the request path is not valid UTF-8"))?;
        if segment.contains(['/', '\0', '%']) || segment == "." || segment == ".." {
            return Err(Failure::bad_request(format!("invalid path segment {segment:?}")));
        }
        segments.push(segment.into_owned());
    }
    let parts: Vec<&str> = segments.iter().map(String::as_str).collect();
    let (group, version, rest) = match parts.as_slice() {
        ["api", version, rest @ ..] if !rest.is_empty() => ("", *version, rest),
        ["apis", group, version, rest @ ..] if !rest.is_empty() => (*group, *version, rest),
        _ => return Ok(ApiPath::Document(segments)),
    };
    let (namespace, rest) = match rest {
        // These paths name a Namespace object or its subresources. Anything else under a namespace is a resource in it.
        ["namespaces", _] | ["namespaces", _, "status" | "finalize"] => ("", rest),
        ["namespaces", namespace, rest @ ..] if !rest.is_empty() => (*namespace, rest),
        _ => ("", rest),
    };
    let (plural, name, subresource) = match rest {
        [plural] => (*plural, "", ""),
        [plural, name] => (*plural, *name, ""),
        [plural, name, subresource] => (*plural, *name, *subresource),
        _ => return Err(Failure::no_such_path()),
    };
    let resource = kinds::at_path(group, version, plural).ok_or_else(Failure::no_such_path)?;
    if (!resource.namespaced && !namespace.is_empty())
        || (resource.namespaced && namespace.is_empty() && !name.is_empty())
    {
        return Err(Failure::no_such_path());
    }
    if !subresource.is_empty() && resource.subresource(subresource).is_none() {
        return Err(Failure::no_such_path());
    }
    let [namespace, name, subresource] = [namespace, name, subresource].map(str::to_owned);
    Ok(ApiPath::Objects(Target { resource, namespace, name, subresource }))
}

/// The `resourceVersion` parameter of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReadRevision {
    /// Unset: the latest revision, read linearizably.
    #[default]
    Newest,
    /// "0": this server's local state, which may be stale.
    Any,
    /// This revision or a newer one.
    At(u64),
}

/// The parsed query parameters of a request.
#[derive(Clone, Debug, Default)]
pub struct QueryOptions {
    /// The `labelSelector` parameter.
    pub labels: String,
    /// The `fieldSelector` parameter.
    pub fields: String,
    /// The `limit` parameter: the page size, or 0 for no limit.
    pub limit: u32,
    /// The `continue` parameter: the token for the next page.
    pub token: String,
    /// The `resourceVersion` parameter.
    pub revision: ReadRevision,
    /// The `resourceVersionMatch` parameter: `true` for `Exact`, `false` for `NotOlderThan`.
    pub exact: Option<bool>,
    /// The `watch` parameter.
    pub watch: bool,
    /// The `allowWatchBookmarks` parameter.
    pub bookmarks: bool,
    /// The `sendInitialEvents` parameter.
    pub initial_events: Option<bool>,
    /// The `timeoutSeconds` parameter, if positive.
    pub timeout_seconds: Option<u64>,
    /// Whether `dryRun=All` was given.
    pub dry_run: bool,
    /// The `fieldValidation` parameter. [`parse_query`] defaults it to `Warn`.
    pub validation: FieldValidation,
    /// The `fieldManager` parameter.
    pub manager: String,
    /// The `force` parameter of server-side apply.
    pub force: bool,
    /// The `includeObject` parameter of table requests.
    pub include: IncludeObject,
    /// The `gracePeriodSeconds` parameter of a delete.
    pub grace_period_seconds: Option<i64>,
    /// The `pretty` parameter: whether to indent JSON.
    pub pretty: bool,
}

/// Parses a query string. Unknown parameters are ignored, as in Kubernetes.
///
/// # Errors
/// Returns 400 or 422 for an invalid value or combination of parameters.
pub fn parse_query(method: &Method, raw: &str) -> Result<QueryOptions, Failure> {
    let options_kind = options_kind_for(method);
    let mut parsed = QueryOptions { validation: FieldValidation::Warn, ..QueryOptions::default() };
    // As in Kubernetes, the first value of a repeated parameter counts.
    for (name, value) in form_urlencoded::parse(raw.as_bytes()).collect::<Vec<_>>().into_iter().rev() {
        let value = value.into_owned();
        match name.as_ref() {
            "labelSelector" => parsed.labels = value,
            "fieldSelector" => parsed.fields = value,
            "limit" => parsed.limit = u32::try_from(parse_integer(&name, &value)?.max(0)).unwrap_or(u32::MAX),
            "continue" => parsed.token = value,
            "resourceVersion" => parsed.revision = parse_revision(&value)?,
            "resourceVersionMatch" if !value.is_empty() => parsed.exact = Some(parse_revision_match(&value)?),
            "watch" => parsed.watch = parse_bool(&name, &value).unwrap_or(true),
            "allowWatchBookmarks" => parsed.bookmarks = parse_bool(&name, &value).unwrap_or(true),
            "sendInitialEvents" => parsed.initial_events = Some(parse_bool(&name, &value).unwrap_or(true)),
            "timeoutSeconds" => {
                parsed.timeout_seconds =
                    u64::try_from(parse_integer(&name, &value)?).ok().filter(|seconds| *seconds > 0)
            }
            "dryRun" if !value.is_empty() => parsed.dry_run = parse_dry_run(options_kind, &value)?,
            "fieldValidation" if !value.is_empty() => parsed.validation = parse_field_validation(options_kind, &value)?,
            "fieldManager" => parsed.manager = parse_field_manager(options_kind, value)?,
            "force" => parsed.force = parse_bool(&name, &value)?,
            "includeObject" => parsed.include = IncludeObject::parse(&value).map_err(Failure::bad_request)?,
            "gracePeriodSeconds" => parsed.grace_period_seconds = Some(parse_integer(&name, &value)?),
            "pretty" => parsed.pretty = parse_bool(&name, &value).unwrap_or(true),
            _ => {}
        }
    }
    validate_list_options(&parsed)?;
    Ok(parsed)
}

/// The Kubernetes kind of a read request's options.
const LIST_OPTIONS: &str = "ListOptions";

/// Returns the Kubernetes kind of the options in a request with this method.
fn options_kind_for(method: &Method) -> &'static str {
    match *method {
        Method::POST => "CreateOptions",
        Method::PUT => "UpdateOptions",
        Method::PATCH => "PatchOptions",
        Method::DELETE => "DeleteOptions",
        _ => LIST_OPTIONS,
    }
}

/// Validates combinations of parameters (k8s.io/apimachinery/pkg/apis/meta/internalversion/validation).
fn validate_list_options(parsed: &QueryOptions) -> Result<(), Failure> {
    let forbidden =
        |field: &str, message: &str| Failure::invalid_options(LIST_OPTIONS, &Invalid::forbidden(field, message));
    if parsed.watch {
        if parsed.initial_events.is_some() && parsed.exact.is_none() {
            let message = "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan";
            return Err(forbidden("resourceVersionMatch", message));
        }
        if parsed.exact.is_some() && parsed.initial_events.is_none() {
            return Err(forbidden(
                "resourceVersionMatch",
                "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided",
            ));
        }
        if parsed.exact == Some(true) {
            return Err(forbidden("resourceVersionMatch", "resourceVersionMatch must be NotOlderThan for watch"));
        }
        return Ok(());
    }
    if parsed.initial_events.is_some() {
        return Err(forbidden("sendInitialEvents", "sendInitialEvents is forbidden for list"));
    }
    if parsed.exact.is_some() && parsed.revision == ReadRevision::Newest {
        return Err(forbidden(
            "resourceVersionMatch",
            "resourceVersionMatch is forbidden unless resourceVersion is provided",
        ));
    }
    if parsed.exact == Some(true) && parsed.revision == ReadRevision::Any {
        return Err(forbidden(
            "resourceVersionMatch",
            "resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"",
        ));
    }
    if !parsed.token.is_empty() && matches!(parsed.revision, ReadRevision::At(_)) {
        if parsed.exact.is_some() {
            let message = "resourceVersionMatch is forbidden when continue is provided";
            return Err(forbidden("resourceVersionMatch", message));
        }
        return Err(Failure::bad_request("specifying resource version is not allowed when using continue"));
    }
    Ok(())
}

fn parse_integer(name: &str, value: &str) -> Result<i64, Failure> {
    if value.is_empty() {
        return Ok(0);
    }
    value.parse().map_err(|_| Failure::bad_request(format!("{name}: {value:?} is not an integer")))
}

/// Parses a boolean parameter, ignoring case. As in Kubernetes, a parameter without a value is true.
fn parse_bool(name: &str, value: &str) -> Result<bool, Failure> {
    match value.to_ascii_lowercase().as_str() {
        "" | "true" | "1" | "t" => Ok(true),
        "false" | "0" | "f" => Ok(false),
        _ => Err(Failure::bad_request(format!("{name}: {value:?} must be true or false"))),
    }
}

fn parse_revision(value: &str) -> Result<ReadRevision, Failure> {
    match value {
        "" => Ok(ReadRevision::Newest),
        digits => digits
            .parse()
            .map(|revision| if revision == 0 { ReadRevision::Any } else { ReadRevision::At(revision) })
            .map_err(|_| Failure::bad_request(format!("resourceVersion: {value:?} is not a non-negative integer"))),
    }
}

fn parse_revision_match(value: &str) -> Result<bool, Failure> {
    match value {
        "Exact" => Ok(true),
        "NotOlderThan" => Ok(false),
        _ => {
            let problem = Invalid::not_supported("resourceVersionMatch", value, &["Exact", "NotOlderThan"]);
            Err(Failure::invalid_options(LIST_OPTIONS, &problem))
        }
    }
}

/// Parses a `dryRun` value from a query or from `DeleteOptions`.
///
/// # Errors
/// Returns 422 for any value other than `All`.
pub fn parse_dry_run(options_kind: &str, value: &str) -> Result<bool, Failure> {
    if value == "All" {
        return Ok(true);
    }
    Err(Failure::invalid_options(options_kind, &Invalid::not_supported("dryRun", value, &["All"])))
}

fn parse_field_validation(options_kind: &str, value: &str) -> Result<FieldValidation, Failure> {
    match value {
        "Strict" => Ok(FieldValidation::Strict),
        "Warn" => Ok(FieldValidation::Warn),
        "Ignore" => Ok(FieldValidation::Ignore),
        _ => {
            let problem = Invalid::not_supported("fieldValidation", value, &["Ignore", "Strict", "Warn"]);
            Err(Failure::invalid_options(options_kind, &problem))
        }
    }
}

fn parse_field_manager(options_kind: &str, value: String) -> Result<String, Failure> {
    fields::validate_manager_name(&value).map_err(|problem| Failure::invalid_options(options_kind, &problem))?;
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_get(raw: &str) -> Result<QueryOptions, Failure> {
        parse_query(&Method::GET, raw)
    }

    fn parse_target(raw: &str) -> (String, String, String, String) {
        match parse_path(raw).unwrap() {
            ApiPath::Objects(target) => {
                (target.resource.plural.to_owned(), target.namespace, target.name, target.subresource)
            }
            ApiPath::Document(segments) => panic!("{segments:?}"),
        }
    }

    fn owned_tuple(parts: [&str; 4]) -> (String, String, String, String) {
        let [plural, namespace, name, subresource] = parts.map(str::to_owned);
        (plural, namespace, name, subresource)
    }

    #[test]
    fn parses_namespaced_and_cluster_scoped_paths() {
        for (raw, expected) in [
            ("/api/v1/services", ["services", "", "", ""]),
            ("/api/v1/namespaces/a/services", ["services", "a", "", ""]),
            ("/api/v1/namespaces/a/services/web", ["services", "a", "web", ""]),
            ("/api/v1/namespaces/a/services/web/status", ["services", "a", "web", "status"]),
            ("/api/v1/namespaces", ["namespaces", "", "", ""]),
            ("/api/v1/namespaces/a", ["namespaces", "", "a", ""]),
            ("/api/v1/namespaces/a/status", ["namespaces", "", "a", "status"]),
            ("/api/v1/nodes/n1", ["nodes", "", "n1", ""]),
            ("//api//v1/nodes/n1/", ["nodes", "", "n1", ""]),
            ("/apis/discovery.k8s.io/v1/namespaces/a/endpointslices", ["endpointslices", "a", "", ""]),
        ] {
            assert_eq!(parse_target(raw), owned_tuple(expected), "{raw}");
        }
    }

    #[test]
    fn rejects_unknown_and_unsafe_paths() {
        for raw in [
            "/api/v1/limitranges",
            "/api/v2/services",
            "/apis/apps/v1beta1/deployments",
            "/api/v1/services/web",
            "/api/v1/namespaces/a/nodes",
            "/api/v1/namespaces/a/services/web/log",
            "/api/v1/namespaces/a/services/web/status/more",
        ] {
            assert_eq!(parse_path(raw).unwrap_err().code, 404, "{raw}");
        }
        for raw in [
            "/api/v1/namespaces//services",
            "/apis/autoscaling/v2/namespaces//horizontalpodautoscalers",
            "/api/v1/namespaces/a/services/..",
            "/api/v1/namespaces/%2e%2e/services",
            "/api/v1/namespaces/a%2fb/services",
            "/api/v1/namespaces/a/services/%00",
            "/api/v1/namespaces/%ff/services",
            "/api/v1/namespaces/a/services/%2541",
        ] {
            assert_eq!(parse_path(raw).unwrap_err().code, 400, "{raw}");
        }
    }

    #[test]
    fn parses_queries_like_kubernetes() {
        let parsed = parse_get(
            "labelSelector=a%3Db%2Cc&limit=5&resourceVersion=7&resourceVersionMatch=Exact&unknown=1&pretty=true",
        )
        .unwrap();
        assert_eq!((parsed.labels.as_str(), parsed.limit, parsed.revision), ("a=b,c", 5, ReadRevision::At(7)));
        assert_eq!((parsed.exact, parsed.pretty, parsed.validation), (Some(true), true, FieldValidation::Warn));
        assert_eq!(parse_get("resourceVersion=00").unwrap().revision, ReadRevision::Any);
        let parsed = parse_get("watch=1&allowWatchBookmarks=true&resourceVersion=0&timeoutSeconds=30").unwrap();
        assert_eq!((parsed.watch, parsed.bookmarks, parsed.revision), (true, true, ReadRevision::Any));
        assert_eq!(parsed.timeout_seconds, Some(30));
        assert!(parse_get("watch=true&sendInitialEvents=true&resourceVersionMatch=NotOlderThan").is_ok());
        for (raw, code) in [
            ("limit=x", 400),
            ("force=maybe", 400),
            ("resourceVersion=abc", 400),
            ("dryRun=Some", 422),
            ("fieldValidation=Loose", 422),
            ("resourceVersionMatch=Exact", 422),
            ("resourceVersion=0&resourceVersionMatch=Exact", 422),
            ("watch=true&sendInitialEvents=true", 422),
            ("watch=true&resourceVersionMatch=NotOlderThan", 422),
            ("sendInitialEvents=true&resourceVersion=1&resourceVersionMatch=NotOlderThan", 422),
            ("continue=1:4:a/b&resourceVersion=7", 400),
            ("includeObject=Everything", 400),
        ] {
            assert_eq!(parse_get(raw).unwrap_err().code, code, "{raw}");
        }
        assert_eq!(parse_get(&format!("fieldManager={}", "x".repeat(129))).unwrap_err().code, 422);
    }

    #[test]
    fn invalid_parameter_reports_options_kind_field_and_reason() {
        let list = |field, reason| ("ListOptions", field, reason);
        for (method, raw, (options_kind, field, reason)) in [
            (Method::GET, "resourceVersionMatch=Some", list("resourceVersionMatch", "FieldValueNotSupported")),
            (Method::GET, "resourceVersionMatch=Exact", list("resourceVersionMatch", "FieldValueForbidden")),
            (Method::POST, "dryRun=Some", ("CreateOptions", "dryRun", "FieldValueNotSupported")),
            (Method::PUT, "fieldValidation=Loose", ("UpdateOptions", "fieldValidation", "FieldValueNotSupported")),
            (Method::PATCH, "fieldManager=%00", ("PatchOptions", "fieldManager", "FieldValueInvalid")),
            (Method::DELETE, "dryRun=Some", ("DeleteOptions", "dryRun", "FieldValueNotSupported")),
        ] {
            let failure = parse_query(&method, raw).unwrap_err();
            let prefix = format!("{options_kind}.meta.k8s.io \"\" is invalid: {field}: ");
            assert!(failure.message.starts_with(&prefix), "{}", failure.message);
            let cause = &failure.details["causes"][0];
            assert_eq!(
                (&failure.details["kind"], &failure.details["group"]),
                (&options_kind.into(), &"meta.k8s.io".into())
            );
            assert_eq!((&cause["field"], &cause["reason"]), (&field.into(), &reason.into()), "{method} {raw}");
        }
    }
}
