//! Tests for ClusterIP and NodePort allocation, address families, and the values that updates carry over.

use super::*;

fn spec(world: &World, name: &str) -> ServiceSpec {
    world.service(name).spec.expect("a spec")
}

fn node_port_service(name: &str, ports: Vec<ServicePort>) -> Service {
    service_with(name, |spec| {
        spec.r#type = "NodePort".into();
        spec.ports = ports;
        spec.external_traffic_policy = "Cluster".into();
    })
}

fn with_address(name: &str, address: &str) -> Service {
    service_with(name, |spec| {
        spec.cluster_ip = address.into();
        spec.cluster_ips = vec![address.into()];
    })
}

#[test]
fn new_service_gets_dynamic_address_and_default_family() {
    let mut world = World::new();
    world.create(service("web"));
    let spec = spec(&world, "web");
    let address: std::net::Ipv4Addr = spec.cluster_ip.parse().unwrap();
    assert!(address > std::net::Ipv4Addr::new(10, 96, 1, 0), "{address} is in the static band");
    assert_eq!(spec.cluster_ips, [spec.cluster_ip]);
    assert_eq!(spec.ip_families, ["IPv4"]);
    assert_eq!(spec.ip_family_policy.as_deref(), Some("SingleStack"));
    assert_eq!(spec.ports[0].node_port, 0);
}

#[test]
fn validates_explicit_cluster_ips() {
    let already_allocated = "Service \"b\" is invalid: spec.clusterIPs: Invalid value: [\"10.96.0.10\"]: failed to allocate IP 10.96.0.10: provided IP is already allocated";
    let outside = |address: &str| {
        format!(
            "Service \"b\" is invalid: spec.clusterIPs: Invalid value: [\"{address}\"]: failed to allocate IP {address}: the provided IP ({address}) is not in the valid range. The range of valid IPs is 10.96.0.0/24"
        )
    };
    let mut world = World::with_ranges("10.96.0.0/24", (30_000, 30_010));
    world.create(with_address("a", "10.96.0.10"));
    assert_eq!(
        world.expect_rejection(create_command(with_address("b", "10.96.0.10"))),
        (Code::Invalid, already_allocated.into())
    );
    for address in ["10.96.1.1", "10.96.0.0", "10.96.0.255"] {
        assert_eq!(
            world.expect_rejection(create_command(with_address("b", address))),
            (Code::Invalid, outside(address))
        );
    }
    let (code, message) = world.expect_rejection(create_command(with_address("b", "fd00::1")));
    assert_eq!(code, Code::Invalid);
    assert!(message.contains("IPv6 is not configured on this cluster"), "{message}");
    // The deletion releases the address for the very next write.
    assert_eq!(world.delete(Kind::Service, "a"), WriteEffect::Deleted);
    world.create(with_address("b", "10.96.0.10"));
}

#[test]
fn reports_exhausted_ranges_and_recovers() {
    let mut world = World::with_ranges("10.96.0.0/29", (30_000, 30_001));
    for index in 0..6 {
        world.create(service(&format!("s{index}")));
    }
    let rejection = world.run(create_command(service("more"))).outcome.rejection.unwrap();
    assert_eq!(
        (rejection.code(), rejection.message.as_str()),
        (Code::Exhausted, "failed to allocate a serviceIP: range is full")
    );
    assert!(rejection.causes[0].message.contains("10.96.0.0/29"), "{rejection:?}");
    world.create(service_with("headless", |spec| spec.cluster_ip = "None".into()));
    let freed = spec(&world, "s3").cluster_ip;
    world.delete(Kind::Service, "s3");
    world.create(service("more"));
    assert_eq!(spec(&world, "more").cluster_ip, freed);
    for name in ["np0", "np1"] {
        world.delete(Kind::Service, if name == "np0" { "s0" } else { "s1" });
        world.create(node_port_service(name, vec![port("", 80)]));
    }
    world.delete(Kind::Service, "s2");
    let full = world.expect_rejection(create_command(node_port_service("np2", vec![port("", 80)])));
    assert_eq!(full, (Code::Exhausted, "failed to allocate a nodePort: range is full".into()));
}

#[test]
fn allocations_are_unique_across_thousand_services() {
    let mut snapshot = World::new().snapshot;
    for index in 0..1000 {
        let mut new_service = node_port_service(&format!("s{index}"), vec![port("", 80)]);
        new_service.spec.as_mut().unwrap().selector.clear();
        let command = Command { kind: Some(create_command(new_service)) };
        let applied = snapshot.apply(Entry { command: Some(command), ..Entry::default() });
        assert_eq!(applied.outcome.rejection, None);
    }
    assert_eq!(
        (snapshot.state.addresses().allocated_count(), snapshot.state.node_ports().allocated_count()),
        (1000, 1000)
    );
}

#[test]
fn update_preserves_omitted_allocations() {
    let mut world = World::new();
    let ports = || vec![port("http", 80), port("https", 443)];
    world.create(service_with("web", |spec| {
        spec.r#type = "LoadBalancer".into();
        spec.external_traffic_policy = "Local".into();
        spec.ports = ports();
    }));
    let old = spec(&world, "web");
    assert!(old.health_check_node_port > 0 && old.ports.iter().all(|port| port.node_port > 0), "{old:?}");
    world.update(service_with("web", |spec| {
        spec.r#type = "LoadBalancer".into();
        spec.external_traffic_policy = "Local".into();
        spec.ports = ports().into_iter().rev().collect();
        spec.ports[0].port = 8443;
    }));
    let new = spec(&world, "web");
    assert_eq!(
        (&new.cluster_ip, &new.cluster_ips, new.health_check_node_port),
        (&old.cluster_ip, &old.cluster_ips, old.health_check_node_port)
    );
    assert_eq!([new.ports[0].node_port, new.ports[1].node_port], [old.ports[1].node_port, old.ports[0].node_port]);
    assert_eq!(world.service("web").metadata.unwrap().generation, 2);
}

#[test]
fn type_change_allocates_and_releases() {
    let mut world = World::new();
    world.create(service("web"));
    let address = spec(&world, "web").cluster_ip;
    world.update(node_port_service("web", vec![port("", 80)]));
    let with_port = spec(&world, "web");
    assert_eq!(with_port.cluster_ip, address);
    assert!(with_port.ports[0].node_port >= 30_000);
    // Like a read-modify-write: send the whole object with only the type changed.
    world.update(service_with("web", |spec| *spec = ServiceSpec { r#type: "ClusterIP".into(), ..with_port.clone() }));
    let plain = spec(&world, "web");
    assert_eq!((plain.ports[0].node_port, plain.external_traffic_policy.as_str()), (0, ""));
    assert_eq!(world.state().node_ports().allocated_count(), 0);
    world.update(service_with("web", |spec| {
        *spec = ServiceSpec { r#type: "ExternalName".into(), external_name: "example.com".into(), ..plain.clone() };
    }));
    let external = spec(&world, "web");
    assert_eq!((external.cluster_ip.as_str(), external.cluster_ips.len(), external.ip_families.len()), ("", 0, 0));
    assert_eq!(world.state().addresses().allocated_count(), 0);
    world.update(service("web"));
    assert_eq!(world.state().addresses().allocated_count(), 1);
}

#[test]
fn validates_explicit_node_ports() {
    let numbered =
        |name: &str, node_port: i32| node_port_service(name, vec![ServicePort { node_port, ..port("", 80) }]);
    let mut world = World::new();
    world.create(numbered("a", 30_080));
    let already_allocated =
        "Service \"b\" is invalid: spec.ports[0].nodePort: Invalid value: 30080: provided port is already allocated";
    assert_eq!(
        world.expect_rejection(create_command(numbered("b", 30_080))),
        (Code::Invalid, already_allocated.into())
    );
    for outside in [80, 29_999, 32_768, 70_000, -1] {
        let (code, message) = world.expect_rejection(create_command(numbered("b", outside)));
        assert_eq!(code, Code::Invalid);
        assert!(
            message.ends_with("provided port is not in the valid range. The range of valid ports is 30000-32767"),
            "{message}"
        );
    }
    // Both problems are reported.
    let both = node_port_service(
        "b",
        vec![ServicePort { node_port: 30_080, ..port("x", 80) }, ServicePort { node_port: 1, ..port("y", 81) }],
    );
    let both = world.run(create_command(both)).outcome.rejection.unwrap();
    assert_eq!(both.causes.len(), 2, "{both:?}");
}

#[test]
fn same_port_shares_node_port_across_protocols() {
    let mut world = World::new();
    let udp = |name: &str, number: i32| ServicePort { protocol: "UDP".into(), ..port(name, number) };
    world.create(node_port_service("dns", vec![port("tcp", 53), udp("udp", 53), port("other", 54)]));
    let ports = spec(&world, "dns").ports;
    assert_eq!(ports[0].node_port, ports[1].node_port);
    assert_ne!(ports[0].node_port, ports[2].node_port);
    assert_eq!(world.state().node_ports().allocated_count(), 2);
    // An earlier port shares the NodePort that a later port requests explicitly.
    world.create(node_port_service("late", vec![port("tcp", 53), ServicePort { node_port: 30_053, ..udp("udp", 53) }]));
    assert_eq!(spec(&world, "late").ports[0].node_port, 30_053);
}

#[test]
fn node_ports_can_be_swapped_within_service() {
    let mut world = World::with_ranges("10.96.0.0/24", (30_000, 30_001));
    let ports = |first, second| {
        vec![ServicePort { node_port: first, ..port("a", 80) }, ServicePort { node_port: second, ..port("b", 81) }]
    };
    world.create(node_port_service("web", ports(30_000, 30_001)));
    world.update(node_port_service("web", ports(30_001, 30_000)));
    assert_eq!(spec(&world, "web").ports[0].node_port, 30_001);
}

#[test]
fn load_balancer_can_skip_node_port_allocation() {
    let mut world = World::new();
    let balancer = |name: &str, node_port: i32| {
        service_with(name, |spec| {
            spec.r#type = "LoadBalancer".into();
            spec.allocate_load_balancer_node_ports = Some(false);
            spec.ports[0].node_port = node_port;
        })
    };
    world.create(balancer("none", 0));
    assert_eq!(world.state().node_ports().allocated_count(), 0);
    world.create(balancer("asked", 30_123));
    assert_eq!(spec(&world, "asked").ports[0].node_port, 30_123);
}

#[test]
fn family_defaults_and_errors_on_single_stack_cluster() {
    let headless = |name: &str, selector: bool| {
        service_with(name, |spec| {
            spec.cluster_ip = "None".into();
            if !selector {
                spec.selector.clear();
            }
        })
    };
    let mut world = World::new();
    world.create(headless("pods", true));
    let pods = spec(&world, "pods");
    assert_eq!(
        (pods.cluster_ips, pods.ip_families, pods.ip_family_policy.as_deref()),
        (vec!["None".into()], vec!["IPv4".into()], Some("SingleStack"))
    );
    world.create(headless("hand", false));
    let selectorless = spec(&world, "hand");
    assert_eq!(
        (selectorless.ip_families, selectorless.ip_family_policy.as_deref()),
        (vec!["IPv4".to_owned(), "IPv6".into()], Some("RequireDualStack"))
    );
    // A headless Service that gains a selector keeps its families.
    world.update(headless("hand", true));
    assert_eq!(spec(&world, "hand").ip_families, ["IPv4", "IPv6"]);
    let policy = |policy: &str| service_with("dual", |spec| spec.ip_family_policy = Some(policy.into()));
    let expected = "Service \"dual\" is invalid: spec.ipFamilyPolicy: Invalid value: \"RequireDualStack\": this cluster is not configured for dual-stack services";
    assert_eq!(world.expect_rejection(create_command(policy("RequireDualStack"))), (Code::Invalid, expected.into()));
    world.create(policy("PreferDualStack"));
    assert_eq!(spec(&world, "dual").ip_families, ["IPv4"]);
    let (_, message) =
        world.expect_rejection(create_command(service_with("six", |spec| spec.ip_families = vec!["IPv6".into()])));
    assert_eq!(
        message,
        "Service \"six\" is invalid: spec.ipFamilies[0]: Invalid value: \"IPv6\": not configured on this cluster"
    );
}

#[test]
fn allocates_in_ipv6_only_cluster() {
    let mut world = World::with_ranges("fd00:1::/112", (30_000, 30_010));
    world.create(service("web"));
    let spec = spec(&world, "web");
    assert_eq!(spec.ip_families, ["IPv6"]);
    assert!(spec.cluster_ip.starts_with("fd00:1::"), "{}", spec.cluster_ip);
}

#[test]
fn cluster_ip_is_immutable() {
    let mut world = World::new();
    world.create(service("web"));
    let (code, message) = world.expect_rejection(update_command(with_address("web", "10.96.0.77")));
    assert_eq!(code, Code::Invalid);
    assert!(message.contains("may not change once set") || message.contains("immutable"), "{message}");
}

#[test]
fn finalizer_retains_address_until_removal() {
    let mut world = World::new();
    let mut with_finalizer = with_address("web", "10.96.0.10");
    with_finalizer.metadata.as_mut().unwrap().finalizers = vec!["example.com/hold".into()];
    world.create(with_finalizer);
    assert_eq!(world.delete(Kind::Service, "web"), WriteEffect::Terminating);
    assert_eq!(world.expect_rejection(create_command(with_address("b", "10.96.0.10"))).0, Code::Invalid);
    let removed = world
        .update(change_metadata(&world.get(Kind::Service, "web").unwrap(), |metadata| metadata.finalizers.clear()));
    assert_eq!(
        removed.metadata().revision,
        world.state().revision() - 1,
        "the Service is removed before its Endpoints"
    );
    world.create(with_address("b", "10.96.0.10"));
}

/// Returns a LoadBalancer Service with the external policy Local. A port of 0 is omitted.
fn local_balancer(name: &str, node_port: i32, health_port: i32, allocates: bool) -> Service {
    service_with(name, |spec| {
        spec.r#type = "LoadBalancer".into();
        spec.external_traffic_policy = "Local".into();
        spec.allocate_load_balancer_node_ports = Some(allocates);
        spec.ports[0].node_port = node_port;
        spec.health_check_node_port = health_port;
    })
}

#[test]
fn a_node_port_that_is_the_health_port_stays_only_in_services_from_before_the_upgrade() {
    let mut world = World::new();
    world.create(local_balancer("old", 30_001, 30_001, true));
    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version: crate::version::RECORDS_VERSION }));
    world
        .update(change_metadata(&world.get(Kind::Service, "old").unwrap(), |meta| meta.labels = labels(&[("a", "b")])));
    world.create(local_balancer("new", 30_002, 30_003, true));
    let conflicts = [
        create_command(local_balancer("other", 30_004, 30_004, true)),
        update_command(local_balancer("new", 30_003, 0, true)),
    ];
    for conflict in conflicts {
        let (_, message) = world.expect_rejection(conflict);
        assert!(message.contains("healthCheckNodePort"), "{message}");
    }
}

#[test]
fn an_omitted_node_port_is_released_without_automatic_allocation_only_after_the_upgrade() {
    for (mut world, expected) in [(World::new(), 30_001), (World::newest(), 0)] {
        world.create(local_balancer("web", 30_001, 0, true));
        world.update(local_balancer("web", 0, 0, false));
        assert_eq!(spec(&world, "web").ports[0].node_port, expected);
    }
}
