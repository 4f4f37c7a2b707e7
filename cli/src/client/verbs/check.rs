//! `check`: whether the cluster is as it should be, or with --pre this host; if not, why and what to do.

use crate::client::Global;
use crate::client::check::host::Roles;
use crate::client::check::{Section, ask, cluster, count, host, look, nodes, overlaps, text};
use crate::client::failure::Failure;
use crate::client::findings::{Level, TextOrJson};
use crate::client::output::print;
use crate::server;
use clap::{Args, ValueEnum};
use fairlead_proto::v1::{DataplaneRequest, StatusResponse};
use fairlead_server::machine::ranges::Cidrs;
use serde_json::{Value, json};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

/// Time that nodes get to serve the newest revision: what was written just now is no lag.
const PATIENCE: Duration = Duration::from_secs(3);

/// What a host is to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Role {
    /// A member of the cluster
    Server,
    /// A node
    Agent,
}

/// Flags of `check`.
#[derive(Args, Debug)]
pub struct CheckArgs {
    /// Check this host before anything of Fairlead runs here; no cluster is needed
    #[arg(long)]
    pre: bool,
    /// With --pre: what the host is to be [default: both]
    #[arg(long, value_enum, requires = "pre")]
    role: Option<Role>,
    /// With --pre: where a server would store [default: /var/lib/fairlead/server]
    #[arg(long, requires = "pre")]
    data_dir: Option<PathBuf>,
    /// With --pre: the Service range to compare with this host's networks [default: the cluster's, else the one that a server
    /// here is configured with, else 10.96.0.0/12]
    #[arg(long, requires = "pre", value_name = "CIDR[,CIDR]")]
    service_cidr: Option<Cidrs>,
    /// text or json
    #[arg(short, long, value_enum, default_value = "text")]
    output: TextOrJson,
}

/// Runs it.
///
/// # Errors
/// Something is wrong (exit code 1), or nothing could be checked (2).
pub async fn run(global: &Global, args: &CheckArgs) -> Result<(), Failure> {
    let looked =
        if args.pre { this_host(global, args).await.map(|it| (it, Vec::new())) } else { the_cluster(global).await };
    let (sections, nodes) = looked.map_err(|failure| Failure::NotRun(Box::new(failure)))?;
    let ok = count(&sections, Level::Wrong) == 0;
    print(&args.output.choose(|| text(&sections), || to_json(&sections, nodes))?)?;
    if ok { Ok(()) } else { Err(Failure::Silent) }
}

fn to_json(sections: &[Section], nodes: Vec<Value>) -> Value {
    json!({
        "ok": count(sections, Level::Wrong) == 0,
        "warnings": count(sections, Level::Warn),
        "sections": sections.iter().map(Section::to_json).collect::<Vec<_>>(),
        "nodes": nodes,
    })
}

async fn this_host(global: &Global, args: &CheckArgs) -> Result<Vec<Section>, Failure> {
    // A server is asked only if one was named.
    let asked = if global.server.is_empty() && global.config.is_none() {
        Err("none was named (--server, --config)".to_owned())
    } else {
        match global.session() {
            Ok(session) => ask::status_and_skews(&session.servers).await,
            Err(failure) => Err(failure.text()),
        }
    };
    let roles = Roles { server: args.role != Some(Role::Agent), agent: args.role != Some(Role::Server) };
    let folder = args.data_dir.clone().unwrap_or_else(|| "/var/lib/fairlead/server".into());
    let status = asked.as_ref().ok().map(|(status, _)| status);
    let (ranges, origin) = service_range(args, status)?;
    let members = status.iter().flat_map(|status| &status.members).map(|member| &member.grpc_address);
    let servers: Vec<IpAddr> =
        members.chain(&global.server).filter_map(|text| Some(text.parse::<SocketAddr>().ok()?.ip())).collect();
    let looked = tokio::task::spawn_blocking(move || {
        let mut sections = host::judge(&look::look(roles, &folder, asked.map(|(_, skews)| skews)));
        let found = fairlead_agent::host::find_overlaps(&ranges.iter().collect::<Vec<_>>(), &servers);
        sections.push(overlaps::judge(ranges, origin, &found.map_err(|error| error.to_string())));
        sections
    });
    looked.await.map_err(|error| Failure::local(error.to_string()))
}

/// Returns the Service range that `--pre` checks, and where it came from.
fn service_range(args: &CheckArgs, status: Option<&StatusResponse>) -> Result<(Cidrs, &'static str), Failure> {
    let of_cluster = status.and_then(|status| status.service_cidr.parse().ok());
    let (ranges, origin) = match (args.service_cidr, of_cluster) {
        (Some(given), _) => (Some(given), "from --service-cidr"),
        (None, Some(of_cluster)) => return Ok((of_cluster, "the cluster's")),
        (None, None) => match server::configured_service_cidr() {
            Ok(Some(configured)) => (Some(configured), "from this host's server settings"),
            Ok(None) => (None, "the default"),
            Err(_) => (None, "the default; this host's server settings are unreadable or invalid"),
        },
    };
    Ok((server::service_cidr(ranges).map_err(|error| Failure::local(error.to_string()))?, origin))
}

async fn the_cluster(global: &Global) -> Result<(Vec<Section>, Vec<Value>), Failure> {
    let session = global.session()?;
    let servers = &session.servers;
    let before = servers.status().await?;
    let revision = before.revision;
    let mut sections = cluster::judge(&ask::cluster(global, servers, before).await?);
    // Without a leader nobody can say that; what is known is said below.
    let _ = servers.wait_programmed(revision, PATIENCE).await;
    let request = DataplaneRequest { diff: true, ..DataplaneRequest::default() };
    let kernels = servers.dataplane(request).await?.nodes;
    let checked = nodes::judge(&servers.status().await?, revision, &kernels);
    sections.extend(nodes::sections(&checked));
    Ok((sections, nodes::to_json(&checked)))
}
