//! Tests for Services and endpoints in a dual-stack cluster.

use super::*;
use crate::allocate::AddressError;
use crate::ranges::family_of;
use fairlead_proto::v1::PodIp;

fn spec(world: &World, name: &str) -> ServiceSpec {
    world.service(name).spec.expect("a spec")
}

fn with_policy(name: &str, policy: &str) -> Service {
    service_with(name, |spec| spec.ip_family_policy = Some(policy.into()))
}

fn strings(list: &[&str]) -> Vec<String> {
    list.iter().map(|item| (*item).to_owned()).collect()
}

fn is_free(world: &World, address: &str) -> bool {
    world.state().addresses().check(address.parse().unwrap()) != Err(AddressError::Taken)
}

/// Returns a ready pod with these addresses.
fn pod_at(name: &str, app: &str, addresses: &[&str]) -> Pod {
    let mut new_pod = pod(name, app, addresses[0]);
    new_pod.status.as_mut().unwrap().pod_ips = addresses.iter().map(|ip| PodIp { ip: (*ip).into() }).collect();
    new_pod
}

#[test]
fn assigns_requested_families() {
    for (policy, families, addresses, expected) in [
        (None, &[][..], &[][..], &["IPv4"][..]),
        (Some("SingleStack"), &["IPv6"], &[], &["IPv6"]),
        (Some("PreferDualStack"), &[], &[], &["IPv4", "IPv6"]),
        (Some("RequireDualStack"), &["IPv6"], &[], &["IPv6", "IPv4"]),
        (Some("RequireDualStack"), &["IPv6", "IPv4"], &[], &["IPv6", "IPv4"]),
        (None, &[], &["fd00:96::7"], &["IPv6"]),
        (Some("PreferDualStack"), &[], &["fd00:96::7"], &["IPv6", "IPv4"]),
        (Some("PreferDualStack"), &[], &["10.96.0.7", "fd00:96::7"], &["IPv4", "IPv6"]),
    ] {
        let mut world = World::dual_stack();
        world.create(service_with("web", |spec| {
            spec.ip_family_policy = policy.map(str::to_owned);
            spec.ip_families = strings(families);
            spec.cluster_ips = strings(addresses);
            spec.cluster_ip = addresses.first().copied().unwrap_or_default().into();
        }));
        let spec = spec(&world, "web");
        let allocated_families: Vec<&str> = spec.cluster_ips.iter().map(|ip| family_of(ip.parse().unwrap())).collect();
        assert_eq!(
            (&spec.ip_families[..], &allocated_families[..]),
            (&strings(expected)[..], expected),
            "{policy:?} {families:?}"
        );
        assert_eq!(spec.cluster_ips[..addresses.len()], strings(addresses));
        assert_eq!(spec.ip_family_policy.as_deref(), policy.or(Some("SingleStack")));
    }
}

#[test]
fn rejects_single_stack_with_two_families() {
    let mut world = World::dual_stack();
    let both = service_with("web", |spec| spec.ip_families = strings(&["IPv4", "IPv6"]));
    let expected = "Service \"web\" is invalid: spec.ipFamilyPolicy: Invalid value: \"SingleStack\": must be 'RequireDualStack' or 'PreferDualStack' when multiple IP families are specified";
    assert_eq!(world.expect_rejection(create_command(both)), (Code::Invalid, expected.into()));
}

#[test]
fn validates_explicit_address_against_range_of_its_family() {
    let mut world = World::dual_stack();
    let service_at = |name: &str, address: &str| {
        service_with(name, |spec| {
            spec.ip_family_policy = Some("PreferDualStack".into());
            spec.cluster_ip = "10.96.0.7".into();
            spec.cluster_ips = strings(&["10.96.0.7", address]);
        })
    };
    let (_, message) = world.expect_rejection(create_command(service_at("web", "fd00:97::7")));
    assert!(message.ends_with("The range of valid IPs is fd00:96::/112"), "{message}");
    assert!(is_free(&world, "10.96.0.7"), "a rejected Service must not allocate an address");
    world.create(service_at("web", "fd00:96::7"));
    let (_, message) =
        world.expect_rejection(create_command(service_with("b", |spec| spec.cluster_ip = "fd00:96::7".into())));
    assert!(message.ends_with("failed to allocate IP fd00:96::7: provided IP is already allocated"), "{message}");
}

#[test]
fn primary_address_matches_single_stack_allocation() {
    let (mut single_stack, mut dual_stack) = (World::new(), World::dual_stack());
    single_stack.create(service("web"));
    dual_stack.create(with_policy("web", "PreferDualStack"));
    assert_eq!(spec(&single_stack, "web").cluster_ip, spec(&dual_stack, "web").cluster_ip);
}

#[test]
fn policy_change_allocates_and_releases_second_address() {
    let mut world = World::dual_stack();
    world.create(service("web"));
    let single = spec(&world, "web");
    world.update(with_policy("web", "PreferDualStack"));
    let dual = spec(&world, "web");
    assert_eq!((&dual.cluster_ip, &dual.cluster_ips[0]), (&single.cluster_ip, &single.cluster_ip));
    assert_eq!((dual.ip_families, dual.cluster_ips.len()), (strings(&["IPv4", "IPv6"]), 2));
    // An update that omits the policy preserves it.
    world.update(service("web"));
    assert_eq!(spec(&world, "web").cluster_ips, dual.cluster_ips);
    // Downgrade both by read-modify-write, which sends the whole spec back, and by setting only the policy.
    for send_whole_spec in [true, false] {
        world.update(with_policy("web", "RequireDualStack"));
        let previous = spec(&world, "web");
        world.update(service_with("web", |spec| {
            if send_whole_spec {
                spec.clone_from(&previous);
            }
            spec.ip_family_policy = Some("SingleStack".into());
        }));
        assert_eq!(spec(&world, "web"), single);
        assert!(is_free(&world, &previous.cluster_ips[1]) && !is_free(&world, &single.cluster_ip));
    }
}

#[test]
fn primary_family_is_immutable() {
    let mut world = World::dual_stack();
    world.create(with_policy("web", "PreferDualStack"));
    for families in [&["IPv6"][..], &["IPv6", "IPv4"]] {
        let (code, message) =
            world.expect_rejection(update_command(service_with("web", |spec| spec.ip_families = strings(families))));
        assert_eq!(code, Code::Invalid);
        assert!(message.contains("expected an IPv6 value as indicated by `ipFamilies[0]`"), "{message}");
    }
}

#[test]
fn rejects_service_when_second_range_is_full() {
    let mut world = World::with_ranges("10.96.0.0/24,fd00:96::/127", (30_000, 30_001));
    world.create(with_policy("a", "RequireDualStack"));
    let rejection = world.run(create_command(with_policy("b", "RequireDualStack"))).outcome.rejection.unwrap();
    assert_eq!(rejection.code(), Code::Exhausted);
    assert!(rejection.causes[0].message.contains("fd00:96::/127"), "{rejection:?}");
    assert_eq!(world.state().addresses().allocated_count(), 2);
    world.create(service("b"));
}

#[test]
fn pod_has_one_endpoint_per_service_family() {
    let mut world = World::dual_stack();
    let service_with_families = |name: &str, families: &[&str]| {
        service_with(name, |spec| {
            spec.selector = labels(&[("app", "web")]);
            spec.ip_family_policy = (families.len() > 1).then(|| "RequireDualStack".into());
            spec.ip_families = strings(families);
        })
    };
    for (name, families) in [("four", &["IPv4"][..]), ("six", &["IPv6"]), ("both", &["IPv6", "IPv4"])] {
        world.create(service_with_families(name, families));
    }
    world.create(service_with("headless", |spec| {
        spec.selector = labels(&[("app", "web")]);
        spec.cluster_ip = "None".into();
        spec.ip_family_policy = Some("PreferDualStack".into());
    }));
    world.create(pod_at("a", "web", &["10.1.0.1", "fd00:1::1"]));
    world.create(pod_at("b", "web", &["10.1.0.2"]));
    let (ipv4, ipv6) = (["10.1.0.1:80/TCP", "10.1.0.2:80/TCP"], ["fd00:1::1:80/TCP"]);
    assert_eq!((world.endpoints("four"), world.endpoints("six")), (strings(&ipv4), strings(&ipv6)));
    for name in ["both", "headless"] {
        assert_eq!(world.endpoints(name), [ipv4.as_slice(), &ipv6].concat(), "{name}");
    }
    let record = world.get(Kind::Endpoints, "both").unwrap();
    assert_eq!(record.as_endpoints().unwrap().ip_families, ["IPv6", "IPv4"]);
    world.delete(Kind::Pod, "a");
    assert_eq!((world.endpoints("both"), world.endpoints("six")), (strings(&ipv4[1..]), Vec::new()));
}

#[test]
fn single_stack_uses_only_first_pod_address() {
    let mut world = World::newest();
    world.create(service("web"));
    world.create(pod_at("a", "web", &["10.1.0.1", "fd00:1::1"]));
    assert_eq!(world.endpoints("web"), ["10.1.0.1:80/TCP"]);
    assert_eq!(world.get(Kind::Endpoints, "web").unwrap().as_endpoints().unwrap().ip_families, [""; 0]);
}

#[test]
fn address_conflict_affects_only_its_family() {
    let mut world = World::dual_stack();
    world.create(with_policy("web", "RequireDualStack"));
    let pod_on_node = |node: &str, name: &str, addresses: &[&str]| {
        let mut new_pod = pod_at(name, "web", addresses);
        new_pod.spec.as_mut().unwrap().node_name = node.into();
        new_pod
    };
    for (node, address) in [("n1", "192.168.0.1"), ("n2", "192.168.0.2")] {
        world.node_up(node, address);
    }
    world.create(pod_on_node("n1", "first", &["10.88.0.2", "fd00:1::2"]));
    world.create(pod_on_node("n2", "second", &["10.88.0.3", "fd00:1::2"]));
    let all = ["10.88.0.2:80/TCP", "10.88.0.3:80/TCP", "fd00:1::2:80/TCP"];
    assert_eq!(world.endpoints("web"), all);
    let conditions = world.pod("second").status.unwrap().conditions;
    assert!(condition(&conditions, ADDRESS_CONFLICT).is_none());
    assert!(condition(&conditions, IPV6_CONFLICT).unwrap().message.contains("fd00:1::2"));
    world.delete(Kind::Node, "n1");
    assert!(condition(&world.pod("second").status.unwrap().conditions, IPV6_CONFLICT).is_none());
    assert_eq!(world.endpoints("web"), all[1..]);
}

#[test]
fn host_network_pod_gets_both_node_addresses() {
    let mut world = World::dual_stack();
    world.create(with_policy("web", "RequireDualStack"));
    world.run(command::Kind::NodeUp(NodeUp {
        node: "n1".into(),
        addresses: strings(&["192.168.0.1", "fd00:2::1"]),
        uid: "uid-n1".into(),
        ..NodeUp::default()
    }));
    let mut new_pod = pod_on("n1", "p", "web", "");
    new_pod.spec.as_mut().unwrap().host_network = true;
    world.create(new_pod);
    world.report("p", |pod| pod.pod_ip = "192.168.0.1".into());
    assert_eq!(world.endpoints("web"), ["192.168.0.1:80/TCP", "fd00:2::1:80/TCP"]);

    let mut published = pod_on("n1", "q", "web", "");
    published.spec.as_mut().unwrap().containers[0].ports =
        vec![fairlead_proto::v1::ContainerPort { host_port: 8080, ..container_port("", 80, "TCP") }];
    world.create(published);
    let has_ipv6 = |world: &World| world.endpoints("web").contains(&"fd00:2::1:8080/TCP".to_owned());
    world.report("q", |pod| pod.pod_ip = "192.168.0.1".into());
    assert!(!has_ipv6(&world), "a host port may be published in one family only");
    world.report("q", |pod| (pod.pod_ip, pod.dual_stack_host_ports) = ("192.168.0.1".into(), true));
    assert!(has_ipv6(&world));
}

#[test]
fn node_reports_pod_cidr_per_family() {
    let mut world = World::dual_stack();
    let node_up = |other: &str| {
        command::Kind::NodeUp(NodeUp {
            node: "n1".into(),
            addresses: strings(&["192.168.0.1"]),
            uid: "uid-n1".into(),
            pod_cidr: "10.244.1.0/24".into(),
            other_pod_cidr: other.into(),
            ..NodeUp::default()
        })
    };
    world.run(node_up(""));
    assert_eq!(world.node("n1").spec.unwrap().pod_cidrs, ["10.244.1.0/24"]);
    world.run(node_up("fd00:244:1::/64"));
    let node = world.node("n1");
    assert_eq!(node.spec.unwrap().pod_cidrs, ["10.244.1.0/24", "fd00:244:1::/64"]);
    let generation = node.metadata.unwrap().generation;
    world.run(node_up("fd00:244:1::/64"));
    assert_eq!(world.node("n1").metadata.unwrap().generation, generation, "nothing changed");
    assert!(world.run(node_up("fd00::/200")).outcome.rejection.is_some());
}
