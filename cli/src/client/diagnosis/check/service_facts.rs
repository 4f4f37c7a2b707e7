//! Collects the facts for `check` about the Services: the objects, and whether they have a ready endpoint.

use crate::client::connect::ServerPool;
use crate::client::diagnosis::app_label::{self, APP_LABEL};
use crate::client::diagnosis::check::addresses::{PROBING_POLL_INTERVAL, PROBING_TIMEOUT, is_probing};
use crate::client::diagnosis::check::endpoints::{Backends, BackendsByService, services_with};
use crate::client::diagnosis::paths::service_path;
use crate::client::diagnosis::why::format_selector;
use fairlead_proto::v1::{Kind, ListRequest, Object, Pod, Service, object};
use tokio::time::{Instant, sleep};

/// Number of objects fetched per request.
const PAGE_SIZE: u32 = 500;
/// Maximum number of Services without endpoints whose pods are looked up.
const MAX_POD_LOOKUPS: usize = 32;
/// Number of pods fetched for each of them.
const PODS_PER_LOOKUP: u32 = 10;

/// Waits a short while for the owners of new LoadBalancer addresses to finish probing them.
pub async fn wait_for_addresses(servers: &ServerPool) {
    let deadline = Instant::now() + PROBING_TIMEOUT;
    while Instant::now() < deadline {
        let mut found = false;
        let visit = |object: Object| found |= object.as_service().is_some_and(is_probing);
        if for_each(servers, Kind::Service, "spec.type=LoadBalancer", visit).await.is_err() || !found {
            return;
        }
        sleep(PROBING_POLL_INTERVAL).await;
    }
}

/// Lists all Services.
pub async fn list_services(servers: &ServerPool) -> Result<Vec<Service>, String> {
    let mut services = Vec::new();
    let keep = |object: Object| {
        if let Some(object::Kind::Service(service)) = object.kind {
            services.push(service);
        }
    };
    for_each(servers, Kind::Service, "", keep).await?;
    Ok(services)
}

/// Finds out what `services` have behind them.
pub async fn collect_backends(servers: &ServerPool, services: &[Service]) -> Result<BackendsByService, String> {
    let mut backends = BackendsByService::new();
    let classify = |object: Object| {
        let path = format!("{}/{}", object.metadata().namespace, object.metadata().name);
        let record = object.as_endpoints().filter(|record| !record.endpoints.is_empty());
        backends.extend(record.map(|record| (path, Backends::of(record))));
    };
    for_each(servers, Kind::Endpoints, "", classify).await?;
    // A selected pod without an address is no endpoint at all.
    let empty = services_with(Backends::Absent, services, &backends);
    let lookups = empty.filter(|service| !backends.contains_key(&service_path(service))).filter_map(|service| {
        let selector = Some(&service.spec.as_ref()?.selector).filter(|selector| !selector.is_empty())?;
        let request = ListRequest {
            kind: Kind::Pod.into(),
            namespace: service.metadata.as_ref()?.namespace.clone(),
            label_selector: format_selector(selector),
            limit: PODS_PER_LOOKUP,
            ..ListRequest::default()
        };
        Some(async move {
            let pods = servers.list(request).await.ok()?.items;
            pods.iter().filter_map(Object::as_pod).any(should_serve).then(|| (service_path(service), Backends::Unready))
        })
    });
    let unready = futures::future::join_all(lookups.take(MAX_POD_LOOKUPS)).await;
    backends.extend(unready.into_iter().flatten());
    Ok(backends)
}

/// Describes the workloads that `services` lack only because they have no label `app`.
pub async fn find_left_out(servers: &ServerPool, services: &[Service]) -> Result<Vec<String>, String> {
    let by_app: Vec<&Service> = services.iter().filter(|service| app_label::selected_app(service).is_some()).collect();
    let mut left_out = Vec::new();
    if !by_app.is_empty() {
        let request =
            ListRequest { kind: Kind::Pod.into(), label_selector: format!("!{APP_LABEL}"), ..Default::default() };
        let visit = |object: Object| {
            let pod = object.as_pod();
            left_out.extend(by_app.iter().filter_map(|service| app_label::describe_left_out(service, pod?)));
        };
        for_each_listed(servers, request, visit).await?;
    }
    Ok(left_out)
}

/// Returns false for a pod that has finished its work or is being deleted.
fn should_serve(pod: &Pod) -> bool {
    pod.metadata.as_ref().is_some_and(|metadata| metadata.deletion_timestamp.is_empty())
        && pod.status.as_ref().is_none_or(|status| status.phase != "Succeeded")
}

/// Passes every object of a kind that matches `fields` to `visit`, keeping one page in memory.
async fn for_each(servers: &ServerPool, kind: Kind, fields: &str, visit: impl FnMut(Object)) -> Result<(), String> {
    let request = ListRequest { kind: kind.into(), field_selector: fields.to_owned(), ..Default::default() };
    for_each_listed(servers, request, visit).await
}

async fn for_each_listed(
    servers: &ServerPool,
    mut request: ListRequest,
    mut visit: impl FnMut(Object),
) -> Result<(), String> {
    request.limit = PAGE_SIZE;
    loop {
        let page = servers.list(request.clone()).await.map_err(|failure| failure.text())?;
        page.items.into_iter().for_each(&mut visit);
        if page.continue_token.is_empty() {
            return Ok(());
        }
        request.continue_token = page.continue_token;
    }
}
