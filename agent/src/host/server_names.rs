//! Keeps the addresses of the servers that are configured by name up to date.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const RESOLVE_INTERVAL: Duration = Duration::from_secs(60);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The addresses of the servers that are configured by name.
pub struct ServerNames {
    /// The last known addresses of each `HOST:PORT`.
    resolved: BTreeMap<String, Vec<IpAddr>>,
    sender: watch::Sender<Vec<IpAddr>>,
}

impl ServerNames {
    /// Resolves the names among `servers` once.
    pub async fn resolve(servers: &[String]) -> Self {
        let mut resolved = BTreeMap::new();
        for server in servers {
            let host_and_port = match server.split_once("://") {
                Some((_scheme, rest)) => rest,
                None => server,
            };
            let is_name = host_and_port.parse::<SocketAddr>().is_err();
            if is_name {
                resolved.insert(host_and_port.to_owned(), Vec::new());
            }
        }
        let mut names = Self { resolved, sender: watch::Sender::default() };
        names.refresh().await;
        names
    }

    /// Returns a receiver for the resolved addresses.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Vec<IpAddr>> {
        self.sender.subscribe()
    }

    /// Resolves the names periodically until cancelled.
    pub async fn run(mut self, cancel: CancellationToken) {
        let repeat = async {
            loop {
                tokio::time::sleep(RESOLVE_INTERVAL).await;
                self.refresh().await;
            }
        };
        cancel.run_until_cancelled(repeat).await;
    }

    /// Resolves all names again, concurrently, and wakes the receivers if an address has changed.
    async fn refresh(&mut self) {
        let lookups = self.resolved.iter_mut().map(|(name, addresses)| refresh_name(name, addresses));
        futures::future::join_all(lookups).await;

        let all: Vec<IpAddr> = self.resolved.values().flatten().copied().collect();
        let has_changed = *self.sender.borrow() != all;
        if has_changed {
            self.sender.send_replace(all);
        }
    }
}

/// Replaces `addresses` with those of `name`. A name that fails to resolve keeps its last addresses.
async fn refresh_name(name: &str, addresses: &mut Vec<IpAddr>) {
    let lookup = fairlead_proto::resolve::lookup(name);
    // A failure is not logged here: the agent resolves the same names to connect, and reports it when that fails.
    let Ok(Ok(found)) = tokio::time::timeout(RESOLVE_TIMEOUT, lookup).await else {
        return;
    };
    *addresses = found.iter().map(SocketAddr::ip).collect();
    // Name servers rotate their answers, which is no change.
    addresses.sort_unstable();
}
