//! The connection workload: nodes continuously connect through a ClusterIP to the pods behind it. No connection may
//! fail, whatever happens to servers and agents.

use super::Stage;
use crate::cluster::{POD_PORT, lock};
use crate::hosts::{Host, pod_address};
use anyhow::Context as _;
use std::collections::BTreeMap;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Timeout for connecting, and for each read.
const PATIENCE: Duration = Duration::from_secs(2);
/// Maximum number of failure messages to retain.
const KEPT: usize = 20;

/// The results of the connection workload.
#[derive(Default)]
pub struct Connections {
    /// Number of connections that got a response from a pod.
    pub answered: AtomicU64,
    /// Number of connections that failed.
    pub failed: AtomicU64,
    /// The first failures, each with its time, node and error.
    pub failures: Mutex<Vec<String>>,
    /// Per node, the flag that stops its pod.
    pods: Mutex<BTreeMap<u8, Arc<AtomicBool>>>,
}

/// Starts a thread that acts as a node's pod and responds to each connection with the node's number.
///
/// # Errors
/// Fails if the pod's address cannot be added, the namespace cannot be entered, or the port cannot be bound.
pub fn begin_pod(stage: &Arc<Stage>, (agent, generation): (u8, u8)) -> anyhow::Result<()> {
    let address = pod_address(agent, generation);
    stage.cluster.hosts.exec(Host::Agent(agent), &format!("ip addr replace {address}/32 dev lo"))?;
    let (inside, (ready, opened)) = (stage.clone(), std::sync::mpsc::channel());
    let over = Arc::new(AtomicBool::new(false));
    lock(&stage.connections.pods).insert(agent, over.clone());
    std::thread::spawn(move || {
        let listening = inside.cluster.hosts.enter(Host::Agent(agent)).and_then(|()| {
            let listener = TcpListener::bind((address, POD_PORT))?;
            listener.set_nonblocking(true)?;
            Ok(listener)
        });
        let listener = match listening {
            Ok(listener) => listener,
            Err(error) => return drop(ready.send(Err(error))),
        };
        let _ = ready.send(Ok(()));
        while !inside.is_stopped() {
            match listener.accept() {
                Ok((stream, _)) => drop(answer(stream, agent)),
                // Stop only once the accept queue is empty, so that established connections get a response.
                Err(error) if error.kind() == ErrorKind::WouldBlock && over.load(Ordering::Acquire) => return,
                Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::sleep(Duration::from_micros(300)),
                Err(_) => {}
            }
        }
    });
    opened.recv()?
}

/// Stops a node's pod, so that new connections to it are refused.
pub fn end_pod(stage: &Stage, agent: u8) {
    if let Some(over) = lock(&stage.connections.pods).remove(&agent) {
        over.store(true, Ordering::Release);
    }
}

fn answer(mut stream: TcpStream, agent: u8) -> std::io::Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.read_exact(&mut [0])?;
    stream.write_all(&[agent])
}

/// Spawns a thread on a node that makes one connection after another to `vip`.
pub fn connect_on(stage: &Arc<Stage>, (agent, vip): (u8, IpAddr)) {
    let stage = stage.clone();
    std::thread::spawn(move || {
        if let Err(error) = stage.cluster.hosts.enter(Host::Agent(agent)) {
            return lock(&stage.connections.failures).push(format!("a{agent}: {error}"));
        }
        while !stage.is_stopped() {
            match once(SocketAddr::new(vip, 80)) {
                Ok(()) => drop(stage.connections.answered.fetch_add(1, Ordering::Relaxed)),
                // The pods stop when the run does, so this failure is expected.
                Err(_) if stage.is_stopped() => return,
                Err(error) => {
                    stage.connections.failed.fetch_add(1, Ordering::Relaxed);
                    let mut failures = lock(&stage.connections.failures);
                    if failures.len() < KEPT {
                        failures
                            .push(format!("{:.3} s, from a{agent}: {error:#}", stage.begun.elapsed().as_secs_f64()));
                    }
                }
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    });
}

/// Connects, sends one byte and reads the one-byte response.
fn once(vip: SocketAddr) -> anyhow::Result<()> {
    let mut stream = TcpStream::connect_timeout(&vip, PATIENCE).context("connecting")?;
    let from = stream.local_addr()?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.write_all(&[0]).with_context(|| format!("sending the request from {from}"))?;
    stream.read_exact(&mut [0]).with_context(|| format!("waiting for the response on {from}"))
}
