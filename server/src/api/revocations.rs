//! The `Revocations` gRPC service, which revokes the certificates of a user or node.

use crate::api::access::{AccessService, is_expired, join_tokens, random_hex, truncate_for_log, user_error};
use crate::api::guard::caller;
use crate::api::idempotency::IdempotencyKey;
use crate::api::{status, user_tokens};
use crate::machine::State;
use crate::machine::version::OPERATIONS_VERSION;
use crate::pki::Identity;
use crate::pki::revocation::revocations;
use crate::runtime::time::{now_ms, rfc3339};
use fairlead_proto::convert::is_dns1123_subdomain;
use fairlead_proto::internal::v1::{AccessRecord, PutAccess, Revocation, access_record, command};
use fairlead_proto::model::Key;
use fairlead_proto::v1::{
    Kind, ListRevocationsRequest, ListRevocationsResponse, RevocationStatus, RevokeCertificatesRequest,
    RevokeCertificatesResponse, revocations_server,
};
use std::time::Duration;
use tonic::{Request, Response, Status};

/// Number of hex digits in a revocation ID.
const ID_DIGITS: usize = 16;
/// How long a request waits for the leader to raise the machine version, as it does in a new or upgraded cluster.
const VERSION_TIMEOUT: Duration = Duration::from_secs(3);

impl AccessService {
    async fn revoke(
        &self,
        key: &IdempotencyKey,
        identity: &Identity,
        subject: &str,
    ) -> Result<RevokeCertificatesResponse, Status> {
        self.require_tls()?;
        if let Some(message) = subject_error(subject) {
            return Err(status::bad_request(message));
        }
        // The caller keeps its access, so a revocation never removes the last administrator.
        if identity.token().is_none() && identity.to_string() == subject {
            return Err(Status::failed_precondition(format!(
                "you are using a certificate of {subject}, so revoking it would lock you out; create another \
                 administrator with `fairlead user create NAME --group fairlead:admins > NAME.yaml`, and run this \
                 command with `--config NAME.yaml`"
            )));
        }
        let state = self.read_state_at_version(OPERATIONS_VERSION, "revoking certificates").await?;
        let revocation = new_revocation(subject, identity);
        let record = Some(AccessRecord { kind: Some(access_record::Kind::Revocation(revocation)) });
        self.propose(key, command::Kind::PutAccess(PutAccess { record, create: false })).await?;
        self.require_tls()?.load_revocations(&self.consensus);
        Ok(RevokeCertificatesResponse { warnings: warnings(&state, subject, now_ms()) })
    }

    /// Returns the state, or an error that names `action` if a member does not support machine `version`.
    pub(super) async fn read_state_at_version(&self, version: u32, action: &str) -> Result<State, Status> {
        let mut snapshots = self.consensus.subscribe();
        let raised = async { snapshots.wait_for(|next| next.state.machine_version() >= version).await.is_ok() };
        let _ = tokio::time::timeout(VERSION_TIMEOUT, raised).await;
        let state = self.read_state().await?;
        if state.machine_version() < version {
            return Err(Status::failed_precondition(format!(
                "{action} requires machine version {version}, but the cluster is at version {}; \
                 upgrade fairlead on every member, and the version is raised automatically",
                state.machine_version()
            )));
        }
        Ok(state)
    }
}

/// Returns a revocation of every certificate that `subject` has now.
pub(super) fn new_revocation(subject: &str, caller: &Identity) -> Revocation {
    Revocation {
        subject: subject.to_owned(),
        // Not derived from the idempotency key: a repeated ID would make revoked certificates valid again.
        id: random_hex(ID_DIGITS),
        made_at_ms: now_ms(),
        made_by: caller.to_string(),
        ..Revocation::default()
    }
}

#[tonic::async_trait]
impl revocations_server::Revocations for AccessService {
    async fn revoke_certificates(
        &self,
        request: Request<RevokeCertificatesRequest>,
    ) -> Result<Response<RevokeCertificatesResponse>, Status> {
        let (identity, subject) = (caller(&request), &request.get_ref().subject);
        let key = IdempotencyKey::from_request(&request, "RevokeCertificates")?;
        let result = self.revoke(&key, &identity, subject).await;
        self.audit_and_respond(&identity, "RevokeCertificates", truncate_for_log(subject), result)
    }

    async fn list_revocations(
        &self,
        _: Request<ListRevocationsRequest>,
    ) -> Result<Response<ListRevocationsResponse>, Status> {
        let state = self.read_state().await?;
        let listed = revocations(&state).filter(|revocation| revocation.made_by != super::succession::AUTHOR);
        let statuses = listed.map(|revocation| RevocationStatus {
            subject: revocation.subject.clone(),
            revoked: rfc3339(revocation.made_at_ms),
            revoked_by: revocation.made_by.clone(),
            ca_generation: revocation.ca_generation,
        });
        Ok(Response::new(ListRevocationsResponse { revocations: statuses.collect() }))
    }
}

/// Returns why `subject` cannot be revoked, or `None` if it can.
fn subject_error(subject: &str) -> Option<String> {
    match subject.split_once(':') {
        Some(("user", name)) => user_error(truncate_for_log(name), &[]),
        Some(("node", name)) if is_dns1123_subdomain(name) => None,
        Some(("node", name)) => Some(format!("{:?} is not a valid node name", truncate_for_log(name))),
        Some(("member", _)) => Some(
            "a member's certificates cannot be revoked, because it has the CA keys; remove it with `fairlead member \
             remove`, then rotate and retire both CAs"
                .to_owned(),
        ),
        _ => Some("the subject must be user:NAME or node:NAME".to_owned()),
    }
}

/// Describes the access that `subject` keeps after its certificates are revoked.
fn warnings(state: &State, subject: &str, now_ms: u64) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some(node) = subject.strip_prefix("node:") {
        if !state.has(&Key::new(Kind::Node, "", node)) {
            warnings.push(format!("node {node:?} does not exist; check the name with `fairlead get nodes`"));
        }
        if join_tokens(state).any(|token| token.role == "agent" && !is_expired(token, now_ms)) {
            warnings.push("the node joins again if it has a valid join token; see `fairlead token list`".to_owned());
        }
    }
    if let Some(user) = subject.strip_prefix("user:")
        && user_tokens::stored_tokens(state).any(|token| token.user == user && token.expires_at_ms > now_ms)
    {
        warnings.push(format!("the bearer tokens of {subject} stay valid; see `fairlead user token list`"));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_users_and_nodes_can_be_revoked() {
        assert_eq!([subject_error("user:ann@example.com"), subject_error("node:web-1.example")], [None, None]);
        let long = format!("user:{}", "a".repeat(500));
        for subject in ["", "ann", "user:", "node:", "node:A/b", "group:ops", "member:n1", "user:system:node:a", &long]
        {
            assert!(subject_error(subject).is_some_and(|message| message.len() < 200), "{subject}");
        }
    }
}
