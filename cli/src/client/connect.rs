//! The gRPC calls that the CLI makes, on a pool of interchangeable servers.
//!
//! Object reads never return state older than a revision that this process has already seen.

use crate::client::bearer::Along;
use crate::client::failure::Failure;
use crate::client::retry::{ATTEMPT, Attempt, What};
use fairlead_proto::MAX_MESSAGE;
use fairlead_proto::tls::Transport;
use fairlead_proto::token::UserToken;
use fairlead_proto::v1::access_client::AccessClient;
use fairlead_proto::v1::cluster_client::ClusterClient;
use fairlead_proto::v1::maintenance_client::MaintenanceClient;
use fairlead_proto::v1::members_client::MembersClient;
use fairlead_proto::v1::objects_client::ObjectsClient;
use fairlead_proto::v1::{
    ApplyRequest, Consistency, CreateRequest, DataplaneRequest, DataplaneResponse, DeleteRequest, DiagnoseRequest,
    DiagnoseResponse, GetRequest, HistoryRequest, HistoryResponse, ListRequest, ListResponse, ObjectResponse,
    RequestId, RevisionsRequest, RevisionsResponse, StatusRequest, StatusResponse, UpdateRequest,
    WaitProgrammedRequest, WaitProgrammedResponse, WatchRequest, WatchResponse, WriteOptions,
};
use jiff::Timestamp;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

/// Timeout for establishing one connection.
pub(super) const CONNECT: Duration = Duration::from_secs(3);
/// A timeout long enough to stand for "no timeout".
pub(super) const FOREVER: Duration = Duration::from_secs(7 * 86_400);

/// A client for a cluster's servers that connects lazily, retries and fails over between them.
pub struct Servers {
    pub(super) addresses: Vec<String>,
    pub(super) transport: Transport,
    pub(super) along: Along,
    /// The cached connection to each server, in the order of `addresses`.
    pub(super) channels: Vec<Mutex<Option<Channel>>>,
    /// Index of the server to try next.
    pub(super) current: AtomicUsize,
    pub(super) limit: Duration,
    /// When the client certificate expired, if it has according to the local clock.
    pub(super) expired: Option<Timestamp>,
    consistency: Consistency,
    /// The random client part of this process's request IDs.
    client: String,
    /// The sequence number of the latest request ID.
    sequence: AtomicU64,
    /// The value of `latest_revision` at the first write. Every request ID carries it, so that a server that has
    /// evicted this client's record can still distinguish a retry from a first attempt.
    since: OnceLock<u64>,
    /// The highest revision seen in an object response.
    seen: AtomicU64,
}

impl Servers {
    /// Creates a pool that tries `addresses` in order. `timeout` limits each request, including retries; zero means no
    /// limit.
    pub fn new(addresses: &[String], (transport, token): (Transport, Option<UserToken>), limit: Duration) -> Self {
        Self {
            addresses: addresses.to_vec(),
            along: Along::new(&transport, token.as_ref()),
            transport,
            channels: addresses.iter().map(|_| Mutex::new(None)).collect(),
            current: AtomicUsize::new(0),
            limit: if limit.is_zero() { FOREVER } else { limit },
            expired: None,
            consistency: Consistency::Linearizable,
            client: uuid::Uuid::new_v4().to_string(),
            sequence: AtomicU64::new(0),
            since: OnceLock::new(),
            seen: AtomicU64::new(0),
        }
    }

    /// Makes reads use the contacted server's local state, which may be stale but needs no quorum.
    #[must_use]
    pub fn stale(self) -> Self {
        Self { consistency: Consistency::Local, ..self }
    }

    /// Records when the client certificate expired. If set, each new connection first tests whether the server accepts
    /// it.
    #[must_use]
    pub fn expired(self, at: Option<Timestamp>) -> Self {
        Self { expired: at, ..self }
    }

    /// Returns a pool with the same credentials that contains only `address` and uses `timeout` for requests.
    pub fn only(&self, address: &str, limit: Duration) -> Self {
        Self {
            along: self.along.clone(),
            expired: self.expired,
            ..Self::new(&[address.to_owned()], (self.transport.clone(), None), limit)
        }
    }

    /// Gets one object.
    ///
    /// # Errors
    /// Fails if the request is rejected or no server responds in time.
    pub async fn get(&self, mut request: GetRequest) -> Result<ObjectResponse, Failure> {
        request.min_revision = self.seen.load(Ordering::Relaxed);
        request.consistency = self.consistency.into();
        let answer: ObjectResponse =
            self.ask((request, What::Read), async |channel, request| objects(channel).get(request).await).await?;
        self.saw(answer.revision);
        Ok(answer)
    }

    /// Lists one page of objects.
    ///
    /// # Errors
    /// Fails if the request is rejected or no server responds in time.
    pub async fn list(&self, mut request: ListRequest) -> Result<ListResponse, Failure> {
        request.min_revision = self.seen.load(Ordering::Relaxed);
        request.consistency = self.consistency.into();
        let answer: ListResponse =
            self.ask((request, What::Read), async |channel, request| objects(channel).list(request).await).await?;
        self.saw(answer.revision);
        Ok(answer)
    }

    /// Creates an object.
    ///
    /// # Errors
    /// Fails if the write is rejected, no server is available, or the outcome is unknown.
    pub async fn create(&self, mut request: CreateRequest) -> Result<ObjectResponse, Failure> {
        let id = self.name_write(&mut request.options);
        self.written(
            self.ask((request, What::write(id)), async |channel, request| objects(channel).create(request).await).await,
        )
    }

    /// Applies a manifest, creating or updating its object.
    ///
    /// # Errors
    /// Fails if the write is rejected, no server is available, or the outcome is unknown.
    pub async fn apply(&self, mut request: ApplyRequest) -> Result<ObjectResponse, Failure> {
        let id = self.name_write(&mut request.options);
        self.written(
            self.ask((request, What::write(id)), async |channel, request| objects(channel).apply(request).await).await,
        )
    }

    /// Replaces an object.
    ///
    /// # Errors
    /// Fails if the write is rejected, no server is available, or the outcome is unknown.
    pub async fn update(&self, mut request: UpdateRequest) -> Result<ObjectResponse, Failure> {
        let id = self.name_write(&mut request.options);
        self.written(
            self.ask((request, What::write(id)), async |channel, request| objects(channel).update(request).await).await,
        )
    }

    /// Deletes an object.
    ///
    /// # Errors
    /// Fails if the write is rejected, no server is available, or the outcome is unknown.
    pub async fn delete(&self, mut request: DeleteRequest) -> Result<ObjectResponse, Failure> {
        let id = self.name_write(&mut request.options);
        self.written(
            self.ask((request, What::write(id)), async |channel, request| objects(channel).delete(request).await).await,
        )
    }

    /// Returns the status of the members and nodes.
    ///
    /// # Errors
    /// Fails if the request is rejected or no server responds in time.
    pub async fn status(&self) -> Result<StatusResponse, Failure> {
        self.ask((StatusRequest {}, What::Read), async |channel, request| cluster(channel).status(request).await).await
    }

    /// Waits up to `timeout` for every live node to acknowledge `revision`, and returns the last response.
    ///
    /// # Errors
    /// Fails if the request is rejected or no server responds in time. Nodes that are still behind are not an error.
    pub async fn wait_programmed(&self, revision: u64, limit: Duration) -> Result<WaitProgrammedResponse, Failure> {
        let deadline = Instant::now() + limit;
        loop {
            // Both the server's wait and a single attempt have time limits, so wait in shorter steps.
            let step = deadline.saturating_duration_since(Instant::now()).min(ATTEMPT / 2).min(self.limit / 2);
            let request =
                WaitProgrammedRequest { revision, timeout_ms: u64::try_from(step.as_millis()).unwrap_or(u64::MAX) };
            let answer: WaitProgrammedResponse = self
                .ask((request, What::Once), async |channel, request| cluster(channel).wait_programmed(request).await)
                .await?;
            if answer.programmed || Instant::now() >= deadline {
                return Ok(answer);
            }
        }
    }

    /// Queries the nodes' data planes, or runs a connectivity test if `request.reach` is set.
    ///
    /// # Errors
    /// Fails if the request is rejected or no server responds in time.
    pub async fn dataplane(&self, request: DataplaneRequest) -> Result<DataplaneResponse, Failure> {
        let call = async |channel, request: DataplaneRequest| match request.reach {
            None => cluster(channel).dataplane(request).await,
            Some(_) => cluster(channel).reach(request).await,
        };
        self.ask((request, What::Once), call).await
    }

    /// Returns the past revisions of an object.
    ///
    /// # Errors
    /// Fails if the request is rejected or no server responds in time.
    pub async fn revisions(&self, request: RevisionsRequest) -> Result<RevisionsResponse, Failure> {
        self.ask((request, What::Read), async |channel, request| objects(channel).revisions(request).await).await
    }

    /// Makes a call to the `Access` service, which manages tokens, certificates and role bindings.
    ///
    /// # Errors
    /// Fails if the request is rejected or no server responds in time.
    pub async fn access<Q: Clone, A>(
        &self,
        request: Q,
        call: impl AsyncFn(AccessClient<Link>, Q) -> Result<Response<A>, Status>,
    ) -> Result<A, Failure> {
        self.ask((request, What::Once), async |channel, request| call(AccessClient::new(channel), request).await).await
    }

    /// Makes a call to the `Members` service, which changes the cluster's membership.
    ///
    /// # Errors
    /// Fails if the request is rejected or no server responds in time.
    pub async fn members<Q: Clone, A>(
        &self,
        request: Q,
        call: impl AsyncFn(MembersClient<Link>, Q) -> Result<Response<A>, Status>,
    ) -> Result<A, Failure> {
        self.ask((request, What::Once), async |channel, request| call(MembersClient::new(channel), request).await).await
    }

    /// Returns recent events.
    ///
    /// # Errors
    /// Fails if the request is rejected or no server responds in time.
    pub async fn history(&self, request: HistoryRequest) -> Result<HistoryResponse, Failure> {
        self.ask((request, What::Read), async |channel, request| cluster(channel).history(request).await).await
    }

    /// Starts a server-streaming call. Only opening the stream is retried.
    ///
    /// # Errors
    /// Fails if the request is rejected or no server responds in time.
    pub async fn stream<Q: Clone, A>(
        &self,
        request: Q,
        call: impl AsyncFn(Link, Q) -> Result<Response<Streaming<A>>, Status>,
    ) -> Result<Streaming<A>, Failure> {
        self.ask((request, What::Once), call).await
    }

    /// Opens a watch.
    ///
    /// # Errors
    /// Fails if the request is rejected or no server responds in time.
    pub async fn watch(&self, request: WatchRequest) -> Result<Streaming<WatchResponse>, Failure> {
        self.ask((request, What::Once), async |channel, request| objects(channel).watch(request).await).await
    }

    /// Makes the next server the current one, after a failed attempt or an interrupted stream.
    pub fn turn(&self) {
        let next = (self.current.load(Ordering::Relaxed) + 1) % self.addresses.len().max(1);
        self.current.store(next, Ordering::Relaxed);
    }

    /// Queries all servers concurrently and returns each address with its diagnostics or an error message.
    pub async fn diagnose(&self) -> Vec<(String, Result<DiagnoseResponse, String>)> {
        let deadline = Instant::now() + self.limit.min(ATTEMPT);
        let asked = self.addresses.iter().enumerate().map(|(index, address)| async move {
            let call = async |channel| MaintenanceClient::new(channel).diagnose(DiagnoseRequest {}).await;
            let answer = match self.attempt(index, deadline, call).await {
                Attempt::Answer(answer) => Ok(answer),
                Attempt::Refused(status) => Err(status.message().to_owned()),
                Attempt::Again(said) | Attempt::Unreachable(said) | Attempt::InDoubt(said) => Err(said),
            };
            (address.clone(), answer)
        });
        futures::future::join_all(asked).await
    }

    fn saw(&self, revision: u64) {
        self.seen.fetch_max(revision, Ordering::Relaxed);
    }

    /// Records the revision of a successful write and passes the result through.
    fn written(&self, answer: Result<ObjectResponse, Failure>) -> Result<ObjectResponse, Failure> {
        if let Ok(answer) = &answer {
            self.saw(answer.revision);
        }
        answer
    }

    /// Assigns a new request ID to a write and returns it. Returns `None` for a dry run, which needs none.
    fn name_write(&self, options: &mut Option<WriteOptions>) -> Option<RequestId> {
        let options = options.get_or_insert_default();
        if options.dry_run {
            return None;
        }
        let since = *self.since.get_or_init(|| self.seen.load(Ordering::Relaxed));
        let sequence = self.sequence.fetch_add(1, Ordering::Relaxed) + 1;
        let id = RequestId { client: self.client.clone(), sequence, since };
        options.request_id = Some(id.clone());
        Some(id)
    }
}

/// A connection that adds the bearer token and the trace context to every call.
pub type Link = InterceptedService<Channel, Along>;

fn objects(link: Link) -> ObjectsClient<Link> {
    ObjectsClient::new(link).max_decoding_message_size(MAX_MESSAGE).max_encoding_message_size(MAX_MESSAGE)
}

fn cluster(link: Link) -> ClusterClient<Link> {
    ClusterClient::new(link).max_decoding_message_size(MAX_MESSAGE).max_encoding_message_size(MAX_MESSAGE)
}
