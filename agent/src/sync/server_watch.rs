//! Notices that a server's host has died, or that the network is back, seconds before the connection would.
//!
//! A server counts as silent if host monitoring lists its host, or if it fails a *check*: an attempt to open a TCP
//! connection to it, which gets no response within a time window. A check starts when this node suspects any host of
//! being down.

use crate::cluster::host_table::HostTable;
use crate::failover::host_monitor::SilentHosts;
use fairlead_proto::host_check::connect_to_endpoints;
use fairlead_proto::v1::{FailoverSupport, HostSuspicion};
use futures::future::BoxFuture;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Time limit for resolving a server's name.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a server's resolved addresses are used.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(60);
/// The shortest window of a check of the server.
const CHECK_WINDOW: Duration = Duration::from_millis(400);
/// The window of a check after a suspicion is at least this many round-trip times.
const CHECK_WINDOW_ROUND_TRIPS: u32 = 3;
/// Minimum time between the start of a check of the server and one that a suspicion causes.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A reason not to wait for a timeout.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Interruption {
    #[error("the server's host stopped responding")]
    ServerSilent,
    #[error("the network changed while connecting")]
    NetworkRestored,
    #[error("the next stream is to go to {0}")]
    Planned(String),
}

/// The result of resolving a server's name.
struct Resolved {
    /// Empty if the lookup failed.
    addresses: Vec<SocketAddr>,
    at: Instant,
}

/// Follows what the agent knows about the network between it and the servers.
pub(super) struct ServerWatch {
    /// `None` if host monitoring is off.
    silent_hosts: Option<SilentHosts>,
    /// The last value seen in `silent_hosts`.
    silent: BTreeSet<IpAddr>,
    /// The source of `interfaces`. `None` in dry-run mode.
    support: Option<watch::Receiver<FailoverSupport>>,
    /// The interfaces that have a carrier.
    interfaces: BTreeSet<String>,
    /// The servers' addresses. Empty if host monitoring is off, so that no server is pinged or checked.
    addresses: BTreeMap<String, Resolved>,
    /// The server in use, if there is another one to move to.
    current: Option<String>,
    /// Is told the current server, so that its host is watched.
    hosts: HostTable,
    /// The server that failed a check, until the next stream is accepted.
    failed: Option<String>,
    /// Resolves to whether the current server is silent.
    check: Option<BoxFuture<'static, bool>>,
    /// The earliest time at which a suspicion may start a check.
    next_check: Instant,
}

impl ServerWatch {
    pub(super) fn new(
        hosts: HostTable,
        silent_hosts: Option<SilentHosts>,
        support: Option<watch::Receiver<FailoverSupport>>,
    ) -> Self {
        Self {
            silent_hosts,
            // The receiver reports any value that it has not seen yet as a change, which fills this set.
            silent: BTreeSet::new(),
            // Interfaces that are already up must not count as a restored network at the first change.
            interfaces: support.as_ref().map(|support| interface_names(&support.borrow())).unwrap_or_default(),
            support,
            addresses: BTreeMap::new(),
            current: None,
            hosts,
            failed: None,
            check: None,
            next_check: Instant::now(),
        }
    }

    /// Resolves the names among `servers` that are new or due.
    pub(super) async fn resolve(&mut self, servers: &[String]) {
        if self.silent_hosts.is_none() {
            return;
        }
        // During a failover the old addresses must do, because the resolver may have been on the dead host.
        let is_failover = !self.silent.is_empty() || self.failed.is_some();
        self.addresses.retain(|server, resolved| {
            servers.contains(server) && (is_failover || resolved.at.elapsed() < RESOLVE_INTERVAL)
        });
        let unknown = servers.iter().filter(|server| !self.addresses.contains_key(*server));
        let lookups = futures::future::join_all(unknown.cloned().map(lookup));
        self.addresses.extend(lookups.await);
    }

    /// Returns whether `server` is probably unreachable.
    pub(super) fn is_silent(&self, server: &str) -> bool {
        self.failed.as_deref() == Some(server) || self.is_on(server, &self.silent)
    }

    /// Sets the server whose silence interrupts.
    pub(super) fn set_current(&mut self, server: Option<&str>) {
        self.current = server.map(str::to_owned);
        self.check = None;
        let address = server.and_then(|server| self.addresses.get(server)?.addresses.first());
        self.hosts.servers_word().server = address.map(SocketAddr::ip);
    }

    /// Records that a server has accepted a stream, which ends the failover.
    pub(super) fn on_connected(&mut self) {
        self.failed = None;
    }

    /// Checks that the current server still responds. The suspected host may be that server under another address, or
    /// in a network that drops echo requests.
    pub(super) fn on_suspicion(&mut self, suspicion: &HostSuspicion) {
        if Instant::now() >= self.next_check {
            let round_trip = Duration::from_millis(suspicion.rtt_ms.into());
            self.start_check(CHECK_WINDOW.max(round_trip * CHECK_WINDOW_ROUND_TRIPS));
        }
    }

    /// Starts a check of the current server, unless one is running. [`Self::interruption`] drives it.
    fn start_check(&mut self, window: Duration) {
        let Some(server) = &self.current else { return };
        let Some(resolved) = self.addresses.get(server) else { return };
        if self.check.is_some() {
            return;
        }
        self.next_check = Instant::now() + CHECK_INTERVAL;
        let addresses = resolved.addresses.clone();
        self.check = Some(Box::pin(async move {
            // A refused connection also shows that the host is alive.
            let until_accepted = false;
            let answer = connect_to_endpoints(&addresses, window, until_accepted).await;
            answer.conclusive && !answer.host_responded
        }));
    }

    /// Waits until the current server falls silent. Cancel safe.
    pub(super) async fn server_silent(&mut self) {
        while self.interruption().await != Interruption::ServerSilent {}
    }

    /// Waits for the next interruption. A host that stays silent interrupts only once. Cancel safe.
    pub(super) async fn interruption(&mut self) -> Interruption {
        loop {
            tokio::select! {
                biased;
                silent = next_value(&mut self.silent_hosts) => {
                    let old = std::mem::replace(&mut self.silent, silent);
                    let fell_silent = &self.silent - &old;
                    if self.current.as_ref().is_some_and(|server| self.is_on(server, &fell_silent)) {
                        return Interruption::ServerSilent;
                    }
                    let any_host_returned = !old.is_subset(&self.silent);
                    if any_host_returned {
                        return Interruption::NetworkRestored;
                    }
                }
                support = next_value(&mut self.support) => {
                    let old = std::mem::replace(&mut self.interfaces, interface_names(&support));
                    let any_interface_came_up = !self.interfaces.is_subset(&old);
                    if any_interface_came_up {
                        return Interruption::NetworkRestored;
                    }
                }
                is_silent = finish(&mut self.check) => if is_silent {
                    self.failed.clone_from(&self.current);
                    return Interruption::ServerSilent;
                },
            }
        }
    }

    /// Returns whether one of the addresses of `server` is among `hosts`.
    fn is_on(&self, server: &str, hosts: &BTreeSet<IpAddr>) -> bool {
        let Some(resolved) = self.addresses.get(server) else { return false };
        resolved.addresses.iter().any(|address| hosts.contains(&address.ip()))
    }
}

/// Resolves `server`, and returns its entry for [`ServerWatch::addresses`].
async fn lookup(server: String) -> (String, Resolved) {
    let authority = server.split_once("://").map_or(server.as_str(), |(_, authority)| authority).to_owned();
    let found = tokio::time::timeout(RESOLVE_TIMEOUT, fairlead_proto::resolve::lookup(&authority)).await;
    // A server without addresses is only not watched. Connecting to it reports the error.
    let addresses = found.ok().and_then(Result::ok).unwrap_or_default();
    (server, Resolved { addresses, at: Instant::now() })
}

fn interface_names(support: &FailoverSupport) -> BTreeSet<String> {
    support.interfaces.iter().map(|interface| interface.name.clone()).collect()
}

/// Waits for a change and returns the new value. Never returns without a receiver or a sender. Cancel safe.
pub(super) async fn next_value<T: Clone>(receiver: &mut Option<watch::Receiver<T>>) -> T {
    if let Some(receiver) = receiver
        && receiver.changed().await.is_ok()
    {
        return receiver.borrow_and_update().clone();
    }
    std::future::pending().await
}

/// Waits for the check, if there is one, and removes it. Cancel safe.
async fn finish(check: &mut Option<BoxFuture<'static, bool>>) -> bool {
    let Some(running) = check else { return std::future::pending().await };
    let is_silent = running.await;
    *check = None;
    is_silent
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::HostInterface;
    use futures::FutureExt as _;

    #[tokio::test]
    async fn only_changes_interrupt() {
        let (silent, support) = (watch::Sender::default(), watch::Sender::default());
        let mut watch = ServerWatch::new(HostTable::default(), Some(silent.subscribe()), Some(support.subscribe()));
        let servers = ["127.0.0.1:7400", "https://127.0.0.2:7400"].map(str::to_owned);
        watch.resolve(&servers).await;
        watch.set_current(Some(&servers[1]));
        let after = |watch: &mut ServerWatch, hosts: &[u8]| {
            silent.send_replace(hosts.iter().map(|host| IpAddr::from([127, 0, 0, *host])).collect());
            watch.interruption().now_or_never()
        };
        assert_eq!(after(&mut watch, &[1]), None);
        assert!(watch.is_silent(&servers[0]) && !watch.is_silent(&servers[1]));
        assert_eq!(after(&mut watch, &[1, 2]), Some(Interruption::ServerSilent));
        assert_eq!(after(&mut watch, &[1, 2, 3]), None, "a server may block echo requests for good");
        assert_eq!(after(&mut watch, &[2]), Some(Interruption::NetworkRestored));

        let interfaces = vec![HostInterface { name: "eth0".into(), ..HostInterface::default() }];
        support.send_replace(FailoverSupport { interfaces, ..FailoverSupport::default() });
        assert_eq!(watch.interruption().now_or_never(), Some(Interruption::NetworkRestored));
        support.send_replace(FailoverSupport::default());
        assert_eq!(watch.interruption().now_or_never(), None);
    }
}
