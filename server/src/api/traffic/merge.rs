//! Adds up the nodes' traffic reports. Pure.
//!
//! Invariant: the result names nothing in a namespace that the caller may not read, whatever the agents have sent.

use crate::machine::State;
use fairlead_proto::model::Key;
use fairlead_proto::model::traffic::rank;
use fairlead_proto::v1::{
    CallerTraffic, EndpointTraffic, Kind, NodeDataplane, PortTraffic, TrafficFigures, TrafficQuery, TrafficReport,
    UncountedNode,
};
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// Maximum length of an agent's reason, in characters.
const MAX_REASON_CHARS: usize = 300;

/// The Service's port and protocol, and the endpoint's address.
type EndpointKey = (u32, String, String);

/// Returns the report of the whole cluster. `may_read` tells the namespaces whose pods may be named as callers.
pub(super) fn merge(
    state: &State,
    query: &TrafficQuery,
    answers: Vec<NodeDataplane>,
    may_read: impl Fn(&str) -> bool,
) -> TrafficReport {
    let mut answers: BTreeMap<_, _> = answers.into_iter().map(|it| (it.node, it.answer)).collect();
    let mut all = TrafficReport::default();
    for object in state.list(Kind::Node, "") {
        let node = &object.metadata().name;
        all.nodes += 1;
        let reason = match answers.remove(node).flatten().map(|answer| answer.traffic) {
            None => Some("the agent did not answer".to_owned()),
            Some(None) => Some("the agent or its server is too old to count them".to_owned()),
            Some(Some(report)) => {
                all.ports.extend(report.ports);
                all.endpoints.extend(report.endpoints);
                all.callers.extend(report.callers);
                all.truncated |= report.truncated;
                report.uncounted_nodes.first().map(|own| own.reason.chars().take(MAX_REASON_CHARS).collect())
            }
        };
        all.uncounted_nodes.extend(reason.map(|reason| UncountedNode { node: node.clone(), reason }));
    }

    all.ports = merge_ports(all.ports, query, &mut all.truncated);
    all.endpoints = merge_endpoints(all.endpoints, current_endpoints(state, query), &mut all.truncated);
    all.callers = merge_callers(all.callers, may_read, &mut all.truncated);
    all
}

fn merge_ports(ports: Vec<PortTraffic>, query: &TrafficQuery, is_truncated: &mut bool) -> Vec<PortTraffic> {
    let is_requested = |port: &PortTraffic| query.namespaces.is_empty() || query.namespaces.contains(&port.namespace);
    let entries = ports.into_iter().filter(is_requested).map(|it| {
        let key = (it.namespace, it.service, it.port, it.protocol);
        (key, it.figures.unwrap_or_default())
    });
    let mut merged = Vec::new();
    for ((namespace, service, port, protocol), figures) in rank(entries, is_truncated) {
        merged.push(PortTraffic { namespace, service, port, protocol, figures: Some(figures) });
    }
    merged
}

fn merge_endpoints(
    counted: Vec<EndpointTraffic>,
    current: BTreeMap<EndpointKey, EndpointTraffic>,
    is_truncated: &mut bool,
) -> Vec<EndpointTraffic> {
    let counted = counted.into_iter().map(|it| ((it.port, it.protocol, it.address), it.figures.unwrap_or_default()));
    let idle = current.keys().map(|key| (key.clone(), TrafficFigures::default()));
    let mut merged = Vec::new();
    for (key, figures) in rank(counted.chain(idle), is_truncated) {
        let described = current.get(&key).cloned().unwrap_or_default();
        let (port, protocol, address) = key;
        merged.push(EndpointTraffic { port, protocol, address, figures: Some(figures), ..described });
    }
    merged
}

fn merge_callers(
    callers: Vec<CallerTraffic>,
    may_read: impl Fn(&str) -> bool,
    is_truncated: &mut bool,
) -> Vec<CallerTraffic> {
    let entries = callers.into_iter().map(|mut it| {
        // A pod that may not be named counts for its node.
        if !it.pod.is_empty() && !may_read(&it.namespace) {
            it.namespace.clear();
            it.pod.clear();
        }
        ((it.node, it.namespace, it.pod, it.address), it.figures.unwrap_or_default())
    });
    let mut merged = Vec::new();
    for ((node, namespace, pod, address), figures) in rank(entries, is_truncated) {
        merged.push(CallerTraffic { node, namespace, pod, address, figures: Some(figures) });
    }
    merged
}

/// Returns the pod, the node and the readiness of each endpoint of the Service that the query names.
fn current_endpoints(state: &State, query: &TrafficQuery) -> BTreeMap<EndpointKey, EndpointTraffic> {
    let namespace = query.namespaces.first().map_or("", String::as_str);
    let get = |kind| state.get(&Key::new(kind, namespace, query.service.as_str()));
    let (service, record) = (get(Kind::Service), get(Kind::Endpoints));
    let spec = service.as_ref().and_then(|object| object.as_service()?.spec.as_ref());
    let record = record.as_ref().and_then(|object| object.as_endpoints());
    let mut current = BTreeMap::new();
    let (Some(spec), Some(record)) = (spec, record) else { return current };

    for endpoint in &record.endpoints {
        for target in &endpoint.ports {
            let Some(port) = spec.ports.iter().find(|port| port.name == target.name) else { continue };
            let (Ok(ip), Ok(number)) = (endpoint.address.parse(), u16::try_from(target.port)) else { continue };
            let key = (port.port.unsigned_abs(), port.protocol.clone(), SocketAddr::new(ip, number).to_string());
            let described: &mut EndpointTraffic = current.entry(key).or_default();
            // A new pod can have the address of one that is terminating.
            if !described.ready {
                described.pod.clone_from(&endpoint.pod_name);
                described.node.clone_from(&endpoint.node_name);
                described.ready = endpoint.ready;
            }
        }
    }
    current
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connections(connections: u64) -> TrafficFigures {
        TrafficFigures { connections, ..TrafficFigures::default() }
    }

    #[test]
    fn ports_of_other_namespaces_are_dropped_and_the_rest_are_added_up() {
        let port = |namespace: &str, count| PortTraffic {
            namespace: namespace.into(),
            figures: Some(connections(count)),
            ..PortTraffic::default()
        };
        let query = TrafficQuery { namespaces: vec!["team".into()], ..TrafficQuery::default() };
        let merged = merge_ports(vec![port("team", 2), port("other", 9), port("team", 3)], &query, &mut false);
        assert_eq!(merged, [port("team", 5)]);
    }

    #[test]
    fn caller_in_a_forbidden_namespace_counts_for_its_node() {
        let caller = |namespace: &str, pod: &str, count| CallerTraffic {
            node: "n1".into(),
            namespace: namespace.into(),
            pod: pod.into(),
            figures: Some(connections(count)),
            ..CallerTraffic::default()
        };
        let callers = vec![caller("", "", 1), caller("other", "secret", 2), caller("team", "api", 4)];
        let merged = merge_callers(callers, |namespace| namespace == "team", &mut false);
        assert_eq!(merged, [caller("", "", 3), caller("team", "api", 4)]);
    }
}
