//! `why HOST`: diagnoses one host's server, agent, drain and workloads.

use super::{WhyArgs, none_if_not_found};
use crate::client::Session;
use crate::client::diagnosis::check::node_facts::{PROGRAMMED_TIMEOUT, test_paths};
use crate::client::diagnosis::check::nodes::evaluate_node;
use crate::client::diagnosis::findings::{Finding, Level, any_wrong};
use crate::client::diagnosis::why::nodes::outage;
use crate::client::diagnosis::workloads;
use crate::client::failure::Failure;
use crate::client::local::{self, LocalNode};
use crate::client::output::print;
use crate::client::quorum::describe_missing_quorum;
use crate::console::escape_line;
use crate::options::GlobalOptions;
use fairlead_proto::model::Key;
use fairlead_proto::model::annotations::DRAIN;
use fairlead_proto::v1::{DataplaneRequest, Kind, MemberStatus, NodeProgress, Object};
use fairlead_server::machine::derive::{AGENT_NOT_RESPONDING, HOST_UNREACHABLE, NODE_SHUTDOWN};
use serde_json::{Value, json};

/// Prints the diagnosis of a host. Returns [`Failure::Silent`] if it finds a problem.
pub(super) async fn run(global: &GlobalOptions, args: &WhyArgs, name: &str) -> Result<(), Failure> {
    if args.from.is_some() {
        return Err(Failure::local(format!("{name} is a host, and --from is only for Services")));
    }
    let findings = match LocalNode::open(global) {
        Some(node) if node.name == name => {
            local::check::sections(&node).await.into_iter().flat_map(|section| section.findings).collect()
        }
        Some(node) => {
            return Err(Failure::local(format!(
                "this host is node {}, and can examine only itself; run `fairlead why {name}` there or on a server",
                node.name
            )));
        }
        None => examine(global.session()?, name).await?,
    };
    print(&args.output.render_with(|| render_text(name, &findings), || to_json(name, &findings))?)?;
    if any_wrong(findings.iter()) { Err(Failure::Silent) } else { Ok(()) }
}

async fn examine(mut session: Session, name: &str) -> Result<Vec<Finding>, Failure> {
    let status = session.servers.status_from_majority().await?;
    let mut findings = Vec::new();
    let missing_quorum = describe_missing_quorum(&status);
    if missing_quorum.is_some() {
        session.servers = session.servers.with_stale_reads();
    }
    let object = none_if_not_found(session.get_object(&Key::new(Kind::Node, "", name)).await)?;
    let member = status.members.iter().find(|member| member.name == name);
    let node = status.nodes.iter().find(|node| node.name == name);
    match node {
        // Leases do not expire without a quorum, so this node may be down too.
        Some(node) if node.live && missing_quorum.is_some() => {
            findings.push(Finding::unexamined("its agent was not examined", "fairlead status"));
        }
        Some(node) if node.live => findings.extend(examine_agent(&session, node, status.revision).await?),
        Some(_) => {
            let reason = object.as_ref().and_then(Object::as_node).and_then(outage).unwrap_or_default().1;
            let is_server_up = member.is_some_and(|member| member.error.is_empty());
            findings.push(explain_outage(name, if is_server_up { AGENT_NOT_RESPONDING } else { &reason }));
        }
        None if object.is_some() || member.is_none() => {
            findings.push(Finding::wrong("no agent has connected as this node", format!("on {name}: fairlead join")));
        }
        None => findings.push(Finding::note("it has no agent, so it serves no Services")),
    }
    findings.extend(member.into_iter().flat_map(evaluate_member));
    if let Some(reason) = missing_quorum {
        findings.push(Finding::wrong(format!("the servers have no quorum: {reason}"), "fairlead status"));
    }
    if object.is_some_and(|node| node.metadata().annotations.contains_key(DRAIN)) {
        let text = "it is drained, so its pods get no new connections";
        findings.push(Finding::warn(text, format!("fairlead uncordon {name}")));
    }
    let inactive = session.servers.inactive_workloads("").await?.workloads;
    findings.extend(workloads::evaluate(inactive.iter().filter(|workload| workload.node == name)));
    Ok(findings)
}

/// Examines a live node's rules, and the test connections that pass through it.
async fn examine_agent(session: &Session, node: &NodeProgress, revision: u64) -> Result<Vec<Finding>, Failure> {
    let servers = &session.servers;
    // A recent write must not be reported as lag.
    servers.wait_programmed(revision, PROGRAMMED_TIMEOUT).await?;
    let request = DataplaneRequest { node: node.name.clone(), diff: true, ..DataplaneRequest::default() };
    let (response, tests, status) =
        tokio::join!(servers.dataplane(request), test_paths(servers, None), servers.status());
    let dataplane = match response {
        // The agent is connected to no server.
        Err(failure @ Failure::Server(_)) if !failure.is_forbidden() => None,
        response => response?.nodes.pop(),
    };
    let node = status?.nodes.into_iter().find(|current| current.name == node.name).unwrap_or_else(|| node.clone());
    let mut findings = evaluate_node(&node, revision, dataplane.as_ref());
    findings.extend(tests.node_problem(&node));
    Ok(findings)
}

/// Explains a node without a lease. `reason` is that of its Ready condition.
fn explain_outage(name: &str, reason: &str) -> Finding {
    let text = match reason {
        AGENT_NOT_RESPONDING => {
            let hint = format!("on {name}: systemctl status fairlead-agent");
            return Finding::wrong("its agent does not respond, so its rules are not updated", hint);
        }
        HOST_UNREACHABLE => "the host does not respond, so its endpoints were removed",
        NODE_SHUTDOWN => "the host has shut down, so its endpoints were drained",
        _ => "its agent has stopped sending heartbeats",
    };
    Finding::wrong(text, format!("start {name} or, if it is gone for good: fairlead delete host {name}"))
}

fn evaluate_member(member: &MemberStatus) -> Vec<Finding> {
    let name = &member.name;
    if !member.error.is_empty() {
        let hint = format!("on {name}: systemctl status fairlead-server");
        return vec![Finding::wrong("its server does not respond", hint).with_details(vec![member.error.clone()])];
    }
    let role = match (member.leader, member.voter) {
        (true, _) => "the leader",
        (false, true) => "a voter",
        (false, false) => "a learner",
    };
    let alarms = member.alarms.iter().map(|alarm| Finding::wrong(alarm.as_str(), "fairlead check"));
    std::iter::once(Finding::ok(format!("its server responds, and is {role}"))).chain(alarms).collect()
}

/// Returns the first failure, or else the first warning.
fn main_problem(findings: &[Finding]) -> Option<&Finding> {
    let first = |level| findings.iter().find(|finding| finding.level == level && !finding.incomplete);
    first(Level::Wrong).or_else(|| first(Level::Warn))
}

fn next_command(name: &str, findings: &[Finding]) -> String {
    let hint = main_problem(findings).map(|problem| problem.hint.clone()).filter(|hint| !hint.is_empty());
    hint.unwrap_or_else(|| format!("fairlead describe host {name}"))
}

fn verdict(name: &str, findings: &[Finding]) -> String {
    match main_problem(findings) {
        Some(problem) if problem.level == Level::Wrong => format!("{name} has a problem: {}", problem.text),
        Some(problem) => format!("{name} needs attention: {}", problem.text),
        None if findings.iter().any(|finding| finding.incomplete) => {
            format!("no problem was found on {name}, but not everything could be examined")
        }
        None => format!("{name} is healthy"),
    }
}

fn render_text(name: &str, findings: &[Finding]) -> String {
    let lines: String = findings.iter().map(|finding| finding.render(false)).collect();
    let text = format!("host {name}\n{lines}Verdict: {}\n", escape_line(&verdict(name, findings)));
    match main_problem(findings) {
        Some(_) => format!("{text}Next: {}\n", escape_line(&next_command(name, findings))),
        None => text,
    }
}

fn to_json(name: &str, findings: &[Finding]) -> Value {
    json!({
        "host": name,
        "works": !any_wrong(findings.iter()),
        "findings": findings.iter().map(Finding::to_json).collect::<Vec<_>>(),
        "verdict": verdict(name, findings),
        "next": next_command(name, findings),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdict_names_the_worst_finding_and_its_remedy() {
        let drained = Finding::warn("it is drained", "fairlead uncordon h1");
        let untested = Finding::unexamined("traffic was not tested", "try again");
        for (findings, expected) in [
            (vec![Finding::ok("fine")], "h1 is healthy\n"),
            (vec![untested.clone()], "not everything could be examined\n"),
            (vec![untested, drained.clone()], "needs attention: it is drained\nNext: fairlead uncordon h1\n"),
            (vec![drained, explain_outage("h1", HOST_UNREACHABLE)], "fairlead delete host h1\n"),
            (vec![explain_outage("h1", AGENT_NOT_RESPONDING)], "on h1: systemctl status fairlead-agent\n"),
        ] {
            let text = render_text("h1", &findings);
            assert!(text.ends_with(expected), "{text}");
        }
    }
}
