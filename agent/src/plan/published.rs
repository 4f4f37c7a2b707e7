//! Ports that a container engine publishes on the host.
//!
//! The kernel translates a connection's destination only once. A Service rule that led to the host's port would therefore
//! never reach the engine's own rule, so on the container's node the Service leads to the container itself.

use crate::plan::service::Protocol;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};

/// A port of the host that leads to one address of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PublishedPort {
    /// Transport protocol.
    pub protocol: Protocol,
    /// The host address that it is bound to; `None` means every address in the container address's family.
    pub host_address: Option<IpAddr>,
    /// Port on the host.
    pub host_port: u16,
    /// Address and port in the container.
    pub container: SocketAddr,
}
