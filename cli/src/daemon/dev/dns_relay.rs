//! Relays DNS from port 53 inside the network namespace of `fairlead dev` to the server, which listens outside it.

use anyhow::Context as _;
use fairlead_agent::kernel::linux::in_namespace;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Where the relay listens. Not 127.0.0.1, so that the user's own processes can still bind that address's port 53.
pub const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 53)), 53);
/// Maximum number of UDP queries in flight, and separately of TCP connections.
const MAX_IN_FLIGHT: usize = 64;
/// Time limit for one UDP query or TCP connection.
const TIMEOUT: Duration = Duration::from_secs(5);
const MAX_DATAGRAM: usize = 65_535;

/// Starts relaying UDP and TCP until the runtime stops.
pub fn start(netns: &Path, server: SocketAddr) -> anyhow::Result<()> {
    let bind = || io::Result::Ok((std::net::UdpSocket::bind(ADDRESS)?, std::net::TcpListener::bind(ADDRESS)?));
    let (udp, tcp) = in_namespace(Some(netns), bind)?.with_context(|| format!("cannot listen for DNS on {ADDRESS}"))?;
    udp.set_nonblocking(true)?;
    tcp.set_nonblocking(true)?;
    tokio::spawn(relay_udp(Arc::new(UdpSocket::from_std(udp)?), server));
    tokio::spawn(relay_tcp(TcpListener::from_std(tcp)?, server));
    Ok(())
}

async fn relay_udp(socket: Arc<UdpSocket>, server: SocketAddr) {
    let limit = Arc::new(Semaphore::new(MAX_IN_FLIGHT));
    while let Ok(permit) = limit.clone().acquire_owned().await {
        let mut message = Vec::with_capacity(MAX_DATAGRAM);
        let Ok((_, client)) = socket.recv_buf_from(&mut message).await else { continue };
        let socket = socket.clone();
        tokio::spawn(timeout(TIMEOUT, async move {
            let _permit = permit;
            let wildcard: IpAddr =
                if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
            let upstream = UdpSocket::bind((wildcard, 0)).await?;
            upstream.connect(server).await?;
            upstream.send(&message).await?;
            message.clear();
            upstream.recv_buf(&mut message).await?;
            socket.send_to(&message, client).await
        }));
    }
}

async fn relay_tcp(listener: TcpListener, server: SocketAddr) {
    let limit = Arc::new(Semaphore::new(MAX_IN_FLIGHT));
    while let Ok(permit) = limit.clone().acquire_owned().await {
        let Ok((mut client, _)) = listener.accept().await else {
            // Out of file descriptors, for example: do not spin.
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        tokio::spawn(timeout(TIMEOUT, async move {
            let _permit = permit;
            tokio::io::copy_bidirectional(&mut client, &mut TcpStream::connect(server).await?).await
        }));
    }
}
