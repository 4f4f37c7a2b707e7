//! Runs the administrator's program for the addresses that this node owns, in pools with `singleOwner`.
//!
//! The `runner` is a process of its own, so that the agent holds no cloud's credentials. It keeps a few connections to
//! the agent open. The agent's `schedule` uses one for each run: it sends a [`Request`], and gets a [`Reply`].
//!
//! Invariants:
//! - An owner's run starts only after a quorum has confirmed it. A node that is cut off never takes an address back.
//! - Without servers, the successor of a dead owner attaches the address once, and reports that when they return. So
//!   does an agent that starts as the owner and finds all successors dead, because one may have got the address meanwhile.
//! - Closing the connection kills the program.

mod runner;
mod schedule;

pub use runner::AddressHook;
pub(crate) use schedule::{Context, serve};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::IpAddr;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;

/// The socket's name in the agent's state directory.
const SOCKET: &str = "hook.sock";
/// Maximum number of runs at the same time.
const CONNECTIONS: usize = 4;
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_MESSAGE_BYTES: u64 = 8 * 1024;

#[derive(Serialize, Deserialize)]
struct Request {
    address: IpAddr,
    pool: String,
}

#[derive(Serialize, Deserialize)]
enum Reply {
    Attached { repeat_after: Duration },
    Failed(String),
}

/// Writes a message as one line of JSON.
async fn send(stream: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
    let line = serde_json::to_string(message)? + "\n";
    stream.write_all(line.as_bytes()).await
}

/// Reads the only message that the other side sends.
async fn receive<T: DeserializeOwned>(stream: &mut UnixStream) -> io::Result<T> {
    let mut line = String::new();
    BufReader::new(stream.take(MAX_MESSAGE_BYTES)).read_line(&mut line).await?;
    Ok(serde_json::from_str(&line)?)
}
