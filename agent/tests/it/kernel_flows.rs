//! Tests conntrack cleanup after Service changes, with real packets in nftables, iptables-nft and iptables-legacy.
//!
//! Requires root and the nftables, iptables, iproute2 and conntrack packages. The tests fail rather than skip without
//! them.

use crate::common::net::{Net, PATIENCE, sh, soon};
use crate::common::programmed::{Programmed, Services};
use crate::common::{ask, cases};
use crate::common::{endpoint, service};
use fairlead_agent::kernel::linux::{Flavor, Iptables, Nftables};
use fairlead_agent::plan::{IptablesPlane, Names, NftablesPlane, Plane};
use fairlead_proto::v1::{Endpoint, ServiceItem};
use socket2::{Domain, Protocol, Socket, Type};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

const ECHO: &str = "10.96.0.10:81";
const DNS: &str = "10.96.0.10:53";
const ECHO_V6: &str = "[fd00:96::10]:81";
const DNS_V6: &str = "[fd00:96::10]:53";
const NODE_PORT: u16 = 30_081;

/// Programs a data plane the way a starting agent does.
type Start<'a, P> = dyn Fn(&Services) -> Programmed<P> + 'a;

/// Runs a scenario against nftables and both iptables flavors, each in fresh namespaces.
fn everywhere(tag: &str, story: &Story) {
    let net = Net::build(&format!("{tag}n"));
    (story.nftables)(&net, &|services| {
        Programmed::start(Nftables::new(Some(net.path("node"))), cases::node(), services)
    });
    drop(net);
    for (letter, flavor) in [("i", Flavor::Nft), ("l", Flavor::Legacy)] {
        let net = Net::build(&format!("{tag}{letter}"));
        (story.iptables)(&net, &|services| {
            let kernel = Iptables::new(Names::new("KUBE").unwrap()).in_namespace(Some(net.path("node"))).flavor(flavor);
            Programmed::start(kernel, cases::node(), services)
        });
    }
}

/// One generic scenario, instantiated for each data plane.
struct Story {
    nftables: fn(&Net, &Start<'_, NftablesPlane>),
    iptables: fn(&Net, &Start<'_, IptablesPlane>),
}

#[test]
fn resets_connections_to_dead_pod() {
    everywhere("fa", &Story { nftables: dead::<NftablesPlane>, iptables: dead::<IptablesPlane> });
}

#[test]
fn keeps_flows_of_draining_pod() {
    everywhere("fb", &Story { nftables: draining::<NftablesPlane>, iptables: draining::<IptablesPlane> });
}

#[test]
fn deletes_udp_flows_of_removed_service_or_node_port() {
    everywhere("fc", &Story { nftables: deleted::<NftablesPlane>, iptables: deleted::<IptablesPlane> });
}

#[test]
fn restart_keeps_live_flows() {
    everywhere("fd", &Story { nftables: restart::<NftablesPlane>, iptables: restart::<IptablesPlane> });
}

#[test]
fn deletes_only_stale_sctp_flows() {
    everywhere("fe", &Story { nftables: sctp::<NftablesPlane>, iptables: sctp::<IptablesPlane> });
}

// .config/nextest.toml matches this name to run the test alone.
#[test]
fn many_flows_hold_up_no_rule_update() {
    everywhere("ff", &Story { nftables: many::<NftablesPlane>, iptables: many::<IptablesPlane> });
}

#[test]
fn keeps_entry_of_closed_connection_and_allows_port_reuse() {
    everywhere("fg", &Story { nftables: closed::<NftablesPlane>, iptables: closed::<IptablesPlane> });
}

/// The state of an endpoint's pod, with the pod's number.
#[derive(Clone, Copy)]
enum Pod {
    Ready(u8),
    Draining(u8),
}

fn web(pods: &[Pod], node_port: u16) -> (ServiceItem, Vec<Endpoint>) {
    let mut item = service(
        "web",
        "10.96.0.10",
        &["echo:81/TCP", "dns:53/UDP", "sig:54/SCTP", &format!("by:9053:{node_port}/UDP")],
    );
    item.r#type = "NodePort".into();
    item.ports.iter_mut().for_each(|port| {
        if port.name == "echo" {
            port.node_port = i32::from(node_port)
        }
    });
    let ports = ["echo:8081/TCP", "dns:8053/UDP", "sig:8054/SCTP", "by:8053/UDP"];
    let endpoints = pods.iter().flat_map(|pod| {
        let (Pod::Ready(number) | Pod::Draining(number)) = *pod;
        let terminating = matches!(pod, Pod::Draining(_));
        [format!("10.244.{number}.2"), format!("fd00:244:{number}::2")].map(|address| Endpoint {
            ready: !terminating,
            terminating,
            ..endpoint(&address, "node1", &ports)
        })
    });
    (item, endpoints.collect())
}

fn at(pods: &[Pod]) -> (ServiceItem, Vec<Endpoint>) {
    web(pods, NODE_PORT)
}

/// Like [`ipv4_service`], with an IPv6 ClusterIP as well.
fn dual(pods: &[Pod]) -> (ServiceItem, Vec<Endpoint>) {
    let (item, endpoints) = at(pods);
    (ServiceItem { cluster_ips: vec!["10.96.0.10".into(), "fd00:96::10".into()], ..item }, endpoints)
}

fn connect(net: &Net, to: &str) -> TcpStream {
    let mut stream = net.inside("out", || TcpStream::connect_timeout(&to.parse().unwrap(), PATIENCE).unwrap());
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    echo(&mut stream).unwrap();
    stream
}

fn echo(stream: &mut TcpStream) -> io::Result<()> {
    stream.write_all(b"there?")?;
    stream.read_exact(&mut [0; 6])
}

/// Repeats the echo request until it fails. Returns the error kind and the time until the failure.
fn told(stream: &mut TcpStream) -> (ErrorKind, Duration) {
    let begun = Instant::now();
    loop {
        match echo(stream) {
            Ok(()) => assert!(begun.elapsed() < PATIENCE, "the connection is still open"),
            Err(error) => return (error.kind(), begun.elapsed()),
        }
    }
}

/// Returns a function that sends a UDP request from a fixed source port and returns the response.
fn asker(net: &Net) -> impl Fn(&str) -> io::Result<String> {
    let sockets = net.inside("out", || ["0.0.0.0:0", "[::]:0"].map(|any| UdpSocket::bind(any).unwrap()));
    sockets.iter().for_each(|socket| socket.set_read_timeout(Some(Duration::from_millis(300))).unwrap());
    move |to| {
        let to: SocketAddr = to.parse().unwrap();
        let socket = &sockets[usize::from(to.is_ipv6())];
        let mut buffer = [0; 64];
        socket.send_to(b"?", to)?;
        socket.recv(&mut buffer).map(|length| String::from_utf8_lossy(&buffer[..length]).into_owned())
    }
}

/// Counts the node's conntrack entries with this protocol and original destination port.
fn remembered(net: &Net, protocol: &str, port: u16) -> usize {
    let listed = sh(&format!("ip netns exec {} conntrack -L -p {protocol} --orig-port-dst {port}", net.name("node")));
    listed.lines().filter(|line| line.contains("dport=")).count()
}

/// Returns the number of TCP resets that a namespace has sent.
fn resets(net: &Net, name: &str) -> u64 {
    let counters = sh(&format!("ip netns exec {} cat /proc/net/snmp", net.name(name)));
    let tcp: Vec<Vec<&str>> =
        counters.lines().filter(|line| line.starts_with("Tcp:")).map(|line| line.split(' ').collect()).collect();
    let at = tcp[0].iter().position(|word| *word == "OutRsts").unwrap();
    tcp[1][at].parse().unwrap()
}

/// Waits until the node has no translated TCP flow to `pod`. A client that sent earlier would back off exponentially,
/// which would distort the measured time.
fn cut(net: &Net, pod: u8) {
    let led = || -> usize {
        let of = |(family, pod): (&str, String)| {
            let listed = sh(&format!("ip netns exec {} conntrack -L -f {family} -p tcp", net.name("node")));
            let to_pod =
                |line: &&str| line.contains(&format!(" src={pod} ")) && !line.contains(&format!(" dst={pod} "));
            listed.lines().filter(to_pod).count()
        };
        let v4 = ("ipv4", format!("10.244.{pod}.2"));
        of(v4) + of(("ipv6", format!("fd00:244:{pod}::2")))
    };
    soon("flows to the dead pod are deleted", led, |count| *count == 0);
}

fn dead<P: Plane>(net: &Net, start: &Start<'_, P>) {
    let mut plane = start(&[dual(&[Pod::Ready(1)])]);
    let node_port = format!("192.0.2.1:{NODE_PORT}");
    // Resolve the neighbours now, because a lost solicitation is only repeated after a second.
    drop(["10.244.2.2:8081", "[fd00:244:2::2]:8081"].map(|to| connect(net, to)));
    let lost = [ECHO, ECHO_V6, &node_port].map(|to| (to, connect(net, to)));
    // The pod disappears without sending a FIN or RST.
    sh(&format!("ip -n {} link set eth0 down", net.name("pod1")));
    plane.step(&[dual(&[Pod::Ready(2)])]);
    cut(net, 1);
    for (to, mut stream) in lost {
        let (kind, took) = told(&mut stream);
        assert_eq!(kind, ErrorKind::ConnectionReset, "{to} after {took:?}");
        assert!(took < Duration::from_secs(1), "{to}: {took:?}");
    }
    // The resets came from pod2: conntrack picked the connections up mid-stream and sent them there, and pod2 has no
    // sockets for them.
    assert!(resets(net, "pod2") >= 3, "{}", resets(net, "pod2"));
    // Connections must also be reset when no endpoint is left.
    let last = [ECHO, ECHO_V6].map(|to| (to, connect(net, to)));
    sh(&format!("ip -n {} link set eth0 down", net.name("pod2")));
    plane.step(&[dual(&[])]);
    cut(net, 2);
    for (to, mut stream) in last {
        let (kind, took) = told(&mut stream);
        assert_eq!(kind, ErrorKind::ConnectionReset, "{to} after {took:?}");
        assert!(took < Duration::from_secs(1), "{to}: {took:?}");
    }
}

fn draining<P: Plane>(net: &Net, start: &Start<'_, P>) {
    let mut plane = start(&[dual(&[Pod::Ready(1)])]);
    let ask = asker(net);
    let mut kept = [ECHO, ECHO_V6].map(|to| connect(net, to));
    for dns in [DNS, DNS_V6] {
        assert_eq!(ask(dns).unwrap(), "pod1");
    }
    plane.step(&[dual(&[Pod::Ready(2), Pod::Draining(1)])]);
    let begun = Instant::now();
    // Outlast both conntrack cleanup passes, which would have deleted a stale flow.
    while begun.elapsed() < Duration::from_secs(2) {
        kept.iter_mut().for_each(|stream| echo(stream).unwrap());
        for dns in [DNS, DNS_V6] {
            assert_eq!(ask(dns).unwrap(), "pod1");
        }
    }
    assert_eq!(asker(net)(DNS).unwrap(), "pod2", "a draining pod must get no new flows");
    plane.step(&[dual(&[Pod::Ready(2)])]);
    for dns in [DNS, DNS_V6] {
        soon("the flow leaves the removed pod", || ask(dns).unwrap_or_default(), |answer| answer == "pod2");
    }
    for mut stream in kept {
        assert_eq!(told(&mut stream).0, ErrorKind::ConnectionReset);
    }
}

fn deleted<P: Plane>(net: &Net, start: &Start<'_, P>) {
    let mut plane = start(&[at(&[Pod::Ready(1)])]);
    let (ask, by_node_port) = (asker(net), format!("192.0.2.1:{NODE_PORT}"));
    assert_eq!(ask(DNS).unwrap(), "pod1");
    assert_eq!(ask(&by_node_port).unwrap(), "pod1");
    let mut stream = connect(net, ECHO);
    // Change the NodePort.
    plane.step(&[web(&[Pod::Ready(1)], NODE_PORT + 1)]);
    soon("flows to the old NodePort are deleted", || remembered(net, "udp", NODE_PORT), |count| *count == 0);
    ask(&by_node_port).unwrap_err();
    assert_eq!(remembered(net, "udp", 53), 1, "the ClusterIP flow must be kept");
    assert_eq!(
        soon("the new NodePort is served", || ask(&format!("192.0.2.1:{}", NODE_PORT + 1)), Result::is_ok).unwrap(),
        "pod1"
    );
    // Remove all endpoints.
    plane.step(&[web(&[], NODE_PORT + 1)]);
    soon(
        "flows are deleted when no endpoint is left",
        || remembered(net, "udp", 53) + remembered(net, "udp", NODE_PORT + 1),
        |count| *count == 0,
    );
    // Delete the Service. As in Kubernetes, its TCP connections last as long as the pod does.
    plane.step(&[at(&[Pod::Ready(1)])]);
    stream = {
        drop(stream);
        connect(net, ECHO)
    };
    soon("the Service is served again", || ask(DNS), Result::is_ok).unwrap();
    plane.step(&[]);
    soon("flows of the deleted Service are deleted", || remembered(net, "udp", 53), |count| *count == 0);
    ask(DNS).unwrap_err();
    echo(&mut stream).unwrap();
}

fn restart<P: Plane>(net: &Net, start: &Start<'_, P>) {
    let mut plane = start(&[at(&[Pod::Ready(1), Pod::Draining(2)])]);
    let mut served = connect(net, ECHO);
    let to_served = asker(net);
    assert_eq!(to_served(DNS).unwrap(), "pod1");
    // Create flows to pod2 before it starts draining.
    plane.step(&[at(&[Pod::Ready(2), Pod::Draining(1)])]);
    let (mut drained, to_drained) = (connect(net, ECHO), asker(net));
    assert_eq!(to_drained(DNS).unwrap(), "pod2");
    plane.step(&[at(&[Pod::Ready(1), Pod::Draining(2)])]);
    let ids = || {
        let listed = sh(&format!("ip netns exec {} conntrack -L -o id", net.name("node")));
        let ours = listed.lines().filter(|line| line.contains("dst=10.96.0.10"));
        let mut ids: Vec<String> = ours.filter_map(|line| line.split("id=").nth(1).map(str::to_owned)).collect();
        ids.sort();
        ids
    };
    let before = ids();
    assert_eq!(before.len(), 4, "{before:?}");
    // Dropping the plane waits for pending conntrack cleanup.
    drop(plane);
    let plane = start(&[at(&[Pod::Ready(1), Pod::Draining(2)])]);
    drop(plane);
    assert_eq!(ids(), before, "a restart must keep the same conntrack entries");
    for stream in [&mut served, &mut drained] {
        echo(stream).unwrap();
    }
    assert_eq!((to_served(DNS).unwrap().as_str(), to_drained(DNS).unwrap().as_str()), ("pod1", "pod2"));
    // The draining pod is removed while no agent runs. Its flows must be deleted although no rule mentions it.
    let plane = start(&[at(&[Pod::Ready(1)])]);
    soon(
        "the flow leaves the pod that was removed during the restart",
        || to_drained(DNS).unwrap_or_default(),
        |answer| answer == "pod1",
    );
    assert_eq!(told(&mut drained).0, ErrorKind::ConnectionReset);
    echo(&mut served).unwrap();
    drop(plane);
}

fn raw(net: &Net, name: &str) -> Socket {
    let socket = net.inside(name, || Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(132))).unwrap());
    socket.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    socket
}

fn sctp<P: Plane>(net: &Net, start: &Start<'_, P>) {
    let mut plane = start(&[at(&[Pod::Ready(1)])]);
    let client = raw(net, "out");
    let pods = [raw(net, "pod1"), raw(net, "pod2")];
    let send = || {
        let to: SocketAddr = "10.96.0.10:0".parse().unwrap();
        client.send_to(&ask::packet((40_000, 54), 0, &ask::init(1, &[])), &to.into()).unwrap();
        let heard = |socket: &Socket| {
            let mut buffer = [0; 128];
            let length = (&mut &*socket).read(&mut buffer).ok()?;
            // The destination port follows the 20-byte IP header and the source port.
            (length > 24 && buffer[22..24] == 8054_u16.to_be_bytes()).then_some(())
        };
        (1..).zip(&pods).filter_map(|(number, socket)| heard(socket).map(|()| number)).collect::<Vec<u8>>()
    };
    assert_eq!(send(), [1]);
    assert_eq!(remembered(net, "sctp", 54), 1);
    plane.step(&[at(&[Pod::Ready(2), Pod::Draining(1)])]);
    assert_eq!(send(), [1], "a draining pod keeps its association");
    std::thread::sleep(Duration::from_millis(700));
    assert_eq!(send(), [1], "the association must survive both cleanup passes");
    plane.step(&[at(&[Pod::Ready(2)])]);
    soon("the flow leaves the removed pod", send, |pods| pods == &[2]);
    assert_eq!(remembered(net, "sctp", 54), 1);
    plane.step(&[at(&[])]);
    soon("flows are deleted when no endpoint is left", || remembered(net, "sctp", 54), |count| *count == 0);
    plane.step(&[at(&[Pod::Ready(1)])]);
    soon("the Service is served again", send, |pods| pods == &[1]);
    plane.step(&[]);
    soon("flows of the deleted Service are deleted", || remembered(net, "sctp", 54), |count| *count == 0);
}

/// A connection that reuses a closed connection's port may get the same conntrack ID. Deleting the closed entry could
/// then break the new connection, so closed entries must be left alone.
fn closed<P: Plane>(net: &Net, start: &Start<'_, P>) {
    let mut plane = start(&[at(&[Pod::Ready(1)])]);
    // The client closes first. This setting lets it reuse its port after a second.
    sh(&format!("ip netns exec {} sysctl -qw net.ipv4.tcp_tw_reuse=1", net.name("out")));
    let again = || {
        let socket = net.inside("out", || Socket::new(Domain::IPV4, Type::STREAM, None).unwrap());
        socket.set_reuse_address(true).unwrap();
        socket.bind(&"0.0.0.0:40123".parse::<SocketAddr>().unwrap().into()).unwrap();
        socket.connect_timeout(&ECHO.parse::<SocketAddr>().unwrap().into(), PATIENCE).map(|()| TcpStream::from(socket))
    };
    let mut first = again().unwrap();
    echo(&mut first).unwrap();
    drop(first);
    let mut open = connect(net, ECHO);
    plane.step(&[at(&[Pod::Ready(2)])]);
    assert_eq!(told(&mut open).0, ErrorKind::ConnectionReset);
    // Wait for both conntrack cleanup passes.
    std::thread::sleep(Duration::from_millis(1_200));
    let listed = sh(&format!("ip netns exec {} conntrack -L -p tcp --orig-port-src 40123", net.name("node")));
    assert!(listed.contains("TIME_WAIT") && listed.contains("src=10.244.1.2"), "{listed}");
    sh(&format!("ip -n {} link set eth0 down", net.name("pod1")));
    echo(&mut again().unwrap()).unwrap();
}

/// Creates enough flows that scanning them takes much longer than a rule update, and checks that updates do not wait
/// for the scan.
fn many<P: Plane>(net: &Net, start: &Start<'_, P>) {
    const FLOWS: u16 = 60_000;
    let mut plane = start(&[at(&[Pod::Ready(1)])]);
    let alone = quickest(&mut plane);
    // Dropping the plane finishes pending conntrack cleanup.
    drop(plane);
    let mut plane = start(&[at(&[Pod::Ready(1)])]);
    let crowd = net.inside("out", || UdpSocket::bind("0.0.0.0:0").unwrap());
    for port in 1..=FLOWS {
        // Nothing listens on these ports, so the ICMP errors return to this socket.
        let _ = crowd.send_to(b"!", ("10.244.2.2", port));
        let _ = crowd.send_to(b"!", ("10.244.2.2", port));
    }
    let count = || -> usize { sh(&format!("ip netns exec {} conntrack -C", net.name("node"))).trim().parse().unwrap() };
    let there = count();
    assert!(there > usize::from(FLOWS / 2), "{there} flows");
    let (ask, mut stream) = (asker(net), connect(net, ECHO));
    assert_eq!(ask(DNS).unwrap(), "pod1");
    let begun = Instant::now();
    plane.change(&[at(&[Pod::Ready(2)])]);
    soon("the stale flow is deleted from the large table", || ask(DNS).unwrap_or_default(), |answer| answer == "pod2");
    let forgotten = begun.elapsed();
    assert_eq!(told(&mut stream).0, ErrorKind::ConnectionReset);
    assert!(count() > there - 100, "unrelated flows must be kept");
    plane.change(&[at(&[Pod::Ready(1)])]);
    let among = quickest(&mut plane);
    eprintln!("{there} flows: cleanup took {forgotten:?}; an update took {among:?}, and {alone:?} without the flows");
    assert!(among < alone + Duration::from_millis(60), "an update took {among:?}, and {alone:?} without the flows");
}

/// Returns the shortest time of four updates, each removing too many endpoints for conntrack cleanup to handle one by
/// one.
fn quickest<P: Plane>(plane: &mut Programmed<P>) -> Duration {
    let many: Vec<Pod> = (1..=12).map(Pod::Ready).collect();
    let change = |_| {
        plane.change(&[at(&many)]);
        let begun = Instant::now();
        plane.change(&[at(&many[..1])]);
        begun.elapsed()
    };
    (0..4).map(change).min().unwrap()
}
