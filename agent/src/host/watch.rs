//! Monitors the host's network configuration and the servers' addresses in the background.

use crate::disk_worker::{DISK_WAIT, DiskWorker};
use crate::host::forwarding::Forwarding;
use crate::kernel::linux::{NetworkWatch, RouteSocket, sysctl};
use crate::kernel::network::{Network, parse_resolvers};
use fairlead_proto::lock::MutexExt as _;
use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::net::IpAddr;
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The second file lists the upstream servers where the first points to systemd-resolved.
const RESOLVER_FILES: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];
/// Bytes read of each of these files.
const MAX_RESOLVER_FILE: u64 = 64 * 1024;
/// Polling interval for state that has no kernel notifications: resolvers and some sysctls.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// After reading the routes, the thread pauses this many times as long as that took.
const PAUSE_FACTOR: u32 = 10;
/// Interval and timeout for resolving the servers' names.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(60);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Path of the sysctl that makes conntrack accept TCP segments outside the window.
pub const CONNTRACK_LIBERAL: &str = "netfilter/nf_conntrack_tcp_be_liberal";
/// Path of the sysctl that passes bridged frames through netfilter.
pub const BRIDGE_NETFILTER: &str = "bridge/bridge-nf-call-iptables";

/// Reads the network of this thread's namespace.
///
/// # Errors
/// The netlink dump fails.
pub fn read_network(socket: &mut RouteSocket) -> io::Result<Network> {
    Ok(Network { resolvers: read_resolvers(), ..socket.read()? })
}

/// Returns the host's resolvers, or the last known ones while their files do not respond.
fn read_resolvers() -> Vec<IpAddr> {
    static DISK: LazyLock<DiskWorker> = LazyLock::new(|| DiskWorker::new("reading resolv.conf".into(), DISK_WAIT));
    static LAST: Mutex<Vec<IpAddr>> = Mutex::new(Vec::new());
    let last = || LAST.locked();
    DISK.run(move || {
        let resolvers = read_resolver_files();
        *last() = resolvers;
    });
    last().clone()
}

fn read_resolver_files() -> Vec<IpAddr> {
    let read = |path: &&str| {
        let mut bytes = Vec::new();
        std::fs::File::open(path).ok()?.take(MAX_RESOLVER_FILE).read_to_end(&mut bytes).ok()?;
        Some(parse_resolvers(String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}')))
    };
    RESOLVER_FILES.iter().filter_map(read).flatten().collect()
}

/// Starts a thread in the caller's network namespace. The receiver wakes when the network or a relevant sysctl changes, and
/// the thread ends when the receiver is dropped.
///
/// # Errors
/// The network cannot be read.
pub fn follow_network() -> io::Result<watch::Receiver<Network>> {
    let notifications = NetworkWatch::open()?;
    let (sender, receiver) = watch::channel(read_network(&mut RouteSocket::open()?)?);
    std::thread::Builder::new().name("network-watch".into()).spawn(move || {
        while !sender.is_closed() {
            if let Err(error) = publish_changes(&notifications, &sender) {
                tracing::warn!(%error, "cannot follow the host's network; retrying");
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    })?;
    Ok(receiver)
}

fn publish_changes(notifications: &NetworkWatch, sender: &watch::Sender<Network>) -> io::Result<()> {
    let mut socket = RouteSocket::open()?;
    let (mut notified, mut polled_at, mut sysctls) = (true, Instant::now(), None);
    while !sender.is_closed() {
        if notified || polled_at.elapsed() >= POLL_INTERVAL {
            polled_at = Instant::now();
            let network = match notified {
                true => read_network(&mut socket)?,
                false => Network { resolvers: read_resolvers(), ..sender.borrow().clone() },
            };
            let current = Some((Forwarding::read(&network), [CONNTRACK_LIBERAL, BRIDGE_NETFILTER].map(sysctl::read)));
            // A change that was undone between two readings can still have removed a route or reset a sysctl.
            if notified || current != sysctls || *sender.borrow() != network {
                sender.send_replace(network);
            }
            sysctls = current;
            std::thread::sleep(polled_at.elapsed() * PAUSE_FACTOR);
        }
        notified = notifications.wait()?;
    }
    Ok(())
}

/// The addresses of the servers that are configured by name.
pub struct ServerNames {
    resolved: BTreeMap<String, Vec<IpAddr>>,
    sender: watch::Sender<Vec<IpAddr>>,
}

impl ServerNames {
    /// Resolves the names among `servers` once.
    pub async fn resolve(servers: &[String]) -> Self {
        let bare = servers.iter().map(|server| server.split_once("://").map_or(server.as_str(), |(_, rest)| rest));
        let names = bare.filter(|server| server.parse::<std::net::SocketAddr>().is_err());
        let resolved = names.map(|name| (name.to_owned(), Vec::new())).collect();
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

    /// Resolves all names again. A name that fails to resolve keeps its last addresses.
    async fn refresh(&mut self) {
        let lookups = self.resolved.iter_mut().map(|(name, addresses)| async move {
            if let Ok(Ok(found)) = tokio::time::timeout(RESOLVE_TIMEOUT, fairlead_proto::resolve::lookup(name)).await {
                *addresses = found.iter().map(|address| address.ip()).collect();
                addresses.sort_unstable();
            }
        });
        futures::future::join_all(lookups).await;
        let all: Vec<IpAddr> = self.resolved.values().flatten().copied().collect();
        self.sender.send_if_modified(|old| std::mem::replace(old, all.clone()) != all);
    }
}
