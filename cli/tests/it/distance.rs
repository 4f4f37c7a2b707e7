//! Tests clusters whose servers are far apart or have slow disks, and the timing flags.
//!
//! Proxies delay the traffic between servers, and a preloaded library delays `fdatasync`.

use crate::common::{Cluster, FAIRLEAD, Process, eventually, free_port, run, service, text, write};
use fairlead_agent::diagnostics::connectivity::dial::query_dns;
use fairlead_agent::diagnostics::connectivity::dns::Kind;
use nix::sys::signal::Signal;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Command;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

const SLOW_SYNC_SOURCE: &str = "
#include <sys/syscall.h>
#include <unistd.h>
int fdatasync(int fd) { usleep(DELAY_MS * 1000); return syscall(SYS_fdatasync, fd); }
";

/// Copies `from` to `to`, each byte `delay` later.
fn copy_delayed(mut from: TcpStream, mut to: TcpStream, delay: Duration) {
    to.set_nodelay(true).unwrap();
    let (sender, queue) = mpsc::sync_channel::<(Instant, Vec<u8>)>(4_096);
    thread::spawn(move || {
        let mut buffer = vec![0; 65_536];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            let _ = sender.send((Instant::now() + delay, buffer[..length].to_vec()));
        }
    });
    thread::spawn(move || {
        for (due, bytes) in queue {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            let _ = to.write_all(&bytes);
        }
        let _ = to.shutdown(Shutdown::Both);
    });
}

/// Returns an address that leads to `port` with the given round trip.
fn distant_address(port: u16, round_trip: Duration) -> String {
    let listener = TcpListener::bind(("127.0.0.1", free_port())).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let connect = move |client: TcpStream| {
        // TCP's handshake.
        thread::sleep(round_trip);
        if let Ok(server) = TcpStream::connect(("127.0.0.1", port)) {
            copy_delayed(client.try_clone().unwrap(), server.try_clone().unwrap(), round_trip / 2);
            copy_delayed(server, client, round_trip / 2);
        }
    };
    thread::spawn(move || {
        listener.incoming().flatten().for_each(|client| drop(thread::spawn(move || connect(client))))
    });
    address
}

/// Starts servers with TLS that reach each other only with the given round trip.
fn start_distant(count: usize, round_trip: Duration, fsync_ms: u64, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare_secure(count, flags);
    let dir = cluster.dir.path().to_owned();
    let (source, library) = (write(&dir, "slow_sync.c", SLOW_SYNC_SOURCE), dir.join("slow_sync.so"));
    let mut compile = Command::new("cc");
    compile.args(["-shared", "-fPIC", &format!("-DDELAY_MS={fsync_ms}"), "-o"]).arg(&library).arg(source);
    assert!(compile.status().unwrap().success());
    let member = |index| format!("n{}={}", index + 1, distant_address(cluster.peer_port(index), round_trip));
    let (direct, distant) = (cluster.initial_cluster(), (0..count).map(member).collect::<Vec<_>>().join(","));
    for index in 0..count {
        let (original, mut command) = (cluster.server_command(index), Command::new(FAIRLEAD));
        command.args(original.get_args().map(|arg| arg.to_str().unwrap().replace(&direct, &distant)));
        command.env("FAIRLEAD_DNS_UPSTREAM", "none").env("LD_PRELOAD", &library);
        cluster.servers[index] = Some(Process::start(&mut command, dir.join(format!("n{}.log", index + 1))));
    }
    cluster.wait_ready();
    cluster
}

/// Runs a command through one server, and asserts that it succeeds.
fn ok_at(cluster: &Cluster, server: &str, args: &[&str], stdin: &str) -> String {
    let output = run(cluster.cli().args(["--server", server]).args(args), stdin);
    assert!(output.status.success(), "{args:?}: {}\n{}", text(&output.stderr), cluster.logs());
    text(&output.stdout)
}

/// Writes through each server, then reads and resolves the Service at the next one.
fn write_and_read_everywhere(cluster: &Cluster) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    for index in 0..cluster.servers.len() {
        let (name, next) = (format!("web-{index}"), (index + 1) % cluster.servers.len());
        ok_at(cluster, &cluster.grpc(index), &["apply", "-f", "-"], &service(&name));
        ok_at(cluster, &cluster.grpc(next), &["get", "svc", &name], "");
        let (dns, name) =
            (([127, 0, 0, 1], cluster.dns_port(next)).into(), format!("{name}.default.svc.cluster.local"));
        eventually("a DNS answer that a quorum has confirmed", || {
            let reply = runtime.block_on(query_dns(dns, &name, Kind::A, Duration::from_secs(5))).ok()?;
            (!reply.records.is_empty()).then_some(())
        });
    }
}

fn join_and_promote(cluster: &Cluster, round_trip: Duration) -> Process {
    let token = cluster.ok(&["token", "create", "--role", "server", "--single-use"], "");
    let (grpc, peer) = (free_port(), free_port());
    let mut command = Command::new(FAIRLEAD);
    command.env("FAIRLEAD_DNS_UPSTREAM", "none").env("FAIRLEAD_TOKEN", token.trim());
    command.args(["server", "--name", "joined", "--join", &cluster.grpc(0)]);
    command.args(["--advertise-peer", &distant_address(peer, round_trip)]);
    command.arg("--data-dir").arg(cluster.dir.path().join("joined"));
    for (listener, port) in
        [("grpc", grpc), ("peer", peer), ("https", free_port()), ("dns", free_port()), ("metrics", free_port())]
    {
        command.arg(format!("--listen-{listener}")).arg(format!("127.0.0.1:{port}"));
    }
    let server = Process::start(&mut command, cluster.dir.path().join("joined.log"));
    eventually("the promotion", || cluster.run(&["member", "promote", "joined"], "").status.success().then_some(()));
    ok_at(cluster, &format!("127.0.0.1:{grpc}"), &["get", "svc", "web-0"], "");
    server
}

fn works_with_default_timing(count: usize, round_trip_ms: u64, fsync_ms: u64) {
    let round_trip = Duration::from_millis(round_trip_ms);
    // A strict server answers DNS queries only if a quorum has confirmed its state.
    let mut cluster = start_distant(count, round_trip, fsync_ms, &["--dns-stale", "strict"]);
    let _agent = cluster.start_agent_via((cluster.leader() + 1) % count, "a1");
    let is_live = |cluster: &Cluster| (cluster.status()["nodes"][0]["live"] == true).then_some(());
    eventually("the node is live", || is_live(&cluster));
    write_and_read_everywhere(&cluster);
    for member in cluster.status()["members"].as_array().unwrap() {
        assert!(member["roundTripMicros"].as_u64().unwrap() >= round_trip_ms * 1_000, "{member}");
        assert!(member["fsyncMicros"].as_u64().unwrap() >= fsync_ms * 1_000, "{member}");
    }
    let successor = (cluster.leader() + 1) % count;
    cluster.ok(&["operator", "transfer-leader", &format!("n{}", successor + 1)], "");
    assert_eq!(cluster.leader(), successor);
    let _joined = join_and_promote(&cluster, round_trip);
    // A stopped process refuses no connections, like a dead host.
    cluster.servers[successor].as_mut().unwrap().signal(Signal::SIGSTOP);
    let survivor = cluster.grpc((successor + 1) % count);
    ok_at(&cluster, &survivor, &["apply", "-f", "-"], &service("after-failover"));
    cluster.servers[successor] = None;
    eventually("the node is live under the new leader", || is_live(&cluster));
}

#[test]
fn three_distant_servers_work() {
    works_with_default_timing(3, 200, 0);
}

#[test]
fn five_distant_servers_with_slow_disks_work() {
    works_with_default_timing(5, 200, 300);
}

#[test]
fn three_servers_with_slow_disks_work() {
    works_with_default_timing(3, 0, 450);
}

#[test]
fn distant_server_joins_from_a_snapshot() {
    let mut cluster = Cluster::start_secure(1, &[]);
    cluster.ok(&["apply", "-f", "-"], &service("web-0"));
    // The log of a restored cluster does not contain its objects.
    cluster.restore(&cluster.backup());
    join_and_promote(&cluster, Duration::from_millis(200));
}

#[test]
fn check_names_the_setting_for_a_longer_round_trip() {
    let report_with = |flags: &[&str], finding: &str| {
        let cluster = start_distant(3, Duration::from_millis(280), 0, flags);
        eventually(finding, || {
            Some(text(&cluster.run(&["check"], "").stdout)).filter(|report| report.contains(finding))
        })
    };
    let report = report_with(&[], "too slow for its election timeout of 1000ms");
    assert!(report.contains("set election-timeout = "), "{report}");
    let report = report_with(&["--heartbeat-interval", "200", "--election-timeout", "4s"], "ms, fsync ");
    assert!(!report.contains("too slow"), "{report}");
}

#[test]
fn timing_settings_are_validated_against_each_other() {
    let cluster = Cluster::prepare(1);
    let settings = write(cluster.dir.path(), "server.toml", "heartbeat-interval = 300\nelection-timeout = \"1.2s\"\n");
    for (args, error) in [
        (["--config", settings.to_str().unwrap()], "--election-timeout must be from 1.5s"),
        (["--heartbeat-interval", "2s"], "--heartbeat-interval must be from 10ms to 500ms"),
        (["--election-timeout", "soon"], "invalid duration"),
    ] {
        let output = run(cluster.server_command(0).args(args), "");
        assert!(!output.status.success() && text(&output.stderr).contains(error), "{}", text(&output.stderr));
    }
}
