//! Exports the addresses of Routed pools to a kernel routing table, in the calling thread's network namespace.
//!
//! No routing rule refers to the table, so its routes only tell a routing daemon what to advertise. They are blackhole
//! routes, which depend on no interface. That type and Fairlead's protocol number identify them in any table.

use crate::kernel::linux::rtnetlink::{IfExists, RouteFilter, RouteSocket, requests};
use crate::kernel::linux::wire::Request;
use crate::kernel::snapshot::{ROUTE_PROTOCOL, RouteEntry};
use netlink_packet_route::route::RouteType;
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

/// Not a default metric, so that these routes can exist next to someone else's for the same address.
const METRIC: u32 = 174;
/// The tables `unspec`, `default`, `main` and `local`.
const KERNEL_TABLES: [u32; 4] = [0, 253, 254, 255];

/// The routes that this node exports.
pub struct Export {
    table: u32,
    wanted: BTreeSet<IpAddr>,
    /// Addresses whose route has to be added or deleted.
    changed: BTreeSet<IpAddr>,
    /// Whether routes that an earlier run left, possibly in another table, have been dealt with.
    has_swept: bool,
}

/// The route for one address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ExportedRoute {
    table: u32,
    ip: IpAddr,
}

/// Returns whether routes may be exported to `table`. In the kernel's own tables they would discard traffic.
pub fn is_usable_table(table: u32) -> bool {
    !KERNEL_TABLES.contains(&table)
}

/// Deletes every exported route.
pub fn remove_all() -> io::Result<()> {
    // Other features use the same protocol number for routes of other types.
    let is_exported = |route: &RouteEntry| route.kind == RouteType::BlackHole && route.metric == METRIC;
    RouteSocket::open()?.remove_routes(ROUTE_PROTOCOL, is_exported)
}

impl Export {
    /// Creates an export without addresses. It changes nothing yet.
    pub fn new(table: u32) -> Self {
        Self { table, wanted: BTreeSet::new(), changed: BTreeSet::new(), has_swept: false }
    }

    /// Returns the number of exported addresses.
    pub fn count(&self) -> usize {
        self.wanted.len()
    }

    /// Records whether `ip` is exported. [`Self::flush`] applies it.
    pub fn set(&mut self, ip: IpAddr, is_exported: bool) {
        if is_exported && is_usable_table(self.table) {
            self.wanted.insert(ip);
        } else {
            self.wanted.remove(&ip);
        }
        self.changed.insert(ip);
    }

    /// Returns whether `ip` is exported.
    pub fn contains(&self, ip: IpAddr) -> bool {
        self.wanted.contains(&ip)
    }

    /// Applies the changes since the last call. After an error, [`Self::reconcile`] is needed.
    pub fn flush(&mut self) -> io::Result<()> {
        let mut changes = Vec::new();
        for ip in std::mem::take(&mut self.changed) {
            let route = ExportedRoute { table: self.table, ip };
            if self.wanted.contains(&ip) {
                changes.push(route.addition());
            } else {
                changes.push(route.deletion());
            }
        }
        send(&changes)
    }

    /// Reads the routes, and adds and deletes what differs. An unwanted route in this export's table stays if
    /// `may_stay` is true for its address, so that a restart withdraws no route while the address waits for its rules.
    pub fn reconcile(&mut self, may_stay: impl Fn(IpAddr) -> bool) -> io::Result<()> {
        // Searching all tables is slow on a host with a full BGP table, and is needed only once.
        let table = if self.has_swept { Some(self.table) } else { None };
        let installed = list(table)?;

        // Additions come first, so that an address that moves to another table always has a route.
        let mut changes = Vec::new();
        for ip in &self.wanted {
            let route = ExportedRoute { table: self.table, ip: *ip };
            if !installed.contains(&route) {
                changes.push(route.addition());
            }
        }
        for route in installed {
            let stays = route.table == self.table && (self.wanted.contains(&route.ip) || may_stay(route.ip));
            if !stays {
                changes.push(route.deletion());
            }
        }
        send(&changes)?;
        self.has_swept = true;
        Ok(())
    }
}

impl ExportedRoute {
    fn addition(self) -> Request {
        requests::add_route(&self.to_entry(), IfExists::Fail)
    }

    fn deletion(self) -> Request {
        requests::delete_route(&self.to_entry())
    }

    fn to_entry(self) -> RouteEntry {
        let route = RouteEntry::new(self.ip.into(), ROUTE_PROTOCOL);
        RouteEntry { table: self.table, kind: RouteType::BlackHole, metric: METRIC, ..route }
    }
}

fn send(changes: &[Request]) -> io::Result<()> {
    // Most calls have nothing to send, and need no socket.
    if changes.is_empty() {
        return Ok(());
    }
    RouteSocket::open()?.change_routes(changes)
}

/// Lists the exported routes in one table, or in all.
fn list(table: Option<u32>) -> io::Result<BTreeSet<ExportedRoute>> {
    let filter = RouteFilter {
        table,
        kind: Some(RouteType::BlackHole),
        protocol: Some(ROUTE_PROTOCOL.into()),
        ..RouteFilter::default()
    };
    let mut exported = BTreeSet::new();
    for route in RouteSocket::open()?.routes(&filter)? {
        exported.insert(ExportedRoute { table: route.table, ip: route.destination.addr() });
    }
    Ok(exported)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exports_nothing_to_the_main_table() {
        let mut export = Export::new(254);
        export.set([192, 0, 2, 200].into(), true);
        assert_eq!(export.count(), 0);
    }
}
