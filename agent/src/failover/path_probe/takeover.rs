//! Chooses which of the addresses that this node would take over are probed in each round. Pure.
//!
//! The holders take turns, and so do the addresses of each holder. Once one address has failed, a *sweep* tests the
//! holder's other addresses without waiting for their turn.

use super::catalog::keys_after;
use crate::load_balancer::announce::watched::WatchedAddress;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// The interval between rounds. With the limit below, that makes 2 probes a second to one holder, and 8 in all.
pub(super) const ROUND: Duration = Duration::from_millis(500);
/// Maximum number of probes in a round, each to another holder.
const PROBES_PER_ROUND: usize = 4;
/// A holder is probed in every round by a first successor, and at least in every third by the others.
const MAX_ROUNDS_BETWEEN: usize = 3;
/// Maximum number of addresses that one round takes from a sweep.
const SWEPT_PER_ROUND: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// By node name. Each has at least one address.
    holders: BTreeMap<String, Holder>,
    /// The holder that had the last turn.
    last_holder: Option<String>,
    /// Counts the rounds, and wraps.
    round: usize,
}

#[derive(Debug, Default)]
struct Holder {
    addresses: Vec<HeldAddress>,
    /// Counts the holder's turns, and wraps.
    turns: usize,
    /// The addresses that are still to be tested because another one has failed.
    sweep: Vec<IpAddr>,
}

#[derive(Debug)]
struct HeldAddress {
    address: IpAddr,
    /// The number of nodes that take the address over before this one.
    rank: usize,
}

/// One test of an address.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Turn {
    pub holder: String,
    pub address: IpAddr,
    /// Counts the visits to this address, so that they can take turns among its ports.
    pub visit: usize,
}

/// An address that a sweep has reached.
pub(super) struct Swept {
    pub holder: String,
    pub address: IpAddr,
}

impl Schedule {
    /// Replaces the addresses. A holder that remains keeps its turn and its sweep.
    pub fn set_watched<'a>(&mut self, watched: impl Iterator<Item = &'a WatchedAddress>) {
        for holder in self.holders.values_mut() {
            holder.addresses.clear();
        }
        for entry in watched {
            let holder = self.holders.entry(entry.holder.clone()).or_default();
            holder.addresses.push(HeldAddress { address: entry.address, rank: entry.rank });
        }
        self.holders.retain(|_, holder| !holder.addresses.is_empty());
    }

    pub fn is_empty(&self) -> bool {
        self.holders.is_empty()
    }

    /// Begins a round, and returns its turns.
    pub fn next_round(&mut self) -> Vec<Turn> {
        self.round = self.round.wrapping_add(1);
        // If more holders are due than fit, the next round goes on where this one stops.
        let due: Vec<String> = keys_after(&self.holders, self.last_holder.as_ref())
            .filter(|name| self.holders[*name].is_due(self.round))
            .take(PROBES_PER_ROUND)
            .cloned()
            .collect();
        if let Some(last) = due.last() {
            self.last_holder = Some(last.clone());
        }

        let mut turns = Vec::new();
        for name in due {
            if let Some(holder) = self.holders.get_mut(&name) {
                turns.push(holder.take_turn(name));
            }
        }
        turns
    }

    /// Queues the other addresses of a holder, which probably share the fault of `failed`.
    pub fn sweep(&mut self, holder: &str, failed: IpAddr) {
        let Some(holder) = self.holders.get_mut(holder) else {
            return;
        };
        // While addresses still wait, further failures add nothing. Once all are taken, a new one starts another sweep.
        if !holder.sweep.is_empty() {
            return;
        }
        for held in &holder.addresses {
            if held.address != failed {
                holder.sweep.push(held.address);
            }
        }
    }

    /// Returns up to `room` of the queued addresses.
    pub fn take_swept(&mut self, room: usize) -> Vec<Swept> {
        let limit = room.min(SWEPT_PER_ROUND);
        let mut swept = Vec::new();
        for (name, holder) in &mut self.holders {
            while swept.len() < limit
                && let Some(address) = holder.sweep.pop()
            {
                swept.push(Swept { holder: name.clone(), address });
            }
        }
        swept
    }
}

impl Holder {
    /// The sooner this node would take over any of the holder's addresses, the more often the holder is due.
    fn is_due(&self, round: usize) -> bool {
        let best_rank = self.addresses.iter().map(|held| held.rank).min().unwrap_or(0);
        let rounds_between = (best_rank + 1).min(MAX_ROUNDS_BETWEEN);
        round.is_multiple_of(rounds_between)
    }

    fn take_turn(&mut self, name: String) -> Turn {
        self.turns = self.turns.wrapping_add(1);
        let count = self.addresses.len();
        let address = self.addresses[self.turns % count].address;
        Turn { holder: name, address, visit: self.turns / count }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failover::path_probe::fixtures::watched;
    use std::collections::BTreeSet;

    fn turns(watched: &[WatchedAddress], rounds: usize) -> Vec<Turn> {
        let mut schedule = Schedule::default();
        schedule.set_watched(watched.iter());
        (0..rounds).flat_map(|_| schedule.next_round()).collect()
    }

    #[test]
    fn later_successors_probe_less_often() {
        let turns = turns(&[watched(1, "a", 0), watched(2, "b", 1), watched(3, "c", 2)], 30);
        let count = |holder| turns.iter().filter(|turn| turn.holder == holder).count();
        assert_eq!(["a", "b", "c"].map(count), [30, 15, 10]);
    }

    #[test]
    fn rate_is_capped_and_every_address_gets_a_turn() {
        let many: Vec<_> = (0..200).map(|number| watched(number, &format!("n{}", number % 50), 0)).collect();
        let turns = turns(&many, 50);
        assert_eq!(turns.len(), 50 * PROBES_PER_ROUND);
        assert_eq!(turns.iter().map(|turn| turn.address).collect::<BTreeSet<_>>().len(), 200);
    }

    #[test]
    fn sweep_covers_the_holders_other_addresses_in_bounded_steps() {
        let all: Vec<_> = (0..21).map(|number| watched(number, "a", 0)).chain([watched(99, "b", 0)]).collect();
        let mut schedule = Schedule::default();
        schedule.set_watched(all.iter());
        schedule.sweep("a", all[0].address);
        assert_eq!([1, 99, 99, 99].map(|room| schedule.take_swept(room).len()), [1, 16, 3, 0]);
    }
}
