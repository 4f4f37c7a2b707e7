//! Creates and lists user bearer tokens. Only a hash of each secret is stored.

use crate::api::access::{AccessService, description_error, token_id, token_secret, user_error};
use crate::api::idempotency::IdempotencyKey;
use crate::api::status;
use crate::machine::State;
use crate::machine::access::{MAX_RECORDS_PER_KIND, USER_TOKEN_PREFIX, user_token_key};
use crate::pki::authority::authorities;
use crate::pki::{Identity, Purpose};
use crate::runtime::time::{now_ms, rfc3339};
use fairlead_proto::internal::v1::{
    AccessRecord, Authority, PutAccess, UserToken as StoredToken, access_record, command,
};
use fairlead_proto::token::UserToken;
use fairlead_proto::v1::{
    CreateUserTokenRequest, CreateUserTokenResponse, ListUserTokensResponse, Problem, UserTokenStatus,
};
use tonic::{Code, Status};

/// Maximum lifetime of a token, in seconds.
const MAX_TTL_SECONDS: u64 = 365 * 86_400;

impl AccessService {
    /// Creates a token for a user, first deleting expired tokens to free their slots.
    pub(super) async fn issue_user_token(
        &self,
        key: &IdempotencyKey,
        identity: &Identity,
        request: &CreateUserTokenRequest,
    ) -> Result<CreateUserTokenResponse, Status> {
        if let Some(message) = request_error(request) {
            return Err(status::bad_request(message));
        }
        // Without TLS every caller already has full access, so a token would be useless.
        self.require_tls()?;
        self.wait_for_client_ca().await;
        let (state, now) = (self.read_state().await?, now_ms());
        let (expired, unexpired): (Vec<_>, Vec<_>) =
            stored_tokens(&state).partition(|token| token.expires_at_ms <= now);
        if unexpired.len() >= MAX_RECORDS_PER_KIND && !key.is_executed(&state) {
            return Err(token_limit_status());
        }
        self.delete_expired(expired.into_iter().map(|token| user_token_key(&token.id))).await;
        let token = derive_token(key, &Self::signing_ca(&state)?);
        let expires_at_ms = now.saturating_add(request.ttl_seconds.saturating_mul(1_000));
        let stored = StoredToken {
            id: token.id.clone(),
            secret_hash: token.hash().to_vec(),
            user: request.name.clone(),
            groups: request.groups.clone(),
            expires_at_ms,
            description: request.description.clone(),
            made_at_ms: now,
            made_by: identity.to_string(),
        };
        let record = Some(AccessRecord { kind: Some(access_record::Kind::UserToken(stored)) });
        self.propose(key, command::Kind::PutAccess(PutAccess { record, create: true })).await?;
        let (token, expires_at_ms) = created_token(&self.read_state().await?, key).unwrap_or((token, expires_at_ms));
        Ok(CreateUserTokenResponse { token: token.to_string(), expires: rfc3339(expires_at_ms) })
    }
}

fn derive_token(key: &IdempotencyKey, ca: &Authority) -> UserToken {
    UserToken { id: token_id(key), secret: token_secret(key, ca) }
}

/// Returns the token that any attempt of the request stored, and its expiry.
fn created_token(state: &State, key: &IdempotencyKey) -> Option<(UserToken, u64)> {
    let id = token_id(key);
    let stored = stored_tokens(state).find(|token| token.id == id)?;
    let mut candidates = authorities(state, Purpose::Client).into_iter().map(|ca| derive_token(key, &ca));
    candidates.find(|token| token.matches(&stored.secret_hash)).map(|token| (token, stored.expires_at_ms))
}

/// Lists all user tokens, without their secrets.
pub(super) fn list_tokens(state: &State, now_ms: u64) -> ListUserTokensResponse {
    let statuses = stored_tokens(state).map(|token| UserTokenStatus {
        id: token.id.clone(),
        name: token.user.clone(),
        groups: token.groups.clone(),
        expires: rfc3339(token.expires_at_ms),
        expired: token.expires_at_ms <= now_ms,
        created: rfc3339(token.made_at_ms),
        created_by: token.made_by.clone(),
        description: token.description.clone(),
    });
    ListUserTokensResponse { tokens: statuses.collect() }
}

pub(super) fn stored_tokens(state: &State) -> impl Iterator<Item = &StoredToken> + '_ {
    state.access(USER_TOKEN_PREFIX).filter_map(|(_, record)| match &record.kind {
        Some(access_record::Kind::UserToken(token)) => Some(token),
        _ => None,
    })
}

fn request_error(request: &CreateUserTokenRequest) -> Option<String> {
    let ttl_error = || match request.ttl_seconds {
        1..=MAX_TTL_SECONDS => None,
        _ => Some(format!("a user token's lifetime must be from 1s to {}h", MAX_TTL_SECONDS / 3_600)),
    };
    user_error(&request.name, &request.groups).or_else(|| description_error(&request.description)).or_else(ttl_error)
}

fn token_limit_status() -> Status {
    let message = format!(
        "the limit of {MAX_RECORDS_PER_KIND} user tokens is reached; delete unused ones with `fairlead user token list` and \
             `fairlead user token delete ID`"
    );
    status::status(Code::ResourceExhausted, Problem { reason: "Forbidden".into(), message, ..Problem::default() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::{World, put_user_token};
    use crate::pki::identity::ADMINS_GROUP;

    #[test]
    fn validates_token_request() {
        let valid =
            || CreateUserTokenRequest { name: "bob".into(), ttl_seconds: 60, ..CreateUserTokenRequest::default() };
        assert_eq!(request_error(&valid()), None);
        assert_eq!(
            request_error(&CreateUserTokenRequest { groups: vec!["ops".into(), ADMINS_GROUP.into()], ..valid() }),
            None
        );
        assert_eq!(request_error(&CreateUserTokenRequest { ttl_seconds: MAX_TTL_SECONDS, ..valid() }), None);
        for (request, expected) in [
            (CreateUserTokenRequest { ttl_seconds: 0, ..valid() }, "from 1s to 8760h"),
            (CreateUserTokenRequest { ttl_seconds: MAX_TTL_SECONDS + 1, ..valid() }, "from 1s to 8760h"),
            (CreateUserTokenRequest { ttl_seconds: u64::MAX, ..valid() }, "from 1s to 8760h"),
            (CreateUserTokenRequest { name: String::new(), ..valid() }, "1 to 64 characters"),
            (CreateUserTokenRequest { name: "a/b".into(), ..valid() }, "letters"),
            (CreateUserTokenRequest { name: "system:node:n1".into(), ..valid() }, "reserved"),
            (CreateUserTokenRequest { groups: vec!["system:members".into()], ..valid() }, "reserved"),
            (CreateUserTokenRequest { groups: vec!["g".into(); 17], ..valid() }, "at most 16 groups"),
            (CreateUserTokenRequest { description: "d".repeat(257), ..valid() }, "at most 256 bytes"),
        ] {
            assert!(request_error(&request).is_some_and(|message| message.contains(expected)), "{request:?}");
        }
    }

    #[test]
    fn lists_tokens_with_expiry_status() {
        let mut world = World::newest();
        world.run(put_user_token("0123456789"));
        let list = list_tokens(world.state(), 7);
        assert_eq!((list.tokens[0].id.as_str(), list.tokens[0].name.as_str()), ("0123456789", "bob"));
        assert!(!list.tokens[0].expired && list_tokens(world.state(), u64::MAX).tokens[0].expired);
    }
}
