//! Manages Fairlead's dummy device and the local routes through it.
//!
//! IPVS sees only packets that the host delivers to itself, so a local route must cover every Service address.

use crate::kernel::linux::rtnetlink::{self, IfExists, RouteFilter, requests};
use crate::kernel::linux::wire::{NetlinkSocket, Request};
use crate::kernel::snapshot::{LOCAL_TABLE, NextHop, RouteEntry};
use crate::plan::ipvs::{DEVICE, Op};
use ipnet::IpNet;
use netlink_packet_route::route::{RouteProtocol, RouteScope, RouteType};
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;

/// Returns the index of Fairlead's device and whether it is up, or `None` if it does not exist.
pub(super) fn find_device(socket: &mut NetlinkSocket) -> io::Result<Option<(u32, bool)>> {
    let device = rtnetlink::find_link(socket, DEVICE)?;
    Ok(device.map(|link| (link.index, link.value.is_up)))
}

/// Encodes `op` for the device with index `device`. Returns `None` if `op` is not a device or route operation.
pub(super) fn encode_request(op: &Op, device: u32) -> Option<Request> {
    match op {
        Op::Device => Some(requests::add_dummy(DEVICE)),
        Op::DropDevice => Some(requests::delete_link(DEVICE)),
        Op::Route { net, source } => {
            // Never replace a foreign route: each address of the host has a local route too. Replacing is safe for
            // IPv6, where our metric differs from that of the kernel's routes.
            let if_exists = if net.addr().is_ipv4() { IfExists::Append } else { IfExists::Replace };
            let route = local_route(*net, *source, device);
            Some(requests::add_route(&route, if_exists))
        }
        Op::Unroute { net, source } => {
            let mut route = local_route(*net, *source, device);
            // Match any protocol: every route through our device is ours to delete.
            route.protocol = RouteProtocol::Unspec;
            Some(requests::delete_route(&route))
        }
        _ => None,
    }
}

fn local_route(destination: IpNet, source: Option<IpAddr>, device: u32) -> RouteEntry {
    // IPv4 requires host scope for a local route. IPv6 routes have no scope.
    let scope = if destination.addr().is_ipv4() { RouteScope::Host } else { RouteScope::Universe };
    RouteEntry {
        table: LOCAL_TABLE,
        kind: RouteType::Local,
        scope,
        source,
        next_hop: NextHop { interface: device, gateway: None },
        ..RouteEntry::new(destination, RouteProtocol::Static)
    }
}

/// Returns the local routes through `device` with their preferred source addresses, except those that the kernel
/// created.
pub(super) fn dump(socket: &mut NetlinkSocket, device: u32) -> io::Result<BTreeMap<IpNet, Option<IpAddr>>> {
    let filter = RouteFilter { table: Some(LOCAL_TABLE), interface: Some(device), ..RouteFilter::default() };
    let mut sources = BTreeMap::new();
    for route in rtnetlink::list_routes(socket, &filter)? {
        if route.kind == RouteType::Local && route.protocol != RouteProtocol::Kernel {
            sources.insert(route.destination, route.source);
        }
    }
    Ok(sources)
}
