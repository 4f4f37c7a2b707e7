//! Node-local DNS: a [`fairlead_server_dns::Server`] on the agent's own copy of the cluster zone.
//!
//! `followed_zone` holds the copy, and the read barriers with which a query makes sure that it is current. `follower`
//! streams changes and barriers from a server, `receiver` applies the changes, and `store` saves them, so that names
//! resolve after a restart without any server. `members` keeps the servers that the stream names, and `server_choice`
//! finds the fastest of them. `stream` opens a stream, and `hedge` a second one if the first is late. `standby` is a
//! second process, which answers while no agent does. `container_names` keeps Services and containers of the same name
//! apart. `refresh_request` notices when the set-up of the host's resolver needs a refresh.
//!
//! May use `runtime`, `cluster`, `kernel`, `host`, `pods` and `sync`.

pub(crate) mod container_names;
mod followed_zone;
mod follower;
mod hedge;
mod members;
mod receiver;
mod refresh_request;
mod server_choice;
pub(crate) mod standby;
mod store;
mod stream;

pub use members::saved_members;

use crate::cluster::view::store::read_cluster;
use crate::config::{Config, DnsListen, DnsOptions, Mode};
use crate::error::{AgentError, run_blocking};
use crate::host::{self, DnsAddress};
use crate::kernel::linux::{EventLoop, in_namespace};
use crate::sync::certificate::NodeCertificate;
use fairlead_proto::simulation;
use fairlead_proto::tasks::Tasks;
use fairlead_proto::v1::Welcome;
use fairlead_server_dns::{DnsError, Listeners, NODE_LOCAL_ADDRESS, NODE_LOCAL_PORT, Options, Role, Server};
use followed_zone::FollowedZone;
use follower::Follower;
use members::Members;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use store::ZoneStore;
use tokio_util::sync::CancellationToken;

/// The port at which clients reach the node-local address. NAT rules translate it to [`NODE_LOCAL_PORT`], where the
/// server listens, so that it stays free for other programs.
const CLIENT_PORT: u16 = 53;
/// The pause between two attempts to bind an address that is taken or not up yet.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// An agent's DNS server, with bound sockets.
pub(crate) struct NodeDns {
    server: Server,
    follower: Follower,
}

impl NodeDns {
    /// Loads the saved zone and then binds the sockets, so that the first query can be answered. Returns the address at
    /// which clients reach the server, or `None` if node-local DNS is off.
    ///
    /// Services must work without DNS, so the server waits in the background for an address that cannot be bound.
    pub async fn start(
        config: &Config,
        options: &DnsOptions,
        certificate: Arc<NodeCertificate>,
        tasks: &mut Tasks,
        cancel: CancellationToken,
    ) -> Result<Option<SocketAddr>, AgentError> {
        let listen = match options.listen {
            DnsListen::Off => return Ok(None),
            DnsListen::NodeLocal => SocketAddr::from((NODE_LOCAL_ADDRESS, NODE_LOCAL_PORT)),
            DnsListen::Address(address) => address,
        };
        let zone = load_zone(config).await?;
        let own_config = config.clone();
        let cluster_id = zone.cluster_id.clone();
        let members =
            run_blocking(move || Ok(Members::load(&own_config, Role::Agent, &cluster_id, certificate))).await?;
        let mut bound = bind(config, listen, Role::Agent).await;
        if let Err(error) = &bound {
            tracing::error!(%error, "node-local DNS is not available; retrying");
        }
        let address = match options.listen {
            DnsListen::NodeLocal => SocketAddr::from((NODE_LOCAL_ADDRESS, CLIENT_PORT)),
            _ => bound.as_ref().map_or(listen, Listeners::address),
        };
        let serves_host = options.listen == DnsListen::NodeLocal && config.netns.is_none() && !simulation::is_enabled();
        if serves_host {
            let watch = refresh_request::watch(address, config.state_dir.clone());
            let cancel = cancel.clone();
            tasks.spawn_infallible("dns-refresh-request", async move {
                cancel.run_until_cancelled(watch).await;
            });
        }
        let (config, options) = (config.clone(), options.clone());
        tasks.spawn("dns", async move {
            loop {
                if let Ok(listeners) = bound {
                    let server = Self::new(&config, &options, Role::Agent, listeners, zone, members);
                    return server.serve_on_thread(cancel).await;
                }
                if cancel.run_until_cancelled(tokio::time::sleep(BIND_RETRY_INTERVAL)).await.is_none() {
                    return Ok(());
                }
                bound = bind(&config, listen, Role::Agent).await;
            }
        });
        Ok(Some(address))
    }

    /// Assembles the server and the follower of its zone, for the agent or the standby.
    fn new(
        config: &Config,
        options: &DnsOptions,
        role: Role,
        listeners: Listeners,
        zone: Arc<FollowedZone>,
        members: Members,
    ) -> Self {
        let is_node_local = options.listen == DnsListen::NodeLocal;

        // Names outside the cluster are resolved for this host, its containers and the cluster's pods. Only the host's
        // guests have a route to the node-local address, so there a bridge of any name counts as local. Other hosts can
        // reach any other address, so there only the bridges of container engines do.
        let read_networks = if is_node_local { host::guest_networks } else { host::local_networks };
        let namespace = config.netns.clone();
        let local_networks = move || in_namespace(namespace.as_deref(), read_networks).map_err(io::Error::other)?;
        let mut server_options =
            Options { role, local_networks: Some(Arc::new(local_networks)), ..options.server.clone() };
        server_options.allow_recursion.extend(config.pod_cidrs.iter().chain(&config.cluster_cidrs));

        // The server takes only the settings for stale answers from this.
        let server_config =
            fairlead_server_dns::Config { stale: options.stale, max_stale: options.max_stale, ..Default::default() };
        let server = Server::new(listeners, &server_config, server_options, zone.clone())
            .with_short_names(container_names::dns_settings(config.state_dir.clone()));

        // Only the agent saves the zone, so that the file has one writer.
        let store = if role == Role::Agent { Some(ZoneStore::new(config.state_dir.clone())) } else { None };
        let follower = Follower::new(zone, members, store, options.ttl_seconds);
        Self { server, follower }
    }

    /// Like [`Self::serve`], on a thread of its own. A query then wakes no other thread, and does not wait while the agent
    /// applies a large change.
    async fn serve_on_thread(self, cancel: CancellationToken) -> io::Result<()> {
        // A simulation keeps all tasks on the runtime that it controls.
        if simulation::is_enabled() {
            return self.serve(cancel).await.map_err(io::Error::other);
        }
        // A look-up of a server's name may hang, and must not delay the shutdown.
        let event_loop = EventLoop::new("dns", None).abandon_blocking_calls();
        let served = event_loop.run(async move || self.serve(cancel).await).await?;
        served.map_err(io::Error::other)
    }

    /// Serves until cancelled or, in the standby, until queries have stopped arriving. The zone is followed until the
    /// last query has been answered.
    pub async fn serve(self, cancel: CancellationToken) -> Result<(), DnsError> {
        tokio::select! {
            result = self.server.serve(cancel) => result,
            () = self.follower.run() => Ok(()),
        }
    }
}

/// Returns the cluster's settings that the agent saved, or the defaults. DNS must start even if they are lost.
fn saved_cluster(state_dir: &Path) -> Welcome {
    let saved = read_cluster(state_dir).unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to read the saved cluster settings; DNS starts without them");
        None
    });
    saved.unwrap_or_default()
}

/// Loads the saved zone, or an empty one for the cluster's domain.
async fn load_zone(config: &Config) -> Result<Arc<FollowedZone>, AgentError> {
    let directory = config.state_dir.clone();
    run_blocking(move || {
        let cluster = saved_cluster(&directory);
        let empty =
            receiver::empty_zone(&cluster.cluster_domain).map_err(|error| AgentError::Config(error.to_string()))?;
        let data = store::load(&directory, empty);
        // If the cluster's settings are lost, the saved zone still says which cluster this node belongs to.
        let cluster_id =
            if cluster.cluster_id.is_empty() { data.settings().cluster_id.clone() } else { cluster.cluster_id };
        Ok(Arc::new(FollowedZone::new(data, cluster_id)))
    })
    .await
}

/// Opens the DNS sockets in the agent's network namespace.
async fn bind(config: &Config, listen: SocketAddr, role: Role) -> Result<Listeners, AgentError> {
    let namespace = config.netns.clone();
    let open = move || in_namespace(namespace.as_deref(), || Listeners::open(listen, role));
    run_blocking(move || open()?.map_err(|error| AgentError::Config(error.to_string()))).await
}

/// Installs the node-local address if `listen` uses it, and otherwise removes what an earlier run installed. Returns the
/// address to maintain. A failure is only logged, because maintaining it retries.
pub(crate) async fn prepare_address(listen: DnsListen, namespace: Option<PathBuf>, mode: Mode) -> Option<DnsAddress> {
    if mode == Mode::DryRun {
        return None;
    }
    let address = DnsAddress::new(namespace, mode);
    let is_wanted = listen == DnsListen::NodeLocal;
    let to_update = address.clone();
    let update = move || {
        let updated = if is_wanted { to_update.install_rules().map(drop) } else { to_update.remove() };
        Ok(updated?)
    };
    if let Err(error) = run_blocking(update).await {
        tracing::warn!(%error, "failed to update the node-local DNS address");
    }
    is_wanted.then_some(address)
}
