//! Removes the firewall rules of a podman network that no longer exists.
//!
//! netavark does so when a bridge loses its last port. The probes' port outlasts the last container, so it never does.

use crate::kernel::KernelError;
use crate::kernel::linux::run;
use ipnet::IpNet;

/// Blocks. A program or table that is missing has no rules.
pub(super) fn remove_rules(subnet: IpNet) -> Result<(), KernelError> {
    let iptables = if subnet.addr().is_ipv4() { "iptables" } else { "ip6tables" };
    for table in ["filter", "nat"] {
        let listing = run(None, iptables, &["--wait", "--table", table, "--list-rules"], "").unwrap_or_default();
        for command in plan_iptables(&listing, subnet) {
            let arguments: Vec<&str> = ["--wait", "--table", table].into_iter().chain(command.split(' ')).collect();
            run(None, iptables, &arguments, "")?;
        }
    }
    let listing = run(None, "nft", &["--handle", "list", "table", "inet", "netavark"], "").unwrap_or_default();
    let script = plan_nftables(&listing, subnet);
    if script.is_empty() { Ok(()) } else { run(None, "nft", &["--file", "-"], &script).map(drop) }
}

fn names(rule: &str, subnet: IpNet) -> bool {
    rule.contains(&format!(" {subnet} "))
}

fn plan_iptables(listing: &str, subnet: IpNet) -> Vec<String> {
    let mut commands = Vec::new();
    for rule in listing.lines().filter(|rule| names(rule, subnet)).filter_map(|rule| rule.strip_prefix("-A ")) {
        let target = rule.rsplit(' ').next().unwrap_or_default();
        if rule.starts_with("NETAVARK_FORWARD ") {
            commands.push(format!("-D {rule}"));
        } else if rule.starts_with("POSTROUTING ") && target.starts_with("NETAVARK-") {
            commands.extend([format!("-D {rule}"), format!("-F {target}"), format!("-X {target}")]);
        }
    }
    commands
}

fn plan_nftables(listing: &str, subnet: IpNet) -> String {
    let (mut chain, mut commands) = ("", Vec::new());
    for line in listing.lines().map(str::trim) {
        let words: Vec<&str> = line.split(' ').collect();
        let is_shared_chain = matches!(chain, "INPUT" | "FORWARD" | "POSTROUTING");
        match words.as_slice() {
            ["chain", name, ..] => chain = name,
            [rule @ .., "#", "handle", handle] if is_shared_chain && names(line, subnet) => {
                commands.push(format!("delete rule inet netavark {chain} handle {handle}\n"));
                if let [.., "jump", own] = rule
                    && own.starts_with("nv_")
                {
                    commands.push(format!("delete chain inet netavark {own}\n"));
                }
            }
            _ => {}
        }
    }
    commands.concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_netavarks_rules_for_the_subnet_are_removed() {
        let subnet = "10.244.1.0/24".parse().unwrap();
        let iptables = "-A POSTROUTING -s 10.244.1.0/24 -j NETAVARK-CE\n-A POSTROUTING -s 10.244.1.0/24 -j MASQUERADE\n\
                        -A NETAVARK_FORWARD -s 10.88.0.0/16 -j ACCEPT\n";
        let expected = ["-D POSTROUTING -s 10.244.1.0/24 -j NETAVARK-CE", "-F NETAVARK-CE", "-X NETAVARK-CE"];
        assert_eq!(plan_iptables(iptables, subnet), expected);
        let nftables = "chain POSTROUTING { # handle 3\n ip saddr 10.244.1.0/24 jump nv_a # handle 9\n}\n\
                        chain nv_a { # handle 5\n ip daddr 10.244.1.0/24 accept # handle 6\n}\n";
        let expected = "delete rule inet netavark POSTROUTING handle 9\ndelete chain inet netavark nv_a\n";
        assert_eq!(plan_nftables(nftables, subnet), expected);
    }
}
