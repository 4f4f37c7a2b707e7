//! A [`Transaction`] collects the changes of one log entry.
//!
//! Every write gets its revision here. Before the entry ends, the transaction reconciles the state that depends on the
//! writes: network conflicts, endpoints, LoadBalancer addresses and terminating namespaces that became empty.
//!
//! Invariant: a write and its effects belong to the same entry. Effects follow their causes, Endpoints are written in
//! key order, and an unchanged object is not written.

mod endpoints;
mod upgrade;

use crate::balancer::{self, Backlog};
use crate::balancer_index::entries::member_entries;
use crate::outside_machines;
use crate::quota;
use crate::same_spec::same_spec;
use crate::state::Selection;
use crate::version::{FALLBACKS_VERSION, LIMITS_VERSION};
use crate::{Applied, Change, State, TouchedRecords};
use crate::{access, conflicts};
use crate::{derive, node_addresses, pod_network, slices, tiers};
use fairlead_proto::internal::v1::{AccessRecord, LeaseEpoch, Member};
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{AddressAssignment, EndpointSlice, Kind, Node, Object, Pod, Service, object};
use fairlead_proto::view::EndpointId;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// The latest timestamp that jiff supports, 9999-12-30T22:00:00Z, in seconds since the Unix epoch.
pub(super) const MAX_UNIX_SECONDS: i64 = 253_402_207_200;

/// The changes that one log entry is making to a [`State`].
pub(super) struct Transaction<'a> {
    pub state: &'a mut State,
    changes: Vec<Change>,
    leases: BTreeSet<String>,
    access: BTreeSet<String>,
    dirty: DirtySet,
}

/// What must be reconciled before the entry ends.
#[derive(Default)]
struct DirtySet {
    /// Services whose endpoints may have changed, by namespace and name.
    services: BTreeMap<(String, String), DirtyScope>,
    /// Pod addresses whose conflict conditions may have changed.
    addresses: BTreeSet<IpAddr>,
    /// Whether the pod CIDRs of any node changed.
    pod_cidrs_changed: bool,
    /// Whether the settings of an AddressPool have changed.
    pools_changed: bool,
    /// Namespaces from which an object was removed.
    namespaces: BTreeSet<String>,
    /// Namespaces whose ResourceQuotas may have an outdated status.
    quotas: BTreeSet<String>,
    /// LoadBalancer addresses and their owners.
    balancers: Backlog,
}

/// Which of a Service's endpoints must be recomputed.
enum DirtyScope {
    All,
    /// Only the endpoints of these pods, each with every address that it had or has, and those from EndpointSlices.
    Pods(BTreeSet<EndpointId>),
}

impl<'a> Transaction<'a> {
    /// Starts a transaction for one entry.
    pub(super) fn new(state: &'a mut State) -> Self {
        Self {
            state,
            changes: Vec::new(),
            leases: BTreeSet::new(),
            access: BTreeSet::new(),
            dirty: DirtySet::default(),
        }
    }

    /// Returns true if nothing has been written yet.
    pub(super) fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.leases.is_empty() && self.access.is_empty()
    }

    /// Returns the changes, attributed to `by`, and the touched non-object records. The caller sets the outcome.
    pub(super) fn finish(self, by: &Arc<str>) -> Applied {
        let touched = TouchedRecords { leases: self.leases, access: self.access, ..TouchedRecords::default() };
        let changes = self.changes.into_iter().map(|change| Arc::new(Change { by: by.clone(), ..change })).collect();
        Applied { changes, touched, ..Applied::default() }
    }

    /// Returns the entry's timestamp in RFC 3339 format.
    pub(super) fn now(&self) -> String {
        self.after_seconds(0)
    }

    /// Returns the entry's timestamp plus `seconds`, in RFC 3339 format.
    pub(super) fn after_seconds(&self, seconds: i64) -> String {
        timestamp(self.state.at_ms(), seconds)
    }

    /// Creates or replaces an object, updating its conflict conditions, pod ranges or quota status and assigning its revision.
    /// Returns `None` if it equals the stored object.
    pub(super) fn write(&mut self, mut object: Object) -> Option<ObjectRef> {
        match &mut object.kind {
            Some(object::Kind::Pod(pod)) => conflicts::update_pod_conditions(self.state, pod, &self.now()),
            Some(object::Kind::Node(node)) => {
                if let Some((key, record)) = pod_network::complete(self.state, node, &mut None) {
                    self.put_access(&key, record);
                }
                conflicts::update_node_condition(self.state, node, &self.now());
            }
            Some(object::Kind::ResourceQuota(_)) => quota::set_status(self.state, &mut object),
            Some(_) => {}
            None => return None,
        }
        self.store(object)
    }

    /// Like [`Self::write`], but does not update the object's conflict conditions.
    fn store(&mut self, object: Object) -> Option<ObjectRef> {
        self.store_over(self.state.get(&object.key()), object)
    }

    /// Like [`Self::store`], given the stored object. Between large Endpoints objects, both can be partial.
    fn store_over(&mut self, old: Option<ObjectRef>, mut object: Object) -> Option<ObjectRef> {
        let key = object.key();
        object.metadata_mut()?.revision = old.as_ref().map_or(0, |old| old.metadata().revision);
        if old.as_deref() == Some(&object) {
            return None;
        }
        let revision = self.state.next_revision();
        object.metadata_mut()?.revision = revision;
        let new = Arc::new(object);
        let encoded = self.state.replace(&key, old.as_ref(), Some(new.clone()));
        let (at_ms, by) = (self.state.at_ms(), Arc::default());
        self.record_change(Change { revision, at_ms, key, old, new: Some(new.clone()), by, encoded });
        Some(new)
    }

    /// Removes an object and returns its last state, with the revision of the removal.
    pub(super) fn remove(&mut self, key: &Key) -> Option<ObjectRef> {
        let old = self.state.get(key)?;
        let revision = self.state.next_revision();
        let encoded = self.state.replace(key, Some(&old), None);
        if key.kind == Kind::Node && self.state.remove_lease(&key.name) {
            self.leases.insert(key.name.clone());
        }
        if key.kind == Kind::Namespace {
            delete_namespace_bindings(self, &key.name);
        }
        self.record_change(Change {
            revision,
            at_ms: self.state.at_ms(),
            key: key.clone(),
            old: Some(old.clone()),
            new: None,
            by: Arc::default(),
            encoded,
        });
        let mut removed = (*old).clone();
        removed.metadata_mut()?.revision = revision;
        Some(Arc::new(removed))
    }

    /// Writes a lease.
    pub(super) fn put_lease(&mut self, lease: LeaseEpoch) {
        self.leases.insert(lease.node.clone());
        let has_verdict_changed = self.state.may_return(&lease.node) != lease.may_return;
        if self.state.is_live(&lease.node) == lease.expired || has_verdict_changed {
            self.dirty.balancers.record_lease(self.state, &lease.node);
        }
        if lease.expired && !lease.may_return && self.state.machine_version() >= FALLBACKS_VERSION {
            // A single active endpoint may have been waiting for the host.
            let pods: Vec<ObjectRef> = self.state.pods_on_node(&lease.node).collect();
            for pod in pods.iter().filter_map(|object| object.as_pod()) {
                if derive::is_on_unreachable_host(pod) {
                    self.mark_services_of(pod);
                }
            }
        }
        self.state.put_lease(lease);
    }

    /// Prefers these nodes for the addresses that this entry moves.
    pub(super) fn prefer_owners(&mut self, witnesses: &[String]) {
        self.dirty.balancers.prefer(witnesses);
    }

    /// Gives all holders of an address this assignment, and marks the address as dirty.
    pub(super) fn put_assignment(&mut self, address: IpAddr, assignment: &AddressAssignment) {
        for object in balancer::holders_with(self.state, address, assignment, &self.now()) {
            self.store(object);
        }
        self.dirty.balancers.record_addresses([address]);
    }

    /// Marks the pools that contain an old or new address of a member as dirty.
    pub(super) fn mark_member(&mut self, id: u64, old: Option<&Member>) {
        let new = member_entries(self.state.member(id));
        self.dirty.balancers.record_entries(self.state, &member_entries(old), &new);
    }

    /// Returns the stored version of a Service that the command wrote, which has its LoadBalancer addresses. Returns
    /// any other object as it is.
    pub(super) fn with_addresses(&self, object: ObjectRef) -> ObjectRef {
        let may_have_changed = object.as_service().is_some() && self.state.balancers().has_pools();
        may_have_changed.then(|| self.state.get(&object.key())).flatten().unwrap_or(object)
    }

    /// Writes an access record, or removes it if `record` is `None`.
    pub(super) fn put_access(&mut self, key: &str, record: Option<AccessRecord>) {
        self.access.insert(key.to_owned());
        self.state.put_access(key, record);
    }

    /// Updates all state that depends on the writes so far. May be called more than once.
    pub(super) fn reconcile(&mut self) {
        if std::mem::take(&mut self.dirty.pools_changed) {
            for node in crate::hosts::without_floating_addresses(self.state) {
                self.store(node.into());
            }
        }
        if std::mem::take(&mut self.dirty.pod_cidrs_changed) {
            while let Some(node) = conflicts::next_node_to_update(self.state, &self.now()) {
                self.store(node.into());
            }
        }
        for address in std::mem::take(&mut self.dirty.addresses) {
            for pod in conflicts::pods_to_update(self.state, address, &self.now()) {
                self.store(pod.into());
            }
        }
        for ((namespace, name), scope) in std::mem::take(&mut self.dirty.services) {
            self.reconcile_service(&namespace, &name, &scope);
        }
        self.reconcile_balancers();
        for namespace in std::mem::take(&mut self.dirty.quotas) {
            for object in quota::with_current_status(self.state, &namespace) {
                self.store(object);
            }
        }
        for namespace in std::mem::take(&mut self.dirty.namespaces) {
            let key = Key::new(Kind::Namespace, "", &namespace);
            let is_terminating = self.state.peek(&key).is_some_and(|object| {
                !object.metadata().deletion_timestamp.is_empty() && object.metadata().finalizers.is_empty()
            });
            if is_terminating && self.state.is_empty_namespace(&namespace) {
                self.remove(&key);
            }
        }
    }

    /// Assigns LoadBalancer addresses and their owners. Endpoints must be up to date, because owners depend on them.
    fn reconcile_balancers(&mut self) {
        let at_ms = self.state.at_ms();
        while let Some(objects) = self.dirty.balancers.next_writes(self.state, || timestamp(at_ms, 0)) {
            for object in objects {
                self.store(object);
            }
        }
        // Endpoints do not depend on what these writes change.
        self.dirty.services.clear();
    }

    /// Appends a change and marks the state that depends on it as dirty.
    fn record_change(&mut self, change: Change) {
        let old = change.old.as_deref();
        let new = change.new.as_deref();
        match change.key.kind {
            Kind::Pod => self.mark_pod(old.and_then(Object::as_pod), new.and_then(Object::as_pod)),
            Kind::Service => {
                self.mark_service(&change.key, [old, new].map(|object| object.and_then(Object::as_service)))
            }
            Kind::Node => {
                self.mark_node(&change.key.name, old.and_then(Object::as_node), new.and_then(Object::as_node))
            }
            Kind::AddressPool => {
                let [old, new] = [old, new].map(|object| object?.as_address_pool()?.spec.as_ref());
                self.dirty.pools_changed |= old != new;
            }
            Kind::EndpointSlice => {
                self.mark_slice(&change.key, [old, new].map(|object| object.and_then(Object::as_slice)))
            }
            // Endpoints from EndpointSlices must survive the deletion of a manually written Endpoints object.
            Kind::Endpoints if new.is_none() && self.has_slices(&change.key) => {
                self.mark_endpoints(&change.key.namespace, &change.key.name);
            }
            _ => {}
        }
        if new.is_none() && change.key.kind.is_namespaced() {
            self.dirty.namespaces.insert(change.key.namespace.clone());
        }
        if quota::outdates_status(self.state, &change) {
            self.dirty.quotas.insert(change.key.namespace.clone());
        }
        self.dirty.balancers.record(self.state, &change);
        self.changes.push(change);
    }

    fn mark_pod(&mut self, old: Option<&Pod>, new: Option<&Pod>) {
        let labels = [old, new].map(|pod| Some(&pod?.metadata.as_ref()?.labels));
        for pod in [old, new].into_iter().flatten() {
            self.mark_selecting(pod, labels[0] != labels[1]);
        }
        let rules = self.state.rules();
        let claims = |pod: &Pod| -> Vec<(IpAddr, String)> {
            let node = derive::node_of(pod).unwrap_or_default();
            derive::claimed_addresses(pod, rules).into_iter().map(|address| (address, node.to_owned())).collect()
        };
        // With its first probe, the pod of an outside machine may take that over from a node that is out of service.
        let may_take_over = old.zip(new).is_some_and(|(old, new)| {
            outside_machines::is_probed(old) != outside_machines::is_probed(new)
                && outside_machines::is_outside(self.state, new)
        });
        let [old, new] = [old, new].map(|pod| pod.map(claims).unwrap_or_default());
        if old != new || may_take_over {
            // A pod on the node that owns an address takes it from the pods that came first.
            let new = new.into_iter().filter(|_| self.state.machine_version() >= LIMITS_VERSION);
            self.dirty.addresses.extend(old.into_iter().chain(new).map(|(address, _)| address));
        }
    }

    fn mark_services_of(&mut self, pod: &Pod) {
        self.mark_selecting(pod, false);
    }

    /// Marks the Services that select a pod. If it `came_or_went`, one may have become oversized or ceased to be.
    fn mark_selecting(&mut self, pod: &Pod, came_or_went: bool) {
        let Some(metadata) = &pod.metadata else {
            return;
        };
        let addresses = derive::pod_addresses(pod, self.state.rules());
        for service in self.state.services_selecting(pod) {
            if came_or_went
                && self.state.selection(&metadata.namespace, &service).is_some_and(Selection::is_at_threshold)
            {
                self.dirty.services.insert((metadata.namespace.clone(), service), DirtyScope::All);
            } else if let DirtyScope::Pods(ids) = self.mark_endpoints(&metadata.namespace, &service) {
                ids.extend(addresses.iter().map(|address| (address.to_string(), metadata.name.clone())));
            }
        }
    }

    /// Marks a Service's Endpoints as dirty and returns the scope, which the caller may widen. The initial scope covers
    /// only the endpoints from EndpointSlices.
    fn mark_endpoints(&mut self, namespace: &str, service: &str) -> &mut DirtyScope {
        let scope = self.dirty.services.entry((namespace.to_owned(), service.to_owned()));
        scope.or_insert_with(|| DirtyScope::Pods(BTreeSet::new()))
    }

    /// Marks a changed Service as dirty. All its pods are rescanned unless its spec is unchanged.
    fn mark_service(&mut self, key: &Key, [old, new]: [Option<&Service>; 2]) {
        if let (Some(old), Some(new)) = (old, new)
            && same_spec(old, new)
            && tiers::choose_alike(old, new)
        {
            self.mark_endpoints(&key.namespace, &key.name);
        } else {
            self.dirty.services.insert((key.namespace.clone(), key.name.clone()), DirtyScope::All);
        }
    }

    fn mark_slice(&mut self, key: &Key, versions: [Option<&EndpointSlice>; 2]) {
        for service in versions.into_iter().flatten().filter_map(slices::service_of) {
            // EndpointSlices do not contribute to an Endpoints object that has no Service.
            if self.state.has(&Key::new(Kind::Service, &key.namespace, service)) {
                self.mark_endpoints(&key.namespace, service);
            }
        }
    }

    /// Marks what depends on a changed node as dirty: pod CIDR conflicts and, if the change affects endpoints, the
    /// Services of its pods.
    fn mark_node(&mut self, name: &str, old: Option<&Node>, new: Option<&Node>) {
        self.dirty.pod_cidrs_changed |= conflicts::pod_cidrs_differ(old, new);
        let owns_others = self.state.machine_version() >= LIMITS_VERSION && node_addresses::differ(old, new);
        if old.is_some_and(outside_machines::is_out_of_service) != new.is_some_and(outside_machines::is_out_of_service)
        {
            self.mark_outside_machines(name);
        }
        if !owns_others && derive::same_for_endpoints(old, new, self.state.rules()) {
            return;
        }
        let pods: Vec<ObjectRef> = self.state.pods_on_node(name).collect();
        for pod in pods.iter().filter_map(|object| object.as_pod()) {
            self.mark_services_of(pod);
            if owns_others || old.is_some() != new.is_some() {
                self.dirty.addresses.extend(derive::claimed_addresses(pod, self.state.rules()));
            }
        }
    }

    /// Marks the addresses of the outside machines that a node declares, because another node may take them over.
    fn mark_outside_machines(&mut self, node: &str) {
        for object in self.state.pods_on_node(node) {
            if let Some(pod) = object.as_pod().filter(|pod| outside_machines::is_outside(self.state, pod)) {
                self.dirty.addresses.extend(derive::claimed_addresses(pod, self.state.rules()));
            }
        }
    }
}

/// Returns the time `at_ms` plus `seconds`, in RFC 3339 format.
fn timestamp(at_ms: u64, seconds: i64) -> String {
    let now = i64::try_from(at_ms / 1000).unwrap_or(MAX_UNIX_SECONDS);
    let second = now.saturating_add(seconds.max(0)).min(MAX_UNIX_SECONDS);
    jiff::Timestamp::from_second(second).unwrap_or_default().to_string()
}

/// The machine version from which deleting a namespace also deletes its role bindings.
const BINDING_CLEANUP_VERSION: u32 = 8;

/// Deletes the role bindings of a deleted namespace, so that they do not apply to a new namespace with the same name.
fn delete_namespace_bindings(txn: &mut Transaction<'_>, namespace: &str) {
    if txn.state.machine_version() < BINDING_CLEANUP_VERSION {
        return;
    }
    let is_in_namespace =
        |key: &str| key.rsplit_once('/').is_some_and(|(_, binding_namespace)| binding_namespace == namespace);
    let binding_keys: Vec<String> = txn
        .state
        .access(access::BINDING_PREFIX)
        .map(|(key, _)| key.clone())
        .filter(|key| is_in_namespace(key))
        .collect();
    for key in binding_keys {
        txn.put_access(&key, None);
    }
}
