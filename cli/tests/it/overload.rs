//! Tests that clients which flood a server, never read responses or stay idle do not affect other clients. Most tests
//! use raw sockets against a single server.

use crate::common::{Cluster, eventually, service, text};
use bytes::Bytes;
use fairlead_proto::v1::{Kind, ObjectKey, RevisionsRequest};
use http_body_util::Full;
use nix::sys::signal::Signal;
use prost::Message as _;
use std::collections::VecDeque;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tonic::body::Body;
use tonic::client::GrpcService as _;
use tonic::transport::Endpoint;

/// The HTTP/2 client connection preface (RFC 9113, section 3.4), with empty settings.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// A timeout longer than anything in these tests should take.
const TIMEOUT: Duration = Duration::from_secs(60);

fn connect(address: &str) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
}

/// Sends an HTTP/1.1 GET and returns the stream and the status code. Leaves the rest of the response unread.
fn http_get(address: &str, path: &str) -> (TcpStream, String) {
    let mut stream = connect(address);
    write!(stream, "GET {path} HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
    let mut head = [0; 12];
    stream.read_exact(&mut head).unwrap();
    (stream, text(&head[9..]))
}

#[test]
fn idle_connections_do_not_block_new_clients() {
    let cluster = Cluster::start(1);
    // More than the port's connection limit.
    let idle: Vec<TcpStream> = (0..400)
        .map(|_| {
            let mut stream = connect(&cluster.metrics(0));
            stream.write_all(PREFACE).unwrap();
            stream
        })
        .collect();
    for _ in 0..20 {
        assert_eq!(http_get(&cluster.metrics(0), "/livez").1, "200");
    }
    // Check that they were evicted, and did not merely reach the 20 s idle timeout.
    let (mut scrape, _) = http_get(&cluster.metrics(0), "/metrics");
    scrape.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    let mut metrics = Vec::new();
    let _ = scrape.read_to_end(&mut metrics);
    let replaced = text(&metrics).lines().find_map(|line| {
        line.strip_prefix("fairlead_api_replaced_connections_total ").and_then(|count| count.parse::<u32>().ok())
    });
    assert!(replaced > Some(100), "{replaced:?}");
    drop(idle);
}

#[test]
fn stalled_tls_handshakes_do_not_block_new_clients() {
    let cluster = Cluster::start_secure(1, &[]);
    // Hold more connections than the limit on concurrent handshakes, and keep replacing them.
    let (floods, stop) = (AtomicUsize::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        for address in [cluster.grpc(0), cluster.metrics(0)] {
            let (floods, stop) = (&floods, &stop);
            scope.spawn(move || {
                let mut idle: VecDeque<TcpStream> = (0..600).map(|_| connect(&address)).collect();
                floods.fetch_add(1, Ordering::Relaxed);
                // Stop after about a minute, in case the test panics before it sets `stop`.
                for _ in 0..30_000 {
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }
                    idle.pop_front();
                    idle.push_back(connect(&address));
                    std::thread::sleep(Duration::from_millis(2));
                }
            });
        }
        eventually("both floods have started", || (floods.load(Ordering::Relaxed) == 2).then_some(()));
        let successes: Vec<_> =
            (0..10).map(|_| cluster.run(&["--request-timeout", "4s", "get", "ns"], "").status.success()).collect();
        stop.store(true, Ordering::Relaxed);
        assert_eq!(successes, [true; 10]);
    });
}

#[test]
fn unread_http_responses_are_bounded() {
    let cluster = Cluster::start(1);
    let note = "x".repeat(200_000);
    for part in 0..10 {
        let services: Vec<String> = (0..10)
            .map(|index| {
                service(&format!("web{part}-{index}"))
                    .replace("metadata:", &format!("metadata:\n  annotations: {{note: {note}}}"))
            })
            .collect();
        cluster.ok(&["apply", "-f", "-"], &services.join("---\n"));
    }
    // Each response is 20 MB, more than the kernel's socket buffers hold.
    let unread: Vec<(TcpStream, String)> =
        (0..60).map(|_| http_get(&cluster.https(0), "/api/v1/namespaces/default/services")).collect();
    let accepted = unread.iter().filter(|(_, code)| code == "200").count();
    let rejected = unread.iter().filter(|(_, code)| code == "429").count();
    assert!(accepted > 0 && rejected > 30 && accepted + rejected == unread.len(), "{accepted} {rejected}");
    // Small requests still succeed, and large ones do too once those clients disconnect.
    assert_eq!(http_get(&cluster.https(0), "/api/v1/namespaces/default").1, "200");
    drop(unread);
    eventually("large lists are accepted again", || {
        (http_get(&cluster.https(0), "/api/v1/namespaces/default/services").1 == "200").then_some(())
    });
}

#[tokio::test]
async fn unread_grpc_responses_are_bounded() {
    let cluster = Cluster::start(1);
    let changed: Vec<String> = (0..60)
        .map(|index| {
            let note = format!("metadata:\n  annotations: {{note: {index}{}}}", "x".repeat(200_000));
            service("web").replace("metadata:", &note)
        })
        .collect();
    for chunk in changed.chunks(10) {
        cluster.ok(&["apply", "-f", "-"], &chunk.join("---\n"));
    }
    // Each response is 12 MB, more than a connection buffers.
    let key = ObjectKey { kind: Kind::Service.into(), namespace: "default".into(), name: "web".into() };
    let message = RevisionsRequest { key: Some(key), limit: 0 }.encode_to_vec();
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    let call = Bytes::from([&[0][..], &length, &message].concat());
    let address = format!("http://{}", cluster.grpc(0));
    let send_request = async || {
        let mut channel = Endpoint::new(address.clone()).unwrap().connect().await.unwrap();
        std::future::poll_fn(|cx| channel.poll_ready(cx)).await.unwrap();
        let request = http::Request::post(format!("{address}/fairlead.v1.Objects/Revisions"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(Body::new(Full::new(call.clone())))
            .unwrap();
        let response = channel.call(request).await.unwrap();
        let rejected = response.headers().get("grpc-status").is_some_and(|code| code == "8");
        ((channel, response), rejected)
    };
    let mut unread = Vec::new();
    for _ in 0..50 {
        unread.push(send_request().await);
    }
    let rejected = unread.iter().filter(|(_, rejected)| *rejected).count();
    assert!((20..40).contains(&rejected), "{rejected}");
    drop(unread);
    let started = std::time::Instant::now();
    while send_request().await.1 {
        assert!(started.elapsed() < TIMEOUT, "requests are still rejected after the clients disconnected");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[test]
fn rapid_stream_resets_close_the_connection() {
    let cluster = Cluster::start(1);
    let mut flood = connect(&cluster.grpc(0));
    flood.write_all(PREFACE).unwrap();
    let mut frames = Vec::new();
    for stream in (1..20_000_u32).step_by(2) {
        let number = stream.to_be_bytes();
        // HEADERS with END_HEADERS: POST http / (RFC 7541, appendix A); then RST_STREAM with CANCEL.
        frames.extend([&[0, 0, 3, 1, 4][..], &number, &[0x83, 0x86, 0x84]].concat());
        frames.extend([&[0, 0, 4, 3, 0][..], &number, &8_u32.to_be_bytes()].concat());
    }
    // The server may close the connection before all frames are written.
    let _ = flood.write_all(&frames);
    let mut received = Vec::new();
    let read_result = flood.read_to_end(&mut received);
    assert!(read_result.is_ok() || read_result.is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionReset));
    cluster.ok(&["apply", "-f", "-"], &service("web"));
}

#[test]
fn stale_read_skips_hung_servers() {
    let cluster = Cluster::start(3);
    cluster.ok(&["apply", "-f", "-"], &service("web"));
    let last = cluster.grpc(2);
    eventually("the third server has the Service", || {
        let mut command = cluster.fairlead();
        command.args(["--insecure", "--server", &last, "get", "svc", "web", "--stale"]);
        crate::common::run(&mut command, "").status.success().then_some(())
    });
    for index in [0, 1] {
        cluster.servers[index].as_ref().unwrap().signal(Signal::SIGSTOP);
    }
    // A single attempt may take this long, so the client must try the next server before the first attempt times out.
    let output = cluster.run(&["--request-timeout", "9s", "get", "svc", "web", "--stale", "-o", "name"], "");
    assert_eq!(text(&output.stdout), "service/web\n", "{}", text(&output.stderr));
}
