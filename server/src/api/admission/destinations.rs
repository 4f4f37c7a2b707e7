//! Finds the values that only a cluster-wide administrator may write, because they direct a node at its own loopback or
//! link, or a probe at something other than its pod. Pure.
//!
//! Nobody may write such addresses in Endpoints, EndpointSlices or `externalIPs`, so validation rejects those.

use fairlead_proto::convert::probe::startup_probes;
use fairlead_proto::model::Invalid;
use fairlead_proto::v1::{Object, Pod, Probe};
use std::collections::BTreeSet;
use std::net::IpAddr;

const LOCAL_ADDRESS: &str = "only a cluster-wide administrator may use a loopback, link-local or unspecified address";
const PROBE_HOST: &str = "only a cluster-wide administrator may probe another host than the pod; omit this field";

/// A restricted value in an object.
struct Destination {
    field: String,
    value: String,
    reason: &'static str,
}

/// Returns a problem for each restricted value that `object` has and `live` does not.
pub(in crate::api) fn restricted(object: &Object, live: Option<&Object>, status_only: bool) -> Vec<Invalid> {
    // A write that is not to the status leaves the pod at its stored addresses.
    let found = destinations(object, live.filter(|_| !status_only));
    let stored = live.filter(|_| !found.is_empty()).map(|live| destinations(live, None)).unwrap_or_default();
    let stored: BTreeSet<_> = stored.iter().map(|known| (known.reason, &known.value)).collect();
    let added = found.iter().filter(|new| !stored.contains(&(new.reason, &new.value)));
    added.map(|new| Invalid::forbidden(&new.field, new.reason)).collect()
}

/// Returns the restricted values of `object`. Probes may also name the addresses of `same_pod`.
fn destinations(object: &Object, same_pod: Option<&Object>) -> Vec<Destination> {
    if let Some(node) = object.as_node() {
        let addresses = node.status.iter().flat_map(|status| &status.addresses);
        return local_addresses("status.addresses", addresses.map(|entry| &entry.address));
    }
    if let Some(service) = object.as_service() {
        let balancer = service.status.iter().flat_map(|status| &status.load_balancer);
        let ingress = balancer.flat_map(|balancer| &balancer.ingress);
        return local_addresses("status.loadBalancer.ingress", ingress.map(|entry| &entry.ip));
    }
    let Some(pod) = object.as_pod() else { return Vec::new() };
    let mut found = local_addresses("status.podIPs", pod_ips(pod));
    let own = pod_ips(pod).chain(same_pod.and_then(Object::as_pod).into_iter().flat_map(pod_ips));
    let own: BTreeSet<IpAddr> = own.filter_map(|ip| ip.parse().ok()).collect();
    let mut check = |field: &str, probe: &Probe| {
        let http = probe.http_get.iter().map(|get| ("httpGet", &get.host));
        for (handler, host) in http.chain(probe.tcp_socket.iter().map(|tcp| ("tcpSocket", &tcp.host))) {
            if !host.is_empty() && !host.parse().is_ok_and(|address: IpAddr| own.contains(&address)) {
                found.push(Destination {
                    field: format!("{field}.{handler}.host"),
                    value: host.clone(),
                    reason: PROBE_HOST,
                });
            }
        }
    };
    let lists =
        pod.spec.iter().flat_map(|spec| [("containers", &spec.containers), ("initContainers", &spec.init_containers)]);
    for (list, containers) in lists {
        for (index, container) in containers.iter().enumerate() {
            if let Some(probe) = &container.readiness_probe {
                check(&format!("spec.{list}[{index}].readinessProbe"), probe);
            }
        }
    }
    startup_probes(pod).iter().for_each(|startup| check(&startup.field, &startup.probe));
    found
}

/// Returns `podIPs`, which after validation includes `podIP`.
fn pod_ips(pod: &Pod) -> impl Iterator<Item = &String> {
    pod.status.iter().flat_map(|status| &status.pod_ips).map(|entry| &entry.ip)
}

fn local_addresses<'a>(list: &str, addresses: impl Iterator<Item = &'a String>) -> Vec<Destination> {
    let is_local = |address: IpAddr| match address.to_canonical() {
        IpAddr::V4(address) => address.is_loopback() || address.is_unspecified() || address.is_link_local(),
        IpAddr::V6(address) => address.is_loopback() || address.is_unspecified() || address.is_unicast_link_local(),
    };
    let local = addresses.enumerate().filter(|(_, text)| text.parse().is_ok_and(is_local));
    local
        .map(|(index, text)| Destination {
            field: format!("{list}[{index}]"),
            value: text.clone(),
            reason: LOCAL_ADDRESS,
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn object(kind: &str, spec: &Value, status: &Value) -> Object {
        let manifest = json!({"apiVersion": "v1", "kind": kind, "spec": spec, "status": status});
        let mut object = fairlead_proto::manifest::decode(&manifest).unwrap().object;
        fairlead_proto::convert::default_object(&mut object);
        object
    }

    fn pod(address: &str, probe: &str, handler: &str, host: &str) -> Object {
        let spec = json!({"containers": [{"name": "a", probe: {handler: {"host": host, "port": 80}}}]});
        object("Pod", &spec, &json!({"podIP": address}))
    }

    #[test]
    fn restricted_values_are_found_unless_already_stored() {
        let at = |address| pod(address, "readinessProbe", "httpGet", "");
        let node = json!({"addresses": [{"type": "InternalIP", "address": "127.0.0.1"}]});
        let balancer = json!({"loadBalancer": {"ingress": [{"ip": "::1"}]}});
        for (object, field) in [
            (at("127.0.0.2"), "status.podIPs[0]"),
            (at("::1"), "status.podIPs[0]"),
            (at("::ffff:127.0.0.1"), "status.podIPs[0]"),
            (
                pod("10.0.0.1", "readinessProbe", "httpGet", "localhost"),
                "spec.containers[0].readinessProbe.httpGet.host",
            ),
            (
                pod("10.0.0.1", "startupProbe", "tcpSocket", "10.0.0.2"),
                "spec.containers[0].startupProbe.tcpSocket.host",
            ),
            (object("Node", &json!({}), &node), "status.addresses[0]"),
            (object("Service", &json!({}), &balancer), "status.loadBalancer.ingress[0]"),
        ] {
            let fields: Vec<String> =
                restricted(&object, None, false).into_iter().map(|problem| problem.field).collect();
            assert_eq!(fields, [field]);
            assert_eq!(restricted(&object, Some(&object), true), []);
        }
    }

    #[test]
    fn probe_may_name_its_pod_while_the_pod_keeps_that_address() {
        let at = |address| pod(address, "readinessProbe", "tcpSocket", "10.0.0.1");
        assert_eq!(restricted(&at("10.0.0.1"), None, false), []);
        assert_eq!(restricted(&at(""), Some(&at("10.0.0.1")), false), []);
        assert_eq!(restricted(&at("10.0.0.2"), Some(&at("10.0.0.1")), true).len(), 1);
    }
}
