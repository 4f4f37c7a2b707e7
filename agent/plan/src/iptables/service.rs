//! Compiles one Service into its own iptables chains and its entries in the shared chains.

use crate::iptables::port::PortCompiler;
use crate::iptables::rule::{NetMatch, Rule, Target};
use crate::iptables::{ChainNames, Table};
use crate::service::{PortPlan, plan_service};
use crate::{Family, NodeFacts};
use fairlead_proto::view::ServiceView;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// A chain that contains entries from many Services.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SharedChain {
    /// In `nat`: dispatches ClusterIPs, external IPs and load-balancer IPs to per-Service chains.
    Services,
    /// In `nat`: dispatches NodePorts to per-Service chains.
    NodePorts,
    /// In `filter`: rejects or drops traffic to ClusterIPs without eligible endpoints.
    NoEndpoints,
    /// In `filter`: rejects or drops traffic to external addresses and NodePorts without eligible endpoints.
    NoExternalEndpoints,
    /// In `filter`: drops traffic from outside the allowed source ranges.
    Firewall,
    /// In `filter`: accepts health checks from load balancers.
    HealthChecks,
    /// In `filter`: rejects undefined ports of a ClusterIP and drops traffic to unallocated ClusterIPs.
    ClusterIps,
}

impl SharedChain {
    /// All shared chains.
    pub const ALL: [Self; 7] = [
        Self::Services,
        Self::NodePorts,
        Self::NoEndpoints,
        Self::NoExternalEndpoints,
        Self::Firewall,
        Self::HealthChecks,
        Self::ClusterIps,
    ];

    /// Returns the table that contains the chain.
    #[must_use]
    pub fn table(self) -> Table {
        match self {
            Self::Services | Self::NodePorts => Table::Nat,
            Self::NoEndpoints | Self::NoExternalEndpoints | Self::Firewall | Self::HealthChecks | Self::ClusterIps => {
                Table::Filter
            }
        }
    }

    /// Returns the chain's name.
    #[must_use]
    pub fn chain(self, names: &ChainNames) -> String {
        match self {
            Self::Services | Self::NoEndpoints => names.services(),
            Self::NodePorts | Self::HealthChecks => names.node_ports(),
            Self::NoExternalEndpoints => names.external_services(),
            Self::Firewall => names.firewall(),
            Self::ClusterIps => names.cluster_ips(),
        }
    }

    /// Returns the fixed rules that follow all Service entries in the chain on this node.
    #[must_use]
    pub fn node_tail(self, facts: &NodeFacts, family: Family) -> Vec<Rule> {
        let tail = self.tail(&facts.names, family);
        if self != Self::ClusterIps {
            return tail;
        }
        let within = |net, rule: &Rule| Rule { destination: Some(NetMatch { negated: false, net }), ..rule.clone() };
        facts.exclusive_ranges(family).flat_map(|net| tail.iter().map(move |rule| within(net, rule))).collect()
    }

    /// Returns the rules of [`Self::node_tail`] before they are restricted to the node's exclusive Service ranges.
    #[must_use]
    pub fn tail(self, names: &ChainNames, family: Family) -> Vec<Rule> {
        if self == Self::ClusterIps {
            return vec![Rule::commented("no service has this address").with_target(Target::Drop)];
        }
        if self != Self::Services {
            return Vec::new();
        }
        let loopback = match family {
            Family::V4 => IpNet::new_assert(IpAddr::V4([127, 0, 0, 0].into()), 8),
            Family::V6 => IpNet::new_assert(IpAddr::V6(std::net::Ipv6Addr::LOCALHOST), 128),
        };
        let text = "kubernetes service nodeports; NOTE: this must be the last rule in this chain";
        let destination = Some(NetMatch { negated: true, net: loopback });
        vec![Rule { destination, destination_local: true, ..Rule::commented(text) }.jump(&names.node_ports())]
    }
}

/// A Service's rules in one address family.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FamilyRules {
    /// The Service's entries in shared chains.
    pub entries: BTreeSet<(SharedChain, Rule)>,
    /// The Service's own chains, all in the `nat` table.
    pub chains: BTreeMap<String, Vec<Rule>>,
    /// The plans that the rules were compiled from. They include the draining endpoints, which the rules do not.
    pub ports: Vec<PortPlan>,
}

impl FamilyRules {
    /// Returns `true` if there are no entries and no chains.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.chains.is_empty()
    }
}

/// A Service's rules in both address families.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceRules {
    /// The IPv4 rules.
    pub v4: FamilyRules,
    /// The IPv6 rules.
    pub v6: FamilyRules,
}

impl ServiceRules {
    /// Returns the rules of `family`.
    #[must_use]
    pub fn family(&self, family: Family) -> &FamilyRules {
        match family {
            Family::V4 => &self.v4,
            Family::V6 => &self.v6,
        }
    }
}

/// Compiles one Service for a node in `zone`.
#[must_use]
pub fn compile(view: &ServiceView, facts: &NodeFacts, zone: &str) -> ServiceRules {
    let for_family = |family| {
        let mut rules = FamilyRules::default();
        for port in plan_service(view, facts, zone, family) {
            PortCompiler { port: &port, facts, endpoints: &view.endpoints }.compile(&mut rules);
            rules.ports.push(port.plan);
        }
        rules
    };
    ServiceRules { v4: for_family(Family::V4), v6: for_family(Family::V6) }
}
