//! Tests the summary of `fairlead status` against real servers, and that `check` and `why` agree with it.

use crate::common::{Cluster, FAIRLEAD, eventually, run, service, text};
use nix::sys::signal::Signal;
use std::process::Command;

/// Returns the summary without its line breaks, which depend on the lengths of names and ages.
fn summary(cluster: &Cluster) -> String {
    let output = cluster.ok(&["status", "--all"], "");
    assert!(output.lines().all(|line| line.chars().count() <= 80) && !output.contains('\u{1b}'), "{output}");
    output.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn wait_for(cluster: &Cluster, start: &str) -> String {
    eventually(start, || Some(summary(cluster)).filter(|output| output.starts_with(start)))
}

#[test]
fn status_check_and_why_agree_on_a_dead_service_and_a_drain() {
    let cluster = Cluster::start_secure(1, &[]);
    let _agent = cluster.start_agent("w1");
    assert!(wait_for(&cluster, "All is well: 2 hosts").contains("There is no Service yet"));
    assert!(cluster.ok(&["status"], "").starts_with("Cluster "), "a pipe gets the details");

    cluster.ok(&["apply", "-f", "-"], &service("web"));
    assert!(wait_for(&cluster, "1 problem: web is down: ").contains("(fairlead why web)"));
    assert!(cluster.ok(&["check"], "").ends_with("\nA Service is down: it has no ready endpoint.\n"));
    assert!(text(&cluster.run(&["why", "web"], "").stdout).contains("\nVerdict: web is down: "));

    // A user of one namespace gets a verdict on that.
    let config = cluster.dir.path().join("bob.yaml");
    std::fs::write(&config, cluster.ok(&["user", "create", "bob"], "")).unwrap();
    cluster.ok(&["auth", "bind", "user:bob", "--role", "viewer", "-n", "default"], "");
    let mut as_bob = Command::new(FAIRLEAD);
    as_bob.arg("--config").arg(&config).args(["--server", &cluster.grpc(0), "status", "-o", "summary"]);
    let output = run(&mut as_bob, "");
    assert!(text(&output.stdout).starts_with("1 problem in namespace default: web is down"), "{output:?}");

    cluster.ok(&["delete", "service", "web"], "");
    cluster.ok(&["cordon", "w1"], "");
    assert!(wait_for(&cluster, "All is well").contains("Note: w1 has been drained for "));
    assert!(cluster.ok(&["check"], "").contains("`fairlead uncordon w1`"));
}

#[test]
fn names_a_server_that_hangs_and_then_the_lost_quorum() {
    let cluster = Cluster::start_secure(3, &[]);
    let _agent = cluster.start_agent_via(2, "w1");
    wait_for(&cluster, "All is well: 4 hosts");
    // A stopped process responds no more than a host that is off. The first server is the one that commands try first.
    let signal = |index: usize, signal| cluster.servers[index].as_ref().unwrap().signal(signal);
    signal(0, Signal::SIGSTOP);
    wait_for(&cluster, "1 problem: the server on n1 stopped responding");
    signal(1, Signal::SIGSTOP);
    let output = wait_for(&cluster, "1 problem: no quorum, because n1 and n2 do not respond");
    assert!(output.contains("waiting for a quorum"), "{output}");
    signal(0, Signal::SIGCONT);
    signal(1, Signal::SIGCONT);
    wait_for(&cluster, "All is well");
}
