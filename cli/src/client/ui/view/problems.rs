//! The list of problems on the overview: failures of the servers, nodes and Services first, then lesser problems.

use super::Context;
use super::components::{brief, hint, node_link, unknown_badge};
use crate::client::diagnosis::check::{self, Section};
use crate::client::diagnosis::findings::{Finding, Level};
use crate::client::diagnosis::health::Health;
use crate::client::model::nodes::NodeReport;
use crate::client::model::services::ServiceRow;
use crate::client::plural::counted;
use crate::client::ui::route::{Page, Route};
use maud::{Html, html};

/// Maximum number of items of one group, and of nodes named in one item.
const MAX_LISTED: usize = 10;

/// Renders the list. `nodes` and `services` are ordered by health.
pub fn render(context: &Context<'_>, sections: &[Section], nodes: &[NodeReport], services: &[ServiceRow]) -> Html {
    let has_no_nodes = nodes.is_empty() && context.model.status.is_some() && context.is_live();
    let no_nodes = if has_no_nodes { check::nodes::sections(&[]) } else { Vec::new() };
    let server_items = |level: Level| {
        let findings = sections.iter().chain(&no_nodes).flat_map(|section| &section.findings);
        let mut findings: Vec<&Finding> = findings.filter(|finding| finding.level == level).collect();
        // Most other failures follow from a lost quorum or leader.
        findings.sort_by_key(|finding| finding.topic != check::topic::LEADER);
        limit(&findings, |finding| context.finding(finding), "findings, under All checks", "#checks")
    };
    let items = html! {
        (server_items(Level::Wrong))
        (node_items(context, nodes, Level::Wrong))
        (service_items(context, services, Health::Failing))
        (service_items(context, services, Health::Degraded))
        (server_items(Level::Warn))
        (node_items(context, nodes, Level::Warn))
    };
    let is_empty = items.clone().into_string().is_empty();
    let (badge, verdict) = if !context.is_live() {
        (unknown_badge(), "The current state is not known.")
    } else if context.model.scope.permissions.iter().all(|permissions| permissions.watched().is_empty()) {
        (unknown_badge(), "No namespace has been checked.")
    } else if context.model.status.is_none() {
        (context.badge(Level::Note, "Not checked"), "No check has found a problem, but traffic was not tested.")
    } else if nodes.iter().any(|node| node.health == Health::Unchecked) {
        (context.badge(Level::Note, "Checking"), "The agents have not responded yet.")
    } else {
        (context.badge(Level::Ok, "None"), "No check has found a problem, and test connections pass on every node.")
    };
    html! {
        ul .findings {
            @if is_empty { li .problem { (badge) p { (verdict) } } } @else { (items) }
        }
    }
}

/// Renders the first few of `items`, and a link to the others.
fn limit<T>(items: &[T], render: impl Fn(&T) -> Html, noun: &str, url: &str) -> Html {
    html! {
        @for item in items.iter().take(MAX_LISTED) { (render(item)) }
        @if items.len() > MAX_LISTED {
            li .problem { span {} a href=(url) { (items.len() - MAX_LISTED) " more " (noun) } }
        }
    }
}

/// Renders the nodes whose worst finding has `level`. Nodes with the same finding share an item.
fn node_items(context: &Context<'_>, nodes: &[NodeReport], level: Level) -> Html {
    let mut groups: Vec<(&Finding, Vec<&str>)> = Vec::new();
    for node in nodes {
        let Some(problem) = node.problem().filter(|problem| problem.level == level) else { continue };
        match groups.iter_mut().find(|(finding, _)| *finding == problem) {
            Some((_, names)) => names.push(&node.progress.name),
            None => groups.push((problem, vec![&node.progress.name])),
        }
    }
    let item = |(problem, names): &(&Finding, Vec<&str>)| {
        html! {
            li .problem id={ "problem-node-" (names.first().copied().unwrap_or_default()) } {
                @if level == Level::Wrong {
                    (context.health_badge(Health::Failing))
                } @else {
                    (context.badge(level, "Warning"))
                }
                div {
                    p {
                        @if names.len() == 1 { "Node " } @else { "Nodes " }
                        @for (index, name) in names.iter().take(MAX_LISTED).enumerate() {
                            @if index > 0 { ", " } (node_link(name))
                        }
                        @if names.len() > MAX_LISTED { " and " (names.len() - MAX_LISTED) " more" }
                    }
                    (brief(problem))
                    (hint(&problem.hint))
                }
            }
        }
    };
    limit(&groups, item, "problems of nodes", &Page::Nodes.path())
}

/// Renders the Services that have `health`. Those that only share a problem of the nodes are counted in one item.
fn service_items(context: &Context<'_>, services: &[ServiceRow], health: Health) -> Html {
    let (own, shared): (Vec<_>, Vec<_>) =
        services.iter().filter(|row| row.health == health).partition(|row| row.has_own_problem);
    let state = health.label().to_lowercase();
    let list_url = Route { page: Page::Services, health: state.clone(), ..Route::default() }.url();
    let item = |id: &str, title: Html, row: &ServiceRow| {
        html! {
            li .problem id={ "problem-" (id) } {
                (context.health_badge(health))
                div { p { (title) } @if let Some(problem) = context.model.service_problem(row) { (brief(&problem)) } }
            }
        }
    };
    let own_item = |row: &&ServiceRow| {
        let (path, url) = (format!("{}/{}", row.namespace, row.name), Page::service(row.namespace, row.name).path());
        item(&format!("service-{path}"), html! { "Service " a href=(url) { (path) } }, row)
    };
    html! {
        (limit(&own, own_item, &format!("{state} Services"), &list_url))
        @if let Some(first) = shared.first() {
            (item(&state, html! { a href=(list_url) { (counted(shared.len(), "Service")) } ", because of the nodes" }, first))
        }
    }
}
