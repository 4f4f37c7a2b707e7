//! Endpoint pools. A pool is an array of slots that each hold one endpoint, and the kernel selects a slot for every new
//! connection.
//!
//! Invariant: [`reassign_slots`] leaves endpoints in their slots where possible and rewrites as few slots as it can, so
//! replacing an endpoint costs one slot regardless of the pool's size.

use crate::hash::fnv;
use crate::service::Backend;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::nftables::pool::*;

/// The endpoints behind one or more frontends, arranged in slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    /// The pool's ID. It is unique within its table and is not reused soon after being freed.
    pub id: u32,
    /// The endpoint in each slot. An endpoint with a higher weight occupies more slots.
    pub slots: Vec<SocketAddr>,
}

/// The approximate maximum number of slots in a weighted pool of up to 128 endpoints. Weights with a larger sum are
/// scaled down and rounded, but every endpoint keeps at least one slot.
pub const MAX_WEIGHTED_SLOTS: u32 = 2_048;
/// The approximate maximum of the mean number of slots per endpoint in a pool with more endpoints.
const MAX_MEAN_SLOTS: u64 = 16;

/// The factor from a weight to a number of slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SlotScale {
    numerator: u64,
    denominator: u64,
}

impl SlotScale {
    /// Returns the scale of a pool from the number of its endpoints and the sum of their weights.
    pub fn new(endpoints: usize, total: u64) -> Self {
        let (max_slots, max_slots_if_large) = (u64::from(MAX_WEIGHTED_SLOTS), endpoints as u64 * MAX_MEAN_SLOTS);
        if max_slots_if_large > max_slots {
            // A power of two seldom changes, and each change rewrites the whole pool.
            Self { numerator: 1, denominator: total.div_ceil(max_slots_if_large).next_power_of_two() }
        } else {
            Self { numerator: max_slots, denominator: total.max(max_slots) }
        }
    }

    /// Returns the number of slots for `weight`, at least 1.
    pub fn slots(self, weight: u32) -> usize {
        let count = (u64::from(weight) * self.numerator + self.denominator / 2) / self.denominator;
        usize::try_from(count.max(1)).unwrap_or(1)
    }
}

/// Returns slots in which each endpoint appears in proportion to its weight.
#[must_use]
pub fn weighted_slots(endpoints: &[Backend]) -> Vec<SocketAddr> {
    let scale = SlotScale::new(endpoints.len(), endpoints.iter().map(|endpoint| u64::from(endpoint.weight)).sum());
    endpoints.iter().flat_map(|endpoint| std::iter::repeat_n(endpoint.address, scale.slots(endpoint.weight))).collect()
}

/// The size of a Maglev table, regardless of the number of endpoints. It is prime and the same as in IPVS.
pub const MAGLEV_SLOTS: u32 = 4_093;

/// Builds the Maglev lookup table (Eisenbud et al., NSDI 2016, section 3.4), which is identical on every node.
///
/// In each round, every endpoint fills a number of slots proportional to its weight, following its own permutation.
/// Adding or removing an endpoint moves few of the other slots.
#[must_use]
pub fn maglev_table(endpoints: &[Backend]) -> Vec<SocketAddr> {
    let size = u64::from(MAGLEV_SLOTS);
    let mut table: Vec<Option<SocketAddr>> = vec![None; MAGLEV_SLOTS as usize];
    let mut remaining = table.len();
    let max_weight = endpoints.iter().map(|endpoint| endpoint.weight).max().unwrap_or_default();
    // Scale large weights down, or a single endpoint could fill the whole table in one round.
    let scale = max_weight.div_ceil(MAGLEV_SLOTS / 16).max(1);
    let mut permutations: Vec<SlotPermutation> =
        endpoints.iter().map(|endpoint| SlotPermutation::new(endpoint.address)).collect();
    while remaining > 0 && !endpoints.is_empty() {
        for (endpoint, permutation) in endpoints.iter().zip(&mut permutations) {
            for _ in 0..((endpoint.weight / scale).max(1) as usize).min(remaining) {
                let Some(slot) = (0..size).map(|_| permutation.next(size)).find(|slot| table[*slot].is_none()) else {
                    break;
                };
                table[slot] = Some(endpoint.address);
                remaining -= 1;
            }
        }
    }
    table.into_iter().flatten().collect()
}

/// The order in which an endpoint tries slots. It visits every slot, because the table size is prime.
struct SlotPermutation {
    offset: u64,
    skip: u64,
}

impl SlotPermutation {
    fn new(endpoint: SocketAddr) -> Self {
        let text = endpoint.to_string();
        let hash = |seed| fnv(seed, text.as_bytes());
        Self { offset: hash(1) % u64::from(MAGLEV_SLOTS), skip: hash(2) % u64::from(MAGLEV_SLOTS - 1) + 1 }
    }

    fn next(&mut self, size: u64) -> usize {
        let slot = self.offset;
        self.offset = (slot + self.skip) % size;
        usize::try_from(slot).unwrap_or_default()
    }
}

/// Arranges the `desired` endpoints in slots so that as few as possible differ from `old`.
#[must_use]
pub fn reassign_slots(old: &[SocketAddr], desired: &[SocketAddr]) -> Vec<SocketAddr> {
    let mut missing: BTreeMap<SocketAddr, usize> = BTreeMap::new();
    for endpoint in desired {
        *missing.entry(*endpoint).or_default() += 1;
    }
    let mut slots: Vec<Option<SocketAddr>> = Vec::with_capacity(desired.len().max(old.len()));
    for endpoint in old {
        let retained = missing.get_mut(endpoint).filter(|remaining| **remaining > 0);
        slots.push(retained.map(|remaining| {
            *remaining -= 1;
            *endpoint
        }));
    }
    let mut new = missing.into_iter().flat_map(|(endpoint, remaining)| std::iter::repeat_n(endpoint, remaining));
    for slot in &mut slots {
        if slot.is_none() {
            *slot = new.next();
        }
    }
    slots.extend(new.map(Some));
    // Fill the remaining gaps with endpoints moved from the end.
    let mut filled = Vec::with_capacity(desired.len());
    while let Some(slot) = slots.get(filled.len()).copied() {
        match slot {
            Some(endpoint) => filled.push(endpoint),
            None => filled.extend(slots.pop().flatten()),
        }
    }
    filled
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn endpoints(list: &[u8]) -> Vec<SocketAddr> {
        list.iter().map(|n| SocketAddr::from(([10, 244, 0, *n], 80))).collect()
    }

    #[test]
    fn replacement_reuses_freed_slot() {
        assert_eq!(reassign_slots(&endpoints(&[1, 2, 3]), &endpoints(&[1, 3, 4])), endpoints(&[1, 4, 3]));
        assert_eq!(reassign_slots(&endpoints(&[1, 2, 3]), &endpoints(&[2, 3])), endpoints(&[3, 2]));
        assert_eq!(reassign_slots(&endpoints(&[1, 2, 3]), &endpoints(&[1, 2])), endpoints(&[1, 2]));
        assert_eq!(reassign_slots(&endpoints(&[1, 2, 3]), &[]), []);
        assert_eq!(reassign_slots(&[], &endpoints(&[1, 1, 2])), endpoints(&[1, 1, 2]));
    }

    #[test]
    fn weighted_slots_are_proportional_and_bounded() {
        assert_eq!(weighted_slots(&backends(&[1, 1])), endpoints(&[0, 1]));
        assert_eq!(weighted_slots(&backends(&[1, 3])), endpoints(&[0, 1, 1, 1]));
        assert_eq!(weighted_slots(&[]), []);
        let count =
            |slots: &[SocketAddr], n: u8| slots.iter().filter(|candidate| **candidate == endpoints(&[n])[0]).count();
        let rounded = weighted_slots(&backends(&[1, 999_983, 500_000]));
        assert!(rounded.len() <= 2_050, "{}", rounded.len());
        assert_eq!(count(&rounded, 0), 1, "the lowest weight keeps one slot");
        assert!((1_360..1_370).contains(&count(&rounded, 1)), "{}", count(&rounded, 1));
    }

    fn backends(weights: &[u32]) -> Vec<Backend> {
        let address = |n| SocketAddr::from(([10, 244, 0, n], 80));
        (0..).zip(weights).map(|(n, weight)| Backend { address: address(n), weight: *weight }).collect()
    }

    #[test]
    fn maglev_table_is_full_balanced_and_stable() {
        assert_eq!(maglev_table(&[]), []);
        let ten = maglev_table(&backends(&[1; 10]));
        assert_eq!(ten.len(), 4_093);
        let count = |table: &[SocketAddr], n: usize| {
            let address = backends(&[1; 10])[n].address;
            table.iter().filter(|candidate| **candidate == address).count()
        };
        for n in 0..10 {
            assert!((400..=420).contains(&count(&ten, n)), "{n}: {}", count(&ten, n));
        }
        let nine = maglev_table(&backends(&[1; 9]));
        let moved = ten.iter().zip(&nine).filter(|(old, new)| old != new).count();
        assert!((400..700).contains(&moved), "{moved} of 4093 slots changed when one of ten endpoints was removed");
        let heavy = maglev_table(&backends(&[3, 1]));
        assert!((3_060..3_080).contains(&count(&heavy, 0)), "{}", count(&heavy, 0));
        let extreme = maglev_table(&backends(&[1_000, 1]));
        assert!(count(&extreme, 1) >= 1 && count(&extreme, 1) < 40, "{}", count(&extreme, 1));
    }

    proptest! {
        #[test]
        fn reassignment_is_complete_and_rewrites_few_slots(
            old in proptest::collection::vec(0..12_u8, 0..12),
            desired in proptest::collection::vec(0..12_u8, 0..12),
        ) {
            let (old, desired) = (endpoints(&old), endpoints(&desired));
            let slots = reassign_slots(&old, &desired);
            let sorted = |list: &[SocketAddr]| { let mut list = list.to_vec(); list.sort(); list };
            prop_assert_eq!(sorted(&slots), sorted(&desired));
            let written = slots.iter().enumerate().filter(|(index, endpoint)| old.get(*index) != Some(endpoint)).count();
            let mut removed = sorted(&old);
            let mut new = 0;
            for endpoint in &desired {
                match removed.iter().position(|candidate| candidate == endpoint) {
                    Some(index) => { removed.remove(index); }
                    None => new += 1,
                }
            }
            prop_assert!(written <= new + removed.len(), "{written} slots written for {new} added and {} removed endpoints", removed.len());
            prop_assert_eq!(reassign_slots(&slots, &desired), slots);
        }
    }
}
