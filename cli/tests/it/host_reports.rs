//! Tests host reports sent to real servers by a scripted NodeSync client, and a server whose LAN lies inside the
//! Service range. The last test requires root and iproute2.

use crate::common::{Cluster, eventually, run, service, text};
use fairlead_proto::v1::agent_message::Kind;
use fairlead_proto::v1::node_sync_client::NodeSyncClient;
use fairlead_proto::v1::*;
use fairlead_testkit::net::Net;
use serde_json::Value;
use std::process::Command;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::UnboundedReceiverStream;

/// A NodeSync stream for node `w1`. It acknowledges every delta and reports no drift.
struct AgentStream {
    outbound: mpsc::UnboundedSender<AgentMessage>,
    /// The node's own addresses in the latest delta.
    addresses: watch::Receiver<Vec<String>>,
    runtime: tokio::runtime::Runtime,
}

impl AgentStream {
    fn open(cluster: &Cluster, server: usize, address: &str) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let (outbound, messages) = mpsc::unbounded_channel();
        let (addresses_tx, addresses) = watch::channel(Vec::new());
        let stream = Self { outbound, addresses, runtime };
        stream.send(Kind::Hello(Hello {
            node_name: "w1".into(),
            mode: "nftables".into(),
            node_ips: vec![address.into()],
            grace_seconds: 600,
            run: "one".into(),
            ..Hello::default()
        }));
        let mut inbound = stream.runtime.block_on(async {
            let mut client = NodeSyncClient::connect(format!("http://{}", cluster.grpc(server))).await.unwrap();
            client.sync(UnboundedReceiverStream::new(messages)).await.unwrap().into_inner()
        });
        let replies = stream.outbound.clone();
        stream.runtime.spawn(async move {
            while let Ok(Some(message)) = inbound.message().await {
                let reply = match message.kind {
                    Some(server_message::Kind::Delta(delta)) => {
                        delta
                            .upsert_nodes
                            .iter()
                            .for_each(|node| drop(addresses_tx.send_replace(node.addresses.clone())));
                        Kind::Applied(Applied { revision: delta.to, took_us: 0 })
                    }
                    Some(server_message::Kind::DataplaneQuery(query)) => Kind::Dataplane(DataplaneAnswer {
                        query_id: query.query_id,
                        diff: Some(DataplaneDiff::default()),
                        resolve: Some(ResolveAnswer::default()),
                        paths: query.paths.map(|_| passed_paths()),
                        ..DataplaneAnswer::default()
                    }),
                    _ => continue,
                };
                let _ = replies.send(AgentMessage { kind: Some(reply) });
            }
        });
        stream
    }

    fn send(&self, kind: Kind) {
        self.outbound.send(AgentMessage { kind: Some(kind) }).unwrap();
    }

    fn is_closed(&self) -> bool {
        self.addresses.has_changed().is_err()
    }
}

fn passed_paths() -> PathAnswer {
    let mut result = PathResult { service: "default/web".into(), node: "w1".into(), ..PathResult::default() };
    result.set_outcome(PathOutcome::Passed);
    PathAnswer { results: vec![result], left_out: 0 }
}

fn forwarding_report(state: HostConditionState, message: &str) -> HostReport {
    let condition = HostCondition {
        r#type: "ForwardingEnabled".into(),
        state: state.into(),
        reason: "ForwardingDisabled".into(),
        message: message.into(),
        fix: "sysctl -w net.ipv4.ip_forward=1".into(),
        services: vec!["default/web".into()],
    };
    HostReport { conditions: vec![condition], ..HostReport::default() }
}

fn get_node(cluster: &Cluster) -> Value {
    serde_json::from_str(&cluster.ok(&["get", "node", "w1", "-o", "json"], "")).unwrap()
}

/// Waits until the node's second condition has this cause, and returns the node's revision.
fn wait_for_report(cluster: &Cluster, cause: &str) -> u64 {
    eventually(cause, || {
        let node = get_node(cluster);
        let stored = node["status"]["conditions"][1]["message"].as_str()?.starts_with(&format!("{cause};"));
        stored.then(|| node["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap())
    })
}

/// Waits until a command exits with `code` and prints `part`.
fn wait_for_output(cluster: &Cluster, args: &[&str], code: i32, part: &str) -> String {
    eventually(&format!("{args:?} prints {part}"), || {
        let output = cluster.run(args, "");
        let printed = text(&output.stdout);
        (output.status.code() == Some(code) && printed.contains(part)).then_some(printed)
    })
}

/// Returns the manifests of a Service and one ready pod at the node's first address.
fn service_with_pod(name: &str) -> String {
    format!(
        "{}---\napiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, labels: {{app: {name}}}}}\n\
         spec: {{nodeName: w1, hostNetwork: true, containers: [{{name: main, image: none}}]}}\n\
         status: {{podIP: 192.0.2.1, conditions: [{{type: Ready, status: 'True'}}]}}\n",
        service(name)
    )
}

fn service_with_cluster_ip(address: &str) -> String {
    format!("{}  clusterIP: {address}\n", service("fixed"))
}

#[test]
fn report_reaches_node_status_diagnostics_and_allocator() {
    let cluster = Cluster::start(1);
    let stream = AgentStream::open(&cluster, 0, "192.0.2.1");
    cluster.ok(&["apply", "-f", "-"], &format!("{}---\n{}", service_with_pod("web"), service_with_pod("db")));
    let unreported = wait_for_output(&cluster, &["check"], 0, "No check failed, but 1 could not be completed.");
    assert!(!unreported.contains("Conflict") && unreported.contains("without TLS (--insecure)"), "{unreported}");

    let lan = HostNetwork { cidr: "10.100.0.0/24".into(), description: "the network of eth0".into(), resolver: false };
    let report =
        HostReport { overlaps: vec![lan], ..forwarding_report(HostConditionState::Failing, "eth0 does not forward") };
    stream.send(Kind::Host(report));
    wait_for_report(&cluster, "eth0 does not forward");
    let conditions = &get_node(&cluster)["status"]["conditions"];
    assert_eq!((&conditions[0]["status"], &conditions[1]["status"]), (&"True".into(), &"False".into()));
    wait_for_output(&cluster, &["describe", "node", "w1"], 0, "eth0 does not forward; fix: sysctl -w");
    let rest = run(
        Command::new("curl").args(["-s", "--noproxy", "*", &format!("http://{}/api/v1/nodes/w1", cluster.https(0))]),
        "",
    );
    assert!(text(&rest.stdout).contains(r#""reason":"ForwardingDisabled""#), "{}", text(&rest.stdout));
    let checked = wait_for_output(
        &cluster,
        &["check"],
        1,
        "[wrong] ForwardingEnabled fails on node w1 (ForwardingDisabled): eth0",
    );
    assert!(
        checked.contains(
            "hint: sysctl -w net.ipv4.ip_forward=1\n          more: fairlead check --explain forwardingenabled"
        ),
        "{checked}"
    );
    wait_for_output(&cluster, &["why", "web"], 1, "Next: sysctl -w net.ipv4.ip_forward=1\n");
    wait_for_output(&cluster, &["why", "db"], 0, "Next: fairlead trace");

    cluster.ok(&["label", "node", "w1", "rack=7"], "");
    let rejection = text(&cluster.run(&["apply", "-f", "-"], &service_with_cluster_ip("10.100.0.9")).stderr);
    assert!(rejection.contains(r#"10.100.0.0/24 (the network of eth0) on node "w1""#), "{rejection}");

    stream.send(Kind::Host(forwarding_report(HostConditionState::Ok, "forwards")));
    wait_for_output(&cluster, &["check"], 0, "All is well.\n");
    cluster.ok(&["apply", "-f", "-"], &service_with_cluster_ip("10.100.0.9"));
}

#[test]
fn unchanged_and_flapping_reports_do_not_flood_the_log() {
    let cluster = Cluster::start(1);
    let stream = AgentStream::open(&cluster, 0, "192.0.2.1");
    let entries = || cluster.status()["members"][0]["appliedIndex"].as_u64().unwrap();
    let send = |message: &str| {
        stream.send(Kind::Host(forwarding_report(HostConditionState::Warning, message)));
        std::thread::sleep(Duration::from_millis(5));
    };
    send("steady");
    wait_for_report(&cluster, "steady");
    let (before, started) = (entries(), Instant::now());
    (0..100).for_each(|_| send("steady"));
    assert_eq!(entries(), before);
    (0..300).for_each(|index| send(&format!("change {index}")));
    wait_for_report(&cluster, "change 299");
    assert!(entries() - before <= 10 + started.elapsed().as_secs() / 5, "{} entries", entries() - before);
}

#[test]
fn report_survives_leader_failure() {
    let mut cluster = Cluster::start(3);
    eventually("machine version 9", || (cluster.status()["machineVersion"].as_u64()? >= 9).then_some(()));
    let leader = cluster.leader();
    let stream = AgentStream::open(&cluster, (leader + 1) % 3, "192.0.2.1");
    cluster.servers[leader].as_mut().unwrap().kill_9();
    stream.send(Kind::Host(forwarding_report(HostConditionState::Failing, "during the election")));
    // On a slow machine the election outlasts the stream, and an agent then reports again on its next one.
    let mut stream = stream;
    eventually("the report", || {
        if stream.is_closed() {
            stream = AgentStream::open(&cluster, (leader + 1) % 3, "192.0.2.1");
            stream.send(Kind::Host(forwarding_report(HostConditionState::Failing, "during the election")));
        }
        cluster
            .run(&["get", "node", "w1", "-o", "json"], "")
            .stdout
            .windows(8)
            .any(|window| window == b"election")
            .then_some(())
    });
}

#[test]
fn report_is_stored_once_machine_version_rises() {
    // The version stays at 1 until every member has answered.
    let mut cluster = Cluster::prepare(3);
    (0..2).for_each(|index| cluster.start_server(index));
    cluster.wait_ready();
    let stream = AgentStream::open(&cluster, 0, "192.0.2.1");
    stream.send(Kind::Host(forwarding_report(HostConditionState::Failing, "early")));
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(cluster.status()["machineVersion"], 1);
    assert_eq!(get_node(&cluster)["status"]["conditions"].as_array().unwrap().len(), 1);
    cluster.start_server(2);
    wait_for_report(&cluster, "early");
}

#[test]
fn node_changes_address_while_old_stream_is_open() {
    let cluster = Cluster::start(3);
    eventually("machine version 9", || (cluster.status()["machineVersion"].as_u64()? >= 9).then_some(()));
    let old = AgentStream::open(&cluster, 0, "192.0.2.1");
    cluster.ok(&["apply", "-f", "-"], &service_with_pod("web"));
    old.send(Kind::Host(forwarding_report(HostConditionState::Failing, "old")));
    wait_for_report(&cluster, "old");

    let new = AgentStream::open(&cluster, 1, "192.0.2.2");
    let addresses = vec!["198.51.100.1".into()];
    new.send(Kind::Host(HostReport { addresses, ..forwarding_report(HostConditionState::Ok, "new") }));
    let revision = wait_for_report(&cluster, "new");
    eventually("the NodeItem", || (*new.addresses.borrow() == ["192.0.2.2", "198.51.100.1"]).then_some(()));
    wait_for_output(&cluster, &["get", "endpoints", "web"], 0, "192.0.2.2:8080");

    eventually("the old stream ends", || old.is_closed().then_some(()));
    assert_eq!(wait_for_report(&cluster, "new"), revision, "the old stream's report must not be stored again");
    assert!(!new.is_closed());
    assert_eq!(cluster.status()["alarms"], serde_json::json!([]));
}

#[test]
fn report_is_removed_when_next_agent_sends_none() {
    let cluster = Cluster::start(1);
    let stream = AgentStream::open(&cluster, 0, "192.0.2.1");
    stream.send(Kind::Host(forwarding_report(HostConditionState::Failing, "stale")));
    let revision = wait_for_report(&cluster, "stale");
    let _downgraded = AgentStream::open(&cluster, 0, "192.0.2.1");
    assert_eq!(wait_for_report(&cluster, "stale"), revision, "reconnecting must not write anything");
    eventually("the report is removed", || {
        std::thread::sleep(Duration::from_secs(1));
        (get_node(&cluster)["status"]["conditions"].as_array()?.len() == 1).then_some(())
    });
}

#[test]
fn server_avoids_own_lan_before_any_agent_joins() {
    let net = Net::build("o");
    let mut cluster = Cluster::prepare(1);
    cluster.netns = Some(net.name("node"));
    cluster.flags = vec!["--service-cidr".into(), "10.100.0.0/23".into()];
    for line in [
        "link add lan0 type veth peer name lan1",
        "address add 10.100.1.5/24 dev lan0",
        "link set lan0 up",
        "link set lan1 up",
    ] {
        let output = run(Command::new("ip").args(["-n", &net.name("node")]).args(line.split(' ')), "");
        assert!(output.status.success(), "{line}: {}", text(&output.stderr));
    }
    let pre = ["check", "--pre", "--role", "server", "--data-dir", cluster.dir.path().to_str().unwrap()];
    let before = text(&run(cluster.fairlead().args(pre), "").stdout);
    assert!(before.contains("[warn]  10.100.1.0/24 (") && before.contains("10.96.0.0/12 (the default)"), "{before}");
    let other = text(&run(cluster.fairlead().args(pre).args(["--service-cidr", "172.30.0.0/16"]), "").stdout);
    assert!(other.contains("no network of this host overlaps the Service range 172.30.0.0/16"), "{other}");

    cluster.start_all();
    let services: Vec<String> = (0..20).map(|index| service(&format!("s{index}"))).collect();
    cluster.ok(&["apply", "-f", "-"], &services.join("---\n"));
    let service_table = cluster.ok(&["get", "services"], "");
    assert_eq!(service_table.matches(" 10.100.0.").count(), 20, "{service_table}");
    let rejection = text(&cluster.run(&["apply", "-f", "-"], &service_with_cluster_ip("10.100.1.9")).stderr);
    assert!(rejection.contains("10.100.1.0/24 (") && rejection.contains(r#"on server "n1""#), "{rejection}");
    let log = cluster.servers[0].as_ref().unwrap().output();
    assert!(log.lines().any(|line| line.contains("WARN") && line.contains("10.100.1.0/24")), "{log}");
    let agent_check = text(&cluster.run(&["check", "--pre", "--role", "agent"], "").stdout);
    assert!(agent_check.contains("overlaps the Service range 10.100.0.0/23 (the cluster's)"), "{agent_check}");
}
