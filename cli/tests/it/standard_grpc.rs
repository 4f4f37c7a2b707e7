//! Tests errors, cancellations and oversized requests with standard clients: grpcurl, Python, curl and kubectl.
//!
//! The scripts in `deploy/build` fetch the clients, which needs network access the first time.

use crate::common::{Cluster, Process, eventually, run, service, text};
use crate::kubectl::kubectl_dir;
use crate::python::python;
use fairlead_proto::v1::objects_client::ObjectsClient;
use fairlead_proto::v1::{CreateRequest, Input, Problem, RequestId, WriteOptions, input};
use nix::sys::signal::Signal;
use prost::Message as _;
use serde_json::json;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;
use tonic::Code;
use tonic::transport::Endpoint;

const CRATE_DIR: &str = env!("CARGO_MANIFEST_DIR");
const SERVICES: &str = "/api/v1/namespaces/default/services";
const TOO_LARGE: &str = "Request entity too large: limit is 3145728";

fn manifest(name: &str, port: u32) -> String {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": {"ports": [{"port": port}]}})
        .to_string()
}

/// Returns the bearer token of a new user `alice`, who is an editor.
fn editor_token(cluster: &Cluster) -> String {
    cluster.ok(&["auth", "bind", "user:alice", "--role", "editor"], "");
    cluster.ok(&["user", "token", "create", "alice"], "").trim().to_owned()
}

/// Runs a scenario of `grpc_client.py`, and stops and continues the server when it asks for that.
fn run_python_scenario(scenario: &str) {
    let (mut command, cluster) = (Command::new(python()), Cluster::start(1));
    command.current_dir(CRATE_DIR).args(["-B", "tests/python/grpc_client.py", scenario, &cluster.grpc(0)]);
    command.arg("tests/compatibility/0.1.0/descriptors.bin.gz");
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    for line in BufReader::new(child.stdout.take().unwrap()).lines() {
        let signal = if line.unwrap() == "stop" { Signal::SIGSTOP } else { Signal::SIGCONT };
        cluster.servers[0].as_ref().unwrap().signal(signal);
        writeln!(stdin).unwrap();
    }
    assert!(child.wait().unwrap().success(), "{}", cluster.logs());
}

#[test]
fn grpcurl_shows_codes_and_details() {
    let prefix = Command::new(Path::new(CRATE_DIR).join("../deploy/build/conda.sh")).arg("grpcurl").output().unwrap();
    assert!(prefix.status.success(), "failed to fetch grpcurl: {}", text(&prefix.stderr));
    let cluster = Cluster::start_secure(1, &[]);
    let authorization = format!("authorization: Bearer {}", editor_token(&cluster));
    let grpcurl = |flags: &[&str], method: &str, request: &serde_json::Value| {
        let mut command = Command::new(Path::new(text(&prefix.stdout).trim()).join("bin/grpcurl"));
        command.args(["-insecure", "-H", &authorization, "-d", &request.to_string()]).args(flags);
        command.args([cluster.grpc(0), format!("fairlead.v1.{method}")]);
        command
    };
    cluster.ok(&["apply", "-f", "-"], &service("web"));
    let create = |name, port| json!({"input": {"manifest_json": manifest(name, port)}});
    let missing = json!({"key": {"kind": "KIND_SERVICE", "namespace": "default", "name": "missing"}});
    for (method, request, code, detail) in [
        ("Objects/Get", missing, "NotFound", r#""name": "missing""#),
        ("Objects/Create", create("web", 80), "AlreadyExists", r#""reason": "AlreadyExists""#),
        ("Objects/Create", create("bad", 70_000), "InvalidArgument", r#""field": "spec.ports[0].port""#),
        ("Access/ListTokens", json!({}), "PermissionDenied", r#""reason": "Forbidden""#),
    ] {
        let stderr = text(&run(&mut grpcurl(&[], method, &request), "").stderr);
        assert!(stderr.contains(&format!("Code: {code}\n")) && stderr.contains(detail), "{stderr}");
        // With another user agent, the server sees an ordinary Go program.
        let stderr = text(&run(&mut grpcurl(&["-user-agent", "operator/1"], method, &request), "").stderr);
        assert!(stderr.contains(&format!("Code: {code}\n")), "{stderr}");
    }

    let mut command = grpcurl(&[], "Objects/Watch", &json!({"kind": "KIND_SERVICE"}));
    let mut watch = Process::start(&mut command, cluster.dir.path().join("watch.log"));
    eventually("the initial events", || watch.output().contains("BOOKMARK").then_some(()));
    cluster.ok(&["auth", "unbind", "user:alice"], "");
    watch.wait(Duration::from_secs(60)).unwrap();
    assert!(watch.output().contains("Code: PermissionDenied\n"), "{}", watch.output());
}

#[test]
fn python_reads_errors_as_status_and_as_released_problem() {
    run_python_scenario("errors");
}

/// The CLI, the agent and the Rust API of release 0.1.0 decode the details as a bare `Problem`.
#[test]
fn released_rust_clients_get_a_bare_problem() {
    let cluster = Cluster::start(1);
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.grpc(0))).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    for (name, endpoint) in [("agent", endpoint.clone()), ("cli", endpoint.user_agent("fairlead/0.1.0").unwrap())] {
        let mut client = ObjectsClient::new(runtime.block_on(endpoint.connect()).unwrap());
        let mut create = |sequence: u64, index: u64| {
            let request_id = Some(RequestId { client: name.to_owned(), sequence, since: 1 });
            let result = runtime.block_on(client.create(CreateRequest {
                input: Some(Input { form: Some(input::Form::ManifestJson(manifest(&format!("{name}{index}"), 80))) }),
                options: Some(WriteOptions { request_id, ..WriteOptions::default() }),
            }));
            let status = result.err()?;
            let problem = Problem::decode(status.details()).unwrap();
            Some((status.code(), problem.reason, problem.unknown_outcome))
        };
        // The cluster keeps the outcomes of a client's last 64 writes.
        (1..=65).for_each(|sequence| assert_eq!(create(sequence, sequence), None));
        assert_eq!(create(66, 1), Some((Code::AlreadyExists, "AlreadyExists".to_owned(), false)));
        assert_eq!(create(1, 1), Some((Code::Unknown, "Timeout".to_owned(), true)));
    }
}

#[test]
fn watch_survives_calls_that_time_out_during_a_stall() {
    run_python_scenario("stall");
}

#[test]
fn every_port_tolerates_cancellations_during_a_stall() {
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const GOAWAY: u8 = 7;
    let frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
        [&[0, 0, u8::try_from(payload.len()).unwrap(), kind, flags][..], &stream.to_be_bytes(), payload].concat()
    };
    // A complete request: GET, http and / from HPACK's static table.
    let request = |stream| frame(HEADERS, 5, stream, &[0x82, 0x86, 0x84]);
    let cluster = Cluster::start(1);
    let server = cluster.servers[0].as_ref().unwrap();
    for address in [cluster.grpc(0), format!("127.0.0.1:{}", cluster.peer_port(0)), cluster.https(0)] {
        let mut bytes = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(4, 0, 0, &[])].concat();
        for stream in (1..1_999).step_by(2) {
            bytes.extend([request(stream), frame(RST_STREAM, 0, stream, &8_u32.to_be_bytes())].concat());
        }
        bytes.extend(request(1_999));
        let mut socket = TcpStream::connect(&address).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        server.signal(Signal::SIGSTOP);
        socket.write_all(&bytes).unwrap();
        server.signal(Signal::SIGCONT);
        let mut header = [0; 9];
        while (header[3], &header[5..]) != (HEADERS, 1_999_u32.to_be_bytes().as_slice()) {
            socket.read_exact(&mut header).unwrap();
            let mut payload = vec![0; usize::from(u16::from_be_bytes([header[1], header[2]]))];
            socket.read_exact(&mut payload).unwrap();
            assert_ne!(header[3], GOAWAY, "{address}: {}", text(&payload));
        }
    }
}

/// Sends the whole body before it reads the response, with and without a length, and with a valid and an invalid token.
const PYTHON_UPLOAD: &str = "
import http.client, ssl, sys
address, path, token, file = sys.argv[1:]
body = open(file, 'rb').read()
for token, body, headers in [(token, body, {}), (token, [body], {}), (token, body, {'Expect': '100-continue'}),
                             ('invalid', body, {})]:
    connection = http.client.HTTPSConnection(address, context=ssl._create_unverified_context(), timeout=60)
    connection.request('POST', path, iter(body) if isinstance(body, list) else body,
                       headers | {'Authorization': 'Bearer ' + token})
    response = connection.getresponse()
    print(response.status, response.read().decode().strip())
";

#[test]
fn oversized_rest_body_gets_a_readable_413() {
    let (python, kubectl) = (python(), kubectl_dir().join("1.34/kubectl"));
    let cluster = Cluster::start_secure(1, &[]);
    let (token, (kubeconfig, _)) = (editor_token(&cluster), cluster.kubeconfigs("default"));
    let file = cluster.dir.path().join("body");
    std::fs::write(&file, vec![b' '; 64 * 1024 * 1024]).unwrap();

    for version in ["--http1.1", "--http2"] {
        for headers in [
            ["Expect:", "Transfer-Encoding:"],
            ["Expect:", "Transfer-Encoding: chunked"],
            ["Expect: 100-continue", "Transfer-Encoding:"],
            ["Expect: 100-continue", "Transfer-Encoding: chunked"],
        ] {
            let mut curl = Command::new("curl");
            curl.args(["-sSkv", "--max-time", "60", version, "-H", headers[0], "-H", headers[1]]);
            curl.args(["-H", &format!("Authorization: Bearer {token}"), "-X", "POST", "-T"]).arg(&file);
            let output = run(curl.arg(format!("https://{}{SERVICES}", cluster.https(0))), "");
            let log = format!("{version} {headers:?}: {}{}", text(&output.stdout), text(&output.stderr));
            assert!(output.status.success() && log.contains(" 413") && log.contains(TOO_LARGE), "{log}");
            assert!(headers[1].ends_with("chunked") || !log.contains("100 Continue"), "{log}");
        }
    }

    for disable_http2 in ["", "true"] {
        let mut command = Command::new(&kubectl);
        command.env("HOME", cluster.dir.path()).env("DISABLE_HTTP2", disable_http2).env("KUBECONFIG", &kubeconfig);
        let stderr = text(&run(command.args(["create", "--raw", SERVICES, "-f"]).arg(&file), "").stderr);
        assert!(stderr.contains(TOO_LARGE), "{stderr}");
    }

    let output =
        run(Command::new(python).args(["-c", PYTHON_UPLOAD, &cluster.https(0), SERVICES, &token]).arg(&file), "");
    let stdout = text(&output.stdout);
    let codes: Vec<_> = stdout.lines().map(|line| (&line[..3], line.contains(TOO_LARGE))).collect();
    let expected = [("413", true), ("413", true), ("413", true), ("401", false)];
    assert_eq!(codes, expected, "{stdout}{}", text(&output.stderr));
}
