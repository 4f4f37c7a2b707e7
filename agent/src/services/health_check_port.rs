//! Serves each Service's `healthCheckNodePort`, where load balancers check whether this node has local endpoints.
//!
//! Responses match kube-proxy's: 200 if there is a local ready endpoint, otherwise 503. The status is also 503 before
//! the first rules are installed, while the kernel rejects them, and while outlier detection finds the local endpoints
//! failing. The endpoint count is in the body and in `X-Load-Balancing-Endpoint-Weight`. Backup endpoints count while the
//! hosts of all ready ones are silent.
//!
//! Invariant: a port is open only while a Service in the view requests it.

use crate::cluster::host_table::Verdicts;
use crate::cluster::view::shared::{SharedView, Subscription};
use crate::cluster::view::subscription::Interest;
use crate::kernel::KernelError;
use crate::kernel::linux::in_namespace;
use crate::plan::internal::{EndpointState, Rank};
use crate::services::reconcile::status::Progress;
use axum::Router;
use axum::extract::State;
use axum::http::{HeaderName, StatusCode, header};
use axum::response::IntoResponse;
use fairlead_proto::view::{EndpointList, NamespacedName, PersistentMap, ServiceView};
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

#[cfg(not(without_compat))]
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

type FailingServices = watch::Receiver<BTreeSet<NamespacedName>>;

/// The Service and local endpoint count that one port reports.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ServiceHealth {
    service: NamespacedName,
    local_endpoints: usize,
}

/// Returns a Service's health check port and its number of ready endpoints on `node`, or `None` if it has no such port.
/// Those with weight 0 do not count, because the rules send them nothing.
#[must_use]
pub fn health_check_port(service: &ServiceView, node: &str) -> Option<(u16, usize)> {
    let request = Request::default().updated(service, node)?;
    Some((request.port, request.local_ready.len()))
}

/// One Service's request for a health check port.
#[derive(Default)]
struct Request {
    port: u16,
    endpoints: EndpointList,
    /// The number of ready endpoints on this node, by address.
    local_ready: PersistentMap<String, u32>,
    /// The same for backup endpoints.
    local_backups: PersistentMap<String, u32>,
    /// The number of ready endpoints by node.
    ready_nodes: PersistentMap<String, u32>,
}

impl Request {
    /// Returns the Service's current request, if it has one. Visits only the endpoints that have changed.
    fn updated(mut self, service: &ServiceView, node: &str) -> Option<Self> {
        let port = u16::try_from(service.item().health_check_node_port).ok().filter(|port| *port != 0)?;
        for change in service.endpoints.changes_since(&self.endpoints) {
            for (endpoint, sign) in change.signed() {
                let is_local = endpoint.node_name == node;
                let rank = EndpointState::of(endpoint).rank();
                if rank == Rank::Ready {
                    self.ready_nodes.add_to_count(endpoint.node_name.clone(), sign);
                }
                if is_local && rank == Rank::Ready {
                    self.local_ready.add_to_count(endpoint.address.clone(), sign);
                } else if is_local && rank == Rank::Backup {
                    self.local_backups.add_to_count(endpoint.address.clone(), sign);
                }
            }
        }
        Some(Self { port, endpoints: service.endpoints.clone(), ..self })
    }

    fn local_endpoints(&self, verdicts: &Verdicts) -> usize {
        let needs_backups = self.ready_nodes.keys().all(|node| verdicts.silent.contains(node));
        if needs_backups { self.local_backups.len() } else { self.local_ready.len() }
    }
}

/// The task that keeps the health check listeners in sync with the view.
pub struct HealthChecks {
    view: Subscription,
    verdicts: watch::Receiver<Verdicts>,
    node: String,
    progress: watch::Receiver<Progress>,
    failing_locally: FailingServices,
    namespace: Option<PathBuf>,
    requested: BTreeMap<NamespacedName, Request>,
    /// The same Services, by port.
    by_port: BTreeSet<(u16, NamespacedName)>,
    /// The ports that could not be opened, or have to be evaluated again for another reason.
    outdated: BTreeSet<u16>,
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
        Self {
            view: shared.follow(Interest::Services),
            verdicts: shared.hosts().verdicts(),
            node,
            progress,
            failing_locally: watch::Sender::default().subscribe(),
            namespace,
            requested: BTreeMap::new(),
            by_port: BTreeSet::new(),
            outdated: BTreeSet::new(),
            open: BTreeMap::new(),
        }
    }

    /// Also fails the checks of the Services whose endpoints on this node are all failing.
    pub(crate) fn with_failing_locally(self, failing_locally: FailingServices) -> Self {
        Self { failing_locally, ..self }
    }

    /// Serves health checks until cancelled.
    pub async fn run(mut self, cancel: CancellationToken) {
        loop {
            self.view.mark_seen();
            let all_open = self.sync_ports();
            tokio::select! {
                () = cancel.cancelled() => return,
                () = self.view.changed() => {}
                Ok(()) = self.verdicts.changed() => self.outdated.extend(self.open.keys()),
                () = tokio::time::sleep(RETRY_INTERVAL), if !all_open => {}
            }
        }
    }

    /// Opens, closes and updates ports to match the view. Returns `false` if a port could not be opened.
    fn sync_ports(&mut self) -> bool {
        for port in self.read_view().into_iter().chain(std::mem::take(&mut self.outdated)).collect::<BTreeSet<u16>>() {
            let Some(health) = self.health_of(port) else {
                self.open.remove(&port);
                continue;
            };
            if let Some(open) = self.open.get(&port) {
                open.health.send_replace(health);
                continue;
            }
            match self.listen(port) {
                Ok(listener) => drop(self.open.insert(port, self.serve(listener, health))),
                Err(error) => {
                    self.outdated.insert(port);
                    tracing::error!(port, service = %health.service, %error, "failed to listen on the health check NodePort; will retry");
                }
            }
        }
        self.outdated.is_empty()
    }

    /// Records the requests of the changed Services, and returns the ports that they had or have.
    fn read_view(&mut self) -> Vec<u16> {
        let Self { view, requested, by_port, node, .. } = self;
        let ports = view.take(|view, mut touched| {
            if touched.all {
                touched.services.extend(view.services.keys().chain(requested.keys()).cloned());
            }
            let mut ports = Vec::new();
            for name in touched.services {
                let old = requested.remove(&name);
                if let Some(old) = &old {
                    by_port.remove(&(old.port, name.clone()));
                    ports.push(old.port);
                }
                if let Some(new) =
                    view.services.get(&name).and_then(|service| old.unwrap_or_default().updated(service, node))
                {
                    by_port.insert((new.port, name.clone()));
                    ports.push(new.port);
                    requested.insert(name, new);
                }
            }
            ports
        });
        ports.unwrap_or_default()
    }

    /// Allocation prevents two Services from sharing a port. If they do anyway, the first by name wins.
    fn health_of(&self, port: u16) -> Option<ServiceHealth> {
        let (_, service) =
            self.by_port.range((port, NamespacedName::new("", ""))..).next().filter(|(at, _)| *at == port)?;
        Some(ServiceHealth {
            service: service.clone(),
            local_endpoints: self.requested.get(service)?.local_endpoints(&self.verdicts.borrow()),
        })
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
        let router = Router::new().fallback(respond).with_state((
            health_rx,
            self.progress.clone(),
            self.failing_locally.clone(),
        ));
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
    State((health, progress, failing)): State<(
        watch::Receiver<ServiceHealth>,
        watch::Receiver<Progress>,
        FailingServices,
    )>,
) -> impl IntoResponse {
    let health = health.borrow().clone();
    let healthy = {
        let progress = progress.borrow();
        progress.applied > 0 && progress.failed.is_none()
    };
    let can_serve = health.local_endpoints > 0 && !failing.borrow().contains(&health.service);
    let status = if healthy && can_serve { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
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

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{Endpoint, ServiceItem};

    #[test]
    fn does_not_count_an_endpoint_that_the_rules_leave_out() {
        let item = ServiceItem { health_check_node_port: 31_000, ..ServiceItem::default() };
        let endpoint = Endpoint { node_name: "here".into(), ready: true, weight: Some(0), ..Endpoint::default() };
        let service = ServiceView::new(&item, [endpoint].into_iter().collect());
        assert_eq!(health_check_port(&service, "here"), Some((31_000, 0)));
    }

    #[test]
    fn counts_each_local_ready_address_once() {
        let item = ServiceItem { health_check_node_port: 31_000, ..ServiceItem::default() };
        let (mut service, mut request) = (ServiceView::new(&item, EndpointList::default()), Request::default());
        for (address, pod, node, ready, expected) in [
            ("10.0.0.1", "a", "here", true, 1),
            ("10.0.0.1", "b", "here", true, 1),
            ("10.0.0.2", "c", "there", true, 1),
            ("10.0.0.3", "d", "here", true, 2),
            ("10.0.0.1", "a", "here", false, 2),
            ("10.0.0.1", "b", "here", false, 1),
        ] {
            let (address, pod_name, node_name) = (address.into(), pod.into(), node.into());
            service.endpoints.insert(&Endpoint { address, pod_name, node_name, ready, ..Endpoint::default() });
            request = request.updated(&service, "here").unwrap();
            assert_eq!(request.local_ready.len(), expected, "after pod {pod}");
            assert_eq!(health_check_port(&service, "here"), Some((31_000, expected)));
        }
    }
}
