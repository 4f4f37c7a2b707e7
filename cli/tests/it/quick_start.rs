//! Tests a new user's first commands, with default flags. Each test has its own network namespace and home directory,
//! and requires root.

use crate::common::{Cluster, FAIRLEAD, Process, eventually, install_for_other_users, run, text, write};
use fairlead_testkit::net::sh;
use fairlead_testkit::read_project_file;
use nix::sys::signal::Signal;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// A shell with `fairlead` on its path and no configuration.
struct Shell {
    home: tempfile::TempDir,
}

impl Shell {
    /// Moves the test's thread, and so every process that it starts, into a new network namespace.
    fn new() -> Self {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("creating a network namespace requires root");
        sh("ip link set lo up");
        Self { home: tempfile::tempdir().unwrap() }
    }

    fn command(&self, script: &str) -> Command {
        let path = format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", Path::new(FAIRLEAD).parent().unwrap().display());
        let mut command = Command::new("bash");
        command.args(["-e", "-c", script]).current_dir(&self.home);
        command.env_clear().env("PATH", path).env("HOME", self.home.path());
        command
    }

    fn ok(&self, script: &str) -> String {
        let output = run(&mut self.command(script), "");
        assert!(output.status.success(), "{script}\n{}{}", text(&output.stdout), text(&output.stderr));
        text(&output.stdout)
    }

    fn error(&self, script: &str) -> String {
        let output = run(&mut self.command(script), "");
        assert_eq!(output.status.code(), Some(1), "{script}\n{}{}", text(&output.stdout), text(&output.stderr));
        text(&output.stderr)
    }

    /// Starts a command as if in another terminal.
    fn start(&self, line: &str) -> Terminal {
        let log = tempfile::NamedTempFile::new_in(&self.home).unwrap().keep().unwrap().1;
        Terminal(Process::start(&mut self.command(&format!("exec {line}")), log))
    }

    fn start_dev(&self, line: &str) -> Terminal {
        let dev = self.start(line);
        eventually("fairlead dev to be ready", || {
            assert!(!dev.0.output().contains("error:"), "{}", dev.0.output());
            dev.0.output().contains("--config is optional").then_some(())
        });
        dev
    }
}

/// A process that gets Ctrl-C when the test ends, so that it cleans up after a failure too.
struct Terminal(Process);

impl Drop for Terminal {
    fn drop(&mut self) {
        if self.0.wait(Duration::from_millis(1)).is_none() {
            self.0.signal(Signal::SIGINT);
            self.0.wait(Duration::from_secs(20));
        }
    }
}

#[test]
fn walkthrough_reaches_process_by_address_and_name() {
    let page = read_project_file("docs/first-service.md");
    let section = page.split_once("## Create a Service\n").unwrap().1.split("\n## ").next().unwrap();
    let blocks: Vec<&str> = section.split("```sh\n").skip(1).map(|rest| rest.split("```").next().unwrap()).collect();
    let [dev, process, requests] = blocks[..] else { panic!("one block for each terminal: {blocks:?}") };
    let resolver = std::fs::read("/etc/resolv.conf").unwrap();

    let shell = Shell::new();
    write(shell.home.path(), "index.html", "served by the reader's process\n");
    let _dev = shell.start_dev(dev);
    let _process = shell.start(process);
    let output = shell.ok(requests);
    assert!(requests.contains("http://10.96.0.80/") && requests.contains("curl -s http://web/"));
    assert_eq!(output.matches("served by the reader's process").count(), 2, "{output}");
    assert!(output.lines().any(|line| line.starts_with("web ") && line.contains("10.96.0.80")), "{output}");

    assert!(shell.ok("fairlead dev exec curl -sf http://echo/").starts_with("echo: GET /"));
    assert_eq!(shell.ok("fairlead dev exec dig +short +tcp +search web"), "10.96.0.80\n");
    assert_eq!(run(&mut shell.command("fairlead dev exec sh -c 'exit 7'"), "").status.code(), Some(7));
    assert!(shell.error("fairlead --config other.yaml dev exec true").contains("neither --config"));
    assert!(shell.error("fairlead dev exec no-such-program").contains("cannot run no-such-program"));
    assert_eq!(std::fs::read("/etc/resolv.conf").unwrap(), resolver, "the host's resolver must not change");
}

#[test]
fn commands_use_running_dev_only_when_unconfigured() {
    let shell = Shell::new();
    assert!(shell.error("fairlead dev exec true").contains("is not running"));
    let mut dev = shell.start_dev("fairlead dev --mode dry-run --data-dir other --listen-grpc 127.0.0.1:7500");
    assert!(shell.ok("fairlead get svc").contains("echo"));
    assert!(shell.ok("fairlead -n default get pods").contains("echo"));
    assert!(shell.error("fairlead dev exec true").contains("no network namespace of its own"));

    write(shell.home.path(), "empty.yaml", "");
    for configured in [
        "fairlead --server 127.0.0.1:7500 get svc",
        "fairlead --config empty.yaml get svc",
        "FAIRLEAD_CONFIG=empty.yaml fairlead get svc",
    ] {
        assert!(shell.error(configured).contains("--insecure"), "{configured} must not use plaintext");
    }
    assert!(shell.error("fairlead --context prod get svc").contains("does not exist"));

    dev.0.kill_9();
    assert!(shell.error("fairlead get svc").contains("no cluster is set up"), "a killed instance must not be used");
}

#[test]
fn dev_restarts_on_existing_data_in_any_mode() {
    let shell = Shell::new();
    for line in ["fairlead dev --mode dry-run", "fairlead dev --mode dry-run", "fairlead dev"] {
        let _dev = shell.start_dev(line);
        assert!(shell.ok("fairlead get pods").contains("echo"), "{line}");
    }
}

#[test]
fn user_discovers_only_own_or_root_dev_instance() {
    let shell = Shell::new();
    install_for_other_users(shell.home.path());
    shell.ok("chmod a+rwx .");
    let as_user = |uid: u32, script: &str| {
        let mut command = shell.command(script);
        command.uid(uid).gid(uid).env("LD_LIBRARY_PATH", shell.home.path());
        command
    };
    let lists_echo = |uid: u32| text(&run(&mut as_user(uid, "./fairlead get svc"), "").stdout).contains("echo");

    let log = shell.home.path().join("user.log");
    let user_dev = Terminal(Process::start(&mut as_user(60_001, "exec ./fairlead dev --data-dir user"), log));
    eventually("the user's own instance", || lists_echo(60_001).then_some(()));
    assert!(!lists_echo(60_002) && !lists_echo(0));
    drop(user_dev);

    let _root_dev = shell.start_dev("fairlead dev --mode dry-run");
    assert!(lists_echo(60_002));
}

#[test]
fn daemons_start_with_client_config_in_environment() {
    let shell = Shell::new();
    let mut cluster = Cluster::prepare_secure(1, &[]);
    let admin = cluster.admin.clone().unwrap().display().to_string();
    cluster.env_vars = vec![("FAIRLEAD_CONFIG".into(), admin.clone())];
    cluster.start_all();
    let token = shell.ok(&format!("FAIRLEAD_CONFIG={admin} fairlead token create"));
    write(shell.home.path(), "agent.toml", "node-name = \"from-toml\"\n");
    let agent = format!("fairlead --server {} agent --mode dry-run --node-ip 127.0.0.1", cluster.grpc(0));
    for (config, flags, node) in [
        (admin.as_str(), "--node-name exported", "exported"),
        // As after `export FAIRLEAD_CONFIG=admin.yaml` and `cd`.
        ("admin.yaml", "--node-name moved", "moved"),
        ("agent.toml", "", "from-toml"),
    ] {
        let variables = format!("FAIRLEAD_CONFIG={config} FAIRLEAD_TOKEN={}", token.trim());
        let running = shell.start(&format!("env {variables} {agent} --state-dir {node} {flags}"));
        eventually(node, || {
            assert!(!running.0.output().contains("error:"), "{}", running.0.output());
            cluster.run(&["get", "node", node], "").status.success().then_some(())
        });
    }

    write(shell.home.path(), "typo.toml", "no-such-key = 1\n");
    for daemon in ["server", "agent"] {
        for (line, expected) in [
            (format!("FAIRLEAD_CONFIG=typo.toml fairlead {daemon}"), "no-such-key"),
            (format!("FAIRLEAD_CONFIG=missing.toml fairlead {daemon}"), "missing.toml"),
            (format!("FAIRLEAD_CONFIG={admin} fairlead --config {admin} {daemon}"), "is not valid"),
            (format!("FAIRLEAD_CONFIG={admin} fairlead {daemon} --config {admin}"), "is not valid"),
        ] {
            assert!(shell.error(&format!("timeout 20 env {line}")).contains(expected), "{line}");
        }
    }
}
