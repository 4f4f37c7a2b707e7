//! Exports the addresses of Routed pools to a kernel routing table, in the calling thread's network namespace.
//!
//! No routing rule refers to the table, so its routes only tell a routing daemon what to advertise. They are blackhole
//! routes, which depend on no interface. That type and Fairlead's protocol number identify them in any table.

use crate::kernel::linux::ROUTE_PROTOCOL;
use crate::kernel::linux::wire::{
    CREATE, EXCLUSIVE, NetlinkSocket, Request, find_attribute, octets, parse_address, parse_u32, put_attribute,
};
use netlink_sys::protocols::NETLINK_ROUTE;
use nix::errno::Errno;
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

const RTM_NEWROUTE: u16 = 24;
const RTM_DELROUTE: u16 = 25;
const RTM_GETROUTE: u16 = 26;
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const RTN_BLACKHOLE: u8 = 6;
const RTA_DST: u16 = 1;
const RTA_PRIORITY: u16 = 6;
const RTA_TABLE: u16 = 15;
const ROUTE_HEADER: usize = 12;
/// Not a default metric, so that these routes can exist next to someone else's for the same address.
const METRIC: u32 = 174;

/// The table and the destination of a route.
type Route = (u32, IpAddr);

/// The routes that this node exports.
pub struct Export {
    table: u32,
    wanted: BTreeSet<IpAddr>,
    /// Addresses whose route has to be added or deleted.
    changed: BTreeSet<IpAddr>,
    /// Whether routes that an earlier run left, possibly in another table, have been dealt with.
    has_swept: bool,
}

/// Returns whether routes may be exported to `table`. In the kernel's own tables they would discard traffic.
pub fn is_usable_table(table: u32) -> bool {
    !matches!(table, 0 | 253..=255)
}

/// Deletes every exported route.
pub fn remove_all() -> io::Result<()> {
    Export::new(0).reconcile(|_| false)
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
        let changed = std::mem::take(&mut self.changed);
        send(&Vec::from_iter(changed.into_iter().map(|ip| encode((self.table, ip), self.wanted.contains(&ip)))))
    }

    /// Reads the routes, and adds and deletes what differs. A route for which `may_stay` is true is left as it is.
    pub fn reconcile(&mut self, may_stay: impl Fn(IpAddr) -> bool) -> io::Result<()> {
        let installed = list(self.has_swept.then_some(self.table))?;
        let is_stale = |(table, ip): &&Route| *table != self.table || !(self.wanted.contains(ip) || may_stay(*ip));
        let missing = self.wanted.iter().map(|ip| (self.table, *ip)).filter(|route| !installed.contains(route));
        let deletions = installed.iter().filter(is_stale).map(|route| encode(*route, false));
        send(&Vec::from_iter(missing.map(|route| encode(route, true)).chain(deletions)))?;
        self.has_swept = true;
        Ok(())
    }
}

fn send(requests: &[Request]) -> io::Result<()> {
    if requests.is_empty() {
        return Ok(());
    }
    let mut errors = NetlinkSocket::open(NETLINK_ROUTE)?.send_batch(requests)?.into_iter().map(|(_, error)| error);
    errors.find(|error| !is_among(error, [Errno::EEXIST, Errno::ESRCH])).map_or(Ok(()), Err)
}

/// Lists the exported routes in one table, or in all.
fn list(table: Option<u32>) -> io::Result<BTreeSet<Route>> {
    let mut socket = NetlinkSocket::open(NETLINK_ROUTE)?;
    socket.filter_dumps()?;
    let mut routes = BTreeSet::new();
    for family in [AF_INET, AF_INET6] {
        let mut request = header(family, 0);
        if let Some(table) = table {
            put_attribute(&mut request, RTA_TABLE, &table.to_ne_bytes());
        }
        match socket.dump(RTM_GETROUTE, &request) {
            // The table does not exist yet, or the host has no IPv6.
            Err(error) if is_among(&error, [Errno::ENOENT, Errno::EOPNOTSUPP]) => {}
            listed => routes.extend(listed?.iter().filter_map(|(_, body)| parse(body))),
        }
    }
    Ok(routes)
}

fn is_among(error: &io::Error, codes: [Errno; 2]) -> bool {
    codes.into_iter().any(|code| error.raw_os_error() == Some(code as i32))
}

fn header(family: u8, prefix_length: u8) -> Vec<u8> {
    vec![family, prefix_length, 0, 0, 0, ROUTE_PROTOCOL, 0, RTN_BLACKHOLE, 0, 0, 0, 0]
}

/// Encodes the request that adds a route if `is_wanted`, and otherwise deletes it.
fn encode((table, ip): Route, is_wanted: bool) -> Request {
    let mut body = if ip.is_ipv4() { header(AF_INET, 32) } else { header(AF_INET6, 128) };
    put_attribute(&mut body, RTA_DST, &octets(ip));
    put_attribute(&mut body, RTA_PRIORITY, &METRIC.to_ne_bytes());
    put_attribute(&mut body, RTA_TABLE, &table.to_ne_bytes());
    let (kind, flags) = if is_wanted { (RTM_NEWROUTE, CREATE | EXCLUSIVE) } else { (RTM_DELROUTE, 0) };
    Request { kind, flags, body }
}

fn parse(body: &[u8]) -> Option<Route> {
    let (header, fields) = body.split_at_checked(ROUTE_HEADER)?;
    let ip = parse_address(find_attribute(fields, RTA_DST))?;
    let is_ours = (header[5], header[7]) == (ROUTE_PROTOCOL, RTN_BLACKHOLE);
    is_ours.then(|| (parse_u32(find_attribute(fields, RTA_TABLE)), ip))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_round_trips_and_foreign_protocol_is_skipped() {
        for ip in ["192.0.2.200", "2001:db8::200"] {
            let route = (7453, ip.parse().unwrap());
            let mut body = encode(route, true).body;
            assert_eq!(parse(&body), Some(route));
            body[5] = 4;
            assert_eq!(parse(&body), None);
        }
    }

    #[test]
    fn exports_nothing_to_the_main_table() {
        let mut export = Export::new(254);
        export.set([192, 0, 2, 200].into(), true);
        assert_eq!(export.count(), 0);
    }
}
