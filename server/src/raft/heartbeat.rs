//! The `PeerHealth` gRPC service: heartbeats and pings.

use crate::pki::Identity;
use crate::raft::Consensus;
use crate::raft::messages::{decode_append_request, encode_append_response};
use crate::raft::service::{PeerService, split_request};
use fairlead_proto::internal::v1::{AppendRequest, AppendResponse, PingRequest, PingResponse, peer_health_server};
use tonic::{Request, Response, Status};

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
    pub(super) async fn serve_heartbeat(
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
        let result = raft.append_entries(decode_append_request(request)?).await;
        let result = result.map_err(|error| Status::unavailable(error.to_string()))?;
        // A heartbeat acknowledges the leader's vote, and no entry.
        Ok(encode_append_response(result.map(|_| None)))
    }
}
