//! TLS for the benchmarks' connections.

use anyhow::Context as _;
use fairlead_proto::tls::{Credentials, client_config};
use std::path::PathBuf;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// The flags that select TLS. Without them, connections are in plaintext.
#[derive(clap::Args)]
pub struct TlsFlags {
    /// PEM file with the CA of the servers
    #[arg(long, global = true, requires = "identity")]
    ca: Option<PathBuf>,
    /// PEM file with the client's certificate and key
    #[arg(long, global = true, requires = "ca")]
    identity: Option<PathBuf>,
}

impl TlsFlags {
    /// Reads the files, if the flags are given.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub fn credentials(&self) -> anyhow::Result<Option<Credentials>> {
        let (Some(ca), Some(identity)) = (&self.ca, &self.identity) else { return Ok(None) };
        let read = |path: &PathBuf| std::fs::read_to_string(path).with_context(|| path.display().to_string());
        Ok(Some(Credentials { ca: read(ca)?, certificate: read(identity)?, key: read(identity)? }))
    }
}

/// Opens a TLS 1.3 connection that has negotiated HTTP/2. The certificate must name the address, as Kubernetes' does.
pub(super) async fn connect(tcp: TcpStream, credentials: &Credentials) -> anyhow::Result<TlsStream<TcpStream>> {
    let connector = TlsConnector::from(Arc::new(client_config(credentials)?));
    Ok(connector.connect(tcp.peer_addr()?.ip().into(), tcp).await?)
}
