//! Lets commands find a running `fairlead dev` without any configuration.
//!
//! The process listens on an abstract Unix socket named after its user. Such a socket belongs to one network namespace, like
//! the loopback ports that it announces, and disappears with the process, so the answer is never stale.

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use nix::unistd::geteuid;
use serde::{Deserialize, Serialize};
use std::io::{self, Read as _, Write as _};
use std::net::SocketAddr;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{self, UnixListener, UnixStream};
use std::path::PathBuf;
use std::time::Duration;

/// How long a client waits for an instance that is suspended.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Size limit of an announcement.
const MAX_BYTES: u64 = 4096;

/// A running `fairlead dev`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Instance {
    /// The plaintext address of the gRPC API.
    pub server: SocketAddr,
    /// The network namespace of the data plane, if the instance created one.
    pub netns: Option<PathBuf>,
}

fn socket_address(uid: u32) -> io::Result<net::SocketAddr> {
    net::SocketAddr::from_abstract_name(format!("fairlead-dev-{uid}"))
}

/// Announces an instance until the process exits.
///
/// # Errors
/// Fails if the same user has already announced another instance.
pub fn announce(instance: &Instance) -> io::Result<()> {
    let announcement = serde_json::to_vec(instance)?;
    let listener = UnixListener::bind_addr(&socket_address(geteuid().as_raw())?)?;
    std::thread::Builder::new().name("discovery".into()).spawn(move || {
        for mut client in listener.incoming().flatten() {
            // The announcement fits into the socket buffer, so a client that does not read cannot block this thread.
            let _ = client.write_all(&announcement);
        }
    })?;
    Ok(())
}

/// Returns this user's instance, or else root's, which is where `sudo fairlead dev` runs.
pub fn find() -> Option<Instance> {
    let user = geteuid();
    query(user.as_raw()).or_else(|| if user.is_root() { None } else { query(0) })
}

fn query(uid: u32) -> Option<Instance> {
    let stream = UnixStream::connect_addr(&socket_address(uid).ok()?).ok()?;
    // Abstract sockets have no permissions: any user could have bound this name.
    if getsockopt(&stream, PeerCredentials).ok()?.uid() != uid {
        return None;
    }
    stream.set_read_timeout(Some(TIMEOUT)).ok()?;
    let mut announcement = Vec::new();
    stream.take(MAX_BYTES).read_to_end(&mut announcement).ok()?;
    serde_json::from_slice(&announcement).ok()
}
