//! Tells where a Service's new connections go once some of its pods are drained. Pure.

use fairlead_agent::plan::internal::{EndpointState, Scope, chosen_endpoints};
use fairlead_proto::v1::{AddressAssignment, Endpoint, Endpoints, Service, ServiceSpec};
use std::cmp::Reverse;
use std::collections::BTreeSet;

pub(super) const ON_SAME_NODE: &str = " on the same node (its traffic policy is Local)";

/// Namespace and name of a pod.
pub(super) type PodName = (String, String);

/// Returns the endpoints of the drained pods.
fn drained_endpoints<'a>(record: &'a Endpoints, drained: &BTreeSet<PodName>) -> impl Iterator<Item = &'a Endpoint> {
    let namespace = record.metadata.as_ref().map_or("", |metadata| metadata.namespace.as_str());
    record.endpoints.iter().filter(move |endpoint| drained.contains(&(namespace.to_owned(), endpoint.pod_name.clone())))
}

/// Returns whether some clients can use only the endpoints on one node. Those of a LoadBalancer follow its address.
pub(super) fn ties_clients_to_a_node(spec: &ServiceSpec) -> bool {
    let has_fixed_entry = !spec.is_load_balancer() || !spec.external_ips.is_empty();
    spec.is_internal_traffic_local() || (spec.is_external_traffic_local() && has_fixed_entry)
}

/// Returns, for each port of `endpoint`, the `endpoints` that have it in the same family.
fn rivals_by_port<'a>(endpoint: &Endpoint, endpoints: &[&'a Endpoint]) -> Vec<Vec<&'a Endpoint>> {
    let is_ipv6 = |endpoint: &Endpoint| endpoint.address.contains(':');
    let same_family = endpoints.iter().copied().filter(|other| is_ipv6(other) == is_ipv6(endpoint));
    // A headless Service needs no ports.
    if endpoint.ports.is_empty() {
        return vec![same_family.collect()];
    }
    let with_port =
        |name: &str| same_family.clone().filter(|other| other.ports.iter().any(|port| port.name == name)).collect();
    endpoint.ports.iter().map(|port| with_port(&port.name)).collect()
}

/// Returns whether a port would have no endpoint left in one IP family. If `is_local`, only endpoints on the same node
/// replace each other.
pub(super) fn loses_last_endpoint(record: &Endpoints, leaving: &BTreeSet<PodName>, is_local: bool) -> bool {
    let lost: Vec<&Endpoint> = drained_endpoints(record, leaving).filter(|it| can_serve(it)).collect();
    let staying: Vec<&Endpoint> = record.endpoints.iter().filter(|it| can_serve(it) && !lost.contains(it)).collect();
    lost.iter().any(|lost| {
        // A standby that only the servers can activate has no clients on its node.
        let has_local_clients = is_local && EndpointState::of(lost).is_available();
        let scope = if has_local_clients { Scope::Node(&lost.node_name) } else { Scope::Cluster };
        rivals_by_port(lost, &staying).iter().any(|rivals| !has_replacement(rivals, scope))
    })
}

/// Returns whether an endpoint takes new connections, or is on standby and would.
fn can_serve(endpoint: &Endpoint) -> bool {
    let state = EndpointState::of(endpoint);
    state.is_healthy() && !state.is_terminating() && state.weight() > 0
}

/// Returns whether the rules will choose one of the `staying` endpoints of a port, which can all serve.
fn has_replacement(staying: &[&Endpoint], scope: Scope<'_>) -> bool {
    let Scope::Node(node) = scope else { return !staying.is_empty() };
    // Where nodes cannot fall back to a standby, the servers activate the first in this order.
    let successor = staying.iter().min_by_key(|endpoint| {
        let is_on_standby = EndpointState::of(endpoint).is_on_standby();
        (is_on_standby, Reverse(endpoint.priority), &endpoint.pod_name)
    });
    !chosen_endpoints(staying, scope).is_empty() || successor.is_some_and(|endpoint| endpoint.node_name == node)
}

/// Returns the addresses of a Service with the `Local` policy that have left the node of a drained pod.
pub(super) fn moved_addresses<'a>(
    service: &'a Service,
    record: &Endpoints,
    drained: &BTreeSet<PodName>,
) -> impl Iterator<Item = &'a AddressAssignment> {
    let is_local = service.spec.as_ref().is_some_and(|spec| spec.is_external_traffic_local());
    service.assignments.iter().filter(move |assignment| {
        is_local && drained_endpoints(record, drained).any(|endpoint| endpoint.node_name == assignment.former_owner)
    })
}

/// Which of a Service's traffic can reach only the endpoints on one node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LocalTraffic {
    None,
    /// The LoadBalancer has left the node, but a NodePort or a router's old route can still lead there.
    BypassingLoadBalancer,
    Any,
}

fn local_traffic(service: &Service, node: &str) -> LocalTraffic {
    let Some(spec) = &service.spec else { return LocalTraffic::None };
    if ties_clients_to_a_node(spec) {
        return LocalTraffic::Any;
    }
    if !spec.is_external_traffic_local() {
        return LocalTraffic::None;
    }
    let has_other_owner = |assignment: &AddressAssignment| {
        !assignment.nodes.is_empty() && assignment.nodes.iter().all(|owner| owner != node)
    };
    if !service.assignments.iter().all(has_other_owner) {
        return LocalTraffic::Any;
    }
    // When a router or another program's load balancer stops using the node is unknown.
    let is_routed = service.assignments.iter().any(|assignment| assignment.routed);
    let ingress = service.status.iter().flat_map(|status| &status.load_balancer).flat_map(|status| &status.ingress);
    let has_foreign_address = ingress.count() > service.assignments.len();
    let has_node_port = spec.ports.iter().any(|port| port.node_port != 0);
    if has_node_port || is_routed || has_foreign_address {
        return LocalTraffic::BypassingLoadBalancer;
    }
    LocalTraffic::None
}

/// Returns the endpoints of the drained pods to which a Service still sends new connections.
///
/// That happens if the Service publishes not-ready addresses, or if it falls back to terminating endpoints because it has
/// no better one (KEP-1669). With a `Local` traffic policy, the fallback applies per node.
fn drained_pods_in_use<'a>(service: &Service, record: &'a Endpoints, drained: &BTreeSet<PodName>) -> Vec<&'a Endpoint> {
    let has_ports = service.spec.as_ref().is_some_and(|spec| !spec.ports.is_empty());
    let is_used = |endpoint: &&Endpoint| {
        let has_local_traffic = local_traffic(service, &endpoint.node_name) != LocalTraffic::None;
        // An endpoint that the `Cluster` policy chooses is also among the best on its node.
        let scope = if has_local_traffic { Scope::Node(&endpoint.node_name) } else { Scope::Cluster };
        let lacks_all_ports = has_ports && endpoint.ports.is_empty();
        !lacks_all_ports && is_chosen(endpoint, record, scope)
    };
    drained_endpoints(record, drained).filter(is_used).collect()
}

/// Returns whether the rules choose `endpoint` for any of its ports.
fn is_chosen(endpoint: &Endpoint, record: &Endpoints, scope: Scope<'_>) -> bool {
    let all: Vec<&Endpoint> = record.endpoints.iter().collect();
    rivals_by_port(endpoint, &all).iter().any(|rivals| chosen_endpoints(rivals, scope).contains(&endpoint))
}

/// New connections that still reach a drained pod, with the message that says so.
pub(super) enum RemainingTraffic {
    /// Those of the Service's ordinary clients. The drain has failed.
    Clients(String),
    /// Only those that are sent to the pod's node, although the LoadBalancer has left it.
    BypassingLoadBalancer(String),
}

/// Returns `None` if the Service called `name` sends no new connections to a drained pod.
pub(super) fn describe_pods_in_use(
    name: &str,
    service: &Service,
    record: &Endpoints,
    drained: &BTreeSet<PodName>,
) -> Option<RemainingTraffic> {
    let in_use = Some(drained_pods_in_use(service, record, drained)).filter(|in_use| !in_use.is_empty())?;
    let pods = in_use.iter().map(|endpoint| format!("pod {}", endpoint.pod_name)).collect::<Vec<_>>().join(", ");
    if in_use.iter().any(|endpoint| EndpointState::of(endpoint).is_ready()) {
        let message =
            format!("service {name} still has a drained pod as a ready endpoint: new connections go to {pods}");
        return Some(RemainingTraffic::Clients(message));
    }
    let until = "until the grace period ends";
    let is_only_local = !in_use.iter().any(|endpoint| is_chosen(endpoint, record, Scope::Cluster));
    let is_bypassing =
        |endpoint: &&Endpoint| local_traffic(service, &endpoint.node_name) == LocalTraffic::BypassingLoadBalancer;
    if is_only_local && in_use.iter().all(is_bypassing) {
        return Some(RemainingTraffic::BypassingLoadBalancer(format!(
            "service {name} has no other ready endpoint{ON_SAME_NODE}: connections that are still sent to that node, \
             such as to its NodePort, go to {pods} {until}"
        )));
    }
    let qualifier = if is_only_local { ON_SAME_NODE } else { "" };
    Some(RemainingTraffic::Clients(format!(
        "service {name} has no other ready endpoint{qualifier}: new connections still go to {pods} {until}"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::fixtures::{self, NODES, backup, planned, ready, reserved, terminating};
    use fairlead_proto::v1::{EndpointPort, ObjectMeta, ServicePort};
    use proptest::prelude::*;

    #[test]
    fn replacement_must_take_the_same_connections() {
        let ports = vec![EndpointPort { name: "http".into(), ..EndpointPort::default() }];
        let last = Endpoint { address: "10.0.0.1".into(), ports, ..endpoint("a", "n1", true) };
        let replaces = |other: Endpoint| {
            let record = Endpoints { endpoints: vec![last.clone(), other], ..Endpoints::default() };
            !loses_last_endpoint(&record, &[(String::new(), "a".to_owned())].into(), false)
        };
        let other = Endpoint { pod_name: "b".into(), ..last.clone() };
        let backup = reserved(other.clone());
        assert!(replaces(other.clone()));
        assert!(replaces(backup.clone()));
        assert!(!replaces(Endpoint { unreachable: true, ..backup }));
        assert!(!replaces(Endpoint { weight: Some(0), ..other.clone() }));
        assert!(!replaces(Endpoint { ports: Vec::new(), ..other.clone() }));
        assert!(!replaces(Endpoint { address: "fd00::2".into(), ..other }));
    }

    #[test]
    fn local_policy_ties_clients_unless_their_address_can_move() {
        let spec = |service_type: &str, policy: &str| ServiceSpec {
            r#type: service_type.into(),
            external_traffic_policy: policy.into(),
            ..ServiceSpec::default()
        };
        assert!(ties_clients_to_a_node(&spec("NodePort", "Local")));
        assert!(!ties_clients_to_a_node(&spec("NodePort", "Cluster")));
        assert!(!ties_clients_to_a_node(&spec("LoadBalancer", "Local")));
        let external_ips = vec!["192.0.2.1".into()];
        assert!(ties_clients_to_a_node(&ServiceSpec { external_ips, ..spec("LoadBalancer", "Local") }));
    }

    #[test]
    fn only_an_endpoint_that_the_clients_can_use_replaces_another() {
        let ready = |pod: &str, node: &str| Endpoint {
            pod_name: pod.into(),
            node_name: node.into(),
            ready: true,
            ..Endpoint::default()
        };
        let endpoints = vec![ready("a", "n1"), ready("b", "n2"), ready("c", "n2")];
        let record = Endpoints { endpoints, ..Endpoints::default() };
        let loses = |pods: &[&str], is_local| {
            let leaving = pods.iter().map(|pod| (String::new(), (*pod).to_owned())).collect();
            loses_last_endpoint(&record, &leaving, is_local)
        };
        assert!(!loses(&["a", "b"], false));
        assert!(loses(&["a", "b", "c"], false));
        assert!(loses(&["a"], true));
        assert!(!loses(&["b"], true));
    }

    fn endpoint(pod: &str, node: &str, ready: bool) -> Endpoint {
        let (pod_name, node_name) = (pod.to_owned(), node.to_owned());
        Endpoint { pod_name, node_name, ready, serving: true, terminating: !ready, ..Endpoint::default() }
    }

    fn pods_in_use(policy: &str, endpoints: &[Endpoint]) -> Vec<String> {
        let spec = ServiceSpec { external_traffic_policy: policy.into(), ..ServiceSpec::default() };
        let metadata = Some(ObjectMeta { namespace: "default".into(), ..ObjectMeta::default() });
        let record = Endpoints { metadata, endpoints: endpoints.to_vec(), ..Endpoints::default() };
        let service = Service { spec: Some(spec), ..Service::default() };
        let in_use = drained_pods_in_use(&service, &record, &drained());
        in_use.iter().map(|endpoint| format!("pod {}", endpoint.pod_name)).collect()
    }

    fn drained() -> BTreeSet<PodName> {
        [("default".to_owned(), "a".to_owned())].into()
    }

    #[test]
    fn local_address_that_has_moved_is_awaited_and_no_longer_reaches_the_pod() {
        let metadata = Some(ObjectMeta { namespace: "default".into(), ..ObjectMeta::default() });
        let with_port = |endpoint| Endpoint { ports: vec![EndpointPort::default()], ..endpoint };
        let endpoints = [endpoint("a", "n1", false), endpoint("b", "n2", true)].map(with_port).into();
        let record = Endpoints { metadata, endpoints, ..Endpoints::default() };
        let service = |owner: &str, former_owner: &str| {
            let spec = ServiceSpec {
                r#type: "LoadBalancer".into(),
                external_traffic_policy: "Local".into(),
                ports: vec![ServicePort::default()],
                ..ServiceSpec::default()
            };
            let assignment = AddressAssignment {
                nodes: vec![owner.to_owned()],
                former_owner: former_owner.to_owned(),
                ..AddressAssignment::default()
            };
            Service { spec: Some(spec), assignments: vec![assignment], ..Service::default() }
        };
        let examine = |service: &Service| {
            let outcome = match describe_pods_in_use("web", service, &record, &drained()) {
                None => "success",
                Some(RemainingTraffic::BypassingLoadBalancer(_)) => "warning",
                Some(RemainingTraffic::Clients(_)) => "failure",
            };
            (moved_addresses(service, &record, &drained()).count(), outcome)
        };
        assert_eq!(examine(&service("n2", "n1")), (1, "success"));
        assert_eq!(examine(&service("n2", "")), (0, "success"));
        assert_eq!(examine(&service("n1", "n2")), (0, "failure"));

        let mut with_node_port = service("n2", "n1");
        with_node_port.spec.as_mut().unwrap().ports[0].node_port = 30_080;
        assert_eq!(examine(&with_node_port), (1, "warning"));

        let mut routed = service("n2", "");
        routed.assignments[0].routed = true;
        assert_eq!(examine(&routed), (0, "warning"));
    }

    #[test]
    fn reports_drained_pods_that_still_get_traffic() {
        let terminating = endpoint("a", "n1", false);
        let not_serving = Endpoint { serving: false, ..terminating.clone() };
        assert_eq!(pods_in_use("Cluster", &[terminating.clone(), endpoint("b", "n2", true)]), [""; 0]);
        assert_eq!(pods_in_use("Cluster", std::slice::from_ref(&terminating)), ["pod a"]);
        assert_eq!(pods_in_use("Cluster", &[terminating.clone(), endpoint("b", "n2", false)]), ["pod a"]);
        assert_eq!(pods_in_use("Cluster", &[not_serving]), [""; 0], "an endpoint that is not serving gets no traffic");
        assert_eq!(pods_in_use("Local", &[terminating.clone(), endpoint("b", "n2", true)]), ["pod a"]);
        assert_eq!(pods_in_use("Local", &[terminating, endpoint("b", "n1", true)]), [""; 0]);
        assert_eq!(
            pods_in_use("Cluster", &[endpoint("a", "n1", true), endpoint("b", "n2", true)]),
            ["pod a"],
            "published as ready"
        );
        assert_eq!(pods_in_use("Cluster", &[endpoint("c", "n1", false)]), [""; 0], "pod c was not drained");
    }

    #[test]
    fn local_backup_replaces_a_drained_primary() {
        let service = fixtures::service(true);
        let leaving = [(String::new(), "p1".to_owned())].into();
        let mut record = record_of(vec![ready(1, "n1"), backup(ready(2, "n1")), ready(3, "n2")]);
        assert!(!loses_last_endpoint(&record, &leaving, true));
        record.endpoints[0] = terminating(ready(1, "n1"));
        assert_eq!(planned(&service, &record.endpoints, "n1")[0], [&record.endpoints[1]]);
        assert!(describe_pods_in_use("web", &service, &record, &leaving).is_none());
    }

    #[test]
    fn local_standby_replaces_a_single_active_endpoint_only_as_its_successor() {
        let loses = |pod: &str, priority_elsewhere: i32| {
            let elsewhere = Endpoint { priority: priority_elsewhere, ..reserved(ready(3, "n2")) };
            let record = record_of(vec![ready(1, "n1"), reserved(ready(2, "n1")), elsewhere]);
            loses_last_endpoint(&record, &[(String::new(), pod.to_owned())].into(), true)
        };
        assert!(!loses("p1", -2));
        assert!(loses("p1", 0), "the servers would activate the pod on the other node");
        assert!(!loses("p3", 0), "it has no clients");
    }

    fn record_of(endpoints: Vec<Endpoint>) -> Endpoints {
        Endpoints { endpoints, ..Endpoints::default() }
    }

    fn pod_names<'a>(endpoints: impl IntoIterator<Item = &'a Endpoint>) -> BTreeSet<PodName> {
        endpoints.into_iter().map(|endpoint| (String::new(), endpoint.pod_name.clone())).collect()
    }

    proptest! {
        #[test]
        fn pods_in_use_agree_with_the_planner(endpoints in fixtures::endpoints(), is_local: bool) {
            let service = fixtures::service(is_local);
            let record = record_of(endpoints.clone());
            let in_use = drained_pods_in_use(&service, &record, &pod_names(&endpoints));
            let lists = NODES.iter().flat_map(|node| planned(&service, &endpoints, node));
            prop_assert_eq!(pod_names(in_use), pod_names(lists.flatten()));
        }

        #[test]
        fn refusal_agrees_with_the_planner(mut endpoints in fixtures::endpoints(), is_local: bool, count in 1..3_usize) {
            // The planner does not know which of these the servers would activate.
            endpoints.retain(|endpoint| endpoint.fallback || !endpoint.standby);
            let (leaving, staying) = endpoints.split_at(count.min(endpoints.len()));
            let service = fixtures::service(is_local);
            let served_ports = |endpoints: &[Endpoint]| {
                let works = |endpoint: &&Endpoint| !endpoint.terminating && !endpoint.unreachable;
                let lists = NODES.iter().flat_map(|node| planned(&service, endpoints, node));
                lists.filter(|chosen| chosen.iter().any(works)).count()
            };
            let after: Vec<Endpoint> = leaving.iter().cloned().map(terminating).chain(staying.to_vec()).collect();
            let is_refused = loses_last_endpoint(&record_of(endpoints.clone()), &pod_names(leaving), is_local);
            prop_assert_eq!(is_refused, served_ports(&after) < served_ports(&endpoints));
        }
    }
}
