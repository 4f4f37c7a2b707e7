//! The `PeerGreetings` gRPC service.

use crate::raft::peers::greeting::AddressError;
use crate::raft::service::{PeerService, split_request};
use crate::storage::codec;
use fairlead_proto::internal::v1::{GreetRequest, GreetResponse, MemberNode, peer_greetings_server};
use openraft::async_runtime::WatchReceiver as _;
use std::sync::atomic::Ordering;
use tonic::{Request, Response, Status};

#[tonic::async_trait]
impl peer_greetings_server::PeerGreetings for PeerService {
    async fn greet(&self, request: Request<GreetRequest>) -> Result<Response<GreetResponse>, Status> {
        let (caller, request) = split_request(request);
        self.check_sender(&caller, request.header.as_ref())?;
        let (greeter, from) = (&self.greeter, request.header.as_ref().map_or(0, |header| header.from));
        let mut response = GreetResponse {
            peer_address: greeter.advertised.clone(),
            process_id: greeter.process_id.clone(),
            ..GreetResponse::default()
        };
        if request.peer_address.is_empty() {
            return Ok(Response::new(response));
        }
        let error = greeter.adopt_address(from, &request.peer_address, Some(&request.process_id)).await.err();
        response.duplicate = matches!(error, Some(AddressError::Duplicate(_)));
        if !matches!(error, Some(AddressError::Duplicate(_) | AddressError::UnknownMember)) {
            response.caller_data_version = greeter.versions().record(from, request.data_version);
        }
        response.address_error = error.map(|error| error.to_string()).unwrap_or_default();
        let members = self.peers.members().into_iter();
        response.members = members
            .map(|(id, member)| MemberNode { id, name: member.name, peer_address: member.peer_address })
            .collect();
        response.rejoining = self.rejoining.load(Ordering::Acquire);
        if let Some(consensus) = self.consensus.get() {
            response.last_log_id = consensus.newest_log_id().await.as_ref().map(codec::encode_log_id);
            response.vote = Some(codec::encode_vote(&consensus.inner.raft.metrics().borrow_watched().vote));
        }
        Ok(Response::new(response))
    }
}
