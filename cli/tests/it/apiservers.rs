//! The service `kubernetes`: a pod finds Kubernetes' API at its VIP, on servers that can reach the quorum. Three secured servers, an agent with
//! nftables, and kubectl in a pod's network namespace. Needs root and Debian's nftables and iproute2; without them it fails.

use crate::common::{Cluster, Process, eventually, run, text};
use fairlead_testkit::net::Net;
use nix::sys::signal::Signal;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// The node's address, on which the servers listen too.
const NODE: &str = "192.0.2.1";
/// The first of the range.
const VIP: &str = "https://10.96.0.1:443";

fn agent(cluster: &Cluster) -> Process {
    let token = cluster.ok(&["token", "create"], "");
    let servers: Vec<_> = (0..3).map(|index| cluster.grpc(index)).collect();
    let mut command = cluster.fairlead();
    command.args(["--server", &servers.join(","), "agent", "--mode", "nftables", "--node-name", "node1"]);
    command.args(["--node-ip", NODE, "--cluster-cidr", "10.244.0.0/16", "--state-dir"]);
    command.arg(cluster.dir.path().join("agent")).env("FAIRLEAD_TOKEN", token.trim());
    Process::start(&mut command, cluster.dir.path().join("agent.log"))
}

/// The new kubectl.
fn kubectl() -> PathBuf {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/build/kubectl.sh");
    let output = Command::new(script).output().unwrap();
    assert!(output.status.success(), "kubectl can't be fetched: {}", text(&output.stderr));
    PathBuf::from(text(&output.stdout).trim()).join("1.34/kubectl")
}

/// kubectl in a pod, which knows the VIP alone.
fn ask(net: &Net, (program, config): (&Path, &Path), arguments: &[&str]) -> Output {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", &net.name("pod1")]).arg(program).arg("--kubeconfig").arg(config);
    run(command.args(["--server", VIP, "--request-timeout", "10s"]).args(arguments), "")
}

/// Where the service leads.
fn led(cluster: &Cluster) -> BTreeSet<String> {
    let template = "jsonpath={range .subsets[*]}{range .addresses[*]}{.ip}{end}:{range .ports[*]}{.port}{end} {end}";
    let output = cluster.run(&["get", "endpoints", "kubernetes", "-o", template], "");
    text(&output.stdout).split_whitespace().map(str::to_owned).collect()
}

fn https(cluster: &Cluster, servers: &[usize]) -> BTreeSet<String> {
    servers.iter().map(|index| cluster.https(*index)).collect()
}

/// The node's kernel has the service as it is now.
fn programmed(cluster: &Cluster, agent: &Process) {
    let output = cluster.run(&["wait", "svc/kubernetes", "--for=programmed"], "");
    assert!(output.status.success(), "{}{}\n-- agent\n{}", text(&output.stderr), cluster.logs(), agent.output());
}

/// Nothing that a pod asks fails.
fn answers(net: &Net, client: (&Path, &Path)) {
    for round in 0..10 {
        let output = ask(net, client, &["get", "namespaces", "-o", "name"]);
        let said = format!("{}{}", text(&output.stdout), text(&output.stderr));
        assert!(output.status.success() && said.contains("namespace/default"), "round {round}: {said}");
    }
}

#[test]
fn a_pod_finds_the_api_at_its_service_whichever_server_is_cut_off_or_gone() {
    let net = Net::build("k");
    let mut cluster = Cluster::prepare_secure(3, &[]);
    cluster.netns = Some(net.name("node"));
    NODE.clone_into(&mut cluster.https_host);
    cluster.start_all();
    eventually("all three", || (led(&cluster) == https(&cluster, &[0, 1, 2])).then_some(()));
    let service = cluster.ok(&["get", "svc", "kubernetes", "-o", "jsonpath={.spec.clusterIP}"], "");
    assert_eq!(service, "10.96.0.1");
    let agent = agent(&cluster);
    eventually("the node", || cluster.run(&["get", "node", "node1"], "").status.success().then_some(()));
    programmed(&cluster, &agent);

    let (program, config) = (kubectl(), cluster.dir.path().join("kubeconfig"));
    cluster.ok(&["kubeconfig", "--url", VIP, "--output", config.to_str().unwrap()], "");
    let client = (program.as_path(), config.as_path());
    answers(&net, client);
    // By each of its names too, as clients in pods call it.
    for name in ["kubernetes", "kubernetes.default", "kubernetes.default.svc", "kubernetes.default.svc.cluster.local"] {
        let output = ask(&net, client, &["--tls-server-name", name, "get", "--raw", "/version"]);
        assert!(output.status.success(), "{name}: {}", text(&output.stderr));
    }
    let made = ask(&net, client, &["create", "namespace", "made-in-a-pod"]);
    assert!(made.status.success(), "{}", text(&made.stderr));

    // One that can't reach the quorum leaves, and is back when it can.
    let leader = cluster.leader();
    let [cut, other] = [(leader + 1) % 3, (leader + 2) % 3];
    cluster.servers[cut].as_ref().unwrap().signal(Signal::SIGSTOP);
    eventually("it has left", || (led(&cluster) == https(&cluster, &[leader, other])).then_some(()));
    programmed(&cluster, &agent);
    answers(&net, client);
    cluster.servers[cut].as_ref().unwrap().signal(Signal::SIGCONT);
    eventually("it is back", || (led(&cluster) == https(&cluster, &[0, 1, 2])).then_some(()));

    // The leader too, and the next one sees to it.
    cluster.servers[leader].take().unwrap().kill_9();
    eventually("the leader has left", || (led(&cluster) == https(&cluster, &[cut, other])).then_some(()));
    programmed(&cluster, &agent);
    answers(&net, client);

    // Who takes it away, or leads it elsewhere, changes nothing for long.
    cluster.ok(&["delete", "svc", "kubernetes"], "");
    eventually("it is made again", || (led(&cluster) == https(&cluster, &[cut, other])).then_some(()));
    let again = cluster.ok(&["get", "svc", "kubernetes", "-o", "jsonpath={.spec.clusterIP}"], "");
    assert_eq!(again, "10.96.0.1");
}
