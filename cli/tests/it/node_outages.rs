//! Tests how real servers tell dead hosts from stopped agents. The agents are scripted NodeSync clients, and the hosts
//! are loopback addresses.

use crate::common::{Cluster, eventually, run, text};
use fairlead_proto::v1::agent_message::Kind;
use fairlead_proto::v1::node_sync_client::NodeSyncClient;
use fairlead_proto::v1::*;
use serde_json::Value;
use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpListener};
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

/// A grace period that no test outlasts.
const LONG: u32 = 600;
/// A grace period that a test waits for.
const SHORT: u32 = 3;

/// A mock agent's scripted behaviour, and the messages that it has received.
#[derive(Default)]
struct Script {
    /// It sends nothing at all.
    is_silent: bool,
    withholds_acks: bool,
    /// The addresses for which it reports conclusive silence. All others respond.
    unreachable: BTreeSet<String>,
    /// The host checks with targets.
    checks: Vec<HostCheckQuery>,
    services: BTreeSet<String>,
    revision: u64,
    /// The IDs of the view confirmations, each with the Services that the view had then.
    confirmations: Vec<(u64, BTreeSet<String>)>,
    goodbye: Option<String>,
    is_closed: bool,
}

impl Script {
    fn reply(&mut self, message: server_message::Kind) -> Option<Kind> {
        match message {
            server_message::Kind::Delta(delta) => {
                self.services.extend(delta.upsert_services.into_iter().map(|service| service.name));
                self.revision = delta.to;
                return (!self.withholds_acks).then_some(Kind::Applied(Applied { revision: delta.to, took_us: 0 }));
            }
            // Other queries stay unanswered, like slow diagnostics.
            server_message::Kind::DataplaneQuery(DataplaneQuery { query_id, host_check: Some(check), .. }) => {
                let host_responded = check.addresses.iter().any(|address| !self.unreachable.contains(address));
                let host_check = Some(HostCheckAnswer { host_responded, endpoint_accepted: false, conclusive: true });
                self.checks.extend(Some(check).filter(|check| !check.addresses.is_empty()));
                return Some(Kind::Dataplane(DataplaneAnswer { query_id, host_check, ..DataplaneAnswer::default() }));
            }
            server_message::Kind::ViewConfirmed(view) => self.confirmations.push((view.id, self.services.clone())),
            server_message::Kind::Goodbye(goodbye) => self.goodbye = Some(goodbye.reason),
            _ => {}
        }
        None
    }
}

/// The stream of node `w{number}`, whose address is `127.0.0.{10 + number}`.
struct Agent {
    name: String,
    address: String,
    script: Arc<Mutex<Script>>,
    outbound: mpsc::UnboundedSender<AgentMessage>,
    runtime: tokio::runtime::Runtime,
}

impl Agent {
    /// Opens a stream that sends heartbeats but no host report.
    fn connect(cluster: &Cluster, server: usize, number: usize, grace_seconds: u32) -> Self {
        let (name, address) = (format!("w{number}"), format!("127.0.0.{}", 10 + number));
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let (outbound, messages) = mpsc::unbounded_channel();
        let hello =
            Hello { node_name: name.clone(), node_ips: vec![address.clone()], grace_seconds, ..Hello::default() };
        outbound.send(AgentMessage { kind: Some(Kind::Hello(hello)) }).unwrap();
        let mut inbound = runtime.block_on(async {
            let mut client = NodeSyncClient::connect(format!("http://{}", cluster.grpc(server))).await.unwrap();
            client.sync(UnboundedReceiverStream::new(messages)).await.unwrap().into_inner()
        });
        let script = Arc::new(Mutex::new(Script::default()));
        let (shared, replies) = (script.clone(), outbound.clone());
        runtime.spawn(async move {
            let mut heartbeat = tokio::time::interval(Duration::from_millis(200));
            loop {
                let reply = tokio::select! {
                    _ = heartbeat.tick() => Some(Kind::Heartbeat(Heartbeat::default())),
                    message = inbound.message() => match message {
                        Ok(Some(ServerMessage { kind: Some(kind) })) => shared.lock().unwrap().reply(kind),
                        _ => break,
                    },
                };
                if reply.is_some() && !shared.lock().unwrap().is_silent {
                    let _ = replies.send(AgentMessage { kind: reply });
                }
            }
            shared.lock().unwrap().is_closed = true;
        });
        Self { name, address, script, outbound, runtime }
    }

    /// Connects, and waits until the node takes part in host checks.
    fn join(cluster: &Cluster, server: usize, number: usize, grace_seconds: u32) -> Self {
        let agent = Self::connect(cluster, server, number, grace_seconds);
        agent.report_interfaces(&["eth0"]);
        eventually("the host report", || agent.stored_interfaces(cluster));
        agent
    }

    fn script(&self) -> MutexGuard<'_, Script> {
        self.script.lock().unwrap()
    }

    fn send(&self, kind: Kind) {
        let _ = self.outbound.send(AgentMessage { kind: Some(kind) });
    }

    fn suspect(&self, other: &Self) {
        self.send(Kind::Suspicion(HostSuspicion { node: other.name.clone(), rtt_ms: 0 }));
    }

    fn report_interfaces(&self, names: &[&str]) {
        let interface = |name: &&str| HostInterface { name: (*name).into(), subnets: vec!["192.0.2.0/24".into()] };
        let interfaces = names.iter().map(interface).collect();
        let failover = Some(FailoverSupport { host_checks: true, layer2: true, interfaces, ..Default::default() });
        let conditions = vec![HostCondition { r#type: "Reported".into(), ..HostCondition::default() }];
        self.send(Kind::Host(HostReport { failover, conditions, ..HostReport::default() }));
    }

    /// Returns the number of interfaces in the stored report, which JSON does not show.
    fn stored_interfaces(&self, cluster: &Cluster) -> Option<usize> {
        let key = fairlead_proto::model::Key::new(fairlead_proto::v1::Kind::Node, "", self.name.as_str()).to_wire();
        let server = cluster.grpc(cluster.leader());
        let object = self.runtime.block_on(async {
            let mut client = objects_client::ObjectsClient::connect(format!("http://{server}")).await.ok()?;
            client.get(GetRequest { key: Some(key), ..GetRequest::default() }).await.ok()?.into_inner().object
        })?;
        Some(fairlead_proto::model::host::stored_report(object.as_node()?).failover?.interfaces.len())
    }

    /// Returns the reason of the node's Ready condition.
    fn reason(&self, cluster: &Cluster) -> Option<String> {
        let node: Value =
            serde_json::from_slice(&cluster.run(&["get", "node", &self.name, "-o", "json"], "").stdout).ok()?;
        let ready = node["status"]["conditions"].as_array()?.iter().find(|condition| condition["type"] == "Ready")?;
        Some(ready["reason"].as_str()?.to_owned())
    }

    fn wait_for(&self, cluster: &Cluster, reason: &str) {
        eventually(&format!("{} is {reason}", self.name), || (self.reason(cluster)? == reason).then_some(()));
    }

    fn is_ready(&self, cluster: &Cluster) -> bool {
        self.reason(cluster).as_deref() == Some("AgentReady")
    }
}

fn start(servers: usize, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare(servers);
    cluster.flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
    cluster.start_all();
    eventually("machine version 10", || (cluster.status()["machineVersion"].as_u64()? >= 10).then_some(()));
    cluster
}

/// Makes a host stop responding to the others.
fn kill_host(agents: &[Agent], index: usize) {
    agents[index].script().is_silent = true;
    for agent in agents {
        agent.script().unreachable.insert(agents[index].address.clone());
    }
}

/// Creates a Service with one ready endpoint on a node.
fn create_service(cluster: &Cluster, name: &str, node: &Agent, protocol: &str, endpoint: SocketAddr) {
    let manifests = format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}}}\n\
         spec: {{selector: {{app: {name}}}, ports: [{{port: {}, protocol: {protocol}}}]}}\n---\n\
         apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, labels: {{app: {name}}}}}\n\
         spec: {{nodeName: {}, hostNetwork: true, containers: [{{name: main, image: none}}]}}\n\
         status: {{podIP: {}, conditions: [{{type: Ready, status: 'True'}}]}}\n",
        endpoint.port(),
        node.name,
        endpoint.ip()
    );
    cluster.ok(&["apply", "-f", "-"], &manifests);
    assert!(is_served(cluster, name));
}

/// Creates a Service that no check connects to, because a loopback address would always respond.
fn create_udp_service(cluster: &Cluster, name: &str, node: &Agent) {
    create_service(cluster, name, node, "UDP", format!("{}:5300", node.address).parse().unwrap());
}

fn is_served(cluster: &Cluster, service: &str) -> bool {
    let endpoints: Value = serde_json::from_str(&cluster.ok(&["get", "endpoints", service, "-o", "json"], "")).unwrap();
    endpoints["subsets"][0]["addresses"][0].is_object()
}

/// Returns the sum of the series that start with `prefix`, over all running servers.
fn metric(cluster: &Cluster, prefix: &str) -> u64 {
    let scrape = |index| {
        let url = format!("http://{}/metrics", cluster.metrics(index));
        text(&run(Command::new("curl").args(["-s", "--noproxy", "*", &url]), "").stdout)
    };
    let all: String = (0..cluster.servers.len()).map(scrape).collect();
    all.lines()
        .filter(|line| line.starts_with(prefix))
        .filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
        .sum()
}

/// Repeats a suspicion, as agents do, until `condition` holds.
fn suspect_until(reporter: &Agent, suspect: &Agent, description: &str, mut condition: impl FnMut() -> bool) {
    eventually(description, || {
        reporter.suspect(suspect);
        condition().then_some(())
    });
}

#[test]
fn dead_host_loses_its_endpoints_before_its_grace_period_ends() {
    let cluster = start(3, &[]);
    let agents: Vec<Agent> = (0..3).map(|index| Agent::join(&cluster, index, index, LONG)).collect();
    create_udp_service(&cluster, "logs", &agents[2]);
    kill_host(&agents, 2);
    suspect_until(&agents[0], &agents[2], "the expiry", || !is_served(&cluster, "logs"));
    agents[2].wait_for(&cluster, "HostUnreachable");
    assert_eq!(agents[1].script().checks[0].addresses, ["127.0.0.12"]);
    eventually("the stream closes", || agents[2].script().goodbye.clone());
    let live: Vec<_> = cluster.status()["nodes"].as_array().unwrap().iter().map(|node| node["live"].clone()).collect();
    assert_eq!(live, [true, true, false]);
    cluster.ok(&["apply", "-f", "-", "--wait=programmed"], &crate::common::service("web"));
    assert_eq!(metric(&cluster, r#"fairlead_node_lease_expiries_total{outage="host-unreachable"}"#), 1);

    assert!(Agent::connect(&cluster, 0, 2, LONG).is_ready(&cluster));
}

#[test]
fn one_lying_agent_expires_nobody_and_starts_few_checks() {
    let cluster = start(1, &[]);
    let agents: Vec<Agent> = (0..3).map(|index| Agent::join(&cluster, 0, index, LONG)).collect();
    agents[0].script().unreachable.insert(agents[2].address.clone());
    let started = std::time::Instant::now();
    for (verdict, is_silent) in [("agent-answered", false), ("host-responded", true)] {
        // At first only the suspect's own agent can refute the suspicion, and then only the other observer.
        (agents[1].script().is_silent, agents[2].script().is_silent) = (!is_silent, is_silent);
        let series = format!("fairlead_node_host_checks_total{{verdict=\"{verdict}\"}}");
        suspect_until(&agents[0], &agents[2], verdict, || {
            (0..200).for_each(|_| agents[0].suspect(&agents[2]));
            metric(&cluster, &series) >= 2
        });
        assert!(agents[2].is_ready(&cluster));
    }
    assert!(metric(&cluster, "fairlead_node_host_checks_total") <= 2 * started.elapsed().as_secs() + 2);
}

#[test]
fn two_of_three_dead_hosts_raise_the_alarm() {
    let cluster = start(1, &[]);
    let agents: Vec<Agent> = (0..3).map(|index| Agent::join(&cluster, 0, index, 8)).collect();
    (1..3).for_each(|index| kill_host(&agents, index));
    suspect_until(&agents[0], &agents[1], "the alarm", || {
        agents[0].suspect(&agents[2]);
        cluster.status()["alarms"].to_string().contains("2 of 3 nodes")
    });
    assert!(agents.iter().all(|agent| agent.is_ready(&cluster)));
    agents[1].script().is_silent = false;
    agents[2].wait_for(&cluster, "NodeStatusUnknown");
    assert!(agents[1].is_ready(&cluster));
}

#[test]
fn mass_failure_keeps_endpoints_but_moves_the_address() {
    let cluster = start(1, &[]);
    let owner = Agent::join(&cluster, 0, 0, LONG);
    cluster.ok(&["create", "addresspool", "lan", "--addresses", "192.0.2.200"], "");
    cluster.ok(&["apply", "-f", "-"], &format!("{}  type: LoadBalancer\n", crate::common::service("front")));
    create_udp_service(&cluster, "logs", &owner);
    let agents = [owner, Agent::join(&cluster, 0, 1, LONG), Agent::join(&cluster, 0, 2, LONG)];
    (0..2).for_each(|index| kill_host(&agents, index));
    suspect_until(&agents[2], &agents[1], "the move", || {
        agents[2].suspect(&agents[0]);
        cluster.ok(&["get", "service", "front", "-o", "json"], "").contains("192.0.2.200 from node w2")
    });
    assert_eq!(agents[0].reason(&cluster).unwrap(), "AgentNotResponding");
    assert!(is_served(&cluster, "logs"));
}

#[test]
fn suspicion_that_is_sent_without_a_leader_reaches_the_next_one() {
    // An election that outlasts the streams shows nothing, because their agents would repeat the suspicion.
    let is_expired = (0..3).any(|_| {
        let mut cluster = start(3, &[]);
        let leader = cluster.leader();
        let join = |index: usize| Agent::join(&cluster, (leader + 1 + index % 2) % 3, index, LONG);
        let agents: Vec<Agent> = (0..3).map(join).collect();
        kill_host(&agents, 2);
        cluster.servers[leader].as_mut().unwrap().kill_9();
        agents[0].suspect(&agents[2]);
        eventually("the expiry", || {
            let has_lost_quorum = agents[..2].iter().any(|agent| agent.script().is_closed);
            let is_expired = agents[2].reason(&cluster)? == "HostUnreachable";
            (is_expired || has_lost_quorum).then_some(is_expired)
        })
    });
    assert!(is_expired);
}

#[test]
fn stopped_agent_keeps_endpoints_while_they_accept_and_foreign_addresses_are_not_probed() {
    let cluster = start(1, &[]);
    let agents = [Agent::join(&cluster, 0, 0, LONG), Agent::join(&cluster, 0, 1, SHORT)];
    let (backend, foreign) = (TcpListener::bind("127.0.0.11:0").unwrap(), TcpListener::bind("127.0.0.99:0").unwrap());
    create_service(&cluster, "web", &agents[1], "TCP", backend.local_addr().unwrap());
    create_service(&cluster, "foreign", &agents[1], "TCP", foreign.local_addr().unwrap());
    agents[1].script().is_silent = true;
    agents[1].wait_for(&cluster, "AgentNotResponding");
    eventually("another check", || {
        (metric(&cluster, r#"fairlead_node_host_checks_total{verdict="in-service"}"#) >= 2).then_some(())
    });
    assert!(is_served(&cluster, "web"));
    assert_eq!(cluster.status()["nodes"][1]["live"], false);

    let endpoint = backend.local_addr().unwrap().to_string();
    drop(backend);
    agents[1].wait_for(&cluster, "NodeStatusUnknown");
    assert!(!is_served(&cluster, "web"));
    let checks = std::mem::take(&mut agents[0].script().checks);
    assert!(!checks.is_empty() && checks.iter().all(|check| check.endpoints == [endpoint.clone()]), "{checks:?}");
    foreign.set_nonblocking(true).unwrap();
    assert_eq!(foreign.accept().unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
}

#[test]
fn endpoints_are_kept_only_for_the_configured_time() {
    let cluster = start(1, &["--keep-endpoints", "5s"]);
    let agents = [Agent::join(&cluster, 0, 0, LONG), Agent::join(&cluster, 0, 1, SHORT)];
    create_udp_service(&cluster, "logs", &agents[1]);
    agents[1].script().is_silent = true;
    agents[1].wait_for(&cluster, "NodeStatusUnknown");
    assert!(!is_served(&cluster, "logs"));
    assert!(cluster.servers[0].as_ref().unwrap().output().contains("longer than --keep-endpoints allows"));
}

#[test]
fn lease_mode_and_agents_without_support_are_never_checked() {
    for mode in ["lease", "probe"] {
        let cluster = start(1, &["--node-failure-detection", mode]);
        let open = if mode == "lease" { Agent::join } else { Agent::connect };
        let agents = [Agent::join(&cluster, 0, 0, LONG), open(&cluster, 0, 1, SHORT)];
        kill_host(&agents, 1);
        suspect_until(&agents[0], &agents[1], "the expiry", || !agents[1].is_ready(&cluster));
        assert_eq!(agents[1].reason(&cluster).unwrap(), "NodeStatusUnknown");
        assert_eq!(metric(&cluster, "fairlead_node_host_checks_total"), 0);

        agents[0].send(Kind::Leave(Leave { host_shutdown: true }));
        eventually("the goodbye", || agents[0].script().goodbye.clone());
        assert_eq!(agents[0].is_ready(&cluster), mode == "lease");
    }
}

#[test]
fn invalid_settings_are_rejected() {
    for flags in [["--node-failure-detection", "gossip"], ["--keep-endpoints", "long"]] {
        let output = run(Cluster::prepare(1).server_command(0).args(flags), "");
        assert!(!output.status.success() && text(&output.stderr).contains(flags[0]), "{}", text(&output.stderr));
    }
}

#[test]
fn leaving_node_is_told_the_result_before_its_stream_closes() {
    let cluster = start(3, &[]);
    let follower = (cluster.leader() + 1) % 3;
    let agents: Vec<Agent> = (0..3).map(|index| Agent::join(&cluster, follower, index, LONG)).collect();
    for (agent, host_shutdown, reason) in
        [(&agents[1], false, "AgentNotResponding"), (&agents[2], true, "NodeShutdown")]
    {
        create_udp_service(&cluster, &agent.name, agent);
        // A node that never acknowledges delays the goodbye only for a bounded time.
        agents[0].script().withholds_acks = host_shutdown;
        agent.send(Kind::Leave(Leave { host_shutdown }));
        agent.wait_for(&cluster, reason);
        agent.report_interfaces(&[]);
        assert_eq!(eventually("the goodbye", || agent.script().goodbye.clone()), "the node has left");
        assert_eq!(is_served(&cluster, &agent.name), !host_shutdown);
    }
}

#[test]
fn address_moves_from_a_silent_owner_whose_endpoints_stay() {
    let cluster = start(1, &[]);
    let owner = Agent::join(&cluster, 0, 0, LONG);
    cluster.ok(&["create", "addresspool", "lan", "--addresses", "192.0.2.200"], "");
    cluster.ok(&["apply", "-f", "-"], &format!("{}  type: LoadBalancer\n", crate::common::service("front")));
    let _successor = Agent::join(&cluster, 0, 1, LONG);
    create_udp_service(&cluster, "logs", &owner);
    let describe = || cluster.ok(&["get", "service", "front", "-o", "json"], "");
    assert!(describe().contains("192.0.2.200 from node w0"), "{}", describe());
    owner.script().is_silent = true;
    owner.wait_for(&cluster, "AgentNotResponding");
    assert!(describe().contains("192.0.2.200 from node w1") && is_served(&cluster, "logs"), "{}", describe());
}

#[test]
fn confirmed_view_includes_changes_that_waited_for_an_acknowledgement() {
    let cluster = start(3, &[]);
    let agent = Agent::connect(&cluster, (cluster.leader() + 1) % 3, 0, LONG);
    agent.script().withholds_acks = true;
    for name in ["first", "second"] {
        cluster.ok(&["apply", "-f", "-"], &crate::common::service(name));
    }
    agent.send(Kind::ConfirmView(ConfirmView { id: 7 }));
    // A write takes longer than the read that the request started.
    cluster.ok(&["create", "namespace", "other"], "");
    assert!(!agent.script().services.contains("second") && agent.script().confirmations.is_empty());
    agent.script().withholds_acks = false;
    let revision = agent.script().revision;
    agent.send(Kind::Applied(Applied { revision, took_us: 0 }));
    let (id, services) = eventually("the confirmation", || agent.script().confirmations.pop());
    assert!(id == 7 && services.contains("second"), "{services:?}");

    agent.send(Kind::ConfirmView(ConfirmView { id: 8 }));
    assert_eq!(eventually("the confirmation without a change", || agent.script().confirmations.pop()).0, 8);
}

#[test]
fn ejections_become_events_of_the_service() {
    let cluster = start(3, &[]);
    let agent = Agent::connect(&cluster, 2, 0, LONG);
    cluster.ok(&["apply", "-f", "-", "--wait=programmed"], &crate::common::service("web"));
    let entry = Ejection {
        service: "default/web".into(),
        endpoint: "10.0.0.1:80".into(),
        reason: "Refused".into(),
        duration_ms: 0,
    };
    agent.send(Kind::Ejections(EjectionReport { ejected: vec![entry.clone()], readmitted: vec![entry] }));
    eventually("the events", || {
        let events = cluster.ok(&["events"], "");
        (events.contains("node w0 ejected endpoint 10.0.0.1:80: it refuses") && events.contains("EndpointReadmitted"))
            .then_some(())
    });
}

#[test]
fn failover_support_is_stored_once_the_machine_version_rises_and_follows_links() {
    // The version stays at 1 until every member has answered.
    let mut cluster = Cluster::prepare(3);
    (0..2).for_each(|index| cluster.start_server(index));
    cluster.wait_ready();
    let agent = Agent::connect(&cluster, 0, 0, LONG);
    agent.report_interfaces(&["eth0", "eth1"]);
    agent.send(Kind::ConfirmView(ConfirmView { id: 1 }));
    eventually("the server has read the report", || agent.script().confirmations.pop());
    assert_eq!(agent.stored_interfaces(&cluster), None);
    cluster.start_server(2);
    assert_eq!(eventually("the report", || agent.stored_interfaces(&cluster)), 2);
    agent.report_interfaces(&["eth0"]);
    eventually("the lost link", || (agent.stored_interfaces(&cluster)? == 1).then_some(()));
}
