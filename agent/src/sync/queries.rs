//! Runs the queries of one stream. Host checks have their own limit, so that they never wait for slow diagnostics.

use crate::diagnostics::queries::DataplaneQueries;
use crate::host_monitor::check_host;
use crate::outlier::Ejections;
use fairlead_proto::simulation::spawn_blocking;
use fairlead_proto::v1::{DataplaneAnswer, DataplaneQuery, HostCheckAnswer, HostCheckQuery};
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Maximum number of diagnostic queries in flight.
const MAX_DIAGNOSTICS: usize = 2;
/// Maximum number of host checks in flight.
const MAX_HOST_CHECKS: usize = 8;

/// The queries in flight. Dropping it cancels the host checks.
pub(super) struct Queries {
    dataplane: Arc<DataplaneQueries>,
    ejections: Ejections,
    checks_hosts: bool,
    diagnostics: (mpsc::Sender<DataplaneAnswer>, mpsc::Receiver<DataplaneAnswer>),
    host_checks: JoinSet<DataplaneAnswer>,
}

impl Queries {
    pub(super) fn new(dataplane: Arc<DataplaneQueries>, ejections: Ejections, checks_hosts: bool) -> Self {
        let (diagnostics, host_checks) = (mpsc::channel(MAX_DIAGNOSTICS), JoinSet::new());
        Self { dataplane, ejections, checks_hosts, diagnostics, host_checks }
    }

    /// Starts a query. Returns its answer if that is known at once.
    pub(super) fn start(&mut self, query: DataplaneQuery) -> Option<DataplaneAnswer> {
        if let Some(check) = query.host_check {
            return self.start_host_check(query.query_id, check);
        }
        if query.only_ejections {
            let (mode, revision) = (self.dataplane.mode.to_owned(), self.dataplane.progress.borrow().applied);
            let (query_id, ejections) = (query.query_id, self.ejections.list());
            return Some(DataplaneAnswer { query_id, mode, revision, ejections, ..DataplaneAnswer::default() });
        }
        // If too many queries are in flight, drop this one and let it time out.
        let permit = self.diagnostics.0.clone().try_reserve_owned().ok()?;
        let (dataplane, ejections) = (self.dataplane.clone(), self.ejections.clone());
        spawn_blocking(move || permit.send(dataplane.answer_with_ejections(&query, &ejections)));
        None
    }

    /// Waits for the next answer. Cancel safe.
    pub(super) async fn next_answer(&mut self) -> DataplaneAnswer {
        tokio::select! {
            biased;
            Some(Ok(answer)) = self.host_checks.join_next() => answer,
            Some(answer) = self.diagnostics.1.recv() => answer,
            else => std::future::pending().await,
        }
    }

    /// A check that does not run is answered as not conclusive, which still shows that this agent is alive.
    fn start_host_check(&mut self, query_id: u64, check: HostCheckQuery) -> Option<DataplaneAnswer> {
        let answer = move |result| DataplaneAnswer { query_id, host_check: Some(result), ..DataplaneAnswer::default() };
        let has_targets = !check.addresses.is_empty() || !check.endpoints.is_empty();
        if !has_targets || !self.checks_hosts || self.host_checks.len() >= MAX_HOST_CHECKS {
            return Some(answer(HostCheckAnswer::default()));
        }
        self.host_checks.spawn(async move { answer(check_host(&check).await) });
        None
    }
}
