//! What to try of services, and what should come of it by the node's own view. Pure.
//!
//! The node is the client: its traffic to a ClusterIP obeys the internal policy, its traffic to external addresses and to
//! its own NodePorts reaches every endpoint, and at another node's NodePort it is a stranger.

use crate::plan::service::{Backend, PortPlan, Protocol, ports};
use crate::plan::trace::{Ends, Packet};
use crate::plan::{Family, NodeFacts};
use crate::reach::dns::{Kind, Record, Reply, reverse};
use fairlead_proto::v1::{Endpoint, HeadlessService, ReachQuery, ServiceItem};
use fairlead_proto::view::{NamespacedName, NodeView, ServiceView};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

/// Connections of one query, and questions: more are left out, and said to be.
const MOST: (usize, usize) = (256, 384);
/// Other nodes whose NodePorts one node tries: those after it in the order of names, so that each is tried by some.
const OTHERS: usize = 8;

/// What to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Task {
    /// Connect, or send a datagram.
    Dial {
        /// How.
        protocol: Protocol,
        /// Where.
        to: SocketAddr,
    },
    /// The same a few times.
    Stay {
        /// How.
        protocol: Protocol,
        /// Where.
        to: SocketAddr,
    },
    /// Follow a packet that can't be sent from here through the rules that the kernel holds.
    Follow {
        /// From an endpoint to its service.
        packet: Packet,
        /// The endpoint.
        itself: SocketAddr,
    },
    /// Ask a DNS server.
    Ask {
        /// host:port.
        server: String,
        /// Name asked for.
        name: String,
        /// Type asked for.
        kind: Kind,
    },
    /// Nothing; a sentence says why.
    Skip(&'static str),
}

/// What should come of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expect {
    /// One of these endpoints is reached.
    Reaches(BTreeSet<SocketAddr>),
    /// Somebody answers; who can't be seen from here.
    Answered,
    /// It is refused.
    Refused,
    /// It is lost.
    Lost,
    /// The same endpoint each time.
    Same,
    /// Who reaches itself is masqueraded.
    Masqueraded,
    /// These records at least, and none but the others.
    Records(BTreeSet<Record>, BTreeSet<Record>),
}

/// One thing to try.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// `namespace/name`, with `:port` for a named port.
    pub service: String,
    /// ClusterIP, External, NodePort, Affinity, Hairpin or DNS.
    pub kind: &'static str,
    /// What is tried, in words.
    pub target: String,
    /// What to do.
    pub task: Task,
    /// What should come of it.
    pub expect: Expect,
}

impl Attempt {
    /// The packet to follow, if it is one of that kind.
    #[must_use]
    pub fn packet(&self) -> Option<&Packet> {
        match &self.task {
            Task::Follow { packet, .. } => Some(packet),
            _ => None,
        }
    }
}

/// Who took a connection, by the kernel's table of flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum By {
    /// This endpoint.
    Endpoint(SocketAddr),
    /// There is no such flow.
    Nobody,
    /// The table can't be read.
    Unknown,
}

/// How a connection ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It opened; a datagram was answered.
    Answered,
    /// Refused.
    Refused,
    /// A rule of this host lets no such datagram out: refused and lost ones look the same to who sends them.
    Stopped,
    /// Nothing came within a second.
    Silent,
    /// Something else.
    Failed(String),
}

/// What came.
#[derive(Clone, Debug, PartialEq)]
pub enum Seen {
    /// Of a connection.
    Dialled(Outcome, By),
    /// Of several.
    Stayed(Vec<(Outcome, By)>),
    /// Of a packet.
    Followed(Ends),
    /// Of a question.
    Told(Result<Reply, String>),
    /// There was no time for it.
    Nothing,
}

/// What a query asks for; beside it, how many were too many.
#[must_use]
pub fn plan(view: &NodeView, facts: &NodeFacts, query: &ReachQuery) -> (Vec<Attempt>, u32) {
    let zone = crate::plan::compile::zone(view, facts);
    let mut all = Vec::new();
    for wanted in &query.services {
        let name = NamespacedName::parse(wanted);
        let Some(service) = view.services.get(&name) else { continue };
        let item = service.item();
        let plans = |facts: &NodeFacts, zone: &str| -> Vec<(Family, PortPlan)> {
            let of = |family| ports(service, facts, (zone, family)).into_iter().map(move |plan| (family, plan));
            Family::ALL.into_iter().flat_map(of).collect()
        };
        let own = plans(facts, &zone);
        for (family, plan) in &own {
            all.extend(cluster_ips(plan));
            all.extend(externals(plan));
            all.extend(own_node_ports(plan, facts, *family));
            all.extend(hairpins(plan, (service, facts), *family));
        }
        for other in others(facts, query) {
            let Some(node) = view.nodes.get(other) else { continue };
            let there = NodeFacts { node_name: other.clone(), ..facts.clone() };
            for (family, plan) in plans(&there, &node.zone) {
                let mut addresses = node.addresses.iter().filter_map(|text| text.parse::<IpAddr>().ok());
                let has_source = facts.node_ips.iter().any(|ip| Family::of(*ip) == family);
                let address = addresses.find(|ip| has_source && Family::of(*ip) == family);
                all.extend(address.and_then(|ip| other_node_port(&plan, (other, ip))));
            }
        }
        all.extend(names(&item, query));
    }
    all.extend(query.headless.iter().flat_map(|service| headless_name(service, query)));
    bounded(all)
}

fn bounded(all: Vec<Attempt>) -> (Vec<Attempt>, u32) {
    let (mut dials, mut questions, mut left_out) = (0, 0, 0);
    let mut kept = all;
    kept.retain(|attempt| {
        let (count, most) = match attempt.task {
            Task::Ask { .. } => (&mut questions, MOST.1),
            _ => (&mut dials, MOST.0),
        };
        *count += 1;
        left_out += u32::from(*count > most);
        *count <= most
    });
    (kept, left_out)
}

/// The nodes after this one.
fn others<'a>(facts: &NodeFacts, query: &'a ReachQuery) -> impl Iterator<Item = &'a String> {
    let names: BTreeSet<&String> = query.nodes.iter().filter(|name| **name != facts.node_name).collect();
    let (before, after): (Vec<_>, Vec<_>) = names.into_iter().partition(|name| **name < facts.node_name);
    after.into_iter().chain(before).take(OTHERS)
}

fn set(backends: &[Backend]) -> BTreeSet<SocketAddr> {
    backends.iter().map(|backend| backend.address).collect()
}

/// What should come of traffic that may reach these endpoints only.
fn reaches(plan: &PortPlan, backends: &[Backend]) -> Expect {
    match (backends.is_empty(), plan.has_endpoints) {
        (false, _) => Expect::Reaches(set(backends)),
        // Policy keeps them out.
        (true, true) => Expect::Lost,
        (true, false) => Expect::Refused,
    }
}

fn dial(plan: &PortPlan, (kind, to): (&'static str, SocketAddr), (place, expect): (&str, Expect)) -> Attempt {
    let task = match plan.protocol {
        Protocol::Sctp => Task::Skip("SCTP is not tried"),
        protocol => Task::Dial { protocol, to },
    };
    let target = format!("{to}/{}{place}", plan.protocol.name());
    Attempt { service: plan.name.clone(), kind, target, task, expect }
}

fn cluster_ips(plan: &PortPlan) -> Vec<Attempt> {
    let mut attempts = Vec::new();
    for ip in &plan.cluster_ips {
        let to = SocketAddr::new(*ip, plan.port);
        attempts.push(dial(plan, ("ClusterIP", to), ("", reaches(plan, plan.internal()))));
        if plan.affinity_seconds.is_some() && plan.internal().len() > 1 && plan.protocol != Protocol::Sctp {
            let task = Task::Stay { protocol: plan.protocol, to };
            let target = format!("{to}/{}", plan.protocol.name());
            attempts.push(Attempt { service: plan.name.clone(), kind: "Affinity", target, task, expect: Expect::Same });
        }
    }
    attempts
}

/// Source ranges may or may not admit a node.
fn guarded(plan: &PortPlan, attempt: Attempt) -> Attempt {
    let task = if plan.source_ranges.is_empty() { attempt.task } else { Task::Skip("source ranges guard it") };
    Attempt { task, ..attempt }
}

fn externals(plan: &PortPlan) -> Vec<Attempt> {
    let at = |ip: &IpAddr| {
        let to = SocketAddr::new(*ip, plan.port);
        dial(plan, ("External", to), ("", reaches(plan, &plan.cluster)))
    };
    let balanced = plan.load_balancer_ips.iter().map(|ip| guarded(plan, at(ip)));
    plan.external_ips.iter().map(at).chain(balanced).collect()
}

fn own_node_ports(plan: &PortPlan, facts: &NodeFacts, family: Family) -> Vec<Attempt> {
    let Some(port) = plan.node_port else { return Vec::new() };
    let own = facts.node_ips.iter().filter(|ip| Family::of(**ip) == family).take(1);
    let at = |ip: &IpAddr| {
        let to = SocketAddr::new(*ip, port);
        guarded(plan, dial(plan, ("NodePort", to), (" here", reaches(plan, &plan.cluster))))
    };
    own.map(at).collect()
}

/// `plan` is as the other node has it.
fn other_node_port(plan: &PortPlan, (name, ip): (&str, IpAddr)) -> Option<Attempt> {
    let to = SocketAddr::new(ip, plan.node_port?);
    let expect = match reaches(plan, plan.outside()) {
        Expect::Reaches(_) => Expect::Answered,
        other => other,
    };
    Some(guarded(plan, dial(plan, ("NodePort", to), (&format!(" at {name}"), expect))))
}

/// A pod that is led back to itself must not see its own address as the client's. Packets of pods can't be sent from here.
fn hairpins(plan: &PortPlan, (service, facts): (&ServiceView, &NodeFacts), family: Family) -> Vec<Attempt> {
    let Some(ip) = plan.cluster_ips.first().filter(|_| plan.protocol != Protocol::Sctp) else { return Vec::new() };
    let is_here = |endpoint: &Endpoint| endpoint.node_name == facts.node_name;
    let here: BTreeSet<String> = service.endpoints.values().filter(is_here).map(|endpoint| endpoint.address).collect();
    let own = plan.internal().iter().map(|backend| backend.address).filter(|address| {
        let ip = address.ip();
        here.contains(&ip.to_string()) && !facts.node_ips.contains(&ip) && Family::of(ip) == family
    });
    let follow = |itself: SocketAddr| {
        let destination = SocketAddr::new(*ip, plan.port);
        let packet = Packet { source: itself.ip(), destination, protocol: plan.protocol, remembered: None };
        Attempt {
            service: plan.name.clone(),
            kind: "Hairpin",
            target: format!("{} to itself by {destination}/{}", itself.ip(), plan.protocol.name()),
            task: Task::Follow { packet, itself },
            expect: Expect::Masqueraded,
        }
    };
    own.take(2).map(follow).collect()
}

/// What the names of a service with a VIP lead to.
fn names(item: &ServiceItem, query: &ReachQuery) -> Vec<Attempt> {
    let full = full_name((&item.namespace, &item.name), query);
    let vips: BTreeSet<IpAddr> = item.cluster_ips.iter().filter_map(|text| text.parse().ok()).collect();
    let mut wanted = addresses(&full, (&vips, &vips));
    for port in item.ports.iter().filter(|port| !port.name.is_empty()) {
        let protocol = if port.protocol.is_empty() { "TCP" } else { &port.protocol }.to_lowercase();
        let number = u16::try_from(port.port).unwrap_or(0);
        let records = BTreeSet::from([Record::Service(number, full.clone())]);
        wanted.push((
            format!("_{}._{protocol}.{full}", port.name),
            Kind::Srv,
            Expect::Records(records.clone(), records),
        ));
    }
    let back = BTreeSet::from([Record::Name(full)]);
    wanted.extend(vips.iter().map(|ip| (reverse(*ip), Kind::Ptr, Expect::Records(back.clone(), back.clone()))));
    questions(&format!("{}/{}", item.namespace, item.name), &wanted, query)
}

/// What the name of a headless service leads to, by the word of the server that asks.
fn headless_name(service: &HeadlessService, query: &ReachQuery) -> Vec<Attempt> {
    let name = NamespacedName::parse(&service.service);
    let read = |texts: &[String]| texts.iter().filter_map(|text| text.parse::<IpAddr>().ok()).collect::<BTreeSet<_>>();
    let ready = read(&service.ready);
    let all = &ready | &read(&service.others);
    let wanted = addresses(&full_name((&name.namespace, &name.name), query), (&ready, &all));
    questions(&service.service, &wanted, query)
}

fn full_name((namespace, name): (&str, &str), query: &ReachQuery) -> String {
    format!("{name}.{namespace}.svc.{}", query.domain).to_lowercase()
}

/// A question: a name, a kind of record, and what should come of it.
type Question = (String, Kind, Expect);

/// Questions for the addresses of a name: those that it has at least, and those that it has at most.
fn addresses(full: &str, (least, most): (&BTreeSet<IpAddr>, &BTreeSet<IpAddr>)) -> Vec<Question> {
    let ask = |(kind, family): (Kind, Family)| {
        let of = |ips: &BTreeSet<IpAddr>| -> BTreeSet<Record> {
            ips.iter().filter(|ip| Family::of(**ip) == family).map(|ip| Record::Address(*ip)).collect()
        };
        let most = of(most);
        (!most.is_empty()).then(|| (full.to_owned(), kind, Expect::Records(of(least), most)))
    };
    [(Kind::A, Family::V4), (Kind::Aaaa, Family::V6)].into_iter().filter_map(ask).collect()
}

/// Each question to each DNS server.
fn questions(service: &str, wanted: &[Question], query: &ReachQuery) -> Vec<Attempt> {
    if query.domain.is_empty() {
        return Vec::new();
    }
    let ask = |server: &String, (name, kind, expect): &Question| Attempt {
        service: service.to_owned(),
        kind: "DNS",
        target: format!("{} {name} at {server}", kind.name()),
        task: Task::Ask { server: server.clone(), name: name.clone(), kind: *kind },
        expect: expect.clone(),
    };
    query.dns.iter().flat_map(|server| wanted.iter().map(move |one| ask(server, one))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Names;
    use crate::reach::judge::{list, written};
    use fairlead_proto::v1::{EndpointPort, NodeDelta, NodeItem, ServiceEndpoints, ServicePort};

    fn facts(node: &str) -> NodeFacts {
        NodeFacts {
            node_name: node.into(),
            node_ips: vec!["10.0.0.1".parse().unwrap()],
            names: Names::new("KUBE").unwrap(),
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

    /// Every attempt as one line.
    fn planned(view: &NodeView) -> Vec<String> {
        let (attempts, left_out) = plan(view, &facts("n1"), &query());
        assert_eq!(left_out, 0);
        let expect = |expect: &Expect| match expect {
            Expect::Reaches(endpoints) => list(endpoints),
            Expect::Records(least, _) => least.iter().map(written).collect::<Vec<_>>().join(","),
            other => format!("{other:?}"),
        };
        attempts.iter().map(|one| format!("{} {} => {}", one.kind, one.target, expect(&one.expect))).collect()
    }

    const DNS: [&str; 3] = [
        "DNS A web.default.svc.cluster.local at 10.0.0.11:53 => 10.96.0.10",
        "DNS SRV _http._tcp.web.default.svc.cluster.local at 10.0.0.11:53 => web.default.svc.cluster.local:80",
        "DNS PTR 10.0.96.10.in-addr.arpa at 10.0.0.11:53 => web.default.svc.cluster.local",
    ];

    #[test]
    fn what_is_tried_is_what_the_view_promises() {
        let both = || vec![endpoint("10.244.1.2", "n1"), endpoint("10.244.2.2", "n2")];
        let plain = planned(&view(|_| {}, both()));
        assert_eq!(plain[0], "ClusterIP 10.96.0.10:80/tcp => 10.244.1.2:8080, 10.244.2.2:8080");
        assert_eq!(plain[1], "Hairpin 10.244.1.2 to itself by 10.96.0.10:80/tcp => Masqueraded");
        assert_eq!(plain[2..], DNS);
        assert_eq!(planned(&view(|_| {}, Vec::new()))[0], "ClusterIP 10.96.0.10:80/tcp => Refused");
        let local = planned(&view(|item| item.internal_local = true, vec![endpoint("10.244.2.2", "n2")]));
        assert_eq!(local[0], "ClusterIP 10.96.0.10:80/tcp => Lost");
        let stays = planned(&view(|item| item.affinity_seconds = 60, both()));
        assert_eq!(stays[1], "Affinity 10.96.0.10:80/tcp => Same");
        let node_port = |item: &mut ServiceItem| {
            item.r#type = "NodePort".into();
            item.ports[0].node_port = 30_080;
        };
        let ports = planned(&view(node_port, both()));
        assert_eq!(ports[1], "NodePort 10.0.0.1:30080/tcp here => 10.244.1.2:8080, 10.244.2.2:8080");
        assert_eq!(ports[3], "NodePort 10.0.0.2:30080/tcp at n2 => Answered");
        // At another node the node is a stranger.
        let local = planned(&view(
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
    fn a_headless_service_is_tried_by_its_name_though_no_node_programs_it() {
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
        let expect = Expect::Records(BTreeSet::from([ready.clone()]), BTreeSet::from([ready, other]));
        assert_eq!(attempts[0].expect, expect);
    }

    #[test]
    fn too_many_are_left_out_and_counted() {
        let many = |item: &mut ServiceItem| {
            let port = item.ports[0].clone();
            item.ports = (0..300).map(|at| ServicePort { port: 1_000 + at, ..port.clone() }).collect();
        };
        let (attempts, left_out) = plan(&view(many, Vec::new()), &facts("n1"), &query());
        let dials = attempts.iter().filter(|attempt| matches!(attempt.task, Task::Dial { .. })).count();
        assert_eq!((dials, left_out), (MOST.0, 44));
    }

    #[test]
    fn each_node_tries_those_after_it() {
        let names: Vec<String> = (1..=12).map(|at| format!("n{at:02}")).collect();
        let query = ReachQuery { nodes: names, ..ReachQuery::default() };
        let tried: Vec<&String> = others(&facts("n10"), &query).collect();
        assert_eq!(tried, ["n11", "n12", "n01", "n02", "n03", "n04", "n05", "n06"]);
    }
}
