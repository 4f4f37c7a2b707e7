//! The command lines of servers and agents.

use super::{Cluster, GRPC_PORT, HTTPS_PORT, NODE_PORTS, PEER_PORT, SERVICE_CIDR};
use crate::hosts::Host;
use fairlead_proto::lock::MutexExt as _;
use std::collections::BTreeMap;
use std::process::Command;

/// The peer port of a server after its first move. Each further move takes the next port.
const FIRST_MOVED_PORT: u16 = 7500;

/// The parts of the command lines that change during a run.
#[derive(Default)]
pub(super) struct Topology {
    /// The value of `--initial-cluster`. By default, it lists every server.
    initial_cluster: Option<String>,
    /// The servers that start with `--join` instead, each with the member that it joins through.
    joined: BTreeMap<Host, Host>,
    /// The peer ports of the servers that have moved.
    moved_peer_ports: BTreeMap<Host, u16>,
    /// The only server in the agents' `--server`. By default, it lists every server.
    agents_server: Option<Host>,
}

impl Cluster {
    pub(super) fn add_server_args(&self, command: &mut Command, number: u8) {
        let host = Host::Server(number);
        let address = host.address();
        self.configure_transport(command, host);
        command.args(["server", "--name", &host.name(), "--data-dir"]).arg(self.data_dir(host));
        let joins_through = self.topology.locked().joined.get(&host).copied();
        match joins_through {
            Some(member) => command.args(["--join", &grpc_address(member)]),
            None => command.args(["--initial-cluster", &self.initial_cluster()]),
        };
        let peer_port = self.peer_port(host);
        if self.has_joined(host) || peer_port != PEER_PORT {
            command.args(["--advertise-peer", &format!("{address}:{peer_port}")]);
        }
        command.args(self.detection.server_args());
        command.args(["--service-cidr", SERVICE_CIDR]);
        command.args(["--node-port-range", &format!("{}-{}", NODE_PORTS.0, NODE_PORTS.1), "--min-free-mib", "8"]);
        for (flag, port) in
            [("grpc", GRPC_PORT), ("peer", peer_port), ("https", HTTPS_PORT), ("dns", 53), ("metrics", 7402)]
        {
            command.args([&format!("--listen-{flag}"), &format!("{address}:{port}")]);
        }
    }

    pub(super) fn add_agent_args(&self, command: &mut Command, number: u8) {
        let host = Host::Agent(number);
        self.configure_transport(command, host);
        let servers = self.topology.locked().agents_server.map_or_else(|| self.server_addresses(), grpc_address);
        command.args(["--server", &servers, "agent", "--mode", "nftables"]);
        // Variables instead of flags, because an earlier binary may not have these settings.
        command.env("FAIRLEAD_SYSTEMD", "off").env("FAIRLEAD_CONTAINER_SOCKET", "off");
        command.args(["--node-name", &host.name(), "--node-ip", &host.address().to_string()]);
        let grace = if !self.detection.equal_leases && host == self.lease_test_host() { "3" } else { "40" };
        command.args(["--renew-seconds", "1", "--grace-seconds", grace, "--state-dir"]).arg(self.data_dir(host));
    }

    /// Returns the value of `--initial-cluster`.
    pub(crate) fn initial_cluster(&self) -> String {
        let founded = self.topology.locked().initial_cluster.clone();
        founded.unwrap_or_else(|| member_list(self.server_hosts().map(|host| (host, PEER_PORT))))
    }

    /// Makes `founders` start a new cluster at their present peer addresses, from their next start.
    pub(crate) fn set_founders(&self, founders: &[Host]) {
        let list = member_list(founders.iter().map(|host| (*host, self.peer_port(*host))));
        let mut topology = self.topology.locked();
        topology.initial_cluster = Some(list);
        topology.joined.clear();
    }

    /// Gives the agents the address of one server only, from their next start. They must learn the others.
    pub(crate) fn set_agents_server(&self, server: Host) {
        self.topology.locked().agents_server = Some(server);
    }

    /// Makes a server join the existing cluster from its next start, instead of starting as an initial member.
    pub fn mark_joined(&self, host: Host) {
        if let Some(member) = self.server_hosts().find(|other| *other != host) {
            self.join_through(host, member);
        }
    }

    /// Like [`Cluster::mark_joined`], with the member that receives the request.
    pub(crate) fn join_through(&self, host: Host, member: Host) {
        self.topology.locked().joined.insert(host, member);
    }

    /// Returns whether a server joined the cluster after bootstrap.
    pub fn has_joined(&self, host: Host) -> bool {
        self.topology.locked().joined.contains_key(&host)
    }

    /// Returns the port on which a server listens for its peers from its next start.
    pub(crate) fn peer_port(&self, host: Host) -> u16 {
        self.topology.locked().moved_peer_ports.get(&host).copied().unwrap_or(PEER_PORT)
    }

    /// Gives a server a peer address that it has not had before, effective from its next start.
    pub(crate) fn move_peer_address(&self, host: Host) {
        self.topology.locked().moved_peer_ports.entry(host).and_modify(|port| *port += 1).or_insert(FIRST_MOVED_PORT);
    }

    /// Returns how often servers have got a new peer address.
    pub(crate) fn moves(&self) -> usize {
        self.topology.locked().moved_peer_ports.values().map(|port| usize::from(port - FIRST_MOVED_PORT) + 1).sum()
    }
}

pub(super) fn grpc_address(server: Host) -> String {
    format!("{}:{GRPC_PORT}", server.address())
}

fn member_list(members: impl Iterator<Item = (Host, u16)>) -> String {
    let members: Vec<String> =
        members.map(|(host, port)| format!("{}={}:{port}", host.name(), host.address())).collect();
    members.join(",")
}
