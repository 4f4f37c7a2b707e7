//! Decides what an `ipBlock` matches on this node. Pure.
//!
//! The rest of the cluster knows this host's processes and masqueraded containers by the node's address. Here their
//! packets have *inner* addresses, such as a bridge's. If a block's range has the node, those count as the node.
//! For a destination on another node, a masqueraded network always does.

use super::model::{Model, parse_all};
use super::ranges;
use fairlead_proto::model::policy::Block;
use fairlead_proto::v1::PolicyPod;
use ipnet::IpNet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The tunnel and the bridge have the first addresses of a node's range in the pod network.
const HOST_ADDRESSES_PER_RANGE: i32 = 2;

fn contains(block: &Block, address: IpAddr) -> bool {
    block.cidr.contains(&address) && !block.except.iter().any(|network| network.contains(&address))
}

/// Returns `None` if the node is outside the block's range, and `false` if any of its addresses is an exception.
pub(super) fn matches_node(model: &Model, block: &Block) -> Option<bool> {
    let in_range = model.own_node_addresses.iter().copied().filter(|address| block.cidr.contains(address));
    in_range.map(|address| contains(block, address)).min()
}

/// Returns whether a block matches `pod` as a destination at `address`.
pub(super) fn matches_destination(model: &Model, block: &Block, pod: &PolicyPod, address: IpAddr) -> bool {
    let is_inner = model.is_behind_node(pod) && !model.node_addresses.contains_key(&address);
    let is_same_family = block.cidr.addr().is_ipv4() == address.is_ipv4();
    let as_node = if is_inner && is_same_family { matches_node(model, block) } else { None };
    as_node.unwrap_or_else(|| !address.is_unspecified() && contains(block, address))
}

/// The sources of this host for which the ranges of some blocks do not decide.
#[derive(Default)]
pub(super) struct InnerSources {
    pub all: Vec<IpNet>,
    /// Those that the blocks match all the same.
    pub matched: Vec<IpNet>,
}

/// `is_remote` says whether the destination is on another node.
pub(super) fn inner_sources(model: &Model, blocks: &[Block], is_remote: bool) -> InnerSources {
    let masqueraded = if is_remote { &model.bridges.masqueraded[..] } else { &[] };
    let mut inner = InnerSources { all: masqueraded.to_vec(), matched: Vec::new() };
    let (with_node, others): (Vec<_>, Vec<_>) = blocks.iter().partition(|block| matches_node(model, block).is_some());
    if with_node.is_empty() {
        return inner;
    }
    inner.all.extend(inner_addresses(model).into_iter().map(IpNet::from));
    for source in &inner.all {
        let mut of_family = with_node.iter().filter(|block| block.cidr.addr().is_ipv4() == source.addr().is_ipv4());
        let is_matched_as_node = of_family.any(|block| matches_node(model, block) == Some(true));
        let is_visible = !masqueraded.iter().any(|network| network.contains(source));
        if is_matched_as_node || (is_visible && others.iter().any(|block| contains(block, source.addr()))) {
            inner.matched.push(*source);
        }
    }
    inner
}

fn inner_addresses(model: &Model) -> Vec<IpAddr> {
    let mut addresses = vec![IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
    addresses.extend(&model.bridges.gateways);
    if let Some(node) = model.nodes.get(&model.node) {
        addresses.extend(parse_all::<IpAddr>(&node.temporary_addresses));
    }
    if let Some(node) = model.nodes.get(&model.node).filter(|node| node.in_pod_network) {
        for range in parse_all::<IpNet>(&node.pod_cidrs) {
            addresses.extend((0..HOST_ADDRESSES_PER_RANGE).filter_map(|step| ranges::offset(range.network(), step)));
        }
    }
    for (_, pod) in model.client_pods().filter(|(_, pod)| model.is_behind_node(pod)) {
        addresses.extend(model.own_addresses(pod));
    }
    addresses
}
