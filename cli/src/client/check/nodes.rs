//! Evaluates each node's agent, data plane and workloads into findings. Pure.

use crate::client::check::{Section, conditions, topic};
use crate::client::findings::{Finding, any_wrong};
use crate::options::duration::format_millis;
use fairlead_proto::v1::{NodeDataplane, NodeProgress, StatusResponse, WorkloadReport};
use serde_json::{Value, json};

/// Maximum number of differences or workload problems listed for one node.
const NAMED: usize = 5;

/// The findings for one node.
pub struct Checked {
    node: String,
    mode: String,
    findings: Vec<Finding>,
}

/// Evaluates every node against the cluster's current revision and returns the result as JSON.
pub fn judged(status: &StatusResponse, kernels: &[NodeDataplane]) -> Value {
    let checked = judge(status, status.revision, kernels);
    let healthy = !checked.is_empty() && !any_wrong(checked.iter().flat_map(|one| &one.findings));
    json!({"ok": healthy, "nodes": to_json(&checked)})
}

/// Returns one section per node, or a failure if there are no nodes.
pub fn sections(checked: &[Checked]) -> Vec<Section> {
    let section = |one: &Checked| Section::new(format!("node {}", one.node), one.findings.clone());
    if checked.is_empty() {
        let none = Finding::wrong("no node has an agent", "run `fairlead agent --server HOST:7400` on each node");
        return vec![Section::new("nodes", vec![none.see(topic::NODES)])];
    }
    checked.iter().map(section).collect()
}

/// Returns the findings of each node as JSON.
pub fn to_json(checked: &[Checked]) -> Vec<Value> {
    let node = |one: &Checked| {
        let findings = one.findings.iter().map(Finding::to_json).collect::<Vec<_>>();
        json!({"node": one.node, "mode": one.mode, "ok": !any_wrong(one.findings.iter()), "findings": findings})
    };
    checked.iter().map(node).collect()
}

/// Evaluates every node, expecting it to have programmed `revision`.
pub fn judge(status: &StatusResponse, revision: u64, kernels: &[NodeDataplane]) -> Vec<Checked> {
    let checked = |node: &NodeProgress| {
        let kernel = kernels.iter().find(|kernel| kernel.node == node.name);
        let findings = [findings(node, revision, kernel), conditions::judge(node)].concat();
        Checked { node: node.name.clone(), mode: node.mode.clone(), findings }
    };
    status.nodes.iter().map(checked).collect()
}

fn findings(node: &NodeProgress, revision: u64, kernel: Option<&NodeDataplane>) -> Vec<Finding> {
    let Some(kernel) = kernel else {
        let silent = format_millis(i64::try_from(node.silent_ms).unwrap_or(i64::MAX));
        let text = if node.server.is_empty() {
            "the agent is not connected to any server".to_owned()
        } else {
            format!("the agent has sent no heartbeat for {silent}")
        };
        let hint = format!(
            "run `systemctl status fairlead-agent` on {}; the node keeps its current rules in the meantime",
            node.name
        );
        return vec![Finding::wrong(text, hint).see(topic::NODES)];
    };
    let mut findings = vec![Finding::fine(format!("connected to {}, mode {}", node.server, node.mode))];
    if node.mode == "dry-run" {
        findings.push(Finding::note("mode dry-run: rules are computed but not installed in the kernel"));
    }
    if !node.live {
        let hint = "the agent renews its lease automatically; if it does not, check the agent's log";
        findings.push(Finding::wrong("the node's lease has expired", hint).see(topic::NODES));
    }
    if !node.error.is_empty() {
        let text = format!("the kernel rejected the rules: {}", node.error);
        findings.push(Finding::wrong(text, hint(&node.error)).see(topic::DATA_PLANE));
    } else if node.acknowledged < revision {
        let text = format!(
            "the node is at revision {}, {} behind the cluster",
            node.acknowledged,
            revision.saturating_sub(node.acknowledged)
        );
        let hint = "the agent is slow or stuck; check its log and the host's load";
        findings.push(Finding::wrong(text, hint).see(topic::NODES));
    } else {
        findings.push(Finding::fine(format!("the node has programmed revision {}", node.acknowledged)));
    }
    findings.push(drift(node, kernel));
    findings.extend(node.workloads.iter().map(|report| workloads(node, report)));
    let settings = kernel.answer.iter().filter_map(|answer| answer.diff.as_ref()).flat_map(|diff| &diff.settings);
    findings.extend(settings.map(|setting| {
        let hint = "set this sysctl on the node and persist it in /etc/sysctl.d; the agent sets it only at startup";
        Finding::wrong(setting.as_str(), hint).see(topic::DATA_PLANE)
    }));
    findings
}

/// Summarizes the workloads that the agent found on its host, or lists their problems.
fn workloads(node: &NodeProgress, report: &WorkloadReport) -> Finding {
    if report.problem_count == 0 {
        let of = |(source, count): (&String, &u32)| format!("{count} from {source}");
        let found: Vec<String> = report.found.iter().map(of).collect();
        let found = if found.is_empty() { "none".to_owned() } else { found.join(", ") };
        let stopped = if report.stopped == 0 { String::new() } else { format!("; not running: {}", report.stopped) };
        return Finding::fine(format!("workloads: {found}{stopped}"));
    }
    let details = named(&report.problems, report.problem_count.into());
    let hint = format!(
        "fix or remove the invalid definitions on {}; the last valid versions stay in service until then",
        node.name
    );
    let text = format!("workloads: {} problem(s)", report.problem_count);
    Finding::wrong(text, hint).with(details).see(topic::WORKLOADS)
}

/// Returns the first [`MAX_LISTED_DETAILS`] of `names`, followed by a line that counts the rest of `total`.
fn named(names: &[String], count: u64) -> Vec<String> {
    let mut details: Vec<String> = names.iter().take(NAMED).cloned().collect();
    let more = count.saturating_sub(details.len() as u64);
    details.extend((more > 0).then(|| format!("and {more} more")));
    details
}

fn drift(node: &NodeProgress, kernel: &NodeDataplane) -> Finding {
    let Some(answer) = &kernel.answer else {
        let hint = "the agent or its kernel is busy; run the check again";
        return Finding::wrong("the agent did not respond in time", hint).see(topic::NODES);
    };
    match &answer.diff {
        Some(diff) if diff.count == 0 => Finding::fine("the kernel rules match the desired state"),
        Some(diff) => {
            let hint = format!(
                "the agent repairs them automatically; to see whether it keeps happening, run `fairlead \
                     events --for node/{}`",
                node.name
            );
            Finding::wrong(format!("another program changed the kernel rules: {} difference(s)", diff.count), hint)
                .with(named(&diff.names, diff.count))
                .see(topic::DRIFT)
        }
        None if !answer.error.is_empty() && answer.error != node.error => {
            let text = format!("failed to compare the kernel rules with the desired state: {}", answer.error);
            Finding::wrong(text, hint(&answer.error)).see(topic::DATA_PLANE)
        }
        None if !answer.error.is_empty() => {
            Finding::note("the kernel rules could not be compared with the desired state")
        }
        None => Finding::unexamined(
            "the agent is too old to compare the kernel rules with the desired state",
            "upgrade the node's agent",
        )
        .see(topic::DRIFT),
    }
}

/// Returns the hint for a data plane error, chosen by the text of the error.
fn hint(error: &str) -> &'static str {
    let has = |parts: &[&str]| parts.iter().any(|part| error.to_ascii_lowercase().contains(part));
    if has(&["is not installed"]) {
        "install the missing program on the node"
    } else if has(&["not permitted", "permission denied", "need to be root"]) {
        "the agent needs root, or CAP_NET_ADMIN and CAP_NET_RAW in the host's network namespace"
    } else if has(&["no space left", "cannot allocate memory", "no buffer space"]) {
        "a set is full or the kernel is out of memory; free memory or reduce the number of Services"
    } else if has(&["xtables lock", "resource temporarily unavailable", "device or resource busy"]) {
        "another program is holding the packet filter lock; the agent retries automatically"
    } else if has(&[
        "not supported",
        "no such file or directory",
        "module",
        "protocol not available",
        "no chain/target/match",
    ]) {
        "the kernel lacks a module or feature; load it with modprobe, or choose another --mode"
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

    fn kernel(count: u64, error: &str) -> NodeDataplane {
        let names = (0..count).map(|n| format!("element {n} missing")).collect();
        let diff = error.is_empty().then_some(DataplaneDiff { names, count, revision: 60, settings: Vec::new() });
        let answer = DataplaneAnswer { diff, error: error.into(), ..DataplaneAnswer::default() };
        NodeDataplane { node: "n1".into(), answer: Some(answer) }
    }

    #[test]
    fn each_node_failure_has_message_and_hint() {
        let silent = NodeDataplane { node: "n1".into(), answer: None };
        let fine = kernel(0, "");
        let mut unset = kernel(0, "");
        let diff = unset.answer.as_mut().and_then(|answer| answer.diff.as_mut()).unwrap();
        diff.settings = vec!["net.ipv4.vs.conntrack = 0, not 1".into()];
        for (node, kernel, says, hint) in [
            (node(|_| {}), Some(fine.clone()), "", ""),
            (node(|node| node.server.clear()), None, "the agent is not connected to any server", "systemctl status"),
            (node(|_| {}), None, "the agent has sent no heartbeat", "systemctl status"),
            (node(|node| node.live = false), Some(fine.clone()), "lease has expired", "renews its lease"),
            (
                node(|node| node.acknowledged = 55),
                Some(fine.clone()),
                "the node is at revision 55, 5 behind",
                "slow or stuck",
            ),
            (
                node(|_| {}),
                Some(kernel(7, "")),
                "another program changed the kernel rules: 7 difference(s)",
                "fairlead events --for node/n1",
            ),
            (node(|_| {}), Some(unset), "net.ipv4.vs.conntrack = 0, not 1", "/etc/sysctl.d"),
            (node(|_| {}), Some(silent), "did not respond in time", "run the check again"),
            (node(|_| {}), Some(kernel(0, "netlink: Operation not permitted")), "failed to compare", "CAP_NET_ADMIN"),
            (
                node(|node| node.error = "nft is not installed: …".into()),
                Some(fine.clone()),
                "the kernel rejected the rules",
                "install",
            ),
            (
                node(|node| node.error = "netlink, frontends: No space left on device".into()),
                Some(fine.clone()),
                "rejected",
                "a set is full",
            ),
            (
                node(|node| node.error = "Another app is currently holding the xtables lock".into()),
                Some(fine.clone()),
                "rejected",
                "another program",
            ),
            (node(|node| node.error = "Operation not supported".into()), Some(fine.clone()), "rejected", "modprobe"),
            (node(|node| node.error = "odd".into()), Some(fine.clone()), "rejected", "journalctl"),
        ] {
            let found = findings(&node, 60, kernel.as_ref());
            let wrong: Vec<_> = found.iter().filter(|one| one.level == crate::client::findings::Level::Wrong).collect();
            assert_eq!(wrong.len(), usize::from(!says.is_empty()), "{found:?}");
            assert!(wrong.iter().all(|one| one.text.contains(says) && one.hint.contains(hint)), "{says}: {found:?}");
            assert!(wrong.iter().all(|one| topic::ALL.contains(&one.see)), "{found:?}");
        }
    }

    #[test]
    fn lists_workload_problems() {
        let report = |count: u32| WorkloadReport {
            found: [("file".to_owned(), 2), ("systemd".to_owned(), 1)].into(),
            problems: (0..count).map(|n| format!("file {n}.yaml: wrong")).collect(),
            problem_count: count,
            stopped: 1,
        };
        let fine = workloads(&node(|_| {}), &report(0));
        assert_eq!(fine.text, "workloads: 2 from file, 1 from systemd; not running: 1");
        let wrong = workloads(&node(|_| {}), &report(7));
        assert!(wrong.text.contains("7 problem(s)") && wrong.hint.contains("n1"), "{wrong:?}");
        assert_eq!((wrong.details[0].as_str(), wrong.details[NAMED].as_str()), ("file 0.yaml: wrong", "and 2 more"));
    }

    #[test]
    fn reports_empty_cluster_and_truncates_drift_details() {
        assert!(judge(&StatusResponse::default(), 1, &[]).is_empty());
        assert!(crate::client::check::text(&sections(&[])).contains("no node has an agent"));
        let found = drift(&node(|_| {}), &kernel(7, ""));
        assert_eq!(found.details.len(), NAMED + 1);
        assert_eq!(found.details[NAMED], "and 2 more");
        let checked = vec![Checked { node: "n1".into(), mode: "nftables".into(), findings: vec![found] }];
        assert_eq!(to_json(&checked)[0]["ok"], false);
    }
}
