//! Maps Services to the TCP endpoints that they can choose from, and back. Pure.
//!
//! An endpoint is watched if a Service that could eject it has it.

use crate::plan::Family;
use crate::plan::ejection::CandidateAddresses;
use fairlead_proto::view::NamespacedName;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::Bound;
use std::sync::Arc;

/// The endpoints of one port of a Service in one family, by position. They can replace each other.
pub(super) type Group = (Arc<NamespacedName>, usize);

/// The endpoints of every Service.
#[derive(Debug, Default)]
pub(super) struct EndpointIndex {
    services: BTreeMap<Arc<NamespacedName>, Entry>,
    watched: BTreeSet<(SocketAddr, Arc<NamespacedName>)>,
}

/// The endpoints of one Service.
#[derive(Debug, Default)]
pub(super) struct Entry {
    /// The endpoints that the traffic policies choose from while none fails.
    pub(super) chosen: CandidateAddresses,
    /// Those and the terminating ones, or none if the Service ejects nothing.
    pub(super) watched: CandidateAddresses,
    /// The ready and the terminating endpoints of each group.
    pub(super) groups: Vec<[CandidateAddresses; 2]>,
    /// This node's endpoints, if they alone get its external traffic.
    pub(super) external_local: Vec<CandidateAddresses>,
}

/// What an update changed in the index.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Changes {
    /// The endpoints that the Service has started to choose from.
    pub(super) arrived: Vec<SocketAddr>,
    /// The endpoints that the Service no longer chooses from.
    pub(super) departed: Vec<SocketAddr>,
    /// The endpoints that are no longer watched for any Service.
    pub(super) unwatched: Vec<SocketAddr>,
}

impl EndpointIndex {
    /// Replaces the endpoints of a Service. Visits only those that differ.
    pub(super) fn update(&mut self, name: &NamespacedName, new: Entry) -> Changes {
        let (name, old) =
            self.services.remove_entry(name).unwrap_or_else(|| (Arc::new(name.clone()), Entry::default()));
        let mut changes = Changes::default();
        for change in new.chosen.diff(&old.chosen) {
            changes.arrived.extend(change.old.is_none().then_some(*change.key));
            changes.departed.extend(change.new.is_none().then_some(*change.key));
        }
        for change in new.watched.diff(&old.watched) {
            if change.new.is_some() {
                self.watched.insert((*change.key, name.clone()));
            } else {
                self.watched.remove(&(*change.key, name.clone()));
                changes.unwatched.extend((!self.is_watched(*change.key)).then_some(*change.key));
            }
        }
        if !new.chosen.is_empty() {
            self.services.insert(name, new);
        }
        changes
    }

    /// Returns the names of the Services that have endpoints.
    pub(super) fn names(&self) -> impl Iterator<Item = &NamespacedName> {
        self.services.keys().map(|name| &**name)
    }

    /// Returns whether the Service chooses from the endpoint while none fails.
    pub(super) fn is_chosen_by(&self, name: &NamespacedName, endpoint: SocketAddr) -> bool {
        self.services.get(name).is_some_and(|entry| entry.chosen.contains_key(&endpoint))
    }

    /// Returns the number of endpoints in a group.
    pub(super) fn count(&self, group: &Group) -> usize {
        self.members(group).map_or(0, |[ready, terminating]| ready.len() + terminating.len())
    }

    /// Returns the groups in which `endpoint` is watched.
    pub(super) fn groups_of(&self, endpoint: SocketAddr) -> impl Iterator<Item = Group> {
        let watched = self.watched_from(endpoint).take_while(move |(address, _)| *address == endpoint);
        watched.flat_map(move |(_, name)| {
            let groups = self.services.get(name).into_iter().flat_map(|entry| entry.groups.iter().enumerate());
            let with_endpoint = groups.filter(move |(_, tiers)| tiers.iter().any(|tier| tier.contains_key(&endpoint)));
            with_endpoint.map(move |(position, _)| (name.clone(), position))
        })
    }

    /// Returns the Services for which `endpoint` is watched.
    pub(super) fn services_of(&self, endpoint: SocketAddr) -> impl Iterator<Item = &NamespacedName> {
        self.watched_from(endpoint).take_while(move |(address, _)| *address == endpoint).map(|(_, name)| &**name)
    }

    /// Returns whether this node needs the endpoint to serve an external address with the `Local` policy.
    pub(super) fn is_external_local(&self, endpoint: SocketAddr) -> bool {
        let entries = self.services_of(endpoint).filter_map(|name| self.services.get(name));
        entries.flat_map(|entry| &entry.external_local).any(|local| local.contains_key(&endpoint))
    }

    pub(super) fn is_watched(&self, endpoint: SocketAddr) -> bool {
        self.services_of(endpoint).next().is_some()
    }

    /// Returns the first watched endpoint after `previous`, in address order.
    pub(super) fn next_watched(&self, previous: Option<SocketAddr>) -> Option<SocketAddr> {
        let start = previous.unwrap_or((Ipv4Addr::UNSPECIFIED, 0).into());
        self.watched_from(start).map(|(address, _)| *address).find(|address| *address != start)
    }

    /// Returns the families that have a watched endpoint.
    pub(super) fn families(&self) -> Vec<Family> {
        // IPv4 addresses sort first.
        let firsts = [self.next_watched(None), self.next_watched(Some((Ipv6Addr::UNSPECIFIED, 0).into()))];
        let mut families: Vec<Family> = firsts.iter().flatten().map(|first| Family::from_ip(first.ip())).collect();
        families.dedup();
        families
    }

    /// Returns each endpoint of a group once, starting after `previous` and wrapping around.
    pub(super) fn in_turn(&self, group: &Group, previous: Option<SocketAddr>) -> impl Iterator<Item = SocketAddr> {
        let is_done = move |other: &SocketAddr| Some(*other) <= previous;
        self.members(group).into_iter().flat_map(move |[ready, terminating]| {
            let is_terminating = previous.is_some_and(|previous| terminating.contains_key(&previous));
            let (current, other) = if is_terminating { (terminating, ready) } else { (ready, terminating) };
            let after = current.iter_from(is_done).map(|(address, _)| address);
            after.chain(other.keys()).copied().chain(current.keys().copied().take_while(is_done))
        })
    }

    fn members(&self, (name, position): &Group) -> Option<&[CandidateAddresses; 2]> {
        self.services.get(name)?.groups.get(*position)
    }

    fn watched_from(&self, start: SocketAddr) -> impl Iterator<Item = &(SocketAddr, Arc<NamespacedName>)> {
        self.watched.range((Bound::Included((start, Arc::new(NamespacedName::new("", "")))), Bound::Unbounded))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses<T: FromIterator<SocketAddr>>(texts: &[&str]) -> T {
        texts.iter().map(|text| text.parse::<SocketAddr>().unwrap()).collect()
    }

    fn candidates(texts: &[&str]) -> CandidateAddresses {
        addresses::<Vec<_>>(texts).into_iter().map(|address| (address, 1)).collect()
    }

    fn entry(texts: &[&str], is_watched: bool) -> Entry {
        let watched = candidates(if is_watched { texts } else { &[] });
        Entry { chosen: candidates(texts), watched, ..Entry::default() }
    }

    #[test]
    fn endpoint_is_watched_while_any_service_watches_it() {
        let (a, b) = (NamespacedName::new("n", "a"), NamespacedName::new("n", "b"));
        let (one, two, six) = ("10.0.0.1:80", "10.0.0.2:80", "[fd00::1]:80");
        let mut index = EndpointIndex::default();
        index.update(&a, entry(&[one, two], true));
        assert_eq!(index.families(), [Family::V4]);
        index.update(&b, entry(&[two, six], true));
        assert_eq!(index.families(), Family::ALL);
        let all: Vec<_> = std::iter::successors(index.next_watched(None), |at| index.next_watched(Some(*at))).collect();
        assert_eq!(all, addresses::<Vec<_>>(&[one, two, six]));
        let removed = index.update(&a, entry(&[one], false));
        assert_eq!(removed, Changes { arrived: Vec::new(), departed: addresses(&[two]), unwatched: addresses(&[one]) });
        assert_eq!(index.update(&b, entry(&[six], true)).unwatched, addresses::<Vec<_>>(&[two]));
        assert_eq!(index.families(), [Family::V6]);
        index.update(&a, entry(&[], false));
        index.update(&b, entry(&[], false));
        assert!(index.services.is_empty() && index.watched.is_empty());
    }

    #[test]
    fn group_is_visited_in_turn() {
        let (mut index, name) = (EndpointIndex::default(), NamespacedName::new("n", "a"));
        let all = ["10.0.0.1:80", "10.0.0.3:80", "10.0.0.2:80", "10.0.0.4:80", "10.0.0.1:81"];
        let groups = vec![[&all[4..], &[]].map(candidates), [&all[..2], &all[2..4]].map(candidates)];
        index.update(&name, Entry { groups, ..entry(&all, true) });
        let all: Vec<SocketAddr> = addresses(&all);
        let groups: Vec<Group> = index.groups_of(all[2]).collect();
        assert_eq!(groups, [(Arc::new(name), 1)]);
        for (previous, expected) in [(None, [0, 1, 2, 3]), (Some(all[0]), [1, 2, 3, 0]), (Some(all[2]), [3, 0, 1, 2])] {
            assert_eq!(index.in_turn(&groups[0], previous).collect::<Vec<_>>(), expected.map(|at| all[at]));
        }
    }
}
