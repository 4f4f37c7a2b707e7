//! Chooses which of the addresses that this node would take over are probed in each round. Pure.

use super::catalog::after;
use crate::announce::watched::WatchedAddress;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// The interval between rounds.
pub(super) const ROUND: Duration = Duration::from_millis(200);
/// Maximum number of probes in a round.
const PROBES_PER_ROUND: usize = 4;
/// A holder is probed in every round by a first successor, and at least in every third by the others.
const MAX_ROUNDS_BETWEEN: usize = 3;
/// Maximum number of addresses that one round takes from a sweep.
const SWEPT_PER_ROUND: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Schedule {
    holders: BTreeMap<String, Holder>,
    last_holder: Option<String>,
    round: usize,
}

#[derive(Debug, Default)]
struct Holder {
    /// Each with this node's rank for it.
    addresses: Vec<(IpAddr, usize)>,
    turns: usize,
    /// The addresses that are still to be tested because another one has failed.
    sweep: Vec<IpAddr>,
}

/// One probe of an address.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Turn {
    pub holder: String,
    pub address: IpAddr,
    /// Counts the visits to this address, so that they can take turns among its ports.
    pub visit: usize,
    /// The number of handshakes. Two find a fault sooner that only some connections meet.
    pub probes: usize,
}

impl Schedule {
    pub fn set_watched<'a>(&mut self, watched: impl Iterator<Item = &'a WatchedAddress>) {
        self.holders.values_mut().for_each(|holder| holder.addresses.clear());
        for entry in watched {
            self.holders.entry(entry.holder.clone()).or_default().addresses.push((entry.address, entry.rank));
        }
        self.holders.retain(|_, holder| !holder.addresses.is_empty());
    }

    pub fn is_empty(&self) -> bool {
        self.holders.is_empty()
    }

    pub fn next_round(&mut self) -> Vec<Turn> {
        self.round = self.round.wrapping_add(1);
        let is_due =
            |name: &&String| self.round.is_multiple_of((self.holders[*name].rank() + 1).min(MAX_ROUNDS_BETWEEN));
        let due = after(&self.holders, self.last_holder.as_ref()).filter(is_due).take(PROBES_PER_ROUND);
        let due: Vec<String> = due.cloned().collect();
        self.last_holder = due.last().cloned().or(self.last_holder.take());
        let probes = if due.len() * 2 <= PROBES_PER_ROUND { 2 } else { 1 };
        let turn = |name: String| {
            let holder = self.holders.get_mut(&name)?;
            holder.turns = holder.turns.wrapping_add(1);
            let (address, _) = holder.addresses[holder.turns % holder.addresses.len()];
            Some(Turn { holder: name, address, visit: holder.turns / holder.addresses.len(), probes })
        };
        due.into_iter().filter_map(turn).collect()
    }

    /// Queues the other addresses of a holder, which probably share the fault of `failed`.
    pub fn sweep(&mut self, holder: &str, failed: IpAddr) {
        if let Some(holder) = self.holders.get_mut(holder).filter(|holder| holder.sweep.is_empty()) {
            holder.sweep = holder.addresses.iter().map(|(address, _)| *address).filter(|ip| *ip != failed).collect();
        }
    }

    /// Returns up to `room` of the queued addresses, each with its holder.
    pub fn take_swept(&mut self, room: usize) -> Vec<(String, IpAddr)> {
        let queued = self.holders.iter_mut().flat_map(|(name, holder)| {
            std::iter::from_fn(move || holder.sweep.pop().map(|address| (name.clone(), address)))
        });
        queued.take(room.min(SWEPT_PER_ROUND)).collect()
    }
}

impl Holder {
    fn rank(&self) -> usize {
        self.addresses.iter().map(|(_, rank)| *rank).min().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::path::fixtures::watched;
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
        assert_eq!(turns.iter().map(|turn| turn.probes).sum::<usize>(), 50 * PROBES_PER_ROUND);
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
