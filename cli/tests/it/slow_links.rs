//! Large transfers over slow links, and large writes around a leader that goes silent.

use crate::common::{Cluster, eventually, run, text};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

/// The client's limit for a request, unless the user gives one.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const OBJECT_BYTES: usize = 600_000;
/// Two objects take 40 s.
const BYTES_PER_SECOND: u32 = 30_000;

/// Returns a ConfigMap whose value does not compress.
fn large_object(name: &str) -> String {
    let mut state = name.bytes().map(u64::from).sum::<u64>();
    let mut next_byte = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        state.to_be_bytes()[0]
    };
    let bytes: Vec<u8> = (0..OBJECT_BYTES).map(|_| next_byte()).collect();
    let data = json!({"value": data_encoding::BASE64.encode(&bytes)});
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "binaryData": data}).to_string()
}

/// Returns the address of a relay to `server` that passes each connection's responses at [`BYTES_PER_SECOND`].
fn slow_relay(server: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        for client in listener.incoming() {
            let (client, server) = (client.unwrap(), TcpStream::connect(&server).unwrap());
            let (mut requests, mut to_server) = (client.try_clone().unwrap(), server.try_clone().unwrap());
            thread::spawn(move || std::io::copy(&mut requests, &mut to_server));
            thread::spawn(move || copy_slowly(server, client));
        }
    });
    address
}

fn copy_slowly(mut from: TcpStream, mut to: TcpStream) -> std::io::Result<()> {
    let mut buffer = [0; 3_000];
    loop {
        let length = from.read(&mut buffer)?;
        if length == 0 {
            return to.shutdown(Shutdown::Both);
        }
        to.write_all(&buffer[..length])?;
        thread::sleep(Duration::from_secs(length as u64) / BYTES_PER_SECOND);
    }
}

#[test]
fn list_and_backup_outlast_the_default_timeout_while_they_make_progress() {
    let cluster = Cluster::start(1);
    for name in ["first", "second"] {
        cluster.ok(&["create", "-f", "-"], &large_object(name));
    }
    let relay = slow_relay(cluster.grpc(0));
    let slowly = |arguments: &[&str]| {
        let started = Instant::now();
        let output = run(cluster.fairlead().args(["--insecure", "--server", &relay]).args(arguments), "");
        assert!(output.status.success(), "{arguments:?}: {}", text(&output.stderr));
        assert!(started.elapsed() > DEFAULT_TIMEOUT, "{arguments:?} was too fast to show anything");
        output.stdout
    };
    let backup = cluster.dir.path().join("backup");
    thread::scope(|scope| {
        scope.spawn(|| slowly(&["snapshot", "save", backup.to_str().unwrap()]));
        let list: Value = serde_json::from_slice(&slowly(&["get", "configmaps", "-o", "json"])).unwrap();
        assert_eq!(list["items"].as_array().unwrap().len(), 2);
    });
    cluster.ok(&["snapshot", "status", backup.to_str().unwrap()], "");
}

#[test]
fn large_write_to_a_silent_leader_does_not_hold_back_later_ones() {
    let cluster = Cluster::start(3);
    let leader = cluster.leader();
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    let create = |server: usize, name: &str| {
        let mut command = cluster.fairlead();
        command.args(["--insecure", "--server", &cluster.grpc(server), "--request-timeout=15s", "create", "-f", "-"]);
        run(&mut command, &large_object(name))
    };
    // Opens the connections on which the followers forward large writes.
    for follower in followers {
        assert!(create(follower, &format!("before-{follower}")).status.success());
    }

    cluster.servers[leader].as_ref().unwrap().signal(Signal::SIGSTOP);
    thread::scope(|scope| {
        for follower in followers {
            scope.spawn(move || create(follower, &format!("during-{follower}")));
        }
        let get = ["--insecure", "--server", &cluster.grpc(followers[0]), "get", "namespace", "default"];
        eventually("a new leader", || run(cluster.fairlead().args(get), "").status.success().then_some(()));
        for follower in followers {
            let output = create(follower, &format!("after-{follower}"));
            assert!(output.status.success(), "{}\n{}", text(&output.stderr), cluster.logs());
        }
    });
}
