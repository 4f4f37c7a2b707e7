//! The nftables table in which the kernel records the endpoints that leave a SYN unanswered.
//!
//! A SYN of a Service connection adds its endpoint to the set `unanswered`, and any SYN-ACK from that endpoint removes
//! it. The set is therefore almost empty however many endpoints are busy, and cheap to read. Adding and removing an
//! element for every connection would be slow, so SYNs are ignored while the endpoint is in the short-lived set
//! `answered`.
//!
//! Invariant: the table changes no packet and no verdict.

use crate::kernel::KernelError;
use crate::kernel::linux::nftables::Nftables;
use crate::kernel::linux::nftables::netlink::NftSocket;
use crate::kernel::linux::program;
use crate::kernel::linux::wire::parse_address;
use crate::plan::Family;
use crate::plan::host::{OUTLIER_TABLE, SERVICE_FLOW_MARK};
use crate::plan::nftables::set::family_name;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

/// How long SYNs are ignored after a SYN-ACK.
const ANSWERED_TIMEOUT: Duration = Duration::from_millis(50);
/// Sizes of the two sets. Removed elements count until the kernel collects them, once a second.
const MAX_UNANSWERED: u32 = 8_192;
const MAX_ANSWERED: u32 = 65_535;
/// The chain with the rules that update the sets, and their number.
const HANDSHAKE_CHAIN: (&str, usize) = ("handshake", 3);

/// The table of one family, in the network namespace of the calling thread.
pub(crate) struct HandshakeTable {
    family: Family,
    is_ipvs: bool,
    socket: NftSocket,
}

impl HandshakeTable {
    /// How long an endpoint stays in `unanswered` if it never answers.
    pub(crate) const UNANSWERED_TIMEOUT: Duration = Duration::from_secs(3);

    /// Creates or replaces the table.
    pub(crate) fn install(family: Family, is_ipvs: bool) -> Result<Self, KernelError> {
        program::run(None, "nft", &["-f", "-"], &render(family, is_ipvs))?;
        let socket = NftSocket::open().map_err(|source| KernelError::Netlink { what: OUTLIER_TABLE.into(), source })?;
        Ok(Self { family, is_ipvs, socket })
    }

    /// Returns whether every chain still has as many rules as it was installed with.
    pub(crate) fn is_intact(&mut self) -> bool {
        let base_chains = hooks(self.is_ipvs).map(|(hook, _)| (hook, 1));
        let mut chains = base_chains.into_iter().chain([HANDSHAKE_CHAIN]);
        chains.all(|(chain, rules)| self.socket.count_rules(self.family, OUTLIER_TABLE, chain).ok() == Some(rules))
    }

    /// Returns the endpoints that have answered no SYN since they were sent one, and how long ago that was.
    pub(crate) fn unanswered(&mut self) -> io::Result<Vec<(SocketAddr, Duration)>> {
        let elements = self.socket.dump_expiring(self.family, OUTLIER_TABLE, "unanswered")?;
        let parse = |(key, remaining): &(Vec<u8>, Duration)| {
            Some((parse_key(key)?, Self::UNANSWERED_TIMEOUT.saturating_sub(*remaining)))
        };
        Ok(elements.iter().filter_map(parse).collect())
    }
}

/// Removes the tables of both families, if they exist.
pub(crate) fn remove_handshake_tables(namespace: Option<&Path>) -> Result<(), KernelError> {
    for family in Nftables::new(namespace.map(Path::to_owned)).families_with(OUTLIER_TABLE)? {
        program::run(namespace, "nft", &["delete", "table", family_name(family), OUTLIER_TABLE], "")?;
    }
    Ok(())
}

/// Returns the hooks and priorities at which every packet passes after its endpoint was selected. IPVS selects it late
/// in the input and output hooks, and the other modes at priority -100.
fn hooks(is_ipvs: bool) -> [(&'static str, i32); 2] {
    if is_ipvs { [("input", 110), ("postrouting", 110)] } else { [("prerouting", -80), ("output", -80)] }
}

fn render(family: Family, is_ipvs: bool) -> String {
    let ip = family_name(family);
    let table = format!("table {ip} {OUTLIER_TABLE}");
    let address_type = if family == Family::V4 { "ipv4_addr" } else { "ipv6_addr" };
    let set = |name: &str, size: u32, timeout: Duration| {
        format!(
            "set {name} {{ type {address_type} . inet_service; size {size}; flags dynamic,timeout; timeout {}ms; }}",
            timeout.as_millis()
        )
    };
    // Conntrack knows the endpoint in both directions, whether or not the packet has been translated yet.
    let endpoint = format!("ct reply {ip} saddr . ct reply proto-src");
    let chain = HANDSHAKE_CHAIN.0;
    let mut lines = vec![
        format!("add {table}\ndelete {table}\n{table} {{"),
        set("unanswered", MAX_UNANSWERED, HandshakeTable::UNANSWERED_TIMEOUT),
        set("answered", MAX_ANSWERED, ANSWERED_TIMEOUT),
        format!("chain {chain} {{"),
        format!("meta l4proto tcp ct direction original {endpoint} != @answered add @unanswered {{ {endpoint} }}"),
        format!("meta l4proto tcp ct direction reply delete @unanswered {{ {endpoint} }}"),
        format!("meta l4proto tcp ct direction reply update @answered {{ {endpoint} }}"),
        "}".to_owned(),
    ];
    // Every packet passes these rules, so the cheapest test comes first. A connection is assured after its handshake.
    lines.extend(hooks(is_ipvs).map(|(hook, priority)| {
        format!(
            "chain {hook} {{\ntype filter hook {hook} priority {priority}; policy accept;\n\
             ct status & assured != assured tcp flags & syn == syn ct mark & {SERVICE_FLOW_MARK:#x} == {SERVICE_FLOW_MARK:#x} jump {chain}\n}}"
        )
    }));
    lines.join("\n") + "\n}\n"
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
