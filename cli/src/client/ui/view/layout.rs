//! The frame of every page: the document, the navigation and the state of the connection.

use super::components::{format_time, with_code};
use super::{Context, Rendered};
use crate::client::failure::CONNECT_PREFIX;
use crate::client::model::freshness::Connection;
use crate::client::ui::route::Page;
use maud::{DOCTYPE, Html, html};

/// Returns a complete document that keeps itself current.
pub fn document(rendered: &Rendered) -> String {
    let body = html! {
        noscript { p .banner { "JavaScript is off, so this page shows only the moment at which it was loaded." } }
        (Html::from_already_escaped(rendered.html.clone()))
        script type="module" src="/assets/ui.js" {}
    };
    wrap(&rendered.title, &body)
}

/// Returns a document that explains why a request failed.
pub fn error_document(title: &str, advice: &str) -> String {
    let body = html! {
        header { (brand()) }
        main #main { h1 { (title) } p { (with_code(advice)) } }
    };
    wrap(&format!("{title} · Fairlead"), &body)
}

fn wrap(title: &str, body: &Html) -> String {
    let document = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) }
                link rel="icon" href="/assets/icon.svg";
                link rel="stylesheet" href="/assets/ui.css";
            }
            body { (body) }
        }
    };
    document.into_string()
}

fn brand() -> Html {
    html! { span .brand { img src="/assets/icon.svg" alt="" width="22" height="22"; "Fairlead" } }
}

/// Puts `content` below the header and the banner.
pub(super) fn page(context: &Context<'_>, content: &Html) -> Html {
    let (current, is_below) = match &context.route.page {
        Page::Service(..) => (&Page::Services, true),
        Page::Node(_) => (&Page::Nodes, true),
        page => (page, false),
    };
    let tabs = [(Page::Overview, "Overview"), (Page::Services, "Services"), (Page::Nodes, "Nodes")];
    let (state, label) = match context.connection {
        Connection::Loading => ("loading", "Loading"),
        Connection::Live => ("live", "Live"),
        Connection::Reconnecting => ("reconnecting", "Reconnecting"),
        Connection::NoQuorum(_) => ("no-quorum", "No quorum"),
        Connection::Disconnected(_) => ("disconnected", "Disconnected"),
        Connection::Denied(_) => ("denied", "Access denied"),
    };
    html! {
        div #page .stale[!context.is_live()] {
            a .skip href="#main" { "Skip to content" }
            header {
                (brand())
                nav aria-label="Main" {
                    @for (page, name) in tabs {
                        @let marker = (page == *current).then_some(if is_below { "true" } else { "page" });
                        a href=(page.path()) aria-current=[marker] { (name) }
                    }
                }
                span .identity { (context.model.identity) " · read-only" }
                span #connection data-state=(state) { (label) }
            }
            div #banner .banner role="alert" { (banner(context)) }
            main #main tabindex="-1" { (content) }
        }
    }
}

fn banner(context: &Context<'_>) -> Html {
    let (headline, cause) = match &context.connection {
        Connection::Loading | Connection::Live => return html! {},
        Connection::Reconnecting => ("Reconnecting to the servers.", context.model.freshness.last_error.clone()),
        Connection::NoQuorum(reason) => {
            ("No quorum:", format!("{reason}. Nodes keep their rules, but no change takes effect."))
        }
        Connection::Disconnected(error) => ("No connection to the servers.", error.clone()),
        Connection::Denied(error) => ("The servers reject your credentials.", error.clone()),
    };
    html! {
        p { strong { (headline) } " " (with_code(cause.trim_start_matches(CONNECT_PREFIX))) }
        @if let Some(time) = context.model.freshness.current_at {
            p { "Services and nodes are shown as they were at " (format_time(time)) "." }
        }
    }
}
