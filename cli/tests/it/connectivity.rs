//! Tests `connectivity test` with real packets: three servers, two agents in separate network namespaces, and pods with
//! real sockets.
//!
//! Its report is compared with what an independent client observes, and then faults are injected. Requires root,
//! nftables, iptables and iproute2, and fails without them.

use crate::common::{Cluster, eventually, text};
use fairlead_agent::{Config, Mode};
use fairlead_testkit::net::{Net, sh};
use serde_json::Value;
use std::process::Output;
use std::thread::JoinHandle;
use tokio_util::sync::CancellationToken;

/// An in-process agent that is stopped on drop.
struct Agent {
    cancel: CancellationToken,
    thread: Option<JoinHandle<()>>,
}

impl Agent {
    fn start(cluster: &Cluster, node: &str, ip: &str, namespace: &str, net: &Net, mode: Mode) -> Self {
        let config = Config {
            node_name: node.into(),
            servers: (0..cluster.servers.len()).map(|index| cluster.grpc(index)).collect(),
            mode,
            state_dir: cluster.dir.path().join(node),
            node_ip: Some(ip.parse().unwrap()),
            cluster_cidrs: vec!["10.244.0.0/16".parse().unwrap()],
            netns: Some(net.path(namespace)),
            renew_seconds: 1,
            grace_seconds: 5,
            ..Config::default()
        };
        let cancel = CancellationToken::new();
        let stop = cancel.clone();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
            runtime.block_on(fairlead_agent::run(config, stop)).unwrap();
        });
        Self { cancel, thread: Some(thread) }
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.cancel.cancel();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn pod(name: &str, ip: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata:\n  name: {name}\n  labels: {{app: web}}\nspec:\n  nodeName: node1\n  containers:\n  - {{name: web, image: web}}\nstatus: {{podIP: {ip}}}\n---\n"
    )
}

/// Returns a Service manifest. `extra_spec` is appended to its spec and must be indented by two spaces.
fn service(name: &str, app: &str, extra_spec: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}}}\nspec:\n  selector: {{app: {app}}}\n{extra_spec}---\n"
    )
}

fn manifests() -> String {
    let tcp = "  ports:\n  - {name: http, port: 80, targetPort: 8080}\n";
    [
        pod("web-1", "10.244.1.2"),
        pod("web-2", "10.244.2.2"),
        service("web", "web", &format!("  type: NodePort\n{}", tcp.replace("port: 80,", "port: 80, nodePort: 30080,"))),
        service("names", "web", "  ports:\n  - {name: dns, port: 53, targetPort: 8053, protocol: UDP}\n"),
        service("sticky", "web", &format!("  sessionAffinity: ClientIP\n{tcp}")),
        service("empty", "nobody", tcp),
        service("headless", "web", &format!("  clusterIP: None\n{tcp}")),
        service("local", "web", &format!("  internalTrafficPolicy: Local\n{tcp}")),
    ]
    .concat()
}

/// A cluster of three servers and two nodes. `node1` hosts the pods, and `node2` is the outside host of the test
/// network.
struct Fixture {
    cluster: Cluster,
    net: Net,
    _agents: [Agent; 2],
}

impl Fixture {
    fn build(tag: &str, mode: Mode) -> Self {
        let net = Net::build(tag);
        sh(&format!("ip netns exec {} sysctl -qw net.ipv4.ip_forward=1", net.name("out")));
        let cluster = Cluster::start(3);
        let agents = [
            Agent::start(&cluster, "node1", "192.0.2.1", "node", &net, mode),
            Agent::start(&cluster, "node2", "192.0.2.2", "out", &net, mode),
        ];
        for node in ["node1", "node2"] {
            eventually(node, || cluster.run(&["get", "node", node], "").status.success().then_some(()));
        }
        cluster.ok(&["apply", "-f", "-"], &manifests());
        for name in ["web-1", "web-2"] {
            cluster.ok(&["wait", &format!("pod/{name}"), "--for=condition=Ready", "--timeout=20s"], "");
        }
        cluster.ok(&["wait", "svc/web", "--for=programmed"], "");
        Self { cluster, net, _agents: agents }
    }

    fn run_connectivity_test(&self, args: &[&str]) -> Output {
        self.cluster.run(&[&["connectivity", "test"], args].concat(), "")
    }

    /// Runs the test with JSON output and returns each result as (`node service kind verdict`, `target: text`).
    fn results(&self, args: &[&str]) -> Vec<(String, String)> {
        let output = self.run_connectivity_test(&[args, &["-o", "json"]].concat());
        let report: Value =
            serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", combined_output(&output)));
        let mut results = Vec::new();
        for node in report["nodes"].as_array().unwrap() {
            assert_eq!(node["problems"], serde_json::json!([]), "{node:#}");
            for result in node["results"].as_array().unwrap() {
                let field = |key: &str| result[key].as_str().unwrap().to_owned();
                let summary = format!("{} {} {}", node["node"].as_str().unwrap(), field("service"), field("kind"));
                results.push((
                    format!("{summary} {}", field("verdict")),
                    format!("{}: {}", field("target"), field("text")),
                ));
            }
        }
        assert_eq!(
            output.status.code(),
            Some(i32::from(results.iter().any(|(summary, _)| summary.ends_with(" failed"))))
        );
        results
    }
}

fn combined_output(output: &Output) -> String {
    format!("{}{}", text(&output.stdout), text(&output.stderr))
}

fn assert_result(results: &[(String, String)], summary: &str, fragment: &str) {
    let found = results.iter().any(|(actual, text)| actual == summary && text.contains(fragment));
    assert!(found, "{summary}, {fragment:?}: {results:#?}");
}

fn assert_healthy_cluster_passes(mode: Mode, tag: &str) -> Fixture {
    let fixture = Fixture::build(tag, mode);
    let results = eventually("every check passes", || {
        let results = fixture.results(&[]);
        let failed: Vec<_> = results.iter().filter(|(summary, _)| summary.ends_with(" failed")).collect();
        if !failed.is_empty() {
            eprintln!("{failed:#?}");
        }
        failed.is_empty().then_some(results)
    });
    let skipped: Vec<_> = results.iter().filter(|(summary, _)| summary.ends_with(" skipped")).collect();
    assert!(skipped.is_empty(), "{skipped:#?}");
    let pods = ["10.244.1.2:8080", "10.244.2.2:8080"];
    for node in ["node1", "node2"] {
        let vip =
            results.iter().find(|(summary, _)| *summary == format!("{node} default/web:http ClusterIP ok")).unwrap();
        assert!(pods.iter().any(|pod| vip.1.ends_with(&format!("answered by {pod}"))), "{vip:?}");
        assert_result(&results, &format!("{node} default/names:dns ClusterIP ok"), "answered by 10.244.");
        assert_result(
            &results,
            &format!("{node} default/sticky:http Affinity ok"),
            "all 2 connections reached 10.244.",
        );
        assert_result(
            &results,
            &format!("{node} default/empty:http ClusterIP ok"),
            "refused, as expected without endpoints",
        );
        assert_result(
            &results,
            &format!("{node} default/web:http NodePort ok"),
            ":30080/tcp here: answered by 10.244.",
        );
        let is_reverse_lookup = |(summary, text): &(String, String)| {
            let named = text.starts_with("PTR ") && text.ends_with(": web.default.svc.cluster.local");
            named && *summary == format!("{node} default/web DNS ok")
        };
        assert!(results.iter().any(is_reverse_lookup), "{results:#?}");
        assert_result(&results, &format!("{node} default/web DNS ok"), "SRV _http._tcp.web.default.svc.cluster.local");
        assert_result(&results, &format!("{node} default/headless DNS ok"), "10.244.1.2, 10.244.2.2");
        for index in 0..3 {
            let server = format!("at 127.0.0.1:{}", fixture.cluster.dns_port(index));
            assert_result(&results, &format!("{node} default/web DNS ok"), &server);
        }
    }
    assert_result(&results, "node1 default/web:http NodePort ok", "192.0.2.2:30080/tcp at node2: answered");
    assert_result(&results, "node2 default/web:http NodePort ok", "192.0.2.1:30080/tcp at node1: answered");
    assert_result(&results, "node1 default/local:http ClusterIP ok", "answered by 10.244.");
    // All endpoints are on the other node.
    assert_result(&results, "node2 default/local:http ClusterIP ok", "dropped, as the traffic policy requires");
    for pod in ["10.244.1.2", "10.244.2.2"] {
        assert_result(&results, "node1 default/web:http Hairpin ok", &format!("{pod} to itself"));
    }
    // An independent client must observe the same, including the pod reaching itself.
    let vip = fixture.cluster.ok(&["get", "svc", "web", "-o", "jsonpath={.spec.clusterIP}"], "");
    let responses = fixture.net.count_responses("pod1", &format!("{}:80", vip.trim()), 24);
    assert!(responses.keys().all(|response| response.starts_with("pod")) && responses.len() == 2, "{responses:?}");
    let table_output = fixture.run_connectivity_test(&[]);
    let table = text(&table_output.stdout);
    assert_eq!(table_output.status.code(), Some(0), "{}", combined_output(&table_output));
    let header: Vec<&str> = table.lines().next().unwrap().split_whitespace().collect();
    assert_eq!(header, ["SERVICE", "WHAT", "node1", "node2"]);
    assert!(table.lines().last().unwrap().contains(" ok, 0 failed, "), "{table}");
    fixture
}

#[test]
fn nftables_passes_and_reports_injected_faults() {
    let fixture = assert_healthy_cluster_passes(Mode::Nftables, "c");
    let failures = |results: &[(String, String)]| -> Vec<String> {
        results.iter().filter(|(summary, _)| summary.ends_with(" failed")).map(|(summary, _)| summary.clone()).collect()
    };

    // Nothing listens on the target port: the rules are correct, but the endpoint is broken.
    let closed = service("closed", "web", "  ports:\n  - {name: http, port: 80, targetPort: 9}\n");
    fixture.cluster.ok(&["apply", "-f", "-", "--wait=programmed"], &closed);
    let results = fixture.results(&["closed", "--node", "node1"]);
    assert_eq!(failures(&results), ["node1 default/closed:http ClusterIP failed"], "{results:#?}");
    assert_result(
        &results,
        "node1 default/closed:http ClusterIP failed",
        "nothing is listening at one of 10.244.1.2:9, 10.244.2.2:9",
    );
    let report = fixture.cluster.dir.path().join("report.xml");
    let output =
        fixture.run_connectivity_test(&["closed", "web", "--node", "node1", "--junit", report.to_str().unwrap()]);
    assert_eq!(output.status.code(), Some(1), "{}", combined_output(&output));
    assert!(text(&output.stdout).contains("node1: default/closed:http ClusterIP"), "{}", combined_output(&output));
    let report = std::fs::read_to_string(report).unwrap();
    assert!(
        report.contains("<testsuite name=\"node1\"") && report.contains("nothing is listening at one of 10.244.1.2:9"),
        "{report}"
    );
    fixture.cluster.ok(&["delete", "svc", "closed"], "");

    // A third-party rule drops traffic to the pods of node1. The agent's rules are intact, but packets are lost.
    let node = fixture.net.name("node");
    let drop = "table ip other { chain c { type filter hook output priority 10; ip daddr 10.244.0.0/16 tcp dport 8080 drop; }; chain d { type filter hook forward priority 10; ip daddr 10.244.0.0/16 tcp dport 8080 drop; }; }";
    let mut nft = std::process::Command::new("ip");
    let nft_output = crate::common::run(nft.args(["netns", "exec", &node, "nft", "-f", "-"]), drop);
    assert!(nft_output.status.success(), "{}", combined_output(&nft_output));
    let results = fixture.results(&["web"]);
    // A packet dropped on the sending node never gets a conntrack entry. One dropped on another node has an entry at
    // the sender, so the two reports differ.
    assert_result(&results, "node1 default/web:http ClusterIP failed", "no response; expected to reach 10.244.");
    assert_result(&results, "node2 default/web:http ClusterIP failed", "no response from 10.244.");
    assert_result(&results, "node1 default/web DNS ok", "A web.default.svc.cluster.local");
    sh(&format!("ip netns exec {node} nft delete table ip other"));

    // Without masquerading, a pod cannot reach itself. The agent repairs the chain, so keep flushing it until the
    // failure is observed.
    eventually("the hairpin check fails", || {
        sh(&format!("ip netns exec {node} nft flush chain ip fairlead nat-postrouting"));
        let results = fixture.results(&["web", "--node", "node1"]);
        failures(&results).contains(&"node1 default/web:http Hairpin failed".to_owned()).then_some(())
    });
    eventually("every check passes again", || failures(&fixture.results(&["web"])).is_empty().then_some(()));

    // The DNS check skips a dead server, whose address is no longer known, and queries the others.
    let dns = fixture.cluster.dns_port(2);
    let mut fixture = fixture;
    fixture.cluster.servers[2].as_mut().unwrap().kill_9();
    eventually("a leader", || fixture.cluster.run(&["get", "svc", "web"], "").status.success().then_some(()));
    let results = eventually("the nodes reconnect to the remaining servers", || {
        let output = fixture.run_connectivity_test(&["web", "-o", "json"]);
        let json_report: Value = serde_json::from_slice(&output.stdout).ok()?;
        let has_no_problems = |node: &Value| node["problems"].as_array().is_some_and(Vec::is_empty);
        (json_report["nodes"].as_array()?.len() == 2 && json_report["nodes"].as_array()?.iter().all(has_no_problems))
            .then(|| fixture.results(&["web"]))
    });
    assert!(
        !results.iter().any(|(_, text)| text.contains(&format!("127.0.0.1:{dns}"))),
        "the dead server must not be queried"
    );

    for (args, fragment) in [
        (vec!["absent"], "services \"absent\" not found"),
        (vec!["web", "--node", "node7"], "node \"node7\" not found"),
        (vec!["-n", "kube-system"], "no Services found to test"),
    ] {
        let output = fixture.run_connectivity_test(&args);
        assert!(
            output.status.code() == Some(2) && combined_output(&output).contains(fragment),
            "{args:?}: {}",
            combined_output(&output)
        );
    }
}

#[test]
fn iptables_passes_on_healthy_cluster() {
    assert_healthy_cluster_passes(Mode::Iptables, "d");
}

#[test]
fn dual_stack_service_is_reachable_at_both_addresses() {
    let net = Net::build("e");
    let mut cluster = Cluster::prepare(3);
    cluster.flags = ["--service-cidr", "10.96.0.0/12,fd00:96::/112"].map(str::to_owned).to_vec();
    cluster.start_all();
    let _agent = Agent::start(&cluster, "node1", "192.0.2.1", "node", &net, Mode::Nftables);
    eventually("node1", || cluster.run(&["get", "node", "node1"], "").status.success().then_some(()));
    let dual_stack_pod =
        |name: &str, v4: &str, v6: &str| pod(name, &format!("{v4}, podIPs: [{{ip: {v4}}}, {{ip: '{v6}'}}]"));
    let web = "  ipFamilyPolicy: RequireDualStack\n  ports:\n  - {name: http, port: 80, targetPort: 8080}\n";
    let manifests = [
        dual_stack_pod("web-1", "10.244.1.2", "fd00:244:1::2"),
        dual_stack_pod("web-2", "10.244.2.2", "fd00:244:2::2"),
        service("web", "web", web),
    ];
    cluster.ok(&["apply", "-f", "-"], &manifests.concat());
    for name in ["web-1", "web-2"] {
        cluster.ok(&["wait", &format!("pod/{name}"), "--for=condition=Ready", "--timeout=20s"], "");
    }
    cluster.ok(&["wait", "svc/web", "--for=programmed"], "");
    let vips = cluster.ok(&["get", "svc", "web", "-o", "jsonpath={.spec.clusterIPs[*]}"], "");
    let (v4, v6) = vips.trim().split_once(' ').unwrap();
    for vip in [format!("{v4}:80"), format!("[{v6}]:80")] {
        let responses = net.count_responses("out", &vip, 24);
        let served = |pod: &str| responses.keys().any(|response| response.starts_with(pod));
        assert!(served("pod1") && served("pod2") && responses.len() == 2, "{vip}: {responses:?}");
    }
    let output = cluster.run(&["connectivity", "test"], "");
    assert!(output.status.success(), "{}", combined_output(&output));
}

#[test]
fn fails_without_services_agents_or_kernel_rules() {
    let cluster = Cluster::start(1);
    let mut agent = std::process::Command::new(crate::common::FAIRLEAD);
    agent.args(["--insecure", "--server", &cluster.grpc(0), "agent", "--mode", "dry-run", "--node-name", "node1"]);
    agent.args(["--node-ip", "127.0.0.1", "--state-dir"]).arg(cluster.dir.path().join("agent"));
    let untestable = cluster.run(&["connectivity", "test"], "");
    assert!(
        untestable.status.code() == Some(2) && combined_output(&untestable).contains("no Services found"),
        "{}",
        combined_output(&untestable)
    );
    cluster.ok(&["apply", "-f", "-"], &crate::common::service("web"));
    let untestable = cluster.run(&["connectivity", "test"], "");
    assert!(
        untestable.status.code() == Some(2) && combined_output(&untestable).contains("no node has a live agent"),
        "{}",
        combined_output(&untestable)
    );
    let _agent = crate::common::Process::start(&mut agent, cluster.dir.path().join("agent.log"));
    eventually("the node is registered", || cluster.run(&["get", "node", "node1"], "").status.success().then_some(()));
    let output = eventually("the agent responds", || {
        let output = cluster.run(&["connectivity", "test"], "");
        (output.status.code() == Some(1)).then_some(output)
    });
    assert!(
        text(&output.stdout).contains("node1: cannot test connectivity in dry-run mode"),
        "{}",
        combined_output(&output)
    );
}
