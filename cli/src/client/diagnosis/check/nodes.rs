//! Evaluates each node's agent, data plane and workloads into findings. Pure.

use crate::client::agent_mode;
use crate::client::diagnosis::check::outside_dns;
use crate::client::diagnosis::check::resolution::{self, Expected};
use crate::client::diagnosis::check::{Section, conditions, drains, topic};
use crate::client::diagnosis::findings::{Finding, any_wrong};
use crate::client::diagnosis::paths::PathTests;
use crate::client::plural::{counted, counted_as};
use crate::options::duration::format_millis;
use fairlead_proto::v1::{Ejection, Node, NodeDataplane, NodeProgress, StatusResponse, WorkloadReport};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Maximum number of differences or workload problems listed for one node.
const MAX_LISTED_DETAILS: usize = 5;

/// The findings for one node.
pub struct NodeFindings {
    node: String,
    mode: String,
    findings: Vec<Finding>,
}

/// Evaluates every node against the cluster's current revision and returns the result as JSON.
pub fn evaluate_to_json(status: &StatusResponse, dataplanes: &[NodeDataplane]) -> Value {
    let evaluated = evaluate(status, status.revision, dataplanes);
    let healthy = !evaluated.is_empty() && !any_wrong(evaluated.iter().flat_map(|entry| &entry.findings));
    json!({"ok": healthy, "nodes": to_json(&evaluated)})
}

/// Returns one section per node, or a failure if there are no nodes.
pub fn sections(evaluated: &[NodeFindings]) -> Vec<Section> {
    let section = |entry: &NodeFindings| Section::new(format!("node {}", entry.node), entry.findings.clone());
    if evaluated.is_empty() {
        let no_nodes =
            Finding::wrong("no node has an agent", "add hosts with `fairlead token create --print-join-command`");
        return vec![Section::new("nodes", vec![no_nodes.with_topic(topic::NODES)])];
    }
    evaluated.iter().map(section).collect()
}

/// Returns the findings of each node as JSON.
pub fn to_json(evaluated: &[NodeFindings]) -> Vec<Value> {
    let node = |entry: &NodeFindings| {
        let findings = entry.findings.iter().map(Finding::to_json).collect::<Vec<_>>();
        json!({"node": entry.node, "mode": entry.mode, "ok": !any_wrong(entry.findings.iter()), "findings": findings})
    };
    evaluated.iter().map(node).collect()
}

/// Evaluates every node, expecting it to have programmed `revision`.
pub fn evaluate(status: &StatusResponse, revision: u64, dataplanes: &[NodeDataplane]) -> Vec<NodeFindings> {
    let to_findings = |node: &NodeProgress| {
        let dataplane = dataplanes.iter().find(|dataplane| dataplane.node == node.name);
        let findings = evaluate_node(node, revision, dataplane);
        NodeFindings { node: node.name.clone(), mode: node.mode.clone(), findings }
    };
    status.nodes.iter().map(to_findings).collect()
}

/// Evaluates one node. `dataplane` is `None` if no server could query its agent.
pub fn evaluate_node(node: &NodeProgress, revision: u64, dataplane: Option<&NodeDataplane>) -> Vec<Finding> {
    [check_node(node, revision, dataplane), conditions::evaluate(node)].concat()
}

/// Evaluates a node whose agent has not been asked for its kernel rules yet.
pub fn evaluate_progress(node: &NodeProgress, revision: u64) -> Vec<Finding> {
    let pending = Finding::note("the kernel rules have not been compared with the desired state yet");
    [check_progress(node, revision, pending), conditions::evaluate(node)].concat()
}

/// Adds how each node that responded resolves a Service's name. `expected` is `None` if no name was looked up.
pub fn add_resolution(evaluated: &mut [NodeFindings], expected: Option<&Expected>, dataplanes: &[NodeDataplane]) {
    for entry in evaluated {
        let dataplane = dataplanes.iter().find(|dataplane| dataplane.node == entry.node);
        let Some(response) = dataplane.and_then(|dataplane| dataplane.answer.as_ref()) else { continue };
        entry.findings.extend(match expected {
            Some(expected) => resolution::evaluate(expected, response),
            None => vec![Finding::note("name resolution was not examined: found no Service with a ClusterIP")],
        });
        entry.findings.extend(outside_dns::evaluate(response));
    }
}

/// Fails each node through which test connections failed. The section on traffic has the details.
pub fn add_path_failures(evaluated: &mut [NodeFindings], tests: &PathTests) {
    for entry in evaluated {
        entry.findings.extend(tests.node_failure(&entry.node).map(|failure| failure.with_details(Vec::new())));
    }
}

fn check_node(node: &NodeProgress, revision: u64, dataplane: Option<&NodeDataplane>) -> Vec<Finding> {
    let Some(dataplane) = dataplane else {
        let silent_for = format_millis(i64::try_from(node.silent_ms).unwrap_or(i64::MAX));
        let text = if node.server.is_empty() {
            "the agent is not connected to any server".to_owned()
        } else {
            format!("the agent has sent no heartbeat for {silent_for}, and is no longer connected")
        };
        let name = &node.name;
        // A dead host loses its lease within seconds.
        let hint = if node.live { describe_agent_remedy(name) } else { describe_host_remedy(name) };
        return vec![Finding::wrong(text, hint).with_topic(topic::NODES)];
    };
    let mut findings = check_progress(node, revision, check_drift(node, dataplane));
    findings.extend(dataplane.answer.as_ref().and_then(|answer| check_ejections(&answer.ejections)));
    let settings = dataplane.answer.iter().filter_map(|answer| answer.diff.as_ref()).flat_map(|diff| &diff.settings);
    findings.extend(settings.map(|setting| {
        let hint = "set this sysctl on the node and persist it in /etc/sysctl.d; the agent sets it only at startup";
        Finding::wrong(setting.as_str(), hint).with_topic(topic::DATA_PLANE)
    }));
    findings
}

fn describe_agent_remedy(node: &str) -> String {
    format!("run `systemctl status fairlead-agent` on {node}; the node keeps its current rules in the meantime")
}

fn describe_host_remedy(node: &str) -> String {
    format!("check that {node} is switched on and connected; if it is gone for good, run `fairlead delete host {node}`")
}

/// Corrects the hints for the nodes without a lease whose hosts are known to respond.
pub fn note_responding_hosts(evaluated: &mut [NodeFindings], responding: &[String]) {
    for entry in evaluated.iter_mut().filter(|entry| responding.contains(&entry.node)) {
        let for_dead_host = describe_host_remedy(&entry.node);
        for finding in entry.findings.iter_mut().filter(|finding| finding.hint == for_dead_host) {
            finding.hint = describe_agent_remedy(&entry.node);
        }
    }
}

/// Adds a finding for each of the `objects` that is drained, because a drain is easily forgotten.
pub fn add_drains(evaluated: &mut [NodeFindings], objects: &BTreeMap<String, Node>, now_s: i64) {
    for entry in evaluated {
        entry.findings.extend(objects.get(&entry.node).and_then(|node| drains::evaluate(node, now_s)));
    }
}

/// Checks what the agent reports without being asked, and includes the finding on `drift`.
fn check_progress(node: &NodeProgress, revision: u64, drift: Finding) -> Vec<Finding> {
    let mut findings = Vec::new();
    if !node.server.is_empty() {
        findings.push(Finding::ok(format!("connected to {}, mode {}", node.server, node.mode)));
    }
    if agent_mode::is_dry_run(&node.mode) {
        findings.push(Finding::note("mode dry-run: rules are computed but not installed in the kernel"));
    }
    if !node.live {
        let hint = "the agent renews its lease automatically; if it does not, check the agent's log";
        findings.push(Finding::wrong("the node's lease has expired", hint).with_topic(topic::NODES));
    }
    if !node.error.is_empty() {
        let text = format!("the kernel rejected the rules: {}", node.error);
        findings.push(Finding::wrong(text, kernel_error_hint(&node.error)).with_topic(topic::DATA_PLANE));
    } else if node.acknowledged < revision {
        let text = format!(
            "the node is at revision {}, {} behind the cluster",
            node.acknowledged,
            revision.saturating_sub(node.acknowledged)
        );
        let hint = "the agent is slow or stuck; check its log and the host's load";
        findings.push(Finding::wrong(text, hint).with_topic(topic::NODES));
    } else {
        findings.push(Finding::ok(format!("the node has programmed revision {}", node.acknowledged)));
    }
    findings.push(drift);
    findings.extend(node.workloads.iter().map(|report| check_workloads(node, report)));
    findings
}

/// Notes the endpoints that the node has ejected. That is a fault of those backends, not of the node.
fn check_ejections(ejections: &[Ejection]) -> Option<Finding> {
    let describe = |it: &Ejection| format!("{} of Service {}: {}", it.endpoint, it.service, it.reason);
    let lines: Vec<String> = ejections.iter().take(MAX_LISTED_DETAILS).map(describe).collect();
    let text = format!(
        "{} ejected, because connections to them fail",
        counted_as(ejections.len(), "endpoint is", "endpoints are")
    );
    let details = truncate_details(&lines, ejections.len() as u64);
    (!ejections.is_empty()).then(|| Finding::note(text).with_details(details).with_topic(topic::NODES))
}

/// Summarizes the workloads that the agent found on its host, or lists their problems.
fn check_workloads(node: &NodeProgress, report: &WorkloadReport) -> Finding {
    if report.problem_count == 0 {
        let describe_source = |(source, count): (&String, &u32)| format!("{count} from {source}");
        let found: Vec<String> = report.found.iter().map(describe_source).collect();
        let found = if found.is_empty() { "none".to_owned() } else { found.join(", ") };
        let stopped = if report.stopped == 0 { String::new() } else { format!("; not running: {}", report.stopped) };
        return Finding::ok(format!("workloads: {found}{stopped}"));
    }
    let details = truncate_details(&report.problems, report.problem_count.into());
    let hint = format!("fix these problems on {}; the last valid versions stay in service until then", node.name);
    let text = format!("workloads: {}", counted(report.problem_count, "problem"));
    Finding::wrong(text, hint).with_details(details).with_topic(topic::WORKLOADS)
}

/// Returns the first [`MAX_LISTED_DETAILS`] of `names`, followed by a line that counts the rest of `total`.
fn truncate_details(names: &[String], total: u64) -> Vec<String> {
    let mut details: Vec<String> = names.iter().take(MAX_LISTED_DETAILS).cloned().collect();
    let omitted = total.saturating_sub(details.len() as u64);
    details.extend((omitted > 0).then(|| format!("and {omitted} more")));
    details
}

fn check_drift(node: &NodeProgress, dataplane: &NodeDataplane) -> Finding {
    let Some(response) = &dataplane.answer else {
        let hint = "the agent or its kernel is busy; run the check again";
        return Finding::wrong("the agent did not respond in time", hint).with_topic(topic::NODES);
    };
    match &response.diff {
        Some(diff) if diff.count == 0 => Finding::ok("the kernel rules match the desired state"),
        Some(diff) => {
            let hint = format!(
                "the agent repairs them automatically; to see whether it keeps happening, run `fairlead \
                     events --for node/{}` and read the agent's log",
                node.name
            );
            Finding::wrong(
                format!("another program changed the kernel rules: {}", counted(diff.count, "difference")),
                hint,
            )
            .with_details(truncate_details(&diff.names, diff.count))
            .with_topic(topic::DRIFT)
        }
        None if !response.error.is_empty() && response.error != node.error => {
            let text = format!("failed to compare the kernel rules with the desired state: {}", response.error);
            Finding::wrong(text, kernel_error_hint(&response.error)).with_topic(topic::DATA_PLANE)
        }
        None if !response.error.is_empty() => {
            Finding::note("the kernel rules could not be compared with the desired state")
        }
        None => Finding::unexamined(
            "the agent is too old to compare the kernel rules with the desired state",
            "upgrade the node's agent",
        )
        .with_topic(topic::DRIFT),
    }
}

/// Returns the hint for a data plane error, chosen by the text of the error.
///
/// The words are those of iptables, nft and the C library, which the agent quotes, and they have no typed form. The
/// exception is the agent's own message about a missing program, which a test ties to this function.
fn kernel_error_hint(error: &str) -> &'static str {
    let mentions = |parts: &[&str]| parts.iter().any(|part| error.to_ascii_lowercase().contains(part));
    if mentions(&["is not installed"]) {
        "install the missing program on the node"
    } else if mentions(&["not permitted", "permission denied", "need to be root"]) {
        "the agent needs root, or CAP_NET_ADMIN and CAP_NET_RAW in the host's network namespace"
    } else if mentions(&["no space left", "cannot allocate memory", "no buffer space"]) {
        "a set is full or the kernel is out of memory; free memory or reduce the number of Services"
    } else if mentions(&["xtables lock", "resource temporarily unavailable", "device or resource busy"]) {
        "another program is holding the packet filter lock; the agent retries automatically"
    } else if mentions(&[
        "not supported",
        "no such file or directory",
        "module",
        "protocol not available",
        "no chain/target/match",
    ]) {
        "the kernel lacks a module or feature; load it with modprobe, or set another mode in /etc/fairlead/agent.toml"
    } else {
        "the agent retries automatically; for details, run `journalctl -u fairlead-agent` on the node"
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{DataplaneAnswer, DataplaneDiff};

    fn node(change: impl FnOnce(&mut NodeProgress)) -> NodeProgress {
        let mut node = NodeProgress {
            name: "n1".into(),
            live: true,
            acknowledged: 60,
            mode: "nftables".into(),
            server: "s1".into(),
            ..NodeProgress::default()
        };
        change(&mut node);
        node
    }

    fn dataplane_with_drift(count: u64, error: &str) -> NodeDataplane {
        let names = (0..count).map(|n| format!("element {n} missing")).collect();
        let diff = error.is_empty().then_some(DataplaneDiff { names, count, revision: 60, settings: Vec::new() });
        let answer = DataplaneAnswer { diff, error: error.into(), ..DataplaneAnswer::default() };
        NodeDataplane { node: "n1".into(), answer: Some(answer) }
    }

    #[test]
    fn each_node_failure_has_message_and_hint() {
        let unresponsive = NodeDataplane { node: "n1".into(), answer: None };
        let healthy = dataplane_with_drift(0, "");
        let mut wrong_sysctl = dataplane_with_drift(0, "");
        let diff = wrong_sysctl.answer.as_mut().and_then(|answer| answer.diff.as_mut()).unwrap();
        diff.settings = vec!["net.ipv4.vs.conntrack = 0, not 1".into()];
        for (node, dataplane, expected, hint) in [
            (node(|_| {}), Some(healthy.clone()), "", ""),
            (node(|node| node.server.clear()), None, "the agent is not connected to any server", "systemctl status"),
            (node(|_| {}), None, "the agent has sent no heartbeat", "systemctl status"),
            (node(|node| node.live = false), Some(healthy.clone()), "lease has expired", "renews its lease"),
            (
                node(|node| node.acknowledged = 55),
                Some(healthy.clone()),
                "the node is at revision 55, 5 behind",
                "slow or stuck",
            ),
            (
                node(|_| {}),
                Some(dataplane_with_drift(7, "")),
                "another program changed the kernel rules: 7 differences",
                "fairlead events --for node/n1",
            ),
            (node(|_| {}), Some(wrong_sysctl), "net.ipv4.vs.conntrack = 0, not 1", "/etc/sysctl.d"),
            (node(|_| {}), Some(unresponsive), "did not respond in time", "run the check again"),
            (
                node(|_| {}),
                Some(dataplane_with_drift(0, "netlink: Operation not permitted")),
                "failed to compare",
                "CAP_NET_ADMIN",
            ),
            (
                node(|node| node.error = "nft is not installed: …".into()),
                Some(healthy.clone()),
                "the kernel rejected the rules",
                "install",
            ),
            (
                node(|node| node.error = "netlink, frontends: No space left on device".into()),
                Some(healthy.clone()),
                "rejected",
                "a set is full",
            ),
            (
                node(|node| node.error = "Another app is currently holding the xtables lock".into()),
                Some(healthy.clone()),
                "rejected",
                "another program",
            ),
            (node(|node| node.error = "Operation not supported".into()), Some(healthy.clone()), "rejected", "modprobe"),
            (node(|node| node.error = "odd".into()), Some(healthy.clone()), "rejected", "journalctl"),
        ] {
            let results = check_node(&node, 60, dataplane.as_ref());
            let failures: Vec<_> = results
                .iter()
                .filter(|finding| finding.level == crate::client::diagnosis::findings::Level::Wrong)
                .collect();
            assert_eq!(failures.len(), usize::from(!expected.is_empty()), "{results:?}");
            assert!(
                failures.iter().all(|finding| finding.text.contains(expected) && finding.hint.contains(hint)),
                "{expected}: {results:?}"
            );
            assert!(failures.iter().all(|finding| topic::ALL.contains(&finding.topic)), "{results:?}");
        }
    }

    #[test]
    fn notes_ejected_endpoints() {
        let mut dataplane = dataplane_with_drift(0, "");
        let (service, endpoint, reason) = ("shop/web".into(), "10.0.0.1:80".into(), "Refused".into());
        dataplane.answer.as_mut().unwrap().ejections = vec![Ejection { service, endpoint, reason, duration_ms: 1 }];
        let findings = check_node(&node(|_| {}), 60, Some(&dataplane));
        assert_eq!(findings.last().unwrap().details, ["10.0.0.1:80 of Service shop/web: Refused"]);
        assert!(!any_wrong(findings.iter()));
    }

    #[test]
    fn lists_workload_problems() {
        let report = |count: u32| WorkloadReport {
            found: [("file".to_owned(), 2), ("systemd".to_owned(), 1)].into(),
            problems: (0..count).map(|n| format!("file {n}.yaml: wrong")).collect(),
            problem_count: count,
            stopped: 1,
        };
        let healthy = check_workloads(&node(|_| {}), &report(0));
        assert_eq!(healthy.text, "workloads: 2 from file, 1 from systemd; not running: 1");
        let failing = check_workloads(&node(|_| {}), &report(7));
        assert!(failing.text.contains("7 problems") && failing.hint.contains("n1"), "{failing:?}");
        assert_eq!(
            (failing.details[0].as_str(), failing.details[MAX_LISTED_DETAILS].as_str()),
            ("file 0.yaml: wrong", "and 2 more")
        );
    }

    #[test]
    fn reports_empty_cluster_and_truncates_drift_details() {
        assert!(evaluate(&StatusResponse::default(), 1, &[]).is_empty());
        assert!(crate::client::diagnosis::check::render_sections(&sections(&[])).contains("no node has an agent"));
        let finding = check_drift(&node(|_| {}), &dataplane_with_drift(7, ""));
        assert_eq!(finding.details.len(), MAX_LISTED_DETAILS + 1);
        assert_eq!(finding.details[MAX_LISTED_DETAILS], "and 2 more");
        let evaluated = vec![NodeFindings { node: "n1".into(), mode: "nftables".into(), findings: vec![finding] }];
        assert_eq!(to_json(&evaluated)[0]["ok"], false);
    }

    #[test]
    fn hint_recognizes_the_agents_error_for_a_missing_program() {
        let error = fairlead_agent::kernel::KernelError::Missing { program: "nft".into(), package: "nftables" };
        assert_eq!(kernel_error_hint(&error.to_string()), "install the missing program on the node");
    }
}
