//! The `dataplane` command: queries agents for the rules in their kernels and compares them with the desired state.

use crate::client::diagnosis::findings::TextOrJson;
use crate::client::failure::Failure;
use crate::client::output::{print, to_json_string};
use crate::client::table::Aligner;
use crate::console::escape_line;
use crate::options::GlobalOptions;
use clap::{Args, Subcommand, ValueEnum};
use fairlead_proto::v1::{DataplaneAnswer, DataplaneFrontend, DataplaneRequest, DataplaneResponse, NodeDataplane};
use serde_json::{Value, json};

/// Subcommands of `dataplane`.
#[derive(Debug, Subcommand)]
pub enum DataplaneVerb {
    /// List each node's frontends (Service addresses and ports), their desired backends, and whether the kernel matches
    List(ListArgs),
    /// Show where the nodes' kernel rules have drifted from the desired state; exits with 1 if they differ
    Diff(DiffArgs),
}

/// Flags of `dataplane list`.
#[derive(Args, Debug)]
pub struct ListArgs {
    /// Query only this node [default: all connected nodes]
    #[arg(long)]
    node: Option<String>,
    /// Output format; rules prints the rule set as text
    #[arg(short, long, value_enum, default_value = "table")]
    output: ListFormat,
}

/// Flags of `dataplane diff`.
#[derive(Args, Debug)]
pub struct DiffArgs {
    /// Query only this node [default: all connected nodes]
    #[arg(long)]
    node: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value = "text")]
    output: TextOrJson,
}

/// Output formats of `dataplane list`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ListFormat {
    Table,
    Json,
    Rules,
}

/// Runs `dataplane`.
///
/// # Errors
/// Fails if no server responds, or if a node times out or reports an error; the other nodes' results are still printed.
/// `diff` also fails if it finds a difference.
pub async fn run(global: &GlobalOptions, verb: DataplaneVerb) -> Result<(), Failure> {
    match verb {
        DataplaneVerb::List(args) => list(global, args).await,
        DataplaneVerb::Diff(args) => diff(global, args).await,
    }
}

async fn list(global: &GlobalOptions, args: ListArgs) -> Result<(), Failure> {
    let request = DataplaneRequest {
        node: args.node.unwrap_or_default(),
        rules: args.output != ListFormat::Table,
        observed: args.output != ListFormat::Rules,
        ..DataplaneRequest::default()
    };
    let response = query_agents(global, request).await?;
    print(&match args.output {
        ListFormat::Table => render_table(&response),
        ListFormat::Json => to_json_string(&to_json(&response))?,
        ListFormat::Rules => render_rules(&response),
    })?;
    Failure::combine(node_failures(&response))
}

async fn diff(global: &GlobalOptions, args: DiffArgs) -> Result<(), Failure> {
    let request = DataplaneRequest { node: args.node.unwrap_or_default(), diff: true, ..DataplaneRequest::default() };
    let response = query_agents(global, request).await?;
    print(&args.output.render_with(|| render_diff(&response), || diff_to_json(&response))?)?;
    let mut failures = node_failures(&response);
    let outdated = response
        .nodes
        .iter()
        .filter(|node| node.answer.as_ref().is_some_and(|answer| answer.diff.is_none() && answer.error.is_empty()));
    failures.extend(outdated.map(|node| {
        Failure::local(format!("the agent on node {} is too old to compare kernel rules; upgrade it", node.node))
    }));
    let drifted = response.nodes.iter().any(|node| difference_count(node) > 0);
    if drifted && failures.is_empty() { Err(Failure::Silent) } else { Failure::combine(failures) }
}

async fn query_agents(global: &GlobalOptions, request: DataplaneRequest) -> Result<DataplaneResponse, Failure> {
    let response = global.session()?.servers.dataplane(request).await?;
    if response.nodes.is_empty() {
        eprintln!("No nodes are connected.");
    }
    Ok(response)
}

/// Returns a failure for each node that timed out or reported an error.
fn node_failures(response: &DataplaneResponse) -> Vec<Failure> {
    let to_failure = |node: &NodeDataplane| match &node.answer {
        None => Some(Failure::local(format!("node {} did not respond in time", node.node))),
        Some(answer) if !answer.error.is_empty() => {
            Some(Failure::local(format!("node {}: {}", node.node, escape_line(&answer.error))))
        }
        Some(_) => None,
    };
    response.nodes.iter().filter_map(to_failure).collect()
}

fn difference_count(node: &NodeDataplane) -> u64 {
    node.answer.as_ref().and_then(|answer| answer.diff.as_ref()).map_or(0, |diff| diff.count)
}

fn render_diff(response: &DataplaneResponse) -> String {
    let mut text = String::new();
    for node in &response.nodes {
        let Some((answer, diff)) = node.answer.as_ref().and_then(|answer| Some((answer, answer.diff.as_ref()?))) else {
            continue;
        };
        let summary = match diff.count {
            0 => "matches".to_owned(),
            1 => "has 1 difference from".to_owned(),
            total => format!("has {total} differences from"),
        };
        text.push_str(&format!(
            "node {} ({}) {summary} the desired state at revision {}\n",
            node.node, answer.mode, diff.revision
        ));
        text.extend(diff.names.iter().map(|name| format!("  {}\n", escape_line(name))));
        let omitted = diff.count.saturating_sub(diff.names.len() as u64);
        if omitted > 0 {
            text.push_str(&format!("  and {omitted} more\n"));
        }
    }
    text
}

fn diff_to_json(response: &DataplaneResponse) -> Value {
    let nodes = response.nodes.iter().map(|node| {
        let answer = node.answer.clone().unwrap_or_default();
        let diff = answer.diff.clone().unwrap_or_default();
        json!({
            "node": node.node,
            "mode": answer.mode,
            "answered": answer.diff.is_some(),
            "error": answer.error,
            "revision": diff.revision,
            "count": diff.count,
            "differences": diff.names,
        })
    });
    json!({"nodes": nodes.collect::<Vec<_>>()})
}

/// Returns the name and response of each node that responded without an error.
fn successful_answers(response: &DataplaneResponse) -> impl Iterator<Item = (&str, &DataplaneAnswer)> {
    response
        .nodes
        .iter()
        .filter_map(|node| Some((node.node.as_str(), node.answer.as_ref()?)))
        .filter(|(_, answer)| answer.error.is_empty())
}

fn render_table(response: &DataplaneResponse) -> String {
    let headers = ["NODE", "MODE", "REVISION", "SERVICE", "FRONTEND", "DESIRED", "KERNEL"];
    let mut rows = vec![headers.map(str::to_owned).to_vec()];
    for (node, answer) in successful_answers(response) {
        let node_cells = [node.to_owned(), answer.mode.clone(), answer.revision.to_string()];
        if answer.frontends.is_empty() {
            rows.push(node_cells.iter().cloned().chain(["<none>", "", "", ""].map(str::to_owned)).collect());
        }
        for frontend in &answer.frontends {
            let address = if frontend.address.contains(':') {
                format!("[{}]", frontend.address)
            } else {
                frontend.address.clone()
            };
            let frontend_address = format!("{address}:{}/{}", frontend.port, frontend.protocol);
            let backends = if frontend.backends.is_empty() { "<none>".to_owned() } else { frontend.backends.join(",") };
            let cells = [frontend.service.clone(), frontend_address, backends, kernel_column(frontend)];
            rows.push(node_cells.iter().cloned().chain(cells).collect());
        }
    }
    if rows.len() > 1 { Aligner::default().render(&rows) } else { String::new() }
}

/// Returns the KERNEL cell: `same`, the kernel's backends if they have drifted, or `<unknown>` if the agent is too old
/// to report them.
fn kernel_column(frontend: &DataplaneFrontend) -> String {
    match (frontend.observed.is_empty(), frontend.drifted) {
        (true, _) => "<unknown>".to_owned(),
        (false, false) => "same".to_owned(),
        (false, true) => format!("{} (differs)", frontend.observed.join(",")),
    }
}

fn render_rules(response: &DataplaneResponse) -> String {
    let multiple_nodes = response.nodes.len() > 1;
    let mut text = String::new();
    for (node, answer) in successful_answers(response) {
        if multiple_nodes {
            text.push_str(&format!("# node {node} ({}, revision {})\n", answer.mode, answer.revision));
        }
        text.push_str(&answer.rules);
        if !answer.rules.is_empty() && !answer.rules.ends_with('\n') {
            text.push('\n');
        }
    }
    text
}

fn to_json(response: &DataplaneResponse) -> Value {
    let nodes = response.nodes.iter().map(|node| {
        let answer = node.answer.clone().unwrap_or_default();
        let frontends = answer.frontends.iter().map(|frontend| {
            json!({"service": frontend.service, "protocol": frontend.protocol, "address": frontend.address, "port": frontend.port, "backends": frontend.backends,
                "observed": frontend.observed, "drifted": frontend.drifted})
        });
        json!({
            "node": node.node,
            "mode": answer.mode,
            "revision": answer.revision,
            "rules": answer.rules,
            "error": answer.error,
            "frontends": frontends.collect::<Vec<_>>(),
        })
    });
    json!({"nodes": nodes.collect::<Vec<_>>()})
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::DataplaneDiff;

    fn node(name: &str, frontends: Vec<DataplaneFrontend>, error: &str) -> NodeDataplane {
        let answer = DataplaneAnswer {
            mode: "iptables".into(),
            revision: 7,
            rules: "*nat\nCOMMIT".into(),
            error: error.into(),
            frontends,
            query_id: 1,
            ..DataplaneAnswer::default()
        };
        NodeDataplane { node: name.into(), answer: Some(answer) }
    }

    #[test]
    fn renders_frontend_table_and_rules() {
        let frontend = |backends: &[&str]| DataplaneFrontend {
            service: "default/web".into(),
            protocol: "TCP".into(),
            address: "10.96.0.10".into(),
            port: 80,
            backends: backends.iter().map(|&backend| backend.to_owned()).collect(),
            observed: vec![if backends.is_empty() { "unserved" } else { "10.244.0.1:80" }.to_owned()],
            drifted: backends.is_empty(),
        };
        let response = DataplaneResponse {
            nodes: vec![
                node("a", vec![frontend(&["10.244.0.1:80", "10.244.0.2:80"]), frontend(&[])], ""),
                node("b", Vec::new(), ""),
                node("c", Vec::new(), "gone"),
            ],
        };
        assert_eq!(
            render_table(&response),
            "NODE   MODE       REVISION   SERVICE       FRONTEND            DESIRED                       KERNEL\na      iptables   7          default/web   10.96.0.10:80/TCP   10.244.0.1:80,10.244.0.2:80   same\na      iptables   7          default/web   10.96.0.10:80/TCP   <none>                        unserved (differs)\nb      iptables   7          <none>                                                          \n"
        );
        assert_eq!(
            render_rules(&response),
            "# node a (iptables, revision 7)\n*nat\nCOMMIT\n# node b (iptables, revision 7)\n*nat\nCOMMIT\n"
        );
        let single_node = DataplaneResponse { nodes: vec![node("a", Vec::new(), "")] };
        assert_eq!(render_rules(&single_node), "*nat\nCOMMIT\n");
        assert_eq!(to_json(&response)["nodes"][2]["error"], "gone");
        assert_eq!(render_table(&DataplaneResponse::default()), "");
    }
    #[test]
    fn lists_and_counts_differences() {
        let mut drifted = node("a", Vec::new(), "");
        let names = vec!["chain services in ip missing or different".to_owned()];
        drifted.answer.as_mut().unwrap().diff =
            Some(DataplaneDiff { names, count: 3, revision: 9, settings: Vec::new() });
        let mut in_sync = node("b", Vec::new(), "");
        in_sync.answer.as_mut().unwrap().diff = Some(DataplaneDiff { revision: 9, ..DataplaneDiff::default() });
        let response =
            DataplaneResponse { nodes: vec![drifted, in_sync, NodeDataplane { node: "c".into(), answer: None }] };
        assert_eq!(
            render_diff(&response),
            "node a (iptables) has 3 differences from the desired state at revision 9\n  chain services in ip \
                 missing or different\n  and 2 more\nnode b (iptables) matches the desired state at revision 9\n"
        );
        assert_eq!(diff_to_json(&response)["nodes"][0]["count"], 3);
        assert_eq!(diff_to_json(&response)["nodes"][2]["answered"], false);
        assert_eq!(
            Failure::combine(node_failures(&response)).unwrap_err().text(),
            "error: node c did not respond in time"
        );
    }
}
