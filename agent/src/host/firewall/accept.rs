//! Plans the iptables chain that accepts Service traffic ahead of the host's firewall. Pure.
//!
//! A packet must be accepted by every table on its way, so an accept in Fairlead's own nftables table would not override a
//! DROP policy in iptables. The chain is therefore in iptables' filter table, in all modes.

use crate::kernel::catalog::{ACCEPT_CHAINS, DOCKER_RAW_CHAIN};
use crate::kernel::keeper::{Chain, Jump, Listing, Position, restore_input};
use crate::plan::host::{ACCEPT_CHAIN, ADMITTED_FLOW_MARK, SERVICE_FLOW_MARK};
use fairlead_proto::model::pod_network::{BRIDGE, VXLAN_PORT};
use ipnet::IpNet;

/// The built-in chains that can jump to the accept chain.
pub const BUILT_IN: [&str; 2] = ["INPUT", "FORWARD"];

/// Returns the input for `iptables-restore --noflush`; empty if nothing has to change.
///
/// `listed` is the output of `iptables -S` for the built-in chains and this one. The jump is kept in the chains named in
/// `wanted`, before every foreign rule, but is only added to a chain that has such a rule or a restrictive policy.
#[must_use]
pub fn plan(listed: &str, wanted: &[&str], chain_prefix: &str) -> String {
    let listing = Listing(listed.to_owned());
    let chain = chain(&listing, wanted, chain_prefix, Vec::new(), Vec::new());
    restore_input(&ACCEPT_CHAINS, &listing, chain.as_slice())
}

/// Returns the IPv6 rules that the pod network's bridge needs, unless Docker manages this table.
///
/// Before version 27, Docker accepts its containers' forwarded packets only in IPv4. No rule matches a packet for the host.
pub(super) fn ipv6_bridge_rules(listing: &Listing) -> Vec<String> {
    if listing.0.contains("-j DOCKER") {
        return Vec::new();
    }
    let mut rules = vec![format!("-i {BRIDGE} -o {BRIDGE} -j ACCEPT")];
    // All global and all unique local addresses.
    for outside in ["2000::/3", "fc00::/7"] {
        rules.push(format!("-d {outside} -i {BRIDGE} -m addrtype ! --dst-type LOCAL -j ACCEPT"));
    }
    rules
}

/// Returns the rule for the pod network's VXLAN packets. The agent exempts only those of nodes from tracking.
pub(super) fn untracked_tunnel_rule() -> String {
    format!("-p udp -m udp --dport {VXLAN_PORT} -m conntrack --ctstate UNTRACKED -j ACCEPT")
}

/// Returns the chain for the `raw` table, if Docker drops packets for the pods there. `subnets` are those of its bridge.
///
/// Docker 28 does so for each container of a network that an earlier version has created, and a network's options cannot
/// be changed. The pod network's own rules guard the containers instead.
pub(super) fn docker_raw_chain(listing: &Listing, subnets: &[IpNet]) -> Option<Chain> {
    let from_elsewhere = format!("! -i {BRIDGE} ");
    let is_protection = |rule: &&str| rule.contains(&from_elsewhere) && rule.ends_with("-j DROP");
    // The chain stays once it exists, so that it is there when the next container starts.
    let is_needed = listing.has_chain(DOCKER_RAW_CHAIN) || listing.rules("PREROUTING").iter().any(is_protection);
    let position = Position::BeforeForeignRules { chain_prefix: None };
    (is_needed && !subnets.is_empty()).then(|| Chain {
        name: DOCKER_RAW_CHAIN.into(),
        rules: subnets.iter().map(|subnet| format!("-d {subnet} -j ACCEPT")).collect(),
        jumps: vec![Jump { from: "PREROUTING", matches: String::new(), position }],
    })
}

fn has_bits(bits: u32) -> String {
    format!("-m connmark --mark {bits:#x}/{bits:#x}")
}

/// Returns the match for the connections of Services and of the pod network.
pub(super) fn is_admitted() -> String {
    has_bits(ADMITTED_FLOW_MARK)
}

/// Returns the rule that spares all other traffic the rest of a chain.
pub(super) fn skip_others() -> String {
    format!("-m connmark ! --mark {ADMITTED_FLOW_MARK:#x}/{ADMITTED_FLOW_MARK:#x} -j RETURN")
}

/// Returns the chain that [`plan`] installs, or `None` if no built-in chain needs it. `exemptions` apply to new
/// connections, and `more_rules` to the packets that are not Service traffic.
pub(super) fn chain(
    listing: &Listing,
    wanted: &[&str],
    chain_prefix: &str,
    exemptions: Vec<String>,
    more_rules: Vec<String>,
) -> Option<Chain> {
    let position = Position::BeforeForeignRules { chain_prefix: Some(chain_prefix.to_owned()) };
    let mut jumps = Vec::new();
    for from in BUILT_IN.into_iter().filter(|built_in| wanted.contains(built_in)) {
        let has_foreign_rule = listing.rules(from).iter().any(|rule| !position.may_follow(rule));
        let may_drop = has_foreign_rule || listing.has_drop_policy(from);
        // A jump stays once it exists, so that it is there when a firewall that is being reloaded closes again.
        let has_jump = !listing.jumps(from, ACCEPT_CHAIN).is_empty();
        if may_drop || has_jump {
            jumps.push(Jump { from, matches: String::new(), position: position.clone() });
        }
    }
    if jumps.is_empty() {
        return None;
    }
    let accept_all = format!("{} -j ACCEPT", is_admitted());
    // This mark includes connections that are older than an upgrade from 0.3.0. A foreign one has passed the firewall already.
    let accept_known = format!("{} -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT", has_bits(SERVICE_FLOW_MARK));
    let rules = if exemptions.is_empty() {
        [vec![accept_all, accept_known], more_rules].concat()
    } else {
        [vec![accept_known], more_rules, vec![skip_others()], exemptions, vec![accept_all]].concat()
    };
    Some(Chain { name: ACCEPT_CHAIN.into(), rules, jumps })
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHAIN: &str = "-N FAIRLEAD-ACCEPT
-A FAIRLEAD-ACCEPT -m connmark --mark 0x8001000/0x8001000 -j ACCEPT
-A FAIRLEAD-ACCEPT -m connmark --mark 0x1000/0x1000 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
";

    fn changes(listed: &str, wanted: &[&str]) -> Vec<String> {
        let text = plan(listed, wanted, "KUBE");
        text.lines().filter(|line| line.starts_with('-')).map(str::to_owned).collect()
    }

    #[test]
    fn leaves_host_without_firewall_unchanged() {
        assert_eq!(plan("-P INPUT ACCEPT\n-P FORWARD ACCEPT\n-A FORWARD -j KUBE-FORWARD\n", &BUILT_IN, "KUBE"), "");
    }

    #[test]
    fn adds_jump_once_for_drop_policy() {
        let expected: Vec<&str> = CHAIN.lines().skip(1).chain(["-I FORWARD -j FAIRLEAD-ACCEPT"]).collect();
        assert_eq!(changes("-P INPUT ACCEPT\n-P FORWARD DROP\n", &BUILT_IN), expected);
        let done = format!("-P FORWARD DROP\n-A FORWARD -j KUBE-FORWARD\n-A FORWARD -j FAIRLEAD-ACCEPT\n{CHAIN}");
        assert_eq!(plan(&done, &BUILT_IN, "KUBE"), "");
    }

    #[test]
    fn moves_jump_ahead_of_foreign_rule() {
        let listed = format!("-A FORWARD -j DOCKER-USER\n-A FORWARD -j FAIRLEAD-ACCEPT\n{CHAIN}");
        assert_eq!(changes(&listed, &BUILT_IN), ["-D FORWARD -j FAIRLEAD-ACCEPT", "-I FORWARD -j FAIRLEAD-ACCEPT"]);
    }

    #[test]
    fn leaves_the_bridge_to_a_docker_that_manages_ipv6() {
        assert_eq!(ipv6_bridge_rules(&Listing("-A FORWARD -j ufw6-before-forward\n".into())).len(), 3);
        assert!(ipv6_bridge_rules(&Listing("-A FORWARD -j DOCKER-USER\n".into())).is_empty());
    }

    #[test]
    fn overrides_only_a_docker_that_protects_the_pods_bridge() {
        let subnets = ["10.244.1.0/24".parse().unwrap()];
        let chain = |rule: &str| docker_raw_chain(&Listing(format!("-A PREROUTING {rule}\n")), &subnets);
        assert_eq!(chain("-d 172.17.0.2/32 ! -i docker0 -j DROP"), None);
        assert_eq!(chain("-d 10.244.1.2/32 ! -i fairlead0 -j DROP").unwrap().rules, ["-d 10.244.1.0/24 -j ACCEPT"]);
    }

    #[test]
    fn removal_preserves_foreign_rules() {
        let listed = format!("-P FORWARD DROP\n-A INPUT -j FAIRLEAD-ACCEPT\n-A INPUT -j ufw-before-input\n{CHAIN}");
        assert_eq!(changes(&listed, &[]), ["-D INPUT -j FAIRLEAD-ACCEPT", "-X FAIRLEAD-ACCEPT"]);
    }
}
