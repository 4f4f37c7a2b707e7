//! Loads a member's certificates at startup and renews them while it runs.
//!
//! At startup, the member uses its existing certificate files. Without them, it signs new ones with the CAs in
//! `pki/ca`, which a single-member cluster generates itself, or enrolls with a join token.
//!
//! A certificate is renewed with the CAs in the replicated state after two thirds of its lifetime, and whenever the CAs
//! change. New connections use the newest certificate; open connections are unaffected.

use crate::machine::State;
use crate::machine::access::AUTHORITY_PREFIX;
use crate::pki::Purpose;
use crate::pki::authority::authorities;
use crate::pki::authority::{self, SignError, Subject};
use crate::pki::files::PkiDir;
use crate::pki::identity::ADMINS_GROUP;
use crate::raft::Consensus;
use crate::raft::proposer::Proposer;
use crate::runtime::time::now_ms;
use crate::transport::listener::Security;
use fairlead_proto::internal::v1::{AccessRecord, Authority, PutAccess, access_record, command};
use fairlead_proto::tls::{self, Credentials, TlsError, Transport};
use rustls::ServerConfig;
use rustls::server::WebPkiClientVerifier;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Lifetime of the administrator certificate in `admin.yaml`.
const ADMIN_CERT_LIFETIME: Duration = Duration::from_secs(365 * 86_400);
/// Maximum interval between certificate checks.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(600);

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
             --insecure to run without TLS"
    )]
    Nothing(String),
}

/// A member's certificates and the TLS configurations built from them.
pub struct MemberCertificates {
    config: PkiConfig,
    dir: PkiDir,
    current: Mutex<[Credentials; 2]>,
    server_configs: [RwLock<Arc<ServerConfig>>; 2],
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
            write_admin_config(
                &config,
                std::slice::from_ref(&authorities[1]),
                std::slice::from_ref(&config.grpc_address),
            )?;
        }
        let [Some(peer), Some(client)] = current else {
            return Err(PkiError::Nothing(dir.ca_dir().display().to_string()));
        };
        Self::from_credentials(config, dir, [peer, client])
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
        let server_configs = [
            RwLock::new(Arc::new(build_server_config(Purpose::Peer, &current[0])?)),
            RwLock::new(Arc::new(build_server_config(Purpose::Client, &current[1])?)),
        ];
        let peers = Transport::tls(tls::client_config(&current[0])?);
        Ok(Self { config, dir, current: Mutex::new(current), server_configs, peers })
    }

    /// Returns the TLS settings for the listener of `purpose`. They always use the newest certificate.
    #[must_use]
    pub fn security(self: &Arc<Self>, purpose: Purpose) -> Security {
        let certificates = self.clone();
        Security::Tls(Arc::new(move || {
            certificates.server_configs[index(purpose)].read().unwrap_or_else(PoisonError::into_inner).clone()
        }))
    }

    /// Returns the current key, certificate chain and trust roots for `purpose`.
    #[must_use]
    pub fn credentials(&self, purpose: Purpose) -> Credentials {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)[index(purpose)].clone()
    }

    /// Renews the certificates as needed, and stores the bootstrap CAs in the replicated state.
    pub async fn run(self: Arc<Self>, consensus: Consensus, proposer: Proposer, cancel: CancellationToken) {
        let mut states = consensus.subscribe();
        loop {
            let state = states.borrow_and_update().state.clone();
            if let Err(error) = self.reconcile(&state, &consensus, &proposer).await {
                tracing::error!(%error, "failed to renew this member's certificates");
            }
            let previous = ca_change_key(&state);
            let changed = states.wait_for(|snapshot| ca_change_key(&snapshot.state) != previous);
            tokio::select! {
                () = cancel.cancelled() => return,
                () = tokio::time::sleep(self.check_interval()) => {}
                changed = changed => if changed.is_err() { return },
            }
        }
    }

    async fn reconcile(&self, state: &State, consensus: &Consensus, proposer: &Proposer) -> Result<(), PkiError> {
        if state.settings().cluster_id.is_empty() {
            return Ok(());
        }
        for purpose in Purpose::ALL {
            let authorities = authorities(state, purpose);
            if authorities.is_empty() {
                if consensus.is_leader()
                    && let Some(authority) = self.dir.authority(purpose)?
                {
                    let record = Some(AccessRecord { kind: Some(access_record::Kind::Authority(authority)) });
                    let put = command::Kind::PutAccess(PutAccess { record, create: true });
                    if let Err(error) = proposer.propose(put).await {
                        tracing::debug!(%error, "failed to store the bootstrap CA in the cluster; will retry");
                    }
                }
                continue;
            }
            let was_renewed = self.renew_if_needed(purpose, &authorities)?;
            if purpose == Purpose::Client {
                // A member that was just restored has no members in its state, not even itself.
                let own_address = std::iter::once(self.config.grpc_address.clone());
                let others = state.members().map(|member| member.grpc_address.clone());
                let servers: BTreeSet<String> =
                    own_address.chain(others).filter(|address| !address.is_empty()).collect();
                let servers: Vec<String> = servers.into_iter().collect();
                let admin_yaml = std::fs::read_to_string(admin_file(&self.config)).unwrap_or_default();
                if was_renewed || !servers.iter().all(|server| admin_yaml.contains(server)) {
                    write_admin_config(&self.config, &authorities, &servers)?;
                }
            }
        }
        if Purpose::ALL.into_iter().all(|purpose| !authorities(state, purpose).is_empty()) {
            self.dir.remove_authorities()?;
        }
        Ok(())
    }

    /// Renews this member's certificate if it is due or the CAs have changed. Returns whether it was renewed.
    fn renew_if_needed(&self, purpose: Purpose, authorities: &[Authority]) -> Result<bool, PkiError> {
        let current = self.credentials(purpose);
        if current.ca == authority::bundle(authorities)
            && !tls::is_renewal_due(&current.certificate, i64::try_from(now_ms() / 1_000).unwrap_or(i64::MAX))
        {
            return Ok(false);
        }
        let renewed = issue_own_certificate(&self.config, purpose, authorities)?;
        self.dir.save_credentials(purpose, &renewed)?;
        let config = Arc::new(build_server_config(purpose, &renewed)?);
        *self.server_configs[index(purpose)].write().unwrap_or_else(PoisonError::into_inner) = config;
        if purpose == Purpose::Peer {
            self.peers.renew(tls::client_config(&renewed)?);
        }
        self.current.lock().unwrap_or_else(PoisonError::into_inner)[index(purpose)] = renewed;
        tracing::info!(purpose = purpose.name(), "renewed this member's certificate");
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

/// Returns a value that changes when the cluster is initialized or its CAs change.
fn ca_change_key(state: &State) -> (bool, Vec<String>) {
    let keys = state.access(AUTHORITY_PREFIX).map(|(key, _)| key.clone()).collect();
    (state.settings().cluster_id.is_empty(), keys)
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
/// client certificate is optional, but must be valid if presented.
fn build_server_config(purpose: Purpose, credentials: &Credentials) -> Result<ServerConfig, TlsError> {
    let verifier =
        WebPkiClientVerifier::builder_with_provider(tls::parse_root_store(&credentials.ca)?, tls::provider());
    let verifier = match purpose {
        Purpose::Peer => verifier.build(),
        Purpose::Client => verifier.allow_unauthenticated().build(),
    };
    let verifier = verifier.map_err(|error| TlsError::Verifier(error.to_string()))?;
    let chain = tls::parse_certificates(&credentials.certificate, "the certificate")?;
    let mut config = ServerConfig::builder_with_provider(tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, tls::parse_private_key(&credentials.key)?)?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(config)
}

/// Writes `admin.yaml`, which gives access even if all other certificates are lost. It grants nothing new: anyone who
/// can read the data directory already has the CA keys.
fn write_admin_config(config: &PkiConfig, authorities: &[Authority], servers: &[String]) -> Result<(), PkiError> {
    let text = admin_config(authorities, servers)?;
    Ok(tls::write_private(&admin_file(config), &text)?)
}

fn admin_file(config: &PkiConfig) -> PathBuf {
    config.data_dir.join("admin.yaml")
}

/// Issues an administrator certificate and returns a client configuration for it, as JSON (which is valid YAML).
///
/// # Errors
/// See [`PkiError`].
pub fn admin_config(authorities: &[Authority], servers: &[String]) -> Result<String, PkiError> {
    let (key, request) = tls::certificate_request(&[])?;
    let subject = Subject::User("admin".into(), vec![ADMINS_GROUP.into()]);
    let certificate = authority::sign_request(authorities, &subject, &request, now_ms(), ADMIN_CERT_LIFETIME)?;
    let credentials = Credentials { ca: authority::bundle(authorities), certificate, key };
    Ok(render_client_config("fairlead", "admin", servers, &credentials))
}

/// Renders a kubeconfig-shaped client configuration with one context.
#[must_use]
pub fn render_client_config(cluster: &str, user: &str, servers: &[String], credentials: &Credentials) -> String {
    let urls: Vec<String> = servers.iter().map(|server| format!("https://{server}")).collect();
    let value = serde_json::json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": cluster, "cluster": {"server": urls.join(","), "certificate-authority-data": base64(&credentials.ca)}}],
        "users": [{"name": user, "user": {
            "client-certificate-data": base64(&credentials.certificate),
            "client-key-data": base64(&credentials.key),
        }}],
        "contexts": [{"name": cluster, "context": {"cluster": cluster, "user": user, "namespace": "default"}}],
        "current-context": cluster,
    });
    format!("{value:#}\n")
}

fn base64(pem: &str) -> String {
    data_encoding::BASE64.encode(pem.as_bytes())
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
        tls::write_private(
            &ca.join(format!("{}.pem", purpose.name())),
            &format!("{}{}", created.certificate_pem, created.key_pem),
        )?;
        if purpose == Purpose::Client {
            tls::write_private(&dir.join("admin.yaml"), &admin_config(std::slice::from_ref(&created), servers)?)?;
        }
    }
    Ok(())
}
