//! Plans a connectivity test: derives the attempts and their expected results from the node's view. Does no I/O.
//!
//! The node is the client. Its traffic to a ClusterIP follows the internal traffic policy, and its traffic to external
//! addresses and to its own NodePorts can reach every endpoint. At another node's NodePort it is an external client.

use crate::diagnostics::connectivity::dns::{Kind, Record, Reply, reverse};
use crate::plan::service::{Backend, PortPlan, Protocol, plan_ports};
use crate::plan::trace::{Packet, TraceOutcomes};
use crate::plan::{Family, NodeFacts};
use fairlead_proto::model::annotations::allows_probes;
use fairlead_proto::v1::{Endpoint, HeadlessService, ReachQuery, ServiceItem};
use fairlead_proto::view::{NamespacedName, NodeView, ServiceView};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

/// Maximum number of connection attempts and of DNS queries in one test. The rest are left out and counted.
const MAX_DIALS_AND_QUERIES: (usize, usize) = (256, 384);
/// Maximum number of other nodes whose NodePorts a node tests. It takes those that follow it in name order, so that
/// every node is tested by some other node.
const MAX_PEER_NODES: usize = 8;
/// Number of connections in a session affinity test, which must all reach the same endpoint.
pub(super) const AFFINITY_CONNECTIONS: usize = 2;
/// Maximum number of SYNs that a node sends through its own rules to a Service port in one family. A NodePort test adds
/// one with the node's address, and `ufw limit` blocks a source at its sixth.
const MAX_OWN_SYNS: usize = 4;

/// The action of an [`Attempt`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Task {
    /// Sends a TCP SYN or a UDP datagram.
    Dial {
        /// The transport protocol.
        protocol: Protocol,
        /// The destination.
        to: SocketAddr,
    },
    /// Dials several times to test session affinity.
    Stay {
        /// The transport protocol.
        protocol: Protocol,
        /// The destination.
        to: SocketAddr,
    },
    /// Traces a hairpin packet through the kernel's rules, because the agent cannot send it.
    Follow {
        /// A packet from an endpoint to its own Service.
        packet: Packet,
        /// The endpoint that sends the packet.
        itself: SocketAddr,
    },
    /// Sends a DNS query.
    Ask {
        /// The DNS server, as `host:port`.
        server: String,
        /// The name to query.
        name: String,
        /// The record type to query.
        kind: Kind,
    },
    /// Skips the attempt for the given reason.
    Skip(&'static str),
}

/// The expected result of an [`Attempt`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expectation {
    /// The traffic reaches one of these endpoints.
    Reaches(BTreeSet<SocketAddr>),
    /// The traffic is answered. This node cannot see which endpoint answers.
    Answered,
    /// The traffic is refused, because the Service has no endpoints.
    Refused,
    /// The traffic is dropped, because the traffic policy excludes every endpoint.
    Lost,
    /// Every connection reaches the same endpoint.
    Same,
    /// A packet that is forwarded back to its sender is masqueraded.
    Masqueraded,
    /// The DNS answer has every record in the first set, and no record outside the second.
    Records(BTreeSet<Record>, BTreeSet<Record>),
}

/// One check in a connectivity test.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// The Service, as `namespace/name`, with `:port` for a named port.
    pub service: String,
    /// The kind of check: `ClusterIP`, `External`, `NodePort`, `Affinity`, `Hairpin` or `DNS`.
    pub kind: &'static str,
    /// A human-readable description of the target.
    pub target: String,
    /// The action to perform.
    pub task: Task,
    /// The expected result.
    pub expect: Expectation,
}

impl Attempt {
    /// Returns the packet to trace, if this is a hairpin check.
    #[must_use]
    pub fn packet(&self) -> Option<&Packet> {
        match &self.task {
            Task::Follow { packet, .. } => Some(packet),
            _ => None,
        }
    }
}

/// The endpoint that received a connection, according to conntrack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Responder {
    /// The connection was translated to this endpoint.
    Endpoint(SocketAddr),
    /// The flow is not in the table, or no rule translated it.
    Nobody,
    /// The conntrack table cannot be read.
    Unknown,
}

/// The outcome of one connection or datagram.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The SYN got a SYN-ACK, or the datagram got a response.
    Answered,
    /// The connection or datagram was refused.
    Refused,
    /// A rule on this host blocked the datagram. The sender cannot tell a reject from a drop.
    Stopped,
    /// There was no response within a second.
    Silent,
    /// Another error occurred.
    Failed(String),
}

/// The observed result of an [`Attempt`].
#[derive(Clone, Debug, PartialEq)]
pub enum Observation {
    /// The result of a [`Task::Dial`].
    Dialled(Outcome, Responder),
    /// The result of each connection of a [`Task::Stay`].
    Stayed(Vec<(Outcome, Responder)>),
    /// The possible outcomes of the packet that a [`Task::Follow`] traced.
    Followed(TraceOutcomes),
    /// The reply to the DNS query of a [`Task::Ask`], or why there was none.
    Told(Result<Reply, String>),
    /// There is no result: the attempt was skipped or missed the deadline.
    Nothing,
}

/// Returns the attempts for a query, and the number that were left out because they exceed the limits.
#[must_use]
pub fn plan(view: &NodeView, facts: &NodeFacts, query: &ReachQuery) -> (Vec<Attempt>, u32) {
    let zone = crate::plan::compile::node_zone(view, facts);
    let peers: Vec<&String> = peer_nodes(facts, query).collect();
    let mut attempts = Vec::new();
    for (service_index, service_name) in query.services.iter().enumerate() {
        let name = NamespacedName::parse(service_name);
        let Some(service) = view.services.get(&name) else { continue };
        let item = service.item();
        let plans = |facts: &NodeFacts, zone: &str| -> Vec<(Family, PortPlan)> {
            let for_family =
                |family| plan_ports(service, facts, zone, family).into_iter().map(move |plan| (family, plan));
            Family::ALL.into_iter().flat_map(for_family).collect()
        };
        let local_plans = plans(facts, &zone);
        let first_attempt = attempts.len();
        for (family, plan) in &local_plans {
            let mut own_attempts = cluster_ip_attempts(plan);
            own_attempts.extend(external_attempts(plan));
            own_attempts.extend(local_node_port_attempts(plan, facts, *family));
            limit_syns(&mut own_attempts);
            attempts.extend(own_attempts);
            attempts.extend(hairpin_attempts(plan, service, facts, *family));
        }
        for (peer_index, peer) in peers.iter().copied().enumerate() {
            let Some(node) = view.nodes.get(peer) else { continue };
            let peer_facts = NodeFacts { node_name: peer.clone(), ..facts.clone() };
            // All nodes choose the same position, so each is chosen once. The next Service tests other pairs of nodes.
            let is_chosen = peer_index == service_index % peers.len();
            for (family, plan) in plans(&peer_facts, &node.zone) {
                // With the policy Cluster, the SYNs of all nodes could reach one endpoint with the peer's address.
                if plan.protocol == Protocol::Tcp && !item.external_local && !is_chosen {
                    continue;
                }
                let mut addresses = node.addresses.iter().filter_map(|text| text.parse::<IpAddr>().ok());
                let has_source = facts.node_ips.iter().any(|ip| Family::from_ip(*ip) == family);
                let address = addresses.find(|ip| has_source && Family::from_ip(*ip) == family);
                attempts.extend(address.and_then(|ip| peer_node_port_attempt(&plan, peer, ip)));
            }
        }
        if !allows_probes(&item.annotations) {
            skip_dials(&mut attempts[first_attempt..]);
        }
        attempts.extend(service_dns_attempts(&item, query));
    }
    attempts.extend(query.headless.iter().flat_map(|service| headless_dns_attempts(service, query)));
    apply_limits(attempts)
}

/// Skips the attempts that would exceed [`MAX_OWN_SYNS`].
fn limit_syns(attempts: &mut [Attempt]) {
    let mut total = 0;
    for attempt in attempts {
        let syns = match (&attempt.task, &attempt.expect) {
            (Task::Dial { protocol: Protocol::Tcp, .. }, Expectation::Reaches(_)) => 1,
            (Task::Stay { protocol: Protocol::Tcp, .. }, _) => AFFINITY_CONNECTIONS,
            _ => continue,
        };
        total += syns;
        if total > MAX_OWN_SYNS {
            attempt.task = Task::Skip("more connection attempts could trip an endpoint's rate limit");
        }
    }
}

/// Skips the attempts that would send packets to a Service that has opted out of probes.
fn skip_dials(attempts: &mut [Attempt]) {
    for attempt in attempts {
        if matches!(attempt.task, Task::Dial { .. } | Task::Stay { .. }) {
            attempt.task = Task::Skip("the Service has the annotation fairlead.io/path-probes=false");
        }
    }
}

fn apply_limits(attempts: Vec<Attempt>) -> (Vec<Attempt>, u32) {
    let (mut dials, mut questions, mut left_out) = (0, 0, 0);
    let mut kept = attempts;
    kept.retain(|attempt| {
        let (count, limit) = match attempt.task {
            Task::Ask { .. } => (&mut questions, MAX_DIALS_AND_QUERIES.1),
            _ => (&mut dials, MAX_DIALS_AND_QUERIES.0),
        };
        *count += 1;
        left_out += u32::from(*count > limit);
        *count <= limit
    });
    (kept, left_out)
}

/// Returns the nodes that follow this one in name order, wrapping around.
fn peer_nodes<'a>(facts: &NodeFacts, query: &'a ReachQuery) -> impl Iterator<Item = &'a String> {
    let names: BTreeSet<&String> = query.nodes.iter().filter(|name| **name != facts.node_name).collect();
    let (before, after): (Vec<_>, Vec<_>) = names.into_iter().partition(|name| **name < facts.node_name);
    after.into_iter().chain(before).take(MAX_PEER_NODES)
}

fn backend_addresses(backends: &[Backend]) -> BTreeSet<SocketAddr> {
    backends.iter().map(|backend| backend.address).collect()
}

/// Returns the expected result for traffic that may reach only `backends`.
fn expectation_for(plan: &PortPlan, backends: &[Backend]) -> Expectation {
    match (backends.is_empty(), plan.has_endpoints) {
        (false, _) => Expectation::Reaches(backend_addresses(backends)),
        // The Service has endpoints, but the traffic policy excludes them all.
        (true, true) => Expectation::Lost,
        (true, false) => Expectation::Refused,
    }
}

fn dial_attempt(plan: &PortPlan, kind: &'static str, to: SocketAddr, location: &str, expect: Expectation) -> Attempt {
    let task = match plan.protocol {
        Protocol::Sctp => Task::Skip("SCTP is not tested"),
        protocol => Task::Dial { protocol, to },
    };
    let target = format!("{to}/{}{location}", plan.protocol.name());
    Attempt { service: plan.name.clone(), kind, target, task, expect }
}

fn cluster_ip_attempts(plan: &PortPlan) -> Vec<Attempt> {
    let mut attempts = Vec::new();
    for ip in &plan.cluster_ips {
        let to = SocketAddr::new(*ip, plan.port);
        attempts.push(dial_attempt(plan, "ClusterIP", to, "", expectation_for(plan, plan.internal_backends())));
        if plan.affinity_seconds.is_some() && plan.internal_backends().len() > 1 && plan.protocol != Protocol::Sctp {
            let task = Task::Stay { protocol: plan.protocol, to };
            let target = format!("{to}/{}", plan.protocol.name());
            attempts.push(Attempt {
                service: plan.name.clone(),
                kind: "Affinity",
                target,
                task,
                expect: Expectation::Same,
            });
        }
    }
    attempts
}

/// Skips the attempt if the Service has source ranges, which may or may not include this node.
fn skip_if_source_restricted(plan: &PortPlan, attempt: Attempt) -> Attempt {
    let task =
        if plan.source_ranges.is_empty() { attempt.task } else { Task::Skip("restricted by loadBalancerSourceRanges") };
    Attempt { task, ..attempt }
}

fn external_attempts(plan: &PortPlan) -> Vec<Attempt> {
    let attempt_at = |ip: &IpAddr| {
        let to = SocketAddr::new(*ip, plan.port);
        dial_attempt(plan, "External", to, "", expectation_for(plan, &plan.cluster))
    };
    let load_balancer = plan.load_balancer_ips.iter().map(|ip| skip_if_source_restricted(plan, attempt_at(ip)));
    plan.external_ips.iter().map(attempt_at).chain(load_balancer).collect()
}

fn local_node_port_attempts(plan: &PortPlan, facts: &NodeFacts, family: Family) -> Vec<Attempt> {
    let Some(port) = plan.node_port else { return Vec::new() };
    let node_ip = facts.node_ips.iter().filter(|ip| Family::from_ip(**ip) == family).take(1);
    let attempt_at = |ip: &IpAddr| {
        let to = SocketAddr::new(*ip, port);
        skip_if_source_restricted(
            plan,
            dial_attempt(plan, "NodePort", to, " here", expectation_for(plan, &plan.cluster)),
        )
    };
    node_ip.map(attempt_at).collect()
}

/// Plans a connection to another node's NodePort. `plan` must be computed from that node's point of view.
fn peer_node_port_attempt(plan: &PortPlan, name: &str, ip: IpAddr) -> Option<Attempt> {
    let to = SocketAddr::new(ip, plan.node_port?);
    let expect = match expectation_for(plan, plan.external_backends()) {
        Expectation::Reaches(_) => Expectation::Answered,
        other => other,
    };
    Some(skip_if_source_restricted(plan, dial_attempt(plan, "NodePort", to, &format!(" at {name}"), expect)))
}

/// Plans the hairpin checks: a pod whose traffic is forwarded back to it must not see its own address as the source.
/// The agent cannot send packets as a pod, so they are traced instead.
fn hairpin_attempts(plan: &PortPlan, service: &ServiceView, facts: &NodeFacts, family: Family) -> Vec<Attempt> {
    let Some(ip) = plan.cluster_ips.first().filter(|_| plan.protocol != Protocol::Sctp) else { return Vec::new() };
    let is_local = |endpoint: &Endpoint| endpoint.node_name == facts.node_name;
    let local_ips: BTreeSet<String> =
        service.endpoints.values().filter(is_local).map(|endpoint| endpoint.address).collect();
    let local_pods = plan.internal_backends().iter().map(|backend| backend.address).filter(|address| {
        let ip = address.ip();
        local_ips.contains(&ip.to_string()) && !facts.node_ips.contains(&ip) && Family::from_ip(ip) == family
    });
    let trace_attempt = |sender: SocketAddr| {
        let destination = SocketAddr::new(*ip, plan.port);
        let packet = Packet { source: sender.ip(), destination, protocol: plan.protocol, remembered: None };
        Attempt {
            service: plan.name.clone(),
            kind: "Hairpin",
            target: format!("{} to itself by {destination}/{}", sender.ip(), plan.protocol.name()),
            task: Task::Follow { packet, itself: sender },
            expect: Expectation::Masqueraded,
        }
    };
    local_pods.take(2).map(trace_attempt).collect()
}

/// Plans the DNS queries for a Service with a ClusterIP: its A, AAAA, SRV and PTR records.
fn service_dns_attempts(item: &ServiceItem, query: &ReachQuery) -> Vec<Attempt> {
    let fqdn = full_name(&item.namespace, &item.name, query);
    let vips: BTreeSet<IpAddr> = item.cluster_ips.iter().filter_map(|text| text.parse().ok()).collect();
    let mut dns_questions = address_questions(&fqdn, &vips, &vips);
    for port in item.ports.iter().filter(|port| !port.name.is_empty()) {
        let protocol = if port.protocol.is_empty() { "TCP" } else { &port.protocol }.to_lowercase();
        let number = u16::try_from(port.port).unwrap_or(0);
        let records = BTreeSet::from([Record::Service(number, fqdn.clone())]);
        dns_questions.push((
            format!("_{}._{protocol}.{fqdn}", port.name),
            Kind::Srv,
            Expectation::Records(records.clone(), records),
        ));
    }
    let ptr_records = BTreeSet::from([Record::Name(fqdn)]);
    dns_questions.extend(
        vips.iter().map(|ip| (reverse(*ip), Kind::Ptr, Expectation::Records(ptr_records.clone(), ptr_records.clone()))),
    );
    dns_attempts(&format!("{}/{}", item.namespace, item.name), &dns_questions, query)
}

/// Plans the DNS queries for a headless Service. The expected addresses come from the server that requested the test.
fn headless_dns_attempts(service: &HeadlessService, query: &ReachQuery) -> Vec<Attempt> {
    let name = NamespacedName::parse(&service.service);
    let parse_ips =
        |texts: &[String]| texts.iter().filter_map(|text| text.parse::<IpAddr>().ok()).collect::<BTreeSet<_>>();
    let ready = parse_ips(&service.ready);
    let all = &ready | &parse_ips(&service.others);
    let dns_questions = address_questions(&full_name(&name.namespace, &name.name, query), &ready, &all);
    dns_attempts(&service.service, &dns_questions, query)
}

fn full_name(namespace: &str, name: &str, query: &ReachQuery) -> String {
    format!("{name}.{namespace}.svc.{}", query.domain).to_lowercase()
}

/// A DNS question (name and record type) with its expected answer.
type Question = (String, Kind, Expectation);

/// Returns the A and AAAA questions for a name. Each answer must have the `required` addresses and only `allowed` ones.
fn address_questions(fqdn: &str, required: &BTreeSet<IpAddr>, allowed: &BTreeSet<IpAddr>) -> Vec<Question> {
    let question = |(kind, family): (Kind, Family)| {
        let to_records = |ips: &BTreeSet<IpAddr>| -> BTreeSet<Record> {
            ips.iter().filter(|ip| Family::from_ip(**ip) == family).map(|ip| Record::Address(*ip)).collect()
        };
        let allowed = to_records(allowed);
        (!allowed.is_empty()).then(|| (fqdn.to_owned(), kind, Expectation::Records(to_records(required), allowed)))
    };
    [(Kind::A, Family::V4), (Kind::Aaaa, Family::V6)].into_iter().filter_map(question).collect()
}

/// Plans one attempt for each question at each DNS server.
fn dns_attempts(service: &str, dns_questions: &[Question], query: &ReachQuery) -> Vec<Attempt> {
    if query.domain.is_empty() {
        return Vec::new();
    }
    let to_attempt = |server: &String, (name, kind, expect): &Question| Attempt {
        service: service.to_owned(),
        kind: "DNS",
        target: format!("{} {name} at {server}", kind.name()),
        task: Task::Ask { server: server.clone(), name: name.clone(), kind: *kind },
        expect: expect.clone(),
    };
    query.dns.iter().flat_map(|server| dns_questions.iter().map(move |question| to_attempt(server, question))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnostics::connectivity::evaluate::{format_endpoints, format_record};
    use crate::plan::ChainNames;
    use fairlead_proto::v1::{EndpointPort, NodeDelta, NodeItem, ServiceEndpoints, ServicePort};

    fn facts(node: &str) -> NodeFacts {
        NodeFacts {
            node_name: node.into(),
            node_ips: vec!["10.0.0.1".parse().unwrap()],
            names: ChainNames::new("KUBE").unwrap(),
            local_cidrs: Vec::new(),
            service_cidrs: Vec::new(),
            servers: Vec::new(),
            masquerade_all: false,
            ..NodeFacts::default()
        }
    }

    fn endpoint(address: &str, node: &str) -> Endpoint {
        Endpoint {
            address: address.into(),
            node_name: node.into(),
            pod_name: address.replace('.', "-"),
            ready: true,
            serving: true,
            ports: vec![EndpointPort {
                name: "http".into(),
                port: 8080,
                protocol: "TCP".into(),
                ..EndpointPort::default()
            }],
            ..Endpoint::default()
        }
    }

    fn view(change: impl FnOnce(&mut ServiceItem), endpoints: Vec<Endpoint>) -> NodeView {
        let port = ServicePort { name: "http".into(), port: 80, protocol: "TCP".into(), ..ServicePort::default() };
        let mut item = ServiceItem {
            namespace: "default".into(),
            name: "web".into(),
            r#type: "ClusterIP".into(),
            cluster_ips: vec!["10.96.0.10".into()],
            ports: vec![port],
            ..ServiceItem::default()
        };
        change(&mut item);
        let node =
            |name: &str, ip: &str| NodeItem { name: name.into(), addresses: vec![ip.into()], ..NodeItem::default() };
        let delta = NodeDelta {
            to: 1,
            upsert_services: vec![item],
            endpoints: vec![ServiceEndpoints {
                namespace: "default".into(),
                service: "web".into(),
                upsert: endpoints,
                ..ServiceEndpoints::default()
            }],
            upsert_nodes: vec![node("n1", "10.0.0.1"), node("n2", "10.0.0.2"), node("n3", "10.0.0.3")],
            ..NodeDelta::default()
        };
        let mut view = NodeView::default();
        view.fold(&delta).unwrap();
        view
    }

    fn query() -> ReachQuery {
        ReachQuery {
            services: vec!["default/web".into(), "default/absent".into()],
            nodes: vec!["n1".into(), "n2".into(), "n9".into()],
            dns: vec!["10.0.0.11:53".into()],
            domain: "cluster.local".into(),
            headless: Vec::new(),
        }
    }

    /// Plans a test and renders each attempt as one line.
    fn render_plan(view: &NodeView) -> Vec<String> {
        let (attempts, left_out) = plan(view, &facts("n1"), &query());
        assert_eq!(left_out, 0);
        let expect = |expect: &Expectation| match expect {
            Expectation::Reaches(endpoints) => format_endpoints(endpoints),
            Expectation::Records(required, _) => required.iter().map(format_record).collect::<Vec<_>>().join(","),
            other => format!("{other:?}"),
        };
        attempts
            .iter()
            .map(|attempt| format!("{} {} => {}", attempt.kind, attempt.target, expect(&attempt.expect)))
            .collect()
    }

    const DNS: [&str; 3] = [
        "DNS A web.default.svc.cluster.local at 10.0.0.11:53 => 10.96.0.10",
        "DNS SRV _http._tcp.web.default.svc.cluster.local at 10.0.0.11:53 => web.default.svc.cluster.local:80",
        "DNS PTR 10.0.96.10.in-addr.arpa at 10.0.0.11:53 => web.default.svc.cluster.local",
    ];

    #[test]
    fn plans_attempts_from_view() {
        let both = || vec![endpoint("10.244.1.2", "n1"), endpoint("10.244.2.2", "n2")];
        let plain = render_plan(&view(|_| {}, both()));
        assert_eq!(plain[0], "ClusterIP 10.96.0.10:80/tcp => 10.244.1.2:8080, 10.244.2.2:8080");
        assert_eq!(plain[1], "Hairpin 10.244.1.2 to itself by 10.96.0.10:80/tcp => Masqueraded");
        assert_eq!(plain[2..], DNS);
        assert_eq!(render_plan(&view(|_| {}, Vec::new()))[0], "ClusterIP 10.96.0.10:80/tcp => Refused");
        let local = render_plan(&view(|item| item.internal_local = true, vec![endpoint("10.244.2.2", "n2")]));
        assert_eq!(local[0], "ClusterIP 10.96.0.10:80/tcp => Lost");
        let affinity = render_plan(&view(|item| item.affinity_seconds = 60, both()));
        assert_eq!(affinity[1], "Affinity 10.96.0.10:80/tcp => Same");
        let node_port = |item: &mut ServiceItem| {
            item.r#type = "NodePort".into();
            item.ports[0].node_port = 30_080;
        };
        let ports = render_plan(&view(node_port, both()));
        assert_eq!(ports[1], "NodePort 10.0.0.1:30080/tcp here => 10.244.1.2:8080, 10.244.2.2:8080");
        assert_eq!(ports[3], "NodePort 10.0.0.2:30080/tcp at n2 => Answered");
        // At another node's NodePort, this node is an external client.
        let local = render_plan(&view(
            |item| {
                node_port(item);
                item.external_local = true;
            },
            vec![endpoint("10.244.1.2", "n1")],
        ));
        assert_eq!(local[1], "NodePort 10.0.0.1:30080/tcp here => 10.244.1.2:8080");
        assert_eq!(local[3], "NodePort 10.0.0.2:30080/tcp at n2 => Lost");
    }

    #[test]
    fn an_endpoint_gets_few_syns_and_none_after_opting_out() {
        let sent = |annotation: &str| -> Vec<String> {
            let change = |item: &mut ServiceItem| {
                item.r#type = "NodePort".into();
                item.ports[0].node_port = 30_080;
                item.affinity_seconds = 60;
                item.external_ips = vec!["192.0.2.1".into(), "192.0.2.2".into()];
                item.annotations.insert("fairlead.io/path-probes".into(), annotation.into());
            };
            let view = view(change, vec![endpoint("10.244.1.2", "n1"), endpoint("10.244.2.2", "n2")]);
            let query = ReachQuery { nodes: vec!["n1".into(), "n2".into(), "n3".into()], ..query() };
            let (mut attempts, _) = plan(&view, &facts("n1"), &query);
            attempts.retain(|attempt| matches!(attempt.task, Task::Dial { .. } | Task::Stay { .. }));
            attempts.iter().map(|attempt| format!("{} {}", attempt.kind, attempt.target)).collect()
        };
        let expected = [
            "ClusterIP 10.96.0.10:80/tcp",
            "Affinity 10.96.0.10:80/tcp",
            "External 192.0.2.1:80/tcp",
            "NodePort 10.0.0.2:30080/tcp at n2",
        ];
        assert_eq!(sent("true"), expected);
        assert_eq!(sent("false"), Vec::<String>::new());
    }

    #[test]
    fn headless_service_is_tested_by_dns_only() {
        let service = HeadlessService {
            service: "default/peers".into(),
            ready: vec!["10.244.1.2".into()],
            others: vec!["10.244.2.2".into()],
        };
        let query = ReachQuery { services: vec!["default/peers".into()], headless: vec![service], ..query() };
        let (attempts, _) = plan(&view(|_| {}, Vec::new()), &facts("n1"), &query);
        let record = |text: &str| Record::Address(text.parse().unwrap());
        let (ready, other) = (record("10.244.1.2"), record("10.244.2.2"));
        assert_eq!(attempts.len(), 1);
        assert_eq!(attempts[0].target, "A peers.default.svc.cluster.local at 10.0.0.11:53");
        let expect = Expectation::Records(BTreeSet::from([ready.clone()]), BTreeSet::from([ready, other]));
        assert_eq!(attempts[0].expect, expect);
    }

    #[test]
    fn attempts_over_limit_are_left_out_and_counted() {
        let many = |item: &mut ServiceItem| {
            let port = item.ports[0].clone();
            item.ports = (0..300).map(|index| ServicePort { port: 1_000 + index, ..port.clone() }).collect();
        };
        let (attempts, left_out) = plan(&view(many, Vec::new()), &facts("n1"), &query());
        let dials = attempts.iter().filter(|attempt| matches!(attempt.task, Task::Dial { .. })).count();
        assert_eq!((dials, left_out), (MAX_DIALS_AND_QUERIES.0, 44));
    }

    #[test]
    fn tests_following_nodes_in_name_order() {
        let names: Vec<String> = (1..=12).map(|index| format!("n{index:02}")).collect();
        let query = ReachQuery { nodes: names, ..ReachQuery::default() };
        let peers: Vec<&String> = peer_nodes(&facts("n10"), &query).collect();
        assert_eq!(peers, ["n11", "n12", "n01", "n02", "n03", "n04", "n05", "n06"]);
    }
}
