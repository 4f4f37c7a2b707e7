//! The `Bootstrap` gRPC service: exchanges a join token for a first certificate, and renews node certificates.

use crate::api::access::{self, AccessService, is_expired, join_tokens, sign, truncate_for_log};
use crate::api::guard::caller;
use crate::api::idempotency::IdempotencyKey;
use crate::api::{status, succession};
use crate::machine::State;
use crate::pki::authority::{self, Purpose, Subject};
use crate::pki::identity::Identity;
use crate::runtime::time::now_ms;
use fairlead_proto::convert::is_dns1123_subdomain;
use fairlead_proto::internal::v1::{Authority, JoinToken as StoredToken, UseToken, command};
use fairlead_proto::token::JoinToken;
use fairlead_proto::v1::{EnrollRequest, EnrollResponse, RenewRequest, bootstrap_server};
use tonic::{Request, Response, Status};

/// An enrollment can be repeated until the end of the next period of this length.
const RETRY_PERIOD_MS: u64 = 300_000;

impl AccessService {
    async fn issue_enrollment(&self, request: &EnrollRequest) -> Result<EnrollResponse, Status> {
        let lifetime = self.require_tls()?.lifetime();
        let state = self.read_state().await?;
        let successions = enrollment_keys(&state, request, now_ms());
        // A spent token must not be replayed to outlast a revocation.
        let revocation = Subject::Node(request.name.clone()).revocation_id(&state).unwrap_or_default();
        let [key, previous_key] = successions.each_ref().map(|key| key.with(revocation));
        // A retry gets another certificate for the same private key, and does not use the token again.
        let own_id = succession::own_revocation_id(&state, &request.name, &successions);
        let is_retry = own_id.is_some() || key.is_executed(&state) || previous_key.is_executed(&state);
        let token = if is_retry { None } else { Some(validate_join_token(&state, request)?) };
        validate_joiner_name(&state, request)?;
        if let Some(token) = &token {
            succession::check_not_replaced(&state, request, token)?;
        }
        if request.role == "agent" && self.has_recent_heartbeat(&state, &request.name).await {
            return Err(Status::already_exists(format!(
                "node {0:?} is live; stop its agent and wait for its lease to expire, or choose another \
                     --node-name",
                request.name
            )));
        }
        let client_cas = Self::require_cas(&state, Purpose::Client)?;
        let name = request.name.clone();
        let sign = |cas: &[Authority], subject: Subject, csr: &str| sign(&state, cas, &subject, csr, lifetime);
        let mut response = EnrollResponse { ca: authority::bundle(&client_cas), ..EnrollResponse::default() };
        if request.role == "server" {
            let peer_cas = Self::require_cas(&state, Purpose::Peer)?;
            response.certificate = sign(&client_cas, Subject::Server(name.clone()), &request.certificate_request)?;
            response.peer_certificate = sign(&peer_cas, Subject::Peer(name), &request.peer_certificate_request)?;
            response.peer_ca = authority::bundle(&peer_cas);
        } else {
            response.certificate = sign(&client_cas, Subject::Node(name), &request.certificate_request)?;
        }
        // Record the use in the Raft log last, but before returning the certificate, so that a single-use token yields
        // only one.
        let by = format!("{}:{}", if request.role == "server" { "member" } else { "node" }, request.name);
        if let Some(StoredToken { id, secret_hash, .. }) = token {
            self.propose(&key, command::Kind::UseToken(UseToken { id, secret_hash, by })).await?;
        }
        if request.role == "agent" && own_id.is_none() {
            self.revoke_predecessors(&state, &request.name, &successions[0]).await?;
            // The certificate has to contain the new revocation's ID.
            let (state, subject) = (self.read_state().await?, Subject::Node(request.name.clone()));
            response.certificate = access::sign(&state, &client_cas, &subject, &request.certificate_request, lifetime)?;
        }
        Ok(response)
    }

    /// Returns whether the node has an unexpired lease and sent a heartbeat within its grace period.
    ///
    /// The lease alone is not enough: when most nodes stop at once, the lease controller expires no leases, but nodes
    /// that lost their credentials must still be able to enroll again.
    pub(super) async fn has_recent_heartbeat(&self, state: &State, name: &str) -> bool {
        let Some(lease) = state.leases().find(|lease| lease.node == name && !lease.expired) else {
            return false;
        };
        let progress = self.nodes.overview().await;
        let silent_ms = progress.nodes.iter().find(|node| node.name == name).map_or(0, |node| node.silent_ms);
        !progress.known || silent_ms <= u64::from(lease.grace_seconds) * 1000
    }
}

#[tonic::async_trait]
impl bootstrap_server::Bootstrap for AccessService {
    async fn enroll(&self, request: Request<EnrollRequest>) -> Result<Response<EnrollResponse>, Status> {
        let identity = caller(&request);
        let request = request.into_inner();
        let about = format!(
            "{} {:?} token {:?}",
            truncate_for_log(&request.role).escape_debug(),
            truncate_for_log(&request.name),
            truncate_for_log(&request.token_id)
        );
        match self.issue_enrollment(&request).await {
            Ok(response) => self.audit_and_respond(&identity, "Enroll", &about, Ok(response)),
            // Failures are not audited: any caller can attempt to enroll, and could push other records out of the audit
            // log.
            Err(error) => {
                tracing::warn!(about, "rejected an enrollment request: {}", error.message());
                Err(error)
            }
        }
    }

    async fn renew(&self, request: Request<RenewRequest>) -> Result<Response<EnrollResponse>, Status> {
        let Identity::Node(name) = caller(&request) else {
            return Err(Status::failed_precondition("only nodes can renew their certificates with this RPC"));
        };
        let request = request.into_inner();
        let lifetime = self.require_tls()?.lifetime();
        let state = self.read_state().await?;
        let authorities = Self::require_cas(&state, Purpose::Client)?;
        let certificate = sign(&state, &authorities, &Subject::Node(name), &request.certificate_request, lifetime)?;
        let ca = authority::bundle(&authorities);
        Ok(Response::new(EnrollResponse { certificate, ca, ..EnrollResponse::default() }))
    }
}

/// Returns the keys of an enrollment in this period and the previous one. The request's CSR makes them unique.
///
/// They change with a CA rotation, so that a spent token cannot be replayed to outlast that.
fn enrollment_keys(state: &State, request: &EnrollRequest, now_ms: u64) -> [IdempotencyKey; 2] {
    let generations = Purpose::ALL.map(|purpose| authority::authorities(state, purpose).last().map(|ca| ca.generation));
    let key = IdempotencyKey::from_message(request).with(format!("Enroll {generations:?}"));
    let period = now_ms / RETRY_PERIOD_MS;
    [period, period.saturating_sub(1)].map(|period| key.with(period.to_be_bytes()))
}

/// Returns the request's join token if it is valid for the requested role. The error does not give the exact reason,
/// which would help with guessing.
fn validate_join_token(state: &State, request: &EnrollRequest) -> Result<StoredToken, Status> {
    let found = join_tokens(state).find(|token| token.id == request.token_id);
    found
        .filter(|token| JoinToken::matches(&token.id, &request.token_secret, &token.secret_hash))
        .filter(|token| token.role == request.role && !is_expired(token, now_ms()))
        .cloned()
        .ok_or_else(|| {
            Status::unauthenticated(
                "the join token is not valid for this request: it is unknown, already used, expired or for a \
                     different role; check it with `fairlead token list`",
            )
        })
}

/// Checks that the requested name is well-formed and, for a server, not used by an existing member.
fn validate_joiner_name(state: &State, request: &EnrollRequest) -> Result<(), Status> {
    let name = &request.name;
    if !is_dns1123_subdomain(name) {
        return Err(status::bad_request(format!("the name {name:?} is not a DNS-1123 subdomain")));
    }
    if request.role == "server" && state.members().any(|member| member.name == *name) {
        return Err(Status::already_exists(format!(
            "a member named {name:?} already exists; if that server is gone, remove it with `fairlead member \
                 remove {name}`, otherwise choose another --name"
        )));
    }
    Ok(())
}
