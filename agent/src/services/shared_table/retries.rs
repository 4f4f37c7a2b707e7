//! Plans the rules that make a client try again when an endpoint refuses its connection. Pure.
//!
//! Conntrack deletes an entry whose only reply is a reset, so the client's next SYN selects an endpoint again. These rules
//! *hide* the refusal by giving the reset a wrong acknowledgment number. A client must ignore such a reset, and Linux then
//! repeats its SYN within milliseconds. An ICMP error is dropped instead.
//!
//! A frontend is *refusing* from a refusal until it next accepts a connection. It is *patient* for the beginning of that
//! time, and only then are its refusals hidden. A Service can ask for more patience, which then also covers the node's own
//! refusals for lack of an endpoint.
//!
//! Invariants:
//! - A retry is a new SYN of the client, so it passes every rule that the first one passed.
//! - The refusals of probes are not hidden.
//! - A full set can only let a refusal through, or prolong a frontend's patience. The limits per connection still hold.

use super::handshakes::USED;
use crate::kernel::keeper::{Set, Table, TableChain, match_bits};
use crate::packet_path::marks::{ADMITTED_FLOW_MARK, COUNTED_MARK, FIRST_RETRY_MARK, RETRY_MARKS, SECOND_RETRY_MARK};
use crate::packet_path::stages;
use crate::plan::Family;
use crate::plan::flows::Frontend;
use crate::plan::nftables::set::{address_type, family_name};
use crate::services::traffic::not_clients;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A frontend's usual patience. It ends just before a client's timer first repeats a SYN, which then gets the error.
const PATIENCE: Duration = Duration::from_millis(900);
/// The patience of an address that moves to another node if its endpoints refuse. It ends before the timer's second SYN.
const MOVABLE_PATIENCE: Duration = Duration::from_millis(1_900);
/// How long a frontend counts as refusing after its last refusal.
const REFUSING_TIMEOUT: Duration = Duration::from_mins(10);
/// After this long without a refusal, a frontend may have recovered unnoticed, so one more refusal is hidden.
const RECENT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connection's hidden refusals are remembered. It spans the gaps between the SYNs of the longest wait.
const HIDDEN_TIMEOUT: Duration = Duration::from_secs(40);
/// How long a client's next SYN from the same port counts as a retry.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);
/// The most refusals of one connection that are hidden. Linux sends ten SYNs within the longest wait.
const MAX_HIDDEN: u32 = 10;
/// The same for endpoints that accept other connections. They reject this client on purpose.
const MAX_HIDDEN_REJECTIONS: u32 = 3;
/// The size of each set. With this size, a set starts small and grows as needed.
const MAX_ELEMENTS: u32 = 1 << 16;
/// The sets of the connections whose refusals have been hidden, with the counts for their limits.
const HIDDEN_SETS: [&str; 2] = ["hidden-refusals", "hidden-rejections"];
/// The sets of the connections that have been refused at least once, twice and three times.
const RETRY_SETS: [&str; 3] = ["retries", "second-retries", "later-retries"];

/// The TCP frontends of one family that do not have the usual patience.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RetryScope {
    /// Their refusals are never hidden.
    pub without_retries: BTreeSet<Frontend>,
    /// They have the [`MOVABLE_PATIENCE`], and are no NodePorts.
    pub movable: BTreeSet<Frontend>,
    /// By their patience in seconds. A change of the keys replaces the whole table.
    pub waiting: BTreeMap<u32, BTreeSet<Frontend>>,
}

/// How a reset is kept from ending a client's attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hiding {
    WrongAcknowledgment,
    /// For a host whose rules may not change headers. The client repeats its SYN only after a second.
    Drop,
}

/// Plans the rules of one family.
pub(super) struct Retries<'a> {
    pub family: Family,
    pub hiding: Hiding,
    /// Whether the data plane reads the retry marks, to avoid the endpoint that has refused.
    pub marks_retries: bool,
    pub scope: &'a RetryScope,
}

impl Retries<'_> {
    /// Returns the rules that find the refusals among the packets of connections that are not established yet.
    pub fn select() -> [String; 2] {
        ["ct status dying", "ct state related"].map(|matches| format!("{matches} ct direction reply jump failure"))
    }

    /// Returns the rules that tell probes from clients, in a table without the counters, which otherwise do that.
    pub fn mark_probes(&self) -> [String; 3] {
        let mark = format!("ct mark set ct mark | {COUNTED_MARK:#x}");
        let is_first = format!("ct status & confirmed != confirmed {}", match_bits(ADMITTED_FLOW_MARK));
        not_clients(self.family).map(|matches| format!("{is_first} {matches} {mark}"))
    }

    /// Returns the rules for a SYN-ACK.
    pub fn record_answer(&self) -> Vec<String> {
        vec![
            format!("meta l4proto tcp delete @refusing {{ {} }}", self.frontend()),
            format!("meta l4proto tcp {} @hidden-refusals jump forget-retries", self.connection()),
        ]
    }

    /// Adds the sets and chains. `count_retry` is the counters' rule for a hidden refusal.
    pub fn add_to(&self, table: &mut Table, count_retry: Option<String>) {
        self.add_sets(table);
        table.chains.extend([
            TableChain::regular("failure", self.failure_rules()),
            TableChain::regular("refusal", self.refusal_rules()),
            TableChain::regular("record-refusal", self.record_refusal_rules()),
            TableChain::regular("begin-patience", self.begin_patience_rules()),
            TableChain::regular("limit-retries", self.limit_rules()),
            TableChain::regular("hide-refusal", self.hide_rules(count_retry)),
            TableChain::regular("forget-retries", self.forget_rules()),
        ]);
        if self.marks_retries {
            self.add_retry_marks(table);
        }
        if !self.scope.waiting.is_empty() {
            self.add_waiting_for_endpoint(table);
        }
    }

    fn add_sets(&self, table: &mut Table) {
        let frontend = self.frontend_type();
        table.sets.extend([
            timed_set("refusing", &frontend, REFUSING_TIMEOUT),
            timed_set("patient", &frontend, PATIENCE),
            timed_set("refused-recently", &frontend, RECENT_TIMEOUT),
        ]);
        table.sets.extend(HIDDEN_SETS.map(|name| timed_set(name, &self.connection_type(), HIDDEN_TIMEOUT)));
        table.sets.extend(self.frontend_sets("no-retries", &self.scope.without_retries));
        table.sets.push(self.address_set("movable", &self.scope.movable));
        for (seconds, frontends) in &self.scope.waiting {
            table.sets.extend(self.frontend_sets(&waiting_set(*seconds), frontends));
        }
    }

    /// Returns the set `name` for the frontends with an address, and a second one for the NodePorts.
    fn frontend_sets(&self, name: &str, frontends: &BTreeSet<Frontend>) -> [Set; 2] {
        let node_ports = frontends.iter().filter(|it| it.address.is_none()).map(|it| it.port);
        [self.address_set(name, frontends), Set::new(&format!("{name}-node-ports"), "type inet_service;", node_ports)]
    }

    fn address_set(&self, name: &str, frontends: &BTreeSet<Frontend>) -> Set {
        let elements = frontends.iter().filter_map(|it| Some(format!("{} . {}", it.address?, it.port)));
        Set::new(name, &format!("type {};", self.frontend_type()), elements)
    }

    /// Matches a connection to a frontend in either of the [`Self::frontend_sets`].
    fn match_frontends(&self, name: &str) -> [String; 2] {
        [
            format!("ct protocol tcp {} @{name}", self.frontend()),
            format!("ct protocol tcp ct original proto-dst @{name}-node-ports"),
        ]
    }

    /// Passes on the packets with which an endpoint refuses a client.
    fn failure_rules(&self) -> Vec<String> {
        let is_unreachable = match self.family {
            Family::V4 => "icmp type destination-unreachable icmp code != frag-needed",
            Family::V6 => "icmpv6 type destination-unreachable",
        };
        vec![
            format!("ct mark & {ADMITTED_FLOW_MARK:#x} != {ADMITTED_FLOW_MARK:#x} return"),
            // A probe has this mark from its SYN on. A client's has it only together with the other.
            format!("ct mark & {:#x} == {COUNTED_MARK:#x} return", COUNTED_MARK | FIRST_RETRY_MARK),
            // The SYN has not left this node's rules, so it is they that reject it.
            "ct status & confirmed != confirmed return".to_owned(),
            // This host has sent the packet to itself, and it has passed here already.
            "meta iif \"lo\" return".to_owned(),
            "tcp flags & rst == rst ct status dying goto refusal".to_owned(),
            format!("{is_unreachable} ct protocol tcp ct status & seen-reply == 0 goto refusal"),
        ]
    }

    fn refusal_rules(&self) -> Vec<String> {
        let frontend = self.frontend();
        let record_time = format!("update @refused-recently {{ {frontend} }}");
        let may_have_recovered = format!("{frontend} != @refused-recently {} != @hidden-refusals", self.connection());
        let mut rules = Vec::from(self.match_frontends("no-retries").map(|matches| format!("{matches} return")));
        rules.extend([
            "jump record-refusal".to_owned(),
            format!("ct protocol tcp {may_have_recovered} {record_time} goto limit-retries"),
            format!("ct protocol tcp {record_time}"),
            format!("ct protocol tcp {frontend} @patient goto limit-retries"),
        ]);
        rules
    }

    fn record_refusal_rules(&self) -> Vec<String> {
        let frontend = self.frontend();
        vec![
            format!("ct protocol tcp {frontend} != @refusing jump begin-patience"),
            format!("ct protocol tcp update @refusing {{ {frontend} }}"),
        ]
    }

    fn begin_patience_rules(&self) -> Vec<String> {
        let frontend = self.frontend();
        let mut rules = Vec::new();
        for &seconds in self.scope.waiting.keys() {
            let begin = format!("update @patient {{ {frontend} timeout {seconds}s }} return");
            rules.extend(self.match_frontends(&waiting_set(seconds)).map(|matches| format!("{matches} {begin}")));
        }
        let until_moved = format!("timeout {}ms", MOVABLE_PATIENCE.as_millis());
        rules
            .push(format!("ct protocol tcp {frontend} @movable update @patient {{ {frontend} {until_moved} }} return"));
        rules.push(format!("ct protocol tcp update @patient {{ {frontend} }}"));
        rules
    }

    /// A frontend stays patient for as long as it accepts other clients, so each connection has limits of its own.
    fn limit_rules(&self) -> Vec<String> {
        let connection = self.connection();
        let ip = family_name(self.family);
        let accepts_others = format!("ct reply {ip} saddr . ct reply proto-src @{}", USED.name);
        // At this rate, only the burst counts.
        let is_above_limit = format!("limit rate over 1/hour burst {MAX_HIDDEN_REJECTIONS} packets");
        let is_within_limit = format!("limit rate 1/hour burst {MAX_HIDDEN} packets");
        vec![
            format!(
                "ct protocol tcp {accepts_others} update @hidden-rejections {{ {connection} {is_above_limit} }} return"
            ),
            format!("ct protocol tcp update @hidden-refusals {{ {connection} {is_within_limit} }} goto hide-refusal"),
        ]
    }

    fn hide_rules(&self, count_retry: Option<String>) -> Vec<String> {
        let connection = self.connection();
        let mut rules = Vec::from_iter(count_retry);
        if self.marks_retries {
            let was_retry = format!("ct mark & {RETRY_MARKS:#x} != 0");
            let was_second_or_later = match_bits(SECOND_RETRY_MARK);
            rules.push(format!("ct protocol tcp {was_second_or_later} update @later-retries {{ {connection} }}"));
            rules.push(format!("ct protocol tcp {was_retry} update @second-retries {{ {connection} }}"));
            rules.push(format!("ct protocol tcp update @retries {{ {connection} }}"));
        }
        // An entry outlasts an ICMP error. Its next one must be hidden too, but must not count again.
        rules.push(format!("ct mark set ct mark | {:#x}", COUNTED_MARK | FIRST_RETRY_MARK));
        if self.hiding == Hiding::WrongAcknowledgment {
            rules.push("meta l4proto tcp tcp ackseq set 0 accept".to_owned());
        }
        rules.push("drop".to_owned());
        rules
    }

    /// The client's next connection from the same port is no retry, and has limits of its own.
    fn forget_rules(&self) -> Vec<String> {
        let retry_sets = RETRY_SETS.into_iter().filter(|_| self.marks_retries);
        let sets = HIDDEN_SETS.into_iter().chain(retry_sets);
        sets.map(|name| format!("ct protocol tcp delete @{name} {{ {} }}", self.connection())).collect()
    }

    /// Marks a repeated SYN before the data plane selects its endpoint.
    fn add_retry_marks(&self, table: &mut Table) {
        table.sets.extend(RETRY_SETS.map(|name| timed_set(name, &self.connection_type(), RETRY_TIMEOUT)));
        let ip = family_name(self.family);
        let connection = format!("{ip} saddr . tcp sport . {ip} daddr . tcp dport");
        let mark = vec![
            format!("{connection} @later-retries ct mark set ct mark | {RETRY_MARKS:#x} return"),
            format!("{connection} @second-retries ct mark set ct mark | {SECOND_RETRY_MARK:#x} return"),
            format!("ct mark set ct mark | {FIRST_RETRY_MARK:#x}"),
        ];
        table.chains.push(TableChain::regular("mark-retry", mark));
        for hook in stages::MARK_RETRIES.hooks {
            let rules = vec![format!("{connection} @retries goto mark-retry")];
            table.chains.push(TableChain::base(&format!("retries-{hook}"), stages::MARK_RETRIES, hook, rules));
        }
    }

    /// Drops the SYNs that a patient frontend has no endpoint for, before the data plane rejects them.
    fn add_waiting_for_endpoint(&self, table: &mut Table) {
        let ip = family_name(self.family);
        // IPVS translates later, but has marked the connections that it will serve.
        let mut select = vec![format!("{} return", match_bits(ADMITTED_FLOW_MARK))];
        for name in self.scope.waiting.keys().copied().map(waiting_set) {
            select.push(format!("{ip} daddr . tcp dport @{name} goto no-endpoint"));
            select.push(format!("tcp dport @{name}-node-ports fib daddr type local goto no-endpoint"));
        }
        for hook in stages::WAIT_FOR_ENDPOINT.hooks {
            table.chains.push(TableChain::base(
                &format!("wait-{hook}"),
                stages::WAIT_FOR_ENDPOINT,
                hook,
                select.clone(),
            ));
        }

        let mut rules = Vec::from(not_clients(self.family).map(|matches| format!("{matches} return")));
        rules.push("jump record-refusal".to_owned());
        rules.push(format!("ct protocol tcp {} @patient drop", self.frontend()));
        table.chains.push(TableChain::regular("no-endpoint", rules));
    }

    /// `nft` knows the type of conntrack's ports only after a match of the protocol.
    fn frontend(&self) -> String {
        format!("ct original {} daddr . ct original proto-dst", family_name(self.family))
    }

    fn connection(&self) -> String {
        format!("ct original {} saddr . ct original proto-src . {}", family_name(self.family), self.frontend())
    }

    fn frontend_type(&self) -> String {
        format!("{} . inet_service", address_type(self.family))
    }

    fn connection_type(&self) -> String {
        format!("{0} . {0}", self.frontend_type())
    }
}

pub(super) fn waiting_set(seconds: u32) -> String {
    format!("wait-{seconds}s")
}

fn timed_set(name: &str, key_type: &str, timeout: Duration) -> Set {
    let expiry = format!("timeout {}ms; gc-interval 5s;", timeout.as_millis());
    Set::dynamic(name, &format!("type {key_type}; size {MAX_ELEMENTS}; flags dynamic,timeout; {expiry}"))
}
