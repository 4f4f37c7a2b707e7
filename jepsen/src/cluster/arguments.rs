//! The command lines of servers and agents.

use super::{Cluster, GRPC_PORT, HTTPS_PORT, NODE_PORTS, PEER_PORT, SERVICE_CIDR, lock};
use crate::hosts::Host;
use std::process::Command;

/// The peer port of a server after its first move. Each further move takes the next port.
const FIRST_MOVED_PORT: u16 = 7500;

impl Cluster {
    pub(super) fn add_server_args(&self, command: &mut Command, number: u8) {
        let host = Host::Server(number);
        let members: Vec<String> =
            self.server_hosts().map(|host| format!("{}={}:{PEER_PORT}", host.name(), host.address())).collect();
        let address = host.address();
        self.configure_transport(command, host);
        command.args(["server", "--name", &host.name(), "--data-dir"]).arg(self.data_dir(host));
        match self.server_hosts().find(|other| *other != host).filter(|_| self.has_joined(host)) {
            Some(other) => command.args(["--join", &format!("{}:{GRPC_PORT}", other.address())]),
            None => command.args(["--initial-cluster", &members.join(",")]),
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
        command.args(["--server", &self.server_addresses(), "agent", "--mode", "nftables"]);
        command.args(["--node-name", &host.name(), "--node-ip", &host.address().to_string()]);
        let grace = if !self.detection.equal_leases && host == self.lease_test_host() { "3" } else { "40" };
        command.args(["--renew-seconds", "1", "--grace-seconds", grace, "--state-dir"]).arg(self.data_dir(host));
    }

    /// Returns the port on which a server listens for its peers from its next start.
    pub(crate) fn peer_port(&self, host: Host) -> u16 {
        lock(&self.moved_peer_ports).get(&host).copied().unwrap_or(PEER_PORT)
    }

    /// Gives a server a peer address that it has not had before, effective from its next start.
    pub(crate) fn move_peer_address(&self, host: Host) {
        lock(&self.moved_peer_ports).entry(host).and_modify(|port| *port += 1).or_insert(FIRST_MOVED_PORT);
    }

    /// Returns how often servers have got a new peer address.
    pub(crate) fn moves(&self) -> usize {
        lock(&self.moved_peer_ports).values().map(|port| usize::from(port - FIRST_MOVED_PORT) + 1).sum()
    }
}
