//! The index behind LoadBalancer addresses: the pools' ranges, who uses each address, which Services wait for one, and
//! which nodes can announce them.
//!
//! Invariant: the index is a function of the records, whatever the order in which they were written or loaded. Each
//! record contributes a set of [`Entry`] values that depends on that record alone.

pub(crate) mod entries;
mod runs;

use entries::{Announcer, Entry, Place, Queue, SharingGroup, User};
use fairlead_proto::model::Key;
use fairlead_proto::model::pool::{AddressRange, next_address};
use fairlead_proto::v1::Kind;
use rpds::RedBlackTreeMapSync as Map;
use runs::Runs;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

const LOWEST_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// The entries of all records, and summaries of them.
#[derive(Clone, Debug, Default)]
pub(crate) struct BalancerIndex {
    /// Each entry, with the number of records that contribute it.
    entries: Map<Entry, usize>,
    /// The addresses that have a [`User`].
    used: Runs,
    /// Those, and the addresses that were skipped.
    used_or_skipped: Runs,
    /// The number of addresses that each node announces.
    announced: Map<String, usize>,
    /// The number of addresses that each pool has assigned.
    assigned: Map<String, usize>,
    ranges: usize,
}

/// Mutations.
impl BalancerIndex {
    /// Replaces the entries of one record.
    pub(crate) fn replace(&mut self, old: &BTreeSet<Entry>, new: &BTreeSet<Entry>) {
        old.difference(new).for_each(|entry| self.remove(entry));
        new.difference(old).for_each(|entry| self.insert(entry));
    }

    fn insert(&mut self, entry: &Entry) {
        if increment(&mut self.entries, entry) > 1 {
            return;
        }
        match entry {
            Entry::Range(..) => self.ranges += 1,
            Entry::Used(address, _) | Entry::Skipped(address, _) => self.update_runs(*address),
            Entry::Assigned(pool, _) => _ = increment(&mut self.assigned, pool),
            Entry::Announced(node, ..) => _ = increment(&mut self.announced, node),
            _ => {}
        }
    }

    fn remove(&mut self, entry: &Entry) {
        if decrement(&mut self.entries, entry) > 0 {
            return;
        }
        match entry {
            Entry::Range(..) => self.ranges = self.ranges.saturating_sub(1),
            Entry::Used(address, _) | Entry::Skipped(address, _) => self.update_runs(*address),
            Entry::Assigned(pool, _) => _ = decrement(&mut self.assigned, pool),
            Entry::Announced(node, ..) => _ = decrement(&mut self.announced, node),
            _ => {}
        }
    }

    fn update_runs(&mut self, address: IpAddr) {
        let (is_used, is_skipped) = (self.users(address).next().is_some(), self.skipping(address).next().is_some());
        self.used.set(address, is_used);
        self.used_or_skipped.set(address, is_used || is_skipped);
    }
}

/// Queries about pools and addresses.
impl BalancerIndex {
    pub(crate) fn has_pools(&self) -> bool {
        self.ranges > 0
    }

    /// Returns the pool range that overlaps `range` and begins last, with the name of its pool.
    pub(crate) fn last_overlap(&self, range: AddressRange) -> Option<(AddressRange, &str)> {
        let end = next_address(range.last).unwrap_or(range.last);
        let end = Entry::Range(AddressRange { first: end, last: LOWEST_ADDRESS }, String::new());
        match self.entries.range(..end).next_back()? {
            (Entry::Range(found, pool), _) if found.overlaps(&range) => Some((*found, pool.as_str())),
            _ => None,
        }
    }

    /// Returns the name of the pool that contains `address`.
    pub(crate) fn pool_at(&self, address: IpAddr) -> Option<&str> {
        self.last_overlap(AddressRange { first: address, last: address }).map(|(_, pool)| pool)
    }

    /// Returns a pool's ranges, in the order of its `spec.addresses`.
    pub(crate) fn ranges_of(&self, pool: &str) -> impl Iterator<Item = AddressRange> {
        let lowest = AddressRange { first: LOWEST_ADDRESS, last: LOWEST_ADDRESS };
        self.starting_at(Entry::PoolRange(pool.to_owned(), 0, lowest)).map_while(move |entry| match entry {
            Entry::PoolRange(name, _, range) if name == pool => Some(*range),
            _ => None,
        })
    }

    /// Returns a pool's first unused address of a family, which may have been skipped.
    pub(crate) fn first_free(&self, pool: &str, ipv6: bool) -> Option<IpAddr> {
        self.first_outside(&self.used, pool, ipv6)
    }

    /// Returns a pool's first unused address of a family that no Service has skipped.
    pub(crate) fn first_unskipped(&self, pool: &str, ipv6: bool) -> Option<IpAddr> {
        self.first_outside(&self.used_or_skipped, pool, ipv6)
    }

    fn first_outside(&self, runs: &Runs, pool: &str, ipv6: bool) -> Option<IpAddr> {
        self.ranges_of(pool).filter(|range| range.first.is_ipv6() == ipv6).find_map(|range| runs.first_absent(range))
    }

    /// Returns the number of unused addresses in `range`. O(gaps between its used addresses).
    pub(crate) fn count_free(&self, range: AddressRange) -> u128 {
        self.used.count_absent(range)
    }

    /// Returns the addresses whose assignments list `skipped` as used by another machine.
    pub(crate) fn skipping(&self, skipped: IpAddr) -> impl Iterator<Item = IpAddr> {
        self.starting_at(Entry::Skipped(skipped, LOWEST_ADDRESS)).map_while(move |entry| match entry {
            Entry::Skipped(found, address) if *found == skipped => Some(*address),
            _ => None,
        })
    }

    /// Returns the addresses of the Local Services that may share them.
    pub(crate) fn shared_by_local_services(&self) -> impl Iterator<Item = IpAddr> {
        self.starting_at(Entry::SharedLocal(LOWEST_ADDRESS)).map_while(|entry| match entry {
            Entry::SharedLocal(address) => Some(*address),
            _ => None,
        })
    }

    /// Returns the used addresses in `range`, each once for each of its users.
    pub(crate) fn users_in(&self, range: AddressRange) -> impl Iterator<Item = (IpAddr, &User)> {
        self.starting_at(Entry::Used(range.first, User::Holder(lowest_key()))).map_while(move |entry| match entry {
            Entry::Used(address, user) if range.contains(*address) => Some((*address, user)),
            _ => None,
        })
    }

    /// Returns the users of an address, starting with its holders.
    pub(crate) fn users(&self, address: IpAddr) -> impl Iterator<Item = &User> {
        self.users_in(AddressRange { first: address, last: address }).map(|(_, user)| user)
    }

    /// Returns the Services to which an address is assigned.
    pub(crate) fn holders(&self, address: IpAddr) -> impl Iterator<Item = &Key> {
        self.users(address).map_while(|user| if let User::Holder(key) = user { Some(key) } else { None })
    }

    /// Returns the addresses that a pool has assigned.
    pub(crate) fn assigned_from(&self, pool: &str) -> impl Iterator<Item = IpAddr> {
        self.starting_at(Entry::Assigned(pool.to_owned(), LOWEST_ADDRESS)).map_while(move |entry| match entry {
            Entry::Assigned(name, address) if name == pool => Some(*address),
            _ => None,
        })
    }

    pub(crate) fn count_assigned(&self, pool: &str) -> usize {
        self.assigned.get(pool).copied().unwrap_or_default()
    }

    /// Returns the addresses that the Services of a sharing group hold.
    pub(crate) fn shared_by(&self, group: &SharingGroup) -> impl Iterator<Item = IpAddr> {
        self.starting_at(Entry::Shared(group.clone(), LOWEST_ADDRESS)).map_while(move |entry| match entry {
            Entry::Shared(found, address) if found == group => Some(*address),
            _ => None,
        })
    }

    fn starting_at(&self, first: Entry) -> impl Iterator<Item = &Entry> {
        self.entries.range(first..).map(|(entry, _)| entry)
    }
}

/// Queries about waiting Services and announcing nodes.
impl BalancerIndex {
    /// Returns the places of all waiting Services, in all queues.
    pub(crate) fn waiting(&self) -> impl Iterator<Item = &Place> {
        let entries = self.starting_at(Entry::Waiting(Queue::default(), (String::new(), lowest_key())));
        entries.map_while(|entry| if let Entry::Waiting(_, place) = entry { Some(place) } else { None })
    }

    /// Returns the place that follows `after` in a queue, or its first place.
    pub(crate) fn next_waiting(&self, queue: &Queue, after: Option<&Place>) -> Option<&Place> {
        let start = after.cloned().unwrap_or_else(|| (String::new(), lowest_key()));
        let mut places = self.starting_at(Entry::Waiting(queue.clone(), start)).map_while(|entry| match entry {
            Entry::Waiting(found, place) if found == queue => Some(place),
            _ => None,
        });
        places.find(|place| Some(*place) != after)
    }

    pub(crate) fn waiting_to_share(&self, group: &SharingGroup) -> impl Iterator<Item = &Key> {
        self.starting_at(Entry::WaitingToShare(group.clone(), lowest_key())).map_while(move |entry| match entry {
            Entry::WaitingToShare(found, key) if found == group => Some(key),
            _ => None,
        })
    }

    /// Returns a Service's addresses if its `externalTrafficPolicy` is Local.
    pub(crate) fn local_addresses(&self, service: &Key) -> impl Iterator<Item = IpAddr> {
        self.starting_at(Entry::Local(service.clone(), LOWEST_ADDRESS)).map_while(move |entry| match entry {
            Entry::Local(key, address) if key == service => Some(*address),
            _ => None,
        })
    }

    /// Returns the addresses of all Services whose `externalTrafficPolicy` is Local.
    pub(crate) fn all_local_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let entries = self.starting_at(Entry::Local(lowest_key(), LOWEST_ADDRESS));
        entries.map_while(|entry| if let Entry::Local(_, address) = entry { Some(*address) } else { None })
    }

    pub(crate) fn vacant(&self) -> impl Iterator<Item = IpAddr> {
        let entries = self.starting_at(Entry::Vacant(LOWEST_ADDRESS));
        entries.map_while(|entry| if let Entry::Vacant(address) = entry { Some(*address) } else { None })
    }

    /// Returns the addresses that a node announces in one mode.
    pub(crate) fn announced_by(&self, node: &str, routed: bool) -> impl Iterator<Item = IpAddr> {
        let entries = self.starting_at(Entry::Announced(node.to_owned(), routed, LOWEST_ADDRESS));
        entries.map_while(move |entry| match entry {
            Entry::Announced(name, mode, address) if name == node && *mode == routed => Some(*address),
            _ => None,
        })
    }

    /// Returns the addresses for which a node is a successor.
    pub(crate) fn succeeded_by(&self, node: &str) -> impl Iterator<Item = IpAddr> {
        self.starting_at(Entry::Successor(node.to_owned(), LOWEST_ADDRESS)).map_while(move |entry| match entry {
            Entry::Successor(name, address) if name == node => Some(*address),
            _ => None,
        })
    }

    /// Returns the addresses of the Services that prefer a node.
    pub(crate) fn preferring(&self, node: &str) -> impl Iterator<Item = IpAddr> {
        self.starting_at(Entry::Preferred(node.to_owned(), LOWEST_ADDRESS)).map_while(move |entry| match entry {
            Entry::Preferred(name, address) if name == node => Some(*address),
            _ => None,
        })
    }

    pub(crate) fn lacking_successors(&self) -> impl Iterator<Item = IpAddr> {
        let entries = self.starting_at(Entry::LacksSuccessors(LOWEST_ADDRESS));
        entries.map_while(|entry| if let Entry::LacksSuccessors(address) = entry { Some(*address) } else { None })
    }

    pub(crate) fn count_announced(&self, node: &str) -> usize {
        self.announced.get(node).copied().unwrap_or_default()
    }

    /// Returns the nodes whose agents can announce addresses, ordered by name.
    pub(crate) fn announcers(&self) -> impl Iterator<Item = (&str, &Announcer)> {
        self.announcers_from(String::new())
    }

    pub(crate) fn announcer(&self, node: &str) -> Option<&Announcer> {
        self.named_announcer(node).map(|(_, announcer)| announcer)
    }

    /// Returns a node as [`Self::announcers`] would.
    pub(crate) fn named_announcer(&self, node: &str) -> Option<(&str, &Announcer)> {
        self.announcers_from(node.to_owned()).next().filter(|(name, _)| *name == node)
    }

    fn announcers_from(&self, first: String) -> impl Iterator<Item = (&str, &Announcer)> {
        self.starting_at(Entry::Announcer(first, Arc::default())).map_while(|entry| match entry {
            Entry::Announcer(name, announcer) => Some((name.as_str(), &**announcer)),
            _ => None,
        })
    }
}

fn lowest_key() -> Key {
    Key::new(Kind::Unspecified, "", "")
}

/// Raises a count and returns it.
fn increment<K: Ord + Clone>(counts: &mut Map<K, usize>, key: &K) -> usize {
    let count = counts.get(key).map_or(1, |count| count + 1);
    counts.insert_mut(key.clone(), count);
    count
}

/// Lowers a count and returns it. A count of 0 is not stored.
fn decrement<K: Ord + Clone>(counts: &mut Map<K, usize>, key: &K) -> usize {
    let count = counts.get(key).map_or(0, |count| count - 1);
    if count == 0 {
        counts.remove_mut(key);
    } else {
        counts.insert_mut(key.clone(), count);
    }
    count
}

#[cfg(any(test, feature = "fixtures"))]
mod fixtures {
    impl super::BalancerIndex {
        /// Lists the whole index, for comparison with a rebuilt one.
        pub(crate) fn dump(&self) -> String {
            let (entries, used) = (Vec::from_iter(&self.entries), [&self.used, &self.used_or_skipped]);
            let counts = [&self.announced, &self.assigned].map(|counts| counts.iter().collect::<Vec<_>>());
            format!("{entries:?} {used:?} {counts:?} {}", self.ranges)
        }
    }
}
