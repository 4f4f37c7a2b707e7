//! The cluster [`State`]: objects, leases, members, access records, dedupe sessions and their indexes. It consists of
//! persistent maps, so cloning is O(1) and a change is O(log n).
//!
//! Invariant: the pools, indexes and digest are functions of the records. This file contains only queries. All
//! mutations are in `state/change.rs`, which maintains the invariant; `pod_loader` defers a part of that at a start.
//! None of them contains command logic.

mod change;
mod failover;
pub(crate) mod forks;
mod hosts;
mod pod_loader;
mod pods;
mod selections;
mod sessions;
mod usage;

use crate::packed::{DecodeCache, Packed, StoredObject, is_stored_decoded};
use bytes::Bytes;
pub(super) use change::{DIGEST_ENDPOINT, cluster_addresses, endpoint_member, node_ports};
pub(super) use pod_loader::PodLoader;
pub(super) use selections::Selection;
pub(super) use usage::ObjectUsage;

use crate::allocate::Pool;
use crate::balancer_index::BalancerIndex;
use crate::endpoint_hosts::EndpointHosts;
use crate::label_index::{LabelIndex, SelectorIndex};
use crate::ranges::{Ranges, Stack};
use crate::reservations::Reservations;
use crate::version::OPERATIONS_VERSION;
use fairlead_proto::digest::SetDigest;
use fairlead_proto::internal::v1::{AccessRecord, LeaseEpoch, Member, Outcome, StateMeta};
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{Kind, Node, Object, ObjectKey};
use prost::Message as _;
use rpds::RedBlackTreeMapSync as Map;
use std::net::IpAddr;
use std::ops::Bound;
use std::sync::Arc;

/// The tag of the meta record in the digest.
const DIGEST_META: u8 = 5;

/// The ID and ranges of a cluster, fixed when it is initialized.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// The randomly generated cluster ID. Empty until the cluster is initialized.
    pub cluster_id: String,
    /// The ClusterIP ranges, in the format of [`super::ranges::Cidrs`].
    pub service_cidr: String,
    /// The first and last NodePort, inclusive.
    pub node_ports: (u16, u16),
}

/// A dedupe session without its cached outcomes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SessionHeader {
    /// The value of [`State::applied_entries`] at the session's last write.
    pub last_used: u64,
    /// The highest sequence number whose outcome was evicted.
    pub evicted_through: u64,
}

/// The replicated state of a cluster.
#[derive(Clone, Debug)]
pub struct State {
    revision: u64,
    at_ms: u64,
    applied_entries: u64,
    machine_version: u32,
    /// The highest revision among the outcomes of evicted sessions.
    pub(super) dedupe_floor: u64,
    settings: Arc<Settings>,
    /// `None` in the cluster's first history, and empty while a new one is pending.
    fork_id: Option<Arc<str>>,
    members: Map<u64, Member>,
    retired_members: Map<u64, ()>,
    leases: Map<String, LeaseEpoch>,
    /// Objects of the kinds that are stored decoded. See [`is_stored_decoded`].
    decoded_objects: Map<Key, ObjectRef>,
    /// All other objects.
    packed_objects: Map<Key, Packed>,
    decode_cache: Arc<DecodeCache>,
    /// The total encoded size of all objects, in bytes.
    bytes: u64,
    access: Map<String, Arc<AccessRecord>>,
    sessions: Map<String, SessionHeader>,
    session_writes: Map<(String, u64), Arc<Outcome>>,
    digest: SetDigest,
    // Indexes.
    session_order: Map<(u64, String), ()>,
    /// The number of objects of each kind, by the kind's number.
    counts: [usize; Kind::ALL.len() + 1],
    pods_by_node: Map<(String, Arc<Key>), ()>,
    pods_by_address: Map<(pods::AddressClaim, Arc<Key>), ()>,
    pods_by_label: LabelIndex,
    services_by_selector: SelectorIndex,
    /// By namespace.
    selections: Map<String, selections::NamespaceSelections>,
    /// Only for large Endpoints objects.
    endpoint_hosts: Map<Key, EndpointHosts>,
    services_by_address: Map<(IpAddr, Key), ()>,
    /// All client-written EndpointSlices. The Service name is empty for a slice that belongs to no Service.
    slices_by_service: Map<SliceIndexKey, ()>,
    usage: usage::UsageIndex,
    reservations: Reservations,
    balancers: BalancerIndex,
    addresses: Ranges,
    node_ports: Pool,
}

/// An index key: namespace, Service name and EndpointSlice name.
type SliceIndexKey = (String, String, String);

impl Default for State {
    fn default() -> Self {
        Self {
            revision: 0,
            at_ms: 0,
            applied_entries: 0,
            machine_version: 1,
            dedupe_floor: 0,
            settings: Arc::default(),
            fork_id: None,
            members: Map::new_sync(),
            retired_members: Map::new_sync(),
            leases: Map::new_sync(),
            decoded_objects: Map::new_sync(),
            packed_objects: Map::new_sync(),
            decode_cache: Arc::default(),
            bytes: 0,
            access: Map::new_sync(),
            sessions: Map::new_sync(),
            session_writes: Map::new_sync(),
            digest: SetDigest::default(),
            session_order: Map::new_sync(),
            counts: Default::default(),
            pods_by_node: Map::new_sync(),
            pods_by_address: Map::new_sync(),
            pods_by_label: LabelIndex::default(),
            services_by_selector: SelectorIndex::default(),
            selections: Map::new_sync(),
            endpoint_hosts: Map::new_sync(),
            services_by_address: Map::new_sync(),
            slices_by_service: Map::new_sync(),
            usage: usage::UsageIndex::default(),
            reservations: Reservations::new(),
            balancers: BalancerIndex::default(),
            addresses: Ranges::empty(),
            node_ports: Pool::empty(),
        }
    }
}

/// Public queries.
impl State {
    /// Returns the revision of the latest change, or 0 if there is none.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the latest entry timestamp, in milliseconds since the Unix epoch. See [`crate::clock`].
    #[must_use]
    pub fn at_ms(&self) -> u64 {
        self.at_ms
    }

    /// Returns the number of applied entries, which serves as the logical clock for session eviction and lease epochs.
    #[must_use]
    pub fn applied_entries(&self) -> u64 {
        self.applied_entries
    }

    /// Returns the active machine version. A server must stop if this exceeds [`super::MACHINE_VERSION`].
    #[must_use]
    pub fn machine_version(&self) -> u32 {
        self.machine_version
    }

    /// Returns the cluster's ID and ranges.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Returns the number of objects.
    #[must_use]
    pub fn count(&self) -> usize {
        self.decoded_objects.size() + self.packed_objects.size()
    }

    /// Returns the total encoded size of all objects, in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns an object, decoding it if it is stored encoded and not cached.
    #[must_use]
    pub fn get(&self, key: &Key) -> Option<ObjectRef> {
        match is_stored_decoded(key.kind) {
            true => self.decoded_objects.get(key).cloned(),
            false => self.packed(key).map(|packed| self.decode_cache.get_or_decode(packed)),
        }
    }

    /// Returns a reference to an object of a kind that [`is_stored_decoded`]. Must not be called for other kinds.
    #[must_use]
    pub fn peek(&self, key: &Key) -> Option<&ObjectRef> {
        debug_assert!(is_stored_decoded(key.kind), "{key} is not stored decoded");
        self.decoded_objects.get(key)
    }

    /// Returns an encoded object, or `None` if it does not exist or is stored decoded.
    #[must_use]
    pub fn packed(&self, key: &Key) -> Option<&Packed> {
        self.packed_objects.get(key)
    }

    /// Returns an object in its stored form, with its key.
    #[must_use]
    pub fn stored_entry(&self, key: &Key) -> Option<(&Key, StoredObject<'_>)> {
        let decoded = self.decoded_objects.get_key_value(key).map(|(key, object)| (key, StoredObject::Whole(object)));
        decoded
            .or_else(|| self.packed_objects.get_key_value(key).map(|(key, packed)| (key, StoredObject::Packed(packed))))
    }

    /// Decodes `encoded`. Uses the decode cache if it is the current version of the object `key`, as it usually is.
    #[must_use]
    pub fn decode_cached(&self, key: Option<&ObjectKey>, encoded: &Bytes) -> ObjectRef {
        let current = key.map(Key::from_wire).and_then(|key| self.packed(&key));
        match current.filter(|current| *current.encoding() == **encoded) {
            Some(current) => self.decode_cache.get_or_decode(current),
            None => Arc::new(Object::decode(encoded.clone()).unwrap_or_default()),
        }
    }

    /// Returns true if the object exists.
    #[must_use]
    pub fn has(&self, key: &Key) -> bool {
        self.decoded_objects.contains_key(key) || self.packed_objects.contains_key(key)
    }

    /// Returns the objects of a kind, ordered by namespace and name. An empty `namespace` selects all namespaces.
    pub fn list<'a>(&'a self, kind: Kind, namespace: &str) -> impl Iterator<Item = ObjectRef> + 'a {
        self.list_stored_after(kind, namespace, None).map(|(_, stored)| stored.object())
    }

    /// Like [`Self::list`], but starts after the key `after` and returns the objects in their stored form.
    pub fn list_stored_after<'a>(
        &'a self,
        kind: Kind,
        namespace: &str,
        after: Option<&Key>,
    ) -> impl Iterator<Item = (&'a Key, StoredObject<'a>)> + use<'a> {
        let packed = scan(&self.packed_objects, kind, namespace, after);
        let packed = packed.map(|(key, packed)| (key, StoredObject::Packed(packed)));
        let decoded = scan(&self.decoded_objects, kind, namespace, after);
        decoded.map(|(key, object)| (key, StoredObject::Whole(object))).chain(packed)
    }

    /// Returns all nodes, ordered by name.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> + '_ {
        scan(&self.decoded_objects, Kind::Node, "", None).filter_map(|(_, object)| object.as_node())
    }

    /// Returns the number of objects of a kind.
    #[must_use]
    pub fn count_of(&self, kind: Kind) -> usize {
        self.counts[kind as usize]
    }

    /// Returns the key of the Service that holds a ClusterIP.
    #[must_use]
    pub fn service_at(&self, address: IpAddr) -> Option<&Key> {
        let first = (address, Key::new(Kind::Unspecified, "", ""));
        let ((indexed_address, service), ()) = self.services_by_address.range(first..).next()?;
        (*indexed_address == address).then_some(service)
    }

    /// Returns all members, ordered by ID.
    pub fn members(&self) -> impl Iterator<Item = &Member> + '_ {
        self.members.values()
    }

    /// Returns the member with this ID.
    #[must_use]
    pub fn member(&self, id: u64) -> Option<&Member> {
        self.members.get(&id)
    }

    /// Returns true if the member with this ID was removed. Retired IDs are never reused.
    #[must_use]
    pub fn is_retired(&self, member: u64) -> bool {
        self.retired_members.contains_key(&member)
    }

    /// Returns all node leases, ordered by node name.
    pub fn leases(&self) -> impl Iterator<Item = LeaseEpoch> + '_ {
        self.leases.values().cloned()
    }

    /// Returns a node's lease, or `None` if its agent has not connected since the Node was created.
    #[must_use]
    pub fn lease(&self, node: &str) -> Option<&LeaseEpoch> {
        self.leases.get(node)
    }

    /// Returns true if no lease was written between `other` and this state. O(1).
    #[must_use]
    pub fn has_same_leases(&self, other: &Self) -> bool {
        self.leases.ptr_eq(&other.leases)
    }

    /// Returns true if the node has an unexpired lease.
    #[must_use]
    pub fn is_live(&self, node: &str) -> bool {
        self.lease(node).is_some_and(|lease| !lease.expired)
    }

    /// Returns the access records whose keys start with `prefix`.
    pub fn access<'a>(&'a self, prefix: &str) -> impl Iterator<Item = (&'a String, &'a Arc<AccessRecord>)> + 'a {
        let prefix = prefix.to_owned();
        self.access.range(prefix.clone()..).take_while(move |(key, _)| key.starts_with(&prefix))
    }

    /// Returns the access record with this key.
    #[must_use]
    pub fn access_record(&self, key: &str) -> Option<&Arc<AccessRecord>> {
        self.access.get(key)
    }

    /// Returns true if no access record was written between `other` and this state. O(1).
    #[must_use]
    pub fn shares_access_records(&self, other: &Self) -> bool {
        self.access.ptr_eq(&other.access)
    }

    /// Returns the meta record: everything except objects, leases, sessions and access records. Its `compacted` field
    /// is 0; `Snapshot::meta` sets it from the history.
    #[must_use]
    pub fn meta(&self) -> StateMeta {
        StateMeta {
            format_version: if self.machine_version < OPERATIONS_VERSION { 1 } else { FORMAT_VERSION },
            machine_version: self.machine_version,
            revision: self.revision,
            at_ms: self.at_ms,
            cluster_id: self.settings.cluster_id.clone(),
            service_cidr: self.settings.service_cidr.clone(),
            node_port_first: self.settings.node_ports.0.into(),
            node_port_last: self.settings.node_ports.1.into(),
            compacted: 0,
            members: self.members.values().cloned().collect(),
            applied_entries: self.applied_entries,
            dedupe_floor: self.dedupe_floor,
            retired_members: self.retired_members.keys().copied().collect(),
            history_id: self.fork_id.as_deref().unwrap_or_default().to_owned(),
            history_pending: self.is_history_pending(),
        }
    }

    /// Returns the digest of all records as 64 hex digits. It is equal on servers that applied the same entries.
    /// O(members).
    #[must_use]
    pub fn digest_hex(&self) -> String {
        let mut digest = self.digest;
        digest.add(DIGEST_META, &self.meta().encode_to_vec());
        digest.to_hex()
    }

    /// Returns the ClusterIP pools.
    #[must_use]
    pub fn addresses(&self) -> &Ranges {
        &self.addresses
    }

    /// Returns whether the cluster is single-stack or dual-stack.
    #[must_use]
    pub fn stack(&self) -> Stack {
        self.addresses.stack()
    }

    /// Returns the NodePort pool.
    #[must_use]
    pub fn node_ports(&self) -> &Pool {
        &self.node_ports
    }
}

/// Queries for use within the state machine.
impl State {
    /// Returns where the endpoints of an Endpoints object are. O(1) if it is large.
    pub(super) fn endpoint_hosts(&self, key: &Key) -> EndpointHosts {
        self.endpoint_hosts.get(key).cloned().unwrap_or_else(|| {
            let mut hosts = EndpointHosts::default();
            self.get(key).iter().filter_map(|object| object.as_endpoints()).for_each(|record| hosts.add(record));
            hosts
        })
    }

    /// Returns the client-written EndpointSlices of a Service, ordered by name.
    pub(super) fn slices_of(&self, namespace: &str, service: &str) -> impl Iterator<Item = ObjectRef> + use<'_> {
        self.slice_keys_of(namespace, service).filter_map(|key| self.get(&key))
    }

    /// Returns the keys of a Service's client-written EndpointSlices, ordered by name.
    pub(super) fn slice_keys_of(&self, namespace: &str, service: &str) -> impl Iterator<Item = Key> + use<'_> {
        let first: SliceIndexKey = (namespace.to_owned(), service.to_owned(), String::new());
        let found = self.slices_by_service.range(first.clone()..);
        let found = found.take_while(move |(index_key, ())| index_key.0 == first.0 && index_key.1 == first.1);
        found.map(|((namespace, _, name), ())| Key::new(Kind::EndpointSlice, namespace, name))
    }

    /// Returns the number of client-written EndpointSlices.
    pub(super) fn slice_count(&self) -> usize {
        self.slices_by_service.size()
    }

    /// Returns true if the namespace contains no objects.
    pub(super) fn is_empty_namespace(&self, namespace: &str) -> bool {
        let namespaced = Kind::ALL.into_iter().filter(|kind| kind.is_namespaced());
        namespaced.into_iter().all(|kind| {
            scan(&self.decoded_objects, kind, namespace, None).next().is_none()
                && scan(&self.packed_objects, kind, namespace, None).next().is_none()
        })
    }

    pub(super) fn objects(&self) -> impl Iterator<Item = ObjectRef> + '_ {
        self.decoded_objects.values().cloned().chain(self.packed_objects.values().map(Packed::decode))
    }

    /// Returns all objects in encoded form.
    pub(super) fn encoded_objects(&self) -> impl Iterator<Item = Packed> + '_ {
        self.decoded_objects.values().map(|object| Packed::new(object)).chain(self.packed_objects.values().cloned())
    }
}

/// Returns the entries of `map` that have a given kind and namespace and come after a key. An empty namespace selects
/// all namespaces.
fn scan<'a, T>(
    map: &'a Map<Key, T>,
    kind: Kind,
    namespace: &str,
    after: Option<&Key>,
) -> impl Iterator<Item = (&'a Key, &'a T)> + use<'a, T> {
    let first = Key { kind, namespace: namespace.to_owned(), name: String::new() };
    let start = match after {
        Some(after) if *after >= first => Bound::Excluded(after.clone()),
        _ => Bound::Included(first),
    };
    let namespace = namespace.to_owned();
    let is_in_scope = move |key: &Key| key.kind == kind && (namespace.is_empty() || key.namespace == namespace);
    map.range((start, Bound::Unbounded)).take_while(move |(key, _)| is_in_scope(key))
}

#[cfg(any(test, feature = "fixtures"))]
mod fixtures {
    impl super::State {
        /// Lists all index entries, for comparison with a rebuilt state.
        pub(crate) fn indexes(&self) -> Vec<String> {
            let pods = self.pods_by_node.keys().map(|key| format!("{key:?}"));
            let addresses = self.pods_by_address.keys().map(|key| format!("{key:?}"));
            let labels = crate::label_index::dump(&self.pods_by_label, &self.services_by_selector);
            let hosts = self.endpoint_hosts.iter().map(|(key, hosts)| format!("{key} {}", hosts.dump()));
            let selectors = hosts.chain([labels, format!("{:?} {}", self.counts, self.bytes)]);
            let services = self.services_by_address.keys().map(|key| format!("{key:?}"));
            let sessions = self.session_order.keys().map(|key| format!("{key:?}"));
            let slices = self.slices_by_service.keys().map(|key| format!("{key:?}"));
            let others = sessions.chain(slices).chain(self.dump_selections()).chain([
                self.reservations.dump(),
                self.balancers.dump(),
                self.usage.dump(),
            ]);
            pods.chain(addresses).chain(selectors).chain(services).chain(others).collect()
        }
    }
}

/// The version of the record format. Records in a newer format are rejected.
///
/// Format 2 has large Endpoints objects and is used from machine version 11. It lets an older binary report that the
/// data is too new, before it finds records that look damaged to it.
pub const FORMAT_VERSION: u32 = 2;
