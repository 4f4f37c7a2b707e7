//! Decides whether a server resolves outside names as this host does.

use super::{UpstreamInfo, is_own_address};
use ipnet::IpNet;
use nix::sys::socket::SockaddrStorage;
use std::net::IpAddr;

/// Returns why the answers of `server`, which has the upstreams `theirs`, may differ from those of `ours`.
#[must_use]
pub fn difference(ours: &[UpstreamInfo], server: IpAddr, theirs: &[UpstreamInfo]) -> Option<String> {
    let is_neighbor = own_subnets().iter().any(|subnet| subnet.contains(&server));
    let place = match is_own_address(server) {
        true => Place::ThisHost,
        false if is_neighbor => Place::SameSubnet,
        false => Place::Elsewhere,
    };
    compare(ours, place, theirs)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    ThisHost,
    SameSubnet,
    Elsewhere,
}

fn compare(ours: &[UpstreamInfo], place: Place, theirs: &[UpstreamInfo]) -> Option<String> {
    let key = |upstream: &UpstreamInfo| (upstream.zone.clone(), upstream.address.ip(), upstream.address.port());
    let sorted = |upstreams: &'_ [UpstreamInfo]| {
        let mut sorted = upstreams.to_vec();
        sorted.sort_by(|left, right| left.zone.cmp(&right.zone));
        sorted
    };
    let (ours, theirs) = (sorted(ours), sorted(theirs));
    if !ours.iter().map(key).eq(theirs.iter().map(key)) {
        let list = |upstreams: &[UpstreamInfo]| match upstreams {
            [] => "nothing".to_owned(),
            _ => upstreams.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "),
        };
        return Some(format!("it forwards to {}, but this host uses {}", list(&theirs), list(&ours)));
    }
    ours.iter().zip(&theirs).find_map(|(our, their)| {
        let is_other_machine = match place {
            Place::ThisHost => false,
            Place::SameSubnet => our.address.ip().is_loopback(),
            Place::Elsewhere => our.address.ip().is_loopback() || (our.is_on_link && their.is_on_link),
        };
        if our.uses_tls && (place != Place::ThisHost || !their.uses_tls) {
            return Some(format!("this host asks {our} over TLS, and its names would travel in clear text"));
        }
        is_other_machine.then(|| format!("its upstream {their} is another machine than this host's at that address"))
    })
}

/// Returns this host's addresses, each with the length of its subnet.
pub(super) fn own_subnets() -> Vec<IpNet> {
    let ip = |address: SockaddrStorage| {
        let v4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
    };
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    interfaces.filter_map(|found| IpNet::with_netmask(ip(found.address?)?, ip(found.netmask?)?).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::Place::{Elsewhere, SameSubnet, ThisHost};
    use super::*;

    fn upstreams(text: &str) -> Vec<UpstreamInfo> {
        let upstream = |word: &str| UpstreamInfo {
            is_on_link: word.contains('~'),
            uses_tls: word.contains('!'),
            ..UpstreamInfo::local((word.trim_matches(['~', '!']).parse::<IpAddr>().unwrap(), 53).into())
        };
        text.split_whitespace().map(upstream).collect()
    }

    #[test]
    fn equal_addresses_count_only_if_they_are_the_same_machines() {
        for (ours, place, theirs, is_same) in [
            ("192.0.2.1 192.0.2.2", Elsewhere, "192.0.2.1 192.0.2.2", true),
            ("192.0.2.1 192.0.2.2", SameSubnet, "192.0.2.2 192.0.2.1", false),
            ("192.0.2.1", ThisHost, "", false),
            ("127.0.0.1", ThisHost, "127.0.0.1", true),
            ("127.0.0.1", SameSubnet, "127.0.0.1", false),
            ("~192.168.1.1", SameSubnet, "~192.168.1.1", true),
            ("~192.168.1.1", Elsewhere, "192.168.1.1", true),
            ("~192.168.1.1", Elsewhere, "~192.168.1.1", false),
            ("!192.0.2.1", ThisHost, "!192.0.2.1", true),
            ("!192.0.2.1", ThisHost, "192.0.2.1", false),
            ("!192.0.2.1", SameSubnet, "!192.0.2.1", false),
        ] {
            assert_eq!(compare(&upstreams(ours), place, &upstreams(theirs)).is_none(), is_same, "{ours} and {theirs}");
        }
    }
}
