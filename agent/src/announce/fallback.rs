//! Keeps the kernel from answering ARP for pool addresses in IPVS mode, on a host that cannot have the `arp` table.
//!
//! Strict ARP settings silence the kernel for all Service addresses. The agent therefore answers in its place for the
//! external addresses that users have set themselves.

use crate::announce::assignments::Assignments;
use crate::announce::errors::ErrorLog;
use crate::announce::interfaces::Interfaces;
use crate::announce::responder::StandIn;
use crate::host::StrictArp;
use crate::view::shared::SharedView;
use std::net::IpAddr;
use std::path::Path;

/// The strict ARP settings of this host.
pub struct Fallback {
    /// Whether the settings are needed; `None` until that is known.
    pub is_needed: Option<bool>,
    settings: StrictArp,
    errors: ErrorLog,
}

impl Fallback {
    /// Reads which settings an earlier run has changed.
    pub fn load(state_dir: &Path) -> Self {
        let errors = ErrorLog::new("filter", "cannot change the ARP settings for LoadBalancer addresses");
        Self { is_needed: None, settings: StrictArp::load(state_dir), errors }
    }

    /// Applies or restores the settings, and returns what the agent has to answer as a result.
    pub fn apply(&mut self, interfaces: &Interfaces, assignments: &Assignments, shared: &SharedView) -> StandIn {
        let Some(is_needed) = self.is_needed else { return StandIn::default() };
        let links = || interfaces.with_ipv4().filter(|_| is_needed);
        self.errors.record(self.settings.apply(&links().map(|(_, link)| link.name.clone()).collect()));
        let Some(facts) = is_needed.then(|| shared.facts()).flatten() else { return StandIn::default() };
        // The data plane adds no local route for these either.
        let has_local_route = |ip: &IpAddr| !facts.node_ips.contains(ip) && !facts.host.other_hosts.contains(ip);
        let silenced = links().filter(|(_, link)| self.settings.has_silenced(&link.name));
        StandIn {
            addresses: assignments.user_addresses().filter(IpAddr::is_ipv4).filter(has_local_route).collect(),
            interfaces: silenced.filter_map(|(index, link)| Some((index, link.mac?))).collect(),
        }
    }
}
