//! Plans the rules that translate port 53 of the node-local address to the listener's port. Pure.
//!
//! They also mark the connection as Service traffic, which takes a container's query past the host's firewall.

use crate::kernel::catalog::DNS_CHAINS;
use crate::kernel::keeper::{Chain, Jump, Position, Table, TableChain};
use crate::packet_path::stages;
use crate::plan::host::{ADMITTED_FLOW_MARK, DNS_CHAIN};
use crate::plan::iptables::rule::service_flow_target;
use fairlead_server_dns::{NODE_LOCAL_ADDRESS, NODE_LOCAL_PORT};
use std::net::{IpAddr, SocketAddr};

/// Where clients send their queries.
pub const FRONTEND: SocketAddr = SocketAddr::new(IpAddr::V4(NODE_LOCAL_ADDRESS), 53);
/// Where the agent listens.
pub const LISTENER: SocketAddr = SocketAddr::new(IpAddr::V4(NODE_LOCAL_ADDRESS), NODE_LOCAL_PORT);

const PROTOCOLS: [&str; 2] = ["udp", "tcp"];

/// Returns the table of nftables mode, in the `ip` family. Containers' queries pass prerouting, and the host's output.
pub fn table() -> Table {
    let port = FRONTEND.port();
    let actions = format!("ct mark set ct mark | {ADMITTED_FLOW_MARK:#x} dnat to {LISTENER}");
    let rules = PROTOCOLS.map(|protocol| format!("ip daddr {NODE_LOCAL_ADDRESS} {protocol} dport {port} {actions}"));
    let chain = |hook| TableChain::base(hook, stages::LOCAL_DNS, hook, rules.to_vec());
    Table { sets: Vec::new(), chains: vec![chain("prerouting"), chain("output")] }
}

/// Returns the same rules as a chain of the iptables nat table.
pub fn chain() -> Chain {
    let mut rules = Vec::new();
    for protocol in PROTOCOLS {
        let matches = format!("-p {protocol} -m {protocol} --dport {}", FRONTEND.port());
        rules.push(format!("{matches} {}", service_flow_target()));
        rules.push(format!("{matches} -j DNAT --to-destination {LISTENER}"));
    }
    let jump = |&from| Jump {
        from,
        // With the address in the jump, other packets skip the chain, and so does the packet tracer.
        matches: format!("-d {NODE_LOCAL_ADDRESS}/32"),
        position: Position::BeforeForeignRules { chain_prefix: None },
    };
    Chain { name: DNS_CHAIN.into(), rules, jumps: DNS_CHAINS.built_in.iter().map(jump).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::keeper::{Listing, restore_input};

    /// Output of iptables 1.8.9, without the jump in PREROUTING.
    const LISTED: &str = "-P OUTPUT ACCEPT
-A OUTPUT -d 169.254.74.53/32 -j FAIRLEAD-DNS
-N FAIRLEAD-DNS
-A FAIRLEAD-DNS -p udp -m udp --dport 53 -j CONNMARK --set-xmark 0x8001000/0x8001000
-A FAIRLEAD-DNS -p udp -m udp --dport 53 -j DNAT --to-destination 169.254.74.53:7454
-A FAIRLEAD-DNS -p tcp -m tcp --dport 53 -j CONNMARK --set-xmark 0x8001000/0x8001000
-A FAIRLEAD-DNS -p tcp -m tcp --dport 53 -j DNAT --to-destination 169.254.74.53:7454
";
    const JUMP: &str = "-d 169.254.74.53/32 -j FAIRLEAD-DNS";
    const DOCKER: &str = "-m addrtype --dst-type LOCAL -j DOCKER";

    fn listed(prerouting: &[&str]) -> String {
        prerouting.iter().fold(LISTED.to_owned(), |text, rule| format!("{text}-A PREROUTING {rule}\n"))
    }

    fn iptables_install(listed: &str) -> String {
        restore_input(&DNS_CHAINS, &Listing(listed.to_owned()), &[chain()])
    }

    fn iptables_remove(listed: &str) -> String {
        restore_input(&DNS_CHAINS, &Listing(listed.to_owned()), &[])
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
