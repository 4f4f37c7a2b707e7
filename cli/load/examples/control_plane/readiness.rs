//! The time from the request that marks a pod ready to the first connection through its Service's ClusterIP.

use crate::rest::{Api, Request};
use crate::{Pace, milliseconds};
use anyhow::{Context as _, ensure};
use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrIn, connect, socket};
use std::net::{SocketAddrV4, TcpListener, TcpStream};
use std::os::fd::AsRawFd as _;
use std::time::{Duration, Instant};
use tokio::task::spawn_blocking;

/// Long enough for a proxy that is still writing its first rules.
const TIMEOUT: Duration = Duration::from_secs(300);
const MIN_INTERVAL: Duration = Duration::from_micros(200);
/// A Service counts as unreachable once a connection has not succeeded for this long.
const UNREACHABLE_AFTER: Duration = Duration::from_millis(20);

/// Measures a pod that is ready at the start, and leaves it ready.
pub async fn measure(
    api: &Api,
    [unready, ready]: &[Request; 2],
    service: SocketAddrV4,
    pod: SocketAddrV4,
    pace: Pace,
) -> anyhow::Result<serde_json::Value> {
    // The pod always listens, so only the rules decide whether a connection succeeds.
    let listener = TcpListener::bind(pod).with_context(|| format!("pod address {pod}"))?;
    std::thread::spawn(move || listener.incoming().for_each(drop));
    let mut connection = api.connect(0).await?;
    spawn_blocking(move || first_connection(service)).await??;
    let mut latencies = Vec::new();
    for index in 0..pace.changes {
        // Take turns, because a write through a follower takes longer than one to the leader.
        if api.servers.len() > 1 {
            connection = api.connect(index).await?;
        }
        unready.write(&mut connection).await?;
        spawn_blocking(move || wait_until_unreachable(service)).await??;
        pace.pause().await;
        ensure!(!connects(service, MIN_INTERVAL)?, "a connection succeeded although no endpoint is ready");
        let started = Instant::now();
        let connected = spawn_blocking(move || first_connection(service));
        ready.write(&mut connection).await?;
        latencies.push(milliseconds(connected.await?? - started));
        pace.pause().await;
    }
    Ok(serde_json::json!({"latencies_ms": latencies}))
}

/// Opens a connection, and returns whether it is established at once or after `wait`.
fn connects(service: SocketAddrV4, wait: Duration) -> anyhow::Result<bool> {
    let socket = socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_NONBLOCK, None)?;
    let started = matches!(connect(socket.as_raw_fd(), &SockaddrIn::from(service)), Ok(()) | Err(Errno::EINPROGRESS));
    let stream = TcpStream::from(socket);
    if started && stream.peer_addr().is_ok() {
        return Ok(true);
    }
    std::thread::sleep(wait);
    Ok(started && stream.peer_addr().is_ok())
}

/// Attempts take CPU from the programs under test, so their interval is 1% of the time waited so far.
fn interval(started: Instant) -> anyhow::Result<Duration> {
    ensure!(started.elapsed() < TIMEOUT, "the change did not take effect within {TIMEOUT:?}");
    Ok(MIN_INTERVAL.max(started.elapsed() / 100))
}

fn first_connection(service: SocketAddrV4) -> anyhow::Result<Instant> {
    let started = Instant::now();
    while !connects(service, interval(started)?)? {}
    Ok(Instant::now())
}

fn wait_until_unreachable(service: SocketAddrV4) -> anyhow::Result<()> {
    let started = Instant::now();
    while connects(service, UNREACHABLE_AFTER)? {
        std::thread::sleep(interval(started)?.max(UNREACHABLE_AFTER / 4));
    }
    Ok(())
}
