//! Tests the path probes with whole agents and real packets. The test relays between the agents as a server would.

use crate::common::mock_server::{AgentStream, start_server};
use crate::common::{endpoint, full_delta, guest_kernel, service};
use crate::kernel_announce::lan::Lan;
use fairlead_agent::{Config, Mode, RunOptions};
use fairlead_proto::model::assignment;
use fairlead_proto::v1::agent_message::Kind;
use fairlead_proto::v1::server_message::Kind as ToAgent;
use fairlead_proto::v1::{
    AddressAssignment, AddressObservation, DataplaneQuery, HostCondition, HostConditionState as State, NodeDelta,
    NodeItem, PathAnswer, PathOutcome, PathQuery, PathReport, ServiceItem, ViewConfirmed,
};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{Ipv6Addr, TcpListener};
use std::time::{Duration, Instant};
use tokio_util::sync::{CancellationToken, DropGuard};

const NODES: [&str; 2] = ["n1", "n2"];
const ADDRESSES: [&str; 2] = ["192.0.2.200", "2001:db8::200"];
/// The paths that n2 tests: its ClusterIPs, and the NodePorts and LoadBalancer addresses of n1.
const CLUSTER_IPS: [&str; 2] = ["10.96.0.10:80", "[fd00:96::10]:80"];
const NODE_PORTS: [&str; 2] = ["192.0.2.1:30080", "[2001:db8::1]:30080"];
const BALANCED: [&str; 2] = ["192.0.2.200:80", "[2001:db8::200]:80"];

/// The Service `web`, owned by n1, with an endpoint at port 9090 of each node.
fn view(revision: u64, successors: &[&str], edit: impl FnOnce(&mut ServiceItem)) -> NodeDelta {
    let assigned = ADDRESSES.map(|ip| AddressAssignment {
        ip: ip.into(),
        nodes: vec!["n1".into()],
        successors: successors.iter().map(ToString::to_string).collect(),
        generation: 1,
        ..AddressAssignment::default()
    });
    let mut item = ServiceItem {
        r#type: "LoadBalancer".into(),
        cluster_ips: vec!["10.96.0.10".into(), "fd00:96::10".into()],
        load_balancer_ips: ADDRESSES.map(String::from).into(),
        annotations: [(assignment::ITEM_KEY.to_owned(), assignment::encode(&assigned))].into(),
        ..service("web", "", &["http:80:30080/TCP"])
    };
    edit(&mut item);
    let nodes =
        NODES.map(|name| NodeItem { name: name.into(), addresses: addresses(name).into(), ..Default::default() });
    let endpoints = NODES.iter().flat_map(|name| addresses(name).map(|ip| endpoint(&ip, name, &["http:9090/TCP"])));
    NodeDelta { upsert_nodes: nodes.into(), ..full_delta(revision, &[(item, endpoints.collect())]) }
}

fn addresses(node: &str) -> [String; 2] {
    [format!("192.0.2.{}", &node[1..]), format!("2001:db8::{}", &node[1..])]
}

/// Two agents, and what they have told their server.
struct Cluster {
    streams: Vec<AgentStream>,
    conditions: [Option<HostCondition>; 2],
    answer: Option<PathAnswer>,
    taken_over: BTreeSet<String>,
    /// The endpoints. Nothing accepts their connections.
    listeners: Vec<TcpListener>,
    _agents: Vec<(DropGuard, tempfile::TempDir)>,
}

impl Cluster {
    async fn start(lan: &Lan, mode: Mode, view: NodeDelta, probe_paths: [bool; 2]) -> Self {
        let (mut streams, mut agents, mut listeners) = (Vec::new(), Vec::new(), Vec::new());
        for (name, probe_paths) in NODES.into_iter().zip(probe_paths) {
            // The scripted server names no Service range, so the agent adds no route for it.
            lan.run(name, "ip route add default via 192.0.2.3");
            lan.run(name, "ip route add default via 2001:db8::3");
            listeners.push(lan.inside(name, || TcpListener::bind((Ipv6Addr::UNSPECIFIED, 9090)).unwrap()));
            let ((server, mut accepted), state) = (start_server().await, tempfile::tempdir().unwrap());
            let [node_ip, other_node_ip] = addresses(name).map(|ip| ip.parse().ok());
            let config = Config {
                node_name: name.into(),
                servers: vec![server],
                mode,
                state_dir: state.path().to_owned(),
                node_ip,
                other_node_ip,
                netns: Some(lan.path(name)),
                ..Config::default()
            };
            let (mut options, cancel) = (RunOptions::default(), CancellationToken::new());
            options.probe_paths = probe_paths;
            tokio::spawn(fairlead_agent::run_with(config, options, cancel.clone()));
            let stream = accepted.recv().await.unwrap();
            stream.send_welcome().await;
            stream.send_delta(view.clone()).await;
            streams.push(stream);
            agents.push((cancel.drop_guard(), state));
        }
        let (conditions, taken_over) = Default::default();
        Self { streams, conditions, answer: None, taken_over, listeners, _agents: agents }
    }

    /// Serves the agents until `is_done`.
    async fn until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) {
        let started = Instant::now();
        while !is_done(self) {
            assert!(started.elapsed() < Duration::from_secs(60), "{what}: {:?}", self.conditions);
            tokio::time::sleep(Duration::from_millis(20)).await;
            for node in 0..2 {
                while let Ok(message) = self.streams[node].inbound.try_recv() {
                    self.handle(node, message).await;
                }
            }
        }
        println!("{what}: {:?}", started.elapsed());
    }

    async fn handle(&mut self, node: usize, message: Kind) {
        match message {
            Kind::ConfirmView(asked) => {
                self.streams[node].send(ToAgent::ViewConfirmed(ViewConfirmed { id: asked.id })).await;
            }
            Kind::Host(host) => {
                self.conditions[node] =
                    host.conditions.into_iter().find(|found| found.r#type == "ServicePathAvailable");
            }
            Kind::Path(report) => {
                assert_eq!(report.node, NODES[1 - node]);
                let path_report = Some(PathReport { observer: NODES[node].into(), ..report });
                let query = DataplaneQuery { path_report, ..DataplaneQuery::default() };
                self.streams[1 - node].send(ToAgent::DataplaneQuery(query)).await;
            }
            Kind::Addresses(reports) => {
                let taken =
                    reports.addresses.into_iter().filter(|it| it.observation() == AddressObservation::TakenOver);
                self.taken_over.extend(taken.map(|report| report.ip));
            }
            Kind::Dataplane(answer) if answer.paths.is_some() => self.answer = answer.paths,
            _ => {}
        }
    }

    async fn until_states(&mut self, states: [State; 2]) {
        let are_reached = |cluster: &Self| {
            cluster.conditions.each_ref().map(|found| found.as_ref().map(HostCondition::state)) == states.map(Some)
        };
        self.until(&format!("the conditions are {states:?}"), are_reached).await;
    }

    /// Queries n2 until exactly the paths in `expected` have `outcome` and a message with `text`, and the others pass.
    async fn expect(&mut self, expected: &[&str], outcome: PathOutcome, text: &str) {
        let started = Instant::now();
        loop {
            let paths = Some(PathQuery { services: vec!["default/web".into()], peers: vec!["n1".into()] });
            let query = DataplaneQuery { query_id: 1, paths, ..DataplaneQuery::default() };
            self.streams[1].send(ToAgent::DataplaneQuery(query)).await;
            self.until("n2 answers", |cluster| cluster.answer.is_some()).await;
            let results = self.answer.take().unwrap().results;
            let tested: BTreeSet<&str> = results.iter().map(|result| &*result.address).collect();
            assert_eq!(tested, BTreeSet::from_iter([CLUSTER_IPS, NODE_PORTS, BALANCED].concat()));
            let is_right = results.iter().all(|result| match expected.contains(&&*result.address) {
                true => result.outcome() == outcome && result.message.contains(text),
                false => result.outcome() == PathOutcome::Passed,
            });
            if is_right {
                return;
            }
            assert!(started.elapsed() < Duration::from_secs(120), "{results:#?}");
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }

    async fn expect_all_to_pass(&mut self) {
        self.expect(&[], PathOutcome::Passed, "").await;
        self.until_states([State::Ok; 2]).await;
    }
}

/// Drops packets as they arrive at a node, where no part of the agent looks for a cause.
fn drop_on_arrival(lan: &Lan, node: &str, selector: &str) {
    let chain = "chain in { type filter hook ingress device eth0 priority 0; }";
    lan.run(node, &format!("nft table netdev fault {{ {chain}; }}"));
    lan.run(node, &format!("nft add rule netdev fault in {selector} drop"));
}

fn repair(lan: &Lan, node: &str) {
    lan.run(node, "nft delete table netdev fault");
}

async fn check_unknown_cause(lan: &Lan, mode: Mode) {
    let mut cluster = Cluster::start(lan, mode, view(1, &[], |_| ()), [true; 2]).await;
    cluster.expect_all_to_pass().await;
    let route = |verb| {
        for family in ["-4", "-6"] {
            lan.run("n1", &format!("ip {family} rule {verb} iif eth0 ipproto tcp dport 9090 blackhole"));
        }
    };
    // The node still serves its own endpoint, so only half of the SYNs are lost, and most retries succeed.
    route("add");
    cluster.expect(&[NODE_PORTS, BALANCED].concat(), PathOutcome::PathFailed, "some connections").await;
    cluster.until_states([State::Failing, State::Ok]).await;
    let condition = cluster.conditions[0].clone().unwrap();
    assert!(condition.message.starts_with("from node n2 to ") && !condition.fix.is_empty(), "{condition:?}");
    assert_eq!(condition.services, ["default/web"]);
    route("del");
    cluster.until_states([State::Ok; 2]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn finds_a_node_that_cannot_forward_with_nftables() {
    check_unknown_cause(&Lan::build("pn"), Mode::Nftables).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn finds_a_node_that_cannot_forward_with_iptables() {
    check_unknown_cause(&Lan::build("pi"), Mode::Iptables).await;
}

#[test]
fn finds_a_blocked_node_with_ipvs() {
    let check = async {
        let lan = Lan::build("pv");
        let mut cluster = Cluster::start(&lan, Mode::Ipvs, view(1, &[], |_| ()), [true; 2]).await;
        cluster.expect_all_to_pass().await;
        for program in ["iptables", "ip6tables"] {
            lan.run("n1", &format!("{program} -t mangle -I PREROUTING -i eth0 -p tcp --dport 80 -j DROP"));
        }
        cluster.expect(&BALANCED, PathOutcome::PathFailed, "connections time out").await;
        cluster.until_states([State::Failing, State::Ok]).await;
    };
    guest_kernel::run_in_guest(900, || tokio::runtime::Runtime::new().unwrap().block_on(check));
}

#[tokio::test(flavor = "multi_thread")]
async fn backends_see_no_probe_and_results_name_the_fault() {
    let lan = Lan::build("pf");
    let no_ejection = |item: &mut ServiceItem| {
        item.annotations.insert("fairlead.io/outlier-ejection".into(), "false".into());
    };
    let mut cluster = Cluster::start(&lan, Mode::Nftables, view(1, &[], no_ejection), [true; 2]).await;
    cluster.expect_all_to_pass().await;
    for (node, listener) in NODES.into_iter().zip(&cluster.listeners) {
        listener.set_nonblocking(true).unwrap();
        assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock, "{node}");
    }

    lan.run("n2", "nft table inet fault { chain out { type filter hook output priority -300; tcp dport 80 drop; }; }");
    cluster.expect(&CLUSTER_IPS, PathOutcome::PathFailed, "although the endpoints accept").await;
    cluster.until_states([State::Ok, State::Failing]).await;
    lan.run("n2", "nft delete table inet fault");
    cluster.until_states([State::Ok; 2]).await;

    // A probe for the node's own endpoint has to get as far as a client's SYN, as past a reverse-path filter.
    let late_drop = "type filter hook prerouting priority 10; ct status dnat ct direction original drop;";
    lan.run("n1", &format!("nft table inet fault {{ chain in {{ {late_drop} }}; }}"));
    cluster.expect(&[NODE_PORTS, BALANCED].concat(), PathOutcome::PathFailed, "connections time out").await;
    lan.run("n1", "nft delete table inet fault");
    cluster.until_states([State::Ok; 2]).await;

    drop_on_arrival(&lan, "n1", "arp daddr ip 192.0.2.200");
    cluster.expect(&BALANCED[..1], PathOutcome::PathFailed, "no host answers").await;
    repair(&lan, "n1");
    lan.run("client", "ip address add 2001:db8::200/64 dev eth0 nodad");
    cluster.expect(&BALANCED[1..], PathOutcome::PathFailed, "two hosts answer").await;
    lan.run("client", "ip address del 2001:db8::200/64 dev eth0");

    let all = [CLUSTER_IPS, NODE_PORTS, BALANCED].concat();
    while cluster.listeners.pop().is_some() {
        cluster.expect(&all, PathOutcome::EndpointsFailed, "are refused").await;
    }
    cluster.until_states([State::Ok; 2]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn finds_an_mtu_black_hole_only_where_connections_would_meet_it() {
    let lan = Lan::build("pm");
    let mut cluster = Cluster::start(&lan, Mode::Nftables, view(1, &[], |_| ()), [true; 2]).await;
    cluster.expect_all_to_pass().await;
    drop_on_arrival(&lan, "n1", "meta length > 1400");
    cluster.expect(&CLUSTER_IPS, PathOutcome::PathFailed, "packets of 1500 bytes").await;

    let chain = "chain out { type filter hook output priority 0; tcp flags syn tcp option maxseg size set 1300; }";
    lan.run("n1", &format!("nft table inet clamp {{ {chain}; }}"));
    cluster.expect_all_to_pass().await;
    lan.run("n1", "nft delete table inet clamp");
    cluster.expect(&CLUSTER_IPS, PathOutcome::PathFailed, "packets of 1500 bytes").await;

    lan.run("n2", "ip link set eth0 mtu 1400");
    cluster.expect_all_to_pass().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn firewall_that_drops_every_syn_with_data_is_no_mtu_black_hole() {
    let lan = Lan::build("pd");
    drop_on_arrival(&lan, "n1", "ip length > 44 ip protocol tcp");
    let mut cluster = Cluster::start(&lan, Mode::Nftables, view(1, &[], |_| ()), [true; 2]).await;
    cluster.expect_all_to_pass().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn loss_and_excluded_sources_are_no_failures() {
    let lan = Lan::build("pl");
    let mut cluster = Cluster::start(&lan, Mode::Nftables, view(1, &["n2"], |_| ()), [true; 2]).await;
    cluster.expect_all_to_pass().await;
    for node in NODES {
        drop_on_arrival(&lan, node, "meta l4proto tcp numgen random mod 100 < 4");
    }
    let started = Instant::now();
    let is_over = |cluster: &Cluster| {
        assert!(
            cluster.conditions.iter().flatten().all(|found| found.state() == State::Ok),
            "{:?}",
            cluster.conditions
        );
        started.elapsed() > Duration::from_secs(10)
    };
    cluster.until("the loss has lasted", is_over).await;
    cluster.expect_all_to_pass().await;
    NODES.into_iter().for_each(|node| repair(&lan, node));

    let ranges = ["192.0.2.3/32", "2001:db8::3/128"].map(String::from).into();
    let restricted = view(2, &["n2"], |item| item.load_balancer_source_ranges = ranges);
    for stream in &cluster.streams {
        stream.send_delta(restricted.clone()).await;
    }
    cluster.expect(&[NODE_PORTS, BALANCED].concat(), PathOutcome::NotTested, "loadBalancerSourceRanges").await;
    assert_eq!(cluster.taken_over, BTreeSet::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn successor_takes_over_from_an_owner_that_cannot_serve() {
    let lan = Lan::build("pt");
    let mut cluster = Cluster::start(&lan, Mode::Nftables, view(1, &["n2"], |_| ()), [true; 2]).await;
    cluster.expect_all_to_pass().await;
    drop_on_arrival(&lan, "n1", "tcp dport 80");
    cluster.until("n2 takes both addresses over", |cluster| cluster.taken_over.len() == 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_without_probes_tests_nothing() {
    let lan = Lan::build("po");
    let mut cluster = Cluster::start(&lan, Mode::Nftables, view(1, &[], |_| ()), [true, false]).await;
    cluster.until("n1 has a condition", |cluster| cluster.conditions[0].is_some()).await;
    cluster.expect(&[CLUSTER_IPS, NODE_PORTS, BALANCED].concat(), PathOutcome::NotTested, "--path-probes off").await;
    assert_eq!(cluster.conditions[1], None);
    assert_eq!(lan.run("n2", "cat /proc/net/packet").lines().count(), 1, "no packet socket is open");
}
