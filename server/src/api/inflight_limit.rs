//! Per-identity limits on in-flight requests and on response bytes that the client has not read yet. A caller at its
//! limit is rejected and does not delay other callers.

use crate::pki::Identity;
use bytes::Bytes;
use fairlead_proto::lock::MutexExt as _;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use std::collections::HashMap;
use std::error::Error;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

/// Maximum number of in-flight requests per identity.
const MAX_REQUESTS_PER_IDENTITY: usize = 256;
/// Maximum number of in-flight requests without TLS, where all callers share one identity.
const MAX_REQUESTS_UNSECURED: usize = 4_096;
/// Maximum number of open watches and other streams per identity.
const MAX_STREAMS_PER_IDENTITY: usize = 16_384;
/// Maximum unread bytes in large responses, across all identities. An identity with no unread large response is exempt
/// from this limit and the per-identity one.
const MAX_UNREAD_BYTES: usize = 256 << 20;
/// Maximum unread bytes in large responses per identity.
const MAX_UNREAD_BYTES_PER_IDENTITY: usize = 128 << 20;
/// Time a client has to read a large response, like kube-apiserver's `--request-timeout`.
const RESPONSE_READ_TIMEOUT: Duration = Duration::from_secs(60);
/// A larger response gets the time that it takes at 1 Mbit/s, which is this many times the rate of replication.
const SOLE_READER_FACTOR: u32 = 4;
/// Responses up to this many bytes do not count towards the byte limits and have no read timeout.
const SMALL_RESPONSE_BYTES: usize = 64 * 1024;
/// Maximum bytes handed to the connection at once. They stay in memory until they are sent.
const CHUNK_BYTES: usize = 64 * 1024;

/// Tracks in-flight requests and unread response bytes per identity. A user counts as one identity regardless of how it
/// authenticated.
#[derive(Default)]
pub struct InflightLimiter(Mutex<LimiterState>);

#[derive(Default)]
struct LimiterState {
    by_identity: HashMap<Identity, IdentityUsage>,
    streams: HashMap<Identity, usize>,
    /// Unread response bytes across all identities.
    unread_bytes: usize,
}

#[derive(Default)]
struct IdentityUsage {
    requests: usize,
    unread_bytes: usize,
}

impl InflightLimiter {
    /// Acquires a permit for one request, or returns `None` if `identity` is at its limit.
    ///
    /// A `read_only` request has no side effects, so it can still be rejected once the size of its response is known.
    pub fn try_acquire(self: &Arc<Self>, identity: &Identity, read_only: bool) -> Option<InflightPermit> {
        let limit = if *identity == Identity::Unsecured { MAX_REQUESTS_UNSECURED } else { MAX_REQUESTS_PER_IDENTITY };
        let identity = identity.principal();
        let mut state = self.0.locked();
        let usage = state.by_identity.entry(identity.clone()).or_default();
        if usage.requests >= limit {
            return None;
        }
        usage.requests += 1;
        Some(InflightPermit { limiter: self.clone(), identity, read_only, unread_bytes: 0 })
    }
}

/// A permit for one request, held until the client has read the response.
pub struct InflightPermit {
    limiter: Arc<InflightLimiter>,
    identity: Identity,
    read_only: bool,
    /// Bytes reserved for the response.
    unread_bytes: usize,
}

impl InflightPermit {
    /// Returns the identity that the request counts against.
    pub(crate) fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Counts the response `body` as an open stream instead. Returns `None` if the identity has too many.
    pub(crate) fn into_stream<B: Body>(self, body: B) -> Option<impl Body<Data = B::Data, Error = B::Error>> {
        let mut state = self.limiter.0.locked();
        let streams = state.streams.entry(self.identity.clone()).or_default();
        if *streams >= MAX_STREAMS_PER_IDENTITY && self.identity != Identity::Unsecured {
            return None;
        }
        *streams += 1;
        drop(state);
        let stream = OpenStream { limiter: self.limiter.clone(), identity: self.identity.clone() };
        Some(body.map_err(move |error| {
            let _owned_by_the_body = &stream;
            error
        }))
    }

    /// Reserves `bytes` for the response. Returns `false` if that would exceed a byte limit.
    ///
    /// Always succeeds for a write, whose result must be reported.
    #[must_use]
    pub fn try_reserve(&mut self, bytes: usize) -> bool {
        if bytes <= SMALL_RESPONSE_BYTES {
            return true;
        }
        let limit = if self.identity == Identity::Unsecured { MAX_UNREAD_BYTES } else { MAX_UNREAD_BYTES_PER_IDENTITY };
        let mut state = self.limiter.0.locked();
        let total = state.unread_bytes + bytes;
        let Some(usage) = state.by_identity.get_mut(&self.identity) else { return false };
        if self.read_only && usage.unread_bytes > 0 && (usage.unread_bytes + bytes > limit || total > MAX_UNREAD_BYTES)
        {
            return false;
        }
        usage.unread_bytes += bytes;
        state.unread_bytes = total;
        self.unread_bytes += bytes;
        true
    }
}

impl Drop for InflightPermit {
    fn drop(&mut self) {
        let mut state = self.limiter.0.locked();
        state.unread_bytes -= self.unread_bytes;
        if let Some(usage) = state.by_identity.get_mut(&self.identity) {
            usage.requests -= 1;
            usage.unread_bytes -= self.unread_bytes;
            if usage.requests == 0 {
                state.by_identity.remove(&self.identity);
            }
        }
    }
}

/// A stream that counts against its identity until this is dropped.
struct OpenStream {
    limiter: Arc<InflightLimiter>,
    identity: Identity,
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        let mut state = self.limiter.0.locked();
        match state.streams.get_mut(&self.identity) {
            Some(streams) if *streams > 1 => *streams -= 1,
            _ => _ = state.streams.remove(&self.identity),
        }
    }
}

/// A body whose first frame has been fetched. A gRPC message is encoded on the first poll, so its length is known only
/// then.
pub struct PrefetchedBody<B: Body> {
    first: Option<Result<Frame<Bytes>, B::Error>>,
    rest: B,
}

impl<B: Body<Data = Bytes> + Unpin> PrefetchedBody<B> {
    /// Waits for the first frame of the body.
    pub async fn new(mut rest: B) -> Self {
        Self { first: rest.frame().await, rest }
    }
}

impl<B: Body<Data = Bytes, Error: Unpin> + Unpin> Body for PrefetchedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        match self.first.take() {
            None => Pin::new(&mut self.rest).poll_frame(cx),
            first => Poll::Ready(first),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.first.is_none() && self.rest.is_end_stream()
    }

    /// Sets no upper bound, because an exact size would add a `content-length` header to the gRPC response.
    fn size_hint(&self) -> SizeHint {
        let first = self.first.as_ref().and_then(|first| first.as_ref().ok()?.data_ref()).map_or(0, Bytes::len);
        let mut hint = SizeHint::new();
        hint.set_lower(first as u64 + self.rest.size_hint().lower());
        hint
    }
}

/// A response body that holds its request's [`InflightPermit`].
pub enum PermitBody<B> {
    /// A body that is sent unchanged.
    Small(B, InflightPermit),
    /// A body that is sent in chunks. If the client does not read it in time, it is dropped and the stream fails.
    Large(Arc<Mutex<LargeBodyState<B>>>),
}

/// The state of a large response body.
pub enum LargeBodyState<B> {
    /// Still being sent: the body, the unsent part of its current frame, and the permit.
    Waits(B, Bytes, InflightPermit),
    /// Sent completely.
    Taken,
    /// Dropped because the client did not read it in time.
    Late,
}

impl<B: Body<Data = Bytes> + Unpin + Send + 'static> PermitBody<B> {
    /// Wraps `body`, and starts the read timeout if `permit` has bytes reserved.
    pub fn new(body: B, permit: InflightPermit) -> Self {
        if permit.unread_bytes == 0 {
            return Self::Small(body, permit);
        }
        let timeout = RESPONSE_READ_TIMEOUT
            .max(crate::raft::peers::rate::transfer_allowance(permit.unread_bytes) / SOLE_READER_FACTOR);
        let state = Arc::new(Mutex::new(LargeBodyState::Waits(body, Bytes::new(), permit)));
        let weak_state = Arc::downgrade(&state);
        tokio::spawn(async move {
            tokio::time::sleep(timeout).await;
            if let Some(state) = weak_state.upgrade() {
                expire_if_unread(&state);
            }
        });
        Self::Large(state)
    }
}

/// Drops a response that is still unread. This needs a timer, because the body of a stalled stream is never polled.
fn expire_if_unread<B>(state: &Mutex<LargeBodyState<B>>) {
    let mut state = state.locked();
    if matches!(*state, LargeBodyState::Waits(..)) {
        *state = LargeBodyState::Late;
        metrics::counter!("fairlead_api_untaken_answers_total").increment(1);
    }
}

type BoxError = Box<dyn Error + Send + Sync>;

impl<B> LargeBodyState<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<BoxError>,
{
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let (body, remaining) = match self {
            Self::Waits(body, remaining, _) => (body, remaining),
            Self::Taken => return Poll::Ready(None),
            Self::Late => return Poll::Ready(Some(Err("the client did not read the response in time".into()))),
        };
        if remaining.is_empty() {
            match ready!(Pin::new(body).poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => *remaining = data,
                    Err(other) => return Poll::Ready(Some(Ok(other))),
                },
                Some(Err(error)) => return Poll::Ready(Some(Err(error.into()))),
                None => {
                    *self = Self::Taken;
                    return Poll::Ready(None);
                }
            }
        }
        let chunk = remaining.split_to(remaining.len().min(CHUNK_BYTES));
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }
}

impl<B> Body for PermitBody<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<BoxError>,
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match &mut *self {
            Self::Small(body, _) => Pin::new(body).poll_frame(cx).map_err(Into::into),
            Self::Large(state) => state.locked().poll(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Small(body, _) => body.is_end_stream(),
            Self::Large(state) => match &*state.locked() {
                LargeBodyState::Waits(body, remaining, _) => remaining.is_empty() && body.is_end_stream(),
                LargeBodyState::Taken => true,
                LargeBodyState::Late => false,
            },
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Small(body, _) => body.size_hint(),
            Self::Large(state) => match &*state.locked() {
                LargeBodyState::Waits(body, remaining, _) if remaining.is_empty() => body.size_hint(),
                _ => SizeHint::default(),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::identity::AuthMethod;

    #[test]
    fn limits_streams_per_identity() {
        let limiter: Arc<InflightLimiter> = Arc::default();
        let open = |name: &str| {
            let permit = limiter.try_acquire(&Identity::user(name, Vec::new()), true).unwrap();
            permit.into_stream(http_body_util::Empty::<Bytes>::new())
        };
        let mut streams: Vec<_> = (0..MAX_STREAMS_PER_IDENTITY).map(|_| open("greedy").unwrap()).collect();
        assert!(open("greedy").is_none() && open("other").is_some());
        streams.pop();
        assert!(open("greedy").is_some());
        drop(streams);
        assert!(limiter.0.locked().streams.is_empty());
    }

    #[test]
    fn limits_requests_per_identity() {
        let limiter: Arc<InflightLimiter> = Arc::default();
        let (node, user) = (Identity::Node("n".into()), Identity::user("u", Vec::new()));
        let mut permits: Vec<InflightPermit> =
            (0..MAX_REQUESTS_PER_IDENTITY).map(|_| limiter.try_acquire(&node, true).unwrap()).collect();
        assert!(limiter.try_acquire(&node, true).is_none() && limiter.try_acquire(&user, true).is_some());
        // A user has one limit across authentication methods.
        let (certificate, token) = (AuthMethod::Certificate, AuthMethod::Token("0123456789".into()));
        let bob = |proof: &AuthMethod| Identity::User { name: "bob".into(), groups: Vec::new(), proof: proof.clone() };
        let bob_permits: Vec<InflightPermit> =
            (0..MAX_REQUESTS_PER_IDENTITY).map(|_| limiter.try_acquire(&bob(&certificate), true).unwrap()).collect();
        assert!(limiter.try_acquire(&bob(&token), true).is_none());
        drop(bob_permits);
        permits.pop();
        assert!(limiter.try_acquire(&node, true).is_some());
        drop(permits);
        assert!(limiter.0.locked().by_identity.is_empty(), "idle identities must not be tracked");
    }

    #[test]
    fn limits_unread_bytes_per_identity_and_in_total() {
        let limiter: Arc<InflightLimiter> = Arc::default();
        let acquire = |name: &str| limiter.try_acquire(&Identity::user(name, Vec::new()), true).unwrap();
        let (mut first, mut second) = (acquire("a"), acquire("a"));
        assert!(first.try_reserve(2 * MAX_UNREAD_BYTES), "the first large response is always allowed");
        assert!(
            !second.try_reserve(SMALL_RESPONSE_BYTES + 1) && second.try_reserve(SMALL_RESPONSE_BYTES),
            "small responses are always allowed"
        );
        let (mut other, mut more) = (acquire("b"), acquire("b"));
        assert!(
            other.try_reserve(SMALL_RESPONSE_BYTES + 1) && !more.try_reserve(SMALL_RESPONSE_BYTES + 1),
            "the total limit is exceeded"
        );
        assert!(
            limiter.try_acquire(&Identity::user("b", Vec::new()), false).unwrap().try_reserve(MAX_UNREAD_BYTES),
            "the response to a write is always allowed"
        );
        drop(first);
        assert!(
            more.try_reserve(MAX_UNREAD_BYTES_PER_IDENTITY - SMALL_RESPONSE_BYTES - 1)
                && !acquire("b").try_reserve(SMALL_RESPONSE_BYTES + 1)
                && second.try_reserve(SMALL_RESPONSE_BYTES + 1)
        );
        drop((second, other, more));
        let state = limiter.0.locked();
        assert_eq!((state.unread_bytes, state.by_identity.len()), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn chunks_large_response_and_drops_it_on_timeout() {
        let limiter: Arc<InflightLimiter> = Arc::default();
        let bytes = Bytes::from(vec![7; 3 * CHUNK_BYTES + 1]);
        let new_body = || {
            let mut permit = limiter.try_acquire(&Identity::Unsecured, true).unwrap();
            assert!(permit.try_reserve(bytes.len()));
            PermitBody::new(axum::body::Body::from(bytes.clone()), permit)
        };
        async fn next(body: &mut PermitBody<axum::body::Body>) -> Option<Result<usize, String>> {
            let frame = std::future::poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await?;
            Some(frame.map(|frame| frame.into_data().unwrap().len()).map_err(|error| error.to_string()))
        }
        let mut read_body = new_body();
        assert_eq!(read_body.size_hint().exact(), Some(bytes.len() as u64));
        for length in [CHUNK_BYTES, CHUNK_BYTES, CHUNK_BYTES, 1] {
            assert!(!read_body.is_end_stream());
            assert_eq!(next(&mut read_body).await, Some(Ok(length)));
        }
        assert!(read_body.is_end_stream() && next(&mut read_body).await.is_none());
        let mut unread_body = new_body();
        assert_eq!(next(&mut unread_body).await, Some(Ok(CHUNK_BYTES)));
        tokio::time::sleep(RESPONSE_READ_TIMEOUT + Duration::from_secs(1)).await;
        assert_eq!(limiter.0.locked().unread_bytes, 0, "the reserved bytes must be released");
        assert!(next(&mut unread_body).await.unwrap().unwrap_err().contains("did not read the response in time"));
    }
}
