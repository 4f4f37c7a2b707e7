//! The endpoints of one Service, stored encoded.
//!
//! An entry is the address, the pod name and the remaining fields as protobuf. Each byte of the two names is stored
//! plus one, which cannot overflow in UTF-8, and a zero ends the name. Entries therefore sort by [`EndpointId`] without
//! being decoded.

use super::persistent_map::PersistentSet;
use crate::v1::{Endpoint, EndpointRef};
use prost::Message as _;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

/// Identity of an endpoint within its service: address, then pod name.
pub type EndpointId = (String, String);

/// A list of encoded endpoints, sorted by [`EndpointId`]. Cloning costs O(1), and a lookup or a change O(log n).
#[derive(Clone, Default, PartialEq, Eq)]
pub struct EndpointList {
    entries: PersistentSet<Arc<[u8]>>,
    /// The number of endpoints whose IPv6 address is not in its canonical form.
    non_canonical: usize,
}

/// An endpoint that differs between two versions of an [`EndpointList`].
#[derive(Clone, Debug, PartialEq)]
pub struct EndpointChange {
    /// The endpoint in the old version, if it was there.
    pub old: Option<Endpoint>,
    /// The endpoint in the new version, if it is there.
    pub new: Option<Endpoint>,
}

impl EndpointChange {
    /// Returns the old endpoint with -1 and the new one with 1, for keeping counts.
    pub fn signed(&self) -> impl Iterator<Item = (&Endpoint, i32)> {
        self.old.iter().map(|old| (old, -1)).chain(self.new.iter().map(|new| (new, 1)))
    }
}

impl EndpointList {
    /// Iterates over the endpoints in order, decoding each.
    pub fn values(&self) -> impl Iterator<Item = Endpoint> {
        self.entries.keys().map(|entry| decode(entry))
    }

    /// Returns the number of endpoints.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns whether the list is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the endpoint with the given ID.
    #[must_use]
    pub fn get(&self, id: &EndpointId) -> Option<Endpoint> {
        self.starting_with(&encode_names(&[&id.0, &id.1])).next().map(|entry| decode(entry))
    }

    /// Returns the endpoints whose address is written as `address`.
    #[must_use]
    pub fn with_address(&self, address: &str) -> Vec<Endpoint> {
        self.starting_with(&encode_names(&[address])).map(|entry| decode(entry)).collect()
    }

    /// Returns the endpoints at `ip`. Costs O(n) if `ip` is IPv6 and some address in the list is not canonical.
    #[must_use]
    pub fn with_ip(&self, ip: IpAddr) -> Vec<Endpoint> {
        if ip.is_ipv4() || self.non_canonical == 0 {
            return self.with_address(&ip.to_string());
        }
        self.values().filter(|endpoint| endpoint.address.parse() == Ok(ip)).collect()
    }

    /// Iterates over the endpoints on the nodes for which `is_wanted` holds. Costs O(n), but decodes only those.
    pub fn on_nodes(&self, is_wanted: impl Fn(&str) -> bool) -> impl Iterator<Item = Endpoint> {
        let entries = self.entries.keys().filter(move |entry| node_name(entry).is_some_and(&is_wanted));
        entries.map(|entry| decode(entry))
    }

    /// Inserts an endpoint and returns the one that it replaces, if any.
    pub fn insert(&mut self, endpoint: &Endpoint) -> Option<Endpoint> {
        let mut entry = encode_names(&[&endpoint.address, &endpoint.pod_name]);
        let old = self.starting_with(&entry).next().cloned();
        entry.extend(Endpoint { address: String::new(), pod_name: String::new(), ..endpoint.clone() }.encode_to_vec());
        self.entries.set(entry.as_slice().into(), Some(()));
        match &old {
            Some(old) if **old != *entry => drop(self.entries.remove(old)),
            Some(_) => {}
            None => self.non_canonical += usize::from(!is_canonical(&endpoint.address)),
        }
        old.map(|old| decode(&old))
    }

    /// Removes and returns the endpoint with the given ID.
    pub fn remove(&mut self, id: &EndpointId) -> Option<Endpoint> {
        let entry = self.starting_with(&encode_names(&[&id.0, &id.1])).next().cloned()?;
        self.entries.remove(&entry);
        self.non_canonical -= usize::from(!is_canonical(&id.0));
        Some(decode(&entry))
    }

    /// Iterates in order over the endpoints that differ from those in `old`. If one list is a changed clone of the
    /// other, this costs O(log n) per change.
    pub fn changes_since<'a>(&'a self, old: &'a Self) -> impl Iterator<Item = EndpointChange> {
        let mut differences = self.entries.diff(&old.entries).peekable();
        std::iter::from_fn(move || {
            let first = differences.next()?;
            let second = differences.next_if(|next| split(next.key)[..2] == split(first.key)[..2]);
            let mut change = EndpointChange { old: None, new: None };
            for difference in std::iter::once(first).chain(second) {
                let side = if difference.old.is_some() { &mut change.old } else { &mut change.new };
                *side = Some(decode(difference.key));
            }
            Some(change)
        })
    }

    /// Removes and returns the referenced endpoint. A reference without a pod name also matches an endpoint if no other
    /// has the same address.
    pub(super) fn take(&mut self, reference: &EndpointRef) -> Option<Endpoint> {
        let exact = self.remove(&(reference.address.clone(), reference.pod_name.clone()));
        if exact.is_some() || !reference.pod_name.is_empty() {
            return exact;
        }
        let prefix = encode_names(&[&reference.address]);
        let found: Vec<Endpoint> = self.starting_with(&prefix).take(2).map(|entry| decode(entry)).collect();
        let [only] = <[Endpoint; 1]>::try_from(found).ok()?;
        self.remove(&(only.address, only.pod_name))
    }

    fn starting_with<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = &'a Arc<[u8]>> {
        let entries = self.entries.iter_from(move |entry| **entry < *prefix).map(|(entry, ())| entry);
        entries.take_while(move |entry| entry.starts_with(prefix))
    }
}

impl FromIterator<Endpoint> for EndpointList {
    fn from_iter<T: IntoIterator<Item = Endpoint>>(endpoints: T) -> Self {
        let mut list = Self::default();
        for endpoint in endpoints {
            list.insert(&endpoint);
        }
        list
    }
}

impl std::fmt::Debug for EndpointList {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.values()).finish()
    }
}

fn is_canonical(address: &str) -> bool {
    address.parse::<Ipv6Addr>().ok().is_none_or(|ip| ip.to_string() == address)
}

fn encode_names(names: &[&str]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(names.iter().map(|name| name.len() + 1).sum());
    for name in names {
        bytes.extend(name.bytes().map(|byte| byte + 1));
        bytes.push(0);
    }
    bytes
}

/// Splits an entry into its address, its pod name and the rest.
fn split(entry: &[u8]) -> [&[u8]; 3] {
    let mut parts = entry.splitn(3, |byte| *byte == 0);
    std::array::from_fn(|_| parts.next().unwrap_or_default())
}

/// Reads `node_name`. It comes first among the encoded fields, because they are in the order of their numbers.
fn node_name(entry: &[u8]) -> Option<&str> {
    /// Field 2, of the length-delimited wire type.
    const KEY: u8 = 0x12;
    let [_, _, fields] = split(entry);
    let mut rest = fields.strip_prefix(&[KEY])?;
    let length = prost::decode_length_delimiter(&mut rest).ok()?;
    str::from_utf8(rest.get(..length)?).ok()
}

/// INVARIANT: the list contains only entries that it encoded, so decoding cannot fail.
fn decode(entry: &[u8]) -> Endpoint {
    let [address, pod_name, rest] = split(entry);
    let name = |bytes: &[u8]| String::from_utf8(bytes.iter().map(|byte| byte - 1).collect()).unwrap_or_default();
    Endpoint { address: name(address), pod_name: name(pod_name), ..Endpoint::decode(rest).unwrap_or_default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::{BTreeMap, BTreeSet};

    fn endpoint(address: &str, pod_name: &str) -> Endpoint {
        Endpoint { address: address.into(), pod_name: pod_name.into(), ..Endpoint::default() }
    }

    proptest! {
        #[test]
        fn sorts_by_id_and_reports_changes(
            batches in prop::collection::vec(prop::collection::vec(("[\\x00a\u{10ffff}]{0,2}", "[\\x00b]{0,2}", any::<Option<bool>>()), 0..30), 1..5),
        ) {
            let (mut list, mut model) = (EndpointList::default(), BTreeMap::new());
            for batch in batches {
                let (old_list, old_model) = (list.clone(), model.clone());
                for (address, pod_name, ready) in batch {
                    let new = ready.map(|ready| Endpoint { ready, ..endpoint(&address, &pod_name) });
                    let id = (address, pod_name);
                    match new {
                        Some(new) => prop_assert_eq!(list.insert(&new), model.insert(id, new)),
                        None => prop_assert_eq!(list.remove(&id), model.remove(&id)),
                    }
                }
                prop_assert!(list.values().eq(model.values().cloned()));
                let ids: BTreeSet<&EndpointId> = model.keys().chain(old_model.keys()).collect();
                let all = ids.into_iter().map(|id| EndpointChange { old: old_model.get(id).cloned(), new: model.get(id).cloned() });
                prop_assert!(list.changes_since(&old_list).eq(all.filter(|change| change.old != change.new)));
            }
        }
    }

    #[test]
    fn finds_ip_however_it_is_written() {
        let mut list: EndpointList = [endpoint("fd00::1", "a"), endpoint("fd00::10", "b")].into_iter().collect();
        let ip = "fd00::1".parse().unwrap();
        assert_eq!(list.with_ip(ip).len(), 1);
        list.insert(&endpoint("FD00:0::1", "c"));
        assert_eq!(list.with_ip(ip).len(), 2);
    }

    #[test]
    fn removes_endpoint_by_address_only_if_unambiguous() {
        let all = ["a p", "b ", "b p", "c p", "c q"].map(|pair| pair.split_once(' ').unwrap());
        let list: EndpointList = all.iter().map(|(address, pod)| endpoint(address, pod)).collect();
        let remove = |address: &str, pod_name: &str| {
            let reference =
                EndpointRef { address: address.into(), pod_name: pod_name.into(), ..EndpointRef::default() };
            list.clone().take(&reference).map(|endpoint| endpoint.pod_name)
        };
        assert_eq!(remove("a", "").as_deref(), Some("p"));
        assert_eq!(remove("a", "p").as_deref(), Some("p"));
        assert_eq!(remove("a", "q"), None);
        assert_eq!(remove("b", "").as_deref(), Some(""));
        assert_eq!(remove("c", ""), None, "the address is ambiguous");
        assert_eq!(remove("c", "q").as_deref(), Some("q"));
        assert_eq!(remove("d", ""), None);
    }
}
