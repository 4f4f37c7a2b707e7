//! The HTTP half of the access table: every verb of every served resource, and the other routes. Requires curl.

use crate::common::{Cluster, run, text, write};
use fairlead_kube::kinds::{Kind, kinds};
use fairlead_proto::tls::Credentials;
use std::process::Command;

/// Every authenticated caller. See [`super::ALLOWED_CALLERS`] for the letters.
const AUTHENTICATED: &str = "owmstvdeqa";

/// Returns who may read `resource` and who may write it. A namespaced resource is in the namespace `team`.
fn allowed_callers(resource: &str) -> (&'static str, &'static str) {
    match resource {
        "configmaps"
        | "cronjobs"
        | "daemonsets"
        | "deployments"
        | "endpoints"
        | "endpointslices"
        | "events"
        | "horizontalpodautoscalers"
        | "ingresses"
        | "jobs"
        | "leases"
        | "networkpolicies"
        | "persistentvolumeclaims"
        | "poddisruptionbudgets"
        | "pods"
        | "replicasets"
        | "replicationcontrollers"
        | "rolebindings"
        | "roles"
        | "serviceaccounts"
        | "services"
        | "statefulsets" => ("tvdeqa", "deqa"),
        "secrets" => ("deqa", "deqa"),
        "resourcequotas" => ("tvdeqa", "a"),
        "clusterrolebindings"
        | "clusterroles"
        | "ingressclasses"
        | "ipaddresses"
        | "namespaces"
        | "nodes"
        | "persistentvolumes"
        | "servicecidrs" => ("vea", "ea"),
        "customresourcedefinitions" => (AUTHENTICATED, ""),
        "addresspools" => ("vea", "a"),
        "selfsubjectaccessreviews" | "selfsubjectreviews" | "selfsubjectrulesreviews" => ("", AUTHENTICATED),
        _ => panic!("{resource} is missing from the table of allowed callers"),
    }
}

#[derive(Debug)]
struct Route {
    method: &'static str,
    url: String,
    allowed: String,
}

impl Route {
    /// Creates a route on which a bearer token grants the same as its user's certificate.
    fn new(method: &'static str, url: String, allowed: &str) -> Self {
        Self { method, url, allowed: format!("{allowed}{}", allowed.to_uppercase()) }
    }
}

fn resource_routes(server: &str, kind: &Kind) -> Vec<Route> {
    let (readers, writers) = allowed_callers(kind.plural);
    let root = format!("{server}/{}/{}", if kind.group.is_empty() { "api" } else { "apis" }, kind.api_version());
    let collection = format!("{root}{}/{}", if kind.namespaced { "/namespaces/team" } else { "" }, kind.plural);
    let route = |verb: &str, collection: &str, subresource: &str, readers: &str| {
        let object = format!("{collection}/x{subresource}");
        match verb {
            "get" => Route::new("GET", object, readers),
            "list" => Route::new("GET", collection.to_owned(), readers),
            "watch" => Route::new("GET", format!("{collection}?watch=true&timeoutSeconds=1"), readers),
            "create" => Route::new("POST", format!("{collection}?dryRun=All"), writers),
            "update" => Route::new("PUT", format!("{object}?dryRun=All"), writers),
            "patch" => Route::new("PATCH", format!("{object}?dryRun=All"), writers),
            "delete" => Route::new("DELETE", format!("{object}?dryRun=All"), writers),
            "deletecollection" => Route::new("DELETE", format!("{collection}?dryRun=All&labelSelector=x"), writers),
            _ => panic!("{verb} is missing from the table of verbs"),
        }
    };
    let mut routes: Vec<Route> = kind.verbs.iter().map(|verb| route(verb, &collection, "", readers)).collect();
    for subresource in kind.subresources {
        let suffix = format!("/{}", subresource.name);
        routes.extend(subresource.verbs.iter().map(|verb| route(verb, &collection, &suffix, readers)));
    }
    // A role in one namespace allows nothing in all namespaces.
    let cluster_readers = readers.replace(['t', 'd', 'q'], "");
    for verb in ["list", "watch"].into_iter().filter(|verb| kind.namespaced && kind.can(verb)) {
        routes.push(route(verb, &format!("{root}/{}", kind.plural), "", &cluster_readers));
    }
    routes
}

fn routes(cluster: &Cluster) -> Vec<Route> {
    let (server, metrics) = (format!("https://{}", cluster.https(0)), format!("https://{}", cluster.metrics(0)));
    let mut routes: Vec<Route> = kinds().iter().flat_map(|kind| resource_routes(&server, kind)).collect();
    let mut get = |path: &str, allowed: &str| routes.push(Route::new("GET", format!("{server}{path}"), allowed));
    for path in ["/", "/api", "/api/v1", "/apis", "/apis/apps", "/apis/apps/v1", "/openapi/v2", "/openapi/v3"] {
        get(path, AUTHENTICATED);
    }
    get("/api/v1/namespaces/default/services/kubernetes", "stvdeqa");
    get("/api/v1/namespaces/team", "tvdeqa");
    get("/version", &format!("n{AUTHENTICATED}"));
    for path in ["/livez", "/healthz", "/readyz"] {
        get(path, &format!("nx{AUTHENTICATED}"));
    }
    // The metrics port accepts no bearer tokens.
    for path in ["/metrics", "/sd/prometheus"] {
        routes.push(Route { method: "GET", url: format!("{metrics}{path}"), allowed: AUTHENTICATED.to_owned() });
    }
    routes
}

/// Requests every route as the identity `letter`, and returns the responses that differ from the table.
pub(super) fn wrong_responses(cluster: &Cluster, letter: char, credentials: &Credentials, token: &str) -> Vec<String> {
    let file = |name: &str, content: &str| write(cluster.dir.path(), name, content).display().to_string();
    let mut common = format!(
        "silent\nnoproxy = *\nmax-time = 60\noutput = /dev/null\ncacert = {}\n",
        file("ca.pem", &credentials.ca)
    );
    if !credentials.certificate.is_empty() {
        common +=
            &format!("cert = {}\n", file("caller.pem", &format!("{}{}", credentials.certificate, credentials.key)));
    }
    if !token.is_empty() {
        common += &format!("header = \"Authorization: Bearer {token}\"\n");
    }
    let routes = routes(cluster);
    let request = |(index, Route { method, url, .. }): (usize, &Route)| {
        let body = |media_type: &str| {
            format!("header = \"Content-Type: application/{media_type}\"\ndata = {{\"metadata\":{{\"name\":\"x\"}}}}\n")
        };
        let body = match *method {
            "POST" | "PUT" => body("json"),
            "PATCH" => body("merge-patch+json"),
            _ => String::new(),
        };
        format!("{common}{body}request = {method}\nurl = {url}\nwrite-out = \"{index} %{{http_code}}\\n\"\n")
    };
    let config = routes.iter().enumerate().map(request).collect::<Vec<_>>().join("next\n");
    // In parallel, because each watch takes a second.
    let mut curl = Command::new("curl");
    let output = run(curl.args(["--parallel", "--parallel-max", "24", "--config", &file("requests", &config)]), "");
    let responses = text(&output.stdout);
    assert_eq!(responses.lines().count(), routes.len(), "{}", text(&output.stderr));
    let check = |line: &str| {
        let (index, code) = line.split_once(' ').unwrap();
        let (route, code) = (&routes[index.parse::<usize>().unwrap()], code.parse::<u16>().unwrap());
        let is_right = match (route.allowed.contains(letter), letter) {
            // The object may be missing or invalid.
            (true, _) => matches!(code, 200 | 201 | 400 | 404 | 422),
            (false, 'n' | 'X') => code == 401,
            (false, _) => matches!(code, 401 | 403),
        };
        (!is_right).then(|| format!("{letter} got {code} for {route:?}"))
    };
    responses.lines().filter_map(check).collect()
}
