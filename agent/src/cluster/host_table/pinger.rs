//! Sends the echo requests that the [`HostTable`] asks for, and enters their replies.

use super::HostTable;
use crate::packet::echo::{Echo, EchoSockets};
use crate::runtime::timer::EPOCH;
use fairlead_proto::lock::MutexExt as _;
use std::sync::Mutex;

/// The node's table of hosts with its sockets. It has no task of its own: the loops that read the table drive it.
pub(crate) struct Pinger {
    pub table: HostTable,
    sockets: Mutex<EchoSockets>,
}

impl Pinger {
    pub fn new() -> Self {
        Self { table: HostTable::default(), sockets: Mutex::new(EchoSockets::new()) }
    }

    /// Enters the replies that have arrived. Call it before reading the table, or they would look like silence.
    pub fn receive(&self) {
        // The lock keeps another loop from finding the sockets empty before the table has their replies.
        let sockets = self.sockets.locked();
        for reply in sockets.receive() {
            self.table.receive(reply, EPOCH.elapsed());
        }
    }

    pub fn send(&self, requests: &[Echo]) {
        let mut sockets = self.sockets.locked();
        for request in requests {
            // A host that cannot be sent to is as useless to this node as one that does not reply.
            let _ = sockets.send(*request);
        }
    }
}
