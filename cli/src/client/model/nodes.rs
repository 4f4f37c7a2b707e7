//! Rates the nodes with the checks of `check`.

use super::Model;
use crate::client::diagnosis::check::{drains, nodes, outside_dns, resolution};
use crate::client::diagnosis::findings::{Finding, Level};
use crate::client::diagnosis::health::Health;
use fairlead_proto::v1::{DataplaneAnswer, NodeProgress};

/// A node and its findings.
pub struct NodeReport<'a> {
    /// What the leader knows about the node.
    pub progress: &'a NodeProgress,
    /// The agent responds, so its reports on its host and its pods are current.
    pub is_reporting: bool,
    /// The agent is connected to no server, or has lost its lease.
    pub is_silent: bool,
    /// The node's response to the last inspection.
    pub inspected: Option<&'a DataplaneAnswer>,
    /// The findings, in the order of the checks.
    pub findings: Vec<Finding>,
    /// The summary of the findings.
    pub health: Health,
}

impl NodeReport<'_> {
    /// Returns the first failure, or else the first warning.
    pub fn problem(&self) -> Option<&Finding> {
        let first = |level| self.findings.iter().find(|finding| finding.level == level);
        first(Level::Wrong).or_else(|| first(Level::Warn))
    }
}

impl Model {
    /// Returns all nodes, those with problems first.
    pub fn node_reports(&self) -> Vec<NodeReport<'_>> {
        let nodes = self.status.iter().flat_map(|status| &status.nodes);
        let mut reports: Vec<_> = nodes.map(|node| self.node_report(node)).collect();
        reports.sort_by_key(|report| report.health);
        reports
    }

    /// Evaluates one node.
    pub fn node_report<'a>(&'a self, node: &'a NodeProgress) -> NodeReport<'a> {
        let agent = self.details.agents.as_ref().and_then(|agents| agents.get(&node.name));
        let is_reporting = node.live && agent.is_some_and(|agent| agent.iter().any(|it| it.answer.is_some()));
        let inspection = self.details.inspection.as_ref();
        let dataplane = match agent {
            // Agents are asked for their ejections far more often, so that query shows first that one has gone.
            Some(None) => Some(None),
            Some(Some(silent)) if silent.answer.is_none() => Some(Some(silent)),
            None if node.server.is_empty() => Some(None),
            _ => inspection.and_then(|inspection| inspection.nodes.get(&node.name)).map(Some),
        };
        let mut findings = match dataplane {
            Some(dataplane) => nodes::evaluate_node(node, self.due_revision, dataplane),
            None => nodes::evaluate_progress(node, self.due_revision),
        };
        let inspected = dataplane.flatten().and_then(|dataplane| dataplane.answer.as_ref());
        if let Some((expected, response)) = inspection.and_then(|it| it.expected.as_ref()).zip(inspected) {
            findings.extend(resolution::evaluate(expected, response));
        }
        findings.extend(inspected.into_iter().flat_map(outside_dns::evaluate));
        let now_s = self.status_at / 1_000;
        findings.extend(self.objects.nodes.get(&node.name).and_then(|object| drains::evaluate(object, now_s)));
        let sample = self.details.sample.as_ref();
        findings.extend(match sample {
            Some(tests) => tests.node_problem(node),
            None => Some(Finding::note("traffic has not been tested yet")),
        });
        let is_tested = agent.is_some() && sample.is_some_and(|tests| tests.proves_node(&node.name));
        let health = Health::of_node(&findings).min(if is_tested { Health::Healthy } else { Health::Unchecked });
        let is_silent = !node.live || matches!(dataplane, Some(None));
        NodeReport { progress: node, is_reporting, is_silent, inspected, health, findings }
    }
}
