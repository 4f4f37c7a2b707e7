//! TLS for HTTPS probes. Like the kubelet, the agent does not authenticate the server: a probe tests health, not identity.

use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// The ALPN name of HTTP/2.
pub const H2: &[u8] = b"h2";

/// Performs a TLS 1.2 or 1.3 handshake that offers HTTP/2 and HTTP/1.1.
pub async fn handshake(host: &str, stream: TcpStream) -> Result<TlsStream<TcpStream>, String> {
    let mut config = fairlead_proto::tls::unverified_client_config().map_err(|error| error.to_string())?;
    config.alpn_protocols = vec![H2.to_vec(), b"http/1.1".to_vec()];
    config.resumption = Resumption::disabled();
    let name = ServerName::try_from(host.to_owned()).map_err(|error| error.to_string())?;
    TlsConnector::from(Arc::new(config)).connect(name, stream).await.map_err(|error| format!("TLS handshake: {error}"))
}
