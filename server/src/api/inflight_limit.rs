//! Per-identity limits on in-flight requests and on response bytes that the client has not read yet. A caller at its
//! limit is rejected and does not delay other callers.

use crate::pki::Identity;
use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use std::collections::HashMap;
use std::error::Error;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

/// Maximum number of in-flight requests per identity.
const MOST: usize = 256;
/// Maximum number of in-flight requests without TLS, where all callers share one identity.
const MOST_UNSECURED: usize = 4_096;
/// Maximum unread bytes in large responses, across all identities. An identity with no unread large response is exempt
/// from this limit and the per-identity one.
const WAITING: usize = 256 << 20;
/// Maximum unread bytes in large responses per identity.
const WAITING_OF_ONE: usize = 128 << 20;
/// Time a client has to read a large response, like kube-apiserver's `--request-timeout`.
const TAKEN_WITHIN: Duration = Duration::from_secs(60);
/// Responses up to this many bytes do not count towards the byte limits and have no read timeout.
const SMALL: usize = 64 * 1024;
/// Maximum bytes handed to the connection at once. They stay in memory until they are sent.
const PIECE: usize = 64 * 1024;

/// Tracks in-flight requests and unread response bytes per identity. A user counts as one identity regardless of how it
/// authenticated.
#[derive(Default)]
pub struct Busy(Mutex<Shares>);

#[derive(Default)]
struct Shares {
    of: HashMap<Identity, Share>,
    /// Unread response bytes across all identities.
    waiting: usize,
}

#[derive(Default)]
struct Share {
    requests: usize,
    waiting: usize,
}

impl Busy {
    /// Acquires a permit for one request, or returns `None` if `identity` is at its limit.
    ///
    /// A `read_only` request has no side effects, so it can still be rejected once the size of its response is known.
    pub fn place(self: &Arc<Self>, identity: &Identity, reads: bool) -> Option<Place> {
        let most = if *identity == Identity::Unsecured { MOST_UNSECURED } else { MOST };
        let identity = identity.person();
        let mut shares = self.lock();
        let share = shares.of.entry(identity.clone()).or_default();
        if share.requests >= most {
            return None;
        }
        share.requests += 1;
        Some(Place { busy: self.clone(), identity, reads, waiting: 0 })
    }

    fn lock(&self) -> MutexGuard<'_, Shares> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A permit for one request, held until the client has read the response.
pub struct Place {
    busy: Arc<Busy>,
    identity: Identity,
    reads: bool,
    /// Bytes reserved for the response.
    waiting: usize,
}

impl Place {
    /// Reserves `bytes` for the response. Returns `false` if that would exceed a byte limit.
    ///
    /// Always succeeds for a write, whose result must be reported.
    #[must_use]
    pub fn weigh(&mut self, bytes: usize) -> bool {
        if bytes <= SMALL {
            return true;
        }
        let most = if self.identity == Identity::Unsecured { WAITING } else { WAITING_OF_ONE };
        let mut shares = self.busy.lock();
        let all = shares.waiting + bytes;
        let Some(share) = shares.of.get_mut(&self.identity) else { return false };
        if self.reads && share.waiting > 0 && (share.waiting + bytes > most || all > WAITING) {
            return false;
        }
        share.waiting += bytes;
        shares.waiting = all;
        self.waiting += bytes;
        true
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut shares = self.busy.lock();
        shares.waiting -= self.waiting;
        if let Some(share) = shares.of.get_mut(&self.identity) {
            share.requests -= 1;
            share.waiting -= self.waiting;
            if share.requests == 0 {
                shares.of.remove(&self.identity);
            }
        }
    }
}

/// A body whose first frame has been fetched. A gRPC message is encoded on the first poll, so its length is known only
/// then.
pub struct Begun<B: Body> {
    first: Option<Result<Frame<Bytes>, B::Error>>,
    rest: B,
}

impl<B: Body<Data = Bytes> + Unpin> Begun<B> {
    /// Waits for the first frame of the body.
    pub async fn new(mut rest: B) -> Self {
        Self { first: rest.frame().await, rest }
    }
}

impl<B: Body<Data = Bytes, Error: Unpin> + Unpin> Body for Begun<B> {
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
pub enum Held<B> {
    /// A body that is sent unchanged.
    Small(B, Place),
    /// A body that is sent in chunks. If the client does not read it in time, it is dropped and the stream fails.
    Large(Arc<Mutex<Large<B>>>),
}

/// The state of a large response body.
pub enum Large<B> {
    /// Still being sent: the body, the unsent part of its current frame, and the permit.
    Waits(B, Bytes, Place),
    /// Sent completely.
    Taken,
    /// Dropped because the client did not read it in time.
    Late,
}

impl<B: Body<Data = Bytes> + Unpin + Send + 'static> Held<B> {
    /// Wraps `body`, and starts the read timeout if `permit` has bytes reserved.
    pub fn new(body: B, place: Place) -> Self {
        if place.waiting == 0 {
            return Self::Small(body, place);
        }
        let held = Arc::new(Mutex::new(Large::Waits(body, Bytes::new(), place)));
        let waits = Arc::downgrade(&held);
        tokio::spawn(async move {
            tokio::time::sleep(TAKEN_WITHIN).await;
            if let Some(held) = waits.upgrade() {
                late(&held);
            }
        });
        Self::Large(held)
    }
}

/// Drops a response that is still unread. This needs a timer, because the body of a stalled stream is never polled.
fn late<B>(held: &Mutex<Large<B>>) {
    let mut held = held.lock().unwrap_or_else(PoisonError::into_inner);
    if matches!(*held, Large::Waits(..)) {
        *held = Large::Late;
        metrics::counter!("fairlead_api_untaken_answers_total").increment(1);
    }
}

type Failed = Box<dyn Error + Send + Sync>;

impl<B> Large<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<Failed>,
{
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Failed>>> {
        let (body, left) = match self {
            Self::Waits(body, left, _) => (body, left),
            Self::Taken => return Poll::Ready(None),
            Self::Late => return Poll::Ready(Some(Err("the client did not read the response in time".into()))),
        };
        if left.is_empty() {
            match ready!(Pin::new(body).poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => *left = data,
                    Err(other) => return Poll::Ready(Some(Ok(other))),
                },
                Some(Err(error)) => return Poll::Ready(Some(Err(error.into()))),
                None => {
                    *self = Self::Taken;
                    return Poll::Ready(None);
                }
            }
        }
        let piece = left.split_to(left.len().min(PIECE));
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }
}

impl<B> Body for Held<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<Failed>,
{
    type Data = Bytes;
    type Error = Failed;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Failed>>> {
        match &mut *self {
            Self::Small(body, _) => Pin::new(body).poll_frame(cx).map_err(Into::into),
            Self::Large(held) => held.lock().unwrap_or_else(PoisonError::into_inner).poll(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Small(body, _) => body.is_end_stream(),
            Self::Large(held) => match &*held.lock().unwrap_or_else(PoisonError::into_inner) {
                Large::Waits(body, left, _) => left.is_empty() && body.is_end_stream(),
                Large::Taken => true,
                Large::Late => false,
            },
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Small(body, _) => body.size_hint(),
            Self::Large(held) => match &*held.lock().unwrap_or_else(PoisonError::into_inner) {
                Large::Waits(body, left, _) if left.is_empty() => body.size_hint(),
                _ => SizeHint::default(),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::identity::Proof;

    #[test]
    fn limits_requests_per_identity() {
        let busy: Arc<Busy> = Arc::default();
        let (node, user) = (Identity::Node("n".into()), Identity::user("u", Vec::new()));
        let mut places: Vec<Place> = (0..MOST).map(|_| busy.place(&node, true).unwrap()).collect();
        assert!(busy.place(&node, true).is_none() && busy.place(&user, true).is_some());
        // A user has one limit across authentication methods.
        let (one, other) = (Proof::Certificate, Proof::Token("0123456789".into()));
        let bob = |proof: &Proof| Identity::User { name: "bob".into(), groups: Vec::new(), proof: proof.clone() };
        let bobs: Vec<Place> = (0..MOST).map(|_| busy.place(&bob(&one), true).unwrap()).collect();
        assert!(busy.place(&bob(&other), true).is_none());
        drop(bobs);
        places.pop();
        assert!(busy.place(&node, true).is_some());
        drop(places);
        assert!(busy.lock().of.is_empty(), "idle identities must not be tracked");
    }

    #[test]
    fn limits_unread_bytes_per_identity_and_in_total() {
        let busy: Arc<Busy> = Arc::default();
        let asks = |name: &str| busy.place(&Identity::user(name, Vec::new()), true).unwrap();
        let (mut first, mut second) = (asks("a"), asks("a"));
        assert!(first.weigh(2 * WAITING), "the first large response is always allowed");
        assert!(!second.weigh(SMALL + 1) && second.weigh(SMALL), "small responses are always allowed");
        let (mut other, mut more) = (asks("b"), asks("b"));
        assert!(other.weigh(SMALL + 1) && !more.weigh(SMALL + 1), "the total limit is exceeded");
        assert!(
            busy.place(&Identity::user("b", Vec::new()), false).unwrap().weigh(WAITING),
            "the response to a write is always allowed"
        );
        drop(first);
        assert!(more.weigh(WAITING_OF_ONE - SMALL - 1) && !asks("b").weigh(SMALL + 1) && second.weigh(SMALL + 1));
        drop((second, other, more));
        let left = busy.lock();
        assert_eq!((left.waiting, left.of.len()), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn chunks_large_response_and_drops_it_on_timeout() {
        let busy: Arc<Busy> = Arc::default();
        let bytes = Bytes::from(vec![7; 3 * PIECE + 1]);
        let held = || {
            let mut place = busy.place(&Identity::Unsecured, true).unwrap();
            assert!(place.weigh(bytes.len()));
            Held::new(axum::body::Body::from(bytes.clone()), place)
        };
        async fn next(held: &mut Held<axum::body::Body>) -> Option<Result<usize, String>> {
            let frame = std::future::poll_fn(|cx| Pin::new(&mut *held).poll_frame(cx)).await?;
            Some(frame.map(|frame| frame.into_data().unwrap().len()).map_err(|error| error.to_string()))
        }
        let mut taken = held();
        assert_eq!(taken.size_hint().exact(), Some(bytes.len() as u64));
        for length in [PIECE, PIECE, PIECE, 1] {
            assert!(!taken.is_end_stream());
            assert_eq!(next(&mut taken).await, Some(Ok(length)));
        }
        assert!(taken.is_end_stream() && next(&mut taken).await.is_none());
        let mut late = held();
        assert_eq!(next(&mut late).await, Some(Ok(PIECE)));
        tokio::time::sleep(TAKEN_WITHIN + Duration::from_secs(1)).await;
        assert_eq!(busy.lock().waiting, 0, "the reserved bytes must be released");
        assert!(next(&mut late).await.unwrap().unwrap_err().contains("did not read the response in time"));
    }
}
