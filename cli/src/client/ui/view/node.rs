//! The page of one node: findings, the data plane, host conditions, workloads and recent warnings.

use super::components::{card, format_date, format_time, hint, key_values, table, unknown_badge};
use super::endpoints::{is_deleted, probe_output};
use super::{Context, nodes};
use crate::client::diagnosis::findings::Level;
use crate::client::diagnosis::why::pods::{not_ready_reason, pod_name};
use crate::client::model::nodes::NodeReport;
use crate::client::ui::route::Page;
use fairlead_proto::model::workload::{ORIGIN, SOURCE};
use fairlead_proto::v1::{HistoryEvent, HostCondition, HostConditionState, Kind, Pod};
use maud::{Html, html};

/// Maximum number of warnings listed.
const MAX_WARNINGS: usize = 10;

/// Renders the page.
pub fn render(context: &Context<'_>, name: &str) -> Html {
    let model = context.model;
    let breadcrumb = html! { p .breadcrumb { a href=(Page::Nodes.path()) { "Nodes" } } };
    let Some(node) = model.status.iter().flat_map(|status| &status.nodes).find(|node| node.name == name) else {
        return html! {
            (breadcrumb) h1 { (name) } p #missing .card { "No agent has registered a node with this name." }
        };
    };
    let report = model.node_report(node);
    let metadata = model.objects.nodes.get(name).and_then(|node| node.metadata.clone()).unwrap_or_default();
    html! {
        (breadcrumb)
        div #health .title {
            h1 { (name) }
            (context.health_badge(report.health))
            @if nodes::is_drained(model, name) { (context.badge(Level::Note, "Drained")) }
        }
        div .columns {
            (card("findings", "Findings", &context.findings(&report.findings)))
            (card("dataplane", "Agent and data plane", &dataplane(context, &report)))
        }
        (card("workloads", "Workloads", &workloads(context, &report)))
        (card("conditions", "Host conditions", &conditions(context, &report)))
        div .columns {
            (card("events", "Warnings of the last 15 minutes", &warnings(context, name)))
            div {
                (key_values("labels", "Labels", &metadata.labels))
                (key_values("annotations", "Annotations", &metadata.annotations))
            }
        }
    }
}

fn dataplane(context: &Context<'_>, report: &NodeReport) -> Html {
    let node = report.progress;
    let inspection = context.model.details.inspection.as_ref().filter(|_| report.inspected.is_some());
    let spec = context.model.objects.nodes.get(&node.name).and_then(|node| node.spec.as_ref());
    let pod_cidrs = spec.map(|spec| spec.pod_cidrs.join(", ")).filter(|cidrs| !cidrs.is_empty());
    html! {
        dl .pairs {
            dt { "Addresses" } dd .mono { (nodes::addresses(context.model, &node.name).join(", ")) }
            @if let Some(cidrs) = pod_cidrs { dt { "Pod CIDR" } dd .mono { (cidrs) } }
            dt { "Data plane" } dd { (nodes::mode(node)) }
            dt { "Programmed" } dd { "revision " (node.acknowledged) }
            dt { "Lag" } dd { (nodes::lag(node)) }
            dt { "Drift" }
            dd {
                (nodes::drift(report)) @if let Some(it) = inspection { span .muted { " at " (format_time(it.time)) } }
            }
            @if !node.server.is_empty() { dt { "Server" } dd { (node.server) } }
            @if !node.version.is_empty() { dt { "Version" } dd { (node.version) } }
        }
    }
}

fn conditions(context: &Context<'_>, report: &NodeReport) -> Html {
    let node = report.progress;
    if node.host_conditions.is_empty() {
        return html! { p .muted { "The agent has reported none." } };
    }
    let row = |condition: &HostCondition| {
        html! {
            tr id={ "condition-" (condition.r#type) } {
                td {
                    @match condition.state() {
                        HostConditionState::Ok if report.is_reporting => (context.badge(Level::Ok, "Passed")),
                        HostConditionState::Warning => (context.badge(Level::Warn, "Warning")),
                        HostConditionState::Failing => (context.badge(Level::Wrong, "Failed")),
                        _ => (unknown_badge()),
                    }
                }
                th scope="row" { (condition.r#type) }
                td { (condition.reason) }
                td .wide { p { (condition.message) } (hint(&condition.fix)) }
            }
        }
    };
    let mut sorted: Vec<&HostCondition> = node.host_conditions.iter().collect();
    sorted.sort_by_key(|condition| condition.state() == HostConditionState::Ok);
    table(&["State", "Condition", "Reason", "Message"], &html! { @for condition in sorted { (row(condition)) } })
}

fn workloads(context: &Context<'_>, report: &NodeReport) -> Html {
    let (model, name) = (context.model, &report.progress.name);
    let mut pods: Vec<_> = nodes::pods(model).filter(|(_, node, _)| *node == name).collect();
    pods.sort_by_cached_key(|(_, _, pod)| not_ready_reason(pod).is_none());
    let (shown, pager) = context.paginate(&pods);
    let row = |namespace: &str, pod: &Pod| {
        let annotation = |key| pod.metadata.as_ref().and_then(|metadata| metadata.annotations.get(key));
        html! {
            tr id={ "pod-" (namespace) "/" (pod_name(pod)) } {
                td {
                    @if is_deleted(pod) { (context.badge(Level::Note, "Draining")) }
                    @else if not_ready_reason(pod).is_some() { (context.badge(Level::Wrong, "Not ready")) }
                    @else if report.is_reporting { (context.badge(Level::Ok, "Ready")) }
                    @else { (unknown_badge()) }
                }
                th scope="row" { div .name { (pod_name(pod)) } }
                td { div .name { (namespace) } }
                td .mono { (pod.status.as_ref().map_or("", |status| &status.pod_ip)) }
                td .wide {
                    p {
                        (annotation(SOURCE).map_or("API", String::as_str))
                        @if let Some(origin) = annotation(ORIGIN) { span .muted { " " (origin) } }
                    }
                    (probe_output(pod))
                }
            }
        }
    };
    html! {
        @if let Some(permissions) = model.scope.permissions.as_ref().filter(|it| !it.all_namespaces) {
            p .muted { "Namespaces shown: " (permissions.watched().join(", ")) "." }
        }
        @if shown.is_empty() { p .muted { "The node has no pods." } } @else {
            @let rows = html! { @for (namespace, _, pod) in shown { (row(namespace, pod)) } };
            (table(&["State", "Pod", "Namespace", "Address", "Source"], &rows))
        }
        (pager)
    }
}

fn warnings(context: &Context<'_>, name: &str) -> Html {
    let Some(checks) = &context.model.details.server_checks else {
        return html! { p .muted { "They have not been fetched yet." } };
    };
    let is_about_node =
        |event: &&HistoryEvent| event.key.iter().any(|key| key.kind() == Kind::Node && key.name == name);
    let events: Vec<&HistoryEvent> = checks.warnings.iter().rev().filter(is_about_node).take(MAX_WARNINGS).collect();
    html! {
        @if events.is_empty() { p .muted { "None as of " (format_time(checks.time)) "." } }
        ol .history {
            @for event in events {
                li {
                    p { strong { (event.reason) } span .muted { " · " (format_date(&event.time)) } }
                    p { (event.message) }
                }
            }
        }
    }
}
