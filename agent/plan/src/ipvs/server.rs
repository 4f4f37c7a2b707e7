//! IPVS virtual servers and their real servers.
//!
//! Invariant: Fairlead's packet marks lie in [`MARKS`], never have the masquerade bit set, and fit in the 31 bits that
//! `ipvsadm` accepts.

use crate::Family;
use crate::iptables::rule::MASQUERADE_MARK;
use crate::service::{Backend, PortPlan, Protocol};
use fairlead_proto::model::annotations::Scheduler;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::ipvs::server::*;

/// The range of packet marks that select Fairlead's virtual servers.
pub const MARKS: Range<u32> = crate::packet_path::marks::VIRTUAL_SERVER_MARKS;
/// The number of usable marks: those in [`MARKS`] without the masquerade bit.
pub const MAX_MARKS: u32 = (MARKS.end - MARKS.start) / 2;

/// The IPVS flag that enables persistence (session affinity).
pub const PERSISTENT: u32 = 1;
/// The scheduler flag that skips to the next real server if the hashed one has weight 0 (`mh-fallback`, `sh-fallback`).
const FALLBACK: u32 = 8;
/// The mask of the virtual server flags that user space configures. The kernel sets the others.
pub const CONFIGURABLE_FLAGS: u32 = 0x3d;

/// A sentinel weight for an observed real server whose forwarding method is not masquerading. It differs from every
/// desired weight, so the diff repairs that server.
pub const NOT_MASQUERADED: u32 = u32::MAX;

/// Encodes a mark number as a packet mark in [`MARKS`], skipping the masquerade bit.
#[must_use]
pub fn encode_mark(number: u32) -> u32 {
    let low = number & (MASQUERADE_MARK - 1);
    MARKS.start | (number & !(MASQUERADE_MARK - 1)) << 1 | low
}

/// Decodes a packet mark into its mark number. Returns `None` if the mark is not one of Fairlead's.
#[must_use]
pub fn decode_mark(mark: u32) -> Option<u32> {
    let is_owned = MARKS.contains(&mark) && mark & MASQUERADE_MARK == 0;
    let rest = mark & !MARKS.start;
    is_owned.then_some(rest >> 1 & !(MASQUERADE_MARK - 1) | rest & (MASQUERADE_MARK - 1))
}

/// Identifies a virtual server by the packets that it matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum VirtualServerId {
    /// Matches by protocol, destination address and port.
    Address(Protocol, SocketAddr),
    /// Matches by packet mark.
    Mark(Family, u32),
}

impl VirtualServerId {
    /// Returns the ID of the virtual server at a frontend's address, protocol and port.
    #[must_use]
    pub fn from_frontend((ip, protocol, port): (IpAddr, Protocol, u16)) -> Self {
        Self::Address(protocol, SocketAddr::new(ip, port))
    }

    /// Returns the `ipvsadm` option that selects this virtual server.
    #[must_use]
    pub fn ipvsadm_option(&self) -> String {
        match self {
            Self::Address(Protocol::Tcp, address) => format!("-t {address}"),
            Self::Address(Protocol::Udp, address) => format!("-u {address}"),
            Self::Address(Protocol::Sctp, address) => format!("--sctp-service {address}"),
            Self::Mark(Family::V4, mark) => format!("-f {mark}"),
            Self::Mark(Family::V6, mark) => format!("-f {mark} -6"),
        }
    }

    /// Returns the virtual server's address family.
    #[must_use]
    pub fn family(&self) -> Family {
        match self {
            Self::Address(_, address) => Family::from_ip(address.ip()),
            Self::Mark(family, _) => *family,
        }
    }
}

impl fmt::Display for VirtualServerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(protocol, address) => write!(f, "{} {address}", protocol.name()),
            Self::Mark(Family::V4, mark) => write!(f, "mark {mark:#x}"),
            Self::Mark(Family::V6, mark) => write!(f, "mark {mark:#x} (IPv6)"),
        }
    }
}

/// The settings with which a virtual server chooses a real server.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SchedulerConfig {
    /// The name of the IPVS scheduler.
    pub scheduler: Cow<'static, str>,
    /// The IPVS flags, restricted to [`CONFIGURABLE_FLAGS`].
    pub flags: u32,
    /// The session affinity timeout in seconds, or 0 for no affinity.
    pub persistence: u32,
}

/// An IPVS virtual server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VirtualServer {
    /// The scheduler settings.
    pub balance: SchedulerConfig,
    /// The weight of each real server. One with weight 0 gets no new connections.
    pub reals: BTreeMap<SocketAddr, u32>,
}

impl VirtualServer {
    /// Builds a virtual server from the `active` endpoints and, with weight 0, the draining endpoints of `plan`.
    /// Returns `None` if there are neither.
    #[must_use]
    pub fn from_plan(plan: &PortPlan, active: &[Backend]) -> Option<Self> {
        let mut reals: BTreeMap<SocketAddr, u32> = plan.kept.iter().map(|address| (*address, 0)).collect();
        // The `Local` policy can fall back to an endpoint that the `Cluster` policy drains.
        reals.extend(plan.local.iter().map(|backend| (backend.address, 0)));
        reals.extend(active.iter().map(|backend| (backend.address, backend.weight)));
        (!reals.is_empty()).then(|| Self { balance: scheduler_config(plan, active), reals })
    }

    /// Adapts the virtual server to selection by packet mark.
    ///
    /// Persistence is replaced with Maglev hashing of the client address. A persistent virtual server that is selected
    /// by mark does not translate ports, because `ip_vs_sched_persist` uses the virtual server's port and it has none.
    #[must_use]
    pub fn for_mark_selection(mut self) -> Self {
        if self.balance.persistence > 0 {
            self.balance =
                SchedulerConfig { scheduler: Cow::Borrowed(Scheduler::Maglev.name()), flags: FALLBACK, persistence: 0 };
        }
        self
    }
}

fn scheduler_config(plan: &PortPlan, active: &[Backend]) -> SchedulerConfig {
    let equal_weights = active.iter().all(|backend| backend.weight == 1);
    let default = if plan.needs_first_choice() { Scheduler::Maglev } else { Scheduler::RoundRobin };
    let scheduler = match plan.scheduler.unwrap_or(default) {
        Scheduler::RoundRobin if !equal_weights => Scheduler::WeightedRoundRobin,
        Scheduler::LeastConnection if !equal_weights => Scheduler::WeightedLeastConnection,
        other => other,
    };
    let mut flags = if matches!(scheduler, Scheduler::Maglev | Scheduler::SourceHashing) { FALLBACK } else { 0 };
    let persistence = plan.affinity_seconds.unwrap_or_default();
    if persistence > 0 {
        flags |= PERSISTENT;
    }
    SchedulerConfig { scheduler: Cow::Borrowed(scheduler.name()), flags, persistence }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_round_trip_and_avoid_masquerade_bit() {
        for expected in [0, 1, 0x3fff, 0x4000, 0x4001, 0xabcd, MAX_MARKS - 1] {
            let mark = encode_mark(expected);
            assert!(MARKS.contains(&mark) && mark & MASQUERADE_MARK == 0, "{mark:#x}");
            assert_eq!(decode_mark(mark), Some(expected));
        }
        for foreign in [0, 1, MASQUERADE_MARK, MARKS.start | MASQUERADE_MARK, MARKS.end] {
            assert_eq!(decode_mark(foreign), None, "{foreign:#x}");
        }
    }
}
