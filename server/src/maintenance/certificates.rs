//! Loads a member's certificates at startup and renews them while it runs.
//!
//! At startup, the member uses its existing certificate files. Without them, it signs new ones with the CAs in
//! `pki/ca`, which a single-member cluster generates itself, or enrolls with a join token.
//!
//! A certificate is renewed with the CAs in the replicated state after two thirds of its lifetime, and whenever the CAs
//! change. New connections use the newest certificate; open connections are unaffected.

use crate::machine::State;
use crate::machine::access::AUTHORITIES;
use crate::pki::Purpose;
use crate::pki::authority::authorities;
use crate::pki::authority::{self, SignError, Subject};
use crate::pki::files::Folder;
use crate::pki::identity::ADMINS;
use crate::raft::Consensus;
use crate::raft::proposer::Writer;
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
const ADMIN_LIFE: Duration = Duration::from_secs(365 * 86_400);
/// Maximum interval between certificate checks.
const LOOK: Duration = Duration::from_secs(600);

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
pub struct Keeper {
    config: PkiConfig,
    folder: Folder,
    held: Mutex<[Credentials; 2]>,
    faces: [RwLock<Arc<ServerConfig>>; 2],
    /// The transport for connections to other members.
    pub peers: Transport,
}

impl Keeper {
    /// Loads the existing certificates, or signs new ones with the bootstrap CAs.
    ///
    /// # Errors
    /// See [`PkiError`].
    pub fn open(config: PkiConfig) -> Result<Self, PkiError> {
        let folder = Folder::of(&config.data_dir)?;
        let mut held = [folder.credentials(Purpose::Peer)?, folder.credentials(Purpose::Client)?];
        if held.iter().any(Option::is_none) {
            let authorities =
                [founding(&folder, Purpose::Peer, &config)?, founding(&folder, Purpose::Client, &config)?];
            for (at, purpose) in Purpose::ALL.into_iter().enumerate() {
                let own = own(&config, purpose, std::slice::from_ref(&authorities[at]))?;
                folder.keep(purpose, &own)?;
                held[at] = Some(own);
            }
            write_admin(&config, std::slice::from_ref(&authorities[1]), std::slice::from_ref(&config.grpc_address))?;
        }
        let [Some(peer), Some(client)] = held else {
            return Err(PkiError::Nothing(folder.authorities().display().to_string()));
        };
        Self::holding(config, folder, [peer, client])
    }

    /// Saves and uses the certificates that a joining member received from the cluster.
    ///
    /// # Errors
    /// See [`PkiError`].
    pub fn joined(config: PkiConfig, held: [Credentials; 2]) -> Result<Self, PkiError> {
        let folder = Folder::of(&config.data_dir)?;
        for (purpose, credentials) in Purpose::ALL.into_iter().zip(&held) {
            folder.keep(purpose, credentials)?;
        }
        Self::holding(config, folder, held)
    }

    /// Returns whether `data_dir` contains certificates, or bootstrap CAs to sign them with.
    ///
    /// # Errors
    /// Fails if the files cannot be accessed.
    pub fn is_there(data_dir: &Path) -> Result<bool, PkiError> {
        let folder = Folder::of(data_dir)?;
        Ok(folder.credentials(Purpose::Peer)?.is_some() || folder.authority(Purpose::Peer)?.is_some())
    }

    fn holding(config: PkiConfig, folder: Folder, held: [Credentials; 2]) -> Result<Self, PkiError> {
        let faces = [
            RwLock::new(Arc::new(face(Purpose::Peer, &held[0])?)),
            RwLock::new(Arc::new(face(Purpose::Client, &held[1])?)),
        ];
        let peers = Transport::tls(tls::client_config(&held[0])?);
        Ok(Self { config, folder, held: Mutex::new(held), faces, peers })
    }

    /// Returns the TLS settings for the listener of `purpose`. They always use the newest certificate.
    #[must_use]
    pub fn security(self: &Arc<Self>, purpose: Purpose) -> Security {
        let keeper = self.clone();
        Security::Tls(Arc::new(move || {
            keeper.faces[index(purpose)].read().unwrap_or_else(PoisonError::into_inner).clone()
        }))
    }

    /// Returns the current key, certificate chain and trust roots for `purpose`.
    #[must_use]
    pub fn credentials(&self, purpose: Purpose) -> Credentials {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)[index(purpose)].clone()
    }

    /// Renews the certificates as needed, and stores the bootstrap CAs in the replicated state.
    pub async fn run(self: Arc<Self>, consensus: Consensus, writer: Writer, cancel: CancellationToken) {
        let mut states = consensus.subscribe();
        loop {
            let state = states.borrow_and_update().state.clone();
            if let Err(error) = self.look(&state, &consensus, &writer).await {
                tracing::error!(%error, "failed to renew this member's certificates");
            }
            let known = fingerprint(&state);
            let changed = states.wait_for(|snapshot| fingerprint(&snapshot.state) != known);
            tokio::select! {
                () = cancel.cancelled() => return,
                () = tokio::time::sleep(self.pause()) => {}
                changed = changed => if changed.is_err() { return },
            }
        }
    }

    async fn look(&self, state: &State, consensus: &Consensus, writer: &Writer) -> Result<(), PkiError> {
        if state.settings().cluster_id.is_empty() {
            return Ok(());
        }
        for purpose in Purpose::ALL {
            let authorities = authorities(state, purpose);
            if authorities.is_empty() {
                if consensus.is_leader()
                    && let Some(authority) = self.folder.authority(purpose)?
                {
                    let record = Some(AccessRecord { kind: Some(access_record::Kind::Authority(authority)) });
                    let put = command::Kind::PutAccess(PutAccess { record, create: true });
                    if let Err(error) = writer.propose(put).await {
                        tracing::debug!(%error, "failed to store the bootstrap CA in the cluster; will retry");
                    }
                }
                continue;
            }
            let is_new = self.freshen(purpose, &authorities)?;
            if purpose == Purpose::Client {
                // A member that was just restored has no members in its state, not even itself.
                let own = std::iter::once(self.config.grpc_address.clone());
                let others = state.members().map(|member| member.grpc_address.clone());
                let servers: BTreeSet<String> = own.chain(others).filter(|address| !address.is_empty()).collect();
                let servers: Vec<String> = servers.into_iter().collect();
                let known = std::fs::read_to_string(admin_file(&self.config)).unwrap_or_default();
                if is_new || !servers.iter().all(|server| known.contains(server)) {
                    write_admin(&self.config, &authorities, &servers)?;
                }
            }
        }
        if Purpose::ALL.into_iter().all(|purpose| !authorities(state, purpose).is_empty()) {
            self.folder.drop_authorities()?;
        }
        Ok(())
    }

    /// Renews this member's certificate if it is due or the CAs have changed. Returns whether it was renewed.
    fn freshen(&self, purpose: Purpose, authorities: &[Authority]) -> Result<bool, PkiError> {
        let held = self.credentials(purpose);
        if held.ca == authority::bundle(authorities)
            && !tls::is_due(&held.certificate, i64::try_from(now_ms() / 1_000).unwrap_or(i64::MAX))
        {
            return Ok(false);
        }
        let fresh = own(&self.config, purpose, authorities)?;
        self.folder.keep(purpose, &fresh)?;
        let config = Arc::new(face(purpose, &fresh)?);
        *self.faces[index(purpose)].write().unwrap_or_else(PoisonError::into_inner) = config;
        if purpose == Purpose::Peer {
            self.peers.renew(tls::client_config(&fresh)?);
        }
        self.held.lock().unwrap_or_else(PoisonError::into_inner)[index(purpose)] = fresh;
        tracing::info!(purpose = purpose.name(), "renewed this member's certificate");
        Ok(true)
    }

    fn pause(&self) -> Duration {
        (self.config.life / 12).clamp(Duration::from_secs(1), LOOK)
    }

    /// Returns the lifetime of the certificates that this member signs for members and nodes.
    #[must_use]
    pub fn life(&self) -> Duration {
        self.config.life
    }
}

/// Returns a value that changes when the cluster is initialized or its CAs change.
fn fingerprint(state: &State) -> (bool, Vec<String>) {
    let keys = state.access(AUTHORITIES).map(|(key, _)| key.clone()).collect();
    (state.settings().cluster_id.is_empty(), keys)
}

fn index(purpose: Purpose) -> usize {
    match purpose {
        Purpose::Peer => 0,
        Purpose::Client => 1,
    }
}

/// Returns the bootstrap CA from `dir`, or generates one if this member founds the cluster alone.
fn founding(folder: &Folder, purpose: Purpose, config: &PkiConfig) -> Result<Authority, PkiError> {
    if let Some(authority) = folder.authority(purpose)? {
        return Ok(authority);
    }
    if !config.alone {
        return Err(PkiError::Nothing(folder.authorities().display().to_string()));
    }
    let made = authority::new_authority(purpose, None, now_ms())?;
    folder.put_authority(&made)?;
    Ok(made)
}

/// Generates a key and signs this member's own certificate.
fn own(config: &PkiConfig, purpose: Purpose, authorities: &[Authority]) -> Result<Credentials, PkiError> {
    let (subject, names) = match purpose {
        Purpose::Peer => (Subject::Peer(config.name.clone()), Vec::new()),
        Purpose::Client => (Subject::Server(config.name.clone()), config.names.clone()),
    };
    let (key, request) = tls::certificate_request(&names)?;
    let certificate = authority::sign(authorities, &subject, &request, (now_ms(), config.life))?;
    Ok(Credentials { ca: authority::bundle(authorities), certificate, key })
}

/// Builds a listener's TLS configuration. The peer port requires a certificate from the peer CA. On other ports a
/// client certificate is optional, but must be valid if presented.
fn face(purpose: Purpose, credentials: &Credentials) -> Result<ServerConfig, TlsError> {
    let verifier = WebPkiClientVerifier::builder_with_provider(tls::roots(&credentials.ca)?, tls::provider());
    let verifier = match purpose {
        Purpose::Peer => verifier.build(),
        Purpose::Client => verifier.allow_unauthenticated().build(),
    };
    let verifier = verifier.map_err(|error| TlsError::Verifier(error.to_string()))?;
    let chain = tls::certificates(&credentials.certificate, "the certificate")?;
    let mut config = ServerConfig::builder_with_provider(tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, tls::private_key(&credentials.key)?)?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(config)
}

/// Writes `admin.yaml`, which gives access even if all other certificates are lost. It grants nothing new: anyone who
/// can read the data directory already has the CA keys.
fn write_admin(config: &PkiConfig, authorities: &[Authority], servers: &[String]) -> Result<(), PkiError> {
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
    let subject = Subject::User("admin".into(), vec![ADMINS.into()]);
    let certificate = authority::sign(authorities, &subject, &request, (now_ms(), ADMIN_LIFE))?;
    let credentials = Credentials { ca: authority::bundle(authorities), certificate, key };
    Ok(client_config(("fairlead", "admin"), servers, &credentials))
}

/// Renders a kubeconfig-shaped client configuration with one context.
#[must_use]
pub fn client_config((cluster, user): (&str, &str), servers: &[String], credentials: &Credentials) -> String {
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
pub fn init(folder: &Path, servers: &[String]) -> Result<(), PkiError> {
    let ca = folder.join("ca");
    std::fs::create_dir_all(&ca)?;
    if std::fs::read_dir(&ca)?.next().is_some() {
        let why = format!(
            "{} is not empty; refusing to overwrite existing CAs, so use them or choose another directory",
            ca.display()
        );
        return Err(std::io::Error::new(std::io::ErrorKind::AlreadyExists, why).into());
    }
    for purpose in Purpose::ALL {
        let made = authority::new_authority(purpose, None, now_ms())?;
        tls::write_private(
            &ca.join(format!("{}.pem", purpose.name())),
            &format!("{}{}", made.certificate_pem, made.key_pem),
        )?;
        if purpose == Purpose::Client {
            tls::write_private(&folder.join("admin.yaml"), &admin_config(std::slice::from_ref(&made), servers)?)?;
        }
    }
    Ok(())
}
