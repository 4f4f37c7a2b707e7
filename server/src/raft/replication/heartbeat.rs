//! The `PeerHealth` gRPC service: heartbeats and pings, whose responses do not wait for the disk.
//!
//! openraft answers no heartbeat while it installs a snapshot, which would cost the leader its quorum if that needs this
//! member. A heartbeat acknowledges no entries, only the leader's vote, so that wait is not needed.
//!
//! Invariant: a heartbeat succeeds only if this member held the sender's vote after the heartbeat had arrived.

use crate::pki::Identity;
use crate::raft::Consensus;
use crate::raft::core_state;
use crate::raft::replication::messages::{decode_append_request, encode_append_response};
use crate::raft::service::{PeerService, split_request};
use fairlead_proto::internal::v1::{AppendRequest, AppendResponse, PingRequest, PingResponse, peer_health_server};
use std::time::Duration;
use tonic::{Request, Response, Status};

/// How long to wait for openraft's own response, which also reports a log that lacks acknowledged entries.
const RESPONSE_WAIT: Duration = Duration::from_millis(20);

#[tonic::async_trait]
impl peer_health_server::PeerHealth for PeerService {
    async fn ping(&self, request: Request<PingRequest>) -> Result<Response<PingResponse>, Status> {
        let (caller, PingRequest { header, padding }) = split_request(request);
        let is_member = header.is_some_and(|header| self.peers.record_ping(&caller, &header));
        let report = self.consensus.get().filter(|_| is_member).map(Consensus::link_report);
        Ok(Response::new(report.map(|report| PingResponse { padding, ..report }).unwrap_or_default()))
    }

    async fn heartbeat(&self, request: Request<AppendRequest>) -> Result<Response<AppendResponse>, Status> {
        let (caller, request) = split_request(request);
        self.serve_heartbeat(&caller, request).await.map(Response::new)
    }
}

impl PeerService {
    pub(in crate::raft) async fn serve_heartbeat(
        &self,
        caller: &Identity,
        request: AppendRequest,
    ) -> Result<AppendResponse, Status> {
        self.check_sender(caller, request.header.as_ref())?;
        if request.vote.is_none() || !request.entries.is_empty() {
            return Err(Status::invalid_argument("a heartbeat must have a vote and no entries"));
        }
        let raft = &self.consensus()?.inner.raft;
        self.peers.record_leader_contact(request.header.as_ref().map_or(0, |header| header.from));
        let heartbeat = decode_append_request(request)?;
        let vote = heartbeat.vote;
        let holds_vote = async {
            tokio::time::sleep(RESPONSE_WAIT).await;
            core_state::read(raft, move |state| *state.vote_ref() == vote).await
        };
        let result = tokio::select! {
            biased;
            result = raft.append_entries(heartbeat) => result,
            Some(true) = holds_vote => Ok(Ok(None)),
        };
        let result = result.map_err(|error| Status::unavailable(error.to_string()))?;
        // A heartbeat acknowledges the leader's vote, and no entry.
        Ok(encode_append_response(result.map(|_| None)))
    }
}
