//! The `connectivity test` command: has each node's agent connect to each Service and prints the results.

use crate::client::Session;
use crate::client::failure::Failure;
use crate::client::fetch::{CHUNK, Filter};
use crate::client::findings::TextOrJson;
use crate::client::kinds::Resource;
use crate::client::matrix::{Matrix, Tried, counts, junit, text, to_json};
use crate::client::output::print;
use crate::options::Global;
use clap::{Args, Subcommand};
use fairlead_proto::model::Key;
use fairlead_proto::v1::{DataplaneAnswer, DataplaneRequest, Kind, NodeDataplane, ReachQuery, StatusResponse};
use std::path::PathBuf;
use std::time::Duration;

/// Maximum number of Services per query, because an agent has only a few seconds to respond.
const BATCH: usize = 8;
/// How long nodes get to program the latest revision before the test starts.
const PATIENCE: Duration = Duration::from_secs(5);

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
pub async fn run(global: &Global, verb: ConnectivityVerb) -> Result<(), Failure> {
    let ConnectivityVerb::Test(args) = verb;
    let matrix = test(global, &args).await.map_err(|failure| Failure::NotRun(Box::new(failure)))?;
    if let Some(file) = &args.junit {
        let written = std::fs::write(file, junit(&matrix));
        written.map_err(|error| Failure::local(format!("failed to write {}: {error}", file.display())))?;
    }
    print(&args.output.choose(|| text(&matrix), || to_json(&matrix))?)?;
    if counts(&matrix).failed == 0 { Ok(()) } else { Err(Failure::Silent) }
}

async fn test(global: &Global, args: &TestArgs) -> Result<Matrix, Failure> {
    let session = global.session()?;
    let services = services(&session, &args.service).await?;
    let status = session.servers.status().await?;
    let mut matrix = nodes(&status, &args.node)?;
    // Give nodes time to program recent writes. The test runs even if some still lag.
    let _ = session.servers.wait_programmed(status.revision, PATIENCE).await;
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
    let asked: Vec<String> = if args.node.is_empty() { vec![String::new()] } else { args.node.clone() };
    for batch in services.chunks(BATCH) {
        for node in &asked {
            let reach = Some(ReachQuery { services: batch.to_vec(), ..query.clone() });
            let request = DataplaneRequest { node: node.clone(), reach, ..DataplaneRequest::default() };
            let answered = session.servers.dataplane(request).await?.nodes;
            let expected = matrix.keys().filter(|name| node.is_empty() || *name == node).cloned().collect::<Vec<_>>();
            for name in expected {
                let answer = answered.iter().find(|entry| entry.node == name);
                take(matrix.entry(name).or_default(), answer);
            }
        }
    }
    Ok(matrix)
}

/// Returns the Services to test as `namespace/name`, after checking that the named ones exist.
async fn services(session: &Session, named: &[String]) -> Result<Vec<String>, Failure> {
    let mut services = Vec::new();
    for path in named {
        let (namespace, name) = path.split_once('/').unwrap_or((session.namespace.as_str(), path));
        session.object(&Key::new(Kind::Service, namespace, name)).await?;
        services.push(format!("{namespace}/{name}"));
    }
    if named.is_empty() {
        let namespace = if session.namespace_given { session.namespace.clone() } else { String::new() };
        let filter = Filter { namespace, chunk: CHUNK, ..Filter::default() };
        let all = session.stored(Resource::of(Kind::Service), &filter).await?;
        services.extend(all.iter().map(|one| format!("{}/{}", one.metadata().namespace, one.metadata().name)));
    }
    if services.is_empty() {
        return Err(Failure::local("no Services found to test"));
    }
    Ok(services)
}

/// Returns an empty result matrix for the nodes to test from. Nodes whose lease has expired are skipped unless
/// `requested` names them.
fn nodes(status: &StatusResponse, wanted: &[String]) -> Result<Matrix, Failure> {
    if let Some(unknown) = wanted.iter().find(|name| status.nodes.iter().all(|node| node.name != **name)) {
        return Err(Failure::local(format!("node {unknown:?} not found")));
    }
    let chosen = status.nodes.iter().filter(|node| match wanted {
        [] => node.live,
        names => names.contains(&node.name),
    });
    let matrix: Matrix = chosen.map(|node| (node.name.clone(), Tried::default())).collect();
    if matrix.is_empty() {
        return Err(Failure::local("no node has a live agent; run `fairlead agent --server HOST:7400` on each node"));
    }
    Ok(matrix)
}

/// Adds a node's response to its results. Each distinct problem is recorded once.
fn take(tried: &mut Tried, answered: Option<&NodeDataplane>) {
    let problem = match answered.map(|one| one.answer.as_ref()) {
        None => Some("the agent is not connected to any server".to_owned()),
        Some(None) => Some("the agent did not respond in time".to_owned()),
        Some(Some(DataplaneAnswer { reach: Some(reach), .. })) => {
            tried.results.extend(reach.results.iter().cloned());
            let many = format!("{} tests were skipped; test fewer Services at a time", reach.left_out);
            (reach.left_out > 0).then_some(many)
        }
        Some(Some(DataplaneAnswer { error, .. })) if !error.is_empty() => Some(error.clone()),
        Some(Some(_)) => Some("the agent is too old to run connectivity tests; upgrade it".to_owned()),
    };
    let fresh = problem.filter(|problem| !tried.problems.contains(problem));
    tried.problems.extend(fresh);
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{NodeProgress, ReachAnswer, ReachResult};

    #[test]
    fn skips_expired_nodes_unless_named() {
        let node = |name: &str, live| NodeProgress { name: name.into(), live, ..NodeProgress::default() };
        let status = StatusResponse { nodes: vec![node("n1", true), node("n2", false)], ..StatusResponse::default() };
        let names = |wanted: &[&str]| {
            let wanted: Vec<String> = wanted.iter().map(|name| (*name).to_owned()).collect();
            nodes(&status, &wanted).map(|matrix| matrix.into_keys().collect::<Vec<_>>())
        };
        assert_eq!(names(&[]).unwrap(), ["n1"]);
        assert_eq!(names(&["n2"]).unwrap(), ["n2"]);
        assert!(names(&["n3"]).unwrap_err().text().contains("node \"n3\" not found"));
        assert!(nodes(&StatusResponse::default(), &[]).is_err());
    }

    #[test]
    fn records_results_and_deduplicates_problems() {
        let mut tried = Tried::default();
        let answer = |answer: DataplaneAnswer| NodeDataplane { node: "n1".into(), answer: Some(answer) };
        let results = vec![ReachResult::default(); 2];
        let reach = Some(ReachAnswer { results, left_out: 3 });
        take(&mut tried, Some(&answer(DataplaneAnswer { reach, ..DataplaneAnswer::default() })));
        assert_eq!((tried.results.len(), tried.problems.len()), (2, 1));
        for _ in 0..2 {
            take(&mut tried, None);
            take(&mut tried, Some(&NodeDataplane { node: "n1".into(), answer: None }));
            take(&mut tried, Some(&answer(DataplaneAnswer { error: "dry-run".into(), ..DataplaneAnswer::default() })));
            take(&mut tried, Some(&answer(DataplaneAnswer::default())));
        }
        assert_eq!(tried.problems.len(), 5, "{:?}", tried.problems);
        assert!(tried.problems.contains(&"dry-run".to_owned()) && tried.problems[4].contains("too old"));
    }
}
