//! The `Access` gRPC service: tokens, certificates and role bindings.

use crate::api::audit_log::Audit;
use crate::api::authorities::issuer;
use crate::api::authz::{self, Role, Verb};
use crate::api::guard::caller;
use crate::api::{status, user_tokens};
use crate::cluster::Nodes;
use crate::machine::State;
use crate::machine::access::{BINDINGS, TOKENS, token_key, user_token_key};
use crate::maintenance::certificates::Keeper;
use crate::pki::authority::authorities;
use crate::pki::authority::{self, Purpose, SignError, Subject};
use crate::pki::identity::{ADMINS, Identity, RESERVED, bad_name};
use crate::raft::Consensus;
use crate::raft::proposer::Writer;
use crate::runtime::time::{now_ms, rfc3339};
use fairlead_proto::convert::is_dns1123_subdomain;
use fairlead_proto::internal::v1::{
    AccessRecord, Authority, Binding, DeleteAccess, JoinToken as StoredToken, PutAccess, access_record, command,
};
use fairlead_proto::model::Key;
use fairlead_proto::tls;
use fairlead_proto::token::{ID_DIGITS, JoinToken, SECRET_DIGITS, hex, is_hex};
use fairlead_proto::v1::*;
use rand::RngCore as _;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Request, Response, Status};

/// Default lifetime of a user certificate. The maximum is ten times this.
const USER_LIFE: Duration = Duration::from_secs(365 * 86_400);
/// How long token creation waits for a new cluster to store its CAs.
const FOUNDING: Duration = Duration::from_secs(5);
/// Maximum number of groups per user.
const MAX_GROUPS: usize = 16;
/// Maximum length of a token description, in bytes.
const MAX_DESCRIPTION: usize = 256;
/// Maximum number of expired tokens that one request deletes.
const MOST_FORGOTTEN: usize = 64;
/// Maximum size of a certificate signing request (CSR), in bytes.
const MAX_REQUEST: usize = 16 * 1024;

/// Implements the `Access` and `Bootstrap` gRPC services.
#[derive(Clone)]
pub struct AccessService {
    /// This member's Raft handle.
    pub consensus: Consensus,
    /// Proposes commands to the Raft log.
    pub writer: Writer,
    /// This member's certificates, or `None` if it runs without TLS.
    pub keeper: Option<Arc<Keeper>>,
    /// The audit log, if enabled.
    pub audit: Option<Arc<Audit>>,
    /// Node status, used to check whether an enrolling node's name is in use.
    pub nodes: Arc<Nodes>,
}

impl AccessService {
    /// Returns the state after a linearizable read.
    pub(super) async fn state(&self) -> Result<State, Status> {
        Ok(self.consensus.read().await.map_err(|error| status::unreadable(&error))?.state.clone())
    }

    /// Waits up to [`CA_WAIT_TIMEOUT`] for the first leader to store the client CA, so that creating a token right
    /// after starting a cluster needs no retry.
    async fn founded(&self) {
        let mut states = self.consensus.subscribe();
        let there = states.wait_for(|snapshot| !authorities(&snapshot.state, Purpose::Client).is_empty());
        let _ = tokio::time::timeout(FOUNDING, there).await;
    }

    /// Returns this member's certificates, or an error if it runs without TLS.
    pub(super) fn keeper(&self) -> Result<&Arc<Keeper>, Status> {
        self.keeper.as_ref().ok_or_else(|| {
            Status::failed_precondition(
                "this server runs without TLS (--insecure), so it does not use certificates or tokens",
            )
        })
    }

    pub(super) async fn propose(&self, command: command::Kind) -> Result<(), Status> {
        let outcome = self.writer.propose(command).await.map_err(|error| status::not_decided(&error))?;
        match outcome.rejection {
            Some(rejection) => Err(status::rejected(rejection, outcome.revision)),
            None => Ok(()),
        }
    }

    /// Records `result` in the audit log and converts it into a response. The record is written before the response is
    /// sent.
    pub(super) fn noted<T>(
        &self,
        who: (&Identity, &str),
        about: &str,
        done: Result<T, Status>,
    ) -> Result<Response<T>, Status> {
        if let Some(audit) = &self.audit {
            audit.write_outcome(who, about, done.as_ref().map(|_| 0));
        }
        done.map(Response::new)
    }

    /// Returns the CAs for `purpose`, oldest first, or `UNAVAILABLE` if there are none yet. `state` must come from a
    /// linearizable read.
    pub(super) fn signing(state: &State, purpose: Purpose) -> Result<Vec<Authority>, Status> {
        let found = authorities(state, purpose);
        if found.is_empty() {
            return Err(Status::unavailable("the cluster's CAs are not initialized yet; retry in a moment"));
        }
        Ok(found)
    }

    async fn make_token(&self, (id, request): (&str, &CreateTokenRequest)) -> Result<CreateTokenResponse, Status> {
        if !matches!(request.role.as_str(), "agent" | "server") {
            return Err(status::bad_request("the token role must be agent or server"));
        }
        if let Some(why) = bad_description(&request.description) {
            return Err(status::bad_request(why));
        }
        self.keeper()?;
        self.founded().await;
        let state = self.state().await?;
        let authorities = Self::signing(&state, Purpose::Client)?;
        let newest = authorities.last().map(|authority| authority.certificate_pem.as_str()).unwrap_or_default();
        let chain = tls::certificates(newest, "the CA").map_err(|error| Status::internal(error.to_string()))?;
        let ca_sha256 = chain.first().map(tls::sha256).unwrap_or_default();
        let secret = random_hex(SECRET_DIGITS);
        let now = now_ms();
        self.forget(tokens(&state).filter(|token| is_expired(token, now)).map(|token| token_key(&token.id))).await;
        let stored = StoredToken {
            id: id.to_owned(),
            secret_hash: JoinToken::hash(id, &secret).to_vec(),
            role: request.role.clone(),
            expires_at_ms: match request.ttl_seconds {
                0 => 0,
                seconds => now.saturating_add(seconds.saturating_mul(1_000)),
            },
            single_use: request.single_use,
            description: request.description.clone(),
            made_at_ms: now,
            ..StoredToken::default()
        };
        let record = Some(AccessRecord { kind: Some(access_record::Kind::Token(stored)) });
        self.propose(command::Kind::PutAccess(PutAccess { record, create: true })).await?;
        Ok(CreateTokenResponse { token: JoinToken { ca_sha256, id: id.to_owned(), secret }.to_string() })
    }

    /// Deletes the token stored under `key`, which is `None` if the caller's ID was malformed.
    ///
    /// The error does not repeat the ID: the caller may have passed a whole token, whose secret must not be logged.
    async fn delete_token_of(&self, key: Option<String>) -> Result<(), Status> {
        let key = key.ok_or_else(|| {
            status::bad_request(
                "invalid token ID; run `fairlead token list` or `fairlead user token list` to find the ID",
            )
        })?;
        self.propose(command::Kind::DeleteAccess(DeleteAccess { key })).await
    }

    /// Deletes up to [`MAX_EXPIRED_DELETIONS`] expired records.
    ///
    /// Failures do not fail the request: a concurrent request may be deleting the same records, and a later one removes
    /// whatever is left.
    pub(super) async fn forget(&self, keys: impl Iterator<Item = String>) {
        let delete = |key| self.propose(command::Kind::DeleteAccess(DeleteAccess { key }));
        for done in futures::future::join_all(keys.take(MOST_FORGOTTEN).map(delete)).await {
            if let Err(status) = done {
                tracing::debug!("failed to delete an expired token: {}", status.message());
            }
        }
    }

    async fn issue(&self, request: &IssueUserRequest) -> Result<IssueUserResponse, Status> {
        self.keeper()?;
        if let Some(why) = bad_user(&request.name, &request.groups) {
            return Err(status::bad_request(why));
        }
        bounded_request(&request.certificate_request)?;
        let life = match request.ttl_seconds {
            0 => USER_LIFE,
            seconds => Duration::from_secs(seconds).min(USER_LIFE * 10),
        };
        let authorities = Self::signing(&self.state().await?, Purpose::Client)?;
        let subject = Subject::User(request.name.clone(), request.groups.clone());
        let signed = authority::sign(&authorities, &subject, &request.certificate_request, (now_ms(), life));
        Ok(IssueUserResponse { certificate: signed.map_err(unsigned)?, ca: authority::bundle(&authorities) })
    }

    async fn bind_subject(&self, who: &Identity, binding: &RoleBinding) -> Result<BindResponse, Status> {
        let known = binding.subject.strip_prefix("user:").or_else(|| binding.subject.strip_prefix("group:"));
        let bad = match known {
            None => Some("the subject must be user:NAME or group:NAME".to_owned()),
            Some(name) => bad_subject(name),
        };
        if let Some(why) = bad {
            return Err(status::bad_request(why));
        }
        if Role::named(&binding.role).is_none() {
            return Err(status::bad_request("the role must be viewer, editor or admin"));
        }
        if !binding.namespace.is_empty() && !is_dns1123_subdomain(&binding.namespace) {
            return Err(status::bad_request(format!("{:?} is not a valid namespace name", binding.namespace)));
        }
        let state = self.state().await?;
        authz::may(&state, who, (Verb::Admin, &binding.namespace))?;
        let stored = Binding {
            subject: binding.subject.clone(),
            role: binding.role.clone(),
            namespace: binding.namespace.clone(),
        };
        let record = Some(AccessRecord { kind: Some(access_record::Kind::Binding(stored)) });
        self.propose(command::Kind::PutAccess(PutAccess { record, create: false })).await?;
        let is_there = |name: &str| name.is_empty() || state.has(&Key::new(Kind::Namespace, "", name));
        let warning = match binding.namespace.as_str() {
            name if is_there(name) => String::new(),
            name => format!("namespace {name:?} does not exist yet"),
        };
        Ok(BindResponse { warning })
    }
}

#[tonic::async_trait]
impl access_server::Access for AccessService {
    async fn create_token(
        &self,
        request: Request<CreateTokenRequest>,
    ) -> Result<Response<CreateTokenResponse>, Status> {
        let who = caller(&request);
        let (id, request) = (random_hex(ID_DIGITS), request.into_inner());
        let done = self.make_token((&id, &request)).await;
        self.noted((&who, "CreateToken"), &format!("{} token {id}", short(&request.role)), done)
    }

    async fn list_tokens(&self, _: Request<ListTokensRequest>) -> Result<Response<ListTokensResponse>, Status> {
        let (state, now) = (self.state().await?, now_ms());
        let shown = tokens(&state).map(|token| TokenStatus {
            id: token.id.clone(),
            role: token.role.clone(),
            expires: if token.expires_at_ms == 0 { String::new() } else { rfc3339(token.expires_at_ms) },
            single_use: token.single_use,
            description: token.description.clone(),
            created: rfc3339(token.made_at_ms),
            used_by: token.used_by.clone(),
            uses: token.uses,
            expired: is_expired(token, now),
        });
        Ok(Response::new(ListTokensResponse { tokens: shown.collect() }))
    }

    async fn delete_token(
        &self,
        request: Request<DeleteTokenRequest>,
    ) -> Result<Response<DeleteTokenResponse>, Status> {
        let who = caller(&request);
        let id = known_id(&request.get_ref().id);
        let done = self.delete_token_of(id.map(token_key)).await;
        self.noted((&who, "DeleteToken"), id.unwrap_or("?"), done.map(|()| DeleteTokenResponse {}))
    }

    async fn issue_user(&self, request: Request<IssueUserRequest>) -> Result<Response<IssueUserResponse>, Status> {
        let who = caller(&request);
        let done = self.issue(request.get_ref()).await;
        let about = format!("user {:?} groups {:?}", short(&request.get_ref().name), request.get_ref().groups);
        self.noted((&who, "IssueUser"), &about, done)
    }

    async fn create_user_token(
        &self,
        request: Request<CreateUserTokenRequest>,
    ) -> Result<Response<CreateUserTokenResponse>, Status> {
        let who = caller(&request);
        let (id, request) = (random_hex(ID_DIGITS), request.into_inner());
        let done = self.make_user_token(&who, (&id, &request)).await;
        self.noted((&who, "CreateUserToken"), &format!("{:?} token {id}", short(&request.name)), done)
    }

    async fn list_user_tokens(
        &self,
        _: Request<ListUserTokensRequest>,
    ) -> Result<Response<ListUserTokensResponse>, Status> {
        Ok(Response::new(user_tokens::listed(&self.state().await?, now_ms())))
    }

    async fn delete_user_token(
        &self,
        request: Request<DeleteUserTokenRequest>,
    ) -> Result<Response<DeleteUserTokenResponse>, Status> {
        let who = caller(&request);
        let id = known_id(&request.get_ref().id);
        let done = self.delete_token_of(id.map(user_token_key)).await;
        self.noted((&who, "DeleteUserToken"), id.unwrap_or("?"), done.map(|()| DeleteUserTokenResponse {}))
    }

    async fn bind(&self, request: Request<BindRequest>) -> Result<Response<BindResponse>, Status> {
        let who = caller(&request);
        let binding = request.into_inner().binding.unwrap_or_default();
        let about =
            format!("{:?} {} in {:?}", short(&binding.subject), short(&binding.role), short(&binding.namespace));
        let done = self.bind_subject(&who, &binding).await;
        self.noted((&who, "Bind"), &about, done)
    }

    async fn unbind(&self, request: Request<UnbindRequest>) -> Result<Response<UnbindResponse>, Status> {
        let who = caller(&request);
        let UnbindRequest { subject, namespace } = request.into_inner();
        let done = match authz::may(&self.state().await?, &who, (Verb::Admin, &namespace)) {
            Ok(()) if subject == format!("group:{ADMINS}") && namespace.is_empty() => Err(status::bad_request(
                "this role binding is built in and cannot be removed; members of the group always have full \
                     access",
            )),
            Ok(()) => {
                let key = format!("{BINDINGS}{subject}/{namespace}");
                self.propose(command::Kind::DeleteAccess(DeleteAccess { key })).await
            }
            Err(denied) => Err(denied),
        };
        let about = format!("{:?} in {:?}", short(&subject), short(&namespace));
        self.noted((&who, "Unbind"), &about, done.map(|()| UnbindResponse {}))
    }

    async fn list_bindings(
        &self,
        request: Request<ListBindingsRequest>,
    ) -> Result<Response<ListBindingsResponse>, Status> {
        let (state, place) = (self.state().await?, &request.get_ref().namespace);
        authz::may(&state, &caller(&request), (Verb::Read, place))?;
        let stored = state.access(BINDINGS).filter_map(|(_, record)| match &record.kind {
            Some(access_record::Kind::Binding(binding)) => Some(binding),
            _ => None,
        });
        let built_in =
            RoleBinding { subject: format!("group:{ADMINS}"), role: "admin".into(), ..RoleBinding::default() };
        let counts = |binding: &&Binding| [place.as_str(), ""].contains(&binding.namespace.as_str());
        let shown = stored.filter(|binding| place.is_empty() || counts(binding)).map(|binding| RoleBinding {
            subject: binding.subject.clone(),
            role: binding.role.clone(),
            namespace: binding.namespace.clone(),
        });
        Ok(Response::new(ListBindingsResponse { bindings: std::iter::once(built_in).chain(shown).collect() }))
    }

    async fn can_i(&self, request: Request<CanIRequest>) -> Result<Response<CanIResponse>, Status> {
        let who = caller(&request);
        let CanIRequest { verb, namespace } = request.into_inner();
        let mut answer = CanIResponse {
            identity: who.to_string(),
            groups: who.groups().to_vec(),
            authentication: who.authentication(),
            ..CanIResponse::default()
        };
        if verb.is_empty() {
            return Ok(Response::new(answer));
        }
        let verb = Verb::named(&verb).ok_or_else(|| status::bad_request("the verb must be read, write or admin"))?;
        match authz::may(&self.state().await?, &who, (verb, &namespace)) {
            Ok(()) => answer.allowed = true,
            Err(denied) => denied.message().clone_into(&mut answer.reason),
        }
        Ok(Response::new(answer))
    }

    async fn certificates(&self, _: Request<CertificatesRequest>) -> Result<Response<CertificatesResponse>, Status> {
        let certificates = self.known_certificates().await?;
        Ok(Response::new(CertificatesResponse { certificates }))
    }

    async fn rotate_authority(
        &self,
        request: Request<RotateAuthorityRequest>,
    ) -> Result<Response<RotateAuthorityResponse>, Status> {
        let who = caller(&request);
        let done = self.rotate(&request.get_ref().purpose).await;
        self.noted((&who, "RotateAuthority"), short(&request.get_ref().purpose), done)
    }

    async fn retire_authority(
        &self,
        request: Request<RetireAuthorityRequest>,
    ) -> Result<Response<RetireAuthorityResponse>, Status> {
        let who = caller(&request);
        let done = self.retire(request.get_ref(), &issuer(&request)).await;
        let about = format!("{} {}", short(&request.get_ref().purpose), request.get_ref().generation);
        self.noted((&who, "RetireAuthority"), &about, done)
    }
}

pub(super) fn tokens(state: &State) -> impl Iterator<Item = &StoredToken> + '_ {
    state.access(TOKENS).filter_map(|(_, record)| match &record.kind {
        Some(access_record::Kind::Token(token)) => Some(token),
        _ => None,
    })
}

pub(super) fn is_expired(token: &StoredToken, now_ms: u64) -> bool {
    token.expires_at_ms != 0 && token.expires_at_ms <= now_ms
}

pub(super) fn bounded_request(request: &str) -> Result<(), Status> {
    if request.len() > MAX_REQUEST {
        return Err(status::bad_request(format!(
            "the certificate signing request must be at most {MAX_REQUEST} bytes"
        )));
    }
    Ok(())
}

pub(super) fn unsigned(error: SignError) -> Status {
    match error {
        SignError::Request(_) => status::bad_request(error.to_string()),
        SignError::Authority(..) => Status::internal(error.to_string()),
    }
}

/// Returns why a user's name or groups are invalid, or `None` if they are valid.
pub(super) fn bad_user(name: &str, groups: &[String]) -> Option<String> {
    if groups.len() > MAX_GROUPS {
        return Some(format!("a user can be in at most {MAX_GROUPS} groups"));
    }
    bad_subject(name).or_else(|| groups.iter().filter(|group| *group != ADMINS).find_map(|group| bad_subject(group)))
}

/// Returns why a token description is invalid, or `None` if it is valid.
pub(super) fn bad_description(text: &str) -> Option<String> {
    (text.len() > MAX_DESCRIPTION).then(|| format!("the description must be at most {MAX_DESCRIPTION} bytes"))
}

fn bad_subject(name: &str) -> Option<String> {
    if RESERVED.iter().any(|prefix| name.starts_with(prefix)) {
        return Some(format!("the name {name:?} is reserved"));
    }
    bad_name(name).map(|why| format!("the name {:?} {why}", short(name)))
}

/// Returns `text` if it has the format of a token ID.
fn known_id(text: &str) -> Option<&str> {
    Some(text).filter(|text| is_hex(text, ID_DIGITS))
}

pub(super) fn random_hex(digits: usize) -> String {
    let mut bytes = vec![0; digits / 2];
    rand::rng().fill_bytes(&mut bytes);
    hex(&bytes)
}

/// Truncates client-supplied text to 80 characters for logging.
pub(super) fn short(text: &str) -> &str {
    text.char_indices().nth(80).map_or(text, |(at, _)| &text[..at])
}
