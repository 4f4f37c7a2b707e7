//! Which node owns an address, from machine version 14 on.
//!
//! A node cannot gain an address of another live node or of its pod range. It keeps those that it has, so that nobody can lock it out while it
//! is down. Loopback addresses belong to every node.

use crate::version::LIMITS_VERSION;
use crate::{State, derive};
use fairlead_proto::v1::Node;
use ipnet::IpNet;
use std::net::IpAddr;

/// How a node is entitled to an address. The greatest wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Ownership {
    None,
    InPodCidr,
    OwnAddress,
}

pub(super) fn ownership(state: &State, node: &str, address: IpAddr) -> Ownership {
    let node = state.node(node).filter(|_| state.machine_version() >= LIMITS_VERSION);
    node.map_or(Ownership::None, |node| ownership_by(node, address))
}

pub(super) fn ownership_by(node: &Node, address: IpAddr) -> Ownership {
    if addresses(node).any(|own| own == address) {
        Ownership::OwnAddress
    } else if owned_cidrs(node).iter().any(|cidr| cidr.contains(&address)) {
        Ownership::InPodCidr
    } else {
        Ownership::None
    }
}

/// Returns whether two versions of a node own different addresses.
pub(super) fn differ(old: Option<&Node>, new: Option<&Node>) -> bool {
    let owned = |node: &Node| (addresses(node).collect::<Vec<_>>(), owned_cidrs(node));
    old.map(owned) != new.map(owned)
}

/// Returns another live node that has `address`, itself or in its pod range, if `node` does not have it yet.
pub(super) fn other_owner<'a>(state: &'a State, node: &str, address: IpAddr) -> Option<&'a str> {
    let address = address.to_canonical();
    let is_new = ownership(state, node, address) != Ownership::OwnAddress && !address.is_loopback();
    let owns = |other: &Node| {
        addresses(other).any(|own| own == address) || owned_cidrs(other).iter().any(|cidr| cidr.contains(&address))
    };
    is_new.then(|| find_other(state, node, |other| owns(other).then_some(address)))?.map(|(other, _)| other)
}

/// Returns another live node that has an address in `cidr`, and that address, if `node` does not have the range yet.
pub(super) fn other_in_range<'a>(state: &'a State, node: &str, cidr: IpNet) -> Option<(&'a str, IpAddr)> {
    let is_new = state.node(node).is_none_or(|node| !pod_cidrs(node).contains(&cidr.trunc()));
    is_new.then(|| find_other(state, node, |other| addresses(other).find(|own| cidr.contains(own))))?
}

fn find_other<'a>(state: &'a State, node: &str, find: impl Fn(&Node) -> Option<IpAddr>) -> Option<(&'a str, IpAddr)> {
    if state.machine_version() < LIMITS_VERSION {
        return None;
    }
    state.nodes().find_map(|other| {
        let (name, address) = (&other.metadata.as_ref()?.name, find(other)?);
        (name != node && state.is_live(name)).then_some((name.as_str(), address))
    })
}

fn addresses(node: &Node) -> impl Iterator<Item = IpAddr> {
    let entries = node.status.iter().flat_map(|status| &status.addresses).filter(|entry| entry.r#type != "Hostname");
    let parsed = entries.filter_map(|entry| entry.address.parse::<IpAddr>().ok());
    parsed.map(|address| address.to_canonical()).filter(|address| !address.is_loopback())
}

fn owned_cidrs(node: &Node) -> Vec<IpNet> {
    if derive::is_conflicted(node) { Vec::new() } else { pod_cidrs(node) }
}

pub(super) fn pod_cidrs(node: &Node) -> Vec<IpNet> {
    let Some(spec) = &node.spec else {
        return Vec::new();
    };
    let mut cidrs: Vec<IpNet> = std::iter::once(&spec.pod_cidr)
        .chain(&spec.pod_cidrs)
        .filter_map(|text| text.parse::<IpNet>().ok())
        .map(|net| net.trunc())
        .collect();
    cidrs.sort();
    cidrs.dedup();
    cidrs
}
