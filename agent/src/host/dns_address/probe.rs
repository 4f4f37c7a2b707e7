//! Sends a query to the node-local address, and asks conntrack where it went.
//!
//! An answer alone would prove nothing: without the rules, another DNS server on the host may give it.

use crate::host::dns_address::rules::{FRONTEND, LISTENER};
use crate::kernel::linux::{ConntrackSocket, FlowTuple};
use crate::plan::service::Protocol;
use std::io;
use std::net::UdpSocket;

/// `health.fairlead. CH TXT`, which the listener refuses at once and leaves out of its metrics.
const QUERY: &[u8] = b"\0\0\0\0\0\x01\0\0\0\0\0\0\x06health\x08fairlead\0\0\x10\0\x03";

/// Probes the network namespace of the calling thread. No call waits for an answer.
#[derive(Default)]
pub struct Probe {
    /// Kept open, because closing a netfilter socket can delay nftables transactions.
    conntrack: Option<ConntrackSocket>,
    /// The socket of the last query, if that was translated.
    pending: Option<UdpSocket>,
    unanswered: u32,
}

impl Probe {
    /// Sends a query, and fails unless it was translated to the listener.
    pub fn send(&mut self) -> io::Result<()> {
        if let Some(previous) = self.pending.take() {
            let is_answered = previous.recv(&mut [0; 1]).is_ok();
            self.unanswered = if is_answered { 0 } else { self.unanswered.saturating_add(1) };
        }
        // A new socket, since only the first packet of a flow passes the NAT rules. With this source address, the query
        // cannot be sent once the host has lost the address.
        let socket = UdpSocket::bind((FRONTEND.ip(), 0))?;
        socket.set_nonblocking(true)?;
        socket.connect(FRONTEND)?;
        socket.send(QUERY)?;
        let flow = FlowTuple { protocol: Protocol::Udp, from: socket.local_addr()?, to: FRONTEND };
        let mut conntrack = self.conntrack.take().map_or_else(ConntrackSocket::open, Ok)?;
        let destination = conntrack.reply_source(&flow)?;
        self.conntrack = Some(conntrack);
        // If only the answer is tracked, its entry is found in the opposite direction.
        match destination.filter(|address| *address != flow.from) {
            Some(address) if address == LISTENER => {
                self.pending = Some(socket);
                Ok(())
            }
            Some(address) => Err(io::Error::other(format!("it was delivered to {address}"))),
            None => Err(io::Error::other("conntrack does not track it")),
        }
    }

    /// Returns how many translated queries in a row had no answer by the time of the next one.
    pub fn unanswered(&self) -> u32 {
        self.unanswered
    }
}
