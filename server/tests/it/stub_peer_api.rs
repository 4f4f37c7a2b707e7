//! A stub [`PeerApi`] for tests.

use fairlead_proto::internal::v1::{
    BoardRequest, BoardResponse, DriftResponse, ReportNodesRequest, ReportNodesResponse,
};
use fairlead_proto::v1::{DataplaneRequest, DataplaneResponse, MemberStatus};
use fairlead_server::raft::PeerApi;

/// Returns an empty response to every request. Used by tests that run Raft without the rest of the server.
pub struct StubPeerApi;

#[tonic::async_trait]
impl PeerApi for StubPeerApi {
    async fn report_nodes(&self, _: ReportNodesRequest) -> Result<ReportNodesResponse, tonic::Status> {
        Ok(ReportNodesResponse::default())
    }
    async fn board(&self, _: BoardRequest) -> Result<BoardResponse, tonic::Status> {
        Ok(BoardResponse::default())
    }
    async fn member_status(&self) -> Result<MemberStatus, tonic::Status> {
        Ok(MemberStatus::default())
    }
    async fn dataplane(&self, _: DataplaneRequest) -> Result<DataplaneResponse, tonic::Status> {
        Ok(DataplaneResponse::default())
    }
    async fn drift(&self) -> Result<DriftResponse, tonic::Status> {
        Ok(DriftResponse::default())
    }
}
