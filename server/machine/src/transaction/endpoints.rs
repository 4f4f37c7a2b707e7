//! Brings a Service's Endpoints object up to date with its pods and EndpointSlices.

use super::{DirtyScope, Transaction};
use crate::large_endpoints::{must_be_large, remove_unchanged};
use crate::state::Selection;
use crate::{Packed, derive, expansion, outside_machines, slices, tiers};
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{Endpoint, Endpoints, Kind, ObjectMeta, Service};
use fairlead_proto::view::EndpointId;
use sha2::{Digest as _, Sha256};
use std::collections::BTreeSet;
use std::sync::Arc;

impl Transaction<'_> {
    /// Writes or removes the Endpoints object of a Service that is dirty.
    pub(super) fn reconcile_service(&mut self, namespace: &str, name: &str, scope: &DirtyScope) {
        let key = Key::new(Kind::Endpoints, namespace, name);
        let service = self.state.get(&Key::new(Kind::Service, namespace, name));
        let Some(service) = service.as_ref().and_then(|object| object.as_service()) else {
            self.remove(&key);
            return;
        };
        let is_oversized = self.state.selection(namespace, name).is_some_and(Selection::is_oversized);
        let service = if is_oversized { &expansion::without_ports(service) } else { service };
        if let Some([old, new]) = self.partial_update(&key, service, scope) {
            return self.store_large(old, new);
        }
        let old_object = self.state.get(&key);
        let old = old_object.as_ref().and_then(|object| object.as_endpoints());
        let Some(mut record) = self.updated_record(&key, service, scope, old) else {
            self.remove(&key);
            return;
        };
        let (count, large_old) = (slices::own_endpoints(&record).count(), old.filter(|old| old.large));
        record.large = record.derived && must_be_large(count, large_old.is_some(), self.state.machine_version());
        match large_old {
            Some(old) if record.large => self.store_large(old.clone(), record),
            _ => drop(self.store_over(old_object, record.into())),
        }
    }

    /// Returns the old and new partial record with the dirty pods of a large record, without reading its other
    /// endpoints. Returns `None` if the whole record is needed.
    fn partial_update(&self, key: &Key, service: &Service, scope: &DirtyScope) -> Option<[Endpoints; 2]> {
        let DirtyScope::Pods(ids) = scope else { return None };
        let stored = self.state.packed(key).and_then(Packed::as_large)?;
        let old = stored.with_ids(ids);
        let new = self.updated_record(key, service, scope, Some(&old)).filter(|new| new.derived)?;
        if old.tiered || new.tiered {
            return None;
        }
        let [removed, added] = [&old, &new].map(|record| slices::own_endpoints(record).count());
        must_be_large(stored.own_count() - removed + added, true, self.state.machine_version())
            .then_some([old, Endpoints { large: true, ..new }])
    }

    /// Stores the difference between two versions of a large record.
    fn store_large(&mut self, mut old: Endpoints, mut new: Endpoints) {
        remove_unchanged(&mut old, &mut new);
        self.store_over(Some(Arc::new(old.into())), new.into());
    }

    /// Returns what replaces the record `old`, or `None` if the Service must have none.
    fn updated_record(
        &self,
        key: &Key,
        service: &Service,
        scope: &DirtyScope,
        old: Option<&Endpoints>,
    ) -> Option<Endpoints> {
        let mut record = match (derive::is_derived(service), scope, old) {
            (true, DirtyScope::Pods(ids), Some(old)) if old.derived => self.derive_for_pods(service, old, ids),
            (true, ..) => self.derive_all(service),
            // When a Service loses its selector, its Endpoints object remains and is managed by the user from then on.
            (false, _, Some(old)) if !old.from_slices => derive::without_selector(old),
            (false, ..) if self.has_slices(key) => {
                Endpoints { metadata: Some(derive::metadata(service)), from_slices: true, ..Endpoints::default() }
            }
            (false, ..) => return None,
        };
        derive::limit_to_version(&mut record.endpoints, self.state.machine_version());
        if record.derived {
            outside_machines::keep_as_last_resort(self.state, service, &mut record.endpoints);
            let twin =
                matches!(scope, DirtyScope::All).then(|| tiers::endpoints_of_twin(self.state, service)).flatten();
            let previous = twin.as_ref().and_then(|twin| twin.as_endpoints()).or(old);
            tiers::choose_active(self.state, service, &mut record, previous);
        }
        if record.derived || record.from_slices {
            record = self.with_server_metadata(record, service, old);
        }
        Some(slices::with_slice_endpoints(record, self.endpoints_from_slices(key)))
    }

    fn derive_all(&self, service: &Service) -> Endpoints {
        let pods: Vec<ObjectRef> = self.state.candidate_pods(service);
        let pods = pods.iter().filter_map(|object| object.as_pod());
        derive::derive(service, pods, |name| self.state.node(name), self.state.rules())
    }

    /// Recomputes only the endpoints of the pods in `ids`. The result equals a full derivation because no endpoint
    /// depends on other pods.
    fn derive_for_pods(&self, service: &Service, old: &Endpoints, ids: &BTreeSet<EndpointId>) -> Endpoints {
        let namespace = service.metadata.as_ref().map(|metadata| metadata.namespace.as_str()).unwrap_or_default();
        let derive_for_pod = |name: &&str| {
            let pod = self.state.get(&Key::new(Kind::Pod, namespace, *name));
            let Some(pod) = pod.as_ref().and_then(|object| object.as_pod()) else { return Vec::new() };
            let node = derive::node_of(pod).and_then(|name| self.state.node(name));
            derive::endpoints(service, pod, node, self.state.rules())
        };
        let pods: BTreeSet<&str> = ids.iter().map(|(_, pod)| pod.as_str()).collect();
        let unchanged = slices::own_endpoints(old).filter(|endpoint| !pods.contains(&*endpoint.pod_name)).cloned();
        let endpoints = unchanged.chain(pods.iter().flat_map(derive_for_pod)).collect();
        derive::build_endpoints_object(service, endpoints, self.state.rules())
    }

    /// Sets the UID and creation timestamp of a generated Endpoints object, preserving those of `old` if it exists.
    fn with_server_metadata(&self, mut record: Endpoints, service: &Service, old: Option<&Endpoints>) -> Endpoints {
        let old = old.and_then(|old| old.metadata.as_ref());
        let derived = record.metadata.get_or_insert_default();
        let service_uid = service.metadata.as_ref().map(|metadata| metadata.uid.as_str()).unwrap_or_default();
        *derived = ObjectMeta {
            uid: old.map_or_else(|| derived_uid(service_uid), |old| old.uid.clone()),
            creation_timestamp: old.map_or_else(|| self.now(), |old| old.creation_timestamp.clone()),
            ..std::mem::take(derived)
        };
        record
    }

    /// Returns true if the Service with the namespace and name of `key` exists and has EndpointSlices.
    pub(super) fn has_slices(&self, key: &Key) -> bool {
        self.state.slice_count() > 0
            && self.state.has(&Key::new(Kind::Service, &key.namespace, &key.name))
            && self.state.slice_keys_of(&key.namespace, &key.name).next().is_some()
    }

    /// Returns the endpoints that EndpointSlices contribute to the Endpoints object `key`. Empty if its Service does
    /// not exist.
    fn endpoints_from_slices(&self, key: &Key) -> Vec<Endpoint> {
        if !self.has_slices(key) {
            return Vec::new();
        }
        let slices = self.state.slices_of(&key.namespace, &key.name);
        slices.filter_map(|object| object.as_slice().map(slices::endpoints)).flatten().collect()
    }

    /// Merges an Endpoints object that a client wrote with the endpoints from EndpointSlices. See
    /// [`slices::merge_manual_write`].
    pub(crate) fn merge_manual_endpoints(&self, record: Endpoints, key: &Key, old: Option<&Endpoints>) -> Endpoints {
        slices::merge_manual_write(record, old, self.endpoints_from_slices(key))
    }
}

/// Returns the UID of a generated Endpoints object. No entry supplies one, so it is derived from the Service's UID.
fn derived_uid(service_uid: &str) -> String {
    let hash = Sha256::new().chain_update("endpoints of ").chain_update(service_uid).finalize();
    let hex: String = hash.iter().take(16).map(|byte| format!("{byte:02x}")).collect();
    // Format as an RFC 9562 version 8 (custom) UUID.
    format!("{}-{}-8{}-a{}-{}", &hex[0..8], &hex[8..12], &hex[13..16], &hex[17..20], &hex[20..32])
}
