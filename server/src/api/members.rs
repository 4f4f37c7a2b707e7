//! The `Members` gRPC service: cluster membership changes. [`Consensus`] decides whether a change is safe.

use crate::api::audit_log::Audit;
use crate::api::guard::caller;
use crate::api::status;
use crate::pki::Identity;
use crate::raft::Consensus;
use crate::raft::membership::ManageError;
use fairlead_proto::internal::v1::{ManageResponse, manage_request::Change};
use fairlead_proto::v1::{
    DrainRequest, JoinRequest, JoinResponse, MemberChanged, Problem, PromoteRequest, RemoveRequest, TransferRequest,
    members_server,
};
use std::sync::Arc;
use tonic::{Code, Request, Response, Status};

/// Implements the `Members` gRPC service.
#[derive(Clone)]
pub struct MembersService {
    /// This member's Raft handle.
    pub consensus: Consensus,
    /// The audit log, if enabled.
    pub audit: Option<Arc<Audit>>,
}

impl MembersService {
    /// Applies a membership change and records the result in the audit log.
    async fn apply_change(
        &self,
        identity: &Identity,
        rpc: &str,
        name: &str,
        change: Change,
    ) -> Result<ManageResponse, Status> {
        let is_undo = matches!(&change, Change::Drain(drain) if drain.undo);
        let target = format!("member {name:?}{}", if is_undo { ", undone" } else { "" });
        let result = self.consensus.manage(change).await.map_err(|error| manage_error_status(&error));
        if let Some(audit) = &self.audit {
            audit.record_outcome(identity, rpc, &target, result.as_ref().map(|_| 0));
        }
        result
    }

    async fn change_member(
        &self,
        identity: &Identity,
        rpc: &str,
        name: &str,
        change: Change,
    ) -> Result<Response<MemberChanged>, Status> {
        let response = self.apply_change(identity, rpc, name, change).await?;
        Ok(Response::new(response.changed.unwrap_or_default()))
    }
}

#[tonic::async_trait]
impl members_server::Members for MembersService {
    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        let identity = caller(&request);
        let join = request.into_inner();
        if let Identity::Member(name) = &identity
            && *name != join.name
        {
            return Err(Status::permission_denied(format!("{identity} is not allowed to join as {:?}", join.name)));
        }
        let name = join.name.clone();
        let response = self.apply_change(&identity, "Join", &name, Change::Join(join)).await?;
        response
            .joined
            .map(Response::new)
            .ok_or_else(|| Status::internal("the leader's join response has no member ID"))
    }

    async fn promote(&self, request: Request<PromoteRequest>) -> Result<Response<MemberChanged>, Status> {
        let (identity, promote) = (caller(&request), request.into_inner());
        self.change_member(&identity, "Promote", &promote.name.clone(), Change::Promote(promote)).await
    }

    async fn remove(&self, request: Request<RemoveRequest>) -> Result<Response<MemberChanged>, Status> {
        let (identity, remove) = (caller(&request), request.into_inner());
        self.change_member(&identity, "Remove", &remove.name.clone(), Change::Remove(remove)).await
    }

    async fn drain(&self, request: Request<DrainRequest>) -> Result<Response<MemberChanged>, Status> {
        let (identity, drain) = (caller(&request), request.into_inner());
        self.change_member(&identity, "Drain", &drain.name.clone(), Change::Drain(drain)).await
    }

    async fn transfer_leader(&self, request: Request<TransferRequest>) -> Result<Response<MemberChanged>, Status> {
        let (identity, transfer) = (caller(&request), request.into_inner());
        self.change_member(&identity, "TransferLeader", &transfer.name.clone(), Change::Transfer(transfer)).await
    }
}

fn manage_error_status(error: &ManageError) -> Status {
    let (code, reason) = match error {
        ManageError::NoMember(_) => (Code::NotFound, "NotFound"),
        ManageError::Refused(_) => (Code::FailedPrecondition, "Conflict"),
        ManageError::Moved | ManageError::Unavailable(_) => (Code::Unavailable, "ServiceUnavailable"),
    };
    status::status(code, Problem { reason: reason.into(), message: error.to_string(), ..Problem::default() })
}
