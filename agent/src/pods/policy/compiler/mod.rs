//! Compiles policies and pods into a [`Ruleset`], and keeps it current as they change. Pure.
//!
//! A packet's destination leads to a chain that selects by port. That jumps to *grant chains*, which accept the allowed
//! clients. A pod therefore changes only its own elements, and the grant chains that name it or its node.

mod blocks;
mod grant_rules;
mod grants;
pub(super) mod model;
mod ranges;
pub(super) mod ruleset;
#[cfg(test)]
mod tests;

use fairlead_proto::model::policy::{self, Direction, Policy};
use fairlead_proto::v1::{PodPlacement, PolicyMode, PolicyNamespace, PolicyNode, PolicyPod};
use fairlead_proto::view::NamespacedName;
use grant_rules::Allowed;
use grants::{Grant, Grants};
use ipnet::IpNet;
use model::{Bridges, Model, PodId, parse_all, sources_of_node};
use ruleset::{ChainId, Changes, Key, Ports, Role, Rule, Ruleset};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// A chain tests at most this many ranges of ports per protocol. More become a tree of chains.
const MAX_PORT_RULES: usize = 12;
/// The roles that a client has because of its node.
const PEER_ROLES: [Role; 3] = [Role::Peer, Role::Unstamped, Role::Restamped];

/// A new value of one part of the input. `None` removes it.
#[derive(Clone)]
pub(super) enum Change {
    Mode(PolicyMode),
    Namespace(String, Option<PolicyNamespace>),
    Nodes(BTreeMap<String, PolicyNode>),
    Bridges(Bridges),
    Policy(NamespacedName, Option<Arc<Policy>>),
    Pod(PodId, Option<Box<PolicyPod>>),
}

#[derive(Default)]
pub(super) struct Compiler {
    model: Model,
    agent_user: u32,
    /// The policies that select a local client for egress.
    restricting: BTreeSet<NamespacedName>,
    grant_chains: BTreeMap<ChainId, BTreeSet<Grant>>,
    stale: Stale,
    pub ruleset: Ruleset,
}

/// What has to be compiled again.
#[derive(Default)]
struct Stale {
    destinations: BTreeSet<Key>,
    clients: BTreeSet<Key>,
    /// The policies and pods whose grants may match other clients now.
    policies: BTreeSet<NamespacedName>,
    pods: BTreeSet<PodId>,
    /// Whether all of the current model is stale too.
    everything: bool,
}

impl Stale {
    fn add_keys_of(&mut self, pod: &PolicyPod, model: &Model) {
        self.destinations.extend(model.destinations_of(pod).into_iter().map(|(key, _)| key));
        self.clients.extend(model.clients_of(pod));
    }

    fn add_everything(&mut self, model: &Model) {
        self.destinations.extend(model.destinations.keys());
        self.clients.extend(model.clients.keys());
        self.everything = true;
    }

    /// Adds the pods that the egress rules of `policy` can match.
    fn add_egress_peers(&mut self, policy: &Policy, model: &Model) {
        let rules = policy.rules(Direction::Egress);
        let goes_by_address = rules.iter().any(|rule| rule.matches_everyone() || !rule.blocks().is_empty());
        for pod in model.pods.values() {
            if goes_by_address || rules.iter().any(|rule| rule.names_pod(pod, &model.namespaces)) {
                self.add_keys_of(pod, model);
            }
        }
    }

    fn has_grant(&self, grant: &Grant) -> bool {
        match grant {
            Grant::IngressPeers { policy: name, .. }
            | Grant::NodesOfPeers(name, _)
            | Grant::Ranges(name, ..)
            | Grant::Selected(name)
            | Grant::EgressBlocks(name, _) => self.policies.contains(name),
            Grant::Itself(id) => self.pods.contains(id),
            Grant::Host => false,
        }
    }
}

impl Compiler {
    pub fn new(node: &str, agent_user: u32) -> Self {
        Self { model: Model { node: node.to_owned(), ..Model::default() }, agent_user, ..Self::default() }
    }

    pub fn model(&self) -> &Model {
        &self.model
    }

    /// Takes a change. It has no effect on the ruleset before [`Self::compile`].
    pub fn apply(&mut self, change: Change) {
        match change {
            Change::Mode(mode) => {
                self.model.mode = mode;
                self.stale.everything = true;
            }
            Change::Namespace(name, namespace) => {
                self.stale.everything |= self.model.pods.values().any(|pod| pod.namespace == name);
                self.model.namespaces.remove(&name);
                self.model.namespaces.extend(namespace.map(|namespace| (name, namespace)));
            }
            Change::Nodes(nodes) => {
                self.stale.add_everything(&self.model);
                self.model.set_nodes(nodes);
            }
            Change::Bridges(bridges) => {
                self.model.bridges = bridges;
                self.stale.everything = true;
            }
            Change::Policy(name, policy) => self.set_policy(name, policy),
            Change::Pod(id, pod) => self.set_pod(&id, pod.map(|pod| *pod)),
        }
    }

    fn set_policy(&mut self, name: NamespacedName, new: Option<Arc<Policy>>) {
        let old = self.model.policies.remove(&name);
        let was_restricting = self.restricting.remove(&name);
        if !self.stale.everything {
            for pod in self.model.pods.values() {
                let selects =
                    |it: &Arc<Policy>| it.selects(pod, Direction::Ingress) || it.selects(pod, Direction::Egress);
                if old.iter().chain(&new).any(selects) {
                    self.stale.add_keys_of(pod, &self.model);
                }
            }
            if let Some(old) = old.filter(|_| was_restricting) {
                self.stale.add_egress_peers(&old, &self.model);
            }
        }
        self.model.policies.extend(new.map(|policy| (name.clone(), policy)));
        self.stale.policies.insert(name);
    }

    fn set_pod(&mut self, id: &PodId, new: Option<PolicyPod>) {
        if self.model.pods.get(id) == new.as_ref() {
            return;
        }
        let old = self.model.set_pod(id, new);
        let model = &self.model;
        for pod in old.iter().chain(model.pods.get(id)) {
            self.stale.add_keys_of(pod, model);
            if !model.clients_of(pod).is_empty() {
                self.stale.pods.insert(id.clone());
            }
            if !self.stale.everything {
                self.stale.policies.extend(policies_about_client(model, pod).cloned());
            }
        }
    }

    /// Returns whether an enforced policy isolates a local pod or gives it rights.
    pub fn is_concerned(&self, pod: &PolicyPod) -> bool {
        let isolating = self.model.isolating(pod, Direction::Ingress).into_iter().map(|(name, _)| name);
        isolating.chain(policies_about_client(&self.model, pod)).any(|name| !self.model.is_audited(&name.namespace))
    }

    /// Brings the ruleset up to date, and returns how it has changed.
    pub fn compile(&mut self) -> Changes {
        let mut stale = std::mem::take(&mut self.stale);
        if stale.everything {
            stale.add_everything(&self.model);
            stale.policies.extend(self.model.policies.keys().cloned());
            stale.pods.extend(self.model.pods.keys().cloned());
            self.compile_peers();
        }
        self.update_restricting(&mut stale);
        if !stale.policies.is_empty() || !stale.pods.is_empty() {
            let outdated = self.grant_chains.iter().filter(|(_, grants)| grants.iter().any(|it| stale.has_grant(it)));
            for (id, grants) in Vec::from_iter(outdated.map(|(id, grants)| (*id, grants.clone()))) {
                let rules = self.grant_rules(&grants);
                self.ruleset.rewrite_chain(id, rules);
            }
        }
        stale.destinations.into_iter().for_each(|key| self.compile_destination(key));
        stale.clients.into_iter().for_each(|key| self.compile_client(key));
        let changes = self.ruleset.take_changes();
        self.grant_chains.retain(|id, _| self.ruleset.has_chain(*id));
        changes
    }

    fn update_restricting(&mut self, stale: &mut Stale) {
        let model = &self.model;
        for name in stale.policies.clone() {
            let Some(policy) = model.policies.get(&name).filter(|it| it.has_type(Direction::Egress)) else { continue };
            let restricts =
                model.client_pods().any(|(_, it)| model.is_local(it) && policy.selects(it, Direction::Egress));
            let has_changed = if restricts { self.restricting.insert(name) } else { self.restricting.remove(&name) };
            if has_changed && !stale.everything {
                stale.add_egress_peers(policy, model);
            }
        }
    }

    fn compile_peers(&mut self) {
        for role in PEER_ROLES {
            let nodes = self.model.nodes.values().filter(|node| node.name != self.model.node && has_role(node, role));
            let networks = IpNet::aggregate(&nodes.flat_map(sources_of_node).collect());
            let keys = networks.into_iter().map(Key::Network).collect();
            self.ruleset.set_members(role, |key| matches!(key, Key::Network(_)), &keys);
        }
    }

    fn compile_ingress(&mut self, key: Key, is_local: bool) {
        let Some(grants::Isolation { grants, is_audited }) = grants::ingress(&self.model, key) else {
            self.ruleset.set_chain((Role::Judged, key), None);
            self.ruleset.set_chain((Role::Ingress, key), None);
            return;
        };
        let is_wildcard = matches!(key, Key::Port(address, ..) if address.is_unspecified());
        let judged = if is_wildcard {
            None
        } else if is_local && !is_audited {
            Some(self.port_chain(grants::nodes_of_peers(&grants), None))
        } else {
            // This node is only a router, or the client's node has recorded the audited denial.
            Some(self.ruleset.share_chain(vec![Rule::Accept]))
        };
        self.ruleset.set_chain((Role::Judged, key), judged);

        let mut rules = Vec::from_iter((!is_local).then_some(Rule::Stamp));
        rules.extend(self.jumps_to(grants));
        rules.push(Rule::DenyIngress { is_audited });
        let chain = self.ruleset.share_chain(rules);
        self.ruleset.set_chain((Role::Ingress, key), Some(chain));
    }

    fn compile_destination(&mut self, key: Key) {
        let is_local = self.owners(key).any(|pod| self.model.is_local(pod));
        self.compile_ingress(key, is_local);

        let (grants, is_final) = grants::egress(&self.model, key, &self.restricting);
        let is_needed = is_final || !grants.is_empty();
        let chain = is_needed.then(|| self.port_chain(grants, is_final.then_some(Rule::DenyEgress)));
        self.ruleset.set_chain((Role::Egress, key), chain);

        if let Key::Address(address) = key {
            for role in PEER_ROLES {
                let is_member = self.owners(key).any(|pod| self.has_role_outside_ranges(pod, address, role));
                self.ruleset.set_member((role, key), is_member && !is_local);
            }
            self.ruleset.set_member((Role::Local, key), is_local);
        }
    }

    fn owners(&self, destination: Key) -> impl Iterator<Item = &PolicyPod> {
        let ids = self.model.destinations.get(&destination).into_iter().flat_map(BTreeMap::keys);
        ids.filter_map(|id| self.model.pods.get(id))
    }

    /// Returns whether a pod shares the `role` of its node, although that node's ranges do not cover its address.
    fn has_role_outside_ranges(&self, pod: &PolicyPod, address: IpAddr, role: Role) -> bool {
        let Some(node) = self.model.nodes.get(&pod.node) else { return false };
        let is_in_range = parse_all::<IpNet>(&node.pod_cidrs).any(|range| range.contains(&address));
        pod.placement() == PodPlacement::OnNode && has_role(node, role) && !is_in_range
    }

    fn compile_client(&mut self, key: Key) {
        let isolation = grants::blocks(&self.model, key);
        self.ruleset.set_member((Role::Restricted, key), isolation.is_some());
        self.ruleset.set_member((Role::Audited, key), isolation.as_ref().is_some_and(|it| it.is_audited));
        let chain = isolation.filter(|it| !it.grants.is_empty()).map(|it| self.port_chain(it.grants, None));
        self.ruleset.set_chain((Role::Blocks, key), chain);
    }

    /// Returns a chain that tries the grants of the packet's port, and then has the rule `otherwise`.
    fn port_chain(&mut self, grants: Grants, otherwise: Option<Rule>) -> ChainId {
        let mut rules = self.jumps_to(grants);
        rules.extend(otherwise);
        self.ruleset.share_chain(rules)
    }

    fn jumps_to(&mut self, grants: Grants) -> Vec<Rule> {
        let mut rules = Vec::new();
        let mut by_port = Vec::new();
        for (ports, grants) in grants {
            let chain = self.grant_chain(grants);
            match ports {
                None => rules.push(Rule::Jump(None, chain)),
                Some(ports) => by_port.push((ports, chain)),
            }
        }
        for of_protocol in by_port.chunk_by(|left, right| left.0.protocol == right.0.protocol) {
            rules.extend(self.port_rules(of_protocol));
        }
        rules
    }

    /// `jumps` must be of one protocol, and sorted by their first port.
    fn port_rules(&mut self, jumps: &[(Ports, ChainId)]) -> Vec<Rule> {
        if jumps.len() <= MAX_PORT_RULES {
            return jumps.iter().map(|(ports, chain)| Rule::Jump(Some(*ports), *chain)).collect();
        }
        let mut groups = Vec::new();
        for group in jumps.chunks(MAX_PORT_RULES) {
            let last = group.iter().map(|(ports, _)| ports.last).max().unwrap_or_default();
            let rules = self.port_rules(group);
            groups.push((Ports { last, ..group[0].0 }, self.ruleset.share_chain(rules)));
        }
        self.port_rules(&groups)
    }

    fn grant_chain(&mut self, grants: BTreeSet<Grant>) -> ChainId {
        let id = ChainId::of(&grants);
        if !self.ruleset.has_chain(id) {
            let rules = self.grant_rules(&grants);
            self.ruleset.add_chain(id, rules);
            self.grant_chains.insert(id, grants);
        }
        id
    }

    fn grant_rules(&mut self, grants: &BTreeSet<Grant>) -> Vec<Rule> {
        Allowed::by(grants, &self.model, self.agent_user).into_rules(|list| self.grant_chain([list].into()))
    }
}

/// `role` is one of the [`PEER_ROLES`].
fn has_role(node: &PolicyNode, role: Role) -> bool {
    match role {
        Role::Unstamped => node.active && !node.stamps,
        Role::Restamped => node.active && node.stamps_older_flows,
        _ => node.active,
    }
}

/// Returns the policies whose grants match `pod` as a client.
fn policies_about_client<'a>(model: &'a Model, pod: &'a PolicyPod) -> impl Iterator<Item = &'a NamespacedName> {
    let goes_by_node = model.is_behind_node(pod) && !pod.bridge_addresses.is_empty();
    let is_about = move |policy: &Policy| {
        let mentions = |rule: &policy::Rule| {
            let mentions_node = || rule.blocks().iter().any(|block| blocks::matches_node(model, block).is_some());
            rule.names_pod(pod, &model.namespaces) || (goes_by_node && mentions_node())
        };
        policy.selects(pod, Direction::Egress) || policy.rules(Direction::Ingress).iter().any(mentions)
    };
    model.policies.iter().filter(move |(_, policy)| is_about(policy)).map(|(name, _)| name)
}
