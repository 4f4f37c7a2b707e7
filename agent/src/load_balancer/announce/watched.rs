//! The addresses that this node would take over, and the channels through which their paths are tested.

use crate::load_balancer::announce::interfaces::Interfaces;
use crate::packet::Mac;
use std::net::IpAddr;
use std::time::Instant;
use tokio::sync::{mpsc, watch};

/// An address that another node answers for, and that this node is ready to take over.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WatchedAddress {
    pub(crate) address: IpAddr,
    /// The node that answers for it.
    pub(crate) holder: String,
    /// The holder's Ethernet address, to which the probes are sent.
    pub(crate) holder_mac: Mac,
    /// Index of the interface on which this node hears the holder.
    pub(crate) interface: u32,
    /// The number of nodes that take the address over before this one.
    pub(crate) rank: usize,
    /// Whether the holder says that its clients get no answer from an endpoint.
    pub(crate) has_failing_clients: bool,
}

/// The result of testing an address through its holder.
#[derive(Clone, Debug)]
pub(crate) struct AddressTest {
    pub(crate) address: IpAddr,
    /// The node that the probes were sent to.
    pub(crate) holder: String,
    /// If not, connections keep failing although this node reaches endpoints that would serve them.
    pub(crate) has_passed: bool,
    /// When the probes were sent.
    pub(crate) tested_at: Instant,
}

/// The announcer's connections to the path probes.
pub(crate) struct AddressChannels {
    /// The host's interfaces, as the announcer sees them.
    pub(crate) interfaces: watch::Receiver<Interfaces>,
    /// The addresses to test.
    pub(crate) watched: watch::Receiver<Vec<WatchedAddress>>,
    /// Takes the results.
    pub(crate) tests: mpsc::Sender<AddressTest>,
}
