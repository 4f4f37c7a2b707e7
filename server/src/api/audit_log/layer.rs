//! Tower middleware that holds a response until the request's audit record is written.

use super::Audit;
use futures::future::{BoxFuture, Either};
use std::sync::Arc;
use std::task::{Context, Poll};
use tower::{Layer, Service};

/// A [`Layer`] that wraps services in [`Audited`]. Without an audit log it does nothing.
#[derive(Clone)]
pub(crate) struct AuditLayer(pub(crate) Option<Arc<Audit>>);

/// A service wrapped by [`AuditLayer`].
#[derive(Clone)]
pub(crate) struct Audited<S> {
    inner: S,
    audit: Option<Arc<Audit>>,
}

impl<S> Layer<S> for AuditLayer {
    type Service = Audited<S>;

    fn layer(&self, inner: S) -> Audited<S> {
        Audited { inner, audit: self.0.clone() }
    }
}

impl<S, R> Service<R> for Audited<S>
where
    S: Service<R>,
    S::Future: Send + 'static,
    S::Response: Send + 'static,
    S::Error: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: R) -> Self::Future {
        let response = self.inner.call(request);
        let Some(audit) = self.audit.clone() else { return Either::Left(response) };
        Either::Right(Box::pin(async move {
            let response = response.await;
            audit.writer.flush().await;
            response
        }))
    }
}
