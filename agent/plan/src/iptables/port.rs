//! Compiles one Service port into kube-proxy's chains and entries: load balancing, masquerading and rejection.
//!
//! The endpoints have already been selected in the [`PlannedPort`].

use crate::iptables::extra_match::ExtraMatch;
use crate::iptables::rule::{MASQUERADE_MARK, NetMatch, Recent, Rule, Target, scaled_probability};
use crate::iptables::{FamilyRules, SharedChain};
use crate::service::{Backend, PlannedPort, Protocol};
use crate::{NodeFacts, first_choice};
use fairlead_proto::view::EndpointList;
use ipnet::IpNet;
use std::net::{IpAddr, SocketAddr};

/// Compiles one Service port into iptables rules.
pub(super) struct PortCompiler<'a> {
    pub(super) port: &'a PlannedPort,
    pub(super) facts: &'a NodeFacts,
    pub(super) endpoints: &'a EndpointList,
}

impl PortCompiler<'_> {
    /// Adds the port's chains and entries to `rules`.
    pub(super) fn compile(&self, rules: &mut FamilyRules) {
        self.add_cluster_ips(rules);
        self.add_external_ips(rules);
        self.add_load_balancer_ips(rules);
        self.add_node_port(rules);
        self.add_health_check(rules);
        if !self.port.plan.has_endpoints {
            return;
        }
        if self.port.plan.is_external() {
            rules.chains.insert(self.external_chain(), self.external_rules());
        }
        for (chain, endpoints) in
            [(self.cluster_chain(), &self.port.plan.cluster), (self.local_chain(), &self.port.plan.local)]
        {
            if !endpoints.is_empty() {
                let masquerade = if chain == self.internal_chain() { self.masquerade_rules() } else { Vec::new() };
                rules.chains.insert(chain, masquerade.into_iter().chain(self.balancing_rules(endpoints)).collect());
            }
        }
        for endpoint in self.port.plan.cluster.iter().chain(&self.port.plan.local) {
            rules.chains.insert(self.endpoint_chain(endpoint.address), self.endpoint_rules(endpoint.address));
        }
    }

    fn add_cluster_ips(&self, rules: &mut FamilyRules) {
        for ip in &self.port.plan.cluster_ips {
            let service = self.port.plan.name.split(':').next().unwrap_or_default();
            let unknown_port =
                Rule { destination: Some(host_net(*ip)), ..Rule::commented(&format!("{service} has no such port")) };
            rules.entries.insert((SharedChain::ClusterIps, unknown_port.jump(&self.facts.names.reject())));
            if self.port.plan.internal_backends().is_empty() {
                let no_endpoints = self.no_endpoints_rule(self.port.plan.internal_local);
                rules
                    .entries
                    .insert((SharedChain::NoEndpoints, Rule { destination: Some(host_net(*ip)), ..no_endpoints }));
            } else {
                let rule = Rule { destination: Some(host_net(*ip)), ..self.match_port("cluster IP") };
                rules.entries.insert((SharedChain::Services, rule.jump(&self.internal_chain())));
            }
        }
    }

    fn add_external_ips(&self, rules: &mut FamilyRules) {
        for ip in &self.port.plan.external_ips {
            self.add_external_address(rules, *ip, "external IP", &self.external_chain());
        }
    }

    fn add_load_balancer_ips(&self, rules: &mut FamilyRules) {
        let restricted = self.restricts_sources();
        let chain = if restricted { self.firewall_chain() } else { self.external_chain() };
        for ip in &self.port.plan.load_balancer_ips {
            self.add_external_address(rules, *ip, "loadbalancer IP", &chain);
            if restricted {
                let text = format!("traffic not accepted by {chain}");
                let rule = Rule { destination: Some(host_net(*ip)), ..self.match_port(&text) };
                rules.entries.insert((SharedChain::Firewall, rule.with_target(Target::Drop)));
            }
        }
        if restricted {
            rules.chains.insert(chain, self.source_range_rules());
        }
    }

    /// Returns `true` if source ranges restrict access to the port's load-balancer IPs or NodePort.
    fn restricts_sources(&self) -> bool {
        let has_restricted_frontend =
            self.port.plan.node_port.is_some() || !self.port.plan.load_balancer_ips.is_empty();
        self.port.plan.has_endpoints && !self.port.plan.source_ranges.is_empty() && has_restricted_frontend
    }

    fn add_external_address(&self, rules: &mut FamilyRules, ip: IpAddr, text: &str, chain: &str) {
        let destination = Some(host_net(ip));
        if self.port.plan.has_endpoints {
            let rule = Rule { destination, ..self.match_port(text) };
            rules.entries.insert((SharedChain::Services, rule.jump(chain)));
        }
        if self.port.plan.external_backends().is_empty() {
            let no_endpoints = self.no_endpoints_rule(self.port.plan.external_local);
            rules.entries.insert((SharedChain::NoExternalEndpoints, Rule { destination, ..no_endpoints }));
        }
    }

    fn add_node_port(&self, rules: &mut FamilyRules) {
        let Some(port) = self.port.plan.node_port else {
            return;
        };
        let destination_port = Some(port);
        if self.port.plan.has_endpoints {
            let chain = if self.restricts_sources() { self.firewall_chain() } else { self.external_chain() };
            let rule = Rule { destination_port, ..self.match_port("") };
            rules.entries.insert((SharedChain::NodePorts, rule.jump(&chain)));
        }
        if self.restricts_sources() {
            let text = format!("traffic not accepted by {}", self.firewall_chain());
            let rule = Rule { destination_port, destination_local: true, ..self.match_port(&text) };
            rules.entries.insert((SharedChain::Firewall, rule.with_target(Target::Drop)));
        }
        if self.port.plan.external_backends().is_empty() {
            let no_endpoints = self.no_endpoints_rule(self.port.plan.external_local);
            let rule = Rule { destination_port, destination_local: true, ..no_endpoints };
            rules.entries.insert((SharedChain::NoExternalEndpoints, rule));
        }
    }

    fn add_health_check(&self, rules: &mut FamilyRules) {
        if self.port.plan.health_check_node_port.is_some() && !self.facts.host.leave_firewall_closed {
            let text = format!("{} health check node port", self.port.plan.name);
            let rule = Rule {
                protocol: Some(Protocol::Tcp),
                destination_port: self.port.plan.health_check_node_port,
                ..Rule::commented(&text)
            };
            rules.entries.insert((SharedChain::HealthChecks, rule.with_target(Target::Accept)));
        }
    }

    /// Returns the rule for a frontend with no eligible endpoint. It rejects if the Service has no endpoints at all. If
    /// only the `Local` policy excludes them, it drops instead, because a retry may reach a node that has one.
    fn no_endpoints_rule(&self, local_policy: bool) -> Rule {
        if local_policy && self.port.plan.has_endpoints {
            self.match_port("has no local endpoints").with_target(Target::Drop)
        } else {
            let target = if self.port.plan.protocol == Protocol::Tcp { Target::Reset } else { Target::Reject };
            self.match_port("has no endpoints").with_target(target)
        }
    }

    /// Returns the rules that mark ClusterIP traffic for masquerading. Traffic from outside may be forwarded to another
    /// node, and the reply must return through this one.
    fn masquerade_rules(&self) -> Vec<Rule> {
        let external_sources = self.facts.local_cidr(self.port.family).map(|net| NetMatch { negated: true, net });
        let chain = if self.facts.networks_behind(self.port.family).is_some() {
            self.facts.names.mark_routed()
        } else if self.facts.masquerade_all || external_sources.is_some() {
            self.facts.names.mark_masq()
        } else {
            return Vec::new();
        };
        let source = external_sources.filter(|_| !self.facts.masquerade_all);
        let rule = |ip: &IpAddr| Rule { source, destination: Some(host_net(*ip)), ..self.match_port("cluster IP") };
        self.port.plan.cluster_ips.iter().map(|ip| rule(ip).jump(&chain)).collect()
    }

    fn balancing_rules(&self, endpoints: &[Backend]) -> Vec<Rule> {
        let rule = |endpoint: SocketAddr| {
            Rule::commented(&format!("{} -> {endpoint}", self.port.plan.name)).jump(&self.endpoint_chain(endpoint))
        };
        let mut rules = vec![Rule::default().with_target(Target::MarkServiceFlow)];
        if let Some(seconds) = self.port.plan.affinity_seconds {
            rules.extend(endpoints.iter().map(|endpoint| {
                let recent = Some(Recent::Check(self.endpoint_chain(endpoint.address), seconds));
                Rule { recent, ..rule(endpoint.address) }
            }));
        }
        if let Some(buckets) = first_choice::buckets(self.port, endpoints, self.endpoints, self.facts)
            && let Some(last) = endpoints.last()
        {
            for (bucket, endpoint) in (0..=u8::MAX).zip(buckets).filter(|(_, endpoint)| *endpoint != last.address) {
                let clients = ExtraMatch::LastSourceByte(self.port.family, bucket);
                rules.push(Rule::matching(&clients).jump(&self.endpoint_chain(endpoint)));
            }
            rules.push(rule(last.address));
            return rules;
        }
        let mut remaining_weight: u64 = endpoints.iter().map(|endpoint| u64::from(endpoint.weight)).sum();
        for endpoint in endpoints {
            let weight = u64::from(endpoint.weight);
            let probability = (remaining_weight > weight).then(|| scaled_probability(weight, remaining_weight));
            remaining_weight = remaining_weight.saturating_sub(weight);
            rules.push(Rule { probability, ..rule(endpoint.address) });
        }
        rules
    }

    fn endpoint_rules(&self, endpoint: SocketAddr) -> Vec<Rule> {
        // Hairpin traffic: a pod that reaches itself through the Service must not see its own address as the source.
        let hairpin = Rule { source: Some(host_net(endpoint.ip())), ..Rule::commented(&self.port.plan.name) };
        let recent = self.port.plan.affinity_seconds.map(|_| Recent::Set(self.endpoint_chain(endpoint)));
        let rewrite = Rule { protocol: Some(self.port.plan.protocol), recent, ..Rule::commented(&self.port.plan.name) };
        let mut rules = self.unmark_rules(endpoint.ip());
        rules.extend([hairpin.jump(&self.facts.names.mark_masq()), rewrite.with_target(Target::Dnat(endpoint))]);
        rules
    }

    /// Returns the rules that keep the address of a ClusterIP's client if the endpoint replies through this node anyway.
    fn unmark_rules(&self, endpoint: IpAddr) -> Vec<Rule> {
        let behind = self.facts.networks_behind(self.port.family).unwrap_or_default();
        if !behind.iter().any(|net| net.contains(&endpoint)) {
            return Vec::new();
        }
        let unmark = |ip: &IpAddr| {
            Rule { destination: Some(host_net(*ip)), ..Rule::commented("endpoint behind this node") }
                .with_target(Target::Mark { value: 0, mask: MASQUERADE_MARK })
        };
        self.port.plan.cluster_ips.iter().map(unmark).collect()
    }

    /// Returns the rules that serve the host's guests like the node itself if it has no endpoint for them.
    fn guest_rules(&self) -> Vec<Rule> {
        if !self.port.plan.local.is_empty() || self.port.plan.cluster.is_empty() {
            return Vec::new();
        }
        let text = format!("guest traffic for {} external destinations", self.port.plan.name);
        let mut rules = Vec::new();
        for net in self.facts.guest_networks(self.port.family) {
            let from_guest = Rule { source: Some(NetMatch { negated: false, net }), ..Rule::commented(&text) };
            rules.push(from_guest.clone().jump(&self.facts.names.mark_masq()));
            rules.push(from_guest.jump(&self.cluster_chain()));
        }
        rules
    }

    fn external_rules(&self) -> Vec<Rule> {
        let name = &self.port.plan.name;
        let mark = self.facts.names.mark_masq();
        let mut rules = Vec::new();
        if self.port.plan.external_local {
            // Pods and the node itself are internal clients. They may reach any endpoint, as if they had gone through
            // the load balancer.
            if let Some(net) = self.facts.local_cidr(self.port.family).filter(|_| !self.port.plan.cluster.is_empty()) {
                let text = format!("pod traffic for {name} external destinations");
                rules.push(
                    Rule { source: Some(NetMatch { negated: false, net }), ..Rule::commented(&text) }
                        .jump(&self.cluster_chain()),
                );
            }
            let local = |text: &str| Rule {
                source_local: true,
                ..Rule::commented(&format!("{text} LOCAL traffic for {name} external destinations"))
            };
            rules.push(local("masquerade").jump(&mark));
            if !self.port.plan.cluster.is_empty() {
                rules.push(local("route").jump(&self.cluster_chain()));
            }
            rules.extend(self.guest_rules());
        } else {
            rules.push(Rule::commented(&format!("masquerade traffic for {name} external destinations")).jump(&mark));
        }
        if !self.port.plan.external_backends().is_empty() {
            let chain = if self.port.plan.external_local { self.local_chain() } else { self.cluster_chain() };
            rules.push(Rule::default().jump(&chain));
        }
        rules
    }

    /// Returns the rules that allow the source ranges. Other traffic is left untranslated and is then dropped by the
    /// firewall chain in the `filter` table.
    fn source_range_rules(&self) -> Vec<Rule> {
        let text = format!("{} loadbalancer IP", self.port.plan.name);
        let allow_from = |net: IpNet| {
            Rule { source: Some(NetMatch { negated: false, net }), ..Rule::commented(&text) }
                .jump(&self.external_chain())
        };
        let mut rules: Vec<Rule> = self.port.plan.source_ranges.iter().copied().map(allow_from).collect();
        let contains_node_ip = |net: &IpNet| self.facts.node_ips.iter().any(|ip| net.contains(ip));
        if self.port.plan.source_ranges.iter().any(contains_node_ip) {
            rules.extend(self.port.plan.load_balancer_ips.iter().map(|ip| allow_from(host_net(*ip).net)));
        }
        let trailing_comment =
            format!("other traffic to {} will be dropped by {}", self.port.plan.name, self.facts.names.firewall());
        rules.push(Rule::commented(&trailing_comment));
        rules
    }

    /// Returns a rule that matches the Service port. Its comment is the port's name followed by `text`.
    fn match_port(&self, text: &str) -> Rule {
        let text = format!("{} {text}", self.port.plan.name);
        Rule {
            protocol: Some(self.port.plan.protocol),
            destination_port: Some(self.port.plan.port),
            ..Rule::commented(text.trim_end())
        }
    }

    fn internal_chain(&self) -> String {
        if self.port.plan.internal_local { self.local_chain() } else { self.cluster_chain() }
    }
    fn cluster_chain(&self) -> String {
        self.facts.names.cluster(&self.port.plan.name, self.port.plan.protocol.name())
    }
    fn local_chain(&self) -> String {
        self.facts.names.local(&self.port.plan.name, self.port.plan.protocol.name())
    }
    fn external_chain(&self) -> String {
        self.facts.names.external(&self.port.plan.name, self.port.plan.protocol.name())
    }
    fn firewall_chain(&self) -> String {
        self.facts.names.source_ranges(&self.port.plan.name, self.port.plan.protocol.name())
    }
    fn endpoint_chain(&self, endpoint: SocketAddr) -> String {
        self.facts.names.endpoint(&self.port.plan.name, self.port.plan.protocol.name(), endpoint)
    }
}

fn host_net(address: IpAddr) -> NetMatch {
    NetMatch { negated: false, net: IpNet::from(address) }
}
