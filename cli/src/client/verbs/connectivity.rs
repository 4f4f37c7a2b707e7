//! The `connectivity test` command: has each node's agent connect to each Service and prints the results.

use crate::client::Session;
use crate::client::connectivity_matrix::{Matrix, NodeResults, render_matrix, to_json, to_junit, total_counts};
use crate::client::diagnosis::findings::TextOrJson;
use crate::client::failure::Failure;
use crate::client::fetch::{DEFAULT_CHUNK_SIZE, Filter};
use crate::client::kinds::Resource;
use crate::client::output::print;
use crate::client::scope::reject_empty;
use crate::options::GlobalOptions;
use clap::{Args, Subcommand};
use fairlead_proto::model::Key;
use fairlead_proto::v1::{DataplaneAnswer, DataplaneRequest, Kind, NodeDataplane, ReachQuery, StatusResponse};
use std::path::PathBuf;
use std::time::Duration;

/// Maximum number of Services per query, because an agent has only a few seconds to respond.
const SERVICES_PER_QUERY: usize = 8;
/// How long nodes get to program the latest revision before the test starts.
const PROGRAMMED_TIMEOUT: Duration = Duration::from_secs(5);

/// Subcommands of `connectivity`.
#[derive(Debug, Subcommand)]
pub enum ConnectivityVerb {
    /// Test every Service from every node: ClusterIPs, external IPs and NodePorts over TCP and UDP, hairpin traffic,
    /// session affinity, DNS, and rejection of traffic that has no endpoint; exits with 1 if a test fails and 2 if the
    /// tests cannot run
    Test(TestArgs),
}

/// Flags of `connectivity test`.
#[derive(Args, Debug)]
pub struct TestArgs {
    /// Services to test, as NAME or NAMESPACE/NAME [default: all in the namespace given with -n, else all in the
    /// cluster]
    service: Vec<String>,
    /// Test only from this node; can be repeated
    #[arg(long)]
    node: Vec<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value = "text")]
    output: TextOrJson,
    /// Also write a JUnit XML report to this file
    #[arg(long, value_name = "FILE")]
    junit: Option<PathBuf>,
}

/// Runs `connectivity test`.
///
/// # Errors
/// Fails with exit code 1 if a test fails or the JUnit report cannot be written, and with [`Failure::NotRun`] (exit
/// code 2) if the tests could not run.
pub async fn run(global: &GlobalOptions, verb: ConnectivityVerb) -> Result<(), Failure> {
    let ConnectivityVerb::Test(args) = verb;
    let matrix = run_tests(global, &args).await.map_err(|failure| Failure::NotRun(Box::new(failure)))?;
    if let Some(file) = &args.junit {
        let written = std::fs::write(file, to_junit(&matrix));
        written.map_err(|error| Failure::local(format!("failed to write {}: {error}", file.display())))?;
    }
    print(&args.output.render_with(|| render_matrix(&matrix), || to_json(&matrix))?)?;
    if total_counts(&matrix).failed == 0 { Ok(()) } else { Err(Failure::Silent) }
}

async fn run_tests(global: &GlobalOptions, args: &TestArgs) -> Result<Matrix, Failure> {
    reject_empty("--namespace", global.namespace.as_deref().filter(|_| args.service.is_empty()))?;
    args.node.iter().try_for_each(|node| reject_empty("--node", Some(node)))?;
    let session = global.session()?;
    let services = select_services(&session, &args.service).await?;
    let status = session.servers.status().await?;
    let mut matrix = select_nodes(&status, &args.node)?;
    // Give nodes time to program recent writes. The test runs even if some still lag.
    let _ = session.servers.wait_programmed(status.revision, PROGRAMMED_TIMEOUT).await;
    let live = status.nodes.iter().filter(|node| node.live && !node.server.is_empty());
    let query = ReachQuery {
        services: Vec::new(),
        nodes: live.map(|node| node.name.clone()).collect(),
        dns: status
            .members
            .iter()
            .map(|member| member.dns_address.clone())
            .filter(|address| !address.is_empty())
            .collect(),
        domain: status.cluster_domain.clone(),
        // Filled in by the server.
        headless: Vec::new(),
    };
    let target_nodes: Vec<String> = if args.node.is_empty() { vec![String::new()] } else { args.node.clone() };
    for batch in services.chunks(SERVICES_PER_QUERY) {
        for node in &target_nodes {
            let reach = Some(ReachQuery { services: batch.to_vec(), ..query.clone() });
            let request = DataplaneRequest { node: node.clone(), reach, ..DataplaneRequest::default() };
            let responses = session.servers.dataplane(request).await?.nodes;
            let expected = matrix.keys().filter(|name| node.is_empty() || *name == node).cloned().collect::<Vec<_>>();
            for name in expected {
                let response = responses.iter().find(|entry| entry.node == name);
                record_response(matrix.entry(name).or_default(), response);
            }
        }
    }
    Ok(matrix)
}

/// Returns the Services to test as `namespace/name`, after checking that the named ones exist.
async fn select_services(session: &Session, requested: &[String]) -> Result<Vec<String>, Failure> {
    let mut services = Vec::new();
    for path in requested {
        let (namespace, name) = path.split_once('/').unwrap_or((session.namespace.as_str(), path));
        session.get_object(&Key::new(Kind::Service, namespace, name)).await?;
        services.push(format!("{namespace}/{name}"));
    }
    if requested.is_empty() {
        let namespace = if session.namespace_given { session.namespace.clone() } else { String::new() };
        let filter = Filter { namespace, chunk_size: DEFAULT_CHUNK_SIZE, ..Filter::default() };
        let objects = session.list_stored(Resource::from_kind(Kind::Service), &filter).await?;
        services.extend(
            objects.iter().map(|service| format!("{}/{}", service.metadata().namespace, service.metadata().name)),
        );
    }
    if services.is_empty() {
        return Err(Failure::local("no Services found to test"));
    }
    Ok(services)
}

/// Returns an empty result matrix for the nodes to test from. Nodes whose lease has expired are skipped unless
/// `requested` names them.
fn select_nodes(status: &StatusResponse, requested: &[String]) -> Result<Matrix, Failure> {
    if let Some(unknown) = requested.iter().find(|name| status.nodes.iter().all(|node| node.name != **name)) {
        return Err(Failure::local(format!("node {unknown:?} not found")));
    }
    let selected = status.nodes.iter().filter(|node| match requested {
        [] => node.live,
        names => names.contains(&node.name),
    });
    let matrix: Matrix = selected.map(|node| (node.name.clone(), NodeResults::default())).collect();
    if matrix.is_empty() {
        return Err(Failure::local("no node has a live agent; run `fairlead agent --server HOST:7400` on each node"));
    }
    Ok(matrix)
}

/// Adds a node's response to its results. Each distinct problem is recorded once.
fn record_response(node_results: &mut NodeResults, response: Option<&NodeDataplane>) {
    let problem = match response.map(|node| node.answer.as_ref()) {
        None => Some("the agent is not connected to any server".to_owned()),
        Some(None) => Some("the agent did not respond in time".to_owned()),
        Some(Some(DataplaneAnswer { reach: Some(reach), .. })) => {
            node_results.results.extend(reach.results.iter().cloned());
            let message = format!("{} tests were skipped; test fewer Services at a time", reach.left_out);
            (reach.left_out > 0).then_some(message)
        }
        Some(Some(DataplaneAnswer { error, .. })) if !error.is_empty() => Some(error.clone()),
        Some(Some(_)) => Some("the agent is too old to run connectivity tests; upgrade it".to_owned()),
    };
    let new_problem = problem.filter(|problem| !node_results.problems.contains(problem));
    node_results.problems.extend(new_problem);
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{NodeProgress, ReachAnswer, ReachResult};

    #[test]
    fn skips_expired_nodes_unless_named() {
        let node = |name: &str, live| NodeProgress { name: name.into(), live, ..NodeProgress::default() };
        let status = StatusResponse { nodes: vec![node("n1", true), node("n2", false)], ..StatusResponse::default() };
        let names = |requested: &[&str]| {
            let requested: Vec<String> = requested.iter().map(|name| (*name).to_owned()).collect();
            select_nodes(&status, &requested).map(|matrix| matrix.into_keys().collect::<Vec<_>>())
        };
        assert_eq!(names(&[]).unwrap(), ["n1"]);
        assert_eq!(names(&["n2"]).unwrap(), ["n2"]);
        assert!(names(&["n3"]).unwrap_err().text().contains("node \"n3\" not found"));
        assert!(select_nodes(&StatusResponse::default(), &[]).is_err());
    }

    #[test]
    fn records_results_and_deduplicates_problems() {
        let mut node_results = NodeResults::default();
        let answer = |answer: DataplaneAnswer| NodeDataplane { node: "n1".into(), answer: Some(answer) };
        let results = vec![ReachResult::default(); 2];
        let reach = Some(ReachAnswer { results, left_out: 3 });
        record_response(&mut node_results, Some(&answer(DataplaneAnswer { reach, ..DataplaneAnswer::default() })));
        assert_eq!((node_results.results.len(), node_results.problems.len()), (2, 1));
        for _ in 0..2 {
            record_response(&mut node_results, None);
            record_response(&mut node_results, Some(&NodeDataplane { node: "n1".into(), answer: None }));
            record_response(
                &mut node_results,
                Some(&answer(DataplaneAnswer { error: "dry-run".into(), ..DataplaneAnswer::default() })),
            );
            record_response(&mut node_results, Some(&answer(DataplaneAnswer::default())));
        }
        assert_eq!(node_results.problems.len(), 5, "{:?}", node_results.problems);
        assert!(node_results.problems.contains(&"dry-run".to_owned()) && node_results.problems[4].contains("too old"));
    }
}
