//! Pure computation of the zone's content and of the updates between revisions.
//!
//! Invariant: applying `changes_since(r)` to the zone at revision r yields the zone that [`build`] makes of the snapshot.
//! An update costs O(changed objects and endpoints). It reads only the changes that the history has marked, so a field
//! that is newly read here must also be compared in the state machine's `history/dns_mark.rs`.

use crate::machine::derive::{is_finished, pod_addresses};
use crate::machine::internal::relevant_changes_since;
use crate::machine::ranges::Cidrs;
use crate::machine::{Snapshot, State};
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{
    Endpoint, Endpoints, Kind, Object, ZoneEndpoint, ZoneNode, ZonePod, ZonePort, ZoneService, ZoneSettings, ZoneUpdate,
};
use fairlead_server_dns::zone::Zone;
use fairlead_server_dns::{ZoneData, encode_address};
use ipnet::IpNet;
use std::collections::{BTreeSet, HashSet};
use std::net::{IpAddr, SocketAddr};

/// Returns the settings of a cluster's zone.
#[must_use]
pub fn settings(zone: &Zone, state: &State, history_id: &str) -> ZoneSettings {
    let addresses = state.members().flat_map(|member| [&member.grpc_address, &member.peer_address]);
    let servers: BTreeSet<IpAddr> =
        addresses.filter_map(|address| Some(address.parse::<SocketAddr>().ok()?.ip())).collect();
    let ranges = state.settings().service_cidr.parse::<Cidrs>();
    ZoneSettings {
        cluster_id: state.settings().cluster_id.clone(),
        // Servers pass their fingerprint, which two restores of one backup share.
        history_id: if state.is_forked() { state.history_id() } else { history_id }.to_owned(),
        domain: zone.apex.to_ascii(),
        ttl_seconds: zone.ttl_seconds,
        service_cidrs: ranges.iter().flat_map(Cidrs::iter).map(|range| range.to_string()).collect(),
        servers: servers.iter().map(ToString::to_string).collect(),
        members: state.members().map(|member| member.grpc_address.clone()).collect(),
        has_node_names: true,
    }
}

/// Builds the complete zone, in O(state).
#[must_use]
pub fn build(zone: &Zone, state: &State, history_id: &str) -> ZoneData {
    let mut data = ZoneData::new(zone.clone());
    // The domain comes from a `Zone`, so it is valid.
    let _ = data.set_settings(settings(zone, state, history_id));
    data.apply(&ZoneUpdate { revision: state.revision(), ..ZoneUpdate::default() });
    for kind in [Kind::Namespace, Kind::Node, Kind::Service, Kind::Pod] {
        let mut keys = state.list_stored_after(kind, "", None).map(|(key, stored)| (key, stored.object())).peekable();
        // In small steps, so that the decoded objects are never all in memory.
        while keys.peek().is_some() {
            let mut update = ZoneUpdate { revision: state.revision(), ..ZoneUpdate::default() };
            for (key, object) in keys.by_ref().take(1024) {
                let record = || state.get(&Key { kind: Kind::Endpoints, ..key.clone() });
                add_change(&mut update, state, key, [None, Some(object)], |_| [None, record()]);
                if update.services.last().is_some_and(|service| service.endpoints.len() * service.ports.len() > 1024) {
                    break;
                }
            }
            data.apply(&update);
        }
    }
    data
}

/// Returns the update from `revision` to the snapshot, or `None` if the history does not cover it.
#[must_use]
pub fn changes_since(snapshot: &Snapshot, revision: u64) -> Option<ZoneUpdate> {
    let state = &snapshot.state;
    let changed = relevant_changes_since(state, &snapshot.history, revision, |entry| entry.affects_dns())?;
    let others = [Kind::Namespace, Kind::Node, Kind::Pod].into_iter().flat_map(|kind| changed.of_kind(kind));
    let mut update = ZoneUpdate { revision: state.revision(), ..ZoneUpdate::default() };
    for key in others.map(|(key, _)| key).chain(&changed.services()) {
        let records =
            |complete| if complete { changed.complete_endpoints(key) } else { changed.partial_endpoints(key) };
        add_change(&mut update, state, key, changed.versions(key), records);
    }
    Some(update)
}

/// Returns whether an update changes nothing but the revision.
#[must_use]
pub fn is_empty(update: &ZoneUpdate) -> bool {
    *update == ZoneUpdate { revision: update.revision, ..ZoneUpdate::default() }
}

/// The old and new version of an object.
type Versions = [Option<ObjectRef>; 2];

/// Adds the change of the object at `key`. For a Service, `records` returns its Endpoints, which must be complete if
/// its argument is true.
fn add_change(
    update: &mut ZoneUpdate,
    state: &State,
    key: &Key,
    [old, new]: Versions,
    records: impl FnOnce(bool) -> Versions,
) {
    match key.kind {
        Kind::Namespace => match (old, new) {
            (None, Some(_)) => update.namespaces.push(key.name.clone()),
            (Some(_), None) => update.removed_namespaces.push(key.name.clone()),
            _ => {}
        },
        Kind::Node => match (old.and_then(|node| zone_node(key, &node)), new.and_then(|node| zone_node(key, &node))) {
            (old, Some(new)) if old.as_ref() != Some(&new) => update.nodes.push(new),
            (Some(old), None) => update.removed_nodes.push(old.name),
            _ => {}
        },
        Kind::Pod => {
            let (old, new) = (zone_pods(state, key, old), zone_pods(state, key, new));
            if old != new {
                update.removed_pods.extend(old);
                update.pods.extend(new);
            }
        }
        Kind::Service => {
            let [old_record, new_record] = records(has_endpoints(old.as_deref()) != has_endpoints(new.as_deref()));
            match (zone_service(key, old, old_record), zone_service(key, new, new_record)) {
                (None, Some(new)) => update.services.push(new),
                (Some(old), Some(new)) if old != new => update.services.push(service_difference(&old, new)),
                (Some(old), None) => update.removed_services.push(old.name),
                _ => {}
            }
        }
        _ => {}
    }
}

/// Returns whether the zone holds the endpoints of a Service.
fn has_endpoints(service: Option<&Object>) -> bool {
    service.and_then(|service| service.as_service()?.spec.as_ref()).is_some_and(|spec| !spec.is_external_name())
}

/// Returns the endpoints that have records: the ready ones, which accounts for `publishNotReadyAddresses`.
///
/// If none is ready, those on unreachable hosts stay, so that clients wait for a host that has merely paused. A large
/// record may be partial, and so does not tell whether any is ready.
fn published_endpoints(record: &Endpoints) -> impl Iterator<Item = &Endpoint> {
    let keeps_unreachable = !record.large && !record.endpoints.iter().any(|endpoint| endpoint.ready);
    record.endpoints.iter().filter(move |endpoint| {
        let is_kept = keeps_unreachable && endpoint.unreachable && !endpoint.terminating && !endpoint.standby;
        endpoint.ready || is_kept
    })
}

/// Returns a Service with the published endpoints of `record`, sorted and without duplicates.
fn zone_service(key: &Key, service: Option<ObjectRef>, record: Option<ObjectRef>) -> Option<ZoneService> {
    let service = service?;
    let spec = service.as_service()?.spec.as_ref()?;
    let name = format!("{}.{}", key.name, key.namespace);
    if spec.is_external_name() {
        return Some(ZoneService { name, external_name: Some(spec.external_name.clone()), ..ZoneService::default() });
    }
    let published = record.iter().filter_map(|record| record.as_endpoints()).flat_map(published_endpoints);
    let mut endpoints: Vec<ZoneEndpoint> = published.filter_map(zone_endpoint).collect();
    endpoints.sort_by(|left, right| (left.address.len(), &left.address).cmp(&(right.address.len(), &right.address)));
    endpoints.dedup();
    let cluster_ips = spec.cluster_ips.iter().chain(spec.cluster_ips.is_empty().then_some(&spec.cluster_ip));
    Some(ZoneService {
        name,
        cluster_ips: cluster_ips.filter_map(|address| address.parse().ok()).map(encode_address).collect(),
        ports: spec.ports.iter().filter_map(|port| zone_port(&port.name, &port.protocol, port.port)).collect(),
        endpoints,
        ..ZoneService::default()
    })
}

/// Reduces the endpoints of `new` to those that differ from `old`.
fn service_difference(old: &ZoneService, new: ZoneService) -> ZoneService {
    let missing_from = |other: &[ZoneEndpoint], endpoints: &[ZoneEndpoint]| -> Vec<ZoneEndpoint> {
        let other: HashSet<_> = other.iter().map(endpoint_identity).collect();
        endpoints.iter().filter(|endpoint| !other.contains(&endpoint_identity(endpoint))).cloned().collect()
    };
    ZoneService {
        removed_endpoints: missing_from(&new.endpoints, &old.endpoints),
        endpoints: missing_from(&old.endpoints, &new.endpoints),
        ..new
    }
}

fn endpoint_identity(endpoint: &ZoneEndpoint) -> (&[u8], &str, &[ZonePort], &str) {
    (&endpoint.address, &endpoint.hostname, &endpoint.ports, &endpoint.node)
}

fn zone_endpoint(endpoint: &Endpoint) -> Option<ZoneEndpoint> {
    Some(ZoneEndpoint {
        address: encode_address(endpoint.address.parse().ok()?),
        hostname: endpoint.hostname.to_ascii_lowercase(),
        node: endpoint.node_name.split('.').next().unwrap_or_default().to_owned(),
        ports: endpoint.ports.iter().filter_map(|port| zone_port(&port.name, &port.protocol, port.port)).collect(),
    })
}

fn zone_port(name: &str, protocol: &str, port: i32) -> Option<ZonePort> {
    let protocol = if protocol == "TCP" { "" } else { protocol };
    Some(ZonePort {
        name: name.to_ascii_lowercase(),
        protocol: protocol.to_owned(),
        port: u16::try_from(port).ok()?.into(),
    })
}

fn zone_pods(state: &State, key: &Key, pod: Option<ObjectRef>) -> Vec<ZonePod> {
    let running = pod.iter().filter_map(|pod| pod.as_pod()).filter(|pod| !is_finished(pod));
    let addresses = running.flat_map(|pod| pod_addresses(pod, state.stack()));
    addresses.map(|address| ZonePod { namespace: key.namespace.clone(), address: encode_address(address) }).collect()
}

fn zone_node(key: &Key, node: &ObjectRef) -> Option<ZoneNode> {
    let node = node.as_node()?;
    let addresses = node.status.iter().flat_map(|status| &status.addresses);
    let addresses = addresses.filter_map(|entry| entry.address.parse::<IpAddr>().ok()).map(IpNet::from);
    let pod_cidrs = node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().chain([&spec.pod_cidr]));
    let cidrs: BTreeSet<IpNet> = addresses.chain(pod_cidrs.filter_map(|cidr| cidr.parse().ok())).collect();
    Some(ZoneNode { name: key.name.clone(), cidrs: cidrs.iter().map(ToString::to_string).collect() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::{World, large, pod_on, random, service_with};
    use fairlead_server_dns::answer::Query;
    use proptest::prelude::*;

    fn zone_of(world: &World) -> ZoneData {
        build(&Zone::new("cluster.local", 5).unwrap(), world.state(), "history")
    }

    fn addresses(data: &ZoneData, name: &str) -> Vec<String> {
        let query =
            Query { name: format!("{name}.cluster.local.").parse().unwrap(), kind: 1.into(), turn: 0, server: None };
        fairlead_server_dns::message::answer(data, &query)
            .answers
            .iter()
            .map(|record| record.data.to_string())
            .collect()
    }

    #[test]
    fn zone_has_ready_endpoints_pods_and_nodes() {
        let mut world = World::newest();
        world.node_up("n1", "192.0.2.21");
        world.create(service_with("web", |spec| spec.cluster_ip = "None".into()));
        world.create(pod_on("n1", "web-1", "web", "10.244.1.1"));
        world.create(pod_on("n1", "web-2", "web", "10.244.1.2"));
        world.report("web-1", |pod| pod.ready = true);
        world.report("web-2", |pod| pod.ready = false);
        let (data, revision) = (zone_of(&world), world.state().revision());
        assert_eq!(addresses(&data, "web.default.svc"), ["10.244.1.1"]);
        assert_eq!(addresses(&data, "10-244-1-2.default.pod"), ["10.244.1.2"]);
        assert!(
            data.is_cluster_address("192.0.2.21".parse().unwrap())
                && !data.is_cluster_address("192.0.2.22".parse().unwrap())
        );

        world.report("web-2", |pod| pod.ready = true);
        let update = changes_since(&world.snapshot, revision).unwrap();
        let [service] = update.services.as_slice() else { panic!("{update:?}") };
        assert_eq!((service.endpoints.len(), service.removed_endpoints.len(), update.pods.len()), (1, 0, 0));
        assert_eq!(changes_since(&world.snapshot, world.state().revision() + 1), None);
    }

    fn check_updates(mut world: World, commands: Vec<fairlead_proto::internal::v1::command::Kind>) {
        let mut earlier = vec![zone_of(&world)];
        for command in commands {
            world.run(command);
            let expected = zone_of(&world);
            for mut data in earlier.iter().rev().step_by(3).cloned() {
                data.set_settings(expected.settings().clone()).unwrap();
                data.apply(&changes_since(&world.snapshot, data.revision()).unwrap());
                assert_eq!(&data, &expected);
            }
            earlier.push(expected);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

        #[test]
        fn updates_from_any_revision_yield_the_complete_zone(commands in prop::collection::vec(random::commands(), 1..50)) {
            check_updates(World::newest(), commands);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 12, max_shrink_iters: 200, ..ProptestConfig::default() })]

        #[test]
        fn updates_of_a_large_service_yield_the_complete_zone((pods, commands) in large::scenarios()) {
            check_updates(World::newest().with_large_service(pods), commands);
        }
    }
}
