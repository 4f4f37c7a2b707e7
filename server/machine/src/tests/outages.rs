//! Tests for the kinds of node outage and the transitions between them.

use super::*;
use fairlead_proto::internal::v1::NodeOutage::{AgentSilent, HostUnreachable, Lost, Shutdown};

/// Returns a cluster with node n1, the Service `web`, and its ready pod `a` on n1.
fn world_with_pod() -> World {
    let mut world = World::newest();
    world.node_up("n1", "192.168.0.1");
    world.create(service("web"));
    world.create(pod_on("n1", "a", "web", "10.1.0.1"));
    world
}

/// Returns the reasons of the node's and the pod's Ready conditions, and whether the endpoint is ready and lost.
fn observe(world: &World) -> String {
    let reason = |conditions: &[Condition]| condition(conditions, "Ready").unwrap().reason.clone();
    let (node, pod) = (world.node("n1").status.unwrap(), world.pod("a").status.unwrap());
    let record = world.get(Kind::Endpoints, "web").unwrap();
    let endpoint = &record.as_endpoints().unwrap().endpoints[0];
    format!("{}/{} ready={} lost={}", reason(&node.conditions), reason(&pod.conditions), endpoint.ready, endpoint.lost)
}

#[test]
fn outages_only_get_more_severe_until_the_agent_returns() {
    let outages = [
        (AgentSilent, 0, "AgentNotResponding/ ready=true lost=false"),
        (HostUnreachable, 1, "HostUnreachable/HostUnreachable ready=false lost=false"),
        (Shutdown, 1, "NodeShutdown/NodeShutdown ready=false lost=false"),
        (Lost, 2, "NodeStatusUnknown/NodeLost ready=false lost=true"),
    ];
    for (first, second) in outages.iter().flat_map(|first| outages.iter().map(move |second| (first, second))) {
        let mut world = world_with_pod();
        world.expire_with("n1", first.0, &[]);
        assert_eq!(observe(&world), first.2);
        let effect = world.expire_with("n1", second.0, &[]).outcome.effect();
        let expected = if second.1 > first.1 { second } else { first };
        assert_eq!(effect == WriteEffect::Configured, second.1 > first.1);
        assert_eq!((observe(&world).as_str(), world.state().outage("n1")), (expected.2, Some(expected.0)));

        let observed_lease = world.state().lease("n1").unwrap().epoch;
        world.node_up("n1", "192.168.0.1");
        world.report("a", |_| {});
        let late = ExpireNode { node: "n1".into(), observed_lease, ..ExpireNode::default() };
        assert_eq!(world.run(command::Kind::ExpireNode(late)).outcome.effect(), WriteEffect::Unchanged);
        assert_eq!((observe(&world).as_str(), world.state().outage("n1")), ("AgentReady/ ready=true lost=false", None));
    }
}

fn is_unreachable(world: &World) -> bool {
    world.get(Kind::Endpoints, "web").unwrap().as_endpoints().unwrap().endpoints[0].unreachable
}

#[test]
fn endpoint_is_unreachable_until_its_pod_is_reported_or_its_node_is_lost() {
    for (outage, expected) in [(AgentSilent, false), (HostUnreachable, true), (Shutdown, false), (Lost, false)] {
        let mut world = world_with_pod();
        world.expire_with("n1", outage, &[]);
        assert_eq!(is_unreachable(&world), expected, "{outage:?}");
        world.node_up("n1", "192.168.0.1");
        assert_eq!(is_unreachable(&world), expected, "{outage:?}");
        world.report("a", |report| (report.ready, report.reason) = (false, "ProbeFailed".into()));
        assert!(!is_unreachable(&world));
        world.expire_with("n1", HostUnreachable, &[]);
        assert!(!is_unreachable(&world), "it was not in service");
    }
    let mut world = world_with_pod();
    world.expire_with("n1", HostUnreachable, &[]);
    world.expire_with("n1", Lost, &[]);
    assert!(!is_unreachable(&world));
}

#[test]
fn endpoint_is_marked_as_unreachable_only_from_version_18() {
    let mut world = World::new();
    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version: 17 }));
    world.node_up("n1", "192.168.0.1");
    world.create(service("web"));
    world.create(pod_on("n1", "a", "web", "10.1.0.1"));
    world.expire_with("n1", HostUnreachable, &[]);
    assert!(!is_unreachable(&world));
    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version: 18 }));
    assert!(is_unreachable(&world));
}

#[test]
fn pod_that_failed_its_probe_keeps_its_reason() {
    let mut world = world_with_pod();
    world.report("a", |report| (report.ready, report.reason) = (false, "ProbeFailed".into()));
    world.expire_with("n1", HostUnreachable, &[]);
    world.expire_with("n1", Lost, &[]);
    assert_eq!(observe(&world), "NodeStatusUnknown/ProbeFailed ready=false lost=true");
}

#[test]
fn pods_can_be_created_and_deleted_while_the_agent_is_silent() {
    let mut world = world_with_pod();
    world.expire_with("n1", AgentSilent, &[]);
    world.create(pod_on("n1", "b", "web", "10.1.0.2"));
    assert_eq!(world.delete(Kind::Pod, "a"), WriteEffect::Deleted, "no agent could confirm the termination");
    assert_eq!(world.endpoints("web"), ["10.1.0.2:80/TCP"]);
    assert_eq!(world.report("b", |_| {}).outcome.rejection.unwrap().code(), Code::Conflict);
    world.expire_with("n1", Lost, &[]);
    assert_eq!(world.endpoints("web"), ["!10.1.0.2:80/TCP"]);
}

#[test]
fn reasons_of_outages_mean_nothing_before_version_10() {
    let mut world = World::new();
    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version: 9 }));
    world.node_up("n1", "192.168.0.1");
    world.create(service("web"));
    world.create(pod_on("n1", "a", "web", "10.1.0.1"));
    let mut node = world.node("n1");
    let ready = &mut node.status.as_mut().unwrap().conditions[0];
    (ready.status, ready.reason) = ("Unknown".into(), "HostUnreachable".into());
    world.run(status_command(node));
    assert_eq!(observe(&world), "HostUnreachable/ ready=true lost=true");
    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version: 10 }));
    assert_eq!(observe(&world), "HostUnreachable/ ready=true lost=false");
}

#[test]
fn failover_commands_require_version_10() {
    let mut world = World::new();
    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version: 9 }));
    world.node_up("n1", "192.168.0.1");
    let expire = ExpireNode { node: "n1".into(), ..ExpireNode::default() };
    let commands = [
        create_command(address_pool("lan", &["192.0.2.200"])),
        delete_command(Kind::AddressPool, "lan"),
        create_command(load_balancer("a", &[("fairlead.io/outlier-ejection", "false")], |_| {})),
        create_command(Service { assignments: vec![Default::default()], ..service("b") }),
        report("n1", announcing(&[])),
        command::Kind::ExpireNode(ExpireNode { outage: Shutdown.into(), ..expire.clone() }),
        command::Kind::ExpireNode(ExpireNode { witnesses: vec!["n2".into()], ..expire }),
    ];
    for command in commands.clone() {
        assert_eq!(world.expect_rejection(command).0, Code::Unsupported);
    }
    world.run(command::Kind::SetMachineVersion(SetMachineVersion { version: 10 }));
    for command in commands {
        assert_eq!(world.run(command).outcome.rejection, None);
    }
    assert!(world.state().failover_support("n1").unwrap().host_checks);
}

#[test]
fn lists_tcp_endpoints_in_service_from_different_pods_first() {
    let mut world = World::newest();
    world.node_up("n1", "192.168.0.1");
    let udp = ServicePort { protocol: "UDP".into(), ..port("c", 53) };
    world.create(service_with("web", |spec| spec.ports = vec![port("a", 80), port("b", 81), udp]));
    for (name, app, address) in
        [("a", "web", "10.1.0.1"), ("b", "web", "10.1.0.2"), ("c", "web", "10.1.0.3"), ("d", "x", "10.1.0.4")]
    {
        world.create(pod_on("n1", name, app, address));
    }
    world.report("c", |report| report.ready = false);
    let list =
        |limit| world.state().tcp_endpoints_on_node("n1", limit).iter().map(ToString::to_string).collect::<Vec<_>>();
    assert_eq!(list(8), ["10.1.0.1:80", "10.1.0.2:80", "10.1.0.1:81", "10.1.0.2:81"]);
    assert_eq!(list(2), ["10.1.0.1:80", "10.1.0.2:80"]);
    assert!(list(0).is_empty());
}
