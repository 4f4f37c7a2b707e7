//! Turns a set of grants into the rules that accept what any of them allows. Pure.

use super::blocks;
use super::grants::Grant;
use super::model::{Model, sources_of_node};
use super::ranges;
use super::ruleset::{ChainId, Key, Rule};
use fairlead_proto::model::policy::{self, Direction};
use fairlead_proto::model::pool::AddressRange;
use fairlead_proto::v1::PodPlacement;
use fairlead_proto::view::NamespacedName;
use ipnet::IpNet;
use std::collections::BTreeSet;

/// A list with up to this many ranges is copied into each chain that needs it, which saves packets a jump.
const MAX_COPIED_RANGES: usize = if cfg!(test) { 3 } else { 16 };

/// What some grants allow.
#[derive(Default)]
pub(super) struct Allowed {
    is_everything: bool,
    clients: BTreeSet<Key>,
    sources: Vec<AddressRange>,
    destinations: Vec<AddressRange>,
    /// The grants for long lists, each with the sources that it does not apply to.
    lists: Vec<(Grant, Vec<IpNet>)>,
}

impl Allowed {
    pub fn by(grants: &BTreeSet<Grant>, model: &Model, agent_user: u32) -> Self {
        let mut allowed = Self::default();
        for grant in grants {
            allowed.add(grant, model, agent_user);
        }
        allowed
    }

    /// Returns `None` if the grant's policy, rule or pod has gone.
    fn add(&mut self, grant: &Grant, model: &Model, agent_user: u32) -> Option<()> {
        let find = |name, direction, index: &usize| model.policies.get(name)?.rules(direction).get(*index);
        match grant {
            Grant::Host => self.clients.extend([Key::User(0), Key::User(agent_user)]),
            Grant::Itself(id) => self.clients.extend(model.clients_of(model.pods.get(id)?)),
            Grant::Selected(name) => {
                let policy = model.policies.get(name)?;
                let is_selected = |pod| model.is_local(pod) && policy.selects(pod, Direction::Egress);
                self.clients.extend(model.client_pods().filter(|(_, pod)| is_selected(pod)).map(|(key, _)| key));
            }
            Grant::IngressPeers { policy, rule: index, is_destination_remote } => {
                let rule = find(policy, Direction::Ingress, index)?;
                let admitted = model.client_pods().filter(|(_, pod)| rule.names_pod(pod, &model.namespaces));
                self.clients.extend(admitted.map(|(key, _)| key));
                let inner = blocks::inner_sources(model, rule.blocks(), *is_destination_remote);
                self.sources.extend(inner.matched.into_iter().map(AddressRange::from));
                self.add_blocks((policy, Direction::Ingress, *index), rule, inner.all);
            }
            Grant::NodesOfPeers(name, index) => self.add_nodes_of_peers(find(name, Direction::Ingress, index)?, model),
            Grant::EgressBlocks(name, index) => {
                self.add_blocks((name, Direction::Egress, *index), find(name, Direction::Egress, index)?, Vec::new());
            }
            Grant::Ranges(name, direction, index) => self.copy_ranges(*direction, find(name, *direction, index)?, &[]),
        }
        Some(())
    }

    fn add_blocks(&mut self, place: (&NamespacedName, Direction, usize), rule: &policy::Rule, left_out: Vec<IpNet>) {
        let (policy, direction, index) = place;
        self.is_everything |= rule.matches_everyone();
        let length: usize = rule.blocks().iter().map(|block| 1 + block.except.len()).sum();
        if length > MAX_COPIED_RANGES {
            self.lists.push((Grant::Ranges(policy.clone(), direction, index), left_out));
        } else {
            self.copy_ranges(direction, rule, &left_out);
        }
    }

    fn copy_ranges(&mut self, direction: Direction, rule: &policy::Rule, left_out: &[IpNet]) {
        let other_ends = if direction == Direction::Ingress { &mut self.sources } else { &mut self.destinations };
        let listed = rule.blocks().iter().flat_map(ranges::of_block);
        other_ends.extend(listed.flat_map(|range| ranges::subtract(range, left_out)));
    }

    /// Any node may be masquerading a client from outside the cluster, as at a NodePort or behind a VPN.
    fn add_nodes_of_peers(&mut self, rule: &policy::Rule, model: &Model) {
        let mut has_outside_peer = rule.matches_everyone();
        let mut nodes = BTreeSet::new();
        for block in rule.blocks() {
            let is_one_address = block.cidr.prefix_len() == block.cidr.max_prefix_len();
            match model.node_addresses.get(&block.cidr.addr()).filter(|_| is_one_address) {
                Some(node) => drop(nodes.insert(node)),
                None => has_outside_peer = true,
            }
        }
        for pod in model.pods.values().filter(|pod| !model.is_local(pod) && rule.names_pod(pod, &model.namespaces)) {
            if pod.placement() == PodPlacement::OnNode {
                nodes.insert(&pod.node);
                self.sources.extend(model.own_addresses(pod).map(|ip| AddressRange { first: ip, last: ip }));
            } else {
                has_outside_peer |= model.own_addresses(pod).next().is_some();
            }
        }
        self.is_everything |= has_outside_peer;
        let networks = nodes.into_iter().filter_map(|name| model.nodes.get(name)).flat_map(sources_of_node);
        self.sources.extend(networks.map(AddressRange::from));
    }

    /// `chain_of` returns the chain for the grant of a long list.
    pub fn into_rules(mut self, mut chain_of: impl FnMut(Grant) -> ChainId) -> Vec<Rule> {
        if self.is_everything {
            return vec![Rule::Accept];
        }
        let mut users = Vec::new();
        for client in self.clients {
            match client {
                Key::User(user) => users.push(user),
                Key::Address(address) => self.sources.push(AddressRange { first: address, last: address }),
                _ => {}
            }
        }
        let mut rules = Vec::from_iter((!users.is_empty()).then_some(Rule::AcceptUsers(users)));
        rules.extend(by_family(self.sources).map(Rule::AcceptSources));
        rules.extend(by_family(self.destinations).map(Rule::AcceptDestinations));
        for (list, left_out) in self.lists {
            let chain = chain_of(list);
            if left_out.is_empty() {
                rules.push(Rule::Jump(None, chain));
            } else {
                rules
                    .extend(by_family(ranges::complement(&left_out)).map(|others| Rule::JumpForSources(others, chain)));
            }
        }
        rules
    }
}

fn by_family(ranges: Vec<AddressRange>) -> impl Iterator<Item = Vec<AddressRange>> {
    let (ipv4, ipv6): (Vec<_>, Vec<_>) = ranges::merge(ranges).into_iter().partition(|range| range.first.is_ipv4());
    [ipv4, ipv6].into_iter().filter(|ranges| !ranges.is_empty())
}
