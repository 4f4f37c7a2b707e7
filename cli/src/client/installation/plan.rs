//! What the user has chosen with `init` or `join`, and the daemons' settings that follow from it. Pure.
//!
//! Invariant: a plan that version 0.3.0 has recorded gives the settings that it wrote. A change to them then shows as a
//! difference between two plans.

use super::config_file::Settings;
use super::layout::{AGENT, BACKUP_DIR, GRPC_PORT, HTTPS_PORT, METRICS_PORT, PEER_PORT, SERVER};
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// The role and settings of this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    pub name: String,
    /// The address at the time of the last command.
    pub address: IpAddr,
    /// Its interface.
    #[serde(default)]
    pub interface: String,
    #[serde(default)]
    pub address_choice: AddressChoice,
    /// The address of the other IP family, in a dual-stack cluster.
    pub second_address: Option<IpAddr>,
    /// `None` for a host that is only a node.
    pub server: Option<ServerPlan>,
    /// The gRPC addresses of the other servers, a reachable one first. Empty for the first host.
    pub other_servers: Vec<String>,
    /// The CA hash of the join token. Empty for the first host.
    pub ca_sha256: String,
    pub cluster_domain: String,
    pub service_cidr: String,
}

/// What the user has said about the host's address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AddressChoice {
    /// Version 0.3.0 did not record it, and fixed every address.
    #[default]
    Unknown,
    Automatic,
    Interface,
    Fixed,
}

/// The settings that only a server has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerPlan {
    pub dns_port: u16,
    pub node_port_range: Option<String>,
    pub tls_names: Vec<String>,
    pub has_backups: bool,
    /// The peer address with which the first server has created the cluster, if it has moved since. It is part of the
    /// cluster's identity.
    pub founding_address: Option<String>,
    /// The peer addresses of other servers that have moved together with this one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub peer_hints: Vec<String>,
    /// The address of a NAT device at which the other hosts reach this server.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public_address: Option<IpAddr>,
    /// Whether the cluster only tests a backup, and must leave the network alone.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_trial: bool,
}

impl ServerPlan {
    pub fn new(dns_port: u16) -> Self {
        Self { dns_port, has_backups: true, ..Self::default() }
    }
}

impl Plan {
    /// Returns whether this host creates the cluster, or still has the server that did.
    pub fn is_first(&self) -> bool {
        self.other_servers.is_empty()
    }

    /// Returns the host's addresses, separated by a comma.
    pub fn node_ips(&self) -> String {
        self.second_address.map_or(self.address.to_string(), |second| format!("{},{second}", self.address))
    }

    /// Returns the gRPC addresses of all servers, this host's first.
    pub fn servers(&self) -> Vec<String> {
        let own = self.server.as_ref().map(|_| self.socket(GRPC_PORT));
        own.into_iter().chain(self.other_servers.iter().cloned()).collect()
    }

    pub fn peer_address(&self) -> String {
        SocketAddr::new(self.public_address().unwrap_or(self.address), PEER_PORT).to_string()
    }

    pub fn public_address(&self) -> Option<IpAddr> {
        self.server.as_ref()?.public_address
    }

    /// Returns whether a value of `--address` is the public address that the host has been set up with.
    pub fn is_public_address(&self, flag: &str) -> bool {
        self.public_address().is_some_and(|public| flag.parse() == Ok(public))
    }

    pub fn is_trial(&self) -> bool {
        self.server.as_ref().is_some_and(|server| server.is_trial)
    }

    /// Returns the server's settings, of which a host that is only a node has none.
    pub fn server_settings(&self) -> Settings {
        let Some(server) = &self.server else { return Settings::new() };
        let mut settings = vec![("name", self.name.as_str().into())];
        match self.other_servers.first() {
            None => {
                let founding = server.founding_address.clone().unwrap_or_else(|| self.peer_address());
                settings.push(("initial-cluster", format!("{}={founding}", self.name).into()));
                if server.founding_address.is_some() {
                    settings.push(("advertise-peer", self.peer_address().into()));
                }
            }
            Some(other) => settings.extend([
                ("join", other.as_str().into()),
                ("advertise-peer", self.peer_address().into()),
                ("token-file", SERVER.token_file.into()),
            ]),
        }
        // The default listeners accept IPv4 only.
        if self.address.is_ipv6() {
            let ports = [
                ("listen-grpc", GRPC_PORT),
                ("listen-peer", PEER_PORT),
                ("listen-https", HTTPS_PORT),
                ("listen-metrics", METRICS_PORT),
            ];
            settings.extend(
                ports.map(|(key, port)| (key, SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)).to_string().into())),
            );
        }
        settings.extend([
            ("listen-dns", self.socket(server.dns_port).into()),
            ("service-cidr", self.service_cidr.as_str().into()),
            ("cluster-domain", self.cluster_domain.as_str().into()),
        ]);
        settings.extend(server.node_port_range.as_deref().map(|range| ("node-port-range", range.into())));
        settings.extend(self.followed_interface().map(|name| ("advertise-interface", name.into())));
        let mut tls_names = server.tls_names.clone();
        // The certificate names the advertised address by itself, but this host's agent uses the private one.
        tls_names.extend(server.public_address.map(|_| self.address.to_string()));
        for (key, values) in [("tls-names", tls_names), ("peer-hints", server.peer_hints.clone())] {
            if !values.is_empty() {
                settings.push((key, values.into()));
            }
        }
        if server.has_backups {
            settings.push(("backup-dir", BACKUP_DIR.into()));
        }
        settings
    }

    pub fn agent_settings(&self) -> Settings {
        let mut servers = self.servers();
        if self.server.is_some() && self.follows_host() {
            // This one stays valid when the host's address changes.
            let loopback = if self.address.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
            servers.push(SocketAddr::new(loopback, GRPC_PORT).to_string());
        }
        let mut settings = vec![("server", servers.into()), ("node-name", self.name.as_str().into())];
        settings.extend(self.node_ip_setting().map(|value| ("node-ip", value.into())));
        settings.extend(self.followed_interface().map(|name| ("node-interface", name.into())));
        settings.extend(self.is_trial().then(|| ("mode", "dry-run".into())));
        settings.push(("token-file", AGENT.token_file.into()));
        settings
    }

    /// Returns whether the daemons find the host's address themselves.
    pub fn follows_host(&self) -> bool {
        [AddressChoice::Automatic, AddressChoice::Interface].contains(&self.address_choice)
    }

    /// Returns the interface whose address the daemons follow. By default, a host without a server follows its route to
    /// the servers instead.
    fn followed_interface(&self) -> Option<&str> {
        let is_named = self.address_choice == AddressChoice::Interface;
        (is_named || (self.follows_host() && self.server.is_some())).then_some(&self.interface)
    }

    /// Returns the addresses, or only their families if the agent finds them.
    fn node_ip_setting(&self) -> Option<String> {
        if !self.follows_host() {
            return Some(self.node_ips());
        }
        match (self.address.is_ipv4(), self.second_address) {
            (true, None) => None,
            (true, Some(_)) => Some("0.0.0.0,::".to_owned()),
            (false, None) => Some("::".to_owned()),
            (false, Some(_)) => Some("::,0.0.0.0".to_owned()),
        }
    }

    fn socket(&self, port: u16) -> String {
        SocketAddr::new(self.address, port).to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::super::config_file::render;
    use super::*;
    use crate::daemon::{agent::AgentArgs, server::ServerArgs};
    use crate::options::settings_file::parse;

    /// The plan of `init`, as version 0.3.0 has recorded it.
    const RELEASED: &str = r#"{"name": "n1", "address": "10.0.0.11", "second_address": null, "other_servers": [],
        "server": {"dns_port": 53, "node_port_range": null}, "ca_sha256": "", "cluster_domain": "cluster.local",
        "service_cidr": "10.96.0.0/12"}"#;

    fn released() -> Plan {
        serde_json::from_str(RELEASED).unwrap()
    }

    /// Returns the settings of both daemons, which must accept them.
    fn files(plan: &Plan) -> String {
        let (server, agent) = (render(&SERVER, &plan.server_settings()), render(&AGENT, &plan.agent_settings()));
        parse::<ServerArgs>(&server).unwrap();
        parse::<AgentArgs>(&agent).unwrap();
        (server + &agent).lines().filter(|line| !line.starts_with('#')).map(|line| format!("{line}\n")).collect()
    }

    #[test]
    fn released_plan_gives_the_released_settings() {
        let expected = "name = \"n1\"\ninitial-cluster = \"n1=10.0.0.11:7401\"\nlisten-dns = \"10.0.0.11:53\"\n\
                        service-cidr = \"10.96.0.0/12\"\ncluster-domain = \"cluster.local\"\n\
                        server = [\"10.0.0.11:7400\"]\nnode-name = \"n1\"\nnode-ip = \"10.0.0.11\"\n\
                        token-file = \"/etc/fairlead/agent.token\"\n";
        assert_eq!(files(&released()), expected);
    }

    #[test]
    fn only_a_named_address_is_fixed() {
        let node = |address_choice| Plan {
            server: None,
            other_servers: vec!["10.0.0.12:7400".into()],
            interface: "eth1".into(),
            address_choice,
            ..released()
        };
        assert!(files(&node(AddressChoice::Fixed)).contains("node-ip = \"10.0.0.11\""));
        assert!(!files(&node(AddressChoice::Automatic)).contains("node-i"));
        let dual_stack = Plan { second_address: "fd00::11".parse().ok(), ..node(AddressChoice::Interface) };
        assert!(files(&dual_stack).contains("node-ip = \"0.0.0.0,::\"\nnode-interface = \"eth1\"\n"));
    }

    #[test]
    fn first_server_keeps_its_identity_when_it_moves() {
        let server = ServerPlan { founding_address: Some("10.0.0.11:7401".into()), ..ServerPlan::new(53) };
        let plan = Plan { address: "fd00::12".parse().unwrap(), server: Some(server), ..released() };
        let expected =
            "initial-cluster = \"n1=10.0.0.11:7401\"\nadvertise-peer = \"[fd00::12]:7401\"\nlisten-grpc = \"[::]";
        assert!(files(&plan).contains(expected), "{}", files(&plan));
    }
}
