//! A minimal gRPC client and server directly on HTTP/2.
//!
//! tonic's client uses as much CPU per call as a server does. On a small machine where both share the CPU, it would
//! dominate the measurement.
#![allow(dead_code, reason = "each benchmark uses a subset")]

#[path = "../../../../server/src/transport/grpc/cork.rs"]
mod cork;
pub mod tls;

use anyhow::{Context as _, bail, ensure};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use cork::{Corked, corked};
use fairlead_proto::tls::Credentials;
use fairlead_proto::v1::{Input, ObjectMeta, Service, ServicePort, ServiceSpec, input};
use h2::client::SendRequest;
use h2::server::SendResponse;
use h2::{RecvStream, SendStream, server};
use http::{HeaderMap, HeaderValue, Request, Response};
use std::future::poll_fn;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tonic::Status;

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// HTTP/2 flow control window, larger than all responses in flight combined.
const WINDOW: u32 = 16 << 20;

/// An HTTP/2 connection. Clones share it.
#[derive(Clone)]
pub struct Connection {
    requests: SendRequest<Bytes>,
    /// The scheme and authority of every request.
    origin: String,
}

/// One gRPC method on a [`Connection`], which can be called repeatedly.
#[derive(Clone)]
pub struct Method {
    requests: SendRequest<Bytes>,
    head: Request<()>,
}

impl Connection {
    /// Connects to `server`, given as `host:port`.
    ///
    /// # Errors
    /// Fails if the connection or the HTTP/2 handshake fails.
    pub async fn open(server: &str) -> anyhow::Result<Self> {
        Self::open_as(server, None).await
    }

    /// Like [`Self::open`], but with TLS if there are `credentials`.
    ///
    /// # Errors
    /// Fails if the connection or a handshake fails.
    pub async fn open_as(server: &str, credentials: Option<&Credentials>) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(server).await.with_context(|| server.to_owned())?;
        stream.set_nodelay(true)?;
        let Some(credentials) = credentials else { return Self::handshake(stream, format!("http://{server}")).await };
        let stream = tls::connect(stream, credentials).await.with_context(|| server.to_owned())?;
        Self::handshake(stream, format!("https://{server}")).await
    }

    async fn handshake(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        origin: String,
    ) -> anyhow::Result<Self> {
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(WINDOW).initial_connection_window_size(WINDOW);
        let (stream, cork) = corked(stream);
        let (requests, connection) = builder.handshake(stream).await?;
        tokio::spawn(async move { cork.drive(connection).await });
        Ok(Self { requests, origin })
    }

    /// Sends an HTTP request that is not a gRPC call, and returns once the response's headers have arrived.
    ///
    /// # Errors
    /// Fails if the request is invalid or the connection breaks.
    pub async fn request(
        &mut self,
        head: http::request::Builder,
        path: &str,
        body: Bytes,
    ) -> anyhow::Result<Response<RecvStream>> {
        let head = head.uri([&self.origin, path].concat()).body(())?;
        poll_fn(|cx| self.requests.poll_ready(cx)).await?;
        let (response, mut request_stream) = self.requests.send_request(head, body.is_empty())?;
        if !body.is_empty() {
            request_stream.send_data(body, true)?;
        }
        Ok(response.await?)
    }

    /// Returns a handle for the method with the full path `path`.
    ///
    /// # Errors
    /// Fails if `path` is not a valid URI path.
    pub fn method(&self, path: &str) -> anyhow::Result<Method> {
        let head = Request::post([&self.origin, path].concat())
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())?;
        Ok(Method { requests: self.requests.clone(), head })
    }
}

impl Method {
    /// Makes a unary call and returns the undecoded response.
    ///
    /// # Errors
    /// Fails if the server returns an error or the connection breaks.
    pub async fn unary(&mut self, message: &impl prost::Message) -> anyhow::Result<Bytes> {
        let mut stream = self.start(message, true).await?;
        let response = stream.recv().await?.context("no response message")?;
        ensure!(stream.recv().await?.is_none(), "more than one response message");
        Ok(response)
    }

    /// Starts a call with its first message. `is_last` closes the request stream.
    ///
    /// # Errors
    /// Fails if the server returns an error or the connection breaks.
    pub async fn start(&mut self, message: &impl prost::Message, is_last: bool) -> anyhow::Result<CallStream> {
        poll_fn(|cx| self.requests.poll_ready(cx)).await?;
        let (response, mut request_stream) = self.requests.send_request(self.head.clone(), false)?;
        request_stream.send_data(encode_frame(message)?, is_last)?;
        let (head, response_stream) = response.await?.into_parts();
        if head.headers.contains_key(Status::GRPC_STATUS) {
            check_status(&head.headers)?;
        }
        Ok(CallStream { request_stream, response_stream, received: BytesMut::new() })
    }
}

/// A call in progress.
pub struct CallStream {
    request_stream: SendStream<Bytes>,
    response_stream: RecvStream,
    received: BytesMut,
}

impl CallStream {
    /// Sends another message.
    ///
    /// # Errors
    /// Fails if the stream or the connection is closed.
    pub fn send(&mut self, message: &impl prost::Message) -> anyhow::Result<()> {
        Ok(self.request_stream.send_data(encode_frame(message)?, false)?)
    }

    /// Returns the server's next message, or `None` if the call ended successfully.
    ///
    /// # Errors
    /// Fails if the server returns an error or the connection breaks.
    pub async fn recv(&mut self) -> anyhow::Result<Option<Bytes>> {
        loop {
            if let Some(message) = decode_frame(&mut self.received) {
                return Ok(Some(message));
            }
            let Some(chunk) = self.response_stream.data().await.transpose()? else {
                return check_status(&self.response_stream.trailers().await?.context("no status")?).map(|()| None);
            };
            self.response_stream.flow_control().release_capacity(chunk.len())?;
            self.received.extend_from_slice(&chunk);
        }
    }
}

fn encode_frame(message: &impl prost::Message) -> anyhow::Result<Bytes> {
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(5 + length);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(length)?);
    message.encode_raw(&mut bytes);
    Ok(bytes.into())
}

/// Removes the first message from `received`, if it is complete.
fn decode_frame(received: &mut BytesMut) -> Option<Bytes> {
    let length = received.get(1..5)?.get_u32() as usize;
    (received.len() >= 5 + length).then(|| received.split_to(5 + length).freeze().slice(5..))
}

fn check_status(headers: &HeaderMap) -> anyhow::Result<()> {
    match headers.get(Status::GRPC_STATUS).map(HeaderValue::as_bytes) {
        Some(b"0") => Ok(()),
        code => bail!("status {:?}: {:?}", code.map(String::from_utf8_lossy), headers.get("grpc-message")),
    }
}

/// Returns a payload of about the size of a Service object.
pub fn payload(round: u64) -> String {
    "0".repeat(380) + &format!("{round:020}")
}

/// Builds a Service that carries [`payload`]. It is a protobuf message, not a manifest, to match what etcd receives.
pub fn service(name: &str, round: u64) -> Option<Input> {
    let metadata = ObjectMeta {
        name: name.into(),
        namespace: "default".into(),
        annotations: [("load".into(), payload(round))].into(),
        ..ObjectMeta::default()
    };
    let ports = vec![ServicePort { port: 80, ..ServicePort::default() }];
    let spec = Some(ServiceSpec { ports, ..ServiceSpec::default() });
    let service = Service { metadata: Some(metadata), spec, ..Service::default() };
    Some(Input { form: Some(input::Form::Object(service.into())) })
}

/// Responds to every call with `bytes` zero bytes and does nothing else. This is an upper bound on any store's speed.
///
/// # Errors
/// Fails if accepting a connection fails.
pub async fn serve_fixed_response(listener: TcpListener, bytes: u32) -> anyhow::Result<()> {
    let mut message = BytesMut::new();
    message.put_u8(0);
    message.put_u32(bytes);
    message.put_bytes(0, bytes as usize);
    let message = message.freeze();
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let ((stream, cork), message) = (corked(stream), message.clone());
        tokio::spawn(async move { cork.drive(serve(stream, message)).await });
    }
}

async fn serve(stream: Corked<TcpStream>, message: Bytes) -> anyhow::Result<()> {
    let mut builder = server::Builder::new();
    builder.initial_window_size(WINDOW).initial_connection_window_size(WINDOW);
    let mut connection = builder.handshake(stream).await?;
    while let Some(accepted) = connection.accept().await {
        let (request, responder) = accepted?;
        tokio::spawn(respond(request, responder, message.clone()));
    }
    Ok(())
}

async fn respond(
    request: Request<RecvStream>,
    mut responder: SendResponse<Bytes>,
    message: Bytes,
) -> anyhow::Result<()> {
    let mut body = request.into_body();
    while let Some(part) = body.data().await {
        body.flow_control().release_capacity(part?.len())?;
    }
    let head = Response::builder().header("content-type", "application/grpc").body(())?;
    let mut stream = responder.send_response(head, false)?;
    stream.send_data(message, false)?;
    stream.send_trailers(HeaderMap::from_iter([("grpc-status".parse()?, HeaderValue::from_static("0"))]))?;
    Ok(())
}
