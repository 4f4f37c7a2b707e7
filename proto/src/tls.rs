//! TLS configuration shared by all Fairlead components: TLS 1.3, the cluster's own CAs and mutual authentication.
//!
//! Clients verify servers by the name [`SERVER_NAME`], not by address. A cluster's CAs issue that name only to servers,
//! so addresses can change and load balancers can sit in front of the servers.

mod rejection;
mod traffic;
mod unverified;
mod validity;

pub use rejection::{is_ca_mismatch, is_certificate_rejection};
pub use traffic::{Traffic, configure_socket};
pub use unverified::unverified_client_config;
pub use validity::Validity;

use crate::lock::ignore_poison;
use crate::resolve;
use crate::simulation::{self, Duplex, Network};
use crate::token::{JoinToken, hex};
use hyper_util::rt::TokioIo;
use rcgen::{CertificateParams, DistinguishedName, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use sha2::{Digest as _, Sha256};
use std::io;
use std::sync::{Arc, RwLock};
use std::time::Duration;
use tokio::io::AsyncBufReadExt as _;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};
use traffic::Counted;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::tls::*;

/// The DNS name in every server's certificate, in addition to its addresses.
pub const SERVER_NAME: &str = "server.fairlead.internal";
/// Timeout for one TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a server to accept or reject the client certificate before using the connection anyway.
const ACCEPTANCE_TIMEOUT: Duration = Duration::from_secs(1);

/// An error from setting up TLS.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The input is not valid PEM of the expected type.
    #[error("failed to parse {what}: {why}")]
    Pem {
        /// The item that was being parsed, such as "the CA".
        what: &'static str,
        /// The parser's error message.
        why: String,
    },
    /// The key does not match the certificate, or an algorithm is unsupported.
    #[error("{0}")]
    Rustls(#[from] rustls::Error),
    /// A certificate verifier could not be built from the CAs.
    #[error("invalid CA certificates: {0}")]
    Verifier(String),
    /// A key or certificate signing request could not be generated.
    #[error("failed to generate a key or certificate signing request: {0}")]
    Request(#[from] rcgen::Error),
}

/// A TLS identity and its trusted CAs, in PEM format.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Credentials {
    /// The CAs that are trusted to sign the peer's certificate.
    pub ca: String,
    /// The certificate followed by its chain; empty for no client certificate.
    pub certificate: String,
    /// The certificate's private key.
    pub key: String,
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Credentials")
    }
}

/// Returns the crypto provider used for all connections.
#[must_use]
#[allow(deprecated, reason = "ring has no post-quantum key exchange, but the alternative needs cmake and minutes of C")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Parses the certificates in `pem`. `what` names the input in errors.
///
/// # Errors
/// Returns [`TlsError::Pem`] if `pem` is malformed or contains no certificate.
pub fn parse_certificates(pem: &str, what: &'static str) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let parsed = parsed.map_err(|error| TlsError::Pem { what, why: error.to_string() })?;
    if parsed.is_empty() {
        return Err(TlsError::Pem { what, why: "no PEM certificate found".into() });
    }
    Ok(parsed)
}

/// Parses the private key in `pem`.
///
/// # Errors
/// Returns [`TlsError::Pem`] if `pem` is malformed or contains no private key.
pub fn parse_private_key(pem: &str) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_slice(pem.as_bytes())
        .map_err(|error| TlsError::Pem { what: "the private key", why: error.to_string() })
}

/// Builds a root store from the CA certificates in `pem`.
///
/// # Errors
/// Returns [`TlsError`] if `pem` contains no certificate or an invalid one.
pub fn parse_root_store(pem: &str) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in parse_certificates(pem, "the CA")? {
        roots.add(certificate)?;
    }
    Ok(Arc::new(roots))
}

/// Builds a client configuration from `credentials`.
///
/// # Errors
/// Returns [`TlsError`] if the CA, certificate or key is invalid.
pub fn client_config(credentials: &Credentials) -> Result<ClientConfig, TlsError> {
    let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&rustls::version::TLS13])?;
    let builder = builder.with_root_certificates(parse_root_store(&credentials.ca)?);
    let mut config = if credentials.certificate.is_empty() {
        builder.with_no_client_auth()
    } else {
        let chain = parse_certificates(&credentials.certificate, "the certificate")?;
        builder.with_client_auth_cert(chain, parse_private_key(&credentials.key)?)?
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

/// Builds a client configuration for a caller that has only a join token. The server must present the CA whose hash is
/// in the token.
///
/// # Errors
/// Returns [`TlsError::Rustls`] if the crypto provider does not support TLS 1.3.
pub fn pinned_config(token: &JoinToken) -> Result<ClientConfig, TlsError> {
    let verifier = Arc::new(PinnedCaVerifier { ca_sha256: token.ca_sha256, provider: provider() });
    let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&rustls::version::TLS13])?;
    let mut config = builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

/// Returns the SHA-256 hash of a DER certificate.
#[must_use]
pub fn sha256(certificate: &CertificateDer<'_>) -> [u8; 32] {
    Sha256::digest(certificate.as_ref()).into()
}

/// Finds the CA with the pinned hash in the server's chain and verifies the chain against that CA alone.
#[derive(Debug)]
struct PinnedCaVerifier {
    ca_sha256: [u8; 32],
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for PinnedCaVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let pinned_ca =
            intermediates.iter().find(|certificate| sha256(certificate) == self.ca_sha256).ok_or_else(|| {
                let mismatch = rejection::CaMismatch(hex(&self.ca_sha256)[..12].to_owned());
                rustls::Error::Other(rustls::OtherError(Arc::new(mismatch)))
            })?;
        let mut roots = RootCertStore::empty();
        roots.add(pinned_ca.clone().into_owned())?;
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), self.provider.clone())
            .build()
            .map_err(|error| rustls::Error::General(error.to_string()))?
            .verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("TLS 1.2 is not supported".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Opens gRPC connections, with or without TLS. Cheap to clone. Clones share their TLS configuration, so renewed
/// credentials apply to every later connection.
#[derive(Clone, Debug, Default)]
pub struct Transport {
    config: Option<Arc<RwLock<Arc<ClientConfig>>>>,
    traffic: Option<Traffic>,
}

impl Transport {
    /// Creates a plaintext transport.
    #[must_use]
    pub fn plain() -> Self {
        Self::default()
    }

    /// Creates a TLS transport.
    #[must_use]
    pub fn tls(config: ClientConfig) -> Self {
        Self { config: Some(Arc::new(RwLock::new(Arc::new(config)))), traffic: None }
    }

    /// Returns a clone whose connections count towards `traffic`.
    #[must_use]
    pub fn counting(&self, traffic: &Traffic) -> Self {
        Self { config: self.config.clone(), traffic: Some(traffic.clone()) }
    }

    /// Returns a function that tells whether [`Self::renew`] has been called since this call.
    pub fn renewal(&self) -> impl Fn() -> bool + Send + Sync + use<> {
        let (transport, before) = (self.clone(), self.config());
        move || transport.config().as_ref().map(Arc::as_ptr) != before.as_ref().map(Arc::as_ptr)
    }

    /// Replaces the TLS configuration for later connections. Does nothing on a plaintext transport.
    pub fn renew(&self, config: ClientConfig) {
        if let Some(shared_config) = &self.config {
            *ignore_poison(shared_config.write()) = Arc::new(config);
        }
    }

    /// Returns whether this transport uses TLS.
    #[must_use]
    pub fn is_tls(&self) -> bool {
        self.config.is_some()
    }

    fn config(&self) -> Option<Arc<ClientConfig>> {
        let shared_config = self.config.as_ref()?;
        Some(ignore_poison(shared_config.read()).clone())
    }

    /// Connects to `endpoint`. With TLS, the server's certificate must be valid for `name`.
    ///
    /// # Errors
    /// Returns tonic's transport error, whose innermost source is the root cause. See also
    /// [`is_certificate_rejection`].
    pub async fn connect(&self, endpoint: Endpoint, name: &'static str) -> Result<Channel, tonic::transport::Error> {
        match (&self.config, simulation::network()) {
            (None, None) => endpoint.connect_with_connector(self.plain_connector(name)).await,
            (None, Some(network)) => endpoint.connect_with_connector(simulated_connector(network)).await,
            (Some(_), _) => endpoint.connect_with_connector(self.connector(name.to_owned())).await,
        }
    }

    /// Like [`Self::connect`], but connects on first use and reconnects whenever the connection is lost.
    #[must_use]
    pub fn connect_lazy(&self, endpoint: &Endpoint, name: String) -> Channel {
        match (&self.config, simulation::network()) {
            (None, None) => endpoint.connect_with_connector_lazy(self.plain_connector(&name)),
            (None, Some(network)) => endpoint.connect_with_connector_lazy(simulated_connector(network)),
            (Some(_), _) => endpoint.connect_with_connector_lazy(self.connector(name)),
        }
    }

    fn plain_connector(
        &self,
        name: &str,
    ) -> impl tower::Service<
        http::Uri,
        Response = TokioIo<Counted>,
        Error = io::Error,
        Future = impl Future<Output = io::Result<TokioIo<Counted>>> + Send + use<>,
    > + Send
    + use<> {
        let traffic = self.traffic.clone();
        let timeout = unacknowledged_timeout(name);
        tower::service_fn(move |uri| connect_plain(uri, traffic.clone(), timeout))
    }

    fn connector(
        &self,
        name: String,
    ) -> impl tower::Service<
        http::Uri,
        Response = TokioIo<tokio_rustls::client::TlsStream<Counted>>,
        Error = std::io::Error,
        Future = impl Future<Output = std::io::Result<TokioIo<tokio_rustls::client::TlsStream<Counted>>>> + Send,
    > + Send
    + 'static {
        let transport = self.clone();
        tower::service_fn(move |uri: http::Uri| {
            let (transport, name) = (transport.clone(), name.clone());
            async move {
                let config = transport.config().ok_or_else(|| std::io::Error::other("TLS is not configured"))?;
                let tcp =
                    connect_plain(uri, transport.traffic.clone(), unacknowledged_timeout(&name)).await?.into_inner();
                let stream = handshake(&config, name, tcp).await;
                stream.map(TokioIo::new).map_err(|error| rejection::explain(error, &config))
            }
        })
    }
}

/// Returns how long the host of the server `name` may leave data unacknowledged. A keepalive would not notice a link that
/// drops only this side's large packets, because the server's messages keep arriving.
///
/// Members judge their streams to each other themselves, with limits that follow `--election-timeout`.
fn unacknowledged_timeout(name: &str) -> Option<Duration> {
    (name == SERVER_NAME).then_some(Duration::from_secs(6))
}

async fn connect_plain(
    uri: http::Uri,
    traffic: Option<Traffic>,
    unacknowledged_timeout: Option<Duration>,
) -> io::Result<TokioIo<Counted>> {
    let tcp =
        resolve::connect(&format!("{}:{}", uri.host().unwrap_or_default(), uri.port_u16().unwrap_or(7400))).await?;
    configure_socket(&tcp)?;
    socket2::SockRef::from(&tcp).set_tcp_user_timeout(unacknowledged_timeout)?;
    Ok(TokioIo::new(Counted::new(tcp, traffic.unwrap_or_default())))
}

async fn handshake(
    config: &Arc<ClientConfig>,
    name: String,
    tcp: Counted,
) -> io::Result<tokio_rustls::client::TlsStream<Counted>> {
    // Members skip the wait below, because it would add a round trip to elections.
    let awaits_acceptance = name == SERVER_NAME && config.client_auth_cert_resolver.has_certs();
    let name = ServerName::try_from(name).map_err(io::Error::other)?;
    let connecting = TlsConnector::from(config.clone()).connect(name, tcp);
    let timeout_error = |_| io::Error::new(io::ErrorKind::TimedOut, "TLS handshake timed out after 5 s");
    let mut stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, connecting).await.map_err(timeout_error)??;
    // In TLS 1.3, the client's handshake ends before the server has checked the client certificate. The server then sends
    // either an alert or its HTTP/2 settings. Sending a request earlier would hide the alert behind a closed connection,
    // and make the outcome of a write unknown.
    if awaits_acceptance && let Ok(Err(error)) = tokio::time::timeout(ACCEPTANCE_TIMEOUT, stream.fill_buf()).await {
        return Err(error);
    }
    Ok(stream)
}

fn simulated_connector(
    network: &'static dyn Network,
) -> impl tower::Service<
    http::Uri,
    Response = TokioIo<Box<dyn Duplex>>,
    Error = io::Error,
    Future = impl Future<Output = io::Result<TokioIo<Box<dyn Duplex>>>> + Send,
> + Send
+ 'static {
    tower::service_fn(move |uri: http::Uri| async move {
        let host = uri.host().unwrap_or_default().to_owned();
        network.connect(host, uri.port_u16().unwrap_or(7400)).await.map(TokioIo::new)
    })
}

/// Checks that `address` (host:port) accepts TCP connections by opening one and closing it.
///
/// # Errors
/// Returns the connection error.
pub async fn probe_tcp(address: &str) -> io::Result<()> {
    let Some(network) = simulation::network() else {
        return resolve::connect(address).await.map(drop);
    };
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    network.connect(host.to_owned(), port.parse().map_err(io::Error::other)?).await.map(drop)
}

/// Generates a private key and a certificate signing request for `names`, and returns both as PEM, in that order. The
/// CA decides what the certificate contains.
///
/// # Errors
/// Returns [`TlsError::Request`] if a name is invalid or key generation fails.
pub fn certificate_request(names: &[String]) -> Result<(String, String), TlsError> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name = DistinguishedName::new();
    let request = params.serialize_request(&key)?.pem()?;
    Ok((key.serialize_pem(), request))
}

/// Returns whether two thirds of a certificate's validity period have passed, or the certificate cannot be parsed.
#[must_use]
pub fn is_renewal_due(certificate: &str, now_s: i64) -> bool {
    Validity::of(certificate).is_none_or(|Validity { not_before, not_after }| {
        now_s.saturating_sub(not_before) >= not_after.saturating_sub(not_before) / 3 * 2
    })
}

/// Returns a certificate's expiry in seconds since the epoch, or `None` if it cannot be parsed.
#[must_use]
pub fn not_after(certificate: &str) -> Option<i64> {
    Validity::of(certificate).map(|validity| validity.not_after)
}
