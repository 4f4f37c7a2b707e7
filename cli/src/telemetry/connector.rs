//! Opens TCP or TLS connections to an OTLP collector.

use crate::telemetry::otlp_config::{ExporterConfig, Protocol, Variable};
use anyhow::Context as _;
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

/// A connection to the collector.
pub type Connection = TokioIo<Either<TcpStream, TlsStream<TcpStream>>>;

/// The collector's address and TLS settings.
#[derive(Clone)]
pub struct Connector {
    host: String,
    port: u16,
    tls: Option<(TlsConnector, ServerName<'static>)>,
}

impl Connector {
    /// Reads the certificates that `config` names, if its URL is `https`.
    ///
    /// # Errors
    /// Fails if a certificate or key is missing or invalid.
    pub fn new(config: &ExporterConfig) -> anyhow::Result<Self> {
        let host = config.url.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        if config.url.scheme_str() != Some("https") {
            return Ok(Self { host, port: config.url.port_u16().unwrap_or(80), tls: None });
        }
        let name = ServerName::try_from(host.clone()).context("the collector's host is not a valid TLS name")?;
        let tls = Some((Arc::new(tls_config(config)?).into(), name));
        Ok(Self { host, port: config.url.port_u16().unwrap_or(443), tls })
    }

    /// Connects to the collector.
    ///
    /// # Errors
    /// Fails if the collector is unreachable or its certificate is not trusted.
    pub async fn connect(self) -> std::io::Result<Connection> {
        let stream = TcpStream::connect((self.host.as_str(), self.port)).await?;
        stream.set_nodelay(true)?;
        Ok(TokioIo::new(match self.tls {
            Some((connector, name)) => Either::Right(connector.connect(name, stream).await?),
            None => Either::Left(stream),
        }))
    }
}

fn tls_config(config: &ExporterConfig) -> anyhow::Result<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(match &config.ca_file {
        Some(file) => read_certificates(file)?,
        None => rustls_native_certs::load_native_certs().certs,
    });
    anyhow::ensure!(
        !roots.is_empty(),
        "found no CA to verify the collector with; set OTEL_EXPORTER_OTLP_CERTIFICATE to a PEM file that has one"
    );
    let builder = ClientConfig::builder_with_provider(fairlead_proto::tls::provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots);
    let mut tls = match (&config.certificate_file, &config.key_file) {
        (None, None) => builder.with_no_client_auth(),
        (Some(certificate_file), Some(key_file)) => {
            // The parser's errors can quote the file.
            let key = PrivateKeyDer::from_pem_slice(&read(key_file)?).ok();
            let key = key.with_context(|| format!("the file in {} has no PEM private key", key_file.name))?;
            let tls = builder.with_client_auth_cert(read_certificates(certificate_file)?, key);
            tls.with_context(|| format!("failed to use {} with {}", certificate_file.name, key_file.name))?
        }
        _ => anyhow::bail!("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE and OTEL_EXPORTER_OTLP_CLIENT_KEY must both be set"),
    };
    tls.alpn_protocols = vec![if config.protocol == Protocol::Grpc { b"h2".to_vec() } else { b"http/1.1".to_vec() }];
    Ok(tls)
}

fn read_certificates(file: &Variable) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(&read(file)?).map_while(Result::ok).collect();
    anyhow::ensure!(!certificates.is_empty(), "the file in {} has no PEM certificate", file.name);
    Ok(certificates)
}

/// Reads a file. The error omits the path, in case the variable holds a key instead.
fn read(file: &Variable) -> anyhow::Result<Vec<u8>> {
    std::fs::read(&file.value).with_context(|| format!("failed to read the file in {}", file.name))
}
