//! Detours, which keep a retry away from the endpoint that has refused it.
//!
//! A retry takes the slot after its first. With weights or a hashed table, that slot can hold the same endpoint. The first
//! slot then has a *detour*: a further element of the pool, which holds the next endpoint that differs.

use crate::service::{MAX_SMALL_SERVICE_ENDPOINTS, Protocol};
use std::net::SocketAddr;

/// The detour of slot `n` is stored as slot `FIRST_DETOUR + n`.
pub(super) const FIRST_DETOUR: u32 = 1_000_000_000;

/// Returns whether a pool with this many endpoints and slots may have detours.
///
/// A larger pool has none, because they are computed from all its slots, and a change must cost only O(log n) there.
pub(super) fn applies(protocol: Protocol, endpoints: usize, slots: usize) -> bool {
    protocol == Protocol::Tcp && (2..=MAX_SMALL_SERVICE_ENDPOINTS).contains(&endpoints) && slots > endpoints
}

/// Returns the detours of a pool, each with the number of the slot that stores it.
pub(super) fn detours(slots: &[SocketAddr]) -> Vec<(u32, SocketAddr)> {
    let Some(&first) = slots.first() else { return Vec::new() };
    let Some(&first_other) = slots.iter().find(|endpoint| **endpoint != first) else { return Vec::new() };

    // Going backwards, these are the endpoint of the following slot, and the nearest one after it that differs.
    let mut following = first;
    let mut other = first_other;
    let mut detours = Vec::new();
    for (slot, &endpoint) in slots.iter().enumerate().rev() {
        if endpoint == following {
            detours.extend(u32::try_from(slot).ok().map(|slot| (FIRST_DETOUR + slot, other)));
        } else {
            other = following;
            following = endpoint;
        }
    }
    detours
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        #[test]
        fn retry_reaches_another_endpoint(hosts in prop::collection::vec(1_u8..4, 2..20)) {
            prop_assume!(hosts.iter().any(|host| *host != hosts[0]));
            let slots: Vec<SocketAddr> = hosts.iter().map(|host| ([10, 0, 0, *host], 80).into()).collect();
            let detours = BTreeMap::from_iter(detours(&slots));
            for (slot, refusing) in (0..).zip(&slots) {
                let next = &slots[(slot as usize + 1) % slots.len()];
                let detour = detours.get(&(FIRST_DETOUR + slot));
                prop_assert_ne!(detour.unwrap_or(next), refusing);
                prop_assert_eq!(detour.is_some(), next == refusing);
            }
        }
    }
}
