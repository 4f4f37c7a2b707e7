//! The constants of node-local DNS that several crates share.

use std::net::Ipv4Addr;

/// The address at which a host and its containers reach the agent's resolver, on port 53.
pub const NODE_LOCAL_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 74, 53);
/// The port that the agent listens on. Port 53 is translated to it, and so stays free for other programs.
pub const NODE_LOCAL_PORT: u16 = 7454;
/// A response header of the zone stream. The server has to ask several others for each read, where another would ask one.
pub const COSTLY_READS_HEADER: &str = "fairlead-costly-reads";
