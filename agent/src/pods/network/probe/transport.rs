//! Tests the way to other nodes with echo requests to their tunnels' addresses, small and of full size.

use crate::packet::echo::{Echo, EchoSockets};
use crate::pods::network::plan::{MIN_IPV6_MTU, Plan, is_same_family};
use std::net::IpAddr;

const SMALL_BYTES: usize = 64;
/// One for each [`Request`] in each family.
const SEQUENCES_PER_TARGET: u16 = 6;

/// What a test of one node showed. Of several, the greatest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outcome {
    /// Every packet is answered.
    Passed,
    /// Not even its host answers.
    Silent,
    /// The node answers and finds no fault in itself, but its station does not answer this node's.
    PodsLost,
    /// Only a small packet is answered.
    FullSizeLost,
    /// The node answers, but not at this address in the network.
    Blocked,
}

/// The addresses at which a node is tested.
pub(super) struct Target {
    pub name: String,
    /// Its address outside the network.
    host: Option<IpAddr>,
    /// The first address of each of its ranges, which its tunnel device has, with the size of a full packet.
    tunnel_addresses: Vec<(IpAddr, usize)>,
    /// A reply is known by its sequence number alone. A tunnel's IPv6 address is also the anycast address of its bridge's
    /// subnet, and if the bridge is older than the tunnel, the kernel replies from another address.
    first_sequence: u16,
}

impl Target {
    /// `number` tells it from the other targets of a round.
    pub fn new(plan: &Plan, name: String, number: u16) -> Self {
        let first_sequence = number * SEQUENCES_PER_TARGET;
        let Some(peer) = plan.peers.get(&name) else {
            return Self { name, host: None, tunnel_addresses: Vec::new(), first_sequence };
        };
        let mut tunnel_addresses = Vec::new();
        for cidr in &peer.cidrs {
            // A family that this node lacks has no source address.
            if !plan.cidrs.iter().any(|own| is_same_family(own.addr(), cidr.addr())) {
                continue;
            }
            let mut bytes = plan.largest_packet(peer, cidr).min(plan.tunnel_mtu());
            // Of two nodes, the one whose MTU is too small for IPv6 tests whether fragments pass.
            if cidr.addr().is_ipv6() && peer.path_mtu == plan.path_mtu {
                bytes = bytes.max(MIN_IPV6_MTU);
            }
            tunnel_addresses.push((cidr.network(), bytes as usize));
        }
        Self { name, host: peer.address.filter(|_| !peer.has_ambiguous_address), tunnel_addresses, first_sequence }
    }

    pub fn tunnel_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.tunnel_addresses.iter().map(|(ip, _)| *ip)
    }

    pub fn send_requests(&self, sockets: &mut EchoSockets) {
        let mut send = |address, request: Request, bytes| {
            // A packet that cannot be sent is a packet lost.
            let _ = sockets.send_padded(Echo { address, sequence: self.sequence(address, request) }, bytes);
        };
        for (ip, full_bytes) in &self.tunnel_addresses {
            send(*ip, Request::Small, SMALL_BYTES);
            send(*ip, Request::FullSize, *full_bytes);
        }
        if let Some(ip) = self.host {
            send(ip, Request::Host, SMALL_BYTES);
        }
    }

    fn sequence(&self, address: IpAddr, request: Request) -> u16 {
        self.first_sequence + 2 * request as u16 + u16::from(address.is_ipv6())
    }

    /// Returns the greatest outcome among the node's addresses in the network.
    pub fn outcome(&self, replies: &[Echo]) -> Outcome {
        let answers = |ip, request| replies.iter().any(|reply| reply.sequence == self.sequence(ip, request));
        let is_up = self.host.is_some_and(|ip| answers(ip, Request::Host))
            || self.tunnel_addresses().any(|ip| answers(ip, Request::Small));
        let outcome_at = |ip: IpAddr| {
            if answers(ip, Request::FullSize) {
                Outcome::Passed
            } else if answers(ip, Request::Small) {
                Outcome::FullSizeLost
            } else if is_up {
                Outcome::Blocked
            } else {
                Outcome::Silent
            }
        };
        self.tunnel_addresses().map(outcome_at).max().unwrap_or(Outcome::Silent)
    }
}

/// The echo requests to one node.
#[derive(Clone, Copy)]
enum Request {
    Host,
    Small,
    FullSize,
}
