//! Checks typical Service packets against the host's firewall rules. No packet is sent. Pure.

use crate::host::conditions::{self, FIREWALL, MAX_TEXT_BYTES};
use crate::host::ruleset::{Blocker, Hook, Packet, Ruleset};
use crate::host::usage::{Sample, Target, Usage};
use crate::kernel::network::Network;
use crate::plan::Family;
use crate::plan::published::{PublishedPort, PublishedPorts};
use crate::plan::service::Protocol;
use fairlead_proto::model::pod_network;
use fairlead_proto::v1::{HostCondition, HostConditionState};
use fairlead_proto::view::NamespacedName;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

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
    service: NamespacedName,
    /// Describes the kind of traffic in messages.
    description: &'static str,
    hook: Hook,
    packet: Packet,
    /// Set if Fairlead's IPVS chains accept the packet in iptables, so that only native nftables rules can stop it.
    native_only: bool,
    /// Set for traffic between pods, which needs no Service. Blocking it has a reason of its own.
    is_between_pods: bool,
    /// Set if the Service's external clients do without the packet. An allow-list may block it on purpose.
    is_optional: bool,
}

impl Probe {
    pub(super) fn arrives_on(&self, interface: &str) -> bool {
        self.packet.in_interface.as_deref() == Some(interface)
    }

    fn blocker(&self, all: &Ruleset, native: &Ruleset) -> Option<Blocker> {
        let rules = if self.native_only { native } else { all };
        rules.blocker(self.hook, &self.packet)
    }

    /// Returns whether the packet comes from another node or a pod. Only those have a known source.
    fn is_internal(&self) -> bool {
        self.is_between_pods || self.packet.source.is_some()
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
    for (service, local) in &usage.local {
        let mut add = |description, hook, packet: Packet| {
            all.push(Probe {
                is_optional: packet.source.is_some() && usage.externally_local.contains(service),
                service: service.clone(),
                description,
                hook,
                packet,
                native_only: false,
                is_between_pods: false,
            })
        };
        for target @ (protocol, address) in local.targets.keys().copied() {
            let container = |ports: &PublishedPorts| ports.container(protocol, address, &context.node_ips);
            if let Some(container) = container(&context.published).or_else(|| container(discovered)) {
                if local.is_exposed && !context.is_ipvs {
                    add("external traffic to a container", Hook::Forward, context.inbound((protocol, container)));
                }
                continue;
            }
            if let Some(peer) = context.peer(address.ip()).filter(|_| local.used_by_other_nodes) {
                let in_interface = context.interface_to(peer);
                let packet = Packet { source: Some(peer), in_interface, translated: false, ..context.packet(target) };
                add("traffic from other nodes to an endpoint", Hook::Input, packet);
            }
            if local.is_exposed && !context.is_ipvs {
                add("external traffic to an endpoint", Hook::Input, context.inbound(target));
            }
        }
    }
    for (service, sample) in &usage.samples {
        all.extend(context.sample_probes(service, sample));
        let pods = sample.remote.iter().filter(|(_, address)| usage.is_internal(address.ip()));
        for packet in pods.flat_map(|target| context.between_pods(*target)) {
            all.extend([false, true].map(|established| Probe {
                service: service.clone(),
                description: "traffic between pods",
                hook: Hook::Forward,
                packet: Packet { established, ..packet.clone() },
                native_only: false,
                is_between_pods: true,
                is_optional: false,
            }));
        }
    }
    all
}

impl Context {
    fn sample_probes(&self, service: &NamespacedName, sample: &Sample) -> Vec<Probe> {
        let mut all = Vec::new();
        let mut add = |description, hook, packet| {
            let native_only = self.is_ipvs && matches!(hook, Hook::Input);
            all.push(Probe {
                service: service.clone(),
                description,
                hook,
                packet,
                native_only,
                is_between_pods: false,
                is_optional: false,
            });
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
    let mut blocked: Vec<(&Probe, Blocker)> =
        probes.iter().filter_map(|probe| Some((probe, probe.blocker(all, native)?))).collect();
    blocked.sort_by_key(|(probe, _)| probe.is_optional);
    let Some((first, Blocker { rule, .. })) = blocked.first() else {
        let message = "no rule of the host's firewall is known to block Service traffic";
        return conditions::without_fix(FIREWALL, HostConditionState::Ok, "NotBlocked", message);
    };
    let Packet { protocol, destination, .. } = &first.packet;
    let message =
        format!("{rule} blocks {} (port {}/{protocol} of {})", first.description, destination.port(), first.service);
    let blocks_pods = blocked.iter().any(|(probe, _)| probe.is_between_pods);
    let reason = if blocks_pods { pod_network::BLOCKED_REASON } else { "Blocked" };
    let failing =
        conditions::failing(FIREWALL, reason, &message, &join_fixes(blocked.iter().map(|(_, blocker)| blocker)));
    if is_partial && blocked.iter().any(|(probe, _)| !probe.packet.destination_is_local) {
        return failing;
    }
    let needed = blocked.iter().filter(|(probe, _)| !probe.is_optional);
    conditions::affecting(failing, needed.map(|(probe, _)| &probe.service).collect::<BTreeSet<_>>())
}

/// Returns the Services of which the firewall blocks nothing but traffic from other nodes or between pods.
pub(super) fn blocked_only_internally(probes: &[Probe], all: &Ruleset, native: &Ruleset) -> BTreeSet<String> {
    let blocked = |is_internal: bool| -> BTreeSet<&NamespacedName> {
        let of_kind = probes.iter().filter(|probe| probe.is_internal() == is_internal);
        of_kind.filter(|probe| probe.blocker(all, native).is_some()).map(|probe| &probe.service).collect()
    };
    blocked(true).difference(&blocked(false)).map(ToString::to_string).collect()
}

/// As many distinct fixes as fit into a condition, as one command line.
fn join_fixes<'a>(blockers: impl Iterator<Item = &'a Blocker>) -> String {
    const AND: &str = " && ";
    let (mut seen, mut bytes) = (BTreeSet::new(), 0);
    let distinct = blockers.map(|blocker| blocker.fix.as_str()).filter(|fix| seen.insert(*fix));
    let fitting = distinct.take_while(|fix| {
        bytes += fix.len() + AND.len();
        bytes <= MAX_TEXT_BYTES
    });
    fitting.collect::<Vec<_>>().join(AND)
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
            let probe = Probe {
                service,
                description,
                hook: Hook::Forward,
                packet,
                native_only: false,
                is_between_pods,
                is_optional: false,
            };
            condition(&[probe], &rules, &Ruleset::default(), false).reason
        };
        assert_eq!(reason("other words", true), pod_network::BLOCKED_REASON);
        assert_eq!(reason("traffic between pods", false), "Blocked");
    }
}
