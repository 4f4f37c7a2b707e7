//! Everything that the web UI and `status` show, and the findings derived from it. Pure.

pub mod freshness;
mod labels;
pub mod nodes;
pub mod objects;
pub mod page;
pub mod restarts;
pub mod scope;
pub mod services;
#[cfg(test)]
pub mod tests;
pub mod traffic;

use crate::client::diagnosis::check::resolution::Expected;
use crate::client::diagnosis::check::{Section, cluster, versions};
use crate::client::diagnosis::exposure::Exposure;
use crate::client::diagnosis::findings::{Finding, any_wrong};
use crate::client::diagnosis::paths::PathTests;
use crate::client::quorum::describe_missing_quorum;
use crate::client::revisions::Revision;
use fairlead_proto::v1::{HistoryEvent, NodeDataplane, StatusResponse, TrafficReport, WaitProgrammedResponse};
use freshness::{Connection, Freshness};
use objects::Objects;
use page::Page;
use scope::Scope;
use std::collections::BTreeMap;
use std::sync::Arc;
use traffic::ServiceTraffic;

/// How long a status counts as current. A server needs two seconds to respond while other members hang.
const STATUS_LIFETIME_MS: i64 = 6_000;
/// Number of earlier statuses in which the digests must have differed too.
const DIGEST_RECHECKS: usize = 3;

/// The state of the cluster as far as the caller may see it.
#[derive(Default)]
pub struct Model {
    /// The caller, such as `user:anna`.
    pub identity: String,
    /// What the caller may see.
    pub scope: Scope,
    /// Whether the rest is current.
    pub freshness: Freshness,
    /// The watched objects.
    pub objects: Objects,
    /// The members, alarms and nodes, for a caller with a cluster-wide role.
    pub status: Option<StatusResponse>,
    /// When `status` was received.
    status_at: i64,
    /// The members of the preceding statuses, oldest first.
    earlier_statuses: Vec<StatusResponse>,
    /// What other callers learn about the nodes.
    pub laggards: WaitProgrammedResponse,
    /// The revision that every node should have programmed when it was last reported on.
    pub due_revision: u64,
    /// The data that is fetched only while a page needs it.
    pub details: Details,
    /// The connections to the Service of each open page. Unlike the details, they outlast a change of server.
    pub traffic: BTreeMap<Page, ServiceTraffic>,
    /// The last minute's connections by namespace and Service, while a page lists Services.
    pub totals: BTreeMap<String, BTreeMap<String, fairlead_proto::v1::TrafficFigures>>,
    /// The restarts that are in progress.
    pub restarts: restarts::Restarts,
    /// The version of this program, if this is one of the cluster's hosts.
    pub installed_version: Option<&'static str>,
}

/// The results of queries that cannot be watched. Each is absent while no page needs it, and after it has failed.
#[derive(Default)]
pub struct Details {
    /// Each node's ejections. The entry of a node whose agent is not connected is `None`.
    pub agents: Option<BTreeMap<String, Option<NodeDataplane>>>,
    /// The last comparison of the nodes' kernel rules with the desired state.
    pub inspection: Option<Inspection>,
    /// The last test connections to a sample of all Services.
    pub sample: Option<PathTests>,
    /// `sample` is the one before the last, in which a busy node was late.
    pub is_sample_kept: bool,
    /// The last test connections to the Service of each open page.
    pub service_tests: BTreeMap<Page, Arc<PathTests>>,
    /// The last run of the checks that query each server.
    pub server_checks: Option<ServerChecks>,
    /// The recent revisions of the Service of each open page, newest first, or the error from fetching them.
    pub histories: BTreeMap<Page, Result<Vec<Revision>, String>>,
    /// Who gets in from outside at the Service of each open page.
    pub exposures: BTreeMap<Page, Exposure>,
    /// How the nodes resolve the name of the Service of each open page.
    pub resolutions: BTreeMap<Page, Resolution>,
}

/// How the nodes resolved the name of a Service.
pub struct Resolution {
    /// The result of [`Model::responding_agents`] at the time. The findings say nothing about other nodes.
    pub agents: Vec<String>,
    /// The findings of `why`.
    pub findings: Vec<Finding>,
}

/// The nodes' responses to the query of `check`.
pub struct Inspection {
    /// When the query was sent.
    pub time: i64,
    /// The responses by node name.
    pub nodes: BTreeMap<String, NodeDataplane>,
    /// What the name in the query should resolve to.
    pub expected: Option<Expected>,
}

/// The results of the checks of `check` that query each server.
pub struct ServerChecks {
    /// When they ran.
    pub time: i64,
    /// Their findings.
    pub sections: Vec<Section>,
    /// Recent `Warning` events, oldest first.
    pub warnings: Vec<HistoryEvent>,
}

impl Model {
    /// Creates an empty model for a caller.
    pub fn new(identity: String) -> Self {
        Self { identity, ..Self::default() }
    }

    /// Stores a status. Without a quorum, its server knows only the nodes connected to it, so the old ones are kept.
    pub fn set_status(&mut self, mut status: StatusResponse, due_revision: u64, now: i64) {
        let has_quorum = describe_missing_quorum(&status).is_none();
        let earlier_nodes = self.status.as_mut().map(|earlier| std::mem::take(&mut earlier.nodes));
        self.earlier_statuses.extend(self.status.take());
        if self.earlier_statuses.len() > DIGEST_RECHECKS {
            self.earlier_statuses.remove(0);
        }
        if has_quorum {
            self.due_revision = due_revision;
        } else {
            status.nodes = earlier_nodes.unwrap_or_default();
        }
        (self.status, self.status_at) = (Some(status), now);
    }

    /// Stores the agents' responses to a query for ejections. Those in `known` that are missing are not connected.
    pub fn set_agents(&mut self, known: Vec<String>, responses: Vec<NodeDataplane>) {
        let mut agents: BTreeMap<_, _> = known.into_iter().map(|name| (name, None)).collect();
        agents.extend(responses.into_iter().map(|agent| (agent.node.clone(), Some(agent))));
        self.details.agents = Some(agents);
    }

    /// Stores the results of a sample. If it found nothing wrong, but a node whose agent responds was late, the previous
    /// one is kept for one more round. Otherwise every Service would turn to "Not checked" whenever a host is busy.
    pub fn set_sample(&mut self, tests: PathTests) {
        let nodes = self.status.as_ref().map_or(&[][..], |status| &status.nodes);
        let is_only_late = !tests.is_complete(nodes)
            && !any_wrong(tests.evaluate_cluster(&[], nodes).iter())
            && self.responding_agents().len() == nodes.len();
        let was_complete = self.details.sample.as_ref().is_some_and(|previous| previous.is_complete(nodes));
        self.details.is_sample_kept = is_only_late && was_complete && !self.details.is_sample_kept;
        if !self.details.is_sample_kept {
            self.details.sample = Some(tests);
        }
    }

    /// Stores the connections of all Services.
    pub fn set_totals(&mut self, report: TrafficReport) {
        self.totals.clear();
        for port in report.ports {
            let total = self.totals.entry(port.namespace).or_default().entry(port.service).or_default();
            total.include(&port.figures.unwrap_or_default());
        }
    }

    /// Returns the status if it is current, which it can be without a quorum.
    pub fn current_status(&self, now: i64) -> Option<&StatusResponse> {
        let is_connected = !matches!(self.freshness.connection, Connection::Disconnected(_));
        self.status.as_ref().filter(|_| is_connected && (now - self.status_at).abs() < STATUS_LIFETIME_MS)
    }

    /// Returns the state of the connection at `now`.
    pub fn connection(&self, now: i64) -> Connection {
        let status = self.current_status(now);
        match (self.freshness.state(now), status.and_then(describe_missing_quorum)) {
            (_, Some(reason)) => Connection::NoQuorum(reason),
            (Connection::Live, _) if self.status.is_some() && status.is_none() => Connection::Reconnecting,
            (state, _) => state,
        }
    }

    /// Returns false while a page that names `namespace` would only say that it is loading.
    pub fn is_loaded(&self, namespace: Option<&str>) -> bool {
        let is_covered = |name| self.scope.permissions.as_ref().is_some_and(|permissions| permissions.covers(name));
        match self.freshness.connection {
            Connection::Loading => false,
            Connection::Live => namespace.is_none_or(is_covered),
            _ => true,
        }
    }

    /// Returns true once the quick queries for a page have returned.
    pub fn has_details(&self, page: &Page) -> bool {
        (self.status.is_none() || (self.details.agents.is_some() && self.details.sample.is_some()))
            && (!matches!(page, Page::Service(..)) || self.details.histories.contains_key(page))
    }

    /// Returns the names of the nodes whose agents responded to the last query for ejections.
    pub fn responding_agents(&self) -> Vec<String> {
        let agents = self.details.agents.iter().flat_map(BTreeMap::values).flatten();
        agents.filter(|agent| agent.answer.is_some()).map(|agent| agent.node.clone()).collect()
    }

    /// Returns the findings of `check` on the servers.
    pub fn server_sections(&self) -> Vec<Section> {
        let from_status =
            self.status.iter().flat_map(|status| cluster::evaluate_status(status, &self.earlier_statuses));
        // Unlike the status, these are not refreshed during an outage.
        let queried = self.details.server_checks.iter().filter(|_| self.freshness.connection == Connection::Live);
        let outdated = self.status.as_ref().and_then(|status| versions::evaluate(status, self.installed_version));
        let outdated = outdated.map(|finding| Section::new("versions", vec![finding]));
        from_status.chain(outdated).chain(queried.flat_map(|checks| checks.sections.clone())).collect()
    }
}
