//! Tests OpenTelemetry tracing from the CLI to the nodes' acknowledgements, using an in-process collector.
//! Also tests the standard `OTEL_*` variables.

use crate::common::{Cluster, FAIRLEAD, Process, eventually, run, service, text, write};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{TraceService, TraceServiceServer};
use opentelemetry_proto::tonic::collector::trace::v1::{ExportTraceServiceRequest, ExportTraceServiceResponse};
use opentelemetry_proto::tonic::common::v1::{KeyValue, any_value};
use prost::Message as _;
use std::collections::BTreeSet;
use std::io::Read as _;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};
use tokio::runtime::Runtime;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status};

/// An exported span, with the service and instance that produced it.
#[derive(Clone, Debug)]
struct Span {
    name: String,
    service: String,
    instance: String,
    trace: Vec<u8>,
    id: Vec<u8>,
    parent: Vec<u8>,
    node: String,
}

/// An OTLP collector that stores the spans it receives.
#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<Span>>>);

fn attribute(attributes: &[KeyValue], key: &str) -> String {
    let found = attributes.iter().find(|pair| pair.key == key).and_then(|pair| pair.value.clone()?.value);
    match found {
        Some(any_value::Value::StringValue(text)) => text,
        _ => String::new(),
    }
}

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        for group in request.into_inner().resource_spans {
            let resource = group.resource.unwrap_or_default().attributes;
            for span in group.scope_spans.into_iter().flat_map(|scope| scope.spans) {
                self.0.lock().unwrap().push(Span {
                    service: attribute(&resource, "service.name"),
                    instance: attribute(&resource, "service.instance.id"),
                    node: attribute(&span.attributes, "node"),
                    name: span.name,
                    trace: span.trace_id,
                    id: span.span_id,
                    parent: span.parent_span_id,
                });
            }
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Collector {
    /// Starts a collector that runs until `runtime` is dropped. Returns it with its URL.
    fn start(runtime: &Runtime) -> (Self, String) {
        let collector = Self::default();
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let router = tonic::transport::Server::builder().add_service(TraceServiceServer::new(collector.clone()));
        runtime.spawn(router.serve_with_incoming(TcpListenerStream::new(listener)));
        (collector, url)
    }

    fn spans(&self) -> Vec<Span> {
        self.0.lock().unwrap().clone()
    }
}

fn start_agent(cluster: &Cluster, name: &str, url: &str) -> Process {
    let servers: Vec<_> = (0..3).map(|index| cluster.grpc(index)).collect();
    let mut command = Command::new(FAIRLEAD);
    command.args(["--insecure", "--otlp-endpoint", url, "--server", &servers.join(",")]);
    command.args(["agent", "--mode", "dry-run", "--node-ip", "127.0.0.1", "--node-name", name, "--state-dir"]);
    Process::start(command.arg(cluster.dir.path().join(name)), cluster.dir.path().join(format!("{name}.log")))
}

/// Returns the children of `parent` that are called `name`.
fn children<'a>(spans: &'a [Span], parent: &Span, name: &str) -> Vec<&'a Span> {
    let is_child = |span: &&Span| span.parent == parent.id && span.trace == parent.trace && span.name == name;
    spans.iter().filter(is_child).collect()
}

fn only_child<'a>(spans: &'a [Span], parent: &Span, name: &str) -> Option<&'a Span> {
    match children(spans, parent, name).as_slice() {
        [span] => Some(*span),
        _ => None,
    }
}

/// Follows the trace of `fairlead apply`. Returns the servers that applied the write and the nodes that acknowledged
/// it, or `None` if a required span is missing.
fn follow_trace(spans: &[Span], leader: &str, follower: &str) -> Option<(BTreeSet<String>, BTreeSet<String>)> {
    let root = spans.iter().find(|span| span.name == "fairlead apply" && span.parent.is_empty())?;
    let rpc = only_child(spans, root, "fairlead.v1.Objects/Apply")?;
    let propose = only_child(spans, rpc, "raft.propose")?;
    let commit = only_child(spans, propose, "raft.commit")?;
    assert_eq!((root.service.as_str(), rpc.service.as_str()), ("fairlead", "fairlead-server"));
    assert_eq!((rpc.instance.as_str(), commit.instance.as_str()), (follower, leader));
    let applied = children(spans, propose, "raft.apply");
    let mut acknowledged = BTreeSet::new();
    for apply in &applied {
        for delta in children(spans, apply, "sync.delta") {
            assert_eq!(delta.instance, apply.instance, "a delta must be sent by the server that applied the write");
            let program = only_child(spans, delta, "node.program")?;
            only_child(spans, program, "node.acknowledge")?;
            assert_eq!((program.service.as_str(), &program.instance), ("fairlead-agent", &delta.node));
            acknowledged.insert(program.instance.clone());
        }
    }
    Some((applied.iter().map(|span| span.instance.clone()).collect(), acknowledged))
}

#[test]
fn trace_spans_cli_servers_and_node_acknowledgements() {
    let runtime = Runtime::new().unwrap();
    let (collector, url) = Collector::start(&runtime);
    let mut cluster = Cluster::prepare(3);
    cluster.flags = vec!["--otlp-endpoint".into(), url.clone()];
    cluster.start_all();
    let _agents = ["node1", "node2"].map(|name| start_agent(&cluster, name, &url));
    eventually("both nodes are live", || {
        let nodes = cluster.status()["nodes"].as_array()?.clone();
        let serving = |node: &&serde_json::Value| node["live"] == true && node["acknowledged"] != 0;
        (nodes.iter().filter(serving).count() == 2).then_some(())
    });
    let leader = cluster.leader();
    let follower = (leader + 1) % 3;
    let manifest = write(cluster.dir.path(), "web.yaml", &service("web"));
    let mut apply = Command::new(FAIRLEAD);
    apply.args(["--insecure", "--server", &cluster.grpc(follower), "--otlp-endpoint", &url]);
    let output = run(apply.args(["apply", "--wait=programmed", "-f"]).arg(&manifest), "");
    assert!(output.status.success(), "{}", text(&output.stderr));
    let names = (format!("n{}", leader + 1), format!("n{}", follower + 1));
    let name_set = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<BTreeSet<_>>();
    let expected = (name_set(&["n1", "n2", "n3"]), name_set(&["node1", "node2"]));
    eventually("a complete trace", || {
        let spans = collector.spans();
        (follow_trace(&spans, &names.0, &names.1).as_ref() == Some(&expected)).then_some(())
    });
}

#[test]
fn bad_collector_does_not_fail_client_commands() {
    let cluster = Cluster::start(1);
    let run_traced = |url: &str| {
        let mut command = cluster.cli();
        run(command.args(["--otlp-endpoint", url, "get", "namespace", "default", "-o", "name"]), "")
    };
    for url in ["http://127.0.0.1:1", "https://127.0.0.1:1", "nonsense", "http://"] {
        let output = run_traced(url);
        assert!(output.status.success(), "{url}: {}", text(&output.stderr));
        assert_eq!(text(&output.stdout), "namespace/default\n");
        let warned = text(&output.stderr).contains("tracing is disabled");
        assert_eq!(warned, !url.ends_with("127.0.0.1:1"), "{url}: {}", text(&output.stderr));
    }
    let mut server = cluster.server_command(0);
    let output = run(server.args(["--otlp-endpoint", "nonsense"]), "");
    let stderr = text(&output.stderr);
    assert!(!output.status.success() && stderr.contains("http://HOST:PORT") && stderr.lines().count() == 1, "{stderr}");
}

#[test]
fn unreachable_collector_is_logged_once() {
    let mut cluster = Cluster::prepare(1);
    cluster.flags = vec!["--otlp-endpoint".into(), "http://127.0.0.1:1".into()];
    cluster.env_vars = vec![("OTEL_BSP_SCHEDULE_DELAY".into(), "50".into())];
    cluster.start_all();
    for round in 0..5 {
        cluster.ok(&["apply", "-f", "-"], &service(&format!("web{round}")));
        eventually("the export failure is logged", || {
            cluster.servers[0].as_ref()?.output().contains("failed to export traces").then_some(())
        });
        std::thread::sleep(std::time::Duration::from_millis(200));
    }
    let log = cluster.servers[0].as_ref().unwrap().output();
    assert_eq!(log.matches("failed to export traces").count(), 1, "{log}");
    assert!(!log.contains("ExportError"), "{log}");
}

/// A request that [`start_recorder`] received, with the attributes of its first resource.
#[derive(Clone)]
struct Export {
    head: http::request::Parts,
    resource: Vec<KeyValue>,
}

type Exports = Arc<Mutex<Vec<Export>>>;

/// Writes a CA and a certificate with its key to `dir`. Returns a server that presents and requires that certificate.
fn mutual_tls(dir: &Path) -> tokio_rustls::TlsAcceptor {
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params.distinguished_name.push(rcgen::DnType::CommonName, "collector CA");
    let ca = rcgen::CertifiedIssuer::self_signed(params, rcgen::KeyPair::generate().unwrap()).unwrap();
    let key = rcgen::KeyPair::generate().unwrap();
    let leaf = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap().signed_by(&key, &ca).unwrap();
    for (name, pem) in [("ca.pem", ca.pem()), ("cert.pem", leaf.pem()), ("key.pem", key.serialize_pem())] {
        write(dir, name, &pem);
    }
    let (provider, mut roots) = (fairlead_proto::tls::provider(), rustls::RootCertStore::empty());
    roots.add(ca.der().clone()).unwrap();
    let verifier = rustls::server::WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier.build().unwrap())
        .with_single_cert(vec![leaf.der().clone()], key.serialize_der().try_into().unwrap())
        .unwrap();
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Arc::new(config).into()
}

/// Records a gzip-compressed request. Fails the first one with a transient error and later ones with a permanent one,
/// whose text quotes the credentials.
async fn record(
    exports: Exports,
    request: http::Request<hyper::body::Incoming>,
) -> http::Result<http::Response<Full<Bytes>>> {
    let (head, body) = request.into_parts();
    let (body, mut message) = (body.collect().await.unwrap().to_bytes(), Vec::new());
    let is_grpc = head.headers["content-type"] == "application/grpc";
    flate2::read::GzDecoder::new(&body[if is_grpc { 5 } else { 0 }..]).read_to_end(&mut message).unwrap();
    let group = ExportTraceServiceRequest::decode(message.as_slice()).unwrap().resource_spans.remove(0);
    let credentials = head.headers["authorization"].clone();
    let mut exports = exports.lock().unwrap();
    exports.push(Export { head, resource: group.resource.unwrap().attributes });
    let (grpc_status, http_status) = if exports.len() == 1 { (14, 503) } else { (16, 401) };
    if is_grpc {
        let response = http::Response::builder().header("content-type", "application/grpc");
        response.header("grpc-status", grpc_status).header("grpc-message", credentials).body(Full::default())
    } else {
        http::Response::builder().status::<u16>(http_status).body(Bytes::copy_from_slice(credentials.as_bytes()).into())
    }
}

/// Starts a collector for OTLP/gRPC and OTLP/HTTP with [`mutual_tls`]. Returns its requests and its URL.
fn start_recorder(runtime: &Runtime, dir: &Path) -> (Exports, String) {
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let (url, exports) = (format!("https://{}", listener.local_addr().unwrap()), Exports::default());
    let (acceptor, recorded) = (mutual_tls(dir), exports.clone());
    runtime.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let Ok(stream) = acceptor.accept(stream).await else { continue };
            let recorded = recorded.clone();
            let service = hyper::service::service_fn(move |request| record(recorded.clone(), request));
            let builder = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
            tokio::spawn(builder.serve_connection(TokioIo::new(stream), service).into_owned());
        }
    });
    (exports, url)
}

/// Starts a server with the given variables, and returns once its log contains `message`.
fn start_with_variables(mut cluster: Cluster, variables: &[(&str, &str)], message: &str) -> Cluster {
    let variables = variables.iter().chain(&[("OTEL_BSP_SCHEDULE_DELAY", "50")]);
    cluster.env_vars = variables.map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    cluster.start_all();
    cluster.ok(&["apply", "-f", "-"], &service("web"));
    eventually(message, || cluster.servers[0].as_ref()?.output().contains(message).then_some(()));
    cluster
}

#[test]
fn standard_variables_configure_both_protocols_over_tls() {
    let runtime = Runtime::new().unwrap();
    for (protocol, ca_variable, path, error) in [
        (
            "grpc",
            "SSL_CERT_FILE",
            "/opentelemetry.proto.collector.trace.v1.TraceService/Export",
            "status Unauthenticated",
        ),
        ("http/protobuf", "OTEL_EXPORTER_OTLP_CERTIFICATE", "/v1/traces", "HTTP 401"),
    ] {
        let cluster = Cluster::prepare(1);
        let (exports, url) = start_recorder(&runtime, cluster.dir.path());
        let [ca, certificate, key] =
            ["ca.pem", "cert.pem", "key.pem"].map(|name| cluster.dir.path().join(name).display().to_string());
        let variables = [
            ("FAIRLEAD_LOG", "info,h2=trace,hyper=trace,tonic=trace,openraft=error"),
            ("OTEL_EXPORTER_OTLP_ENDPOINT", url.as_str()),
            ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", protocol),
            ("OTEL_EXPORTER_OTLP_HEADERS", "Authorization=Bearer%20s3cret, x-tenant = a,s3cret"),
            ("OTEL_EXPORTER_OTLP_COMPRESSION", "gzip"),
            ("OTEL_EXPORTER_OTLP_TIMEOUT", "60000"),
            (ca_variable, ca.as_str()),
            ("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", certificate.as_str()),
            ("OTEL_EXPORTER_OTLP_CLIENT_KEY", key.as_str()),
            ("OTEL_SERVICE_NAME", "edge"),
            ("OTEL_RESOURCE_ATTRIBUTES", "service.name=ignored,site=a%2Cb"),
        ];
        // The permanent error is the first to be logged, because the batch was sent again after the transient one.
        let cluster = start_with_variables(cluster, &variables, error);
        let Export { head, resource } = exports.lock().unwrap()[0].clone();
        assert_eq!(head.uri.path(), path);
        assert!(head.headers["authorization"] == "Bearer s3cret" && head.headers["x-tenant"] == "a", "{head:?}");
        let attributes = ["service.name", "site", "service.instance.id"].map(|key| attribute(&resource, key));
        assert_eq!(attributes, ["edge", "a,b", "n1"]);
        let (log, bundle) = (cluster.servers[0].as_ref().unwrap().output(), cluster.ok(&["debug", "-f", "-"], ""));
        let leaks: Vec<_> = log.lines().chain(bundle.lines()).filter(|line| line.contains("s3cret")).collect();
        assert!(leaks.is_empty(), "{leaks:?}");
    }
}

#[test]
fn collector_with_untrusted_certificate_gets_no_spans() {
    let (runtime, cluster) = (Runtime::new().unwrap(), Cluster::prepare(1));
    let (exports, url) = start_recorder(&runtime, cluster.dir.path());
    // Replace the files with those of another CA.
    drop(mutual_tls(cluster.dir.path()));
    let ca = cluster.dir.path().join("ca.pem").display().to_string();
    let variables = [("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", url.as_str()), ("OTEL_EXPORTER_OTLP_CERTIFICATE", &ca)];
    start_with_variables(cluster, &variables, "invalid peer certificate");
    assert!(exports.lock().unwrap().is_empty());
}

#[test]
fn invalid_variables_do_not_stop_an_agent() {
    let cluster = Cluster::start(1);
    for (index, (name, value, warning)) in [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", "nonsense", "tracing is disabled"),
        ("OTEL_EXPORTER_OTLP_CERTIFICATE", "/nonexistent", "tracing is disabled"),
        ("OTEL_EXPORTER_OTLP_COMPRESSION", "zstd", "ignoring OTEL_EXPORTER_OTLP_COMPRESSION"),
        ("OTEL_BSP_MAX_QUEUE_SIZE", "99999999999999", "ignoring OTEL_BSP_MAX_QUEUE_SIZE"),
    ]
    .into_iter()
    .enumerate()
    {
        let (node, mut command) = (format!("node{index}"), cluster.cli());
        command.env("OTEL_EXPORTER_OTLP_ENDPOINT", "https://127.0.0.1:1").env(name, value);
        command.args(["agent", "--mode", "dry-run", "--node-ip", "127.0.0.1", "--node-name", &node, "--state-dir"]);
        let log = cluster.dir.path().join(format!("{node}.log"));
        let agent = Process::start(command.arg(cluster.dir.path().join(&node)), log);
        eventually("the node registers", || cluster.run(&["get", "node", &node], "").status.success().then_some(()));
        assert!(agent.output().contains(warning), "{}", agent.output());
    }
}
