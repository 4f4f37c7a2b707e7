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
    let Ok(file) = File::open(state_dir.join(LOCK_FILE)) else {
        return false;
    };
    // If locking succeeds, nobody held the lock, and dropping the result releases it.
    let locked = Flock::lock(file, FlockArg::LockExclusiveNonblock);
    matches!(locked, Err((_, Errno::EWOULDBLOCK)))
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
    // The standby maintains the address too, because it must exist while no agent runs.
    if let Some(address) = prepare_address(DnsListen::NodeLocal, config.netns.clone(), mode).await {
        // The standby sends no host report, so it passes no reporter, and the address's condition is only logged.
        tokio::spawn(log_panic("DNS address", address.maintain(None, cancel.clone())));
    }
    // The agent binds the node-local address itself, on the same port. The kernel prefers that socket to one with the
    // wildcard address, so queries arrive here only while the agent's is closed.
    let wildcard = SocketAddr::from((Ipv4Addr::UNSPECIFIED, NODE_LOCAL_PORT));
    while !cancel.is_cancelled() {
        // Serving consumes the sockets, so each round binds its own.
        let listeners = bind(config, wildcard, Role::Standby).await?;
        // Tell the caller that the standby has started.
        if let Some(opened) = &config.opened {
            opened.notify_one();
        }
        // The first query stays in the socket's queue while the zone is loaded.
        let Some(queued) = cancel.run_until_cancelled(listeners.wait_for_client()).await else { break };
        queued.map_err(|error| failed(&error))?;

        tracing::info!("answering DNS queries in place of the agent");
        let members = load_members(config).await?;
        let zone = load_zone(config).await?;
        let dns = NodeDns::new(config, options, Role::Standby, listeners, zone, members);
        // Nothing announces that the agent is back, but it then receives all queries. A standby's server returns once it
        // has been idle for a while.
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

/// Takes the lock that admits one standby per state directory, and that [`is_running`] looks for.
fn lock(state_dir: &Path) -> io::Result<Flock<File>> {
    std::fs::create_dir_all(state_dir)?;
    let file = File::options().create(true).truncate(false).write(true).open(state_dir.join(LOCK_FILE))?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock)
        .map_err(|_| io::Error::other("another standby uses this state directory"))
}
