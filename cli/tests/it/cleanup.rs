//! What an agent leaves and what it takes away: stopping removes nothing, `agent cleanup` removes what is ours and nothing else.
//! Both as a user who isn't root, with the capabilities of the unit (deploy/systemd). Real kernel, in a network namespace.
//! Needs root, iproute2, iptables, nftables and setpriv (util-linux); without them it fails, it never skips.

use crate::common::{FAIRLEAD, Process, eventually, free_port, install_for_other_users, run, service, text};
use nix::sys::signal::Signal;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::Duration;

/// Somebody without any right of his own.
const USER: &str = "64321";
const CAPABILITIES: &str = "-all,+net_admin,+net_raw,+net_bind_service";

/// A network namespace with a server, other people's rules, and a place that the user may read.
struct Host {
    netns: String,
    dir: tempfile::TempDir,
    program: PathBuf,
    server: String,
    _process: Process,
}

impl Host {
    fn start(name: &str) -> Self {
        assert!(nix::unistd::geteuid().is_root(), "a network namespace needs root: sudo make test");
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
        eventually("a server", || host.client(&["get", "namespaces"], "").status.success().then_some(()));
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

    /// `fairlead agent …`, as the user.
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

    /// All that could be ours or somebody else's.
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
            // Times and counters are no rules.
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
    // While there is no node, all nodes have it.
    eventually("the node", || {
        text(&host.client(&["get", "nodes", "-o", "wide"], "").stdout).contains(mode).then_some(())
    });
    let applied = eventually("rules", || {
        let said = host.client(&["apply", "--wait=programmed", "--timeout=20s", "-f", "-"], &service("web"));
        said.status.success().then(|| host.dump())
    });
    assert_ne!(applied, before, "{}", agent.output());
    let said = host.agent(mode, &["cleanup"]).output().unwrap();
    assert!(!said.status.success() && text(&said.stderr).contains("stop it first"), "{}", text(&said.stderr));
    assert_eq!(host.dump(), applied);

    agent.signal(Signal::SIGTERM);
    assert!(agent.wait(Duration::from_secs(20)).expect("it ends").success(), "{}", agent.output());
    assert_eq!(host.dump(), applied, "stopping removes nothing");

    for _ in 0..2 {
        let said = host.agent(mode, &["cleanup"]).output().unwrap();
        assert!(said.status.success(), "{}", text(&said.stderr));
        assert_eq!(host.dump(), before);
    }
}

#[test]
fn rules_of_a_former_prefix_and_of_the_other_iptables_go() {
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
        // Root's is for root; the package makes one for the agent's group.
        command.env("PATH", path).env("XTABLES_LOCKFILE", host.dir.path().join("state/xtables.lock"));
        let agent = Process::start(&mut command, log);
        // While there is no node, all nodes have it.
        eventually("the node", || {
            text(&host.client(&["get", "nodes", "-o", "wide"], "").stdout).contains("iptables").then_some(())
        });
        eventually("rules", || {
            let said = host.client(&["apply", "--wait=programmed", "--timeout=20s", "-f", "-"], &service("web"));
            said.status.success().then_some(())
        });
        agent
    };
    let stop = |mut agent: Process| {
        agent.signal(Signal::SIGTERM);
        assert!(agent.wait(Duration::from_secs(20)).expect("it ends").success(), "{}", agent.output());
    };
    stop(serve(format!("{}:{path}", legacy.display()), &[]));
    assert!(ours("iptables-legacy-save", "KUBE") > 3);
    let agent = serve(path.clone(), &[]);
    eventually("the other iptables is swept", || (ours("iptables-legacy-save", "KUBE") == 0).then_some(()));
    assert!(ours("iptables-save", "KUBE") > 3, "what serves stays");
    stop(agent);
    let agent = serve(path, &["--chain-prefix", "OTHER"]);
    eventually("the former prefix is swept", || (ours("iptables-save", "KUBE") == 0).then_some(()));
    assert!(ours("iptables-save", "OTHER") > 3, "what serves stays");
    stop(agent);
    let said = host.agent("iptables", &["--chain-prefix", "OTHER", "cleanup"]).output().unwrap();
    assert!(said.status.success(), "{}", text(&said.stderr));
    assert_eq!(host.dump(), before);
}

#[test]
fn stopping_keeps_and_cleanup_removes_nftables() {
    stopping_keeps_and_cleanup_removes(&Host::start("n"), "nftables");
}

#[test]
fn stopping_keeps_and_cleanup_removes_iptables() {
    stopping_keeps_and_cleanup_removes(&Host::start("i"), "iptables");
}

/// Root in a container that lacks the capability is told so, too.
#[test]
fn without_the_capability_it_says_what_is_missing() {
    for mode in ["nftables", "iptables", "ipvs"] {
        let mut command = Command::new("setpriv");
        command.args(["--bounding-set", "-net_admin", FAIRLEAD, "--insecure", "--server", "127.0.0.1:9", "agent"]);
        let said = command.args(["--mode", mode, "--node-ip", "192.0.2.1"]).output().unwrap();
        assert!(text(&said.stderr).contains("CAP_NET_ADMIN"), "{mode}: {}", text(&said.stderr));
    }
}
