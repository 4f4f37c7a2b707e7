//! Decides which bridge ports may use their addresses in the pod network. Pure.
//!
//! A container runs before its engine reports it, and often gets the address of one that has just gone. It always has a
//! new bridge port, though. The kernel therefore holds a port back until the agent knows what is behind it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// An address that no engine and no file claims is released after this long, as one that belongs to no pod.
const UNCLAIMED_WAIT: Duration = Duration::from_secs(10);

/// The index of a bridge port, and an address behind it.
pub(super) type Attachment = (u32, IpAddr);

/// What is known about the containers.
#[derive(Default)]
pub(super) struct Claims {
    /// The attachments of pods whose rules are compiled.
    pub pods: BTreeSet<Attachment>,
    /// Those of containers with Fairlead's labels, even invalid ones.
    pub labelled: BTreeSet<Attachment>,
    /// Those of containers without Fairlead's labels.
    pub unlabelled: BTreeSet<Attachment>,
    /// Whether an engine may have containers that it has not reported.
    pub is_incomplete: bool,
}

#[derive(Default)]
pub(super) struct Guard {
    pub released: BTreeSet<Attachment>,
    held_since: BTreeMap<Attachment, Instant>,
}

impl Guard {
    pub fn resume(released: BTreeSet<Attachment>) -> Self {
        Self { released, held_since: BTreeMap::new() }
    }

    pub fn is_holding(&self) -> bool {
        !self.held_since.is_empty()
    }

    /// Takes the attachments that the pod network has now.
    pub fn update(&mut self, existing: &BTreeSet<Attachment>, claims: &Claims, now: Instant) {
        let previous = std::mem::take(self);
        for attachment in existing {
            let since = previous.held_since.get(attachment).copied().unwrap_or(now);
            let is_claimed = claims.pods.contains(attachment) || claims.unlabelled.contains(attachment);
            // A pod must not escape its policies by a second address, or by a mistyped label.
            let is_on_port_of_pod = claims.pods.union(&claims.labelled).any(|(port, _)| *port == attachment.0);
            let is_unclaimed = now >= since + UNCLAIMED_WAIT && !claims.is_incomplete && !is_on_port_of_pod;
            if is_claimed || is_unclaimed || previous.released.contains(attachment) {
                self.released.insert(*attachment);
            } else {
                self.held_since.insert(*attachment, since);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_behind_a_new_port_waits_for_a_claim() {
        let address = IpAddr::from([10, 244, 0, 2]);
        let (old, new) = (BTreeSet::from([(7, address)]), BTreeSet::from([(8, address)]));
        let (mut guard, start) = (Guard::resume(old.clone()), Instant::now());
        let mut claims = Claims { pods: old, is_incomplete: true, ..Claims::default() };
        for now in [start, start + UNCLAIMED_WAIT] {
            guard.update(&new, &claims, now);
            assert!(guard.released.is_empty(), "a silent engine may have started a pod");
        }
        claims.is_incomplete = false;
        guard.update(&new, &claims, start + UNCLAIMED_WAIT);
        assert_eq!(guard.released, new);
    }

    #[test]
    fn container_with_invalid_labels_is_never_released() {
        let existing = BTreeSet::from([(7, IpAddr::from([10, 244, 0, 2]))]);
        let (mut guard, start) = (Guard::default(), Instant::now());
        for now in [start, start + UNCLAIMED_WAIT] {
            guard.update(&existing, &Claims { labelled: existing.clone(), ..Claims::default() }, now);
            assert!(guard.released.is_empty());
        }
    }

    #[test]
    fn second_address_of_a_pod_is_never_released() {
        let pods = BTreeSet::from([(7, IpAddr::from([10, 244, 0, 2]))]);
        let existing = pods.iter().copied().chain([(7, [10, 244, 0, 99].into())]).collect();
        let (mut guard, start) = (Guard::default(), Instant::now());
        for now in [start, start + UNCLAIMED_WAIT] {
            guard.update(&existing, &Claims { pods: pods.clone(), ..Claims::default() }, now);
            assert_eq!(guard.released, pods);
        }
    }
}
