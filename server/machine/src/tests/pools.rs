//! Tests for AddressPools and the assignment of their addresses.

use super::*;
use fairlead_proto::internal::v1::{Member, SetMember};
use fairlead_proto::model::annotations::{ADDRESS_POOL, ALLOW_SHARED_IP, LOAD_BALANCER_IPS};

fn world_with_pool(addresses: &str) -> World {
    let mut world = World::dual_stack();
    world.create(address_pool("lan", &[addresses]));
    world
}

fn plain(name: &str) -> Service {
    load_balancer(name, &[], |_| {})
}

fn sharing(name: &str, key: &str, number: i32) -> Service {
    load_balancer(name, &[(ALLOW_SHARED_IP, key)], |spec| spec.ports = vec![port("", number)])
}

fn ingress(world: &World, name: &str) -> String {
    let ingress = world.service(name).status.and_then(|status| status.load_balancer).unwrap_or_default().ingress;
    ingress.into_iter().map(|entry| entry.ip).collect::<Vec<_>>().join(",")
}

/// Returns the AddressAssigned condition as `reason: message`, or an empty string.
fn assigned(world: &World, name: &str) -> String {
    let conditions = world.service(name).status.unwrap_or_default().conditions;
    condition(&conditions, "AddressAssigned")
        .map(|found| format!("{}: {}", found.reason, found.message))
        .unwrap_or_default()
}

fn counts(world: &World, pool: &str) -> (i64, i64) {
    let status = world.state().address_pool(pool).unwrap().status.as_ref().unwrap();
    (status.assigned, status.available)
}

#[test]
fn service_gets_its_address_in_the_entry_that_creates_it() {
    let mut world = world_with_pool("192.0.2.200-192.0.2.210");
    let created = world.create(plain("a"));
    assert_eq!(Some(created), world.get(Kind::Service, "a"), "the response is the stored Service");
    assert_eq!(assigned(&world, "a"), "Assigned: 192.0.2.200 from pool lan");
    world.create(plain("b"));
    assert_eq!((ingress(&world, "b").as_str(), counts(&world, "lan")), ("192.0.2.201", (2, 9)));
    for unchanged in
        [update_command(plain("a")), update_command(world.service("a")), status_command(world.service("a"))]
    {
        assert_eq!(world.run(unchanged).outcome.effect(), WriteEffect::Unchanged);
    }
}

#[test]
fn services_without_a_matching_pool_are_not_touched() {
    let mut world = World::dual_stack();
    world.create(plain("a"));
    let before = world.service("a");
    world.create(address_pool_with("manual", &["192.0.2.1"], |spec| spec.auto_assign = Some(false)));
    world.create(address_pool_with("class", &["192.0.2.2"], |spec| spec.load_balancer_class = "x".into()));
    world.create(address_pool("v6", &["2001:db8::1"]));
    assert_eq!(world.service("a"), before);
    world.create(load_balancer("b", &[(ADDRESS_POOL, "manual")], |_| {}));
    world.create(load_balancer("c", &[], |spec| spec.load_balancer_class = Some("x".into())));
    world.create(load_balancer("d", &[], |spec| spec.load_balancer_class = Some("y".into())));
    assert_eq!(["b", "c", "d"].map(|name| ingress(&world, name)), ["192.0.2.1", "192.0.2.2", ""]);
    assert_eq!(assigned(&world, "d"), "");
    world.create(address_pool("lan", &["192.0.2.3-192.0.2.4"]));
    assert_eq!(ingress(&world, "a"), "192.0.2.3");
    let label = labels(&[("service.kubernetes.io/service-proxy-name", "other")]);
    world.update(change_metadata(&world.get(Kind::Service, "a").unwrap(), |metadata| metadata.labels = label));
    assert_eq!((ingress(&world, "a").as_str(), counts(&world, "lan")), ("", (0, 2)));
}

#[test]
fn oldest_pending_service_gets_the_next_free_address() {
    let mut world = world_with_pool("192.0.2.200");
    for name in ["d", "c", "b", "a"] {
        world.create(plain(name));
    }
    assert!(assigned(&world, "c").starts_with("PoolExhausted: pool lan has no free IPv4 address"));
    world.delete(Kind::Service, "d");
    assert_eq!(ingress(&world, "c"), "192.0.2.200");
    world.update(service("c"));
    assert_eq!([ingress(&world, "c"), assigned(&world, "c"), ingress(&world, "b")], ["", "", "192.0.2.200"]);
    world.update(address_pool("lan", &["192.0.2.200-192.0.2.201"]));
    assert_eq!(ingress(&world, "a"), "192.0.2.201");
}

#[test]
fn requested_address_is_assigned_or_explained() {
    let mut world = world_with_pool("192.0.2.200-192.0.2.210");
    let requesting = |name: &str, ip: &str| load_balancer(name, &[], |spec| spec.load_balancer_ip = ip.into());
    world.create(requesting("a", "192.0.2.205"));
    world.create(load_balancer("b", &[(LOAD_BALANCER_IPS, "192.0.2.205")], |_| {}));
    world.create(requesting("c", "198.51.100.1"));
    world.create(requesting("d", "2001:db8::1"));
    world.create(load_balancer("e", &[(ADDRESS_POOL, "wan")], |_| {}));
    assert!(assigned(&world, "b").starts_with("AddressUnavailable: 192.0.2.205 is assigned to Service a;"));
    assert_eq!(assigned(&world, "c"), "NoMatchingPool: 198.51.100.1 is in no pool");
    assert!(assigned(&world, "d").ends_with("spec.ipFamilies does not include IPv6"));
    assert_eq!(assigned(&world, "e"), "NoMatchingPool: pool wan does not exist");
    world.update(requesting("a", "192.0.2.206"));
    assert_eq!(["a", "b", "c"].map(|name| ingress(&world, name)), ["192.0.2.206", "192.0.2.205", ""]);
    world.update(plain("a"));
    assert_eq!(ingress(&world, "a"), "192.0.2.206", "dropping the request keeps the address");
}

#[test]
fn service_keeps_its_address_until_it_gets_the_requested_one() {
    let mut world = world_with_pool("192.0.2.200-192.0.2.210");
    let requesting = |name: &str, ip: &str| load_balancer(name, &[], |spec| spec.load_balancer_ip = ip.into());
    world.create(plain("a"));
    world.create(plain("b"));
    let in_missing_pool = load_balancer("a", &[(ADDRESS_POOL, "wan")], |_| {});
    for mistaken in [requesting("a", "192.0.20.205"), in_missing_pool, requesting("a", "192.0.2.201")] {
        world.update(mistaken);
        assert_eq!(ingress(&world, "a"), "192.0.2.200");
        assert!(assigned(&world, "a").ends_with("the Service keeps 192.0.2.200 meanwhile"));
    }
    world.update(requesting("b", "192.0.2.205"));
    assert_eq!(["a", "b"].map(|name| ingress(&world, name)), ["192.0.2.201", "192.0.2.205"]);

    world.update(requesting("a", "192.0.2.205"));
    world.update(requesting("b", "192.0.2.201"));
    assert_eq!(["a", "b"].map(|name| ingress(&world, name)), ["192.0.2.205", "192.0.2.201"], "an exchange");
}

#[test]
fn address_is_shared_only_within_a_group_and_on_distinct_ports() {
    let mut world = world_with_pool("192.0.2.200");
    for service in [sharing("a", "k", 80), sharing("b", "k", 81), sharing("c", "k", 80), sharing("d", "l", 82)] {
        world.create(service);
    }
    assert_eq!(["a", "b", "c", "d"].map(|name| ingress(&world, name)), ["192.0.2.200", "192.0.2.200", "", ""]);
    world.create(namespace("x"));
    let mut stranger = load_balancer("e", &[(ALLOW_SHARED_IP, "k"), (LOAD_BALANCER_IPS, "192.0.2.200")], |_| {});
    stranger.metadata.as_mut().unwrap().namespace = "x".into();
    let status = world.create(stranger).as_service().unwrap().status.clone().unwrap();
    assert_eq!(status.conditions[0].message, "192.0.2.200 is assigned to a Service in another namespace");
    // A pending Service takes the port that another frees.
    world.update(sharing("a", "k", 83));
    assert_eq!(["a", "b", "c"].map(|name| ingress(&world, name)), ["192.0.2.200"; 3]);
    assert_eq!(counts(&world, "lan"), (1, 0));
}

#[test]
fn change_that_collides_on_a_shared_address_is_refused() {
    let mut world = world_with_pool("192.0.2.200-192.0.2.201");
    world.create(sharing("a", "k", 80));
    world.create(sharing("b", "k", 81));
    let requesting = |address: &str| {
        load_balancer("a", &[(ALLOW_SHARED_IP, "k"), (LOAD_BALANCER_IPS, address)], |spec| {
            spec.ports = vec![port("", 81)]
        })
    };
    for colliding in [sharing("a", "k", 81), requesting("192.0.2.200"), requesting("198.51.100.1")] {
        let (_, message) = world.expect_rejection(update_command(colliding));
        assert!(message.contains("Service b uses 81/TCP on the shared address 192.0.2.200"), "{message}");
        assert_eq!(["a", "b"].map(|name| ingress(&world, name)), ["192.0.2.200"; 2]);
    }
    world.update(requesting("192.0.2.201"));
    assert_eq!(["a", "b"].map(|name| ingress(&world, name)), ["192.0.2.201", "192.0.2.200"]);
}

#[test]
fn dual_stack_service_gets_each_family_when_it_is_available() {
    let mut world = world_with_pool("192.0.2.200/31");
    let with_policy =
        |name: &str, policy: &str| load_balancer(name, &[], |spec| spec.ip_family_policy = Some(policy.into()));
    world.create(with_policy("a", "PreferDualStack"));
    world.create(with_policy("b", "RequireDualStack"));
    assert_eq!(assigned(&world, "a"), "Assigned: 192.0.2.200 from pool lan");
    assert_eq!(assigned(&world, "b"), "NoMatchingPool: no pool assigns IPv6 addresses automatically");
    world.create(address_pool("v6", &["2001:db8::/32"]));
    assert_eq!(["a", "b"].map(|name| ingress(&world, name)), ["192.0.2.200,2001:db8::1", "192.0.2.201,2001:db8::2"]);
    assert_eq!(counts(&world, "v6"), (2, i32::MAX.into()));
}

#[test]
fn addresses_used_by_others_are_skipped() {
    let mut world = world_with_pool("192.0.2.200-192.0.2.203");
    world.create(service_with("external", |spec| spec.external_ips = vec!["192.0.2.200".into()]));
    world.create(with_ingress(plain("manual"), &["192.0.2.201"]));
    world.node_up("n1", "192.0.2.202");
    world.create(plain("a"));
    world.create(plain("b"));
    assert_eq!(["manual", "a", "b"].map(|name| ingress(&world, name)), ["192.0.2.201", "192.0.2.203", ""]);
    assert_eq!(assigned(&world, "manual"), "");
    world.update(address_pool("lan", &["192.0.2.200-192.0.2.203"]));
    world.node_up("n1", "192.0.2.203");
    assert_eq!(["a", "b"].map(|name| ingress(&world, name)), ["192.0.2.203", "192.0.2.202"]);
}

#[test]
fn client_can_add_ingress_but_cannot_forge_or_drop_assignments() {
    let mut world = world_with_pool("192.0.2.200");
    world.create(plain("a"));
    let stored = world.service("a");
    assert_eq!(world.run(status_command(plain("a"))).outcome.effect(), WriteEffect::Unchanged);
    world.run(status_command(with_ingress(plain("a"), &["198.51.100.1"])));
    assert_eq!(ingress(&world, "a"), "192.0.2.200,198.51.100.1");
    let forged = Service { assignments: stored.assignments, ..plain("b") };
    for command in [create_command(forged.clone()), update_command(forged.clone()), status_command(forged)] {
        assert_eq!(world.run(command).outcome.rejection, None);
        assert_eq!(world.service("b").assignments, []);
    }
    world.run(status_command(with_ingress(plain("b"), &["198.51.100.2"])));
    world.delete(Kind::Service, "a");
    assert_eq!([ingress(&world, "b"), assigned(&world, "b")], ["198.51.100.2", ""]);
}

#[test]
fn exported_service_gets_its_address_back_if_it_is_free() {
    let mut world = world_with_pool("192.0.2.200-192.0.2.210");
    world.create(plain("a"));
    world.create(plain("b"));
    let exported = |name: &str| Service { status: world.service("b").status, ..plain(name) };
    let (first, second) = (exported("c"), exported("d"));
    world.delete(Kind::Service, "a");
    world.delete(Kind::Service, "b");
    world.create(first);
    world.create(second);
    assert_eq!(assigned(&world, "c"), "Assigned: 192.0.2.201 from pool lan");
    assert_eq!(ingress(&world, "d"), "192.0.2.200");
}

#[test]
fn refuses_pools_that_conflict_with_the_cluster() {
    let mut world = world_with_pool("192.0.2.200-192.0.2.210");
    world.create(address_pool("wan", &["192.0.2.100"]));
    world.node_up("n1", "192.0.2.1");
    let member = Member { id: 1, name: "m".into(), peer_address: "192.0.2.2:7452".into(), ..Member::default() };
    world.run(command::Kind::SetMember(SetMember { member: Some(member), join: false }));
    world.create(plain("a"));
    for (name, addresses, detail) in [
        ("x", "192.0.2.210-192.0.2.220", r#"overlaps 192.0.2.200-192.0.2.210 of pool "lan""#),
        ("lan", "192.0.2.50-192.0.2.220", r#"overlaps 192.0.2.100 of pool "wan""#),
        ("x", "10.0.0.0/8", "overlaps the Service range 10.96.0.0/12"),
        ("x", "fd00:96::5", "overlaps the Service range fd00:96::/112"),
        ("x", "192.0.2.1", r#"includes 192.0.2.1, the address of node "n1""#),
        ("x", "192.0.2.2/31", r#"includes 192.0.2.2, the address of server "m""#),
        ("x", "nonsense", "must be an IP address"),
        ("lan", "192.0.2.201-192.0.2.210", "must still include 192.0.2.200, which is assigned to Service default/a"),
    ] {
        let (code, message) = world.expect_rejection(put_with(address_pool(name, &[addresses]).into(), None));
        assert!(code == Code::Invalid && message.contains(detail), "{message}");
    }
    let other_class = address_pool_with("lan", &["192.0.2.200"], |spec| spec.load_balancer_class = "x".into());
    assert!(world.expect_rejection(update_command(other_class)).1.contains("spec.loadBalancerClass"));
    assert_eq!(world.expect_rejection(status_command(address_pool("lan", &[]))).0, Code::Invalid);
    let (code, message) = world.expect_rejection(delete_command(Kind::AddressPool, "lan"));
    assert!(code == Code::Forbidden && message.contains("Service default/a"), "{message}");
    world.update(load_balancer("a", &[(ADDRESS_POOL, "wan")], |_| {}));
    assert_eq!(world.delete(Kind::AddressPool, "lan"), WriteEffect::Deleted);
}

#[test]
fn deleting_the_last_pool_removes_its_conditions() {
    let mut world = world_with_pool("192.0.2.200");
    world.create(load_balancer("a", &[(LOAD_BALANCER_IPS, "192.0.2.1")], |_| {}));
    assert_ne!(assigned(&world, "a"), "");
    world.delete(Kind::AddressPool, "lan");
    assert_eq!(assigned(&world, "a"), "");
}
