//! Selects the conntrack entries that a rule change makes stale. Pure, and shared by all data planes.
//!
//! The kernel picks a flow's endpoint once and keeps the entry for as long as packets arrive. A UDP or SCTP flow to a
//! removed endpoint would be lost for as long as the client keeps sending (kubernetes/kubernetes#139628, #141275), and
//! a TCP client of a dead pod would wait for minutes.
//!
//! Invariants:
//! - A flow to an active or draining endpoint is never selected.
//! - TCP flows are selected only if their frontend still exists. The pods of a deleted Service may keep running, and
//!   their connections then survive, as in Kubernetes.

use crate::service::{Backend, PortPlan, Protocol};
use crate::{Family, NodeFacts};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::flows::*;

/// The protocol, address and port at which clients reach a Service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Frontend {
    /// The transport protocol.
    pub protocol: Protocol,
    /// The destination address, or `None` for a NodePort, which matches any address.
    pub address: Option<IpAddr>,
    /// The destination port.
    pub port: u16,
}

/// A condition on the source address of a flow's replies.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReplySource {
    /// Replies come from this endpoint.
    By(SocketAddr),
    /// Replies come from the original destination: the flow was created before any rule translated it. A TCP
    /// connection is deleted only while its SYN is unanswered, because it may be to the real owner of an external address.
    Itself,
    /// The flow was translated to an endpoint that is not in this set.
    ByOthersThan(BTreeSet<SocketAddr>),
}

/// Selects conntrack entries to delete.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FlowSelector {
    /// The address family.
    pub family: Family,
    /// The original destination of the flows.
    pub frontend: Frontend,
    /// The required source of their replies.
    pub answered: ReplySource,
}

impl FlowSelector {
    /// Returns the reply source address, if it is the same for all selected flows.
    #[must_use]
    pub fn reply_address(&self) -> Option<IpAddr> {
        match &self.answered {
            ReplySource::By(endpoint) => Some(endpoint.ip()),
            ReplySource::Itself => self.frontend.address,
            ReplySource::ByOthersThan(_) => None,
        }
    }
}

/// A conntrack entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flow {
    /// The transport protocol.
    pub protocol: Protocol,
    /// The original destination.
    pub destination: SocketAddr,
    /// The source of replies. Equal to `destination` if the flow was not translated.
    pub answered_from: SocketAddr,
}

impl ReplySource {
    /// Returns `true` if the reply source of `flow` satisfies this condition.
    #[must_use]
    pub fn matches(&self, flow: &Flow) -> bool {
        match self {
            Self::By(endpoint) => flow.answered_from == *endpoint,
            Self::Itself => flow.answered_from == flow.destination,
            Self::ByOthersThan(endpoints) => {
                flow.answered_from != flow.destination && !endpoints.contains(&flow.answered_from)
            }
        }
    }
}

/// The endpoints of one [`Frontend`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FrontendEndpoints {
    /// Whether at least one endpoint accepts new flows.
    pub serves: bool,
    /// The endpoints whose flows must be preserved: those that accept new flows and those that are draining.
    pub living: BTreeSet<SocketAddr>,
}

/// A map from each frontend to its endpoints.
pub type Bindings = BTreeMap<Frontend, FrontendEndpoints>;

/// Builds the bindings for `plans`. A frontend that several Services claim gets the endpoints of all of them.
#[must_use]
pub fn bindings<'a>(plans: impl IntoIterator<Item = &'a PortPlan>) -> Bindings {
    let mut bindings = Bindings::new();
    add_bindings(&mut bindings, plans);
    bindings
}

/// Adds the frontends and endpoints of `plans` to `bindings`.
pub fn add_bindings<'a>(bindings: &mut Bindings, plans: impl IntoIterator<Item = &'a PortPlan>) {
    for plan in plans {
        let mut add = |address, port, served: &[&[Backend]]| {
            let endpoints = bindings.entry(Frontend { protocol: plan.protocol, address, port }).or_default();
            endpoints.serves |= served.iter().any(|list| !list.is_empty());
            endpoints.living.extend(plan.cluster.iter().chain(&plan.local).map(|backend| backend.address));
            endpoints.living.extend(&plan.kept);
        };
        for ip in &plan.cluster_ips {
            add(Some(*ip), plan.port, &[plan.internal_backends()]);
        }
        for ip in plan.external_ips.iter().chain(&plan.load_balancer_ips) {
            add(Some(*ip), plan.port, &[&plan.cluster, &plan.local]);
        }
        if let Some(port) = plan.node_port {
            add(None, port, &[&plan.cluster, &plan.local]);
        }
    }
}

/// Returns the flows to delete when the bindings change from `old` to `new`.
///
/// `old` may be derived from the kernel's rules, in which case it can lack draining endpoints.
#[must_use]
pub fn stale_flows(old: &Bindings, new: &Bindings, family: Family, facts: &NodeFacts) -> Vec<FlowSelector> {
    let empty = FrontendEndpoints::default();
    let mut stale = Vec::new();
    let frontends: BTreeSet<_> = old.keys().chain(new.keys()).copied().collect();
    for frontend in frontends {
        let is_tcp = frontend.protocol == Protocol::Tcp;
        let before = old.get(&frontend).unwrap_or(&empty);
        let after = new.get(&frontend).unwrap_or(&empty);
        if !is_tcp || new.contains_key(&frontend) {
            let removed = before.living.difference(&after.living);
            stale.extend(removed.map(|endpoint| FlowSelector {
                family,
                frontend,
                answered: ReplySource::By(*endpoint),
            }));
        }
        // Packets sent before the rules existed left untranslated entries, which their repetitions would follow.
        if !before.serves && after.serves {
            let untranslated = |frontend| FlowSelector { family, frontend, answered: ReplySource::Itself };
            stale.extend(resolve_frontend(frontend, family, facts).map(untranslated));
        }
    }
    stale
}

/// Returns the flows to delete after a period in which the kernel was not monitored: every flow that a frontend in
/// `new` translated to an endpoint that it no longer has.
///
/// [`stale_flows`] can miss these, because draining endpoints do not appear in the kernel's rules.
///
/// Also returns the untranslated flows to a TCP frontend whose endpoints are all unready, as they are at boot. The SYNs
/// that their clients repeat would miss the rules that let a client wait.
#[must_use]
pub fn stray_flows(new: &Bindings, family: Family, facts: &NodeFacts) -> Vec<FlowSelector> {
    let selectors_for = |(frontend, endpoints): (&Frontend, &FrontendEndpoints)| {
        let answered = ReplySource::ByOthersThan(endpoints.living.clone());
        let frontends = resolve_frontend(*frontend, family, facts).collect::<Vec<_>>();
        frontends.into_iter().map(move |frontend| FlowSelector { family, frontend, answered: answered.clone() })
    };
    let is_unready = |(frontend, endpoints): &(&Frontend, &FrontendEndpoints)| {
        let has_tcp_address = frontend.protocol == Protocol::Tcp && frontend.address.is_some();
        has_tcp_address && !endpoints.serves && !endpoints.living.is_empty()
    };
    let untranslated =
        |(&frontend, _): (&Frontend, _)| FlowSelector { family, frontend, answered: ReplySource::Itself };
    new.iter().flat_map(selectors_for).chain(new.iter().filter(is_unready).map(untranslated)).collect()
}

/// Expands a frontend into frontends with concrete addresses. A NodePort yields one for each node address.
fn resolve_frontend(frontend: Frontend, family: Family, facts: &NodeFacts) -> impl Iterator<Item = Frontend> {
    let node_ips =
        facts.node_ips.iter().filter(move |ip| Family::from_ip(**ip) == family && frontend.address.is_none());
    frontend.address.into_iter().chain(node_ips.copied()).map(move |ip| Frontend { address: Some(ip), ..frontend })
}

impl fmt::Display for Frontend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let protocol = self.protocol.name().to_uppercase();
        match self.address {
            Some(address) => write!(f, "{protocol} {}", SocketAddr::new(address, self.port)),
            None => write!(f, "{protocol} NodePort {}", self.port),
        }
    }
}

impl fmt::Display for FlowSelector {
    /// Formats the selector as a drift description.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "flows to {}", self.frontend)?;
        match &self.answered {
            ReplySource::By(endpoint) => write!(f, " answered by {endpoint}")?,
            ReplySource::Itself => f.write_str(" from before there were rules")?,
            ReplySource::ByOthersThan(endpoints) => {
                write!(f, " answered by none of its {} endpoints", endpoints.len())?
            }
        }
        f.write_str(" may be stale")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: &str = "10.244.0.1:53";
    const B: &str = "10.244.0.2:53";

    fn plan(protocol: Protocol, active: &[&str], draining: &[&str]) -> PortPlan {
        let active = active.iter().map(|address| Backend { address: address.parse().unwrap(), weight: 1 }).collect();
        PortPlan {
            name: "default/dns".into(),
            protocol,
            port: 53,
            cluster_ips: vec!["10.96.0.53".parse().unwrap()],
            external_ips: Vec::new(),
            load_balancer_ips: Vec::new(),
            source_ranges: Vec::new(),
            node_port: Some(30053),
            health_check_node_port: None,
            affinity_seconds: None,
            scheduler: None,
            internal_local: false,
            external_local: false,
            cluster: active,
            local: Vec::new(),
            kept: draining.iter().map(|address| address.parse().unwrap()).collect(),
            has_endpoints: true,
        }
    }

    fn facts() -> NodeFacts {
        NodeFacts {
            node_ips: vec!["192.0.2.1".parse().unwrap(), "2001:db8::1".parse().unwrap()],
            ..NodeFacts::default()
        }
    }

    fn describe(flows: &[FlowSelector]) -> Vec<String> {
        flows.iter().map(|flows| flows.to_string().replace("flows to ", "").replace(" may be stale", "")).collect()
    }

    fn describe_stale(old: &[PortPlan], new: &[PortPlan]) -> Vec<String> {
        describe(&stale_flows(&bindings(old), &bindings(new), Family::V4, &facts()))
    }

    #[test]
    fn selects_stale_flows_for_each_endpoint_transition() {
        for protocol in [Protocol::Udp, Protocol::Sctp, Protocol::Tcp] {
            let plan = |active: &[&str], draining: &[&str]| [plan(protocol, active, draining)];
            let name = protocol.name().to_uppercase();
            let flows_to = |endpoint: &str| {
                vec![
                    format!("{name} NodePort 30053 answered by {endpoint}"),
                    format!("{name} 10.96.0.53:53 answered by {endpoint}"),
                ]
            };
            let is_tcp = protocol == Protocol::Tcp;
            let unless_tcp = |flows: Vec<String>| if is_tcp { Vec::new() } else { flows };
            assert_eq!(describe_stale(&plan(&[A, B], &[]), &plan(&[B], &[])), flows_to(A), "endpoint removed");
            assert_eq!(describe_stale(&plan(&[A, B], &[]), &plan(&[B], &[A])), Vec::<String>::new(), "draining");
            assert_eq!(describe_stale(&plan(&[B], &[A]), &plan(&[B], &[])), flows_to(A), "drained");
            assert_eq!(
                describe_stale(&plan(&[B], &[A]), &plan(&[A, B], &[])),
                Vec::<String>::new(),
                "draining endpoint is ready again"
            );
            assert_eq!(describe_stale(&plan(&[A], &[]), &plan(&[], &[])), flows_to(A), "no endpoint left");
            assert_eq!(describe_stale(&plan(&[A], &[]), &[]), unless_tcp(flows_to(A)), "the service is deleted");
            let untranslated = vec![
                format!("{name} 192.0.2.1:30053 from before there were rules"),
                format!("{name} 10.96.0.53:53 from before there were rules"),
            ];
            assert_eq!(describe_stale(&plan(&[], &[]), &plan(&[A], &[])), untranslated, "the first endpoint");
            assert_eq!(describe_stale(&[], &plan(&[A], &[])), untranslated, "a new service");
            let mut moved = plan(&[A], &[]);
            moved[0].node_port = Some(30054);
            let mut expected = unless_tcp(flows_to(A)[..1].to_vec());
            expected.push(format!("{name} 192.0.2.1:30054 from before there were rules"));
            assert_eq!(describe_stale(&plan(&[A], &[]), &moved), expected, "another nodePort");
        }
    }

    #[test]
    fn keeps_flows_of_other_service_on_same_frontend() {
        let mut other = plan(Protocol::Tcp, &[B], &[]);
        other.name = "default/other".into();
        let both = [plan(Protocol::Tcp, &[A], &[]), other.clone()];
        assert_eq!(describe_stale(&both, &[plan(Protocol::Tcp, &[], &[]), other]).len(), 2);
        assert_eq!(describe_stale(&both, &both), Vec::<String>::new());
    }

    #[test]
    fn local_policy_without_local_endpoints_does_not_serve() {
        let local = PortPlan { internal_local: true, ..plan(Protocol::Udp, &[A], &[]) };
        let by_frontend = bindings([&local]);
        let serves: Vec<bool> = by_frontend.values().map(|endpoints| endpoints.serves).collect();
        assert_eq!(serves, [true, false], "the NodePort uses any endpoint, the ClusterIP only local ones");
        assert!(
            by_frontend.values().all(|endpoints| endpoints.living.len() == 1),
            "existing flows are preserved on both frontends"
        );
    }

    #[test]
    fn matches_flows_by_reply_source() {
        let flow = |to: &str, from: &str| Flow {
            protocol: Protocol::Udp,
            destination: to.parse().unwrap(),
            answered_from: from.parse().unwrap(),
        };
        let vip = "10.96.0.53:53";
        let by_endpoint = ReplySource::By(A.parse().unwrap());
        assert!(by_endpoint.matches(&flow(vip, A)));
        assert!(!by_endpoint.matches(&flow(vip, B)) && !by_endpoint.matches(&flow(vip, "10.244.0.1:54")));
        assert!(ReplySource::Itself.matches(&flow(vip, vip)));
        assert!(!ReplySource::Itself.matches(&flow(vip, A)));
        assert!(
            !ReplySource::Itself.matches(&flow("192.0.2.1:30053", "192.0.2.1:53")),
            "an endpoint on the node itself"
        );
        let by_others = ReplySource::ByOthersThan(BTreeSet::from([A.parse().unwrap()]));
        assert!(by_others.matches(&flow(vip, B)));
        assert!(!by_others.matches(&flow(vip, A)));
        assert!(!by_others.matches(&flow(vip, vip)), "untranslated flows are not selected");
    }

    #[test]
    fn stray_flows_exclude_active_and_draining_endpoints() {
        let selectors = stray_flows(&bindings([&plan(Protocol::Udp, &[A], &[B])]), Family::V4, &facts());
        let text = "answered by none of its 2 endpoints";
        assert_eq!(describe(&selectors), [format!("UDP 192.0.2.1:30053 {text}"), format!("UDP 10.96.0.53:53 {text}")]);
    }
}
