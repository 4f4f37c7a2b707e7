//! A parsed NetworkPolicy, and what its selectors, blocks and ports match.

use crate::model::ip;
use crate::model::selector::LabelSelector;
use crate::v1::{PodPlacement, PolicyNamespace, PolicyPod, PolicySource};
use ipnet::IpNet;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;

/// The direction of a connection, seen from the pod that a policy selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    /// To the pod.
    Ingress,
    /// From the pod.
    Egress,
}

/// A NetworkPolicy.
#[derive(Clone, Debug)]
pub struct Policy {
    namespace: String,
    pods: LabelSelector,
    /// Has the directions in `policyTypes`.
    rules: BTreeMap<Direction, Vec<Rule>>,
}

/// One entry of `ingress` or `egress`, or several that have only blocks and the same ports.
#[derive(Clone, Debug)]
pub struct Rule {
    namespace: String,
    has_peers: bool,
    pod_peers: Vec<PodPeer>,
    blocks: Vec<Block>,
    ports: Vec<Port>,
}

#[derive(Clone, Debug)]
struct PodPeer {
    /// `None` means the policy's own namespace.
    namespaces: Option<LabelSelector>,
    pods: LabelSelector,
}

/// An `ipBlock`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Block {
    /// The network.
    pub cidr: IpNet,
    /// The parts of it that do not match.
    pub except: Vec<IpNet>,
}

#[derive(Clone, Debug)]
enum Port {
    Numbers(PortRange),
    Named { protocol: String, name: String },
}

/// Consecutive ports of one protocol.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PortRange {
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// The port numbers.
    pub numbers: RangeInclusive<u16>,
}

impl Policy {
    /// Reads a policy that the servers have defaulted and validated. A peer or port that is invalid matches nothing.
    #[must_use]
    pub fn parse(source: &PolicySource) -> Self {
        let fields: Value = serde_json::from_str(&source.json).unwrap_or_default();
        let spec = &fields["spec"];
        let mut rules = BTreeMap::new();
        for name in items(&spec["policyTypes"]) {
            let (direction, list, peers) = match name.as_str() {
                Some("Egress") => (Direction::Egress, "egress", "to"),
                _ => (Direction::Ingress, "ingress", "from"),
            };
            rules.entry(direction).or_insert_with(|| parse_rules(&source.namespace, items(&spec[list]), peers));
        }
        Self { namespace: source.namespace.clone(), pods: LabelSelector::from_json(&spec["podSelector"]), rules }
    }

    /// Returns whether `policyTypes` has `direction`.
    #[must_use]
    pub fn has_type(&self, direction: Direction) -> bool {
        self.rules.contains_key(&direction)
    }

    /// Returns whether the policy asks for `pod` to be isolated in `direction`.
    #[must_use]
    pub fn selects(&self, pod: &PolicyPod, direction: Direction) -> bool {
        self.has_type(direction) && pod.namespace == self.namespace && self.pods.matches(&pod.labels)
    }

    /// Returns the rules that allow connections in `direction`.
    #[must_use]
    pub fn rules(&self, direction: Direction) -> &[Rule] {
        self.rules.get(&direction).map(Vec::as_slice).unwrap_or_default()
    }

    /// Describes each selector that matches none of `pods`. With `namespaces`, that includes those for other namespaces.
    #[must_use]
    pub fn unmatched_selectors(
        &self,
        pods: &[PolicyPod],
        namespaces: Option<&BTreeMap<String, PolicyNamespace>>,
    ) -> Vec<String> {
        let is_selected = |pod: &PolicyPod| pod.namespace == self.namespace && self.pods.matches(&pod.labels);
        if !pods.iter().any(is_selected) {
            // A policy for a whole namespace is meant to be there before its pods.
            let is_specific = self.pods != LabelSelector::default();
            return Vec::from_iter(is_specific.then(|| format!("isolates nothing: no pod matches {}", self.pods)));
        }
        // Charts allow this peer for DNS, which needs no rule here.
        let cluster_dns = LabelSelector::parse("k8s-app=kube-dns").unwrap_or_default().to_string();
        let no_namespaces = BTreeMap::new();
        let known = namespaces.unwrap_or(&no_namespaces);
        let mut unmatched = Vec::new();
        for (direction, rules) in &self.rules {
            for peer in rules.iter().flat_map(|rule| &rule.pod_peers) {
                let is_skipped =
                    (peer.namespaces.is_some() && namespaces.is_none()) || peer.pods.to_string() == cluster_dns;
                if !is_skipped && !pods.iter().any(|pod| peer.matches(pod, &self.namespace, known)) {
                    let side = if *direction == Direction::Ingress { "from" } else { "to" };
                    unmatched.push(format!("allows connections {side} {peer}, but no pod matches that"));
                }
            }
        }
        unmatched.sort();
        unmatched.dedup();
        unmatched
    }
}

/// Joins the entries that differ only in their blocks, so that a long list costs the same however it is written.
fn parse_rules(namespace: &str, entries: &[Value], peers_field: &str) -> Vec<Rule> {
    let mut rules: Vec<Rule> = Vec::new();
    let mut index_by_ports = BTreeMap::new();
    for entry in entries {
        let rule = Rule::parse(namespace, items(&entry[peers_field]), items(&entry["ports"]));
        let mut index = rules.len();
        if rule.has_peers && rule.pod_peers.is_empty() {
            index = *index_by_ports.entry(entry["ports"].to_string()).or_insert(index);
        }
        match rules.get_mut(index) {
            Some(earlier) => earlier.blocks.extend(rule.blocks),
            None => rules.push(rule),
        }
    }
    rules
}

impl PodPeer {
    fn matches(&self, pod: &PolicyPod, own_namespace: &str, namespaces: &BTreeMap<String, PolicyNamespace>) -> bool {
        let is_in_own_namespace = pod.namespace == own_namespace;
        // Such a pod can claim any address, so it would let an editor widen the policies of other namespaces.
        if pod.placement() == PodPlacement::Unregistered && !is_in_own_namespace {
            return false;
        }
        let matches_namespace = match &self.namespaces {
            None => is_in_own_namespace,
            Some(selector) => namespaces.get(&pod.namespace).is_some_and(|it| selector.matches(&it.labels)),
        };
        matches_namespace && self.pods.matches(&pod.labels)
    }
}

impl fmt::Display for PodPeer {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |kind: &str, selector: &LabelSelector| match selector.to_string().as_str() {
            "" => format!("all {kind}"),
            requirements => format!("{kind} with {requirements}"),
        };
        write!(formatter, "{}", describe("pods", &self.pods))?;
        self.namespaces.iter().try_for_each(|selector| write!(formatter, " in {}", describe("namespaces", selector)))
    }
}

impl Rule {
    fn parse(namespace: &str, peers: &[Value], ports: &[Value]) -> Self {
        let mut pod_peers = Vec::new();
        let mut blocks = Vec::new();
        for peer in peers {
            if peer["ipBlock"].is_null() {
                let namespaces = Some(&peer["namespaceSelector"]).filter(|selector| !selector.is_null());
                let namespaces = namespaces.map(LabelSelector::from_json);
                pod_peers.push(PodPeer { namespaces, pods: LabelSelector::from_json(&peer["podSelector"]) });
            } else {
                blocks.extend(parse_block(&peer["ipBlock"]));
            }
        }
        let ports = ports.iter().map(parse_port).collect();
        Self { namespace: namespace.to_owned(), has_peers: !peers.is_empty(), pod_peers, blocks, ports }
    }

    /// Returns whether the rule lists no peers, and so matches all.
    #[must_use]
    pub fn matches_everyone(&self) -> bool {
        !self.has_peers
    }

    /// Returns whether one of the rule's selectors matches `pod`.
    #[must_use]
    pub fn names_pod(&self, pod: &PolicyPod, namespaces: &BTreeMap<String, PolicyNamespace>) -> bool {
        self.pod_peers.iter().any(|peer| peer.matches(pod, &self.namespace, namespaces))
    }

    /// Returns the rule's `ipBlock` peers.
    #[must_use]
    pub fn blocks(&self) -> &[Block] {
        &self.blocks
    }

    /// Returns whether the result of [`Self::ports`] depends on the destination.
    #[must_use]
    pub fn has_named_port(&self) -> bool {
        self.ports.iter().any(|port| matches!(port, Port::Named { .. }))
    }

    /// Returns the ports that the rule opens at a destination, or `None` for all ports of all protocols.
    #[must_use]
    pub fn ports(&self, destination: Option<&PolicyPod>) -> Option<Vec<PortRange>> {
        if self.ports.is_empty() {
            return None;
        }
        let is_reliable =
            |pod: &&PolicyPod| pod.placement() != PodPlacement::Unregistered || pod.namespace == self.namespace;
        let declared = destination.filter(is_reliable).map(|pod| pod.ports.as_slice()).unwrap_or_default();
        let mut ranges = Vec::new();
        for port in &self.ports {
            match port {
                Port::Numbers(range) => ranges.push(range.clone()),
                Port::Named { protocol, name } => {
                    let named = declared.iter().filter(|port| port.name == *name && port.protocol == *protocol);
                    for number in named.filter_map(|port| u16::try_from(port.port).ok()) {
                        ranges.push(PortRange { protocol: protocol.clone(), numbers: number..=number });
                    }
                }
            }
        }
        Some(ranges)
    }
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

fn parse_block(block: &Value) -> Option<Block> {
    let parse = |text: &Value| Some(ip::check_cidr("", text.as_str()?, &mut Vec::new())?.trunc());
    let except = items(&block["except"]).iter().map(parse).collect::<Option<_>>()?;
    Some(Block { cidr: parse(&block["cidr"])?, except })
}

fn parse_port(entry: &Value) -> Port {
    let protocol = entry["protocol"].as_str().unwrap_or("TCP").to_owned();
    let number = |value: &Value| value.as_u64().and_then(|number| u16::try_from(number).ok()).unwrap_or(0);
    let numbers = match &entry["port"] {
        Value::String(name) => return Port::Named { protocol, name: name.clone() },
        Value::Null => 0..=u16::MAX,
        first => number(first)..=number(first).max(number(&entry["endPort"])),
    };
    Port::Numbers(PortRange { protocol, numbers })
}
