//! Lists the addresses at which a Service can be probed, how, and why the others cannot. Pure.

use super::verdict::Backends;
use crate::announce::interfaces::Interfaces;
use crate::announce::watched::WatchedAddress;
use crate::packet::Mac;
use crate::plan::service::{PortPlan, Protocol, plan_ports};
use crate::plan::{Family, NodeFacts};
use fairlead_proto::model::{annotations, assignment};
use fairlead_proto::v1::{AddressAssignment, NodeItem, PathKind, PathOutcome, PathResult, ServiceItem};
use fairlead_proto::view::{NamespacedName, ServiceView};
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

/// Maximum number of endpoints that get a control probe.
const MAX_CONTROLS: usize = 8;
const NO_SOURCE: &str = "the node that sends the probes has no address of this family";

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
    pub plan: Result<Plan, &'static str>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Plan {
    /// Set for a LoadBalancer address. Other probes go through the host's stack.
    pub segment: Option<Segment>,
    /// The sources that the Service admits; empty admits all.
    pub source_ranges: Vec<IpNet>,
    /// Endpoints, at the addresses where this node reaches them.
    pub controls: Vec<SocketAddr>,
    pub backends: Backends,
}

/// This host's place on the Ethernet segment of a LoadBalancer address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Segment {
    pub address: IpAddr,
    pub interface: u32,
    pub own: Mac,
    pub source: IpAddr,
    pub link_local: Option<Ipv6Addr>,
    /// The holder's Ethernet address, if the announcer knows it.
    pub holder: Option<Mac>,
    /// Whether the owner may answer on several of its interfaces.
    pub may_have_several: bool,
}

/// What this node knows of itself.
pub(super) struct Vantage<'a> {
    pub facts: &'a NodeFacts,
    pub zone: &'a str,
    pub interfaces: &'a Interfaces,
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
}

impl Key {
    pub fn result(&self, this_node: &str, outcome: PathOutcome, message: &str) -> PathResult {
        PathResult {
            service: self.service.to_string(),
            kind: self.kind.into(),
            address: self.address.to_string(),
            node: self.scope.node().unwrap_or(this_node).to_owned(),
            outcome: outcome.into(),
            message: message.to_owned(),
        }
    }
}

/// Returns the paths of a Service in `scope`. `node` is the node whose rules they pass.
pub(super) fn list(
    (name, service): (&NamespacedName, &ServiceView),
    (scope, node): (&Scope, &NodeItem),
    vantage: &Vantage<'_>,
) -> Vec<Target> {
    let item = service.item();
    let assignments = if *scope == Scope::Own { Vec::new() } else { assignment::from_item(&item) };
    let mut lister = Lister { name, item: &item, scope, vantage, targets: Vec::new() };
    // The other node's name and zone choose the endpoints, and this host's facts say where it reaches them.
    let other = scope.node().map(|other| NodeFacts { node_name: other.to_owned(), ..vantage.facts.clone() });
    for family in Family::ALL {
        let own = match scope {
            Scope::Takeover(_) => plan_ports(service, vantage.facts, vantage.zone, family),
            _ => Vec::new(),
        };
        let ports = plan_ports(service, other.as_ref().unwrap_or(vantage.facts), &node.zone, family);
        for (index, port) in ports.iter().enumerate() {
            match scope {
                Scope::Own => lister.add_cluster_ips(port),
                Scope::Peer(_) => lister.add_node_port(port, node, family),
                Scope::Takeover(_) => {}
            }
            for assignment in &assignments {
                lister.add_load_balancer(port, own.get(index).unwrap_or(port), assignment, family);
            }
        }
    }
    lister.targets
}

struct Lister<'a> {
    name: &'a NamespacedName,
    item: &'a ServiceItem,
    scope: &'a Scope,
    vantage: &'a Vantage<'a>,
    targets: Vec<Target>,
}

impl Lister<'_> {
    fn add_cluster_ips(&mut self, port: &PortPlan) {
        for ip in &port.cluster_ips {
            let plan = self.plan(PathKind::ClusterIp, port, port).and_then(|plan| self.require_source(*ip, plan));
            self.push(PathKind::ClusterIp, (*ip, port.port), plan);
        }
    }

    fn add_node_port(&mut self, port: &PortPlan, node: &NodeItem, family: Family) {
        let mut addresses = node.addresses.iter().filter_map(|text| text.parse::<IpAddr>().ok());
        let ip = addresses.find(|ip| Family::from_ip(*ip) == family);
        let Some((ip, number)) = ip.zip(port.node_port) else { return };
        let plan = match ip.is_loopback() || self.vantage.facts.node_ips.contains(&ip) {
            true => Err("the node's address does not lead to another host"),
            false => self.plan(PathKind::NodePort, port, port).and_then(|plan| self.require_source(ip, plan)),
        };
        self.push(PathKind::NodePort, (ip, number), plan);
    }

    fn add_load_balancer(
        &mut self,
        port: &PortPlan,
        controls: &PortPlan,
        assigned: &AddressAssignment,
        family: Family,
    ) {
        let Some(ip) = assigned.ip.parse().ok().filter(|ip| Family::from_ip(*ip) == family) else { return };
        let watched = self.vantage.watched.get(&ip).filter(|watched| Some(&*watched.holder) == self.scope.node());
        let is_in_scope = match self.scope {
            Scope::Peer(node) => assigned.nodes.contains(node),
            _ => watched.is_some(),
        };
        if !is_in_scope {
            return;
        }
        let segment = match assigned {
            AddressAssignment { routed: true, .. } => Err("a routed address can be tested only from beyond the router"),
            AddressAssignment { probing: true, .. } => Err("the address is not announced yet"),
            _ if !port.load_balancer_ips.contains(&ip) => Err("the address is not served on this port"),
            _ => self.segment(ip, assigned, watched).ok_or("the node that sends the probes is on another segment"),
        };
        let plan = self.plan(PathKind::LoadBalancer, port, controls);
        let plan = plan.and_then(|plan| Ok(Plan { segment: Some(segment?), ..plan }));
        self.push(PathKind::LoadBalancer, (ip, port.port), plan);
    }

    fn segment(&self, ip: IpAddr, assigned: &AddressAssignment, watched: Option<&WatchedAddress>) -> Option<Segment> {
        let interfaces = self.vantage.interfaces;
        let mut selected = interfaces.select(ip, &assigned.interfaces).into_iter().map(|attachment| attachment.index);
        let interface = watched.map(|watched| watched.interface);
        let interface = interface.or_else(|| selected.find(|index| interfaces.is_on_link(*index, ip)))?;
        Some(Segment {
            address: ip,
            interface,
            own: interfaces.mac(interface)?,
            source: interfaces.source_for(interface, ip)?,
            link_local: interfaces.link_local(interface),
            holder: watched.map(|watched| watched.holder_mac),
            may_have_several: assigned.interfaces.len() > 1 || !interfaces.is_on_link(interface, ip),
        })
    }

    /// Plans probes of `port`, with the endpoints of `controls` as controls.
    fn plan(&self, kind: PathKind, port: &PortPlan, controls: &PortPlan) -> Result<Plan, &'static str> {
        let (backends, controls, source_ranges) = match kind {
            PathKind::ClusterIp => (port.internal_backends(), controls.internal_backends(), Vec::new()),
            _ => (port.external_backends(), controls.external_backends(), port.source_ranges.clone()),
        };
        if port.protocol != Protocol::Tcp {
            return Err("only TCP ports can be probed");
        } else if !port.has_endpoints {
            return Err("the Service has no ready endpoint for this port and family");
        } else if backends.is_empty() || controls.is_empty() {
            return Err("the traffic policy is Local, and the node has no ready endpoint");
        }
        let spread = controls.iter().step_by(controls.len().div_ceil(MAX_CONTROLS));
        let ejection = self.item.annotations.get(annotations::OUTLIER_EJECTION);
        let backends = Backends {
            count: backends.len(),
            are_ejected: ejection.is_none_or(|value| value != "false"),
            are_sticky: port.affinity_seconds.is_some(),
        };
        Ok(Plan { segment: None, source_ranges, controls: spread.map(|backend| backend.address).collect(), backends })
    }

    fn require_source(&self, destination: IpAddr, plan: Plan) -> Result<Plan, &'static str> {
        let is_of_family = |ip: &IpAddr| ip.is_ipv4() == destination.is_ipv4();
        let has_source = self.vantage.facts.node_ips.iter().any(is_of_family)
            || self.vantage.interfaces.addresses().iter().any(is_of_family);
        if has_source { Ok(plan) } else { Err(NO_SOURCE) }
    }

    fn push(&mut self, kind: PathKind, address: (IpAddr, u16), plan: Result<Plan, &'static str>) {
        let key = Key { scope: self.scope.clone(), service: self.name.clone(), kind, address: address.into() };
        // A TCP and a UDP port may have the same number. The address then stands for the TCP port.
        match self.targets.iter_mut().find(|target| (target.key.kind, target.key.address) == (kind, key.address)) {
            Some(target) => target.plan = target.plan.clone().or(plan),
            None => self.targets.push(Target { key, plan }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::announce::interfaces::Link;
    use crate::path::fixtures::{assigned, load_balancer, name, service, watched};

    /// Lists the targets that n1 has for a Service with endpoints on n1 and n2, each as its controls or its reason.
    fn describe(item: &ServiceItem, scope: &Scope) -> Vec<String> {
        let node_ips = vec!["192.0.2.1".parse().unwrap()];
        let facts = NodeFacts { node_name: "n1".into(), node_ips, ..NodeFacts::default() };
        let addresses = vec!["192.0.2.1/24".parse().unwrap()];
        let link = Link { mac: Some([2; 6]), has_carrier: true, addresses, ..Link::default() };
        let interfaces = Interfaces::new(&[(1, link)].into());
        let watched = [watched(200, "n2", 0)].map(|watched| (watched.address, watched)).into();
        let vantage = Vantage { facts: &facts, zone: "", interfaces: &interfaces, watched: &watched };
        let number = &scope.node().unwrap_or("n1")[1..];
        let node = NodeItem { addresses: vec![format!("192.0.2.{number}")], ..NodeItem::default() };
        let describe = |target: Target| match target.plan {
            Ok(plan) => format!("{} {:?}", target.key.address, plan.controls),
            Err(reason) => format!("{} {reason}", target.key.address),
        };
        list((&name("web"), &service(item)), (scope, &node), &vantage).into_iter().map(describe).collect()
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
}
