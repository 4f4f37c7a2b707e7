//! openraft's network layer, implemented over the `Peer` gRPC service. [`messages`] defines the encodings.

use crate::raft::peers::connections::Connection;
use crate::raft::peers::{Peers, peer_client};
use crate::raft::replication::append_stream::{AppendResponses, Outstanding, RequestSource};
use crate::raft::replication::heartbeat_stream::{self, HeartbeatRoute};
use crate::raft::replication::messages::{self, encode_append_request, encode_vote_request};
use crate::storage::raft_types::{MemberAddress, TypeConfig, Vote};
use crate::storage::{SnapshotFile, codec};
use fairlead_proto::internal::v1::{self as wire, PeerHeader, peer_client::PeerClient};
use fairlead_proto::simulation::spawn_blocking;
use futures::{Stream, StreamExt as _};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use sha2::{Digest as _, Sha256};
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tonic::transport::Channel;

/// Delay after a failed heartbeat. Reads send heartbeats too, and would dial a dead member thousands of times a second.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);
/// Initial and maximum delay before a request to a member that was unreachable. It starts small, because after a leader
/// has stopped, writes wait for the only other follower.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(200));
/// Size of one snapshot chunk in bytes.
const SNAPSHOT_CHUNK_BYTES: usize = 256 * 1024;

/// Creates a [`PeerConnection`] for each member that openraft contacts.
#[derive(Clone)]
pub(crate) struct Network(pub(crate) Arc<Peers>);

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerConnection;

    async fn new_client(&mut self, target: u64, _: &MemberAddress) -> PeerConnection {
        PeerConnection::new(target, self.0.clone())
    }

    async fn new_heartbeat_client(&mut self, target: u64, _: &MemberAddress) -> PeerConnection {
        PeerConnection { sends_heartbeats: true, ..PeerConnection::new(target, self.0.clone()) }
    }
}

/// Sends Raft RPCs to one member.
pub(crate) struct PeerConnection {
    target: u64,
    peers: Arc<Peers>,
    /// Whether openraft uses this connection for heartbeats only.
    sends_heartbeats: bool,
    /// Whether the member is of a release without `PeerHealth`.
    lacks_heartbeat_rpc: bool,
    /// Set if the last heartbeat was answered.
    heartbeat_route: Option<HeartbeatRoute>,
}

pub(in crate::raft) type RpcError = RPCError<TypeConfig>;
pub(in crate::raft) type AppendResult = Result<openraft::raft::AppendResult<TypeConfig>, RpcError>;

pub(in crate::raft) fn status_to_rpc_error(status: &tonic::Status) -> RpcError {
    match status.code() {
        tonic::Code::Unavailable | tonic::Code::FailedPrecondition => {
            RPCError::Unreachable(Unreachable::from_string(status.message()))
        }
        _ => RPCError::Network(NetworkError::from_string(status.message())),
    }
}

pub(in crate::raft) fn network_error(reason: &str) -> RpcError {
    RPCError::Network(NetworkError::from_string(reason))
}

fn unknown_member() -> RpcError {
    RPCError::Unreachable(Unreachable::from_string("the target is not a member of the cluster"))
}

impl PeerConnection {
    pub(in crate::raft) fn new(target: u64, peers: Arc<Peers>) -> Self {
        Self { target, peers, sends_heartbeats: false, lacks_heartbeat_rpc: false, heartbeat_route: None }
    }

    fn client(&self) -> Result<PeerClient<Channel>, RpcError> {
        self.peers.client(self.target).ok_or_else(unknown_member)
    }

    fn header(&self) -> PeerHeader {
        self.peers.header(self.target)
    }

    fn data_connection(&self) -> Result<Connection, RpcError> {
        self.check_not_stepping_down()?;
        self.peers.data_connection(self.target).ok_or_else(unknown_member)
    }

    fn check_not_stepping_down(&self) -> Result<(), RpcError> {
        if self.peers.is_stepping_down.load(Ordering::Relaxed) {
            return Err(RPCError::Unreachable(Unreachable::from_string("this leader is stepping down")));
        }
        Ok(())
    }

    /// Runs an RPC on the control connection until its deadline, or until that connection is given up.
    async fn call<T>(&self, call: impl Future<Output = Result<T, tonic::Status>>) -> Result<T, RpcError> {
        let connection = self.peers.control_connection(self.target).ok_or_else(unknown_member)?;
        self.call_until(&connection, tokio::time::sleep(self.peers.timing().rpc_timeout()), call).await
    }

    async fn call_until<T>(
        &self,
        connection: &Connection,
        timeout: impl Future<Output = ()>,
        call: impl Future<Output = Result<T, tonic::Status>>,
    ) -> Result<T, RpcError> {
        let response = tokio::select! {
            biased;
            response = call => response,
            () = timeout => return Err(network_error("request timed out")),
            () = connection.retired.cancelled() => return Err(network_error("the connection was given up")),
        };
        response.map_err(|status| {
            self.peers.detect_removal(&status);
            status_to_rpc_error(&status)
        })
    }

    pub(in crate::raft) async fn request_pre_vote(
        &self,
        rpc: &VoteRequest<TypeConfig>,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let mut client = self.client()?;
        decode_vote_response(self.call(client.pre_vote(encode_vote_request(rpc, self.header()))).await?.get_ref())
    }

    async fn send_heartbeat(&mut self, rpc: AppendEntriesRequest<TypeConfig>) -> AppendResult {
        self.check_not_stepping_down()?;
        if self.peers.heartbeats_paused.load(Ordering::Relaxed) {
            return Err(network_error("heartbeats are paused because no quorum responds"));
        }
        if !self.lacks_heartbeat_rpc {
            let connection = self.peers.control_connection(self.target).ok_or_else(unknown_member)?;
            let route = self.heartbeat_route.take();
            let request = encode_append_request(&rpc, self.header());
            let call = async move {
                match heartbeat_stream::send(route, connection, request).await {
                    Err(status) if status.code() == tonic::Code::Unimplemented => Ok(None),
                    response => response.map(Some),
                }
            };
            self.peers.set_awaits_heartbeat(self.target, true);
            if let Some((response, route)) = self.call(call).await? {
                self.peers.set_awaits_heartbeat(self.target, false);
                self.heartbeat_route = Some(route);
                return decode_append_response(&response);
            }
        }
        // After a failure the member may have been upgraded.
        self.lacks_heartbeat_rpc = false;
        let control = self.peers.control_connection(self.target).ok_or_else(unknown_member)?;
        let mut responses = self.open_append_stream(control, futures::stream::iter([rpc])).await?;
        let response = responses.next().await.ok_or_else(|| network_error("the heartbeat got no response"))??;
        // A stream that is dropped before its end looks like a crash to the member.
        responses.next().await;
        self.lacks_heartbeat_rpc = true;
        Ok(response)
    }

    /// Pipelines the requests: they are sent without waiting for responses, which arrive in order.
    async fn open_append_stream(
        &self,
        connection: Connection,
        input: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static,
    ) -> Result<BoxStream<'static, AppendResult>, RpcError> {
        let header = self.header();
        let outstanding = Outstanding::default();
        let source = RequestSource::new(input.map(move |rpc| encode_append_request(&rpc, header.clone())).boxed());
        let requests = source.body(outstanding.clone());
        let stall_timeout = self.peers.timing().rpc_timeout();
        let mut client = peer_client(connection.channel.clone());
        let stalled = async {
            connection.traffic.stalled(stall_timeout).await;
            connection.retire_stalled();
        };
        let stream = self.call_until(&connection, stalled, client.append(requests)).await?.into_inner();
        let responses = AppendResponses { stream, connection, outstanding, stall_timeout, _source: source };
        Ok(Box::pin(futures::stream::unfold(Some(responses), |responses| async { responses?.next().await })))
    }
}

fn decode_vote_response(response: &wire::VoteResponse) -> Result<VoteResponse<TypeConfig>, RpcError> {
    messages::decode_vote_response(response).map_err(|status| status_to_rpc_error(&status))
}

pub(in crate::raft) fn decode_append_response(response: &wire::AppendResponse) -> AppendResult {
    messages::decode_append_response(response).map_err(|status| status_to_rpc_error(&status))
}

/// Streams a snapshot as a metadata chunk, the data chunks and a final checksum chunk.
struct SnapshotSender {
    first: Option<wire::SnapshotChunk>,
    snapshot: SnapshotFile,
    offset: u64,
    hasher: Option<Sha256>,
}

impl SnapshotSender {
    /// Returns the next chunk. A read error ends the stream without a checksum, so the receiver rejects the snapshot.
    async fn next(mut self) -> Option<(wire::SnapshotChunk, Self)> {
        if let Some(first) = self.first.take() {
            return Some((first, self));
        }
        if self.offset == self.snapshot.length() {
            let checksum = self.hasher.take()?.finalize().to_vec();
            let last = wire::SnapshotChunk { sha256: checksum.into(), ..wire::SnapshotChunk::default() };
            return Some((last, self));
        }
        let (snapshot, offset) = (self.snapshot.clone(), self.offset);
        let read = spawn_blocking(move || snapshot.read_chunk(offset, SNAPSHOT_CHUNK_BYTES));
        let bytes = match read.await.map_err(std::io::Error::other).flatten() {
            Ok(bytes) => bytes,
            Err(error) => {
                tracing::error!(%error, "failed to read the snapshot being sent");
                return None;
            }
        };
        self.offset += bytes.len() as u64;
        self.hasher.as_mut()?.update(&bytes);
        let chunk = wire::SnapshotChunk { data: bytes.into(), ..wire::SnapshotChunk::default() };
        Some((chunk, self))
    }
}

impl RaftNetworkV2<TypeConfig> for PeerConnection {
    type SnapshotData = SnapshotFile;

    async fn append_entries(&mut self, rpc: AppendEntriesRequest<TypeConfig>, option: RPCOption) -> AppendResult {
        let requests = futures::stream::iter([rpc]);
        let mut responses = self.stream_append(requests, option).await?;
        responses.next().await.ok_or_else(|| network_error("the append stream ended without a response"))?
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendResult>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            if !self.sends_heartbeats {
                let responses: BoxStream<'s, _> = self.open_append_stream(self.data_connection()?, input).await?;
                return Ok(responses);
            }
            let rpc = input.next().await.ok_or_else(|| network_error("there is no heartbeat to send"))?;
            let response = self.send_heartbeat(rpc).await;
            if response.is_err() {
                tokio::time::sleep(RECONNECT_DELAY).await;
            }
            Ok(futures::stream::iter([Ok(response?)]).boxed())
        })
    }

    async fn vote(&mut self, rpc: VoteRequest<TypeConfig>, _: RPCOption) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let mut client = self.client()?;
        decode_vote_response(self.call(client.vote(encode_vote_request(&rpc, self.header()))).await?.get_ref())
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        self.request_pre_vote(&rpc).await
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::successors(Some(BACKOFF.0), |delay| Some(BACKOFF.1.min(2 * *delay)))))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::alias::SnapshotOf<TypeConfig, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let first = wire::SnapshotChunk {
            vote: Some(codec::encode_vote(&vote)),
            meta: Some(codec::encode_snapshot_meta(&snapshot.meta)),
            header: Some(self.header()),
            ..wire::SnapshotChunk::default()
        };
        let sender =
            SnapshotSender { first: Some(first), snapshot: snapshot.snapshot, offset: 0, hasher: Some(Sha256::new()) };
        let connection = self.data_connection()?;
        let mut client = peer_client(connection.channel.clone());
        let chunks = futures::stream::unfold(sender, SnapshotSender::next);
        // No bytes pass while the member installs the snapshot.
        let stalled = connection.traffic.stalled(option.soft_ttl());
        let response = tokio::select! {
            closed = cancel => return Err(StreamingError::Closed(closed)),
            response = self.call_until(&connection, stalled, client.install_snapshot(chunks)) => response?.into_inner(),
        };
        let vote = response.vote.as_ref().map(codec::decode_vote);
        let vote = vote.ok_or_else(|| NetworkError::from_string("the snapshot response contains no vote"));
        Ok(SnapshotResponse::new(vote.map_err(StreamingError::Network)?))
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RpcError> {
        let request = wire::TransferLeaderRequest {
            from_leader: Some(codec::encode_vote(req.from_leader())),
            to_node_id: *req.to_node_id(),
            last_log_id: req.last_log_id().map(codec::encode_log_id),
            header: Some(self.header()),
        };
        let mut client = self.client()?;
        self.call(client.transfer_leader(request)).await?;
        Ok(Ok(()))
    }
}
