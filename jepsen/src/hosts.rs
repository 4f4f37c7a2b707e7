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

use fairlead_testkit::namespace::{self, Namespaces, run_line};
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::hosts::*;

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
    namespaces: Namespaces,
}

impl Hosts {
    /// Creates an instance without namespaces, for hosts that run in a simulation.
    #[cfg(test)]
    pub fn simulated() -> Self {
        Self { namespaces: Namespaces::new("") }
    }

    /// Creates the namespaces for the servers, the agents and the harness. Needs root.
    ///
    /// # Errors
    /// Fails if an `ip` command fails. The namespaces created so far are deleted.
    pub fn up(servers: u8, agents: u8) -> anyhow::Result<Self> {
        let hosts = Self { namespaces: Namespaces::new("") };
        hosts.namespaces.add("sw")?;
        let switch = hosts.namespace("sw");
        run_line(&format!("ip -n {switch} link add br0 type bridge"))?;
        run_line(&format!("ip -n {switch} link set br0 up"))?;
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

    fn attach(&self, host: Host) -> anyhow::Result<()> {
        let name = host.name();
        self.namespaces.add(&name)?;
        let (switch, namespace) = (self.namespace("sw"), self.namespace(&name));
        run_line(&format!("ip link add {name} netns {switch} type veth peer name eth0 netns {namespace}"))?;
        run_line(&format!("ip -n {switch} link set {name} master br0 up"))?;
        run_line(&format!("ip -n {namespace} addr add {}/24 dev eth0", host.address()))?;
        self.exec(host, &format!("ip link set eth0 address {} up", host.mac_text()))
    }

    /// Adds routes to the pods on other hosts.
    fn add_pod_routes(&self, host: Host, agents: u8) -> anyhow::Result<()> {
        let namespace = self.namespace(&host.name());
        for other in (1..=agents).filter(|other| Host::Agent(*other) != host) {
            let via = Host::Agent(other).address();
            run_line(&format!("ip -n {namespace} route add 10.244.{other}.0/24 via {via}"))?;
        }
        Ok(())
    }

    /// Adds routes to the other nodes' pods, and a default route so that the node itself can connect to VIPs.
    fn prepare_node(&self, agent: u8, agents: u8) -> anyhow::Result<()> {
        let namespace = self.namespace(&Host::Agent(agent).name());
        self.add_pod_routes(Host::Agent(agent), agents)?;
        run_line(&format!("ip -n {namespace} route add default via {}", Host::Client.address()))?;
        // Connections to the node's own pod get random source ports, as with kube-proxy. At the workload's rate they collide
        // with sockets in TIME_WAIT, and a few time out even without any fault.
        let sysctls = "net.ipv4.ip_forward=1 net.ipv4.conf.all.rp_filter=0 net.ipv4.tcp_max_tw_buckets=0";
        self.exec(Host::Agent(agent), &format!("sysctl -qw {sysctls}"))
    }

    /// Deletes all namespaces and kills the processes in them. Idempotent.
    pub fn down(&self) {
        self.namespaces.delete();
    }

    /// Returns the name of a host's namespace.
    #[must_use]
    pub fn namespace(&self, name: &str) -> String {
        self.namespaces.name(name)
    }

    /// Returns a command that runs `program` on `host`.
    #[must_use]
    pub fn command(&self, host: Host, program: &str) -> Command {
        let mut command = self.namespaces.command(&host.name(), program);
        command.stdin(Stdio::null());
        command
    }

    /// Runs a command line on `host`, splitting it on whitespace, and waits for it to exit.
    ///
    /// # Errors
    /// Fails if the command fails. The error includes its standard error.
    pub fn exec(&self, host: Host, command: &str) -> anyhow::Result<()> {
        Ok(self.namespaces.run(&host.name(), command).map(drop)?)
    }

    /// Like [`Hosts::exec`], on the switch. Its bridge is `br0`, and each port has the name of its host.
    ///
    /// # Errors
    /// Fails if the command fails. The error includes its standard error.
    pub fn exec_on_switch(&self, command: &str) -> anyhow::Result<()> {
        Ok(self.namespaces.run("sw", command).map(drop)?)
    }

    /// Moves the calling thread into a host's namespace. Threads that it spawns afterwards inherit the namespace.
    ///
    /// # Errors
    /// Fails if the namespace cannot be opened or entered.
    pub fn enter(&self, host: Host) -> anyhow::Result<()> {
        Ok(self.namespaces.enter(&host.name())?)
    }

    /// Like [`Hosts::enter`], for the switch.
    pub(crate) fn enter_switch(&self) -> anyhow::Result<()> {
        Ok(self.namespaces.enter("sw")?)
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

/// Deletes every namespace of this process. Used when the harness is interrupted during a run.
pub fn delete_all_namespaces() {
    namespace::delete_all();
}
