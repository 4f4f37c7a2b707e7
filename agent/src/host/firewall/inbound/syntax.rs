//! Spells the planned rules for iptables and for nftables. Pure.

use super::frontends::Frontend;
use crate::kernel::catalog::HOST_RULES_CHAIN;
use crate::kernel::keeper::Set;
use crate::packet_path::marks::PASSED_MARK;
use crate::plan::Family;
use crate::plan::service::Protocol;
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The most ports in one `multiport` match.
const MAX_MULTIPORT: usize = 15;

/// What a planned rule does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Continue,
    Drop,
    Return,
    Jump(String),
    Goto(String),
    /// Sets or clears the mark of a packet that a copied chain has accepted.
    SetPassed(bool),
}

/// Where a method returns several conditions, each needs a rule of its own.
pub(super) trait Syntax {
    fn chain_name(&self, label: &str) -> String;
    fn rule(&self, matches: &str, action: &Action) -> String;
    fn has_passed(&self, is_expected: bool) -> String;
    fn is_established(&self) -> &'static str;
    fn arrives_on(&self, interface: &str) -> String;
    fn sources(&self, networks: &[IpNet]) -> Vec<String>;
    fn destinations(&self, networks: &[IpNet]) -> Vec<String>;
    /// Adds the sets that the conditions need to `sets`, under names that begin with `label`.
    fn frontends(&self, label: &str, frontends: &[Frontend], sets: &mut Vec<Set>) -> Vec<String>;
}

/// The `mangle` table of one family.
pub(super) struct Iptables(pub Family);

impl Iptables {
    fn each_network(&self, option: &str, networks: &[IpNet]) -> Vec<String> {
        let of_family = networks.iter().filter(|network| Family::from_ip(network.addr()) == self.0);
        of_family.map(|network| format!("{option} {network}")).collect()
    }
}

impl Syntax for Iptables {
    fn chain_name(&self, label: &str) -> String {
        format!("{HOST_RULES_CHAIN}-{}", label.to_ascii_uppercase())
    }

    fn rule(&self, matches: &str, action: &Action) -> String {
        let target = match action {
            Action::Continue => String::new(),
            Action::Drop => "-j DROP".to_owned(),
            Action::Return => "-j RETURN".to_owned(),
            Action::Jump(chain) => format!("-j {chain}"),
            Action::Goto(chain) => format!("-g {chain}"),
            Action::SetPassed(true) => format!("-j MARK --set-xmark {PASSED_MARK:#x}/{PASSED_MARK:#x}"),
            Action::SetPassed(false) => format!("-j MARK --set-xmark 0x0/{PASSED_MARK:#x}"),
        };
        format!("{matches} {target}").trim().to_owned()
    }

    fn has_passed(&self, is_expected: bool) -> String {
        let negation = if is_expected { "" } else { "! " };
        format!("-m mark {negation}--mark {PASSED_MARK:#x}/{PASSED_MARK:#x}")
    }

    fn is_established(&self) -> &'static str {
        "-m conntrack --ctstate ESTABLISHED"
    }

    fn arrives_on(&self, interface: &str) -> String {
        format!("-i {interface}")
    }

    fn sources(&self, networks: &[IpNet]) -> Vec<String> {
        self.each_network("-s", networks)
    }

    fn destinations(&self, networks: &[IpNet]) -> Vec<String> {
        self.each_network("-d", networks)
    }

    fn frontends(&self, _label: &str, frontends: &[Frontend], _sets: &mut Vec<Set>) -> Vec<String> {
        let mut ports: BTreeMap<(Option<IpAddr>, Protocol), Vec<String>> = BTreeMap::new();
        for Frontend { address, protocol, port } in frontends {
            if address.is_none_or(|address| Family::from_ip(address) == self.0) {
                ports.entry((*address, *protocol)).or_default().push(port.to_string());
            }
        }
        let mut conditions = Vec::new();
        for ((address, protocol), ports) in ports {
            for ports in ports.chunks(MAX_MULTIPORT) {
                let to_ports = format!("-p {} -m multiport --dports {}", protocol.name(), ports.join(","));
                conditions.push(match address {
                    Some(address) => format!("-d {} {to_ports}", IpNet::from(address)),
                    None => format!("{to_ports} -m addrtype --dst-type LOCAL"),
                });
            }
        }
        conditions
    }
}

/// A table of the `inet` family.
pub(super) struct Nftables;

impl Nftables {
    fn in_networks(field: &str, networks: &[IpNet]) -> Vec<String> {
        // nft refuses a set whose ranges overlap.
        let networks = IpNet::aggregate(&networks.to_vec());
        let of_family = |(family, keyword): (Family, &str)| {
            let networks = networks.iter().filter(|network| Family::from_ip(network.addr()) == family);
            let elements: Vec<String> = networks.map(ToString::to_string).collect();
            (!elements.is_empty()).then(|| format!("{keyword} {field} {{ {} }}", elements.join(", ")))
        };
        [(Family::V4, "ip"), (Family::V6, "ip6")].into_iter().filter_map(of_family).collect()
    }
}

impl Syntax for Nftables {
    fn chain_name(&self, label: &str) -> String {
        format!("host-{label}")
    }

    fn rule(&self, matches: &str, action: &Action) -> String {
        let statement = match action {
            Action::Continue => String::new(),
            Action::Drop => "drop".to_owned(),
            Action::Return => "return".to_owned(),
            Action::Jump(chain) => format!("jump {chain}"),
            Action::Goto(chain) => format!("goto {chain}"),
            Action::SetPassed(true) => format!("meta mark set meta mark | {PASSED_MARK:#x}"),
            Action::SetPassed(false) => format!("meta mark set meta mark & {:#x}", !PASSED_MARK),
        };
        format!("{matches} {statement}").trim().to_owned()
    }

    fn has_passed(&self, is_expected: bool) -> String {
        let operator = if is_expected { "!=" } else { "==" };
        format!("meta mark & {PASSED_MARK:#x} {operator} 0")
    }

    fn is_established(&self) -> &'static str {
        "ct state established"
    }

    fn arrives_on(&self, interface: &str) -> String {
        format!("iifname \"{interface}\"")
    }

    fn sources(&self, networks: &[IpNet]) -> Vec<String> {
        Self::in_networks("saddr", networks)
    }

    fn destinations(&self, networks: &[IpNet]) -> Vec<String> {
        Self::in_networks("daddr", networks)
    }

    fn frontends(&self, label: &str, frontends: &[Frontend], sets: &mut Vec<Set>) -> Vec<String> {
        let mut conditions = Vec::new();
        for (family, suffix, key, key_type, further) in [
            (Some(Family::V4), "ip", "ip daddr . ", "ipv4_addr . ", ""),
            (Some(Family::V6), "ip6", "ip6 daddr . ", "ipv6_addr . ", ""),
            (None, "ports", "", "", " fib daddr type local"),
        ] {
            let element = |frontend: &Frontend| {
                let address = frontend.address.map(|address| format!("{address} . ")).unwrap_or_default();
                format!("{address}{} . {}", frontend.protocol.name(), frontend.port)
            };
            let selected = frontends.iter().filter(|frontend| frontend.address.map(Family::from_ip) == family);
            let elements: Vec<String> = selected.map(element).collect();
            if elements.is_empty() {
                continue;
            }
            let name = format!("{label}-{suffix}");
            sets.push(Set::new(&name, &format!("type {key_type}inet_proto . inet_service;"), elements));
            conditions.push(format!("{key}meta l4proto . th dport @{name}{further}"));
        }
        conditions
    }
}
