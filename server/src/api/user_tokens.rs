//! Creates and lists user bearer tokens. Only a hash of each secret is stored.

use crate::api::access::{AccessService, bad_description, bad_user, random_hex};
use crate::api::status;
use crate::machine::State;
use crate::machine::access::{MOST, USER_TOKENS, user_token_key};
use crate::pki::Identity;
use crate::runtime::time::{now_ms, rfc3339};
use fairlead_proto::internal::v1::{AccessRecord, PutAccess, UserToken as StoredToken, access_record, command};
use fairlead_proto::token::{SECRET_DIGITS, UserToken};
use fairlead_proto::v1::{
    CreateUserTokenRequest, CreateUserTokenResponse, ListUserTokensResponse, Problem, UserTokenStatus,
};
use tonic::{Code, Status};

/// Maximum lifetime of a token, in seconds.
const MAX_TTL_SECONDS: u64 = 365 * 86_400;

impl AccessService {
    /// Creates a token for a user, first deleting expired tokens to free their slots.
    pub(super) async fn make_user_token(
        &self,
        who: &Identity,
        (id, request): (&str, &CreateUserTokenRequest),
    ) -> Result<CreateUserTokenResponse, Status> {
        if let Some(why) = bad_request(request) {
            return Err(status::bad_request(why));
        }
        // Without TLS every caller already has full access, so a token would be useless.
        self.keeper()?;
        let (state, now) = (self.state().await?, now_ms());
        let (expired, good): (Vec<_>, Vec<_>) = tokens(&state).partition(|token| token.expires_at_ms <= now);
        if good.len() >= MOST {
            return Err(too_many());
        }
        self.forget(expired.into_iter().map(|token| user_token_key(&token.id))).await;
        let token = UserToken { id: id.to_owned(), secret: random_hex(SECRET_DIGITS) };
        let expires_at_ms = now.saturating_add(request.ttl_seconds.saturating_mul(1_000));
        let stored = StoredToken {
            id: token.id.clone(),
            secret_hash: token.hash().to_vec(),
            user: request.name.clone(),
            groups: request.groups.clone(),
            expires_at_ms,
            description: request.description.clone(),
            made_at_ms: now,
            made_by: who.to_string(),
        };
        let record = Some(AccessRecord { kind: Some(access_record::Kind::UserToken(stored)) });
        self.propose(command::Kind::PutAccess(PutAccess { record, create: true })).await?;
        Ok(CreateUserTokenResponse { token: token.to_string(), expires: rfc3339(expires_at_ms) })
    }
}

/// Lists all user tokens, without their secrets.
pub(super) fn listed(state: &State, now_ms: u64) -> ListUserTokensResponse {
    let shown = tokens(state).map(|token| UserTokenStatus {
        id: token.id.clone(),
        name: token.user.clone(),
        groups: token.groups.clone(),
        expires: rfc3339(token.expires_at_ms),
        expired: token.expires_at_ms <= now_ms,
        created: rfc3339(token.made_at_ms),
        created_by: token.made_by.clone(),
        description: token.description.clone(),
    });
    ListUserTokensResponse { tokens: shown.collect() }
}

fn tokens(state: &State) -> impl Iterator<Item = &StoredToken> + '_ {
    state.access(USER_TOKENS).filter_map(|(_, record)| match &record.kind {
        Some(access_record::Kind::UserToken(token)) => Some(token),
        _ => None,
    })
}

fn bad_request(request: &CreateUserTokenRequest) -> Option<String> {
    let late = || match request.ttl_seconds {
        1..=MAX_TTL_SECONDS => None,
        _ => Some(format!("a user token's lifetime must be from 1s to {}h", MAX_TTL_SECONDS / 3_600)),
    };
    bad_user(&request.name, &request.groups).or_else(|| bad_description(&request.description)).or_else(late)
}

fn too_many() -> Status {
    let message = format!(
        "the limit of {MOST} user tokens is reached; delete unused ones with `fairlead user token list` and \
             `fairlead user token delete ID`"
    );
    status::status(Code::ResourceExhausted, Problem { reason: "Forbidden".into(), message, ..Problem::default() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::{World, put_user_token};
    use crate::pki::identity::ADMINS;

    #[test]
    fn validates_token_request() {
        let good =
            || CreateUserTokenRequest { name: "bob".into(), ttl_seconds: 60, ..CreateUserTokenRequest::default() };
        assert_eq!(bad_request(&good()), None);
        assert_eq!(bad_request(&CreateUserTokenRequest { groups: vec!["ops".into(), ADMINS.into()], ..good() }), None);
        assert_eq!(bad_request(&CreateUserTokenRequest { ttl_seconds: MAX_TTL_SECONDS, ..good() }), None);
        for (bad, says) in [
            (CreateUserTokenRequest { ttl_seconds: 0, ..good() }, "from 1s to 8760h"),
            (CreateUserTokenRequest { ttl_seconds: MAX_TTL_SECONDS + 1, ..good() }, "from 1s to 8760h"),
            (CreateUserTokenRequest { ttl_seconds: u64::MAX, ..good() }, "from 1s to 8760h"),
            (CreateUserTokenRequest { name: String::new(), ..good() }, "1 to 64 characters"),
            (CreateUserTokenRequest { name: "a/b".into(), ..good() }, "letters"),
            (CreateUserTokenRequest { name: "system:node:n1".into(), ..good() }, "reserved"),
            (CreateUserTokenRequest { groups: vec!["system:members".into()], ..good() }, "reserved"),
            (CreateUserTokenRequest { groups: vec!["g".into(); 17], ..good() }, "at most 16 groups"),
            (CreateUserTokenRequest { description: "d".repeat(257), ..good() }, "at most 256 bytes"),
        ] {
            assert!(bad_request(&bad).is_some_and(|why| why.contains(says)), "{bad:?}");
        }
    }

    #[test]
    fn lists_tokens_with_expiry_status() {
        let mut world = World::newest();
        world.run(put_user_token("0123456789"));
        let list = listed(world.state(), 7);
        assert_eq!((list.tokens[0].id.as_str(), list.tokens[0].name.as_str()), ("0123456789", "bob"));
        assert!(!list.tokens[0].expired && listed(world.state(), u64::MAX).tokens[0].expired);
    }
}
