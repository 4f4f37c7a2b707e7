//! Runs `python/session.py` and `python/every_kind.py`, which use the unmodified Kubernetes Python client from PyPI,
//! against a server with TLS and an agent.
//!
//! `deploy/build/python-client.sh` fetches the client, which needs network access the first time.

use crate::common::{Cluster, Process, run, text, write};
use crate::conformance::ConformanceResults;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// Returns the path of a Python interpreter that has the Kubernetes and gRPC clients, installing them if necessary.
pub fn python() -> PathBuf {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/build/python-client.sh");
    let output = Command::new(script).output().unwrap();
    assert!(output.status.success(), "failed to fetch the Python client: {}", text(&output.stderr));
    PathBuf::from(text(&output.stdout).trim())
}

/// The Python process, which is killed on drop.
struct Session(Child);

impl Drop for Session {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn python_client_behaves_as_with_kubernetes() {
    let python = python();
    let mut cluster = Cluster::start_secure(1, &[]);
    let (admin, bob) = cluster.kubeconfigs("team");
    let _agent = cluster.start_agent("a1");
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/python/session.py");
    let stderr_log = cluster.dir.path().join("session.log");
    let mut command = Command::new("timeout");
    command.arg("300").arg(python).arg("-B").arg(script).arg(admin).arg(bob).env("HOME", cluster.dir.path());
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(std::fs::File::create(&stderr_log).unwrap());
    let mut session = Session(command.spawn().unwrap());
    let (mut stdin, lines) = (session.0.stdin.take().unwrap(), BufReader::new(session.0.stdout.take().unwrap()));
    let (mut results, mut backup) = (ConformanceResults::default(), PathBuf::new());
    for line in lines.lines() {
        let line = line.unwrap();
        eprintln!("{line}");
        match line.split_once(": ") {
            Some(("ask", "restart")) => {
                cluster.servers[0].as_mut().unwrap().kill_9();
                cluster.start_server(0);
                cluster.wait_ready();
            }
            Some(("ask", "backup")) => backup = cluster.backup(),
            Some(("ask", "restore")) => cluster.restore(&backup),
            Some((row, outcome)) => match outcome.strip_prefix("differs: ") {
                Some(difference) => results.record_difference(row, difference),
                None => results.record_works(row),
            },
            None => panic!("{line}"),
        }
        if line.starts_with("ask: ") {
            writeln!(stdin, "done").unwrap();
        }
    }
    let exit_status = session.0.wait().unwrap();
    assert!(exit_status.success(), "{}\n{}", std::fs::read_to_string(stderr_log).unwrap(), cluster.logs());
    assert!(!cluster.servers[0].as_ref().unwrap().output().contains("panicked"));
    results.check_or_update("python");
}

#[test]
fn python_client_decodes_every_kind() {
    let python = python();
    let cluster = Cluster::start_secure(1, &[]);
    let (admin, _) = cluster.kubeconfigs("default");
    let (dir, workloads) = (cluster.dir.path(), cluster.dir.path().join("workloads"));
    std::fs::create_dir(&workloads).unwrap();
    let workload = "apiVersion: fairlead.io/v1\nkind: Workload\nname: web\nlabels: {app: web}\nports: [{port: 80}]\n";
    write(&workloads, "web.yaml", workload);
    let mut agent = cluster.fairlead();
    agent.args(["--server", &cluster.grpc(0), "agent", "--mode", "dry-run", "--node-ip", "127.0.0.1"]);
    agent.args(["--node-name", "a1", "--container-socket", "off", "--systemd", "off"]);
    agent.arg("--state-dir").arg(dir.join("a1")).arg("--workloads-dir").arg(&workloads);
    agent.env("FAIRLEAD_TOKEN", cluster.ok(&["token", "create"], "").trim()).env("FAIRLEAD_DNS_UPSTREAM", "none");
    let agent = Process::start(&mut agent, dir.join("a1.log"));

    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
    let mut command = Command::new("timeout");
    command.arg("300").arg(python).arg("-B").arg(tests.join("python/every_kind.py")).arg(admin);
    let output = run(command.env("HOME", dir).env("PYTHONPATH", tests.join("../..")), "");
    assert!(output.status.success(), "{}\n{}-- agent\n{}", text(&output.stderr), cluster.logs(), agent.output());
}
