//! Hooks for replacing the operating system's network with a simulated one, so that servers, agents and clients can run
//! on one thread with one clock (`jepsen/src/simulation`). Available only in builds with debug assertions.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::OnceLock;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinHandle;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::simulation::*;

/// A bidirectional byte stream: one connection.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// A boxed future that resolves to an IO result.
pub type IoFuture<'a, T> = Pin<Box<dyn Future<Output = io::Result<T>> + Send + 'a>>;

/// A simulated TCP listener.
pub trait Port: Send + Sync {
    /// Accepts the next connection and returns it with the peer's address.
    fn accept(&self) -> IoFuture<'_, (Box<dyn Duplex>, SocketAddr)>;
    /// Returns the local address.
    fn address(&self) -> SocketAddr;
}

/// A simulated network, as seen from the calling host.
pub trait Network: Send + Sync {
    /// Listens on a port.
    fn listen(&self, address: SocketAddr) -> IoFuture<'_, Box<dyn Port>>;
    /// Connects to a host's port.
    fn connect(&self, host: String, port: u16) -> IoFuture<'_, Box<dyn Duplex>>;
}

static NETWORK: OnceLock<Box<dyn Network>> = OnceLock::new();

/// Installs `network` for the rest of the process's lifetime. Later calls have no effect.
pub fn install(network: impl Network + 'static) {
    let _ = NETWORK.set(Box::new(network));
}

/// Returns the simulated network, if one is installed.
#[must_use]
pub fn network() -> Option<&'static dyn Network> {
    if cfg!(debug_assertions) { NETWORK.get().map(|network| &**network) } else { None }
}

/// Runs blocking or long-running work on tokio's blocking pool. A simulation is single-threaded, so there the work runs
/// as an ordinary task.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    spawn_boxed(Box::new(work))
}

/// With boxed work, tokio's code for a task is compiled for each type of result instead of for each caller.
fn spawn_boxed<T: Send + 'static>(work: Box<dyn FnOnce() -> T + Send>) -> JoinHandle<T> {
    if is_enabled() { tokio::spawn(async move { work() }) } else { tokio::task::spawn_blocking(work) }
}

/// Returns whether this process is running a simulation, in which case it must behave deterministically.
#[must_use]
pub fn is_enabled() -> bool {
    network().is_some()
}
