//! The invariants that must hold after every command.

use super::*;
use crate::machine::ranges::{Stack, family_of};
use crate::machine::slices;
use crate::machine::state::{cluster_addresses, node_ports};
use prost::Message as _;
use std::collections::{BTreeMap, BTreeSet};

/// Checks the invariants for one applied entry. The expensive record round trip runs on every seventh entry.
pub fn check(before: &State, applied: &Applied, snapshot: &Snapshot) {
    let after = &snapshot.state;
    revisions(before, applied, snapshot);
    if applied.outcome.rejection.is_some() {
        assert!(applied.changes.is_empty(), "a rejection changes nothing");
        let objects = |state: &State| state.objects().collect::<Vec<_>>();
        assert_eq!(objects(before), objects(after));
    }
    pools(after);
    host_networks(before, applied, after);
    endpoints(after);
    networks(after);
    namespaces(after);
    for lease in after.leases() {
        assert!(after.get(&Key::new(Kind::Node, "", &lease.node)).is_some(), "a lease belongs to a node");
    }
    if after.applied_entries().is_multiple_of(7) {
        records(snapshot);
    }
}

/// Checks that changes have consecutive revisions and the correct old and new objects.
fn revisions(before: &State, applied: &Applied, snapshot: &Snapshot) {
    let after = &snapshot.state;
    let mut now: BTreeMap<Key, Option<ObjectRef>> = BTreeMap::new();
    for (change, revision) in applied.changes.iter().zip(before.revision() + 1..) {
        assert_eq!(change.revision, revision);
        assert_eq!(change.at_ms, after.at_ms());
        let whole = change.to_stored();
        let new_follows = whole.old.is_some() && whole.new.is_some();
        let stored = StoredEvent { new_follows, new: whole.new.filter(|_| !new_follows), ..whole };
        assert_eq!(StoredEvent::decode(&*change.encode_stored()).unwrap(), stored);
        let old = now.get(&change.key).cloned().unwrap_or_else(|| before.get(&change.key));
        assert_eq!(change.old, old);
        assert_ne!(
            change.old.as_deref().map(unversioned),
            change.new.as_deref().map(unversioned),
            "a change must modify the object"
        );
        if let Some(new) = &change.new {
            assert_eq!(new.metadata().revision, revision);
        }
        now.insert(change.key.clone(), change.new.clone());
    }
    assert_eq!(after.revision(), before.revision() + applied.changes.len() as u64);
    // A duplicate request gets the outcome of its first execution, which may have an older revision.
    assert!(
        applied.outcome.revision == after.revision()
            || (applied.changes.is_empty() && applied.outcome.revision < after.revision())
    );
    for (key, object) in &now {
        assert_eq!(after.get(key), *object);
    }
    for object in before.objects().filter(|object| !now.contains_key(&object.key())) {
        assert_eq!(after.get(&object.key()), Some(object), "an object without a change must be unmodified");
    }
    assert_eq!(snapshot.history.after(before.revision()).unwrap().collect::<Vec<_>>(), applied.changes);
}

fn unversioned(object: &Object) -> Object {
    change_metadata(&Arc::new(object.clone()), |metadata| metadata.revision = 0)
}

/// Checks that every ClusterIP and NodePort in use has one owner and is in range, and that no others are allocated.
fn pools(state: &State) {
    let mut addresses = BTreeSet::new();
    let mut ports = BTreeSet::new();
    let services: Vec<ObjectRef> = state.list(Kind::Service, "").collect();
    for service in services.iter().filter_map(|object| object.as_service()) {
        for address in cluster_addresses(service) {
            assert!(addresses.insert(address), "{address} has two owners");
            assert_eq!(state.addresses().check(address), Err(allocate::Refused::Taken));
        }
        for port in node_ports(service) {
            assert!(ports.insert(port), "node port {port} has two owners");
            assert!(state.node_ports().contains(port.into()) && !state.node_ports().is_free(port.into()));
        }
        let spec = service.spec.as_ref().unwrap();
        let holds = spec.r#type != "ExternalName" && spec.cluster_ip != "None";
        let families: Vec<&str> = cluster_addresses(service).into_iter().map(family_of).collect();
        assert_eq!(families, if holds { &spec.ip_families[..] } else { &[] }, "{spec:?}");
        let both = spec.ip_family_policy.as_deref().is_some_and(|policy| policy != "SingleStack");
        let count = if both && state.stack() == Stack::Dual { 2 } else { 1 };
        assert!(!holds || families.len() == count, "{spec:?}");
        assert_eq!(spec.cluster_ip, spec.cluster_ips.first().cloned().unwrap_or_default());
    }
    assert_eq!(state.addresses().taken(), addresses.len() as u128, "an address leaked");
    assert_eq!(state.node_ports().taken(), ports.len() as u128, "a node port leaked");
}

/// Checks that no Service gets a new address in a network that a node uses, except for resolver addresses and networks
/// that cover the whole range.
fn host_networks(before: &State, applied: &Applied, after: &State) {
    let held = |object: &Option<ObjectRef>| object.as_deref().and_then(Object::as_service).map(cluster_addresses);
    for change in applied.changes.iter().filter(|_| before.machine_version() >= version::HOST_NETWORKS) {
        let old = held(&change.old).unwrap_or_default();
        for address in held(&change.new).into_iter().flatten().filter(|address| !old.contains(address)) {
            let range = after.addresses().of(family_of(address)).unwrap().network().unwrap();
            for ((network, resolver), _) in before.nodes().flat_map(reservations::of_node) {
                assert!(resolver || network.contains(&range) || !network.contains(&address), "{address} in {network}");
            }
        }
    }
}

/// Checks that Services with a selector have derived Endpoints, and that every Service's Endpoints end with those from
/// its slices. No other Endpoints object may be marked as derived or contain endpoints from a slice.
fn endpoints(state: &State) {
    let services: Vec<ObjectRef> = state.list(Kind::Service, "").collect();
    for service in services.iter().filter_map(|object| object.as_service()) {
        let metadata = service.metadata.as_ref().unwrap();
        let record = state.get(&Key::new(Kind::Endpoints, &metadata.namespace, &metadata.name));
        let record = record.as_ref().and_then(|object| object.as_endpoints());
        if derive::is_derived(service) {
            let pods: Vec<ObjectRef> = state.list(Kind::Pod, &metadata.namespace).collect();
            let pods = pods.iter().filter_map(|object| object.as_pod());
            let nodes = |name: &str| state.peek(&Key::new(Kind::Node, "", name)).and_then(|object| object.as_node());
            let derived = derive::derive(service, pods, nodes, state.rules());
            let record = record.expect("a Service with a selector has Endpoints");
            assert_eq!(slices::own(record).cloned().collect::<Vec<_>>(), derived.endpoints);
            assert_eq!(record.ip_families, derived.ip_families);
            assert_eq!(record.metadata.as_ref().unwrap().labels, derived.metadata.unwrap().labels);
            assert!(record.derived && !record.metadata.as_ref().unwrap().uid.is_empty());
        }
    }
    let slices: Vec<ObjectRef> = state.list(Kind::EndpointSlice, "").collect();
    let all_slices = || slices.iter().filter_map(|object| object.as_slice());
    let of = |namespace: &str, service: &str| -> Vec<&EndpointSlice> {
        let metadata = |slice: &EndpointSlice| slice.metadata.clone().unwrap();
        let is = |slice: &&EndpointSlice| {
            let metadata = metadata(slice);
            metadata.namespace == namespace && slices::service_of(slice) == Some(service)
        };
        all_slices().filter(is).collect()
    };
    let records: Vec<ObjectRef> = state.list(Kind::Endpoints, "").collect();
    for record in records.iter().filter_map(|object| object.as_endpoints()) {
        let metadata = record.metadata.as_ref().unwrap();
        let service = state.get(&Key::new(Kind::Service, &metadata.namespace, &metadata.name));
        assert!(
            !record.derived || service.as_ref().and_then(|object| object.as_service()).is_some_and(derive::is_derived)
        );
        let given = if service.is_some() { of(&metadata.namespace, &metadata.name) } else { Vec::new() };
        let from_slices: Vec<_> = given.iter().flat_map(|slice| slices::endpoints(slice)).collect();
        let own = slices::own(record).count();
        assert_eq!(record.endpoints[own..], from_slices, "{}: endpoints from slices must come last", metadata.name);
        assert!(
            !record.from_slices || (own == 0 && !given.is_empty()),
            "{}: from_slices requires slices and no own endpoints",
            metadata.name
        );
    }
    for (slice, service) in all_slices().filter_map(|slice| Some((slice, slices::service_of(slice)?))) {
        let namespace = &slice.metadata.as_ref().unwrap().namespace;
        let [service, record] =
            [Kind::Service, Kind::Endpoints].map(|kind| state.get(&Key::new(kind, namespace, service)));
        assert!(service.is_none() || record.is_some(), "a Service with slices has Endpoints");
    }
    assert_eq!(all_slices().count(), state.slice_count());
}

/// Checks that of conflicting nodes or pods, one side is unmarked and the others have the conflict condition.
fn networks(state: &State) {
    let nodes: Vec<&Node> = state.nodes().collect();
    let net = |node: &Node| node.spec.as_ref().and_then(|spec| spec.pod_cidr.parse::<ipnet::IpNet>().ok());
    let overlap = |left: &Node, right: &Node| {
        net(left).zip(net(right)).is_some_and(|(left, right)| left.contains(&right) || right.contains(&left))
    };
    for node in &nodes {
        let rival = nodes
            .iter()
            .any(|other| other.metadata != node.metadata && !derive::is_conflicted(other) && overlap(node, other));
        assert_eq!(derive::is_conflicted(node), rival, "{node:?}");
    }
    let pods: Vec<ObjectRef> = state.list(Kind::Pod, "").collect();
    let mut claims: BTreeMap<std::net::IpAddr, BTreeMap<&str, BTreeSet<bool>>> = BTreeMap::new();
    for pod in pods.iter().filter_map(|object| object.as_pod()) {
        let mut conditions = pod.status.clone().unwrap_or_default().conditions;
        let node = derive::node_of(pod).filter(|node| state.peek(&Key::new(Kind::Node, "", *node)).is_some());
        let claimed = derive::claimed_addresses(pod, state.stack()).into_iter();
        for (address, node) in claimed.filter_map(|address| Some((address, node?))) {
            let conflict = conflicts::address_conflict(address, state.stack());
            let blocked = derive::has_condition(&conditions, conflict);
            claims.entry(address).or_default().entry(node).or_default().insert(blocked);
            conditions.retain(|one| one.r#type != conflict);
        }
        let blocked = [ADDRESS_CONFLICT, IPV6_CONFLICT].map(|conflict| derive::has_condition(&conditions, conflict));
        assert_eq!(blocked, [false, false], "a pod cannot be in conflict over an address that it does not claim");
    }
    for (address, by_node) in claims {
        assert!(
            by_node.values().all(|blocked| blocked.len() == 1),
            "{address}: pods on one node must have the same conflict status"
        );
        let serving = by_node.values().filter(|blocked| blocked.contains(&false)).count();
        assert_eq!(serving, 1, "{address} belongs to one node");
    }
}

/// Checks that every object's namespace exists, and that a terminating namespace still has finalizers or objects.
fn namespaces(state: &State) {
    for object in state.objects().filter(|object| !object.metadata().namespace.is_empty()) {
        assert!(state.get(&Key::new(Kind::Namespace, "", &object.metadata().namespace)).is_some());
    }
    for object in state.list(Kind::Namespace, "") {
        let metadata = object.metadata();
        let ending = !metadata.deletion_timestamp.is_empty();
        let phase = object.as_namespace().and_then(|it| it.status.as_ref()).map(|status| status.phase.as_str());
        assert_eq!(phase, Some(if ending { "Terminating" } else { "Active" }));
        assert!(
            !ending || !metadata.finalizers.is_empty() || !state.is_empty_namespace(&metadata.name),
            "{metadata:?}"
        );
    }
}

/// Checks that converting to records and back yields the same snapshot, including its indexes and pools.
pub fn records(snapshot: &Snapshot) {
    let encoded: Vec<Vec<u8>> = snapshot.records().map(|record| record.encode_to_vec()).collect();
    assert!(snapshot.encoded_records().eq(encoded), "encoded_records must match the encoding of records");
    let again = Snapshot::from_records(snapshot.records()).expect("a snapshot's own records must load");
    assert_eq!(again.records().collect::<Vec<_>>(), snapshot.records().collect::<Vec<_>>());
    assert_eq!(again.state.digest_hex(), snapshot.state.digest_hex());
    assert_eq!(again.state.addresses(), snapshot.state.addresses());
    assert_eq!(again.state.node_ports(), snapshot.state.node_ports());
    assert_eq!(again.meta(), snapshot.meta());
    assert_eq!(again.state.indexes(), snapshot.state.indexes());
}

/// Checks that replaying the same entries on another server yields the same state.
pub fn replay(world: &World) {
    let mut other = Snapshot::default();
    for entry in &world.entries {
        other.apply(entry.clone());
    }
    assert_eq!(other.state.digest_hex(), world.snapshot.state.digest_hex());
    assert_eq!(other.records().collect::<Vec<_>>(), world.snapshot.records().collect::<Vec<_>>());
}
