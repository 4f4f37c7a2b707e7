//! Measures what network paths cost, for `deploy/bench/control_plane/data_path_row.py`.
//!
//! One thread plays the client and the backend, each in its network namespace, so that the time is the kernel's work and
//! not that of scheduling. The paths take short turns, which exposes them all to the same noise.

use anyhow::Context as _;
use clap::Parser;
use nix::sched::{CloneFlags, setns};
use nix::sys::socket::{setsockopt, sockopt};
use serde::Deserialize;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

/// The operations in one turn.
const CONNECTIONS: u32 = 40;
const ROUND_TRIPS: u32 = 200;
const BLOCKS: u32 = 60;
const BLOCK_BYTES: usize = 64 * 1_024;
/// Ends a blocked `accept`, read or write.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Read a JSON array of paths, and print for each one the microseconds of a connection, a round trip and 64 KiB per turn.
#[derive(Parser)]
struct Args {
    /// Number of turns of each path
    #[arg(long)]
    turns: usize,
}

#[derive(Deserialize)]
struct Path {
    /// The names of the network namespaces.
    client: String,
    backend: String,
    /// The backend's port.
    port: u16,
    /// The client connects to these in turn.
    destinations: Vec<SocketAddr>,
}

fn enter(namespace: &str) -> anyhow::Result<()> {
    let file = File::open(format!("/run/netns/{namespace}")).with_context(|| format!("namespace {namespace}"))?;
    Ok(setns(file, CloneFlags::CLONE_NEWNET)?)
}

/// Both ends of a connection, which ends with a reset so that no socket lingers.
struct Connection {
    client: TcpStream,
    backend: TcpStream,
}

impl Connection {
    fn open(destination: SocketAddr, listener: &TcpListener) -> anyhow::Result<Self> {
        let mut client = TcpStream::connect(destination).with_context(|| format!("connecting to {destination}"))?;
        setsockopt(&client, sockopt::Linger, &nix::libc::linger { l_onoff: 1, l_linger: 0 })?;
        client.write_all(&[0])?;
        loop {
            let (mut backend, _) = listener.accept().with_context(|| format!("accepting from {destination}"))?;
            // An agent's probe sends nothing.
            if backend.read_exact(&mut [0]).is_ok() {
                return Ok(Self { client, backend });
            }
        }
    }

    fn request(&mut self) -> std::io::Result<()> {
        self.client.write_all(&[0])?;
        self.backend.read_exact(&mut [0])
    }

    fn respond(&mut self, buffer: &mut [u8]) -> std::io::Result<()> {
        self.backend.write_all(buffer)?;
        self.client.read_exact(buffer)
    }
}

fn listen(path: &Path) -> anyhow::Result<TcpListener> {
    enter(&path.backend)?;
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, path.port))?;
    // Accepted sockets inherit these.
    setsockopt(&listener, sockopt::TcpNoDelay, &true)?;
    setsockopt(&listener, sockopt::SndBufForce, &(16 * BLOCK_BYTES))?;
    setsockopt(&listener, sockopt::ReceiveTimeout, &nix::sys::time::TimeVal::new(TIMEOUT.as_secs().try_into()?, 0))?;
    Ok(listener)
}

fn micros_each(count: u32, mut operation: impl FnMut() -> anyhow::Result<()>) -> anyhow::Result<f64> {
    let started = Instant::now();
    (0..count).try_for_each(|_| operation())?;
    Ok(started.elapsed().as_secs_f64() * 1e6 / f64::from(count))
}

fn take_turn(path: &Path, listener: &TcpListener) -> anyhow::Result<[f64; 3]> {
    enter(&path.client)?;
    let mut destinations = path.destinations.iter().cycle();
    let mut open = || Connection::open(*destinations.next().context("a path has no destination")?, listener);
    let connection = micros_each(CONNECTIONS, || Ok(open()?.respond(&mut [0])?))?;
    let (mut kept, mut block) = (open()?, vec![0; BLOCK_BYTES]);
    kept.client.set_nodelay(true)?;
    kept.client.set_read_timeout(Some(TIMEOUT))?;
    let round_trip = micros_each(ROUND_TRIPS, || Ok(kept.request().and_then(|()| kept.respond(&mut [0]))?))?;
    // The first blocks are slow, until the congestion window has grown.
    micros_each(BLOCKS / 4, || Ok(kept.respond(&mut block)?))?;
    Ok([connection, round_trip, micros_each(BLOCKS, || Ok(kept.respond(&mut block)?))?])
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let paths: Vec<Path> = serde_json::from_reader(std::io::stdin())?;
    let listeners = paths.iter().map(listen).collect::<anyhow::Result<Vec<_>>>()?;
    let mut results = vec![Vec::new(); paths.len()];
    for turn in 0..args.turns {
        // Each path has every position in the order equally often.
        for index in (0..paths.len()).map(|index| (index + turn) % paths.len()) {
            results[index].push(take_turn(&paths[index], &listeners[index])?);
        }
    }
    println!("{}", serde_json::to_string(&results)?);
    Ok(())
}
