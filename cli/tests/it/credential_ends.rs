//! Access ends with its certificate, also on a connection that is open. Those who renew theirs do not notice.

use crate::common::{Cluster, FAIRLEAD, Process, eventually, service, write};
use std::process::Command;
use std::time::{Duration, Instant};

fn log_of(cluster: &Cluster, name: &str) -> String {
    std::fs::read_to_string(cluster.dir.path().join(format!("{name}.log"))).unwrap_or_default()
}

/// Starts a watch with a new user's certificate, and returns once it works.
fn watch_as(cluster: &Cluster, user: &str, ttl: &str) -> Process {
    let config = cluster.ok(&["user", "create", user, "--group", "fairlead:admins", "--ttl", ttl], "");
    let mut command = Command::new("sh");
    command.args(["-c", "exec \"$@\" >&2", "sh", FAIRLEAD, "--config"]).env("FAIRLEAD_MEMBER_CACHE", "off");
    command.arg(write(cluster.dir.path(), user, &config)).args(["get", "namespaces", "--watch"]);
    let watch = Process::start(&mut command, cluster.dir.path().join(format!("{user}.log")));
    eventually("the watch starts", || log_of(cluster, user).contains("default").then_some(()));
    watch
}

fn expect_cut_off(cluster: &Cluster, user: &str, reason: &str) {
    eventually(reason, || {
        log_of(cluster, "n1").contains(&format!("closing a connection because {reason}")).then_some(())
    });
    let late = format!("after-{user}");
    cluster.ok(&["create", "namespace", &late], "");
    eventually("the watch is refused", || log_of(cluster, user).contains("certificate").then_some(()));
    assert!(!log_of(cluster, user).contains(&late));
}

#[test]
fn watch_ends_when_its_certificate_expires_or_its_ca_is_retired() {
    let mut cluster = Cluster::start_secure(1, &[]);
    let _watches = [watch_as(&cluster, "guest", "10s"), watch_as(&cluster, "regular", "1h")];
    expect_cut_off(&cluster, "guest", "its certificate has expired");

    cluster.ok(&["cert", "rotate", "client"], "");
    let new_admin = cluster.ok(&["user", "create", "new", "--group", "fairlead:admins"], "");
    cluster.admin = Some(write(cluster.dir.path(), "new.yaml", &new_admin));
    cluster.ok(&["cert", "retire", "client", "1", "--force"], "");
    expect_cut_off(&cluster, "regular", "its CA was retired");
}

#[test]
fn members_and_nodes_move_to_their_renewed_certificates_in_time() {
    let cluster = Cluster::start_secure(3, &["--certificate-life", "15s"]);
    let _agent = cluster.start_agent("a1");
    let end = Instant::now() + Duration::from_secs(25);
    for number in (0..).take_while(|_| Instant::now() < end) {
        cluster.ok(&["--server", &cluster.grpc(number % 3), "apply", "-f", "-"], &service(&format!("web-{number}")));
        std::thread::sleep(Duration::from_millis(200));
    }
    let log = log_of(&cluster, "a1");
    assert!(log.contains("to use a new certificate") && !log.contains("not connected"), "{log}");
    assert!(!cluster.logs().contains("closing a connection"), "{}", cluster.logs());
}

#[test]
fn deleted_node_cannot_take_its_name_back_from_a_successor() {
    let cluster = Cluster::start_secure(1, &[]);
    let (state, former) = (cluster.dir.path().join("a1"), cluster.dir.path().join("former"));
    let token = cluster.ok(&["token", "create"], "");
    for _ in 0..2 {
        // The second host gets an empty state directory.
        let _ = std::fs::rename(&state, &former);
        let mut agent = cluster.start_agent("a1");
        eventually("the node joins", || cluster.run(&["get", "node", "a1"], "").status.success().then_some(()));
        agent.kill_9();
        cluster.ok(&["delete", "node", "a1"], "");
    }
    let mut command = cluster.fairlead();
    command.args(["--server", &cluster.grpc(0), "agent", "--mode", "dry-run", "--node-ip", "127.0.0.1"]);
    command.args(["--node-name", "a1", "--state-dir"]).arg(former).env("FAIRLEAD_TOKEN", token.trim());
    let _former = Process::start(&mut command, cluster.dir.path().join("former.log"));
    eventually("it is rejected", || log_of(&cluster, "former").contains("another host has joined").then_some(()));
    assert!(!cluster.run(&["get", "node", "a1"], "").status.success());
    assert!(!cluster.ok(&["cert", "revocations"], "").contains("a1"));
}

#[test]
fn node_that_joined_again_after_the_backup_keeps_its_access_after_a_restore() {
    let mut cluster = Cluster::start_secure(1, &[]);
    let join_afresh = |cluster: &Cluster| {
        let _ = std::fs::remove_dir_all(cluster.dir.path().join("a1"));
        let mut agent = cluster.start_agent("a1");
        eventually("the node joins", || cluster.run(&["get", "node", "a1"], "").status.success().then_some(()));
        agent.kill_9();
        cluster.ok(&["delete", "node", "a1"], "");
    };
    join_afresh(&cluster);
    join_afresh(&cluster);
    let backup = cluster.backup();
    join_afresh(&cluster);
    cluster.restore(&backup);

    // Without a token, it cannot get another certificate.
    let mut command = cluster.fairlead();
    command.args(["--server", &cluster.grpc(0), "agent", "--mode", "dry-run", "--node-ip", "127.0.0.1"]);
    command.args(["--node-name", "a1", "--state-dir"]).arg(cluster.dir.path().join("a1"));
    let _agent = Process::start(&mut command, cluster.dir.path().join("returned.log"));
    eventually("the node returns", || cluster.run(&["get", "node", "a1"], "").status.success().then_some(()));
}
