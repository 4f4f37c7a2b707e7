//! Tests the built-in `kubernetes` Service: a pod reaches the REST API at its ClusterIP, through servers that can reach
//! a quorum.
//!
//! Uses three servers with TLS, an nftables agent, and kubectl in a pod's network namespace. Requires root, nftables
//! and iproute2, and fails without them.

use crate::common::{Cluster, Process, eventually, run, text, write};
use fairlead_testkit::net::Net;
use nix::sys::signal::Signal;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

/// The node's address. The servers also listen on it.
const NODE: &str = "192.0.2.1";
/// The API's URL at the first address of the Service CIDR.
const VIP: &str = "https://10.96.0.1:443";

fn start_agent(cluster: &Cluster) -> Process {
    let token = cluster.ok(&["token", "create"], "");
    let servers: Vec<_> = (0..3).map(|index| cluster.grpc(index)).collect();
    let mut command = cluster.fairlead();
    command.args(["--server", &servers.join(","), "agent", "--mode", "nftables", "--node-name", "node1"]);
    command.args(["--container-socket", "off", "--systemd", "off"]).env("FAIRLEAD_DNS_UPSTREAM", "none");
    command.args(["--node-ip", NODE, "--cluster-cidr", "10.244.0.0/16", "--state-dir"]);
    command.arg(cluster.dir.path().join("agent")).env("FAIRLEAD_TOKEN", token.trim());
    Process::start(&mut command, cluster.dir.path().join("agent.log"))
}

/// Returns the path of kubectl 1.34, fetching it if necessary.
fn kubectl_path() -> PathBuf {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/build/kubectl.sh");
    let output = Command::new(script).output().unwrap();
    assert!(output.status.success(), "failed to fetch kubectl: {}", text(&output.stderr));
    PathBuf::from(text(&output.stdout).trim()).join("1.34/kubectl")
}

/// Builds a kubectl command that runs in the pod's network namespace.
fn kubectl_command(net: &Net, program: &Path, config: &Path) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", &net.name("pod1")]).arg(program).arg("--kubeconfig").arg(config);
    command
}

fn kubectl_in_pod(net: &Net, program: &Path, config: &Path, arguments: &[&str]) -> Output {
    run(kubectl_command(net, program, config).args(["--request-timeout", "10s"]).args(arguments), "")
}

/// Writes the administrator's kubeconfig with `--in-cluster`, and checks the command's other outputs.
fn write_kubeconfig(cluster: &Cluster) -> PathBuf {
    let single = cluster.run(&["kubeconfig"], "");
    assert!(text(&single.stderr).contains("names only one server"), "{}", text(&single.stderr));
    let without_role = write(cluster.dir.path(), "bob.yaml", &cluster.ok(&["user", "create", "bob"], ""));
    let output = run(cluster.fairlead().arg("--config").arg(without_role).args(["kubeconfig", "--in-cluster"]), "");
    assert_eq!(text(&output.stderr), "");
    assert!(text(&output.stdout).contains(VIP), "{}", text(&output.stdout));
    let config = cluster.dir.path().join("kubeconfig");
    cluster.ok(&["kubeconfig", "--in-cluster", "--output", config.to_str().unwrap()], "");
    config
}

/// Starts a watch that has no timeout and sends nothing. Returns it with the index of the server that it reached.
fn start_watch(net: &Net, cluster: &Cluster, program: &Path, config: &Path) -> (Process, usize) {
    let mut command = kubectl_command(net, program, config);
    // Otherwise client-go pings an idle connection after 30 s.
    command.env("HTTP2_READ_IDLE_TIMEOUT_SECONDS", "0").args(["get", "--raw", "/api/v1/namespaces?watch=true"]);
    let watch = Process::start(&mut command, cluster.dir.path().join("watch.log"));
    eventually("the watch has started", || watch.output().contains("ADDED").then_some(()));
    let mut ss = Command::new("ip");
    let sockets = run(ss.args(["netns", "exec", &net.name("node"), "ss", "-Htn", "state", "established"]), "");
    let sockets = text(&sockets.stdout);
    let server = (0..3).find(|index| sockets.split_whitespace().any(|address| address == cluster.https(*index)));
    (watch, server.unwrap_or_else(|| panic!("no server has a connection:\n{sockets}")))
}

/// Returns the endpoints of the `kubernetes` Service as `ip:port`.
fn service_endpoints(cluster: &Cluster) -> BTreeSet<String> {
    let template = "jsonpath={range .subsets[*]}{range .addresses[*]}{.ip}{end}:{range .ports[*]}{.port}{end} {end}";
    let output = cluster.run(&["get", "endpoints", "kubernetes", "-o", template], "");
    text(&output.stdout).split_whitespace().map(str::to_owned).collect()
}

fn https_addresses(cluster: &Cluster, servers: &[usize]) -> BTreeSet<String> {
    servers.iter().map(|index| cluster.https(*index)).collect()
}

/// Waits until the Service's current state is programmed in the node's kernel.
fn wait_until_programmed(cluster: &Cluster, agent: &Process) {
    let output = cluster.run(&["wait", "svc/kubernetes", "--for=programmed"], "");
    assert!(output.status.success(), "{}{}\n-- agent\n{}", text(&output.stderr), cluster.logs(), agent.output());
}

/// Asserts that ten consecutive API requests from the pod succeed.
fn assert_api_reachable(net: &Net, program: &Path, config: &Path) {
    for round in 0..10 {
        let output = kubectl_in_pod(net, program, config, &["get", "namespaces", "-o", "name"]);
        let combined = format!("{}{}", text(&output.stdout), text(&output.stderr));
        assert!(output.status.success() && combined.contains("namespace/default"), "round {round}: {combined}");
    }
}

#[test]
fn pod_reaches_api_despite_server_failures() {
    let net = Net::build("k");
    let mut cluster = Cluster::prepare_secure(3, &[]);
    cluster.netns = Some(net.name("node"));
    NODE.clone_into(&mut cluster.https_host);
    cluster.start_all();
    eventually("all three servers are endpoints", || {
        (service_endpoints(&cluster) == https_addresses(&cluster, &[0, 1, 2])).then_some(())
    });
    let cluster_ip = cluster.ok(&["get", "svc", "kubernetes", "-o", "jsonpath={.spec.clusterIP}"], "");
    assert_eq!(cluster_ip, "10.96.0.1");
    let agent = start_agent(&cluster);
    eventually("the node is registered", || cluster.run(&["get", "node", "node1"], "").status.success().then_some(()));
    wait_until_programmed(&cluster, &agent);

    let (program, config) = (kubectl_path(), write_kubeconfig(&cluster));
    assert_api_reachable(&net, &program, &config);
    // The server certificate is valid for each DNS name that in-cluster clients use.
    for name in ["kubernetes", "kubernetes.default", "kubernetes.default.svc", "kubernetes.default.svc.cluster.local"] {
        let output = kubectl_in_pod(&net, &program, &config, &["--tls-server-name", name, "get", "--raw", "/version"]);
        assert!(output.status.success(), "{name}: {}", text(&output.stderr));
    }
    let created = kubectl_in_pod(&net, &program, &config, &["create", "namespace", "made-in-a-pod"]);
    assert!(created.status.success(), "{}", text(&created.stderr));

    // A server that loses contact with the quorum is removed from the endpoints until it reconnects, and its
    // clients are reset.
    let (mut watch, paused) = start_watch(&net, &cluster, &program, &config);
    cluster.servers[paused].as_ref().unwrap().signal(Signal::SIGSTOP);
    assert!(watch.wait(Duration::from_secs(30)).is_some(), "the watch hangs\n{}", agent.output());
    eventually("the paused server is removed", || {
        (service_endpoints(&cluster) == https_addresses(&cluster, &[(paused + 1) % 3, (paused + 2) % 3])).then_some(())
    });
    wait_until_programmed(&cluster, &agent);
    assert_api_reachable(&net, &program, &config);
    cluster.servers[paused].as_ref().unwrap().signal(Signal::SIGCONT);
    eventually("the resumed server is added back", || {
        (service_endpoints(&cluster) == https_addresses(&cluster, &[0, 1, 2])).then_some(())
    });

    // When the leader dies, its successor removes it.
    let leader = cluster.leader();
    let survivors = [(leader + 1) % 3, (leader + 2) % 3];
    cluster.servers[leader].take().unwrap().kill_9();
    eventually("the dead leader is removed", || {
        (service_endpoints(&cluster) == https_addresses(&cluster, &survivors)).then_some(())
    });
    wait_until_programmed(&cluster, &agent);
    assert_api_reachable(&net, &program, &config);

    // A deleted Service is recreated with the same ClusterIP.
    cluster.ok(&["delete", "svc", "kubernetes"], "");
    eventually("the Service is recreated", || {
        (service_endpoints(&cluster) == https_addresses(&cluster, &survivors)).then_some(())
    });
    let recreated_ip = cluster.ok(&["get", "svc", "kubernetes", "-o", "jsonpath={.spec.clusterIP}"], "");
    assert_eq!(recreated_ip, "10.96.0.1");
}
