//! Lists a node's frontends for clients outside the cluster, and judges a client's first packet at each. Pure.
//!
//! A client must get past the Service's own restrictions, the host's rules as they apply to the packet that it sent, and
//! the same rules as they apply to the translated packet.

use super::audience::{Clients, Verdict};
use super::firewall::Firewall;
use crate::host::firewall::inbound::frontends::{self, Exposure, is_public};
use crate::host::ruleset::{Hook, Packet, Passage};
use crate::kernel::network::Network;
use crate::plan::compile::node_zone;
use crate::plan::service::{PortPlan, plan_ports};
use crate::plan::{Family, NodeFacts};
use fairlead_proto::model::assignment;
use fairlead_proto::v1::{Audience, ExposedFrontend, ExposureAnswer, ExposureKind, ExposureQuery};
use fairlead_proto::view::{NamespacedName, NodeView, ServiceView};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

/// Maximum number of frontends in one answer.
const MAX_FRONTENDS: usize = 1024;

/// An address and port at which this node takes the connections for one port of a Service.
struct Frontend<'a> {
    kind: ExposureKind,
    address: SocketAddr,
    plan: &'a PortPlan,
}

impl Frontend<'_> {
    fn heeds_source_ranges(&self) -> bool {
        self.is_node_port() || self.kind == ExposureKind::LoadBalancer
    }

    fn is_node_port(&self) -> bool {
        matches!(self.kind, ExposureKind::NodePort | ExposureKind::ImplicitNodePort)
    }
}

pub(super) struct Judge<'a> {
    view: &'a NodeView,
    facts: &'a NodeFacts,
    network: &'a Network,
    firewall: &'a Firewall,
    is_ipvs: bool,
    /// The addresses of all nodes.
    node_ips: BTreeSet<IpAddr>,
}

impl<'a> Judge<'a> {
    pub fn new(
        view: &'a NodeView,
        facts: &'a NodeFacts,
        network: &'a Network,
        firewall: &'a Firewall,
        is_ipvs: bool,
    ) -> Self {
        let advertised = view.nodes.values().flat_map(|node| &node.addresses).filter_map(|text| text.parse().ok());
        let node_ips = advertised.chain(facts.node_ips.iter().copied()).collect();
        Self { view, facts, network, firewall, is_ipvs, node_ips }
    }

    /// Answers `query`. The Services that remain once `has_time` returns false are left out.
    ///
    /// # Errors
    /// The query's client is not an address.
    pub fn answer(&self, query: &ExposureQuery, has_time: impl Fn() -> bool) -> Result<ExposureAnswer, String> {
        let client = (!query.client.is_empty()).then(|| query.client.parse::<IpAddr>()).transpose();
        let client = client.map_err(|_| format!("{:?} is not an address", query.client))?;
        let mut answer = ExposureAnswer::default();
        if client.is_some_and(|client| self.is_inside(client)) {
            return Ok(ExposureAnswer { is_client_inside: true, ..answer });
        }
        let mut samples = BTreeMap::new();
        for name in &query.services {
            let Some(service) = self.view.services.get(&NamespacedName::parse(name)) else { continue };
            let room = MAX_FRONTENDS - answer.frontends.len();
            let mut judged = Vec::new();
            let mut is_complete = true;
            for family in Family::ALL.into_iter().filter(|it| client.is_none_or(|ip| Family::from_ip(ip) == *it)) {
                for plan in plan_ports(service, self.facts, &node_zone(self.view, self.facts), family) {
                    is_complete = is_complete && judged.len() <= room && has_time();
                    if !is_complete {
                        break;
                    }
                    // Most Services have no source ranges, and so share their sample clients.
                    let key = (family, plan.source_ranges.clone());
                    let clients = samples.entry(key).or_insert_with(|| self.clients(family, &plan.source_ranges));
                    let is_for_routed_client = client.is_some() && !plan.is_external();
                    let frontends =
                        if is_for_routed_client { cluster_ips(&plan) } else { self.frontends(service, &plan, family) };
                    for frontend in frontends {
                        let verdict = self.verdict(&frontend, clients, client, query.only_open_public_node_ports);
                        judged.extend(verdict.map(|verdict| to_wire(name, &frontend, verdict)));
                    }
                }
            }
            if !is_complete || judged.len() > room {
                answer.left_out.push(name.clone());
            }
            answer.frontends.extend(judged.into_iter().take(room));
        }
        Ok(answer)
    }

    /// Returns whether `ip` is a node, a pod or a container of this host.
    fn is_inside(&self, ip: IpAddr) -> bool {
        self.node_ips.contains(&ip)
            || self.facts.local_cidrs.iter().any(|range| range.contains(&ip))
            || self.network.connected(ip).is_some_and(|own| self.network.is_container_bridge(own.interface))
    }

    fn clients(&self, family: Family, source_ranges: &[IpNet]) -> Clients {
        let mut named = BTreeSet::from_iter(source_ranges.iter().copied());
        let mut favoured = named.clone();
        // Only the copies come with the elements of named sets.
        for rules in [&self.firewall.host.all, self.firewall.copies.rules()] {
            named.extend(rules.source_networks());
            favoured.extend(rules.favoured_networks());
        }
        Clients::new(family, &named, &favoured, |ip| self.is_inside(ip))
    }

    fn frontends<'p>(&self, service: &ServiceView, plan: &'p PortPlan, family: Family) -> Vec<Frontend<'p>> {
        let item = service.item();
        let assignments = assignment::from_item(&item);
        // Clients find an address from a pool only at the nodes that announce it.
        let is_elsewhere = |ip: &IpAddr| {
            let mut of_address = assignments.iter().filter(|assigned| assigned.ip.parse() == Ok(*ip));
            of_address.any(|assigned| !assigned.nodes.contains(&self.facts.node_name))
        };
        let at = |kind, ip: IpAddr, port| Frontend { kind, address: SocketAddr::new(ip, port), plan };
        let balanced = plan.load_balancer_ips.iter().filter(|ip| !is_elsewhere(ip));
        let mut frontends: Vec<_> = balanced.map(|ip| at(ExposureKind::LoadBalancer, *ip, plan.port)).collect();
        frontends.extend(plan.external_ips.iter().map(|ip| at(ExposureKind::ExternalIp, *ip, plan.port)));
        if let Some(port) = plan.node_port {
            let node_port = frontends::Frontend { address: None, protocol: plan.protocol, port };
            let is_implicit = frontends::of_service(&item).get(&node_port) == Some(&Exposure::Implicit);
            let kind = if is_implicit { ExposureKind::ImplicitNodePort } else { ExposureKind::NodePort };
            let is_of_bridge =
                |ip: IpAddr| self.network.address(ip).is_some_and(|it| self.network.is_container_bridge(it.interface));
            let own = self.facts.node_ips.iter().filter(|ip| Family::from_ip(**ip) == family && !is_of_bridge(**ip));
            frontends.extend(own.map(|ip| at(kind, *ip, port)));
        }
        frontends
    }

    /// Judges `client`, or else everyone. With `only_open_public`, returns nothing for most frontends.
    fn verdict(
        &self,
        frontend: &Frontend<'_>,
        clients: &Clients,
        client: Option<IpAddr>,
        only_open_public: bool,
    ) -> Option<Verdict> {
        let passage = |client| self.passage(frontend, client, clients.stranger);
        if only_open_public {
            let is_public_node_port = frontend.is_node_port() && is_public(frontend.address.ip());
            if !is_public_node_port || clients.judge_stranger(passage).audience == Audience::Nobody {
                return None;
            }
        }
        Some(client.map_or_else(|| clients.judge(passage), |client| passage(client).into()))
    }

    fn passage(&self, frontend: &Frontend<'_>, client: IpAddr, stranger: IpAddr) -> Passage {
        let plan = frontend.plan;
        let is_restricted = frontend.heeds_source_ranges() && !plan.source_ranges.is_empty();
        if is_restricted && !plan.source_ranges.iter().any(|range| range.contains(&client)) {
            return Passage::Stopped(super::audience::SOURCE_RANGES.to_owned());
        }
        if plan.is_external() && plan.external_local && plan.local.is_empty() && plan.has_endpoints {
            return Passage::Stopped("externalTrafficPolicy Local while the node has no endpoint".to_owned());
        }
        let sent = Packet {
            protocol: plan.protocol.name(),
            source: Some(client),
            destination: frontend.address,
            destination_is_local: self.network.address(frontend.address.ip()).is_some() || frontend.is_node_port(),
            in_interface: self.arrival_interface(frontend.address.ip(), client).map(str::to_owned),
            out_interface: None,
            established: false,
            translated: false,
        };
        let is_requested = !matches!(frontend.kind, ExposureKind::ImplicitNodePort | ExposureKind::ClusterIp);
        match self.firewall.admit(&sent, stranger, is_requested) {
            stopped @ Passage::Stopped(_) => stopped,
            passage => passage.min(self.as_translated(plan, &sent)),
        }
    }

    /// Returns the best that becomes of the packet on its way to an endpoint.
    fn as_translated(&self, plan: &PortPlan, sent: &Packet) -> Passage {
        // IPVS translates after the input hook. Its own chain accepts the packet in iptables, unless that is turned off.
        if self.is_ipvs {
            let host = &self.firewall.host;
            let rules = if self.facts.host.leave_firewall_closed { &host.all } else { &host.native };
            return rules.passage(Hook::Input, &Packet { destination_is_local: true, ..sent.clone() });
        }
        // One endpoint stands for all that are behind the same interface.
        let mut by_interface = BTreeMap::new();
        let backends = if plan.is_external() { plan.external_backends() } else { plan.internal_backends() };
        for backend in backends {
            let ip = backend.address.ip();
            let is_local = self.facts.node_ips.contains(&ip);
            let out_interface = if is_local { None } else { self.interface_to(ip) };
            by_interface.entry((is_local, out_interface)).or_insert(backend.address);
        }
        let passages = by_interface.into_iter().map(|((destination_is_local, out_interface), destination)| {
            let out_interface = out_interface.map(str::to_owned);
            let packet = Packet { destination, destination_is_local, out_interface, translated: true, ..sent.clone() };
            self.firewall.host.all.passage(if destination_is_local { Hook::Input } else { Hook::Forward }, &packet)
        });
        passages.max().unwrap_or(Passage::Passes)
    }

    /// Returns the interface at which a client that dials `address` is expected: that of the address, else that of the
    /// route to the client.
    fn arrival_interface(&self, address: IpAddr, client: IpAddr) -> Option<&str> {
        let own = self.network.address(address).or_else(|| self.network.connected(address));
        let name = own.and_then(|own| self.network.name(own.interface));
        // No other machine's packets arrive at the loopback interface, which often holds routed addresses.
        name.filter(|name| *name != "lo").or_else(|| self.interface_to(client))
    }

    fn interface_to(&self, ip: IpAddr) -> Option<&str> {
        let route = self.network.route_to(ip.into())?;
        self.network.name(*self.network.interfaces_of(route).first()?)
    }
}

fn cluster_ips(plan: &PortPlan) -> Vec<Frontend<'_>> {
    let at = |ip: &IpAddr| Frontend { kind: ExposureKind::ClusterIp, address: SocketAddr::new(*ip, plan.port), plan };
    plan.cluster_ips.iter().map(at).collect()
}

fn to_wire(service: &str, frontend: &Frontend<'_>, verdict: Verdict) -> ExposedFrontend {
    let is_one_host = |network: &IpNet| network.prefix_len() == network.max_prefix_len();
    let name = |network: &IpNet| if is_one_host(network) { network.addr().to_string() } else { network.to_string() };
    ExposedFrontend {
        service: service.to_owned(),
        kind: frontend.kind.into(),
        protocol: frontend.plan.protocol.name().to_ascii_uppercase(),
        address: frontend.address.to_string(),
        is_public: is_public(frontend.address.ip()),
        audience: verdict.audience.into(),
        exceptions: verdict.exceptions.iter().map(name).collect(),
        has_more_exceptions: verdict.has_more_exceptions,
        reason: verdict.reason,
    }
}
