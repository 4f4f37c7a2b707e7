//! The overview: problems, a summary, the members, the nodes, test connections and all findings of `check`.

use super::components::{PAGE_SIZE, card, format_time, node_link, restricted, table, unknown_badge};
use super::services::{first_service_guide, namespace_notice};
use super::{Context, problems};
use crate::client::diagnosis::check::Section;
use crate::client::diagnosis::check::timing::format_micros;
use crate::client::diagnosis::findings::Level;
use crate::client::diagnosis::health::Health;
use crate::client::model::nodes::NodeReport;
use crate::client::overview::{self, Overview};
use crate::client::quorum::describe_missing_quorum;
use crate::client::ui::route::Page;
use fairlead_proto::v1::{MemberState, MemberStatus, StatusResponse};
use fairlead_server::internal::{member_state, state_name};
use maud::{Html, html};

/// Maximum number of notes under the verdict.
const MAX_NOTES: usize = 3;

/// Renders the page.
pub fn render(context: &Context<'_>) -> Html {
    let model = context.model;
    let (mut sections, nodes, services) = (model.server_sections(), model.node_reports(), model.service_rows());
    sections.extend(model.workload_section());
    html! {
        h1 { "Overview" }
        @if context.is_live() && model.status.is_some() {
            (verdict(&overview::judge(model, &nodes, &services, context.now / 1_000)))
        }
        (card("problems", "Problems", &problems::render(context, &sections, &nodes, &services)))
        (namespace_notice(context))
        (first_service_guide(context, &services))
        dl #summary .tiles {
            @if let Some(status) = &model.status {
                (cluster_tiles(context, status))
                (health_tile(context, &Page::Nodes, "Nodes", nodes.iter().map(|node| node.health)))
            }
            (health_tile(context, &Page::Services, "Services", services.iter().map(|service| service.health)))
        }
        @if let Some(status) = &model.status {
            (card("members", "Members", &members(context, status)))
            @if !nodes.is_empty() { (card("node-summary", "Nodes", &node_summary(context, &nodes))) }
            @if !nodes.is_empty() { (card("traffic", "Test connections", &traffic(context))) }
            (checks(context, &sections))
        } @else if model.scope.permissions.is_some() {
            (restricted())
        }
    }
}

/// Renders the first lines of `status`.
fn verdict(overview: &Overview) -> Html {
    html! {
        p #verdict { strong { (overview.verdict()) } }
        @for note in overview.notes.iter().take(MAX_NOTES) { p .muted { "Note: " (note.describe()) } }
    }
}

fn tile(title: &Html, value: &str, note: &Html) -> Html {
    html! { div .card { dt { (title) } dd .value { (value) } dd .note-line { (note) } } }
}

fn cluster_tiles(context: &Context<'_>, status: &StatusResponse) -> Html {
    if context.model.current_status(context.now).is_none() {
        return html! {
            @for title in ["Quorum", "Leader", "Alarms"] { (tile(&html! { (title) }, "–", &unknown_badge())) }
        };
    }
    let voters = || status.members.iter().filter(|member| member.voter);
    let reachable = format!("{} of {} voters", voters().filter(|it| it.error.is_empty()).count(), voters().count());
    let has_quorum = describe_missing_quorum(status).is_none();
    let quorum = if has_quorum { context.badge(Level::Ok, "Available") } else { context.badge(Level::Wrong, "Lost") };
    // A leader that has lost its followers still calls itself the leader for a few seconds.
    let leader = status.members.iter().filter(|member| member.leader && has_quorum).max_by_key(|member| member.term);
    let term = leader.map_or_else(|| context.badge(Level::Wrong, "No leader"), |it| html! { "term " (it.term) });
    let alarms = if status.alarms.is_empty() { (Level::Ok, "Clear") } else { (Level::Wrong, "Active") };
    html! {
        (tile(&html! { "Quorum" }, &reachable, &quorum))
        (tile(&html! { "Leader" }, leader.map_or("–", |leader| &leader.name), &term))
        (tile(&html! { "Alarms" }, &status.alarms.len().to_string(), &context.badge(alarms.0, alarms.1)))
    }
}

fn health_tile(context: &Context<'_>, page: &Page, title: &str, states: impl Iterator<Item = Health>) -> Html {
    let states: Vec<Health> = states.collect();
    let counts = html! {
        @if context.is_live() {
            @for health in Health::ALL {
                @let count = states.iter().filter(|state| **state == health).count();
                @if count > 0 { (context.badge(health.level(), &format!("{count} {}", health.label().to_lowercase()))) }
            }
        } @else {
            (unknown_badge())
        }
    };
    let total = if context.model.scope.permissions.is_some() { states.len().to_string() } else { "–".to_owned() };
    tile(&html! { a href=(page.path()) { (title) } }, &total, &counts)
}

/// Returns the name of a member's state with a capital letter, like the other badges.
fn state_label(state: MemberState) -> String {
    let (first, rest) = state_name(state).split_at(1);
    first.to_ascii_uppercase() + rest
}

fn members(context: &Context<'_>, status: &StatusResponse) -> Html {
    let is_current = context.model.current_status(context.now).is_some();
    let has_leader = is_current && describe_missing_quorum(status).is_none();
    let row = |member: &MemberStatus| {
        let state = member_state(member);
        html! {
            tr id={ "member-" (member.name) } {
                td {
                    @if !is_current { (unknown_badge()) }
                    @else if !member.error.is_empty() { (context.badge(Level::Wrong, "Unreachable")) }
                    @else if state != MemberState::Serving { (context.badge(Level::Warn, &state_label(state))) }
                    @else { (context.badge(if context.is_live() { Level::Ok } else { Level::Note }, "Reachable")) }
                }
                th scope="row" { (member.name) }
                td {
                    @if member.leader && has_leader { strong { "Leader" } }
                    @else if member.voter { "Voter" }
                    @else { "Learner" }
                    @if member.drained { ", drained" }
                }
                td .mono { (member.grpc_address) }
                @if member.error.is_empty() {
                    td { (member.revision) }
                    td { (format_micros(member.round_trip_us)) }
                    td { (format_micros(member.fsync_us)) }
                } @else {
                    td .muted.wide colspan="3" { (member.error) }
                }
            }
        }
    };
    let columns = ["State", "Member", "Role", "Address", "Revision", "Round trip", "Disk sync"];
    html! {
        (table(&columns, &html! { @for member in &status.members { (row(member)) } }))
        p .muted.footnote {
            "Reported by " (status.server) ", version " (status.version) ". Cluster ID " (status.cluster_id) "."
        }
    }
}

fn node_summary(context: &Context<'_>, nodes: &[NodeReport]) -> Html {
    html! {
        ul .chips {
            @for node in nodes.iter().take(PAGE_SIZE) {
                li id={ "summary-" (node.progress.name) } {
                    (node_link(&node.progress.name)) (context.health_badge(node.health))
                }
            }
            @if nodes.len() > PAGE_SIZE { li { a href=(Page::Nodes.path()) { (nodes.len() - PAGE_SIZE) " more" } } }
        }
    }
}

fn traffic(context: &Context<'_>) -> Html {
    match context.model.traffic_findings() {
        Some(findings) => context.findings(&findings),
        None => html! { p .muted { "Traffic has not been tested yet." } },
    }
}

fn checks(context: &Context<'_>, sections: &[Section]) -> Html {
    html! {
        details #checks .card {
            summary { "All checks of the servers" }
            p .muted {
                @match &context.model.details.server_checks {
                    Some(checks) => {
                        "Clocks, DNS, certificates and tokens were checked at " (format_time(checks.time)) "."
                    }
                    None => { "Clocks, DNS, certificates and tokens have not been checked yet." }
                }
            }
            // The list of problems leaves out the last section, because it names those Services itself.
            @for section in sections.iter().chain(&context.model.load_balancer_section()) {
                h3 { (section.name) }
                (context.findings(section.findings.iter().take(PAGE_SIZE)))
            }
        }
    }
}
