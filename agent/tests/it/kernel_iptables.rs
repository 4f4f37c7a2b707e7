//! Tests the iptables data plane on a real kernel, with real packets.
//!
//! Each test creates its own network namespaces: a node, two pods and an external client. Requires root and the
//! iptables, nftables, iproute2 and conntrack packages. The tests fail rather than skip without them.

use crate::common::agent::{Agent, assert_within};
use crate::common::net::{Net, RESPONSE_TIMEOUT, poll_until, sh};
use crate::common::programmed_kernel::{ProgrammedKernel, Services};
use crate::common::{compile_iptables as compile, endpoint, service, uninterrupted, view};
use fairlead_agent::Mode;
use fairlead_agent::kernel::Kernel;
use fairlead_agent::kernel::linux::{Flavor, Iptables};
use fairlead_agent::plan::iptables::diff::diff;
use fairlead_agent::plan::iptables::{FamilyTable, Op, Rule, Table};
use fairlead_agent::plan::{ChainNames, DiffStyle, Family, IptablesPlane, NodeFacts, Plane as _};
use fairlead_proto::v1::{
    Container, Endpoint, IntOrString, ObjectMeta, Pod, PodSpec, PodStatus, Probe, ServiceItem, TcpSocketAction,
    int_or_string,
};
use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::time::{Duration, Instant};

fn iptables(net: &Net, flavor: Flavor) -> Iptables {
    Iptables::new(ChainNames::new("KUBE").unwrap()).in_namespace(Some(net.path("node"))).flavor(flavor)
}

/// Returns the `nat` and `filter` tables of both IP families as text, without counters or timestamps.
fn dump(net: &Net, flavor: &str) -> String {
    let mut text = String::new();
    for program in ["iptables", "ip6tables"] {
        for table in ["nat", "filter"] {
            let saved = sh(&format!("ip netns exec {} {program}-{flavor}-save -t {table}", net.name("node")));
            let lines =
                saved.lines().filter(|line| line.starts_with("-A") || (line.starts_with(':') && line.contains(" - ")));
            text.extend(lines.map(|line| format!("{program} {table} {}\n", line.split(" [").next().unwrap())));
        }
    }
    text
}

fn facts() -> NodeFacts {
    NodeFacts { node_ips: vec!["192.0.2.1".parse().unwrap()], ..crate::common::facts("node1") }
}

/// An iptables kernel and its desired state.
type Plane = ProgrammedKernel<IptablesPlane>;

fn start(kernel: Iptables, services: &Services) -> Plane {
    ProgrammedKernel::start(kernel, facts(), services)
}

const PODS: [&str; 2] = ["10.244.1.2", "10.244.2.2"];

fn web(pods: &[&str]) -> (ServiceItem, Vec<Endpoint>) {
    let item = ServiceItem { r#type: "NodePort".into(), ..service("web", "10.96.0.10", &["http:80:30080/TCP"]) };
    (item, pods.iter().map(|pod| endpoint(pod, "node1", &["http:8080/TCP"])).collect())
}

fn dns(pods: &[&str]) -> (ServiceItem, Vec<Endpoint>) {
    (
        service("dns", "10.96.0.53", &["53/UDP", "sig:54/SCTP"]),
        pods.iter().map(|pod| endpoint(pod, "node1", &["8053/UDP", "sig:8054/SCTP"])).collect(),
    )
}

fn ipv6_service(pods: &[&str]) -> (ServiceItem, Vec<Endpoint>) {
    (service("six", "fd00:96::10", &["80/TCP"]), pods.iter().map(|pod| endpoint(pod, "node1", &["8080/TCP"])).collect())
}

fn service_without_endpoints() -> (ServiceItem, Vec<Endpoint>) {
    (service("closed", "10.96.0.99", &["80/TCP"]), vec![])
}

fn responders(responses: &BTreeMap<String, usize>) -> Vec<&str> {
    responses.keys().map(String::as_str).collect()
}

fn check_packet_routing(net: &Net, flavor: Flavor) {
    let mut plane = start(
        iptables(net, flavor),
        &[web(&PODS), dns(&PODS), service_without_endpoints(), ipv6_service(&["fd00:244:2::2"])],
    );

    let responses = net.count_responses("pod1", "10.96.0.10:80", 40);
    // A pod that reaches itself sees the node's address; the other pod sees the client's.
    assert_eq!(responders(&responses), ["pod1 10.244.1.1", "pod2 10.244.1.2"], "{responses:?}");
    assert!(responses.values().all(|count| (5..=35).contains(count)), "unevenly balanced: {responses:?}");
    assert_eq!(
        responders(&net.count_responses("out", "10.96.0.10:80", 20)),
        ["pod1 10.244.1.1", "pod2 10.244.2.1"],
        "external clients must be masqueraded"
    );
    assert_eq!(net.count_responses("node", "10.96.0.10:80", 20).len(), 2, "from the node itself");
    assert_eq!(
        responders(&net.count_responses("out", "192.0.2.1:30080", 20)),
        ["pod1 10.244.1.1", "pod2 10.244.2.1"],
        "through the NodePort"
    );
    assert_eq!(responders(&net.count_responses("pod1", "[fd00:96::10]:80", 5)), ["pod2 fd00:244:1::2"], "IPv6");

    for from in ["pod1", "node", "out"] {
        let started = Instant::now();
        assert_eq!(
            responders(&net.count_responses(from, "10.96.0.99:80", 1)),
            ["refused"],
            "no endpoints, from {from}"
        );
        assert!(started.elapsed() < Duration::from_secs(1));
    }

    // A removed endpoint immediately gets no new connections, and none fails.
    plane.update(&[web(&PODS[1..]), dns(&PODS), service_without_endpoints(), ipv6_service(&["fd00:244:2::2"])]);
    assert_eq!(responders(&net.count_responses("out", "10.96.0.10:80", 20)), ["pod2 10.244.2.1"]);
    plane.update(&[web(&[]), dns(&PODS), service_without_endpoints(), ipv6_service(&["fd00:244:2::2"])]);
    assert_eq!(responders(&net.count_responses("pod1", "10.96.0.10:80", 2)), ["refused"]);
    assert_eq!(responders(&net.count_responses("out", "192.0.2.1:30080", 2)), ["refused"]);

    // Session affinity keeps a client on one endpoint.
    let (sticky, endpoints) = web(&PODS);
    plane.update(&[
        (ServiceItem { affinity_seconds: 60, ..sticky }, endpoints),
        dns(&PODS),
        service_without_endpoints(),
        ipv6_service(&["fd00:244:2::2"]),
    ]);
    assert_eq!(
        net.count_responses("out", "10.96.0.10:80", 15).len(),
        1,
        "a client with affinity must reach only one endpoint"
    );
    plane.update(&[web(&PODS), dns(&PODS), ipv6_service(&["fd00:244:2::2"])]);
    assert_eq!(net.count_responses("out", "10.96.0.10:80", 40).len(), 2);

    check_udp_failover(net, &mut plane);
}

/// Checks that a UDP flow moves to another endpoint when its endpoint is removed.
fn check_udp_failover(net: &Net, plane: &mut Plane) {
    let socket = net.inside("pod1", || {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        socket.connect("10.96.0.53:53").unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
        socket
    });
    let request = || {
        let mut buffer = [0; 64];
        socket.send(b"?")?;
        uninterrupted(|| socket.recv(&mut buffer)).map(|length| String::from_utf8_lossy(&buffer[..length]).into_owned())
    };
    let first = request().unwrap();
    for _ in 0..5 {
        assert_eq!(request().unwrap(), first, "a flow must stay on its endpoint");
    }
    let (removed, remaining) = if first == "pod1" { (PODS[0], PODS[1]) } else { (PODS[1], PODS[0]) };
    plane.update(&[web(&PODS), dns(&[remaining]), ipv6_service(&["fd00:244:2::2"])]);
    net.wait_for_conntrack_cleanup(&socket);
    assert_ne!(request().unwrap(), first, "the flow must leave the removed endpoint {removed}");
    plane.update(&[web(&PODS), dns(&[]), ipv6_service(&["fd00:244:2::2"])]);
    poll_until("requests fail without endpoints", &request, Result::is_err).unwrap_err();
    plane.update(&[web(&PODS), dns(&[removed]), ipv6_service(&["fd00:244:2::2"])]);
    // The ICMP error from above may still be pending on the socket.
    let restored = request().or_else(|_| request()).unwrap();
    assert_eq!(restored, first);
}

fn check_drift_repair_and_restart(net: &Net, flavor: Flavor, flavor_name: &str) {
    let services = [web(&PODS), dns(&PODS), ipv6_service(&["fd00:244:2::2"])];
    let plane = start(iptables(net, flavor), &services);
    let before = dump(net, flavor_name);
    let node = net.name("node");
    for tampering in [
        "-t nat -F KUBE-SERVICES",
        "-t nat -D PREROUTING 1",
        "-t nat -I KUBE-SERVICES -d 10.96.0.10 -j ACCEPT",
        "-F FORWARD",
        "-t nat -N KUBE-SEP-AAAAAAAAAAAAAAAA",
        "-t nat -F KUBE-MARK-MASQ",
    ] {
        sh(&format!("ip netns exec {node} iptables-{flavor_name} {tampering}"));
        let observed = plane.kernel.observe().unwrap();
        let ops = diff(&observed, &plane.desired, DiffStyle::Edit);
        assert!(!ops.is_empty(), "drift not detected: {tampering}");
        plane.kernel.execute(&ops).unwrap();
        plane.assert_in_sync();
    }
    let sorted = |text: &str| {
        let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
        lines.sort();
        lines
    };
    assert_eq!(sorted(&dump(net, flavor_name)), sorted(&before));
    // A batch with an invalid operation is rejected, and the error names the operation.
    let invalid_op = Op::Delete {
        space: FamilyTable::new(Family::V4, Table::Nat),
        chain: "KUBE-SERVICES".into(),
        line: Rule::commented("not there").into(),
    };
    let message = plane.kernel.execute(&[invalid_op]).unwrap_err().to_string();
    assert!(message.contains("-D KUBE-SERVICES"), "{message}");
    // After a restart, a changed view rewrites only the rules that differ.
    let restarted = start(iptables(net, flavor), &services);
    let ops = diff(
        &restarted.kernel.observe().unwrap(),
        &compile(&view(&[web(&PODS[1..]), dns(&PODS), ipv6_service(&["fd00:244:2::2"])]), &facts()),
        DiffStyle::Edit,
    );
    let (rule_ops, conntrack_ops): (Vec<&Op>, Vec<&Op>) = ops.iter().partition(|op| IptablesPlane::is_repair(op));
    assert_eq!((rule_ops.len(), conntrack_ops.len()), (2, 2), "{ops:#?}");
}

fn check_cleanup(net: &Net, flavor: Flavor, flavor_name: &str) {
    let node = net.name("node");
    for foreign in [
        "iptables -t nat -N FOREIGN",
        "iptables -t nat -A FOREIGN -s 203.0.113.0/24 -p tcp -m multiport --dports 1,2 -j RETURN",
        "iptables -t nat -A PREROUTING -j FOREIGN",
        "iptables -t nat -N KUBE-ROUTER",
        "iptables -N KUBE-FIREWALL",
        "iptables -A KUBE-FIREWALL -m mark --mark 0x8000/0x8000 -j DROP",
        "iptables -A INPUT -j KUBE-FIREWALL",
        "iptables -A FORWARD -s 203.0.113.7 -j DROP",
        "ip6tables -A FORWARD -s 2001:db8:1::/48 -j DROP",
    ] {
        let (program, rest) = foreign.split_once(' ').unwrap();
        sh(&format!("ip netns exec {node} {program}-{flavor_name} {rest}"));
    }
    let before = dump(net, flavor_name);
    let kernel = iptables(net, flavor);
    let names = ChainNames::new("KUBE").unwrap();
    for _ in 0..2 {
        start(
            iptables(net, flavor),
            &[web(&PODS), dns(&PODS), service_without_endpoints(), ipv6_service(&["fd00:244:2::2"])],
        );
        assert_ne!(dump(net, flavor_name), before);
        fairlead_agent::clean(&kernel, &names).unwrap();
        assert_eq!(dump(net, flavor_name), before);
    }
    fairlead_agent::clean(&kernel, &names).unwrap();
    // IPv6 rules exist only while a Service needs them.
    start(iptables(net, flavor), &[web(&PODS), ipv6_service(&["fd00:244:2::2"])]);
    start(iptables(net, flavor), &[web(&PODS)]);
    assert!(!dump(net, flavor_name).contains("ip6tables nat"));
    fairlead_agent::clean(&kernel, &names).unwrap();
    assert_eq!(dump(net, flavor_name), before);
}

/// If one table is updated and a later one is rejected, no later diff would identify the stale flows, so they must be
/// deleted anyway.
#[test]
fn deletes_stale_flows_when_another_table_is_rejected() {
    let net = Net::build("i");
    let mut plane = start(iptables(&net, Flavor::Nft), &[dns(&PODS[..1])]);
    let socket = net.inside("out", || UdpSocket::bind("0.0.0.0:0").unwrap());
    socket.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
    let request = || {
        let mut buffer = [0; 64];
        socket.send_to(b"?", "10.96.0.53:53").unwrap();
        uninterrupted(|| socket.recv(&mut buffer)).map(|length| String::from_utf8_lossy(&buffer[..length]).into_owned())
    };
    assert_eq!(request().unwrap(), "pod1");
    let mut ops = plane.desired.update_all(&view(&[dns(&PODS[1..])])).ops;
    ops.insert(
        0,
        Op::Delete {
            space: FamilyTable::new(Family::V6, Table::Filter),
            chain: "INPUT".into(),
            line: Rule::commented("not there").into(),
        },
    );
    plane.kernel.execute(&ops).unwrap_err();
    net.wait_for_conntrack_cleanup(&socket);
    assert_eq!(request().unwrap(), "pod2", "the flow must leave the removed endpoint");
}

fn check_contract(net: &Net, flavor: Flavor) {
    let rows = crate::common::contract::table();
    let services: Vec<_> = rows.iter().map(|row| (row.item.clone(), row.endpoints.clone())).collect();
    let _plane: Plane =
        ProgrammedKernel::start(iptables(net, flavor), crate::common::contract::node_facts(), &services);
    let (failures, count) = crate::common::contract::run_cases(net);
    assert!(failures.is_empty(), "{} of {count} cases:\n{}", failures.len(), failures.join("\n"));
    assert!(count >= 150, "{count}");
}

#[test]
fn satisfies_contract_nft() {
    check_contract(&Net::build("k"), Flavor::Nft);
}

#[test]
fn satisfies_contract_legacy() {
    check_contract(&Net::build("l"), Flavor::Legacy);
}

#[test]
fn routes_packets_nft() {
    check_packet_routing(&Net::build("a"), Flavor::Nft);
}

#[test]
fn routes_packets_legacy() {
    check_packet_routing(&Net::build("b"), Flavor::Legacy);
}

#[test]
fn repairs_drift_nft() {
    check_drift_repair_and_restart(&Net::build("c"), Flavor::Nft, "nft");
}

#[test]
fn repairs_drift_legacy() {
    check_drift_repair_and_restart(&Net::build("d"), Flavor::Legacy, "legacy");
}

/// iptables has no change notifications, so the agent polls it every 1.5 s.
#[tokio::test(flavor = "multi_thread")]
async fn agent_repairs_drift_by_polling() {
    let net = Net::build("m");
    let (address, mut streams) = crate::common::mock_server::start_server().await;
    let state = tempfile::tempdir().unwrap();
    let agent = Agent::start(&net, &address, state.path(), Mode::Iptables);
    let mut stream = crate::common::mock_server::accept_stream(&mut streams).await;
    stream.send_welcome().await;
    stream.send_delta(crate::common::full_delta(3, &[web(&PODS)])).await;
    assert_eq!(stream.next_applied().await, 3);
    let intact = dump(&net, "nft");
    // The agent can repair the damage before the test has seen it. Each command fails or does damage, unless it flushes
    // an empty chain.
    let services = sh(&format!("ip netns exec {} iptables -t nat -S KUBE-SERVICES", net.name("node")));
    assert!(services.contains("-A KUBE-SERVICES"), "{services}");
    for tampering in ["-t nat -F KUBE-SERVICES", "-t nat -D PREROUTING 1", "-t nat -N KUBE-SEP-AAAAAAAAAAAAAAAA"] {
        sh(&format!("ip netns exec {} iptables {tampering}", net.name("node")));
        // On an idle machine, this takes one polling interval plus one read.
        assert_within(tampering, Duration::from_secs(8), || dump(&net, "nft") == intact).await;
    }
    agent.stop().await;
}

/// `iptables-save` omits a table that contains an nft-only rule. Treating that table as empty would add the jump rules
/// again on every read.
#[test]
fn nft_only_table_is_not_treated_as_empty() {
    let net = Net::build("n");
    let nft = |line: &str| sh(&format!("ip netns exec {} nft {line}", net.name("node")));
    let mut plane = start(iptables(&net, Flavor::Nft), &[web(&PODS)]);
    nft("add rule ip nat PREROUTING ct mark 7 accept");
    let message = plane.kernel.observe().unwrap_err().to_string();
    assert!(message.contains("table nat") && message.contains("--mode nftables"), "{message}");
    plane.update_unchecked(&[web(&PODS[1..])]);
    assert_eq!(
        responders(&net.count_responses("out", "10.96.0.10:80", 20)),
        ["pod2 10.244.2.1"],
        "an incremental update must not need to read the table"
    );
    nft("flush chain ip nat PREROUTING");
    plane.resync();
    // An unreadable table without the agent's chains counts as empty.
    fairlead_agent::clean(&iptables(&net, Flavor::Nft), &ChainNames::new("KUBE").unwrap()).unwrap();
    nft("add rule ip nat PREROUTING ct mark 7 accept");
    assert!(plane.kernel.observe().unwrap().chains.values().all(|chains| !chains.contains_key("KUBE-SERVICES")));
}

#[test]
fn installs_and_removes_thousands_of_services() {
    let net = Net::build("o");
    let numbered_service = |index: u16| {
        let [high, low] = index.to_be_bytes();
        let item = service(&format!("s{index}"), &format!("10.97.{high}.{low}"), &["80/TCP"]);
        (item, PODS.iter().map(|pod| endpoint(pod, "node1", &["8080/TCP"])).collect())
    };
    let services: Vec<_> = (0..2_000).map(numbered_service).collect();
    for flavor in [Flavor::Nft, Flavor::Legacy] {
        start(iptables(&net, flavor), &services);
        assert_eq!(net.count_responses("out", "10.97.7.200:80", 30).len(), 2);
        fairlead_agent::clean(&iptables(&net, flavor), &ChainNames::new("KUBE").unwrap()).unwrap();
    }
}

#[test]
fn cleanup_keeps_foreign_rules_nft() {
    check_cleanup(&Net::build("e"), Flavor::Nft, "nft");
}

#[test]
fn cleanup_keeps_foreign_rules_legacy() {
    check_cleanup(&Net::build("f"), Flavor::Legacy, "legacy");
}

#[test]
fn leaves_kube_proxy_rules_untouched() {
    let net = Net::build("g");
    let node = net.name("node");
    for rule in
        ["-t nat -N KUBE-PROXY-CANARY", "-t nat -N KUBE-SERVICES", "-t nat -A KUBE-SERVICES -d 10.96.0.1/32 -j ACCEPT"]
    {
        sh(&format!("ip netns exec {node} iptables-nft {rule}"));
    }
    let before = dump(&net, "nft");
    let message =
        fairlead_agent::clean(&iptables(&net, Flavor::Nft), &ChainNames::new("KUBE").unwrap()).unwrap_err().to_string();
    assert!(message.contains("kube-proxy") && message.contains("--chain-prefix"), "{message}");
    assert_eq!(dump(&net, "nft"), before);
    // With another chain prefix, the agent can coexist with kube-proxy.
    let names = ChainNames::new("FLEAD").unwrap();
    let kernel = Iptables::new(names.clone()).in_namespace(Some(net.path("node"))).flavor(Flavor::Nft);
    let desired = compile(&view(&[web(&PODS)]), &NodeFacts { names: names.clone(), ..facts() });
    kernel.execute(&diff(&kernel.observe().unwrap(), &desired, DiffStyle::Edit)).unwrap();
    assert_eq!(net.count_responses("out", "10.96.0.10:80", 20).len(), 2);
    fairlead_agent::clean(&kernel, &names).unwrap();
    assert_eq!(dump(&net, "nft"), before);
}

#[tokio::test]
async fn agent_programs_and_probes_inside_namespace() {
    let net = Net::build("h");
    let (address, mut streams) = crate::common::mock_server::start_server().await;
    let state = tempfile::tempdir().unwrap();
    let config = fairlead_agent::Config {
        node_name: "node1".into(),
        servers: vec![address],
        mode: fairlead_agent::Mode::Iptables,
        state_dir: state.path().to_owned(),
        node_ip: Some("192.0.2.1".parse().unwrap()),
        netns: Some(net.path("node")),
        ..fairlead_agent::Config::default()
    };
    let cancel = tokio_util::sync::CancellationToken::new();
    // Stop the agent if an assertion fails; otherwise its probe thread would keep the runtime alive.
    let _guard = cancel.clone().drop_guard();
    let agent = tokio::spawn(fairlead_agent::run(config, cancel.clone()));
    let mut stream = crate::common::mock_server::accept_stream(&mut streams).await;
    assert_eq!(stream.hello.mode, "iptables");
    stream.send_welcome().await;
    let mut delta = crate::common::full_delta(3, &[web(&PODS)]);
    // The pod is reachable only from inside the namespace.
    let probed = probed_pod(8080);
    delta.upsert_pods = vec![probed];
    stream.send_delta(delta).await;
    assert_eq!(stream.next_applied().await, 3);
    assert_eq!(net.count_responses("out", "10.96.0.10:80", 30).len(), 2);
    stream.next_report("pod1", |pod| pod.ready).await;
    cancel.cancel();
    agent.await.unwrap().unwrap();
    assert_eq!(net.count_responses("out", "10.96.0.10:80", 30).len(), 2, "the rules must outlive the agent");
}

fn probed_pod(port: i32) -> Pod {
    let target = IntOrString { value: Some(int_or_string::Value::Int(port)) };
    let probe = Probe {
        tcp_socket: Some(TcpSocketAction { port: Some(target), ..TcpSocketAction::default() }),
        ..Probe::default()
    };
    Pod {
        metadata: Some(ObjectMeta {
            name: "pod1".into(),
            namespace: "default".into(),
            uid: "u".into(),
            ..ObjectMeta::default()
        }),
        spec: Some(PodSpec {
            node_name: "node1".into(),
            containers: vec![Container { readiness_probe: Some(probe), ..Container::default() }],
            ..PodSpec::default()
        }),
        status: Some(PodStatus { pod_ip: PODS[0].into(), ..PodStatus::default() }),
        ..Pod::default()
    }
}
