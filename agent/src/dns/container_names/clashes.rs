//! Finds the short names that containers share with Services, or with the containers of another project. Pure.

use crate::host::conditions::{SERVICE_NAMES_VISIBLE, affecting, failing};
use crate::plan::internal::EndpointState;
use crate::pods::workload::containers::networks::NameSettings;
use fairlead_proto::model::DEFAULT_NAMESPACE;
use fairlead_proto::model::pod_network::ENGINE_NETWORK;
use fairlead_proto::v1::{HostCondition, HostConditionState};
use fairlead_proto::view::{NamespacedName, NodeView};
use fairlead_server_dns::host_resolvers::resolv_conf::ResolvConf;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// For each name that a Service shares with an unrelated container, the addresses of that container's neighbors.
pub(super) type Neighbors = BTreeMap<String, BTreeSet<IpAddr>>;

/// What containers inherit from the host's resolv.conf.
pub(super) struct HostSearch {
    /// The namespace in which short names resolve.
    pub namespace: String,
    /// Whether the search domains include the cluster's.
    finds_services: bool,
    /// Whether `ndots` makes containers try the search domains before the bare name.
    searches_first: bool,
}

impl HostSearch {
    pub fn parse(text: &str) -> Self {
        let file = ResolvConf::parse_effective(text.as_bytes());
        let namespace = file.search.iter().flatten().find_map(|domain| Some(domain.split_once(".svc.")?.0));
        let ndots = file.options.iter().rev().find_map(|option| option.strip_prefix("ndots:"));
        Self {
            namespace: namespace.unwrap_or(DEFAULT_NAMESPACE).to_owned(),
            finds_services: namespace.is_some(),
            searches_first: ndots.is_some_and(|dots| dots != "0"),
        }
    }
}

/// Returns the warning about the most harmful kind of clash, and the names that must not fall through to a Service.
pub(super) fn find(
    containers: &[NameSettings],
    host: &HostSearch,
    view: &NodeView,
) -> (Option<HostCondition>, Neighbors) {
    // podman's pod network has no name server.
    let pods: Vec<_> = containers.iter().filter(|it| !it.is_podman && it.pod_addresses().next().is_some()).collect();
    let neighbors = neighbors(containers, host, view);
    let condition = between_projects(containers, &pods)
        .or_else(|| hidden_service(&pods, host, view))
        .or_else(|| shared_with_service(&neighbors, host));
    (condition, neighbors)
}

fn warning(reason: &str, message: &str, fix: &str, services: &[NamespacedName]) -> HostCondition {
    let condition = affecting(failing(SERVICE_NAMES_VISIBLE, reason, message, fix), services);
    HostCondition { state: HostConditionState::Warning.into(), ..condition }
}

/// Warns if a client on the pod network may get another project's container instead of its own neighbor.
fn between_projects(containers: &[NameSettings], pods: &[&NameSettings]) -> Option<HostCondition> {
    let pods_by_name = by_name(pods);
    for own in containers.iter().filter(|container| !container.is_podman) {
        let Some(project) = &own.project else { continue };
        for name in &own.names {
            let is_replica = |other: &NameSettings| own.workload.is_some() && other.workload == own.workload;
            let mut namesakes = pods_by_name.get(name).into_iter().flatten();
            let Some(other) = namesakes.find(|other| other.project != own.project && !is_replica(other)) else {
                continue;
            };
            if !pods.iter().any(|client| client.project == own.project && !client.names.contains(name)) {
                continue;
            }
            let owner =
                other.project.as_ref().map_or("another container".into(), |other| format!("the project {other}"));
            let message = format!(
                "the Compose project {project} has a `{name}` of its own, but Docker also resolves that name to {owner} on \
                 the network {ENGINE_NETWORK}"
            );
            let fix = "attach only the exposed services to that network, as a second one, and give them unique names";
            return Some(warning("SharedByProjects", &message, fix, &[]));
        }
    }
    None
}

fn by_name<'a>(containers: &[&'a NameSettings]) -> BTreeMap<&'a String, Vec<&'a NameSettings>> {
    let mut by_name: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for &container in containers {
        for name in &container.names {
            by_name.entry(name).or_default().push(container);
        }
    }
    by_name
}

/// Warns if a short name leads to containers instead of a Service that has other endpoints too.
fn hidden_service(pods: &[&NameSettings], host: &HostSearch, view: &NodeView) -> Option<HostCondition> {
    if host.searches_first || pods.iter().all(|container| container.searches_first) {
        return None;
    }
    let mut hidden = Vec::new();
    for (name, containers) in by_name(pods) {
        let name = NamespacedName::new(&host.namespace, name);
        let Some(service) = view.services.get(&name) else { continue };
        let addresses: BTreeSet<_> =
            containers.iter().flat_map(|it| it.pod_addresses()).map(|ip| ip.to_string()).collect();
        let mut ready = service.endpoints.values().filter(|endpoint| EndpointState::of(endpoint).is_ready());
        if ready.any(|endpoint| !addresses.contains(&endpoint.address)) {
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
    Some(warning("HiddenByContainer", &message, fix, &hidden))
}

/// A labelled container is left out, because the Service of its name is meant to stand in for it.
fn neighbors(containers: &[NameSettings], host: &HostSearch, view: &NodeView) -> Neighbors {
    let mut neighbors = Neighbors::new();
    for container in containers.iter().filter(|container| container.workload.is_none()) {
        let is_service = |name: &&String| view.services.contains_key(&NamespacedName::new(&host.namespace, *name));
        for name in container.names.iter().filter(is_service) {
            for client in
                containers.iter().filter(|client| !client.names.contains(name) && are_neighbors(client, container))
            {
                let addresses = client.networks.values().flatten();
                neighbors.entry(name.clone()).or_default().extend(addresses);
            }
        }
    }
    neighbors.retain(|_, clients| !clients.is_empty());
    neighbors
}

/// All projects share the pod network, so it makes neighbors only of the containers of one.
fn are_neighbors(one: &NameSettings, other: &NameSettings) -> bool {
    let is_same_project = one.project.is_some() && one.project == other.project;
    let mut shared = one.networks.keys().filter(|network| other.networks.contains_key(*network));
    one.is_podman == other.is_podman && shared.any(|network| network != ENGINE_NETWORK || is_same_project)
}

/// The DNS server protects only the clients whose own address it sees, which depends on the engine and the host's resolver.
fn shared_with_service(neighbors: &Neighbors, host: &HostSearch) -> Option<HostCondition> {
    let name = neighbors.keys().next().filter(|_| host.finds_services)?;
    let services: Vec<_> = neighbors.keys().map(|name| NamespacedName::new(&host.namespace, name)).collect();
    let message = format!(
        "`{name}` is the name of both a Service and an unrelated container, whose neighbours may reach the Service while \
         that container is stopped"
    );
    Some(warning("SharedWithService", &message, "rename the container's Compose service, or the Service", &services))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{Endpoint, ServiceItem};
    use fairlead_proto::view::{EndpointList, ServiceView};

    const SEARCH: &str = "search shop.svc.cluster.local svc.cluster.local\n";

    fn container(project: &str, name: &str, networks: &[&str]) -> NameSettings {
        let networks = networks.iter().map(|name| ((*name).into(), vec![[10, 244, 0, 2].into()])).collect();
        NameSettings { networks, names: [name.into()].into(), project: Some(project.into()), ..NameSettings::default() }
    }

    /// Returns the warning's reason in a cluster whose Service `web` has these endpoints.
    fn reason(resolv_conf: &str, containers: &[NameSettings], addresses: &[&str]) -> String {
        let mut endpoints = EndpointList::default();
        for address in addresses {
            endpoints.insert(&Endpoint { address: (*address).into(), ready: true, ..Endpoint::default() });
        }
        let mut view = NodeView::default();
        view.services.insert(NamespacedName::new("shop", "web"), ServiceView::new(&ServiceItem::default(), endpoints));
        find(containers, &HostSearch::parse(resolv_conf), &view).0.unwrap_or_default().reason
    }

    #[test]
    fn container_hides_a_service_only_if_that_has_other_endpoints() {
        let (web, both) = ([container("a", "web", &["fairlead"])], ["10.244.0.2", "10.244.1.2"]);
        assert_eq!(reason(SEARCH, &web, &both), "HiddenByContainer");
        assert_eq!(reason(SEARCH, &web, &both[..1]), "");
        assert_eq!(reason(SEARCH, &[NameSettings { searches_first: true, ..web[0].clone() }], &both), "");
        assert_eq!(reason(&format!("{SEARCH}options ndots:2\n"), &web, &both), "");
        assert_eq!(reason("", &web, &both), "");
    }

    #[test]
    fn projects_clash_only_if_a_client_can_get_the_wrong_container() {
        let with_databases_in = |first: &str, second: &str| {
            let apps = ["a", "b"].map(|project| container(project, "app", &[project, "fairlead"]));
            let databases = [container("a", "db", &[first]), container("b", "db", &[second])];
            reason(SEARCH, &[apps, databases].concat(), &[])
        };
        assert_eq!(with_databases_in("a", "b"), "");
        assert_eq!(with_databases_in("fairlead", "fairlead"), "SharedByProjects");
        assert_eq!(with_databases_in("a", "fairlead"), "SharedByProjects");
    }

    #[test]
    fn only_an_unlabelled_container_with_neighbors_shares_a_name_with_a_service() {
        let mut project = [container("a", "web", &["a"]), container("a", "proxy", &["a"])];
        assert_eq!(reason(SEARCH, &project, &[]), "SharedWithService");
        assert_eq!(reason(SEARCH, &project[..1], &[]), "");
        project[0].workload = Some("web".into());
        assert_eq!(reason(SEARCH, &project, &[]), "");
    }
}
