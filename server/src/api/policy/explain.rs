//! Decides a connection as the nodes' rules do, and names the policies that matter. Pure.

use super::MayRead;
use super::model::Model;
use fairlead_proto::model::policy::{Direction, Rule};
use fairlead_proto::v1::{
    ExplainPolicyRequest, ExplainPolicyResponse, PodPlacement, PolicyDecision, PolicyPod, PolicyPort, PolicyVerdict,
};
use fairlead_proto::view::NamespacedName;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

/// Maximum number of targets in a request.
const MAX_TARGETS: usize = 256;
/// Maximum number of policies that a decision names.
const MAX_NAMED: usize = 16;

/// One end of a connection.
#[derive(Default)]
struct End<'a> {
    /// The pods that it counts as. There are several if they share a user, an address or a port.
    pods: Vec<&'a PolicyPod>,
    /// The addresses that an `ipBlock` is compared with.
    addresses: Vec<IpAddr>,
}

#[derive(Default)]
struct Client<'a> {
    end: End<'a>,
    node: &'a str,
    is_root: bool,
    gap: &'a str,
}

struct Connection<'a> {
    client: &'a Client<'a>,
    destination: End<'a>,
    is_ipv4: bool,
    protocol: &'a str,
    /// The port as policies name it.
    port: u16,
}

/// Answers a request, or says what is wrong with it.
pub(super) fn explain(
    model: &Model,
    request: &ExplainPolicyRequest,
    may_read: MayRead<'_>,
) -> Result<ExplainPolicyResponse, String> {
    if request.targets.len() > MAX_TARGETS {
        return Err(format!("a request may have at most {MAX_TARGETS} targets"));
    }
    let client = find_client(model, request).ok_or_else(|| {
        format!("the client {:?} is not an IP address, a node, or a pod given as NAMESPACE/NAME", request.client)
    })?;
    let node = if request.node.is_empty() { client.node } else { &request.node };
    let mut verdicts = Vec::new();
    for target in &request.targets {
        let address: SocketAddr =
            target.address.parse().map_err(|_| format!("the target {:?} is not IP:PORT", target.address))?;
        let protocol = if target.protocol.is_empty() { "TCP" } else { &target.protocol };
        let (destination, port) = find_destination(model, address, protocol, node);
        let connection = Connection { client: &client, destination, is_ipv4: address.is_ipv4(), protocol, port };
        verdicts.push(PolicyVerdict {
            target: Some(target.clone()),
            egress: Some(connection.decide(model, Direction::Egress, may_read)),
            ingress: Some(connection.decide(model, Direction::Ingress, may_read)),
        });
    }
    Ok(ExplainPolicyResponse { mode: model.mode.into(), verdicts, client_gap: client.gap.to_owned() })
}

fn find_client<'a>(model: &'a Model, request: &'a ExplainPolicyRequest) -> Option<Client<'a>> {
    if let Ok(address) = request.client.parse() {
        return Some(Client { end: at_address(model, address, &request.node), ..Client::default() });
    }
    let Some((namespace, name)) = request.client.split_once('/') else {
        let node = model.nodes.get(&request.client)?;
        let end = End { pods: Vec::new(), addresses: parse_all(&node.addresses) };
        return Some(Client { end, node: &node.name, ..Client::default() });
    };
    let pod = model.pods.iter().find(|pod| pod.namespace == namespace && pod.name == name)?;
    let mut addresses = [parse_all(&pod.addresses), parse_all(&pod.bridge_addresses)].concat();
    let has_own_address = addresses.iter().any(|address| !is_node_address(model, *address));
    let pods = if has_own_address {
        vec![pod]
    } else {
        let shares_user = |other: &&PolicyPod| other.node == pod.node && other.user_id == pod.user_id;
        model.pods.iter().filter(|_| pod.user_id.is_some()).filter(shares_user).collect()
    };
    if pod.addresses.is_empty() {
        addresses.extend(node_addresses(model, &pod.node));
    }
    Some(Client { end: End { pods, addresses }, node: &pod.node, is_root: pod.user == "root", gap: &pod.client_gap })
}

/// Returns what is behind an address and port, and the port as policies name it.
fn find_destination<'a>(model: &'a Model, address: SocketAddr, protocol: &str, node: &str) -> (End<'a>, u16) {
    let mut end = at_address(model, address.ip(), node);
    let mut inner_port = address.port();
    for pod in &model.pods {
        let is_host_port = |port: &PolicyPort| {
            port.host_port == u32::from(address.port())
                && (port.host_address.is_empty() || port.host_address.parse() == Ok(address.ip()))
                && node_addresses(model, &pod.node).contains(&address.ip())
        };
        let is_forwarded = |port: &PolicyPort| pod.node == node && port.forwarded_to.contains(&address.to_string());
        let leads_to_pod = |port: &&PolicyPort| port.protocol == protocol && (is_host_port(port) || is_forwarded(port));
        if let Some(port) = pod.ports.iter().find(leads_to_pod) {
            end.pods.push(pod);
            inner_port = u16::try_from(port.port).unwrap_or_default();
        }
    }
    (end, inner_port)
}

/// Returns the pods that have an address to themselves. That of a container's bridge has a meaning only on `node`.
fn at_address<'a>(model: &'a Model, address: IpAddr, node: &str) -> End<'a> {
    let mut end = End { pods: Vec::new(), addresses: vec![address] };
    if is_node_address(model, address) {
        return end;
    }
    for pod in &model.pods {
        if parse_all(&pod.addresses).contains(&address) {
            end.pods.push(pod);
        } else if pod.node == node && parse_all(&pod.bridge_addresses).contains(&address) {
            end.pods.push(pod);
            end.addresses.extend(node_addresses(model, node));
        }
    }
    end
}

impl Connection<'_> {
    fn decide(&self, model: &Model, direction: Direction, may_read: MayRead<'_>) -> PolicyDecision {
        let (own, peer) = match direction {
            Direction::Ingress => (&self.destination, &self.client.end),
            Direction::Egress => (&self.client.end, &self.destination),
        };
        let mut isolating = BTreeSet::new();
        let mut allowing = BTreeSet::new();
        let mut has_open_pod = false;
        for pod in own.pods.iter().filter(|pod| pod.placement() == PodPlacement::OnNode) {
            let selecting: Vec<_> = model.policies.iter().filter(|(_, it)| it.selects(pod, direction)).collect();
            has_open_pod |= selecting.is_empty();
            for (name, policy) in selecting {
                isolating.insert(name);
                if policy.rules(direction).iter().any(|rule| self.matches(rule, peer, model)) {
                    allowing.insert(name);
                }
            }
        }

        let exempt = |reason: &str| PolicyDecision { allowed: true, exemption: reason.into(), ..Default::default() };
        let readable = |names: &BTreeSet<&NamespacedName>| {
            names.iter().filter(|name| may_read(&name.namespace)).take(MAX_NAMED).map(ToString::to_string).collect()
        };
        let is_egress = direction == Direction::Egress;
        if isolating.is_empty() {
            exempt("no policy isolates it")
        } else if !allowing.is_empty() {
            PolicyDecision { allowed: true, policies: readable(&allowing), ..PolicyDecision::default() }
        } else if is_egress && has_open_pod {
            exempt("it cannot be told from a pod that no policy isolates")
        } else if own.pods.iter().any(|pod| peer.pods.contains(pod)) {
            exempt("a pod may always reach itself")
        } else if !is_egress && self.client.is_root && own.pods.iter().any(|pod| pod.node == self.client.node) {
            exempt("root may reach the pods of its own node")
        } else {
            let mut audits = isolating.iter().map(|name| model.is_audited(&name.namespace));
            let audited = if is_egress { audits.any(|it| it) } else { audits.all(|it| it) };
            PolicyDecision { policies: readable(&isolating), audited, ..PolicyDecision::default() }
        }
    }

    fn matches(&self, rule: &Rule, peer: &End<'_>, model: &Model) -> bool {
        // A destination on another node sees a masqueraded container at its node's address.
        let is_remote = |pod: &&&PolicyPod| self.destination.pods.iter().all(|other| other.node != pod.node);
        let remote_pods = peer.pods.iter().filter(is_remote);
        let hidden: Vec<IpAddr> = remote_pods.flat_map(|pod| parse_all(&pod.bridge_addresses)).collect();
        let is_seen = |address: &&IpAddr| address.is_ipv4() == self.is_ipv4 && !hidden.contains(address);
        let addresses = || peer.addresses.iter().filter(is_seen);
        let has_peer = |network: &ipnet::IpNet| addresses().any(|address| network.contains(address));
        let matches_peer = rule.matches_everyone()
            || rule.blocks().iter().any(|block| has_peer(&block.cidr) && !block.except.iter().any(has_peer))
            || peer.pods.iter().any(|pod| rule.names_pod(pod, &model.namespaces));
        let opens_port = |destination| {
            let Some(ranges) = rule.ports(destination) else { return true };
            ranges.iter().any(|range| range.protocol == self.protocol && range.numbers.contains(&self.port))
        };
        matches_peer && (opens_port(None) || self.destination.pods.iter().any(|pod| opens_port(Some(pod))))
    }
}

fn is_node_address(model: &Model, address: IpAddr) -> bool {
    model.nodes.values().any(|node| parse_all(&node.addresses).contains(&address))
}

fn node_addresses(model: &Model, node: &str) -> Vec<IpAddr> {
    model.nodes.get(node).map(|node| parse_all(&node.addresses)).unwrap_or_default()
}

fn parse_all(texts: &[String]) -> Vec<IpAddr> {
    texts.iter().filter_map(|text| text.parse().ok()).collect()
}
