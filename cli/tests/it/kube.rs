//! Tests the Kubernetes-compatible REST API at the HTTP level: the behaviour that clients rely on, and the rejection of
//! malformed requests.
//!
//! Requires curl.

use crate::common::{Cluster, FAIRLEAD, eventually, run, service, text, write};
use serde_json::{Value, json};
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Stdio};

/// The parts of an HTTP request other than its path. Empty fields are omitted, and the method defaults to GET.
#[derive(Default)]
struct Request<'a> {
    method: &'a str,
    media_type: &'a str,
    accept: &'a str,
    body: Vec<u8>,
}

/// A curl-based client for the REST API at the given address.
struct RestClient(String);

impl RestClient {
    fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.0)
    }

    fn send(&self, path: &str, request: &Request<'_>) -> (u16, Vec<u8>) {
        let method = if request.method.is_empty() { "GET" } else { request.method };
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--path-as-is", "-g", "--max-time", "60", "-X", method, "-w", "\n%{http_code}"]);
        for (header, value) in [("Content-Type", request.media_type), ("Accept", request.accept)] {
            if !value.is_empty() {
                curl.args(["-H", &format!("{header}: {value}")]);
            }
        }
        if !request.body.is_empty() {
            curl.args(["-H", "Expect:", "--data-binary", "@-"]);
        }
        curl.arg(self.url(path)).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = curl.spawn().unwrap();
        // Ignore write errors: the server rejects an oversized body without reading all of it.
        let _ = child.stdin.take().unwrap().write_all(&request.body);
        let output = child.wait_with_output().unwrap();
        let last_newline = output.stdout.iter().rposition(|byte| *byte == b'\n').unwrap();
        let code = text(&output.stdout[last_newline + 1..]).parse().unwrap();
        (code, output.stdout[..last_newline].to_vec())
    }

    fn json(&self, path: &str, request: &Request<'_>) -> (u16, Value) {
        let (code, body) = self.send(path, request);
        (code, serde_json::from_slice(&body).unwrap_or_else(|_| panic!("{path}: {code} {}", text(&body))))
    }

    fn get(&self, path: &str) -> (u16, Value) {
        self.json(path, &Request::default())
    }

    fn write(&self, method: &str, path: &str, media_type: &str, body: Vec<u8>) -> (u16, Value) {
        self.json(path, &Request { method, media_type, body, ..Request::default() })
    }

    fn watch(&self, query: &str) -> Watch {
        self.watch_at(SERVICES, query)
    }

    fn watch_at(&self, path: &str, query: &str) -> Watch {
        let mut curl = Command::new("curl");
        curl.args(["-sSN", "--max-time", "60", &self.url(&format!("{path}?watch=true&{query}"))]);
        let mut child = curl.stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap());
        Watch { child, lines }
    }
}

struct Watch {
    child: Child,
    lines: BufReader<std::process::ChildStdout>,
}

impl Watch {
    /// Returns the next event's type, object name and revision.
    fn next(&mut self) -> (String, String, u64) {
        let event = self.event().expect("the watch ended unexpectedly");
        let field = |pointer: &str| event.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned();
        let revision = field("/object/metadata/resourceVersion").parse().unwrap_or(0);
        (field("/type"), field("/object/metadata/name"), revision)
    }

    /// Returns the next event as JSON, or `None` if the watch has ended.
    fn event(&mut self) -> Option<Value> {
        let mut line = String::new();
        (self.lines.read_line(&mut line).unwrap() > 0).then(|| serde_json::from_str(&line).unwrap())
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

const SERVICES: &str = "/api/v1/namespaces/default/services";

fn manifest(name: &str) -> Vec<u8> {
    json!({"metadata": {"name": name, "labels": {"app": name}}, "spec": {"ports": [{"port": 80}]}})
        .to_string()
        .into_bytes()
}

fn start_cluster() -> (Cluster, RestClient) {
    let cluster = Cluster::start(1);
    let api = RestClient(cluster.https(0));
    eventually("the API", || (api.get("/version").0 == 200).then_some(()));
    (cluster, api)
}

#[test]
fn lists_and_watches_follow_kubernetes_revision_semantics() {
    let (cluster, api) = start_cluster();
    for name in ["a", "b", "c"] {
        assert_eq!(api.write("POST", SERVICES, "application/json", manifest(name)).0, 201);
    }
    let (_, all) = api.get(SERVICES);
    let revision: u64 = all["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap();
    assert_eq!((all["kind"].as_str(), all["items"].as_array().unwrap().len()), (Some("ServiceList"), 3));
    // All pages reflect the same revision, despite the deletion in between.
    let (_, first) = api.get(&format!("{SERVICES}?limit=2"));
    assert_eq!(first["metadata"]["remainingItemCount"], 1);
    assert_eq!(api.write("DELETE", &format!("{SERVICES}/c"), "", Vec::new()).0, 200);
    let token = first["metadata"]["continue"].as_str().unwrap();
    let (_, rest) = api.get(&format!("{SERVICES}?limit=2&continue={token}"));
    assert_eq!(rest["items"][0]["metadata"]["name"], "c", "the page must reflect the original revision");
    let exact = |revision: u64| api.get(&format!("{SERVICES}?resourceVersion={revision}&resourceVersionMatch=Exact"));
    assert_eq!(exact(revision).1["items"].as_array().unwrap().len(), 3);
    assert_eq!(exact(revision + 1_000).0, 504);
    // A watch sees writes from both gRPC and REST, once and in order, filtered by its selector.
    let mut watch = api.watch(&format!("resourceVersion={revision}&labelSelector=app%20in%20(c,d)"));
    assert_eq!(watch.next().0, "DELETED");
    cluster.ok(&["apply", "-f", "-"], &service("other"));
    assert_eq!(api.write("POST", SERVICES, "application/json", manifest("d")).0, 201);
    let (kind, name, added_revision) = watch.next();
    assert_eq!((kind.as_str(), name.as_str()), ("ADDED", "d"));
    assert!(added_revision > revision + 1);
    // A streaming list sends the initial state, followed by a bookmark.
    let mut watch = api.watch("sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true");
    let names: Vec<String> = (0..4).map(|_| watch.next().1).collect();
    assert_eq!(names, ["a", "b", "d", "other"]);
    let (kind, _, bookmark_revision) = watch.next();
    assert!(kind == "BOOKMARK" && bookmark_revision >= added_revision);
    // Content negotiation: metadata only, YAML, and the fallback from protobuf to JSON.
    let partial = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io,application/json";
    let (_, metadata_list) = api.json(SERVICES, &Request { accept: partial, ..Request::default() });
    assert_eq!(
        (metadata_list["kind"].as_str(), metadata_list["items"][0].get("spec")),
        (Some("PartialObjectMetadataList"), None)
    );
    let (_, yaml) = api.send(&format!("{SERVICES}/a"), &Request { accept: "application/yaml", ..Request::default() });
    assert!(text(&yaml).contains("\n  name: a\n"), "{}", text(&yaml));
    let binary = Request { accept: "application/vnd.kubernetes.protobuf, */*", ..Request::default() };
    assert_eq!(api.json(SERVICES, &binary).1["kind"], "ServiceList");
    let single_object_type = "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io";
    assert_eq!(
        api.json(SERVICES, &Request { accept: single_object_type, ..Request::default() }).0,
        406,
        "a list cannot be served as a single object's metadata"
    );
    assert_eq!(api.json(SERVICES, &Request { accept: "text/html", ..Request::default() }).0, 406);
}

#[test]
fn object_leaving_selector_is_deleted_only_for_filtered_watch() {
    let (_cluster, api) = start_cluster();
    let (code, web) = api.write("POST", SERVICES, "application/json", manifest("web"));
    assert_eq!(code, 201);
    let from = format!("resourceVersion={}", web["metadata"]["resourceVersion"].as_str().unwrap());
    let patch = json!({"metadata": {"labels": {"app": "other"}}}).to_string().into_bytes();
    let (_, patched) = api.write("PATCH", &format!("{SERVICES}/web"), "application/merge-patch+json", patch);
    for (selector, kind, label) in [("&labelSelector=app=web", "DELETED", "web"), ("", "MODIFIED", "other")] {
        let event = api.watch(&format!("{from}{selector}")).event().unwrap();
        let metadata = &event["object"]["metadata"];
        assert_eq!((&event["type"], &metadata["labels"]["app"]), (&json!(kind), &json!(label)));
        assert_eq!(metadata["resourceVersion"], patched["metadata"]["resourceVersion"]);
    }
}

#[test]
fn service_cidrs_can_be_watched() {
    let (_cluster, api) = start_cluster();
    let ranges = "/apis/networking.k8s.io/v1/servicecidrs";
    let (_, list) = api.get(ranges);
    let query = "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    let mut watch = api.watch_at(ranges, query);
    let event = watch.event().unwrap();
    assert_eq!((&event["type"], &event["object"]), (&json!("ADDED"), &list["items"][0]));
    assert_eq!(watch.next().0, "BOOKMARK");
    assert_eq!(api.watch_at(ranges, "fieldSelector=metadata.name=kubernetes").next().1, "kubernetes");
}

#[test]
fn watch_from_compacted_revision_sends_410_event_and_ends() {
    let (mut cluster, api) = start_cluster();
    assert_eq!(api.write("POST", SERVICES, "application/json", manifest("web")).0, 201);
    let revision: u64 = api.get(SERVICES).1["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap();
    let backup = cluster.backup();
    cluster.restore(&backup);
    eventually("the API", || (api.get("/version").0 == 200).then_some(()));
    let newest = api.get(SERVICES).1["metadata"]["resourceVersion"].as_str().unwrap().to_owned();
    // Like kube-apiserver's watch cache: HTTP 200, one error event, then the end of the stream. The Status is not
    // converted even if a Table was requested.
    for accept in ["application/json", "application/json;as=Table;v=v1;g=meta.k8s.io,application/json"] {
        let request = Request { accept, ..Request::default() };
        let (code, lines) = api.send(&format!("{SERVICES}?watch=true&resourceVersion={revision}"), &request);
        let lines = text(&lines);
        assert_eq!((code, lines.lines().count()), (200, 1), "{lines}");
        let event: Value = serde_json::from_str(&lines).unwrap();
        let status = &event["object"];
        let (kind, reason) = (event["type"].as_str(), status["reason"].as_str());
        assert_eq!((kind, &status["code"], reason), (Some("ERROR"), &json!(410), Some("Expired")), "{event}");
        assert_eq!(status["message"], format!("too old resource version: {revision} ({newest})"));
    }
    // A list at the compacted revision fails with 410, while a watch from the newest revision works.
    let exact = format!("{SERVICES}?resourceVersion={revision}&resourceVersionMatch=Exact");
    let (code, status) = api.get(&exact);
    assert_eq!((code, status["reason"].as_str()), (410, Some("Expired")));
    let mut watch = api.watch(&format!("resourceVersion={newest}"));
    assert_eq!(api.write("POST", SERVICES, "application/json", manifest("more")).0, 201);
    assert_eq!(watch.next().1, "more");
}

#[test]
fn concurrent_patches_apply_to_current_object() {
    let (_cluster, api) = start_cluster();
    assert_eq!(api.write("POST", SERVICES, "application/json", manifest("web")).0, 201);
    let path = format!("{SERVICES}/web");
    std::thread::scope(|scope| {
        for number in 0..8 {
            let (api, path) = (&api, &path);
            scope.spawn(move || {
                for round in 0..5 {
                    let patch = json!({"metadata": {"annotations": {format!("k{number}-{round}"): "x"}}}).to_string();
                    let response = api.write("PATCH", path, "application/merge-patch+json", patch.into_bytes());
                    assert_eq!(response.0, 200, "{}", response.1);
                }
            });
        }
    });
    let (_, web) = api.get(&path);
    assert_eq!(web["metadata"]["annotations"].as_object().unwrap().len(), 40, "no patch may be lost");
    assert_eq!(web["metadata"]["generation"], 1, "annotations must not change the generation");
    // A no-op patch creates no new revision, and a `resourceVersion` in a patch is a precondition.
    let revision = web["metadata"]["resourceVersion"].clone();
    let noop_patch = json!({"metadata": {"annotations": {"k0-0": "x"}}}).to_string().into_bytes();
    let (_, unchanged) = api.write("PATCH", &path, "application/merge-patch+json", noop_patch);
    assert_eq!(unchanged["metadata"]["resourceVersion"], revision);
    let stale = json!({"metadata": {"resourceVersion": "1", "labels": {"a": "b"}}}).to_string().into_bytes();
    let (code, rejection) = api.write("PATCH", &path, "application/merge-patch+json", stale);
    assert_eq!((code, rejection["reason"].as_str()), (409, Some("Conflict")));
    // Field ownership with server-side apply.
    let apply = |manager: &str, port: u16, force: bool| {
        let path = format!("{path}?fieldManager={manager}&force={force}");
        let config = format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: web}}\nspec: {{ports: [{{port: 80, targetPort: {port}}}]}}\n"
        );
        api.write("PATCH", &path, "application/apply-patch+yaml", config.into_bytes())
    };
    assert_eq!(apply("one", 8080, true).0, 200);
    let (code, conflict) = apply("two", 9090, false);
    assert_eq!((code, &conflict["details"]["causes"][0]["reason"]), (409, &json!("FieldManagerConflict")));
    assert_eq!(apply("two", 9090, true).1["spec"]["ports"][0]["targetPort"], 9090);
    assert_eq!(
        api.write("PATCH", &path, "application/apply-patch+yaml", b"{}".to_vec()).0,
        422,
        "server-side apply requires a field manager"
    );
}

#[test]
fn status_keeps_unknown_fields_and_ignores_derived_ones() {
    let (_cluster, api) = start_cluster();
    let pods = "/api/v1/namespaces/default/pods";
    let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    assert_eq!(api.write("POST", pods, "application/json", pod.to_string().into_bytes()).0, 201);
    let (path, status) = (format!("{pods}/p"), format!("{pods}/p/status"));
    let ready = |pod: &Value| pod["status"]["containerStatuses"][0]["ready"].clone();
    // Fairlead does not use `qosClass`, but stores it. The container statuses that the client sends back are derived,
    // so they follow the new Ready condition.
    let (code, mut live) = api.get(&path);
    assert_eq!((code, ready(&live)), (200, json!(false)));
    live["status"]["qosClass"] = json!("Burstable");
    live["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
    let (code, written) = api.write("PUT", &status, "application/json", live.to_string().into_bytes());
    assert_eq!((code, ready(&written)), (200, json!(true)), "{written}");
    assert_eq!(written["status"]["qosClass"], "Burstable");
    // Updating the pod leaves its status alone, and a status update does not change the generation.
    let mut relabelled = written.clone();
    relabelled["status"] = json!({"qosClass": "Guaranteed"});
    relabelled["metadata"]["labels"] = json!({"a": "b"});
    let (code, written) = api.write("PUT", &path, "application/json", relabelled.to_string().into_bytes());
    assert_eq!((code, &written["status"]["qosClass"], ready(&written)), (200, &json!("Burstable"), json!(true)));
    assert_eq!(written["metadata"]["generation"], 1);
    // A container's environment is immutable.
    let mut with_env = written.clone();
    with_env["spec"]["containers"][0]["env"] = json!([{"name": "A", "value": "c"}]);
    let (code, rejection) = api.write("PUT", &path, "application/json", with_env.to_string().into_bytes());
    assert_eq!((code, &rejection["details"]["causes"][0]["field"]), (422, &json!("spec")), "{rejection}");
}

#[test]
fn oversized_body_is_rejected_over_http1_and_http2() {
    let (cluster, api) = start_cluster();
    let file = cluster.dir.path().join("long");
    std::fs::write(&file, vec![b' '; 20 * 1024 * 1024]).unwrap();
    for version in ["--http1.1", "--http2-prior-knowledge"] {
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--max-time", "60", version, "-H", "Expect:", "-H", "Content-Type: application/json"]);
        curl.arg("--data-binary").arg(format!("@{}", file.display())).arg(api.url(SERVICES));
        let output = curl.output().unwrap();
        let combined = format!("{version}: {} {}", text(&output.stdout), text(&output.stderr));
        assert!(output.status.success() && combined.contains("limit is 3145728"), "{combined}");
    }
}

#[test]
fn large_lists_are_streamed_in_every_format() {
    let (cluster, api) = start_cluster();
    let path = "/api/v1/namespaces/default/configmaps";
    for index in 0..12 {
        let metadata = json!({"name": format!("c{index:02}"), "annotations": {"note": "x".repeat(200_000)}});
        assert_eq!(
            api.write("POST", path, "application/json", json!({"metadata": metadata}).to_string().into()).0,
            201
        );
    }
    let count = |list: &Value, field: &str| list[field].as_array().unwrap().len();
    let whole = api.get(path).1;
    assert_eq!(count(&whole, "items"), 12);
    assert!(api.get(&format!("{path}?pretty=true")).1["items"] == whole["items"]);
    let page = api.get(&format!("{path}?limit=8")).1;
    assert_eq!((count(&page, "items"), &page["metadata"]["remainingItemCount"]), (8, &json!(4)));
    let table = Request { accept: "application/json;as=Table;v=v1;g=meta.k8s.io", ..Request::default() };
    assert_eq!(count(&api.json(path, &table).1, "rows"), 12);
    let yaml = text(&api.send(path, &Request { accept: "application/yaml", ..Request::default() }).1);
    assert!(Value::from(fairlead_proto::manifest::documents(&yaml).unwrap()) == whole["items"]);
    let mut watch = api.watch_at(path, "");
    assert_eq!((0..12).map(|_| watch.next().1).last().unwrap(), "c11");
    assert_eq!(cluster.ok(&["get", "configmaps", "-o", "name"], "").lines().count(), 12);
    assert_eq!(count(&api.write("DELETE", path, "", Vec::new()).1, "items"), 12);
}

#[test]
fn role_is_checked_before_the_input_and_limits_its_destinations() {
    let cluster = Cluster::start_secure(1, &[]);
    let users = ["guest", "editor"].map(|name| {
        let config = write(cluster.dir.path(), &format!("{name}.yaml"), &cluster.ok(&["user", "create", name], ""));
        let token = eventually("a token", || {
            let created = cluster.run(&["user", "token", "create", name], "");
            created.status.success().then(|| text(&created.stdout))
        });
        (config, format!("Authorization: Bearer {}", token.trim()))
    });
    cluster.ok(&["auth", "bind", "user:editor", "--role", "editor", "-n", "default"], "");
    let pod = |containers: Value, address: &str| {
        let (spec, status) = (json!({"containers": containers}), json!({"podIP": address}));
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": spec, "status": status})
            .to_string()
    };
    let plain = json!({"name": "a", "image": "a"});
    let probed = json!({"name": "a", "image": "a", "readinessProbe": {"tcpSocket": {"host": "localhost", "port": 1}}});
    let at_loopback = pod(json!([plain]), "127.0.0.1");
    let url = format!("https://{}/api/v1/namespaces/default/pods", cluster.https(0));
    for (manifest, refusal) in [
        (&pod(vec![plain; 1_001].into(), "10.0.0.1"), "the limit is 1000"),
        (&pod(json!([probed]), "10.0.0.1"), "may probe another host"),
        (&at_loopback, "may use a loopback"),
    ] {
        for ((config, header), expected) in users.iter().zip(["does not have the editor role", refusal]) {
            let grpc = run(Command::new(FAIRLEAD).arg("--config").arg(config).args(["apply", "-f", "-"]), manifest);
            assert!(text(&grpc.stderr).contains(expected), "{expected}: {}", text(&grpc.stderr));
            let mut curl = Command::new("curl");
            curl.args(["-sk", "-H", header, "-H", "Content-Type: application/json", "--data-binary", "@-", &url]);
            let rest = text(&run(&mut curl, manifest).stdout);
            assert!(rest.contains(expected), "{expected}: {rest}");
        }
    }
    cluster.ok(&["apply", "-f", "-"], &at_loopback);
    let label = run(Command::new(FAIRLEAD).arg("--config").arg(&users[1].0).args(["label", "pod", "p", "a=b"]), "");
    assert!(label.status.success(), "{}", text(&label.stderr));
}

#[test]
fn malformed_writes_are_rejected_without_side_effects() {
    let (cluster, api) = start_cluster();
    assert_eq!(api.write("POST", SERVICES, "application/json", manifest("web")).0, 201);
    let web = format!("{SERVICES}/web");
    let before = api.get(&web).1;
    let operations: Vec<Value> = (0..10_001)
        .map(|number| json!({"op": "add", "path": "/metadata/labels/a", "value": number.to_string()}))
        .collect();
    let deep = "{\"a\":".repeat(5_000) + "1" + &"}".repeat(5_000);
    let bomb = (1..9).fold("a0: &a0 [x,x,x,x,x,x,x,x,x]\n".to_owned(), |text, level| {
        let below = format!("*a{}", level - 1);
        format!("{text}a{level}: &a{level} [{}]\n", [below.as_str(); 9].join(","))
    });
    let kind = br#"[{"op":"replace","path":"/kind","value":5}]"#;
    let json = "application/json";
    for (method, path, media_type, body, code) in [
        ("POST", SERVICES, json, vec![b' '; 3 * 1024 * 1024 + 1], 413),
        ("POST", SERVICES, json, deep.clone().into_bytes(), 400),
        ("PATCH", web.as_str(), "application/merge-patch+json", deep.into_bytes(), 400),
        ("POST", SERVICES, "application/yaml", bomb.into_bytes(), 400),
        ("PATCH", web.as_str(), "application/json-patch+json", Value::from(operations).to_string().into_bytes(), 413),
        ("PATCH", web.as_str(), "application/json-patch+json", b"{}".to_vec(), 400),
        ("PATCH", web.as_str(), "text/plain", b"x".to_vec(), 415),
        ("PATCH", web.as_str(), json, b"{}".to_vec(), 415),
        ("POST", SERVICES, "text/plain", b"x".to_vec(), 415),
        ("POST", SERVICES, json, b"[]".to_vec(), 400),
        ("POST", SERVICES, json, b"null".to_vec(), 400),
        ("POST", "/apis/authentication.k8s.io/v1/selfsubjectreviews", json, b"[]".to_vec(), 400),
        ("POST", SERVICES, "application/yaml", b"kind: List\nitems:\n- metadata: {name: x}\n".to_vec(), 400),
        ("PATCH", web.as_str(), "application/json-patch+json", kind.to_vec(), 400),
        ("DELETE", web.as_str(), json, br#"{"preconditions":{"uid":5}}"#.to_vec(), 400),
        ("DELETE", web.as_str(), json, b"[]".to_vec(), 400),
        ("POST", SERVICES, json, br#"{"kind":"Pod","apiVersion":"v1","metadata":{"name":"x"}}"#.to_vec(), 400),
        ("POST", SERVICES, json, br#"{"metadata":{"name":"x","namespace":"other"}}"#.to_vec(), 400),
        ("POST", SERVICES, json, br#"{"metadata":{"name":"X_Y"},"spec":{"ports":[{"port":99999}]}}"#.to_vec(), 422),
        ("POST", SERVICES, json, br#"{"metadata":{},"spec":{"ports":[{"port":80}]}}"#.to_vec(), 422),
        ("POST", SERVICES, "application/vnd.kubernetes.protobuf", b"k8s\0\xff\xff\xff\xff\xff".to_vec(), 400),
        ("PUT", web.as_str(), json, manifest("other"), 400),
        ("PUT", "/api/v1/namespaces/default/pods/none", json, br#"{"metadata":{"name":"none"}}"#.to_vec(), 404),
        ("DELETE", web.as_str(), json, br#"{"preconditions":{"uid":"another"}}"#.to_vec(), 409),
        ("DELETE", web.as_str(), json, br#"{"propagationPolicy":"Upwards"}"#.to_vec(), 422),
        ("DELETE", web.as_str(), json, br#"{"propagationPolicy":"Orphan","orphanDependents":true}"#.to_vec(), 422),
        (
            "POST",
            SERVICES,
            json,
            br#"{"metadata":{"name":"x","resourceVersion":"5"},"spec":{"ports":[{"port":80}]}}"#.to_vec(),
            400,
        ),
        ("POST", "/api/v1/services", json, manifest("x"), 405),
        ("POST", "/version", json, b"{}".to_vec(), 404),
    ] {
        let (actual, status) = api.write(method, path, media_type, body);
        assert_eq!((actual, status["kind"].as_str()), (code, Some("Status")), "{method} {path} {media_type}: {status}");
    }
    assert_eq!(api.get(&web).1, before);
    assert!(!cluster.servers[0].as_ref().unwrap().output().contains("panicked"));
}

#[test]
fn malformed_reads_are_rejected() {
    let (cluster, api) = start_cluster();
    assert_eq!(api.write("POST", SERVICES, "application/json", manifest("web")).0, 201);
    for (path, code) in [
        ("/api/v1/namespaces/default/services/../../../../etc/passwd", 400),
        ("/api/v1/namespaces/%2e%2e/services", 400),
        ("/api/v1/limitranges", 404),
        ("/apis/apps/v1beta1/deployments", 404),
        ("/api/v1/namespaces/default/services?labelSelector=a%20in", 400),
        ("/api/v1/namespaces/default/services?fieldSelector=spec.nothing=1", 400),
        ("/api/v1/namespaces/default/services?continue=nonsense", 400),
        ("/api/v1/namespaces/default/services?continue=1:3:default/a", 400),
        ("/api/v1/namespaces/default/services?continue=999999:4:default/a", 504),
        ("/api/v1/namespaces/default/services?limit=x", 400),
        ("/api/v1/namespaces/default/services?watch=true&resourceVersion=nonsense", 400),
        ("/api/v1/namespaces/default/services?watch=true&sendInitialEvents=true", 422),
        ("/api/v1/namespaces/default/services?unknown=parameters&are=left", 200),
        ("/api/v1/namespaces/default/services/web/log", 404),
    ] {
        let (actual, response) = api.get(path);
        assert_eq!(actual, code, "{path}: {response}");
    }
    assert!(!cluster.servers[0].as_ref().unwrap().output().contains("panicked"));
}

const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
const EVENTS: &str = "/api/v1/namespaces/default/events";
const ENDPOINTS: &str = "/api/v1/namespaces/default/endpoints";

fn slice(name: &str, service: &str, addresses: &[&str]) -> Value {
    let endpoints: Vec<Value> = addresses.iter().map(|address| json!({"addresses": [address]})).collect();
    json!({"metadata": {"name": name, "labels": {"kubernetes.io/service-name": service}},
        "addressType": "IPv4", "ports": [{"port": 8080}], "endpoints": endpoints})
}

fn item_names(list: &Value) -> Vec<String> {
    list["items"].as_array().unwrap().iter().map(|item| item["metadata"]["name"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn custom_and_derived_slices_are_listed_and_watched_together() {
    let (_cluster, api) = start_cluster();
    let post = |path: &str, body: &Value| api.write("POST", path, "application/json", body.to_string().into_bytes());
    for (name, selector) in [("a", json!({"app": "a"})), ("b", json!(null)), ("c", json!({"app": "c"}))] {
        let service = json!({"metadata": {"name": name}, "spec": {"selector": selector, "ports": [{"port": 80}]}});
        assert_eq!(post(SERVICES, &service).0, 201);
    }
    let (_, before) = api.get(SLICES);
    assert!(
        matches!(item_names(&before).as_slice(), [a, c] if a.starts_with("a-fl-") && c.starts_with("c-fl-")),
        "{before}"
    );
    let from = before["metadata"]["resourceVersion"].as_str().unwrap().to_owned();
    let (code, created) = post(SLICES, &slice("b-1", "b", &["192.0.2.1"]));
    assert_eq!(
        (code, created["kind"].as_str(), &created["ports"][0]["name"]),
        (201, Some("EndpointSlice"), &json!(""))
    );
    assert_eq!(created["metadata"]["generation"], 1);
    assert_eq!(post(SLICES, &slice("b-0", "a", &["192.0.2.2"])).0, 201);
    let generated = json!({"metadata": {"generateName": "b-"}, "addressType": "IPv6"});
    let (code, generated) = post(SLICES, &generated);
    assert_eq!((code, &generated["endpoints"]), (201, &json!([])), "{generated}");
    let third = generated["metadata"]["name"].as_str().unwrap();
    // Both kinds form one list, sorted by name. Pagination stays at one revision despite concurrent writes, and
    // selectors and tables work.
    let (_, all) = api.get(SLICES);
    let mut sorted = vec!["b-0".to_owned(), "b-1".to_owned(), third.to_owned()];
    sorted.sort();
    let all_names = item_names(&all);
    assert!(
        all_names[0].starts_with("a-fl-") && all_names[4].starts_with("c-fl-") && all_names[1..4] == sorted,
        "{all_names:?}"
    );
    let (mut paged, mut token) = (Vec::new(), String::new());
    for number in 0.. {
        let (_, page) = api.get(&format!("{SLICES}?limit=1&continue={token}"));
        paged.extend(item_names(&page));
        assert_eq!(page["metadata"]["resourceVersion"], all["metadata"]["resourceVersion"]);
        token = page["metadata"]["continue"].as_str().unwrap_or_default().to_owned();
        if token.is_empty() {
            break;
        }
        assert_eq!(post(SLICES, &slice(&format!("b-late-{number}"), "b", &[])).0, 201);
    }
    assert_eq!(paged, all_names);
    let late: Vec<String> = item_names(&api.get(SLICES).1).into_iter().filter(|name| name.contains("late")).collect();
    assert_eq!(late.len(), 4);
    let (_, deleted) =
        api.write("DELETE", &format!("{SLICES}?fieldSelector=metadata.name={}", late[0]), "", Vec::new());
    assert_eq!(item_names(&deleted), [late[0].as_str()]);
    for name in &late[1..] {
        assert_eq!(api.write("DELETE", &format!("{SLICES}/{name}"), "", Vec::new()).0, 200);
    }
    assert_eq!(
        item_names(&api.get(&format!("{SLICES}?labelSelector=kubernetes.io/service-name=a")).1),
        [all_names[0].as_str(), "b-0"]
    );
    let table = Request { accept: "application/json;as=Table;v=v1;g=meta.k8s.io", ..Request::default() };
    let (_, table) = api.json(&format!("{SLICES}?fieldSelector=metadata.name=b-1"), &table);
    assert_eq!(
        table["rows"][0]["cells"].as_array().unwrap()[..4],
        [json!("b-1"), json!("IPv4"), json!("8080"), json!("192.0.2.1")]
    );
    // The watch delivers each change to a custom slice once and in order, and nothing for the derived slices, which did
    // not change.
    let mut watch = api.watch_at(SLICES, &format!("resourceVersion={from}"));
    let mut events: Vec<(String, String, u64)> = (0..3).map(|_| watch.next()).collect();
    assert_eq!(events.iter().map(|(_, name, _)| name.as_str()).collect::<Vec<_>>(), ["b-1", "b-0", third]);
    assert!(
        events.iter().all(|(kind, ..)| kind == "ADDED") && events.is_sorted_by_key(|(_, _, revision)| *revision),
        "{events:?}"
    );
    // Resume right after the first slice's event, before the Endpoints update that it caused.
    let mut watch = api.watch_at(SLICES, &format!("resourceVersion={}", events.remove(0).2));
    assert_eq!(watch.next().1, "b-0");
}

#[test]
fn writes_to_derived_objects_have_no_effect() {
    let (_cluster, api) = start_cluster();
    let send = |method: &str, path: &str, body: &Value| {
        api.write(method, path, "application/json", body.to_string().into_bytes())
    };
    let service = |name: &str, selector: Value| json!({"metadata": {"name": name}, "spec": {"selector": selector, "ports": [{"port": 80}]}});
    assert_eq!(send("POST", SERVICES, &service("web", json!({"app": "web"}))).0, 201);
    assert_eq!(send("POST", SERVICES, &service("db", json!(null))).0, 201);
    let derived_name = item_names(&api.get(SLICES).1).remove(0);
    let slice_path = format!("{SLICES}/{derived_name}");
    let (_, original) = api.get(&slice_path);
    for (method, media_type, body) in [
        ("PUT", "application/json", original.to_string()),
        ("PATCH", "application/merge-patch+json", "{}".to_owned()),
        (
            "PATCH",
            "application/apply-patch+yaml",
            json!({"metadata": {"name": derived_name}, "addressType": "IPv4"}).to_string(),
        ),
        ("DELETE", "", String::new()),
    ] {
        let path = format!("{slice_path}?fieldManager=me");
        let (code, response) = api.write(method, &path, media_type, body.into_bytes());
        assert_eq!(code, 200, "{method} {media_type}: {response}");
        if method == "DELETE" {
            // kubectl waits until the object's UID differs from the one in this response.
            assert_eq!((&response["kind"], &response["status"]), (&json!("Status"), &json!("Success")));
            assert_ne!(response["details"]["uid"], original["metadata"]["uid"]);
        } else {
            assert_eq!(response, original, "{method} {media_type}");
        }
        assert_eq!(api.get(&slice_path).1, original);
    }
    // The same holds for the Endpoints of a Service with a selector and for server-generated events. Preconditions are
    // still enforced.
    let stale = json!({"metadata": {"resourceVersion": "1", "labels": {"a": "b"}}}).to_string().into_bytes();
    let event = item_names(&api.get(&format!("{EVENTS}?fieldSelector=involvedObject.name=web")).1).remove(0);
    for path in [&slice_path, &format!("{ENDPOINTS}/web"), &format!("{EVENTS}/{event}")] {
        let (_, original) = api.get(path);
        let patch = json!({"metadata": {"labels": {"a": "b"}}}).to_string().into_bytes();
        let merge = "application/merge-patch+json";
        assert_eq!(api.write("PATCH", path, merge, patch), (200, original.clone()));
        assert_eq!(api.write("PATCH", path, merge, stale.clone()).0, 409, "{path}");
        for (precondition, value) in [("uid", "another"), ("resourceVersion", "1")] {
            assert_eq!(send("DELETE", path, &json!({"preconditions": {precondition: value}})).0, 409, "{path}");
        }
        assert_eq!(send("DELETE", path, &json!({})).1["status"], "Success", "{path}");
        assert_eq!(api.get(path).1, original);
    }
    assert_eq!(send("DELETE", &format!("{SLICES}/web-fl-zzzzz"), &json!({})).0, 404, "the slice does not exist");
    let custom = json!({"metadata": {"name": "own"}, "subsets": [{"addresses": [{"ip": "192.0.2.3"}]}]});
    assert_eq!(send("POST", ENDPOINTS, &custom).0, 201);
    let (code, deleted) = send("DELETE", ENDPOINTS, &json!({}));
    assert_eq!(
        (code, item_names(&deleted), item_names(&api.get(ENDPOINTS).1)),
        (200, vec!["own".to_owned()], vec!["web".to_owned()])
    );
    let (code, conflict) = send("POST", SLICES, &slice(&derived_name, "db", &[]));
    assert_eq!((code, conflict["reason"].as_str()), (409, Some("AlreadyExists")));
    assert_eq!(conflict["details"]["group"], "discovery.k8s.io");
    let (code, invalid) = send("POST", SLICES, &slice("db-fl-bcdfg", "db", &[]));
    assert_eq!((code, &invalid["details"]["causes"][0]["field"]), (422, &json!("metadata.name")));
    assert!(
        invalid["message"].as_str().unwrap().starts_with("EndpointSlice.discovery.k8s.io \"db-fl-bcdfg\" is invalid"),
        "{invalid}"
    );
    assert_eq!(
        send("PUT", &format!("{SLICES}/nope"), &slice("nope", "db", &[])).0,
        404,
        "a PUT must not create a slice"
    );
}

#[test]
fn custom_slices_support_write_options_and_appear_in_endpoints() {
    let (_cluster, api) = start_cluster();
    let send = |method: &str, path: &str, body: &Value| {
        api.write(method, path, "application/json", body.to_string().into_bytes())
    };
    let service = json!({"metadata": {"name": "db"}, "spec": {"ports": [{"port": 80}]}});
    assert_eq!(send("POST", SERVICES, &service).0, 201);
    assert_eq!(send("POST", &format!("{SLICES}?dryRun=All"), &slice("db-1", "db", &[])).0, 201);
    assert_eq!(api.get(&format!("{SLICES}/db-1")).0, 404);
    let apply = |manager: &str, address: &str, force: bool| {
        let mut config = slice("db-1", "db", &[address]);
        (config["apiVersion"], config["kind"]) = ("discovery.k8s.io/v1".into(), "EndpointSlice".into());
        let path = format!("{SLICES}/db-1?fieldManager={manager}&force={force}");
        api.write("PATCH", &path, "application/apply-patch+yaml", config.to_string().into_bytes())
    };
    let (code, applied) = apply("one", "192.0.2.1", false);
    assert_eq!((code, &applied["metadata"]["managedFields"][0]["manager"]), (201, &json!("one")), "{applied}");
    let (code, conflict) = apply("two", "192.0.2.9", false);
    assert_eq!((code, &conflict["details"]["causes"][0]["field"]), (409, &json!(".endpoints")), "{conflict}");
    assert_eq!(apply("two", "192.0.2.1", true).0, 200);
    let wrong_uid = json!({"preconditions": {"uid": "another"}});
    assert_eq!(send("DELETE", &format!("{SLICES}/db-1"), &wrong_uid).0, 409);
    // The Endpoints show the slice's addresses. Writing them back unchanged or deleting them has no effect.
    let endpoints_path = format!("{ENDPOINTS}/db");
    let (_, endpoints) = api.get(&endpoints_path);
    assert_eq!(endpoints["subsets"][0]["addresses"], json!([{"ip": "192.0.2.1"}]));
    assert_eq!(
        send("PUT", &endpoints_path, &endpoints).1["metadata"]["resourceVersion"],
        endpoints["metadata"]["resourceVersion"]
    );
    assert_eq!(send("DELETE", &endpoints_path, &json!({})).0, 200);
    assert_eq!(api.get(&endpoints_path).1, endpoints);
    let mut extended = endpoints.clone();
    extended["subsets"][0]["addresses"] = json!([{"ip": "192.0.2.1"}, {"ip": "192.0.2.7"}]);
    assert_eq!(send("PUT", &endpoints_path, &extended).0, 200);
    assert_eq!(send("DELETE", &format!("{SLICES}/db-1"), &json!({})).0, 200);
    assert_eq!(api.get(&endpoints_path).1["subsets"][0]["addresses"], json!([{"ip": "192.0.2.7"}]));
}

#[test]
fn ip_family_policy_adds_and_removes_second_cluster_ip() {
    let mut cluster = Cluster::prepare(1);
    cluster.flags = ["--service-cidr", "10.96.0.0/12,fd00:96::/112"].map(str::to_owned).to_vec();
    cluster.start_all();
    let api = RestClient(cluster.https(0));
    let names = |path: &str| -> Vec<String> {
        let (_, list) = api.get(path);
        let name = |item: &Value| item["metadata"]["name"].as_str().unwrap().to_owned();
        list["items"].as_array().unwrap().iter().map(name).collect()
    };
    let (_, range) = api.get("/apis/networking.k8s.io/v1/servicecidrs/kubernetes");
    assert_eq!(range["spec"]["cidrs"], json!(["10.96.0.0/12", "fd00:96::/112"]));
    let mut web: Value = serde_json::from_slice(&manifest("web")).unwrap();
    (web["spec"]["selector"], web["spec"]["ipFamilyPolicy"]) = (json!({"app": "web"}), "PreferDualStack".into());
    let (code, created) = api.write("POST", SERVICES, "application/json", web.to_string().into_bytes());
    assert_eq!((code, &created["spec"]["ipFamilies"]), (201, &json!(["IPv4", "IPv6"])), "{created}");
    let addresses: Vec<&str> =
        created["spec"]["clusterIPs"].as_array().unwrap().iter().map(|ip| ip.as_str().unwrap()).collect();
    assert_eq!(names("/apis/networking.k8s.io/v1/ipaddresses"), addresses);
    let pod = json!({"metadata": {"name": "a", "labels": {"app": "web"}}, "spec": {"containers": [{"name": "a", "image": "a"}]},
        "status": {"podIPs": [{"ip": "10.1.0.1"}, {"ip": "fd00:1::1"}], "conditions": [{"type": "Ready", "status": "True"}]}});
    let pods = "/api/v1/namespaces/default/pods";
    assert_eq!(api.write("POST", pods, "application/json", pod.to_string().into_bytes()).0, 201);
    let (_, slices) = api.get("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices");
    let slice_items: Vec<_> = slices["items"].as_array().unwrap().iter().collect();
    let slice_items: Vec<_> = slice_items
        .iter()
        .map(|slice_item| (&slice_item["addressType"], &slice_item["endpoints"][0]["addresses"][0]))
        .collect();
    assert_eq!(slice_items, [(&json!("IPv4"), &json!("10.1.0.1")), (&json!("IPv6"), &json!("fd00:1::1"))]);
    let (_, endpoints) = api.get("/api/v1/namespaces/default/endpoints/web");
    let first = &endpoints["subsets"][0]["addresses"];
    assert_eq!((first.as_array().unwrap().len(), &first[0]["ip"]), (1, &json!("10.1.0.1")));
    // Send the whole object back with a different policy, as `kubectl edit` does.
    let mut edited = created.clone();
    edited["spec"]["ipFamilyPolicy"] = "SingleStack".into();
    let path = format!("{SERVICES}/web");
    let (code, single) = api.write("PUT", &path, "application/json", edited.to_string().into_bytes());
    assert_eq!((code, &single["spec"]["clusterIPs"]), (200, &json!([addresses[0]])), "{single}");
    assert_eq!(names("/apis/networking.k8s.io/v1/ipaddresses"), addresses[..1]);
}
