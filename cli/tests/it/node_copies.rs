//! Tests two real agents that claim one node, as after a virtual machine was copied.

use crate::common::{Cluster, Process, eventually, text};
use nix::sys::signal::Signal;
use std::time::Duration;

const ORIGINAL: &str = "127.0.0.2";
const COPY: &str = "127.0.0.3";

fn start_agent(cluster: &Cluster, server: usize, address: &str) -> Process {
    let (mut command, directory) = (cluster.fairlead(), cluster.dir.path());
    command.args(["--insecure", "--server", &cluster.grpc(server), "agent", "--mode", "dry-run", "--node-name", "w1"]);
    command.args(["--node-ip", address, "--node-labels", &format!("host={address}")]);
    command.args(["--systemd", "off", "--container-socket", "off", "--dns-upstream", "none"]);
    command.arg("--state-dir").arg(directory.join(address));
    Process::start(&mut command, directory.join(format!("{address}.log")))
}

/// Returns whether the Node's address and label, and its pod's address, are all those of the agent at `address`.
fn has_node(cluster: &Cluster, address: &str) -> bool {
    let get =
        |kind, name, path: &str| text(&cluster.run(&["get", kind, name, "-o", &format!("jsonpath={path}")], "").stdout);
    let fields = [
        get("node", "w1", "{.status.addresses[0].address}"),
        get("node", "w1", "{.metadata.labels.host}"),
        get("pod", "web", "{.status.podIP}"),
    ];
    fields.iter().all(|field| field.trim() == address)
}

fn assert_node_stays_with_the_agent_that_responds(servers: usize) {
    let cluster = Cluster::start(servers);
    eventually("machine version 9", || (cluster.status()["machineVersion"].as_u64()? >= 9).then_some(()));
    let pod = serde_json::json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web"},
        "spec": {"nodeName": "w1", "hostNetwork": true, "containers": [{"name": "web", "image": "web"}]}
    });
    cluster.ok(&["apply", "-f", "-"], &pod.to_string());
    let wait_for_owner =
        |address| eventually(&format!("{address} has w1"), || has_node(&cluster, address).then_some(()));
    let wait_for_refusal = |agent: &Process, owner: &str| {
        eventually("the refusal", || agent.output().contains(&format!("another agent, at {owner}")).then_some(()));
    };
    let mut original = start_agent(&cluster, 0, ORIGINAL);
    wait_for_owner(ORIGINAL);

    let copy = start_agent(&cluster, servers - 1, COPY);
    wait_for_refusal(&copy, ORIGINAL);
    let alarm = format!("w1 (at {ORIGINAL} and {COPY})");
    eventually("the alarm", || cluster.status()["alarms"].to_string().contains(&alarm).then_some(()));
    assert!(has_node(&cluster, ORIGINAL));

    if servers == 1 {
        original.kill_9();
        std::fs::remove_file(cluster.dir.path().join(format!("{ORIGINAL}.log"))).unwrap();
        // The copy tries again at least once meanwhile.
        std::thread::sleep(Duration::from_secs(4));
        assert!(has_node(&cluster, ORIGINAL), "the copy took the node while its agent restarted");
        original = start_agent(&cluster, 0, ORIGINAL);
        eventually("the restart", || original.output().contains("connected server=").then_some(()));
    }

    // A stopped process keeps its connections open, like a host that is switched off.
    original.signal(Signal::SIGSTOP);
    wait_for_owner(COPY);
    original.signal(Signal::SIGCONT);
    wait_for_refusal(&original, COPY);
    copy.signal(Signal::SIGSTOP);
    wait_for_owner(ORIGINAL);
}

#[test]
fn copy_on_the_same_server_keeps_the_node_only_while_it_responds() {
    assert_node_stays_with_the_agent_that_responds(1);
}

#[test]
fn copy_on_another_server_keeps_the_node_only_while_it_responds() {
    assert_node_stays_with_the_agent_that_responds(3);
}
