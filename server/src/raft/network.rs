//! openraft's network layer, implemented over the `Peer` gRPC service. [`codec`] defines the encodings.

use crate::raft::peers::Peers;
use crate::storage::raft_types::{LogId, MemberAddress, TypeConfig, Vote};
use crate::storage::{SnapshotFile, codec};
use fairlead_proto::internal::v1::{self as wire, PeerHeader, peer_client::PeerClient};
use fairlead_proto::simulation::spawn_blocking;
use futures::{Stream, StreamExt as _};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendError, StreamAppendResult,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use sha2::{Digest as _, Sha256};
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::transport::Channel;

/// Delay before reconnecting to an unreachable member.
const RECONNECT_DELAY: std::time::Duration = std::time::Duration::from_millis(50);
/// Size of one snapshot chunk in bytes.
const SNAPSHOT_CHUNK_BYTES: usize = 1024 * 1024;
/// How long a replication stream may leave requests unanswered before it is closed and reopened.
const REPLICATION_STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Creates a [`PeerConnection`] for each member that openraft contacts.
#[derive(Clone)]
pub(crate) struct Network(pub(crate) Arc<Peers>);

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerConnection;

    async fn new_client(&mut self, target: u64, _: &MemberAddress) -> PeerConnection {
        PeerConnection { target, peers: self.0.clone() }
    }
}

/// Sends Raft RPCs to one member.
pub(crate) struct PeerConnection {
    target: u64,
    peers: Arc<Peers>,
}

type RpcError = RPCError<TypeConfig>;
type AppendResult = Result<StreamAppendResult<TypeConfig>, RpcError>;

fn status_to_rpc_error(status: &tonic::Status) -> RpcError {
    match status.code() {
        tonic::Code::Unavailable | tonic::Code::FailedPrecondition => {
            RPCError::Unreachable(Unreachable::from_string(status.message()))
        }
        _ => RPCError::Network(NetworkError::from_string(status.message())),
    }
}

fn network_error(reason: &str) -> RpcError {
    RPCError::Network(NetworkError::from_string(reason))
}

impl PeerConnection {
    fn client(&self) -> Result<PeerClient<Channel>, RpcError> {
        let unknown = || RPCError::Unreachable(Unreachable::from_string("the target is not a member of the cluster"));
        self.peers.client(self.target).ok_or_else(unknown)
    }

    fn header(&self) -> PeerHeader {
        self.peers.header(self.target)
    }

    /// Runs an RPC under openraft's timeout and records whether the peer responded.
    async fn call<T>(
        &self,
        option: &RPCOption,
        call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    ) -> Result<T, RpcError> {
        let Ok(response) = tokio::time::timeout(option.soft_ttl(), call).await else {
            self.peers.record_timeout(self.target);
            return Err(network_error("request timed out"));
        };
        self.peers.record_response(self.target);
        response.map(tonic::Response::into_inner).map_err(|status| {
            self.peers.detect_removal(&status);
            status_to_rpc_error(&status)
        })
    }

    fn encode_vote_request(&self, rpc: &VoteRequest<TypeConfig>) -> wire::VoteRequest {
        wire::VoteRequest {
            vote: Some(codec::encode_vote(&rpc.vote)),
            last_log_id: rpc.last_log_id.as_ref().map(codec::encode_log_id),
            header: Some(self.header()),
            leadership_transfer: rpc.leadership_transfer,
        }
    }
}

fn decode_vote_response(response: &wire::VoteResponse) -> Result<VoteResponse<TypeConfig>, RpcError> {
    let vote = response.vote.as_ref().map(codec::decode_vote);
    Ok(VoteResponse {
        vote: vote.ok_or_else(|| network_error("the vote response contains no vote"))?,
        vote_granted: response.granted,
        last_log_id: response.last_log_id.as_ref().map(codec::decode_log_id),
    })
}

fn encode_append_request(rpc: &AppendEntriesRequest<TypeConfig>, header: PeerHeader) -> wire::AppendRequest {
    wire::AppendRequest {
        vote: Some(codec::encode_vote(&rpc.vote)),
        prev_log_id: rpc.prev_log_id.as_ref().map(codec::encode_log_id),
        entries: rpc.entries.iter().map(codec::encode_entry).collect(),
        leader_commit: rpc.leader_commit.as_ref().map(codec::encode_log_id),
        header: Some(header),
    }
}

fn decode_append_response(response: &wire::AppendResponse) -> AppendResult {
    use wire::append_response::Result as Wire;
    let conflict: Option<LogId> = response.conflict_log_id.as_ref().map(codec::decode_log_id);
    match (&response.result, conflict) {
        (Some(Wire::PartialSuccess(id)), _) => Ok(Ok(Some(codec::decode_log_id(id)))),
        (Some(Wire::Success(_)), _) => Ok(Ok(None)),
        (Some(Wire::HigherVote(vote)), _) => Ok(Err(StreamAppendError::HigherVote(codec::decode_vote(vote)))),
        (Some(Wire::Conflict(_)), Some(id)) => Ok(Err(StreamAppendError::Conflict(id))),
        _ => Err(network_error("the append response contains no result")),
    }
}

/// The responses of a replication stream. Yields an error and ends if outstanding requests go unanswered.
struct AppendResponses {
    stream: tonic::Streaming<wire::AppendResponse>,
    sent: Arc<AtomicU64>,
    received: u64,
    peers: Arc<Peers>,
    target: u64,
    /// Ends the request stream when dropped.
    _request_guard: DropGuard,
}

impl AppendResponses {
    async fn next(mut self) -> Option<(AppendResult, Option<Self>)> {
        loop {
            let sent_before = self.sent.load(Ordering::Relaxed);
            match tokio::time::timeout(REPLICATION_STALL_TIMEOUT, self.stream.message()).await {
                Ok(Ok(Some(response))) => {
                    self.received += 1;
                    self.peers.record_response(self.target);
                    return Some((decode_append_response(&response), Some(self)));
                }
                Ok(Ok(None)) => return None,
                Ok(Err(status)) => return Some((Err(status_to_rpc_error(&status)), None)),
                Err(_) if sent_before > self.received => {
                    self.peers.record_timeout(self.target);
                    return Some((Err(network_error("the replication stream timed out")), None));
                }
                Err(_) => {} // No request was outstanding, so the stream is just idle.
            }
        }
    }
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

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RpcError> {
        let requests = futures::stream::iter([rpc]);
        let mut responses = self.stream_append(requests, option).await?;
        let response =
            responses.next().await.ok_or_else(|| network_error("the append stream ended without a response"))?;
        Ok(response?.into())
    }

    /// Pipelines the requests: they are sent without waiting for responses, which arrive in order.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendResult>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            let header = self.header();
            let mut client = self.client()?;
            let sent = Arc::new(AtomicU64::new(0));
            let sent_counter = sent.clone();
            // When openraft abandons this stream, it opens another that reads from the same source. The HTTP/2 layer
            // may hold the old stream for a while, so stop it from consuming or waiting on that source.
            let cancel = CancellationToken::new();
            let request_guard = cancel.clone().drop_guard();
            let requests = input.map(move |rpc| {
                sent_counter.fetch_add(1, Ordering::Relaxed);
                encode_append_request(&rpc, header.clone())
            });
            let requests = requests.take_until(cancel.cancelled_owned());
            let stream = match self.call(&option, client.append(requests)).await {
                Ok(stream) => stream,
                Err(error) => {
                    // openraft backs off only inside the request stream. Without this delay, a member that is down
                    // would be dialled thousands of times per second.
                    tokio::time::sleep(RECONNECT_DELAY).await;
                    return Err(error);
                }
            };
            let responses = AppendResponses {
                stream,
                sent,
                received: 0,
                peers: self.peers.clone(),
                target: self.target,
                _request_guard: request_guard,
            };
            let results = futures::stream::unfold(Some(responses), |responses| async { responses?.next().await });
            Ok(Box::pin(results) as BoxStream<'s, _>)
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let mut client = self.client()?;
        let call = client.vote(self.encode_vote_request(&rpc));
        decode_vote_response(&self.call(&option, call).await?)
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let mut client = self.client()?;
        let call = client.pre_vote(self.encode_vote_request(&rpc));
        decode_vote_response(&self.call(&option, call).await?)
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
        let mut client = self.client()?;
        let chunks = futures::stream::unfold(sender, SnapshotSender::next);
        let response = tokio::select! {
            closed = cancel => return Err(StreamingError::Closed(closed)),
            response = self.call(&option, client.install_snapshot(chunks)) => response?,
        };
        let vote = response.vote.as_ref().map(codec::decode_vote);
        let vote = vote.ok_or_else(|| NetworkError::from_string("the snapshot response contains no vote"));
        Ok(SnapshotResponse::new(vote.map_err(StreamingError::Network)?))
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RpcError> {
        let request = wire::TransferLeaderRequest {
            from_leader: Some(codec::encode_vote(req.from_leader())),
            to_node_id: *req.to_node_id(),
            last_log_id: req.last_log_id().map(codec::encode_log_id),
            header: Some(self.header()),
        };
        let mut client = self.client()?;
        self.call(&option, client.transfer_leader(request)).await?;
        Ok(Ok(()))
    }
}
