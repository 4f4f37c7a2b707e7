//! Tests that a node owns its addresses and its pod range.

use super::*;
use fairlead_proto::v1::HostReport;

fn node_up(node: &str, address: &str, pod_cidr: &str) -> command::Kind {
    let (addresses, uid) = (vec![address.into()], format!("uid-{node}"));
    command::Kind::NodeUp(NodeUp { node: node.into(), addresses, pod_cidr: pod_cidr.into(), uid, ..NodeUp::default() })
}

#[test]
fn pod_on_the_owning_node_takes_the_address_from_an_earlier_one() {
    for (address, is_upgraded_later) in [("192.168.0.2", false), ("10.244.2.7", false), ("192.168.0.2", true)] {
        let mut world = if is_upgraded_later { World::new() } else { World::newest() };
        world.run(node_up("n1", "192.168.0.1", "10.244.1.0/24"));
        world.run(node_up("n2", "192.168.0.2", "10.244.2.0/24"));
        for (node, name) in [("n1", "early"), ("n2", "web")] {
            world.create(service(name));
            world.create(pod_on(node, name, name, address));
        }
        assert_eq!(world.endpoints("web").is_empty(), is_upgraded_later);
        world.run(command::Kind::SetMachineVersion(SetMachineVersion { version: MACHINE_VERSION }));
        assert_eq!((world.endpoints("early").len(), world.endpoints("web").len()), (0, 1), "{address}");
    }
}

#[test]
fn node_gains_no_address_of_a_live_node_and_never_loses_its_own() {
    let mut world = World::newest();
    world.run(node_up("n1", "192.168.0.1", "10.244.1.0/24"));
    let taken = ["192.168.0.1", "::ffff:192.168.0.1", "10.244.1.7"].map(|address| (address, ""));
    for (address, pod_cidr) in taken.into_iter().chain([("10.0.0.2", "192.168.0.0/16")]) {
        let (code, message) = world.expect_rejection(node_up("n2", address, pod_cidr));
        assert!(code == Code::Conflict && message.contains("node \"n1\""), "{message}");
    }
    world.run(node_up("n2", "192.168.0.2", ""));
    let addresses = vec!["192.168.0.1".into(), "192.168.9.2".into()];
    world.run(report("n2", HostReport { addresses, ..HostReport::default() }));
    let listed: Vec<_> = world.node("n2").status.unwrap().addresses.into_iter().map(|entry| entry.address).collect();
    assert_eq!(listed, ["192.168.0.2", "192.168.9.2", "n2"]);
    world.expire("n1");
    for (node, address) in [("n3", "192.168.0.1"), ("n1", "192.168.0.1"), ("n4", "127.0.0.1"), ("n5", "127.0.0.1")] {
        assert_eq!(world.run(node_up(node, address, "")).outcome.rejection, None, "{node}");
    }
}

#[test]
fn node_with_a_long_name_stays_valid() {
    let (mut world, name) = (World::newest(), format!("{0}.{0}", "n".repeat(40)));
    world.run(node_up(&name, "192.168.0.1", ""));
    assert_eq!(fairlead_proto::convert::validate_create(&world.get(Kind::Node, &name).unwrap()), []);
}
