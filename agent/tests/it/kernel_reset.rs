//! Tests that both ends get a reset when the agent ends a connection, with `close-on-unready` and without it.
//! They use a running agent and real packets, in all three data planes. The IPVS tests run in a User-mode Linux guest.
//!
//! pod1 is the primary at first. The clients only read, so they notice nothing unless a reset is sent to them.

use crate::common::agent::assert_within;
use crate::common::net::{Net, sh};
use crate::common::node::{Node, PATIENCE};
use crate::common::{endpoint, guest_kernel, service, uninterrupted};
use fairlead_agent::Mode;
use fairlead_proto::model::annotations::CLOSE_ON_UNREADY;
use fairlead_proto::v1::{Endpoint, ServiceItem};
use socket2::{Domain, Socket, Type};
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

/// Each client's namespace and destination.
const CLIENTS: [(&str, &str); 7] = [
    ("node", "10.96.0.10:81"),
    ("node", "[fd00:96::10]:81"),
    ("pod2", "10.96.0.10:81"),
    ("out", "10.96.0.10:81"),
    ("out", "[fd00:96::10]:81"),
    ("out", "192.0.2.1:30081"),
    ("out", "198.51.100.7:81"),
];
/// The port of the first client. Each has its own, because IPVS cannot tell two connections from one address and port
/// apart if they lead to the same endpoint, and a kernel may choose the same port for different destinations.
const FIRST_CLIENT_PORT: u16 = 20_000;
/// Longer than the agent's first two scans take.
const SCANS: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Pod {
    Ready,
    Unready,
    Terminating,
    Lost,
    Absent,
}

/// Returns an annotated, dual-stack Service with the endpoints of pod1 and pod2. pod2 is on another node.
fn database(pods: [Pod; 2]) -> (ServiceItem, Vec<Endpoint>) {
    let mut item = service("db", "10.96.0.10", &["echo:81:30081/TCP"]);
    item.r#type = "LoadBalancer".into();
    item.cluster_ips.push("fd00:96::10".into());
    item.load_balancer_ips.push("198.51.100.7".into());
    item.annotations.insert(CLOSE_ON_UNREADY.into(), "true".into());
    let endpoints = (1..).zip(pods).filter(|(_, pod)| *pod != Pod::Absent).flat_map(|(number, pod)| {
        [format!("10.244.{number}.2"), format!("fd00:244:{number}::2")].map(|address| Endpoint {
            ready: pod == Pod::Ready,
            serving: matches!(pod, Pod::Ready | Pod::Terminating),
            terminating: pod == Pod::Terminating,
            lost: pod == Pod::Lost,
            ..endpoint(&address, &format!("node{number}"), &["echo:8081/TCP"])
        })
    });
    (item, endpoints.collect())
}

/// Like [`database`], without the annotation.
fn plain_service(pods: [Pod; 2]) -> (ServiceItem, Vec<Endpoint>) {
    let (mut item, endpoints) = database(pods);
    item.annotations.clear();
    (item, endpoints)
}

fn connect_from_port(port: u16, to: SocketAddr) -> std::io::Result<TcpStream> {
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = Socket::new(Domain::for_address(to), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&SocketAddr::new(any, port).into())?;
    socket.connect_timeout(&to.into(), PATIENCE)?;
    Ok(socket.into())
}

/// One connection of each of the [`CLIENTS`]. Every pool uses the same ports, so it meets whatever the kernel has kept of
/// the previous one.
struct Pool(Vec<TcpStream>);

impl Pool {
    fn connect(net: &Net) -> Self {
        let connect = |(port, (from, to)): (u16, (&str, &str))| {
            let connected = net.inside(from, || connect_from_port(port, to.parse().unwrap()));
            let stream = connected.unwrap_or_else(|error| panic!("{from} to {to}: {error}"));
            stream.set_read_timeout(Some(PATIENCE)).unwrap();
            stream
        };
        let pool = Self((FIRST_CLIENT_PORT..).zip(CLIENTS).map(connect).collect());
        pool.assert_open("new");
        pool
    }

    fn assert_open(&self, case: &str) {
        for (client, mut stream) in CLIENTS.iter().zip(&self.0) {
            let echoed = stream.write_all(b"x").and_then(|()| stream.read_exact(&mut [0]));
            assert!(echoed.is_ok(), "{case}: {client:?}: {echoed:?}");
        }
    }

    fn assert_reset(self, case: &str) {
        self.assert_reset_where(case, |_| true);
    }

    /// Takes the destinations whose connections are reset. The others must still work.
    fn assert_reset_where(&self, case: &str, is_ended: impl Fn(&str) -> bool) {
        for (client, mut stream) in CLIENTS.iter().zip(&self.0) {
            if is_ended(client.1) {
                let result = uninterrupted(|| stream.read(&mut [0])).map_err(|error| error.kind());
                assert_eq!(result, Err(ErrorKind::ConnectionReset), "{case}: {client:?}");
            } else {
                let echoed = stream.write_all(b"x").and_then(|()| stream.read_exact(&mut [0]));
                assert!(echoed.is_ok(), "{case}: {client:?}: {echoed:?}");
            }
        }
    }
}

/// Counts the established connections of pod1's echo server.
fn connections_of_primary(node: &Node) -> usize {
    let is_established = |line: &&str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        fields[1].ends_with(&format!(":{:04X}", 8081)) && fields[3] == "01"
    };
    node.run("pod1", "cat /proc/net/tcp6").lines().filter(is_established).count()
}

async fn connect_to_primary(node: &mut Node) -> Pool {
    node.program(database([Pod::Ready, Pod::Unready])).await;
    Pool::connect(&node.net)
}

async fn check_both_ends_are_reset(node: &mut Node) {
    for pods in [[Pod::Unready, Pod::Ready], [Pod::Absent, Pod::Ready], [Pod::Unready, Pod::Absent]] {
        let pool = connect_to_primary(node).await;
        assert!(connections_of_primary(node) >= CLIENTS.len());
        node.program(database(pods)).await;
        pool.assert_reset(&format!("{pods:?}"));
        assert_within("the endpoint is reset", PATIENCE, || connections_of_primary(node) == 0).await;
    }
}

async fn check_other_connections_are_kept(node: &mut Node) {
    let pool = connect_to_primary(node).await;
    let without_annotation = plain_service([Pod::Unready, Pod::Ready]);
    for (case, service) in
        [("no annotation", without_annotation), ("the last one", database([Pod::Terminating, Pod::Unready]))]
    {
        node.program(service).await;
        tokio::time::sleep(SCANS).await;
        pool.assert_open(case);
    }
    node.program(database([Pod::Terminating, Pod::Ready])).await;
    pool.assert_reset("another endpoint is ready");
    let reconnected = Pool::connect(&node.net);
    tokio::time::sleep(SCANS).await;
    reconnected.assert_open("the new primary");
}

/// Without a local endpoint, the rules drop the packets of external clients.
async fn check_local_policy(node: &mut Node) {
    let local = |pods| {
        let (item, endpoints) = database(pods);
        (ServiceItem { external_local: true, ..item }, endpoints)
    };
    node.program(local([Pod::Ready, Pod::Unready])).await;
    let pool = Pool::connect(&node.net);
    node.program(local([Pod::Unready, Pod::Ready])).await;
    pool.assert_reset("Local");
}

async fn check_mode(mode: Mode) {
    let mut node = Node::start(Arc::new(Net::build("r")), mode).await;
    check_both_ends_are_reset(&mut node).await;
    check_other_connections_are_kept(&mut node).await;
    check_local_policy(&mut node).await;

    let pool = connect_to_primary(&mut node).await;
    let mut node = Node::start(node.stop().await, mode).await;
    node.program(database([Pod::Unready, Pod::Ready])).await;
    pool.assert_reset("a failover while no agent ran");

    // With this setting, deleting a conntrack entry would not reset even a client that writes.
    node.run("node", "sysctl -qw net.netfilter.nf_conntrack_tcp_loose=0");
    let pool = connect_to_primary(&mut node).await;
    sh(&format!("ip -n {} link set eth0 down", node.net.name("pod1")));
    node.program(database([Pod::Lost, Pod::Ready])).await;
    pool.assert_reset("a dead host");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn closes_on_unready_with_nftables() {
    check_mode(Mode::Nftables).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn closes_on_unready_with_iptables() {
    check_mode(Mode::Iptables).await;
}

#[test]
fn closes_on_unready_with_ipvs() {
    guest_kernel::run_in_guest(400, || tokio::runtime::Runtime::new().unwrap().block_on(check_mode(Mode::Ipvs)));
}

async fn connect_without_annotation(node: &mut Node) -> Pool {
    node.program(plain_service([Pod::Ready, Pod::Unready])).await;
    Pool::connect(&node.net)
}

async fn check_removed_endpoint(node: &mut Node) {
    for pods in [[Pod::Absent, Pod::Ready], [Pod::Lost, Pod::Ready], [Pod::Absent, Pod::Absent]] {
        let pool = connect_without_annotation(node).await;
        assert!(connections_of_primary(node) >= CLIENTS.len());
        node.program(plain_service(pods)).await;
        pool.assert_reset(&format!("{pods:?}"));
        assert_within("the endpoint is reset", PATIENCE, || connections_of_primary(node) == 0).await;
    }
}

/// The outside client hears nothing while its endpoint is removed.
async fn check_lost_segment_is_repeated(node: &mut Node) {
    let pool = connect_without_annotation(node).await;
    let set_loss = |node: &Node, action: &str| {
        for program in ["iptables", "ip6tables"] {
            node.run("out", &format!("{program} {action} INPUT -p tcp -j DROP"));
        }
    };
    set_loss(node, "-A");
    node.program(plain_service([Pod::Absent, Pod::Ready])).await;
    assert_within("the endpoint is reset", PATIENCE, || connections_of_primary(node) == 0).await;
    set_loss(node, "-D");
    pool.assert_reset("the first segment was lost");
}

/// Only IPVS ends every connection of a deleted Service. In the other modes, they last as long as their address and the
/// rules of their family.
async fn check_deleted_service(mut node: Node, mode: Mode) -> Node {
    let other = || (service("other", "10.96.0.11", &["echo:81/TCP"]), Vec::new());
    let pool = connect_without_annotation(&mut node).await;
    node.program(other()).await;
    if mode == Mode::Nftables {
        // It keeps the table of IPv6 until its next full sync. The connections to the address are reset before that.
        let before = CLIENTS.len() - 1;
        assert_within("the address is withdrawn", PATIENCE, || connections_of_primary(&node) <= before).await;
        node = Node::start(node.stop().await, mode).await;
        node.program(other()).await;
    }
    let is_ipv6 = |to: &str| to.starts_with('[');
    pool.assert_reset_where("deleted", |to| mode == Mode::Ipvs || is_ipv6(to) || to.starts_with("198.51.100.7"));
    let has_gate = || node.run("node", "nft list tables").contains("fairlead-closing");
    assert_within("new connections pass again", PATIENCE, || !has_gate()).await;
    node
}

async fn check_forgotten_connections(mode: Mode) {
    let mut node = Node::start(Arc::new(Net::build("g")), mode).await;
    check_removed_endpoint(&mut node).await;
    let mut node = check_deleted_service(node, mode).await;

    let pool = connect_without_annotation(&mut node).await;
    let mut node = Node::start(node.stop().await, mode).await;
    node.program(plain_service([Pod::Absent, Pod::Ready])).await;
    pool.assert_reset("removed while no agent ran");

    check_lost_segment_is_repeated(&mut node).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn resets_forgotten_connections_with_nftables() {
    check_forgotten_connections(Mode::Nftables).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn resets_forgotten_connections_with_iptables() {
    check_forgotten_connections(Mode::Iptables).await;
}

#[test]
fn resets_forgotten_connections_with_ipvs() {
    let check = || tokio::runtime::Runtime::new().unwrap().block_on(check_forgotten_connections(Mode::Ipvs));
    guest_kernel::run_in_guest(400, check);
}

/// Reads the time that conntrack gives such a connection, instead of waiting for minutes.
#[tokio::test(flavor = "multi_thread")]
async fn half_closed_connection_is_kept_for_an_hour() {
    for mode in [Mode::Nftables, Mode::Iptables] {
        let mut node = Node::start(Arc::new(Net::build("hc")), mode).await;
        // It never accepts, so the connection stays half-closed.
        let listener = node.net.inside("pod1", || TcpListener::bind("0.0.0.0:0").unwrap());
        let port = format!("slow:{}/TCP", listener.local_addr().unwrap().port());
        node.program((
            service("slow", "10.96.0.10", &["slow:81/TCP"]),
            vec![endpoint("10.244.1.2", "node1", &[&port])],
        ))
        .await;
        let stream = node.net.inside("out", || TcpStream::connect("10.96.0.10:81").unwrap());
        stream.shutdown(Shutdown::Write).unwrap();

        let half_closed = || node.run("node", "conntrack -L -p tcp --state CLOSE_WAIT --orig-port-dst 81");
        assert_within("the FIN is acknowledged", PATIENCE, || half_closed().contains("CLOSE_WAIT")).await;
        let entry = half_closed();
        let seconds_left: u32 = entry.split_whitespace().nth(2).unwrap().parse().unwrap();
        assert!(seconds_left > 3_500, "{entry}");
        node.stop().await;
    }
}
