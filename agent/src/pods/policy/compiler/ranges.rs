//! Turns `ipBlock` peers into ranges of addresses that do not overlap, which nftables requires. Pure.

use fairlead_proto::model::policy::Block;
use fairlead_proto::model::pool::AddressRange;
use ipnet::IpNet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Returns the parts of a block that its exceptions leave.
pub(super) fn of_block(block: &Block) -> Vec<AddressRange> {
    subtract(block.cidr.into(), &block.except)
}

/// Returns the addresses of both families that are in none of `holes`.
pub(super) fn complement(holes: &[IpNet]) -> Vec<AddressRange> {
    let families = [IpNet::V4(ipnet::Ipv4Net::default()), IpNet::V6(ipnet::Ipv6Net::default())];
    families.into_iter().flat_map(|family| subtract(family.into(), holes)).collect()
}

/// Returns the parts of `range` that `holes` leave.
pub(super) fn subtract(range: AddressRange, holes: &[IpNet]) -> Vec<AddressRange> {
    let holes = holes.iter().copied().map(AddressRange::from);
    let overlapping = holes.filter(|hole| hole.overlaps(&range));
    let mut ranges = Vec::new();
    let mut start = Some(range.first);
    for hole in merge(overlapping.collect()) {
        ranges.extend(between(start, offset(hole.first, -1)));
        start = offset(hole.last, 1);
    }
    ranges.extend(between(start, Some(range.last)));
    ranges
}

/// Sorts ranges, IPv4 first, and joins those that overlap or touch.
pub(super) fn merge(mut ranges: Vec<AddressRange>) -> Vec<AddressRange> {
    ranges.sort();
    let mut merged: Vec<AddressRange> = Vec::new();
    for range in ranges {
        match merged.last_mut() {
            Some(previous) if range.first <= offset(previous.last, 1).unwrap_or(previous.last) => {
                previous.last = previous.last.max(range.last);
            }
            _ => merged.push(range),
        }
    }
    merged
}

fn between(first: Option<IpAddr>, last: Option<IpAddr>) -> Option<AddressRange> {
    let range = AddressRange { first: first?, last: last? };
    (range.first <= range.last).then_some(range)
}

/// Returns `None` beyond the ends of the family.
pub(super) fn offset(address: IpAddr, step: i32) -> Option<IpAddr> {
    Some(match address {
        IpAddr::V4(address) => Ipv4Addr::from_bits(address.to_bits().checked_add_signed(step)?).into(),
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits().checked_add_signed(step.into())?).into(),
    })
}
