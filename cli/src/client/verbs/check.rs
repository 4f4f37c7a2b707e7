//! The `check` command: checks the cluster, or this host with `--pre`, and reports each problem with a suggested fix.

use crate::client::connect::ServerPool;
use crate::client::diagnosis::check::endpoints::{Backends, BackendsByService};
use crate::client::diagnosis::check::host::Roles;
use crate::client::diagnosis::check::node_facts::{self, PROGRAMMED_TIMEOUT};
use crate::client::diagnosis::check::{
    Section, addresses, cluster, cluster_facts, compact, count_findings, drains, endpoints, explanations, host,
    host_facts, nodes, overlaps, render_sections, service_facts, tolerate_service_faults, topic, versions,
};
use crate::client::diagnosis::findings::{Finding, Level, TextOrJson};
use crate::client::diagnosis::paths::service_path;
use crate::client::diagnosis::{app_label, policy, workloads};
use crate::client::failure::Failure;
use crate::client::installation;
use crate::client::installation::preflight::{self, Preview};
use crate::client::local::{self, LocalNode};
use crate::client::output::print;
use crate::client::overview;
use crate::options::GlobalOptions;
use crate::options::service_cidr::{configured_service_cidr, service_cidr};
use clap::builder::FalseyValueParser;
use clap::{Args, ValueEnum};
use fairlead_proto::model::workload::internal::is_failure;
use fairlead_proto::v1::{InactiveState, InactiveWorkload, Service, StatusResponse};
use fairlead_server::machine::ranges::Cidrs;
use fairlead_server::machine::version::POLICY_VERSION;
use serde_json::{Value, json};
use std::io::IsTerminal as _;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

/// The role that `--pre` checks a host for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum HostRole {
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
    role: Option<HostRole>,
    /// With --pre, the server data directory to check [default: /var/lib/fairlead/server]
    #[arg(long, requires = "pre")]
    data_dir: Option<PathBuf>,
    /// With --pre, the Service range to check for overlaps with this host's networks [default: the cluster's range,
    /// else the one in this host's server settings, else 10.96.0.0/12]
    #[arg(long, requires = "pre", value_name = "CIDR[,CIDR]")]
    service_cidr: Option<Cidrs>,
    /// Only warn about faults of single Services, such as backends that are not ready or an address in conflict
    #[arg(long, env = "FAIRLEAD_TOLERATE_SERVICE_FAULTS", value_parser = FalseyValueParser::new())]
    tolerate_service_faults: bool,
    /// On a terminal, print every check and not only the problems; any other output always has all
    #[arg(long)]
    all: bool,
    /// Explain a topic that a finding has named, and check nothing
    #[arg(long, value_name = "TOPIC", conflicts_with_all = ["pre", "all"])]
    explain: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value = "text")]
    output: TextOrJson,
}

/// Runs `check`.
///
/// # Errors
/// Returns [`Failure::Silent`] (exit code 1) if a check fails, and [`Failure::NotRun`] (exit code 2) if the checks
/// could not run.
pub async fn run(global: &GlobalOptions, args: &CheckArgs) -> Result<(), Failure> {
    if let Some(name) = &args.explain {
        return print(&explanations::explain(name).map_err(Failure::local)?);
    }
    let is_compact = std::io::stdout().is_terminal() && !args.all && args.output == TextOrJson::Text;
    let result = if args.pre {
        check_host(global, args).await.map(|host_sections| (host_sections, Vec::new()))
    } else if let Some(node) = LocalNode::open(global) {
        Ok((local::check::sections(&node).await, Vec::new()))
    } else {
        check_cluster(global, is_compact).await
    };
    let (mut sections, nodes) = result.map_err(|failure| Failure::NotRun(Box::new(failure)))?;
    if args.tolerate_service_faults {
        tolerate_service_faults(&mut sections);
    }
    let ok = count_findings(&sections, Level::Wrong) == 0;
    let render = if is_compact { compact::render } else { render_sections };
    print(&args.output.render_with(|| render(&sections), || to_json(&sections, nodes))?)?;
    if ok { Ok(()) } else { Err(Failure::Silent) }
}

async fn check_policies(servers: &ServerPool) -> Option<Section> {
    let findings = match servers.policy_status().await {
        Ok(status) => policy::evaluate_status(&status),
        Err(failure) => {
            let text = format!("NetworkPolicies were not examined: {}", failure.text_without_prefix());
            vec![Finding::unexamined(text, "fairlead policy status").with_topic(topic::NETWORK_POLICIES)]
        }
    };
    (!findings.is_empty()).then(|| Section::new("network policies", findings))
}

/// Returns the sections on workloads and on endpoints. A Service whose copies have failed is only in the first.
async fn check_backends(
    servers: &ServerPool,
    services: &[Service],
    backends: &Result<BackendsByService, String>,
) -> Vec<Section> {
    let inactive = servers.inactive_workloads("").await.map_err(|failure| failure.text());
    let is_unserved = |service: &Service| backends.as_ref().is_ok_and(|all| !endpoints::is_served(service, all));
    let has_copy = |service: &Service, is_wanted: fn(&InactiveWorkload) -> bool| {
        let all = inactive.iter().flat_map(|inactive| &inactive.workloads);
        workloads::selected_by(service, all).into_iter().any(is_wanted)
    };
    let (failed, others): (Vec<Service>, Vec<Service>) =
        services.iter().cloned().partition(|service| is_unserved(service) && has_copy(service, is_failure));
    // A copy that is stopped has no pod, but it is a backend all the same.
    let is_stopped = |copy: &InactiveWorkload| copy.state() == InactiveState::Stopped;
    let stopped = others.iter().filter(|service| is_unserved(service) && has_copy(service, is_stopped));
    let backends = backends.clone().map(|mut all| {
        all.extend(stopped.map(|service| (service_path(service), Backends::Unready)));
        all
    });
    workloads::section(&inactive, failed.iter()).into_iter().chain(endpoints::evaluate(&others, &backends)).collect()
}

/// Returns the Services that have a ready endpoint but are degraded, as `status` judges them.
async fn degraded_services(servers: &ServerPool, status: &StatusResponse) -> Option<Section> {
    let to_finding = |problem: overview::Problem| {
        Finding::problem(problem.text, problem.next.unwrap_or_default()).with_topic(topic::ENDPOINTS)
    };
    let findings: Vec<Finding> = overview::find_degraded(servers, status).await.into_iter().map(to_finding).collect();
    (!findings.is_empty()).then(|| Section::new("copies", findings))
}

fn to_json(sections: &[Section], nodes: Vec<Value>) -> Value {
    json!({
        "ok": count_findings(sections, Level::Wrong) == 0,
        "warnings": count_findings(sections, Level::Warn),
        "sections": sections.iter().map(Section::to_json).collect::<Vec<_>>(),
        "nodes": nodes,
    })
}

async fn check_host(global: &GlobalOptions, args: &CheckArgs) -> Result<Vec<Section>, Failure> {
    // Contact a server only if the user specified one.
    let server_result = if global.server.is_empty() && global.config.is_none() {
        Err("no server was specified with --server or --config".to_owned())
    } else {
        match global.session() {
            Ok(session) => cluster_facts::status_and_skews(&session.servers).await,
            Err(failure) => Err(failure.text()),
        }
    };
    let roles = Roles { server: args.role != Some(HostRole::Agent), agent: args.role != Some(HostRole::Server) };
    let data_dir = args.data_dir.clone().unwrap_or_else(|| "/var/lib/fairlead/server".into());
    let status = server_result.as_ref().ok().map(|(status, _)| status);
    // With a data directory of its own, the server is not one that `init` or `join` sets up.
    let preview = (roles.server && args.data_dir.is_none()).then(preflight::preview).flatten();
    let (ranges, origin) = service_range(args, status, preview.as_ref())?;
    let members = status.iter().flat_map(|status| &status.members).map(|member| &member.grpc_address);
    let servers: Vec<IpAddr> =
        members.chain(&global.server).filter_map(|text| Some(text.parse::<SocketAddr>().ok()?.ip())).collect();
    let task = tokio::task::spawn_blocking(move || {
        let mut sections =
            host::evaluate(&host_facts::collect(roles, &data_dir, server_result.map(|(_, skews)| skews)));
        if let Some(preview) = preview {
            apply_preview(&mut sections, preview);
        }
        let overlapping = fairlead_agent::host::find_overlaps(&ranges.iter().collect::<Vec<_>>(), &servers);
        sections.push(overlaps::evaluate(ranges, origin, &overlapping.map_err(|error| error.to_string())));
        sections
    });
    task.await.map_err(|error| Failure::local(error.to_string()))
}

/// Judges the host as `init` and `join` do, which choose their ports, and whose units set the limits.
fn apply_preview(sections: &mut Vec<Section>, preview: Preview) {
    let Preview { address, dns_port, mut findings, .. } = preview;
    if !findings.iter().any(|finding| finding.topic == topic::PORTS) {
        let dns = SocketAddr::new(address, dns_port);
        findings.insert(0, Finding::ok(format!("the server's ports are free; it would answer DNS queries on {dns}")));
    }
    for section in sections.iter_mut() {
        section.findings.retain(|finding| finding.topic != topic::FILES);
        if section.name == "ports" {
            section.findings = std::mem::take(&mut findings);
        }
    }
    sections.retain(|section| !section.findings.is_empty());
}

/// Returns the Service range that `--pre` checks, and where it came from.
fn service_range(
    args: &CheckArgs,
    status: Option<&StatusResponse>,
    preview: Option<&Preview>,
) -> Result<(Cidrs, &'static str), Failure> {
    let cluster_ranges = status.and_then(|status| status.service_cidr.parse().ok());
    let (ranges, origin) = match (args.service_cidr, cluster_ranges) {
        (Some(from_flag), _) => (Some(from_flag), "from --service-cidr"),
        (None, Some(cluster_ranges)) => return Ok((cluster_ranges, "the cluster's")),
        (None, None) => match configured_service_cidr() {
            Ok(Some(configured)) => (Some(configured), "from this host's server settings"),
            Ok(None) => (preview.and_then(|preview| preview.service_cidr), "the default"),
            Err(_) => (None, "the default; this host's server settings are unreadable or invalid"),
        },
    };
    Ok((service_cidr(ranges).map_err(|error| Failure::local(error.to_string()))?, origin))
}

async fn check_cluster(global: &GlobalOptions, is_compact: bool) -> Result<(Vec<Section>, Vec<Value>), Failure> {
    let servers = global.session()?.servers;
    let initial_status = servers.status_from_majority().await?;
    // Without a quorum, the compact report shows only the members, and the other checks would wait for their timeouts.
    if is_compact && !ServerPool::reaches_majority(&initial_status) {
        let sections = check_own_address(global).into_iter().chain(cluster::evaluate_status(&initial_status, &[]));
        return Ok((sections.collect(), Vec::new()));
    }
    let (revision, initial_nodes) = (initial_status.revision, initial_status.nodes.clone());
    let mut sections = cluster::evaluate(&cluster_facts::collect(global, &servers, initial_status).await?);
    // The checks must also run without a quorum.
    let servers = servers.with_stale_reads();
    service_facts::wait_for_addresses(&servers).await;
    let listed = service_facts::list_services(&servers).await;
    let services = listed.as_deref().unwrap_or_default();
    // The test connections need the rules of the Services as they were just listed.
    let listed_revision = services.iter().filter_map(|service| Some(service.metadata.as_ref()?.revision)).max();
    // Ignore a timeout or a missing leader: the node checks below report any remaining lag.
    let _ = servers.wait_programmed(revision.max(listed_revision.unwrap_or(0)), PROGRAMMED_TIMEOUT).await;
    let backends = async { service_facts::collect_backends(&servers, listed.as_ref()?).await };
    let (inspection, tests, backends, exposure) = tokio::join!(
        node_facts::inspect(&servers, true),
        node_facts::test_paths(&servers, None),
        backends,
        node_facts::check_exposure(&servers, services, &initial_nodes)
    );
    let ((dataplanes, expected), status) = (inspection?, servers.status().await?);
    let outdated = versions::evaluate(&status, installation::installed_version(&status));
    sections.extend(outdated.map(|finding| Section::new("versions", vec![finding])));
    sections.extend(check_backends(&servers, services, &backends).await);
    sections.extend(degraded_services(&servers, &status).await);
    sections.extend(app_label::section(service_facts::find_left_out(&servers, services).await));
    sections.extend(addresses::evaluate(services.iter()));
    sections.extend(exposure);
    let traffic = tests.evaluate_cluster(&services.iter().collect::<Vec<_>>(), &status.nodes);
    sections.extend((!traffic.is_empty()).then(|| Section::new("traffic", traffic)));
    let outside = crate::client::diagnosis::check::conditions::check_pod_network(&status.nodes);
    sections.extend(outside.map(|finding| Section::new("pod network", vec![finding])));
    // That request would wait for a quorum until its timeout.
    if status.machine_version >= POLICY_VERSION && ServerPool::reaches_majority(&status) {
        sections.extend(check_policies(&servers).await);
    }
    let mut node_results = nodes::evaluate(&status, revision, &dataplanes);
    nodes::note_responding_hosts(&mut node_results, &node_facts::responding_hosts(&servers, &status.nodes).await);
    let (node_objects, now_s) = (node_facts::list_nodes(&servers).await, jiff::Timestamp::now().as_second());
    nodes::add_drains(&mut node_results, &node_objects, now_s);
    nodes::add_resolution(&mut node_results, expected.as_ref(), &dataplanes);
    nodes::add_path_failures(&mut node_results, &tests);
    sections.extend(nodes::sections(&node_results));
    for (name, _) in node_objects.iter().filter(|(_, node)| drains::is_in_maintenance(node, now_s)) {
        drains::excuse(&mut sections, name);
    }
    sections.splice(0..0, check_own_address(global));
    Ok((sections, nodes::to_json(&node_results)))
}

/// Fails if this host has lost the address of its server.
fn check_own_address(global: &GlobalOptions) -> Option<Section> {
    let advice = installation::moved_server_advice().filter(|_| global.config.is_none())?;
    let finding = Finding::wrong("this host's server cannot run", advice).with_topic(topic::MEMBERS);
    Some(Section::new("this host", vec![finding]))
}
