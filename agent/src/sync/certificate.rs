//! The node's client certificate. It is obtained with a join token, stored in the state directory and renewed after two
//! thirds of its lifetime.
//!
//! Only the streams to the servers need it: the rules of the saved view are maintained without any server.
//!
//! The certificate before the latest is kept too. If a renewal took place while a clock was ahead, the latest is not
//! valid yet, and the node uses the previous one to renew again.

use super::contact::ServerContact;
use crate::cluster::view::store::read_cluster;
use crate::config::{Config, Security};
use crate::runtime::disk_worker::{DISK_WAIT, DiskWorker};
use fairlead_proto::enroll::{self, EnrollError};
use fairlead_proto::fs::write_private_for;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::tls::{self, Credentials, TlsError, Transport, Validity};
use fairlead_proto::token::JoinToken;
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The shortest and the longest interval between checks whether the certificate is due for renewal.
const CHECK_INTERVAL_S: RangeInclusive<u64> = 1..=60;
/// Checks are at most this fraction of the certificate's remaining time apart.
const CHECKS_PER_REMAINING_TIME: u64 = 10;
/// The delay after the first unsuccessful renewal. It doubles, up to the interval between checks.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Minimum interval between warnings that the join token does not work.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// A certificate that becomes valid within this many seconds is awaited rather than replaced. If this host's clock is
/// behind, a replacement would start even later.
const MAX_WAIT_FOR_VALIDITY_S: i64 = 3_600;
const CERTIFICATE_FILE: &str = "node.pem";
const PREVIOUS_FILE: &str = "node-previous.pem";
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
    /// The members according to the DNS zone stream.
    dns_members: Mutex<Vec<String>>,
    contact: ServerContact,
    dir: PathBuf,
    disk: DiskWorker,
    /// Held while new credentials are saved and adopted.
    saving: tokio::sync::Mutex<()>,
    /// The user and group IDs for new files, if they are not this process's.
    owner: Option<(u32, u32)>,
    /// The latest credentials, followed by the previous ones.
    stored: Mutex<Vec<Credentials>>,
    renewed: watch::Sender<()>,
    /// Set after repeated connection failures, which the certificate may have caused.
    rejoin_requested: AtomicBool,
    /// Set when a server has rejected the certificate.
    is_rejected: AtomicBool,
    /// When a failure to replace the certificate was last logged.
    last_warning: Mutex<Option<Instant>>,
    /// The private key and CSR of an unfinished join. Retries reuse them, so that a lost response spends no token.
    pending_key: Mutex<Option<(String, String)>>,
}

impl NodeCertificate {
    /// Loads the certificate from the state directory, if there is one.
    ///
    /// # Errors
    /// Fails if a file exists but cannot be read.
    pub fn open(config: &Config) -> io::Result<Self> {
        let stored = read_stored(&config.state_dir)?;
        if let Some(latest) = stored.first() {
            record_expiry_metric(latest);
        }
        Ok(Self {
            security: config.security.clone(),
            node: config.node_name.clone(),
            servers: Mutex::new(config.servers.clone()),
            dns_members: Mutex::default(),
            contact: ServerContact::default(),
            dir: config.state_dir.clone(),
            disk: DiskWorker::new("saving the node certificate".into(), DISK_WAIT),
            saving: tokio::sync::Mutex::default(),
            owner: None,
            stored: Mutex::new(stored),
            renewed: watch::Sender::default(),
            rejoin_requested: AtomicBool::new(false),
            is_rejected: AtomicBool::new(false),
            last_warning: Mutex::new(None),
            pending_key: Mutex::new(None),
        })
    }

    /// Makes the next connection attempt join again, if a token is configured.
    ///
    /// Called after repeated connection failures, because this node may lack the newest CA.
    pub fn request_rejoin(&self) {
        self.rejoin_requested.store(true, Ordering::Relaxed);
    }

    /// Like [`Self::request_rejoin`], for a certificate that a server has rejected.
    pub(super) fn on_rejected(&self) {
        self.is_rejected.store(true, Ordering::Relaxed);
    }

    /// Sets the servers to use for renewal.
    pub fn set_servers(&self, servers: Vec<String>) {
        *self.servers.locked() = servers;
    }

    /// Returns the configured servers and those that the cluster advertises.
    #[must_use]
    pub fn servers(&self) -> Vec<String> {
        self.servers.locked().clone()
    }

    /// Returns which of the servers the sync stream reaches.
    pub(crate) fn contact(&self) -> &ServerContact {
        &self.contact
    }

    /// Records the members that the DNS zone stream has named, for the sync stream to try as well.
    pub(crate) fn set_dns_members(&self, members: Vec<String>) {
        *self.dns_members.locked() = members;
    }

    pub(super) fn dns_members(&self) -> Vec<String> {
        self.dns_members.locked().clone()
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
        let servers = self.servers.locked();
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
        let is_rejected = self.is_rejected.swap(false, Ordering::Relaxed) && !self.adopt_stored().await;
        let credentials = match (self.credentials(), token) {
            // If joining fails, the server decides about the existing certificate: this host's clock may be wrong.
            (Some(credentials), Some(token)) if is_rejected || !is_valid(&credentials, now_seconds()) => {
                self.join(server, token).await.unwrap_or_else(|error| {
                    self.warn_of_failed_rejoin(server, &error);
                    credentials
                })
            }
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

    /// Logs the failure, at most once per [`WARNING_INTERVAL`].
    fn warn_of_failed_rejoin(&self, server: &str, error: &CertificateError) {
        let mut last_warning = self.last_warning.locked();
        if last_warning.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *last_warning = Some(Instant::now());
            tracing::warn!(server, %error, "failed to replace the node certificate with the join token; will retry");
        }
    }

    /// Obtains a certificate from `server` with the join token, and saves it.
    async fn join(&self, server: &str, token: &JoinToken) -> Result<Credentials, CertificateError> {
        let pending_key = || self.pending_key.locked();
        let new_key = tls::certificate_request(&[])?;
        // The new key is used only if no earlier attempt has left one.
        let (key, request) = pending_key().get_or_insert(new_key).clone();
        let issued =
            enroll::enroll_node_again(server, token, &self.node, (key, request), self.credentials().as_ref()).await?;
        self.save(&issued).await?;
        *pending_key() = None;
        tracing::info!(server, node = self.node, "joined the cluster with the join token");
        Ok(issued)
    }

    /// Renews the certificate whenever it is due, until cancelled. Failed renewals are retried.
    pub async fn run(self: std::sync::Arc<Self>, cancel: CancellationToken) {
        let mut retry_delay = FIRST_RETRY_DELAY;
        let mut connections = self.contact.subscribe_connections();
        // The server that has just accepted the sync stream, if that ended the wait.
        let mut reached = None;
        for round in 0_usize.. {
            let mut has_failed = false;
            if let Some(credentials) = self.credentials()
                && self.is_renewal_due()
            {
                let server = reached.take().unwrap_or_else(|| self.pick_server(round));
                let renew = async {
                    let issued = enroll::renew(&server, &credentials).await?;
                    Ok::<_, CertificateError>(self.save(&issued).await?)
                };
                let result = renew.await;
                has_failed = result.is_err();
                match result {
                    Ok(()) => {
                        tracing::info!(server, "renewed the node certificate");
                        self.renewed.send_replace(());
                    }
                    // The sync stream reports why the certificate is unusable.
                    Err(error) if !is_valid(&credentials, now_seconds()) => {
                        tracing::debug!(%error, "failed to renew an invalid node certificate");
                    }
                    Err(error) => tracing::warn!(%error, "failed to renew the node certificate; will retry"),
                }
            }
            let mut delay = self.check_interval();
            // The attempt has failed, or a server whose clock is behind has issued a certificate that is due already.
            if self.is_renewal_due() {
                delay = delay.min(retry_delay);
                retry_delay = delay * 2;
            } else {
                retry_delay = FIRST_RETRY_DELAY;
            }
            tokio::select! {
                () = cancel.cancelled() => return,
                () = tokio::time::sleep(delay) => {}
                // Only after a failure, because a renewal itself makes the sync stream reconnect.
                Ok(()) = connections.changed(), if has_failed => reached = Some(connections.borrow().clone()),
            }
        }
    }

    fn check_interval(&self) -> Duration {
        let validity = self.credentials().and_then(|credentials| Validity::of(&credentials.certificate));
        // A certificate starts earlier than it is issued, so only its remaining time tells how short it is.
        let left_s = validity.and_then(|validity| u64::try_from(validity.not_after - now_seconds()).ok());
        let (shortest, longest) = CHECK_INTERVAL_S.into_inner();
        let without_certificate = if matches!(self.security, Security::Plain) { longest } else { shortest };
        let seconds = left_s.map_or(without_certificate, |left_s| left_s / CHECKS_PER_REMAINING_TIME);
        Duration::from_secs(seconds.clamp(shortest, longest))
    }

    /// Returns a receiver that is notified when the certificate has been renewed.
    pub(crate) fn subscribe_renewed(&self) -> watch::Receiver<()> {
        self.renewed.subscribe()
    }

    /// Adopts the files' certificate if that is a later one, as after `fairlead agent renew`. Returns whether it is.
    async fn adopt_stored(&self) -> bool {
        let dir = self.dir.clone();
        let Some(Ok(stored)) = self.disk.run_async(move || read_stored(&dir)).await else { return false };
        let starts =
            |list: &[Credentials]| list.first().and_then(|it| Validity::of(&it.certificate)).map(|it| it.not_before);
        let mut current = self.stored.locked();
        let is_later = stored.first() != current.first() && starts(&stored) >= starts(&current);
        if is_later {
            *current = stored;
        }
        is_later
    }

    /// Returns the expiry time in seconds since the Unix epoch, or 0 if there is no certificate.
    #[must_use]
    pub fn expiry_seconds(&self) -> u64 {
        let expiry = self.credentials().and_then(|credentials| tls::not_after(&credentials.certificate));
        expiry.and_then(|expiry| u64::try_from(expiry).ok()).unwrap_or(0)
    }

    /// Returns the credentials to connect with.
    fn credentials(&self) -> Option<Credentials> {
        select(&self.stored.locked(), now_seconds()).cloned()
    }

    /// Returns whether the latest certificate is old enough to renew, or starts too far in the future to wait for.
    fn is_renewal_due(&self) -> bool {
        let stored = self.stored.locked();
        let now_s = now_seconds();
        stored.first().is_some_and(|latest| {
            let starts_in = Validity::of(&latest.certificate).map_or(0, |validity| validity.not_before - now_s);
            starts_in > MAX_WAIT_FOR_VALIDITY_S || tls::is_renewal_due(&latest.certificate, now_s)
        })
    }

    /// Saves and adopts new credentials. If the disk hangs, they are used at once and saved when it returns.
    async fn save(&self, issued: &Credentials) -> io::Result<()> {
        // A renewal and a rejoin can finish at the same time.
        let _saving = self.saving.lock().await;
        // The credentials in use are kept, because by this host's clock the new ones may not be valid yet.
        let previous = self.credentials().map(|previous| previous.certificate);
        self.disk.run_async(self.file_writer(issued, previous.clone())).await.unwrap_or(Ok(()))?;
        let to_credentials = |pem: String| Credentials { ca: issued.ca.clone(), certificate: pem.clone(), key: pem };
        let stored = std::iter::once(to_pem(issued)).chain(previous).map(to_credentials).collect();
        *self.stored.locked() = stored;
        record_expiry_metric(issued);
        Ok(())
    }

    /// Returns a function that writes the certificate files. It blocks.
    fn file_writer(&self, issued: &Credentials, previous: Option<String>) -> impl FnOnce() -> io::Result<()> + use<> {
        let dir = self.dir.clone();
        let owner = self.owner;
        let ca = issued.ca.clone();
        let pem = to_pem(issued);
        move || {
            let write = |name, text: &str| write_private_for(&dir.join(name), text, owner);
            // Each file is replaced atomically. The new certificate comes last, so that a crash cannot leave it
            // without its CA, or overwrite the certificate in use before that is saved as the previous one.
            write(CA_FILE, &ca)?;
            if let Some(previous) = &previous {
                write(PREVIOUS_FILE, previous)?;
            }
            write(CERTIFICATE_FILE, &pem)
        }
    }
}

/// Reads the latest credentials and the previous ones. Blocks.
fn read_stored(dir: &Path) -> io::Result<Vec<Credentials>> {
    let read = |name| read_optional(&dir.join(name));
    let (Some(latest), Some(ca)) = (read(CERTIFICATE_FILE)?, read(CA_FILE)?) else { return Ok(Vec::new()) };
    // Each file holds both a certificate and its key.
    let to_credentials = |pem: String| Credentials { ca: ca.clone(), certificate: pem.clone(), key: pem };
    Ok(std::iter::once(latest).chain(read(PREVIOUS_FILE)?).map(to_credentials).collect())
}

/// Joins the certificate and its key, which share a file so that they always match.
fn to_pem(credentials: &Credentials) -> String {
    format!("{}{}", credentials.certificate, credentials.key)
}

/// Returns the latest of `stored` that is valid at `now_s`, or the latest if none is.
fn select(stored: &[Credentials], now_s: i64) -> Option<&Credentials> {
    stored.iter().find(|credentials| is_valid(credentials, now_s)).or(stored.first())
}

/// Updates the certificate expiry metric.
#[allow(clippy::cast_precision_loss, reason = "a metric")]
fn record_expiry_metric(credentials: &Credentials) {
    if let Some(expiry) = tls::not_after(&credentials.certificate) {
        metrics::gauge!("fairlead_certificate_expiry_timestamp_seconds", "certificate" => "node").set(expiry as f64);
    }
}

/// Renews the stored certificate now, through the first server that accepts the request. This moves a node to a new CA
/// before its regular renewal. A running agent uses the new certificate once a server rejects its old one.
///
/// # Errors
/// Returns [`CertificateError`] if there is no certificate, no server renews it, or it cannot be saved.
pub async fn renew(config: &Config) -> Result<(), CertificateError> {
    let certificate = NodeCertificate { owner: agent_user(&config.state_dir), ..NodeCertificate::open(config)? };
    let credentials = certificate.credentials().ok_or(CertificateError::NoToken)?;
    let mut last_error = CertificateError::NoToken;
    // The saved members only add to the configured servers, so a renewal does not need them.
    let members = read_cluster(&config.state_dir).ok().flatten().unwrap_or_default().servers;
    for server in &super::merge_servers(&config.servers, &members) {
        match enroll::renew(server, &credentials).await {
            Ok(issued) => return Ok(certificate.file_writer(&issued, Some(credentials.certificate))()?),
            Err(error) => last_error = error.into(),
        }
    }
    Err(last_error)
}

/// If this process runs as root, returns the user and group IDs of an agent that does not. The agent could not read
/// files that belong to root.
fn agent_user(state_dir: &Path) -> Option<(u32, u32)> {
    let owners = [state_dir.join(CERTIFICATE_FILE), state_dir.to_owned()].map(|path| std::fs::metadata(path).ok());
    let owner = owners.into_iter().flatten().find(|metadata| metadata.uid() != 0)?;
    nix::unistd::geteuid().is_root().then(|| (owner.uid(), owner.gid()))
}

fn is_valid(credentials: &Credentials, now_s: i64) -> bool {
    Validity::of(&credentials.certificate).is_some_and(|validity| validity.contains(now_s))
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
