//! Tests servers whose disk hangs. A preloaded library blocks `fdatasync` while a file exists.

use crate::common::{Cluster, eventually, run, service, text, write};
use std::io::{Read as _, Write as _};
use std::path::PathBuf;
use std::process::Command;

const HANGING_SYNC_SOURCE: &str = r#"
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
int fdatasync(int fd) {
    while (access(getenv("HANG_FILE"), F_OK) == 0) usleep(20000);
    return syscall(SYS_fdatasync, fd);
}
"#;

/// Returns the file that makes the disk of server `index` hang.
fn hang_file(cluster: &Cluster, index: usize) -> PathBuf {
    cluster.dir.path().join(format!("hang-{index}"))
}

fn start(count: usize) -> Cluster {
    let mut cluster = Cluster::prepare(count);
    // This gives the shortest stall timeout, 5 s.
    cluster.flags = ["--election-timeout", "500ms"].map(str::to_owned).to_vec();
    let (source, library) =
        (write(cluster.dir.path(), "hang.c", HANGING_SYNC_SOURCE), cluster.dir.path().join("hang.so"));
    assert!(Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&library).arg(source).status().unwrap().success());
    for index in 0..count {
        let env_vars = [("LD_PRELOAD", library.clone()), ("HANG_FILE", hang_file(&cluster, index))];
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
