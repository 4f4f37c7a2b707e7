//! Checks packet traces of real kernel state against the data plane contract and against real packets, including while
//! another program modifies the agent's rules.
//!
//! Has the same requirements as the other kernel tests, including root.

use crate::common::contract::node_facts;
use crate::common::mock_server::AgentStream;
use crate::common::net::{Net, RESPONSE_TIMEOUT, sh};
use crate::common::programmed_kernel::ProgrammedKernel;
use crate::common::{endpoint, service, traced_contract};
use fairlead_agent::kernel::Kernel;
use fairlead_agent::kernel::linux::{Flavor, Iptables, Nftables};
use fairlead_agent::plan::service::Protocol;
use fairlead_agent::plan::trace::{Packet, TraceOutcome};
use fairlead_agent::plan::{ChainNames, NftablesPlane, Plane};
use fairlead_agent::{Config, Mode};
use fairlead_proto::v1::{
    DataplaneAnswer, DataplaneQuery, Endpoint, ServiceItem, TraceQuery, Traced, agent_message::Kind, server_message,
};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tokio_util::sync::{CancellationToken, DropGuard};

/// Programs the contract's Services with `writer` and traces the state that `reader` observes. Separate handles ensure
/// that the trace uses only what the kernel lists.
fn check_traced_contract<P: Plane>(writer: impl Kernel<P> + 'static, reader: &dyn Kernel<P>) {
    let _plane = ProgrammedKernel::start(writer, node_facts(), &traced_contract::services());
    let (failures, count) = traced_contract::trace_observed_rules::<P>(&reader.observe().unwrap());
    assert!(failures.is_empty(), "{} of {count} cases:\n{}", failures.len(), failures.join("\n"));
    assert!(count >= 150, "{count}");
}

#[test]
fn traced_nftables_state_satisfies_contract() {
    let net = Net::build("ta");
    let kernel = || Nftables::new(Some(net.path("node")));
    check_traced_contract(kernel(), &kernel());
}

#[test]
fn traced_iptables_state_satisfies_contract() {
    for (tag, flavor) in [("tb", Flavor::Nft), ("tc", Flavor::Legacy)] {
        let net = Net::build(tag);
        let kernel =
            || Iptables::new(ChainNames::new("KUBE").unwrap()).in_namespace(Some(net.path("node"))).flavor(flavor);
        check_traced_contract(kernel(), &kernel());
    }
}

/// Maglev selects a slot by hashing the source address, so the trace has a single outcome, which real packets must
/// match.
#[test]
fn traced_maglev_hash_matches_kernel() {
    const SERVICE: &str = "10.96.0.20:80";
    let net = Net::build("tg");
    let (mut item, endpoints) = web(&[1, 2]);
    item.cluster_ips = vec!["10.96.0.20".into()];
    item.annotations.insert("fairlead.io/scheduler".into(), "mh".into());
    let kernel = || Nftables::new(Some(net.path("node")));
    let _plane = ProgrammedKernel::start(kernel(), node_facts(), &[(item, endpoints)]);
    let observed = kernel().observe().unwrap();
    let mut pods = BTreeSet::new();
    for octet in 10..26 {
        let out = net.name("out");
        sh(&format!("ip -n {out} addr add 192.0.2.{octet}/24 dev eth0"));
        sh(&format!("ip -n {out} route replace default via 192.0.2.1 src 192.0.2.{octet}"));
        let source = format!("192.0.2.{octet}").parse().unwrap();
        let packet =
            Packet { source, destination: SERVICE.parse().unwrap(), protocol: Protocol::Tcp, remembered: None };
        let traced = NftablesPlane::trace(&observed, &node_facts(), &[packet]).remove(0);
        let [(TraceOutcome::Reaches { destination, .. }, share)] = Vec::from_iter(&traced.ends)[..] else {
            panic!("{traced:#?}");
        };
        assert!((share - 1.0).abs() < 1e-9, "{traced:#?}");
        let pod = if destination.ip().to_string() == "10.244.1.2" { "pod1" } else { "pod2" };
        let responses = net.count_responses_within(RESPONSE_TIMEOUT, "out", SERVICE, 2);
        assert!(
            responses.len() == 1 && responses.keys().all(|response| response.starts_with(pod)),
            "{source}: {pod}, {responses:?}"
        );
        pods.insert(pod);
    }
    assert_eq!(pods.len(), 2, "both pods must be reached");
}

/// An agent in a network namespace, and the server side of its sync stream.
struct Fixture {
    net: Net,
    stream: AgentStream,
    cancel: DropGuard,
    task: tokio::task::JoinHandle<Result<(), fairlead_agent::AgentError>>,
    _state: tempfile::TempDir,
}

impl Fixture {
    async fn start(tag: &str, mode: Mode) -> Self {
        let net = Net::build(tag);
        let (address, mut streams) = crate::common::mock_server::start_server().await;
        let state = tempfile::tempdir().unwrap();
        let config = Config {
            node_name: "node1".into(),
            servers: vec![address],
            mode,
            state_dir: state.path().to_owned(),
            node_ip: Some("192.0.2.1".parse().unwrap()),
            cluster_cidrs: vec!["10.244.0.0/16".parse().unwrap()],
            netns: Some(net.path("node")),
            ..Config::default()
        };
        let cancel = CancellationToken::new();
        let task = tokio::spawn(fairlead_agent::run(config, cancel.clone()));
        let mut stream = crate::common::mock_server::accept_stream(&mut streams).await;
        stream.send_welcome().await;
        stream
            .send_delta(crate::common::full_delta(
                3,
                &[web(&[1, 2]), single_endpoint_service(), service_without_endpoints()],
            ))
            .await;
        assert_eq!(stream.next_applied().await, 3);
        Self { net, stream, cancel: cancel.drop_guard(), task, _state: state }
    }

    async fn query(&mut self, query: DataplaneQuery) -> DataplaneAnswer {
        self.stream.send(server_message::Kind::DataplaneQuery(query)).await;
        loop {
            if let Kind::Dataplane(response) = self.stream.next().await {
                return response;
            }
        }
    }

    /// Traces a packet from the external client. Returns its outcomes under the desired rules and under the observed
    /// rules.
    async fn trace(&mut self, address: &str) -> [Vec<String>; 2] {
        let trace =
            TraceQuery { source: "192.0.2.2".into(), destination: address.into(), port: 80, protocol: "TCP".into() };
        let response = self.query(DataplaneQuery { trace: Some(trace), ..DataplaneQuery::default() }).await;
        let trace = response.trace.unwrap_or_else(|| panic!("{}", response.error));
        [trace.intent.unwrap(), trace.kernel.unwrap()].map(|traced| {
            assert!(!traced.steps.is_empty());
            format_outcomes(&traced)
        })
    }

    async fn count_differences(&mut self) -> u64 {
        let response = self.query(DataplaneQuery { diff: true, ..DataplaneQuery::default() }).await;
        response.diff.unwrap_or_else(|| panic!("{}", response.error)).count
    }

    async fn stop(self) {
        drop(self.cancel);
        self.task.await.unwrap().unwrap();
    }
}

fn format_outcomes(traced: &Traced) -> Vec<String> {
    let end = |end: &fairlead_proto::v1::TraceEnd| {
        let suffix = if end.masqueraded { " masqueraded" } else { "" };
        format!("{} {}{suffix} {:.0}", end.verdict, end.destination, end.share * 100.0)
    };
    traced.ends.iter().map(end).collect()
}

fn web(pods: &[u8]) -> (ServiceItem, Vec<Endpoint>) {
    let pod_endpoint = |pod: &u8| endpoint(&format!("10.244.{pod}.2"), "node1", &["http:8080/TCP"]);
    (service("web", "10.96.0.10", &["http:80/TCP"]), pods.iter().map(pod_endpoint).collect())
}

fn single_endpoint_service() -> (ServiceItem, Vec<Endpoint>) {
    let (item, endpoints) = web(&[2]);
    (ServiceItem { name: "one".into(), cluster_ips: vec!["10.96.0.11".into()], ..item }, endpoints)
}

fn service_without_endpoints() -> (ServiceItem, Vec<Endpoint>) {
    (service("closed", "10.96.0.12", &["http:80/TCP"]), vec![])
}

/// Checks that traces match real packets, and that drift shows up in both the trace and the diff.
async fn check_agent_traces(tag: &str, mode: Mode, tampering: &str) {
    let mut fixture = Fixture::start(tag, mode).await;
    for (address, expected_outcomes, expected_responses) in [
        (
            "10.96.0.10",
            &["reaches 10.244.1.2:8080 masqueraded 50", "reaches 10.244.2.2:8080 masqueraded 50"][..],
            &["pod1 10.244.1.1", "pod2 10.244.2.1"][..],
        ),
        ("10.96.0.11", &["reaches 10.244.2.2:8080 masqueraded 100"], &["pod2 10.244.2.1"]),
        ("10.96.0.12", &["rejected  100"], &["refused"]),
    ] {
        let [intent, kernel] = fixture.trace(address).await;
        assert_eq!((&intent[..], &kernel), (&kernel[..], &intent), "{address}");
        assert_eq!(kernel, expected_outcomes, "{address}");
        let responses = fixture.net.count_responses_within(RESPONSE_TIMEOUT, "out", &format!("{address}:80"), 20);
        assert_eq!(responses.keys().map(String::as_str).collect::<Vec<_>>(), expected_responses, "{address}");
    }
    assert_eq!(fixture.count_differences().await, 0);

    // The agent repairs drift quickly, so tamper repeatedly until the queries observe it.
    let started = Instant::now();
    let node = fixture.net.name("node");
    loop {
        sh(&format!("ip netns exec {node} {tampering}"));
        let [intent, kernel] = fixture.trace("10.96.0.11").await;
        assert_eq!(
            intent,
            ["reaches 10.244.2.2:8080 masqueraded 100"],
            "drift must not affect the trace of the desired rules"
        );
        sh(&format!("ip netns exec {node} {tampering}"));
        let differences = fixture.count_differences().await;
        if kernel != intent && differences > 0 {
            break;
        }
        assert!(started.elapsed() < Duration::from_secs(20), "{kernel:?}, {differences} differences");
    }
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_traces_match_packets_nftables() {
    check_agent_traces("td", Mode::Nftables, "nft flush map ip fairlead frontends").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_traces_match_packets_iptables() {
    check_agent_traces("te", Mode::Iptables, "iptables -t nat -F KUBE-SERVICES").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_repaired_drift_by_name() {
    let mut fixture = Fixture::start("tf", Mode::Nftables).await;
    let node = fixture.net.name("node");
    sh(&format!("ip netns exec {node} nft flush map ip fairlead frontends"));
    let report = tokio::time::timeout(Duration::from_secs(10), async {
        loop {
            if let Kind::Drift(report) = fixture.stream.next().await {
                break report;
            }
        }
    });
    let report = report.await.expect("timed out waiting for a drift report");
    assert_eq!(report.count, 2, "{report:?}");
    assert!(report.names.iter().any(|name| name.contains("frontends: 10.96.0.11 . tcp . 80")), "{report:?}");
    let [intent, kernel] = fixture.trace("10.96.0.11").await;
    assert_eq!(intent, kernel, "the drift must be repaired");
    fixture.stop().await;
}
