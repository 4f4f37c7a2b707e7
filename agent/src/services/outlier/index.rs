//! Maps Services to the TCP endpoints that they can choose from, and back. Pure.
//!
//! An endpoint is watched if a Service that could eject it has it. The others are only observed.

use crate::plan::Family;
use crate::plan::ejection::CandidateAddresses;
use fairlead_proto::view::NamespacedName;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

/// Maximum number of an endpoint's ports on which its clients are counted.
const MAX_PORTS: usize = 8;

/// Names the endpoints of one port of a Service in one family. They can replace each other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Group {
    pub(super) service: Arc<NamespacedName>,
    /// The position in the Service's [`Entry::groups`].
    position: usize,
}

/// The endpoints of a [`Group`].
#[derive(Debug)]
pub(super) struct Members {
    ready: CandidateAddresses,
    terminating: CandidateAddresses,
}

impl From<[CandidateAddresses; 2]> for Members {
    fn from([ready, terminating]: [CandidateAddresses; 2]) -> Self {
        Self { ready, terminating }
    }
}

impl Members {
    fn contains(&self, endpoint: SocketAddr) -> bool {
        self.ready.contains_key(&endpoint) || self.terminating.contains_key(&endpoint)
    }

    /// Returns each endpoint once, starting after `previous`. The ready and the terminating ones form a circle.
    fn in_turn(&self, previous: Option<SocketAddr>) -> impl Iterator<Item = SocketAddr> {
        let mut current = &self.ready;
        let mut other = &self.terminating;
        if previous.is_some_and(|previous| self.terminating.contains_key(&previous)) {
            std::mem::swap(&mut current, &mut other);
        }
        let had_its_turn = move |endpoint: &SocketAddr| previous.is_some_and(|previous| *endpoint <= previous);
        let rest_of_current = current.iter_from(had_its_turn).map(|(endpoint, _)| *endpoint);
        let start_of_current = current.keys().copied().take_while(had_its_turn);
        rest_of_current.chain(other.keys().copied()).chain(start_of_current)
    }
}

/// The endpoints of every Service.
#[derive(Debug, Default)]
pub(super) struct EndpointIndex {
    /// The Services that have an endpoint to choose from.
    services: BTreeMap<Arc<NamespacedName>, Entry>,
    /// The reverse of each Service's [`Entry::watched`].
    watched: BTreeSet<Watch>,
    /// The reverse of each Service's [`Entry::only_observed`].
    only_observed: BTreeSet<Watch>,
}

/// An endpoint, and one Service that has it. The derived order keeps those of an endpoint together.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Watch {
    endpoint: SocketAddr,
    service: Arc<NamespacedName>,
}

/// The endpoints of one Service.
#[derive(Debug, Default)]
pub(super) struct Entry {
    /// The endpoints that the traffic policies choose from while none fails.
    pub(super) chosen: CandidateAddresses,
    /// Those and the terminating ones.
    pub(super) all: CandidateAddresses,
    /// The same, or none if the Service ejects nothing.
    pub(super) watched: CandidateAddresses,
    /// The endpoints of each port and family.
    pub(super) groups: Vec<Members>,
    /// This node's endpoints.
    pub(super) on_node: Vec<CandidateAddresses>,
    /// Whether the Service's annotation allows SYNs to idle endpoints.
    pub(super) allows_probes: bool,
    /// This node's endpoints, if they alone get its external traffic.
    pub(super) external_local: Vec<CandidateAddresses>,
}

impl Entry {
    /// Returns the endpoints that are not watched for this Service.
    fn only_observed(&self) -> CandidateAddresses {
        if self.watched.is_empty() { self.all.clone() } else { CandidateAddresses::default() }
    }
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
        // The stored name is used again, so that all of the Service's watches share one copy.
        let (service, old) = match self.services.remove_entry(name) {
            Some(stored) => stored,
            None => (Arc::new(name.clone()), Entry::default()),
        };
        let mut changes = Changes::default();
        for change in new.chosen.diff(&old.chosen) {
            if change.old.is_none() {
                changes.arrived.push(*change.key);
            }
            if change.new.is_none() {
                changes.departed.push(*change.key);
            }
        }
        for change in new.only_observed().diff(&old.only_observed()) {
            let watch = Watch { endpoint: *change.key, service: service.clone() };
            if change.new.is_some() {
                self.only_observed.insert(watch);
            } else {
                self.only_observed.remove(&watch);
            }
        }
        for change in new.watched.diff(&old.watched) {
            let endpoint = *change.key;
            let watch = Watch { endpoint, service: service.clone() };
            if change.new.is_some() {
                self.watched.insert(watch);
                continue;
            }
            self.watched.remove(&watch);
            // Another Service may have the same endpoint.
            if !self.is_watched(endpoint) {
                changes.unwatched.push(endpoint);
            }
        }
        // Terminating endpoints are chosen if none is ready, so an entry with nothing `chosen` has no watches either.
        if !new.chosen.is_empty() {
            self.services.insert(service, new);
        }
        changes
    }

    /// Returns the names of the Services that have endpoints.
    pub(super) fn names(&self) -> impl Iterator<Item = &NamespacedName> {
        self.services.keys().map(Arc::as_ref)
    }

    /// Returns whether the Service chooses from the endpoint while none fails.
    pub(super) fn is_chosen_by(&self, name: &NamespacedName, endpoint: SocketAddr) -> bool {
        let Some(entry) = self.services.get(name) else { return false };
        entry.chosen.contains_key(&endpoint)
    }

    /// Returns the number of endpoints in a group.
    pub(super) fn count(&self, group: &Group) -> usize {
        let Some(members) = self.members(group) else { return 0 };
        members.ready.len() + members.terminating.len()
    }

    /// Returns the groups in which `endpoint` is watched.
    pub(super) fn groups_of(&self, endpoint: SocketAddr) -> impl Iterator<Item = Group> {
        watches_of(&self.watched, endpoint).flat_map(move |watch| self.groups_in_service(watch))
    }

    /// Returns the first of the groups that have `endpoint`, whether or not it is watched in them.
    pub(super) fn ports_of(&self, endpoint: SocketAddr) -> impl Iterator<Item = Group> {
        self.uses_of(endpoint).flat_map(move |watch| self.groups_in_service(watch)).take(MAX_PORTS)
    }

    /// Returns the Services that have `endpoint`, whether or not it is watched for them.
    pub(super) fn users_of(&self, endpoint: SocketAddr) -> impl Iterator<Item = &NamespacedName> {
        self.uses_of(endpoint).map(|watch| watch.service.as_ref())
    }

    fn uses_of(&self, endpoint: SocketAddr) -> impl Iterator<Item = &Watch> {
        watches_of(&self.watched, endpoint).chain(watches_of(&self.only_observed, endpoint))
    }

    /// Returns whether one of the endpoint's Services allows SYNs to it while it is idle.
    pub(super) fn allows_probes(&self, endpoint: SocketAddr) -> bool {
        self.users_of(endpoint).filter_map(|name| self.services.get(name)).any(|entry| entry.allows_probes)
    }

    pub(super) fn is_on_node(&self, endpoint: SocketAddr) -> bool {
        let entries = self.users_of(endpoint).filter_map(|name| self.services.get(name));
        entries.flat_map(|entry| &entry.on_node).any(|on_node| on_node.contains_key(&endpoint))
    }

    /// Returns the endpoints for which [`Self::is_external_local`] holds. One may appear twice.
    pub(super) fn external_local(&self) -> impl Iterator<Item = SocketAddr> {
        let lists = self.services.values().flat_map(|entry| &entry.external_local);
        lists.flat_map(|list| list.keys().copied())
    }

    /// Returns the groups of the watch's Service that have its endpoint.
    fn groups_in_service(&self, watch: &Watch) -> Vec<Group> {
        let mut groups = Vec::new();
        let Some(entry) = self.services.get(&watch.service) else { return groups };
        for (position, members) in entry.groups.iter().enumerate() {
            if members.contains(watch.endpoint) {
                groups.push(Group { service: watch.service.clone(), position });
            }
        }
        groups
    }

    /// Returns the Services for which `endpoint` is watched.
    pub(super) fn services_of(&self, endpoint: SocketAddr) -> impl Iterator<Item = &NamespacedName> {
        watches_of(&self.watched, endpoint).map(|watch| watch.service.as_ref())
    }

    /// Returns whether this node needs the endpoint to serve an external address with the `Local` policy.
    pub(super) fn is_external_local(&self, endpoint: SocketAddr) -> bool {
        for name in self.services_of(endpoint) {
            let Some(entry) = self.services.get(name) else { continue };
            if entry.external_local.iter().any(|local| local.contains_key(&endpoint)) {
                return true;
            }
        }
        false
    }

    pub(super) fn is_watched(&self, endpoint: SocketAddr) -> bool {
        watches_of(&self.watched, endpoint).next().is_some()
    }

    /// Returns the families that have an endpoint.
    pub(super) fn families(&self) -> Vec<Family> {
        let mut families = Vec::new();
        let sets = [&self.watched, &self.only_observed];
        // IPv4 addresses sort first.
        if sets.into_iter().filter_map(BTreeSet::first).any(|first| first.endpoint.is_ipv4()) {
            families.push(Family::V4);
        }
        if sets.into_iter().filter_map(BTreeSet::last).any(|last| last.endpoint.is_ipv6()) {
            families.push(Family::V6);
        }
        families
    }

    /// Returns each endpoint of a group once, starting after `previous` and wrapping around.
    pub(super) fn in_turn(&self, group: &Group, previous: Option<SocketAddr>) -> impl Iterator<Item = SocketAddr> {
        let members = self.members(group);
        members.into_iter().flat_map(move |members| members.in_turn(previous))
    }

    /// Returns `None` if the group's Service or port has been removed.
    fn members(&self, group: &Group) -> Option<&Members> {
        let entry = self.services.get(&group.service)?;
        entry.groups.get(group.position)
    }
}

/// Returns those of the `watches` that are about `endpoint`.
fn watches_of(watches: &BTreeSet<Watch>, endpoint: SocketAddr) -> impl Iterator<Item = &Watch> {
    // The empty name sorts before that of every Service.
    let first = Watch { endpoint, service: Arc::new(NamespacedName::new("", "")) };
    watches.range(first..).take_while(move |watch| watch.endpoint == endpoint)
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
        Entry { chosen: candidates(texts), all: candidates(texts), watched, ..Entry::default() }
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
        let removed = index.update(&a, entry(&[one], false));
        assert_eq!(removed, Changes { arrived: Vec::new(), departed: addresses(&[two]), unwatched: addresses(&[one]) });
        assert_eq!(index.update(&b, entry(&[six], true)).unwatched, addresses::<Vec<_>>(&[two]));
        index.update(&a, entry(&[], false));
        assert_eq!(index.families(), [Family::V6]);
        index.update(&b, entry(&[], false));
        assert!(index.services.is_empty() && index.watched.is_empty() && index.only_observed.is_empty());
    }

    #[test]
    fn group_is_visited_in_turn() {
        let (mut index, name) = (EndpointIndex::default(), NamespacedName::new("n", "a"));
        let all = ["10.0.0.1:80", "10.0.0.3:80", "10.0.0.2:80", "10.0.0.4:80", "10.0.0.1:81"];
        let groups = vec![[&all[4..], &[]].map(candidates).into(), [&all[..2], &all[2..4]].map(candidates).into()];
        index.update(&name, Entry { groups, ..entry(&all, true) });
        let all: Vec<SocketAddr> = addresses(&all);
        let groups: Vec<Group> = index.groups_of(all[2]).collect();
        assert_eq!(groups, [Group { service: Arc::new(name), position: 1 }]);
        for (previous, expected) in [(None, [0, 1, 2, 3]), (Some(all[0]), [1, 2, 3, 0]), (Some(all[2]), [3, 0, 1, 2])] {
            assert_eq!(index.in_turn(&groups[0], previous).collect::<Vec<_>>(), expected.map(|at| all[at]));
        }
    }
}
