//! Tests servers whose disk hangs or is slow. A preloaded library blocks or delays `fdatasync` while a file exists.

use crate::common::{Cluster, eventually, run, service, text, write};
use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

const HANGING_SYNC_SOURCE: &str = r#"
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
int fdatasync(int fd) {
    while (access(getenv("HANG_FILE"), F_OK) == 0) usleep(20000);
    if (access(getenv("SLOW_FILE"), F_OK) == 0) sleep(5);
    return syscall(SYS_fdatasync, fd);
}
"#;

/// Returns the file that makes the disk of server `index` hang.
fn hang_file(cluster: &Cluster, index: usize) -> PathBuf {
    cluster.dir.path().join(format!("hang-{index}"))
}

/// Returns the file that makes every sync of every server take 5 s.
fn slow_file(cluster: &Cluster) -> PathBuf {
    cluster.dir.path().join("slow")
}

/// Starts servers with the shortest stall timeout, 5 s.
fn start(count: usize) -> Cluster {
    start_with(count, &["--election-timeout", "500ms"])
}

fn start_with(count: usize, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare(count);
    cluster.flags = flags.iter().copied().map(str::to_owned).collect();
    let (source, library) =
        (write(cluster.dir.path(), "hang.c", HANGING_SYNC_SOURCE), cluster.dir.path().join("hang.so"));
    assert!(Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&library).arg(source).status().unwrap().success());
    for index in 0..count {
        let env_vars = [
            ("LD_PRELOAD", library.clone()),
            ("HANG_FILE", hang_file(&cluster, index)),
            ("SLOW_FILE", slow_file(&cluster)),
        ];
        cluster.env_vars = env_vars.map(|(name, path)| (name.to_owned(), path.display().to_string())).to_vec();
        cluster.start_server(index);
    }
    cluster.wait_ready();
    cluster
}

fn http_get(cluster: &Cluster, index: usize, path: &str) -> String {
    let mut stream = std::net::TcpStream::connect(cluster.metrics(index)).unwrap();
    write!(stream, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

/// Hangs the disk of server `index`, and asserts that it takes itself out of service.
fn stall(cluster: &Cluster, index: usize) {
    std::fs::write(hang_file(cluster, index), "").unwrap();
    let alarm = format!("n{}'s disk has stalled", index + 1);
    let status =
        eventually(&alarm, || Some(cluster.status()).filter(|status| status["alarms"].to_string().contains(&alarm)));
    let member = &status["members"][index];
    assert!(member["leader"] != true && member["fsyncMicros"].as_u64().unwrap() >= 5_000_000, "{member}");
    assert_eq!(member["state"], "disk stalled");
    assert!(http_get(cluster, index, "/livez").contains(" 500 "));
    let readyz = http_get(cluster, index, "/readyz?verbose");
    assert!(readyz.contains(" 503 ") && readyz.contains("[-]storage failed"), "{readyz}");
    for args in [["get", "namespace", "default"], ["create", "namespace", "refused"]] {
        let mut command = cluster.fairlead();
        command.args(["--insecure", "--server", &cluster.grpc(index), "--request-timeout=2s"]).args(args);
        let output = run(&mut command, "");
        assert!(!output.status.success() && text(&output.stderr).contains("has stalled"), "{}", text(&output.stderr));
    }
}

fn resume(cluster: &Cluster, index: usize) {
    std::fs::remove_file(hang_file(cluster, index)).unwrap();
    eventually("the alarm clears", || cluster.status()["alarms"].as_array()?.is_empty().then_some(()));
    eventually("the server is ready", || http_get(cluster, index, "/readyz").contains(" 200 ").then_some(()));
    cluster.ok(&["apply", "-f", "-"], &service("after"));
}

#[test]
fn leader_with_a_hung_disk_is_replaced_and_fails_the_check() {
    let cluster = start(3);
    let hung = cluster.leader();
    stall(&cluster, hung);
    assert_ne!(cluster.leader(), hung);
    cluster.ok(&["apply", "-f", "-"], &service("meanwhile"));
    let both = [hung, (hung + 1) % 3].map(|index| cluster.grpc(index)).join(",");
    let status = text(&run(cluster.fairlead().args(["--insecure", "--server", &both, "status"]), "").stdout);
    assert!(status.contains(&format!("reported by n{}", (hung + 1) % 3 + 1)), "{status}");
    assert!(cluster.ok(&["member", "list"], "").contains("disk stalled"));
    let stale_read = ["--insecure", "--server", &cluster.grpc(hung), "--request-timeout=2s", "get", "svc", "--stale"];
    eventually("the server refuses stale reads, as others serve", || {
        text(&run(cluster.fairlead().args(stale_read), "").stderr).contains("has stalled").then_some(())
    });
    let check = cluster.run(&["check"], "");
    assert!(!check.status.success() && text(&check.stdout).contains("disk has stalled"), "{}", text(&check.stdout));
    resume(&cluster, hung);
}

#[test]
fn idle_single_server_notices_its_hung_disk_and_recovers() {
    let cluster = start(1);
    stall(&cluster, 0);
    resume(&cluster, 0);
}

#[test]
fn leader_stays_while_all_disks_are_slow() {
    /// This is twice the time for which a leader's writes may make no progress.
    const SLOW_FOR: Duration = Duration::from_secs(16);
    let cluster = start_with(3, &[]);
    std::fs::write(slow_file(&cluster), "").unwrap();
    let (until, mut states) = (Instant::now() + SLOW_FOR, BTreeSet::new());
    while Instant::now() < until {
        // The write times out, and leaves the followers an entry behind.
        cluster.run(&["--request-timeout=1s", "apply", "-f", "-"], &service("late"));
        let members = cluster.status()["members"].as_array().unwrap().clone();
        states.extend(members.iter().map(|member| member["state"].as_str().unwrap().to_owned()));
    }
    assert!(states.contains("slow disk"), "{states:?}");
    std::fs::remove_file(slow_file(&cluster)).unwrap();
    cluster.ok(&["apply", "-f", "-"], &service("after"));
    eventually("the slow time is forgotten", || {
        let is_well = |member: &serde_json::Value| {
            member["state"] == "serving" && member["fsyncMicros"].as_u64().unwrap() < 5_000_000
        };
        cluster.status()["members"].as_array()?.iter().all(is_well).then_some(())
    });
    for name in ["n1", "n2", "n3"] {
        let log = std::fs::read_to_string(cluster.dir.path().join(format!("{name}.log"))).unwrap();
        assert!(!log.contains("stepping down"), "{log}");
    }
}
