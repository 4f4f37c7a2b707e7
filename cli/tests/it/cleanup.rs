//! Tests that stopping an agent removes no rules, and that `agent cleanup` removes Fairlead's rules and nothing else.
//!
//! Both run as a non-root user with the capabilities of the systemd unit (`deploy/systemd`), against the real kernel in
//! a network namespace. Requires root, iproute2, iptables, nftables and setpriv (util-linux), and fails without them.

use crate::common::{FAIRLEAD, Process, eventually, free_port, install_for_other_users, run, service, text};
use nix::sys::signal::Signal;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::Duration;

/// The ID of an unprivileged user.
const USER: &str = "64321";
const CAPABILITIES: &str = "-all,+net_admin,+net_raw,+net_bind_service";

/// A network namespace with a server, third-party rules, and a directory that [`USER`] can read.
struct Host {
    netns: String,
    dir: tempfile::TempDir,
    program: PathBuf,
    server: String,
    _process: Process,
}

impl Host {
    fn start(name: &str) -> Self {
        assert!(nix::unistd::geteuid().is_root(), "creating a network namespace requires root; run `sudo make test`");
        let netns = format!("flcl{name}{}", std::process::id());
        let dir = tempfile::tempdir().unwrap();
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
        let program = install_for_other_users(dir.path());
        let state = dir.path().join("state");
        std::fs::create_dir(&state).unwrap();
        std::os::unix::fs::chown(&state, USER.parse().ok(), USER.parse().ok()).unwrap();
        let line = |line: &str| {
            let mut words = line.split(' ');
            let output = Command::new(words.next().unwrap()).args(words).output().unwrap();
            assert!(output.status.success(), "{line}: {}", text(&output.stderr));
        };
        line(&format!("ip netns add {netns}"));
        for foreign in [
            "ip link set lo up",
            "ip addr add 192.0.2.77/32 dev lo",
            "ip route add 203.0.113.0/24 dev lo",
            "nft add table ip foreign",
            "nft add chain ip foreign c { type nat hook prerouting priority -90 ; }",
            "nft add rule ip foreign c ip daddr 203.0.113.9 dnat to 203.0.113.10",
            "iptables -t nat -N FOREIGN",
            "iptables -t nat -A FOREIGN -d 203.0.113.7 -j RETURN",
            "iptables -t nat -A PREROUTING -j FOREIGN",
            "iptables -t filter -A INPUT -s 203.0.113.8 -j DROP",
            "iptables -t mangle -N FOREIGN",
            "ip6tables -t nat -N FOREIGN",
            "ip6tables -t filter -N FOREIGN",
            "ip6tables -t mangle -N FOREIGN",
        ] {
            line(&format!("ip netns exec {netns} {foreign}"));
        }
        let server = format!("127.0.0.1:{}", free_port());
        let mut command = Command::new("ip");
        command.args([
            "netns",
            "exec",
            &netns,
            FAIRLEAD,
            "--insecure",
            "server",
            "--name",
            "n1",
            "--listen-grpc",
            &server,
        ]);
        for face in ["peer", "https", "dns", "metrics"] {
            command.arg(format!("--listen-{face}")).arg(format!("127.0.0.1:{}", free_port()));
        }
        command.arg("--data-dir").arg(dir.path().join("server"));
        let process = Process::start(&mut command, dir.path().join("server.log"));
        let host = Self { netns, dir, program, server, _process: process };
        eventually("the server is ready", || host.client(&["get", "namespaces"], "").status.success().then_some(()));
        host
    }

    fn inside(&self, program: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.netns, program]);
        command
    }

    fn client(&self, args: &[&str], input: &str) -> Output {
        run(self.inside(FAIRLEAD).args(["--insecure", "--server", &self.server]).args(args), input)
    }

    /// Builds a `fairlead agent` command that runs as [`USER`].
    fn agent(&self, mode: &str, more: &[&str]) -> Command {
        let mut command = self.inside("setpriv");
        command.args(["--reuid", USER, "--regid", USER, "--clear-groups", "--no-new-privs"]);
        for set in ["--inh-caps", "--ambient-caps", "--bounding-set"] {
            command.args([set, CAPABILITIES]);
        }
        command.env("LD_LIBRARY_PATH", self.dir.path());
        command.arg(&self.program).args(["--insecure", "--server", &self.server, "agent", "--mode", mode]);
        command.args(["--node-name", "node1", "--node-ip", "192.0.2.77"]);
        command.arg("--state-dir").arg(self.dir.path().join("state")).args(more);
        command
    }

    /// Dumps the namespace's tables, rules, addresses, routes and links, whoever owns them.
    fn dump(&self) -> Vec<String> {
        let mut all = Vec::new();
        for line in [
            "nft list tables",
            "nft list table ip foreign",
            "iptables-save",
            "ip6tables-save",
            "ip -o address",
            "ip route show table all",
            "ip link",
        ] {
            let mut words = line.split(' ');
            let output = self.inside(words.next().unwrap()).args(words).output().unwrap();
            assert!(output.status.success(), "{line}: {}", text(&output.stderr));
            // Drop timestamps and counters, which change even when the rules do not.
            all.extend(text(&output.stdout).lines().filter(|line| !line.starts_with('#')).map(|line| {
                let line = line.split(" [").next().unwrap_or(line);
                line.to_owned()
            }));
        }
        all
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let _ = Command::new("ip").args(["netns", "del", &self.netns]).output();
    }
}

fn stopping_keeps_and_cleanup_removes(host: &Host, mode: &str) {
    let before = host.dump();
    let mut agent = Process::start(&mut host.agent(mode, &[]), host.dir.path().join(format!("{mode}.log")));
    // Wait for the node first: with no nodes, `--wait=programmed` succeeds trivially.
    eventually("the node is registered", || {
        text(&host.client(&["get", "nodes", "-o", "wide"], "").stdout).contains(mode).then_some(())
    });
    let applied = eventually("the rules are programmed", || {
        let said = host.client(&["apply", "--wait=programmed", "--timeout=20s", "-f", "-"], &service("web"));
        said.status.success().then(|| host.dump())
    });
    assert_ne!(applied, before, "{}", agent.output());
    let said = host.agent(mode, &["cleanup"]).output().unwrap();
    assert!(!said.status.success() && text(&said.stderr).contains("stop it first"), "{}", text(&said.stderr));
    assert_eq!(host.dump(), applied);

    agent.signal(Signal::SIGTERM);
    assert!(agent.wait(Duration::from_secs(20)).expect("the agent exits").success(), "{}", agent.output());
    assert_eq!(host.dump(), applied, "stopping the agent must not remove rules");

    for _ in 0..2 {
        let said = host.agent(mode, &["cleanup"]).output().unwrap();
        assert!(said.status.success(), "{}", text(&said.stderr));
        assert_eq!(host.dump(), before);
    }
}

#[test]
fn removes_rules_of_previous_prefix_and_iptables_backend() {
    let host = Host::start("f");
    let before = host.dump();
    let legacy = host.dir.path().join("legacy");
    std::fs::create_dir(&legacy).unwrap();
    std::fs::set_permissions(&legacy, std::fs::Permissions::from_mode(0o755)).unwrap();
    for program in ["iptables", "iptables-save", "iptables-restore", "ip6tables", "ip6tables-save", "ip6tables-restore"]
    {
        std::os::unix::fs::symlink("/usr/sbin/xtables-legacy-multi", legacy.join(program)).unwrap();
    }
    let ours = |program: &str, prefix: &str| {
        let saved = host.inside(program).output().unwrap();
        text(&saved.stdout).lines().filter(|line| line.starts_with(&format!(":{prefix}-"))).count()
    };
    let path = std::env::var("PATH").unwrap();
    let serve = |path: String, more: &[&str]| {
        let log = host.dir.path().join(format!("{}.log", more.len()));
        let mut command = host.agent("iptables", more);
        // Only root can use the default lock file. The package creates one for the agent's group.
        command.env("PATH", path).env("XTABLES_LOCKFILE", host.dir.path().join("state/xtables.lock"));
        let agent = Process::start(&mut command, log);
        // Wait for the node first: with no nodes, `--wait=programmed` succeeds trivially.
        eventually("the node is registered", || {
            text(&host.client(&["get", "nodes", "-o", "wide"], "").stdout).contains("iptables").then_some(())
        });
        eventually("the rules are programmed", || {
            let said = host.client(&["apply", "--wait=programmed", "--timeout=20s", "-f", "-"], &service("web"));
            said.status.success().then_some(())
        });
        agent
    };
    let stop = |mut agent: Process| {
        agent.signal(Signal::SIGTERM);
        assert!(agent.wait(Duration::from_secs(20)).expect("the agent exits").success(), "{}", agent.output());
    };
    stop(serve(format!("{}:{path}", legacy.display()), &[]));
    assert!(ours("iptables-legacy-save", "KUBE") > 3);
    let agent = serve(path.clone(), &[]);
    eventually("the legacy backend's chains are removed", || (ours("iptables-legacy-save", "KUBE") == 0).then_some(()));
    assert!(ours("iptables-save", "KUBE") > 3, "the active chains must remain");
    stop(agent);
    let agent = serve(path, &["--chain-prefix", "OTHER"]);
    eventually("the previous prefix's chains are removed", || (ours("iptables-save", "KUBE") == 0).then_some(()));
    assert!(ours("iptables-save", "OTHER") > 3, "the active chains must remain");
    stop(agent);
    let said = host.agent("iptables", &["--chain-prefix", "OTHER", "cleanup"]).output().unwrap();
    assert!(said.status.success(), "{}", text(&said.stderr));
    assert_eq!(host.dump(), before);
}

#[test]
fn stop_keeps_and_cleanup_removes_nftables_rules() {
    stopping_keeps_and_cleanup_removes(&Host::start("n"), "nftables");
}

#[test]
fn stop_keeps_and_cleanup_removes_iptables_rules() {
    stopping_keeps_and_cleanup_removes(&Host::start("i"), "iptables");
}

/// The error also applies to root, for example in a container that lacks the capability.
#[test]
fn reports_missing_net_admin_capability() {
    for mode in ["nftables", "iptables", "ipvs"] {
        let mut command = Command::new("setpriv");
        command.args(["--bounding-set", "-net_admin", FAIRLEAD, "--insecure", "--server", "127.0.0.1:9", "agent"]);
        let said = command.args(["--mode", mode, "--node-ip", "192.0.2.1"]).output().unwrap();
        assert!(text(&said.stderr).contains("CAP_NET_ADMIN"), "{mode}: {}", text(&said.stderr));
    }
}
