//! Tests conntrack cleanup after Service changes, with real packets in nftables, iptables-nft and iptables-legacy.
//!
//! Requires root and the nftables, iptables, iproute2 and conntrack packages. The tests fail rather than skip without
//! them.

use crate::common::net::{Net, RESPONSE_TIMEOUT, poll_until, sh};
use crate::common::programmed_kernel::{ProgrammedKernel, Services};
use crate::common::{contract, requests, uninterrupted};
use crate::common::{endpoint, service};
use fairlead_agent::kernel::linux::{Flavor, Iptables, Nftables};
use fairlead_agent::plan::{ChainNames, IptablesPlane, NftablesPlane, Plane};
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
type StartPlane<'a, P> = dyn Fn(&Services) -> ProgrammedKernel<P> + 'a;

/// Runs a scenario against nftables and both iptables flavors, each in fresh namespaces.
fn run_in_each_plane(tag: &str, scenario: &Scenario) {
    let net = Net::build(&format!("{tag}n"));
    (scenario.nftables)(&net, &|services| {
        ProgrammedKernel::start(Nftables::new(Some(net.path("node"))), contract::node_facts(), services)
    });
    drop(net);
    for (letter, flavor) in [("i", Flavor::Nft), ("l", Flavor::Legacy)] {
        let net = Net::build(&format!("{tag}{letter}"));
        (scenario.iptables)(&net, &|services| {
            let kernel =
                Iptables::new(ChainNames::new("KUBE").unwrap()).in_namespace(Some(net.path("node"))).flavor(flavor);
            ProgrammedKernel::start(kernel, contract::node_facts(), services)
        });
    }
}

/// One generic scenario, instantiated for each data plane.
struct Scenario {
    nftables: fn(&Net, &StartPlane<'_, NftablesPlane>),
    iptables: fn(&Net, &StartPlane<'_, IptablesPlane>),
}

#[test]
fn resets_connections_to_dead_pod() {
    run_in_each_plane("fa", &Scenario { nftables: dead_pod::<NftablesPlane>, iptables: dead_pod::<IptablesPlane> });
}

#[test]
fn keeps_flows_of_draining_pod() {
    run_in_each_plane(
        "fb",
        &Scenario { nftables: draining_pod::<NftablesPlane>, iptables: draining_pod::<IptablesPlane> },
    );
}

#[test]
fn deletes_udp_flows_of_removed_service_or_node_port() {
    run_in_each_plane(
        "fc",
        &Scenario { nftables: removed_frontend::<NftablesPlane>, iptables: removed_frontend::<IptablesPlane> },
    );
}

#[test]
fn restart_keeps_live_flows() {
    run_in_each_plane(
        "fd",
        &Scenario { nftables: agent_restart::<NftablesPlane>, iptables: agent_restart::<IptablesPlane> },
    );
}

#[test]
fn flows_that_began_before_their_service_reach_it() {
    run_in_each_plane(
        "fz",
        &Scenario { nftables: early_flows::<NftablesPlane>, iptables: early_flows::<IptablesPlane> },
    );
}

#[test]
fn deletes_only_stale_sctp_flows() {
    run_in_each_plane(
        "fe",
        &Scenario { nftables: sctp_associations::<NftablesPlane>, iptables: sctp_associations::<IptablesPlane> },
    );
}

// .config/nextest.toml matches this name to run the test alone.
#[test]
fn many_flows_hold_up_no_rule_update() {
    run_in_each_plane(
        "ff",
        &Scenario {
            nftables: large_conntrack_table::<NftablesPlane>,
            iptables: large_conntrack_table::<IptablesPlane>,
        },
    );
}

#[test]
fn keeps_entry_of_closed_connection_and_allows_port_reuse() {
    run_in_each_plane(
        "fg",
        &Scenario { nftables: closed_connection::<NftablesPlane>, iptables: closed_connection::<IptablesPlane> },
    );
}

/// The state of an endpoint's pod, with the pod's number.
#[derive(Clone, Copy)]
enum PodState {
    Ready(u8),
    Draining(u8),
}

fn service_with_node_port(pods: &[PodState], node_port: u16) -> (ServiceItem, Vec<Endpoint>) {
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
        let (PodState::Ready(number) | PodState::Draining(number)) = *pod;
        let terminating = matches!(pod, PodState::Draining(_));
        [format!("10.244.{number}.2"), format!("fd00:244:{number}::2")].map(|address| Endpoint {
            ready: !terminating,
            terminating,
            ..endpoint(&address, "node1", &ports)
        })
    });
    (item, endpoints.collect())
}

fn ipv4_service(pods: &[PodState]) -> (ServiceItem, Vec<Endpoint>) {
    service_with_node_port(pods, NODE_PORT)
}

/// Like [`ipv4_service`], with an IPv6 ClusterIP as well.
fn dual_stack_service(pods: &[PodState]) -> (ServiceItem, Vec<Endpoint>) {
    let (item, endpoints) = ipv4_service(pods);
    (ServiceItem { cluster_ips: vec!["10.96.0.10".into(), "fd00:96::10".into()], ..item }, endpoints)
}

fn connect(net: &Net, destination: &str) -> TcpStream {
    let mut stream =
        net.inside("out", || TcpStream::connect_timeout(&destination.parse().unwrap(), RESPONSE_TIMEOUT).unwrap());
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
    echo(&mut stream).unwrap();
    stream
}

fn echo(stream: &mut TcpStream) -> io::Result<()> {
    stream.write_all(b"there?")?;
    stream.read_exact(&mut [0; 6])
}

/// Repeats the echo request until it fails. Returns the kind of the error.
fn echo_until_error(stream: &mut TcpStream) -> ErrorKind {
    let started = Instant::now();
    loop {
        match echo(stream) {
            Ok(()) => assert!(started.elapsed() < RESPONSE_TIMEOUT, "the connection is still open"),
            Err(error) => return error.kind(),
        }
    }
}

/// Returns a function that sends a UDP request from a fixed source port and returns the response.
fn udp_client(net: &Net) -> impl Fn(&str) -> io::Result<String> {
    let sockets =
        net.inside("out", || ["0.0.0.0:0", "[::]:0"].map(|bind_address| UdpSocket::bind(bind_address).unwrap()));
    sockets.iter().for_each(|socket| socket.set_read_timeout(Some(Duration::from_millis(300))).unwrap());
    move |destination| {
        let destination: SocketAddr = destination.parse().unwrap();
        let socket = &sockets[usize::from(destination.is_ipv6())];
        let mut buffer = [0; 64];
        socket.send_to(b"?", destination)?;
        uninterrupted(|| socket.recv(&mut buffer)).map(|length| String::from_utf8_lossy(&buffer[..length]).into_owned())
    }
}

/// Counts the node's conntrack entries with this protocol and original destination port.
fn count_flows(net: &Net, protocol: &str, port: u16) -> usize {
    let listing = sh(&format!("ip netns exec {} conntrack -L -p {protocol} --orig-port-dst {port}", net.name("node")));
    listing.lines().filter(|line| line.contains("dport=")).count()
}

/// Waits for the reset without sending anything, as a subscriber does.
fn assert_reset_while_reading(mut stream: TcpStream, destination: &str) {
    let result = uninterrupted(|| stream.read(&mut [0])).map_err(|error| error.kind());
    assert_eq!(result, Err(ErrorKind::ConnectionReset), "{destination}");
}

fn dead_pod<P: Plane>(net: &Net, start: &StartPlane<'_, P>) {
    let mut plane = start(&[dual_stack_service(&[PodState::Ready(1)])]);
    let node_port = format!("192.0.2.1:{NODE_PORT}");
    // Resolve the neighbours now, because a lost solicitation is only repeated after a second.
    drop(["10.244.2.2:8081", "[fd00:244:2::2]:8081"].map(|destination| connect(net, destination)));
    let connections = [ECHO, ECHO_V6, &node_port].map(|destination| (destination, connect(net, destination)));
    // The pod disappears without sending a FIN or RST.
    sh(&format!("ip -n {} link set eth0 down", net.name("pod1")));
    plane.update(&[dual_stack_service(&[PodState::Ready(2)])]);
    for (destination, stream) in connections {
        assert_reset_while_reading(stream, destination);
    }
    // Connections must also be reset when no endpoint is left.
    let last_connections = [ECHO, ECHO_V6].map(|destination| (destination, connect(net, destination)));
    sh(&format!("ip -n {} link set eth0 down", net.name("pod2")));
    plane.update(&[dual_stack_service(&[])]);
    for (destination, stream) in last_connections {
        assert_reset_while_reading(stream, destination);
    }
}

fn draining_pod<P: Plane>(net: &Net, start: &StartPlane<'_, P>) {
    let mut plane = start(&[dual_stack_service(&[PodState::Ready(1)])]);
    let request = udp_client(net);
    let mut connections = [ECHO, ECHO_V6].map(|destination| connect(net, destination));
    for dns in [DNS, DNS_V6] {
        assert_eq!(request(dns).unwrap(), "pod1");
    }
    plane.update(&[dual_stack_service(&[PodState::Ready(2), PodState::Draining(1)])]);
    let started = Instant::now();
    // Outlast both conntrack cleanup passes, which would have deleted a stale flow.
    while started.elapsed() < Duration::from_secs(2) {
        connections.iter_mut().for_each(|stream| echo(stream).unwrap());
        for dns in [DNS, DNS_V6] {
            assert_eq!(request(dns).unwrap(), "pod1");
        }
    }
    assert_eq!(udp_client(net)(DNS).unwrap(), "pod2", "a draining pod must get no new flows");
    plane.update(&[dual_stack_service(&[PodState::Ready(2)])]);
    for dns in [DNS, DNS_V6] {
        poll_until("the flow leaves the removed pod", || request(dns).unwrap_or_default(), |answer| answer == "pod2");
    }
    for mut stream in connections {
        assert_eq!(echo_until_error(&mut stream), ErrorKind::ConnectionReset);
    }
}

fn removed_frontend<P: Plane>(net: &Net, start: &StartPlane<'_, P>) {
    let mut plane = start(&[ipv4_service(&[PodState::Ready(1)])]);
    let (request, node_port_address) = (udp_client(net), format!("192.0.2.1:{NODE_PORT}"));
    assert_eq!(request(DNS).unwrap(), "pod1");
    assert_eq!(request(&node_port_address).unwrap(), "pod1");
    let mut stream = connect(net, ECHO);
    // Change the NodePort.
    plane.update(&[service_with_node_port(&[PodState::Ready(1)], NODE_PORT + 1)]);
    poll_until("flows to the old NodePort are deleted", || count_flows(net, "udp", NODE_PORT), |count| *count == 0);
    request(&node_port_address).unwrap_err();
    assert_eq!(count_flows(net, "udp", 53), 1, "the ClusterIP flow must be kept");
    assert_eq!(
        poll_until("the new NodePort is served", || request(&format!("192.0.2.1:{}", NODE_PORT + 1)), Result::is_ok)
            .unwrap(),
        "pod1"
    );
    // Remove all endpoints.
    plane.update(&[service_with_node_port(&[], NODE_PORT + 1)]);
    poll_until(
        "flows are deleted when no endpoint is left",
        || count_flows(net, "udp", 53) + count_flows(net, "udp", NODE_PORT + 1),
        |count| *count == 0,
    );
    // Delete the Service. As in Kubernetes, its TCP connections last as long as the pod does.
    plane.update(&[ipv4_service(&[PodState::Ready(1)])]);
    stream = {
        drop(stream);
        connect(net, ECHO)
    };
    poll_until("the Service is served again", || request(DNS), Result::is_ok).unwrap();
    plane.update(&[]);
    poll_until("flows of the deleted Service are deleted", || count_flows(net, "udp", 53), |count| *count == 0);
    request(DNS).unwrap_err();
    echo(&mut stream).unwrap();
}

fn agent_restart<P: Plane>(net: &Net, start: &StartPlane<'_, P>) {
    let mut plane = start(&[ipv4_service(&[PodState::Ready(1), PodState::Draining(2)])]);
    let mut ready_stream = connect(net, ECHO);
    let request_ready = udp_client(net);
    assert_eq!(request_ready(DNS).unwrap(), "pod1");
    // Create flows to pod2 before it starts draining.
    plane.update(&[ipv4_service(&[PodState::Ready(2), PodState::Draining(1)])]);
    let (mut draining_stream, request_draining) = (connect(net, ECHO), udp_client(net));
    assert_eq!(request_draining(DNS).unwrap(), "pod2");
    plane.update(&[ipv4_service(&[PodState::Ready(1), PodState::Draining(2)])]);
    let ids = || {
        let listing = sh(&format!("ip netns exec {} conntrack -L -o id", net.name("node")));
        let service_flows = listing.lines().filter(|line| line.contains("dst=10.96.0.10"));
        let mut ids: Vec<String> =
            service_flows.filter_map(|line| line.split("id=").nth(1).map(str::to_owned)).collect();
        ids.sort();
        ids
    };
    let before = ids();
    assert_eq!(before.len(), 4, "{before:?}");
    // Dropping the plane waits for pending conntrack cleanup.
    drop(plane);
    let plane = start(&[ipv4_service(&[PodState::Ready(1), PodState::Draining(2)])]);
    drop(plane);
    assert_eq!(ids(), before, "a restart must keep the same conntrack entries");
    for stream in [&mut ready_stream, &mut draining_stream] {
        echo(stream).unwrap();
    }
    assert_eq!((request_ready(DNS).unwrap().as_str(), request_draining(DNS).unwrap().as_str()), ("pod1", "pod2"));
    // The draining pod is removed while no agent runs. Its flows must be deleted although no rule mentions it.
    let plane = start(&[ipv4_service(&[PodState::Ready(1)])]);
    poll_until(
        "the flow leaves the pod that was removed during the restart",
        || request_draining(DNS).unwrap_or_default(),
        |answer| answer == "pod1",
    );
    assert_reset_while_reading(draining_stream, ECHO);
    echo(&mut ready_stream).unwrap();
    drop(plane);
}

/// The Service appears while the agent runs, or with the agent's start, as at boot.
fn early_flows<P: Plane>(net: &Net, start: &StartPlane<'_, P>) {
    // Outside the Service range, so no rule drops the early packets. The gateway takes them and never answers.
    let (ip, echo_address, dns_address) = ("198.51.100.10", "198.51.100.10:81", "198.51.100.10:53");
    let (item, endpoints) = ipv4_service(&[PodState::Ready(1)]);
    let elsewhere = [(item.clone(), endpoints.clone())];
    let services = [(ServiceItem { cluster_ips: vec![ip.into()], ..item }, endpoints)];
    for is_restarted in [false, true] {
        let mut plane = start(&elsewhere);
        sh(&format!("ip netns exec {} conntrack -F", net.name("node")));
        let request = udp_client(net);
        request(dns_address).unwrap_err();
        std::thread::scope(|scope| {
            let connect = || TcpStream::connect_timeout(&echo_address.parse().unwrap(), Duration::from_secs(20));
            let client = scope.spawn(move || net.inside("out", connect));
            poll_until("the first SYN is tracked", || count_flows(net, "tcp", 81), |count| *count == 1);
            if is_restarted {
                drop(plane);
                plane = start(&services);
            } else {
                plane.update(&services);
            }
            echo(&mut client.join().unwrap().unwrap()).unwrap();
            poll_until(
                "the UDP flow reaches the pod",
                || request(dns_address).unwrap_or_default(),
                |answer| answer == "pod1",
            );
            drop(plane);
        });
    }
}

fn raw_sctp_socket(net: &Net, namespace: &str) -> Socket {
    let socket = net.inside(namespace, || Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(132))).unwrap());
    socket.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    socket
}

fn sctp_associations<P: Plane>(net: &Net, start: &StartPlane<'_, P>) {
    let mut plane = start(&[ipv4_service(&[PodState::Ready(1)])]);
    let client = raw_sctp_socket(net, "out");
    let pods = [raw_sctp_socket(net, "pod1"), raw_sctp_socket(net, "pod2")];
    let send = || {
        let destination: SocketAddr = "10.96.0.10:0".parse().unwrap();
        client
            .send_to(&requests::sctp_packet(40_000, 54, 0, &requests::init_chunk(1, &[])), &destination.into())
            .unwrap();
        let received = |socket: &Socket| {
            let mut buffer = [0; 128];
            let length = uninterrupted(|| (&mut &*socket).read(&mut buffer)).ok()?;
            // The destination port follows the 20-byte IP header and the source port.
            (length > 24 && buffer[22..24] == 8054_u16.to_be_bytes()).then_some(())
        };
        (1..).zip(&pods).filter_map(|(number, socket)| received(socket).map(|()| number)).collect::<Vec<u8>>()
    };
    assert_eq!(send(), [1]);
    assert_eq!(count_flows(net, "sctp", 54), 1);
    plane.update(&[ipv4_service(&[PodState::Ready(2), PodState::Draining(1)])]);
    assert_eq!(send(), [1], "a draining pod keeps its association");
    std::thread::sleep(Duration::from_millis(700));
    assert_eq!(send(), [1], "the association must survive both cleanup passes");
    plane.update(&[ipv4_service(&[PodState::Ready(2)])]);
    poll_until("the flow leaves the removed pod", send, |pods| pods == &[2]);
    assert_eq!(count_flows(net, "sctp", 54), 1);
    plane.update(&[ipv4_service(&[])]);
    poll_until("flows are deleted when no endpoint is left", || count_flows(net, "sctp", 54), |count| *count == 0);
    plane.update(&[ipv4_service(&[PodState::Ready(1)])]);
    poll_until("the Service is served again", send, |pods| pods == &[1]);
    plane.update(&[]);
    poll_until("flows of the deleted Service are deleted", || count_flows(net, "sctp", 54), |count| *count == 0);
}

/// A connection that reuses a closed connection's port may get the same conntrack ID. Deleting the closed entry could
/// then break the new connection, so closed entries must be left alone.
fn closed_connection<P: Plane>(net: &Net, start: &StartPlane<'_, P>) {
    let mut plane = start(&[ipv4_service(&[PodState::Ready(1)])]);
    // The client closes first. This setting lets it reuse its port after a second.
    sh(&format!("ip netns exec {} sysctl -qw net.ipv4.tcp_tw_reuse=1", net.name("out")));
    let connect_from_fixed_port = || {
        let socket = net.inside("out", || Socket::new(Domain::IPV4, Type::STREAM, None).unwrap());
        socket.set_reuse_address(true).unwrap();
        socket.bind(&"0.0.0.0:40123".parse::<SocketAddr>().unwrap().into()).unwrap();
        socket
            .connect_timeout(&ECHO.parse::<SocketAddr>().unwrap().into(), RESPONSE_TIMEOUT)
            .map(|()| TcpStream::from(socket))
    };
    let mut first = connect_from_fixed_port().unwrap();
    echo(&mut first).unwrap();
    drop(first);
    let mut open = connect(net, ECHO);
    plane.update(&[ipv4_service(&[PodState::Ready(2)])]);
    assert_eq!(echo_until_error(&mut open), ErrorKind::ConnectionReset);
    // Wait for both conntrack cleanup passes.
    std::thread::sleep(Duration::from_millis(1_200));
    let listing = sh(&format!("ip netns exec {} conntrack -L -p tcp --orig-port-src 40123", net.name("node")));
    assert!(listing.contains("TIME_WAIT") && listing.contains("src=10.244.1.2"), "{listing}");
    sh(&format!("ip -n {} link set eth0 down", net.name("pod1")));
    echo(&mut connect_from_fixed_port().unwrap()).unwrap();
}

/// Creates enough flows that scanning them takes much longer than a rule update, and checks that updates do not wait
/// for the scan.
fn large_conntrack_table<P: Plane>(net: &Net, start: &StartPlane<'_, P>) {
    const FLOWS: u16 = 60_000;
    let mut plane = start(&[ipv4_service(&[PodState::Ready(1)])]);
    let baseline = fastest_update(&mut plane);
    // Dropping the plane finishes pending conntrack cleanup.
    drop(plane);
    let mut plane = start(&[ipv4_service(&[PodState::Ready(1)])]);
    let flood_socket = net.inside("out", || UdpSocket::bind("0.0.0.0:0").unwrap());
    for port in 1..=FLOWS {
        // Nothing listens on these ports, so the ICMP errors return to this socket.
        let _ = flood_socket.send_to(b"!", ("10.244.2.2", port));
        let _ = flood_socket.send_to(b"!", ("10.244.2.2", port));
    }
    let count = || -> usize { sh(&format!("ip netns exec {} conntrack -C", net.name("node"))).trim().parse().unwrap() };
    let flow_count = count();
    assert!(flow_count > usize::from(FLOWS / 2), "{flow_count} flows");
    let (request, mut stream) = (udp_client(net), connect(net, ECHO));
    assert_eq!(request(DNS).unwrap(), "pod1");
    let started = Instant::now();
    plane.update_unchecked(&[ipv4_service(&[PodState::Ready(2)])]);
    poll_until(
        "the stale flow is deleted from the large table",
        || request(DNS).unwrap_or_default(),
        |answer| answer == "pod2",
    );
    let cleanup_time = started.elapsed();
    assert_eq!(echo_until_error(&mut stream), ErrorKind::ConnectionReset);
    assert!(count() > flow_count - 100, "unrelated flows must be kept");
    plane.update_unchecked(&[ipv4_service(&[PodState::Ready(1)])]);
    let under_load = fastest_update(&mut plane);
    eprintln!(
        "{flow_count} flows: cleanup took {cleanup_time:?}; an update took {under_load:?}, and {baseline:?} without the flows"
    );
    assert!(
        under_load < baseline + Duration::from_millis(60),
        "an update took {under_load:?}, and {baseline:?} without the flows"
    );
}

/// Returns the shortest time of four updates, each removing too many endpoints for conntrack cleanup to handle one by
/// one.
fn fastest_update<P: Plane>(plane: &mut ProgrammedKernel<P>) -> Duration {
    let pods: Vec<PodState> = (1..=12).map(PodState::Ready).collect();
    let time_update = |_| {
        plane.update_unchecked(&[ipv4_service(&pods)]);
        let started = Instant::now();
        plane.update_unchecked(&[ipv4_service(&pods[..1])]);
        started.elapsed()
    };
    (0..4).map(time_update).min().unwrap()
}
