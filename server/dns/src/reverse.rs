//! Pure parsing of reverse DNS names, such as `10.0.96.10.in-addr.arpa` (RFC 1035 3.5) and the nibble format under
//! `ip6.arpa` (RFC 3596 2.5).
//!
//! Invariant: only canonical reverse names are accepted, in any letter case.

use hickory_proto::rr::Name;
use ipnet::IpNet;
use std::net::IpAddr;

/// Returns the address whose reverse name is `name`, if there is one.
#[must_use]
pub fn parse_address(name: &Name) -> Option<IpAddr> {
    let address = name.parse_arpa_name().ok()?.addr();
    (Name::from(address) == *name).then_some(address)
}

/// Returns the network whose addresses have their reverse names at or below `name`, if there is one.
pub(crate) fn parse_network(name: &Name) -> Option<IpNet> {
    name.iter().next_back().filter(|label| label.eq_ignore_ascii_case(b"arpa"))?;
    let network = name.parse_arpa_name().ok()?;
    (zone(network, network.addr()) == *name).then_some(network)
}

/// Returns the reverse zone that contains `address`, with the prefix of `range` rounded up to a label boundary.
///
/// For example, 10.96.0.0/12 consists of sixteen zones, of which `96.10.in-addr.arpa` is the first.
#[must_use]
pub fn zone(range: IpNet, address: IpAddr) -> Name {
    let name = Name::from(address);
    let bits_per_label = if address.is_ipv4() { 8 } else { 4 };
    name.trim_to(usize::from(range.prefix_len().div_ceil(bits_per_label)) + 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_text(text: &str) -> Option<String> {
        // Build the name from raw labels, as in a decoded query, so that no label is rejected as malformed.
        let labels = text.split('.').filter(|label| !label.is_empty()).map(str::as_bytes);
        parse_address(&Name::from_labels(labels).unwrap()).map(|address| address.to_string())
    }

    #[test]
    fn parses_only_complete_canonical_names() {
        let ipv6_name = "2.1.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.6.9.0.0.0.0.d.f.ip6.arpa.";
        for (name, address) in [
            ("10.0.96.10.in-addr.arpa.", Some("10.96.0.10")),
            ("10.0.96.10.IN-ADDR.arpa.", Some("10.96.0.10")),
            (ipv6_name, Some("fd00:96::12")),
            ("0.96.10.in-addr.arpa.", None),
            ("1.10.0.96.10.in-addr.arpa.", None),
            ("010.0.96.10.in-addr.arpa.", None),
            ("+10.0.96.10.in-addr.arpa.", None),
            ("256.0.96.10.in-addr.arpa.", None),
            ("in-addr.arpa.", None),
            ("2.ip6.arpa.", None),
            ("web.shop.svc.cluster.local.", None),
            (".", None),
        ] {
            assert_eq!(parse_text(name).as_deref(), address, "{name}");
        }
    }

    #[test]
    fn zone_rounds_prefix_up_to_label_boundary() {
        for (range, address, expected) in [
            ("10.96.0.0/12", "10.97.0.10", "97.10.in-addr.arpa."),
            ("10.96.0.0/16", "10.96.0.10", "96.10.in-addr.arpa."),
            ("10.96.0.0/28", "10.96.0.10", "10.0.96.10.in-addr.arpa."),
            ("fd00::/8", "fd00:96::12", "d.f.ip6.arpa."),
        ] {
            assert_eq!(zone(range.parse().unwrap(), address.parse().unwrap()).to_ascii(), expected, "{range}");
        }
    }
}
