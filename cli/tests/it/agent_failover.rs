//! Tests that an agent switches away from a server that stops sending updates, well before its lease expires.
//!
//! Uses three servers with TLS in a network namespace. Requires root, nftables and iproute2, and fails without them.

use crate::common::{Cluster, Process, eventually, run, service, text};
use fairlead_testkit::net::Net;
use nix::sys::signal::Signal;
use std::process::Command;

/// Returns the name of the server that the node is connected to, according to the cluster status.
fn server_of_node(cluster: &Cluster) -> String {
    cluster.status()["nodes"][0]["server"].as_str().unwrap_or_default().to_owned()
}

/// Applies `inject_fault` to the node's server, then asserts that a later change still reaches the node.
fn assert_agent_fails_over(tag: &str, inject_fault: impl Fn(&Net, &Cluster, usize)) -> (Cluster, Process) {
    let net = Net::build(tag);
    let mut cluster = Cluster::prepare_secure(3, &[]);
    cluster.netns = Some(net.name("node"));
    cluster.start_all();
    let follower = (cluster.leader() + 1) % 3;
    let agent = cluster.start_agent_via(follower, "node1");
    let name = format!("n{}", follower + 1);
    eventually("the agent is connected to the follower", || (server_of_node(&cluster) == name).then_some(()));

    inject_fault(&net, &cluster, follower);
    let applied = cluster.run(&["apply", "-f", "-", "--wait=programmed"], &service("web"));
    assert!(applied.status.success(), "{}\n{}\n{}", text(&applied.stderr), cluster.logs(), agent.output());
    assert_ne!(server_of_node(&cluster), name);
    let all_live = cluster.status()["nodes"].as_array().unwrap().iter().all(|node| node["live"] == true);
    assert!(all_live, "the node's lease expired: {}", cluster.status());
    (cluster, agent)
}

#[test]
fn agent_leaves_paused_server() {
    assert_agent_fails_over("s", |_, cluster, index| cluster.servers[index].as_ref().unwrap().signal(Signal::SIGSTOP));
}

#[test]
fn agent_leaves_server_partitioned_from_peers() {
    let (_cluster, agent) = assert_agent_fails_over("h", |net, cluster, index| {
        let rules = format!(
            "table inet cut {{ chain in {{ type filter hook input priority 0; tcp dport {} drop; }}; }}",
            cluster.peer_port(index)
        );
        let output = run(Command::new("ip").args(["netns", "exec", &net.name("node"), "nft", "-f", "-"]), &rules);
        assert!(output.status.success(), "{}", text(&output.stderr));
    });
    assert!(agent.output().contains("this server has lost its quorum"), "{}", agent.output());
}
