//! The nftables table that ends the station's probes to a ClusterIP or an outside address, and records them.
//!
//! It comes after every firewall and after source NAT. A probe that arrives there has passed all that a container's
//! packet would have to pass on this host, and then goes no further.

use crate::kernel::catalog::PODS_TABLE;
use crate::kernel::keeper::{Set, Table, TableChain};
use crate::kernel::linux::NftSocket;
use crate::kernel::linux::wire::parse_address;
use crate::packet_path::headers::{CAUGHT_PROBE_SEQUENCE, PROBE_WINDOW};
use crate::packet_path::stages;
use crate::plan::Family;
use crate::plan::nftables::set::{address_type, family_name};
use std::io;
use std::net::IpAddr;

const SET: &str = "caught";

/// A probe as it would have left the host, or reached a local endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Caught {
    pub source: IpAddr,
    pub destination: IpAddr,
    /// Tells the probes apart. Masquerading may change it.
    pub source_port: u16,
}

pub(in crate::pods::network) fn table(family: Family) -> Table {
    let ip = family_name(family);
    let address = address_type(family);
    let key = format!("{ip} saddr . {ip} daddr . tcp sport");
    let key_type = format!("type {address} . {address} . inet_service;");
    let set = Set::dynamic(SET, &format!("{key_type} size 256; flags dynamic,timeout; timeout 3s;"));
    let is_probe = format!("tcp window {PROBE_WINDOW} tcp sequence {CAUGHT_PROBE_SEQUENCE} tcp flags == syn");
    let select = vec![format!("{is_probe} goto catch")];
    let chains = vec![
        // Two rules, because a full set would end the first.
        TableChain::regular("catch", vec![format!("add @{SET} {{ {key} }}"), "drop".to_owned()]),
        TableChain::base("input", stages::CATCH_LOCAL_POD_PROBES, "input", select.clone()),
        TableChain::base("postrouting", stages::CATCH_LEAVING_POD_PROBES, "postrouting", select),
    ];
    Table { sets: vec![set], chains }
}

/// Returns the probes of the last seconds.
///
/// # Errors
/// The table is missing, so that a probe would not be caught.
pub(super) fn read(family: Family) -> io::Result<Vec<Caught>> {
    let mut caught = Vec::new();
    NftSocket::open()?.visit_expiring(family, PODS_TABLE, SET, |element| caught.extend(parse_key(element.key)))?;
    Ok(caught)
}

fn parse_key(key: &[u8]) -> Option<Caught> {
    // A port is padded to four bytes.
    let (addresses, [high, low, ..]) = key.split_last_chunk::<4>()?;
    let (source, destination) = addresses.split_at(addresses.len() / 2);
    Some(Caught {
        source: parse_address(source)?,
        destination: parse_address(destination)?,
        source_port: u16::from_be_bytes([*high, *low]),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_only_keys_of_either_family() {
        let expected = Caught { source: [10, 0, 0, 1].into(), destination: [10, 0, 0, 2].into(), source_port: 7 };
        assert_eq!(parse_key(&[10, 0, 0, 1, 10, 0, 0, 2, 0, 7, 0, 0]), Some(expected));
        for length in 0..80 {
            assert_eq!(parse_key(&vec![1; length]).is_some(), length == 12 || length == 36, "{length}");
        }
    }
}
