//! The node's client certificate. It is obtained with a join token, stored in the state directory and renewed after two
//! thirds of its lifetime.
//!
//! Only the sync stream needs it: the rules of the saved view are maintained without any server.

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
const LOOK: Duration = Duration::from_secs(60);
/// Interval for the first 60 checks, so that very short lifetimes work in experiments.
const SOON: Duration = Duration::from_secs(1);
const OWN: &str = "node.pem";
const TRUSTED: &str = "ca.pem";

/// Why no usable node certificate is available.
#[derive(Debug, thiserror::Error)]
pub enum NoCertificate {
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
pub struct Certificate {
    security: Security,
    node: String,
    servers: Mutex<Vec<String>>,
    dir: PathBuf,
    held: Mutex<Option<Credentials>>,
    /// Set after repeated connection failures, which the certificate may have caused.
    doubted: AtomicBool,
}

impl Certificate {
    /// Loads the certificate from the state directory, if there is one.
    ///
    /// # Errors
    /// Fails if a file exists but cannot be read.
    pub fn open(config: &Config) -> io::Result<Self> {
        let held = match (read(&config.state_dir.join(OWN))?, read(&config.state_dir.join(TRUSTED))?) {
            (Some(own), Some(ca)) => Some(Credentials { ca, certificate: own.clone(), key: own }),
            _ => None,
        };
        held.iter().for_each(tell);
        Ok(Self {
            security: config.security.clone(),
            node: config.node_name.clone(),
            servers: Mutex::new(config.servers.clone()),
            dir: config.state_dir.clone(),
            held: Mutex::new(held),
            doubted: AtomicBool::new(false),
        })
    }

    /// Makes the next connection attempt join again, if a token is configured.
    ///
    /// Called after repeated connection failures. The certificate's CA may no longer be trusted, or this node may lack
    /// the newest CA, and a failed handshake reveals neither.
    pub fn doubt(&self) {
        self.doubted.store(true, Ordering::Relaxed);
    }

    /// Sets the servers to use for renewal.
    pub fn learn(&self, servers: Vec<String>) {
        *self.servers.lock().unwrap_or_else(PoisonError::into_inner) = servers;
    }

    /// Picks a server in round-robin order.
    fn server(&self, round: usize) -> String {
        let servers = self.servers.lock().unwrap_or_else(PoisonError::into_inner);
        servers.get(round % servers.len().max(1)).cloned().unwrap_or_default()
    }

    /// Returns the transport for connecting to `server`. If the node has a token and no valid certificate, it joins
    /// through that server first.
    ///
    /// # Errors
    /// Returns [`CertificateError`] if no usable certificate can be obtained.
    pub async fn transport(&self, server: &str) -> Result<Transport, NoCertificate> {
        let Security::Tls(token) = &self.security else {
            return Ok(Transport::plain());
        };
        let doubted = self.doubted.swap(false, Ordering::Relaxed);
        let held = match (self.held(), token) {
            (Some(held), Some(token)) if is_over(&held) => self.join(server, token).await?,
            (Some(held), Some(token)) if doubted => self.join(server, token).await.unwrap_or_else(|error| {
                tracing::debug!(server, %error, "failed to rejoin; using the existing certificate");
                held
            }),
            (Some(held), _) => held,
            (None, Some(token)) => self.join(server, token).await?,
            (None, None) => return Err(NoCertificate::NoToken),
        };
        Ok(Transport::tls(tls::client_config(&held)?))
    }

    async fn join(&self, server: &str, token: &JoinToken) -> Result<Credentials, NoCertificate> {
        let fresh = enroll::node(server, token, &self.node).await?;
        self.keep(&fresh)?;
        tracing::info!(server, node = self.node, "joined the cluster with the join token");
        Ok(fresh)
    }

    /// Renews the certificate whenever it is due, until cancelled. Failed renewals are retried.
    pub async fn run(self: std::sync::Arc<Self>, cancel: CancellationToken) {
        for round in 0_usize.. {
            if let Some(held) = self.held().filter(|held| tls::is_due(&held.certificate, now_s())) {
                let server = self.server(round);
                let renewed = enroll::renew(&server, &held).await.map_err(NoCertificate::from);
                match renewed.and_then(|fresh| Ok(self.keep(&fresh)?)) {
                    Ok(()) => tracing::info!(server, "renewed the node certificate"),
                    Err(error) => tracing::warn!(%error, "failed to renew the node certificate; will retry"),
                }
            }
            tokio::select! {
                () = cancel.cancelled() => return,
                () = tokio::time::sleep(if round < 60 { SOON } else { LOOK }) => {}
            }
        }
    }

    /// Returns the expiry time in seconds since the Unix epoch, or 0 if there is no certificate.
    #[must_use]
    pub fn ends_s(&self) -> u64 {
        let end = self.held().and_then(|held| tls::not_after(&held.certificate));
        end.and_then(|end| u64::try_from(end).ok()).unwrap_or(0)
    }

    fn held(&self) -> Option<Credentials> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn keep(&self, fresh: &Credentials) -> io::Result<()> {
        write_private(&self.dir.join(TRUSTED), &fresh.ca)?;
        write_private(&self.dir.join(OWN), &format!("{}{}", fresh.certificate, fresh.key))?;
        *self.held.lock().unwrap_or_else(PoisonError::into_inner) = Some(fresh.clone());
        tell(fresh);
        Ok(())
    }
}

/// Updates the certificate expiry metric.
#[allow(clippy::cast_precision_loss, reason = "a metric")]
fn tell(held: &Credentials) {
    if let Some(end) = tls::not_after(&held.certificate) {
        metrics::gauge!("fairlead_certificate_expiry_timestamp_seconds", "certificate" => "node").set(end as f64);
    }
}

/// Renews the stored certificate now, through the first server that accepts the request. This moves a node to a new CA
/// before its regular renewal. A running agent uses the new certificate after a restart.
///
/// # Errors
/// Returns [`CertificateError`] if there is no certificate, no server renews it, or it cannot be saved.
pub async fn renew(config: &Config) -> Result<(), NoCertificate> {
    let certificate = Certificate::open(config)?;
    let held = certificate.held().ok_or(NoCertificate::NoToken)?;
    let mut refused = NoCertificate::NoToken;
    for server in &config.servers {
        match enroll::renew(server, &held).await {
            Ok(fresh) => return Ok(certificate.keep(&fresh)?),
            Err(error) => refused = error.into(),
        }
    }
    Err(refused)
}

/// Returns whether the certificate has expired or cannot be parsed. It can then only be replaced by joining again.
fn is_over(held: &Credentials) -> bool {
    tls::not_after(&held.certificate).is_none_or(|end| end <= now_s())
}

fn now_s() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_secs()).unwrap_or(i64::MAX)
}

fn read(path: &Path) -> io::Result<Option<String>> {
    match std::fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
    }
}
