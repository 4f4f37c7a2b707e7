//! Tests host monitoring, host checks and the handover with real packets. The agent runs in the namespace `node` as it
//! would on a host. The namespaces `pod1` and `pod2` stand for other hosts, each with a mock server.

use crate::common::agent::assert_within;
use crate::common::mock_server::{AgentStream, accept_stream, start_server_on};
use crate::common::net::{Net, sh};
use crate::common::{endpoint, full_delta, service};
use fairlead_agent::shutdown::StopHandle;
use fairlead_agent::workload::Settings;
use fairlead_agent::workload::containers::Sockets;
use fairlead_agent::workload::systemd::Bus;
use fairlead_agent::{Config, Mode, RunOptions, run_with};
use fairlead_proto::model::assignment;
use fairlead_proto::v1::agent_message::Kind;
use fairlead_proto::v1::{
    AddressAssignment, DataplaneQuery, Goodbye, HostCheckAnswer, HostCheckQuery, HostCondition, HostConditionState,
    Leave, NodeDelta, NodeItem, ViewConfirmed, server_message,
};
use fairlead_testkit::bus::Daemon;
use nix::sched::{CloneFlags, setns};
use std::net::TcpListener;
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// The other hosts, by the names of their nodes and namespaces. The second is pinged over IPv6.
const HOSTS: [(&str, &[&str]); 2] = [("pod1", &["10.244.1.2"]), ("pod2", &["fd00:244:2::2", "10.244.2.2"])];

struct Cluster {
    net: Net,
    /// The streams that the server on each of [`HOSTS`] accepts.
    streams: [mpsc::Receiver<AgentStream>; 2],
    stop: StopHandle,
    cancel: CancellationToken,
    agent: Option<JoinHandle<()>>,
    _state: tempfile::TempDir,
}

impl Cluster {
    fn start(options: RunOptions, systemd: Bus) -> Self {
        Self::start_after(options, systemd, |_| ())
    }

    /// Calls `prepare` before the agent sends its first packet.
    fn start_after(options: RunOptions, systemd: Bus, prepare: fn(&Self)) -> Self {
        let (net, state, cancel) = (Net::build("m"), tempfile::tempdir().unwrap(), CancellationToken::new());
        let [(first, first_streams), (second, second_streams)] = HOSTS.map(|(host, addresses)| {
            start_server_on(net.inside(host, || TcpListener::bind((*addresses.last().unwrap(), 7400)).unwrap()))
        });
        let config = Config {
            node_name: "node1".into(),
            servers: vec![first, second],
            mode: Mode::Nftables,
            state_dir: state.path().join("agent"),
            node_ip: Some("192.0.2.1".parse().unwrap()),
            renew_seconds: 600,
            grace_seconds: 1_200,
            workloads: Some(Settings { dir: Some(state.path().join("workloads")), systemd, containers: Sockets::Off }),
            ..Config::default()
        };
        let (namespace, stop) = (std::fs::File::open(net.path("node")).unwrap(), options.stop.clone());
        let running = run_with(config, options, cancel.clone());
        let streams = [first_streams, second_streams];
        let mut cluster = Self { net, streams, stop, cancel, agent: None, _state: state };
        for host in [0, 1] {
            cluster.nft(host, "add table inet test");
            cluster.nft(host, "add counter inet test echoes");
            cluster.nft(host, "add chain inet test faults { type filter hook input priority 0 ; }");
            cluster.nft(host, "add chain inet test count { type filter hook input priority 1 ; }");
            cluster.nft(host, "add rule inet test count icmp type echo-request counter name echoes");
            cluster.nft(host, "add rule inet test count icmpv6 type echo-request counter name echoes");
        }
        prepare(&cluster);
        // The runtime's threads inherit the namespace.
        cluster.agent = Some(std::thread::spawn(move || {
            setns(&namespace, CloneFlags::CLONE_NEWNET).unwrap();
            tokio::runtime::Runtime::new().unwrap().block_on(running).unwrap();
        }));
        cluster
    }

    fn nft(&self, host: usize, command: &str) -> String {
        sh(&format!("ip netns exec {} nft {command}", self.net.name(HOSTS[host].0)))
    }

    fn add_fault(&self, host: usize, rule: &str) {
        self.nft(host, &format!("add rule inet test faults {rule}"));
    }

    fn drop_echoes(&self, host: usize) {
        self.add_fault(host, "icmp type echo-request drop");
        self.add_fault(host, "icmpv6 type echo-request drop");
    }

    fn echoes(&self, host: usize) -> u64 {
        let counter = self.nft(host, "list counter inet test echoes");
        counter.split_whitespace().skip_while(|word| *word != "packets").nth(1).unwrap().parse().unwrap()
    }

    /// Waits until the agent has seen both hosts respond.
    async fn wait_until_monitored(&self) {
        for host in [0, 1] {
            let before = self.echoes(host);
            assert_within("the host is pinged", Duration::from_secs(30), || self.echoes(host) >= before + 5).await;
        }
    }

    /// Accepts the agent's next stream and sends it `view`. Also returns the index of the server's host.
    async fn accept(&mut self, view: NodeDelta) -> (usize, AgentStream) {
        let [first, second] = &mut self.streams;
        let (host, stream) = tokio::select! {
            stream = accept_stream(first) => (0, stream),
            stream = accept_stream(second) => (1, stream),
        };
        stream.send_welcome().await;
        stream.send_delta(view).await;
        (host, stream)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.cancel.cancel();
        let result = self.agent.take().unwrap().join();
        assert!(result.is_ok() || std::thread::panicking(), "the agent failed");
    }
}

fn strings(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| (*text).to_owned()).collect()
}

fn view_with_hosts() -> NodeDelta {
    let mut view = full_delta(1, &[]);
    let node = |(name, addresses): (&str, &[&str])| NodeItem {
        name: name.into(),
        addresses: strings(addresses),
        ..NodeItem::default()
    };
    view.upsert_nodes.extend(HOSTS.map(node));
    view
}

async fn expect_suspicion(stream: &mut AgentStream, host: usize) {
    let is_match = |message| matches!(message, Kind::Suspicion(suspicion) if suspicion.node == HOSTS[host].0);
    stream.find(|message| is_match(message).then_some(())).await;
}

async fn reports_host_checks(stream: &mut AgentStream) -> bool {
    stream.find(|message| if let Kind::Host(report) = message { report.failover } else { None }).await.host_checks
}

/// Waits until the condition `EchoRequestsAnswered` has this state.
async fn echo_condition(stream: &mut AgentStream, state: HostConditionState) -> HostCondition {
    let is_match = |condition: &HostCondition| condition.r#type == "EchoRequestsAnswered" && condition.state() == state;
    let conditions = |message| if let Kind::Host(report) = message { report.conditions } else { Vec::new() };
    stream.find(|message| conditions(message).into_iter().find(is_match)).await
}

async fn check(
    stream: &mut AgentStream,
    addresses: &[&str],
    endpoints: &[&str],
    until_accepted: bool,
) -> HostCheckAnswer {
    let (addresses, endpoints) = (strings(addresses), strings(endpoints));
    let host_check =
        Some(HostCheckQuery { addresses, endpoints, window_ms: 400, until_accepted, ..HostCheckQuery::default() });
    stream.query(DataplaneQuery { query_id: 1, host_check, ..DataplaneQuery::default() }).await.host_check.unwrap()
}

/// Repeats a check until it is conclusive, which it is not while the machine is too busy.
async fn conclusive_check(
    stream: &mut AgentStream,
    addresses: &[&str],
    endpoints: &[&str],
    until_accepted: bool,
) -> HostCheckAnswer {
    for _ in 0..50 {
        let answer = check(stream, addresses, endpoints, until_accepted).await;
        if answer.conclusive {
            return answer;
        }
    }
    panic!("no check of {addresses:?} and {endpoints:?} was conclusive");
}

#[tokio::test(flavor = "multi_thread")]
async fn leaves_a_silent_server_and_reports_its_host_to_the_other() {
    let mut cluster = Cluster::start(RunOptions::default(), Bus::Off);
    let (mut host, mut stream) = cluster.accept(view_with_hosts()).await;
    assert!(reports_host_checks(&mut stream).await);
    // Once for each IP family. The streams stay intact, so no timeout of theirs can be the cause.
    for _ in 0..2 {
        cluster.wait_until_monitored().await;
        // A refused connection would show that the host is up.
        cluster.add_fault(host, "tcp dport 9 drop");
        cluster.drop_echoes(host);
        let (other, mut next) = cluster.accept(view_with_hosts()).await;
        assert_ne!(other, host);
        for _repetition in 0..3 {
            expect_suspicion(&mut next, host).await;
        }
        // The next reconnection passes over the silent server.
        next.send(server_message::Kind::Goodbye(Goodbye::default())).await;
        let (again, next) = cluster.accept(view_with_hosts()).await;
        assert_eq!(again, other);
        cluster.nft(host, "flush chain inet test faults");
        (host, stream) = (other, next);
    }
    drop(stream);
}

#[tokio::test(flavor = "multi_thread")]
async fn suspicion_of_another_address_checks_the_server() {
    let mut cluster = Cluster::start(RunOptions::default(), Bus::Off);
    let (host, mut stream) = cluster.accept(view_with_hosts()).await;
    cluster.wait_until_monitored().await;
    cluster.add_fault(host, "tcp flags == syn drop");
    cluster.drop_echoes(1 - host);
    expect_suspicion(&mut stream, 1 - host).await;
    assert_eq!(cluster.accept(view_with_hosts()).await.0, 1 - host);
}

#[tokio::test(flavor = "multi_thread")]
async fn leaves_a_dead_server_whose_host_it_does_not_watch() {
    let mut cluster = Cluster::start(RunOptions::default(), Bus::Off);
    let (host, _stream) = cluster.accept(full_delta(1, &[])).await;
    let before = cluster.echoes(host);
    assert_within("the server is pinged", Duration::from_secs(30), || cluster.echoes(host) >= before + 3).await;
    // The stream stays intact, so no timeout of its own can be the cause.
    cluster.add_fault(host, "tcp flags == syn drop");
    cluster.drop_echoes(host);
    assert_eq!(cluster.accept(full_delta(1, &[])).await.0, 1 - host);
}

#[tokio::test(flavor = "multi_thread")]
async fn host_that_never_answered_echo_is_reported_as_blocked_and_suspected_once_it_is_dead() {
    let drop_echoes = |cluster: &Cluster| (0..2).for_each(|host| cluster.drop_echoes(host));
    let mut cluster = Cluster::start_after(RunOptions::default(), Bus::Off, drop_echoes);
    let endpoints = HOSTS.map(|(node, addresses)| endpoint(addresses[addresses.len() - 1], node, &["8080/TCP"]));
    let mut view = full_delta(1, &[(service("web", "10.96.0.10", &["80/TCP"]), endpoints.into())]);
    view.upsert_nodes = view_with_hosts().upsert_nodes;
    let (host, mut stream) = cluster.accept(view).await;
    let mut message = String::new();
    while !HOSTS.iter().all(|(node, _)| message.contains(node)) {
        message = echo_condition(&mut stream, HostConditionState::Warning).await.message;
    }
    assert!(message.contains("ICMP echo"), "{message}");
    cluster.add_fault(1 - host, "meta l4proto tcp drop");
    expect_suspicion(&mut stream, 1 - host).await;
    cluster.nft(host, "flush chain inet test faults");
    echo_condition(&mut stream, HostConditionState::Ok).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn host_check_tells_responses_from_silence_and_from_errors() {
    let mut cluster = Cluster::start(RunOptions::default(), Bus::Off);
    let (host, mut stream) = cluster.accept(full_delta(1, &[])).await;
    let stream = &mut stream;
    let responded = HostCheckAnswer { host_responded: true, ..HostCheckAnswer::default() };
    let accepted = HostCheckAnswer { endpoint_accepted: true, ..responded };
    let silent = HostCheckAnswer { conclusive: true, ..HostCheckAnswer::default() };
    let subnet = 2 - host;
    for (ip, bracketed) in [
        (format!("10.244.{subnet}.2"), format!("10.244.{subnet}.2")),
        (format!("fd00:244:{subnet}::2"), format!("[fd00:244:{subnet}::2]")),
    ] {
        let (ip, open, closed) = (ip.as_str(), &*format!("{bracketed}:8080"), &*format!("{bracketed}:9"));
        assert_eq!(check(stream, &[ip], &[], false).await, responded);
        assert_eq!(check(stream, &[], &[closed], false).await, responded);
        assert_eq!(check(stream, &[ip], &[closed, open], true).await, accepted);
        let no_endpoint = HostCheckAnswer { conclusive: true, ..responded };
        assert_eq!(conclusive_check(stream, &[ip], &[closed], true).await, no_endpoint);

        cluster.drop_echoes(1 - host);
        assert_eq!(check(stream, &[ip], &[open], false).await, accepted);
        cluster.add_fault(1 - host, "meta l4proto tcp drop");
        assert_eq!(conclusive_check(stream, &[ip], &[open], false).await, silent);
        cluster.nft(1 - host, "flush chain inet test faults");

        // A router would send the same errors.
        for packets in ["icmp type echo-request", "icmpv6 type echo-request", "meta l4proto tcp"] {
            cluster.add_fault(1 - host, &format!("{packets} reject with icmpx host-unreachable"));
        }
        assert_eq!(conclusive_check(stream, &[ip], &[open], false).await, silent);
        cluster.nft(1 - host, "flush chain inet test faults");

        let route = |verb| sh(&format!("ip -n {} route {verb} unreachable {ip}", cluster.net.name("node")));
        route("add");
        assert_eq!(check(stream, &[ip], &[], false).await, HostCheckAnswer::default());
        assert_eq!(check(stream, &[], &[open], false).await, HostCheckAnswer::default());
        route("del");
    }
    assert_eq!(check(stream, &["no address", "0.0.0.0"], &["no endpoint"], false).await, HostCheckAnswer::default());

    // Checks beyond the limit are answered before the ones in flight.
    cluster.drop_echoes(1 - host);
    for query_id in 100..120 {
        let addresses = vec![format!("10.244.{subnet}.2")];
        let host_check = Some(HostCheckQuery { addresses, window_ms: u32::MAX, ..HostCheckQuery::default() });
        let query = DataplaneQuery { query_id, host_check, ..DataplaneQuery::default() };
        stream.send(server_message::Kind::DataplaneQuery(query)).await;
    }
    for index in 0..20 {
        let answer = stream.find(|message| if let Kind::Dataplane(answer) = message { Some(answer) } else { None });
        assert_eq!(answer.await.query_id >= 108, index < 12);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn monitor_can_be_turned_off() {
    let mut options = RunOptions::default();
    options.monitor_hosts = false;
    let mut cluster = Cluster::start(options, Bus::Off);
    let (_, mut stream) = cluster.accept(view_with_hosts()).await;
    assert!(!reports_host_checks(&mut stream).await);
    assert_eq!(check(&mut stream, HOSTS[0].1, &[], false).await, HostCheckAnswer::default());
    assert_eq!(cluster.echoes(0) + cluster.echoes(1), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn owner_sends_frequent_heartbeats_and_hands_over_when_stopped() {
    let daemon = Daemon::start();
    let _systemd = crate::systemd::serve_job(&daemon, "running", Some("stop")).await;
    let mut cluster = Cluster::start(RunOptions::default(), Bus::At(daemon.address()));
    let mut web = service("web", "10.96.0.10", &["80/TCP"]);
    let owned = AddressAssignment {
        ip: "192.0.2.200".into(),
        pool: "lan".into(),
        nodes: vec!["node1".into()],
        ..AddressAssignment::default()
    };
    (web.r#type, web.load_balancer_ips) = ("LoadBalancer".into(), vec![owned.ip.clone()]);
    web.annotations.insert(assignment::ITEM_KEY.into(), assignment::encode(&[owned]));
    let view = full_delta(1, &[(web, vec![endpoint("10.244.1.2", "node1", &["8080/TCP"])])]);
    let (_, mut stream) = cluster.accept(view.clone()).await;
    stream.next_applied().await;
    // After a reconnection the owner asks whether its view is current, and repeats that until it is answered.
    stream.send(server_message::Kind::Goodbye(Goodbye::default())).await;
    let (_, mut stream) = cluster.accept(view).await;
    let mut request = Some(stream.find(|message| matches!(message, Kind::ConfirmView(_)).then_some(message)).await);
    // The lease needs only one heartbeat in ten minutes.
    let (mut heartbeats, mut confirmations) = (0, 0);
    while heartbeats < 4 {
        match if let Some(first) = request.take() { first } else { stream.next().await } {
            Kind::Heartbeat(_) => heartbeats += 1,
            Kind::ConfirmView(request) => {
                (heartbeats, confirmations) = (0, confirmations + 1);
                assert!(confirmations < 10, "the confirmations do not reach the announcer");
                stream.send(server_message::Kind::ViewConfirmed(ViewConfirmed { id: request.id })).await;
            }
            _ => {}
        }
    }
    cluster.stop.terminate();
    stream.find(|message| (message == Kind::Leave(Leave { host_shutdown: false })).then_some(())).await;
    stream.send(server_message::Kind::Goodbye(Goodbye::default())).await;
    cluster.cancel.cancelled().await;
}
