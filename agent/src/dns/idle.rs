//! Follows the membership for a standby that gets no queries, while no agent does so.

use super::follower::connect;
use super::members::Members;
use crate::config::Config;
use crate::error::{AgentError, run_blocking};
use crate::sync::certificate::NodeCertificate;
use crate::sync::merge_servers;
use crate::view::store::read_cluster;
use fairlead_proto::v1::{ZoneRequest, ZoneSettings};
use fairlead_server_dns::Role;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The file that an agent locks while it follows the zone. Testing the state directory's own lock could keep an agent
/// from starting.
const AGENT_LOCK_FILE: &str = "dns-agent.lock";
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The pause after an answer without members. Such a server is older, and starts to send the whole zone.
const OLDER_SERVER_INTERVAL: Duration = Duration::from_secs(60);
/// Time limit for one server's answer.
const POLL_TIMEOUT: Duration = Duration::from_secs(3);

/// Tells a standby that an agent follows the membership, until the result is dropped. If this fails, both do.
pub(super) fn announce_agent(state_dir: &Path) -> Option<Flock<File>> {
    let file = File::options().create(true).truncate(false).write(true).open(state_dir.join(AGENT_LOCK_FILE)).ok()?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock).ok()
}

async fn has_agent(state_dir: &Path) -> bool {
    let path = state_dir.join(AGENT_LOCK_FILE);
    let try_lock = |file| Flock::lock(file, FlockArg::LockSharedNonblock);
    let is_locked = move || Ok(matches!(File::open(path).map(try_lock), Ok(Err((_, Errno::EWOULDBLOCK)))));
    run_blocking(is_locked).await.unwrap_or(false)
}

/// Loads the standby's certificate and every server that the state directory names. Also returns the cluster ID.
pub(super) async fn load_members(config: &Config) -> Result<(Members, String), AgentError> {
    let config = config.clone();
    run_blocking(move || {
        let certificate = Arc::new(NodeCertificate::open(&config)?);
        let cluster = read_cluster(&config.state_dir).ok().flatten().unwrap_or_default();
        certificate.set_servers(merge_servers(&config.servers, &cluster.servers));
        Ok((Members::load(&config, Role::Standby, &cluster.cluster_id, certificate), cluster.cluster_id))
    })
    .await
}

/// Asks for the members and saves them whenever no agent runs. Never returns.
pub(super) async fn follow_members(config: &Config) {
    loop {
        sleep(POLL_INTERVAL).await;
        if !has_agent(&config.state_dir).await
            && let Ok((members, cluster_id)) = load_members(config).await
            && !cluster_id.is_empty()
        {
            tokio::select! {
                () = poll(config, &members, &cluster_id) => {}
                () = members.saver() => {}
            }
        }
    }
}

/// Polls until an agent runs, or until every server has failed, which a renewed certificate may fix.
async fn poll(config: &Config, members: &Members, cluster_id: &str) {
    let (mut index, mut failures) = (0, 0);
    while !has_agent(&config.state_dir).await {
        let servers = members.certificate.servers();
        let Some(server) = servers.get(index % servers.len().max(1)).filter(|_| failures < servers.len()) else {
            return;
        };
        let Ok(Some(settings)) = timeout(POLL_TIMEOUT, fetch(&members.certificate, server, cluster_id)).await else {
            (index, failures) = (index + 1, failures + 1);
            continue;
        };
        failures = 0;
        members.learn(&settings);
        sleep(if settings.members.is_empty() { OLDER_SERVER_INTERVAL } else { POLL_INTERVAL }).await;
    }
}

async fn fetch(certificate: &NodeCertificate, server: &str, cluster_id: &str) -> Option<ZoneSettings> {
    let request = ZoneRequest { cluster_id: cluster_id.to_owned(), only_settings: true, ..ZoneRequest::default() };
    let mut client = connect(certificate, server).await.ok()?;
    let mut messages = client.follow(tokio_stream::once(request)).await.ok()?.into_inner();
    messages.message().await.ok()??.settings
}
