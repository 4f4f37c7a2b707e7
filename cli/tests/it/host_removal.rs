//! Tests `delete host`, and what commands say while servers are down.

use crate::common::{Cluster, eventually, service, text};

/// Runs a command, and returns its exit code with all its output.
fn run(cluster: &Cluster, line: &str) -> (i32, String) {
    let output = cluster.run(&Vec::from_iter(line.split(' ')), &service("web"));
    (output.status.code().unwrap(), text(&output.stdout) + &text(&output.stderr))
}

fn expect(cluster: &Cluster, line: &str, code: i32, expected: &[&str]) {
    let (actual, output) = run(cluster, line);
    assert!(actual == code && expected.iter().all(|part| output.contains(part)), "{line}: {actual}: {output}");
}

fn members(cluster: &Cluster) -> Vec<String> {
    let list = cluster.ok(&["member", "list"], "");
    let mut names: Vec<String> = list.lines().skip(1).map(|line| line.split(' ').next().unwrap().to_owned()).collect();
    names.sort();
    names
}

#[test]
fn removes_only_a_host_that_is_gone_and_all_of_it() {
    let mut cluster = Cluster::start_secure(3, &[]);
    let mut agent = cluster.start_agent("n3");
    eventually("the node is ready", || run(&cluster, "get host n3").1.contains(" Ready ").then_some(()));
    let pod =
        "{apiVersion: v1, kind: Pod, metadata: {name: p}, spec: {nodeName: n3, containers: [{name: c, image: i}]}}";
    cluster.ok(&["apply", "-f", "-"], pod);
    expect(&cluster, "delete host n3 --force", 1, &["its server is running", "`fairlead leave`"]);
    expect(&cluster, "delete hosts --all", 1, &["only by name"]);
    expect(&cluster, "delete host/n3 pod/p", 1, &["only by name"]);

    cluster.servers[2].as_mut().unwrap().kill_9();
    cluster.leader();
    expect(&cluster, "delete host n3 --force", 1, &["its agent is running", "`fairlead member remove n3`"]);
    agent.kill_9();
    // The servers cannot tell that a host with the loopback address is down.
    eventually("the agent counts as silent", || {
        run(&cluster, "delete host n3 --dry-run").1.contains("pass --force").then_some(())
    });
    expect(&cluster, "why n3", 1, &["n3 has a problem", "its server does not respond"]);
    expect(&cluster, "delete host n3 n2 --force", 1, &["host n2 does not count as gone"]);
    expect(&cluster, "delete host n33", 0, &["no host \"n33\"", "down: n3"]);
    expect(&cluster, "delete host n3 --force --dry-run", 0, &["member \"n3\" removed (dry run)", "pod \"p\""]);
    assert_eq!(members(&cluster), ["n1", "n2", "n3"]);
    expect(&cluster, "get host/n3 pod/p", 0, &[]);

    let steps =
        ["member \"n3\" removed", "pod \"p\" in default namespace deleted", "node \"n3\" deleted", "two voters"];
    expect(&cluster, "delete host n3 --force", 0, &steps);
    assert_eq!(members(&cluster), ["n1", "n2"]);
    expect(&cluster, "get hosts,pods", 0, &["No resources found"]);
    expect(&cluster, "delete host n3", 0, &["nothing was changed"]);
}

#[test]
fn deleted_node_of_a_server_names_the_rest() {
    let mut cluster = Cluster::start(3);
    cluster.ok(&["apply", "-f", "-"], "{apiVersion: v1, kind: Node, metadata: {name: n3}}");
    cluster.servers[2].as_mut().unwrap().kill_9();
    expect(
        &cluster,
        "delete node n3",
        0,
        &["still a server that counts towards the quorum", "fairlead delete host n3"],
    );
    expect(&cluster, "why n3", 1, &["its server does not respond"]);
    expect(&cluster, "delete host n3", 0, &["member \"n3\" removed"]);
    assert_eq!(members(&cluster), ["n1", "n2"]);
}

#[test]
fn errors_without_a_quorum_begin_with_it() {
    let mut cluster = Cluster::start(3);
    cluster.ok(&["apply", "-f", "-"], &service("web"));
    let leader = cluster.leader();
    let lost = [(leader + 1) % 3, (leader + 2) % 3];
    for index in lost {
        cluster.servers[index].as_mut().unwrap().kill_9();
    }
    // The server has not answered by the end of the timeout, so the write may still be executed.
    for (line, code, detail) in [("delete service web", 3, "the outcome is unknown"), ("get services", 1, "")] {
        let (actual, output) = run(&cluster, &format!("{line} --request-timeout 2s"));
        assert!(output.starts_with("error: the servers have no quorum: "), "{line}: {output}");
        assert!(actual == code && output.contains(detail) && output.contains("`fairlead status`"), "{line}: {output}");
    }
    expect(&cluster, &format!("delete host n{}", lost[0] + 1), 1, &["no quorum", "nothing was changed", "recover"]);
    expect(&cluster, &format!("why n{}", lost[0] + 1), 1, &["its server does not respond", "no quorum"]);
    expect(&cluster, "why http://web/", 1, &["default/web", "no quorum"]);
    assert_eq!(members(&cluster).len(), 3);
}
