//! Manages Fairlead's dummy device and the local routes through it, over rtnetlink (linux/rtnetlink.h).

use crate::kernel::linux::wire::{
    CREATE, NetlinkSocket, Request, find_attribute, octets, parse_address, parse_u32, put_attribute, put_nested,
    put_string,
};
use crate::plan::Family;
use crate::plan::ipvs::{DEVICE, Op};
use ipnet::IpNet;
use nix::errno::Errno;
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;

const NEW_LINK: u16 = 16;
const DELETE_LINK: u16 = 17;
const GET_LINK: u16 = 18;
const NEW_ROUTE: u16 = 24;
const DELETE_ROUTE: u16 = 25;
const GET_ROUTE: u16 = 26;
/// `NLM_F_REPLACE`: replaces an existing object.
const REPLACE: u16 = 0x100;
/// `NLM_F_APPEND`: adds the object after existing ones.
const APPEND: u16 = 0x800;
const RT_TABLE_LOCAL: u8 = 255;
const RTN_LOCAL: u8 = 2;
const RTPROT_KERNEL: u8 = 2;
const RTPROT_STATIC: u8 = 4;
const RT_SCOPE_HOST: u8 = 254;
const RT_SCOPE_UNIVERSE: u8 = 0;
const RT_SCOPE_NOWHERE: u8 = 255;
const IFF_UP: u32 = 1;
const LINK_HEADER: usize = 16;
const ROUTE_HEADER: usize = 12;

/// Returns the index of Fairlead's device and whether it is up, or `None` if it does not exist.
pub(super) fn find_device(socket: &mut NetlinkSocket) -> io::Result<Option<(u32, bool)>> {
    let mut body = vec![0; LINK_HEADER];
    put_string(&mut body, 3, DEVICE);
    match socket.request(&Request { kind: GET_LINK, flags: 0, body }) {
        Err(error) if error.raw_os_error() == Some(Errno::ENODEV as i32) => Ok(None),
        responses => Ok(responses?.first().map(|(_, body)| {
            let u32_at = |offset: usize| parse_u32(body.get(offset..).unwrap_or_default());
            (u32_at(4), u32_at(8) & IFF_UP != 0)
        })),
    }
}

/// Encodes `op` for the device with index `device`. Returns `None` if `op` is not a device or route operation.
pub(super) fn encode_request(op: &Op, device: u32) -> Option<Request> {
    Some(match op {
        Op::Device => create_device_request(),
        Op::DropDevice => {
            let mut body = vec![0; LINK_HEADER];
            put_string(&mut body, 3, DEVICE);
            Request { kind: DELETE_LINK, flags: 0, body }
        }
        Op::Route { net, source } => {
            // Never replace a foreign route: each address of the host has a local route too. Replacing is safe for
            // IPv6, where our metric differs from that of the kernel's routes.
            let flags = if net.addr().is_ipv4() { CREATE | APPEND } else { CREATE | REPLACE };
            Request { kind: NEW_ROUTE, flags, body: encode_route(net, *source, device) }
        }
        Op::Unroute { net, source } => {
            // Match any protocol and scope: every route through our device is ours to delete.
            let mut body = encode_route(net, *source, device);
            (body[5], body[6]) = (0, RT_SCOPE_NOWHERE);
            Request { kind: DELETE_ROUTE, flags: 0, body }
        }
        _ => return None,
    })
}

fn create_device_request() -> Request {
    let mut body = vec![0; 8];
    body.extend_from_slice(&IFF_UP.to_ne_bytes());
    body.extend_from_slice(&IFF_UP.to_ne_bytes());
    put_string(&mut body, 3, DEVICE);
    put_nested(&mut body, 18, |out| put_string(out, 1, "dummy"));
    Request { kind: NEW_LINK, flags: CREATE, body }
}

fn encode_route(net: &IpNet, source: Option<IpAddr>, device: u32) -> Vec<u8> {
    let is_ipv4 = net.addr().is_ipv4();
    let scope = if is_ipv4 { RT_SCOPE_HOST } else { RT_SCOPE_UNIVERSE };
    let mut body = vec![
        address_family(net.addr()),
        net.prefix_len(),
        0,
        0,
        RT_TABLE_LOCAL,
        RTPROT_STATIC,
        scope,
        RTN_LOCAL,
        0,
        0,
        0,
        0,
    ];
    put_attribute(&mut body, 1, &octets(net.addr()));
    put_attribute(&mut body, 4, &device.to_ne_bytes());
    if let Some(source) = source {
        put_attribute(&mut body, 7, &octets(source));
    }
    put_attribute(&mut body, 15, &u32::from(RT_TABLE_LOCAL).to_ne_bytes());
    body
}

/// Returns the local routes through `device` with their preferred source addresses, except those that the kernel
/// created.
pub(super) fn dump(socket: &mut NetlinkSocket, device: u32) -> io::Result<BTreeMap<IpNet, Option<IpAddr>>> {
    let mut routes = BTreeMap::new();
    for family in Family::ALL {
        let family_number = if family == Family::V4 { 2 } else { 10 };
        let mut body = vec![family_number, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        put_attribute(&mut body, 4, &device.to_ne_bytes());
        put_attribute(&mut body, 15, &u32::from(RT_TABLE_LOCAL).to_ne_bytes());
        match socket.dump(GET_ROUTE, &body) {
            // The host has no IPv6, or the table does not exist yet.
            Err(error)
                if [Errno::EOPNOTSUPP as i32, Errno::ENOENT as i32].contains(&error.raw_os_error().unwrap_or(0)) => {}
            result => routes.extend(result?.iter().filter_map(|(_, body)| parse_route(body, device))),
        }
    }
    Ok(routes)
}

fn parse_route(body: &[u8], device: u32) -> Option<(IpNet, Option<IpAddr>)> {
    let header = body.get(..ROUTE_HEADER)?;
    let attributes = body.get(ROUTE_HEADER..)?;
    let is_ours =
        header[7] == RTN_LOCAL && header[5] != RTPROT_KERNEL && parse_u32(find_attribute(attributes, 4)) == device;
    let net = IpNet::new(parse_address(find_attribute(attributes, 1))?, header[1]).ok().filter(|_| is_ours)?;
    Some((net, parse_address(find_attribute(attributes, 7))))
}

fn address_family(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { 2 } else { 10 }
}
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_round_trips() {
        for (net, source) in [("10.96.0.0/12", Some("192.0.2.1")), ("fd00:96::/108", None), ("203.0.113.1/32", None)] {
            let (net, source): (IpNet, _) = (net.parse().unwrap(), source.map(|ip| ip.parse().unwrap()));
            assert_eq!(parse_route(&encode_route(&net, source, 7), 7), Some((net, source)));
            assert_eq!(parse_route(&encode_route(&net, source, 7), 8), None);
        }
    }
}
