//! Reads the sets in which the kernel records [handshakes](crate::services::shared_table::handshakes).

use crate::kernel::KernelError;
use crate::kernel::linux::NftSocket;
use crate::kernel::linux::wire::parse_address;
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
            endpoints.extend(parse_key(element.key).map(|endpoint| (endpoint, age)));
        });
        if dumped.is_err() {
            // A firewall has probably flushed the ruleset. If the cause persists, the next installation reports it.
            self.socket = None;
            return Vec::new();
        }
        endpoints
    }
}

/// Parses an address that is followed by a port, padded to four bytes.
fn parse_key(key: &[u8]) -> Option<SocketAddr> {
    let (address, port) = key.split_last_chunk::<4>()?;
    Some(SocketAddr::new(parse_address(address)?, u16::from_be_bytes([port[0], port[1]])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_only_keys_of_either_family() {
        assert_eq!(parse_key(&[10, 0, 0, 1, 0x1f, 0x90, 0, 0]), "10.0.0.1:8080".parse().ok());
        for length in 0..40 {
            assert_eq!(parse_key(&vec![1; length]).is_some(), length == 8 || length == 20, "{length}");
        }
    }
}
