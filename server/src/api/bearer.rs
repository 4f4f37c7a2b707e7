//! Bearer token authentication for users who present no client certificate. The gRPC and REST APIs both use it.
//!
//! Invariant: a token is checked against a linearizable read that starts after the request arrives. An acknowledged
//! revocation therefore takes effect on every member immediately, including lagging ones, and no token is accepted
//! without a quorum. Streams that are already open are closed within `RECHECK_INTERVAL` of this member applying the
//! revocation.

use crate::api::guard::too_many_requests;
use crate::api::inflight_limit::InflightLimiter;
use crate::api::status;
use crate::machine::State;
use crate::machine::access::user_token_key;
use crate::pki::Identity;
use crate::pki::identity::AuthMethod;
use crate::raft::Consensus;
use crate::runtime::time::now_ms;
use bytes::Bytes;
use fairlead_proto::internal::v1::{UserToken as StoredToken, access_record};
use fairlead_proto::token::UserToken;
use fairlead_proto::v1::Problem;
use http::HeaderMap;
use http::header::AUTHORIZATION;
use http_body::{Body, Frame};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tonic::{Code, Status};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::api::bearer::*;

/// How often the token of an open stream is rechecked.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Authenticates callers by their bearer token.
#[derive(Clone)]
pub struct BearerAuthenticator {
    consensus: Consensus,
    limiter: Arc<InflightLimiter>,
}

impl BearerAuthenticator {
    /// Creates an authenticator. Token checks count against the caller's in-flight request limit.
    #[must_use]
    pub fn new(consensus: Consensus, limiter: Arc<InflightLimiter>) -> Self {
        Self { consensus, limiter }
    }

    /// Returns the caller's identity: that of its client certificate if it has one, otherwise the owner of its bearer
    /// token.
    ///
    /// Removes the `Authorization` header, which no later layer needs.
    ///
    /// # Errors
    /// Returns `UNAUTHENTICATED` for an invalid token, and `RESOURCE_EXHAUSTED` or `UNAVAILABLE` if the token cannot be
    /// checked.
    pub async fn authenticate(
        &self,
        certificate_identity: &Identity,
        headers: &mut HeaderMap,
    ) -> Result<Identity, Status> {
        let Some(text) = presented_token(certificate_identity, headers).map(str::to_owned) else {
            headers.remove(AUTHORIZATION);
            return Ok(certificate_identity.clone());
        };
        headers.remove(AUTHORIZATION);
        // A malformed token is rejected without a quorum read. Unknown tokens count against the anonymous identity's
        // limit, so guessing cannot use up a user's.
        let token: UserToken = text.parse().map_err(|_| invalid_token_status())?;
        let local_identity = token_owner(&self.consensus.local_snapshot().state, &token, now_ms()).unwrap_or_default();
        let _permit =
            self.limiter.try_acquire(&local_identity, true).ok_or_else(|| too_many_requests(&local_identity))?;
        let confirmed = self.consensus.read().await.map_err(|error| status::read_failed(&error))?;
        token_owner(&confirmed.state, &token, now_ms()).ok_or_else(|| {
            tracing::debug!(id = token.id, "rejected an invalid bearer token");
            invalid_token_status()
        })
    }

    /// Completes when the token of `identity` expires or is deleted. Never completes if the caller did not use a token.
    pub async fn wait_until_invalid(self, identity: Identity) {
        if identity.token().is_none() {
            std::future::pending::<()>().await;
        }
        while is_credential_valid(&self.consensus.local_snapshot().state, &identity, now_ms()) {
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    }
}

/// Returns the bearer token to check, if any. A client certificate takes precedence, as in kube-apiserver.
#[must_use]
pub fn presented_token<'a>(certificate_identity: &Identity, headers: &'a HeaderMap) -> Option<&'a str> {
    if *certificate_identity != Identity::Anonymous {
        return None;
    }
    parse_authorization_header(headers.get(AUTHORIZATION)?.to_str().ok()?)
}

/// Extracts the token from an `Authorization` header, like apiserver's `pkg/authentication/request/bearertoken`.
fn parse_authorization_header(header: &str) -> Option<&str> {
    let mut parts = header.trim().splitn(3, ' ');
    let scheme = parts.next()?;
    parts.next().filter(|token| scheme.eq_ignore_ascii_case("bearer") && !token.is_empty())
}

/// Returns the owner of `token`, or `None` if the token is not valid at `now_ms` (this member's clock).
fn token_owner(state: &State, token: &UserToken, now_ms: u64) -> Option<Identity> {
    let stored = find_unexpired_token(state, &token.id, now_ms).filter(|stored| token.matches(&stored.secret_hash))?;
    Some(Identity::User {
        name: stored.user.clone(),
        groups: stored.groups.clone(),
        proof: AuthMethod::Token(stored.id.clone()),
    })
}

/// Returns whether the credential of `identity` is still valid. Certificates always pass, because the
/// listener closes the connection of a revoked one.
fn is_credential_valid(state: &State, identity: &Identity, now_ms: u64) -> bool {
    identity.token().is_none_or(|id| find_unexpired_token(state, id, now_ms).is_some())
}

fn find_unexpired_token<'a>(state: &'a State, id: &str, now_ms: u64) -> Option<&'a StoredToken> {
    match &state.access_record(&user_token_key(id))?.kind {
        Some(access_record::Kind::UserToken(token)) if token.expires_at_ms > now_ms => Some(token),
        _ => None,
    }
}

/// Returns the error for an invalid token. It reveals neither the token nor why it is invalid.
#[must_use]
pub fn invalid_token_status() -> Status {
    let message =
        "the bearer token is not valid: it is unknown, expired or deleted; an administrator can create a new one \
         with `fairlead user token create`"
            .to_owned();
    status::status(Code::Unauthenticated, Problem { reason: "Unauthorized".into(), message, ..Problem::default() })
}

/// A body that ends early, with a given final frame, when a future completes.
pub struct InterruptibleBody<B> {
    inner: Option<B>,
    signal: Pin<Box<dyn Future<Output = ()> + Send>>,
    final_frame: Option<Frame<Bytes>>,
}

impl<B> InterruptibleBody<B> {
    /// Wraps `inner`. Once `signal` completes, the body yields `final_frame` and ends.
    pub fn new(inner: B, signal: impl Future<Output = ()> + Send + 'static, final_frame: Frame<Bytes>) -> Self {
        Self { inner: Some(inner), signal: Box::pin(signal), final_frame: Some(final_frame) }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for InterruptibleBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        if self.inner.is_some() && self.signal.as_mut().poll(cx).is_ready() {
            // Drop the inner body now, discarding any frames that it has buffered.
            self.inner = None;
            return Poll::Ready(self.final_frame.take().map(Ok));
        }
        let Some(inner) = &mut self.inner else { return Poll::Ready(None) };
        let next = Pin::new(inner).poll_frame(cx);
        if matches!(next, Poll::Ready(None)) {
            self.inner = None;
        }
        next
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(Body::is_end_stream)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::World;
    use fairlead_proto::internal::v1::{AccessRecord, DeleteAccess, PutAccess, command};
    use http::HeaderValue;
    use tokio_stream::StreamExt as _;

    const NOW: u64 = 1_800_000_000_000;

    fn store_token(world: &mut World, token: &UserToken, expires_at_ms: u64) {
        let stored = StoredToken {
            id: token.id.clone(),
            secret_hash: token.hash().to_vec(),
            user: "bob".into(),
            groups: vec!["ops".into()],
            expires_at_ms,
            ..StoredToken::default()
        };
        let record = Some(AccessRecord { kind: Some(access_record::Kind::UserToken(stored)) });
        let put = world.run(command::Kind::PutAccess(PutAccess { record, create: true }));
        assert_eq!(put.outcome.rejection, None);
    }

    #[test]
    fn token_is_valid_until_expired_or_deleted() {
        let mut world = World::newest();
        let token = UserToken { id: "0123456789".into(), secret: "0f".repeat(16) };
        assert_eq!(token_owner(world.state(), &token, NOW), None);
        store_token(&mut world, &token, NOW + 1_000);
        let bob = token_owner(world.state(), &token, NOW).unwrap();
        assert_eq!(
            (bob.to_string(), bob.groups(), bob.token()),
            ("user:bob".into(), &["ops".to_owned()][..], Some("0123456789"))
        );
        assert!(is_credential_valid(world.state(), &bob, NOW + 999));
        for (other, now) in [
            (UserToken { secret: "00".repeat(16), ..token.clone() }, NOW),
            (UserToken { id: "9876543210".into(), ..token.clone() }, NOW),
            (token.clone(), NOW + 1_000),
        ] {
            assert_eq!(token_owner(world.state(), &other, now), None, "{other:?} {now}");
        }
        assert!(!is_credential_valid(world.state(), &bob, NOW + 1_000));
        world.run(command::Kind::DeleteAccess(DeleteAccess { key: user_token_key(&token.id) }));
        assert!(token_owner(world.state(), &token, NOW).is_none() && !is_credential_valid(world.state(), &bob, NOW));
        assert!(
            is_credential_valid(world.state(), &Identity::user("bob", Vec::new()), NOW),
            "certificates are not rechecked"
        );
    }

    #[test]
    fn parses_header_like_kubernetes_and_prefers_certificate() {
        for (header, token) in [
            ("Bearer abc", Some("abc")),
            ("bearer abc", Some("abc")),
            ("  BEARER abc  ", Some("abc")),
            ("Bearer abc def", Some("abc")),
            ("Bearer  abc", None),
            ("Bearer", None),
            ("Bearer ", None),
            ("Basic YTpi", None),
            ("abc", None),
            ("", None),
        ] {
            assert_eq!(parse_authorization_header(header), token, "{header:?}");
            let headers = HeaderMap::from_iter([(AUTHORIZATION, HeaderValue::from_str(header).unwrap())]);
            assert_eq!(presented_token(&Identity::Anonymous, &headers), token, "{header:?}");
            for certificate_identity in
                [Identity::user("ann", Vec::new()), Identity::Node("n".into()), Identity::Unsecured]
            {
                assert_eq!(presented_token(&certificate_identity, &headers), None, "{header:?} {certificate_identity}");
            }
        }
        assert_eq!(presented_token(&Identity::Anonymous, &HeaderMap::new()), None);
    }

    #[tokio::test]
    async fn body_ends_with_final_frame_on_signal() {
        let (end, ended) = tokio::sync::oneshot::channel::<()>();
        let (sender, receiver) = tokio::sync::mpsc::channel(4);
        let lines = tokio_stream::wrappers::ReceiverStream::new(receiver).map(Ok::<Bytes, std::io::Error>);
        let signal = async { drop(ended.await) };
        let final_frame = Frame::data(Bytes::from_static(b"the end"));
        let mut body = InterruptibleBody::new(axum::body::Body::from_stream(lines), signal, final_frame);
        let mut next = async || std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await;
        let data =
            |frame: Option<Result<Frame<Bytes>, axum::Error>>| frame.map(|frame| frame.unwrap().into_data().unwrap());
        sender.send(Bytes::from_static(b"one")).await.unwrap();
        assert_eq!(data(next().await).unwrap(), "one");
        sender.send(Bytes::from_static(b"two")).await.unwrap();
        end.send(()).unwrap();
        assert_eq!(data(next().await).unwrap(), "the end");
        assert!(next().await.is_none() && sender.is_closed(), "the sender must see that the body was dropped");
        // A body that ends before the signal gets no final frame.
        let mut body =
            InterruptibleBody::new(axum::body::Body::from("all"), std::future::pending(), Frame::data(Bytes::new()));
        let mut next = async || std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await;
        assert_eq!(data(next().await).unwrap(), "all");
        assert!(next().await.is_none());
    }
}
