//! The endpoints in the diagram of a Service: one page of them, problems first, grouped by node.

use super::Context;
use super::components::{matches_all, node_link};
use crate::client::changes::abbreviate;
use crate::client::diagnosis::findings::Level;
use crate::client::diagnosis::why::ServiceFacts;
use crate::client::diagnosis::why::ejections::describe_reason;
use crate::client::diagnosis::why::pods::not_ready_reason;
use fairlead_agent::plan::internal::EndpointState;
use fairlead_proto::v1::{Endpoint, Pod};
use maud::{Html, html};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

/// Maximum number of ports, and of ejecting nodes, listed for one endpoint.
const MAX_LISTED: usize = 5;
/// Maximum length of the output of a probe, in characters. Agents send no more, but clients can.
const MAX_PROBE_CHARS: usize = 4_096;

/// The state of an endpoint, ordered by how much it needs attention.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    Lost,
    NotReady,
    Ejected,
    MissingPort,
    Draining,
    Ready,
    Standby,
}

impl State {
    fn badge(self) -> (Level, &'static str) {
        match self {
            Self::Lost => (Level::Wrong, "Node lost"),
            Self::NotReady => (Level::Wrong, "Not ready"),
            Self::Ejected => (Level::Warn, "Ejected"),
            Self::MissingPort => (Level::Warn, "No port"),
            Self::Draining => (Level::Note, "Draining"),
            Self::Ready => (Level::Ok, "Ready"),
            Self::Standby => (Level::Note, "Standby"),
        }
    }
}

/// The nodes that have ejected an endpoint, by the reason.
type Ejections<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

struct Item<'a> {
    endpoint: &'a Endpoint,
    address: Option<IpAddr>,
    state: State,
    ejections: Ejections<'a>,
}

/// Renders the groups of endpoints, and the links to the other pages.
pub fn render(context: &Context<'_>, facts: &ServiceFacts) -> (Html, Html) {
    let mut items = rate_endpoints(facts);
    let mut totals: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
    for Item { endpoint, .. } in &items {
        let (ready, total) = totals.entry(&endpoint.node_name).or_default();
        (*ready, *total) = (*ready + usize::from(EndpointState::of(endpoint).is_healthy()), *total + 1);
    }
    let terms = context.route.search_terms();
    items.retain(|Item { endpoint: Endpoint { address, pod_name, node_name, .. }, state, .. }| {
        terms.is_empty()
            || matches_all(&format!("{address} {pod_name} {node_name} {}", state.badge().1).to_lowercase(), &terms)
    });
    // Paging comes before grouping, so that all problems are on the first pages, whichever nodes they are on.
    items.sort_by_key(|item| (item.state, &item.endpoint.node_name, item.address));
    let (shown, pager) = context.paginate(&items);
    let mut groups: Vec<(&str, Vec<&Item>)> = Vec::new();
    for item in shown {
        match groups.iter_mut().find(|(node, _)| *node == item.endpoint.node_name) {
            Some((_, members)) => members.push(item),
            None => groups.push((&item.endpoint.node_name, vec![item])),
        }
    }
    let groups = html! {
        ul .groups {
            @for (node, members) in &groups {
                @let (ready, total) = totals.get(node).copied().unwrap_or_default();
                li .node-group id={ "group-" (node) } { div .box {
                    p .group-header {
                        strong {
                            @if node.is_empty() { "No node" }
                            @else if facts.hidden_nodes.is_none() && facts.nodes.iter().any(|it| it.name == *node) {
                                (node_link(node))
                            }
                            @else { (node) }
                        }
                        span .muted {
                            (ready) " of " (total) " ready"
                            @if members.len() < total { ", " (members.len()) " shown" }
                        }
                    }
                    ul { @for item in members { (endpoint(context, facts, item)) } }
                } }
            }
            @if groups.is_empty() {
                li { p .box.muted { @if totals.is_empty() { "No endpoints" } @else { "No endpoint matches" } } }
            }
        }
    };
    (groups, pager)
}

fn rate_endpoints(facts: &ServiceFacts) -> Vec<Item<'_>> {
    let service = format!("{}/{}", facts.namespace, facts.name);
    let mut ejected: BTreeMap<IpAddr, Vec<(u16, &str, &str)>> = BTreeMap::new();
    for (node, response) in &facts.responses {
        for ejection in response.ejections.iter().filter(|ejection| ejection.service == service) {
            let Ok(address) = ejection.endpoint.parse::<SocketAddr>() else { continue };
            ejected.entry(address.ip()).or_default().push((address.port(), &ejection.reason, node));
        }
    }
    let has_ports = facts.service.iter().flat_map(|service| &service.spec).any(|spec| !spec.ports.is_empty());
    let mut items = Vec::new();
    for endpoint in facts.endpoints.iter().flat_map(|record| &record.endpoints) {
        let mut ejections = Ejections::new();
        let address = endpoint.address.parse().ok();
        for (port, reason, node) in address.iter().filter_map(|address| ejected.get(address)).flatten() {
            if endpoint.ports.iter().any(|own| own.port == i32::from(*port)) {
                ejections.entry(reason).or_default().insert(node);
            }
        }
        let state = match EndpointState::of(endpoint) {
            state if state.is_lost() => State::Lost,
            state if state.is_terminating() => State::Draining,
            state if state.is_on_standby() => State::Standby,
            state if !state.is_ready() || !state.is_serving() => State::NotReady,
            _ if !ejections.is_empty() => State::Ejected,
            _ if has_ports && endpoint.ports.is_empty() => State::MissingPort,
            _ => State::Ready,
        };
        items.push(Item { endpoint, address, state, ejections });
    }
    items
}

fn endpoint(context: &Context<'_>, facts: &ServiceFacts, item: &Item<'_>) -> Html {
    let Item { endpoint, state, ejections, .. } = item;
    let (level, label) = state.badge();
    let pods = context.model.objects.namespaces.get(&facts.namespace).map(|contents| &contents.pods);
    let pod = pods.and_then(|pods| pods.get(&endpoint.pod_name));
    let weight = EndpointState::of(endpoint).weight();
    let is_published = EndpointState::of(endpoint).is_ready();
    html! {
        li .endpoint id={ "endpoint-" (endpoint.address) "-" (endpoint.pod_name) } {
            (context.badge(level, label))
            div {
                p .endpoint-line {
                    span .mono { (address_with_ports(endpoint)) }
                    span { @if endpoint.pod_name.is_empty() { (endpoint.slice) } @else { (endpoint.pod_name) } }
                    span .weight.muted[weight == 1] { "weight " (weight) @if weight == 0 { ": no new connections" } }
                }
                @if let Some(pod) = pod { (probe_output(pod)) }
                @if *state == State::Draining {
                    p .muted {
                        @if pod.is_some_and(|pod| !is_deleted(pod)) { "Its node is drained. " }
                        "Existing connections continue."
                    }
                }
                @if *state == State::NotReady && is_published { p .muted { "The Service publishes it anyway." } }
                @for (reason, nodes) in ejections {
                    p .ejection {
                        "Ejected on " (nodes.iter().take(MAX_LISTED).copied().collect::<Vec<_>>().join(", "))
                        @if nodes.len() > MAX_LISTED { " and " (nodes.len() - MAX_LISTED) " more" }
                        ": " (describe_reason(reason))
                    }
                }
            }
        }
    }
}

fn address_with_ports(endpoint: &Endpoint) -> String {
    let mut ports: Vec<String> = endpoint.ports.iter().take(MAX_LISTED).map(|port| port.port.to_string()).collect();
    ports.extend((endpoint.ports.len() > MAX_LISTED).then(|| "…".to_owned()));
    match (&endpoint.address, ports.join(",")) {
        (address, ports) if ports.is_empty() => address.clone(),
        (address, ports) if address.contains(':') => format!("[{address}]:{ports}"),
        (address, ports) => format!("{address}:{ports}"),
    }
}

/// Returns true if the pod is being deleted.
pub fn is_deleted(pod: &Pod) -> bool {
    pod.metadata.as_ref().is_some_and(|metadata| !metadata.deletion_timestamp.is_empty())
}

/// Renders the complete output of a pod's failed probe, or else why the pod is not ready. Agents report no output of a
/// probe that passes.
pub fn probe_output(pod: &Pod) -> Html {
    let conditions = pod.status.iter().flat_map(|status| &status.conditions);
    let mut failed = conditions.filter(|it| it.is_readiness() && !it.is_true() && !it.message.is_empty());
    html! {
        @if let Some(condition) = failed.next() {
            pre .probe { (abbreviate(&condition.message, MAX_PROBE_CHARS)) }
        } @else if let Some(reason) = not_ready_reason(pod).filter(|_| !is_deleted(pod)) {
            p .muted { (reason) }
        }
    }
}
