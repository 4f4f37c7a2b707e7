//! Tower middleware that authenticates, authorizes and limits every call on the client port.
//!
//! The caller's identity comes from its client certificate, or else from its bearer token. Calls that are not
//! authorized or exceed the caller's in-flight limit never reach a service. Services get the identity from [`caller`].

use crate::api::audit_log::Audit;
use crate::api::bearer::{self, Bearers, Until};
use crate::api::inflight_limit::{Begun, Busy, Held};
use crate::api::{authz, status};
use crate::pki::Identity;
use crate::raft::Consensus;
use crate::transport::listener::Caller;
use fairlead_proto::v1::Problem;
use http_body::{Body as _, Frame};
use metrics::{Counter, Histogram};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tonic::body::Body;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};
use tower::{Layer, Service};

/// Streaming RPCs that last as long as the client wants. They hold an in-flight permit only until the response starts.
const LONG: [&str; 4] = [
    "fairlead.v1.Objects/Watch",
    "fairlead.v1.NodeSync/Sync",
    "grpc.health.v1.Health/Watch",
    "grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
];
/// RPCs with large responses and no side effects, which can still be rejected after the response is built.
const READS: [&str; 7] = [
    "fairlead.v1.Objects/Get",
    "fairlead.v1.Objects/List",
    "fairlead.v1.Objects/Revisions",
    "fairlead.v1.Cluster/Status",
    "fairlead.v1.Cluster/Dataplane",
    "fairlead.v1.Cluster/History",
    "fairlead.v1.Maintenance/Diagnose",
];
/// The snapshot RPC. Its response is streamed through a small buffer, so it does not count towards the byte limits.
const PARTS: &str = "fairlead.v1.Maintenance/SaveSnapshot";
/// How long a caller at its limit should wait before retrying, in milliseconds.
const RETRY_MS: &str = "100";

/// A [`Layer`] that wraps services in [`Guarded`].
#[derive(Clone)]
pub struct Guard {
    consensus: Consensus,
    busy: Arc<Busy>,
    bearers: Bearers,
    audit: Option<Arc<Audit>>,
}

impl Guard {
    /// Creates a layer that authorizes calls against this member's state. Denied calls from authenticated callers are
    /// recorded in `audit`.
    #[must_use]
    pub fn new(consensus: Consensus, audit: Option<Arc<Audit>>) -> Self {
        let busy: Arc<Busy> = Arc::default();
        let bearers = Bearers::new(consensus.clone(), busy.clone());
        Self { consensus, busy, bearers, audit }
    }
}

/// A service wrapped by [`Guard`].
#[derive(Clone)]
pub struct Guarded<S> {
    inner: S,
    guard: Guard,
}

impl<S> Layer<S> for Guard {
    type Service = Guarded<S>;

    fn layer(&self, inner: S) -> Guarded<S> {
        Guarded { inner, guard: self.clone() }
    }
}

type Answer<E> = Pin<Box<dyn Future<Output = Result<http::Response<Body>, E>> + Send>>;

impl<S> Service<http::Request<Body>> for Guarded<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>> + Clone + Send + 'static,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = S::Error;
    type Future = Answer<S::Error>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Answer<S::Error> {
        let caller = request.extensions().get::<Caller>().cloned().unwrap_or_default();
        if bearer::offered(&caller.identity, request.headers()).is_none() {
            return self.admit(request, &caller.identity);
        }
        // Move the service that was polled ready into the future, and leave a clone for the next call.
        let next = self.inner.clone();
        let mut ready = Self { inner: std::mem::replace(&mut self.inner, next), guard: self.guard.clone() };
        Box::pin(async move {
            let bearers = ready.guard.bearers.clone();
            let identity = match bearers.identify(&caller.identity, request.headers_mut()).await {
                Ok(identity) => identity,
                Err(refused) => return Ok(turned_away(&refused)),
            };
            request.extensions_mut().insert(Caller { identity: identity.clone(), ..caller });
            let answer = ready.admit(request, &identity).await?;
            let mut last = http::HeaderMap::new();
            if let Err(status) = bearer::refused().add_header(&mut last) {
                return Ok(status.into_http());
            }
            Ok(answer.map(|body| Body::new(Until::new(body, bearers.over(identity), Frame::trailers(last)))))
        })
    }
}

impl<S> Guarded<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>>,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
{
    /// Forwards the call to the inner service if `identity` is authorized and within its limits.
    fn admit(&mut self, request: http::Request<Body>, identity: &Identity) -> Answer<S::Error> {
        let rpc = authz::name(request.uri().path());
        let place = match authz::call(&self.guard.consensus.local().state, identity, request.uri().path()) {
            Ok(()) => self.guard.busy.place(identity, READS.contains(&rpc)).ok_or_else(|| too_many(identity)),
            Err(refused) => {
                if *identity == Identity::Anonymous {
                    tracing::debug!(rpc = request.uri().path(), "rejected an unauthenticated call");
                } else {
                    tracing::info!(%identity, rpc = request.uri().path(), "denied a call: {}", refused.message());
                    if let Some(audit) = &self.guard.audit {
                        let (_, method) = rpc.rsplit_once('/').unwrap_or_default();
                        audit.write_outcome((identity, method), "", Err(&refused));
                    }
                }
                Err(refused)
            }
        };
        let mut place = match place {
            Ok(place) => place,
            Err(refused) => return Box::pin(std::future::ready(Ok(turned_away(&refused)))),
        };
        let (begun, identity) = (Instant::now(), identity.clone());
        let answer = self.inner.call(request);
        Box::pin(async move {
            let answer = answer.await?;
            count(rpc, &answer, begun.elapsed());
            if LONG.contains(&rpc) {
                return Ok(answer);
            }
            let (head, body) = answer.into_parts();
            if rpc == PARTS {
                return Ok(http::Response::from_parts(head, Body::new(Held::new(body, place))));
            }
            let body = Begun::new(body).await;
            if !place.weigh(usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX)) {
                return Ok(turned_away(&too_many(&identity)));
            }
            Ok(http::Response::from_parts(head, Body::new(Held::new(body, place))))
        })
    }
}

fn turned_away(refused: &Status) -> http::Response<Body> {
    metrics::counter!("fairlead_api_refused_calls_total").increment(1);
    refused.clone().into_http()
}

/// Records the count and latency of a call. Errors that occur later in a response stream are not included.
fn count(rpc: &'static str, answer: &http::Response<Body>, took: Duration) {
    /// Cached metric handles for successful calls, by RPC. Looking up a metric by its labels costs more than updating
    /// it.
    static ANSWERED: Mutex<BTreeMap<&str, (Counter, Histogram)>> = Mutex::new(BTreeMap::new());
    let of = |code: &str| {
        let calls = metrics::counter!("fairlead_api_requests_total", "rpc" => rpc, "code" => code.to_owned());
        (calls, metrics::histogram!("fairlead_api_request_seconds", "rpc" => rpc))
    };
    let (calls, times) = match answer.headers().get(Status::GRPC_STATUS).and_then(|code| code.to_str().ok()) {
        Some(code) => of(code),
        None => ANSWERED.lock().unwrap_or_else(PoisonError::into_inner).entry(rpc).or_insert_with(|| of("0")).clone(),
    };
    calls.increment(1);
    times.record(took.as_secs_f64());
}

/// Returns the error for a caller that has reached its in-flight limit.
pub(super) fn too_many(identity: &Identity) -> Status {
    let message = format!("{identity} has too many requests in flight; wait for some to complete and retry");
    let problem = Problem { reason: "TooManyRequests".into(), message, ..Problem::default() };
    let mut refused = status::status(Code::ResourceExhausted, problem);
    refused.metadata_mut().insert("grpc-retry-pushback-ms", MetadataValue::from_static(RETRY_MS));
    refused
}

/// Returns the caller's identity, or [`Identity::Anonymous`] if the request has none attached.
#[must_use]
pub fn caller<T>(request: &tonic::Request<T>) -> Identity {
    request.extensions().get::<Caller>().map_or(Identity::Anonymous, |caller| caller.identity.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_requests_status_has_retry_delay() {
        let refused = too_many(&Identity::user("u", Vec::new()));
        assert_eq!(refused.metadata().get("grpc-retry-pushback-ms").unwrap(), RETRY_MS);
        assert_eq!(refused.code(), Code::ResourceExhausted);
    }

    #[test]
    fn specially_handled_rpcs_exist() {
        assert!(LONG.iter().chain(&READS).chain([&PARTS]).all(|rpc| authz::name(rpc) == *rpc));
    }
}
