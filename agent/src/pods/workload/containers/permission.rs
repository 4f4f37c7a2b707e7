//! How the packaged agent, which is not root, gets to an engine's socket, and the warning for when it cannot.

use super::link::Inventories;
use crate::host::conditions::{CONTAINERS_DISCOVERED, Reporter, affecting, failing};
use crate::pods::workload::sockets::PODMAN_SOCKET;
use fairlead_proto::v1::HostCondition;
use std::path::{Path, PathBuf};
use tokio::sync::watch;

/// Where `fairlead-podman.socket` offers rootful podman's API to the agent. No group can enter podman's own directory.
const OWN_PODMAN_SOCKET: &str = "/run/fairlead-podman.sock";

/// Returns the socket through which the engine at `configured` is reached.
pub(super) fn path_to_use(configured: &Path) -> PathBuf {
    let has_own_socket = configured == Path::new(PODMAN_SOCKET) && Path::new(OWN_PODMAN_SOCKET).exists();
    if has_own_socket { OWN_PODMAN_SOCKET.into() } else { configured.to_owned() }
}

/// Only a warning, because many hosts have an engine whose containers are not meant to be pods.
fn condition(inventories: &Inventories) -> Option<HostCondition> {
    let denied: Vec<&PathBuf> = inventories.iter().filter(|(_, it)| it.is_denied).map(|(path, _)| path).collect();
    if denied.is_empty() {
        return None;
    }
    let paths: Vec<String> = denied.iter().map(|path| path.display().to_string()).collect();
    let message = format!("the agent may not open {}, so labelled containers do not become pods", paths.join(" and "));
    let remedies: Vec<&str> = denied.iter().map(|path| remedy(path)).collect();
    let fix = format!(
        "on that host, {}, which gives the agent root access; or set container-socket = \"off\" in \
         /etc/fairlead/agent.toml",
        remedies.join(" and ")
    );
    Some(affecting(failing(CONTAINERS_DISCOVERED, "PermissionDenied", &message, &fix), []))
}

pub(super) fn remedy(socket: &Path) -> &'static str {
    if socket == Path::new(PODMAN_SOCKET) {
        "run `systemctl enable --now fairlead-podman.socket`"
    } else if socket.ends_with("docker.sock") {
        "run `usermod --append --groups docker fairlead-agent && systemctl restart fairlead-agent`"
    } else {
        "add the user fairlead-agent to the socket's group and restart the agent"
    }
}

/// Keeps the condition up to date. It exists only while a socket is denied.
pub(crate) async fn report(mut inventories: watch::Receiver<Inventories>, reporter: Reporter) {
    loop {
        let found = condition(&inventories.borrow_and_update());
        reporter.set_or_remove(CONTAINERS_DISCOVERED, found);
        if inventories.changed().await.is_err() {
            // The task must last until it is cancelled.
            return std::future::pending().await;
        }
    }
}
