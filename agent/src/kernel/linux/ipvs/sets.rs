//! Creates, updates, lists and destroys ipsets over nfnetlink (linux/netfilter/ipset/ip_set.h).

use crate::kernel::linux::ipvs::servers::protocol_from_number;
use crate::kernel::linux::wire::{
    CREATE, EXCLUSIVE, NetlinkSocket, Request, attributes, find_attribute, parse_string, put_attribute, put_nested,
    put_string,
};
use crate::plan::Family;
use crate::plan::ipvs::set::PREFIX;
use crate::plan::ipvs::{Element, Op, Set};
use crate::plan::nftables::set::protocol_number;
use ipnet::IpNet;
use nix::errno::Errno;
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;

const SUBSYSTEM: u16 = 6 << 8;
const CREATE_SET: u16 = SUBSYSTEM | 2;
const DESTROY: u16 = SUBSYSTEM | 3;
const LIST: u16 = SUBSYSTEM | 7;
const ADD: u16 = SUBSYSTEM | 9;
const REMOVE: u16 = SUBSYSTEM | 10;
/// Size of `struct nfgenmsg`.
const NFGENMSG_BYTES: usize = 4;
/// The ipset protocol version of Linux 2.6.39, which newer kernels still accept.
const PROTOCOL_VERSION: u8 = 6;
/// Maximum number of elements in a set. Memory is allocated as the set grows.
const MAX_ELEMENTS: u32 = 4_000_000;
/// `NLA_F_NET_BYTEORDER`: set in the type of an attribute whose value is in network byte order.
const NETWORK_ORDER: u16 = 0x4000;
const WITH_MARKS: u32 = 1 << 6;
const LIST_NAMES: u32 = 1 << 1;

fn request_header(name: Option<&str>) -> Vec<u8> {
    // The address family here is a placeholder: each set has its own.
    let mut body = vec![2, 0, 0, 0];
    put_attribute(&mut body, 1, &[PROTOCOL_VERSION]);
    if let Some(name) = name {
        put_string(&mut body, 2, name);
    }
    body
}

/// Encodes `op` as a request. Returns `None` if `op` is not a set operation.
pub(super) fn encode_request(op: &Op) -> Option<Request> {
    Some(match op {
        Op::Create { family, set } => create_request(*family, *set),
        Op::Put { set, element, mark } => element_request(ADD, *set, element, *mark),
        Op::Remove { set, element } => element_request(REMOVE, *set, element, 0),
        Op::Destroy { name } => Request { kind: DESTROY, flags: 0, body: request_header(Some(name)) },
        _ => return None,
    })
}

fn create_request(family: Family, set: Set) -> Request {
    let mut body = request_header(Some(&set.name(family)));
    put_string(&mut body, 3, set.kind());
    put_attribute(&mut body, 4, &[revision(set)]);
    put_attribute(&mut body, 5, &[if family == Family::V4 { 2 } else { 10 }]);
    put_nested(&mut body, 7, |out| {
        put_attribute(out, 19 | NETWORK_ORDER, &MAX_ELEMENTS.to_be_bytes());
        if set.has_marks() {
            put_attribute(out, 8 | NETWORK_ORDER, &WITH_MARKS.to_be_bytes());
        }
    });
    Request { kind: CREATE_SET, flags: CREATE | EXCLUSIVE, body }
}

/// Returns the first revision of the set's type that supports marks. Every kernel since 3.18 has it.
fn revision(set: Set) -> u8 {
    match set.kind() {
        "hash:ip" => 4,
        "hash:ip,port,net" => 7,
        _ => 5,
    }
}

/// Encodes adding or removing an element. `EXCLUSIVE` is not set, so both are idempotent, and adding an existing
/// element overwrites its mark.
fn element_request(kind: u16, set: Set, element: &Element, mark: u32) -> Request {
    let mut body = request_header(Some(&set.name(element.family())));
    put_nested(&mut body, 7, |out| {
        write_address(out, 1, element.ip());
        if let Some((_, protocol, port)) = element.frontend() {
            put_attribute(out, 4 | NETWORK_ORDER, &port.to_be_bytes());
            put_attribute(out, 7, &[protocol_number(protocol)]);
        }
        match element {
            Element::PortIp(.., other) => write_address(out, 20, *other),
            Element::PortNet(.., net) => {
                write_address(out, 20, net.addr());
                put_attribute(out, 21, &[net.prefix_len()]);
            }
            Element::Ip(_) | Element::Port(..) => {}
        }
        if mark != 0 {
            let value = u64::from(mark) << 32 | u64::from(u32::MAX);
            put_attribute(out, 27 | NETWORK_ORDER, &value.to_be_bytes());
        }
    });
    Request { kind, flags: 0, body }
}

fn write_address(out: &mut Vec<u8>, kind: u16, ip: IpAddr) {
    put_nested(out, kind, |out| match ip {
        IpAddr::V4(ip) => put_attribute(out, 1 | NETWORK_ORDER, &ip.octets()),
        IpAddr::V6(ip) => put_attribute(out, 2 | NETWORK_ORDER, &ip.octets()),
    });
}

/// Returns the names of all sets that have Fairlead's prefix.
pub(super) fn list_names(socket: &mut NetlinkSocket) -> io::Result<Vec<String>> {
    let mut body = request_header(None);
    put_attribute(&mut body, 6 | NETWORK_ORDER, &LIST_NAMES.to_be_bytes());
    let listed = socket.dump(LIST, &body)?;
    let names =
        listed.iter().map(|(_, body)| parse_string(find_attribute(body.get(NFGENMSG_BYTES..).unwrap_or_default(), 2)));
    Ok(names.filter(|name| name.starts_with(PREFIX)).collect())
}

/// Returns the elements of a set with their marks, or `None` if the set does not exist.
pub(super) fn dump(socket: &mut NetlinkSocket, name: &str) -> io::Result<Option<BTreeMap<Element, u32>>> {
    match socket.dump(LIST, &request_header(Some(name))) {
        Err(error) if error.raw_os_error() == Some(Errno::ENOENT as i32) => Ok(None),
        listed => Ok(Some(listed?.iter().flat_map(|(_, body)| parse_elements(body)).collect())),
    }
}

fn parse_elements(body: &[u8]) -> Vec<(Element, u32)> {
    let element_list = find_attribute(body.get(NFGENMSG_BYTES..).unwrap_or_default(), 8);
    attributes(element_list).filter_map(|(_, element)| parse_element(element)).collect()
}

fn parse_element(bytes: &[u8]) -> Option<(Element, u32)> {
    let ip = read_address(find_attribute(bytes, 1))?;
    let port = find_attribute(bytes, 4).get(..2).and_then(|port| port.try_into().ok()).map(u16::from_be_bytes);
    let protocol = find_attribute(bytes, 7).first().and_then(|number| protocol_from_number(u16::from(*number)));
    let element = match (port.zip(protocol), read_address(find_attribute(bytes, 20))) {
        (None, _) => Element::Ip(ip),
        (Some((port, protocol)), None) => Element::Port(ip, protocol, port),
        (Some((port, protocol)), Some(other)) => match find_attribute(bytes, 21).first() {
            Some(length) => Element::PortNet(ip, protocol, port, IpNet::new(other, *length).ok()?),
            // The kernel omits the prefix length of a single-address network.
            None => Element::PortIp(ip, protocol, port, other),
        },
    };
    let mark = find_attribute(bytes, 27).get(..4).and_then(|mark| mark.try_into().ok()).map_or(0, u32::from_be_bytes);
    Some((element, mark))
}

fn read_address(bytes: &[u8]) -> Option<IpAddr> {
    let (_, octets) = attributes(bytes).next()?;
    Some(match octets.len() {
        4 => IpAddr::from(<[u8; 4]>::try_from(octets).ok()?),
        16 => IpAddr::from(<[u8; 16]>::try_from(octets).ok()?),
        _ => return None,
    })
}

/// Converts a parsed element to the element type of `set`. A single-address network is parsed as a plain address.
pub(super) fn normalize_element(set: Set, element: Element) -> Element {
    match element {
        Element::PortIp(ip, protocol, port, other) if set == Set::Admitted => {
            Element::PortNet(ip, protocol, port, IpNet::from(other))
        }
        other => other,
    }
}

/// Replaces ipset-specific error codes, which are not errno values, with readable messages.
pub(super) fn explain_error(error: io::Error) -> io::Error {
    let message = match error.raw_os_error() {
        Some(4097) => "the kernel does not accept this agent's ipset protocol version",
        Some(4098) => "the kernel lacks this set type (module ip_set_hash_…)",
        Some(4100) => "the set is in use by another program's rule",
        Some(4101 | 4102) => "a set with this name exists with a different type",
        Some(4352) => "the set is full",
        _ => return error,
    };
    io::Error::other(message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::service::Protocol;

    #[test]
    fn element_round_trips() {
        let (ipv4, ipv6): (IpAddr, IpAddr) = ("10.96.0.1".parse().unwrap(), "fd00:96::1".parse().unwrap());
        for (set, element, mark) in [
            (Set::ClusterIps, Element::Ip(ipv4), 0),
            (Set::ClusterIps, Element::Ip(ipv6), 0),
            (Set::Local, Element::Port(ipv4, Protocol::Tcp, 80), 0x7f00_0001),
            (Set::Served, Element::Port(ipv6, Protocol::Sctp, 80), 0),
            (Set::Hairpin, Element::PortIp(ipv6, Protocol::Udp, 53, ipv6), 0),
            (Set::Admitted, Element::PortNet(ipv4, Protocol::Tcp, 80, "192.0.2.0/24".parse().unwrap()), 0),
            (Set::Admitted, Element::PortNet(ipv6, Protocol::Tcp, 80, "2001:db8::/64".parse().unwrap()), 0),
        ] {
            let request = element_request(ADD, set, &element, mark);
            let (parsed, parsed_mark) = parse_element(find_attribute(&request.body[NFGENMSG_BYTES..], 7)).unwrap();
            assert_eq!((normalize_element(set, parsed), parsed_mark), (element, mark));
        }
        let host: IpNet = "192.0.2.3/32".parse().unwrap();
        let listed = Element::PortIp(ipv4, Protocol::Tcp, 80, host.addr());
        assert_eq!(normalize_element(Set::Admitted, listed), Element::PortNet(ipv4, Protocol::Tcp, 80, host));
    }
}
