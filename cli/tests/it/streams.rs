//! Nodes leave a server that tells them nothing more, long before they are believed dead. Three secured servers in a network
//! namespace; needs root and Debian's nftables and iproute2; without them it fails.

use crate::common::{Cluster, Process, eventually, run, service, text};
use fairlead_testkit::net::Net;
use nix::sys::signal::Signal;
use std::process::Command;

/// The server that the node has its stream to, by the leader's board.
fn server_of_node(cluster: &Cluster) -> String {
    cluster.status()["nodes"][0]["server"].as_str().unwrap_or_default().to_owned()
}

/// What changes after `trouble` came over the node's server reaches the node all the same.
fn leaves(tag: &str, trouble: impl Fn(&Net, &Cluster, usize)) -> (Cluster, Process) {
    let net = Net::build(tag);
    let mut cluster = Cluster::prepare_secure(3, &[]);
    cluster.netns = Some(net.name("node"));
    cluster.start_all();
    let follower = (cluster.leader() + 1) % 3;
    let agent = cluster.agent_of(follower, "node1");
    let name = format!("n{}", follower + 1);
    eventually("a stream to the follower", || (server_of_node(&cluster) == name).then_some(()));

    trouble(&net, &cluster, follower);
    let applied = cluster.run(&["apply", "-f", "-", "--wait=programmed"], &service("web"));
    assert!(applied.status.success(), "{}\n{}\n{}", text(&applied.stderr), cluster.logs(), agent.output());
    assert_ne!(server_of_node(&cluster), name);
    let known = cluster.status()["nodes"].as_array().unwrap().iter().all(|node| node["live"] == true);
    assert!(known, "the node was believed dead: {}", cluster.status());
    (cluster, agent)
}

#[test]
fn a_node_leaves_a_server_that_stands_still() {
    leaves("s", |_, cluster, index| cluster.servers[index].as_ref().unwrap().signal(Signal::SIGSTOP));
}

#[test]
fn a_node_leaves_a_server_that_hears_of_no_change() {
    let (_cluster, agent) = leaves("h", |net, cluster, index| {
        let rules = format!(
            "table inet cut {{ chain in {{ type filter hook input priority 0; tcp dport {} drop; }}; }}",
            cluster.peer_port(index)
        );
        let output = run(Command::new("ip").args(["netns", "exec", &net.name("node"), "nft", "-f", "-"]), &rules);
        assert!(output.status.success(), "{}", text(&output.stderr));
    });
    assert!(agent.output().contains("this server reaches no quorum"), "{}", agent.output());
}
