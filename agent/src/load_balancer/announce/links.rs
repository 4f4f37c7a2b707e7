//! Reads the interfaces of the calling thread's network namespace, and follows their changes.

use crate::kernel::linux::rtnetlink::{AsyncWatch, RouteFilter, RouteSocket, Topic};
use crate::load_balancer::announce::interfaces::Interfaces;
use netlink_packet_route::route::RouteType;
use std::io;
use std::time::Duration;
use tokio::sync::watch;

/// Minimum time between two readings, so that starting many containers does not keep the agent busy.
const PAUSE: Duration = Duration::from_millis(50);
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// Reads the interfaces with their addresses and default gateways. Blocks.
pub fn read() -> io::Result<Interfaces> {
    // The kernel leaves out the other types, of which IPVS mode has one route per address.
    let default_routes = RouteFilter { kind: Some(RouteType::Unicast), only_default: true, ..RouteFilter::default() };
    let snapshot = RouteSocket::open()?.snapshot(&default_routes)?;
    Ok(Interfaces::from_snapshot(&snapshot))
}

/// Keeps `sender` up to date. Never returns.
pub async fn follow(sender: &watch::Sender<Interfaces>) {
    loop {
        if let Err(error) = publish_changes(sender).await {
            tracing::warn!(%error, "cannot follow the host's interfaces; retrying");
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Keeps `sender` up to date until the kernel cannot be read.
async fn publish_changes(sender: &watch::Sender<Interfaces>) -> io::Result<()> {
    // Subscribe before reading, so that no change falls in between.
    let notifications = AsyncWatch::open(Topic::Interfaces)?;
    loop {
        let interfaces = tokio::task::spawn_blocking(read).await??;
        let has_changed = *sender.borrow() != interfaces;
        if has_changed {
            sender.send_replace(interfaces);
        }
        tokio::time::sleep(PAUSE).await;
        notifications.changed().await?;
    }
}
