//! Tests address pools through the CLI, kubectl and gRPC, with a real server and scripted agents.

use crate::common::{Cluster, FAIRLEAD, Process, eventually, run, text, write};
use crate::kubectl::kubectl_dir;
use fairlead_proto::model::{Key, assignment};
use fairlead_proto::v1::node_sync_client::NodeSyncClient;
use fairlead_proto::v1::*;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

const POOL: &str = "apiVersion: fairlead.io/v1
kind: AddressPool
metadata:
  name: lan
spec:
  addresses:
  - 192.0.2.200-192.0.2.201
";

fn runtime() -> Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

/// A NodeSync stream that claims it can announce addresses and acknowledges every delta. It sends no packets.
struct ScriptedAgent {
    /// The Service that changed last.
    service: Arc<Mutex<ServiceItem>>,
    /// The data plane queries that it has received.
    queries: Arc<Mutex<Vec<DataplaneQuery>>>,
    outbound: mpsc::UnboundedSender<AgentMessage>,
    _runtime: Runtime,
}

impl ScriptedAgent {
    /// Starts an agent that behaves like a released one, which takes no address over.
    fn start(cluster: &Cluster, name: &str, address: &str) -> Self {
        Self::connect(&cluster.grpc(0), name, address, false)
    }

    fn connect(server: &str, name: &str, address: &str, takeover: bool) -> Self {
        let (outbound, messages) = mpsc::unbounded_channel();
        let sender = outbound.clone();
        let send = move |kind| drop(sender.send(AgentMessage { kind: Some(kind) }));
        send(agent_message::Kind::Hello(Hello {
            node_name: name.into(),
            mode: "nftables".into(),
            node_ips: vec![address.into()],
            grace_seconds: 600,
            run: name.into(),
            ..Hello::default()
        }));
        let interfaces = vec![HostInterface { name: "eth0".into(), subnets: vec!["192.0.2.0/24".into()] }];
        let failover = Some(FailoverSupport { layer2: true, takeover, interfaces, ..FailoverSupport::default() });
        send(agent_message::Kind::Host(HostReport { failover, ..HostReport::default() }));
        let runtime = runtime();
        let mut inbound = runtime.block_on(async {
            let mut client = NodeSyncClient::connect(format!("http://{server}")).await.unwrap();
            client.sync(UnboundedReceiverStream::new(messages)).await.unwrap().into_inner()
        });
        let send_heartbeat = send.clone();
        runtime.spawn(async move {
            loop {
                send_heartbeat(agent_message::Kind::Heartbeat(Heartbeat::default()));
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        });
        let agent = Self { service: Arc::default(), queries: Arc::default(), outbound, _runtime: runtime };
        let (service, queries) = (agent.service.clone(), agent.queries.clone());
        agent._runtime.spawn(async move {
            while let Ok(Some(message)) = inbound.message().await {
                match message.kind {
                    Some(server_message::Kind::Delta(delta)) => {
                        if let Some(item) = delta.upsert_services.iter().rfind(|item| item.r#type == "LoadBalancer") {
                            service.lock().unwrap().clone_from(item);
                        }
                        send(agent_message::Kind::Applied(Applied { revision: delta.to, took_us: 0 }));
                    }
                    Some(server_message::Kind::DataplaneQuery(query)) => {
                        let paths = query.paths.as_ref().filter(|_| takeover).map(|_| PathAnswer::default());
                        let answer = DataplaneAnswer { query_id: query.query_id, paths, ..DataplaneAnswer::default() };
                        queries.lock().unwrap().push(query);
                        send(agent_message::Kind::Dataplane(answer));
                    }
                    _ => {}
                }
            }
        });
        agent
    }

    fn owners(&self) -> Vec<String> {
        self.assignment().nodes
    }

    fn assignment(&self) -> AddressAssignment {
        assignment::from_item(&self.service.lock().unwrap()).pop().unwrap_or_default()
    }

    fn translated(&self) -> Vec<String> {
        self.service.lock().unwrap().load_balancer_ips.clone()
    }

    fn send(&self, kind: agent_message::Kind) {
        self.outbound.send(AgentMessage { kind: Some(kind) }).unwrap();
    }

    fn report(&self, about: &AddressAssignment, observation: AddressObservation) {
        let (ip, mac) = (about.ip.clone(), "02:00:5E:00:53:01".to_owned());
        let report = AddressReport {
            ip,
            generation: about.generation,
            observation: observation.into(),
            mac,
            holder_answered: false,
        };
        self.send(agent_message::Kind::Addresses(AddressReports { addresses: vec![report] }));
    }

    fn path_reports(&self) -> Vec<PathReport> {
        self.queries.lock().unwrap().iter().filter_map(|query| query.path_report.clone()).collect()
    }
}

fn load_balancer(name: &str) -> String {
    let spec = json!({"type": "LoadBalancer", "selector": {"app": name}, "ports": [{"port": 80}]});
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec}).to_string()
}

fn get(cluster: &Cluster, kind: &str, name: &str) -> Value {
    serde_json::from_str(&cluster.ok(&["get", kind, name, "-o", "json"], "")).unwrap()
}

fn address_of(cluster: &Cluster, service: &str) -> Value {
    get(cluster, "service", service)["status"]["loadBalancer"]["ingress"][0]["ip"].clone()
}

/// Returns both output streams with each run of whitespace reduced to one space.
fn words(output: &Output) -> String {
    format!("{} {}", text(&output.stdout), text(&output.stderr)).split_whitespace().collect::<Vec<_>>().join(" ")
}

#[track_caller]
fn assert_prints(output: &Output, succeeds: bool, part: &str) {
    assert!(
        output.status.success() == succeeds && words(output).contains(part),
        "expected {part:?}: {}",
        words(output)
    );
}

#[test]
fn services_get_addresses_until_the_pool_is_exhausted() {
    let cluster = Cluster::start(1);
    let fairlead = |line: &str| cluster.run(&line.split(' ').collect::<Vec<_>>(), "");
    let created = fairlead("create addresspool lan --addresses 192.0.2.200-192.0.2.201 --mode layer2");
    assert_prints(&created, true, "addresspool.fairlead.io/lan created");
    cluster.ok(&["apply", "-f", "-"], &load_balancer("a"));
    assert_prints(&fairlead("expose service a --name b --type LoadBalancer"), true, "service/b exposed at 192.0.2.201");
    assert_prints(&fairlead("get service a"), true, " 192.0.2.200 80:");
    let table = "NAME MODE ADDRESSES ASSIGNED AVAILABLE AGE lan Layer2 192.0.2.200-192.0.2.201 2 0 ";
    assert_prints(&fairlead("get pools"), true, table);
    assert_eq!(cluster.ok(&["apply", "-f", "-"], &load_balancer("a")), "service/a unchanged\n");

    let pending = cluster.run(&["apply", "-f", "-"], &load_balancer("c"));
    assert_prints(&pending, true, "Warning: the Service is waiting for an address: ");
    assert_prints(&fairlead("get service c"), true, "<pending>");
    assert_prints(&fairlead("events --for service/c"), true, "Warning AddressPending Service/c");
    assert_prints(&fairlead("delete addresspool lan"), false, "in use");
    assert_prints(&fairlead("create addresspool other --addresses 192.0.2.192/28"), false, "lan");

    cluster.ok(&["delete", "service", "a"], "");
    assert_prints(&fairlead("wait service/c --for=condition=AddressAssigned"), true, "condition met");
    assert_prints(
        &fairlead("events --for service/c"),
        true,
        "AddressAssigned Service/c 192.0.2.200 assigned from pool lan",
    );
    cluster.ok(&["delete", "service", "b", "c"], "");
    assert_prints(&fairlead("wait addresspool/lan --for=jsonpath={.status.available}=2"), true, "condition met");
    assert_prints(&fairlead("delete addresspool lan"), true, "addresspool.fairlead.io \"lan\" deleted");
}

#[test]
fn create_sets_every_field_and_reports_bad_input() {
    let cluster = Cluster::start(1);
    let create = |flags: &str| {
        let line = format!("create addresspool edge {flags}");
        cluster.run(&line.split(' ').collect::<Vec<_>>(), "")
    };
    assert_prints(&create("--addresses 192.0.2.210-192.0.2.200"), false, "spec.addresses[0]");
    assert_prints(&create("--addresses 192.0.2.200 --interfaces eth*"), false, "spec.interfaces[0]");
    assert_prints(&create("--addresses 192.0.2.200 --mode bgp"), false, "Layer2, Routed");
    let typo = cluster.run(&["apply", "-f", "-"], &format!("{POOL}  interface: eth1\n"));
    assert_prints(&typo, false, "unknown field \"spec.interface\"");
    let flags = "--addresses 192.0.2.200,2001:db8::/120 --mode Routed --interfaces eth1,eth2 --node-selector edge=true \
                 --class example.com/edge --auto-assign=false";
    assert_prints(&create(flags), true, "created");
    let spec = json!({
        "addresses": ["192.0.2.200", "2001:db8::/120"], "mode": "Routed", "interfaces": ["eth1", "eth2"],
        "nodeSelector": {"edge": "true"}, "loadBalancerClass": "example.com/edge", "autoAssign": false,
    });
    assert_eq!(get(&cluster, "addresspool", "edge")["spec"], spec);
}

#[test]
fn clients_cannot_write_assignments() {
    let cluster = Cluster::start(1);
    cluster.ok(&["apply", "-f", "-"], POOL);
    cluster.ok(&["apply", "-f", "-"], &load_balancer("web"));
    let exported = cluster.ok(&["get", "service", "web", "-o", "yaml"], "");
    assert!(!exported.contains("assignments"), "{exported}");
    let stored = runtime().block_on(async {
        let mut client = objects_client::ObjectsClient::connect(format!("http://{}", cluster.grpc(0))).await.unwrap();
        let key = Some(Key::new(Kind::Service, "default", "web").to_wire());
        let read = client.get(GetRequest { key, ..GetRequest::default() }).await.unwrap().into_inner().object.unwrap();
        let mut service = read.as_service().unwrap().clone();
        service.assignments[0].ip = "192.0.2.201".into();
        let input = Some(Input { form: Some(input::Form::Object(service.into())) });
        client.update(UpdateRequest { input, options: None }).await.unwrap().into_inner().object.unwrap()
    });
    assert_eq!(stored.as_service().unwrap().assignments[0].ip, "192.0.2.200");
    let annotation = format!("{}=[]", assignment::ITEM_KEY);
    assert_prints(&cluster.run(&["annotate", "service", "web", &annotation], ""), false, "metadata.annotations");

    let mut edited = get(&cluster, "service", "web");
    edited["status"]["loadBalancer"]["ingress"][0]["ip"] = "198.51.100.1".into();
    let status_write = cluster.run(&["replace", "--subresource=status", "-f", "-"], &edited.to_string());
    assert_prints(&status_write, true, "its address is from a pool");
    assert_eq!(address_of(&cluster, "web"), "192.0.2.200");

    // The address in an exported status is not one that the user set, so the pool assigns one again.
    cluster.ok(&["delete", "service", "web"], "");
    cluster.ok(&["create", "-f", "-"], &exported);
    assert_eq!(get(&cluster, "addresspool", "lan")["status"]["assigned"], 1);

    let mut edited = get(&cluster, "service", "web");
    edited["spec"]["loadBalancerIP"] = "192.0.2.201".into();
    let replaced = cluster.run(&["replace", "-f", "-"], &edited.to_string());
    assert_eq!(words(&replaced), "service/web replaced");
    assert_eq!(address_of(&cluster, "web"), "192.0.2.201");
    let mut edited = get(&cluster, "service", "web");
    edited["spec"]["loadBalancerIP"] = "192.0.2.200/24".into();
    assert_prints(&cluster.run(&["replace", "-f", "-"], &edited.to_string()), true, "is not an IP address");
}

#[test]
fn drain_returns_once_the_address_has_moved() {
    let cluster = Cluster::start(1);
    cluster.ok(&["apply", "-f", "-"], POOL);
    cluster.ok(&["apply", "-f", "-"], &load_balancer("web"));
    let first = ScriptedAgent::start(&cluster, "w1", "192.0.2.1");
    eventually("w1 owns the address", || (first.owners() == ["w1"]).then_some(()));
    let stays = "address 192.0.2.200 of service default/web stays on node w1";
    assert_prints(&cluster.run(&["drain", "node", "w1"], ""), false, stays);

    let second = ScriptedAgent::start(&cluster, "w2", "192.0.2.2");
    eventually("w2 takes over", || (second.owners() == ["w2"]).then_some(()));
    cluster.ok(&["drain", "node", "w1", "--undo"], "");
    cluster.ok(&["drain", "node", "w2"], "");
    assert_eq!([first.owners(), second.owners()], [["w1"], ["w1"]]);
    let events = cluster.run(&["events", "--for", "service/web"], "");
    assert_prints(&events, true, "Normal AddressMoved Service/web 192.0.2.200 moved from node w2 to node w1");
}

#[test]
fn clients_cannot_make_nodes_probe_hosts() {
    let cluster = Cluster::start(1);
    let agent = ScriptedAgent::start(&cluster, "w1", "192.0.2.1");
    let runtime = runtime();
    let connect = cluster_client::ClusterClient::connect(format!("http://{}", cluster.grpc(0)));
    let mut client = runtime.block_on(connect).unwrap();
    let request = DataplaneRequest {
        reach: Some(ReachQuery::default()),
        host_check: Some(HostCheckQuery::default()),
        path_report: Some(PathReport { node: "w1".into(), ..PathReport::default() }),
        ..DataplaneRequest::default()
    };
    eventually("the agent answers", || {
        runtime.block_on(client.dataplane(request.clone())).unwrap().into_inner().nodes.pop()?.answer
    });
    assert!(runtime.block_on(client.reach(request)).unwrap().into_inner().nodes[0].answer.is_some());
    assert!(agent.queries.lock().unwrap().iter().all(|query| query.host_check.is_none()));
    assert_eq!(agent.path_reports(), []);
}

/// Starts the agents w1 and w2, which take addresses over, on two members, and then the Service `web`.
fn start_with_successor(cluster: &Cluster) -> [ScriptedAgent; 2] {
    eventually("the pool is accepted", || cluster.run(&["apply", "-f", "-"], POOL).status.success().then_some(()));
    cluster.ok(&["apply", "-f", "-"], &load_balancer("web"));
    let first = ScriptedAgent::connect(&cluster.grpc(0), "w1", "192.0.2.1", true);
    eventually("w1 owns the address", || (first.owners() == ["w1"]).then_some(()));
    let second = ScriptedAgent::connect(&cluster.grpc(1), "w2", "192.0.2.2", true);
    let agents = [first, second];
    eventually("w2 stands by", || agents.iter().all(|agent| agent.assignment().successors == ["w2"]).then_some(()));
    agents
}

#[test]
fn agents_probe_an_address_and_take_it_over() {
    let cluster = Cluster::start(3);
    let [first, second] = start_with_successor(&cluster);
    assert!(first.assignment().probing && first.translated().is_empty());
    assert_eq!(address_of(&cluster, "web"), "192.0.2.200");
    first.report(&first.assignment(), AddressObservation::InUse);
    eventually("the next address", || (second.assignment().ip == "192.0.2.201").then_some(()));
    assert_eq!(second.owners(), ["w2"]);
    second.report(&second.assignment(), AddressObservation::Unused);
    eventually("nodes translate the address", || (first.translated() == ["192.0.2.201"]).then_some(()));

    let (before, log_index) = (first.assignment(), || cluster.status()["members"][0]["appliedIndex"].as_u64().unwrap());
    let first_index = log_index();
    for _ in 0..40 {
        first.report(&before, AddressObservation::TakenOver);
        std::thread::sleep(Duration::from_millis(25));
    }
    eventually("w1 owns the address", || (first.owners() == ["w1"]).then_some(()));
    assert_eq!(first.assignment().successors, ["w2"]);
    assert!(log_index() - first_index <= 3, "repeated reports must not be committed");
    let events = cluster.run(&["events", "--for", "service/web"], "");
    assert_prints(&events, true, "Warning AddressConflict Service/web 192.0.2.200 is in use by 02:00:5e:00:53:01");
    assert_prints(&events, true, "Normal AddressMoved Service/web 192.0.2.201 moved from node w2 to node w1");
    assert!(!words(&events).contains("Updated"), "{}", words(&events));
}

#[test]
fn path_queries_and_reports_reach_agents_on_other_members() {
    let mut cluster = Cluster::start(3);
    let [first, second] = start_with_successor(&cluster);
    let released = ScriptedAgent::start(&cluster, "w3", "192.0.2.3");
    let runtime = runtime();
    let connect = cluster_client::ClusterClient::connect(format!("http://{}", cluster.grpc(2)));
    let mut client = runtime.block_on(connect).unwrap();
    let paths = PathQuery { services: vec!["default/web".into(); 20], peers: vec!["forged".into()] };
    let request = DataplaneRequest { paths: Some(paths), ..DataplaneRequest::default() };
    let left_out = eventually("every agent answers, and w2 has both peers", || {
        let nodes = runtime.block_on(client.dataplane(request.clone())).unwrap().into_inner().nodes;
        let query = second.queries.lock().unwrap().iter().rev().find_map(|query| query.paths.clone())?;
        assert_eq!(query.services.len(), 16);
        let left_out = nodes.into_iter().map(|node| Some(node.answer?.paths.map(|paths| paths.left_out)));
        left_out.collect::<Option<Vec<_>>>().filter(|answers| answers.len() == 3 && query.peers == ["w3", "w1"])
    });
    assert_eq!(left_out, [Some(4), Some(4), None]);

    // The reports must not depend on the member that stops, which may be the leader.
    cluster.servers[2].take().unwrap().kill_9();
    let failure = PathResult { message: "\n".repeat(1_000), ..PathResult::default() };
    for node in ["w3", "w1", "absent", "w2"] {
        let report = PathReport { node: node.into(), observer: "forged".into(), failures: vec![failure.clone(); 20] };
        first.send(agent_message::Kind::Path(report));
    }
    let report = eventually("w2 gets the report", || second.path_reports().pop());
    assert_eq!((report.observer.as_str(), report.failures.len()), ("w1", 16));
    assert_eq!(report.failures[0].message, " ".repeat(256));
    assert_eq!([first.path_reports(), released.path_reports()], [[], []]);
}

fn kubectl(version: &str, kubeconfig: &Path, line: &str) -> Command {
    let mut command = Command::new(kubectl_dir().join(version).join("kubectl"));
    command.arg("--kubeconfig").arg(kubeconfig).args(line.split(' ')).env("HOME", kubeconfig.parent().unwrap());
    command
}

fn manage_pool_with_kubectl(version: &str) {
    let cluster = Cluster::start_secure(1, &[]);
    let (admin, _) = cluster.kubeconfigs("default");
    let check = |line: &str, stdin: &str, succeeds: bool, part: &str| {
        let output = run(kubectl(version, &admin, line).env("KUBE_EDITOR", "sed -i s/Layer2/Routed/"), stdin);
        assert_prints(&output, succeeds, part);
    };
    check(
        "api-resources --api-group=fairlead.io",
        "",
        true,
        "addresspools pool,pools fairlead.io/v1 false AddressPool",
    );
    check("explain addresspool.spec.addresses", "", true, "inclusive ranges");
    check("apply -f -", &format!("{POOL}  interface: eth1\n"), false, "unknown field");
    check("apply -f -", &POOL.replace("201", "1"), false, "spec.addresses[0]");
    check("apply -f -", &format!("{POOL}  interfaces: [eth1]\n"), true, "addresspool.fairlead.io/lan created");
    let watch = Process::start(&mut kubectl(version, &admin, "get pools -w"), cluster.dir.path().join("watch.log"));
    eventually("the watch lists the pool", || watch.output().contains("Layer2").then_some(()));
    check("apply -f -", POOL, true, "lan configured");
    check("apply -f -", POOL, true, "lan unchanged");
    assert_eq!(get(&cluster, "addresspool", "lan")["spec"].get("interfaces"), None);
    check("edit addresspool lan", "", true, "lan edited");
    eventually("the watch shows the edit", || watch.output().contains("Routed").then_some(()));
    let larger = POOL.replace("201", "209");
    check("apply --server-side --field-manager=other -f -", &larger, false, "conflict");
    check("apply --server-side --field-manager=other --force-conflicts -f -", &larger, true, "serverside-applied");
    check("create service loadbalancer web --tcp=80", "", true, "service/web created");
    check("get service web", "", true, " 192.0.2.200 80:");
    check("get events", "", true, "AddressAssigned service/web");
    check("get addresspools", "", true, "lan Routed 192.0.2.200-192.0.2.209 1 9 ");
    check("describe addresspool lan", "", true, "192.0.2.200-192.0.2.209");
    check("delete addresspool lan", "", false, "in use");
    check("delete service web", "", true, "deleted");
    check("delete -f -", POOL, true, "addresspool.fairlead.io \"lan\" deleted");
}

#[test]
fn kubectl_1_34_manages_pools() {
    manage_pool_with_kubectl("1.34");
}

#[test]
fn kubectl_1_20_manages_pools() {
    manage_pool_with_kubectl("1.20");
}

/// Creates a user with a role, and returns the paths of their client configuration and kubeconfig.
fn create_user(cluster: &Cluster, name: &str, binding: &[&str]) -> (PathBuf, PathBuf) {
    let config = write(cluster.dir.path(), &format!("{name}.yaml"), &cluster.ok(&["user", "create", name], ""));
    cluster.ok(&[&["auth", "bind", &format!("user:{name}")], binding].concat(), "");
    let kubeconfig = config.with_extension("kubeconfig");
    let mut export = Command::new(FAIRLEAD);
    export.arg("--config").arg(&config).args(["kubeconfig", "--url", &format!("https://{}", cluster.https(0))]);
    assert!(run(export.arg("--output").arg(&kubeconfig), "").status.success());
    (config, kubeconfig)
}

#[test]
fn only_cluster_administrators_write_pools() {
    let cluster = Cluster::start_secure(1, &[]);
    cluster.ok(&["apply", "-f", "-"], POOL);
    for (name, binding, may_read, may_write) in [
        ("viewer", &["--role", "viewer"][..], true, false),
        ("editor", &["--role", "editor"], true, false),
        ("operator", &["--role", "admin"], true, true),
        ("owner", &["--role", "admin", "-n", "default"], false, false),
    ] {
        let (config, kubeconfig) = create_user(&cluster, name, binding);
        let fairlead = |line: &str, stdin: &str| {
            run(Command::new(FAIRLEAD).arg("--config").arg(&config).args(line.split(' ')), stdin)
        };
        let kubectl = |line: &str| run(&mut kubectl("1.34", &kubeconfig, line), "");
        for output in
            [fairlead("get addresspools", ""), kubectl("get addresspools"), kubectl("auth can-i list addresspools")]
        {
            assert_eq!(output.status.success(), may_read, "{name}: {}", words(&output));
        }
        for output in [
            fairlead("apply -f -", POOL),
            fairlead("delete addresspool lan --dry-run=server", ""),
            kubectl("label addresspool lan a=b"),
            kubectl("auth can-i create addresspools"),
        ] {
            assert_eq!(output.status.success(), may_write, "{name}: {}", words(&output));
        }
        if name == "editor" {
            assert_prints(&fairlead("apply -f -", POOL), false, "does not have the admin role cluster-wide");
        }
        if name == "owner" {
            // Using a pool needs no access to it.
            assert_prints(&fairlead("apply -f -", &load_balancer("web")), true, "created");
            assert_eq!(address_of(&cluster, "web"), "192.0.2.200");
        }
    }
}
