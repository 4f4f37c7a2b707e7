//! Renders the pages from the model. Pure.
//!
//! Invariants:
//! - All text goes through the escaping of `maud`; nothing is inserted as markup.
//! - Only [`Context::badge`] and [`Context::health_badge`] show a state, so nothing looks healthy unless it is current.
//! - A page has a bounded size, however large the cluster is.

mod components;
mod diagram;
mod endpoints;
mod layout;
mod node;
mod nodes;
mod overview;
mod plot;
mod problems;
mod service;
mod services;
#[cfg(test)]
mod tests;
mod traffic;

pub use layout::{document, error_document};

use super::route::{Page, Route};
use crate::client::model::Model;
use crate::client::model::freshness::Connection;
use maud::{Html, html};
use serde::Serialize;

/// A rendered page. The event stream sends it as JSON.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Rendered {
    title: String,
    /// The element `#page`, which holds everything visible. It comes from a template, which has escaped all text.
    html: String,
}

/// The inputs of one rendering.
struct Context<'a> {
    model: &'a Model,
    route: &'a Route,
    connection: Connection,
    /// The time in milliseconds since the epoch.
    now: i64,
}

/// Renders the page at `route`. The summaries of the model's Services must be current.
pub fn render(model: &Model, route: &Route, now: i64) -> Rendered {
    let context = Context { model, route, connection: model.connection(now), now };
    let title = match &route.page {
        Page::Overview => "Overview".to_owned(),
        Page::Services => "Services".to_owned(),
        Page::Service(namespace, name) => format!("{namespace}/{name}"),
        Page::Nodes => "Nodes".to_owned(),
        Page::Node(name) => format!("Node {name}"),
    };
    let content = match &route.page {
        _ if !model.is_loaded(route.named_namespace()) => placeholder(&title, "Loading…"),
        Page::Overview => overview::render(&context),
        _ if model.scope.permissions.is_none() => placeholder(&title, "This page loads when the connection is back."),
        Page::Services => services::render(&context),
        Page::Service(namespace, name) => service::render(&context, namespace, name),
        Page::Nodes | Page::Node(_) if model.status.is_none() => html! { h1 { (title) } (components::restricted()) },
        Page::Nodes => nodes::render(&context),
        Page::Node(name) => node::render(&context, name),
    };
    Rendered { title: format!("{title} · Fairlead"), html: layout::page(&context, &content).into_string() }
}

fn placeholder(title: &str, text: &str) -> Html {
    html! { h1 { (title) } p #placeholder .muted { (text) } }
}

impl Context<'_> {
    fn is_live(&self) -> bool {
        self.connection == Connection::Live
    }
}
