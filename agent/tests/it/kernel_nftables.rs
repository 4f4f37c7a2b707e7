//! Tests the nftables data plane on a real kernel, with real packets in network namespaces.
//!
//! Requires root and the nftables, iptables, iproute2 and conntrack packages. The tests fail rather than skip without
//! them.

use crate::common::agent::{Agent, Traffic, assert_within};
use crate::common::contract;
use crate::common::net::{Net, RESPONSE_TIMEOUT, sh};
use crate::common::programmed_kernel::{ProgrammedKernel, Services};
use crate::common::{endpoint, service, uninterrupted};
use fairlead_agent::Mode;
use fairlead_agent::kernel::linux::Nftables;
use fairlead_agent::plan::nftables::Op;
use fairlead_agent::plan::{Family, NftablesPlane};
use fairlead_proto::v1::{Endpoint, ServiceItem};
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

type Plane = ProgrammedKernel<NftablesPlane>;

fn start(net: &Net, services: &Services) -> Plane {
    ProgrammedKernel::start(Nftables::new(Some(net.path("node"))), contract::node_facts(), services)
}

#[test]
fn satisfies_contract() {
    let net = Net::build("n");
    let rows = contract::table();
    let services: Vec<_> = rows.iter().map(|row| (row.item.clone(), row.endpoints.clone())).collect();
    let _plane = start(&net, &services);
    let (failures, count) = contract::run_cases(&net);
    assert!(failures.is_empty(), "{} of {count} cases:\n{}", failures.len(), failures.join("\n"));
    assert!(count >= 150, "{count}");
}

#[test]
fn ruleset_round_trips_through_nft() {
    let net = Net::build("p");
    let rows = contract::table();
    let services: Vec<_> = rows.iter().map(|row| (row.item.clone(), row.endpoints.clone())).collect();
    let plane = start(&net, &services);
    let node = net.name("node");
    let ruleset = sh(&format!("ip netns exec {node} nft list ruleset"));
    assert!(ruleset.contains("dnat"), "{ruleset}");
    for forbidden in ["meta mark", "[invalid", "unknown"] {
        assert!(!ruleset.contains(forbidden), "{forbidden}: {ruleset}");
    }
    // Loading the listing into another namespace must reproduce it byte for byte.
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), &ruleset).unwrap();
    let other_namespace = net.name("pod1");
    sh(&format!("ip netns exec {other_namespace} nft -f {}", file.path().display()));
    assert_eq!(sh(&format!("ip netns exec {other_namespace} nft list ruleset")), ruleset);
    drop(plane);
}

#[test]
fn restart_changes_nothing() {
    let net = Net::build("q");
    let rows = contract::table();
    let services: Vec<_> = rows.iter().map(|row| (row.item.clone(), row.endpoints.clone())).collect();
    let plane = start(&net, &services);
    let before = plane.kernel.observe().unwrap();
    drop(plane);
    let plane = start(&net, &services);
    assert!(before == plane.kernel.observe().unwrap(), "a restart must not change the kernel");
}

/// If an existing table failed the support check, a restarted agent would not start or, in automatic mode, would switch
/// to another data plane.
#[test]
fn support_check_passes_with_existing_table() {
    let net = Net::build("y");
    let udp = service("dns", "10.96.0.53", &["53/UDP"]);
    let plane = start(&net, &[(udp, vec![endpoint("10.244.1.2", "node1", &["53/UDP"])])]);
    let ruleset = || sh(&format!("ip netns exec {} nft list ruleset", net.name("node")));
    let before = ruleset();
    assert!(
        before.contains("pick-udp-"),
        "the table's first class must differ from the one that the check uses: {before}"
    );
    Nftables::new(Some(net.path("node"))).check().unwrap();
    assert_eq!(ruleset(), before, "the check must not change the ruleset");
    drop(plane);
}

fn web(pods: &[u8]) -> (ServiceItem, Vec<Endpoint>) {
    let endpoints = pods
        .iter()
        .map(|pod| endpoint(&format!("10.244.{pod}.2"), "node1", &["http:8080/TCP", "echo:8081/TCP", "dns:8053/UDP"]));
    (service("web", "10.96.0.10", &["http:80/TCP", "echo:81/TCP", "dns:53/UDP"]), endpoints.collect())
}

/// A packet that reads the endpoint count before a commit and the slot after it must still find an endpoint.
///
/// .config/nextest.toml matches this test's name to run it alone.
#[test]
fn no_first_packet_is_lost_while_endpoints_change() {
    const PACKETS: u32 = 1_000_000;
    let net = Net::build("s");
    let mut plane = start(&net, &[web(&[1, 2])]);
    let received: Arc<AtomicU32> = Arc::default();
    for pod in ["pod1", "pod2"] {
        // Add a socket that only counts packets and does not respond.
        let socket = net.inside(pod, || UdpSocket::bind("0.0.0.0:9053").unwrap());
        nix::sys::socket::setsockopt(&socket, nix::sys::socket::sockopt::RcvBufForce, &(64 << 20)).unwrap();
        let received = received.clone();
        std::thread::spawn(move || {
            let mut buffer = [0; 16];
            while socket.recv(&mut buffer).is_ok() {
                received.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    let counted_service = |pods: &[u8]| {
        let (mut item, _) = web(&[]);
        item.ports.iter_mut().for_each(|port| port.port += 900);
        item.cluster_ips = vec!["10.96.0.77".into()];
        item.name = "counted".into();
        let endpoints = pods.iter().map(|pod| endpoint(&format!("10.244.{pod}.2"), "node1", &["dns:9053/UDP"]));
        (item, endpoints.collect::<Vec<_>>())
    };
    plane.update(&[web(&[1, 2]), counted_service(&[1, 2])]);
    let done: Arc<AtomicBool> = Arc::default();
    let sent = {
        let (done, path) = (done.clone(), net.path("out"));
        std::thread::spawn(move || {
            let sent =
                fairlead_agent::kernel::linux::in_namespace(Some(&path), || send_first_packets(PACKETS)).unwrap();
            done.store(true, Ordering::Relaxed);
            sent
        })
    };
    let mut updates = 0;
    while !done.load(Ordering::Relaxed) {
        let pods: &[u8] = [&[1, 2][..], &[2], &[1, 2], &[1]][updates % 4];
        plane.update_unchecked(&[web(&[1, 2]), counted_service(pods)]);
        updates += 1;
    }
    let sent = sent.join().unwrap();
    let deadline = Instant::now() + Duration::from_secs(10);
    while received.load(Ordering::Relaxed) < sent && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(50));
    }
    assert_eq!(sent, PACKETS);
    assert_eq!(received.load(Ordering::Relaxed), sent, "after {updates} changes");
    assert!(updates > 200, "{updates} changes");
}

/// Sends `count` datagrams, each from a new socket so that it starts a new flow. Returns the number sent.
fn send_first_packets(count: u32) -> u32 {
    let mut sent = 0;
    let destination: SocketAddr = "10.96.0.77:953".parse().unwrap();
    while sent < count {
        // Send small batches, because a queue overflow would look like a lost packet.
        let sockets: Vec<UdpSocket> = (0..100).map(|_| UdpSocket::bind("0.0.0.0:0").unwrap()).collect();
        for socket in &sockets {
            if socket.send_to(b"!", destination).is_ok() {
                sent += 1;
            }
        }
    }
    sent
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_repairs_drift_within_two_seconds() {
    let net = Net::build("u");
    let (address, mut streams) = crate::common::mock_server::start_server().await;
    let state = tempfile::tempdir().unwrap();
    let agent = Agent::start(&net, &address, state.path(), Mode::Nftables);
    let mut stream = crate::common::mock_server::accept_stream(&mut streams).await;
    assert_eq!(stream.hello.mode, "nftables");
    stream.send_welcome().await;
    stream.send_delta(crate::common::full_delta(3, &[web(&[1, 2])])).await;
    assert_eq!(stream.next_applied().await, 3);
    let node = net.name("node");
    let list_table = || sh(&format!("ip netns exec {node} nft list table ip fairlead"));
    let intact = list_table();
    // Unlike `list_table`, this tolerates a missing table.
    let entries_in = |namespace: &str| {
        let arguments = ["netns", "exec", namespace, "nft", "list", "table", "ip", "fairlead"];
        let output = std::process::Command::new("ip").args(arguments).output().unwrap();
        sorted(&String::from_utf8_lossy(&output.stdout))
    };
    // The agent can repair its table before the test has listed it. So a copy shows that each command does damage.
    let without_agent = net.name("pod1");
    let copy = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(copy.path(), format!("flush ruleset\n{intact}\n")).unwrap();
    for tampering in [
        "flush chain ip fairlead services",
        "flush map ip fairlead frontends",
        "flush set ip fairlead cluster-ips",
        "delete table ip fairlead",
        "add element ip fairlead dropped { 10.96.0.10 . tcp . 80 }",
        "add rule ip fairlead services drop",
        "add chain ip fairlead stray",
    ] {
        sh(&format!("ip netns exec {without_agent} nft -f {}", copy.path().display()));
        let undamaged = entries_in(&without_agent);
        sh(&format!("ip netns exec {without_agent} nft {tampering}"));
        assert_ne!(entries_in(&without_agent), undamaged, "{tampering}");

        sh(&format!("ip netns exec {node} nft {tampering}"));
        assert_within(tampering, Duration::from_secs(2), || entries_in(&node) == sorted(&intact)).await;
    }
    sh(&format!("ip netns exec {without_agent} nft flush ruleset"));
    assert_eq!(net.count_responses("out", "10.96.0.10:80", 20).len(), 2);
    agent.stop().await;
    assert_eq!(sorted(&list_table()), sorted(&intact), "the rules must outlive the agent");
}

/// Splits an `nft` listing into sorted entries, because hash sets list their elements in arbitrary order.
fn sorted(listing: &str) -> Vec<String> {
    let mut entries: Vec<String> = listing
        .split([',', '\n'])
        .map(|entry| entry.trim().trim_start_matches("elements = {").trim().trim_end_matches(" }").to_owned())
        .collect();
    entries.sort();
    entries
}

#[tokio::test(flavor = "multi_thread")]
async fn switching_between_iptables_and_nftables_loses_no_connection() {
    let net = Arc::new(Net::build("v"));
    let state = tempfile::tempdir().unwrap();
    let mut traffic: Option<Traffic> = None;
    let mut connection: Option<TcpStream> = None;
    for (round, mode) in [Mode::Iptables, Mode::Nftables, Mode::Iptables, Mode::Auto].into_iter().enumerate() {
        let (address, mut streams) = crate::common::mock_server::start_server().await;
        let agent = Agent::start(&net, &address, state.path(), mode);
        let mut stream = crate::common::mock_server::accept_stream(&mut streams).await;
        stream.send_welcome().await;
        stream.send_delta(crate::common::full_delta(3 + round as u64, &[web(&[1, 2])])).await;
        stream.next_applied().await;
        let traffic_net = net.clone();
        let traffic = traffic.get_or_insert_with(|| Traffic::start(traffic_net, "10.96.0.10:80"));
        traffic.set_phase(format!("round {round}, switching to {mode}"));
        connection.get_or_insert_with(|| net.inside("out", || TcpStream::connect("10.96.0.10:81").unwrap()));
        let (has_nftables_table, has_iptables_chains) = (
            || sh(&format!("ip netns exec {} nft list tables", net.name("node"))).contains(" fairlead\n"),
            || sh(&format!("ip netns exec {} iptables-save", net.name("node"))).contains("KUBE-SVC"),
        );
        let uses_nftables = matches!(mode, Mode::Nftables | Mode::Auto);
        assert_within("only the new mode's rules remain", Duration::from_secs(3), || {
            (has_nftables_table(), has_iptables_chains()) == (uses_nftables, !uses_nftables)
        })
        .await;
        traffic.set_phase(format!("round {round}, {mode} only"));
        tokio::time::sleep(Duration::from_millis(300)).await;
        agent.stop().await;
    }
    traffic.unwrap().stop_and_verify(200);
    let mut connection = connection.unwrap();
    connection.set_read_timeout(Some(Duration::from_secs(3))).unwrap();
    connection.write_all(b"still").unwrap();
    let mut buffer = [0; 5];
    connection.read_exact(&mut buffer).expect("the connection must survive every mode switch");
    assert_eq!(&buffer, b"still");
}

/// A table from another version cannot be updated in place. It must be recreated without ever being empty.
#[test]
fn replaces_incompatible_table_without_interrupting_traffic() {
    let net = Arc::new(Net::build("x"));
    let services: Vec<_> = std::iter::once(web(&[1, 2]))
        .chain((0..2_000).map(|index| {
            let (third, fourth) = (index / 250, index % 250);
            let backend = endpoint(&format!("10.244.{third}.{fourth}"), "node1", &["http:8080/TCP"]);
            (service(&format!("more{index}"), &format!("10.97.{third}.{fourth}"), &["http:80/TCP"]), vec![backend])
        }))
        .collect();
    let mut plane = start(&net, &services);
    let before = plane.kernel.observe().unwrap();
    let node = net.name("node");
    for verb in ["flush", "delete"] {
        sh(&format!("ip netns exec {node} nft {verb} chain ip fairlead refuse-output"));
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "add chain ip fairlead refuse-output { type filter hook forward priority 17; }\n")
        .unwrap();
    sh(&format!("ip netns exec {node} nft -f {}", file.path().display()));
    let traffic = Traffic::start(net.clone(), "10.96.0.10:80");
    std::thread::sleep(Duration::from_millis(100));
    plane.resync();
    std::thread::sleep(Duration::from_millis(100));
    traffic.stop_and_verify(20);
    assert!(before == plane.kernel.observe().unwrap());
}

/// If the elements are updated and a later part of the batch is rejected, no later diff would identify the stale flows,
/// so they must be deleted anyway.
#[test]
fn deletes_stale_flows_when_later_op_is_rejected() {
    let net = Net::build("w");
    let mut plane = start(&net, &[web(&[1])]);
    let socket = net.inside("out", || UdpSocket::bind("0.0.0.0:0").unwrap());
    socket.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
    let request = || {
        let mut buffer = [0; 64];
        socket.send_to(b"?", "10.96.0.10:53").unwrap();
        uninterrupted(|| socket.recv(&mut buffer)).map(|length| String::from_utf8_lossy(&buffer[..length]).into_owned())
    };
    assert_eq!(request().unwrap(), "pod1");
    let mut ops = plane.desired.update_all(&crate::common::view(&[web(&[2])])).ops;
    ops.push(Op::DropChain { family: Family::V4, name: "not-there".into() });
    plane.kernel.execute(&ops).unwrap_err();
    net.wait_for_conntrack_cleanup(&socket);
    assert_eq!(request().unwrap(), "pod2", "the flow must leave the removed endpoint");
}
