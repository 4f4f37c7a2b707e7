//! Parses request paths and queries according to the Kubernetes API conventions. Pure. The work is bounded by the size
//! of the request head, and malformed input is rejected rather than guessed at.

use crate::kube::failure::Failure;
use axum::http::Method;
use fairlead_kube::fields;
use fairlead_kube::kinds;
use fairlead_kube::table::Include;
use fairlead_proto::model::Invalid;
use fairlead_proto::v1::FieldValidation;
use percent_encoding::percent_decode_str;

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
pub enum Path {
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
pub fn path(raw: &str) -> Result<Path, Failure> {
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
    let words: Vec<&str> = segments.iter().map(String::as_str).collect();
    let (group, version, rest) = match words.as_slice() {
        ["api", version, rest @ ..] if !rest.is_empty() => ("", *version, rest),
        ["apis", group, version, rest @ ..] if !rest.is_empty() => (*group, *version, rest),
        _ => return Ok(Path::Document(segments)),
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
    Ok(Path::Objects(Target { resource, namespace, name, subresource }))
}

/// The `resourceVersion` parameter of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Revision {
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
pub struct Asked {
    /// The `labelSelector` parameter.
    pub labels: String,
    /// The `fieldSelector` parameter.
    pub fields: String,
    /// The `limit` parameter: the page size, or 0 for no limit.
    pub limit: u32,
    /// The `continue` parameter: the token for the next page.
    pub token: String,
    /// The `resourceVersion` parameter.
    pub revision: Revision,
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
    pub include: Include,
    /// The `gracePeriodSeconds` parameter of a delete.
    pub grace_period_seconds: Option<i64>,
    /// The `pretty` parameter: whether to indent JSON.
    pub pretty: bool,
}

/// Parses a query string. Unknown parameters are ignored, as in Kubernetes.
///
/// # Errors
/// Returns 400 or 422 for an invalid value or combination of parameters.
pub fn query(method: &Method, raw: &str) -> Result<Asked, Failure> {
    let options = options_of(method);
    let mut asked = Asked { validation: FieldValidation::Warn, ..Asked::default() };
    for (name, value) in form_urlencoded::parse(raw.as_bytes()) {
        let value = value.into_owned();
        match name.as_ref() {
            "labelSelector" => asked.labels = value,
            "fieldSelector" => asked.fields = value,
            "limit" => asked.limit = u32::try_from(number(&name, &value)?.max(0)).unwrap_or(u32::MAX),
            "continue" => asked.token = value,
            "resourceVersion" => asked.revision = revision(&value)?,
            "resourceVersionMatch" if !value.is_empty() => asked.exact = Some(matching(&value)?),
            "watch" => asked.watch = flag(&name, &value)?,
            "allowWatchBookmarks" => asked.bookmarks = flag(&name, &value)?,
            "sendInitialEvents" => asked.initial_events = Some(flag(&name, &value)?),
            "timeoutSeconds" => {
                asked.timeout_seconds = u64::try_from(number(&name, &value)?).ok().filter(|time| *time > 0)
            }
            "dryRun" if !value.is_empty() => asked.dry_run = dry_run(options, &value)?,
            "fieldValidation" if !value.is_empty() => asked.validation = validation(options, &value)?,
            "fieldManager" => asked.manager = manager(options, value)?,
            "force" => asked.force = flag(&name, &value)?,
            "includeObject" => asked.include = Include::parse(&value).map_err(Failure::bad_request)?,
            "gracePeriodSeconds" => asked.grace_period_seconds = Some(number(&name, &value)?),
            "pretty" => asked.pretty = flag(&name, &value).unwrap_or(true),
            _ => {}
        }
    }
    check(&asked)?;
    Ok(asked)
}

/// The Kubernetes kind of a read request's options.
const LIST_OPTIONS: &str = "ListOptions";

/// Returns the Kubernetes kind of the options in a request with this method.
fn options_of(method: &Method) -> &'static str {
    match *method {
        Method::POST => "CreateOptions",
        Method::PUT => "UpdateOptions",
        Method::PATCH => "PatchOptions",
        Method::DELETE => "DeleteOptions",
        _ => LIST_OPTIONS,
    }
}

/// Validates combinations of parameters (k8s.io/apimachinery/pkg/apis/meta/internalversion/validation).
fn check(asked: &Asked) -> Result<(), Failure> {
    let forbidden = |field: &str, why: &str| Failure::invalid_options(LIST_OPTIONS, &Invalid::forbidden(field, why));
    if asked.watch {
        if asked.initial_events.is_some() && asked.exact.is_none() {
            let why = "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan";
            return Err(forbidden("sendInitialEvents", why));
        }
        if asked.exact.is_some() && asked.initial_events.is_none() {
            return Err(forbidden(
                "resourceVersionMatch",
                "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided",
            ));
        }
        if asked.exact == Some(true) {
            return Err(forbidden("resourceVersionMatch", "resourceVersionMatch must be NotOlderThan for watch"));
        }
        return Ok(());
    }
    if asked.initial_events.is_some() {
        return Err(forbidden("sendInitialEvents", "sendInitialEvents is forbidden for list"));
    }
    if asked.exact.is_some() && asked.revision == Revision::Newest {
        return Err(forbidden(
            "resourceVersionMatch",
            "resourceVersionMatch is forbidden unless resourceVersion is provided",
        ));
    }
    if asked.exact == Some(true) && asked.revision == Revision::Any {
        return Err(forbidden(
            "resourceVersionMatch",
            "resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"",
        ));
    }
    if !asked.token.is_empty() && matches!(asked.revision, Revision::At(_)) {
        return Err(Failure::bad_request("specifying resource version is not allowed when using continue"));
    }
    Ok(())
}

fn number(name: &str, value: &str) -> Result<i64, Failure> {
    if value.is_empty() {
        return Ok(0);
    }
    value.parse().map_err(|_| Failure::bad_request(format!("{name}: {value:?} is not an integer")))
}

/// Parses a boolean parameter, ignoring case. As in Kubernetes, a parameter without a value is true.
fn flag(name: &str, value: &str) -> Result<bool, Failure> {
    match value.to_ascii_lowercase().as_str() {
        "" | "true" | "1" | "t" => Ok(true),
        "false" | "0" | "f" => Ok(false),
        _ => Err(Failure::bad_request(format!("{name}: {value:?} must be true or false"))),
    }
}

fn revision(value: &str) -> Result<Revision, Failure> {
    match value {
        "" => Ok(Revision::Newest),
        digits => digits.parse().map(|at| if at == 0 { Revision::Any } else { Revision::At(at) }).map_err(|_| {
            let problem = Invalid::invalid("resourceVersion", value, "must be a non-negative integer");
            Failure::invalid_options(LIST_OPTIONS, &problem)
        }),
    }
}

fn matching(value: &str) -> Result<bool, Failure> {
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
pub fn dry_run(options: &str, value: &str) -> Result<bool, Failure> {
    if value == "All" {
        return Ok(true);
    }
    Err(Failure::invalid_options(options, &Invalid::not_supported("dryRun", value, &["All"])))
}

fn validation(options: &str, value: &str) -> Result<FieldValidation, Failure> {
    match value {
        "Strict" => Ok(FieldValidation::Strict),
        "Warn" => Ok(FieldValidation::Warn),
        "Ignore" => Ok(FieldValidation::Ignore),
        _ => {
            let problem = Invalid::not_supported("fieldValidation", value, &["Ignore", "Strict", "Warn"]);
            Err(Failure::invalid_options(options, &problem))
        }
    }
}

fn manager(options: &str, value: String) -> Result<String, Failure> {
    fields::check_manager(&value).map_err(|problem| Failure::invalid_options(options, &problem))?;
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn get(raw: &str) -> Result<Asked, Failure> {
        query(&Method::GET, raw)
    }

    fn objects(raw: &str) -> (String, String, String, String) {
        match path(raw).unwrap() {
            Path::Objects(target) => {
                (target.resource.plural.to_owned(), target.namespace, target.name, target.subresource)
            }
            Path::Document(segments) => panic!("{segments:?}"),
        }
    }

    fn of(parts: [&str; 4]) -> (String, String, String, String) {
        let [plural, namespace, name, subresource] = parts.map(str::to_owned);
        (plural, namespace, name, subresource)
    }

    #[test]
    fn parses_namespaced_and_cluster_scoped_paths() {
        for (raw, wanted) in [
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
            assert_eq!(objects(raw), of(wanted), "{raw}");
        }
    }

    #[test]
    fn rejects_unknown_and_unsafe_paths() {
        for raw in [
            "/api/v1/secrets",
            "/api/v2/services",
            "/apis/apps/v1/deployments",
            "/api/v1/services/web",
            "/api/v1/namespaces/a/nodes",
            "/api/v1/namespaces/a/services/web/log",
            "/api/v1/namespaces/a/services/web/status/more",
        ] {
            assert_eq!(path(raw).unwrap_err().code, 404, "{raw}");
        }
        for raw in [
            "/api/v1/namespaces/a/services/..",
            "/api/v1/namespaces/%2e%2e/services",
            "/api/v1/namespaces/a%2fb/services",
            "/api/v1/namespaces/a/services/%00",
            "/api/v1/namespaces/%ff/services",
            "/api/v1/namespaces/a/services/%2541",
        ] {
            assert_eq!(path(raw).unwrap_err().code, 400, "{raw}");
        }
    }

    #[test]
    fn parses_queries_like_kubernetes() {
        let asked =
            get("labelSelector=a%3Db%2Cc&limit=5&resourceVersion=7&resourceVersionMatch=Exact&unknown=1&pretty=true")
                .unwrap();
        assert_eq!((asked.labels.as_str(), asked.limit, asked.revision), ("a=b,c", 5, Revision::At(7)));
        assert_eq!((asked.exact, asked.pretty, asked.validation), (Some(true), true, FieldValidation::Warn));
        assert_eq!(get("resourceVersion=00").unwrap().revision, Revision::Any);
        let asked = get("watch=1&allowWatchBookmarks=true&resourceVersion=0&timeoutSeconds=30").unwrap();
        assert_eq!((asked.watch, asked.bookmarks, asked.revision), (true, true, Revision::Any));
        assert_eq!(asked.timeout_seconds, Some(30));
        assert!(get("watch=true&sendInitialEvents=true&resourceVersionMatch=NotOlderThan").is_ok());
        for (raw, code) in [
            ("limit=x", 400),
            ("watch=maybe", 400),
            ("resourceVersion=abc", 422),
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
            assert_eq!(get(raw).unwrap_err().code, code, "{raw}");
        }
        assert_eq!(get(&format!("fieldManager={}", "x".repeat(129))).unwrap_err().code, 422);
    }

    #[test]
    fn invalid_parameter_reports_options_kind_field_and_reason() {
        let list = |field, reason| ("ListOptions", field, reason);
        for (method, raw, (options, field, reason)) in [
            (Method::GET, "resourceVersionMatch=Some", list("resourceVersionMatch", "FieldValueNotSupported")),
            (Method::GET, "resourceVersionMatch=Exact", list("resourceVersionMatch", "FieldValueForbidden")),
            (Method::DELETE, "resourceVersion=x", list("resourceVersion", "FieldValueInvalid")),
            (Method::POST, "dryRun=Some", ("CreateOptions", "dryRun", "FieldValueNotSupported")),
            (Method::PUT, "fieldValidation=Loose", ("UpdateOptions", "fieldValidation", "FieldValueNotSupported")),
            (Method::PATCH, "fieldManager=%00", ("PatchOptions", "fieldManager", "FieldValueInvalid")),
            (Method::DELETE, "dryRun=Some", ("DeleteOptions", "dryRun", "FieldValueNotSupported")),
        ] {
            let failure = query(&method, raw).unwrap_err();
            let start = format!("{options}.meta.k8s.io \"\" is invalid: {field}: ");
            assert!(failure.message.starts_with(&start), "{}", failure.message);
            let cause = &failure.details["causes"][0];
            assert_eq!((&failure.details["kind"], &failure.details["group"]), (&options.into(), &"meta.k8s.io".into()));
            assert_eq!((&cause["field"], &cause["reason"]), (&field.into(), &reason.into()), "{method} {raw}");
        }
    }
}
