//! The `top` command: shows the new connections to Services, as the nodes count them.

mod keyboard;
mod render;
mod unserved;

use crate::client::Session;
use crate::client::connect::ServerPool;
use crate::client::diagnosis::findings::TextOrJson;
use crate::client::failure::Failure;
use crate::client::kinds::Resource;
use crate::client::local::LocalNode;
use crate::client::local::connection::NodeConnection;
use crate::client::output::print;
use crate::options::{GlobalOptions, duration};
use clap::Args;
use fairlead_proto::model::traffic::{DEFAULT_WINDOW_SECONDS, MAX_WINDOW_SECONDS};
use fairlead_proto::v1::{GetTrafficRequest, TrafficReport};
use render::Screen;
use std::io::{IsTerminal as _, Write as _};
use std::time::Duration;
use terminal_size::{Height, Width, terminal_size};
use unserved::Unserved;

/// The pause between two updates.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Moves a terminal's cursor to the top, and clears the screen.
const CLEAR_SCREEN: &[u8] = b"\x1b[H\x1b[J";
/// The empty line after the tables, and the one with the cursor.
const TRAILING_LINES: usize = 2;
/// The words that kubectl accepts for the kind.
const SERVICE_WORDS: [&str; 3] = ["service", "services", "svc"];

/// Flags of `top`.
#[derive(Args, Debug)]
pub struct TopArgs {
    /// The word "service"; without it and a name, all Services are shown
    kind: Option<String>,
    /// Show this Service's endpoints and callers; NAME or NAMESPACE/NAME
    name: Option<String>,
    /// Print the figures once, and exit
    #[arg(long)]
    once: bool,
    /// How far the figures reach back, from 1s to 1m [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = parse_window)]
    window: Option<u32>,
    /// The most rows of each table, or fewer to fit the terminal; 0 shows all. JSON always has all
    #[arg(long, default_value_t = 20)]
    limit: usize,
    /// Show all namespaces that you may read, even with --namespace. This is the default without it
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value = "text")]
    output: TextOrJson,
}

/// Runs `top`.
///
/// # Errors
/// Fails if the arguments are invalid, or if the first request fails. Later requests are repeated while no server
/// responds.
pub async fn run(global: &GlobalOptions, args: &TopArgs) -> Result<(), Failure> {
    let service = parse_service(args.kind.as_deref(), args.name.as_deref())?;
    let source = match LocalNode::open(global) {
        Some(node) => Source::OwnNode(node.connect(global.request_timeout)?),
        None => Source::Cluster(global.session()?),
    };
    let (Source::Cluster(session) | Source::OwnNode(NodeConnection { session, .. })) = &source;
    let is_one_namespace = !args.all_namespaces && global.namespace.as_deref().is_some_and(|name| !name.is_empty());
    let (namespace, service) = match service {
        Some(path) => path.split_once('/').unwrap_or((&session.namespace, path)),
        None if is_one_namespace => (session.namespace.as_str(), ""),
        None => ("", ""),
    };
    if is_one_namespace && namespace != session.namespace {
        let flag = &session.namespace;
        return Err(Failure::local(format!("the Service is in namespace {namespace:?}, but --namespace is {flag:?}")));
    }
    let request = GetTrafficRequest {
        namespace: namespace.to_owned(),
        service: service.to_owned(),
        window_seconds: args.window.unwrap_or(DEFAULT_WINDOW_SECONDS),
    };

    tokio::select! {
        result = keep_showing(args, &request, &source) => result,
        Some(()) = keyboard::wait_for_quit(), if is_live_screen(args) => Ok(()),
    }
}

/// Whose connections are shown.
enum Source {
    Cluster(Session),
    /// This host is a node without a user's credentials.
    OwnNode(NodeConnection),
}

impl Source {
    /// Returns the line that precedes the figures, if they are not those of the whole cluster.
    fn heading(&self) -> String {
        match self {
            Self::Cluster(_) => String::new(),
            Self::OwnNode(node) => format!("Only what {} sends or forwards; a server shows all nodes.\n", node.name),
        }
    }
}

/// Asks for the figures. A server that is cut off from the others misses nodes, so another one is asked then.
async fn fetch(source: &Source, request: &GetTrafficRequest) -> Result<TrafficReport, Failure> {
    let servers = match source {
        Source::Cluster(session) => &session.servers,
        Source::OwnNode(node) => return node.traffic(request.clone()).await,
    };
    let mut report = servers.traffic(request.clone()).await?;
    if report.uncounted_nodes.is_empty() {
        return Ok(report);
    }
    let Ok(status) = servers.status_from_majority().await else { return Ok(report) };
    if !ServerPool::reaches_majority(&status) {
        for node in &mut report.uncounted_nodes {
            "the server that was asked has no quorum; see `fairlead status`".clone_into(&mut node.reason);
        }
    } else if status.members.iter().any(|member| !member.error.is_empty()) {
        report = servers.traffic(request.clone()).await?;
    }
    Ok(report)
}

async fn keep_showing(args: &TopArgs, request: &GetTrafficRequest, source: &Source) -> Result<(), Failure> {
    let heading = source.heading();
    let mut unserved = Unserved::default();
    let (report, ()) = tokio::join!(fetch(source, request), unserved.refresh(source, request));
    show(args, &heading, request, &report?, &unserved)?;
    if args.once {
        return Ok(());
    }
    loop {
        tokio::time::sleep(REFRESH_INTERVAL).await;
        let (report, ()) = tokio::join!(fetch(source, request), unserved.refresh(source, request));
        match report {
            Ok(report) => show(args, &heading, request, &report, &unserved)?,
            Err(failure @ Failure::Connection(_)) => {
                // Old figures must not stay on the screen as if they were current.
                clear_screen(args);
                eprintln!("Warning: {}; trying again", failure.text_without_prefix());
            }
            Err(failure) => return Err(failure),
        }
    }
}

fn show(
    args: &TopArgs,
    heading: &str,
    request: &GetTrafficRequest,
    report: &TrafficReport,
    unserved: &Unserved,
) -> Result<(), Failure> {
    let limit = if args.limit == 0 { usize::MAX } else { args.limit };
    let footer = unserved.render();
    let other_lines = TRAILING_LINES + heading.lines().count() + footer.lines().count();
    let tables = || match terminal_size() {
        // The first rows matter most, and they are the ones that would scroll away.
        Some((Width(columns), Height(lines))) if is_live_screen(args) && args.limit > 0 => {
            let screen = Screen { columns: columns.into(), lines: usize::from(lines).saturating_sub(other_lines) };
            render::text_within(request, report, args.limit, screen)
        }
        Some((Width(columns), _)) if std::io::stdout().is_terminal() => {
            render::text(request, report, limit, columns.into())
        }
        _ => render::text(request, report, limit, usize::MAX),
    };
    let json = || {
        let mut value = render::json(request, report);
        value["servicesWithoutEndpoints"] = unserved.to_json();
        value
    };
    let mut text = args.output.render_with(|| format!("{heading}{}{footer}", tables()), json)?;
    if !args.once && args.output == TextOrJson::Text {
        text.push('\n');
    }
    clear_screen(args);
    print(&text)
}

/// Returns whether each update replaces the previous one. Any other output is appended.
fn is_live_screen(args: &TopArgs) -> bool {
    !args.once && args.output == TextOrJson::Text && std::io::stdout().is_terminal()
}

fn clear_screen(args: &TopArgs) {
    if is_live_screen(args) {
        let mut stdout = std::io::stdout();
        // The next write reports a terminal that has gone.
        let _ = stdout.write_all(CLEAR_SCREEN).and_then(|()| stdout.flush());
    }
}

/// Returns the Service that the arguments name, as `NAME` or `NAMESPACE/NAME`.
fn parse_service<'a>(kind: Option<&'a str>, name: Option<&'a str>) -> Result<Option<&'a str>, Failure> {
    let Some(first) = kind else { return Ok(None) };
    let (kind, name) = match (first.split_once('/'), name) {
        (Some((kind, name)), None) => (kind, Some(name)),
        _ => (first, name),
    };
    if !SERVICE_WORDS.contains(&kind) {
        let is_kind = name.is_some() || Resource::parse(kind).is_ok();
        return Err(Failure::local(if is_kind {
            format!("`top` shows only Services, not {kind:?}; run `fairlead top`, or `fairlead top service NAME`")
        } else {
            format!("to see the Service {first:?}, run `fairlead top service {first}`")
        }));
    }
    if let Some(name) = name.filter(|name| name.split('/').any(str::is_empty)) {
        return Err(Failure::local(format!("{name:?} names no Service; use NAME or NAMESPACE/NAME")));
    }
    Ok(name)
}

fn parse_window(text: &str) -> Result<u32, String> {
    let seconds = u32::try_from(duration::parse(text)?.as_secs()).unwrap_or(u32::MAX);
    if (1..=MAX_WINDOW_SECONDS).contains(&seconds) {
        return Ok(seconds);
    }
    Err(format!("must be from 1s to {MAX_WINDOW_SECONDS}s; use Prometheus for longer times"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_is_named_as_for_kubectl() {
        for (kind, name, expected) in [
            (None, None, Some(None)),
            (Some("services"), None, Some(None)),
            (Some("service"), Some("web"), Some(Some("web"))),
            (Some("svc/web"), None, Some(Some("web"))),
            (Some("svc"), Some("shop/web"), Some(Some("shop/web"))),
            (Some("pods"), None, None),
            (Some("web"), None, None),
            (Some("svc/"), None, None),
            (Some("svc"), Some("shop/"), None),
            (Some("svc/web"), Some("db"), None),
        ] {
            assert_eq!(parse_service(kind, name).ok(), expected, "{kind:?} {name:?}");
        }
    }

    #[test]
    fn window_has_limits() {
        assert_eq!(["500ms", "1s", "1m", "61s"].map(|text| parse_window(text).ok()), [None, Some(1), Some(60), None]);
    }
}
