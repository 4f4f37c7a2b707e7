//! Requests `fairlead dns refresh` where systemd alone would not run it.
//!
//! A lease or a VPN on a server's host changes its upstreams, and nothing on this host. And systemd misses a change of
//! `/etc/resolv.conf` in the moment in which the previous refresh ends.
//!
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

/// What a refresh would fix.
#[derive(Default, PartialEq)]
struct Needed {
    /// The servers that are listed despite an objection, or left out without one.
    misplaced: Vec<IpAddr>,
    /// The content of `/etc/resolv.conf`, if it is not what the set-up wrote.
    changed_file: Option<Vec<u8>>,
}

/// Compares the host's files and servers with the agent's `listener`, for ever. Each finding is reported once, because a
/// refresh may have a reason to change nothing.
pub(super) async fn watch(listener: SocketAddr, state_dir: PathBuf) {
    let mut reported = Needed::default();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Some(needed) = examine(listener).await else { continue };
        if needed != Needed::default() && needed != reported {
            let Needed { misplaced, changed_file } = &needed;
            let has_file_changed = changed_file.is_some();
            tracing::info!(servers = ?misplaced, has_file_changed, "requesting a refresh of the host's resolver");
            let path = state_dir.join(FILE);
            let text: String = misplaced.iter().flat_map(|server| [server.to_string(), "\n".to_owned()]).collect();
            if let Ok(Err(error)) = spawn_blocking(move || std::fs::write(path, text)).await {
                tracing::warn!(%error, "failed to request a refresh of the host's resolver; will retry");
                continue;
            }
        }
        reported = needed;
    }
}

/// Returns `None` if it cannot tell.
async fn examine(listener: SocketAddr) -> Option<Needed> {
    let files = spawn_blocking(|| HostFiles::read_behind_vpn(Path::new("/"))).await.ok()?;
    let misplaced = find_misplaced(&files, listener).await?;
    let has_changed = files.installed_copy.is_some() && files.resolv_conf != files.installed_copy;
    Some(Needed { misplaced, changed_file: files.resolv_conf.filter(|_| has_changed) })
}

async fn find_misplaced(files: &HostFiles, listener: SocketAddr) -> Option<Vec<IpAddr>> {
    if !files.is_installed() {
        return Some(Vec::new());
    }
    let report = inspect::ask(listener, &Request::List, TIME_LIMIT).await.ok()??;
    let own = Listener { address: listener.ip(), upstreams: Some(report.upstreams) };
    let left_out = Records::of(files).left_out;
    let verdicts = compare_servers(files, &own).await.into_iter();
    let misplaced = verdicts.filter(|(server, objection)| objection.is_some() != left_out.contains(server));
    Some(misplaced.map(|(server, _)| server).collect())
}
