//! Reads the interfaces of the calling thread's network namespace over rtnetlink, and waits for changes to them.

use crate::announce::interfaces::{Interfaces, Link};
use crate::kernel::linux::RouteSocket;
use crate::kernel::linux::wire::{NetlinkSocket, find_attribute, parse_address, parse_string, parse_u32};
use netlink_sys::{Socket, SocketAddr, protocols::NETLINK_ROUTE};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::time::Duration;
use tokio::sync::watch;

const RTM_GETLINK: u16 = 18;
const LINK_HEADER: usize = 16;
const ARPHRD_ETHER: u16 = 1;
const IFF_NOARP: u32 = 0x80;
/// IFF_UP and IFF_LOWER_UP.
const HAS_CARRIER: u32 = 0x1 | 0x1_0000;
const IFLA_ADDRESS: u16 = 1;
const IFLA_IFNAME: u16 = 3;
const IFLA_MASTER: u16 = 10;
const IFLA_LINKINFO: u16 = 18;
const IFLA_CARRIER_CHANGES: u16 = 35;
const IFLA_INFO_KIND: u16 = 1;
const IFLA_INFO_SLAVE_KIND: u16 = 4;
const RTM_NEWROUTE: u16 = 24;
const RTM_DELROUTE: u16 = 25;
const RTM_GETROUTE: u16 = 26;
const ROUTE_HEADER: usize = 12;
const RTN_UNICAST: u8 = 1;
const RTA_OIF: u16 = 4;
const RTA_GATEWAY: u16 = 5;
const RTA_PRIORITY: u16 = 6;
/// The netlink header, and a route's family and prefix length.
const NOTIFICATION_START: usize = 18;
/// RTNLGRP_LINK, and the groups for the addresses and routes of IPv4 and of IPv6.
const GROUPS: [u32; 5] = [1, 5, 7, 9, 11];
/// Maximum number of notifications that are discarded before the interfaces are read.
const MAX_NOTIFICATIONS: usize = 1_000;
/// Minimum time between two readings, so that starting many containers does not keep the agent busy.
const PAUSE: Duration = Duration::from_millis(50);
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// Reads the interfaces with their addresses and default gateways. Blocks.
pub fn read() -> io::Result<Interfaces> {
    let listed = NetlinkSocket::open(NETLINK_ROUTE)?.dump(RTM_GETLINK, &[0; LINK_HEADER])?;
    let mut links: BTreeMap<u32, Link> = listed.iter().filter_map(|(_, body)| parse_link(body)).collect();
    for address in RouteSocket::open()?.all_addresses()? {
        links.entry(address.interface).and_modify(|link| link.addresses.push(address.net));
    }
    for (_, interface, gateway) in default_gateways()? {
        links.entry(interface).and_modify(|link| link.gateways.push(gateway));
    }
    Ok(Interfaces::new(&links))
}

/// Returns the metric, interface and gateway of each default route in any table.
fn default_gateways() -> io::Result<BTreeSet<(u32, u32, IpAddr)>> {
    let mut socket = NetlinkSocket::open(NETLINK_ROUTE)?;
    socket.filter_dumps()?;
    // The kernel leaves out the other types, of which IPVS mode has one route per address.
    let listed = socket.dump(RTM_GETROUTE, &[0, 0, 0, 0, 0, 0, 0, RTN_UNICAST, 0, 0, 0, 0])?;
    let gateway = |(_, body): &(u16, Vec<u8>)| {
        let (_, fields) = body.split_at_checked(ROUTE_HEADER).filter(|(header, _)| header[1] == 0)?;
        let [metric, interface] = [RTA_PRIORITY, RTA_OIF].map(|kind| parse_u32(find_attribute(fields, kind)));
        Some((metric, interface, parse_address(find_attribute(fields, RTA_GATEWAY))?))
    };
    Ok(listed.iter().filter_map(gateway).collect())
}

/// Returns whether a notification, of which `start` is the beginning, concerns a route other than a default route.
fn is_irrelevant(start: &[u8; NOTIFICATION_START]) -> bool {
    let [_, _, _, _, kind_low, kind_high, .., prefix_length] = *start;
    matches!(u16::from_ne_bytes([kind_low, kind_high]), RTM_NEWROUTE | RTM_DELROUTE) && prefix_length != 0
}

/// Keeps `sender` up to date. Never returns.
pub async fn follow(sender: &watch::Sender<Interfaces>) {
    loop {
        if let Err(error) = publish_changes(sender).await {
            tracing::warn!(%error, "cannot follow the host's interfaces; retrying");
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn publish_changes(sender: &watch::Sender<Interfaces>) -> io::Result<()> {
    let mut socket = Socket::new(NETLINK_ROUTE)?;
    socket.bind(&SocketAddr::new(0, 0))?;
    GROUPS.iter().try_for_each(|group| socket.add_membership(*group))?;
    socket.set_non_blocking(true)?;
    // Tokio's UDP type serves any datagram socket.
    let socket = tokio::net::UdpSocket::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
    loop {
        let interfaces = tokio::task::spawn_blocking(read).await??;
        sender.send_if_modified(|old| std::mem::replace(old, interfaces) != *old);
        tokio::time::sleep(PAUSE).await;
        // The error that some notifications were lost means a change too.
        let mut start = [0; NOTIFICATION_START];
        while socket.recv(&mut start).await.is_ok() && is_irrelevant(&start) {}
        for _ in 0..MAX_NOTIFICATIONS {
            if socket.try_recv(&mut [0; 16]).is_err() {
                break;
            }
        }
    }
}

fn parse_link(body: &[u8]) -> Option<(u32, Link)> {
    let (header, fields) = body.split_at_checked(LINK_HEADER)?;
    let (flags, info) = (parse_u32(&header[8..]), find_attribute(fields, IFLA_LINKINFO));
    let uses_arp = u16::from_ne_bytes([header[2], header[3]]) == ARPHRD_ETHER && flags & IFF_NOARP == 0;
    // A VRF only chooses the routing table.
    let is_in_vrf = parse_string(find_attribute(info, IFLA_INFO_SLAVE_KIND)) == "vrf";
    let link = Link {
        name: parse_string(find_attribute(fields, IFLA_IFNAME)),
        kind: parse_string(find_attribute(info, IFLA_INFO_KIND)),
        mac: find_attribute(fields, IFLA_ADDRESS).try_into().ok().filter(|_| uses_arp),
        master: if is_in_vrf { 0 } else { parse_u32(find_attribute(fields, IFLA_MASTER)) },
        has_carrier: flags & HAS_CARRIER == HAS_CARRIER,
        carrier_changes: parse_u32(find_attribute(fields, IFLA_CARRIER_CHANGES)),
        ..Link::default()
    };
    Some((parse_u32(&header[4..]), link))
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn parser_tolerates_random_messages(body in proptest::collection::vec(0_u8..20, 0..96)) {
            proptest::prop_assert_eq!(parse_link(&body).is_some(), body.len() >= LINK_HEADER);
        }
    }
}
