//! The `status` command: a summary for people, or the details of the members and nodes. Both work without a quorum.

mod details;
mod summary;
#[cfg(test)]
mod tests;

pub(super) use details::to_json;

use crate::client::diagnosis::check::cluster_facts::client_certificate;
use crate::client::failure::Failure;
use crate::client::local::{self, LocalNode};
use crate::client::output::{print, to_json_string, to_yaml_string};
use crate::client::overview::{self, Scope};
use crate::console;
use crate::options::GlobalOptions;
use clap::Args;
use serde_json::Value;
use std::io::{ErrorKind, IsTerminal as _};
use summary::Screen;
use terminal_size::{Height, Width, terminal_size_of};

/// The width of the summary in a pipe, or on a terminal that does not tell its size.
const DEFAULT_COLUMNS: usize = 80;
const DEFAULT_ROWS: usize = 24;

/// Flags of `status`.
#[derive(Args, Debug)]
pub struct StatusArgs {
    /// Output format: summary, or the details of the members and nodes as table, json or yaml. A terminal gets the
    /// summary by default, and a pipe the table
    #[arg(short, long, default_value = default_format(), default_value_if("all", "true", "summary"))]
    output: String,
    /// Print the summary with every problem, host and Service, and not only those that fit the screen
    #[arg(long)]
    all: bool,
}

fn default_format() -> &'static str {
    if std::io::stdout().is_terminal() { "summary" } else { "table" }
}

type Renderer = fn(&Value) -> Result<String, Failure>;

/// Runs `status`.
///
/// # Errors
/// Fails if the output format is unknown or no server responds. A problem in the cluster is no failure.
pub async fn run(global: &GlobalOptions, args: &StatusArgs) -> Result<(), Failure> {
    let render: Option<Renderer> = match args.output.as_str() {
        "summary" => return print_summary(global, args.all).await,
        "table" | "wide" | "" => None,
        "json" => Some(to_json_string),
        "yaml" => Some(to_yaml_string),
        other => {
            return Err(Failure::local(format!(
                "unable to match a printer suitable for the output format {other:?}, allowed formats are: \
                 summary,table,json,yaml"
            )));
        }
    };
    let (text, value) = if let Some(node) = LocalNode::open(global) {
        local::status::fetch(&node).await?
    } else {
        let status = global.session()?.servers.status().await?;
        (details::render_table(&status), to_json(&status))
    };
    print(&render.map_or(Ok(text), |render| render(&value))?)
}

async fn print_summary(global: &GlobalOptions, all: bool) -> Result<(), Failure> {
    let overview = if let Some(node) = LocalNode::open(global) {
        local::overview::fetch(&node).await
    } else {
        let session = global.session()?;
        let scope = Scope { namespace: session.namespace.clone(), certificate: client_certificate(global)? };
        overview::try_fetch(&session.servers, scope).await?
    };
    let stdout = std::io::stdout();
    let size = terminal_size_of(&stdout).map(|(Width(columns), Height(rows))| (columns.into(), rows.into()));
    let (columns, rows) = size.unwrap_or((DEFAULT_COLUMNS, DEFAULT_ROWS));
    let screen = Screen { columns, rows: (stdout.is_terminal() && !all).then_some(rows) };
    match console::write_styled(stdout, &summary::render(&overview, screen)) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(Failure::local(format!("cannot print: {error}"))),
        _ => Ok(()),
    }
}
