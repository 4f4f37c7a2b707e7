//! Tests that agents, their DNS, its standby and the CLI follow a cluster that grows beyond their configured server.
//!
//! Requires dig. The standby's test also requires root, nftables and iproute2.

use crate::common::{Cluster, Process, eventually, free_port, run, service, text};
use crate::node_dns::dig;
use fairlead_testkit::net::Net;
use std::process::{Command, Output};

/// Starts another server, and returns it with its gRPC address.
fn join(cluster: &Cluster, name: &str) -> (Process, String) {
    let (mut command, grpc) = (cluster.fairlead(), format!("127.0.0.1:{}", free_port()));
    command.args(["--insecure", "server", "--name", name, "--join", &cluster.grpc(0), "--listen-grpc", &grpc]);
    command.args(["--dns-upstream", "none", "--data-dir"]).arg(cluster.dir.path().join(name));
    for listener in ["peer", "https", "dns", "metrics"] {
        command.arg(format!("--listen-{listener}")).arg(format!("127.0.0.1:{}", free_port()));
    }
    (Process::start(&mut command, cluster.dir.path().join(format!("{name}.log"))), grpc)
}

fn agent_command(cluster: &Cluster, mode: &str) -> Command {
    let mut command = cluster.fairlead();
    command.args(["--insecure", "--server", &cluster.grpc(0), "agent", "--mode", mode, "--node-name", "node1"]);
    command.args(["--node-ip", "127.0.0.1", "--systemd", "off", "--container-socket", "off", "--dns-upstream", "none"]);
    command.arg("--state-dir").arg(cluster.dir.path().join("state"));
    command
}

fn start_agent(cluster: &Cluster, dns_port: u16) -> Process {
    let mut command = agent_command(cluster, "dry-run");
    command.args(["--listen-dns", &format!("127.0.0.1:{dns_port}")]);
    Process::start(&mut command, cluster.dir.path().join("agent.log"))
}

/// Waits until a file of the agent's state directory names a member, or no longer does.
fn wait_until_saved(cluster: &Cluster, file: &str, address: &str, is_member: bool) {
    eventually(&format!("{address} in {file} is {is_member}"), || {
        let content = std::fs::read(cluster.dir.path().join("state").join(file)).ok()?;
        (text(&content).contains(address) == is_member).then_some(())
    });
}

/// Runs a client command that is configured with only the first server.
fn run_with_cache(cluster: &Cluster, args: &[&str], stdin: &str) -> Output {
    run(cluster.cli().env("FAIRLEAD_MEMBER_CACHE", cluster.dir.path().join("cache")).args(args), stdin)
}

#[test]
fn agent_dns_and_cli_outlive_their_only_configured_server() {
    let (mut cluster, dns_port) = (Cluster::start(1), free_port());
    let mut agent = start_agent(&cluster, dns_port);
    let wait_for_files = |cluster: &Cluster, address: &str, is_member| {
        ["view", "dns-members"].iter().for_each(|file| wait_until_saved(cluster, file, address, is_member));
    };
    wait_for_files(&cluster, &cluster.grpc(0), true);
    let _servers = ["n2", "n3"].map(|name| {
        let (server, address) = join(&cluster, name);
        eventually("the promotion", || cluster.run(&["member", "promote", name], "").status.success().then_some(()));
        wait_for_files(&cluster, &address, true);
        server
    });
    assert!(run_with_cache(&cluster, &["get", "nodes"], "").status.success());
    cluster.servers[0].take();

    let create_and_resolve = |name: &str| {
        let applied = run_with_cache(&cluster, &["apply", "-f", "-", "--wait=programmed"], &service(name));
        assert!(applied.status.success(), "{}", text(&applied.stderr));
        let query = format!("{name}.default.svc.cluster.local");
        eventually("the DNS answer", || dig(dns_port, &query).contains(" IN A ").then_some(()));
    };
    create_and_resolve("while-running");
    agent.kill_9();
    let _agent = start_agent(&cluster, dns_port);
    create_and_resolve("after-restart");
    assert!(!cluster.run(&["get", "nodes"], "").status.success(), "without the cache, only the first server is tried");

    let removed = run_with_cache(&cluster, &["member", "remove", "n1"], "");
    assert!(removed.status.success(), "{}", text(&removed.stderr));
    wait_for_files(&cluster, &cluster.grpc(0), false);
}

#[test]
fn cli_does_not_use_a_cached_address_of_another_cluster() {
    let (mut cluster, other) = (Cluster::start(1), Cluster::start(1));
    let (_learner, address) = join(&cluster, "n2");
    let (file, content) = eventually("the cached member", || {
        run_with_cache(&cluster, &["get", "nodes"], "");
        let file = std::fs::read_dir(cluster.dir.path().join("cache")).ok()?.next()?.ok()?.path();
        let content = std::fs::read_to_string(&file).ok()?;
        content.contains(&address).then_some((file, content))
    });
    cluster.servers[0].take();
    std::fs::write(file, content.replace(&address, &other.grpc(0))).unwrap();
    let created = run_with_cache(&cluster, &["create", "namespace", "stray"], "");
    assert!(!created.status.success() && text(&created.stderr).contains(&cluster.grpc(0)), "{created:?}");
    assert!(!other.ok(&["get", "namespaces"], "").contains("stray"));
}

#[test]
fn idle_standby_follows_the_members_while_no_agent_runs() {
    let net = Net::build("im");
    let mut cluster = Cluster::prepare(1);
    cluster.netns = Some(net.name("node"));
    cluster.start_all();
    let mut agent = start_agent(&cluster, free_port());
    wait_until_saved(&cluster, "view", &cluster.grpc(0), true);
    agent.kill_9();
    let log = cluster.dir.path().join("standby.log");
    let _standby = Process::start(agent_command(&cluster, "nftables").arg("dns-standby"), log);
    let (_learner, address) = join(&cluster, "n2");
    wait_until_saved(&cluster, "dns-members", &address, true);
}
