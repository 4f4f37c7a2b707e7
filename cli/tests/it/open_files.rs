//! Idle connections cannot take the files that storage needs.

use crate::common::{Cluster, Process, service};
use std::net::TcpStream;
use std::process::Command;

#[test]
fn server_with_a_low_hard_limit_keeps_serving_and_saving() {
    let mut cluster = Cluster::prepare(1);
    let (server, mut limited) = (cluster.server_command(0), Command::new("prlimit"));
    limited.arg("--nofile=200:400").arg(server.get_program()).args(server.get_args());
    limited.envs(server.get_envs().filter_map(|(name, value)| Some((name, value?))));
    cluster.servers[0] = Some(Process::start(&mut limited, cluster.dir.path().join("n1.log")));
    cluster.wait_ready();

    let dns = format!("127.0.0.1:{}", cluster.dns_port(0));
    let peer = format!("127.0.0.1:{}", cluster.peer_port(0));
    let ports = [cluster.grpc(0), cluster.https(0), cluster.metrics(0), dns, peer];
    let _idle: Vec<_> = ports.iter().cycle().take(600).filter_map(|port| TcpStream::connect(port).ok()).collect();
    // These fill several memtables, each of which needs new files.
    let value = "x".repeat(900_000);
    for number in 0..12 {
        let metadata = serde_json::json!({"name": format!("large-{number}")});
        let manifest =
            serde_json::json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"a": value}});
        cluster.ok(&["apply", "-f", "-"], &manifest.to_string());
    }
    cluster.ok(&["apply", "-f", "-"], &service("web"));
    assert!(!cluster.logs().contains("Too many open files"), "{}", cluster.logs());
}
