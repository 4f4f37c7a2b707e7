//! Mutations of [`State`]. Each updates the records together with the digest, indexes and pools.
//!
//! Invariant: removing a record takes out of the digest, indexes and pools exactly what adding it put in, because both
//! directions use the same functions on the same record.

use super::pods::AddressClaim;
use super::{SessionHeader, Settings, SliceIndexKey, State};
use crate::Encoded;
use crate::allocate::Pool;
use crate::balancer_index::entries::{entries_of, member_entries};
use crate::label_index::{SelectorStep, label_hashes, selector_steps};
use crate::large_endpoints::{as_large, both_large, head_of};
use crate::packed::{Packed, is_stored_decoded};
use crate::ranges::{Cidrs, Ranges};
use crate::reservations::{self, Host, Networks};
use crate::same_spec::same_spec;
use crate::{clock, derive, slices};
use fairlead_proto::internal::v1::{
    AccessRecord, InitCluster, LeaseEpoch, Member, Outcome, Session, SessionWrite, StateMeta,
};
use fairlead_proto::model::{Invalid, Key, ObjectRef};
use fairlead_proto::mutant::{self, Mutant};
use fairlead_proto::v1::{Endpoint, Endpoints, Object, Service};
use prost::Message as _;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

const DIGEST_OBJECT: u8 = 1;
const DIGEST_LEASE: u8 = 2;
const DIGEST_SESSION: u8 = 3;
const DIGEST_SESSION_WRITE: u8 = 4;
const DIGEST_ACCESS: u8 = 6;
pub(crate) const DIGEST_ENDPOINT: u8 = 7;

/// Mutations. Each keeps the digest and the indexes up to date.
impl State {
    /// Counts an applied entry and sets the clock from its timestamp.
    pub(crate) fn count_entry(&mut self, at_ms: u64) {
        self.applied_entries = self.applied_entries.saturating_add(1);
        let at_ms = if mutant::is_on(Mutant::ClockInApply) { mutant::clock_ms() } else { at_ms };
        self.at_ms = clock::advance(self.at_ms, at_ms, self.machine_version);
    }

    /// Increments the revision and returns it.
    pub(crate) fn next_revision(&mut self) -> u64 {
        self.revision = self.revision.saturating_add(1);
        self.revision
    }

    /// Creates, replaces or (if `new` is `None`) removes an object, and returns the encodings of both versions. `old`
    /// must be the currently stored object. Between large Endpoints objects, both can be partial.
    pub(crate) fn replace(&mut self, key: &Key, old: Option<&ObjectRef>, new: Option<ObjectRef>) -> Encoded {
        if !has_same_service_spec(old, new.as_ref()) {
            let rules = self.rules();
            let entries = |object: Option<&ObjectRef>| {
                object.map(|object| IndexEntries::for_object(key, object, rules)).unwrap_or_default()
            };
            let (before, after) = (entries(old), entries(new.as_ref()));
            // Most changes do not affect the index entries.
            if before != after {
                self.unindex(key, before);
                self.index(key, after);
            }
        }
        let is_partial = both_large(old.map(Arc::as_ref), new.as_deref()).is_some();
        let to_cache = new.clone().filter(|_| !is_partial && !is_stored_decoded(key.kind));
        let encoded = self.store(key, old, new);
        if let Some((new, packed)) = to_cache.zip(encoded.new.as_ref()) {
            self.decode_cache.insert(packed, &new);
        }
        encoded
    }

    /// The part of [`Self::replace`] that concerns neither the [`IndexEntries`] nor the cache of the new version.
    pub(super) fn store(&mut self, key: &Key, old: Option<&ObjectRef>, new: Option<ObjectRef>) -> Encoded {
        self.update_selections(key, old.map(Arc::as_ref), new.as_deref());
        self.balancers.replace(&entries_of(key, old.map(Arc::as_ref)), &entries_of(key, new.as_deref()));
        self.usage.replace(key, old.map(Arc::as_ref), new.as_deref());
        self.counts[key.kind as usize] += usize::from(new.is_some());
        self.counts[key.kind as usize] -= usize::from(old.is_some());
        let stored = old.map(|old| self.packed(key).cloned().unwrap_or_else(|| Packed::new(old)));
        let partial = both_large(old.map(Arc::as_ref), new.as_deref());
        let packed = match (partial, stored.as_ref().and_then(Packed::as_large)) {
            (Some([old, new]), Some(stored)) => Some(stored.with_change(old, new).into()),
            _ => new.as_deref().map(Packed::new),
        };
        let encoded = Encoded { old: stored, new: packed };
        self.update_endpoint_hosts(key, [old.map(Arc::as_ref), new.as_deref()].map(|object| object.and_then(as_large)));
        if let Some((old, packed)) = old.zip(encoded.old.as_ref()) {
            self.bytes -= packed.size_bytes() as u64;
            digest_members(key, old, packed, |tag, member| self.digest.remove(tag, member));
            self.decode_cache.remove(packed);
        }
        if let Some((new, packed)) = new.as_ref().zip(encoded.new.as_ref()) {
            self.bytes += packed.size_bytes() as u64;
            digest_members(key, new, packed, |tag, member| self.digest.add(tag, member));
        }
        match (new, &encoded.new) {
            (Some(new), _) if is_stored_decoded(key.kind) => self.decoded_objects.insert_mut(key.clone(), new),
            (Some(_), Some(packed)) => self.packed_objects.insert_mut(key.clone(), packed.clone()),
            _ => {
                self.decoded_objects.remove_mut(key);
                self.packed_objects.remove_mut(key);
            }
        }
        encoded
    }

    pub(crate) fn put_lease(&mut self, lease: LeaseEpoch) {
        self.remove_lease(&lease.node.clone());
        self.digest.add(DIGEST_LEASE, &lease.encode_to_vec());
        self.leases.insert_mut(lease.node.clone(), lease);
    }

    pub(crate) fn remove_lease(&mut self, node: &str) -> bool {
        let Some(old) = self.leases.get(node) else {
            return false;
        };
        self.digest.remove(DIGEST_LEASE, &old.encode_to_vec());
        self.leases.remove_mut(node)
    }

    /// Writes an access record, or removes it if `record` is `None`.
    pub(crate) fn put_access(&mut self, key: &str, record: Option<AccessRecord>) {
        if let Some(old) = self.access.get(key) {
            self.digest.remove(DIGEST_ACCESS, &old.encode_to_vec());
            self.access.remove_mut(key);
        }
        if let Some(record) = record {
            self.digest.add(DIGEST_ACCESS, &record.encode_to_vec());
            self.access.insert_mut(key.to_owned(), Arc::new(record));
        }
    }

    /// Adds or replaces a member. Returns true if its record changed.
    pub(crate) fn set_member(&mut self, member: Member) -> bool {
        let changed = self.members.get(&member.id) != Some(&member);
        self.unindex_member(member.id);
        self.reservations.insert(&member_host(&member), reservations::overlap_networks(&member.overlaps));
        self.balancers.replace(&BTreeSet::new(), &member_entries(Some(&member)));
        self.members.insert_mut(member.id, member);
        changed
    }

    fn unindex_member(&mut self, id: u64) {
        if let Some(member) = self.members.get(&id) {
            self.reservations.remove(&member_host(member), reservations::overlap_networks(&member.overlaps));
            self.balancers.replace(&member_entries(Some(member)), &BTreeSet::new());
        }
    }

    /// Removes a member and retires its ID. Returns true if the member existed.
    pub(crate) fn remove_member(&mut self, id: u64) -> bool {
        self.retired_members.insert_mut(id, ());
        self.unindex_member(id);
        self.members.remove_mut(&id)
    }

    /// Raises the machine version to at least `version`. Returns true if it changed.
    pub(crate) fn raise_machine_version(&mut self, version: u32) -> bool {
        let is_raised = version > self.machine_version;
        self.machine_version = self.machine_version.max(version);
        is_raised
    }

    /// Sets the cluster's ID and ranges.
    ///
    /// # Errors
    /// Returns a problem for every invalid field of `init`.
    pub(crate) fn init(&mut self, init: &InitCluster) -> Result<(), Vec<Invalid>> {
        let mut problems = Vec::new();
        if init.cluster_id.is_empty() {
            problems.push(Invalid::required("cluster_id", ""));
        }
        let cidrs = init.service_cidr.parse::<Cidrs>();
        if let Err(error) = cidrs {
            problems.push(Invalid::invalid("service_cidr", &init.service_cidr, &error.to_string()));
        }
        let port = |number: u32| u16::try_from(number).ok().filter(|port| *port > 0);
        let ports = port(init.node_port_first).zip(port(init.node_port_last)).filter(|(first, last)| first <= last);
        if ports.is_none() {
            let range = format!("{}-{}", init.node_port_first, init.node_port_last);
            problems.push(Invalid::invalid("node_ports", &range, "must be a range within 1-65535, like 30000-32767"));
        }
        let (Ok(cidrs), Some(node_ports), true) = (cidrs, ports, problems.is_empty()) else {
            return Err(problems);
        };
        self.raise_machine_version(init.machine_version);
        self.addresses = Ranges::new(cidrs);
        self.node_ports = Pool::for_ports(node_ports.0, node_ports.1);
        let service_cidr = self.addresses.cidr_string();
        self.settings = Arc::new(Settings { cluster_id: init.cluster_id.clone(), service_cidr, node_ports });
        Ok(())
    }

    /// Loads a meta record. Must only be called on an empty state.
    pub(crate) fn load_meta(&mut self, meta: &StateMeta) -> Result<(), Vec<Invalid>> {
        self.revision = meta.revision;
        self.at_ms = meta.at_ms;
        self.applied_entries = meta.applied_entries;
        self.machine_version = meta.machine_version.max(1);
        self.dedupe_floor = meta.dedupe_floor;
        self.fork_id = (meta.history_pending || !meta.history_id.is_empty()).then(|| meta.history_id.as_str().into());
        for member in &meta.members {
            self.set_member(member.clone());
        }
        self.retired_members = meta.retired_members.iter().map(|id| (*id, ())).collect();
        if meta.cluster_id.is_empty() {
            return Ok(());
        }
        self.init(&InitCluster {
            cluster_id: meta.cluster_id.clone(),
            service_cidr: meta.service_cidr.clone(),
            node_port_first: meta.node_port_first,
            node_port_last: meta.node_port_last,
            uids: Vec::new(),
            machine_version: 0,
        })
    }

    pub(crate) fn put_session(&mut self, client: &str, header: SessionHeader) {
        self.remove_session(client);
        self.digest.add(DIGEST_SESSION, &session_record(client, header).encode_to_vec());
        self.session_order.insert_mut((header.last_used, client.to_owned()), ());
        self.sessions.insert_mut(client.to_owned(), header);
    }

    /// Removes a session's header, but not its cached outcomes.
    pub(crate) fn remove_session(&mut self, client: &str) {
        if let Some(old) = self.session_header(client) {
            self.digest.remove(DIGEST_SESSION, &session_record(client, old).encode_to_vec());
            self.session_order.remove_mut(&(old.last_used, client.to_owned()));
            self.sessions.remove_mut(client);
        }
    }

    pub(crate) fn put_session_write(&mut self, id: (String, u64), outcome: Arc<Outcome>) {
        self.remove_session_write(&id);
        self.digest.add(DIGEST_SESSION_WRITE, &session_write_bytes(&id, &outcome));
        self.session_writes.insert_mut(id, outcome);
    }

    pub(crate) fn remove_session_write(&mut self, id: &(String, u64)) {
        if let Some(old) = self.session_writes.get(id) {
            self.digest.remove(DIGEST_SESSION_WRITE, &session_write_bytes(id, old));
            self.session_writes.remove_mut(id);
        }
    }

    /// Releases NodePorts that are still in use. Only for injecting the bug [`Mutant::PortsNotLoaded`].
    pub(crate) fn release_ports_for_mutant(&mut self, ports: BTreeSet<u16>) {
        for port in ports {
            self.node_ports.release(port.into());
        }
    }

    fn update_endpoint_hosts(&mut self, key: &Key, [old, new]: [Option<&Endpoints>; 2]) {
        match new {
            Some(new) => {
                let mut hosts = self.endpoint_hosts.get(key).cloned().unwrap_or_default();
                old.iter().for_each(|old| hosts.remove(old));
                hosts.add(new);
                self.endpoint_hosts.insert_mut(key.clone(), hosts);
            }
            None if old.is_some() => _ = self.endpoint_hosts.remove_mut(key),
            None => {}
        }
    }

    fn index(&mut self, key: &Key, entries: IndexEntries) {
        let shared_key = Arc::new(key.clone());
        if let Some(node) = entries.node {
            self.pods_by_node.insert_mut((node, shared_key.clone()), ());
        }
        for claim in entries.claims {
            self.pods_by_address.insert_mut((claim, shared_key.clone()), ());
        }
        self.pods_by_label.insert(&shared_key, &entries.labels);
        self.services_by_selector.insert(&key.name, &entries.selector);
        if let Some(slice_key) = entries.slice {
            self.slices_by_service.insert_mut(slice_key, ());
        }
        for address in entries.cluster_addresses {
            self.services_by_address.insert_mut((address, key.clone()), ());
            if !mutant::is_on(Mutant::AddressTwice) {
                self.addresses.take(address);
            }
        }
        for port in entries.node_ports {
            self.node_ports.take(port.into());
        }
        if !entries.networks.is_empty() {
            self.reservations.insert(&Host::Node(key.name.clone()), entries.networks);
        }
    }

    fn unindex(&mut self, key: &Key, entries: IndexEntries) {
        let shared_key = Arc::new(key.clone());
        if let Some(node) = entries.node {
            self.pods_by_node.remove_mut(&(node, shared_key.clone()));
        }
        for claim in entries.claims {
            self.pods_by_address.remove_mut(&(claim, shared_key.clone()));
        }
        self.pods_by_label.remove(&shared_key, &entries.labels);
        self.services_by_selector.remove(&key.name, &entries.selector);
        if let Some(slice_key) = entries.slice {
            self.slices_by_service.remove_mut(&slice_key);
        }
        for address in entries.cluster_addresses {
            self.services_by_address.remove_mut(&(address, key.clone()));
            self.addresses.release(address);
        }
        for port in entries.node_ports {
            self.node_ports.release(port.into());
        }
        if !entries.networks.is_empty() {
            self.reservations.remove(&Host::Node(key.name.clone()), entries.networks);
        }
    }
}

/// The index entries and pool allocations of one object.
#[derive(Default, PartialEq, Eq)]
pub(super) struct IndexEntries {
    pub node: Option<String>,
    pub claims: Vec<AddressClaim>,
    pub labels: Vec<u64>,
    selector: Vec<SelectorStep>,
    slice: Option<SliceIndexKey>,
    cluster_addresses: Vec<IpAddr>,
    node_ports: BTreeSet<u16>,
    networks: Networks,
}

impl IndexEntries {
    pub(super) fn for_object(key: &Key, object: &Object, rules: derive::Rules) -> Self {
        let mut entries = Self::default();
        if let Some(pod) = object.as_pod() {
            entries.node = derive::node_of(pod).map(str::to_owned);
            entries.claims = AddressClaim::of_pod(pod, rules);
            entries.labels = label_hashes(object.metadata().labels.iter().map(|(label, value)| (&**label, &**value)));
        }
        if let Some(service) = object.as_service() {
            if let Some(spec) = service.spec.as_ref().filter(|_| derive::is_derived(service)) {
                entries.selector = selector_steps(&key.namespace, &spec.selector);
            }
            entries.cluster_addresses = cluster_addresses(service);
            entries.node_ports = node_ports(service);
        }
        if let Some(node) = object.as_node() {
            entries.networks = reservations::node_networks(node);
        }
        if let Some(slice) = object.as_slice() {
            let service = slices::service_of(slice).unwrap_or_default().to_owned();
            entries.slice = Some((key.namespace.clone(), service, key.name.clone()));
        }
        entries
    }
}

/// Passes an object's members of the digest to `visit`. Each endpoint of a large Endpoints object is a member of its
/// own, so a partial record yields those that change.
fn digest_members(key: &Key, object: &Object, packed: &Packed, mut visit: impl FnMut(u8, &[u8])) {
    let Some(record) = as_large(object) else { return visit(DIGEST_OBJECT, packed.bytes()) };
    visit(DIGEST_OBJECT, &Object::from(head_of(record)).encode_to_vec());
    for endpoint in slices::own_endpoints(record) {
        visit(DIGEST_ENDPOINT, &endpoint_member(key, endpoint));
    }
}

pub(crate) fn endpoint_member(key: &Key, endpoint: &Endpoint) -> Vec<u8> {
    [key.path().as_bytes(), &[0], &endpoint.encode_to_vec()].concat()
}

fn member_host(member: &Member) -> Host {
    Host::Server(member.name.clone(), member.id)
}

/// Returns true if both objects are Services with equal specs, and so have the same index entries. Comparing the specs
/// is cheaper than building the entries.
fn has_same_service_spec(old: Option<&ObjectRef>, new: Option<&ObjectRef>) -> bool {
    let [old, new] = [old, new].map(|object| object.and_then(|object| object.as_service()));
    old.zip(new).is_some_and(|(old, new)| same_spec(old, new))
}

/// Returns the ClusterIPs that a Service holds. Headless and ExternalName Services hold none.
pub(crate) fn cluster_addresses(service: &Service) -> Vec<IpAddr> {
    let Some(spec) = service.spec.as_ref().filter(|spec| !spec.is_external_name()) else {
        return Vec::new();
    };
    let address_strings = spec.cluster_ips.iter().chain(spec.cluster_ips.is_empty().then_some(&spec.cluster_ip));
    address_strings.filter_map(|text| text.parse().ok()).collect()
}

/// Returns the NodePorts that a Service holds. This is a set because two of its ports may share a NodePort.
pub(crate) fn node_ports(service: &Service) -> BTreeSet<u16> {
    let Some(spec) = &service.spec else {
        return BTreeSet::new();
    };
    let ports = spec.ports.iter().map(|port| port.node_port).chain([spec.health_check_node_port]);
    ports.filter_map(|port| u16::try_from(port).ok()).filter(|port| *port > 0).collect()
}

pub(super) fn session_record(client: &str, header: SessionHeader) -> Session {
    Session {
        client: client.to_owned(),
        last_used: header.last_used,
        writes: Vec::new(),
        forgotten: header.evicted_through,
    }
}

fn session_write_bytes(id: &(String, u64), outcome: &Outcome) -> Vec<u8> {
    let write = SessionWrite { sequence: id.1, outcome: Some(outcome.clone()) };
    Session { client: id.0.clone(), last_used: 0, writes: vec![write], forgotten: 0 }.encode_to_vec()
}
