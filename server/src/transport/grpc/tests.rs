//! End-to-end tests of the gRPC server over real sockets, with h2's client and a service whose behaviour depends on the
//! path.

use super::*;
use crate::transport::grpc::framed::{Framed, Sends};
use crate::transport::listener::{Port, Security, connections};
use bytes::Bytes;
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// Number of messages that `/many` sends.
const MANY: usize = 5_000;
/// Size of each message on the wire, in bytes.
const EACH: usize = 1_008;

struct Served {
    address: SocketAddr,
    /// One receiver per call. It yields an item for each message sent, and closes when the call is dropped.
    calls: mpsc::UnboundedReceiver<mpsc::UnboundedReceiver<()>>,
    cancel: CancellationToken,
    task: JoinHandle<()>,
}

async fn respond(path: String, sent: mpsc::UnboundedSender<()>) -> http::Response<Body> {
    let count = match path.as_str() {
        "/never" => std::future::pending().await,
        "/many" | "/offered" => MANY,
        "/one" => 1,
        "/panic" => panic!("deliberate panic in the handler"),
        _ => 0,
    };
    let sends = move |to: stream::Outlet| async move {
        for _ in 0..count {
            let message = Framed::of(&"x".repeat(1_000));
            let taken = if path == "/offered" { to.try_send(message) } else { to.send(message).await };
            let _ = taken.map(|()| sent.send(()));
        }
        if count == 0 { std::future::pending().await } else { Ok(()) }
    };
    framed::many(|to| std::future::ready(Ok(Box::pin(sends(to)) as Sends))).await
}

impl Served {
    async fn start() -> Self {
        Self::with_tasks(0).await
    }

    async fn with_tasks(tasks: usize) -> Self {
        let port = Port::open(([127, 0, 0, 1], 0).into()).await.unwrap();
        let (address, cancel, (called, calls)) =
            (port.local_addr().unwrap(), CancellationToken::new(), mpsc::unbounded_channel());
        let service = tower::service_fn(move |request: http::Request<Body>| {
            let (sent, call) = mpsc::unbounded_channel();
            called.send(call).unwrap();
            respond(request.uri().path().to_owned(), sent).map(Ok::<_, Infallible>).boxed()
        });
        let limits = Limits { connections: 2, tasks, ..Limits::CLIENTS };
        let task = tokio::spawn(serve(connections(port, Security::Plain), (service, limits), cancel.clone()));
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

async fn begin(
    client: &SendRequest<Bytes>,
    path: &str,
    within: &str,
) -> (h2::client::ResponseFuture, SendStream<Bytes>) {
    let request = http::Request::post(format!("http://x{path}")).header("grpc-timeout", within).body(()).unwrap();
    client.clone().ready().await.unwrap().send_request(request, true).unwrap()
}

async fn ask(client: &SendRequest<Bytes>, path: &str) -> RecvStream {
    begin(client, path, "").await.0.await.unwrap().into_body()
}

/// Reads a response to its end, asserts that its status is OK, and returns its size in bytes.
async fn read(mut answer: RecvStream) -> usize {
    let mut bytes = 0;
    while let Some(piece) = answer.data().await.transpose().unwrap() {
        bytes += piece.len();
        answer.flow_control().release_capacity(piece.len()).unwrap();
    }
    assert_eq!(answer.trailers().await.unwrap().unwrap()["grpc-status"], "0");
    bytes
}

#[tokio::test]
async fn slow_reader_is_throttled_without_blocking_others_or_losing_data() {
    for tasks in [0, 1, 2] {
        let mut served = Served::with_tasks(tasks).await;
        let client = served.connect().await;
        let slow = ask(&client, "/many").await;
        assert_eq!(read(ask(&client, "/many").await).await, MANY * EACH);
        let sent = served.calls.recv().await.unwrap().len();
        assert!(sent < 100, "expected at most a 64 KiB window plus the credit, but {sent} messages were sent");
        assert_eq!(read(slow).await, MANY * EACH);
    }
}

/// A session must not block on sending a query to its node, because it would miss heartbeats meanwhile.
#[tokio::test]
async fn try_send_does_not_wait_for_slow_reader() {
    let mut served = Served::start().await;
    let slow = ask(&served.connect().await, "/offered").await;
    let (mut call, mut sent) = (served.calls.recv().await.unwrap(), 0);
    while tokio::time::timeout(KEEPALIVE, call.recv()).await.unwrap().is_some() {
        sent += 1;
    }
    assert!((1..100).contains(&sent), "{sent}");
    assert_eq!(read(slow).await, sent * EACH);
}

#[tokio::test]
async fn call_is_dropped_on_stream_reset_or_disconnect() {
    for (path, tasks) in ["/never", "/idle", "/many"].into_iter().flat_map(|path| [(path, 0), (path, 2)]) {
        let mut served = Served::with_tasks(tasks).await;
        let (client, connection) =
            h2::client::handshake(TcpStream::connect(served.address).await.unwrap()).await.unwrap();
        let connection = tokio::spawn(connection);
        for hangs_up in [false, true] {
            let (_response, mut request) = begin(&client, path, "").await;
            let mut call = served.calls.recv().await.unwrap();
            if hangs_up {
                connection.abort()
            } else {
                request.send_reset(h2::Reason::CANCEL)
            }
            while tokio::time::timeout(KEEPALIVE, call.recv()).await.unwrap().is_some() {}
        }
    }
}

#[tokio::test]
async fn enforces_grpc_timeout() {
    let served = Served::start().await;
    let client = served.connect().await;
    let late = begin(&client, "/never", "10m").await.0.await.unwrap();
    assert_eq!(late.headers()["grpc-status"], "4");
}

#[tokio::test]
async fn evicts_idle_connection_but_not_streaming_one() {
    let served = Served::start().await;
    let busy = ask(&served.connect().await, "/many").await;
    let (mut idle, begun) = (TcpStream::connect(served.address).await.unwrap(), Instant::now());
    assert_eq!(read(ask(&served.connect().await, "/one").await).await, EACH);
    idle.read_to_end(&mut Vec::new()).await.unwrap();
    assert!(begun.elapsed() < 2 * KEEPALIVE, "the idle connection timed out instead of being evicted");
    assert_eq!(read(busy).await, MANY * EACH);
}

#[tokio::test]
async fn shutdown_waits_for_in_flight_calls() {
    for tasks in [0, 2] {
        let served = Served::with_tasks(tasks).await;
        let client = served.connect().await;
        let answer = ask(&client, "/many").await;
        served.cancel.cancel();
        assert_eq!(read(answer).await, MANY * EACH);
        served.task.await.unwrap();
        assert!(TcpStream::connect(served.address).await.is_err());
    }
}

#[tokio::test]
async fn closes_idle_connection_only_if_ping_is_unanswered() {
    let served = Served::start().await;
    let alive = served.connect().await;
    read(ask(&alive, "/one").await).await;
    let mut dead = TcpStream::connect(served.address).await.unwrap();
    dead.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    // Advance in small steps, because a paused clock does not wait for socket I/O.
    tokio::time::pause();
    for _ in 0..6_000 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    tokio::time::resume();
    tokio::time::timeout(KEEPALIVE, dead.read_to_end(&mut Vec::new())).await.unwrap().unwrap();
    assert_eq!(read(ask(&alive, "/one").await).await, EACH);
}

#[tokio::test]
async fn inline_calls_survive_panic_and_budget_exhaustion() {
    let served = Served::start().await;
    let client = served.connect().await;
    assert!(begin(&client, "/panic", "").await.0.await.is_err());
    let calls = (0..1_000).map(async |_| read(ask(&client, "/one").await).await);
    assert_eq!(futures::future::join_all(calls).await, [EACH; 1_000]);
}

#[test]
fn parses_grpc_timeout_header() {
    assert_eq!(timeout("250m"), Some(Duration::from_millis(250)));
    assert_eq!(timeout("99999999H"), Some(Duration::from_secs(99_999_999 * 3_600)));
    for wrong in ["", "S", "5", "5s", "-1S", "123456789S", "5µ"] {
        assert_eq!(timeout(wrong), None, "{wrong}");
    }
}
