//! The pod network's settings and ranges.

use crate::derive::former_ranges;
use crate::pod_network::{held_ranges, settings};
use crate::version::MACHINE_VERSION;
use crate::{State, apply};
use fairlead_proto::internal::v1::{
    Command, Delete, Entry, InitCluster, NodeUp, ReportHost, SetMachineVersion, command,
};
use fairlead_proto::model::Key;
use fairlead_proto::model::pod_network::{of_node, parse_cidrs};
use fairlead_proto::v1::{ConfigurePodNetworkRequest, HostReport, Kind, PodNetworkReport, ReleasePodRangesRequest};
use proptest::prelude::*;

struct Cluster(State);

fn texts(list: &str) -> Vec<String> {
    list.split_whitespace().map(str::to_owned).collect()
}

impl Cluster {
    fn new(service_cidr: &str) -> Self {
        let mut cluster = Self(State::default());
        cluster.run(command::Kind::SetMachineVersion(SetMachineVersion { version: MACHINE_VERSION })).unwrap();
        let (cluster_id, service_cidr) = ("c".into(), service_cidr.into());
        let init = InitCluster {
            cluster_id,
            service_cidr,
            node_port_first: 30_000,
            node_port_last: 32_767,
            ..InitCluster::default()
        };
        cluster.run(command::Kind::InitCluster(init)).unwrap();
        cluster
    }

    fn run(&mut self, kind: command::Kind) -> Result<(), String> {
        let entry = Entry { at_ms: 1, command: Some(Command { kind: Some(kind) }), ..Entry::default() };
        apply(&mut self.0, entry).outcome.rejection.map_or(Ok(()), |rejection| Err(format!("{rejection:?}")))
    }

    fn join_with(&mut self, number: u8, pod_cidr: &str, report: Option<PodNetworkReport>) {
        let (node, addresses) = (format!("n{number}"), vec![format!("192.0.2.{number}")]);
        let up =
            NodeUp { node: node.clone(), addresses, pod_cidr: pod_cidr.into(), uid: "s".into(), ..NodeUp::default() };
        self.run(command::Kind::NodeUp(up)).unwrap();
        let report = Some(HostReport { pod_network: report, ..HostReport::default() });
        self.run(command::Kind::ReportHost(ReportHost { node, stream: "s".into(), report })).unwrap();
    }

    fn join(&mut self, number: u8, networks: &str) {
        self.join_with(number, "", Some(PodNetworkReport { networks: texts(networks), ..PodNetworkReport::default() }));
    }

    fn configure(&mut self, enabled: bool, cidrs: &str) -> Result<(), String> {
        let request =
            ConfigurePodNetworkRequest { enabled, cidrs: texts(cidrs), ..ConfigurePodNetworkRequest::default() };
        self.run(command::Kind::ConfigurePodNetwork(request))
    }

    fn delete(&mut self, number: u8) {
        let key = Some(Key::new(Kind::Node, "", format!("n{number}")).to_wire());
        let _ = self.run(command::Kind::Delete(Delete { key, ..Delete::default() }));
    }

    fn release(&mut self, number: u8) -> Result<(), String> {
        self.run(command::Kind::ReleasePodRanges(ReleasePodRangesRequest { node: format!("n{number}") }))
    }

    /// Returns the ranges that other nodes route to, or the problem.
    fn ranges(&self, number: u8) -> String {
        let network = of_node(self.0.node(&format!("n{number}")).unwrap()).unwrap_or_default();
        network.cidrs.join(" ") + &network.problem
    }

    fn spec(&self, number: u8) -> String {
        self.0.node(&format!("n{number}")).unwrap().spec.clone().unwrap_or_default().pod_cidrs.join(" ")
    }
}

#[test]
fn nothing_is_allocated_until_the_network_is_enabled() {
    let mut cluster = Cluster::new("10.96.0.0/12,fd00:96::/112");
    cluster.join(1, "");
    cluster.join_with(2, "", None);
    assert_eq!((cluster.ranges(1), cluster.spec(1)), Default::default());
    cluster.configure(true, "").unwrap();
    assert_eq!(cluster.spec(1), "10.244.0.0/24 fd00:244::/64");
    assert_eq!(cluster.spec(2), "", "an older agent gets no range");
    cluster.join_with(1, "", None);
    assert_eq!(cluster.ranges(1), cluster.spec(1), "a downgrade removes no route");
    cluster.configure(false, "").unwrap();
    assert_eq!((cluster.ranges(1).as_str(), cluster.spec(1).as_str()), ("", "10.244.0.0/24 fd00:244::/64"));
}

#[test]
fn a_host_without_ipv6_takes_part_with_ipv4() {
    let mut cluster = Cluster::new("10.96.0.0/12,fd00:96::/112");
    let without_ipv6 = Some(PodNetworkReport { ipv6_disabled: true, ..PodNetworkReport::default() });
    cluster.join_with(1, "", without_ipv6.clone());
    cluster.configure(true, "").unwrap();
    assert_eq!(cluster.spec(1), "10.244.0.0/24");
    cluster.join(1, "");
    assert_eq!(cluster.ranges(1), "10.244.0.0/24 fd00:244::/64");
    cluster.join_with(1, "", without_ipv6);
    cluster.join(2, "");
    assert_eq!([cluster.ranges(1), cluster.ranges(2)], ["10.244.0.0/24", "10.244.1.0/24 fd00:244:0:1::/64"]);
    cluster.configure(false, "").unwrap();
    cluster.configure(true, "fd00:244::/48").unwrap();
    assert!(cluster.ranges(1).contains("only IPv6"), "{}", cluster.ranges(1));
}

#[test]
fn ranges_avoid_the_networks_of_all_hosts() {
    let mut cluster = Cluster::new("10.96.0.0/12");
    cluster.join(1, "10.0.0.0/8");
    cluster.join(2, "10.244.0.0/23 10.244.2.128/25");
    cluster.configure(true, "").unwrap();
    assert_eq!(settings(&cluster.0).unwrap().cidrs, ["100.112.0.0/14"]);
    assert!(cluster.configure(true, "10.244.0.0/16").unwrap_err().contains("network disable"));
    cluster.configure(false, "").unwrap();
    cluster.configure(true, "10.244.0.0/16").unwrap();
    assert_eq!([cluster.ranges(1), cluster.spec(2)], ["10.244.3.0/24", "10.244.4.0/24"]);
    cluster.configure(true, "10.244.0.0/15 fd00:1::/56").unwrap();
    assert_eq!(cluster.spec(1), "10.244.3.0/24 fd00:1::/64");
}

#[test]
fn a_range_is_reused_only_after_its_release() {
    let mut cluster = Cluster::new("10.96.0.0/12");
    cluster.configure(true, "10.244.0.0/23").unwrap();
    (1..=2).for_each(|number| cluster.join(number, ""));
    assert!(cluster.release(1).unwrap_err().contains("in use"));
    cluster.delete(1);
    cluster.join(3, "");
    assert!(cluster.ranges(3).contains("no free range"));
    cluster.join(1, "");
    assert_eq!(cluster.spec(1), "10.244.0.0/24");
    cluster.delete(1);
    cluster.release(1).unwrap();
    assert_eq!(cluster.ranges(3), "10.244.0.0/24");
}

#[test]
fn containers_in_a_range_that_was_released_are_no_endpoints() {
    let mut cluster = Cluster::new("10.96.0.0/12");
    cluster.configure(true, "").unwrap();
    let with_bridge = || Some(PodNetworkReport { bridge_cidrs: texts("10.244.0.0/24"), ..PodNetworkReport::default() });
    let former = |cluster: &Cluster| former_ranges(cluster.0.node("n1").unwrap());
    cluster.join_with(1, "", with_bridge());
    assert_eq!(former(&cluster), []);
    cluster.delete(1);
    cluster.release(1).unwrap();
    cluster.join(2, "");
    cluster.join_with(1, "", with_bridge());
    assert_eq!((cluster.spec(1).as_str(), former(&cluster)), ("10.244.1.0/24", parse_cidrs(&texts("10.244.0.0/24"))));
}

#[test]
fn declared_ranges_and_existing_bridges_are_kept() {
    let mut cluster = Cluster::new("10.96.0.0/12");
    cluster.join_with(1, "10.244.0.0/24", Some(PodNetworkReport::default()));
    cluster.join_with(2, "172.30.0.0/24", Some(PodNetworkReport::default()));
    cluster.join(3, "");
    cluster.join_with(
        4,
        "",
        Some(PodNetworkReport { bridge_cidrs: texts("10.244.1.0/24"), ..PodNetworkReport::default() }),
    );
    cluster.configure(true, "10.244.0.0/16").unwrap();
    assert_eq!([1, 3, 4].map(|number| cluster.ranges(number)), ["10.244.0.0/24", "10.244.2.0/24", "10.244.1.0/24"]);
    assert!(cluster.ranges(2).contains("outside") && cluster.spec(2) == "172.30.0.0/24");
    cluster.join_with(5, "10.244.2.0/25", Some(PodNetworkReport::default()));
    assert!(cluster.ranges(5).contains("overlaps the range of node n3"));
}

#[test]
fn a_node_publishes_no_address_or_key_of_another() {
    let mut cluster = Cluster::new("10.96.0.0/12");
    cluster.configure(true, "").unwrap();
    let report =
        PodNetworkReport { subnets: texts("192.0.2.1/24"), public_key: vec![1; 32], ..PodNetworkReport::default() };
    (1..=2).for_each(|number| cluster.join_with(number, "", Some(report.clone())));
    let published = |name| of_node(cluster.0.node(name).unwrap()).unwrap().report.unwrap();
    assert_eq!([published("n1"), published("n2")], [report, PodNetworkReport::default()]);
}

#[test]
fn invalid_ranges_are_rejected() {
    let mut cluster = Cluster::new("10.96.0.0/12");
    for (cidrs, reason) in [
        ("10.244.0.1/16", "host bits"),
        ("10.244.0.0/25", "smaller"),
        ("fd00::/80", "smaller"),
        ("10.0.0.0/8", "Service range"),
        ("169.254.0.0/16", "reserved"),
        ("10.244.0.0/16 10.245.0.0/16", "different families"),
        ("pods", "IP network"),
    ] {
        assert!(cluster.configure(true, cidrs).unwrap_err().contains(reason), "{cidrs}");
    }
    assert!(settings(&cluster.0).is_none());
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::with_cases(64) })]
    #[test]
    fn no_two_nodes_hold_one_range(steps in proptest::collection::vec((0..8_u8, 1..7_u8, 0..6_u8), 1..60)) {
        let mut cluster = Cluster::new("10.96.0.0/12");
        for (step, node, third) in steps {
            let cidr = format!("10.244.{third}.0/24");
            match step {
                0 => cluster.join(node, &cidr),
                1 => cluster.join(node, ""),
                2 => cluster.join_with(node, &cidr, Some(PodNetworkReport::default())),
                3 => cluster.join_with(node, "", Some(PodNetworkReport { bridge_cidrs: vec![cidr], ..PodNetworkReport::default() })),
                4 => cluster.delete(node),
                5 => drop(cluster.release(node)),
                _ => drop(cluster.configure(third > 0, ["10.244.0.0/22", "10.244.4.0/23"][usize::from(third == 5)])),
            }
            let held: Vec<_> = held_ranges(&cluster.0).flat_map(|ranges| parse_cidrs(&ranges.cidrs)).collect();
            let routed: Vec<_> = cluster.0.nodes().filter_map(of_node).flat_map(|network| parse_cidrs(&network.cidrs)).collect();
            for ranges in [&held, &routed] {
                prop_assert!(ranges.iter().all(|range| ranges.iter().filter(|other| other.contains(range)).count() == 1));
            }
            prop_assert!(routed.iter().all(|range| held.contains(range)));
        }
    }
}
