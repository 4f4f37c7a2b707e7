//! Plans the rules that translate port 53 of the node-local address to the listener's port. Pure.
//!
//! They also mark the connection as Service traffic, which takes a container's query past the host's firewall.

use crate::plan::host::{DNS_CHAIN, DNS_TABLE, SERVICE_FLOW_MARK};
use crate::plan::iptables::rule::service_flow_target;
use fairlead_server_dns::{NODE_LOCAL_ADDRESS, NODE_LOCAL_PORT};
use std::net::{IpAddr, SocketAddr};

/// Where clients send their queries.
pub const FRONTEND: SocketAddr = SocketAddr::new(IpAddr::V4(NODE_LOCAL_ADDRESS), 53);
/// Where the agent listens.
pub const LISTENER: SocketAddr = SocketAddr::new(IpAddr::V4(NODE_LOCAL_ADDRESS), NODE_LOCAL_PORT);

/// The chains of the nftables table, each named after its hook.
pub const NFTABLES_CHAINS: [&str; 2] = ["prerouting", "output"];
/// The built-in chains of the iptables nat table that jump to [`DNS_CHAIN`].
pub const BUILT_IN: [&str; 2] = ["PREROUTING", "OUTPUT"];

const PROTOCOLS: [&str; 2] = ["udp", "tcp"];
/// Before iptables and the container engines (-100), which translate a published port 53 on every local address.
const NAT_PRIORITY: i32 = -110;

/// Returns the `nft` script that creates the table or replaces its rules.
pub fn nftables_install() -> String {
    let (table, port) = (format!("ip {DNS_TABLE}"), FRONTEND.port());
    let mut script = format!("add table {table}\nflush table {table}\n");
    for chain in NFTABLES_CHAINS {
        let hook = format!("type nat hook {chain} priority {NAT_PRIORITY}; policy accept;");
        script += &format!("add chain {table} {chain} {{ {hook} }}\n");
        for protocol in PROTOCOLS {
            let matches = format!("ip daddr {NODE_LOCAL_ADDRESS} {protocol} dport {port}");
            let actions = format!("ct mark set ct mark | {SERVICE_FLOW_MARK:#x} dnat to {LISTENER}");
            script += &format!("add rule {table} {chain} {matches} {actions}\n");
        }
    }
    script
}

/// Returns the `nft` script that deletes the table. It also succeeds if there is none.
pub fn nftables_remove() -> String {
    format!("add table ip {DNS_TABLE}\ndelete table ip {DNS_TABLE}\n")
}

/// Returns the input for `iptables-restore --noflush` that installs the rules; empty if they are in place.
///
/// `listed` is the output of `iptables -t nat -S` for [`BUILT_IN`] and [`DNS_CHAIN`].
pub fn iptables_install(listed: &str) -> String {
    let mut lines = Vec::new();
    let wanted = chain_rules();
    if rules_of(listed, DNS_CHAIN) != wanted {
        lines.push(declaration());
        lines.extend(wanted.iter().map(|rule| format!("-A {DNS_CHAIN} {rule}")));
    }
    // With the address in the jump, other packets skip the chain, and so does the packet tracer.
    let jump = format!("-d {NODE_LOCAL_ADDRESS}/32 -j {DNS_CHAIN}");
    for chain in BUILT_IN {
        let (rules, mut deletions) = (rules_of(listed, chain), jump_deletions(listed, chain));
        let first = rules.iter().find(|rule| !belongs_to_data_plane(rule));
        if deletions.len() != 1 || first != Some(&jump.as_str()) {
            lines.append(&mut deletions);
            lines.push(format!("-I {chain} {jump}"));
        }
    }
    transaction(&lines)
}

/// Like [`iptables_install`], but removes the rules.
pub fn iptables_remove(listed: &str) -> String {
    if !listed.lines().any(|line| line.strip_prefix("-N ") == Some(DNS_CHAIN)) {
        return String::new();
    }
    let mut lines = vec![declaration()];
    lines.extend(BUILT_IN.into_iter().flat_map(|chain| jump_deletions(listed, chain)));
    lines.push(format!("-X {DNS_CHAIN}"));
    transaction(&lines)
}

/// The rules of [`DNS_CHAIN`], as iptables prints them.
fn chain_rules() -> Vec<String> {
    let targets = [service_flow_target(), format!("-j DNAT --to-destination {LISTENER}")];
    let rule =
        |protocol: &str, target: &str| format!("-p {protocol} -m {protocol} --dport {} {target}", FRONTEND.port());
    PROTOCOLS.into_iter().flat_map(|protocol| targets.each_ref().map(|target| rule(protocol, target))).collect()
}

/// Creates [`DNS_CHAIN`], or empties it.
fn declaration() -> String {
    format!(":{DNS_CHAIN} - [0:0]")
}

fn rules_of<'a>(listed: &'a str, chain: &str) -> Vec<&'a str> {
    let head = format!("-A {chain} ");
    listed.lines().filter_map(|line| line.strip_prefix(head.as_str())).collect()
}

fn target_of(rule: &str) -> &str {
    rule.rsplit_once("-j ").map_or("", |(_, target)| target)
}

fn jump_deletions(listed: &str, chain: &str) -> Vec<String> {
    let jumps = rules_of(listed, chain).into_iter().filter(|rule| target_of(rule) == DNS_CHAIN);
    jumps.map(|rule| format!("-D {chain} {rule}")).collect()
}

/// True for a jump of IPVS mode, or of iptables mode with any chain prefix. These may come first.
fn belongs_to_data_plane(rule: &str) -> bool {
    let target = target_of(rule);
    target != DNS_CHAIN && (target.starts_with("FAIRLEAD-") || target.ends_with("-SERVICES"))
}

fn transaction(lines: &[String]) -> String {
    if lines.is_empty() { String::new() } else { format!("*nat\n{}\nCOMMIT\n", lines.join("\n")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Output of iptables 1.8.9, without the jump in PREROUTING.
    const LISTED: &str = "-P OUTPUT ACCEPT
-A OUTPUT -d 169.254.74.53/32 -j FAIRLEAD-DNS
-N FAIRLEAD-DNS
-A FAIRLEAD-DNS -p udp -m udp --dport 53 -j CONNMARK --set-xmark 0x1000/0x1000
-A FAIRLEAD-DNS -p udp -m udp --dport 53 -j DNAT --to-destination 169.254.74.53:7454
-A FAIRLEAD-DNS -p tcp -m tcp --dport 53 -j CONNMARK --set-xmark 0x1000/0x1000
-A FAIRLEAD-DNS -p tcp -m tcp --dport 53 -j DNAT --to-destination 169.254.74.53:7454
";
    const JUMP: &str = "-d 169.254.74.53/32 -j FAIRLEAD-DNS";
    const DOCKER: &str = "-m addrtype --dst-type LOCAL -j DOCKER";

    fn listed(prerouting: &[&str]) -> String {
        prerouting.iter().fold(LISTED.to_owned(), |text, rule| format!("{text}-A PREROUTING {rule}\n"))
    }

    #[test]
    fn keeps_jump_that_only_the_data_plane_precedes() {
        assert_eq!(iptables_install(&listed(&["-j KUBE-SERVICES", "-j FAIRLEAD-MARK", JUMP, DOCKER])), "");
    }

    #[test]
    fn leaves_one_jump_ahead_of_foreign_rules() {
        let (delete, insert) = (format!("-D PREROUTING {JUMP}\n"), format!("-I PREROUTING {JUMP}\n"));
        for (prerouting, deletions) in [(&[DOCKER][..], 0), (&[DOCKER, JUMP][..], 1), (&[JUMP, JUMP][..], 2)] {
            let expected = format!("*nat\n{}{insert}COMMIT\n", delete.repeat(deletions));
            assert_eq!(iptables_install(&listed(prerouting)), expected);
        }
    }

    #[test]
    fn removal_preserves_foreign_rules() {
        assert_eq!(iptables_remove(&format!("-A PREROUTING {DOCKER}\n")), "");
        assert_eq!(
            iptables_remove(&listed(&[JUMP, DOCKER])),
            format!("*nat\n:FAIRLEAD-DNS - [0:0]\n-D PREROUTING {JUMP}\n-D OUTPUT {JUMP}\n-X FAIRLEAD-DNS\nCOMMIT\n")
        );
    }

    #[test]
    fn ipvs_mode_accepts_the_same_address() {
        assert_eq!(crate::plan::host::DNS_ADDRESS, NODE_LOCAL_ADDRESS);
    }
}
