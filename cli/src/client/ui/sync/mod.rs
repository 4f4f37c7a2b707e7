//! Keeps the model current from one server at a time, and moves to another server when that one fails.
//!
//! Every connection starts with a new list instead of resuming, so a restored cluster or a removed role needs no
//! special case.

mod details;
mod permissions;
mod progress;
mod traffic;
mod watches;

use super::shared::{Shared, now_ms};
use crate::client::Session;
use crate::client::connect::ServerPool;
use crate::client::failure::Failure;
use crate::client::installation::installed_version;
use crate::client::member_cache::Membership;
use crate::client::model::freshness::Connection;
use crate::client::model::objects::Objects;
use crate::client::model::scope::Permissions;
use crate::client::model::{Details, Model};
use crate::options::GlobalOptions;
use futures::StreamExt as _;
use futures::future::{select_ok, try_join_all};
use futures::stream::FuturesUnordered;
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use watches::Watch;

/// Timeout of the requests to the server in use. A query to the agents can take six seconds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of the requests that find out why no server can confirm a read.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_millis(2_500);
/// The pause before another connection attempt.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Every connection lists all objects, so the pause doubles up to this limit while connections end sooner than that.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// One connection to one server.
struct Link<'a> {
    global: &'a GlobalOptions,
    session: &'a Session,
    shared: &'a Shared,
    server: ServerPool,
}

/// Follows the cluster. Never returns.
pub async fn run(global: &GlobalOptions, session: &Session, shared: &Shared) -> Infallible {
    let mut backoff = RETRY_DELAY;
    loop {
        let candidates = candidates(session, &shared.model());
        let attempts = candidates.iter().map(|candidate| {
            Box::pin(async move {
                let link = Link { global, session, shared, server: candidate.connect(session, REQUEST_TIMEOUT).await? };
                link.confirm().await?;
                Ok::<_, Failure>(link)
            })
        });
        let connected = select_ok(attempts).await.map(|(link, _)| link);
        let Ok(link) = connected else {
            let state = diagnose_outage(session, shared, &candidates).await;
            shared.update(|model| {
                if matches!(state, Connection::Denied(_)) {
                    *model = Model::new(std::mem::take(&mut model.identity));
                }
                model.freshness.connection = state;
            });
            sleep(RETRY_DELAY).await;
            continue;
        };
        let connected_at = Instant::now();
        let Err(failure) = link.follow().await else {
            shared.update(|model| model.freshness.connection = Connection::Loading);
            continue;
        };
        shared.update(|model| {
            (model.freshness.connection, model.freshness.last_error) = (Connection::Reconnecting, failure.text());
        });
        backoff = if connected_at.elapsed() > MAX_RETRY_DELAY { RETRY_DELAY } else { MAX_RETRY_DELAY.min(backoff * 2) };
        sleep(backoff).await;
    }
}

/// A server to try.
struct Candidate {
    address: String,
    /// Set for a member that is not configured. Its advertised address may lead elsewhere from this host.
    required_cluster_id: Option<String>,
}

/// Returns the configured servers, followed by the other known members.
fn candidates(session: &Session, model: &Model) -> Vec<Candidate> {
    let configured = session.servers.addresses();
    let mut candidates: Vec<_> =
        configured.iter().map(|address| Candidate { address: address.clone(), required_cluster_id: None }).collect();
    let Membership { cluster_id, members } = match &model.status {
        Some(status) => {
            let members = status.members.iter().map(|member| member.grpc_address.clone()).collect();
            Membership { cluster_id: status.cluster_id.clone(), members }
        }
        None => session.servers.known.learned(),
    };
    let learned = members.into_iter().filter(|address| !address.is_empty() && !configured.contains(address));
    candidates.extend(learned.map(|address| Candidate { address, required_cluster_id: Some(cluster_id.clone()) }));
    candidates
}

impl Candidate {
    async fn connect(&self, session: &Session, timeout: Duration) -> Result<ServerPool, Failure> {
        let server = session.servers.for_server(&self.address, timeout);
        let Some(required) = &self.required_cluster_id else { return Ok(server) };
        match tokio::time::timeout(DIAGNOSIS_TIMEOUT, server.status()).await {
            Ok(Ok(status)) if status.cluster_id == *required => Ok(server),
            Ok(Ok(_)) => Err(Failure::connection(format!("{} belongs to another cluster", self.address))),
            Ok(Err(failure)) => Err(failure),
            Err(_) => Err(Failure::connection(format!("No response from the server {}", self.address))),
        }
    }
}

/// Finds out why no server could confirm a read, with requests that need no quorum.
async fn diagnose_outage(session: &Session, shared: &Shared, candidates: &[Candidate]) -> Connection {
    // Servers write every denied request to their audit log.
    let is_restricted = shared.model().scope.permissions.as_ref().is_some_and(|permissions| !permissions.cluster);
    let query = async |candidate: &Candidate| {
        let server = candidate.connect(session, DIAGNOSIS_TIMEOUT).await?;
        server.can_i("", "").await?;
        Ok::<_, Failure>(if is_restricted { None } else { server.status().await.ok() })
    };
    let mut queries: FuturesUnordered<_> = candidates.iter().map(query).collect();
    let mut errors = Vec::new();
    while let Some(result) = queries.next().await {
        match result {
            Ok(status) => {
                if let Some(status) = status {
                    shared.update(|model| model.set_status(status, model.due_revision, now_ms()));
                }
                return Connection::NoQuorum("the servers that respond cannot confirm a read".to_owned());
            }
            Err(failure) => errors.push((!failure.is_unauthorized(), failure.text())),
        }
    }
    // Prefer rejected credentials to a failed connection. Always choose the same error, so that it does not flicker.
    match errors.into_iter().min().unwrap_or((true, String::new())) {
        (false, error) => Connection::Denied(error),
        (true, error) => Connection::Disconnected(error),
    }
}

impl Link<'_> {
    /// Loads the model and keeps it current. Returns `Ok` if other namespaces must be watched.
    async fn follow(&self) -> Result<(), Failure> {
        let mirror = async {
            let permissions = self.fetch_permissions().await?;
            let watches = self.load(&permissions).await?;
            // A user who may read nothing has no watches.
            let watching = async {
                try_join_all(watches.into_iter().map(|watch| watch.follow(self))).await?;
                std::future::pending().await
            };
            tokio::select! {
                result = watching => result,
                result = self.poll_status(), if permissions.cluster => result.map(|never| match never {}),
                never = self.poll_inactive_workloads(), if !permissions.watched().is_empty() => match never {},
                never = self.poll_traffic() => match never {},
                never = self.poll_details(permissions.cluster) => match never {},
                result = self.wait_for_other_permissions(permissions.clone()) => result,
            }
        };
        tokio::select! {
            result = mirror => result,
            result = self.keep_confirming() => result.map(|never| match never {}),
        }
    }

    /// Replaces the model's contents in one step.
    async fn load(&self, permissions: &Permissions) -> Result<Vec<Watch>, Failure> {
        let lists = try_join_all(watches::ids(permissions).into_iter().map(|id| Watch::open(&self.server, id)));
        let status = async { if permissions.cluster { self.server.status().await.map(Some) } else { Ok(None) } };
        let (lists, status) = tokio::try_join!(lists, status)?;
        let mut objects = Objects::default();
        let mut watches = Vec::new();
        for (watch, list) in lists.into_iter().flatten() {
            list.into_iter().for_each(|object| objects.set(&object.key(), Some(object)));
            watches.push(watch);
        }
        if !permissions.watched().is_empty() {
            objects.set_inactive(self.server.inactive_workloads("").await.unwrap_or_default().workloads);
        }
        let installed_version = status.as_ref().and_then(installed_version);
        self.shared.update(|model| {
            model.installed_version = installed_version;
            (model.objects, model.details) = (objects, Details::default());
            model.scope.permissions = Some(permissions.clone());
            match status {
                Some(status) => model.set_status(status, progress::due_revision(model, now_ms()), now_ms()),
                None => model.status = None,
            }
            model.freshness.behind.clear();
            model.freshness.last_error.clear();
            (model.freshness.connection, model.freshness.current_at) = (Connection::Live, Some(now_ms()));
        });
        Ok(watches)
    }
}
