//! Tests traffic distribution on a real kernel: weights, slow start, Maglev, load balancer health checks and endpoint
//! removal.
//!
//! Requires root and the nftables, iptables, iproute2 and conntrack packages. The tests fail rather than skip without
//! them.

use crate::common::agent::Agent;
use crate::common::cases;
use crate::common::net::{Net, PATIENCE, sh};
use crate::common::programmed::Programmed;
use crate::common::shares::{at, weights_hold};
use crate::common::{endpoint, service};
use fairlead_agent::Mode;
use fairlead_agent::kernel::linux::{Iptables, Nftables};
use fairlead_agent::plan::NftablesPlane;
use fairlead_proto::model::annotations;
use fairlead_proto::v1::{Endpoint, EndpointRef, NodeDelta, ServiceItem};
use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

#[test]
fn distributes_by_weight_nftables() {
    let net = Net::build("A");
    weights_hold(&net, Nftables::new(Some(net.path("node"))));
}

#[test]
fn distributes_by_weight_iptables() {
    let net = Net::build("B");
    let names = cases::node().names;
    weights_hold(&net, Iptables::new(names).in_namespace(Some(net.path("node"))));
}

fn hashed(pods: &[usize]) -> (ServiceItem, Vec<Endpoint>) {
    let mut item = service("hashed", "10.96.0.78", &["dns:53/UDP"]);
    item.annotations.insert(annotations::SCHEDULER.into(), "mh".into());
    (item, pods.iter().map(|pod| at(*pod, 8_053, 1)).collect())
}

/// Returns the pod that responds to each of 50 clients, keyed by the last octet of the client's address.
fn answers(net: &Net) -> BTreeMap<u8, String> {
    net.inside("out", || {
        let mut answers = BTreeMap::new();
        for client in 10..60 {
            for _ in 0..2 {
                // A new source port makes each request a new flow.
                let socket = UdpSocket::bind((Ipv4Addr::new(192, 0, 2, client), 0)).unwrap();
                socket.set_read_timeout(Some(PATIENCE)).unwrap();
                socket.send_to(b"?", "10.96.0.78:53").unwrap();
                let mut buffer = [0; 64];
                let length = socket.recv(&mut buffer).unwrap();
                let pod = String::from_utf8_lossy(&buffer[..length]).into_owned();
                assert_eq!(*answers.entry(client).or_insert(pod.clone()), pod, "client {client} must stay on one pod");
            }
        }
        answers
    })
}

#[test]
fn maglev_assigns_clients_consistently_nftables() {
    let net = Net::build("C");
    for client in 10..60 {
        sh(&format!("ip -n {} addr add 192.0.2.{client}/24 dev eth0", net.name("out")));
    }
    let mut plane: Programmed<NftablesPlane> =
        Programmed::start(Nftables::new(Some(net.path("node"))), cases::node(), &[hashed(&[1, 2])]);
    let first = answers(&net);
    let at_one = first.values().filter(|pod| *pod == "pod1").count();
    assert!((5..45).contains(&at_one), "both pods must have clients, but pod1 has {at_one} of 50");
    let written = plane.step(&[hashed(&[1])]).len();
    assert!(answers(&net).values().all(|pod| pod == "pod1"));
    plane.step(&[hashed(&[1, 2])]);
    assert_eq!(answers(&net), first, "each client must return to its original pod");
    assert!(written < 4_093, "{written} operations; unchanged slots must not be rewritten");
    // A restart must not change the kernel.
    let before = plane.kernel.observe().unwrap();
    let again: Programmed<NftablesPlane> =
        Programmed::start(Nftables::new(Some(net.path("node"))), cases::node(), &[hashed(&[1, 2])]);
    assert!(again.kernel.observe().unwrap() == before);
    let listed = sh(&format!("ip netns exec {} nft list chain ip fairlead pick-udp-4093-maglev", net.name("node")));
    assert!(listed.contains("jhash ip saddr mod 4093"), "{listed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_start_ramps_up_new_endpoint_nftables() {
    let net = Net::build("D");
    let (address, mut streams) = crate::common::server::server().await;
    let state = tempfile::tempdir().unwrap();
    let agent = Agent::start(&net, (&address, state.path()), Mode::Nftables);
    let mut stream = crate::common::server::stream(&mut streams).await;
    stream.welcome().await;
    let slow = |pods: &[usize]| {
        let mut item = service("slow", "10.96.0.79", &["dns:53/UDP"]);
        item.annotations.insert(annotations::SLOW_START.into(), "5s".into());
        let mut endpoints: Vec<Endpoint> = pods.iter().map(|pod| at(*pod, 8_053, 1)).collect();
        endpoints.iter_mut().for_each(|endpoint| endpoint.weight = None);
        (item, endpoints)
    };
    stream.delta(crate::common::full(3, &[slow(&[1])])).await;
    assert_eq!(stream.applied().await, 3);
    let node = net.name("node");
    let slots = || {
        let listed = sh(&format!("ip netns exec {node} nft list map ip fairlead endpoints-udp"));
        let of = |pod: &str| listed.matches(&format!("{pod} . 8053")).count();
        (of("10.244.1.2"), of("10.244.2.2"))
    };
    assert_eq!(slots(), (1, 0));
    let begun = Instant::now();
    stream.delta(crate::common::full(4, &[slow(&[1, 2])])).await;
    assert_eq!(stream.applied().await, 4);
    let mut seen = vec![slots()];
    assert_eq!(seen, [(10, 1)], "the new endpoint must start at a tenth of its weight");
    let mut before = (10, 1);
    while seen.last() != Some(&(1, 1)) {
        assert!(begun.elapsed() < Duration::from_secs(15), "{seen:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
        let now = slots();
        // An update takes two transactions, so a state that only one listing shows may be an intermediate one.
        if now == std::mem::replace(&mut before, now) && seen.last() != Some(&now) {
            seen.push(now);
        }
    }
    let took = begun.elapsed();
    assert!(took > Duration::from_secs(4), "{took:?}: {seen:?}");
    let share = |(old_slots, new_slots): &(usize, usize)| (new_slots * 1_000) / old_slots;
    assert!(seen.windows(2).all(|pair| share(&pair[0]) < share(&pair[1])), "the share must only grow: {seen:?}");
    assert!(seen.len() >= 6, "the share must grow gradually: {seen:?}");
    agent.stop().await;
}

/// Polls a health check port until it returns the expected status and weight, then returns the body.
fn health(net: &Net, to: &str, wanted: (u16, &str)) -> String {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let last = ask_health(net, to);
        match &last {
            Some((status, weight, body)) if (*status, weight.as_str()) == wanted => return body.clone(),
            _ => assert!(Instant::now() < deadline, "{to}: expected {wanted:?}, got {last:?}"),
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Returns the status, weight header and body of a health check, or `None` if the connection fails.
fn ask_health(net: &Net, to: &str) -> Option<(u16, String, String)> {
    let to: SocketAddr = to.parse().unwrap();
    let text = net.inside("out", || {
        let mut stream = TcpStream::connect_timeout(&to, PATIENCE).ok()?;
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: lb\r\nConnection: close\r\n\r\n").unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).unwrap();
        Some(text)
    })?;
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    let weight = head.lines().find_map(|line| line.strip_prefix("x-load-balancing-endpoint-weight: "));
    Some((status, weight.unwrap_or_default().to_owned(), body.to_owned()))
}

#[tokio::test(flavor = "multi_thread")]
async fn health_check_node_port_reports_local_endpoints_nftables() {
    let net = Net::build("E");
    let (address, mut streams) = crate::common::server::server().await;
    let state = tempfile::tempdir().unwrap();
    let agent = Agent::start(&net, (&address, state.path()), Mode::Nftables);
    let mut stream = crate::common::server::stream(&mut streams).await;
    stream.welcome().await;
    let edge = |pods: &[usize], port: u32| {
        let item = ServiceItem {
            r#type: "LoadBalancer".into(),
            external_local: true,
            health_check_node_port: port,
            ..service("edge", "10.96.0.80", &["dns:53:30053/UDP"])
        };
        (item, pods.iter().map(|pod| at(*pod, 8_053, 1)).collect::<Vec<_>>())
    };
    stream.delta(crate::common::full(3, &[edge(&[1, 2], 32_100)])).await;
    assert_eq!(stream.applied().await, 3);
    let body = health(&net, "192.0.2.1:32100", (200, "1"));
    let expected = "{\n\t\"service\": {\n\t\t\"namespace\": \"default\",\n\t\t\"name\": \"edge\"\n\t},\n\t\"localEndpoints\": 1,\n\t\"serviceProxyHealthy\": true\n}\n";
    assert_eq!(body, expected);
    health(&net, "[2001:db8::1]:32100", (200, "1"));
    stream.delta(crate::common::full(4, &[edge(&[2], 32_100)])).await;
    assert_eq!(stream.applied().await, 4);
    let body = health(&net, "192.0.2.1:32100", (503, "0"));
    assert!(body.contains("\"localEndpoints\": 0"), "{body}");
    stream.delta(crate::common::full(5, &[edge(&[1], 32_101)])).await;
    assert_eq!(stream.applied().await, 5);
    let closed = || net.ask("out", "192.0.2.1:32100", 1).contains_key("refused");
    let deadline = Instant::now() + PATIENCE;
    while !closed() {
        assert!(Instant::now() < deadline, "the old health check port must be closed");
    }
    health(&net, "192.0.2.1:32101", (200, "1"));
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_endpoint_keeps_connections_only_if_alive_nftables() {
    let net = Net::build("F");
    let (address, mut streams) = crate::common::server::server().await;
    let state = tempfile::tempdir().unwrap();
    let agent = Agent::start(&net, (&address, state.path()), Mode::Nftables);
    let mut stream = crate::common::server::stream(&mut streams).await;
    stream.welcome().await;
    let echo = |pod: usize| {
        let base = endpoint(&format!("10.244.{pod}.2"), &format!("node{pod}"), &["echo:8081/TCP"]);
        Endpoint { pod_name: format!("pod{pod}"), ..base }
    };
    let both = vec![echo(1), echo(2)];
    stream.delta(crate::common::full(3, &[(service("echo", "10.96.0.81", &["echo:81/TCP"]), both)])).await;
    assert_eq!(stream.applied().await, 3);
    let mut connections: BTreeMap<usize, TcpStream> = BTreeMap::new();
    while connections.len() < 2 {
        let one = net.inside("out", || TcpStream::connect("10.96.0.81:81").unwrap());
        one.set_read_timeout(Some(PATIENCE)).unwrap();
        let node = net.name("node");
        let port = one.local_addr().unwrap().port();
        let flows = sh(&format!("ip netns exec {node} conntrack -L -p tcp --sport {port}"));
        let pod = if flows.contains("src=10.244.1.2") { 1 } else { 2 };
        connections.insert(pod, one);
    }
    let goes_on = |stream: &mut TcpStream| -> bool {
        let mut buffer = [0; 1];
        stream.write_all(b"!").is_ok() && stream.read_exact(&mut buffer).is_ok()
    };
    assert!(connections.values_mut().all(goes_on));
    // pod1 stops matching the selector but keeps running; pod2 dies.
    let gone =
        |pod: usize, alive| EndpointRef { address: format!("10.244.{pod}.2"), pod_name: format!("pod{pod}"), alive };
    let endpoints = crate::common::changed("echo", &[gone(1, true), gone(2, false)], &[]);
    stream.delta(NodeDelta { from: Some(3), to: 4, endpoints, ..NodeDelta::default() }).await;
    assert_eq!(stream.applied().await, 4);
    let deadline = Instant::now() + PATIENCE;
    while goes_on(connections.get_mut(&2).unwrap()) {
        assert!(Instant::now() < deadline, "the connection to the dead pod must be reset");
    }
    assert!(goes_on(connections.get_mut(&1).unwrap()), "the connection to the running pod must stay open");
    assert_eq!(
        net.ask("out", "10.96.0.81:81", 1).into_keys().collect::<Vec<_>>(),
        ["refused"],
        "removed endpoints must get no new connections"
    );
    agent.stop().await;
}
