//! Strict parsing and validation of IP addresses and CIDRs.

use crate::model::Invalid;
use ipnet::IpNet;
use std::net::IpAddr;

const NOT_AN_IP: &str = "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)";
const NOT_A_CIDR: &str = "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)";

/// Parses an IP address. Rejects IPv4 leading zeros and IPv4-mapped IPv6 addresses.
#[must_use]
pub fn parse_ip(text: &str) -> Option<IpAddr> {
    match text.parse::<IpAddr>().ok()? {
        IpAddr::V6(address) if address.to_ipv4_mapped().is_some() => None,
        address => Some(address),
    }
}

/// Parses an IP address, or records a problem for `field`.
pub fn check(field: &(impl ToString + ?Sized), text: &str, problems: &mut Vec<Invalid>) -> Option<IpAddr> {
    let address = parse_ip(text);
    if address.is_none() {
        problems.push(Invalid::invalid(field.to_string(), text, NOT_AN_IP));
    }
    address
}

/// Parses a CIDR, or records a problem for `field`.
pub fn check_cidr(field: &str, text: &str, problems: &mut Vec<Invalid>) -> Option<IpNet> {
    let cidr = text.parse::<IpNet>().ok();
    if cidr.is_none() {
        problems.push(Invalid::invalid(field, text, NOT_A_CIDR));
    }
    cidr
}

/// Checks that an address can receive traffic (Kubernetes' ValidateEndpointIP).
pub fn check_endpoint(field: &str, text: &str, problems: &mut Vec<Invalid>) {
    if let Some(address) = check(field, text, problems) {
        check_not_special(field, text, address, problems);
    }
}

/// Rejects unspecified, loopback, link-local and link-local multicast addresses.
pub fn check_not_special(field: &str, text: &str, address: IpAddr, problems: &mut Vec<Invalid>) {
    let mut reject = |detail: &str| problems.push(Invalid::invalid(field, text, detail));
    if address.is_unspecified() {
        reject(&format!("may not be unspecified ({text})"));
    }
    if address.is_loopback() {
        reject("may not be in the loopback range (127.0.0.0/8, ::1/128)");
    }
    let (link_local, multicast) = match address {
        IpAddr::V4(address) => (address.is_link_local(), address.octets()[..3] == [224, 0, 0]),
        IpAddr::V6(address) => (address.segments()[0] & 0xffc0 == 0xfe80, address.segments()[0] & 0xff0f == 0xff02),
    };
    if link_local {
        reject("may not be in the link-local range (169.254.0.0/16, fe80::/10)");
    }
    if multicast {
        reject("may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)");
    }
}
