//! The findings about NetworkPolicies: whether they hold, and what they mean for one client. Pure.

use super::check::topic;
use super::findings::{Finding, Level};
use super::why::{Diagnosis, ServiceFacts};
use crate::client::plural::{counted, counted_as};
use crate::client::policy::denial_cells;
use fairlead_proto::v1::{
    DenialReport, ExplainPolicyResponse, PolicyDecision, PolicyMode, PolicyNodeStatus, PolicyStatus,
};
use std::collections::BTreeMap;

/// Maximum number of targets or callers that one finding names.
const MAX_NAMED: usize = 5;

/// Returns the findings of `check`. There are none in a cluster that does not use policies.
pub fn evaluate_status(status: &PolicyStatus) -> Vec<Finding> {
    let count = status.policies;
    let mut findings = Vec::new();
    for node in status.nodes.iter().filter(|node| !node.problem.is_empty()) {
        // A stopped agent leaves its rules in place.
        let policies = if node.live { "the NetworkPolicies" } else { "changes to the NetworkPolicies" };
        let text = format!("node {} does not apply {policies}: {}", node.name, node.problem);
        let hint = format!("on {}, read `journalctl -u fairlead-agent`", node.name);
        let breaks_isolation = node.live && expects_isolation(status);
        findings.push(if breaks_isolation { Finding::wrong(text, hint) } else { Finding::warn(text, hint) });
    }
    findings.extend(status.nodes.iter().filter_map(evaluate_lost_stamps));
    match status.mode() {
        PolicyMode::Off if count == 0 => {}
        PolicyMode::Off => findings.push(Finding::note(format!(
            "the mode is off, so {} no effect",
            counted_as(count, "NetworkPolicy object has", "NetworkPolicy objects have")
        ))),
        _ if !findings.is_empty() => {}
        PolicyMode::Audit => findings
            .push(Finding::ok(format!("all nodes audit {}, and drop nothing", counted(count, "NetworkPolicy object")))),
        PolicyMode::Enforce => {
            findings.push(Finding::ok(format!("all nodes enforce {}", counted(count, "NetworkPolicy object"))))
        }
    }
    if status.mode() == PolicyMode::Enforce && !status.audited_namespaces.is_empty() {
        findings.push(Finding::note(format!(
            "these namespaces are only audited: {}",
            status.audited_namespaces.join(", ")
        )));
    }
    findings.extend(evaluate_stamps(status));
    let hint = "compare it with `fairlead get pods --show-labels`";
    findings.extend(status.unmatched_selectors.iter().map(|selector| Finding::warn(&selector.message, hint)));
    let hint = "give each workload a user, a port or a container of its own, or do not rely on the policy for this pod";
    findings.extend(status.gaps.iter().map(|gap| Finding::warn(gap, hint)));
    if !status.restricted_users.is_empty() {
        let users = status.restricted_users.join(", ");
        findings.push(Finding::advice(format!("egress policies apply to every process of these users: {users}")));
    }
    findings.into_iter().map(|finding| finding.with_topic(topic::NETWORK_POLICIES)).collect()
}

/// Returns whether a node may pass what the policies deny. That includes one whose agent is away, with its old rules.
pub fn lacks_enforcement(status: &PolicyStatus) -> bool {
    expects_isolation(status) && status.nodes.iter().any(|node| !node.problem.is_empty())
}

fn expects_isolation(status: &PolicyStatus) -> bool {
    status.mode() == PolicyMode::Enforce && status.policies > 0
}

fn evaluate_stamps(status: &PolicyStatus) -> Option<Finding> {
    let nodes: Vec<String> = status.nodes.iter().filter(|node| node.unstamped).map(|node| node.name.clone()).collect();
    let text = format!(
        "these nodes cannot show that their rules have allowed a connection, so denied ones can pass from or to them while \
         a node lacks current rules: {}",
        join_some(&nodes)
    );
    let hint = "upgrade their agents and all servers; an agent in an unprivileged container may never be able to";
    (expects_isolation(status) && !nodes.is_empty()).then(|| Finding::warn(text, hint))
}

/// Warns if a node drops other nodes' connections because the network has changed their hop limit.
fn evaluate_lost_stamps(node: &PolicyNodeStatus) -> Option<Finding> {
    let text = format!(
        "node {} drops even allowed connections from {}, because they arrive without the stamp of the NetworkPolicies",
        node.name,
        join_some(&node.stamps_lost_from)
    );
    let cause =
        "the stamp is the TTL (hop limit), so it is lost over more than 16 routers, or where the TTL is rewritten";
    let hint = "use the pod network or a VPN between the nodes, or run `fairlead policy mode audit`";
    (!node.stamps_lost_from.is_empty()).then(|| Finding::warn(text, hint).with_details(vec![cause.to_owned()]))
}

/// Adds the stamps that are lost on the way to a Service's endpoints to its diagnosis.
pub fn add_lost_stamps(diagnosis: &mut Diagnosis, facts: &ServiceFacts, status: &PolicyStatus) {
    let endpoints = || facts.endpoints.iter().flat_map(|record| &record.endpoints);
    let hosts = || status.nodes.iter().filter(|node| endpoints().any(|endpoint| endpoint.node_name == node.name));
    let findings = hosts().filter_map(evaluate_lost_stamps);
    let cut_off = facts.paths.as_ref().map(|paths| paths.cut_off_from_endpoints(&facts.path())).unwrap_or_default();
    let loses_stamps = |sender: &&String| hosts().any(|host| host.stamps_lost_from.contains(sender));
    if cut_off.is_empty() || !cut_off.iter().all(loses_stamps) {
        diagnosis.findings.extend(findings);
        return;
    }
    // The test connections are recognized by their hop limit too, so their failure says nothing about the endpoints.
    diagnosis.findings.retain(|finding| finding.level != Level::Wrong || finding.topic != topic::ENDPOINTS);
    diagnosis.findings.extend(findings.map(|finding| Finding { level: Level::Wrong, ..finding }));
    "fairlead policy status".clone_into(&mut diagnosis.next_command);
}

/// Names the selectors of a namespace's policies that match no pod. They may be meant for another Service.
pub fn evaluate_selectors(status: &PolicyStatus, namespace: &str) -> Vec<Finding> {
    let in_namespace = status.unmatched_selectors.iter().filter(|selector| selector.namespace == namespace);
    in_namespace.take(MAX_NAMED).map(|selector| Finding::note(&selector.message)).collect()
}

/// Says whether `client` may connect. Targets with the same reasons share a finding.
pub fn evaluate_client(client: &str, response: &ExplainPolicyResponse) -> Vec<Finding> {
    if response.mode() == PolicyMode::Off {
        return vec![Finding::ok(format!("no NetworkPolicy applies to {client}, because the mode is off"))];
    }
    let mut groups: BTreeMap<(Outcome, Vec<String>), Vec<String>> = BTreeMap::new();
    for verdict in &response.verdicts {
        let [egress, ingress] = [&verdict.egress, &verdict.ingress].map(|it| it.clone().unwrap_or_default());
        let reasons = vec![describe("the client's egress", &egress), describe("the destination's ingress", &ingress)];
        let target = verdict.target.clone().unwrap_or_default();
        let outcome = Outcome::of(&egress).max(Outcome::of(&ingress));
        groups.entry((outcome, reasons)).or_default().push(format!("{}/{}", target.address, target.protocol));
    }
    let hint = "fairlead policy denials";
    let mut findings = Vec::new();
    for ((outcome, reasons), targets) in groups {
        let targets = join_some(&targets);
        let finding = match outcome {
            Outcome::Allowed => Finding::ok(format!("{client} may connect to {targets}")),
            Outcome::Audited => Finding::warn(format!("{client} may connect to {targets} only in audit mode"), hint),
            Outcome::Denied => Finding::wrong(format!("{client} may not connect to {targets}"), hint),
        };
        findings.push(finding.with_details(reasons));
    }
    if !response.client_gap.is_empty() {
        findings.push(Finding::note(format!("{client} cannot be told from its neighbours: {}", response.client_gap)));
    }
    findings
}

/// Names the callers that were dropped. That is no fault, since it may be just what the policies are for.
pub fn evaluate_denials(report: &DenialReport) -> Option<Finding> {
    let describe = |[caller, destination, port, ..]: [String; 7]| format!("{caller} to {destination} at {port}");
    let dropped: Vec<String> = report.denials.iter().filter(|it| !it.audited).map(denial_cells).map(describe).collect();
    let text =
        format!("NetworkPolicies have just dropped connections: {}; --from CLIENT tells why", join_some(&dropped));
    (!dropped.is_empty()).then(|| Finding::note(text))
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Allowed,
    Audited,
    Denied,
}

impl Outcome {
    fn of(decision: &PolicyDecision) -> Self {
        match (decision.allowed, decision.audited) {
            (true, _) => Self::Allowed,
            (false, true) => Self::Audited,
            (false, false) => Self::Denied,
        }
    }
}

fn describe(subject: &str, decision: &PolicyDecision) -> String {
    let policies = match decision.policies.as_slice() {
        [] => "a NetworkPolicy that you may not read".to_owned(),
        names => format!("NetworkPolicy {}", names.join(", ")),
    };
    if !decision.exemption.is_empty() {
        format!("{subject} is open: {}", decision.exemption)
    } else if decision.allowed {
        format!("{subject} is allowed by {policies}")
    } else {
        format!("{subject} is denied: it is isolated by {policies}, and no rule matches")
    }
}

fn join_some(names: &[String]) -> String {
    match names.split_at_checked(MAX_NAMED) {
        Some((named, rest)) if !rest.is_empty() => format!("{} and {} more", named.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absent_agent_does_not_count_as_enforcing() {
        let lacks = |mode: PolicyMode, problem: &str| {
            let nodes = vec![PolicyNodeStatus { problem: problem.into(), ..PolicyNodeStatus::default() }];
            lacks_enforcement(&PolicyStatus { mode: mode.into(), policies: 1, nodes, ..PolicyStatus::default() })
        };
        assert!(lacks(PolicyMode::Enforce, "its agent is away"));
        assert!(!lacks(PolicyMode::Audit, "its agent is away"));
        assert!(!lacks(PolicyMode::Enforce, ""));
    }

    #[test]
    fn lost_stamps_replace_the_all_clear() {
        let node = PolicyNodeStatus { name: "n1".into(), stamps_lost_from: vec!["n2".into()], ..Default::default() };
        let status =
            PolicyStatus { mode: PolicyMode::Enforce.into(), policies: 1, nodes: vec![node], ..Default::default() };
        let findings = evaluate_status(&status);
        assert_eq!(Vec::from_iter(findings.iter().map(|finding| finding.level)), [Level::Warn]);
        assert!(findings[0].text.starts_with("node n1 drops even allowed connections from n2"));
    }

    #[test]
    fn node_without_rules_fails_only_where_isolation_is_expected() {
        let levels = |mode: PolicyMode, policies, problem: &str| {
            let nodes =
                vec![PolicyNodeStatus { name: "n1".into(), live: true, problem: problem.into(), ..Default::default() }];
            let status = PolicyStatus { mode: mode.into(), policies, nodes, ..PolicyStatus::default() };
            evaluate_status(&status).iter().map(|finding| finding.level).collect::<Vec<_>>()
        };
        assert_eq!(levels(PolicyMode::Off, 0, ""), []);
        assert_eq!(levels(PolicyMode::Enforce, 1, ""), [Level::Ok]);
        assert_eq!(levels(PolicyMode::Enforce, 1, "lifted"), [Level::Wrong]);
        assert_eq!(levels(PolicyMode::Enforce, 0, "lifted"), [Level::Warn]);
        assert_eq!(levels(PolicyMode::Audit, 1, "lifted"), [Level::Warn]);
    }
}
