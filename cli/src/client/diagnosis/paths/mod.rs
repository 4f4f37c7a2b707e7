//! Turns the nodes' test connections to Services into findings, for `why`, `check` and the UI. Pure.
//!
//! Invariants:
//! - Only a connection that passed yields a finding of success.
//! - A connection that failed yields a failure, whatever its cause.
//! - A failure that there was no time to confirm yields a warning.
//! - A path that applies to a Service and has no result is reported as not tested.

mod failures;
mod gaps;
#[cfg(test)]
pub mod tests;

use crate::client::agent_mode;
use crate::client::diagnosis::check::topic;
use crate::client::diagnosis::findings::Finding;
use crate::client::plural::{counted, counted_as};
use fairlead_proto::v1::{
    DataplaneRequest, NodeDataplane, NodeProgress, PathKind, PathOutcome, PathQuery, PathResult, Service,
    UntestedReason,
};
pub use gaps::is_testable;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of names in a sentence, of lines under a finding, and of findings of one kind.
const MAX_LISTED: usize = 5;
const TOO_OLD: &str = "the agent or its server is too old to send test connections";

/// Returns the request that makes every node test `service`, which is `namespace/name`, or a sample of all Services.
pub fn request(service: Option<String>) -> DataplaneRequest {
    let query = PathQuery { services: service.into_iter().collect(), ..PathQuery::default() };
    DataplaneRequest { paths: Some(query), ..DataplaneRequest::default() }
}

/// Returns the `namespace/name` of a Service.
pub fn service_path(service: &Service) -> String {
    service.metadata.as_ref().map(|metadata| format!("{}/{}", metadata.namespace, metadata.name)).unwrap_or_default()
}

/// A result and the node that sent the test connections.
#[derive(Clone, Debug)]
struct Probe {
    sender: String,
    result: PathResult,
}

impl Probe {
    fn passed(&self) -> bool {
        self.result.outcome() == PathOutcome::Passed
    }

    fn failed(&self) -> bool {
        matches!(self.result.outcome(), PathOutcome::PathFailed | PathOutcome::EndpointsFailed)
    }

    fn is_unconfirmed(&self) -> bool {
        self.result.untested_reason() == UntestedReason::Unconfirmed
    }

    /// Names the destination, such as "NodePort 192.0.2.1:30080".
    fn destination(&self) -> String {
        let kind = match self.result.kind() {
            PathKind::ClusterIp => "ClusterIP",
            PathKind::NodePort => "NodePort",
            PathKind::LoadBalancer => "LoadBalancer address",
            PathKind::Unspecified => "address",
        };
        format!("{kind} {}", self.result.address)
    }
}

/// The nodes' responses to one [`request`].
#[derive(Clone, Debug, Default)]
pub struct PathTests {
    /// Why the request failed, if it did.
    error: Option<String>,
    /// The nodes that responded, each with the reason if it sent no test connections.
    responders: BTreeMap<String, Option<String>>,
    /// The results by `namespace/name`.
    probes: BTreeMap<String, Vec<Probe>>,
    /// The nodes that have both sent and translated a connection that passed.
    proven: BTreeSet<String>,
    /// The results with a fault of the path, by the node that translates.
    broken: BTreeMap<String, Vec<Probe>>,
    /// Some node left Services out because of its limits.
    is_sample: bool,
}

impl PathTests {
    /// Indexes the responses, or keeps the error from requesting them.
    pub fn new(responses: Result<Vec<NodeDataplane>, String>) -> Self {
        let mut tests = Self { error: responses.as_ref().err().cloned(), ..Self::default() };
        let (mut senders, mut translators) = (BTreeSet::new(), BTreeSet::new());
        for NodeDataplane { node, answer } in responses.unwrap_or_default() {
            let Some(answer) = answer else { continue };
            let refusal = if answer.error.is_empty() { TOO_OLD } else { &answer.error };
            tests.responders.insert(node.clone(), answer.paths.is_none().then(|| refusal.to_owned()));
            let paths = answer.paths.unwrap_or_default();
            tests.is_sample |= paths.left_out > 0;
            for result in paths.results {
                let probe = Probe { sender: node.clone(), result };
                if probe.passed() {
                    senders.insert(node.clone());
                    translators.insert(probe.result.node.clone());
                } else if probe.result.outcome() == PathOutcome::PathFailed {
                    tests.broken.entry(probe.result.node.clone()).or_default().push(probe.clone());
                }
                tests.probes.entry(probe.result.service.clone()).or_default().push(probe);
            }
        }
        tests.proven = &senders & &translators;
        tests
    }

    fn of(&self, service: &str) -> &[Probe] {
        self.probes.get(service).map_or(&[], Vec::as_slice)
    }

    /// Returns true if some node has a result for `service`, even if only that it was not tested.
    pub fn includes(&self, service: &str) -> bool {
        self.probes.contains_key(service)
    }

    /// Returns true if a connection to `service` passed or failed.
    pub fn was_tested(&self, service: &str) -> bool {
        self.of(service).iter().any(|probe| probe.passed() || probe.failed())
    }

    /// Returns true if a connection to `service` passed.
    pub fn has_passed(&self, service: &str) -> bool {
        self.of(service).iter().any(Probe::passed)
    }

    /// Returns true if connections to `service` have failed, and some node is still testing it.
    pub fn is_unconfirmed(&self, service: &str) -> bool {
        self.of(service).iter().any(Probe::is_unconfirmed)
    }

    /// Returns true if one kind of path to `service`, such as its NodePorts, failed and never passed.
    pub fn is_unreachable(&self, service: &str) -> bool {
        let kinds = |test: fn(&Probe) -> bool| -> BTreeSet<PathKind> {
            self.of(service).iter().filter(|probe| test(probe)).map(|probe| probe.result.kind()).collect()
        };
        !kinds(Probe::failed).is_subset(&kinds(Probe::passed))
    }

    /// Returns the nodes from which the endpoints of `service` did not answer.
    pub fn cut_off_from_endpoints(&self, service: &str) -> BTreeSet<&String> {
        let failed = self.of(service).iter().filter(|probe| probe.result.outcome() == PathOutcome::EndpointsFailed);
        failed.map(|probe| &probe.sender).collect()
    }

    /// Returns true if connections from and through `node` passed.
    pub fn proves_node(&self, node: &str) -> bool {
        self.proven.contains(node)
    }

    /// Returns true if every live node that carries traffic took part.
    pub fn is_complete(&self, nodes: &[NodeProgress]) -> bool {
        nodes.iter().filter(|node| carries_traffic(node)).all(|node| self.absence(node).is_none())
    }

    /// Returns true if Services were left out, while the others passed on every node and found no broken path.
    pub fn is_passed_sample(&self, nodes: &[NodeProgress]) -> bool {
        self.is_sample
            && self.broken.is_empty()
            && nodes.iter().filter(|node| carries_traffic(node)).all(|node| self.proves_node(&node.name))
    }

    /// Returns true if the node was asked and did not respond.
    fn is_silent(&self, node: &str) -> bool {
        self.error.is_none() && !self.responders.contains_key(node)
    }

    /// Returns why a node sent no test connection at all, or `None` if it took part.
    fn absence(&self, node: &NodeProgress) -> Option<&str> {
        match self.responders.get(&node.name) {
            Some(None) => None,
            _ if agent_mode::is_dry_run(&node.mode) => Some("mode dry-run installs no rules"),
            Some(Some(refusal)) => Some(refusal),
            None => Some("the agent did not respond"),
        }
    }

    /// Returns the failures of a Service: connections that failed, and addresses that no node answers for.
    pub fn service_failures(&self, service: &Service, nodes: &[NodeProgress]) -> Vec<Finding> {
        let mut findings = failures::of_connections(self.of(&service_path(service)).iter(), failures::list_endpoints);
        findings.extend(failures::of_addresses(self, [service], nodes));
        findings.extend(failures::unconfirmed(self.of(&service_path(service)).iter()));
        findings
    }

    /// Returns true if a LoadBalancer address of a Service is known not to work.
    pub fn has_failing_address(&self, service: &Service, nodes: &[NodeProgress]) -> bool {
        let is_failing = |probe: &Probe| probe.failed() && probe.result.kind() == PathKind::LoadBalancer;
        self.of(&service_path(service)).iter().any(is_failing) || self.has_unanswered_address(service, nodes)
    }

    /// Returns true if the owner of a LoadBalancer address of a Service is gone, and no other node answered for it.
    pub fn has_unanswered_address(&self, service: &Service, nodes: &[NodeProgress]) -> bool {
        failures::of_addresses(self, [service], nodes).is_some()
    }

    /// Returns what failed, what passed and what was not tested for one Service that is not an ExternalName.
    pub fn evaluate_service(&self, service: &Service, nodes: &[NodeProgress]) -> Vec<Finding> {
        let path = service_path(service);
        let mut findings = self.service_failures(service, nodes);
        findings.extend(failures::of_silent_majority(self, nodes));
        findings.extend(describe_passes(self.of(&path).iter(), !findings.is_empty()).map(Finding::ok));
        let gaps = match &self.error {
            Some(error) => vec![format!("the request to the nodes failed: {error}")],
            None => [gaps::of_nodes(self, service, nodes), gaps::of_service(self, service, nodes)].concat(),
        };
        let details = bounded(gaps, 2 * MAX_LISTED);
        let untested = if !self.was_tested(&path) {
            Finding::unexamined("traffic was not tested", "")
        } else if !self.is_complete(nodes) {
            Finding::unexamined("traffic was not tested on every node", "fairlead check")
        } else if details.is_empty() {
            return findings;
        } else {
            Finding::note("some paths were not tested")
        };
        findings.push(untested.with_details(details).with_topic(topic::TRAFFIC));
        findings
    }

    /// Returns what failed, what passed and what was not tested in a sample of `services`.
    pub fn evaluate_cluster(&self, services: &[&Service], nodes: &[NodeProgress]) -> Vec<Finding> {
        if let Some(error) = &self.error {
            let text = format!("traffic was not tested: the request to the nodes failed: {error}");
            return vec![Finding::unexamined(text, "run the check again").with_topic(topic::TRAFFIC)];
        }
        let all = || self.probes.values().flatten();
        let mut findings = failures::of_connections(all(), failures::diagnose_service);
        findings.extend(failures::of_addresses(self, services.iter().copied(), nodes));
        findings.extend(failures::unconfirmed(all()));
        let passed = self.probes.keys().filter(|service| self.has_passed(service)).count();
        let passes = describe_passes(all(), !findings.is_empty());
        findings.extend(passes.map(|text| Finding::ok(format!("{text}, for {}", counted(passed, "Service")))));
        findings.extend(self.untested_nodes(nodes));
        let is_left_out = |service: &&Service| is_testable(service) && !self.includes(&service_path(service));
        let (left_out, others): (Vec<&Service>, Vec<&Service>) = services.iter().copied().partition(is_left_out);
        if !left_out.is_empty() && !self.probes.is_empty() {
            let (count, total) = (left_out.len(), services.len());
            let text = format!(
                "the sample left out {count} of {}; `fairlead why NAME` tests any one",
                counted(total, "Service")
            );
            findings.push(Finding::note(text).with_topic(topic::TRAFFIC));
        }
        let first_gap = |service: &&Service| {
            let gaps = gaps::of_service(self, service, nodes);
            let more = if gaps.len() > 1 { format!(" (and {} more)", gaps.len() - 1) } else { String::new() };
            Some(format!("{}: {}{more}", service_path(service), gaps.first()?))
        };
        let lines: Vec<String> = others.iter().filter_map(first_gap).collect();
        if !lines.is_empty() {
            let note = Finding::note(format!(
                "{} paths that were not tested",
                counted_as(lines.len(), "Service has", "Services have")
            ));
            findings.push(note.with_details(bounded(lines, MAX_LISTED)).with_topic(topic::TRAFFIC));
        }
        findings
    }

    /// Returns the failure of the connections through one node, if any failed although their endpoints work.
    pub fn node_failure(&self, node: &str) -> Option<Finding> {
        self.broken.get(node).and_then(|probes| failures::through_node(node, &probes.iter().collect::<Vec<_>>()))
    }

    /// Returns the most serious finding about the connections through one node, or `None` if they passed.
    pub fn node_problem(&self, node: &NodeProgress) -> Option<Finding> {
        let through_node = self.probes.values().flatten().filter(|probe| probe.result.node == node.name);
        self.node_failure(&node.name)
            .or_else(|| failures::unconfirmed(through_node))
            .or_else(|| self.untested_nodes(std::slice::from_ref(node)))
    }

    /// Reports the live nodes among `nodes` on which no connection passed, as an incomplete check.
    fn untested_nodes(&self, nodes: &[NodeProgress]) -> Option<Finding> {
        let untested: Vec<_> = nodes.iter().filter(|node| node.live && !self.proves_node(&node.name)).collect();
        if untested.is_empty() {
            return None;
        }
        // The first of a node's own results stands for the others.
        let mut first_results: BTreeMap<&str, &Probe> = BTreeMap::new();
        for probe in self.probes.values().flatten().filter(|probe| !probe.passed()) {
            first_results.entry(&probe.sender).or_insert(probe);
        }
        let reason = |node: &NodeProgress| match (self.absence(node), first_results.get(node.name.as_str())) {
            (Some(absence), _) => absence.to_owned(),
            (None, Some(Probe { result, .. })) => format!("{}: {}", result.service, result.message),
            (None, None) => "no Service has a TCP port with a ready endpoint".to_owned(),
        };
        let lines = group(untested.iter().map(|node| (reason(node), node.name.as_str())));
        let lines = lines.into_iter().map(|(reason, names)| format!("{names}: {reason}")).collect();
        let text =
            format!("no test connection passed on {}, so that traffic is untested", counted(untested.len(), "node"));
        let hint = "each node needs a current agent, and a Service with a ready TCP endpoint to test";
        Some(Finding::unexamined(text, hint).with_details(bounded(lines, MAX_LISTED)).with_topic(topic::TRAFFIC))
    }
}

fn carries_traffic(node: &NodeProgress) -> bool {
    node.live && !agent_mode::is_dry_run(&node.mode)
}

/// Says which kinds of path passed. Returns `None` if none did.
fn describe_passes<'a>(probes: impl Iterator<Item = &'a Probe>, has_failures: bool) -> Option<String> {
    let mut nodes: BTreeMap<PathKind, BTreeSet<&str>> = BTreeMap::new();
    for probe in probes.filter(|probe| probe.passed()) {
        nodes.entry(probe.result.kind()).or_default().insert(&probe.result.node);
    }
    let describe = |(kind, nodes): (&PathKind, &BTreeSet<&str>)| match kind {
        PathKind::ClusterIp => format!("ClusterIP on {}", list_names(nodes)),
        PathKind::NodePort => format!("NodePort through {}", list_names(nodes)),
        PathKind::LoadBalancer => format!("LoadBalancer address through {}", list_names(nodes)),
        PathKind::Unspecified => format!("other paths through {}", list_names(nodes)),
    };
    let parts: Vec<String> = nodes.iter().map(describe).collect();
    let other = if has_failures { "other " } else { "" };
    (!parts.is_empty()).then(|| format!("{other}test connections passed: {}", parts.join("; ")))
}

/// Lists the first few `names` and counts the rest.
fn list_names(names: &BTreeSet<&str>) -> String {
    let listed = names.iter().take(MAX_LISTED).copied().collect::<Vec<_>>().join(", ");
    if names.len() > MAX_LISTED { format!("{listed} and {} more", names.len() - MAX_LISTED) } else { listed }
}

/// Returns each distinct key with the list of its names.
fn group<'a, K: Ord>(pairs: impl Iterator<Item = (K, &'a str)>) -> Vec<(K, String)> {
    let mut groups: BTreeMap<K, BTreeSet<&str>> = BTreeMap::new();
    for (key, name) in pairs {
        groups.entry(key).or_default().insert(name);
    }
    groups.into_iter().map(|(key, names)| (key, list_names(&names))).collect()
}

/// Keeps the first `limit` lines, and adds one that counts the rest.
pub fn bounded(mut lines: Vec<String>, limit: usize) -> Vec<String> {
    let omitted = lines.len().saturating_sub(limit);
    lines.truncate(limit);
    lines.extend((omitted > 0).then(|| format!("and {omitted} more")));
    lines
}
