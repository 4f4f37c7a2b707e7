//! Adds and removes a rule for one of a server's ports in ufw or firewalld.

use crate::system::command;
use fairlead_agent::host::ruleset::PortOpening;
use fairlead_agent::internal::display_network;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A rule that `--open-firewall` or `--admit` adds. The package's `postrm` reads the fields in this order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Opening {
    /// Up to 0.5.0 there was none, and the rule admitted everybody.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    source: Option<IpNet>,
    /// Such as `7400/tcp`.
    port: String,
    /// The zone of firewalld, or `None` for ufw.
    zone: Option<String>,
    /// Set for a rule that the running command has planned. It does not restore one that the administrator has deleted.
    #[serde(skip)]
    pub is_new: bool,
}

impl Opening {
    /// Returns `None` for a firewall that this program cannot change.
    pub fn new(firewall: &PortOpening, source: IpNet, port: u16, protocol: &str) -> Option<Self> {
        let zone = match firewall {
            PortOpening::Ufw => None,
            PortOpening::Firewalld { zone } => Some(zone.clone()),
            _ => return None,
        };
        Some(Self { source: Some(source), port: format!("{port}/{protocol}"), zone, is_new: true })
    }

    pub fn is_same_rule(&self, other: &Self) -> bool {
        (self.source, &self.port, &self.zone) == (other.source, &other.port, &other.zone)
    }

    pub fn open(&self) -> anyhow::Result<()> {
        self.change(&["allow"], "add")
    }

    pub fn close(&self) -> anyhow::Result<()> {
        self.change(&["delete", "allow"], "remove")
    }

    fn change(&self, ufw_action: &[&str], firewalld_verb: &str) -> anyhow::Result<()> {
        let Some(zone) = &self.zone else {
            let rule = self.ufw_rule();
            let arguments: Vec<&str> = ufw_action.iter().copied().chain(rule.split(' ')).collect();
            return command::change("ufw", &arguments).map(drop);
        };
        // A reload instead would drop the runtime rules of other programs.
        let (zone, rule) = (format!("--zone={zone}"), format!("--{firewalld_verb}-{}", self.firewalld_rule()));
        command::change("firewall-cmd", &[&zone, &rule])?;
        command::change("firewall-cmd", &["--permanent", &zone, &rule]).map(drop)
    }

    fn ufw_rule(&self) -> String {
        let Some((source, (port, protocol))) = self.source.zip(self.port.split_once('/')) else {
            return self.port.clone();
        };
        format!("from {source} to any port {port} proto {protocol}")
    }

    /// Returns the option of firewall-cmd without its verb.
    fn firewalld_rule(&self) -> String {
        let Some((source, (port, protocol))) = self.source.zip(self.port.split_once('/')) else {
            return format!("port={}", self.port);
        };
        let family = if source.addr().is_ipv4() { "ipv4" } else { "ipv6" };
        format!("rich-rule=rule family={family} source address={source} port port={port} protocol={protocol} accept")
    }
}

impl fmt::Display for Opening {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let source = self.source.map_or_else(|| "everybody".to_owned(), display_network);
        write!(formatter, "port {} to {source}", self.port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_of_an_earlier_release_is_removed_as_it_was_added() {
        let opening: Opening = serde_json::from_str(r#"{"port": "7400/tcp", "zone": null}"#).unwrap();
        assert_eq!((&*opening.ufw_rule(), &*opening.firewalld_rule()), ("7400/tcp", "port=7400/tcp"));
        assert!(!opening.is_new);
    }

    #[test]
    fn a_rule_keeps_its_source_in_the_record() {
        let opening = Opening::new(&PortOpening::Ufw, "fd00::/64".parse().unwrap(), 53, "udp").unwrap();
        let text = serde_json::to_string(&opening).unwrap();
        assert_eq!(text, r#"{"source":"fd00::/64","port":"53/udp","zone":null}"#);
        let read: Opening = serde_json::from_str(&text).unwrap();
        assert!(read.is_same_rule(&opening));
        assert_eq!(read.ufw_rule(), "from fd00::/64 to any port 53 proto udp");
        assert_eq!(
            read.firewalld_rule(),
            "rich-rule=rule family=ipv6 source address=fd00::/64 port port=53 protocol=udp accept"
        );
    }
}
