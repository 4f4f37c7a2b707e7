//! Tests outlier ejection with a running agent and real packets, in all three data planes. The IPVS test runs in a
//! User-mode Linux guest, whose kernel has no nftables, so it relies on conntrack and active checks.
//!
//! An endpoint fails through a firewall rule in its own namespace that drops or rejects SYNs, so its established
//! connections keep working. A connection that is not rescued therefore never succeeds, however long the client waits.

use crate::common::agent::assert_within;
use crate::common::net::{Net, sh};
use crate::common::node::{Node, PATIENCE};
use crate::common::{endpoint, guest_kernel, service};
use fairlead_agent::Mode;
use fairlead_agent::kernel::linux::Nftables;
use fairlead_proto::model::annotations::internal::CONNECTION_RETRIES;
use fairlead_proto::model::annotations::{OUTLIER_EJECTION, SCHEDULER};
use fairlead_proto::v1::agent_message::Kind;
use fairlead_proto::v1::{DataplaneAnswer, DataplaneQuery, Endpoint, ServiceItem, server_message};
use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const DROP: &str = "DROP";
const REFUSE: &str = "REJECT --reject-with tcp-reset";
/// With this many connections, each of two endpoints is all but certain to get one.
const CONNECTIONS: usize = 24;
const WEB: &str = "10.96.0.10:80";

type Web = (ServiceItem, Vec<Endpoint>);

/// Returns a dual-stack Service with an endpoint in each pod. pod2 is on another node.
fn web() -> Web {
    let mut item = service("web", "10.96.0.10", &["http:80:30080/TCP", "echo:81/TCP"]);
    item.r#type = "NodePort".into();
    item.cluster_ips.push("fd00:96::10".into());
    // The tests have to see each refusal.
    item.annotations.insert(CONNECTION_RETRIES.into(), "false".into());
    let pods =
        [("10.244.1.2", "node1"), ("10.244.2.2", "node2"), ("fd00:244:1::2", "node1"), ("fd00:244:2::2", "node2")];
    (item, pods.map(|(address, node)| endpoint(address, node, &["http:8080/TCP", "echo:8081/TCP"])).into())
}

fn annotated(key: &str, value: &str) -> Web {
    let mut web = web();
    web.0.annotations.insert(key.into(), value.into());
    web
}

impl Node {
    /// Waits for the report that `endpoint` was ejected, and returns the reason.
    async fn expect_ejection(&mut self, endpoint: &str) -> String {
        self.expect(&format!("ejection of {endpoint}"), |message| {
            let Kind::Ejections(report) = message else { return None };
            let mut ejected = report.ejected.iter().filter(|ejection| ejection.service == "default/web");
            ejected.find(|ejection| ejection.endpoint == endpoint).map(|ejection| ejection.reason.clone())
        })
        .await
    }

    async fn expect_readmission(&mut self, endpoint: &str) {
        self.expect(&format!("readmission of {endpoint}"), |message| {
            let Kind::Ejections(report) = message else { return None };
            report.readmitted.iter().any(|ejection| ejection.endpoint == endpoint).then_some(())
        })
        .await;
    }

    async fn query(&mut self, query: DataplaneQuery) -> DataplaneAnswer {
        self.stream.send(server_message::Kind::DataplaneQuery(query)).await;
        let answer = |message: &Kind| if let Kind::Dataplane(answer) = message { Some(answer.clone()) } else { None };
        self.expect("answer", answer).await
    }

    async fn ejected(&mut self) -> Vec<String> {
        let answer = self.query(DataplaneQuery { only_ejections: true, ..DataplaneQuery::default() }).await;
        answer.ejections.into_iter().map(|ejection| ejection.endpoint).collect()
    }

    /// Waits until nothing is ejected, and drops the reports so far.
    async fn settle(&mut self) {
        let started = Instant::now();
        while !self.ejected().await.is_empty() {
            assert!(started.elapsed() < PATIENCE, "an endpoint is not readmitted");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        self.received.retain(|message| !matches!(message, Kind::Ejections(_)));
    }

    /// Makes a pod apply `verdict` to the SYNs for `port`.
    fn fail(&self, pod: &str, port: u16, verdict: &str) {
        for program in ["iptables", "ip6tables"] {
            self.run(pod, &format!("{program} -A INPUT -p tcp --syn --dport {port} -j {verdict}"));
        }
    }

    fn heal(&self, pod: &str) {
        for program in ["iptables", "ip6tables"] {
            self.run(pod, &format!("{program} -F INPUT"));
        }
    }

    /// Starts `count` connections at once. Each returns the pod that responded, or the error.
    fn connect(&self, from: &'static str, to: &'static str, count: usize) -> Vec<JoinHandle<String>> {
        let start = |_| {
            let net = self.net.clone();
            std::thread::spawn(move || {
                let response = net.count_responses_within(PATIENCE, from, to, 1).into_keys().next().unwrap();
                if response.starts_with("pod") { response[..4].to_owned() } else { response }
            })
        };
        (0..count).map(start).collect()
    }

    fn responders(&self, from: &'static str, to: &'static str) -> Vec<String> {
        distinct_results(self.connect(from, to, CONNECTIONS))
    }

    /// Connects to the Service, slowly, until a connection is refused.
    fn connect_until_refused(&self, from: &'static str) {
        let started = Instant::now();
        while distinct_results(self.connect(from, WEB, 1)) != ["refused"] {
            assert!(started.elapsed() < PATIENCE, "no connection was refused");
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// Keeps connecting to `to` until `endpoint` is ejected.
    async fn connect_until_ejected(&mut self, from: &'static str, to: &str, endpoint: &str) {
        let started = Instant::now();
        while !self.ejected().await.iter().any(|ejected| ejected == endpoint) {
            assert!(started.elapsed() < PATIENCE, "{endpoint} is not ejected");
            self.net.inside(from, || drop(TcpStream::connect_timeout(&to.parse().unwrap(), PATIENCE)));
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn wait_for_handshake_tables(&self) {
        let has_rules = || self.run("node", "nft list ruleset").matches("chain opening").count() == 2;
        assert_within("both handshake tables are installed", PATIENCE, has_rules).await;
    }
}

fn distinct_results(connections: Vec<JoinHandle<String>>) -> Vec<String> {
    let results: BTreeSet<String> = connections.into_iter().map(|connection| connection.join().unwrap()).collect();
    results.into_iter().collect()
}

async fn check_silent_endpoint(node: &mut Node) {
    for (from, to, failing, endpoint, other) in [
        ("node", WEB, "pod2", "10.244.2.2:8080", "pod1"),
        ("out", "192.0.2.1:30080", "pod1", "10.244.1.2:8080", "pod2"),
        ("pod1", "[fd00:96::10]:80", "pod2", "[fd00:244:2::2]:8080", "pod1"),
    ] {
        node.fail(failing, 8080, DROP);
        assert_eq!(node.responders(from, to), [other], "pending connections from {from} are rescued");
        assert_eq!(node.expect_ejection(endpoint).await, "Timeout");
        assert!(node.ejected().await.iter().any(|ejected| ejected == endpoint));
        node.heal(failing);
        node.expect_readmission(endpoint).await;
        node.settle().await;
        assert_eq!(node.responders(from, to), ["pod1", "pod2"]);
    }
    let suspected =
        |message: &Kind| if let Kind::Suspicion(suspicion) = message { Some(suspicion.node.clone()) } else { None };
    assert_eq!(node.expect("suspicion", suspected).await, "node2");
    assert!(node.received.iter().filter_map(suspected).all(|name| name == "node2"), "{:?}", node.received);
}

async fn check_established_connections_and_drift(node: &mut Node) {
    let open = || TcpStream::connect_timeout(&"10.96.0.10:81".parse().unwrap(), PATIENCE).unwrap();
    let established: Vec<TcpStream> = node.net.inside("node", || (0..CONNECTIONS).map(|_| open()).collect());
    node.fail("pod2", 8081, DROP);
    node.net.inside("node", || (0..CONNECTIONS).for_each(|_| drop(open())));
    node.expect_ejection("10.244.2.2:8081").await;
    assert_eq!(node.responders("node", WEB), ["pod1", "pod2"], "the endpoint's other port is not affected");
    let diff = node.query(DataplaneQuery { diff: true, ..DataplaneQuery::default() }).await.diff.unwrap();
    assert_eq!(diff.names, [""; 0]);
    let frontends = node.query(DataplaneQuery { observed: true, ..DataplaneQuery::default() }).await.frontends;
    let echo = frontends.iter().find(|frontend| frontend.address == "10.96.0.10" && frontend.port == 81).unwrap();
    assert!(!echo.drifted && echo.backends == ["10.244.1.2:8081"] && echo.observed == echo.backends, "{echo:?}");
    for mut stream in established {
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.write_all(b"x").unwrap();
        stream.read_exact(&mut [0]).unwrap();
    }
    node.program(annotated(OUTLIER_EJECTION, "false")).await;
    node.expect_readmission("10.244.2.2:8081").await;
    node.heal("pod2");
}

/// The annotation keeps the agent from ejecting the endpoint before the servers remove it.
async fn check_rescue_after_cluster_wide_removal(node: &mut Node) {
    let mut web = annotated(OUTLIER_EJECTION, "false");
    node.program(web.clone()).await;
    node.fail("pod2", 8080, DROP);
    let connections = node.connect("out", "192.0.2.1:30080", CONNECTIONS);
    let is_pending = || !node.run("node", "conntrack -L -p tcp --state SYN_SENT --reply-src 10.244.2.2").is_empty();
    assert_within("a connection is pending", PATIENCE, is_pending).await;
    (web.1[1].ready, web.1[1].serving) = (false, false);
    node.program(web).await;
    assert_eq!(distinct_results(connections), ["pod1"]);
    node.heal("pod2");
}

async fn check_sticky_clients(node: &mut Node, mode: Mode) {
    let mut with_affinity = web();
    with_affinity.0.affinity_seconds = 600;
    // iptables mode has no Maglev hashing, and picks at random instead.
    let with_maglev = (mode != Mode::Iptables).then(|| annotated(SCHEDULER, "mh"));
    for web in std::iter::once(with_affinity).chain(with_maglev) {
        node.program(web).await;
        let pinned = distinct_results(node.connect("out", WEB, 1)).remove(0);
        let (endpoint, other) =
            if pinned == "pod1" { ("10.244.1.2:8080", "pod2") } else { ("10.244.2.2:8080", "pod1") };
        node.fail(&pinned, 8080, DROP);
        assert_eq!(distinct_results(node.connect("out", WEB, 1)), [other]);
        node.expect_ejection(endpoint).await;
        node.heal(&pinned);
        node.expect_readmission(endpoint).await;
        node.settle().await;
    }
}

/// With the handshake table, one refused connection is enough. The endpoint is a closed port of the node itself.
async fn check_refusing_endpoint(node: &mut Node, is_passive: bool) {
    let mut web = web();
    web.1[1] = endpoint("192.0.2.1", "node1", &["http:9090/TCP"]);
    node.program(web.clone()).await;
    if is_passive {
        node.connect_until_refused("out");
    } else {
        node.connect_until_ejected("out", WEB, "192.0.2.1:9090").await;
    }
    assert_eq!(node.expect_ejection("192.0.2.1:9090").await, "Refused");
    assert_eq!(node.responders("out", WEB), ["pod1"]);
    web.1.remove(0);
    node.program(web).await;
    node.expect_readmission("192.0.2.1:9090").await;
    assert_eq!(node.responders("out", WEB), ["refused"], "the last endpoint is not ejected");
}

/// Three of four endpoints are dead at any time. The fourth is first one pod, and then the other, which was ejected.
async fn check_only_working_endpoint_is_found(node: &mut Node) {
    let mut web = web();
    web.1.extend(["10.244.1.2", "10.244.2.2"].map(|address| Endpoint {
        pod_name: format!("dead-{address}"),
        ..endpoint(address, "node1", &["http:8082/TCP"])
    }));
    for pod in ["pod1", "pod2"] {
        node.fail(pod, 8082, DROP);
    }
    node.program(web).await;
    node.fail("pod2", 8080, DROP);
    assert_eq!(node.responders("out", WEB), ["pod1"]);
    node.expect_ejection("10.244.2.2:8080").await;
    node.run("pod2", "iptables -D INPUT -p tcp --syn --dport 8080 -j DROP");
    node.fail("pod1", 8080, DROP);
    assert_eq!(node.responders("out", WEB), ["pod2"]);
    for pod in ["pod1", "pod2"] {
        node.heal(pod);
    }
    node.program(self::web()).await;
    node.settle().await;
}

/// pod1 is the node's only endpoint.
async fn check_health_check_follows_local_endpoint(node: &mut Node) {
    let mut web = web();
    (web.0.external_local, web.0.health_check_node_port) = (true, 31_000);
    node.program(web).await;
    let net = node.net.clone();
    let has_status = |status: &str| {
        let request = || {
            let mut stream = TcpStream::connect("192.0.2.1:31000")?;
            stream.set_read_timeout(Some(PATIENCE))?;
            stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
            std::io::read_to_string(stream)
        };
        net.inside("out", request).is_ok_and(|response| response.split(' ').nth(1) == Some(status))
    };
    assert_within("the check passes", PATIENCE, || has_status("200")).await;
    node.fail("pod1", 8080, REFUSE);
    let fails = || distinct_results(node.connect("out", "192.0.2.1:30080", 1)) == ["refused"] && has_status("503");
    assert_within("the check fails", PATIENCE, fails).await;
    node.heal("pod1");
    assert_within("the check passes again", PATIENCE, || has_status("200")).await;
    node.settle().await;
}

async fn check_mode(mode: Mode) {
    let mut node = Node::start(Arc::new(Net::build("o")), mode).await;
    node.program(web()).await;
    let is_passive = Nftables::new(Some(node.net.path("node"))).check().is_ok();
    assert!(is_passive || mode == Mode::Ipvs, "only the guest lacks nftables");
    if is_passive {
        node.wait_for_handshake_tables().await;
    }
    check_silent_endpoint(&mut node).await;
    check_established_connections_and_drift(&mut node).await;
    check_rescue_after_cluster_wide_removal(&mut node).await;
    check_sticky_clients(&mut node, mode).await;
    check_only_working_endpoint_is_found(&mut node).await;
    check_health_check_follows_local_endpoint(&mut node).await;
    check_refusing_endpoint(&mut node, is_passive).await;
    assert!(!node.received.iter().any(|message| matches!(message, Kind::Drift(_))), "{:?}", node.received);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ejects_and_rescues_with_nftables() {
    check_mode(Mode::Nftables).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ejects_and_rescues_with_iptables() {
    check_mode(Mode::Iptables).await;
}

#[test]
fn ejects_and_rescues_with_ipvs() {
    guest_kernel::run_in_guest(900, || tokio::runtime::Runtime::new().unwrap().block_on(check_mode(Mode::Ipvs)));
}

#[tokio::test(flavor = "multi_thread")]
async fn survives_flush_and_is_forgotten_by_restart() {
    let mut node = Node::start(Arc::new(Net::build("o")), Mode::Nftables).await;
    node.program(web()).await;
    for damage in ["nft flush ruleset", "nft flush table ip fairlead-outlier"] {
        node.wait_for_handshake_tables().await;
        node.run("node", damage);
    }
    node.wait_for_handshake_tables().await;
    let is_repaired = || node.run("node", "nft list ruleset").contains("10.96.0.10");
    assert_within("the Service is restored", PATIENCE, is_repaired).await;
    node.fail("pod2", 8080, DROP);
    assert_eq!(node.responders("node", WEB), ["pod1"]);
    node.expect_ejection("10.244.2.2:8080").await;

    let mut node = Node::start(node.stop().await, Mode::Nftables).await;
    node.heal("pod2");
    node.program(web()).await;
    assert_eq!(node.responders("node", WEB), ["pod1", "pod2"]);
    let net = node.stop().await;
    fairlead_agent::outlier::clean(Some(&net.path("node"))).unwrap();
    assert!(!sh(&format!("ip netns exec {} nft list tables", net.name("node"))).contains("outlier"));
}

#[tokio::test(flavor = "multi_thread")]
async fn ejects_nothing_if_its_own_probes_are_blocked() {
    let mut node = Node::start(Arc::new(Net::build("o")), Mode::Nftables).await;
    node.program(web()).await;
    node.wait_for_handshake_tables().await;
    node.run("node", &format!("iptables -A OUTPUT -p tcp --syn -d 10.244.0.0/16 -j {REFUSE}"));
    node.fail("pod2", 8080, REFUSE);
    // With a witness, a confirmation would end after three attempts.
    let started = Instant::now();
    loop {
        node.connect_until_refused("out");
        let counters = node.run("node", "iptables -L OUTPUT 1 -nvx");
        if counters.split_whitespace().next().unwrap().parse::<u32>().unwrap() > 10 {
            break;
        }
        assert!(started.elapsed() < PATIENCE, "the endpoint is not probed: {counters}");
    }
    assert_eq!(node.ejected().await, [""; 0]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_refused_client_costs_few_syns() {
    let mut node = Node::start(Arc::new(Net::build("o")), Mode::Nftables).await;
    node.program(web()).await;
    node.wait_for_handshake_tables().await;
    node.fail("pod2", 8080, REFUSE);
    // These connections are too few to make the Service busy.
    let mut web = web();
    web.1[0].weight = Some(1);
    web.1[1].weight = Some(100);
    node.program(web).await;
    node.connect_until_refused("out");
    node.expect_ejection("10.244.2.2:8080").await;
    // Under load, this time would hold three readmission probes.
    tokio::time::sleep(Duration::from_secs(5)).await;
    let counters = node.run("pod2", "iptables -L INPUT 1 -nvx");
    assert_eq!(counters.split_whitespace().next(), Some("3"), "the client's SYN, and two of the agent");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reply_that_the_node_drops_is_no_answer() {
    for mode in [Mode::Nftables, Mode::Iptables] {
        let mut node = Node::start(Arc::new(Net::build("o")), mode).await;
        node.program(web()).await;
        node.wait_for_handshake_tables().await;
        let is_listed =
            |set: &str| node.run("node", &format!("nft list set ip fairlead-outlier {set}")).contains("8080");
        for from in ["out", "node"] {
            assert_eq!(node.responders(from, WEB), ["pod1", "pod2"]);
            assert!(!is_listed("unanswered") && !is_listed("retried"), "{from}");
        }
        node.run("node", "iptables -t mangle -A FORWARD -p tcp --tcp-flags SYN,ACK SYN,ACK -j DROP");
        let connect = || TcpStream::connect_timeout(&WEB.parse().unwrap(), Duration::from_millis(2_500));
        assert!(node.net.inside("out", connect).is_err());
        assert!(is_listed("retried") && !is_listed("in-use"));
        assert_eq!(node.ejected().await, [""; 0]);
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn earlier_probe_tables_stay_until_the_shared_table_answers() {
    let net = Arc::new(Net::build("o"));
    for family in ["ip", "ip6"] {
        sh(&format!("ip netns exec {} nft add table {family} fairlead-probes", net.name("node")));
    }
    let mut node = Node::start(net, Mode::Nftables).await;
    node.program(web()).await;
    let are_removed = || !node.run("node", "nft list tables").contains("fairlead-probes");
    assert_within("the earlier tables are removed", PATIENCE, are_removed).await;
    assert_eq!(node.run("node", "nft list ruleset").matches("chain answer-probe").count(), 2);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn checks_actively_without_the_handshake_table() {
    let net = Arc::new(Net::build("o"));
    // No other process can replace a table with the `owner` flag. It goes away when nft reads the end of its input.
    let mut nft = Command::new("ip");
    nft.args(["netns", "exec", &net.name("node"), "nft", "-i"]).stdin(Stdio::piped()).stdout(Stdio::null());
    let mut owner = nft.spawn().unwrap();
    writeln!(owner.stdin.as_ref().unwrap(), "add table ip fairlead-outlier {{ flags owner; }}").unwrap();
    let is_taken = || sh(&format!("ip netns exec {} nft list tables", net.name("node"))).contains("outlier");
    assert_within("the table is taken", PATIENCE, is_taken).await;

    let mut node = Node::start(net.clone(), Mode::Iptables).await;
    node.program(web()).await;
    node.fail("pod2", 8080, DROP);
    assert_eq!(node.responders("node", WEB), ["pod1"]);
    assert_eq!(node.expect_ejection("10.244.2.2:8080").await, "Timeout");
    node.fail("pod1", 8081, REFUSE);
    node.connect_until_ejected("node", "10.96.0.10:81", "10.244.1.2:8081").await;
    assert_eq!(node.expect_ejection("10.244.1.2:8081").await, "Refused");
    node.heal("pod2");
    node.expect_readmission("10.244.2.2:8080").await;
    node.stop().await;
    owner.wait().unwrap();
}
