//! Tests traffic distribution on a real kernel: weights, slow start, Maglev, load balancer health checks and endpoint
//! removal.
//!
//! Requires root and the nftables, iptables, iproute2 and conntrack packages. The tests fail rather than skip without
//! them.

use crate::common::agent::Agent;
use crate::common::contract;
use crate::common::distribution::{assert_weighted_distribution, weighted_endpoint};
use crate::common::net::{Net, RESPONSE_TIMEOUT, poll_until, sh};
use crate::common::programmed_kernel::ProgrammedKernel;
use crate::common::{endpoint, service, uninterrupted};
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
    assert_weighted_distribution(&net, Nftables::new(Some(net.path("node"))));
}

#[test]
fn distributes_by_weight_iptables() {
    let net = Net::build("B");
    let names = contract::node_facts().names;
    assert_weighted_distribution(&net, Iptables::new(names).in_namespace(Some(net.path("node"))));
}

fn maglev_service(pods: &[usize]) -> (ServiceItem, Vec<Endpoint>) {
    let mut item = service("hashed", "10.96.0.78", &["dns:53/UDP"]);
    item.annotations.insert(annotations::SCHEDULER.into(), "mh".into());
    (item, pods.iter().map(|pod| weighted_endpoint(*pod, 8_053, 1)).collect())
}

/// Returns the pod that responds to each of 50 clients, keyed by the last octet of the client's address.
fn pods_by_client(net: &Net) -> BTreeMap<u8, String> {
    net.inside("out", || {
        let mut assignments = BTreeMap::new();
        for client in 10..60 {
            for _ in 0..2 {
                // A new source port makes each request a new flow.
                let socket = UdpSocket::bind((Ipv4Addr::new(192, 0, 2, client), 0)).unwrap();
                socket.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
                socket.send_to(b"?", "10.96.0.78:53").unwrap();
                let mut buffer = [0; 64];
                let length = uninterrupted(|| socket.recv(&mut buffer)).unwrap();
                let pod = String::from_utf8_lossy(&buffer[..length]).into_owned();
                assert_eq!(
                    *assignments.entry(client).or_insert(pod.clone()),
                    pod,
                    "client {client} must stay on one pod"
                );
            }
        }
        assignments
    })
}

#[test]
fn maglev_assigns_clients_consistently_nftables() {
    let net = Net::build("C");
    for client in 10..60 {
        sh(&format!("ip -n {} addr add 192.0.2.{client}/24 dev eth0", net.name("out")));
    }
    let mut plane: ProgrammedKernel<NftablesPlane> = ProgrammedKernel::start(
        Nftables::new(Some(net.path("node"))),
        contract::node_facts(),
        &[maglev_service(&[1, 2])],
    );
    let initial = pods_by_client(&net);
    let pod1_clients = initial.values().filter(|pod| *pod == "pod1").count();
    assert!((5..45).contains(&pod1_clients), "both pods must have clients, but pod1 has {pod1_clients} of 50");
    let op_count = plane.update(&[maglev_service(&[1])]).len();
    assert!(pods_by_client(&net).values().all(|pod| pod == "pod1"));
    plane.update(&[maglev_service(&[1, 2])]);
    assert_eq!(pods_by_client(&net), initial, "each client must return to its original pod");
    assert!(op_count < 4_093, "{op_count} operations; unchanged slots must not be rewritten");
    // A restart must not change the kernel.
    let before = plane.kernel.observe().unwrap();
    let restarted: ProgrammedKernel<NftablesPlane> = ProgrammedKernel::start(
        Nftables::new(Some(net.path("node"))),
        contract::node_facts(),
        &[maglev_service(&[1, 2])],
    );
    assert!(restarted.kernel.observe().unwrap() == before);
    let listing = sh(&format!("ip netns exec {} nft list chain ip fairlead pick-udp-4093-maglev", net.name("node")));
    assert!(listing.contains("jhash ip saddr mod 4093"), "{listing}");
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_start_ramps_up_new_endpoint_nftables() {
    let net = Net::build("D");
    let (address, mut streams) = crate::common::mock_server::start_server().await;
    let state = tempfile::tempdir().unwrap();
    let agent = Agent::start(&net, &address, state.path(), Mode::Nftables);
    let mut stream = crate::common::mock_server::accept_stream(&mut streams).await;
    stream.send_welcome().await;
    let slow_start_service = |pods: &[usize]| {
        let mut item = service("slow", "10.96.0.79", &["dns:53/UDP"]);
        // Long enough for a busy machine to list the rules twice during each step.
        item.annotations.insert(annotations::SLOW_START.into(), "15s".into());
        let mut endpoints: Vec<Endpoint> = pods.iter().map(|pod| weighted_endpoint(*pod, 8_053, 1)).collect();
        endpoints.iter_mut().for_each(|endpoint| endpoint.weight = None);
        (item, endpoints)
    };
    stream.send_delta(crate::common::full_delta(3, &[slow_start_service(&[1])])).await;
    assert_eq!(stream.next_applied().await, 3);
    let node = net.name("node");
    let slots = || {
        let listing = sh(&format!("ip netns exec {node} nft list map ip fairlead endpoints-udp"));
        let count_slots = |pod: &str| listing.matches(&format!("{pod} . 8053")).count();
        (count_slots("10.244.1.2"), count_slots("10.244.2.2"))
    };
    assert_eq!(slots(), (1, 0));
    let started = Instant::now();
    stream.send_delta(crate::common::full_delta(4, &[slow_start_service(&[1, 2])])).await;
    assert_eq!(stream.next_applied().await, 4);
    let mut history = vec![slots()];
    assert_eq!(history, [(10, 1)], "the new endpoint must start at a tenth of its weight");
    let mut previous = (10, 1);
    while history.last() != Some(&(1, 1)) {
        assert!(started.elapsed() < Duration::from_secs(30), "{history:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
        let current = slots();
        // An update takes two transactions, so a state that only one listing shows may be an intermediate one.
        if current == std::mem::replace(&mut previous, current) && history.last() != Some(&current) {
            history.push(current);
        }
    }
    let elapsed = started.elapsed();
    assert!(elapsed > Duration::from_secs(12), "{elapsed:?}: {history:?}");
    let share = |(old_slots, new_slots): &(usize, usize)| (new_slots * 1_000) / old_slots;
    assert!(history.windows(2).all(|pair| share(&pair[0]) < share(&pair[1])), "the share must only grow: {history:?}");
    assert!(history.len() >= 6, "the share must grow gradually: {history:?}");
    agent.stop().await;
}

/// Polls a health check port until it returns the expected status and weight, then returns the body.
fn wait_for_health(net: &Net, destination: &str, expected: (u16, &str)) -> String {
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    loop {
        let response = request_health(net, destination);
        match &response {
            Some((status, weight, body)) if (*status, weight.as_str()) == expected => return body.clone(),
            _ => assert!(Instant::now() < deadline, "{destination}: expected {expected:?}, got {response:?}"),
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Returns the status, weight header and body of a health check, or `None` if the connection fails.
fn request_health(net: &Net, destination: &str) -> Option<(u16, String, String)> {
    let destination: SocketAddr = destination.parse().unwrap();
    let text = net.inside("out", || {
        let mut stream = TcpStream::connect_timeout(&destination, RESPONSE_TIMEOUT).ok()?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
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
    let (address, mut streams) = crate::common::mock_server::start_server().await;
    let state = tempfile::tempdir().unwrap();
    let agent = Agent::start(&net, &address, state.path(), Mode::Nftables);
    let mut stream = crate::common::mock_server::accept_stream(&mut streams).await;
    stream.send_welcome().await;
    let load_balancer = |pods: &[usize], port: u32| {
        let item = ServiceItem {
            r#type: "LoadBalancer".into(),
            external_local: true,
            health_check_node_port: port,
            ..service("edge", "10.96.0.80", &["dns:53:30053/UDP"])
        };
        (item, pods.iter().map(|pod| weighted_endpoint(*pod, 8_053, 1)).collect::<Vec<_>>())
    };
    stream.send_delta(crate::common::full_delta(3, &[load_balancer(&[1, 2], 32_100)])).await;
    assert_eq!(stream.next_applied().await, 3);
    let body = wait_for_health(&net, "192.0.2.1:32100", (200, "1"));
    let expected = "{\n\t\"service\": {\n\t\t\"namespace\": \"default\",\n\t\t\"name\": \"edge\"\n\t},\n\t\"localEndpoints\": 1,\n\t\"serviceProxyHealthy\": true\n}\n";
    assert_eq!(body, expected);
    wait_for_health(&net, "[2001:db8::1]:32100", (200, "1"));
    stream.send_delta(crate::common::full_delta(4, &[load_balancer(&[2], 32_100)])).await;
    assert_eq!(stream.next_applied().await, 4);
    let body = wait_for_health(&net, "192.0.2.1:32100", (503, "0"));
    assert!(body.contains("\"localEndpoints\": 0"), "{body}");
    stream.send_delta(crate::common::full_delta(5, &[load_balancer(&[1], 32_101)])).await;
    assert_eq!(stream.next_applied().await, 5);
    let is_closed = || net.count_responses("out", "192.0.2.1:32100", 1).contains_key("refused");
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    while !is_closed() {
        assert!(Instant::now() < deadline, "the old health check port must be closed");
    }
    wait_for_health(&net, "192.0.2.1:32101", (200, "1"));
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_endpoint_keeps_connections_only_if_alive_nftables() {
    let net = Net::build("F");
    let (address, mut streams) = crate::common::mock_server::start_server().await;
    let state = tempfile::tempdir().unwrap();
    let agent = Agent::start(&net, &address, state.path(), Mode::Nftables);
    let mut stream = crate::common::mock_server::accept_stream(&mut streams).await;
    stream.send_welcome().await;
    let echo_endpoint = |pod: usize| {
        let base = endpoint(&format!("10.244.{pod}.2"), &format!("node{pod}"), &["echo:8081/TCP"]);
        Endpoint { pod_name: format!("pod{pod}"), ..base }
    };
    let backends = vec![echo_endpoint(1), echo_endpoint(2)];
    stream
        .send_delta(crate::common::full_delta(3, &[(service("echo", "10.96.0.81", &["echo:81/TCP"]), backends)]))
        .await;
    assert_eq!(stream.next_applied().await, 3);
    let mut connections: BTreeMap<usize, TcpStream> = BTreeMap::new();
    while connections.len() < 2 {
        let connection = net.inside("out", || TcpStream::connect("10.96.0.81:81").unwrap());
        connection.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
        let node = net.name("node");
        let port = connection.local_addr().unwrap().port();
        let flows = sh(&format!("ip netns exec {node} conntrack -L -p tcp --sport {port}"));
        let pod = if flows.contains("src=10.244.1.2") { 1 } else { 2 };
        connections.insert(pod, connection);
    }
    let is_open = |stream: &mut TcpStream| -> bool {
        let mut buffer = [0; 1];
        stream.write_all(b"!").is_ok() && stream.read_exact(&mut buffer).is_ok()
    };
    assert!(connections.values_mut().all(is_open));
    // pod1 stops matching the selector but keeps running; pod2 dies.
    let removed =
        |pod: usize, alive| EndpointRef { address: format!("10.244.{pod}.2"), pod_name: format!("pod{pod}"), alive };
    let endpoints = crate::common::endpoint_changes("echo", &[removed(1, true), removed(2, false)], &[]);
    stream.send_delta(NodeDelta { from: Some(3), to: 4, endpoints, ..NodeDelta::default() }).await;
    assert_eq!(stream.next_applied().await, 4);
    let to_dead_pod = connections.get_mut(&2).unwrap();
    poll_until("the connection to the dead pod is reset", || is_open(to_dead_pod), |is_open| !is_open);
    assert!(is_open(connections.get_mut(&1).unwrap()), "the connection to the running pod must stay open");
    assert_eq!(
        net.count_responses("out", "10.96.0.81:81", 1).into_keys().collect::<Vec<_>>(),
        ["refused"],
        "removed endpoints must get no new connections"
    );
    agent.stop().await;
}
