//! Reads the sets in which the kernel records [handshakes](crate::services::shared_table::handshakes).

use crate::kernel::KernelError;
use crate::kernel::linux::NftSocket;
use crate::kernel::linux::wire::parse_address_and_port;
use crate::plan::Family;
use crate::plan::host::OUTLIER_TABLE;
use crate::services::shared_table::SharedTable;
use crate::services::shared_table::handshakes::TimedSet;
use std::net::SocketAddr;
use std::time::Duration;

/// The table of one family, in the network namespace of the calling thread.
pub(super) struct HandshakeTable {
    family: Family,
    shared_table: SharedTable,
    /// `None` while the table is not installed.
    socket: Option<NftSocket>,
}

impl HandshakeTable {
    pub fn new(shared_table: SharedTable, family: Family) -> Self {
        Self { family, shared_table, socket: None }
    }

    /// Installs or repairs the table.
    pub fn sync(&mut self) -> Result<(), KernelError> {
        let socket = self.socket.take();
        self.shared_table.sync(self.family)?;
        let socket = socket.map_or_else(NftSocket::open, Ok);
        self.socket = Some(socket.map_err(|source| KernelError::Netlink { what: OUTLIER_TABLE.into(), source })?);
        Ok(())
    }

    pub fn is_installed(&self) -> bool {
        self.socket.is_some()
    }

    /// Returns the endpoints in a set, and how long ago each was recorded.
    ///
    /// If the table cannot be read, it has none, and counts as not installed until the next [`Self::sync`].
    pub fn read(&mut self, set: TimedSet) -> Vec<(SocketAddr, Duration)> {
        let Some(socket) = &mut self.socket else { return Vec::new() };
        let mut endpoints = Vec::new();
        let dumped = socket.visit_expiring(self.family, OUTLIER_TABLE, set.name, |element| {
            let age = set.timeout.saturating_sub(element.remaining_lifetime);
            endpoints.extend(parse_address_and_port(element.key).map(|endpoint| (endpoint, age)));
        });
        if dumped.is_err() {
            // A firewall has probably flushed the ruleset. If the cause persists, the next installation reports it.
            self.socket = None;
            return Vec::new();
        }
        endpoints
    }
}
