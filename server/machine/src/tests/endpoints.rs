//! Tests for endpoint derivation, port resolution and manually written Endpoints.

use super::*;
use fairlead_proto::v1::Endpoint;

fn service_port(name: &str, target: Option<IntOrString>, protocol: &str) -> ServicePort {
    ServicePort { target_port: target, protocol: protocol.into(), ..port(name, 80) }
}

fn manual_endpoints(name: &str, addresses: &[&str]) -> Endpoints {
    let endpoint =
        |address: &&str| Endpoint { address: (*address).into(), ready: true, serving: true, ..Endpoint::default() };
    Endpoints {
        metadata: Some(metadata(name)),
        endpoints: addresses.iter().map(endpoint).collect(),
        ..Endpoints::default()
    }
}

#[test]
fn pod_and_endpoints_change_in_one_entry() {
    let mut world = World::new();
    let created = world.run(create_command(service("web")));
    let kinds: Vec<Kind> = created.changes.iter().map(|change| change.key.kind).collect();
    assert_eq!(kinds, [Kind::Service, Kind::Endpoints], "a Service without pods has an empty Endpoints object");
    let created = world.run(create_command(pod("p", "web", "10.1.0.1")));
    let kinds: Vec<Kind> = created.changes.iter().map(|change| change.key.kind).collect();
    assert_eq!(kinds, [Kind::Pod, Kind::Endpoints]);
    assert_eq!(world.endpoints("web"), ["10.1.0.1:80/TCP"]);
    let deleted = world.run(delete_command(Kind::Pod, "p"));
    assert_eq!(deleted.changes.len(), 2);
    assert!(world.endpoints("web").is_empty());
}

#[test]
fn endpoints_are_written_in_key_order() {
    let mut world = World::new();
    for name in ["c", "a", "b"] {
        world.create(service_with(name, |spec| spec.selector = labels(&[("tier", "all")])));
    }
    let mut new_pod = pod("p", "x", "10.1.0.1");
    new_pod.metadata.as_mut().unwrap().labels = labels(&[("tier", "all")]);
    let created = world.run(create_command(new_pod));
    let names: Vec<&str> = created.changes.iter().map(|change| change.key.name.as_str()).collect();
    assert_eq!(names, ["p", "a", "b", "c"]);
}

#[test]
fn endpoint_eligibility_and_readiness() {
    let check = |change: &dyn Fn(&mut Pod), publish: bool, expected: &[&str]| {
        let mut world = World::new();
        world.create(service_with("web", |spec| spec.publish_not_ready_addresses = publish));
        world.node_up("n1", "192.168.0.1");
        let mut new_pod = pod("p", "web", "10.1.0.1");
        change(&mut new_pod);
        world.create(new_pod);
        assert_eq!(world.endpoints("web"), expected);
    };
    let ready = &["10.1.0.1:80/TCP"][..];
    let not_ready = &["!10.1.0.1:80/TCP"][..];
    let phase = |phase: &'static str| move |pod: &mut Pod| pod.status.as_mut().unwrap().phase = phase.into();
    let unready = |pod: &mut Pod| pod.status.as_mut().unwrap().conditions[0].status = "False".into();
    check(&|_| {}, false, ready);
    check(&phase("Pending"), false, ready);
    check(&phase("Succeeded"), false, &[]);
    check(&phase("Failed"), true, &[]);
    check(&unready, false, not_ready);
    check(&unready, true, ready);
    check(&|pod| pod.status.as_mut().unwrap().conditions.clear(), false, not_ready);
    check(&|pod| pod.status.as_mut().unwrap().pod_ip.clear(), true, &[]);
    check(&|pod| pod.status = None, false, &[]);
    check(&|pod| pod.metadata.as_mut().unwrap().labels.clear(), false, &[]);
    check(&|pod| pod.metadata.as_mut().unwrap().labels.extend(labels(&[("more", "x")])), false, ready);
    check(&|pod| pod.spec.as_mut().unwrap().node_name = "n1".into(), false, ready);
    check(&|pod| pod.spec.as_mut().unwrap().node_name = "missing".into(), false, &[]);
    check(&|pod| pod.spec.as_mut().unwrap().node_name = "missing".into(), true, ready);
}

#[test]
fn ignores_pods_in_other_namespaces() {
    let mut world = World::new();
    world.create(namespace("other"));
    world.create(service("web"));
    let mut new_pod = pod("p", "web", "10.1.0.1");
    new_pod.metadata.as_mut().unwrap().namespace = "other".into();
    world.create(new_pod);
    assert!(world.endpoints("web").is_empty());
}

#[test]
fn terminating_pod_is_serving_but_not_ready() {
    let mut world = World::new();
    world.create(service("web"));
    let mut new_pod = pod("p", "web", "10.1.0.1");
    new_pod.metadata.as_mut().unwrap().finalizers = vec!["example.com/hold".into()];
    world.create(new_pod);
    assert_eq!(world.delete(Kind::Pod, "p"), WriteEffect::Terminating);
    assert_eq!(world.endpoints("web"), ["!~10.1.0.1:80/TCP"]);
    let object = world.get(Kind::Endpoints, "web").unwrap();
    assert!(object.as_endpoints().unwrap().endpoints[0].serving);
}

#[test]
fn pods_on_draining_node_are_terminating() {
    let mut world = World::new();
    world.create(service("web"));
    let applied = world.node_up("n1", "192.168.0.1");
    let node = (*applied.object.expect("the node")).clone();
    let pod_on_node = |name: &str, address: &str| {
        let mut new_pod = pod(name, "web", address);
        new_pod.spec.as_mut().unwrap().node_name = "n1".into();
        new_pod
    };
    world.create(pod_on_node("p", "10.1.0.1"));
    assert_eq!(world.endpoints("web"), ["10.1.0.1:80/TCP"]);
    let drained = change_metadata(&Arc::new(node.clone()), |metadata| {
        metadata.annotations = labels(&[("fairlead.io/drain", "true")]);
    });
    world.update(drained);
    assert_eq!(world.endpoints("web"), ["!~10.1.0.1:80/TCP"]);
    // This also applies to new pods, and persists when the agent reconnects.
    world.create(pod_on_node("q", "10.1.0.2"));
    world.node_up("n1", "192.168.0.1");
    assert_eq!(world.endpoints("web"), ["!~10.1.0.1:80/TCP", "!~10.1.0.2:80/TCP"]);
    world.update(change_metadata(&Arc::new(node), |_| {}));
    assert_eq!(world.endpoints("web"), ["10.1.0.1:80/TCP", "10.1.0.2:80/TCP"]);
}

#[test]
fn resolves_target_ports() {
    let check = |target: ServicePort, expected: &str| {
        let mut world = World::new();
        world.create(service_with("web", |spec| spec.ports = vec![target]));
        let mut new_pod = pod("p", "web", "10.1.0.1");
        let spec = new_pod.spec.as_mut().unwrap();
        spec.containers[0].ports = vec![container_port("http", 8080, ""), container_port("dns", 5353, "UDP")];
        let init = |name: &str, policy: &str| Container {
            restart_policy: policy.into(),
            ports: vec![container_port(name, 9000, "TCP")],
            ..Container::default()
        };
        spec.init_containers = vec![init("once", ""), init("side", "Always")];
        world.create(new_pod);
        assert_eq!(world.endpoints("web"), [format!("10.1.0.1:{expected}")]);
    };
    check(service_port("", None, "TCP"), "80/TCP");
    check(service_port("", None, ""), "80/TCP");
    check(service_port("", by_number(0), "TCP"), "80/TCP");
    check(service_port("", by_number(8081), "SCTP"), "8081/SCTP");
    check(service_port("", by_name("http"), "TCP"), "8080/TCP");
    check(service_port("", by_name("dns"), "UDP"), "5353/UDP");
    check(service_port("", by_name("dns"), "TCP"), "");
    check(service_port("", by_name("missing"), "TCP"), "");
    check(service_port("", by_name("side"), "TCP"), "9000/TCP");
    check(service_port("", by_name("once"), "TCP"), "");
}

#[test]
fn resolves_named_ports_per_pod() {
    let mut world = World::new();
    world.create(service_with("web", |spec| {
        spec.ports = vec![service_port("a", by_name("http"), "TCP"), port("b", 81)]
    }));
    for (name, address, number) in [("p1", "10.1.0.1", 8080), ("p2", "10.1.0.2", 9090)] {
        let mut new_pod = pod(name, "web", address);
        new_pod.spec.as_mut().unwrap().containers[0].ports = vec![container_port("http", number, "TCP")];
        world.create(new_pod);
    }
    world.create(pod("p3", "web", "10.1.0.3"));
    assert_eq!(world.endpoints("web"), ["10.1.0.1:8080/TCP,81/TCP", "10.1.0.2:9090/TCP,81/TCP", "10.1.0.3:81/TCP"]);
}

#[test]
fn uses_host_port_at_node_address() {
    let mut world = World::new();
    world.create(service_with("web", |spec| {
        spec.ports = vec![service_port("a", by_name("http"), "TCP"), service_port("b", by_number(8081), "TCP")]
    }));
    world.node_up("n1", "192.168.0.1");
    let published = ContainerPort { host_port: 18_080, ..container_port("http", 8080, "TCP") };
    let make_pod = |name: &str, address: &str, host_network: bool| {
        let mut new_pod = pod_on("n1", name, "web", address);
        let spec = new_pod.spec.as_mut().unwrap();
        spec.host_network = host_network;
        spec.containers[0].ports = vec![published.clone()];
        new_pod
    };
    world.create(make_pod("at-node", "192.168.0.1", false));
    world.create(make_pod("host-network", "192.168.0.1", true));
    world.create(make_pod("routed", "10.1.0.1", false));
    let expected = ["10.1.0.1:8080/TCP,8081/TCP", "192.168.0.1:18080/TCP,8081/TCP", "192.168.0.1:8080/TCP,8081/TCP"];
    assert_eq!(world.endpoints("web"), expected, "both pods at the same address are listed");
}

#[test]
fn endpoint_has_node_hostname_and_zone() {
    let mut world = World::new();
    world.create(service("web"));
    world.node_up("n1", "192.168.0.1");
    let mut new_pod = pod_on("n1", "p", "web", "10.1.0.1");
    new_pod.spec.as_mut().unwrap().hostname = "db-0".into();
    new_pod.spec.as_mut().unwrap().subdomain = "web".into();
    world.create(new_pod);
    let endpoint =
        |world: &World| world.get(Kind::Endpoints, "web").unwrap().as_endpoints().unwrap().endpoints[0].clone();
    let found = endpoint(&world);
    assert_eq!(
        (found.node_name.as_str(), found.hostname.as_str(), found.zone.as_str(), found.pod_uid.as_str()),
        ("n1", "db-0", "", "uid-p")
    );
    let node = change_metadata(&world.get(Kind::Node, "n1").unwrap(), |metadata| {
        metadata.labels.insert("topology.kubernetes.io/zone".into(), "east".into());
    });
    world.update(node);
    assert_eq!(endpoint(&world).zone, "east");
    world.create(service_with("other", |spec| spec.selector = labels(&[("app", "web")])));
    let other = world.get(Kind::Endpoints, "other").unwrap().as_endpoints().unwrap().endpoints[0].clone();
    assert_eq!(other.hostname, "", "the pod's subdomain names a different Service");
}

#[test]
fn derived_endpoints_inherit_service_labels() {
    let mut world = World::new();
    let mut headless = service_with("web", |spec| spec.cluster_ip = "None".into());
    headless.metadata.as_mut().unwrap().labels = labels(&[("team", "a")]);
    world.create(headless);
    let object = world.get(Kind::Endpoints, "web").unwrap();
    assert_eq!(object.metadata().labels, labels(&[("service.kubernetes.io/headless", ""), ("team", "a")]));
    let uid = object.metadata().uid.clone();
    assert_eq!(uid.len(), 36);
    let changed = change_metadata(&world.get(Kind::Service, "web").unwrap(), |metadata| metadata.labels.clear());
    world.update(changed);
    assert_eq!(world.get(Kind::Endpoints, "web").unwrap().metadata().uid, uid);
}

#[test]
fn selector_change_updates_endpoints() {
    let mut world = World::new();
    world.create(service("web"));
    world.create(pod("p1", "web", "10.1.0.1"));
    world.create(pod("p2", "other", "10.1.0.2"));
    world.update(service_with("web", |spec| spec.selector = labels(&[("app", "other")])));
    assert_eq!(world.endpoints("web"), ["10.1.0.2:80/TCP"]);
    world.update(service("web"));
    assert_eq!(world.endpoints("web"), ["10.1.0.1:80/TCP"]);
}

#[test]
fn service_label_change_preserves_endpoints() {
    let mut world = World::new();
    world.create(service("web"));
    world.create(pod("p1", "web", "10.1.0.1"));
    world.create(pod("p2", "web", "10.1.0.2"));
    let labelled = change_metadata(&world.get(Kind::Service, "web").unwrap(), |metadata| {
        metadata.labels = labels(&[("team", "b")]);
    });
    world.update(labelled);
    assert_eq!(world.endpoints("web"), ["10.1.0.1:80/TCP", "10.1.0.2:80/TCP"]);
    assert_eq!(world.get(Kind::Endpoints, "web").unwrap().metadata().labels, labels(&[("team", "b")]));
}

#[test]
fn rejects_writes_to_derived_endpoints() {
    let mut world = World::new();
    world.create(service("web"));
    let expected = "endpoints \"web\" is forbidden: they are derived from the selector of service \"web\": change its pods or its selector instead";
    assert_eq!(
        world.expect_rejection(update_command(manual_endpoints("web", &["10.9.9.9"]))),
        (Code::Forbidden, expected.into())
    );
    assert_eq!(world.expect_rejection(delete_command(Kind::Endpoints, "web")), (Code::Forbidden, expected.into()));
}

#[test]
fn manual_endpoints_lifecycle() {
    let mut world = World::new();
    // Endpoints can be written before their Service exists.
    let mut first = manual_endpoints("db", &["10.9.0.1"]);
    first.derived = true;
    world.create(first);
    assert!(
        !world.get(Kind::Endpoints, "db").unwrap().as_endpoints().unwrap().derived,
        "clients cannot set the derived flag"
    );
    world.create(service_with("db", |spec| spec.selector.clear()));
    assert_eq!(world.endpoints("db"), ["10.9.0.1:"]);
    world.update(manual_endpoints("db", &["10.9.0.2"]));
    // Adding a selector makes the Endpoints derived. Removing it leaves the last version to the user.
    world.create(pod("p", "db", "10.1.0.1"));
    world.update(service("db"));
    assert_eq!(world.endpoints("db"), ["10.1.0.1:80/TCP"]);
    world.update(service_with("db", |spec| spec.selector.clear()));
    assert_eq!(world.endpoints("db"), ["10.1.0.1:80/TCP"]);
    world.delete(Kind::Pod, "p");
    assert_eq!(world.endpoints("db"), ["10.1.0.1:80/TCP"]);
    world.update(manual_endpoints("db", &["10.9.0.3"]));
    assert_eq!(world.delete(Kind::Endpoints, "db"), WriteEffect::Deleted);
    world.create(manual_endpoints("db", &["10.9.0.4"]));
    // Deleting the Service also deletes its Endpoints.
    let deleted = world.run(delete_command(Kind::Service, "db"));
    assert_eq!(deleted.changes.len(), 2);
    assert_eq!(world.get(Kind::Endpoints, "db"), None);
}

#[test]
fn external_name_service_has_no_endpoints() {
    let mut world = World::new();
    world.create(pod("p", "web", "10.1.0.1"));
    world.create(service_with("web", |spec| {
        spec.r#type = "ExternalName".into();
        spec.external_name = "example.com".into();
    }));
    assert_eq!(world.get(Kind::Endpoints, "web"), None);
}
