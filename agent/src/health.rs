//! Serves each Service's `healthCheckNodePort`, where load balancers check whether this node has local endpoints.
//!
//! Responses match kube-proxy's: 200 if there is a local ready endpoint, otherwise 503. The status is also 503 before
//! the first rules are installed and while the kernel rejects them. The endpoint count, which depends only on the view,
//! is in the body and in `X-Load-Balancing-Endpoint-Weight`.
//!
//! Invariant: a port is open only while a Service in the view requests it.

use crate::kernel::KernelError;
use crate::kernel::linux::in_namespace;
use crate::reconcile::status::Progress;
use crate::view::shared::SharedView;
use axum::Router;
use axum::extract::State;
use axum::http::{HeaderName, StatusCode, header};
use axum::response::IntoResponse;
use fairlead_proto::view::{NamespacedName, ServiceView};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

#[doc(hidden)]
pub use crate::compat::health::*;

/// Delay before retrying a port that could not be bound.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum concurrent connections per port. Further clients wait in the accept queue.
const MAX_CONNECTIONS: usize = 64;
/// Time limit for receiving the request headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which a connection is closed.
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(30);
/// Maximum size of the request headers.
const MAX_HEADER_BYTES: usize = 16 * 1024;

/// The Service and local endpoint count that one port reports.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ServiceHealth {
    service: NamespacedName,
    local_endpoints: usize,
}

/// Returns a Service's health check port and its number of ready endpoints on `node`, or `None` if it has no such port.
#[must_use]
pub fn health_check_port(service: &ServiceView, node: &str) -> Option<(u16, usize)> {
    let port = u16::try_from(service.item().health_check_node_port).ok().filter(|port| *port != 0)?;
    let local_ready = service.endpoints.values().filter(|endpoint| endpoint.ready && endpoint.node_name == node);
    Some((port, local_ready.map(|endpoint| endpoint.address).collect::<BTreeSet<_>>().len()))
}

/// The task that keeps the health check listeners in sync with the view.
pub struct HealthChecks {
    shared: Arc<SharedView>,
    node: String,
    progress: watch::Receiver<Progress>,
    namespace: Option<PathBuf>,
    /// The port and local endpoint count of each Service that has a health check port.
    requested: BTreeMap<NamespacedName, (u16, usize)>,
    open: BTreeMap<u16, OpenPort>,
}

/// An open health check port. Dropping it closes the port.
struct OpenPort {
    health: watch::Sender<ServiceHealth>,
    _close_on_drop: DropGuard,
}

impl HealthChecks {
    /// Creates the task for `node`. Ports are opened in `namespace`, or in the process's own if that is `None`.
    #[must_use]
    pub fn new(
        shared: Arc<SharedView>,
        node: String,
        progress: watch::Receiver<Progress>,
        namespace: Option<PathBuf>,
    ) -> Self {
        Self { shared, node, progress, namespace, requested: BTreeMap::new(), open: BTreeMap::new() }
    }

    /// Serves health checks until cancelled.
    pub async fn run(mut self, cancel: CancellationToken) {
        let mut version = self.shared.subscribe();
        loop {
            version.borrow_and_update();
            let all_open = self.sync_ports();
            tokio::select! {
                () = cancel.cancelled() => return,
                changed = version.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(RETRY_INTERVAL), if !all_open => {}
            }
        }
    }

    /// Opens, closes and updates ports to match the view. Returns `false` if a port could not be opened.
    fn sync_ports(&mut self) -> bool {
        let Self { requested, node, .. } = self;
        self.shared.take_for_checks(|view, touched| {
            // Visit only the changed Services, so that the cost does not grow with the view.
            let all = touched.all.then(|| view.services.keys()).into_iter().flatten();
            requested.retain(|name, _| !touched.all || view.services.contains_key(name));
            for name in touched.services.iter().chain(all) {
                match view.services.get(name).and_then(|service| health_check_port(service, node)) {
                    Some(entry) => requested.insert(name.clone(), entry),
                    None => requested.remove(name),
                };
            }
        });
        // Allocation prevents two Services from sharing a port. If they do anyway, the first by name wins.
        let mut desired: BTreeMap<u16, ServiceHealth> = BTreeMap::new();
        for (service, (port, local_endpoints)) in &self.requested {
            desired
                .entry(*port)
                .or_insert_with(|| ServiceHealth { service: service.clone(), local_endpoints: *local_endpoints });
        }
        self.open.retain(|port, _| desired.contains_key(port));
        let mut all_open = true;
        for (port, health) in desired {
            match self.open.get(&port) {
                Some(open) => {
                    open.health.send_replace(health);
                }
                None => match self.listen(port) {
                    Ok(listener) => {
                        self.open.insert(port, self.serve(listener, health));
                    }
                    Err(error) => {
                        all_open = false;
                        tracing::error!(port, service = %health.service, %error, "failed to listen on the health check NodePort; will retry");
                    }
                },
            }
        }
        all_open
    }

    fn listen(&self, port: u16) -> Result<tokio::net::TcpListener, KernelError> {
        let opened = in_namespace(self.namespace.as_deref(), move || {
            // Prefer a dual-stack socket, and fall back to IPv4 on hosts without IPv6.
            let wildcards =
                [SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)), SocketAddr::from((Ipv4Addr::UNSPECIFIED, port))];
            let listener = TcpListener::bind(&wildcards[..])?;
            listener.set_nonblocking(true)?;
            Ok::<_, std::io::Error>(listener)
        })?;
        let opened = opened.and_then(tokio::net::TcpListener::from_std);
        opened.map_err(|source| KernelError::Run { program: format!("a listener on port {port}"), source })
    }

    fn serve(&self, listener: tokio::net::TcpListener, health: ServiceHealth) -> OpenPort {
        let (health, health_rx) = watch::channel(health);
        let closing = CancellationToken::new();
        let closed = closing.clone();
        let router = Router::new().fallback(respond).with_state((health_rx, self.progress.clone()));
        tokio::spawn(accept(listener, router, closed));
        OpenPort { health, _close_on_drop: closing.drop_guard() }
    }
}

/// Accepts connections until `closed` is cancelled. The port is open to untrusted clients, so both the number and the
/// lifetime of connections are limited.
async fn accept(listener: tokio::net::TcpListener, router: Router, closed: CancellationToken) {
    let limit = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let mut builder = auto::Builder::new(TokioExecutor::new()).http1_only();
    builder.http1().timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).max_buf_size(MAX_HEADER_BYTES);
    loop {
        let Ok(permit) = limit.clone().acquire_owned().await else { return };
        let accepted = tokio::select! {
            () = closed.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        let Ok((stream, _)) = accepted else {
            // Usually out of file descriptors, so back off instead of spinning.
            tokio::time::sleep(HEADER_TIMEOUT / 50).await;
            continue;
        };
        let (builder, service, closed) = (builder.clone(), TowerToHyperService::new(router.clone()), closed.clone());
        tokio::spawn(async move {
            let connection = builder.serve_connection(TokioIo::new(stream), service);
            tokio::select! {
                _ = tokio::time::timeout(MAX_CONNECTION_AGE, connection) => {}
                () = closed.cancelled() => {}
            }
            drop(permit);
        });
    }
}

async fn respond(
    State((health, progress)): State<(watch::Receiver<ServiceHealth>, watch::Receiver<Progress>)>,
) -> impl IntoResponse {
    let health = health.borrow().clone();
    let healthy = {
        let progress = progress.borrow();
        progress.applied > 0 && progress.failed.is_none()
    };
    let status = if healthy && health.local_endpoints > 0 { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let body = format!(
        "{{\n\t\"service\": {{\n\t\t\"namespace\": \"{}\",\n\t\t\"name\": \"{}\"\n\t}},\n\t\"localEndpoints\": {},\n\t\"serviceProxyHealthy\": {healthy}\n}}\n",
        health.service.namespace, health.service.name, health.local_endpoints
    );
    let headers = [
        (header::CONTENT_TYPE, "application/json".to_owned()),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff".to_owned()),
        (HeaderName::from_static("x-load-balancing-endpoint-weight"), health.local_endpoints.to_string()),
    ];
    (status, headers, body)
}
