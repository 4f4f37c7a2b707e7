//! Sends batches of spans to an OTLP collector over gRPC or HTTP.
//!
//! The `opentelemetry-otlp` crate is not used, because it reads the environment itself and fails on values that it does
//! not support. Errors omit the text of a collector's response, which may quote the request's headers.

use crate::telemetry::connector::Connector;
use crate::telemetry::otlp_config::{ExporterConfig, Protocol};
use bytes::Bytes;
use fairlead_proto::error_chain::root_cause;
use flate2::write::GzEncoder;
use http::{HeaderValue, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_client::TraceServiceClient;
use opentelemetry_proto::transform::common::tonic::ResourceAttributesWithSchema;
use opentelemetry_proto::transform::trace::tonic::group_spans_by_resource_and_scope;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use opentelemetry_sdk::trace::{SpanData, SpanExporter};
use prost::Message as _;
use std::error::Error;
use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tonic::Code;
use tonic::codec::CompressionEncoding;
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};

const USER_AGENT: &str = concat!("fairlead/", env!("CARGO_PKG_VERSION"));
/// The longest delay before the first retry. It doubles with each retry.
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
/// Maximum size of an HTTP response body, in bytes.
const MAX_RESPONSE_BYTES: usize = 64 * 1024;

/// A span exporter that logs once when exporting starts to fail and once when it recovers.
pub struct Exporter {
    client: Arc<Client>,
    /// The SDK exports from a thread of its own, which cannot drive connections or timers.
    runtime: Handle,
    resource: ResourceAttributesWithSchema,
    is_failing: AtomicBool,
}

impl Exporter {
    /// Creates an exporter that sends a batch again up to `retries` times. Needs a Tokio runtime.
    ///
    /// # Errors
    /// Fails if a certificate or key is missing or invalid.
    pub fn new(config: ExporterConfig, retries: u32) -> anyhow::Result<Self> {
        let connector = Connector::new(&config)?;
        let transport = match config.protocol {
            Protocol::Grpc => Transport::Grpc(grpc_channel(&config, connector)?),
            Protocol::Http => Transport::Http(connector, Mutex::default()),
        };
        Ok(Self {
            client: Arc::new(Client { config, transport, retries }),
            runtime: Handle::try_current()?,
            resource: ResourceAttributesWithSchema::default(),
            is_failing: AtomicBool::new(false),
        })
    }
}

impl std::fmt::Debug for Exporter {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Exporter").finish_non_exhaustive()
    }
}

impl SpanExporter for Exporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let resource_spans = group_spans_by_resource_and_scope(batch, &self.resource);
        let sending = self.client.clone().send(ExportTraceServiceRequest { resource_spans });
        let result = self.runtime.spawn(sending).await.unwrap_or_else(|error| Err(error.to_string()));
        match &result {
            Err(error) if !self.is_failing.swap(true, Ordering::Relaxed) => {
                tracing::warn!(%error, "failed to export traces; dropping spans until the collector is available");
            }
            Ok(()) if self.is_failing.swap(false, Ordering::Relaxed) => tracing::info!("trace export recovered"),
            _ => {}
        }
        result.map_err(OTelSdkError::InternalFailure)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.resource = resource.into();
    }
}

struct Client {
    config: ExporterConfig,
    transport: Transport,
    retries: u32,
}

enum Transport {
    Grpc(Channel),
    /// With the connection of the previous request, if it can be used again.
    Http(Connector, Mutex<Option<http1::SendRequest<Full<Bytes>>>>),
}

/// The failure of one attempt.
struct SendError {
    message: String,
    is_transient: bool,
}

impl SendError {
    fn from_transport(error: &(dyn Error + 'static)) -> Self {
        Self { message: root_cause(error), is_transient: true }
    }
}

impl Client {
    async fn send(self: Arc<Self>, request: ExportTraceServiceRequest) -> Result<(), String> {
        let attempts = async {
            let mut retry = 0;
            loop {
                let result = match &self.transport {
                    Transport::Grpc(channel) => self.send_grpc(channel.clone(), request.clone()).await,
                    Transport::Http(connector, idle) => {
                        self.send_http(connector, &mut *idle.lock().await, &request).await
                    }
                };
                match result {
                    Err(error) if error.is_transient && retry < self.retries => {}
                    result => return result.map_err(|error| error.message),
                }
                let jitter: f64 = rand::random_range(0.5..1.0);
                tokio::time::sleep((INITIAL_BACKOFF * 2_u32.pow(retry)).mul_f64(jitter)).await;
                retry += 1;
            }
        };
        let timeout = self.config.timeout;
        tokio::time::timeout(timeout, attempts).await.unwrap_or_else(|_| Err(format!("timed out after {timeout:?}")))
    }

    async fn send_grpc(&self, channel: Channel, message: ExportTraceServiceRequest) -> Result<(), SendError> {
        let mut client = TraceServiceClient::new(channel);
        if self.config.gzip {
            client = client.send_compressed(CompressionEncoding::Gzip);
        }
        let mut request = tonic::Request::new(message);
        *request.metadata_mut() = MetadataMap::from_headers(self.config.headers.clone());
        let Err(status) = client.export(request).await else { return Ok(()) };
        if let Some(source) = status.source() {
            return Err(SendError::from_transport(source));
        }
        let code = status.code();
        let is_transient = matches!(
            code,
            Code::Unavailable
                | Code::Cancelled
                | Code::DeadlineExceeded
                | Code::Aborted
                | Code::OutOfRange
                | Code::DataLoss
        );
        Err(SendError { message: format!("the collector responded with the gRPC status {code:?}"), is_transient })
    }

    async fn send_http(
        &self,
        connector: &Connector,
        idle: &mut Option<http1::SendRequest<Full<Bytes>>>,
        message: &ExportTraceServiceRequest,
    ) -> Result<(), SendError> {
        let exchange = async {
            let mut sender = match idle.take().filter(http1::SendRequest::is_ready) {
                Some(sender) => sender,
                None => {
                    let (sender, connection) = http1::handshake(connector.clone().connect().await?).await?;
                    tokio::spawn(connection);
                    sender
                }
            };
            let request = self.http_request(message)?;
            let (head, body) = sender.send_request(request).await?.into_parts();
            if Limited::new(body, MAX_RESPONSE_BYTES).collect().await.is_ok() {
                *idle = Some(sender);
            }
            anyhow::Ok(head.status)
        };
        let status = exchange.await.map_err(|error| SendError::from_transport(error.root_cause()))?;
        if status.is_success() {
            return Ok(());
        }
        let is_transient = matches!(status.as_u16(), 429 | 502..=504);
        Err(SendError { message: format!("the collector responded with HTTP {status}"), is_transient })
    }

    fn http_request(&self, message: &ExportTraceServiceRequest) -> anyhow::Result<http::Request<Full<Bytes>>> {
        let (url, mut headers, mut body) = (&self.config.url, self.config.headers.clone(), message.encode_to_vec());
        if self.config.gzip {
            let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
            encoder.write_all(&body)?;
            body = encoder.finish()?;
            headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        }
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf"));
        headers.entry(header::USER_AGENT).or_insert(HeaderValue::from_static(USER_AGENT));
        headers.entry(header::HOST).or_insert(HeaderValue::from_str(authority(url))?);
        let path = url.path_and_query().map_or("/", http::uri::PathAndQuery::as_str);
        let mut request = http::Request::post(path).body(Full::new(Bytes::from(body)))?;
        *request.headers_mut() = headers;
        Ok(request)
    }
}

fn grpc_channel(config: &ExporterConfig, connector: Connector) -> anyhow::Result<Channel> {
    // The connector provides TLS, so only the requests carry the real scheme.
    let endpoint = Endpoint::from_shared(format!("http://{}", authority(&config.url)))?
        .origin(config.url.clone())
        .user_agent(USER_AGENT)?
        .connect_timeout(config.timeout);
    Ok(endpoint.connect_with_connector_lazy(tower::service_fn(move |_: http::Uri| connector.clone().connect())))
}

fn authority(url: &http::Uri) -> &str {
    url.authority().map_or("", http::uri::Authority::as_str)
}
