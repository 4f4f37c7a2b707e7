//! Test hosts, implemented as network namespaces on one bridge. The bridge has its own namespace, `sw`, so the
//! machine's network is not affected.
//!
//! | Role | Names | Addresses |
//! | --- | --- | --- |
//! | Servers | `n1`, `n2`, … | from 10.77.0.11 |
//! | Agents | `a1`, `a2`, … | from 10.77.0.51 |
//! | Harness | `c0` | 10.77.0.90 |
//! | Address pool | | from 10.77.0.200 |
//!
//! Invariant: dropping [`Hosts`] deletes every namespace that it created, even after an error.

use anyhow::{Context as _, ensure};
use nix::sched::{CloneFlags, setns};
use std::fs::File;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

#[doc(hidden)]
pub use crate::compat::hosts::*;

/// Number of runs that this process has started. Keeps namespace names unique.
static RUN_COUNT: AtomicU32 = AtomicU32::new(0);

/// A host in the test network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Host {
    /// A server, numbered from 1.
    Server(u8),
    /// A node with an agent, numbered from 1.
    Agent(u8),
    /// The harness, which runs the clients, watchers and DNS resolvers.
    Client,
}

impl Host {
    /// Returns the host's name, such as `n1`, `a1` or `c0`.
    #[must_use]
    pub fn name(self) -> String {
        match self {
            Self::Server(number) => format!("n{number}"),
            Self::Agent(number) => format!("a{number}"),
            Self::Client => "c0".to_owned(),
        }
    }

    /// Returns the host's address on the bridge.
    #[must_use]
    pub fn address(self) -> Ipv4Addr {
        let last_octet = match self {
            Self::Server(number) => 10 + number,
            Self::Agent(number) => 50 + number,
            Self::Client => 90,
        };
        Ipv4Addr::new(10, 77, 0, last_octet)
    }

    /// Returns the host's MAC address, which ends with its IP address.
    #[must_use]
    pub fn mac(self) -> [u8; 6] {
        let [a, b, c, d] = self.address().octets();
        [2, 0, a, b, c, d]
    }

    /// Returns [`Host::mac`] in the form that `ip` and `nft` accept.
    #[must_use]
    pub fn mac_text(self) -> String {
        self.mac().map(|byte| format!("{byte:02x}")).join(":")
    }
}

/// The namespaces of one run.
pub struct Hosts {
    prefix: String,
    namespaces: Vec<String>,
}

/// Runs a command line such as `ip link …`, splitting it on whitespace.
fn run_command(command: &str) -> anyhow::Result<()> {
    let mut args = command.split_whitespace();
    let program = args.next().context("empty command")?;
    let output = Command::new(program).args(args).stdin(Stdio::null()).output();
    let output = output.with_context(|| command.to_owned())?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command}: {}", stderr.trim());
    Ok(())
}

impl Hosts {
    /// Creates an instance without namespaces, for hosts that run in a simulation.
    #[cfg(test)]
    pub const fn simulated() -> Self {
        Self { prefix: String::new(), namespaces: Vec::new() }
    }

    /// Creates the namespaces for the servers, the agents and the harness. Needs root.
    ///
    /// # Errors
    /// Fails if an `ip` command fails. The namespaces created so far are deleted.
    pub fn up(servers: u8, agents: u8) -> anyhow::Result<Self> {
        let mut hosts = Self {
            prefix: format!("{}{}", namespace_prefix(), RUN_COUNT.fetch_add(1, Ordering::Relaxed)),
            namespaces: Vec::new(),
        };
        hosts.create_namespace("sw")?;
        let switch = hosts.namespace("sw");
        run_command(&format!("ip -n {switch} link add br0 type bridge"))?;
        run_command(&format!("ip -n {switch} link set br0 up"))?;
        let all_hosts = (1..=servers).map(Host::Server).chain((1..=agents).map(Host::Agent)).chain([Host::Client]);
        for host in all_hosts {
            hosts.attach(host)?;
        }
        for agent in 1..=agents {
            hosts.prepare_node(agent, agents)?;
        }
        // The leader connects to a silent node's pods.
        for server in 1..=servers {
            hosts.add_pod_routes(Host::Server(server), agents)?;
        }
        Ok(hosts)
    }

    fn create_namespace(&mut self, name: &str) -> anyhow::Result<()> {
        let namespace = self.namespace(name);
        run_command(&format!("ip netns add {namespace}"))?;
        self.namespaces.push(namespace.clone());
        run_command(&format!("ip -n {namespace} link set lo up"))
    }

    fn attach(&mut self, host: Host) -> anyhow::Result<()> {
        let name = host.name();
        self.create_namespace(&name)?;
        let (switch, namespace) = (self.namespace("sw"), self.namespace(&name));
        run_command(&format!("ip link add {name} netns {switch} type veth peer name eth0 netns {namespace}"))?;
        run_command(&format!("ip -n {switch} link set {name} master br0 up"))?;
        run_command(&format!("ip -n {namespace} addr add {}/24 dev eth0", host.address()))?;
        run_command(&format!("ip -n {namespace} link set eth0 address {} up", host.mac_text()))
    }

    /// Adds routes to the pods on other hosts.
    fn add_pod_routes(&self, host: Host, agents: u8) -> anyhow::Result<()> {
        let namespace = self.namespace(&host.name());
        for other in (1..=agents).filter(|other| Host::Agent(*other) != host) {
            let via = Host::Agent(other).address();
            run_command(&format!("ip -n {namespace} route add 10.244.{other}.0/24 via {via}"))?;
        }
        Ok(())
    }

    /// Adds routes to the other nodes' pods, and a default route so that the node itself can connect to VIPs.
    fn prepare_node(&self, agent: u8, agents: u8) -> anyhow::Result<()> {
        let namespace = self.namespace(&Host::Agent(agent).name());
        self.add_pod_routes(Host::Agent(agent), agents)?;
        run_command(&format!("ip -n {namespace} route add default via {}", Host::Client.address()))?;
        // Connections to the node's own pod get random source ports, as with kube-proxy. At the workload's rate they collide
        // with sockets in TIME_WAIT, and a few time out even without any fault.
        let sysctls = "net.ipv4.ip_forward=1 net.ipv4.conf.all.rp_filter=0 net.ipv4.tcp_max_tw_buckets=0";
        run_command(&format!("ip netns exec {namespace} sysctl -qw {sysctls}"))
    }

    /// Deletes all namespaces and kills the processes in them. Idempotent.
    pub fn down(&self) {
        self.namespaces
            .iter()
            .rev()
            .filter(|namespace| namespace_exists(namespace))
            .for_each(|namespace| delete_namespace(namespace));
    }

    /// Returns the name of a host's namespace.
    #[must_use]
    pub fn namespace(&self, name: &str) -> String {
        format!("{}-{name}", self.prefix)
    }

    /// Returns a command that runs `program` on `host`.
    #[must_use]
    pub fn command(&self, host: Host, program: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace(&host.name()), program]).stdin(Stdio::null());
        command
    }

    /// Runs a command line on `host`, splitting it on whitespace, and waits for it to exit.
    ///
    /// # Errors
    /// Fails if the command fails. The error includes its standard error.
    pub fn exec(&self, host: Host, command: &str) -> anyhow::Result<()> {
        run_command(&format!("ip netns exec {} {command}", self.namespace(&host.name())))
    }

    /// Like [`Hosts::exec`], on the switch. Its bridge is `br0`, and each port has the name of its host.
    ///
    /// # Errors
    /// Fails if the command fails. The error includes its standard error.
    pub fn exec_on_switch(&self, command: &str) -> anyhow::Result<()> {
        run_command(&format!("ip netns exec {} {command}", self.namespace("sw")))
    }

    /// Moves the calling thread into a host's namespace. Threads that it spawns afterwards inherit the namespace.
    ///
    /// # Errors
    /// Fails if the namespace cannot be opened or entered.
    pub fn enter(&self, host: Host) -> anyhow::Result<()> {
        self.enter_namespace(&host.name())
    }

    /// Like [`Hosts::enter`], for the switch.
    pub(crate) fn enter_switch(&self) -> anyhow::Result<()> {
        self.enter_namespace("sw")
    }

    fn enter_namespace(&self, name: &str) -> anyhow::Result<()> {
        let path = format!("/run/netns/{}", self.namespace(name));
        let file = File::open(&path).with_context(|| path.clone())?;
        setns(file, CloneFlags::CLONE_NEWNET).with_context(|| format!("setns {path}"))
    }
}

/// Returns the address of a node's pod. Each replacement (generation) gets a new address; addresses repeat after 250.
#[must_use]
pub fn pod_address(agent: u8, generation: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 244, agent, 2 + generation % 250)
}

/// Number of addresses in the pool for LoadBalancer Services. It is small, so that they run out.
pub const POOL_SIZE: u8 = 4;

/// Returns an address of the pool, numbered from 0.
#[must_use]
pub fn pool_address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, 200 + number)
}

impl Drop for Hosts {
    fn drop(&mut self) {
        self.down();
    }
}

/// Returns the prefix of all namespace names of this process.
fn namespace_prefix() -> String {
    format!("flj{}r", std::process::id())
}

fn namespace_exists(namespace: &str) -> bool {
    Path::new("/run/netns").join(namespace).exists()
}

/// Kills the processes in a namespace, all of which this run started, and deletes it.
fn delete_namespace(namespace: &str) {
    if let Ok(pids) = Command::new("ip").args(["netns", "pids", namespace]).output() {
        for pid in String::from_utf8_lossy(&pids.stdout).split_whitespace() {
            if let Ok(pid) = pid.parse::<i32>().map(nix::unistd::Pid::from_raw)
                && pid != nix::unistd::getpid()
            {
                let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL);
            }
        }
    }
    let _ = run_command(&format!("ip netns del {namespace}"));
}

/// Deletes every namespace of this process. Used when the harness is interrupted during a run.
pub fn delete_all_namespaces() {
    let listing = Command::new("ip").args(["netns", "list"]).output().map(|output| output.stdout).unwrap_or_default();
    let prefix = namespace_prefix();
    let names = String::from_utf8_lossy(&listing).into_owned();
    let names = names.lines().filter_map(|line| line.split_whitespace().next());
    names.filter(|name| name.starts_with(&prefix)).for_each(delete_namespace);
}
