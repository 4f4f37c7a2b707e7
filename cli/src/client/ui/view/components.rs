//! The parts that several pages use: badges, findings, paging, search and labels.

use super::Context;
use crate::client::changes::abbreviate;
use crate::client::diagnosis::findings::{Finding, Level};
use crate::client::diagnosis::health::Health;
use crate::client::ui::route::{MAX_VALUE_CHARS, Page, Route};
use jiff::Timestamp;
use maud::{Html, html};
use std::collections::BTreeMap;

/// Number of rows or endpoints on one page.
pub const PAGE_SIZE: usize = 100;
/// Maximum number of detail lines under a finding.
const MAX_DETAILS: usize = 20;
/// Maximum length of an annotation's value or of a changed field, in characters.
pub const MAX_TEXT_CHARS: usize = 1_000;

impl Context<'_> {
    /// Renders a state as a word, which the style sheet gives a symbol and a colour. Old data is never shown as good.
    pub fn badge(&self, level: Level, label: &str) -> Html {
        if level == Level::Ok && !self.is_live() {
            return unknown_badge();
        }
        html! { span class={ "badge " (level.label()) } { (label) } }
    }

    /// Renders the health of a Service or node.
    pub fn health_badge(&self, health: Health) -> Html {
        if self.is_live() { self.badge(health.level(), health.label()) } else { unknown_badge() }
    }

    /// Renders findings as a list, the most severe first.
    pub fn findings<'a>(&self, findings: impl IntoIterator<Item = &'a Finding>) -> Html {
        let mut findings: Vec<&Finding> = findings.into_iter().collect();
        findings.sort_by_key(|finding| match finding.level {
            Level::Wrong => 0,
            Level::Note if finding.is_partial => 1,
            Level::Warn => 2,
            Level::Note => 3,
            Level::Ok => 4,
        });
        html! { ul .findings { @for finding in findings { (self.finding(finding)) } } }
    }

    /// Renders one item of a list of findings.
    pub fn finding(&self, finding: &Finding) -> Html {
        let (level, label) = match finding.level {
            Level::Ok => (Level::Ok, "Passed"),
            Level::Note if finding.is_partial => (Level::Warn, "Partial"),
            Level::Note => (Level::Note, "Note"),
            Level::Warn if finding.incomplete => (Level::Warn, "Not checked"),
            Level::Warn => (Level::Warn, "Warning"),
            Level::Wrong => (Level::Wrong, "Failed"),
        };
        html! {
            li .finding {
                (self.badge(level, label))
                div { p .text { (finding.text) } (details(finding)) (hint(&finding.hint)) }
            }
        }
    }

    /// Returns the items on the requested page, or on the last one if the list has become shorter, and the links to
    /// the others.
    pub fn paginate<'a, T>(&self, items: &'a [T]) -> (&'a [T], Html) {
        let last_index = items.len().saturating_sub(1) / PAGE_SIZE;
        let index = self.route.page_index.min(last_index);
        let (start, end) = (index * PAGE_SIZE, items.len().min((index + 1) * PAGE_SIZE));
        let url = |page_index| Route { page_index, ..self.route.clone() }.url();
        let pager = html! {
            @if last_index > 0 {
                nav #pager .pager aria-label="Pages" {
                    span .muted { (start + 1) "–" (end) " of " (items.len()) }
                    @if index > 0 { a #previous rel="prev" href=(url(index - 1)) { "← Previous" } }
                    @if index < last_index { a #next rel="next" href=(url(index + 1)) { "Next →" } }
                }
            }
        };
        (&items[start..end], pager)
    }

    /// Renders the search form of a list, with further `filters`.
    pub fn search_form(&self, placeholder: &str, filters: &Html) -> Html {
        html! {
            form #filters role="search" action=(self.route.page.path()) {
                input #search type="search" name="q" value=(self.route.search)
                    placeholder={ (placeholder) " (press /)" } aria-label=(placeholder)
                    maxlength=(MAX_VALUE_CHARS) autocomplete="off" spellcheck="false";
                (filters)
                noscript { button { "Apply" } }
            }
        }
    }
}

/// Renders a state that is not known.
pub fn unknown_badge() -> Html {
    html! { span .badge.unknown { "Unknown" } }
}

fn details(finding: &Finding) -> Html {
    // `why` prints no hints, so some of its findings repeat theirs as a detail.
    let is_hint = |detail: &&String| detail.split_once(": ").is_some_and(|(_, rest)| rest == finding.hint);
    let lines: Vec<&String> = finding.details.iter().filter(|detail| !is_hint(detail)).collect();
    html! {
        @if !lines.is_empty() {
            ul .details {
                @for line in lines.iter().take(MAX_DETAILS) { li { (line) } }
                @if lines.len() > MAX_DETAILS { li { "and " (lines.len() - MAX_DETAILS) " more" } }
            }
        }
    }
}

/// Renders the hint of a finding, which is a command or a sentence. Renders nothing if it is empty.
pub fn hint(text: &str) -> Html {
    let is_command = ["fairlead ", "sudo ", "journalctl "].iter().any(|program| text.starts_with(program));
    html! {
        @if !text.is_empty() { p .hint { "Hint: " @if is_command { code { (text) } } @else { (with_code(text)) } } }
    }
}

/// Renders a finding as one line and its first detail, for a row of a list.
pub fn brief(finding: &Finding) -> Html {
    html! {
        p .text { (finding.text) }
        @if let Some(detail) = finding.details.first() { p .muted { (detail) } }
    }
}

/// Renders text in which backticks enclose commands.
pub fn with_code(text: &str) -> Html {
    html! {
        @for (index, part) in text.split('`').enumerate() { @if index % 2 == 1 { code { (part) } } @else { (part) } }
    }
}

/// Renders a section with a heading.
pub fn card(id: &str, heading: &str, content: &Html) -> Html {
    html! { section .card id=(id) { h2 { (heading) } (content) } }
}

/// Renders a table that scrolls sideways on a narrow screen.
pub fn table(columns: &[&str], rows: &Html) -> Html {
    html! {
        div .scroll {
            table {
                thead { tr { @for column in columns { th scope="col" { (column) } } } }
                tbody { (rows) }
            }
        }
    }
}

/// Renders labels or annotations as a section.
pub fn key_values(id: &str, heading: &str, entries: &BTreeMap<String, String>) -> Html {
    let content = html! {
        @if entries.is_empty() { p .muted { "None" } }
        dl .pairs.mono {
            @for (key, value) in entries.iter().take(PAGE_SIZE) {
                dt { (key) } dd { (abbreviate(value, MAX_TEXT_CHARS)) }
            }
        }
        @if entries.len() > PAGE_SIZE { p .muted { "and " (entries.len() - PAGE_SIZE) " more" } }
    };
    card(id, heading, &content)
}

/// Renders a link to a node's page.
pub fn node_link(name: &str) -> Html {
    html! { a href=(Page::Node(name.to_owned()).path()) { (name) } }
}

/// Explains why members and nodes are not shown.
pub fn restricted() -> Html {
    let text = "Members, alarms and nodes are visible only with a cluster-wide role. An administrator can grant one \
                with `fairlead auth bind user:NAME --role viewer`.";
    html! { p #restricted .card { (with_code(text)) } }
}

/// Formats a time in milliseconds since the epoch.
pub fn format_time(millis: i64) -> String {
    Timestamp::from_millisecond(millis).map(|time| time.strftime("%H:%M:%S UTC").to_string()).unwrap_or_default()
}

/// Formats an RFC 3339 timestamp. Returns an empty string if it is not one.
pub fn format_date(rfc3339: &str) -> String {
    rfc3339.parse::<Timestamp>().map(|time| time.strftime("%Y-%m-%d %H:%M:%S UTC").to_string()).unwrap_or_default()
}

/// Returns true if `text`, which is in lower case, contains all of `terms`.
pub fn matches_all(text: &str, terms: &[String]) -> bool {
    terms.iter().all(|term| text.contains(term))
}
