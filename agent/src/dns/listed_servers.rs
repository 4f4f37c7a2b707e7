//! Notices when a server's upstreams stop or start being this host's, and has the host's list of name servers repaired.
//!
//! A lease or a VPN on a server's host changes nothing on this one, so systemd alone would not run `fairlead dns refresh`.
//! The agent may not write the host's files itself. It writes [`FILE`] instead, which `fairlead-dns-refresh.path` watches.

use fairlead_proto::simulation::spawn_blocking;
use fairlead_server_dns::host_resolvers::HostFiles;
use fairlead_server_dns::inspect::{self, Request};
use fairlead_server_dns::internal::{Listener, Records, compare_servers};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The file in the state directory. It names the servers that were listed or left out wrongly, and nothing reads it.
const FILE: &str = "dns-servers-changed";
const INTERVAL: Duration = Duration::from_secs(30);
/// Time limit for the response of the agent's own listener.
const TIME_LIMIT: Duration = Duration::from_secs(3);

/// Compares the servers with the agent's `listener`, for ever. Each finding is reported once.
pub(super) async fn watch(listener: SocketAddr, state_dir: PathBuf) {
    let mut reported = Vec::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Some(misplaced) = find_misplaced(listener).await else { continue };
        if !misplaced.is_empty() && misplaced != reported {
            tracing::info!(servers = ?misplaced, "upstreams have changed; requesting a refresh of the host's resolver");
            let path = state_dir.join(FILE);
            let text: String = misplaced.iter().flat_map(|server| [server.to_string(), "\n".to_owned()]).collect();
            if let Ok(Err(error)) = spawn_blocking(move || std::fs::write(path, text)).await {
                tracing::warn!(%error, "failed to request a refresh of the host's resolver; will retry");
                continue;
            }
        }
        reported = misplaced;
    }
}

/// Returns the servers that are listed despite an objection, or left out without one. Returns `None` if it cannot tell.
async fn find_misplaced(listener: SocketAddr) -> Option<Vec<IpAddr>> {
    let files = spawn_blocking(|| HostFiles::read_behind_vpn(Path::new("/"))).await.ok()?;
    if !files.is_installed() {
        return Some(Vec::new());
    }
    let report = inspect::ask(listener, &Request::List, TIME_LIMIT).await.ok()??;
    let own = Listener { address: listener.ip(), upstreams: Some(report.upstreams) };
    let left_out = Records::of(&files).left_out;
    let verdicts = compare_servers(&files, &own).await.into_iter();
    let misplaced = verdicts.filter(|(server, objection)| objection.is_some() != left_out.contains(server));
    Some(misplaced.map(|(server, _)| server).collect())
}
