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
    fn start(cluster: &Cluster, (node, ip, namespace): (&str, &str, &str), (net, mode): (&Net, Mode)) -> Self {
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
fn service(name: &str, app: &str, more: &str) -> String {
    format!("apiVersion: v1\nkind: Service\nmetadata: {{name: {name}}}\nspec:\n  selector: {{app: {app}}}\n{more}---\n")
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
struct World {
    cluster: Cluster,
    net: Net,
    _agents: [Agent; 2],
}

impl World {
    fn build(tag: &str, mode: Mode) -> Self {
        let net = Net::build(tag);
        sh(&format!("ip netns exec {} sysctl -qw net.ipv4.ip_forward=1", net.name("out")));
        let cluster = Cluster::start(3);
        let agents = [
            Agent::start(&cluster, ("node1", "192.0.2.1", "node"), (&net, mode)),
            Agent::start(&cluster, ("node2", "192.0.2.2", "out"), (&net, mode)),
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

    fn test(&self, args: &[&str]) -> Output {
        self.cluster.run(&[&["connectivity", "test"], args].concat(), "")
    }

    /// Runs the test with JSON output and returns each result as (`node service kind verdict`, `target: text`).
    fn results(&self, args: &[&str]) -> Vec<(String, String)> {
        let output = self.test(&[args, &["-o", "json"]].concat());
        let said: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", said(&output)));
        let mut all = Vec::new();
        for node in said["nodes"].as_array().unwrap() {
            assert_eq!(node["problems"], serde_json::json!([]), "{node:#}");
            for one in node["results"].as_array().unwrap() {
                let word = |what: &str| one[what].as_str().unwrap().to_owned();
                let head = format!("{} {} {}", node["node"].as_str().unwrap(), word("service"), word("kind"));
                all.push((format!("{head} {}", word("verdict")), format!("{}: {}", word("target"), word("text"))));
            }
        }
        assert_eq!(output.status.code(), Some(i32::from(all.iter().any(|(head, _)| head.ends_with(" failed")))));
        all
    }
}

fn said(output: &Output) -> String {
    format!("{}{}", text(&output.stdout), text(&output.stderr))
}

fn has(results: &[(String, String)], head: &str, says: &str) {
    let found = results.iter().any(|(one, text)| one == head && text.contains(says));
    assert!(found, "{head}, {says:?}: {results:#?}");
}

fn what_works_is_said_to_work(mode: Mode, tag: &str) -> World {
    let world = World::build(tag, mode);
    let results = eventually("every check passes", || {
        let results = world.results(&[]);
        let failed: Vec<_> = results.iter().filter(|(head, _)| head.ends_with(" failed")).collect();
        if !failed.is_empty() {
            eprintln!("{failed:#?}");
        }
        failed.is_empty().then_some(results)
    });
    let skipped: Vec<_> = results.iter().filter(|(head, _)| head.ends_with(" skipped")).collect();
    assert!(skipped.is_empty(), "{skipped:#?}");
    let pods = ["10.244.1.2:8080", "10.244.2.2:8080"];
    for node in ["node1", "node2"] {
        let vip = results.iter().find(|(head, _)| *head == format!("{node} default/web:http ClusterIP ok")).unwrap();
        assert!(pods.iter().any(|pod| vip.1.ends_with(&format!("answered by {pod}"))), "{vip:?}");
        has(&results, &format!("{node} default/names:dns ClusterIP ok"), "answered by 10.244.");
        has(&results, &format!("{node} default/sticky:http Affinity ok"), "4 times 10.244.");
        has(&results, &format!("{node} default/empty:http ClusterIP ok"), "refused, as nobody serves it");
        has(&results, &format!("{node} default/web:http NodePort ok"), ":30080/tcp here: answered by 10.244.");
        let is_backwards = |(head, text): &(String, String)| {
            let named = text.starts_with("PTR ") && text.ends_with(": web.default.svc.cluster.local");
            named && *head == format!("{node} default/web DNS ok")
        };
        assert!(results.iter().any(is_backwards), "{results:#?}");
        has(&results, &format!("{node} default/web DNS ok"), "SRV _http._tcp.web.default.svc.cluster.local");
        has(&results, &format!("{node} default/headless DNS ok"), "10.244.1.2, 10.244.2.2");
        for index in 0..3 {
            let server = format!("at 127.0.0.1:{}", world.cluster.dns_port(index));
            has(&results, &format!("{node} default/web DNS ok"), &server);
        }
    }
    has(&results, "node1 default/web:http NodePort ok", "192.0.2.2:30080/tcp at node2: answered");
    has(&results, "node2 default/web:http NodePort ok", "192.0.2.1:30080/tcp at node1: answered");
    has(&results, "node1 default/local:http ClusterIP ok", "answered by 10.244.");
    // All endpoints are on the other node.
    has(&results, "node2 default/local:http ClusterIP ok", "lost, as its policy wants");
    for pod in ["10.244.1.2", "10.244.2.2"] {
        has(&results, "node1 default/web:http Hairpin ok", &format!("{pod} to itself"));
    }
    // An independent client must observe the same, including the pod reaching itself.
    let vip = world.cluster.ok(&["get", "svc", "web", "-o", "jsonpath={.spec.clusterIP}"], "");
    let answers = world.net.ask("pod1", &format!("{}:80", vip.trim()), 24);
    assert!(answers.keys().all(|answer| answer.starts_with("pod")) && answers.len() == 2, "{answers:?}");
    let shown = world.test(&[]);
    let table = text(&shown.stdout);
    assert_eq!(shown.status.code(), Some(0), "{}", said(&shown));
    let header: Vec<&str> = table.lines().next().unwrap().split_whitespace().collect();
    assert_eq!(header, ["SERVICE", "WHAT", "node1", "node2"]);
    assert!(table.lines().last().unwrap().contains(" ok, 0 failed, "), "{table}");
    world
}

#[test]
fn nftables_passes_and_reports_injected_faults() {
    let world = what_works_is_said_to_work(Mode::Nftables, "c");
    let only = |results: &[(String, String)]| -> Vec<String> {
        results.iter().filter(|(head, _)| head.ends_with(" failed")).map(|(head, _)| head.clone()).collect()
    };

    // Nothing listens on the target port: the rules are correct, but the endpoint is broken.
    let closed = service("closed", "web", "  ports:\n  - {name: http, port: 80, targetPort: 9}\n");
    world.cluster.ok(&["apply", "-f", "-", "--wait=programmed"], &closed);
    let results = world.results(&["closed", "--node", "node1"]);
    assert_eq!(only(&results), ["node1 default/closed:http ClusterIP failed"], "{results:#?}");
    has(&results, "node1 default/closed:http ClusterIP failed", "nothing listens at one of 10.244.1.2:9, 10.244.2.2:9");
    let report = world.cluster.dir.path().join("report.xml");
    let output = world.test(&["closed", "web", "--node", "node1", "--junit", report.to_str().unwrap()]);
    assert_eq!(output.status.code(), Some(1), "{}", said(&output));
    assert!(text(&output.stdout).contains("node1: default/closed:http ClusterIP"), "{}", said(&output));
    let report = std::fs::read_to_string(report).unwrap();
    assert!(
        report.contains("<testsuite name=\"node1\"") && report.contains("nothing listens at one of 10.244.1.2:9"),
        "{report}"
    );
    world.cluster.ok(&["delete", "svc", "closed"], "");

    // A third-party rule drops traffic to the pods of node1. The agent's rules are intact, but packets are lost.
    let node = world.net.name("node");
    let drop = "table ip other { chain c { type filter hook output priority 10; ip daddr 10.244.0.0/16 tcp dport 8080 drop; }; chain d { type filter hook forward priority 10; ip daddr 10.244.0.0/16 tcp dport 8080 drop; }; }";
    let mut nft = std::process::Command::new("ip");
    let done = crate::common::run(nft.args(["netns", "exec", &node, "nft", "-f", "-"]), drop);
    assert!(done.status.success(), "{}", said(&done));
    let results = world.results(&["web"]);
    // A packet dropped on the sending node never gets a conntrack entry. One dropped on another node has an entry at
    // the sender, so the two reports differ.
    has(&results, "node1 default/web:http ClusterIP failed", "lost, and not led to 10.244.");
    has(&results, "node2 default/web:http ClusterIP failed", "no answer from 10.244.");
    has(&results, "node1 default/web DNS ok", "A web.default.svc.cluster.local");
    sh(&format!("ip netns exec {node} nft delete table ip other"));

    // Without masquerading, a pod cannot reach itself. The agent repairs the chain, so keep flushing it until the
    // failure is observed.
    eventually("the hairpin check fails", || {
        sh(&format!("ip netns exec {node} nft flush chain ip fairlead nat-postrouting"));
        let results = world.results(&["web", "--node", "node1"]);
        only(&results).contains(&"node1 default/web:http Hairpin failed".to_owned()).then_some(())
    });
    eventually("every check passes again", || only(&world.results(&["web"])).is_empty().then_some(()));

    // The DNS check skips a dead server, whose address is no longer known, and queries the others.
    let dns = world.cluster.dns_port(2);
    let mut world = world;
    world.cluster.servers[2].as_mut().unwrap().kill_9();
    eventually("a leader", || world.cluster.run(&["get", "svc", "web"], "").status.success().then_some(()));
    let results = eventually("the nodes reconnect to the remaining servers", || {
        let output = world.test(&["web", "-o", "json"]);
        let said: Value = serde_json::from_slice(&output.stdout).ok()?;
        let fine = |node: &Value| node["problems"].as_array().is_some_and(Vec::is_empty);
        (said["nodes"].as_array()?.len() == 2 && said["nodes"].as_array()?.iter().all(fine))
            .then(|| world.results(&["web"]))
    });
    assert!(
        !results.iter().any(|(_, text)| text.contains(&format!("127.0.0.1:{dns}"))),
        "the dead server must not be queried"
    );

    for (args, says) in [
        (vec!["absent"], "services \"absent\" not found"),
        (vec!["web", "--node", "node7"], "there is no node \"node7\""),
        (vec!["-n", "kube-system"], "there are no services to try"),
    ] {
        let output = world.test(&args);
        assert!(output.status.code() == Some(2) && said(&output).contains(says), "{args:?}: {}", said(&output));
    }
}

#[test]
fn iptables_passes_on_healthy_cluster() {
    what_works_is_said_to_work(Mode::Iptables, "d");
}

#[test]
fn dual_stack_service_is_reachable_at_both_addresses() {
    let net = Net::build("e");
    let mut cluster = Cluster::prepare(3);
    cluster.flags = ["--service-cidr", "10.96.0.0/12,fd00:96::/112"].map(str::to_owned).to_vec();
    cluster.start_all();
    let _agent = Agent::start(&cluster, ("node1", "192.0.2.1", "node"), (&net, Mode::Nftables));
    eventually("node1", || cluster.run(&["get", "node", "node1"], "").status.success().then_some(()));
    let both = |name: &str, v4: &str, v6: &str| pod(name, &format!("{v4}, podIPs: [{{ip: {v4}}}, {{ip: '{v6}'}}]"));
    let web = "  ipFamilyPolicy: RequireDualStack\n  ports:\n  - {name: http, port: 80, targetPort: 8080}\n";
    let manifests = [
        both("web-1", "10.244.1.2", "fd00:244:1::2"),
        both("web-2", "10.244.2.2", "fd00:244:2::2"),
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
        let answers = net.ask("out", &vip, 24);
        let served = |pod: &str| answers.keys().any(|answer| answer.starts_with(pod));
        assert!(served("pod1") && served("pod2") && answers.len() == 2, "{vip}: {answers:?}");
    }
    let tried = cluster.run(&["connectivity", "test"], "");
    assert!(tried.status.success(), "{}", said(&tried));
}

#[test]
fn fails_without_services_agents_or_kernel_rules() {
    let cluster = Cluster::start(1);
    let mut agent = std::process::Command::new(crate::common::FAIRLEAD);
    agent.args(["--insecure", "--server", &cluster.grpc(0), "agent", "--mode", "dry-run", "--node-name", "node1"]);
    agent.args(["--node-ip", "127.0.0.1", "--state-dir"]).arg(cluster.dir.path().join("agent"));
    let nobody = cluster.run(&["connectivity", "test"], "");
    assert!(nobody.status.code() == Some(2) && said(&nobody).contains("no services"), "{}", said(&nobody));
    cluster.ok(&["apply", "-f", "-"], &crate::common::service("web"));
    let nobody = cluster.run(&["connectivity", "test"], "");
    assert!(nobody.status.code() == Some(2) && said(&nobody).contains("no node has a live agent"), "{}", said(&nobody));
    let _agent = crate::common::Process::start(&mut agent, cluster.dir.path().join("agent.log"));
    eventually("the node is registered", || cluster.run(&["get", "node", "node1"], "").status.success().then_some(()));
    let output = eventually("the agent responds", || {
        let output = cluster.run(&["connectivity", "test"], "");
        (output.status.code() == Some(1)).then_some(output)
    });
    assert!(text(&output.stdout).contains("node1: mode dry-run: no kernel has the rules"), "{}", said(&output));
}
