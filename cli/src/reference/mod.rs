//! Generates pages of `docs/reference` from the code. Each test fails if its page is stale, and rewrites it with
//! `FAIRLEAD_WRITE_DOCS=1`.
//!
//! Invariant: a page does not depend on the machine, its environment variables or its terminal.

mod annotations;
mod commands;
mod conditions;
mod flag;
mod markdown;
mod metrics;
mod settings;

use fairlead_testkit::generated;

/// Checks or rewrites the page `name`, whose generator has the same name. `source` tells a reader what to edit.
fn check_or_write(name: &str, source: &str, body: &str) {
    let comment = format!(
        "<!-- cli/src/reference/{name}.rs generates this page from {source}.\n     \
         Do not edit it. Run: FAIRLEAD_WRITE_DOCS=1 make test FILTER='test(/^reference::/)' -->"
    );
    generated::check_or_write(&format!("docs/reference/{name}.md"), &format!("{comment}\n\n{}\n", body.trim_end()));
}

#[test]
fn annotations_page_is_current() {
    check_or_write("annotations", "proto/src/model/annotations/table.rs", &annotations::render());
}

#[test]
fn commands_page_is_current() {
    check_or_write("commands", "the commands' help and cli/src/help/examples.txt", &commands::render());
}

#[test]
fn conditions_page_is_current() {
    check_or_write("conditions", "agent/src/host/conditions/types.rs", &conditions::render());
}

#[test]
fn metrics_page_is_current() {
    check_or_write("metrics", "the METRICS tables of the server, the agent and DNS", &metrics::render());
}

#[test]
fn settings_page_is_current() {
    check_or_write("settings", "the help of the daemons' flags", &settings::render());
}
