//! The page of one Service: findings, the diagram, connections, the nodes' progress, history and metadata.

use super::components::{MAX_TEXT_CHARS, PAGE_SIZE, card, format_date, key_values, node_link};
use super::services::namespace_notice;
use super::{Context, diagram, traffic};
use crate::client::agent_mode;
use crate::client::changes::abbreviate;
use crate::client::diagnosis::findings::Level;
use crate::client::diagnosis::why::ServiceFacts;
use crate::client::diagnosis::why::nodes::{count_nodes, count_programmed, describe_problem};
use crate::client::output::to_yaml_string;
use crate::client::revisions::Revision;
use crate::client::ui::route::{Page, Route};
use fairlead_proto::v1::NodeProgress;
use maud::{Html, html};
use serde_json::Value;

/// Maximum number of changed fields shown for one revision.
const MAX_CHANGES: usize = 20;

/// Renders the page.
pub fn render(context: &Context<'_>, namespace: &str, name: &str) -> Html {
    let model = context.model;
    let list = Route { page: Page::Services, namespace: namespace.to_owned(), ..Route::default() };
    let breadcrumb = html! {
        p .breadcrumb { a href=(Page::Services.path()) { "Services" } " / " a href=(list.url()) { (namespace) } }
    };
    let (Some(report), Some(entry)) =
        (model.service_report(namespace, name, context.now), model.objects.service(namespace, name))
    else {
        let is_visible =
            model.scope.permissions.iter().any(|it| it.covers(namespace) && it.denial(namespace).is_none());
        return html! {
            (breadcrumb)
            h1 { (name) }
            @if is_visible {
                (card("missing", "Findings", &context.findings(&model.missing_service_findings(namespace, name))))
                @if let Some(Ok(_)) = model.details.histories.get(&context.route.page) {
                    (card("history", "History", &history(context)))
                }
            } @else {
                (namespace_notice(context))
            }
        };
    };
    let metadata = entry.service.metadata.clone().unwrap_or_default();
    html! {
        (breadcrumb)
        div #health .title {
            h1 { (name) }
            (context.health_badge(report.health))
            span .muted { (entry.spec().r#type) " · created " (format_date(&metadata.creation_timestamp)) }
        }
        (card("findings", "Findings", &context.findings(&report.findings)))
        (diagram::render(context, entry, &report.facts))
        @if !entry.spec().is_external_name() && !entry.spec().is_headless() { (traffic::render(context)) }
        div .columns {
            (card("history", "History", &history(context)))
            div {
                @if !entry.spec().is_external_name() {
                    (card("programmed", "Programmed on nodes", &programmed(context, &report.facts)))
                }
                (key_values("selector", "Selector", &entry.spec().selector))
                (key_values("labels", "Labels", &metadata.labels))
                (key_values("annotations", "Annotations", &metadata.annotations))
            }
        }
    }
}

fn programmed(context: &Context<'_>, facts: &ServiceFacts) -> Html {
    let revision = facts.revision();
    let rate = |node: &NodeProgress| match (describe_problem(facts, node, revision), node.acknowledged >= revision) {
        (Some(_), _) if !node.live => (Level::Wrong, "Not live"),
        (Some(_), _) if !node.error.is_empty() => (Level::Wrong, "Error"),
        (Some(_), true) => (Level::Wrong, "Drifted"),
        (Some(_), false) => (Level::Wrong, "Behind"),
        (None, false) => (Level::Note, "Programming"),
        (None, true) if agent_mode::is_dry_run(&node.mode) => (Level::Note, "Dry run"),
        (None, true) => (Level::Ok, "Programmed"),
    };
    let mut nodes: Vec<_> = facts.nodes.iter().map(|node| (rate(node), node)).collect();
    nodes.sort_by_key(|((level, _), _)| (*level != Level::Wrong, *level == Level::Ok));
    html! {
        p {
            (count_programmed(facts, revision)) " of " (count_nodes(facts)) " nodes have programmed revision "
            (revision) ", the latest change to the Service or its endpoints."
        }
        ul .chips {
            @for ((level, label), node) in nodes.iter().take(PAGE_SIZE) {
                li id={ "programmed-" (node.name) } {
                    @if facts.hidden_nodes.is_some() { (node.name) } @else { (node_link(&node.name)) }
                    (context.badge(*level, label))
                    @if node.acknowledged < revision { span .muted { "at " (node.acknowledged) } }
                }
            }
            @if nodes.len() > PAGE_SIZE { li .muted { "and " (nodes.len() - PAGE_SIZE) " more" } }
        }
    }
}

fn history(context: &Context<'_>) -> Html {
    match context.model.details.histories.get(&context.route.page) {
        Some(Ok(revisions)) if revisions.is_empty() => html! { p .muted { "No change is in the retained history." } },
        Some(Ok(revisions)) => html! { ol .history { @for entry in revisions { (revision(entry)) } } },
        Some(Err(error)) => html! { p .muted { "The history is not available. " (error) } },
        None if context.is_live() => html! { p .muted { "Loading…" } },
        None => html! { p .muted { "The history loads when the connection is back." } },
    }
}

fn revision(revision: &Revision) -> Html {
    let Revision { number, time, author, summary, changes } = revision;
    html! {
        li .revision id={ "revision-" (number) } {
            p {
                strong { "Revision " (number) }
                @if !time.is_empty() { span .muted { " · " (format_date(time)) " · " (author) } }
            }
            @if changes.is_empty() { p { (summary) } } @else {
                div .diff.mono {
                    @for change in changes.iter().take(MAX_CHANGES) {
                        @if let Some(old) = &change.old { del .removed { "− " (change.path) ":" (format_value(old)) } }
                        @if let Some(new) = &change.new { ins .added { "+ " (change.path) ":" (format_value(new)) } }
                    }
                }
                @if changes.len() > MAX_CHANGES { p .muted { "and " (changes.len() - MAX_CHANGES) " more" } }
            }
        }
    }
}

/// Formats a scalar for the rest of a line, and a list or map as indented lines of YAML.
fn format_value(value: &Value) -> String {
    let text = match (value.is_array() || value.is_object()).then(|| to_yaml_string(value)) {
        Some(Ok(yaml)) => yaml.lines().flat_map(|line| ["\n    ", line]).collect(),
        _ => format!(" {value}"),
    };
    abbreviate(&text, MAX_TEXT_CHARS)
}
