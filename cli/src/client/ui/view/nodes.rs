//! The list of nodes.

use super::Context;
use super::components::{brief, format_time, matches_all, node_link, table, with_code};
use crate::client::diagnosis::findings::Level;
use crate::client::diagnosis::why::pods::not_ready_reason;
use crate::client::model::Model;
use crate::client::model::nodes::NodeReport;
use crate::client::plural::counted;
use fairlead_proto::model::annotations::DRAIN;
use fairlead_proto::v1::{HostConditionState, NodeProgress, Pod};
use maud::{Html, html};
use std::collections::BTreeMap;

/// Renders the page.
pub fn render(context: &Context<'_>) -> Html {
    let (model, terms) = (context.model, context.route.search_terms());
    let all = model.node_reports();
    let is_match = |report: &&NodeReport| matches_all(&search_text(model, report), &terms);
    let matching: Vec<&NodeReport> = all.iter().filter(is_match).collect();
    let (shown, pager) = context.paginate(&matching);
    let mut pod_counts: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
    for (_, node, pod) in pods(model) {
        let (ready, total) = pod_counts.entry(node).or_default();
        (*ready, *total) = (*ready + usize::from(not_ready_reason(pod).is_none()), *total + 1);
    }
    let row = |report: &NodeReport| {
        let node = report.progress;
        let (ready, total) = pod_counts.get(node.name.as_str()).copied().unwrap_or_default();
        html! {
            tr id={ "node-" (node.name) } {
                td { (context.health_badge(report.health)) }
                th scope="row" {
                    div .name {
                        (node_link(&node.name)) @if is_drained(model, &node.name) { span .muted { " (drained)" } }
                    }
                }
                td .mono { (addresses(model, &node.name).first().copied().unwrap_or("–")) }
                td { (mode(node)) }
                td { (lag(node)) }
                td { (drift(report)) }
                td { (conditions(report)) }
                td { @if report.is_reporting { (ready) } @else { "?" } "/" (total) " ready" }
                td .wide {
                    @if let Some(problem) = report.problem() {
                        @if problem.level == Level::Warn {
                            p .muted { "Warning: " (problem.text) }
                        } @else {
                            (brief(problem))
                        }
                    }
                }
            }
        }
    };
    let columns = ["State", "Node", "Address", "Data plane", "Lag", "Drift", "Host conditions", "Workloads", "Problem"];
    html! {
        h1 { "Nodes" }
        (context.search_form("Search by name, address, label or state", &html! {}))
        section #nodes .card {
            p #count .muted role="status" { (matching.len()) " of " (counted(all.len(), "node")) }
            @if all.is_empty() {
                p { (with_code("Run `fairlead agent` on each host, with a token from `fairlead token create`.")) }
            } @else if !shown.is_empty() {
                (table(&columns, &html! { @for report in shown { (row(report)) } }))
            }
            (pager)
            @if let Some(inspection) = &model.details.inspection {
                p .muted.footnote { "Drift was checked at " (format_time(inspection.time)) "." }
            }
        }
    }
}

fn search_text(model: &Model, report: &NodeReport) -> String {
    let NodeProgress { name, mode, .. } = report.progress;
    let labels = model.objects.nodes.get(name).into_iter().flat_map(|node| &node.metadata).flat_map(|it| &it.labels);
    let labels: Vec<String> = labels.map(|(key, value)| format!("{key}={value}")).collect();
    let (addresses, health) = (addresses(model, name).join(" "), report.health.label());
    format!("{name} {mode} {health} {addresses} {}", labels.join(" ")).to_lowercase()
}

/// Returns every watched pod with its namespace and the name of its node.
pub fn pods(model: &Model) -> impl Iterator<Item = (&str, &str, &Pod)> {
    model.objects.namespaces.iter().flat_map(|(namespace, contents)| {
        let pods = contents.pods.iter().map(|(_, pod)| pod.as_ref());
        pods.filter_map(move |pod| Some((namespace.as_str(), pod.spec.as_ref()?.node_name.as_str(), pod)))
    })
}

/// Returns a node's IP addresses.
pub fn addresses<'a>(model: &'a Model, name: &str) -> Vec<&'a str> {
    let all = model.objects.nodes.get(name).into_iter().flat_map(|node| &node.status).flat_map(|it| &it.addresses);
    all.filter(|entry| entry.r#type != "Hostname").map(|entry| entry.address.as_str()).collect()
}

/// Returns true if the node is drained.
pub fn is_drained(model: &Model, name: &str) -> bool {
    model
        .objects
        .nodes
        .get(name)
        .and_then(|node| node.metadata.as_ref())
        .is_some_and(|it| it.annotations.contains_key(DRAIN))
}

/// Returns the name of the node's data plane.
pub fn mode(node: &NodeProgress) -> &str {
    if node.mode.is_empty() { "–" } else { &node.mode }
}

/// Describes how far the node is behind the cluster.
pub fn lag(node: &NodeProgress) -> String {
    match node.lag {
        0 => "none".to_owned(),
        1 => "1 revision".to_owned(),
        lag => format!("{lag} revisions"),
    }
}

/// Describes how the node's kernel rules differ from the desired ones.
pub fn drift(report: &NodeReport) -> String {
    match report.inspected.and_then(|response| response.diff.as_ref()).map(|diff| diff.count) {
        None => "not checked".to_owned(),
        Some(0) => "none".to_owned(),
        Some(count) => counted(count, "difference"),
    }
}

/// Counts the host conditions that pass.
fn conditions(report: &NodeReport) -> String {
    let node = report.progress;
    let passing = node.host_conditions.iter().filter(|condition| condition.state() == HostConditionState::Ok).count();
    match node.host_conditions.len() {
        total if report.is_reporting && total > 0 => format!("{passing}/{total} pass"),
        _ => "unknown".to_owned(),
    }
}
