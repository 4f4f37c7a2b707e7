//! Sends one question to one upstream: over UDP, then without EDNS or over TCP if the response calls for it.
//!
//! UDP uses a connected socket instead of hickory's `UdpClientStream`, which sees no ICMP errors, ignores a FORMERR
//! that lacks the question, and opens a further socket for each retransmission.

use super::question::{Question, Resolved};
use super::wire::{self, Response};
use futures::StreamExt as _;
use hickory_net::DnsStreamHandle as _;
use hickory_net::runtime::TokioRuntimeProvider;
use hickory_net::tcp::TcpClientStream;
use hickory_proto::op::SerialMessage;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;
use tokio::net::UdpSocket;

/// Larger than the size that we offer, because some servers exceed it.
const RECEIVE_BUFFER_BYTES: usize = 4096;

/// Asks `address` over UDP until it responds, from a new socket with a random port and ID. The caller sets the timeout.
pub(super) async fn over_udp(
    address: SocketAddr,
    question: &Question,
    use_edns: bool,
    retransmit_interval: Duration,
) -> io::Result<Response> {
    let id: u16 = rand::random();
    let query = wire::encode_query(id, question, use_edns).ok_or(io::ErrorKind::InvalidInput)?;
    let any = if address.is_ipv4() { IpAddr::V4(Ipv4Addr::UNSPECIFIED) } else { IpAddr::V6(Ipv6Addr::UNSPECIFIED) };
    // Linux picks the port at random. Once connected, the socket receives only from `address`.
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    socket.connect(address).await?;
    loop {
        socket.send(&query).await?;
        if let Ok(result) = tokio::time::timeout(retransmit_interval, receive(&socket, address, id, question)).await {
            return result;
        }
    }
}

async fn receive(socket: &UdpSocket, address: SocketAddr, id: u16, question: &Question) -> io::Result<Response> {
    let mut buffer = vec![0; RECEIVE_BUFFER_BYTES];
    loop {
        let (length, source) = socket.recv_from(&mut buffer).await?;
        // A datagram from elsewhere can have arrived before the socket was connected.
        if (source.ip(), source.port()) == (address.ip(), address.port())
            && let Some(response) = wire::decode_response(id, question, &buffer[..length])
        {
            return Ok(response);
        }
    }
}

async fn over_tcp(address: SocketAddr, question: &Question, use_edns: bool) -> Option<Response> {
    let id: u16 = rand::random();
    let query = wire::encode_query(id, question, use_edns)?;
    let (connecting, mut sender) = TcpClientStream::new(address, None, None, TokioRuntimeProvider::new());
    let mut stream = connecting.await.ok()?;
    sender.send(SerialMessage::new(query, address)).ok()?;
    let message = stream.next().await?.ok()?;
    wire::decode_response(id, question, message.bytes())
}

/// Turns the response to a UDP query with EDNS into a complete one, asking again if necessary. Returns `None` if the
/// upstream has none to give. The caller sets the timeout.
pub(super) async fn complete(
    address: SocketAddr,
    question: &Question,
    mut response: Response,
    retransmit_interval: Duration,
) -> Option<Resolved> {
    let use_edns = response != Response::NotUnderstood;
    if !use_edns {
        response = over_udp(address, question, false, retransmit_interval).await.ok()?;
    }
    if response == Response::Incomplete {
        response = over_tcp(address, question, use_edns).await?;
    }
    match response {
        Response::Complete(resolved) => Some(resolved),
        Response::Incomplete | Response::NotUnderstood | Response::Rejected => None,
    }
}
