//! The HTTP server loop, and the `/metrics`, `/livez` and `/readyz` endpoints.

pub mod prometheus_sd;

use crate::pki::Identity;
use crate::raft::Consensus;
use crate::raft::health::{Health, describe_state};
use crate::runtime;
use crate::transport::connection_limit::{self, ConnectionLimit};
use crate::transport::listener::Caller;
use crate::transport::listener::HttpListener;
use crate::transport::{KEEPALIVE, MAX_HEADERS};
use axum::extract::{RawQuery, State};
use axum::http::StatusCode;
use axum::middleware::from_fn_with_state;
use axum::response::IntoResponse;
use axum::routing::get;
use axum::serve::Listener as _;
use axum::{Extension, Router};
use fairlead_proto::simulation::spawn_blocking;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::http::*;

/// Timeout for receiving request headers on the metrics port, and for any connection's graceful shutdown.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// Resource limits of an HTTP listener.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum number of open connections. At the limit, an idle connection is evicted to admit a new one.
    pub connections: usize,
    /// Maximum connection lifetime, after which it is shut down gracefully. `None` means unlimited.
    pub life: Option<Duration>,
    /// Maximum number of concurrent HTTP/2 streams per connection.
    pub streams: u32,
    /// Timeout for receiving HTTP/1 request headers. It also limits the idle time between requests.
    pub head_within: Duration,
}

impl Limits {
    /// Limits for the metrics port, which is scraped periodically.
    pub const METRICS: Self =
        Self { connections: 256, life: Some(Duration::from_secs(600)), streams: 32, head_within: HEADER_TIMEOUT };
    /// Limits for the REST API port, which has many clients and long-lived watches.
    pub const REST_API: Self =
        Self { connections: 8_192, life: None, streams: 1_000, head_within: Duration::from_secs(90) };
}

/// Maximum size of an HTTP/1 connection's buffer in bytes, which limits the request headers.
const MAX_BUFFER: usize = 64 * 1024;
/// A member is not ready if it cannot complete a linearizable read within this time.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the router for `/livez`, `/healthz` and `/readyz`.
///
/// A member is live while its storage works and is not stalled. It is ready while it also has its data, a quorum
/// confirms reads and the cluster is initialized. That tells a client that it may write, and a rolling restart that it
/// may proceed.
pub fn health(consensus: Consensus) -> Router {
    Router::new()
        .route("/livez", get(livez))
        .route("/healthz", get(livez))
        .route("/readyz", get(readyz))
        .with_state(consensus)
}

/// Returns the router for `/metrics`, which requires a client certificate.
pub fn metrics(render: runtime::metrics::RenderMetrics) -> Router {
    let turns = Arc::new(tokio::sync::Mutex::new(()));
    let handler = move |Extension(caller): Extension<Caller>| async move {
        if let Some(rejection) = reject_anonymous(&caller) {
            return rejection.into_response();
        }
        // Rendering visits every Service, so it runs off the async worker threads. It goes on if the client has gone, so
        // requests wait here for their turn, where they can still be cancelled.
        let turn = turns.lock_owned().await;
        let render_in_turn = move || {
            let text = render();
            drop(turn);
            text
        };
        let rendered = spawn_blocking(render_in_turn).await;
        rendered.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR).into_response()
    };
    Router::new().route("/metrics", get(handler))
}

/// Returns a 401 response if the caller is anonymous.
pub(crate) fn reject_anonymous(caller: &Caller) -> Option<(StatusCode, &'static str)> {
    let is_anonymous = caller.identity == Identity::Anonymous;
    is_anonymous.then_some((StatusCode::UNAUTHORIZED, "a client certificate issued by this cluster is required\n"))
}

/// Serves `router` on `listener` until cancelled.
///
/// # Errors
/// Currently never fails: the listener retries failed accepts itself.
pub async fn run_server(
    mut listener: HttpListener,
    router: Router,
    limits: Limits,
    cancel: CancellationToken,
) -> std::io::Result<()> {
    let connection_limit = ConnectionLimit::new(listener.port.connections(limits.connections));
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(limits.head_within).max_buf_size(MAX_BUFFER);
    builder.http2().timer(TokioTimer::new()).max_concurrent_streams(limits.streams).max_header_list_size(MAX_HEADERS);
    // After a stall, every request that the client has cancelled meanwhile arrives at once.
    builder.http2().max_pending_accept_reset_streams(limits.streams as usize);
    builder.http2().keep_alive_interval(KEEPALIVE).keep_alive_timeout(KEEPALIVE);
    loop {
        let next = async {
            let accepted = listener.accept().await;
            (accepted, connection_limit.acquire().await)
        };
        let ((connection, caller), slot) = tokio::select! {
            () = cancel.cancelled() => return Ok(()),
            next = next => next,
        };
        let track_layer = from_fn_with_state(slot.requests.clone(), connection_limit::track_in_flight);
        let service = TowerToHyperService::new(router.clone().layer(track_layer).layer(Extension(caller)));
        let (builder, cancel) = (builder.clone(), cancel.clone());
        let lifetime = async move {
            match limits.life {
                Some(lifetime) => tokio::time::sleep(lifetime).await,
                None => std::future::pending().await,
            }
        };
        tokio::spawn(async move {
            let slot = slot;
            let serving = builder.serve_connection(TokioIo::new(connection), service);
            tokio::pin!(serving);
            tokio::select! {
                _ = serving.as_mut() => {}
                () = lifetime => serving.as_mut().graceful_shutdown(),
                () = cancel.cancelled() => serving.as_mut().graceful_shutdown(),
                () = slot.wanted.cancelled() => return,
            }
            let _ = tokio::time::timeout(HEADER_TIMEOUT, serving).await;
        });
    }
}

/// The query parameters of `/readyz` and `/livez`, which match those of Kubernetes.
#[derive(Debug, Default)]
struct HealthQuery {
    /// Whether to list the result of every check.
    verbose: bool,
    /// Names of checks to ignore.
    exclude: Vec<String>,
}

impl HealthQuery {
    fn parse(query: Option<&str>) -> Self {
        let mut params = Self::default();
        for pair in query.unwrap_or_default().split('&') {
            match pair.split_once('=').unwrap_or((pair, "")) {
                ("verbose", _) => params.verbose = true,
                ("exclude", names) => params.exclude.extend(names.split([',', ' ', '+']).map(str::to_owned)),
                _ => {}
            }
        }
        params
    }
}

/// The name of a health check, and its error message if it failed.
type Check = (&'static str, Option<String>);

async fn livez(State(consensus): State<Consensus>, RawQuery(query): RawQuery) -> impl IntoResponse {
    let checks = vec![check_storage(&consensus, consensus.health())];
    health_response("livez", checks, &HealthQuery::parse(query.as_deref()))
}

async fn readyz(State(consensus): State<Consensus>, RawQuery(query): RawQuery) -> impl IntoResponse {
    // The member's state is up to a few seconds old, and a rolling restart must not proceed on that.
    let read_error = consensus.read_within(QUORUM_TIMEOUT).await.err().map(|error| error.to_string());
    let health = consensus.health();
    // The check of the storage names the cause.
    let read_error = read_error.map(|error| if health.storage_fault().is_some() { "reads fail".into() } else { error });
    let quorum_fault = health.quorum_fault().map(|state| describe_state("this member", state));
    let checks = vec![
        check_storage(&consensus, health),
        ("data", health.missing_data().map(str::to_owned)),
        ("quorum", read_error.or(quorum_fault)),
        ("initialized", consensus.initialization_error()),
    ];
    health_response("readyz", checks, &HealthQuery::parse(query.as_deref()))
}

fn check_storage(consensus: &Consensus, health: Health) -> Check {
    let describe = |state| match consensus.failure() {
        Some(failure) => format!("storage failed: {failure}"),
        None => describe_state(&consensus.status().name, state),
    };
    ("storage", health.storage_fault().map(describe))
}

/// Builds the response of a health endpoint. The status is 200 if all checks that are not excluded passed.
fn health_response(endpoint: &str, checks: Vec<Check>, params: &HealthQuery) -> (StatusCode, String) {
    let is_excluded = |name: &str| params.exclude.iter().any(|excluded_name| excluded_name == name);
    let is_included = |(name, _): &&Check| !is_excluded(name);
    let failures: Vec<&String> = checks.iter().filter(is_included).filter_map(|(_, error)| error.as_ref()).collect();
    let code = if failures.is_empty() {
        StatusCode::OK
    } else if endpoint == "livez" {
        StatusCode::INTERNAL_SERVER_ERROR
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    let mut text = String::new();
    if params.verbose {
        for (name, error) in &checks {
            match error {
                _ if is_excluded(name) => text.push_str(&format!("[+]{name} excluded: ok\n")),
                None => text.push_str(&format!("[+]{name} ok\n")),
                Some(error) => text.push_str(&format!("[-]{name} failed: {error}\n")),
            }
        }
        let passed = if failures.is_empty() { "passed" } else { "failed" };
        text.push_str(&format!("{endpoint} check {passed}\n"));
    } else if failures.is_empty() {
        text.push_str("ok\n");
    } else {
        let list = failures.into_iter().cloned().collect::<Vec<_>>().join("; ");
        text.push_str(&format!("{}: {list}\n", if endpoint == "livez" { "not alive" } else { "not ready" }));
    }
    (code, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_check_is_reported_and_can_be_excluded() {
        let checks = || vec![("storage", None), ("quorum", Some("nobody leads".to_owned()))];
        let params = |verbose: bool, exclude: &str| {
            let query = format!("{}exclude={exclude}", if verbose { "verbose&" } else { "" });
            HealthQuery::parse(Some(&query))
        };
        let respond = |params: HealthQuery| health_response("readyz", checks(), &params);
        assert_eq!(
            respond(params(false, "")),
            (StatusCode::SERVICE_UNAVAILABLE, "not ready: nobody leads\n".to_owned())
        );
        let (code, text) = respond(params(true, ""));
        assert_eq!(code, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(text, "[+]storage ok\n[-]quorum failed: nobody leads\nreadyz check failed\n");
        assert_eq!(respond(params(false, "other,quorum")), (StatusCode::OK, "ok\n".to_owned()));
        let (code, text) = respond(params(true, "quorum"));
        assert_eq!(
            (code, text.ends_with("[+]quorum excluded: ok\nreadyz check passed\n")),
            (StatusCode::OK, true),
            "{text}"
        );
        let (code, _) = health_response("livez", checks(), &params(false, ""));
        assert_eq!(code, StatusCode::INTERNAL_SERVER_ERROR);
    }
}
