//! What a short name such as `web` means in a Docker container on the pod network.
//!
//! Docker sets `ndots:0` there. musl then ignores the search domains and asks only for the bare name, which the agent's
//! DNS server therefore answers too. A container of that name comes first, and may so hide a Service.

use super::engine_network::EngineNetwork;
use crate::disk_worker::{DISK_WAIT, DiskWorker};
use crate::host::conditions::{Reporter, SERVICE_NAMES_VISIBLE, affecting, failing};
use crate::view::shared::SharedView;
use crate::view::subscription::Interest;
use crate::workload::containers::link::EngineLink;
use crate::workload::containers::networks::NameSettings;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::model::DEFAULT_NAMESPACE;
use fairlead_proto::model::pod_network::BRIDGE;
use fairlead_proto::v1::HostCondition;
use fairlead_proto::view::{NamespacedName, NodeView};
use fairlead_server_dns::host_resolvers::resolv_conf::ResolvConf;
use fairlead_server_dns::{ShortNames, ShortNamesFn};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const RESOLV_CONF: &str = "/etc/resolv.conf";
const MAX_FILE_BYTES: u64 = 64 * 1_024;
/// How long the DNS server uses what it has read.
const MAX_AGE: Duration = Duration::from_millis(100);
/// The pause between two searches for hidden Services.
const CHECK_PAUSE: Duration = Duration::from_secs(1);

/// What Docker's containers inherit from the host's resolv.conf.
struct HostSearch {
    /// The namespace in which short names resolve.
    namespace: String,
    /// Whether `ndots` makes containers try the search domains before the bare name.
    searches_first: bool,
}

impl HostSearch {
    fn parse(text: &str) -> Self {
        let file = ResolvConf::parse_effective(text.as_bytes());
        let namespace = file.search.iter().flatten().find_map(|domain| Some(domain.split_once(".svc.")?.0));
        let ndots = file.options.iter().rev().find_map(|option| option.strip_prefix("ndots:"));
        Self {
            namespace: namespace.unwrap_or(DEFAULT_NAMESPACE).to_owned(),
            searches_first: ndots.is_some_and(|dots| dots != "0"),
        }
    }

    fn read() -> Self {
        let text = File::open(RESOLV_CONF).and_then(|file| fairlead_proto::text::read(file, MAX_FILE_BYTES));
        Self::parse(&text.unwrap_or_default())
    }
}

/// Returns the DNS server's source of settings. It reads files, so that it serves the standby too.
pub(crate) fn dns_settings(state_dir: PathBuf) -> ShortNamesFn {
    let disk = DiskWorker::new("reading the settings for short names".into(), DISK_WAIT);
    let cache: Mutex<Option<(Instant, Option<ShortNames>)>> = Mutex::default();
    Arc::new(move || {
        let mut cache = cache.locked();
        if cache.as_ref().is_none_or(|(read_at, _)| read_at.elapsed() > MAX_AGE) {
            let previous = cache.take().and_then(|(_, settings)| settings);
            let directory = state_dir.clone();
            // Docker's bridge always has this name.
            let has_bridge = nix::net::if_::if_nametoindex(BRIDGE).is_ok();
            let settings =
                if has_bridge { disk.run(move || read_settings(&directory)).unwrap_or(previous) } else { None };
            *cache = Some((Instant::now(), settings));
        }
        cache.as_ref().and_then(|(_, settings)| settings.clone())
    })
}

fn read_settings(state_dir: &Path) -> Option<ShortNames> {
    let network = EngineNetwork::read(state_dir).unwrap_or_default();
    // podman leaves `ndots` alone.
    (!network.is_podman).then(|| ShortNames::new(HostSearch::read().namespace, network.search_domains))
}

/// Keeps the warning about Services that a container's name hides. Never returns.
pub(super) async fn report_hidden(engines: EngineLink, shared: Arc<SharedView>, reporter: Reporter) {
    let disk = DiskWorker::new("reading resolv.conf".into(), DISK_WAIT);
    let mut inventories = engines.inventories.subscribe();
    let mut view = shared.follow(Interest::Revision);
    let mut containers: Vec<NameSettings> = Vec::new();
    loop {
        tokio::select! {
            Ok(()) = inventories.changed() => {
                let all = inventories.borrow_and_update();
                let names = all.values().flat_map(|inventory| &inventory.names);
                let running: Vec<NameSettings> = names.filter(|it| !it.pod_addresses.is_empty()).cloned().collect();
                if running == containers {
                    continue;
                }
                containers = running;
            }
            () = view.changed(), if !containers.is_empty() => {}
        }
        if let Some(host) = disk.run_async(HostSearch::read).await {
            let condition = shared.with_view(|view| find_hidden(&containers, &host, view));
            reporter.set_or_remove(SERVICE_NAMES_VISIBLE, condition);
        }
        tokio::time::sleep(CHECK_PAUSE).await;
    }
}

/// Returns the warning if a short name leads to containers instead of a Service that has other endpoints too. Pure.
fn find_hidden(containers: &[NameSettings], host: &HostSearch, view: &NodeView) -> Option<HostCondition> {
    if host.searches_first || containers.iter().all(|container| container.searches_first) {
        return None;
    }
    let mut addresses_by_name: BTreeMap<&String, BTreeSet<&String>> = BTreeMap::new();
    for container in containers {
        for name in &container.names {
            addresses_by_name.entry(name).or_default().extend(&container.pod_addresses);
        }
    }
    let mut hidden = Vec::new();
    for (name, addresses) in addresses_by_name {
        let name = NamespacedName::new(&host.namespace, name);
        let Some(service) = view.services.get(&name) else { continue };
        if service.endpoints.values().any(|endpoint| endpoint.ready && !addresses.contains(&endpoint.address)) {
            hidden.push(name);
        }
    }
    let name = &hidden.first()?.name;
    let message = format!(
        "Docker resolves `{name}` to this host's containers of that name, so their neighbours never reach the other \
         endpoints of the Service {name}"
    );
    let fix =
        "give the clients `dns_opt: [ndots:1]` in Compose, or `--dns-opt ndots:1`; or use the Service's full name";
    let condition = affecting(failing(SERVICE_NAMES_VISIBLE, "HiddenByContainer", &message, fix), &hidden);
    Some(HostCondition { state: fairlead_proto::v1::HostConditionState::Warning.into(), ..condition })
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{Endpoint, ServiceItem};
    use fairlead_proto::view::{EndpointList, ServiceView};

    #[test]
    fn container_hides_a_service_only_if_that_has_other_endpoints() {
        let is_hidden = |resolv_conf: &str, searches_first: bool, addresses: &[&str]| {
            let mut endpoints = EndpointList::default();
            for address in addresses {
                endpoints.insert(&Endpoint { address: (*address).into(), ready: true, ..Endpoint::default() });
            }
            let mut view = NodeView::default();
            view.services
                .insert(NamespacedName::new("shop", "web"), ServiceView::new(&ServiceItem::default(), endpoints));
            let pod_addresses = vec!["10.244.0.2".into()];
            let names = ["web".into()].into();
            let container = NameSettings { pod_addresses, names, searches_first, ..NameSettings::default() };
            find_hidden(&[container], &HostSearch::parse(resolv_conf), &view).is_some()
        };
        let (shop, both) = ("search shop.svc.cluster.local svc.cluster.local\n", ["10.244.0.2", "10.244.1.2"]);
        assert!(is_hidden(shop, false, &both));
        assert!(!is_hidden(shop, false, &both[..1]));
        assert!(!is_hidden(shop, true, &both));
        assert!(!is_hidden(&format!("{shop}options ndots:2\n"), false, &both));
        assert!(!is_hidden("", false, &both));
    }
}
