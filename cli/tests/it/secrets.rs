//! End-to-end tests of who can read Secrets and where their values may appear, with a real TLS cluster.
//!
//! Requires curl.

use crate::common::{Cluster, FAIRLEAD, eventually, run, service, text, write};
use serde_json::{Value, json};
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, Mutex};

const MARKER: &str = "hunter2-marker";
/// The start of the base64 encoding of [`MARKER`].
const ENCODED_MARKER: &str = "aHVudGVyMi1tYXJr";
const SECRETS: &str = "/api/v1/namespaces/team/secrets";

#[track_caller]
fn assert_no_marker(place: &str, content: &str) {
    let leak = content.lines().find(|line| line.contains(MARKER) || line.contains(ENCODED_MARKER));
    assert!(leak.is_none(), "{place} contains the value: {leak:?}");
}

/// Returns a Secret whose value is also in an annotation, as it is after `kubectl apply`.
fn secret(version: u32) -> Value {
    let value = format!("{MARKER}-{version}");
    let annotations = json!({"kubectl.kubernetes.io/last-applied-configuration": value});
    let metadata = json!({"name": "login", "namespace": "team", "annotations": annotations});
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": {"password": value}})
}

/// A user with a certificate for gRPC and a bearer token for REST.
struct User<'a> {
    cluster: &'a Cluster,
    config: PathBuf,
    header: PathBuf,
}

impl<'a> User<'a> {
    /// Creates a user who has `role` in `namespace`, or cluster-wide.
    fn new(cluster: &'a Cluster, name: &str, role: &str, namespace: Option<&str>) -> Self {
        let config = write(cluster.dir.path(), &format!("{name}.yaml"), &cluster.ok(&["user", "create", name], ""));
        let token = eventually("a token", || {
            let output = cluster.run(&["user", "token", "create", name], "");
            output.status.success().then(|| text(&output.stdout))
        });
        let header = write(cluster.dir.path(), &format!("{name}.header"), &format!("Authorization: Bearer {token}"));
        let scope = namespace.map_or_else(Vec::new, |namespace| vec!["-n", namespace]);
        cluster.ok(&[&["auth", "bind", &format!("user:{name}"), "--role", role], &scope[..]].concat(), "");
        Self { cluster, config, header }
    }

    /// Runs `fairlead` in the namespace `team`, and returns whether it succeeded and all that it printed.
    fn cli(&self, arguments: &str, stdin: &str) -> (bool, String) {
        let mut command = Command::new(FAIRLEAD);
        command.arg("--config").arg(&self.config).args(["-n", "team"]).args(arguments.split(' '));
        let output = run(&mut command, stdin);
        (output.status.success(), text(&output.stdout) + &text(&output.stderr))
    }

    /// Sends a request, and returns the status code and the body.
    fn rest(&self, method: &str, path: &str, body: Option<(&str, &Value)>) -> (u16, String) {
        let mut command = Command::new("curl");
        command.args(["-sS", "-m", "60", "--noproxy", "*", "-w", "%{http_code}", "-X", method, "--cacert"]);
        command.arg(self.cluster.data_dir(0).join("pki/client-ca.pem"));
        command.arg("-H").arg(format!("@{}", self.header.display()));
        if let Some((media_type, body)) = body {
            command.arg("-H").arg(format!("Content-Type: application/{media_type}"));
            command.arg("--data-binary").arg(body.to_string());
        }
        let mut output = text(&run(command.arg(format!("https://{}{path}", self.cluster.https(0))), "").stdout);
        (output.split_off(output.len() - 3).parse().unwrap(), output)
    }

    fn review(&self, plural: &str, spec: &Value) -> Value {
        let path = format!("/apis/authorization.k8s.io/v1/{plural}");
        let (_, response) = self.rest("POST", &path, Some(("json", &json!({"spec": spec}))));
        serde_json::from_str::<Value>(&response).unwrap()["status"].take()
    }

    fn can_get(&self, resource: &str) -> bool {
        let attributes = json!({"verb": "get", "namespace": "team", "resource": resource});
        self.review("selfsubjectaccessreviews", &json!({"resourceAttributes": attributes}))["allowed"] == true
    }
}

/// Creates the namespace and two versions of the Secret, and returns the revision of the first.
fn create_secret(cluster: &Cluster) -> String {
    cluster.ok(&["create", "ns", "team"], "");
    eventually("the Secret is created", || {
        cluster.run(&["apply", "-f", "-"], &secret(1).to_string()).status.success().then_some(())
    });
    let revision =
        cluster.ok(&["-n", "team", "get", "secret", "login", "-o", "jsonpath={.metadata.resourceVersion}"], "");
    cluster.ok(&["apply", "-f", "-"], &secret(2).to_string());
    revision.trim().to_owned()
}

#[test]
fn viewers_cannot_read_secrets_by_any_route() {
    let cluster = Cluster::start_secure(1, &[]);
    let revision = create_secret(&cluster);
    let config_map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "settings"}});
    cluster.ok(&["-n", "team", "apply", "-f", "-"], &config_map.to_string());
    let (viewer, editor) =
        (User::new(&cluster, "vera", "viewer", None), User::new(&cluster, "ed", "editor", Some("team")));
    let manifest = secret(2).to_string();
    for arguments in [
        "get secret login -o yaml",
        "get secrets -A -o yaml",
        "get secrets -w",
        &format!("get secret login --revision {revision} -o yaml"),
        "describe secret login",
        "history secret login",
        &format!("diff secret login --revision {revision}"),
        "diff -f -",
        &format!("rollback secret login --to-revision {revision} --dry-run=client -o yaml"),
        "apply -f - --dry-run=server -o yaml",
        "delete secret login --dry-run=server",
        &format!("snapshot save {}", cluster.dir.path().join("denied").display()),
    ] {
        let (succeeded, output) = viewer.cli(arguments, &manifest);
        assert!(!succeeded && output.contains("does not have the"), "{arguments}: {output}");
        assert_no_marker(arguments, &output);
    }
    let (object, dry_run) = (format!("{SECRETS}/login"), format!("{SECRETS}/login?dryRun=All&fieldManager=test"));
    let guess = json!([{"op": "test", "path": "/data/password", "value": "YQ=="}]);
    for (method, path, body) in [
        ("GET", object.as_str(), None),
        ("GET", SECRETS, None),
        ("GET", "/api/v1/secrets?watch=1", None),
        ("PATCH", dry_run.as_str(), Some(("merge-patch+json", &json!({})))),
        ("PATCH", dry_run.as_str(), Some(("json-patch+json", &guess))),
        ("PATCH", dry_run.as_str(), Some(("apply-patch+yaml", &secret(3)))),
        ("PUT", dry_run.as_str(), Some(("json", &secret(3)))),
        ("DELETE", object.as_str(), None),
        ("DELETE", SECRETS, None),
    ] {
        let (code, response) = viewer.rest(method, path, body);
        assert_eq!(code, 403, "{method} {path}: {response}");
        assert_no_marker(path, &response);
    }
    // Events and other kinds are readable, and say nothing about the Secret.
    for output in [
        viewer.cli("get events", "").1,
        viewer.cli("get all,configmaps -o yaml", "").1,
        viewer.rest("GET", "/api/v1/events", None).1,
        viewer.rest("GET", "/apis/events.k8s.io/v1/events", None).1,
    ] {
        assert!(output.contains("settings") && !output.contains("login"), "{output}");
    }
    assert_eq!(["configmaps", "secrets", "*"].map(|resource| viewer.can_get(resource)), [true, false, false]);
    let rules = viewer.review("selfsubjectrulesreviews", &json!({"namespace": "team"}));
    let core = rules["resourceRules"].as_array().unwrap().iter().find(|rule| rule["apiGroups"] == json!([""]));
    let readable = core.unwrap()["resources"].to_string();
    assert!(readable.contains("configmaps") && !readable.contains("secrets") && !readable.contains('*'), "{rules}");
    // An editor reads them, but only in the namespace of the binding.
    assert!(editor.can_get("secrets") && editor.cli("get secret login -o yaml", "").1.contains(ENCODED_MARKER));
    assert!(editor.rest("GET", &format!("{SECRETS}?fieldSelector=type=Opaque"), None).1.contains(ENCODED_MARKER));
    assert_no_marker("other types", &editor.rest("GET", &format!("{SECRETS}?fieldSelector=type=other"), None).1);
    assert_eq!(editor.rest("GET", "/api/v1/secrets", None).0, 403);
    // A new namespace of the same name does not expose the old Secret to a viewer who becomes its editor.
    cluster.ok(&["delete", "ns", "team"], "");
    cluster.ok(&["create", "ns", "team"], "");
    cluster.ok(&["auth", "bind", "user:vera", "--role", "editor", "-n", "team"], "");
    let old = format!("{SECRETS}?resourceVersion={revision}");
    for output in [
        viewer.cli(&format!("get secret login --revision {revision} -o yaml"), "").1,
        viewer.rest("GET", &format!("{old}&resourceVersionMatch=Exact"), None).1,
        viewer.rest("GET", &format!("{old}&watch=1&timeoutSeconds=1"), None).1,
        viewer.rest("DELETE", &object, None).1,
    ] {
        assert_no_marker("the earlier namespace's history", &output);
    }
}

/// Starts an OTLP/HTTP collector that keeps the bodies it receives. Returns them and its URL.
fn start_collector(runtime: &tokio::runtime::Runtime) -> (Arc<Mutex<Vec<u8>>>, String) {
    use http_body_util::BodyExt as _;
    let received = Arc::<Mutex<Vec<u8>>>::default();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let (url, bodies) = (format!("http://{}", listener.local_addr().unwrap()), received.clone());
    let collect = hyper::service::service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
        let bodies = bodies.clone();
        async move {
            let body = request.into_body().collect().await?.to_bytes();
            bodies.lock().unwrap().extend_from_slice(&body);
            Ok::<_, hyper::Error>(hyper::Response::new(String::new()))
        }
    });
    runtime.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let stream = hyper_util::rt::TokioIo::new(stream);
            tokio::spawn(hyper::server::conn::http1::Builder::new().serve_connection(stream, collect.clone()));
        }
    });
    (received, url)
}

#[test]
fn secret_values_stay_out_of_logs_traces_bundles_and_diffs() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (traces, url) = start_collector(&runtime);
    let mut cluster = Cluster::prepare_secure(2, &[]);
    let variables = [
        ("FAIRLEAD_LOG", "trace"),
        ("OTEL_EXPORTER_OTLP_ENDPOINT", url.as_str()),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf"),
    ];
    cluster.env_vars = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    cluster.start_all();
    let revision = create_secret(&cluster);
    let editor = User::new(&cluster, "ed", "editor", Some("team"));
    assert_eq!(editor.rest("PUT", &format!("{SECRETS}/login"), Some(("json", &secret(3)))).0, 200);
    for (field, value) in [
        ("data", json!({"password": MARKER})),
        ("data", json!(MARKER)),
        ("stringData", json!([MARKER])),
        ("stringData", json!({format!("password={MARKER}"): MARKER})),
        ("type", json!("kubernetes.io/dockerconfigjson")),
    ] {
        let mut invalid = secret(4);
        invalid["stringData"][".dockerconfigjson"] = MARKER.into();
        invalid[field] = value;
        let (succeeded, output) = editor.cli("apply -f -", &invalid.to_string());
        let (code, response) = editor.rest("PUT", &format!("{SECRETS}/login"), Some(("json", &invalid)));
        assert!(!succeeded && code >= 400, "{invalid}: {output} {response}");
        assert_no_marker("an error", &(output + &response));
    }
    let failed_test = json!([{"op": "test", "path": "/data/password", "value": "eA=="}]);
    let mut not_a_map = secret(4);
    not_a_map["stringData"] = MARKER.into();
    for (media_type, patch) in [
        ("json-patch+json", &failed_test),
        ("json-patch+json", &json!([{"op": "copy", "from": "/data/password", "path": "/kind"}])),
        ("strategic-merge-patch+json", &json!({"data": {"$patch": MARKER}})),
        ("apply-patch+yaml", &not_a_map),
    ] {
        let (code, response) =
            editor.rest("PATCH", &format!("{SECRETS}/login?fieldManager=t"), Some((media_type, patch)));
        assert!(code >= 400, "{patch}: {response}");
        assert_no_marker("a failed patch", &response);
    }
    for patch in [failed_test.to_string(), format!("data:\n\tpassword:\"{MARKER}\n[")] {
        let (succeeded, output) = editor.cli(&format!("patch secret login --type json -p {patch}"), "");
        assert!(!succeeded, "{patch}: {output}");
        assert_no_marker("a failed patch", &output);
    }
    for arguments in [
        "history secret login",
        "history secret login -o yaml",
        &format!("diff secret login --revision {revision}"),
        "diff -f -",
        "describe secret login",
    ] {
        let (_, output) = editor.cli(arguments, &secret(5).to_string());
        assert!(output.contains("password"), "{arguments}: {output}");
        assert_no_marker(arguments, &output);
    }
    assert_no_marker("the debug bundle", &cluster.ok(&["debug", "-f", "-"], ""));
    // Spans are exported in order, so those of the Secret's writes have arrived once a later one has.
    cluster.ok(&["apply", "-f", "-"], &service("last"));
    cluster.ok(&["delete", "service", "last"], "");
    let received = || text(&traces.lock().unwrap());
    eventually("the last span is exported", || received().contains("Objects/Delete").then_some(()));
    assert_no_marker("a trace", &received());
    let read = |path: PathBuf| text(&std::fs::read(path).unwrap());
    let audit_log = [0, 1].map(|index| read(cluster.data_dir(index).join("audit.log"))).concat();
    assert!(audit_log.contains("secrets/team/login") && audit_log.contains("InvalidArgument"), "{audit_log}");
    assert_no_marker("the audit log", &audit_log);
    for server in cluster.servers.iter().flatten() {
        let log = read(server.log.clone());
        assert!(log.contains("TRACE"));
        assert_no_marker("a server's log", &log);
    }
}

#[test]
fn audit_log_has_denied_reads_and_dry_runs_but_no_copied_value() {
    let cluster = Cluster::start_secure(1, &[]);
    create_secret(&cluster);
    let (viewer, editor) = (User::new(&cluster, "eye", "viewer", None), User::new(&cluster, "pen", "editor", None));
    let read_log = || std::fs::read_to_string(cluster.data_dir(0).join("audit.log")).unwrap();
    let only_line_of = |request: &dyn Fn()| -> Value {
        let logged_bytes = read_log().len();
        request();
        let lines = read_log().split_off(logged_bytes);
        serde_json::from_str(&lines).unwrap_or_else(|error| panic!("{error}: {lines}"))
    };
    let login = format!("{SECRETS}/login");
    for (method, path, rpc, object) in [
        ("GET", login.clone(), "Get", "secrets/team/login"),
        ("GET", SECRETS.to_owned(), "List", "secrets/team/"),
        ("GET", format!("{SECRETS}?watch=true"), "Watch", "secrets/team/"),
        ("DELETE", login.clone(), "Delete", "secrets/team/login"),
    ] {
        let line = only_line_of(&|| assert_eq!(viewer.rest(method, &path, None).0, 403));
        assert!(line["rpc"] == rpc && line["object"] == object && line["outcome"] == "PermissionDenied", "{line}");
    }
    for field in ["/type", "/metadata/uid", "/metadata/name", "/metadata/namespace", "/metadata/generateName"] {
        let patch = json!([{"op": "copy", "from": "/data/password", "path": field}]);
        editor.cli(&format!("patch secret login --type json -p {patch}"), "");
        editor.rest("PATCH", &login, Some(("json-patch+json", &patch)));
    }
    assert!(read_log().contains("InvalidArgument"));
    assert_no_marker("the audit log", &read_log());
    for line in [
        only_line_of(&|| assert!(editor.cli("delete secret login --dry-run=server", "").0)),
        only_line_of(&|| assert_eq!(editor.rest("DELETE", &format!("{login}?dryRun=All"), None).0, 200)),
    ] {
        assert!(line["dryRun"] == true && line["outcome"] == "ok" && line["revision"] == 0, "{line}");
    }
    let line = only_line_of(&|| assert!(editor.cli("delete secret login", "").0));
    assert!(line["dryRun"].is_null() && line["revision"] != 0, "{line}");
}
