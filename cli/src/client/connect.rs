//! The gRPC calls that the CLI makes, on a pool of interchangeable servers.
//!
//! Object reads never return state older than a revision that this process has already seen.

use crate::client::bearer::MetadataInterceptor;
use crate::client::failure::Failure;
use crate::client::known_servers::KnownServers;
use crate::client::member_cache::MemberCache;
use crate::client::retry::{ATTEMPT_TIMEOUT, Attempt, RequestKind};
use fairlead_proto::MAX_MESSAGE_BYTES;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::tls::Transport;
use fairlead_proto::token::UserToken;
use fairlead_proto::v1::access_client::AccessClient;
use fairlead_proto::v1::cluster_client::ClusterClient;
use fairlead_proto::v1::maintenance_client::MaintenanceClient;
use fairlead_proto::v1::objects_client::ObjectsClient;
use fairlead_proto::v1::traffic_client::TrafficClient;
use fairlead_proto::v1::workload_states_client::WorkloadStatesClient;
use fairlead_proto::v1::{
    ApplyRequest, CanIRequest, CanIResponse, Consistency, CreateRequest, DataplaneRequest, DataplaneResponse,
    DeleteRequest, DiagnoseRequest, DiagnoseResponse, GetRequest, GetTrafficRequest, HistoryRequest, HistoryResponse,
    InactiveWorkloads, ListInactiveWorkloadsRequest, ListRequest, ListResponse, ObjectResponse, RequestId,
    RevisionsRequest, RevisionsResponse, StatusRequest, StatusResponse, TrafficReport, UpdateRequest,
    WaitProgrammedRequest, WaitProgrammedResponse, WatchRequest, WatchResponse, WriteOptions,
};
use jiff::Timestamp;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

/// Timeout for establishing one connection.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A timeout long enough to stand for "no timeout".
pub(super) const NO_TIMEOUT: Duration = Duration::from_secs(7 * 86_400);
/// How often the members are requested while a watch is open.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(5);

/// A client for a cluster's servers that connects lazily, retries and fails over between them.
pub struct ServerPool {
    pub(super) known: Arc<KnownServers>,
    pub(super) transport: Transport,
    pub(super) interceptor: MetadataInterceptor,
    /// The task that follows the membership through the latest watch's server.
    members_task: Mutex<JoinSet<()>>,
    /// Index of the server to try next.
    pub(super) current_index: AtomicUsize,
    pub(super) request_timeout: Duration,
    /// When the client certificate expired, if it has according to the local clock.
    pub(super) certificate_expired_at: Option<Timestamp>,
    consistency: Consistency,
    /// The random client part of this process's request IDs.
    client_id: String,
    /// The sequence number of the latest request ID.
    sequence: AtomicU64,
    /// The value of `latest_revision` at the first write. Every request ID carries it, so that a server that has
    /// evicted this client's record can still distinguish a retry from a first attempt.
    revision_before_first_write: OnceLock<u64>,
    /// The highest revision seen in an object response.
    latest_revision: AtomicU64,
}

impl ServerPool {
    /// Creates a pool that tries `addresses` in order. `timeout` limits each request, including retries; zero means no
    /// limit.
    pub fn new(addresses: &[String], transport: Transport, token: Option<UserToken>, timeout: Duration) -> Self {
        Self {
            known: Arc::new(KnownServers::new(addresses, None)),
            interceptor: MetadataInterceptor::new(&transport, token.as_ref()),
            transport,
            members_task: Mutex::default(),
            current_index: AtomicUsize::new(0),
            request_timeout: if timeout.is_zero() { NO_TIMEOUT } else { timeout },
            certificate_expired_at: None,
            consistency: Consistency::Linearizable,
            client_id: uuid::Uuid::new_v4().to_string(),
            sequence: AtomicU64::new(0),
            revision_before_first_write: OnceLock::new(),
            latest_revision: AtomicU64::new(0),
        }
    }

    /// Replaces the limit for each request, as in [`Self::new`].
    #[must_use]
    pub(super) fn with_request_timeout(self, timeout: Duration) -> Self {
        Self { request_timeout: if timeout.is_zero() { NO_TIMEOUT } else { timeout }, ..self }
    }

    /// Also uses the members in `cache`, after the configured servers, and keeps it current.
    #[must_use]
    pub(super) fn with_member_cache(self, cache: Option<MemberCache>) -> Self {
        Self { known: Arc::new(KnownServers::new(&self.known.configured, cache)), ..self }
    }

    /// Makes reads use the contacted server's local state, which may be stale but needs no quorum.
    #[must_use]
    pub fn with_stale_reads(self) -> Self {
        Self { consistency: Consistency::Local, ..self }
    }

    /// Records when the client certificate expired. If set, each new connection first tests whether the server accepts
    /// it.
    #[must_use]
    pub fn with_expired_certificate(self, expired_at: Option<Timestamp>) -> Self {
        Self { certificate_expired_at: expired_at, ..self }
    }

    /// Returns a pool with the same credentials that contains only `address` and uses `timeout` for requests.
    pub fn for_server(&self, address: &str, timeout: Duration) -> Self {
        Self {
            interceptor: self.interceptor.clone(),
            certificate_expired_at: self.certificate_expired_at,
            ..Self::new(&[address.to_owned()], self.transport.clone(), None, timeout)
        }
    }

    /// Returns the addresses of the configured servers.
    pub fn addresses(&self) -> &[String] {
        &self.known.configured
    }

    /// Gets one object.
    ///
    /// # Errors
    /// Fails if the request is rejected or no server responds in time.
    pub async fn get(&self, mut request: GetRequest) -> Result<ObjectResponse, Failure> {
        request.min_revision = self.latest_revision.load(Ordering::Relaxed);
        request.consistency = self.consistency.into();
        let response: ObjectResponse = self
            .send(request, RequestKind::Read, async |channel, request| objects_client(channel).get(request).await)
            .await?;
        self.observe_revision(response.revision);
        Ok(response)
    }

    /// Lists one page of objects.
    ///
    /// # Errors
    /// Fails if the request is rejected or no server responds in time.
    pub async fn list(&self, mut request: ListRequest) -> Result<ListResponse, Failure> {
        request.min_revision = self.latest_revision.load(Ordering::Relaxed);
        request.consistency = self.consistency.into();
        let response: ListResponse = self
            .send(request, RequestKind::Read, async |channel, request| objects_client(channel).list(request).await)
            .await?;
        self.observe_revision(response.revision);
        Ok(response)
    }

    /// Creates an object.
    ///
    /// # Errors
    /// Fails if the write is rejected, no server is available, or the outcome is unknown.
    pub async fn create(&self, mut request: CreateRequest) -> Result<ObjectResponse, Failure> {
        let id = self.assign_request_id(&mut request.options);
        self.observe_write(
            id.is_none(),
            self.send(request, RequestKind::for_write(id), async |channel, request| {
                objects_client(channel).create(request).await
            })
            .await,
        )
    }

    /// Applies a manifest, creating or updating its object.
    ///
    /// # Errors
    /// Fails if the write is rejected, no server is available, or the outcome is unknown.
    pub async fn apply(&self, mut request: ApplyRequest) -> Result<ObjectResponse, Failure> {
        let id = self.assign_request_id(&mut request.options);
        self.observe_write(
            id.is_none(),
            self.send(request, RequestKind::for_write(id), async |channel, request| {
                objects_client(channel).apply(request).await
            })
            .await,
        )
    }

    /// Replaces an object.
    ///
    /// # Errors
    /// Fails if the write is rejected, no server is available, or the outcome is unknown.
    pub async fn update(&self, mut request: UpdateRequest) -> Result<ObjectResponse, Failure> {
        let id = self.assign_request_id(&mut request.options);
        self.observe_write(
            id.is_none(),
            self.send(request, RequestKind::for_write(id), async |channel, request| {
                objects_client(channel).update(request).await
            })
            .await,
        )
    }

    /// Deletes an object.
    ///
    /// # Errors
    /// Fails if the write is rejected, no server is available, or the outcome is unknown.
    pub async fn delete(&self, mut request: DeleteRequest) -> Result<ObjectResponse, Failure> {
        let id = self.assign_request_id(&mut request.options);
        self.observe_write(
            id.is_none(),
            self.send(request, RequestKind::for_write(id), async |channel, request| {
                objects_client(channel).delete(request).await
            })
            .await,
        )
    }

    /// Turns to a server that reaches most voters, if there is one, and returns its status. A server that is cut off would
    /// blame all the others.
    pub(super) async fn status_from_majority(&self) -> Result<StatusResponse, Failure> {
        let mut status = self.status().await?;
        let is_healthy = status.members.iter().all(|member| member.error.is_empty());
        // That response may have come from another server than the one that gets the next request.
        for _ in self.addresses().iter().filter(|_| !is_healthy && self.addresses().len() > 1) {
            let call = async |channel, request| cluster_client(channel).status(request).await;
            let Ok(current) = self.send(StatusRequest {}, RequestKind::Sequential, call).await else { break };
            status = current;
            if Self::reaches_majority(&status) {
                break;
            }
            self.switch_to_next_server();
        }
        Ok(status)
    }

    pub(super) fn reaches_majority(status: &StatusResponse) -> bool {
        let voters = || status.members.iter().filter(|member| member.voter);
        voters().filter(|member| member.error.is_empty()).count() * 2 > voters().count()
    }

    /// Returns the status of the members and nodes.
    ///
    /// # Errors
    /// Fails if the request is rejected or no server responds in time.
    pub async fn status(&self) -> Result<StatusResponse, Failure> {
        self.send(StatusRequest {}, RequestKind::Read, async |channel, request| {
            cluster_client(channel).status(request).await
        })
        .await
    }

    /// Waits up to `timeout` for every live node to acknowledge `revision`, and returns the last response.
    ///
    /// # Errors
    /// Fails if the request is rejected or no server responds in time. Nodes that are still behind are not an error.
    pub async fn wait_programmed(&self, revision: u64, timeout: Duration) -> Result<WaitProgrammedResponse, Failure> {
        let deadline = Instant::now() + timeout;
        loop {
            // Both the server's wait and a single attempt have time limits, so wait in shorter steps.
            let step = deadline
                .saturating_duration_since(Instant::now())
                .min(ATTEMPT_TIMEOUT / 2)
                .min(self.request_timeout / 2);
            let request =
                WaitProgrammedRequest { revision, timeout_ms: u64::try_from(step.as_millis()).unwrap_or(u64::MAX) };
            let response: WaitProgrammedResponse = self
                .send(request, RequestKind::Sequential, async |channel, request| {
                    cluster_client(channel).wait_programmed(request).await
                })
                .await?;
            if response.programmed || Instant::now() >= deadline {
                return Ok(response);
            }
        }
    }

    /// Queries the nodes' data planes, or runs a connectivity test if `request.reach` is set.
    ///
    /// # Errors
    /// Fails if the request is rejected or no server responds in time.
    pub async fn dataplane(&self, request: DataplaneRequest) -> Result<DataplaneResponse, Failure> {
        let call = async |channel, request: DataplaneRequest| match request.reach {
            None => cluster_client(channel).dataplane(request).await,
            Some(_) => cluster_client(channel).reach(request).await,
        };
        self.send(request, RequestKind::Sequential, call).await
    }

    /// Returns the nodes' counts of connections to Services.
    ///
    /// # Errors
    /// Fails if the request is rejected or no server responds in time.
    pub async fn traffic(&self, request: GetTrafficRequest) -> Result<TrafficReport, Failure> {
        let call = async |channel, request| TrafficClient::new(channel).get_traffic(request).await;
        self.send(request, RequestKind::Sequential, call).await
    }

    /// Returns the units and containers that do not run, in `namespace` or, if that is empty, in all that the caller may
    /// read. Older servers know of none.
    ///
    /// # Errors
    /// Fails if the request is rejected or no server responds in time.
    pub async fn inactive_workloads(&self, namespace: &str) -> Result<InactiveWorkloads, Failure> {
        let request =
            ListInactiveWorkloadsRequest { namespace: namespace.to_owned(), consistency: self.consistency.into() };
        let call = async |channel, request| {
            let mut client = WorkloadStatesClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
            client.list_inactive_workloads(request).await
        };
        match self.send(request, RequestKind::Read, call).await {
            Err(failure) if failure.is_unknown_rpc() => Ok(InactiveWorkloads::default()),
            result => result,
        }
    }

    /// Returns the past revisions of an object.
    ///
    /// # Errors
    /// Fails if the request is rejected or no server responds in time.
    pub async fn revisions(&self, request: RevisionsRequest) -> Result<RevisionsResponse, Failure> {
        self.send(request, RequestKind::Read, async |channel, request| objects_client(channel).revisions(request).await)
            .await
    }

    /// Makes a call to the `Access` service that changes nothing. Changes use [`Self::send_admin_change`].
    ///
    /// # Errors
    /// Fails if the request is rejected or no server responds in time.
    pub async fn access<Q: Clone, A>(
        &self,
        request: Q,
        call: impl AsyncFn(AccessClient<InterceptedChannel>, Q) -> Result<Response<A>, Status>,
    ) -> Result<A, Failure> {
        self.send(request, RequestKind::Sequential, async |channel, request| {
            call(AccessClient::new(channel), request).await
        })
        .await
    }

    /// Asks whether the caller may perform `verb` in `namespace`, or cluster-wide if that is empty. An empty verb returns
    /// only the identity, and needs no quorum.
    ///
    /// # Errors
    /// Fails if the credentials are rejected or no server responds in time.
    pub async fn can_i(&self, verb: &str, namespace: &str) -> Result<CanIResponse, Failure> {
        let request = CanIRequest { verb: verb.to_owned(), namespace: namespace.to_owned() };
        self.access(request, async |mut client, request| client.can_i(request).await).await
    }

    /// Returns recent events.
    ///
    /// # Errors
    /// Fails if the request is rejected or no server responds in time.
    pub async fn history(&self, request: HistoryRequest) -> Result<HistoryResponse, Failure> {
        self.send(request, RequestKind::Read, async |channel, request| cluster_client(channel).history(request).await)
            .await
    }

    /// Starts a server-streaming call. Only opening the stream is retried.
    ///
    /// # Errors
    /// Fails if the request is rejected or no server responds in time.
    pub async fn stream<Q: Clone, A>(
        &self,
        request: Q,
        call: impl AsyncFn(InterceptedChannel, Q) -> Result<Response<Streaming<A>>, Status>,
    ) -> Result<Streaming<A>, Failure> {
        self.send(request, RequestKind::Sequential, call).await
    }

    /// Opens a watch.
    ///
    /// # Errors
    /// Fails if the request is rejected or no server responds in time.
    pub async fn watch(&self, request: WatchRequest) -> Result<Streaming<WatchResponse>, Failure> {
        self.send(request, RequestKind::Sequential, async |channel, request| {
            let response = objects_client(channel.clone()).watch(request).await?;
            self.follow_members(channel);
            Ok(response)
        })
        .await
    }

    /// Keeps asking a watch's server for the members, because a watch can outlast every server known at its start.
    fn follow_members(&self, channel: InterceptedChannel) {
        if !self.known.learns_members() {
            return;
        }
        let (known, mut client, mut task) = (self.known.clone(), AccessClient::new(channel), JoinSet::new());
        task.spawn(async move {
            loop {
                tokio::time::sleep(MEMBERS_INTERVAL).await;
                let Ok(response) = client.can_i(CanIRequest::default()).await else { return };
                known.observe(response.metadata(), true);
            }
        });
        *self.members_task.locked() = task;
    }

    /// Makes the next server the current one, after a failed attempt or an interrupted stream.
    pub fn switch_to_next_server(&self) {
        let next = (self.current_index.load(Ordering::Relaxed) + 1) % self.known.count().max(1);
        self.current_index.store(next, Ordering::Relaxed);
    }

    /// Queries the configured servers concurrently and returns each address with its diagnostics or an error message.
    /// If none responds, the learned members are queried too.
    pub async fn diagnose(&self) -> Vec<(String, Result<DiagnoseResponse, String>)> {
        let mut results = self.diagnose_each(0..self.known.configured.len()).await;
        if results.iter().all(|(_, result)| result.is_err()) {
            results.extend(self.diagnose_each(self.known.configured.len()..self.known.count()).await);
        }
        results
    }

    async fn diagnose_each(&self, indexes: Range<usize>) -> Vec<(String, Result<DiagnoseResponse, String>)> {
        let deadline = Instant::now() + self.request_timeout.min(ATTEMPT_TIMEOUT);
        let calls = indexes.map(|index| async move {
            let address = self.known.get(index).map(|server| server.address.clone()).unwrap_or_default();
            let call = async |channel| MaintenanceClient::new(channel).diagnose(DiagnoseRequest {}).await;
            let result = match self.try_server(index, deadline, call).await {
                Attempt::Success(result) => Ok(result),
                Attempt::Rejected(status) => Err(status.message().to_owned()),
                Attempt::Retryable(message) => Err(message),
                Attempt::Unreachable(error) | Attempt::OutcomeUnknown(error) => Err(error.message),
            };
            (address, result)
        });
        futures::future::join_all(calls).await
    }

    fn observe_revision(&self, revision: u64) {
        self.latest_revision.fetch_max(revision, Ordering::Relaxed);
    }

    /// Records the revision of a successful write and passes the result through. The revision of a dry run does not
    /// exist, so later reads must not wait for it.
    fn observe_write(
        &self,
        is_dry_run: bool,
        response: Result<ObjectResponse, Failure>,
    ) -> Result<ObjectResponse, Failure> {
        if !is_dry_run && let Ok(response) = &response {
            self.observe_revision(response.revision);
        }
        response
    }

    /// Assigns a new request ID to a write and returns it. Returns `None` for a dry run, which needs none.
    fn assign_request_id(&self, options: &mut Option<WriteOptions>) -> Option<RequestId> {
        let options = options.get_or_insert_default();
        if options.dry_run {
            return None;
        }
        let since = *self.revision_before_first_write.get_or_init(|| self.latest_revision.load(Ordering::Relaxed));
        let sequence = self.sequence.fetch_add(1, Ordering::Relaxed) + 1;
        let id = RequestId { client: self.client_id.clone(), sequence, since };
        options.request_id = Some(id.clone());
        Some(id)
    }
}

/// A connection that adds the bearer token and the trace context to every call.
pub type InterceptedChannel = InterceptedService<Channel, MetadataInterceptor>;

fn objects_client(channel: InterceptedChannel) -> ObjectsClient<InterceptedChannel> {
    ObjectsClient::new(channel)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

pub(super) fn cluster_client(channel: InterceptedChannel) -> ClusterClient<InterceptedChannel> {
    ClusterClient::new(channel)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}
