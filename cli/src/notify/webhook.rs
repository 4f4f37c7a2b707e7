//! Posts a message to a URL. Redirects are not followed, and the response's body is not read: it may repeat the URL.

use super::format::Payload;
use bytes::Bytes;
use data_encoding::BASE64;
use fairlead_proto::error_chain::root_cause;
use http::{Request, StatusCode, header};
use http_body_util::Full;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use percent_encoding::percent_decode_str;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use url::{Position, Url};

/// How long one address is tried before the next one is tried too.
const ADDRESS_HEAD_START: Duration = Duration::from_millis(300);

/// # Errors
/// Fails unless the receiver responds with a status of 2xx within `timeout`. The error has no part of the URL.
pub async fn post(url: &Url, payload: Payload, timeout: Duration) -> Result<(), String> {
    let request = build_request(url, payload).map_err(|_| "the URL cannot be used in a request")?;
    let status = tokio::time::timeout(timeout, connect_and_send(url, request)).await;
    match status.map_err(|_| format!("the webhook did not respond within {} s", timeout.as_secs()))?? {
        status if status.is_success() => Ok(()),
        status if status.is_redirection() => {
            Err(format!("the webhook responded with HTTP {status}; redirects are not followed, so set the final URL"))
        }
        status => Err(format!("the webhook responded with HTTP {status}")),
    }
}

fn build_request(url: &Url, payload: Payload) -> http::Result<Request<Full<Bytes>>> {
    let mut request = Request::post(&url[Position::BeforePath..Position::AfterQuery])
        .header(header::HOST, &url[Position::BeforeHost..Position::AfterPort])
        .header(header::USER_AGENT, concat!("fairlead/", env!("CARGO_PKG_VERSION")));
    if !url.username().is_empty() || url.password().is_some() {
        let credentials = format!("{}:{}", url.username(), url.password().unwrap_or_default());
        let credentials: Vec<u8> = percent_decode_str(&credentials).collect();
        request = request.header(header::AUTHORIZATION, format!("Basic {}", BASE64.encode(&credentials)));
    }
    for (name, value) in payload.headers {
        request = request.header(name, value);
    }
    request.body(Full::new(payload.body.into()))
}

async fn connect_and_send(url: &Url, request: Request<Full<Bytes>>) -> Result<StatusCode, String> {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let stream = connect(host, url.port_or_known_default().unwrap_or_default()).await?;
    if url.scheme() != "https" {
        return send(stream, request).await;
    }
    let name = ServerName::try_from(host.to_owned()).map_err(|_| "the webhook's host is not a valid TLS name")?;
    let stream = tls_connector()?.connect(name, stream).await.map_err(|error| describe_tls_error(&error))?;
    send(stream, request).await
}

async fn connect(host: &str, port: u16) -> Result<TcpStream, String> {
    // The host's resolver may be Fairlead's DNS, which the problem may have stopped. This lookup does not depend on it.
    let authority = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
    let addresses = fairlead_proto::resolve::lookup(&authority).await;
    let addresses = addresses.map_err(|error| format!("failed to resolve the webhook's host: {error}"))?;
    if addresses.is_empty() {
        return Err("the webhook's host has no address".to_owned());
    }
    // An address that drops packets, as on a host with broken IPv6, must not use up the time.
    let attempts = addresses.into_iter().zip(0..).map(|(address, index)| {
        Box::pin(async move {
            tokio::time::sleep(ADDRESS_HEAD_START * index).await;
            TcpStream::connect(address).await
        })
    });
    let connected = futures::future::select_ok(attempts).await;
    connected.map(|(stream, _)| stream).map_err(|error| format!("failed to connect to the webhook: {error}"))
}

/// Reloads the host's CAs for each message, so that a new CA needs no restart of the server.
fn tls_connector() -> Result<TlsConnector, String> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if roots.is_empty() {
        return Err("this host has no CAs to verify the webhook with; install the package ca-certificates".to_owned());
    }
    let builder = ClientConfig::builder_with_provider(fairlead_proto::tls::provider());
    let builder = builder.with_safe_default_protocol_versions().map_err(|error| error.to_string())?;
    Ok(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()).into())
}

fn describe_tls_error(error: &std::io::Error) -> String {
    use rustls::CertificateError::{NotValidForName, NotValidForNameContext, UnknownIssuer};
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(UnknownIssuer)) => {
            "this host does not trust the CA of the webhook's certificate".to_owned()
        }
        // The library's text has the host's name.
        Some(rustls::Error::InvalidCertificate(NotValidForName | NotValidForNameContext { .. })) => {
            "the webhook's certificate is for another name".to_owned()
        }
        _ => format!("the TLS handshake with the webhook failed: {error}"),
    }
}

async fn send(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: Request<Full<Bytes>>,
) -> Result<StatusCode, String> {
    let describe = |error: hyper::Error| format!("the request to the webhook failed: {}", root_cause(&error));
    let handshake = http1::Builder::new().title_case_headers(true).handshake(TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.map_err(describe)?;
    let mut response = std::pin::pin!(sender.send_request(request));
    // The end of the connection also completes the response, with the error if there is one.
    let response = tokio::select! {
        response = &mut response => response,
        _ = connection => response.await,
    };
    response.map(|response| response.status()).map_err(describe)
}
