//! The nftables table in which the kernel records the endpoints that leave a SYN unanswered.
//!
//! A SYN of a Service connection adds its endpoint to the set `unanswered`, and any SYN-ACK from that endpoint removes
//! it. The set is therefore almost empty however many endpoints are busy, and cheap to read. Adding and removing an
//! element for every connection would be slow, so SYNs are ignored while the endpoint is in the short-lived set
//! `answered`.
//!
//! Two more sets show how long clients keep trying, and whether a port is in use at all. `retried` has the time of an
//! endpoint's latest unanswered SYN, from the second on, and `in-use` that of its latest SYN-ACK.
//!
//! A SYN counts before this node's firewalls, and a forwarded SYN-ACK after them, so a node that drops either sees its
//! clients fail. The SYNs of path probes do not count.
//!
//! The node's own clients still get their answers if it drops only forwarded ones. A SYN-ACK for another host therefore
//! adds its endpoint to `unforwarded` on arrival, unless one has just been `forwarded`, and removes it when it leaves.
//!
//! The table also has the sets and chains of [`crate::traffic`]. In a table of their own, they would add two base chains
//! that every packet of the host has to pass.
//!
//! Invariant: the table changes no packet and no verdict.

use crate::failover_timers::ejection::UNANSWERED_TIMEOUT;
use crate::kernel::KernelError;
use crate::kernel::keeper::{Inventory, Set, Table, TableChain, TableKeeper, match_service_flow};
use crate::kernel::linux::NftSocket;
use crate::kernel::linux::wire::parse_address;
use crate::outlier::readings::{RETRIED_TIMEOUT, USED_TIMEOUT};
use crate::packet::tcp::PROBE_WINDOW;
use crate::plan::Family;
use crate::plan::host::OUTLIER_TABLE;
use crate::plan::nftables::set::family_name;
use crate::traffic::{CounterTables, Installation, Scope, counting_rules};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long SYNs are ignored after a SYN-ACK.
const ANSWERED_TIMEOUT: Duration = Duration::from_millis(50);
/// The size of each set. Removed elements count until the kernel collects them, once a second.
///
/// The kernel allocates buckets for the lower 16 bits of the size at once, and visits all of them in each dump and each
/// collection. With this size a set starts small and grows as needed.
const MAX_ENDPOINTS: u32 = 1 << 16;
/// A priority at which every packet passes after its endpoint was selected. The modes with NAT select it at -100.
const AFTER_DESTINATION_NAT: i32 = -80;
/// The same for IPVS, which selects it late in the input and output hooks.
const AFTER_IPVS: i32 = 110;
/// A priority of the postrouting hook at which a packet still has its client's address.
const BEFORE_SOURCE_NAT: i32 = 90;
/// The pause before counters are tried again on a host that has rejected them.
const COUNTERS_RETRY_DELAY: Duration = Duration::from_secs(120);
/// A priority that is later than those of firewalls.
const AFTER_FIREWALLS: i32 = 30_000;

/// A set of endpoints whose elements expire.
#[derive(Clone, Copy)]
pub(super) struct TimedSet {
    name: &'static str,
    timeout: Duration,
}

pub(super) const UNANSWERED: TimedSet = TimedSet { name: "unanswered", timeout: UNANSWERED_TIMEOUT };
pub(super) const RETRIED: TimedSet = TimedSet { name: "retried", timeout: RETRIED_TIMEOUT };
pub(super) const USED: TimedSet = TimedSet { name: "in-use", timeout: USED_TIMEOUT };
pub(super) const UNFORWARDED: TimedSet = TimedSet { name: "unforwarded", ..UNANSWERED };
const FORWARDED: TimedSet = TimedSet { name: "forwarded", ..ANSWERED };
const ANSWERED: TimedSet = TimedSet { name: "answered", timeout: ANSWERED_TIMEOUT };

/// The table of one family, in the network namespace of the calling thread.
pub(super) struct HandshakeTable {
    family: Family,
    is_ipvs: bool,
    keeper: TableKeeper,
    counters: CounterTables,
    /// The table with counters, and the scope that it was planned for.
    planned: Option<(Arc<Scope>, Table)>,
    /// The kernel's handle of the table that was last written from here.
    own_handle: Option<u64>,
    /// Until this time, the table is installed without the counters.
    retry_counters_at: Option<Instant>,
    /// `None` while the table is not installed.
    socket: Option<NftSocket>,
}

impl HandshakeTable {
    pub fn new(inventory: &Inventory, counters: CounterTables, family: Family, is_ipvs: bool) -> Self {
        let keeper = TableKeeper::new(inventory, family.into(), OUTLIER_TABLE);
        Self {
            family,
            is_ipvs,
            keeper,
            counters,
            planned: None,
            own_handle: None,
            retry_counters_at: None,
            socket: None,
        }
    }

    /// Installs or repairs the table.
    pub fn sync(&mut self) -> Result<(), KernelError> {
        let socket = self.socket.take();
        if !self.sync_with_counters()? {
            // Failover must not depend on what the counters need from the kernel and from `nft`.
            self.keeper.sync(Some(&plan(self.family, self.is_ipvs, None)))?;
            self.retry_counters_at.get_or_insert_with(|| Instant::now() + COUNTERS_RETRY_DELAY);
        }
        let socket = socket.map_or_else(NftSocket::open, Ok);
        self.socket = Some(socket.map_err(|source| KernelError::Netlink { what: OUTLIER_TABLE.into(), source })?);
        Ok(())
    }

    /// Returns whether the table is installed with its counters.
    fn sync_with_counters(&mut self) -> Result<bool, KernelError> {
        if self.retry_counters_at.is_some_and(|due| Instant::now() < due) {
            return Ok(false);
        }
        self.retry_counters_at = None;
        let mut failure = None;
        let is_counting = self.counters.install(self.family, |scope| {
            self.planned.take_if(|(planned_for, _)| !Arc::ptr_eq(planned_for, scope));
            let (_, table) =
                self.planned.get_or_insert_with(|| (scope.clone(), plan(self.family, self.is_ipvs, Some(scope))));
            let replaced_at = self.keeper.replaced_at();
            if let Err(error) = self.keeper.sync(Some(table)) {
                return Installation::Failed(failure.insert(error).to_string());
            }
            if self.keeper.replaced_at() != replaced_at {
                let handle = NftSocket::open().and_then(|mut socket| socket.table_handle(self.family, OUTLIER_TABLE));
                self.own_handle = handle.ok();
            }
            Installation::Counting { own_handle: self.own_handle }
        });
        match failure {
            // `nft` timed out on a busy host, for example, which says nothing against the counters.
            Some(error @ KernelError::Run { .. }) => Err(error),
            _ => Ok(is_counting),
        }
    }

    pub fn is_installed(&self) -> bool {
        self.socket.is_some()
    }

    /// Returns the endpoints in a set, and how long ago each was recorded.
    ///
    /// If the table cannot be read, it has none, and counts as not installed until the next [`Self::sync`].
    pub fn read(&mut self, set: TimedSet) -> Vec<(SocketAddr, Duration)> {
        let Some(socket) = &mut self.socket else { return Vec::new() };
        let mut endpoints = Vec::new();
        let dumped = socket.visit_expiring(self.family, OUTLIER_TABLE, set.name, |element| {
            let age = set.timeout.saturating_sub(element.remaining_lifetime);
            endpoints.extend(parse_key(element.key).map(|endpoint| (endpoint, age)));
        });
        if dumped.is_err() {
            // A firewall has probably flushed the ruleset. If the cause persists, the next installation reports it.
            self.socket = None;
            return Vec::new();
        }
        endpoints
    }
}

/// Returns the table. Without a `scope`, it does not count connections.
fn plan(family: Family, is_ipvs: bool, scope: Option<&Scope>) -> Table {
    let address_type = if family == Family::V4 { "ipv4_addr" } else { "ipv6_addr" };
    let declare = |TimedSet { name, timeout }| {
        let milliseconds = timeout.as_millis();
        let key = format!("type {address_type} . inet_service;");
        Set::dynamic(name, &format!("{key} size {MAX_ENDPOINTS}; flags dynamic,timeout; timeout {milliseconds}ms;"))
    };
    let mut sets = Vec::from([UNANSWERED, RETRIED, ANSWERED, USED, UNFORWARDED, FORWARDED].map(declare));

    // Conntrack knows the endpoint in both directions, whether or not the packet has been translated yet.
    let endpoint = format!("ct reply {} saddr . ct reply proto-src", family_name(family));
    let record_syn = vec![
        format!("meta l4proto tcp {endpoint} @retried update @retried {{ {endpoint} }}"),
        format!("meta l4proto tcp {endpoint} @unanswered update @retried {{ {endpoint} }}"),
        format!("meta l4proto tcp add @unanswered {{ {endpoint} }}"),
    ];
    let record_answer = vec![
        format!("meta l4proto tcp delete @unanswered {{ {endpoint} }}"),
        format!("meta l4proto tcp delete @retried {{ {endpoint} }}"),
        format!("meta l4proto tcp update @answered {{ {endpoint} }}"),
        format!("meta l4proto tcp update @in-use {{ {endpoint} }}"),
    ];
    let mut classify =
        vec![format!("ct direction original tcp window != {PROBE_WINDOW} {endpoint} != @answered goto client-syn")];
    if !is_ipvs {
        // A SYN-ACK that has arrived for another host is left to the forward hook.
        classify.push("ct direction reply meta iif != 0 fib daddr type != local goto answer-arrives".to_owned());
    }
    classify.push("ct direction reply goto answer".to_owned());
    let mut chains = vec![
        TableChain::regular("client-syn", record_syn),
        TableChain::regular("answer", record_answer),
        TableChain::regular("handshake", classify),
    ];

    let is_handshake = format!("tcp flags & syn == syn {}", match_service_flow());
    let mut opening = vec![format!("{is_handshake} jump handshake")];
    let mut count_reply = None;
    if let Some(scope) = scope {
        let counting = counting_rules(family, is_ipvs, scope);
        opening.extend([counting.count_attempt, counting.count_reply.clone()]);
        count_reply = Some(counting.count_reply);
        sets.extend(counting.sets);
        chains.extend(counting.chains);
    }
    chains.push(TableChain::regular("opening", opening));

    // Every packet passes this match, and nearly all leave at it. A connection is assured after its handshake.
    let is_opening = "ct status & assured != assured";
    let hooks = if is_ipvs {
        [("input", AFTER_IPVS), ("postrouting", BEFORE_SOURCE_NAT)]
    } else {
        [("prerouting", AFTER_DESTINATION_NAT), ("output", AFTER_DESTINATION_NAT)]
    };
    for (hook, priority) in hooks {
        let rules = vec![format!("{is_opening} goto opening")];
        chains.push(TableChain::base(hook, &format!("filter hook {hook}"), priority, rules));
    }
    if !is_ipvs {
        let arrives = vec![
            format!("meta l4proto tcp {endpoint} != @forwarded add @unforwarded {{ {endpoint} }}"),
            // This skips the counters. The client has no answer unless the firewalls let it leave.
            "accept".to_owned(),
        ];
        let mut leaves = vec![
            format!("meta l4proto tcp delete @unforwarded {{ {endpoint} }}"),
            format!("meta l4proto tcp update @forwarded {{ {endpoint} }}"),
            "jump answer".to_owned(),
        ];
        leaves.extend(count_reply);
        chains.push(TableChain::regular("answer-arrives", arrives));
        chains.push(TableChain::regular("answer-leaves", leaves));
        let rules = vec![format!("{is_opening} {is_handshake} ct direction reply jump answer-leaves")];
        chains.push(TableChain::base("forward", "filter hook forward", AFTER_FIREWALLS, rules));
    }
    Table { sets, chains }
}

/// Parses an address that is followed by a port, padded to four bytes.
fn parse_key(key: &[u8]) -> Option<SocketAddr> {
    let (address, port) = key.split_last_chunk::<4>()?;
    Some(SocketAddr::new(parse_address(address)?, u16::from_be_bytes([port[0], port[1]])))
}

/// Returns a typical table, with which a host can be tested.
pub(crate) fn sample_table(family: Family) -> Table {
    plan(family, false, Some(&Scope::default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_only_keys_of_either_family() {
        assert_eq!(parse_key(&[10, 0, 0, 1, 0x1f, 0x90, 0, 0]), "10.0.0.1:8080".parse().ok());
        for length in 0..40 {
            assert_eq!(parse_key(&vec![1; length]).is_some(), length == 8 || length == 20, "{length}");
        }
    }
}
