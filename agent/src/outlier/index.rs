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

/// Number of a Service's endpoints among which [`EndpointIndex::siblings`] looks.
const MAX_SIBLINGS_EXAMINED: usize = 256;

/// The endpoints of every Service.
#[derive(Debug, Default)]
pub(super) struct EndpointIndex {
    services: BTreeMap<Arc<NamespacedName>, Entry>,
    watched: BTreeSet<(SocketAddr, Arc<NamespacedName>)>,
}

#[derive(Debug, Default)]
struct Entry {
    endpoints: CandidateAddresses,
    is_watched: bool,
}

/// What an update removed from the index.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Removed {
    /// The endpoints that the Service no longer has.
    pub(super) departed: Vec<SocketAddr>,
    /// The endpoints that are no longer watched for any Service.
    pub(super) unwatched: Vec<SocketAddr>,
}

impl EndpointIndex {
    /// Replaces the endpoints of a Service. Visits only those that differ, unless `is_watched` changes.
    pub(super) fn update(&mut self, name: &NamespacedName, endpoints: CandidateAddresses, is_watched: bool) -> Removed {
        let (name, old) =
            self.services.remove_entry(name).unwrap_or_else(|| (Arc::new(name.clone()), Entry::default()));
        let new = Entry { endpoints, is_watched };
        let departed = new.endpoints.diff(&old.endpoints).filter(|change| change.new.is_none());
        let mut removed = Removed { departed: departed.map(|change| *change.key).collect(), unwatched: Vec::new() };
        let [was, is] = [&old, &new]
            .map(|entry| if entry.is_watched { entry.endpoints.clone() } else { CandidateAddresses::default() });
        for change in is.diff(&was) {
            if change.new.is_some() {
                self.watched.insert((*change.key, name.clone()));
            } else {
                self.watched.remove(&(*change.key, name.clone()));
                removed.unwatched.extend((!self.is_watched(*change.key)).then_some(*change.key));
            }
        }
        if !new.endpoints.is_empty() {
            self.services.insert(name, new);
        }
        removed
    }

    /// Returns the names of the Services that have endpoints.
    pub(super) fn names(&self) -> impl Iterator<Item = &NamespacedName> {
        self.services.keys().map(|name| &**name)
    }

    /// Returns whether the Service has the endpoint.
    pub(super) fn contains(&self, name: &NamespacedName, endpoint: SocketAddr) -> bool {
        self.services.get(name).is_some_and(|entry| entry.endpoints.contains_key(&endpoint))
    }

    /// Returns the Services for which `endpoint` is watched.
    pub(super) fn services_of(&self, endpoint: SocketAddr) -> impl Iterator<Item = &NamespacedName> {
        self.watched_from(endpoint).take_while(move |(address, _)| *address == endpoint).map(|(_, name)| &**name)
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

    /// Returns other endpoints in the same family of a Service that has `endpoint`: the most similar one on each other
    /// address first, since one failure often affects all ports of an address.
    pub(super) fn siblings(&self, endpoint: SocketAddr, is_usable: impl Fn(SocketAddr) -> bool) -> Vec<SocketAddr> {
        let Some(entry) = self.services_of(endpoint).next().and_then(|name| self.services.get(name)) else {
            return Vec::new();
        };
        let is_sibling = |other: &SocketAddr| *other != endpoint && other.is_ipv4() == endpoint.is_ipv4();
        let after = entry.endpoints.iter_from(|other| *other <= endpoint).map(|(other, _)| *other);
        // IPv4 addresses sort first.
        let before = entry.endpoints.iter_from(|other| other.is_ipv4() && endpoint.is_ipv6()).map(|(other, _)| *other);
        let nearby = after.take_while(is_sibling).chain(before.take_while(is_sibling)).take(MAX_SIBLINGS_EXAMINED);
        let mut siblings: Vec<SocketAddr> = nearby.filter(|other| is_usable(*other)).collect();
        siblings.sort_by_key(|other| (other.ip() == endpoint.ip(), other.port() != endpoint.port()));
        siblings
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

    #[test]
    fn endpoint_is_watched_while_any_service_watches_it() {
        let (a, b) = (NamespacedName::new("n", "a"), NamespacedName::new("n", "b"));
        let (one, two, six) = ("10.0.0.1:80", "10.0.0.2:80", "[fd00::1]:80");
        let mut index = EndpointIndex::default();
        index.update(&a, candidates(&[one, two]), true);
        assert_eq!(index.families(), [Family::V4]);
        index.update(&b, candidates(&[two, six]), true);
        assert_eq!(index.families(), Family::ALL);
        let all: Vec<_> = std::iter::successors(index.next_watched(None), |at| index.next_watched(Some(*at))).collect();
        assert_eq!(all, addresses::<Vec<_>>(&[one, two, six]));
        let removed = index.update(&a, candidates(&[one]), false);
        assert_eq!(removed, Removed { departed: addresses(&[two]), unwatched: addresses(&[one]) });
        assert_eq!(index.update(&b, candidates(&[six]), true).unwatched, addresses::<Vec<_>>(&[two]));
        assert_eq!(index.families(), [Family::V6]);
        index.update(&a, candidates(&[]), false);
        index.update(&b, candidates(&[]), false);
        assert!(index.services.is_empty() && index.watched.is_empty());
    }

    #[test]
    fn siblings_on_other_addresses_come_first() {
        let mut index = EndpointIndex::default();
        let all = ["10.0.0.1:80", "10.0.0.2:80", "10.0.0.2:81", "10.0.0.3:81", "10.0.0.4:80", "[fd00::1]:80"];
        index.update(&NamespacedName::new("n", "a"), candidates(&all), true);
        let siblings = index.siblings(all[1].parse().unwrap(), |other| other.to_string() != all[4]);
        assert_eq!(siblings, addresses::<Vec<_>>(&[all[0], all[3], all[2]]));
    }
}
