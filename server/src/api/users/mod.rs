//! The `Users` gRPC service, which lists who has access and ends it.
//!
//! Invariant: a deletion never removes the last administrator, because the caller and the built-in one stay.

mod listing;

use crate::api::access::{AccessService, truncate_for_log, user_error};
use crate::api::guard::caller;
use crate::api::idempotency::IdempotencyKey;
use crate::api::revocations::new_revocation;
use crate::api::status;
use crate::machine::State;
use crate::machine::internal::USERS_VERSION;
use crate::maintenance::user_records;
use crate::pki::Identity;
use crate::pki::identity::ADMIN_USER;
use crate::pki::revocation::sighting_of;
use crate::runtime::time::now_ms;
use fairlead_proto::internal::v1::{UserCertificate, command};
use fairlead_proto::tls;
use fairlead_proto::v1::{DeleteUserRequest, DeleteUserResponse, ListUsersRequest, ListUsersResponse, users_server};
use tonic::{Request, Response, Status};

impl AccessService {
    /// Records a certificate that `creator` has just had issued. If that fails, it is tried again in the background.
    pub(super) async fn record_certificate(&self, state: &State, pem: &str, creator: &Identity) -> Result<(), Status> {
        let chain = tls::parse_certificates(pem, "the certificate").unwrap_or_default();
        let Some(sighting) = chain.first().and_then(sighting_of) else { return Ok(()) };
        let record = user_records::to_record(state, sighting.clone());
        let record = record.map(|record| UserCertificate { made_by: creator.to_string(), ..record });
        if !user_records::store(&self.consensus, record).await {
            self.require_tls()?.revocations().sightings().add(sighting);
        }
        Ok(())
    }

    async fn end_access(
        &self,
        key: &IdempotencyKey,
        caller: &Identity,
        name: &str,
    ) -> Result<DeleteUserResponse, Status> {
        let certificates = self.require_tls()?;
        if let Some(message) = user_error(name, &[]) {
            return Err(status::bad_request(message));
        }
        if name == ADMIN_USER {
            return Err(Status::failed_precondition(
                "the user admin cannot be deleted: it is root on the servers, and the administrator who is always left. \
                 To end the copies of admin.yaml, have another administrator run `fairlead cert revoke user:admin`",
            ));
        }
        let subject = format!("user:{name}");
        if caller.to_string() == subject {
            return Err(Status::failed_precondition(format!(
                "you are the user {name}, so deleting it would lock you out; run this as root on a server, or ask \
                 another administrator"
            )));
        }
        let state = self.read_state_at_version(USERS_VERSION, "deleting a user").await?;
        self.propose(key, command::Kind::DeleteUser(new_revocation(&subject, caller))).await?;
        certificates.load_revocations(&self.consensus);
        Ok(DeleteUserResponse { warnings: listing::legacy_of(&state, name, now_ms()) })
    }
}

#[tonic::async_trait]
impl users_server::Users for AccessService {
    async fn list_users(&self, _: Request<ListUsersRequest>) -> Result<Response<ListUsersResponse>, Status> {
        self.require_tls()?;
        Ok(Response::new(listing::list(&self.read_state().await?, now_ms())))
    }

    async fn delete_user(&self, request: Request<DeleteUserRequest>) -> Result<Response<DeleteUserResponse>, Status> {
        let (identity, name) = (caller(&request), truncate_for_log(&request.get_ref().name));
        let key = IdempotencyKey::from_request(&request, "DeleteUser")?;
        let result = self.end_access(&key, &identity, name).await;
        self.audit_and_respond(&identity, "DeleteUser", &format!("user {name:?}"), result)
    }
}
