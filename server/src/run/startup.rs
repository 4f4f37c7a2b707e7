//! Opens a server's listeners and certificates, and joins the cluster if needed.

use crate::api::audit_log::Audit;
use crate::cluster::Addresses;
use crate::config::advertise;
use crate::config::{Config, RunOptions};
use crate::error::ServerError;
use crate::machine::MACHINE_VERSION;
use crate::maintenance::certificates::{MemberCertificates, PkiConfig, PkiError};
use crate::pki::Purpose;
use crate::raft::{ConsensusConfig, StartError};
use crate::storage::joined::JoinRecord;
use crate::storage::{OpenError, data_dir};
use crate::transport::listener::{HttpListener, ListenSocket, Security};
use fairlead_proto::enroll;
use fairlead_proto::tls::{self, Transport};
use fairlead_proto::v1::JoinRequest;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The pause between two attempts to bind an [`OptionalSocket`].
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The certificates and the audit log. Both are `None` on a plaintext server.
#[derive(Default)]
pub(super) struct TlsContext {
    pub(super) certificates: Option<Arc<MemberCertificates>>,
    pub(super) audit: Option<Arc<Audit>>,
}

impl TlsContext {
    pub(super) async fn open(config: &Config, consensus: &mut ConsensusConfig) -> Result<Self, ServerError> {
        // This is the first use of the data directory.
        data_dir::finish_interrupted(&config.data_dir)
            .map_err(|error| StartError::Open(OpenError::Directory { path: config.data_dir.clone(), error }))?;
        let Some(tls) = &config.tls else {
            return Ok(Self::default());
        };
        let pki = PkiConfig {
            name: config.name.clone(),
            data_dir: config.data_dir.clone(),
            names: advertise::certificate_names(config, tls, &consensus.grpc_address),
            life: tls.life,
            alone: config.initial_cluster.len() == 1 && config.join.is_none(),
            grpc_address: consensus.grpc_address.clone(),
        };
        let certificates = match (&config.join, &tls.token) {
            (Some(server), Some(token)) if !MemberCertificates::exists_in(&config.data_dir)? => {
                let credentials = enroll::enroll_server(server, token, &config.name, &pki.names).await?;
                MemberCertificates::from_enrollment(pki, credentials)?
            }
            (Some(server), None) if !MemberCertificates::exists_in(&config.data_dir)? => {
                return Err(ServerError::Join(format!(
                    "{server} requires a join token; create one with `fairlead token create --role server \
                         --single-use` and pass it with --token-file"
                )));
            }
            _ => MemberCertificates::open(pki)?,
        };
        let certificates = Arc::new(certificates);
        consensus.security = certificates.security(Purpose::Peer);
        consensus.transport = certificates.peers.clone();
        let audit = Audit::open(&audit_log_path(config)).map_err(ServerError::Audit)?;
        Ok(Self { certificates: Some(certificates), audit: Some(Arc::new(audit)) })
    }

    pub(super) fn security(&self) -> Security {
        self.certificates.as_ref().map_or(Security::Plain, |certificates| certificates.security(Purpose::Client))
    }

    /// Returns the task that serves HTTP on `socket`, as soon as that is bound.
    pub(super) fn serve_http(
        &self,
        socket: OptionalSocket<ListenSocket>,
        port: crate::runtime::open_files::Port,
        router: axum::Router,
        limits: crate::http::Limits,
        cancel: CancellationToken,
    ) -> impl Future<Output = std::io::Result<()>> + use<> {
        let revocations = self.certificates.as_ref().map(|certificates| certificates.revocations());
        let security = self.security();
        async move {
            let Some(socket) = socket.wait(ListenSocket::open, &cancel).await else { return Ok(()) };
            let listener = HttpListener::for_port(socket, security, revocations, port)?;
            crate::http::run_server(listener, router, limits, cancel).await
        }
    }
}

pub(super) fn audit_log_path(config: &Config) -> std::path::PathBuf {
    let configured = config.tls.as_ref().and_then(|tls| tls.audit_log.clone());
    configured.unwrap_or_else(|| config.data_dir.join("audit.log"))
}

/// Returns the stored record of an earlier join, or joins the cluster now, retrying until the server responds.
///
/// Returns `None` for a member of the initial cluster.
pub(super) async fn load_or_join(
    config: &Config,
    consensus: &ConsensusConfig,
    tls_context: &TlsContext,
) -> Result<Option<JoinRecord>, ServerError> {
    let join_error = ServerError::Join;
    let has_database = data_dir::has_database(&config.data_dir);
    let mut joined =
        match (JoinRecord::read(&config.data_dir).map_err(|error| join_error(error.to_string()))?, &config.join) {
            (Some(joined), _) if joined.id != 0 => return Ok(Some(joined)),
            // The database exists without a completed join, so this is a member of the initial cluster.
            (_, None) if has_database => return Ok(None),
            (_, Some(_)) if has_database => {
                return Err(join_error(format!(
                    "{} already contains the data of a cluster member; start without --join, or move everything \
                     out of the directory to join as a new member",
                    config.data_dir.display()
                )));
            }
            (None, None) => return Ok(None),
            (Some(joined), _) => joined,
            (None, Some(_)) => JoinRecord { nonce: uuid::Uuid::new_v4().to_string(), ..JoinRecord::default() },
        };
    let server =
        config.join.as_ref().ok_or_else(|| join_error("an earlier join did not finish; pass --join again".into()))?;
    joined.write(&config.data_dir).map_err(|error| join_error(error.to_string()))?;
    let own_entry = consensus.initial_cluster.iter().find(|(name, _)| *name == config.name);
    let request = JoinRequest {
        name: config.name.clone(),
        peer_address: own_entry.map(|(_, address)| address.clone()).unwrap_or_default(),
        grpc_address: consensus.grpc_address.clone(),
        nonce: joined.nonce.clone(),
        machine_version: MACHINE_VERSION,
    };
    let transport = match &tls_context.certificates {
        Some(certificates) => {
            Transport::tls(tls::client_config(&certificates.credentials(Purpose::Client)).map_err(PkiError::from)?)
        }
        None => Transport::plain(),
    };
    let response = enroll::join(server, &transport, &request).await?;
    joined.id = response.id;
    joined.fingerprint = response.fingerprint;
    joined.members = response.members.into_iter().map(|member| (member.id, member.name, member.peer_address)).collect();
    joined.write(&config.data_dir).map_err(|error| join_error(error.to_string()))?;
    tracing::info!(id = joined.id, server, "joined the cluster as a learner");
    Ok(Some(joined))
}

/// A socket that neither the quorum nor the agents need. The server starts even if its port is taken, or its address is not
/// up yet.
pub(super) struct OptionalSocket<T> {
    address: SocketAddr,
    bound: Option<T>,
}

impl<T> OptionalSocket<T> {
    /// Takes the result of the first attempt to bind `address`, which comes from `flag`.
    pub(super) fn new(flag: &str, address: SocketAddr, first_attempt: Result<T, impl std::fmt::Display>) -> Self {
        if let Err(error) = &first_attempt {
            tracing::error!(%error, %address, "cannot open {flag}; retrying");
        }
        Self { address, bound: first_attempt.ok() }
    }

    /// Returns the socket once `bind` has succeeded, or `None` if cancelled before that.
    pub(super) async fn wait<E, F>(mut self, bind: fn(SocketAddr) -> F, cancel: &CancellationToken) -> Option<T>
    where
        F: Future<Output = Result<T, E>>,
    {
        while self.bound.is_none() {
            cancel.run_until_cancelled(tokio::time::sleep(BIND_RETRY_INTERVAL)).await?;
            self.bound = bind(self.address).await.ok();
        }
        self.bound
    }
}

pub(super) struct Listeners {
    pub(super) grpc: ListenSocket,
    pub(super) https: OptionalSocket<ListenSocket>,
    pub(super) metrics: OptionalSocket<ListenSocket>,
}

impl Listeners {
    pub(super) async fn open(config: &Config) -> Result<Self, ServerError> {
        Ok(Self {
            grpc: listen("grpc", config.listen_grpc).await?,
            https: listen_if_possible("--listen-https", config.listen_https).await,
            metrics: listen_if_possible("--listen-metrics", config.listen_metrics).await,
        })
    }

    /// Returns the addresses to advertise for these listeners.
    pub(super) fn addresses(&self, config: &Config, grpc_address: &str) -> Addresses {
        Addresses {
            https: advertise::https_address(config, grpc_address).unwrap_or_default(),
            metrics: advertise::advertised_address(
                self.metrics
                    .bound
                    .as_ref()
                    .and_then(|socket| socket.local_addr().ok())
                    .unwrap_or(config.listen_metrics),
                grpc_address,
            ),
            dns: advertise::advertised_address(config.listen_dns, grpc_address),
        }
    }
}

async fn listen_if_possible(flag: &str, address: SocketAddr) -> OptionalSocket<ListenSocket> {
    OptionalSocket::new(flag, address, ListenSocket::open(address).await)
}

pub(super) async fn listen(name: &'static str, address: SocketAddr) -> Result<ListenSocket, ServerError> {
    ListenSocket::open(address).await.map_err(|error| ServerError::Listen { face: name, address, error })
}

pub(super) fn consensus_config(config: &Config, options: &RunOptions) -> Result<ConsensusConfig, ServerError> {
    let own_entry = config.initial_cluster.iter().find(|(name, _)| *name == config.name);
    let Some((_, own_peer)) = own_entry else {
        let names: Vec<_> = config.initial_cluster.iter().map(|(name, _)| name.as_str()).collect();
        return Err(ServerError::Config(format!(
            "--name {} is not in --initial-cluster, which lists {}; add it or correct the name",
            config.name,
            names.join(", ")
        )));
    };
    if config.initial_cluster.len() > 5 {
        return Err(ServerError::Config("--initial-cluster lists more than 5 servers; use 1, 3 or 5".into()));
    }
    let own_peer = options.advertise_peer.as_ref().unwrap_or(own_peer);
    let grpc_address = config.advertise_grpc.clone().unwrap_or_else(|| {
        if config.listen_grpc.ip().is_unspecified() {
            let host = own_peer.rsplit_once(':').map_or(own_peer.as_str(), |(host, _)| host);
            format!("{host}:{}", config.listen_grpc.port())
        } else {
            config.listen_grpc.to_string()
        }
    });
    let mut initial_cluster = config.initial_cluster.clone();
    // A founding member that is replaced with --join may still be listed at an address that it has left.
    if config.join.is_some()
        && let Some((_, address)) = initial_cluster.iter_mut().find(|(name, _)| *name == config.name)
    {
        address.clone_from(own_peer);
    }
    Ok(ConsensusConfig {
        name: config.name.clone(),
        data_dir: config.data_dir.clone(),
        listen_peer: config.listen_peer,
        grpc_address,
        initial_cluster,
        service_cidr: config.service_cidr,
        node_ports: config.node_ports,
        opened: config.opened.clone(),
        ..ConsensusConfig::default()
    })
}
