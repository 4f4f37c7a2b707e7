//! Finds the ports that the host's firewall blocks, and opens and closes them in ufw and firewalld.

use super::addresses::HostAddress;
use super::layout::{GRPC_PORT, HTTPS_PORT, PEER_PORT};
use crate::client::diagnosis::findings::Finding;
use crate::system::command;
use fairlead_agent::host::ruleset::{Blocker, Hook, Packet, PortOpening, Ruleset};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// A rule that `--open-firewall` adds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Opening {
    /// Such as `7400/tcp`.
    pub port: String,
    /// The zone of firewalld, or `None` for ufw.
    zone: Option<String>,
}

impl Opening {
    /// Returns `None` unless allowing the port is enough. A rule that denies it explicitly is the administrator's to change.
    fn for_packet(rules: &Ruleset, packet: &Packet) -> Option<Self> {
        let port = format!("{}/{}", packet.destination.port(), packet.protocol);
        match rules.port_opening(packet)? {
            PortOpening::Ufw => Some(Self { port, zone: None }),
            PortOpening::Firewalld { zone } => Some(Self { port, zone: Some(zone) }),
            _ => None,
        }
    }

    pub fn open(&self) -> anyhow::Result<()> {
        self.change(&["allow"], "--add-port")
    }

    pub fn close(&self) -> anyhow::Result<()> {
        self.change(&["delete", "allow"], "--remove-port")
    }

    fn change(&self, ufw_action: &[&str], firewalld_option: &str) -> anyhow::Result<()> {
        let Some(zone) = &self.zone else {
            return command::change("ufw", &[ufw_action, &[&self.port]].concat()).map(drop);
        };
        // A reload instead would drop the runtime rules of other programs.
        let (zone, port) = (format!("--zone={zone}"), format!("{firewalld_option}={}", self.port));
        command::change("firewall-cmd", &[&zone, &port])?;
        command::change("firewall-cmd", &["--permanent", &zone, &port]).map(drop)
    }
}

/// Returns the rule that stops new connections from every other host to a local port.
pub fn find_blocker(rules: &Ruleset, address: &HostAddress, port: u16, protocol: &'static str) -> Option<Blocker> {
    rules.blocker(Hook::Input, &new_connection(address, port, protocol))
}

/// Returns the first packet of a connection from an unknown host to a local port.
fn new_connection(address: &HostAddress, port: u16, protocol: &'static str) -> Packet {
    Packet {
        protocol,
        source: None,
        destination: SocketAddr::new(address.ip, port),
        destination_is_local: true,
        in_interface: Some(address.interface.clone()),
        out_interface: None,
        established: false,
        translated: false,
    }
}

/// Returns the rules to add for a server's blocked ports if `may_open`, and a finding for each port that stays blocked.
pub fn examine(address: &HostAddress, dns_port: u16, may_open: bool) -> (Vec<Opening>, Vec<Finding>) {
    let rules = match fairlead_agent::host::read_firewall() {
        Ok(rules) => rules,
        Err(error) => return (Vec::new(), vec![Finding::warn(format!("the firewall was not examined: {error}"), "")]),
    };
    let ports = [
        (GRPC_PORT, "tcp", "nodes and clients"),
        (PEER_PORT, "tcp", "other servers"),
        (HTTPS_PORT, "tcp", "kubectl"),
        // No resolver uses the fallback port, but `fairlead check` on other hosts queries it.
        (dns_port, "udp", "DNS clients"),
        (dns_port, "tcp", "DNS clients"),
    ];
    let (mut openings, mut findings) = (Vec::new(), Vec::new());
    for (port, protocol, clients) in ports {
        let packet = new_connection(address, port, protocol);
        let Some(blocker) = rules.blocker(Hook::Input, &packet) else { continue };
        let text = format!("the firewall closes port {port}/{protocol} to {clients}: {}", blocker.rule);
        let hint = match Opening::for_packet(&rules, &packet) {
            Some(opening) if may_open => {
                openings.push(opening);
                continue;
            }
            Some(_) => format!("run `{}`, or pass --open-firewall", blocker.fix),
            None => format!("run `{}`", blocker.fix),
        };
        let is_required = [GRPC_PORT, PEER_PORT].contains(&port);
        findings.push(if is_required { Finding::wrong(text, hint) } else { Finding::warn(text, hint) });
    }
    (openings, findings)
}
