//! Tests for merging client-written EndpointSlices into Endpoints.

use super::*;
use crate::slices::SERVICE_LABEL;
use fairlead_proto::v1::{Endpoint, SliceConditions};

/// Returns a Service without a selector.
fn selectorless_service(name: &str) -> Service {
    service_with(name, |spec| spec.selector.clear())
}

fn get_endpoints(world: &World, name: &str) -> Option<Endpoints> {
    world.get(Kind::Endpoints, name).and_then(|object| object.as_endpoints().cloned())
}

fn manual_endpoints(name: &str, addresses: &[&str]) -> Endpoints {
    let port = fairlead_proto::v1::EndpointPort { port: 5432, protocol: "TCP".into(), ..Default::default() };
    let endpoint = |address: &&str| Endpoint {
        address: (*address).into(),
        ready: true,
        serving: true,
        ports: vec![port.clone()],
        ..Endpoint::default()
    };
    Endpoints {
        metadata: Some(metadata(name)),
        endpoints: addresses.iter().map(endpoint).collect(),
        ..Endpoints::default()
    }
}

/// Returns the Endpoints as a v1 client would write them back, without slice tags.
fn untagged(record: &Endpoints) -> Endpoints {
    let without_tag = |endpoint: &Endpoint| Endpoint { slice: String::new(), ..endpoint.clone() };
    Endpoints { endpoints: record.endpoints.iter().map(without_tag).collect(), from_slices: false, ..record.clone() }
}

#[test]
fn slice_and_endpoints_change_in_one_entry() {
    let mut world = World::newest();
    world.create(selectorless_service("db"));
    assert_eq!(get_endpoints(&world, "db"), None);
    let created = world.run(create_command(slice("db-1", "db", &["10.9.0.2", "10.9.0.1"])));
    let kinds: Vec<Kind> = created.changes.iter().map(|change| change.key.kind).collect();
    assert_eq!(kinds, [Kind::EndpointSlice, Kind::Endpoints]);
    assert_eq!(world.endpoints("db"), ["10.9.0.2:5432/TCP", "10.9.0.1:5432/TCP"], "in the order of the slice");
    let created = get_endpoints(&world, "db").unwrap();
    assert!(
        created.from_slices && !created.derived && created.endpoints.iter().all(|endpoint| endpoint.slice == "db-1")
    );
    world.create(slice("db-0", "db", &["10.9.0.3"]));
    assert_eq!(world.endpoints("db"), ["10.9.0.3:5432/TCP", "10.9.0.2:5432/TCP", "10.9.0.1:5432/TCP"]);
    // A change that does not affect the endpoints leaves the Endpoints object untouched.
    let labelled = change_metadata(&world.get(Kind::EndpointSlice, "db-0").unwrap(), |metadata| {
        metadata.annotations = labels(&[("a", "b")]);
    });
    assert_eq!(world.run(update_command(labelled)).changes.len(), 1);
    world.delete(Kind::EndpointSlice, "db-1");
    let deleted = world.run(delete_command(Kind::EndpointSlice, "db-0"));
    assert_eq!(deleted.changes.len(), 2);
    assert_eq!(get_endpoints(&world, "db"), None, "generated Endpoints are removed with the last slice");
}

#[test]
fn slice_can_precede_and_outlive_its_service() {
    let mut world = World::newest();
    world.create(slice("db-1", "db", &["10.9.0.1"]));
    assert_eq!(get_endpoints(&world, "db"), None);
    world.create(selectorless_service("db"));
    assert_eq!(world.endpoints("db"), ["10.9.0.1:5432/TCP"]);
    let uid = get_endpoints(&world, "db").unwrap().metadata.unwrap().uid;
    world.delete(Kind::Service, "db");
    assert_eq!(get_endpoints(&world, "db"), None);
    assert!(world.get(Kind::EndpointSlice, "db-1").is_some());
    let mut recreated = selectorless_service("db");
    recreated.metadata.as_mut().unwrap().uid = "uid-again".into();
    world.create(recreated);
    assert_ne!(
        get_endpoints(&world, "db").unwrap().metadata.unwrap().uid,
        uid,
        "a recreated Service gets Endpoints with a new UID"
    );
}

#[test]
fn service_name_label_selects_service() {
    let mut world = World::newest();
    world.create(selectorless_service("a"));
    world.create(selectorless_service("b"));
    world.create(slice("s", "a", &["10.9.0.1"]));
    let moved = world.run(update_command(slice("s", "b", &["10.9.0.1"])));
    let changed_names: Vec<&str> = moved.changes.iter().map(|change| change.key.name.as_str()).collect();
    assert_eq!(changed_names, ["s", "a", "b"]);
    assert_eq!((get_endpoints(&world, "a"), world.endpoints("b").len()), (None, 1));
    let mut unlabelled = slice("s", "b", &["10.9.0.1"]);
    unlabelled.metadata.as_mut().unwrap().labels.clear();
    world.update(unlabelled);
    assert_eq!((get_endpoints(&world, "a"), get_endpoints(&world, "b")), (None, None));
    // A slice does not apply to a Service in another namespace.
    world.create(namespace("other"));
    let mut elsewhere = slice("s", "a", &["10.9.0.1"]);
    elsewhere.metadata.as_mut().unwrap().namespace = "other".into();
    world.create(elsewhere);
    assert_eq!(get_endpoints(&world, "a"), None);
}

#[test]
fn merges_pod_and_slice_endpoints() {
    let mut world = World::newest();
    world.create(service("web"));
    world.create(slice("old-host", "web", &["10.9.0.1"]));
    world.create(pod("p", "web", "10.1.0.1"));
    assert_eq!(world.endpoints("web"), ["10.1.0.1:80/TCP", "10.9.0.1:5432/TCP"]);
    assert!(get_endpoints(&world, "web").unwrap().derived);
    // A slice endpoint that refers to a pod is independent of the endpoint derived from that pod.
    let mut with_target_ref = slice("old-host", "web", &["10.1.0.1"]);
    let target = ObjectReference { kind: "Pod".into(), name: "p".into(), ..ObjectReference::default() };
    with_target_ref.endpoints[0].target_ref = Some(target);
    world.update(with_target_ref);
    world.delete(Kind::Pod, "p");
    assert_eq!(world.endpoints("web"), ["10.1.0.1:5432/TCP"]);
    world.update(service_with("web", |spec| spec.selector.clear()));
    let remaining = get_endpoints(&world, "web").unwrap();
    assert!(
        !remaining.derived && !remaining.from_slices,
        "the Endpoints become user-managed even without own endpoints"
    );
    world.update(service("web"));
    assert_eq!(world.endpoints("web"), ["10.1.0.1:5432/TCP"]);
}

#[test]
fn converts_slice_fields_and_applies_defaults() {
    let mut world = World::newest();
    world.create(selectorless_service("db"));
    let mut new_slice = slice("s", "db", &["10.9.0.1", "10.9.0.2", "10.9.0.3"]);
    new_slice.endpoints[0].addresses.push("10.9.0.9".into());
    new_slice.endpoints[0].hostname = Some("db-0".into());
    new_slice.endpoints[0].zone = Some("east".into());
    new_slice.endpoints[0].node_name = Some("n1".into());
    let conditions = |ready, serving, terminating| Some(SliceConditions { ready, serving, terminating });
    new_slice.endpoints[1].conditions = conditions(Some(false), None, None);
    new_slice.endpoints[2].conditions = conditions(Some(false), Some(true), Some(true));
    new_slice.ports.push(SlicePort { name: Some("any".into()), ..SlicePort::default() });
    world.create(new_slice);
    assert_eq!(world.endpoints("db"), ["10.9.0.1:5432/TCP", "!10.9.0.2:5432/TCP", "!~10.9.0.3:5432/TCP"]);
    let first = get_endpoints(&world, "db").unwrap().endpoints.remove(0);
    assert_eq!((first.hostname.as_str(), first.zone.as_str(), first.node_name.as_str()), ("db-0", "east", "n1"));
    assert!(first.ready && first.serving && !first.terminating);
    world.delete(Kind::EndpointSlice, "s");
    let mut fqdn_slice = slice("s", "db", &["db.example.com"]);
    fqdn_slice.address_type = "FQDN".into();
    world.create(fqdn_slice);
    assert!(world.endpoints("db").is_empty() && get_endpoints(&world, "db").unwrap().from_slices);
}

#[test]
fn manual_write_preserves_slice_endpoints_without_adopting_them() {
    let mut world = World::newest();
    world.create(selectorless_service("db"));
    world.create(slice("s", "db", &["10.9.0.1"]));
    // Overwriting generated Endpoints leaves the slice's endpoints attributed to the slice.
    let mut written = manual_endpoints("db", &["10.9.0.1", "10.9.0.7"]);
    written.metadata.as_mut().unwrap().uid = get_endpoints(&world, "db").unwrap().metadata.unwrap().uid;
    world.update(written);
    let all = get_endpoints(&world, "db").unwrap();
    let tags: Vec<&str> = all.endpoints.iter().map(|endpoint| endpoint.slice.as_str()).collect();
    assert_eq!(
        (world.endpoints("db"), tags),
        (vec!["10.9.0.7:5432/TCP".into(), "10.9.0.1:5432/TCP".into()], vec!["", "s"])
    );
    // Reading and writing back changes nothing.
    assert_eq!(world.run(update_command(untagged(&all))).changes, []);
    // An own endpoint remains one when a slice later provides it too.
    world.update(slice("s", "db", &["10.9.0.1", "10.9.0.7"]));
    let both = get_endpoints(&world, "db").unwrap();
    assert_eq!(both.endpoints.len(), 3);
    assert_eq!(world.run(update_command(untagged(&both))).changes, []);
    world.delete(Kind::EndpointSlice, "s");
    assert_eq!(world.endpoints("db"), ["10.9.0.7:5432/TCP"]);
    world.create(slice("s", "db", &["10.9.0.1"]));
    let deleted = world.run(delete_command(Kind::Endpoints, "db"));
    assert_eq!(deleted.changes.len(), 2, "the Endpoints are deleted and regenerated");
    assert!(get_endpoints(&world, "db").unwrap().from_slices);
    assert_eq!(world.endpoints("db"), ["10.9.0.1:5432/TCP"]);
}

#[test]
fn generated_endpoints_can_be_updated_but_not_deleted() {
    let mut world = World::newest();
    world.create(selectorless_service("db"));
    for name in ["a", "b", "c", "d"] {
        world.create(slice(name, "db", &[]));
    }
    let message = "endpoints \"db\" is forbidden: they are generated from EndpointSlices; delete or change those instead \
         (a, b, c)";
    assert_eq!(world.expect_rejection(delete_command(Kind::Endpoints, "db")), (Code::Forbidden, message.into()));
    let all = get_endpoints(&world, "db").unwrap();
    assert_eq!(world.run(update_command(untagged(&all))).changes, [], "writing back unchanged Endpoints has no effect");
    assert!(get_endpoints(&world, "db").unwrap().from_slices);
    let labelled = change_metadata(&world.get(Kind::Endpoints, "db").unwrap(), |metadata| {
        metadata.labels = labels(&[("mine", "true")]);
    });
    world.update(labelled);
    assert!(!get_endpoints(&world, "db").unwrap().from_slices);
    assert_eq!(world.delete(Kind::Endpoints, "db"), WriteEffect::Deleted);
    // Clients cannot forge slice tags: tagged endpoints are dropped and `from_slices` is cleared.
    let mut forged = manual_endpoints("other", &["10.9.0.1", "10.9.0.2"]);
    forged.endpoints[0].slice = "a".into();
    forged.from_slices = true;
    world.create(forged);
    let other = get_endpoints(&world, "other").unwrap();
    assert_eq!((world.endpoints("other"), other.from_slices), (vec!["10.9.0.2:5432/TCP".into()], false));
}

#[test]
fn slice_does_not_affect_endpoints_without_service() {
    let mut world = World::newest();
    world.create(manual_endpoints("db", &["10.9.0.7"]));
    world.create(slice("s", "db", &["10.9.0.1"]));
    assert_eq!(world.endpoints("db"), ["10.9.0.7:5432/TCP"]);
    world.create(selectorless_service("db"));
    assert_eq!(world.endpoints("db"), ["10.9.0.7:5432/TCP", "10.9.0.1:5432/TCP"]);
}

#[test]
fn deleting_namespace_deletes_its_slices() {
    let mut world = World::newest();
    world.create(namespace("x"));
    let in_namespace = |mut object: Object| {
        object.metadata_mut().unwrap().namespace = "x".into();
        object
    };
    world.create(in_namespace(selectorless_service("db").into()));
    world.create(in_namespace(slice("s", "db", &["10.9.0.1"]).into()));
    assert_eq!(world.delete(Kind::Namespace, "x"), WriteEffect::Deleted);
    world.create(namespace("x"));
    let with_finalizer = |object: Object| {
        let mut object = in_namespace(object);
        object.metadata_mut().unwrap().finalizers = vec!["a/x".into()];
        object
    };
    world.create(in_namespace(selectorless_service("db").into()));
    let slice = world.create(with_finalizer(slice("s", "db", &["10.9.0.1"]).into()));
    assert_eq!(world.delete(Kind::Namespace, "x"), WriteEffect::Terminating);
    world.update(change_metadata(&slice, |metadata| metadata.finalizers.clear()));
    assert_eq!(world.get(Kind::Namespace, "x"), None);
}

#[test]
fn limits_total_slice_size_per_service() {
    let mut world = World::newest();
    world.create(selectorless_service("db"));
    let sized_slice = |name: &str, endpoints: usize, ports: usize| {
        let mut new_slice = slice(name, "db", &[]);
        let addresses = (0..endpoints).map(|index| format!("10.9.{}.{}", index / 200, index % 200 + 1));
        new_slice.endpoints =
            addresses.map(|address| SliceEndpoint { addresses: vec![address], ..SliceEndpoint::default() }).collect();
        let port = |index: usize| SlicePort { name: Some(format!("p{index}")), port: Some(80), ..SlicePort::default() };
        new_slice.ports = (0..ports).map(port).collect();
        new_slice
    };
    world.create(sized_slice("a", 199, 100));
    let (code, message) = world.expect_rejection(create_command(sized_slice("b", 101, 1)));
    assert_eq!(code, Code::Forbidden);
    assert!(message.contains("would have 20001 endpoints"), "{message}");
    world.create(sized_slice("b", 100, 1));
    assert_eq!(world.expect_rejection(update_command(sized_slice("b", 101, 1))).0, Code::Forbidden);
    // The limit applies to each Service separately.
    let mut other = sized_slice("b", 101, 1);
    other.metadata.as_mut().unwrap().labels = labels(&[(SERVICE_LABEL, "other")]);
    world.update(other);
}

#[test]
fn address_type_is_immutable_and_changes_increment_generation() {
    let mut world = World::newest();
    let created = world.create(slice("s", "db", &["10.9.0.1"]));
    assert_eq!(created.metadata().generation, 1);
    let mut ipv6 = slice("s", "db", &["fd00::1"]);
    ipv6.address_type = "IPv6".into();
    let (code, message) = world.expect_rejection(update_command(ipv6));
    assert_eq!(code, Code::Invalid);
    assert!(
        message.starts_with("EndpointSlice.discovery.k8s.io \"s\" is invalid: addressType: Invalid value"),
        "{message}"
    );
    assert_eq!(world.update(slice("s", "db", &["10.9.0.2"])).metadata().generation, 2);
    assert_eq!(
        world.update(slice("s", "other", &["10.9.0.2"])).metadata().generation,
        3,
        "changing the Service label increments the generation"
    );
    let annotated = change_metadata(&world.get(Kind::EndpointSlice, "s").unwrap(), |metadata| {
        metadata.annotations = labels(&[("a", "b")]);
    });
    assert_eq!(world.update(annotated).metadata().generation, 3);
}
