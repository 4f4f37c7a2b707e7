//! What the controller tells the firewall task and the copy of the host's rules.

use super::HostController;
use crate::host::firewall::inbound::{Inbound, Surface};
use crate::host::firewall::probes::Context;
use crate::plan::NodeFacts;

impl HostController {
    pub(in crate::host) fn with_inbound(mut self, inbound: Inbound) -> Self {
        self.inbound = Some(inbound);
        self
    }

    /// Applies the host's firewall to the frontends that the kernel is about to get, so that none is open for a moment.
    pub(crate) fn protect_new_frontends(&mut self, facts: &NodeFacts) {
        if !self.settings_are_stale {
            return;
        }
        let mut surface = self.current_surface(facts);
        // The former frontends are still served until the update is complete.
        for (frontend, exposure) in self.surface.iter().flat_map(|former| &former.frontends) {
            surface.frontends.entry(*frontend).or_insert(*exposure);
        }
        self.protect(surface);
    }

    pub(super) fn protect_current_frontends(&mut self, facts: &NodeFacts) {
        self.protect(self.current_surface(facts));
    }

    fn current_surface(&self, facts: &NodeFacts) -> Surface {
        let (usage, _) = &*self.outputs.firewall.borrow();
        let frontends = usage.frontends.values().flatten().map(|(frontend, exposure)| (*frontend, *exposure));
        Surface::new(frontends.collect(), facts, &self.network, &self.peers.all)
    }

    fn protect(&mut self, surface: Surface) {
        if let Some(inbound) = self.inbound.as_ref().filter(|_| self.surface.as_ref() != Some(&surface)) {
            inbound.protect(surface.clone());
            self.surface = Some(surface);
        }
    }

    /// Tells the firewall task what the installed rules were planned for.
    pub(super) fn notify_firewall(&self, facts: &NodeFacts) {
        let context = Context {
            network: self.network.clone(),
            node_ips: facts.node_ips.clone(),
            peers: self.peers.all.clone(),
            published: self.record.published.values().flatten().copied().collect(),
            is_ipvs: self.options.is_ipvs,
        };
        self.outputs.firewall.send_modify(|(usage, current)| {
            usage.nodes.clone_from(&self.peers.by_node);
            usage.servers.clone_from(&facts.servers);
            usage.internal_cidrs.clone_from(&facts.local_cidrs);
            usage.pod_transport = self.pod_transport;
            *current = Some(context);
        });
    }
}
