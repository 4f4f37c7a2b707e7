//! Starts a server's notifier, and connects it to the server's own cluster.

use crate::client::observe_cluster;
use crate::notify::runner;
use fairlead_server::Config;
use fairlead_server::raft::Consensus;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// What the notifier needs of the server's configuration.
pub struct Notifications {
    file: PathBuf,
    data_dir: PathBuf,
    /// Where this host reaches the server's gRPC API.
    own_address: SocketAddr,
    has_tls: bool,
}

impl Notifications {
    pub fn new(file: PathBuf, config: &Config) -> Self {
        let ip: IpAddr = match config.listen_grpc.ip() {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
            ip => ip,
        };
        let own_address = SocketAddr::new(ip, config.listen_grpc.port());
        Self { file, data_dir: config.data_dir.clone(), own_address, has_tls: config.tls.is_some() }
    }

    /// Runs the notifier until `cancel`. It has a thread of its own, so it can neither block nor crash the server.
    ///
    /// Wait for the task before the runtime shuts down: that thread uses the runtime's timers, and would panic.
    pub fn start(self, consensus: Consensus, cancel: CancellationToken) -> JoinHandle<()> {
        tokio::task::spawn_blocking(move || {
            let client_config = self.has_tls.then(|| self.data_dir.join("admin.yaml"));
            let observe = async || {
                // The other servers can tell whether they carry on without this one.
                let members = consensus.members().into_iter().map(|member| member.grpc_address);
                let own_address = self.own_address.to_string();
                let mut servers: Vec<String> = members.filter(|it| !it.is_empty() && *it != own_address).collect();
                servers.insert(0, own_address);
                observe_cluster(&servers, client_config.as_deref()).await
            };
            let notifier = runner::run(consensus.clone(), self.file, self.data_dir.clone(), observe);
            Handle::current().block_on(cancel.run_until_cancelled(notifier));
        })
    }
}
