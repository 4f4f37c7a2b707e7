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
    async fn made(&self, who: (&Identity, &str), (name, change): (&str, Change)) -> Result<ManageResponse, Status> {
        let undone = matches!(&change, Change::Drain(drain) if drain.undo);
        let about = format!("member {name:?}{}", if undone { ", undone" } else { "" });
        let done = self.consensus.manage(change).await.map_err(|error| refused(&error));
        if let Some(audit) = &self.audit {
            audit.write_outcome(who, &about, done.as_ref().map(|_| 0));
        }
        done
    }

    async fn changed(&self, who: (&Identity, &str), what: (&str, Change)) -> Result<Response<MemberChanged>, Status> {
        let made = self.made(who, what).await?;
        Ok(Response::new(made.changed.unwrap_or_default()))
    }
}

#[tonic::async_trait]
impl members_server::Members for MembersService {
    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        let who = caller(&request);
        let join = request.into_inner();
        if let Identity::Member(name) = &who
            && *name != join.name
        {
            return Err(Status::permission_denied(format!("{who} is not allowed to join as {:?}", join.name)));
        }
        let name = join.name.clone();
        let made = self.made((&who, "Join"), (&name, Change::Join(join))).await?;
        made.joined.map(Response::new).ok_or_else(|| Status::internal("the leader's join response has no member ID"))
    }

    async fn promote(&self, request: Request<PromoteRequest>) -> Result<Response<MemberChanged>, Status> {
        let (who, promote) = (caller(&request), request.into_inner());
        self.changed((&who, "Promote"), (&promote.name.clone(), Change::Promote(promote))).await
    }

    async fn remove(&self, request: Request<RemoveRequest>) -> Result<Response<MemberChanged>, Status> {
        let (who, remove) = (caller(&request), request.into_inner());
        self.changed((&who, "Remove"), (&remove.name.clone(), Change::Remove(remove))).await
    }

    async fn drain(&self, request: Request<DrainRequest>) -> Result<Response<MemberChanged>, Status> {
        let (who, drain) = (caller(&request), request.into_inner());
        self.changed((&who, "Drain"), (&drain.name.clone(), Change::Drain(drain))).await
    }

    async fn transfer_leader(&self, request: Request<TransferRequest>) -> Result<Response<MemberChanged>, Status> {
        let (who, transfer) = (caller(&request), request.into_inner());
        self.changed((&who, "TransferLeader"), (&transfer.name.clone(), Change::Transfer(transfer))).await
    }
}

fn refused(error: &ManageError) -> Status {
    let (code, reason) = match error {
        ManageError::NoMember(_) => (Code::NotFound, "NotFound"),
        ManageError::Refused(_) => (Code::FailedPrecondition, "Conflict"),
        ManageError::Moved | ManageError::Unavailable(_) => (Code::Unavailable, "ServiceUnavailable"),
    };
    status::status(code, Problem { reason: reason.into(), message: error.to_string(), ..Problem::default() })
}
