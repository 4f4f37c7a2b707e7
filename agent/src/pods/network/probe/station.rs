//! The agent's stand-in for a container: a port of the pods' bridge, behind which the agent itself speaks Ethernet.
//!
//! A real container would need a network namespace, which the agent may not create. Both ends of the link are therefore
//! the host's. The outer one has no address and receives only frames for [`MAC`], which the host's own stack ignores.
//!
//! Invariant: the station has no address that a container has. It gives one up as soon as an engine hands it out.

use super::TCP_PORT;
use crate::kernel::linux::rtnetlink::requests;
use crate::kernel::linux::{RouteSocket, guest_ports, sysctl};
use crate::kernel::snapshot::{NeighborEntry, NeighborTable, PROBE_DEVICE, PROBE_PORT};
use crate::packet::ethernet::{ETHERTYPE_IPV4, ETHERTYPE_IPV6, Frame};
use crate::packet::socket::{self, Egress, PacketSocket};
use crate::packet::{Mac, ip, neighbor, tcp};
use crate::packet_path::headers::{CAUGHT_PROBE_SEQUENCE, PROBE_WINDOW};
use crate::pods::network::bridges::Bridge;
use crate::pods::network::plan::is_same_family;
use ipnet::IpNet;
use nix::errno::Errno;
use std::io;
use std::net::{IpAddr, SocketAddr};

/// A locally administered address that no engine generates.
const MAC: Mac = [0x02, 0xfa, 0x11, 0x00, 0x00, 0x01];
const HOP_LIMIT: u8 = 64;
/// This much of a frame is read, which is enough for its headers.
const READ_BYTES: usize = 128;

/// The station's place in one of the bridge's subnets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Lease {
    pub address: IpAddr,
    pub gateway: IpAddr,
}

/// What the station has received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Heard {
    /// The answer to an ARP or NDP request for this address.
    Neighbor(IpAddr),
    /// A SYN from this address, which has been answered.
    Syn(IpAddr),
    /// A reset from this address.
    Reset(IpAddr),
}

pub(super) struct Station {
    socket: PacketSocket,
    egress: Egress,
    port: u32,
    bridge: Bridge,
    pub leases: Vec<Lease>,
}

/// Removes the link, if it exists.
pub(super) fn remove_link() -> io::Result<()> {
    RouteSocket::open()?.delete(&requests::delete_link(PROBE_PORT))
}

impl Station {
    /// Attaches a new link to the bridge.
    pub fn attach(bridge: &Bridge) -> io::Result<Self> {
        let mut routes = RouteSocket::open()?;
        let leases = choose_leases(bridge, &mut routes)?;
        routes.delete(&requests::delete_link(PROBE_PORT))?;
        // A bridge takes the lowest MTU of its ports.
        routes.apply(&requests::add_bridge_port(PROBE_PORT, PROBE_DEVICE, bridge.index, bridge.mtu))?;
        let port = routes.link(PROBE_PORT)?.ok_or(Errno::ENODEV)?.index;
        let device = routes.link(PROBE_DEVICE)?.ok_or(Errno::ENODEV)?.index;
        routes.apply(&requests::stop_flooding(port))?;
        for (name, index) in [(PROBE_PORT, port), (PROBE_DEVICE, device)] {
            // The setting is missing on a host without IPv6.
            let _ = sysctl::write(&format!("ipv6/conf/{name}/disable_ipv6"), 1);
            routes.apply(&requests::set_up_with_mtu(index, bridge.mtu))?;
        }
        let egress = *socket::read_egresses()?.get(&device).ok_or(Errno::ENODEV)?;
        Ok(Self { socket: PacketSocket::open_on(&egress)?, egress, port, bridge: bridge.clone(), leases })
    }

    /// Follows the bridge's containers. Returns `false` if the link has to be attached again.
    pub fn update(&mut self, bridge: &Bridge) -> io::Result<bool> {
        let mut routes = RouteSocket::open()?;
        let port = routes.link(PROBE_PORT)?.filter(|port| port.index == self.port);
        let is_intact = port.is_some_and(|port| port.value.master == bridge.index && port.value.is_up);
        if !is_intact || bridge.mtu != self.bridge.mtu {
            return Ok(false);
        }
        let leases = choose_leases(bridge, &mut routes)?;
        for lease in self.leases.iter().filter(|lease| !leases.contains(lease)) {
            // The host would go on sending the new container's packets here.
            let entry = NeighborEntry { ip: lease.address, mac: MAC };
            routes.delete(&requests::delete_neighbor(bridge.index, NeighborTable::Resolution, entry))?;
        }
        self.leases = leases;
        self.bridge = bridge.clone();
        Ok(true)
    }

    /// Returns the lease in the family of `ip`.
    pub fn lease_for(&self, ip: IpAddr) -> Option<Lease> {
        self.leases.iter().copied().find(|lease| is_same_family(lease.address, ip))
    }

    /// Asks for the gateway's Ethernet address, from which the host also learns the station's.
    pub fn ask_for_gateway(&self, lease: Lease) {
        // The containers need not see this.
        self.send(&neighbor::unicast(neighbor::request(MAC, lease.address, lease.gateway), self.bridge.mac));
    }

    /// Sends a SYN that another node answers.
    pub fn send_syn(&self, destination: IpAddr, source_port: u16) {
        self.send_segment(destination, HOP_LIMIT, syn(source_port, TCP_PORT, rand::random()));
    }

    /// Sends a SYN that the catcher ends. Should it be missing, the packet expires at the first router.
    pub fn send_syn_to_catcher(&self, destination: SocketAddr, source_port: u16) {
        self.send_segment(destination.ip(), 2, syn(source_port, destination.port(), CAUGHT_PROBE_SEQUENCE));
    }

    /// Waits for the next frame that tells something, and answers those that a container would. Cancel safe.
    pub async fn receive(&self) -> io::Result<Heard> {
        let mut buffer = [0; READ_BYTES];
        loop {
            let length = self.socket.receive(&mut buffer).await?.length;
            if let Some(heard) = self.handle(&buffer[..length]) {
                return Ok(heard);
            }
        }
    }

    fn handle(&self, bytes: &[u8]) -> Option<Heard> {
        let frame = Frame::parse(bytes).filter(|frame| frame.destination == MAC)?;
        if let Some(message) = neighbor::parse(bytes) {
            let is_own = |query: &neighbor::Query| self.leases.iter().any(|lease| lease.address == query.target());
            if let Some(query) = message.query.filter(is_own) {
                self.send(&neighbor::reply(MAC, message.sender, query));
            }
            return message.claimed.filter(|_| message.is_answer).map(Heard::Neighbor);
        }
        let (source, header) = parse_segment(frame)?;
        if header.flags & tcp::RST != 0 && header.source_port == TCP_PORT {
            return Some(Heard::Reset(source));
        }
        if header.flags != tcp::SYN || header.destination_port != TCP_PORT {
            return None;
        }
        let reset = tcp::Header {
            source_port: TCP_PORT,
            destination_port: header.source_port,
            sequence: 0,
            acknowledged: header.sequence.wrapping_add(1),
            flags: tcp::RST | tcp::ACK,
            window: 0,
            max_segment_size: None,
        };
        self.send_segment(source, HOP_LIMIT, reset);
        Some(Heard::Syn(source))
    }

    fn send_segment(&self, destination: IpAddr, hop_limit: u8, header: tcp::Header) {
        let Some(Lease { address: source, .. }) = self.lease_for(destination) else { return };
        let packet = ip::Header { source, destination, protocol: ip::TCP, hop_limit };
        let payload = packet.encode(&header.encode(source, destination));
        let ethertype = ip::ethertype(source);
        self.send(&Frame { destination: self.bridge.mac, source: MAC, ethertype, payload: &payload }.encode());
    }

    fn send(&self, frame: &[u8]) {
        // A frame that cannot be sent is a frame lost.
        let _ = self.socket.send(&self.egress, frame);
    }
}

/// Returns a SYN that outlier detection ignores. Without options, it is no path probe either.
pub(super) fn syn(source_port: u16, destination_port: u16, sequence: u32) -> tcp::Header {
    let (flags, window) = (tcp::SYN, PROBE_WINDOW);
    tcp::Header { source_port, destination_port, sequence, acknowledged: 0, flags, window, max_segment_size: None }
}

/// Returns the source address and the header of a TCP segment.
fn parse_segment(frame: Frame<'_>) -> Option<(IpAddr, tcp::Header)> {
    let (source, protocol, segment) = match frame.ethertype {
        ETHERTYPE_IPV4 => ip::V4Packet::parse(frame.payload).map(|it| (it.source.into(), it.protocol, it.payload))?,
        ETHERTYPE_IPV6 => ip::V6Packet::parse(frame.payload).map(|it| (it.source.into(), it.protocol, it.payload))?,
        _ => return None,
    };
    Some((source, tcp::Header::parse(segment).filter(|_| protocol == ip::TCP)?))
}

/// Returns a lease in each family in which the bridge has a free address.
fn choose_leases(bridge: &Bridge, routes: &mut RouteSocket) -> io::Result<Vec<Lease>> {
    let used = guest_ports::by_address(routes)?;
    let mut leases: Vec<Lease> = Vec::new();
    for subnet in &bridge.subnets {
        if !leases.iter().any(|lease| is_same_family(lease.address, subnet.addr())) {
            leases.extend(last_free(*subnet, |ip| used.contains_key(&ip)));
        }
    }
    Ok(leases)
}

/// Engines hand out addresses from the start of a subnet. `subnet` has the gateway's address. Pure.
fn last_free(subnet: IpNet, is_used: impl Fn(IpAddr) -> bool) -> Option<Lease> {
    let gateway = subnet.addr();
    // The tunnel has the first address.
    let is_free = |ip: &IpAddr| *ip != gateway && *ip != subnet.network() && !is_used(*ip);
    let address = subnet.hosts().rev().find(is_free)?;
    Some(Lease { address, gateway })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn takes_the_last_address_that_no_container_has() {
        let chosen = |subnet: &str, used: &[&str]| {
            let lease = last_free(subnet.parse().unwrap(), |ip| used.contains(&ip.to_string().as_str()));
            lease.map(|lease| lease.address.to_string())
        };
        assert_eq!(chosen("10.244.1.1/24", &[]).unwrap(), "10.244.1.254");
        assert_eq!(chosen("10.244.1.254/24", &["10.244.1.253"]).unwrap(), "10.244.1.252");
        assert_eq!(chosen("10.244.1.1/30", &["10.244.1.2"]), None);
        assert_eq!(chosen("fd00::1/64", &[]).unwrap(), "fd00::ffff:ffff:ffff:ffff");
    }

    proptest::proptest! {
        #[test]
        fn any_packet_is_parsed_without_a_panic(is_ipv6: bool, payload: Vec<u8>) {
            let ethertype = if is_ipv6 { ETHERTYPE_IPV6 } else { ETHERTYPE_IPV4 };
            let parsed = parse_segment(Frame { destination: MAC, source: MAC, ethertype, payload: &payload });
            proptest::prop_assert!(parsed.is_none() || payload.len() >= ip::V4_HEADER_BYTES + tcp::HEADER_BYTES);
        }
    }
}
