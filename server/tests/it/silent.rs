//! A peer face that has nothing to say.

use fairlead_proto::internal::v1::{
    BoardRequest, BoardResponse, DriftResponse, ReportNodesRequest, ReportNodesResponse,
};
use fairlead_proto::v1::{DataplaneRequest, DataplaneResponse, MemberStatus};
use fairlead_server::raft::PeerApi;

/// For servers that are tried without one.
pub struct Silent;

#[tonic::async_trait]
impl PeerApi for Silent {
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
