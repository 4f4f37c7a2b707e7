//! Tests OpenTelemetry tracing from the CLI to the nodes' acknowledgements, using an in-process collector.

use crate::common::{Cluster, FAIRLEAD, Process, eventually, run, service, text, write};
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{TraceService, TraceServiceServer};
use opentelemetry_proto::tonic::collector::trace::v1::{ExportTraceServiceRequest, ExportTraceServiceResponse};
use opentelemetry_proto::tonic::common::v1::{KeyValue, any_value};
use std::collections::BTreeSet;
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
        assert_eq!(warned, url != "http://127.0.0.1:1", "{url}: {}", text(&output.stderr));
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
