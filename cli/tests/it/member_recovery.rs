//! Tests with real server processes: address changes, older copies of a data directory, repair and readiness.

mod procedures;

use crate::common::{Cluster, FAIRLEAD, Process, eventually, free_port, run, service, text};
use serde_json::Value;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const DUAL_STACK: [&str; 2] = ["--service-cidr", "10.96.0.0/12,fd00:96::/112"];

fn new_address() -> String {
    format!("127.0.0.1:{}", free_port())
}

fn stop(cluster: &mut Cluster, index: usize) {
    cluster.servers[index].as_mut().unwrap().kill_9();
}

/// Starts server `index` with some flags added, replaced or, if the value is empty, left out.
fn spawn_with(cluster: &Cluster, index: usize, flags: &[(&str, &str)], log: &str) -> Process {
    let original = cluster.server_command(index);
    let mut args: Vec<String> = original.get_args().map(|arg| arg.to_str().unwrap().to_owned()).collect();
    for (flag, value) in flags {
        if let Some(position) = args.iter().position(|arg| arg == flag) {
            args.drain(position..position + 2);
        }
        if !value.is_empty() {
            args.extend([(*flag).to_owned(), (*value).to_owned()]);
        }
    }
    let log = cluster.dir.path().join(format!("{log}.log"));
    Process::start(Command::new(FAIRLEAD).env("FAIRLEAD_DNS_UPSTREAM", "none").args(args), log)
}

fn restart_with(cluster: &mut Cluster, index: usize, flags: &[(&str, &str)]) {
    cluster.servers[index] = None;
    let process = spawn_with(cluster, index, flags, &format!("n{}", index + 1));
    cluster.servers[index] = Some(process);
}

fn restart_at(cluster: &mut Cluster, index: usize, address: &str) {
    restart_with(cluster, index, &[("--listen-peer", address), ("--advertise-peer", address)]);
}

/// Runs a command against server `index` only, and returns its output if it succeeds.
fn ask(cluster: &Cluster, index: usize, args: &[&str]) -> Option<String> {
    let output = run(cluster.cli().args(["--server", &cluster.grpc(index), "--request-timeout", "5s"]).args(args), "");
    output.status.success().then(|| text(&output.stdout))
}

fn status_at(cluster: &Cluster, index: usize) -> Option<Value> {
    serde_json::from_str(&ask(cluster, index, &["status", "-o", "json"])?).ok()
}

fn peer_addresses(cluster: &Cluster) -> Vec<String> {
    (0..cluster.servers.len()).map(|index| format!("127.0.0.1:{}", cluster.peer_port(index))).collect()
}

/// Waits until every server reaches all the others at `addresses`, then checks that a write reaches them all.
fn assert_connected(cluster: &Cluster, addresses: &[String], namespace: &str) {
    for index in 0..addresses.len() {
        eventually(&format!("n{} reaches {addresses:?}", index + 1), || {
            let status = status_at(cluster, index)?;
            let mut members = status["members"].as_array()?.iter().zip(addresses);
            let found = members.all(|(member, address)| member["peerAddress"] == **address && member["error"] == "");
            (found && status["quorum"] == true).then_some(())
        });
    }
    cluster.ok(&["create", "namespace", namespace], "");
    for index in 0..addresses.len() {
        eventually("the write is replicated", || ask(cluster, index, &["get", "namespace", namespace]));
    }
}

fn copy_dir(from: &Path, to: &Path) {
    let _ = std::fs::remove_dir_all(to);
    assert!(Command::new("cp").arg("-a").arg(from).arg(to).status().unwrap().success());
}

fn wait_for_alarm(cluster: &Cluster, index: usize, fragments: &[&str]) {
    eventually(&format!("an alarm with {fragments:?}"), || {
        let status = status_at(cluster, index)?;
        let mut alarms = status["alarms"].as_array()?.iter().filter_map(Value::as_str);
        alarms.any(|alarm| fragments.iter().all(|fragment| alarm.contains(fragment))).then_some(())
    });
}

#[test]
fn members_move_one_after_another_and_stay_moved() {
    let mut cluster = Cluster::start_secure(3, &[]);
    let (mut addresses, leader) = (peer_addresses(&cluster), cluster.leader());
    for index in [leader, (leader + 1) % 3, (leader + 2) % 3] {
        addresses[index] = new_address();
        restart_at(&mut cluster, index, &addresses[index]);
        assert_connected(&cluster, &addresses, &format!("moved-{index}"));
    }
    // Every address in --initial-cluster is wrong by now.
    (0..3).for_each(|index| stop(&mut cluster, index));
    (0..3).for_each(|index| restart_at(&mut cluster, index, &addresses[index]));
    assert_connected(&cluster, &addresses, "restarted");
    assert_eq!(cluster.status()["alarms"], serde_json::json!([]), "a crash is not an older copy");
}

#[test]
fn majority_moves_at_once() {
    let mut cluster = Cluster::start_secure(3, &[]);
    let mut addresses = peer_addresses(&cluster);
    assert_connected(&cluster, &addresses, "before");
    // Two members swap addresses, so each is dialled in the other's place at first.
    (0..2).for_each(|index| stop(&mut cluster, index));
    addresses.swap(0, 1);
    (0..2).for_each(|index| restart_at(&mut cluster, index, &addresses[index]));
    assert_connected(&cluster, &addresses, "swapped");
    // If all move, only --initial-cluster can say where the others are.
    (0..3).for_each(|index| stop(&mut cluster, index));
    let addresses = [new_address(), new_address(), new_address()];
    let list = format!("n1={},n2={},n3={}", addresses[0], addresses[1], addresses[2]);
    for (index, address) in addresses.iter().enumerate() {
        restart_with(&mut cluster, index, &[("--listen-peer", address), ("--initial-cluster", &list)]);
    }
    assert_connected(&cluster, &addresses, "all-moved");
}

#[test]
fn lone_server_moves_and_is_joined_by_a_member_that_moves_too() {
    let mut cluster = Cluster::start_secure(1, &[]);
    let address = new_address();
    let flags = [("--initial-cluster", ""), ("--listen-peer", &address), ("--advertise-peer", &address)];
    restart_with(&mut cluster, 0, &flags);
    assert_connected(&cluster, std::slice::from_ref(&address), "moved");
    let token = cluster.ok(&["token", "create", "--role", "server"], "");
    let (data_dir, join) = (cluster.dir.path().join("n2"), cluster.grpc(0));
    for is_first_start in [true, false] {
        let [peer, grpc, https, dns, metrics] = std::array::from_fn(|_| new_address());
        let flags = [
            ("--name", "n2"),
            ("--data-dir", data_dir.to_str().unwrap()),
            ("--initial-cluster", ""),
            ("--join", &join),
            ("--token", token.trim()),
            ("--listen-peer", &peer),
            ("--advertise-peer", &peer),
            ("--listen-grpc", &grpc),
            ("--listen-https", &https),
            ("--listen-dns", &dns),
            ("--listen-metrics", &metrics),
        ];
        let _n2 = spawn_with(&cluster, 0, &flags, "n2");
        // Once n2 votes, there is no quorum without its new address.
        if is_first_start {
            eventually("n2 is promoted", || ask(&cluster, 0, &["member", "promote", "n2"]));
        }
        eventually("n2 is reached at its address", || {
            let status = status_at(&cluster, 0)?;
            let n2 = &status["members"][1];
            (n2["peerAddress"] == peer && n2["error"] == "" && status["quorum"] == true).then_some(())
        });
        cluster.ok(&["create", "namespace", &format!("first-{is_first_start}")], "");
    }
}

#[test]
fn wrong_address_and_second_server_on_a_copy_are_refused() {
    let mut cluster = Cluster::start_secure(3, &[]);
    let addresses = peer_addresses(&cluster);
    assert_connected(&cluster, &addresses, "before");
    stop(&mut cluster, 2);
    let copy = cluster.dir.path().join("copy");
    copy_dir(&cluster.data_dir(2), &copy);
    restart_with(&mut cluster, 2, &[("--advertise-peer", &addresses[0])]);
    wait_for_alarm(&cluster, 0, &["n3 advertises", "cannot reach this member there"]);
    assert_connected(&cluster, &addresses, "wrong-address");
    let [peer, grpc, https, dns, metrics] = std::array::from_fn(|_| new_address());
    let flags = [
        ("--data-dir", copy.to_str().unwrap()),
        ("--listen-peer", &peer),
        ("--advertise-peer", &peer),
        ("--listen-grpc", &grpc),
        ("--listen-https", &https),
        ("--listen-dns", &dns),
        ("--listen-metrics", &metrics),
    ];
    let mut second = spawn_with(&cluster, 2, &flags, "copy");
    assert!(second.wait(Duration::from_secs(60)).is_some_and(|status| !status.success()), "{}", second.output());
    assert!(second.output().contains("another server is running as member n3"), "{}", second.output());
    assert_connected(&cluster, &addresses, "second-server");
}

/// Stops server `index`, copies its data directory, and starts it again. Returns the copy.
fn take_copy(cluster: &mut Cluster, index: usize) -> PathBuf {
    let copy = cluster.dir.path().join(format!("copy-{index}"));
    stop(cluster, index);
    copy_dir(&cluster.data_dir(index), &copy);
    cluster.start_server(index);
    assert_connected(cluster, &peer_addresses(cluster), &format!("copied-{index}"));
    copy
}

#[test]
fn older_copy_raises_an_alarm_and_cannot_elect_a_leader_that_lacks_a_write() {
    let mut cluster = Cluster::start_secure(3, &[]);
    assert_connected(&cluster, &peer_addresses(&cluster), "before");
    // With n1 down, n2 is certainly the member that hears of n3's restart.
    let copy = cluster.dir.path().join("copy");
    stop(&mut cluster, 0);
    stop(&mut cluster, 2);
    copy_dir(&cluster.data_dir(2), &copy);
    cluster.start_server(2);
    eventually("n2 and n3 are a quorum", || ask(&cluster, 1, &["get", "namespace", "before"]));
    cluster.start_server(0);
    assert_connected(&cluster, &peer_addresses(&cluster), "copied");
    // Only n1 and n3 get this write, and then n3 forgets it.
    cluster.servers[1].as_ref().unwrap().signal(nix::sys::signal::Signal::SIGTERM);
    cluster.servers[1].as_mut().unwrap().wait(Duration::from_secs(60)).unwrap();
    cluster.ok(&["apply", "--request-timeout", "60s", "-f", "-"], &service("acknowledged"));
    stop(&mut cluster, 0);
    stop(&mut cluster, 2);
    copy_dir(&copy, &cluster.data_dir(2));
    cluster.start_server(1);
    eventually("n2 reports that it has no quorum", || {
        ask(&cluster, 1, &["status"]).filter(|output| output.contains("no quorum: n2 reaches 1 of 3 voters"))
    });
    cluster.start_server(2);
    wait_for_alarm(&cluster, 1, &["n3 is running on an older copy", "does not vote"]);
    assert_eq!(ask(&cluster, 1, &["get", "namespace", "before"]), None, "n2 and n3 must not be a quorum");
    assert_eq!(status_at(&cluster, 1).unwrap()["quorum"], false);
    cluster.start_server(0);
    wait_for_alarm(&cluster, 1, &["n3 is running on an older copy", "has caught up"]);
    eventually("n3 has the write", || ask(&cluster, 2, &["get", "service", "acknowledged"]));
    assert!(text(&cluster.run(&["check"], "").stdout).contains("older copy"));
    assert!(cluster.servers[2].as_ref().unwrap().output().contains("older copy"));
}

#[test]
fn majority_of_older_copies_elects_the_newest_log() {
    let mut cluster = Cluster::start_secure(3, &[]);
    assert_connected(&cluster, &peer_addresses(&cluster), "before");
    let copies = [take_copy(&mut cluster, 0), take_copy(&mut cluster, 1)];
    // n3 is certain to hear of a restart while it is the only other member that is up.
    for (restarted, other) in [(0, 1), (1, 0)] {
        stop(&mut cluster, other);
        restart_with(&mut cluster, restarted, &[]);
        eventually("two members are a quorum", || ask(&cluster, restarted, &["get", "namespace", "before"]));
    }
    cluster.ok(&["apply", "-f", "-"], &service("acknowledged"));
    stop(&mut cluster, 1);
    for (index, copy) in copies.iter().enumerate() {
        copy_dir(copy, &cluster.data_dir(index));
        cluster.start_server(index);
        wait_for_alarm(&cluster, 2, &[&format!("n{} is running on an older copy", index + 1)]);
    }
    for index in 0..3 {
        eventually("the write is kept", || ask(&cluster, index, &["get", "service", "acknowledged"]));
    }
}

fn repair(data_dir: &Path, flags: &[&str]) -> (bool, String) {
    let output = run(Command::new(FAIRLEAD).args(["operator", "repair", "--data-dir"]).arg(data_dir).args(flags), "");
    (output.status.success(), text(&output.stdout) + &text(&output.stderr))
}

/// Flips a bit in the first WAL record that contains `marker`. Returns the file's name and damaged contents.
fn damage_wal(data_dir: &Path, marker: &str) -> (PathBuf, Vec<u8>) {
    let files = std::fs::read_dir(data_dir.join("db")).unwrap().map(|file| file.unwrap().path());
    let wal = files.filter(|path| path.extension().is_some_and(|extension| extension == "log")).max().unwrap();
    let mut bytes = std::fs::read(&wal).unwrap();
    let offset = bytes.windows(marker.len()).position(|window| window == marker.as_bytes()).unwrap();
    bytes[offset] ^= 1;
    std::fs::write(&wal, &bytes).unwrap();
    (wal.file_name().unwrap().into(), bytes)
}

#[test]
fn lone_server_with_damaged_wal_is_repaired_only_on_request() {
    let mut cluster = Cluster::start_secure(1, &[]);
    let data_dir = cluster.data_dir(0);
    cluster.ok(&["token", "create"], "");
    cluster.ok(&["apply", "-f", "-"], &service("kept"));
    let cluster_ip = |cluster: &Cluster| cluster.ok(&["get", "svc", "kept", "-o", "jsonpath={.spec.clusterIP}"], "");
    let kept_ip = cluster_ip(&cluster);
    cluster.ok(&["apply", "-f", "-"], &service("first-lost"));
    // Damage hides the rest of a 32 KiB block of the WAL.
    cluster.ok(&["annotate", "service", "first-lost", &format!("filler={}", "x".repeat(70_000))], "");
    cluster.ok(&["apply", "-f", "-"], &service("last-lost"));
    let seen_revision = cluster.status()["revision"].as_u64().unwrap();
    assert!(repair(&data_dir, &["--yes"]).1.contains("in use"));
    stop(&mut cluster, 0);
    let (wal, damaged) = damage_wal(&data_dir, "first-lost");
    let assert_refuses_to_start = |cluster: &Cluster| {
        let output = run(&mut cluster.server_command(0), "");
        assert!(text(&output.stderr).contains("fairlead operator repair --data-dir"), "{}", text(&output.stderr));
    };
    assert_refuses_to_start(&cluster);
    let (succeeded, preview) = repair(&data_dir, &[]);
    assert!(succeeded && preview.contains("nothing was changed"), "{preview}");
    assert!(
        preview.contains("services \"last-lost\" in namespace default") && !preview.contains("\"kept\""),
        "{preview}"
    );
    assert_refuses_to_start(&cluster);
    // A repair that stopped after it had moved the database must not leave an empty store.
    std::fs::create_dir(data_dir.join("damaged-1")).unwrap();
    std::fs::write(data_dir.join("repairing"), "damaged-1").unwrap();
    std::fs::rename(data_dir.join("db"), data_dir.join("damaged-1/db")).unwrap();
    assert_refuses_to_start(&cluster);
    let (succeeded, report) = repair(&data_dir, &["--yes"]);
    assert!(succeeded, "{report}");
    let kept_files = report.split("the damaged files are in ").nth(1).unwrap().split(';').next().unwrap();
    assert!(std::fs::read(Path::new(kept_files).join("db").join(wal)).unwrap() == damaged);
    cluster.start_all();
    assert_eq!(cluster_ip(&cluster), kept_ip);
    assert!(!cluster.run(&["get", "svc", "first-lost"], "").status.success());
    assert!(cluster.status()["revision"].as_u64().unwrap() > seen_revision);
    cluster.ok(&["apply", "-f", "-"], &service("after"));
    stop(&mut cluster, 0);
    assert!(repair(&data_dir, &["--yes"]).1.contains("is not damaged"));
    cluster.start_all();
    cluster.ok(&["get", "svc", "after"], "");
}

#[test]
fn one_of_several_voters_is_not_repaired() {
    let mut cluster = Cluster::start(2);
    cluster.ok(&["apply", "-f", "-"], &service("damaged"));
    stop(&mut cluster, 0);
    damage_wal(&cluster.data_dir(0), "damaged");
    let (succeeded, output) = repair(&cluster.data_dir(0), &["--yes"]);
    assert!(!succeeded && output.contains("n1 is not the only voter"), "{output}");
}

/// Returns the response to `/readyz` of a server without TLS.
fn readyz(cluster: &Cluster, index: usize) -> Option<String> {
    let mut stream = std::net::TcpStream::connect(cluster.metrics(index)).ok()?;
    stream.write_all(b"GET /readyz?verbose HTTP/1.0\r\n\r\n").ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok().map(|_| response)
}

fn grpc_health(cluster: &Cluster, index: usize, name: &str) -> bool {
    use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{}", cluster.grpc(index))).unwrap();
        let mut client = HealthClient::new(endpoint.connect().await.unwrap());
        let response = client.check(HealthCheckRequest { service: name.into() }).await.unwrap();
        response.get_ref().status() == ServingStatus::Serving
    })
}

#[test]
fn new_cluster_is_not_ready_before_it_can_allocate() {
    let mut cluster = Cluster::prepare(3);
    cluster.flags = DUAL_STACK.map(str::to_owned).to_vec();
    // Two members are a quorum, but dual-stack needs a machine version that all three must support.
    (0..2).for_each(|index| cluster.start_server(index));
    let response = eventually("a quorum", || readyz(&cluster, 0).filter(|response| response.contains("[+]quorum ok")));
    assert!(response.contains(" 503 ") && response.contains("[-]initialized failed"), "{response}");
    assert!(!grpc_health(&cluster, 0, "") && !grpc_health(&cluster, 0, "readiness"));
    cluster.start_server(2);
    eventually("n1 is ready", || readyz(&cluster, 0).filter(|response| response.contains(" 200 ")));
    cluster.ok(&["apply", "-f", "-"], &service("first"));
    eventually("gRPC health agrees", || grpc_health(&cluster, 0, "readiness").then_some(()));
    (1..3).for_each(|index| stop(&mut cluster, index));
    eventually("n1 is not ready without a quorum", || (!grpc_health(&cluster, 0, "readiness")).then_some(()));
    assert!(grpc_health(&cluster, 0, ""));
}

#[test]
fn new_lone_server_accepts_a_write_once_it_has_notified_systemd() {
    let cluster = Cluster::prepare_secure(1, &DUAL_STACK);
    let path = cluster.dir.path().join("notify");
    let socket = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let _server =
        Process::start(cluster.server_command(0).env("NOTIFY_SOCKET", &path), cluster.dir.path().join("n1.log"));
    eventually("READY=1", || {
        let mut buffer = [0; 512];
        let length = socket.recv(&mut buffer).unwrap();
        text(&buffer[..length]).contains("READY=1").then_some(())
    });
    cluster.ok(&["get", "namespace", "default", "--stale"], "");
    cluster.ok(&["apply", "-f", "-"], &service("first"));
    cluster.ok(&["token", "create"], "");
}

#[test]
fn snapshot_is_private_despite_a_leftover_partial_file() {
    let cluster = Cluster::start(1);
    let partial = crate::common::write(cluster.dir.path(), "backup.part", "old");
    std::fs::set_permissions(&partial, std::fs::Permissions::from_mode(0o666)).unwrap();
    assert_eq!(std::fs::metadata(cluster.backup()).unwrap().permissions().mode() & 0o777, 0o600);
}
