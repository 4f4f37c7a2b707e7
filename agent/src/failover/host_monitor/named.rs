//! Watches the hosts that the servers name, wherever they are in the ring. Pure.
//!
//! All agents of a server must leave it quickly when its host dies, or they would miss the removal of its endpoints. And
//! a host that the leader has found unreachable is dead for this node only if it stays so, and does not reply here either.

use crate::cluster::host_table::HostTable;
use crate::cluster::host_table::record::MAX_RTT;
use crate::failover_timers::host_monitor::REPORT_PERIOD;
use crate::failover_timers::hosts::{DEAD_AFTER, SLOW_INTERVAL, WATCH_INTERVAL};
use crate::packet::echo::Echo;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

#[derive(Default)]
pub(super) struct NamedHosts {
    /// The servers whose hosts have just stopped responding. They stay here for a while after the agent has left them.
    pub silent_servers: BTreeSet<IpAddr>,
    unreachable: BTreeMap<String, Unreachable>,
}

struct Unreachable {
    address: Option<IpAddr>,
    since: Duration,
}

impl NamedHosts {
    /// Sets the nodes that the leader has found unreachable. `address_of` is asked about each new one.
    pub fn set_unreachable(
        &mut self,
        nodes: BTreeSet<String>,
        address_of: impl Fn(&str) -> Option<IpAddr>,
        now: Duration,
    ) {
        self.unreachable.retain(|node, _| nodes.contains(node));
        for node in nodes {
            self.unreachable
                .entry(node)
                .or_insert_with_key(|node| Unreachable { address: address_of(node), since: now });
        }
    }

    /// Updates [`Self::silent_servers`], and returns the probes that are due.
    pub fn tick(&mut self, table: &HostTable, server: Option<IpAddr>, now: Duration) -> Vec<Echo> {
        let mut probes = Vec::new();
        for address in std::mem::take(&mut self.silent_servers).into_iter().chain(server) {
            let record = table.get(address);
            let silence = record.without_echo;
            // A host that has never answered, or not for long, may have a firewall.
            let is_late = record.is_echo_expected && (record.rtt()..REPORT_PERIOD).contains(&silence.length(now));
            // All agents of the server reconnect at once, so this takes more than a brief silence.
            let is_silent = is_late && silence.counts() && silence.length(now) >= MAX_RTT;
            if is_silent {
                self.silent_servers.insert(address);
            }
            let interval = if is_late && !is_silent { WATCH_INTERVAL } else { SLOW_INTERVAL };
            probes.extend(table.probe(address, interval, now));
        }
        for address in self.unreachable.values().filter_map(|host| host.address) {
            probes.extend(table.probe(address, SLOW_INTERVAL, now));
        }
        probes
    }

    /// Returns the unreachable nodes that are dead. The leader has already shown the cluster's patience.
    pub fn dead<'a>(&'a self, table: &'a HostTable, now: Duration) -> impl Iterator<Item = String> + 'a {
        let is_dead = move |host: &Unreachable| {
            let is_silent_here = host.address.is_none_or(|address| table.get(address).without_echo.counts());
            is_silent_here && now >= host.since + DEAD_AFTER
        };
        self.unreachable.iter().filter(move |(_, host)| is_dead(host)).map(|(node, _)| node.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreachable_host_is_dead_after_five_seconds_unless_it_replies() {
        for (replies_from, died_at) in [(u64::MAX, Some(5_000)), (4_400, None)] {
            let (table, mut hosts) = (HostTable::default(), NamedHosts::default());
            hosts.set_unreachable(["n2".into()].into(), |_| Some([192, 0, 2, 2].into()), Duration::ZERO);
            let found = (0..20_000).step_by(100).find(|ms| {
                let now = Duration::from_millis(*ms);
                for probe in hosts.tick(&table, None, now).into_iter().filter(|_| *ms >= replies_from) {
                    table.receive(probe, now);
                }
                hosts.dead(&table, now).count() == 1
            });
            assert_eq!(found, died_at);
        }
    }
}
