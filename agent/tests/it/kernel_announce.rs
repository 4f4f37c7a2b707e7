//! Tests the announcement of LoadBalancer addresses with whole agents, mock servers, and a real kernel as the client.

pub mod lan;

use crate::common::mock_server::{AgentStream, start_server};
use crate::common::{endpoint, full_delta, guest_kernel, service};
use fairlead_agent::{AgentError, Config, Mode, announce};
use fairlead_proto::model::assignment;
use fairlead_proto::v1::agent_message::Kind;
use fairlead_proto::v1::{AddressAssignment, FailoverSupport, NodeDelta, ServiceItem, ViewConfirmed, server_message};
use lan::Lan;
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

const V4: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 200));
const V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x200));
const BOTH: [IpAddr; 2] = [V4, V6];
/// An external address that no pool has assigned.
const USER_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 99));
const NOBODY: [&str; 0] = [];

/// The Service `web`, with port 80 at both addresses.
#[derive(Clone, Copy)]
struct Web {
    owner: &'static str,
    /// The node with the only endpoint.
    backend: &'static str,
    is_local: bool,
    is_routed: bool,
}

/// Owned by n1, with its endpoint on n2.
const WEB: Web = Web { owner: "n1", backend: "n2", is_local: false, is_routed: false };

impl Web {
    fn view(self, revision: u64) -> NodeDelta {
        let (nodes, routed) = (vec![self.owner.to_owned()], self.is_routed);
        let assigned =
            BOTH.map(|ip| AddressAssignment { ip: ip.to_string(), nodes: nodes.clone(), routed, ..Default::default() });
        let item = ServiceItem {
            r#type: "LoadBalancer".into(),
            cluster_ips: vec!["10.96.0.10".into(), "fd00:96::10".into()],
            load_balancer_ips: BOTH.iter().map(ToString::to_string).collect(),
            external_ips: vec![USER_ADDRESS.to_string()],
            external_local: self.is_local,
            annotations: [(assignment::ITEM_KEY.to_owned(), assignment::encode(&assigned))].into(),
            ..service("web", "", &["80/TCP"])
        };
        let endpoints = BOTH.map(|ip| endpoint(&host_address(ip, &self.backend[1..]), self.backend, &["8080/TCP"]));
        full_delta(revision, &[(item, endpoints.to_vec())])
    }
}

/// Returns the address of the host with this number in the family of `ip`.
fn host_address(ip: IpAddr, number: &str) -> String {
    if ip.is_ipv4() { format!("192.0.2.{number}") } else { format!("2001:db8::{number}") }
}

/// What an agent has told its server.
#[derive(Default)]
struct Reported {
    applied: u64,
    support: Option<FailoverSupport>,
}

/// An agent with a mock server of its own.
struct Node {
    config: Config,
    running: Option<(CancellationToken, JoinHandle<Result<(), AgentError>>)>,
    /// The server's view. While it is `None`, the server has no quorum and closes every stream.
    view: watch::Sender<Option<NodeDelta>>,
    reported: watch::Receiver<Reported>,
    runtime: Runtime,
    _state: tempfile::TempDir,
}

impl Node {
    fn start(lan: &Lan, name: &str, mode: Mode) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let (server, mut streams) = runtime.block_on(start_server());
        let ((view, mut views), (reports, reported)) = (watch::channel(None), watch::channel(Reported::default()));
        runtime.spawn(async move {
            while let Some(stream) = streams.recv().await {
                serve(stream, &mut views, &reports).await;
            }
        });
        let state = tempfile::tempdir().unwrap();
        let config = Config {
            node_name: name.into(),
            servers: vec![server],
            mode,
            state_dir: state.path().to_owned(),
            node_ip: Some(host_address(V4, &name[1..]).parse().unwrap()),
            netns: Some(lan.path(name)),
            ..Config::default()
        };
        let mut node = Self { config, running: None, view, reported, runtime, _state: state };
        node.resume();
        node
    }

    fn resume(&mut self) {
        let cancel = CancellationToken::new();
        self.running = Some((cancel.clone(), self.runtime.spawn(fairlead_agent::run(self.config.clone(), cancel))));
    }

    fn stop(&mut self) {
        let (cancel, task) = self.running.take().unwrap();
        cancel.cancel();
        self.runtime.block_on(task).unwrap().unwrap();
    }

    fn apply(&self, view: NodeDelta) {
        let revision = view.to;
        self.view.send_replace(Some(view));
        eventually("the applied revision", revision, || self.reported.borrow().applied);
    }

    fn reported_interfaces(&self) -> Option<Vec<String>> {
        let support = self.reported.borrow().support.clone().filter(|support| support.layer2 && support.routed)?;
        Some(support.interfaces.iter().map(|link| format!("{} {}", link.name, link.subnets.join(" "))).collect())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some((cancel, task)) = self.running.take() {
            cancel.cancel();
            let _ = self.runtime.block_on(task);
        }
    }
}

async fn serve(
    mut stream: AgentStream,
    views: &mut watch::Receiver<Option<NodeDelta>>,
    reports: &watch::Sender<Reported>,
) {
    let Some(view) = views.borrow_and_update().clone() else { return };
    stream.send_welcome().await;
    stream.send_delta(view).await;
    loop {
        tokio::select! {
            biased;
            Ok(()) = views.changed() => {
                let Some(view) = views.borrow_and_update().clone() else { return };
                stream.send_delta(view).await;
            }
            message = stream.inbound.recv() => match message {
                Some(Kind::ConfirmView(asked)) => {
                    stream.send(server_message::Kind::ViewConfirmed(ViewConfirmed { id: asked.id })).await;
                }
                Some(Kind::Applied(applied)) => reports.send_modify(|reported| reported.applied = applied.revision),
                Some(Kind::Host(host)) => reports.send_modify(|reported| reported.support = host.failover),
                Some(_) => {}
                None => return,
            },
        }
    }
}

#[track_caller]
fn eventually<T: PartialEq<E> + Debug, E: Debug>(what: &str, expected: E, mut poll: impl FnMut() -> T) {
    let started = Instant::now();
    loop {
        let found = poll();
        if found == expected {
            return;
        }
        assert!(started.elapsed() < Duration::from_secs(60), "{what}: {found:?} instead of {expected:?}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[track_caller]
fn assert_answered_by<const N: usize>(lan: &Lan, nodes: [&str; N]) {
    for ip in BOTH {
        eventually(&format!("who has {ip}"), nodes, || lan.who_has(ip));
    }
}

fn start_both(lan: &Lan, mode: Mode) -> [Node; 2] {
    let nodes = ["n1", "n2"].map(|name| Node::start(lan, name, mode));
    nodes.iter().for_each(|node| node.apply(WEB.view(1)));
    assert_answered_by(lan, ["n1"]);
    nodes
}

fn packet_sockets(lan: &Lan, host: &str) -> usize {
    lan.run(host, "cat /proc/net/packet").lines().count() - 1
}

fn check_packet_path(lan: &Lan, mode: Mode) {
    for node in ["n1", "n2"] {
        for program in ["iptables", "ip6tables"] {
            lan.run(node, &format!("{program} -P FORWARD DROP"));
        }
    }
    let nodes = start_both(lan, mode);
    if mode != Mode::Ipvs {
        // The owner answers at once, and its rule against redirects may follow a moment later.
        eventually("the table", true, || lan.run("n1", "nft list tables").contains("inet fairlead-pools"));
    }
    for ip in BOTH {
        eventually("a remote endpoint", format!("n2 {}", host_address(ip, "1")), || lan.get("client", ip, 80));
        for host in ["client", "n1", "n2"] {
            eventually(&format!("{ip} from {host}"), true, || lan.get(host, ip, 80).starts_with("n2 "));
            eventually(&format!("the node's own port at {ip} from {host}"), "refused", || lan.get(host, ip, 8080));
        }
    }
    let counters = lan.run("client", "nstat -asz IcmpInRedirects Icmp6InRedirects");
    assert!(counters.lines().skip(1).all(|line| line.split_whitespace().nth(1) == Some("0")), "{counters}");
    // IPVS mode has always answered for such an address on every node, and the other modes on none.
    let expected = if mode == Mode::Ipvs { vec!["n1", "n2"] } else { Vec::new() };
    eventually("who has the user's address", expected, || lan.who_has(USER_ADDRESS));

    let capture = lan.capture();
    BOTH.iter().for_each(|ip| drop(lan.get("client", *ip, 80)));
    assert!(!capture.claims(V4).contains(&"n2"));
    nodes.iter().for_each(|node| node.apply(Web { owner: "n2", is_local: true, ..WEB }.view(2)));
    for ip in BOTH {
        // The client asks nothing here, so only an announcement can change its entry.
        eventually("the client's cache", Some("n2"), || lan.cached_owner(ip));
        assert_eq!(lan.get("client", ip, 80), format!("n2 {}", host_address(ip, "3")));
    }
    assert_answered_by(lan, ["n2"]);

    nodes.iter().for_each(|node| node.apply(full_delta(3, &[])));
    assert_answered_by(lan, NOBODY);
    for node in ["n1", "n2"] {
        eventually("packet sockets", 0, || packet_sockets(lan, node));
        eventually("arp_ignore", "0\n", || lan.run(node, "sysctl -n net.ipv4.conf.eth0.arp_ignore"));
        if mode != Mode::Ipvs {
            eventually("the table", false, || lan.run(node, "nft list tables").contains("fairlead-pools"));
        }
    }
}

#[test]
fn outside_client_reaches_service_with_nftables() {
    check_packet_path(&Lan::build("n"), Mode::Nftables);
}

#[test]
fn outside_client_reaches_service_with_iptables() {
    check_packet_path(&Lan::build("i"), Mode::Iptables);
}

/// The guest kernel has no nftables, so this also covers the strict ARP settings.
#[test]
fn outside_client_reaches_service_with_ipvs() {
    guest_kernel::run_in_guest(900, || check_packet_path(&Lan::build("v"), Mode::Ipvs));
}

/// The kernel shows only a flow's first packet to NAT chains.
#[test]
fn flow_that_began_before_the_rules_is_no_longer_forwarded() {
    let lan = Lan::build("sf");
    lan.run("n1", "sysctl -w net.ipv4.ip_forward=1");
    lan.run("n1", "sysctl -w net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.eth0.send_redirects=0");
    let translate = "chain in { type nat hook prerouting priority 0; }";
    let count = "chain out { type filter hook postrouting priority 0; udp dport 7 ct state new counter; }";
    lan.run("n1", &format!("nft table ip host {{ {translate}; {count}; }}"));
    lan.run("client", &format!("ip route add {V4} via 192.0.2.1"));
    let socket = lan.inside("client", || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap());
    let is_forwarded = || {
        let before = lan.run("n1", "nft list chain ip host out");
        socket.send_to(b"echo", (V4, 7)).unwrap();
        std::thread::sleep(Duration::from_millis(200));
        lan.run("n1", "nft list chain ip host out") != before
    };
    eventually("without an agent", true, is_forwarded);
    let _nodes = start_both(&lan, Mode::Nftables);
    eventually("with an agent", false, is_forwarded);
}

#[test]
fn owner_without_servers_answers_until_successor_appears() {
    let lan = Lan::build("q");
    let [mut n1, n2] = start_both(&lan, Mode::Nftables);
    n1.view.send_replace(None);
    n1.stop();
    assert_answered_by(&lan, NOBODY);
    lan.run("client", "ip neighbor flush dev eth0");
    let captures = BOTH.map(|ip| (ip, lan.capture()));
    n1.resume();
    eventually("packet sockets", 2, || packet_sockets(&lan, "n1"));
    for (ip, capture) in captures {
        assert_eq!(capture.claims(ip), NOBODY, "a saved view must not be announced");
    }
    assert_answered_by(&lan, ["n1"]);

    n2.apply(Web { owner: "n2", ..WEB }.view(2));
    assert_answered_by(&lan, ["n2"]);
    // Only probes can find the successor after a restart.
    n1.stop();
    n1.resume();
    eventually("packet sockets", 2, || packet_sockets(&lan, "n1"));
    assert_answered_by(&lan, ["n2"]);
    n1.apply(Web { owner: "n2", ..WEB }.view(2));
    eventually("packet sockets", 0, || packet_sockets(&lan, "n1"));
}

#[test]
fn owner_reports_lost_carrier_and_yields_when_it_returns() {
    let lan = Lan::build("c");
    let [n1, n2] = start_both(&lan, Mode::Nftables);
    let eth0 = Some(vec!["eth0 192.0.2.0/24 2001:db8::/64".to_owned()]);
    eventually("interfaces", eth0, || n1.reported_interfaces());
    lan.run("switch", "ip link set to-n1 down");
    eventually("interfaces", Some(Vec::new()), || n1.reported_interfaces());
    n1.view.send_replace(None);
    n2.apply(Web { owner: "n2", ..WEB }.view(2));
    assert_answered_by(&lan, ["n2"]);
    let captures = BOTH.map(|ip| (ip, lan.capture()));
    lan.run("switch", "ip link set to-n1 up");
    eventually("the link", true, || lan.get("client", host_address(V4, "1").parse().unwrap(), 8080).starts_with("n1"));
    assert_answered_by(&lan, ["n2"]);
    for (ip, capture) in captures {
        assert!(!capture.claims(ip).contains(&"n1"), "{ip}");
    }
}

#[test]
fn confirmed_owner_takes_address_back_from_stale_claim() {
    let lan = Lan::build("s");
    let [_n1, n2] = start_both(&lan, Mode::Nftables);
    n2.apply(Web { owner: "n2", ..WEB }.view(2));
    n2.view.send_replace(None);
    assert_answered_by(&lan, ["n1"]);
}

#[test]
fn answers_on_bridge_and_survives_cache_refresh_and_firewall_reload() {
    let lan = Lan::build("b");
    let _nodes = start_both(&lan, Mode::Nftables);
    for line in [
        "ip address flush dev eth0",
        "ip link add br0 address 02:00:00:00:00:01 up type bridge",
        "ip link set eth0 master br0",
        "ip address add 192.0.2.1/24 dev br0",
        "ip address add 2001:db8::1/64 dev br0 nodad",
    ] {
        lan.run("n1", line);
    }
    assert_answered_by(&lan, ["n1"]);
    assert!(lan.run("n1", "ip -6 maddress show dev br0").contains("ff02::1:ff00:200"));
    assert!(!lan.run("n1", "ip -6 maddress show dev eth0").contains("ff02::1:ff00:200"));
    lan.run("n1", "nft flush ruleset");
    for ip in BOTH {
        eventually("another port", "refused", || lan.get("client", ip, 8080));
        // In this state the kernel sends unicast requests.
        lan.run("client", &format!("ip neighbor replace {ip} lladdr 02:00:00:00:00:01 dev eth0 nud probe"));
        eventually(&format!("the entry of {ip}"), true, || {
            lan.run("client", &format!("ip neighbor show {ip}")).contains("REACHABLE")
        });
    }
    lan.run("client", "sysctl -qw net.ipv6.conf.eth0.accept_dad=1 net.ipv6.conf.eth0.dad_transmits=30");
    lan.run("client", &format!("ip address add {V6}/64 dev eth0"));
    eventually("duplicate detection", true, || lan.run("client", "ip address show dev eth0").contains("dadfailed"));
}

/// Imitates the device and the local routes of IPVS mode, because the guest kernel that has IPVS lacks nftables.
#[test]
fn arp_table_silences_kernel_only_for_pool_addresses() {
    let lan = Lan::build("a");
    let _nodes = start_both(&lan, Mode::Nftables);
    for ip in [V4, USER_ADDRESS] {
        lan.run("n2", &format!("ip route add local {ip} dev lo"));
    }
    assert_eq!(lan.who_has(V4), ["n1", "n2"]);
    lan.run("n2", "ip link add fairlead-ipvs type bridge");
    eventually("who has the pool's address", ["n1"], || lan.who_has(V4));
    assert_eq!(lan.who_has(USER_ADDRESS), ["n2"]);

    lan.run("n2", "ip neighbor flush dev eth0");
    let capture = lan.capture();
    lan.inside("n2", || std::net::UdpSocket::bind((V4, 0)).unwrap().send_to(b"", "192.0.2.3:9").unwrap());
    assert!(!capture.claims(V4).contains(&"n2"), "the kernel's own request must not claim the address");
    assert!(lan.run("n2", "ip neighbor show 192.0.2.3").contains("lladdr"));
}

#[test]
fn holder_probes_the_gateway_of_a_multipath_route() {
    let lan = Lan::build("g");
    // The first next hop is on another interface, and the second is the client.
    lan.run("n1", "ip link add other up type veth peer name other-end");
    lan.run("n1", "ip link set other-end up");
    lan.run("n1", "ip address add 198.51.100.1/24 dev other");
    lan.run("n1", "ip address add 2001:db8:1::1/64 dev other nodad");
    let n1 = Node::start(&lan, "n1", Mode::Nftables);
    n1.apply(WEB.view(1));
    eventually("the packet sockets", true, || packet_sockets(&lan, "n1") > 0);
    let capture = lan.capture();
    lan.run("n1", "ip -4 route add default nexthop via 198.51.100.3 nexthop via 192.0.2.3");
    lan.run("n1", "ip -6 route add default nexthop via 2001:db8:1::3 nexthop via 2001:db8::3");
    // The client sends nothing, so n1 has no other reason to ask for it.
    let mut asked = BTreeSet::new();
    eventually("the gateways that are probed", [true, true], || {
        asked.extend(capture.solicited());
        BOTH.map(|ip| asked.contains(&host_address(ip, "3").parse().unwrap()))
    });
}

#[test]
fn exports_routes_and_leaves_foreign_ones_alone() {
    let lan = Lan::build("r");
    let routes = || {
        let listed =
            ["-4", "-6"].map(|family| lan.run("n1", &format!("ip {family} route show table all type blackhole")));
        let summary = |line: &str| line.replace(" dev lo", "").split(' ').skip(1).take(5).collect::<Vec<_>>().join(" ");
        listed.concat().lines().map(summary).collect::<Vec<_>>()
    };
    lan.run("n1", &format!("ip route add blackhole {V4} table 7453 proto static"));
    lan.run("n1", "ip route add blackhole 192.0.2.201 table 100 proto 174 metric 174");
    let foreign = "192.0.2.200 table 7453 proto static";
    let exported = [foreign, "192.0.2.200 table 7453 proto 174", "2001:db8::200 table 7453 proto 174"];
    let (mut n1, routed) = (Node::start(&lan, "n1", Mode::Nftables), Web { is_routed: true, ..WEB });
    n1.apply(routed.view(1));
    eventually("the routes", exported, routes);
    assert_eq!(packet_sockets(&lan, "n1"), 0);
    lan.run("n1", "ip -6 route flush table 7453");
    eventually("the repaired routes", exported, routes);
    n1.apply(Web { owner: "n2", ..routed }.view(2));
    eventually("the withdrawn routes", [foreign], routes);
    n1.apply(routed.view(3));
    eventually("the routes", exported, routes);
    eventually("the table", true, || lan.run("n1", "nft list tables").contains("fairlead-pools"));
    n1.stop();
    assert_eq!(routes(), exported);
    announce::clean(Some(&lan.path("n1"))).unwrap();
    assert_eq!(routes(), [foreign]);
    assert!(!lan.run("n1", "nft list tables").contains("fairlead-pools"));
}
