//! The connections on the page of a Service: their rates, the endpoints' shares, the callers and the denials.

use super::components::{PAGE_SIZE, card, table};
use super::{Context, plot};
use crate::client::policy::{DENIAL_COLUMNS, denial_cells};
use crate::client::traffic::{
    caller_name, describe_uncounted, endpoint_name, endpoint_share, format_port, format_rate, format_share, share,
    total,
};
use fairlead_proto::v1::{Denial, TrafficFigures, TrafficReport};
use maud::{Html, html};

/// Renders the section.
pub fn render(context: &Context<'_>) -> Html {
    let traffic = context.model.traffic.get(&context.route.page);
    let points = traffic.map_or(&[][..], |traffic| &traffic.points);
    let report = traffic.and_then(|traffic| traffic.report(context.now));
    let error = traffic.map_or("", |traffic| &traffic.error);
    let content = html! {
        @if let (Some(now), Some(_)) = (points.last(), report) {
            ul #rates .legend {
                li .connections { (format_rate(now.connections_per_second)) " connections/s" }
                li .failures { (format_rate(now.failures_per_second)) " failures/s" }
            }
        }
        (plot::render(points))
        @match report {
            Some(report) => (last_minute(report)),
            None if !error.is_empty() => p .muted { "The figures are not available. " (error) },
            None if context.is_live() => p .muted { "Loading…" },
            None => p .muted { "The figures load when the connection is back." },
        }
        @if let (Some(traffic), Some(_)) = (traffic, report) { (denials(&traffic.denials.denials)) }
    };
    card("connections", "Connections", &content)
}

fn denials(denials: &[Denial]) -> Html {
    let rows = html! {
        @for [caller, cells @ ..] in denials.iter().take(PAGE_SIZE).map(denial_cells) {
            tr {
                th scope="row" { (caller) }
                @for cell in cells { td { (cell) } }
            }
        }
    };
    html! {
        @if !denials.is_empty() {
            div #denials .figures {
                h3 { "Denied by NetworkPolicies in the last hour" }
                (table(&DENIAL_COLUMNS, &rows))
                @if denials.len() > PAGE_SIZE { p .muted { "and " (denials.len() - PAGE_SIZE) " more" } }
            }
        }
    }
}

fn last_minute(report: &TrafficReport) -> Html {
    let endpoints = html! {
        @for endpoint in report.endpoints.iter().take(PAGE_SIZE) {
            tr {
                th .mono scope="row" { (endpoint_name(endpoint)) }
                td { (endpoint.pod) }
                td .mono { (format_port(endpoint.port, &endpoint.protocol)) }
                (figure_cells(endpoint.figures, endpoint_share(report, endpoint)))
            }
        }
    };
    let connections = total(report).connections;
    let callers = html! {
        @for caller in report.callers.iter().take(PAGE_SIZE) {
            tr {
                th scope="row" { (caller_name(caller)) }
                td { (caller.node) }
                (figure_cells(caller.figures, share(caller.figures.unwrap_or_default().connections, connections)))
            }
        }
    };
    let section = |id, heading, names: &[&str], rows, count: usize| {
        html! {
            div .figures id=(id) {
                h3 { (heading) " in the last minute" }
                (table(&[names, &["Share", "Connections", "Refused", "Unanswered", "Denied", "Retried"]].concat(), rows))
                @if count > PAGE_SIZE { p .muted { "and " (count - PAGE_SIZE) " more" } }
            }
        }
    };
    html! {
        @if report.ports.is_empty() {
            p .muted.footnote { "No client has connected in the last minute." }
        } @else {
            (section("endpoint-shares", "Endpoints", &["Endpoint", "Pod", "Port"], &endpoints, report.endpoints.len()))
            (section("callers", "Callers", &["Caller", "Node"], &callers, report.callers.len()))
        }
        @for line in describe_uncounted(report) { p .muted.footnote.uncounted { "Warning: " (line) } }
    }
}

fn figure_cells(figures: Option<TrafficFigures>, share: f64) -> Html {
    let TrafficFigures { connections, refused, unanswered, denied, retried, .. } = figures.unwrap_or_default();
    html! {
        td .share { progress value=(format!("{share:.3}")) aria-hidden="true" {} " " (format_share(share)) }
        td { (connections) }
        td .failed[refused > 0] { (refused) }
        td .failed[unanswered > 0] { (unanswered) }
        td .failed[denied > 0] { (denied) }
        td { (retried) }
    }
}
