//! The `check` command: checks the cluster, or this host with `--pre`, and reports each problem with a suggested fix.

use crate::client::check::host::Roles;
use crate::client::check::{Section, ask, cluster, count, host, host_facts, nodes, overlaps, text};
use crate::client::failure::Failure;
use crate::client::findings::{Level, TextOrJson};
use crate::client::output::print;
use crate::options::Global;
use crate::options::service_cidr::{configured_service_cidr, service_cidr};
use clap::{Args, ValueEnum};
use fairlead_proto::v1::{DataplaneRequest, StatusResponse};
use fairlead_server::machine::ranges::Cidrs;
use serde_json::{Value, json};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

/// How long nodes get to program the latest revision, so that a recent write is not reported as lag.
const PATIENCE: Duration = Duration::from_secs(3);

/// The role that `--pre` checks a host for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Role {
    /// Check the requirements for running a server
    Server,
    /// Check the requirements for running an agent
    Agent,
}

/// Flags of `check`.
#[derive(Args, Debug)]
pub struct CheckArgs {
    /// Check this host before starting Fairlead on it; needs no cluster
    #[arg(long)]
    pre: bool,
    /// With --pre, the role to check this host for [default: both]
    #[arg(long, value_enum, requires = "pre")]
    role: Option<Role>,
    /// With --pre, the server data directory to check [default: /var/lib/fairlead/server]
    #[arg(long, requires = "pre")]
    data_dir: Option<PathBuf>,
    /// With --pre, the Service range to check for overlaps with this host's networks [default: the cluster's range,
    /// else the one in this host's server settings, else 10.96.0.0/12]
    #[arg(long, requires = "pre", value_name = "CIDR[,CIDR]")]
    service_cidr: Option<Cidrs>,
    /// Output format
    #[arg(short, long, value_enum, default_value = "text")]
    output: TextOrJson,
}

/// Runs `check`.
///
/// # Errors
/// Returns [`Failure::Silent`] (exit code 1) if a check fails, and [`Failure::NotRun`] (exit code 2) if the checks
/// could not run.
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
    // Contact a server only if the user specified one.
    let asked = if global.server.is_empty() && global.config.is_none() {
        Err("no server was specified with --server or --config".to_owned())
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
        let mut sections = host::judge(&host_facts::look(roles, &folder, asked.map(|(_, skews)| skews)));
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
        (None, None) => match configured_service_cidr() {
            Ok(Some(configured)) => (Some(configured), "from this host's server settings"),
            Ok(None) => (None, "the default"),
            Err(_) => (None, "the default; this host's server settings are unreadable or invalid"),
        },
    };
    Ok((service_cidr(ranges).map_err(|error| Failure::local(error.to_string()))?, origin))
}

async fn the_cluster(global: &Global) -> Result<(Vec<Section>, Vec<Value>), Failure> {
    let session = global.session()?;
    let servers = &session.servers;
    let before = servers.status().await?;
    let revision = before.revision;
    let mut sections = cluster::judge(&ask::cluster(global, servers, before).await?);
    // Ignore a timeout or a missing leader: the node checks below report any remaining lag.
    let _ = servers.wait_programmed(revision, PATIENCE).await;
    let request = DataplaneRequest { diff: true, ..DataplaneRequest::default() };
    let kernels = servers.dataplane(request).await?.nodes;
    let checked = nodes::judge(&servers.status().await?, revision, &kernels);
    sections.extend(nodes::sections(&checked));
    Ok((sections, nodes::to_json(&checked)))
}
