//! IPVS kernel operations and their execution order.
//!
//! Invariants:
//! - An object that carries traffic is created before the object that directs traffic to it, and removed after it.
//! - A virtual server is listed in one of Fairlead's ipsets from before its creation until after its deletion, so its
//!   ownership is known even after a crash.

use crate::Family;
use crate::flows::FlowSelector;
use crate::ipvs::chain::Table;
use crate::ipvs::server::{SchedulerConfig, VirtualServer, VirtualServerId};
use crate::ipvs::set::{Element, Set};
use ipnet::IpNet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::ipvs::op::*;

/// One kernel operation in IPVS mode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Creates the network device that the local routes use.
    Device,
    /// Creates an ipset.
    Create {
        /// The address family.
        family: Family,
        /// The ipset to create.
        set: Set,
    },
    /// Adds an element to an ipset, or changes its mark.
    Put {
        /// The ipset to change.
        set: Set,
        /// The element to add or update.
        element: Element,
        /// The element's packet mark, or 0 for none.
        mark: u32,
    },
    /// Removes an element from an ipset.
    Remove {
        /// The ipset to change.
        set: Set,
        /// The element to remove.
        element: Element,
    },
    /// Destroys an ipset that has Fairlead's prefix.
    Destroy {
        /// The ipset's name.
        name: String,
    },
    /// Creates an iptables chain if necessary and replaces its rules.
    Chain {
        /// The address family.
        family: Family,
        /// The table that contains the chain.
        table: Table,
        /// The chain's name.
        name: String,
        /// The chain's rules, in order.
        lines: Vec<String>,
    },
    /// Inserts a jump at the head of a built-in chain.
    Jump {
        /// The address family.
        family: Family,
        /// The table that contains the chain.
        table: Table,
        /// The built-in chain.
        chain: String,
        /// The rule's text.
        line: String,
    },
    /// Deletes a jump from a built-in chain.
    Unjump {
        /// The address family.
        family: Family,
        /// The table that contains the chain.
        table: Table,
        /// The built-in chain.
        chain: String,
        /// The rule's text.
        line: String,
    },
    /// Deletes an iptables chain.
    DropChain {
        /// The address family.
        family: Family,
        /// The table that contains the chain.
        table: Table,
        /// The chain's name.
        name: String,
    },
    /// Creates a virtual server.
    Add {
        /// The virtual server to create.
        at: VirtualServerId,
        /// Its scheduler settings.
        balance: SchedulerConfig,
    },
    /// Changes the scheduler settings of a virtual server.
    Edit {
        /// The virtual server to change.
        at: VirtualServerId,
        /// The new scheduler settings.
        balance: SchedulerConfig,
    },
    /// Deletes a virtual server and its real servers.
    Delete {
        /// The virtual server to delete.
        at: VirtualServerId,
    },
    /// Adds a real server, or changes its weight.
    Real {
        /// The virtual server that the real server belongs to.
        at: VirtualServerId,
        /// The real server's address.
        address: SocketAddr,
        /// The weight. With 0, the real server gets no new connections.
        weight: u32,
        /// Whether the real server is added rather than updated.
        is_new: bool,
    },
    /// Deletes a real server.
    Unreal {
        /// The virtual server that the real server belongs to.
        at: VirtualServerId,
        /// The real server's address.
        address: SocketAddr,
    },
    /// Adds a local route, so that traffic to a network is delivered to this node.
    Route {
        /// The route's destination.
        net: IpNet,
        /// The source address for the node's own traffic on this route.
        source: Option<IpAddr>,
    },
    /// Deletes a local route.
    Unroute {
        /// The route's destination.
        net: IpNet,
        /// The route's source address.
        source: Option<IpAddr>,
    },
    /// Deletes the network device.
    DropDevice,
    /// Deletes the selected conntrack entries.
    Forget(FlowSelector),
    /// Reports that a desired virtual server belongs to another program. Changes nothing.
    Foreign {
        /// The conflicting virtual server.
        at: VirtualServerId,
    },
}

impl Op {
    /// Returns the key by which a batch is sorted for execution.
    ///
    /// Operations with equal keys may run in any order, except that a virtual server's real servers directly follow it:
    /// the kernel looks up the newest virtual servers fastest.
    #[must_use]
    pub fn execution_order(&self) -> u8 {
        match self {
            Self::Device => 0,
            Self::Create { .. } => 1,
            Self::Put { set: Set::Guarded | Set::Local | Set::OutsideDropped, .. } => 3,
            Self::Put { set: Set::Refused | Set::Dropped, .. } => 6,
            Self::Put { set: Set::Served, .. } => 7,
            Self::Put { .. } => 2,
            Self::Chain { .. } | Self::Jump { .. } => 4,
            Self::Add { .. } | Self::Edit { .. } => 5,
            Self::Real { weight, is_new, .. } if *weight > 0 || *is_new => 5,
            Self::Route { .. } => 8,
            Self::Unroute { .. } => 9,
            Self::Remove { set: Set::Served | Set::Refused | Set::Dropped | Set::Guarded, .. } => 10,
            Self::Real { .. } | Self::Unreal { .. } => 11,
            Self::Delete { .. } => 12,
            Self::Remove { .. } => 13,
            Self::Unjump { .. } => 14,
            Self::DropChain { .. } => 15,
            Self::Destroy { .. } => 16,
            Self::DropDevice => 17,
            Self::Forget(_) => 18,
            Self::Foreign { .. } => 19,
        }
    }
}

/// Appends the operations that change a virtual server from `old` to `new`.
pub fn diff_server(at: VirtualServerId, old: Option<&VirtualServer>, new: Option<&VirtualServer>, ops: &mut Vec<Op>) {
    let Some(new) = new else {
        ops.extend(old.map(|_| Op::Delete { at }));
        return;
    };
    let balance = || new.balance.clone();
    match old {
        None => ops.push(Op::Add { at, balance: balance() }),
        Some(old) if old.balance != new.balance => ops.push(Op::Edit { at, balance: balance() }),
        Some(_) => {}
    }
    for (address, weight) in &new.reals {
        let previous = old.and_then(|old| old.reals.get(address));
        if previous != Some(weight) {
            ops.push(Op::Real { at, address: *address, weight: *weight, is_new: previous.is_none() });
        }
    }
    let removed = old.into_iter().flat_map(|old| old.reals.keys()).filter(|address| !new.reals.contains_key(*address));
    ops.extend(removed.map(|address| Op::Unreal { at, address: *address }));
}

impl fmt::Display for Op {
    /// Describes the drift that this operation repairs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let family_suffix = |family: &Family| if *family == Family::V4 { "" } else { " (IPv6)" };
        match self {
            Self::Device => write!(f, "device {} missing or down", super::DEVICE),
            Self::Create { family, set } => write!(f, "set {} missing", set.name(*family)),
            Self::Put { set, element, .. } => {
                write!(f, "{element} missing or different in set {}", set.name(element.family()))
            }
            Self::Remove { set, element } => {
                write!(f, "unexpected element {element} in set {}", set.name(element.family()))
            }
            Self::Destroy { name } => write!(f, "unexpected set {name}"),
            Self::Chain { family, table, name, .. } => {
                write!(f, "chain {name} in {}{} missing or different", table.name(), family_suffix(family))
            }
            Self::Jump { family, table, chain, line } => {
                write!(f, "rule missing in {chain} in {}{}: {line}", table.name(), family_suffix(family))
            }
            Self::Unjump { family, table, chain, line } => {
                write!(f, "unexpected rule in {chain} in {}{}: {line}", table.name(), family_suffix(family))
            }
            Self::DropChain { family, table, name } => {
                write!(f, "unexpected chain {name} in {}{}", table.name(), family_suffix(family))
            }
            Self::Add { at, .. } => write!(f, "virtual server {at} missing"),
            Self::Edit { at, .. } => write!(f, "virtual server {at} has different scheduler settings"),
            Self::Delete { at } => write!(f, "unexpected virtual server {at}"),
            Self::Real { at, address, is_new: true, .. } => write!(f, "real server {address} of {at} missing"),
            Self::Real { at, address, weight, .. } => {
                write!(f, "weight of real server {address} of {at} is not {weight}")
            }
            Self::Unreal { at, address } => write!(f, "unexpected real server {address} of {at}"),
            Self::Route { net, .. } => write!(f, "local route {net} missing or different"),
            Self::Unroute { net, .. } => write!(f, "unexpected local route {net}"),
            Self::DropDevice => write!(f, "unexpected device {}", super::DEVICE),
            Self::Forget(flows) => flows.fmt(f),
            Self::Foreign { at } => write!(f, "virtual server {at} belongs to another program and was not modified"),
        }
    }
}
