//! Operator procedures one after another, and what clients see of the histories that they start.

use super::*;

fn run_offline(cluster: &Cluster, index: usize, args: &[&str]) {
    let output = run(Command::new(FAIRLEAD).args(args).arg("--data-dir").arg(cluster.data_dir(index)), "");
    assert!(output.status.success(), "{args:?}: {}", text(&output.stderr));
}

/// Stops server `index` and moves everything but `kept` out of its data directory.
fn lose_data(cluster: &mut Cluster, index: usize, kept: &[&str]) {
    stop(cluster, index);
    let (data_dir, lost) = (cluster.data_dir(index), tempfile::tempdir_in(cluster.dir.path()).unwrap());
    let names: Vec<_> = std::fs::read_dir(&data_dir).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    for name in names.iter().filter(|name| !kept.contains(&name.to_str().unwrap())) {
        std::fs::rename(data_dir.join(name), lost.path().join(name)).unwrap();
    }
}

fn restore(cluster: &mut Cluster, index: usize, backup: &Path) {
    lose_data(cluster, index, &[]);
    let (name, list) = (format!("n{}", index + 1), cluster.initial_cluster());
    let file = backup.to_str().unwrap();
    run_offline(cluster, index, &["snapshot", "restore", file, "--name", &name, "--initial-cluster", &list]);
}

fn recover(cluster: &mut Cluster, index: usize) {
    stop(cluster, index);
    run_offline(cluster, index, &["operator", "recover", "--yes"]);
}

/// Returns the whole response to a REST watch on a server without TLS.
fn watch_from(cluster: &Cluster, revision: u64) -> String {
    let mut stream = std::net::TcpStream::connect(cluster.https(0)).unwrap();
    let path = format!("/api/v1/services?watch=true&timeoutSeconds=10&resourceVersion={revision}");
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

#[test]
fn every_fork_expires_the_revisions_of_all_other_histories() {
    let mut cluster = Cluster::start(1);
    let mut agent = cluster.cli();
    agent.args(["agent", "--mode", "dry-run", "--node-ip", "127.0.0.1", "--node-name", "a1"]);
    agent.args(["--container-socket", "off", "--systemd", "off", "--state-dir"]).arg(cluster.dir.path().join("a1"));
    let _agent = Process::start(agent.env("FAIRLEAD_DNS_UPSTREAM", "none"), cluster.dir.path().join("a1.log"));
    let backup = cluster.backup();
    let mut histories: Vec<(Value, u64)> = Vec::new();
    // The recoveries take the revision ahead of the clock, so the last restore lowers it.
    for (step, procedure) in ["none", "restore", "restore", "recover", "recover", "restore"].into_iter().enumerate() {
        match procedure {
            "restore" => restore(&mut cluster, 0, &backup),
            "recover" => recover(&mut cluster, 0),
            _ => stop(&mut cluster, 0),
        }
        cluster.start_all();
        cluster.ok(&["apply", "-f", "-"], &service(&format!("step-{step}")));
        let status = cluster.status();
        let (id, revision) = (status["historyId"].clone(), status["revision"].as_u64().unwrap());
        assert!(id.as_str().is_some_and(|id| !id.is_empty()) && revision < 1 << 53, "{status}");
        for (old_id, old_revision) in &histories {
            assert_ne!(*old_id, id);
            let response = watch_from(&cluster, *old_revision);
            assert!(response.contains(" 200 ") && response.contains(r#""code":410"#), "step {step}: {response}");
        }
        if step >= 4 {
            eventually("the agent follows this history", || {
                let status = cluster.status();
                let acknowledged = status["nodes"][0]["acknowledged"].as_u64()?;
                (revision..=status["revision"].as_u64()?).contains(&acknowledged).then_some(())
            });
        }
        histories.push((id, revision));
    }
    assert!(histories[5].1 < histories[4].1, "{histories:?}");
}

#[test]
fn members_are_replaced_after_restores_and_a_recovery() {
    let mut cluster = Cluster::start_secure(3, &[]);
    let addresses = peer_addresses(&cluster);
    assert_connected(&cluster, &addresses, "before");
    let backup = cluster.backup();
    (0..3).for_each(|index| restore(&mut cluster, index, &backup));
    cluster.start_all();
    assert_connected(&cluster, &addresses, "restored");
    // A member from the first restore has the fingerprint of the second, but another history.
    cluster.servers[2].as_ref().unwrap().signal(nix::sys::signal::Signal::SIGTERM);
    cluster.servers[2].as_mut().unwrap().wait(Duration::from_secs(60)).unwrap();
    (0..2).for_each(|index| restore(&mut cluster, index, &backup));
    for index in 0..2 {
        cluster.start_server(index);
    }
    for index in 0..2 {
        eventually("the second history has started", || ask(&cluster, index, &["get", "namespace", "before"]));
    }
    cluster.start_server(2);
    eventually("n3 is rejected", || cluster.servers[0].as_ref()?.output().contains("another restore").then_some(()));
    restore(&mut cluster, 2, &backup);
    cluster.start_server(2);
    assert_connected(&cluster, &addresses, "restored-again");
    lose_data(&mut cluster, 1, &["pki"]);
    cluster.start_server(1);
    assert_connected(&cluster, &addresses, "disk-replaced");
    // The survivor no longer needs the list of its lost peers.
    (1..3).for_each(|index| stop(&mut cluster, index));
    recover(&mut cluster, 0);
    restart_with(&mut cluster, 0, &[("--initial-cluster", "")]);
    eventually("the survivor serves reads", || ask(&cluster, 0, &["get", "namespace", "restored-again"]));
    ask(&cluster, 0, &["cert", "rotate", "client"]).unwrap();
    // n2 follows the advice for damaged data, at another address than the one in its --initial-cluster.
    ask(&cluster, 0, &["member", "remove", "n2"]).unwrap();
    lose_data(&mut cluster, 1, &[]);
    let token = ask(&cluster, 0, &["token", "create", "--role", "server"]).unwrap();
    let (join, peer) = (cluster.grpc(0), new_address());
    let flags = [("--join", &*join), ("--token", token.trim()), ("--listen-peer", &peer), ("--advertise-peer", &peer)];
    restart_with(&mut cluster, 1, &flags);
    eventually("n2 is promoted", || ask(&cluster, 0, &["member", "promote", "n2"]));
    eventually("n2 has the data", || ask(&cluster, 1, &["get", "namespace", "restored-again"]));
}

#[test]
fn lone_founder_without_its_database_does_not_found_another_cluster() {
    let mut cluster = Cluster::start_secure(1, &[]);
    let backup = cluster.backup();
    lose_data(&mut cluster, 0, &["pki"]);
    let mut server = spawn_with(&cluster, 0, &[], "refused");
    assert!(server.wait(Duration::from_secs(60)).is_some_and(|status| !status.success()), "{}", server.output());
    assert!(server.output().contains("fairlead snapshot restore"), "{}", server.output());
    restore(&mut cluster, 0, &backup);
    cluster.start_all();
}
