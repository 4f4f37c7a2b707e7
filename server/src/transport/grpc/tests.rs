//! End-to-end tests of the gRPC server over real sockets, with h2's client and a service whose behaviour depends on the
//! path.

use super::*;
use crate::runtime::open_files::Port;
use crate::transport::grpc::framed::{Framed, SendFuture};
use crate::transport::listener::{ListenSocket, Security, port_connections};
use bytes::Bytes;
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// Number of messages that `/many` sends.
const MESSAGE_COUNT: usize = 5_000;
/// Size of each message on the wire, in bytes.
const MESSAGE_BYTES: usize = 1_008;

struct TestServer {
    address: SocketAddr,
    /// One receiver per call. It yields an item for each message sent, and closes when the call is dropped.
    calls: mpsc::UnboundedReceiver<mpsc::UnboundedReceiver<()>>,
    cancel: CancellationToken,
    task: JoinHandle<()>,
}

async fn respond(path: String, sent: mpsc::UnboundedSender<()>) -> http::Response<Body> {
    let count = match path.as_str() {
        "/never" => std::future::pending().await,
        "/many" | "/offered" => MESSAGE_COUNT,
        "/one" => 1,
        "/panic" => panic!("deliberate panic in the handler"),
        _ => 0,
    };
    let send_all = move |sender: stream::MessageSender| async move {
        for _ in 0..count {
            let message = Framed::encode(&"x".repeat(1_000));
            let result = if path == "/offered" { sender.try_send(message) } else { sender.send(message).await };
            let _ = result.map(|()| sent.send(()));
        }
        if count == 0 { std::future::pending().await } else { Ok(()) }
    };
    framed::streaming_response(|sender| std::future::ready(Ok(Box::pin(send_all(sender)) as SendFuture))).await
}

impl TestServer {
    async fn start() -> Self {
        Self::with_tasks(0).await
    }

    async fn with_tasks(tasks: usize) -> Self {
        let port = ListenSocket::open(([127, 0, 0, 1], 0).into()).await.unwrap();
        let (address, cancel, (calls_tx, calls)) =
            (port.local_addr().unwrap(), CancellationToken::new(), mpsc::unbounded_channel());
        let service = tower::service_fn(move |request: http::Request<Body>| {
            let (sent, call) = mpsc::unbounded_channel();
            calls_tx.send(call).unwrap();
            respond(request.uri().path().to_owned(), sent).map(Ok::<_, Infallible>).boxed()
        });
        let limits = Limits { connections: 2, tasks, ..Limits::CLIENTS };
        let task = tokio::spawn(run_server(
            port_connections(port, Security::Plain, None, Port::Grpc),
            service,
            limits,
            cancel.clone(),
        ));
        Self { address, calls, cancel, task }
    }

    async fn connect(&self) -> SendRequest<Bytes> {
        let stream = TcpStream::connect(self.address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let mut builder = h2::client::Builder::new();
        let (client, connection) = builder.initial_connection_window_size(1 << 20).handshake(stream).await.unwrap();
        tokio::spawn(connection);
        client
    }
}

async fn start_call(
    client: &SendRequest<Bytes>,
    path: &str,
    grpc_timeout: &str,
) -> (h2::client::ResponseFuture, SendStream<Bytes>) {
    let request = http::Request::post(format!("http://x{path}")).header("grpc-timeout", grpc_timeout).body(()).unwrap();
    client.clone().ready().await.unwrap().send_request(request, true).unwrap()
}

async fn open_stream(client: &SendRequest<Bytes>, path: &str) -> RecvStream {
    start_call(client, path, "").await.0.await.unwrap().into_body()
}

/// Reads a response to its end, asserts that its status is OK, and returns its size in bytes.
async fn read_response(mut body: RecvStream) -> usize {
    let mut bytes = 0;
    while let Some(chunk) = body.data().await.transpose().unwrap() {
        bytes += chunk.len();
        body.flow_control().release_capacity(chunk.len()).unwrap();
    }
    assert_eq!(body.trailers().await.unwrap().unwrap()["grpc-status"], "0");
    bytes
}

#[tokio::test]
async fn slow_reader_is_throttled_without_blocking_others_or_losing_data() {
    for tasks in [0, 1, 2] {
        let mut server = TestServer::with_tasks(tasks).await;
        let client = server.connect().await;
        let slow = open_stream(&client, "/many").await;
        assert_eq!(read_response(open_stream(&client, "/many").await).await, MESSAGE_COUNT * MESSAGE_BYTES);
        let sent = server.calls.recv().await.unwrap().len();
        assert!(sent < 100, "expected at most a 64 KiB window plus the credit, but {sent} messages were sent");
        assert_eq!(read_response(slow).await, MESSAGE_COUNT * MESSAGE_BYTES);
    }
}

/// A session must not block on sending a query to its node, because it would miss heartbeats meanwhile.
#[tokio::test]
async fn try_send_does_not_wait_for_slow_reader() {
    let mut server = TestServer::start().await;
    let slow = open_stream(&server.connect().await, "/offered").await;
    let (mut call, mut sent) = (server.calls.recv().await.unwrap(), 0);
    while tokio::time::timeout(KEEPALIVE, call.recv()).await.unwrap().is_some() {
        sent += 1;
    }
    assert!((1..100).contains(&sent), "{sent}");
    assert_eq!(read_response(slow).await, sent * MESSAGE_BYTES);
}

#[tokio::test]
async fn call_is_dropped_on_stream_reset_or_disconnect() {
    for (path, tasks) in ["/never", "/idle", "/many"].into_iter().flat_map(|path| [(path, 0), (path, 2)]) {
        let mut server = TestServer::with_tasks(tasks).await;
        let (client, connection) =
            h2::client::handshake(TcpStream::connect(server.address).await.unwrap()).await.unwrap();
        let connection = tokio::spawn(connection);
        for disconnects in [false, true] {
            let (_response, mut request) = start_call(&client, path, "").await;
            let mut call = server.calls.recv().await.unwrap();
            if disconnects {
                connection.abort()
            } else {
                request.send_reset(h2::Reason::CANCEL)
            }
            while tokio::time::timeout(KEEPALIVE, call.recv()).await.unwrap().is_some() {}
        }
    }
}

/// Returns the frames of `count` calls that are each cancelled at once, followed by one that is not.
fn cancelled_calls(count: u32) -> Vec<u8> {
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
    for index in 0..=count {
        let id = (2 * index + 1).to_be_bytes();
        // HEADERS with POST, http and / from HPACK's static table, then RST_STREAM with CANCEL.
        bytes.extend([&[0, 0, 3, 1, 5][..], &id, &[0x83, 0x86, 0x84]].concat());
        if index < count {
            bytes.extend([&[0, 0, 4, 3, 0][..], &id, &[0, 0, 0, 8]].concat());
        }
    }
    bytes
}

#[tokio::test]
async fn burst_of_cancelled_calls_is_discarded_up_to_the_stream_limit() {
    let mut server = TestServer::start().await;
    // The server shares this thread, so it reads nothing until the whole burst is in the socket.
    let send = |count| {
        let mut socket = std::net::TcpStream::connect(server.address).unwrap();
        std::io::Write::write_all(&mut socket, &cancelled_calls(count)).unwrap();
        socket.set_nonblocking(true).unwrap();
        TcpStream::from_std(socket).unwrap()
    };
    let (mut excessive, mut received) = (send(Limits::CLIENTS.streams + 1), Vec::new());
    let _ = excessive.read_to_end(&mut received).await;
    assert!(received.ends_with(b"too_many_resets"), "{received:?}");

    let _allowed = send(Limits::CLIENTS.streams);
    let call = tokio::time::timeout(KEEPALIVE, server.calls.recv()).await.unwrap().unwrap();
    assert!(!call.is_closed() && server.calls.is_empty(), "only the last call may reach the service");
}

#[tokio::test]
async fn enforces_grpc_timeout() {
    let server = TestServer::start().await;
    let client = server.connect().await;
    let response = start_call(&client, "/never", "10m").await.0.await.unwrap();
    assert_eq!(response.headers()["grpc-status"], "4");
}

#[tokio::test]
async fn evicts_idle_connection_but_not_streaming_one() {
    let server = TestServer::start().await;
    let busy = open_stream(&server.connect().await, "/many").await;
    let (mut idle, start) = (TcpStream::connect(server.address).await.unwrap(), Instant::now());
    assert_eq!(read_response(open_stream(&server.connect().await, "/one").await).await, MESSAGE_BYTES);
    idle.read_to_end(&mut Vec::new()).await.unwrap();
    assert!(start.elapsed() < 2 * KEEPALIVE, "the idle connection timed out instead of being evicted");
    assert_eq!(read_response(busy).await, MESSAGE_COUNT * MESSAGE_BYTES);
}

#[tokio::test]
async fn shutdown_waits_for_in_flight_calls() {
    for tasks in [0, 2] {
        let server = TestServer::with_tasks(tasks).await;
        let client = server.connect().await;
        let body = open_stream(&client, "/many").await;
        server.cancel.cancel();
        assert_eq!(read_response(body).await, MESSAGE_COUNT * MESSAGE_BYTES);
        server.task.await.unwrap();
        assert!(TcpStream::connect(server.address).await.is_err());
    }
}

#[tokio::test]
async fn closes_idle_connection_only_if_ping_is_unanswered() {
    let server = TestServer::start().await;
    let alive = server.connect().await;
    read_response(open_stream(&alive, "/one").await).await;
    let mut dead = TcpStream::connect(server.address).await.unwrap();
    dead.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    // Advance in small steps, because a paused clock does not wait for socket I/O.
    tokio::time::pause();
    for _ in 0..6_000 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    tokio::time::resume();
    tokio::time::timeout(KEEPALIVE, dead.read_to_end(&mut Vec::new())).await.unwrap().unwrap();
    assert_eq!(read_response(open_stream(&alive, "/one").await).await, MESSAGE_BYTES);
}

#[tokio::test]
async fn inline_calls_survive_panic_and_budget_exhaustion() {
    let server = TestServer::start().await;
    let client = server.connect().await;
    assert!(start_call(&client, "/panic", "").await.0.await.is_err());
    let calls = (0..1_000).map(async |_| read_response(open_stream(&client, "/one").await).await);
    assert_eq!(futures::future::join_all(calls).await, [MESSAGE_BYTES; 1_000]);
}

#[test]
fn parses_grpc_timeout_header() {
    assert_eq!(parse_grpc_timeout("250m"), Some(Duration::from_millis(250)));
    assert_eq!(parse_grpc_timeout("99999999H"), Some(Duration::from_secs(99_999_999 * 3_600)));
    for invalid in ["", "S", "5", "5s", "-1S", "123456789S", "5µ"] {
        assert_eq!(parse_grpc_timeout(invalid), None, "{invalid}");
    }
}
