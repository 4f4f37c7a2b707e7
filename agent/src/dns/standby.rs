//! The DNS standby: a second process that answers at the node-local address whenever no agent does.
//!
//! It holds no zone and no stream to a server until a query arrives, and drops both when the agent is back. Its
//! own probe of the address is such a query, so it follows the membership whenever no agent does.

use super::members::Members;
use super::{NodeDns, bind, load_zone, prepare_address};
use crate::config::{Config, DnsListen, DnsOptions, Mode};
use crate::error::{AgentError, run_blocking};
use crate::sync::certificate::NodeCertificate;
use crate::sync::merge_servers;
use fairlead_proto::tasks::log_panic;
use fairlead_server_dns::{NODE_LOCAL_PORT, Role};
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use std::fmt::Display;
use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// The file in the state directory that a running standby locks.
const LOCK_FILE: &str = "dns-standby.lock";

/// Returns whether a standby uses this state directory, or `false` if that cannot be determined.
pub fn is_running(state_dir: &Path) -> bool {
    let try_lock = |file| Flock::lock(file, FlockArg::LockExclusiveNonblock);
    matches!(File::open(state_dir.join(LOCK_FILE)).map(try_lock), Ok(Err((_, Errno::EWOULDBLOCK))))
}

/// Runs the standby until cancelled. `mode` is the agent's data plane.
pub async fn run(
    config: &Config,
    options: &DnsOptions,
    mode: Mode,
    cancel: CancellationToken,
) -> Result<(), AgentError> {
    let failed = |error: &dyn Display| AgentError::Config(format!("DNS standby: {error}"));
    let _lock = lock(&config.state_dir).map_err(|error| failed(&format!("{}: {error}", config.state_dir.display())))?;
    if let Some(address) = prepare_address(DnsListen::NodeLocal, config.netns.clone(), mode).await {
        tokio::spawn(log_panic("DNS address", address.maintain(None, cancel.clone())));
    }
    while !cancel.is_cancelled() {
        let listeners = bind(config, SocketAddr::from((Ipv4Addr::UNSPECIFIED, NODE_LOCAL_PORT)), Role::Standby).await?;
        config.opened.iter().for_each(|opened| opened.notify_one());
        let Some(queued) = cancel.run_until_cancelled(listeners.wait_for_client()).await else { break };
        queued.map_err(|error| failed(&error))?;
        tracing::info!("answering DNS queries in place of the agent");
        let members = load_members(config).await?;
        let dns = NodeDns::new(config, options, Role::Standby, listeners, load_zone(config).await?, members);
        dns.serve(cancel.clone()).await.map_err(|error| failed(&error))?;
        tracing::info!("stopped answering DNS queries");
    }
    Ok(())
}

/// Loads the standby's certificate and every server that the state directory names.
async fn load_members(config: &Config) -> Result<Members, AgentError> {
    let config = config.clone();
    run_blocking(move || {
        let certificate = Arc::new(NodeCertificate::open(&config)?);
        let cluster = super::saved_cluster(&config.state_dir);
        certificate.set_servers(merge_servers(&config.servers, &cluster.servers));
        Ok(Members::load(&config, Role::Standby, &cluster.cluster_id, certificate))
    })
    .await
}

fn lock(state_dir: &Path) -> io::Result<Flock<File>> {
    std::fs::create_dir_all(state_dir)?;
    let file = File::options().create(true).truncate(false).write(true).open(state_dir.join(LOCK_FILE))?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock)
        .map_err(|_| io::Error::other("another standby uses this state directory"))
}
