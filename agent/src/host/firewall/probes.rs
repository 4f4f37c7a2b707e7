//! Checks typical Service packets against the host's firewall rules. No packet is sent. Pure.

use crate::host::conditions::{self, FIREWALL, MAX_TEXT_BYTES};
use crate::host::ruleset::advice::{Advice, Advisor, display_network};
use crate::host::ruleset::audience::Audience;
use crate::host::ruleset::{Hook, Packet, Ruleset};
use crate::host::usage::{Sample, Target, Usage};
use crate::kernel::network::Network;
use crate::plan::Family;
use crate::plan::published::{PublishedPort, PublishedPorts};
use crate::plan::service::Protocol;
use fairlead_proto::model::pod_network;
use fairlead_proto::v1::{HostCondition, HostConditionState, PodTransport};
use fairlead_proto::view::NamespacedName;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// Stands for the ports of the pods that this node probes, which no rule is likely to name.
const ANY_POD_PORT: u16 = 9;

/// The node's state that probes are built from.
#[derive(Clone, Debug, Default)]
pub struct Context {
    /// The host's network.
    pub network: Arc<Network>,
    /// The node's addresses, the advertised ones first.
    pub node_ips: Vec<IpAddr>,
    /// The other nodes' addresses.
    pub peers: BTreeSet<IpAddr>,
    /// Published ports that the container engines list.
    pub published: PublishedPorts,
    /// Whether the data plane is IPVS, which translates after the input hook.
    pub is_ipvs: bool,
}

/// A packet that must pass a hook.
#[derive(Clone, Debug)]
pub struct Probe {
    /// `None` for Fairlead's own traffic.
    service: Option<NamespacedName>,
    /// Describes the kind of traffic in messages.
    description: &'static str,
    hook: Hook,
    packet: Packet,
    /// The nodes that send the packet. It is evaluated for each of them.
    senders: Option<Arc<Audience>>,
    /// The pods' range, if the destination is a pod. Pods come and go, so a fix for one address would not last.
    pod_range: Option<IpNet>,
    /// Set if Fairlead's IPVS chains accept the packet in iptables, so that only native nftables rules can stop it.
    native_only: bool,
    /// Set for traffic of the pod network, which needs no Service. Blocking it has a reason of its own.
    is_between_pods: bool,
    /// Set if the Service's external clients do without the packet. An allow-list may block it on purpose.
    is_optional: bool,
}

/// Evaluates probes against the host's rules.
struct Advisors<'a> {
    all: Advisor<'a>,
    native: Advisor<'a>,
}

impl<'a> Advisors<'a> {
    fn new(all: &'a Ruleset, native: &'a Ruleset) -> Self {
        let advisor = |rules| Advisor::new(rules).with_limit(MAX_TEXT_BYTES);
        Self { all: advisor(all), native: advisor(native) }
    }

    /// Returns nothing if the probe may pass.
    fn advise(&self, probe: &Probe) -> Vec<Advice> {
        let advisor = if probe.native_only { &self.native } else { &self.all };
        match &probe.senders {
            Some(senders) => advisor.for_audience(&probe.packet, senders),
            None => Vec::from_iter(advisor.for_packet(probe.hook, &probe.packet, probe.pod_range)),
        }
    }
}

impl Probe {
    fn new(service: Option<&NamespacedName>, description: &'static str, hook: Hook, packet: Packet) -> Self {
        Self {
            service: service.cloned(),
            description,
            hook,
            packet,
            senders: None,
            pod_range: None,
            native_only: false,
            is_between_pods: false,
            is_optional: false,
        }
    }

    pub(super) fn arrives_on(&self, interface: &str) -> bool {
        self.packet.in_interface.as_deref() == Some(interface)
    }

    /// Returns whether the packet only matters within the cluster.
    fn is_internal(&self) -> bool {
        let stays_on_host = self.hook == Hook::Output && self.packet.destination_is_local;
        self.is_between_pods || self.is_optional || self.senders.is_some() || stays_on_host
    }

    /// Says which traffic is blocked.
    fn describe(&self) -> String {
        let port = format!("port {}/{}", self.packet.destination.port(), self.packet.protocol);
        match (&self.service, self.pod_range) {
            (Some(service), _) => format!("{} ({port} of {service})", self.description),
            (None, Some(range)) => format!("{} ({range})", self.description),
            (None, None) => format!("{} ({port})", self.description),
        }
    }
}

/// The other nodes, as the senders to each address of this host.
struct Senders<'a> {
    context: &'a Context,
    nodes: &'a [Vec<IpAddr>],
    by_address: BTreeMap<IpAddr, Arc<Audience>>,
}

impl Senders<'_> {
    /// Returns the probe for the other nodes' connections to `target`, unless there is no such node.
    fn probe(&mut self, service: Option<&NamespacedName>, description: &'static str, target: Target) -> Option<Probe> {
        let (context, own) = (self.context, target.1.ip());
        let audience = self.by_address.entry(own).or_insert_with(|| {
            // A caller that has only the context does not know which addresses belong to one node.
            let sample = Vec::from_iter(context.peer(own).map(|peer| vec![peer]));
            Arc::new(Audience::new(&context.network, own, if self.nodes.is_empty() { &sample } else { self.nodes }))
        });
        let probe =
            Probe::new(service, description, Hook::Input, Packet { translated: false, ..context.inbound(target) });
        (!audience.is_empty()).then(|| Probe { senders: Some(audience.clone()), ..probe })
    }
}

/// The endpoints at an address of this host that no container engine accounts for.
#[must_use]
pub fn unmapped_endpoints(usage: &Usage, context: &Context) -> BTreeSet<Target> {
    let targets = usage.local.values().flat_map(|local| local.targets.keys()).copied();
    targets
        .filter(|(protocol, address)| context.published.container(*protocol, *address, &context.node_ips).is_none())
        .collect()
}

/// Returns the endpoints that a foreign NAT rule translates again, such as ports published by a container engine that
/// the agent cannot query.
#[must_use]
pub fn discover_published(endpoints: &BTreeSet<Target>, context: &Context, rules: &Ruleset) -> Vec<PublishedPort> {
    let discover = |target: &Target| {
        let container = rules.translation(&Packet { translated: false, ..context.packet(*target) })?;
        let (protocol, address) = *target;
        Some(PublishedPort { protocol, host_address: Some(address.ip()), host_port: address.port(), container })
    };
    endpoints.iter().filter_map(discover).collect()
}

/// The packets that Service traffic through this node consists of. `discovered` adds to the context's published ports.
#[must_use]
pub fn probes(usage: &Usage, context: &Context, discovered: &PublishedPorts) -> Vec<Probe> {
    let mut all = Vec::new();
    let mut senders = Senders { context, nodes: &usage.nodes, by_address: BTreeMap::new() };
    for (service, local) in &usage.local {
        let external = |description, hook, target| {
            let is_needed = local.is_exposed && !context.is_ipvs;
            is_needed.then(|| Probe::new(Some(service), description, hook, context.inbound(target)))
        };
        for target @ (protocol, address) in local.targets.keys().copied() {
            let container = |ports: &PublishedPorts| ports.container(protocol, address, &context.node_ips);
            if let Some(container) = container(&context.published).or_else(|| container(discovered)) {
                all.extend(external("external traffic to a container", Hook::Forward, (protocol, container)));
                continue;
            }
            if local.used_by_other_nodes {
                let probe = senders.probe(Some(service), "traffic from other nodes to an endpoint", target);
                let is_optional = usage.externally_local.contains(service);
                all.extend(probe.map(|probe| Probe { is_optional, ..probe }));
            }
            all.extend(external("external traffic to an endpoint", Hook::Input, target));
            all.extend(context.own_endpoint_probe(service, target));
        }
    }
    for (service, sample) in &usage.samples {
        all.extend(context.sample_probes(service, sample));
        all.extend(sample.remote.iter().map(|target| context.direct_probe(service, *target, usage)));
        let pods = sample.remote.iter().filter(|(_, address)| usage.is_internal(address.ip()));
        for packet in pods.flat_map(|target| context.between_pods(*target)) {
            for established in [false, true] {
                let packet = Packet { established, ..packet.clone() };
                let probe = Probe::new(Some(service), "traffic between pods", Hook::Forward, packet);
                all.push(Probe { is_between_pods: true, ..probe });
            }
        }
    }
    // A node that reaches another server works until that one fails, so nothing else would show this.
    for server in usage.servers.iter().filter(|server| context.node_ips.contains(&server.ip())) {
        all.extend(senders.probe(None, "traffic from other nodes to this host's server", (Protocol::Tcp, *server)));
    }
    all.extend(context.pod_network_probes(usage));
    for probe in all.iter_mut().filter(|probe| probe.hook == Hook::Output) {
        let destination = probe.packet.destination.ip();
        probe.pod_range = usage.internal_cidrs.iter().copied().find(|range| range.contains(&destination));
    }
    all
}

impl Context {
    /// Returns what this host itself sends for the pod network: probes of pods, and the tunnel's packets.
    fn pod_network_probes(&self, usage: &Usage) -> Vec<Probe> {
        let Some(transport) = usage.pod_transport else { return Vec::new() };
        let probe = |description, packet: Packet| {
            let packet = Packet { translated: false, ..packet };
            Probe { is_between_pods: true, ..Probe::new(None, description, Hook::Output, packet) }
        };
        let mut all = Vec::new();
        for range in &usage.internal_cidrs {
            let packet = self.packet((Protocol::Tcp, SocketAddr::new(range.broadcast(), ANY_POD_PORT)));
            // It leaves through the bridge, the tunnel or the uplink.
            all.push(probe("this node's outgoing traffic to pods", Packet { out_interface: None, ..packet }));
        }
        let is_encrypted = transport == PodTransport::Wireguard;
        let port = if is_encrypted { pod_network::WIREGUARD_PORT } else { pod_network::VXLAN_PORT };
        let primary_addresses = usage.nodes.iter().filter_map(|addresses| addresses.first().copied());
        let is_direct = |ip: &IpAddr| transport == PodTransport::Auto && self.network.connected(*ip).is_some();
        for node in primary_addresses.filter(|ip| !is_direct(ip)) {
            let packet = self.packet((Protocol::Udp, SocketAddr::new(node, port)));
            all.push(probe("the tunnel's outgoing traffic to other nodes", packet));
        }
        all
    }

    /// Returns the probe for this node's connections to an endpoint without translation, such as its health checks.
    ///
    /// A translated packet may count as leaving through `lo`, so it is never certain that ufw stops it. This one stands in for it.
    fn direct_probe(&self, service: &NamespacedName, target: Target, usage: &Usage) -> Probe {
        let is_pod = usage.is_internal(target.1.ip());
        let mut packet = Packet { translated: false, ..self.packet(target) };
        // Whether another node's pod is reached through the tunnel is left unknown.
        packet.out_interface.take_if(|name| is_pod && name != pod_network::BRIDGE);
        let probe = Probe::new(Some(service), "this node's outgoing traffic to an endpoint", Hook::Output, packet);
        Probe { is_between_pods: is_pod, is_optional: !is_pod, ..probe }
    }

    /// Returns the probe for this node's connections to a ClusterIP whose endpoint is on the node itself.
    ///
    /// Output chains see the interface that leads to the ClusterIP, so their rule for `lo` does not let these pass.
    fn own_endpoint_probe(&self, service: &NamespacedName, target: Target) -> Option<Probe> {
        // IPVS routes the packet again before those chains.
        if self.is_ipvs {
            return None;
        }
        let everywhere = IpNet::new(target.1.ip(), 0).ok()?.trunc();
        let uplink = self.network.name(self.network.route_to(everywhere)?.interface)?;
        let packet = Packet { out_interface: Some(uplink.to_owned()), ..self.packet(target) };
        Some(Probe::new(Some(service), "this node's outgoing traffic to its own endpoint", Hook::Output, packet))
    }

    fn sample_probes(&self, service: &NamespacedName, sample: &Sample) -> Vec<Probe> {
        let mut all = Vec::new();
        let mut add = |description, hook, packet| {
            let native_only = self.is_ipvs && matches!(hook, Hook::Input);
            all.push(Probe { native_only, ..Probe::new(Some(service), description, hook, packet) });
        };
        for target in sample.remote.iter().copied() {
            add("this node's traffic to an endpoint", Hook::Output, self.packet(target));
            let from_bridge = self
                .container_bridge(target.1.ip())
                .map(|name| Packet { in_interface: Some(name), ..self.packet(target) });
            let from_outside = sample.is_forwarded.then(|| self.inbound(target));
            for (description, packet) in
                [("external traffic to an endpoint", from_outside), ("containers' traffic to an endpoint", from_bridge)]
            {
                let Some(packet) = packet else { continue };
                // With IPVS only replies are forwarded.
                if !self.is_ipvs {
                    add(description, Hook::Forward, packet.clone());
                }
                add(description, Hook::Forward, Packet { established: true, ..packet });
            }
        }
        for (protocol, port) in sample.node_ports.iter().filter(|_| self.is_ipvs) {
            for ip in self.node_ips.iter().take(1) {
                let packet = self.inbound((*protocol, SocketAddr::new(*ip, *port)));
                add("traffic to a NodePort", Hook::Input, Packet { translated: false, ..packet });
            }
        }
        all
    }

    /// The packets that this host forwards when pods connect to the pod at `target` without a Service.
    fn between_pods(&self, target: Target) -> Vec<Packet> {
        let (network, bridge) = (&self.network, Some(pod_network::BRIDGE));
        let mut addresses = network.addresses.iter().filter(|own| network.name(own.interface) == bridge);
        if !addresses.any(|own| Family::from_ip(own.net.addr()) == Family::from_ip(target.1.ip())) {
            return Vec::new();
        }
        let packet = Packet { translated: false, ..self.packet(target) };
        let from_bridge = Packet { in_interface: bridge.map(str::to_owned), ..packet.clone() };
        // Whether another node is reached through the tunnel is left unknown.
        if packet.out_interface.as_deref() == bridge {
            vec![packet, from_bridge]
        } else {
            vec![Packet { out_interface: None, ..from_bridge }]
        }
    }

    /// The first packet of a translated connection, from an unknown source.
    pub(super) fn packet(&self, (protocol, destination): Target) -> Packet {
        let destination_is_local = self.node_ips.contains(&destination.ip());
        Packet {
            protocol: protocol.name(),
            source: None,
            destination,
            destination_is_local,
            in_interface: None,
            out_interface: self.interface_to(destination.ip()).filter(|_| !destination_is_local),
            established: false,
            translated: true,
        }
    }

    /// Like [`Self::packet`], but arriving on the interface of the node's primary address.
    fn inbound(&self, target: Target) -> Packet {
        let mut addresses = self.node_ips.iter().filter(|ip| Family::from_ip(**ip) == Family::from_ip(target.1.ip()));
        let name = addresses.find_map(|ip| self.network.name(self.network.address(*ip)?.interface));
        Packet { in_interface: name.map(str::to_owned), ..self.packet(target) }
    }

    fn interface_to(&self, ip: IpAddr) -> Option<String> {
        self.network.name(self.network.route_to(ip.into())?.interface).map(str::to_owned)
    }

    /// Another node's address that connects to `ip`: one in the same network, if there is one.
    pub(super) fn peer(&self, ip: IpAddr) -> Option<IpAddr> {
        let of_family = || self.peers.iter().copied().filter(|peer| Family::from_ip(*peer) == Family::from_ip(ip));
        let net = self.network.address(ip).map(|address| address.net);
        of_family().find(|peer| net.is_some_and(|net| net.contains(peer))).or_else(|| of_family().next())
    }

    /// The name of a container bridge that has a container, and an address in the family of `ip`.
    fn container_bridge(&self, ip: IpAddr) -> Option<String> {
        let network = &self.network;
        let has_ports = |bridge| {
            network.interfaces.values().any(|interface| interface.port.is_some_and(|port| port.bridge == bridge))
        };
        let of_family =
            network.addresses.iter().filter(|address| Family::from_ip(address.net.addr()) == Family::from_ip(ip));
        let mut bridges =
            of_family.map(|address| address.interface).filter(|index| network.is_container_bridge(*index));
        network.name(bridges.find(|bridge| has_ports(*bridge))?).map(str::to_owned)
    }
}

/// Returns whether the pod network's VXLAN packets certainly pass in both directions if they are not tracked. A firewall
/// that admits them by their conntrack mark or state would not let them.
pub(super) fn allows_untracked_tunnel(context: &Context, rules: &Ruleset) -> bool {
    let Some(own) = context.node_ips.first().copied() else { return false };
    let Some(peer) = context.peer(own) else { return false };
    let to = |ip| (Protocol::Udp, SocketAddr::new(ip, pod_network::VXLAN_PORT));
    // The source is left unknown, because any node may be the sender.
    let incoming = Packet { translated: false, ..context.inbound(to(own)) };
    let outgoing = Packet { translated: false, source: Some(own), ..context.packet(to(peer)) };
    rules.passes_untracked(Hook::Input, &incoming) && rules.passes_untracked(Hook::Output, &outgoing)
}

/// Evaluates the probes and returns the firewall condition. `is_partial` is set if some Services have no probes.
#[must_use]
pub fn condition(probes: &[Probe], all: &Ruleset, native: &Ruleset, is_partial: bool) -> HostCondition {
    let advisors = Advisors::new(all, native);
    let mut blocked: Vec<(&Probe, Advice)> = Vec::new();
    for probe in probes {
        blocked.extend(advisors.advise(probe).into_iter().map(|advice| (probe, advice)));
    }
    blocked.sort_by_key(|(probe, _)| probe.is_optional || probe.service.is_none());
    let Some((first, advice)) = blocked.first() else {
        let message = "no rule of the host's firewall is known to block Service traffic";
        return conditions::without_fix(FIREWALL, HostConditionState::Ok, "NotBlocked", message);
    };
    let (fix, is_complete) = join_fixes(blocked.iter().map(|(_, advice)| advice));
    let mut message = format!("{} blocks {}", advice.blocker.rule, first.describe());
    if first.senders.is_some() {
        message += &format!("; {}", describe_sources(&advice.sources));
    }
    let is_other_fault = |(_, other): &&(&Probe, Advice)| other.blocker.rule != advice.blocker.rule;
    if let Some((probe, other)) = blocked.iter().find(is_other_fault) {
        message += &format!("; also, {} blocks {}", other.blocker.rule, probe.describe());
    }
    if !is_complete {
        message += "; the fix is too long to show whole, so run `fairlead check` again after it";
    }
    let blocks_pods = blocked.iter().any(|(probe, _)| probe.is_between_pods);
    let reason = if blocks_pods { pod_network::BLOCKED_REASON } else { "Blocked" };
    let failing = conditions::failing(FIREWALL, reason, &message, &fix);
    let is_sampled =
        |probe: &Probe| probe.service.is_some() && !probe.is_optional && !probe.packet.destination_is_local;
    if is_partial && blocked.iter().any(|(probe, _)| is_sampled(probe)) {
        return failing;
    }
    let needed = blocked.iter().filter(|(probe, _)| !probe.is_optional);
    conditions::affecting(failing, needed.filter_map(|(probe, _)| probe.service.as_ref()).collect::<BTreeSet<_>>())
}

/// Says what a fix for these sources means for nodes that are added later.
fn describe_sources(sources: &[IpNet]) -> String {
    match sources.iter().find(|source| source.prefix_len() < source.max_prefix_len()) {
        Some(subnet) => format!("the fix admits {}, and so also nodes that are added there", display_network(*subnet)),
        None if sources.is_empty() => "a node is behind NAT, so replace ADDRESS with its public address".to_owned(),
        None => "the fix names each node, so run `fairlead check` again when you add one".to_owned(),
    }
}

/// Returns the Services of which the firewall blocks nothing but traffic from other nodes or between pods.
pub(super) fn blocked_only_internally(probes: &[Probe], all: &Ruleset, native: &Ruleset) -> BTreeSet<String> {
    let advisors = Advisors::new(all, native);
    let blocked = |is_internal: bool| -> BTreeSet<&NamespacedName> {
        let of_kind = probes.iter().filter(|probe| probe.is_internal() == is_internal);
        of_kind.filter(|probe| !advisors.advise(probe).is_empty()).filter_map(|probe| probe.service.as_ref()).collect()
    };
    blocked(true).difference(&blocked(false)).map(ToString::to_string).collect()
}

/// Returns as many distinct fixes as fit into a condition, as one command line, and whether those are all.
fn join_fixes<'a>(all: impl Iterator<Item = &'a Advice>) -> (String, bool) {
    let (mut seen, mut line, mut is_complete) = (BTreeSet::new(), String::new(), true);
    for advice in all.filter(|advice| seen.insert(advice.blocker.fix.as_str())) {
        let separator = if line.is_empty() { "" } else { " && " };
        if line.len() + separator.len() + advice.blocker.fix.len() > MAX_TEXT_BYTES {
            return (line, false);
        }
        line.extend([separator, &advice.blocker.fix]);
        is_complete &= !advice.is_partial;
    }
    (line, is_complete)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::usage::tests::{facts, service};
    use crate::kernel::network::tests::{host, ips};

    fn evaluate(endpoint: &str, dump: &str) -> HostCondition {
        let mut usage = Usage::default();
        usage.record(&NamespacedName::new("default", "web"), Some(&service(30080, &[endpoint])), &facts());
        let context = Context {
            network: Arc::new(host(&[("eth0", "10.0.0.11/24")])),
            node_ips: facts().node_ips,
            peers: ips(&["10.0.0.12"]).into_iter().collect(),
            ..Context::default()
        };
        let mut rules = Ruleset::default();
        rules.add_iptables("iptables", false, &format!("*filter\n{dump}COMMIT\n"));
        condition(&probes(&usage, &context, &PublishedPorts::default()), &rules, &Ruleset::default(), false)
    }

    const ACCEPT: &str = ":FAIRLEAD-ACCEPT - [0:0]\n-A INPUT -j FAIRLEAD-ACCEPT\n-A FORWARD -j FAIRLEAD-ACCEPT\n\
                          -A FAIRLEAD-ACCEPT -m connmark --mark 0x1000/0x1000 -j ACCEPT\n";
    const NO_OUTPUT: &str = ":OUTPUT DROP [0:0]\n-A OUTPUT -o lo -j ACCEPT\n";
    const CLOSED: &str = ":INPUT DROP [0:0]\n:FORWARD DROP [0:0]\n";

    #[test]
    fn drop_policy_blocks_node_port_without_accept_chain() {
        let blocked = evaluate("10.0.0.12", CLOSED);
        assert_eq!(
            (blocked.state(), &blocked.services[..]),
            (HostConditionState::Failing, &["default/web".to_owned()][..])
        );
        assert!(blocked.message.contains("FORWARD"), "{}", blocked.message);
        assert_eq!(evaluate("10.0.0.12", &format!("{CLOSED}{ACCEPT}")).state(), HostConditionState::Ok);
    }

    #[test]
    fn endpoint_port_must_be_open_to_other_nodes() {
        let blocked = evaluate("10.0.0.11", &format!("{CLOSED}{ACCEPT}"));
        assert!(blocked.message.contains("other nodes") && blocked.fix.contains("8080"), "{blocked:?}");
        let open = format!("{CLOSED}{ACCEPT}-A INPUT -s 10.0.0.0/24 -p tcp -m tcp --dport 8080 -j ACCEPT\n");
        assert_eq!(evaluate("10.0.0.11", &open).state(), HostConditionState::Ok);
    }

    /// Returns the condition of 10.0.0.11, which has no Service, on a pod network with these nodes.
    fn evaluate_own_traffic(nodes: &[&[&str]], dump: &str) -> HostCondition {
        let mut usage = Usage::default();
        usage.nodes = nodes.iter().map(|addresses| ips(addresses)).collect();
        usage.servers = vec!["10.0.0.11:7400".parse().unwrap(), "10.0.0.12:7500".parse().unwrap()];
        usage.internal_cidrs = vec!["10.244.0.0/14".parse().unwrap()];
        usage.pod_transport = Some(PodTransport::Auto);
        let network = host(&[("eth0", "10.0.0.11/24")]);
        let context = Context { network: Arc::new(network), node_ips: ips(&["10.0.0.11"]), ..Context::default() };
        let mut rules = Ruleset::default();
        rules.add_iptables("iptables", false, &format!("*filter\n{dump}COMMIT\n"));
        condition(&probes(&usage, &context, &PublishedPorts::default()), &rules, &Ruleset::default(), true)
    }

    #[test]
    fn every_node_must_reach_this_hosts_server() {
        let dump = format!("{CLOSED}-A INPUT -s 10.0.0.12/32 -j ACCEPT\n");
        let admitted: &[&str] = &["10.0.0.12", "203.0.113.12"];
        assert_eq!(evaluate_own_traffic(&[admitted], &dump).state(), HostConditionState::Ok);
        let found = evaluate_own_traffic(&[admitted, &["10.0.0.13"]], &dump);
        assert_eq!(found.state(), HostConditionState::Warning);
        assert_eq!(found.fix, "iptables -I INPUT -s 10.0.0.13 -p tcp --dport 7400 -j ACCEPT");
        assert!(found.message.ends_with("when you add one"), "{}", found.message);
    }

    #[test]
    fn the_pod_network_needs_outgoing_rules() {
        let found = evaluate_own_traffic(&[&["10.0.0.12"], &["10.1.0.13"]], NO_OUTPUT);
        assert_eq!((found.state(), &*found.reason), (HostConditionState::Warning, pod_network::BLOCKED_REASON));
        let (to_pods, to_node) = ("-d 10.244.0.0/14", "-d 10.1.0.13 -p udp --dport 7472");
        assert_eq!(
            found.fix,
            format!("iptables -I OUTPUT {to_pods} -j ACCEPT && iptables -I OUTPUT {to_node} -j ACCEPT")
        );
    }

    #[test]
    fn an_endpoint_on_another_host_needs_an_outgoing_rule() {
        let found = evaluate("10.0.0.12", NO_OUTPUT);
        assert!(found.fix.ends_with("OUTPUT -d 10.0.0.12 -p tcp --dport 8080 -j ACCEPT"), "{found:?}");
    }

    #[test]
    fn tunnel_stays_tracked_if_the_firewall_may_need_that() {
        let allows = |dump: &str| {
            let peers = ips(&["10.0.0.12"]).into_iter().collect();
            let context = Context { node_ips: facts().node_ips, peers, ..Context::default() };
            let mut rules = Ruleset::default();
            rules.add_iptables("iptables", false, &format!("*filter\n{dump}COMMIT\n"));
            allows_untracked_tunnel(&context, &rules)
        };
        assert!(allows(":INPUT ACCEPT [0:0]\n-A INPUT -m conntrack --ctstate INVALID -j DROP\n"));
        assert!(allows(&format!("{CLOSED}-A INPUT -p udp -m udp --dport 7472 -j ACCEPT\n")));
        assert!(!allows(&format!("{CLOSED}{ACCEPT}")));
        assert!(!allows(":OUTPUT DROP [0:0]\n-A OUTPUT -m conntrack --ctstate NEW -j ACCEPT\n"));
    }

    #[test]
    fn blocked_pod_traffic_has_its_own_reason_whatever_it_is_called() {
        let mut rules = Ruleset::default();
        rules.add_iptables("iptables", false, &format!("*filter\n{CLOSED}COMMIT\n"));
        let reason = |description, is_between_pods| {
            let packet = Context::default().packet((Protocol::Tcp, "10.244.1.2:80".parse().unwrap()));
            let service = NamespacedName::new("default", "web");
            let probe = Probe { is_between_pods, ..Probe::new(Some(&service), description, Hook::Forward, packet) };
            condition(&[probe], &rules, &Ruleset::default(), false).reason
        };
        assert_eq!(reason("other words", true), pod_network::BLOCKED_REASON);
        assert_eq!(reason("traffic between pods", false), "Blocked");
    }
}
