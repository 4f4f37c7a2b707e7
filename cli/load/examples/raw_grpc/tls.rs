//! TLS for the benchmarks' connections.

use anyhow::Context as _;
use fairlead_proto::tls::{Credentials, client_config};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use kube::client::ConfigExt as _;
use std::path::PathBuf;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::codegen::Service as _;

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

/// Opens a TLS 1.3 connection that has negotiated HTTP/2.
pub(super) async fn connect(
    server: &str,
    credentials: &Credentials,
) -> anyhow::Result<impl AsyncRead + AsyncWrite + Unpin + Send + 'static> {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    let mut connector = connector_like(kube::Config::rustls_https_connector, (tcp, client_config(credentials)?));
    let stream = connector.call(format!("https://{server}").parse()?).await;
    Ok(TokioIo::new(stream.map_err(|error| anyhow::anyhow!("{server}: {error:?}"))?))
}

/// Builds kube's type of connector from other parts. The one that kube builds does not offer HTTP/2.
fn connector_like<C: From<P>, P>(_: fn(&kube::Config) -> kube::Result<C>, parts: P) -> C {
    parts.into()
}
