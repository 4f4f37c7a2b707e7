//! Holds back new TCP connections from the reset of the open ones until their rules are gone.
//!
//! A client reconnects as soon as it is reset. If this host accepted that connection, it would end in silence a moment
//! later. Its SYN is dropped rather than refused, so that its repetition can reach an address's next owner.

use crate::kernel::KernelError;
use crate::kernel::catalog::{CLOSING_CHAIN, CLOSING_CHAINS, CLOSING_TABLE};
use crate::kernel::keeper::{
    self, Chain, ChainKeeper, Inventory, Jump, Position, Table, TableChain, TableFamily, TableKeeper, match_bits,
    match_family,
};
use crate::packet_path::stages;
use crate::plan::Family;
use crate::plan::host::ADMITTED_FLOW_MARK;
use crate::plan::nftables::set::family_name;
use ipnet::IpNet;

/// Which connections to Services and pods are held back.
pub(super) struct Gate<'a> {
    pub families: &'a [Family],
    /// If set, a connection passes if its client or its endpoint is in one of these networks of this host.
    pub local: Option<&'a [IpNet]>,
}

impl Gate<'_> {
    /// Installs the rules, which stay until [`keeper::remove_closing`] is called. Blocks, and acts in the calling thread's
    /// network namespace.
    ///
    /// # Errors
    /// Neither nftables nor iptables accepts them.
    pub fn close(&self, inventory: &Inventory) -> Result<(), KernelError> {
        let Err(error) = TableKeeper::new(inventory, TableFamily::Inet, CLOSING_TABLE).sync(Some(&self.table())) else {
            return Ok(());
        };
        tracing::debug!(%error, "nftables is unavailable, so iptables holds back new connections");
        let mut result = Ok(());
        for family in self.families {
            let mut keeper = ChainKeeper::new(inventory, &CLOSING_CHAINS, keeper::default_iptables(*family));
            result = result.and(keeper.sync(&[self.chain(*family)]).map(drop));
        }
        result
    }

    /// Whatever passes the input hook is either for this host, or passes the postrouting hook later.
    fn has_input_hook(&self) -> bool {
        self.local.is_none()
    }

    fn local_networks(&self, family: Family) -> impl Iterator<Item = &IpNet> {
        self.local.into_iter().flatten().filter(move |net| Family::from_ip(net.addr()) == family)
    }

    fn table(&self) -> Table {
        let mut closing = Vec::new();
        for &family in self.families {
            let ip = family_name(family);
            for net in self.local_networks(family) {
                closing.extend(["saddr", "daddr"].map(|side| format!("{ip} {side} {net} accept")));
            }
            closing.push(format!("{} drop", match_family(family)));
        }
        let entry = format!("ct state new meta l4proto tcp {} goto closing", match_bits(ADMITTED_FLOW_MARK));
        let mut chains = vec![TableChain::regular("closing", closing)];
        for hook in self.has_input_hook().then_some("input").into_iter().chain(["postrouting"]) {
            chains.push(TableChain::base(hook, stages::CLOSING, hook, vec![entry.clone()]));
        }
        Table { sets: Vec::new(), chains }
    }

    /// Returns the same rules as an iptables chain, spelled as iptables prints them.
    fn chain(&self, family: Family) -> Chain {
        let mut rules = vec!["-m conntrack ! --ctstate NEW -j RETURN".to_owned()];
        for net in self.local_networks(family) {
            rules.extend(["-s", "-d"].map(|side| format!("{side} {net} -j RETURN")));
        }
        rules.push(format!("-p tcp -m connmark --mark {ADMITTED_FLOW_MARK:#x}/{ADMITTED_FLOW_MARK:#x} -j DROP"));
        let built_in = self.has_input_hook().then_some("INPUT").into_iter().chain(["POSTROUTING"]);
        let jumps = built_in.map(|from| Jump { from, matches: String::new(), position: Position::Anywhere });
        Chain { name: CLOSING_CHAIN.into(), rules, jumps: jumps.collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::linux::run;
    use nix::sched::{CloneFlags, unshare};

    /// The tests with real packets use the table, because their host has nftables.
    #[test]
    fn iptables_accepts_the_chain_and_cleanup_removes_it() {
        unshare(CloneFlags::CLONE_NEWNET).expect("creating a network namespace requires root");
        let local = ["192.0.2.1/32", "10.244.1.0/24", "2001:db8::1/128"].map(|net| net.parse().unwrap());
        let gate = Gate { families: &Family::ALL, local: Some(&local) };
        for family in Family::ALL {
            let mut keeper = ChainKeeper::new(&Inventory::default(), &CLOSING_CHAINS, keeper::default_iptables(family));
            assert!(keeper.sync(&[gate.chain(family)]).unwrap());
            assert!(!keeper.sync(&[gate.chain(family)]).unwrap(), "it must read back as written");
        }
        keeper::remove_closing().unwrap();
        for family in Family::ALL {
            let left = run(None, keeper::default_iptables(family), &["-t", "mangle", "-S"], "").unwrap();
            assert!(!left.contains(CLOSING_CHAIN), "{left}");
        }
    }
}
