//! Plans the nftables tables that every node keeps for the cluster's pool addresses. Pure.
//!
//! The `inet` table refuses what the data plane has not translated. The host would otherwise forward such a packet back
//! onto the network that it came from. IPVS mode refuses it by itself, but makes the addresses local on every node. The
//! `arp` table keeps the kernel from speaking for them. The `ip` and `ip6` tables hold the `handoff_rules`, because the
//! `inet` family cannot copy packets.

use crate::announce::assignments::Ports;
use crate::announce::handoff_rules::Handoffs;
use crate::host::POOLS_TABLE;
use crate::plan::Family;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr};

/// The family of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TableFamily {
    /// IPv4 and IPv6.
    Inet,
    /// ARP.
    Arp,
    /// IPv4 or IPv6 alone.
    Single(Family),
}

impl TableFamily {
    /// All families. The `inet` table comes first, because it must let the others' copies pass.
    pub const ALL: [Self; 4] = [Self::Inet, Self::Arp, Self::Single(Family::V4), Self::Single(Family::V6)];

    fn table(self) -> String {
        let keyword = match self {
            Self::Inet => "inet",
            Self::Arp => "arp",
            Self::Single(Family::V4) => "ip",
            Self::Single(Family::V6) => "ip6",
        };
        format!("{keyword} {POOLS_TABLE}")
    }

    /// Returns a script for `nft --check` that fails if the kernel lacks what this family's table needs.
    pub fn support_check(self) -> String {
        let Self::Single(family) = self else { return self.removal() };
        let loopback = if family == Family::V4 { "127.0.0.1" } else { "::1" };
        format!("table {} {{\nchain check {{\ndup to {loopback} device \"lo\"\n}}\n}}\n", self.table())
    }

    /// Returns the script that deletes this family's table, whether or not it exists.
    pub fn removal(self) -> String {
        format!("add table {0}\ndelete table {0}\n", self.table())
    }
}

/// What the tables are planned from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inputs {
    /// The pool addresses, without any that an interface of this host has.
    pub addresses: BTreeMap<IpAddr, Ports>,
    /// Whether the data plane translates addresses before routing, as all but IPVS do.
    pub translates: bool,
    /// Whether the addresses may have local routes.
    pub has_local_routes: bool,
    /// The first IPv4 address of each interface, by index.
    pub primary_addresses: BTreeMap<u32, Ipv4Addr>,
    /// The former owner of each address that may still have connections to it.
    pub handoffs: BTreeMap<IpAddr, NextHop>,
}

/// Another node on the segment of an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NextHop {
    /// The node's own address on that segment, in the same family.
    pub address: IpAddr,
    /// The name of this node's interface to that segment.
    pub interface: String,
}

/// One table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table {
    family: TableFamily,
    /// The declarations of its sets and chains.
    body: String,
    /// The name of a set, and an element of it.
    elements: BTreeSet<(&'static str, String)>,
}

impl Inputs {
    /// Returns the table of a family, or `None` if it is not needed. `is_ipv6_router` says whether the host would send
    /// ICMPv6 redirects without Fairlead.
    pub fn table(&self, family: TableFamily, is_ipv6_router: bool) -> Option<Table> {
        let mut elements = BTreeSet::new();
        let body = match family {
            TableFamily::Inet => inet_body(self.addresses.keys().any(IpAddr::is_ipv6), is_ipv6_router),
            TableFamily::Arp => arp_body(&self.primary_addresses),
            TableFamily::Single(single) => {
                return Some(Table {
                    family,
                    body: Handoffs::new(&self.handoffs, single)?.nftables_chains(),
                    elements,
                });
            }
        };
        for (ip, ports) in &self.addresses {
            let (addresses, served) = if ip.is_ipv4() { ("addresses4", "served4") } else { ("addresses6", "served6") };
            match family {
                TableFamily::Inet if self.translates => {
                    elements.insert((addresses, ip.to_string()));
                    let frontends = ports.iter().map(|(protocol, port)| format!("{ip} . {} . {port}", protocol.name()));
                    elements.extend(frontends.map(|frontend| (served, frontend)));
                    let handoffs = if ip.is_ipv4() { "handoffs4" } else { "handoffs6" };
                    elements.extend(self.handoffs.contains_key(ip).then(|| (handoffs, ip.to_string())));
                }
                TableFamily::Arp if self.has_local_routes && ip.is_ipv4() => {
                    elements.insert((addresses, ip.to_string()));
                }
                _ => {}
            }
        }
        (!elements.is_empty()).then_some(Table { family, body, elements })
    }
}

/// The chains run after destination NAT and the data plane's own rejections. A packet for a served port that is still
/// untranslated is left to the data plane, which may want to drop it silently.
///
/// With `br_netfilter`, a unicast solicitation passes prerouting before it reaches the packet socket. It is therefore
/// dropped only once it has been routed. The copies for a former owner pass the output hook, untracked.
///
/// Every packet of the host passes these chains, so those of established connections leave at the first rule.
fn inet_body(has_ipv6: bool, is_ipv6_router: bool) -> String {
    // The kernel suppresses IPv4 redirects for translated connections, but not IPv6 redirects.
    let redirects = if has_ipv6 && !is_ipv6_router { "icmpv6 type nd-redirect drop" } else { "" };
    let forward = "chain forward {
  type filter hook forward priority -80; policy accept;
  ip6 daddr @addresses6 icmpv6 type nd-neighbor-solicit ip6 hoplimit != 255 drop
}";
    let forward = if has_ipv6 { forward } else { "" };
    let dispatch = "ip daddr @addresses4 goto refuse; ip6 daddr @addresses6 goto refuse;";
    format!(
        "set addresses4 {{ type ipv4_addr; }}
set addresses6 {{ type ipv6_addr; }}
set handoffs4 {{ type ipv4_addr; }}
set handoffs6 {{ type ipv6_addr; }}
set served4 {{ type ipv4_addr . inet_proto . inet_service; }}
set served6 {{ type ipv6_addr . inet_proto . inet_service; }}
chain refuse {{
  fib daddr type local accept
  ct state related accept
  icmpv6 type nd-neighbor-solicit accept
  ct state invalid,untracked drop
  ip daddr . meta l4proto . th dport @served4 accept
  ip6 daddr . meta l4proto . th dport @served6 accept
  meta l4proto tcp reject with tcp reset
  reject
}}
chain prerouting {{
  type filter hook prerouting priority -80; policy accept;
  ct state established accept
  {dispatch}
}}
{forward}
chain output {{
  type filter hook output priority -80; policy accept;
  ct state established accept
  ct state untracked ip daddr @handoffs4 accept
  ct state untracked ip6 daddr @handoffs6 accept
  {dispatch}
  {redirects}
}}
"
    )
}

/// The kernel's own ARP requests name the source of the waiting packet as their sender, which would claim the address.
fn arp_body(primary_addresses: &BTreeMap<u32, Ipv4Addr>) -> String {
    let rule = |(index, ip): (&u32, &Ipv4Addr)| format!("  oif {index} arp saddr ip set {ip} accept\n");
    let senders: String = primary_addresses.iter().map(rule).collect();
    format!(
        "set addresses4 {{ type ipv4_addr; }}
chain replace-sender {{
{senders}  arp saddr ip set 0.0.0.0
}}
chain input {{
  type filter hook input priority 0; policy accept;
  arp operation request arp daddr ip @addresses4 drop
}}
chain output {{
  type filter hook output priority 0; policy accept;
  arp operation request arp saddr ip @addresses4 goto replace-sender
}}
"
    )
}

impl Table {
    /// Returns the `nft` script that turns `installed` into this table; empty if they are equal. Without `installed`,
    /// the script replaces whatever the kernel has.
    pub fn script(&self, installed: Option<&Self>) -> String {
        let (table, none) = (self.family.table(), BTreeSet::new());
        let (mut script, old) = match installed.filter(|installed| installed.body == self.body) {
            Some(installed) => (String::new(), &installed.elements),
            None => (format!("{}table {table} {{\n{}}}\n", self.family.removal(), self.body), &none),
        };
        for (verb, elements) in [("delete", old.difference(&self.elements)), ("add", self.elements.difference(old))] {
            let mut by_set: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
            elements.for_each(|(set, element)| by_set.entry(*set).or_default().push(element));
            for (set, elements) in by_set {
                // Writing to a String cannot fail.
                let _ = writeln!(script, "{verb} element {table} {set} {{ {} }}", elements.join(", "));
            }
        }
        script
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::service::Protocol;

    fn inputs(addresses: &[(&str, u16)]) -> Inputs {
        let addresses = addresses.iter().map(|(ip, port)| (ip.parse().unwrap(), [(Protocol::Tcp, *port)].into()));
        Inputs { addresses: addresses.collect(), translates: true, ..Inputs::default() }
    }

    #[test]
    fn tables_exist_only_when_needed() {
        let planned = |inputs: Inputs| TableFamily::ALL.map(|family| inputs.table(family, false).is_some());
        let ipvs = |inputs| Inputs { translates: false, has_local_routes: true, ..inputs };
        assert_eq!(planned(inputs(&[])), [false, false, false, false]);
        assert_eq!(planned(inputs(&[("192.0.2.200", 80)])), [true, false, false, false]);
        assert_eq!(planned(ipvs(inputs(&[("192.0.2.200", 80)]))), [false, true, false, false]);
        assert_eq!(planned(ipvs(inputs(&[("2001:db8::200", 80)]))), [false, false, false, false]);
    }

    #[test]
    fn update_touches_only_changed_elements() {
        let table =
            |port| inputs(&[("192.0.2.200", 80), ("192.0.2.201", port)]).table(TableFamily::Inet, false).unwrap();
        assert_eq!(table(80).script(Some(&table(80))), "");
        assert_eq!(
            table(443).script(Some(&table(80))),
            "delete element inet fairlead-pools served4 { 192.0.2.201 . tcp . 80 }\n\
             add element inet fairlead-pools served4 { 192.0.2.201 . tcp . 443 }\n"
        );
    }

    #[test]
    fn router_keeps_sending_redirects() {
        let script =
            |is_router| inputs(&[("2001:db8::200", 80)]).table(TableFamily::Inet, is_router).unwrap().script(None);
        assert!(script(false).contains("nd-redirect") && !script(true).contains("nd-redirect"));
    }
}
