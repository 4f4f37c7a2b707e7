//! Lists the addresses at which a Service can be probed, how, and why the others cannot. Pure.

use super::obstacle::Obstacle;
use super::verdict::Backends;
use crate::load_balancer::announce::interfaces::Interfaces;
use crate::load_balancer::announce::watched::WatchedAddress;
use crate::packet::Mac;
use crate::plan::internal::EndpointState;
use crate::plan::service::{PortPlan, Protocol, plan_ports};
use crate::plan::{Family, NodeFacts};
use crate::pods::network::reports_nat;
use fairlead_proto::model::{annotations, assignment, pod_network};
use fairlead_proto::v1::{AddressAssignment, NodeItem, PathKind, PathOutcome, PathResult, ServiceItem, UntestedReason};
use fairlead_proto::view::{NamespacedName, ServiceView};
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

/// Maximum number of endpoints that get a control probe.
const MAX_CONTROLS: usize = 8;

/// Whose rules the probes pass, and why they are sent.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    /// This node's ClusterIPs.
    Own,
    /// Another node's NodePorts, and the LoadBalancer addresses that it owns.
    Peer(String),
    /// The addresses that another node holds and that this one would take over.
    Takeover(String),
}

/// Identifies a path.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub scope: Scope,
    pub service: NamespacedName,
    pub kind: PathKind,
    pub address: SocketAddr,
}

/// A path, with the way to probe it or the reason why there is none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target {
    pub key: Key,
    pub plan: Result<Plan, Obstacle>,
}

/// A path that can be probed.
#[derive(Clone, Debug)]
pub(super) struct PlannedPath {
    pub key: Key,
    pub plan: Plan,
}

/// How to probe a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Plan {
    /// Set for a LoadBalancer address. Other probes go through the host's stack.
    pub segment: Option<EthernetSegment>,
    /// The sources that the Service admits; empty admits all.
    pub source_ranges: Vec<IpNet>,
    /// The endpoints that get control probes, at the addresses where this node reaches them.
    pub controls: Vec<SocketAddr>,
    pub backends: Backends,
    /// Whether the endpoints see the prober's own address, which they may treat unlike any client's.
    pub keeps_source: bool,
    /// Whether this node sends the one real probe that a query spends on the path.
    pub gets_real_probe: bool,
}

/// This host's place on the Ethernet segment of a LoadBalancer address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct EthernetSegment {
    /// The LoadBalancer address.
    pub address: IpAddr,
    /// The index of this host's interface, to which the next three addresses belong.
    pub interface: u32,
    pub own: Mac,
    pub source: IpAddr,
    pub link_local: Option<Ipv6Addr>,
    /// The holder's Ethernet address, if the announcer knows it.
    pub holder: Option<Mac>,
    /// Whether the owner may answer on several of its interfaces.
    pub may_have_several: bool,
    /// The nodes that would take the address over.
    pub successors: Vec<String>,
}

/// What this node knows of itself.
pub(super) struct Vantage<'a> {
    pub facts: &'a NodeFacts,
    pub zone: &'a str,
    pub interfaces: &'a Interfaces,
    /// The addresses that this node would take over.
    pub watched: &'a BTreeMap<IpAddr, WatchedAddress>,
}

impl Scope {
    /// Returns the other node, if there is one.
    pub fn node(&self) -> Option<&str> {
        match self {
            Self::Own => None,
            Self::Peer(node) | Self::Takeover(node) => Some(node),
        }
    }

    pub fn is_takeover(&self) -> bool {
        matches!(self, Self::Takeover(_))
    }
}

impl Key {
    /// Returns the result of a test of this path, as answers and reports have it.
    pub fn result(&self, this_node: &str, outcome: PathOutcome, message: &str) -> PathResult {
        // Clients read the message of an untested path only if it has no reason.
        let untested_reason =
            if outcome == PathOutcome::NotTested { UntestedReason::Other } else { UntestedReason::Unspecified };
        PathResult {
            service: self.service.to_string(),
            kind: self.kind.into(),
            address: self.address.to_string(),
            node: self.scope.node().unwrap_or(this_node).to_owned(),
            outcome: outcome.into(),
            message: message.to_owned(),
            untested_reason: untested_reason.into(),
        }
    }

    /// Returns the result for this path if `obstacle` keeps it from being probed.
    pub fn obstructed(&self, this_node: &str, obstacle: Obstacle) -> PathResult {
        let mut result = self.result(this_node, PathOutcome::NotTested, &obstacle.to_string());
        if obstacle == Obstacle::NotTcp {
            result.set_untested_reason(UntestedReason::Protocol);
        }
        result
    }
}

impl Target {
    /// Returns `None` if the path cannot be probed. Only a query has someone to tell why.
    pub fn into_planned(self) -> Option<PlannedPath> {
        let plan = self.plan.ok()?;
        Some(PlannedPath { key: self.key, plan })
    }
}

/// Returns the paths of a Service in `scope`. `node` is the node whose rules they pass.
pub(super) fn list(
    name: &NamespacedName,
    service: &ServiceView,
    scope: &Scope,
    node: &NodeItem,
    vantage: &Vantage<'_>,
) -> Vec<Target> {
    let item = service.item();
    let assignments = match scope {
        Scope::Own => Vec::new(),
        Scope::Peer(_) | Scope::Takeover(_) => assignment::from_item(&item),
    };
    // The other node's name and zone choose the endpoints, and this host's facts say where it reaches them.
    let other_facts = scope.node().map(|other| NodeFacts { node_name: other.to_owned(), ..vantage.facts.clone() });
    let facts = other_facts.as_ref().unwrap_or(vantage.facts);

    // The rules keep the endpoints on unreachable hosts as a last resort, but their failure is no fault of a path.
    let has_live_endpoint = service.endpoints.values().any(|endpoint| EndpointState::of(&endpoint).is_in_service());
    let mut lister = Lister { name, item: &item, has_live_endpoint, scope, vantage, targets: Vec::new() };
    for family in Family::ALL {
        let ports = plan_ports(service, facts, &node.zone, family);
        // A successor asks whether it would serve the address better, so its controls are the endpoints that it would
        // choose itself. Both lists have the Service's ports in the same order.
        let successor_ports =
            if scope.is_takeover() { plan_ports(service, vantage.facts, vantage.zone, family) } else { Vec::new() };
        for (index, port) in ports.iter().enumerate() {
            match scope {
                Scope::Own => lister.add_cluster_ips(port),
                Scope::Peer(_) => lister.add_node_port(port, node, family),
                Scope::Takeover(_) => {}
            }
            let control_port = successor_ports.get(index).unwrap_or(port);
            for assigned in &assignments {
                lister.add_load_balancer(port, control_port, assigned, family);
            }
        }
    }
    lister.targets
}

/// Collects the paths of one Service in one scope.
struct Lister<'a> {
    name: &'a NamespacedName,
    item: &'a ServiceItem,
    has_live_endpoint: bool,
    scope: &'a Scope,
    vantage: &'a Vantage<'a>,
    targets: Vec<Target>,
}

impl Lister<'_> {
    fn add_cluster_ips(&mut self, port: &PortPlan) {
        for &ip in &port.cluster_ips {
            let plan = self.plan_through_stack(PathKind::ClusterIp, port, ip);
            self.push(PathKind::ClusterIp, SocketAddr::new(ip, port.port), plan);
        }
    }

    /// Adds the NodePort at the node's first address of `family`, if both exist.
    fn add_node_port(&mut self, port: &PortPlan, node: &NodeItem, family: Family) {
        let Some(node_port) = port.node_port else {
            return;
        };
        let Some(ip) = node.addresses.iter().find_map(|text| parse_in_family(text, family)) else {
            return;
        };
        // Probes to such an address would test this host's rules, and the other node would be blamed.
        let is_this_host = ip.is_loopback() || self.vantage.facts.node_ips.contains(&ip);
        let plan = if is_this_host {
            Err(Obstacle::NodeIsThisHost)
        } else if is_behind_nat(node) {
            // Even a node in the same subnet may be at another site, where the address is another machine's.
            Err(Obstacle::NodeIsBehindNat)
        } else {
            self.plan_through_stack(PathKind::NodePort, port, ip)
        };
        self.push(PathKind::NodePort, SocketAddr::new(ip, node_port), plan);
    }

    /// Adds an assigned address if it is of `family`, and if the scope's node owns or holds it.
    fn add_load_balancer(
        &mut self,
        port: &PortPlan,
        control_port: &PortPlan,
        assigned: &AddressAssignment,
        family: Family,
    ) {
        let Some(ip) = parse_in_family(&assigned.ip, family) else {
            return;
        };
        let is_in_scope = match self.scope {
            Scope::Own => false,
            Scope::Peer(node) => assigned.nodes.contains(node),
            // After a takeover, the holder need not be the owner that the view names.
            Scope::Takeover(_) => self.watched(ip).is_some(),
        };
        if is_in_scope {
            let plan = self.plan_as_frames(port, control_port, assigned, ip);
            self.push(PathKind::LoadBalancer, SocketAddr::new(ip, port.port), plan);
        }
    }

    /// Returns what the announcer knows of `ip`, if the scope's node is its holder.
    fn watched(&self, ip: IpAddr) -> Option<&WatchedAddress> {
        let node = self.scope.node()?;
        self.vantage.watched.get(&ip).filter(|watched| watched.holder == node)
    }

    fn plan_through_stack(&self, kind: PathKind, port: &PortPlan, destination: IpAddr) -> Result<Plan, Obstacle> {
        let plan = self.plan_port(kind, port, port)?;
        let is_of_family = |ip: &IpAddr| ip.is_ipv4() == destination.is_ipv4();
        let has_source = self.vantage.facts.node_ips.iter().any(is_of_family)
            || self.vantage.interfaces.addresses().iter().any(is_of_family);
        if !has_source {
            return Err(Obstacle::NoSourceAddress);
        }
        Ok(plan)
    }

    fn plan_as_frames(
        &self,
        port: &PortPlan,
        control_port: &PortPlan,
        assigned: &AddressAssignment,
        ip: IpAddr,
    ) -> Result<Plan, Obstacle> {
        let plan = self.plan_port(PathKind::LoadBalancer, port, control_port)?;
        if assigned.routed {
            return Err(Obstacle::Routed);
        }
        if assigned.probing {
            return Err(Obstacle::NotAnnounced);
        }
        if !port.load_balancer_ips.contains(&ip) {
            return Err(Obstacle::NotServedOnPort);
        }
        let segment = self.segment(ip, assigned).ok_or(Obstacle::OtherSegment)?;
        // After translation, the address and the NodePort go the same way, so one real probe does for both.
        let is_first_successor = assigned.successors.first().is_none_or(|first| *first == self.vantage.facts.node_name);
        let gets_real_probe = port.node_port.is_none() && is_first_successor;
        Ok(Plan { segment: Some(segment), gets_real_probe, ..plan })
    }

    /// Returns `None` if this host has no usable interface on the segment of `ip`.
    fn segment(&self, ip: IpAddr, assigned: &AddressAssignment) -> Option<EthernetSegment> {
        let interfaces = self.vantage.interfaces;
        let watched = self.watched(ip);
        let interface = match watched {
            // The announcer hears the holder there, whatever the interface's subnets are.
            Some(watched) => watched.interface,
            None => {
                let selected = interfaces.select(ip, &assigned.interfaces);
                let on_link = selected.iter().find(|attachment| interfaces.is_on_link(attachment.index, ip))?;
                on_link.index
            }
        };
        Some(EthernetSegment {
            address: ip,
            interface,
            own: interfaces.mac(interface)?,
            source: interfaces.source_for(interface, ip)?,
            link_local: interfaces.link_local(interface),
            holder: watched.map(|watched| watched.holder_mac),
            may_have_several: assigned.interfaces.len() > 1 || !interfaces.is_on_link(interface, ip),
            successors: assigned.successors.clone(),
        })
    }

    /// Plans probes of `port` at any address of this kind, with the endpoints of `control_port` as controls.
    fn plan_port(&self, kind: PathKind, port: &PortPlan, control_port: &PortPlan) -> Result<Plan, Obstacle> {
        if !annotations::allows_probes(&self.item.annotations) {
            return Err(Obstacle::OptedOut);
        }
        if port.protocol != Protocol::Tcp {
            return Err(Obstacle::NotTcp);
        }
        if !port.has_endpoints || !self.has_live_endpoint {
            return Err(Obstacle::NoEndpoints);
        }

        // Internal and external traffic each have their own policy, and source ranges concern only the latter.
        let is_internal = kind == PathKind::ClusterIp;
        let backends = if is_internal { port.internal_backends() } else { port.external_backends() };
        let candidates = if is_internal { control_port.internal_backends() } else { control_port.external_backends() };
        let source_ranges = if is_internal { Vec::new() } else { port.source_ranges.clone() };
        // The port has endpoints, so only a `Local` policy can leave a node without any.
        if backends.is_empty() || candidates.is_empty() {
            return Err(Obstacle::NoLocalEndpoint);
        }

        // The controls of a large Service are spread evenly over its endpoints.
        let step = candidates.len().div_ceil(MAX_CONTROLS);
        let controls = candidates.iter().step_by(step).map(|backend| backend.address).collect();
        let ejection = self.item.annotations.get(annotations::OUTLIER_EJECTION);
        let backends = Backends {
            count: backends.len(),
            are_ejected: ejection.is_none_or(|value| value != "false"),
            are_sticky: port.affinity_seconds.is_some(),
        };
        let keeps_source = !is_internal && port.external_local;
        // The SYNs that go straight to the endpoints take the same way as this node's own connections.
        let gets_real_probe = !is_internal;
        Ok(Plan { segment: None, source_ranges, controls, backends, keeps_source, gets_real_probe })
    }

    fn push(&mut self, kind: PathKind, address: SocketAddr, plan: Result<Plan, Obstacle>) {
        let key = Key { scope: self.scope.clone(), service: self.name.clone(), kind, address };
        let Some(listed) = self.targets.iter_mut().find(|target| target.key == key) else {
            self.targets.push(Target { key, plan });
            return;
        };
        // A TCP and a UDP port may have the same number. The address then stands for the one that can be probed.
        if listed.plan.is_err() {
            listed.plan = plan;
        }
    }
}

fn is_behind_nat(node: &NodeItem) -> bool {
    pod_network::of_item(node).and_then(|network| network.report).is_some_and(|report| reports_nat(&report))
}

/// Returns `None` for text that is not an address of `family`, and so nothing to probe in that family.
fn parse_in_family(text: &str, family: Family) -> Option<IpAddr> {
    text.parse().ok().filter(|ip| Family::from_ip(*ip) == family)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failover::path_probe::fixtures::{assigned, load_balancer, name, service, watched};
    use crate::load_balancer::announce::interfaces::Link;

    /// Lists the targets that n1 has for a Service with endpoints on n1 and n2, each as its controls or its reason.
    fn describe(item: &ServiceItem, scope: &Scope) -> Vec<String> {
        describe_at(item, scope, NodeItem::default())
    }

    fn describe_at(item: &ServiceItem, scope: &Scope, node: NodeItem) -> Vec<String> {
        let node_ips = vec!["192.0.2.1".parse().unwrap()];
        let facts = NodeFacts { node_name: "n1".into(), node_ips, ..NodeFacts::default() };
        let addresses = vec!["192.0.2.1/24".parse().unwrap()];
        let link = Link { mac: Some([2; 6]), has_carrier: true, addresses, ..Link::default() };
        let interfaces = Interfaces::new(&[(1, link)].into());
        let watched = [watched(200, "n2", 0)].map(|watched| (watched.address, watched)).into();
        let vantage = Vantage { facts: &facts, zone: "", interfaces: &interfaces, watched: &watched };
        let number = &scope.node().unwrap_or("n1")[1..];
        let node = NodeItem { addresses: vec![format!("192.0.2.{number}")], ..node };
        let describe = |target: Target| match target.plan {
            Ok(plan) => format!("{} {:?}", target.key.address, plan.controls),
            Err(reason) => format!("{} {reason}", target.key.address),
        };
        list(&name("web"), &service(item), scope, &node, &vantage).into_iter().map(describe).collect()
    }

    #[test]
    fn each_scope_has_its_frontends() {
        let item = load_balancer(assigned(200, "n2"));
        let at = |address| format!("{address} [10.1.0.1:8080, 10.2.0.1:8080]");
        assert_eq!(describe(&item, &Scope::Own), [at("10.96.0.10:80")]);
        assert_eq!(describe(&item, &Scope::Peer("n2".into())), [at("192.0.2.2:30080"), at("192.0.2.200:80")]);
        assert_eq!(describe(&item, &Scope::Peer("n3".into())), [at("192.0.2.3:30080")]);
        assert_eq!(describe(&item, &Scope::Takeover("n2".into())), [at("192.0.2.200:80")]);
        assert_eq!(describe(&item, &Scope::Takeover("n3".into())), [""; 0]);
    }

    #[test]
    fn local_policy_controls_the_peers_endpoint_but_a_takeover_this_nodes() {
        let item = ServiceItem { external_local: true, ..load_balancer(assigned(200, "n2")) };
        assert_eq!(describe(&item, &Scope::Peer("n2".into()))[1], "192.0.2.200:80 [10.2.0.1:8080]");
        assert_eq!(describe(&item, &Scope::Takeover("n2".into())), ["192.0.2.200:80 [10.1.0.1:8080]"]);
        assert!(describe(&item, &Scope::Peer("n3".into()))[0].contains("policy is Local"));
    }

    #[test]
    fn node_port_behind_nat_is_not_probed() {
        use fairlead_proto::v1::{NodeNetwork, PodNetworkReport};
        use prost::Message as _;
        for (keepalive_seconds, endpoint, is_probed) in [(0, "", true), (25, "", false), (0, "203.0.113.1:7473", false)]
        {
            let report = PodNetworkReport { keepalive_seconds, endpoint: endpoint.into(), ..Default::default() };
            let network = NodeNetwork { report: Some(report), ..NodeNetwork::default() };
            let pod_cidr = format!("10.2.0.0/24 {}", data_encoding::BASE64.encode(&network.encode_to_vec()));
            let node = NodeItem { pod_cidr, ..NodeItem::default() };
            let described = describe_at(&load_balancer(assigned(200, "n2")), &Scope::Peer("n2".into()), node);
            assert_eq!(described[0].contains("behind NAT"), !is_probed, "{described:?}");
            assert!(described[1].contains("10.2.0.1:8080"), "an address on this node's segment is still probed");
        }
    }

    #[test]
    fn gives_the_reason_for_what_cannot_be_probed() {
        let usual = || assigned(200, "n2");
        let mut udp = load_balancer(usual());
        udp.ports[0].protocol = "UDP".into();
        for (item, reason) in [
            (load_balancer(AddressAssignment { routed: true, ..usual() }), "routed"),
            (load_balancer(AddressAssignment { probing: true, ..usual() }), "not announced"),
            (load_balancer(AddressAssignment { ip: "203.0.113.1".into(), ..usual() }), "another segment"),
            (udp, "only TCP"),
        ] {
            let described = describe(&item, &Scope::Peer("n2".into()));
            assert!(described[1].contains(reason), "{described:?}");
        }
    }

    #[test]
    fn untested_result_has_a_reason_and_keeps_the_released_words() {
        let service = NamespacedName::new("default", "web");
        let key =
            Key { scope: Scope::Own, service, kind: PathKind::ClusterIp, address: "10.96.0.9:53".parse().unwrap() };
        let udp = key.obstructed("n1", Obstacle::NotTcp);
        assert_eq!(udp.untested_reason(), UntestedReason::Protocol);
        assert!(udp.message.contains("only TCP"));
        assert_eq!(key.obstructed("n1", Obstacle::NoEndpoints).untested_reason(), UntestedReason::Other);
        assert_eq!(key.result("n1", PathOutcome::Passed, "").untested_reason(), UntestedReason::Unspecified);
    }
}
