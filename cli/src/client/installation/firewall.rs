//! Finds who needs one of this host's ports and is kept from it by the firewall, and the rules that admit only them.

use super::HostArgs;
use super::installed::Installed;
use super::layout::{GRPC_PORT, HTTPS_PORT, PEER_PORT};
use super::opening::Opening;
use super::plan::Plan;
use super::record::Record;
use crate::client::diagnosis::findings::{Finding, Level};
use anyhow::Context as _;
use clap::ValueEnum;
use fairlead_agent::host::ruleset::{Packet, Ruleset};
use fairlead_agent::internal::{Advice, Advisor, Audience, display_network};
use fairlead_agent::kernel::linux::RouteSocket;
use fairlead_agent::kernel::network::Network;
use fairlead_agent::view::store::{SavedState, read_state};
use ipnet::IpNet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _};

/// Addresses that are reserved for documentation, and so stand for a host that no rule names. Nothing is sent to them.
const STRANGER_V4: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 254);
const STRANGER_V6: Ipv6Addr = Ipv6Addr::new(0x3fff, 0, 0, 0, 0, 0, 0, 0xfe);

/// What another machine is to this server, which decides the ports that it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Role {
    Node,
    Server,
    Client,
}

/// A value of `--admit`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Admission {
    role: Role,
    source: IpNet,
}

pub fn parse_admission(text: &str) -> Result<Admission, &'static str> {
    let (role, source) = text.split_once('=').ok_or("must be node=ADDRESS, server=ADDRESS or client=ADDRESS")?;
    let role = Role::from_str(role, false).map_err(|_| "the role must be node, server or client")?;
    let source = source.parse::<IpNet>().or_else(|_| source.parse::<IpAddr>().map(IpNet::from));
    let source = source.map_err(|_| "the role must be followed by an IP address or a CIDR")?;
    // An address copied from `ip address` would otherwise admit all its neighbours.
    if source != source.trunc() {
        return Err("name one host without a prefix length, or a network by its first address");
    }
    Ok(Admission { role, source })
}

/// One of a server's ports.
struct Port {
    number: u16,
    protocol: &'static str,
    users: &'static str,
    roles: &'static [Role],
}

fn server_ports(dns_port: u16) -> [Port; 5] {
    const ALL: &[Role] = &[Role::Node, Role::Server, Role::Client];
    const HOSTS: &[Role] = &[Role::Node, Role::Server];
    let port = |number, protocol, users, roles| Port { number, protocol, users, roles };
    [
        port(GRPC_PORT, "tcp", "nodes and clients", ALL),
        port(PEER_PORT, "tcp", "other servers", &[Role::Server]),
        // It is also the endpoint of the Service `kubernetes`, which every node serves.
        port(HTTPS_PORT, "tcp", "kubectl and nodes", ALL),
        // No resolver uses the fallback port, but `fairlead check` queries it, also from a client.
        port(dns_port, "udp", "DNS clients", ALL),
        port(dns_port, "tcp", "DNS clients", HOSTS),
    ]
}

/// The addresses of each of the cluster's other hosts.
#[derive(Default)]
struct OtherHosts {
    servers: Vec<Vec<IpAddr>>,
    nodes: Vec<Vec<IpAddr>>,
}

impl OtherHosts {
    /// Reads what this host's agent has saved. Until it has joined, only the servers of the `plan` are known.
    fn read(network: &Network, plan: Option<&Plan>) -> Self {
        let saved = Installed::read().ok().and_then(|installed| read_state(&installed.agent.data_dir()).ok());
        let SavedState { cluster, view } = saved.unwrap_or_default();
        // The plan may name a server that has left since, and whose address another machine now has.
        let planned = plan.filter(|_| cluster.servers.is_empty()).map(|plan| &plan.other_servers);
        let resolve = |server: &String| Some(server.to_socket_addrs().ok()?.map(|address| address.ip()).collect());
        let servers = planned.unwrap_or(&cluster.servers).iter().filter_map(resolve);
        let parse = |texts: &[String]| texts.iter().filter_map(|text| text.parse().ok()).collect();
        let nodes = view.nodes.values().map(|node| parse(&node.addresses));

        let public_address = plan.and_then(Plan::public_address);
        let is_own = |ip: IpAddr| ip.is_loopback() || network.address(ip).is_some() || public_address == Some(ip);
        let is_other = |addresses: &Vec<IpAddr>| addresses.first().is_some_and(|primary| !is_own(*primary));
        Self { servers: servers.filter(is_other).collect(), nodes: nodes.filter(is_other).collect() }
    }

    fn with_roles(&self, roles: &[Role]) -> Vec<Vec<IpAddr>> {
        let of_role = |role, hosts: &Vec<_>| if roles.contains(&role) { hosts.clone() } else { Vec::new() };
        [of_role(Role::Server, &self.servers), of_role(Role::Node, &self.nodes)].concat()
    }
}

/// The rules to add, and a finding for whatever stays blocked.
#[derive(Default)]
pub struct Examination {
    pub openings: Vec<Opening>,
    pub findings: Vec<Finding>,
}

impl Examination {
    /// Plans the rules of `advice` if `may_open` and the firewall allows that, and otherwise adds a finding.
    fn add(&mut self, port: &Port, advice: &Advice, may_open: bool, level: Level) {
        let opening = |source: &IpNet| Opening::new(advice.opening.as_ref()?, *source, port.number, port.protocol);
        let openings: Vec<Opening> = advice.sources.iter().filter_map(opening).collect();
        if may_open && !openings.is_empty() {
            for opening in openings {
                if !self.openings.contains(&opening) {
                    self.openings.push(opening);
                }
            }
            return;
        }
        let Port { number, protocol, users, .. } = port;
        let text = format!("the firewall closes port {number}/{protocol} to {users}: {}", advice.blocker.rule);
        let alternative = if openings.is_empty() { "" } else { ", or pass --open-firewall" };
        let finding = Finding { level, ..Finding::warn(text, format!("{}{alternative}", describe_command(advice))) };
        if !self.findings.contains(&finding) {
            self.findings.push(finding);
        }
    }
}

fn describe_command(advice: &Advice) -> String {
    let placeholder = if advice.sources.is_empty() { " with each such host's address" } else { "" };
    format!("run `{}`{placeholder}", advice.blocker.fix)
}

/// This host's firewall, as other hosts meet it at one address.
struct Firewall {
    rules: Ruleset,
    network: Network,
    address: IpAddr,
}

impl Firewall {
    fn read(address: IpAddr) -> anyhow::Result<Self> {
        let network = RouteSocket::open().and_then(|mut socket| socket.read()).context("failed to read the routes")?;
        Ok(Self { rules: fairlead_agent::host::read_firewall().map_err(anyhow::Error::msg)?, network, address })
    }

    /// Returns the first packet of a connection from a host that no rule names.
    fn new_connection(&self, port: u16, protocol: &'static str) -> Packet {
        let interface = self.network.address(self.address).and_then(|address| self.network.name(address.interface));
        Packet {
            protocol,
            source: Some(if self.address.is_ipv4() { STRANGER_V4.into() } else { STRANGER_V6.into() }),
            destination: SocketAddr::new(self.address, port),
            destination_is_local: true,
            in_interface: interface.map(str::to_owned),
            out_interface: None,
            established: false,
            translated: false,
        }
    }

    fn own_subnet(&self) -> Option<IpNet> {
        Audience::new(&self.network, self.address, &[]).subnet
    }

    /// Returns the advice for those of `hosts` that are kept from a port. Without any, it is for the hosts to come, if those
    /// have a subnet of their own and the port is closed to everybody.
    fn advise(&self, port: u16, protocol: &'static str, hosts: &[Vec<IpAddr>]) -> Vec<Advice> {
        let (advisor, packet) = (Advisor::new(&self.rules), self.new_connection(port, protocol));
        let audience = Audience::new(&self.network, self.address, hosts);
        match audience.subnet {
            Some(subnet) if audience.is_empty() => Vec::from_iter(advisor.for_whole_network(&packet, subnet)),
            _ => advisor.for_audience(&packet, &audience),
        }
    }

    fn examine_server(&self, dns_port: u16, hosts: &OtherHosts, args: &HostArgs) -> Examination {
        let advisor = Advisor::new(&self.rules);
        let mut examination = Examination::default();
        for port in server_ports(dns_port) {
            let admitted = args.admit.iter().filter(|admission| port.roles.contains(&admission.role));
            let named: Vec<IpNet> = admitted.map(|admission| admission.source).collect();
            let packet = self.new_connection(port.number, port.protocol);
            for advice in named.iter().filter_map(|source| advisor.for_network(&packet, *source)) {
                examination.add(&port, &advice, true, Level::Wrong);
            }
            let is_named = |ip: &IpAddr| named.iter().any(|source| source.contains(ip));
            let mut others = hosts.with_roles(port.roles);
            // With --admit alone, only the named hosts are admitted, and not the whole subnet.
            let names_hosts = !args.admit.is_empty() && !args.open_firewall;
            others.retain(|addresses| !addresses.iter().any(is_named));
            if others.is_empty() && names_hosts {
                continue;
            }
            for advice in self.advise(port.number, port.protocol, &others) {
                // Whether a host behind NAT is admitted cannot be told.
                let is_required = [GRPC_PORT, PEER_PORT].contains(&port.number) && !advice.sources.is_empty();
                examination.add(
                    &port,
                    &advice,
                    args.open_firewall,
                    if is_required { Level::Wrong } else { Level::Warn },
                );
            }
        }
        examination
    }

    /// Says what has to be done before a further machine can use this server, if the firewall keeps strangers out.
    fn describe_admission(&self, dns_port: u16) -> Option<String> {
        let (advisor, packet) = (Advisor::new(&self.rules), self.new_connection(GRPC_PORT, "tcp"));
        let advice = advisor.for_unknown_host(&packet)?;
        let open_subnet = self.own_subnet().filter(|subnet| advisor.for_network(&packet, *subnet).is_none());
        let condition = match open_subnet {
            Some(subnet) => format!("admits {subnet}. Before a machine from elsewhere"),
            None => "admits only the hosts that you name. Before a further machine".to_owned(),
        };
        let steps = if advice.opening.is_some() {
            "  fairlead join --admit node=ADDRESS      # or server=ADDRESS, or client=ADDRESS for kubectl".to_owned()
        } else {
            format!(
                "  {}\n\nDo the same for port {HTTPS_PORT}, for port {dns_port} over TCP and UDP, and, if it is a server, for \
                 port {PEER_PORT}.",
                advice.blocker.fix
            )
        };
        Some(format!(
            "This server's firewall {condition} connects,\nrun this as root on each server, with its address:\n\n{steps}"
        ))
    }

    fn describe_closed_port(&self, port: u16, protocol: &'static str, nodes: &[Vec<IpAddr>]) -> Option<String> {
        let all = self.advise(port, protocol, nodes);
        if all.is_empty() {
            let is_alone = nodes.is_empty() && self.own_subnet().is_none();
            Advisor::new(&self.rules).for_unknown_host(&self.new_connection(port, protocol)).filter(|_| is_alone)?;
            return Some(format!(
                "note: when you add a node, `fairlead check` prints the rule that lets it reach port {port}"
            ));
        }
        let commands: Vec<String> = all.iter().map(describe_command).collect();
        Some(format!(
            "warning: this host's firewall keeps other nodes from port {port}; {}. When you add a node, `fairlead check` tells \
             whether it needs a rule too",
            commands.join(", and ")
        ))
    }
}

/// Examines the ports of a server at `address`. There is no `plan` yet for a preview.
pub fn examine(address: IpAddr, dns_port: u16, plan: Option<&Plan>, args: &HostArgs) -> Examination {
    match Firewall::read(address) {
        Ok(firewall) => firewall.examine_server(dns_port, &OtherHosts::read(&firewall.network, plan), args),
        Err(error) => {
            let level = if args.admit.is_empty() { Level::Warn } else { Level::Wrong };
            let finding = Finding { level, ..Finding::warn(format!("the firewall was not examined: {error:#}"), "") };
            Examination { openings: Vec::new(), findings: vec![finding] }
        }
    }
}

/// Examines the ports of the plan's server, if it has one.
///
/// # Errors
/// Fails if `--admit` names a machine that cannot use this host.
pub fn examine_plan(plan: &Plan, args: &HostArgs) -> anyhow::Result<Examination> {
    let Some(server) = &plan.server else {
        anyhow::ensure!(args.admit.is_empty(), "--admit is only for servers; run it on each of them");
        return Ok(Examination::default());
    };
    if let Some(other) = args.admit.iter().find(|other| other.source.addr().is_ipv4() != plan.address.is_ipv4()) {
        let source = display_network(other.source);
        anyhow::bail!("--admit: {source} is not in the IP family of this server's address {}", plan.address);
    }
    Ok(examine(plan.address, server.dns_port, Some(plan), args))
}

/// Says what has to be done before a further machine can use a server at `address`, if anything.
pub fn describe_admission(address: IpAddr, dns_port: u16) -> Option<String> {
    Firewall::read(address).ok()?.describe_admission(dns_port)
}

/// Like [`describe_admission`], for the server that `init` or `join` has set up here. Only root can read its record.
pub fn describe_own_admission() -> Option<String> {
    let plan = Record::load().ok()??.plan?;
    describe_admission(plan.address, plan.server?.dns_port)
}

/// Says how to let the other nodes reach a local port, if the firewall keeps them from it or will do so.
pub fn describe_closed_port(address: IpAddr, port: u16, protocol: &str) -> Option<String> {
    let protocol = ["tcp", "udp", "sctp"].into_iter().find(|known| known.eq_ignore_ascii_case(protocol))?;
    let firewall = Firewall::read(address).ok()?;
    firewall.describe_closed_port(port, protocol, &OtherHosts::read(&firewall.network, None).nodes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_agent::kernel::network::{Address, Interface};

    const UFW: &str = "*filter\n:INPUT DROP [0:0]\n:ufw-user-input - [0:0]\n-A INPUT -j ufw-user-input\n";
    const PLAIN: &str = "*filter\n:INPUT DROP [0:0]\n";

    fn firewall(own: &str, dump: &str) -> Firewall {
        let net: IpNet = own.parse().unwrap();
        let mut network = Network::default();
        network.interfaces.insert(1, Interface { name: "eth0".into(), ..Interface::default() });
        network.addresses.push(Address { net, interface: 1, is_stable: true });
        let mut rules = Ruleset::default();
        rules.add_iptables("iptables", false, &format!("{dump}COMMIT\n"));
        Firewall { rules, network, address: net.addr() }
    }

    fn flags(open_firewall: bool, admit: &[&str]) -> HostArgs {
        let admit = admit.iter().map(|text| parse_admission(text).unwrap()).collect();
        HostArgs { open_firewall, admit, ..HostArgs::default() }
    }

    fn host(address: &str) -> Vec<Vec<IpAddr>> {
        vec![vec![address.parse().unwrap()]]
    }

    /// Returns the ports that are opened to `source`.
    fn ports(examination: &Examination, source: &str) -> String {
        let texts = examination.openings.iter().map(ToString::to_string);
        let of_source =
            texts.filter_map(|text| Some(text.strip_suffix(&format!(" to {source}"))?.replace("port ", "")));
        of_source.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_first_server_admits_its_own_subnet_but_not_a_public_one() {
        let examine = |own| firewall(own, UFW).examine_server(53, &OtherHosts::default(), &flags(true, &[]));
        assert_eq!(ports(&examine("10.0.0.11/24"), "10.0.0.0/24"), "7400/tcp 7401/tcp 7443/tcp 53/udp 53/tcp");
        assert!(examine("203.0.113.11/24").openings.is_empty());
        let text = firewall("203.0.113.11/24", UFW).describe_admission(53).unwrap();
        assert!(text.contains("fairlead join --admit node=ADDRESS"), "{text}");
    }

    #[test]
    fn each_public_host_gets_the_ports_of_its_role() {
        let hosts = OtherHosts { servers: host("203.0.113.12"), nodes: host("203.0.113.13") };
        let found =
            firewall("203.0.113.11/24", UFW).examine_server(53, &hosts, &flags(true, &["client=198.51.100.0/28"]));
        assert_eq!(ports(&found, "203.0.113.12"), "7400/tcp 7401/tcp 7443/tcp 53/udp 53/tcp");
        assert_eq!(ports(&found, "203.0.113.13"), "7400/tcp 7443/tcp 53/udp 53/tcp");
        assert_eq!(ports(&found, "198.51.100.0/28"), "7400/tcp 7443/tcp 53/udp");
        assert_eq!((found.openings.len(), found.findings.len()), (12, 0));
    }

    #[test]
    fn naming_a_host_does_not_open_the_subnet() {
        let found = firewall("10.0.0.11/24", UFW).examine_server(
            53,
            &OtherHosts::default(),
            &flags(false, &["node=10.0.0.12"]),
        );
        assert_eq!((found.openings.len(), found.findings.len()), (4, 0));
    }

    #[test]
    fn another_firewall_gets_commands_instead() {
        let plain = firewall("203.0.113.11/24", PLAIN);
        let found = plain.examine_server(53, &OtherHosts::default(), &flags(false, &["node=203.0.113.12"]));
        assert!(found.openings.is_empty());
        assert_eq!(found.findings[0].hint, "run `iptables -I INPUT -s 203.0.113.12 -p tcp --dport 7400 -j ACCEPT`");
        assert!(plain.describe_admission(53).unwrap().contains("iptables -I INPUT -s ADDRESS -p tcp --dport 7400"));
        assert_eq!(firewall("203.0.113.11/24", "*filter\n:INPUT ACCEPT [0:0]\n").describe_admission(53), None);
    }

    #[test]
    fn a_workloads_port_is_for_the_nodes() {
        let describe = |own, nodes: &[_]| firewall(own, UFW).describe_closed_port(5432, "tcp", nodes).unwrap();
        assert!(
            describe("203.0.113.11/24", &host("203.0.113.12"))
                .contains("`ufw allow from 203.0.113.12 to any port 5432")
        );
        assert!(describe("10.0.0.11/24", &[]).contains("`ufw allow from 10.0.0.0/24 to any port 5432"));
        assert!(describe("203.0.113.11/24", &[]).starts_with("note: when you add a node"));
    }

    #[test]
    fn an_admission_needs_a_role_and_an_unambiguous_source() {
        for text in ["10.0.0.1", "laptop=10.0.0.1", "node=example.com", "node=203.0.113.12/24", "node="] {
            assert!(parse_admission(text).is_err(), "{text}");
        }
    }
}
