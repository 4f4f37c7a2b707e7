//! Counts the connections to Services that NetworkPolicies drop. The policy table has these rules, because a dropped
//! packet never gets to the other counters.

use super::rules::{MAX_KEYS, UNSERVED};
use super::tally::{Counter, Counts, Flow, Stage, TIMEOUT, Tally};
use crate::kernel::catalog::POLICY_TABLE;
use crate::kernel::keeper::{Set, Table, TableChain, TableFamily, TableId, TableReader, match_service_flow};
use crate::plan::Family;
use crate::plan::nftables::set::{address_type, family_name};
use ipnet::IpNet;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Instant;

/// The chain that a packet must pass before it is dropped.
pub(crate) const CHAIN: &str = "count-denied";

const TABLE: TableId = TableId { family: TableFamily::Inet, name: POLICY_TABLE };
/// An attempt is remembered for longer than a client waits before it repeats its SYN.
const ATTEMPT_SECONDS: u64 = 70;

/// Adds the [`CHAIN`] and its sets.
pub(crate) fn add_to(table: &mut Table) {
    // `nft` needs the match of the protocol to know the type of conntrack's port.
    let is_for_service = format!("{} meta l4proto {{ tcp, udp, sctp }}", match_service_flow());
    let mut rules = Vec::new();
    for family in Family::ALL {
        let ip = family_name(family);
        let address = address_type(family);
        let mut declare = |name: &str, last_field: &str, seconds: u64| {
            let key = format!("type {address} . {address} . inet_service . {last_field};");
            let expiry = format!("flags dynamic,timeout; timeout {seconds}s; gc-interval 15s;");
            table.sets.push(Set::dynamic(name, &format!("{key} size {MAX_KEYS}; {expiry}")));
        };
        let (attempts, counters) = (format!("denied-{ip}-attempts"), counter_set(family));
        declare(&attempts, "inet_service", ATTEMPT_SECONDS);
        declare(&counters, "inet_proto", TIMEOUT.as_secs());

        let flow = format!("{ip} saddr . ct original {ip} daddr . ct original proto-dst");
        let is_first = format!("{flow} . th sport != @{attempts}");
        rules.push(format!("{is_for_service} {is_first} update @{counters} {{ {flow} . meta l4proto counter }}"));
        rules.push(format!("{is_for_service} update @{attempts} {{ {flow} . th sport }}"));
    }
    table.chains.push(TableChain::regular(CHAIN, rules));
}

fn counter_set(family: Family) -> String {
    format!("denied-{}-connections", family_name(family))
}

/// Reads the counters in the calling thread's network namespace.
#[derive(Default)]
pub(super) struct DeniedConnections {
    reader: TableReader,
    tally: Tally,
}

impl DeniedConnections {
    /// Returns those since the last call. Only the clients that are `inside` keep their addresses.
    pub fn read(&mut self, inside: &[IpNet], now: Instant) -> Vec<(Flow, Counts)> {
        let mut counters = Vec::new();
        for family in Family::ALL {
            // A table that cannot be read is reported by the policies' own task.
            let _ = self.reader.visit_counters(TABLE, &counter_set(family), |element| {
                let updated_at = now.checked_sub(TIMEOUT.saturating_sub(element.remaining_lifetime)).unwrap_or(now);
                if let Some(flow) = UNSERVED.parse_key(family, element.key) {
                    counters.push(Counter { flow, stage: Stage::Attempt, packets: element.packets, updated_at });
                }
            });
        }
        let mut flows = self.tally.advance(counters, now);
        for (Flow { client, .. }, counts) in &mut flows {
            *counts = Counts { denied: counts.connections, ..Counts::default() };
            if !inside.iter().any(|network| network.contains(&*client)) {
                *client = if client.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
            }
        }
        flows
    }
}
