//! Address pools: the syntax of their addresses, their modes, and the conditions that they add to a Service's status.

use crate::model::Invalid;
use crate::model::ip::parse_ip;
use ipnet::IpNet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The default mode: one node answers ARP and NDP for an address.
pub const LAYER2: &str = "Layer2";
/// The mode in which nodes export a route for an address.
pub const ROUTED: &str = "Routed";
/// The valid values of `spec.mode`.
pub const MODES: [&str; 2] = [LAYER2, ROUTED];

/// Maximum number of entries in `spec.addresses`.
pub const MAX_RANGES: usize = 64;
/// Maximum number of nodes that export a route for one address.
pub const MAX_ROUTED_NODES: usize = 8;
/// Maximum number of nodes that stand by for one address.
pub const MAX_SUCCESSORS: usize = 3;
/// Maximum number of addresses in one report of a node.
pub const MAX_REPORTED_ADDRESSES: usize = 256;

/// Service condition: True if the Service has its addresses from a pool, False while it waits for one.
pub const ADDRESS_ASSIGNED: &str = "AddressAssigned";
/// Service condition: True if a node announces each of the assigned addresses.
pub const ADDRESS_ANNOUNCED: &str = "AddressAnnounced";

/// The reasons of [`ADDRESS_ASSIGNED`] and [`ADDRESS_ANNOUNCED`].
pub mod reason {
    /// The Service has its addresses.
    pub const ASSIGNED: &str = "Assigned";
    /// The pools that serve the Service have no free address.
    pub const POOL_EXHAUSTED: &str = "PoolExhausted";
    /// The requested address is in use, or cannot be shared.
    pub const ADDRESS_UNAVAILABLE: &str = "AddressUnavailable";
    /// The requested pool does not exist, or no pool that serves the Service has the requested address or family.
    pub const NO_MATCHING_POOL: &str = "NoMatchingPool";
    /// Each address has a node that announces it.
    pub const ANNOUNCED: &str = "Announced";
    /// No node can announce an address.
    pub const NO_ELIGIBLE_NODE: &str = "NoEligibleNode";
    /// The owner is checking that no other machine uses a new address.
    pub const ADDRESS_PROBING: &str = "AddressProbing";
    /// Another machine uses an address.
    pub const ADDRESS_CONFLICT: &str = "AddressConflict";
}

const SYNTAX: &str =
    "must be an IP address, a CIDR or a range, like 192.0.2.200, 192.0.2.192/28 or 192.0.2.200-192.0.2.210";

/// Networks whose addresses cannot be announced, with their descriptions.
const SPECIAL_NETWORKS: [(&str, &str); 10] = [
    ("0.0.0.0/8", "unspecified"),
    ("127.0.0.0/8", "loopback"),
    ("169.254.0.0/16", "link-local"),
    ("224.0.0.0/4", "multicast"),
    ("255.255.255.255/32", "broadcast"),
    ("::/128", "unspecified"),
    ("::1/128", "loopback"),
    ("::ffff:0:0/96", "IPv4-mapped"),
    ("fe80::/10", "link-local"),
    ("ff00::/8", "multicast"),
];

/// An inclusive range of addresses of one family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AddressRange {
    /// The lowest address.
    pub first: IpAddr,
    /// The highest address.
    pub last: IpAddr,
}

impl AddressRange {
    /// Returns true if the range contains `address`.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        // All IPv4 addresses sort before all IPv6 addresses.
        (self.first..=self.last).contains(&address)
    }

    /// Returns true if the ranges have an address in common.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// Returns the number of addresses, at most `u128::MAX`.
    #[must_use]
    pub fn size(&self) -> u128 {
        let number = |address| match address {
            IpAddr::V4(address) => u128::from(address.to_bits()),
            IpAddr::V6(address) => address.to_bits(),
        };
        number(self.last).saturating_sub(number(self.first)).saturating_add(1)
    }
}

impl From<IpNet> for AddressRange {
    /// Returns all addresses of the network, including its first and last one.
    fn from(network: IpNet) -> Self {
        Self { first: network.network(), last: network.broadcast() }
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last { write!(f, "{}", self.first) } else { write!(f, "{}-{}", self.first, self.last) }
    }
}

/// Returns the address after `address`, or `None` for the last one of its family.
#[must_use]
pub fn next_address(address: IpAddr) -> Option<IpAddr> {
    match address {
        IpAddr::V4(address) => address.to_bits().checked_add(1).map(|bits| Ipv4Addr::from_bits(bits).into()),
        IpAddr::V6(address) => address.to_bits().checked_add(1).map(|bits| Ipv6Addr::from_bits(bits).into()),
    }
}

/// Returns the address before `address`, or `None` for the first one of its family.
#[must_use]
pub fn previous_address(address: IpAddr) -> Option<IpAddr> {
    match address {
        IpAddr::V4(address) => address.to_bits().checked_sub(1).map(|bits| Ipv4Addr::from_bits(bits).into()),
        IpAddr::V6(address) => address.to_bits().checked_sub(1).map(|bits| Ipv6Addr::from_bits(bits).into()),
    }
}

/// Parses a pool's `spec.addresses` into one range per entry, in the same order.
///
/// An IPv4 CIDR shorter than /31 does not include its network and broadcast addresses. An IPv6 CIDR of /64 or shorter
/// does not include its first address, which belongs to the subnet's routers (RFC 4291, 2.6.1).
///
/// # Errors
/// Returns a problem for each entry that is invalid or overlaps an earlier one, or if there are none or too many.
pub fn parse_addresses(entries: &[String]) -> Result<Vec<AddressRange>, Vec<Invalid>> {
    if entries.is_empty() {
        return Err(vec![Invalid::required("spec.addresses", "list at least one IP address, CIDR or range")]);
    }
    if entries.len() > MAX_RANGES {
        return Err(vec![Invalid::too_many("spec.addresses", entries.len(), MAX_RANGES)]);
    }
    let mut parsed: Vec<(&String, AddressRange)> = Vec::new();
    let mut problems = Vec::new();
    for (index, entry) in entries.iter().enumerate() {
        let range =
            parse_range(entry).and_then(|range| match parsed.iter().find(|(_, other)| other.overlaps(&range)) {
                Some((other, _)) => Err(format!("overlaps {other:?}")),
                None => Ok(range),
            });
        match range {
            Ok(range) => parsed.push((entry, range)),
            Err(detail) => problems.push(Invalid::invalid(format!("spec.addresses[{index}]"), entry, &detail)),
        }
    }
    if problems.is_empty() { Ok(parsed.into_iter().map(|(_, range)| range).collect()) } else { Err(problems) }
}

fn parse_range(text: &str) -> Result<AddressRange, String> {
    let address = |text: &str| parse_ip(text.trim()).ok_or(SYNTAX);
    let range = if let Some((first, length)) = text.split_once('/') {
        let network = IpNet::new(address(first)?, length.parse().map_err(|_| SYNTAX)?).map_err(|_| SYNTAX)?;
        if network != network.trunc() {
            return Err(format!("has host bits set; write {} or {}", network.trunc(), network.addr()));
        }
        usable_addresses(network).ok_or(SYNTAX)?
    } else {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        AddressRange { first: address(first)?, last: address(last)? }
    };
    if range.first.is_ipv4() != range.last.is_ipv4() {
        return Err("must begin and end in the same IP family".to_owned());
    }
    if range.first > range.last {
        return Err("must begin with its lowest address".to_owned());
    }
    let is_included = |cidr: &str| cidr.parse::<IpNet>().is_ok_and(|network| range.overlaps(&network.into()));
    match SPECIAL_NETWORKS.into_iter().find(|(cidr, _)| is_included(cidr)) {
        Some((cidr, description)) => Err(format!("may not include {description} addresses ({cidr})")),
        None => Ok(range),
    }
}

fn usable_addresses(network: IpNet) -> Option<AddressRange> {
    let AddressRange { first, last } = network.into();
    Some(match network {
        IpNet::V4(_) if network.prefix_len() < 31 => {
            AddressRange { first: next_address(first)?, last: previous_address(last)? }
        }
        IpNet::V6(_) if network.prefix_len() <= 64 => AddressRange { first: next_address(first)?, last },
        _ => AddressRange { first, last },
    })
}

/// Parses the value of the annotation `fairlead.io/load-balancer-ips`: one address, or one of each family separated by
/// a comma. Returns `None` for anything else.
#[must_use]
pub fn parse_load_balancer_ips(value: &str) -> Option<Vec<IpAddr>> {
    let addresses = value.splitn(3, ',').map(|text| parse_ip(text.trim())).collect::<Option<Vec<_>>>()?;
    match addresses[..] {
        [_] => Some(addresses),
        [first, second] if first.is_ipv4() != second.is_ipv4() => Some(addresses),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(entries: &[&str]) -> Result<Vec<String>, Vec<String>> {
        let entries: Vec<String> = entries.iter().map(ToString::to_string).collect();
        let ranges = parse_addresses(&entries);
        let ranges = ranges.map_err(|problems| problems.iter().map(ToString::to_string).collect::<Vec<_>>())?;
        Ok(ranges.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn parses_addresses_cidrs_and_ranges() {
        for (entry, expected) in [
            ("192.0.2.7", "192.0.2.7"),
            ("192.0.2.200 - 192.0.2.210", "192.0.2.200-192.0.2.210"),
            ("192.0.2.192/28", "192.0.2.193-192.0.2.206"),
            ("192.0.2.192/31", "192.0.2.192-192.0.2.193"),
            ("192.0.2.192/32", "192.0.2.192"),
            ("2001:DB8::10-2001:db8::1f", "2001:db8::10-2001:db8::1f"),
            ("2001:db8::100/120", "2001:db8::100-2001:db8::1ff"),
            ("2001:db8::/64", "2001:db8::1-2001:db8::ffff:ffff:ffff:ffff"),
        ] {
            assert_eq!(parse(&[entry]), Ok(vec![expected.to_owned()]), "{entry}");
        }
        assert_eq!(parse_range("2001:db8::/64").unwrap().size(), u128::from(u64::MAX));
    }

    #[test]
    fn errors_name_the_entry() {
        for (entry, detail) in [
            ("", "must be an IP address"),
            ("192.0.2.1-", "must be an IP address"),
            ("192.0.2.200-210", "must be an IP address"),
            ("192.0.02.0/24", "must be an IP address"),
            ("192.0.2.0/33", "must be an IP address"),
            ("192.0.2.200/24", "write 192.0.2.0/24 or 192.0.2.200"),
            ("192.0.2.9-192.0.2.1", "lowest address"),
            ("192.0.2.9-2001:db8::1", "same IP family"),
            ("126.0.0.1-128.0.0.1", "loopback"),
            ("0.0.0.0/0", "unspecified"),
            ("169.254.1.1", "link-local"),
            ("239.1.1.1", "multicast"),
            ("::", "unspecified"),
            ("fe80::/64", "link-local"),
            ("ff02::1", "multicast"),
            ("198.51.100.9-198.51.100.20", "overlaps \"198.51.100.0/28\""),
        ] {
            let problems = parse(&["198.51.100.0/28", entry]).unwrap_err();
            let prefix = format!("spec.addresses[1]: Invalid value: {entry:?}: ");
            assert!(problems.len() == 1 && problems[0].starts_with(&prefix), "{problems:?}");
            assert!(problems[0].contains(detail), "{problems:?}");
        }
        assert!(parse(&[]).unwrap_err()[0].contains("Required"));
        assert!(parse(&["192.0.2.1"; MAX_RANGES + 1]).unwrap_err()[0].contains("Too many"));
    }

    #[test]
    fn every_accepted_entry_is_a_range_that_parses_again() {
        let addresses = ["", "0.0.0.0", "10.0.0.0", "10.0.0.9", "255.255.255.255", "::", "fd00::", "fd00::9", "é"];
        let lengths = (0..=130).map(|length| format!("/{length}"));
        let suffixes: Vec<String> = lengths.chain(addresses.map(|last| format!("-{last}"))).collect();
        let entries = addresses.iter().flat_map(|first| suffixes.iter().map(move |suffix| format!("{first}{suffix}")));
        for range in entries.filter_map(|entry| parse_range(&entry).ok()) {
            assert!(range.contains(range.first) && range.contains(range.last), "{range}");
            assert_eq!(parse_range(&range.to_string()), Ok(range));
        }
    }

    #[test]
    fn annotation_has_at_most_one_address_per_family() {
        assert_eq!(parse_load_balancer_ips("192.0.2.1").map(|addresses| addresses.len()), Some(1));
        assert_eq!(parse_load_balancer_ips("2001:db8::1, 192.0.2.1").map(|addresses| addresses.len()), Some(2));
        for value in ["", "x", "192.0.2.1,", "192.0.2.1,192.0.2.2", "192.0.2.1,2001:db8::1,2001:db8::2"] {
            assert_eq!(parse_load_balancer_ips(value), None, "{value}");
        }
    }
}
