//! The connection workload: nodes continuously connect through a ClusterIP to the pods behind it. No connection may
//! fail, whatever happens to servers and agents.

use super::RunContext;
use crate::cluster::{Cluster, POD_PORT};
use crate::hosts::{Host, pod_address};
use anyhow::{Context as _, ensure};
use fairlead_proto::lock::MutexExt as _;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::workload::dataplane::*;

/// Timeout for connecting, and for each read.
const IO_TIMEOUT: Duration = Duration::from_secs(2);
/// How long one connection may keep a pod from accepting others.
const MAX_STALL: Duration = Duration::from_millis(20);
/// Maximum number of failure messages to retain.
const MAX_FAILURE_MESSAGES: usize = 20;

/// The results of the connection workload.
#[derive(Default)]
pub struct ConnectionStats {
    /// Number of connections that got a response from a pod.
    pub answered: AtomicU64,
    /// Number of connections that failed.
    pub failed: AtomicU64,
    /// The first failures, each with its time, node and error.
    pub failures: Mutex<Vec<String>>,
    /// Per node, the flag that stops its pod.
    pod_stop_flags: Mutex<BTreeMap<u8, Arc<AtomicBool>>>,
}

/// Starts a thread that acts as a node's pod and responds to each connection with the node's number.
///
/// # Errors
/// Fails if the pod's address cannot be added, the namespace cannot be entered, or the port cannot be bound.
pub fn start_pod(context: &Arc<RunContext>, agent: u8, generation: u8) -> anyhow::Result<()> {
    let address = pod_address(agent, generation);
    context.cluster.hosts.exec(Host::Agent(agent), &format!("ip addr replace {address}/32 dev lo"))?;
    let (thread_context, (ready_sender, ready_receiver)) = (context.clone(), std::sync::mpsc::channel());
    let stop_flag = Arc::new(AtomicBool::new(false));
    context.connections.pod_stop_flags.locked().insert(agent, stop_flag.clone());
    std::thread::spawn(move || {
        let listening = thread_context.cluster.hosts.enter(Host::Agent(agent)).and_then(|()| {
            let listener = TcpListener::bind((address, POD_PORT))?;
            listener.set_nonblocking(true)?;
            Ok(listener)
        });
        let listener = match listening {
            Ok(listener) => listener,
            Err(error) => return drop(ready_sender.send(Err(error))),
        };
        let _ = ready_sender.send(Ok(()));
        while !thread_context.is_stopped() {
            match listener.accept() {
                Ok((stream, _)) => serve_without_stalling(stream, agent),
                // Stop only once the accept queue is empty, so that established connections get a response.
                Err(error) if error.kind() == ErrorKind::WouldBlock && stop_flag.load(Ordering::Acquire) => return,
                Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::sleep(Duration::from_micros(300)),
                Err(_) => {}
            }
        }
    });
    ready_receiver.recv()?
}

/// Stops a node's pod, so that new connections to it are refused.
pub fn stop_pod(context: &RunContext, agent: u8) {
    if let Some(stop_flag) = context.connections.pod_stop_flags.locked().remove(&agent) {
        stop_flag.store(true, Ordering::Release);
    }
}

/// Serves a connection, on another thread if its request is late. Servers and agents check pods with connections that
/// send nothing, and a fault can keep one of those open.
fn serve_without_stalling(stream: TcpStream, agent: u8) {
    if serve_connection(&stream, agent, MAX_STALL).is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
        std::thread::spawn(move || serve_connection(&stream, agent, IO_TIMEOUT));
    }
}

fn serve_connection(mut stream: &TcpStream, agent: u8, timeout: Duration) -> std::io::Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.read_exact(&mut [0])?;
    stream.write_all(&[agent])
}

/// Spawns a thread on a node that makes one connection after another to `vip`.
pub fn spawn_client(context: &Arc<RunContext>, agent: u8, vip: IpAddr) {
    let context = context.clone();
    std::thread::spawn(move || {
        if let Err(error) = context.cluster.hosts.enter(Host::Agent(agent)) {
            return context.connections.failures.locked().push(format!("a{agent}: {error}"));
        }
        while !context.is_stopped() {
            match connect_once(SocketAddr::new(vip, 80)) {
                Ok(()) => drop(context.connections.answered.fetch_add(1, Ordering::Relaxed)),
                // The pods stop when the run does, so this failure is expected.
                Err(_) if context.is_stopped() => return,
                Err(error) => {
                    context.connections.failed.fetch_add(1, Ordering::Relaxed);
                    let mut failures = context.connections.failures.locked();
                    if failures.len() < MAX_FAILURE_MESSAGES {
                        failures
                            .push(format!("{:.3} s, from a{agent}: {error:#}", context.begun.elapsed().as_secs_f64()));
                    }
                }
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    });
}

/// Connects, sends one byte and reads the one-byte response.
pub(super) fn connect_once(vip: SocketAddr) -> anyhow::Result<()> {
    let mut stream = TcpStream::connect_timeout(&vip, IO_TIMEOUT).context("connecting")?;
    let local_address = stream.local_addr()?;
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.write_all(&[0]).with_context(|| format!("sending the request from {local_address}"))?;
    stream.read_exact(&mut [0]).with_context(|| format!("waiting for the response on {local_address}"))
}

/// Returns the IPv4 addresses that appear in a node's nftables table for Services.
pub(crate) async fn addresses_in_rules(cluster: &Cluster, host: Host) -> anyhow::Result<BTreeSet<Ipv4Addr>> {
    let mut command = tokio::process::Command::from(cluster.hosts.command(host, "nft"));
    // `nft` starts again after every change, so on a busy node it may never finish listing all tables.
    let output = command.args(["list", "table", "ip", "fairlead"]).output().await?;
    ensure!(output.status.success(), "nft: {}", String::from_utf8_lossy(&output.stderr).trim());
    let rules = String::from_utf8_lossy(&output.stdout);
    let words = rules.split(|letter: char| !letter.is_ascii_digit() && letter != '.');
    Ok(words.filter_map(|word| word.parse().ok()).collect())
}
