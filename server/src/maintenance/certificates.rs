//! Loads a member's certificates at startup and renews them while it runs.
//!
//! At startup, the member uses its existing certificate files. Without them, it signs new ones with the CAs in
//! `pki/ca`, which a single-member cluster generates itself, or enrolls with a join token.
//!
//! A certificate is renewed with the CAs in the replicated state after two thirds of its lifetime, when the CAs or the
//! member's names change, and when it is not valid yet because the clock was ahead. That needs no quorum. New
//! connections use the newest certificate. An open one is closed once its client's certificate is no longer valid.

mod admin;

pub use admin::{admin_config, render_client_config};

use crate::machine::version::OPERATIONS_VERSION;
use crate::machine::{Snapshot, State};
use crate::pki::Purpose;
use crate::pki::authority::authorities;
use crate::pki::authority::{self, SignError, Subject};
use crate::pki::files::PkiDir;
use crate::pki::repair::repair;
use crate::pki::revocation::RevocationList;
use crate::raft::Consensus;
use crate::raft::proposer::Proposer;
use crate::runtime::time::now_ms;
use crate::transport::listener::Security;
use fairlead_proto::internal::v1::{AccessRecord, Authority, PutAccess, access_record, command};
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::lock::ignore_poison;
use fairlead_proto::simulation::spawn_blocking;
use fairlead_proto::tls::{self, Credentials, TlsError, Transport, Validity};
use rustls::ServerConfig;
use rustls::server::WebPkiClientVerifier;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Maximum interval between certificate checks. It bounds the recovery after the clock is corrected.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A member's certificate settings.
#[derive(Clone, Debug)]
pub struct PkiConfig {
    /// The member's name.
    pub name: String,
    /// The member's data directory.
    pub data_dir: PathBuf,
    /// The DNS names and IP addresses at which clients reach the member.
    pub names: Vec<String>,
    /// Lifetime of the certificates that this member signs for members and nodes.
    pub life: Duration,
    /// Whether this member founds the cluster alone, and may therefore generate the CAs.
    pub alone: bool,
    /// The `host:port` written to the initial `admin.yaml`.
    pub grpc_address: String,
}

/// Why a member could not load or create its certificates.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// A certificate file could not be read or written.
    #[error("failed to access the certificate files: {0}")]
    Files(#[from] std::io::Error),
    /// Signing failed.
    #[error(transparent)]
    Sign(#[from] SignError),
    /// A certificate or key could not be used for TLS.
    #[error("failed to set up TLS: {0}")]
    Tls(#[from] TlsError),
    /// There are neither certificates nor CAs to sign them. Holds the directory where the CAs are expected.
    #[error(
        "this member has no certificates, and it cannot generate the CAs because the cluster has several \
             initial members. Either run `fairlead cert init DIR` once and copy the files in DIR/ca to {0} on \
             every initial member, or start one member alone and have the others --join it with a token, or pass \
             --insecure to run without TLS. If the cluster exists already and this member has lost its data, run \
             `fairlead member remove` for it instead, and start it with --join and a new join token"
    )]
    Nothing(String),
}

/// A member's certificates and the TLS configurations built from them.
pub struct MemberCertificates {
    config: PkiConfig,
    dir: PkiDir,
    current: Mutex<[Credentials; 2]>,
    server_configs: [RwLock<Arc<ServerConfig>>; 2],
    revocations: RevocationList,
    /// Tracks the other members' connections. Their certificates cannot be revoked.
    peer_connections: RevocationList,
    /// The transport for connections to other members.
    pub peers: Transport,
}

impl MemberCertificates {
    /// Loads the existing certificates, or signs new ones with the bootstrap CAs.
    ///
    /// # Errors
    /// See [`PkiError`].
    pub fn open(config: PkiConfig) -> Result<Self, PkiError> {
        let dir = PkiDir::open(&config.data_dir)?;
        let mut current = [dir.credentials(Purpose::Peer)?, dir.credentials(Purpose::Client)?];
        if current.iter().any(Option::is_none) {
            let authorities =
                [load_or_create_ca(&dir, Purpose::Peer, &config)?, load_or_create_ca(&dir, Purpose::Client, &config)?];
            for (slot, purpose) in Purpose::ALL.into_iter().enumerate() {
                let issued = issue_own_certificate(&config, purpose, std::slice::from_ref(&authorities[slot]))?;
                dir.save_credentials(purpose, &issued)?;
                current[slot] = Some(issued);
            }
            admin::refresh(&config, &State::default(), std::slice::from_ref(&authorities[1]), true)?;
        }
        let [Some(peer), Some(client)] = current else {
            return Err(PkiError::Nothing(dir.ca_dir().display().to_string()));
        };
        let certificates = Self::from_credentials(config, dir, [peer, client])?;
        // A founding member needs valid certificates to reach the others, before it has any replicated state.
        for purpose in Purpose::ALL {
            if let Some(authority) = certificates.dir.authority(purpose)?
                && authority.certificate_pem == certificates.credentials(purpose).ca
            {
                certificates.renew_if_needed(purpose, &[authority])?;
            }
        }
        Ok(certificates)
    }

    /// Saves and uses the certificates that a joining member received from the cluster.
    ///
    /// # Errors
    /// See [`PkiError`].
    pub fn from_enrollment(config: PkiConfig, current: [Credentials; 2]) -> Result<Self, PkiError> {
        let dir = PkiDir::open(&config.data_dir)?;
        for (purpose, credentials) in Purpose::ALL.into_iter().zip(&current) {
            dir.save_credentials(purpose, credentials)?;
        }
        Self::from_credentials(config, dir, current)
    }

    /// Returns whether `data_dir` contains certificates, or bootstrap CAs to sign them with.
    ///
    /// # Errors
    /// Fails if the files cannot be accessed.
    pub fn exists_in(data_dir: &Path) -> Result<bool, PkiError> {
        let dir = PkiDir::open(data_dir)?;
        Ok(dir.credentials(Purpose::Peer)?.is_some() || dir.authority(Purpose::Peer)?.is_some())
    }

    fn from_credentials(config: PkiConfig, dir: PkiDir, current: [Credentials; 2]) -> Result<Self, PkiError> {
        let revocations = RevocationList::default();
        let server_configs = [
            RwLock::new(Arc::new(build_server_config(Purpose::Peer, &current[0], &revocations)?)),
            RwLock::new(Arc::new(build_server_config(Purpose::Client, &current[1], &revocations)?)),
        ];
        let peers = Transport::tls(tls::client_config(&current[0])?);
        let peer_connections = RevocationList::default();
        let this =
            Self { config, dir, current: Mutex::new(current), server_configs, revocations, peer_connections, peers };
        // This records which CAs are trusted at first.
        this.end_outdated_connections();
        Ok(this)
    }

    pub(crate) fn peer_connections(&self) -> RevocationList {
        self.peer_connections.clone()
    }

    fn end_outdated_connections(&self) {
        let now_s = i64::try_from(now_ms() / 1_000).unwrap_or(i64::MAX);
        self.revocations.end_outdated(&self.credentials(Purpose::Client).ca, now_s);
        self.peer_connections.end_outdated(&self.credentials(Purpose::Peer).ca, now_s);
    }

    async fn watch_connections(&self) {
        loop {
            tokio::time::sleep(self.check_interval()).await;
            self.end_outdated_connections();
        }
    }

    /// Returns the revocations that the client-facing ports enforce.
    #[must_use]
    pub fn revocations(&self) -> RevocationList {
        self.revocations.clone()
    }

    /// Like [`Self::revocations`], but first updates them from this member's state. Call it before accepting clients.
    pub fn load_revocations(&self, consensus: &Consensus) -> RevocationList {
        // The subscription is updated first, so it is never behind a completed read.
        self.revocations.update(|| consensus.subscribe().borrow().state.clone());
        self.revocations()
    }

    /// Returns the TLS settings for the listener of `purpose`. They always use the newest certificate.
    #[must_use]
    pub fn security(self: &Arc<Self>, purpose: Purpose) -> Security {
        let certificates = self.clone();
        Security::Tls(Arc::new(move || ignore_poison(certificates.server_configs[index(purpose)].read()).clone()))
    }

    /// Returns the current key, certificate chain and trust roots for `purpose`.
    #[must_use]
    pub fn credentials(&self, purpose: Purpose) -> Credentials {
        self.current.locked()[index(purpose)].clone()
    }

    /// Renews the certificates as needed, keeps the CAs in the replicated state usable, and enforces revocations.
    pub async fn run(self: Arc<Self>, consensus: Consensus, proposer: Proposer, cancel: CancellationToken) {
        // Separate loops, so that a proposal that waits for a quorum does not delay a revocation.
        tokio::select! {
            () = cancel.cancelled() => {}
            () = self.follow_revocations(&consensus) => {}
            () = self.keep_current(&consensus, &proposer) => {}
            () = self.watch_connections() => {}
        }
    }

    async fn follow_revocations(&self, consensus: &Consensus) {
        let mut snapshots = consensus.subscribe();
        loop {
            let seen = snapshots.borrow_and_update().clone();
            self.load_revocations(consensus);
            if !access_changed(&mut snapshots, seen).await {
                return;
            }
        }
    }

    /// Runs `work`, which uses the certificate files, off the runtime.
    async fn with_files<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, PkiError> + Send + 'static,
    ) -> Result<T, PkiError> {
        let this = self.clone();
        spawn_blocking(move || work(&this)).await.map_err(std::io::Error::other)?
    }

    async fn keep_current(self: &Arc<Self>, consensus: &Consensus, proposer: &Proposer) {
        let mut snapshots = consensus.subscribe();
        loop {
            let seen = snapshots.borrow_and_update().clone();
            let snapshot = seen.clone();
            if let Err(error) = self.with_files(move |this| this.reconcile(&snapshot.state)).await {
                tracing::error!(%error, "failed to renew this member's certificates");
            }
            if consensus.is_leader()
                && let Err(error) = self.store_authorities(&seen.state, proposer).await
            {
                tracing::error!(%error, "failed to update the cluster's CAs");
            }
            if tokio::time::timeout(self.check_interval(), access_changed(&mut snapshots, seen)).await == Ok(false) {
                return;
            }
        }
    }

    fn reconcile(&self, state: &State) -> Result<(), PkiError> {
        for purpose in Purpose::ALL {
            let mut authorities = authorities(state, purpose);
            if authorities.is_empty() {
                authorities.extend(self.dir.authority(purpose)?);
            }
            if authorities.is_empty() {
                continue;
            }
            let was_renewed = self.renew_if_needed(purpose, &authorities)?;
            if purpose == Purpose::Client {
                admin::refresh(&self.config, state, &authorities, was_renewed)?;
            }
        }
        if Purpose::ALL.into_iter().all(|purpose| !authorities(state, purpose).is_empty()) {
            self.dir.remove_authorities()?;
        }
        Ok(())
    }

    /// Stores the bootstrap CAs in the replicated state, and replaces CA certificates that clients would reject.
    async fn store_authorities(self: &Arc<Self>, state: &State, proposer: &Proposer) -> Result<(), PkiError> {
        if state.settings().cluster_id.is_empty() {
            return Ok(());
        }
        for purpose in Purpose::ALL {
            let stored = authorities(state, purpose);
            if stored.is_empty()
                && let Some(authority) = self.with_files(move |this| Ok(this.dir.authority(purpose)?)).await?
            {
                store_authority(proposer, authority, true).await;
            }
            // Before this version, replacing a CA could bring it back after it was retired.
            if state.machine_version() < OPERATIONS_VERSION {
                continue;
            }
            for (position, authority) in stored.iter().enumerate() {
                if let Some(repaired) = repair(purpose, authority, stored[..position].last(), now_ms())? {
                    tracing::info!(
                        purpose = purpose.name(),
                        generation = authority.generation,
                        "replacing a CA certificate that is not valid yet or has no Authority Key Identifier"
                    );
                    store_authority(proposer, repaired, false).await;
                }
            }
        }
        Ok(())
    }

    /// Renews this member's certificate if it is due or outdated. Returns whether it was renewed.
    fn renew_if_needed(&self, purpose: Purpose, authorities: &[Authority]) -> Result<bool, PkiError> {
        let current = self.credentials(purpose);
        let has_chain = authorities.iter().all(|authority| current.certificate.contains(&authority.cross_pem));
        let reason = if current.ca != authority::bundle(authorities) || !has_chain {
            Some("the CAs changed")
        } else if purpose == Purpose::Client && !authority::has_names(&current.certificate, &self.config.names) {
            Some("the names or addresses changed")
        } else {
            renewal_reason(&current.certificate)
        };
        let Some(reason) = reason else { return Ok(false) };
        let renewed = issue_own_certificate(&self.config, purpose, authorities)?;
        self.dir.save_credentials(purpose, &renewed)?;
        let config = Arc::new(build_server_config(purpose, &renewed, &self.revocations)?);
        *ignore_poison(self.server_configs[index(purpose)].write()) = config;
        if purpose == Purpose::Peer {
            self.peers.renew(tls::client_config(&renewed)?);
        }
        // The CAs that were trusted until now may have come and gone since the last check.
        self.end_outdated_connections();
        self.current.locked()[index(purpose)] = renewed;
        tracing::info!(purpose = purpose.name(), reason, "renewed this member's certificate");
        Ok(true)
    }

    fn check_interval(&self) -> Duration {
        (self.config.life / 12).clamp(Duration::from_secs(1), MAX_CHECK_INTERVAL)
    }

    /// Returns the lifetime of the certificates that this member signs for members and nodes.
    #[must_use]
    pub fn lifetime(&self) -> Duration {
        self.config.life
    }
}

/// Returns why a certificate must be replaced at the current time, or `None` if it can stay.
fn renewal_reason(certificate: &str) -> Option<&'static str> {
    let now_s = i64::try_from(now_ms() / 1_000).unwrap_or(i64::MAX);
    if Validity::of(certificate).is_some_and(|validity| now_s < validity.not_before) {
        return Some("it was not valid yet, so the clock is or was wrong");
    }
    tls::is_renewal_due(certificate, now_s).then_some("it was due")
}

/// Waits until the cluster is initialized, or its access records or machine version differ from `seen`. Returns false if
/// Raft has stopped.
async fn access_changed(snapshots: &mut watch::Receiver<Arc<Snapshot>>, mut seen: Arc<Snapshot>) -> bool {
    let key = |state: &State| (state.settings().cluster_id.is_empty(), state.machine_version());
    while snapshots.changed().await.is_ok() {
        let next = snapshots.borrow_and_update().clone();
        if !next.state.shares_access_records(&seen.state) || key(&next.state) != key(&seen.state) {
            return true;
        }
        // Holding on to an old snapshot would keep its objects in memory.
        seen = next;
    }
    false
}

async fn store_authority(proposer: &Proposer, authority: Authority, create: bool) {
    let record = Some(AccessRecord { kind: Some(access_record::Kind::Authority(authority)) });
    if let Err(error) = proposer.propose(command::Kind::PutAccess(PutAccess { record, create })).await {
        tracing::debug!(%error, "failed to store a CA in the cluster; will retry");
    }
}

fn index(purpose: Purpose) -> usize {
    match purpose {
        Purpose::Peer => 0,
        Purpose::Client => 1,
    }
}

/// Returns the bootstrap CA from `dir`, or generates one if this member founds the cluster alone.
fn load_or_create_ca(dir: &PkiDir, purpose: Purpose, config: &PkiConfig) -> Result<Authority, PkiError> {
    if let Some(authority) = dir.authority(purpose)? {
        return Ok(authority);
    }
    if !config.alone {
        return Err(PkiError::Nothing(dir.ca_dir().display().to_string()));
    }
    let created = authority::new_authority(purpose, None, now_ms())?;
    dir.save_authority(&created)?;
    Ok(created)
}

/// Generates a key and signs this member's own certificate.
fn issue_own_certificate(
    config: &PkiConfig,
    purpose: Purpose,
    authorities: &[Authority],
) -> Result<Credentials, PkiError> {
    let (subject, names) = match purpose {
        Purpose::Peer => (Subject::Peer(config.name.clone()), Vec::new()),
        Purpose::Client => (Subject::Server(config.name.clone()), config.names.clone()),
    };
    let (key, request) = tls::certificate_request(&names)?;
    let certificate = authority::sign_request(authorities, &subject, &request, now_ms(), config.life)?;
    Ok(Credentials { ca: authority::bundle(authorities), certificate, key })
}

/// Builds a listener's TLS configuration. The peer port requires a certificate from the peer CA. On other ports a
/// client certificate is optional, but must be valid and not revoked if presented.
fn build_server_config(
    purpose: Purpose,
    credentials: &Credentials,
    revocations: &RevocationList,
) -> Result<ServerConfig, TlsError> {
    let verifier =
        WebPkiClientVerifier::builder_with_provider(tls::parse_root_store(&credentials.ca)?, tls::provider());
    let verifier = match purpose {
        Purpose::Peer => verifier.build(),
        Purpose::Client => verifier.allow_unauthenticated().build().map(|inner| revocations.verifier(inner)),
    };
    let verifier = verifier.map_err(|error| TlsError::Verifier(error.to_string()))?;
    let chain = tls::parse_certificates(&credentials.certificate, "the certificate")?;
    let mut config = ServerConfig::builder_with_provider(tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, tls::parse_private_key(&credentials.key)?)?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    // A resumed session would skip the checks for expiry and revocation.
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// Generates both CAs and an administrator's client configuration in `dir`, for a cluster with several initial members.
///
/// # Errors
/// See [`PkiError`]. Also fails if the `ca` subdirectory is not empty.
pub fn init(dir: &Path, servers: &[String]) -> Result<(), PkiError> {
    let ca = dir.join("ca");
    std::fs::create_dir_all(&ca)?;
    if std::fs::read_dir(&ca)?.next().is_some() {
        let message = format!(
            "{} is not empty; refusing to overwrite existing CAs, so use them or choose another directory",
            ca.display()
        );
        return Err(std::io::Error::new(std::io::ErrorKind::AlreadyExists, message).into());
    }
    for purpose in Purpose::ALL {
        let created = authority::new_authority(purpose, None, now_ms())?;
        fairlead_proto::fs::write_private(
            &ca.join(format!("{}.pem", purpose.name())),
            &format!("{}{}", created.certificate_pem, created.key_pem),
        )?;
        if purpose == Purpose::Client {
            fairlead_proto::fs::write_private(
                &dir.join("admin.yaml"),
                &admin_config(std::slice::from_ref(&created), servers)?,
            )?;
        }
    }
    Ok(())
}
