//! Runs the queries of one stream. Host checks, path tests and traffic queries have their own limits, so that they
//! never wait for slow diagnostics.
//!
//! A server uses one message type for all of these, and the field that it sets selects the kind: a host check (does
//! another host respond?), a path query (do packets reach other nodes?), a report on the paths to this node, the list
//! of ejected endpoints, the traffic of Services, the denials of policies, the open connections of pods, who
//! gets in from outside, or else diagnostics, which inspect the data plane.

use super::Failover;
use crate::diagnostics::queries::DataplaneQueries;
use crate::failover::host_monitor::check_host;
use crate::failover::path_probe::Paths;
use crate::host::firewall::reach::Reach;
use crate::pods::open_connections::OpenConnections;
use crate::pods::policy::PolicyHandle;
use crate::services::outlier::Ejections;
use crate::services::traffic::TrafficHandle;
use fairlead_proto::simulation::spawn_blocking;
use fairlead_proto::tasks::output_or_log;
use fairlead_proto::v1::{
    DataplaneAnswer, DataplaneQuery, DenialQuery, ExposureQuery, HostCheckAnswer, HostCheckQuery,
    OpenConnectionsAnswer, OpenConnectionsQuery, PathQuery, TrafficQuery,
};
use fairlead_proto::view::NamespacedName;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Maximum number of diagnostic queries in flight.
const MAX_DIAGNOSTICS: usize = 2;
/// Maximum number of host checks in flight.
const MAX_HOST_CHECKS: usize = 8;
/// Maximum number of path queries in flight.
const MAX_PATH_QUERIES: usize = 16;
/// Maximum number of traffic queries in flight.
const MAX_TRAFFIC_QUERIES: usize = 32;
/// Maximum number of counts of open connections in flight. Each reads the whole conntrack table.
const MAX_CONNECTION_COUNTS: usize = 4;
/// Maximum number of exposure queries in flight.
const MAX_EXPOSURE_QUERIES: usize = 8;
/// Reports about this node are ignored for this long on a new stream. They may describe the time when it was away.
const REPORT_DELAY: Duration = Duration::from_secs(2);

/// The queries in flight. Dropping it cancels the host checks.
pub(super) struct Queries {
    dataplane: Arc<DataplaneQueries>,
    ejections: Ejections,
    /// Whether host monitoring is on.
    checks_hosts: bool,
    /// Each diagnostic query reserves a slot for its answer, so the channel's capacity limits how many are in flight.
    diagnostics_tx: mpsc::Sender<DataplaneAnswer>,
    diagnostics_rx: mpsc::Receiver<DataplaneAnswer>,
    host_checks: JoinSet<DataplaneAnswer>,
    /// `None` in dry-run mode.
    paths: Option<Paths>,
    path_queries: JoinSet<DataplaneAnswer>,
    traffic: TrafficHandle,
    /// `None` in dry-run mode.
    policy: Option<PolicyHandle>,
    /// Also has the queries for denials.
    traffic_queries: JoinSet<DataplaneAnswer>,
    open_connections: Option<OpenConnections>,
    connection_counts: JoinSet<DataplaneAnswer>,
    /// `None` in dry-run mode.
    reach: Option<Reach>,
    exposure_queries: JoinSet<DataplaneAnswer>,
    /// When the stream was opened.
    opened_at: Instant,
}

impl Queries {
    pub(super) fn new(dataplane: Arc<DataplaneQueries>, failover: &Failover) -> Self {
        let (diagnostics_tx, diagnostics_rx) = mpsc::channel(MAX_DIAGNOSTICS);
        Self {
            dataplane,
            ejections: failover.ejections.clone(),
            checks_hosts: failover.silent_hosts.is_some(),
            diagnostics_tx,
            diagnostics_rx,
            host_checks: JoinSet::new(),
            paths: failover.paths.clone(),
            path_queries: JoinSet::new(),
            traffic: failover.traffic.clone(),
            policy: None,
            traffic_queries: JoinSet::new(),
            open_connections: None,
            connection_counts: JoinSet::new(),
            reach: None,
            exposure_queries: JoinSet::new(),
            opened_at: Instant::now(),
        }
    }

    pub(super) fn with_policy(self, policy: Option<PolicyHandle>) -> Self {
        Self { policy, ..self }
    }

    pub(super) fn with_open_connections(self, open_connections: Option<OpenConnections>) -> Self {
        Self { open_connections, ..self }
    }

    pub(super) fn with_reach(self, reach: Option<Reach>) -> Self {
        Self { reach, ..self }
    }

    /// Starts a query. Returns its answer if that is known at once. Otherwise it comes from [`Self::next_answer`].
    pub(super) fn start(&mut self, query: DataplaneQuery) -> Option<DataplaneAnswer> {
        if let Some(check) = query.host_check {
            return self.start_host_check(query.query_id, check);
        }
        if let Some(report) = query.path_report {
            if let Some(paths) = &self.paths
                && self.opened_at.elapsed() >= REPORT_DELAY
            {
                paths.report(report);
            }
            return Some(DataplaneAnswer { query_id: query.query_id, ..DataplaneAnswer::default() });
        }
        if let Some(paths) = query.paths {
            return self.start_path_query(query.query_id, paths);
        }
        if let Some(traffic) = query.traffic {
            self.start_traffic_query(query.query_id, traffic);
            return None;
        }
        if let (Some(denials), Some(policy)) = (&query.denials, self.policy.clone()) {
            self.start_denial_query(query.query_id, denials.clone(), policy);
            return None;
        }
        if let (Some(pods), Some(connections)) = (&query.open_connections, self.open_connections.clone()) {
            return self.start_connection_count(query.query_id, pods, connections);
        }
        if let Some(exposure) = query.exposure {
            return self.start_exposure_query(query.query_id, exposure);
        }
        if query.only_ejections {
            return Some(DataplaneAnswer { ejections: self.ejections.list(), ..self.empty_answer(query.query_id) });
        }
        // If too many queries are in flight, drop this one and let it time out.
        let permit = self.diagnostics_tx.clone().try_reserve_owned().ok()?;
        let dataplane = self.dataplane.clone();
        let ejections = self.ejections.clone();
        spawn_blocking(move || permit.send(dataplane.answer_with_ejections(&query, &ejections)));
        None
    }

    /// Waits for the next answer. Cancel safe.
    pub(super) async fn next_answer(&mut self) -> DataplaneAnswer {
        loop {
            let answer = tokio::select! {
                biased;
                Some(joined) = self.host_checks.join_next() => output_or_log("host check", joined),
                Some(joined) = self.path_queries.join_next() => output_or_log("path query", joined),
                Some(joined) = self.traffic_queries.join_next() => output_or_log("traffic query", joined),
                Some(joined) = self.connection_counts.join_next() => output_or_log("connection count", joined),
                Some(joined) = self.exposure_queries.join_next() => output_or_log("exposure query", joined),
                Some(answer) = self.diagnostics_rx.recv() => Some(answer),
                else => std::future::pending().await,
            };
            // A task that panicked has been logged, and has no answer.
            if let Some(answer) = answer {
                return answer;
            }
        }
    }

    /// Returns an answer that has only the node's mode and applied revision.
    fn empty_answer(&self, query_id: u64) -> DataplaneAnswer {
        let mode = self.dataplane.mode.to_owned();
        let revision = self.dataplane.progress.borrow().applied;
        DataplaneAnswer { query_id, mode, revision, ..DataplaneAnswer::default() }
    }

    /// Starts testing the paths that `query` names. Returns the answer at once if the test cannot run.
    fn start_path_query(&mut self, query_id: u64, query: PathQuery) -> Option<DataplaneAnswer> {
        let empty = self.empty_answer(query_id);
        let Some(paths) = self.paths.clone() else { return Some(empty) };
        // `None` stands for a query that was refused, here or by the task that tests the paths.
        let answer = move |paths: Option<_>| {
            let error = if paths.is_some() { "" } else { "too many path queries are in flight" };
            DataplaneAnswer { paths, error: error.to_owned(), ..empty }
        };
        if self.path_queries.len() >= MAX_PATH_QUERIES {
            return Some(answer(None));
        }
        self.path_queries.spawn(async move { answer(paths.test(query).await) });
        None
    }

    /// Starts to read the connection counters. If too many queries are in flight, this one is left to time out.
    fn start_traffic_query(&mut self, query_id: u64, query: TrafficQuery) {
        if self.traffic_queries.len() >= MAX_TRAFFIC_QUERIES {
            return;
        }
        let (empty, traffic) = (self.empty_answer(query_id), self.traffic.clone());
        self.traffic_queries
            .spawn(async move { DataplaneAnswer { traffic: Some(traffic.report(query).await), ..empty } });
    }

    /// Does the same for the denied connections.
    fn start_denial_query(&mut self, query_id: u64, query: DenialQuery, policy: PolicyHandle) {
        if self.traffic_queries.len() < MAX_TRAFFIC_QUERIES {
            let empty = self.empty_answer(query_id);
            self.traffic_queries
                .spawn(async move { DataplaneAnswer { denials: policy.denials(query).await, ..empty } });
        }
    }

    /// Starts to count the connections that are open to pods. Returns the answer at once if too many counts are in flight.
    fn start_connection_count(
        &mut self,
        query_id: u64,
        query: &OpenConnectionsQuery,
        connections: OpenConnections,
    ) -> Option<DataplaneAnswer> {
        let empty = self.empty_answer(query_id);
        if self.connection_counts.len() >= MAX_CONNECTION_COUNTS {
            return Some(DataplaneAnswer { error: "too many counts of connections are in flight".to_owned(), ..empty });
        }
        let names = query.pods.iter().filter_map(|pod| pod.split_once('/'));
        let pods = names.map(|(namespace, name)| NamespacedName::new(namespace, name)).collect();
        self.connection_counts.spawn(async move {
            match connections.list(&connections.addresses_of(&pods)).await {
                Ok(open) => {
                    let connections = u32::try_from(open.len()).unwrap_or(u32::MAX);
                    DataplaneAnswer { open_connections: Some(OpenConnectionsAnswer { connections }), ..empty }
                }
                Err(error) => DataplaneAnswer { error: format!("cannot read the conntrack table: {error}"), ..empty },
            }
        });
        None
    }

    /// Starts to judge who gets in from outside. Returns the answer at once if too many such queries are in flight.
    fn start_exposure_query(&mut self, query_id: u64, query: ExposureQuery) -> Option<DataplaneAnswer> {
        let empty = self.empty_answer(query_id);
        if self.exposure_queries.len() >= MAX_EXPOSURE_QUERIES {
            return Some(DataplaneAnswer { error: "too many such queries are in flight".to_owned(), ..empty });
        }
        let (dataplane, reach) = (self.dataplane.clone(), self.reach.clone());
        self.exposure_queries.spawn_blocking(move || dataplane.add_exposure(empty, reach.as_ref(), &query));
        None
    }

    /// Starts checking whether another host responds. Returns the answer at once if the check cannot run.
    ///
    /// A check that does not run is answered as not conclusive, which still shows that this agent is alive.
    fn start_host_check(&mut self, query_id: u64, check: HostCheckQuery) -> Option<DataplaneAnswer> {
        let answer = move |result| DataplaneAnswer { query_id, host_check: Some(result), ..DataplaneAnswer::default() };
        if self.checks_hosts && !check.live_node.is_empty() {
            self.dataplane.shared.hosts().servers_word().refuted.insert(check.live_node.clone());
        }
        let has_targets = !check.addresses.is_empty() || !check.endpoints.is_empty();
        if !has_targets || !self.checks_hosts || self.host_checks.len() >= MAX_HOST_CHECKS {
            return Some(answer(HostCheckAnswer::default()));
        }
        self.host_checks.spawn(async move { answer(check_host(&check).await) });
        None
    }
}
