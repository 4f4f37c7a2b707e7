//! Compiles one Service into IPVS frontends, their virtual servers and shared ipset elements.

use crate::ipvs::server::{VirtualServer, VirtualServerId, encode_mark};
use crate::ipvs::set::{Element, Set};
use crate::ipvs::shared_resources::MarkAllocator;
use crate::service::{PlannedPort, PortPlan, Protocol, plan_service};
use crate::{Family, NodeFacts};
use fairlead_proto::view::ServiceView;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::ipvs::rules::*;

/// The address, protocol and port that identify a frontend.
pub type FrontendKey = (IpAddr, Protocol, u16);

/// The action for a new connection to a frontend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The connection is forwarded to an endpoint.
    Served,
    /// The connection is rejected.
    Refused,
    /// The connection is silently dropped.
    Dropped,
}

/// Determines which clients of a frontend are masqueraded, and whether external clients use a separate virtual server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientPolicy {
    /// A ClusterIP. Masquerading depends only on the client's address.
    Inside,
    /// An external frontend with the `Cluster` traffic policy. All clients are masqueraded.
    Masqueraded,
    /// An external frontend with the `Local` traffic policy. External clients keep their source address and reach only
    /// this node's endpoints.
    Local {
        /// Whether this node has an active endpoint. If not, traffic from external clients is dropped.
        admits: bool,
        /// The packet mark and virtual server for external clients, or `None` if there are neither local nor draining
        /// endpoints.
        outside: Option<(u32, Arc<VirtualServer>)>,
    },
}

/// The desired IPVS configuration of one frontend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frontend {
    /// The action for new connections.
    pub verdict: Verdict,
    /// The masquerading and routing policy for clients.
    pub reach: ClientPolicy,
    /// The allowed source ranges. Empty allows all sources.
    pub sources: Arc<Vec<IpNet>>,
    /// The virtual server, or `None` if there are neither active nor draining endpoints.
    pub server: Option<Arc<VirtualServer>>,
}

impl Frontend {
    /// Returns the frontend's ipset elements, with their packet marks.
    #[must_use]
    pub fn elements(&self, (ip, protocol, port): FrontendKey) -> BTreeMap<(Set, Element), u32> {
        let element = Element::Port(ip, protocol, port);
        let verdict = match self.verdict {
            Verdict::Served => Set::Served,
            Verdict::Refused => Set::Refused,
            Verdict::Dropped => Set::Dropped,
        };
        let mut elements = BTreeMap::from([((verdict, element), 0)]);
        match &self.reach {
            ClientPolicy::Inside => {}
            ClientPolicy::Masqueraded => {
                elements.insert((Set::Masquerade, element), 0);
            }
            ClientPolicy::Local { admits, outside } => {
                if let Some((mark, _)) = outside {
                    elements.insert((Set::Local, element), *mark);
                }
                if !admits {
                    elements.insert((Set::OutsideDropped, element), 0);
                }
            }
        }
        if !self.sources.is_empty() {
            elements.insert((Set::Guarded, element), 0);
            let allowed_element = |net: &IpNet| ((Set::Admitted, Element::PortNet(ip, protocol, port, *net)), 0);
            elements.extend(self.sources.iter().map(allowed_element));
        }
        elements
    }

    /// Returns the frontend's virtual servers: the one selected by address and the one selected by mark, if present.
    pub fn servers(&self, key: FrontendKey) -> impl Iterator<Item = (VirtualServerId, &Arc<VirtualServer>)> {
        let outside = match &self.reach {
            ClientPolicy::Local { outside: Some((mark, server)), .. } => {
                Some((VirtualServerId::Mark(Family::from_ip(key.0), *mark), server))
            }
            _ => None,
        };
        self.server.iter().map(move |server| (VirtualServerId::from_frontend(key), server)).chain(outside)
    }

    /// Returns the packet mark that selects the virtual server for external clients, if there is one.
    #[must_use]
    pub fn mark(&self) -> Option<u32> {
        match &self.reach {
            ClientPolicy::Local { outside: Some((mark, _)), .. } => Some(*mark),
            _ => None,
        }
    }

    /// Returns a copy that uses `mark`. A frontend without a mark is copied unchanged.
    #[must_use]
    pub fn with_mark(&self, mark: u32) -> Self {
        let mut frontend = self.clone();
        if let ClientPolicy::Local { outside: Some((current, _)), .. } = &mut frontend.reach {
            *current = mark;
        }
        frontend
    }
}

/// The compiled IPVS configuration of one Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// The Service's frontends.
    pub frontends: BTreeMap<FrontendKey, Arc<Frontend>>,
    /// The ipset elements that other Services may also need.
    pub shared: BTreeSet<(Set, Element)>,
}

impl Rules {
    /// Compiles a Service for a node in `zone`. Frontends keep the marks that they had in `previous`.
    #[must_use]
    pub fn compile(
        view: &ServiceView,
        (facts, zone): (&NodeFacts, &str),
        (previous, marks): (Option<&Self>, &mut MarkAllocator),
    ) -> Self {
        let mut compiler = Compiler { facts, previous, marks, rules: Self::default() };
        for family in Family::ALL {
            for port in plan_service(view, facts, zone, family) {
                compiler.add_port(&port);
            }
        }
        compiler.rules
    }
}

struct Compiler<'a> {
    facts: &'a NodeFacts,
    previous: Option<&'a Rules>,
    marks: &'a mut MarkAllocator,
    rules: Rules,
}

/// The virtual servers for the external frontends of one port.
struct ExternalServers {
    cluster: Option<Arc<VirtualServer>>,
    /// The virtual server for external clients under the `Local` traffic policy.
    local: Option<Arc<VirtualServer>>,
}

impl Compiler<'_> {
    fn add_port(&mut self, port: &PlannedPort) {
        let plan = &port.plan;
        self.add_cluster_ips(plan);
        let node_ips: Vec<IpAddr> =
            self.facts.node_ips.iter().filter(|ip| Family::from_ip(**ip) == port.family).copied().collect();
        let (cluster, local) =
            (VirtualServer::from_plan(plan, &plan.cluster), VirtualServer::from_plan(plan, &plan.local));
        let servers = ExternalServers {
            cluster: cluster.map(Arc::new),
            local: local.map(|server| Arc::new(server.for_mark_selection())),
        };
        // A /0 range allows every source, so no filter is needed. Ipsets cannot store a /0 network anyway.
        let allows_all_sources = plan.source_ranges.iter().any(|net| net.prefix_len() == 0);
        let ranges = if allows_all_sources || !plan.has_endpoints { Vec::new() } else { plan.source_ranges.clone() };
        let (unrestricted, restricted) = (Arc::new(Vec::new()), Arc::new(ranges));
        for ip in &plan.external_ips {
            self.add_external_frontend((*ip, plan.protocol, plan.port), plan, &servers, &unrestricted);
        }
        for ip in &plan.load_balancer_ips {
            self.add_external_frontend((*ip, plan.protocol, plan.port), plan, &servers, &restricted);
        }
        // A local route would capture every port of the address, so another host's address gets none.
        let is_unused = |ip: &&IpAddr| !node_ips.contains(ip) && !self.facts.host.other_hosts.contains(ip);
        for ip in plan.external_ips.iter().chain(&plan.load_balancer_ips).filter(is_unused) {
            self.rules.shared.insert((Set::Addresses, Element::Ip(*ip)));
        }
        for ip in &node_ips {
            if let Some(port) = plan.node_port {
                self.add_external_frontend((*ip, plan.protocol, port), plan, &servers, &restricted);
            }
            if let Some(port) = plan.health_check_node_port {
                self.rules.shared.insert((Set::Health, Element::Port(*ip, Protocol::Tcp, port)));
            }
        }
        for endpoint in plan.cluster.iter().chain(&plan.local).map(|backend| backend.address) {
            let element = Element::PortIp(endpoint.ip(), plan.protocol, endpoint.port(), endpoint.ip());
            self.rules.shared.insert((Set::Hairpin, element));
        }
    }

    fn add_cluster_ips(&mut self, plan: &PortPlan) {
        let server = VirtualServer::from_plan(plan, plan.internal_backends()).map(Arc::new);
        let verdict = verdict(plan.internal_backends().is_empty(), plan.internal_local && plan.has_endpoints);
        for ip in &plan.cluster_ips {
            let frontend =
                Frontend { verdict, reach: ClientPolicy::Inside, sources: Arc::default(), server: server.clone() };
            self.rules.frontends.insert((*ip, plan.protocol, plan.port), Arc::new(frontend));
            self.rules.shared.insert((Set::ClusterIps, Element::Ip(*ip)));
        }
    }

    fn add_external_frontend(
        &mut self,
        key: FrontendKey,
        plan: &PortPlan,
        servers: &ExternalServers,
        sources: &Arc<Vec<IpNet>>,
    ) {
        let reach = if plan.external_local {
            let outside = servers.local.as_ref().and_then(|server| Some((self.assign_mark(key)?, server.clone())));
            ClientPolicy::Local { admits: !plan.local.is_empty() && outside.is_some(), outside }
        } else {
            ClientPolicy::Masqueraded
        };
        let verdict = verdict(plan.cluster.is_empty(), plan.external_local && plan.has_endpoints);
        let frontend = Frontend { verdict, reach, sources: sources.clone(), server: servers.cluster.clone() };
        self.rules.frontends.insert(key, Arc::new(frontend));
    }

    fn assign_mark(&mut self, key: FrontendKey) -> Option<u32> {
        let existing = self.previous.and_then(|rules| rules.frontends.get(&key)).and_then(|frontend| frontend.mark());
        existing.or_else(|| self.marks.allocate().map(encode_mark))
    }
}

/// Chooses a frontend's verdict. It rejects if the Service has no endpoints at all. If only the `Local` policy excludes
/// them, it drops instead, because a retry may reach a node that has one.
fn verdict(no_eligible_endpoints: bool, excluded_by_policy: bool) -> Verdict {
    match (no_eligible_endpoints, excluded_by_policy) {
        (false, _) => Verdict::Served,
        (true, true) => Verdict::Dropped,
        (true, false) => Verdict::Refused,
    }
}
