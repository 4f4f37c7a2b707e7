//! The `Peer` gRPC service: Raft RPCs, forwarded writes and reads, and other modules' requests between members.

use crate::pki::Identity;
use crate::raft::elections::fast_failover::AppendStreamGuard;
use crate::raft::membership::ManageError;
use crate::raft::peers::greeting::Greeter;
use crate::raft::peers::{Peers, removed_status};
use crate::raft::replication::messages::{
    decode_append_request, decode_vote_request, encode_append_response, encode_vote_response, required_vote,
};
use crate::raft::writes::forward;
use crate::raft::{Consensus, Raft};
use crate::storage::{SnapshotStore, codec};
use crate::transport::listener::Caller;
use fairlead_proto::internal::v1::{self as wire, peer_server};
use fairlead_proto::v1::{DataplaneRequest, DataplaneResponse, MemberStatus};
use futures::{Stream, StreamExt as _};
use openraft::raft::TransferLeaderRequest;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status, Streaming};

/// Maximum size of a received snapshot in bytes.
const MAX_SNAPSHOT_BYTES: u64 = 4 * 1024 * 1024 * 1024;
/// Maximum number of snapshots received concurrently: one from the leader and one from a partitioned former leader.
pub(crate) const MAX_INCOMING_SNAPSHOTS: usize = 2;
/// A leader without a quorum acknowledgement in this time may have been replaced.
const QUORUM_ACK_WINDOW: Duration = Duration::from_secs(1);

/// Handlers for the peer requests that are not part of Raft.
#[tonic::async_trait]
pub trait PeerApi: Send + Sync + 'static {
    /// Receives a report on the nodes whose agents are connected to the calling member.
    async fn report_nodes(&self, request: wire::ReportNodesRequest) -> Result<wire::ReportNodesResponse, Status>;
    /// Returns the leader's view of node progress.
    async fn board(&self, request: wire::BoardRequest) -> Result<wire::BoardResponse, Status>;
    /// Returns this member's status.
    async fn member_status(&self) -> Result<MemberStatus, Status>;
    /// Returns the data plane state of the nodes connected to this member.
    async fn dataplane(&self, request: DataplaneRequest) -> Result<DataplaneResponse, Status>;
    /// Returns the drift that was repaired on the nodes connected to this member.
    async fn drift(&self) -> Result<wire::DriftResponse, Status>;
}

/// Implementation of the `Peer` gRPC service.
#[derive(Clone)]
pub(crate) struct PeerService {
    pub(crate) peers: Arc<Peers>,
    pub(crate) greeter: Arc<Greeter>,
    pub(crate) api: Arc<dyn PeerApi>,
    pub(crate) snapshots: SnapshotStore,
    pub(crate) snapshot_permits: Arc<Semaphore>,
    /// Cluster fingerprints from before single-survivor recoveries. A peer that still sends one was removed.
    pub(crate) former_fingerprints: Vec<String>,
    /// Whether storage was empty at startup. If so, `Recall` is served even before Raft has started.
    pub(crate) pristine: bool,
    /// Set while this member is recovering lost data. It then rejects votes and leadership transfers.
    pub(crate) rejoining: Arc<AtomicBool>,
    /// Set once Raft has started.
    pub(crate) consensus: Arc<OnceLock<Consensus>>,
}

impl PeerService {
    pub(crate) fn consensus(&self) -> Result<&Consensus, Status> {
        self.consensus.get().ok_or_else(|| Status::unavailable("starting"))
    }

    fn raft(&self) -> Result<&Raft, Status> {
        Ok(&self.consensus()?.inner.raft)
    }

    /// Rejects a request unless it comes from a member and is addressed to this one. A removed member gets
    /// [`removed_status`].
    pub(crate) fn check_sender(&self, caller: &Identity, header: Option<&wire::PeerHeader>) -> Result<(), Status> {
        if header.is_some_and(|header| self.former_fingerprints.contains(&header.cluster_id)) {
            return Err(removed_status());
        }
        let same_cluster = header.filter(|header| header.cluster_id == self.peers.fingerprint());
        let state = self.consensus.get().map(|consensus| consensus.local_snapshot());
        if same_cluster.zip(state).is_some_and(|(header, snapshot)| snapshot.state.is_retired(header.from)) {
            return Err(removed_status());
        }
        self.record_own_leadership();
        self.peers.check_header(caller, header)
    }

    /// Counts this member's own leadership as leader contact, so that a leader with a quorum also rejects unknown
    /// senders.
    fn record_own_leadership(&self) {
        if let Some(consensus) =
            self.consensus.get().filter(|consensus| consensus.is_leader_with_quorum(QUORUM_ACK_WINDOW))
        {
            self.peers.record_leader_contact(consensus.inner.id);
        }
    }

    pub(super) async fn serve_read_index(
        &self,
        caller: &Identity,
        request: wire::ReadIndexRequest,
    ) -> Result<wire::ReadIndexResponse, Status> {
        self.check_sender(caller, request.header.as_ref())?;
        let consensus = self.consensus()?;
        if !consensus.is_leader() {
            return Err(Status::failed_precondition("this member is not the leader"));
        }
        let (from, vote) = (request.header.map_or(0, |header| header.from), request.vote.as_ref());
        let index = consensus.confirmed_index(from, vote.map(codec::decode_vote)).await.map_err(unavailable)?;
        Ok(wire::ReadIndexResponse { index })
    }

    fn check_can_vote(&self) -> Result<(), Status> {
        if self.rejoining.load(Ordering::Acquire) {
            return Err(Status::unavailable("this member lost its data and has not caught up yet"));
        }
        self.check_disk()
    }

    /// Rejects a request that would wait for a stalled disk.
    fn check_disk(&self) -> Result<(), Status> {
        self.consensus.get().and_then(Consensus::stall_error).map_or(Ok(()), |reason| Err(unavailable(reason)))
    }

    /// Like [`Self::check_can_vote`], but lets a rejoining member vote for the newest log if nobody could be elected
    /// otherwise.
    fn check_can_vote_on(&self, request: &wire::VoteRequest) -> Result<(), Status> {
        let candidate_log_id = request.last_log_id.as_ref().map(codec::decode_log_id);
        let required = *self.greeter.required_log_id();
        if required.is_some() && candidate_log_id >= required { Ok(()) } else { self.check_can_vote() }
    }
}

fn unavailable(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

fn invalid_argument(error: impl std::fmt::Display) -> Status {
    Status::invalid_argument(error.to_string())
}

/// Splits a request into the caller's identity and the message.
pub(super) fn split_request<T>(request: Request<T>) -> (Identity, T) {
    let caller = request.extensions().get::<Caller>();
    (caller.map_or(Identity::Anonymous, |caller| caller.identity.clone()), request.into_inner())
}

#[tonic::async_trait]
impl peer_server::Peer for PeerService {
    async fn vote(&self, request: Request<wire::VoteRequest>) -> Result<Response<wire::VoteResponse>, Status> {
        let (caller, request) = split_request(request);
        self.check_sender(&caller, request.header.as_ref())?;
        self.check_can_vote_on(&request)?;
        let consensus = self.consensus()?;
        let own_vote = consensus.current_vote();
        let mut request = decode_vote_request(&request, own_vote)?;
        if consensus.can_ignore_leader_lease(own_vote, request.vote.leader_id.node_id) {
            // A transfer is the only request for which openraft ignores the lease.
            request.leadership_transfer_from = Some(own_vote);
        }
        let response = self.raft()?.vote(request).await.map_err(unavailable)?;
        Ok(Response::new(encode_vote_response(&response)))
    }

    async fn pre_vote(&self, request: Request<wire::VoteRequest>) -> Result<Response<wire::VoteResponse>, Status> {
        let (caller, request) = split_request(request);
        self.check_sender(&caller, request.header.as_ref())?;
        self.check_can_vote_on(&request)?;
        let consensus = self.consensus()?;
        let own_vote = consensus.current_vote();
        let request = decode_vote_request(&request, own_vote)?;
        let response = if consensus.can_ignore_leader_lease(own_vote, request.vote.leader_id.node_id) {
            consensus.pre_vote_ignoring_lease(&request).await
        } else {
            self.raft()?.pre_vote(request).await.map_err(unavailable)?
        };
        Ok(Response::new(encode_vote_response(&response)))
    }

    type AppendStream = Pin<Box<dyn Stream<Item = Result<wire::AppendResponse, Status>> + Send>>;

    async fn append(
        &self,
        request: Request<Streaming<wire::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        self.record_own_leadership();
        let peers = self.peers.clone();
        // An invalid message ends the stream, and the leader retries on a new one.
        let (caller, messages) = split_request(request);
        let stream_guard = AppendStreamGuard::new(self.consensus()?.clone());
        let end_marker = futures::stream::once(futures::future::ready(None));
        let requests = messages.map(Some).chain(end_marker).scan(stream_guard, move |stream_guard, message| {
            let Some(message) = message else {
                stream_guard.ended = true;
                return futures::future::ready(None);
            };
            let decoded = message.and_then(|message| {
                peers.check_header(&caller, message.header.as_ref())?;
                stream_guard.from = message.header.as_ref().map(|header| header.from);
                stream_guard.from.into_iter().for_each(|from| peers.record_leader_contact(from));
                decode_append_request(message)
            });
            if let Err(status) = &decoded {
                tracing::debug!(%status, "closing the append stream");
            }
            futures::future::ready(decoded.ok())
        });
        // Either stream may be polled again after its end, which makes openraft's streams panic.
        let responses = self.raft()?.stream_append(requests.fuse()).fuse();
        let responses = responses.map(|response| response.map(encode_append_response).map_err(unavailable));
        Ok(Response::new(Box::pin(responses)))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<wire::SnapshotChunk>>,
    ) -> Result<Response<wire::SnapshotResponse>, Status> {
        let (caller, mut chunks) = split_request(request);
        let first = chunks.message().await?.ok_or_else(|| invalid_argument("the snapshot stream is empty"))?;
        self.check_sender(&caller, first.header.as_ref())?;
        let vote = required_vote(first.vote.as_ref())?;
        let meta = codec::decode_snapshot_meta(&first.meta.unwrap_or_default()).map_err(invalid_argument)?;
        self.check_disk()?;
        let raft = self.raft()?;
        let _permit = self
            .snapshot_permits
            .try_acquire()
            .map_err(|_| Status::resource_exhausted("too many concurrent snapshot transfers"))?;
        let mut incoming = self.snapshots.receive().await.map_err(unavailable)?;
        let (mut length, mut checksum) = (0, None);
        while let Some(chunk) = chunks.message().await? {
            length += chunk.data.len() as u64;
            if length > MAX_SNAPSHOT_BYTES {
                return Err(Status::resource_exhausted("the snapshot is too large"));
            }
            incoming.write(&chunk.data).await.map_err(unavailable)?;
            if !chunk.sha256.is_empty() {
                checksum = Some(chunk.sha256);
            }
        }
        let received = incoming.finish(&checksum.unwrap_or_default()).await;
        let snapshot = received.map_err(|error| Status::data_loss(error.to_string()))?;
        if snapshot.meta != meta {
            return Err(Status::data_loss("the snapshot does not match its announced metadata"));
        }
        let response = raft.install_full_snapshot(vote, snapshot).await.map_err(unavailable)?;
        Ok(Response::new(wire::SnapshotResponse { vote: Some(codec::encode_vote(&response.vote)) }))
    }

    async fn transfer_leader(
        &self,
        request: Request<wire::TransferLeaderRequest>,
    ) -> Result<Response<wire::TransferLeaderResponse>, Status> {
        let (caller, request) = split_request(request);
        self.check_sender(&caller, request.header.as_ref())?;
        self.check_can_vote()?;
        if self.consensus()?.is_drained() {
            return Err(Status::failed_precondition("this member is drained"));
        }
        let from = required_vote(request.from_leader.as_ref())?;
        let request = TransferLeaderRequest::new(
            from,
            request.to_node_id,
            request.last_log_id.as_ref().map(codec::decode_log_id),
        );
        let response = self.raft()?.handle_transfer_leader(request).await.map_err(unavailable)?;
        response.map_err(|error| Status::failed_precondition(error.to_string()))?;
        Ok(Response::new(wire::TransferLeaderResponse {}))
    }

    type ForwardStream = Pin<Box<dyn Stream<Item = Result<wire::ForwardResponse, Status>> + Send>>;

    async fn forward(
        &self,
        request: Request<Streaming<wire::ForwardRequest>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        let (caller, requests) = split_request(request);
        Ok(Response::new(Box::pin(forward::serve_stream(self, caller, requests))))
    }

    async fn read_index(
        &self,
        request: Request<wire::ReadIndexRequest>,
    ) -> Result<Response<wire::ReadIndexResponse>, Status> {
        let (caller, request) = split_request(request);
        self.serve_read_index(&caller, request).await.map(Response::new)
    }

    async fn report_nodes(
        &self,
        request: Request<wire::ReportNodesRequest>,
    ) -> Result<Response<wire::ReportNodesResponse>, Status> {
        let (caller, request) = split_request(request);
        self.check_sender(&caller, request.header.as_ref())?;
        self.api.report_nodes(request).await.map(Response::new)
    }

    async fn recall(&self, request: Request<wire::RecallRequest>) -> Result<Response<wire::RecallResponse>, Status> {
        let (caller, wire::RecallRequest { header }) = split_request(request);
        self.check_sender(&caller, header.as_ref())?;
        let from = header.map_or(0, |header| header.from);
        if self.pristine && self.consensus.get().is_none() {
            let empty = wire::RecallResponse { returning: true, ..wire::RecallResponse::default() };
            return Ok(Response::new(empty));
        }
        let local = self.consensus()?.local_snapshot();
        let vote = codec::encode_vote(&self.consensus()?.current_vote());
        Ok(Response::new(wire::RecallResponse {
            known: local.state.members().any(|member| member.id == from),
            vote: Some(vote),
            returning: self.rejoining.load(Ordering::Acquire),
            voters: self.consensus()?.status().voters.into_iter().collect(),
        }))
    }

    async fn manage(&self, request: Request<wire::ManageRequest>) -> Result<Response<wire::ManageResponse>, Status> {
        let (caller, request) = split_request(request);
        self.check_sender(&caller, request.header.as_ref())?;
        let change = request.change.ok_or_else(|| invalid_argument("missing membership change"))?;
        let result = self.consensus()?.manage_locally(change).await;
        result.map(Response::new).map_err(|error| match error {
            ManageError::NoMember(name) => Status::not_found(name),
            ManageError::Moved => Status::aborted(error.to_string()),
            ManageError::Refused(reason) => Status::failed_precondition(reason),
            ManageError::Unavailable(reason) => Status::unavailable(reason),
        })
    }

    async fn digests(&self, request: Request<wire::DigestsRequest>) -> Result<Response<wire::DigestsResponse>, Status> {
        let (caller, request) = split_request(request);
        self.check_sender(&caller, request.header.as_ref())?;
        let digests = self.consensus()?.digests().into_iter();
        let digests = digests.map(|(index, digest)| wire::DigestAt { index, digest }).collect();
        Ok(Response::new(wire::DigestsResponse { digests }))
    }

    async fn fence(&self, request: Request<wire::FenceRequest>) -> Result<Response<wire::FenceResponse>, Status> {
        let (caller, request) = split_request(request);
        self.check_sender(&caller, request.header.as_ref())?;
        let from = request.header.map_or(0, |header| header.from);
        let consensus = self.consensus()?;
        // Only the current leader may fence this member.
        if consensus.status().leader != Some(from) {
            return Err(Status::failed_precondition("the sender is not the leader"));
        }
        consensus.fence(request.index, &request.reason);
        Ok(Response::new(wire::FenceResponse {}))
    }

    async fn lost(&self, request: Request<wire::LostRequest>) -> Result<Response<wire::LostResponse>, Status> {
        let (caller, request) = split_request(request);
        self.check_sender(&caller, request.header.as_ref())?;
        self.check_can_vote()?;
        Ok(Response::new(self.consensus()?.confirm_leader_failure(request).await))
    }

    async fn member_status(&self, _: Request<wire::MemberStatusRequest>) -> Result<Response<MemberStatus>, Status> {
        // A removed member finishes its in-flight requests, which may include its own removal. That request waits for
        // this RPC to fail, so fail as soon as the member is stopping.
        if let Some(reason) = self.consensus.get().and_then(Consensus::failure) {
            return Err(Status::unavailable(reason));
        }
        self.api.member_status().await.map(Response::new)
    }

    async fn board(&self, request: Request<wire::BoardRequest>) -> Result<Response<wire::BoardResponse>, Status> {
        let (caller, request) = split_request(request);
        self.check_sender(&caller, request.header.as_ref())?;
        self.api.board(request).await.map(Response::new)
    }

    async fn dataplane(&self, request: Request<DataplaneRequest>) -> Result<Response<DataplaneResponse>, Status> {
        self.api.dataplane(request.into_inner()).await.map(Response::new)
    }

    async fn drift(&self, request: Request<wire::DriftRequest>) -> Result<Response<wire::DriftResponse>, Status> {
        let (caller, request) = split_request(request);
        self.check_sender(&caller, request.header.as_ref())?;
        self.api.drift().await.map(Response::new)
    }
}
