//! Fuzzes complete requests to the REST API of an in-process server. No request may change its state.
//!
//! An input is a request as text: `METHOD PATH`, headers, an empty line and the body. Writes are turned into dry runs.

use super::driver::{Target, fuzz};
use super::mutate::Random;
use super::stub_peer_api::StubPeerApi;
use super::tree;
use axum::body::Body;
use axum::http::{Method, Request, Uri};
use fairlead_proto::internal::v1::{SetMachineVersion, command};
use fairlead_server::api::objects::ObjectsService;
use fairlead_server::cluster::Nodes;
use fairlead_server::kube::RestApi;
use fairlead_server::machine::MACHINE_VERSION;
use fairlead_server::pki::Identity;
use fairlead_server::raft::proposer::Proposer;
use fairlead_server::raft::{Consensus, ConsensusConfig};
use fairlead_server::runtime::time::stamp;
use fairlead_server::sync::node_progress::ProgressTable;
use fairlead_server::transport::listener::Caller;
use fairlead_testkit::free_port;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

struct TestServer {
    runtime: Runtime,
    router: axum::Router,
    consensus: Consensus,
    _data_dir: tempfile::TempDir,
}

/// A buffered HTTP response.
struct TestResponse {
    code: u16,
    media_type: String,
    body: Vec<u8>,
}

impl TestServer {
    /// Starts a single-member cluster and creates sample objects.
    fn start() -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let data_dir = tempfile::tempdir().unwrap();
        let address = std::net::SocketAddr::from(([127, 0, 0, 1], free_port()));
        let config = ConsensusConfig {
            name: "n1".into(),
            data_dir: data_dir.path().join("n1"),
            listen_peer: address,
            initial_cluster: vec![("n1".into(), address.to_string())],
            ..ConsensusConfig::default()
        };
        let (consensus, router) = runtime.block_on(async {
            let consensus = Consensus::start(config, Arc::new(StubPeerApi)).await.unwrap();
            let writer = Proposer::new(consensus.clone());
            let cancel = CancellationToken::new();
            let objects = ObjectsService::new(consensus.clone(), writer, cancel.clone());
            let nodes = Arc::new(Nodes::new(consensus.clone(), Arc::new(ProgressTable::default())));
            let router = RestApi::from_parts(objects, consensus.clone(), nodes, cancel).router();
            // The server initializes the cluster as soon as it becomes the leader.
            let set_version = command::Kind::SetMachineVersion(SetMachineVersion { version: MACHINE_VERSION });
            while consensus.local_snapshot().state.settings().cluster_id.is_empty()
                || consensus.propose(stamp(set_version.clone(), None)).await.is_err()
            {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            (consensus, router)
        });
        let server = Self { runtime, router, consensus, _data_dir: data_dir };
        server.create_objects();
        server
    }

    fn create_objects(&self) {
        let post = |path: &str, mut object: Value| {
            object["apiVersion"] = "v1".into();
            let request =
                Request::post(path).header("content-type", "application/json").body(object.to_string().into());
            let response = self.send(request.unwrap());
            assert_eq!(response.code, 201, "{path}: {}", String::from_utf8_lossy(&response.body));
        };
        post("/api/v1/namespaces", json!({"kind": "Namespace", "metadata": {"name": "shop"}}));
        post("/api/v1/nodes", json!({"kind": "Node", "metadata": {"name": "n1"}}));
        let spec = json!({"selector": {"app": "web"}, "ports": [{"name": "http", "port": 80}, {"name": "dns", "port": 53, "protocol": "UDP"}]});
        post(
            "/api/v1/namespaces/shop/services",
            json!({"kind": "Service", "metadata": {"name": "web", "labels": {"app": "web"}}, "spec": spec}),
        );
        let spec = json!({"nodeName": "n1", "containers": [{"name": "c", "image": "nginx", "env": [{"name": "A", "value": "b"}]}]});
        post(
            "/api/v1/namespaces/shop/pods",
            json!({"kind": "Pod", "metadata": {"name": "web-0", "labels": {"app": "web"}}, "spec": spec}),
        );
        let subsets = json!([{"addresses": [{"ip": "192.0.2.1"}], "ports": [{"port": 80}]}]);
        post(
            "/api/v1/namespaces/shop/endpoints",
            json!({"kind": "Endpoints", "metadata": {"name": "own"}, "subsets": subsets}),
        );
        let involved_object = json!({"kind": "Pod", "namespace": "shop", "name": "web-0"});
        post(
            "/api/v1/namespaces/shop/events",
            json!({"kind": "Event", "metadata": {"name": "e1"}, "involvedObject": involved_object, "reason": "Began", "type": "Normal"}),
        );
    }

    /// Sends a request and reads the response. The body is empty if it does not end within 500 ms.
    fn send(&self, mut request: Request<Body>) -> TestResponse {
        request.extensions_mut().insert(Caller { identity: Identity::Unsecured, ..Caller::default() });
        self.runtime.block_on(async {
            let response = self.router.clone().oneshot(request).await.unwrap();
            let code = response.status().as_u16();
            let media_type = response.headers().get("content-type").and_then(|value| value.to_str().ok());
            let media_type = media_type.unwrap_or_default().to_owned();
            let read = axum::body::to_bytes(response.into_body(), usize::MAX);
            let body = tokio::time::timeout(Duration::from_millis(500), read).await;
            let body = body.map_or_else(|_| Vec::new(), |read| read.unwrap().to_vec());
            TestResponse { code, media_type, body }
        })
    }
}

/// Parses an input into a request, making writes dry runs. Returns `None` if the HTTP parser would reject it, or if it
/// might block.
fn parse_request(input: &[u8]) -> Option<Request<Body>> {
    let end = input.windows(2).position(|pair| pair == b"\n\n").unwrap_or(input.len());
    let head = std::str::from_utf8(&input[..end]).ok()?;
    let mut lines = head.lines();
    let (method, target) = lines.next()?.split_once(' ')?;
    // A watch runs until the client disconnects, and a read of a future revision waits for it.
    let may_block = ["watch", "resourceVersion", "%"]
        .iter()
        .any(|fragment| target.split('?').nth(1).is_some_and(|query| query.contains(fragment)));
    // A fragment would swallow the dry-run parameter that is appended below.
    if may_block || target.contains('#') {
        return None;
    }
    let method = Method::from_bytes(method.as_bytes()).ok()?;
    let target = match method {
        Method::GET | Method::HEAD => target.to_owned(),
        _ => format!("{target}{}dryRun=All", if target.contains('?') { '&' } else { '?' }),
    };
    let mut request =
        Request::builder().method(method).uri(target.parse::<Uri>().ok().filter(|uri| uri.path().starts_with('/'))?);
    for (name, value) in lines.filter_map(|line| line.split_once(": ")).take(8) {
        // Keep responses uncompressed so that they can be inspected.
        if !name.eq_ignore_ascii_case("accept-encoding") {
            request = request.header(name, value);
        }
    }
    request.body(input.get(end + 2..).unwrap_or_default().to_vec().into()).ok()
}

/// Mutates the body of an input as JSON, leaving its request line and headers unchanged.
fn mutate_body(random: &mut Random, input: &[u8], other: &[u8]) -> Option<Vec<u8>> {
    let body_start = |bytes: &[u8]| Some(bytes.windows(2).position(|pair| pair == b"\n\n")? + 2);
    let offset = body_start(input)?;
    let body = tree::mutate_json(random, &input[offset..], &other[body_start(other)?..])?;
    Some([&input[..offset], &body].concat())
}

#[test]
fn rest_requests() {
    let server = TestServer::start();
    let revision = server.consensus.local_snapshot().state.revision();
    let property = |input: &[u8]| {
        let Some(request) = parse_request(input) else { return "no request".to_owned() };
        let method = request.method().clone();
        let response = server.send(request);
        assert_eq!(server.consensus.local_snapshot().state.revision(), revision, "a read or dry run changed the state");
        format!("{method} {}", check_response(&method, &response))
    };
    let dictionary = [
        "GET ",
        "POST ",
        "PUT ",
        "PATCH ",
        "DELETE ",
        "/api/v1/namespaces/shop/services/web",
        "/api/v1/namespaces/shop/pods",
        "/apis/authentication.k8s.io/v1/selfsubjectreviews",
        "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews",
        "/status",
        "Content-Type: application/json\n",
        "Content-Type: application/yaml\n",
        "Content-Type: application/apply-patch+yaml\n",
        "Content-Type: application/merge-patch+json\n",
        "Content-Type: application/json-patch+json\n",
        "Content-Type: application/strategic-merge-patch+json\n",
        "Content-Type: application/vnd.kubernetes.protobuf\n",
        "Accept: application/yaml\n",
        "Accept: application/json;as=Table;v=v1;g=meta.k8s.io\n",
        "?fieldManager=a",
        "&force=true",
        "?limit=1",
        "?labelSelector=app",
        "\"kind\":\"List\"",
        "\"apiVersion\":",
        "\"metadata\":",
        "null",
        "[]",
        "{}",
        "\n\n",
        "\"op\":",
        "\"path\":\"/metadata\"",
        "\"/kind\"",
        "\"preconditions\":",
        "\"uid\":",
        "\"gracePeriodSeconds\":",
        "\"propagationPolicy\":",
        "\"dryRun\":",
    ];
    fuzz(&Target {
        name: "face",
        dictionary: &dictionary,
        structured: Some(mutate_body),
        cpu_limit: Duration::from_secs(2),
        check: &property,
    });
    let _ = std::thread::spawn(move || server.runtime.shutdown_timeout(Duration::from_secs(5))).join();
}

/// Property: no request causes a server error, and every rejection is a well-formed `Status`.
fn check_response(method: &Method, response: &TestResponse) -> String {
    let text = String::from_utf8_lossy(&response.body);
    let allowed = [200, 201, 400, 403, 404, 405, 406, 409, 410, 413, 415, 422];
    assert!(allowed.contains(&response.code), "{} {text}", response.code);
    if *method == Method::HEAD {
        return response.code.to_string();
    }
    if response.media_type != "application/json" {
        return format!("{} {}", response.code, response.media_type);
    }
    let value: Value = serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"));
    let string_at = |pointer: &str| value.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned();
    if response.code >= 400 {
        assert_eq!((string_at("/kind").as_str(), string_at("/status").as_str()), ("Status", "Failure"), "{text}");
        assert_eq!(value["code"], response.code, "{text}");
        assert!(!string_at("/reason").is_empty() && !string_at("/message").is_empty(), "{text}");
        return format!("{} {}", string_at("/reason"), string_at("/message"));
    }
    assert!(value.is_object(), "{text}");
    format!("{} {}", string_at("/kind"), super::bodies::describe_shape(&value))
}
