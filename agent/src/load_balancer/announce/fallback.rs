//! Keeps the kernel from answering ARP for pool addresses in IPVS mode, on a host that cannot have the `arp` table.
//!
//! Strict ARP settings silence the kernel for all Service addresses. The agent therefore answers in its place for the
//! external addresses that users have set themselves.

use crate::cluster::view::shared::SharedView;
use crate::host::StrictArp;
use crate::load_balancer::announce::assignments::Assignments;
use crate::load_balancer::announce::errors::ErrorLog;
use crate::load_balancer::announce::interfaces::Interfaces;
use crate::load_balancer::announce::responder::StandIn;
use std::collections::BTreeSet;
use std::path::Path;

/// Whether the host needs the strict ARP settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// Installing the tables has not been tried yet.
    Unknown,
    Unneeded,
    Needed,
}

/// The strict ARP settings of this host.
pub struct Fallback {
    pub need: Need,
    settings: StrictArp,
    errors: ErrorLog,
}

impl Fallback {
    /// Reads which settings an earlier run has changed.
    pub fn load(state_dir: &Path) -> Self {
        let errors = ErrorLog::new("filter", "cannot change the ARP settings for LoadBalancer addresses");
        Self { need: Need::Unknown, settings: StrictArp::load(state_dir), errors }
    }

    /// Applies or restores the settings, and returns what the agent has to answer as a result.
    pub fn apply(&mut self, interfaces: &Interfaces, assignments: &Assignments, shared: &SharedView) -> StandIn {
        match self.need {
            // What an earlier run has set may still be needed.
            Need::Unknown => StandIn::default(),
            Need::Unneeded => {
                // Silencing no interface restores the settings of all.
                self.errors.record(self.settings.apply(&BTreeSet::new()));
                StandIn::default()
            }
            Need::Needed => {
                let names = interfaces.with_ipv4().map(|(_, link)| link.name.clone()).collect();
                self.errors.record(self.settings.apply(&names));
                self.stand_in(interfaces, assignments, shared)
            }
        }
    }

    /// Returns what the kernel would answer without the settings.
    fn stand_in(&self, interfaces: &Interfaces, assignments: &Assignments, shared: &SharedView) -> StandIn {
        let mut stand_in = StandIn::default();
        let Some(facts) = shared.facts() else { return stand_in };
        for ip in assignments.user_addresses() {
            // The data plane adds no local route for a host's own address, so the kernel would not answer either.
            let belongs_to_a_host = facts.node_ips.contains(&ip) || facts.host.other_hosts.contains(&ip);
            if ip.is_ipv4() && !belongs_to_a_host {
                stand_in.addresses.insert(ip);
            }
        }
        for (index, link) in interfaces.with_ipv4() {
            if self.settings.has_silenced(&link.name)
                && let Some(mac) = link.mac
            {
                stand_in.interfaces.insert(index, mac);
            }
        }
        stand_in
    }
}
