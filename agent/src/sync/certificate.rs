//! The node's client certificate. It is obtained with a join token, stored in the state directory and renewed after two
//! thirds of its lifetime.
//!
//! Only the streams to the servers need it: the rules of the saved view are maintained without any server.

use crate::config::{Config, Security};
use fairlead_proto::enroll::{self, EnrollError};
use fairlead_proto::tls::{self, Credentials, TlsError, Transport, write_private};
use fairlead_proto::token::JoinToken;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio_util::sync::CancellationToken;

/// Interval between checks whether the certificate is due for renewal.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Interval for the first 60 checks, so that very short lifetimes work in experiments.
const INITIAL_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CERTIFICATE_FILE: &str = "node.pem";
const CA_FILE: &str = "ca.pem";

/// Why no usable node certificate is available.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// The node has neither a certificate nor a join token.
    #[error(
        "this node has no certificate; pass a join token from `fairlead token create` with --token or \
             --token-file, or use --insecure"
    )]
    NoToken,
    /// Joining or renewing failed.
    #[error(transparent)]
    Enroll(#[from] EnrollError),
    /// The certificate could not be written to, or read from, the state directory.
    #[error("failed to access the node certificate files: {0}")]
    Keep(#[from] io::Error),
    /// The credentials do not form a valid TLS configuration.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// The node's credentials, and the settings needed to obtain and renew them.
pub struct NodeCertificate {
    security: Security,
    node: String,
    servers: Mutex<Vec<String>>,
    dir: PathBuf,
    credentials: Mutex<Option<Credentials>>,
    /// Set after repeated connection failures, which the certificate may have caused.
    rejoin_requested: AtomicBool,
}

impl NodeCertificate {
    /// Loads the certificate from the state directory, if there is one.
    ///
    /// # Errors
    /// Fails if a file exists but cannot be read.
    pub fn open(config: &Config) -> io::Result<Self> {
        let credentials = match (
            read_optional(&config.state_dir.join(CERTIFICATE_FILE))?,
            read_optional(&config.state_dir.join(CA_FILE))?,
        ) {
            (Some(pem), Some(ca)) => Some(Credentials { ca, certificate: pem.clone(), key: pem }),
            _ => None,
        };
        credentials.iter().for_each(record_expiry_metric);
        Ok(Self {
            security: config.security.clone(),
            node: config.node_name.clone(),
            servers: Mutex::new(config.servers.clone()),
            dir: config.state_dir.clone(),
            credentials: Mutex::new(credentials),
            rejoin_requested: AtomicBool::new(false),
        })
    }

    /// Makes the next connection attempt join again, if a token is configured.
    ///
    /// Called after repeated connection failures. The certificate's CA may no longer be trusted, or this node may lack
    /// the newest CA, and a failed handshake reveals neither.
    pub fn request_rejoin(&self) {
        self.rejoin_requested.store(true, Ordering::Relaxed);
    }

    /// Sets the servers to use for renewal.
    pub fn set_servers(&self, servers: Vec<String>) {
        *self.servers.lock().unwrap_or_else(PoisonError::into_inner) = servers;
    }

    /// Returns the configured servers and those that the cluster advertises.
    #[must_use]
    pub fn servers(&self) -> Vec<String> {
        self.servers.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the transport for the certificate that the node has now. Unlike [`Self::transport`], it never joins.
    ///
    /// # Errors
    /// Returns [`CertificateError`] if the node has no usable certificate.
    pub fn current_transport(&self) -> Result<Transport, CertificateError> {
        match (&self.security, self.credentials()) {
            (Security::Plain, _) => Ok(Transport::plain()),
            (Security::Tls(_), Some(credentials)) => Ok(Transport::tls(tls::client_config(&credentials)?)),
            (Security::Tls(_), None) => Err(CertificateError::NoToken),
        }
    }

    /// Picks a server in round-robin order.
    fn pick_server(&self, round: usize) -> String {
        let servers = self.servers.lock().unwrap_or_else(PoisonError::into_inner);
        servers.get(round % servers.len().max(1)).cloned().unwrap_or_default()
    }

    /// Returns the transport for connecting to `server`. If the node has a token and no valid certificate, it joins
    /// through that server first.
    ///
    /// # Errors
    /// Returns [`CertificateError`] if no usable certificate can be obtained.
    pub async fn transport(&self, server: &str) -> Result<Transport, CertificateError> {
        let Security::Tls(token) = &self.security else {
            return Ok(Transport::plain());
        };
        let rejoin_requested = self.rejoin_requested.swap(false, Ordering::Relaxed);
        let credentials = match (self.credentials(), token) {
            (Some(credentials), Some(token)) if is_expired(&credentials) => self.join(server, token).await?,
            (Some(credentials), Some(token)) if rejoin_requested => {
                self.join(server, token).await.unwrap_or_else(|error| {
                    tracing::debug!(server, %error, "failed to rejoin; using the existing certificate");
                    credentials
                })
            }
            (Some(credentials), _) => credentials,
            (None, Some(token)) => self.join(server, token).await?,
            (None, None) => return Err(CertificateError::NoToken),
        };
        Ok(Transport::tls(tls::client_config(&credentials)?))
    }

    async fn join(&self, server: &str, token: &JoinToken) -> Result<Credentials, CertificateError> {
        let issued = enroll::enroll_node(server, token, &self.node).await?;
        self.save(&issued)?;
        tracing::info!(server, node = self.node, "joined the cluster with the join token");
        Ok(issued)
    }

    /// Renews the certificate whenever it is due, until cancelled. Failed renewals are retried.
    pub async fn run(self: std::sync::Arc<Self>, cancel: CancellationToken) {
        for round in 0_usize.. {
            if let Some(credentials) =
                self.credentials().filter(|credentials| tls::is_renewal_due(&credentials.certificate, now_seconds()))
            {
                let server = self.pick_server(round);
                let renewed = enroll::renew(&server, &credentials).await.map_err(CertificateError::from);
                match renewed.and_then(|issued| Ok(self.save(&issued)?)) {
                    Ok(()) => tracing::info!(server, "renewed the node certificate"),
                    Err(error) => tracing::warn!(%error, "failed to renew the node certificate; will retry"),
                }
            }
            tokio::select! {
                () = cancel.cancelled() => return,
                () = tokio::time::sleep(if round < 60 { INITIAL_CHECK_INTERVAL } else { CHECK_INTERVAL }) => {}
            }
        }
    }

    /// Returns the expiry time in seconds since the Unix epoch, or 0 if there is no certificate.
    #[must_use]
    pub fn expiry_seconds(&self) -> u64 {
        let expiry = self.credentials().and_then(|credentials| tls::not_after(&credentials.certificate));
        expiry.and_then(|expiry| u64::try_from(expiry).ok()).unwrap_or(0)
    }

    fn credentials(&self) -> Option<Credentials> {
        self.credentials.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn save(&self, issued: &Credentials) -> io::Result<()> {
        write_private(&self.dir.join(CA_FILE), &issued.ca)?;
        write_private(&self.dir.join(CERTIFICATE_FILE), &format!("{}{}", issued.certificate, issued.key))?;
        *self.credentials.lock().unwrap_or_else(PoisonError::into_inner) = Some(issued.clone());
        record_expiry_metric(issued);
        Ok(())
    }
}

/// Updates the certificate expiry metric.
#[allow(clippy::cast_precision_loss, reason = "a metric")]
fn record_expiry_metric(credentials: &Credentials) {
    if let Some(expiry) = tls::not_after(&credentials.certificate) {
        metrics::gauge!("fairlead_certificate_expiry_timestamp_seconds", "certificate" => "node").set(expiry as f64);
    }
}

/// Renews the stored certificate now, through the first server that accepts the request. This moves a node to a new CA
/// before its regular renewal. A running agent uses the new certificate after a restart.
///
/// # Errors
/// Returns [`CertificateError`] if there is no certificate, no server renews it, or it cannot be saved.
pub async fn renew(config: &Config) -> Result<(), CertificateError> {
    let certificate = NodeCertificate::open(config)?;
    let credentials = certificate.credentials().ok_or(CertificateError::NoToken)?;
    let mut last_error = CertificateError::NoToken;
    for server in &config.servers {
        match enroll::renew(server, &credentials).await {
            Ok(issued) => return Ok(certificate.save(&issued)?),
            Err(error) => last_error = error.into(),
        }
    }
    Err(last_error)
}

/// Returns whether the certificate has expired or cannot be parsed. It can then only be replaced by joining again.
fn is_expired(credentials: &Credentials) -> bool {
    tls::not_after(&credentials.certificate).is_none_or(|expiry| expiry <= now_seconds())
}

fn now_seconds() -> i64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since_epoch.as_secs()).unwrap_or(i64::MAX)
}

fn read_optional(path: &Path) -> io::Result<Option<String>> {
    match std::fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
    }
}
