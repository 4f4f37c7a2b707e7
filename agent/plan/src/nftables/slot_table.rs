//! The slots of a large Service's pool, updated in O(log n) per slot that changes.
//!
//! Invariant: the slots are numbered from 0 without gaps, and each endpoint has as many as
//! [`weighted_slots`](crate::nftables::pool::weighted_slots) gives it.

use crate::nftables::pool::SlotScale;
use crate::service_index::Backends;
use fairlead_proto::view::{PersistentMap, PersistentSet};
use std::collections::BTreeSet;
use std::net::SocketAddr;

/// The endpoint in each slot, and the slots of each endpoint. Clones share their unchanged parts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SlotTable {
    pub slots: PersistentMap<u32, SocketAddr>,
    positions: PersistentSet<(SocketAddr, u32)>,
    /// What the slots were last computed from.
    source: Option<Source>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Source {
    weights: PersistentMap<SocketAddr, u32>,
    divisor: u32,
    scale: SlotScale,
}

impl SlotTable {
    /// Creates a table with these slots. Its first update visits every endpoint.
    pub fn from_slots(slots: &[SocketAddr]) -> Self {
        let mut table = Self::default();
        (0..).zip(slots).for_each(|(slot, endpoint)| table.put(slot, *endpoint));
        table
    }

    /// Returns a table that has the same endpoints as this one, in the order of `slots`.
    pub fn rearranged(&self, slots: &[SocketAddr]) -> Self {
        Self { source: self.source.clone(), ..Self::from_slots(slots) }
    }

    /// Gives `backends`, whose weights are divided by `divisor`, their slots, and rewrites as few as possible.
    pub fn update(&mut self, backends: &Backends, divisor: u32) {
        let total = backends.histogram.iter().map(|(weight, count)| u64::from(weight / divisor) * u64::from(*count));
        let scale = SlotScale::new(backends.weights.len(), total.sum());
        let changed: BTreeSet<SocketAddr> = match &self.source {
            Some(old) if (old.divisor, old.scale) == (divisor, scale) => {
                backends.weights.diff(&old.weights).map(|difference| *difference.key).collect()
            }
            _ => backends.weights.keys().chain(self.positions.keys().map(|(endpoint, _)| endpoint)).copied().collect(),
        };
        self.source = Some(Source { weights: backends.weights.clone(), divisor, scale });
        let (mut free, mut added) = (BTreeSet::new(), Vec::new());
        for endpoint in changed {
            let wanted = backends.weights.get(&endpoint).map_or(0, |weight| scale.slots(weight / divisor));
            let positions = self.positions.iter_from(|(other, _)| *other < endpoint).map(|(position, ())| *position);
            let held: Vec<u32> = positions.take_while(|(other, _)| *other == endpoint).map(|(_, slot)| slot).collect();
            added.extend(std::iter::repeat_n(endpoint, wanted.saturating_sub(held.len())));
            free.extend(held.into_iter().skip(wanted));
        }
        for endpoint in added {
            self.put(free.pop_first().unwrap_or_else(|| self.len()), endpoint);
        }
        // Fill the remaining gaps with endpoints moved from the end. Going downwards, the last slot is never a gap.
        for gap in free.into_iter().rev() {
            let last = self.len() - 1;
            if let Some(endpoint) = self.take(last).filter(|_| gap != last) {
                self.put(gap, endpoint);
            }
        }
    }

    fn len(&self) -> u32 {
        u32::try_from(self.slots.len()).unwrap_or(u32::MAX)
    }

    fn put(&mut self, slot: u32, endpoint: SocketAddr) {
        if let Some(old) = self.slots.insert(slot, endpoint) {
            self.positions.remove(&(old, slot));
        }
        self.positions.insert((endpoint, slot), ());
    }

    fn take(&mut self, slot: u32) -> Option<SocketAddr> {
        let endpoint = self.slots.remove(&slot)?;
        self.positions.remove(&(endpoint, slot));
        Some(endpoint)
    }
}
