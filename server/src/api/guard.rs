//! Tower middleware that authenticates, authorizes and limits every call on the client port.
//!
//! The caller's identity comes from its client certificate, or else from its bearer token. Calls that are not
//! authorized or exceed the caller's in-flight limit never reach a service. Services get the identity from [`caller`].

use crate::api::audit_log::Audit;
use crate::api::bearer::{self, BearerAuthenticator, InterruptibleBody};
use crate::api::inflight_limit::{InflightLimiter, PermitBody, PrefetchedBody};
use crate::api::member_headers::{self, MEMBERS_HEADER};
use crate::api::{authz, status};
use crate::pki::Identity;
use crate::raft::Consensus;
use crate::transport::listener::Caller;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::v1::Problem;
use http_body::{Body as _, Frame};
use metrics::{Counter, Histogram};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tonic::body::Body;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};
use tower::{Layer, Service};

/// Streaming RPCs that last as long as the client wants. Once the response starts, they count as streams, not requests.
const LONG_RUNNING_RPCS: [&str; 5] = [
    "fairlead.v1.Objects/Watch",
    "fairlead.v1.NodeDns/Follow",
    "fairlead.v1.NodeSync/Sync",
    "grpc.health.v1.Health/Watch",
    "grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
];
/// RPCs with large responses and no side effects, which can still be rejected after the response is built.
const READ_ONLY_RPCS: [&str; 16] = [
    "fairlead.v1.Objects/Get",
    "fairlead.v1.Objects/List",
    "fairlead.v1.Objects/Revisions",
    "fairlead.v1.Cluster/Status",
    "fairlead.v1.Cluster/Dataplane",
    "fairlead.v1.Cluster/History",
    "fairlead.v1.Maintenance/Diagnose",
    "fairlead.v1.OwnNode/GetOwnObjects",
    "fairlead.v1.OwnNode/GetOwnTraffic",
    "fairlead.v1.OwnNode/ListPeers",
    "fairlead.v1.Users/ListUsers",
    "fairlead.v1.Policies/ExplainPolicy",
    "fairlead.v1.Policies/GetPolicyStatus",
    "fairlead.v1.Policies/ListDenials",
    "fairlead.v1.Traffic/GetTraffic",
    "fairlead.v1.WorkloadStates/ListInactiveWorkloads",
];
/// RPCs that check the caller again in their service, which does not audit them.
const RECHECKED_RPCS: [&str; 13] = [
    "fairlead.v1.Access/ListBindings",
    "fairlead.v1.Cluster/History",
    "fairlead.v1.Hosts/Describe",
    "fairlead.v1.Hosts/RemoveMember",
    "fairlead.v1.NodeSync/Sync",
    "fairlead.v1.Policies/ExplainPolicy",
    "fairlead.v1.Policies/GetPolicyStatus",
    "fairlead.v1.Policies/ListDenials",
    "fairlead.v1.Restarts/TakeTurn",
    "fairlead.v1.Restarts/UpdateTurn",
    "fairlead.v1.Traffic/GetTraffic",
    "fairlead.v1.WorkloadStates/ListInactiveWorkloads",
    "fairlead.v1.Workloads/Tell",
];
/// The snapshot RPC. Its response is streamed through a small buffer, so it does not count towards the byte limits.
const SNAPSHOT_RPC: &str = "fairlead.v1.Maintenance/SaveSnapshot";
/// How long a caller at its limit should wait before retrying, in milliseconds.
const RETRY_DELAY_MS: &str = "100";
/// The request header that makes the retries of an administrative change take effect once.
pub const IDEMPOTENCY_KEY_HEADER: &str = "idempotency-key";

/// A [`Layer`] that wraps services in [`Guarded`].
#[derive(Clone)]
pub struct Guard {
    consensus: Consensus,
    limiter: Arc<InflightLimiter>,
    authenticator: BearerAuthenticator,
    audit: Option<Arc<Audit>>,
}

impl Guard {
    /// Creates a layer that authorizes calls against this member's state. Denied calls from authenticated callers are
    /// recorded in `audit`.
    #[must_use]
    pub fn new(consensus: Consensus, audit: Option<Arc<Audit>>) -> Self {
        let limiter: Arc<InflightLimiter> = Arc::default();
        let authenticator = BearerAuthenticator::new(consensus.clone(), limiter.clone());
        Self { consensus, limiter, authenticator, audit }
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

type ResponseFuture<E> = Pin<Box<dyn Future<Output = Result<http::Response<Body>, E>> + Send>>;

impl<S> Service<http::Request<Body>> for Guarded<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>> + Clone + Send + 'static,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = S::Error;
    type Future = ResponseFuture<S::Error>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> ResponseFuture<S::Error> {
        let caller = request.extensions().get::<Caller>().cloned().unwrap_or_default();
        if bearer::presented_token(&caller.identity, request.headers()).is_none() {
            return self.authorize_and_call(request, &caller.identity);
        }
        // Move the service that was polled ready into the future, and leave a clone for the next call.
        let next = self.inner.clone();
        let mut ready = Self { inner: std::mem::replace(&mut self.inner, next), guard: self.guard.clone() };
        Box::pin(async move {
            let authenticator = ready.guard.authenticator.clone();
            let identity = match authenticator.authenticate(&caller.identity, request.headers_mut()).await {
                Ok(identity) => identity,
                Err(error) => return Ok(rejection_response(&error)),
            };
            request.extensions_mut().insert(Caller { identity: identity.clone(), ..caller });
            let response = ready.authorize_and_call(request, &identity).await?;
            let mut trailers = http::HeaderMap::new();
            if let Err(status) = bearer::invalid_token_status().add_header(&mut trailers) {
                return Ok(status.into_http());
            }
            Ok(response.map(|body| {
                Body::new(InterruptibleBody::new(
                    body,
                    authenticator.wait_until_invalid(identity),
                    Frame::trailers(trailers),
                ))
            }))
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
    fn authorize_and_call(&mut self, request: http::Request<Body>, identity: &Identity) -> ResponseFuture<S::Error> {
        let rpc = authz::rpc_name(request.uri().path());
        let permit =
            match authz::authorize_rpc(&self.guard.consensus.local_snapshot().state, identity, request.uri().path()) {
                Ok(()) => self
                    .guard
                    .limiter
                    .try_acquire(identity, READ_ONLY_RPCS.contains(&rpc))
                    .ok_or_else(|| too_many_requests(identity)),
                Err(error) => {
                    if *identity == Identity::Anonymous {
                        tracing::debug!(rpc = request.uri().path(), "rejected an unauthenticated call");
                    } else {
                        record_denial(self.guard.audit.as_deref(), identity, rpc, &error);
                    }
                    Err(status::denied_unless_behind(&self.guard.consensus, error))
                }
            };
        let mut permit = match permit {
            Ok(permit) => permit,
            Err(error) => return Box::pin(std::future::ready(Ok(rejection_response(&error)))),
        };
        let (started, identity) = (Instant::now(), identity.clone());
        let audit = self.guard.audit.as_ref().filter(|_| RECHECKED_RPCS.contains(&rpc)).cloned();
        let wants_members = identity != Identity::Anonymous && request.headers().contains_key(MEMBERS_HEADER);
        let consensus = wants_members.then(|| self.guard.consensus.clone());
        let response = self.inner.call(request);
        Box::pin(async move {
            let response = response.await?;
            record_call_metrics(rpc, &response, started.elapsed());
            if let Some(audit) = audit
                && let Some(error) = Status::from_header_map(response.headers())
                && error.code() == Code::PermissionDenied
            {
                record_denial(Some(&audit), &identity, rpc, &error);
            }
            let (mut head, body) = response.into_parts();
            if let Some(consensus) = consensus {
                member_headers::insert(&mut head.headers, &consensus.local_snapshot().state);
            }
            if LONG_RUNNING_RPCS.contains(&rpc) {
                return Ok(match permit.into_stream(body) {
                    Some(body) => http::Response::from_parts(head, Body::new(body)),
                    None => rejection_response(&too_many_requests(&identity)),
                });
            }
            if rpc == SNAPSHOT_RPC {
                return Ok(http::Response::from_parts(head, Body::new(PermitBody::new(body, permit))));
            }
            let body = PrefetchedBody::new(body).await;
            if !permit.try_reserve(usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX)) {
                return Ok(rejection_response(&too_many_requests(&identity)));
            }
            Ok(http::Response::from_parts(head, Body::new(PermitBody::new(body, permit))))
        })
    }
}

fn record_denial(audit: Option<&Audit>, identity: &Identity, rpc: &str, error: &Status) {
    tracing::info!(%identity, rpc, "denied a call");
    if let Some(audit) = audit {
        let (_, method) = rpc.rsplit_once('/').unwrap_or(("", rpc));
        audit.record_outcome(identity, method, "", Err(error));
    }
}

fn rejection_response(error: &Status) -> http::Response<Body> {
    metrics::counter!("fairlead_api_refused_calls_total").increment(1);
    error.clone().into_http()
}

/// Records the count and latency of a call. Errors that occur later in a response stream are not included.
fn record_call_metrics(rpc: &'static str, response: &http::Response<Body>, elapsed: Duration) {
    /// Cached metric handles for successful calls, by RPC. Looking up a metric by its labels costs more than updating
    /// it.
    static SUCCESS_METRICS: Mutex<BTreeMap<&str, (Counter, Histogram)>> = Mutex::new(BTreeMap::new());
    let metrics_for = |code: &str| {
        let calls = metrics::counter!("fairlead_api_requests_total", "rpc" => rpc, "code" => code.to_owned());
        (calls, metrics::histogram!("fairlead_api_request_seconds", "rpc" => rpc))
    };
    let (calls, latency) = match response.headers().get(Status::GRPC_STATUS).and_then(|code| code.to_str().ok()) {
        Some(code) => metrics_for(code),
        None => SUCCESS_METRICS.locked().entry(rpc).or_insert_with(|| metrics_for("0")).clone(),
    };
    calls.increment(1);
    latency.record(elapsed.as_secs_f64());
}

/// Returns the error for a caller that has reached its in-flight limit.
pub(super) fn too_many_requests(identity: &Identity) -> Status {
    let message = format!("{identity} has too many requests in flight; wait for some to complete and retry");
    let problem = Problem { reason: "TooManyRequests".into(), message, ..Problem::default() };
    let mut error = status::status(Code::ResourceExhausted, problem);
    error.metadata_mut().insert("grpc-retry-pushback-ms", MetadataValue::from_static(RETRY_DELAY_MS));
    error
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
        let error = too_many_requests(&Identity::user("u", Vec::new()));
        assert_eq!(error.metadata().get("grpc-retry-pushback-ms").unwrap(), RETRY_DELAY_MS);
        assert_eq!(error.code(), Code::ResourceExhausted);
    }

    #[test]
    fn specially_handled_rpcs_exist() {
        assert!(
            LONG_RUNNING_RPCS
                .iter()
                .chain(&READ_ONLY_RPCS)
                .chain(&RECHECKED_RPCS)
                .chain([&SNAPSHOT_RPC])
                .all(|rpc| authz::rpc_name(rpc) == *rpc)
        );
    }
}
