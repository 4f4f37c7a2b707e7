//! The Endpoints of a large Service, held one by one so that changing one of them costs O(log n).
//!
//! A record is large if its `large` field is set. It consists of a *head*, which is the record without the endpoints of
//! pods, and those endpoints. A *partial* record is the head with only some of them.
//!
//! Invariant: a change from a large record to a large record is expressed as two partial records, and replaces the
//! endpoints of the first with those of the second. Two complete records are a valid special case.

use crate::slices::own_endpoints;
use crate::version::OPERATIONS_VERSION;
use fairlead_proto::manifest::{has_slice_ranges, starts_slice_range};
use fairlead_proto::v1::{Endpoint, Endpoints, Object};
use fairlead_proto::view::{EndpointId, endpoint_id};
use fairlead_proto::wire::begin_field;
use prost::Message as _;
use rpds::RedBlackTreeMapSync as Map;
use std::collections::BTreeSet;
use std::ops::Bound;

/// A derived record becomes large with more endpoints than this.
const LARGE_ABOVE: usize = 32;
/// A large record stays large with more endpoints than this, so that it does not change its form back and forth.
const STAYS_LARGE_ABOVE: usize = 16;

/// Protobuf field tags of `Object.endpoints` and `Endpoints.endpoints`.
const RECORD_TAG: u32 = 5;
const ENDPOINT_TAG: u32 = 2;

/// Returns whether a derived record with `count` endpoints of pods must be large.
pub(crate) fn must_be_large(count: usize, was_large: bool, machine_version: u32) -> bool {
    machine_version >= OPERATIONS_VERSION && count > if was_large { STAYS_LARGE_ABOVE } else { LARGE_ABOVE }
}

/// Returns the record if the object is a large Endpoints object, whether complete or partial.
#[must_use]
pub fn as_large(object: &Object) -> Option<&Endpoints> {
    object.as_endpoints().filter(|record| record.large)
}

/// Returns both records if they are large.
pub(crate) fn both_large<'a>(old: Option<&'a Object>, new: Option<&'a Object>) -> Option<[&'a Endpoints; 2]> {
    Some([as_large(old?)?, as_large(new?)?])
}

/// Returns the head of a large record.
#[must_use]
pub fn head_of(record: &Endpoints) -> Endpoints {
    Endpoints {
        metadata: record.metadata.clone(),
        endpoints: record.endpoints.iter().filter(|endpoint| !endpoint.slice.is_empty()).cloned().collect(),
        ip_families: record.ip_families.clone(),
        traffic_distribution: record.traffic_distribution.clone(),
        extra_json: record.extra_json.clone(),
        ..*record
    }
}

/// Removes the endpoints of pods that two versions of a record have in common.
pub(crate) fn remove_unchanged(old: &mut Endpoints, new: &mut Endpoints) {
    let encoded = |record| own_endpoints(record).map(Endpoint::encode_to_vec).collect::<BTreeSet<_>>();
    let common = &encoded(old) & &encoded(new);
    if !common.is_empty() {
        for record in [old, new] {
            record.endpoints.retain(|endpoint| !common.contains(&endpoint.encode_to_vec()));
        }
    }
}

/// One version of a large record. Versions share the endpoints that they have in common.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LargeEndpoints {
    /// The encoded head.
    head: Box<[u8]>,
    /// The encoded endpoints of pods.
    own: Map<EndpointId, Box<[u8]>>,
    /// The total size of `own`, in bytes.
    own_bytes: usize,
    /// The number of ready endpoints, including those in the head.
    ready: usize,
}

impl LargeEndpoints {
    /// Converts a complete record.
    pub(crate) fn new(record: &Endpoints) -> Self {
        Self::default().with_change(&Endpoints::default(), record)
    }

    /// Returns the version in which the partial record `new` has replaced the partial record `old`.
    pub(crate) fn with_change(&self, old: &Endpoints, new: &Endpoints) -> Self {
        let count_ready = |record: &Endpoints| record.endpoints.iter().filter(|endpoint| endpoint.ready).count();
        let mut next = Self {
            head: head_of(new).encode_to_vec().into(),
            own: self.own.clone(),
            own_bytes: self.own_bytes,
            ready: self.ready.saturating_sub(count_ready(old)) + count_ready(new),
        };
        let new_ids: BTreeSet<EndpointId> = own_endpoints(new).map(endpoint_id).collect();
        for endpoint in own_endpoints(old) {
            next.own_bytes = next.own_bytes.saturating_sub(endpoint.encoded_len());
            let id = endpoint_id(endpoint);
            if !new_ids.contains(&id) {
                next.own.remove_mut(&id);
            }
        }
        for endpoint in own_endpoints(new) {
            next.own_bytes += endpoint.encoded_len();
            next.own.insert_mut(endpoint_id(endpoint), endpoint.encode_to_vec().into());
        }
        next
    }

    /// Returns the number of endpoints of pods.
    #[must_use]
    pub fn own_count(&self) -> usize {
        self.own.size()
    }

    /// Returns the number of ready endpoints.
    #[must_use]
    pub fn ready_count(&self) -> usize {
        self.ready
    }

    /// Returns the approximate size of the encoded record, in bytes.
    pub(crate) fn size_bytes(&self) -> usize {
        self.head.len() + self.own_bytes
    }

    /// Returns the complete record, in O(n).
    pub(crate) fn to_record(&self) -> Endpoints {
        self.partial(self.own.values())
    }

    /// Returns the encoding of the complete record as an [`Object`], in O(n).
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut head = self.head();
        let mut record = Endpoints { metadata: head.metadata.take(), ..Endpoints::default() }.encode_to_vec();
        for endpoint in self.own.values() {
            begin_field(ENDPOINT_TAG, endpoint.len(), &mut record);
            record.extend_from_slice(endpoint);
        }
        record.extend(head.encode_to_vec());
        let mut object = Vec::with_capacity(record.len() + 8);
        begin_field(RECORD_TAG, record.len(), &mut object);
        object.extend(record);
        object
    }

    /// Returns the partial record with those of `ids` that exist.
    pub(crate) fn with_ids(&self, ids: &BTreeSet<EndpointId>) -> Endpoints {
        self.partial(ids.iter().filter_map(|id| self.own.get(id)))
    }

    /// Returns the partial record with all endpoints at `addresses`.
    pub(crate) fn at_addresses(&self, addresses: &BTreeSet<String>) -> Endpoints {
        let entries = addresses.iter().flat_map(|address| {
            self.own.range((address.clone(), String::new())..).take_while(move |(id, _)| id.0 == *address)
        });
        self.partial(entries.map(|(_, endpoint)| endpoint))
    }

    /// Returns this version and `next` as partial records with the whole [slice ranges](starts_slice_range) that
    /// contain the `changed` endpoints.
    ///
    /// Returns `None` if the change can affect other EndpointSlices too.
    pub(crate) fn changed_slice_ranges(&self, next: &Self, changed: &BTreeSet<EndpointId>) -> Option<[Endpoints; 2]> {
        let versions = [self, next];
        let [old_shared, new_shared] = versions.map(|version| {
            let head = version.head();
            let metadata = head.metadata.map(|metadata| fairlead_proto::v1::ObjectMeta { revision: 0, ..metadata });
            (metadata, head.traffic_distribution)
        });
        if old_shared != new_shared || !versions.iter().all(|version| has_slice_ranges(version.own_count())) {
            return None;
        }
        let is_common_start = |id: &&EndpointId| starts_slice_range(&id.0, &id.1) && self.own.contains_key(*id);
        let mut ranges: Vec<(Bound<&EndpointId>, Bound<&EndpointId>)> = Vec::new();
        for id in changed {
            if ranges.last().is_some_and(|range| std::ops::RangeBounds::<EndpointId>::contains(range, id)) {
                continue;
            }
            let ids = |range: (Bound<&EndpointId>, Bound<&EndpointId>)| {
                next.own.range((range.0.cloned(), range.1.cloned())).map(|(id, _)| id)
            };
            let start = ids((Bound::Unbounded, Bound::Included(id))).rev().find(is_common_start);
            let end = ids((Bound::Excluded(id), Bound::Unbounded)).find(is_common_start);
            ranges
                .push((start.map_or(Bound::Unbounded, Bound::Included), end.map_or(Bound::Unbounded, Bound::Excluded)));
        }
        Some(versions.map(|version| {
            let entries = ranges.iter().flat_map(|(start, end)| version.own.range((start.cloned(), end.cloned())));
            version.partial(entries.map(|(_, endpoint)| endpoint))
        }))
    }

    fn head(&self) -> Endpoints {
        // Decoding cannot fail because the bytes come from `Self::with_change`.
        Endpoints::decode(&*self.head).unwrap_or_default()
    }

    fn partial(&self, own: impl Iterator<Item = impl AsRef<[u8]>>) -> Endpoints {
        let mut record = self.head();
        let own = own.map(|endpoint| Endpoint::decode(endpoint.as_ref()).unwrap_or_default());
        record.endpoints = own.chain(record.endpoints).collect();
        record
    }
}
