//! Finds the hosts that the firewall keeps from a port, and the commands that admit only them. Pure.

use super::audience::{Audience, Sender};
use super::fix::Scope;
pub use super::fix::display_network;
use super::{Blocker, Hook, Packet, PortOpening, Ruleset};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// With more rules than this about parts of a subnet, it is not examined whether they all treat a port alike.
const MAX_PARTS: usize = 64;

/// A rule that keeps hosts from a port, and how to admit them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advice {
    /// The rule and the command.
    pub blocker: Blocker,
    /// Whom the command admits. Empty if it has a placeholder for an address.
    pub sources: Vec<IpNet>,
    /// Where plain rules for `sources` are the whole fix.
    pub opening: Option<PortOpening>,
    /// Whether the command leaves some blocked hosts out, because it would be too long.
    pub(crate) is_partial: bool,
}

/// The senders that are blocked in the same way.
struct Blockade {
    template: Advice,
    /// The packet of one of them.
    packet: Packet,
    sources: BTreeSet<IpNet>,
}

/// Evaluates one firewall for many senders.
pub struct Advisor<'a> {
    rules: &'a Ruleset,
    /// The sources that rules name, and their prefix lengths.
    named: BTreeSet<IpNet>,
    prefixes: BTreeSet<u8>,
    max_command_bytes: usize,
}

impl<'a> Advisor<'a> {
    /// Creates an advisor whose commands can have any length.
    #[must_use]
    pub fn new(rules: &'a Ruleset) -> Self {
        let named = rules.source_networks();
        let prefixes = named.iter().map(IpNet::prefix_len).collect();
        Self { rules, named, prefixes, max_command_bytes: usize::MAX }
    }

    pub(crate) fn with_limit(self, max_command_bytes: usize) -> Self {
        Self { max_command_bytes, ..self }
    }

    /// Returns the advice for those of `audience` who cannot send the incoming `packet`.
    #[must_use]
    pub fn for_audience(&self, packet: &Packet, audience: &Audience) -> Vec<Advice> {
        // The rules cannot tell the senders of a group apart, so a large cluster needs few evaluations.
        let mut groups: BTreeMap<_, Vec<IpAddr>> = BTreeMap::new();
        for Sender { address, interface } in &audience.hosts {
            groups.entry((interface, self.narrowest_named(*address))).or_default().push(*address);
        }
        let mut blocked: Vec<Blockade> = Vec::new();
        for ((interface, _), addresses) in groups {
            let in_interface = interface.clone().or_else(|| packet.in_interface.clone());
            let packet = Packet { source: addresses.first().copied(), in_interface, ..packet.clone() };
            // With the placeholder, the groups that one command can admit get the same advice.
            let Some(template) = self.for_unknown_host(&packet) else { continue };
            let subnet = audience.subnet.filter(|subnet| self.treats_alike(&packet, *subnet));
            let cover = |ip: IpAddr| subnet.filter(|subnet| subnet.contains(&ip)).unwrap_or(ip.into());
            let sources = addresses.into_iter().map(cover);
            match blocked.iter_mut().find(|known| known.template == template) {
                Some(known) => known.sources.extend(sources),
                None => blocked.push(Blockade { template, packet, sources: sources.collect() }),
            }
        }
        let advise = |blockade: Blockade| self.fitting(&blockade.packet, Vec::from_iter(blockade.sources));
        let mut all: Vec<Advice> = blocked.into_iter().filter_map(advise).collect();
        if all.is_empty() && audience.has_hidden_host {
            all.extend(self.for_unknown_host(&Packet { source: None, ..packet.clone() }));
        }
        all
    }

    /// Returns the advice if `network` cannot send the incoming `packet`, as judged by its first and last address.
    #[must_use]
    pub fn for_network(&self, packet: &Packet, network: IpNet) -> Option<Advice> {
        let from = |ip| self.fitting(&Packet { source: Some(ip), ..packet.clone() }, vec![network]);
        from(network.network()).or_else(|| from(network.broadcast()))
    }

    /// Like [`Self::for_network`], unless the rules make a distinction within `network`, which the command would undo.
    #[must_use]
    pub fn for_whole_network(&self, packet: &Packet, network: IpNet) -> Option<Advice> {
        let packet = Packet { source: Some(network.network()), ..packet.clone() };
        self.fitting(&packet, vec![network]).filter(|_| self.treats_alike(&packet, network))
    }

    /// Returns the advice, with a placeholder for the sender's address, if the incoming `packet` is blocked.
    #[must_use]
    pub fn for_unknown_host(&self, packet: &Packet) -> Option<Advice> {
        self.advice(Hook::Input, packet, &Scope::FromUnknown)
    }

    /// Returns the advice if `packet` is blocked. Its command admits everything to `network`, if that is given.
    pub(crate) fn for_packet(&self, hook: Hook, packet: &Packet, network: Option<IpNet>) -> Option<Advice> {
        self.advice(hook, packet, &network.map_or(Scope::Packet, Scope::To))
    }

    fn advice(&self, hook: Hook, packet: &Packet, scope: &Scope) -> Option<Advice> {
        let (blocker, opening) = self.rules.examine(hook, packet, scope)?;
        let sources = if let Scope::From(sources) = scope { sources.clone() } else { Vec::new() };
        Some(Advice { blocker, sources, opening, is_partial: false })
    }

    /// Returns the advice for as many of `sources` as fit into a command.
    fn fitting(&self, packet: &Packet, mut sources: Vec<IpNet>) -> Option<Advice> {
        let wanted = sources.len();
        loop {
            let advice = self.advice(Hook::Input, packet, &Scope::From(sources.clone()))?;
            if advice.blocker.fix.len() <= self.max_command_bytes || sources.len() == 1 {
                return Some(Advice { is_partial: sources.len() < wanted, ..advice });
            }
            sources.truncate(sources.len() * 3 / 4);
        }
    }

    fn narrowest_named(&self, ip: IpAddr) -> Option<IpNet> {
        let around = self.prefixes.iter().rev().filter_map(|prefix| IpNet::new(ip, *prefix).ok());
        around.map(|network| network.trunc()).find(|network| self.named.contains(network))
    }

    /// Returns whether all of `subnet` is blocked like `packet`. Otherwise the administrator has banned some of its hosts or
    /// admits them one by one, and a rule for the subnet would undo that.
    fn treats_alike(&self, packet: &Packet, subnet: IpNet) -> bool {
        let blocking_rule = |source| {
            let blocker = self.rules.blocker(Hook::Input, &Packet { source, ..packet.clone() });
            blocker.map(|blocker| blocker.rule)
        };
        let parts: Vec<&IpNet> = self.named.iter().filter(|named| subnet.contains(*named)).collect();
        let mut samples = parts.iter().map(|part| part.addr()).chain([subnet.network(), subnet.broadcast()]);
        let expected = blocking_rule(packet.source);
        parts.len() <= MAX_PARTS && samples.all(|ip| blocking_rule(Some(ip)) == expected)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::network::tests::{host, ips};
    use std::net::SocketAddr;

    const UFW: &str = include_str!("fixtures/ufw.iptables");

    fn ufw(user_rules: &[&str]) -> Ruleset {
        let added: String = user_rules.iter().map(|rule| format!("-A ufw-user-input {rule}\n")).collect();
        let mut rules = Ruleset::default();
        rules.add_iptables("iptables", false, &UFW.replace("COMMIT", &format!("{added}COMMIT")));
        rules.add_iptables("ip6tables", true, include_str!("fixtures/ufw.ip6tables"));
        rules
    }

    fn nftables(json: &str) -> Ruleset {
        let mut rules = Ruleset::default();
        rules.add_nftables(json).unwrap();
        rules
    }

    fn advise(advisor: &Advisor<'_>, own: &str, nodes: &[&str]) -> Vec<Advice> {
        let own_ip = own.parse::<IpNet>().unwrap().addr();
        let nodes: Vec<_> = nodes.iter().map(|node| ips(&[node])).collect();
        let packet = Packet {
            protocol: "tcp",
            source: None,
            destination: SocketAddr::new(own_ip, 8080),
            destination_is_local: true,
            in_interface: Some("eth0".to_owned()),
            out_interface: None,
            established: false,
            translated: false,
        };
        advisor.for_audience(&packet, &Audience::new(&host(&[("eth0", own)]), own_ip, &nodes))
    }

    fn commands(rules: &Ruleset, own: &str, nodes: &[&str]) -> Vec<String> {
        advise(&Advisor::new(rules), own, nodes).into_iter().map(|advice| advice.blocker.fix).collect()
    }

    fn allow(source: &str) -> String {
        format!("ufw allow from {source} to any port 8080 proto tcp")
    }

    #[test]
    fn a_private_subnet_covers_its_nodes_and_no_others() {
        let found = commands(&ufw(&[]), "10.0.0.11/24", &["10.0.0.12", "10.0.0.13", "10.1.0.14"]);
        assert_eq!(found, [format!("{} && {}", allow("10.0.0.0/24"), allow("10.1.0.14"))]);
        assert_eq!(commands(&ufw(&[]), "fd00::11/64", &["fd00::12"]), [allow("fd00::/64")]);
    }

    #[test]
    fn every_firewall_names_each_public_node() {
        let of = |rules: &Ruleset| commands(rules, "203.0.113.11/24", &["203.0.113.12", "203.0.113.13"]).join("; ");
        assert_eq!(of(&ufw(&[])), format!("{} && {}", allow("203.0.113.12"), allow("203.0.113.13")));
        let rich =
            |ip| format!("--add-rich-rule='rule family=ipv4 source address={ip} port port=8080 protocol=tcp accept'");
        let (first, second) = (rich("203.0.113.12"), rich("203.0.113.13"));
        assert_eq!(
            of(&nftables(include_str!("fixtures/firewalld.json"))),
            format!(
                "firewall-cmd --zone=work {first} {second} && firewall-cmd --permanent --zone=work {first} {second}"
            )
        );
        assert_eq!(
            of(&nftables(include_str!("fixtures/native.json"))),
            "nft insert rule inet filter input ip saddr '{ 203.0.113.12, 203.0.113.13 }' tcp dport 8080 accept"
        );
        let mut plain = Ruleset::default();
        plain.add_iptables("iptables", false, "*filter\n:INPUT DROP [0:0]\nCOMMIT\n");
        assert_eq!(of(&plain), "iptables -I INPUT -s 203.0.113.12,203.0.113.13 -p tcp --dport 8080 -j ACCEPT");
        assert_eq!(commands(&ufw(&[]), "2001:db8::11/64", &["2001:db8::12"]), [allow("2001:db8::12")]);
    }

    #[test]
    fn a_new_node_is_noticed_beside_the_admitted_ones() {
        let rules = ufw(&["-s 203.0.113.12/32 -p tcp -m tcp --dport 8080 -j ACCEPT"]);
        assert!(commands(&rules, "203.0.113.11/24", &["203.0.113.12"]).is_empty());
        assert_eq!(commands(&rules, "203.0.113.11/24", &["203.0.113.12", "203.0.113.13"]), [allow("203.0.113.13")]);
    }

    #[test]
    fn the_subnet_does_not_undo_a_distinction_within_it() {
        let for_node = |rule| commands(&ufw(&[rule]), "10.0.0.11/24", &["10.0.0.12"]);
        assert_eq!(for_node("-s 10.0.0.66/32 -j DROP"), [allow("10.0.0.12")]);
        assert_eq!(for_node("-s 10.0.0.13/32 -p tcp -m tcp --dport 8080 -j ACCEPT"), [allow("10.0.0.12")]);
        assert_eq!(for_node("-s 10.0.0.13/32 -p tcp -m tcp --dport 23 -j ACCEPT"), [allow("10.0.0.0/24")]);
    }

    #[test]
    fn a_node_behind_nat_gets_a_placeholder() {
        assert_eq!(commands(&ufw(&[]), "203.0.113.11/24", &["192.168.1.5"]), [allow("ADDRESS")]);
    }

    #[test]
    fn a_command_that_would_be_too_long_admits_some_nodes() {
        let nodes: Vec<String> = (20..220).map(|number| format!("203.0.113.{number}")).collect();
        let nodes: Vec<&str> = nodes.iter().map(String::as_str).collect();
        let rules = ufw(&[]);
        let [advice] = &advise(&Advisor::new(&rules).with_limit(1000), "203.0.113.11/24", &nodes)[..] else { panic!() };
        assert!(advice.is_partial && (700..=1000).contains(&advice.blocker.fix.len()), "{advice:?}");
    }
}
