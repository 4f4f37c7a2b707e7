//! A tower layer that wraps each gRPC call in a span, as a child of the trace context in its headers.
//!
//! With tracing off, the cost per call is one flag check. The peer port creates spans only for calls that already
//! belong to a trace: traffic between members never starts one.

use fairlead_proto::trace;
use futures::future::Either;
use std::task::{Context, Poll};
use tonic::body::Body;
use tower::{Layer, Service};
use tracing::instrument::Instrumented;
use tracing::{Instrument as _, Span};

/// A layer that wraps services in a [`TraceService`].
#[derive(Clone, Copy)]
pub struct TraceLayer {
    /// Whether a call without a trace context starts a new trace, subject to sampling.
    pub begins: bool,
}

/// A service that runs each call in a span.
#[derive(Clone)]
pub struct TraceService<S> {
    inner: S,
    starts_traces: bool,
}

impl<S> Layer<S> for TraceLayer {
    type Service = TraceService<S>;

    fn layer(&self, inner: S) -> TraceService<S> {
        TraceService { inner, starts_traces: self.begins }
    }
}

impl<S> Service<http::Request<Body>> for TraceService<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>>,
{
    type Response = http::Response<Body>;
    type Error = S::Error;
    type Future = Either<Instrumented<S::Future>, S::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        match request_span(&request, self.starts_traces) {
            Some(span) => Either::Left(span.in_scope(|| self.inner.call(request)).instrument(span)),
            None => Either::Right(self.inner.call(request)),
        }
    }
}

fn request_span(request: &http::Request<Body>, starts_traces: bool) -> Option<Span> {
    if !trace::is_enabled() {
        return None;
    }
    let traceparent = request.headers().get(trace::HEADER).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if !starts_traces && trace::parse(traceparent).is_none() {
        return None;
    }
    let name = request.uri().path().trim_start_matches('/');
    let (service, method) = name.rsplit_once('/').unwrap_or((name, ""));
    let span = tracing::info_span!(
        target: trace::TARGET, "rpc", otel.name = name, otel.kind = "server",
        rpc.system = "grpc", rpc.service = service, rpc.method = method
    );
    Some(trace::with_remote_parent(span, traceparent))
}
