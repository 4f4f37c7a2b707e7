//! Root on a node without a user's credentials can do what concerns that node, and no more.
//!
//! Requires root, for the mount namespace in which a command finds the node's settings in `/etc`.

use crate::common::{Cluster, FAIRLEAD, Process, enter_own_network, eventually, run, service, text, write};
use fairlead_proto::tls::{self, Credentials, SERVER_NAME, Transport};
use fairlead_proto::v1::own_node_client::OwnNodeClient;
use fairlead_proto::v1::{HostRequest, OwnConnectionsRequest, OwnTrafficRequest, SetOwnDrainRequest};
use std::process::Command;
use tonic::transport::Endpoint;

/// Starts the node `name` with one workload of the Service `web`.
fn start_node(cluster: &Cluster, name: &str, address: &str) -> Process {
    let dir = cluster.dir.path();
    let (etc, state, workloads) =
        (dir.join(format!("{name}-etc/fairlead")), dir.join(name), dir.join(format!("{name}.d")));
    [&etc, &workloads].into_iter().for_each(|path| std::fs::create_dir_all(path).unwrap());
    write(
        &etc,
        "agent.toml",
        &format!("node-name = {name:?}\nstate-dir = {state:?}\nserver = {:?}\n", cluster.grpc(0)),
    );
    write(&workloads, "web.yaml", &pod("web", "  hostNetwork: true\n"));
    let mut command = cluster.fairlead();
    command.args([
        "--server",
        &cluster.grpc(0),
        "agent",
        "--mode",
        "dry-run",
        "--node-ip",
        address,
        "--node-name",
        name,
    ]);
    command.arg("--state-dir").arg(state).arg("--workloads-dir").arg(workloads);
    command.env("FAIRLEAD_TOKEN", cluster.ok(&["token", "create"], "").trim());
    Process::start(&mut command, dir.join(format!("{name}.log")))
}

fn pod(name: &str, spec: &str) -> String {
    let metadata = format!("metadata: {{name: {name}, labels: {{app: web}}}}");
    format!("apiVersion: v1\nkind: Pod\n{metadata}\nspec:\n  containers: [{{name: c, image: i}}]\n{spec}")
}

fn start() -> (Cluster, [Process; 2]) {
    let cluster = Cluster::start_secure(1, &[]);
    cluster.ok(&["apply", "-f", "-"], &service("web"));
    let nodes = [start_node(&cluster, "a", "10.99.0.1"), start_node(&cluster, "b", "10.99.0.2")];
    eventually("both workloads are ready", || (ready_pods(&cluster) == "web-a web-b").then_some(()));
    (cluster, nodes)
}

fn ready_pods(cluster: &Cluster) -> String {
    let template = "jsonpath={.subsets[*].addresses[*].targetRef.name}";
    cluster.ok(&["get", "endpoints", "web", "-o", template], "")
}

/// Runs a command as root on node `a`. Returns its standard output, or its standard error if it fails.
fn on_node(cluster: &Cluster, arguments: &str) -> Result<String, String> {
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", "mount -t overlay overlay -o lowerdir=$0:/etc /etc && exec \"$@\""]);
    command.arg(cluster.dir.path().join("a-etc")).arg(FAIRLEAD).args(arguments.split(' '));
    let output = run(command.env("HOME", cluster.dir.path()), "");
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

#[test]
fn node_drains_itself_and_undoes_only_its_own_drain() {
    let _network = enter_own_network("own1");
    let (cluster, _nodes) = start();
    let on_node = |arguments| on_node(&cluster, arguments);
    assert!(on_node("drain node b").unwrap_err().contains("may drain only itself"));
    assert!(on_node("drain pod web-b").unwrap_err().contains("is not on node a"));
    cluster.ok(&["apply", "-f", "-"], &pod("applied", "  nodeName: a\nstatus: {podIP: 10.99.1.1}\n"));
    assert!(on_node("drain pod applied").unwrap_err().contains("not a workload"));

    let drained = on_node("drain node a --grace 3s --wait-for-connections").unwrap();
    assert!(drained.contains("pod/web-a terminating") && drained.contains("pod/applied out of service"), "{drained}");
    assert_eq!(ready_pods(&cluster), "web-b");
    assert!(on_node("drain node a --undo").unwrap().contains("node/a back in service"));
    assert!(ready_pods(&cluster).starts_with("web-a web-b"));
    cluster.ok(&["delete", "pod", "applied", "--grace-period=0", "--force"], "");

    // A user's drain stays the user's, whether the node's own comes before or after it.
    on_node("drain node a").unwrap();
    cluster.ok(&["drain", "node", "a"], "");
    on_node("drain node a").unwrap();
    assert!(on_node("drain node a --undo").unwrap_err().contains("was drained by a user"));
    assert_eq!(ready_pods(&cluster), "web-b");
    cluster.ok(&["drain", "node", "a", "--undo"], "");

    cluster.ok(&["drain", "node", "b"], "");
    assert!(on_node("drain node a").unwrap_err().contains("no other ready endpoint"));
    assert_eq!(ready_pods(&cluster), "web-a");
}

#[test]
fn node_lists_real_values_and_leaves_out_what_it_does_not_know() {
    let _network = enter_own_network("own2");
    let (mut cluster, _nodes) = start();
    cluster.ok(&["drain", "node", "b"], "");
    let first_columns = |table: String| -> Vec<String> {
        table.lines().map(|line| line.split_whitespace().take(2).collect::<Vec<_>>().join(" ")).collect()
    };
    let nodes = on_node(&cluster, "get nodes").unwrap();
    assert!(!nodes.contains("<unknown>") && nodes.contains(env!("CARGO_PKG_VERSION")), "{nodes}");
    assert_eq!(first_columns(nodes), ["NAME STATUS", "a Ready", "b Ready,SchedulingDisabled"]);
    let all =
        eventually("the view is saved", || on_node(&cluster, "get all").ok().filter(|all| all.contains("pod/web-a")));
    assert!(all.contains("service/web") && !all.contains("<unknown>") && !all.contains("web-b"), "{all}");
    assert!(on_node(&cluster, "get deployments").unwrap_err().contains("run this on a server"));
    assert!(on_node(&cluster, "top --once").unwrap().contains("of 1 node"));

    cluster.servers[0].as_mut().unwrap().kill_9();
    let nodes = on_node(&cluster, "get nodes").unwrap();
    assert_eq!(first_columns(nodes), ["NAME INTERNAL-IP", "a 10.99.0.1", "b 10.99.0.2"]);
}

#[test]
fn servers_ignore_the_name_that_a_node_claims() {
    let _network = enter_own_network("own3");
    let (cluster, _nodes) = start();
    cluster.ok(&["annotate", "node/b", "service/web", "note=private"], "");
    let read = |name: &str| std::fs::read_to_string(cluster.dir.path().join("a").join(name)).unwrap();
    let credentials = Credentials { ca: read("ca.pem"), certificate: read("node.pem"), key: read("node.pem") };
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let endpoint = Endpoint::from_shared(format!("http://{}", cluster.grpc(0))).unwrap();
        let transport = Transport::tls(tls::client_config(&credentials).unwrap());
        let mut client = OwnNodeClient::new(transport.connect(endpoint, SERVER_NAME).await.unwrap());
        let other = || "b".to_owned();

        let peers = client.list_peers(HostRequest { name: other() }).await.unwrap().into_inner();
        let objects = client.get_own_objects(HostRequest { name: other() }).await.unwrap().into_inner().objects;
        let names: Vec<&str> = objects.iter().map(|object| object.metadata().name.as_str()).collect();
        assert_eq!(names, ["a", "web-a", "web", "web"]);
        assert!(!format!("{peers:?}{objects:?}").contains("private"));

        let counted = client.count_own_connections(OwnConnectionsRequest { node: other(), query: None }).await.unwrap();
        assert_eq!(counted.get_ref().nodes.iter().map(|node| &node.node).collect::<Vec<_>>(), ["a"]);
        let traffic = client.get_own_traffic(OwnTrafficRequest { node: other(), traffic: None }).await.unwrap();
        // An agent without rules counts nothing, and says so under its name.
        assert_eq!(traffic.get_ref().uncounted_nodes.iter().map(|node| &node.node).collect::<Vec<_>>(), ["a"]);

        let expect_revision = objects[0].metadata().revision;
        let request = SetOwnDrainRequest { node: other(), expect_revision, drained: true, returning_pods: Vec::new() };
        client.set_own_drain(request).await.unwrap();
    });
    assert_eq!(ready_pods(&cluster), "web-b");
}
