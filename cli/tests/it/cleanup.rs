//! Tests that stopping an agent removes no rules, and that `agent cleanup` removes Fairlead's rules and nothing else.
//!
//! Both run as a non-root user with the capabilities of the systemd unit (`deploy/systemd`), against the real kernel in
//! a network namespace. Requires root, iproute2, iptables, nftables and setpriv (util-linux), and fails without them.

use crate::common::{FAIRLEAD, Process, eventually, free_port, install_for_other_users, run, service, text};
use fairlead_testkit::namespace::Namespaces;
use nix::sys::signal::Signal;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::Duration;

/// The ID of an unprivileged user.
const USER: &str = "64321";
const HOST: &str = "host";
const CAPABILITIES: &str = "-all,+net_admin,+net_raw,+net_bind_service";

/// A network namespace with a server, third-party rules, and a directory that [`USER`] can read.
struct Host {
    namespaces: Namespaces,
    dir: tempfile::TempDir,
    program: PathBuf,
    server: String,
    _process: Process,
}

impl Host {
    fn start(name: &str) -> Self {
        let namespaces = Namespaces::new(name);
        namespaces.add(HOST).unwrap();
        let netns = namespaces.name(HOST);
        let dir = tempfile::tempdir().unwrap();
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
        let program = install_for_other_users(dir.path());
        let state = dir.path().join("state");
        std::fs::create_dir(&state).unwrap();
        std::os::unix::fs::chown(&state, USER.parse().ok(), USER.parse().ok()).unwrap();
        for foreign in [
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
            namespaces.run(HOST, foreign).unwrap();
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
        for listener in ["peer", "https", "dns", "metrics"] {
            command.arg(format!("--listen-{listener}")).arg(format!("127.0.0.1:{}", free_port()));
        }
        command.arg("--data-dir").arg(dir.path().join("server"));
        let process = Process::start(&mut command, dir.path().join("server.log"));
        let host = Self { namespaces, dir, program, server, _process: process };
        eventually("the server is ready", || {
            host.run_client(&["get", "namespaces"], "").status.success().then_some(())
        });
        host
    }

    fn command_in_netns(&self, program: &str) -> Command {
        self.namespaces.command(HOST, program)
    }

    fn run_client(&self, args: &[&str], input: &str) -> Output {
        run(self.command_in_netns(FAIRLEAD).args(["--insecure", "--server", &self.server]).args(args), input)
    }

    /// Builds a `fairlead agent` command that runs as [`USER`].
    fn agent_command(&self, mode: &str, extra_args: &[&str]) -> Command {
        let mut command = self.command_in_netns("setpriv");
        command.args(["--reuid", USER, "--regid", USER, "--clear-groups", "--no-new-privs"]);
        for set in ["--inh-caps", "--ambient-caps", "--bounding-set"] {
            command.args([set, CAPABILITIES]);
        }
        command.env("LD_LIBRARY_PATH", self.dir.path());
        command.arg(&self.program).args(["--insecure", "--server", &self.server, "agent", "--mode", mode]);
        command.args(["--node-name", "node1", "--node-ip", "192.0.2.77", "--dns-upstream", "none"]);
        command.arg("--state-dir").arg(self.dir.path().join("state")).args(extra_args);
        command
    }

    /// Dumps the namespace's tables, rules, addresses, routes and links, including those of other programs.
    fn dump(&self) -> Vec<String> {
        let mut lines = Vec::new();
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
            let output = self.command_in_netns(words.next().unwrap()).args(words).output().unwrap();
            assert!(output.status.success(), "{line}: {}", text(&output.stderr));
            // Drop timestamps and counters, which change even when the rules do not.
            lines.extend(text(&output.stdout).lines().filter(|line| !line.starts_with('#')).map(|line| {
                let line = line.split(" [").next().unwrap_or(line);
                line.to_owned()
            }));
        }
        lines
    }
}

fn assert_stop_keeps_and_cleanup_removes_rules(host: &Host, mode: &str) {
    let before = host.dump();
    let mut agent = Process::start(&mut host.agent_command(mode, &[]), host.dir.path().join(format!("{mode}.log")));
    // Wait for the node first: with no nodes, `--wait=programmed` succeeds trivially.
    eventually("the node is registered", || {
        text(&host.run_client(&["get", "nodes", "-o", "wide"], "").stdout).contains(mode).then_some(())
    });
    eventually("the rules are programmed", || {
        let output = host.run_client(&["apply", "--wait=programmed", "--timeout=20s", "-f", "-"], &service("web"));
        output.status.success().then_some(())
    });
    // This table is not part of the data plane, so the agent's acknowledgement does not wait for it.
    eventually("the shared table", || host.dump().iter().any(|line| line.contains("fairlead-outlier")).then_some(()));
    let applied = host.dump();
    assert_ne!(applied, before, "{}", agent.output());
    for name in ["lo:fairlead", "fairlead-dns"] {
        assert!(applied.iter().any(|line| line.to_lowercase().contains(name)), "{name} is missing: {applied:#?}");
    }
    let output = host.agent_command(mode, &["cleanup"]).output().unwrap();
    assert!(!output.status.success() && text(&output.stderr).contains("stop it first"), "{}", text(&output.stderr));
    assert_eq!(host.dump(), applied);

    agent.signal(Signal::SIGTERM);
    assert!(agent.wait(Duration::from_secs(20)).expect("the agent exits").success(), "{}", agent.output());
    assert_eq!(host.dump(), applied, "stopping the agent must not remove rules");

    for _ in 0..2 {
        let output = host.agent_command(mode, &["cleanup"]).output().unwrap();
        assert!(output.status.success(), "{}", text(&output.stderr));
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
    let count_chains = |program: &str, prefix: &str| {
        let saved = host.command_in_netns(program).output().unwrap();
        text(&saved.stdout).lines().filter(|line| line.starts_with(&format!(":{prefix}-"))).count()
    };
    let path = std::env::var("PATH").unwrap();
    let start_agent = |path: String, extra_args: &[&str]| {
        let log = host.dir.path().join(format!("{}.log", extra_args.len()));
        let mut command = host.agent_command("iptables", extra_args);
        // Only root can use the default lock file. The package creates one for the agent's group.
        command.env("PATH", path).env("XTABLES_LOCKFILE", host.dir.path().join("state/xtables.lock"));
        let agent = Process::start(&mut command, log);
        // Wait for the node first: with no nodes, `--wait=programmed` succeeds trivially.
        eventually("the node is registered", || {
            text(&host.run_client(&["get", "nodes", "-o", "wide"], "").stdout).contains("iptables").then_some(())
        });
        eventually("the rules are programmed", || {
            let output = host.run_client(&["apply", "--wait=programmed", "--timeout=20s", "-f", "-"], &service("web"));
            output.status.success().then_some(())
        });
        agent
    };
    let stop = |mut agent: Process| {
        agent.signal(Signal::SIGTERM);
        assert!(agent.wait(Duration::from_secs(20)).expect("the agent exits").success(), "{}", agent.output());
    };
    stop(start_agent(format!("{}:{path}", legacy.display()), &[]));
    assert!(count_chains("iptables-legacy-save", "KUBE") > 3);
    let agent = start_agent(path.clone(), &[]);
    eventually("the legacy backend's chains are removed", || {
        (count_chains("iptables-legacy-save", "KUBE") == 0).then_some(())
    });
    assert!(count_chains("iptables-save", "KUBE") > 3, "the active chains must remain");
    assert_eq!(count_chains("iptables-legacy-save", "FAIRLEAD"), 0, "the DNS chain must move too");
    stop(agent);
    let agent = start_agent(path, &["--chain-prefix", "OTHER"]);
    eventually("the previous prefix's chains are removed", || {
        (count_chains("iptables-save", "KUBE") == 0).then_some(())
    });
    assert!(count_chains("iptables-save", "OTHER") > 3, "the active chains must remain");
    stop(agent);
    let output = host.agent_command("iptables", &["--chain-prefix", "OTHER", "cleanup"]).output().unwrap();
    assert!(output.status.success(), "{}", text(&output.stderr));
    assert_eq!(host.dump(), before);
}

#[test]
fn stop_keeps_and_cleanup_removes_nftables_rules() {
    assert_stop_keeps_and_cleanup_removes_rules(&Host::start("n"), "nftables");
}

#[test]
fn stop_keeps_and_cleanup_removes_iptables_rules() {
    assert_stop_keeps_and_cleanup_removes_rules(&Host::start("i"), "iptables");
}

/// The error also applies to root, for example in a container that lacks the capability.
#[test]
fn reports_missing_net_admin_capability() {
    for mode in ["nftables", "iptables", "ipvs"] {
        let mut command = Command::new("setpriv");
        command.args(["--bounding-set", "-net_admin", FAIRLEAD, "--insecure", "--server", "127.0.0.1:9", "agent"]);
        let state_dir = tempfile::tempdir().unwrap();
        command.arg("--state-dir").arg(state_dir.path());
        let output = command.args(["--mode", mode, "--node-ip", "192.0.2.1"]).output().unwrap();
        assert!(text(&output.stderr).contains("CAP_NET_ADMIN"), "{mode}: {}", text(&output.stderr));
    }
}
