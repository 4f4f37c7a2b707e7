//! The data plane contract, as a table of Services, packets and expected outcomes. Every data plane must pass every
//! case over both IPv4 and IPv6.
//!
//! The node under test is `node1` in zone `a`, which hosts `pod1`. `pod2` is declared to be on `node2` in zone `b`,
//! although it is attached to the same kernel. The expected outcomes follow kube-proxy's behaviour.

use super::net::{DROP_TIMEOUT, Net, RESPONSE_TIMEOUT};
use super::{endpoint, facts, requests, service};
use fairlead_agent::plan::service::Protocol;
use fairlead_agent::plan::{Family, NodeFacts};
use fairlead_proto::v1::{Endpoint, ServiceItem};
use std::collections::BTreeSet;

/// The sender of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Client {
    /// The pod on the node under test.
    Pod1,
    /// The pod that is declared to be on another node.
    Pod2,
    /// The node under test.
    Node,
    /// A host outside the cluster.
    Outside,
}

/// The Service address that a packet is sent to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Destination {
    /// The ClusterIP, at the Service's port.
    ClusterIp,
    /// The ClusterIP, at the given port.
    ClusterIpAt(u16),
    /// The node's address, at the Service's NodePort.
    NodePort,
    /// The load balancer IP.
    LoadBalancer,
    /// The external IP.
    External,
}

/// The expected outcome of a packet. Pods are identified by number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expected {
    /// Traffic is balanced over these pods, which see the client's address, except that a pod that reaches itself sees
    /// the node's.
    SourcePreserved(&'static [u8]),
    /// Traffic is balanced over these pods, which see the node's address.
    Masqueraded(&'static [u8]),
    /// Every connection reaches the same one of these pods.
    Sticky(&'static [u8]),
    /// The connection is refused immediately.
    Refused,
    /// The packet is dropped without a response.
    Dropped,
}

/// A Service and the expected outcomes of packets sent to it.
pub struct Row {
    /// The description shown when a case fails.
    pub name: &'static str,
    /// The Service.
    pub item: ServiceItem,
    /// The Service's endpoints.
    pub endpoints: Vec<Endpoint>,
    /// The protocol of the Service's port and of the packets.
    pub protocol: Protocol,
    /// The cases: sender, destination and expected outcome.
    pub packets: Vec<(Client, Destination, Expected)>,
}

/// Returns the facts of the node under test.
pub fn node_facts() -> NodeFacts {
    NodeFacts { node_ips: vec!["192.0.2.1".parse().unwrap(), "2001:db8::1".parse().unwrap()], ..facts("node1") }
}

/// Returns the IPv4 and IPv6 endpoints of pod 1 or pod 2.
fn pod_endpoints(number: u8, ports: &[&str]) -> Vec<Endpoint> {
    let (host, zone) = if number == 1 { ("node1", "a") } else { ("node2", "b") };
    [format!("10.244.{number}.2"), format!("fd00:244:{number}::2")]
        .iter()
        .map(|address| Endpoint { zone: zone.into(), ..endpoint(address, host, ports) })
        .collect()
}

fn http_endpoints(numbers: &[u8]) -> Vec<Endpoint> {
    numbers.iter().flat_map(|number| pod_endpoints(*number, &["http:8080/TCP"])).collect()
}

fn modified(mut endpoints: Vec<Endpoint>, change: impl Fn(&mut Endpoint)) -> Vec<Endpoint> {
    endpoints.iter_mut().for_each(change);
    endpoints
}

struct TableBuilder(Vec<Row>);

impl TableBuilder {
    fn add_row(
        &mut self,
        name: &'static str,
        change: impl FnOnce(&mut ServiceItem),
        endpoints: Vec<Endpoint>,
        packets: &[(Client, Destination, Expected)],
    ) {
        let number = self.0.len() + 1;
        let mut item = service(
            &format!("s{number}"),
            &format!("10.96.1.{number}"),
            &[&format!("http:80:{}/TCP", 30_000 + number)],
        );
        item.cluster_ips.push(format!("fd00:96::1:{number}"));
        change(&mut item);
        if item.r#type == "LoadBalancer" {
            item.load_balancer_ips = vec![format!("203.0.113.{number}"), format!("2001:db8:1::{number}")];
        }
        if !item.external_ips.is_empty() {
            item.external_ips = vec![format!("198.51.100.{number}"), format!("2001:db8:2::{number}")];
        }
        self.0.push(Row { name, item, endpoints, protocol: Protocol::Tcp, packets: packets.to_vec() });
    }

    /// Adds a copy of the previous row that uses `protocol`.
    fn repeat_with_protocol(&mut self, name: &'static str, protocol: Protocol) {
        let row = self.0.last().unwrap();
        let (mut item, mut endpoints) = (row.item.clone(), row.endpoints.clone());
        let number = self.0.len() + 1;
        item.name = format!("s{number}");
        item.cluster_ips = vec![format!("10.96.1.{number}"), format!("fd00:96::1:{number}")];
        if !item.load_balancer_ips.is_empty() {
            item.load_balancer_ips = vec![format!("203.0.113.{number}"), format!("2001:db8:1::{number}")];
        }
        let protocol_name = protocol.name().to_ascii_uppercase();
        for port in &mut item.ports {
            port.protocol.clone_from(&protocol_name);
            port.node_port = 30_000 + i32::try_from(number).unwrap();
        }
        for port in endpoints.iter_mut().flat_map(|endpoint| &mut endpoint.ports) {
            port.protocol.clone_from(&protocol_name);
            port.port = requests::pod_port(protocol).into();
        }
        let packets = row.packets.clone();
        self.0.push(Row { name, item, endpoints, protocol, packets });
    }
}

/// Returns all rows of the contract.
pub fn table() -> Vec<Row> {
    use Client::{Node, Outside, Pod1, Pod2};
    use Destination::{ClusterIp, ClusterIpAt, External, LoadBalancer, NodePort};
    use Expected::{Dropped, Masqueraded, Refused, SourcePreserved, Sticky};
    let both: &[u8] = &[1, 2];
    let mut table = TableBuilder(Vec::new());
    let kind = |kind: &'static str| move |item: &mut ServiceItem| item.r#type = kind.into();
    let local_policy = |kind: &'static str| {
        move |item: &mut ServiceItem| {
            item.r#type = kind.into();
            item.external_local = true;
        }
    };

    table.add_row(
        "a ClusterIP",
        |_| {},
        http_endpoints(both),
        &[
            (Pod1, ClusterIp, SourcePreserved(both)),
            (Pod2, ClusterIp, SourcePreserved(both)),
            (Node, ClusterIp, Masqueraded(both)),
            (Outside, ClusterIp, Masqueraded(both)),
            (Pod1, ClusterIpAt(81), Refused),
            (Node, ClusterIpAt(81), Refused),
        ],
    );
    table.repeat_with_protocol("a ClusterIP over UDP", Protocol::Udp);
    table.repeat_with_protocol("a ClusterIP over SCTP", Protocol::Sctp);
    table.add_row(
        "a single endpoint, including hairpin traffic",
        |_| {},
        http_endpoints(&[1]),
        &[(Pod1, ClusterIp, SourcePreserved(&[1])), (Pod2, ClusterIp, SourcePreserved(&[1]))],
    );
    table.add_row(
        "no endpoint",
        |_| {},
        vec![],
        &[(Pod1, ClusterIp, Refused), (Node, ClusterIp, Refused), (Outside, ClusterIp, Refused)],
    );
    table.repeat_with_protocol("no endpoint over UDP", Protocol::Udp);
    table.repeat_with_protocol("no endpoint over SCTP", Protocol::Sctp);
    table.add_row(
        "an endpoint that is not ready",
        |_| {},
        modified(http_endpoints(both), |backend| (backend.ready, backend.serving) = (false, false)),
        &[(Pod1, ClusterIp, Refused)],
    );
    table.add_row(
        "one ready and one unready endpoint",
        |_| {},
        modified(http_endpoints(both), |backend| backend.ready = backend.node_name == "node1"),
        &[(Pod2, ClusterIp, SourcePreserved(&[1])), (Outside, ClusterIp, Masqueraded(&[1]))],
    );
    table.add_row(
        "fallback to terminating endpoints",
        |_| {},
        modified(http_endpoints(both), |backend| (backend.ready, backend.terminating) = (false, true)),
        &[(Pod1, ClusterIp, SourcePreserved(both))],
    );
    table.add_row(
        "a terminating endpoint gets no new connections",
        |_| {},
        modified(http_endpoints(both), |backend| {
            (backend.ready, backend.terminating) = (backend.node_name == "node2", backend.node_name == "node1")
        }),
        &[(Pod1, ClusterIp, SourcePreserved(&[2])), (Node, ClusterIp, Masqueraded(&[2]))],
    );
    table.add_row(
        "session affinity",
        |item| item.affinity_seconds = 60,
        http_endpoints(both),
        &[(Pod1, ClusterIp, Sticky(both)), (Node, ClusterIp, Sticky(both)), (Outside, ClusterIp, Sticky(both))],
    );
    table.repeat_with_protocol("session affinity over UDP", Protocol::Udp);
    table.repeat_with_protocol("session affinity over SCTP", Protocol::Sctp);
    table.add_row(
        "internal policy Local",
        |item| item.internal_local = true,
        http_endpoints(both),
        &[
            (Pod1, ClusterIp, SourcePreserved(&[1])),
            (Pod2, ClusterIp, SourcePreserved(&[1])),
            (Node, ClusterIp, Masqueraded(&[1])),
            (Outside, ClusterIp, Masqueraded(&[1])),
        ],
    );
    table.add_row(
        "internal policy Local without a local endpoint",
        |item| item.internal_local = true,
        http_endpoints(&[2]),
        &[(Pod1, ClusterIp, Dropped), (Node, ClusterIp, Dropped)],
    );
    table.add_row(
        "internal policy Local without any endpoint",
        |item| item.internal_local = true,
        vec![],
        &[(Pod1, ClusterIp, Refused)],
    );
    for distribution in ["PreferSameNode", "PreferSameZone", "PreferClose"] {
        table.add_row(
            distribution,
            |item| item.traffic_distribution = distribution.into(),
            http_endpoints(both),
            &[(Pod2, ClusterIp, SourcePreserved(&[1])), (Outside, ClusterIp, Masqueraded(&[1]))],
        );
    }
    table.add_row(
        "PreferSameZone without an endpoint in the zone",
        |item| item.traffic_distribution = "PreferSameZone".into(),
        http_endpoints(&[2]),
        &[(Pod1, ClusterIp, SourcePreserved(&[2]))],
    );
    table.add_row(
        "a NodePort",
        kind("NodePort"),
        http_endpoints(both),
        &[
            (Pod1, ClusterIp, SourcePreserved(both)),
            (Pod1, NodePort, Masqueraded(both)),
            (Node, NodePort, Masqueraded(both)),
            (Outside, NodePort, Masqueraded(both)),
        ],
    );
    table.add_row(
        "a NodePort without endpoints",
        kind("NodePort"),
        vec![],
        &[(Pod1, NodePort, Refused), (Node, NodePort, Refused), (Outside, NodePort, Refused)],
    );
    table.add_row(
        "a NodePort, external policy Local",
        local_policy("NodePort"),
        http_endpoints(both),
        &[
            (Pod2, ClusterIp, SourcePreserved(both)),
            (Pod2, NodePort, SourcePreserved(both)),
            (Node, NodePort, Masqueraded(both)),
            (Outside, NodePort, SourcePreserved(&[1])),
        ],
    );
    table.repeat_with_protocol("a NodePort over UDP, external policy Local", Protocol::Udp);
    table.repeat_with_protocol("a NodePort over SCTP, external policy Local", Protocol::Sctp);
    table.add_row(
        "a NodePort, external policy Local, no local endpoint",
        local_policy("NodePort"),
        http_endpoints(&[2]),
        &[
            (Pod1, NodePort, SourcePreserved(&[2])),
            (Node, NodePort, Masqueraded(&[2])),
            (Outside, NodePort, Dropped),
            (Outside, ClusterIp, Masqueraded(&[2])),
        ],
    );
    table.add_row(
        "external policy Local, terminating local endpoint",
        local_policy("NodePort"),
        modified(http_endpoints(both), |backend| {
            (backend.ready, backend.terminating) = (backend.node_name == "node2", backend.node_name == "node1")
        }),
        &[(Outside, NodePort, SourcePreserved(&[1])), (Pod1, NodePort, SourcePreserved(&[2]))],
    );
    table.add_row(
        "a NodePort with affinity",
        |item| {
            item.r#type = "NodePort".into();
            item.affinity_seconds = 60;
        },
        http_endpoints(both),
        &[(Outside, NodePort, Sticky(both))],
    );
    table.add_row(
        "a load balancer",
        kind("LoadBalancer"),
        http_endpoints(both),
        &[
            (Pod1, LoadBalancer, Masqueraded(both)),
            (Node, LoadBalancer, Masqueraded(both)),
            (Outside, LoadBalancer, Masqueraded(both)),
            (Outside, NodePort, Masqueraded(both)),
        ],
    );
    table.repeat_with_protocol("a load balancer over UDP", Protocol::Udp);
    table.repeat_with_protocol("a load balancer over SCTP", Protocol::Sctp);
    table.add_row(
        "a load balancer without endpoints",
        kind("LoadBalancer"),
        vec![],
        &[(Outside, LoadBalancer, Refused), (Node, LoadBalancer, Refused)],
    );
    table.add_row(
        "a load balancer, external policy Local",
        local_policy("LoadBalancer"),
        http_endpoints(both),
        &[
            (Pod2, LoadBalancer, SourcePreserved(both)),
            (Node, LoadBalancer, Masqueraded(both)),
            (Outside, LoadBalancer, SourcePreserved(&[1])),
            (Outside, NodePort, SourcePreserved(&[1])),
        ],
    );
    table.add_row(
        "a load balancer, external policy Local, no local endpoint",
        local_policy("LoadBalancer"),
        http_endpoints(&[2]),
        &[(Outside, LoadBalancer, Dropped), (Pod1, LoadBalancer, SourcePreserved(&[2]))],
    );
    table.add_row(
        "source ranges that include the client",
        |item| {
            item.r#type = "LoadBalancer".into();
            item.load_balancer_source_ranges =
                ["192.0.2.0/24", "10.9.0.0/16", "2001:db8::/64"].map(String::from).to_vec();
        },
        http_endpoints(both),
        &[
            (Outside, LoadBalancer, Masqueraded(both)),
            (Outside, NodePort, Masqueraded(both)),
            (Node, LoadBalancer, Masqueraded(both)),
            (Pod1, LoadBalancer, Dropped),
            (Pod1, ClusterIp, SourcePreserved(both)),
        ],
    );
    table.add_row(
        "source ranges that exclude the client",
        |item| {
            item.r#type = "LoadBalancer".into();
            item.load_balancer_source_ranges = ["10.9.0.0/16", "192.0.2.3/32", "fd99::/48"].map(String::from).to_vec();
        },
        http_endpoints(both),
        &[(Outside, LoadBalancer, Dropped), (Outside, NodePort, Dropped), (Outside, ClusterIp, Masqueraded(both))],
    );
    table.add_row(
        "an external IP",
        |item| item.external_ips = vec![String::new()],
        http_endpoints(both),
        &[
            (Pod1, External, Masqueraded(both)),
            (Node, External, Masqueraded(both)),
            (Outside, External, Masqueraded(both)),
            (Outside, ClusterIp, Masqueraded(both)),
        ],
    );
    table.add_row(
        "an external IP without endpoints",
        |item| item.external_ips = vec![String::new()],
        vec![],
        &[(Outside, External, Refused)],
    );
    table.add_row(
        "an external IP, external policy Local",
        |item| {
            item.external_ips = vec![String::new()];
            item.external_local = true;
        },
        http_endpoints(both),
        &[(Outside, External, SourcePreserved(&[1])), (Pod2, External, SourcePreserved(both))],
    );
    table.add_row(
        "an endpoint of weight 0 gets no new connections",
        |_| {},
        modified(http_endpoints(both), |backend| backend.weight = (backend.node_name == "node1").then_some(0)),
        &[(Pod1, ClusterIp, SourcePreserved(&[2])), (Node, ClusterIp, Masqueraded(&[2]))],
    );
    table.add_row(
        "endpoints with different weights",
        |_| {},
        modified(http_endpoints(both), |backend| backend.weight = (backend.node_name == "node1").then_some(2)),
        &[(Pod1, ClusterIp, SourcePreserved(both)), (Outside, ClusterIp, Masqueraded(both))],
    );
    // This Service sorts first by name and lists the first row's ClusterIPs as its load balancer IPs.
    table.add_row(
        "another Service cannot take over a ClusterIP",
        |item| {
            item.name = "a".into();
            item.load_balancer_ips = vec!["10.96.1.1".into(), "fd00:96::1:1".into()];
        },
        http_endpoints(&[2]),
        &[(Pod1, ClusterIp, SourcePreserved(&[2]))],
    );
    table.0
}

/// Returns the socket address of a destination of the Service in row `number`, counting from 1.
pub fn destination_address(number: usize, to: Destination, family: Family) -> String {
    let v4 = family == Family::V4;
    let (address, port) = match to {
        Destination::ClusterIp => (if v4 { format!("10.96.1.{number}") } else { format!("fd00:96::1:{number}") }, 80),
        Destination::ClusterIpAt(port) => {
            (if v4 { format!("10.96.1.{number}") } else { format!("fd00:96::1:{number}") }, port)
        }
        Destination::NodePort => {
            let port = 30_000 + u16::try_from(number).unwrap();
            ((if v4 { "192.0.2.1" } else { "2001:db8::1" }).to_owned(), port)
        }
        Destination::LoadBalancer => {
            (if v4 { format!("203.0.113.{number}") } else { format!("2001:db8:1::{number}") }, 80)
        }
        Destination::External => {
            (if v4 { format!("198.51.100.{number}") } else { format!("2001:db8:2::{number}") }, 80)
        }
    };
    if v4 { format!("{address}:{port}") } else { format!("[{address}]:{port}") }
}

/// Returns the response that `pod` should send: its name and the source address that it sees.
fn expected_response(from: Client, pod: u8, family: Family, masqueraded: bool) -> String {
    let v4 = family == Family::V4;
    let is_hairpin = matches!((from, pod), (Client::Pod1, 1) | (Client::Pod2, 2));
    let source = match from {
        _ if masqueraded || is_hairpin => {
            if v4 {
                format!("10.244.{pod}.1")
            } else {
                format!("fd00:244:{pod}::1")
            }
        }
        Client::Pod1 => (if v4 { "10.244.1.2" } else { "fd00:244:1::2" }).to_owned(),
        Client::Pod2 => (if v4 { "10.244.2.2" } else { "fd00:244:2::2" }).to_owned(),
        Client::Outside | Client::Node => (if v4 { "192.0.2.2" } else { "2001:db8::2" }).to_owned(),
    };
    format!("pod{pod} {source}")
}

/// Sends every packet of the table through a real kernel. Returns the failures and the number of cases.
pub fn run_cases(net: &Net) -> (Vec<String>, usize) {
    let (mut failures, mut count) = (Vec::new(), 0);
    requests::start_responders(net);
    for (number, row) in (1..).zip(table()) {
        for (from, to, outcome) in &row.packets {
            for family in Family::ALL {
                count += 1;
                let to = destination_address(number, *to, family);
                if let Some(problem) = run_case(net, *from, row.protocol, &to, *outcome, family) {
                    failures.push(format!("{} (s{number}): {from:?} → {to}: {problem}", row.name));
                }
            }
        }
    }
    (failures, count)
}

fn run_case(
    net: &Net,
    from: Client,
    protocol: Protocol,
    to: &str,
    outcome: Expected,
    family: Family,
) -> Option<String> {
    let namespace = match from {
        Client::Pod1 => "pod1",
        Client::Pod2 => "pod2",
        Client::Node => "node",
        Client::Outside => "out",
    };
    let requests = match outcome {
        Expected::Dropped | Expected::Refused => 1,
        Expected::SourcePreserved([_]) | Expected::Masqueraded([_]) => 6,
        _ => 30,
    };
    let timeout = match outcome {
        Expected::Dropped | Expected::Refused => DROP_TIMEOUT,
        // Allow time to retransmit a SYN that hit a TIME_WAIT entry.
        _ => RESPONSE_TIMEOUT,
    };
    let responses = requests::send_requests(net, timeout, namespace, protocol, to, requests);
    let distinct: BTreeSet<&str> = responses.keys().map(String::as_str).collect();
    let responses_of = |pods: &[u8], masqueraded| {
        pods.iter().map(|pod| expected_response(from, *pod, family, masqueraded)).collect::<BTreeSet<String>>()
    };
    let is_exactly =
        |expected: &BTreeSet<String>| expected.iter().map(String::as_str).collect::<BTreeSet<_>>() == distinct;
    let passed = match outcome {
        Expected::SourcePreserved(pods) => is_exactly(&responses_of(pods, false)),
        Expected::Masqueraded(pods) => is_exactly(&responses_of(pods, true)),
        Expected::Sticky(pods) => {
            let is_single = distinct.len() == 1;
            is_single && pods.iter().any(|pod| distinct.iter().all(|text| text.starts_with(&format!("pod{pod} "))))
        }
        Expected::Refused => distinct == BTreeSet::from(["refused"]),
        Expected::Dropped => distinct == BTreeSet::from(["silence"]),
    };
    (!passed).then(|| format!("expected {outcome:?}, got {responses:?}"))
}
