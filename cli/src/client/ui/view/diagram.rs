//! The diagram of a Service: from its DNS name through its addresses to its endpoints. It is made of nested lists, so
//! that it can be read without the lines that the style sheet draws.

use super::components::{PAGE_SIZE, node_link};
use super::{Context, endpoints};
use crate::client::diagnosis::findings::Level;
use crate::client::diagnosis::why::ServiceFacts;
use crate::client::model::objects::ServiceEntry;
use fairlead_proto::v1::{AddressAssignment, ServicePort, ServiceSpec, int_or_string};
use maud::{Html, html};

/// Renders the diagram as a section.
pub fn render(context: &Context<'_>, entry: &ServiceEntry, facts: &ServiceFacts) -> Html {
    let spec = entry.spec();
    let is_alias = spec.is_external_name();
    let (groups, pager) = endpoints::render(context, facts);
    html! {
        section #diagram .card {
            div .card-header {
                h2 { "Traffic path" }
                @if !is_alias { (context.search_form("Search endpoints", &html! {})) }
            }
            div .flow {
                div .stage {
                    h3 { "DNS name" }
                    div #dns-name .box.mono {
                        // Only users with a cluster-wide role learn the domain.
                        (facts.name) wbr; "." (facts.namespace) wbr; ".svc"
                        @if !facts.domain.is_empty() { wbr; "." (facts.domain) }
                    }
                }
                div .stage {
                    h3 { "Addresses" }
                    div #addresses .box { (addresses(context, entry)) }
                }
                @if !is_alias {
                    div .stage.last {
                        h3 { "Endpoints by node: " (entry.summary.ready) " of " (entry.summary.total) " ready" }
                        (groups)
                    }
                }
            }
            (pager)
        }
    }
}

fn addresses(context: &Context<'_>, entry: &ServiceEntry) -> Html {
    let spec = entry.spec();
    let balanced: Vec<&String> = entry.load_balancer_addresses().collect();
    html! {
        dl {
            @if spec.is_external_name() {
                dt { "Alias for" } dd .mono { (spec.external_name) }
            } @else if spec.is_headless() {
                dt { "Headless" } dd { "The name resolves to the ready endpoints." }
            } @else {
                dt { "ClusterIP" } @for address in &spec.cluster_ips { dd .mono { (address) } }
            }
            @if spec.is_load_balancer() {
                dt { "LoadBalancer" }
                @if balanced.is_empty() { dd { (context.badge(Level::Warn, "Pending")) } }
                @for address in balanced.iter().take(PAGE_SIZE) {
                    dd .mono { (address) }
                    @if let Some(assignment) = entry.service.assignments.iter().find(|it| it.ip == **address) {
                        dd { (owner(context, assignment)) }
                    }
                }
            }
            @if !spec.external_ips.is_empty() {
                dt { "External IPs" }
                @for address in spec.external_ips.iter().take(PAGE_SIZE) { dd .mono { (address) } }
            }
            @if !spec.ports.is_empty() {
                dt { "Ports" } @for port in spec.ports.iter().take(PAGE_SIZE) { (port_mapping(port)) }
            }
            @if !policies(spec).is_empty() { dt { "Policy" } @for policy in policies(spec) { dd { (policy) } } }
        }
    }
}

fn owner(context: &Context<'_>, assignment: &AddressAssignment) -> Html {
    html! {
        @if assignment.nodes.is_empty() { (context.badge(Level::Wrong, "Not announced")) } @else { "announced by " }
        @for (index, node) in assignment.nodes.iter().enumerate() {
            @if index > 0 { ", " }
            @if context.model.status.is_some() { (node_link(node)) } @else { (node) }
        }
        span .muted { " (pool " (assignment.pool) ")" }
        @if !assignment.successors.is_empty() { div .muted { "successors: " (assignment.successors.join(", ")) } }
    }
}

fn port_mapping(port: &ServicePort) -> Html {
    html! {
        dd {
            @if !port.name.is_empty() { span .muted { (port.name) ": " } }
            span .mono {
                (port.port) "/" (port.protocol)
                @match port.target_port.as_ref().and_then(|target| target.value.as_ref()) {
                    Some(int_or_string::Value::Int(number)) => { " → " (number) }
                    Some(int_or_string::Value::Str(name)) => { " → " (name) }
                    None => {}
                }
            }
        }
        @if port.node_port != 0 { dd .muted { "NodePort " (port.node_port) } }
    }
}

/// Returns the settings that limit which endpoints a connection can reach.
fn policies(spec: &ServiceSpec) -> Vec<&str> {
    let settings = [
        (spec.is_internal_traffic_local(), "Internal traffic stays on its node"),
        (spec.is_external_traffic_local(), "External traffic stays on its node"),
        (spec.has_client_ip_affinity(), "Session affinity by client IP"),
    ];
    let active = settings.into_iter().filter_map(|(is_set, text)| is_set.then_some(text));
    active.chain(spec.traffic_distribution.as_deref()).collect()
}
