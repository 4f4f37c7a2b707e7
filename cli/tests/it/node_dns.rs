//! Tests the agent's resolver against real servers: its zone stream, its saved zone and its flags.
//!
//! Requires dig (bind9-dnsutils). `make test-dns` covers the node-local address and real clients.

use crate::common::{Cluster, FAIRLEAD, Process, eventually, free_port, run, service, text};
use serde_json::json;
use std::process::Command;
use std::time::{Duration, Instant};

struct Agent {
    port: u16,
    process: Process,
}

impl Agent {
    fn start(cluster: &Cluster, name: &str, flags: &[&str]) -> Self {
        Self::start_via(cluster, 0, name, flags)
    }

    fn start_via(cluster: &Cluster, server: usize, name: &str, flags: &[&str]) -> Self {
        let (port, server) = (free_port(), cluster.grpc(server));
        let mut command = Command::new(FAIRLEAD);
        command.args(["--insecure", "--server", &server, "agent", "--mode", "dry-run", "--node-name", name]);
        command.args([
            "--node-ip",
            "127.0.0.1",
            "--dns-upstream",
            "none",
            "--listen-dns",
            &format!("127.0.0.1:{port}"),
        ]);
        command.arg("--state-dir").arg(cluster.dir.path().join(name)).args(flags);
        Self { port, process: Process::start(&mut command, cluster.dir.path().join(format!("{name}.log"))) }
    }

    /// Waits until the answer to a query contains `expected`.
    fn expect(&self, query: &str, expected: &str) {
        eventually(&format!("{query} answers {expected}"), || dig(self.port, query).contains(expected).then_some(()));
    }

    /// Returns the first answer that is confirmed. On a busy machine, a confirmation can time out.
    fn fresh(&self, query: &str) -> String {
        eventually(query, || {
            Some(dig(self.port, query)).filter(|answer| answer.contains("status:") && !answer.contains("EDE:"))
        })
    }
}

/// Returns dig's output with single spaces.
pub fn dig(port: u16, query: &str) -> String {
    let mut command = Command::new("dig");
    command.args(["@127.0.0.1", "-p", &port.to_string(), "+tries=1", "+noall", "+comments", "+answer"]);
    text(&run(command.args(query.split(' ')), "").stdout).split_whitespace().collect::<Vec<_>>().join(" ")
}

fn name(service: &str) -> String {
    format!("{service}.default.svc.cluster.local")
}

#[test]
fn agent_sees_each_acknowledged_write_at_once() {
    let cluster = Cluster::start(3);
    let agent = Agent::start(&cluster, "node1", &[]);
    for index in 0..10 {
        let web = format!("web-{index}");
        cluster.ok(&["apply", "-f", "-"], &service(&web));
        assert!(agent.fresh(&name(&web)).contains(" 5 IN A 10."));
        cluster.ok(&["delete", "service", &web], "");
        assert!(agent.fresh(&name(&web)).contains("status: NXDOMAIN"));
    }
}

#[test]
fn busy_agent_moves_its_zone_stream_off_the_leader_and_closes_the_old_one() {
    let cluster = Cluster::start(3);
    let agent = Agent::start_via(&cluster, cluster.leader(), "node1", &[]);
    let connections = |server| {
        let listed = run(Command::new("ss").args(["-Htn", "state", "established", "dst", &cluster.grpc(server)]), "");
        text(&listed.stdout).lines().count()
    };
    // The node's stream stays where it is. On a busy machine the first comparison may show no gain, and the next one
    // comes a minute later.
    let deadline = Instant::now() + Duration::from_secs(200);
    loop {
        agent.fresh(&vec![name("web"); 50].join(" "));
        let (leader, counts) = (cluster.leader(), [0, 1, 2].map(connections));
        if counts[leader] <= 1 && counts.iter().sum::<usize>() == 2 {
            break;
        }
        assert!(Instant::now() < deadline, "connections: {counts:?}; leader: {leader}");
    }
}

#[test]
fn agent_and_server_serve_pod_and_reverse_records() {
    let cluster = Cluster::start(1);
    let agent = Agent::start(&cluster, "node1", &[]);
    let headless = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "db"},
        "spec": {"clusterIP": "None", "publishNotReadyAddresses": true, "selector": {"app": "db"}, "ports": [{"name": "pg", "port": 5432}]}
    });
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "db-0", "labels": {"app": "db"}},
        "spec": {"hostname": "db-0", "subdomain": "db", "containers": [{"name": "db", "image": "db"}]},
        "status": {"podIP": "10.244.1.3"}
    });
    cluster.ok(&["apply", "-f", "-"], &format!("{headless}\n---\n{pod}\n"));
    for (query, expected) in [
        ("-x 10.244.1.3", "IN PTR db-0.db.default.svc.cluster.local."),
        ("10-244-1-3.default.pod.cluster.local", "IN A 10.244.1.3"),
        ("10-244-1-4.default.pod.cluster.local", "status: NXDOMAIN"),
        ("SRV _pg._tcp.db.default.svc.cluster.local", "IN SRV 0 100 5432 db-0.db.default.svc.cluster.local."),
    ] {
        for answer in [agent.fresh(query), dig(cluster.dns_port(0), query)] {
            assert!(answer.contains(expected), "{query}: {answer}");
        }
    }
}

#[test]
fn flags_set_ttl_consistency_and_stale_limit() {
    let mut cluster = Cluster::prepare(1);
    cluster.flags = ["--dns-ttl", "30"].map(str::to_owned).into();
    cluster.start_all();
    let inheriting = Agent::start(&cluster, "node1", &["--dns-max-stale", "2s"]);
    let mut local = Agent::start(&cluster, "node2", &["--dns-consistency", "local", "--dns-ttl", "7"]);
    let strict = Agent::start(&cluster, "node3", &["--dns-stale", "strict"]);
    local.expect(&name("web"), "status: NXDOMAIN");
    cluster.ok(&["apply", "-f", "-"], &service("web"));
    inheriting.expect(&name("web"), " 30 IN A ");
    strict.expect(&name("web"), " 30 IN A ");
    local.expect(&name("web"), " 7 IN A ");

    cluster.servers[0].take();
    assert!(dig(strict.port, &name("web")).contains("status: SERVFAIL"));
    inheriting.expect(&name("web"), "status: SERVFAIL");
    local.expect(&name("web"), "EDE: 3 (Stale Answer)");
    local.process.kill_9();
    Agent::start(&cluster, "node2", &[]).expect(&name("web"), " 0 IN A ");
}

#[test]
fn agent_replaces_its_zone_after_a_restore() {
    let mut cluster = Cluster::start(1);
    let agent = Agent::start(&cluster, "node1", &[]);
    cluster.ok(&["apply", "-f", "-"], &service("kept"));
    let backup = cluster.backup();
    cluster.ok(&["apply", "-f", "-"], &service("lost"));
    agent.expect(&name("lost"), " IN A ");
    cluster.restore(&backup);
    assert!(agent.fresh(&name("lost")).contains("status: NXDOMAIN"));
    assert!(agent.fresh(&name("kept")).contains(" IN A "));
}
