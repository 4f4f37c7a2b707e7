//! Derives the endpoints of each frontend from the iptables rules in the kernel.

use crate::Family;
use crate::flows::{Bindings, Frontend};
use crate::iptables::extra_match::ExtraMatch;
use crate::iptables::observed::Observed;
use crate::iptables::rule::{Rule, Target};
use crate::iptables::{ChainNames, FamilyTable, Table};
use std::collections::BTreeSet;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::iptables::bindings::*;

/// Returns the bindings of `family`, found by following each Service entry to its DNAT rules.
#[must_use]
pub fn from_observed(observed: &Observed, family: Family, names: &ChainNames) -> Bindings {
    let nat = FamilyTable::new(family, Table::Nat);
    let rules =
        |chain: &str| observed.chain(nat, chain).iter().filter_map(|line| line.rule.as_ref()).collect::<Vec<&Rule>>();
    let mut bindings = Bindings::new();
    let mut entries = [rules(&names.services()), rules(&names.node_ports())].concat();
    let mut range_chains = BTreeSet::new();
    while let Some(entry) = entries.pop() {
        let is_address_range = entry.protocol.is_none() && entry.destination.is_some_and(|net| !net.negated);
        let is_port_range = matches!(entry.extra_match(), Some(ExtraMatch::DestinationPorts(_)));
        if (is_address_range || is_port_range)
            && let Some(chain) = entry.jumps_to()
            && range_chains.insert(chain)
        {
            entries.extend(rules(chain));
        }
        let (Some(protocol), Some(port), Some(target)) = (entry.protocol, entry.destination_port, entry.jumps_to())
        else {
            continue;
        };
        let address = entry.destination.filter(|net| !net.negated).map(|net| net.net.addr());
        let endpoints = bindings.entry(Frontend { protocol, address, port }).or_default();
        let mut visited = BTreeSet::from([target]);
        let mut pending = vec![target];
        while let Some(name) = pending.pop() {
            for rule in rules(name) {
                match &rule.target {
                    Target::Dnat(endpoint) => {
                        endpoints.living.insert(*endpoint);
                    }
                    Target::Jump(next) if visited.insert(next) => pending.push(next),
                    _ => {}
                }
            }
        }
        endpoints.serves |= !endpoints.living.is_empty();
    }
    bindings
}
